//! The work that one turn may do.
//!
//! A request takes several turns, and on several members, so the turns of a flood should be short. But each turn also visits
//! all connections that wait, and with thousands of them short turns would cost much of the throughput. So the budget grows with
//! their number.
//!
//! The leader does not wait for one follower. So while entries are late, they get most of a turn, or reads could keep them late for ever.
//! If their batches end early, as before each compaction, reads skip some turns.

use crate::rpc::limits::{INPUT_COST_MAX, QUANTUM_COST, TURN_COST, WRITE_WINDOW_COST};

const READS_COST_MIN: u64 = TURN_COST / 3;
/// Chosen higher than that of reads, because each batch of entries costs a commit.
const APPLY_COST_MIN: u64 = TURN_COST / 2;
/// The budget for each busy connection. Chosen so that 300 of them get the full budget.
const CONNECTION_COST: u64 = 10_000;
/// While entries are late, reads run once each time that applying has cost this much.
const LATE_COST_MIN: u64 = TURN_COST / 2;
/// Each turn counts with at least this cost, so that reads skip 14 turns at most.
const SHORT_TURN_COST: u64 = 100_000;
/// The share of reads shrinks further once the delay of entries reaches this.
const VERY_LATE_MS: u64 = 100;

/// Scales down the cost of applying entries as their delay `late_ms` grows. Reads wait until the sum reaches [`LATE_COST_MIN`], so
/// they run less often.
pub fn late_cost(apply_cost: u64, late_ms: u64) -> u64 {
    apply_cost / (2 * late_ms / VERY_LATE_MS).clamp(1, 16)
}

#[derive(Clone, Copy)]
pub struct TurnBudget {
    /// The cost of reads and streams while no entry is late.
    base: u64,
    /// While entries are late: their cost since the last turn with reads.
    late_cost: Option<u64>,
}

impl Default for TurnBudget {
    fn default() -> TurnBudget {
        TurnBudget { base: READS_COST_MIN, late_cost: None }
    }
}

impl TurnBudget {
    /// The budget of the next turn, beside this many `busy` connections. If entries are late, `late_cost` is their cost in this turn.
    pub fn next(self, busy: usize, late_cost: Option<u64>) -> TurnBudget {
        let base = (busy as u64 * CONNECTION_COST).clamp(READS_COST_MIN, TURN_COST);
        let before = self.late_cost.filter(|it| *it < LATE_COST_MIN).unwrap_or(0);
        TurnBudget { base, late_cost: late_cost.map(|it| before + it.max(SHORT_TURN_COST)) }
    }

    /// The cost of reads and streams.
    #[inline]
    pub fn reads(self) -> u64 {
        match self.late_cost {
            None => self.base,
            Some(..LATE_COST_MIN) => 0,
            Some(_) => QUANTUM_COST,
        }
    }

    /// The cost of a batch of entries that are not late.
    pub fn apply(self) -> u64 {
        self.base.max(APPLY_COST_MIN)
    }

    /// The cost of the next batch of entries.
    pub fn batch(self) -> u64 {
        if self.late_cost.is_some() { TURN_COST } else { self.apply() }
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
