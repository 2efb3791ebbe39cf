//! Clients that keep ever more watchers, streams, leases or connections are refused before others.

use std::collections::BTreeMap;

use super::fixture::frame;
use super::flood::{Flood, GRANT, PUT, RANGE, get, put};
use super::greedy_streams::{WATCH, create};
use crate::node::MemoryBudget;
use crate::proto::authpb::Permission;
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::etcdserverpb::{self as pb, LeaseGrantRequest, RangeRequest};
use crate::proto::reflection::ServerReflectionRequest;
use crate::proto::reflection::server_reflection_request::MessageRequest;
use crate::proto::v3electionpb::LeaderRequest;
use crate::rpc::{ListenerKind, limits};

const TOO_MANY: &str = "etcdserver: too many requests";

/// Two connections to a server whose heap takes `percent` of 10 MB. A tenth of that is free for each kind.
fn with_heap(percent: u64) -> Flood {
    let mut flood = Flood::new(2);
    set_heap(&mut flood, percent);
    flood
}

fn set_heap(flood: &mut Flood, percent: u64) {
    let budget = MemoryBudget { limit_bytes: 10_000_000, used_bytes: percent * 100_000 };
    flood.fixture.server.set_memory_budget(budget);
}

#[test]
fn watchers_of_a_greedy_connection_are_refused_until_it_has_freed_some() {
    for (percent, key_bytes, admitted) in
        [(40, 1, 4_000..4_001), (60, 1, 2_700..2_900), (60, 2_000, 400..450)]
    {
        let mut flood = with_heap(percent);
        let (greedy, modest) = (flood.stream(0, WATCH), flood.stream(1, WATCH));
        // The requests of a turn fit into the window.
        for _ in 0..200 {
            flood.repeat(greedy, &create("k".repeat(key_bytes)), 20);
            flood.turn();
        }
        flood.expect_turns_until(|it| it.responses(greedy).len() == 4_000);
        let watchers = flood.watchers();
        assert!(admitted.contains(&watchers), "{watchers}");
        assert!(flood.responses(greedy)[watchers..].iter().all(|it| it.cancel_reason == TOO_MANY));
        flood.repeat(modest, &create("a".into()), 10);
        flood.expect_turns_until(|it| it.watchers() == watchers + 10);
        flood.time(0, PUT, &put("a", vec![]));
        flood.fixture.server.disconnect(flood.peers[0].id);
        flood.repeat(modest, &create("a".into()), 2_000);
        flood.expect_turns_until(|it| it.watchers() == 2_010);
    }
}

#[test]
fn streams_of_a_greedy_connection_are_refused() {
    for (name_bytes, admitted) in [(1, 900..1_000), (10_000, 20..30)] {
        let mut flood = with_heap(60);
        let request = LeaderRequest { name: vec![b'e'; name_bytes].into() };
        let mut observe = |at: usize| {
            let Flood { fixture, peers, .. } = &mut flood;
            let stream = peers[at].call(fixture, "/v3electionpb.Election/Observe", &request);
            fixture.turn();
            peers[at].take(fixture);
            peers[at].status(stream).1 != TOO_MANY
        };
        let count = (0..1_200).filter(|_| observe(0)).count();
        assert!(admitted.contains(&count) && observe(1), "{count}");
    }
}

#[test]
fn calls_behind_unread_responses_are_refused() {
    let mut flood = Flood::new(2);
    flood
        .fixture
        .server
        .set_memory_budget(MemoryBudget { limit_bytes: 1 << 27, used_bytes: 70 << 20 });
    flood.fill(1, 900_000);
    let mut streams = Vec::new();
    for _ in 0..320 {
        let Flood { fixture, peers, .. } = &mut flood;
        streams.extend([(); 50].map(|()| peers[0].call(fixture, RANGE, &get("key/0"))));
        flood.turn();
    }
    let admitted = streams.iter().filter(|it| flood.peers[0].status(**it).1 != TOO_MANY).count();
    assert!((14_000..14_300).contains(&admitted), "{admitted}");
    flood.time(1, PUT, &put("a", vec![]));
}

