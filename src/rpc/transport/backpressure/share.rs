//! Counts one kind of memory for each connection and for all of them together.

use std::cell::Cell;
use std::rc::Rc;

use rustc_hash::FxHashMap;

use crate::h2::StreamId;

/// The memory of all connections.
#[derive(Clone)]
pub struct Total(Rc<Counts>);

struct Counts {
    /// The bytes, and the number of connections that have any.
    used: Cell<(usize, usize)>,
    limit: Cell<usize>,
}

impl Default for Total {
    fn default() -> Total {
        Total(Rc::new(Counts { used: Cell::default(), limit: Cell::new(usize::MAX) }))
    }
}

impl Total {
    pub fn bytes(&self) -> usize {
        self.0.used.get().0
    }

    /// The number of connections that have any bytes.
    pub fn holders(&self) -> usize {
        self.0.used.get().1
    }

    /// What one connection may add at once: an equal part of the limit, or a `parts`-th of what is left of twice the limit.
    pub fn step(&self, parts: usize) -> usize {
        let (limit, (sum, holders)) = (self.0.limit.get(), self.0.used.get());
        (limit.saturating_mul(2).saturating_sub(sum) / parts).max(limit / holders.max(parts))
    }

    pub fn is_beyond_limit(&self) -> bool {
        self.bytes() > self.0.limit.get()
    }

    pub fn set_limit(&self, bytes: usize) {
        self.0.limit.set(bytes);
    }

    pub fn share(&self) -> Share {
        Share { total: self.clone(), bytes: 0 }
    }
}

/// The bytes of one connection. Dropping it subtracts them from the total.
pub struct Share {
    total: Total,
    bytes: usize,
}

impl Share {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The bytes of all connections.
    pub fn total(&self) -> usize {
        self.total.bytes()
    }

    #[inline]
    pub fn set(&mut self, bytes: usize) {
        let ((sum, holders), before) =
            (self.total.0.used.get(), std::mem::replace(&mut self.bytes, bytes));
        let holders = holders + usize::from(bytes > 0) - usize::from(before > 0);
        self.total.0.used.set((sum + bytes - before, holders));
    }

    /// The bytes that each connection may have, if all together have more than their limit.
    #[inline]
    pub fn fair_share(&self) -> Option<usize> {
        self.fair_share_of(1)
    }

    /// Like [`Share::fair_share`], for `factor` times the limit.
    #[inline]
    pub fn fair_share_of(&self, factor: usize) -> Option<usize> {
        let (sum, holders) = self.total.0.used.get();
        let limit = self.total.0.limit.get().saturating_mul(factor);
        (sum > limit).then(|| limit / holders)
    }

    /// Whether all connections have more than `limit`, and this one has more than an equal share of that.
    #[inline]
    pub fn is_beyond_share_of(&self, limit: usize) -> bool {
        let (sum, holders) = self.total.0.used.get();
        sum > limit && self.bytes > limit / holders
    }

    pub fn is_beyond_fair_share(&self) -> bool {
        self.is_beyond_share_of(self.total.0.limit.get())
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// A [`Share`] that is the sum of the bytes of some calls.
pub struct CallShares {
    pub share: Share,
    calls: FxHashMap<StreamId, usize>,
}

impl CallShares {
    pub fn new(total: &Total) -> CallShares {
        CallShares { share: total.share(), calls: FxHashMap::default() }
    }

    pub fn insert(&mut self, stream: StreamId, bytes: usize) {
        let before = self.calls.insert(stream, bytes).unwrap_or(0);
        self.share.set(self.share.bytes() + bytes - before);
    }

    #[inline]
    pub fn remove(&mut self, stream: StreamId) {
        if self.share.bytes() > 0
            && let Some(bytes) = self.calls.remove(&stream)
        {
            self.share.set(self.share.bytes() - bytes);
        }
    }
}
