//! The times of the applied entries that the archive may still lack. Entries have no time of their own.

use std::collections::VecDeque;

use super::jumps::{Jump, Jumps};
use crate::apply::Applier;
use crate::archive::Mark;
use crate::raft::Body;

/// Entries that are committed within the same slot of the wall clock share a mark.
const SLOT_MS: u64 = 100;
/// Maximum number of marks: about two hours under load. Then every other one is dropped.
const MARKS_MAX: usize = 1 << 16;
/// A follower that has not heard from a leader for this long may have missed entries, or their commit.
const SILENCE_MS: u64 = 200;
/// A follower is behind if it applies an entry this long after it has heard that the leader has, or if a read takes this long.
pub(super) const LAG_MS: u64 = 200;
/// After any sign that it was behind, a follower distrusts its times for this long. After a shorter silence, it does
/// so for the length of that.
const DOUBT_MS: u64 = 2_000;

/// A whole second belongs to the slot that ends with it, so that a restore to that second is exact.
pub(super) fn is_same_slot(one_ms: u64, other_ms: u64) -> bool {
    one_ms.div_ceil(SLOT_MS) == other_ms.div_ceil(SLOT_MS)
}

#[derive(Default)]
pub(super) struct Marks {
    marks: VecDeque<Mark>,
    pub jumps: Jumps,
    /// The index of the last mark that was dropped.
    dropped: u64,
    /// Marks up to this index are part of a segment, and no longer change.
    sealed: u64,
    written_ms: u64,
    /// When this member last heard from a leader, and until when it may be catching up, by the monotonic clock.
    heard_ms: Option<u64>,
    behind_until_ms: u64,
    /// An index that the leader has applied and this member has not, and since when this member knows that.
    lacked: Option<(u64, u64)>,
}

impl Marks {
    pub fn new(jumps: Jumps) -> Marks {
        Marks { jumps, ..Marks::default() }
    }

    /// Notes from a Raft message whether this member keeps up with the leader.
    pub fn heard(&mut self, message: &Body, now_ms: u64) {
        let is_behind = match message {
            Body::Append { prev, entries, commit } => {
                commit.0 > prev.index.0.saturating_add(entries.len() as u64)
            }
            Body::Heartbeat { .. } => false,
            _ => return,
        };
        if is_behind {
            self.behind_until_ms = now_ms + DOUBT_MS;
        } else if self.is_silent(now_ms) {
            let doubt_ms = self.heard_ms.map_or(DOUBT_MS, |ms| DOUBT_MS.min(now_ms - ms));
            self.behind_until_ms = self.behind_until_ms.max(now_ms + doubt_ms);
        }
        self.heard_ms = Some(now_ms);
    }

    /// Notes how far the leader has applied. Heartbeats do not tell a follower that gets no entries that it lags.
    pub fn heard_applied(&mut self, of_leader: u64, own: u64, now_ms: u64) {
        self.lacked = self
            .lacked
            .filter(|(index, _)| *index > own)
            .or((of_leader > own).then_some((of_leader, now_ms)));
    }

    /// Notes that this member has applied the entries up to `own`.
    pub fn applied(&mut self, own: u64, now_ms: u64) {
        if self.lacked.is_some_and(|(_, since_ms)| now_ms > since_ms + LAG_MS) {
            self.behind_until_ms = now_ms + DOUBT_MS;
        }
        self.lacked.take_if(|(index, _)| *index <= own);
    }

    pub fn jumped(&mut self, jump: Jump) {
        // The wall clock also gains on the monotonic one while the machine is suspended.
        self.heard_ms.take_if(|_| jump.to_ms > jump.from_ms);
        (self.sealed, self.written_ms) = (self.sealed.max(jump.index), jump.to_ms);
        self.jumps.add(jump);
    }

    /// Forgets the jumps that precede an entry up to `index`, at which a segment of another member ends. A late mark
    /// does not show whether its entries came before a jump.
    pub fn drop_jumps_before(&mut self, index: u64) {
        let last = self.marks.iter().rfind(|mark| mark.index <= index && !mark.is_late);
        self.jumps.drop_before(last.map_or(0, |mark| mark.index));
    }

