//! Old copies of all disks are booted after the original cluster is lost.
//!
//! The copy is a second run of the same seed, which stops early and later gets the bucket of the first. So each of the two
//! histories has its reference model.

use ringd::archive::Target;

use super::EPOCH_MS;
use crate::params::Params;
use crate::random::Random;
use crate::runs::{quiet_params, seeds};
use crate::world::World;

fn run(seed: u64, until_us: u64) -> World {
    let params = Params {
        members: 1 + seed % 2 * 2,
        think_us: 100_000,
        backs_up: true,
        reads_log: true,
        ..quiet_params(100_000)
    };
    let mut world = World::new(seed, params);
    (world.is_healed, world.archive.clocks.are_wrong) = (true, false);
    world.run_until(until_us);
    world
}

#[test]
fn old_disks_never_pass_for_the_latest_state() {
    for seed in seeds(8) {
        let random = &mut Random::new(seed);
        let copied_us = random.between(4_000_000, 8_000_000);
        let lost_us = copied_us + random.pick(&[2_000_000, 6_000_000]);
        let (mut original, mut copy) = (run(seed, lost_us), run(seed, copied_us));
        let last = original.check_restore(Target::Latest).expect("the original's state");
        copy.member_ids().into_iter().for_each(|id| copy.stop(id));
        copy.run_until(lost_us + random.below(7_000_000));
        (copy.archive.objects, copy.archive.has_other_history) =
            (original.archive.objects.clone(), true);
        copy.clients_stop = random.one_in(3);
        let jump_ms = random.pick(&[0, 0, -20_000, 3_600_000]);
        for id in copy.member_ids() {
            copy.member(id).wall_jump_ms = jump_ms;
            copy.start(id);
        }
        if seed % 4 >= 2 {
            // The copy may overtake the original before it reaches the bucket.
            copy.archive.held = copy.member_ids();
            copy.run_until(copy.now_us + 12_000_000);
            copy.archive.held.clear();
        }
        copy.run_until(copy.now_us + random.pick(&[4_000_000, 12_000_000]));
        original.archive.objects = copy.archive.objects.clone();
        let time = Target::Time(EPOCH_MS + lost_us / 1_000 - 1_000);
        for target in [Target::Latest, Target::Index(last), time] {
            let check = match original.check_restore(target) {
                Ok(index) if target == time || index == last => Ok(()),
                Err(why) if why.contains("choose one with --range") => Ok(()),
                other => Err(format!("{target:?} gives {other:?}")),
            };
            original.require_of_archive(check);
        }
        let has_original = (1..=original.archive.chains().len()).any(|number| {
            original.archive.range = Some(number);
            original.check_restore(Target::Latest) == Ok(last)
        });
        assert!(has_original, "seed {seed}");
    }
}
