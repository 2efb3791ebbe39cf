//! Members stop in order and at random times, while the store is slow and leaders change.
//!
//! Once all have exited, the archive has every applied write, or a member has said that it has not.

use std::collections::BTreeMap;

use prost::Message;
use ringd::apply::envelope::Kind;
use ringd::archive::Target;
use ringd::internals::{lacks_backup, stop_grace_ms};
use ringd::proto::etcdserverpb::{DeleteRangeRequest, PutRequest};
use ringd::raft::NodeId;

use crate::params::Params;
use crate::random::Random;
use crate::runs::{quiet_params, seeds, setting};
use crate::world::World;

const STEP_US: u64 = 1_000;

pub(super) fn cluster(seed: u64, members: u64, think_us: u64) -> World {
    let params =
        Params { members, think_us, backs_up: true, reads_log: true, ..quiet_params(100_000) };
    let mut world = World::new(seed, params);
    (world.is_healed, world.archive.has_other_history) = (true, true);
    world
}

/// Stops only the node, because the simulated clients expect no end of their streams.
pub(super) fn begin_stop(world: &mut World, id: u64) {
    let node = world.process(id).server.node_mut();
    if let Some(to) = node.successor().filter(|_| node.raft().is_leader()) {
        node.transfer_leadership(to).expect("it leads");
    }
    node.stop();
    world.wake_member(id);
}

#[derive(Debug, Default)]
pub(super) struct Exits {
    /// The highest revision that a member has applied.
    revision: i64,
    /// The members that have logged that the backup lacks writes.
    warned: Vec<u64>,
}

/// Signals each member at its time in `signals_us`, and ends it as the shell does. The store answers from `free_us` on.
pub(super) fn stop_all(
    world: &mut World,
    mut signals_us: BTreeMap<u64, u64>,
    free_us: u64,
) -> Exits {
    let mut exits = Exits::default();
    while !signals_us.is_empty() {
        if world.now_us >= free_us {
            world.archive.held.clear();
        }
        signals_us.retain(|id, signal_us| {
            let Some(waited_us) = world.now_us.checked_sub(*signal_us) else { return true };
            if waited_us < STEP_US {
                begin_stop(world, *id);
                return true;
            }
            let node = world.process(*id).server.node();
            let is_done = node.is_stopped() && node.raft().transfer_target().is_none();
            if !is_done && waited_us < stop_grace_ms(node) * 1_000 {
                return true;
            }
            exits.revision = exits.revision.max(node.applier.mvcc.current_revision());
            exits.warned.extend(lacks_backup(node).then_some(*id));
            world.stop(*id);
            false
        });
        world.run_until(world.now_us + STEP_US);
    }
    exits
}

#[test]
fn orderly_stop_of_all_members_uploads_every_write_or_says_that_it_has_not() {
    // In the last run, the leader hands over before its first snapshot.
    for seed in seeds(40).chain(setting::<u64>("SIM_SEED").is_none().then_some(145)) {
        let random = &mut Random::new(seed);
        let (members, think_us) = (random.pick(&[1, 3, 3, 3, 5]), random.pick(&[20_000, 200_000]));
        let mut world = cluster(seed, members, think_us);
        // In some runs the archive has no snapshot yet.
        let (held_us, stop_us) = (random.pick(&[0, 2_500_000, 3_000_000, 3_000_000]), 3_000_000);
        world.run_until(held_us);
        world.archive.held = world.member_ids();
        world.run_until(stop_us);
        let delay_us = random.pick(&[0, 0, 300_000, 3_000_000, 20_000_000]);
        let spread_us = random.pick(&[1, 20_000, 100_000, 100_000, 2_000_000]);
        let signals_us =
            world.member_ids().into_iter().map(|id| (id, stop_us + random.below(spread_us)));
        let mut signals_us = BTreeMap::from_iter(signals_us);
        if !random.one_in(3) {
            signals_us.insert(world.last_leader().expect("a leader"), stop_us);
        }
        let case = format!("seed {seed}: held at {held_us}, for {delay_us}, {signals_us:?}");
        let exits = stop_all(&mut world, signals_us, stop_us + delay_us);
        world.archive.now_ms = world.unix_ms() + 1_000;
        let restored = world.archive.latest().map(|it| it.mvcc.current_revision());
        let is_complete = restored.as_ref().is_ok_and(|it| *it >= exits.revision);
        // Only a store that is too slow, or that has no snapshot, may leave the archive incomplete.
        let is_right = match held_us > 0 && delay_us <= 3_000_000 {
            true => is_complete && exits.warned.is_empty(),
            false => is_complete || !exits.warned.is_empty(),
        };
        assert!(is_right, "{case}: {restored:?} after {exits:?}");
        for chain in world.archive.chains() {
            for ms in [
                random.between(chain.root().ms.min(chain.last_ms()), chain.last_ms()),
                chain.last_ms(),
            ] {
                let wrong = world.check_restore(Target::Time(ms)).err();
                assert_eq!(wrong.filter(|it| !it.starts_with("refused")), None, "{case}");
            }
        }
    }
}

