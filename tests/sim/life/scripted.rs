//! Cases that random runs reach only rarely. Unlike a pinned seed, a script still reaches its case after the timing changes.

use prost::Message;
use ringd::apply::envelope::Kind;
use ringd::autopilot::Resize;
use ringd::internals::life::Cause;
use ringd::internals::volume::File;
use ringd::internals::{self, SPLIT_ALARM};
use ringd::membership::Change;
use ringd::node::{History, PeerMessage};
use ringd::raft::{self, Body, LogIndex, NodeId};

use super::ledger::has_write;
use super::operator::Task;
use crate::log;
use crate::params::Params;
use crate::random::Random;
use crate::runs::quiet_params;
use crate::world::{Event, World};

const SNAPSHOT_COUNT: u64 = 10;

/// Returns a self-managed cluster of three without clients and faults, and the host of its leader.
fn running_cluster() -> (World, u64) {
    let mut world = empty_cluster();
    world.run_until(15_000_000);
    let leader = world.leading_host().expect("a leader");
    (world, leader)
}

fn empty_cluster() -> World {
    empty_cluster_of(3)
}

fn empty_cluster_of(members: u64) -> World {
    empty_cluster_with(members, true, None)
}

fn empty_cluster_with(members: u64, is_managed: bool, repair: Option<bool>) -> World {
    let quiet = quiet_params(SNAPSHOT_COUNT);
    let mut params = Params { members, clients: 0, older: 0, segment_bytes: 1 << 20, ..quiet };
    let plain = params.clone();
    params.add_forced_start(&mut Random::new(1));
    let life = params.life.map(|life| super::LifeParams { is_managed, repair, ..life });
    let mut world = World::new(1, Params { life, ..plain });
    world.clients_stop = true;
    world
}

/// Proposes a write, and gives the cluster the time to commit it. Returns its number in the ledger.
fn write(world: &mut World, leader: u64) -> u64 {
    let (number, put) = world.life.ledger.next_write();
    let node = world.process(leader).server.node_mut();
    node.propose(Kind::Put, &put.encode_to_vec()).expect("it leads");
    world.wake_member(leader);
    world.run_until(world.now_us + 200_000);
    number
}

fn keep_stopped(world: &mut World, id: u64) {
    world.stop(id);
    world.member(id).is_kept_down = true;
}

fn start(world: &mut World, id: u64) {
    world.member(id).is_kept_down = false;
    world.plan(world.now_us, id, Event::Start);
}

fn isolate(world: &mut World, id: u64) {
    for other in world.member_ids().into_iter().filter(|other| *other != id) {
        world.net.cut.extend([(id, other), (other, id)]);
    }
}

#[test]
fn member_that_leaves_saves_the_writes_that_it_has_not_seen_committed() {
    for retires in [true, false] {
        let (mut world, leader) = running_cluster();
        let other = world.members.values().find(|it| it.id != leader).expect("three members");
        let from = NodeId(other.facts.id);
        write(&mut world, leader);
        isolate(&mut world, leader);
        let undecided = write(&mut world, leader);
        world.run_until(world.now_us + 5_000_000);
        assert!(!world.members[&leader].files.contains_key(&File::Dropped));

        let now_ms = world.own_ms(leader);
        let node = world.process(leader).server.node_mut();
        let (to, term) = (node.raft().id(), raft::Term(node.raft().term().0 + 1));
        let body = Body::Heartbeat { commit: LogIndex(1_000), round: 0 };
        let heartbeat = PeerMessage::Raft(raft::Message { from, to, term, body });
        node.receive(from, if retires { heartbeat } else { PeerMessage::Gone }, now_ms);
        world.life.injected.lost.insert(to.0);
        world.wake_member(leader);
        world.run_until(world.now_us + 100_000);
        let host = &world.members[&leader];
        assert!(host.process.is_none() && host.facts.is_retired == retires);
        assert_eq!(world.dropped_writes(), [undecided].into(), "retires: {retires}");
        if retires {
            // After a crash between the two files, only this one tells of the writes.
            let record = String::from_utf8_lossy(&host.files[&File::Retired]);
            assert!(record.contains("it has not seen 1 of its writes committed"), "{record}");
        }
    }
}

