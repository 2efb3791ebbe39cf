//! All limits for connections with etcd members, each with its origin.

pub use crate::peer::compat::etcd_limits::*;

/// Maximum header size of a request or response. Go's default for requests is 1 MiB; etcd members need less than 1 KiB.
pub const HEADER_BYTES_MAX: usize = 32 << 10;
/// Maximum number of headers in a request or response. etcd sends about ten.
pub const FIELDS_MAX: usize = 64;
/// Maximum number of requests that begin in one read from a socket. etcd waits for each response.
pub(super) const PIPELINED_MAX: usize = 4;

/// Maximum size of a Raft message received from an etcd member. etcd has the same limit.
pub const MESSAGE_BYTES_MAX: usize = 512 << 20;

/// Maximum size of the Raft message at the start of a snapshot upload, before the database file. etcd has the same
/// limit.
pub const SNAPSHOT_HEADER_BYTES_MAX: usize = 64 << 20;

/// Maximum number of entries in one append message from an etcd member. ringd's own protocol has the same limit. etcd
/// stays below it, because it limits an append to 1 MiB.
pub const ENTRIES_MAX: usize = crate::peer::limits::ENTRIES_MAX;

/// Maximum size of snapshot metadata (a log position and the member IDs). Chosen to fit thousands of members.
pub const SNAPSHOT_METADATA_BYTES_MAX: usize = 64 << 10;

/// Maximum length of a chunk-size line or trailer line in a chunked body.
pub const CHUNK_LINE_BYTES_MAX: usize = 4 << 10;

/// Maximum size of a response body, such as the member list.
pub const PAGE_BYTES_MAX: usize = 1 << 20;

/// Read timeout of a Raft stream from an etcd member: the stream is closed after receiving nothing for this long.
/// Equals etcd's `--raft-read-timeout`, during which etcd sends three keep-alive heartbeats.
pub const SILENCE_MS: u64 = 5_000;

/// Interval between the keep-alive heartbeats on a Raft stream to an etcd member. etcd closes a stream after 5 s of
/// silence. This interval fits three heartbeats into those 5 s, as etcd's own interval does.
pub const HEARTBEAT_MS: u64 = 1_600;

/// Response timeout for snapshot uploads and HashKV requests, both of which may cover many gigabytes.
pub const RESPONSE_TIMEOUT_MS: u64 = 10 * 60 * 1000;

/// How long this member waits for an etcd member's HTTP response, except for snapshot uploads and HashKV requests. The
/// timeout is short because an unanswered request blocks the requests queued behind it. etcd uses the same timeout.
pub const SHORT_RESPONSE_TIMEOUT_MS: u64 = 7_000;

/// While this member waits for an etcd member to process an uploaded snapshot, the connection reports progress to the
/// local node at this interval. The reports keep the node from treating the transfer as stalled.
pub const REPORT_MS: u64 = 1_000;

/// Maximum body size of an HTTP request on the peer port. The limit does not apply to Raft messages and snapshots that
/// members of this cluster send. etcd has the same limit for lease requests.
pub const REQUEST_BYTES_MAX: usize = 64 << 10;

/// Maximum time that this member takes to answer an HTTP request from an etcd member. If no result is ready by then, it
/// sends a timeout response. The etcd member keeps retrying its request for 7 s in total.
pub const REQUEST_TIMEOUT_MS: u64 = 3_000;

/// Idle timeout of an inbound connection from an etcd member: it is closed after this long without a request. etcd
/// closes idle connections after 5 to 10 s.
pub const IDLE_MS: u64 = 10_000;
