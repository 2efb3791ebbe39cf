//! Every bound of the connections with etcd members, each with where it comes from.

/// Head of a request or an answer; Go's default for requests is 1 MiB, and etcd's members need less than 1 KiB.
pub const HEAD_BYTES_MAX: usize = 32 << 10;
/// Header fields in one head. etcd sends about ten.
pub const FIELDS_MAX: usize = 64;

/// One message; etcd's own bound.
pub const MESSAGE_BYTES_MAX: usize = 512 << 20;

/// The message before a state; etcd's own bound.
pub const STATE_HEAD_BYTES_MAX: usize = 64 << 20;

/// Entries of one append, as in ringd's own protocol. etcd cuts appends at 1 MiB.
pub const ENTRIES_MAX: usize = crate::peer::limits::ENTRIES_MAX;

/// The metadata of a snapshot: a position and the IDs of the members. Chosen: thousands of them.
pub const SNAPSHOT_METADATA_BYTES_MAX: usize = 64 << 10;

/// A line of a body in chunks: the length of a chunk, or a trailer.
pub const CHUNK_LINE_BYTES_MAX: usize = 4 << 10;

/// Body of an answer that is a page: the list of members.
pub const PAGE_BYTES_MAX: usize = 1 << 20;

/// A stream is given up when nothing was heard on it for so long; etcd's `--raft-read-timeout`. etcd sends something
/// three times in that time.
pub const SILENCE_MS: u64 = 5_000;

/// etcd ends a stream on which it has heard nothing for 5 s, and sends three heartbeats in that time itself.
pub const HEARTBEAT_MS: u64 = 1_600;

/// The longest wait for the answer to a state, or to a question for a hash: both may concern many gigabytes.
pub const ANSWER_MS: u64 = 10 * 60 * 1000;

/// The same for other requests, behind which the next ones wait. etcd's own timeout for them.
pub const SHORT_ANSWER_MS: u64 = 7_000;

/// How often the node is told that an etcd member is still busy with the state that it was sent.
pub const REPORT_MS: u64 = 1_000;

/// Body of a request that is no message of a member; etcd's own bound for questions about leases.
pub const QUESTION_BYTES_MAX: usize = 64 << 10;

/// After so long a question is answered with a timeout. etcd asks again for 7 s in all.
pub const QUESTION_MS: u64 = 3_000;

/// A connection without a request for so long is closed; etcd does the same after 5 to 10 s.
pub const IDLE_MS: u64 = 10_000;
