//! Tests of the request layer's limits: work beyond a limit is rejected or waits, while other connections are served.

use super::fixture::{Fixture, Peer, REQUEST_TIMEOUT_MS, frame};
use crate::h2::{ErrorCode, encode_block};
use crate::proto::etcdserverpb::{
    AlarmRequest, AuthenticateRequest, DowngradeRequest, LeaseGrantRequest, LeaseKeepAliveRequest,
    LeaseKeepAliveResponse, LeaseTimeToLiveRequest, MemberListRequest, PutRequest, PutResponse,
    RangeRequest, RangeResponse, RequestOp, SnapshotRequest, TxnRequest, WatchCreateRequest,
    WatchRequest, request_op, watch_request::RequestUnion,
};
use crate::proto::v3electionpb::LeaderRequest;
use crate::rpc::scheduler::Class;
use crate::rpc::{ConnId, ListenerKind, limits};
use bytes::{Buf, Bytes};
use prost::Message;

const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";
const SNAPSHOT: &str = "/etcdserverpb.Maintenance/Snapshot";
const WATCH: &str = "/etcdserverpb.Watch/Watch";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const TOO_MANY: (Option<&str>, &str) = (Some("2"), "etcdserver: too many requests");

fn put(key: &str, value_bytes: usize) -> PutRequest {
    let value = vec![b'v'; value_bytes].into();
    PutRequest { key: key.to_owned().into(), value, ..Default::default() }
}

fn all() -> RangeRequest {
    RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() }
}

/// Asserts that the server still serves a new client.
fn assert_serves(fixture: &mut Fixture) {
    let mut peer = fixture.connect();
    let key = RangeRequest { key: "nothing".into(), ..Default::default() };
    let stream = peer.call(fixture, RANGE, &key);
    fixture.settle();
    peer.take(fixture);
    assert_eq!(peer.answers[&stream].message::<RangeResponse>().count, 0);
}

fn read_of(key: &str) -> RequestOp {
    let range = RangeRequest { key: key.to_owned().into(), ..Default::default() };
    RequestOp { request: Some(request_op::Request::RequestRange(range)) }
}

/// A server that holds `count` keys of 1,000 bytes.
fn filled(count: usize) -> Fixture {
    let mut fixture = Fixture::ready();
    let mut peer = fixture.connect();
    for n in 0..count {
        peer.call(&mut fixture, PUT, &put(&format!("key-{n:06}"), 1_000));
        if n % 1_000 == 999 {
            fixture.settle();
            peer.take(&mut fixture);
        }
    }
    fixture.settle();
    fixture
}

#[test]
fn client_deadline_resets_the_stream_and_server_timeout_returns_an_error() {
    let mut fixture = Fixture::ready();
    let mut peer = fixture.connect();
    let hasty = peer.open(&mut fixture, PUT, &[(b"grpc-timeout", b"500m")]);
    peer.message(&mut fixture, hasty, &put("a", 1), true);
    let patient = peer.open(&mut fixture, PUT, &[(b"grpc-timeout", b"1H")]);
    peer.message(&mut fixture, patient, &put("b", 1), true);
    fixture.turn();
    fixture.now_ms += 600;
    fixture.turn();
    peer.take(&mut fixture);
    assert_eq!(peer.answers[&hasty].reset, Some(ErrorCode::CANCEL.0));
    assert_eq!(peer.status(patient), (None, ""));
    fixture.now_ms += REQUEST_TIMEOUT_MS;
    fixture.turn();
    peer.take(&mut fixture);
    assert_eq!(peer.status(patient), (Some("14"), "etcdserver: request timed out"));
}

#[test]
fn call_without_a_request_message_ends_at_the_client_deadline() {
    let mut fixture = Fixture::ready();
    let mut peer = fixture.connect();
    let timed: &[(&[u8], &[u8])] = &[(b"grpc-timeout", b"1S")];
    let silent = peer.open(&mut fixture, PUT, timed);
    let halting = peer.open(&mut fixture, PUT, timed);
    peer.send(&mut fixture, &frame(0, 0, halting, &[0, 0, 0, 0, 9, 1]));
    let patient = peer.open(&mut fixture, PUT, &[]);
    let in_time = peer.open(&mut fixture, PUT, timed);
    peer.message(&mut fixture, in_time, &put("a", 1), true);
    for (wait_ms, expected) in [(900, None), (200, Some(ErrorCode::CANCEL.0))] {
        fixture.now_ms += wait_ms;
        fixture.settle();
        peer.take(&mut fixture);
        let reset = |stream| peer.answers.get(&stream).and_then(|answer| answer.reset);
        assert_eq!([reset(silent), reset(halting)], [expected; 2]);
        assert_eq!([reset(patient), reset(in_time)], [None; 2]);
    }
    // A message after the deadline has no effect. A call without a deadline can still send its message.
    peer.message(&mut fixture, silent, &put("late", 1), true);
    peer.message(&mut fixture, patient, &put("b", 1), true);
    fixture.settle();
    peer.take(&mut fixture);
    assert_eq!(peer.status(silent), (None, ""));
    for (stream, revision) in [(in_time, 2), (patient, 3)] {
        let put: PutResponse = peer.answers[&stream].message();
        assert_eq!(put.header.unwrap().revision, revision);
    }
}

