//! Pruning while the store is full, and after the cluster was without a majority.

use ringd::archive::Chain;

use super::stops::cluster;
use super::RECOVERY_US;
use crate::runs::seeds;
use crate::world::World;

fn restorable_index(world: &mut World) -> u64 {
    world.archive.chains().iter().map(Chain::last_index).max().expect("a range")
}

#[test]
fn full_store_is_pruned_and_the_backup_goes_on() {
    for seed in seeds(8) {
        let mut world = cluster(seed, [1, 3][seed as usize % 2], 300_000);
        world.run_until(12_000_000 + seed % 8 * 400_000);
        // With some room, the small objects that test the store fit.
        let room = [0, 100][seed as usize / 2 % 2];
        world.archive.quota_bytes = Some(world.archive.bytes() + room);
        world.run_until(world.now_us + 5_000_000);
        let full_index = restorable_index(&mut world);
        world.run_until(world.now_us + RECOVERY_US);
        assert!(restorable_index(&mut world) > full_index, "seed {seed}");
        world.archive.quota_bytes = None;
        world.run_until(world.now_us + RECOVERY_US);
        world.expect_nothing_missing();
    }
}
