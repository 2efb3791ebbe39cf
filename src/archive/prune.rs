//! Decides which objects of a timeline can be deleted.

use std::collections::BTreeMap;

use super::catalog::Timeline;
use super::names::Point;

/// Returns the Unix time from which on everything must stay. A longer retention that an object was uploaded with holds
/// until it has passed, so that a copy of a member cannot shorten the retention of the original.
pub(super) fn cutoff_ms(timeline: &Timeline, retention_ms: u64, now_ms: u64) -> u64 {
    let snapshots = timeline.snapshots.iter().map(|name| (name.ms, name.retention_s));
    let promises =
        snapshots.chain(timeline.segments.iter().map(|name| (name.last_ms, name.retention_s)));
    let promises = promises.map(|(ms, seconds)| (ms, u64::from(seconds) * 1_000));
    let open = promises.filter(|(ms, promised_ms)| now_ms.saturating_sub(*ms) < *promised_ms);
    now_ms.saturating_sub(open.map(|(_, promised_ms)| promised_ms).fold(retention_ms, u64::max))
}

/// Returns the names of the objects that no moment from `cutoff_ms` on needs, oldest first. The last state of the
/// timeline and the state at `own` stay, however old they are. The parts of a merged segment go if that segment ends
/// before `merged_ms`.
pub(super) fn unneeded(
    timeline: &Timeline,
    own: Point,
    cutoff_ms: u64,
    merged_ms: u64,
) -> Vec<String> {
    let mut ends = timeline.ends();
    ends.retain(|end| timeline.is_restorable(end.at));
    // After a start from an old disk, or with a wrong clock, the last time is not that of the last state.
    let last = [
        ends.iter().max_by_key(|end| end.ms),
        ends.iter().max_by_key(|end| end.at.index),
        ends.iter().max_by_key(|end| end.revision),
    ];
    let last = last.into_iter().flatten();
    let kept = ends.iter().filter(|end| end.ms >= cutoff_ms).chain(last).map(|end| end.at);
    // Whether each snapshot from before the cutoff is needed. All later ones are.
    let old = timeline.snapshots.iter().filter(|name| name.ms <= cutoff_ms);
    let mut old: BTreeMap<Point, bool> = old.map(|name| (name.at, false)).collect();
    let mut is_needed = vec![false; timeline.segments.len()];
    for mut point in kept.chain([own]) {
        // Walk back to the first old snapshot, or to where another branch has been.
        while old.get_mut(&point).map(|is_needed| *is_needed = true).is_none()
            && let Some(at) = timeline.segment_into(point).filter(|at| !is_needed[*at])
        {
            is_needed[at] = true;
            point = timeline.segments[at].from;
        }
    }
    let snapshots = timeline.snapshots.iter().filter(|name| old.get(&name.at) == Some(&false));
    let mut names: Vec<_> = snapshots.map(|name| (name.at.index, name.to_string())).collect();
    for ((name, merged), is_needed) in
        timeline.segments.iter().zip(&timeline.merged_ms).zip(is_needed)
    {
        // A recent segment that no chain has may still get its snapshot.
        let is_obsolete = name.last_ms < cutoff_ms || merged.is_some_and(|ms| ms < merged_ms);
        if is_obsolete && !is_needed {
            names.push((name.from.index, name.to_string()));
        }
    }
    names.sort_by_key(|(index, _)| *index);
    names.into_iter().map(|(_, name)| name).collect()
}