#[test]
fn calls_behind_unread_responses_have_a_limit_with_any_budget() {
    let mut flood = Flood::new(2);
    flood.fill(1, 900_000);
    let calls_max = limits::UNREAD_CALLS_BYTES_MAX / limits::CALL_BYTES;
    let mut peers = [(); 20].map(|()| flood.fixture.connect());
    let request = RangeRequest { serializable: true, ..get("key/0") };
    for _ in 0..calls_max / 1_000 + 20 {
        for peer in &mut peers {
            (0..50).for_each(|_| _ = peer.call(&mut flood.fixture, RANGE, &request));
        }
        flood.turn();
    }
    let calls: usize = flood.fixture.server.connections.iter().map(|it| it.unary_calls()).sum();
    assert!((calls_max..calls_max + 1_000).contains(&calls), "{calls}");
    flood.time(1, PUT, &put("a", vec![]));
}

#[test]
fn response_counts_whole_until_all_of_it_is_sent() {
    for has_worker in [false, true] {
        let mut flood = Flood::with_worker(1, has_worker);
        flood.fill(1, 900_000);
        let Flood { fixture, peers, .. } = &mut flood;
        let (id, stream) = (peers[0].id, peers[0].call(fixture, RANGE, &get("key/0")));
        peers[0].grant(fixture, stream, 1 << 20);
        let mut counted_after = |bytes: usize| {
            fixture.settle();
            fixture.endpoint().take_output(id, bytes, &mut Default::default());
            fixture.settle();
            let connections = &mut fixture.server.connections;
            let connection = connections.get(connections.ids()[0]).unwrap();
            connection.count_output();
            connection.output.bytes()
        };
        let counted = [0, 880_000, usize::MAX].map(&mut counted_after);
        assert!(counted[1] > 890_000 && counted[2] < 10_000, "{has_worker} {counted:?}");
    }
}

#[test]
fn leases_of_a_greedy_connection_are_refused_first() {
    let mut flood = with_heap(60);
    let grant = LeaseGrantRequest { id: 0, ttl: 600 };
    let error = |flood: &mut Flood, at: usize| {
        let Flood { fixture, peers, .. } = flood;
        let streams = [(); 5].map(|()| peers[at].call(fixture, GRANT, &grant));
        (0..2).for_each(|_| {
            fixture.finish_log_write();
            fixture.turn();
        });
        peers[at].take(fixture);
        peers[at].status(streams[4]).1.to_owned()
    };
    (0..2_000).for_each(|_| _ = error(&mut flood, 0));
    let leases = flood.fixture.server.node().applier.lessor.len();
    assert!((6_250..6_350).contains(&leases), "{leases}");
    assert_eq!(error(&mut flood, 1), "");
    set_heap(&mut flood, 85);
    assert_eq!(error(&mut flood, 1), TOO_MANY);
}

/// Makes a call, and returns its error.
fn error_of(flood: &mut Flood, path: &str, request: &impl prost::Message) -> String {
    let Flood { fixture, peers, .. } = flood;
    let stream = peers[0].call(fixture, &format!("/etcdserverpb.{path}"), request);
    (0..2).for_each(|_| fixture.settle());
    peers[0].take(fixture);
    peers[0].status(stream).1.to_owned()
}

#[test]
fn users_and_roles_stop_growing_while_they_take_much_of_a_full_heap() {
    let mut flood = with_heap(60);
    let (name, key) = ("r".to_owned(), |n: usize| format!("{n:25000}").into());
    assert_eq!(
        error_of(&mut flood, "Auth/RoleAdd", &pb::AuthRoleAddRequest { name: name.clone() }),
        ""
    );
    let grant = |flood: &mut Flood, n: usize| {
        let perm = Some(Permission { key: key(n), ..Default::default() });
        let request = pb::AuthRoleGrantPermissionRequest { name: name.clone(), perm };
        error_of(flood, "Auth/RoleGrantPermission", &request)
    };
    assert_eq!((0..40).position(|n| grant(&mut flood, n) == TOO_MANY), Some(20));
    let user = pb::AuthUserAddRequest { name: "u".to_owned(), ..Default::default() };
    assert_eq!(error_of(&mut flood, "Auth/UserAdd", &user), TOO_MANY);
    for (bytes, is_refused) in [(60, false), (600, true)] {
        let change = pb::AuthUserChangePasswordRequest {
            hashed_password: "a".repeat(bytes),
            ..Default::default()
        };
        assert_eq!(
            error_of(&mut flood, "Auth/UserChangePassword", &change) == TOO_MANY,
            is_refused
        );
    }
    let revoke = pb::AuthRoleRevokePermissionRequest {
        role: name.clone(),
        key: key(0),
        ..Default::default()
    };
    assert_eq!(error_of(&mut flood, "Auth/RoleRevokePermission", &revoke), "");
    assert_eq!([20, 21, 20].map(|n| grant(&mut flood, n)), ["", TOO_MANY, ""]);
    set_heap(&mut flood, 40);
    assert_eq!(grant(&mut flood, 21), "");
}

