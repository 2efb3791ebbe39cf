//! Decides whether a moment of a timeline is restored, and explains a refusal.

use jiff::ZonedDateTime;
use jiff::tz::TimeZone;

use super::catalog::{Chain, Timeline};
use super::choice::{Choice, choose};
use super::losses;
use super::moment::{show, unix_ms};
use super::plan::{Plan, Target};
use super::replay::Source;
use super::times::{self, Occurs};

#[derive(Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The time is after the end of the archive. A running cluster may still get there.
    NotYet(String),
    /// The list of ranges explains this refusal.
    Ranges(String),
    Other(String),
}

/// Writes after a missing object, with their first and last index and time.
struct Unrestorable {
    indexes: (u64, u64),
    ms: (u64, u64),
    revision: i64,
    is_forked: bool,
}

/// Chooses the chain and the objects for `target`. `range` counts the chains from 1. Messages show times in the zone of `now`.
pub fn select(
    source: &mut Source<'_>,
    timeline: &Timeline,
    (target, range): (Target, Option<usize>),
    now: &ZonedDateTime,
) -> Result<(Chain, Plan), Refusal> {
    let (mut chains, zone) = (timeline.chains(), now.time_zone());
    let has_wrong_clock = chains.iter().any(|it| times::has_wrong_clock(it, unix_ms(now)));
    let (orphaned, lost_ends) = (timeline.stranded(&chains), losses::lost_ends(timeline, &chains));
    if let Some(number) = range {
        chains = chains.into_iter().nth(number.wrapping_sub(1)).into_iter().collect();
    }
    let choice = choose(source, &chains, target).map_err(|error| {
        Refusal::Ranges(format!(
            "{error}\nIt is needed to compare the ranges, unless you choose one with --range."
        ))
    })?;
    let (chain, plan) = match choice {
        Choice::One(at, plan) => (chains.swap_remove(at), *plan),
        Choice::None => return Err(why_not(&chains, target, zone)),
        Choice::Rivals(a, b) => {
            return Err(Refusal::Ranges(format!(
                "ranges {} and {} have different writes, as after a start from a copy of a data directory, or \
                 with a wrong clock; choose one with --range",
                a.min(b) + 1,
                a.max(b) + 1
            )));
        }
    };
    if let Some((from_ms, to_ms)) = plan.unobserved().filter(|_| has_wrong_clock) {
        return Err(Refusal::Ranges(format!(
            "no leader has recorded the time from {} to {}, and a clock was wrong, so this may be a jump and no \
             downtime; choose the first of these times, or a revision from `ringd backup log`",
            show(from_ms, zone),
            show(to_ms, zone)
        )));
    }
    if matches!(target, Target::Time(ms) if times::may_be_repeated(&chain, ms)) {
        let why = "a new leader's clock was behind, so its predecessor may have shown this time too; choose a revision \
                   from `ringd backup log`";
        return Err(Refusal::Ranges(why.to_owned()));
    }
    // The chain's times may be from a clock that was ahead. With `range`, the other writes are known to be wrong.
    let (index, last_ms) = (chain.last_index(), chain.last_ms());
    let is_needed = |it: Unrestorable| {
        let is_later = it.indexes.1 > chain.root().at.index;
        let competes =
            range.is_none() && (it.is_forked || is_later || it.revision > chain.last_revision());
        // Entries after the chain's end say nothing against the moments before it.
        let differs = competes && it.indexes.0 < index;
        match target {
            Target::Latest => competes || it.ms.1 >= last_ms,
            Target::Time(wanted_ms) => competes && it.ms.0 <= wanted_ms,
            Target::Index(wanted) => differs && wanted <= it.indexes.1,
            Target::Revision(wanted) => differs && wanted <= it.revision,
        }
    };
    let orphaned = orphaned.iter().filter(|run| {
        is_needed(Unrestorable {
            indexes: (run.first.from.index, run.last.to.index),
            ms: (run.first.first_ms, run.last.last_ms),
            revision: run.last.revision,
            is_forked: timeline.has_fork_in(run),
        })
    });
    // An annotation names no revision, so it may have any of the chain's.
    let lost = lost_ends.iter().filter(|it| {
        is_needed(Unrestorable {
            indexes: (it.at.index, it.at.index),
            ms: (it.since_ms, it.until_ms),
            revision: chain.last_revision(),
            is_forked: false,
        })
    });
    let mut missing = (orphaned.map(|run| (run.missing(), run.last.last_ms)))
        .chain(lost.map(|it| (losses::object_of(it), it.until_ms)));
    if let Some((object, ms)) = missing.next() {
        if target != Target::Latest || ms < chain.root().ms {
            return Err(Refusal::Ranges(format!(
                "other writes lack the object {object}, as after a start from a copy of a data directory, or with a \
                 wrong clock; if a range is right, choose one with --range"
            )));
        }
        return Err(Refusal::Other(format!(
            "the backup ran until {}, but the object {object} is missing\n\
             To restore the last state that is complete, that of {} at revision {}, add --to-index {index}.",
            show(ms, zone),
            show(last_ms, zone),
            chain.last_revision()
        )));
    }
    Ok((chain, plan))
}

fn why_not(chains: &[Chain], target: Target, zone: &TimeZone) -> Refusal {
    let outside = Refusal::Ranges("this moment is in no range that can be restored".to_owned());
    let Some(last) = chains.last() else {
        return Refusal::Ranges("there is no such range, or no complete snapshot".to_owned());
    };
    let Target::Time(ms) = target else { return outside };
    for chain in chains {
        if let Occurs::Repeatedly(first, last) = times::find(chain, ms) {
            return Refusal::Ranges(format!(
                "the leader's clock showed this time more than once: at or after revision {}, and at or after \
                 revision {}; choose a revision from `ringd backup log`",
                first.revision, last.revision
            ));
        }
    }
    if ms > last.last_ms() {
        return Refusal::NotYet(format!(
            "the archive ends at {}{}; choose that time or an earlier one",
            show(last.last_ms(), zone),
            if last.has_stopped() { ", when the leader was stopped" } else { "" }
        ));
    }
    match chains.iter().flat_map(times::jumps).find(|(from, to)| (*from..*to).contains(&ms)) {
        Some((from_ms, to_ms)) => Refusal::Ranges(format!(
            "the leader's clock jumped over this time, from {} to {}; choose one of these times, or a revision \
             from `ringd backup log`",
            show(from_ms, zone),
            show(to_ms, zone)
        )),
        None => outside,
    }
}
