//! The leader revokes leases that have expired.
//!
//! No write can pass these revocations in the log. So only a few milliseconds of them are unapplied at a time.

use std::collections::{BTreeSet, VecDeque};

use prost::Message;

use crate::apply::Applier;
use crate::apply::envelope::{self, Kind};
use crate::lease::LeaseId;
use crate::node::limits::LEASE_REVOKES_PER_TURN;
use crate::node::{Node, PageWait};
use crate::proto::etcdserverpb::LeaseRevokeRequest;
use crate::raft::{LogIndex, Term};

/// The limit on the cost (`store::cost`) of the unapplied revocations.
const WINDOW_COST: u64 = 9_000_000;
/// The cost of revoking a lease, and of each of its keys without their bytes. They may all be on different pages.
const KEY_COST: u64 = 2_000;
/// The assumed cost of a lease whose keys are not in memory.
const COLD_COST: u64 = WINDOW_COST / 64;
/// The cost for each millisecond while writes are throttled. Otherwise changed pages would soon stop all other writes.
const THROTTLED_COST_PER_MS: u64 = 50_000;

#[derive(Default)]
pub(super) struct Expiries {
    /// Expired leases that wait for room in the window.
    due: VecDeque<LeaseId>,
    /// For each turn that has proposed revocations: its term, its last entry and their cost.
    proposed: Vec<(Term, LogIndex, u64)>,
    /// The earliest time of the next revocation.
    next_ms: u64,
}

/// Estimates the cost of a revocation, up to [`WINDOW_COST`]. Damage is reported when the entry is applied.
fn revocation_cost(applier: &Applier, lease: i64) -> u64 {
    let (mut keys, mut cost) =
        (applier.mvcc.reader(applier.store.view()).keys_of_lease(lease), KEY_COST);
    while cost < WINDOW_COST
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
        let mut open = self.expiry_cost();
        if !self.may_expire_leases()
            || open >= WINDOW_COST
            || now_ms < self.requests.expiries.next_ms
        {
            return;
        }
        let due = &mut self.requests.expiries.due;
        if due.is_empty() {
            *due = self.applier.lessor.expired(now_ms, LEASE_REVOKES_PER_TURN).into();
        }
        if due.is_empty() {
            return;
        }
        // An unapplied entry may grant the same lease ID again, after a client has revoked the old lease. A revocation
        // after that entry would hit the new lease.
        let unapplied = self.raft.unapplied();
        let granted: BTreeSet<i64> =
            unapplied.filter_map(|entry| envelope::granted_lease(&entry.data)).collect();
        let before = open;
        while (open < WINDOW_COST)
            && let Some(lease @ LeaseId(id)) = self.requests.expiries.due.pop_front()
        {
            // While it has waited, the lease may have been replaced, or extended after an election.
            if !self.applier.lessor.is_expired(lease, now_ms) || granted.contains(&id) {
                continue;
            }
            self.requests.expired_leases += 1;
            let request = LeaseRevokeRequest { id }.encode_to_vec();
            // With auth enabled, a revocation needs write permission for all keys of the lease.
            let root = self.applier.auth.root();
            // If the proposal is rejected, the lessor reports the lease as expired again later.
            if self.propose_as_leader(root.as_ref(), Kind::LeaseRevoke, &request).is_some() {
                let probe = |applier: &Applier| _ = revocation_cost(applier, id);
                open += match self.waits_for_pages(&mut PageWait::default(), probe) {
                    true => COLD_COST,
                    false => revocation_cost(&self.applier, id),
                };
            }
        }
        if self.is_choked() {
            self.requests.expiries.next_ms = now_ms + (open - before) / THROTTLED_COST_PER_MS;
        }
        let (term, applied) = (self.raft.term(), LogIndex(self.applier.applied_index()));
        let proposed = &mut self.requests.expiries.proposed;
        proposed.retain(|it| it.0 == term && it.1 > applied);
        proposed.extend((open > before).then(|| (term, self.raft.last_index(), open - before)));
    }

    /// The estimated cost of the revocations that this leader has proposed and not yet applied.
    fn expiry_cost(&self) -> u64 {
        let (term, applied) = (self.raft.term(), LogIndex(self.applier.applied_index()));
        let proposed = self.requests.expiries.proposed.iter();
        proposed.filter(|it| it.0 == term && it.1 > applied).map(|it| it.2).sum()
    }

    /// When [`Node::expire_leases`] has work. Other members than the leader would busy-loop on an expired lease.
    pub(in crate::node) fn next_expiry_ms(&self, now_ms: u64) -> Option<u64> {
        let due = (!self.requests.expiries.due.is_empty()).then_some(now_ms);
        let next = due.or_else(|| self.applier.lessor.next_deadline());
        let next = next.map(|it| it.max(self.requests.expiries.next_ms));
        next.filter(|_| self.may_expire_leases() && self.expiry_cost() < WINDOW_COST)
    }
}
