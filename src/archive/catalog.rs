//! Finds from a listing which moments can be restored.
//!
//! Segments lead from one [`Point`] to another. A point can be restored if it has a snapshot, or if a segment leads to it
//! from a point that can be restored. Several segments may begin at one point: a merged one beside its parts, the last
//! upload of a deposed leader beside the first of its successor, or the uploads of two copies of a member.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

use super::Bucket;
use super::collector::{Collector, Omitted, Parts, links_to_omitted};
use super::dates::{DatedBucket, Lister, Undated, dated};
use super::losses::losses;
use super::names::{self, Annotation, Event, Name, Point, SegmentName, SnapshotName, Tombstone};
use super::shared_points::is_foreign;
use super::store_clock::StoreClock;
use super::times::TOLERANCE_MS;

/// All timelines of an archive.
#[derive(Default)]
pub struct Catalog {
    timelines: Vec<Timeline>,
}

impl Catalog {
    pub fn list(bucket: &mut dyn Bucket) -> io::Result<Catalog> {
        Catalog::list_dated(&mut Undated(bucket))
    }

    pub(crate) fn list_dated(bucket: &mut dyn DatedBucket) -> io::Result<Catalog> {
        Catalog::list_with(&mut dated(bucket))
    }

    /// Also has all parts of merged segments, however much memory that takes.
    pub(crate) fn list_whole(bucket: &mut dyn DatedBucket) -> io::Result<Catalog> {
        Catalog::list_parts(&mut dated(bucket), Parts::All)
    }

    pub(super) fn list_with(list: Lister<'_>) -> io::Result<Catalog> {
        Catalog::list_parts(list, Parts::Around(BTreeSet::new()))
    }

    fn list_parts(list: Lister<'_>, parts: Parts) -> io::Result<Catalog> {
        let first = Catalog::list_up_to(list, &BTreeMap::new(), &parts)?;
        let links = BTreeSet::from_iter(first.timelines.iter().flat_map(links_to_omitted));
        if links.is_empty() && first.timelines.iter().flat_map(losses).all(|it| it.is_expected) {
            return Ok(first);
        }
        // A listing may lack an object that was written meanwhile, and have the next one. A second listing is complete up to there.
        let last_index = |it: &Timeline| {
            let last = [
                it.segments.last().map(|it| it.to),
                it.snapshots.last().map(|it| it.at),
                it.annotations.last().map(|it| it.at),
            ];
            last.into_iter().flatten().map(|it| it.index).max().unwrap_or(0)
        };
        let ends = first.timelines.into_iter().map(|it| (it.id, last_index(&it))).collect();
        Catalog::list_up_to(
            list,
            &ends,
            &if links.is_empty() { parts } else { Parts::Around(links) },
        )
    }

    /// `ends` has the last index to list, for some timelines.
    fn list_up_to(
        list: Lister<'_>,
        ends: &BTreeMap<u64, u64>,
        parts: &Parts,
    ) -> io::Result<Catalog> {
        let mut found = BTreeMap::<u64, Collector>::new();
        list(names::ROOT, "", &mut |text, bytes, stored_ms| {
            if let Some(name) = Name::parse(text, bytes) {
                let (Name::Segment(SegmentName { timeline, to: at, .. })
                | Name::Snapshot(SnapshotName { timeline, at, .. })
                | Name::Annotation(Annotation { timeline, at, .. })) = name;
                if ends.get(&timeline).is_none_or(|end| at.index <= *end) {
                    found.entry(timeline).or_default().add(name, stored_ms, parts);
                }
            } else if let Some(it) = Tombstone::parse(text) {
                found.entry(it.timeline).or_default().tombstones.push(it);
            }
        })?;
        let mut timelines: Vec<_> =
            found.into_iter().map(|(id, names)| names.finish(id, parts)).collect();
        // A timeline without a snapshot is usually one that has just begun.
        timelines
            .sort_by_key(|it| it.snapshots.iter().map(|name| name.ms).min().unwrap_or(u64::MAX));
        Ok(Catalog { timelines })
    }

    /// The timelines, oldest first.
    pub fn timelines(&self) -> &[Timeline] {
        &self.timelines
    }
}

