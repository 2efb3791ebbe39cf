//! Replication of entries that are compacted from memory but still on the caller's disk.
//!
//! After a snapshot, a follower needs every later entry, and during a large transfer the log can outgrow memory. The
//! caller polls [`Raft::wanted_pages`], reads those entries from disk, and passes them to [`Raft::give_page`]. The
//! follower receives them as ordinary appends.

use super::Raft;
use super::progress::{Progress, ProgressState};
use super::types::{Entry, LogIndex, LogPosition, NodeId, Term};

impl Raft {
    /// Sets whether the caller can supply compacted entries by reading them from disk. If not, a follower that needs a
    /// compacted entry gets a snapshot.
    pub fn set_reads_back(&mut self, reads_back: bool) {
        self.reads_back = reads_back;
    }

    /// Reports that compacted entries up to `index` can no longer be read back from disk.
    pub fn forget_past(&mut self, index: LogIndex) {
        self.log.forget_past(index);
    }

    /// The term of the log entry at `index`, even if the entry was dropped from memory and is only on disk. The disk
    /// may also hold outdated entries with the same index, which a later leader has overwritten. The caller uses the
    /// term to tell the valid entry from those.
    pub fn term_in_past(&self, index: LogIndex) -> Option<Term> {
        self.log.term_in_past(index)
    }

    /// The lowest index after which all entries can be read, from memory or from disk.
    pub(crate) fn oldest_index(&self) -> LogIndex {
        if self.reads_back { self.log.past_index() } else { self.start_index() }
    }

    /// Whether a follower whose log ends at `index` can catch up from entries read back from disk.
    pub(crate) fn is_read_back(&self, index: LogIndex) -> bool {
        self.reads_back && self.log.term_in_past(index).is_some()
    }

    /// On the leader: lists the followers that are ready for more entries, but whose next entry is no longer in memory.
    /// Each comes with the index of that entry. The caller reads the entries from disk and passes them to `give_page`.
    pub fn wanted_pages(&self) -> impl Iterator<Item = (NodeId, LogIndex)> + '_ {
        let wanted = self.progress.iter().filter(|progress| self.wants_page(progress));
        wanted.map(|progress| (progress.id, progress.next))
    }

    /// On the leader: the index of the next entry for follower `to`, if the follower is ready for it and the caller
    /// must read it from disk because it is no longer in memory.
    pub fn wanted_page(&self, to: NodeId) -> Option<LogIndex> {
        self.wanted_pages().find(|(id, _)| *id == to).map(|(_, next)| next)
    }

    fn wants_page(&self, progress: &Progress) -> bool {
        let (count_max, bytes_max) =
            (self.config.inflight_appends_max, self.config.inflight_bytes_max);
        // An `Append` also needs the term of the entry before its first one.
        let index = progress.next.prev();
        let has_capacity = match progress.state {
            ProgressState::Probe { sent } => !sent,
            ProgressState::Replicate => !progress.inflight.is_full(count_max, bytes_max),
            ProgressState::Snapshot { .. } => false,
        };
        has_capacity && index < self.log.start().index && self.is_read_back(index)
    }

    /// Sends compacted entries, which the caller has read from disk, to follower `to`. Returns false if the follower no
    /// longer needs them. The entries must be contiguous, and each must have the term that `term_in_past` returns for
    /// its index.
    pub fn give_page(&mut self, to: NodeId, entries: Vec<Entry>) -> bool {
        let slot = self.progress.iter().position(|progress| progress.id == to);
        let (Some(slot), Some(first)) = (slot, entries.first()) else { return false };
        let progress = &self.progress[slot];
        let index = progress.next.prev();
        let Some(term) = self.log.term_in_past(index) else { return false };
        // The follower's progress may have changed while the caller was reading from disk.
        if first.index != progress.next || !self.wants_page(progress) {
            return false;
        }
        let is_in_log = |entry: &Entry| self.log.term_in_past(entry.index) == Some(entry.term);
        assert!(entries.iter().all(is_in_log), "read-back entries must match the log");
        self.send_page(slot, LogPosition { index, term }, entries);
        true
    }

    /// On the leader: tells the caller which log entries to keep for lagging followers. Returns the last index of the
    /// follower that is furthest behind; that follower needs all later entries.
    ///
    /// A follower is ignored if it has been silent for more than `silence_ticks`, or if the entries that it needs are
    /// already gone from both memory and disk.
    pub fn oldest_needed(&self, silence_ticks: u64) -> Option<LogIndex> {
        let is_active = |progress: &&Progress| progress.heard_ticks + silence_ticks >= self.ticks;
        let needed = |progress: &Progress| match progress.state {
            ProgressState::Snapshot { index } => index,
            // While probing, `matched` may still be 0, which would say nothing about what is needed.
            ProgressState::Probe { .. } => progress.next.prev(),
            // Not `next`: appends in flight may be lost, and are then sent again from `matched`.
            ProgressState::Replicate => progress.matched,
        };
        let is_available = |index: &LogIndex| self.log.term_in_past(*index).is_some();
        self.progress.iter().filter(is_active).map(needed).filter(is_available).min()
    }
}
