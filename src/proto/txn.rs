//! A custom decoder for `TxnRequest`, the only recursive message. prost's recursion limit allows just fifty nested
//! transactions, but etcd accepts as many as `--max-txn-ops` (128 by default).
//!
//! One request can have 390,000 compares and operations, its *parts*. So it can be decoded, and freed, in steps. Unknown
//! and merged fields count as parts too, because they take as much time.

use bytes::{Buf, Bytes};
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost::{DecodeError, Message};

use super::etcdserverpb::request_op::Request;
use super::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};

/// Maximum nesting depth of transactions, including the outermost. It exceeds the depth that etcd accepts by default
/// (128, from `--max-txn-ops`), yet code that recurses this deep uses only a small part of a thread's stack.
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
    let mut decoder = TxnDecoder::new(message);
    Ok(decoder.step(parts_max)?.map(|txn| (txn, decoder.parts)))
}

/// The most fields of a client's operation, compare, or request other than a transaction. The largest has 13. Decoding is slow if a megabyte repeats them.
const FIELDS_MAX: usize = 64;

/// Whether such a message has more than [`FIELDS_MAX`] fields, with those of its groups.
#[inline]
fn is_padded(mut message: &[u8]) -> bool {
    // A field has at least one byte.
    if message.len() <= FIELDS_MAX {
        return false;
    }
    let mut has_field = || match decode_key(&mut message) {
        Ok((_, WireType::StartGroup | WireType::EndGroup)) => true,
        Ok((field, kind)) => {
            skip_field(kind, field, &mut message, DecodeContext::default()).is_ok()
                && !message.is_empty()
        }
        Err(_) => false,
    };
    (0..FIELDS_MAX).all(|_| has_field())
}

/// Whether a message [is padded](is_padded), or one of the messages in the fields with the numbers `nested`.
#[inline]
pub(crate) fn has_padded_part(message: &[u8], nested: &[u32]) -> bool {
    is_padded(message) || nested.iter().flat_map(|it| parts(message, *it)).any(is_padded)
}

/// Whether a `WatchRequest` that is not padded packs too many filters into one field.
pub(crate) fn has_padded_filters(request: &[u8]) -> bool {
    parts(request, 1).flat_map(|create| parts(create, 5)).any(|it| it.len() > FIELDS_MAX)
}

/// The contents of the length-delimited fields with a `number`, up to the first malformed field.
fn parts(mut message: &[u8], number: u32) -> impl Iterator<Item = &[u8]> {
    let next_field = move || {
        let (field, kind) = decode_key(&mut message).ok()?;
        let mut part = message;
        skip_field(kind, field, &mut message, DecodeContext::default()).ok()?;
        if (field, kind) != (number, WireType::LengthDelimited) {
            return Some(None);
        }
        let len = decode_varint(&mut part).ok()?;
        Some(part.get(..len as usize))
    };
    std::iter::from_fn(next_field).flatten()
}

pub(crate) struct TxnDecoder {
    /// The innermost transaction that has begun, and its remaining bytes.
    txn: TxnRequest,
    rest: Bytes,
    outer: Vec<Outer>,
    parts: usize,
    keeps_parts: bool,
    /// `None` for an entry, which another member may have accepted with any number of fields.
    is_padded: Option<bool>,
}

/// A transaction, while a nested one is decoded.
struct Outer {
    txn: TxnRequest,
    rest: Bytes,
    /// The branch and the remaining bytes of the operation that has the nested one.
    is_success: bool,
    op_rest: Bytes,
}

impl TxnDecoder {
    pub fn new(message: Bytes) -> TxnDecoder {
        let (txn, outer) = Default::default();
        TxnDecoder { txn, rest: message, outer, parts: 0, keeps_parts: true, is_padded: None }
    }

    /// A decoder that also fails at a [padded](is_padded) operation or compare.
    pub fn of_request(message: Bytes) -> TxnDecoder {
        TxnDecoder { is_padded: Some(false), ..TxnDecoder::new(message) }
    }

    pub fn has_found_padding(&self) -> bool {
        self.is_padded == Some(true)
    }

    #[inline]
    fn check_fields(&mut self, part: &[u8]) -> Result<(), Malformed> {
        if self.is_padded.is_some() && is_padded(part) {
            self.is_padded = Some(true);
            return Err(Malformed);
        }
        Ok(())
    }

    /// The number of parts so far.
    pub fn parts(&self) -> usize {
        self.parts
    }

