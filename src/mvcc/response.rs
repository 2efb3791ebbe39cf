//! Response bodies: one part is encoded immediately, and the rest is deferred.
//!
//! A response can be too large to encode in one step, or to fit in memory: one transaction can read the whole store
//! many times. So each response has a budget. Anything beyond it leaves a gap, which a [`LargeResponse`] fills
//! incrementally from a read view. The history keeps overwritten versions, so even a read between two writes of one
//! transaction can be deferred.
//!
//! A protobuf message is prefixed with its length. If it contains gaps, that length is known only after they are
//! measured. Until then, one byte is reserved for it.

use bytes::Bytes;
use prost::Message;

use super::compare::CompareProgress;
use super::error::MvccError;
use super::keys::Interval;
use super::large_range::{LargeRange, Measured};
use super::leased::LeasedKeys;
use super::range::{Bounds, COUNT, KEYS_AT_ONCE_MAX, MORE, UNBOUNDED};
use super::reader::{Moment, Reader};
use super::residency_probe::ResidencyProbe;
use super::stored::Stored;
use super::txn::operations;
use super::wire::{end_delimited, put_int, put_varint, tag_bytes, varint_len};
use crate::proto::etcdserverpb::{RangeRequest, TxnRequest};

/// Maximum bytes of a response that are encoded in one call. A larger response, including that of a plain range
/// request, is encoded later in steps.
pub(super) const BYTES_AT_ONCE_MAX: usize = 1 << 20;
/// The writes that wait to be applied share this many bytes for their responses, but each gets at least the second value.
pub(super) const BACKLOG_AT_ONCE_BYTES: usize = 8 << 20;
pub(super) const BYTES_AT_ONCE_MIN: usize = 16 << 10;
/// The cost (`store::cost`) of trying a range and of deferring it.
const DEFERRING_COST: u64 = 500;
/// A range that costs more than this for each key counts as more keys. Long keys do that.
const KEY_COST_MAX: u64 = 1_000;

/// A response body under construction.
#[derive(Debug)]
pub(super) struct ResponseBuilder {
    pub bytes: Vec<u8>,
    gaps: Vec<Gap>,
    budget: Bounds,
}

/// The offset of a field's length, and the number of gaps before it.
#[derive(Clone, Copy)]
pub(super) struct OpenField {
    at: usize,
    gaps: usize,
}

/// A part of a response that is left out at first, and encoded later in steps.
#[derive(Debug)]
struct Gap {
    /// The offset in the already encoded response bytes at which the postponed part must be inserted.
    at: usize,
    what: Deferred,
}

#[derive(Debug)]
enum Deferred {
    /// A placeholder for the length prefix of a nested protobuf message. The length is not known yet, because parts of
    /// the message are too large to encode at once. One byte is reserved for the prefix. The message ends at offset
    /// `end`, and `gaps` is the number of placeholders inside it. `len` is the message's length once that is computed.
    Length {
        end: usize,
        gaps: usize,
        len: u64,
    },
    Keys(Box<Keys>),
    LeasedKeys(LeasedKeys),
}

#[derive(Debug)]
struct Keys {
    range: LargeRange,
    /// For a range request inside a write transaction, the point in that transaction at which the request ran. The keys
    /// are read later, and must be read as they were then. `None` reads the newest state that the reader sees.
    moment: Option<Moment>,
    /// Whether the `RangeResponse` fields `more` and `count` are written after the key-value pairs.
    has_tail: bool,
    measured: Option<Measured>,
}

impl ResponseBuilder {
    pub fn new(budget: Bounds) -> ResponseBuilder {
        ResponseBuilder { bytes: Vec::new(), gaps: Vec::new(), budget }
    }

    pub fn unbounded() -> ResponseBuilder {
        ResponseBuilder::new(UNBOUNDED)
    }

    pub fn at_once(bytes: usize) -> ResponseBuilder {
        ResponseBuilder::new(Bounds { bytes, keys: KEYS_AT_ONCE_MAX })
    }

    pub fn is_complete(&self) -> bool {
        self.gaps.is_empty()
    }

    /// Appends a length-delimited field, whose content `write` produces.
    pub fn delimited<R>(&mut self, field: u8, write: impl FnOnce(&mut ResponseBuilder) -> R) -> R {
        let open = self.open(field);
        let result = write(self);
        self.close(open);
        result
    }

