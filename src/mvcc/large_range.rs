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
use super::range::{KEYS_AT_ONCE_MAX, KVS, Query, RangeOutcome, Sort, Values};
use super::reader::{Entry, MessageLookup, Reader};
use super::record::{KeyMeta, put_key_only};
use super::residency_probe::ResidencyProbe;
use super::revision::Revision;
use crate::proto::etcdserverpb::RangeRequest;

/// The estimated cost of reading a value that is not stored next to the previous one, and so misses the CPU cache. It
/// counts as much as scanning this many keys.
const STEPS_OF_LOOKUP: u64 = 8;

/// A range request whose response is too large to build at once. It is served in bounded steps and two passes: the
/// first measures the response's length, and the second writes the response.
#[derive(Clone, Debug)]
pub struct LargeRange {
    request: RangeRequest,
    revision: i64,
    /// Protobuf field number under which the key-value pairs are written.
    field: u8,
    stage: Stage,
    /// The user key at which the next step resumes measuring or writing the response.
    next: Bytes,
    /// Number of keys scanned so far. Of these, `chosen` will be returned, and their key-value pairs take `len` bytes.
    seen: u64,
    chosen: u64,
    len: u64,
    more: bool,
    /// The key at which the client's next page would start: the successor of the last returned key. Set only if an
    /// unsorted request has reached its limit.
    after_last: Bytes,
    /// The keys to return, for sorting them as the request asks. `None` if the response is in ascending key order.
    rows: Option<Rows>,
    /// Number of key-value pairs written to the response so far.
    written: u64,
    /// The work spent on writing the response since the caller last reset this counter: one unit per key, and more for
    /// a value that is not stored next to the previous one.
    pub(super) steps: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The keys are being scanned to add up the length of the response.
    Measuring,
    /// The remaining keys are only being counted for the response's `count`, because the request's limit is reached or
    /// it is `count_only`.
    Counting,
    Sorting,
    Writing,
}

/// The length and summary of a range response, which are computed before its key-value pairs are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Measured {
    /// Encoded length of the response's `kvs`.
    pub kvs_len: u64,
    pub outcome: RangeOutcome,
}

impl LargeRange {
    /// Prepares to serve `request` in steps. Fails if `reader` cannot read the requested revision. The request's keys
    /// are copied, because a `Bytes` slice would keep the whole receive buffer alive.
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

    /// Frees the sorted list of keys that a range request with a sort order has built. `measure` must then build the
    /// list again before `write` is called. Does nothing if the response is in ascending key order.
    pub(super) fn drop_sorted_rows(&mut self) {
        if self.rows.is_some() {
            *self = LargeRange::begin(self.field, self.request.clone(), self.revision);
        }
    }

    /// Whether the response's length is known, so that writing the response can start.
    pub(super) fn is_measured(&self) -> bool {
        self.stage == Stage::Writing
    }

    pub(super) fn key_bytes(&self) -> usize {
        self.request.key.len() + self.request.range_end.len()
    }

    /// The memory of the sorted keys, and whether it may still grow.
    pub(super) fn sort_memory(&self) -> (usize, bool) {
        let bytes = self.rows.as_ref().map_or(0, Rows::memory_bytes);
        (bytes, bytes > 0 && !self.is_measured())
    }

    /// Whether the range is sorted by value. Computing the response's length then reads the values, and takes several
    /// times as long.
    pub(super) fn sorts_by_value(&self) -> bool {
        Sort::of(&self.request).is_some_and(Sort::by_value) && !self.request.count_only
    }

    /// Does a dry run of the next step of measuring or writing this range response, to find the store pages that must
    /// first be loaded from disk.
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

    /// Continues computing the response's length, over about `keys_max` more keys. Returns the result once all keys are
    /// measured.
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
                self.seen.saturating_sub(self.chosen),
            );
        }
        let outcome = reader.outcome(self.seen, self.more, self.chosen);
        Ok(Some(Measured { kvs_len: self.len, outcome }))
    }

    /// Scans about `keys_max` more keys to count them and add up their encoded lengths. Returns true once no keys are
    /// left to scan.
    fn measure_keys(&mut self, reader: &Reader<'_>, keys_max: u64) -> Result<bool, MvccError> {
        let request = self.request.clone();
        let query = Query::of(&request, self.revision);
        let rest = rest_of(&request, &self.next);
        let mut scan = reader.scan_ahead(rest, self.revision).limited(keys_max);
        while scan.next()? {
            self.seen += 1;
            let (entry, mut steps) = (scan.entry()?, 0);
            if self.stage == Stage::Measuring
                && query.filter.admits(&entry)
                && !self.choose(reader, &query, &entry, &mut steps)?
            {
                // The rest of the range matters only for `count`. Scan it only if there is no cheaper way to get that.
                if let Some(count) = reader.count_within(query.interval, self.revision, keys_max)? {
                    self.seen = count;
                    return Ok(true);
                }
                self.stage = Stage::Counting;
            }
            if query.interval.end == End::Single {
                return Ok(true);
            }
            scan.steps += steps;
        }
        let Some(rest) = scan.rest()? else { return Ok(true) };
        self.next = rest;
        Ok(false)
    }

    /// Adds a key to those that the response will return. The key has already passed the request's revision filters.
    /// Returns false without adding it if the response is in key order and already has `limit` keys.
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
        let rest = rest_of(&self.request, &self.next);
        // Most keys may be filtered out or missing at this revision, so the bytes alone do not bound a step.
        let mut scan = reader.scan_ahead(rest, self.revision).limited(KEYS_AT_ONCE_MAX);
        let messages = reader.messages_ahead();
        let mut previous = 0;
        while self.written < self.chosen {
            if !scan.next()? {
                let shorter = || MvccError::damaged("a pinned range has become shorter");
                self.next = scan.rest()?.ok_or_else(shorter)?;
                break;
            }
            let entry = scan.entry()?;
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
            if out.len() >= end {
                self.next = key_after(entry.prefix);
                break;
            }
        }
        self.steps += scan.steps;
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
                Values::None => write_key_only(reader, &messages, row.revision(), self.field, out)?,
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
    out: &mut Vec<u8>,
) -> Result<(), MvccError> {
    // A row holds only a revision. The record gives the key, and the KEY tree the rest, without reading any chunks.
    let mut key = KeyBuf::of(messages.stored(revision)?.key()?);
    let meta: KeyMeta = match reader.visible(&mut key, revision.main)? {
        Some(version) if version.revision == revision => version.meta,
        _ => return Err(MvccError::damaged("a record has no entry of its key")),
    };
    put_key_only(out, field, key.prefix(), revision.main, &meta);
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

/// Returns the smallest user key that is greater than a given key. `prefix` is the given key as encoded in the B-tree.
pub(super) fn key_after(prefix: &[u8]) -> Bytes {
    let mut key = Vec::with_capacity(prefix.len());
    unescape(prefix, |chunk| key.extend_from_slice(chunk));
    // Appending a zero byte gives the immediate successor in byte order.
    key.push(0);
    key.into()
}
