//! Streams with much work share the scheduler's budget with all other reads.

use std::io::Write;

use flate2::write::GzEncoder;
use prost::Message;

use super::fixture::{Fixture, frame};
use super::flood::{Flood, GRANT, PUT, RANGE, get, put};
use crate::grpc;
use crate::h2::encode_block;
use crate::node::MemoryBudget;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, RangeRequest,
    WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use crate::rpc::{ListenerKind, limits};

pub const WATCH: &str = "/etcdserverpb.Watch/Watch";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

pub fn create(key: String) -> WatchRequest {
    let create = WatchCreateRequest { key: key.into(), ..Default::default() };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

fn progress() -> WatchRequest {
    WatchRequest { request_union: Some(RequestUnion::ProgressRequest(WatchProgressRequest {})) }
}

impl Flood {
    /// Sends `count` copies of `request` at once.
    pub fn repeat(&mut self, (at, stream): (usize, u32), request: &impl Message, count: usize) {
        let message = request.encode_to_vec();
        let bytes = [&grpc::encode_prefix(message.len())[..], &message].concat().repeat(count);
        for part in bytes.chunks(16_384) {
            self.peers[at].send(&mut self.fixture, &frame(0, 0, stream, part));
        }
    }

    /// Opens a stream whose responses the client reads.
    pub fn stream(&mut self, at: usize, path: &str) -> (usize, u32) {
        let stream = self.peers[at].open(&mut self.fixture, path, &[]);
        self.peers[at].send(&mut self.fixture, &frame(8, 0, stream, &(1u32 << 30).to_be_bytes()));
        (at, stream)
    }

    pub fn responses(&self, (at, stream): (usize, u32)) -> Vec<WatchResponse> {
        self.peers[at].answers.get(&stream).map_or_else(Vec::new, |it| it.messages())
    }

    pub fn watchers(&self) -> usize {
        self.fixture.server.core.watch.hub.len()
    }
}

#[test]
fn more_large_lists_gain_a_certificate_nothing() {
    let mut flood = Flood::new(5);
    flood.fill(4_000, 1_000);
    for (n, peer) in flood.peers.iter_mut().enumerate() {
        flood.fixture.server.secured(peer.id, Some(if n == 0 { "one" } else { "many" }));
        // INITIAL_WINDOW_SIZE 16 MiB.
        peer.send(&mut flood.fixture, &frame(4, 0, 0, &[0, 4, 1, 0, 0, 0]));
    }
    let list = RangeRequest { range_end: "key0".into(), ..get("key/") };
    (0..80).for_each(|n| flood.call(1 + n % 4, RANGE, &list));
    (0..40).for_each(|_| flood.turn());
    let turns = flood.time(0, RANGE, &list);
    assert!(turns <= 15 && flood.open.len() > 70, "{turns}");
}

#[test]
fn sorted_lists_share_one_limit_on_memory_and_all_end() {
    let mut flood = Flood::new(4);
    flood.fill(20_000, 0);
    // The heap is near the budget, so that the limit is 0.8 MiB. Each list needs 0.7 MiB.
    flood
        .fixture
        .server
        .set_memory_budget(MemoryBudget { limit_bytes: 1 << 27, used_bytes: 1 << 27 });
    for peer in &mut flood.peers {
        // INITIAL_WINDOW_SIZE 16 MiB.
        peer.send(&mut flood.fixture, &frame(4, 0, 0, &[0, 4, 1, 0, 0, 0]));
    }
    let list = RangeRequest { range_end: "key0".into(), sort_order: 2, ..get("key/") };
    (0..16).for_each(|n| flood.call(n % 4, RANGE, &list));
    let bytes = |it: &Flood| {
        it.fixture.server.core.scheduler.streams.sorts.iter().map(|it| it.1).sum::<usize>()
    };
    flood.expect_turns_until(|it| {
        assert!(bytes(it) < 4 << 20, "{}", bytes(it));
        it.open.is_empty()
    });
    assert_eq!(bytes(&flood), 0);
}

#[test]
fn unread_sorted_lists_hold_up_only_their_connection() {
    let mut flood = Flood::new(2);
    flood.fill(20_000, 0);
    let budget = MemoryBudget { limit_bytes: 1 << 27, used_bytes: 100 << 20 };
    flood.fixture.server.set_memory_budget(budget);
    // INITIAL_WINDOW_SIZE 0, and 16 MiB.
    flood.peers[0].send(&mut flood.fixture, &frame(4, 0, 0, &[0, 4, 0, 0, 0, 0]));
    flood.peers[1].send(&mut flood.fixture, &frame(4, 0, 0, &[0, 4, 1, 0, 0, 0]));
    let list = RangeRequest { range_end: "key0".into(), sort_order: 2, ..get("key/") };
    (0..6).for_each(|_| flood.call(0, RANGE, &list));
    (0..200).for_each(|_| flood.turn());
    let sorts = &flood.fixture.server.core.scheduler.streams.sorts;
    assert!((800_000..3 << 20).contains(&sorts.iter().map(|it| it.1).sum::<usize>()));
    assert!(flood.time(1, RANGE, &list) < 50);
    flood.peers[0].send(&mut flood.fixture, &frame(4, 0, 0, &[0, 4, 1, 0, 0, 0]));
    flood.finish();
}

#[test]
fn paused_sorted_lists_free_the_room_that_their_jobs_have_reserved() {
    let mut flood = Flood::with_worker(21, true);
    flood.fill(20_000, 0);
    flood.time(0, PUT, &put("large", vec![1; 900_000]));
    // These connections do not read, so the limits of the first one are at their lowest.
    (1..21).for_each(|at| _ = flood.peers[at].call(&mut flood.fixture, RANGE, &get("large")));
    (0..20).for_each(|_| flood.turn());
    flood
        .fixture
        .server
        .set_memory_budget(MemoryBudget { limit_bytes: 1 << 27, used_bytes: 90 << 20 });
    // INITIAL_WINDOW_SIZE 16 MiB.
    flood.peers[0].send(&mut flood.fixture, &frame(4, 0, 0, &[0, 4, 1, 0, 0, 0]));
    let list = RangeRequest { range_end: "key0".into(), sort_order: 2, ..get("key/") };
    for _ in 0..12 {
        flood.call(0, RANGE, &list);
        flood.call(0, PUT, &put("a", vec![]));
        flood.turn();
    }
    flood.finish();
}

#[test]
fn sorted_list_waits_for_one_list_of_each_other_connection_at_most() {
    let mut flood = Flood::new(3);
    flood.fill(20_000, 0);
    let budget = MemoryBudget { limit_bytes: 1 << 27, used_bytes: 100 << 20 };
    flood.fixture.server.set_memory_budget(budget);
    for peer in &mut flood.peers {
        // INITIAL_WINDOW_SIZE 16 MiB.
        peer.send(&mut flood.fixture, &frame(4, 0, 0, &[0, 4, 1, 0, 0, 0]));
    }
    let list = RangeRequest { range_end: "key0".into(), sort_order: 2, ..get("key/") };
    (0..16).for_each(|n| flood.call(n % 2, RANGE, &list));
    (0..10).for_each(|_| flood.turn());
    flood.time(2, RANGE, &list);
    assert!(flood.open.len() >= 12, "{}", flood.open.len());
}

#[test]
fn requests_of_a_watch_stream_are_spread_over_turns_and_let_others_pass() {
    let mut flood = Flood::new(2);
    let (greedy, modest) = (flood.stream(0, WATCH), flood.stream(1, WATCH));
    flood.repeat(greedy, &create("a".into()), 20_000);
    flood.repeat(greedy, &progress(), 500);
    flood.repeat(modest, &create("b".into()), 1);
    (0..2).for_each(|_| flood.turn());
    assert!(flood.watchers() < 5_000, "{}", flood.watchers());
    assert_eq!(flood.responses(modest).len(), 1);
    (0..60).for_each(|_| flood.turn());
    assert!((20_000..20_200).contains(&flood.responses(greedy).len()));
    flood.expect_turns_until(|it| it.responses(greedy).len() == 20_500);
    let ids = flood.responses(greedy).into_iter().map(|it| it.watch_id);
    assert!(ids.eq((0..20_000).chain([-1; 500])));
}

#[test]
fn requests_of_a_stream_wait_while_its_responses_are_not_read() {
    for is_watch in [true, false] {
        let mut flood = Flood::new(1);
        flood.time(0, GRANT, &LeaseGrantRequest { id: i64::MAX, ttl: 600 });
        let path = if is_watch { WATCH } else { KEEP_ALIVE };
        let stream = flood.peers[0].open(&mut flood.fixture, path, &[]);
        if is_watch {
            flood.repeat((0, stream), &create("a".into()), 1);
        }
        let mut sent = usize::from(is_watch);
        // Returns the unsent output afterwards.
        let mut send = || {
            match is_watch {
                true => flood.repeat((0, stream), &progress(), 1_000),
                false => flood.repeat((0, stream), &LeaseKeepAliveRequest { id: i64::MAX }, 1_000),
            }
            sent += 1_000;
            (0..3).for_each(|_| flood.turn());
            flood.fixture.server.connections.get(flood.peers[0].id).unwrap().queued_total()
        };
        let unsent = (0..200).map(|_| send()).find(|it| *it >= 2 << 20).unwrap();
        // These still fit into the window.
        assert_eq!([send(), send()], [unsent; 2]);
        flood.peers[0].grant(&mut flood.fixture, stream, 1 << 29);
        (0..200).for_each(|_| flood.turn());
        let responses = flood.peers[0].answers[&stream].messages::<()>();
        assert_eq!(responses.len(), sent);
    }
}

#[test]
fn flood_of_renewals_waits_and_lets_those_of_others_pass() {
    let mut flood = Flood::new(5);
    flood.time(0, GRANT, &LeaseGrantRequest { id: 1, ttl: 600 });
    let renewal = LeaseKeepAliveRequest { id: 1 };
    let greedy = Vec::from_iter((0..80).map(|n| flood.stream(1 + n % 4, KEEP_ALIVE)));
    greedy.iter().for_each(|stream| flood.repeat(*stream, &renewal, 1_000));
    let modest = flood.stream(0, KEEP_ALIVE);
    let count = |it: &Flood, (at, stream): (usize, u32)| {
        it.peers[at].answers.get(&stream).map_or(0, |it| it.messages::<()>().len())
    };
    for sent in 1..=3 {
        flood.repeat(modest, &renewal, 1);
        let turns = flood.expect_turns_until(|it| count(it, modest) == sent);
        assert!(turns <= 5, "{turns}");
        flood.expect_turns_until(|it| it.fixture.server.core.lease.keep_alives.len() < 4_000);
    }
    assert!(flood.time(0, RANGE, &get("a")) <= 3 && count(&flood, greedy[79]) < 1_000);
    flood.expect_turns_until(|it| it.fixture.server.core.scheduler.streams.is_empty());
    flood.expect_turns_until(|it| greedy.iter().all(|stream| count(it, *stream) == 1_000));
}

#[test]
fn many_renewals_of_one_stream_pass_a_burst_of_lists() {
    let mut flood = Flood::new(301);
    flood.fill(2_000, 1);
    let list = RangeRequest { range_end: "key0".into(), ..get("key/") };
    (0..1_200).for_each(|n| flood.call(n % 300, RANGE, &list));
    flood.turn();
    let (at, stream) = flood.stream(300, KEEP_ALIVE);
    flood.repeat((at, stream), &LeaseKeepAliveRequest { id: 1 }, 100);
    let answers = |it: &Flood| it.peers[at].answers[&stream].messages::<LeaseKeepAliveResponse>();
    assert!(flood.expect_turns_until(|it| answers(it).len() == 100) <= 3);
}

#[test]
fn unanswered_renewals_share_one_limit() {
    let mut fixture = Fixture::unready();
    let mut peers = [(); 2].map(|()| fixture.connect());
    let renewal = [0, 0, 0, 0, 2, 8, 1];
    for (peer, (streams, count)) in peers.iter_mut().zip([(20, 1_000), (1, 50)]) {
        for _ in 0..streams {
            let stream = peer.open(&mut fixture, KEEP_ALIVE, &[]);
            peer.send(&mut fixture, &frame(0, 0, stream, &renewal.repeat(count)));
            fixture.turn();
        }
    }
    assert_eq!(fixture.server.core.lease.keep_alives.len(), 8_193 + 50);
}

#[test]
fn watchers_of_an_ended_stream_are_cancelled_over_several_turns() {
    let mut flood = Flood::new(1);
    let stream = flood.stream(0, WATCH);
    flood.repeat(stream, &create("a".into()), 50_000);
    flood.expect_turns_until(|it| it.watchers() == 50_000);
    // The error for a malformed message ends the stream.
    flood.peers[0].send(&mut flood.fixture, &frame(0, 0, stream.1, &[0, 0, 0, 0, 1, 0xff]));
    flood.turn();
    flood.time(0, PUT, &put("a", vec![]));
    assert!((1..50_000).contains(&flood.watchers()), "{}", flood.watchers());
    flood.expect_turns_until(|it| it.watchers() == 0);
    assert_eq!(flood.responses(stream).len(), 50_000);
}

#[test]
fn periodic_progress_notifications_are_spread_over_turns() {
    for (streams, watchers) in [(20, 1_000), (1, 20_000)] {
        let mut flood = Flood::new(1);
        let create =
            WatchCreateRequest { key: "a".into(), progress_notify: true, ..Default::default() };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let streams = Vec::from_iter((0..streams).map(|_| flood.stream(0, WATCH)));
        for _ in 0..watchers / 1_000 {
            streams.iter().for_each(|stream| flood.repeat(*stream, &create, 1_000));
            flood.turn();
        }
        flood.expect_turns_until(|it| it.watchers() == 20_000);
        flood.fixture.now_ms += 600_000;
        let is_notified =
            |it: &Flood| streams.iter().all(|at| it.responses(*at).len() == 2 * watchers);
        assert!(flood.expect_turns_until(is_notified) >= 4);
    }
}

#[test]
fn periodic_progress_notifications_go_on_when_earlier_ones_have_been_read() {
    const WATCHERS: usize = 150_000;
    let mut flood = Flood::new(1);
    let create =
        WatchCreateRequest { key: "a".into(), progress_notify: true, ..Default::default() };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let stream = flood.stream(0, WATCH);
    for _ in 0..WATCHERS / 1_000 {
        flood.repeat(stream, &create, 1_000);
        (0..3).for_each(|_| flood.turn());
    }
    flood.fixture.now_ms += 600_000;
    (0..40).for_each(|_| flood.fixture.turn());
    (0..400).for_each(|_| flood.turn());
    assert_eq!(flood.responses(stream).len(), 2 * WATCHERS);
}

fn compressed(request: &impl Message) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::best());
    encoder.write_all(&request.encode_to_vec()).unwrap();
    let message = encoder.finish().unwrap();
    [&[1][..], &(message.len() as u32).to_be_bytes(), &message].concat()
}

