//! The seeded random generator of all tests and benchmarks.
//!
//! A failure is reported by its seed, so a seed must give the same numbers on every machine and after every update of
//! the dependencies. `rand`'s distributions do not promise that. This crate therefore takes only the raw SplitMix64
//! sequence from `rand_xoshiro`.

use std::sync::OnceLock;

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

#[derive(Clone, Debug)]
pub struct Random(SplitMix64);

impl Random {
    pub fn new(seed: u64) -> Random {
        Random(SplitMix64::seed_from_u64(seed))
    }

    #[inline]
    pub fn next_u64(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// A number in `0..bound`. Panics if `bound` is 0.
    #[inline]
    pub fn below(&mut self, bound: u64) -> u64 {
        self.next_u64() % bound
    }

    /// An index in `0..len`. Panics if `len` is 0.
    #[inline]
    pub fn index(&mut self, len: usize) -> usize {
        self.below(len as u64) as usize
    }

    /// A number in `min..=max`.
    pub fn between(&mut self, min: u64, max: u64) -> u64 {
        min + self.below(max - min + 1)
    }

    /// True with probability 1/`n`.
    pub fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    /// True with probability `n`/100.
    pub fn percent(&mut self, n: usize) -> bool {
        self.index(100) < n
    }

    /// True with probability `n`/1000. Draws no number if `n` is 0.
    pub fn permille(&mut self, n: u64) -> bool {
        n > 0 && self.below(1000) < n
    }

    /// One of `choices`. Panics if there is none.
    pub fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.index(choices.len())]
    }

    /// An exponentially distributed number with this mean, capped at 20 times the mean.
    pub fn around(&mut self, mean: u64) -> u64 {
        let uniform = (self.below(1_000_000) + 1) as f64 / 1_000_000.0;
        (-(uniform.ln()) * mean as f64).min(20.0 * mean as f64) as u64
    }

    /// An index of `weights`, with a probability proportional to its weight. Panics if all weights are 0.
    pub fn weighted(&mut self, weights: &[u64]) -> usize {
        let mut rest = self.below(weights.iter().sum());
        for (index, weight) in weights.iter().enumerate() {
            if rest < *weight {
                return index;
            }
            rest -= weight;
        }
        unreachable!("the number is below the sum of the weights")
    }

    /// Random bytes, which do not compress.
    pub fn bytes(&mut self, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len.next_multiple_of(8)];
        bytes.chunks_mut(8).for_each(|word| word.copy_from_slice(&self.next_u64().to_le_bytes()));
        bytes.truncate(len);
        bytes
    }

    /// The first `len` bytes of a fixed text, with two random changes. Like versions of a Kubernetes object, such values
    /// compress to about half, and differ little from each other.
    pub fn document(&mut self, len: usize) -> Vec<u8> {
        static TEXT: OnceLock<Vec<u8>> = OnceLock::new();
        let text = TEXT.get_or_init(|| {
            let mut random = Random::new(0);
            (0..10_000)
                .flat_map(|_| format!("  - field: {:06x}\n", random.below(1 << 24)).into_bytes())
                .collect()
        });
        let mut document = text.repeat(len.div_ceil(text.len()).max(1) - 1);
        document.extend_from_slice(&text[..len - document.len()]);
        for _ in 0..len.min(2) {
            document[self.index(len)] = b'A' + self.below(26) as u8;
        }
        document
    }
}

#[cfg(test)]
mod tests {
    use super::Random;

    #[test]
    fn generator_produces_the_splitmix64_sequence() {
        let mut random = Random::new(0);
        let first = [random.next_u64(), random.next_u64()];
        assert_eq!(first, [0xe220_a839_7b1d_cdaf, 0x6e78_9e6a_a1b9_65f4]);
    }

    #[test]
    fn weighted_choice_never_picks_an_option_with_zero_weight() {
        let (mut random, mut counts) = (Random::new(1), [0; 4]);
        (0..1_000).for_each(|_| counts[random.weighted(&[0, 1, 0, 9])] += 1);
        assert!(counts[0] + counts[2] == 0 && counts[1] > 0 && counts[3] > 800, "{counts:?}");
    }
}
