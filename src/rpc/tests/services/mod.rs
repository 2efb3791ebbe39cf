//! A randomized test of all services on three members that crash, pause and are partitioned. Clients, some of them
//! slow, use puts, transactions, ranges, watches, leases, locks and elections, during compactions and leader changes.
//!
//! The invariants:
//! - A watcher receives each matching change once, in order, and in whole revisions.
//! - No two clients hold a lock or lead an election at once, and every waiter eventually succeeds.
//! - An observer only sees real leaders, and eventually the current one.
//! - A linearizable range includes all writes that were acknowledged before it was requested.
//! - Every call ends.
//!
//! `RINGD_SERVICES_SEEDS=1000 cargo test --release --lib rpc::tests::services` tries more.

mod abandoned;
mod checks;
mod client;
mod contender;
mod history;
mod load;
mod net;
mod watches;
mod world;

use std::collections::BTreeMap;

use prost::Message;

use client::{Client, StreamItem};
use net::{Net, STEP_MS};
use world::World;

use crate::proto::etcdserverpb::{
    CompactionRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest,
    RangeResponse, StatusRequest, StatusResponse,
};
use crate::proto::v3electionpb::CampaignRequest;
use crate::proto::v3lockpb::LockRequest;
use crate::raft::NodeId;

/// The default number of random seeds that the randomized test runs. `RINGD_SERVICES_SEEDS` overrides it.
const SEEDS: u64 = 12;

fn seeds() -> u64 {
    let wanted = std::env::var("RINGD_SERVICES_SEEDS").ok();
    wanted.and_then(|seeds| seeds.parse().ok()).unwrap_or(SEEDS)
}

#[test]
fn service_invariants_hold_under_random_faults() {
    for seed in 0..seeds() {
        if let Err(error) = World::new(seed).run() {
            panic!("seed {seed}: {error}");
        }
    }
}

/// Switches on a deliberate bug (a mutant) that cancels the wrong watcher, and checks that the randomized test detects
/// it. Run it with `cargo test --lib mutants`.
#[test]
fn randomized_test_detects_mutants_that_cancel_the_wrong_watcher() {
    use crate::mutants::{Mutant, set};
    set(Some(Mutant::CancelTakesSuccessor));
    let found = (0..10 * SEEDS).find_map(|seed| World::new(seed).run().err());
    set(None);
    assert!(found.is_some(), "the mutant that cancels other watchers is not found");
}

/// Starts a cluster of three ready members. Returns the cluster and the index of one follower.
fn follower() -> (Net, usize) {
    let mut net = Net::new(3);
    while !net.is_settled() {
        net.step();
    }
    let leader = net.leader().expect("they are settled");
    (net, (leader + 1) % 3)
}

fn run(net: &mut Net, ms: u64) {
    (0..ms / STEP_MS).for_each(|_| net.step());
}

#[test]
fn member_restarted_without_quorum_serves_serializable_reads() {
    let (mut net, follower) = follower();
    let leader = net.leader().expect("they are settled");
    let mut client = Client::new(leader, &mut net.machines[leader], net.now_ms);
    for key in ["k", "later"] {
        let put = PutRequest { key: key.into(), value: "v".into(), ..PutRequest::default() };
        client.call(&mut net.machines[leader].fixture, "/etcdserverpb.KV/Put", &put);
        run(&mut net, 300);
    }
    (0..3).for_each(|index| net.stop(index, if index == follower { 100 } else { 1_000_000 }));
    run(&mut net, 1_000);
    assert!(!net.machines[follower].fixture.server.is_ready(), "there may be a leader soon");
    run(&mut net, 3_000);
    assert!(net.machines[follower].fixture.server.is_ready());
    let mut client = Client::new(follower, &mut net.machines[follower], net.now_ms);
    let fixture = &mut net.machines[follower].fixture;
    let range = RangeRequest { key: "k".into(), serializable: true, ..RangeRequest::default() };
    let range = client.call(fixture, "/etcdserverpb.KV/Range", &range);
    let status = client.call(fixture, "/etcdserverpb.Maintenance/Status", &StatusRequest {});
    run(&mut net, 20);
    let heard: BTreeMap<u32, StreamItem> =
        client.hear(&mut net.machines[follower].fixture).into_iter().rev().collect();
    let StreamItem::Message(range) = &heard[&range] else { panic!("{heard:?}") };
    assert_eq!(RangeResponse::decode(range.clone()).unwrap().kvs[0].value, "v");
    let StreamItem::Message(status) = &heard[&status] else { panic!("{heard:?}") };
    assert_eq!(StatusResponse::decode(status.clone()).unwrap().errors, ["etcdserver: no leader"]);
}