    /// Begins a length-delimited field. Fields must be closed in the reverse order.
    #[inline]
    pub fn open(&mut self, field: u8) -> OpenField {
        self.bytes.push(tag_bytes(field));
        let open = OpenField { at: self.bytes.len(), gaps: self.gaps.len() };
        self.bytes.push(0);
        open
    }

    #[inline]
    pub fn close(&mut self, OpenField { at, gaps }: OpenField) {
        if self.gaps.len() == gaps {
            end_delimited(&mut self.bytes, at);
        } else {
            let (end, inside) = (self.bytes.len(), self.gaps.len() - gaps);
            let what = Deferred::Length { end, gaps: inside, len: 0 };
            // Gaps stay sorted by offset, and the length comes before the gaps inside its message.
            self.gaps.insert(gaps, Gap { at, what });
        }
    }

    /// Executes a range request, and appends all fields of its `RangeResponse` except the header. If they exceed this
    /// builder's limit on bytes or keys, they are left for a [`LargeResponse`] to encode later.
    pub fn range(
        &mut self,
        reader: &Reader<'_>,
        moment: Option<Moment>,
        request: &RangeRequest,
    ) -> Result<(), MvccError> {
        let (before, cost_before) = (self.bytes.len(), reader.view.cost());
        let result = reader.range_within(request, self.budget, &mut self.bytes)?;
        if let Some((outcome, looked_at)) = result {
            put_int(&mut self.bytes, MORE, i64::from(outcome.more));
            put_int(&mut self.bytes, COUNT, outcome.count);
            // Counting at a past revision costs one step per change since then, not one per key.
            let past = reader.newest_at(reader.resolve(request.revision)?);
            let past = past.map_or(0, |at| reader.revisions().current - at.main);
            let long = (reader.view.cost() - cost_before) / KEY_COST_MAX;
            self.spend(before, looked_at.max(past as u64).max(long).max(1));
            return Ok(());
        }
        let range = LargeRange::new(request, reader)?;
        self.defer(reader, Keys { range, moment, has_tail: true, measured: None });
        Ok(())
    }

    /// Appends the current key-value pairs of a key range as protobuf field `field`. If they exceed this builder's
    /// limit on bytes or keys, they are left for a [`LargeResponse`] to encode later.
    pub fn keys(
        &mut self,
        reader: &Reader<'_>,
        moment: Option<Moment>,
        field: u8,
        (key, range_end): (&Bytes, &Bytes),
    ) -> Result<(), MvccError> {
        let before = self.bytes.len();
        let interval = Interval::new(key, range_end);
        if reader.write_all(interval, field, self.budget, &mut self.bytes)? {
            let len = self.bytes.len() - before;
            // `write_all` does not report the number of keys, so estimate it from the bytes.
            self.spend(before, 1 + len as u64 / 64);
            return Ok(());
        }
        let request =
            RangeRequest { key: key.clone(), range_end: range_end.clone(), ..Default::default() };
        let range = LargeRange::of_field(field, &request, reader)?;
        self.defer(reader, Keys { range, moment, has_tail: false, measured: None });
        Ok(())
    }

    /// Appends `stored`, the current key-value pair of `key`, as protobuf field `field`. If it exceeds this builder's
    /// byte limit, it is left for a [`LargeResponse`] to encode later.
    pub fn key(
        &mut self,
        reader: &Reader<'_>,
        moment: Moment,
        field: u8,
        key: &Bytes,
        stored: Stored<'_>,
    ) -> Result<(), MvccError> {
        if stored.encoded_len() > self.budget.bytes {
            return self.keys(reader, Some(moment), field, (key, &Bytes::new()));
        }
        let before = self.bytes.len();
        stored.put(&mut self.bytes, field)?;
        self.spend(before, 1);
        Ok(())
    }

    fn spend(&mut self, before: usize, keys: u64) {
        // An unbounded budget must stay at its maximum, which is how it is recognised.
        if self.budget.bytes != usize::MAX {
            let len = self.bytes.len() - before;
            self.budget.bytes = self.budget.bytes.saturating_sub(len);
            self.budget.keys = self.budget.keys.saturating_sub(keys);
        }
    }

