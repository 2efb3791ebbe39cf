//! Compares the clocks of the leaders with that of the object store, which dates each object.
//!
//! The store's clock may be wrong too, and a copy of an archive has new dates. So the dates never choose a state. They
//! only confirm the times of the leaders, or put them in doubt.

use std::collections::BTreeMap;

use super::names::{Event, Name};
use super::times::TOLERANCE_MS;

/// S3 dates its objects in whole seconds.
const AGREEMENT_MS: u64 = TOLERANCE_MS + 1_000;

/// The times and dates of one writer's objects. An offset is a date minus a time.
#[derive(Clone)]
struct Uploads {
    /// The lowest and the highest value.
    times: (u64, u64),
    dates: (u64, u64),
    /// Any upload may be delayed, so the lowest offset counts.
    offset_ms: i64,
    /// The number of objects whose time is ahead of their date, and of those whose time agrees with it.
    ahead: u64,
    agreeing: u64,
    /// Whether any object is of a kind that is uploaded without a delay.
    has_prompt: bool,
    /// The number of all objects.
    count: u64,
    /// The last time that agrees with its date.
    agreed_ms: u64,
}

impl Uploads {
    /// How far the writer's clock was behind that of the store at most. A negative value means ahead.
    fn offset_ms(&self) -> i64 {
        // The store's clock may have jumped for a moment, and so may that of a writer of release 0.3.0.
        if self.ahead > 0 && self.agreeing > 2 * self.ahead { 0 } else { self.offset_ms }
    }

    fn agrees(&self) -> bool {
        self.offset_ms().unsigned_abs() <= AGREEMENT_MS
    }

    /// Whether the offset may be the wait for the next upload, with a long upload interval.
    fn may_have_waited(&self) -> bool {
        let interval_ms = (self.dates.1 - self.dates.0).checked_div(self.count.saturating_sub(2));
        !self.has_prompt && interval_ms.is_none_or(|ms| self.offset_ms().unsigned_abs() / 2 <= ms)
    }

    /// Whether the dates have advanced about as fast as the times. Those of a copy do not.
    fn keeps_pace(&self) -> bool {
        let [times_ms, dates_ms] = [self.times, self.dates].map(|(first, last)| last - first);
        times_ms > AGREEMENT_MS && (times_ms / 2..times_ms.saturating_mul(2)).contains(&dates_ms)
    }
}

#[derive(Clone, Default)]
pub(super) struct StoreClock {
    writers: BTreeMap<u32, Uploads>,
    /// The last date of any object.
    last_ms: u64,
    /// The date of one snapshot, and whether another one differs. Some stores give all objects of a listing one date.
    snapshot_ms: Option<u64>,
    advances: bool,
}

impl StoreClock {
    /// Notes that the store has received the object `name` at its Unix time `stored_ms`.
    pub fn add(&mut self, name: &Name, stored_ms: u64) {
        let (writer, ms) = match name {
            // A last time before the first may be from before a jump of the clock.
            Name::Segment(it) => (it.writer, it.last_ms.max(it.first_ms)),
            Name::Snapshot(it) => (it.writer, it.ms),
            Name::Annotation(it) => (it.writer, it.until_ms),
        };
        self.last_ms = self.last_ms.max(stored_ms);
        if matches!(name, Name::Snapshot(_)) {
            self.advances |= *self.snapshot_ms.get_or_insert(stored_ms) != stored_ms;
        }
        let event = if let Name::Annotation(it) = name { Some(it.event) } else { None };
        self.add_reading((writer, ms), stored_ms, event.is_some_and(|it| it != Event::Snapshot));
        if let Some(Event::Jump(to_ms)) = event {
            self.add_reading((writer.wrapping_add(1), to_ms), stored_ms, true);
        }
    }

    fn add_reading(&mut self, (writer, ms): (u32, u64), stored_ms: u64, is_prompt: bool) {
        let offset_ms = stored_ms.wrapping_sub(ms) as i64;
        let first = Uploads {
            times: (ms, ms),
            dates: (stored_ms, stored_ms),
            offset_ms,
            ahead: 0,
            agreeing: 0,
            has_prompt: false,
            count: 0,
            agreed_ms: 0,
        };
        let it = self.writers.entry(writer).or_insert(first);
        it.times = (it.times.0.min(ms), it.times.1.max(ms));
        it.dates = (it.dates.0.min(stored_ms), it.dates.1.max(stored_ms));
        it.offset_ms = it.offset_ms.min(offset_ms);
        it.count += 1;
        it.has_prompt |= is_prompt;
        it.ahead += u64::from(ms.saturating_sub(stored_ms) > AGREEMENT_MS);
        if ms.abs_diff(stored_ms) <= AGREEMENT_MS {
            (it.agreeing, it.agreed_ms) = (it.agreeing + 1, it.agreed_ms.max(ms));
        }
    }

    /// The store's time when the clock of `writer` showed the Unix time `ms`.
    pub fn date_ms(&self, writer: u32, ms: u64) -> Option<u64> {
        self.writers
            .get(&writer)
            .filter(|_| self.advances)
            .map(|it| ms.saturating_add_signed(it.offset_ms()))
    }

    /// How long before the last upload that was.
    pub fn age_ms(&self, writer: u32, ms: u64) -> Option<u64> {
        Some(self.last_ms.saturating_sub(self.date_ms(writer, ms)?))
    }

    /// Whether the store confirms that two writers have had the same clock.
    pub fn agree(&self, [a, b]: [u32; 2]) -> bool {
        let both = self.writers.get(&a).zip(self.writers.get(&b));
        both.is_some_and(|(a, b)| a.offset_ms().abs_diff(b.offset_ms()) <= AGREEMENT_MS)
    }

    /// The offset of `writer`, if the store does not confirm its clock.
    pub fn error_ms(&self, writer: u32) -> Option<i64> {
        self.writers.get(&writer).filter(|it| !it.agrees()).map(Uploads::offset_ms)
    }

    /// Whether no date has confirmed the clock of `writer` since it showed the Unix time `ms`. The clocks of a
    /// paused machine fall behind without a jump.
    pub fn has_drifted_by(&self, writer: u32, ms: u64) -> bool {
        self.writers.get(&writer).is_some_and(|it| it.agreed_ms < ms.min(it.times.1))
    }

    /// Whether the store and another writer contradict the clock of `writer`, and a copy of the archive cannot explain that.
    pub fn refutes(&self, writer: u32) -> bool {
        let Some(own) = self.writers.get(&writer).filter(|it| !it.agrees()) else { return false };
        self.writers.values().filter(|it| it.agrees()).any(|witness| {
            let is_no_copy =
                own.keeps_pace() || own.dates.0.saturating_sub(witness.dates.0) > AGREEMENT_MS;
            own.offset_ms() < 0 || (!own.may_have_waited() && is_no_copy)
        })
    }
}
