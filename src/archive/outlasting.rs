//! Finds a leader that was still idle after another writer had continued its log.
//!
//! The other writer runs on a copy. An idle leader makes that a fork as soon as it notices it, but it may stop before.

use std::collections::BTreeMap;

use super::catalog::Timeline;
use super::clock_check::{Verdict, judge};
use super::names::{Annotation, Event};

/// A smaller overlap may be the difference of two clocks.
const OVERLAP_MIN_MS: u64 = 1_000;
/// The largest difference of two clocks that no measurement shows.
pub(crate) const UNNOTICED_MS: u64 = 5_000;

/// Returns the last annotation of the first such leader in `branch`, which is a part of `timeline`.
pub(crate) fn find(timeline: &Timeline, branch: &Timeline) -> Option<Annotation> {
    let mut starts = BTreeMap::<u32, Vec<Annotation>>::new();
    for it in timeline.annotations.iter().filter(|it| it.event == Event::Start) {
        starts.entry(it.writer).or_default().push(*it);
    }
    let mut states = Vec::from_iter(branch.states().map(|it| (it.at.index, it.from, it.writer)));
    states.sort_unstable();
    let idle = branch.annotations.iter().filter(|it| it.is_idle());
    let last = BTreeMap::from_iter(idle.map(|it| ((it.at, it.writer), *it)));
    last.into_values().find(|idle| {
        let next = states.get(states.partition_point(|(index, ..)| *index <= idle.at.index));
        let starts =
            next.and_then(|(.., writer)| starts.get(writer)).map_or(&[][..], Vec::as_slice);
        // A start can say that an idle time came before it, although its value is higher.
        let explains = |start: &Annotation| {
            start.since_ms.checked_sub(idle.until_ms).is_some_and(|ms| ms <= UNNOTICED_MS)
        };
        starts.first().is_some_and(|start| {
            start.writer != idle.writer
                && start.at.index >= idle.at.index
                && overlaps(timeline, idle, start)
                && !starts.iter().any(|it| it.since_ms > it.until_ms && explains(it))
        })
    })
}

/// Whether `idle` ends clearly after `start`, once the known errors of both clocks are corrected.
fn overlaps(timeline: &Timeline, idle: &Annotation, start: &Annotation) -> bool {
    let [idle_error, start_error] =
        [idle, start].map(|it| match judge(timeline, it.writer, it.until_ms) {
            Verdict::Wrong(offset_ms) => offset_ms,
            _ => 0,
        });
    let margin_ms = if idle_error == 0 && start_error == 0 { OVERLAP_MIN_MS } else { UNNOTICED_MS };
    idle.until_ms.saturating_add_signed(idle_error)
        > start.until_ms.saturating_add_signed(start_error).saturating_add(margin_ms)
}
