//! Floods of small requests that cause much work. No turn may be long, and a modest client must hardly wait.

use std::collections::BTreeSet;

use super::fixture::{Fixture, Peer, REQUEST_TIMEOUT_MS, frame};
use super::flood::{DELETE, Flood, GRANT, PUT, RANGE, REVOKE, TXN, get, op, put};
use super::trio::Trio;
use crate::node::io::Queue;
use crate::node::{MemoryBudget, Node};
use crate::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{
    AuthenticateRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest, PutRequest, RangeRequest, RangeResponse, TxnRequest, TxnResponse,
};
use crate::proto::ringdpb::TopRequest;
use crate::proto::top::Top;
use crate::proto::v3electionpb::LeaderRequest;
use crate::rpc::limits;
use crate::rpc::method::Method;
use crate::rpc::scheduler::Class;

/// The read with which the Go client finds the holder of a lock.
fn oldest_key() -> RangeRequest {
    RangeRequest {
        key: "key/".into(),
        range_end: "key0".into(),
        limit: 1,
        sort_order: SortOrder::Ascend as i32,
        sort_target: SortTarget::Create as i32,
        ..Default::default()
    }
}

#[test]
fn workers_that_ask_for_one_lock_make_no_long_turn() {
    let mut flood = Flood::new(4);
    for n in 0..1_000 {
        let own = Request::RequestPut(put(&format!("key/{n}"), Vec::new()));
        let success = vec![op(own), op(Request::RequestRange(oldest_key()))];
        flood.call(n % 4, TXN, &TxnRequest { success, ..Default::default() });
    }
    assert!(flood.finish() > 10);
}

#[test]
fn puts_that_keep_a_large_value_make_no_long_turn() {
    let mut flood = Flood::new(1);
    flood.call(0, PUT, &put("large", vec![b'v'; 300_000]));
    flood.finish();
    for _ in 0..100 {
        flood.call(0, PUT, &PutRequest { ignore_value: true, ..put("large", Vec::new()) });
    }
    assert!(flood.finish() > 10);
}

#[test]
fn deletions_of_many_keys_make_no_long_turn_and_let_reads_pass() {
    let delete =
        DeleteRangeRequest { key: "key/".into(), range_end: "key0".into(), prev_kv: false };
    let success = vec![op(Request::RequestDeleteRange(delete.clone()))];
    let txn = TxnRequest { success, ..Default::default() };
    for way in 0..3 {
        let mut flood = Flood::new(2);
        flood.time(0, GRANT, &LeaseGrantRequest { id: 1, ttl: 600 });
        for batch in 0..50 {
            let own = |n| PutRequest { lease: 1, ..put(&format!("key/{batch}/{n}"), vec![]) };
            let success = Vec::from_iter((0..1_000).map(|n| op(Request::RequestPut(own(n)))));
            flood.time(0, TXN, &TxnRequest { success, ..Default::default() });
        }
        match way {
            0 => flood.call(0, DELETE, &delete),
            1 => flood.call(0, TXN, &txn),
            _ => flood.call(0, REVOKE, &LeaseRevokeRequest { id: 1 }),
        }
        (0..3).for_each(|_| flood.turn());
        let count = RangeRequest { range_end: "key0".into(), count_only: true, ..get("key/") };
        assert_eq!(flood.time(1, RANGE, &RangeRequest { serializable: true, ..count.clone() }), 1);
        assert_eq!(flood.time(1, RANGE, &count), 1);
        assert_eq!(flood.open.len(), 1);
        flood.finish();
        flood.time(1, RANGE, &count);
        let counts =
            [1, 3, 5].map(|it| flood.peers[1].answers[&it].message::<RangeResponse>().count);
        assert_eq!(counts, [50_000, 50_000, 0]);
    }
}

#[test]
fn transaction_that_keeps_many_large_values_makes_no_long_turn() {
    let mut flood = Flood::new(1);
    flood.fill(60, 300_000);
    let keep = |n| PutRequest { ignore_value: true, ..put(&format!("key/{n}"), Vec::new()) };
    let success = Vec::from_iter((0..60).map(|n| op(Request::RequestPut(keep(n)))));
    assert!(flood.time(0, TXN, &TxnRequest { success, ..Default::default() }) > 5);
}

