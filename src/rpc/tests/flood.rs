//! A fixture for floods, which checks the cost of each turn.

use prost::Message;

use super::fixture::{Fixture, Peer, frame};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{PutRequest, RangeRequest, RequestOp};

pub const RANGE: &str = "/etcdserverpb.KV/Range";
pub const PUT: &str = "/etcdserverpb.KV/Put";
pub const TXN: &str = "/etcdserverpb.KV/Txn";
pub const DELETE: &str = "/etcdserverpb.KV/DeleteRange";
pub const GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";
pub const REVOKE: &str = "/etcdserverpb.Lease/LeaseRevoke";
/// About ten milliseconds.
const TURN_COST_MAX: u64 = 10_000_000;

pub fn put(key: &str, value: Vec<u8>) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: value.into(), ..Default::default() }
}

pub fn get(key: &'static str) -> RangeRequest {
    RangeRequest { key: key.into(), ..Default::default() }
}

pub fn op(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

/// A server, its clients, and their calls that have no response yet.
pub struct Flood {
    pub fixture: Fixture,
    pub peers: Vec<Peer>,
    pub open: Vec<(usize, u32)>,
    /// The store's cost at the end of the last turn.
    cost: u64,
}

impl Flood {
    pub fn new(connections: usize) -> Flood {
        Flood::with_worker(connections, false)
    }

    pub fn with_worker(connections: usize, has_worker: bool) -> Flood {
        let mut fixture = Fixture::ready();
        fixture.worker = has_worker.then(|| fixture.server.add_worker());
        let mut peers = Vec::from_iter((0..connections).map(|_| fixture.connect()));
        for peer in &mut peers {
            peer.send(&mut fixture, &frame(8, 0, 0, &(1u32 << 30).to_be_bytes()));
        }
        Flood { cost: fixture.server.node().applier.store.cost(), fixture, peers, open: Vec::new() }
    }

    pub fn call(&mut self, connection: usize, path: &str, request: &impl Message) {
        let stream = self.peers[connection].call(&mut self.fixture, path, request);
        self.open.push((connection, stream));
    }

    /// Runs a turn, and checks its cost together with that of the input before it. Every call that ends must succeed.
    pub fn turn(&mut self) {
        self.fixture.turn();
        while self.fixture.worker.as_mut().is_some_and(|it| it.run_read_job()) {}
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

    /// Puts `count` keys below `key/`.
    pub fn fill(&mut self, count: usize, value_bytes: usize) {
        (0..count)
            .for_each(|n| self.call(0, PUT, &put(&format!("key/{n}"), vec![b'v'; value_bytes])));
        self.finish();
    }

    /// Makes a call, and returns the number of turns that it takes.
    pub fn time(&mut self, connection: usize, path: &str, request: &impl Message) -> usize {
        self.call(connection, path, request);
        let call = *self.open.last().unwrap();
        let is_over = |_: &usize| {
            self.turn();
            !self.open.contains(&call)
        };
        (1..5_000).find(is_over).expect("the call ends")
    }

    /// Reads and writes one key on `connection`, which must take few turns although the flood goes on.
    #[track_caller]
    pub fn expect_modest_client_passes(&mut self, connection: usize) {
        for _ in 0..3 {
            let turns = [
                self.time(connection, RANGE, &get("a")),
                self.time(connection, PUT, &put("a", vec![1])),
            ];
            assert!(turns.iter().all(|it| *it <= 10), "{turns:?}");
        }
        assert!(!self.open.is_empty(), "the flood has ended too early");
    }

    /// Runs turns until all calls have succeeded, and returns their number.
    pub fn finish(&mut self) -> usize {
        self.expect_turns_until(|it| it.open.is_empty())
    }

    /// Runs turns until `is_done`, and returns their number.
    #[track_caller]
    pub fn expect_turns_until(&mut self, is_done: impl Fn(&Flood) -> bool) -> usize {
        let is_over = |_: &usize| {
            self.turn();
            is_done(self)
        };
        (1..5_000).find(is_over).expect("an end")
    }
}