#[test]
fn stream_ends_at_the_client_deadline() {
    let mut fixture = Fixture::ready();
    let mut peer = fixture.connect();
    let create = WatchCreateRequest { key: "a".into(), ..Default::default() };
    let request_union = Some(RequestUnion::CreateRequest(create));
    let watch = WatchRequest { request_union };
    let timed = peer.open(&mut fixture, WATCH, &[(b"grpc-timeout", b"1S")]);
    peer.message(&mut fixture, timed, &watch, false);
    let endless = peer.open(&mut fixture, WATCH, &[]);
    peer.message(&mut fixture, endless, &watch, false);
    let renewal = LeaseKeepAliveRequest { id: 7 };
    let renewed = peer.open(&mut fixture, KEEP_ALIVE, &[(b"grpc-timeout", b"1S")]);
    peer.message(&mut fixture, renewed, &renewal, false);
    for (wait_ms, expected) in [(900, None), (200, Some(ErrorCode::CANCEL.0))] {
        fixture.now_ms += wait_ms;
        fixture.settle();
        peer.take(&mut fixture);
        assert_eq!(peer.answers[&timed].reset, expected);
        assert_eq!(peer.answers[&renewed].reset, expected);
        assert_eq!(peer.answers[&endless].reset, None);
    }
    // The watcher of the expired stream is gone, and the other one gets the event.
    peer.call(&mut fixture, PUT, &put("a", 1));
    fixture.settle();
    let told = peer.answers[&endless].data.len();
    peer.take(&mut fixture);
    assert!(peer.answers[&endless].data.len() > told);
}

#[test]
fn proposals_over_the_limit_wait() {
    let mut fixture = Fixture::ready();
    let mut peer = fixture.connect();
    // The responses together exceed the connection's initial window.
    peer.send(&mut fixture, &frame(8, 0, 0, &(16u32 << 20).to_be_bytes()));
    fixture.turn();
    // The log write never completes, so all proposals stay pending.
    let calls = limits::PENDING_PROPOSALS_MAX + 10;
    let streams: Vec<u32> =
        (0..calls).map(|_| peer.call(&mut fixture, PUT, &put("a", 1))).collect();
    (0..100).for_each(|_| fixture.turn());
    assert!(!fixture.server.wants_read(peer.id), "a connection with so many calls is not read");
    assert_eq!(fixture.server.node().pending_proposals(), limits::PENDING_PROPOSALS_MAX * 9 / 10);
    assert_serves(&mut fixture);
    for _ in 0..20 {
        fixture.settle();
    }
    peer.take(&mut fixture);
    let done = streams.iter().filter(|stream| peer.status(**stream).0 == Some("0")).count();
    assert_eq!(done, calls);
}

#[test]
fn reads_of_a_long_modest_connection_wait_beside_those_of_a_flood() {
    let mut fixture = Fixture::unready();
    let mut modest = fixture.connect();
    for _ in 0..200 {
        modest.call(&mut fixture, RANGE, &RangeRequest { serializable: true, ..all() });
        modest.take(&mut fixture);
    }
    for _ in 0..limits::PENDING_READS_MAX / 10_000 {
        let mut peer = fixture.connect();
        (0..10_000).for_each(|_| _ = peer.call(&mut fixture, RANGE, &all()));
    }
    let streams = [(); 100].map(|()| modest.call(&mut fixture, RANGE, &all()));
    modest.take(&mut fixture);
    assert!(streams.iter().all(|it| modest.status(*it).0.is_none()));
}

#[test]
fn linearizable_reads_over_the_limit_are_rejected() {
    let mut fixture = Fixture::unready();
    let per_connection = 10_000;
    let mut peers: Vec<Peer> = Vec::new();
    for _ in 0..limits::PENDING_READS_MAX / per_connection {
        let mut peer = fixture.connect();
        for _ in 0..per_connection {
            peer.call(&mut fixture, RANGE, &all());
        }
        peers.push(peer);
    }
    let mut late = fixture.connect();
    let few = [(); limits::FEW_CALLS].map(|()| late.call(&mut fixture, RANGE, &all()));
    let stream = late.call(&mut fixture, RANGE, &all());
    late.take(&mut fixture);
    assert!(few.iter().all(|it| late.status(*it).0.is_none()));
    assert_eq!(late.status(stream), TOO_MANY);
    let txn = TxnRequest { success: vec![read_of("a")], ..Default::default() };
    let others = [
        late.call(&mut fixture, "/etcdserverpb.KV/Txn", &txn),
        late.call(&mut fixture, "/etcdserverpb.KV/RangeStream", &all()),
        late.call(
            &mut fixture,
            "/etcdserverpb.Lease/LeaseTimeToLive",
            &LeaseTimeToLiveRequest { id: 1, keys: true },
        ),
        late.call(
            &mut fixture,
            "/etcdserverpb.Cluster/MemberList",
            &MemberListRequest { linearizable: true },
        ),
        late.call(&mut fixture, "/etcdserverpb.Maintenance/Alarm", &AlarmRequest::default()),
        late.call(
            &mut fixture,
            "/etcdserverpb.Maintenance/Downgrade",
            &DowngradeRequest { version: "3.6.0".to_owned(), ..Default::default() },
        ),
        late.call(
            &mut fixture,
            "/etcdserverpb.Auth/Authenticate",
            &AuthenticateRequest { name: "root".to_owned(), ..Default::default() },
        ),
        late.call(
            &mut fixture,
            "/v3electionpb.Election/Leader",
            &LeaderRequest { name: "e".into() },
        ),
        late.call(
            &mut fixture,
            "/v3electionpb.Election/Observe",
            &LeaderRequest { name: "e".into() },
        ),
    ];
    late.take(&mut fixture);
    for stream in others {
        assert_eq!(late.status(stream), TOO_MANY, "{stream}");
    }
    assert_eq!(fixture.server.core.locks.count, 0);
    let mut serializable = all();
    serializable.serializable = true;
    let stream = late.call(&mut fixture, RANGE, &serializable);
    late.take(&mut fixture);
    assert_eq!(late.status(stream).0, Some("0"), "a serializable read is still served");
    for _ in 0..4 {
        fixture.settle();
    }
    peers[0].take(&mut fixture);
    assert_eq!(peers[0].status(1).0, Some("0"));
}

