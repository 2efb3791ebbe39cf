//! Finds the states of a chain that were current at a given time.
//!
//! Times come from the leader's clock, which can jump, and differs from the next leader's. So a chain can have a time once,
//! several times, or never.

use super::catalog::{Chain, annotations_at};
use super::names::{Annotation, SegmentName};

/// If clocks disagree by at most this, a time that occurs twice means the earlier state.
pub(super) const TOLERANCE_MS: u64 = 2_000;

/// A segment, or the pause between two segments.
#[derive(Clone, Copy, Debug)]
pub(super) struct Period {
    /// The state is one of those from the index `first` to `last`.
    pub first: u64,
    pub last: u64,
    /// The revision at the beginning.
    pub revision: i64,
    /// Whether an annotation shows that the next write came later.
    pub is_idle: bool,
    /// Whether the clock was set back after the last write.
    pub is_after_jump: bool,
    has_time: bool,
    lowest_ms: u64,
    highest_ms: u64,
}

pub(super) enum Occurs {
    Never,
    Once(Period),
    /// The first and the last occurrence.
    Repeatedly(Period, Period),
}

pub(super) fn find(chain: &Chain, ms: u64) -> Occurs {
    if ms > highest_ms(chain) {
        return Occurs::Never;
    }
    let mut periods = periods(chain, ms).skip_while(|period| !period.has_time);
    let Some(first) = periods.next() else { return Occurs::Never };
    let (mut highest_ms, mut lowest_ms, mut last) = (first.highest_ms, u64::MAX, None);
    for period in periods {
        lowest_ms = lowest_ms.min(period.lowest_ms);
        if period.has_time && highest_ms.saturating_sub(lowest_ms) > TOLERANCE_MS {
            last = Some(period);
        }
        highest_ms = highest_ms.max(period.highest_ms);
    }
    last.map_or(Occurs::Once(first), |last| Occurs::Repeatedly(first, last))
}

/// The highest time at which a majority has confirmed an uploader.
pub(super) fn highest_ms(chain: &Chain) -> u64 {
    let idle = chain.annotations.iter().filter(|it| it.is_idle()).map(|it| it.until_ms);
    let snapshots = chain.snapshots().iter().map(|it| it.ms);
    chain.segments.iter().map(|it| it.last_ms).chain(idle).chain(snapshots).max().unwrap_or(0)
}

/// The time before and after each jump of the clock: those that an uploader has seen, and those back between two uploaders.
pub(crate) fn jumps(chain: &Chain) -> Vec<(u64, u64)> {
    let seen =
        chain.annotations.iter().filter_map(|it| Some((it.at, it.until_ms, it.jumped_to()?)));
    let mut jumps: Vec<_> = seen.collect();
    let mut before_ms = chain.root().ms;
    for next in &chain.segments {
        let annotations = annotations_at(&chain.annotations, next.from);
        let until_ms = annotations.iter().map(|it| it.until_ms).fold(before_ms, u64::max);
        if annotations.iter().all(Annotation::is_idle)
            && until_ms.saturating_sub(next.first_ms) > TOLERANCE_MS
        {
            jumps.push((next.from, until_ms, next.first_ms));
        }
        before_ms = next.last_ms;
    }
    jumps.sort_by_key(|(at, ..)| *at);
    jumps.into_iter().map(|(_, from_ms, to_ms)| (from_ms, to_ms)).collect()
}

fn periods(chain: &Chain, ms: u64) -> impl Iterator<Item = Period> {
    (0..=chain.segments.len()).flat_map(move |at| {
        let next = chain.segments.get(at);
        let pause = pause(chain, chain.segments[..at].last(), next, ms);
        let segment = next.map(|it| Period {
            first: it.from.index,
            last: it.to.index,
            revision: pause.revision,
            is_idle: false,
            is_after_jump: false,
            has_time: (begin_ms(it)..it.last_ms).contains(&ms),
            lowest_ms: begin_ms(it).min(it.last_ms),
            highest_ms: begin_ms(it).max(it.last_ms),
        });
        std::iter::once(pause).chain(segment)
    })
}

/// A deposed leader may have applied all entries of a segment long after its last confirmed time.
fn begin_ms(segment: &SegmentName) -> u64 {
    if segment.is_late { segment.first_ms.min(segment.last_ms) } else { segment.first_ms }
}

fn pause(
    chain: &Chain,
    previous: Option<&SegmentName>,
    next: Option<&SegmentName>,
    ms: u64,
) -> Period {
    let root = chain.root();
    let (at, since_ms, revision) =
        previous.map_or((root.at, root.ms, root.revision), |it| (it.to, it.last_ms, it.revision));
    let annotations = annotations_at(&chain.annotations, at);
    let snapshots = || chain.snapshots().iter().filter(|it| it.at == at).map(|it| it.ms);
    let until_ms =
        annotations.iter().map(|it| it.until_ms).chain(snapshots()).fold(since_ms, u64::max);
    let next_ms = next.map_or(0, begin_ms);
    let states = |it: &Annotation| (it.since_ms..=it.until_ms).contains(&ms);
    let skips =
        |it: &Annotation| it.jumped_to().is_some_and(|to_ms| it.until_ms < ms && ms < to_ms);
    let leads_to_next = |it: &Annotation| {
        next.is_some_and(|next| next.writer == it.writer.wrapping_add(1))
            && it.jumped_to().is_some_and(|to_ms| (to_ms..next_ms).contains(&ms))
    };
    let is_within = since_ms <= ms && (ms <= until_ms || ms < next_ms);
    let lowest = annotations.iter().map(|it| it.since_ms.min(it.jumped_to().unwrap_or(u64::MAX)));
    Period {
        // Only the time marks of such a segment tell whether its entries count.
        first: previous.filter(|it| it.first_ms > it.last_ms).map_or(at, |it| it.from).index,
        last: at.index,
        revision,
        is_idle: annotations.iter().any(|it| it.is_idle() && states(it)),
        is_after_jump: ms < since_ms,
        has_time: (is_within && !annotations.iter().any(skips))
            || annotations.iter().any(|it| states(it) || leads_to_next(it))
            || snapshots().any(|it| it == ms),
        lowest_ms: lowest.chain(snapshots()).fold(since_ms, u64::min),
        highest_ms: until_ms.max(next_ms),
    }
}
