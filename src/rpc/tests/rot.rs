//! A bit flips in a value that a client has just read. Only clients' reads may return it, and only for a second.

use super::fixture::{Fixture, Peer};
use crate::proto::etcdserverpb::{
    AlarmRequest, AlarmResponse, CompactionRequest, HashKvRequest, LeaseGrantRequest, PutRequest,
    RangeRequest, RequestOp, SnapshotRequest, TxnRequest, request_op::Request,
};
use crate::proto::v3lockpb::LockRequest;
use crate::rpc::IoWorker;
use crate::store::{Op, PageId};

const RANGE: &str = "/etcdserverpb.KV/Range";
const DATA_LOSS: &str = "15";
const KEYS: usize = 30;
const WITNESS: &[u8] = b"this text will rot";

fn key(number: usize) -> Vec<u8> {
    format!("k{number:02}").into()
}

fn last_key() -> RangeRequest {
    RangeRequest { key: key(KEYS - 1).into(), serializable: true, ..Default::default() }
}

/// A range that is too large to be answered at once.
fn all_keys() -> RangeRequest {
    RangeRequest { key: "k".into(), range_end: "l".into(), ..last_key() }
}

/// Runs a call to its end, and returns its status, or "reset".
fn finish(fixture: &mut Fixture, peer: &mut Peer, stream: u32) -> String {
    for _ in 0..40 {
        fixture.settle();
        while fixture.worker.as_mut().is_some_and(IoWorker::run_read_job) {}
        peer.take(fixture);
        match peer.answers.get(&stream) {
            Some(answer) if answer.reset.is_some() => return "reset".into(),
            Some(answer) if answer.status.is_some() => return answer.status.clone().unwrap(),
            _ => peer.grant(fixture, stream, 8 << 20),
        }
    }
    panic!("the call does not end");
}

/// A server with all pages in its file. A client has read the last key, and then a bit of its value has flipped.
fn rotten(has_worker: bool) -> (Fixture, Peer) {
    let mut fixture = Fixture::ready();
    fixture.worker = has_worker.then(|| fixture.server.add_worker());
    let (mut peer, mut random) = (fixture.connect(), seeded::Random::new(1));
    for number in 0..KEYS {
        let mut value: Vec<u8> = (0..50_000).map(|_| random.next_u64() as u8).collect();
        value.extend(if number == KEYS - 1 { WITNESS } else { b"" });
        let put = PutRequest { key: key(number).into(), value: value.into(), ..Default::default() };
        let stream = peer.call(&mut fixture, "/etcdserverpb.KV/Put", &put);
        assert_eq!(finish(&mut fixture, &mut peer, stream), "0");
    }
    for _ in 0..200 {
        fixture.now_ms += 100;
        fixture.settle();
    }
    let stream = peer.call(&mut fixture, RANGE, &last_key());
    assert_eq!(finish(&mut fixture, &mut peer, stream), "0");
    let at = memchr::memmem::find(&fixture.disks.store.image(), WITNESS).unwrap();
    fixture.disks.store.apply(&Op::Write { offset: at as u64, data: vec![WITNESS[0] ^ 1] });
    (fixture, peer)
}

fn assert_alarm(fixture: &mut Fixture, peer: &mut Peer) {
    fixture.settle();
    let stream = peer.call(fixture, "/etcdserverpb.Maintenance/Alarm", &AlarmRequest::default());
    assert_eq!(finish(fixture, peer, stream), "0");
    assert_eq!(peer.answers[&stream].message::<AlarmResponse>().alarms.len(), 1);
}

#[test]
fn reads_trust_a_page_for_less_than_a_second() {
    let calls: [fn(&mut Fixture, &mut Peer) -> u32; 4] = [
        |fixture, peer| peer.call(fixture, RANGE, &last_key()),
        |fixture, peer| peer.call(fixture, RANGE, &all_keys()),
        |fixture, peer| peer.call(fixture, "/etcdserverpb.KV/RangeStream", &all_keys()),
        |fixture, peer| {
            let success = vec![RequestOp { request: Some(Request::RequestRange(last_key())) }];
            let txn = TxnRequest { success, ..Default::default() };
            peer.call(fixture, "/etcdserverpb.KV/Txn", &txn)
        },
    ];
    for (call, has_worker) in calls.into_iter().flat_map(|call| [(call, false), (call, true)]) {
        let (mut fixture, mut peer) = rotten(has_worker);
        let stream = call(&mut fixture, &mut peer);
        assert_eq!(finish(&mut fixture, &mut peer, stream), "0", "the page has a mark");
        // No turn runs meanwhile, as in a process that is idle or paused.
        fixture.now_ms += 900;
        let stream = call(&mut fixture, &mut peer);
        let status = finish(&mut fixture, &mut peer, stream);
        assert!(status == DATA_LOSS || status == "reset", "{status}");
        assert_alarm(&mut fixture, &mut peer);
    }
}

