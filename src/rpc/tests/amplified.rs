//! Calls that take far more work or memory than their messages suggest.

use std::sync::Arc;

use super::fixture::{Fixture, frame};
use super::flood::{Flood, GRANT, PUT, RANGE, TXN, get, op, put};
use crate::auth::jwt::Jwt;
use crate::node::MemoryBudget;
use crate::proto::authpb::Permission;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleGetRequest, AuthRoleGrantPermissionRequest, AuthenticateRequest,
    Compare, LeaseGrantRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
};
use crate::proto::ringdpb::{HistoryRequest, TopRequest};
use crate::proto::v3electionpb::{CampaignRequest, LeaderRequest};
use crate::rpc::access::TokenKind;
use crate::rpc::limits;
use crate::rpc::scheduler::Class;

fn txn(success: Vec<RequestOp>) -> TxnRequest {
    TxnRequest { success, ..Default::default() }
}

fn list() -> RangeRequest {
    RangeRequest { range_end: "key0".into(), ..get("key/") }
}

fn put_and_read(read: RangeRequest) -> TxnRequest {
    txn(vec![op(Request::RequestPut(put("b", vec![1]))), op(Request::RequestRange(read))])
}

/// Reads a key 64,000 times.
fn nested_reads() -> TxnRequest {
    let nest = |request: Request| txn(vec![op(request); 40]);
    let inner = Request::RequestTxn(nest(Request::RequestRange(get("a"))));
    nest(Request::RequestTxn(nest(inner)))
}

#[test]
fn large_responses_of_a_burst_of_writes_do_not_hold_up_the_log() {
    for read in [get("key/0"), list(), RangeRequest { sort_order: 2, ..list() }] {
        let mut flood = Flood::new(2);
        flood.fill(1, 900_000);
        (0..300).for_each(|_| flood.call(0, TXN, &put_and_read(read.clone())));
        flood.expect_modest_client_passes(1);
        let held = flood.fixture.server.connections.large_responses.bytes();
        assert!((1..300 * 8_000).contains(&held), "{held}");
    }
}

#[test]
fn calls_wait_while_their_connection_has_too_many_unread_responses_of_writes() {
    let mut flood = Flood::new(2);
    flood.fill(2, 600_000);
    flood.fixture.server.set_memory_budget(MemoryBudget { limit_bytes: 1 << 30, used_bytes: 0 });
    let write = put_and_read(list());
    for _ in 0..60 {
        (0..100).for_each(|_| flood.call(0, TXN, &write));
        (0..3).for_each(|_| flood.turn());
    }
    let held = flood.fixture.server.connections.large_responses.bytes();
    assert!((15 << 20..18 << 20).contains(&held), "{held}");
    flood.expect_modest_client_passes(1);
}

#[test]
fn large_list_is_not_refused_because_other_clients_have_many_large_responses() {
    let mut flood = Flood::new(81);
    flood.fill(2, 600_000);
    let write = put_and_read(list());
    for n in 0..80 {
        (0..64).for_each(|_| flood.call(n, TXN, &write));
        (0..3).for_each(|_| flood.turn());
    }
    let count = |it: &Flood| it.fixture.server.core.scheduler.streams.large_ranges();
    flood.expect_turns_until(|it| count(it) >= limits::LARGE_RANGES_MAX);
    let before = count(&flood);
    flood.call(80, RANGE, &list());
    (0..3).for_each(|_| flood.turn());
    assert!(count(&flood) > before);
}

