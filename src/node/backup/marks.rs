//! The times at which this member applied the entries that the archive may still lack. Entries have no time of their own.

use std::collections::VecDeque;

use crate::apply::Applier;
use crate::archive::Mark;
use crate::raft::Body;

/// Entries that are applied within the same slot of the wall clock share a mark.
const SLOT_MS: u64 = 100;
/// Maximum number of marks: about two hours under load. Then every other one is dropped.
const MARKS_MAX: usize = 1 << 16;
/// A follower that has not heard from a leader for this long may have missed entries.
const SILENCE_MS: u64 = 1_500;
/// After any sign that it was behind, a follower distrusts its times for this long.
const DOUBT_MS: u64 = 2_000;

#[derive(Default)]
pub(super) struct Marks {
    marks: VecDeque<Mark>,
    /// Marks up to this index are part of a segment, and no longer change.
    sealed: u64,
    /// When this member last heard from a leader, and until when it may be catching up, by the monotonic clock.
    heard_ms: Option<u64>,
    behind_until_ms: u64,
}

impl Marks {
    /// Notes from a Raft message whether this member keeps up with the leader.
    pub fn heard(&mut self, message: &Body, now_ms: u64) {
        let is_behind = match message {
            Body::Append { prev, entries, commit } => {
                commit.0 > prev.index.0.saturating_add(entries.len() as u64)
            }
            Body::Heartbeat { .. } => false,
            _ => return,
        };
        if is_behind || self.is_silent(now_ms) {
            self.behind_until_ms = now_ms + DOUBT_MS;
        }
        self.heard_ms = Some(now_ms);
    }

    fn is_silent(&self, now_ms: u64) -> bool {
        self.heard_ms.is_none_or(|heard_ms| now_ms > heard_ms + SILENCE_MS)
    }

    /// Whether entries that another leader has appended may be applied here long after they were applied there.
    pub fn may_be_behind(&self, now_ms: u64) -> bool {
        now_ms < self.behind_until_ms || self.is_silent(now_ms)
    }

    /// Notes that `applier` has applied the entry at `index` by the Unix time `ms`, and nothing with an effect after it.
    pub fn add(&mut self, index: u64, ms: u64, is_late: bool, applier: &Applier) {
        // A whole second belongs to the slot that ends with it, so that a restore to that second is exact.
        let is_open = |last: &mut Mark| {
            last.index > self.sealed && last.ms.div_ceil(SLOT_MS) == ms.div_ceil(SLOT_MS)
        };
        let is_late = self.marks.pop_back_if(is_open).is_some_and(|open| open.is_late) || is_late;
        if self.marks.len() >= MARKS_MAX {
            let mut keeps = false;
            self.marks.retain_mut(|mark| {
                mark.is_late = true;
                keeps = !keeps;
                keeps
            });
        }
        let (revision, checksum) = (applier.mvcc.current_revision(), applier.checksum());
        self.marks.push_back(Mark { index, ms, is_late, revision, checksum });
    }

    /// The time of the oldest write that is not known to be in the archive.
    pub fn oldest_ms(&self) -> Option<u64> {
        self.marks.front().map(|mark| mark.ms)
    }

    /// The mark that gives the entry at `index` its time: its own, or the next one.
    pub fn of(&self, index: u64) -> Option<&Mark> {
        self.marks.get(self.marks.partition_point(|mark| mark.index < index))
    }

    /// Returns the marks of the entries after `from` and up to `to`.
    pub fn seal(&mut self, from: u64, to: u64) -> Vec<Mark> {
        self.sealed = self.sealed.max(to);
        let [start, end] =
            [from, to].map(|index| self.marks.partition_point(|it| it.index <= index));
        self.marks.range(start..end).copied().collect()
    }

    /// Forgets the marks up to `index`, which the archive has.
    pub fn drop_to(&mut self, index: u64) {
        while self.marks.pop_front_if(|mark| mark.index <= index).is_some() {}
    }
}
