//! The leader measures its clock against that of the object store, and records when the two begin and cease to differ.
//!
//! The store has dated an object after the time in its name, and before it has acknowledged the upload. That bounds the
//! difference of the clocks from both sides, however late the upload was.

use super::upload::Queued;
use super::{Backup, Stage};
use crate::archive::store_clock::{AGREEING_MS, DATE_STEP_MS};
use crate::archive::times::TOLERANCE_MS;
use crate::archive::{Event, Task};
use crate::node::Node;

/// After this many slow measurements in a row, the leader reports that it cannot confirm its clock.
const SLOW_MAX: u32 = 5;

/// An upload, with Unix times by the clock of its writer.
pub(super) struct Sample {
    pub object: String,
    pub writer: u32,
    pub named_ms: u64,
    pub acknowledged_ms: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Unknown,
    /// The clocks agreed at this Unix time.
    Right(u64),
    Wrong,
}

/// The measurements of one writer.
#[derive(Default)]
pub(super) struct Clock {
    state: State,
    /// The newest upload, and the one whose date a job looks up.
    next: Option<Sample>,
    pending: Option<Sample>,
    /// The monotonic time of the next measurement.
    due_ms: u64,
    /// How far the clock was behind at least, at the last measurement. A negative value means ahead.
    pub error_ms: Option<i64>,
    /// The number of measurements in a row that were too slow to prove anything.
    slow: u32,
    /// Whether the last inventory has lacked the measurement, which may have been on its way.
    was_missed: bool,
}

impl Clock {
    /// Whether the first measurement is due or under way. Without it, no time of this writer is confirmed.
    pub fn awaits_first(&self) -> bool {
        self.state == State::Unknown
            && (self.pending.is_some() || (self.next.is_some() && self.due_ms == 0))
    }

    pub fn is_wrong(&self) -> bool {
        self.state == State::Wrong
    }

    /// Returns the times and the event of an annotation, if the state has changed.
    fn measure(&mut self, sample: &Sample, date_ms: u64) -> Option<((u64, u64), Event)> {
        let lowest_ms = date_ms.wrapping_sub(sample.acknowledged_ms) as i64;
        let highest_ms = date_ms.saturating_add(DATE_STEP_MS).wrapping_sub(sample.named_ms) as i64;
        let (error_ms, now_ms) = (lowest_ms.max(highest_ms.min(0)), sample.acknowledged_ms);
        let before = self.state;
        if error_ms.unsigned_abs() > TOLERANCE_MS {
            (self.state, self.error_ms) = (State::Wrong, Some(error_ms));
            let since_ms = if let State::Right(ms) = before { ms } else { 0 };
            return (before != State::Wrong).then_some(((since_ms, now_ms), Event::Skew(error_ms)));
        }
        // A slow upload proves nothing. A clock near the limit must not cause an annotation for each measurement.
        let is_exact = AGREEING_MS.contains(&lowest_ms) && AGREEING_MS.contains(&highest_ms);
        self.slow = if is_exact { 0 } else { self.slow.saturating_add(1) };
        if self.slow >= SLOW_MAX {
            self.error_ms = Some(if highest_ms > -lowest_ms { highest_ms } else { lowest_ms });
        }
        if self.slow == SLOW_MAX {
            tracing::warn!(
                upload_ms = now_ms.saturating_sub(sample.named_ms),
                "the backup's uploads are too slow to confirm the clock; restores to these times may need --trust-clock"
            );
        }
        if !is_exact || (before == State::Wrong && error_ms.unsigned_abs() > TOLERANCE_MS / 2) {
            return None;
        }
        (self.state, self.error_ms) = (State::Right(now_ms), Some(error_ms));
        (!matches!(before, State::Right(_))).then_some(((now_ms, now_ms), Event::Sync))
    }
}

impl Backup {
    /// Whether the clock has not jumped since `writer` began.
    fn is_current(&self, writer: u32) -> bool {
        writer == self.writer && self.marks.jumps.next().is_none()
    }

