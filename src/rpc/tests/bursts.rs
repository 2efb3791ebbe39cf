//! Bursts of large writes wait through flow control, while other clients are served.

use bytes::Bytes;
use prost::Message;

use super::fixture::{Fixture, MEMBER, Peer, REQUEST_TIMEOUT_MS, frame};
use crate::apply::envelope::{self, Kind};
use crate::grpc;
use crate::h2::ErrorCode;
use crate::membership::Member;
use crate::node::{MemoryBudget, PeerMessage, Refusal};
use crate::proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, PutRequest, RangeRequest,
    RangeResponse,
};
use crate::raft::{EntryKind, NodeId};
use crate::rpc::{ConnId, Endpoint, ListenerKind, limits};

const PUT: &str = "/etcdserverpb.KV/Put";
const OK: (Option<&str>, &str) = (Some("0"), "");
const TIMED_OUT: (Option<&str>, &str) = (Some("14"), "etcdserver: request timed out");
const FRAME_BYTES: usize = 16_384;
/// The tests' upper bound on the request bytes that the server accepts from clients while its disk is blocked.
const TAKEN_BYTES_MAX: usize = 64 << 20;

fn put(key: &str, value_bytes: usize) -> PutRequest {
    let value = vec![b'v'; value_bytes].into();
    PutRequest { key: key.to_owned().into(), value, ..Default::default() }
}

/// A client that obeys flow control. Like grpc-go, it sends one frame of each stream in turn.
struct Writer {
    peer: Peer,
    /// Each stream with its message, and the number of bytes sent so far.
    uploads: Vec<(u32, Bytes, usize)>,
    sent_bytes: usize,
}

impl Writer {
    fn new(fixture: &mut Fixture, count: usize, request: &PutRequest) -> Writer {
        Writer::on("a:1", fixture, count, request)
    }

    fn on(address: &str, fixture: &mut Fixture, count: usize, request: &PutRequest) -> Writer {
        let mut peer = fixture.connect_from(address);
        peer.send(fixture, &frame(8, 0, 0, &(1u32 << 30).to_be_bytes()));
        let message = request.encode_to_vec();
        let data = Bytes::from([&grpc::encode_prefix(message.len())[..], &message].concat());
        let uploads = (0..count).map(|_| (peer.open(fixture, PUT, &[]), data.clone(), 0)).collect();
        Writer { peer, uploads, sent_bytes: 0 }
    }

    /// Sends up to 2 MiB, as far as the windows allow.
    fn send(&mut self, fixture: &mut Fixture) {
        self.peer.take(fixture);
        let Writer { peer, uploads, sent_bytes } = self;
        let given = |peer: &Peer, stream| peer.answers.get(&stream).map_or(0, |it| it.given);
        let initial = peer.answers[&0].initial_window.unwrap() as usize;
        let end = (65_535 + given(peer, 0) as usize).min(*sent_bytes + (2 << 20));
        let mut blocked = 0;
        while blocked < uploads.len() && *sent_bytes < end && fixture.endpoint().wants_read(peer.id)
        {
            let (stream, data, sent) = &mut uploads[0];
            let window = (initial + given(peer, *stream) as usize).saturating_sub(*sent);
            let len = (data.len() - *sent).min(window).min(FRAME_BYTES).min(end - *sent_bytes);
            blocked = if len == 0 { blocked + 1 } else { 0 };
            if len > 0 {
                let is_last = *sent + len == data.len();
                peer.send(fixture, &frame(0, u8::from(is_last), *stream, &data[*sent..][..len]));
                *sent += len;
                *sent_bytes += len;
            }
            uploads.rotate_left(1);
        }
    }

    fn answers(&self) -> impl Iterator<Item = (Option<&str>, &str)> {
        self.uploads.iter().map(|(stream, ..)| self.peer.status(*stream))
    }
}

/// Lets `writers` send as much as they may, during 100 event-loop iterations in which no write of the Raft log
/// completes.
fn send_to_blocked_disk(fixture: &mut Fixture, writers: &mut [Writer]) {
    for _ in 0..100 {
        writers.iter_mut().for_each(|writer| writer.send(fixture));
        fixture.turn();
    }
}

