//! A server with an I/O worker: which thread does which work, and the limits on the queues between them.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::fixture::{Fixture, Peer, frame};
use crate::h2::{IoVectors, encode_block};
use crate::node::MemoryBudget;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::{
    Compare, PutRequest, PutResponse, RangeRequest, RangeResponse, SnapshotRequest, TxnRequest,
    WatchCancelRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use crate::rpc::{IoWorker, ListenerKind, SizedReads, limits};

const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";
const KEYS: usize = 400;

fn put(number: usize, byte: u8) -> PutRequest {
    PutRequest {
        key: format!("k{number:04}").into(),
        value: vec![byte; 10_000].into(),
        ..Default::default()
    }
}

fn all() -> RangeRequest {
    RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }
}

fn fill(fixture: &mut Fixture, byte: u8) {
    let mut writer = fixture.connect();
    for number in 0..KEYS {
        writer.call(fixture, PUT, &put(number, byte));
        fixture.settle();
    }
}

fn filled() -> (Fixture, Peer) {
    let mut fixture = Fixture::ready();
    fixture.worker = Some(fixture.server.add_worker());
    fill(&mut fixture, 1);
    let peer = fixture.connect();
    (fixture, peer)
}

#[test]
fn end_of_a_long_header_block_counts_as_all_its_bytes() {
    for has_worker in [false, true] {
        let mut fixture = Fixture::ready();
        fixture.worker = has_worker.then(|| fixture.server.add_worker());
        let mut peer = fixture.connect();
        peer.send(&mut fixture, &frame(1, 0, 1, &[0x83]));
        for _ in 0..20 {
            peer.send(&mut fixture, &frame(9, 0, 1, &[0x90; 16_000]));
            fixture.settle();
        }
        let unfinished = match &mut fixture.worker {
            Some(worker) => worker.unfinished(peer.id),
            None => fixture.server.unfinished(peer.id),
        };
        assert_eq!(unfinished.header_bytes, 320_001);
        let (other, now_ms) = (fixture.connect(), fixture.now_ms);
        fixture.endpoint().receive(peer.id, frame(9, 4, 1, &[]).into(), now_ms);
        // The main thread measures the time of a read instead.
        assert!(!has_worker || !fixture.endpoint().wants_read(other.id));
    }
}

#[test]
fn indexed_headers_fill_the_batch_of_an_io_worker_by_their_decoded_size() {
    let long = [b'a'; 3_800];
    for (path, value, batch) in [(RANGE, &long[..], 200..300), ("/health", &[], 400..800)] {
        let mut fixture = Fixture::ready();
        fixture.worker = Some(fixture.server.add_worker());
        let mut peer = fixture.connect();
        let fields: [(&[u8], &[u8]); 3] =
            [(b":method", b"POST"), (b":scheme", b"http"), (b":path", path.as_bytes())];
        // A literal that enters the table has the first byte 0x40, and then the index 62.
        let mut literal = vec![0x40, 1, b'x'];
        literal.extend(if value.is_empty() { &[0][..] } else { &[0x7f, 0xd9, 0x1c] });
        literal.extend(value);
        let requests = (0..2_000).find(|nth| {
            let header = if *nth == 0 { &literal[..] } else { &[0x80 | 62] };
            let block = [&encode_block(&fields)[..], header].concat();
            peer.send(&mut fixture, &frame(1, 5, 2 * nth + 1, &block));
            !fixture.endpoint().wants_read(peer.id)
        });
        assert!(requests.is_some_and(|it| batch.contains(&it)), "{requests:?}");
    }
}

#[test]
fn transactions_fill_the_batch_of_an_io_worker_by_their_decoded_size() {
    let mut fixture = Fixture::ready();
    fixture.worker = Some(fixture.server.add_worker());
    let mut peer = fixture.connect();
    let compare = Compare { key: "k".into(), ..Default::default() };
    let txn = TxnRequest { compare: vec![compare; 128], ..Default::default() };
    let requests = (0..1_000).find(|_| {
        peer.call(&mut fixture, "/etcdserverpb.KV/Txn", &txn);
        !fixture.endpoint().wants_read(peer.id)
    });
    assert!(requests.is_some_and(|it| it < 30), "{requests:?}");
}

