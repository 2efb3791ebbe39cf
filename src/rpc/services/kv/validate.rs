//! Validates KV requests before they are proposed or read, with etcd's order of checks and etcd's errors.
//!
//! Checks that need the store (unknown leases, compacted revisions) happen when the request is applied.

use bytes::Bytes;

use super::overlaps::has_overlap;
use crate::mvcc::{has_revision_filters, is_default_order};
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use crate::rpc::error::{self, RpcError};

pub fn range(request: &RangeRequest) -> Result<(), RpcError> {
    if request.key.is_empty() {
        return Err(error::EMPTY_KEY);
    }
    if SortOrder::try_from(request.sort_order).is_err()
        || SortTarget::try_from(request.sort_target).is_err()
    {
        return Err(error::INVALID_SORT_OPTION);
    }
    Ok(())
}

pub fn range_stream(request: &RangeRequest) -> Result<(), RpcError> {
    range(request)?;
    if !is_default_order(request) {
        return Err(error::STREAM_SORT);
    }
    if has_revision_filters(request) {
        return Err(error::STREAM_FILTER);
    }
    Ok(())
}

pub fn put(request: &PutRequest) -> Result<(), RpcError> {
    if request.key.is_empty() {
        return Err(error::EMPTY_KEY);
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(error::VALUE_PROVIDED);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(error::LEASE_PROVIDED);
    }
    Ok(())
}

pub fn delete_range(request: &DeleteRangeRequest) -> Result<(), RpcError> {
    if request.key.is_empty() {
        return Err(error::EMPTY_KEY);
    }
    Ok(())
}

pub fn txn(request: &TxnRequest, ops_max: usize) -> Result<(), RpcError> {
    TXN_CHECKS.iter().try_for_each(|check| check(request, ops_max))
}

type TxnCheck = fn(&TxnRequest, usize) -> Result<(), RpcError>;

/// Each is one pass over the transaction.
pub(crate) const TXN_CHECKS: [TxnCheck; 3] = [
    |request, ops_max| txn_ops(request, ops_max as i64),
    // As in etcd, both branches are checked, although only one will run.
    |request, _| if has_overlap(request) { Err(error::DUPLICATE_KEY) } else { Ok(()) },
    // The value or the lease that such a put should keep is gone by then.
    |request, _| {
        puts_after_open_delete(request, None, |put| put.ignore_value || put.ignore_lease).map(drop)
    },
];

/// Rejects a transaction that etcd members would mishandle: one that deletes an open-ended range (`range_end` is `\0`),
/// and then puts a key in that range. etcd accepts it, and then loses the key or panics.
pub fn txn_for_etcd(request: &TxnRequest) -> Result<(), RpcError> {
    puts_after_open_delete(request, None, |_| true).map(drop)
}

/// Fails if a put that `is_refused` may follow an open-ended delete of its key.
///
/// The function calls itself for nested transactions. `deleted` is the lowest key that an earlier open-ended delete may
/// have covered. The result is `deleted`, updated with the open-ended deletes in `request`.
fn puts_after_open_delete<'r>(
    request: &'r TxnRequest,
    deleted: Option<&'r Bytes>,
    is_refused: fn(&PutRequest) -> bool,
) -> Result<Option<&'r Bytes>, RpcError> {
    let lowest = |a: Option<&'r Bytes>, b: Option<&'r Bytes>| a.into_iter().chain(b).min();
    let branch = |ops: &'r [RequestOp]| {
        ops.iter().try_fold(deleted, |deleted, op| match &op.request {
            Some(Request::RequestDeleteRange(delete)) if delete.range_end == "\0" => {
                Ok(lowest(deleted, Some(&delete.key)))
            }
            Some(Request::RequestPut(put))
                if deleted.is_some_and(|from| *from <= put.key) && is_refused(put) =>
            {
                Err(error::DUPLICATE_KEY)
            }
            Some(Request::RequestTxn(nested)) => {
                puts_after_open_delete(nested, deleted, is_refused)
            }
            _ => Ok(deleted),
        })
    };
    // Either branch may run, so assume the one that deletes more.
    Ok(lowest(branch(&request.success)?, branch(&request.failure)?))
}

