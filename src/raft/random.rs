//! The seeded random generator for election timeouts.

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

pub(super) struct Random(SplitMix64);

impl Random {
    pub(super) fn new(seed: u64) -> Random {
        Random(SplitMix64::seed_from_u64(seed))
    }

    /// Creates a generator from `seed` mixed with `parts`: the member ID and a number that differs at each process
    /// start. Different members need different random sequences, or they would time out together and split the vote
    /// again and again.
    pub(super) fn of(seed: u64, parts: [u64; 2]) -> Random {
        parts.iter().fold(Random::new(seed), |mut random, part| Random::new(random.next() ^ part))
    }

    fn next(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// A number in `0..bound`. Panics if `bound` is 0.
    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::Random;

    #[test]
    fn seed_determines_the_sequence() {
        let take = |seed| {
            (0..8)
                .map({
                    let mut r = Random::new(seed);
                    move |_| r.below(1000)
                })
                .collect::<Vec<_>>()
        };
        assert_eq!(take(7), take(7));
        assert_ne!(take(7), take(8));
    }

    #[test]
    fn each_member_and_each_restart_gets_a_different_random_sequence() {
        let firsts: HashSet<u64> =
            (0..10_000).map(|i| Random::of(1, [i % 100, i / 100]).next()).collect();
        assert_eq!(firsts.len(), 10_000);
    }
}