    fn defer(&mut self, reader: &Reader<'_>, keys: Keys) {
        reader.view.charge(DEFERRING_COST);
        self.gaps.push(Gap { at: self.bytes.len(), what: Deferred::Keys(Box::new(keys)) });
        // Once one part is deferred, all later parts can be deferred too.
        self.budget = Bounds { bytes: 0, keys: 0 };
    }

    /// Returns the encoded response body. If any part was too large to encode at once, returns an empty body and a
    /// [`LargeResponse`] that produces the whole body in steps.
    pub fn finish(mut self) -> (Vec<u8>, Option<Box<LargeResponse>>) {
        if self.is_complete() {
            return (self.bytes, None);
        }
        // An abandoned attempt has left its capacity.
        self.bytes.shrink_to_fit();
        let large =
            LargeResponse { bytes: self.bytes, gaps: self.gaps, ..LargeResponse::default() };
        (Vec::new(), Some(Box::new(large)))
    }
}

/// A response that is too large to encode at once. Its length is computed first, and it is then encoded, both in
/// bounded steps. Every call must read the same version of the store.
#[derive(Debug, Default)]
pub struct LargeResponse {
    /// A read-only transaction whose compares are still being evaluated.
    undecided: Option<(TxnRequest, CompareProgress)>,
    bytes: Vec<u8>,
    gaps: Vec<Gap>,
    /// The index in `gaps` of the next part to measure or write. `gaps` lists the parts of the response that were too
    /// large to encode at once. `position` is the offset up to which the already encoded `bytes` have been written.
    gap: usize,
    position: usize,
    /// The work that `write` has done since the last call of `take_steps`, in units of about 100 ns.
    steps: u64,
}

impl LargeResponse {
    /// The response to a range request, without its header.
    pub fn of_range(
        request: &RangeRequest,
        reader: &Reader<'_>,
    ) -> Result<LargeResponse, MvccError> {
        let range = LargeRange::new(request, reader)?;
        let keys = Keys { range, moment: None, has_tail: true, measured: None };
        let gaps = vec![Gap { at: 0, what: Deferred::Keys(Box::new(keys)) }];
        Ok(LargeResponse { gaps, ..LargeResponse::default() })
    }

    /// The response to a read-only transaction ([`super::is_read_only`]), without its header.
    pub fn of_txn(request: TxnRequest) -> LargeResponse {
        let undecided = Some((request, CompareProgress::default()));
        LargeResponse { undecided, ..LargeResponse::default() }
    }

    /// A `LeaseTimeToLive` response without its header: `body`, followed by the lease's keys as field `field`.
    pub fn of_lease(body: Vec<u8>, field: u8, lease: i64) -> LargeResponse {
        let what = Deferred::LeasedKeys(LeasedKeys::new(field, lease));
        let gaps = vec![Gap { at: body.len(), what }];
        LargeResponse { bytes: body, gaps, ..LargeResponse::default() }
    }

    /// Encodes the whole response if it is small. Otherwise returns `None`.
    pub fn at_once(&mut self, reader: &Reader<'_>) -> Result<Option<Vec<u8>>, MvccError> {
        let len = self.measure(reader, KEYS_AT_ONCE_MAX)?;
        if len.is_none_or(|len| len > BYTES_AT_ONCE_MAX as u64) {
            return Ok(None);
        }
        let mut out = Vec::new();
        while !self.write(reader, u64::MAX, usize::MAX, &mut out)? {}
        Ok(Some(out))
    }

    /// Whether the next call of `measure` or `write` is several times slower than usual, because it sorts by value or
    /// evaluates a transaction's compares.
    pub fn is_laborious(&self) -> bool {
        match self.gaps.get(self.gap).map(|gap| &gap.what) {
            Some(Deferred::Keys(keys)) => keys.range.sorts_by_value(),
            _ => self.undecided.is_some(),
        }
    }

