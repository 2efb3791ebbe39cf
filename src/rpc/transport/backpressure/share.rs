//! Counts one kind of memory for each connection and for all of them together.

use std::cell::Cell;
use std::rc::Rc;

/// The bytes of all connections, and the number of connections that have any.
#[derive(Clone, Default)]
pub struct Total(Rc<Cell<(usize, usize)>>);

impl Total {
    pub fn bytes(&self) -> usize {
        self.0.get().0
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

    #[inline]
    pub fn set(&mut self, bytes: usize) {
        let ((sum, holders), before) =
            (self.total.0.get(), std::mem::replace(&mut self.bytes, bytes));
        let holders = holders + usize::from(bytes > 0) - usize::from(before > 0);
        self.total.0.set((sum + bytes - before, holders));
    }

    /// The bytes that each connection may have, if all together have more than `budget`.
    #[inline]
    pub fn fair_share(&self, budget: usize) -> Option<usize> {
        let (sum, holders) = self.total.0.get();
        (sum > budget).then(|| budget / holders)
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.set(0);
    }
}
