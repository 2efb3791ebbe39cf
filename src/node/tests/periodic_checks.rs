//! A member's periodic checks: its quota, lease checkpoints, and the corruption check at startup.

use super::cluster::Net;
use super::leases::grant;
use super::levels::is_raised;
use super::*;
use crate::lease::LeaseId;
use crate::node::limits::HASH_REQUESTS_MAX;
use crate::proto::etcdserverpb::AlarmType;

#[test]
fn follower_over_its_own_quota_raises_nospace() {
    let mut net = Net::of(3);
    let leader = net.leader();
    let follower = net.follower();
    net.settle();
    let in_use = net.node(follower).applier.store.in_use_bytes();
    net.node(follower).options.quota_bytes = Some(in_use + (200 << 10));
    net.run(1_000);
    assert!(net.node(leader).applier.alarms.all().is_empty());
    for round in 0..40 {
        net.put(leader, &format!("k{round}"), &"x".repeat(10_000));
        net.run(50);
    }
    net.until("the alarm everywhere", |net| {
        (1..=3).all(|id| net.node(id).applier.alarms.raised_by(follower, AlarmType::Nospace))
    });
}

fn remaining_s(net: &mut Net, lease: i64) -> i64 {
    let leader = net.leader();
    let now_ms = net.fixture(leader).now_ms;
    net.node(leader).applier.lessor.remaining_s(LeaseId(lease), now_ms).expect("a lease")
}

#[test]
fn lease_checkpoints_preserve_the_remaining_ttl_across_a_leader_change() {
    let mut net = Net::of(3);
    let leader = net.leader();
    net.until("the level is raised", |net| is_raised(net));
    (1..=3).for_each(|id| net.node(id).checkpoint_leases_every(5_000));
    grant(&mut net, leader, 7, 60);
    grant(&mut net, leader, 8, 60);
    net.run(30_000);
    assert!(net.node(leader).applier.lessor.is_checkpointed(LeaseId(7)));
    // A renewed lease keeps its full TTL, even if the leader changes right after the renewal.
    let asked = net.node(leader).renew_lease(LeaseId(8));
    net.until("it is renewed", |net| {
        let answers = &net.fixture(leader).output.lease_answers;
        answers.contains(&(asked, LeaseResponse::Renewed { ttl_s: 60 }))
    });
    net.stop(leader);
    let next = net.leader();
    assert_ne!(next, leader);
    net.run(500);
    let (old, renewed) = (remaining_s(&mut net, 7), remaining_s(&mut net, 8));
    assert!((25..=40).contains(&old), "{old} s");
    assert!(renewed >= 58, "{renewed} s");
    net.start(leader);
    net.settle();
    net.common_digest();
}

#[test]
fn initial_corrupt_check_stops_a_diverged_member() {
    let (mut net, leader, follower) = Net::with_value("k", "right");
    for is_damaged in [false, true] {
        if is_damaged {
            let wrong = PutRequest { key: "k".into(), value: "wrong".into(), ..Default::default() };
            let Node { applier, .. } = net.node(follower);
            applier.mvcc.put(&mut applier.store, &wrong).unwrap();
            applier.commit().unwrap();
            net.put_now(leader, "k", "more");
            net.settle();
            let ticket = net.node(follower).start_defragment();
            net.until("it is on the disk", |net| net.node(follower).defragmented(ticket));
        }
        net.stop(follower);
        net.start(follower);
        net.node(follower).check_before_serving();
        // Hash requests that the member cannot serve yet must not block its own check.
        for context in 0..HASH_REQUESTS_MAX as u64 {
            net.node(follower).take_hash_request(NodeId(leader), context, i64::MAX);
        }
        assert!(!net.node(follower).permits_serving());
        // The follower is one revision ahead, so the others can respond only after another write.
        net.put(leader, "k", "again");
        net.until("it has compared", |net| net.node(follower).permits_serving());
        let reason = net.node(follower).stop_reason();
        assert_eq!(reason, is_damaged.then_some(StopReason::Inconsistent));
    }
}

#[test]
fn mixed_etcd_cluster_logs_only_the_first_lease_renewal_per_term() {
    let mut net = Net::of(3);
    // The isolated member keeps the cluster level down, as an etcd member does.
    net.isolate(3);
    let leader = net.leader();
    let now_ms = net.fixture(leader).now_ms;
    net.node(leader).checkpoint_leases();
    net.node(leader).receive(NodeId(3), PeerMessage::IsEtcd { release: (3, 7) }, now_ms);
    grant(&mut net, leader, 7, 60);
    net.run(1_000);
    let entries_for_a_renewal = |net: &mut Net| {
        let before = net.node(leader).applier.applied_index();
        let asked = net.node(leader).renew_lease(LeaseId(7));
        net.until("it is renewed", |net| {
            let answers = &net.fixture(leader).output.lease_answers;
            answers.contains(&(asked, LeaseResponse::Renewed { ttl_s: 60 }))
        });
        net.node(leader).applier.applied_index() - before
    };
    assert_eq!([(); 3].map(|()| entries_for_a_renewal(&mut net)), [1, 0, 0]);
}