#[test]
fn compares_of_compressed_values_are_spread_over_turns() {
    let mut flood = Flood::new(1);
    flood.fixture.server.node_mut().set_compression(true);
    for n in 0..30 {
        let value = vec![if n < 29 { b'b' } else { b'a' }; 40_000];
        flood.call(0, PUT, &put(&format!("key/{n:02}"), value));
    }
    flood.finish();
    let above = |bound: &'static str| Compare {
        result: CompareResult::Greater as i32,
        target: CompareTarget::Value as i32,
        key: "key/".into(),
        range_end: "key0".into(),
        target_union: Some(TargetUnion::Value(bound.into())),
    };
    // With "b", only the last key of the last compare fails.
    for (bound, holds) in [("a", true), ("b", false)] {
        let compare = [vec![above("a"); 40], vec![above(bound)]].concat();
        let read = TxnRequest { compare, ..Default::default() };
        let success = vec![op(Request::RequestPut(put("held", Vec::new())))];
        let write = TxnRequest { success, ..read.clone() };
        let nested =
            TxnRequest { success: vec![op(Request::RequestTxn(write.clone()))], ..read.clone() };
        for (txn, writes) in [(read, false), (write, holds), (nested, holds)] {
            let before = flood.fixture.server.node().applier.mvcc.current_revision();
            flood.call(0, TXN, &txn);
            let (_, stream) = flood.open[0];
            assert!(flood.finish() > 10);
            let response: TxnResponse = flood.peers[0].answers[&stream].message();
            let revision = response.header.unwrap().revision;
            assert_eq!((response.succeeded, revision), (holds, before + i64::from(writes)));
        }
    }
}

#[test]
fn sorted_lists_make_no_long_turn_and_let_cheap_calls_pass() {
    for (has_worker, serializable) in [(false, false), (false, true), (true, false)] {
        let mut flood = Flood::with_worker(3, has_worker);
        flood.fill(2_000, 1);
        (0..200)
            .for_each(|n| flood.call(n % 2, RANGE, &RangeRequest { serializable, ..oldest_key() }));
        flood.expect_modest_client_passes(2);
        flood.expect_modest_client_passes(0);
        flood.finish();
    }
}

#[test]
fn modest_write_passes_a_flood_of_small_costly_or_large_writes() {
    let puts = |count: usize| {
        Vec::from_iter(
            (0..count).map(|n| op(Request::RequestPut(put(&format!("p/{n}"), vec![1; 20])))),
        )
    };
    let lock = [puts(1), vec![op(Request::RequestRange(oldest_key()))]].concat();
    for (count, success) in [(30_000, puts(1)), (400, lock), (600, puts(200))] {
        let mut flood = Flood::new(11);
        flood.fill(2_000, 1);
        let txn = TxnRequest { success, ..Default::default() };
        (0..count).for_each(|n| flood.call(n % 10, TXN, &txn));
        flood.expect_modest_client_passes(10);
        flood.finish();
    }
}

/// Keeps `calls` puts open for 60 turns that take `ms_per_100` more for 100 open proposals. Returns the most open proposals in the last ten.
fn open_proposals(flood: &mut Flood, calls: usize, value_bytes: usize, ms_per_100: u64) -> usize {
    let open = (0..60).map(|_| {
        let connections = flood.peers.len();
        (flood.open.len()..calls)
            .for_each(|n| flood.call(n % connections, PUT, &put("flood", vec![1; value_bytes])));
        flood.fixture.now_ms +=
            ms_per_100 * flood.fixture.server.node().pending_proposals() as u64 / 100;
        flood.turn();
        flood.fixture.server.node().pending_proposals()
    });
    open.skip(50).max().unwrap()
}

#[test]
fn fewer_writes_enter_the_log_while_applying_is_slower_than_estimated() {
    // Enough connections for the largest window.
    let mut flood = Flood::new(400);
    flood.time(0, PUT, &put("first", vec![]));
    let [slow, fast] = [1, 0].map(|ms| open_proposals(&mut flood, 4_000, 0, ms));
    assert!(slow < 1_500 && fast > 1_800, "{slow} {fast}");
}

#[test]
fn fewer_large_writes_enter_the_log_while_they_queue_for_the_disk() {
    let mut flood = Flood::new(4);
    flood.time(0, PUT, &put("first", vec![1; 15_000]));
    let most_bytes = [0; 3].map(|_| {
        (0..400).for_each(|n| flood.call(n % 4, PUT, &put("flood", vec![1; 15_000])));
        let mut most = 0;
        while !flood.open.is_empty() {
            // Only the log's writes take time. The disk writes 250 MB/s.
            let node = flood.fixture.server.node();
            let (bytes, is_writing) = (node.large_proposal_bytes(), node.unapplied() == 0);
            flood.fixture.now_ms += if is_writing { bytes as u64 / 250_000 } else { 0 };
            most = most.max(bytes);
            flood.turn();
        }
        most
    });
    assert!(most_bytes[2] < 4 << 20, "{most_bytes:?}");
}