#[test]
fn transactions_of_many_operations_are_decoded_and_proposed_one_at_a_time() {
    let mut flood = Flood::new(2);
    (0..4).for_each(|_| flood.call(0, TXN, &nested_reads()));
    flood.expect_turns_until(|it| !it.fixture.server.core.proposals.is_empty());
    assert_eq!(flood.fixture.server.core.proposals.len(), 1);
    let Flood { mut fixture, mut peers, .. } = Flood::new(1);
    (0..4).for_each(|_| _ = peers[0].call(&mut fixture, TXN, &nested_reads()));
    for _ in 0..50 {
        fixture.now_ms += 1;
        fixture.turn();
    }
    assert_eq!(fixture.server.core.proposals.len(), 1, "also while the log is written");

    let invalid = txn(vec![RequestOp::default(); 5_000]);
    let Flood { mut fixture, mut peers, .. } = Flood::new(1);
    let streams = [(); 4].map(|()| peers[0].call(&mut fixture, TXN, &invalid));
    peers[0].take(&mut fixture);
    assert_eq!(peers[0].status(streams[0]).0, None);
    (0..3).for_each(|_| fixture.settle());
    peers[0].take(&mut fixture);
    assert_eq!(peers[0].status(streams[3]).1, "etcdserver: too many operations in txn request");
}

#[test]
fn decoded_operations_count_towards_the_input_of_a_turn() {
    let Flood { mut fixture, mut peers, .. } = Flood::new(1);
    let invalid = txn(vec![RequestOp::default(); 1_000]);
    let is_stopped = |_: &usize| {
        peers[0].call(&mut fixture, TXN, &invalid);
        !fixture.server.wants_read(peers[0].id)
    };
    assert!((0..100).find(is_stopped).is_some());
}

#[test]
fn calls_on_a_large_role_do_not_hold_up_the_log() {
    const PERMIT: &str = "/etcdserverpb.Auth/RoleGrantPermission";
    let grant = |n: usize| {
        let perm = Permission { key: format!("{n:1000}").into(), ..Default::default() };
        AuthRoleGrantPermissionRequest { name: "r".into(), perm: Some(perm) }
    };
    let mut flood = Flood::new(2);
    flood.time(0, "/etcdserverpb.Auth/RoleAdd", &AuthRoleAddRequest { name: "r".into() });
    (0..60).for_each(|n| _ = flood.time(0, PERMIT, &grant(n)));
    let before = flood.fixture.server.node().applier.store.cost();
    let get = AuthRoleGetRequest { role: "r".into() };
    flood.time(0, "/etcdserverpb.Auth/RoleGet", &get);
    assert!(flood.fixture.server.node().applier.store.cost() - before > 60_000);
    (0..1_000).for_each(|_| flood.call(0, PERMIT, &grant(0)));
    (0..1_000).for_each(|_| flood.call(0, "/etcdserverpb.Auth/RoleGet", &get));
    flood.expect_modest_client_passes(1);
}

#[test]
fn first_reads_of_a_large_role_count_with_its_size() {
    let mut flood = Flood::new(41);
    flood.time(0, "/etcdserverpb.Auth/RoleAdd", &AuthRoleAddRequest { name: "r".into() });
    let perm = Some(Permission { key: vec![1; 500_000].into(), ..Default::default() });
    let grant = AuthRoleGrantPermissionRequest { name: "r".into(), perm };
    flood.time(0, "/etcdserverpb.Auth/RoleGrantPermission", &grant);
    let get = AuthRoleGetRequest { role: "r".into() };
    (1..41).for_each(|at| flood.call(at, "/etcdserverpb.Auth/RoleGet", &get));
    let proposed = flood.fixture.server.core.proposals.len();
    assert!((1..=5).contains(&proposed), "{proposed}");
}

#[test]
fn first_lists_of_many_roles_count_with_their_size() {
    let mut flood = Flood::new(41);
    for n in 0..150 {
        flood.time(
            0,
            "/etcdserverpb.Auth/RoleAdd",
            &AuthRoleAddRequest { name: format!("{n:3500}") },
        );
    }
    (1..41).for_each(|at| flood.call(at, "/etcdserverpb.Auth/RoleList", &()));
    let proposed = flood.fixture.server.core.proposals.len();
    assert!((1..=5).contains(&proposed), "{proposed}");
}

