//! Counts the work of the store and of its users, so that the event loop can limit it without a clock.
//!
//! One unit of cost stands for a nanosecond of CPU time, but the weights are estimates. A byte that is sent to a client
//! costs one unit.

use super::pages::Pages;
use super::{Store, View};

/// Finding a page, and searching it.
pub(super) const PAGE: u64 = 80;
/// Copying a page before it is changed, and writing it later.
pub(super) const PAGE_COPY: u64 = 2_000;
/// Moving a cursor to an entry, and decoding that entry.
pub(crate) const ENTRY: u64 = 60;
/// Number of bytes that one unit verifies, copies or compares.
pub(crate) const BYTES_PER_UNIT: u64 = 8;

impl Pages {
    #[inline]
    pub(super) fn charge(&self, cost: u64) {
        self.cost.set(self.cost.get() + cost);
    }

    pub(super) fn note_long_key(&self, key: &[u8]) {
        self.longest_key.set(self.longest_key.get().max(key.len() as u64));
    }
}

impl View<'_> {
    /// Counts work that the store cannot see, such as the decompression of a value.
    #[inline]
    pub(crate) fn charge(self, cost: u64) {
        self.pages.charge(cost);
    }

    /// The length of the longest key that this thread has read or written, if that is too long for a node; otherwise 0.
    pub(crate) fn longest_key(self) -> u64 {
        self.pages.longest_key.get()
    }

    /// Like [`Store::cost`]. A view of a read guard has its own count.
    pub(crate) fn cost(self) -> u64 {
        self.pages.cost.get()
    }
}

impl Store {
    /// The cost of all work on this thread since the store was opened.
    #[inline]
    pub(crate) fn cost(&self) -> u64 {
        self.pages.cost.get()
    }

    #[inline]
    pub(crate) fn charge(&self, cost: u64) {
        self.pages.charge(cost);
    }

    /// Continues the count of the store that this one replaces.
    pub(crate) fn take_cost(&self, former: &Store) {
        self.pages.cost.set(former.cost());
        self.pages.longest_key.set(former.pages.longest_key.get());
    }
}
