//! The later steps of lock and election calls wait in the scheduler.

use super::flood::{DELETE, Flood, GRANT};
use crate::proto::etcdserverpb::{DeleteRangeRequest, LeaseGrantRequest};
use crate::proto::v3electionpb::{CampaignRequest, LeaderRequest};
use crate::proto::v3lockpb::LockRequest;
use crate::rpc::limits::{STALL_TIMEOUT_MS, TURN_COST};

const LOCK: &str = "/v3lockpb.Lock/Lock";

/// Returns a server on which lease 1 holds the lock `name`. Lease 2 exists too.
fn held(name: &str) -> Flood {
    let mut flood = Flood::new(2);
    (1..=2).for_each(|id| _ = flood.time(0, GRANT, &LeaseGrantRequest { id, ttl: 1_000_000 }));
    flood.time(0, LOCK, &LockRequest { name: name.to_owned().into(), lease: 1 });
    flood
}

fn release(flood: &mut Flood, name: &str) {
    let key = format!("{name}/1").into();
    flood.call(1, DELETE, &DeleteRangeRequest { key, ..Default::default() });
}

/// Runs turns that other reads have used up before they begin.
fn pass_full_turns(flood: &mut Flood, turns: usize, step_ms: u64) {
    for _ in 0..turns {
        flood.fixture.now_ms += step_ms;
        flood.fixture.server.core.scheduler.charge(10 * TURN_COST);
        flood.turn();
    }
}

/// Runs turns until `is_done`, and returns the most bytes that large proposals had at a time.
fn most_proposed_bytes(flood: &mut Flood, is_done: impl Fn(&Flood) -> bool) -> usize {
    let most = std::cell::Cell::new(0);
    flood.expect_turns_until(|it| {
        most.update(|most| most.max(it.fixture.server.node().large_proposal_bytes()));
        is_done(it)
    });
    most.get()
}

#[test]
fn calls_without_a_lease_propose_their_long_keys_a_few_at_a_time() {
    let mut flood = Flood::new(2);
    for n in 0..400 {
        flood.call(0, LOCK, &LockRequest { name: format!("{n:03900}").into(), lease: 0 });
    }
    let most = most_proposed_bytes(&mut flood, |it| it.open.is_empty());
    assert!(most < 5 << 20, "{most}");
}

#[test]
fn campaigns_with_large_values_are_proposed_a_few_at_a_time() {
    let mut flood = held("l");
    for n in 0..800 {
        let (name, value) = (format!("e{n}").into(), vec![b'v'; 15_000].into());
        flood.call(
            n % 2,
            "/v3electionpb.Election/Campaign",
            &CampaignRequest { name, lease: 2, value },
        );
    }
    let most = most_proposed_bytes(&mut flood, |it| it.open.is_empty());
    assert!(most < 3 << 20, "{most}");
}

#[test]
fn calls_that_share_a_key_and_wake_together_make_no_long_turn_and_let_others_pass() {
    let mut flood = held("l");
    (0..4_000).for_each(|_| flood.call(0, LOCK, &LockRequest { name: "l".into(), lease: 2 }));
    (0..200).for_each(|_| flood.turn());
    release(&mut flood, "l");
    flood.expect_modest_client_passes(1);
    flood.finish();
}

#[test]
fn step_of_a_call_that_has_waited_for_long_has_a_time_limit_of_its_own() {
    let mut flood = held("l");
    flood.call(0, LOCK, &LockRequest { name: "l".into(), lease: 2 });
    (0..10).for_each(|_| flood.turn());
    flood.fixture.now_ms += 2 * STALL_TIMEOUT_MS;
    (0..10).for_each(|_| flood.turn());
    release(&mut flood, "l");
    pass_full_turns(&mut flood, 10, 100);
    assert_eq!(flood.open.len(), 1, "the search waits");
    flood.finish();
}

#[test]
fn observer_whose_search_waits_for_too_long_gets_an_error() {
    let mut flood = held("l");
    let (path, leader) = ("/v3electionpb.Election/Observe", LeaderRequest { name: "l".into() });
    let stream = flood.peers[0].call(&mut flood.fixture, path, &leader);
    (0..10).for_each(|_| flood.turn());
    release(&mut flood, "l");
    pass_full_turns(&mut flood, 10, 0);
    pass_full_turns(&mut flood, 1, STALL_TIMEOUT_MS);
    assert_eq!(flood.peers[0].status(stream), (Some("2"), "etcdserver: too many requests"));
    assert_eq!(flood.fixture.server.core.locks.count, 0);
}
