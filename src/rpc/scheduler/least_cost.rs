//! Estimates the cost of a write from the keys that it will visit. Earlier writes of its client say little about that.
//!
//! The compares of a transaction are tried first, because most end at their first key, and rule out one branch.

use bytes::Bytes;

use super::flows::APPLIED_COST_MAX;
use crate::apply::Applier;
use crate::mvcc::{Interval, Reader};
use crate::node::PageWait;
use crate::proto::etcdserverpb::compare::CompareTarget;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{Compare, RequestOp};
use crate::rpc::encode::decode;
use crate::rpc::method::Method;
use crate::rpc::services::kv::decode::txn_of;
use crate::rpc::{Core, limits};
use crate::store::cost::ENTRY;

/// The cost of deleting a key, of comparing a value, and of writing a byte of a value again.
const DELETED_KEY_COST: u64 = 500;
const COMPARED_VALUE_COST: u64 = 1_000;
const KEPT_BYTE_COST: u64 = 2;
/// Reading this many bytes of a long key costs 1.
const KEY_BYTES_PER_COST: u64 = 4;
/// This many keys are examined for their length.
const EXAMINED_KEYS: u64 = 2_000;
/// The compares are tried for about this many keys.
const TRIED_KEYS: u64 = 500;
/// This many ranges and values are looked up. Each further one has an unknown cost.
const LOOKUPS_MAX: u32 = 256;
/// An entry that is lost holds up the other writes for as long as its estimate. So that is a second at most.
const COST_MAX: u64 = 1_000_000_000;

/// Damage counts as no cost. It is reported when the entry is applied.
struct Estimator<'r> {
    reader: Reader<'r>,
    steps: u64,
    keys_left: u64,
    lookups: u32,
}

impl Estimator<'_> {
    fn of(applier: &Applier, request: &Request) -> u64 {
        let reader = applier.mvcc.reader(applier.store.view());
        let before = applier.store.cost();
        let rest = Estimator { reader, steps: TRIED_KEYS, keys_left: EXAMINED_KEYS, lookups: 0 }
            .request(request);
        rest.saturating_add(applier.store.cost() - before)
    }

    fn request(&mut self, request: &Request) -> u64 {
        match request {
            Request::RequestPut(put) if put.ignore_value => {
                self.look_up(|reader| reader.value_len(&put.key).unwrap_or(0) * KEPT_BYTE_COST)
            }
            Request::RequestDeleteRange(delete) if !delete.range_end.is_empty() => {
                self.range(Interval::new(&delete.key, &delete.range_end), DELETED_KEY_COST)
            }
            Request::RequestTxn(txn) => {
                match self.reader.all_hold_within(&txn.compare, &mut self.steps).ok().flatten() {
                    Some(true) => self.branch(&txn.success),
                    Some(false) => self.branch(&txn.failure),
                    None => {
                        let compares: u64 = txn.compare.iter().map(|it| self.compare(it)).sum();
                        compares + self.branch(&txn.success).max(self.branch(&txn.failure))
                    }
                }
            }
            // Long reads are served after the entry.
            _ => 0,
        }
    }

    fn branch(&mut self, operations: &[RequestOp]) -> u64 {
        operations.iter().filter_map(|it| it.request.as_ref()).map(|it| self.request(it)).sum()
    }

    fn compare(&mut self, compare: &Compare) -> u64 {
        let is_value = compare.target == CompareTarget::Value as i32;
        let cost = if is_value { COMPARED_VALUE_COST } else { ENTRY };
        match compare.range_end.is_empty() {
            true => cost,
            false => self.range(Interval::new(&compare.key, &compare.range_end), cost),
        }
    }

    fn range(&mut self, interval: Interval<'_>, key_cost: u64) -> u64 {
        let mut keys_left = self.keys_left;
        let cost = self.look_up(|reader| {
            let count = reader.count(interval, 0).unwrap_or(0);
            let bytes = reader.long_key_bytes(interval, count, &mut keys_left);
            count * key_cost + bytes / KEY_BYTES_PER_COST
        });
        self.keys_left = keys_left;
        cost
    }

    fn look_up(&mut self, cost: impl FnOnce(&Reader<'_>) -> u64) -> u64 {
        self.lookups += 1;
        if self.lookups > LOOKUPS_MAX { limits::UNKNOWN_WRITE_COST } else { cost(&self.reader) }
    }
}

impl Core {
    /// The cost of a valid Put, DeleteRange or Txn with this many unbounded `parts`, in the applied state.
    pub(super) fn least_cost(&mut self, method: Method, message: &Bytes, parts: u16) -> u64 {
        let request = match method {
            Method::Put => decode(message.clone()).map(Request::RequestPut),
            Method::DeleteRange => decode(message.clone()).map(Request::RequestDeleteRange),
            _ => txn_of(message.clone()).map(Request::RequestTxn),
        };
        let Ok(request) = request else { return 0 };
        let probe = |applier: &Applier| _ = Estimator::of(applier, &request);
        match self.node.waits_for_pages(&mut PageWait::default(), probe) {
            true => (limits::UNKNOWN_WRITE_COST * u64::from(parts)).min(APPLIED_COST_MAX),
            false => Estimator::of(&self.node.applier, &request).min(COST_MAX),
        }
    }
}
