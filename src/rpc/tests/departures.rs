//! Clients that leave many calls, watchers or leases behind.

use super::fixture::Fixture;
use super::flood::{Flood, GRANT, PUT, RANGE, TXN, get, op, put};
use super::floods::with_stalled_checkpoint;
use super::greedy_streams::{WATCH, create};
use crate::lease::LeaseId;
use crate::node::Node;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, RangeRequest, TxnRequest,
    WatchCreateRequest, WatchRequest,
};

#[test]
fn reads_go_on_while_the_range_watchers_of_a_closed_connection_are_cancelled() {
    let mut flood = Flood::new(2);
    let stream = flood.stream(0, WATCH);
    let create =
        WatchCreateRequest { key: "b".into(), range_end: "d".into(), ..Default::default() };
    flood.repeat(
        stream,
        &WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) },
        20_000,
    );
    flood.expect_turns_until(|it| it.watchers() == 20_000);
    flood.fixture.server.disconnect(flood.peers[0].id);
    for _ in 0..5 {
        assert_eq!(flood.time(1, RANGE, &RangeRequest { serializable: true, ..get("a") }), 1);
    }
    assert!((15_000..20_000).contains(&flood.watchers()), "{}", flood.watchers());
    flood.expect_turns_until(|it| it.watchers() == 0);
}

#[test]
fn calls_of_a_closed_connection_do_not_wait_for_the_watchers_of_another() {
    let mut flood = Flood::new(2);
    let stream = flood.stream(0, WATCH);
    flood.repeat(stream, &create("b".into()), 50_000);
    for _ in 0..40 {
        let stream = flood.stream(1, WATCH);
        flood.repeat(stream, &create("b".into()), 1);
    }
    flood.expect_turns_until(|it| it.watchers() == 50_040);
    (0..2).for_each(|at| flood.fixture.server.disconnect(flood.peers[at].id));
    flood.turn();
    assert_eq!(streams(&flood.fixture), 0);
    assert!(flood.watchers() > 30_000, "{}", flood.watchers());
}

/// Opens 2,000 streams with one watcher each on every connection.
fn with_many_streams(connections: usize, headers: &[(&[u8], &[u8])]) -> Flood {
    let mut flood = Flood::new(connections);
    for nth in 0..2_000 * connections {
        let at = nth % connections;
        let stream = flood.peers[at].open(&mut flood.fixture, WATCH, headers);
        flood.repeat((at, stream), &create("b".into()), 1);
        if nth % 200 == 0 {
            flood.turn();
        }
    }
    flood.expect_turns_until(|it| it.watchers() == 2_000 * connections);
    flood
}

fn streams(fixture: &Fixture) -> usize {
    fixture.server.core.watch.revocations.stream_count()
}

#[test]
fn streams_of_closed_connections_are_released_over_several_turns() {
    let mut flood = with_many_streams(6, &[]);
    (0..5).for_each(|at| flood.fixture.server.disconnect(flood.peers[at].id));
    assert!(streams(&flood.fixture) > 10_000, "{}", streams(&flood.fixture));
    // The watchers that wait for their release get no event.
    flood.time(5, PUT, &put("b", vec![]));
    let Flood { fixture, .. } = &flood;
    assert_eq!(fixture.server.next_deadline(fixture.now_ms), fixture.now_ms);
    flood.expect_turns_until(|it| it.watchers() == 2_000 && streams(&it.fixture) == 2_000);
    let events = flood.peers[5]
        .answers
        .keys()
        .map(|it| flood.responses((5, *it)).iter().map(|it| it.events.len()).sum::<usize>());
    assert_eq!(events.sum::<usize>(), 2_000);
}

#[test]
fn streams_that_need_a_leader_end_over_several_turns() {
    let Flood { mut fixture, .. } = with_many_streams(2, &[(b"hasleader", b"true")]);
    let mut left = Vec::new();
    while streams(&fixture) > 0 && left.len() < 20 {
        fixture.server.end_streams_without_leader();
        fixture.server.core.release_ended();
        left.push(streams(&fixture));
    }
    assert!(left[0] > 2_000 && left.last() == Some(&0), "{left:?}");
}

