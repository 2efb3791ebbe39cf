//! Finds the leases to which an entry may attach keys, without decoding it.

use std::collections::BTreeSet;

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use super::envelope::{Kind, fields};
use crate::auth;

const PUT_LEASE: u32 = 3;
const TXN_BRANCHES: [u32; 2] = [2, 3];
const OPERATION_PUT: u32 = 2;
const OPERATION_TXN: u32 = 4;
/// The cost of an entry or an operation, as bytes.
const PART_BYTES: usize = 32;

/// Adds the leases of `entry` to `leases`, and returns the work as a number of bytes. Returns `None` if the entry may
/// change a permission.
pub fn collect(entry: &[u8], leases: &mut BTreeSet<i64>) -> Option<usize> {
    let (mut transactions, mut bytes) = (Vec::new(), PART_BYTES);
    for (field, request) in fields(entry) {
        if field == Kind::Put as u32 {
            leases.extend(lease_of(request));
        } else if field == Kind::Txn as u32 {
            transactions.push(request);
        } else if changes_permissions(field) {
            return None;
        }
    }
    while let Some(txn) = transactions.pop() {
        let operations = fields(txn).filter(|(field, _)| TXN_BRANCHES.contains(field));
        for (field, request) in operations.flat_map(|(_, operation)| fields(operation)) {
            bytes += PART_BYTES;
            match field {
                OPERATION_PUT => leases.extend(lease_of(request)),
                OPERATION_TXN => transactions.push(request),
                _ => {}
            }
        }
    }
    Some(bytes)
}

fn changes_permissions(field: u32) -> bool {
    use auth::Kind::{Authenticate, RoleGet, RoleList, Status, UserGet, UserList};
    let only_read = [Authenticate, Status, UserGet, UserList, RoleGet, RoleList];
    auth::Kind::ALL.iter().any(|kind| *kind as u32 == field && !only_read.contains(kind))
}

fn lease_of(mut put: &[u8]) -> Option<i64> {
    let mut lease = None;
    while !put.is_empty() {
        match decode_key(&mut put).ok()? {
            (PUT_LEASE, WireType::Varint) => lease = Some(decode_varint(&mut put).ok()? as i64),
            (field, wire_type) => {
                skip_field(wire_type, field, &mut put, DecodeContext::default()).ok()?
            }
        }
    }
    lease
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::apply::envelope::{NOBODY, wrap, wrap_for};
    use crate::proto::etcdserverpb::request_op::Request;
    use crate::proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest};

    #[test]
    fn leases_of_all_branches_are_found_and_changes_of_users_are_reported() {
        let put = |lease| PutRequest { key: "k".into(), lease, ..Default::default() };
        let ops = |request| vec![RequestOp { request: Some(request) }];
        let nested =
            TxnRequest { success: ops(Request::RequestPut(put(-3))), ..Default::default() };
        let (success, failure) =
            (ops(Request::RequestPut(put(2))), ops(Request::RequestTxn(nested)));
        let txn = TxnRequest { success, failure, ..Default::default() };
        let mut leases = BTreeSet::new();
        for entry in [
            wrap(1, Kind::Put, &put(1).encode_to_vec()),
            wrap(2, Kind::Txn, &txn.encode_to_vec()),
            wrap_for(NOBODY, 3, auth::Kind::Authenticate as u32, b""),
        ] {
            assert!(collect(&entry, &mut leases).is_some());
        }
        assert_eq!(leases, [-3, 1, 2].into());
        assert_eq!(
            collect(&wrap_for(NOBODY, 4, auth::Kind::UserDelete as u32, b""), &mut leases),
            None
        );
    }
}
