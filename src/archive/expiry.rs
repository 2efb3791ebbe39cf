//! Finds the expired objects of a timeline, including those whose times and dates are both too late.
//!
//! A directory has the leader's clock. If that was ahead, only an object's place in the log shows its age. One that
//! outlasts its neighbours would look like another branch.

use std::collections::BTreeSet;

use super::catalog::{Chain, Timeline};
use super::names::{Point, SegmentName};
use super::retention::Cutoff;
use super::times::TOLERANCE_MS;

pub(super) struct Expiry<'a> {
    timeline: &'a Timeline,
    cutoff: Cutoff,
    /// The leader's own segments up to its last expired snapshot.
    own: &'a [SegmentName],
    /// The points from which segments lead to an expired one.
    ancestors: BTreeSet<Point>,
}

impl<'a> Expiry<'a> {
    pub fn of(timeline: &'a Timeline, own: Option<&'a Chain>, cutoff: Cutoff) -> Expiry<'a> {
        let own = own.and_then(|chain| {
            let mut snapshots = chain.snapshots().iter();
            let base = snapshots
                .rfind(|it| cutoff.has_expired(timeline, it.at.index, (it.writer, it.ms)))?;
            Some(&chain.segments[..chain.segments.partition_point(|it| it.to <= base.at)])
        });
        let mut ancestors = BTreeSet::new();
        for it in timeline.segments.iter().rev() {
            if ancestors.contains(&it.to)
                || cutoff.has_expired(timeline, it.to.index, (it.writer, it.last_ms))
            {
                ancestors.insert(it.from);
            }
        }
        Expiry { timeline, cutoff, own: own.unwrap_or_default(), ancestors }
    }

    /// Whether an object that ends at `at` has expired. `reading` is its writer and its last Unix time.
    pub fn includes(&self, at: Point, reading: (u32, u64)) -> bool {
        self.cutoff.has_expired(self.timeline, at.index, reading)
            || (self.ancestors.contains(&at) && self.cutoff.is_old(at.index, reading.1))
            || self.matches_own(at, reading)
    }

    /// Whether segments lead from `at` to an expired one.
    pub fn precedes_expired(&self, at: Point) -> bool {
        self.ancestors.contains(&at)
    }

    /// Whether an expired segment of the leader has that index at the same date. That holds for the parts of a merged
    /// segment, and for the last upload before a handover.
    fn matches_own(&self, at: Point, (writer, ms): (u32, u64)) -> bool {
        let position = self.own.partition_point(|it| it.to.index < at.index);
        let Some(covering) = self.own.get(position).filter(|it| it.from.index <= at.index) else {
            return false;
        };
        let date_ms =
            |writer: u32, ms: u64| self.timeline.store_clock.date_ms(writer, ms).unwrap_or(ms);
        let has_date = |it: &SegmentName| {
            let [first_ms, last_ms] = [it.first_ms, it.last_ms].map(|ms| date_ms(it.writer, ms));
            (first_ms.saturating_sub(TOLERANCE_MS)..=last_ms.saturating_add(TOLERANCE_MS))
                .contains(&date_ms(writer, ms))
        };
        [covering.from, covering.to].contains(&at)
            || self.own[position.saturating_sub(1)..=position].iter().any(has_date)
    }
}
