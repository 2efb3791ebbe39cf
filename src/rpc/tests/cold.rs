//! Requests whose pages are not in memory wait for them, and others are served meanwhile.

use super::fixture::{Fixture, Peer};
use crate::node::io::{Done, Queue};
use crate::proto::etcdserverpb::{
    CompactionRequest, HashKvRequest, PutRequest, PutResponse, RangeRequest, RangeResponse,
    RequestOp, TxnRequest, WatchCreateRequest, WatchRequest, WatchResponse, request_op::Request,
    watch_request::RequestUnion,
};
use crate::rpc::limits;

const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";
const KEYS: u8 = 100;

fn get(key: u8) -> RangeRequest {
    RangeRequest { key: vec![b'k', key].into(), ..Default::default() }
}

fn put(key: u8) -> PutRequest {
    PutRequest {
        key: get(key).key,
        value: vec![key; 3_000].into(),
        prev_kv: true,
        ..Default::default()
    }
}

/// A server whose keys are all on disk, with no page in memory.
fn cold() -> (Fixture, Peer) {
    let mut fixture = Fixture::ready();
    let mut peer = fixture.connect();
    for key in 0..KEYS {
        peer.call(&mut fixture, PUT, &put(key));
        fixture.settle();
        peer.take(&mut fixture);
    }
    for _ in 0..200 {
        fixture.now_ms += 100;
        fixture.settle();
    }
    assert!(fixture.poll_page_load().is_none());
    fixture.disks.store.set_cached(0..fixture.disks.store.image().len() as u64, false);
    (fixture, peer)
}

fn is_answered(fixture: &mut Fixture, peer: &mut Peer, stream: u32) -> bool {
    fixture.settle();
    peer.take(fixture);
    peer.status(stream).0.is_some()
}

/// Completes the loads of store pages from disk that the server requests, until the call on `stream` is answered.
/// Returns the number of loads.
fn load_for(fixture: &mut Fixture, peer: &mut Peer, stream: u32) -> usize {
    let mut loads = 0;
    while !is_answered(fixture, peer, stream) {
        let load = fixture.poll_page_load().expect("the call waits for a load");
        load.parts.into_iter().for_each(|part| fixture.disks.store.set_cached(part, true));
        fixture.complete(Done::PageLoad(load.number));
        loads += 1;
    }
    loads
}

#[test]
fn a_read_that_waits_for_the_disk_delays_no_other_read() {
    let (mut fixture, mut peer) = cold();
    let first = peer.call(&mut fixture, RANGE, &get(1));
    assert!(load_for(&mut fixture, &mut peer, first) > 1, "one load for each level of the trees");

    let waiting = peer.call(&mut fixture, RANGE, &get(50));
    let read = RequestOp { request: Some(Request::RequestRange(get(70))) };
    let txn = TxnRequest { success: vec![read], ..Default::default() };
    let waiting_txn = peer.call(&mut fixture, "/etcdserverpb.KV/Txn", &txn);
    let again = peer.call(&mut fixture, RANGE, &get(1));
    assert!(is_answered(&mut fixture, &mut peer, again));
    assert!(!is_answered(&mut fixture, &mut peer, waiting_txn));
    assert_eq!(load_for(&mut fixture, &mut peer, waiting), 1);
    assert_eq!(peer.answers[&waiting].message::<RangeResponse>().kvs[0].value, put(50).value);
    assert_eq!(peer.status(waiting_txn).0, Some("0"), "both were part of one load");
}

#[test]
fn writes_wait_for_store_pages_from_disk_and_keep_their_order() {
    let (mut fixture, mut peer) = cold();
    let streams = [10, 200, 90].map(|key| peer.call(&mut fixture, PUT, &put(key)));
    assert!(load_for(&mut fixture, &mut peer, streams[2]) > 1);
    let answers = streams.map(|stream| peer.answers[&stream].message::<PutResponse>());
    assert_eq!(answers[0].prev_kv.as_ref().unwrap().value, put(10).value);
    assert_eq!(answers.map(|answer| answer.header.unwrap().revision - i64::from(KEYS)), [2, 3, 4]);
}

/// Simulates memory pressure: store pages are evicted again as soon as they have been loaded from disk. Each call gets
/// its own server, so that pages loaded for one call cannot help another.
#[test]
fn calls_complete_even_if_loaded_pages_are_evicted_again() {
    let calls: [fn(&mut Fixture, &mut Peer) -> u32; 3] = [
        |fixture, peer| peer.call(fixture, RANGE, &get(1)),
        |fixture, peer| peer.call(fixture, PUT, &put(2)),
        |fixture, peer| {
            peer.call(fixture, "/etcdserverpb.Maintenance/HashKV", &HashKvRequest::default())
        },
    ];
    let outcomes = calls.map(|call| {
        let (mut fixture, mut peer) = cold();
        assert!(fixture.poll_page_load().is_none());
        let stream = call(&mut fixture, &mut peer);
        let mut loads = 0;
        while loads < 200 && !is_answered(&mut fixture, &mut peer, stream) {
            let load = fixture.poll_page_load().expect("the call waits for a load");
            fixture.complete(Done::PageLoad(load.number));
            // The server trusts loaded pages for a while. Here it must notice that they are gone.
            fixture.server.node().applier.store.forget_found();
            loads += 1;
        }
        // A few loads would be enough if the pages counted as present.
        assert!(loads > 100, "the call has ended after {loads} loads");
        peer.status(stream).0 == Some("0")
    });
    assert_eq!(outcomes, [true; 3]);
}

