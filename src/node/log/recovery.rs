//! Recovery at startup: collects the log's records one by one, and reports why they cannot be used.
//!
//! An installed snapshot replaces the log, and a SNAPSHOT record says so. But the new store file is renamed into place
//! before that record is durable. A crash between the two leaves a store that the log does not know about, and the
//! log's entries after the store's applied index are stale. Recovery detects this from the entry at the applied index,
//! which is missing or has a different term. The same happens if the store has checkpointed entries that other members
//! had persisted but this member's log had not.
//!
//! In both cases a new SNAPSHOT record is written before anything else is appended. Otherwise the next start would
//! treat the stale entries and the new ones as one log.

use std::collections::VecDeque;

use bytes::Bytes;

use super::dropped::Dropped;
use super::record::{self, ENTRY, HARD_STATE, METADATA, Metadata, SNAPSHOT};
use crate::apply::history::{Mark, Record};
use crate::apply::{Applier, FOUNDING_INDEX, envelope};
use crate::mvcc::MvccError;
use crate::node::{cluster::members, requests::ids};
use crate::raft::{Entry, HardState, LogIndex, LogPosition, RestoreError, Term};
use crate::version::{self, TooOld};

/// Why a member cannot start from the data on its disk.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("{0}")]
    State(#[from] MvccError),
    #[error(
        "the log belongs to member {log:x?}, but the command line names member {configured:x?}"
    )]
    Foreign { log: Metadata, configured: Metadata },
    #[error("the log has a gap: entry {found} follows entry {expected_after}")]
    Gap { expected_after: u64, found: u64 },
    #[error("the log has an unreadable record of kind {kind}")]
    Record { kind: u8 },
    #[error("the log and the store do not fit together: {0}")]
    Restore(#[from] RestoreError),
    #[error(
        "the log ends at entry {last}, but the store contains all entries up to {applied}: the disk has lost the end of the log after it was acknowledged"
    )]
    LogBehindStore { last: u64, applied: u64 },
    #[error("the member list and the configuration in the log disagree")]
    Configuration,
    #[error(transparent)]
    TooOld(#[from] TooOld),
}

/// The contents of the log, collected record by record during recovery.
pub struct Recovered {
    applied: LogPosition,
    /// Limits on the applied entries to keep for lagging followers, as (entries, bytes).
    keep: (usize, usize),
    kept_bytes: usize,
    pub(in crate::node) metadata: Option<Metadata>,
    hard_state: HardState,
    /// The consecutive entries recovered so far. The store may already have applied the first ones.
    entries: VecDeque<Entry>,
    /// Whether the log contradicts the store: the log's entry at the store's applied index has a different term than
    /// the entry that the store applied.
    is_diverged: bool,
    history: Option<Record>,
    /// Whether the entry at the index of `history` is not the one that assigned its ID.
    has_other_mark: bool,
    /// `--force-new-cluster`: the other members are permanently lost, and this member continues alone.
    pub(in crate::node) forces_new_cluster: bool,
    /// The Raft index of the last entry or snapshot record that was read from the WAL.
    last: u64,
    /// The uncommitted entries that later records have replaced. A crash may have come before they were saved.
    dropped: Dropped,
    error: Option<OpenError>,
}

impl Recovered {
    /// Creates an empty `Recovered`, which collects the WAL's records at startup. `applied` is the (index, term) of the
    /// last entry that the store has applied. `keep_entries` and `keep_bytes` limit how many already applied entries
    /// stay in memory for lagging followers.
    pub fn new(applied: (u64, u64), keep_entries: usize, keep_bytes: usize) -> Recovered {
        Recovered {
            applied: LogPosition { index: LogIndex(applied.0), term: Term(applied.1) },
            keep: (keep_entries, keep_bytes),
            kept_bytes: 0,
            metadata: None,
            hard_state: HardState::default(),
            entries: VecDeque::new(),
            is_diverged: false,
            history: None,
            has_other_mark: false,
            forces_new_cluster: false,
            last: 0,
            dropped: Dropped::default(),
            error: None,
        }
    }

    /// Compares the log with the store's `history`, for [`Recovered::has_other_mark`].
    pub(crate) fn expecting_mark(self, history: Record) -> Recovered {
        Recovered { history: Some(history), ..self }
    }

