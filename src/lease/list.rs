//! Lists all leases in order of expiry. There may be millions, so the list is built in slices: each slice is sorted,
//! and the slices are merged at the end.
//!
//! A lease that exists throughout appears exactly once. A lease that is granted or revoked meanwhile may or may not
//! appear.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::{LeaseId, Lessor};

type Entry = (u64, LeaseId);

#[derive(Default)]
pub struct LeaseList {
    /// The position in the table of all leases at which the next call of `collect` continues copying leases into this
    /// list.
    next: usize,
    is_complete: bool,
    /// The collected leases, as one sorted batch per call of `collect`. The batches are merged to list the leases by
    /// expiry. Each batch has its earliest expiry last, so that `pop` returns it. The earliest lease of each batch has
    /// already been moved to `heap`.
    slices: Vec<Vec<Entry>>,
    heap: BinaryHeap<Reverse<(Entry, usize)>>,
}

impl LeaseList {
    /// Whether all leases have been collected.
    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Adds up to `max` more of the lessor's leases to this list, and returns their IDs.
    pub fn collect(&mut self, lessor: &Lessor, max: usize) -> Vec<LeaseId> {
        // Slab keys have gaps where leases were revoked, so the scan must go up to the capacity, not the length.
        let end = lessor.leases.capacity().min(self.next.saturating_add(max));
        let leases = (self.next..end).filter_map(|token| lessor.leases.get(token));
        let mut slice: Vec<Entry> = leases.map(|lease| (lease.expiry_ms, lease.id)).collect();
        (self.next, self.is_complete) = (end, end == lessor.leases.capacity());
        slice.sort_unstable_by_key(|entry| Reverse(*entry));
        let found = slice.iter().map(|(_, id)| *id).collect();
        if let Some(first) = slice.pop() {
            self.heap.push(Reverse((first, self.slices.len())));
            self.slices.push(slice);
        }
        found
    }

    /// Returns the next lease in order of expiry. Call it only after `collect` has added all leases.
    #[expect(
        clippy::should_implement_trait,
        reason = "it can only be iterated once it is complete"
    )]
    pub fn next(&mut self) -> Option<LeaseId> {
        let Reverse(((_, id), slice)) = self.heap.pop()?;
        if let Some(next) = self.slices[slice].pop() {
            self.heap.push(Reverse((next, slice)));
        }
        Some(id)
    }
}