/// The objects of one cluster, from its founding or restore on. The ID is the cluster's history ID.
pub struct Timeline {
    id: u64,
    /// These three lists are sorted by index.
    pub(super) snapshots: Vec<SnapshotName>,
    pub(super) segments: Vec<SegmentName>,
    pub(super) annotations: Vec<Annotation>,
    /// These are sorted by writer and index.
    pub(super) tombstones: Vec<Tombstone>,
    /// For each segment that is a part of a merged one, the time of the last entry of that one.
    pub(super) merged_ms: Vec<Option<u64>>,
    /// The points that can be restored, each with the position of the best segment that leads there from another.
    restorable: BTreeMap<Point, Option<usize>>,
    pub(super) store_clock: StoreClock,
    pub(super) omitted: Omitted,
}

/// An object's claim that a confirmed leader had the state at `at` at the Unix time `until_ms`.
pub(super) struct State {
    pub at: Point,
    pub writer: u32,
    /// The index and the time at which that object begins.
    pub from: u64,
    pub since_ms: u64,
    pub until_ms: u64,
}

/// The last point of a log.
pub(super) struct End {
    pub at: Point,
    pub ms: u64,
    pub writer: u32,
    pub revision: i64,
    pub has_segment: bool,
}

/// Consecutive entries that cannot be restored, because an object before them is missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stranded {
    pub first: SegmentName,
    pub last: SegmentName,
}

impl Stranded {
    /// Whether the entries lack the snapshot that was to begin their chain. Its upload may have failed, or still run.
    pub fn lacks_snapshot(&self) -> bool {
        self.first.from.is_root()
    }

    /// Whether the entries go beyond the end of `chain`, whatever the clocks have said.
    pub(crate) fn goes_beyond(&self, chain: &Chain) -> bool {
        chain.lacks(self.last.to.index, self.last.revision)
    }

    /// The beginning of the missing object's name.
    pub fn missing(&self) -> String {
        names::leading_to(self.first.timeline, self.first.from)
    }
}

impl Timeline {
    #[cfg(test)]
    pub(super) fn new(id: u64, names: Vec<Name>) -> Timeline {
        let mut all = Collector::default();
        names.into_iter().for_each(|name| all.add(name, None, &Parts::All));
        all.finish(id, &Parts::All)
    }

    pub(super) fn of(
        id: u64,
        mut snapshots: Vec<SnapshotName>,
        mut segments: Vec<SegmentName>,
        mut annotations: Vec<Annotation>,
    ) -> Timeline {
        annotations.sort_unstable();
        snapshots.sort_by_key(|name| (name.at.index, name.ms));
        segments.sort_unstable();
        let mut restorable: BTreeMap<_, _> = snapshots.iter().map(|name| (name.at, None)).collect();
        for (position, segment) in segments.iter().enumerate() {
            if restorable.contains_key(&segment.from) {
                // Of one writer's segments with the same end, the longest is first. An old disk with release 0.3.0 may upload
                // the same entries again, from an earlier point and without their times.
                let best = restorable.entry(segment.to).or_default().get_or_insert(position);
                let rank = |it: &SegmentName| (it.is_late, Reverse(it.from.index), it.last_ms);
                if segment.writer != segments[*best].writer
                    && rank(segment) < rank(&segments[*best])
                {
                    *best = position;
                }
            }
        }
        Timeline {
            id,
            merged_ms: containing(&segments).iter().map(|it| it.map(|it| it.last_ms)).collect(),
            snapshots,
            segments,
            annotations,
            tombstones: Vec::new(),
            restorable,
            store_clock: StoreClock::default(),
            omitted: Omitted::default(),
        }
    }

    /// The objects of `chains`.
    pub(super) fn of_chains(chains: &[Chain]) -> Timeline {
        fn union<T: Copy + Ord>(chains: &[Chain], part: fn(&Chain) -> &[T]) -> Vec<T> {
            Vec::from_iter(chains.iter().flat_map(part).copied().collect::<BTreeSet<T>>())
        }
        let id = chains.first().map_or(0, |it| it.root().timeline);
        Timeline::of(
            id,
            union(chains, |it| &it.snapshots),
            union(chains, |it| &it.segments),
            union(chains, |it| &it.annotations),
        )
    }

    /// The objects that end at one of `points`.
    pub(super) fn at(&self, points: &BTreeSet<Point>) -> Timeline {
        let part = Timeline::of(
            self.id,
            self.snapshots.iter().filter(|it| points.contains(&it.at)).copied().collect(),
            self.segments.iter().filter(|it| points.contains(&it.to)).copied().collect(),
            self.annotations.iter().filter(|it| points.contains(&it.at)).copied().collect(),
        );
        Timeline {
            store_clock: self.store_clock.clone(),
            tombstones: self.tombstones.clone(),
            ..part
        }
    }

