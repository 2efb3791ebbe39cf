//! Leases in a cluster: renewals through followers, and leader changes.

use super::cluster::Net;
use super::*;
use crate::apply::envelope::Kind;
use crate::lease::LeaseId;
use crate::proto::etcdserverpb::LeaseGrantRequest;

pub(super) fn grant(net: &mut Net, at: u64, lease: i64, ttl: i64) {
    let request = LeaseGrantRequest { id: lease, ttl };
    let id = net.node(at).propose(Kind::LeaseGrant, &request.encode_to_vec()).unwrap();
    net.until("a lease", |net| net.outcome(at, id).is_some_and(|result| result.is_ok()));
}

pub(super) fn lease_response(net: &mut Net, at: u64, number: u64) -> LeaseResponse {
    let mut found = None;
    net.until("a lease response", |net| {
        let answers = &net.fixture(at).output.lease_answers;
        found = answers
            .iter()
            .find(|(asked, _)| *asked == number)
            .map(|(_, lease_response)| *lease_response);
        found.is_some()
    });
    found.expect("found before")
}

#[test]
fn lease_survives_a_leader_change_and_then_expires() {
    let mut net = Net::of(3);
    let leader = net.leader();
    let follower = net.follower();
    grant(&mut net, follower, 77, 5);
    net.run(4_000);
    net.stop(leader);
    // The next leader does not know when the lease was renewed, so the full TTL counts from its election.
    let next = net.leader();
    net.run(4_500);
    let asked = net.node(next).lease_time_to_live(LeaseId(77));
    let LeaseResponse::TimeToLive { granted_s, remaining_s } =
        lease_response(&mut net, next, asked)
    else {
        panic!("another answer")
    };
    assert!(granted_s == 5 && remaining_s <= 1, "{granted_s} {remaining_s}");
    net.run(2_500);
    assert!(!net.node(next).applier.lessor.contains(LeaseId(77)));
}

#[test]
fn follower_forwards_lease_keep_alive_and_time_to_live_to_the_leader() {
    let mut net = Net::of(3);
    net.leader();
    let follower = net.follower();
    grant(&mut net, follower, 77, 5);
    for _ in 0..10 {
        net.run(2_000);
        let asked = net.node(follower).renew_lease(LeaseId(77));
        assert_eq!(lease_response(&mut net, follower, asked), LeaseResponse::Renewed { ttl_s: 5 });
        let asked = net.node(follower).lease_time_to_live(LeaseId(77));
        let LeaseResponse::TimeToLive { granted_s: 5, remaining_s } =
            lease_response(&mut net, follower, asked)
        else {
            panic!("another answer")
        };
        assert!(remaining_s >= 4);
    }
    net.run(6_000);
    let asked = net.node(follower).renew_lease(LeaseId(77));
    assert_eq!(lease_response(&mut net, follower, asked), LeaseResponse::Renewed { ttl_s: 0 });
    let asked = net.node(follower).lease_time_to_live(LeaseId(77));
    let none = LeaseResponse::TimeToLive { granted_s: -1, remaining_s: -1 };
    assert_eq!(lease_response(&mut net, follower, asked), none);
}

#[test]
fn partitioned_leader_does_not_renew_leases() {
    let mut net = Net::of(3);
    let leader = net.leader();
    grant(&mut net, leader, 77, 5);
    net.isolate(leader);
    let asked = net.node(leader).renew_lease(LeaseId(77));
    assert_eq!(lease_response(&mut net, leader, asked), LeaseResponse::Lost);
}
