//! The backup of a leader that is paused or cut off.

use ringd::archive::Target;

use super::stops::begin_stop;
use super::{LATE_MS, wall_clock};
use crate::params::Params;
use crate::runs::quiet_params;
use crate::world::World;

const SECOND_US: u64 = 1_000_000;

/// Returns a cluster that has run for 5 s, and its leader. The requests of the `held` members to the store wait.
fn cluster(held: &[u64]) -> (World, u64) {
    let quiet = Params { think_us: 100_000, ..quiet_params(100_000) };
    let mut world = World::new(1, Params { backs_up: true, reads_log: true, ..quiet });
    (world.is_healed, world.archive.held) = (true, held.to_vec());
    world.run_until(5 * SECOND_US);
    let (_, leader) = world.invariants.last_leader().expect("a leader");
    (world, leader)
}

pub(super) fn cut_off(world: &mut World, id: u64) {
    for other in world.member_ids().into_iter().filter(|other| *other != id) {
        world.net.cut.extend([(id, other), (other, id)]);
    }
}

fn revision(world: &mut World, id: u64) -> i64 {
    world.process(id).server.node().applier.mvcc.current_revision()
}

fn applied(world: &mut World, id: u64) -> u64 {
    world.process(id).server.node().applier.applied_index()
}

/// Pauses the leader `id` as soon as it has sent an entry, lets the responses arrive, and then cuts it off. Returns its
/// applied index.
fn pause_in_flight(world: &mut World, id: u64, pause_us: u64) -> u64 {
    while world.process(id).server.node().raft().last_index().0 == applied(world, id) {
        world.run_until(world.now_us + 100);
    }
    world.process(id).paused_until_us = world.now_us + pause_us;
    world.run_until(world.now_us + 200_000);
    cut_off(world, id);
    applied(world, id)
}

/// Expects for a while that the archive ends with the state of the idle leader, which never misses an object.
fn expect_state_of_successor(world: &mut World) {
    let (_, new) = world.invariants.last_leader().expect("a successor");
    for second in 1..85 {
        world.run_until(world.now_us + SECOND_US);
        let restored = world.archive.latest().map(|it| it.mvcc.current_revision());
        world.require_of_archive(restored.clone().map(drop));
        assert_eq!(restored, Ok(revision(world, new)), "after {second} s");
        let status = world.process(new).server.node().backup_status();
        assert_eq!(status.expect("it backs up").gaps, 0, "after {second} s");
    }
}

#[test]
fn leader_goes_on_with_its_uploads_right_after_a_pause_of_all_members() {
    let (mut world, _) = cluster(&[]);
    for _ in 0..3 {
        let until_us = world.now_us + 4_500_000;
        let processes = world.members.values_mut().filter_map(|member| member.process.as_mut());
        processes.for_each(|process| process.paused_until_us = until_us);
        world.run_until(until_us);
        let applied = world.nodes().map(|(_, node)| node.applier.applied_index()).max();
        world.run_until(until_us + 1_500_000);
        let archived = world.nodes().filter_map(|(_, node)| node.backup_status());
        assert!(archived.map(|it| it.restorable_index).max() > applied);
    }
}

#[test]
fn deposed_leader_neither_hides_nor_prunes_the_uploads_of_its_successor() {
    for held in [&[][..], &[1, 2, 3]] {
        let (mut world, old) = cluster(held);
        cut_off(&mut world, old);
        world.run_until(20 * SECOND_US);
        world.archive.held.retain(|id| *id == old);
        world.clients_stop = true;
        world.run_until(35 * SECOND_US);
        world.archive.held.clear();
        expect_state_of_successor(&mut world);
    }
}

#[test]
fn deposed_leader_that_applies_an_entry_after_a_pause_hides_no_uploads() {
    for is_paused_again in [false, true] {
        let (mut world, old) = cluster(&[]);
        let before = pause_in_flight(&mut world, old, 75 * SECOND_US);
        let thaw_us = world.process(old).paused_until_us;
        world.run_until(40 * SECOND_US);
        world.clients_stop = true;
        world.run_until(thaw_us + 300_000);
        if is_paused_again {
            world.process(old).paused_until_us = world.now_us + 3_200_000;
        }
        expect_state_of_successor(&mut world);
        assert!(applied(&mut world, old) > before, "no entry was in flight");
    }
}

