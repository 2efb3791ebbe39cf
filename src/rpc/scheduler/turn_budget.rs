//! The work that one turn may do.
//!
//! A request takes several turns, and on several members, so the turns of a flood should be short. But each turn also visits
//! all connections that wait, and with thousands of them short turns would cost much of the throughput. So the budget grows with
//! their number.
//!
//! The leader does not wait for one follower. So while entries are late, they get most of a turn, or reads could keep them late for ever.

use crate::rpc::limits::{INPUT_COST_MAX, QUANTUM_COST, TURN_COST, WRITE_WINDOW_COST};

const READS_COST_MIN: u64 = TURN_COST / 3;
/// Chosen higher than that of reads, because each batch of entries costs a commit.
const APPLY_COST_MIN: u64 = TURN_COST / 2;
/// The budget for each busy connection. Chosen so that 300 of them get the full budget.
const CONNECTION_COST: u64 = 10_000;

#[derive(Clone, Copy)]
pub struct TurnBudget {
    /// The cost of reads and streams while no entry is late.
    base: u64,
    applies_late: bool,
}

impl Default for TurnBudget {
    fn default() -> TurnBudget {
        TurnBudget::new(0, false)
    }
}

impl TurnBudget {
    /// The budget beside this many `busy` connections.
    pub fn new(busy: usize, applies_late: bool) -> TurnBudget {
        let base = (busy as u64 * CONNECTION_COST).clamp(READS_COST_MIN, TURN_COST);
        TurnBudget { base, applies_late }
    }

    /// The cost of reads and streams.
    #[inline]
    pub fn reads(self) -> u64 {
        if self.applies_late { QUANTUM_COST } else { self.base }
    }

    /// The cost of a batch of entries that are not late.
    pub fn apply(self) -> u64 {
        self.base.max(APPLY_COST_MIN)
    }

    /// The cost of the next batch of entries.
    pub fn batch(self) -> u64 {
        if self.applies_late { TURN_COST } else { self.apply() }
    }

    /// The cost of the open proposals. It holds three batches: one is written, one is applied, and one is collected.
    pub fn write_window(self) -> u64 {
        WRITE_WINDOW_COST / TURN_COST * self.apply()
    }

    /// The cost of the input before the turn at which a connection is no longer read. The last third is for modest ones.
    pub fn input(self, is_modest: bool) -> u64 {
        let all = INPUT_COST_MAX / TURN_COST * self.base;
        if is_modest { all } else { all / 3 * 2 }
    }
}
