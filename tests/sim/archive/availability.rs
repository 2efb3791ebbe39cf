//! Clocks are far off for a while, and members restart. The times at which all clocks were right must stay restorable.

use ringd::archive::{Chain, Target};

use super::stops::{cluster, stop_all};
use super::{EPOCH_MS, RETENTION_MS};
use crate::random::Random;
use crate::runs::{seeds, setting};
use crate::world::World;

/// No wrong clock shows a true time of the run.
const OFFSETS_MS: [i64; 4] = [-86_400_000, -3_600_000, 3_600_000, 86_400_000];

/// Sets the clocks, while the members run or while they are down. Returns a description.
fn set_clocks(world: &mut World, random: &mut Random, offset_ms: i64, is_shared: bool) -> String {
    let ids = match world.last_leader() {
        Some(leader) if offset_ms != 0 && !is_shared && random.one_in(2) => vec![leader],
        _ => world.member_ids(),
    };
    let way = random.pick(&["jump", "crash", "stop"]);
    let restarted = match world.last_leader() {
        _ if way == "jump" => Vec::new(),
        Some(leader) if random.one_in(2) => vec![leader],
        _ => ids.clone(),
    };
    if way == "stop" {
        // A slow upload overlaps with that of the successor.
        world.archive.held = restarted.clone();
        let signals_us = restarted.iter().map(|id| (*id, world.now_us)).collect();
        stop_all(world, signals_us, world.now_us + random.pick(&[0, 1_000_000]));
        world.archive.held.clear();
    } else {
        restarted.iter().for_each(|id| world.stop(*id));
    }
    ids.iter().for_each(|id| world.member(*id).wall_jump_ms = offset_ms);
    world.archive.clocks.store_ahead_ms = if is_shared { offset_ms } else { 0 };
    restarted.iter().for_each(|id| world.start(*id));
    world.clients_stop = random.one_in(3);
    format!("{way} {restarted:?} at {}: {ids:?} by {offset_ms}", world.unix_ms())
}

/// Deletes the segments that lead to a recent snapshot, which then begins a range of its own.
fn lose_segments(world: &mut World) {
    world.clients_stop = false;
    world.run_until(world.now_us + 8_000_000);
    let last = world.archive.chains().into_iter().max_by_key(Chain::last_index).expect("a range");
    let lost = format!("/entries/{}", last.snapshots().last().expect("a snapshot").at);
    world.archive.objects.retain(|name, _| !name.contains(&lost));
}

#[test]
fn wrong_clocks_cost_no_time_at_which_all_clocks_were_right() {
    // In the last runs, several jumps share a point, two ranges have a time, or a range before a gap has future times.
    let more = setting::<u64>("SIM_SEED")
        .map_or(vec![70, 92, 136, 166, 173, 238, 275, 417], |_| Vec::new());
    for seed in seeds(64).chain(more) {
        let random = &mut Random::new(seed);
        let mut world = cluster(seed, random.pick(&[1, 3]), 300_000);
        // A directory has the leader's clock, so only the operator can tell which times are true.
        let is_shared = random.one_in(3);
        world.archive.trusts_clock = is_shared;
        world.archive.forbids_deletion = random.one_in(2);
        let (mut steps, mut right_ms) = (Vec::new(), Vec::new());
        let gap_round = random.between(1, 9);
        for round in 0..4 {
            if round > 0 {
                for _ in 0..random.between(1, 2) {
                    let offset_ms = random.pick(&OFFSETS_MS);
                    steps.push(set_clocks(&mut world, random, offset_ms, is_shared));
                    world.run_until(world.now_us + random.pick(&[200_000, 2_500_000, 5_000_000]));
                }
                steps.push(set_clocks(&mut world, random, 0, is_shared));
            }
            if round == gap_round {
                lose_segments(&mut world);
                right_ms.clear();
                // The operator must then choose the range too.
                world.archive.clocks.are_wrong = is_shared;
            }
            world.run_until(world.now_us + 10_000_000);
            if round < gap_round {
                world.expect_nothing_missing();
            }
            let latest = world.check_restore(Target::Latest).map(drop);
            world.require_of_archive(latest);
            let now_ms = world.unix_ms();
            right_ms.retain(|ms| world.archive.forbids_deletion || now_ms < ms + RETENTION_MS);
            right_ms.push(now_ms - 4_000);
            let last =
                world.archive.chains().into_iter().max_by_key(Chain::last_index).expect("a range");
            for ms in right_ms.iter().chain([&(now_ms + 1_000)]) {
                let check = match world.check_chosen_restore(Target::Time(*ms), &last) {
                    Err(why) if *ms > now_ms && why.contains("NotYet") => Ok(()),
                    Err(why) => Err(format!("the time {ms}: {why} shared={is_shared} {steps:?}")),
                    Ok(_) => Ok(()),
                };
                world.require_of_archive(check);
            }
        }
    }
}

