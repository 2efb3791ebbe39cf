//! All limits of the peer protocol, each with its origin.

use crate::node::FORWARDED_BYTES_MAX;

pub use super::compat::limits::*;

/// Maximum size of a frame body in the peer protocol. It must fit the largest log entry, because an entry is never
/// split across frames. `--max-request-bytes` allows entries of 512 MiB, and a message holds at most one entry that
/// large. The receiver allocates memory as bytes arrive, not when the length is announced.
pub const FRAME_BYTES_MAX: usize = 520 << 20;

/// Maximum size of a frame body before the handshake has shown that the peer is a cluster member. The limit also
/// applies to control frames, such as the member list. It is large enough to list the maximum number of members, with
/// long names and several addresses each.
pub const HANDSHAKE_BYTES_MAX: usize = 256 << 10;

/// Maximum number of members in the response to a member list query; far above any real cluster size.
pub const LISTED_MEMBERS_MAX: usize = 64;

/// Maximum number of log entries in one peer message. A valid append message never has this many: ringd and etcd limit
/// an append to 1 MiB, and even an empty entry counts as at least 6 bytes.
pub const ENTRIES_MAX: usize = 1 << 18;

/// Maximum memory for partly received messages on all peer connections together. Messages from the leader, and
/// normal-sized messages from other members, do not count. The value equals etcd's size limit for the Raft message at
/// the start of a snapshot upload.
pub(super) const RECEIVING_BYTES_MAX: usize = 64 << 20;

/// A partly received message of at most this size is exempt from the memory limit for receive buffers
/// ([`RECEIVING_BYTES_MAX`]). The value is the size of one socket read.
pub(super) const RECEIVING_BYTES_FREE: usize = 64 << 10;

/// The allowance added to `--max-request-bytes` to get the size of the largest peer message that counts as normal. It
/// covers 1 MiB of further entries in an append message, plus the message's framing.
pub(super) const MESSAGE_OVERHEAD_BYTES: usize = 2 << 20;

/// Maximum number of messages in one peer connection's send queue. A full queue drops proposals, and they are not
/// retried. So the queue must fit all proposals that a member can have pending: 10,000 from clients, plus some internal
/// ones.
pub const QUEUE_MESSAGES_MAX: usize = 12_000;

/// Maximum bytes in one connection's send queue. It fits all proposals that a member may forward to the leader, plus
/// the unacknowledged entries that a leader may send to one follower. An empty queue accepts a message of any size.
pub const QUEUE_BYTES_MAX: usize = 80 << 20;
const _: () = assert!(QUEUE_BYTES_MAX > FORWARDED_BYTES_MAX);

/// Maximum bytes of pongs (responses to the peer's pings) that may wait to be sent on one connection.
pub const PONGS_BYTES_MAX: usize = 4 << 10;

/// The initial delay before a failed peer connection is retried. The delay doubles with each failure, up to
/// `RETRY_MAX_MS`, which must stay below the election timeout.
///
/// The initial delay is short for two reasons. An attempt costs only a TCP SYN, and a refused attempt is how a follower
/// notices quickly that the leader's process has exited.
pub const RETRY_MIN_MS: u64 = 10;
pub const RETRY_MAX_MS: u64 = 800;
/// After this many consecutive connections that lasted less than [`SHORT_CONNECTION_MS`], each retry has the longest delay.
pub(super) const SHORT_CONNECTIONS_MAX: u32 = 20;
pub(super) const SHORT_CONNECTION_MS: u64 = 1_000;

/// Timeout for establishing a TCP connection to a peer. The handshake that follows gets the same time again. A longer
/// timeout would not help: the kernel waits one second before it resends a lost SYN, so a fresh connection attempt is
/// faster.
pub const HANDSHAKE_TIMEOUT_MS: u64 = 1_000;

/// Ping interval. Several pings fit into `PING_TIMEOUT_MS`, so one late pong does not close a connection.
pub const PING_INTERVAL_MS: u64 = 500;

/// How long an outbound peer connection may receive nothing before it is closed and reopened. etcd's equivalent,
/// `raft-read-timeout`, is 5 s.
///
/// The value does not depend on the election timeout, because reconnecting sooner would not help. A new connection uses
/// the same network, and is faster only once the old connection's TCP retransmission delay has grown to seconds.
pub const PING_TIMEOUT_MS: u64 = 3_000;

/// Minimum interval between log lines about a connection that keeps failing.
pub const COMPLAINT_INTERVAL_MS: u64 = 10_000;

/// Idle timeout of an inbound connection after its handshake. Longer than `PING_TIMEOUT_MS`, so that the dialling side
/// detects a failure first.
pub const INBOUND_TIMEOUT_MS: u64 = 10_000;

/// Maximum number of inbound peer connections. It allows four per member in a cluster of the maximum size: three for
/// messages (one per priority), and one for a member list query.
pub const INBOUND_MAX: usize = 256;
