//! Iterates over the history in revision order. Watches read their events this way.

use super::error::MvccError;
use super::keys::REV;
use super::reader::Reader;
use super::record::{Record, deleted_len, put_deleted};
use super::revision::Revision;
use super::stored::Stored;
use super::wire::{delimited_len, put_int, put_varint, tag_bytes};
use crate::store::{Cursor, View};

/// Field number of `type` in `mvccpb.Event`. The next constants are the message's other field numbers, and the value of
/// the event type `DELETE`.
const EVENT_TYPE: u8 = 1;
const EVENT_KV: u8 = 2;
const EVENT_PREV_KV: u8 = 3;
const EVENT_DELETE: i64 = 1;

/// One put or delete of a key, as recorded in the MVCC history.
#[derive(Clone, Copy)]
pub struct Change<'a> {
    pub revision: Revision,
    pub delete: bool,
    /// Whether this put created the key.
    pub create: bool,
    pub key: &'a [u8],
    /// The encoded `mvccpb.KeyValue`. For a delete, it contains only the key.
    pub kv: Stored<'a>,
    /// The previous change of this key, which may be a delete and may have been compacted.
    pub prev: Option<Revision>,
}

impl<'a> Change<'a> {
    pub(super) fn of(
        view: View<'a>,
        revision: Revision,
        record: Record<'a>,
    ) -> Result<Change<'a>, MvccError> {
        let key = record.key().ok_or_else(malformed)?;
        let Record { tombstone: delete, create, prev, .. } = record;
        let kv = Stored::new(view, revision, &record).in_order();
        Ok(Change { revision, delete, create, key, kv, prev })
    }

    /// Number of bytes that [`Change::put_event`] appends.
    pub fn event_len(&self, prev_kv: Option<Stored<'_>>) -> usize {
        delimited_len(self.content_len(prev_kv))
    }

    fn content_len(&self, prev_kv: Option<Stored<'_>>) -> usize {
        let (kind, kv) = match self.delete {
            // An event's `type` takes two bytes for a delete. proto3 omits it for a put, which is 0.
            true => (2, deleted_len(self.kv.head, self.revision.main)),
            false => (0, self.kv.encoded_len()),
        };
        kind + delimited_len(kv) + prev_kv.map_or(0, |kv| delimited_len(kv.encoded_len()))
    }

    /// Appends the `mvccpb.Event` of this change, as message field `field`. `prev_kv` is an
    /// encoded `mvccpb.KeyValue`.
    pub fn put_event(
        &self,
        out: &mut Vec<u8>,
        field: u8,
        prev_kv: Option<Stored<'_>>,
    ) -> Result<(), MvccError> {
        out.push(tag_bytes(field));
        put_varint(out, self.content_len(prev_kv) as u64);
        put_int(out, EVENT_TYPE, if self.delete { EVENT_DELETE } else { 0 });
        if self.delete {
            put_deleted(out, EVENT_KV, self.kv.head, self.revision.main);
        } else {
            self.kv.put(out, EVENT_KV)?;
        }
        prev_kv.map_or(Ok(()), |prev_kv| prev_kv.put(out, EVENT_PREV_KV))
    }
}

impl<'a> Reader<'a> {
    /// Iterates over the changes from `from` to the newest. Below the compact revision, it yields only the changes that
    /// compaction has not removed.
    pub fn changes(&self, from: Revision) -> Changes<'a> {
        // A watcher's position outlasts a read, so a damaged revision must not move it. Chunks and bases may be trusted.
        let mut cursor = self.view.verifying().cursor(REV);
        cursor.read_ahead();
        Changes { view: self.view, cursor, from: Some(from) }
    }

    /// The `prev_kv` of the event for `change`: the key's value at the previous revision. `None` if the key did not
    /// exist then, or if that revision is compacted.
    pub fn prev_kv(&self, change: &Change<'_>) -> Result<Option<Stored<'a>>, MvccError> {
        // etcd reads `prev_kv` at the revision before the event, and omits it if that is compacted. The record may
        // still exist here, but the result must not depend on how far the removal has got.
        if change.create || change.revision.main - 1 < self.revisions.compact {
            return Ok(None);
        }
        let mut prev = change.prev;
        while let Some(revision) = prev {
            let Some(record) = self.record(revision)? else { return Ok(None) };
            if revision.main < change.revision.main {
                return Ok((!record.tombstone).then(|| Stored::new(self.view, revision, &record)));
            }
            // Skip an earlier change of the key in the same transaction.
            prev = record.prev;
        }
        Ok(None)
    }
}

/// An iterator over changes. To resume it later, start a new one after the last revision that it returned.
pub struct Changes<'a> {
    view: View<'a>,
    cursor: Cursor<'a>,
    /// The revision that the first call of `next` seeks to. `None` after that call.
    from: Option<Revision>,
}

impl<'a> Changes<'a> {
    #[expect(clippy::should_implement_trait, reason = "a step can fail")]
    pub fn next(&mut self) -> Result<Option<Change<'a>>, MvccError> {
        let found = match self.from.take() {
            Some(from) => self.cursor.seek(&from.to_bytes())?,
            None => self.cursor.next()?,
        };
        if !found {
            return Ok(None);
        }
        let revision = Revision::from_bytes(self.cursor.key()).ok_or_else(malformed)?;
        let record = Record::decode(self.cursor.value()?).ok_or_else(malformed)?;
        Change::of(self.view, revision, record).map(Some)
    }
}

fn malformed() -> MvccError {
    MvccError::damaged("a record of a change is malformed")
}