#[test]
fn restarted_member_without_a_leader_is_not_ready_while_entries_arrive() {
    let (mut net, follower) = follower();
    run(&mut net, 300);
    (0..3).for_each(|index| net.stop(index, if index == follower { 100 } else { 1_000_000 }));
    run(&mut net, 200);
    for _ in 0..4 {
        net.machines[follower].fixture.server.node_mut().note_partial_message();
        run(&mut net, 4_000);
        assert!(!net.machines[follower].fixture.server.is_ready());
    }
    run(&mut net, 7_000);
    assert!(net.machines[follower].fixture.server.is_ready());
}

#[test]
fn member_that_cannot_reach_a_quorum_is_ready_without_a_leader() {
    let (mut net, follower) = follower();
    run(&mut net, 300);
    (0..3).for_each(|index| net.stop(index, if index == follower { 100 } else { 1_000_000 }));
    run(&mut net, 200);
    let server = &mut net.machines[follower].fixture.server;
    let mut others =
        (0..3).filter(|index| *index != follower).map(|index| NodeId(index as u64 + 1));
    server.node_mut().cannot_reach(others.next().unwrap());
    assert!(!server.is_ready(), "two of three can still have a leader");
    server.node_mut().cannot_reach(others.next().unwrap());
    assert!(server.is_ready());
}

#[test]
fn lock_and_election_waiters_survive_a_snapshot_install() {
    let (mut net, follower) = follower();
    let leader = net.leader().expect("they are settled");
    let mut has = Client::new(leader, &mut net.machines[leader], net.now_ms);
    let mut waits = Client::new(follower, &mut net.machines[follower], net.now_ms);
    let grant = |id| LeaseGrantRequest { id, ttl: 1_000 };
    let path = "/etcdserverpb.Lease/LeaseGrant";
    for lease in [1, 2] {
        has.call(&mut net.machines[leader].fixture, path, &grant(lease));
        run(&mut net, 100);
        let client = if lease == 1 { &mut has } else { &mut waits };
        let fixture = &mut net.machines[client.at].fixture;
        client.call(fixture, "/v3lockpb.Lock/Lock", &LockRequest { name: "l".into(), lease });
        let campaign = CampaignRequest { name: "e".into(), lease, value: "v".into() };
        client.call(fixture, "/v3electionpb.Election/Campaign", &campaign);
        run(&mut net, 200);
    }
    assert!(waits.hear(&mut net.machines[follower].fixture).is_empty());
    // The follower is paused while the others write more entries than their logs keep, and compact.
    net.pause(follower, 7_000);
    for n in 0..400 {
        let put = PutRequest { key: format!("k{n}").into(), ..PutRequest::default() };
        has.call(&mut net.machines[leader].fixture, "/etcdserverpb.KV/Put", &put);
        run(&mut net, 10);
    }
    let revision = net.machines[leader].fixture.server.node().applier.mvcc.current_revision();
    let compact = CompactionRequest { revision, physical: false };
    has.call(&mut net.machines[leader].fixture, "/etcdserverpb.KV/Compact", &compact);
    run(&mut net, 6_000);
    let node = net.machines[follower].fixture.server.node();
    assert_eq!(node.snapshot_counts().received, 1, "a snapshot was installed");
    assert!(waits.hear(&mut net.machines[follower].fixture).is_empty());
    let revoke = LeaseRevokeRequest { id: 1 };
    has.call(&mut net.machines[leader].fixture, "/etcdserverpb.Lease/LeaseRevoke", &revoke);
    run(&mut net, 500);
    let heard = waits.hear(&mut net.machines[follower].fixture);
    let messages = heard.iter().filter(|(_, what)| matches!(what, StreamItem::Message(_)));
    assert_eq!(messages.count(), 2, "the lock and the election: {heard:?}");
}