#[test]
fn connection_with_few_calls_keeps_its_rate_while_hundreds_share_a_trickle() {
    let mut flood = with_stalled_checkpoint(Node::is_choked);
    for n in 2..102 {
        flood.peers.push(flood.fixture.connect());
        (0..100).for_each(|_| flood.call(n, PUT, &put("flood", vec![])));
    }
    // Each connection had few calls when its first one was queued.
    (0..300).for_each(|_| flood.turn());
    for _ in 0..600 {
        assert!(flood.time(1, PUT, &put("a", vec![])) <= 20);
        (0..3).for_each(|_| flood.turn());
    }
    // After a stall, it has as many calls as each of the others.
    (0..100).for_each(|_| flood.call(1, PUT, &put("a", vec![])));
    let turns =
        flood.expect_turns_until(|it| it.open.iter().all(|(connection, _)| *connection != 1));
    assert!(turns < 400 && !flood.open.is_empty(), "{turns}");
}

#[test]
fn connection_recovers_from_a_stall_beside_hundreds_that_always_have_thirty_calls() {
    let mut flood = with_stalled_checkpoint(Node::is_choked);
    (0..200).for_each(|_| _ = flood.time(1, PUT, &put("a", vec![])));
    for n in 2..202 {
        flood.peers.push(flood.fixture.connect());
        (0..30).for_each(|_| flood.call(n, PUT, &put("flood", vec![])));
        flood.turn();
    }
    (0..100).for_each(|_| flood.call(1, PUT, &put("a", vec![])));
    let turns =
        flood.expect_turns_until(|it| it.open.iter().all(|(connection, _)| *connection != 1));
    assert!(turns < 400 && !flood.open.is_empty(), "{turns}");
}

#[test]
fn lists_and_busy_connections_pass_thousands_of_connections_with_one_call_each() {
    const QUIET: usize = 2_500;
    let mut flood = Flood::new(QUIET + 2);
    flood.fill(10, 1);
    let list = RangeRequest { range_end: "key0".into(), ..get("key/") };
    for round in 0..12 {
        let busy = BTreeSet::from_iter(flood.open.iter().map(|it| it.0));
        (0..QUIET).filter(|it| !busy.contains(it)).for_each(|it| flood.call(it, RANGE, &get("a")));
        if round == 3 {
            flood.call(QUIET, RANGE, &list);
            (0..600).for_each(|_| flood.call(QUIET + 1, RANGE, &get("a")));
        }
        flood.turn();
    }
    assert_eq!(flood.open.iter().filter(|it| it.0 >= QUIET).count(), 0);
    assert!(!flood.open.is_empty(), "the flood must leave a queue");
}

#[test]
fn list_of_a_few_keys_passes_the_long_lists_of_many_connections() {
    const GREEDY: usize = 300;
    let mut flood = Flood::new(GREEDY + 1);
    flood.fill(2_000, 1);
    (0..GREEDY).for_each(|at| flood.call(at, RANGE, &oldest_key()));
    let list = RangeRequest { range_end: "key/1001".into(), ..get("key/1000") };
    let turns = flood.time(GREEDY, RANGE, &list);
    assert!(turns <= 4 && flood.open.len() > GREEDY / 2, "{turns} {}", flood.open.len());
}

#[test]
fn more_connections_gain_a_certificate_nothing() {
    let mut flood = Flood::new(10);
    for (n, peer) in flood.peers.iter().enumerate() {
        flood.fixture.server.secured(peer.id, Some(if n == 0 { "one" } else { "many" }));
    }
    flood.fill(2_000, 1);
    (0..1_000).for_each(|n| flood.call(n % 10, RANGE, &oldest_key()));
    while flood.open.len() > 900 {
        flood.turn();
    }
    let served = 100 - flood.open.iter().filter(|it| it.0 == 0).count();
    assert!((45..=55).contains(&served), "{served}");
}

#[test]
fn unread_responses_of_all_connections_share_one_budget() {
    expect_unread_responses_below(MemoryBudget::default(), 96 << 20);
    expect_unread_responses_below(MemoryBudget { limit_bytes: 256 << 20, used_bytes: 0 }, 48 << 20);
}

