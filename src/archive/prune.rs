//! Decides which objects of a timeline can be deleted.

use std::collections::{BTreeMap, BTreeSet};

use super::catalog::{Chain, Timeline};
use super::expiry::Expiry;
use super::listing::{BATCH_MAX, Listing};
use super::names::{Annotation, Event, Point, SegmentName, SnapshotName, Tombstone};
use super::retention::Cutoff;
use super::shared_points::is_foreign;
use super::tombstones::{self, Leftovers};

/// Objects to delete, each list in the order of its timeline.
pub(crate) struct Unneeded {
    pub(super) snapshots: Vec<SnapshotName>,
    pub(super) segments: Vec<SegmentName>,
    annotations: Vec<Annotation>,
    tombstones: Vec<Tombstone>,
}

impl Unneeded {
    pub fn all(timeline: &Timeline) -> Unneeded {
        let Timeline { snapshots, segments, annotations, tombstones, .. } = timeline;
        Unneeded {
            snapshots: snapshots.clone(),
            segments: segments.clone(),
            annotations: annotations.clone(),
            tombstones: tombstones.clone(),
        }
    }

    /// The objects that lead to the end of `chain`, but to no other end and not to `shared`. That includes the parts of its
    /// merged segments.
    pub fn only_of(timeline: &Timeline, chain: &Chain, shared: Option<Point>) -> Unneeded {
        let leading_to = |mut points: BTreeSet<Point>| {
            for segment in timeline.segments.iter().rev() {
                if points.contains(&segment.to) && !timeline.is_duplicate(segment) {
                    points.insert(segment.from);
                }
            }
            points
        };
        let others = leading_to(
            timeline
                .ends()
                .iter()
                .map(|it| it.at)
                .filter(|at| *at != chain.end())
                .chain(shared)
                .collect(),
        );
        let own = &leading_to(BTreeSet::from([chain.end()])) - &others;
        let mut unneeded = Unneeded { tombstones: Vec::new(), ..Unneeded::all(timeline) };
        // Release 0.3.0 can put the first snapshots of two copies at one point.
        let is_own_root = |snapshot: &SnapshotName| {
            let next = timeline.segments.iter().filter(|it| it.from == snapshot.at);
            let kept = Vec::from_iter(next.filter(|it| !own.contains(&it.to)));
            snapshot == chain.root()
                && chain.segments.first().is_some_and(|it| it.writer == snapshot.writer)
                && !kept.is_empty()
                && kept.iter().all(|it| is_foreign(timeline, snapshot, it))
        };
        unneeded.snapshots.retain(|it| own.contains(&it.at) || is_own_root(it));
        unneeded.segments.retain(|it| own.contains(&it.to) || own.contains(&it.from));
        // An annotation may outlast the part of a merged segment that it belongs to.
        let is_within = |it: &Annotation| {
            let passes = |name: &SegmentName| {
                name.writer == it.writer && (name.from..name.to).contains(&it.at)
            };
            it.event != Event::Fork
                && !others.contains(&it.at)
                && unneeded.segments.iter().any(passes)
        };
        let kept = unneeded.last_kept_indexes(timeline);
        if kept.is_empty() {
            return Unneeded::all(timeline);
        }
        let snapshots = unneeded.snapshots.iter().map(|it| it.writer);
        let writers =
            BTreeSet::from_iter(snapshots.chain(unneeded.segments.iter().map(|it| it.writer)));
        unneeded.annotations.retain(|it| match kept.get(&it.writer) {
            // The writer's remaining objects still need its clock measurements.
            Some(last) if it.is_about_writer() && it.at.index < *last => false,
            None if it.is_about_writer() && writers.contains(&it.writer) => {
                !others.contains(&it.at)
            }
            _ => own.contains(&it.at) || is_within(it),
        });
        unneeded
    }

    /// For each writer, the highest index of its snapshots and segments that stay.
    fn last_kept_indexes(&self, timeline: &Timeline) -> BTreeMap<u32, u64> {
        let snapshots = timeline.snapshots.iter().filter(|it| !self.snapshots.contains(it));
        let segments =
            timeline.segments.iter().filter(|it| self.segments.binary_search(it).is_err());
        let all = snapshots
            .map(|it| (it.writer, it.at.index))
            .chain(segments.map(|it| (it.writer, it.to.index)));
        // The pairs are sorted, so the map keeps the highest index of each writer.
        BTreeSet::from_iter(all).into_iter().collect()
    }

    /// The number of snapshots and segments.
    pub fn objects(&self) -> usize {
        self.snapshots.len() + self.segments.len()
    }

