//! Keeps the queue of proposals short in time, because no write can pass another one in the log.

use crate::rpc::limits::WRITE_WINDOW_COST;

/// The cost that one core handles in a millisecond.
const COST_PER_MS: u64 = 1_000_000;

#[derive(Default)]
pub struct WriteWindow {
    /// The estimated cost of the proposals that have no outcome yet.
    open: u64,
    /// A leaky bucket: the cost of all proposals, less `COST_PER_MS` for each millisecond up to `last_ms`.
    recent: u64,
    /// The time of the last proposal.
    pub last_ms: u64,
}

impl WriteWindow {
    /// Whether another write may be proposed. `is_applying` says that committed entries wait for the processor. If none
    /// do, the proposals wait for a disk or the network, and a full window must not leave the processor idle.
    #[inline]
    pub fn has_room(&self, is_applying: bool, now_ms: u64) -> bool {
        self.open < WRITE_WINDOW_COST || (!is_applying && self.recent(now_ms) < WRITE_WINDOW_COST)
    }

    #[inline]
    pub fn add(&mut self, cost: u32, now_ms: u64) {
        self.open += u64::from(cost);
        self.recent = (self.recent(now_ms) + u64::from(cost)).min(self.open);
        self.last_ms = now_ms;
    }

    #[inline]
    pub fn remove(&mut self, cost: u32) {
        self.open -= u64::from(cost);
    }

    fn recent(&self, now_ms: u64) -> u64 {
        self.recent.saturating_sub(now_ms.saturating_sub(self.last_ms).saturating_mul(COST_PER_MS))
    }
}