/// Rejects a transaction that contains a Range at an explicit revision. That Range could fail when the transaction is
/// applied, because the revision may be compacted or in the future. Nested transactions are not checked.
pub fn txn_reads_newest(request: &TxnRequest) -> Result<(), RpcError> {
    let names_revision = |op: &RequestOp| matches!(&op.request, Some(Request::RequestRange(range)) if range.revision != 0);
    if request.success.iter().chain(&request.failure).any(names_revision) {
        return Err(error::REVISION_IN_TXN);
    }
    Ok(())
}

fn txn_ops(request: &TxnRequest, ops_max: i64) -> Result<(), RpcError> {
    let ops = request.compare.len().max(request.success.len()).max(request.failure.len()) as i64;
    if ops > ops_max {
        return Err(error::TOO_MANY_OPS);
    }
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(error::EMPTY_KEY);
    }
    for op in request.success.iter().chain(&request.failure) {
        match &op.request {
            Some(Request::RequestRange(inner)) => range(inner)?,
            Some(Request::RequestPut(inner)) => put(inner)?,
            Some(Request::RequestDeleteRange(inner)) => delete_range(inner)?,
            // As in etcd, a nested transaction gets only what its parent has left of the limit.
            Some(Request::RequestTxn(inner)) => txn_ops(inner, ops_max - ops)?,
            // etcd reports an empty operation with this error.
            None => return Err(error::KEY_NOT_FOUND),
        }
    }
    Ok(())
}

/// etcd's estimate of how many bytes a request adds to the store, for the quota check.
pub mod cost {
    use super::*;

    const KEY_OVERHEAD: u64 = 256;
    pub const LEASE: u64 = 64;

    pub fn put(request: &PutRequest) -> u64 {
        KEY_OVERHEAD + request.key.len() as u64 + request.value.len() as u64
    }