#[test]
fn incomplete_messages_over_the_input_limit_fail_their_call() {
    let mut fixture = Fixture::ready();
    let mut peer = fixture.connect();
    let part = vec![0; 16_000];
    let mut refused = None;
    // Each stream announces a message of 1 MiB, and sends 800 kB of it.
    'streams: for _ in 0..200 {
        let stream = peer.open(&mut fixture, PUT, &[]);
        peer.send(&mut fixture, &frame(0, 0, stream, &[0, 0, 16, 0, 0]));
        for _ in 0..50 {
            peer.send(&mut fixture, &frame(0, 0, stream, &part));
        }
        peer.take(&mut fixture);
        if peer.status(stream) == TOO_MANY {
            refused = Some(stream);
            break 'streams;
        }
    }
    let last = refused.expect("the bound is reached");
    let refused = last as usize / 2;
    let expected = limits::CONNECTION_INPUT_MAX_BYTES / 800_000;
    assert!(refused.abs_diff(expected) < 60, "{refused} streams, about {expected} expected");
    assert_serves(&mut fixture);
    // Resetting the streams releases their buffered input.
    for stream in (1..=last).step_by(2) {
        peer.send(&mut fixture, &frame(3, 0, stream, &8u32.to_be_bytes()));
    }
    let stream = peer.call(&mut fixture, PUT, &put("a", 500_000));
    fixture.settle();
    peer.take(&mut fixture);
    assert_eq!(peer.status(stream).0, Some("0"));
}

/// A request header with an auth token that names a log index that will never be applied, so a call with this token
/// waits.
const NEVER_MADE: &[(&[u8], &[u8])] = &[(b"token", b"x.18446744073709551615")];
const INVALID_TOKEN: (Option<&str>, &str) = (Some("16"), "etcdserver: invalid auth token");

/// Asserts that the server still serves a client with this token.
fn assert_serves_with(fixture: &mut Fixture, token: &str) {
    let mut peer = fixture.connect();
    let stream = peer.open(fixture, PUT, &[(b"token", token.as_bytes())]);
    peer.message(fixture, stream, &put("a", 500_000), true);
    fixture.settle();
    peer.take(fixture);
    assert_eq!(peer.status(stream).0, Some("0"));
}

#[test]
fn call_with_an_unknown_auth_token_gets_no_window_updates() {
    let mut fixture = Fixture::ready();
    let token = fixture.secure();
    let mut peer = fixture.connect();
    let part = vec![0; 16_000];
    let stream = peer.open(&mut fixture, PUT, NEVER_MADE);
    peer.send(&mut fixture, &frame(0, 0, stream, &[0, 0, 16, 0, 0]));
    peer.take(&mut fixture);
    let before = peer.answers[&0].given;
    // Send as much as the stream's window allows.
    for _ in 0..65 {
        peer.send(&mut fixture, &frame(0, 0, stream, &part));
    }
    peer.take(&mut fixture);
    assert_eq!(peer.answers.get(&stream).map_or(0, |answer| answer.given), 0);
    assert_eq!(peer.answers[&0].given, before);
    assert_eq!(peer.status(stream), (None, ""), "it waits");
    assert_serves_with(&mut fixture, &token);
    fixture.now_ms += REQUEST_TIMEOUT_MS;
    fixture.settle();
    // Eight more such calls use over half of the connection's window.
    for _ in 0..8 {
        let next = peer.open(&mut fixture, PUT, NEVER_MADE);
        for _ in 0..65 {
            peer.send(&mut fixture, &frame(0, 0, next, &part));
        }
    }
    fixture.now_ms += REQUEST_TIMEOUT_MS;
    fixture.settle();
    peer.take(&mut fixture);
    assert!(peer.answers[&0].given > before, "the held window is released");
}

#[test]
fn calls_with_unknown_auth_tokens_count_towards_the_buffered_input_limit() {
    let mut fixture = Fixture::ready();
    let token = fixture.secure();
    let mut peer = fixture.connect();
    let message = put("a", 15_000);
    let expected = limits::CONNECTION_INPUT_MAX_BYTES / message.encoded_len();
    // Each stream is new, so no window stops the client.
    for _ in 0..2 {
        let mut waiting = Vec::new();
        loop {
            let stream = peer.open(&mut fixture, PUT, NEVER_MADE);
            peer.message(&mut fixture, stream, &message, true);
            peer.take(&mut fixture);
            if peer.status(stream) == TOO_MANY {
                break;
            }
            waiting.push(stream);
            assert!(waiting.len() < 2 * expected, "the bound is not reached");
        }
        assert!(waiting.len().abs_diff(expected) < 5, "{} of {expected}", waiting.len());
        assert_serves_with(&mut fixture, &token);
        // Once the calls have ended, their input no longer counts.
        fixture.now_ms += REQUEST_TIMEOUT_MS;
        fixture.settle();
        peer.take(&mut fixture);
        let told = waiting.iter().all(|stream| peer.status(*stream) == INVALID_TOKEN);
        assert!(told, "the calls are over");
    }
}

