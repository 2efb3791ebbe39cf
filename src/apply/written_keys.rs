//! The keys that unapplied entries may write.

use std::collections::BTreeSet;
use std::ops::Bound::{Included, Unbounded};

use bytes::Bytes;
use prost::Message;

use super::envelope::{Kind, fields};
use crate::mvcc::{Interval, Reader};
use crate::proto::decode_txn_up_to;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest};

/// Every key counts as written beyond this many deleted ranges, or keys.
const RANGES_MAX: usize = 64;
const KEYS_MAX: usize = 25_000;
/// The compares of a transaction are tried for about this many keys.
const TRIED_KEYS: u64 = 32;
/// This much work in the store (`store::cost`) counts as one operation.
const OPERATION_COST: u64 = 128;

/// The write set of unapplied entries. Its keys are slices of those entries.
#[derive(Default)]
pub struct WrittenKeys {
    keys: BTreeSet<Bytes>,
    /// The key and the range end of each deletion.
    ranges: BTreeSet<[Bytes; 2]>,
    has_any: bool,
}

impl WrittenKeys {
    /// Adds the next entry after the state of `reader`, and takes its operations from the `budget`. If that ends, any key counts
    /// as written.
    pub fn add(&mut self, entry: &Bytes, reader: &Reader<'_>, budget: &mut usize) {
        for (field, request) in fields(entry) {
            let request = || entry.slice_ref(request);
            let write = match field {
                _ if field == Kind::Put as u32 => {
                    PutRequest::decode(request()).ok().map(Request::RequestPut)
                }
                _ if field == Kind::DeleteRange as u32 => {
                    DeleteRangeRequest::decode(request()).ok().map(Request::RequestDeleteRange)
                }
                _ if field == Kind::Txn as u32 => {
                    let (txn, parts) = decode_txn_up_to(request(), *budget).ok().flatten().unzip();
                    *budget = budget.saturating_sub(parts.unwrap_or(usize::MAX));
                    txn.map(Request::RequestTxn)
                }
                _ if field == Kind::LeaseRevoke as u32 => None,
                _ => continue,
            };
            match write {
                Some(write) => self.add_write(write, reader, budget),
                None => self.has_any = true,
            }
        }
        *budget = budget.saturating_sub(1);
        self.has_any |= *budget == 0;
    }

    fn add_write(&mut self, write: Request, reader: &Reader<'_>, budget: &mut usize) {
        match write {
            _ if self.has_any => {}
            Request::RequestPut(put) => _ = self.keys.insert(put.key),
            Request::RequestDeleteRange(it) if it.range_end.is_empty() => {
                _ = self.keys.insert(it.key)
            }
            Request::RequestDeleteRange(it) => _ = self.ranges.insert([it.key, it.range_end]),
            Request::RequestTxn(txn) => {
                let holds = self.certain_result(&txn, reader, budget);
                let branches = [(true, txn.success), (false, txn.failure)].into_iter();
                let possible = branches.filter(|(branch, _)| holds.is_none_or(|it| it == *branch));
                for write in possible.flat_map(|it| it.1).filter_map(|it| it.request) {
                    self.add_write(write, reader, budget);
                }
            }
            Request::RequestRange(_) => {}
        }
        self.has_any |=
            self.ranges.len() > RANGES_MAX || self.keys.len() > KEYS_MAX || *budget == 0;
    }

    /// The result of the compares, if no earlier write can change it. Only transactions with a range are evaluated.
    /// Without this, their untaken branches would count as writes, and such transactions would enter the log one by one.
    fn certain_result(
        &self,
        txn: &TxnRequest,
        reader: &Reader<'_>,
        budget: &mut usize,
    ) -> Option<bool> {
        let mut requests =
            txn.success.iter().chain(&txn.failure).filter_map(|it| it.request.as_ref());
        let has_range = txn.compare.iter().any(|it| !it.range_end.is_empty())
            || requests.any(|it| match it {
                Request::RequestDeleteRange(delete) => !delete.range_end.is_empty(),
                other => matches!(other, Request::RequestTxn(_)),
            });
        if !has_range {
            return None;
        }
        let (mut steps, before) = (TRIED_KEYS, reader.view().cost());
        let tried = reader.all_hold_within(&txn.compare, &mut steps);
        *budget =
            budget.saturating_sub(((reader.view().cost() - before) / OPERATION_COST) as usize);
        let (holds, deciding) = tried.ok()??;
        deciding.iter().all(|[key, end]| !self.overlaps(Interval::new(key, end))).then_some(holds)
    }

    pub fn has_any(&self) -> bool {
        self.has_any
    }

    /// Whether a key in `interval` may be written.
    pub fn overlaps(&self, interval: Interval<'_>) -> bool {
        let next = self.keys.range::<[u8], _>((Included(interval.start), Unbounded)).next();
        let overlaps = |[key, end]: &[Bytes; 2]| {
            interval.contains(key) || Interval::new(key, end).contains(interval.start)
        };
        self.has_any
            || next.is_some_and(|it| interval.contains(it))
            || self.ranges.iter().any(overlaps)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apply::envelope::wrap;
    use crate::mvcc::tests::fixture::{Fixture, delete, put};
    use crate::proto::etcdserverpb::LeaseRevokeRequest;

    /// Whether a key that none of the `requests` names counts as written.
    fn covers_other_keys(kind: Kind, requests: impl Iterator<Item = impl Message>) -> bool {
        let (store, mut written, mut budget) = (Fixture::new(), WrittenKeys::default(), usize::MAX);
        for request in requests {
            let entry = wrap(1, kind, &request.encode_to_vec()).into();
            written.add(&entry, &store.reader(), &mut budget);
        }
        written.overlaps(Interval::new(b"other", b""))
    }

    #[test]
    fn lease_revocation_may_write_any_key() {
        assert!(covers_other_keys(Kind::LeaseRevoke, [LeaseRevokeRequest { id: 7 }].into_iter()));
    }

    #[test]
    fn any_key_counts_as_written_beyond_the_limits() {
        for more in [0, 1] {
            let puts = (0..KEYS_MAX + more).map(|at| put(&at.to_string(), ""));
            assert_eq!(covers_other_keys(Kind::Put, puts), more > 0);
            let deletions = (0..RANGES_MAX + more).map(|at| delete(&at.to_string(), "a"));
            assert_eq!(covers_other_keys(Kind::DeleteRange, deletions), more > 0);
        }
    }
}
