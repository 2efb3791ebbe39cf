//! Splits a timeline into branches, each of which has the entries of one log.
//!
//! A copy of a data directory writes other entries at the same indexes, and may also begin after a gap. So objects share a
//! branch only if their names or their content show it. If a missing or damaged object would be needed for that, they
//! stay apart.

use std::collections::BTreeSet;

use super::ancestors::{Ancestors, tips};
use super::catalog::{Chain, Timeline, annotations_at};
use super::names::{Event, Point, SnapshotName};
use super::old_pruning::last_old_state;
use super::replay::Source;
use super::same_log::{Reader, Unknown};

/// How far the clocks of two members are assumed to differ at most.
const CLOCK_SKEW_MS: u64 = 5_000;

pub(crate) struct Branch {
    /// Two branches share the objects from before their fork, as far as names link them.
    pub objects: Timeline,
    pub(super) tip: Point,
    pub(super) points: BTreeSet<Point>,
    /// The reason why this branch could not be compared with a longer one.
    pub doubt: Option<String>,
    /// The indexes before the gaps across which only times and revisions suggest that the log continues.
    pub unproven_gaps: Vec<u64>,
}

/// The branches of `timeline`, longest first. It reads a few objects for each gap, overlap and fork.
pub(crate) fn split(source: &mut Source<'_>, timeline: &Timeline) -> Vec<Branch> {
    let mut reader = Reader::new(source);
    let mut branches = Vec::<Branch>::new();
    for Ancestors { tip, points } in tips(timeline) {
        let mut new = Branch {
            objects: timeline.at(&points),
            tip,
            points,
            doubt: None,
            unproven_gaps: Vec::new(),
        };
        let mut is_continued = false;
        for longer in &mut branches {
            let continues =
                reader.continues(&longer.objects, &new.objects, tip).unwrap_or_else(|unknown| {
                    let is_harmless = match unknown {
                        Unknown::NeverRecorded => true,
                        Unknown::Lost(why) => {
                            new.doubt = Some(why);
                            is_left_over(timeline, &new)
                        }
                    };
                    if has_expired(&new, &longer.objects) {
                        return true;
                    }
                    let is_assumed = is_harmless
                        && is_in_order(&new, &longer.objects)
                        && !has_seen_fork(&new, longer);
                    if is_assumed && !is_left_over(timeline, &new) {
                        longer.unproven_gaps.push(tip.index);
                    }
                    is_assumed
                });
            if continues {
                longer.points.extend(&new.points);
                (longer.objects, is_continued) = (timeline.at(&longer.points), true);
            }
        }
        branches.extend((!is_continued).then_some(new));
    }
    branches
}

/// Whether only times and revisions suggest that the later objects continue `chain`.
pub(super) fn precedes_unproven_gap(branches: &[Branch], chain: &Chain) -> bool {
    let own = branches.iter().filter(|it| it.points.contains(&chain.end()));
    own.flat_map(|it| &it.unproven_gaps).any(|index| *index >= chain.last_index())
}

/// Whether the log of `branch` is proven to lead through the `point` of `other`.
pub(super) fn passes_through(
    source: &mut Source<'_>,
    branch: &Branch,
    other: &Branch,
    point: Point,
) -> bool {
    let mut reader = Reader::new(source);
    branch.points.contains(&point)
        || matches!(reader.continues(&branch.objects, &other.objects, point), Ok(true))
}

/// Whether `earlier` has only annotations from before a pruned beginning. Release 0.3.0 leaves these when it prunes.
fn is_left_over(timeline: &Timeline, earlier: &Branch) -> bool {
    let first = timeline.snapshots.first().map(|it| it.at);
    // Only that release may have pruned up to a gap without a tombstone.
    let is_base = |at: Point| match at.is_root() {
        true => last_old_state(timeline, at).is_some(),
        false => !timeline.has_segment_to(at),
    };
    earlier.objects.objects() == 0 && first.is_some_and(|at| earlier.tip < at && is_base(at))
}

fn is_in_order(earlier: &Branch, later: &Timeline) -> bool {
    let tip = earlier.tip;
    let next = later.states().filter(|it| it.at.index > tip.index).min_by_key(|it| it.at);
    let next_ms =
        next.or_else(|| later.states().max_by_key(|it| it.at)).map_or(0, |it| it.until_ms);
    let mut last = earlier.objects.states().filter(|it| it.at == tip);
    last.all(|it| it.until_ms <= next_ms.saturating_add(CLOCK_SKEW_MS))
        && earlier.objects.revision() <= later.revision()
}

/// Whether a leader on one side has recorded that its log differs from the other side.
fn has_seen_fork(a: &Branch, b: &Branch) -> bool {
    [(a, b), (b, a)].iter().any(|(one, other)| {
        let mut forks = one.objects.annotations.iter().filter(|it| it.event == Event::Fork);
        forks.any(|fork| other.objects.states().any(|it| it.writer == fork.writer))
    })
}

/// Whether the end of `earlier` has expired, and so have the objects of `later` that a comparison would need.
fn has_expired(earlier: &Branch, later: &Timeline) -> bool {
    let Branch { objects, tip, .. } = earlier;
    let states = objects.states().filter(|it| it.at == *tip).map(|it| (it.writer, it.until_ms));
    let annotations =
        annotations_at(&objects.annotations, *tip).iter().filter(|it| it.event != Event::Fork);
    let mut readings = states.chain(annotations.map(|it| (it.writer, it.until_ms)));
    let is_covered = readings.all(|it| objects.has_tombstone(tip.index, it));
    let mut bases =
        later.snapshots.iter().filter(|it| it.at.index >= tip.index && later.is_pruned_before(it));
    objects.revision() <= later.revision()
        && bases.any(|base| is_covered || was_deposed_before(earlier, base))
}

/// Whether `branch` has only the last entries of a leader that lost its majority before `base`. After a long pause, such a
/// leader uploads them although the earlier ones are pruned.
fn was_deposed_before(branch: &Branch, base: &SnapshotName) -> bool {
    let objects = &branch.objects;
    objects.snapshots.is_empty()
        && branch.points.iter().all(|at| !at.is_root())
        && objects.segments.last().is_some_and(|it| it.to == branch.tip && it.last_ms < it.first_ms)
        && objects.states().all(|it| it.until_ms <= base.ms)
}