fn expect_unread_responses_below(budget: MemoryBudget, bytes: usize) {
    let mut flood = Flood::new(21);
    flood.fixture.server.set_memory_budget(budget);
    flood.fill(900, 1_000);
    // No response fits into the window of its stream.
    let list = RangeRequest { range_end: "key0".into(), ..get("key/") };
    (0..6_000).for_each(|n| flood.call(n % 20, RANGE, &list));
    (0..200).for_each(|_| flood.turn());
    let connections = &mut flood.fixture.server.connections;
    let unsent: usize =
        flood.peers.iter().map(|it| connections.get(it.id).unwrap().queued_total()).sum();
    assert!(unsent < bytes, "{unsent}");
    flood.expect_modest_client_passes(20);
    assert!(flood.time(20, RANGE, &RangeRequest { limit: 50, ..list }) <= 2);
    flood.peers.iter().for_each(|it| flood.fixture.server.disconnect(it.id));
    assert_eq!(flood.fixture.server.connections.output.bytes(), 0);
}

#[test]
fn unread_responses_of_others_do_not_stop_a_connection_with_a_paused_stream() {
    let mut flood = Flood::new(201);
    flood.fixture.server.set_memory_budget(MemoryBudget { limit_bytes: 128 << 20, used_bytes: 0 });
    flood.fill(1, 900_000);
    (0..201).for_each(|n| flood.call(n, RANGE, &get("key/0")));
    (0..200).for_each(|_| flood.turn());
    assert!(flood.fixture.server.connections.output.bytes() > 8 << 20);
    flood.expect_modest_client_passes(0);
    assert!(flood.time(0, RANGE, &RangeRequest { range_end: "b".into(), ..get("a") }) <= 2);
}

#[test]
fn open_calls_of_many_connections_share_one_budget_and_leave_no_memory_behind() {
    let mut flood = Flood::new(21);
    flood.fixture.server.set_memory_budget(MemoryBudget { limit_bytes: 128 << 20, used_bytes: 0 });
    flood.call(20, PUT, &put("a", vec![]));
    for n in 0..20_000 {
        if flood.fixture.server.wants_read(flood.peers[n % 20].id) {
            flood.call(n % 20, RANGE, &get("a"));
        }
        flood.fixture.server.core.scheduler.received = 0;
    }
    assert!((4_000..4_200).contains(&flood.open.len()), "{}", flood.open.len());
    assert!(flood.fixture.server.wants_read(flood.peers[20].id));
    flood.finish();
    flood.fixture.now_ms += 1_000;
    flood.turn();
    assert!(flood.fixture.server.connections.iter().all(|it| it.calls.capacity() < 100));
}

#[test]
fn large_writes_that_need_no_window_are_not_read_beyond_the_budget() {
    let mut flood = Flood::new(11);
    flood.fixture.server.set_memory_budget(MemoryBudget { limit_bytes: 128 << 20, used_bytes: 0 });
    for n in 0..4_000 {
        if flood.fixture.server.wants_read(flood.peers[n % 10].id) {
            flood.call(n % 10, PUT, &put("large", vec![0; 10_000]));
        }
        // The limit on the input before a turn would stop these calls earlier.
        flood.fixture.server.core.scheduler.received = 0;
    }
    let waiting = flood.fixture.server.connections.large_messages.bytes();
    assert!((12 << 20..13 << 20).contains(&waiting), "{waiting}");
    assert!(flood.fixture.server.wants_read(flood.peers[10].id));
    flood.finish();
    assert_eq!(flood.fixture.server.connections.large_messages.bytes(), 0);
}

pub fn with_stalled_checkpoint(has_backpressure: fn(&Node) -> bool) -> Flood {
    let mut flood = Flood::new(2);
    stall_checkpoint(&mut flood, has_backpressure);
    flood
}

/// Stalls the checkpoints. Puts add dirty pages until `has_backpressure` returns true.
pub(super) fn stall_checkpoint(flood: &mut Flood, has_backpressure: fn(&Node) -> bool) {
    flood.fixture.holds_store = true;
    let budget = MemoryBudget { limit_bytes: 128 << 20, used_bytes: 0 };
    let value =
        Vec::from_iter((0..3_000_u32).map(|it| (it.wrapping_mul(2_654_435_761) >> 13) as u8));
    for n in 0.. {
        let server = &mut flood.fixture.server;
        // A budget that shrinks is the quickest way beyond its limits.
        server.set_memory_budget(budget);
        if has_backpressure(server.node()) {
            break;
        }
        server.set_memory_budget(MemoryBudget::default());
        (0..100).for_each(|at| flood.call(0, PUT, &put(&format!("{n}/{at}"), value.clone())));
        flood.finish();
    }
}

