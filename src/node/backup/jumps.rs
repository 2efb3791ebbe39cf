//! The jumps of this member's clock that the archive may still lack.
//!
//! Every member keeps a jump until the archive has a later entry. The uploader of that entry has recorded its own jumps
//! before it. So a jump outlasts failed uploads and leader changes. A [`ClockRecord`] takes it across a restart.
//!
//! That archive may be the wrong one, such as an unmounted directory. So the times that the clock has shown before a jump
//! outlast it, and each run of uploads records those that are still to come. That ends once the member has run for the
//! retention since the last jump, because nobody can want their first state then.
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
/// A jump ahead by at most this does not begin a new period of `Jumps::since_ms`.
const SKIPPED_MAX_MS: u64 = 60_000;
/// Maximum number of periods in a member's status.
const REPORTED_MAX: usize = 16;
/// Coming times are kept for this long even with a shorter retention, which covers any wrong time zone.
const KEPT_MIN_MS: u64 = 24 * 3_600_000;
/// A status has the remaining time in these steps, so that it rarely changes. They are added to the retention.
const KEPT_STEP_MS: u64 = 3_600_000;
/// Maximum number of periods in `Jumps::shown`. Beyond it, the nearest ones are joined.
const SHOWN_MAX: usize = 64;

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

    fn is_far_ahead(&self) -> bool {
        self.to_ms.saturating_sub(self.from_ms) > SKIPPED_MAX_MS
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
    /// The periods that the clock has shown before its jumps. They stay when the jumps are dropped. They come from a
    /// leader's summary, a peer's status, the clock record, and dropped jumps that began a new period.
    shown: Vec<Period>,
    /// For how long after a jump the coming times in `shown` are kept, and how much of that remains.
    kept_ms: u64,
    remaining_ms: u64,
}

impl Jumps {
    /// `unix_ms` is the time at which the process begins.
    pub fn new(unix_ms: u64, retention_ms: u64) -> Jumps {
        let kept_ms = retention_ms.max(KEPT_MIN_MS).saturating_add(KEPT_STEP_MS);
        Jumps { since_ms: unix_ms.saturating_sub(BEFORE_START_MS), kept_ms, ..Jumps::default() }
    }

    /// Notes that the member has run for `elapsed_ms` more, up to the Unix time `unix_ms`.
    #[inline]
    pub fn age(&mut self, elapsed_ms: u64, unix_ms: u64) {
        self.remaining_ms = self.remaining_ms.saturating_sub(elapsed_ms);
        if self.remaining_ms == 0 && self.shown.last().is_some_and(|it| it.1 > unix_ms) {
            let past = self.shown.iter().map(|it| (it.0, it.1.min(unix_ms)));
            self.shown = merged(past.collect(), SHOWN_MAX);
        }
    }

    /// For how much longer the coming times are kept. It is rounded down, so that peers cannot renew it for each other.
    pub fn remaining_ms(&self) -> u64 {
        self.remaining_ms - self.remaining_ms % KEPT_STEP_MS
    }

    /// Keeps the coming times for at least `remaining_ms`.
    pub fn keep_for(&mut self, remaining_ms: u64) {
        self.remaining_ms = self.remaining_ms.max(remaining_ms.min(self.kept_ms));
    }

    /// Builds the clock record for the Unix time `unix_ms`. The member reads it after a restart.
    pub fn record(&self, unix_ms: u64, uptime: Uptime) -> ClockRecord {
        let earlier =
            self.jumps.iter().map(|(it, since_ms)| (*since_ms, it.readings(it.from_ms)[1]));
        ClockRecord {
            skipped: self.skipped(self.jumps.len()),
            current: (self.since_ms, unix_ms),
            earlier: earlier.chain(self.shown.iter().copied()).collect(),
            remaining_ms: self.remaining_ms,
            uptime,
        }
    }

    /// Loads the record of an earlier process at the Unix time `unix_ms`. A period that ends in the future becomes a jump
    /// back to `unix_ms`, and a past one a jump of length 0. Returns the size of the jump during the downtime, if any.
    pub fn restore(&mut self, record: ClockRecord, unix_ms: u64, uptime: Uptime) -> Option<i64> {
        let ClockRecord {
            skipped, current: (first_ms, saved_ms), mut earlier, remaining_ms, ..
        } = record;
        // The period includes the downtime, because another member may have led with the same clock.
        let down_ms = uptime.since(record.uptime);
        let reached_ms = saved_ms.saturating_add(down_ms.unwrap_or(0));
        let is_behind = reached_ms.saturating_sub(unix_ms) > JUMP_MS;
        let is_ahead = down_ms.is_some() && unix_ms.saturating_sub(reached_ms) > TOLERANCE_MS;
        self.keep_for(if is_behind { self.kept_ms } else { remaining_ms });
        let last_ms = saved_ms.saturating_add(down_ms.unwrap_or(AFTER_RECORD_MS));
        // The margin keeps a small step back from being recorded as a jump.
        let past_ms = last_ms.min(unix_ms.saturating_sub(JUMP_MS));
        earlier.push((first_ms, if is_behind { last_ms } else { past_ms }));
        for (first_ms, last_ms) in merged(earlier, usize::MAX).into_iter().rev() {
            let jump = Jump { from_ms: last_ms, to_ms: last_ms.min(unix_ms), ..Jump::default() };
            self.jumps.push_front((jump, first_ms));
            match last_ms >= self.since_ms {
                true => self.since_ms = self.since_ms.min(first_ms),
                false => self.remember([(first_ms, last_ms)]),
            }
        }
        for (from_ms, to_ms) in skipped.into_iter().chain(is_ahead.then_some((saved_ms, unix_ms))) {
            self.jumps.push_front((Jump { from_ms, to_ms, ..Jump::default() }, from_ms));
        }
        (is_behind || is_ahead).then_some(unix_ms.wrapping_sub(reached_ms) as i64)
    }

