//! Decides what is older than the retention, without trusting any one reading of a clock.
//!
//! The clock of one writer never jumps, so the time between its first and its last object has really passed. An object is
//! old only if the leader's clock says so, and the writers after it have also run for the whole retention, apart from
//! their outages. Copies of a member run at the same time with different clocks, so the store's dates must agree too.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use super::catalog::{Chain, Timeline};
use super::listing::{Interval, Listing};
use super::names::Event;

/// The leader's view of the present.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Present {
    /// The last Unix time at which a majority has confirmed it, and its applied index.
    pub ms: u64,
    pub index: u64,
    /// For how long it has led without a jump of its clock.
    pub steady_ms: u64,
    /// For how much of that time it has uploaded nothing, as when the store is full.
    pub silent_ms: u64,
}

/// The boundary between old objects and those that must stay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Cutoff {
    pub index: u64,
    pub ms: u64,
    /// Later times than this are from a clock that was ahead, and protect nothing.
    pub future_ms: u64,
    /// The age that an object must have by the store's dates.
    pub age_ms: u64,
    /// The writer and the Unix time of the leader's last object. Ages are measured at the date of that object.
    pub end: Option<(u32, u64)>,
}

impl Cutoff {
    pub const NONE: Cutoff = Cutoff { index: 0, ms: 0, future_ms: u64::MAX, age_ms: 0, end: None };

    /// A longer retention that an object was uploaded with holds until it has passed, so that a copy of a member cannot
    /// shorten the retention of the original.
    pub fn of(
        listing: &Listing,
        own: Option<&Chain>,
        retention_ms: u64,
        present: Present,
    ) -> Cutoff {
        let promises = listing
            .promises
            .iter()
            .rev()
            .map(|(seconds, last)| (u64::from(*seconds) * 1_000, last));
        let mut longer = promises.filter(|(promised_ms, _)| *promised_ms > retention_ms);
        let open = longer.find_map(|(promised_ms, (index, ms))| {
            Some(Cutoff::after(listing, own, promised_ms, present))
                .filter(|it| !it.is_old(*index, *ms))
        });
        open.unwrap_or_else(|| Cutoff::after(listing, own, retention_ms, present))
    }

    /// Finds the last snapshot after which the writers have run for `retention_ms`.
    fn after(
        listing: &Listing,
        own: Option<&Chain>,
        retention_ms: u64,
        present: Present,
    ) -> Cutoff {
        let mut later = Interval::default();
        let mut outages = BTreeMap::<u32, Vec<(u64, u64)>>::new();
        for it in listing.timeline.annotations.iter().filter(|it| it.event == Event::Outage) {
            outages.entry(it.writer).or_default().push((it.since_ms, it.until_ms));
        }
        outages.values_mut().for_each(|it| it.sort_unstable());
        // After a start from an old disk, the original's objects have later indexes but earlier times.
        let own_from = own.map_or(present.index + 1, |chain| chain.root().at.index);
        let own_writers: BTreeSet<u32> = own.into_iter().flat_map(Chain::writers).collect();
        for (snapshot, interval) in
            listing.timeline.snapshots.iter().zip(&listing.intervals[1..]).rev()
        {
            interval
                .times
                .iter()
                .filter(|(writer, _)| snapshot.at.index < own_from || own_writers.contains(writer))
                .for_each(|(writer, times)| later.add_times(*writer, *times));
            let silence = (present.ms.saturating_sub(present.silent_ms), present.ms);
            let running = later.times.iter().flat_map(|(writer, times)| {
                without(*times, outages.get(writer).map_or(&[], Vec::as_slice))
            });
            let age_ms = covered_ms(running.chain([silence]).collect());
            if age_ms >= retention_ms && snapshot.at.index <= present.index {
                let counted_ms = snapshot.ms.saturating_add(age_ms);
                let applied = listing.timeline.states().filter(|it| it.at.index <= present.index);
                let last = applied.max_by_key(|it| (it.at, it.until_ms));
                return Cutoff {
                    index: snapshot.at.index,
                    ms: present.ms.min(counted_ms).saturating_sub(retention_ms),
                    future_ms: present.ms.max(counted_ms).saturating_add(retention_ms / 7),
                    age_ms: retention_ms.saturating_sub(present.silent_ms),
                    end: own.map(Chain::last_reading).or(last.map(|it| (it.writer, it.until_ms))),
                };
            }
        }
        Cutoff::NONE
    }

    /// Like [`Cutoff::is_old`], for an object of `writer` in `timeline`.
    pub fn has_expired(&self, timeline: &Timeline, index: u64, (writer, ms): (u32, u64)) -> bool {
        self.is_old(index, ms) && self.has_old_date(timeline, (writer, ms)) != Some(false)
    }

    /// Whether the store's date of a writer's Unix time is old. `None` if the store has no usable dates.
    pub fn has_old_date(&self, timeline: &Timeline, reading: (u32, u64)) -> Option<bool> {
        timeline.store_clock.age_at_ms(reading, self.end).map(|age_ms| age_ms >= self.age_ms)
    }

    pub fn is_old(&self, index: u64, ms: u64) -> bool {
        index <= self.index && (ms <= self.ms || ms > self.future_ms)
    }
}

/// For how long the writers of `timeline` have run within `indexes`.
pub(super) fn running_ms(timeline: &Timeline, indexes: RangeInclusive<u64>) -> u64 {
    let mut interval = Interval::default();
    for it in
        timeline.states().filter(|it| indexes.contains(&it.from) && indexes.contains(&it.at.index))
    {
        interval.add_times(it.writer, (it.since_ms, it.until_ms));
    }
    covered_ms(interval.times.into_values().collect())
}

/// The parts of a period that lie outside of the sorted `outages`.
fn without((mut first_ms, last_ms): (u64, u64), outages: &[(u64, u64)]) -> Vec<(u64, u64)> {
    let mut parts = Vec::new();
    for (since_ms, until_ms) in outages {
        parts.push((first_ms, last_ms.min(*since_ms)));
        first_ms = first_ms.max(*until_ms);
    }
    parts.push((first_ms, last_ms));
    parts.retain(|(first_ms, last_ms)| first_ms < last_ms);
    parts
}

/// The length of the union of `times`. Copies of a member write at the same time.
fn covered_ms(mut times: Vec<(u64, u64)>) -> u64 {
    times.sort_unstable();
    let (mut sum_ms, mut end_ms) = (0, 0);
    for (first_ms, last_ms) in times {
        sum_ms += last_ms.saturating_sub(first_ms.max(end_ms));
        end_ms = end_ms.max(last_ms);
    }
    sum_ms
}