#[test]
fn cancelling_a_call_with_an_unknown_auth_token_ends_its_wait() {
    let mut fixture = Fixture::ready();
    fixture.secure();
    let (mut peer, mut gone) = (fixture.connect(), fixture.connect());
    let parked = |fixture: &mut Fixture, peer: &mut Peer| {
        let stream = peer.open(fixture, RANGE, NEVER_MADE);
        peer.message(fixture, stream, &all(), true);
        stream
    };
    let reset = parked(&mut fixture, &mut peer);
    parked(&mut fixture, &mut gone);
    parked(&mut fixture, &mut peer);
    assert_eq!(fixture.server.core.auth.parked.len(), 3);
    peer.send(&mut fixture, &frame(3, 0, reset, &8u32.to_be_bytes()));
    fixture.server.disconnect(gone.id);
    assert_eq!(fixture.server.core.auth.parked.len(), 1);
}

#[test]
fn keep_alive_permission_checks_are_spread_over_event_loop_iterations() {
    let mut fixture = Fixture::ready();
    let mut peer = fixture.connect();
    // Each key has a permission of its own, which has to be looked up.
    const KEYS: usize = 200;
    let key = |n: usize| format!("key-{n:06}");
    fixture.add_writer("writer", "key-000000", "");
    (1..KEYS).for_each(|n| fixture.permit("writer", key(n)));
    let root = fixture.secure();
    let token = fixture.log_in("writer", "writer");
    let fields: &[(&[u8], &[u8])] = &[(b"token", token.as_bytes())];
    for id in [8, 9] {
        let stream = peer.open(&mut fixture, "/etcdserverpb.Lease/LeaseGrant", fields);
        peer.message(&mut fixture, stream, &LeaseGrantRequest { id, ttl: 1_000 }, true);
    }
    fixture.settle();
    for n in 0..KEYS {
        let stream = peer.open(&mut fixture, PUT, fields);
        let attached = PutRequest { lease: 9, ..put(&key(n), 1) };
        peer.message(&mut fixture, stream, &attached, true);
    }
    fixture.settle();
    peer.take(&mut fixture);
    let renewal = |id| {
        let message = LeaseKeepAliveRequest { id }.encode_to_vec();
        [&[0, 0, 0, 0, message.len() as u8][..], &message].concat()
    };
    let greedy = peer.open(&mut fixture, KEEP_ALIVE, fields);
    let count = 1_000;
    peer.send(&mut fixture, &frame(0, 1, greedy, &renewal(9).repeat(count)));
    let mut other = fixture.connect();
    let modest = other.open(&mut fixture, KEEP_ALIVE, fields);
    other.send(&mut fixture, &frame(0, 1, modest, &renewal(8)));
    // The first iteration also answers the keep-alives that were checked before it began.
    let per_turn =
        ((limits::TURN_COST + limits::QUANTUM_COST) / limits::KEY_CHECK_COST) as usize / KEYS + 1;
    let mut answered = Vec::new();
    while answered.last() != Some(&count) {
        assert!(answered.len() < count, "{answered:?}");
        fixture.turn();
        fixture.finish_log_write();
        peer.take(&mut fixture);
        other.take(&mut fixture);
        let heard = peer.answers[&greedy].messages::<LeaseKeepAliveResponse>();
        assert!(heard.iter().all(|heard| (heard.id, heard.ttl) == (9, 1_000)));
        answered.push(heard.len());
        assert!(
            answered.len() < 4 || other.status(modest).0 == Some("0"),
            "the other stream is not starved"
        );
        let goes_on = fixture.server.next_deadline(fixture.now_ms) <= fixture.now_ms;
        assert!(goes_on || heard.len() == count, "{answered:?}");
    }
    let most = answered.windows(2).map(|pair| pair[1] - pair[0]).max();
    assert!(most <= Some(per_turn) && answered[0] <= 2 * per_turn, "{answered:?}");
    fixture.turn();
    peer.take(&mut fixture);
    assert_eq!(peer.status(greedy).0, Some("0"), "the stream ends when all are answered");
    // Root needs no permission checks, so it spends none of the budget.
    let stream = peer.open(&mut fixture, KEEP_ALIVE, &[(b"token", root.as_bytes())]);
    peer.send(&mut fixture, &frame(0, 1, stream, &renewal(9).repeat(count)));
    fixture.turn();
    fixture.finish_log_write();
    (0..3).for_each(|_| fixture.turn());
    peer.take(&mut fixture);
    let heard = peer.answers[&stream].messages::<LeaseKeepAliveResponse>();
    assert_eq!(heard.len(), count);
    assert_serves_with(&mut fixture, &root);
}

