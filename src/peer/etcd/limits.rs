//! All limits for connections with etcd members, each with its origin.

pub use crate::peer::compat::etcd_limits::*;

/// Maximum header size of a request or response. Go's default for requests is 1 MiB; etcd members need less than 1 KiB.
pub const HEADER_BYTES_MAX: usize = 32 << 10;
/// Maximum number of headers in a request or response. etcd sends about ten.
pub const FIELDS_MAX: usize = 64;

/// Maximum size of a Raft message; etcd's limit.
pub const MESSAGE_BYTES_MAX: usize = 512 << 20;

/// Maximum size of the Raft message that precedes the snapshot data; etcd's limit.
pub const SNAPSHOT_HEADER_BYTES_MAX: usize = 64 << 20;

/// Maximum number of entries in an append, as in ringd's own protocol. etcd limits appends to 1 MiB.
pub const ENTRIES_MAX: usize = crate::peer::limits::ENTRIES_MAX;

/// Maximum size of snapshot metadata (a log position and the member IDs). Chosen to fit thousands of members.
pub const SNAPSHOT_METADATA_BYTES_MAX: usize = 64 << 10;

/// Maximum length of a chunk-size line or trailer line in a chunked body.
pub const CHUNK_LINE_BYTES_MAX: usize = 4 << 10;

/// Maximum size of a response body, such as the member list.
pub const PAGE_BYTES_MAX: usize = 1 << 20;

/// A stream is closed after receiving nothing for this long; etcd's `--raft-read-timeout`. etcd sends three heartbeats
/// in that time.
pub const SILENCE_MS: u64 = 5_000;

/// Heartbeat interval on a stream. etcd closes a stream after 5 s of silence, and itself sends three heartbeats in that
/// time.
pub const HEARTBEAT_MS: u64 = 1_600;

/// Response timeout for snapshot uploads and HashKV requests, both of which may cover many gigabytes.
pub const RESPONSE_TIMEOUT_MS: u64 = 10 * 60 * 1000;

/// Response timeout for all other requests, which block the requests queued after them; etcd's timeout.
pub const SHORT_RESPONSE_TIMEOUT_MS: u64 = 7_000;

/// Interval for telling the node that an etcd member is still processing the snapshot it received.
pub const REPORT_MS: u64 = 1_000;

/// Maximum body size of a request other than a member's Raft message; etcd's limit for lease requests.
pub const REQUEST_BYTES_MAX: usize = 64 << 10;

/// A peer request gets a timeout response if the node has not responded after this long. etcd retries for 7 s in total.
pub const REQUEST_TIMEOUT_MS: u64 = 3_000;

/// A connection is closed after this long without a request. etcd does the same after 5 to 10 s.
pub const IDLE_MS: u64 = 10_000;
