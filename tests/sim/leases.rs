//! Checks that no lease expires before its TTL has passed.
//!
//! The TTL is measured as a client must measure it: from the time it sent the grant or the last successful renewal,
//! allowing for the fastest member clock. An ID can be granted again after its lease has ended, so each committed grant
//! counts as a separate lease.
use rustc_hash::FxHashMap;

use crate::committed::{Check, LeaseChange};

/// Amount by which a lease may expire early without failing the check, because the members' clocks count only whole
/// milliseconds.
const CLOCK_STEP_US: u64 = 1_100;

struct Lease {
    /// ID of the proposal that granted the lease.
    proposal: u64,
    ttl_s: i64,
    /// The lease must not expire before this time.
    alive_until_us: u64,
    end: Option<End>,
}

/// The committed revocation that ended a lease: when it was committed, and whether a client requested it. If no client
/// did, the lease expired.
#[derive(Clone, Copy)]
struct End {
    at_us: u64,
    by_client: bool,
}

impl Lease {
    /// Whether the lease expired before `until_us`. A revocation by a client does not count.
    fn expired_before(&self, until_us: u64) -> bool {
        self.end.is_some_and(|end| !end.by_client && end.at_us < until_us)
    }

    fn check(&self, id: i64) -> Check {
        match self.end {
            Some(End { at_us, .. }) if self.expired_before(self.alive_until_us) => Err(format!(
                "lease {id:x} of {} s expired at {at_us} us, {} us too early",
                self.ttl_s,
                self.alive_until_us - at_us
            )),
            _ => Ok(()),
        }
    }
}

pub struct Leases {
    /// Maps each lease ID to all leases that were granted with it, oldest first. An ID can be granted again after its
    /// lease has ended.
    leases: FxHashMap<i64, Vec<Lease>>,
    /// How much too fast a member's clock may run, in parts per million.
    skew_ppm: u64,
    pub expired: u64,
    pub renewed: u64,
    pub granted_again: u64,
}

impl Leases {
    pub fn new(skew_ppm: u64) -> Leases {
        Leases { leases: FxHashMap::default(), skew_ppm, expired: 0, renewed: 0, granted_again: 0 }
    }

    /// Forgets all leases. Called after a restore from backup or a loss of disks has replaced the cluster's data.
    pub fn restart(&mut self) {
        self.leases.clear();
    }

    /// The shortest simulated time in which a member's clock can advance by `ttl_s` seconds.
    fn least_us(&self, ttl_s: i64) -> u64 {
        let least_us = ttl_s as u64 * 1_000_000 * 1_000_000 / (1_000_000 + self.skew_ppm);
        least_us - CLOCK_STEP_US
    }

    /// Records a grant or revocation that was committed at `now_us`.
    pub fn committed(&mut self, change: LeaseChange, by_client: bool, now_us: u64) -> Check {
        let LeaseChange { id, proposal, granted_s } = change;
        let leases = self.leases.entry(id).or_default();
        if let Some(ttl_s) = granted_s {
            self.granted_again += u64::from(!leases.is_empty());
            leases.push(Lease { proposal, ttl_s, alive_until_us: 0, end: None });
            return Ok(());
        }
        self.expired += u64::from(!by_client);
        let lease = leases.last_mut().expect("the model revokes only what it has granted");
        lease.end = Some(End { at_us: now_us, by_client });
        lease.check(id)
    }

    /// Records a successful response to a grant that the client sent at `sent_us`.
    pub fn granted(&mut self, id: i64, proposal: u64, ttl_s: i64, sent_us: u64) -> Check {
        let alive_until_us = sent_us + self.least_us(ttl_s);
        let mut leases = self.leases.get_mut(&id).into_iter().flatten();
        let lease = leases.find(|lease| lease.proposal == proposal);
        let lease = lease.ok_or_else(|| format!("the grant of lease {id:x} is not committed"))?;
        lease.alive_until_us = lease.alive_until_us.max(alive_until_us);
        lease.check(id)
    }

