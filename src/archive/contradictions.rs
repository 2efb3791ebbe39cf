//! Finds signs that a time of a chain has also occurred outside of that chain, with another state.

use std::collections::{BTreeMap, BTreeSet};

use super::catalog::{Chain, Timeline};
use super::clock_check::{Verdict, judge, was_never_right};
use super::names::Point;
use super::plan::{Plan, Target};
use super::times::{Period, TOLERANCE_MS};

/// Returns a point of `branch` whose clock contradicts the time of `plan`. Only `timeline` has all measurements.
pub(super) fn find(
    timeline: &Timeline,
    branch: &Timeline,
    chain: &Chain,
    plan: &Plan,
) -> Option<Point> {
    let (Target::Time(ms), Some(period)) = (plan.target, plan.period) else { return None };
    let is_confirmed =
        period.readings.iter().all(|(writer, ms)| judge(timeline, *writer, *ms) == Verdict::Right);
    let mut found = before_or_after(branch, chain, ms)
        .into_iter()
        .chain(overlapping(branch, chain, &period, ms));
    found.find(|(writer, _)| !is_confirmed || !was_never_right(timeline, *writer)).map(|(_, at)| at)
}

/// The writers that have passed the time `ms` before `chain`, or have not reached it afterwards.
fn before_or_after(branch: &Timeline, chain: &Chain, ms: u64) -> BTreeMap<u32, Point> {
    let (root, last) = (chain.root(), chain.last_index());
    let readings = || branch.states().map(|it| (it.at, (it.writer, it.until_ms)));
    let earlier = || readings().filter(|(at, _)| *at != root.at && at.index <= root.at.index);
    let later = || readings().filter(|(at, _)| at.index > last);
    // The clock may also have shown the time in a gap.
    let gap_end = earlier().find(|(_, it)| it.1 < ms).map(|(at, _)| (at, (root.writer, root.ms)));
    let gap_start = later().next().map(|(at, _)| (at, chain.last_reading()));
    let jumps = branch.annotations.iter().filter(|it| it.at.index >= last && gap_start.is_some());
    let jumps = jumps.filter_map(|it| Some((it.at, (it.writer.wrapping_add(1), it.jumped_to()?))));
    let behind = later()
        .chain(gap_start)
        .chain(jumps)
        .filter(|(_, it)| ms.saturating_sub(it.1) > TOLERANCE_MS);
    let ahead = earlier().chain(gap_end).filter(|(_, it)| it.1.saturating_sub(ms) > TOLERANCE_MS);
    ahead.chain(behind).map(|(at, (writer, _))| (writer, at)).collect()
}

/// The writers that `chain` bypasses, and that had an index at the time `ms` which `chain` has at another time.
fn overlapping(branch: &Timeline, chain: &Chain, period: &Period, ms: u64) -> BTreeMap<u32, Point> {
    let own = BTreeSet::from_iter(chain.writers());
    let others = || branch.states().filter(|it| !own.contains(&it.writer));
    let reaching = BTreeSet::from_iter(others().filter(|it| it.until_ms >= ms).map(|it| it.writer));
    let mut current = BTreeMap::<u32, (u64, Point)>::new();
    for it in others().filter(|it| it.since_ms <= ms && reaching.contains(&it.writer)) {
        let indexes = (if it.until_ms <= ms { it.at.index } else { it.from }, it.at);
        current
            .entry(it.writer)
            .and_modify(|known| *known = indexes.max(*known))
            .or_insert(indexes);
    }
    current.retain(|_, (first, last)| {
        chain.segments.iter().any(|it| {
            let is_passed = period.last <= it.to.index && it.to.index <= *first && !it.is_late;
            let is_pending = last.index <= it.from.index && it.from.index <= period.first;
            (is_passed && it.last_ms.saturating_sub(ms) > TOLERANCE_MS)
                || (is_pending && ms.saturating_sub(it.first_ms) > TOLERANCE_MS)
        })
    });
    current.into_iter().map(|(writer, (_, at))| (writer, at)).collect()
}