    /// Decodes about this many further `parts`. Returns the transaction if fewer were left.
    pub fn step(&mut self, parts: usize) -> Result<Option<TxnRequest>, Malformed> {
        let end = self.parts.saturating_add(parts);
        while self.parts < end {
            if self.rest.has_remaining() {
                self.parts += 1;
                let Some((field, part)) = take_field(&mut self.rest, 3)? else { continue };
                self.check_fields(&part)?;
                match field {
                    1 if self.keeps_parts => self.txn.compare.push(Compare::decode(part)?),
                    1 => drop(Compare::decode(part)?),
                    _ => self.decode_op(field == 2, None, part)?,
                }
                continue;
            }
            let mut ended = std::mem::take(&mut self.txn);
            let Some(outer) = self.outer.pop() else { return Ok(Some(ended)) };
            trim(&mut ended.compare);
            trim(&mut ended.success);
            trim(&mut ended.failure);
            (self.txn, self.rest) = (outer.txn, outer.rest);
            self.decode_op(outer.is_success, Some(Request::RequestTxn(ended)), outer.op_rest)?;
        }
        Ok(None)
    }

    /// Fails if the rest is malformed. This keeps no parts, so it is several times as fast as decoding them.
    pub fn check_rest(mut self) -> Result<(), Malformed> {
        self.keeps_parts = false;
        self.step(usize::MAX).map(drop)
    }

    /// Continues a `RequestOp`, up to its end or to a nested transaction. If the input sets its oneof more than once,
    /// protobuf's rules apply: a second value of the same variant is merged into the first, and a value of another variant
    /// replaces the first.
    #[inline]
    fn decode_op(
        &mut self,
        is_success: bool,
        mut request: Option<Request>,
        mut rest: Bytes,
    ) -> Result<(), Malformed> {
        while rest.has_remaining() {
            let field = take_field(&mut rest, 4)?;
            self.parts += usize::from(field.is_none() || request.is_some());
            let Some((field, inner)) = field else { continue };
            if field != 4 {
                self.check_fields(&inner)?;
            }
            match (field, &mut request) {
                (1, Some(Request::RequestRange(range))) => range.merge(inner)?,
                (2, Some(Request::RequestPut(put))) => put.merge(inner)?,
                (3, Some(Request::RequestDeleteRange(delete))) => delete.merge(inner)?,
                (1, _) => request = Some(Request::RequestRange(RangeRequest::decode(inner)?)),
                (2, _) => request = Some(Request::RequestPut(PutRequest::decode(inner)?)),
                (3, _) => {
                    request = Some(Request::RequestDeleteRange(DeleteRangeRequest::decode(inner)?));
                }
                // The bound protects the stack in all later code that recurses over the transaction.
                _ if self.outer.len() + 1 == TXN_DEPTH_MAX => return Err(Malformed),
                _ => {
                    let nested = match request {
                        Some(Request::RequestTxn(txn)) => txn,
                        _ => TxnRequest::default(),
                    };
                    let txn = std::mem::replace(&mut self.txn, nested);
                    let (op_rest, rest) = (rest, std::mem::replace(&mut self.rest, inner));
                    self.outer.push(Outer { txn, rest, is_success, op_rest });
                    return Ok(());
                }
            }
        }
        if self.keeps_parts {
            let branch = if is_success { &mut self.txn.success } else { &mut self.txn.failure };
            branch.push(RequestOp { request });
        }
        Ok(())
    }
}

/// A vector begins with room for four parts, which is 500 bytes for a nested transaction of four bytes. Longer ones are left
/// alone, because a merge may extend them again and again.
fn trim<T>(parts: &mut Vec<T>) {
    if parts.len() < 4 {
        parts.shrink_to_fit();
    }
}

/// Transactions that are no longer needed.
#[derive(Default)]
pub(crate) struct TxnGarbage(Vec<TxnRequest>);

impl TxnGarbage {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn add(&mut self, txn: TxnRequest) {
        self.0.push(txn);
    }

    pub fn add_unfinished(&mut self, decoder: TxnDecoder) {
        self.0.extend(decoder.outer.into_iter().map(|it| it.txn).chain([decoder.txn]));
    }

    /// Frees about this many `parts`.
    #[inline]
    pub fn free(&mut self, mut parts: usize) {
        let parts_of = |it: &TxnRequest| it.compare.len() + it.success.len() + it.failure.len();
        while parts > 0
            && let Some(txn) = self.0.pop()
        {
            parts = parts.saturating_sub(parts_of(&txn));
            for op in txn.success.into_iter().chain(txn.failure) {
                match op.request {
                    Some(Request::RequestTxn(nested)) if parts_of(&nested) > 0 => self.add(nested),
                    _ => {}
                }
            }
        }
    }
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