#[test]
fn one_slow_entry_does_not_hold_its_client_back_while_writes_are_throttled() {
    for (class, count, bytes) in [(Class::Write, 2_000, 10), (Class::LargeWrite, 300, 9_000)] {
        let mut flood = with_stalled_checkpoint(Node::is_choked);
        (0..count).for_each(|_| flood.call(0, PUT, &put("flood", vec![1; bytes])));
        // The process was interrupted for 20 ms while it applied that entry.
        let connection = flood.fixture.server.connections.get(flood.peers[1].id).unwrap();
        connection.flows.note_applied(class, 10_000_000);
        let turns = [(); 5].map(|()| flood.time(1, PUT, &put("a", vec![1; bytes])));
        assert!(turns.iter().all(|it| *it <= 20), "{class:?}: {turns:?}");
        assert!(flood.fixture.server.node().is_choked() && flood.open.len() > count / 2);
    }
}

#[test]
fn modest_large_and_costly_writes_go_on_while_a_checkpoint_is_behind() {
    let mut flood = with_stalled_checkpoint(Node::is_choked);
    (0..100).for_each(|_| flood.call(0, PUT, &put("flood", vec![1; 20_000])));
    assert!(flood.time(1, PUT, &put("a", vec![1; 9_000])) <= 20);
    let delete = DeleteRangeRequest { key: "a".into(), range_end: "b".into(), prev_kv: false };
    assert!(flood.time(1, DELETE, &delete) <= 20);
    assert!(flood.fixture.server.node().is_choked() && flood.open.len() > 90);
}

#[test]
fn long_transaction_hardly_delays_large_and_costly_writes_while_a_checkpoint_is_behind() {
    let mut flood = with_stalled_checkpoint(Node::is_choked);
    let range = Compare { key: "key/".into(), range_end: "key0".into(), ..Default::default() };
    let success = vec![op(Request::RequestPut(put("own", Vec::new())))];
    flood.time(0, TXN, &TxnRequest { compare: vec![range; 127], success, ..Default::default() });
    assert!(flood.time(1, PUT, &put("a", vec![1; 9_000])) <= 20);
    let delete = DeleteRangeRequest { key: "a".into(), range_end: "b".into(), prev_kv: false };
    assert!(flood.time(1, DELETE, &delete) <= 70);
    assert!(flood.fixture.server.node().is_choked());
}

#[test]
fn reads_go_on_while_all_writes_wait_for_a_checkpoint() {
    let mut flood = with_stalled_checkpoint(Node::is_overrun);
    flood.call(0, PUT, &put("a", vec![]));
    assert!(flood.fixture.server.wants_read(flood.peers[1].id));
    assert!(flood.time(1, RANGE, &get("a")) <= 2);
    (0..100).for_each(|_| flood.turn());
    assert_eq!(flood.open.len(), 1);
    flood.fixture.holds_store = false;
    flood.finish();
}

#[test]
fn large_lists_beyond_their_limit_wait() {
    let mut flood = Flood::new(3);
    flood.fill(1_100, 1_000);
    let list = RangeRequest { range_end: "key0".into(), ..get("key/") };
    (0..limits::LARGE_RANGES_MAX + 100).for_each(|n| flood.call(n % 2, RANGE, &list));
    (0..200).for_each(|_| flood.turn());
    assert_eq!(
        flood.fixture.server.core.scheduler.streams.large_ranges(),
        limits::LARGE_RANGES_SOFT
    );
    // INITIAL_WINDOW_SIZE 2 MiB.
    flood.peers[2].send(&mut flood.fixture, &frame(4, 0, 0, &[0, 4, 0, 0x20, 0, 0]));
    assert!(flood.time(2, RANGE, &list) <= 10);
}