#[test]
fn observers_are_refused_before_long_keys_fill_the_memory() {
    let observe = LeaderRequest { name: "key".into() };
    let start = |key: &str| {
        let mut flood = Flood::new(2);
        flood.time(0, PUT, &put(key, vec![1]));
        let budget = MemoryBudget { limit_bytes: 10_000_000, used_bytes: 6_000_000 };
        flood.fixture.server.set_memory_budget(budget);
        let Flood { mut fixture, mut peers, .. } = flood;
        for _ in 0..100 {
            peers[1].call(&mut fixture, "/v3electionpb.Election/Observe", &observe);
        }
        (0..20).for_each(|_| fixture.turn());
        fixture.server.core.locks.count
    };
    assert_eq!(start("key/1"), 100);
    let count = start(&format!("key/{:20000}", ""));
    assert!((20..26).contains(&count), "{count}");
}

#[test]
fn burst_of_campaigns_of_a_large_leader_makes_no_long_turn() {
    let mut flood = Flood::new(1);
    flood.time(0, GRANT, &LeaseGrantRequest { id: 1, ttl: 1_000 });
    let campaign = CampaignRequest { name: "key".into(), lease: 1, value: vec![1; 900_000].into() };
    flood.time(0, "/v3electionpb.Election/Campaign", &campaign);
    let again = CampaignRequest { value: "new".into(), ..campaign };
    (0..600).for_each(|_| flood.call(0, "/v3electionpb.Election/Campaign", &again));
    flood.finish();
}

#[test]
fn connection_is_not_read_while_its_large_reads_wait_for_their_read_index() {
    let long = RangeRequest { key: vec![1; 500_000].into(), ..Default::default() };
    let batch = txn(vec![op(Request::RequestRange(get("a"))); 127]);
    let login = AuthenticateRequest { name: "a".into(), password: "a".repeat(500_000) };
    for kind in 0..3 {
        let Flood { mut fixture, mut peers, .. } = Flood::new(2);
        fixture.server.set_memory_budget(MemoryBudget { limit_bytes: 128 << 20, used_bytes: 0 });
        let ids = [peers[0].id, peers[1].id];
        let is_read = |fixture: &mut Fixture| {
            ids.map(|id| fixture.server.connections.get(id).unwrap().wants_read())
        };
        peers[1].call(&mut fixture, TXN, &batch);
        let is_stopped = |_: &usize| {
            match kind {
                0 => peers[0].call(&mut fixture, RANGE, &long),
                1 => peers[0].call(&mut fixture, TXN, &batch),
                _ => peers[0].call(&mut fixture, "/etcdserverpb.Auth/Authenticate", &login),
            };
            is_read(&mut fixture) == [false, true]
        };
        assert!((0..[12, 300, 12][kind]).find(is_stopped).is_some(), "{kind}");
        (0..10).for_each(|_| fixture.settle());
        assert_eq!(is_read(&mut fixture), [true; 2]);
        assert_eq!(fixture.server.connections.kept_requests.bytes(), 0);
    }
}

#[test]
fn range_streams_with_long_keys_are_refused_before_they_fill_the_memory() {
    let Flood { mut fixture, mut peers, .. } = Flood::new(1);
    fixture
        .server
        .set_memory_budget(MemoryBudget { limit_bytes: 10_000_000, used_bytes: 6_000_000 });
    let long = RangeRequest { key: vec![1; 100_000].into(), ..Default::default() };
    let streams =
        [(); 8].map(|()| peers[0].call(&mut fixture, "/etcdserverpb.KV/RangeStream", &long));
    peers[0].take(&mut fixture);
    let is_refused = |stream: &&u32| peers[0].status(**stream).1 == "etcdserver: too many requests";
    assert_eq!(streams.iter().filter(is_refused).count(), 4);
}

/// The first `holders` connections each send a transaction whose response takes tens of megabytes.
fn with_holders(holders: usize, others: usize) -> Flood {
    let mut flood = Flood::new(holders + others);
    flood.time(0, PUT, &put("a", vec![1; 1_000]));
    flood.fixture.server.set_memory_budget(MemoryBudget { limit_bytes: 1 << 30, used_bytes: 0 });
    (0..holders).for_each(|n| flood.call(n, TXN, &nested_reads()));
    flood
}

/// Lets `ms` pass, in which no client reads. Returns the number of large responses.
fn pass(Flood { fixture, .. }: &mut Flood, ms: u64) -> usize {
    for _ in 0..ms / 10 {
        fixture.now_ms += 9;
        fixture.turn();
        fixture.finish_log_write();
    }
    fixture.server.core.scheduler.streams.large_ranges()
}