#[test]
fn fork_that_a_member_has_met_without_a_leader_raises_the_alarm_after_its_restart() {
    let _reading = log::read();
    let (mut world, leader) = running_cluster();
    let id = world.member_ids().into_iter().find(|id| *id != leader).expect("three members");
    let alarms = |world: &mut World| {
        world.process(leader).server.node().applier.alarms.get(SPLIT_ALARM).alarms.len()
    };
    isolate(&mut world, id);
    world.run_until(world.now_us + 5_000_000);
    internals::note_fork(world.process(id).server.node_mut());
    world.run_until(world.now_us + 2_000_000);
    world.stop(id);
    assert_eq!(alarms(&mut world), 0);

    world.net.cut.clear();
    start(&mut world, id);
    world.run_until(world.now_us + 10_000_000);
    assert_eq!(alarms(&mut world), 1);
    assert!(log::last_remedy_us(id, "from before the restart").is_some());

    world.disarm(SPLIT_ALARM);
    world.run_until(world.now_us + 2_000_000);
    world.stop(id);
    start(&mut world, id);
    world.run_until(world.now_us + 10_000_000);
    assert_eq!(alarms(&mut world), 0, "it is raised only once");
}

#[test]
fn leader_without_a_store_brings_a_lagging_member_up_to_date_from_its_log() {
    // After a restart, the outline is as new as the store. Otherwise the member replays the writes on an old one.
    for restarts in [true, false] {
        let (mut world, leader) = running_cluster();
        let others: Vec<u64> = world.member_ids().into_iter().filter(|id| *id != leader).collect();
        let (lagging, lost) = (others[0], others[1]);
        keep_stopped(&mut world, lagging);
        let last = (0..4 * SNAPSHOT_COUNT).map(|_| write(&mut world, leader)).last();
        world.checkpoint_all();
        keep_stopped(&mut world, lost);
        if restarts {
            world.stop(leader);
            start(&mut world, leader);
            world.run_until(world.now_us + 3_000_000);
        }
        world.stop(leader);
        let host = world.member(leader);
        host.store_disk.rot(&mut Random::new(1), true);
        host.cause =
            Some(Cause::StoreDamaged { damage: String::new(), waited_ms: 0, effects: None });
        [leader, lagging].into_iter().for_each(|id| start(&mut world, id));
        world.run_until(world.now_us + 20_000_000);
        for id in [leader, lagging] {
            let node = world.members[&id].node().filter(|node| node.is_ready());
            let has_all = node.zip(last).is_some_and(|(it, last)| has_write(&it.applier, last));
            assert!(has_all, "host {id}, restarts: {restarts}{}", world.describe());
        }
    }
}

#[test]
fn founder_that_is_rolled_back_to_before_its_first_entry_is_replaced() {
    let mut world = empty_cluster();
    while world.members[&1].process.is_none() {
        assert!(world.now_us < 15_000_000, "the cluster is not founded");
        world.run_until(world.now_us + 100);
    }
    let history = world.process(1).server.node().history();
    assert_eq!(history, History::Founding { origin: 0, candidate: 0 });
    let image = world.members[&1].image(&mut Random::new(0));
    world.run_until(world.now_us + 15_000_000);
    let (old, leader) = (world.members[&1].facts.id, world.leading_host().expect("a leader"));
    let number = write(&mut world, leader);
    keep_stopped(&mut world, 1);
    world.member(1).load(image);
    world.life.injected.lost.insert(old);
    // A leader that remembers the member's acknowledgements would notice the rollback by those.
    for id in [2, 3] {
        world.stop(id);
        start(&mut world, id);
    }
    world.run_until(world.now_us + 10_000_000);
    start(&mut world, 1);
    world.run_until(world.now_us + 30_000_000);
    let node = world.members[&1].node().filter(|node| node.is_ready()).expect("it serves");
    assert!(node.raft().id().0 != old && !node.is_learner() && has_write(&node.applier, number));
}

#[test]
fn members_that_a_fork_has_left_without_a_leader_repeat_the_remedy() {
    let _reading = log::read();
    let (mut world, leader) = running_cluster();
    let others: Vec<u64> = world.member_ids().into_iter().filter(|id| *id != leader).collect();
    let (lagging, rolled_back) = (others[0], others[1]);
    keep_stopped(&mut world, lagging);
    let image = world.members[&rolled_back].image(&mut Random::new(0));
    (0..3).for_each(|_| _ = write(&mut world, leader));
    world.checkpoint_all();
    [leader, rolled_back].into_iter().for_each(|id| keep_stopped(&mut world, id));
    world.member(rolled_back).load(image);
    others.iter().for_each(|id| start(&mut world, *id));
    world.run_until(world.now_us + 15_000_000);
    keep_stopped(&mut world, rolled_back);
    world.run_until(world.now_us + 5_000_000);
    start(&mut world, leader);
    world.run_until(world.now_us + 90_000_000);
    for id in [leader, lagging] {
        let logged_us = log::last_remedy_us(id, "committed other entries").expect("a fork");
        assert!(world.now_us < logged_us + 70_000_000, "host {id} has said it only once");
    }
}

