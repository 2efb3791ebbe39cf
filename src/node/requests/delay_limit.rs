//! A limit on open proposals that follows the time which they take.
//!
//! Estimated costs know nothing of a busy processor, of pages that must be loaded, or of the other members' clients. The
//! fastest proposal of a term stands for a round trip without a queue, so that distant members keep a wide limit.

use std::ops::RangeInclusive;

use crate::raft::Term;

/// A proposal is late after this time, or after `FASTEST_FACTOR` times the fastest one if that is longer.
const TARGET_US: u64 = 15_000;
const FASTEST_FACTOR: u64 = 3;
/// After this many late round trips at the lowest limit, no queue explains them. The network has become slower.
const STUCK_ROUNDS: u32 = 4;
/// That conclusion may be wrong. So each round trip with a queue takes this share off the time that was assumed.
const DECAY_SHARE: u64 = 128;

pub(crate) struct DelayLimit {
    bounds: RangeInclusive<u64>,
    limit: u64,
    /// The time of the last change. Only later proposals show its effect.
    changed_ms: u64,
    term: Term,
    fastest_us: u64,
    /// The time of a round trip without a queue, if that has risen above the fastest one.
    assumed_us: u64,
    /// The number of consecutive late round trips at the lowest limit, and the fastest of them.
    stuck: (u32, u64),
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
        let (limit, stuck) = (*bounds.end(), (0, u64::MAX));
        DelayLimit {
            limit,
            bounds,
            changed_ms: 0,
            term: Term(0),
            fastest_us: 0,
            assumed_us: 0,
            stuck,
        }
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
        if std::mem::replace(&mut self.term, term) != term {
            (self.fastest_us, self.assumed_us) = (took_us, 0);
        }
        self.fastest_us = self.fastest_us.min(took_us);
        self.assumed_us = self.assumed_us.min(took_us);
        if took_us > 2 * self.assumed_us {
            self.assumed_us -= self.assumed_us / DECAY_SHARE;
        }
        let target_us =
            TARGET_US.max(FASTEST_FACTOR * self.fastest_us.max(self.assumed_us)) + slack_us;
        let is_stuck = took_us > target_us && self.limit == *self.bounds.start();
        self.stuck =
            if is_stuck { (self.stuck.0 + 1, self.stuck.1.min(took_us)) } else { (0, u64::MAX) };
        if self.stuck.0 == STUCK_ROUNDS {
            (_, self.assumed_us) = std::mem::replace(&mut self.stuck, (0, u64::MAX));
        }
        let limit = if took_us > target_us {
            self.limit.min(open) * target_us / took_us.min(2 * target_us)
        } else {
            self.limit + self.limit / if 2 * took_us < target_us { 2 } else { 8 }
        };
        self.limit = limit.clamp(*self.bounds.start(), *self.bounds.end());
        self.changed_ms = now_ms;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs round trips that take `fixed_ms`, and a millisecond for each 100 open proposals. Returns the last one's time.
    fn run(limit: &mut DelayLimit, term: u64, fixed_ms: u64, rounds: usize) -> u64 {
        let round = |n| {
            let open =
                if n == 0 && (limit.term != Term(term) || rounds == 1) { 1 } else { limit.get() };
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
        run(&mut limit, 1, 60, 16);
        assert_eq!(limit.get(), 9_000, "the network has become slower");
        run(&mut limit, 1, 25, 1);
        assert!(run(&mut limit, 1, 2, 400) <= 20, "and faster again");
        run(&mut limit, 2, 60, 12);
        assert_eq!(limit.get(), 9_000, "a distant leader");
    }
}