    pub(super) fn states(&self) -> impl Iterator<Item = State> {
        let snapshots = self.snapshots.iter().map(|it| (it.at, it.at, it.writer, it.ms, it.ms));
        let segments = self
            .segments
            .iter()
            .map(|it| (it.from, it.to, it.writer, it.first_ms.min(it.last_ms), it.last_ms));
        let annotations = self.annotations.iter().filter(|it| it.is_idle() || it.is_of_snapshot());
        let all = snapshots
            .chain(segments)
            .chain(annotations.map(|it| (it.at, it.at, it.writer, it.since_ms, it.until_ms)));
        all.map(|(from, at, writer, since_ms, until_ms)| State {
            at,
            writer,
            from: from.index,
            since_ms,
            until_ms,
        })
    }

    /// The annotations about a clock that lie beyond all states of their writer. Each proves that an object has led to its
    /// point. Pruning leaves those before the first snapshot behind, so they prove no loss.
    pub(super) fn trailing_annotations(&self) -> impl Iterator<Item = &Annotation> {
        let mut ends = BTreeMap::<u32, u64>::new();
        for it in self.states() {
            let end = ends.entry(it.writer).or_default();
            *end = it.at.index.max(*end);
        }
        let first = self.snapshots.first().map_or(0, |it| it.at.index);
        self.annotations.iter().filter(move |it| {
            (it.is_about_writer() || it.jumped_to().is_some())
                && !it.at.is_root()
                && it.at.index > first.max(ends.get(&it.writer).copied().unwrap_or(0))
        })
    }

    pub(super) fn has_segment_to(&self, point: Point) -> bool {
        self.segments.binary_search_by_key(&point, |it| it.to).is_ok()
    }

    /// The longest retention that an object was uploaded with.
    pub(super) fn retention_ms(&self) -> Option<u64> {
        let snapshots = self.snapshots.iter().map(|it| it.retention_s);
        snapshots
            .chain(self.segments.iter().map(|it| it.retention_s))
            .max()
            .map(|it| u64::from(it) * 1_000)
    }

    pub fn id(&self) -> u64 {
        self.id
    }

    /// The ID of the cluster, and of the timeline that it was restored from. `None` if there is no snapshot.
    pub fn origin(&self) -> Option<(u64, Option<u64>)> {
        let name = self.snapshots.last()?;
        Some((name.cluster, (name.parent != 0).then_some(name.parent)))
    }

    pub fn objects(&self) -> usize {
        self.snapshots.len() + self.segments.len() + self.omitted.objects
    }

    pub fn bytes(&self) -> u64 {
        let snapshots = self.snapshots.iter().map(|name| name.bytes);
        snapshots.chain(self.segments.iter().map(|name| name.bytes)).sum::<u64>()
            + self.omitted.bytes
    }

    /// The highest revision that any object names.
    pub fn revision(&self) -> i64 {
        let snapshots = self.snapshots.iter().map(|name| name.revision);
        snapshots.chain(self.segments.iter().map(|name| name.revision)).max().unwrap_or(0)
    }

    /// The segments that no merged one replaces.
    pub(super) fn unmerged(&self) -> impl Iterator<Item = &SegmentName> {
        let all = self.segments.iter().zip(&self.merged_ms);
        all.filter(|(_, merged)| merged.is_none()).map(|(segment, _)| segment)
    }

    /// Whether chains reach the end of `segment` through that of another writer.
    pub(super) fn is_duplicate(&self, segment: &SegmentName) -> bool {
        self.segment_into(segment.to).is_some_and(|at| self.segments[at].writer != segment.writer)
    }

    /// The points at which no segment begins, or only a duplicate, by index.
    pub(super) fn ends(&self) -> Vec<End> {
        let begins: BTreeSet<Point> =
            self.segments.iter().filter(|it| !self.is_duplicate(it)).map(|it| it.from).collect();
        let snapshots = self
            .snapshots
            .iter()
            .map(|name| (name.at, ((name.ms, name.writer), name.revision, false)));
        let segments = self
            .unmerged()
            .map(|name| (name.to, ((name.last_ms, name.writer), name.revision, true)));
        let points = snapshots.chain(segments).filter(|(at, _)| !begins.contains(at));
        let points: BTreeMap<_, _> = points.collect();
        let end = |(at, (reading, revision, has_segment))| {
            let idle = annotations_at(&self.annotations, at).iter().filter(|it| it.is_idle());
            let (ms, writer) = idle.map(|it| (it.until_ms, it.writer)).fold(reading, Ord::max);
            End { at, ms, writer, revision, has_segment }
        };
        points.into_iter().map(end).collect()
    }

