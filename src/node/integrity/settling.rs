//! What follows when CORRUPT is disarmed after a difference. A member that was down may still be wrong, so no store is
//! replaced automatically until the leader has found all members equal. It then appends an entry that *settles* the
//! difference.

use std::collections::BTreeSet;

use crate::apply::settling_entry;
use crate::node::Node;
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
        let until = of_peers.chain(self.applier.alarms.unsettled_difference()).max();
        let Some(until) = until.filter(|_| self.raft.is_leader()) else { return };
        let since = (self.raft.term().0, until);
        if self.integrity.settling.since != since {
            self.integrity.settling = Settling { since, ..Settling::default() };
        }
        let settling = &self.integrity.settling;
        let uncompared =
            || self.peers().map(|(id, _)| id).filter(|id| !settling.equal.contains(&id.0));
        // A learner computes no hash until it is promoted.
        let can_answer = |id: &NodeId| {
            self.is_heard(*id)
                && self.raft.is_following(*id)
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
    }
}
