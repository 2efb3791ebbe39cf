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

#[test]
fn calls_without_a_lease_propose_their_long_keys_a_few_at_a_time() {
    let mut flood = Flood::new(2);
    for n in 0..400 {
        flood.call(0, LOCK, &LockRequest { name: format!("{n:03900}").into(), lease: 0 });
    }
    flood.expect_turns_until(|it| {
        let proposed = it.fixture.server.node().large_proposal_bytes();
        assert!(proposed < 5 << 20, "{proposed}");
        it.open.is_empty()
    });
}

#[test]
fn campaigns_with_large_values_wait_like_large_writes_while_the_log_is_slow() {
    let mut flood = held("l");
    let proposed = [0, 100].map(|first| {
        for n in first..first + 100 {
            let (name, value) = (format!("e{n}").into(), vec![b'v'; 15_000].into());
            let campaign = CampaignRequest { name, lease: 2, value };
            flood.call(0, "/v3electionpb.Election/Campaign", &campaign);
        }
        // The log is not written meanwhile.
        (0..1_100).for_each(|_| flood.fixture.turn());
        flood.fixture.server.node().pending_proposals()
    });
    assert_eq!(proposed, [100, 100]);
    flood.finish();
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
