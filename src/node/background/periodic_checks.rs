//! Periodic checks that run once per event-loop iteration: cluster version and level, checksums, the storage quota,
//! member additions that cannot succeed, etcd's learner records, lease checkpoints, the root user and the autopilot.

use crate::node::Node;
use crate::node::cluster::learner_records::LearnerRecords;
use crate::node::cluster::level::Levels;
use crate::node::cluster::versions::VersionCheck;
use crate::node::integrity::cluster_identity::History;
use crate::node::message::PeerMessage;
use crate::raft::{EntryKind, Term};

#[derive(Default)]
pub(in crate::node) struct PeriodicChecks {
    pub versions: VersionCheck,
    pub levels: Levels,
    pub learner_records: LearnerRecords,
    /// The number of applied requests that can grow the store, such as puts, at the time of the last storage quota
    /// check. The quota is checked again only after that number has changed.
    grown: u64,
    /// The time of the next check for pending MemberAdd requests that must fail because there is no quorum.
    additions_ms: u64,
    /// The last term in which this member told the others about the revision set by a restore with `--bump-revision`.
    pub bump_announced_term: Term,
}

impl Node {
    pub(in crate::node) fn run_periodic_checks(&mut self) {
        // The next store commit saves a bound of the used IDs, so that a restart does not reuse them.
        self.applier.last_proposal = self.requests.next_id;
        self.check_versions();
        self.check_level();
        self.compare_checksums();
        self.check_quota();
        self.check_additions();
        self.repair_learner_records();
        self.propose_lease_checkpoints();
        self.announce_bump();
        self.create_root_user();
        self.run_autopilot();
    }

    /// If this store was restored with `--bump-revision`, proposes an entry that tells all members the bumped revision.
    /// Members that imported their data with a release before 0.3.0 lack that information, so their KV hashes differ
    /// from etcd's (`src/apply/bump.rs`). The entry is proposed once per term, and again when a member connects. Its
    /// outcome is ignored.
    fn announce_bump(&mut self) {
        let (term, kind) = (self.raft.term(), EntryKind::Normal);
        if self.background.checks.bump_announced_term == term
            || !self.hears_leader()
            || !self.is_caught_up()
        {
            return;
        }
        self.background.checks.bump_announced_term = term;
        let (Some(entry), Some(leader)) = (self.applier.bump_entry(), self.raft.leader()) else {
            return;
        };
        // The first request of a new cluster must be its history marker. Its members all have the same bump record
        // anyway.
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

    /// Raises NOSPACE if this member's store has reached its quota. This catches writes that came through other
    /// members: they check only their own quota, and may have a smaller store or a larger quota. The check runs only
    /// after new writes, so that a disarmed alarm is not raised again immediately.
    fn check_quota(&mut self) {
        let Some(quota) = self.options.quota_bytes else { return };
        let grown = self.applier.counts.growing;
        let before = std::mem::replace(&mut self.background.checks.grown, grown);
        // During replay or catch-up, later entries may already have freed the space.
        if before != grown && self.applier.store.in_use_bytes() >= quota && self.is_caught_up() {
            self.raise_nospace();
        }
    }

    /// Fails pending MemberAdd requests if there is no quorum, instead of letting them time out.
    fn check_additions(&mut self) {
        if self.now_ms >= self.background.checks.additions_ms {
            self.background.checks.additions_ms = self.now_ms + self.options.heartbeat_ms;
            if self.is_cut_off() {
                self.refuse_additions();
            }
        }
    }
}
