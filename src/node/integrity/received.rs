//! The leader compares all voters after a member has received a store, because the source may have had wrong data under
//! valid checksums. Until then, the received store does not count as a second opinion, and a member whose own store is
//! replaced keeps it unless two other stores are independent.

use std::collections::{BTreeMap, BTreeSet};

use crate::node::Node;
use crate::node::limits::{HASH_EXTRA_CHECK_DELAY_MS, HASH_RECHECK_MS};
use crate::raft::NodeId;

/// The interval between comparisons grows to about an hour.
const DOUBLINGS_MAX: u32 = 6;
/// The first comparisons follow each other within seconds, because a compaction may spoil one.
const FIRST_ATTEMPTS: u32 = 3;

#[derive(Default)]
pub(super) struct Received {
    /// A number for this member's store, from its arrival until a leader has compared it.
    pub own: Option<u64>,
    /// The numbers of the stores that this leader is comparing, by member.
    pending: BTreeMap<u64, u64>,
    /// The peers whose hashes have been equal to this leader's since the last of those stores arrived.
    pub equal: BTreeSet<u64>,
    /// When that store arrived.
    arrived_ms: u64,
    /// The number of comparisons since then. Their interval doubles, because each reads the whole store.
    attempts: u32,
    next_ms: u64,
    /// The numbers of the stores that this leader has compared last.
    pub compared: BTreeSet<u64>,
}

impl Node {
    /// Records that this member's store is a copy of another member's.
    pub(crate) fn note_received_store(&mut self) {
        self.integrity.received.own = Some(self.options.seed ^ self.fresh_id());
    }

    /// A number that changes with the uncompared copies among all members' stores, if there are any.
    pub(in crate::node) fn uncompared_stores(&self) -> Option<u64> {
        let of_peers = self.peers().filter_map(|(id, _)| self.status_of(id)?.store.uncompared);
        of_peers.chain(self.integrity.received.own).reduce(u64::wrapping_add)
    }

    /// The ID of this member's store, unless that is missing or an uncompared copy.
    pub(crate) fn independent_store_id(&self) -> Option<u64> {
        (self.has_store() && self.integrity.received.own.is_none()).then(|| self.applier.store.id())
    }

    /// Whether this member's store may be the last one that could show the data of the others to be wrong.
    pub(super) fn may_be_last_second_opinion(&self) -> bool {
        let stores = self.peer_statuses().map(|status| &status.store);
        let independent = stores.filter(|it| it.is_sound() && it.uncompared.is_none()).count();
        independent < 2
            && self.integrity.received.own.is_none()
            && (self.needs_store()
                || (self.applier.applied_index() > 0 && !self.has_older_members()))
    }

    /// Whether such a store is set aside even if it equals its successor. A member that is merely down is no reason to
    /// keep the store of a lagging one.
    pub(super) fn keeps_second_opinion(&self) -> bool {
        self.may_be_last_second_opinion() && (self.needs_store() || self.has_uncompared_peer())
    }

    fn has_uncompared_peer(&self) -> bool {
        let is_copy = |id| self.status_of(id).is_some_and(|it| it.store.uncompared.is_some());
        self.peers().any(|(id, _)| is_copy(id))
    }

    /// On the leader: whether only the store of the member `id` could show that an uncompared copy and its source are wrong.
    pub(in crate::node) fn has_last_second_opinion(&self, id: u64) -> bool {
        let Received { pending, equal, .. } = &self.integrity.received;
        let others = self.applier.cluster.voters().filter(|it| it.id != id);
        let independent = others.filter(|it| !pending.contains_key(&it.id)).count();
        !pending.is_empty() && !pending.contains_key(&id) && !equal.contains(&id) && independent < 2
    }

    /// On the leader: whether the first comparisons of the store of the member `id` are under way, and can succeed. A new member
    /// waits for them as a learner, because a person takes its promotion as the sign to empty the next one.
    pub(in crate::node) fn awaits_comparison(&self, id: NodeId) -> bool {
        let Some(number) = self.status_of(id).and_then(|it| it.store.uncompared) else {
            return false;
        };
        let Received { pending, arrived_ms, attempts, compared, .. } = &self.integrity.received;
        let is_under_way = pending.contains_key(&id.0)
            && (*attempts < FIRST_ATTEMPTS || !self.integrity.hash_check.is_finished())
            && self.uncompared_peers().all(|id| self.can_send_hash(id));
        // A later leader learns the result only from the member.
        (is_under_way || compared.contains(&number)) && self.now_ms < arrived_ms + HASH_RECHECK_MS
    }

