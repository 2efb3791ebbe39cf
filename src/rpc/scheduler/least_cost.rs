//! Estimates the cost of a write from the keys that it will visit. Earlier writes of its client say little about that.
//!
//! The compares of a transaction are tried first, because most end at their first key, and rule out one branch. Earlier
//! entries may still change their result, so the worst case counts if one of them writes a deciding key. Otherwise it counts a
//! little, because this member may not know them all.

use bytes::Bytes;

use super::flows::APPLIED_COST_MAX;
use crate::apply::Applier;
use crate::mvcc::{Interval, KeyRanges, Reader};
use crate::node::PageWait;
use crate::proto::etcdserverpb::compare::CompareTarget;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{Compare, LeaseRevokeRequest, RequestOp, TxnRequest};
use crate::rpc::encode::decode;
use crate::rpc::method::Method;
use crate::rpc::reads::Read;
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
/// The lookups also end at this cost, because one with a long key reads its neighbours.
const LOOKUPS_COST_MAX: u64 = 4_000_000;
/// The worst case counts with this fraction.
const WORST_CASE_SHARE: u64 = 256;
/// From this worst case on, the earlier writes are searched.
const SEARCH_COST_MIN: u64 = 1_000_000;
/// If the flow's last writes were cheap, the largest window has room for this many, whatever their worst case.
const CHEAP_WRITES_MIN: u64 = 48;
/// An entry that is lost holds up the other writes for as long as its estimate. So that is a second at most.
const COST_MAX: u64 = 1_000_000_000;
/// A list with at most this many keys, and bounds of this many bytes, waits among the reads of single keys.
const SHORT_LIST_KEYS: u64 = 8;
const SHORT_LIST_KEY_BYTES: usize = 1_024;

enum Write {
    Keys(Request),
    Revoke(i64),
}

/// Damage counts as no cost. It is reported when the entry is applied.
struct Estimator<'r> {
    reader: Reader<'r>,
    steps: u64,
    keys_left: u64,
    lookups: u32,
    /// The store's cost at which the lookups end.
    cost_max: u64,
    /// The compared ranges on which a lower cost than the worst one depends.
    deciding: KeyRanges,
}

/// The cost in the applied state, and the highest one for any result of the compares.
#[derive(Clone, Copy, Default)]
struct Cost {
    now: u64,
    worst: u64,
}

impl Estimator<'_> {
    /// Also returns the deciding ranges.
    fn of(
        applier: &Applier,
        estimate: impl FnOnce(&mut Estimator<'_>) -> Cost,
    ) -> (Cost, KeyRanges) {
        let reader = applier.mvcc.reader(applier.store.view());
        let before = applier.store.cost();
        let (cost_max, deciding) = (before + LOOKUPS_COST_MAX, Vec::new());
        let mut estimator = Estimator {
            reader,
            steps: TRIED_KEYS,
            keys_left: EXAMINED_KEYS,
            lookups: 0,
            cost_max,
            deciding,
        };
        (estimate(&mut estimator), estimator.deciding)
    }

    /// No tree counts the keys of a lease, so one with many fills the write window.
    fn revocation(&self, lease: i64) -> u64 {
        let (mut keys, mut cost) = (self.reader.keys_of_lease(lease), 0);
        while let Ok(Some(key)) = keys.next() {
            cost += DELETED_KEY_COST + key.len() as u64;
            if cost > EXAMINED_KEYS * DELETED_KEY_COST {
                return limits::WRITE_WINDOW_COST;
            }
        }
        cost
    }

    fn request(&mut self, request: &Request) -> Cost {
        let cost = match request {
            Request::RequestPut(put) if put.ignore_value => {
                self.look_up(|reader| reader.value_len(&put.key).unwrap_or(0) * KEPT_BYTE_COST)
            }
            Request::RequestDeleteRange(delete) if !delete.range_end.is_empty() => {
                self.range(Interval::new(&delete.key, &delete.range_end), DELETED_KEY_COST)
            }
            Request::RequestTxn(txn) => return self.txn(txn),
            // Long reads are served after the entry.
            _ => 0,
        };
        Cost { now: cost, worst: cost }
    }

    fn txn(&mut self, txn: &TxnRequest) -> Cost {
        let tried = self.reader.all_hold_within(&txn.compare, &mut self.steps).ok().flatten();
        let (holds, deciding) = tried.unzip();
        // The branch that would run gets the lookups first.
        let (first, second) = match holds {
            Some(false) => (&txn.failure, &txn.success),
            _ => (&txn.success, &txn.failure),
        };
        let first = self.branch(first);
        let compares: u64 = txn.compare.iter().map(|it| self.compare(it)).sum();
        let second = self.branch(second);
        let now = if holds.is_some() { first.now } else { compares + first.now.max(second.now) };
        let worst = compares + first.worst.max(second.worst);
        // Compares of single keys cost about the same for each result.
        if worst > first.worst + txn.compare.len() as u64 * COMPARED_VALUE_COST {
            self.deciding.extend(deciding.into_iter().flatten());
        }
        Cost { now, worst }
    }

    fn branch(&mut self, operations: &[RequestOp]) -> Cost {
        let costs =
            operations.iter().filter_map(|it| it.request.as_ref()).map(|it| self.request(it));
        let add = |a: Cost, b: Cost| Cost { now: a.now + b.now, worst: a.worst + b.worst };
        costs.fold(Cost::default(), add)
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
        let is_over = self.lookups > LOOKUPS_MAX || self.reader.view().cost() > self.cost_max;
        if is_over { limits::UNKNOWN_WRITE_COST } else { cost(&self.reader) }
    }
}

