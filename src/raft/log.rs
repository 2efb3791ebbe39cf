//! The in-memory Raft log: the entries after a start position, and the indexes that track their progress.
//!
//! ```text
//!   start              applied   released   commit              last
//!     |------------------|----------|---------|-------------------|
//!     :  compacted         returned for applying
//!     |------------------------------------|---------|------------|
//!                                      persisted   handed
//!                                       durable    returned for persisting
//! ```
//!
//! Invariants: `applied <= released <= commit <= last`; `persisted <= handed <= last`; indexes are contiguous; terms
//! never decrease. Entries up to `commit` never change.
//!
//! `persisted` refers to the entries that are in memory now. When a suffix is replaced, `persisted`, `handed` and the
//! batches still being written are cut back to the kept prefix. So the completion of an old write never makes a new
//! entry at the same index look durable (the ABA problem).
//!
//! Compacted entries are no longer in memory, but the caller may still have them on disk (`compacted_terms.rs`).
//!
//! This module deliberately knows nothing of roles, members or messages.

use std::collections::VecDeque;

use super::compacted_terms::Past;
use super::error::RestoreError;
use super::types::{Entry, EntryKind, LogIndex, LogPosition, Term, Token};

pub(super) struct Log {
    /// The index and term of the last entry that was dropped from memory by compaction. `entries` begins directly after
    /// it.
    start: LogPosition,
    past: Past,
    entries: VecDeque<Entry>,
    bytes: usize,
    commit: LogIndex,
    applied: LogIndex,
    released: LogIndex,
    handed: LogIndex,
    persisted: LogIndex,
    batches: VecDeque<Batch>,
    /// The entries that the last truncation or snapshot has dropped before they were known to be committed.
    pub(super) dropped: Vec<Entry>,
}

/// A disk write of log entries that has not completed yet. `token` identifies the write. Once the caller reports it as
/// complete, all entries up to `last` are durable.
struct Batch {
    token: Token,
    last: LogIndex,
}

impl Log {
    /// Builds the log from entries read from disk, so all of them count as durable.
    pub(super) fn restore(
        start: LogPosition,
        entries: Vec<Entry>,
        commit: LogIndex,
        applied: LogIndex,
        term: Term,
    ) -> Result<Log, RestoreError> {
        let mut before = start;
        if start.term > term {
            return Err(RestoreError::TermOrder { index: start.index, term: start.term });
        }
        for entry in &entries {
            if entry.index != before.index.next() {
                let (expected, found) = (before.index.next(), entry.index);
                return Err(RestoreError::Gap { expected, found });
            }
            if entry.term < before.term || entry.term > term {
                return Err(RestoreError::TermOrder { index: entry.index, term: entry.term });
            }
            before = entry.position();
        }

        let last = before.index;
        if applied < start.index || applied > last {
            return Err(RestoreError::AppliedOutsideLog { applied, start: start.index, last });
        }
        if commit > last {
            return Err(RestoreError::CommitBeyondLog { commit, last });
        }
        Ok(Log {
            start,
            past: Past::new(start),
            bytes: entries.iter().map(Entry::size_bytes).sum(),
            entries: entries.into(),
            // Applied entries are committed, even if the saved commit index is older.
            commit: commit.max(applied),
            applied,
            released: applied,
            handed: last,
            persisted: last,
            batches: VecDeque::new(),
            dropped: Vec::new(),
        })
    }

    pub(super) fn start(&self) -> LogPosition {
        self.start
    }

    pub(super) fn commit(&self) -> LogIndex {
        self.commit
    }

    pub(super) fn applied(&self) -> LogIndex {
        self.applied
    }

