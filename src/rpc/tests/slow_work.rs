//! Work that takes far longer than its estimate.

use std::cell::Cell;

use super::fixture::{Fixture, Peer, frame};
use super::flood::{Flood, PUT, RANGE, get, put};
use crate::h2::encode_block;
use crate::node::{MemoryBudget, Stopwatch};
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::{
    AuthUserAddRequest, RangeRequest, StatusRequest, WatchCreateRequest, WatchRequest,
};

/// Each piece of work that is measured takes two milliseconds or more.
fn slow_flood(connections: usize) -> Flood {
    thread_local!(static NOW_NS: Cell<u64> = const { Cell::new(0) });
    let mut flood = Flood::new(connections);
    let clock = || NOW_NS.replace(NOW_NS.get() + 2_000_000);
    flood
        .fixture
        .server
        .node_mut()
        .set_stopwatch(Stopwatch::new(clock, || NOW_NS.get() / 4_000_000 + 1));
    flood
}

/// The most by which `count` rises in a turn, together with the input before it. It must reach 100.
fn most_in_a_turn(flood: &mut Flood, count: impl Fn(&mut Flood) -> usize) -> usize {
    let (mut most, mut last) = (0, 0);
    for _ in 0..1_000 {
        flood.turn();
        let now = count(flood);
        most = most.max(now - std::mem::replace(&mut last, now));
    }
    assert_eq!(last, 100);
    most
}

#[test]
fn slow_calls_end_the_turn_and_let_others_pass() {
    for kind in 0..4 {
        let mut flood = slow_flood(2);
        let start = |flood: &mut Flood| match kind {
            0 => flood.call(0, "/etcdserverpb.Maintenance/Status", &StatusRequest {}),
            1 => flood.call(0, RANGE, &get("a")),
            2 => flood.call(0, RANGE, &RangeRequest { serializable: true, ..get("a") }),
            _ => flood.call(0, PUT, &put("a", vec![1])),
        };
        (0..100).for_each(|_| start(&mut flood));
        let most = most_in_a_turn(&mut flood, |it| 100 - it.open.len());
        assert!(most <= 5, "{kind}: {most}");
        (0..1_000).for_each(|_| start(&mut flood));
        flood.expect_modest_client_passes(1);
    }
}

#[test]
fn slow_refusals_of_writes_end_the_turn() {
    let mut flood = slow_flood(1);
    let user = AuthUserAddRequest { password: "a".repeat(100), ..Default::default() };
    let streams = [(); 100]
        .map(|()| flood.peers[0].call(&mut flood.fixture, "/etcdserverpb.Auth/UserAdd", &user));
    let refused = |it: &mut Flood| {
        streams.iter().filter(|stream| it.peers[0].status(**stream).0.is_some()).count()
    };
    let most = most_in_a_turn(&mut flood, refused);
    assert!(most <= 5, "{most}");
}

#[test]
fn slow_requests_of_a_stream_end_the_turn() {
    let mut flood = slow_flood(1);
    let stream = flood.peers[0].open(&mut flood.fixture, "/etcdserverpb.Watch/Watch", &[]);
    let create = WatchCreateRequest { key: "a".into(), ..Default::default() };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    (0..100).for_each(|_| flood.peers[0].message(&mut flood.fixture, stream, &create, false));
    let most = most_in_a_turn(&mut flood, |it| it.fixture.server.core.watch.hub.len());
    assert!(most <= 5, "{most}");
}

#[test]
fn slow_input_ends_the_reading_of_sockets() {
    let Flood { mut fixture, mut peers, .. } = slow_flood(1);
    let is_stopped = |_: &usize| {
        peers[0].open(&mut fixture, PUT, &[]);
        !fixture.server.wants_read(peers[0].id)
    };
    assert!((0..12).find(is_stopped).is_some());
    fixture.turn();
    assert!(fixture.server.wants_read(peers[0].id));
}

