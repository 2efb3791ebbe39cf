//! Large responses of all methods are streamed in slices.

use super::fixture::{Fixture, Peer, frame};
use crate::apply::Notice;
use crate::h2::ErrorCode;
use crate::lease::LeaseId;
use crate::proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, LeaseGrantRequest, LeaseLeasesRequest,
    LeaseLeasesResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, PutRequest, RangeRequest,
    RangeResponse, RequestOp, SnapshotRequest, TxnRequest, TxnResponse, WatchCreateRequest,
    WatchRequest, WatchResponse, range_request, request_op::Request, response_op::Response,
    watch_request::RequestUnion,
};
use crate::rpc::ListenerKind;
use bytes::Bytes;

const TXN: &str = "/etcdserverpb.KV/Txn";
const RANGE: &str = "/etcdserverpb.KV/Range";
const DELETE: &str = "/etcdserverpb.KV/DeleteRange";
const WATCH: &str = "/etcdserverpb.Watch/Watch";

fn put(key: String, value: Vec<u8>) -> PutRequest {
    PutRequest { key: key.into(), value: value.into(), ..Default::default() }
}

fn all() -> RangeRequest {
    RangeRequest { key: "key-".into(), range_end: "key.".into(), ..Default::default() }
}

fn op(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

fn filled(count: usize, value: impl Fn(usize) -> Vec<u8>) -> (Fixture, Peer) {
    let mut fixture = Fixture::ready();
    let mut peer = fixture.connect();
    let mut sent = 0;
    for n in 0..count {
        let put = put(format!("key-{n:06}"), value(n));
        sent += put.value.len();
        let stream = peer.call(&mut fixture, "/etcdserverpb.KV/Put", &put);
        // More requests would not fit into the connection's window.
        if n % 40 == 39 || n + 1 == count || sent > 4 << 20 {
            turns(&mut fixture, &mut peer, stream);
            assert_eq!(peer.status(stream).0, Some("0"));
            sent = 0;
        }
    }
    open_windows(&mut fixture, &mut peer);
    (fixture, peer)
}

/// Opens the flow-control windows so wide that they never limit a response.
fn open_windows(fixture: &mut Fixture, peer: &mut Peer) {
    peer.send(fixture, &frame(4, 0, 0, &[0, 4, 0x7f, 0xff, 0xff, 0xff]));
    peer.send(fixture, &frame(8, 0, 0, &0x7000_0000u32.to_be_bytes()));
}

/// Runs event-loop iterations until the call on `stream` is answered. Returns the number of iterations, and the largest
/// number of response bytes received in a single iteration.
fn turns(fixture: &mut Fixture, peer: &mut Peer, stream: u32) -> (usize, usize) {
    let (mut turns, mut most) = (0, 0);
    while peer.status(stream).0.is_none() {
        let data = |peer: &Peer| peer.answers.get(&stream).map_or(0, |answer| answer.data.len());
        let before = data(peer);
        fixture.turn();
        fixture.finish_log_write();
        peer.take(fixture);
        most = most.max(data(peer) - before);
        turns += 1;
        assert!(turns < 10_000, "no answer");
    }
    (turns, most)
}

/// The transaction's response would have 4.4 GB, which exceeds the 32-bit length of a gRPC message.
#[test]
fn transaction_with_a_response_over_4_gib_returns_an_error_but_its_write_is_applied() {
    let (mut fixture, mut peer) = filled(60, |_| vec![b'v'; 1_000_000]);
    let reads = vec![op(Request::RequestRange(all())); 73];
    let write = op(Request::RequestPut(put("other".to_owned(), Vec::new())));
    for first in [None, Some(write)] {
        let success = first.into_iter().chain(reads.clone()).collect();
        let stream = peer.call(&mut fixture, TXN, &TxnRequest { success, ..Default::default() });
        turns(&mut fixture, &mut peer, stream);
        let (status, text) = peer.status(stream);
        assert_eq!(status, Some("8"), "{text}");
        assert!(text.starts_with("grpc: message too large (438"), "{text}");
        assert!(peer.answers[&stream].data.is_empty());
    }
    let other = RangeRequest { key: "other".into(), ..Default::default() };
    let stream = peer.call(&mut fixture, RANGE, &other);
    turns(&mut fixture, &mut peer, stream);
    assert_eq!(peer.answers[&stream].message::<RangeResponse>().count, 1);
}

#[test]
fn large_transaction_response_is_streamed() {
    let (mut fixture, mut peer) = filled(3_000, |n| vec![n as u8; 1_000]);
    let range = || op(Request::RequestRange(all()));
    let put_one = op(Request::RequestPut(put("key-000007".to_owned(), b"new".to_vec())));
    let delete = DeleteRangeRequest {
        key: "key-000008".into(),
        range_end: "key-002000".into(),
        prev_kv: true,
    };
    let delete = op(Request::RequestDeleteRange(delete));
    let reads = vec![range(), range(), range()];
    let writes = vec![range(), put_one, range(), delete, range()];
    for (ops, writes) in [(reads, false), (writes, true)] {
        let txn = TxnRequest { success: ops, ..Default::default() };
        let stream = peer.call(&mut fixture, TXN, &txn);
        let (_, most) = turns(&mut fixture, &mut peer, stream);
        assert!(most < 4 << 20, "{most} bytes at once");
        let answer: TxnResponse = peer.answers[&stream].message();
        let ranges = answer.responses.iter().filter_map(|op| match op.response.as_ref()? {
            Response::ResponseRange(range) => Some(range),
            _ => None,
        });
        let seen: Vec<(i64, usize)> =
            ranges.map(|range| (range.count, range.kvs[7].value.len())).collect();
        let expected = match writes {
            false => vec![(3_000, 1_000); 3],
            true => vec![(3_000, 1_000), (3_000, 3), (1_008, 3)],
        };
        assert_eq!(seen, expected);
        let Some(Response::ResponseDeleteRange(deleted)) =
            answer.responses.get(3).and_then(|op| op.response.as_ref())
        else {
            assert!(!writes);
            continue;
        };
        assert_eq!((deleted.deleted, deleted.prev_kvs.len()), (1_992, 1_992));
        assert!(deleted.prev_kvs.iter().all(|kv| kv.value.len() == 1_000));
    }
    assert!(fixture.server.core.scheduler.streams.is_empty());
}

#[test]
fn large_delete_response_with_prev_kv_is_streamed() {
    let (mut fixture, mut peer) = filled(3_000, |n| vec![n as u8; 1_000]);
    let request =
        DeleteRangeRequest { key: "key-".into(), range_end: "key.".into(), prev_kv: true };
    let stream = peer.call(&mut fixture, DELETE, &request);
    let (_, most) = turns(&mut fixture, &mut peer, stream);
    assert!(most < 3 << 20, "{most} bytes at once");
    let answer: DeleteRangeResponse = peer.answers[&stream].message();
    assert_eq!((answer.deleted, answer.prev_kvs.len()), (3_000, 3_000));
    assert!(answer.prev_kvs.windows(2).all(|pair| pair[0].key < pair[1].key));
}

/// The server sorts at most about two thousand keys per event-loop iteration, so a large sorted range must take many
/// iterations.
#[test]
fn sorting_a_range_by_value_is_spread_over_event_loop_iterations() {
    const KEYS: usize = 30_000;
    let mut fixture = Fixture::ready();
    let mut peer = fixture.connect();
    let value = |n: usize| Bytes::from(format!("{:05}", n * 7_919 % KEYS));
    for first in (0..KEYS).step_by(500) {
        let puts = (first..first + 500).map(|n| {
            let put = put(format!("key-{n:06}"), value(n).to_vec());
            op(Request::RequestPut(put))
        });
        let txn = TxnRequest { success: puts.collect(), ..Default::default() };
        peer.call(&mut fixture, TXN, &txn);
        fixture.settle();
    }
    open_windows(&mut fixture, &mut peer);
    for (order, limit) in [(1, 0), (2, 0), (2, 3)] {
        let request = RangeRequest {
            sort_order: order,
            sort_target: range_request::SortTarget::Value as i32,
            limit,
            ..all()
        };
        let stream = peer.call(&mut fixture, RANGE, &request);
        let (turns, most) = turns(&mut fixture, &mut peer, stream);
        assert!(turns > KEYS / 2_048, "{turns} turns");
        assert!(most < 150_000, "{most} bytes in a turn, and each key has to be looked up");
        let answer: RangeResponse = peer.answers[&stream].message();
        let expected = (0..KEYS).take(if limit == 0 { KEYS } else { limit as usize });
        let expected = expected.map(|n| if order == 1 { n } else { KEYS - 1 - n });
        let expected = expected.map(|n| Bytes::from(format!("{n:05}")));
        assert!(answer.kvs.iter().map(|kv| kv.value.clone()).eq(expected));
        assert_eq!((answer.count, answer.more), (KEYS as i64, limit != 0));
    }
}

#[test]
fn long_key_list_of_a_lease_is_streamed() {
    const KEYS: usize = 12_000;
    let mut fixture = Fixture::ready();
    let mut peer = fixture.connect();
    open_windows(&mut fixture, &mut peer);
    peer.call(
        &mut fixture,
        "/etcdserverpb.Lease/LeaseGrant",
        &LeaseGrantRequest { id: 7, ttl: 1_000 },
    );
    fixture.settle();
    // The keys are long enough to exceed the stream's output limit together.
    let key = |n: usize| format!("key-{n:060}");
    let ask = |fixture: &mut Fixture, peer: &mut Peer| {
        let request = LeaseTimeToLiveRequest { id: 7, keys: true };
        let stream = peer.call(fixture, "/etcdserverpb.Lease/LeaseTimeToLive", &request);
        let (turns, _) = turns(fixture, peer, stream);
        (turns, peer.answers[&stream].message::<LeaseTimeToLiveResponse>())
    };
    let (short, answer) = ask(&mut fixture, &mut peer);
    assert_eq!((answer.id, answer.granted_ttl, answer.keys.len()), (7, 1_000, 0));
    for first in (0..KEYS).step_by(1_000) {
        let puts = (first..first + 1_000)
            .map(|n| op(Request::RequestPut(PutRequest { lease: 7, ..put(key(n), Vec::new()) })));
        peer.call(&mut fixture, TXN, &TxnRequest { success: puts.collect(), ..Default::default() });
        fixture.settle();
    }
    let (long, answer) = ask(&mut fixture, &mut peer);
    assert_eq!((answer.id, answer.granted_ttl), (7, 1_000));
    assert!(answer.keys.iter().eq((0..KEYS).map(key).collect::<Vec<_>>().iter()));
    assert!(long > short, "{long} turns");
}

#[test]
fn listing_many_leases_is_spread_over_event_loop_iterations() {
    const LEASES: i64 = 20_000;
    let mut fixture = Fixture::ready();
    let mut peer = fixture.connect();
    open_windows(&mut fixture, &mut peer);
    let expiry_s = |id: i64| 1_000 + id * 7_919 % LEASES;
    for id in 1..=LEASES {
        fixture.server.core.node.applier.lessor.grant(LeaseId(id), expiry_s(id), 0);
    }
    let ask = |fixture: &mut Fixture, peer: &mut Peer| {
        peer.call(fixture, "/etcdserverpb.Lease/LeaseLeases", &LeaseLeasesRequest {})
    };
    let (gone, first, second) =
        (ask(&mut fixture, &mut peer), ask(&mut fixture, &mut peer), ask(&mut fixture, &mut peer));
    peer.send(&mut fixture, &frame(3, 0, gone, &8u32.to_be_bytes()));
    let (turns, _) = turns(&mut fixture, &mut peer, second);
    assert!(turns > 20, "{turns} turns");
    let mut expected: Vec<i64> = (1..=LEASES).collect();
    expected.sort_by_key(|id| expiry_s(*id));
    for stream in [first, second] {
        let listed: LeaseLeasesResponse = peer.answers[&stream].message();
        assert!(listed.leases.iter().map(|lease| lease.id).eq(expected.iter().copied()));
    }
    assert_eq!(peer.status(gone), (None, ""));
}

/// A single revision deletes keys with 6 MB of values, so all their events belong to one watch response.
#[test]
fn large_watch_response_is_streamed() {
    const KEYS: usize = 1_500;
    for (fragment, prev_kv) in [(false, true), (true, true), (false, false)] {
        let (mut fixture, mut writer) = filled(KEYS, |n| vec![n as u8; 4_000]);
        let mut peer = fixture.connect();
        open_windows(&mut fixture, &mut peer);
        let stream = peer.open(&mut fixture, WATCH, &[]);
        let watch = |key: &'static str, range_end: &'static str| {
            let (key, range_end) = (key.into(), range_end.into());
            let create =
                WatchCreateRequest { key, range_end, fragment, prev_kv, ..Default::default() };
            WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
        };
        peer.message(&mut fixture, stream, &watch("key-", "key."), false);
        peer.message(&mut fixture, stream, &watch("other", ""), false);
        fixture.settle();
        peer.take(&mut fixture);
        let delete =
            DeleteRangeRequest { key: "key-".into(), range_end: "key.".into(), prev_kv: false };
        let deleted = writer.call(&mut fixture, DELETE, &delete);
        fixture.turn();
        fixture.finish_log_write();
        fixture.turn();
        // Later events and responses must follow the large response.
        for _ in 0..3 {
            writer.call(&mut fixture, "/etcdserverpb.KV/Put", &put("other".to_owned(), Vec::new()));
        }
        peer.message(&mut fixture, stream, &watch("more", ""), false);
        let mut most = 0;
        for _ in 0..200 {
            let before = peer.answers[&stream].data.len();
            fixture.turn();
            fixture.finish_log_write();
            peer.take(&mut fixture);
            most = most.max(peer.answers[&stream].data.len() - before);
        }
        writer.take(&mut fixture);
        assert_eq!(writer.answers[&deleted].message::<DeleteRangeResponse>().deleted, KEYS as i64);
        let heard: Vec<WatchResponse> = peer.answers[&stream].messages();
        let (of_keys, others): (Vec<_>, Vec<_>) =
            heard.iter().skip(2).partition(|response| response.watch_id == 0);
        assert!(heard[2..].starts_with(&of_keys.iter().map(|r| (*r).clone()).collect::<Vec<_>>()));
        assert_eq!(of_keys.len() > 1, fragment);
        let parts = of_keys.iter().map(|response| response.fragment);
        assert!(parts.eq((1..=of_keys.len()).map(|nth| nth < of_keys.len())));
        let events: Vec<_> = of_keys.iter().flat_map(|response| &response.events).collect();
        assert_eq!(events.len(), KEYS);
        for (n, event) in events.iter().enumerate() {
            assert_eq!(event.kv.as_ref().unwrap().key, format!("key-{n:06}"));
            let before = event.prev_kv.as_ref().map(|kv| kv.value.clone());
            assert_eq!(before, prev_kv.then(|| vec![n as u8; 4_000].into()));
        }
        let puts: usize = others.iter().map(|response| response.events.len()).sum();
        assert_eq!((puts, others.iter().filter(|response| response.created).count()), (3, 1));
        assert!(!prev_kv || most < 3 << 20, "{most} bytes at once");
        assert!(fixture.server.core.scheduler.streams.is_empty());
    }
}

/// Installing a Raft snapshot interrupts large responses. A read is then reset with REFUSED_STREAM, which clients
/// report as `Unavailable` and may retry automatically. A write must get another code, because it has already been
/// applied.
#[test]
fn only_reads_are_retryable_when_a_snapshot_interrupts_large_responses() {
    let (mut fixture, _) = filled(1_500, |_| vec![b'v'; 4_000]);
    // This client opens no window, so each response stops within a message.
    let mut peer = fixture.connect();
    let (key, range_end) = (all().key, all().range_end);
    let create = WatchCreateRequest { key, range_end, prev_kv: true, ..Default::default() };
    let request_union = Some(RequestUnion::CreateRequest(create));
    let watch = peer.open(&mut fixture, WATCH, &[]);
    peer.message(&mut fixture, watch, &WatchRequest { request_union }, false);
    let list = peer.call(&mut fixture, RANGE, &all());
    let reads =
        TxnRequest { success: vec![op(Request::RequestRange(all()))], ..Default::default() };
    let txn = peer.call(&mut fixture, TXN, &reads);
    let mut saver = fixture.connect();
    let backup =
        saver.call(&mut fixture, "/etcdserverpb.Maintenance/Snapshot", &SnapshotRequest {});
    (0..4).for_each(|_| fixture.settle());
    let json = fixture.server.connect(ListenerKind::Client, fixture.now_ms).unwrap();
    let body = r#"{"key":"AA==","range_end":"AA=="}"#;
    let head = format!("POST /v3/kv/range HTTP/1.1\r\nHost: x\r\nContent-Length: {}", body.len());
    fixture.server.receive(json, format!("{head}\r\n\r\n{body}").into(), fixture.now_ms);
    let delete = DeleteRangeRequest { key: all().key, range_end: all().range_end, prev_kv: true };
    let deletion = peer.call(&mut fixture, DELETE, &delete);
    for _ in 0..3 {
        fixture.turn();
        fixture.finish_log_write();
    }

    fixture.server.core.notice(&mut fixture.server.connections, &Notice::StateReplaced);
    peer.take(&mut fixture);
    let (refused, internal) =
        (Some(ErrorCode::REFUSED_STREAM.0), Some(ErrorCode::INTERNAL_ERROR.0));
    let resets = [list, txn, watch, deletion].map(|stream| peer.answers[&stream].reset);
    assert_eq!(resets, [refused, refused, refused, internal]);
    saver.grant(&mut fixture, backup, 1 << 30);
    saver.take(&mut fixture);
    assert_eq!(saver.status(backup), (Some("14"), "etcdserver: leader changed"));
    let mut response = Vec::new();
    fixture.server.take_output(json, usize::MAX, &mut response);
    // The missing last chunk shows that the response is incomplete.
    assert!(response.starts_with(b"HTTP/1.1 200 ") && !response.ends_with(b"\r\n0\r\n\r\n"));
    assert!(fixture.server.should_close(json));
}