#[test]
fn waiting_write_is_never_proposed_after_its_call_has_ended() {
    let Flood { mut fixture, mut peers, .. } = Flood::new(2);
    let fixture = &mut fixture;
    // The log write stays pending, so these fill the limit on proposals.
    (0..limits::PENDING_PROPOSALS_MAX)
        .for_each(|_| _ = peers[0].call(fixture, PUT, &put("a", vec![])));
    (0..100).for_each(|_| fixture.turn());
    let (peer, request) = (&mut peers[1], put("b", vec![]));
    let cancelled = peer.call(fixture, PUT, &request);
    let late = peer.open(fixture, PUT, &[(b"grpc-timeout", b"500m")]);
    peer.message(fixture, late, &request, true);
    let timed_out = peer.call(fixture, PUT, &request);
    let mut gone = fixture.connect();
    gone.call(fixture, PUT, &request);
    fixture.turn();
    peer.send(fixture, &frame(3, 0, cancelled, &8u32.to_be_bytes()));
    fixture.server.disconnect(gone.id);
    fixture.now_ms += REQUEST_TIMEOUT_MS;
    (0..10).for_each(|_| fixture.settle());
    let read = peer.call(fixture, RANGE, &get("b"));
    fixture.settle();
    peer.take(fixture);
    assert_eq!(peer.answers[&late].reset, Some(8));
    assert_eq!(peer.status(timed_out), (Some("14"), "etcdserver: request timed out"));
    assert_eq!(peer.answers[&read].message::<RangeResponse>().count, 0);
    assert!(fixture.server.core.scheduler.is_idle());
}

#[test]
fn proposal_of_a_write_that_has_waited_ends_with_its_call() {
    let Flood { mut fixture, mut peers, .. } = Flood::new(1);
    // The log write stays pending. The second round is proposed when the first one has timed out.
    for _ in 0..2 {
        (0..limits::PENDING_PROPOSALS_MAX * 9 / 10)
            .for_each(|_| _ = peers[0].call(&mut fixture, PUT, &put("a", vec![])));
        (0..100).for_each(|_| fixture.turn());
        fixture.now_ms += 1_000;
    }
    fixture.now_ms = REQUEST_TIMEOUT_MS + 500;
    (0..200).for_each(|_| fixture.turn());
    assert!(fixture.server.node().pending_proposals() > 1_000);
    fixture.now_ms += 1_000;
    (0..200).for_each(|_| fixture.turn());
    assert_eq!(fixture.server.node().pending_proposals(), 0);
}

#[test]
fn top_and_metrics_show_who_waits_for_what() {
    let mut flood = Flood::new(3);
    (0..2).for_each(|n| flood.fixture.server.secured(flood.peers[n].id, Some("greedy")));
    flood.fill(2_000, 1);
    (0..200).for_each(|n| flood.call(n % 2, RANGE, &oldest_key()));
    (0..3).for_each(|_| flood.turn());
    let (server, calls) = (&flood.fixture.server, flood.open.len());
    let metrics = server.core.render_metrics(&server.connections);
    assert!(metrics.contains(&format!("ringd_waiting_calls{{resource=\"cpu\"}} {calls}\n")));
    flood.time(2, Method::Top.describe().path, &TopRequest::default());
    let [row] = &flood.peers[2].answers[&1].message::<Top>().waiting[..] else { panic!() };
    assert_eq!((&*row.client.clone().unwrap().certificate, &*row.resource), ("greedy", "cpu"));
    assert_eq!((row.calls, row.longest_ms), (calls as u64, 4));
}

#[test]
fn input_of_a_turn_is_limited_and_modest_connections_are_read_longer() {
    let mut flood = Flood::new(11);
    let is_read =
        |flood: &mut Flood| [0, 10].map(|at| flood.fixture.server.wants_read(flood.peers[at].id));
    for (calls, expected) in [(660, [true, true]), (500, [false, true]), (500, [false, false])] {
        (0..calls).for_each(|n| flood.call(n % 10, PUT, &put("a", vec![])));
        assert_eq!(is_read(&mut flood), expected);
    }
    flood.turn();
    assert_eq!(is_read(&mut flood), [true, true]);
}

#[test]
fn busy_connections_are_not_read_while_many_reads_wait_for_their_index() {
    let mut fixture = Fixture::unready();
    let mut peers = [(); 21].map(|()| fixture.connect());
    for n in 0..limits::PENDING_READS_MAX / 2 {
        peers[n % 20].call(&mut fixture, RANGE, &get("a"));
    }
    fixture.turn();
    assert_eq!([0, 20].map(|at| fixture.server.wants_read(peers[at].id)), [false, true]);
}