    /// About the memory that the response takes until its end, without that of sorting.
    pub(crate) fn memory_bytes(&self) -> usize {
        const RANGE_BYTES: usize = 3 * size_of::<Gap>() + size_of::<Keys>();
        let of_gap = |gap: &Gap| match &gap.what {
            Deferred::Keys(keys) => RANGE_BYTES + keys.range.key_bytes(),
            _ => 0,
        };
        let of_request = |(txn, _): &(TxnRequest, _)| {
            txn.encoded_len() + (txn.compare.len() + operations(txn).count()) * RANGE_BYTES
        };
        self.bytes.capacity()
            + self.gaps.iter().map(of_gap).sum::<usize>()
            + self.undecided.as_ref().map_or(0, of_request)
    }

    /// The memory of the keys that are being sorted or written in their order, and whether it may still grow.
    pub(crate) fn sort_memory(&self) -> (usize, bool) {
        let mut ranges = self.gaps.iter().skip(self.gap).filter_map(|gap| match &gap.what {
            Deferred::Keys(keys) => Some(&keys.range),
            _ => None,
        });
        ranges.next().map_or((0, false), LargeRange::sort_memory)
    }

    /// Does a dry run of the reads of the next `measure` or `write` call, to find the store pages that must first be
    /// loaded from disk. It covers up to `keys_max` keys and `bytes_max` bytes.
    pub fn try_slice(&self, reader: &Reader<'_>, keys_max: u64, bytes_max: usize) {
        let mut gaps = self.gaps.iter().skip(self.gap).map(|gap| &gap.what);
        if let Some(Deferred::Keys(keys)) =
            gaps.find(|what| !matches!(what, Deferred::Length { .. }))
        {
            keys.range.try_slice(&mut ResidencyProbe::of_slice(
                keys.reader(reader),
                keys_max,
                bytes_max,
            ));
        }
    }

    /// Continues computing the response's encoded length, over about `keys_max` more keys. Returns the length once it
    /// is known.
    pub fn measure(
        &mut self,
        reader: &Reader<'_>,
        keys_max: u64,
    ) -> Result<Option<u64>, MvccError> {
        if let Some((request, progress)) = &mut self.undecided {
            let mut steps = keys_max.max(1);
            let Some(succeeded) = reader.hold_from(&request.compare, progress, &mut steps)? else {
                return Ok(None);
            };
            // With an empty budget the ranges are deferred, and then measured in steps like any other.
            let mut builder = ResponseBuilder::new(Bounds { bytes: 0, keys: 0 });
            reader.read_branch(request, succeeded, &mut builder)?;
            (self.bytes, self.gaps) = (builder.bytes, builder.gaps);
            self.undecided = None;
        }
        let mut ranges = self.gaps.iter().filter(|gap| matches!(gap.what, Deferred::Keys(_)));
        let has_several_ranges = ranges.nth(1).is_some();
        while let Some(gap) = self.gaps.get_mut(self.gap) {
            match &mut gap.what {
                Deferred::Keys(keys) => {
                    let Some(measured) = keys.range.measure(&keys.reader(reader), keys_max)? else {
                        return Ok(None);
                    };
                    keys.measured = Some(measured);
                    // Keep the rows of only one sorted range at a time, or a transaction could multiply their memory.
                    if has_several_ranges {
                        keys.range.drop_sorted_rows();
                    }
                    self.gap += 1;
                    // Each range may use the whole `keys_max`, so the next one waits for the next call.
                    if self.gap < self.gaps.len() {
                        return Ok(None);
                    }
                }
                Deferred::LeasedKeys(keys) => {
                    if !keys.measure(reader, keys_max)? {
                        return Ok(None);
                    }
                    self.gap += 1;
                }
                Deferred::Length { .. } => self.gap += 1,
            }
        }
        // Rewind for the writing pass.
        self.gap = 0;
        Ok(Some(self.resolve_lengths()))
    }

    /// Computes the missing length prefixes of nested messages, and returns the total length of the response. A prefix
    /// is missing if its message has parts that were too large to encode at once. Call it after all those parts are
    /// measured.
    fn resolve_lengths(&mut self) -> u64 {
        // For each gap, the bytes that its content adds beyond the space reserved for it.
        let mut longer = vec![0; self.gaps.len()];
        // Go backwards, so that nested gaps are resolved before the message that contains them.
        for index in (0..self.gaps.len()).rev() {
            let gap = &mut self.gaps[index];
            longer[index] = match &mut gap.what {
                Deferred::Keys(keys) => keys.len(),
                Deferred::LeasedKeys(keys) => keys.len,
                Deferred::Length { end, gaps, len } => {
                    let inside = longer[index + 1..][..*gaps].iter().sum::<u64>();
                    *len = (*end - gap.at - 1) as u64 + inside;
                    varint_len(*len) as u64 - 1
                }
            };
        }
        self.bytes.len() as u64 + longer.iter().sum::<u64>()
    }

