//! The jumps of this member's clock that the archive may still lack.
//!
//! Every member keeps a jump until the archive has a later entry. The uploader of that entry has recorded its own jumps
//! before it. So a jump outlasts failed uploads and leader changes. A [`ClockRecord`] takes it across a restart.
//!
//! A member whose machine was off, or that is new, has missed jumps of a clock that all members share. It learns them from
//! the statuses of its peers. A status precedes the sender's votes, so a leader has those of a majority.

use std::collections::VecDeque;

use super::clock_record::{CLOCK_RECORD_INTERVAL_MS, ClockRecord, Period, Uptime, merged};
use crate::archive::times::TOLERANCE_MS;
use crate::archive::{Event, IDLE_INTERVAL_MS};

/// A change of the wall clock by more than this is a jump.
pub(super) const JUMP_MS: u64 = 500;
/// Maximum number of jumps that wait for their upload. More leave a gap.
const JUMPS_MAX: usize = 4_096;
/// The clock is assumed to have run for this long before the process began. The last leader may not have recorded that time.
const BEFORE_START_MS: u64 = 2 * IDLE_INTERVAL_MS;
/// Before a reboot, a process may have run for this long after the time of its last record.
const AFTER_RECORD_MS: u64 = 2 * CLOCK_RECORD_INTERVAL_MS;
/// A future period is kept only if it begins within this time, which covers any wrong time zone. Otherwise a clock that
/// was years ahead would cause annotations for years.
const REPEATING_MAX_MS: u64 = 24 * 3_600_000;
/// A jump ahead by at most this does not begin a new period of `Jumps::since_ms`.
const SKIPPED_MAX_MS: u64 = 60_000;
/// Maximum number of periods in a member's status.
const REPORTED_MAX: usize = 16;
/// Maximum number of periods in `Jumps::ended`.
const ENDED_MAX: usize = 8;

/// A jump of the wall clock after the entry at `index`.
#[derive(Clone, Copy, Default)]
pub(super) struct Jump {
    pub index: u64,
    /// The Unix times before and after the jump, as if it had happened at this monotonic time. A leader without a majority
    /// dates it back to its last proof.
    pub from_ms: u64,
    pub to_ms: u64,
    pub monotonic_ms: u64,
    /// The monotonic times between which it has really happened. They are far apart if the process was paused.
    pub between_ms: (u64, u64),
}

impl Jump {
    /// Whether the clock may have run on for some time after `from_ms`.
    pub fn is_dated_back(&self) -> bool {
        self.between_ms.1 - self.monotonic_ms > JUMP_MS
    }

    /// The earliest and the latest reading at the real time of the jump, of the clock that shows `ms` at `monotonic_ms`.
    fn readings(&self, ms: u64) -> [u64; 2] {
        <[u64; 2]>::from(self.between_ms).map(|it| ms.saturating_add(it - self.monotonic_ms))
    }
}

#[derive(Default)]
pub(super) struct Jumps {
    /// Each jump, and the value of `since_ms` before it.
    jumps: VecDeque<(Jump, u64)>,
    /// How many of them the current run of uploads has passed.
    passed: usize,
    /// The index of the last jump that did not fit.
    lost: u64,
    /// The clock may have shown all times from this Unix time up to now.
    since_ms: u64,
    /// The periods that the clock is repeating, or will repeat within `REPEATING_MAX_MS`. Each summary includes them,
    /// because the last one may have gone to the wrong archive, such as an unmounted directory.
    repeating: Vec<Period>,
    /// The last periods before `since_ms` whose jumps were dropped. The clock may still be set back into them.
    ended: VecDeque<Period>,
}

impl Jumps {
    /// `unix_ms` is the time at which the process begins.
    pub fn new(unix_ms: u64) -> Jumps {
        Jumps { since_ms: unix_ms.saturating_sub(BEFORE_START_MS), ..Jumps::default() }
    }