    /// The voters, and the learners with a copy, whose hashes are missing.
    fn uncompared_peers(&self) -> impl Iterator<Item = NodeId> {
        let Received { pending, equal, .. } = &self.integrity.received;
        let is_needed =
            |id: &NodeId| !self.raft.configuration().is_learner(*id) || pending.contains_key(&id.0);
        self.peers().map(|(id, _)| id).filter(is_needed).filter(|id| !equal.contains(&id.0))
    }

    /// Runs once per heartbeat.
    pub(in crate::node) fn compare_received_stores(&mut self) {
        let is_compared = |own: &u64| {
            self.integrity.received.compared.contains(own)
                || self.peer_statuses().any(|status| status.store.compared.contains(own))
        };
        self.integrity.received.own = self.integrity.received.own.filter(|own| !is_compared(own));
        // Stores are not replaced automatically beside earlier releases or etcd, or while members differ.
        if !self.raft.is_leader() || self.has_older_members() || self.may_have_wrong_member() {
            self.integrity.received.pending.clear();
            return;
        }
        self.note_uncompared_stores();
        if self.integrity.received.pending.is_empty() {
            return;
        }
        // A learner that is down holds up no other store.
        if self.uncompared_peers().all(|id| self.raft.configuration().is_learner(id)) {
            let (own, Received { pending, equal, compared, .. }) =
                (self.raft.id().0, &mut self.integrity.received);
            let done = pending.extract_if(.., |id, _| *id == own || equal.contains(id));
            let done: BTreeSet<u64> = done.map(|(_, number)| number).collect();
            if !done.is_empty() {
                *compared = done;
            }
        }
        let uncompared = self.uncompared_peers().count();
        let present = self.uncompared_peers().filter(|id| self.can_send_hash(*id)).count();
        if present > 0
            && self.integrity.hash_check.is_idle()
            && self.integrity.received.next_ms <= self.now_ms
        {
            let Received { attempts, next_ms, .. } = &mut self.integrity.received;
            *attempts += 1;
            let interval_ms = match attempts.checked_sub(FIRST_ATTEMPTS) {
                None => HASH_EXTRA_CHECK_DELAY_MS + self.options.heartbeat_ms,
                Some(doublings) => HASH_RECHECK_MS << doublings.min(DOUBLINGS_MAX),
            };
            *next_ms = self.now_ms + interval_ms;
            // The interval above is the rate limit, and the cluster lacks a second opinion meanwhile.
            self.integrity.hash_check.force(self.now_ms);
        }
        // The delay is for missing members. It would keep a successor from voting, or outlast a person's next replacement.
        let is_new = self.now_ms < self.integrity.received.arrived_ms + HASH_EXTRA_CHECK_DELAY_MS;
        let has_successor = || {
            self.applier
                .cluster
                .members()
                .any(|it| it.is_learner && self.applier.spec().replaces_voter(it))
        };
        if is_new && (self.is_self_managed() || has_successor()) && present == uncompared {
            self.integrity.hash_check.skip_delay();
        }
    }

    /// Begins the comparison again if a member has received a store.
    fn note_uncompared_stores(&mut self) {
        let of_peers =
            self.peers().filter_map(|(id, _)| Some((id.0, self.status_of(id)?.store.uncompared?)));
        let own = self.integrity.received.own.map(|number| (self.raft.id().0, number));
        let stores: Vec<(u64, u64)> = of_peers.chain(own).collect();
        let Received { pending, equal, arrived_ms, attempts, next_ms, compared, .. } =
            &mut self.integrity.received;
        pending.retain(|id, _| self.applier.cluster.member(*id).is_some());
        for (id, number) in stores.into_iter().filter(|(_, number)| !compared.contains(number)) {
            if pending.insert(id, number) != Some(number) {
                (*equal, *attempts, *next_ms) = Default::default();
                *arrived_ms = self.now_ms;
                self.integrity.hash_check.forget_hashes_of(id);
            }
        }
    }
}