#[test]
fn stalled_response_verifies_its_pages_when_it_continues() {
    for has_worker in [false, true] {
        let (mut fixture, mut peer) = rotten(has_worker);
        let stream = peer.call(&mut fixture, RANGE, &all_keys());
        fixture.settle();
        fixture.now_ms += 900;
        assert_eq!(finish(&mut fixture, &mut peer, stream), "reset");
        assert_alarm(&mut fixture, &mut peer);
    }
}

#[test]
fn queued_read_job_sees_the_time_of_the_latest_turn() {
    let mut fixture = Fixture::ready();
    let now_ms = fixture.server.core.job_time();
    fixture.now_ms += 5_000;
    fixture.turn();
    assert_eq!(now_ms(), fixture.now_ms);
}

#[test]
fn snapshot_save_and_hashes_trust_no_page() {
    let calls: [fn(&mut Fixture, &mut Peer) -> u32; 2] = [
        |it, peer| peer.call(it, "/etcdserverpb.Maintenance/Snapshot", &SnapshotRequest {}),
        |it, peer| peer.call(it, "/etcdserverpb.Maintenance/HashKV", &HashKvRequest::default()),
    ];
    for call in calls {
        let (mut fixture, mut peer) = rotten(false);
        let (stream, began_ms) = (call(&mut fixture, &mut peer), fixture.now_ms);
        assert_eq!(finish(&mut fixture, &mut peer, stream), DATA_LOSS);
        assert!(fixture.now_ms - began_ms < 700, "the mark has expired, so this proves nothing");
        assert_alarm(&mut fixture, &mut peer);
    }
}

#[test]
fn no_call_reads_the_store_after_an_entry_has_failed() {
    let (mut fixture, mut peer) = rotten(false);
    for id in [1, 2] {
        let grant = LeaseGrantRequest { id, ttl: 1_000 };
        peer.call(&mut fixture, "/etcdserverpb.Lease/LeaseGrant", &grant);
        fixture.settle();
        peer.call(
            &mut fixture,
            "/v3lockpb.Lock/Lock",
            &LockRequest { name: "a".into(), lease: id },
        );
        if id == 1 {
            fixture.settle();
        }
    }
    // The second lock's key is applied in the same batch as this put, and its call then searches for the holder.
    let put = PutRequest { key: key(KEYS - 1).into(), prev_kv: true, ..Default::default() };
    peer.call(&mut fixture, "/etcdserverpb.KV/Put", &put);
    fixture.turn();
    fixture.finish_log_write();
    assert!(fixture.server.turn(fixture.now_ms).is_err());
    assert!(fixture.server.node().applier.store.has_uncommitted());
}

#[test]
fn writes_that_corrupt_refuses_do_not_enlarge_the_log_of_a_damaged_member() {
    let (mut fixture, mut peer) = rotten(false);
    let stream =
        peer.call(&mut fixture, "/etcdserverpb.Maintenance/HashKV", &HashKvRequest::default());
    assert_eq!(finish(&mut fixture, &mut peer, stream), DATA_LOSS);
    assert_alarm(&mut fixture, &mut peer);
    let last = fixture.server.node().raft().last_index();
    let put = PutRequest { key: "new".into(), ..Default::default() };
    let stream = peer.call(&mut fixture, "/etcdserverpb.KV/Put", &put);
    assert_eq!(finish(&mut fixture, &mut peer, stream), DATA_LOSS);
    assert_eq!(fixture.server.node().raft().last_index(), last);
}

#[test]
fn defragment_fails_on_a_damaged_store() {
    let (mut fixture, mut peer) = rotten(false);
    for method in ["HashKV", "Defragment"] {
        let stream = peer.call(&mut fixture, &format!("/etcdserverpb.Maintenance/{method}"), &());
        assert_eq!(finish(&mut fixture, &mut peer, stream), DATA_LOSS, "{method}");
    }
}

#[test]
fn physical_compact_ends_if_damage_pauses_the_compaction() {
    let (mut fixture, mut peer) = rotten(false);
    let compact = CompactionRequest { revision: 2, physical: true };
    let stream = peer.call(&mut fixture, "/etcdserverpb.KV/Compact", &compact);
    fixture.turn();
    let node = fixture.server.node_mut();
    let corruption = node.applier.store.scrub_step(PageId::NONE, u32::MAX).unwrap_err();
    node.report_damage(corruption);
    assert_eq!(finish(&mut fixture, &mut peer, stream), DATA_LOSS);
    assert!(fixture.server.node().applier.mvcc.compaction_pending(), "the request was applied");
}
