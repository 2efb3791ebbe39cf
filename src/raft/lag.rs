//! Replication lag, measured in time: the age of the oldest entry that a member has not acknowledged.
//!
//! An entry count would say little: 1,000 entries take no time in one cluster and minutes in another.

use std::collections::VecDeque;

use super::Raft;
use super::progress::ProgressState;
use super::types::{LogIndex, NodeId};

/// A follower always counts as caught up with the leader if its replication lag is at most this many ticks. One tick
/// allows for the follower's response time. The other allows for rounding, because the leader measures only once per
/// tick.
const FOLLOWING_TICKS: u32 = 2;
/// The length, in election timeouts, of the period over which the leader tracks each member's maximum replication lag.
/// The leader remembers the maximum of the current and of the previous period.
const MEMORY_ELECTIONS: u32 = 5;

/// The leader's last log index at each recent tick. The leader uses this record to work out how many ticks a follower's
/// log is behind.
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

    /// Returns how many ticks a member is behind the leader if its log ends at `index`. That is the age of the first
    /// entry that the member lacks. Returns 0 if the member lacks no entry, or only entries appended since the last
    /// tick.
    fn lag(&self, index: LogIndex) -> u32 {
        // The log of a leader only grows, so `ends` is sorted.
        (self.ends.len() - self.ends.partition_point(|end| *end <= index)) as u32
    }
}

/// The highest replication lag, in ticks, that a member has had recently. Time is divided into periods of several
/// election timeouts. Only the current and the previous period count, so that old peaks expire.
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
    /// Restarts the measurement of replication lag. Called when this member becomes leader.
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

    /// On the leader: how many ticks ago it appended the oldest entry that is not yet durable on its own disk. 0 if all
    /// entries are durable.
    pub fn own_lag(&self) -> u32 {
        self.timeline.lag(self.log.persisted())
    }

    /// On the leader: the highest recent replication lag of member `id`, in ticks. `None` for an unknown member, and
    /// until this member has been leader for two election timeouts.
    pub fn slowest_lag(&self, id: NodeId) -> Option<u32> {
        let progress = self.progress.iter().find(|progress| progress.id == id)?;
        let is_known = self.timeline.age >= 2 * self.config.election_ticks;
        is_known.then(|| progress.max_lag.lag())
    }

    /// On the leader: whether member `id` is caught up, so that waiting for its acknowledgements would not slow down
    /// commits. A member is caught up if it lags by only a couple of ticks (`FOLLOWING_TICKS`), or by no more than the
    /// commit index does.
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
    fn replication_lag_is_the_age_in_ticks_of_the_oldest_missing_entry() {
        let mut timeline = Timeline::default();
        assert_eq!(timeline.lag(LogIndex(0)), 0);
        for end in [5, 5, 9, 9, 9, 20] {
            timeline.tick(LogIndex(end), 5);
        }
        let lags = [4, 5, 8, 9, 19, 20, 30].map(|index| timeline.lag(LogIndex(index)));
        assert_eq!(lags, [5, 4, 4, 1, 1, 0, 0]);
    }

    #[test]
    fn old_peaks_in_replication_lag_expire() {
        let mut max_lag = MaxLag::default();
        max_lag.note(7, false);
        max_lag.note(1, true);
        assert_eq!(max_lag.lag(), 7);
        max_lag.note(2, false);
        max_lag.note(0, true);
        assert_eq!(max_lag.lag(), 2);
    }
}
