//! Frees space when the log finds the disk full.
//!
//! Old segments stay until a checkpoint covers their entries, which may take many seconds. So the log first frees its
//! own space: segments that are held for members that are behind, then those that a checkpoint can cover. Only if that
//! does not help, the member raises NOSPACE, which stops the writes of the whole cluster until an operator disarms it.

use super::Node;
use super::limits::{LOG_CHECKPOINT_WAIT_MS, LOG_RETRY_MS, LOG_ROOM_SHARE};

#[derive(Default)]
pub(super) struct LogSpace {
    /// When to try again to create a segment.
    pub retry_ms: Option<u64>,
    /// The removal of a segment has begun since the last creation failed.
    pub has_removed: bool,
    /// The alarm is put off while a checkpoint frees a segment.
    wait: Option<Wait>,
}

#[derive(Clone, Copy)]
struct Wait {
    /// The last entry of that segment.
    index: u64,
    until_ms: u64,
}

impl Node {
    /// The disk has no room for another segment of the log.
    pub fn log_no_space(&mut self, op: wal::OpId) {
        self.log.no_space(op);
        self.log_space.retry_ms = Some(self.now_ms + LOG_RETRY_MS);
        if std::mem::take(&mut self.log_space.has_removed) {
            // The creation may have come before the end of that removal.
            return self.log.retry_space();
        }
        if self.give_up_held_log() {
            return;
        }
        match self.checkpoint_oldest_segment() {
            Some(index) => {
                let until_ms = self.now_ms + LOG_CHECKPOINT_WAIT_MS;
                self.log_space.wait.get_or_insert(Wait { index, until_ms });
            }
            None => self.raise_nospace(),
        }
    }

    /// A write into an existing segment waits for room: the file shares its blocks with a copy, or the file system never
    /// overwrites in place. No alarm is raised, as it could not be written either.
    pub(crate) fn log_write_no_space(&mut self) {
        if !self.give_up_held_log() {
            self.checkpoint_oldest_segment();
        }
    }

    /// Asks for a checkpoint at full speed, if one would free the oldest segment. Returns that segment's last entry.
    fn checkpoint_oldest_segment(&mut self) -> Option<u64> {
        // The newest segment and the newest entry always stay.
        self.log.segments().nth(1)?;
        let index = self.log.segments().next()?.index_max;
        let is_unneeded =
            index <= self.raft.start_index().0 && index < self.raft.persisted_index().0;
        let store = &self.applier.store;
        let is_next = store.durable_mark() < index && index <= store.committed_mark();
        (is_unneeded && is_next).then(|| {
            self.background.checkpoint.hurry_to(index);
            index
        })
    }

    /// Repeats a creation that has failed, and raises the alarm if the checkpoint takes too long.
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
        // A checkpoint that has not begun may find no space itself. The alarm and deletions need room in the log then.
        let is_unsure = !self.background.checkpoint.is_running_to(store, index);
        if self.now_ms >= until_ms || (is_unsure && self.is_log_nearly_full()) {
            self.raise_nospace();
        }
    }

    fn is_log_nearly_full(&self) -> bool {
        let segment_bytes = self.log.segments().last().map_or(0, |segment| segment.bytes);
        self.log.room_bytes() < self.log.pending_bytes() as u64 + segment_bytes / LOG_ROOM_SHARE
    }
}
