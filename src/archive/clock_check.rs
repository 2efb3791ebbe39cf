//! Decides whether a writer's clock was right when it showed a time.
//!
//! There are two kinds of evidence. The writer measures its clock against that of the store, and records the results as
//! annotations. These survive a copy of the archive. The store's dates cover the time after the last measurement.

use std::collections::{BTreeMap, BTreeSet};

use super::catalog::Timeline;
use super::names::{Annotation, Event};
use super::store_clock::MERGED_LATE_MS;
use super::times::{TOLERANCE_MS, has_wrong_clock};
use super::{IDLE_INTERVAL_MS, earlier_jumps, idle_interval_ms};

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Right,
    /// The archive is a copy with new dates, and the writer's measurements have found no error.
    Copied,
    /// Release 0.3.0 has recorded the time, and the dates neither confirm nor contradict it.
    Unmeasured,
    /// The clock may have been wrong, or the last uploads were late.
    Unconfirmed,
    /// The clock was this far behind that of the store. A negative value means ahead.
    Wrong(i64),
}

/// Judges the clock of `writer` at the Unix time `ms` that it has shown.
pub(super) fn judge(timeline: &Timeline, writer: u32, ms: u64) -> Verdict {
    let own = || timeline.annotations.iter().filter(|it| it.writer == writer);
    let syncs = || own().filter(|it| it.event == Event::Sync).map(|it| it.until_ms);
    for skew in own().filter(|it| it.since_ms <= ms) {
        if let Event::Skew(offset_ms) = skew.event
            && !syncs().any(|sync_ms| (skew.until_ms..=ms).contains(&sync_ms))
        {
            return Verdict::Wrong(offset_ms);
        }
    }
    let (clock, was_measured) = (&timeline.store_clock, syncs().next().is_some());
    let Some(uploads) = clock.of(writer) else { return Verdict::Unconfirmed };
    // A measurement would have shown an error that began much earlier, or ended much later.
    let interval_ms = timeline.retention_ms().map_or(IDLE_INTERVAL_MS, idle_interval_ms);
    let is_near = |(first_ms, last_ms): (u64, u64)| {
        (first_ms.saturating_sub(interval_ms)..=last_ms.saturating_add(interval_ms)).contains(&ms)
    };
    if uploads.ahead_ms.is_some_and(|times| !was_measured || is_near(times)) {
        return Verdict::Wrong(uploads.lowest_offset_ms);
    }
    // Dates alone can be deceived by a clock that is as far ahead as the uploads are late. Release 0.3.0 has left no more.
    if !was_measured && measures(timeline, writer) {
        return Verdict::Unconfirmed;
    }
    let is_copy = clock.first_ms() > Some(ms) && !uploads.keeps_pace();
    // A clock that has fallen behind stays behind: if it catches up, a new writer begins.
    if uploads.agreed_ms >= Some(ms) {
        // Release 0.3.0 keeps its writer, so a segment that seems late may be from a clock that was behind.
        let is_skipped =
            !was_measured && !is_copy && uploads.late_ms.iter().any(|it| it.contains(&ms));
        return if is_skipped { Verdict::Unconfirmed } else { Verdict::Right };
    }
    // The last objects of release 0.3.0 are often merged segments, which are minutes late.
    let may_be_merged = uploads.lowest_offset_ms <= MERGED_LATE_MS as i64;
    match (was_measured, is_copy) {
        (true, true) => Verdict::Copied,
        (false, _) if is_copy || may_be_merged => Verdict::Unmeasured,
        _ => Verdict::Unconfirmed,
    }
}

/// Whether a leader has measured a difference to the store's clock. Otherwise the two may be the same clock.
pub(super) fn has_skew(timeline: &Timeline) -> bool {
    timeline.annotations.iter().any(|it| matches!(it.event, Event::Skew(_)))
}

/// Whether the store has a clock of its own, which has confirmed no time of `writer`.
pub(super) fn was_never_right(timeline: &Timeline, writer: u32) -> bool {
    has_skew(timeline)
        && !timeline.store_clock.agrees(writer)
        && measures(timeline, writer)
        && !timeline.annotations.iter().any(|it| it.writer == writer && it.event == Event::Sync)
}

/// Whether the Unix time `ms` of `writer` yields to a time that the store confirms. `None` if the archive does not show that.
pub(super) fn is_overruled(timeline: &Timeline, writer: u32, ms: u64) -> Option<bool> {
    match judge(timeline, writer, ms) {
        Verdict::Wrong(_) => Some(true),
        Verdict::Unconfirmed if has_skew(timeline) => Some(true),
        Verdict::Right if has_skew(timeline) => Some(false),
        _ => None,
    }
}

/// The last time of each writer whose clock would make a restore to that time fail.
pub(crate) fn doubted_ends(timeline: &Timeline) -> Vec<u64> {
    let mut ends = BTreeMap::<u32, u64>::new();
    for it in timeline.states() {
        let end_ms = ends.entry(it.writer).or_default();
        *end_ms = it.until_ms.max(*end_ms);
    }
    ends.retain(|writer, ms| {
        matches!(judge(timeline, *writer, *ms), Verdict::Unconfirmed | Verdict::Wrong(_))
    });
    ends.into_values().collect()
}

/// Whether any time of `timeline` may be wrong. `now_ms` is the Unix time on this machine.
pub(crate) fn has_doubted_times(timeline: &Timeline, now_ms: u64) -> bool {
    let writers = BTreeSet::from_iter(timeline.segments.iter().map(|it| it.writer));
    has_skew(timeline)
        || writers.into_iter().any(|it| !measures(timeline, it))
        || has_jump(timeline)
        || earlier_jumps::any_is_large(timeline)
        || timeline.chains().iter().any(|it| has_wrong_clock(it, now_ms))
        || !doubted_ends(timeline).is_empty()
}

/// Whether a leader has seen its clock jump, even in a gap.
pub(super) fn has_jump(timeline: &Timeline) -> bool {
    let is_large =
        |it: &Annotation| it.jumped_to().is_some_and(|ms| ms.abs_diff(it.until_ms) > TOLERANCE_MS);
    timeline.annotations.iter().any(is_large)
}

/// Whether `writer` is of a release after 0.3.0, and so measures its clock and records jumps.
pub(super) fn measures(timeline: &Timeline, writer: u32) -> bool {
    timeline.annotations.iter().any(|it| match it.event {
        // Any leader annotates the snapshots of others.
        Event::Snapshot | Event::OldSnapshot => false,
        Event::Jump(_) => it.writer == writer || it.writer.wrapping_add(1) == writer,
        _ => it.writer == writer,
    })
}
