//! Decides which objects go with a range that a person names.
//!
//! Up to its fork, the range has the past of each other branch. An object from before the fork goes only if it adds no
//! write and no time to that branch.

use std::collections::BTreeSet;

use super::branches::{self, Branch};
use super::catalog::{Chain, Timeline};
use super::names::{Point, SegmentName};
use super::prune::Unneeded;
use super::replay::Source;
use super::same_log::{Reader, Unknown};

/// What a person has agreed to lose.
#[derive(Clone, Copy, Default)]
pub(crate) struct Consent {
    /// Shared writes that cannot be kept apart from the range.
    pub shared: bool,
    /// Objects that cannot be compared with another branch.
    pub uncompared: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Objection {
    Uncompared(String),
    /// This segment has writes from before and from after a fork.
    Mixed(SegmentName),
    /// A later range continues this one, but may lack some of its writes or times.
    Continued,
    /// This range is the only one, or continues all others.
    Latest,
}

impl From<Unknown> for Objection {
    fn from(unknown: Unknown) -> Objection {
        Objection::Uncompared(match unknown {
            Unknown::Lost(why) => why,
            Unknown::NeverRecorded => "no snapshot records where the ranges part".to_owned(),
        })
    }
}

/// The objects to delete for `chain`, or all objections that `consent` does not cover.
pub(crate) fn plan(
    source: &mut Source<'_>,
    timeline: &Timeline,
    chain: &Chain,
    consent: Consent,
) -> Result<Unneeded, Vec<Objection>> {
    let (branches, chains) = (branches::split(source, timeline), timeline.chains());
    let (mut kept, mut objections) = (None, Vec::new());
    for branch in branches.iter().filter(|it| it.tip != chain.end()) {
        let others = chains.iter().filter(|it| *it != chain && branch.points.contains(&it.end()));
        let rest = Timeline::of_chains(&Vec::from_iter(others.cloned()));
        let pair = Pair { timeline, chain, branch, rest };
        if !branch.points.contains(&chain.end()) {
            let (last, objection) = pair.before_fork(source);
            kept = kept.max(last);
            objections.extend(objection);
            // Only a difference rules out that the range continues a shorter branch after a gap.
            let own = branches.iter().find(|it| it.points.contains(&chain.end()));
            if let Some(own) = own.filter(|_| branch.tip.index <= chain.root().at.index) {
                let result =
                    Reader::new(source).continues(&own.objects, &branch.objects, branch.tip);
                objections.extend(result.err().map(Objection::from));
            }
        } else if branches::precedes_unproven_gap(std::slice::from_ref(branch), chain) {
            objections.push(Unknown::NeverRecorded.into());
        } else if pair.points().into_iter().rev().any(|at| pair.is_needed(source, at)) {
            objections.push(Objection::Continued);
        }
    }
    let is_earlier = |other: &Chain| {
        let has_both =
            |it: &Branch| it.points.contains(&chain.end()) && it.points.contains(&other.end());
        other.last_index() <= chain.last_index() && branches.iter().any(has_both)
    };
    if chains.iter().all(is_earlier) {
        objections.push(Objection::Latest);
    }
    objections.retain(|it| match it {
        Objection::Uncompared(_) => !consent.uncompared,
        Objection::Mixed(segment) => !consent.shared && Some(segment.to) > kept,
        Objection::Continued | Objection::Latest => !consent.shared,
    });
    objections.dedup();
    objections.is_empty().then(|| Unneeded::only_of(timeline, chain, kept)).ok_or(objections)
}

/// The range that goes, and one branch that stays.
struct Pair<'a> {
    timeline: &'a Timeline,
    chain: &'a Chain,
    branch: &'a Branch,
    /// The objects of the ranges of `branch`, apart from `chain`.
    rest: Timeline,
}

/// What a segment has of one log entry.
struct Recorded {
    index: u64,
    is_write: bool,
    has_time: bool,
}