#[test]
fn leader_that_is_paused_before_its_first_commit_hides_no_uploads() {
    let (mut world, first) = cluster(&[]);
    cut_off(&mut world, first);
    let old = loop {
        world.run_until(world.now_us + 100);
        let leader = world.nodes().find(|(id, node)| *id != first && node.raft().is_leader());
        if let Some((id, _)) = leader {
            break id;
        }
    };
    let before = pause_in_flight(&mut world, old, 75 * SECOND_US);
    world.net.cut.retain(|(from, to)| [*from, *to].contains(&old));
    world.run_until(40 * SECOND_US);
    world.clients_stop = true;
    world.run_until(75 * SECOND_US);
    expect_state_of_successor(&mut world);
    assert!(applied(&mut world, old) > before, "it has committed nothing");
}

/// The monotonic clock of a suspended machine stands still, so only its wall clock shows the time that has passed.
#[test]
fn suspended_leader_hides_no_uploads() {
    let (mut world, old) = cluster(&[]);
    pause_in_flight(&mut world, old, 25 * SECOND_US);
    world.run_until(15 * SECOND_US);
    world.clients_stop = true;
    world.run_until(29 * SECOND_US);
    world.members.values_mut().for_each(|member| member.wall_jump_ms = 3_600_000);
    world.archive.clocks.store_ahead_ms = 3_600_000;
    world.archive.clocks.skipped = world.unix_ms() - 1_000..world.unix_ms() + 3_601_000;
    expect_state_of_successor(&mut world);
}

#[test]
fn leader_that_has_lost_its_majority_uploads_its_last_entries_before_it_steps_down() {
    let (mut world, old) = cluster(&[]);
    let before = applied(&mut world, old);
    while applied(&mut world, old) == before {
        world.run_until(world.now_us + 100);
    }
    cut_off(&mut world, old);
    world.run_until(world.now_us + 900_000);
    assert_eq!(world.check_restore(Target::Latest), Ok(applied(&mut world, old)));
}

#[test]
fn uploads_of_a_leader_cover_no_time_of_a_short_pause() {
    let (mut world, old) = cluster(&[]);
    let before = pause_in_flight(&mut world, old, 3_700_000);
    let paused_ms = wall_clock(old, world.now_us);
    world.archive.held = world.member_ids().into_iter().filter(|id| *id != old).collect();
    world.run_until(20 * SECOND_US);
    let chain = world.archive.chains().pop().expect("a range");
    assert!(chain.last_index() > before, "the entry that was in flight is missing");
    assert!(chain.last_ms() <= paused_ms, "{chain:#?}");
    assert!(world.check_restore(Target::Time(chain.last_ms())).expect("a restore") <= before);
}

#[test]
fn paused_leader_that_has_lost_its_majority_uploads_all_its_entries() {
    for has_snapshot in [true, false] {
        let (mut world, old) = cluster(if has_snapshot { &[] } else { &[1, 2, 3] });
        world.archive.held = vec![1, 2, 3];
        world.run_until(7 * SECOND_US);
        let before = pause_in_flight(&mut world, old, 6 * SECOND_US);
        let paused_ms = wall_clock(old, world.now_us);
        world.member_ids().into_iter().for_each(|id| cut_off(&mut world, id));
        world.run_until(20 * SECOND_US);
        world.archive.held.clear();
        world.run_until(30 * SECOND_US);
        assert!(applied(&mut world, old) > before, "no entry was in flight");
        assert_eq!(world.check_restore(Target::Latest), Ok(applied(&mut world, old)));
        let last_ms = world.archive.chains().pop().expect("a range").last_ms();
        assert!(last_ms <= paused_ms, "the range covers the pause");
        world.check_restore(Target::Time(last_ms)).expect("no write from after that time");
    }
}

#[test]
fn first_snapshot_of_a_deposed_leader_has_the_time_of_its_last_majority() {
    let (mut world, old) = cluster(&[1, 2, 3]);
    cut_off(&mut world, old);
    world.run_until(20 * SECOND_US);
    world.archive.held.retain(|id| *id != old);
    world.run_until(25 * SECOND_US);
    let chains = world.archive.chains();
    assert!(chains[0].root().ms <= wall_clock(old, 5_500_000), "{chains:#?}");
}

