//! Finds a key that a transaction may put twice, or both put and delete.
//!
//! etcd's rules decide which requests are rejected. In each branch it takes the deletes, then the nested transactions, and then
//! the puts. A put must not meet an earlier write, unless that is in the other branch of a transaction around it.
//!
//! Merging the keys of each nested transaction into its parent would take seconds for one large request. So there is one set of
//! written keys, from which only the smaller of two branches is removed for a while.

use std::ops::Range;

use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{DeleteRangeRequest, RequestOp, TxnRequest};

pub(super) fn has_overlap(txn: &TxnRequest) -> bool {
    let is_short = |ops: &[RequestOp]| match ops {
        [] => true,
        [op] => !matches!(op.request, Some(Request::RequestTxn(_))),
        _ => false,
    };
    !(is_short(&txn.success) && is_short(&txn.failure)) && search(txn).0
}

/// Also returns how often a write was added to the set, or removed from it.
fn search(txn: &TxnRequest) -> (bool, usize) {
    let mut plan = Plan::default();
    plan.add_txn(txn);
    let mut written = Written { tree: vec![0; plan.number_keys() + 1], changes: 0 };
    (written.meets(&plan.steps), written.changes)
}

/// A write has the numbers of its keys among the sorted keys of all puts.
enum Step {
    Put(usize),
    Delete(Range<usize>),
    /// The two branches of a transaction follow, with these numbers of steps.
    Branches(usize, usize),
}

/// Sorts like its bytes. Most comparisons end with the number.
type Key<'r> = (u64, &'r [u8]);

fn key_of(bytes: &[u8]) -> Key<'_> {
    let (mut head, len) = ([0; 8], bytes.len().min(8));
    head[..len].copy_from_slice(&bytes[..len]);
    (u64::from_be_bytes(head), bytes)
}

