//! A member's listing of its timeline. Its memory is bounded, although a bucket that forbids deletion grows for ever: it has
//! the newest and the oldest names, and a summary of all.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::io;

use super::Bucket;
use super::catalog::Timeline;
use super::dates::{Lister, Undated, dated};
use super::names::{self, Name, SegmentName, SnapshotName, Tombstone};
use super::store_clock::StoreClock;

/// More segments than there are between two snapshots, with the default settings.
const NEWEST_MAX: usize = if cfg!(test) { 100 } else { 100_000 };
/// The number of the oldest segments, of the oldest and of the newest annotations, and of tombstones.
pub(super) const BATCH_MAX: usize = NEWEST_MAX / 5;

pub(super) struct Listing {
    /// All snapshots, the newest other objects, and the oldest annotations.
    pub timeline: Timeline,
    /// The oldest of the segments that `timeline` lacks, sorted. It is empty if `timeline` has all.
    pub oldest: Vec<SegmentName>,
    /// The objects before the first snapshot, and then those from each snapshot up to the next.
    pub intervals: Vec<Interval>,
    /// For each retention in seconds, the highest index and time that were uploaded with it.
    pub promises: BTreeMap<u32, (u64, u64)>,
    /// Whether `timeline` lacks some annotations.
    lacks_annotations: bool,
    pub has_encrypted: bool,
    pub objects: usize,
}

#[derive(Clone, Default)]
pub(super) struct Interval {
    /// The first and the last time of each writer.
    pub times: BTreeMap<u32, (u64, u64)>,
    pub revision: i64,
    /// Whether a segment has the index of this interval's snapshot, but does not lead through it.
    pub is_bypassed: bool,
}

impl Interval {
    pub fn add_times(&mut self, writer: u32, (first_ms, last_ms): (u64, u64)) {
        let known = self.times.entry(writer).or_insert((first_ms, last_ms));
        *known = (known.0.min(first_ms), known.1.max(last_ms));
    }
}

/// Adds `item`, and returns the greatest one if there are more than `max`.
fn push_bounded<T: Ord>(heap: &mut BinaryHeap<T>, item: T, max: usize) -> Option<T> {
    heap.push(item);
    if heap.len() > max { heap.pop() } else { None }
}

