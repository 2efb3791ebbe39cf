//! Range requests: selecting, sorting, limiting and encoding the keys.
//!
//! - `count` is the number of keys in the range at the revision, regardless of limit and filters.
//! - `more` is set if the limit dropped a key that would otherwise have been returned.
//! - The limit applies after filtering and sorting. A sort target without an order sorts ascending.
//! - `keys_only` leaves out the values, and nothing else.
//!
//! Keys that compare equal stay in key order. etcd's sort is unstable, but agrees for up to twelve keys.

use std::borrow::Cow;
use std::cmp::Reverse;

use bytes::Bytes;

use super::batched_lookup::BatchedLookup;
use super::error::MvccError;
use super::keys::{End, Interval, KeyBuf};
use super::reader::{Entry, MessageLookup, Reader, Scan, extra_keys};
use super::record::{KeyValue, field_len, key_of, put_key_only, put_message};
use super::response::BYTES_AT_ONCE_MAX;
use super::stored::Stored;
use super::wire::take_bytes;
use crate::proto::etcdserverpb::RangeRequest;
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::store::cost;

/// Field number of `kvs` in `etcdserverpb.RangeResponse`.
pub const KVS: u8 = 2;
pub const MORE: u8 = 3;
pub const COUNT: u8 = 4;

/// The result of a range request, apart from the key-value pairs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RangeOutcome {
    pub count: i64,
    pub more: bool,
    /// The current revision, even if the request read an older one.
    pub revision: i64,
    /// The number of key-value pairs that were written to the response.
    pub written: i64,
}

/// Whether the request asks for ascending key order. Reading keys can then stop at the request's limit.
pub fn is_default_order(request: &RangeRequest) -> bool {
    request.sort_target == SortTarget::Key as i32
        && [SortOrder::None as i32, SortOrder::Ascend as i32].contains(&request.sort_order)
}

pub fn has_revision_filters(request: &RangeRequest) -> bool {
    Filter::of(request) != Filter::default()
}

impl<'a> Reader<'a> {
    /// Executes `request`, and appends the key-value pairs to `out` as the `kvs` of a `RangeResponse`.
    pub fn range(
        &self,
        request: &RangeRequest,
        out: &mut Vec<u8>,
    ) -> Result<RangeOutcome, MvccError> {
        let revision = self.resolve(request.revision)?;
        let query = Query::of(request, revision);
        if request.count_only {
            return Ok(self.outcome(self.count_at(query.interval, revision)?, false, 0));
        }
        let found = self.find(request, &query, out)?;
        let count = match found.seen {
            Seen::All(count) => count,
            Seen::AtLeast(_) => self.count_at(query.interval, revision)?,
        };
        Ok(self.outcome(count, found.more, found.written))
    }

    /// Executes `request` if that needs at most about `bytes_max` bytes and no long scan. Otherwise returns `None` and
    /// leaves `out` unchanged; the caller must then use a [`super::LargeRange`].
    pub fn range_up_to(
        &self,
        request: &RangeRequest,
        bytes_max: usize,
        out: &mut Vec<u8>,
    ) -> Result<Option<RangeOutcome>, MvccError> {
        // A single key is always returned immediately, whatever its size.
        let bytes = if request.range_end.is_empty() { usize::MAX } else { bytes_max };
        let result = self.range_within(request, Bounds { bytes, keys: KEYS_AT_ONCE_MAX }, out)?;
        Ok(result.map(|(outcome, _)| outcome))
    }

    /// Executes `request`, and returns its outcome with the steps of its scan. Returns `None` and leaves `out`
    /// unchanged if the request needs more response bytes or scanned keys than `bounds` allows.
    pub(super) fn range_within(
        &self,
        request: &RangeRequest,
        bounds: Bounds,
        out: &mut Vec<u8>,
    ) -> Result<Option<(RangeOutcome, u64)>, MvccError> {
        let start = out.len();
        let revision = self.resolve(request.revision)?;
        let query = Query { bounds, ..Query::of(request, revision) };
        if request.count_only {
            let count = self.count_within(query.interval, revision, bounds.keys)?;
            return Ok(count.map(|count| (self.outcome(count, false, 0), 0)));
        }
        let found = self.find(request, &query, out)?;
        let count = match found.seen {
            _ if found.over_budget => None,
            Seen::All(count) => Some(count),
            Seen::AtLeast(_) => self.count_within(query.interval, revision, bounds.keys)?,
        };
        match count {
            None => out.truncate(start),
            // The client will probably ask for the next page, starting just after the last key.
            Some(count) if found.more => {
                if let Some(last) = written_key(out.get(found.last..).unwrap_or_default()) {
                    let next = [last, b"\0"].concat();
                    self.cache_remaining_count(
                        request,
                        &query,
                        &next,
                        count.saturating_sub(found.written),
                    );
                }
            }
            Some(_) => {}
        }
        Ok(count.map(|count| (self.outcome(count, found.more, found.written), found.steps)))
    }