    pub fn bytes(&self) -> u64 {
        self.snapshots
            .iter()
            .map(|it| it.bytes)
            .chain(self.segments.iter().map(|it| it.bytes))
            .sum()
    }

    /// The names, in batches that must be deleted in this order. An annotation goes before the snapshot whose loss it would
    /// show.
    pub fn batches(&self) -> [Vec<String>; 3] {
        let snapshots = self.snapshots.iter().map(ToString::to_string);
        let tombstones = self.tombstones.iter().map(ToString::to_string);
        [
            self.annotations.iter().map(ToString::to_string).chain(tombstones).collect(),
            snapshots.collect(),
            self.segments.iter().map(ToString::to_string).collect(),
        ]
    }
}

/// Finds objects that no moment after `cutoff` needs. The last state of the timeline and the chain `own` stay, however old
/// they are. The parts of a merged segment go if that segment ends before `merged_ms`.
pub(super) fn unneeded(
    listing: &Listing,
    own: Option<&Chain>,
    cutoff: Cutoff,
    merged_ms: u64,
) -> Unneeded {
    let timeline = &listing.timeline;
    let (snapshots, segments) = match listing.lacks_names() {
        false => unneeded_of_all(timeline, own, cutoff, merged_ms),
        true => unneeded_of_many(listing, own, cutoff, merged_ms),
    };
    let annotations = unneeded_annotations(listing, &snapshots, cutoff);
    Unneeded { snapshots, segments, annotations, tombstones: tombstones::unneeded(listing) }
}

fn unneeded_of_all(
    timeline: &Timeline,
    own: Option<&Chain>,
    cutoff: Cutoff,
    merged_ms: u64,
) -> (Vec<SnapshotName>, Vec<SegmentName>) {
    let expiry = Expiry::of(timeline, own, cutoff);
    let is_old = |at: Point, reading: (u32, u64)| expiry.includes(at, reading);
    let mut ends = timeline.ends();
    ends.retain(|end| timeline.is_restorable(end.at));
    // After a start from an old disk, or with a wrong clock, the last time is not that of the last state.
    let last = [
        ends.iter().filter(|end| end.ms <= cutoff.future_ms).max_by_key(|end| end.ms),
        ends.iter().max_by_key(|end| end.at.index),
        ends.iter().max_by_key(|end| end.revision),
    ];
    let kept = ends
        .iter()
        .filter(|end| !is_old(end.at, (end.writer, end.ms)))
        .chain(last.into_iter().flatten());
    // Whether each old snapshot is needed. All later ones are.
    let old = timeline.snapshots.iter().filter(|name| is_old(name.at, (name.writer, name.ms)));
    let mut old: BTreeMap<Point, bool> = old.map(|name| (name.at, false)).collect();
    let mut is_needed = vec![false; timeline.segments.len()];
    for mut point in kept.map(|end| end.at).chain(own.map(Chain::end)) {
        // Walk back to the first old snapshot, or to where another branch has been.
        while old.get_mut(&point).map(|is_needed| *is_needed = true).is_none()
            && let Some(at) = timeline.segment_into(point).filter(|at| !is_needed[*at])
        {
            is_needed[at] = true;
            point = timeline.segments[at].from;
        }
    }
    // Orphaned segments expire together, because only the first one shows whether their snapshot has failed or is lost.
    let (leftovers, mut orphan_starts) = (Leftovers::of(timeline), BTreeSet::new());
    for (at, name) in timeline.segments.iter().enumerate().rev() {
        let stays =
            || !is_old(name.to, (name.writer, name.last_ms)) && !leftovers.has_segment(name);
        if timeline.merged_ms[at].is_none()
            && !timeline.is_restorable(name.from)
            && (orphan_starts.contains(&name.to) || stays())
        {
            is_needed[at] = true;
            orphan_starts.insert(name.from);
        }
    }
    let snapshots = timeline.snapshots.iter().filter(|name| old.get(&name.at) == Some(&false));
    let segments = timeline.segments.iter().enumerate().filter(|(at, name)| {
        // A recent segment that no chain has may still get its snapshot.
        let is_merged = timeline.merged_ms[*at].is_some_and(|ms| ms < merged_ms);
        !is_needed[*at] && (is_merged || is_old(name.to, (name.writer, name.last_ms)))
    });
    (snapshots.copied().collect(), segments.map(|(_, name)| *name).take(BATCH_MAX).collect())
}