/// Runs event-loop iterations until all calls have succeeded.
fn complete(fixture: &mut Fixture, writers: &mut [Writer]) {
    for _ in 0..20_000 {
        writers.iter_mut().for_each(|writer| writer.send(fixture));
        fixture.turn();
        fixture.finish_log_write();
        if writers.iter().flat_map(Writer::answers).all(|answer| answer.0.is_some()) {
            break;
        }
    }
    writers.iter().flat_map(Writer::answers).for_each(|answer| assert_eq!(answer, OK));
}

fn has_key(fixture: &mut Fixture, key: &'static str) -> bool {
    let mut peer = fixture.connect();
    let range = RangeRequest { key: key.into(), count_only: true, ..Default::default() };
    let stream = peer.call(fixture, "/etcdserverpb.KV/Range", &range);
    fixture.settle();
    peer.take(fixture);
    peer.answers[&stream].message::<RangeResponse>().count > 0
}

#[test]
fn a_burst_of_large_writes_waits_while_other_clients_are_served() {
    for has_worker in [false, true] {
        let mut fixture = Fixture::ready();
        fixture.worker = has_worker.then(|| fixture.server.add_worker());
        let mut other = fixture.connect();
        let grant = LeaseGrantRequest { id: 7, ttl: 100 };
        other.call(&mut fixture, "/etcdserverpb.Lease/LeaseGrant", &grant);
        fixture.settle();
        let request = put("large", 1_000_000);
        let mut writers = [(); 8].map(|()| Writer::new(&mut fixture, 12, &request));
        send_to_blocked_disk(&mut fixture, &mut writers);
        let taken: usize = writers.iter().map(|writer| writer.sent_bytes).sum();
        assert!(taken < TAKEN_BYTES_MAX, "{taken} bytes were taken");

        assert!(fixture.endpoint().wants_read(other.id));
        let proposals = fixture.server.node().pending_proposals();
        let small = other.call(&mut fixture, PUT, &put("small", 1_000));
        let health = other.call(&mut fixture, "/grpc.health.v1.Health/Check", &());
        let renewal = other.open(&mut fixture, "/etcdserverpb.Lease/LeaseKeepAlive", &[]);
        other.message(&mut fixture, renewal, &LeaseKeepAliveRequest { id: 7 }, false);
        (0..4).for_each(|_| fixture.turn());
        other.take(&mut fixture);
        assert_eq!(fixture.server.node().pending_proposals(), proposals + 1);
        assert_eq!(other.status(health), OK);
        assert_eq!(other.answers[&renewal].messages::<LeaseKeepAliveResponse>()[0].ttl, 100);

        complete(&mut fixture, &mut writers);
        other.take(&mut fixture);
        assert_eq!(other.status(small), OK);
    }
}

/// Each request of this test fits into the default initial window of its HTTP/2 stream. So the server cannot slow the
/// client down just by withholding window updates.
#[test]
fn thousands_of_medium_writes_on_one_connection_are_throttled() {
    let mut fixture = Fixture::ready();
    let mut writers = [Writer::new(&mut fixture, 2_000, &put("medium", 40_000))];
    let initial_window = |writer: &Writer| writer.peer.answers[&0].initial_window;
    writers[0].peer.take(&mut fixture);
    let usual = initial_window(&writers[0]);
    send_to_blocked_disk(&mut fixture, &mut writers);
    assert!(writers[0].sent_bytes < TAKEN_BYTES_MAX, "{} bytes were taken", writers[0].sent_bytes);
    complete(&mut fixture, &mut writers);
    fixture.now_ms += 1_000;
    fixture.turn();
    writers[0].peer.take(&mut fixture);
    assert_eq!(initial_window(&writers[0]), usual);
}

/// Runs turns until the calls of `writer` have succeeded. Returns the share of the calls of `flood` that have ended by then.
fn overtake(fixture: &mut Fixture, mut writer: Writer, flood: &mut [Writer]) -> f64 {
    for _ in 0..20_000 {
        flood.iter_mut().chain([&mut writer]).for_each(|it| it.send(fixture));
        if writer.answers().all(|it| it == OK) {
            let answers = || flood.iter().flat_map(Writer::answers);
            return answers().filter(|it| it.0.is_some()).count() as f64 / answers().count() as f64;
        }
        fixture.turn();
        fixture.finish_log_write();
    }
    panic!("the writes do not succeed");
}

