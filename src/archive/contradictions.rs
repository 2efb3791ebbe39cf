//! Finds signs that a time of a chain has also occurred outside of that chain, with another state.

use std::collections::{BTreeMap, BTreeSet};

use super::catalog::{Chain, Timeline};
use super::clock_check::{Verdict, judge, was_never_right};
use super::names::Point;
use super::plan::{Plan, Target};
use super::times::{Period, TOLERANCE_MS};

/// Whether the store's clock confirms the readings of `period`.
pub(super) fn is_confirmed(timeline: &Timeline, period: &Period) -> bool {
    period.readings.iter().all(|(writer, ms)| judge(timeline, *writer, *ms) == Verdict::Right)
}

/// Returns a point of `branch` whose clock contradicts the time of `plan`. Only `timeline` has all measurements.
pub(super) fn find(
    timeline: &Timeline,
    branch: &Timeline,
    chain: &Chain,
    plan: &Plan,
) -> Option<Point> {
    let (Target::Time(ms), Some(period)) = (plan.target, plan.period) else { return None };
    let is_confirmed = is_confirmed(timeline, &period);
    let outside = before(branch, chain, ms).into_iter().chain(after(branch, chain, &period, ms));
    let mut found =
        BTreeMap::from_iter(outside).into_iter().chain(overlapping(branch, chain, &period, ms));
    found.find(|(writer, _)| !is_confirmed || !was_never_right(timeline, *writer)).map(|(_, at)| at)
}

/// The writers that have passed the time `ms` before `chain`.
fn before(branch: &Timeline, chain: &Chain, ms: u64) -> Vec<(u32, Point)> {
    let root = chain.root();
    // If the segment before a snapshot is lost, a successor uploads its entries again, with a later time.
    let again = branch
        .segments
        .iter()
        .filter(|it| it.is_late && it.to.index == root.at.index && !root.at.is_root());
    let own = BTreeSet::from_iter(again.map(|it| it.to).chain([root.at]));
    let earlier =
        || branch.states().filter(|it| !own.contains(&it.at) && it.at.index <= root.at.index);
    // A writer that begins with a jump over the time, and ends with one back, has never shown it.
    let jumps = branch.annotations.iter().filter_map(|it| Some((it.writer, it.jumped_to()?)));
    let targets = BTreeMap::from_iter(jumps);
    let has_skipped = |writer: u32| {
        targets.get(&writer.wrapping_sub(1)).is_some_and(|to_ms| *to_ms > ms)
            && targets.get(&writer).is_some_and(|to_ms| *to_ms <= ms)
    };
    // The clock may also have shown the time in a gap.
    let gap_end = earlier().find(|it| it.until_ms < ms).map(|it| (it.at, (root.writer, root.ms)));
    let readings =
        earlier().filter(|it| !has_skipped(it.writer)).map(|it| (it.at, (it.writer, it.until_ms)));
    let ahead = readings.chain(gap_end).filter(|(_, it)| it.1.saturating_sub(ms) > TOLERANCE_MS);
    ahead.map(|(at, (writer, _))| (writer, at)).collect()
}

/// The writers that have not reached the time `ms` after `chain`, which has it in `period`.
fn after(branch: &Timeline, chain: &Chain, period: &Period, ms: u64) -> Vec<(u32, Point)> {
    let last = chain.last_index();
    let later = || {
        branch.states().filter(|it| it.at.index > last).map(|it| (it.at, (it.writer, it.until_ms)))
    };
    // The clock may also have shown the time in a gap.
    let gap_start = later().next().map(|(at, _)| (at, chain.last_reading()));
    let jumps =
        || branch.annotations.iter().filter(|it| it.at.index >= last && it.jumped_to().is_some());
    // These writers cannot have had a later state at `ms`: one that ends at the wanted index, the one that has recorded
    // `ms`, and one whose next write came after `ms`.
    let ended = jumps().filter(|it| it.at.index == period.first).map(|it| it.writer);
    let observer = period.readings.iter().filter(|it| it.1 == ms).map(|it| it.0);
    let leaving = branch
        .segments
        .iter()
        .filter(|it| it.from.index == period.first && !it.is_late && it.first_ms > ms);
    let known = BTreeSet::from_iter(ended.chain(observer).chain(leaving.map(|it| it.writer)));
    let begun =
        jumps().filter_map(|it| Some((it.at, (it.writer.wrapping_add(1), it.jumped_to()?))));
    let begun = begun.filter(|(_, (writer, _))| gap_start.is_some() && !known.contains(writer));
    let behind = later()
        .chain(gap_start)
        .chain(begun)
        .filter(|(_, it)| ms.saturating_sub(it.1) > TOLERANCE_MS);
    behind.map(|(at, (writer, _))| (writer, at)).collect()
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