#[test]
fn leader_that_stops_uploads_its_last_writes_and_its_stop_although_it_has_a_successor() {
    for (seed, is_busy) in [(1, true), (2, true), (3, false)] {
        let quiet = Params { members: 3, think_us: 100_000, ..quiet_params(100_000) };
        let mut world = World::new(seed, Params { backs_up: true, reads_log: true, ..quiet });
        (world.is_healed, world.archive.has_other_history) = (true, true);
        world.run_until(4_000_000);
        world.clients_stop = !is_busy;
        world.run_until(7_000_000);
        world.archive.held = if is_busy { world.member_ids() } else { Vec::new() };
        world.run_until(8_000_000);
        let leader = world.last_leader().expect("a leader");
        let applied = world.process(leader).server.node().applier.mvcc.current_revision();
        let stop_ms = world.unix_ms();
        // The others never upload, as if they were stopping too.
        world.archive.held = world.member_ids();
        begin_stop(&mut world, leader);
        world.run_until(8_800_000);
        assert!(world.last_leader() != Some(leader), "seed {seed}");
        assert!(!world.process(leader).server.is_stopped(), "seed {seed}");
        world.archive.held.retain(|id| *id != leader);
        world.run_until(9_800_000);
        assert!(world.process(leader).server.is_stopped(), "seed {seed}");
        let last = world.archive.chains().pop().expect("a range");
        assert!(last.last_revision() >= applied && last.last_ms() >= stop_ms, "seed {seed}");
    }
}

#[test]
fn leader_that_is_stopped_after_a_pause_uploads_no_write_of_its_successor() {
    let (mut world, old) = cluster(&[]);
    world.archive.held = vec![old];
    world.run_until(6 * SECOND_US);
    let before = applied(&mut world, old);
    let last = world.process(old).server.node().raft().last_index().0;
    world.process(old).paused_until_us = 14 * SECOND_US;
    world.archive.held = world.member_ids();
    world.run_until(13 * SECOND_US);
    begin_stop(&mut world, old);
    world.run_until(16 * SECOND_US);
    assert!(applied(&mut world, old) > last + 2, "it has not caught up");
    world.archive.held.retain(|id| *id != old);
    world.run_until(17 * SECOND_US);
    let uploaded = world.check_restore(Target::Latest).expect("a restore");
    // The successor's first entry is empty.
    assert!((before..=last + 1).contains(&uploaded), "{uploaded} after {before} and {last}");
    assert!(world.process(old).server.is_stopped());
}

#[test]
fn stopping_leader_that_is_elected_again_claims_no_time_of_its_successor() {
    let (mut world, old) = cluster(&[]);
    world.archive.held = world.member_ids();
    world.run_until(6 * SECOND_US);
    begin_stop(&mut world, old);
    world.run_until(11 * SECOND_US);
    let (new, id) =
        (world.last_leader().expect("a leader"), world.process(old).server.node().raft().id());
    world.process(new).server.node_mut().transfer_leadership(id).expect("it leads");
    world.run_until(12 * SECOND_US);
    assert!(new != old && world.last_leader() == Some(old));
    world.archive.held.retain(|id| *id != old);
    while world.now_us < 13 * SECOND_US {
        world.run_until(world.now_us + 2_000);
        let last = world.archive.chains().pop().expect("a range");
        let written = world.archive.applied_ms.range(last.last_index() + 1..).next();
        assert!(written.is_none_or(|(_, ms)| last.last_ms() <= ms + LATE_MS), "{last:#?}");
    }
}

#[test]
fn stopping_leader_uploads_its_writes_after_an_election_without_a_commit() {
    let (mut world, old) = cluster(&[]);
    world.archive.held = world.member_ids();
    world.run_until(7 * SECOND_US);
    let (written, id) = (revision(&mut world, old), world.process(old).server.node().raft().id());
    begin_stop(&mut world, old);
    world.run_until(8 * SECOND_US);
    let new = world.last_leader().filter(|it| *it != old).expect("a successor");
    world.process(new).server.node_mut().transfer_leadership(id).expect("it leads");
    while !world.process(old).server.node().raft().is_leader() {
        assert!(world.now_us < 9 * SECOND_US, "it is not elected");
        world.run_until(world.now_us + 50);
    }
    cut_off(&mut world, old);
    world.archive.held.retain(|id| *id != old);
    world.run_until(10 * SECOND_US);
    assert!(world.archive.latest().expect("a restore").mvcc.current_revision() >= written);
}

#[test]
fn clock_jump_of_a_cut_off_leader_costs_no_time_of_its_successor() {
    for jump_ms in [-1_000, 1_000] {
        let (mut world, old) = cluster(&[]);
        world.clients_stop = true;
        world.run_until(8 * SECOND_US);
        cut_off(&mut world, old);
        (world.clients_stop, world.avoided_by_clients) = (false, Some(old));
        world.restart_clients();
        world.run_until(14 * SECOND_US);
        let ms = world.unix_ms();
        world.run_until(18 * SECOND_US);
        world.member(old).wall_jump_ms = jump_ms;
        world.run_until(22 * SECOND_US);
        world.check_restore(Target::Time(ms)).expect("a restore");
    }
}