#[test]
fn compressed_request_that_has_waited_gets_its_large_response() {
    let mut flood = Flood::new(1);
    flood.fill(2_000, 1_000);
    // INITIAL_WINDOW_SIZE 16 MiB.
    flood.peers[0].send(&mut flood.fixture, &frame(4, 0, 0, &[0, 4, 1, 0, 0, 0]));
    for path in [RANGE, "/etcdserverpb.KV/RangeStream"] {
        for serializable in [true, false] {
            let list = RangeRequest { range_end: "key0".into(), serializable, ..get("key/") };
            let Flood { fixture, peers, open, .. } = &mut flood;
            fixture.server.core.scheduler.charge(limits::TURN_COST);
            let stream = peers[0].open(fixture, path, &[(b"grpc-encoding", b"gzip")]);
            peers[0].send(fixture, &frame(0, 1, stream, &compressed(&list)));
            open.push((0, stream));
            flood.finish();
        }
    }
}

#[test]
fn compressed_requests_are_decompressed_in_turns_and_within_the_budget() {
    let mut flood = Flood::new(2);
    let framed = compressed(&put("large", vec![0; 1_000_000]));
    for n in 0..100 {
        let Flood { fixture, peers, open, .. } = &mut flood;
        let stream = peers[0].open(fixture, PUT, &[(b"grpc-encoding", b"gzip")]);
        let (first, last) = framed.split_at(n % 8);
        peers[0].send(fixture, &[frame(0, 0, stream, first), frame(0, 1, stream, last)].concat());
        open.push((0, stream));
    }
    let waiting = |it: &Flood| it.fixture.server.connections.large_messages.bytes();
    assert!(waiting(&flood) < 4 << 20);
    assert!(flood.time(1, RANGE, &get("a")) <= 3);
    flood.expect_turns_until(|it| {
        assert!(waiting(it) < 10 << 20);
        it.open.is_empty()
    });
}

