//! Finds a leader that was still idle after another writer had continued its log.
//!
//! The other writer runs on a copy. An idle leader makes that a fork as soon as it notices it, but it may stop before.

use std::collections::BTreeMap;

use super::catalog::Timeline;
use super::clock_check::{Verdict, judge};
use super::names::{Annotation, Event};

/// A smaller overlap may be the difference of two clocks.
const OVERLAP_MIN_MS: u64 = 1_000;

/// Returns the last annotation of the first such leader in `branch`, which is a part of `timeline`.
pub(crate) fn find(timeline: &Timeline, branch: &Timeline) -> Option<Annotation> {
    // For each writer, its first start, and the last idle time that it has found in its future.
    let mut starts = BTreeMap::<u32, (Annotation, u64)>::new();
    for it in timeline.annotations.iter().filter(|it| it.event == Event::Start) {
        let (_, seen_ms) = starts.entry(it.writer).or_insert((*it, 0));
        *seen_ms = it.since_ms.max(*seen_ms);
    }
    let last = BTreeMap::from_iter(
        branch.annotations.iter().filter(|it| it.is_idle()).map(|it| ((it.at, it.writer), *it)),
    );
    last.into_values().find(|idle| {
        let mut overlapping = starts.values().filter(|(start, seen_ms)| {
            start.writer != idle.writer
                && start.at.index >= idle.at.index
                && idle.until_ms > start.until_ms.saturating_add(OVERLAP_MIN_MS).max(*seen_ms)
        });
        overlapping.any(|(start, _)| {
            let next = branch
                .states()
                .filter(|it| it.at.index > idle.at.index)
                .min_by_key(|it| (it.from, it.at));
            let is_wrong = |it: &Annotation| {
                matches!(judge(timeline, it.writer, it.until_ms), Verdict::Wrong(_))
            };
            next.is_some_and(|it| it.writer == start.writer) && !is_wrong(idle) && !is_wrong(start)
        })
    })
}
