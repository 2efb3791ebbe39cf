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
//! The work is done in rounds. A round first scans changes and collects the obsolete versions, and then removes those in
//! revision order. Updates replace versions all over the history, so in the order of the scan each removal would read
//! and write a page of its own.
//!
//! A stored cursor marks the end of the last complete round. A new compaction moves it back to B if it is already beyond
//! B: an earlier scan differs from the new one only in the tombstones at B.
//!
//! All writes, including the cursor, go into the caller's store transactions. After a crash the round is repeated. That
//! is harmless: a change that is already gone had its own predecessor removed before.

use std::collections::BTreeSet;

use super::compression::Base;
use super::error::MvccError;
use super::keys::{CHUNKS, KEY, KeyBuf, META, REV, meta};
use super::record::{Record, Rest};
use super::revision::Revision;
use super::{Mvcc, Revisions, chunks};
use crate::mutants::{self, Mutant};
use crate::store::{Store, View};

/// Maximum number of obsolete versions that one round collects. They take about 50 MB of memory.
const ROUND_VERSIONS_MAX: usize = if cfg!(test) { 200 } else { 2_000_000 };
/// Number of changes that can be scanned in the time that one removal takes.
const SCANS_PER_REMOVAL: usize = 8;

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
        let round = &mut self.round;
        (round.start, round.next) = (round.start.min(former), round.next.min(former));
        self.compact = revision;
        store.put(META, meta::COMPACT_SCHEDULED, &revision.to_be_bytes(), false)?;
        store.put(META, meta::COMPACT_CURSOR, &round.start.to_bytes(), false)?;
        Ok(())
    }

    /// Does a dry run of the reads of the next `compact_step`, to find the store pages that must first be loaded from
    /// disk.
    pub fn try_compaction(&self, store: &Store, budget: usize) {
        let (view, round) = (store.view(), &self.round);
        let mut found = Round::at(round.next);
        if !round.is_removing {
            let scanned = found.scan(view, self.compact, budget.saturating_mul(SCANS_PER_REMOVAL));
            let is_full = round.obsolete.len() + found.obsolete.len() >= ROUND_VERSIONS_MAX;
            if scanned.is_err() || !(found.is_removing || is_full) {
                return;
            }
        }
        for version in round.obsolete.union(&found.obsolete).take(budget) {
            version.touch(view);
        }
    }

    /// Removes up to `budget` versions that the compact revision has made obsolete, or spends as much time on finding
    /// them.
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
        let round = &mut self.round;
        let mut left = budget;
        while left > 0 {
            if !round.is_removing {
                let count = left.saturating_mul(SCANS_PER_REMOVAL);
                left -= round.scan(store.view(), self.compact, count)?.div_ceil(SCANS_PER_REMOVAL);
            }
            while round.is_removing
                && left > 0
                && let Some(version) = round.obsolete.pop_first()
            {
                version.remove(store)?;
                self.counts.compacted += 1;
                left -= 1;
            }
            if !round.is_removing || !round.obsolete.is_empty() {
                continue;
            }
            let is_done = round.scanned_to == Some(self.compact);
            // The next compaction must see the tombstones at this revision again.
            *round = Round::at(if is_done { Revision::new(self.compact, 0) } else { round.next });
            store.put(META, meta::COMPACT_CURSOR, &round.start.to_bytes(), false)?;
            if is_done {
                self.removed = self.compact;
                store.put(META, meta::COMPACT_FINISHED, &self.removed.to_be_bytes(), false)?;
                return Ok(Progress::Done);
            }
        }
        Ok(Progress::More)
    }
}

/// One round of a compaction: a scan, and then the removal of what it has found.
#[derive(Debug)]
pub(super) struct Round {
    /// The first change of the scan. This is the stored cursor.
    start: Revision,
    /// The next change to scan.
    next: Revision,
    obsolete: BTreeSet<Obsolete>,
    is_removing: bool,
    /// The compact revision, if the scan has ended because it has reached that revision.
    scanned_to: Option<i64>,
}

impl Round {
    fn at(start: Revision) -> Round {
        let obsolete = BTreeSet::new();
        Round { start, next: start, obsolete, is_removing: false, scanned_to: None }
    }