/// A transaction with `width` times `width` empty ones.
fn nested_nothing(width: usize) -> TxnRequest {
    let nest = |inner: TxnRequest| txn(vec![op(Request::RequestTxn(inner)); width]);
    nest(nest(TxnRequest::default()))
}

#[test]
fn transactions_of_many_operations_start_slowly_while_such_responses_take_much_memory() {
    let mut flood = with_holders(7, 0);
    assert!((1..=2).contains(&pass(&mut flood, 450)));
    assert_eq!(pass(&mut flood, 3_300), 3, "the interval grows with the memory");
    assert_eq!(pass(&mut flood, 12_000), 4, "the connections of the others are closed");
    assert!(
        !flood.fixture.server.core.scheduler.has_large_writes(),
        "unread responses must stop none"
    );
}

#[test]
fn long_transactions_of_different_sizes_do_not_delay_each_other() {
    let mut flood = with_holders(3, 2);
    assert_eq!(pass(&mut flood, 5_000), 3);
    assert!(56 * 56 > 3 * flood.fixture.server.core.options.max_txn_ops, "it must count as long");
    let Flood { fixture, peers, .. } = &mut flood;
    peers[3..].iter_mut().for_each(|it| it.send(fixture, &frame(4, 0, 0, &[0, 4, 1, 0, 0, 0])));
    let shorter =
        Vec::from_iter((0..100).map(|_| peers[3].call(fixture, TXN, &nested_nothing(56))));
    let longer = [(); 2].map(|()| peers[4].call(fixture, TXN, &nested_nothing(110)));
    pass(&mut flood, 1_500);
    let Flood { fixture, peers, .. } = &mut flood;
    peers[3..].iter_mut().for_each(|it| it.take(fixture));
    let count = |at: usize, all: &[u32]| {
        all.iter().filter(|it| peers[at].status(**it).0 == Some("0")).count()
    };
    assert_eq!(count(4, &longer), 2);
    assert!((10..100).contains(&count(3, &shorter)), "{}", count(3, &shorter));
}

#[test]
fn flood_of_top_calls_gets_one_in_a_turn() {
    let mut flood = Flood::new(2);
    (0..100).for_each(|_| flood.call(0, "/ringdpb.Inspect/Top", &TopRequest::default()));
    flood.expect_modest_client_passes(1);
}

#[test]
fn flood_of_scans_waits_and_lets_those_of_others_pass() {
    let mut flood = Flood::new(2);
    flood.fill(10, 1);
    let history = HistoryRequest { key: "key/0".into(), ..Default::default() };
    (0..1_000).for_each(|_| flood.call(0, "/ringdpb.Inspect/History", &history));
    (0..1_000).for_each(|_| flood.call(0, "/ringdpb.Inspect/Usage", &()));
    assert!(flood.time(1, "/ringdpb.Inspect/History", &history) <= 10);
    assert!(flood.time(1, "/ringdpb.Inspect/Usage", &()) <= 20);
    flood.finish();
}

#[test]
fn flat_transaction_within_the_limit_on_operations_is_decoded_on_arrival() {
    let Flood { mut fixture, mut peers, .. } = Flood::new(1);
    fixture.server.core.options.max_txn_ops = 3_000;
    let read = RangeRequest { serializable: true, ..get("a") };
    let stream =
        peers[0].call(&mut fixture, TXN, &txn(vec![op(Request::RequestRange(read)); 3_000]));
    peers[0].take(&mut fixture);
    assert_eq!(peers[0].answers[&stream].message::<TxnResponse>().responses.len(), 3_000);
}