#[test]
fn time_that_a_shared_clock_has_shown_before_and_after_a_gap_is_refused() {
    let mut world = cluster(1, 1, 100_000);
    world.archive.forbids_deletion = true;
    world.run_until(13_000_000);
    // The last upload from before the jump gets its date after it.
    world.archive.held = vec![1];
    world.run_until(14_000_000);
    (world.member(1).wall_jump_ms, world.archive.clocks.store_ahead_ms) = (-12_000, -12_000);
    world.archive.held.clear();
    lose_segments(&mut world);
    world.run_until(30_000_000);
    let result = world.check_restore(Target::Time(EPOCH_MS + 12_000));
    assert!(result.as_ref().is_err_and(|it| it.starts_with("refused")), "{result:?}");
}

#[test]
fn start_with_a_clock_that_is_ahead_and_without_the_store_costs_no_later_time() {
    let mut world = cluster(1, 1, 100_000);
    world.run_until(5_000_000);
    world.stop(1);
    (world.member(1).wall_jump_ms, world.archive.quota_bytes) = (86_400_000, Some(0));
    world.start(1);
    world.run_until(8_000_000);
    (world.member(1).wall_jump_ms, world.archive.quota_bytes) = (0, None);
    world.run_until(20_000_000);
    assert_eq!(world.check_restore(Target::Time(EPOCH_MS + 17_000)).map(drop), Ok(()));
}

#[test]
fn trusted_clock_does_not_overrule_a_downtime_that_the_store_confirms() {
    let mut world = cluster(1, 1, 100_000);
    (world.archive.forbids_deletion, world.archive.trusts_clock) = (true, true);
    world.run_until(4_000_000);
    world.stop(1);
    world.run_until(10_000_000);
    world.start(1);
    world.run_until(14_000_000);
    world.member(1).wall_jump_ms = -9_000;
    world.run_until(22_000_000);
    let wrong = world.check_restore(Target::Time(EPOCH_MS + 8_000)).err();
    assert_eq!(wrong.filter(|it| !it.starts_with("refused")), None);
}

#[test]
fn overlap_of_a_handover_is_pruned_although_the_store_was_ahead_too() {
    let mut world = cluster(1, 3, 100_000);
    for offset_ms in [86_400_000, 0] {
        world.run_until(world.now_us + 4_000_000);
        if offset_ms == 0 {
            let old = world.last_leader().expect("a leader");
            world.archive.held = vec![old];
            stop_all(&mut world, [(old, 9_000_000)].into(), 10_000_000);
            world.run_until(11_000_000);
        }
        world.members.values_mut().for_each(|it| it.wall_jump_ms = offset_ms);
        world.archive.clocks.store_ahead_ms = offset_ms;
    }
    assert_eq!(world.archive.chains().len(), 2);
    world.run_until(45_000_000);
    assert_eq!(world.archive.chains().len(), 1);
}

#[test]
fn repeated_time_gives_its_true_state_or_is_refused_despite_gaps_and_shared_clocks() {
    // In the last run, the second occurrence of a time is in an overlapping range.
    for seed in seeds(32).chain(setting::<u64>("SIM_SEED").is_none().then_some(116)) {
        let random = &mut Random::new(seed);
        let (mut world, is_shared) =
            (cluster(seed, random.pick(&[1, 3]), 300_000), random.one_in(2));
        world.archive.forbids_deletion = true;
        let (mut steps, mut right_ms) = (Vec::new(), Vec::new());
        for offset_ms in
            [0, random.pick(&[-20_000, -12_000, 12_000]), random.pick(&[0, -12_000]), 0]
        {
            if world.now_us > 0 {
                steps.push(set_clocks(&mut world, random, offset_ms, is_shared));
            }
            world.run_until(world.now_us + 10_000_000);
            let now_ms = world.unix_ms();
            right_ms
                .extend([now_ms - 6_000, now_ms - 4_000].into_iter().filter(|_| offset_ms == 0));
            if random.one_in(3) {
                lose_segments(&mut world);
            }
            for ms in &right_ms {
                let check = match world.check_restore(Target::Time(*ms)) {
                    Err(why) if why.starts_with("refused") => Ok(()),
                    result => result.map(drop),
                };
                world.require_of_archive(
                    check.map_err(|why| {
                        format!("the time {ms}: {why} shared={is_shared} {steps:?}")
                    }),
                );
            }
        }
    }
}
