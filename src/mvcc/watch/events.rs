//! Events of some revisions, each encoded once for all watchers that get it.
//!
//! A revision can delete a million keys, and the values before may take more memory than there is. So beyond a bound the
//! values before are read when an event is sent, and a response that is too large for one piece becomes
//! [`LongEvents`](super::LongEvents).

use std::ops::Range;

use smallvec::SmallVec;

use crate::mvcc::changes::Change;
use crate::mvcc::error::MvccError;
use crate::mvcc::pieces::Stored;
use crate::mvcc::reader::Reader;
use crate::mvcc::revision::Revision;

/// The field of `WatchResponse` that holds events.
pub(super) const EVENTS_FIELD: u8 = 11;
/// A response for which more values have to be read than these is made in slices.
const READ_AT_ONCE_MAX: usize = 1_000;

/// Kept between uses for its buffers.
#[derive(Default)]
pub(super) struct Events {
    bytes: Vec<u8>,
    events: Vec<Encoded>,
    /// Index of the current change's event. `None` as long as no watcher gets it.
    current: Option<u32>,
}

struct Encoded {
    revision: Revision,
    plain: Range<usize>,
    with_prev: WithPrev,
}

/// An event together with the value before.
enum WithPrev {
    /// No watcher has wanted it so far.
    Unwanted,
    /// There is no value before.
    Same,
    There(Range<usize>),
    /// It is made when it is sent.
    Later,
}

/// Events of one response that are made when it is sent. `None` where the value before is compacted by then.
#[derive(Default)]
pub(super) struct Late {
    bytes: Vec<u8>,
    events: SmallVec<[Option<Range<usize>>; 4]>,
}

/// The events of a response, each a whole field.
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

    /// Moves on to the next change.
    pub fn next(&mut self) {
        self.current = None;
    }

    /// Returns the index of the event of `change`. The event is encoded for the first watcher that gets it, and once
    /// more for the first watcher that wants the previous value, unless there are `bytes_max` bytes already.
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
            let with_prev = if change.create {
                WithPrev::Same
            } else if self.bytes.len() >= bytes_max {
                WithPrev::Later
            } else {
                match reader.prev_kv(change)? {
                    Some(kv) => WithPrev::There(self.encode(change, Some(kv))?),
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

    /// The most bytes that the event takes in a response, as far as it is encoded.
    pub fn size(&self, event: u32) -> usize {
        self.field(event, true).len()
    }

    /// A whole field `events`, tag and length included, as far as it is encoded.
    fn field(&self, event: u32, prev_kv: bool) -> &[u8] {
        let event = &self.events[event as usize];
        match &event.with_prev {
            WithPrev::There(with_prev) if prev_kv => &self.bytes[with_prev.clone()],
            _ => &self.bytes[event.plain.clone()],
        }
    }

    /// Makes what is missing in a response. Returns its size, or `None` if it is larger than `bytes_max`.
    pub fn complete(
        &self,
        reader: Reader<'_>,
        events: impl Iterator<Item = u32>,
        prev_kv: bool,
        bytes_max: usize,
        late: &mut Late,
    ) -> Result<Option<usize>, MvccError> {
        late.bytes.clear();
        late.events.clear();
        let (mut bytes, mut records) = (0, None);
        for number in events {
            let event = &self.events[number as usize];
            if prev_kv && matches!(event.with_prev, WithPrev::Later) {
                if late.events.len() == READ_AT_ONCE_MAX {
                    return Ok(None);
                }
                let records = records.get_or_insert_with(|| reader.messages());
                let made = match records.change(event.revision)? {
                    Some(change) => {
                        let prev_kv = reader.prev_kv(&change)?;
                        if bytes + change.event_len(prev_kv) > bytes_max {
                            return Ok(None);
                        }
                        let start = late.bytes.len();
                        change.put_event(&mut late.bytes, EVENTS_FIELD, prev_kv)?;
                        Some(start..late.bytes.len())
                    }
                    None => None,
                };
                bytes += made.as_ref().map_or(event.plain.len(), |made| made.len());
                late.events.push(made);
            } else {
                bytes += self.field(number, prev_kv).len();
            }
            if bytes > bytes_max {
                return Ok(None);
            }
        }
        Ok(Some(bytes))
    }

    /// The fields of a response that is complete.
    pub fn fields<'e>(
        &'e self,
        events: impl Iterator<Item = u32>,
        prev_kv: bool,
        late: &'e Late,
    ) -> Fields<'e> {
        let mut made = late.events.iter();
        let field = |number: u32| {
            let event = &self.events[number as usize];
            let is_late = prev_kv && matches!(event.with_prev, WithPrev::Later);
            let made = if is_late { made.next().and_then(Option::as_ref) } else { None };
            made.map_or_else(|| self.field(number, prev_kv), |made| &late.bytes[made.clone()])
        };
        events.map(field).collect()
    }
}