    /// Records a successful response to a renewal for `ttl_s` seconds that the client sent at `sent_us`.
    ///
    /// The response may refer to any lease with this ID and TTL that existed during the call. One of these leases must
    /// last for the whole TTL, unless a client revokes it.
    pub fn renewed(&mut self, id: i64, ttl_s: i64, sent_us: u64) -> Check {
        let alive_until_us = sent_us + self.least_us(ttl_s);
        self.renewed += 1;
        let lease = self.leases.get_mut(&id).into_iter().flatten().find(|lease| {
            let existed = lease.end.is_none_or(|end| sent_us <= end.at_us);
            existed && lease.ttl_s == ttl_s && !lease.expired_before(alive_until_us)
        });
        let lease = lease.ok_or_else(|| {
            format!("lease {id:x} was renewed for {ttl_s} s at {sent_us} us or later, but no such lease has lasted")
        })?;
        lease.alive_until_us = lease.alive_until_us.max(alive_until_us);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: u64 = 1_000_000;

    /// Records in the checker that lease 1 was requested, committed and confirmed at time `sent_us`. That time also
    /// serves as the proposal ID.
    fn grant(leases: &mut Leases, ttl_s: i64, sent_us: u64) {
        let change = LeaseChange { id: 1, proposal: sent_us, granted_s: Some(ttl_s) };
        leases.committed(change, true, sent_us).unwrap();
        leases.granted(1, sent_us, ttl_s, sent_us).unwrap();
    }

    fn end(leases: &mut Leases, by_client: bool, now_us: u64) -> Check {
        leases.committed(LeaseChange { id: 1, proposal: 0, granted_s: None }, by_client, now_us)
    }

    #[test]
    fn checker_detects_early_lease_expiry() {
        let mut leases = Leases::new(0);
        grant(&mut leases, 5, 10 * S);
        let early = end(&mut leases, false, 15 * S - CLOCK_STEP_US - 1);
        assert!(early.unwrap_err().contains("1 us too early"));
        end(&mut leases, false, 15 * S).unwrap();
        grant(&mut leases, 5, 20 * S);
        leases.renewed(1, 5, 24 * S).unwrap();
        assert!(end(&mut leases, false, 25 * S).is_err());
        end(&mut leases, false, 29 * S).unwrap();
    }

    #[test]
    fn checker_detects_lease_expiry_despite_a_successful_renewal() {
        let mut leases = Leases::new(0);
        grant(&mut leases, 5, 0);
        end(&mut leases, false, 6 * S).unwrap();
        assert!(leases.renewed(1, 5, 4 * S).is_err());
        leases.renewed(1, 5, S).unwrap();
    }

    #[test]
    fn a_client_may_revoke_a_lease_at_any_time() {
        let mut leases = Leases::new(0);
        grant(&mut leases, 5, 0);
        end(&mut leases, true, 2 * S).unwrap();
        leases.renewed(1, 5, S).unwrap();
        assert!(leases.renewed(1, 5, 3 * S).is_err());
    }

    #[test]
    fn checker_allows_for_clock_skew_in_lease_expiry() {
        let mut leases = Leases::new(100_000);
        grant(&mut leases, 11, 0);
        assert!(end(&mut leases, false, 10 * S - CLOCK_STEP_US - 1).is_err());
        end(&mut leases, false, 10 * S).unwrap();
    }

    #[test]
    fn checker_detects_a_lease_renewal_with_the_wrong_ttl() {
        let mut leases = Leases::new(0);
        grant(&mut leases, 5, 0);
        assert!(leases.renewed(1, 4, 0).is_err());
    }

    #[test]
    fn checker_tracks_two_leases_with_the_same_id_separately() {
        let mut leases = Leases::new(0);
        grant(&mut leases, 5, 0);
        end(&mut leases, false, 6 * S).unwrap();
        grant(&mut leases, 2, 7 * S);
        leases.renewed(1, 5, S).unwrap();
        leases.renewed(1, 2, 8 * S).unwrap();
        assert!(leases.renewed(1, 5, 8 * S).is_err());
        assert!(end(&mut leases, false, 9 * S).is_err());
    }

    #[test]
    fn checker_detects_early_expiry_of_a_lease_whose_id_is_reused() {
        let mut leases = Leases::new(0);
        let first = LeaseChange { id: 1, proposal: 7, granted_s: Some(5) };
        leases.committed(first, true, S).unwrap();
        end(&mut leases, false, 2 * S).unwrap();
        grant(&mut leases, 5, 3 * S);
        assert!(leases.granted(1, 7, 5, 0).unwrap_err().contains("too early"));
    }
}
