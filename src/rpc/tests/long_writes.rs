//! Writes that take long to apply must enter the log one by one, because no other write can pass them.

use super::flood::{Flood, TXN, op, put};
use crate::apply::Slices;
use crate::proto::etcdserverpb::compare::CompareResult;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{Compare, TxnRequest};

/// A transaction that compares the version of all keys from `key` to `key0` this many `times`.
fn comparing(key: &'static str, times: usize) -> TxnRequest {
    let (key, range_end, result) = (key.into(), "key0".into(), CompareResult::Greater as i32);
    let compare = vec![Compare { key, range_end, result, ..Default::default() }; times];
    let success = vec![op(Request::RequestPut(put("own", Vec::new())))];
    TxnRequest { compare, success, ..Default::default() }
}

/// The number of entries in the log that are not applied.
fn backlog(flood: &Flood) -> usize {
    flood.fixture.server.node().raft().unapplied().count()
}

#[test]
fn entry_keeps_its_part_of_the_window_after_the_deadline_of_its_call() {
    let mut flood = Flood::new(1);
    flood.fill(2_000, 0);
    let slices = Slices { compared_keys: 1_000, weight_min: 1, cost: 1 };
    flood.fixture.server.node_mut().set_slices(slices);
    let mut most = 0;
    for _ in 0..30 {
        let stream = flood.peers[0].open(&mut flood.fixture, TXN, &[(b"grpc-timeout", b"50m")]);
        flood.peers[0].message(&mut flood.fixture, stream, &comparing("key/", 127), true);
        (0..3).for_each(|_| flood.turn());
        flood.fixture.now_ms += 100;
        flood.turn();
        most = most.max(backlog(&flood));
    }
    assert_eq!(most, 1);
    flood.expect_turns_until(|it| backlog(it) == 0);
    assert!(flood.time(0, TXN, &comparing("key/z", 1)) <= 5);
}

#[test]
fn earlier_cheap_transaction_does_not_let_many_long_ones_into_the_log() {
    let mut flood = Flood::new(1);
    flood.fill(5_000, 0);
    flood.time(0, TXN, &comparing("key/z", 1));
    for (key, proposed) in [("key/z", 20), ("key/", 1)] {
        (0..20).for_each(|_| flood.call(0, TXN, &comparing(key, 40)));
        assert_eq!(flood.fixture.server.core.proposals.len(), proposed);
        flood.finish();
    }
}
