//! Normalizes sorted range responses with ties, such as keys with the same version. The order of ties is unspecified.
//!
//! etcd sorts with Go's `sort.Sort`, which is unstable for more than 12 elements. So ties are ordered by key before the
//! comparison, provided that the response is sorted at all. If a limit cuts through a group of ties, it is also
//! unspecified which of them are returned, so only their number is compared.

use std::cmp::Ordering;

use ringd::proto::etcdserverpb as pb;
use ringd::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use ringd::proto::mvccpb::KeyValue;

/// Up to this many elements, Go uses insertion sort, which is stable.
const STABLE_MAX: i64 = 12;

pub fn normalize(request: &pb::RangeRequest, response: &mut pb::RangeResponse) {
    let order = |left: &KeyValue, right: &KeyValue| {
        let ascending = match SortTarget::try_from(request.sort_target) {
            Ok(SortTarget::Version) => left.version.cmp(&right.version),
            Ok(SortTarget::Create) => left.create_revision.cmp(&right.create_revision),
            Ok(SortTarget::Mod) => left.mod_revision.cmp(&right.mod_revision),
            Ok(SortTarget::Value) => left.value.cmp(&right.value),
            Ok(SortTarget::Key) | Err(_) => left.key.cmp(&right.key),
        };
        match SortOrder::try_from(request.sort_order) {
            Ok(SortOrder::Descend) => ascending.reverse(),
            _ => ascending,
        }
    };
    super::intended::drop_leases(request, response);
    let kvs = &mut response.kvs;
    if request.sort_target == SortTarget::Key as i32 || response.count <= STABLE_MAX {
        return;
    }
    if !kvs.is_sorted_by(|left, right| order(left, right) != Ordering::Greater) {
        return;
    }
    kvs.sort_by(|left, right| order(left, right).then_with(|| left.key.cmp(&right.key)));
    if !response.more {
        return;
    }
    let Some(last) = kvs.last().cloned() else { return };
    for kv in kvs.iter_mut().filter(|kv| order(kv, &last) == Ordering::Equal) {
        *kv = KeyValue::default();
    }
}

/// Applies [`normalize`] to all range responses of a transaction, including nested ones.
pub fn normalize_txn(request: &pb::TxnRequest, response: &mut pb::TxnResponse) {
    use pb::request_op::Request::{RequestRange, RequestTxn};
    use pb::response_op::Response::{ResponseRange, ResponseTxn};
    let branch = if response.succeeded { &request.success } else { &request.failure };
    for (request, response) in branch.iter().zip(&mut response.responses) {
        match (&request.request, &mut response.response) {
            (Some(RequestRange(request)), Some(ResponseRange(response))) => {
                normalize(request, response)
            }
            (Some(RequestTxn(request)), Some(ResponseTxn(response))) => {
                normalize_txn(request, response)
            }
            _ => {}
        }
    }
}