    /// Makes this member the only one in its cluster (`--force-new-cluster`).
    pub fn forcing_new_cluster(self) -> Recovered {
        Recovered { forces_new_cluster: true, ..self }
    }

    /// Index of the newest entry in the log; 0 if there is none.
    pub fn last_index(&self) -> u64 {
        self.last
    }

    /// The first proposal ID for this process, for `Options::first_id`. `random` must differ at each start.
    pub fn first_id(&self, applier: &Applier, random: u64) -> u64 {
        ids::first_id(applier.member_id(), self.known_ids(applier), random)
    }

    /// Derives the first proposal ID for this process from the wall clock, so that the member can still be downgraded
    /// to ringd 0.1.0. If the result is `Some`, use it instead of [`Recovered::first_id`].
    pub fn first_id_by_clock(&self, applier: &Applier, unix_ms: u64) -> Option<ids::ClockId> {
        ids::needs_clock(applier.member_id(), &applier.cluster, applier.level)
            .then(|| ids::by_clock(applier.member_id(), self.known_ids(applier), unix_ms))?
    }

    fn known_ids(&self, applier: &Applier) -> impl Iterator<Item = u64> {
        self.entries.iter().map(members::proposal_of).chain([applier.proposals()])
    }

    /// Index of the first entry that the store has not applied, if there is one.
    pub fn first_needed(&self) -> Option<u64> {
        let mut entries = self.entries.iter();
        entries.find(|entry| entry.index > self.applied.index).map(|entry| entry.index.0)
    }

    /// The data that the cluster began with, if an entry in the log names it.
    pub(crate) fn origin(&self) -> Option<u64> {
        self.entries.iter().find_map(|entry| Some(Mark::of(&entry.data)?.origin))
    }

    /// The first entry that is not empty.
    pub(crate) fn first_request(&self) -> Option<&Entry> {
        self.entries.iter().find(|entry| !entry.data.is_empty())
    }

    /// Whether the log seems to continue the store, but lacks the entry that gave the store its history ID.
    pub(crate) fn has_other_mark(&self) -> bool {
        self.has_other_mark && !self.is_diverged && self.last >= self.applied.index.0
    }

    /// Fails if the store has applied entries beyond the end of the log, which means that the disk has lost
    /// acknowledged log writes. The log alone cannot reveal this: a lost last write looks like a torn write, which
    /// recovery truncates.
    ///
    /// This check is valid only for a sole voter. With more voters, the store may be a snapshot from another member.
    pub(in crate::node) fn expect_end(&self) -> Result<(), OpenError> {
        let (last, applied) = (self.last, self.applied.index.0);
        // No log contains the implicit first entry, so an empty log is valid at that index.
        if applied > FOUNDING_INDEX && last < applied {
            return Err(OpenError::LogBehindStore { last, applied });
        }
        Ok(())
    }

    /// Fails unless the log reaches the outline with which the member starts in place of its store. An outline is saved
    /// only after its entries are durable, so any other log has lost entries or votes. `into_log` finds the gap after
    /// an outline that is too old.
    pub(in crate::node) fn expect_outline(&self) -> Result<(), OpenError> {
        // A member without data cannot be the only one.
        if self.forces_new_cluster {
            return Err(MvccError::damaged("--force-new-cluster needs a sound store").into());
        }
        // A founder that has never heard from a peer has written nothing.
        let is_unwritten = self.metadata.is_none() && self.applied.index.0 > FOUNDING_INDEX;
        if is_unwritten || self.is_diverged {
            let (last, applied) = (self.last, self.applied.index.0);
            return Err(OpenError::LogBehindStore { last, applied });
        }
        self.expect_end()
    }

    /// Processes the next log record.
    pub fn visit(&mut self, kind: u8, index: u64, data: Bytes) {
        // Keep the first error. `into_log` reports it.
        if self.error.is_some() {
            return;
        }
        let understood = match kind {
            METADATA => {
                record::decode_metadata(&data).map(|metadata| self.metadata = Some(metadata))
            }
            HARD_STATE => record::decode_hard_state(&data).map(|state| self.hard_state = state),
            ENTRY => record::decode_entry(index, data).map(|entry| self.entry(entry)),
            SNAPSHOT => record::decode_snapshot(&data).map(|position| self.snapshot(position)),
            _ => None,
        };
        if understood.is_none() {
            self.error = Some(OpenError::Record { kind });
        }
    }

