//! Cases that random runs reach only rarely. Unlike a pinned seed, a script still reaches its case after the timing changes.

use prost::Message;
use ringd::apply::envelope::Kind;
use ringd::internals::volume::File;
use ringd::internals::{self, SPLIT_ALARM};
use ringd::node::PeerMessage;
use ringd::raft::{self, Body, LogIndex, NodeId};

use crate::log;
use crate::params::Params;
use crate::random::Random;
use crate::runs::quiet_params;
use crate::world::{Event, World};

/// Returns a self-managed cluster of three without clients and faults, and the host of its leader.
fn running_cluster() -> (World, u64) {
    let mut params = Params { clients: 0, older: 0, ..quiet_params(100_000) };
    let plain = params.clone();
    params.add_forced_start(&mut Random::new(1));
    let life = params.life.map(|life| super::LifeParams { is_managed: true, ..life });
    let mut world = World::new(1, Params { life, ..plain });
    world.clients_stop = true;
    world.run_until(15_000_000);
    let leader = world.leading_host().expect("a leader");
    (world, leader)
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
        let propose = |world: &mut World| {
            let (number, put) = world.life.ledger.next_write();
            let node = world.process(leader).server.node_mut();
            node.propose(Kind::Put, &put.encode_to_vec()).expect("it leads");
            world.wake_member(leader);
            world.run_until(world.now_us + 200_000);
            number
        };
        propose(&mut world);
        isolate(&mut world, leader);
        let undecided = propose(&mut world);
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
    world.plan(world.now_us, id, Event::Start);
    world.run_until(world.now_us + 10_000_000);
    assert_eq!(alarms(&mut world), 1);
    assert!(log::last_remedy_us(id, "from before the restart").is_some());

    world.disarm(SPLIT_ALARM);
    world.run_until(world.now_us + 2_000_000);
    world.stop(id);
    world.plan(world.now_us, id, Event::Start);
    world.run_until(world.now_us + 10_000_000);
    assert_eq!(alarms(&mut world), 0, "it is raised only once");
}
