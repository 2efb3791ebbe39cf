//! Frees space when the log finds the disk full.
//!
//! Old segments stay until a checkpoint covers their entries, which may take many seconds. So the log first frees its
//! own space: segments that are kept for lagging members, then segments that a checkpoint can cover. Only if that does
//! not help does the member raise NOSPACE, which stops writes in the whole cluster until an operator disarms it.

use crate::node::Node;
use crate::node::limits::{LOG_CHECKPOINT_WAIT_MS, LOG_RESERVE_SHARE, LOG_RETRY_MS};

#[derive(Default)]
pub(in crate::node) struct LogSpace {
    /// The time at which to try again to create a WAL segment, after a full disk made the creation fail.
    pub retry_ms: Option<u64>,
    /// Whether the removal of a WAL segment has begun since a segment creation last failed on a full disk. If so, a
    /// retry may find free space.
    pub has_removed: bool,
    /// Set while the disk is full but the NOSPACE alarm is postponed, because a store checkpoint is about to free a WAL
    /// segment.
    wait: Option<Wait>,
}

#[derive(Clone, Copy)]
struct Wait {
    /// Index of the last entry in the oldest WAL segment. The segment can be removed once a store checkpoint covers
    /// this index.
    index: u64,
    until_ms: u64,
}

impl Node {
    /// Reports that a log segment could not be created because the disk is full.
    pub(in crate::node) fn handle_log_no_space(&mut self, op: wal::OpId) {
        self.log.writer.no_space(op);
        self.log.space.retry_ms = Some(self.now_ms + LOG_RETRY_MS);
        if std::mem::take(&mut self.log.space.has_removed) {
            // The creation may have been attempted before that removal finished.
            return self.log.writer.retry_space();
        }
        if self.release_held_log() {
            return;
        }
        match self.checkpoint_oldest_segment() {
            Some(index) => {
                let until_ms = self.now_ms + LOG_CHECKPOINT_WAIT_MS;
                // Keep the first deadline, so that repeated failures cannot postpone the alarm forever.
                self.log.space.wait.get_or_insert(Wait { index, until_ms });
            }
            None => self.raise_nospace(),
        }
    }

    /// Tries to free old WAL segments, because a full disk blocks a write to the current segment. Even a preallocated
    /// segment can need new space: on a copy-on-write file system, or if it shares its blocks with a copy of the file.
    /// NOSPACE is not raised, because the alarm's log entry could not be written either.
    pub(in crate::node) fn handle_log_write_blocked(&mut self) {
        if !self.release_held_log() {
            self.checkpoint_oldest_segment();
        }
    }

    /// Requests a store checkpoint at full speed, if that would allow the oldest WAL segment to be removed. Returns the
    /// index of that segment's last entry, or `None` if a checkpoint would not help.
    fn checkpoint_oldest_segment(&mut self) -> Option<u64> {
        // The newest segment and the newest entry always stay.
        self.log.writer.segments().nth(1)?;
        let index = self.log.writer.segments().next()?.index_max;
        // `release_log` keeps the entries that are still in memory, so a checkpoint would not free their segment.
        let is_unneeded =
            index <= self.raft.start_index().0 && index < self.raft.persisted_index().0;
        let store = &self.applier.store;
        // A checkpoint helps only if the segment's entries are applied, but not yet durable in the store.
        let is_next = store.durable_mark() < index && index <= store.committed_mark();
        (is_unneeded && is_next).then(|| {
            self.background.checkpoint.hurry_to(index);
            index
        })
    }

    /// On a full disk, retries the creation of a WAL segment when that is due. Raises NOSPACE if the store checkpoint
    /// that should free a segment takes too long.
    pub(in crate::node) fn check_log_space(&mut self) {
        if self.log.space.retry_ms.take_if(|at_ms| *at_ms <= self.now_ms).is_some() {
            self.log.writer.retry_space();
        }
        let Some(Wait { index, until_ms }) = self.log.space.wait else { return };
        let store = &self.applier.store;
        if store.durable_mark() >= index || !self.log.writer.is_short_of_space() {
            self.log.space.wait = None;
            return;
        }
        // A checkpoint that has not begun may itself run out of space. The alarm and deletions then need space in the
        // log.
        let is_unsure = !self.background.checkpoint.is_running_to(store, index);
        if self.now_ms >= until_ms || (is_unsure && self.is_log_nearly_full()) {
            self.raise_nospace();
        }
    }

    fn is_log_nearly_full(&self) -> bool {
        let segment_bytes = self.log.writer.segments().last().map_or(0, |segment| segment.bytes);
        self.log.writer.room_bytes()
            < self.log.writer.pending_bytes() as u64 + segment_bytes / LOG_RESERVE_SHARE
    }
}
