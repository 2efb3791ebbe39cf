//! The dates of each writer's objects, by the clock of the object store.
//!
//! An upload may be late, and a copy of an archive has new dates. So a date only shows how far a writer's clock was behind
//! at most, or how far it was ahead at least.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::MERGE_INTERVAL_MS;
use super::names::{Event, Name};
use super::times::TOLERANCE_MS;

/// S3 dates its objects in whole seconds.
pub(crate) const DATE_STEP_MS: u64 = 1_000;
/// The offsets at which a date agrees with a time. An object takes up to two seconds to get its proof and its upload.
pub(crate) const AGREEING_MS: std::ops::RangeInclusive<i64> =
    -((TOLERANCE_MS + DATE_STEP_MS) as i64)..=TOLERANCE_MS as i64 + 2_000;
/// A merged segment can be this late.
pub(super) const MERGED_LATE_MS: u64 = 2 * MERGE_INTERVAL_MS;

/// The times and dates of one writer's objects. An offset is a date minus a time.
#[derive(Clone)]
pub(super) struct Uploads {
    /// The lowest and the highest value.
    pub times: (u64, u64),
    dates: (u64, u64),
    pub lowest_offset_ms: i64,
    /// The last time that agrees with its date.
    pub agreed_ms: Option<u64>,
    /// The first and the last time that is ahead of its date.
    pub ahead_ms: Option<(u64, u64)>,
    /// The periods from the time to the date of segments that are later than a merged one.
    pub late_ms: Vec<Range<u64>>,
}

impl Uploads {
    /// Whether the dates have advanced at least half as fast as the times. Those of a copy do not.
    pub fn keeps_pace(&self) -> bool {
        let [times_ms, dates_ms] = [self.times, self.dates].map(|(first, last)| last - first);
        times_ms > TOLERANCE_MS + DATE_STEP_MS && dates_ms >= times_ms / 2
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
        let (writer, ms) = name.reading();
        self.last_ms = self.last_ms.max(stored_ms);
        // Any later leader may have uploaded this one.
        if matches!(name, Name::Annotation(it) if it.is_of_snapshot()) {
            return;
        }
        if matches!(name, Name::Snapshot(_)) {
            self.advances |= *self.snapshot_ms.get_or_insert(stored_ms) != stored_ms;
        }
        self.add_reading(writer, ms, stored_ms);
        if matches!(name, Name::Segment(_))
            && stored_ms.saturating_sub(ms) > MERGED_LATE_MS
            && let Some(Uploads { late_ms, .. }) = self.writers.get_mut(&writer)
        {
            let open = late_ms.pop_if(|it| it.contains(&ms)).unwrap_or(ms..stored_ms);
            late_ms.push(open.start..open.end.max(stored_ms));
        }
        if let Name::Annotation(it) = name
            && let Event::Jump(to_ms) = it.event
        {
            self.add_reading(writer.wrapping_add(1), to_ms, stored_ms);
        }
    }

    fn add_reading(&mut self, writer: u32, ms: u64, stored_ms: u64) {
        let offset_ms = stored_ms.wrapping_sub(ms) as i64;
        let it = self.writers.entry(writer).or_insert(Uploads {
            times: (ms, ms),
            dates: (stored_ms, stored_ms),
            lowest_offset_ms: offset_ms,
            agreed_ms: None,
            ahead_ms: None,
            late_ms: Vec::new(),
        });
        it.times = (it.times.0.min(ms), it.times.1.max(ms));
        it.dates = (it.dates.0.min(stored_ms), it.dates.1.max(stored_ms));
        it.lowest_offset_ms = it.lowest_offset_ms.min(offset_ms);
        if AGREEING_MS.contains(&offset_ms) {
            it.agreed_ms = it.agreed_ms.max(Some(ms));
        } else if offset_ms < 0 {
            let (first_ms, last_ms) = it.ahead_ms.unwrap_or((ms, ms));
            it.ahead_ms = Some((first_ms.min(ms), last_ms.max(ms)));
        }
    }

    pub fn of(&self, writer: u32) -> Option<&Uploads> {
        self.writers.get(&writer)
    }

    /// The first date of any object.
    pub fn first_ms(&self) -> Option<u64> {
        self.writers.values().map(|it| it.dates.0).min()
    }

    /// The last date of any object that is not from one of `writers`.
    pub fn last_ms_without(&self, writers: &BTreeSet<u32>) -> Option<u64> {
        let others = self.writers.iter().filter(|(writer, _)| !writers.contains(writer));
        // The annotation of a snapshot has no known uploader.
        others.map(|(_, it)| it.dates.1).chain(writers.is_empty().then_some(self.last_ms)).max()
    }

    /// Whether any date of `writer` agrees with its time.
    pub fn agrees(&self, writer: u32) -> bool {
        self.of(writer).is_some_and(|it| it.agreed_ms.is_some())
    }

    /// The store's time when the clock of `writer` showed the Unix time `ms`. It errs towards a later time.
    pub fn date_ms(&self, writer: u32, ms: u64) -> Option<u64> {
        let it = self.of(writer).filter(|_| self.advances)?;
        // The store's clock may have jumped back for a moment, and that of a writer of release 0.3.0 ahead.
        let is_passing = it.agreed_ms.is_some() && it.ahead_ms.is_some();
        Some(
            ms.saturating_add_signed(if is_passing { 0 } else { it.lowest_offset_ms })
                .min(it.dates.1),
        )
    }

    /// How long before the last upload that was.
    pub fn age_ms(&self, writer: u32, ms: u64) -> Option<u64> {
        self.age_at_ms((writer, ms), None)
    }

    /// Like [`StoreClock::age_ms`], but ignores uploads that are dated well after `end`, a writer and its Unix time. One
    /// date in the future would otherwise make everything old.
    pub fn age_at_ms(&self, (writer, ms): (u32, u64), end: Option<(u32, u64)>) -> Option<u64> {
        let end_ms = end.and_then(|(writer, ms)| self.date_ms(writer, ms)).unwrap_or(u64::MAX);
        let end_ms = end_ms.saturating_add_signed(*AGREEING_MS.end()).min(self.last_ms);
        Some(end_ms.saturating_sub(self.date_ms(writer, ms)?))
    }
}