    /// Builds the clock record for the Unix time `unix_ms`. The member reads it after a restart.
    pub fn record(&self, unix_ms: u64, uptime: Uptime) -> ClockRecord {
        let earlier =
            self.jumps.iter().map(|(it, since_ms)| (*since_ms, it.readings(it.from_ms)[1]));
        ClockRecord {
            skipped: self.skipped(self.jumps.len()),
            current: (self.since_ms, unix_ms),
            earlier: earlier
                .chain(self.repeating_after(unix_ms))
                .chain(self.ended.iter().copied())
                .collect(),
            uptime,
        }
    }

    /// Loads the record of an earlier process at the Unix time `unix_ms`. A period that ends in the future becomes a jump
    /// back to `unix_ms`, and a past one a jump of length 0. Returns the size of the jump during the downtime, if any.
    pub fn restore(&mut self, record: ClockRecord, unix_ms: u64, uptime: Uptime) -> Option<i64> {
        let ClockRecord { skipped, current: (first_ms, saved_ms), mut earlier, .. } = record;
        // The period includes the downtime, because another member may have led with the same clock.
        let down_ms = uptime.since(record.uptime);
        let reached_ms = saved_ms.saturating_add(down_ms.unwrap_or(0));
        let is_behind = reached_ms.saturating_sub(unix_ms) > JUMP_MS;
        let is_ahead = down_ms.is_some() && unix_ms.saturating_sub(reached_ms) > TOLERANCE_MS;
        let last_ms = saved_ms.saturating_add(down_ms.unwrap_or(AFTER_RECORD_MS));
        // The margin keeps a small step back from being recorded as a jump.
        let past_ms = last_ms.min(unix_ms.saturating_sub(JUMP_MS));
        earlier.push((first_ms, if is_behind { last_ms } else { past_ms }));
        for (first_ms, last_ms) in merged(earlier, usize::MAX).into_iter().rev() {
            let jump = Jump { from_ms: last_ms, to_ms: last_ms.min(unix_ms), ..Jump::default() };
            self.jumps.push_front((jump, first_ms));
            if last_ms >= self.since_ms {
                self.since_ms = self.since_ms.min(first_ms);
            }
        }
        for (from_ms, to_ms) in skipped.into_iter().chain(is_ahead.then_some((saved_ms, unix_ms))) {
            self.jumps.push_front((Jump { from_ms, to_ms, ..Jump::default() }, from_ms));
        }
        (is_behind || is_ahead).then_some(unix_ms.wrapping_sub(reached_ms) as i64)
    }

    /// The periods that the clock has shown before it was set back. `unix_ms` is the present time.
    pub fn repeated(&self, unix_ms: u64) -> Vec<Period> {
        let mut repeated = Vec::from_iter(self.repeating_after(unix_ms));
        let mut lowest_ms = u64::MAX;
        for (jump, since_ms) in self.jumps.iter().rev() {
            lowest_ms = lowest_ms.min(jump.readings(jump.to_ms)[0]);
            let [_, from_ms] = jump.readings(jump.from_ms);
            if from_ms.saturating_sub(lowest_ms) > JUMP_MS {
                repeated.push((lowest_ms.max(*since_ms), from_ms));
            }
        }
        merged(repeated, REPORTED_MAX)
    }

    /// The periods that a leader has recorded as repeated, and that the clock has not passed at the Unix time `unix_ms`.
    pub fn recorded(&self, unix_ms: u64) -> Vec<Period> {
        merged(self.repeating_after(unix_ms).collect(), REPORTED_MAX)
    }

    /// Keeps `periods` for each summary until the clock has passed them, even if their jumps are dropped.
    pub fn keep(&mut self, periods: &[Period], unix_ms: u64) {
        let is_coming =
            |it: &&Period| it.1 > unix_ms && it.0.saturating_sub(unix_ms) < REPEATING_MAX_MS;
        let new = periods.iter().take(REPORTED_MAX).filter(is_coming);
        let old = self.repeating_after(unix_ms.saturating_sub(REPEATING_MAX_MS));
        self.repeating = merged(old.chain(new.copied()).collect(), JUMPS_MAX);
    }

