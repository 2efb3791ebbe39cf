//! Watch responses that are too large to encode at once. Only the events' revisions are kept. The events are reread
//! from a read view in bounded steps: once to measure the response, and once to send it.

use super::events::EVENTS_FIELD;
use crate::mvcc::changes::Change;
use crate::mvcc::error::MvccError;
use crate::mvcc::reader::Reader;
use crate::mvcc::revision::Revision;
use crate::mvcc::stored::Stored;

/// The events of one oversized watch response, which are encoded incrementally.
pub struct LongEvents {
    changes: Vec<Revision>,
    prev_kv: bool,
    /// The index of the next event to measure or write. `len` is the total encoded length of the events measured so
    /// far.
    next: usize,
    len: u64,
}

impl LongEvents {
    pub(super) fn new(changes: impl Iterator<Item = Revision>, prev_kv: bool) -> LongEvents {
        LongEvents { changes: changes.collect(), prev_kv, next: 0, len: 0 }
    }

    /// Adds up the encoded lengths of up to `events_max` more events. Returns the total length in bytes after the last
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
            self.next = 0;
        }
        Ok(is_over.then_some(self.len))
    }

    /// Appends up to `events_max` more events, as complete fields of a `WatchResponse`. Stops before exceeding
    /// `bytes_max`, but always writes at least one. Returns true after the last event.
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

    /// Passes up to `events_max` more events to `take`, and stops early if `take` returns false. Returns true once no
    /// events are left.
    fn for_each(
        &mut self,
        reader: &Reader<'_>,
        events_max: usize,
        mut take: impl FnMut(&Change<'_>, Option<Stored<'_>>) -> Result<bool, MvccError>,
    ) -> Result<bool, MvccError> {
        let changes = reader.messages_ahead();
        for revision in self.changes.iter().skip(self.next).take(events_max) {
            let Some(change) = changes.change(*revision)? else {
                return Err(MvccError::damaged("a change of a pinned state has vanished"));
            };
            let prev_kv = if self.prev_kv { reader.prev_kv(&change)? } else { None };
            if !take(&change, prev_kv)? {
                break;
            }
            self.next += 1;
        }
        Ok(self.next == self.changes.len())
    }
}
