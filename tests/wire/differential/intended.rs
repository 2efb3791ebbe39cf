//! The intended differences from etcd that the random requests can reach. docs/MIGRATION.md lists all of them.
//!
//! Each function changes a request into the nearest one that etcd answers correctly, or corrects etcd's response. The
//! simulator's model checks the original requests.

use ringd::proto::authpb::Permission;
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

/// Whether etcd would list the range of `grant` twice. It looks only at the first of `granted` with the same key.
pub fn is_listed_twice(granted: &[Permission], grant: &Permission) -> bool {
    let mut later = granted.iter().filter(|it| it.key == grant.key).skip(1);
    later.any(|it| it.range_end == grant.range_end)
}
