//! The Raft messages. All are one-way: a response is a separate message. Any message may be lost, duplicated, reordered
//! or delayed.

use super::configuration::Configuration;
use super::types::{Entry, LogIndex, LogPosition, NodeId, Term};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    pub from: NodeId,
    pub to: NodeId,
    /// The sender's current term. As an exception, a `PreVoteRequest` and a `PreVoteResponse` that grants the vote
    /// carry the future term in which the candidate would campaign.
    pub term: Term,
    pub body: Body,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// Asks whether the receiver would vote for the sender (PreVote; Raft thesis, section 9.6). Like all vote messages,
    /// it also carries the index and term of the sender's last committed entry, so that the receiver can advance its
    /// own commit index.
    PreVoteRequest {
        last: LogPosition,
        committed: LogPosition,
    },
    PreVoteResponse {
        granted: bool,
        committed: LogPosition,
    },
    /// Raft's RequestVote. `transfer` means that the leader is transferring leadership to the sender, so voters
    /// consider the request even though they still hear from that leader (Raft thesis, section 4.2.3).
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
    /// The follower rejects an `Append`, because its log does not contain the entry (`prev`) that precedes the new
    /// entries. `hint` is the last position at which the two logs could still match.
    AppendRejected {
        prev: LogIndex,
        hint: LogPosition,
    },
    /// The leader's heartbeat. It is sent every heartbeat interval, and immediately when a linearizable read needs the
    /// leadership confirmed. `commit` never exceeds the receiver's match index. `round` is a counter that the response
    /// echoes, so that the leader knows which reads the response confirms.
    Heartbeat {
        commit: LogIndex,
        round: u64,
    },
    HeartbeatResponse {
        round: u64,
    },
    /// Carries the metadata of a snapshot; the snapshot's data is sent separately. The receiver passes this message to
    /// `Raft::step` only once it has all the data.
    Snapshot {
        snapshot: SnapshotMeta,
    },
    /// Tells the target of a leadership transfer to start an election immediately (thesis, section 3.10).
    TimeoutNow,
    /// Asks the leader for the index that a linearizable read must wait for. `context` is the ID of the read.
    /// `incarnation` is a number that changes with each restart of the sender. The response echoes both.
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
