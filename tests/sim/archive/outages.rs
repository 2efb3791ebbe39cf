//! Pruning while the store is full, and after the cluster was without a majority.

use ringd::archive::{Chain, Target};
use ringd::raft::NodeId;

use super::shared_clock::shift_all_clocks;
use super::stops::{cluster, stop_all};
use super::{RECOVERY_US, RETENTION_MS};
use crate::random::Random;
use crate::runs::seeds;
use crate::world::World;

const RETENTION_US: u64 = RETENTION_MS * 1_000;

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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outage {
    FollowersDown,
    LeaderAndFollowerDown,
    AllPaused,
    StoppedWhilePaused,
}

#[test]
fn time_without_a_majority_does_not_count_towards_the_retention() {
    use Outage::*;
    let outages = [FollowersDown, LeaderAndFollowerDown, AllPaused, StoppedWhilePaused];
    for (outage, has_backlog) in outages.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let mut world = cluster(1, if outage == StoppedWhilePaused { 1 } else { 3 }, 300_000);
        world.run_until(3_000_000);
        let early = restorable_index(&mut world);
        world.run_until(9_000_000);
        world.archive.held = if has_backlog { world.member_ids() } else { Vec::new() };
        world.run_until(10_000_000);
        let leader = world.last_leader().expect("a leader");
        let others = Vec::from_iter(world.member_ids().into_iter().filter(|id| *id != leader));
        let end_us = world.now_us + 2 * RETENTION_US;
        match outage {
            FollowersDown => others.iter().for_each(|id| world.stop(*id)),
            LeaderAndFollowerDown => [leader, others[0]].into_iter().for_each(|id| world.stop(id)),
            AllPaused | StoppedWhilePaused => {
                for id in world.member_ids() {
                    world.process(id).paused_until_us = end_us;
                }
            }
        }
        world.run_until(end_us - 1_000);
        world.archive.held.clear();
        match outage {
            FollowersDown | LeaderAndFollowerDown => world.start(others[0]),
            AllPaused => {}
            StoppedWhilePaused => {
                stop_all(&mut world, [(leader, end_us - 1_000)].into(), 0);
                world.start(leader);
            }
        }
        world.run_until(world.now_us + 8_000_000);
        for target in [Target::Index(early), Target::Latest] {
            let restored = world.check_restore(target).map(drop);
            world.require_of_archive(
                restored.map_err(|why| format!("{outage:?}, {has_backlog}: {why}")),
            );
        }
        world.expect_nothing_missing();
    }
}

#[test]
fn no_jump_or_leader_change_makes_an_outage_count_towards_the_retention() {
    for seed in seeds(40) {
        let (mut world, random) = (cluster(seed, 3, 300_000), &mut Random::new(seed));
        world.run_until(3_000_000);
        let early = restorable_index(&mut world);
        world.run_until(7_000_000);
        world.archive.quota_bytes = Some(0);
        let (outage_at, mut steps) = (random.below(6), Vec::new());
        for at in 0..6 {
            world.run_until(world.now_us + 700_000);
            let (leader, step) = (world.last_leader().expect("a leader"), random.below(5));
            match step {
                0 | 1 => shift_all_clocks(&mut world, random.pick(&[-50_000, -1_000, 1_000])),
                2 if world.process(leader).server.node().raft().is_leader() => {
                    let node = world.process(leader).server.node_mut();
                    node.transfer_leadership(NodeId(leader % 3 + 1)).ok();
                    world.wake_member(leader);
                }
                _ => {}
            }
            steps.push(step);
            if at == outage_at {
                world.run_until(world.now_us + random.pick(&[0, 300_000]));
                let (end_us, pauses_leader) = (world.now_us + 2 * RETENTION_US, random.one_in(2));
                for id in world.member_ids().into_iter().filter(|id| pauses_leader || *id != leader)
                {
                    world.process(id).paused_until_us = end_us;
                }
                world.run_until(end_us);
            }
        }
        world.archive.quota_bytes = None;
        world.run_until(world.now_us + 11_000_000);
        let restored = world.check_restore(Target::Index(early)).map(drop);
        world.require_of_archive(
            restored.map_err(|why| format!("{steps:?}, outage after step {outage_at}: {why}")),
        );
    }
}
