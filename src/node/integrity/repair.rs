//! The replacement of whole members because of their data.
//!
//! Release 0.3.0 removed a member that had a bad page, or that differed from the majority. Both rules can destroy the
//! right data. Today a bad page replaces only the store (`replacement.rs`), and a difference raises CORRUPT. The old
//! rules remain as mutants, so that the simulator can show that it finds their faults.

use std::collections::BTreeMap;

use prost::Message;

use crate::apply::envelope::Kind;
use crate::mutants::{self, OldRule};
use crate::node::limits::REPAIR_ELECTIONS;
use crate::node::{Node, PeerMessage};
use crate::proto::etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction};
use crate::raft::NodeId;

#[derive(Default)]
pub(in crate::node) struct Repairs {
    pub is_enabled: bool,
    /// Set while this member's data is known to differ: the time at which it raises CORRUPT.
    differs_until_ms: Option<u64>,
    /// On the leader: the followers whose data differs, and the time at which each gets CORRUPT.
    differing: BTreeMap<u64, u64>,
    /// On the leader: when each member last asked to be replaced.
    requests: BTreeMap<u64, u64>,
    /// Until this time, this member is suspect, because a leader of release 0.3.0 has said that it differs.
    pub(super) suspect_until_ms: u64,
}

impl Node {
    /// Lets this member be replaced if it is damaged, and replace others as the leader.
    pub fn enable_repairs(&mut self) {
        self.integrity.repairs.is_enabled = true;
    }

    /// Whether other members could replace this one.
    pub fn can_be_repaired(&self) -> bool {
        let has_other_voter = self.applier.cluster.voters().any(|it| it.id != self.raft.id().0);
        self.integrity.repairs.is_enabled && has_other_voter && !self.has_older_members()
    }

    /// Whether this member has asked to be replaced.
    pub fn wants_repair(&self) -> bool {
        let is_damaged =
            mutants::follows(OldRule::DamagedStoreReplacesMember) && self.background.is_damaged();
        self.integrity.repairs.is_enabled
            && (is_damaged || self.integrity.repairs.differs_until_ms.is_some())
    }

    /// The time at which damage that is found now must raise CORRUPT.
    pub(in crate::node) fn repair_deadline_ms(&self) -> u64 {
        self.now_ms
            + u64::from(self.can_be_repaired()) * REPAIR_ELECTIONS * self.options.election_ms
    }

    /// On the leader: begins the repair of a member whose data differs. `witnesses` are the members that show it to be
    /// wrong. Returns false if they are no majority or there are no repairs; the caller then raises CORRUPT.
    pub(in crate::node) fn repair_differing(&mut self, id: u64, witnesses: &[u64]) -> bool {
        // A majority proves nothing, because its members may have copied from each other.
        if !mutants::follows(OldRule::MajorityIsRight) {
            return false;
        }
        let voters = || self.applier.cluster.voters();
        let is_proven =
            voters().filter(|it| witnesses.contains(&it.id)).count() > voters().count() / 2;
        // During CORRUPT it is unknown whose data is right, and a new member would only be the leader's copy.
        if !is_proven || !self.can_be_repaired() || self.applier.alarms.active(AlarmType::Corrupt) {
            return false;
        }
        if id == self.raft.id().0 {
            self.note_own_difference();
        } else {
            let deadline_ms = self.repair_deadline_ms();
            self.integrity.repairs.differing.entry(id).or_insert(deadline_ms);
        }
        true
    }

    fn note_own_difference(&mut self) {
        if self.integrity.repairs.differs_until_ms.is_none()
            && !self.has_corrupt_alarm(self.raft.id().0)
        {
            tracing::error!("this member's data differs from that of the majority");
            self.integrity.repairs.differs_until_ms = Some(self.repair_deadline_ms());
        }
    }

    fn has_corrupt_alarm(&self, id: u64) -> bool {
        self.applier.alarms.raised_by(id, AlarmType::Corrupt)
    }

