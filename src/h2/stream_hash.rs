//! Hashes stream IDs with a secret seed, because a client chooses them and could make thousands collide.

use std::hash::{BuildHasher, Hash, Hasher};
use std::sync::OnceLock;

use foldhash::fast::FixedState;

use super::StreamId;

/// It is 0 unless the driver sets it, so that a simulation can be repeated.
static SEED: OnceLock<u64> = OnceLock::new();

/// Has no effect once a stream ID has been hashed.
pub(crate) fn seed_stream_hashes(seed: u64) {
    SEED.get_or_init(|| seed);
}

impl Hash for StreamId {
    #[inline]
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(FixedState::with_seed(*SEED.get_or_init(|| 0)).hash_one(self.0));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rustc_hash::FxBuildHasher;

    use super::*;

    #[test]
    fn ids_that_collide_as_numbers_are_spread() {
        let colliding = (1_u32..).filter(|id| FxBuildHasher.hash_one(id) as u8 == 0).take(256);
        let places = colliding.map(|id| FxBuildHasher.hash_one(StreamId(id)) as u8);
        assert!(BTreeSet::from_iter(places).len() > 128);
    }
}