#[test]
fn slow_input_from_an_io_worker_ends_the_turn_and_lets_others_pass() {
    const STATUS: &str = "/etcdserverpb.Maintenance/Status";
    let mut fixture = slow_flood(0).fixture;
    fixture.worker = Some(fixture.server.add_worker());
    let [mut greedy, mut modest] = [(); 2].map(|()| fixture.connect());
    // The server refuses these at once, so the scheduler never sees them.
    let streams =
        [(); 500].map(|()| greedy.call(&mut fixture, "/no.Such/Method", &StatusRequest {}));
    let status = modest.call(&mut fixture, STATUS, &StatusRequest {});
    let answered = |peer: &Peer| peer.answers.values().filter(|it| it.status.is_some()).count();
    for _ in 0..3 {
        fixture.turn();
    }
    [&mut greedy, &mut modest].into_iter().for_each(|it| it.take(&mut fixture));
    assert_eq!(modest.status(status), (Some("0"), ""));
    assert!(answered(&greedy) < 100, "{}", answered(&greedy));
    assert!(!fixture.endpoint().wants_read(greedy.id) && fixture.endpoint().wants_read(modest.id));
    assert_eq!(fixture.server.next_deadline(fixture.now_ms), fixture.now_ms);

    (0..200).for_each(|_| fixture.turn());
    greedy.take(&mut fixture);
    assert_eq!(answered(&greedy), streams.len());
    assert!(fixture.endpoint().wants_read(greedy.id));
}

/// This many calls that the server refuses at once, as one read.
fn unknown_calls(count: u32) -> Vec<u8> {
    let block = encode_block(&[
        (&b":method"[..], &b"POST"[..]),
        (b":scheme", b"http"),
        (b":path", b"/no.Such/Method"),
        (b"content-type", b"application/grpc"),
    ]);
    (0..count).flat_map(|nth| frame(1, 5, 2 * nth + 1, &block)).collect()
}

#[test]
fn slow_read_on_the_main_thread_is_spread_over_turns_and_lets_others_pass() {
    let mut fixture = slow_flood(0).fixture;
    let [mut greedy, mut modest] = [(); 2].map(|()| fixture.connect());
    let calls = unknown_calls(1_000);
    // One read of TLS records arrives in several parts.
    calls.chunks(calls.len() / 2).for_each(|part| greedy.send(&mut fixture, part));
    fixture.turn();
    assert!(!fixture.server.wants_read(greedy.id) && fixture.server.wants_read(modest.id));
    let status = modest.call(&mut fixture, "/etcdserverpb.Maintenance/Status", &StatusRequest {});
    fixture.turn();
    [&mut greedy, &mut modest].into_iter().for_each(|it| it.take(&mut fixture));
    assert_eq!(modest.status(status), (Some("0"), ""));
    assert!(greedy.answers.len() < 100 && greedy.answers.keys().all(|stream| *stream < 200));

    (0..200).for_each(|_| fixture.turn());
    greedy.take(&mut fixture);
    assert_eq!(greedy.answers.values().filter(|it| it.status.is_some()).count(), 1_000);
    assert!(fixture.server.wants_read(greedy.id));
}

/// Sends this many calls from each address in turn, and returns the connections. The first burst fills the backlog.
fn backlog_of(has_worker: bool, bursts: &[(&str, u32)]) -> (Fixture, Vec<Peer>) {
    let mut fixture = slow_flood(0).fixture;
    fixture.worker = has_worker.then(|| fixture.server.add_worker());
    let mut peers = Vec::from_iter(bursts.iter().map(|it| fixture.connect_from(it.0)));
    for (peer, (_, calls)) in peers.iter_mut().zip(bursts) {
        peer.send(&mut fixture, &unknown_calls(*calls));
        fixture.turn();
    }
    (fixture, peers)
}

/// Runs 30 turns, and returns which connections the server has closed.
fn closed_soon(fixture: &mut Fixture, peers: &[Peer]) -> Vec<bool> {
    (0..30).for_each(|_| fixture.turn());
    Vec::from_iter(peers.iter().map(|it| fixture.endpoint().should_close(it.id)))
}