#[test]
fn store_from_an_interrupted_first_start_founds_no_self_managed_cluster() {
    let mut world = empty_cluster();
    [2, 3].into_iter().for_each(|id| keep_stopped(&mut world, id));
    world.member(1).has_data = true;
    world.life.injected.lost.insert(world.members[&1].facts.id);
    world.run_until(1_000_000);
    let host = &world.members[&1];
    let status = host.waiting.as_ref().map_or("", |waiting| waiting.1.status());
    assert!(status.contains("it has no identity"), "{}", world.describe());
}

#[test]
fn store_is_replaced_if_the_replay_finds_damage_before_it_has_added_the_peers() {
    // The flipped bits decide whether the start or the replay finds the damage.
    for damage in 0..12 {
        let mut world = empty_cluster_of(1);
        world.run_until(5_000_000);
        write(&mut world, 1);
        world.checkpoint_all();
        let number = write(&mut world, 1);
        world.life.task = Some(Task::Command(Resize::parse("m1,m2,m3").expect("names")));
        world.run_until(world.now_us + 5_000_000);
        keep_stopped(&mut world, 1);
        world.member(1).store_disk.rot(&mut Random::new(damage), true);
        start(&mut world, 1);
        world.run_until(world.now_us + 10_000_000);
        let node = world.members[&1].node().filter(|node| node.is_ready());
        let has_write = node.is_some_and(|node| has_write(&node.applier, number));
        assert!(has_write, "damage {damage}{}", world.describe());
    }
}

#[test]
fn majority_deposes_a_leader_that_a_rollback_has_elected_without_its_commits() {
    let (mut world, leader) = running_cluster();
    let others: Vec<u64> = world.member_ids().into_iter().filter(|id| *id != leader).collect();
    let (lagging, rolled_back) = (others[0], others[1]);
    let (old_term, old_commit) = {
        let raft = world.process(lagging).server.node().raft();
        (raft.term(), raft.commit_index())
    };
    keep_stopped(&mut world, lagging);
    let old = world.members[&rolled_back].image(&mut Random::new(0));
    let last = (0..3).map(|_| write(&mut world, leader)).last().expect("three writes");
    world.checkpoint_all();
    [leader, rolled_back].into_iter().for_each(|id| keep_stopped(&mut world, id));
    let current = world.members[&rolled_back].image(&mut Random::new(0));
    world.member(rolled_back).load(old);
    others.iter().for_each(|id| start(&mut world, *id));
    // The lagging member gets an entry of a later term, and so wins every election.
    let has_entry = |world: &World| {
        let raft = world.members[&lagging].node().map(|node| node.raft());
        raft.is_some_and(|it| it.term_at(it.persisted_index()) > Some(old_term))
    };
    while !has_entry(&world) {
        assert!(world.now_us < 60_000_000, "there is no election");
        world.run_until(world.now_us + 50);
    }
    assert!(world.process(lagging).server.node().raft().commit_index() <= old_commit);
    others.iter().for_each(|id| keep_stopped(&mut world, *id));
    world.member(rolled_back).load(current);
    others.iter().for_each(|id| start(&mut world, *id));
    world.run_until_passed(10_000_000, |world| {
        (world.leading_host() == Some(lagging)).then_some(()).ok_or(world.describe())
    });
    start(&mut world, leader);
    world.run_until(world.now_us + 30_000_000);
    for (id, node) in world.nodes() {
        let is_alarmed = !node.applier.alarms.get(SPLIT_ALARM).alarms.is_empty();
        assert!(is_alarmed && has_write(&node.applier, last), "host {id}{}", world.describe());
    }
}

