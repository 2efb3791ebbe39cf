//! A custom decoder for `TxnRequest`, the only recursive message. prost's recursion limit allows just fifty nested
//! transactions, but etcd accepts as many as `--max-txn-ops` (128 by default).

use bytes::{Buf, Bytes};
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost::{DecodeError, Message};

use super::etcdserverpb::request_op::Request;
use super::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};

/// Maximum nesting depth of transactions, including the outermost. It exceeds the depth that etcd accepts by default
/// (128, from `--max-txn-ops`), yet decoding this deep uses only a small part of a thread's stack.
pub const TXN_DEPTH_MAX: usize = 160;

/// The bytes are not a valid `TxnRequest`, or are nested too deeply.
#[derive(Debug, PartialEq, Eq)]
pub struct Malformed;

impl From<DecodeError> for Malformed {
    fn from(_: DecodeError) -> Malformed {
        Malformed
    }
}

/// Decodes a `TxnRequest`. Keys and values in the result share the memory of `message` instead of being copied.
pub fn decode_txn(message: Bytes) -> Result<TxnRequest, Malformed> {
    decode_txn_up_to(message, usize::MAX)?.map(|(txn, _)| txn).ok_or(Malformed)
}

/// Like [`decode_txn`], and also returns the number of compares and operations. Stops with `None` at `parts_max` of them,
/// because each takes far more time and memory than its bytes.
pub(crate) fn decode_txn_up_to(
    message: Bytes,
    parts_max: usize,
) -> Result<Option<(TxnRequest, usize)>, Malformed> {
    let (mut txn, mut parts_left) = (TxnRequest::default(), parts_max);
    match merge_txn(&mut txn, message, TXN_DEPTH_MAX, &mut parts_left) {
        _ if parts_left == 0 => Ok(None),
        result => result.map(|()| Some((txn, parts_max - parts_left))),
    }
}

fn merge_txn(
    txn: &mut TxnRequest,
    mut rest: Bytes,
    depth: usize,
    parts_left: &mut usize,
) -> Result<(), Malformed> {
    // The bound protects the stack here and in all later code that recurses over the transaction.
    let depth = depth.checked_sub(1).ok_or(Malformed)?;
    while rest.has_remaining() {
        let Some((field, part)) = take_field(&mut rest, 3)? else { continue };
        *parts_left = parts_left.checked_sub(1).ok_or(Malformed)?;
        match field {
            1 => txn.compare.push(Compare::decode(part)?),
            2 => txn.success.push(decode_op(part, depth, parts_left)?),
            _ => txn.failure.push(decode_op(part, depth, parts_left)?),
        }
    }
    Ok(())
}

/// Decodes a `RequestOp`. If the input sets its oneof more than once, protobuf's rules apply: a second value of the
/// same variant is merged into the first, and a value of another variant replaces the first.
fn decode_op(
    mut rest: Bytes,
    depth: usize,
    parts_left: &mut usize,
) -> Result<RequestOp, Malformed> {
    let mut request = None;
    while rest.has_remaining() {
        let Some((field, inner)) = take_field(&mut rest, 4)? else { continue };
        match (field, &mut request) {
            (1, Some(Request::RequestRange(range))) => range.merge(inner)?,
            (2, Some(Request::RequestPut(put))) => put.merge(inner)?,
            (3, Some(Request::RequestDeleteRange(delete))) => delete.merge(inner)?,
            (4, Some(Request::RequestTxn(txn))) => merge_txn(txn, inner, depth, parts_left)?,
            (1, _) => request = Some(Request::RequestRange(RangeRequest::decode(inner)?)),
            (2, _) => request = Some(Request::RequestPut(PutRequest::decode(inner)?)),
            (3, _) => {
                request = Some(Request::RequestDeleteRange(DeleteRangeRequest::decode(inner)?));
            }
            _ => {
                let mut txn = TxnRequest::default();
                merge_txn(&mut txn, inner, depth, parts_left)?;
                request = Some(Request::RequestTxn(txn));
            }
        }
    }
    Ok(RequestOp { request })
}

/// Consumes the next protobuf field of `rest`, and returns the field's number and bytes. `known` is the highest field
/// number that the message type defines, and all fields up to it must be nested messages. A field with a higher number
/// is skipped, and the result is `None`.
fn take_field(rest: &mut Bytes, known: u32) -> Result<Option<(u32, Bytes)>, Malformed> {
    let (field, wire_type) = decode_key(rest)?;
    if field > known {
        skip_field(wire_type, field, rest, DecodeContext::default())?;
        return Ok(None);
    }
    if wire_type != WireType::LengthDelimited {
        return Err(Malformed);
    }
    let len = decode_varint(rest)?;
    // `split_to` panics if the length exceeds the input.
    if len > rest.remaining() as u64 {
        return Err(Malformed);
    }
    Ok(Some((field, rest.split_to(len as usize))))
}
