//! Lists the keys and leases that a request reads or writes. All permission checks use this one traversal.
//!
//! The traversal is recursive: a transaction accesses the keys of its compares, of both branches, and of nested
//! transactions. The matches are exhaustive, so a new kind of operation does not compile until its accesses are listed
//! here.

use std::collections::BTreeSet;

use super::Right;
use crate::proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, request_op,
};

/// A permission that a request requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need<'r> {
    /// Read or write permission on a key range. `range_end` has the same meaning as in a `RangeRequest`.
    Keys { right: Right, key: &'r [u8], range_end: &'r [u8] },
    /// Read or write permission on all keys attached to a lease.
    Lease { right: Right, lease: i64 },
}

/// Callback that receives each permission that a request requires. The traversal stops at the first error.
pub type Visit<'r, 'v, E> = &'v mut dyn FnMut(Need<'r>) -> Result<(), E>;

/// Wraps the permission-checking callback `visit`, so that it is called only once for the same permission on the same
/// lease. Each such check scans all keys of the lease, and one request can name the same lease in every operation.
pub fn once_per_lease<'r, E>(
    mut visit: impl FnMut(Need<'r>) -> Result<(), E>,
) -> impl FnMut(Need<'r>) -> Result<(), E> {
    let mut seen = BTreeSet::new();
    move |need| match need {
        Need::Lease { right, lease } if !seen.insert((right, lease)) => Ok(()),
        _ => visit(need),
    }
}

pub fn range<'r, E>(request: &'r RangeRequest, visit: Visit<'r, '_, E>) -> Result<(), E> {
    visit(Need::Keys { right: Right::Read, key: &request.key, range_end: &request.range_end })
}

pub fn put<'r, E>(request: &'r PutRequest, visit: Visit<'r, '_, E>) -> Result<(), E> {
    visit(Need::Keys { right: Right::Write, key: &request.key, range_end: b"" })?;
    if request.lease != 0 {
        // A client that attaches a key could delete the other keys of the lease by letting it expire.
        visit(Need::Lease { right: Right::Write, lease: request.lease })?;
    }
    // `prev_kv` returns the old value, so write permission alone must not be enough.
    if request.prev_kv {
        visit(Need::Keys { right: Right::Read, key: &request.key, range_end: b"" })?;
    }
    Ok(())
}

pub fn delete_range<'r, E>(
    request: &'r DeleteRangeRequest,
    visit: Visit<'r, '_, E>,
) -> Result<(), E> {
    let (key, range_end) = (&request.key, &request.range_end);
    visit(Need::Keys { right: Right::Write, key, range_end })?;
    // `prev_kv` returns the deleted values, so write permission alone must not be enough.
    if request.prev_kv {
        visit(Need::Keys { right: Right::Read, key, range_end })?;
    }
    Ok(())
}

/// Selects which parts of a transaction get permission checks. Parts are skipped only to match older etcd members,
/// which do not check them either.
#[derive(Clone, Copy)]
pub(crate) struct Depth {
    pub nested: bool,
    /// Whether the `lease` and `prev_kv` fields of a put are checked.
    pub put_options: bool,
}

pub fn txn<'r, E>(request: &'r TxnRequest, visit: Visit<'r, '_, E>) -> Result<(), E> {
    txn_to(Depth { nested: true, put_options: true }, request, visit)
}

pub(crate) fn txn_to<'r, E>(
    depth: Depth,
    request: &'r TxnRequest,
    visit: Visit<'r, '_, E>,
) -> Result<(), E> {
    // The outcome of a compare reveals something about the key, so it counts as a read.
    for compare in &request.compare {
        let (key, range_end) = (&compare.key, &compare.range_end);
        visit(Need::Keys { right: Right::Read, key, range_end })?;
    }
    // Permissions are checked before the compares are evaluated, so either branch may run.
    request.success.iter().chain(&request.failure).try_for_each(|op| operation(depth, op, visit))
}

fn operation<'r, E>(depth: Depth, op: &'r RequestOp, visit: Visit<'r, '_, E>) -> Result<(), E> {
    match &op.request {
        Some(request_op::Request::RequestRange(request)) => range(request, visit),
        Some(request_op::Request::RequestPut(request)) if depth.put_options => put(request, visit),
        Some(request_op::Request::RequestPut(request)) => {
            visit(Need::Keys { right: Right::Write, key: &request.key, range_end: b"" })
        }
        Some(request_op::Request::RequestDeleteRange(request)) => delete_range(request, visit),
        Some(request_op::Request::RequestTxn(request)) if depth.nested => {
            txn_to(depth, request, visit)
        }
        Some(request_op::Request::RequestTxn(_)) | None => Ok(()),
    }
}

pub fn lease_revoke<E>(lease: i64, visit: Visit<'_, '_, E>) -> Result<(), E> {
    visit(Need::Lease { right: Right::Write, lease })
}

pub fn lease_keep_alive<E>(lease: i64, visit: Visit<'_, '_, E>) -> Result<(), E> {
    visit(Need::Lease { right: Right::Write, lease })
}

/// Passes to `visit` the permission that a `LeaseTimeToLive` request requires. With `keys`, that is read permission on
/// the lease's keys. Asking only for the TTL requires none.
pub fn lease_time_to_live<E>(lease: i64, keys: bool, visit: Visit<'_, '_, E>) -> Result<(), E> {
    if keys { visit(Need::Lease { right: Right::Read, lease }) } else { Ok(()) }
}

pub fn lease_leases<E>(
    leases: impl Iterator<Item = i64>,
    visit: Visit<'_, '_, E>,
) -> Result<(), E> {
    for lease in leases {
        visit(Need::Lease { right: Right::Read, lease })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn txn_checks_permissions_on_each_lease_only_once() {
        let put = |lease| {
            let put = PutRequest { key: b"k".to_vec().into(), lease, ..Default::default() };
            RequestOp { request: Some(request_op::Request::RequestPut(put)) }
        };
        let branches = |success: Vec<RequestOp>, failure: Vec<RequestOp>| TxnRequest {
            success,
            failure,
            ..Default::default()
        };
        let inner = branches(vec![put(7), put(8)], vec![put(7)]);
        let inner = RequestOp { request: Some(request_op::Request::RequestTxn(inner)) };
        let request = branches(vec![put(7), put(7), inner], vec![put(8), put(0)]);
        let (mut leases, mut keys) = (Vec::new(), 0);
        let walked = txn(
            &request,
            &mut once_per_lease(|need| {
                match need {
                    Need::Lease { right, lease } => leases.push((right, lease)),
                    Need::Keys { .. } => keys += 1,
                }
                Ok::<_, ()>(())
            }),
        );
        assert_eq!(walked, Ok(()));
        assert_eq!(leases, [(Right::Write, 7), (Right::Write, 8)]);
        assert_eq!(keys, 7, "a key of each put");
    }
}
