//! Replication lag, measured in time: the age of the oldest entry that a member has not acknowledged.
//!
//! An entry count would say little: 1,000 entries take no time in one cluster and minutes in another.

use std::collections::VecDeque;

use super::Raft;
use super::progress::ProgressState;
use super::types::{LogIndex, NodeId};

/// A member that lags by at most this many ticks still counts as caught up: one tick for its response, and one because
/// the leader samples once per tick.
const FOLLOWING_TICKS: u32 = 2;
/// A member's maximum lag is tracked in periods of this many election timeouts, and kept for one to two periods.
const MEMORY_ELECTIONS: u32 = 5;

/// The leader's last log index at each recent tick.
#[derive(Default)]
pub(super) struct Timeline {
    ends: VecDeque<LogIndex>,
    /// Ticks since this member became leader.
    age: u32,
}

impl Timeline {
    fn tick(&mut self, last: LogIndex, kept: u32) {
        self.ends.push_back(last);
        while self.ends.len() > kept as usize {
            self.ends.pop_front();
        }
        self.age = self.age.saturating_add(1);
    }

    /// How many ticks ago the log grew past `index`; 0 if that happened after the last tick, or not yet.
    fn lag(&self, index: LogIndex) -> u32 {
        // The log of a leader only grows, so `ends` is sorted.
        (self.ends.len() - self.ends.partition_point(|end| *end <= index)) as u32
    }
}

/// A member's maximum lag in the current and the previous period, in ticks.
#[derive(Default)]
pub(super) struct MaxLag {
    now: u32,
    before: u32,
}

impl MaxLag {
    fn note(&mut self, lag: u32, starts_period: bool) {
        if starts_period {
            // Keeping the previous period stops a slow member from looking fast right after each reset.
            self.before = std::mem::take(&mut self.now);
        }
        self.now = self.now.max(lag);
    }

    fn lag(&self) -> u32 {
        self.now.max(self.before)
    }
}

impl Raft {
    /// Resets lag tracking for a new leader.
    pub(super) fn reset_lags(&mut self) {
        self.timeline = Timeline::default();
    }

    pub(super) fn tick_lags(&mut self) {
        let memory = MEMORY_ELECTIONS * self.config.election_ticks;
        self.timeline.tick(self.log.last().index, memory);
        let starts_period = self.timeline.age.is_multiple_of(memory);
        for progress in &mut self.progress {
            let lag = self.timeline.lag(progress.matched);
            progress.max_lag.note(lag, starts_period);
        }
    }

    /// On the leader: how many ticks its own disk lags behind its log.
    pub fn own_lag(&self) -> u32 {
        self.timeline.lag(self.log.persisted())
    }

    /// On the leader: a member's maximum recent lag, in ticks. `None` for an unknown member, and during the first two
    /// election timeouts.
    pub fn slowest_lag(&self, id: NodeId) -> Option<u32> {
        let progress = self.progress.iter().find(|progress| progress.id == id)?;
        let is_known = self.timeline.age >= 2 * self.config.election_ticks;
        is_known.then(|| progress.max_lag.lag())
    }

    /// On the leader: whether a member is caught up, so that commits would not slow down if they needed its
    /// acknowledgement. Its lag must not exceed `FOLLOWING_TICKS` or the lag of the commit index, whichever is larger.
    pub fn is_following(&self, id: NodeId) -> bool {
        let Some(progress) = self.progress.iter().find(|progress| progress.id == id) else {
            // The leader has no `Progress` for itself.
            return id == self.config.id;
        };
        // If the whole cluster is slow, a member that keeps up with the quorum delays nothing.
        let usual = self.timeline.lag(self.log.commit()).max(FOLLOWING_TICKS);
        progress.state == ProgressState::Replicate
            // The timeline begins with this term, so it understates the lag of a member that is further behind.
            && progress.matched >= self.term_start
            && self.timeline.lag(progress.matched) <= usual
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_counts_ticks_since_the_log_passed_an_index() {
        let mut timeline = Timeline::default();
        assert_eq!(timeline.lag(LogIndex(0)), 0);
        for end in [5, 5, 9, 9, 9, 20] {
            timeline.tick(LogIndex(end), 5);
        }
        let lags = [4, 5, 8, 9, 19, 20, 30].map(|index| timeline.lag(LogIndex(index)));
        assert_eq!(lags, [5, 4, 4, 1, 1, 0, 0]);
    }

    #[test]
    fn maximum_lag_expires_after_two_periods() {
        let mut max_lag = MaxLag::default();
        max_lag.note(7, false);
        max_lag.note(1, true);
        assert_eq!(max_lag.lag(), 7);
        max_lag.note(2, false);
        max_lag.note(0, true);
        assert_eq!(max_lag.lag(), 2);
    }
}
