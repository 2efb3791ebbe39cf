//! Writes whose size does not limit their work run in slices. The current revision advances only with the last slice.

use super::Mvcc;
use super::error::MvccError;
use super::keys::Interval;
use super::reader::Reader;
use super::response::ResponseBuilder;
use super::txn::{Execution, Path, operations};
use super::write::{Reply, WriteTxn};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{DeleteRangeRequest, TxnRequest};
use crate::store::Store;

/// The weight of a request that names one key is 1. Keys in a range weigh more, because they may fill half a page.
const DELETED_KEY_WEIGHT: u64 = 4;
/// A put with `ignore_value` copies a value of any size.
const KEPT_VALUE_WEIGHT: u64 = 128;
/// Values and long keys also weigh 1 for each this many bytes.
const BYTES_PER_WEIGHT: u64 = 2 << 10;

/// A request that may change many keys.
#[derive(Clone, Copy)]
pub(crate) enum Write<'r> {
    Delete(&'r DeleteRangeRequest),
    /// Deletes the keys of this lease.
    Revoke(i64),
    Txn(&'r TxnRequest),
}

impl Write<'_> {
    /// Estimates the work without doing it. The count may stop at `weight_max`.
    pub fn weight(self, reader: &Reader<'_>, weight_max: u64) -> Result<u64, MvccError> {
        let mut weight = 0;
        match self {
            Write::Delete(delete) if delete.range_end.is_empty() => weight = 1,
            Write::Delete(delete) => {
                let keys = reader.count(Interval::new(&delete.key, &delete.range_end), 0)?;
                let long = reader.view().long_key_bytes(keys) / BYTES_PER_WEIGHT;
                weight = 1 + keys * DELETED_KEY_WEIGHT + long;
            }
            Write::Revoke(lease) => {
                let mut keys = reader.keys_of_lease(lease);
                while weight < weight_max
                    && let Some(key) = keys.next()?
                {
                    weight += DELETED_KEY_WEIGHT + key.len() as u64 / BYTES_PER_WEIGHT;
                }
            }
            Write::Txn(txn) => {
                for op in operations(txn) {
                    weight += match &op.request {
                        _ if weight >= weight_max => break,
                        Some(Request::RequestPut(put)) if put.ignore_value => KEPT_VALUE_WEIGHT,
                        Some(Request::RequestPut(put)) => {
                            1 + put.value.len() as u64 / BYTES_PER_WEIGHT
                        }
                        Some(Request::RequestDeleteRange(it)) => {
                            Write::Delete(it).weight(reader, weight_max)?
                        }
                        Some(Request::RequestTxn(it)) => {
                            1 + Write::Txn(it).weight(reader, weight_max)?
                        }
                        Some(Request::RequestRange(_)) | None => 1,
                    };
                }
            }
        }
        Ok(weight)
    }
}

/// The state of a write between two slices.
pub(crate) struct LongWrite {
    changes: u32,
    has_begun: bool,
    body: ResponseBuilder,
    path: Path,
    execution: Execution,
}

impl LongWrite {
    /// For a transaction, `path` must be validated.
    pub fn new(mvcc: &Mvcc, path: Path) -> LongWrite {
        let body = ResponseBuilder::at_once(mvcc.at_once_bytes);
        LongWrite { changes: 0, has_begun: false, body, path, execution: Execution::default() }
    }

    /// Continues `write` with work of about this `cost`. Returns the reply after the last slice. Nothing else may write to
    /// the store between two calls.
    pub fn run(
        &mut self,
        (mvcc, store): (&mut Mvcc, &mut Store),
        write: Write<'_>,
        cost: u64,
    ) -> Result<Option<Reply>, MvccError> {
        let mut txn = WriteTxn::resume(mvcc, store, self.changes, cost);
        let is_done = match write {
            Write::Delete(delete) => {
                if !std::mem::replace(&mut self.has_begun, true) {
                    txn.begin_delete(delete, Some(&mut self.body))?;
                }
                txn.delete_keys(delete)?
            }
            Write::Revoke(lease) => txn.delete_keys_of_lease(lease)?,
            Write::Txn(request) => {
                self.execution.run(&mut txn, (request, &self.path), 0, &mut self.body)?
            }
        };
        self.changes = txn.changes();
        let body = || std::mem::replace(&mut self.body, ResponseBuilder::unbounded());
        Ok(is_done.then(body).map(|body| Reply::of(txn.finish(), body)))
    }
}