#[test]
fn compressed_requests_of_many_connections_reserve_their_memory_and_let_small_ones_pass() {
    const CONNECTIONS: usize = 200;
    let mut flood = Flood::new(CONNECTIONS + 1);
    let send = |flood: &mut Flood, connection: usize, framed: &[u8]| {
        let Flood { fixture, peers, open, .. } = flood;
        let stream = peers[connection].open(fixture, PUT, &[(b"grpc-encoding", b"gzip")]);
        peers[connection].send(fixture, &frame(0, 1, stream, framed));
        open.push((connection, stream));
        (connection, stream)
    };
    let large = compressed(&put("large", vec![0; 1_000_000]));
    (0..CONNECTIONS).for_each(|it| _ = send(&mut flood, it, &large));
    // The log writes nothing, so the decompressed requests stay.
    (0..300).for_each(|_| flood.fixture.turn());
    let waiting = flood.fixture.server.connections.large_messages.bytes();
    assert!(waiting < 2 * limits::LARGE_REQUESTS_BYTES_MAX, "{waiting} bytes");
    let small = send(&mut flood, CONNECTIONS, &compressed(&put("small", vec![0; 1_000])));
    flood.expect_turns_until(|it| !it.open.contains(&small));
    assert!(flood.open.len() > CONNECTIONS / 2);
    flood.finish();
}

