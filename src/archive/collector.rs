//! Collects the names of one timeline for a catalog.
//!
//! A bucket that forbids deletion keeps about 300 parts beside each merged segment. A long listing leaves those out, as if
//! a leader had deleted them.

use std::collections::BTreeSet;
use std::ops::Range;

use super::catalog::{Timeline, containing};
use super::names::{Annotation, Name, SegmentName, SnapshotName, Tombstone};
use super::store_clock::StoreClock;

/// Parts are left out whenever a timeline has gained this many segments.
const BATCH: usize = if cfg!(test) { 100 } else { 100_000 };

/// The parts of merged segments that a catalog must have.
pub(super) enum Parts {
    All,
    /// Those of the merged segments that pass over one of these indexes.
    Around(BTreeSet<u64>),
}

#[derive(Default)]
pub(super) struct Collector {
    snapshots: Vec<SnapshotName>,
    segments: Vec<SegmentName>,
    annotations: Vec<Annotation>,
    pub tombstones: Vec<Tombstone>,
    store_clock: StoreClock,
    omitted: Omitted,
}

/// The parts that a timeline lacks, although they are in the store.
#[derive(Default)]
pub(super) struct Omitted {
    pub objects: usize,
    pub bytes: u64,
    /// The segments that have replaced them.
    merged: BTreeSet<SegmentName>,
}

fn inner_indexes(segment: &SegmentName) -> Range<u64> {
    segment.from.index + 1..segment.to.index
}

impl Collector {
    pub fn add(&mut self, name: Name, stored_ms: Option<u64>, parts: &Parts) {
        stored_ms.inspect(|ms| self.store_clock.add(&name, *ms));
        match name {
            Name::Snapshot(name) => self.snapshots.push(name),
            Name::Annotation(name) => self.annotations.push(name),
            Name::Segment(name) => {
                self.segments.push(name);
                if self.listed_segments().is_multiple_of(BATCH) {
                    self.omit(parts);
                }
            }
        }
    }

    fn listed_segments(&self) -> usize {
        self.segments.len() + self.omitted.objects
    }

    fn omit(&mut self, parts: &Parts) {
        let Parts::Around(needed) = parts else { return };
        let mut kept = Vec::new();
        for (segment, merged) in self.segments.iter().zip(containing(&self.segments)) {
            match merged.filter(|it| needed.range(inner_indexes(it)).next().is_none()) {
                Some(merged) => {
                    self.omitted.merged.insert(*merged);
                    self.omitted.objects += 1;
                    self.omitted.bytes += segment.bytes;
                }
                None => kept.push(*segment),
            }
        }
        self.segments = kept;
    }

    pub fn finish(mut self, id: u64, parts: &Parts) -> Timeline {
        if self.listed_segments() > BATCH {
            self.omit(parts);
        }
        let mut timeline = Timeline::of(id, self.snapshots, self.segments, self.annotations);
        (timeline.store_clock, timeline.omitted) = (self.store_clock, self.omitted);
        timeline.tombstones = self.tombstones;
        timeline.tombstones.sort_unstable();
        timeline
    }
}

/// The indexes at which a snapshot or another writer's segment may link to an omitted part of `timeline`.
pub(super) fn links_to_omitted(timeline: &Timeline) -> Vec<u64> {
    let points = timeline.segments.iter().flat_map(|it| [it.from, it.to]);
    let points = points.chain(timeline.snapshots.iter().map(|it| it.at));
    let indexes = BTreeSet::from_iter(points.map(|it| it.index));
    timeline
        .omitted
        .merged
        .iter()
        .flat_map(|it| indexes.range(inner_indexes(it)))
        .copied()
        .collect()
}