const LEASES: u64 = 200;

/// Grants leases with 128 keys each, and lets them expire together.
fn expire_many_leases(flood: &mut Flood) {
    for lease in 1..=LEASES as i64 {
        flood.time(0, GRANT, &LeaseGrantRequest { id: lease, ttl: 1_000 });
        let nth = |n| {
            op(Request::RequestPut(PutRequest { lease, ..put(&format!("{n}/{lease}"), vec![]) }))
        };
        flood.time(
            0,
            TXN,
            &TxnRequest { success: (0..128).map(nth).collect(), ..Default::default() },
        );
    }
    flood.fixture.now_ms += 1_000_000;
    flood.expect_turns_until(|it| it.fixture.server.node().expired_leases() > 0);
}

fn leases(flood: &Flood) -> u64 {
    flood.fixture.server.node().applier.lessor.len() as u64
}

#[test]
fn writes_pass_the_revocations_of_leases_that_expire_together() {
    let mut flood = Flood::new(1);
    expire_many_leases(&mut flood);
    flood.time(0, PUT, &put("a", vec![]));
    assert!(leases(&flood) > LEASES / 2, "{}", leases(&flood));
    flood.expect_turns_until(|it| leases(it) == 0);
    assert_eq!(flood.fixture.server.node().expired_leases(), LEASES);
}

#[test]
fn lease_with_few_keys_or_a_waiting_renewal_is_revoked_before_many_large_ones() {
    let mut flood = Flood::new(1);
    let small = LEASES as i64 + 1;
    // The others are granted within a second, and so expire before it.
    flood.time(0, GRANT, &LeaseGrantRequest { id: small, ttl: 1_005 });
    expire_many_leases(&mut flood);
    let stream = flood.stream(0, "/etcdserverpb.Lease/LeaseKeepAlive");
    flood.repeat(stream, &LeaseKeepAliveRequest { id: LEASES as i64 }, 1);
    flood.fixture.now_ms += 5_000;
    let is_gone = |it: &Flood, id| !it.fixture.server.node().applier.lessor.contains(LeaseId(id));
    flood.expect_turns_until(|it| is_gone(it, small) && is_gone(it, LEASES as i64));
    assert!(leases(&flood) > LEASES / 4, "{}", leases(&flood));
}

#[test]
fn lease_with_a_waiting_renewal_is_revoked_before_many_other_small_ones() {
    let mut flood = Flood::new(1);
    for id in 1..=30_000 {
        flood.call(0, GRANT, &LeaseGrantRequest { id, ttl: 1_000 });
        if id % 1_000 == 0 {
            flood.finish();
        }
    }
    flood.time(0, GRANT, &LeaseGrantRequest { id: -1, ttl: 1_005 });
    flood.fixture.now_ms += 1_010_000;
    let stream = flood.stream(0, "/etcdserverpb.Lease/LeaseKeepAlive");
    flood.repeat(stream, &LeaseKeepAliveRequest { id: -1 }, 3);
    flood.expect_turns_until(|it| !it.fixture.server.node().applier.lessor.contains(LeaseId(-1)));
    assert!(leases(&flood) > 20_000, "{}", leases(&flood));
    flood.expect_turns_until(|it| leases(it) == 0);
    assert_eq!(flood.fixture.server.node().expired_leases(), 30_001);
}

#[test]
fn leases_expire_slowly_while_a_checkpoint_is_behind() {
    let mut flood = with_stalled_checkpoint(Node::is_choked);
    expire_many_leases(&mut flood);
    assert!(flood.expect_turns_until(|it| leases(it) <= LEASES / 2) > 300);
    assert!(flood.fixture.server.node().is_choked());
}
