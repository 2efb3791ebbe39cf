//! Repairs the records that etcd up to 3.6 keeps of learners.
//!
//! When etcd up to 3.6 updates a learner's peer URL, it wrongly records the learner as a voter. etcd then rejects the
//! promotion of that learner while ringd accepts it, so the two would have different voters. An update from ringd
//! includes the role, and so repairs the record.

use std::collections::BTreeMap;

use crate::membership::{Change, ProposedChange};
use crate::node::message::PeerMessage;
use crate::node::{Node, cluster::members};
use crate::raft::EntryKind;

/// The reserved proposal ID for a membership update that repairs a learner's role on etcd members. etcd up to 3.6
/// wrongly records a learner as a voter when its peer URL changes. No client waits for the repair.
const REPAIR: u64 = 0;

#[derive(Default)]
pub(in crate::node) struct LearnerRecords {
    /// For each learner ID: true if the etcd members are known to record it as a learner, false if ringd has to propose
    /// a repair. etcd up to 3.6 wrongly records a learner as a voter when its peer URL changes. A learner missing from
    /// the map may be affected too, because its URL may have changed before startup.
    is_repaired: BTreeMap<u64, bool>,
    next_attempt_ms: u64,
}

impl Node {
    /// Tracks which learners need their role repaired on etcd members, after the membership change `applied`. etcd up
    /// to 3.6 wrongly records a learner as a voter when its peer URL changes, until ringd proposes a repair.
    pub(in crate::node) fn note_learner_record(&mut self, applied: &ProposedChange) {
        let (cluster, records) =
            (&self.applier.cluster, &mut self.background.checks.learner_records);
        if let Change::UpdatePeerUrls { id, .. } = applied.change {
            records.is_repaired.insert(id, applied.proposal == REPAIR);
        }
        records.is_repaired.retain(|id, _| cluster.member(*id).is_some_and(|it| it.is_learner));
    }

    /// Whether this leader may promote `learner` now. etcd up to 3.6 can wrongly record a learner as a voter, and then
    /// rejects its promotion. If a member may have that wrong record, this returns false and schedules a repair.
    pub(in crate::node) fn may_promote(&mut self, learner: u64) -> bool {
        !self.has_older_etcd()
            // A learner without an entry may have been updated before startup. Inserting `false` schedules its repair.
            || *self.background.checks.learner_records.is_repaired.entry(learner).or_default()
    }

    pub(in crate::node) fn repair_learner_records(&mut self) {
        let records = &self.background.checks.learner_records;
        let Some((&id, _)) = records.is_repaired.iter().find(|(_, is_repaired)| !**is_repaired)
        else {
            return;
        };
        // A repair with an old URL would undo a later update.
        let is_current = self.applier.applied_index() == self.raft.last_index().0;
        let (Some(learner), Some(leader)) = (self.applier.cluster.member(id), self.raft.leader())
        else {
            return;
        };
        // A ringd leader makes the repair itself. An etcd leader does not, so its followers propose it.
        let may_ask = self.raft.is_leader() || (is_current && self.is_etcd(leader));
        if self.now_ms < records.next_attempt_ms
            || !learner.is_learner
            || !may_ask
            || !self.has_older_etcd()
        {
            return;
        }
        let change = Change::UpdatePeerUrls { id, peer_urls: learner.peer_urls.clone() };
        let entry = members::change_entry(
            &self.applier.cluster,
            &ProposedChange { proposal: REPAIR, change },
        );
        self.background.checks.learner_records.next_attempt_ms =
            self.now_ms + self.options.election_ms;
        if self.raft.is_leader() {
            // If this is rejected, it is retried at `next_attempt_ms`.
            let _ = self.append_change(&entry);
        } else {
            let (term, kind) = (self.raft.term(), EntryKind::ConfChange);
            self.messages
                .push((leader, PeerMessage::Propose { id: REPAIR, attempt: 1, term, kind, entry }));
        }
    }
}
