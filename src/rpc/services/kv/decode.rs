//! Decodes and validates KV requests. This needs no server state, so any thread can do it.

use bytes::Bytes;

use super::validate::{self, cost};
use crate::apply::envelope::Kind;
use crate::mvcc::is_read_only;
use crate::proto::etcdserverpb::{DeleteRangeRequest, RangeRequest, RequestOp, TxnRequest};
use crate::proto::{TxnDecoder, decode_txn};
use crate::rpc::encode::decode;
use crate::rpc::error::{self, RpcError};
use crate::rpc::limits;
use crate::rpc::method::Method;
use crate::rpc::scheduler::job;

pub struct DecodedRequest {
    /// Estimated bytes that the request adds to the store, for the storage quota check. It is set even for an invalid
    /// request, because etcd checks the quota first.
    pub cost: u64,
    /// Whether it is a write whose size limits its cost.
    pub is_cheap: bool,
    /// The compares and operations of a transaction that were decoded.
    pub parts: u32,
    /// The parts of a write that is not cheap whose cost depends on the store.
    pub unbounded_parts: u16,
    pub request: Result<ValidRequest, RpcError>,
}

pub enum ValidRequest {
    /// A valid write request, with its type. The decoded request is not kept, because the server proposes the client's
    /// original bytes to Raft.
    Write(Kind),
    Range(RangeRequest),
    ReadOnly(TxnRequest),
    /// A transaction with too many parts to be decoded on arrival. `scheduler::long_txn` validates it, and then sets its
    /// estimated cost.
    LongTxn {
        cost: Option<u32>,
    },
}

impl DecodedRequest {
    pub const METHODS: [Method; 4] = [Method::Put, Method::DeleteRange, Method::Range, Method::Txn];

    /// Decodes and validates a request. `method` must be one of [`DecodedRequest::METHODS`].
    pub fn of(method: Method, message: Bytes, txn_ops_max: usize) -> DecodedRequest {
        let (mut cost, mut is_cheap) = (0, false);
        let request = match method {
            Method::Put => decode(message).and_then(|put| {
                (cost, is_cheap) = (cost::put(&put), !put.ignore_value);
                validate::put(&put).map(|()| ValidRequest::Write(Kind::Put))
            }),
            Method::DeleteRange => decode(message).and_then(|delete: DeleteRangeRequest| {
                is_cheap = delete.range_end.is_empty();
                validate::delete_range(&delete).map(|()| ValidRequest::Write(Kind::DeleteRange))
            }),
            Method::Range => decode(message)
                .and_then(|range| validate::range(&range).map(|()| ValidRequest::Range(range))),
            _ => {
                // Only a nested one may be long. It is an entry even if it only reads.
                let flat_max = txn_ops_max.saturating_mul(3).saturating_add(1);
                let parts_max = limits::TXN_PARTS_ON_ARRIVAL_MAX.max(flat_max);
                return DecodedRequest::of_txn(message, txn_ops_max, parts_max);
            }
        };
        let unbounded_parts = u16::from(method != Method::Range && !is_cheap);
        DecodedRequest { cost, is_cheap, parts: 0, unbounded_parts, request }
    }

    /// The transaction is long if it has `parts_max` parts or more.
    fn of_txn(message: Bytes, txn_ops_max: usize, parts_max: usize) -> DecodedRequest {
        let parts_max = parts_max.min(u32::MAX as usize);
        let (mut cost, mut is_cheap, mut parts) = (0, false, parts_max.min(message.len()));
        let mut unbounded_parts = 0;
        let mut decoder = TxnDecoder::of_request(message);
        let request = match decoder.step(parts_max) {
            Err(_) => Err(error_of(&decoder)),
            Ok(None) => Ok(ValidRequest::LongTxn { cost: None }),
            Ok(Some(txn)) => {
                (cost, is_cheap, parts) = (cost::txn(&txn), job::is_cheap(&txn), decoder.parts());
                if !is_cheap {
                    unbounded_parts = job::unbounded_parts(&txn).try_into().unwrap_or(u16::MAX);
                }
                validate::txn(&txn, txn_ops_max).map(|()| match is_read_only(&txn) {
                    true => ValidRequest::ReadOnly(txn),
                    false => ValidRequest::Write(Kind::Txn),
                })
            }
        };
        DecodedRequest { cost, is_cheap, parts: parts as u32, unbounded_parts, request }
    }

    /// The memory of the decoded compares and operations, if they are kept.
    #[inline]
    pub fn parts_bytes(&self) -> usize {
        self.parts as usize * size_of::<RequestOp>()
    }

    pub fn is_long_txn(&self) -> bool {
        matches!(self.request, Ok(ValidRequest::LongTxn { .. }))
    }

    pub(crate) fn needs_validation(&self) -> bool {
        matches!(self.request, Ok(ValidRequest::LongTxn { cost: None }))
    }
}

/// The error of a request at which `decoder` has failed.
pub(crate) fn error_of(decoder: &TxnDecoder) -> RpcError {
    if decoder.has_found_padding() { error::TOO_MANY_FIELDS } else { error::MALFORMED_MESSAGE }
}

pub fn txn_of(message: Bytes) -> Result<TxnRequest, RpcError> {
    decode_txn(message).map_err(|_| error::MALFORMED_MESSAGE)
}
