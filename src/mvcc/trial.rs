//! Reads what a request will read, without an answer, to find the pages that are not in memory
//! ([`crate::store::Store::missing`]). Errors are ignored: the request itself meets the real ones.

use super::error::MvccError;
use super::keys::{End, Interval, KeyBuf};
use super::reader::Reader;
use crate::proto::etcdserverpb::compare::CompareTarget;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};

/// One trial looks at so many keys and bytes of values at most: a page of a Kubernetes list, in about a millisecond.
const KEYS_MAX: u64 = 1_000;
const BYTES_MAX: u64 = 4 << 20;

pub struct Trial<'a> {
    reader: Reader<'a>,
    keys: u64,
    bytes: u64,
}

impl<'a> Trial<'a> {
    pub fn new(reader: Reader<'a>) -> Trial<'a> {
        Trial { reader, keys: 0, bytes: 0 }
    }

    pub fn range(&mut self, request: &RangeRequest) {
        let limit = if request.count_only { 1 } else { request.limit };
        let values = !request.keys_only && !request.count_only;
        let _ = self.read(
            Interval::new(&request.key, &request.range_end),
            request.revision,
            limit,
            values,
        );
    }

    pub fn put(&mut self, request: &PutRequest) {
        let _ = self.read(
            Interval::new(&request.key, b""),
            0,
            0,
            request.prev_kv || request.ignore_value,
        );
    }

    pub fn delete_range(&mut self, request: &DeleteRangeRequest) {
        let _ = self.read(Interval::new(&request.key, &request.range_end), 0, 0, request.prev_kv);
    }

    /// Both branches: the state may change before the transaction runs.
    pub fn txn(&mut self, request: &TxnRequest) {
        for compare in &request.compare {
            let values = compare.target() == CompareTarget::Value;
            let _ = self.read(Interval::new(&compare.key, &compare.range_end), 0, 0, values);
        }
        for op in
            request.success.iter().chain(&request.failure).filter_map(|op| op.request.as_ref())
        {
            match op {
                Request::RequestRange(range) => self.range(range),
                Request::RequestPut(put) => self.put(put),
                Request::RequestDeleteRange(delete) => self.delete_range(delete),
                Request::RequestTxn(nested) => self.txn(nested),
            }
        }
    }

    fn has_budget(&self) -> bool {
        self.keys < KEYS_MAX && self.bytes < BYTES_MAX
    }

    fn read(
        &mut self,
        interval: Interval<'_>,
        revision: i64,
        limit: i64,
        values: bool,
    ) -> Result<(), MvccError> {
        if !self.has_budget() {
            return Ok(());
        }
        self.keys += 1;
        let (revision, messages) = (self.reader.resolve(revision)?, self.reader.messages());
        if interval.end == End::Single {
            let found = self.reader.visible(&mut KeyBuf::of(interval.start), revision)?;
            if let Some(version) = found.filter(|_| values) {
                self.bytes += version.meta.value_len;
                messages.stored(version.revision)?;
            }
            return Ok(());
        }
        let mut scan = self.reader.scan(interval, revision);
        let mut left = if limit > 0 { limit } else { i64::MAX };
        while left > 0 && self.has_budget() && scan.next()? {
            let entry = scan.entry()?;
            left -= 1;
            self.keys += 1;
            if values {
                self.bytes += entry.meta.value_len;
                // The next values may be missing, too.
                let _ = messages.stored(entry.revision);
            }
        }
        Ok(())
    }
}