fn list(
    (lister, clock): (Lister<'_>, &mut StoreClock),
    folder: String,
    from: u64,
    mut visit: impl FnMut(Name),
) -> io::Result<()> {
    let after = format!("{folder}/{from:020}");
    lister(&folder, &after, &mut |text, bytes, stored_ms| {
        if let Some(name) = Name::parse(text, bytes) {
            stored_ms.inspect(|ms| clock.add(&name, *ms));
            visit(name);
        }
    })
}

/// The position of the interval that has the entries after `index`.
fn position(snapshots: &[SnapshotName], index: u64) -> usize {
    snapshots.partition_point(|it| it.at.index <= index)
}

impl Listing {
    /// Lists the snapshots, and the segments that end at the index `from` or later.
    pub fn from(bucket: &mut dyn Bucket, id: u64, from: u64) -> io::Result<Listing> {
        Listing::between(&mut dated(&mut Undated(bucket)), id, from, u64::MAX)
    }

    /// Segments that begin after the index `own` are the first to be left out: they may be those of another history.
    fn between(lister: Lister<'_>, id: u64, from: u64, own: u64) -> io::Result<Listing> {
        let (mut snapshots, mut clock) = (Vec::new(), StoreClock::default());
        list((lister, &mut clock), names::snapshots_folder(id), 0, |name| {
            if let Name::Snapshot(name) = name {
                snapshots.push(name);
            }
        })?;
        snapshots.sort_by_key(|name| (name.at.index, name.ms));
        let mut intervals = vec![Interval::default(); snapshots.len() + 1];
        let (mut promises, mut has_encrypted, mut objects) =
            (BTreeMap::<u32, (u64, u64)>::new(), false, 0);
        let mut count = |index: u64, ms: u64, retention_s: u32, key: u32| {
            let promise = promises.entry(retention_s).or_default();
            *promise = (promise.0.max(index), promise.1.max(ms));
            has_encrypted |= key != 0;
            objects += 1;
        };
        for (name, interval) in snapshots.iter().zip(&mut intervals[1..]) {
            count(name.at.index, name.ms, name.retention_s, name.key);
            interval.add_times(name.writer, (name.ms, name.ms));
            interval.revision = name.revision;
        }
        let (mut newest, mut oldest) = (BinaryHeap::new(), BinaryHeap::new());
        list((lister, &mut clock), names::entries_folder(id), from, |name| {
            let Name::Segment(name) = name else { return };
            count(name.to.index, name.last_ms, name.retention_s, name.key);
            let interval = &mut intervals[position(&snapshots, name.from.index)];
            interval.revision = interval.revision.max(name.revision);
            // Otherwise the last time may be from before a jump of the clock.
            if name.first_ms <= name.last_ms {
                interval.add_times(name.writer, (name.first_ms, name.last_ms));
            }
            let first = snapshots.partition_point(|it| it.at.index < name.from.index);
            for at in first..position(&snapshots, name.to.index) {
                intervals[at + 1].is_bypassed |= ![name.from, name.to].contains(&snapshots[at].at);
            }
            if let Some(Reverse((_, older))) =
                push_bounded(&mut newest, Reverse((name.from.index <= own, name)), NEWEST_MAX)
            {
                push_bounded(&mut oldest, older, BATCH_MAX);
            }
        })?;
        let segments = newest.into_iter().map(|Reverse((_, name))| name).collect();
        let mut timeline = Timeline::of(id, snapshots, segments, Vec::new());
        timeline.store_clock = clock;
        Ok(Listing {
            timeline,
            oldest: oldest.into_sorted_vec(),
            intervals,
            promises,
            lacks_annotations: false,
            has_encrypted,
            objects,
        })
    }

    /// Whether only `intervals` knows of some objects.
    pub fn lacks_names(&self) -> bool {
        !self.oldest.is_empty() || self.lacks_annotations
    }

    /// The writers that have recorded any time, including those whose names were left out.
    pub fn writers(&self) -> impl Iterator<Item = u32> {
        self.intervals.iter().flat_map(|it| it.times.keys().copied())
    }

    /// Lists all objects, with the annotations and tombstones, for a member that has applied the index `own`.
    pub fn whole(lister: Lister<'_>, id: u64, own: u64) -> io::Result<Listing> {
        let (mut listing, mut newest) = (Listing::between(lister, id, 0, own)?, BinaryHeap::new());
        let Listing { timeline, intervals, objects, lacks_annotations, .. } = &mut listing;
        let mut oldest = BinaryHeap::new();
        list((lister, &mut timeline.store_clock), names::annotations_folder(id), 0, |name| {
            let Name::Annotation(name) = name else { return };
            *objects += 1;
            if name.is_idle() {
                let interval = &mut intervals[position(&timeline.snapshots, name.at.index)];
                interval.add_times(name.writer, (name.since_ms, name.until_ms));
            }
            // Those about idle time are many, and `intervals` has their summary.
            let ranked = Reverse((name.is_of_snapshot(), !name.is_idle(), name));
            // A bucket that locks young objects lets only the oldest go.
            if let Some(Reverse((.., older))) = push_bounded(&mut newest, ranked, BATCH_MAX) {
                *lacks_annotations |= push_bounded(&mut oldest, older, BATCH_MAX).is_some();
            }
        })?;
        timeline.annotations =
            newest.into_iter().map(|Reverse((.., name))| name).chain(oldest).collect();
        timeline.annotations.sort_unstable();
        let mut newest = BinaryHeap::new();
        lister(&names::tombstones_folder(id), "", &mut |text, _, _| {
            if let Some(it) = Tombstone::parse(text) {
                push_bounded(&mut newest, Reverse((it.index, it)), BATCH_MAX);
            }
        })?;
        timeline.tombstones = newest.into_iter().map(|Reverse((_, it))| it).collect();
        timeline.tombstones.sort_unstable();
        Ok(listing)
    }
}
