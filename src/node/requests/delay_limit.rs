//! A limit on open proposals that follows the time which they take.
//!
//! Estimated costs know nothing of a busy processor, of pages that must be loaded, or of the other members' clients. The
//! fastest proposal of a term stands for a round trip without a queue, so that distant members keep a wide limit.

use std::ops::RangeInclusive;

use crate::raft::Term;

/// A proposal is late after this time, or after `FASTEST_FACTOR` times the fastest one if that is longer.
const TARGET_US: u64 = 15_000;
const FASTEST_FACTOR: u64 = 3;
/// Each late round trip at the lowest limit adds this to the fastest time, because the network may have become slower.
const DRIFT_US: u64 = 125;

pub(crate) struct DelayLimit {
    bounds: RangeInclusive<u64>,
    limit: u64,
    /// The time of the last change. Only later proposals show its effect.
    changed_ms: u64,
    fastest_us: Option<(Term, u64)>,
}

/// A proposal that has been applied.
pub(crate) struct Applied {
    pub proposed_ms: u64,
    pub now_ms: u64,
    pub term: Term,
    /// The time that it may take in addition.
    pub slack_us: u64,
}

impl DelayLimit {
    pub const fn new(bounds: RangeInclusive<u64>) -> DelayLimit {
        DelayLimit { limit: *bounds.end(), bounds, changed_ms: 0, fastest_us: None }
    }

    pub fn get(&self) -> u64 {
        self.limit
    }

    pub fn changed_ms(&self) -> u64 {
        self.changed_ms
    }

    /// Changes the limit once in a round trip, by a factor of two at most. `open` is in the unit of the limit.
    #[inline]
    pub fn adjust(&mut self, Applied { proposed_ms, now_ms, term, slack_us }: Applied, open: u64) {
        if proposed_ms <= self.changed_ms {
            return;
        }
        let took_us = now_ms.saturating_sub(proposed_ms) * 1_000;
        let known = self.fastest_us.filter(|it| it.0 == term);
        let mut fastest_us = known.map_or(took_us, |(_, it)| it.min(took_us));
        let target_us = TARGET_US.max(FASTEST_FACTOR * fastest_us) + slack_us;
        let limit = if took_us > target_us {
            fastest_us += if self.limit == *self.bounds.start() { DRIFT_US } else { 0 };
            self.limit.min(open) * target_us / took_us.min(2 * target_us)
        } else {
            self.limit + self.limit / if 2 * took_us < target_us { 2 } else { 8 }
        };
        self.limit = limit.clamp(*self.bounds.start(), *self.bounds.end());
        (self.changed_ms, self.fastest_us) = (now_ms, Some((term, fastest_us)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs round trips that take `fixed_ms`, and a millisecond for each 100 open proposals. Returns the last one's time.
    fn run(limit: &mut DelayLimit, term: u64, fixed_ms: u64, rounds: usize) -> u64 {
        let round = |n| {
            let open = if n == 0 { 1 } else { limit.get() };
            let (proposed_ms, took_ms) = (limit.changed_ms() + 1, fixed_ms + open / 100);
            let now_ms = proposed_ms + took_ms;
            limit.adjust(Applied { proposed_ms, now_ms, term: Term(term), slack_us: 0 }, open);
            took_ms
        };
        (0..rounds).map(round).last().unwrap()
    }

    #[test]
    fn limit_keeps_the_queue_short_and_follows_the_round_trip() {
        let mut limit = DelayLimit::new(500..=9_000);
        assert!((10..=20).contains(&run(&mut limit, 1, 2, 20)));
        run(&mut limit, 1, 60, 400);
        assert!(limit.get() > 500, "the network has become slower");
        run(&mut limit, 2, 60, 30);
        assert_eq!(limit.get(), 9_000, "a distant leader");
    }
}