    /// The periods that the clock has shown before it was set back. `unix_ms` is the present time.
    pub fn repeated(&self, unix_ms: u64) -> Vec<Period> {
        let mut repeated = Vec::from_iter(self.shown_after(unix_ms));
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

    /// The kept periods that the clock has not passed at the Unix time `unix_ms`.
    pub fn recorded(&self, unix_ms: u64) -> Vec<Period> {
        merged(self.shown_after(unix_ms).collect(), REPORTED_MAX)
    }

    /// Keeps those `periods` that end after the Unix time `unix_ms`, even if their jumps are dropped. Returns whether one
    /// has coming times that this member did not know as repeated.
    pub fn keep(&mut self, periods: &[Period], unix_ms: u64) -> bool {
        let coming = periods.iter().take(REPORTED_MAX).filter(|(_, last_ms)| *last_ms > unix_ms);
        let known = self.repeated(unix_ms);
        let is_new = coming.clone().any(|(first_ms, last_ms)| {
            !known.iter().any(|it| {
                it.0.saturating_sub(TOLERANCE_MS) <= unix_ms.max(*first_ms)
                    && *last_ms <= it.1.saturating_add(TOLERANCE_MS)
            })
        });
        self.remember(coming.copied());
        is_new
    }

    fn remember(&mut self, periods: impl IntoIterator<Item = Period>) {
        self.shown = merged(self.shown.iter().copied().chain(periods).collect(), SHOWN_MAX);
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
        if jump.to_ms < jump.from_ms {
            self.remaining_ms = self.kept_ms;
        }
        let [to_ms, _] = jump.readings(jump.to_ms);
        self.since_ms = if jump.is_far_ahead() { to_ms } else { to_ms.min(self.since_ms) };
    }

    fn pop(&mut self) -> Option<Jump> {
        self.passed = self.passed.saturating_sub(1);
        let (jump, since_ms) = self.jumps.pop_front()?;
        if jump.is_far_ahead() || since_ms < self.since_ms {
            self.remember([(since_ms, jump.readings(jump.from_ms)[1])]);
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
        repeated.extend(self.shown_after(first_ms).filter(|it| !is_of_pending(it)));
        let repeated = merged(repeated, usize::MAX);
        self.remember(repeated.iter().copied());
        let back = repeated.into_iter().map(|(low_ms, high_ms)| (high_ms, low_ms));
        let all = back.chain(self.skipped(self.passed));
        all.map(|(from_ms, to_ms)| Event::EarlierJump(from_ms, to_ms)).collect()
    }

    fn shown_after(&self, unix_ms: u64) -> impl Iterator<Item = Period> {
        self.shown.iter().copied().filter(move |(_, last_ms)| *last_ms > unix_ms)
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
            let mut jumps = Jumps::new(1_000_000, 0);
            for (from_s, to_s) in seen {
                jumps.add(Jump { from_ms: from_s * 1_000, to_ms: to_s * 1_000, ..Jump::default() });
            }
            let wanted = wanted.iter().map(|it| Event::EarlierJump(it.0 * 1_000, it.1 * 1_000));
            jumps.begin_after(0);
            assert_eq!(jumps.summary(first_s * 1_000), Vec::from_iter(wanted), "{seen:?}");
        }
    }

    #[test]
    fn times_of_a_clock_that_was_years_ahead_are_recorded_for_the_retention_despite_restarts() {
        const DAY_MS: u64 = 24 * 3_600_000;
        let (ahead_ms, retention_ms) = (1_000 * DAY_MS, 7 * DAY_MS);
        let mut jumps = Jumps::new(ahead_ms, retention_ms);
        jumps.add(Jump { from_ms: ahead_ms, to_ms: DAY_MS, ..Jump::default() });
        let is_recorded = (1..=10).map(|day| {
            jumps.begin_after(0);
            let is_recorded = !jumps.summary(day * DAY_MS).is_empty();
            jumps.drop_before(1);
            let (unix_ms, uptime) = ((day + 1) * DAY_MS, Uptime::default());
            jumps.age(DAY_MS, unix_ms);
            let record = ClockRecord::decode(&jumps.record(unix_ms, uptime).encode()).unwrap();
            jumps = Jumps::new(unix_ms, retention_ms);
            assert_eq!(jumps.restore(record, unix_ms, uptime), None);
            is_recorded
        });
        assert_eq!(Vec::from_iter(is_recorded), [&[true; 8][..], &[false; 2]].concat());
    }
}
