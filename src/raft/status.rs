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
    /// The last index known to be durable on that member.
    pub matched: LogIndex,
    pub next: LogIndex,
    pub replication: Replication,
    /// The number of in-flight `Append`s. `inflight_bytes` is their size.
    pub inflight: usize,
    pub inflight_bytes: usize,
    /// Whether the member has responded since the last CheckQuorum.
    pub is_recently_active: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replication {
    Probe,
    Replicate,
    Snapshot,
}

impl Raft {
    /// Whether this member is the leader and accepts proposals, ignoring the limit on uncommitted bytes.
    pub fn is_accepting(&self) -> bool {
        self.role == Role::Leader && self.transfer.is_none() && self.steps_down_after.is_none()
    }

    /// On the leader: bytes of uncommitted entries. Otherwise 0.
    pub(crate) fn uncommitted_bytes(&self) -> usize {
        if self.is_leader() { self.uncommitted_bytes } else { 0 }
    }

    /// The applied entries after index `after`, up to `bytes_max` but at least one if there is any. `after` must not be
    /// below the start of the log.
    pub(crate) fn applied_entries(&self, after: LogIndex, bytes_max: usize) -> Vec<super::Entry> {
        let applied = self.log.applied();
        if after < applied { self.log.page(after.next(), applied, bytes_max) } else { Vec::new() }
    }

    /// The entries after the applied index, committed or not.
    pub fn unapplied(&self) -> impl Iterator<Item = &super::Entry> {
        // While a snapshot is being installed, the log starts after the applied index.
        self.log.range(self.log.applied().max(self.start_index()).next(), self.log.last().index)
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

    /// How often each rare branch has been taken since startup.
    pub fn marks(&self) -> impl Iterator<Item = (Mark, u64)> + '_ {
        Mark::ALL.iter().map(|&mark| (mark, self.marks.0[mark as usize]))
    }
}

macro_rules! marks {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// Coverage marks: rare branches that are counted, so that tests can check that they reached them.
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
    /// A message from a leader of an earlier term was rejected with the current term.
    DeafToOldLeader,
    LowerTermPreVote,
    LearnerVoted,
    CampaignWithUnappliedChange,
    QuorumLost,
    /// A message that waited for the disk was dropped because it had become obsolete.
    HeldMessageDropped,
    LogTruncated,
    AppendRejected,
    OldRejection,
    /// A slot of a full in-flight window was freed, because an acknowledgement was probably lost.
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
    /// The commit index was learned from a vote message.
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
