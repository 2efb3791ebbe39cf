//! Measures how long work really takes, because an estimate (`store::cost`) can miss any part of it.
//!
//! The driver supplies the clock. Without one, only the estimates count.

/// Work may take this many times its estimate before the clock counts. So the estimates decide on any usual machine.
const TOLERANCE: u64 = 2;
/// The whole process may have been paused, and the client whose work was running must not wait as long again.
const EXCESS_MAX: u64 = 50_000_000;

/// A monotonic clock in nanoseconds.
#[derive(Clone, Copy)]
pub(crate) struct Stopwatch(pub fn() -> u64);

impl Default for Stopwatch {
    fn default() -> Stopwatch {
        Stopwatch(|| 0)
    }
}

impl Stopwatch {
    #[inline]
    pub fn start(self) -> Lap {
        Lap { clock: self.0, began_ns: self.0() }
    }
}

pub(crate) struct Lap {
    clock: fn() -> u64,
    began_ns: u64,
}

impl Lap {
    /// Returns the cost that the work of this lap had beyond its `estimate`, and begins the next lap.
    #[inline]
    pub fn excess(&mut self, estimate: u64) -> u64 {
        let began_ns = std::mem::replace(&mut self.began_ns, (self.clock)());
        let took_ns = self.began_ns.saturating_sub(began_ns);
        (took_ns / TOLERANCE).saturating_sub(estimate).min(EXCESS_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_time_beyond_twice_the_estimate_counts_and_a_pause_counts_little() {
        let excess = |began_ns| Lap { clock: || 20_000_000_000, began_ns }.excess(1_000);
        let laps = [19_999_998_000, 19_999_990_000, 0, u64::MAX];
        assert_eq!(laps.map(excess), [0, 4_000, EXCESS_MAX, 0]);
    }
}
