//! Frees space when the log finds the disk full.
//!
//! Old segments stay until a checkpoint covers their entries, which may take many seconds. So the log first frees its
//! own space: segments that are kept for lagging members, then segments that a checkpoint can cover. Only if that does
//! not help does the member raise NOSPACE, which stops writes in the whole cluster until an operator disarms it.

use super::Node;
use super::limits::{LOG_CHECKPOINT_WAIT_MS, LOG_RESERVE_SHARE, LOG_RETRY_MS};

#[derive(Default)]
pub(super) struct LogSpace {
    /// When to try again to create a segment.
    pub retry_ms: Option<u64>,
    /// A segment removal has begun since the last failed attempt to create a segment.
    pub has_removed: bool,
    /// Set while the NOSPACE alarm is postponed for a checkpoint that frees a segment.
    wait: Option<Wait>,
}

#[derive(Clone, Copy)]
struct Wait {
    /// The last entry of the segment that the checkpoint will free.
    index: u64,
    until_ms: u64,
}

impl Node {
    /// Reports that a log segment could not be created because the disk is full.
    pub(super) fn handle_log_no_space(&mut self, op: wal::OpId) {
        self.log.no_space(op);
        self.log_space.retry_ms = Some(self.now_ms + LOG_RETRY_MS);
        if std::mem::take(&mut self.log_space.has_removed) {
            // The creation may have been attempted before that removal finished.
            return self.log.retry_space();
        }
        if self.release_held_log() {
            return;
        }
        match self.checkpoint_oldest_segment() {
            Some(index) => {
                let until_ms = self.now_ms + LOG_CHECKPOINT_WAIT_MS;
                // Keep the first deadline, so that repeated failures cannot postpone the alarm forever.
                self.log_space.wait.get_or_insert(Wait { index, until_ms });
            }
            None => self.raise_nospace(),
        }
    }

    /// Reports that a write to an existing segment is waiting for disk space. That happens if the file shares its
    /// blocks with a copy, or on a copy-on-write file system. No alarm is raised, because it could not be written
    /// either.
    pub(super) fn handle_log_write_blocked(&mut self) {
        if !self.release_held_log() {
            self.checkpoint_oldest_segment();
        }
    }

    /// Asks for a checkpoint at full speed, if one would free the oldest segment. Returns that segment's last entry.
    fn checkpoint_oldest_segment(&mut self) -> Option<u64> {
        // The newest segment and the newest entry always stay.
        self.log.segments().nth(1)?;
        let index = self.log.segments().next()?.index_max;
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

    /// Retries a failed segment creation, and raises NOSPACE if the checkpoint takes too long.
    pub(super) fn check_log_space(&mut self) {
        if self.log_space.retry_ms.take_if(|at_ms| *at_ms <= self.now_ms).is_some() {
            self.log.retry_space();
        }
        let Some(Wait { index, until_ms }) = self.log_space.wait else { return };
        let store = &self.applier.store;
        if store.durable_mark() >= index || !self.log.is_short_of_space() {
            self.log_space.wait = None;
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
        let segment_bytes = self.log.segments().last().map_or(0, |segment| segment.bytes);
        self.log.room_bytes() < self.log.pending_bytes() as u64 + segment_bytes / LOG_RESERVE_SHARE
    }
}