#[test]
fn login_passes_a_flood_of_logins_of_another_user() {
    let mut fixture = Fixture::ready();
    fixture.add_writer("modest", "a", "");
    fixture.secure();
    let (mut greedy, mut modest) = (fixture.connect(), fixture.connect());
    let login = |name: &str| AuthenticateRequest { name: name.into(), password: "modest".into() };
    let path = Method::Authenticate.describe().path;
    (0..limits::PASSWORDS_WAITING_MAX + 10)
        .for_each(|_| _ = greedy.call(&mut fixture, path, &login("root")));
    let stream = modest.call(&mut fixture, path, &login("modest"));
    // These turns run no password operation.
    (0..3).for_each(|_| fixture.server.turn(fixture.now_ms).unwrap());
    let is_first = |_: &usize| {
        let work = fixture.poll(Queue::Password).unwrap();
        fixture.perform(work);
        fixture.server.node().pending_proposals() > 0
    };
    assert!((0..2).find(is_first).is_some());
    fixture.server.disconnect(greedy.id);
    assert!(fixture.poll(Queue::Password).is_none());
    fixture.settle();
    modest.take(&mut fixture);
    assert_eq!(modest.status(stream).0, Some("0"));
}

#[test]
fn lists_of_the_keys_of_a_lease_make_no_long_turn() {
    let mut flood = Flood::new(2);
    flood.time(0, GRANT, &LeaseGrantRequest { id: 1, ttl: 600 });
    let attached = |n: usize| PutRequest { lease: 1, ..put(&n.to_string(), vec![]) };
    (0..2_000).for_each(|n| flood.call(0, PUT, &attached(n)));
    flood.finish();
    let request = LeaseTimeToLiveRequest { id: 1, keys: true };
    (0..1_000).for_each(|_| flood.call(0, "/etcdserverpb.Lease/LeaseTimeToLive", &request));
    flood.expect_modest_client_passes(1);
    flood.finish();
}

#[test]
fn more_connections_gain_a_certificate_no_searches_lists_of_leases_or_hashes() {
    let paths = [
        "/v3electionpb.Election/Leader",
        "/etcdserverpb.Lease/LeaseLeases",
        "/etcdserverpb.Maintenance/HashKV",
    ];
    // An empty request is valid for the other two methods.
    for (path, name) in paths.into_iter().zip(["key", "", ""]) {
        let mut flood = Flood::new(13);
        for (n, peer) in flood.peers.iter().enumerate() {
            flood.fixture.server.secured(peer.id, Some(if n == 12 { "one" } else { "many" }));
        }
        flood.fill(8_000, 0);
        (1..8_000).for_each(|id| flood.call(0, GRANT, &LeaseGrantRequest { id, ttl: 600 }));
        flood.finish();
        let request = LeaderRequest { name: name.into() };
        (0..16).for_each(|n| flood.call(n.min(12), path, &request));
        flood.expect_turns_until(|it| it.open.iter().all(|call| call.0 != 12));
        assert!(flood.open.len() >= 6, "{path}: {} calls are left", flood.open.len());
        flood.finish();
    }
}

#[test]
fn search_for_a_leader_passes_a_flood_of_long_ones() {
    const LEADER: &str = "/v3electionpb.Election/Leader";
    let mut flood = Flood::new(2);
    flood.fill(3_000, 0);
    flood.time(1, PUT, &put("other/1", vec![]));
    (0..100).for_each(|_| flood.call(0, LEADER, &LeaderRequest { name: "key".into() }));
    assert!(flood.time(1, LEADER, &LeaderRequest { name: "other".into() }) <= 5);
    assert!(flood.open.len() > 50);
    flood.finish();
}

#[test]
fn hashes_of_many_connections_wait_and_are_not_refused() {
    let mut flood = Flood::new(50);
    (0..50).for_each(|n| flood.call(n, "/etcdserverpb.Maintenance/HashKV", &()));
    flood.finish();
}

#[test]
fn queued_search_outlasts_the_request_timeout() {
    let mut flood = Flood::new(1);
    flood.fill(3_000, 0);
    (0..10).for_each(|_| {
        flood.call(0, "/v3electionpb.Election/Leader", &LeaderRequest { name: "key".into() })
    });
    flood.turn();
    flood.fixture.now_ms += 2 * REQUEST_TIMEOUT_MS;
    assert!(flood.finish() > 1);
}

#[test]
fn time_to_live_waits_for_no_timer() {
    let mut flood = Flood::new(1);
    flood.time(0, GRANT, &LeaseGrantRequest { id: 1, ttl: 600 });
    flood.call(
        0,
        "/etcdserverpb.Lease/LeaseTimeToLive",
        &LeaseTimeToLiveRequest { id: 1, keys: false },
    );
    flood.turn();
    let now_ms = flood.fixture.now_ms;
    assert!(flood.open.is_empty() || flood.fixture.server.next_deadline(now_ms) <= now_ms);
    flood.finish();
}