    pub(super) fn persisted(&self) -> LogIndex {
        self.persisted
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn last(&self) -> LogPosition {
        self.entries.back().map_or(self.start, Entry::position)
    }

    pub(super) fn committed(&self) -> LogPosition {
        let term = self.term(self.commit).expect("the commit index is in the log or its start");
        LogPosition { index: self.commit, term }
    }

    /// The term of the entry at `index`, or `None` if it is compacted or beyond the end of the log.
    pub(super) fn term(&self, index: LogIndex) -> Option<Term> {
        if index == self.start.index {
            return Some(self.start.term);
        }
        self.entry(index).map(|entry| entry.term)
    }

    /// The term of the entry at `index`. Covers the entries in memory, and compacted entries that the caller can still
    /// read from disk.
    pub(super) fn term_in_past(&self, index: LogIndex) -> Option<Term> {
        if index < self.start.index { self.past.term(index) } else { self.term(index) }
    }

    /// The index after which the entries that have left memory can be read back from disk.
    pub(super) fn past_index(&self) -> LogIndex {
        self.past.first().min(self.start.index)
    }

    /// Records that entries up to `index` can no longer be read back from disk.
    pub(super) fn forget_past(&mut self, index: LogIndex) {
        self.past.forget(index.min(self.start.index));
    }

    pub(super) fn holds(&self, position: LogPosition) -> bool {
        self.term(position.index) == Some(position.term)
    }

    /// Whether a candidate whose log ends at `other` is at least as up to date as this log (paper, section 5.4.1).
    pub(super) fn is_up_to_date(&self, other: LogPosition) -> bool {
        let last = self.last();
        (other.term, other.index) >= (last.term, last.index)
    }

    pub(super) fn entry(&self, index: LogIndex) -> Option<&Entry> {
        let offset = index.0.checked_sub(self.start.index.0 + 1)?;
        self.entries.get(usize::try_from(offset).ok()?)
    }

    /// The entries `first..=last`, which must be in memory.
    pub(super) fn range(&self, first: LogIndex, last: LogIndex) -> impl Iterator<Item = &Entry> {
        let from = (first.0 - self.start.index.0 - 1) as usize;
        // An empty range has `last < first`, and `VecDeque::range` panics on reversed bounds.
        let to = ((last.0 - self.start.index.0) as usize).max(from);
        self.entries.range(from..to)
    }

    /// Copies entries from the start of `first..=last` until their total size would exceed `bytes_max`. Returns at
    /// least one entry unless the range is empty.
    pub(super) fn page(&self, first: LogIndex, last: LogIndex, bytes_max: usize) -> Vec<Entry> {
        let mut bytes = 0;
        let within = |entry: &&Entry| {
            // An entry above the limit must still get through, or replication and applying would stall.
            let fits = bytes == 0 || bytes + entry.size_bytes() <= bytes_max;
            bytes += entry.size_bytes();
            fits
        };
        self.range(first, last).take_while(within).cloned().collect()
    }

    /// Finds the last entry that this log may have in common with another member's log. `position` is an entry in the
    /// other log. The result is the last local entry whose index and term are both no greater than those of `position`.
    /// Terms never decrease along a log, so a binary search finds it.
    pub(super) fn last_possible_match(&self, position: LogPosition) -> LogPosition {
        if position.index <= self.start.index {
            // Compacted entries cannot be ruled out. Only a leader gets here, and it uses only the index.
            return LogPosition { index: position.index, term: Term(0) };
        }
        let index = position.index.min(self.last().index);
        let count = (index.0 - self.start.index.0) as usize;
        let mut low = 0;
        let mut high = count;
        while low < high {
            let middle = low + (high - low) / 2;
            if self.entries.get(middle).is_some_and(|entry| entry.term <= position.term) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        match low.checked_sub(1).and_then(|offset| self.entries.get(offset)) {
            Some(entry) => entry.position(),
            None => self.start,
        }
    }

    pub(super) fn push(&mut self, entry: Entry) {
        let last = self.last();
        assert_eq!(entry.index, last.index.next(), "a gap in the log after {last:?}");
        assert!(entry.term >= last.term, "a term decreases after {last:?}");
        self.bytes += entry.size_bytes();
        self.entries.push_back(entry);
    }

    /// Drops all entries after index `keep`. Panics if that would drop a committed entry.
    pub(super) fn truncate(&mut self, keep: LogIndex) {
        assert!(keep >= self.commit, "cutting committed entries: {keep} < {}", self.commit);
        let kept = (keep.0 - self.start.index.0) as usize;
        self.bytes -= self.entries.range(kept..).map(Entry::size_bytes).sum::<usize>();
        self.dropped = self.entries.drain(kept..).collect();
        self.cut_persistence(keep);
    }

    fn cut_persistence(&mut self, keep: LogIndex) {
        self.handed = self.handed.min(keep);
        self.persisted = self.persisted.min(keep);
        for batch in &mut self.batches {
            batch.last = batch.last.min(keep);
        }
    }

    /// Replaces all entries with a snapshot at `position`. The snapshot is not durable yet.
    pub(super) fn reset_to_snapshot(&mut self, position: LogPosition) {
        assert!(position.index > self.commit, "a snapshot of {position:?} behind the commit index");
        // The durable entries after the commit index may differ from those in the snapshot. `persisted` reaches
        // `position` only when the snapshot's own write completes.
        self.cut_persistence(self.commit);
        self.dropped = self.entries.drain(..).filter(|entry| entry.index > self.commit).collect();
        self.bytes = 0;
        self.start = position;
        self.past = Past::new(position);
        self.commit = position.index;
        self.released = position.index;
        self.handed = position.index;
    }

    /// Records that the snapshot received from the leader has been installed, so all entries that it covers count as
    /// applied.
    pub(super) fn snapshot_persisted(&mut self) {
        self.applied = self.applied.max(self.start.index);
    }

    /// Whether the log's starting point is durable. False only while a snapshot from the leader has replaced the log
    /// and is not yet on disk.
    pub(super) fn is_start_persisted(&self) -> bool {
        self.persisted >= self.start.index
    }

    /// Raises the commit index to `index`. Returns the total size in bytes of the newly committed entries.
    pub(super) fn commit_to(&mut self, index: LogIndex) -> usize {
        if index <= self.commit {
            return 0;
        }
        assert!(index <= self.last().index, "commit index {index} beyond {:?}", self.last());
        let bytes = self.range(self.commit.next(), index).map(Entry::size_bytes).sum();
        self.commit = index;
        bytes
    }

    pub(super) fn uncommitted_bytes(&self) -> usize {
        self.range(self.commit.next(), self.last().index).map(Entry::size_bytes).sum()
    }

    /// Returns the entries that the caller has not yet been asked to write to disk, and records them as a pending write
    /// identified by `token`.
    pub(super) fn hand_out(&mut self, token: Token) -> Vec<Entry> {
        let last = self.last().index;
        let entries = self.range(self.handed.next(), last).cloned().collect();
        self.handed = last;
        self.batches.push_back(Batch { token, last });
        entries
    }

    pub(super) fn has_unhanded(&self) -> bool {
        self.handed < self.last().index
    }

    /// Records that the disk write identified by `token`, and all earlier writes, have completed. Their entries now
    /// count as durable.
    pub(super) fn persist(&mut self, token: Token) {
        while let Some(batch) = self.batches.pop_front_if(|batch| batch.token <= token) {
            // A batch that a truncation has cut back must not lower `persisted`.
            self.persisted = self.persisted.max(batch.last);
        }
    }

    /// The highest index that may be given to the caller for applying. The entry must be committed and, unless
    /// `unpersisted_too` is set, durable on this member.
    fn releasable(&self, unpersisted_too: bool) -> LogIndex {
        if !self.is_start_persisted() {
            // Entries after a snapshot can only be applied once that snapshot is installed.
            return self.released;
        }
        if unpersisted_too { self.commit } else { self.commit.min(self.persisted) }
    }

    /// Returns the next committed entries to apply: up to `bytes_max` bytes, but at least one entry if any is
    /// available. A configuration change ends the batch. With `unpersisted_too`, entries that are not yet durable
    /// locally are included.
    pub(super) fn release(&mut self, unpersisted_too: bool, bytes_max: usize) -> Vec<Entry> {
        let last = self.releasable(unpersisted_too);
        if last <= self.released {
            return Vec::new();
        }
        let mut page = self.page(self.released.next(), last, bytes_max);
        // The caller reports a change with a separate call, which also marks everything before it as applied.
        if let Some(offset) = page.iter().position(|entry| entry.kind == EntryKind::ConfChange) {
            page.truncate(offset + 1);
        }
        self.released = page.last().map_or(self.released, |entry| entry.index);
        page
    }

    pub(super) fn apply_to(&mut self, index: LogIndex) {
        assert!(index <= self.released, "applied {index} was never handed out: {}", self.released);
        self.applied = self.applied.max(index);
    }

    /// Whether a configuration change is committed but not yet applied.
    pub(super) fn has_unapplied_conf_change(&self) -> bool {
        self.applied < self.commit
            && self
                .range(self.applied.next(), self.commit)
                .any(|entry| entry.kind == EntryKind::ConfChange)
    }

    /// Drops entries up to `index`, but only those that are both applied and durable.
    pub(super) fn compact(&mut self, index: LogIndex) {
        // An entry may be applied before it is durable, and must stay in memory until it is both.
        let index = index.min(self.applied).min(self.persisted);
        let Some(term) = self.term(index) else { return };
        let dropped = (index.0 - self.start.index.0) as usize;
        for entry in self.entries.drain(..dropped) {
            self.bytes -= entry.size_bytes();
            self.past.add(entry.position());
        }
        self.start = LogPosition { index, term };
        // Release spare capacity, so that a once-long log does not keep its memory forever.
        if self.entries.capacity() > 1024 && self.entries.len() < self.entries.capacity() / 8 {
            self.entries.shrink_to(self.entries.len() * 2);
        }
    }

    /// Checks the expensive invariants, and describes the first broken one.
    pub(super) fn complaint(&self) -> Option<&'static str> {
        let last = self.last().index;
        let in_order = self.applied <= self.released && self.released <= self.commit;
        let mut before = self.start;
        for entry in &self.entries {
            if entry.index != before.index.next() || entry.term < before.term {
                return Some("a gap or a falling term in the log");
            }
            before = entry.position();
        }
        if !in_order || self.commit > last {
            Some("not applied <= released <= commit <= last")
        } else if self.persisted > self.handed || self.handed > last {
            Some("not persisted <= handed <= last")
        } else if self.bytes != self.entries.iter().map(Entry::size_bytes).sum::<usize>() {
            Some("the bytes of the log are miscounted")
        } else if self.batches.iter().any(|batch| batch.last > self.handed) {
            Some("a batch goes beyond what is handed out")
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::random::Random;
    use bytes::Bytes;

    fn entry(index: u64, term: u64) -> Entry {
        let (term, index) = (Term(term), LogIndex(index));
        Entry { term, index, kind: EntryKind::Normal, data: Bytes::from_static(b"data") }
    }

    fn at(index: u64, term: u64) -> LogPosition {
        LogPosition { index: LogIndex(index), term: Term(term) }
    }

    /// Builds a test log that starts after index 3, term 1, with one entry for each term in `terms`. The entries are
    /// durable but not committed.
    fn log(terms: &[u64]) -> Log {
        let entries: Vec<Entry> =
            (4..).zip(terms).map(|(index, &term)| entry(index, term)).collect();
        Log::restore(at(3, 1), entries, LogIndex(3), LogIndex(3), Term(99)).unwrap()
    }

    #[test]
    fn binary_and_linear_search_find_the_same_log_match_point() {
        let mut random = Random::new(5);
        for _ in 0..2000 {
            let mut term = 1;
            let terms: Vec<u64> = (0..random.below(12))
                .map(|_| {
                    term += random.below(3);
                    term
                })
                .collect();
            let log = log(&terms);
            let from = at(4 + random.below(15), random.below(20));
            let found = log.last_possible_match(from);
            let walk = (4..=from.index.0.min(log.last().index.0)).rev().map(LogIndex);
            let expected = walk
                .filter_map(|index| log.entry(index))
                .find(|entry| entry.term <= from.term)
                .map_or(at(3, 1), Entry::position);
            assert_eq!(found, expected, "{terms:?} {from:?}");
        }
    }

    #[test]
    fn finished_write_of_truncated_entries_does_not_mark_new_entries_durable() {
        let mut log = log(&[]);
        for index in 4..=9 {
            log.push(entry(index, 2));
            if index % 2 == 1 {
                log.hand_out(Token(index));
            }
        }
        // Pending writes: entries 4-5 under token 5, 6-7 under token 7, 8-9 under token 9. Replace from entry 7 on.
        log.truncate(LogIndex(6));
        log.push(entry(7, 3));
        log.push(entry(8, 3));
        assert_eq!(log.hand_out(Token(10)).len(), 2);
        let mut persisted = Vec::new();
        for token in [5, 7, 9, 10] {
            log.persist(Token(token));
            persisted.push(log.persisted().0);
        }
        assert_eq!(persisted, [5, 6, 6, 8]);
        assert_eq!(log.complaint(), None);
    }

    #[test]
    fn log_size_in_bytes_stays_correct_after_commit_truncation_and_compaction() {
        let mut log = log(&[1, 1, 2, 2, 2]);
        let size = entry(1, 1).size_bytes();
        assert_eq!((log.bytes(), log.uncommitted_bytes()), (5 * size, 5 * size));
        assert_eq!(log.commit_to(LogIndex(6)), 3 * size);
        assert_eq!(log.commit_to(LogIndex(5)), 0);
        log.truncate(LogIndex(7));
        assert_eq!((log.bytes(), log.uncommitted_bytes()), (4 * size, size));
        assert_eq!(log.release(false, size).len(), 1);
        assert_eq!(log.release(false, 2 * size + 1).len(), 2);
        log.apply_to(LogIndex(6));
        log.compact(LogIndex(99));
        assert_eq!((log.start(), log.bytes()), (at(6, 2), size));
        log.reset_to_snapshot(at(20, 5));
        assert_eq!((log.start(), log.last(), log.bytes()), (at(20, 5), at(20, 5), 0));
        assert_eq!(log.complaint(), None);
    }

    #[test]
    fn lookups_outside_the_log_do_not_panic() {
        let log = log(&[2, 2]);
        assert_eq!(log.term(LogIndex(2)), None);
        assert_eq!(log.term(LogIndex(3)), Some(Term(1)));
        assert_eq!(log.term(LogIndex(6)), None);
        assert_eq!(log.term(LogIndex(u64::MAX)), None);
        assert!(log.entry(LogIndex(0)).is_none() && log.entry(LogIndex(3)).is_none());
        assert_eq!(log.last_possible_match(at(u64::MAX, u64::MAX)), at(5, 2));
        assert_eq!(log.last_possible_match(at(1, 9)).index, LogIndex(1));
        assert_eq!(log.page(LogIndex(6), LogIndex(5), 100), []);
    }
}