#[test]
fn keep_alives_over_the_queue_limit_wait_and_are_not_lost() {
    let mut fixture = Fixture::with_ended_lease(9);
    let mut peer = fixture.connect();
    let stream = peer.open(&mut fixture, KEEP_ALIVE, &[]);
    let count = 3 * limits::KEEP_ALIVE_QUEUE_MAX;
    let message = LeaseKeepAliveRequest { id: 9 }.encode_to_vec();
    let framed = [&[0, 0, 0, 0, message.len() as u8][..], &message].concat();
    peer.grant(&mut fixture, stream, 1 << 20);
    // Split at arbitrary offsets, so that the limit is reached within a message.
    for piece in framed.repeat(count).chunks(1_000) {
        peer.send(&mut fixture, &frame(0, 0, stream, piece));
    }
    peer.send(&mut fixture, &frame(0, 1, stream, &[]));
    fixture.turn();
    peer.take(&mut fixture);
    assert!(peer.answers.get(&stream).is_none_or(|answer| answer.data.is_empty()));
    for _ in 0..4 {
        fixture.settle();
    }
    peer.take(&mut fixture);
    assert_eq!(peer.status(stream).0, Some("0"), "the stream ends when all are answered");
    let answered = peer.answers[&stream].messages::<LeaseKeepAliveResponse>();
    assert!(answered.iter().all(|response| (response.id, response.ttl) == (9, 0)));
    assert_eq!(answered.len(), count);
}

#[test]
fn unsent_responses_are_limited_per_connection() {
    let mut fixture = filled(2_000);
    let mut peer = fixture.connect();
    // INITIAL_WINDOW_SIZE 0: the server cannot send any response data.
    peer.send(&mut fixture, &frame(4, 0, 0, &[0, 4, 0, 0, 0, 0]));
    let mut page = all();
    page.limit = 900;
    let mut ask = |fixture: &mut Fixture, peer: &mut Peer, limit, count| -> usize {
        page.limit = limit;
        let mut streams = Vec::new();
        for n in 1..=count {
            streams.push(peer.call(fixture, RANGE, &page));
            if n % 50 == 0 {
                fixture.settle();
                peer.take(fixture);
            }
        }
        streams.iter().filter(|stream| peer.status(**stream) == TOO_MANY).count()
    };
    // About 17 responses of 900 kB are built at once. The others are streamed: each queues one frame, and pins a read
    // view.
    assert_eq!(ask(&mut fixture, &mut peer, 900, 100), 0);
    assert!(fixture.server.node().applier.store.reader_count() > 0);
    let calls = 7_000;
    assert_eq!(ask(&mut fixture, &mut peer, 10, calls), 0);
    let mut queued =
        || fixture.server.connections.get(peer.id).map_or(0, |peer| peer.queued_total());
    let full = queued();
    assert!(full.abs_diff(limits::CONNECTION_OUTPUT_MAX_BYTES) < 1 << 20, "{full}");
    assert_serves(&mut fixture);
    // Writes are still served, and their responses are queued with the others.
    let written = peer.call(&mut fixture, PUT, &put("key-000000", 3));
    fixture.settle();
    peer.grant(&mut fixture, written, 1_000);
    fixture.settle();
    peer.take(&mut fixture);
    assert_eq!(peer.status(written).0, Some("0"));
    // Once the client opens its windows, it gets the queued responses, and then the postponed ones.
    peer.grant(&mut fixture, 1, 10 << 20);
    fixture.settle();
    peer.take(&mut fixture);
    assert_eq!(peer.answers[&1].message::<RangeResponse>().kvs.len(), 900);
    let last = written - 2;
    assert_eq!(peer.status(last), (None, ""));
    peer.send(&mut fixture, &frame(8, 0, 0, &(1u32 << 30).to_be_bytes()));
    peer.send(&mut fixture, &frame(4, 0, 0, &[0, 4, 0, 0x10, 0, 0]));
    for _ in 0..200 {
        fixture.settle();
        peer.take(&mut fixture);
    }
    assert_eq!(peer.answers[&last].message::<RangeResponse>().kvs.len(), 10);
    assert!(fixture.server.core.scheduler.is_idle());
}

#[test]
fn new_call_times_out_if_its_client_never_reads_earlier_responses() {
    let mut fixture = filled(2_000);
    let mut peer = fixture.connect();
    peer.send(&mut fixture, &frame(4, 0, 0, &[0, 4, 0, 0, 0, 0]));
    let page = RangeRequest { limit: 15, ..all() };
    let mut streams = Vec::new();
    while !fixture.server.core.scheduler.has_blocked() {
        streams.push(peer.call(&mut fixture, RANGE, &page));
        if streams.len() % 50 == 0 {
            fixture.settle();
        }
        assert!(streams.len() < 10_000, "the bound is not reached");
    }
    let last = streams.pop().unwrap();
    fixture.now_ms += limits::STALL_TIMEOUT_MS - 1_000;
    fixture.settle();
    peer.take(&mut fixture);
    assert_eq!(peer.status(last), (None, ""));
    fixture.now_ms += 2_000;
    fixture.settle();
    peer.take(&mut fixture);
    assert_eq!(peer.status(last), TOO_MANY);
}

