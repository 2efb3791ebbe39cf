//! Floods of small requests that cause much work. No turn may be long.

use prost::Message;

use super::fixture::{Fixture, Peer, frame};
use crate::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
};

const PUT: &str = "/etcdserverpb.KV/Put";
const TXN: &str = "/etcdserverpb.KV/Txn";
/// About ten milliseconds.
const TURN_COST_MAX: u64 = 10_000_000;

fn put(key: &str, value: Vec<u8>) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: value.into(), ..Default::default() }
}

fn op(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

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

/// A server, its clients, and their calls that have no response yet.
struct Flood {
    fixture: Fixture,
    peers: Vec<Peer>,
    open: Vec<(usize, u32)>,
    /// The store's cost at the end of the last turn.
    cost: u64,
}

impl Flood {
    fn new(connections: usize) -> Flood {
        let mut fixture = Fixture::ready();
        let mut peers = Vec::from_iter((0..connections).map(|_| fixture.connect()));
        for peer in &mut peers {
            peer.send(&mut fixture, &frame(8, 0, 0, &(1u32 << 30).to_be_bytes()));
        }
        Flood { cost: fixture.server.node().applier.store.cost(), fixture, peers, open: Vec::new() }
    }

    fn call(&mut self, connection: usize, path: &str, request: &impl Message) {
        let stream = self.peers[connection].call(&mut self.fixture, path, request);
        self.open.push((connection, stream));
    }

    /// Runs a turn, and checks its cost together with that of the input before it. Every call that ends must succeed.
    fn turn(&mut self) {
        self.fixture.turn();
        self.fixture.finish_log_write();
        let cost = self.fixture.server.node().applier.store.cost();
        let spent = cost - std::mem::replace(&mut self.cost, cost);
        assert!(spent <= TURN_COST_MAX, "a turn costs {spent}");
        self.peers.iter_mut().for_each(|peer| peer.take(&mut self.fixture));
        self.open.retain(|(connection, stream)| {
            let (status, text) = self.peers[*connection].status(*stream);
            assert!(status.is_none_or(|it| it == "0"), "{text}");
            status.is_none()
        });
    }

    /// Runs turns until all calls have succeeded, and returns their number.
    fn finish(&mut self) -> usize {
        let is_over = |_: &usize| {
            self.turn();
            self.open.is_empty()
        };
        (1..5_000).find(is_over).expect("all calls end")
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
