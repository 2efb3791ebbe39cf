//! Decodes and validates KV requests. This needs no server state, so any thread can do it.

use bytes::Bytes;

use super::validate::{self, cost};
use crate::apply::envelope::Kind;
use crate::mvcc::is_read_only;
use crate::proto::decode_txn;
use crate::proto::etcdserverpb::{DeleteRangeRequest, RangeRequest, TxnRequest};
use crate::rpc::encode::decode;
use crate::rpc::error::{self, RpcError};
use crate::rpc::method::Method;
use crate::rpc::scheduler::job;

pub struct DecodedRequest {
    /// Estimated bytes that the request adds to the store, for the storage quota check. It is set even for an invalid
    /// request, because etcd checks the quota first.
    pub cost: u64,
    /// Whether it is a write whose size limits its cost.
    pub is_cheap: bool,
    pub request: Result<ValidRequest, RpcError>,
}

pub enum ValidRequest {
    /// A valid write request, with its type. The decoded request is not kept, because the server proposes the client's
    /// original bytes to Raft.
    Write(Kind),
    Range(RangeRequest),
    ReadOnly(TxnRequest),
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
            _ => txn_of(message).and_then(|txn| {
                (cost, is_cheap) = (cost::txn(&txn), job::is_cheap(&txn));
                validate::txn(&txn, txn_ops_max)?;
                Ok(if is_read_only(&txn) {
                    ValidRequest::ReadOnly(txn)
                } else {
                    ValidRequest::Write(Kind::Txn)
                })
            }),
        };
        DecodedRequest { cost, is_cheap, request }
    }
}

pub fn txn_of(message: Bytes) -> Result<TxnRequest, RpcError> {
    decode_txn(message).map_err(|_| error::MALFORMED_MESSAGE)
}
