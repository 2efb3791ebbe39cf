//! Keeps the writes that a leader replaces in this member's log, until the driver has saved them.
//!
//! Raft replaces only entries that were never committed, unless a member has forgotten what it acknowledged. After an
//! unnoticed rollback, this member may hold the last copy of a committed entry without having learned or recorded the
//! commit. It cannot tell the two cases apart, so it keeps the entries in both. For the same reason, a member that leaves
//! its cluster keeps the writes that it has not seen committed.

use crate::apply::envelope;
use crate::mutants::{self, OldRule};
use crate::node::Node;
use crate::node::limits::{DROPPED_BYTES_MAX, SAVE_RETRY_MS};
use crate::raft::{Entry, EntryKind};

#[derive(Default)]
pub(in crate::node) struct Dropped {
    /// The entries that wait until the applied state shows whether they were committed after all.
    waiting: Vec<Entry>,
    /// The entries that the driver is saving.
    saving: Vec<Entry>,
    /// The size of both lists.
    bytes: usize,
    /// Whether the WAL keeps the entries until they are saved. It does not without a driver, or after a failure.
    holds_log: bool,
    retry_ms: u64,
}

pub(in crate::node) fn is_write(entry: &Entry) -> bool {
    entry.kind == EntryKind::Normal && envelope::changes_data(&entry.data)
}

impl Dropped {
    /// Beyond the limit, the earlier entries win, because commits happen in order.
    pub fn add(&mut self, entries: impl IntoIterator<Item = Entry>) {
        for entry in entries {
            if is_write(&entry) && self.bytes < DROPPED_BYTES_MAX {
                self.bytes += entry.size_bytes();
                self.waiting.push(entry);
            }
        }
    }

    /// Lowers the index up to which the WAL is released, so that recovery finds the unsaved entries again.
    pub fn limit_cut(&self, cut: u64) -> u64 {
        let held = self.waiting.iter().chain(&self.saving).filter(|_| self.holds_log);
        held.map(|entry| entry.index.0.saturating_sub(1)).fold(cut, u64::min)
    }
}

impl Node {
    /// Announces that the driver calls [`Node::poll_dropped`].
    pub(crate) fn keep_dropped_entries(&mut self) {
        self.log.dropped.holds_log = true;
    }

    /// Returns dropped entries that can no longer be committed. The driver must save them, and call
    /// [`Node::dropped_saved`].
    pub(crate) fn poll_dropped(&mut self) -> Option<Vec<Entry>> {
        let (dropped, applier) = (&mut self.log.dropped, &self.applier);
        if !dropped.saving.is_empty() || self.now_ms < dropped.retry_ms {
            return None;
        }
        let is_passed = |entry: &Entry| entry.index.0 <= applier.applied_index();
        let is_decided = |it: &mut Entry| is_passed(it) || it.term.0 < applier.applied_term();
        for entry in dropped.waiting.extract_if(.., is_decided) {
            let is_applied =
                is_passed(&entry) && applier.terms().term_at(entry.index.0) == Some(entry.term.0);
            if is_applied || mutants::follows(OldRule::DroppedEntriesForgotten) {
                dropped.bytes -= entry.size_bytes();
            } else {
                dropped.saving.push(entry);
            }
        }
        (!dropped.saving.is_empty()).then(|| dropped.saving.clone())
    }

    /// Reports whether the entries from [`Node::poll_dropped`] are durable now.
    pub(crate) fn dropped_saved(&mut self, is_saved: bool) {
        let dropped = &mut self.log.dropped;
        dropped.holds_log = is_saved;
        if is_saved {
            dropped.bytes -= dropped.saving.drain(..).map(|it| it.size_bytes()).sum::<usize>();
        } else {
            dropped.waiting.append(&mut dropped.saving);
            dropped.retry_ms = self.now_ms + SAVE_RETRY_MS;
        }
        self.release_log(self.applier.store.durable_mark());
    }

    /// The writes that are neither known to be committed nor saved. No leader will decide them for a member that leaves.
    pub(crate) fn unconfirmed_writes(&self) -> Vec<Entry> {
        if mutants::follows(OldRule::DroppedEntriesForgotten) {
            return Vec::new();
        }
        let (dropped, committed) = (&self.log.dropped, self.committed().index);
        let undecided = self.raft.unapplied().filter(|entry| entry.index.0 > committed);
        let mut writes = Dropped::default();
        writes.add(dropped.saving.iter().chain(&dropped.waiting).chain(undecided).cloned());
        writes.waiting
    }

    /// The dropped entries that are not saved yet.
    #[cfg(feature = "internals")]
    pub(crate) fn unsaved_entries(&self) -> &[Entry] {
        &self.log.dropped.waiting
    }
}
