//! Floods of small requests that cause much work. No turn is long, and a modest client gets through.

use prost::Message;

use super::fixture::{Fixture, Peer, frame};
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest};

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