    fn snapshot(&mut self, position: LogPosition) {
        // The record is written only after its store is in place, so the store has fallen back to an older checkpoint.
        if position.index > self.applied.index {
            let (expected_after, found) =
                (self.applied.index.0, position.index.0.saturating_add(1));
            self.error = Some(OpenError::Gap { expected_after, found });
            return;
        }
        self.last = position.index.0;
        self.forget();
    }

    fn forget(&mut self) {
        let commit = self.hard_state.commit;
        self.dropped.add(self.entries.drain(..).filter(|entry| entry.index > commit));
        self.kept_bytes = 0;
        self.is_diverged = false;
        self.has_other_mark = false;
    }

    /// Adds an entry. If its index is already present, it replaces that entry and all later ones.
    fn entry(&mut self, entry: Entry) {
        self.last = entry.index.0;
        let applied = self.applied.index;
        // These entries follow one that differs from what the store has applied, so they are stale.
        if entry.index > applied && self.is_diverged {
            return self.dropped.add([entry]);
        }
        let kept = self.entries.partition_point(|old| old.index < entry.index);
        for old in self.entries.drain(kept..) {
            if old.index <= applied {
                self.kept_bytes -= old.size_bytes();
            }
            self.dropped.add([old]);
        }
        let before = self.entries.back().map(|last| last.index);
        if entry.index <= applied {
            // A gap among applied entries loses nothing, because the store has them. But Raft needs a consecutive log.
            if before.is_some_and(|before| before.next() != entry.index) {
                self.forget();
            }
            if entry.index == applied {
                // Assign, do not accumulate: a later entry at this index may replace one with the wrong term.
                self.is_diverged = entry.term != self.applied.term;
            }
            if let Some(history) = self.history.filter(|it| it.index == entry.index.0) {
                self.has_other_mark =
                    Mark::of(&entry.data).is_none_or(|mark| mark.id != history.id);
            }
            self.kept_bytes += entry.size_bytes();
            self.entries.push_back(entry);
            // Drop old entries as they are read, so that memory does not depend on the length of the log.
            while self.entries.len() > self.keep.0.max(1) || self.kept_bytes > self.keep.1 {
                let Some(dropped) = self.entries.pop_front() else { break };
                self.kept_bytes -= dropped.size_bytes();
            }
            return;
        }
        if let Some(raised) = envelope::level_of(&entry.data)
            && raised.level > version::LEVEL.into()
        {
            // A later release has run here.
            self.error = Some(TooOld { release: raised.release }.into());
            return;
        }
        let before = before.unwrap_or(applied);
        if entry.index != before.next() {
            self.error = Some(OpenError::Gap { expected_after: before.0, found: entry.index.0 });
            return;
        }
        self.entries.push_back(entry);
    }

    /// The term, vote and commit index. The commit index is capped at the last recovered entry, because some of the
    /// entries that it covered may have been discarded.
    pub(in crate::node) fn hard_state(&self) -> HardState {
        let end = self.entries.back().map_or(self.applied.index, |last| last.index);
        HardState { commit: self.hard_state.commit.min(end), ..self.hard_state }
    }

    /// Whether the WAL's entries are obsolete: they end before the store's applied index, or have a different term at
    /// that index. If so, the caller must write a SNAPSHOT record to the WAL before any new entry. That record makes
    /// later recoveries discard the obsolete entries.
    pub(in crate::node) fn has_stale_entries(&self) -> bool {
        self.is_diverged || (!self.entries.is_empty() && !self.reaches_applied())
    }

    /// Whether the store has a state, but the log no entry. A SNAPSHOT record with index 0 may then be removed.
    pub(in crate::node) fn has_no_entry(&self) -> bool {
        self.entries.is_empty() && self.applied.index.0 > FOUNDING_INDEX
    }

    fn reaches_applied(&self) -> bool {
        self.entries.back().is_some_and(|last| last.index >= self.applied.index)
    }

