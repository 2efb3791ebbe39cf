//! The leader revokes leases that have expired.
//!
//! No write can pass these revocations in the log. So only a few milliseconds of them are unapplied at a time. Leases with few
//! keys have a queue of their own, so that they do not wait for millions of keys.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use prost::Message;

use crate::apply::Applier;
use crate::apply::envelope::{self, Kind};
use crate::lease::LeaseId;
use crate::node::limits::LEASE_REVOKES_PER_TURN;
use crate::node::{Node, PageWait};
use crate::proto::etcdserverpb::LeaseRevokeRequest;
use crate::raft::{LogIndex, Term};

/// The limit on the cost (`store::cost`) of the unapplied revocations of a queue.
const WINDOW_COST: u64 = 4_500_000;
/// The cost of revoking a lease, and of each of its keys without their bytes. They may all be on different pages.
const KEY_COST: u64 = 2_000;
/// A lease with about eight keys is still cheap.
const CHEAP_COST_MAX: u64 = 10 * KEY_COST;
/// The assumed cost of a lease whose keys are not in memory.
const COLD_COST: u64 = WINDOW_COST / 32;
/// The cost of a queue for each millisecond while writes are throttled. Otherwise changed pages would soon stop all other writes.
const THROTTLED_COST_PER_MS: u64 = 50_000;

#[derive(Default)]
pub(super) struct Expiries {
    /// For cheap leases, and for the others.
    queues: [Queue; 2],
    /// The queue of each lease that waits, and whether it is urgent.
    queued: BTreeMap<LeaseId, (usize, bool)>,
}

#[derive(Default)]
struct Queue {
    /// Expired leases that wait for room in the window.
    due: VecDeque<LeaseId>,
    /// Those for which a renewal waits. They go first, and may be in `due` too.
    urgent: VecDeque<LeaseId>,
    /// For each turn that has proposed revocations: its term, its last entry and their cost.
    proposed: Vec<(Term, LogIndex, u64)>,
    /// The earliest time of the next revocation.
    next_ms: u64,
}

/// Estimates the cost of a revocation, until that exceeds `most`. Damage is reported when the entry is applied.
fn count_cost(applier: &Applier, lease: LeaseId, most: u64) -> u64 {
    let mut keys = applier.mvcc.reader(applier.store.view()).keys_of_lease(lease.0);
    let mut cost = KEY_COST;
    while cost <= most
        && let Ok(Some(key)) = keys.next()
    {
        cost += KEY_COST + key.len() as u64;
    }
    cost
}

impl Node {
    pub fn expired_leases(&self) -> u64 {
        self.requests.expired_leases
    }

    /// Whether this member may revoke expired leases. It must be a leader that accepts proposals, and must already have
    /// extended all leases after its election. Otherwise a revocation could be forwarded to the next leader, and revoke
    /// a lease that the next leader has just renewed.
    pub(in crate::node) fn may_expire_leases(&self) -> bool {
        self.raft.is_accepting()
            && self.cluster.leadership.led_term == self.raft.term()
            && self.has_store()
            && self.requests.expiry_held_until_ms <= self.now_ms
    }

    pub(in crate::node) fn expire_leases(&mut self, now_ms: u64) {
        // If a person disarms the alarm too early, the damaged member must raise it again before a revocation reaches it.
        if self.refuses_writes() {
            self.requests.expiry_held_until_ms = now_ms + 2 * self.options.election_ms;
        }
        if !self.may_expire_leases() {
            return;
        }
        if self.takes_expired_leases() {
            for lease in self.applier.lessor.expired(now_ms, LEASE_REVOKES_PER_TURN) {
                if !self.requests.expiries.queued.contains_key(&lease) {
                    let queue = self.queue_of(lease);
                    self.requests.expiries.queued.insert(lease, (queue, false));
                    self.requests.expiries.queues[queue].due.push_back(lease);
                }
            }
        }
        for queue in [0, 1] {
            if self.next_revocation_ms(queue).is_some_and(|it| it <= now_ms) {
                self.propose_revocations(queue, now_ms);
            }
        }
    }

    /// Lets an expired lease go first, because a renewal waits for its revocation. That blocks the later renewals of its stream.
    pub(super) fn expedite_expiry(&mut self, lease: LeaseId) {
        let queue = match self.requests.expiries.queued.get(&lease) {
            Some(&(queue, false)) => queue,
            None if self.applier.lessor.take_expired(lease, self.now_ms) => self.queue_of(lease),
            // It is urgent already, or its revocation has been proposed.
            _ => return,
        };
        self.requests.expiries.queued.insert(lease, (queue, true));
        self.requests.expiries.queues[queue].urgent.push_back(lease);
    }

