//! The leader compares all members after CORRUPT was disarmed, because a member that was down may still have wrong data.
//! Automatic store repair stays off until all hashes are equal. The leader then appends an entry that *settles* the
//! difference.

use std::collections::BTreeSet;

use prost::Message;

use super::replacement::Condition;
use crate::apply::envelope::Kind;
use crate::apply::settling_entry;
use crate::node::Node;
use crate::node::limits::REPAIR_ELECTIONS;
use crate::proto::etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction};
use crate::raft::NodeId;

/// The leader's comparison of all members after the end of a difference.
#[derive(Default)]
pub(super) struct Settling {
    /// The leader's term, and the index at which the difference has ended.
    since: (u64, u64),
    /// The peers whose hashes have been equal to the leader's.
    equal: BTreeSet<u64>,
    /// The other peers that could answer at the last heartbeat.
    present: BTreeSet<u64>,
    is_proposed: bool,
    /// The time since which no peer has had a store to compare with the leader's.
    alone_since_ms: Option<u64>,
}

impl Settling {
    pub fn note_equal(&mut self, members: impl Iterator<Item = u64>) {
        self.equal.extend(members);
    }
}

impl Node {
    /// On the leader, after the end of a difference: compares each member once it can answer, and records when all have
    /// been equal. Runs once per heartbeat.
    pub(in crate::node) fn settle_difference(&mut self) {
        // A member has no record of a difference that ended while it ran an earlier release.
        let of_peers = self.peer_statuses().filter_map(|status| status.store.unsettled);
        let unknown = of_peers.filter(|until| Some(*until) > self.applier.alarms.differed_until());
        let until = unknown.chain(self.applier.alarms.unsettled_difference()).max();
        let Some(until) = until.filter(|_| self.raft.is_leader()) else { return };
        let since = (self.raft.term().0, until);
        if self.integrity.settling.since != since {
            self.integrity.settling = Settling { since, ..Settling::default() };
        }
        let settling = &self.integrity.settling;
        let uncompared =
            || self.peers().map(|(id, _)| id).filter(|id| !settling.equal.contains(&id.0));
        let can_answer = |id: &NodeId| {
            self.can_send_hash(*id)
                && !self.raft.configuration().is_learner(*id)
                && self.raft.matched(*id).is_some_and(|matched| matched.0 > until)
        };
        let present: BTreeSet<u64> = uncompared().filter(can_answer).map(|id| id.0).collect();
        // A member of an earlier release would not apply the entry.
        let is_due =
            uncompared().next().is_none() && !settling.is_proposed && !self.has_older_members();
        let (settling, check) = (&mut self.integrity.settling, &mut self.integrity.hash_check);
        if is_due {
            settling.is_proposed = self.raft.propose(settling_entry(until).into()).is_ok();
        } else if !present.is_subset(&settling.present) {
            // The first attempt after a return does not wait for the rate limit.
            check.force(self.now_ms);
        } else if !present.is_empty() && check.is_idle() {
            check.expedite(self.now_ms);
        }
        settling.present = present;
        self.raise_corrupt_if_alone();
    }

    /// On the leader: whether members have differed, and the member `id` has not had this leader's hash since.
    pub(in crate::node) fn is_uncompared_since_difference(&self, id: u64) -> bool {
        let Settling { since, equal, .. } = &self.integrity.settling;
        let until = self.applier.alarms.unsettled_difference();
        until.is_some_and(|until| *since != (self.raft.term().0, until) || !equal.contains(&id))
    }

    /// On the leader: whether the member `id` would respond to a request for its hash.
    pub(super) fn can_send_hash(&self, id: NodeId) -> bool {
        self.is_heard(id)
            && self.store_condition(id) != Condition::Missing
            && self.raft.is_following(id)
    }

    /// Stops the writes if the leader's store is the only one that runs, and has been compared with none. A member on an
    /// outline gives it a majority, but may have the last right store in its damaged file.
    fn raise_corrupt_if_alone(&mut self) {
        let Settling { equal, present, .. } = &self.integrity.settling;
        let is_alone = equal.is_empty()
            && present.is_empty()
            && self.has_store()
            && self.peer_statuses().any(|status| status.store.is_outline)
            && !self.may_have_wrong_member();
        let since_ms = &mut self.integrity.settling.alone_since_ms;
        *since_ms = is_alone.then(|| since_ms.unwrap_or(self.now_ms));
        let wait_ms = REPAIR_ELECTIONS * self.options.election_ms;
        if since_ms.take_if(|since_ms| *since_ms + wait_ms <= self.now_ms).is_some() {
            tracing::error!(
                remedy = "start the other members, or choose the right data with `ringd repair`",
                "members have differed, and no other store can confirm this one; raising the alarm CORRUPT"
            );
            let (action, alarm) = (AlarmAction::Activate as i32, AlarmType::Corrupt as i32);
            let request = AlarmRequest { action, member_id: self.raft.id().0, alarm };
            self.propose_as_leader(None, Kind::Alarm, &request.encode_to_vec());
        }
    }
}