#[test]
fn compressed_renewals_on_new_streams_do_not_pass_waiting_reads() {
    let mut flood = Flood::new(2);
    // An unknown field of a megabyte.
    let renewal = compressed(&put("", vec![0; 1_000_000]));
    flood.fixture.server.core.scheduler.charge(limits::TURN_COST);
    flood.call(1, RANGE, &RangeRequest { serializable: true, ..get("a") });
    for _ in 0..10 {
        flood.turn();
        let Flood { fixture, peers, .. } = &mut flood;
        let path = "/etcdserverpb.Lease/LeaseKeepAlive";
        let stream = peers[0].open(fixture, path, &[(b"grpc-encoding", b"gzip")]);
        peers[0].send(fixture, &frame(0, 0, stream, &renewal));
    }
    assert_eq!(flood.open, []);
}

#[test]
fn held_requests_of_an_http1_stream_share_a_turn() {
    let mut flood = Flood::new(1);
    let server = &mut flood.fixture.server;
    let id = server.connect(ListenerKind::Client, 0).unwrap();
    let head = "POST /v3/watch HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n";
    let chunk = "21\r\n{\"create_request\":{\"key\":\"YQ==\"}}\r\n";
    server.core.scheduler.charge(limits::TURN_COST);
    server.receive(id, [head, &chunk.repeat(200)].concat().into(), flood.fixture.now_ms);
    (0..2).for_each(|_| flood.turn());
    assert_eq!(flood.watchers(), 200);
}

