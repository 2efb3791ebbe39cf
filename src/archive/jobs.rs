//! The work that a member does with the object store. It blocks, so the driver runs it on other threads.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use super::catalog::Timeline;
use super::clock_check::measures;
use super::dates::{self, DatedBucket, Undated, dated};
use super::directory::ListedDirectory;
use super::listing::{BATCH_MAX, Listing};
use super::names::{self, Annotation, Event, Point, SnapshotName, Tombstone};
use super::others::{self, Others};
use super::retention::{Cutoff, Present};
use super::segment::Segment;
use super::snapshot::SnapshotWriter;
use super::{Bucket, Settings, Writes, prune, tombstones};
use crate::mvcc::GuardedReader;
use crate::store::Corruption;

/// Maximum number of ends of a timeline that a new leader compares with its log.
const ENDS_MAX: usize = 8;
const LIST_ACTION: &str = "list objects";
const TAIL_ACTION: &str = "find its end";
const NO_RECIPIENTS: &str = "the backup has been encrypted, but this member has no recipients, so it uploads nothing; \
    give it --ringd-backup-recipients with the public keys, or with `none` to end the encryption";
/// The content of objects of which only the name counts. Some stores hide empty objects.
pub(super) const PLACEHOLDER: Bytes = Bytes::from_static(b"ringd\n");

/// A member has at most one job in each lane, and each lane needs a [`Bucket`] of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// Uploads of new entries, which must not wait for anything else.
    Entries,
    /// Snapshots, merging and pruning.
    Upkeep,
}

/// One step of the backup. Pass the result of [`Job::run`] back to the member.
pub struct Job {
    pub(crate) task: Task,
    pub(crate) settings: Arc<Settings>,
    pub(crate) writes: Writes,
    pub(crate) directory: ListedDirectory,
}

pub(crate) enum Task {
    /// Tests that this member may write.
    Probe {
        member: u64,
        number: u64,
    },
    /// Finds where a timeline ends, as far as that is at or after the index `from`.
    Tail {
        timeline: u64,
        from: u64,
        leads: bool,
        /// The timeline that this one was restored or forced from; 0 if that is unknown.
        parent: Option<u64>,
        /// Whether the cluster has recorded that its backup is encrypted.
        is_encrypted: bool,
    },
    /// All attempts share the object, because each encryption gives another size.
    Upload(Segment, Arc<OnceLock<Bytes>>),
    Annotate(Annotation),
    /// Uploads a segment that replaces several small ones.
    Merge(Segment),
    /// Takes the next step of a snapshot.
    Snapshot(Box<SnapshotWriter>, Box<GuardedReader>),
    /// Looks for segments after the point `end` of an idle leader.
    FindOthers {
        timeline: u64,
        end: Point,
    },
    /// Finds the date of an object.
    Date(String),
    /// Prunes a timeline, and checks that the point `end` can be restored.
    Inventory {
        timeline: u64,
        end: Point,
        present: Present,
    },
}

/// The result of a [`Job`].
pub struct Outcome {
    pub(crate) lane: Lane,
    /// What was attempted, for the log.
    pub(crate) action: &'static str,
    pub(crate) result: io::Result<TaskResult>,
}

pub(crate) enum TaskResult {
    Probed,
    /// The job does not count, because the URL leads to another directory than the listed one.
    OtherDirectory,
    Tail(Tail),
    /// The segment, and the size of its object.
    Uploaded(Segment, u64),
    Merged(u64),
    Annotated(Annotation),
    SnapshotContinues(Box<SnapshotWriter>),
    SnapshotDone(SnapshotName),
    /// The member's own store is damaged.
    SnapshotUnreadable(Corruption),
    Others(Point, Others),
    Date(Option<u64>),
    Inventory(Inventory),
}

/// An end of a timeline.
pub(crate) struct Candidate {
    pub at: Point,
    /// Whether a snapshot is there without the segment that leads to it. That one may still be uploaded.
    pub lacks_segment: bool,
    /// The next point of each of some writers. A log that has one of them is already uploaded beyond this end.
    pub later: Vec<Point>,
}

pub(crate) struct Tail {
    /// The points at which the timeline can be continued, the best last.
    pub ends: Vec<Candidate>,
    /// The index of the most recent of them.
    pub newest: Option<u64>,
    pub is_empty: bool,
}