/// Returns a leader that waits 6 s for a page, and the revision that a follower has applied meanwhile.
fn leader_with_a_slow_read() -> (World, u64, i64) {
    let mut world = cluster(1, 3, 20_000_000);
    world.run_until(3_000_000);
    let leader = world.last_leader().expect("a leader");
    world.params.store_op_us = (6_000_000, 6_000_000);
    let revision = |world: &mut World, id: u64| {
        world.process(id).server.node().applier.mvcc.current_revision()
    };
    while world.process(leader).server.node().unapplied() == 0
        || revision(&mut world, leader) >= revision(&mut world, leader % 3 + 1)
    {
        assert!(world.now_us < 300_000_000, "no write has waited for a page");
        world.members[&leader].store_disk.set_cached(0..u64::MAX, false);
        world.run_until(world.now_us + 50 * STEP_US);
    }
    (world.clients_stop, world.params.store_op_us) = (true, (100, 100));
    let applied = revision(&mut world, leader % 3 + 1);
    (world, leader, applied)
}

fn assert_restorable(world: &mut World, revision: i64) {
    world.archive.now_ms = world.unix_ms() + 1_000;
    assert_eq!(world.archive.latest().map(|it| it.mvcc.current_revision()), Ok(revision));
}

#[test]
fn stopping_leader_uploads_the_writes_that_wait_for_its_disk() {
    let (mut world, leader, revision) = leader_with_a_slow_read();
    (1..=3).filter(|id| *id != leader).for_each(|id| world.stop(id));
    let signals_us = BTreeMap::from([(leader, world.now_us)]);
    stop_all(&mut world, signals_us, 0);
    assert_restorable(&mut world, revision);
}

/// A cluster whose pages are all on disk, so that they can be missing in memory.
fn idle_cluster(seed: u64) -> World {
    let mut world = cluster(seed, 3, 200_000);
    world.run_until(3_000_000);
    world.clients_stop = true;
    world.run_until(24_000_000);
    world
}

/// Proposes a put at the member `at`. Returns whether all `slow` members wait for a page then.
fn put_with_slow_reads(
    world: &mut World,
    at: u64,
    value_bytes: usize,
    slow: &[u64],
    read_us: u64,
) -> bool {
    world.params.store_op_us = (read_us, read_us);
    slow.iter().for_each(|id| world.members[id].store_disk.set_cached(0..u64::MAX, false));
    let put =
        PutRequest { key: "k".into(), value: vec![1; value_bytes].into(), ..Default::default() }
            .encode_to_vec();
    world.process(at).server.node_mut().propose(Kind::Put, &put).unwrap();
    world.wake_member(at);
    world.run_until(world.now_us + 100 * STEP_US);
    world.params.store_op_us = (100, 100);
    slow.iter().all(|id| world.process(*id).server.node().unapplied() > 0)
}