/// The server postpones new calls while a client does not read its responses. A cancelled call must leave the queue of
/// postponed calls. Otherwise the queue could grow without bound: calls with empty messages are limited only by the
/// number of HTTP/2 streams, and cancelling frees the stream.
#[test]
fn postponed_calls_of_a_slow_client_resume_gradually_unless_cancelled() {
    let mut fixture = filled(2_000);
    let mut peer = fixture.connect();
    peer.send(&mut fixture, &frame(4, 0, 0, &[0, 4, 0, 0, 0, 0]));
    let page = RangeRequest { limit: 15, ..all() };
    for n in 1.. {
        peer.call(&mut fixture, RANGE, &page);
        fixture.turn();
        if fixture.server.core.scheduler.has_blocked() {
            break;
        }
        assert!(n < 10_000, "the bound is not reached");
    }
    let waiting = |fixture: &mut Fixture, peer: &Peer| {
        fixture.server.connections.get(peer.id).map_or(0, |it| it.flows.get(Class::Scan).len())
    };
    assert_eq!(waiting(&mut fixture, &peer), 1);
    let page = RangeRequest { serializable: true, ..page };
    let mut streams: Vec<u32> = (0..5_000).map(|_| peer.call(&mut fixture, RANGE, &page)).collect();
    fixture.turn();
    assert_eq!(waiting(&mut fixture, &peer), 5_001);
    peer.take(&mut fixture);
    assert!(fixture.server.wants_read(peer.id));
    for stream in streams.split_off(4_000) {
        peer.send(&mut fixture, &frame(3, 0, stream, &8u32.to_be_bytes()));
    }
    assert_eq!(waiting(&mut fixture, &peer), 4_001);
    // The client reads all queued output. Each iteration resumes only some calls.
    peer.send(&mut fixture, &frame(8, 0, 0, &(1u32 << 30).to_be_bytes()));
    peer.send(&mut fixture, &frame(4, 0, 0, &[0, 4, 0, 0x10, 0, 0]));
    peer.take(&mut fixture);
    let mut turns = 0;
    while !fixture.server.core.scheduler.is_idle() {
        let before = waiting(&mut fixture, &peer);
        fixture.turn();
        fixture.finish_log_write();
        peer.take(&mut fixture);
        // Each response has more than 15,000 bytes.
        let most = (limits::TURN_COST + limits::QUANTUM_COST) as usize / 15_000;
        assert!(before - waiting(&mut fixture, &peer) <= most);
        let goes_on = fixture.server.next_deadline(fixture.now_ms) <= fixture.now_ms;
        assert!(goes_on || fixture.server.core.scheduler.is_idle());
        turns += 1;
        assert!(turns < 1_000, "they are never served");
    }
    assert!(streams.iter().all(|it| peer.answers[it].message::<RangeResponse>().kvs.len() == 15));
}

#[test]
fn large_range_is_reset_only_if_the_client_stops_reading() {
    let mut fixture = filled(3_000);
    let mut peer = fixture.connect();
    let taken = peer.call(&mut fixture, RANGE, &all());
    let stalled = peer.call(&mut fixture, RANGE, &all());
    let mut hasty = fixture.connect();
    let timed = hasty.open(&mut fixture, RANGE, &[(b"grpc-timeout", b"5S")]);
    hasty.message(&mut fixture, timed, &all(), true);
    for _ in 0..20 {
        fixture.settle();
    }
    assert_eq!(fixture.server.node().applier.store.reader_count(), 1, "the state is pinned once");
    // The response shows the state at the time when the call began.
    let mut writer = fixture.connect();
    writer.call(&mut fixture, PUT, &put("key-000000", 3));
    fixture.settle();
    for _ in 0..70 {
        peer.grant(&mut fixture, taken, 100_000);
        fixture.settle();
        peer.take(&mut fixture);
        fixture.now_ms += limits::STALL_TIMEOUT_MS / 60;
    }
    let response: RangeResponse = peer.answers[&taken].message();
    assert_eq!((response.kvs.len(), response.count), (3_000, 3_000));
    assert!(response.kvs.iter().all(|kv| kv.value.len() == 1_000));
    fixture.settle();
    let (calm, cancel) = (ErrorCode::ENHANCE_YOUR_CALM, ErrorCode::CANCEL);
    for (peer, stream, code) in [(&mut peer, stalled, calm), (&mut hasty, timed, cancel)] {
        peer.take(&mut fixture);
        assert_eq!(peer.answers[&stream].reset, Some(code.0), "{stream}");
    }
    // The store releases read views at its next commit.
    writer.call(&mut fixture, PUT, &put("key-000000", 3));
    fixture.settle();
    assert_eq!(fixture.server.node().applier.store.reader_count(), 0, "nothing is pinned any more");
    assert_serves(&mut fixture);
}

#[test]
fn backup_stream_is_reset_only_if_the_client_stops_reading() {
    let mut fixture = filled(3_000);
    let mut peer = fixture.connect();
    let taken = peer.call(&mut fixture, SNAPSHOT, &SnapshotRequest {});
    let stalled = peer.call(&mut fixture, SNAPSHOT, &SnapshotRequest {});
    let mut hasty = fixture.connect();
    let timed = hasty.open(&mut fixture, SNAPSHOT, &[(b"grpc-timeout", b"5S")]);
    hasty.message(&mut fixture, timed, &SnapshotRequest {}, true);
    let mut steady = fixture.connect();
    let slow = steady.call(&mut fixture, SNAPSHOT, &SnapshotRequest {});
    for _ in 0..20 {
        fixture.settle();
    }
    // In each step one client takes 200 kB, and another one 10 kB.
    for _ in 0..90 {
        peer.grant(&mut fixture, taken, 100_000);
        peer.grant(&mut fixture, taken, 100_000);
        steady.grant(&mut fixture, slow, 10_000);
        fixture.settle();
        peer.take(&mut fixture);
        steady.take(&mut fixture);
        fixture.now_ms += limits::STALL_TIMEOUT_MS / 60;
    }
    assert_eq!(peer.status(taken), (Some("0"), ""));
    assert!(peer.answers[&taken].data.len() > 3_000_000);
    fixture.settle();
    let (calm, cancel) = (ErrorCode::ENHANCE_YOUR_CALM, ErrorCode::CANCEL);
    for (peer, stream, code) in [(&mut peer, stalled, calm), (&mut hasty, timed, cancel)] {
        peer.take(&mut fixture);
        assert_eq!(peer.answers[&stream].reset, Some(code.0), "{stream}");
    }
    // A client that reads slowly eventually gets the whole backup.
    assert_eq!((steady.status(slow), steady.answers[&slow].reset), ((None, ""), None));
    while steady.status(slow).0.is_none() {
        steady.grant(&mut fixture, slow, 1 << 20);
        fixture.settle();
        steady.take(&mut fixture);
    }
    assert_eq!(steady.status(slow), (Some("0"), ""));
    assert_eq!(steady.answers[&slow].data.len(), peer.answers[&taken].data.len());
    let mut writer = fixture.connect();
    writer.call(&mut fixture, PUT, &put("key-000000", 3));
    fixture.settle();
    assert_eq!(fixture.server.node().applier.store.reader_count(), 0, "nothing is pinned any more");
    assert_serves(&mut fixture);
}

