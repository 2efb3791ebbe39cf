//! A buffer of watch events, each encoded once for all watchers that receive it.
//!
//! One revision can delete a million keys, and their previous values may not fit in memory. So beyond a size limit,
//! `prev_kv` is read only when the event is sent, and an oversized response becomes [`LongEvents`](super::LongEvents).
//! Beyond a second limit, a watcher with many events keeps only their [`Bounds`].

use std::ops::Range;

use smallvec::SmallVec;

use super::Limits;
use crate::mvcc::changes::Change;
use crate::mvcc::error::MvccError;
use crate::mvcc::reader::Reader;
use crate::mvcc::revision::Revision;
use crate::mvcc::stored::Stored;

/// Field number of `events` in `WatchResponse`.
pub(super) const EVENTS_FIELD: u8 = 11;
/// Maximum number of `prev_kv` values that are read from the store to encode a watch response in one call. A response
/// that needs more is encoded in several steps.
const READ_AT_ONCE_MAX: usize = 1_000;

/// A full buffer still takes this many events of this size for each watcher, because a streamed response blocks its stream.
const FEW_EVENTS: usize = if cfg!(test) { 2 } else { 16 };
const SMALL_EVENT_BYTES: usize = 4 << 10;

/// The first and the last change of a watcher whose events are not buffered, and their number.
#[derive(Clone, Copy)]
pub(super) struct Bounds {
    pub first: Revision,
    pub last: Revision,
    pub count: u64,
}

impl Bounds {
    pub fn extend(&mut self, change: &Change<'_>) {
        (self.last, self.count) = (change.revision, self.count + 1);
    }
}

/// A buffer of watch events, each encoded once for all watchers that receive it. The buffer is cleared and reused to
/// avoid allocations.
#[derive(Default)]
pub(super) struct Events {
    bytes: Vec<u8>,
    events: Vec<Encoded>,
    /// The index in `events` of the event for the put or delete that is currently being processed. `None` until the
    /// first watcher of that key is found, which causes the event to be encoded.
    current: Option<u32>,
}

struct Encoded {
    revision: Revision,
    plain: Range<usize>,
    with_prev: WithPrev,
}

/// Whether the variant of a watch event that includes `prev_kv` has been encoded, and if not, why.
enum WithPrev {
    /// No watcher has asked for `prev_kv` yet.
    Unwanted,
    /// The key has no previous value, so the event is the same with and without `prev_kv`.
    Same,
    Encoded(Range<usize>),
    /// The event buffer was full, so `prev_kv` is read and encoded only when the event is sent.
    Deferred,
}

/// Holds the events of one watch response whose `prev_kv` is read only just before sending, to save memory. `bytes`
/// holds the encoded events. `events` holds each event's byte range, or `None` if its change was compacted meanwhile.
#[derive(Default)]
pub(super) struct DeferredEvents {
    bytes: Vec<u8>,
    events: SmallVec<[Option<Range<usize>>; 4]>,
}

/// The events of one watch response, each encoded as a complete protobuf field with tag and length.
pub(super) type Fields<'e> = SmallVec<[&'e [u8]; 8]>;