/// Makes a call on a server that has no store pages in memory. Asserts that the call succeeds, and that the server
/// loaded nearly all stored values from disk in the background for it.
fn expect_loads(
    path: &str,
    request: &impl prost::Message,
    prepare: impl FnOnce(&mut Fixture, &mut Peer),
) {
    let (mut fixture, mut peer) = cold();
    prepare(&mut fixture, &mut peer);
    let stream = peer.call(&mut fixture, path, request);
    [0, stream].into_iter().for_each(|stream| peer.grant(&mut fixture, stream, 1 << 20));
    let mut loaded = 0;
    for _ in 0..2_000 {
        if is_answered(&mut fixture, &mut peer, stream) {
            break;
        }
        let Some(load) = fixture.poll_page_load() else { continue };
        assert!(!is_answered(&mut fixture, &mut peer, stream), "{path} does not wait");
        assert!(fixture.poll_page_load().is_none(), "{path} asks twice");
        for part in load.parts {
            loaded += part.end - part.start;
            fixture.disks.store.set_cached(part, true);
        }
        fixture.complete(Done::PageLoad(load.number));
    }
    assert_eq!(peer.status(stream).0, Some("0"), "{path}");
    assert!(loaded > u64::from(KEYS) * 2_500, "{path} has loaded {loaded} bytes");
}

#[test]
fn range_streams_hashes_and_compactions_wait_for_store_pages_from_disk() {
    let all = RangeRequest { range_end: "l".into(), ..get(0) };
    expect_loads("/etcdserverpb.KV/RangeStream", &all, |_, _| {});
    expect_loads("/etcdserverpb.Maintenance/HashKV", &HashKvRequest::default(), |_, _| {});
    let compaction = CompactionRequest { revision: i64::from(KEYS) + 2, physical: true };
    expect_loads("/etcdserverpb.KV/Compact", &compaction, |fixture, peer| {
        // A DeleteRange request has the same first fields as a Range request.
        let stream = peer.call(fixture, "/etcdserverpb.KV/DeleteRange", &all);
        load_for(fixture, peer, stream);
    });
}

#[test]
fn watcher_catches_up_on_another_thread_when_pages_are_not_in_memory() {
    let (mut fixture, mut peer) = cold();
    let read = peer.call(&mut fixture, RANGE, &get(1));
    load_for(&mut fixture, &mut peer, read);
    let stream = peer.open(&mut fixture, "/etcdserverpb.Watch/Watch", &[]);
    let create = WatchCreateRequest { key: get(70).key, start_revision: 1, ..Default::default() };
    let request_union = Some(RequestUnion::CreateRequest(create));
    peer.message(&mut fixture, stream, &WatchRequest { request_union }, false);
    let mut events = |fixture: &mut Fixture| {
        (0..8).for_each(|_| fixture.server.turn(fixture.now_ms).unwrap());
        peer.take(fixture);
        peer.answers[&stream]
            .messages::<WatchResponse>()
            .iter()
            .map(|it| it.events.len())
            .sum::<usize>()
    };
    assert_eq!(events(&mut fixture), 0);
    let job = fixture.poll(Queue::Job).unwrap();
    fixture.perform(job);
    assert_eq!(events(&mut fixture), 1);
}

#[test]
fn defragmentation_waits_for_store_pages_from_disk() {
    // It has to read every leaf, to see how full it is.
    expect_loads("/etcdserverpb.Maintenance/Defragment", &(), |_, _| {});
}

#[test]
fn read_that_has_waited_in_the_scheduler_still_gets_its_pages_loaded() {
    let (mut fixture, mut peer) = cold();
    fixture.server.core.scheduler.charge(limits::TURN_COST);
    let stream = peer.call(&mut fixture, RANGE, &RangeRequest { serializable: true, ..get(1) });
    fixture.now_ms += 2_000;
    assert!(load_for(&mut fixture, &mut peer, stream) > 1);
}

#[test]
fn flood_of_cold_reads_waits_for_the_disk_and_leaves_room_for_others() {
    let list = RangeRequest { range_end: "l".into(), limit: 10, ..get(0) };
    for request in [get(50), list] {
        let (mut fixture, mut peer) = cold();
        let streams = [(); 5_000].map(|()| peer.call(&mut fixture, RANGE, &request));
        (0..20).for_each(|_| fixture.settle());
        peer.take(&mut fixture);
        let is_answered = |it: &u32| peer.status(*it).0.is_some();
        assert!(!streams.iter().any(is_answered), "a read has blocked the thread");
        let metrics = fixture.server.core.render_metrics(&fixture.server.connections);
        let waiting = metrics
            .lines()
            .find_map(|it| it.strip_prefix("ringd_waiting_calls{resource=\"disk\"} "));
        assert!(waiting.is_some_and(|it| it.parse::<u32>().unwrap() > 4_000), "{waiting:?}");
        let mut modest = fixture.connect();
        let stream = modest.call(&mut fixture, RANGE, &get(99));
        assert!((2..8).contains(&load_for(&mut fixture, &mut modest, stream)));
    }
}

#[test]
fn cold_reads_of_many_modest_connections_wait_for_the_disk_too() {
    let (mut fixture, _) = cold();
    let mut peers = Vec::from_iter((0..5_000).map(|_| fixture.connect()));
    let streams = Vec::from_iter(peers.iter_mut().map(|it| it.call(&mut fixture, RANGE, &get(50))));
    for (peer, stream) in peers.iter_mut().zip(streams).rev().take(20) {
        (0..2).for_each(|_| fixture.settle());
        assert!(!is_answered(&mut fixture, peer, stream), "a read has blocked the thread");
    }
}
