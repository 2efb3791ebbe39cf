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
    /// The seed for the randomized election timeouts. It is mixed with `id` and `incarnation`, so that members and
    /// restarts get different timeouts. With the same seed and inputs, Raft produces the same outputs.
    pub seed: u64,
    /// A number that identifies this run of the process. It must differ at each start, so that ReadIndex responses
    /// meant for an earlier run can be ignored.
    pub incarnation: u64,
    /// Whether `ready` returns committed entries for applying before they are durable in the local log. They are
    /// already durable on a quorum.
    ///
    /// After a crash, the caller's saved state machine may then be ahead of its log. The caller must then discard the
    /// log and start a new one at the applied index, as after a snapshot.
    pub apply_unpersisted: bool,
    /// Maximum bytes of entries in one `Append`. A single entry may be larger.
    pub append_bytes_max: usize,
    /// Maximum number of in-flight `Append`s per follower.
    pub inflight_appends_max: usize,
    /// Maximum bytes of in-flight entries per follower. One `Append` is always allowed.
    pub inflight_bytes_max: usize,
    /// Maximum bytes of uncommitted entries on the leader; it rejects proposals that would exceed this. A proposal of
    /// any size is accepted while nothing is uncommitted.
    pub uncommitted_bytes_max: usize,
    /// Maximum bytes of committed entries in one `Ready`. A single entry may be larger.
    pub committed_bytes_max: usize,
    /// Limits how large the in-memory log may grow for the sake of a follower that is receiving a snapshot. That
    /// follower will need the entries after the snapshot, so compaction keeps them as long as the log is within this
    /// many bytes.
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
    /// Default maximum bytes of entries in one `Append` message. Equals etcd's `maxSizePerMsg`. A message of this size
    /// occupies a 1 Gbit/s link for 8 ms, which is less than a heartbeat interval.
    pub const APPEND_BYTES_MAX: usize = 1 << 20;
    /// Default maximum number of unacknowledged `Append` messages per follower. It allows one message every 0.4 ms over
    /// a 100 ms round trip. etcd allows 512.
    pub const INFLIGHT_APPENDS_MAX: usize = 256;
    /// Default maximum bytes of unacknowledged entries per follower. It fills a 1 Gbit/s link with a 128 ms round trip,
    /// and limits the buffer memory spent on an unresponsive follower.
    pub const INFLIGHT_BYTES_MAX: usize = 16 << 20;
    /// Default maximum bytes of uncommitted entries on the leader; further proposals are rejected. A very slow disk
    /// needs a few seconds to write this much. Beyond that, an error serves clients better than waiting.
    pub const UNCOMMITTED_BYTES_MAX: usize = 64 << 20;
    /// Default maximum bytes of committed entries that one `Ready` returns for applying. Applying this many bytes of
    /// small entries takes about a millisecond. A larger entry (etcd's default `max-request-bytes` is 1.5 MiB) is
    /// returned on its own.
    pub const COMMITTED_BYTES_MAX: usize = 1 << 20;
    /// Default limit, in bytes, on how large the in-memory log may grow while it keeps entries for a follower that is
    /// receiving a snapshot. It is larger than [`UNCOMMITTED_BYTES_MAX`], so that the follower can afterwards catch up
    /// from the log without a second snapshot.
    pub const LOG_BYTES_MAX: usize = 256 << 20;
    /// Default maximum number of pending ReadIndex requests. It is far more than a member receives in one round trip,
    /// so only a member without a quorum reaches it.
    pub const READS_MAX: usize = 65_536;
}