#[test]
fn member_that_was_removed_while_it_was_down_shows_its_commits_before_it_exits() {
    let mut world = empty_cluster_with(3, false, Some(true));
    world.run_until(5_000_000);
    let leader = world.leading_host().expect("a leader");
    let others: Vec<u64> = world.member_ids().into_iter().filter(|id| *id != leader).collect();
    let (lagging, rolled_back) = (others[0], others[1]);
    keep_stopped(&mut world, lagging);
    let image = world.members[&rolled_back].image(&mut Random::new(0));
    (0..3).for_each(|_| _ = write(&mut world, leader));
    world.checkpoint_all();
    [leader, rolled_back].into_iter().for_each(|id| keep_stopped(&mut world, id));
    world.member(rolled_back).load(image);
    others.iter().for_each(|id| start(&mut world, *id));
    world.run_until(world.now_us + 10_000_000);
    let successor = world.leading_host().expect("a leader");
    world.life.injected.unwanted.insert(leader);
    let node = world.process(successor).server.node_mut();
    node.propose_change(Change::Remove(leader)).expect("it is down");
    world.run_until(world.now_us + 2_000_000);
    start(&mut world, leader);
    world.run_until(world.now_us + 10_000_000);
    assert!(world.members.get(&leader).is_none(), "{}", world.describe());
    let left = world.life.shelved.last().expect("its directory");
    assert!(!left.files.contains_key(&File::Joining), "a new member could not use it");
    let alarms = world.process(successor).server.node().applier.alarms.get(SPLIT_ALARM).alarms;
    assert_eq!(alarms.len(), 1);
}

#[test]
fn member_that_has_resumed_withdraws_its_request_to_join() {
    let (mut world, leader) = running_cluster();
    (0..20).for_each(|_| _ = write(&mut world, leader));
    let others: Vec<u64> = world.member_ids().into_iter().filter(|id| *id != leader).collect();
    others.iter().for_each(|id| keep_stopped(&mut world, *id));
    let (id, member_id) = (others[0], world.members[&others[0]].facts.id);
    world.doubt(member_id);
    for damage in 0..20 {
        world.member(id).log_disk.rot(&mut Random::new(damage), false);
    }
    start(&mut world, id);
    world.run_until(world.now_us + 1_000_000);
    assert!(world.members[&id].files.contains_key(&File::Joining), "{}", world.describe());
    world.member(id).log_disk.end_passing_errors();
    world.run_until(world.now_us + 15_000_000);
    let host = &world.members[&id];
    assert!(host.facts.id == member_id && host.node().is_some(), "{}", world.describe());
    assert!(!host.files.contains_key(&File::Joining));
}

#[test]
fn alarm_for_a_member_that_is_not_removed_after_all_names_its_remedy() {
    let _reading = log::read();
    let (mut world, leader) = running_cluster();
    (0..20).for_each(|_| _ = write(&mut world, leader));
    world.checkpoint_all();
    let others: Vec<u64> = world.member_ids().into_iter().filter(|id| *id != leader).collect();
    let (copy, witness) = (others[0], others[1]);
    for &id in &others {
        keep_stopped(&mut world, id);
        world.life.injected.doubtful.insert(world.members[&id].facts.id);
    }
    for damage in 0..20 {
        world.member(copy).store_disk.rot(&mut Random::new(damage), true);
        world.member(witness).log_disk.rot(&mut Random::new(damage), false);
    }
    // One member gets the leader's store. Only the other could confirm that, but it asks for its replacement.
    world.doubt(world.members[&copy].facts.id);
    start(&mut world, copy);
    world.run_until(world.now_us + 20_000_000);
    world.doubt(world.members[&witness].facts.id);
    start(&mut world, witness);
    let is_named = |id| log::last_remedy_us(id, "could have confirmed a copied store").is_some();
    let deadline_us = world.now_us + 120_000_000;
    while !is_named(leader) && !is_named(copy) {
        assert!(world.now_us < deadline_us, "{}", world.describe());
        world.run_until(world.now_us + 20);
    }
    // The removal is lost with the leader's unwritten entries.
    let ids = world.member_ids();
    ids.iter().for_each(|id| isolate(&mut world, *id));
    ids.iter().for_each(|id| _ = world.crash(*id));
    keep_stopped(&mut world, witness);
    world.member(witness).log_disk.end_passing_errors();
    start(&mut world, witness);
    world.net.cut.clear();
    assert!(world.expect_recovery());
    world.attend();
    let has_stayed = world.counts.contains_key("looks at a member that stayed after its alarm");
    assert!(has_stayed, "{}", world.describe());
}

