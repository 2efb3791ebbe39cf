//! Chooses the chain from which a moment is restored. All branches must give the same state: one that lacks the moment may
//! have lost its objects, or may have had a wrong clock.

use super::branches::{self, Branch};
use super::catalog::{Chain, Timeline};
use super::contradictions;
use super::names::{Point, SegmentName};
use super::plan::{Plan, Target};
use super::replay::Source;
use super::times::{self, Occurs};

/// Positions refer to the chains that [`choose`] was given.
#[derive(Debug)]
pub enum Choice {
    None,
    One(usize, Box<Plan>),
    /// These two chains have different entries, or their times contradict their revisions. Either may be the one that is
    /// meant.
    Rivals(usize, usize),
}

pub(super) enum Found {
    Nothing,
    One(usize, Box<Plan>),
    /// The branches at these positions give different results.
    Fork(usize, usize),
    /// This chain has the time, but so may the state at this point.
    WrongClock(usize, Point),
}

/// Finds the chain for `target` among the `chains` of a timeline. It reads a few objects for each gap and overlap.
pub fn choose(source: &mut Source<'_>, chains: &[Chain], target: Target) -> Result<Choice, String> {
    let timeline = Timeline::of_chains(chains);
    let branches = branches::split(source, &timeline);
    let position = |at: Point| chains.iter().rposition(|it| it.has(at)).unwrap_or(0);
    Ok(match find(source, &timeline, &branches, chains, target) {
        Found::Nothing => Choice::None,
        Found::One(at, plan) => Choice::One(at, plan),
        Found::WrongClock(at, other) => Choice::Rivals(position(other), at),
        Found::Fork(a, b) => match branches[b].doubt.clone() {
            Some(error) => return Err(error),
            None => Choice::Rivals(position(branches[b].tip), position(branches[a].tip)),
        },
    })
}

pub(super) fn find(
    source: &mut Source<'_>,
    timeline: &Timeline,
    branches: &[Branch],
    chains: &[Chain],
    target: Target,
) -> Found {
    match find_in_all(timeline, branches, chains, target) {
        fork @ Found::Fork(..) => {
            find_in_shared_past(source, timeline, branches, chains, target).unwrap_or(fork)
        }
        found => found,
    }
}

/// Finds `target` in a part of one branch that the logs of all others are proven to have. They may lack its objects.
fn find_in_shared_past(
    source: &mut Source<'_>,
    timeline: &Timeline,
    branches: &[Branch],
    chains: &[Chain],
    target: Target,
) -> Option<Found> {
    branches.iter().find_map(|own| {
        let Found::One(at, plan) = find_in(timeline, own, chains, target) else { return None };
        let last = plan.segments.last();
        let needed = match target {
            Target::Latest => None,
            Target::Index(_) => Some(last.map_or(plan.snapshot.at, |it| it.to)),
            // Without a segment, the snapshot may have later leases and users.
            Target::Revision(_) => last.map(|it| it.to),
            // A branch has had the state up to its next write. But a copy gives its own times to the entries that it replays,
            // and to an empty entry that the original has too.
            Target::Time(ms) => last
                .filter(|it| (it.first_ms..it.last_ms).contains(&ms))
                .or(plan.next.as_ref())
                .filter(|it| has_timed_write(&plan, it))
                .map(|it| it.to),
        }?;
        let mut others = branches.iter().filter(|it| it.tip != own.tip);
        let is_shared = others.all(|other| {
            (!matches!(target, Target::Time(_))
                || matches!(find_in(timeline, other, chains, target), Found::Nothing))
                && branches::passes_through(source, other, own, needed)
        });
        is_shared.then_some(Found::One(at, plan))
    })
}

/// Whether the uploader of `segment`, which ends or follows `plan`, has seen one of its writes happen.
pub(super) fn has_timed_write(plan: &Plan, segment: &SegmentName) -> bool {
    let earlier = plan.segments.iter().filter(|it| it.to < segment.to).map(|it| it.revision);
    !segment.is_late && segment.revision > earlier.fold(plan.snapshot.revision, i64::max)
}

fn find_in_all(
    timeline: &Timeline,
    branches: &[Branch],
    chains: &[Chain],
    target: Target,
) -> Found {
    let mut results = branches.iter().map(|it| find_in(timeline, it, chains, target)).enumerate();
    let Some((first, mut found)) = results.next() else { return Found::Nothing };
    for (at, other) in results {
        match (&found, &other) {
            (Found::Nothing, Found::Nothing) => {}
            (Found::One(_, a), Found::One(_, b))
                if (a.snapshot, &a.segments) == (b.snapshot, &b.segments)
                    && target != Target::Latest =>
            {
                // The doubts of each branch count.
                if b.next.is_some_and(|it| it.is_late) {
                    found = other;
                }
            }
            // One branch may have merged the shared segments with later ones.
            (Found::One(_, a), Found::One(_, b))
                if is_within(a, &branches[at]) || is_within(b, &branches[first]) => {}
            _ => return Found::Fork(first, at),
        }
    }
    found
}

/// Whether `plan` is for a revision or an index, and has only entries of `branch`.
fn is_within(plan: &Plan, branch: &Branch) -> bool {
    matches!(plan.target, Target::Revision(_) | Target::Index(_))
        && plan.segments.last().is_some_and(|it| branch.points.contains(&it.to))
}

fn find_in(timeline: &Timeline, branch: &Branch, chains: &[Chain], target: Target) -> Found {
    let own = || chains.iter().enumerate().filter(|(_, it)| branch.points.contains(&it.end()));
    if let Target::Time(ms) = target
        && own().any(|(_, chain)| matches!(times::find(chain, ms), Occurs::Repeatedly(..)))
    {
        return Found::Nothing;
    }
    let plans = || own().filter_map(|(at, chain)| Some((at, Plan::new(chain, target)?)));
    // A snapshot at the wanted revision may have later leases and users.
    let is_exact = |plan: &Plan| target != Target::Revision(plan.snapshot.revision);
    // A later range may have the time only as downtime, or by a clock that nobody has measured.
    let is_proven = |plan: &Plan| {
        plan.period.is_some_and(|it| {
            it.unobserved.is_none() && contradictions::is_confirmed(timeline, &it)
        })
    };
    let Some((at, plan)) = plans()
        .max_by_key(|(at, plan)| (is_exact(plan), is_proven(plan), chains[*at].last_index()))
    else {
        return Found::Nothing;
    };
    // A leader that has handed over may have uploaded the times that its successor has lost.
    let timed =
        plan.precedes_late_entries().then(|| plans().find(|(_, it)| it.has_timed_entries()));
    let (at, plan) = timed.flatten().unwrap_or((at, plan));
    match contradictions::find(timeline, &branch.objects, &chains[at], &plan) {
        Some(other) => Found::WrongClock(at, other),
        None => Found::One(at, Box::new(plan)),
    }
}