impl Pair<'_> {
    fn points(&self) -> Vec<Point> {
        let ends = self.chain.segments.iter().map(|it| it.to);
        Vec::from_iter([self.chain.root().at].into_iter().chain(ends))
    }

    /// Finds the last point of the chain that the branch needs, and any objection to deleting the objects after it.
    fn before_fork(&self, source: &mut Source<'_>) -> (Option<Point>, Option<Objection>) {
        let (points, Branch { objects, tip, .. }) = (self.points(), self.branch);
        let own = self.timeline.at(&BTreeSet::from_iter(points.iter().copied()));
        let linked = points.iter().rfind(|at| self.branch.points.contains(at)).copied();
        let mut reader = Reader::new(source);
        let mut is_shared = |at: Point| -> Result<bool, Unknown> {
            Ok(Some(at) <= linked
                || (at.index <= tip.index && reader.continues(objects, &own, at)?))
        };
        let count = points.partition_point(|at| matches!(is_shared(*at), Ok(true)));
        let unknown = points.get(count).and_then(|at| is_shared(*at).err());
        let next = count.checked_sub(1).and_then(|at| self.chain.segments.get(at));
        let objection = unknown.map(Objection::from).or_else(|| {
            let next = next?;
            match self.is_mixed(source, &own, next) {
                Ok(is_mixed) => is_mixed.then_some(Objection::Mixed(*next)),
                Err(unknown) => Some(unknown.into()),
            }
        });
        let mut shared = points[..count].iter().copied();
        (shared.rfind(|at| Some(*at) == linked || self.is_needed(source, *at)), objection)
    }

    /// Whether `segment`, which ends after the fork, has a needed write from before it. `own` has the chain's objects.
    fn is_mixed(
        &self,
        source: &mut Source<'_>,
        own: &Timeline,
        segment: &SegmentName,
    ) -> Result<bool, Unknown> {
        let lacking = self.lacking(source, segment).map_err(Unknown::Lost)?;
        match lacking.iter().find(|it| it.is_write) {
            Some(first)
                if first.index < segment.to.index && first.index <= self.branch.tip.index =>
            {
                Reader::new(source).compare(&self.branch.objects, own, first.index)
            }
            _ => Ok(false),
        }
    }

    /// Whether the branch needs the object that ends at `at`, which is before the fork.
    fn is_needed(&self, source: &mut Source<'_>, at: Point) -> bool {
        if self.rest.is_restorable(at) {
            return false;
        }
        let Ok(position) = self.chain.segments.binary_search_by_key(&at, |it| it.to) else {
            let root = self.chain.root();
            return !self.is_outdated(at, root.writer, root.ms);
        };
        let segment = &self.chain.segments[position];
        // An empty entry is needed for the idle times after it.
        let has_times = !self.is_outdated(at, segment.writer, segment.last_ms);
        self.lacking(source, segment)
            .ok()
            .is_none_or(|all| all.iter().any(|it| it.is_write || has_times))
    }

    /// Whether the branch had reached `at` before `writer` recorded it at `ms`. An old disk gives an old state a recent date.
    fn is_outdated(&self, at: Point, writer: u32, ms: u64) -> bool {
        let date_ms =
            |writer: u32, ms: u64| self.timeline.store_clock.date_ms(writer, ms).unwrap_or(ms);
        let own_ms = date_ms(writer, ms);
        self.rest
            .states()
            .any(|it| it.at.index >= at.index && date_ms(it.writer, it.until_ms) < own_ms)
    }

    /// The entries of `segment` at whose indexes the branch has no readable entry, or may lack the time that this one
    /// has. A successor records later times for the same writes.
    fn lacking(
        &self,
        source: &mut Source<'_>,
        segment: &SegmentName,
    ) -> Result<Vec<Recorded>, String> {
        let mut lacking = read(source, segment)?;
        let overlaps = |it: &&SegmentName| {
            it.from.index < segment.to.index && segment.from.index < it.to.index
        };
        for other in self.rest.segments.iter().filter(overlaps) {
            let others = read(source, other).unwrap_or_default();
            lacking.retain(|own| match others.binary_search_by_key(&own.index, |it| it.index) {
                // One of the two is a part of the other.
                Ok(_) if other.writer == segment.writer => false,
                Ok(at) => own.has_time && (own.is_write || !others[at].has_time),
                Err(_) => true,
            });
        }
        Ok(lacking)
    }
}

fn read(source: &mut Source<'_>, segment: &SegmentName) -> Result<Vec<Recorded>, String> {
    let content = source.segment(segment)?;
    let entries = (segment.from.index + 1..).zip(&content.entries).map(|(index, (_, data))| {
        let mark = content.marks.get(content.marks.partition_point(|it| it.index < index));
        let has_time = mark.map_or(data.is_empty(), |it| !it.is_late);
        Recorded { index, is_write: !data.is_empty(), has_time }
    });
    Ok(entries.collect())
}
