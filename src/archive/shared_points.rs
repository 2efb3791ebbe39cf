//! Release 0.3.0 gives two copies of a data directory the same point, if they have a first snapshot or an entry without a
//! proposal ID at the same index and term. A chain through such a point can have objects of both.

use std::collections::BTreeSet;

use super::catalog::{Chain, Timeline};
use super::clock_check::measures;
use super::names::{SegmentName, SnapshotName};
use super::plan::{Plan, Target};
use super::replay::Source;
use crate::apply::envelope;

/// Whether `snapshot` is at the point where `first` begins, but the writer of `first` has made its own snapshot there.
pub(super) fn is_foreign(
    timeline: &Timeline,
    snapshot: &SnapshotName,
    first: &SegmentName,
) -> bool {
    snapshot.at == first.from
        && snapshot.at.is_root()
        && snapshot.writer != first.writer
        && timeline.snapshots.iter().any(|it| it.at == first.from && it.writer == first.writer)
        && !measures(timeline, first.writer)
}

/// Describes each point of `chain` that two copies may have reached.
pub(crate) fn describe(source: &mut Source<'_>, timeline: &Timeline, chain: &Chain) -> Vec<String> {
    let mut writers = BTreeSet::from_iter(chain.writers());
    writers.retain(|it| !measures(timeline, *it));
    let root = chain.root();
    let snapshots = timeline.snapshots.iter();
    let others =
        snapshots.filter(|it| it.at.is_root() && it.at == root.at && it.writer != root.writer);
    let mut notes = Vec::from_iter(others.map(|other| {
        format!(
            "two uploaders have made this range's first snapshot; if one has run on a copy of a data directory, the \
             object {other} may have other keys"
        )
    }));
    for own in chain.segments.iter().filter(|it| writers.contains(&it.writer)) {
        let later = &timeline.segments[timeline.segments.partition_point(|it| it.to < own.to)..];
        let others = later.iter().take_while(|it| it.to == own.to);
        let why = others.filter(|it| it.writer != own.writer).find_map(|other| match differ(source, own, other) {
            Ok(false) => None,
            Ok(true) => Some(format!(
                "the objects {own} and {other} end at one point with different writes; to get the second, restore from \
                 a copy of the archive without the first"
            )),
            Err(error) => Some(format!("two objects end at one point, and cannot be compared: {error}")),
        });
        notes.extend(why.map(|why| {
            format!("this range may have the writes of a copy of a data directory: {why}")
        }));
    }
    notes
}

/// Plans a restore of the earlier objects up to each such point at which release 0.3.0 has continued another writer. Only
/// the snapshots there and the next checksum show that both had one log. The replay of `plan` checks the points that it passes.
pub(crate) fn unproven_takeovers(
    source: &mut Source<'_>,
    timeline: &Timeline,
    (chain, plan): (&Chain, &Plan),
) -> Vec<Plan> {
    let replayed = plan.snapshot.at.index + 1..plan.segments.last().map_or(0, |it| it.from.index);
    let (root, mut plans) = (chain.root(), Vec::new());
    for (next, previous) in [None].into_iter().chain(chain.segments.iter().map(Some)).enumerate() {
        let (at, writer) = previous.map_or((root.at, root.writer), |it| (it.to, it.writer));
        let snapshots = chain.snapshots().iter().filter(|it| it.at == at).map(|it| it.writer);
        let next = chain.segments.get(next).filter(|_| !replayed.contains(&at.index));
        let mut writers = snapshots.chain(next.map(|it| it.writer));
        if writers.any(|it| it != writer && !measures(timeline, it))
            && previous.is_none_or(|it| !ends_with_proposal(source, it))
        {
            let base = chain.snapshots().iter().rfind(|it| it.at.index < at.index).unwrap_or(root);
            plans.push(Plan::between(chain, base, at.index, Target::Index(at.index)));
        }
    }
    plans
}

fn ends_with_proposal(source: &mut Source<'_>, name: &SegmentName) -> bool {
    let last = source.segment(name).ok().and_then(|mut it| it.entries.pop());
    last.is_some_and(|(_, data)| envelope::id_of(&data) != 0)
}

/// Whether two segments with the same end are from different logs.
fn differ(source: &mut Source<'_>, a: &SegmentName, b: &SegmentName) -> Result<bool, String> {
    let (a, b) = (source.segment(a)?, source.segment(b)?);
    let has_other_sum = a.marks.last().zip(b.marks.last()).is_some_and(|(a, b)| {
        (a.index, a.checksum.base) == (b.index, b.checksum.base) && a.checksum != b.checksum
    });
    Ok(has_other_sum || a.entries.iter().rev().zip(b.entries.iter().rev()).any(|(a, b)| a != b))
}