#[test]
fn short_frames_fill_the_batch_of_an_io_worker_by_their_number() {
    let mut fixture = Fixture::ready();
    fixture.worker = Some(fixture.server.add_worker());
    let mut peer = fixture.connect();
    let stream = peer.open(&mut fixture, PUT, &[]);
    let frames = (0..30_000).find(|_| {
        peer.send(&mut fixture, &frame(0, 0, stream, &[0]));
        !fixture.endpoint().wants_read(peer.id)
    });
    assert!(frames.is_some_and(|it| it < 1_100), "{frames:?}");
}

#[test]
fn input_counts_for_the_last_user_of_its_connection_or_else_its_certificate_or_host() {
    for has_worker in [false, true] {
        let mut fixture = Fixture::ready();
        fixture.server.keep_statistics();
        let token = fixture.secure();
        fixture.worker = has_worker.then(|| fixture.server.add_worker());
        let mut peers = ["10.0.0.1:1", "10.0.0.1:2", "10.0.0.2:1", "10.0.0.1:3", "10.0.0.1:4"]
            .map(|address| fixture.connect_from(address));
        fixture.endpoint().secured(peers[3].id, Some("name"));
        for fields in [&[(&b"token"[..], token.as_bytes())][..], &[]] {
            let stream = peers[4].open(&mut fixture, RANGE, fields);
            peers[4].message(&mut fixture, stream, &all(), true);
            fixture.settle();
        }
        let sources = peers.each_ref().map(|peer| match &mut fixture.worker {
            Some(worker) => worker.source(peer.id).unwrap(),
            None => fixture.server.source(peer.id).unwrap(),
        });
        assert_eq!(sources[0], sources[1]);
        assert_eq!(BTreeSet::from(sources).len(), 4);
        let at_server = Vec::from_iter(fixture.server.connections.iter().map(|it| it.source()));
        assert!(sources.iter().all(|source| at_server.contains(source)));
    }
}

fn front(fixture: &mut Fixture) -> &mut IoWorker {
    fixture.worker.as_mut().unwrap()
}

/// Runs the server and its I/O worker until all work is done. Returns the number of store reads that the worker has run
/// for the server.
fn work(fixture: &mut Fixture, peer: &mut Peer) -> usize {
    let mut read_jobs = 0;
    for _ in 0..100 {
        fixture.turn();
        fixture.finish_log_write();
        while front(fixture).run_read_job() {
            read_jobs += 1;
        }
        peer.take(fixture);
    }
    read_jobs
}

/// The output that the server counts as unsent, over all connections.
fn queued(fixture: &mut Fixture) -> usize {
    let connections = &mut fixture.server.connections;
    connections.ids().into_iter().map(|id| connections.get(id).unwrap().queued_total()).sum()
}

#[test]
fn large_range_streamed_by_an_io_worker_does_not_see_later_writes() {
    let (mut fixture, mut peer) = filled();
    let stream = peer.call(&mut fixture, RANGE, &all());
    peer.grant(&mut fixture, stream, 1 << 30);
    fixture.settle();
    fill(&mut fixture, 2);
    peer.take(&mut fixture);
    assert!(!peer.answers.contains_key(&stream), "the main thread produces no slice");
    assert!(work(&mut fixture, &mut peer) >= 4);
    let kvs = peer.answers[&stream].message::<RangeResponse>().kvs;
    assert!(kvs.len() == KEYS && kvs.iter().all(|kv| kv.value == put(0, 1).value));
    assert_eq!(fixture.server.node().applier.store.reader_count(), 0);
}