/// Sends the headers of a gateway call over HTTP/2.
fn json_head(fixture: &mut Fixture, peer: &mut Peer, stream: u32, path: &str) {
    let fields: [(&[u8], &[u8]); 4] = [
        (b":method", b"POST"),
        (b":scheme", b"http"),
        (b":path", path.as_bytes()),
        (b":authority", b"test"),
    ];
    peer.send(fixture, &frame(1, 4, stream, &encode_block(&fields)));
}

/// Opens an HTTP/1.1 connection, and sends a request on it.
fn http1(fixture: &mut Fixture, request: &str) -> ConnId {
    let id = fixture.server.connect(ListenerKind::Client, fixture.now_ms).unwrap();
    fixture.server.receive(id, Bytes::copy_from_slice(request.as_bytes()), fixture.now_ms);
    id
}

fn post(path: &str, body: &str) -> String {
    let length = body.len();
    format!("POST {path} HTTP/1.1\r\nHost: x\r\nContent-Length: {length}\r\n\r\n{body}")
}

fn taken(fixture: &mut Fixture, id: ConnId) -> String {
    let mut out = Vec::new();
    fixture.server.take_output(id, usize::MAX, &mut out);
    String::from_utf8_lossy(&out).into_owned()
}

const FULL: &str = r#"{"code":8,"message":"etcdserver: too many requests"}"#;

#[test]
fn incomplete_json_over_the_input_limit_fails_its_call() {
    let mut fixture = Fixture::ready();
    let mut peer = fixture.connect();
    let fits = limits::CONNECTION_INPUT_MAX_BYTES / 800_000;
    let part = [b'A'; 16_000];
    let send = |fixture: &mut Fixture, peer: &mut Peer, stream: u32, path: &str, begin: &str| {
        json_head(fixture, peer, stream, path);
        peer.send(fixture, &frame(0, 0, stream, begin.as_bytes()));
        for _ in 0..50 {
            peer.send(fixture, &frame(0, 0, stream, &part));
        }
    };
    let streams: Vec<u32> = (0..fits as u32 + 10).map(|n| 2 * n + 1).collect();
    for stream in &streams {
        send(&mut fixture, &mut peer, *stream, "/v3/kv/put", "{\"key\":\"");
    }
    let text = |peer: &Peer, stream: u32| {
        let data = peer.answers.get(&stream).map_or(&[][..], |answer| &answer.data);
        String::from_utf8_lossy(data).into_owned()
    };
    // A streaming call gets its error at once.
    let watch = streams.len() as u32 * 2 + 1;
    send(&mut fixture, &mut peer, watch, "/v3/watch", "{\"create_request\":{\"key\":\"");
    peer.take(&mut fixture);
    assert_eq!(text(&peer, watch), format!("{{\"error\":{FULL}}}\n"));
    assert_serves(&mut fixture);
    for stream in &streams {
        peer.send(&mut fixture, &frame(0, 1, *stream, &[]));
    }
    fixture.settle();
    peer.take(&mut fixture);
    let refused = streams.iter().filter(|stream| text(&peer, **stream) == FULL).count();
    assert_eq!(refused, 10);
    // Ended calls release their buffered input, and running calls release the JSON that they have parsed.
    let last = watch + 2;
    for n in 0..fits as u32 + 10 {
        json_head(&mut fixture, &mut peer, last + 2 * n, "/v3/kv/range");
        let body = format!("{{\"key\":\"{}\"}}", "A".repeat(800_000));
        for piece in body.as_bytes().chunks(16_000) {
            peer.send(&mut fixture, &frame(0, 0, last + 2 * n, piece));
        }
        peer.send(&mut fixture, &frame(0, 1, last + 2 * n, &[]));
    }
    fixture.settle();
    peer.take(&mut fixture);
    for n in 0..fits as u32 + 10 {
        let answer = text(&peer, last + 2 * n);
        assert!(answer.starts_with("{\"header\":"), "{n}: {answer}");
    }
}

