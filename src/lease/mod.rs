//! The lessor: tracks leases, their TTLs, and their expiry.
//!
//! `apply` persists the lease records, and a lease's keys are found in the store, so memory use here does not depend on
//! the number of keys. Only the leader's clock decides expiry. Every member maintains the timing wheel, but only the
//! leader polls it. A new leader first resets all leases to their full TTL ([`Lessor::extend_all`]), because it does
//! not know when they were last renewed.
//!
//! Invariants:
//! - Each lease is in the wheel exactly once, no later than its next deadline: its expiry, or the retry after it was
//!   reported as expired. A renewal only updates the expiry, and the lease is rescheduled when the wheel reaches the
//!   old time. So a renewal costs one lookup.
//! - An expired lease is never renewed. It stays expired until its revocation is applied, or a new leader extends it.
//!
//! This module knows nothing about leadership, proposals or clocks. Time is an argument, in milliseconds, and never
//! goes backwards.

mod list;
mod wheel;

use std::{collections::HashMap, collections::hash_map::Entry};

use slab::Slab;

use self::wheel::Wheel;
pub use list::LeaseList;

/// Milliseconds after which an expired lease that is still not revoked is reported again, because the proposal to
/// revoke it may have been lost. Same as in etcd.
pub const EXPIRED_RETRY_MS: u64 = 3000;

/// Maximum TTL in seconds, as in etcd. Callers reject larger values.
pub const TTL_MAX_S: i64 = 9_000_000_000;

/// Maximum number of lease timers that one call of [`Lessor::expired`] moves between slots of the timing wheel. This
/// bounds the call's duration: at about 20 ns per move, it stays well under a millisecond.
const MOVES_PER_CALL_MAX: u32 = 4096;

/// Maximum number of leases that one call of [`Lessor::checkpoints`] examines to see whether their remaining TTL must
/// be saved. This also limits the number of lease checkpoints in one log entry. Same as in etcd.
const CHECKPOINTS_PER_CALL: usize = 1000;

/// A lease ID, never 0. The client may choose it; IDs that the server chooses are positive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseId(pub i64);

struct Lease {
    id: LeaseId,
    ttl_s: i64,
    expiry_ms: u64,
    /// Earliest time to report the lease as expired again. 0 until it is first reported.
    retry_ms: u64,
    /// Seconds left at the last lease checkpoint; 0 if there was none since the last renewal.
    remaining_s: i64,
    /// Whether this member has proposed a checkpoint of the lease's remaining TTL that is not applied yet.
    is_checkpoint_proposed: bool,
}

impl Lease {
    fn is_checkpointed(&self) -> bool {
        self.is_checkpoint_proposed || self.remaining_s > 0
    }
}

pub struct Lessor {
    /// All leases. A lease's index in this slab also identifies its timer in the timing wheel.
    leases: Slab<Lease>,
    /// Maps a lease ID to its index in `leases`. The hasher is randomly seeded, because clients choose the IDs. The
    /// iteration order is never used.
    by_id: HashMap<LeaseId, usize>,
    wheel: Wheel,
    /// The index in `leases` at which the search for leases that need their remaining TTL checkpointed continues.
    /// `checkpoint_ms` is the time at which that search may run next.
    checkpoint_from: usize,
    checkpoint_ms: u64,
}

impl Lessor {
    pub fn new(now_ms: u64) -> Lessor {
        Lessor {
            leases: Slab::new(),
            by_id: HashMap::new(),
            wheel: Wheel::new(now_ms),
            checkpoint_from: 0,
            checkpoint_ms: now_ms,
        }
    }

    pub fn len(&self) -> usize {
        self.leases.len()
    }

    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    /// Adds a lease that was just granted or loaded from the store. The caller has checked that the ID is new and that
    /// the TTL is within its limits.
    pub fn grant(&mut self, id: LeaseId, ttl_s: i64, now_ms: u64) {
        let Entry::Vacant(place) = self.by_id.entry(id) else { panic!("lease {} exists", id.0) };
        let expiry_ms = expiry_ms(ttl_s, now_ms);
        let lease = Lease {
            id,
            ttl_s,
            expiry_ms,
            retry_ms: 0,
            remaining_s: 0,
            is_checkpoint_proposed: false,
        };
        let token = self.leases.insert(lease);
        place.insert(token);
        self.wheel.insert(as_token(token), expiry_ms);
    }

