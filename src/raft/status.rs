//! A summary of a member's Raft state, for metrics, operators and tests.

use super::Raft;
use super::configuration::Configuration;
use super::progress::ProgressState;
use super::types::{LogIndex, NodeId, Role, Term};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    pub id: NodeId,
    pub term: Term,
    pub vote: Option<NodeId>,
    pub role: Role,
    pub leader: Option<NodeId>,
    pub commit: LogIndex,
    pub applied: LogIndex,
    /// The last index that is durable on this member.
    pub persisted: LogIndex,
    pub first: LogIndex,
    pub last: LogIndex,
    pub log_bytes: usize,
    /// On the leader: bytes of uncommitted entries.
    pub uncommitted_bytes: usize,
    /// The number of pending reads.
    pub reads: usize,
    pub configuration: Configuration,
    pub transfer_to: Option<NodeId>,
    /// On the leader: the replication status of the other members.
    pub members: Vec<MemberStatus>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    pub id: NodeId,
    pub is_learner: bool,
    /// The last log index that the leader knows to be durable on this follower or learner.
    pub matched: LogIndex,
    pub next: LogIndex,
    pub replication: Replication,
    /// The number of `Append` messages sent to this member and not yet acknowledged.
    pub inflight: usize,
    pub inflight_bytes: usize,
    /// Whether the member has responded since the leader last checked that a quorum is reachable (CheckQuorum).
    pub is_recently_active: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replication {
    Probe,
    Replicate,
    Snapshot,
}

impl Raft {
    /// Whether this member is the leader and accepts proposals: it is neither transferring leadership nor about to step
    /// down. A proposal can still fail if too many bytes are uncommitted.
    pub fn is_accepting(&self) -> bool {
        self.role == Role::Leader && self.transfer.is_none() && self.steps_down_after.is_none()
    }

    /// On the leader: bytes of uncommitted entries. Otherwise 0.
    pub(crate) fn uncommitted_bytes(&self) -> usize {
        if self.is_leader() { self.uncommitted_bytes } else { 0 }
    }

    /// Returns the applied entries after index `after`: up to `bytes_max` bytes, but at least one entry if there is
    /// any. The entries after `after` must still be in memory.
    pub(crate) fn applied_entries(&self, after: LogIndex, bytes_max: usize) -> Vec<super::Entry> {
        let applied = self.log.applied();
        if after < applied { self.log.page(after.next(), applied, bytes_max) } else { Vec::new() }
    }

    /// The index of the last applied entry in memory that is neither empty nor a configuration change.
    pub(crate) fn last_applied_request(&self) -> Option<LogIndex> {
        let applied = self.log.range(self.start_index().next(), self.log.applied());
        let is_request =
            |it: &&super::Entry| it.kind == super::EntryKind::Normal && !it.data.is_empty();
        applied.filter(is_request).last().map(|entry| entry.index)
    }

    /// The entries after the applied index, committed or not.
    pub fn unapplied(&self) -> impl Iterator<Item = &super::Entry> {
        self.unapplied_after(0)
    }

    pub(crate) fn unapplied_after(
        &self,
        index: u64,
    ) -> impl Iterator<Item = &super::Entry> + use<'_> {
        let last = self.log.last().index;
        // While a snapshot is being installed, the log starts after the applied index.
        let before = self.log.applied().max(self.start_index()).max(LogIndex(index).min(last));
        self.log.range(before.next(), last)
    }

    /// On the leader: the index up to which a member's log is known to match the leader's.
    pub fn matched(&self, id: NodeId) -> Option<LogIndex> {
        self.progress.iter().find(|progress| progress.id == id).map(|progress| progress.matched)
    }

    pub fn status(&self) -> Status {
        let member = |progress: &super::Progress| MemberStatus {
            id: progress.id,
            is_learner: self.configuration.is_learner(progress.id),
            matched: progress.matched,
            next: progress.next,
            replication: match progress.state {
                ProgressState::Probe { .. } => Replication::Probe,
                ProgressState::Replicate => Replication::Replicate,
                ProgressState::Snapshot { .. } => Replication::Snapshot,
            },
            inflight: progress.inflight.count(),
            inflight_bytes: progress.inflight.bytes(),
            is_recently_active: progress.is_recently_active,
        };
        Status {
            id: self.config.id,
            term: self.term,
            vote: self.vote,
            role: self.role,
            leader: self.leader,
            commit: self.log.commit(),
            applied: self.log.applied(),
            persisted: self.log.persisted(),
            first: self.log.start().index.next(),
            last: self.log.last().index,
            log_bytes: self.log.bytes(),
            uncommitted_bytes: if self.role == Role::Leader { self.uncommitted_bytes } else { 0 },
            reads: self.reads.waiting(),
            configuration: self.configuration.clone(),
            transfer_to: self.transfer_target(),
            members: self.progress.iter().map(member).collect(),
        }
    }

    /// Returns how often each of certain rare branches of the Raft code has run since startup. A `Mark` names one
    /// branch. Tests use the counts to check their coverage.
    pub fn marks(&self) -> impl Iterator<Item = (Mark, u64)> + '_ {
        Mark::ALL.iter().map(|&mark| (mark, self.marks.0[mark as usize]))
    }
}

macro_rules! marks {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// Names a rare branch of the Raft code. Raft counts how often each one runs, so that tests can check that they
        /// reached it.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum Mark {
            $($(#[$doc])* $name,)*
        }

        impl Mark {
            pub const ALL: &[Mark] = &[$(Mark::$name,)*];
        }
    };
}

marks! {
    PreVoteStarted,
    ElectionStarted,
    BecameLeader,
    SteppedDown,
    CampaignLost,
    /// A voter ignored a candidate because it recently heard from the leader.
    LoyalToLeader,
    /// A member rejected a message from the leader of an earlier term, and told that leader the current term.
    DeafToOldLeader,
    LowerTermPreVote,
    LearnerVoted,
    CampaignWithUnappliedChange,
    QuorumLost,
    /// A vote or vote request was dropped, because the election had moved on while the message waited for a disk write.
    HeldMessageDropped,
    LogTruncated,
    AppendRejected,
    OldRejection,
    /// The leader sent an empty `Append` to a follower that had reached the limit on unacknowledged appends, because
    /// an acknowledgement may have been lost.
    FullWindowOpened,
    ReadDeferred,
    UnaskedReadAnswer,
    SnapshotSent,
    SnapshotFailed,
    SnapshotAccepted,
    SnapshotOutdated,
    SnapshotOvertaken,
    SnapshotWithoutUs,
    TransferAborted,
    EarlyConfChangeRefused,
    LeaderRemoved,
    /// A member advanced its commit index because a vote or pre-vote message reported a higher one.
    CommitByVote,
    JointLeft,
}

pub(super) struct Marks([u64; Mark::ALL.len()]);

impl Default for Marks {
    fn default() -> Marks {
        Marks([0; Mark::ALL.len()])
    }
}

impl Marks {
    pub(super) fn count(&mut self, mark: Mark) {
        self.0[mark as usize] += 1;
    }
}
