//! Regular checks of a member, once in each turn: versions and level of the cluster, checksums, the quota of its own store,
//! additions of members that are impossible, etcd's records of learners, and lease checkpoints.

use super::Node;
use super::history::History;
use super::learner_records::LearnerRecords;
use super::level::Levels;
use super::message::PeerMessage;
use super::versions::VersionCheck;
use crate::raft::{EntryKind, Term};

#[derive(Default)]
pub(super) struct Upkeep {
    pub versions: VersionCheck,
    pub levels: Levels,
    pub learner_records: LearnerRecords,
    /// `Counts::growing` when the quota was last looked at.
    grown: u64,
    /// When to look again for additions of members that are impossible.
    additions_ms: u64,
    /// The term in which this member has last told the others its bumped revision.
    pub bump_told: Term,
}

impl Node {
    pub(super) fn see_to_cluster(&mut self) {
        self.applier.last_proposal = self.next_id;
        self.check_versions();
        self.check_level();
        self.compare_checksums();
        self.check_quota();
        self.check_additions();
        self.repair_learner_records();
        self.see_to_lease_checkpoints();
        self.tell_bump();
    }

    /// Proposes the entry of `src/apply/bump.rs` once in each term, and when a member has connected. Nobody waits for it.
    fn tell_bump(&mut self) {
        let (term, kind) = (self.raft.term(), EntryKind::Normal);
        if self.upkeep.bump_told == term || !self.hears_leader() || !self.is_caught_up() {
            return;
        }
        self.upkeep.bump_told = term;
        let (Some(entry), Some(leader)) = (self.applier.bump_entry(), self.raft.leader()) else {
            return;
        };
        // The first request of a new cluster must be the mark of its history. All its members have the same record.
        if matches!(self.history(), History::Founding { .. }) || self.peers().next().is_none() {
            return;
        }
        if self.raft.is_leader() {
            let _ = self.raft.propose(entry.into());
        } else {
            self.messages.push((
                leader,
                PeerMessage::Propose { id: 0, attempt: 1, term, kind, entry: entry.into() },
            ));
        }
    }

    /// Raises NOSPACE if the store of this member has reached its quota. The member that takes a client's write
    /// checks only its own quota (`admit`), and the store of another one may be larger, or its quota smaller. The
    /// check comes only after new writes, so that an alarm that an operator has disarmed is not raised again at once.
    fn check_quota(&mut self) {
        let Some(quota) = self.options.quota_bytes else { return };
        let grown = self.applier.counts.growing;
        let before = std::mem::replace(&mut self.upkeep.grown, grown);
        if before != grown && self.applier.store.in_use_bytes() >= quota && self.is_caught_up() {
            self.raise_nospace();
        }
    }

    /// Refuses additions of members at once if there is no majority.
    fn check_additions(&mut self) {
        if self.now_ms >= self.upkeep.additions_ms {
            self.upkeep.additions_ms = self.now_ms + self.options.heartbeat_ms;
            if self.is_cut_off() {
                self.refuse_additions();
            }
        }
    }
}