    pub(super) fn is_restorable(&self, point: Point) -> bool {
        self.restorable.contains_key(&point)
    }

    /// The position in `segments` of the one through which `point` is restored.
    pub(super) fn segment_into(&self, point: Point) -> Option<usize> {
        *self.restorable.get(&point)?
    }

    /// Everything that can be restored on the way to `end`. `None` if `end` cannot be restored.
    pub(super) fn chain_to(&self, end: Point) -> Option<Chain> {
        self.restorable.get(&end)?;
        let into = |point: Point| self.segment_into(point).map(|at| self.segments[at]);
        let mut segments: Vec<_> = std::iter::successors(into(end), |it| into(it.from)).collect();
        segments.reverse();
        let is_passed =
            |at: Point| at == end || segments.binary_search_by_key(&at, |it| it.from).is_ok();
        let snapshots = self.snapshots.iter().filter(|name| is_passed(name.at)).copied().collect();
        let passed = self.annotations.iter().filter(|it| is_passed(it.at));
        let annotations =
            passed.filter(|it| it.is_idle() || it.jumped_to().is_some()).copied().collect();
        Some(Chain { snapshots, segments, annotations, false_downtime: Vec::new() })
    }

    /// The gapless ranges that can be restored, in the order of their last writes. Branches have the same beginning.
    pub fn chains(&self) -> Vec<Chain> {
        let mut chains: Vec<_> =
            self.ends().iter().filter_map(|end| self.chain_to(end.at)).collect();
        for Chain { snapshots, segments, .. } in &mut chains {
            snapshots
                .retain(|it| segments.first().is_none_or(|first| !is_foreign(self, it, first)));
        }
        chains.sort_by_key(|chain| (chain.written_ms(), chain.last_index()));
        // The time before a stop is unconfirmed. It must not outlast a successor that has ended meanwhile.
        let ends: Vec<(u64, u64)> =
            chains.iter().map(|it| (it.last_index(), it.last_ms())).collect();
        for chain in &mut chains {
            let end = chain.end();
            chain.annotations.retain(|it| {
                let outlasts = |(index, ms): &(u64, u64)| {
                    *index > end.index
                        && (1..=TOLERANCE_MS).contains(&it.until_ms.saturating_sub(*ms))
                };
                !(it.event == Event::Stop && it.at == end && ends.iter().any(outlasts))
            });
        }
        chains
    }

    /// The entries that are in the archive, but outside of all `chains`.
    pub fn stranded(&self, chains: &[Chain]) -> Vec<Stranded> {
        let is_within = |segment: &SegmentName| {
            let covers = |it: &Chain| {
                it.root().at.index < segment.to.index
                    && it.may_have(segment.to.index, segment.last_ms)
            };
            chains.iter().any(covers)
        };
        let mut runs = BTreeMap::<Point, Stranded>::new();
        for segment in self.unmerged().filter(|it| !self.restorable.contains_key(&it.from)) {
            if !is_within(segment) {
                let first = runs.remove(&segment.from).map_or(*segment, |run| run.first);
                runs.insert(segment.to, Stranded { first, last: *segment });
            }
        }
        runs.into_values().collect()
    }
}

/// The one of `chains` that ends last.
pub(crate) fn newest(chains: &[Chain]) -> Option<&Chain> {
    chains.iter().max_by_key(|it| (it.last_ms(), it.last_index()))
}

/// Those of the sorted `annotations` that are at `point`.
pub(super) fn annotations_at(annotations: &[Annotation], point: Point) -> &[Annotation] {
    let later = &annotations[annotations.partition_point(|it| it.at < point)..];
    &later[..later.partition_point(|it| it.at == point)]
}

/// For each of `segments`, finds a longer one that has the same writer and contains it.
pub(super) fn containing(segments: &[SegmentName]) -> Vec<Option<&SegmentName>> {
    let mut order: Vec<usize> = (0..segments.len()).collect();
    order.sort_by_key(|at| {
        let name = &segments[*at];
        (name.writer, name.from.index, Reverse(name.to.index))
    });
    let (mut found, mut outer) = (vec![None; segments.len()], None::<&SegmentName>);
    for at in order {
        let name = &segments[at];
        match outer.filter(|it| it.writer == name.writer && name.to.index <= it.to.index) {
            // Two uploads with the same entries are not parts of each other.
            Some(it) if (it.from, it.to) != (name.from, name.to) => found[at] = Some(it),
            _ => outer = Some(name),
        }
    }
    found
}

