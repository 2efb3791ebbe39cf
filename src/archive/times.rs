//! Finds the states of a chain that were current at a given time.
//!
//! Times come from the leader's clock, which can jump, and differs from the next leader's. So a chain can have a time once,
//! several times, or never.

use std::collections::BTreeSet;

use super::IDLE_INTERVAL_MS;
use super::catalog::{Chain, annotations_at};
use super::names::{Annotation, Event, SegmentName};

/// If clocks disagree by at most this, a time that occurs twice means the earlier state.
pub(crate) const TOLERANCE_MS: u64 = 2_000;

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
    /// The recorded times before and after this one, if no one clock has measured the time between them.
    pub unobserved: Option<(u64, u64)>,
    /// The readings that this time depends on, each a writer and its Unix time: the time itself if one clock has measured
    /// it, and otherwise the recorded times before and after it.
    pub readings: [(u32, u64); 2],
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

/// Finds the pauses around the time `ms` that begin or end with a reading that `is_wrong`, and that another state contradicts.
/// A member that starts with a wrong clock sees no jump.
pub(super) fn false_downtime(
    chain: &Chain,
    ms: u64,
    is_wrong: impl Fn(u32, u64) -> bool,
) -> Vec<u64> {
    let all = Vec::from_iter(periods(chain, ms));
    let is_false = |(at, pause): &(usize, &Period)| {
        let Some((from_ms, to_ms)) = pause.unobserved else { return false };
        let has_passed =
            all[..*at].iter().any(|it| it.highest_ms >= ms.max(from_ms + TOLERANCE_MS));
        let comes_later =
            all[at + 1..].iter().any(|it| it.lowest_ms <= ms.min(to_ms - TOLERANCE_MS));
        (has_passed || comes_later)
            && pause.readings.iter().any(|(writer, ms)| is_wrong(*writer, *ms))
    };
    all.iter().enumerate().filter(is_false).map(|(_, it)| it.last).collect()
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
    // A drift ends a writer without a jump.
    let mut jumps: Vec<_> = seen.filter(|(_, from_ms, to_ms)| from_ms != to_ms).collect();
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

/// Whether `chain` shows that a clock was wrong. `now_ms` is the Unix time on the machine that restores.
pub(super) fn has_wrong_clock(chain: &Chain, now_ms: u64) -> bool {
    highest_ms(chain).saturating_sub(now_ms) > TOLERANCE_MS
        || jumps(chain).iter().any(|(from_ms, to_ms)| from_ms.abs_diff(*to_ms) > TOLERANCE_MS)
}

/// Whether a crashed leader may have shown the time `ms` without recording it, before a successor showed it again. The sign
/// is that the successor's clock was later set ahead, by a jump that `is_correction`.
pub(super) fn may_be_repeated(
    chain: &Chain,
    ms: u64,
    is_correction: impl Fn(&Annotation) -> bool,
) -> bool {
    chain.annotations.iter().filter(|it| is_correction(it)).any(|jump| {
        let behind_ms = jump.jumped_to().map_or(0, |to_ms| to_ms.saturating_sub(jump.until_ms));
        let first = || chain.segments.iter().position(|it| it.writer == jump.writer);
        let Some(at) = (behind_ms > TOLERANCE_MS).then(first).flatten() else { return false };
        let (first, root) = (&chain.segments[at], chain.root());
        let (writer, written_ms) = chain.segments[..at]
            .last()
            .map_or((root.writer, root.ms), |it| (it.writer, it.last_ms));
        let annotations = annotations_at(&chain.annotations, first.from);
        let recorded_ms = annotations.iter().map(|it| it.until_ms).fold(written_ms, u64::max);
        let end_ms = first
            .first_ms
            .saturating_add(behind_ms)
            .min(recorded_ms.saturating_add(IDLE_INTERVAL_MS + TOLERANCE_MS));
        writer != jump.writer
            && annotations.iter().all(|it| it.event == Event::Idle)
            && (first.first_ms..end_ms).contains(&ms)
    })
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
            unobserved: None,
            readings: [(it.writer, ms); 2],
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

/// Ends the times of stops and jumps before the `next` segment, if that is another leader's. No majority has confirmed them.
fn yield_to(next: &SegmentName, annotations: &mut [Annotation]) {
    let jumped =
        BTreeSet::from_iter(annotations.iter().filter(|it| !it.is_idle()).map(|it| it.writer));
    let own_jumps =
        (1..).take_while(|back| jumped.contains(&next.writer.wrapping_sub(*back))).count();
    // A much later time is that of a wrong clock, and must show as a repetition.
    let limit = |ms: &mut u64| {
        if ms.saturating_sub(begin_ms(next)) <= TOLERANCE_MS {
            *ms = begin_ms(next).saturating_sub(1).min(*ms);
        }
    };
    for it in annotations {
        let is_own = next.writer.wrapping_sub(it.writer) as usize <= own_jumps;
        match &mut it.event {
            Event::Jump(to_ms) if !is_own => limit(to_ms),
            Event::Stop => {}
            _ => continue,
        }
        limit(&mut it.since_ms);
        limit(&mut it.until_ms);
    }
}

fn pause(
    chain: &Chain,
    previous: Option<&SegmentName>,
    next: Option<&SegmentName>,
    ms: u64,
) -> Period {
    let root = chain.root();
    let (at, since_ms, revision, writer) = previous
        .map_or((root.at, root.ms, root.revision, root.writer), |it| {
            (it.to, it.last_ms, it.revision, it.writer)
        });
    let mut annotations = annotations_at(&chain.annotations, at).to_vec();
    let next_ms = next.map_or(0, begin_ms);
    next.inspect(|next| yield_to(next, &mut annotations));
    // An unconfirmed segment may have got its last time after the clock was set back.
    let is_set_back = |it: &Annotation| {
        it.writer == writer
            && it.jumped_to().is_some_and(|to_ms| since_ms <= to_ms && to_ms < it.until_ms)
    };
    let is_redated =
        previous.is_some_and(|it| it.first_ms > it.last_ms) && annotations.iter().any(is_set_back);
    // Each reading of a clock at this point, with its writer.
    let mut readings = vec![(writer.wrapping_add(is_redated.into()), since_ms)];
    readings.extend(chain.snapshots().iter().filter(|it| it.at == at).map(|it| (it.writer, it.ms)));
    for it in &annotations {
        readings.extend([(it.writer, it.since_ms), (it.writer, it.until_ms)]);
        readings.extend(it.jumped_to().map(|to_ms| (it.writer.wrapping_add(1), to_ms)));
    }
    readings.extend(next.filter(|_| next_ms > ms).map(|it| (it.writer, next_ms)));
    readings.sort_unstable();
    let times = || readings.iter().map(|(_, ms)| *ms);
    let observer =
        readings.chunk_by(|a, b| a.0 == b.0).find(|it| it[0].1 <= ms && ms <= it[it.len() - 1].1);
    let is_observed = observer.is_some();
    let skips =
        |it: &Annotation| it.jumped_to().is_some_and(|to_ms| (it.until_ms < ms) != (to_ms < ms));
    let between = times().filter(|it| *it <= ms).max().zip(times().filter(|it| *it >= ms).min());
    let unobserved =
        between.filter(|_| !is_observed && since_ms <= ms && !annotations.iter().any(skips));
    let writer_of = |ms: u64| readings.iter().find(|it| it.1 == ms).map_or(writer, |it| it.0);
    let (before_ms, after_ms) = between.unwrap_or_default();
    Period {
        // Only the time marks of such a segment tell whether its entries count.
        first: previous.filter(|it| it.first_ms > it.last_ms).map_or(at, |it| it.from).index,
        last: at.index,
        revision,
        is_idle: annotations
            .iter()
            .any(|it| it.event == Event::Idle && (it.since_ms..=it.until_ms).contains(&ms)),
        is_after_jump: ms < since_ms,
        unobserved: unobserved.filter(|(from_ms, to_ms)| to_ms - from_ms > TOLERANCE_MS),
        readings: observer
            .map_or([before_ms, after_ms].map(|ms| (writer_of(ms), ms)), |it| [(it[0].0, ms); 2]),
        has_time: is_observed
            || (unobserved.is_some() && !chain.false_downtime.contains(&at.index)),
        lowest_ms: times().fold(since_ms, u64::min),
        highest_ms: times().fold(next_ms, u64::max),
    }
}
