//! Records which objects have expired, so that a command needs no clock to tell pruned objects from lost ones.
//!
//! A leader writes a tombstone before it prunes. Each is about one writer, whose indexes and times only rise. So it never
//! covers the objects of a copy of a member, whatever their indexes and times.

use std::collections::{BTreeMap, BTreeSet};

use super::catalog::{Chain, Timeline};
use super::expiry::Expiry;
use super::listing::Listing;
use super::names::{Annotation, Event, Point, SegmentName, SnapshotName, Tombstone};
use super::retention::Cutoff;

impl Timeline {
    /// Whether a tombstone covers an object that ends at `index`, with this writer and last Unix time.
    pub(super) fn has_tombstone(&self, index: u64, (writer, ms): (u32, u64)) -> bool {
        of_writer(&self.tombstones, writer).iter().rev().any(|it| index <= it.index && ms <= it.ms)
    }

    /// Whether a tombstone allows the objects before `snapshot` to be missing.
    pub(super) fn is_pruned_before(&self, snapshot: &SnapshotName) -> bool {
        self.has_tombstone(snapshot.at.index, (snapshot.writer, snapshot.ms))
    }
}

/// Finds the remains of an expired branch, which a lock or a failed deletion has kept for longer than its other objects.
pub(super) struct Leftovers<'a> {
    timeline: &'a Timeline,
    /// The highest revision that can be restored.
    revision: i64,
}

impl Leftovers<'_> {
    pub fn of(timeline: &Timeline) -> Leftovers<'_> {
        let snapshots = timeline.snapshots.iter().map(|it| it.revision);
        let segments = timeline.segments.iter().filter(|it| timeline.is_restorable(it.to));
        Leftovers {
            timeline,
            revision: snapshots.chain(segments.map(|it| it.revision)).max().unwrap_or(0),
        }
    }

    /// Pruning keeps the range with the highest revision, however old it is.
    pub fn has_segment(&self, it: &SegmentName) -> bool {
        it.revision <= self.revision && self.has(it.to, (it.writer, it.last_ms))
    }

    pub fn has_annotation(&self, it: &Annotation) -> bool {
        self.has(it.at, (it.writer, it.until_ms))
    }

    fn has(&self, at: Point, reading: (u32, u64)) -> bool {
        self.timeline.has_tombstone(at.index, reading) && !self.timeline.is_restorable(at)
    }
}

fn of_writer(sorted: &[Tombstone], writer: u32) -> &[Tombstone] {
    let later = &sorted[sorted.partition_point(|it| it.writer < writer)..];
    &later[..later.partition_point(|it| it.writer == writer)]
}

/// The tombstones that the expired objects of `listing` still lack. The snapshots `pruned` are about to be deleted.
pub(super) fn lacking(
    listing: &Listing,
    own: Option<&Chain>,
    cutoff: Cutoff,
    pruned: &[SnapshotName],
) -> Vec<Tombstone> {
    let timeline = &listing.timeline;
    let expiry = Expiry::of(timeline, own, cutoff);
    let kept: BTreeSet<Point> =
        timeline.snapshots.iter().filter(|it| !pruned.contains(it)).map(|it| it.at).collect();
    let objects = (timeline.snapshots.iter().map(|it| (it.at, (it.writer, it.ms))))
        .chain(timeline.segments.iter().map(|it| (it.to, (it.writer, it.last_ms))));
    // A segment whose clock was ahead stays for longer than its snapshot and its successors. It must not look like a branch.
    let is_orphaned = |at: Point| {
        expiry.precedes_expired(at) && kept.first().is_some_and(|first| at.index < first.index)
    };
    let is_expired =
        |(at, reading): &(Point, _)| expiry.includes(*at, *reading) || is_orphaned(*at);
    let mut expired = Vec::from_iter(objects.filter(is_expired));
    let points: BTreeSet<Point> = expired.iter().map(|(at, _)| *at).collect();
    // A leader may still be idle at a snapshot that stays. The writer of a fork's annotation does not have that point.
    for it in
        timeline.annotations.iter().filter(|it| it.event != Event::Fork && !kept.contains(&it.at))
    {
        let reading = (it.writer, it.until_ms);
        // The time of an annotation about a clock may be wrong, so its point or its date is enough.
        let is_old = points.contains(&it.at)
            || (it.at.index <= cutoff.index
                && cutoff.has_old_date(timeline, reading) == Some(true));
        if expiry.includes(it.at, reading) || (is_old && !it.is_idle()) {
            expired.push((it.at, reading));
        }
    }
    let listed = expired.into_iter().map(|(at, reading)| (at.index, reading));
    // A long listing has only a summary of most old segments and annotations.
    let summarized = (timeline.snapshots.iter().zip(&listing.intervals))
        .filter(|_| listing.lacks_names())
        .flat_map(|(next, it)| {
            it.times.iter().map(|(writer, (_, last_ms))| (next.at.index, (*writer, *last_ms)))
        })
        .filter(|(index, reading)| cutoff.has_expired(timeline, *index, *reading));
    let mut new = BTreeMap::<u32, Tombstone>::new();
    for (index, (writer, ms)) in listed.chain(summarized) {
        if !timeline.has_tombstone(index, (writer, ms)) {
            let last = of_writer(&timeline.tombstones, writer).last().copied();
            let first = last.unwrap_or(Tombstone { writer, index, ms, timeline: timeline.id() });
            let it = new.entry(writer).or_insert(first);
            (it.index, it.ms) = (it.index.max(index), it.ms.max(ms));
        }
    }
    new.into_values().collect()
}

/// The tombstones that a later one replaces, or whose writer has no objects left.
pub(super) fn unneeded(listing: &Listing) -> Vec<Tombstone> {
    let Timeline { segments, annotations, tombstones, .. } = &listing.timeline;
    let writers: BTreeSet<u32> = listing
        .writers()
        .chain(segments.iter().chain(&listing.oldest).map(|it| it.writer))
        .chain(annotations.iter().map(|it| it.writer))
        .collect();
    let is_replaced = |it: &Tombstone| {
        of_writer(tombstones, it.writer).last().is_some_and(|last| last != it && it.ms <= last.ms)
    };
    tombstones
        .iter()
        .filter(|it| is_replaced(it) || !writers.contains(&it.writer))
        .copied()
        .collect()
}