#[test]
fn unread_range_responses_use_bounded_memory_that_cancelling_frees() {
    let (mut fixture, mut peer) = filled();
    let streams: Vec<u32> = (0..600).map(|_| peer.call(&mut fixture, RANGE, &all())).collect();
    // A pending write keeps the main thread from producing slices itself.
    peer.call(&mut fixture, PUT, &put(0, 2));
    (0..8).for_each(|_| fixture.turn());
    work(&mut fixture, &mut peer);
    let waiting = queued(&mut fixture);
    assert!(
        (limits::CONNECTION_OUTPUT_SOFT_BYTES..limits::CONNECTION_OUTPUT_MAX_BYTES)
            .contains(&waiting),
        "{waiting}"
    );
    for stream in streams {
        peer.send(&mut fixture, &frame(3, 0, stream, &8_u32.to_be_bytes()));
    }
    work(&mut fixture, &mut peer);
    assert!(queued(&mut fixture) < 2 * limits::UNREPORTED_BYTES_MAX);
    assert_eq!(fixture.server.node().applier.store.reader_count(), 0);
}

#[test]
fn short_unsent_output_at_an_io_worker_counts_until_it_is_sent() {
    let (mut fixture, mut peer) = filled();
    let counted = |fixture: &mut Fixture| {
        let connections = &mut fixture.server.connections;
        let ids = connections.ids().into_iter();
        ids.map(|id| connections.get(id).unwrap().count_output()).sum::<usize>()
    };
    for _ in 0..5 {
        peer.call(&mut fixture, RANGE, &RangeRequest { key: "k0001".into(), ..Default::default() });
    }
    fixture.settle();
    assert!(counted(&mut fixture) > 40_000);
    work(&mut fixture, &mut peer);
    assert!(counted(&mut fixture) < limits::STREAM_OUTPUT_MIN_BYTES);
}

#[test]
fn io_worker_sends_past_events_unless_the_watch_is_cancelled() {
    for cancels in [false, true] {
        let (mut fixture, mut peer) = filled();
        let stream = peer.open(&mut fixture, "/etcdserverpb.Watch/Watch", &[]);
        peer.grant(&mut fixture, stream, 1 << 30);
        let create = WatchCreateRequest {
            key: "k".into(),
            range_end: "l".into(),
            start_revision: 1,
            ..Default::default()
        };
        let cancel =
            cancels.then_some(RequestUnion::CancelRequest(WatchCancelRequest { watch_id: 0 }));
        for request_union in [Some(RequestUnion::CreateRequest(create)), cancel] {
            peer.message(&mut fixture, stream, &WatchRequest { request_union }, false);
            fixture.settle();
        }
        peer.call(&mut fixture, PUT, &put(0, 2));
        assert!(work(&mut fixture, &mut peer) > 0);
        let events = peer.answers[&stream]
            .messages::<WatchResponse>()
            .into_iter()
            .flat_map(|response| response.events);
        let last = if cancels { 1 } else { KEYS as i64 + 2 };
        assert!(events.map(|event| event.kv.unwrap().mod_revision).eq(2..=last));
        assert_eq!(fixture.server.core.watch.hub.unsynced(), 0);
    }
}