    /// Scans up to `count` changes up to the compact revision `bound`, and collects the versions that they make
    /// obsolete. Returns the number of scanned changes.
    fn scan(&mut self, view: View<'_>, bound: i64, count: usize) -> Result<usize, MvccError> {
        let mut cursor = view.cursor(REV);
        cursor.read_ahead();
        let mut found = cursor.seek(&self.next.to_bytes())?;
        for scanned in 0..count {
            let revision = found
                .then(|| Revision::from_bytes(cursor.key()).ok_or_else(malformed))
                .transpose()?;
            let Some(revision) = revision.filter(|revision| revision.main <= bound) else {
                (self.is_removing, self.scanned_to) = (true, Some(bound));
                return Ok(scanned);
            };
            if self.obsolete.len() >= ROUND_VERSIONS_MAX {
                self.is_removing = true;
                return Ok(scanned);
            }
            let record = Record::decode(cursor.value()?).ok_or_else(malformed)?;
            // A difference is always made from the base of the previous version.
            let keeps_base = Base::of(&record).is_some_and(|base| base.revision() != revision);
            self.obsolete.extend(record.prev.map(|prev| Obsolete::new(prev, keeps_base)));
            // A watch that starts at the compact revision must still see a delete at that revision.
            if record.tombstone
                && (revision.main < bound || mutants::is_on(Mutant::CompactionTakesTombstone))
            {
                self.obsolete.insert(Obsolete::new(revision, false));
            }
            self.next = revision.next();
            found = cursor.next()?;
        }
        Ok(count)
    }
}

/// A version that a compaction has found and not yet removed. Versions are ordered by revision, whose two parts are
/// fields of their own to save the padding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Obsolete {
    main: i64,
    sub: u32,
    /// Whether the next version of the key uses the base of this one.
    keeps_base: bool,
}

impl Obsolete {
    fn new(Revision { main, sub }: Revision, keeps_base: bool) -> Obsolete {
        Obsolete { main, sub, keeps_base }
    }

    /// Removes the version from all trees. It may be gone already, after an earlier compaction or a repeated round.
    fn remove(self, store: &mut Store) -> Result<(), MvccError> {
        let (view, revision) = (store.view(), Revision::new(self.main, self.sub));
        let Some(record) = view.get(REV, &revision.to_bytes())? else { return Ok(()) };
        let record = Record::decode(record).ok_or_else(malformed)?;
        let mut key = KeyBuf::of(record.key().ok_or_else(malformed)?);
        if let Some(Rest::Chunked(chunked)) = record.rest {
            chunks::remove(store, CHUNKS, revision, chunked.chunks)?;
        } else if let Some(base) = Base::of(&record).filter(|_| !self.keeps_base) {
            // An imported history may begin with versions that no compaction visits. They still need the base.
            if base.revision() == revision || !view.contains(REV, &base.revision().to_bytes())? {
                base.remove(store)?;
            }
        }
        store.delete(REV, &revision.to_bytes())?;
        store.delete(KEY, key.version(revision))?;
        Ok(())
    }

    /// Reads the leaves that [`Obsolete::remove`] would change, but no overflow page of a chunk or a base.
    fn touch(self, view: View<'_>) {
        let revision = Revision::new(self.main, self.sub);
        let record = view.get(REV, &revision.to_bytes()).ok().flatten();
        let Some(record) = record.and_then(Record::decode) else { return };
        if let Some(Rest::Chunked(chunked)) = record.rest {
            chunks::touch_leaves(view, CHUNKS, revision, chunked.chunks);
        }
        Base::of(&record).filter(|_| !self.keeps_base).inspect(|base| base.touch_leaves(view));
        record.key().inspect(|key| _ = view.contains(KEY, KeyBuf::of(key).version(revision)));
    }
}

fn malformed() -> MvccError {
    MvccError::damaged("a record of a change is malformed")
}

/// Loads the compaction state from the store: the scheduled and finished compact revisions, and the revision at which
/// the removal of old versions resumes.
pub(super) fn load(store: &Store) -> Result<(Revisions, Round), MvccError> {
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
    Ok((Revisions { current, compact, removed }, Round::at(cursor)))
}
