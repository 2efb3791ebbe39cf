//! Estimates the cost of a write from the keys that it will visit. Earlier writes of its client say little about that.

use bytes::Bytes;

use crate::apply::Applier;
use crate::mvcc::Interval;
use crate::node::PageWait;
use crate::proto::etcdserverpb::compare::CompareTarget;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{DeleteRangeRequest, TxnRequest};
use crate::rpc::Core;
use crate::rpc::encode::decode;
use crate::rpc::method::Method;
use crate::rpc::services::kv::decode::txn_of;
use crate::store::cost::ENTRY;

/// The cost of deleting a key, and of comparing the value of a key in a range.
const DELETED_KEY_COST: u64 = 500;
const COMPARED_VALUE_COST: u64 = 1_000;
/// The cost of reading one value of unknown size, which may have a megabyte.
const SINGLE_VALUE_COST: u64 = 50_000;
/// The keys of this many ranges are counted. A write with more has an unknown cost.
const RANGES_MAX: usize = 256;

#[derive(Default)]
struct Visits<'r> {
    /// Each range, with the cost of one of its keys.
    ranges: Vec<(Interval<'r>, u64)>,
    single_values: u64,
}

impl<'r> Visits<'r> {
    fn add_delete(&mut self, delete: &'r DeleteRangeRequest) {
        if !delete.range_end.is_empty() {
            self.ranges.push((Interval::new(&delete.key, &delete.range_end), DELETED_KEY_COST));
        }
    }

    /// Reads of ranges do not count, because the long ones are served after the entry.
    fn add_txn(&mut self, txn: &'r TxnRequest) {
        for compare in &txn.compare {
            let is_value = compare.target == CompareTarget::Value as i32;
            if compare.range_end.is_empty() {
                self.single_values += u64::from(is_value);
            } else {
                let cost = if is_value { COMPARED_VALUE_COST } else { ENTRY };
                self.ranges.push((Interval::new(&compare.key, &compare.range_end), cost));
            }
        }
        for request in txn.success.iter().chain(&txn.failure).filter_map(|it| it.request.as_ref()) {
            match request {
                Request::RequestPut(put) => self.single_values += u64::from(put.ignore_value),
                Request::RequestDeleteRange(delete) => self.add_delete(delete),
                Request::RequestTxn(nested) => self.add_txn(nested),
                Request::RequestRange(_) => {}
            }
        }
    }

    fn cost(&self, applier: &Applier) -> u64 {
        let reader = applier.mvcc.reader(applier.store.view());
        // Damage is reported when the entry is applied.
        let costs = self.ranges.iter().map(|(it, cost)| reader.count(*it, 0).unwrap_or(0) * cost);
        costs.fold(self.single_values * SINGLE_VALUE_COST, u64::saturating_add)
    }
}

impl Core {
    /// The cost of a valid DeleteRange or Txn in the applied state. It is `u64::MAX` if counting would take too long.
    pub(super) fn least_cost(&mut self, method: Method, message: &Bytes) -> u64 {
        let (txn, delete) = match method {
            Method::Txn => (txn_of(message.clone()).ok(), None),
            _ => (None, decode(message.clone()).ok()),
        };
        let mut visits = Visits::default();
        txn.iter().for_each(|it| visits.add_txn(it));
        delete.iter().for_each(|it| visits.add_delete(it));
        let probe = |applier: &Applier| _ = visits.cost(applier);
        if visits.ranges.len() > RANGES_MAX
            || self.node.waits_for_pages(&mut PageWait::default(), probe)
        {
            return u64::MAX;
        }
        visits.cost(&self.node.applier)
    }
}