#[test]
fn clients_can_raise_only_a_limited_number_of_alarms() {
    let mut flood = Flood::new(1);
    let mut ask = |action: AlarmAction, member_id: u64| {
        let request = pb::AlarmRequest {
            action: action as i32,
            member_id,
            alarm: pb::AlarmType::Nospace as i32,
        };
        error_of(&mut flood, "Maintenance/Alarm", &request)
    };
    let refused = (100..1_200).position(|id| ask(AlarmAction::Activate, id) == TOO_MANY);
    assert_eq!((refused, &*ask(AlarmAction::Deactivate, 100)), (Some(limits::ALARMS_MAX), ""));
}

#[test]
fn connections_of_a_greedy_host_are_refused_first() {
    let mut flood = with_heap(60);
    let connect = |flood: &mut Flood, kind: ListenerKind, address: &str| {
        let server = flood.fixture.endpoint();
        let Some(id) = server.connect(kind, 0) else { return false };
        server.addressed(id, address);
        let is_refused = server.should_close(id);
        is_refused.then(|| server.disconnect(id)).is_none()
    };
    let count = (0..500).filter(|_| connect(&mut flood, ListenerKind::Client, "a:1")).count();
    assert!((115..125).contains(&count), "{count}");
    assert!(connect(&mut flood, ListenerKind::Client, "b:1"));
    assert!(connect(&mut flood, ListenerKind::Metrics, "a:2"));
    set_heap(&mut flood, 85);
    assert!(!connect(&mut flood, ListenerKind::Client, "b:2"));
}

#[test]
fn greedy_clients_open_nothing_more_while_memory_that_nothing_counts_fills_the_heap() {
    for (percent, admitted) in [(89, [100, 400]), (91, [64, 186])] {
        let mut flood = Flood::new(1);
        let budget =
            MemoryBudget { limit_bytes: 256 << 20, used_bytes: (256 << 20) / 100 * percent };
        flood.fixture.server.set_memory_budget(budget);
        let server = flood.fixture.endpoint();
        let mut connect = |address: &str| {
            let id = server.connect(ListenerKind::Client, 0).unwrap();
            server.addressed(id, address);
            server.should_close(id).then(|| server.disconnect(id)).is_none()
        };
        let connections = (0..100).filter(|_| connect("a:1")).count();
        assert!(connect("b:1"));
        let stream = flood.stream(0, WATCH);
        flood.repeat(stream, &create("k".into()), 400);
        flood.expect_turns_until(|it| it.responses(stream).len() == 400);
        assert_eq!(connections, admitted[0]);
        assert!(flood.watchers().abs_diff(admitted[1]) < 5, "{}", flood.watchers());
    }
}

#[test]
fn connections_with_the_most_unread_responses_are_closed_before_memory_runs_out() {
    for has_worker in [false, true] {
        let mut flood = Flood::with_worker(31, has_worker);
        flood.fill(1, 850_000);
        set_heap(&mut flood, 0);
        for peer in &mut flood.peers[1..] {
            peer.call(&mut flood.fixture, RANGE, &get("key/0"));
        }
        (0..40).for_each(|_| flood.turn());
        let unsent = |it: &Flood| it.fixture.server.connections.output.bytes();
        assert!((2_000_000..4_000_000).contains(&unsent(&flood)), "{}", unsent(&flood));
        set_heap(&mut flood, 80);
        flood.time(0, PUT, &put("a", vec![]));
        assert!(unsent(&flood) < 1_000_000);
        let Flood { fixture, peers, .. } = &mut flood;
        let closed = peers.iter().filter(|it| fixture.endpoint().should_close(it.id)).count();
        assert_eq!(closed, 29);
    }
}

