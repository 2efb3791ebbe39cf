//! Range requests whose response is too large or too slow to build in one step.
//!
//! A gRPC message starts with its length. So the response takes two passes over one read view. The first adds up the
//! lengths, which the KEY tree knows without reading any value. The second writes the response. Both run in bounded
//! steps, and keep only the request, a key and a few numbers in between, however many keys the range has.
//!
//! A sorted range also needs 36 bytes for each key that may be returned ([`Rows`]). The keys are sorted between the two
//! passes, also in bounded steps.
//!
//! Invariant: every call reads the same read view, and the bytes written add up to exactly the measured length.

use bytes::Bytes;

use super::error::MvccError;
use super::keys::{End, Interval, KeyBuf, unescape};
use super::merge_sort::Rows;
use super::range::{Filter, KEYS_AT_ONCE_MAX, KVS, Query, RangeOutcome, Sort, Values};
use super::reader::{Entry, MessageLookup, Reader};
use super::record::{KeyMeta, put_key_only};
use super::residency_probe::ResidencyProbe;
use super::revision::Revision;
use crate::proto::etcdserverpb::RangeRequest;

/// Cost, in steps, of reading a value that does not follow the previous one in the REV tree, and so misses the CPU
/// cache.
const STEPS_OF_LOOKUP: u64 = 8;

/// The state of a large range request between two steps.
#[derive(Clone, Debug)]
pub struct LargeRange {
    request: RangeRequest,
    revision: i64,
    /// Protobuf field number under which the key-value pairs are written.
    field: u8,
    stage: Stage,
    /// The user key at which the current pass resumes.
    next: Bytes,
    /// Number of keys scanned, number of keys to return, and the encoded length of those.
    seen: u64,
    chosen: u64,
    len: u64,
    more: bool,
    /// The key just after the last returned key, if the limit ended a scan in key order.
    after_last: Bytes,
    /// The rows being sorted. `None` if the response is in key order.
    rows: Option<Rows>,
    /// Number of keys that the second pass has written.
    written: u64,
    /// Work done by the second pass since the caller last reset it: one step per key, and more for a scattered value.
    pub(super) steps: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The first pass, which adds up lengths.
    Measuring,
    /// The rest of the first pass after the limit is reached. It only counts keys.
    Counting,
    Sorting,
    Writing,
}

/// The result of the first pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Measured {
    /// Encoded length of the response's `kvs`.
    pub kvs_len: u64,
    pub outcome: RangeOutcome,
}

impl LargeRange {
    /// `reader` must be able to serve `request`. The request's keys are copied, because a `Bytes` slice would keep the
    /// whole receive buffer alive.
    pub fn new(request: &RangeRequest, reader: &Reader<'_>) -> Result<LargeRange, MvccError> {
        LargeRange::of_field(KVS, request, reader)
    }

    /// Like [`LargeRange::new`], but writes the key-value pairs as protobuf field `field`.
    pub(super) fn of_field(
        field: u8,
        request: &RangeRequest,
        reader: &Reader<'_>,
    ) -> Result<LargeRange, MvccError> {
        let revision = reader.resolve(request.revision)?;
        let key = Bytes::copy_from_slice(&request.key);
        let range_end = Bytes::copy_from_slice(&request.range_end);
        let request = RangeRequest { key, range_end, ..request.clone() };
        Ok(LargeRange::begin(field, request, revision))
    }

    fn begin(field: u8, request: RangeRequest, revision: i64) -> LargeRange {
        let limit = Query::of(&request, revision).limit;
        let sort = Sort::of(&request).filter(|_| !request.count_only);
        LargeRange {
            revision,
            field,
            stage: if request.count_only { Stage::Counting } else { Stage::Measuring },
            next: request.key.clone(),
            seen: 0,
            chosen: 0,
            len: 0,
            more: false,
            after_last: Bytes::new(),
            rows: sort.map(|sort| Rows::new(sort, limit)),
            written: 0,
            steps: 0,
            request,
        }
    }

    /// Frees the sorted rows, if there are any. The range must then be measured again before it is written.
    pub(super) fn drop_sorted_rows(&mut self) {
        if self.rows.is_some() {
            *self = LargeRange::begin(self.field, self.request.clone(), self.revision);
        }
    }

    /// Whether measuring is complete, so that writing can start.
    pub(super) fn is_measured(&self) -> bool {
        self.stage == Stage::Writing
    }

    /// Whether the range is sorted by value. Measuring then reads the values, and takes several times as long.
    pub(super) fn sorts_by_value(&self) -> bool {
        Sort::of(&self.request).is_some_and(Sort::by_value) && !self.request.count_only
    }