#[test]
fn uploads_of_another_user_and_medium_ones_pass_those_of_many_connections() {
    for (address, count, bytes) in [("b:1", 8, 500_000), ("a:2", 100, 20_000)] {
        let mut fixture = Fixture::ready();
        let request = put("large", 500_000);
        let mut flood = [(); 300].map(|()| Writer::new(&mut fixture, 1, &request));
        send_to_blocked_disk(&mut fixture, &mut flood);
        let writer = Writer::on(address, &mut fixture, count, &put("other", bytes));
        let ended = overtake(&mut fixture, writer, &mut flood);
        assert!(ended < 0.3, "{ended}");
    }
}

#[test]
fn requests_within_their_first_window_hold_up_no_upload() {
    let mut fixture = Fixture::ready();
    let budget = MemoryBudget { limit_bytes: 128 << 20, used_bytes: 0 };
    fixture.server.set_memory_budget(budget);
    let mut flood = [(); 20].map(|()| Writer::new(&mut fixture, 150, &put("medium", 4_030)));
    send_to_blocked_disk(&mut fixture, &mut flood);
    let mut writer = Writer::on("b:1", &mut fixture, 1, &put("other", 100_000));
    send_to_blocked_disk(&mut fixture, std::slice::from_mut(&mut writer));
    assert!(writer.sent_bytes > 100_000, "{}", writer.sent_bytes);
    complete(&mut fixture, &mut [writer]);
}

/// A write's request timeout starts when the write is proposed. So while the cluster is slow, large writes must wait
/// before they are proposed, or they would time out in a long queue of proposals.
#[test]
fn large_writes_are_not_proposed_while_an_earlier_write_is_slow_to_commit() {
    let mut fixture = Fixture::ready();
    let mut peer = fixture.connect();
    peer.call(&mut fixture, PUT, &put("slow", 1_000_000));
    fixture.turn();
    fixture.now_ms += 2_000;
    fixture.turn();
    let mut writers = [Writer::new(&mut fixture, 4, &put("large", 1_000_000))];
    send_to_blocked_disk(&mut fixture, &mut writers);
    assert_eq!(fixture.server.node().pending_proposals(), 1);
    complete(&mut fixture, &mut writers);
}

/// Begins ten large writes, and sends only the start of each.
fn stall(fixture: &mut Fixture) -> Peer {
    let mut peer = fixture.connect();
    for _ in 0..10 {
        let stream = peer.open(fixture, PUT, &[]);
        peer.send(fixture, &frame(0, 0, stream, &grpc::encode_prefix(1_000_000)));
    }
    peer
}

#[test]
fn clients_that_stop_sending_in_the_middle_of_a_request_do_not_starve_others() {
    let mut fixture = Fixture::ready();
    let mut first = stall(&mut fixture);
    let mut writers = [Writer::new(&mut fixture, 5, &put("large", 1_000_000))];
    complete(&mut fixture, &mut writers);
    first.take(&mut fixture);
    assert_eq!(first.status(1), (None, ""), "one connection cannot take the whole budget");

    let mut stalled: Vec<Peer> = (0..10).map(|_| stall(&mut fixture)).collect();
    let mut writers = [Writer::new(&mut fixture, 5, &put("large", 1_000_000))];
    complete(&mut fixture, &mut writers);
    // Some of the stalled writes still wait for memory.
    fixture.now_ms += limits::UPLOAD_STALL_MS + limits::DEADLINE_SCAN_MS;
    fixture.settle();
    stalled[0].take(&mut fixture);
    assert_eq!(stalled[0].status(1), TIMED_OUT);
}

#[test]
fn queued_write_is_never_proposed_after_its_client_cancels_times_out_or_disconnects() {
    let mut fixture = Fixture::ready();
    let mut writers = [Writer::new(&mut fixture, 30, &put("large", 1_000_000))];
    send_to_blocked_disk(&mut fixture, &mut writers);
    let (mut peer, mut gone) = (fixture.connect(), fixture.connect());
    let cancelled = peer.call(&mut fixture, PUT, &put("cancelled", 10_000));
    let late = peer.open(&mut fixture, PUT, &[(b"grpc-timeout", b"500m")]);
    peer.message(&mut fixture, late, &put("late", 10_000), true);
    let patient = peer.call(&mut fixture, PUT, &put("patient", 10_000));
    gone.call(&mut fixture, PUT, &put("gone", 10_000));
    // The whole request is in the socket, and the end of the connection follows it.
    let mut closed = Post::new(&mut fixture, "Y2xvc2Vk", 10_000);
    closed.send(&mut fixture);
    fixture.turn();
    peer.send(&mut fixture, &frame(3, 0, cancelled, &8u32.to_be_bytes()));
    fixture.server.disconnect(gone.id);
    fixture.server.end_input(closed.id);
    fixture.now_ms += 500;
    complete(&mut fixture, &mut writers);
    fixture.settle();
    peer.take(&mut fixture);
    assert_eq!(peer.answers[&late].reset, Some(ErrorCode::CANCEL.0));
    assert_eq!(peer.status(patient), OK);
    let keys = ["cancelled", "late", "gone", "closed", "patient"];
    assert_eq!(keys.map(|key| has_key(&mut fixture, key)), [false, false, false, false, true]);
}