    pub fn txn(request: &TxnRequest) -> u64 {
        let sum = |ops: &[RequestOp]| -> u64 {
            ops.iter()
                .map(|op| match &op.request {
                    Some(Request::RequestPut(request)) => put(request),
                    Some(Request::RequestTxn(nested)) => txn(nested),
                    _ => 0,
                })
                .sum()
        };
        sum(&request.success).max(sum(&request.failure))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put_op(key: &'static [u8]) -> RequestOp {
        let request = PutRequest { key: Bytes::from_static(key), ..Default::default() };
        RequestOp { request: Some(Request::RequestPut(request)) }
    }

    fn delete_op(key: &'static [u8], end: &'static [u8]) -> RequestOp {
        let request = DeleteRangeRequest {
            key: Bytes::from_static(key),
            range_end: Bytes::from_static(end),
            ..Default::default()
        };
        RequestOp { request: Some(Request::RequestDeleteRange(request)) }
    }

    fn nested(success: Vec<RequestOp>, failure: Vec<RequestOp>) -> RequestOp {
        let request = TxnRequest { compare: vec![], success, failure };
        RequestOp { request: Some(Request::RequestTxn(request)) }
    }

    fn check(success: Vec<RequestOp>) -> Result<(), RpcError> {
        txn(&TxnRequest { compare: vec![], success, failure: vec![] }, 128)
    }

    #[test]
    fn overlapping_puts_and_deletes_are_rejected_as_in_etcd() {
        let duplicate = Err(error::DUPLICATE_KEY);
        let cases: Vec<(Vec<RequestOp>, Result<(), RpcError>)> = vec![
            (vec![put_op(b"a"), put_op(b"b")], Ok(())),
            (vec![put_op(b"a"), put_op(b"a")], duplicate.clone()),
            (vec![put_op(b"a"), delete_op(b"a", b"")], duplicate.clone()),
            (vec![put_op(b"b"), delete_op(b"a", b"c")], duplicate.clone()),
            (vec![put_op(b"c"), delete_op(b"a", b"c")], Ok(())),
            (vec![delete_op(b"a", b"c"), delete_op(b"b", b"d")], Ok(())),
            // A from-key delete is taken as the literal interval [key, "\0").
            (vec![put_op(b"c"), delete_op(b"b", b"\0")], Ok(())),
            (vec![put_op(b"b"), delete_op(b"b", b"\0")], Ok(())),
            (vec![put_op(b"b"), delete_op(b"b", b"a")], Ok(())),
            // Then and else exclude each other.
            (vec![nested(vec![put_op(b"a")], vec![put_op(b"a")])], Ok(())),
            (vec![nested(vec![put_op(b"a")], vec![]), put_op(b"a")], duplicate.clone()),
            (vec![nested(vec![delete_op(b"a", b"")], vec![]), put_op(b"a")], duplicate.clone()),
            (vec![nested(vec![put_op(b"a")], vec![]), delete_op(b"a", b"")], duplicate.clone()),
            // Between sibling transactions the order matters, as in etcd.
            (
                vec![
                    nested(vec![delete_op(b"a", b"")], vec![]),
                    nested(vec![put_op(b"a")], vec![]),
                ],
                duplicate.clone(),
            ),
            (
                vec![
                    nested(vec![put_op(b"a")], vec![]),
                    nested(vec![delete_op(b"a", b"")], vec![]),
                ],
                Ok(()),
            ),
        ];
        for (index, (ops, expected)) in cases.into_iter().enumerate() {
            assert_eq!(check(ops), expected, "case {index}");
        }
    }

    #[test]
    fn nested_transactions_share_the_operation_limit() {
        let inner = nested((0..127).map(|_| delete_op(b"a", b"")).collect(), vec![]);
        assert_eq!(check(vec![inner.clone()]), Ok(()));
        assert_eq!(check(vec![inner, delete_op(b"a", b"")]), Err(error::TOO_MANY_OPS));
        assert_eq!(check(vec![RequestOp { request: None }]), Err(error::KEY_NOT_FOUND));
    }

    #[test]
    fn storage_quota_counts_only_the_larger_transaction_branch() {
        let request = TxnRequest {
            compare: vec![],
            success: vec![put_op(b"a")],
            failure: vec![put_op(b"a"), nested(vec![put_op(b"bc")], vec![])],
        };
        assert_eq!(cost::txn(&request), 257 + 258);
    }

    #[test]
    fn range_stream_refuses_a_sort_target_without_an_order() {
        let request = RangeRequest { key: "a".into(), ..Default::default() };
        assert_eq!(range_stream(&request), Ok(()));
        let by_value = RangeRequest { sort_target: SortTarget::Value as i32, ..request };
        assert_eq!(range_stream(&by_value), Err(error::STREAM_SORT));
    }

    #[test]
    fn put_that_keeps_a_value_or_lease_is_refused_after_an_open_ended_delete_of_its_key() {
        for ignore_value in [false, true] {
            let keep = |key: &'static str| {
                let (key, ignore_lease) = (key.into(), !ignore_value);
                let put = PutRequest { key, ignore_value, ignore_lease, ..Default::default() };
                RequestOp { request: Some(Request::RequestPut(put)) }
            };
            let (delete, refused) = (|| delete_op(b"k", b"\0"), Err(error::DUPLICATE_KEY));
            assert_eq!(check(vec![delete(), keep("k")]), refused);
            assert_eq!(check(vec![nested(vec![], vec![delete()]), keep("z")]), refused);
            assert_eq!(check(vec![delete(), nested(vec![], vec![keep("z")])]), refused);
            assert_eq!(check(vec![delete(), keep("a"), put_op(b"k")]), Ok(()));
            assert_eq!(check(vec![keep("k"), delete()]), Ok(()));
            assert_eq!(check(vec![nested(vec![delete()], vec![keep("k")])]), Ok(()));
        }
    }
}
