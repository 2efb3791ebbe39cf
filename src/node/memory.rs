//! The memory budget of the process. The limits on buffered bytes are shares of it.
//!
//! The constants for these limits hold for a budget of [`FULL_BYTES`] or more, and shrink in proportion below that. Some
//! memory has no limit of its own, such as that of connections and watchers. So the driver also reports the size of the
//! heap, and the shares of the clients shrink as it nears the budget.

const FULL_BYTES: u64 = 1 << 30;
/// The shares shrink no further than for this budget.
const MEMORY_BYTES_MIN: u64 = 128 << 20;
/// Between these uses of the budget, the shares of the clients fall to `SHORT_PERCENT` of their size. The rest of the
/// budget is for the kernel's socket buffers and page cache.
const TIGHT_FROM_PERCENT: u64 = 55;
const TIGHT_TO_PERCENT: u64 = 75;
const SHORT_PERCENT: u64 = 10;
/// Memory that only its client can free may always take this part of the budget for each kind.
const LASTING_PERCENT: u64 = 10;
/// Beyond that, it grows only up to these uses of the budget.
const GREEDY_TO_PERCENT: u64 = 50;
const MODEST_TO_PERCENT: u64 = 80;
/// Greedy clients are refused from this heap use on, because some requests take far more memory than their estimates.
const FULL_PERCENT: u64 = 90;
/// Requests and responses can fill the heap between two measurements, so they have this limit of their own.
const HELD_PERCENT: u64 = 40;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MemoryBudget {
    pub limit_bytes: u64,
    /// The size of the heap, as last measured.
    pub used_bytes: u64,
}

impl Default for MemoryBudget {
    fn default() -> MemoryBudget {
        MemoryBudget { limit_bytes: u64::MAX, used_bytes: 0 }
    }
}

impl MemoryBudget {
    /// The limit that is `full_bytes` with a large budget.
    #[inline]
    pub fn share(self, full_bytes: u64) -> u64 {
        let limit_bytes = self.limit_bytes.clamp(MEMORY_BYTES_MIN, FULL_BYTES);
        // The offline commands have a huge value in place of a limit.
        (u128::from(full_bytes) * u128::from(limit_bytes) / u128::from(FULL_BYTES)) as u64
    }

    /// Like [`MemoryBudget::share`], but smaller while memory is tight.
    pub fn client_share(self, full_bytes: usize) -> usize {
        let excess = self.used_percent().min(TIGHT_TO_PERCENT).saturating_sub(TIGHT_FROM_PERCENT);
        let cut_percent = (100 - SHORT_PERCENT) * excess / (TIGHT_TO_PERCENT - TIGHT_FROM_PERCENT);
        (self.share(full_bytes as u64) * (100 - cut_percent) / 100) as usize
    }

    /// Whether a client may get more of a kind of memory that only it can free, such as watchers. All clients together have
    /// `total_bytes` of it.
    #[inline]
    pub fn admits(self, total_bytes: usize, is_modest: bool) -> bool {
        (total_bytes as u64) < self.limit_bytes / 100 * LASTING_PERCENT
            || self.used_percent() < if is_modest { MODEST_TO_PERCENT } else { GREEDY_TO_PERCENT }
    }

    /// The most that all connections may hold of requests and responses, before some are closed.
    pub fn held_bytes_max(self) -> usize {
        let percent = if self.is_nearly_full() { LASTING_PERCENT } else { HELD_PERCENT };
        (self.limit_bytes / 100 * percent).try_into().unwrap_or(usize::MAX)
    }

    /// Whether the heap is about to exceed the budget. A tiny budget is exceeded without any client, so it does not count.
    #[inline]
    pub fn is_full(self) -> bool {
        self.used_bytes >= self.limit_bytes.max(MEMORY_BYTES_MIN) / 100 * FULL_PERCENT
    }

    fn is_nearly_full(self) -> bool {
        self.used_percent() >= MODEST_TO_PERCENT
    }

    pub fn is_tight(self) -> bool {
        self.used_percent() > TIGHT_FROM_PERCENT
    }

    fn used_percent(self) -> u64 {
        self.used_bytes / (self.limit_bytes / 100).max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_follow_the_budget_and_those_of_clients_also_the_heap() {
        // The budget, the heap, and both kinds of share of 800, in MiB.
        let cases: [(u64, u64, u64, usize); 7] = [
            (4_096, 500, 800, 800),
            (256, 100, 200, 200),
            (256, 167, 200, 110),
            (256, 200, 200, 20),
            (256, 9_999, 200, 20),
            (4_096, 4_000, 800, 80),
            (0, 0, 100, 100),
        ];
        for (limit, used, share, client_share) in cases {
            let budget = MemoryBudget { limit_bytes: limit << 20, used_bytes: used << 20 };
            let found = (budget.share(800 << 20) >> 20, budget.client_share(800 << 20) >> 20);
            assert_eq!(found, (share, client_share), "{used} of {limit}");
        }
    }
}