    /// Returns the uncommitted entries that are in the WAL, but will not be in the log for Raft.
    pub(in crate::node) fn take_dropped(&mut self) -> Dropped {
        if self.has_stale_entries() {
            let commit = self.hard_state.commit;
            self.dropped.add(self.entries.iter().filter(|entry| entry.index > commit).cloned());
        }
        std::mem::take(&mut self.dropped)
    }

    /// Returns the log for Raft: its start position, and the entries after it.
    pub(in crate::node) fn into_log(mut self) -> Result<(LogPosition, Vec<Entry>), OpenError> {
        if let Some(error) = self.error {
            return Err(error);
        }
        if self.is_diverged || !self.reaches_applied() {
            return Ok((self.applied, Vec::new()));
        }
        // Raft needs the term of the entry before its first one, so the oldest kept entry becomes the start position.
        let start = match self.entries.pop_front_if(|first| first.index <= self.applied.index) {
            Some(first) => first.position(),
            None => self.applied,
        };
        Ok((start, self.entries.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::EntryKind;
    use prost::Message;

    fn visit(recovered: &mut Recovered, index: u64, term: u64) {
        let (index, term) = (LogIndex(index), Term(term));
        let entry = Entry { term, index, kind: EntryKind::Normal, data: Bytes::new() };
        let record = record::entry_header(&entry);
        recovered.visit(ENTRY, index.0, Bytes::copy_from_slice(&record));
    }

    fn log(recovered: Recovered) -> (u64, Vec<(u64, u64)>) {
        let (start, entries) = recovered.into_log().unwrap();
        (start.index.0, entries.iter().map(|e| (e.index.0, e.term.0)).collect())
    }

    #[test]
    fn commit_index_is_capped_at_the_last_recovered_entry() {
        let mut recovered = Recovered::new((1, 1), 100, 1 << 20);
        (2..=4).for_each(|index| visit(&mut recovered, index, 1));
        let state = HardState { term: Term(1), vote: None, commit: LogIndex(6) };
        let record = record::encode_hard_state(&state);
        recovered.visit(HARD_STATE, 0, Bytes::copy_from_slice(&record));
        assert_eq!(recovered.hard_state(), HardState { commit: LogIndex(4), ..state });
    }

    #[test]
    fn recovery_keeps_recent_applied_entries_for_lagging_followers() {
        let mut recovered = Recovered::new((10, 1), 4, 1 << 20);
        (1..=12).for_each(|index| visit(&mut recovered, index, 1));
        let (start, entries) = log(recovered);
        assert_eq!(start, 7);
        assert_eq!(entries, [(8, 1), (9, 1), (10, 1), (11, 1), (12, 1)]);
    }

    #[test]
    fn recovery_drops_overwritten_log_suffixes() {
        let mut recovered = Recovered::new((3, 2), 100, 1 << 20);
        [(1, 1), (2, 1), (3, 1), (4, 1), (3, 2), (4, 2), (5, 2), (4, 3)]
            .into_iter()
            .for_each(|(index, term)| visit(&mut recovered, index, term));
        assert_eq!(log(recovered), (1, vec![(2, 1), (3, 2), (4, 3)]));
    }

    #[test]
    fn log_is_discarded_if_it_does_not_contain_the_applied_entry() {
        let mut recovered = Recovered::new((3, 5), 100, 1 << 20);
        (1..=6).for_each(|index| visit(&mut recovered, index, 4));
        assert_eq!(log(recovered), (3, vec![]));
        let mut short = Recovered::new((30, 5), 100, 1 << 20);
        (1..=6).for_each(|index| visit(&mut short, index, 4));
        assert_eq!(log(short), (30, vec![]));
    }

    #[test]
    fn snapshot_record_discards_earlier_entries() {
        let mut recovered = Recovered::new((30, 5), 100, 1 << 20);
        (1..=6).for_each(|index| visit(&mut recovered, index, 4));
        let position = LogPosition { index: LogIndex(30), term: Term(5) };
        let record = record::encode_snapshot(position);
        recovered.visit(SNAPSHOT, 0, Bytes::copy_from_slice(&record));
        visit(&mut recovered, 31, 6);
        assert_eq!(log(recovered), (30, vec![(31, 6)]));
    }

    #[test]
    fn recovery_keeps_only_the_entries_written_after_a_snapshot() {
        for others in [1..=6, 1..=40] {
            let applied = (30, 5);
            let mut recovered = Recovered::new(applied, 100, 1 << 20);
            others.clone().for_each(|index| visit(&mut recovered, index, 4));
            assert!(recovered.has_stale_entries());
            let position = LogPosition { index: LogIndex(30), term: Term(5) };
            let record = record::encode_snapshot(position);
            let mut again = Recovered::new(applied, 100, 1 << 20);
            others.for_each(|index| visit(&mut again, index, 4));
            again.visit(SNAPSHOT, 0, Bytes::copy_from_slice(&record));
            assert!(!again.has_stale_entries());
            visit(&mut again, 31, 5);
            assert_eq!(log(again), (30, vec![(31, 5)]));
        }
        let mut sound = Recovered::new((3, 1), 100, 1 << 20);
        assert!(!sound.has_stale_entries());
        (1..=3).for_each(|index| visit(&mut sound, index, 1));
        assert!(!sound.has_stale_entries());
    }

    #[test]
    fn log_with_another_mark_is_noticed_only_if_it_would_be_replayed() {
        let has_other_mark = |id: u64, last: u64, term: u64| {
            let history = Record { origin: 9, id: 7, index: 2 };
            let mut recovered = Recovered::new((4, 1), 0, 0).expecting_mark(history);
            let data = Mark { id, origin: 9, replaces: 0 }.entry().into();
            let (index, kind) = (LogIndex(2), EntryKind::Normal);
            recovered.entry(Entry { term: Term(1), index, kind, data });
            (3..=last).for_each(|index| visit(&mut recovered, index, term));
            recovered.has_other_mark()
        };
        assert!(has_other_mark(8, 5, 1));
        assert!(!has_other_mark(7, 5, 1));
        // A snapshot has overtaken these logs, whose marks were never committed.
        assert!(!has_other_mark(8, 3, 1));
        assert!(!has_other_mark(8, 5, 2));
    }

    #[test]
    fn error_for_a_too_new_log_names_the_required_release() {
        let raise = |level: u16| {
            let release = "9.8.7".to_owned();
            let request = envelope::LevelSetRequest { level: level.into(), release };
            let data = envelope::wrap(1, envelope::Kind::Level, &request.encode_to_vec()).into();
            let entry = Entry { term: Term(1), index: LogIndex(4), kind: EntryKind::Normal, data };
            let mut recovered = Recovered::new((3, 1), 100, 1 << 20);
            visit(&mut recovered, 3, 1);
            recovered.visit(
                ENTRY,
                4,
                [&record::entry_header(&entry)[..], &entry.data].concat().into(),
            );
            recovered.into_log()
        };
        assert!(raise(version::LEVEL).is_ok());
        let error = raise(version::LEVEL + 1).unwrap_err().to_string();
        assert!(error.contains("needs ringd 9.8.7 or later"), "{error}");
    }

    #[test]
    fn store_that_is_older_than_a_snapshot_record_has_a_gap() {
        let mut recovered = Recovered::new((3, 1), 100, 1 << 20);
        let record = record::encode_snapshot(LogPosition { index: LogIndex(30), term: Term(5) });
        recovered.visit(SNAPSHOT, 0, Bytes::copy_from_slice(&record));
        assert!(matches!(
            recovered.into_log(),
            Err(OpenError::Gap { expected_after: 3, found: 31 })
        ));
    }

    #[test]
    fn empty_log_fits_only_the_outline_of_a_founder() {
        assert!(Recovered::new((FOUNDING_INDEX, 1), 100, 1 << 20).expect_outline().is_ok());
        assert!(Recovered::new((3, 1), 100, 1 << 20).expect_outline().is_err());
    }

    #[test]
    fn gap_in_the_log_is_an_error() {
        let mut recovered = Recovered::new((3, 1), 100, 1 << 20);
        visit(&mut recovered, 5, 1);
        assert!(matches!(
            recovered.into_log(),
            Err(OpenError::Gap { expected_after: 3, found: 5 })
        ));
    }
}