    /// Caches the `count` for the next page of a paginated range request. That page will start at the key `next`, and
    /// `left` keys remain from there on.
    pub(super) fn cache_remaining_count(
        &self,
        request: &RangeRequest,
        query: &Query<'_>,
        next: &[u8],
        left: u64,
    ) {
        // Only then are the returned keys exactly the keys before `next`, so that `left` is the count from there on.
        let is_plain = Sort::of(request).is_none() && query.filter == Filter::default();
        if let Some(pages) = self.pages.filter(|_| is_plain) {
            let rest = Interval { start: next, end: query.interval.end };
            pages.note(rest, query.revision, left);
        }
    }

    pub(super) fn outcome(&self, count: u64, more: bool, written: u64) -> RangeOutcome {
        RangeOutcome {
            count: count as i64,
            more,
            revision: self.revisions.current,
            written: written as i64,
        }
    }

    fn find(
        &self,
        request: &RangeRequest,
        query: &Query<'_>,
        out: &mut Vec<u8>,
    ) -> Result<Found, MvccError> {
        match Sort::of(request) {
            _ if query.interval.end == End::Single => self.single(query, out),
            // Even the first key may be long.
            _ if query.bounds.keys == 0 => Ok(Found::over_budget()),
            None => self.in_key_order(query, out),
            Some(sort) => self.sorted(query, sort, out),
        }
    }

    /// Reads a part of a range in key order, and returns the key at which the rest begins, if there may be any. The part ends
    /// at the limit, rather than exceed `page_bytes` with a second key, or after many keys that it leaves out. Its `count`
    /// covers only the scanned keys.
    pub(super) fn page(
        &self,
        request: &RangeRequest,
        page_bytes: usize,
        out: &mut Vec<u8>,
    ) -> Result<(RangeOutcome, Option<Bytes>), MvccError> {
        let query = Query { page_bytes, ..Query::of(request, self.resolve(request.revision)?) };
        let mut found = self.find(request, &query, out)?;
        if found.more {
            let last = written_key(out.get(found.last..).unwrap_or_default());
            let last = last.ok_or_else(|| MvccError::damaged("a stored message has no key"))?;
            // Appending a zero byte gives the immediate successor in byte order.
            found.rest = Some([last, b"\0"].concat().into());
        }
        let (Seen::All(count) | Seen::AtLeast(count)) = found.seen;
        Ok((self.outcome(count, found.more, found.written), found.rest))
    }

