//! Decides whether a moment of a timeline is restored, and explains a refusal.

use std::collections::BTreeSet;

use jiff::ZonedDateTime;
use jiff::tz::TimeZone;

use super::branches::{self, Branch};
use super::catalog::{Chain, Timeline, annotations_at, newest};
use super::choice::{self, Found};
use super::clock_check::{self, Verdict};
use super::earlier_jumps;
use super::hidden_writes;
use super::losses;
use super::moment::{show, unix_ms};
use super::names::{Annotation, Event};
use super::outlasting;
use super::plan::{Plan, Target};
use super::ranges::{self, RangeId};
use super::replay::Source;
use super::shared_points;
use super::times::{self, Occurs};

pub(crate) const RENUMBERED: &str =
    "the numbers of the ranges change while a cluster writes, so use --range-id";
const COPIED: &str =
    "this copy of the archive has lost the store's dates, so only the leader has checked its clock";
const UNMEASURED: &str = "release 0.3.0 has recorded this time by the leader's clock, and the store's dates do not confirm it";
const SKEWED: &str = "the store's clock confirms this time, but it has differed from a leader's clock at other times";
const UNTIMED: &str = "the next leader's first writes have no times; if it has run on a copy of a data directory at this \
    time, this state may lack some of its earlier writes";
const BY_REVISION: &str = "a revision from `ringd backup log`";

#[derive(Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The archive does not reach the time, or does not confirm it yet. A running cluster may still change that.
    NotYet(String),
    /// The list of ranges explains this refusal.
    Ranges(String),
    Other(String),
}

#[derive(Clone, Copy)]
pub struct Request {
    pub target: Target,
    /// Counts the chains from 1.
    pub range: Option<usize>,
    /// Overrides `range`.
    pub range_id: Option<RangeId>,
    /// Whether a doubt about the leader's clock only causes a warning.
    pub trusts_clock: bool,
}

pub struct Selected {
    pub chain: Chain,
    pub plan: Plan,
    /// Says that a clock may have been wrong.
    pub warning: Option<String>,
    /// Say that the result is from one of several branches, may be that of a copy, or may lack a successor's writes.
    pub notes: Vec<String>,
    /// Whether release 0.3.0 has recorded too little to rule out keys of a copy. A note says why.
    pub may_be_mixed: bool,
}