#[test]
fn responses_do_not_pile_up_at_a_stalled_worker_although_connections_are_closed() {
    let mut flood = Flood::with_worker(201, true);
    flood.fill(1, 500_000);
    flood.fixture.server.set_memory_budget(MemoryBudget { limit_bytes: 1 << 27, used_bytes: 0 });
    let read = RangeRequest { serializable: true, ..get("key/0") };
    for peer in &mut flood.peers[1..] {
        (0..10).for_each(|_| _ = peer.call(&mut flood.fixture, RANGE, &read));
    }
    flood.fixture.turn();
    let (worker, mut queued) = (flood.fixture.worker.take(), BTreeMap::new());
    for _ in 0..300 {
        flood.fixture.turn();
        flood.fixture.server.drain_dirty(&mut Vec::new());
        queued.extend(flood.fixture.server.connections.iter().map(|it| (it.id, it.output.bytes())));
    }
    let (all, open) = (queued.values().sum::<usize>(), flood.fixture.server.connections.len());
    assert!(all < 64 << 20 && open < 201, "{all} bytes, {open} connections");
    let Flood { fixture, peers, .. } = &mut flood;
    fixture.worker = worker;
    let message_request = Some(MessageRequest::ListServices(String::new()));
    let list = ServerReflectionRequest { message_request, ..Default::default() };
    let path = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo";
    let streams =
        [peers[0].call(fixture, path, &list), peers[0].call(fixture, PUT, &put("a", vec![]))];
    (0..5).for_each(|_| fixture.settle());
    peers[0].take(fixture);
    assert_eq!(streams.map(|it| peers[0].status(it).0), [Some("0"); 2]);
}

#[test]
fn connection_with_the_most_incomplete_requests_is_closed_before_memory_runs_out() {
    let mut flood = with_heap(0);
    for (at, count) in [(0, 500), (1, 1)] {
        for _ in 0..count {
            let (_, stream) = flood.stream(at, WATCH);
            let part = [&[0, 0, 1, 0, 0][..], &[0; 16_000]].concat();
            flood.peers[at].send(&mut flood.fixture, &frame(0, 0, stream, &part));
        }
    }
    set_heap(&mut flood, 60);
    let mut dirty = Vec::new();
    flood.fixture.server.drain_dirty(&mut dirty);
    assert!(dirty.contains(&flood.peers[0].id));
    let closed = [0, 1].map(|at| flood.fixture.server.should_close(flood.peers[at].id));
    assert_eq!(closed, [true, false]);
}

#[test]
fn connections_with_long_unfinished_headers_are_closed_before_memory_runs_out() {
    let more = frame(9, 0, 1, &[0; 16_000]).repeat(20);
    let http2 =
        [&crate::h2::PREFACE[..], &frame(4, 0, 0, &[]), &frame(1, 0, 1, &[0x83]), &more].concat();
    let http1 = [&b"GET / HTTP/1.1\r\nCookie: "[..], &[b'c'; 320_000]].concat();
    let cases = [false, true].into_iter().flat_map(|it| [(it, &http2), (it, &http1)]);
    for ((has_worker, input), is_small) in cases.flat_map(|it| [(it, true), (it, false)]) {
        let mut flood = Flood::with_worker(1, has_worker);
        if is_small {
            set_heap(&mut flood, 0);
        }
        for _ in 0..50 {
            let (now_ms, endpoint) = (flood.fixture.now_ms, flood.fixture.endpoint());
            let id = endpoint.connect(ListenerKind::Client, now_ms).unwrap();
            endpoint.receive(id, input.clone().into(), now_ms);
            flood.fixture.turn();
            flood.fixture.server.drain_dirty(&mut Vec::new());
        }
        flood.time(0, PUT, &put("a", vec![]));
        let open = flood.fixture.server.connections.len();
        assert!(if is_small { 5..15 } else { 20..30 }.contains(&open), "{open}");
    }
}

#[test]
fn idle_connection_frees_the_room_of_a_burst_and_keeps_its_watch() {
    for has_worker in [false, true] {
        let mut flood = Flood::with_worker(2, has_worker);
        (0..1_000).for_each(|_| flood.call(0, RANGE, &get("a")));
        let watch = flood.stream(0, WATCH);
        flood.repeat(watch, &create("a".to_owned()), 1);
        (0..20).for_each(|_| flood.turn());
        for _ in 0..4 {
            flood.fixture.now_ms += limits::CONNECTION_TIMEOUT_SCAN_MS;
            let now_ms = flood.fixture.now_ms;
            flood.fixture.worker.iter_mut().for_each(|it| it.timeout(now_ms));
            flood.turn();
            flood.fixture.server.drain_dirty(&mut Vec::new());
        }
        assert_eq!(flood.fixture.server.connections.states.bytes(), 0);
        flood.time(1, PUT, &put("a", vec![]));
        flood.turn();
        assert_eq!(flood.responses(watch).len(), 2);
    }
}