pub(crate) struct Inventory {
    /// The point that was checked.
    pub end: Point,
    /// The snapshot from which that point is restored, and the size of the segments in between.
    pub base: Option<(SnapshotName, u64)>,
    /// Whether one of these segments is for other recipients than this member's.
    pub has_other_key: bool,
    pub oldest_ms: Option<u64>,
    pub objects: usize,
    /// Whether the listing was too long to keep all names.
    pub is_partial: bool,
    /// Whether more objects wait for their deletion, or deleted ones for their tombstones.
    pub has_more: bool,
    /// Whether the timeline is encrypted, and this member would not encrypt.
    pub lacks_recipients: bool,
    /// The writers that have recorded a measurement of their clock.
    pub measured: BTreeSet<u32>,
    pub pruned: io::Result<usize>,
    pub tombstones: io::Result<()>,
}

impl Job {
    pub fn lane(&self) -> Lane {
        match self.task {
            Task::Tail { .. } | Task::Upload(..) | Task::Annotate(_) => Lane::Entries,
            _ => Lane::Upkeep,
        }
    }

    pub(crate) fn prunes(&self) -> bool {
        matches!(self.task, Task::Inventory { .. })
    }

    pub fn run(self, bucket: &mut dyn Bucket) -> Outcome {
        self.run_dated(&mut Undated(bucket))
    }

    /// Like [`Job::run`], but prunes nothing that is recent by the store's dates.
    pub(crate) fn run_dated(self, bucket: &mut dyn DatedBucket) -> Outcome {
        let (lane, listed, id) = (self.lane(), self.directory.clone(), bucket.directory_id());
        if matches!(self.task, Task::Tail { leads: true, .. }) {
            listed.set(id);
        }
        if matches!(self.task, Task::Tail { .. } | Task::Probe { .. }) {
            return self.run_task(bucket);
        }
        // A result from the old directory is wrong too, so the check is repeated after the task.
        let outcome = id.is_none_or(|id| listed.is(id)).then(|| self.run_task(bucket));
        let outcome =
            outcome.filter(|_| bucket.directory_id().is_none_or(|after| Some(after) == id));
        let result = Ok(TaskResult::OtherDirectory);
        outcome.unwrap_or(Outcome { lane, action: "find its directory", result })
    }

    fn run_task(self, bucket: &mut dyn DatedBucket) -> Outcome {
        let (lane, settings) = (self.lane(), &*self.settings);
        // Failed uploads of entries are retried under the same name, so pruning must not delete them meanwhile.
        let writes = &if lane == Lane::Upkeep { self.writes } else { Writes::default() };
        let (action, result) = match self.task {
            Task::Probe { member, number } => {
                ("write a test object", probe(bucket, names::probe(member, number)))
            }
            Task::Tail { leads: true, is_encrypted: true, .. } if settings.lacks_recipients() => {
                (TAIL_ACTION, Err(io::Error::other(NO_RECIPIENTS)))
            }
            Task::Tail { timeline, from, leads, parent, .. } => (
                TAIL_ACTION,
                tail(bucket, (timeline, parent), from, leads && settings.lacks_recipients()),
            ),
            Task::Annotate(it) => (
                "upload entries",
                writes.put(bucket, it.to_string(), PLACEHOLDER).map(|()| TaskResult::Annotated(it)),
            ),
            Task::Upload(segment, encoded) => {
                let bytes = upload(bucket, (settings, writes), &segment, &encoded);
                ("upload entries", bytes.map(|bytes| TaskResult::Uploaded(segment, bytes)))
            }
            Task::Merge(segment) => (
                "upload merged entries",
                upload(bucket, (settings, writes), &segment, &OnceLock::new())
                    .map(TaskResult::Merged),
            ),
            Task::Snapshot(writer, reader) => {
                match snapshot_step(bucket, (settings, writes), writer, *reader) {
                    // Only a complete snapshot shows that snapshots work again.
                    step @ Ok(TaskResult::SnapshotContinues(_)) => ("continue a snapshot", step),
                    end => ("upload a snapshot", end),
                }
            }
            Task::FindOthers { timeline, end } => (
                "list new entries",
                others::find(bucket, timeline, end.index).map(|it| TaskResult::Others(end, it)),
            ),
            Task::Date(name) => {
                let found = dates::look_up(bucket, &name);
                (
                    "read a date",
                    found.map(|it| TaskResult::Date(it.and_then(|(_, date_ms)| date_ms))),
                )
            }
            Task::Inventory { timeline, end, present } => {
                writes.remove_parts(bucket);
                let listing = Listing::whole(
                    &mut writes.hide_parts(&mut dated(bucket)),
                    timeline,
                    present.index,
                );
                (LIST_ACTION, listing.map(|it| inventory(bucket, settings, it, end, present)))
            }
        };
        Outcome { lane, action, result }
    }
}