    /// Takes over the periods that a peer has [`Jumps::repeated`] before this process first heard from it. Returns whether
    /// one ends after the Unix time `unix_ms`. The others matter if this clock is set back later.
    pub fn adopt(&mut self, repeated: &[Period], unix_ms: u64) -> bool {
        let room = JUMPS_MAX.saturating_sub(self.jumps.len()).min(REPORTED_MAX);
        for &(first_ms, last_ms) in repeated.iter().take(room) {
            let jump = Jump { from_ms: last_ms, to_ms: last_ms.min(unix_ms), ..Jump::default() };
            self.jumps.push_front((jump, first_ms));
            self.passed += 1;
        }
        repeated.iter().take(room).any(|(_, last_ms)| *last_ms > unix_ms)
    }

    /// Compares the jumps with the periods that a peer has [`Jumps::repeated`]. If a jump begins within one, the two members
    /// share a clock, and the peer may know the times that it has shown before this process began.
    pub fn extend_back(&mut self, repeated: &[Period]) {
        for (jump, since_ms) in &mut self.jumps {
            let [_, from_ms] = jump.readings(jump.from_ms);
            let is_same =
                |it: &&Period| (it.0..=it.1.saturating_add(TOLERANCE_MS)).contains(&from_ms);
            let same = repeated.iter().take(REPORTED_MAX).filter(is_same);
            *since_ms = same.map(|(first_ms, _)| *first_ms).fold(*since_ms, u64::min);
        }
    }

    pub fn add(&mut self, jump: Jump) {
        if self.jumps.len() >= JUMPS_MAX {
            self.lost = self.pop().map_or(self.lost, |it| it.index);
        }
        self.jumps.push_back((jump, self.since_ms));
        let [to_ms, _] = jump.readings(jump.to_ms);
        if jump.to_ms < jump.from_ms {
            let again = Vec::from_iter(self.ended.iter().map(|it| (it.0.max(to_ms), it.1)));
            self.keep(&again, to_ms);
        }
        let is_far_ahead = jump.to_ms.saturating_sub(jump.from_ms) > SKIPPED_MAX_MS;
        self.since_ms = if is_far_ahead { to_ms } else { to_ms.min(self.since_ms) };
    }

    fn pop(&mut self) -> Option<Jump> {
        self.passed = self.passed.saturating_sub(1);
        let (jump, since_ms) = self.jumps.pop_front()?;
        if since_ms < self.since_ms {
            self.ended.push_front((since_ms, jump.readings(jump.from_ms)[1]));
            self.ended.truncate(ENDED_MAX);
        }
        Some(jump)
    }

    /// The first jump that the uploads have not passed.
    pub fn next(&self) -> Option<Jump> {
        self.jumps.get(self.passed).map(|(jump, _)| *jump)
    }

    pub fn pass(&mut self) {
        self.passed += 1;
    }

    /// Begins a run of uploads after `index`. The jumps up to there get no annotation of their own.
    pub fn begin_after(&mut self, index: u64) {
        self.passed = self.jumps.partition_point(|(jump, _)| jump.index <= index);
    }