    /// Residency probe: touches the pages that the next step will read.
    pub(super) fn try_slice(&self, probe: &mut ResidencyProbe<'_>) {
        let values = match (self.stage, &self.rows) {
            (Stage::Sorting, Some(rows)) if self.sorts_by_value() => {
                return probe.versions(rows.upcoming());
            }
            (Stage::Sorting, _) => return,
            (Stage::Writing, Some(rows)) => {
                return probe.versions((self.written as usize..).map_while(|at| rows.get(at)));
            }
            (Stage::Writing, None) => !self.request.keys_only,
            (Stage::Measuring, _) => self.sorts_by_value(),
            (Stage::Counting, _) => false,
        };
        let _ = probe.read(rest_of(&self.request, &self.next), self.revision, 0, values);
    }

    /// Runs one step of the first pass, over about `keys_max` keys. Returns the result once the pass is complete.
    pub fn measure(
        &mut self,
        reader: &Reader<'_>,
        keys_max: u64,
    ) -> Result<Option<Measured>, MvccError> {
        if matches!(self.stage, Stage::Measuring | Stage::Counting) {
            if !self.measure_keys(reader, keys_max)? {
                return Ok(None);
            }
            self.stage = Stage::Sorting;
            // The second pass starts from the beginning again.
            self.next = self.request.key.clone();
            if let Some(rows) = &mut self.rows {
                rows.close_run(reader)?;
                // Scanning and sorting the last run have used up this step.
                return Ok(None);
            }
        }
        let limit = Query::of(&self.request, self.revision).limit;
        if let Some(rows) = self.rows.as_mut().filter(|_| self.stage == Stage::Sorting) {
            let before = rows.len();
            let is_sorted = rows.merge(reader, keys_max)?;
            // Only the merged rows are returned, so a sorted response is measured here and not during the scan.
            let added = (before..rows.len()).filter_map(|at| rows.get(at));
            self.len += added.map(|row| u64::from(row.len)).sum::<u64>();
            if !is_sorted {
                return Ok(None);
            }
            self.more = self.chosen > limit;
            self.chosen = self.chosen.min(limit);
        }
        self.stage = Stage::Writing;
        if self.more && self.rows.is_none() {
            let query = Query::of(&self.request, self.revision);
            reader.cache_remaining_count(
                &self.request,
                &query,
                &self.after_last,
                self.seen - self.chosen,
            );
        }
        let outcome = reader.outcome(self.seen, self.more, self.chosen);
        Ok(Some(Measured { kvs_len: self.len, outcome }))
    }

