//! Caches the number of remaining keys for paginated range requests.
//!
//! A client requests each later page at the first page's revision, starting after the last key it received. The
//! response's `count` is the number of keys from there on. Computing it takes a scan of all those keys, or of all
//! changes since that revision. But a revision never changes, so the count equals the previous page's count minus the
//! keys on that page. This cache keeps that number for recent pages. Entries that were already used are evicted first,
//! because a list never returns to them.
//!
//! Invariant: a cached count is exact as long as its revision is readable, which the caller has checked.

use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::keys::{End, Interval};

/// Maximum number of entries in the cache of how many keys remain after each page of a paginated range request. It
/// allows one entry for each request that ten busy connections can have in flight.
const CACHED_MAX: usize = 512;
/// Maximum combined length in bytes of the start and end key of a range whose key count is cached. This keeps the whole
/// cache at about a megabyte.
const BOUNDS_BYTES_MAX: usize = 2_048;

/// A cache of how many keys remain after each recent page of a paginated range request. Clones share the cache, because
/// consecutive pages may be served on different threads.
#[derive(Clone, Debug, Default)]
pub struct PageCounts(Arc<Mutex<VecDeque<Remainder>>>);

/// The key range that a paginating client has yet to read, and the number of keys in it.
#[derive(Debug)]
struct Remainder {
    revision: i64,
    keys: u64,
    /// Number of paginating clients that are expected to request this key range as their next page, and have not yet
    /// done so.
    lists: Cell<u32>,
    start: Box<[u8]>,
    /// The exclusive end of the key range. `None` if the range has no upper bound.
    end: Option<Box<[u8]>>,
}

impl Remainder {
    fn is(&self, interval: Interval<'_>, revision: i64) -> bool {
        let end = match interval.end {
            End::Single => return false,
            End::Before(end) => Some(end),
            End::Open => None,
        };
        self.revision == revision && *self.start == *interval.start && self.end.as_deref() == end
    }
}

impl PageCounts {
    fn entries(&self) -> MutexGuard<'_, VecDeque<Remainder>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the cached number of keys in `interval` at `revision`. There is one only if an earlier page of a
    /// paginated range request ended just before `interval`.
    pub(super) fn find(&self, interval: Interval<'_>, revision: i64) -> Option<u64> {
        let entries = self.entries();
        let rest = entries.iter().find(|rest| rest.is(interval, revision))?;
        rest.lists.set(rest.lists.get().saturating_sub(1));
        Some(rest.keys)
    }

    /// Caches that `interval` has `keys` keys at `revision`. `interval` is the key range that a paginating client will
    /// request next.
    pub(super) fn note(&self, interval: Interval<'_>, revision: i64, keys: u64) {
        let Interval { start, end } = interval;
        let end_bytes = if let End::Before(end) = end { end.len() } else { 0 };
        if end == End::Single || start.len() + end_bytes > BOUNDS_BYTES_MAX {
            return;
        }
        let end = if let End::Before(end) = end { Some(end.into()) } else { None };
        let mut entries = self.entries();
        // Two lists at the same revision share the entry, and it must stay until both have used it.
        if let Some(known) = entries.iter().find(|rest| rest.is(interval, revision)) {
            known.lists.set(known.lists.get() + 1);
            return;
        }
        if entries.len() == CACHED_MAX {
            // Evict the oldest entry that no list waits for. A slow list would otherwise lose its count to the fast
            // ones.
            let oldest =
                entries.iter().rposition(|rest| rest.lists.get() == 0).unwrap_or(entries.len() - 1);
            entries.remove(oldest);
        }
        entries.push_front(Remainder {
            revision,
            keys,
            lists: Cell::new(1),
            start: start.into(),
            end,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn from_key(start: &[u8]) -> Interval<'_> {
        Interval { start, end: End::Open }
    }

    #[test]
    fn fast_clients_do_not_evict_a_slow_clients_cached_key_count() {
        let counts = PageCounts::default();
        // Use half as many lists as the cache holds. One advances rarely, and the others constantly.
        let lists = CACHED_MAX as i64 / 2;
        for page in 0..1_000_u64 {
            for list in 1..=lists {
                if list == 1 && page % 500 != 0 {
                    continue;
                }
                if page > 0 {
                    let before = if list == 1 { page - 500 } else { page - 1 };
                    let found = counts.find(from_key(&before.to_be_bytes()), list);
                    assert_eq!(found, Some(before), "list {list}, page {page}");
                }
                counts.note(from_key(&page.to_be_bytes()), list, page);
            }
        }
        assert_eq!(counts.entries().len(), CACHED_MAX);
    }

    #[test]
    fn key_count_stays_cached_until_both_clients_have_read_it() {
        let counts = PageCounts::default();
        counts.note(from_key(b"k"), 1, 7);
        counts.note(from_key(b"k"), 1, 7);
        assert_eq!(counts.find(from_key(b"k"), 1), Some(7));
        for list in 2..=2 * CACHED_MAX as i64 {
            counts.note(from_key(b"k"), list, 7);
            assert_eq!(counts.find(from_key(b"k"), list), Some(7));
        }
        assert_eq!(counts.find(from_key(b"k"), 1), Some(7));
    }

    #[test]
    fn full_cache_evicts_the_oldest_count() {
        let counts = PageCounts::default();
        for list in 1..=CACHED_MAX as i64 + 1 {
            counts.note(from_key(b"k"), list, 7);
        }
        assert_eq!(counts.find(from_key(b"k"), 1), None);
        assert_eq!(counts.find(from_key(b"k"), 2), Some(7));
    }
}