    /// Sums up the passed jumps for uploads that go on at the Unix time `first_ms`. There is one event for each period that
    /// the uploads may repeat, and one for all times that were skipped.
    pub fn summary(&mut self, first_ms: u64) -> Vec<Event> {
        let pending = self.jumps.range(self.passed..).map(|(jump, _)| jump.to_ms);
        let first_ms = pending.fold(first_ms, u64::min);
        let (mut lowest_ms, mut repeated) = (first_ms, Vec::new());
        for (jump, since_ms) in self.jumps.range(..self.passed).rev() {
            let (from_ms, to_ms) = (jump.readings(jump.from_ms), jump.readings(jump.to_ms));
            lowest_ms = lowest_ms.min(to_ms[0]);
            if from_ms[1] > first_ms {
                repeated.push((lowest_ms.max(*since_ms), from_ms[1]));
            }
            // These times look skipped, so nothing else would show that a later jump repeats them.
            if jump.from_ms < jump.to_ms && jump.is_dated_back() {
                repeated.push((jump.from_ms, from_ms[1]));
            }
        }
        // The period of a jump that is still to be passed would also refuse the times before that jump.
        let is_of_pending = |(_, last_ms): &Period| {
            let mut pending = self.jumps.range(self.passed..).map(|(jump, _)| jump);
            pending.any(|it| {
                it.to_ms < it.from_ms
                    && it.readings(it.from_ms)[1].abs_diff(*last_ms) <= TOLERANCE_MS
            })
        };
        repeated.extend(self.repeating_after(first_ms).filter(|it| !is_of_pending(it)));
        let repeated = merged(repeated, usize::MAX);
        self.repeating = repeated.clone();
        self.repeating.retain(|it| it.0.saturating_sub(first_ms) < REPEATING_MAX_MS);
        let back = repeated.into_iter().map(|(low_ms, high_ms)| (high_ms, low_ms));
        let all = back.chain(self.skipped(self.passed));
        all.map(|(from_ms, to_ms)| Event::EarlierJump(from_ms, to_ms)).collect()
    }

    fn repeating_after(&self, unix_ms: u64) -> impl Iterator<Item = Period> {
        self.repeating.iter().copied().filter(move |(_, last_ms)| *last_ms > unix_ms)
    }

    /// Returns one period that covers all times skipped by the first `count` jumps.
    fn skipped(&self, count: usize) -> Option<Period> {
        let ahead = self.jumps.range(..count).map(|it| it.0).filter(|it| it.from_ms < it.to_ms);
        let periods = ahead.map(|it| (it.readings(it.from_ms)[0], it.readings(it.to_ms)[1]));
        periods.reduce(|one, other| (one.0.min(other.0), one.1.max(other.1)))
    }

    /// Forgets the jumps before the entry at `index`, which was written after them and is in a segment of the archive.
    pub fn drop_before(&mut self, index: u64) {
        while self.jumps.front().is_some_and(|(jump, _)| jump.index < index) {
            self.pop();
        }
    }

    /// Notes that the log was replaced, so that all jumps precede any entry that this member can upload.
    pub fn forget_indexes(&mut self) {
        self.jumps.iter_mut().for_each(|(jump, _)| jump.index = 0);
        self.lost = 0;
    }

    pub fn has_lost_after(&self, index: u64) -> bool {
        self.lost > index
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_uploads_record_the_times_that_they_may_repeat_and_those_that_were_skipped() {
        type Pairs = &'static [(u64, u64)];
        // The jumps and the events, in seconds. The process has begun at 1,000.
        let cases: [(Pairs, u64, Pairs); 6] = [
            (&[(1_100, 1_085)], 1_090, &[(1_100, 1_085)]),
            (&[(1_100, 1_085)], 1_100, &[]),
            (&[(1_005, 100)], 110, &[(1_005, 940)]),
            (&[(1_100, 9_000), (9_003, 1_103)], 1_110, &[(9_003, 9_000), (1_100, 9_000)]),
            (&[(1_100, 1_095), (1_096, 1_000)], 1_001, &[(1_100, 1_000)]),
            (&[(1_100, 1_100), (1_101, 1_050)], 1_051, &[(1_101, 1_050)]),
        ];
        for (seen, first_s, wanted) in cases {
            let mut jumps = Jumps::new(1_000_000);
            for (from_s, to_s) in seen {
                jumps.add(Jump { from_ms: from_s * 1_000, to_ms: to_s * 1_000, ..Jump::default() });
            }
            let wanted = wanted.iter().map(|it| Event::EarlierJump(it.0 * 1_000, it.1 * 1_000));
            jumps.begin_after(0);
            assert_eq!(jumps.summary(first_s * 1_000), Vec::from_iter(wanted), "{seen:?}");
        }
    }
}