/// Another member's fault must not excuse members that never read their sound logs again.
#[cfg(feature = "mutants")]
#[test]
fn mutants_are_not_excused_by_unrelated_faults() {
    let recovers = || {
        let (mut world, leader) = running_cluster();
        (0..20).for_each(|_| _ = write(&mut world, leader));
        let others: Vec<u64> = world.member_ids().into_iter().filter(|id| *id != leader).collect();
        others.iter().for_each(|id| keep_stopped(&mut world, *id));
        for &id in &others {
            world.doubt(world.members[&id].facts.id);
            for damage in 0..20 {
                world.member(id).log_disk.rot(&mut Random::new(damage), false);
            }
            start(&mut world, id);
        }
        world.run_until(world.now_us + 1_000_000);
        others.iter().for_each(|id| world.member(*id).log_disk.end_passing_errors());
        (world.life.injected.may_be_stopped, world.life.injected.may_have_forked) = (true, true);
        world.expect_recovery()
    };
    assert!(recovers());
    internals::set_old_rules(&[internals::OldRule::LogNeverReadAgain]);
    let panic = std::panic::catch_unwind(recovers).expect_err("the run fails");
    internals::set_old_rules(&[]);
    let text = panic.downcast_ref::<String>().expect("a message");
    assert!(text.contains("the cluster does not recover"), "{text}");
}

#[test]
fn suspended_member_with_a_damaged_list_of_peers_still_knows_its_history() {
    let (mut world, leader) = running_cluster();
    (0..20).for_each(|_| _ = write(&mut world, leader));
    world.checkpoint_all();
    world.member_ids().into_iter().for_each(|id| keep_stopped(&mut world, id));
    let member_id = world.members[&leader].facts.id;
    world.life.injected.lost.insert(member_id);
    for damage in 0..20 {
        world.member(leader).log_disk.rot(&mut Random::new(damage), true);
    }
    world.member(leader).files.get_mut(&File::Peers).expect("its peers")[0] ^= 1;
    start(&mut world, leader);
    world.run_until(world.now_us + 1_000_000);
    let request = world.members[&leader].waiting.as_ref().expect("it is suspended").1.request();
    let former = request.report.waiting().and_then(|it| it.former).expect("its old IDs");
    assert!(former.id == member_id && former.history != 0, "{former:?}");
}

#[test]
fn second_cluster_at_a_members_address_raises_the_alarm_although_dns_hides_it() {
    let (mut world, _) = running_cluster();
    world.member_ids().into_iter().for_each(|id| keep_stopped(&mut world, id));
    world.life.injected.may_have_forked = true;
    world.lose_volume(1);
    (world.member(1).size, world.member(1).knows_only_itself) = (1, true);
    world.dns.push((world.now_us, [2, 3].map(|id| world.members[&id].address).into()));
    start(&mut world, 1);
    world.run_until(world.now_us + 5_000_000);
    assert!(world.members[&1].node().is_some(), "{}", world.describe());
    [2, 3].into_iter().for_each(|id| start(&mut world, id));
    world.run_until(world.now_us + 10_000_000);
    for (id, node) in world.nodes() {
        let is_alarmed = !node.applier.alarms.get(SPLIT_ALARM).alarms.is_empty();
        assert!(is_alarmed, "host {id}{}", world.describe());
    }
}

#[test]
fn member_is_suspended_while_its_record_of_starts_is_damaged() {
    let mut world = empty_cluster_with(3, false, None);
    world.run_until(5_000_000);
    keep_stopped(&mut world, 1);
    world.doubt(1);
    for is_damaged in [true, false] {
        world.member(1).files.get_mut(&File::Starts).expect("its starts")[3] ^= 1;
        start(&mut world, 1);
        world.run_until(world.now_us + 5_000_000);
        assert_eq!(world.members[&1].waiting.is_some(), is_damaged, "{}", world.describe());
    }
}

#[test]
fn member_is_suspended_if_its_record_of_starts_is_deleted() {
    let mut world = empty_cluster_with(3, false, None);
    world.run_until(5_000_000);
    world.checkpoint_all();
    keep_stopped(&mut world, 1);
    world.doubt(1);
    world.member(1).files.remove(&File::Starts);
    start(&mut world, 1);
    world.run_until(world.now_us + 5_000_000);
    assert!(world.members[&1].waiting.is_some(), "{}", world.describe());
}