fn probe(bucket: &mut dyn Bucket, name: String) -> io::Result<TaskResult> {
    Writes::default().put(bucket, name.clone(), PLACEHOLDER)?;
    // The bucket may forbid this. Pruning reports that.
    let _ = bucket.delete(&[name]);
    Ok(TaskResult::Probed)
}

fn upload(
    bucket: &mut dyn Bucket,
    (settings, writes): (&Settings, &Writes),
    segment: &Segment,
    encoded: &OnceLock<Bytes>,
) -> io::Result<u64> {
    let object =
        encoded.get().cloned().map_or_else(|| segment.encode(&settings.recipients, bucket), Ok)?;
    let bytes = encoded.get_or_init(|| object.clone()).len() as u64;
    writes.put(bucket, segment.name.to_string(), object).map(|()| bytes)
}

fn snapshot_step(
    bucket: &mut dyn Bucket,
    (settings, writes): (&Settings, &Writes),
    mut writer: Box<SnapshotWriter>,
    guarded: GuardedReader,
) -> io::Result<TaskResult> {
    if let Err(error) = writer.read(&guarded.reader()) {
        return Ok(TaskResult::SnapshotUnreadable(error.into_corruption()));
    }
    // The guard holds the member's memory, and must not wait for the network.
    drop(guarded);
    let sent = writer.send(bucket, settings);
    let is_done = sent.or_else(|error| {
        writes
            .unless_stored(bucket, (writer.name.to_string(), writer.name.bytes), error)
            .map(|()| true)
    })?;
    Ok(if is_done {
        TaskResult::SnapshotDone(writer.name)
    } else {
        TaskResult::SnapshotContinues(writer)
    })
}

fn tail(
    bucket: &mut dyn Bucket,
    (timeline, parent): (u64, Option<u64>),
    from: u64,
    must_be_plain: bool,
) -> io::Result<TaskResult> {
    let listing = Listing::from(bucket, timeline, from)?;
    if must_be_plain && may_be_encrypted(bucket, (&listing, from), parent)? {
        return Err(io::Error::other(NO_RECIPIENTS));
    }
    let timeline = listing.timeline;
    let mut ends = timeline.ends();
    ends.retain(|end| end.at.index >= from);
    let newest = ends.iter().max_by_key(|end| (end.ms, end.at)).map(|end| end.at.index);
    // A snapshot that no entries lead to comes last: continuing the entries avoids a gap.
    ends.sort_by_key(|end| (end.has_segment, end.at));
    let candidate = |at: Point| {
        let mut writers = BTreeSet::new();
        let later = timeline
            .segments
            .iter()
            .filter(|it| it.to.index > at.index && writers.insert(it.writer));
        let lacks_segment = !at.is_root() && !timeline.has_segment_to(at);
        Candidate { at, lacks_segment, later: later.take(ENDS_MAX).map(|it| it.to).collect() }
    };
    let ends = ends
        .iter()
        .skip(ends.len().saturating_sub(ENDS_MAX))
        .map(|end| candidate(end.at))
        .collect();
    Ok(TaskResult::Tail(Tail { ends, newest, is_empty: timeline.objects() == 0 }))
}

/// Whether the archive has encrypted data of a timeline, whose `listing` begins at the index `from`.
fn may_be_encrypted(
    bucket: &mut dyn Bucket,
    (listing, from): (&Listing, u64),
    parent: Option<u64>,
) -> io::Result<bool> {
    let own = &listing.timeline;
    // The writer of a plain segment has checked the objects before it. They may be millions.
    if listing.has_encrypted || own.segments.iter().any(|it| it.from.index <= from) {
        return Ok(listing.has_encrypted);
    }
    // A leader may have ended before its first encrypted snapshot.
    if has_encrypted(bucket, &names::entries_folder(own.id()))? {
        return Ok(true);
    }
    // The first snapshot has the data of the parent.
    let Some(id) = parent.filter(|_| own.objects() == 0) else { return Ok(false) };
    let snapshots = Listing::from(bucket, id, u64::MAX)?;
    // An unknown timeline, or one without a snapshot, may have the data of any other.
    let folder = if snapshots.objects == 0 { names::ROOT } else { &names::entries_folder(id) };
    Ok(snapshots.has_encrypted || has_encrypted(bucket, folder)?)
}