#[test]
fn slow_uploads_let_smaller_writes_pass_and_make_no_queued_one_time_out() {
    let mut fixture = Fixture::ready();
    let request = put("large", 1_000_000);
    let mut slow = [(); 12].map(|()| Writer::new(&mut fixture, 8, &request));
    // Each client sends 4,000 bytes on each of its streams per second.
    let drip = |fixture: &mut Fixture, slow: &mut [Writer]| {
        for Writer { peer, uploads, sent_bytes } in slow {
            for (stream, data, sent) in uploads.iter_mut() {
                peer.send(fixture, &frame(0, 0, *stream, &data[*sent..][..4_000]));
                *sent += 4_000;
                *sent_bytes += 4_000;
            }
        }
    };
    for _ in 0..3 {
        drip(&mut fixture, &mut slow);
        fixture.now_ms += 1_000;
        fixture.settle();
    }
    let before_ms = fixture.now_ms;
    let mut smaller = [Writer::new(&mut fixture, 3, &put("medium", 500_000))];
    complete(&mut fixture, &mut smaller);
    assert!(fixture.now_ms - before_ms < 50, "{} turns", fixture.now_ms - before_ms);
    let mut fast = [Writer::new(&mut fixture, 1, &request)];
    for _ in 0..REQUEST_TIMEOUT_MS / 1_000 + 3 {
        fast[0].send(&mut fixture);
        fixture.now_ms += 1_000;
        drip(&mut fixture, &mut slow);
        fixture.settle();
    }
    fast[0].send(&mut fixture);
    assert_eq!(fast[0].answers().next(), Some((None, "")), "it still waits");
    slow.iter().for_each(|writer| fixture.server.disconnect(writer.peer.id));
    complete(&mut fixture, &mut fast);
}

#[test]
fn slow_uploads_that_complete_together_make_no_other_wait_for_their_whole_excess() {
    let mut fixture = Fixture::ready();
    let request = put("large", 200_000);
    let mut flood = [(); 20].map(|()| Writer::new(&mut fixture, 40, &request));
    for _ in 0..3 {
        for Writer { peer, uploads, sent_bytes } in &mut flood {
            for (stream, data, sent) in uploads.iter_mut() {
                peer.send(&mut fixture, &frame(0, 0, *stream, &data[*sent..][..1_000]));
                (*sent, *sent_bytes) = (*sent + 1_000, *sent_bytes + 1_000);
            }
        }
        fixture.now_ms += 700;
        fixture.settle();
    }
    send_to_blocked_disk(&mut fixture, &mut flood);
    fixture.now_ms += 200;
    let reserved = |it: &Fixture| it.server.connections.large_messages.bytes();
    let mut modest = [Writer::on("b:1", &mut fixture, 1, &put("modest", 100_000))];
    complete(&mut fixture, &mut modest);
    assert!(reserved(&fixture) > limits::LARGE_REQUESTS_BYTES_MAX, "{}", reserved(&fixture));
    complete(&mut fixture, &mut flood);
}

#[test]
fn large_read_request_does_not_wait_behind_large_writes() {
    let mut fixture = Fixture::of([MEMBER, 8, 9].map(|id| Member { id, ..Default::default() }));
    let mut writers = [Writer::new(&mut fixture, 30, &put("large", 1_000_000))];
    send_to_blocked_disk(&mut fixture, &mut writers);
    let mut peer = fixture.connect();
    let key = vec![b'k'; 6_000].into();
    let range = RangeRequest { key, serializable: true, ..Default::default() };
    let stream = peer.call(&mut fixture, "/etcdserverpb.KV/Range", &range);
    fixture.settle();
    peer.take(&mut fixture);
    assert_eq!(peer.status(stream), OK);
}

