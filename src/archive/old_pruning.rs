//! Infers from times what release 0.3.0 may have pruned. It writes no tombstones.

use std::collections::{BTreeMap, BTreeSet};

use super::catalog::{State, Timeline};
use super::clock_check::measures;
use super::names::{Event, Point, SnapshotName};
use super::retention::running_ms;
use super::{IDLE_INTERVAL_MS, Settings};

/// Whether a leader of release 0.3.0 may have pruned the objects before `snapshot`.
pub(super) fn may_be_base(timeline: &Timeline, snapshot: &SnapshotName, has_jumps: bool) -> bool {
    let (SnapshotName { at, writer, ms, .. }, clock) = (*snapshot, &timeline.store_clock);
    // The leader's present is a little later than its last object.
    let exceeds = |age_ms: u64, retention_s: u32| {
        let settings = Settings::of_retention(retention_s.max(snapshot.retention_s));
        age_ms.saturating_add(settings.idle_interval_ms()) >= settings.retention_ms
    };
    if last_old_state(timeline, at).is_none()
        || is_promised(timeline, at.index, u64::from(snapshot.retention_s) * 1_000)
    {
        return false;
    }
    // Dates that differ from the writer's clock may be those of a copy of the archive.
    // The store's clock may also have been ahead together with it.
    let is_in_order = timeline.snapshots.iter().all(|it| it.at <= at || ms <= it.ms);
    if is_in_order
        && clock.agrees(writer)
        && clock.age_ms(writer, ms).is_some_and(|it| !exceeds(it, 0))
    {
        return false;
    }
    // A retention counts up to the last index that was uploaded with it.
    let mut ends = BTreeMap::from([(snapshot.retention_s, at.index)]);
    ends.extend(
        timeline.segments.iter().filter(|it| it.to > at).map(|it| (it.retention_s, it.to.index)),
    );
    let is_recorded = timeline.annotations.iter().any(|it| it.is_of_snapshot() && it.at < at);
    let counts_downtime = !has_jumps && !is_recorded;
    ends.into_iter().any(|(retention_s, end)| {
        // Release 0.3.0 also counts downtime, and records no idle time.
        let next = timeline
            .states()
            .filter(|it| it.at.index > end)
            .min_by_key(|it| it.at)
            .map(|it| it.since_ms);
        let last = timeline.states().filter(|it| it.at.index == end).map(|it| it.until_ms).max();
        let elapsed_ms = next.max(last).filter(|_| counts_downtime).unwrap_or(0).saturating_sub(ms);
        exceeds(running_ms(timeline, at.index..=end).max(elapsed_ms), retention_s)
    })
}

/// Whether a leader of release 0.3.0 may have pruned all objects before `snapshot`, and left only their annotations. It goes
/// by its wall clock, and uploads nothing while it is idle. So it may have run until the next writer, or until `now_ms`.
pub(super) fn may_have_pruned_all_before(
    timeline: &Timeline,
    snapshot: &SnapshotName,
    now_ms: u64,
) -> bool {
    let is_first = timeline.snapshots.first() == Some(snapshot)
        && timeline.segments.first().is_none_or(|it| it.to.index > snapshot.at.index);
    let Some(last) = last_old_state(timeline, snapshot.at).filter(|_| is_first) else {
        return false;
    };
    let next = timeline.states().filter(|it| it.at.index > last.at.index).min_by_key(|it| it.at);
    let own = timeline.segments.iter().filter(|it| it.writer == last.writer);
    let retention_s = own.map(|it| it.retention_s).fold(snapshot.retention_s, u32::max);
    let end_ms = next.map_or(now_ms, |it| it.since_ms.min(now_ms));
    end_ms.saturating_sub(snapshot.ms) >= u64::from(retention_s) * 1_000
}

/// The last state at or after `from` that may be from release 0.3.0.
pub(super) fn last_old_state(timeline: &Timeline, from: Point) -> Option<State> {
    let later = || timeline.states().filter(|it| it.at >= from);
    let mut writers = BTreeSet::from_iter(later().map(|it| it.writer));
    writers.retain(|it| may_be_old(timeline, *it));
    later().filter(|it| writers.contains(&it.writer)).max_by_key(|it| it.at)
}

/// Whether `writer` may be of release 0.3.0. The annotations of its snapshots count, because its first ones may be lost.
fn may_be_old(timeline: &Timeline, writer: u32) -> bool {
    !measures(timeline, writer)
        && !timeline.annotations.iter().any(|it| it.event == Event::Snapshot && it.writer == writer)
}

/// Whether an object before `index` has a longer retention than `retention_ms` that has not passed. Leaders prune
/// no later objects during that retention.
fn is_promised(timeline: &Timeline, index: u64, retention_ms: u64) -> bool {
    let snapshots = timeline.snapshots.iter().map(|it| (it.retention_s, it.at.index));
    let segments = timeline.segments.iter().map(|it| (it.retention_s, it.to.index));
    let ends = BTreeMap::from_iter(snapshots.chain(segments).filter(|(_, at)| *at < index));
    ends.into_iter().any(|(seconds, end)| {
        let promised_ms = u64::from(seconds) * 1_000;
        promised_ms > retention_ms
            && running_ms(timeline, end..=u64::MAX) < recorded_ms(promised_ms)
    })
}

/// The minimum running time that objects show after a whole retention. The last idle interval may not be uploaded yet.
fn recorded_ms(retention_ms: u64) -> u64 {
    retention_ms - (retention_ms / 7).min(IDLE_INTERVAL_MS)
}
