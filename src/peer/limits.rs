//! All limits of the peer protocol, each with its origin.

use crate::node::FORWARDED_BYTES_MAX;

pub use super::compat::limits::*;

/// Maximum size of a frame body. Entries are never split, and a request may be 512 MiB (`--max-request-bytes`); `raft`
/// puts at most one such entry into a message. The receiver allocates memory as bytes arrive, not when the length is
/// announced.
pub const FRAME_BYTES_MAX: usize = 520 << 20;

/// Maximum size of a frame body before the peer is known to be a member, and of any frame that carries no message. Fits
/// a list of `MEMBERS_MAX` members with long names and several addresses.
pub const HANDSHAKE_BYTES_MAX: usize = 256 << 10;

/// Maximum number of members in a query response; far above any real cluster size.
pub const LISTED_MEMBERS_MAX: usize = 64;

/// Maximum number of entries in a message. ringd and etcd limit appends to 1 MiB, and an empty entry counts as at least
/// 6 bytes.
pub const ENTRIES_MAX: usize = 1 << 18;

/// Memory budget for incomplete messages across all connections, not counting normal member traffic. Chosen to match
/// etcd's limit for the message that precedes snapshot data.
pub(super) const RECEIVING_BYTES_MAX: usize = 64 << 20;

/// Incomplete messages up to this size do not count towards [`RECEIVING_BYTES_MAX`]. Chosen to match one socket read.
pub(super) const RECEIVING_BYTES_FREE: usize = 64 << 10;

/// How far a normal message can exceed `--max-request-bytes`: an append of 1 MiB plus its framing.
pub(super) const MESSAGE_OVERHEAD_BYTES: usize = 2 << 20;

/// Maximum number of messages in one connection's send queue. Dropped proposals are not retried, so all of a member's
/// pending proposals must fit: 10,000 from clients, plus some internal ones.
pub const QUEUE_MESSAGES_MAX: usize = 12_000;

/// Maximum bytes in one connection's send queue: enough for a member's forwarded proposals plus Raft's in-flight window
/// for one follower. An empty queue accepts a message of any size.
pub const QUEUE_BYTES_MAX: usize = 80 << 20;
const _: () = assert!(QUEUE_BYTES_MAX > FORWARDED_BYTES_MAX);

/// Maximum bytes of unsent pongs on a connection.
pub const PONGS_BYTES_MAX: usize = 4 << 10;

/// Initial and maximum backoff between connection attempts. An attempt costs only a SYN, and the backoff must stay
/// below the election timeout. The first attempts detect whether the leader's process has exited.
pub const RETRY_MIN_MS: u64 = 10;
pub const RETRY_MAX_MS: u64 = 800;

/// Timeout for connecting and for the handshake. The kernel retransmits a lost SYN after one second; a new attempt
/// works as well, and sooner.
pub const HANDSHAKE_TIMEOUT_MS: u64 = 1_000;

/// Ping interval. Several pings fit into `PING_TIMEOUT_MS`, so one late pong does not close a connection.
pub const PING_INTERVAL_MS: u64 = 500;

/// An outbound connection is closed after receiving nothing for this long (etcd: 5 s, `raft-read-timeout`). This is not
/// the election timeout, because reconnecting over the same network helps only once the kernel's retransmissions have
/// backed off for seconds.
pub const PING_TIMEOUT_MS: u64 = 3_000;

/// Minimum interval between log lines about a connection that keeps failing.
pub const COMPLAINT_INTERVAL_MS: u64 = 10_000;

/// Idle timeout of an inbound connection after its handshake. Longer than `PING_TIMEOUT_MS`, so that the dialling side
/// detects a failure first.
pub const INBOUND_TIMEOUT_MS: u64 = 10_000;

/// Maximum number of inbound connections: for each of `MEMBERS_MAX` members, three connections and one query.
pub const INBOUND_MAX: usize = 256;
