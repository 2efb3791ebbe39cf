//! Residency probes: dry runs of a request's reads, which find the pages that are not in memory
//! ([`crate::store::Store::missing`]). Errors are ignored, because the real request will report them.

use super::compression;
use super::error::MvccError;
use super::keys::{End, Interval, KeyBuf};
use super::merge_sort::Row;
use super::reader::{MessageLookup, Reader};
use super::revision::{REVISION_LEN, Revision};
use crate::proto::etcdserverpb::compare::CompareTarget;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};

/// Maximum number of keys that one dry run of a request visits to find store pages that are not in memory. `BYTES_MAX`
/// limits the value bytes. These limits cover a page of a Kubernetes list, and take about a millisecond.
const KEYS_MAX: u64 = 1_000;
const BYTES_MAX: u64 = 4 << 20;
/// Bytes of values that are loaded from disk together once a long read finds a value that is not in memory. Other
/// requests wait a few milliseconds behind such a load.
const AHEAD_BYTES: u64 = 512 << 10;

pub struct ResidencyProbe<'a> {
    reader: Reader<'a>,
    keys: u64,
    bytes: u64,
    keys_max: u64,
    bytes_max: u64,
    compresses: bool,
}

impl<'a> ResidencyProbe<'a> {
    pub fn new(reader: Reader<'a>) -> ResidencyProbe<'a> {
        ResidencyProbe::of_slice(reader, KEYS_MAX, BYTES_MAX as usize)
    }

    /// Creates a dry run for one step of a long read, to find the store pages that are not in memory. The dry run
    /// visits up to `keys_max` keys and `bytes_max` bytes. If a value is not in memory, the byte limit is raised, so
    /// that one disk load serves many steps.
    pub fn of_slice(reader: Reader<'a>, keys_max: u64, bytes_max: usize) -> ResidencyProbe<'a> {
        let bytes_max = bytes_max as u64;
        ResidencyProbe { reader, keys: 0, bytes: 0, keys_max, bytes_max, compresses: true }
    }

    /// Says whether puts compress their values, which is the default.
    pub(crate) fn compressing(self, compresses: bool) -> ResidencyProbe<'a> {
        ResidencyProbe { compresses, ..self }
    }

    /// Does a dry run of reading the changes from revision `from` on, to find the store pages that are not in memory.
    pub fn history(&mut self, from: Revision) {
        let mut changes = self.reader.changes(from);
        while self.has_budget()
            && let Ok(Some(change)) = changes.next()
        {
            self.keys += 1;
            self.bytes += (REVISION_LEN + change.kv.encoded_len()) as u64;
            // The store does its own read-ahead here.
            let _ = change.kv.touch();
        }
    }

    pub(super) fn versions<'r>(&mut self, mut rows: impl Iterator<Item = &'r Row>) {
        let messages = self.reader.messages();
        while self.has_budget()
            && let Some(row) = rows.next()
        {
            self.keys += 1;
            self.value(&messages, row.revision(), row.len.into());
        }
    }

    fn value(&mut self, messages: &MessageLookup<'_>, revision: Revision, len: u64) {
        self.bytes += len;
        // A missing page does not end the probe, so that the pages of many values are loaded together.
        if messages.stored(revision).and_then(|stored| stored.touch()).is_err() {
            self.bytes_max = self.bytes_max.max(AHEAD_BYTES);
        }
    }

    pub fn range(&mut self, request: &RangeRequest) {
        // A count usually needs only the subtree counts, not a scan of the range.
        let limit = match request.count_only {
            true => 1,
            false if super::is_default_order(request) => request.limit,
            false => 0,
        };
        let values = !request.keys_only && !request.count_only;
        let _ = self.read(
            Interval::new(&request.key, &request.range_end),
            request.revision,
            limit,
            values,
        );
    }

    pub fn put(&mut self, request: &PutRequest) {
        // A put that may be stored as a difference reads the previous value, or its base.
        let may_compare = self.compresses && compression::may_help(&request.value);
        let values = request.prev_kv || request.ignore_value || may_compare;
        let _ = self.read(Interval::new(&request.key, b""), 0, 0, values);
    }

    pub fn delete_range(&mut self, request: &DeleteRangeRequest) {
        let _ = self.read(Interval::new(&request.key, &request.range_end), 0, 0, request.prev_kv);
    }

    /// Does a dry run of a transaction's reads, to find the store pages that are not in memory. It covers the compares
    /// and both branches, because the state may change before the transaction runs.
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
        self.keys <= self.keys_max && self.bytes < self.bytes_max
    }

    pub(super) fn read(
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
                self.value(&messages, version.revision, version.meta.value_len);
            }
            return Ok(());
        }
        let steps_max = self.keys_max.saturating_add(1).saturating_sub(self.keys);
        let mut scan = self.reader.scan(interval, revision).limited(steps_max);
        let mut left = if limit > 0 { limit } else { i64::MAX };
        while left > 0 && self.has_budget() && scan.next()? {
            let entry = scan.entry()?;
            left -= 1;
            if values {
                self.value(&messages, entry.revision, entry.meta.value_len);
            }
        }
        self.keys += scan.steps;
        Ok(())
    }
}
