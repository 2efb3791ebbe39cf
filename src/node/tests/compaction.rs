//! Compaction under write load.

use prost::Message;

use super::fixture::Fixture;
use crate::apply::envelope::Kind;
use crate::proto::etcdserverpb::{
    CompactionRequest, PutRequest, RequestOp, TxnRequest, request_op,
};
use crate::store::Tree;

const KEYS: usize = 50;

/// Returns an encoded transaction that sets each of the test's `KEYS` keys to the value `number`.
fn rewrite(number: usize) -> Vec<u8> {
    let puts = (0..KEYS).map(|key| {
        let value = format!("{number}").into();
        let put = PutRequest { key: format!("{key}").into(), value, ..Default::default() };
        RequestOp { request: Some(request_op::Request::RequestPut(put)) }
    });
    TxnRequest { success: puts.collect(), ..Default::default() }.encode_to_vec()
}

/// Proposes `txns_per_turn` transactions per event-loop iteration, and a compaction every 20 iterations. Returns the
/// number of key versions in the store before each compaction.
fn history(txns_per_turn: usize) -> Vec<u64> {
    let mut fixture = Fixture::new();
    fixture.settle();
    let mut sizes = Vec::new();
    for turn in 1..=200 {
        for number in 0..txns_per_turn {
            fixture.node().propose(Kind::Txn, &rewrite(number)).unwrap();
        }
        if turn % 20 == 0 {
            let revision = fixture.node().applier.mvcc.current_revision();
            let request = CompactionRequest { revision, physical: false };
            fixture.node().propose(Kind::Compaction, &request.encode_to_vec()).unwrap();
            sizes.push(fixture.node().applier.store.view().entries(Tree(1)));
        }
        fixture.turn();
        fixture.start_log_ops();
        fixture.finish_log_write();
    }
    sizes
}

/// Under a steady write load, each MVCC compaction must finish before the next one is requested.
#[test]
fn compaction_keeps_pace_with_writes() {
    for txns_per_turn in [1, 10, 60] {
        let interval = (20 * txns_per_turn * KEYS) as u64;
        let sizes = history(txns_per_turn);
        let most = sizes.iter().max().unwrap();
        assert!(*most <= 3 * interval, "{sizes:?} changes, {interval} in an interval");
    }
}