    /// Appends all current key-value pairs in `interval` as protobuf field `field`. If that would exceed `bounds`,
    /// returns false and leaves `out` unchanged.
    pub(super) fn write_all(
        &self,
        interval: Interval<'_>,
        field: u8,
        bounds: Bounds,
        out: &mut Vec<u8>,
    ) -> Result<bool, MvccError> {
        let start = out.len();
        let mut scan = self.scan(interval, self.revisions.current);
        let messages = self.messages();
        let mut looked_at = 0;
        while scan.next()? {
            looked_at += 1;
            let entry = scan.entry()?;
            let fits = entry.meta.value_len <= bounds.bytes as u64;
            if fits {
                messages.stored(entry.revision)?.put(out, field)?;
            }
            if !fits || looked_at > bounds.keys || out.len() - start > bounds.bytes {
                out.truncate(start);
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Serves a range request for a single key, and appends the key-value pair to `out`. Limit and sort order do not
    /// matter here.
    fn single(&self, query: &Query<'_>, out: &mut Vec<u8>) -> Result<Found, MvccError> {
        let mut key = KeyBuf::of(query.interval.start);
        let Some(version) = self.visible(&mut key, query.revision)? else {
            return Ok(Found::none(out.len()));
        };
        let entry = Entry { prefix: key.prefix(), revision: version.revision, meta: version.meta };
        let (mut written, last) = (0, out.len());
        if query.filter.admits(&entry) {
            if query.exceeds_bounds(entry.meta.value_len) {
                return Ok(Found::over_budget());
            }
            query.write(&self.messages(), &entry, out)?;
            written = 1;
            if out.len() - last > query.bounds.bytes {
                return Ok(Found::over_budget());
            }
        }
        Ok(Found { seen: Seen::All(1), written, steps: 1, ..Found::none(last) })
    }

    fn scan_for(&self, query: &Query<'_>) -> Scan<'a> {
        // The key after the last one tells whether there are more.
        let steps = if query.is_page() { KEYS_AT_ONCE_MAX } else { query.bounds.keys };
        self.scan(query.interval, query.revision).limited(steps.saturating_add(1))
    }

    fn in_key_order(&self, query: &Query<'_>, out: &mut Vec<u8>) -> Result<Found, MvccError> {
        let mut scan = self.scan_for(query);
        let mut batch = BatchedLookup::new(self.messages(), out);
        let start = out.len();
        let (mut seen, mut written, mut more, mut bytes) = (0, 0, false, 0_usize);
        while scan.next()? {
            seen += 1;
            let entry = scan.entry()?;
            if !query.filter.admits(&entry) {
                continue;
            }
            // Stop only at a key beyond the limit that passed the filters, because only that justifies `more`.
            if query.is_page() {
                bytes = bytes.saturating_add(query.written_len(&entry));
            }
            if written == query.limit || (bytes > query.page_bytes && written > 0) {
                more = true;
                break;
            }
            if query.exceeds_bounds(entry.meta.value_len) {
                return Ok(Found::over_budget());
            }
            // The second key is the sample, so that a range with a single key is not scanned twice.
            if written == 1 && self.is_too_long(query, query.written_len(&entry))? {
                return Ok(Found::over_budget());
            }
            batch.add(query, &entry, out)?;
            if written == PAGE_SAMPLE_KEYS && query.limit <= KEYS_AT_ONCE_MAX {
                // A page of a list is usually full, so reserve its size now instead of growing the buffer repeatedly.
                let expected = query.written_len(&entry).saturating_mul(query.limit as usize);
                out.reserve(expected.min(BYTES_AT_ONCE_MAX).min(query.page_bytes));
            }
            written += 1;
            if out.len() - start > query.bounds.bytes {
                return Ok(Found::over_budget());
            }
            // The bytes of a page limit the keys that it returns.
            if query.is_page() {
                let steps = 1 + extra_keys(entry.prefix);
                scan.steps = scan.steps.saturating_sub(steps);
            }
        }
        if scan.is_paused() && !query.is_page() {
            return Ok(Found::over_budget());
        }
        let last = batch.flush(query, out)?;
        // The checks in the loop have not seen the bytes of the last batch.
        if out.len() - start > query.bounds.bytes {
            return Ok(Found::over_budget());
        }
        let seen = if more { Seen::AtLeast(seen) } else { Seen::All(seen) };
        let (steps, rest) = (scan.steps, scan.rest()?);
        Ok(Found { seen, more, written, last, steps, rest, over_budget: false })
    }

    /// Whether the index alone shows that the response exceeds its bounds. Otherwise the caller would copy and decompress
    /// values up to the bounds, only to drop them. That is checked only if a key of `sample_len` bytes makes it likely.
    fn is_too_long(&self, query: &Query<'_>, sample_len: usize) -> Result<bool, MvccError> {
        let expected = sample_len.saturating_mul(query.limit as usize);
        if sample_len < LONG_ENTRY_BYTES || expected <= query.bounds.bytes || query.is_page() {
            return Ok(false);
        }
        let steps = (query.bounds.bytes / LONG_ENTRY_BYTES) as u64 + 1;
        let mut scan = self.scan(query.interval, query.revision).limited(steps);
        let (mut keys, mut bytes) = (0, 0);
        while keys < query.limit && bytes <= query.bounds.bytes && scan.next()? {
            let entry = scan.entry()?;
            if query.filter.admits(&entry) {
                (keys, bytes) = (keys + 1, bytes + query.written_len(&entry));
            }
        }
        Ok(bytes > query.bounds.bytes)
    }

    fn sorted(&self, query: &Query<'_>, sort: Sort, out: &mut Vec<u8>) -> Result<Found, MvccError> {
        let mut rows = Vec::new();
        let mut scan = self.scan_for(query);
        let messages = self.messages();
        let (mut fetched, mut compared_bytes) = (0, 0);
        while scan.next()? {
            let entry = scan.entry()?;
            fetched += 1;
            if query.filter.admits(&entry) {
                rows.push(Row::new(&messages, &entry, sort)?);
                compared_bytes += if sort.by_value() { entry.meta.value_len } else { 0 };
            }
            if compared_bytes > query.bounds.compared_bytes() {
                return Ok(Found::over_budget());
            }
        }
        if scan.is_paused() {
            return Ok(Found::over_budget());
        }
        let comparisons = u64::from(rows.len().max(1).ilog2());
        let round = rows.len() as u64 * COMPARISON_COST + compared_bytes / cost::BYTES_PER_UNIT;
        self.view.charge(comparisons * round);
        sort.apply(&mut rows);
        let more = rows.len() as u64 > query.limit;
        rows.truncate(usize::try_from(query.limit).unwrap_or(usize::MAX));
        let (start, mut last) = (out.len(), out.len());
        for row in &rows {
            if query.exceeds_bounds(row.stored.encoded_len() as u64) {
                return Ok(Found::over_budget());
            }
            last = out.len();
            row.write(query.values, out)?;
            if out.len() - start > query.bounds.bytes {
                return Ok(Found::over_budget());
            }
        }
        let (seen, written) = (Seen::All(fetched), rows.len() as u64);
        Ok(Found { seen, more, written, steps: scan.steps, ..Found::none(last) })
    }
}

/// Extracts the key from a `KeyValue` that is encoded as a protobuf field.
fn written_key(mut field: &[u8]) -> Option<&[u8]> {
    field.split_off_first()?;
    key_of(take_bytes(&mut field)?)
}

/// A range request with its revision resolved and its options decoded.
pub(super) struct Query<'r> {
    pub interval: Interval<'r>,
    pub revision: i64,
    /// Maximum number of keys to return.
    pub limit: u64,
    pub filter: Filter,
    pub values: Values,
    /// Protobuf field number under which the key-value pairs are written.
    pub field: u8,
    pub bounds: Bounds,
    /// A second limit, on the bytes of the returned keys.
    pub page_bytes: usize,
}

/// The maximum response bytes and scanned keys of a read that runs in one call. A read that exceeds either is
/// abandoned, and writes nothing.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bounds {
    pub bytes: usize,
    /// Maximum number of keys to scan.
    pub keys: u64,
}

pub(super) const UNBOUNDED: Bounds = Bounds { bytes: usize::MAX, keys: u64::MAX };

impl Bounds {
    /// Maximum total size in bytes of the values that a range request may sort by value in one call. Comparing more
    /// would take longer than scanning the keys. There is no maximum if the number of scanned keys is unlimited.
    fn compared_bytes(self) -> u64 {
        if self.keys == u64::MAX { u64::MAX } else { COMPARED_AT_ONCE_MAX_BYTES }
    }
}

/// Maximum number of keys that a read scans in one call. That takes a few milliseconds. Longer reads are split into
/// several steps.
pub(super) const KEYS_AT_ONCE_MAX: u64 = 10_000;
/// Number of keys after which a range request with a limit estimates the size of its whole response, and reserves that
/// much buffer space.
const PAGE_SAMPLE_KEYS: u64 = 32;
/// From this length on, a key-value pair costs many times as much to copy as to find in the index.
const LONG_ENTRY_BYTES: usize = 2 << 10;
/// The cost of comparing and moving two keys in a sort.
const COMPARISON_COST: u64 = 10;
/// Maximum total bytes of values that are compared in one call when a range response is sorted by value.
pub(super) const COMPARED_AT_ONCE_MAX_BYTES: u64 = 4 << 20;

impl<'r> Query<'r> {
    pub fn of(request: &'r RangeRequest, revision: i64) -> Query<'r> {
        Query {
            interval: Interval::new(&request.key, &request.range_end),
            revision,
            limit: if request.limit > 0 { request.limit as u64 } else { u64::MAX },
            filter: Filter::of(request),
            values: if request.keys_only { Values::None } else { Values::Whole },
            field: KVS,
            bounds: UNBOUNDED,
            page_bytes: usize::MAX,
        }
    }

    fn is_page(&self) -> bool {
        self.page_bytes != usize::MAX
    }

    /// Whether one value alone exceeds the bounds. Copying it would be wasted.
    #[inline]
    fn exceeds_bounds(&self, value_len: u64) -> bool {
        value_len > self.bounds.bytes as u64 && matches!(self.values, Values::Whole)
    }

    /// Appends one key-value pair to `out`.
    pub fn write(
        &self,
        messages: &MessageLookup<'_>,
        entry: &Entry<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), MvccError> {
        match self.values {
            Values::Whole => messages.stored(entry.revision)?.put(out, self.field)?,
            Values::None => {
                put_key_only(out, self.field, entry.prefix, entry.revision.main, &entry.meta);
            }
        }
        Ok(())
    }

    /// Number of bytes that [`Query::write`] appends for this entry.
    pub fn written_len(&self, entry: &Entry<'_>) -> usize {
        let value_len = match self.values {
            Values::Whole => entry.meta.value_len,
            Values::None => 0,
        };
        field_len(entry.prefix, entry.revision.main, &entry.meta, value_len, entry.meta.lease)
    }
}

#[derive(Clone, Copy)]
pub(super) enum Values {
    Whole,
    None,
}

/// The request's filters on mod and create revision. 0 means no bound.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Filter {
    min_mod: i64,
    max_mod: i64,
    min_create: i64,
    max_create: i64,
}

impl Filter {
    fn of(request: &RangeRequest) -> Filter {
        Filter {
            min_mod: request.min_mod_revision,
            max_mod: request.max_mod_revision,
            min_create: request.min_create_revision,
            max_create: request.max_create_revision,
        }
    }

    pub fn admits(&self, entry: &Entry<'_>) -> bool {
        let within = |value: i64, min: i64, max: i64| {
            (min == 0 || value >= min) && (max == 0 || value <= max)
        };
        within(entry.revision.main, self.min_mod, self.max_mod)
            && within(entry.meta.create, self.min_create, self.max_create)
    }
}

struct Found {
    seen: Seen,
    more: bool,
    written: u64,
    /// Offset in the output at which the last key-value pair starts.
    last: usize,
    steps: u64,
    /// The key at which the scan for a page has paused.
    rest: Option<Bytes>,
    /// True if the read was abandoned because it exceeded its limit on response bytes or scanned keys.
    over_budget: bool,
}

impl Found {
    fn none(at: usize) -> Found {
        let (seen, rest) = (Seen::All(0), None);
        Found { seen, more: false, written: 0, last: at, steps: 0, rest, over_budget: false }
    }

    fn over_budget() -> Found {
        Found { over_budget: true, ..Found::none(0) }
    }
}

/// The number of keys in a range, including those that the request's revision filters exclude. It is exact, or a lower
/// bound if reading stopped early.
enum Seen {
    All(u64),
    AtLeast(u64),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Sort {
    pub target: SortTarget,
    pub descending: bool,
}

impl Sort {
    /// The request's sort, or `None` for ascending key order.
    pub fn of(request: &RangeRequest) -> Option<Sort> {
        let target = SortTarget::try_from(request.sort_target).ok()?;
        let order = SortOrder::try_from(request.sort_order).ok()?;
        if target == SortTarget::Key && order != SortOrder::Descend {
            return None;
        }
        let descending = order == SortOrder::Descend;
        Some(Sort { target, descending })
    }

    pub fn by_value(self) -> bool {
        self.target == SortTarget::Value
    }

    fn apply(self, rows: &mut [Row<'_>]) {
        // The rows arrive in key order. `Sort::of` returns the key as a target only for descending order, and the other
        // sorts are stable, so ties stay in key order.
        match (self.target, self.descending) {
            (SortTarget::Key, _) => rows.reverse(),
            (SortTarget::Version, false) => rows.sort_by_key(|row| row.message.version),
            (SortTarget::Version, true) => rows.sort_by_key(|row| Reverse(row.message.version)),
            (SortTarget::Create, false) => rows.sort_by_key(|row| row.message.create),
            (SortTarget::Create, true) => rows.sort_by_key(|row| Reverse(row.message.create)),
            (SortTarget::Mod, false) => rows.sort_by_key(|row| row.message.modified),
            (SortTarget::Mod, true) => rows.sort_by_key(|row| Reverse(row.message.modified)),
            (SortTarget::Value, false) => rows.sort_by(|a, b| a.value.cmp(&b.value)),
            (SortTarget::Value, true) => rows.sort_by(|a, b| b.value.cmp(&a.value)),
        }
    }
}

/// A key-value pair to be sorted.
struct Row<'a> {
    /// The key and its metadata, without the value.
    message: KeyValue<'a>,
    /// The key's value if the response is sorted by value. Otherwise empty.
    value: Cow<'a, [u8]>,
    stored: Stored<'a>,
}

impl<'a> Row<'a> {
    fn new(
        messages: &MessageLookup<'a>,
        entry: &Entry<'_>,
        sort: Sort,
    ) -> Result<Row<'a>, MvccError> {
        let stored = messages.stored(entry.revision)?;
        let message = KeyValue {
            key: stored.key()?,
            create: entry.meta.create,
            modified: entry.revision.main,
            version: entry.meta.version,
            value: b"",
            lease: entry.meta.lease,
        };
        let value = if sort.by_value() { stored.value()? } else { Cow::default() };
        Ok(Row { message, value, stored })
    }

    fn write(&self, values: Values, out: &mut Vec<u8>) -> Result<(), MvccError> {
        match values {
            Values::Whole => self.stored.put(out, KVS)?,
            Values::None => put_message(out, KVS, &self.message),
        }
        Ok(())
    }
}