    /// Removes a lease. Returns false if it does not exist.
    pub fn revoke(&mut self, id: LeaseId) -> bool {
        let Some(token) = self.by_id.remove(&id) else { return false };
        self.leases.remove(token);
        assert!(self.wheel.remove(as_token(token)), "each lease is in the wheel");
        true
    }

    /// Resets a lease to its full TTL, and returns that TTL in seconds. Returns `None` if the lease does not exist or
    /// has expired. Callers check [`Lessor::is_expired`] first, and wait for the revocation in that case.
    pub fn renew(&mut self, id: LeaseId, now_ms: u64) -> Option<i64> {
        self.renew_at(*self.by_id.get(&id)?, now_ms)
    }

    /// Like [`Lessor::renew`], but also returns `None` if the lease [is checkpointed](Lessor::is_checkpointed).
    pub(crate) fn renew_unless_checkpointed(&mut self, id: LeaseId, now_ms: u64) -> Option<i64> {
        let token = *self.by_id.get(&id).filter(|it| !self.leases[**it].is_checkpointed())?;
        self.renew_at(token, now_ms)
    }

    fn renew_at(&mut self, token: usize, now_ms: u64) -> Option<i64> {
        let lease = self.leases.get(token)?;
        if lease.expiry_ms <= now_ms {
            return None;
        }
        let ttl_s = lease.ttl_s;
        self.set_expiry(token, expiry_ms(ttl_s, now_ms));
        Some(ttl_s)
    }

    pub fn contains(&self, id: LeaseId) -> bool {
        self.by_id.contains_key(&id)
    }

    /// Granted time to live in seconds.
    pub fn ttl(&self, id: LeaseId) -> Option<i64> {
        self.lease(id).map(|lease| lease.ttl_s)
    }

    /// Remaining TTL in whole seconds. Negative if the lease expired at least a second ago.
    pub fn remaining_s(&self, id: LeaseId, now_ms: u64) -> Option<i64> {
        let left_ms = self.lease(id)?.expiry_ms as i64 - now_ms as i64;
        // Round towards zero, as etcd does.
        Some(left_ms / 1000)
    }

    /// Whether the lease exists and has expired.
    pub fn is_expired(&self, id: LeaseId, now_ms: u64) -> bool {
        self.lease(id).is_some_and(|lease| lease.expiry_ms <= now_ms)
    }

    /// Returns at most `max` expired leases, in order of expiry. Each is reported once, and then again every
    /// [`EXPIRED_RETRY_MS`] until it is revoked.
    pub fn expired(&mut self, now_ms: u64, max: usize) -> Vec<LeaseId> {
        let mut expired = Vec::new();
        let mut moves = MOVES_PER_CALL_MAX;
        while expired.len() < max && moves > 0 {
            let Some(token) = self.wheel.pop(now_ms, &mut moves) else { break };
            let Some(lease) = self.leases.get_mut(token as usize) else { continue };
            let mut due_ms = lease.expiry_ms.max(lease.retry_ms);
            if due_ms <= now_ms {
                expired.push(lease.id);
                // The lease stays in the wheel until its revocation is applied, because the proposal may be lost.
                due_ms = now_ms + EXPIRED_RETRY_MS;
                lease.retry_ms = due_ms;
            } else {
                // The lease was renewed since it was scheduled. Rescheduling counts as a move, to bound the work of
                // this call.
                moves -= 1;
            }
            self.wheel.insert(token, due_ms);
        }
        expired
    }

    /// Reports an expired lease before its turn in [`Lessor::expired`]. Returns false if that would not report it now.
    pub(crate) fn take_expired(&mut self, id: LeaseId, now_ms: u64) -> bool {
        let lease = self.by_id.get(&id).and_then(|token| self.leases.get_mut(*token));
        let due = lease.filter(|it| it.expiry_ms.max(it.retry_ms) <= now_ms);
        due.map(|it| it.retry_ms = now_ms + EXPIRED_RETRY_MS).is_some()
    }

    /// Resets all leases, including expired ones, to their full TTL plus `extra_ms`. A new leader calls this first.
    pub fn extend_all(&mut self, now_ms: u64, extra_ms: u64) {
        for token in 0..self.leases.capacity() {
            let Some(lease) = self.leases.get_mut(token) else { continue };
            // Revocations and lease checkpoints that this member proposed in an earlier term may have been lost.
            (lease.retry_ms, lease.is_checkpoint_proposed) = (0, false);
            let expiry_ms = expiry_ms(lease.ttl_s, now_ms) + extra_ms;
            self.set_expiry(token, expiry_ms);
        }
    }

