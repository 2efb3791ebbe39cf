//! The times at which this member learned that its unapplied entries are committed.
//!
//! Another member can acknowledge a write as soon as it is committed. So that is its time, however long it waits here.

use std::collections::VecDeque;

use super::marks::is_same_slot;

/// The entries up to `index` were committed by the Unix time `ms`.
#[derive(Clone, Copy)]
pub(super) struct Commit {
    pub index: u64,
    pub ms: u64,
    /// Whether that may have been much earlier.
    pub is_late: bool,
}

/// Each commit has at least one unapplied entry, so the log limits their number.
#[derive(Default)]
pub(super) struct Commits(VecDeque<Commit>);

impl Commits {
    pub fn add(&mut self, mut commit: Commit) {
        if self.0.back().is_none_or(|last| last.index < commit.index) {
            let open = self.0.pop_back_if(|last| is_same_slot(last.ms, commit.ms));
            commit.is_late |= open.is_some_and(|it| it.is_late);
            self.0.push_back(commit);
        }
    }

    pub fn oldest(&self) -> Option<Commit> {
        self.0.front().copied()
    }

    pub fn drop_to(&mut self, index: u64) {
        while self.0.pop_front_if(|it| it.index <= index).is_some() {}
    }

    /// The archive gets these entries after the jump to the Unix time `ms`, so their times are lost.
    pub fn jumped(&mut self, ms: u64) {
        self.0.iter_mut().for_each(|it| (it.ms, it.is_late) = (ms, true));
    }
}