/// Without all names, only a snapshot that no segment bypasses proves that later moments need no earlier object.
fn unneeded_of_many(
    listing: &Listing,
    own: Option<&Chain>,
    cutoff: Cutoff,
    merged_ms: u64,
) -> (Vec<SnapshotName>, Vec<SegmentName>) {
    let Listing { timeline, intervals, oldest, .. } = listing;
    let (mut base, mut revision) = (0, 0);
    for (snapshot, pair) in timeline.snapshots.iter().zip(intervals.windows(2)) {
        let readings = pair[0].times.iter().map(|(writer, (_, last_ms))| (*writer, *last_ms));
        if !readings
            .chain([(snapshot.writer, snapshot.ms)])
            .all(|it| cutoff.has_expired(timeline, snapshot.at.index, it))
        {
            break;
        }
        revision = revision.max(pair[0].revision);
        if !pair[1].is_bypassed && revision <= snapshot.revision {
            base = snapshot.at.index;
        }
    }
    // From this snapshot to the end of `own`, the listing has all segments.
    let first = timeline.segments.first().map_or(0, |it| it.to.index);
    let mut snapshots = timeline.snapshots.iter().zip(&intervals[1..]);
    let complete =
        snapshots.find(|(it, after)| it.at.index > first.max(base) && !after.is_bypassed);
    let (_, mut parts) = unneeded_of_all(timeline, own, Cutoff::NONE, merged_ms);
    parts.retain(|part| complete.is_some_and(|(it, _)| it.at.index <= part.from.index));
    parts.retain(|part| own.is_some_and(|it| part.to.index <= it.last_index()));
    let old = oldest.iter().chain(&timeline.segments).filter(|it| it.to.index <= base).copied();
    let snapshots = timeline.snapshots.iter().filter(|it| it.at.index < base);
    (snapshots.copied().collect(), old.chain(parts).take(BATCH_MAX).collect())
}

fn unneeded_annotations(
    listing: &Listing,
    pruned: &[SnapshotName],
    cutoff: Cutoff,
) -> Vec<Annotation> {
    let timeline = &listing.timeline;
    let first =
        timeline.snapshots.iter().find(|it| !pruned.contains(it)).map_or(0, |it| it.at.index);
    let base = timeline
        .snapshots
        .iter()
        .rfind(|it| cutoff.has_expired(timeline, it.at.index, (it.writer, it.ms)))
        .map_or(0, |it| it.at.index);
    let mut indexes = BTreeMap::<u32, (u64, u64)>::new();
    for it in &timeline.segments {
        let known = indexes.entry(it.writer).or_insert((it.from.index, 0));
        *known = (known.0.min(it.from.index), it.to.index);
    }
    let late: BTreeSet<Point> =
        timeline.segments.iter().filter(|it| it.is_late).map(|it| it.from).collect();
    let writers: BTreeSet<u32> =
        timeline.states().map(|it| it.writer).chain(listing.writers()).collect();
    let (mut seen, mut synced) = (BTreeSet::new(), BTreeSet::new());
    let leftovers = Leftovers::of(timeline);
    let unneeded = timeline.annotations.iter().rev().filter(|it| match it.event {
        Event::Start | Event::Skew(_) | Event::Sync | Event::Outage => {
            let is_old = it.at.index < first.min(base);
            let is_replaced = it.is_measurement() && synced.contains(&it.writer);
            synced.extend((is_old && it.event == Event::Sync).then_some(it.writer));
            (is_old && is_replaced)
                || ((is_old || leftovers.has_annotation(it)) && !writers.contains(&it.writer))
        }
        // These stay until the snapshots before them are really gone.
        Event::Jump(_) | Event::EarlierJump(..) | Event::Fork => {
            timeline.snapshots.first().is_some_and(|first| it.at.index < first.at.index.min(base))
        }
        _ if it.at.index < first.min(base) => true,
        Event::Snapshot | Event::OldSnapshot => pruned.iter().any(|name| name.at == it.at),

        // A later annotation, or the segments around this one, say the same. No restore reads those before the first snapshot.
        Event::Idle | Event::Stop => {
            let is_between = |(from, to): &(u64, u64)| (from + 1..*to).contains(&it.at.index);
            !seen.insert((it.at, it.writer, it.event))
                || leftovers.has_annotation(it)
                || (indexes.get(&it.writer).is_some_and(is_between)
                    && !late.contains(&it.at)
                    && it.at.index > first)
        }
    });
    let mut unneeded: Vec<Annotation> = unneeded.copied().collect();
    unneeded.reverse();
    unneeded
}