impl Events {
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.events.clear();
        self.current = None;
    }

    pub fn bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Whether the buffer takes only a few small events of each watcher from now on. `pairs` counts its events once for each
    /// of their watchers.
    pub fn is_full(&self, pairs: usize, limits: &Limits) -> bool {
        self.bytes.len() + size_of_val(&self.events[..]) >= limits.buffer_bytes
            || pairs >= limits.pairs / 4
    }

    /// If the full buffer must not take `change` for a watcher that has the `buffered` events, returns their bounds.
    pub fn overflow(&self, buffered: &[u32], change: &Change<'_>) -> Option<Bounds> {
        let first = buffered.first().map_or(change.revision, |it| self.change(*it));
        (buffered.len() >= FEW_EVENTS || change.event_len(None) > SMALL_EVENT_BYTES)
            .then_some(Bounds { first, last: change.revision, count: buffered.len() as u64 + 1 })
    }

    /// Starts a new event: the following calls of `add` are for the next put or delete.
    pub fn next(&mut self) {
        self.current = None;
    }

    /// Returns the index of the event for `change`, and encodes it on first use. The variant with `prev_kv` is also
    /// encoded on first use, unless the buffer already holds `bytes_max` bytes.
    pub fn add(
        &mut self,
        reader: Reader<'_>,
        change: &Change<'_>,
        prev_kv: bool,
        bytes_max: usize,
    ) -> Result<u32, MvccError> {
        let index = match self.current {
            Some(index) => index,
            None => {
                let plain = self.encode(change, None)?;
                let revision = change.revision;
                self.events.push(Encoded { revision, plain, with_prev: WithPrev::Unwanted });
                *self.current.insert(self.events.len() as u32 - 1)
            }
        };
        if prev_kv && matches!(self.events[index as usize].with_prev, WithPrev::Unwanted) {
            // A new key has no previous value, so there is nothing to look up or defer.
            let with_prev = if change.create {
                WithPrev::Same
            } else if self.bytes.len() >= bytes_max {
                WithPrev::Deferred
            } else {
                match reader.prev_kv(change)? {
                    Some(kv) => WithPrev::Encoded(self.encode(change, Some(kv))?),
                    None => WithPrev::Same,
                }
            };
            self.events[index as usize].with_prev = with_prev;
        }
        Ok(index)
    }

    fn encode(
        &mut self,
        change: &Change<'_>,
        prev_kv: Option<Stored<'_>>,
    ) -> Result<Range<usize>, MvccError> {
        let start = self.bytes.len();
        change.put_event(&mut self.bytes, EVENTS_FIELD, prev_kv)?;
        Ok(start..self.bytes.len())
    }

    pub fn revision(&self, event: u32) -> i64 {
        self.events[event as usize].revision.main
    }

    pub fn change(&self, event: u32) -> Revision {
        self.events[event as usize].revision
    }

    /// Size in bytes of an encoded event, including its `prev_kv` if that has been encoded.
    pub fn size(&self, event: u32) -> usize {
        self.field(event, true).len()
    }

    /// The event as a complete `events` field, with tag and length. Includes `prev_kv` only if that is already encoded.
    fn field(&self, event: u32, prev_kv: bool) -> &[u8] {
        let event = &self.events[event as usize];
        match &event.with_prev {
            WithPrev::Encoded(with_prev) if prev_kv => &self.bytes[with_prev.clone()],
            _ => &self.bytes[event.plain.clone()],
        }
    }

    /// Prepares one watch response for sending. If the watcher wants `prev_kv`, events that were buffered without it
    /// are encoded again with it, into the buffer `deferred`. Returns the response's size in bytes, or `None` if the
    /// response is too large to encode at once.
    pub fn complete(
        &self,
        reader: Reader<'_>,
        events: impl Iterator<Item = u32>,
        prev_kv: bool,
        bytes_max: usize,
        deferred: &mut DeferredEvents,
    ) -> Result<Option<usize>, MvccError> {
        deferred.bytes.clear();
        deferred.events.clear();
        let (mut bytes, mut records) = (0, None);
        for number in events {
            let event = &self.events[number as usize];
            if prev_kv && matches!(event.with_prev, WithPrev::Deferred) {
                if deferred.events.len() == READ_AT_ONCE_MAX {
                    return Ok(None);
                }
                let records = records.get_or_insert_with(|| reader.messages());
                let made = match records.change(event.revision)? {
                    Some(change) => {
                        let prev_kv = reader.prev_kv(&change)?;
                        // Check before encoding, so that an oversized response is not built only to be dropped.
                        if bytes + change.event_len(prev_kv) > bytes_max {
                            return Ok(None);
                        }
                        let start = deferred.bytes.len();
                        change.put_event(&mut deferred.bytes, EVENTS_FIELD, prev_kv)?;
                        Some(start..deferred.bytes.len())
                    }
                    None => None,
                };
                bytes += made.as_ref().map_or(event.plain.len(), |made| made.len());
                deferred.events.push(made);
            } else {
                bytes += self.field(number, prev_kv).len();
            }
            if bytes > bytes_max {
                return Ok(None);
            }
        }
        Ok(Some(bytes))
    }

    /// Returns the encoded events of one watch response, each as a protobuf field. Call [`Events::complete`] first,
    /// with the same events. That call reads any missing `prev_kv` values, and encodes their events into the buffer
    /// `deferred`.
    pub fn fields<'e>(
        &'e self,
        events: impl Iterator<Item = u32>,
        prev_kv: bool,
        deferred: &'e DeferredEvents,
    ) -> Fields<'e> {
        // `complete` visited the same events in the same order, so the deferred encodings line up.
        let mut made = deferred.events.iter();
        let field = |number: u32| {
            let event = &self.events[number as usize];
            let is_late = prev_kv && matches!(event.with_prev, WithPrev::Deferred);
            let made = if is_late { made.next().and_then(Option::as_ref) } else { None };
            made.map_or_else(|| self.field(number, prev_kv), |made| &deferred.bytes[made.clone()])
        };
        events.map(field).collect()
    }
}