    /// Appends about `bytes_max` bytes of the response to `out`. Returns true at the end. Call it only after
    /// [`LargeResponse::measure`] has returned the length.
    pub fn write(
        &mut self,
        reader: &Reader<'_>,
        keys_max: u64,
        bytes_max: usize,
        out: &mut Vec<u8>,
    ) -> Result<bool, MvccError> {
        // At least one byte, so that every call makes progress.
        let end = out.len().saturating_add(bytes_max.max(1));
        while out.len() < end {
            let next = self.gaps.get(self.gap).map_or(self.bytes.len(), |gap| gap.at);
            let len = (next - self.position).min(end - out.len());
            out.extend_from_slice(&self.bytes[self.position..self.position + len]);
            self.position += len;
            if self.position < next {
                return Ok(false);
            }
            let Some(gap) = self.gaps.get_mut(self.gap) else { return Ok(true) };
            match &mut gap.what {
                Deferred::Length { len, .. } => {
                    put_varint(out, *len);
                    // Skip the byte that was reserved for the length.
                    self.position += 1;
                }
                Deferred::Keys(keys) => {
                    let budget = end.saturating_sub(out.len());
                    let is_over = keys.write(reader, keys_max, budget, out)?;
                    self.steps += std::mem::take(&mut keys.range.steps);
                    if !is_over {
                        return Ok(false);
                    }
                    keys.range.drop_sorted_rows();
                }
                Deferred::LeasedKeys(keys) => {
                    let budget = end.saturating_sub(out.len());
                    if !keys.write(reader, keys_max, budget, out)? {
                        return Ok(false);
                    }
                }
            }
            self.gap += 1;
        }
        Ok(self.gap == self.gaps.len() && self.position == self.bytes.len())
    }

    /// Returns the work that `write` has done since the last call, in units of about 100 ns. The number of bytes
    /// written would understate that work when values are small.
    pub fn take_steps(&mut self) -> u64 {
        std::mem::take(&mut self.steps)
    }

    /// Encodes the whole response in one call. Use it only for responses that are known to be small.
    pub fn whole(mut self, reader: &Reader<'_>) -> Result<Vec<u8>, MvccError> {
        while self.measure(reader, u64::MAX)?.is_none() {}
        let mut out = Vec::new();
        while !self.write(reader, u64::MAX, usize::MAX, &mut out)? {}
        Ok(out)
    }
}

impl Keys {
    fn reader<'a>(&self, pinned: &Reader<'a>) -> Reader<'a> {
        self.moment.map_or(*pinned, |moment| pinned.at(moment))
    }

    /// The number of bytes that these key-value pairs add to the response, including `more` and `count` if they follow.
    fn len(&self) -> u64 {
        let mut tail = Vec::new();
        self.put_tail(&mut tail);
        self.measured.map_or(0, |measured| measured.kvs_len) + tail.len() as u64
    }

    fn put_tail(&self, out: &mut Vec<u8>) {
        if let Some(Measured { outcome, .. }) = self.measured.filter(|_| self.has_tail) {
            put_int(out, MORE, i64::from(outcome.more));
            put_int(out, COUNT, outcome.count);
        }
    }

    fn write(
        &mut self,
        pinned: &Reader<'_>,
        keys_max: u64,
        bytes_max: usize,
        out: &mut Vec<u8>,
    ) -> Result<bool, MvccError> {
        let reader = self.reader(pinned);
        if !self.range.is_measured() {
            // The sorted order was dropped to save memory while the other ranges were measured, so sort again.
            self.range.measure(&reader, keys_max)?;
            self.range.steps += KEYS_AT_ONCE_MAX;
            return Ok(false);
        }
        let is_over = self.range.write(&reader, bytes_max, out)?;
        if is_over {
            self.put_tail(out);
        }
        Ok(is_over)
    }
}
