//! Leader failure: how fast a new leader is elected, and what happens to the requests in flight.

use prost::Message;

use super::cluster::Net;
use crate::apply::envelope::{self, Kind};
use crate::lease::LeaseId;
use crate::node::PeerMessage;
use crate::proto::etcdserverpb::LeaseGrantRequest;
use crate::raft::{EntryKind, NodeId, Term};

fn revision(net: &mut Net, id: u64) -> i64 {
    net.node(id).applier.mvcc.current_revision()
}

#[test]
fn write_applies_exactly_once_if_the_leader_crashes() {
    for steps in 0..8 {
        let (mut net, leader, follower) = Net::with_value("k", "old");
        let before = revision(&mut net, follower);
        let id = net.put(follower, "k", "new");
        (0..steps).for_each(|_| net.step());
        net.stop(leader);
        net.until("the outcome", |net| net.outcome(follower, id).is_some_and(|r| r.is_ok()));
        net.start(leader);
        net.run(8_000);
        assert_eq!(revision(&mut net, leader), before + 1, "after {steps} steps");
    }
}

#[test]
fn write_is_not_retried_if_a_received_snapshot_may_contain_it() {
    let (mut net, leader, follower) = Net::with_value("k", "old");
    net.members.iter_mut().for_each(|fixture| fixture.reads_log = false);
    let third = 6 - leader - follower;
    net.put(follower, "k", "new");
    net.step();
    net.isolate(follower);
    net.node(leader).transfer_leadership(NodeId(third)).unwrap();
    net.until("another leader", |net| net.find_leader() == Some(third));
    (0..20).for_each(|_| {
        (0..50).for_each(|_| _ = net.put(third, "k", "newer"));
        net.run(50);
    });
    net.heal();
    net.until("a snapshot", |net| net.node(follower).snapshot_counts().received == 1);
    assert_eq!(net.node(follower).pending_proposals(), 1);
    net.run(8_000);
    assert_eq!(net.fixture(follower).get("k", 0).as_deref(), Some("newer"));
}

fn report_crash(net: &mut Net, to: u64, of: u64) {
    let now_ms = net.node(to).now_ms();
    net.node(to).has_ended(NodeId(of), now_ms);
}

/// In this test, each message and each WAL write takes 10 ms, and the election timeout is 1,000 ms. A new leader must
/// be elected within 700 ms after the members are told of the crash.
#[test]
fn crashed_leader_is_replaced_before_the_election_timeout() {
    for (count, apart_ms) in [3, 5].into_iter().flat_map(|n| [0, 10, 20, 30].map(|ms| (n, ms))) {
        let mut net = Net::of(count);
        let leader = net.leader();
        net.run(500);
        net.stop(leader);
        // Notify the members in reverse order, so that their campaigns collide.
        for id in (1..=count).rev().filter(|id| *id != leader) {
            report_crash(&mut net, id, leader);
            net.run(apart_ms);
        }
        net.run(700);
        assert!(net.find_leader().is_some(), "{count} members, told {apart_ms} ms apart");
    }
}

#[test]
fn follower_that_wrongly_believes_the_leader_crashed_causes_no_election() {
    let (mut net, leader, follower) = Net::with_value("k", "v");
    let term = net.node(leader).raft().term();
    for round in 0..100 {
        report_crash(&mut net, follower, leader);
        net.run(round % 20 * 10);
    }
    net.put_now(follower, "k", "new");
    assert_eq!((net.leader(), net.node(follower).raft().term()), (leader, term));
}

/// Isolates the leader, and makes the others elect a new one immediately.
fn depose(net: &mut Net, leader: u64) {
    net.isolate(leader);
    (1..=3).filter(|id| *id != leader).for_each(|id| report_crash(net, id, leader));
    net.until("another leader", |net| net.find_leader().is_some_and(|found| found != leader));
    net.heal();
}