/// Chooses the chain and the objects for `target`. Messages show times in the zone of `now`.
pub fn select(
    source: &mut Source<'_>,
    timeline: &Timeline,
    Request { target, range, range_id, trusts_clock }: Request,
    now: &ZonedDateTime,
) -> Result<Selected, Refusal> {
    let (mut chains, zone) = (timeline.chains(), now.time_zone());
    let has_wrong_clock = clock_check::has_jump(timeline)
        || chains.iter().any(|it| times::has_wrong_clock(it, unix_ms(now)));
    let branches = branches::split(source, timeline);
    let is_unstable = range_id.is_none() && ranges::may_be_renumbered(&chains, unix_ms(now));
    let range = range_id.map(|id| id.position(&branches, &chains).map_or(0, |at| at + 1)).or(range);
    if let (Some(0), Some(at)) =
        (range, chains.iter().position(|it| Some(RangeId::of(it)) == range_id))
    {
        return Err(Refusal::Ranges(format!(
            "several ranges may continue the one with this ID; choose one of them, or --range {}",
            at + 1
        )));
    }
    if let Target::Time(ms) = target {
        let is_wrong = |writer: u32, reading_ms: u64| {
            clock_check::is_overruled(timeline, writer, reading_ms).unwrap_or(trusts_clock)
                || earlier_jumps::skips(timeline, writer, ms)
        };
        for chain in &mut chains {
            chain.false_downtime = times::false_downtime(chain, ms, is_wrong);
            // Both clocks may have been wrong together.
            if let (true, Occurs::Repeatedly(first, last)) = (trusts_clock, times::find(chain, ms))
                && [first, last].iter().flat_map(|it| it.readings).all(|(writer, ms)| {
                    clock_check::is_overruled(timeline, writer, ms) != Some(true)
                })
            {
                chain.false_downtime = times::false_downtime(chain, ms, |_, _| true);
            }
        }
    }
    let found = match range {
        Some(number) => {
            chains = chains.into_iter().nth(number.wrapping_sub(1)).into_iter().collect();
            let plan = chains.first().and_then(|chain| Plan::new(chain, target));
            plan.map_or(Found::Nothing, |plan| Found::One(0, plan.into()))
        }
        None => choice::find(source, timeline, &branches, &chains, target),
    };
    if matches!(found, Found::Nothing | Found::WrongClock(..))
        && let Some(last) = ends_before(&chains, target, unix_ms(now))
    {
        return Err(Refusal::NotYet(format!(
            "the archive ends at {}, apart from a range with a wrong clock; choose that time, or {BY_REVISION}",
            show(last.last_ms(), zone)
        )));
    }
    let (at, chain, plan) = match found {
        Found::One(at, plan) => (at, chains[at].clone(), *plan),
        Found::Nothing => return Err(why_not(&chains, target, zone)),
        Found::Fork(a, b) => {
            let fork = describe_fork([&branches[a], &branches[b]], &chains);
            return Err(Refusal::Ranges(format!(
                "{fork}; if a range is right, choose one with --range-id"
            )));
        }
        Found::WrongClock(at, _) => {
            return Err(Refusal::Ranges(format!(
                "range {} has this time, but other writes contradict it, as with a wrong clock; if a range is right, \
                 choose one with --range-id",
                at + 1
            )));
        }
    };
    if target == Target::Latest {
        let mut own = branches.iter().filter(|it| it.points.contains(&chain.end()));
        own.try_for_each(|branch| expect_complete(&branch.objects, &chain, zone))?;
    }
    let warning = match check_clock(timeline, (&chain, &plan), has_wrong_clock, zone) {
        Ok(warning) => warning,
        Err(Doubt { why, .. }) if trusts_clock => Some(why),
        Err(Doubt { why, may_pass }) => {
            let refusal = if may_pass { Refusal::NotYet } else { Refusal::Ranges };
            return Err(refusal(format!("{why}; choose {BY_REVISION}, or add --trust-clock")));
        }
    };
    let note = match (range, &branches[..]) {
        (None, [a, b, ..]) => {
            Some(format!("using range {}; {}", at + 1, describe_fork([a, b], &chains)))
        }
        (Some(number), _) if is_unstable => {
            Some(format!("{RENUMBERED}; range {number} now has the ID {}", RangeId::of(&chain)))
        }
        _ => None,
    };
    let end = plan.segments.last().map_or(plan.snapshot.at, |it| it.to);
    let own = branches.iter().filter(|it| it.points.contains(&chain.end()));
    let is_untimed = own.clone().any(|it| hidden_writes::may_exist(&it.objects, &chain, &plan));
    let gaps = BTreeSet::from_iter(own.clone().flat_map(|it| it.unproven_gaps.clone()));
    let idle = BTreeSet::from_iter(own.flat_map(|it| outlasting::find(&it.objects)));
    let earlier = idle.iter().filter(|it| it.at.index < end.index);
    let notes = note.into_iter().chain(earlier.map(|it| describe_outlasting(it, zone)));
    let notes = notes.chain(gaps.into_iter().map(describe_unproven_gap));
    let joins = shared_points::describe(source, timeline, &chain);
    let may_be_mixed = !joins.is_empty() || branches::precedes_unproven_gap(&branches, &chain);
    let notes = notes.chain(joins);
    let notes = notes.chain(describe_unconfirmed(&chain, &plan, zone));
    let notes = notes.chain(describe_downtime(&plan, zone));
    let notes = notes.chain(is_untimed.then(|| UNTIMED.to_owned())).collect();
    Ok(Selected { chain, plan, warning, notes, may_be_mixed })
}

/// Says how two branches differ, the longer first. `chains` are those of the whole timeline.
pub(crate) fn describe_fork(branches: [&Branch; 2], chains: &[Chain]) -> String {
    let [longer, shorter] = branches.map(|branch| {
        if let Some(at) = chains.iter().position(|it| it.end() == branch.tip) {
            return format!("range {}", at + 1);
        }
        let lost = losses::losses(&branch.objects).into_iter().rfind(|it| it.is_latest);
        format!(
            "the entries after the missing object {}",
            lost.map(|it| it.object).unwrap_or_default()
        )
    });
    match &branches[1].doubt {
        Some(why) => format!(
            "{shorter} and {longer} may have different writes, and cannot be compared: {why}"
        ),
        None => format!(
            "{shorter} and {longer} have different writes, as after a start from a copy of a data directory"
        ),
    }
}