    pub(in crate::node) fn handle_damaged(&mut self, from: NodeId, member: u64) {
        let follows_majority = mutants::follows(OldRule::MajorityIsRight);
        let is_accused = member == self.raft.id().0 && self.raft.leader() == Some(from);
        if is_accused && !follows_majority {
            return self.raise_own_difference();
        }
        let removes = follows_majority || mutants::follows(OldRule::DamagedStoreReplacesMember);
        if !self.integrity.repairs.is_enabled || !removes {
            return;
        }
        if is_accused {
            self.note_own_difference();
        } else if member == from.0
            && self.raft.is_leader()
            && self.applier.cluster.member(member).is_some()
        {
            self.integrity.repairs.requests.insert(member, self.now_ms);
        }
    }

    /// The leader repeats its message at each heartbeat, until the alarm is raised.
    fn raise_own_difference(&mut self) {
        let member_id = self.raft.id().0;
        if self.integrity.repairs.suspect_until_ms <= self.now_ms
            && !self.applier.alarms.is_raised_without_checksum(member_id)
        {
            tracing::error!("this member's data differs from that of others; raising CORRUPT");
            self.integrity.repairs.suspect_until_ms = self.now_ms + self.options.election_ms;
            let (action, alarm) = (AlarmAction::Activate as i32, AlarmType::Corrupt as i32);
            let request = AlarmRequest { action, member_id, alarm };
            let _ = self.propose(Kind::Alarm, &request.encode_to_vec());
        }
    }

    pub(in crate::node) fn is_reported_damaged(&self, id: u64) -> bool {
        self.integrity.repairs.requests.contains_key(&id)
            || (id == self.raft.id().0 && self.wants_repair())
    }

    pub(in crate::node) fn has_repair_work(&self) -> bool {
        let has_learner = || self.applier.cluster.members().any(|member| member.is_learner);
        self.wants_repair() || !self.integrity.repairs.requests.is_empty() || has_learner()
    }

    /// Repeats the messages about damage, and raises CORRUPT where the repair is overdue. Runs once per heartbeat.
    pub(in crate::node) fn continue_repairs(&mut self) {
        let (own, now_ms, leads) = (self.raft.id(), self.now_ms, self.raft.is_leader());
        if self.has_corrupt_alarm(own.0) {
            self.integrity.repairs.differs_until_ms = None;
        }
        if let Some(leader) = self.raft.leader().filter(|_| self.wants_repair() && !leads) {
            self.messages.push((leader, PeerMessage::Damaged { member: own.0 }));
        }
        if self.integrity.repairs.differs_until_ms.is_some_and(|until_ms| until_ms <= now_ms) {
            self.integrity.repairs.differs_until_ms = Some(now_ms + self.options.election_ms);
            let (action, alarm) = (AlarmAction::Activate as i32, AlarmType::Corrupt as i32);
            let request = AlarmRequest { action, member_id: own.0, alarm };
            let _ = self.propose(Kind::Alarm, &request.encode_to_vec());
        }
        let (cluster, election_ms) = (&self.applier.cluster, self.options.election_ms);
        let is_open = |id: &u64| leads && cluster.member(*id).is_some();
        self.integrity
            .repairs
            .requests
            .retain(|id, at_ms| is_open(id) && now_ms < *at_ms + election_ms);
        self.integrity.repairs.differing.retain(|id, _| is_open(id));
        for (id, until_ms) in self.integrity.repairs.differing.clone() {
            if self.has_corrupt_alarm(id) {
                self.integrity.repairs.differing.remove(&id);
            } else if until_ms <= now_ms {
                self.propose_alarm(AlarmAction::Activate, id, AlarmType::Corrupt as i32);
            } else {
                self.messages.push((NodeId(id), PeerMessage::Damaged { member: id }));
            }
        }
    }
}
