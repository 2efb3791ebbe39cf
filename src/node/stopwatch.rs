//! Measures how long work really takes, because an estimate (`store::cost`) can miss any part of it.
//!
//! The driver supplies the clocks. Without them, only the estimates count.

/// Work may take this many times its estimate before the clock counts. So the estimates decide on any usual machine.
const TOLERANCE: u64 = 2;
/// The whole process may have been paused, and the client whose work was running must not wait as long again.
const EXCESS_MAX: u64 = 50_000_000;
/// Reading the exact clock for all work would take 2 % of the time. So only this many laps are measured after each tick of
/// the coarse one. The slower the work, the more of it is measured.
const LAPS_PER_TICK: u32 = 64;

pub(crate) struct Stopwatch {
    exact_ns: fn() -> u64,
    coarse: fn() -> u64,
    /// The last value of the coarse clock, and the laps that are still measured until it changes.
    tick: (u64, u32),
}

impl Default for Stopwatch {
    fn default() -> Stopwatch {
        Stopwatch::new(|| 0, || 0)
    }
}

impl Stopwatch {
    /// Both clocks are monotonic. `coarse` is cheap, and changes every few milliseconds.
    pub fn new(exact_ns: fn() -> u64, coarse: fn() -> u64) -> Stopwatch {
        Stopwatch { exact_ns, coarse, tick: (0, 0) }
    }

    #[inline]
    pub fn start(&mut self) -> Lap {
        let (now, (last, left)) = ((self.coarse)(), self.tick);
        let left = if now == last { left } else { LAPS_PER_TICK };
        self.tick = (now, left.saturating_sub(1));
        Lap {
            clock: (left > 0).then_some(self.exact_ns),
            began_ns: if left > 0 { (self.exact_ns)() } else { 0 },
        }
    }
}

/// One piece of work. It has no clock if it is not measured.
pub(crate) struct Lap {
    clock: Option<fn() -> u64>,
    began_ns: u64,
}

impl Lap {
    /// Returns the cost that the work has had beyond its `estimate`.
    #[inline]
    pub fn excess(self, estimate: u64) -> u64 {
        let Some(now_ns) = self.clock else { return 0 };
        (now_ns().saturating_sub(self.began_ns) / TOLERANCE)
            .saturating_sub(estimate)
            .min(EXCESS_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_time_beyond_twice_the_estimate_counts_and_a_pause_counts_little() {
        let excess = |began_ns| Lap { clock: Some(|| 20_000_000_000), began_ns }.excess(1_000);
        let laps = [19_999_998_000, 19_999_990_000, 0, u64::MAX];
        assert_eq!(laps.map(excess), [0, 4_000, EXCESS_MAX, 0]);
    }

    #[test]
    fn only_the_first_laps_after_each_tick_are_measured() {
        let mut stopwatch = Stopwatch::default();
        for coarse in [|| 1, || 2] {
            stopwatch.coarse = coarse;
            assert_eq!((0..1_000).filter(|_| stopwatch.start().clock.is_some()).count(), 64);
        }
    }
}