#[test]
fn http1_keep_alives_over_the_queue_limit_wait_and_are_not_lost() {
    let mut fixture = Fixture::with_ended_lease(9);
    let count = 8 * limits::KEEP_ALIVE_QUEUE_MAX;
    let request = post("/v3/lease/keepalive", &"{\"ID\":\"9\"}\n".repeat(count));
    let mut pieces = request.as_bytes().chunks(1_000);
    let id = http1(&mut fixture, std::str::from_utf8(pieces.next().unwrap()).unwrap());
    while fixture.server.wants_read(id)
        && let Some(piece) = pieces.next()
    {
        fixture.server.receive(id, Bytes::copy_from_slice(piece), fixture.now_ms);
    }
    assert!(pieces.len() > 0, "a connection whose stream is held is not read");
    assert_serves(&mut fixture);
    let mut answers = String::new();
    for _ in 0..400 {
        fixture.settle();
        answers += &taken(&mut fixture, id);
        while fixture.server.wants_read(id)
            && let Some(piece) = pieces.next()
        {
            fixture.server.receive(id, Bytes::copy_from_slice(piece), fixture.now_ms);
        }
    }
    assert_eq!(answers.matches("\"ID\":\"9\"").count(), count);
    assert!(answers.ends_with("0\r\n\r\n"), "the stream ends when all are answered");
}

#[test]
fn large_json_responses_are_converted_as_fast_as_the_client_reads() {
    let mut fixture = filled(9_000);
    let range = r#""key":"AA==","range_end":"AA==""#;
    // These clients need no chunked encoding.
    let start = |fixture: &mut Fixture, path: &str, body: String| {
        let id = http1(fixture, &post(path, &body).replace("HTTP/1.1", "HTTP/1.0"));
        fixture.settle();
        id
    };
    let list = start(&mut fixture, "/v3/kv/range", format!("{{{range}}}"));
    let gone = start(&mut fixture, "/v3/kv/range", format!("{{{range}}}"));
    let create = format!(r#"{{"create_request":{{{range},"prev_kv":true}}}}"#);
    let watch = start(&mut fixture, "/v3/watch", create);
    let delete =
        format!(r#"{{"success":[{{"request_delete_range":{{{range},"prev_kv":true}}}}]}}"#);
    let txn = start(&mut fixture, "/v3/kv/txn", delete);
    (0..50).for_each(|_| fixture.settle());
    fixture.server.disconnect(gone);
    for (id, pointer) in [
        (list, "/kvs"),
        (watch, "/result/events"),
        (txn, "/responses/0/response_delete_range/prev_kvs"),
    ] {
        let mut text = String::new();
        for _ in 0..200 {
            let part = taken(&mut fixture, id);
            assert!(part.len() < 1 << 20, "{}", part.len());
            text += &part;
            fixture.settle();
        }
        assert!(text.starts_with("HTTP/1.1 200 "), "{pointer}");
        let json: serde_json::Value = serde_json::from_str(text.lines().last().unwrap()).unwrap();
        assert_eq!(json.pointer(pointer).unwrap().as_array().unwrap().len(), 9_000);
    }
    // The store releases read views at its next commit.
    fixture.connect().call(&mut fixture, PUT, &put("a", 1));
    fixture.settle();
    assert_eq!(fixture.server.node().applier.store.reader_count(), 0, "nothing is pinned any more");
}

#[test]
fn large_websocket_message_is_sent_in_fragments() {
    let mut fixture = filled(9_000);
    let upgrade =
        "GET /v3/watch HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nSec-WebSocket-Key: k\r\n\r\n";
    let id = http1(&mut fixture, upgrade);
    let create = br#"{"create_request":{"key":"AA==","range_end":"AA==","prev_kv":true}}"#;
    let masked = [&[0x81, 0x80 | create.len() as u8, 0, 0, 0, 0][..], create].concat();
    fixture.server.receive(id, masked.into(), fixture.now_ms);
    fixture.settle();
    taken(&mut fixture, id);
    http1(&mut fixture, &post("/v3/kv/deleterange", r#"{"key":"AA==","range_end":"AA=="}"#));
    let mut output = Vec::new();
    for _ in 0..100 {
        fixture.settle();
        fixture.server.take_output(id, usize::MAX, &mut output);
    }
    let (mut rest, mut firsts, mut text) = (Bytes::from(output), Vec::new(), Vec::new());
    while !rest.is_empty() {
        firsts.push(rest.get_u8());
        let len = match rest.get_u8() {
            126 => rest.get_u16().into(),
            127 => rest.get_u64() as usize,
            len => len.into(),
        };
        text.extend(rest.split_to(len));
    }
    firsts.dedup();
    assert_eq!(firsts, [0x01, 0x00, 0x80]);
    let json: serde_json::Value = serde_json::from_slice(&text).unwrap();
    assert_eq!(json["result"]["events"].as_array().unwrap().len(), 9_000);
}

#[test]
fn large_json_response_is_completed_after_a_stop_or_a_half_close() {
    for stops in [true, false] {
        let mut fixture = filled(3_000);
        let id = http1(&mut fixture, &post("/v3/kv/range", r#"{"key":"AA==","range_end":"AA=="}"#));
        (0..3).for_each(|_| fixture.settle());
        match stops {
            true => fixture.server.stop(fixture.now_ms),
            false => fixture.endpoint().end_input(id),
        }
        let mut text = String::new();
        for _ in 0..100 {
            text += &taken(&mut fixture, id);
            let is_complete = text.ends_with("\r\n0\r\n\r\n");
            assert_eq!(
                [fixture.server.should_close(id), fixture.server.is_drained()],
                [is_complete; 2]
            );
            fixture.settle();
        }
        assert!(fixture.server.should_close(id));
    }
}