#[test]
fn first_burst_of_slow_input_stops_nobody_but_shortens_batches() {
    for has_worker in [false, true] {
        let (mut fixture, mut peers) = backlog_of(has_worker, &[("a:1", 30_000), ("a:2", 0)]);
        assert!(fixture.server.wants_events() && fixture.endpoint().wants_read(peers[1].id));
        assert_eq!(closed_soon(&mut fixture, &peers), [false; 2]);
        let calls = (0..1_000).find(|_| {
            peers[1].call(&mut fixture, RANGE, &get("a"));
            !fixture.endpoint().wants_read(peers[1].id)
        });
        assert!(calls.is_some_and(|it| it < 200), "{calls:?}");
    }
}

#[test]
fn growing_backlog_holds_its_client_and_soon_closes_the_largest_connection() {
    for has_worker in [false, true] {
        let bursts = [("a:1", 30_000), ("a:2", 0), ("b:1", 0), ("a:3", 2_000)];
        let (mut fixture, peers) = backlog_of(has_worker, &bursts);
        assert!(fixture.server.wants_events() && fixture.endpoint().wants_read(peers[2].id));
        assert!(!fixture.endpoint().wants_read(peers[1].id));
        (0..10).for_each(|_| fixture.turn());
        assert!(!fixture.server.wants_events() && !fixture.endpoint().should_close(peers[0].id));
        assert_eq!(closed_soon(&mut fixture, &peers), [true, false, false, false]);
        assert!(fixture.endpoint().wants_read(peers[1].id));
    }
}

#[test]
fn backlog_that_grows_far_stops_all_reading_only_briefly() {
    for has_worker in [false, true] {
        let bursts = [("a:1", 15_000), ("b:1", 0), ("c:1", 30_000)];
        let (mut fixture, peers) = backlog_of(has_worker, &bursts);
        assert!(!fixture.server.wants_events());
        assert!(has_worker || !fixture.endpoint().wants_read(peers[1].id));
        assert_eq!(closed_soon(&mut fixture, &peers), [false, false, true]);
        assert!(fixture.server.wants_events() && fixture.endpoint().wants_read(peers[1].id));
    }
}

#[test]
fn small_excess_of_the_backlog_only_waits() {
    let (mut fixture, peers) = backlog_of(false, &[("a:1", 30_000), ("a:2", 0), ("a:3", 200)]);
    assert!(!fixture.endpoint().wants_read(peers[1].id));
    assert_eq!(closed_soon(&mut fixture, &peers), [false; 3]);
    assert!(fixture.endpoint().wants_read(peers[1].id));
}

#[test]
fn first_burst_may_not_stay_in_the_backlog_if_the_heap_is_full() {
    let (mut fixture, peers) = backlog_of(false, &[("a:1", 30_000)]);
    let budget = MemoryBudget { limit_bytes: 256 << 20, used_bytes: 250 << 20 };
    fixture.server.set_memory_budget(budget);
    assert_eq!(closed_soon(&mut fixture, &peers), [true]);
}

#[test]
fn reports_of_sent_output_do_not_pause_a_connection_beside_slow_input() {
    let mut fixture = slow_flood(0).fixture;
    fixture.worker = Some(fixture.server.add_worker());
    let [mut greedy, mut watcher] = [(); 2].map(|()| fixture.connect());
    let create = WatchCreateRequest { key: "a".into(), ..Default::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    for _ in 0..200 {
        let stream = watcher.open(&mut fixture, "/etcdserverpb.Watch/Watch", &[]);
        watcher.message(&mut fixture, stream, &request, false);
    }
    (0..1_000).for_each(|_| fixture.turn());
    (0..500).for_each(|_| _ = greedy.call(&mut fixture, "/no.Such/Method", &StatusRequest {}));
    // The worker reports the response on each stream as sent.
    watcher.take(&mut fixture);
    assert_eq!(watcher.answers.values().filter(|it| !it.data.is_empty()).count(), 200);
    fixture.turn();
    assert!(!fixture.endpoint().wants_read(greedy.id) && fixture.endpoint().wants_read(watcher.id));
}