pub(crate) fn describe_unproven_gap(index: u64) -> String {
    format!(
        "no snapshot shows that the writes after the gap at index {index} continue those before it; if a copy of a data \
         directory has used this URL, the ranges have different writes, and --range-id chooses one"
    )
}

pub(crate) fn describe_outlasting(idle: &Annotation, zone: &TimeZone) -> String {
    format!(
        "a leader was still idle at {}, after another one had continued its log; either a clock was wrong, or the later \
         writes are those of a copy of a data directory, and --to-index {} gives the state before them",
        show(idle.until_ms, zone),
        idle.at.index
    )
}

/// Warns if only the annotation of a stopping leader covers the wanted time. That leader may have been replaced without knowing it.
fn describe_unconfirmed(chain: &Chain, plan: &Plan, zone: &TimeZone) -> Option<String> {
    let Target::Time(ms) = plan.target else { return None };
    let annotations = annotations_at(&chain.annotations, chain.end());
    let stop = annotations.iter().find(|it| it.event == Event::Stop && ms <= it.until_ms)?;
    let idle = annotations.iter().filter(|it| it.event == Event::Idle).map(|it| it.until_ms);
    // A higher time is from before a jump of the clock.
    let times = idle.chain([chain.written_ms()]).filter(|ms| *ms <= stop.until_ms);
    let confirmed_ms = Some(times.max().unwrap_or(stop.since_ms)).filter(|it| *it < ms)?;
    Some(format!(
        "no majority has confirmed the stopping leader after {}, so this state may lack later writes",
        show(confirmed_ms, zone)
    ))
}

/// Warns if no leader has recorded the wanted time. A clock that was set ahead at a boot looks like downtime.
fn describe_downtime(plan: &Plan, zone: &TimeZone) -> Option<String> {
    let is_long =
        |(from_ms, to_ms): &(u64, u64)| to_ms.saturating_sub(*from_ms) > times::TOLERANCE_MS;
    let (from_ms, to_ms) = plan.period?.unobserved.filter(is_long)?;
    Some(format!(
        "no leader has recorded the time from {} to {}, so this is the state at its beginning; if a clock was set ahead \
         then, the state is later than you want, and `ringd backup log` shows the times by that clock",
        show(from_ms, zone),
        show(to_ms, zone)
    ))
}

/// Fails if `branch` has writes after `chain` that lack an object.
fn expect_complete(branch: &Timeline, chain: &Chain, zone: &TimeZone) -> Result<(), Refusal> {
    let (chains, index) = (branch.chains(), chain.last_index());
    let orphaned =
        branch.stranded(&chains).into_iter().map(|it| (it.last.to, it.missing(), it.last.last_ms));
    let lost = losses::lost_ends(branch, &chains)
        .into_iter()
        .map(|it| (it.at, losses::object_of(&it), it.until_ms));
    let Some((_, object, ms)) = orphaned.chain(lost).find(|(at, ..)| at.index > index) else {
        return Ok(());
    };
    Err(Refusal::Other(format!(
        "the backup ran until {}, but the object {object} is missing\n\
         To restore the last state that is complete, that of {} at revision {}, add --to-index {index}.",
        show(ms, zone),
        show(chain.last_ms(), zone),
        chain.last_revision()
    )))
}

/// A reason to distrust a time.
struct Doubt {
    why: String,
    /// Whether a later upload may end it.
    may_pass: bool,
}

