//! The Raft messages. All are one-way: a response is a separate message. Any message may be lost, duplicated, reordered
//! or delayed.

use super::configuration::Configuration;
use super::types::{Entry, LogIndex, LogPosition, NodeId, Term};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    pub from: NodeId,
    pub to: NodeId,
    /// The sender's term. In a `PreVoteRequest` and a granting `PreVoteResponse`, the term in which the candidate would
    /// campaign.
    pub term: Term,
    pub body: Body,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// PreVote (thesis, section 9.6). All vote messages carry the sender's commit position; see `learn_commit`.
    PreVoteRequest {
        last: LogPosition,
        committed: LogPosition,
    },
    PreVoteResponse {
        granted: bool,
        committed: LogPosition,
    },
    /// RequestVote in the paper. `transfer` means that the leader asked for this election, so voters do not treat it as
    /// disruptive (thesis, section 4.2.3).
    VoteRequest {
        last: LogPosition,
        committed: LogPosition,
        transfer: bool,
    },
    VoteResponse {
        granted: bool,
        committed: LogPosition,
    },
    /// AppendEntries in the paper. The entries directly follow `prev`.
    Append {
        prev: LogPosition,
        commit: LogIndex,
        entries: Vec<Entry>,
    },
    /// The follower's log is durable and matches the leader's up to `matched`.
    AppendAccepted {
        matched: LogIndex,
    },
    /// The follower has no entry matching the `Append`'s `prev`. `hint` is the last position where the logs could still
    /// match.
    AppendRejected {
        prev: LogIndex,
        hint: LogPosition,
    },
    /// Sent every heartbeat interval, and immediately to confirm leadership for reads. `commit` never exceeds the
    /// receiver's match index. `round` numbers the leader's ReadIndex rounds.
    Heartbeat {
        commit: LogIndex,
        round: u64,
    },
    HeartbeatResponse {
        round: u64,
    },
    /// Announces a snapshot, whose data is sent separately. The receiver passes this message to `step` only once it has
    /// all the data.
    Snapshot {
        snapshot: SnapshotMeta,
    },
    /// Tells the target of a leadership transfer to start an election immediately (thesis, section 3.10).
    TimeoutNow,
    /// Asks the leader for a read index. The response echoes `incarnation` and `context`.
    ReadIndex {
        incarnation: u64,
        context: u64,
    },
    ReadIndexResponse {
        incarnation: u64,
        context: u64,
        index: LogIndex,
    },
}

/// Snapshot metadata: the last log position that the snapshot includes, and the configuration at that position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotMeta {
    pub position: LogPosition,
    pub configuration: Configuration,
}