    /// A clock that was right needs no measurement while nothing `is_written`, because all times then have one state.
    pub(super) fn note_upload(&mut self, sample: Sample, is_written: bool) {
        if self.is_current(sample.writer)
            && let Stage::Uploading(upload) = &mut self.stage
            && (is_written
                || upload.clock.slow > 0
                || !matches!(upload.clock.state, State::Right(_)))
        {
            upload.clock.next = Some(sample);
        }
    }

    pub(super) fn measure_clock(&mut self, node: &Node) -> Option<Task> {
        let Stage::Uploading(upload) = &mut self.stage else { return None };
        let clock = &mut upload.clock;
        let sample = clock.next.take_if(|_| node.now_ms >= clock.due_ms)?;
        // The first uploads of a writer may be slow, because they catch up.
        let share = if clock.state == State::Unknown { 10 } else { 1 };
        clock.due_ms = node.now_ms + self.settings.idle_interval_ms() / share;
        Some(Task::Date(clock.pending.insert(sample).object.clone()))
    }

    /// Records the last measurement again if the archive has lost it. No time of this writer could be restored without it.
    pub(super) fn keep_measurement(&mut self, node: &Node, is_listed: bool) {
        let is_current = self.is_current(self.writer);
        let Stage::Uploading(upload) = &mut self.stage else { return };
        let clock = &mut upload.clock;
        let is_missed = !is_listed && clock.state != State::Unknown;
        let was_missed = std::mem::replace(&mut clock.was_missed, is_missed);
        let is_queued = upload
            .queue
            .iter()
            .any(|it| matches!(it, Queued::Annotation(it) if it.is_measurement()));
        match (clock.state, clock.error_ms) {
            _ if !(is_missed && was_missed && is_current) || is_queued => {}
            (State::Right(ms), _) => self.annotate((ms, ms), Event::Sync),
            (State::Wrong, Some(ms)) => self.annotate((0, node.unix_ms()), Event::Skew(ms)),
            _ => {}
        }
    }

    pub(super) fn date_found(&mut self, date_ms: Option<u64>) {
        let has_jumped = self.marks.jumps.next().is_some();
        let Stage::Uploading(upload) = &mut self.stage else { return };
        let sample = upload.clock.pending.take().filter(|_| !has_jumped);
        let Some((times, event)) =
            sample.zip(date_ms).and_then(|(it, ms)| upload.clock.measure(&it, ms))
        else {
            return;
        };
        if let Event::Skew(behind_ms) = event {
            tracing::warn!(
                behind_ms,
                "the clock differs from that of the backup's store; restores to these times will need --trust-clock"
            );
        }
        self.annotate(times, event);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn store_that_stays_too_slow_shows_the_possible_error() {
        let (mut clock, object) = (Clock::default(), String::new());
        let sample = Sample { object, writer: 1, named_ms: 10_000, acknowledged_ms: 15_000 };
        for count in 1..=SLOW_MAX {
            assert_eq!(clock.measure(&sample, 15_000), None);
            assert_eq!(clock.error_ms, (count == SLOW_MAX).then_some(6_000));
        }
    }

    #[test]
    fn only_a_change_that_a_measurement_proves_is_recorded() {
        let mut clock = Clock::default();
        // The times of the name, of the acknowledgement and of the store, in seconds.
        for ([named, acknowledged, date], wanted) in [
            ([10, 30, 29], None),
            ([40, 41, 40], Some(((41_000, 41_000), Event::Sync))),
            ([50, 51, 51], None),
            ([60, 90, 90], None),
            ([100, 101, 106], Some(((51_000, 101_000), Event::Skew(5_000)))),
            ([110, 111, 100], None),
            ([120, 120, 122], None),
            ([130, 130, 130], Some(((130_000, 130_000), Event::Sync))),
            ([140, 141, 130], Some(((130_000, 141_000), Event::Skew(-9_000)))),
        ] {
            let (named_ms, acknowledged_ms) = (named * 1_000, acknowledged * 1_000);
            let sample = Sample { object: String::new(), writer: 1, named_ms, acknowledged_ms };
            assert_eq!(clock.measure(&sample, date * 1_000), wanted, "second {named}");
        }
    }
}