#[test]
fn write_at_a_deposed_leader_applies_exactly_once() {
    for steps in 0..4 {
        let (mut net, leader, _) = Net::with_value("k", "old");
        let before = revision(&mut net, leader);
        let id = net.put(leader, "k", "new");
        (0..steps).for_each(|_| net.step());
        depose(&mut net, leader);
        net.until("the outcome", |net| {
            assert!(net.node(leader).expects_leader());
            net.outcome(leader, id).is_some_and(|result| result.is_ok())
        });
        net.run(8_000);
        assert_eq!(revision(&mut net, leader), before + 1, "after {steps} steps");
    }
}

#[test]
fn deposed_leader_does_not_forward_its_revocation_of_an_expired_lease() {
    let (mut net, leader, _) = Net::with_value("k", "v");
    let grant = LeaseGrantRequest { id: 1, ttl: 2 };
    net.node(leader).propose(Kind::LeaseGrant, &grant.encode_to_vec()).unwrap();
    net.run(1_900);
    net.isolate(leader);
    net.until("the expiry", |net| net.node(leader).expired_leases() == 1);
    depose(&mut net, leader);
    net.run(1_000);
    assert!(net.node(leader).applier.lessor.contains(LeaseId(1)), "the successor has extended it");
}

#[test]
fn write_resent_after_a_reconnect_applies_exactly_once() {
    for (steps, restarts) in (0..4).flat_map(|steps| [(steps, false), (steps, true)]) {
        let (mut net, leader, follower) = Net::with_value("k", "old");
        let before = revision(&mut net, follower);
        let id = net.put(follower, "k", "new");
        (0..steps).for_each(|_| net.step());
        net.isolate(follower);
        net.run(150);
        if restarts {
            net.stop(leader);
            net.start(leader);
        }
        net.heal();
        net.node(follower).resend_proposals(NodeId(leader));
        net.until("the outcome", |net| net.outcome(follower, id).is_some_and(|r| r.is_ok()));
        net.run(8_000);
        assert_eq!(revision(&mut net, follower), before + 1, "after {steps} steps, {restarts}");
    }
}

#[test]
fn abandoned_large_write_does_not_block_other_large_writes() {
    let (mut net, leader, follower) = Net::with_value("k", "v");
    net.isolate(follower);
    let id = net.put(follower, "k", &"v".repeat(1_000_000));
    net.run(300);
    net.node(follower).abandon_proposals([id].into_iter());
    net.heal();
    net.node(follower).resend_proposals(NodeId(leader));
    net.run(1_000);
    assert!(net.node(follower).has_room_for(500_000));
}

#[test]
fn cancelling_a_local_proposal_does_not_drop_proposals_relayed_for_etcd() {
    let (mut net, leader, follower) = Net::with_value("k", "v");
    let etcd = (1..=3).find(|id| ![leader, follower].contains(id)).unwrap();
    let own = net.put(follower, "k", "abandoned");
    // Proposals of etcd members have no term.
    let (kind, entry) = (EntryKind::Normal, envelope::wrap(77, Kind::Alarm, &[]).into());
    let relayed = PeerMessage::Propose { id: 77, attempt: 1, term: Term(0), kind, entry };
    let node = net.node(follower);
    let (now_ms, mut sent) = (node.now_ms, Vec::new());
    node.receive(NodeId(etcd), relayed, now_ms);
    node.abandon_proposals([own].into_iter());
    node.begin_turn(now_ms, &mut sent);
    let proposals = sent.iter().filter_map(|(to, message)| match message {
        PeerMessage::Propose { id, .. } => Some((to.0, *id)),
        _ => None,
    });
    assert_eq!(proposals.collect::<Vec<_>>(), [(leader, 77)]);
}

#[test]
fn slow_start_does_not_count_as_time_without_a_leader() {
    let mut net = Net::of(3);
    let fixture = net.fixture(1);
    for is_leaderless in [false, true] {
        fixture.now_ms += 5_000;
        fixture.turn();
        assert_eq!(fixture.node().is_leaderless(), is_leaderless);
    }
}
