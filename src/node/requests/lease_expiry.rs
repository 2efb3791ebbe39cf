//! The leader revokes leases that have expired.

use std::collections::BTreeSet;

use prost::Message;

use crate::apply::envelope::{self, Kind};
use crate::lease::LeaseId;
use crate::node::Node;
use crate::node::limits::LEASE_REVOKES_PER_TURN;
use crate::proto::etcdserverpb::LeaseRevokeRequest;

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
        let expired = self.applier.lessor.expired(now_ms, LEASE_REVOKES_PER_TURN);
        if expired.is_empty() {
            return;
        }
        // An unapplied entry may grant the same lease ID again, after a client has revoked the old lease. A revocation
        // after that entry would hit the new lease.
        let unapplied = self.raft.unapplied();
        let granted: BTreeSet<i64> =
            unapplied.filter_map(|entry| envelope::granted_lease(&entry.data)).collect();
        self.requests.expired_leases += expired.len() as u64;
        for LeaseId(id) in expired.into_iter().filter(|lease| !granted.contains(&lease.0)) {
            let request = LeaseRevokeRequest { id }.encode_to_vec();
            // With auth enabled, a revocation needs write permission for all keys of the lease.
            let root = self.applier.auth.root();
            // If the proposal is rejected, the lessor reports the lease as expired again later.
            self.propose_as_leader(root.as_ref(), Kind::LeaseRevoke, &request);
        }
    }
}