/// Fails unless the clocks that have recorded the time of `plan` were right, as far as the archive can show that. Returns
/// a warning if it cannot.
fn check_clock(
    timeline: &Timeline,
    (chain, plan): (&Chain, &Plan),
    has_wrong_clock: bool,
    zone: &TimeZone,
) -> Result<Option<String>, Doubt> {
    let (Target::Time(ms), Some(period)) = (plan.target, plan.period) else { return Ok(None) };
    let pause = period.unobserved.map(|(from_ms, to_ms)| {
        format!(
            "no leader has recorded the time from {} to {}, which may be downtime or a jump of the clock",
            show(from_ms, zone),
            show(to_ms, zone)
        )
    });
    let doubt = |why: &str, may_pass: bool| {
        let why = pause.as_ref().map_or(why.to_owned(), |pause| format!("{pause}, and {why}"));
        Err(Doubt { why, may_pass })
    };
    // A directory on the same machine has the same clock, so its dates do not settle these two doubts.
    if pause.is_some() && has_wrong_clock {
        return doubt("a clock was wrong", false);
    }
    if let Some(jump) = earlier_jumps::contradicting(timeline, chain, &period, ms) {
        return doubt(&earlier_jumps::describe(jump, zone), false);
    }
    let is_correction = |jump: &Annotation| {
        period.readings.iter().any(|(writer, _)| *writer == jump.writer)
            && clock_check::is_overruled(timeline, jump.writer, ms) != Some(false)
    };
    if times::may_be_repeated(chain, ms, is_correction) {
        return doubt(
            "a new leader's clock was behind, so its predecessor may have shown this time too",
            false,
        );
    }
    let mut warning = (has_wrong_clock || earlier_jumps::any_is_large(timeline)).then_some(
        "times are those of the leader's clock, which has been wrong; see `ringd backup list`",
    );
    for (writer, ms) in period.readings {
        match clock_check::judge(timeline, writer, ms) {
            Verdict::Right if clock_check::measures(timeline, writer) => {}
            // A merged segment can hide a jump of the clock.
            Verdict::Right => warning = warning.or(Some(UNMEASURED)),
            Verdict::Copied => warning = warning.or(Some(COPIED)),
            Verdict::Unmeasured if has_wrong_clock => {
                return doubt(
                    "a clock was wrong, and the store's dates do not confirm this time",
                    false,
                );
            }
            Verdict::Unmeasured => warning = Some(UNMEASURED),
            Verdict::Unconfirmed => {
                let why = "the store's dates do not confirm the leader's clock at this time; it may have been wrong, or its uploads were late";
                return doubt(why, writer == chain.last_reading().0);
            }
            Verdict::Wrong(offset_ms) => {
                let seconds = (offset_ms.unsigned_abs() + 500) / 1_000;
                let direction = if offset_ms < 0 { "ahead of" } else { "behind" };
                let why = format!(
                    "the leader's clock was about {seconds} s {direction} the store's clock around this time"
                );
                return doubt(&why, false);
            }
        }
    }
    Ok(warning.or(clock_check::has_skew(timeline).then_some(SKEWED)).map(str::to_owned))
}

/// The chain with the last writes, if it has not reached `target` yet, while another one ends after the Unix time `now_ms`.
fn ends_before(chains: &[Chain], target: Target, now_ms: u64) -> Option<&Chain> {
    let Target::Time(ms) = target else { return None };
    newest(chains).filter(|it| it.last_ms() > now_ms + times::TOLERANCE_MS)?;
    let last = chains.iter().max_by_key(|it| it.last_index())?;
    (ms > last.last_ms() && matches!(times::find(last, ms), Occurs::Never)).then_some(last)
}

fn why_not(chains: &[Chain], target: Target, zone: &TimeZone) -> Refusal {
    let outside = Refusal::Ranges("this moment is in no range that can be restored".to_owned());
    let Some(last) = newest(chains) else {
        return Refusal::Ranges("there is no such range, or no complete snapshot".to_owned());
    };
    let Target::Time(ms) = target else { return outside };
    for chain in chains {
        if let Occurs::Repeatedly(first, last) = times::find(chain, ms) {
            let other = match first.unobserved.xor(last.unobserved) {
                Some(_) => ", or add --trust-clock if the cluster was not down at this time",
                None => "",
            };
            return Refusal::Ranges(format!(
                "the leader's clock showed this time more than once: at or after revision {}, and at or after \
                 revision {}; choose {BY_REVISION}{other}",
                first.revision, last.revision
            ));
        }
    }
    if ms > last.last_ms() && ms <= times::highest_ms(last) {
        return Refusal::NotYet(format!(
            "the leader's clock was set back after {}, and the archive ends at {} by that clock; choose {BY_REVISION}",
            show(times::highest_ms(last), zone),
            show(last.last_ms(), zone)
        ));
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
            "the leader's clock jumped over this time, from {} to {}; choose one of these times, or {BY_REVISION}",
            show(from_ms, zone),
            show(to_ms, zone)
        )),
        None => outside,
    }
}
