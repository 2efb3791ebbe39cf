//! Compaction: discarding old history.
//!
//! [`Mvcc::compact`] raises the compact revision immediately. [`Mvcc::compact_step`] then incrementally removes the
//! versions that no valid read can see, at a cost proportional to the changes between the old and the new compact
//! revision. Reads neither wait for the removal nor observe its progress.
//!
//! With B as the old compact revision and C as the new one, a scan over the changes from B to C removes:
//!
//! 1. The previous version of each changed key, because a read at C or later sees the newer version.
//! 2. Each tombstone below C, because a read at C or later finds no key either way. A tombstone exactly at C stays,
//!    like every key's last change at C, for a watch that starts there. The next compaction removes it, which is why
//!    the scan starts at B and not after it.
//!
//! The base of a compressed value (`compression.rs`) is removed with the last version that uses it.
//!
//! Changes below B were scanned before, and each is the newest version of its key up to B.
//!
//! A cursor records the scan's progress. A new compaction moves it back to B if it is already beyond B: an earlier scan
//! differs from the new one only in the tombstones at B.
//!
//! All writes, including the cursor, go into the caller's store transactions. After a crash the scan resumes from the
//! stored cursor, and repeating a part of it is harmless.

use super::compression::Base;
use super::error::MvccError;
use super::keys::{BASES, CHUNKS, KEY, KeyBuf, META, REV, meta};
use super::record::{Record, Rest};
use super::revision::Revision;
use super::{Mvcc, ResidencyProbe, Revisions, chunks};
use crate::mutants::{self, Mutant};
use crate::store::Store;

/// Maximum number of changes that a compaction scans before it deletes the obsolete versions found among them.
const BATCH: usize = 64;

/// Whether the compaction has more history to remove.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    More,
    Done,
}

impl Mvcc {
    /// Sets the compact revision to `revision`. [`Mvcc::compact_step`] removes the old versions later.
    ///
    /// Errors: [`MvccError::Compacted`] at or below the current compact revision (initially -1, so 0 is allowed once),
    /// and [`MvccError::FutureRevision`] above the current revision.
    pub fn compact(&mut self, store: &mut Store, revision: i64) -> Result<(), MvccError> {
        if revision <= self.compact {
            return Err(MvccError::Compacted);
        }
        if revision > self.current {
            return Err(MvccError::FutureRevision);
        }
        // An unfinished scan may have passed the tombstones at the old compact revision, which it had to keep.
        let former = Revision::new(self.compact.max(0), 0);
        self.compact_cursor = self.compact_cursor.min(former);
        self.compact = revision;
        store.put(META, meta::COMPACT_SCHEDULED, &revision.to_be_bytes(), false)?;
        store.put(META, meta::COMPACT_CURSOR, &self.compact_cursor.to_bytes(), false)?;
        Ok(())
    }

    /// Does a dry run of the reads of the next `compact_step`, to find the store pages that must first be loaded from
    /// disk.
    pub fn try_compaction(&self, store: &Store, budget: usize) {
        ResidencyProbe::new(self.reader(store.view()))
            .compaction(self.compact_cursor, budget as u64);
    }

    /// Scans up to `budget` changes, and removes the versions that the compact revision has made obsolete.
    pub fn compact_step(
        &mut self,
        store: &mut Store,
        budget: usize,
    ) -> Result<Progress, MvccError> {
        if self.removed == self.compact {
            return Ok(Progress::Done);
        }
        // Synced watchers must be offered these revisions before any of them is removed.
        if self.offered < self.compact {
            return Ok(Progress::More);
        }
        let mut garbage = Garbage::default();
        let mut left = budget;
        while left > 0 {
            let batch = left.min(BATCH);
            left -= batch;
            // Collect first and remove afterwards, because a cursor borrows the store.
            let more = garbage.collect(store, self.compact_cursor, self.compact, batch)?;
            self.counts.compacted += garbage.changes.len() as u64;
            garbage.remove(store)?;
            self.compact_cursor = garbage.cursor;
            if !more {
                self.removed = self.compact;
                // The next compaction must see the tombstones at this revision again.
                self.compact_cursor = Revision::new(self.compact, 0);
                store.put(META, meta::COMPACT_FINISHED, &self.removed.to_be_bytes(), false)?;
                break;
            }
        }
        store.put(META, meta::COMPACT_CURSOR, &self.compact_cursor.to_bytes(), false)?;
        Ok(if self.removed == self.compact { Progress::Done } else { Progress::More })
    }
}

