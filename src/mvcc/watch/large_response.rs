//! Watch responses that are too large to encode at once. Only their bounds are kept. The events are reread from a read
//! view in bounded steps: once to measure the response, and once to send it.

use super::events::{Bounds, EVENTS_FIELD};
use super::{KeyRange, Sink, WatchHub, WatcherSlot};
use crate::mvcc::changes::Change;
use crate::mvcc::error::MvccError;
use crate::mvcc::reader::Reader;
use crate::mvcc::revision::Revision;
use crate::mvcc::stored::Stored;

/// The events of one oversized watch response, which are encoded incrementally.
pub struct LongEvents {
    bounds: Bounds,
    range: KeyRange,
    no_put: bool,
    no_delete: bool,
    prev_kv: bool,
    /// The next change to measure or write. `len` is the total encoded length of the events measured so far.
    next: Revision,
    len: u64,
    /// The number of events that this pass has measured or written.
    count: u64,
}

impl<S: Copy> WatchHub<S> {
    /// Sends the watcher in `slot` its events within `bounds` as a streamed response. Its stream must be ready. It has then
    /// received all events up to `revision`.
    pub(super) fn send_long(
        &mut self,
        slot: WatcherSlot,
        bounds: Bounds,
        (revision, is_late): (i64, bool),
        sink: &mut dyn Sink<S>,
    ) {
        let it = &mut self.watchers[slot.index as usize];
        (it.next, it.active) = (revision + 1, true);
        self.events_total += bounds.count;
        let events = LongEvents {
            bounds,
            next: bounds.first,
            range: self.groups.get(it.group).range.clone(),
            no_put: it.no_put,
            no_delete: it.no_delete,
            prev_kv: it.prev_kv,
            len: 0,
            count: 0,
        };
        sink.long_events(it.recipient(slot), revision, is_late, events);
    }
}

impl LongEvents {
    pub(crate) fn first_revision(&self) -> i64 {
        self.bounds.first.main
    }

    /// Adds up the encoded lengths of the events among `events_max` more changes. Returns the total length in bytes after the last
    /// event.
    pub fn measure(
        &mut self,
        reader: &Reader<'_>,
        events_max: usize,
    ) -> Result<Option<u64>, MvccError> {
        let mut len = 0;
        let is_over = self.for_each(reader, events_max, |change, prev_kv| {
            len += change.event_len(prev_kv) as u64;
            Ok(true)
        })?;
        self.len += len;
        // Rewind for the writing pass.
        if is_over {
            (self.next, self.count) = (self.bounds.first, 0);
        }
        Ok(is_over.then_some(self.len))
    }

    /// Appends the events among `events_max` more changes, as complete fields of a `WatchResponse`. Stops before exceeding
    /// `bytes_max`, except with the first event. Returns true after the last change.
    pub fn write(
        &mut self,
        reader: &Reader<'_>,
        events_max: usize,
        bytes_max: usize,
        out: &mut Vec<u8>,
    ) -> Result<bool, MvccError> {
        let start = out.len();
        self.for_each(reader, events_max, |change, prev_kv| {
            let written = out.len() - start;
            let fits = written == 0 || written + change.event_len(prev_kv) <= bytes_max;
            if fits {
                change.put_event(out, EVENTS_FIELD, prev_kv)?;
            }
            Ok(fits)
        })
    }

    /// Passes the events among `events_max` more changes to `take`, and stops early if `take` returns false. Returns true once no
    /// events are left.
    fn for_each(
        &mut self,
        reader: &Reader<'_>,
        events_max: usize,
        mut take: impl FnMut(&Change<'_>, Option<Stored<'_>>) -> Result<bool, MvccError>,
    ) -> Result<bool, MvccError> {
        let (mut changes, mut left) = (reader.changes(self.next), events_max);
        while let Some(change) = changes.next()?.filter(|it| it.revision <= self.bounds.last) {
            self.next = change.revision;
            let Some(rest) = left.checked_sub(1) else { return Ok(false) };
            left = rest;
            let is_filtered = if change.delete { self.no_delete } else { self.no_put };
            if !is_filtered && self.range.contains(change.key) {
                let prev_kv = if self.prev_kv { reader.prev_kv(&change)? } else { None };
                if !take(&change, prev_kv)? {
                    return Ok(false);
                }
                self.count += 1;
            }
        }
        if self.count < self.bounds.count {
            return Err(MvccError::damaged("a change of a pinned state has vanished"));
        }
        Ok(true)
    }
}