    /// Whether a mark after `index` was dropped, because a listing seemed to have it.
    pub fn has_dropped_after(&self, index: u64) -> bool {
        self.dropped > index
    }

    fn is_silent(&self, now_ms: u64) -> bool {
        self.heard_ms.is_none_or(|heard_ms| now_ms > heard_ms + SILENCE_MS)
    }

    /// Whether entries that another leader has appended may be applied here long after they were applied there.
    pub fn may_be_behind(&self, now_ms: u64) -> bool {
        now_ms < self.behind_until_ms || self.is_silent(now_ms)
    }

    /// Notes that `applier` has applied the entry at `index`, whose Unix time is `ms`, and nothing with an effect after it.
    pub fn add(&mut self, index: u64, ms: u64, is_late: bool, applier: &Applier) {
        let is_open = |last: &mut Mark| last.index > self.sealed && is_same_slot(last.ms, ms);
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
        self.written_ms = ms;
    }

    /// Notes that another member may have led since the Unix time `ms`.
    pub fn doubt_after(&mut self, ms: u64) {
        self.marks.iter_mut().for_each(|mark| mark.is_late |= mark.ms > ms);
    }

    /// Notes that this follower may have got the entries after `index` late, and those up to the monotonic time `until_ms`.
    pub fn lagged_after(&mut self, index: u64, until_ms: u64) {
        let later = self.marks.iter_mut().rev().take_while(|mark| mark.index > index);
        later.for_each(|mark| mark.is_late = true);
        self.behind_until_ms = self.behind_until_ms.max(until_ms);
    }

    pub fn has_any_after(&self, index: u64) -> bool {
        self.marks.back().is_some_and(|mark| mark.index > index)
    }

    /// The time of the last mark or jump, even if it was dropped.
    pub fn written_ms(&self) -> u64 {
        self.written_ms
    }

    /// The time of the oldest write that is not known to be in the archive.
    pub fn oldest_ms(&self) -> Option<u64> {
        self.marks.front().map(|mark| mark.ms)
    }

    /// Keeps later writes out of the last mark. Returns its index, or 0 if the archive has all marks.
    pub fn close_last(&mut self) -> u64 {
        let index = self.marks.back().map_or(0, |mark| mark.index);
        self.sealed = self.sealed.max(index);
        index
    }

    /// Whether the archive may lack a mark up to `index`.
    pub fn has_any_up_to(&self, index: u64) -> bool {
        self.marks.front().is_some_and(|mark| mark.index <= index)
    }

    /// The mark that gives the entry at `index` its time: its own, or the next one before a jump.
    pub fn of(&self, index: u64) -> Option<&Mark> {
        let mark = self.marks.get(self.marks.partition_point(|mark| mark.index < index));
        mark.filter(|mark| self.jumps.next().is_none_or(|jump| mark.index <= jump.index))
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
        while let Some(mark) = self.marks.pop_front_if(|mark| mark.index <= index) {
            self.dropped = mark.index;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::LogIndex;

    #[test]
    fn follower_that_gets_only_heartbeats_knows_that_its_times_are_late() {
        for (applied_ms, is_late) in [(5_100, false), (8_000, true)] {
            let mut marks = Marks::default();
            for now_ms in (0..=applied_ms).step_by(100) {
                marks.heard(&Body::Heartbeat { commit: LogIndex(3), round: 0 }, now_ms);
                marks.heard_applied(if now_ms < 5_000 { 3 } else { 9 }, 3, now_ms);
            }
            marks.applied(9, applied_ms);
            assert_eq!(marks.may_be_behind(applied_ms), is_late);
        }
    }

    #[test]
    fn follower_that_was_suspended_knows_that_its_times_are_late() {
        let mut marks = Marks::default();
        for now_ms in (0..=5_000).step_by(100) {
            marks.heard(&Body::Heartbeat { commit: LogIndex(3), round: 0 }, now_ms);
        }

        assert!(!marks.may_be_behind(5_000));
        marks.jumped(Jump { index: 3, from_ms: 5_000, to_ms: 65_000, ..Jump::default() });
        marks.heard(&Body::Heartbeat { commit: LogIndex(9), round: 0 }, 5_001);
        assert!(marks.may_be_behind(5_002));
    }
}