/// A snapshot and the gapless entries after it, with the later snapshots among them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chain {
    /// Never empty.
    snapshots: Vec<SnapshotName>,
    pub(super) segments: Vec<SegmentName>,
    /// Those about times.
    pub(super) annotations: Vec<Annotation>,
    /// The indexes of the pauses that do not have the wanted time, because they are jumps of a clock.
    pub(super) false_downtime: Vec<u64>,
}

impl Chain {
    pub fn root(&self) -> &SnapshotName {
        &self.snapshots[0]
    }

    pub fn snapshots(&self) -> &[SnapshotName] {
        &self.snapshots
    }

    pub fn segments_after(&self, snapshot: &SnapshotName) -> &[SegmentName] {
        let done = self.segments.partition_point(|segment| segment.to.index <= snapshot.at.index);
        &self.segments[done..]
    }

    pub(super) fn end(&self) -> Point {
        self.segments.last().map_or(self.root().at, |segment| segment.to)
    }

    /// Whether an object of this chain ends at `point`.
    pub(super) fn has(&self, point: Point) -> bool {
        point == self.root().at || self.segments.binary_search_by_key(&point, |it| it.to).is_ok()
    }

    pub fn last_index(&self) -> u64 {
        self.end().index
    }

    pub fn last_revision(&self) -> i64 {
        let snapshots = self.snapshots.iter().map(|name| name.revision);
        snapshots.chain(self.segments.iter().map(|name| name.revision)).max().unwrap_or(0)
    }

    /// Whether the chain ends before this index or this revision. Changes of users and leases have no revision.
    pub(crate) fn lacks(&self, index: u64, revision: i64) -> bool {
        index > self.last_index() || revision > self.last_revision()
    }

    /// The time of the last segment or snapshot.
    pub(super) fn written_ms(&self) -> u64 {
        let snapshots = self.snapshots.iter().filter(|it| it.at == self.end()).map(|it| it.ms);
        snapshots.chain(self.segments.last().map(|it| it.last_ms)).max().unwrap_or(0)
    }

    /// The last time at which the last state is known to have been current.
    pub fn last_ms(&self) -> u64 {
        self.last_reading().1
    }

    /// The writer that has recorded [`Chain::last_ms`], and that time.
    pub(super) fn last_reading(&self) -> (u32, u64) {
        let (end, annotations) = (self.end(), annotations_at(&self.annotations, self.end()));
        let snapshots =
            self.snapshots.iter().filter(|it| it.at == end).map(|it| (it.writer, it.ms));
        let idle = annotations.iter().filter(|it| it.is_idle()).map(|it| (it.writer, it.until_ms));
        let times =
            snapshots.chain(idle).chain(self.segments.last().map(|it| (it.writer, it.last_ms)));
        // A time from before a jump of the clock is the earlier one, whatever its value.
        let jumped: BTreeSet<u32> =
            annotations.iter().filter(|it| !it.is_idle()).map(|it| it.writer).collect();
        times.max_by_key(|(writer, ms)| (!jumped.contains(writer), *ms)).unwrap_or_default()
    }

    /// Whether this chain can have the entry at `index` that was applied by the Unix time `ms`. An old disk and the original
    /// have the same indexes at different times.
    pub(super) fn may_have(&self, index: u64, ms: u64) -> bool {
        let root = self.root();
        index == root.at.index
            || ((root.at.index..=self.last_index()).contains(&index)
                && root.ms.saturating_sub(ms) <= TOLERANCE_MS
                && ms.saturating_sub(self.last_ms()) <= TOLERANCE_MS)
    }

    pub(super) fn writers(&self) -> impl Iterator<Item = u32> {
        let snapshots = self.snapshots.iter().map(|it| it.writer);
        snapshots
            .chain(self.segments.iter().map(|it| it.writer))
            .chain(self.annotations.iter().map(|it| it.writer))
    }

    /// Whether the last uploader has stopped in an orderly way.
    pub(crate) fn has_stopped(&self) -> bool {
        let (annotations, ms) = (annotations_at(&self.annotations, self.end()), self.last_ms());
        annotations.iter().any(|it| it.event == Event::Stop && it.until_ms == ms)
    }

    /// Whether any object is encrypted, and whether any is not.
    pub(crate) fn encryption(&self) -> (bool, bool) {
        let keys =
            || self.snapshots.iter().map(|it| it.key).chain(self.segments.iter().map(|it| it.key));
        (keys().any(|key| key != 0), keys().any(|key| key == 0))
    }
}
