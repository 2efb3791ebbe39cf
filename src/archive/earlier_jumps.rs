//! Finds the times that a leader's clock has repeated or skipped, although no leader has recorded its readings.
//!
//! The previous leader may have ended before it recorded them, or the archive may have a gap there. The archive then
//! seems to have a repeated time only once, and a skipped time looks like downtime.

use jiff::tz::TimeZone;

use super::catalog::{Chain, Timeline, annotations_at};
use super::clock_check::is_overruled;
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
    own.filter(|(from_ms, _)| known.iter().all(|it| it.0.abs_diff(*from_ms) > TOLERANCE_MS))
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

/// Whether any such jump has set a clock back.
pub(super) fn any_is_back(timeline: &Timeline) -> bool {
    all(timeline).any(|(_, (from_ms, to_ms))| to_ms < from_ms)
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
    let found = all(timeline).find(|(it, (from_ms, to_ms))| {
        // Otherwise the state is that of the first reading of this time. A gap may hide that state.
        let is_after = it.at.index < period.last + u64::from(period.is_after_jump)
            || it.at.index <= chain.root().at.index;
        let is_downtime = period.unobserved.is_some() && it.at.index == period.last;
        (is_after && (*to_ms..=*from_ms).contains(&ms))
            || (is_downtime && *from_ms < ms && ms < *to_ms)
    });
    found.map(|(_, jump)| jump).or_else(|| after_crash(timeline, chain, period, ms))
}

/// Finds a leader whose last record is shortly before `ms`, and whose successor began at an earlier time. The leader may
/// have run until `ms`, because an idle one records the time only now and then.
fn after_crash(timeline: &Timeline, chain: &Chain, period: &Period, ms: u64) -> Option<(u64, u64)> {
    let unrecorded_ms =
        timeline.retention_ms().map_or(IDLE_INTERVAL_MS, idle_interval_ms) + TOLERANCE_MS;
    let root = chain.root();
    let ends = chain.segments.iter().map(|it| (it.last_ms, it.writer));
    let pairs = std::iter::once((root.ms, root.writer)).chain(ends).zip(&chain.segments);
    pairs.take_while(|(_, next)| next.from.index < period.last).find_map(|(written, next)| {
        let annotations = annotations_at(&chain.annotations, next.from);
        let (last_ms, writer) =
            annotations.iter().map(|it| (it.until_ms, it.writer)).fold(written, Ord::max);
        let end_ms = last_ms.saturating_add(unrecorded_ms);
        // If the store's clock contradicts one of the two, that one was wrong, and the true time occurs only once.
        let is_wrong = |writer: u32, ms: u64| is_overruled(timeline, writer, ms) == Some(true);
        let may_repeat = (last_ms..=end_ms).contains(&ms)
            && last_ms.saturating_sub(next.first_ms) > TOLERANCE_MS
            && annotations.iter().all(|it| it.event == Event::Idle)
            && !is_wrong(writer, last_ms)
            && !is_wrong(next.writer, next.first_ms);
        may_repeat.then_some((end_ms, next.first_ms))
    })
}