    fn queue_of(&mut self, lease: LeaseId) -> usize {
        usize::from(self.revocation_cost(lease, CHEAP_COST_MAX) > CHEAP_COST_MAX)
    }

    /// Further leases would only wait behind the cheap ones.
    fn takes_expired_leases(&self) -> bool {
        self.requests.expiries.queues[0].due.len() < LEASE_REVOKES_PER_TURN
    }

    fn revocation_cost(&mut self, lease: LeaseId, most: u64) -> u64 {
        let probe = |applier: &Applier| _ = count_cost(applier, lease, most);
        match self.waits_for_pages(&mut PageWait::default(), probe) {
            true => COLD_COST,
            false => count_cost(&self.applier, lease, most),
        }
    }

    fn propose_revocations(&mut self, queue: usize, now_ms: u64) {
        // An unapplied entry may grant the same lease ID again, after a client has revoked the old lease. A revocation
        // after that entry would hit the new lease.
        let unapplied = self.raft.unapplied();
        let granted: BTreeSet<i64> =
            unapplied.filter_map(|entry| envelope::granted_lease(&entry.data)).collect();
        let (open, mut cost) = (self.unapplied_cost(queue), 0);
        for _ in 0..LEASE_REVOKES_PER_TURN {
            let Expiries { queues, queued } = &mut self.requests.expiries;
            let Queue { urgent, due, .. } = &mut queues[queue];
            let first = if urgent.is_empty() { due } else { urgent };
            let Some(lease) = first.pop_front_if(|_| open + cost < WINDOW_COST) else { break };
            // While it has waited, the lease may have been replaced, or extended after an election.
            if queued.remove(&lease).is_none()
                || !self.applier.lessor.is_expired(lease, now_ms)
                || granted.contains(&lease.0)
            {
                continue;
            }
            self.requests.expired_leases += 1;
            let request = LeaseRevokeRequest { id: lease.0 }.encode_to_vec();
            // With auth enabled, a revocation needs write permission for all keys of the lease.
            let root = self.applier.auth.root();
            // If the proposal is rejected, the lessor reports the lease as expired again later.
            if self.propose_as_leader(root.as_ref(), Kind::LeaseRevoke, &request).is_some() {
                cost += self.revocation_cost(lease, WINDOW_COST);
            }
        }
        let pause_ms = if self.is_choked() { cost / THROTTLED_COST_PER_MS } else { 0 };
        let (term, applied) = (self.raft.term(), LogIndex(self.applier.applied_index()));
        let Queue { proposed, next_ms, .. } = &mut self.requests.expiries.queues[queue];
        *next_ms = now_ms + pause_ms;
        proposed.retain(|it| it.0 == term && it.1 > applied);
        proposed.extend((cost > 0).then(|| (term, self.raft.last_index(), cost)));
    }

    /// The estimated cost of the revocations that this leader has proposed and not yet applied.
    fn unapplied_cost(&self, queue: usize) -> u64 {
        let (term, applied) = (self.raft.term(), LogIndex(self.applier.applied_index()));
        let proposed = self.requests.expiries.queues[queue].proposed.iter();
        proposed.filter(|it| it.0 == term && it.1 > applied).map(|it| it.2).sum()
    }

    /// `None` if the queue is empty, or waits for entries to be applied.
    fn next_revocation_ms(&self, queue: usize) -> Option<u64> {
        let Queue { due, urgent, next_ms, .. } = &self.requests.expiries.queues[queue];
        (due.len() + urgent.len() > 0 && self.unapplied_cost(queue) < WINDOW_COST)
            .then_some(*next_ms)
    }

    /// When [`Node::expire_leases`] has work. Other members than the leader would busy-loop on an expired lease.
    pub(in crate::node) fn next_expiry_ms(&self, now_ms: u64) -> Option<u64> {
        let next = self.applier.lessor.next_deadline().filter(|_| self.takes_expired_leases());
        let due = [0, 1].map(|queue| self.next_revocation_ms(queue).map(|it| it.max(now_ms)));
        due.into_iter().chain([next]).flatten().min().filter(|_| self.may_expire_leases())
    }
}
