//! Finds the times that a leader's clock has repeated or skipped, although no leader has recorded its readings.
//!
//! The previous leader may have ended before it recorded them, or the archive may have a gap there. The archive then
//! seems to have a repeated time only once, and a skipped time looks like downtime.

use std::collections::{BTreeMap, BTreeSet};

use jiff::tz::TimeZone;

use super::catalog::{Chain, Timeline, annotations_at};
use super::clock_check::{has_skew, is_overruled};
use super::moment::show;
use super::names::{Annotation, Event};
use super::times::{self, Period, TOLERANCE_MS};
use super::{IDLE_INTERVAL_MS, idle_interval_ms};

/// Each annotation of such a jump, with the Unix times before and after it.
fn all(timeline: &Timeline) -> impl Iterator<Item = (&Annotation, (u64, u64))> {
    timeline.annotations.iter().filter_map(|it| match it.event {
        Event::EarlierJump(from_ms, to_ms) => Some((it, (from_ms, to_ms))),
        _ => None,
    })
}

/// The times before and after each such jump within `chain`, unless an annotation of the chain shows it too.
pub(crate) fn of_chain(timeline: &Timeline, chain: &Chain) -> Vec<(u64, u64)> {
    let known = times::jumps(chain);
    let own = all(timeline).filter(|(it, _)| chain.has(it.at)).map(|(_, jump)| jump);
    let mut seen = BTreeSet::new();
    own.filter(|(from_ms, _)| known.iter().all(|it| it.0.abs_diff(*from_ms) > TOLERANCE_MS))
        .filter(|jump| seen.insert(*jump))
        .collect()
}

pub(crate) fn describe((from_ms, to_ms): (u64, u64), zone: &TimeZone) -> String {
    let [from, to] = [from_ms, to_ms].map(|ms| show(ms, zone));
    match to_ms < from_ms {
        true => {
            format!("a leader's clock has jumped, and may show the times from {to} to {from} twice")
        }
        false => format!("a leader's clock jumped ahead between {from} and {to}"),
    }
}

/// Whether any such jump exceeds the tolerated difference between two leaders' clocks.
pub(super) fn any_is_large(timeline: &Timeline) -> bool {
    all(timeline).any(|(_, (from_ms, to_ms))| from_ms.abs_diff(to_ms) > TOLERANCE_MS)
}

/// Whether the clock of `writer` has jumped over the time `ms`.
pub(super) fn skips(timeline: &Timeline, writer: u32, ms: u64) -> bool {
    all(timeline).any(|(it, (from_ms, to_ms))| it.writer == writer && from_ms < ms && ms < to_ms)
}

/// Returns a jump that contradicts `period`, in which `chain` has the time `ms`.
pub(super) fn contradicting(
    timeline: &Timeline,
    chain: &Chain,
    period: &Period,
    ms: u64,
) -> Option<(u64, u64)> {
    let mut jumps = all(timeline).filter(|(it, _)| !is_overtaken(timeline, chain, it));
    let found = jumps.find(|(it, (from_ms, to_ms))| {
        // The first reading of a time at the point of the jump had another state only before the last write, or in a gap.
        let may_differ = period.is_after_jump || period.last == chain.root().at.index;
        let is_second = |(writer, _): &(u32, u64)| follows_jump(chain, (it, *from_ms), *writer);
        let is_after = it.at.index < period.last
            || (it.at.index == period.last && may_differ && period.readings.iter().any(is_second));
        let is_downtime = period.unobserved.is_some() && it.at.index == period.last;
        (is_after && (*to_ms..=*from_ms).contains(&ms))
            || (is_downtime && *from_ms < ms && ms < *to_ms)
    });
    found.map(|(_, jump)| jump).or_else(|| after_crash(timeline, chain, period, ms))
}

/// Whether all of `chain` is older than `annotation`, although it has higher indexes. That is so if the segments before
/// the chain were missing, and the annotation's writer has uploaded its entries again.
fn is_overtaken(timeline: &Timeline, chain: &Chain, annotation: &Annotation) -> bool {
    let mut own = timeline.segments.iter().filter(|it| it.writer == annotation.writer);
    annotation.at.index < chain.root().at.index
        && chain.writers().all(|it| it != annotation.writer)
        && own.any(|it| it.to.index > chain.last_index())
}

/// Whether `writer` belongs to the process that has made `annotation`, and has begun after its jump from the time `from_ms`.
fn follows_jump(chain: &Chain, (annotation, from_ms): (&Annotation, u64), writer: u32) -> bool {
    let jumps =
        || annotations_at(&chain.annotations, annotation.at).iter().filter(|it| !it.is_idle());
    let distance = (writer.wrapping_sub(annotation.writer) as i32).unsigned_abs() as usize;
    let has_made_it =
        |it: &Annotation| it.writer == writer && it.until_ms.abs_diff(from_ms) <= TOLERANCE_MS;
    distance == 0
        || (distance <= jumps().count()
            && jumps().any(|it| it.writer.wrapping_add(1) == writer)
            && !jumps().any(has_made_it))
}

/// Finds a leader whose last record is shortly before `ms`, and whose successor began at an earlier time. The leader may
/// have run until `ms`, because an idle one records the time only now and then.
fn after_crash(timeline: &Timeline, chain: &Chain, period: &Period, ms: u64) -> Option<(u64, u64)> {
    let unrecorded_ms =
        timeline.retention_ms().map_or(IDLE_INTERVAL_MS, idle_interval_ms) + TOLERANCE_MS;
    let root = chain.root();
    let written = chain.segments.iter().map(|it| (it.writer, it.last_ms));
    let pairs = std::iter::once((root.writer, root.ms)).chain(written).zip(&chain.segments);
    // If the store's clock contradicts one of the two, that one was wrong, and the true time occurs only once.
    let is_wrong = |writer: u32, ms: u64| is_overruled(timeline, writer, ms) == Some(true);
    pairs.take_while(|(_, next)| next.from.index < period.last).find_map(|(written, next)| {
        let ends = open_ends(written, annotations_at(&chain.annotations, next.from));
        ends.into_iter().find_map(|(writer, last_ms)| {
            let end_ms = last_ms.saturating_add(unrecorded_ms);
            let may_repeat = (last_ms..=end_ms).contains(&ms)
                && last_ms.saturating_sub(next.first_ms) > TOLERANCE_MS
                // A late upload seems to be ahead if the store's clock has jumped back too.
                && !(has_skew(timeline) && is_wrong(writer, last_ms))
                && !is_wrong(next.writer, next.first_ms);
            may_repeat.then_some((end_ms, next.first_ms))
        })
    })
}

/// The last time of each writer at one point that has recorded neither a stop nor a jump. `written` is the writer and
/// the time of the object that leads there.
fn open_ends(written: (u32, u64), annotations: &[Annotation]) -> BTreeMap<u32, u64> {
    let readings = annotations.iter().map(|it| match it.event {
        Event::Jump(to_ms) => (it.writer.wrapping_add(1), to_ms),
        _ => (it.writer, it.until_ms),
    });
    // The pairs are sorted, so the map keeps the highest time of each writer.
    let mut ends = BTreeMap::from_iter(BTreeSet::from_iter(readings.chain([written])));
    for it in annotations.iter().filter(|it| it.event != Event::Idle) {
        ends.remove(&it.writer);
    }
    ends
}
