//! A member's Raft settings, and all limits of this module with their origin.

use super::types::NodeId;

#[derive(Clone, Debug)]
pub struct Config {
    pub id: NodeId,
    /// The minimum election timeout, in ticks. Each actual timeout is drawn from `election_ticks..2 * election_ticks`.
    /// Also the CheckQuorum interval and the timeout of a leadership transfer.
    pub election_ticks: u32,
    /// Ticks between two heartbeats of a leader.
    pub heartbeat_ticks: u32,
    /// Seeds the randomized timeouts, together with `id` and `incarnation`. The same seed and inputs give the same
    /// outputs.
    pub seed: u64,
    /// Must differ at each process start, so that ReadIndex responses meant for an earlier run can be ignored.
    pub incarnation: u64,
    /// Return committed entries for applying before they are durable locally (they are durable on a quorum). If the
    /// caller's durable state gets ahead of its log this way, it must restart with a log that begins at that state, as
    /// after a snapshot, and discard the old log.
    pub apply_unpersisted: bool,
    /// Maximum bytes of entries in one `Append`. A single entry may be larger.
    pub append_bytes_max: usize,
    /// Maximum number of in-flight `Append`s per follower.
    pub inflight_appends_max: usize,
    /// Maximum bytes of in-flight entries per follower. One `Append` is always allowed.
    pub inflight_bytes_max: usize,
    /// The leader rejects proposals that would raise its uncommitted entries above this many bytes. One entry is always
    /// allowed.
    pub uncommitted_bytes_max: usize,
    /// Maximum bytes of committed entries in one `Ready`. A single entry may be larger.
    pub committed_bytes_max: usize,
    /// While the in-memory log is at most this many bytes, `compact` keeps the entries that a follower will need after
    /// the snapshot it is receiving.
    pub log_bytes_max: usize,
    /// Maximum number of pending ReadIndex requests.
    pub reads_max: usize,
}

impl Config {
    /// The default settings for member `id`. With a 100 ms tick, the timeouts equal etcd's (heartbeat 100 ms, election
    /// 1000 ms).
    pub fn new(id: NodeId) -> Config {
        Config {
            id,
            election_ticks: 10,
            heartbeat_ticks: 1,
            seed: 0,
            incarnation: 0,
            apply_unpersisted: false,
            append_bytes_max: limits::APPEND_BYTES_MAX,
            inflight_appends_max: limits::INFLIGHT_APPENDS_MAX,
            inflight_bytes_max: limits::INFLIGHT_BYTES_MAX,
            uncommitted_bytes_max: limits::UNCOMMITTED_BYTES_MAX,
            committed_bytes_max: limits::COMMITTED_BYTES_MAX,
            log_bytes_max: limits::LOG_BYTES_MAX,
            reads_max: limits::READS_MAX,
        }
    }

    /// Describes the first invalid setting, if any.
    pub(super) fn complaint(&self) -> Option<&'static str> {
        if self.id == NodeId(0) {
            Some("the id is 0")
        } else if self.heartbeat_ticks == 0 {
            Some("heartbeat_ticks is 0")
        } else if self.election_ticks <= self.heartbeat_ticks {
            Some("election_ticks is not above heartbeat_ticks")
        } else if self.inflight_appends_max == 0 {
            Some("inflight_appends_max is 0")
        } else {
            None
        }
    }
}

pub mod limits {
    /// etcd's `maxSizePerMsg` is 1 MiB: one message keeps a 1 Gbit/s link busy for 8 ms, below a
    /// heartbeat interval.
    pub const APPEND_BYTES_MAX: usize = 1 << 20;
    /// 256 in-flight messages cover a 100 ms round trip at one message every 0.4 ms. etcd allows 512.
    pub const INFLIGHT_APPENDS_MAX: usize = 256;
    /// 16 MiB covers a 128 ms round trip at 1 Gbit/s, and limits the buffer memory spent on an unresponsive follower.
    pub const INFLIGHT_BYTES_MAX: usize = 16 << 20;
    /// A few seconds of writes on a very slow disk. Beyond that, an error serves clients better than waiting.
    pub const UNCOMMITTED_BYTES_MAX: usize = 64 << 20;
    /// Applying this many bytes of small entries takes about a millisecond. An entry of etcd's default
    /// `max-request-bytes` (1.5 MiB) is still returned, on its own.
    pub const COMMITTED_BYTES_MAX: usize = 1 << 20;
    /// Larger than [`UNCOMMITTED_BYTES_MAX`], so that a follower receiving a snapshot does not need a second one.
    pub const LOG_BYTES_MAX: usize = 256 << 20;
    /// Far more than the requests a member receives in one round trip. Only a member without a quorum reaches this
    /// limit.
    pub const READS_MAX: usize = 65_536;
}