/// The obsolete key versions that a compaction has found and not yet removed.
#[derive(Default)]
struct Garbage {
    /// Each version's revision, the end of its key in `keys`, and the base that its successor uses, if any.
    changes: Vec<(Revision, usize, Option<Base>)>,
    /// The user keys of the obsolete versions, concatenated.
    keys: Vec<u8>,
    cursor: Revision,
}

impl Garbage {
    /// Scans up to `count` changes starting at `from`, and records the key versions that they make obsolete. Returns
    /// false once no change is left up to the compact revision `bound`.
    fn collect(
        &mut self,
        store: &Store,
        from: Revision,
        bound: i64,
        count: usize,
    ) -> Result<bool, MvccError> {
        let mut cursor = store.view().cursor(REV);
        cursor.read_ahead();
        let mut found = cursor.seek(&from.to_bytes())?;
        self.cursor = from;
        for _ in 0..count {
            if !found {
                return Ok(false);
            }
            let malformed = || MvccError::damaged("a record of a change is malformed");
            let revision = Revision::from_bytes(cursor.key()).ok_or_else(malformed)?;
            if revision.main > bound {
                return Ok(false);
            }
            let record = Record::decode(cursor.value()?).ok_or_else(malformed)?;
            // A watch that starts at the compact revision must still see a delete at that revision.
            let vanishes = record.tombstone
                && (revision.main < bound || mutants::is_on(Mutant::CompactionTakesTombstone));
            if vanishes || record.prev.is_some() {
                self.keys.extend_from_slice(record.key().ok_or_else(malformed)?);
                self.changes
                    .extend(record.prev.map(|prev| (prev, self.keys.len(), Base::of(&record))));
                self.changes.extend(vanishes.then_some((revision, self.keys.len(), None)));
            }
            self.cursor = revision.next();
            found = cursor.next()?;
        }
        Ok(true)
    }

    fn remove(&mut self, store: &mut Store) -> Result<(), MvccError> {
        let mut start = 0;
        let mut key = KeyBuf::empty();
        let mut last_end = usize::MAX;
        for (revision, end, kept_base) in self.changes.drain(..) {
            // A tombstone and the version before it share one copy of the key.
            if end != last_end {
                key = KeyBuf::of(&self.keys[start..end]);
                (start, last_end) = (end, end);
            }
            // The change may be gone already, after an earlier compaction or a repeated part of the scan.
            if remove_record(store, revision, kept_base)? {
                store.delete(KEY, key.version(revision))?;
            }
        }
        self.keys.clear();
        Ok(())
    }
}

/// Removes the record at `revision` with its chunks, and with its base unless that is `kept_base`. Returns false if the
/// record does not exist.
fn remove_record(
    store: &mut Store,
    revision: Revision,
    kept_base: Option<Base>,
) -> Result<bool, MvccError> {
    let view = store.view();
    let record_at =
        |at: Revision| view.get(REV, &at.to_bytes()).map(|it| it.and_then(Record::decode));
    // In a store with only whole records, the extra lookup is not needed.
    if view.entries(CHUNKS) + view.entries(BASES) > 0
        && let Some(record) = record_at(revision)?
    {
        if let Some(Rest::Chunked(chunked)) = record.rest {
            chunks::remove(store, CHUNKS, revision, chunked.chunks)?;
        } else if let Some(base) = Base::of(&record).filter(|base| Some(*base) != kept_base) {
            // An imported history may begin with versions that no compaction visits. They still need the base.
            if base.revision() == revision || record_at(base.revision())?.is_none() {
                base.remove(store)?;
            }
        }
    }
    Ok(store.delete(REV, &revision.to_bytes())?)
}

/// Loads the compaction state from the store: the scheduled and finished compact revisions, and the revision at which
/// the removal of old versions resumes.
pub(super) fn load(store: &Store) -> Result<(Revisions, Revision), MvccError> {
    let number = |name| -> Result<Option<i64>, MvccError> {
        let Some(bytes) = store.view().get(META, name)? else { return Ok(None) };
        let bytes = bytes.try_into().map_err(|_| MvccError::damaged("a revision in META"))?;
        Ok(Some(i64::from_be_bytes(bytes)))
    };
    let compact = number(meta::COMPACT_SCHEDULED)?.unwrap_or(-1);
    let removed = number(meta::COMPACT_FINISHED)?.unwrap_or(-1);
    let cursor = match store.view().get(META, meta::COMPACT_CURSOR)? {
        None => Revision::default(),
        Some(bytes) => Revision::from_bytes(bytes)
            .ok_or_else(|| MvccError::damaged("the cursor of the compaction"))?,
    };
    // ringd keeps the change at the compact revision, but an imported history may lack it.
    let current = compact.max(1);
    Ok((Revisions { current, compact, removed }, cursor))
}