#[test]
fn waiting_writes_time_out_without_a_leader() {
    let members = [MEMBER, 8, 9].map(|id| Member { id, ..Default::default() });
    let mut fixture = Fixture::of(members);
    let mut writers = [Writer::new(&mut fixture, 80, &put("large", 1_000_000))];
    send_to_blocked_disk(&mut fixture, &mut writers);
    assert!(writers[0].answers().all(|answer| answer.0.is_none()));
    for _ in 0..2 {
        fixture.now_ms += REQUEST_TIMEOUT_MS + 100;
        fixture.settle();
    }
    writers[0].peer.take(&mut fixture);
    for answer in writers[0].answers() {
        assert!(answer == TIMED_OUT || answer == (Some("4"), "context deadline exceeded"));
    }
}

/// A put through the JSON gateway, on its own HTTP/1.1 connection.
struct Post {
    id: ConnId,
    unsent: Bytes,
    response: Vec<u8>,
}

impl Post {
    fn new(fixture: &mut Fixture, key_base64: &str, value_base64_bytes: usize) -> Post {
        let value = "A".repeat(value_base64_bytes);
        let body = format!(r#"{{"key":"{key_base64}","value":"{value}"}}"#);
        let head = format!("POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: {}", body.len());
        let id = fixture.server.connect(ListenerKind::Client, fixture.now_ms).unwrap();
        Post { id, unsent: format!("{head}\r\n\r\n{body}").into(), response: Vec::new() }
    }

    fn send(&mut self, fixture: &mut Fixture) {
        fixture.server.take_output(self.id, usize::MAX, &mut self.response);
        if !self.unsent.is_empty() && fixture.server.wants_read(self.id) {
            let chunk = self.unsent.split_to(self.unsent.len().min(64 << 10));
            fixture.server.receive(self.id, chunk, fixture.now_ms);
        }
    }
}

#[test]
fn a_burst_of_large_json_writes_is_throttled() {
    let mut fixture = Fixture::ready();
    let mut posts: Vec<Post> =
        (0..80).map(|_| Post::new(&mut fixture, "YQ==", 1_300_000)).collect();
    for _ in 0..100 {
        posts.iter_mut().for_each(|post| post.send(&mut fixture));
        fixture.turn();
    }
    let unread = posts.iter().filter(|post| post.unsent.len() > 1_000_000).count();
    // Each has a value of nearly 1 MB.
    assert!(
        (posts.len() - unread) * 1_000_000 < TAKEN_BYTES_MAX,
        "only {unread} requests wait in their sockets"
    );
    for _ in 0..2_000 {
        posts.iter_mut().for_each(|post| post.send(&mut fixture));
        fixture.turn();
        fixture.finish_log_write();
    }
    for post in posts {
        let response = String::from_utf8_lossy(&post.response);
        assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
    }
}

/// Five followers each forward 16 MB of writes to the leader, while the leader's disk completes no write.
#[test]
fn overloaded_leader_defers_large_writes_from_followers_but_accepts_small_ones() {
    let mut fixture = Fixture::ready();
    let term = fixture.server.node().raft().term();
    let mut forward = |id: u64, attempt, value_bytes| {
        let request = put("forwarded", value_bytes).encode_to_vec();
        let entry = envelope::wrap_for(envelope::NOBODY, id, Kind::Put as u32, &request).into();
        let kind = EntryKind::Normal;
        fixture.hear(10 + id % 5, PeerMessage::Propose { id, attempt, term, kind, entry });
        fixture.turn();
        fixture.server.take_messages().into_iter().find_map(|(to, message)| match message {
            PeerMessage::Refused { refusal, .. } if to == NodeId(10 + id % 5) => Some(refusal),
            _ => None,
        })
    };
    let refusals: Vec<_> = (1..=80).filter_map(|id| forward(id, 1, 1_000_000)).collect();
    assert!(refusals.len() > 20 && refusals.iter().all(|it| *it == Refusal::Later), "{refusals:?}");
    assert_eq!(forward(80, 10, 1_000_000), None, "a write that has waited long goes first");
    assert!((100..1_100).all(|id| forward(id, 1, 3_000).is_none()));
    let refusal = (1_100..20_000).find_map(|id| forward(id, 1, 3_900));
    assert_eq!(refusal, Some(Refusal::Later));
}