#[test]
fn slow_leader_leaves_the_archive_to_its_successor() {
    let mut world = idle_cluster(1);
    let leader = world.last_leader().expect("a leader");
    assert!(put_with_slow_reads(&mut world, leader % 3 + 1, 1, &[leader], 3_000_000));
    // The second write waits longer than the first.
    world.params.store_op_us = (6_000_000, 6_000_000);
    let deletion = DeleteRangeRequest { key: "a".into(), range_end: "z".into(), prev_kv: true };
    world
        .process(leader)
        .server
        .node_mut()
        .propose(Kind::DeleteRange, &deletion.encode_to_vec())
        .unwrap();
    world.wake_member(leader);
    world.run_until(world.now_us + 100 * STEP_US);
    world.params.store_op_us = (100, 100);
    begin_stop(&mut world, leader);
    world.run_until(world.now_us + 10_000_000);
    assert_eq!(world.archive.chains().len(), 1);
    assert!(
        lacks_backup(world.process(leader).server.node()),
        "it reports the writes that it left"
    );
}

#[test]
fn slow_leader_that_hands_over_during_its_listing_records_no_gap() {
    let mut world = idle_cluster(1);
    let old = world.last_leader().expect("a leader");
    let new = old % 3 + 1;
    world.archive.held = vec![new];
    world.process(old).server.node_mut().propose(Kind::Alarm, &[]).unwrap();
    world.process(old).server.node_mut().transfer_leadership(NodeId(new)).expect("it leads");
    world.wake_member(old);
    world.run_until(world.now_us + 100 * STEP_US);
    assert!(put_with_slow_reads(&mut world, old, 1, &[new], 5_000_000));
    begin_stop(&mut world, new);
    world.run_until(world.now_us + 2_000_000);
    world.archive.held.clear();
    world.run_until(world.now_us + 8_000_000);
    assert_eq!(world.process(new).server.node().backup_status().expect("it backs up").gaps, 0);
}

/// The others acknowledge a write and are destroyed, while the stopped leader waits for the store.
#[test]
fn stopped_leader_claims_no_time_after_a_write_that_it_lacks() {
    for is_cut_off in [false, true] {
        let mut world = idle_cluster(1);
        let leader = world.last_leader().expect("a leader");
        let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
        world.archive.held = world.member_ids();
        world.process(leader).server.node_mut().propose(Kind::Alarm, &[]).unwrap();
        world.wake_member(leader);
        world.run_until(world.now_us + 200 * STEP_US);
        if is_cut_off {
            begin_stop(&mut world, leader);
            world.run_until(world.now_us + 50 * STEP_US);
            others.iter().for_each(|id| world.net.cut.extend([(leader, *id), (*id, leader)]));
        }
        put_with_slow_reads(&mut world, others[0], 1, &[leader], 20_000_000);
        let written_ms = super::wall_clock(leader, world.now_us);
        others.iter().for_each(|id| world.stop(*id));
        let now_us = world.now_us;
        stop_all(&mut world, BTreeMap::from([(leader, now_us + 100_000)]), now_us + 600_000);
        let last_ms = world.archive.chains().iter().map(|it| it.last_ms()).max().expect("a range");
        assert!(
            last_ms <= written_ms,
            "cut off: {is_cut_off}; {} ms too long",
            last_ms - written_ms
        );
    }
}

#[test]
fn idle_times_are_restorable_if_the_leader_stops_long_after_its_followers() {
    for idle_us in [0, 3_000_000, 6_000_000] {
        let mut world = idle_cluster(1);
        world.run_until(world.now_us + idle_us);
        let (leader, now_us) = (world.last_leader().expect("a leader"), world.now_us);
        let ms = super::wall_clock(leader, now_us) - 100;
        let signals_us = [1, 2, 3].map(|id| (id, now_us + u64::from(id == leader) * 10_000_000));
        stop_all(&mut world, signals_us.into(), 0);
        world.check_restore(Target::Time(ms)).expect("a restore");
    }
}

