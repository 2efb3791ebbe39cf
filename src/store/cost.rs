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

/// The keys that are too long for a node, as far as this thread has read or written them.
#[derive(Clone, Copy, Default)]
pub(super) struct LongKeys {
    longest: u64,
    written_bytes: u64,
}

impl Pages {
    #[inline]
    pub(super) fn charge(&self, cost: u64) {
        self.cost.set(self.cost.get() + cost);
    }

    pub(super) fn note_long_key(&self, key: &[u8], is_written: bool) {
        let (LongKeys { longest, written_bytes }, len) = (self.long_keys.get(), key.len() as u64);
        let written_bytes = written_bytes + if is_written { len } else { 0 };
        self.long_keys.set(LongKeys { longest: longest.max(len), written_bytes });
    }
}

impl View<'_> {
    /// Counts work that the store cannot see, such as the decompression of a value.
    #[inline]
    pub(crate) fn charge(self, cost: u64) {
        self.pages.charge(cost);
    }

    /// About the most bytes that keys which are too long for a node can have among `count` keys. Of those from before the
    /// start, it knows only the longest that was read.
    pub(crate) fn long_key_bytes(self, count: u64) -> u64 {
        let LongKeys { longest, written_bytes } = self.pages.long_keys.get();
        count.saturating_mul(longest).min(written_bytes.max(longest))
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
        self.pages.long_keys.set(former.pages.long_keys.get());
    }
}