#[test]
fn chunks_of_a_range_stream_shrink_with_the_budget() {
    let mut flood = Flood::new(1);
    flood.fill(3_000, 1_000);
    flood.fixture.server.set_memory_budget(MemoryBudget { limit_bytes: 1 << 27, used_bytes: 0 });
    let all = RangeRequest { range_end: "key0".into(), ..get("key/") };
    flood.call(0, "/etcdserverpb.KV/RangeStream", &all);
    (0..20).for_each(|_| flood.turn());
    let unsent = flood.fixture.server.connections.output.bytes();
    assert!((1..800_000).contains(&unsent), "{unsent}");
}

#[test]
fn http1_output_that_waits_at_a_worker_is_counted() {
    let mut flood = Flood::with_worker(1, true);
    flood.time(0, PUT, &put("a", vec![1; 300_000]));
    let (now_ms, worker) = (flood.fixture.now_ms, flood.fixture.endpoint());
    let id = worker.connect(ListenerKind::Client, now_ms).unwrap();
    let request =
        "POST /v3/kv/range HTTP/1.1\r\nHost: x\r\nContent-Length: 14\r\n\r\n{\"key\":\"YQ==\"}";
    worker.receive(id, request.into(), now_ms);
    (0..5).for_each(|_| flood.turn());
    assert!(flood.fixture.server.connections.output.bytes() > 200_000);
}

#[test]
fn reads_of_small_calls_shrink_with_the_budget_and_those_of_large_ones_do_not() {
    for has_worker in [false, true] {
        let mut flood = Flood::with_worker(1, has_worker);
        let mut next_read = |used_mib: u64, value_bytes: usize| {
            let budget = MemoryBudget { limit_bytes: 256 << 20, used_bytes: used_mib << 20 };
            flood.fixture.server.set_memory_budget(budget);
            flood.time(0, PUT, &put("a", vec![0; value_bytes]));
            let endpoint = flood.fixture.endpoint();
            endpoint.calls_per_read() * endpoint.bytes_per_call(flood.peers[0].id).unwrap()
        };
        let (small, tight) = (next_read(0, 1), next_read(200, 1));
        assert!(small < 32 << 10 && tight == small / 8, "{small} {tight}");
        assert!(next_read(200, 3_000) > 64 << 10);
    }
}

#[test]
fn read_stays_long_beside_many_connections_with_few_calls() {
    let mut flood = Flood::new(2_000);
    (0..2_000).for_each(|at| flood.call(at, PUT, &put("a", vec![])));
    assert_eq!(flood.fixture.server.connections.calls_per_read(), (65_536 - 2_000) / 64);
}

#[test]
fn many_connections_that_read_nothing_hold_little_without_a_budget() {
    let all = RangeRequest { range_end: "key0".into(), serializable: true, ..get("key/") };
    let one = RangeRequest { serializable: true, ..get("key/1") };
    let mut unsent = Vec::new();
    for (path, request, calls) in
        [("/etcdserverpb.KV/RangeStream", &all, 1), (RANGE, &all, 1), (RANGE, &one, 25)]
    {
        let mut flood = Flood::new(1_000);
        flood.fill(40, 50_000);
        // The modest client has a watch that it does not read.
        let watch = flood.peers[0].open(&mut flood.fixture, WATCH, &[]);
        flood.repeat((0, watch), &create("key/0".into()), 1);
        (0..8).for_each(|_| flood.fill(1, 50_000));
        let Flood { fixture, peers, .. } = &mut flood;
        assert!(fixture.server.connections.output.bytes() > 200_000);
        for peer in &mut peers[1..] {
            (0..calls).for_each(|_| _ = peer.call(fixture, path, request));
        }
        // The sockets take nothing.
        (0..2_000).for_each(|_| fixture.turn());
        unsent.push(fixture.server.connections.output.bytes() >> 20);
        let modest = peers[0].call(fixture, RANGE, &one);
        fixture.turn();
        peers[0].take(fixture);
        assert_eq!(peers[0].status(modest).0, Some("0"));
    }
    assert!(unsent.iter().all(|mib| (64..330).contains(mib)), "{unsent:?}");
}