/// The writes in etcd's order. Each put and delete has the index of its step.
#[derive(Default)]
struct Plan<'r> {
    steps: Vec<Step>,
    puts: Vec<(Key<'r>, usize)>,
    deletes: Vec<(&'r DeleteRangeRequest, usize)>,
}

impl<'r> Plan<'r> {
    fn add_txn(&mut self, txn: &'r TxnRequest) {
        let at = self.steps.len();
        self.steps.push(Step::Branches(0, 0));
        self.steps[at] =
            Step::Branches(self.add_branch(&txn.success), self.add_branch(&txn.failure));
    }

    /// Returns the number of new steps.
    fn add_branch(&mut self, ops: &'r [RequestOp]) -> usize {
        let (before, requests) = (self.steps.len(), ops.iter().flat_map(|op| &op.request));
        for request in requests.clone() {
            if let Request::RequestDeleteRange(delete) = request {
                self.deletes.push((delete, self.steps.len()));
                self.steps.push(Step::Delete(0..0));
            }
        }
        for request in requests.clone() {
            if let Request::RequestTxn(nested) = request {
                self.add_txn(nested);
            }
        }
        for request in requests {
            if let Request::RequestPut(put) = request {
                self.puts.push((key_of(&put.key), self.steps.len()));
                self.steps.push(Step::Put(0));
            }
        }
        self.steps.len() - before
    }

    /// Gives the steps their numbers. Returns the number of different keys that are put.
    fn number_keys(&mut self) -> usize {
        self.puts.sort_unstable_by_key(|(key, _)| *key);
        let mut keys = Vec::with_capacity(self.puts.len());
        for equal in self.puts.chunk_by(|a, b| a.0 == b.0) {
            equal.iter().for_each(|(_, at)| self.steps[*at] = Step::Put(keys.len()));
            keys.push(equal[0].0);
        }
        for (delete, at) in &self.deletes {
            let (key, range_end) = (key_of(&delete.key), key_of(&delete.range_end));
            let start = keys.partition_point(|it| *it < key);
            // As in etcd, a range whose end is not after its key is empty, even with the end `\0`.
            let end = match delete.range_end.is_empty() {
                true => start + usize::from(keys.get(start) == Some(&key)),
                false => keys.partition_point(|it| *it < range_end).max(start),
            };
            self.steps[*at] = Step::Delete(start..end);
        }
        keys.len()
    }
}

/// Counts the writes of each key.
struct Written {
    /// A Fenwick tree of the differences between the counts of neighbouring keys.
    tree: Vec<i32>,
    changes: usize,
}

impl Written {
    /// Adds the writes, and returns whether a put meets an earlier one.
    fn meets(&mut self, mut steps: &[Step]) -> bool {
        while let Some(step) = steps.split_off_first() {
            match *step {
                Step::Put(key) if self.count(key) > 0 => return true,
                Step::Put(_) | Step::Delete(_) => self.add(step, 1),
                Step::Branches(success, failure) => {
                    let (both, rest) = steps.split_at(success + failure);
                    let mut branches: [&[Step]; 2] = both.split_at(success).into();
                    branches.sort_by_key(|it| it.len());
                    let [smaller, larger] = branches;
                    if self.meets(smaller) {
                        return true;
                    }
                    smaller.iter().for_each(|it| self.add(it, -1));
                    if self.meets(larger) {
                        return true;
                    }
                    smaller.iter().for_each(|it| self.add(it, 1));
                    steps = rest;
                }
            }
        }
        false
    }

    fn add(&mut self, step: &Step, change: i32) {
        let (start, end) = match step {
            Step::Put(key) => (*key, key + 1),
            Step::Delete(keys) if !keys.is_empty() => (keys.start, keys.end),
            Step::Delete(_) | Step::Branches(..) => return,
        };
        self.changes += 1;
        for (mut at, change) in [(start + 1, change), (end + 1, -change)] {
            while let Some(sum) = self.tree.get_mut(at) {
                *sum += change;
                at += at.isolate_lowest_one();
            }
        }
    }

    fn count(&self, key: usize) -> i32 {
        let lower = |at: &usize| Some(at & (at - 1)).filter(|it| *it > 0);
        std::iter::successors(Some(key + 1), lower).map(|at| self.tree[at]).sum()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::proto::etcdserverpb::PutRequest;

    fn put(key: Bytes) -> RequestOp {
        RequestOp { request: Some(Request::RequestPut(PutRequest { key, ..Default::default() })) }
    }

    fn delete((key, range_end): (Bytes, Bytes)) -> RequestOp {
        let delete = DeleteRangeRequest { key, range_end, ..Default::default() };
        RequestOp { request: Some(Request::RequestDeleteRange(delete)) }
    }

    fn txn((success, failure): (Vec<RequestOp>, Vec<RequestOp>)) -> TxnRequest {
        TxnRequest { success, failure, ..Default::default() }
    }

    fn nested(txn: TxnRequest) -> RequestOp {
        RequestOp { request: Some(Request::RequestTxn(txn)) }
    }

    type Writes<'r> = (Vec<&'r Bytes>, Vec<&'r DeleteRangeRequest>);

    /// The plain form of the rules: returns the puts and deletes of a branch, or `None` if it is rejected.
    fn model(ops: &[RequestOp]) -> Option<Writes<'_>> {
        let is_free = |(puts, deletes): &Writes<'_>, key: &Bytes| {
            let covers = |it: &&DeleteRangeRequest| match it.range_end.is_empty() {
                true => it.key == key,
                false => (&it.key..&it.range_end).contains(&key),
            };
            !puts.contains(&key) && !deletes.iter().any(covers)
        };
        let (mut writes, mut puts, mut txns) = (Writes::default(), Vec::new(), Vec::new());
        for request in ops.iter().flat_map(|op| &op.request) {
            match request {
                Request::RequestDeleteRange(delete) => writes.1.push(delete),
                Request::RequestPut(put) => puts.push(&put.key),
                Request::RequestTxn(txn) => txns.push(txn),
                Request::RequestRange(_) => {}
            }
        }
        for txn in txns {
            let (success, failure) = (model(&txn.success)?, model(&txn.failure)?);
            let puts = [success.0, failure.0].concat();
            puts.iter().all(|key| is_free(&writes, key)).then(|| writes.0.extend(puts))?;
            writes.1.extend([success.1, failure.1].concat());
        }
        for key in puts {
            is_free(&writes, key).then(|| writes.0.push(key))?;
        }
        Some(writes)
    }

    fn any_txn() -> impl Strategy<Value = TxnRequest> {
        let key = || {
            let prefix = prop_oneof![Just(&b""[..]), Just(&b"1234567"[..])];
            (prefix, vec(0..3_u8, 1..3)).prop_map(|(a, b)| Bytes::from([a, &b].concat()))
        };
        let range = (key(), prop_oneof![Just(Bytes::new()), key()]);
        let op = prop_oneof![key().prop_map(put), range.prop_map(delete)].prop_recursive(
            4,
            12,
            3,
            |op| (vec(op.clone(), 0..3), vec(op, 0..3)).prop_map(|it| nested(txn(it))),
        );
        (vec(op.clone(), 0..4), vec(op, 0..3)).prop_map(txn)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(5_000))]
        #[test]
        fn finds_what_the_plain_rules_reject(txn in any_txn()) {
            let is_valid = model(&txn.success).and(model(&txn.failure)).is_some();
            prop_assert_eq!(has_overlap(&txn), !is_valid);
        }
    }

    #[test]
    fn depth_does_not_multiply_the_work() {
        for is_success in [false, true] {
            let mut ops = Vec::from_iter((0..1_000).map(|it| put(it.to_string().into())));
            for _ in 0..100 {
                let (deep, other) = (ops, vec![delete(("0".into(), "a".into()))]);
                ops = vec![nested(txn(if is_success { (deep, other) } else { (other, deep) }))];
            }
            assert_eq!(search(&txn((ops, Vec::new()))), (false, 1_000 + 3 * 100));
        }
    }
}