fn has_encrypted(bucket: &mut dyn Bucket, folder: &str) -> io::Result<bool> {
    let mut is_found = false;
    bucket.list(folder, "", &mut |name, _| is_found |= name.ends_with(".age"))?;
    Ok(is_found)
}

fn inventory(
    bucket: &mut dyn Bucket,
    settings: &Settings,
    listing: Listing,
    end: Point,
    present: Present,
) -> TaskResult {
    let (timeline, own) = (&listing.timeline, listing.timeline.chain_to(end));
    let cutoff = Cutoff::of(&listing, own.as_ref(), settings.retention_ms, present);
    let grace_ms = settings.merged_grace_ms;
    let merged_ms =
        if present.steady_ms < grace_ms { 0 } else { present.ms.saturating_sub(grace_ms) };
    let mut unneeded = prune::unneeded(&listing, own.as_ref(), cutoff, merged_ms);
    let mut lacking = tombstones::lacking(&listing, own.as_ref(), cutoff, &unneeded.snapshots);
    // If uploads fail too, the store may be full, and take tombstones only after the deletions.
    let is_postponed = write_tombstones(bucket, &mut lacking).is_err()
        && present.silent_ms <= settings.idle_interval_ms();
    if is_postponed {
        unneeded = prune::unneeded(&listing, own.as_ref(), Cutoff::NONE, merged_ms);
    }
    // A bucket may refuse only the young objects of a batch.
    let deleted = unneeded.batches().map(|names| match names.len() {
        0 => Ok(0),
        count => bucket.delete(&names).map(|()| count),
    });
    let deleted: io::Result<usize> = deleted.into_iter().sum();
    let written = write_tombstones(bucket, &mut lacking);
    let has_more = deleted.is_ok()
        && (is_postponed
            || unneeded.segments.len() == BATCH_MAX
            || (written.is_err() && unneeded.objects() > 0));
    let stays = |it: &&SnapshotName| !unneeded.snapshots.contains(it);
    let mut wanted =
        timeline.snapshots.iter().filter(stays).filter_map(|it| lacking_annotation(timeline, it));
    // A full store must not hold up the inventory. The next one repeats this.
    let _ = wanted.try_for_each(|it| Writes::default().put(bucket, it.to_string(), PLACEHOLDER));
    let base = own.as_ref().map(|chain| {
        let base = *chain.snapshots().last().unwrap_or(chain.root());
        (base, chain.segments_after(&base).iter().map(|segment| segment.bytes).sum())
    });
    let has_other_key = own.as_ref().zip(base).is_some_and(|(chain, (base, _))| {
        chain.segments_after(&base).iter().any(|it| it.key != settings.recipients.id())
    });
    let measurements = timeline.annotations.iter().filter(|it| it.is_measurement());
    TaskResult::Inventory(Inventory {
        end,
        base,
        has_other_key,
        oldest_ms: own.and_then(|chain| Some(chain.snapshots().iter().find(stays)?.ms)),
        objects: listing.objects,
        is_partial: !listing.oldest.is_empty(),
        has_more,
        lacks_recipients: listing.has_encrypted && settings.lacks_recipients(),
        measured: measurements.map(|it| it.writer).collect(),
        pruned: deleted,
        tombstones: written,
    })
}

/// Uploads the tombstones in `lacking`. After an error, it still holds the unwritten ones.
fn write_tombstones(bucket: &mut dyn Bucket, lacking: &mut Vec<Tombstone>) -> io::Result<()> {
    while let Some(last) = lacking.last() {
        Writes::default().put(bucket, last.to_string(), PLACEHOLDER)?;
        lacking.pop();
    }
    Ok(())
}

/// The annotation of `snapshot`, unless `timeline` has one.
fn lacking_annotation(timeline: &Timeline, snapshot: &SnapshotName) -> Option<Annotation> {
    let new = Annotation::of_snapshot(snapshot);
    let old = Annotation { event: Event::OldSnapshot, ..new };
    let is_lacking = [new, old].iter().all(|it| timeline.annotations.binary_search(it).is_err());
    is_lacking.then(|| if measures(timeline, snapshot.writer) { new } else { old })
}