#[test]
fn pages_of_metrics_take_turns_and_wait_while_they_are_not_read() {
    let mut flood = Flood::new(1);
    let get_page = "GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n";
    let server = &mut flood.fixture.server;
    let id = server.connect(ListenerKind::Client, 0).unwrap();
    server.receive(id, get_page.repeat(50).into(), flood.fixture.now_ms);
    assert!(flood.time(0, RANGE, &get("a")) <= 3);
    let mut pages = Vec::new();
    for _ in 0..60 {
        let mut output = Vec::new();
        flood.fixture.server.take_output(id, usize::MAX, &mut output);
        pages.push(String::from_utf8(output).unwrap().matches("HTTP/1.1 200").count());
        flood.turn();
    }
    assert!(pages.iter().all(|it| *it <= 5) && pages.iter().sum::<usize>() == 50, "{pages:?}");

    let head: [(&[u8], &[u8]); 4] = [
        (b":method", b"GET"),
        (b":scheme", b"http"),
        (b":path", b"/metrics"),
        (b":authority", b"x"),
    ];
    for stream in (101..301).step_by(2) {
        flood.peers[0].send(&mut flood.fixture, &frame(1, 5, stream, &encode_block(&head)));
        flood.fixture.turn();
    }
    let unsent = flood.fixture.server.connections.get(flood.peers[0].id).unwrap().queued_total();
    assert!((1 << 20..2 << 20).contains(&unsent), "{unsent}");
}

#[test]
fn stream_of_requests_never_has_a_large_window() {
    for has_worker in [false, true] {
        let mut flood = Flood::with_worker(1, has_worker);
        let stream = flood.stream(0, WATCH);
        for sent in (1..=20).map(|n| n * 7_000) {
            flood.repeat(stream, &progress(), 1_000);
            (0..3).for_each(|_| flood.turn());
            // The client may also have been told to narrow its window by 60 KiB.
            let window = 65_535 + flood.peers[0].answers[&stream.1].given - sent;
            assert!((72 << 10..=80 << 10).contains(&window), "{window}");
        }
    }
}

#[test]
fn renewal_waits_only_briefly_behind_a_thousand_new_greedy_connections() {
    let mut flood = Flood::new(1_001);
    let streams = Vec::from_iter((0..=1_000).map(|at| flood.stream(at, KEEP_ALIVE)));
    let request = LeaseKeepAliveRequest { id: 7 };
    streams[1..].iter().for_each(|it| flood.repeat(*it, &request, 300));
    flood.repeat(streams[0], &request, 1);
    let is_answered =
        |it: &Flood| it.peers[0].answers.get(&streams[0].1).is_some_and(|it| !it.data.is_empty());
    let turns = flood.expect_turns_until(is_answered);
    assert!(turns < 40, "{turns}");
}
