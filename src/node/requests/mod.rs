//! The requests of this member's clients, from their proposal or read index to their outcome.

pub(super) mod admission;
mod applied_poll;
pub(super) mod apply_loop;
pub(super) mod audit;
mod backlog;
pub(super) mod delay_limit;
mod earlier_writes;
mod grant_order;
mod grants;
pub(super) mod ids;
mod lease_expiry;
pub(super) mod lease_requests;
pub(super) mod prefetch;
pub(super) mod proposals;
mod quota;
mod reads;
pub(super) mod root_user;

use std::collections::VecDeque;

use super::limits::{APPLY_COST_MAX, APPLY_SLICES};
use super::{Refusal, Stopwatch};
use crate::apply::Slices;
use crate::raft::{Entry, LogIndex};
use applied_poll::AppliedPolls;
use backlog::Backlog;
use earlier_writes::EarlierWrites;
use grants::Grants;
use lease_expiry::Expiries;
use lease_requests::LeaseRequests;
use prefetch::Cold;
use proposals::{Deduplicator, Proposals};
use root_user::RootUser;

/// The requests in progress, and the committed entries that wait to be applied.
pub(super) struct Requests {
    /// Committed entries that were not applied yet.
    pub committed: VecDeque<Entry>,
    pub backlog: Backlog,
    /// The log index at which replay at startup ends: the last entry that was in the log then. `None` once that entry
    /// is applied.
    replays_to: Option<u64>,
    /// Linearizable reads that wait until their read index is applied, as (read ID, read index).
    pub reads: VecDeque<(u64, LogIndex)>,
    pub lost_reads: Vec<u64>,
    last_read: u64,
    polls: AppliedPolls,
    pub proposals: Proposals,
    grants: Grants,
    earlier_writes: Option<EarlierWrites>,
    /// The apply cost and the log index of each outcome of this turn.
    pub outcome_details: Vec<(u64, u64)>,
    /// The log index of each entry of this turn, and the store's revision after it.
    pub revisions: Vec<(u64, i64)>,
    /// The apply cost so far of an entry that takes several turns.
    entry_cost: u64,
    batch_cost: u64,
    slices: Slices,
    stopwatch: Stopwatch,
    pub dedup: Deduplicator,
    pub refusals: Vec<(u64, Refusal)>,
    pub next_id: u64,
    pub leases: LeaseRequests,
    /// Number of expired leases that this member has proposed to revoke as leader, for metrics.
    expired_leases: u64,
    expiries: Expiries,
    /// No lease expires before this time.
    expiry_held_until_ms: u64,
    cold: Cold,
    /// The earliest time at which to propose the NOSPACE alarm again.
    pub nospace_retry_ms: u64,
    /// Set while this member must not serve, because it has not seen authentication on yet.
    pub root_user: Option<RootUser>,
    audit: Option<Box<audit::Audit>>,
}

impl Requests {
    pub fn new(first_id: u64, replays_to: Option<u64>) -> Requests {
        Requests {
            committed: VecDeque::new(),
            backlog: Backlog::default(),
            replays_to,
            reads: VecDeque::new(),
            lost_reads: Vec::new(),
            last_read: 0,
            polls: AppliedPolls::default(),
            proposals: Proposals::default(),
            grants: Grants::default(),
            earlier_writes: None,
            outcome_details: Vec::new(),
            revisions: Vec::new(),
            entry_cost: 0,
            batch_cost: APPLY_COST_MAX,
            slices: APPLY_SLICES,
            stopwatch: Stopwatch::default(),
            dedup: Deduplicator::default(),
            refusals: Vec::new(),
            next_id: first_id,
            leases: LeaseRequests::new(first_id),
            expired_leases: 0,
            expiries: Expiries::default(),
            expiry_held_until_ms: 0,
            cold: Cold::default(),
            nospace_retry_ms: 0,
            root_user: None,
            audit: None,
        }
    }

    pub fn assert_invariants(&self, applied: u64) {
        if let (Some(first), Some(last)) = (self.committed.front(), self.committed.back()) {
            assert_eq!(
                first.index.0,
                applied + 1,
                "the next committed entry follows the applied one"
            );
            assert_eq!(
                last.index.0,
                applied + self.committed.len() as u64,
                "committed entries have no gap"
            );
        }
        let waits_in_vain = self.reads.front().is_some_and(|(_, index)| index.0 <= applied);
        assert!(!waits_in_vain, "a read is served once its index is applied");
    }
}