#[test]
fn connection_whose_calls_pile_up_leaves_the_crowd_of_modest_ones() {
    let mut flood = with_stalled_checkpoint(Node::is_choked);
    for n in 2..402 {
        flood.peers.push(flood.fixture.connect());
        flood.call(n, PUT, &put("flood", vec![]));
    }
    (0..40).for_each(|_| flood.call(1, PUT, &put("a", vec![])));
    assert!(flood.expect_turns_until(|it| it.open.iter().filter(|it| it.0 == 1).count() < 35) < 50);
}

#[test]
fn requests_with_an_invented_token_keep_a_limited_amount_of_memory() {
    let mut fixture = Fixture::ready();
    fixture.secure();
    let mut peers = Vec::from_iter((0..50).map(|_| fixture.connect()));
    for peer in &mut peers {
        for _ in 0..10 {
            let stream = peer.open(&mut fixture, PUT, &[(b"token", b"abcdefghijklmnop.999999")]);
            peer.message(&mut fixture, stream, &put("k", vec![b'v'; 60_000]), true);
        }
        fixture.settle();
    }
    peers.iter_mut().for_each(|peer| peer.take(&mut fixture));
    let answers = peers.iter().flat_map(|peer| peer.answers.values());
    let waiting = 500 - answers.filter(|it| it.text == "etcdserver: invalid auth token").count();
    assert!((1..=limits::PARKED_BYTES_MAX / 60_000).contains(&waiting), "{waiting}");
}

#[test]
fn transactions_of_new_connections_with_many_ranges_enter_the_log_one_by_one() {
    let mut flood = Flood::new(20);
    let range = Compare { key: "key/".into(), range_end: "key0".into(), ..Default::default() };
    let success = vec![op(Request::RequestPut(put("own", Vec::new())))];
    let txn = TxnRequest { compare: vec![range; 127], success, ..Default::default() };
    (0..20).for_each(|peer| flood.call(peer, TXN, &txn));
    flood.fixture.turn();
    assert_eq!(flood.fixture.server.core.proposals.len(), 1);
    flood.finish();
}

/// Creates `count` watchers of the prefix `key/` that want no puts.
fn watch_deletions(fixture: &mut Fixture, peer: &Peer, count: i64) {
    use crate::mvcc::watch::{KeyRange, NewWatcher};
    use crate::rpc::transport::connection::StreamKey;
    let stream = StreamKey::new(peer.id, crate::h2::StreamId(1));
    for id in 0..count {
        let range = KeyRange::new("key/".into(), "key0".into());
        let (no_put, no_delete, prev_kv, fragment) = (true, false, false, false);
        let watcher = NewWatcher {
            stream,
            id,
            range,
            start_revision: 0,
            no_put,
            no_delete,
            prev_kv,
            fragment,
        };
        fixture.server.core.watch.hub.create(watcher, 1);
    }
}

#[test]
fn many_filtering_watchers_at_a_follower_delay_neither_other_events_nor_writes() {
    let success =
        Vec::from_iter((0..128).map(|n| op(Request::RequestPut(put(&format!("key/{n}"), vec![])))));
    let txn = TxnRequest { success, ..Default::default() };
    let mut trio = Trio::new(true);
    let (leader, follower) = (trio.leader, trio.follower);
    watch_deletions(&mut trio.members[follower], &trio.clients[follower], 4_000);
    for _ in 0..20 {
        let stream = trio.open(leader, "KV/Txn", "");
        trio.send(leader, stream, &txn, true);
    }
    trio.pass(250);
    assert_eq!(trio.members[follower].server.core.watch.hub.notified(), 21);
    assert!(!trio.members[leader].server.node().is_choked());
}

#[test]
fn writes_wait_while_their_events_are_late() {
    let mut flood = Flood::new(4);
    // More would be made to catch up by themselves.
    watch_deletions(&mut flood.fixture, &flood.peers[0], 99);
    let success =
        Vec::from_iter((0..128).map(|n| op(Request::RequestPut(put(&format!("key/{n}"), vec![])))));
    let txn = TxnRequest { success, ..Default::default() };
    (0..2_000).for_each(|n| flood.call(n % 4, TXN, &txn));
    let mut most = 0;
    for _ in 0..300 {
        flood.fixture.turn();
        flood.fixture.finish_log_write();
        let core = &flood.fixture.server.core;
        most = most.max(core.node.applier.mvcc.current_revision() - core.watch.hub.notified());
    }
    // The writes of about twelve event-loop iterations are applied before the events count as late.
    assert!((1..600).contains(&most), "{most} revisions");
}