    /// Continues the first pass. Returns true at the end of the range.
    fn measure_keys(&mut self, reader: &Reader<'_>, keys_max: u64) -> Result<bool, MvccError> {
        let request = self.request.clone();
        let query = Query::of(&request, self.revision);
        let mut scan = reader.scan_ahead(rest_of(&request, &self.next), self.revision);
        // With a sort target but no order, etcd sorts only the first `limit + 1` keys.
        let fetch_max = match Sort::of(&request) {
            Some(sort) if sort.implied && query.filter == Filter::default() => {
                query.limit.saturating_add(1)
            }
            _ => u64::MAX,
        };
        let mut steps = 0;
        while scan.next()? {
            self.seen += 1;
            steps += 1;
            let entry = scan.entry()?;
            if self.stage == Stage::Measuring {
                let mut is_enough = self.seen == fetch_max;
                if query.filter.admits(&entry) {
                    is_enough |= !self.choose(reader, &query, &entry, &mut steps)?;
                }
                if is_enough {
                    // The rest of the range matters only for `count`. Scan it only if there is no cheaper way to get
                    // that.
                    if let Some(count) =
                        reader.count_within(query.interval, self.revision, keys_max)?
                    {
                        self.seen = count;
                        return Ok(true);
                    }
                    self.stage = Stage::Counting;
                }
            }
            if query.interval.end == End::Single {
                return Ok(true);
            }
            if steps >= keys_max {
                self.next = key_after(entry.prefix);
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Adds a key that passed the filters to the response. Returns false if a range in key order has reached its limit.
    fn choose(
        &mut self,
        reader: &Reader<'_>,
        query: &Query<'_>,
        entry: &Entry<'_>,
        steps: &mut u64,
    ) -> Result<bool, MvccError> {
        let len = query.written_len(entry) as u64;
        if let Some(rows) = &mut self.rows {
            *steps += rows.add(reader, entry, self.seen as u32, len as u32)?;
            self.chosen += 1;
            return Ok(true);
        }
        // `more` needs a key beyond the limit that passed the filters, so the scan does not stop at the limit itself.
        if self.chosen == query.limit {
            self.more = true;
            return Ok(false);
        }
        self.chosen += 1;
        self.len += len;
        if self.chosen == query.limit {
            self.after_last = key_after(entry.prefix);
        }
        Ok(true)
    }

    /// Appends about `bytes_max` bytes of whole `kvs` entries to `out`. Returns true after the last one. Call it only
    /// after [`LargeRange::measure`] has returned its result.
    pub fn write(
        &mut self,
        reader: &Reader<'_>,
        bytes_max: usize,
        out: &mut Vec<u8>,
    ) -> Result<bool, MvccError> {
        let end = out.len().saturating_add(bytes_max);
        if self.rows.is_some() {
            self.write_sorted(reader, end, out)?;
        } else {
            self.write_in_key_order(reader, end, out)?;
        }
        Ok(self.written == self.chosen)
    }

    fn write_in_key_order(
        &mut self,
        reader: &Reader<'_>,
        end: usize,
        out: &mut Vec<u8>,
    ) -> Result<(), MvccError> {
        let query = Query { field: self.field, ..Query::of(&self.request, self.revision) };
        let mut scan = reader.scan_ahead(rest_of(&self.request, &self.next), self.revision);
        let messages = reader.messages_ahead();
        let (mut looked_at, mut previous) = (0, 0);
        while self.written < self.chosen {
            if !scan.next()? {
                return Err(MvccError::damaged("a pinned range has become shorter"));
            }
            let entry = scan.entry()?;
            looked_at += 1;
            self.steps += 1;
            if query.filter.admits(&entry) {
                let main = entry.revision.main;
                // Consecutive revisions are neighbours in the REV tree, and cost little to look up.
                self.steps += STEPS_OF_LOOKUP
                    * u64::from(main.abs_diff(std::mem::replace(&mut previous, main)) > 1);
                let before = out.len();
                query.write(&messages, &entry, out)?;
                // The message's length has been sent already, so any other length would break the stream's framing.
                if out.len() - before != query.written_len(&entry) {
                    return Err(MvccError::damaged("a key's entry disagrees with its record"));
                }
                self.written += 1;
            }
            // The filters may reject most keys, so the bytes alone do not bound a step.
            if out.len() >= end || looked_at >= KEYS_AT_ONCE_MAX {
                self.next = key_after(entry.prefix);
                return Ok(());
            }
        }
        Ok(())
    }

    fn write_sorted(
        &mut self,
        reader: &Reader<'_>,
        end: usize,
        out: &mut Vec<u8>,
    ) -> Result<(), MvccError> {
        let values = Query::of(&self.request, self.revision).values;
        let Some(rows) = &self.rows else { return Ok(()) };
        let messages = reader.messages_ahead();
        let mut looked_at = 0;
        while let Some(row) = rows.get(self.written as usize) {
            looked_at += 1;
            self.steps += STEPS_OF_LOOKUP;
            self.written += 1;
            let before = out.len();
            match values {
                Values::Whole => messages.stored(row.revision())?.put(out, self.field)?,
                Values::None { leases } => {
                    write_key_only(reader, &messages, row.revision(), self.field, leases, out)?;
                }
            }
            if out.len() - before != row.len as usize {
                return Err(MvccError::damaged("a key's entry disagrees with its record"));
            }
            if out.len() >= end || looked_at >= KEYS_AT_ONCE_MAX {
                return Ok(());
            }
        }
        Ok(())
    }
}

fn write_key_only(
    reader: &Reader<'_>,
    messages: &MessageLookup<'_>,
    revision: Revision,
    field: u8,
    leases: bool,
    out: &mut Vec<u8>,
) -> Result<(), MvccError> {
    // A row holds only a revision. The record gives the key, and the KEY tree the rest, without reading any chunks.
    let mut key = KeyBuf::of(messages.stored(revision)?.key()?);
    let meta: KeyMeta = match reader.visible(&mut key, revision.main)? {
        Some(version) if version.revision == revision => version.meta,
        _ => return Err(MvccError::damaged("a record has no entry of its key")),
    };
    let lease = if leases { meta.lease } else { 0 };
    put_key_only(out, field, key.prefix(), revision.main, &meta, lease);
    Ok(())
}

/// The part of the request's key range from `next` on.
fn rest_of<'r>(request: &'r RangeRequest, next: &'r [u8]) -> Interval<'r> {
    let whole = Interval::new(&request.key, &request.range_end);
    match whole.end {
        End::Single => whole,
        end => Interval { start: next, end },
    }
}

/// The smallest user key that sorts after the escaped key `prefix`.
pub(super) fn key_after(prefix: &[u8]) -> Bytes {
    let mut key = Vec::with_capacity(prefix.len());
    unescape(prefix, |chunk| key.extend_from_slice(chunk));
    // Appending a zero byte gives the immediate successor in byte order.
    key.push(0);
    key.into()
}