    /// Applies a lease checkpoint, which records that the lease had `remaining_s` seconds left. 0 clears the
    /// checkpoint, because the lease was renewed.
    pub fn checkpoint(&mut self, id: LeaseId, remaining_s: i64) {
        let Some(lease) = self.by_id.get(&id).and_then(|token| self.leases.get_mut(*token)) else {
            return;
        };
        (lease.remaining_s, lease.is_checkpoint_proposed) = (remaining_s, false);
    }

    /// Whether a checkpoint of the lease's remaining TTL has been proposed or applied. If so, the next leader may give
    /// the lease less than its full TTL.
    pub fn is_checkpointed(&self, id: LeaseId) -> bool {
        self.lease(id).is_some_and(Lease::is_checkpointed)
    }

    /// Sets each lease that has a checkpoint to the remaining TTL recorded there, plus `extra_ms`. A new leader calls
    /// this once it has applied all lease checkpoints.
    pub fn resume(&mut self, now_ms: u64, extra_ms: u64) {
        for token in 0..self.leases.capacity() {
            let remaining_s = self.leases.get(token).map_or(0, |lease| lease.remaining_s);
            if remaining_s > 0 {
                self.set_expiry(token, expiry_ms(remaining_s, now_ms) + extra_ms);
            }
        }
    }

    /// The leases that need a lease checkpoint because they were not renewed for `interval_ms`, with their remaining
    /// seconds. Each call scans only some leases; all are scanned once per interval.
    pub fn checkpoints(&mut self, now_ms: u64, interval_ms: u64) -> Vec<(LeaseId, i64)> {
        let mut due = Vec::new();
        if now_ms < self.checkpoint_ms {
            return due;
        }
        let end = self.leases.capacity().min(self.checkpoint_from + CHECKPOINTS_PER_CALL);
        for token in self.checkpoint_from..end {
            let Some(lease) = self.leases.get_mut(token) else { continue };
            let left_ms = lease.expiry_ms.saturating_sub(now_ms);
            // Round up, so that the next leader never expires the lease early, and because 0 means "renewed".
            let left_s = left_ms.div_ceil(1000) as i64;
            // The lease was not renewed for a whole interval. So leases with a shorter TTL never cost an entry.
            let is_old = left_ms + interval_ms <= expiry_ms(lease.ttl_s, 0);
            if is_old && left_ms > 0 && (lease.remaining_s == 0 || left_s < lease.remaining_s) {
                lease.is_checkpoint_proposed = true;
                due.push((lease.id, left_s));
            }
        }
        self.checkpoint_from = end;
        // The next call is delayed only after a complete pass. Until then, each call continues the scan.
        if end == self.leases.capacity() {
            (self.checkpoint_from, self.checkpoint_ms) = (0, now_ms + interval_ms);
        }
        due
    }

    /// All leases, in order of expiry.
    pub fn list(&self) -> Vec<LeaseId> {
        // Small slices make the tests exercise the merge.
        let slice = if cfg!(test) { 3 } else { self.leases.capacity() };
        let mut list = LeaseList::default();
        while !list.is_complete() {
            list.collect(self, slice);
        }
        std::iter::from_fn(|| list.next()).collect()
    }

    /// When [`Lessor::expired`] should be called next. It may turn out that nothing has expired by then.
    pub fn next_deadline(&self) -> Option<u64> {
        self.wheel.next_deadline()
    }

    fn lease(&self, id: LeaseId) -> Option<&Lease> {
        self.leases.get(*self.by_id.get(&id)?)
    }

    /// Sets the expiry of the lease at slab index `token`. Its timer is rescheduled only if it would otherwise fire too
    /// late.
    fn set_expiry(&mut self, token: usize, expiry_ms: u64) {
        let Some(lease) = self.leases.get_mut(token) else { return };
        lease.expiry_ms = expiry_ms;
        let due_ms = expiry_ms.max(lease.retry_ms);
        let token = as_token(token);
        if self.wheel.when_ms(token).is_some_and(|when_ms| when_ms > due_ms) {
            self.wheel.remove(token);
            self.wheel.insert(token, due_ms);
        }
    }
}

fn expiry_ms(ttl_s: i64, now_ms: u64) -> u64 {
    // The clamp rules out an overflow, also for imported leases, whose TTL has no checked upper bound.
    now_ms + ttl_s.clamp(0, TTL_MAX_S) as u64 * 1000
}

fn as_token(key: usize) -> u32 {
    u32::try_from(key).expect("fewer than 2^32 leases")
}

#[cfg(test)]
mod tests;
