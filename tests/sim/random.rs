//! The simulator's random sequences and hashes. Each concern has its own sequence, so that a new kind of fault does not
//! change what an old seed does elsewhere.

pub use seeded::Random;

/// A part of the simulation that has its own random number generator, so that a change in one part does not alter the
/// random numbers of the others.
#[derive(Clone, Copy)]
pub enum Concern {
    Params,
    Network,
    Disks,
    Crashes,
    Faults,
    Clients,
    Clocks,
    Turns,
    Releases,
    Calls,
    Disasters,
    Archive,
    Life,
}

impl Concern {
    /// Returns the random number generator of this part of the simulation for `seed`. `number` selects one of several
    /// independent generators, for example one per member.
    pub fn random(self, seed: u64, number: u64) -> Random {
        let mut start = Random::new(seed ^ (self as u64 + 1) << 56 ^ number << 40);
        Random::new(start.next_u64())
    }
}

/// FNV-1a, for hashes that have to be the same on every machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Digest(pub u64);

impl Digest {
    pub const EMPTY: Digest = Digest(0xcbf2_9ce4_8422_2325);

    pub fn bytes(mut self, bytes: &[u8]) -> Digest {
        // Eight at a time: long values would otherwise be most of a run.
        let (words, rest) = bytes.as_chunks();
        for word in words {
            self = self.word(u64::from_le_bytes(*word));
        }
        for byte in rest {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
        }
        self.word(bytes.len() as u64)
    }

    pub fn word(self, word: u64) -> Digest {
        let mixed = (self.0 ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        Digest(mixed ^ (mixed >> 29))
    }
}