#[test]
fn deferred_response_of_a_modest_write_passes_the_lists_of_others() {
    let mut flood = Flood::new(302);
    flood.fill(1_100, 1_000);
    flood.time(0, PUT, &put("a", vec![1; 8_000]));
    for n in 2..302 {
        // INITIAL_WINDOW_SIZE 2 MiB.
        flood.peers[n].send(&mut flood.fixture, &frame(4, 0, 0, &[0, 4, 0, 0x20, 0, 0]));
        flood.call(n, RANGE, &list());
    }
    flood.expect_turns_until(|it| it.fixture.server.core.scheduler.streams.large_ranges() > 200);
    (0..6_000).for_each(|_| flood.call(0, PUT, &put("flood", vec![])));
    let gets = vec![op(Request::RequestRange(get("a"))); 7];
    let write = txn([gets, vec![op(Request::RequestPut(put("b", vec![])))]].concat());
    let turns = flood.time(1, TXN, &write);
    assert!(turns <= 12, "{turns}");
}

#[test]
fn unknown_tokens_are_checked_in_the_scheduler_and_invalid_ones_only_once() {
    let Flood { mut fixture, mut peers, .. } = Flood::new(1);
    fixture.secure();
    let key = include_bytes!("../../../tests/wire/keys/p256.pem");
    let jwt = Arc::new(Jwt::new("ES256", None, Some(key), 300).unwrap());
    fixture.server.auth_options_mut().tokens = TokenKind::Jwt(jwt);
    let cost = |fixture: &Fixture| fixture.server.node().applier.store.cost();
    let invalid = "etcdserver: invalid auth token";
    // The path, whether all tokens differ, the most that their calls may cost, and the error of the last one.
    for (path, step, cost_max, error) in [
        (PUT, 0, 300_000, invalid),
        (PUT, 1, 60_000_000, invalid),
        (RANGE, 1, 60_000_000, invalid),
        ("/etcdserverpb.KV/RangeStream", 1, 60_000_000, invalid),
        ("/etcdserverpb.Maintenance/Snapshot", 1, 60_000_000, invalid),
        ("/v3electionpb.Election/Leader", 1, 60_000_000, invalid),
        // As in etcd, this stream ends without an error.
        ("/v3electionpb.Election/Observe", 1, 60_000_000, ""),
    ] {
        let (first, mut stream) = (cost(&fixture), 0);
        for n in 0..400 {
            let token = format!("{path}.b.{}", n * step);
            stream = peers[0].open(&mut fixture, path, &[(b"token", token.as_bytes())]);
            peers[0].message(&mut fixture, stream, &put("a", vec![]), true);
        }
        assert!(cost(&fixture) - first < 2_000_000, "{path} on arrival");
        for _ in 0..120 {
            let before = cost(&fixture);
            fixture.turn();
            assert!(cost(&fixture) - before < 10_000_000, "{path} in a turn");
        }
        peers[0].take(&mut fixture);
        assert!(matches!(peers[0].status(stream), (Some(_), it) if it == error), "{path}");
        assert!(cost(&fixture) - first < cost_max, "{path}");
    }
}

#[test]
fn large_requests_that_do_not_write_wait_like_small_ones() {
    // Status does not know field 64, and skips it.
    let padded = Compare { range_end: vec![1; 5_000].into(), ..Default::default() };
    let Flood { mut fixture, mut peers, .. } = Flood::new(1);
    fixture.server.core.scheduler.charge(limits::TURN_COST);
    peers[0].call(&mut fixture, "/etcdserverpb.Maintenance/Status", &padded);
    let flows = &fixture.server.connections.get(peers[0].id).unwrap().flows;
    assert_eq!(flows.get(Class::Other).len(), 1);
}

#[test]
fn large_inspect_requests_wait_like_small_ones() {
    let history = HistoryRequest { key: vec![1; 5_000].into(), ..Default::default() };
    // Top does not know field 64, and skips it.
    let padded = Compare { range_end: history.key.clone(), ..Default::default() };
    let Flood { mut fixture, mut peers, .. } = Flood::new(1);
    for _ in 0..20 {
        peers[0].call(&mut fixture, "/ringdpb.Inspect/History", &history);
        peers[0].call(&mut fixture, "/ringdpb.Inspect/Top", &padded);
    }
    let flows = &fixture.server.connections.get(peers[0].id).unwrap().flows;
    assert!(flows.get(Class::History).len() >= 20 - limits::SCANS_MAX);
    assert!(flows.get(Class::Other).len() >= 19);
}