#[test]
fn late_write_of_a_lone_leader_does_not_extend_its_confirmed_time() {
    let mut world = idle_cluster(1);
    let leader = world.last_leader().expect("a leader");
    world.process(leader).server.node_mut().propose(Kind::Alarm, &[]).unwrap();
    world.wake_member(leader);
    world.run_until(world.now_us + 110 * STEP_US);
    assert!(put_with_slow_reads(&mut world, leader, 1, &[leader], 900_000));
    (1..=3).filter(|id| *id != leader).for_each(|id| world.stop(id));
    let now_us = world.now_us;
    stop_all(&mut world, BTreeMap::from([(leader, now_us)]), 0);
    let last_ms = world.archive.chains().iter().map(|it| it.last_ms()).max().expect("a range");
    assert!(last_ms <= super::wall_clock(leader, now_us));
}

#[test]
fn new_leader_does_not_exit_between_inherited_writes_and_its_first_entry() {
    let mut world = idle_cluster(1);
    let leader = world.last_leader().expect("a leader");
    let slow: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    world.archive.held = vec![leader];
    // Such a large write ends a batch.
    assert!(put_with_slow_reads(&mut world, leader, 300_000, &slow, 5_000_000));
    let revision = world.process(leader).server.node().applier.mvcc.current_revision();
    begin_stop(&mut world, leader);
    world.run_until(world.now_us + 100 * STEP_US);
    let successor = world.last_leader().expect("a leader");
    (1..=3).filter(|id| *id != successor).for_each(|id| world.stop(id));
    assert_restorable(&mut world, revision - 1);
    begin_stop(&mut world, successor);
    while !world.process(successor).server.node().is_stopped() {
        assert!(world.now_us < 32_000_000, "the successor does not stop");
        world.run_until(world.now_us + 20);
    }
    assert_restorable(&mut world, revision);
}

#[test]
fn stop_with_slow_reads_uploads_every_write_or_says_that_it_has_not() {
    let mut waited = 0;
    for seed in seeds(40) {
        let random = &mut Random::new(seed);
        let mut world = idle_cluster(seed);
        let (fast, read_us) = (random.between(1, 3), random.pick(&[3_000_000, 20_000_000]));
        let slow: Vec<u64> = (1..=3).filter(|id| *id != fast).collect();
        waited += u64::from(put_with_slow_reads(&mut world, fast, 1, &slow, read_us));
        let signals_us = [1, 2, 3].map(|id| (id, world.now_us + random.below(300_000)));
        let exits = stop_all(&mut world, signals_us.into(), 0);
        world.archive.now_ms = world.unix_ms() + 1_000;
        let restored = world.archive.latest().map(|it| it.mvcc.current_revision());
        let is_excused = read_us > 3_000_000 && !exits.warned.is_empty();
        let is_complete = restored.as_ref().is_ok_and(|it| *it >= exits.revision);
        assert!(is_complete || is_excused, "seed {seed}: {restored:?} after {exits:?}");
    }
    assert!(waited > 0, "no write has waited for a page");
}

#[test]
fn slow_read_of_the_leader_does_not_hold_up_the_backup() {
    let (mut world, _, revision) = leader_with_a_slow_read();
    world.run_until(world.now_us + 4_000_000);
    assert_restorable(&mut world, revision);
}

#[test]
fn stopping_leader_first_makes_sure_that_its_entries_have_a_snapshot() {
    let mut world = cluster(1, 1, 200_000);
    world.run_until(3_000_000);
    world.stop(1);
    world.archive.objects.retain(|name, _| !name.contains("snapshot"));
    (world.archive.holds_maintenance, world.clients_stop) = (true, true);
    world.start(1);
    world.run_until(6_000_000);
    begin_stop(&mut world, 1);
    world.run_until(10_000_000);
    let node = world.process(1).server.node();
    assert!(!node.is_stopped() && lacks_backup(node));
    world.archive.holds_maintenance = false;
    let exits = stop_all(&mut world, BTreeMap::from([(1, 10_000_000)]), 0);
    assert_eq!(world.archive.latest().map(|it| it.mvcc.current_revision()), Ok(exits.revision));
}