#[test]
fn unsynced_watchers_on_an_io_worker_are_served_round_robin() {
    let (mut fixture, mut peer) = filled();
    (2..5).for_each(|byte| fill(&mut fixture, byte));
    let RangeRequest { key, range_end, .. } = all();
    let create = WatchCreateRequest { key, range_end, start_revision: 1, ..Default::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let streams = [(); 6].map(|()| {
        let stream = peer.open(&mut fixture, "/etcdserverpb.Watch/Watch", &[]);
        peer.grant(&mut fixture, stream, 64 << 20);
        peer.message(&mut fixture, stream, &request, false);
        stream
    });
    fixture.settle();
    // Each iteration sends one response.
    for _ in streams {
        while front(&mut fixture).run_read_job() {}
        fixture.turn();
        peer.take(&mut fixture);
    }
    let responses = streams.map(|stream| peer.answers[&stream].messages::<WatchResponse>().len());
    assert_eq!(responses, [2; 6], "the creation, and one response with events");
}

#[test]
fn io_worker_stops_reading_when_too_much_input_or_too_many_calls_are_pending() {
    let (mut fixture, mut peer) = filled();
    for _ in 0..=limits::REPORTED_BYTES_MAX / 10_000 {
        peer.call(&mut fixture, PUT, &put(0, 2));
    }
    assert!(!fixture.endpoint().wants_read(peer.id));
    fixture.turn();
    assert!(fixture.endpoint().wants_read(peer.id));
    for _ in 0..limits::CONNECTION_CALLS_MAX {
        peer.call(&mut fixture, PUT, &PutRequest { key: "k".into(), ..Default::default() });
    }
    fixture.turn();
    assert!(!fixture.endpoint().wants_read(peer.id));
    work(&mut fixture, &mut peer);
    assert!(fixture.endpoint().wants_read(peer.id));
}

#[test]
fn io_worker_pauses_a_connection_by_itself_while_the_server_has_too_many_calls() {
    let (mut fixture, mut greedy) = filled();
    fixture
        .server
        .set_memory_budget(MemoryBudget { limit_bytes: 128 << 20, used_bytes: 100 << 20 });
    let (mut other, request) =
        (fixture.connect(), PutRequest { key: "k".into(), ..Default::default() });
    (0..1_000).for_each(|_| _ = greedy.call(&mut fixture, PUT, &request));
    fixture.turn();
    let calls = (1..1_000).find(|_| {
        other.call(&mut fixture, PUT, &request);
        !fixture.endpoint().wants_read(other.id)
    });
    assert_eq!(calls, Some(limits::FEW_CALLS));
    fixture.turn();
    assert!(fixture.endpoint().wants_read(other.id));
}

#[test]
fn shutdown_waits_until_io_workers_have_flushed_responses() {
    let (mut fixture, mut peer) = filled();
    let stream = peer.call(&mut fixture, PUT, &put(0, 2));
    fixture.turn();
    fixture.server.stop(fixture.now_ms);
    fixture.turn();
    front(&mut fixture).flushed();
    fixture.settle();
    assert!(!fixture.server.is_drained() && front(&mut fixture).awaits_flush());
    peer.take(&mut fixture);
    assert!(peer.answers[&stream].message::<PutResponse>().header.is_some());
    front(&mut fixture).flushed();
    fixture.turn();
    assert!(fixture.server.is_drained());
}

#[test]
fn http1_client_that_half_closes_still_gets_its_response() {
    let (mut fixture, _) = filled();
    fixture.turn();
    let before = fixture.server.connections.len();
    let id = fixture.endpoint().connect(ListenerKind::Client, 0).unwrap();
    fixture.endpoint().receive(id, Bytes::from("GET /version HTTP/1.1\r\nHost: a\r\n\r\n"), 0);
    fixture.endpoint().end_input(id);
    assert!(!fixture.endpoint().should_close(id));
    fixture.turn();
    let mut output = IoVectors::default();
    fixture.endpoint().take_output(id, 1 << 20, &mut output);
    assert!(output.flatten().starts_with(b"HTTP/1.1 200 OK"));
    assert!(fixture.endpoint().should_close(id));
    assert_eq!(fixture.server.connections.len(), before);
}

#[test]
fn cancelled_backups_do_not_pile_up_in_the_background_queue() {
    let mut fixture = Fixture::ready();
    let mut peer = fixture.connect();
    for _ in 0..500 {
        let stream =
            peer.call(&mut fixture, "/etcdserverpb.Maintenance/Snapshot", &SnapshotRequest {});
        (0..30).for_each(|_| fixture.server.turn(fixture.now_ms).unwrap());
        peer.take(&mut fixture);
        assert!(!peer.answers.contains_key(&stream));
        peer.send(&mut fixture, &frame(3, 0, stream, &8_u32.to_be_bytes()));
        assert!((1..10).contains(&fixture.server.core.read_jobs.len()));
    }
}