impl Core {
    /// The cost of a LeaseRevoke, or a valid Put, DeleteRange or Txn, with this many unbounded `parts`, in the applied state.
    /// `usual` is the estimate from the earlier writes of its flow.
    pub(super) fn least_cost(
        &mut self,
        method: Method,
        message: &Bytes,
        parts: u16,
        usual: u64,
    ) -> u64 {
        let cheap = limits::WRITE_WINDOW_COST / CHEAP_WRITES_MIN;
        let worst_max = if usual < cheap { cheap } else { COST_MAX };
        let message = message.clone();
        let write = match method {
            Method::LeaseRevoke => {
                decode(message).map(|it: LeaseRevokeRequest| Write::Revoke(it.id))
            }
            Method::Put => decode(message).map(Request::RequestPut).map(Write::Keys),
            Method::DeleteRange => {
                decode(message).map(Request::RequestDeleteRange).map(Write::Keys)
            }
            _ => txn_of(message).map(Request::RequestTxn).map(Write::Keys),
        };
        let Ok(write) = write else { return 0 };
        let estimate = |estimator: &mut Estimator<'_>| match &write {
            Write::Keys(request) => estimator.request(request),
            Write::Revoke(lease) => Cost { now: estimator.revocation(*lease), worst: 0 },
        };
        if let Some(cost) = self.cost_if_cold(parts, estimate) {
            return cost;
        }
        let before = self.node.applier.store.cost();
        let (Cost { now, worst }, deciding) = Estimator::of(&self.node.applier, estimate);
        let intervals = deciding.iter().map(|[key, end]| Interval::new(key, end));
        let cost = match worst >= now + SEARCH_COST_MIN && self.node.may_change(intervals) {
            true => worst,
            false => now.max((worst / WORST_CASE_SHARE).min(worst_max)),
        };
        (cost + self.node.applier.store.cost() - before).min(COST_MAX)
    }

    /// Whether `read` lists a range that has only a few keys now.
    pub(super) fn is_short_list(&mut self, read: &Read) -> bool {
        let Read::Range(_, range) = read else { return false };
        // An earlier revision may have had many, and a search with a long key is costly itself.
        if range.revision > 0 || range.key.len() + range.range_end.len() > SHORT_LIST_KEY_BYTES {
            return false;
        }
        let count = |applier: &Applier| {
            let reader = applier.mvcc.reader(applier.store.view());
            reader.count(Interval::new(&range.key, &range.range_end), 0)
        };
        !self.node.waits_for_pages(&mut PageWait::default(), |it| _ = count(it))
            && count(&self.node.applier).is_ok_and(|keys| keys <= SHORT_LIST_KEYS)
    }

    /// The highest cost of `txn` for any result of its compares. It may wait long before it is proposed.
    pub(super) fn worst_cost(&mut self, txn: &TxnRequest, parts: u16) -> u64 {
        let estimate = |estimator: &mut Estimator<'_>| estimator.txn(txn);
        let worst = |core: &Core| Estimator::of(&core.node.applier, estimate).0.worst;
        self.cost_if_cold(parts, estimate).unwrap_or_else(|| worst(self)).min(COST_MAX)
    }

    /// An assumed cost, if the `estimate` would have to wait for the disk.
    fn cost_if_cold(
        &mut self,
        parts: u16,
        estimate: impl FnOnce(&mut Estimator<'_>) -> Cost,
    ) -> Option<u64> {
        let probe = |applier: &Applier| _ = Estimator::of(applier, estimate);
        let is_cold = self.node.waits_for_pages(&mut PageWait::default(), probe);
        is_cold.then(|| (limits::UNKNOWN_WRITE_COST * u64::from(parts)).min(APPLIED_COST_MAX))
    }
}