/// Both the old leader and its successor upload the same writes, but a restarted member does not know their times.
#[test]
fn overlap_after_a_handover_loses_no_time_and_is_not_taken_for_a_copy() {
    for restarts in [false, true] {
        let mut world = cluster(1, 3, 100_000);
        world.run_until(4_000_000);
        let old = world.last_leader().expect("a leader");
        world.archive.held = vec![old];
        world.run_until(6_000_000);
        let ms = world.unix_ms();
        for (id, at_us) in world.member_ids().into_iter().zip([7_500_000, 8_000_000, 8_500_000]) {
            world.run_until(at_us);
            if restarts && id != old {
                world.stop(id);
                world.start(id);
            }
        }
        world.run_until(9_000_000);
        stop_all(&mut world, BTreeMap::from([(old, 9_000_000)]), 9_300_000);
        world.run_until(12_000_000);
        world.check_restore(Target::Time(ms)).expect("a restore");
        assert!(world.archive.clocks.restored.contains(&ms), "the time is in doubt");
        assert_eq!(world.archive.choose(Target::Latest).expect("a range").notes, [""; 0]);
    }
}

#[test]
fn stopping_leader_uploads_its_writes_despite_failing_inventories_or_one_failed_upload() {
    for (seed, lists) in (1..=6).map(|seed| (seed * 5, seed % 2 == 0)) {
        let mut world = cluster(seed, 1, 20_000);
        world.run_until(2_000_000);
        world.stop(1);
        world.archive.refused = vec!["annotations is listed"; if lists { 0 } else { 100 }];
        world.start(1);
        world.run_until(4_000_000);
        world.clients_stop = true;
        world.archive.refused.extend(lists.then_some("/entries/"));
        let exits = stop_all(&mut world, BTreeMap::from([(1, 4_000_000)]), 0);
        world.archive.refused.clear();
        let restored = world.archive.latest().map(|it| it.mvcc.current_revision());
        assert_eq!(restored, Ok(exits.revision), "seed {seed}");
    }
}

#[test]
fn restore_waits_for_the_present_although_an_old_range_ends_in_the_future() {
    let mut overlaps = 0;
    for seed in 0..3 {
        let mut world = cluster(seed, 3, 20_000);
        world.run_until(4_000_000);
        let old = world.last_leader().expect("a leader");
        world.member(old).wall_jump_ms = 3_600_000;
        world.run_until(6_000_000);
        world.archive.held = vec![old];
        stop_all(&mut world, BTreeMap::from([(old, 7_000_000)]), 8_000_000);
        world.run_until(9_000_000);
        let now = world.check_restore(Target::Time(world.unix_ms() + 1_000));
        assert!(now.as_ref().is_err_and(|it| it.contains("NotYet(\"the archive ends")), "{now:?}");
        overlaps += world.archive.chains().len() - 1;
    }
    assert!(overlaps > 0);
}

#[test]
fn idle_times_are_restorable_after_the_leader_is_cut_off() {
    let mut world = idle_cluster(1);
    let leader = world.last_leader().expect("a leader");
    let ms = world.unix_ms();
    world.run_until(world.now_us + 1_500_000);
    (1..=3).filter(|id| *id != leader).for_each(|id| world.stop(id));
    // With a longer retention, the next annotation is due that much later.
    world.process(leader).paused_until_us = world.now_us + 8_000_000;
    world.run_until(world.now_us + 12_000_000);
    let last_ms = world.archive.chains().pop().expect("a range").last_ms();
    assert!(last_ms >= ms);
    world.check_restore(Target::Time(last_ms)).expect("a restore");
}

#[test]
fn leader_that_stops_at_once_still_measures_its_clock() {
    for seed in seeds(300) {
        let mut world = cluster(seed, 1, 200_000);
        world.run_until(1_000_000);
        world.clients_stop = true;
        world.stop(1);
        world.start(1);
        stop_all(&mut world, BTreeMap::from([(1, 1_000_000 + seed % 20 * 5_000)]), 0);
        let last_ms = world.archive.chains().pop().expect("a range").last_ms();
        let restored = world.check_restore(Target::Time(last_ms));
        assert!(restored.is_ok(), "seed {seed}: {restored:?}");
    }
}
