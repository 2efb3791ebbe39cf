//! The intended differences from etcd that the random requests can reach. docs/MIGRATION.md lists all of them.
//!
//! Each function changes a request into the nearest one that etcd answers correctly, or corrects etcd's response. The
//! simulator's model checks the original requests.

use ringd::proto::etcdserverpb as pb;
use ringd::proto::etcdserverpb::range_request::{SortOrder, SortTarget};

/// Without an order, etcd applies the limit before it sorts, and its `RangeStream` repeats keys.
pub fn give_sort_order(range: &mut pb::RangeRequest) {
    if range.sort_order == SortOrder::None as i32 && range.sort_target != SortTarget::Key as i32 {
        range.sort_order = SortOrder::Ascend as i32;
    }
}

/// With `keys_only`, etcd 3.7 leaves out the leases unless it sorts by value.
pub fn drop_leases(request: &pb::RangeRequest, response: &mut pb::RangeResponse) {
    if request.keys_only && request.sort_target != SortTarget::Value as i32 {
        response.kvs.iter_mut().for_each(|kv| kv.lease = 0);
    }
}

/// Returns the revocation that must precede `grant`, or etcd could keep the former permission on its range too.
pub fn revocation_before(
    grant: &pb::AuthRoleGrantPermissionRequest,
) -> Option<pb::AuthRoleRevokePermissionRequest> {
    // Among the generated ranges, only these share their key with another one.
    let perm = grant.perm.clone().filter(|it| it.key == "a" || it.key == "\0")?;
    let (role, key, range_end) = (grant.name.clone(), perm.key, perm.range_end);
    Some(pb::AuthRoleRevokePermissionRequest { role, key, range_end })
}
