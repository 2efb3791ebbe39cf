//! The work that a member does with the object store. It blocks, so the driver runs it on other threads.

use std::io;
use std::sync::Arc;

use bytes::Bytes;

use super::catalog::Timeline;
use super::names::{self, Point, SnapshotName};
use super::segment::Segment;
use super::snapshot::SnapshotWriter;
use super::{Bucket, Settings, prune};
use crate::mvcc::GuardedReader;
use crate::store::Corruption;

/// Maximum number of ends of a timeline that a new leader compares with its log.
const ENDS_MAX: usize = 8;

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
    },
    Upload(Segment),
    /// Uploads a segment that replaces several small ones.
    Merge(Segment),
    /// Takes the next step of a snapshot.
    Snapshot(Box<SnapshotWriter>, Box<GuardedReader>),
    /// Prunes a timeline, and checks that the point `end` can be restored.
    Inventory {
        timeline: u64,
        end: Point,
        now_ms: u64,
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
    Tail(Tail),
    /// The segment, and the size of its object.
    Uploaded(Segment, u64),
    Merged(u64),
    SnapshotContinues(Box<SnapshotWriter>),
    SnapshotDone(SnapshotName),
    /// The member's own store is damaged.
    SnapshotUnreadable(Corruption),
    Inventory(Inventory),
}

pub(crate) struct Tail {
    /// The points at which the timeline can be continued, the best last.
    pub ends: Vec<Point>,
    /// The index of the most recent of them.
    pub newest: Option<u64>,
    pub is_empty: bool,
}

pub(crate) struct Inventory {
    /// The point that was checked.
    pub end: Point,
    /// The snapshot from which that point is restored, and the size of the segments in between.
    pub base: Option<(SnapshotName, u64)>,
    pub oldest_ms: Option<u64>,
    pub objects: usize,
    pub pruned: io::Result<usize>,
}

impl Job {
    pub fn lane(&self) -> Lane {
        match self.task {
            Task::Tail { .. } | Task::Upload(_) => Lane::Entries,
            _ => Lane::Upkeep,
        }
    }

    pub(crate) fn prunes(&self) -> bool {
        matches!(self.task, Task::Inventory { .. })
    }

    pub fn run(self, bucket: &mut dyn Bucket) -> Outcome {
        let (lane, settings) = (self.lane(), &*self.settings);
        let (action, result) = match self.task {
            Task::Probe { member, number } => {
                ("write a test object", probe(bucket, names::probe(member, number)))
            }
            Task::Tail { timeline, from } => ("list objects", tail(bucket, timeline, from)),
            Task::Upload(segment) => {
                let bytes = upload(bucket, settings, &segment);
                ("upload entries", bytes.map(|bytes| TaskResult::Uploaded(segment, bytes)))
            }
            Task::Merge(segment) => (
                "upload merged entries",
                upload(bucket, settings, &segment).map(TaskResult::Merged),
            ),
            Task::Snapshot(writer, reader) => {
                match snapshot_step(bucket, settings, writer, *reader) {
                    // Only a complete snapshot shows that snapshots work again.
                    step @ Ok(TaskResult::SnapshotContinues(_)) => ("continue a snapshot", step),
                    end => ("upload a snapshot", end),
                }
            }
            Task::Inventory { timeline, end, now_ms } => {
                ("list objects", inventory(bucket, settings, timeline, end, now_ms))
            }
        };
        Outcome { lane, action, result }
    }
}

fn probe(bucket: &mut dyn Bucket, name: String) -> io::Result<TaskResult> {
    bucket.put(&name, Bytes::from_static(b"ringd\n"))?;
    // The bucket may forbid this. Pruning reports that.
    let _ = bucket.delete(&[name]);
    Ok(TaskResult::Probed)
}

/// Takes the `error` of an upload for a success if the object is there. A write-once bucket refuses the repetition of a
/// request whose response was lost.
fn unless_stored(bucket: &mut dyn Bucket, name: &str, error: io::Error) -> io::Result<()> {
    let (folder, _) = name.rsplit_once('/').unwrap_or_default();
    let mut is_stored = false;
    let _ = bucket.list(folder, &name[..name.len() - 1], &mut |it, _| is_stored |= it == name);
    if is_stored { Ok(()) } else { Err(error) }
}

fn put(bucket: &mut dyn Bucket, name: &str, content: Bytes) -> io::Result<()> {
    bucket.put(name, content).or_else(|error| unless_stored(bucket, name, error))
}

fn upload(bucket: &mut dyn Bucket, settings: &Settings, segment: &Segment) -> io::Result<u64> {
    let object = segment.encode(&settings.recipients, bucket)?;
    let bytes = object.len() as u64;
    put(bucket, &segment.name.to_string(), object).map(|()| bytes)
}

fn snapshot_step(
    bucket: &mut dyn Bucket,
    settings: &Settings,
    mut writer: Box<SnapshotWriter>,
    guarded: GuardedReader,
) -> io::Result<TaskResult> {
    if let Err(error) = writer.read(&guarded.reader()) {
        return Ok(TaskResult::SnapshotUnreadable(error.into_corruption()));
    }
    // The guard holds the member's memory, and must not wait for the network.
    drop(guarded);
    let sent = writer.send(bucket, settings);
    let is_done = sent
        .or_else(|error| unless_stored(bucket, &writer.name.to_string(), error).map(|()| true))?;
    Ok(if is_done {
        TaskResult::SnapshotDone(writer.name)
    } else {
        TaskResult::SnapshotContinues(writer)
    })
}

fn tail(bucket: &mut dyn Bucket, timeline: u64, from: u64) -> io::Result<TaskResult> {
    let timeline = Timeline::list(bucket, timeline, from)?;
    let mut ends = timeline.ends();
    ends.retain(|end| end.at.index >= from);
    let newest = ends.iter().max_by_key(|end| (end.ms, end.at)).map(|end| end.at.index);
    // A snapshot that no entries lead to comes last: continuing the entries avoids a gap.
    ends.sort_by_key(|end| (end.has_segment, end.at));
    let ends = ends.iter().skip(ends.len().saturating_sub(ENDS_MAX)).map(|end| end.at).collect();
    Ok(TaskResult::Tail(Tail { ends, newest, is_empty: timeline.objects() == 0 }))
}

fn inventory(
    bucket: &mut dyn Bucket,
    settings: &Settings,
    timeline: u64,
    end: Point,
    now_ms: u64,
) -> io::Result<TaskResult> {
    let timeline = Timeline::list(bucket, timeline, 0)?;
    let own = timeline.chain_to(end);
    let cutoff_ms = prune::cutoff_ms(&timeline, settings.retention_ms, now_ms);
    let merged_ms = now_ms.saturating_sub(settings.merged_grace_ms);
    let unneeded = prune::unneeded(&timeline, end, cutoff_ms, merged_ms);
    let pruned = if unneeded.is_empty() { Ok(()) } else { bucket.delete(&unneeded) };
    let base = own.as_ref().map(|chain| {
        let base = *chain.snapshots().last().unwrap_or(chain.root());
        (base, chain.segments_after(&base).iter().map(|segment| segment.bytes).sum())
    });
    Ok(TaskResult::Inventory(Inventory {
        end,
        base,
        oldest_ms: own.map(|chain| chain.snapshot_for(cutoff_ms).ms),
        objects: timeline.objects(),
        pruned: pruned.map(|()| unneeded.len()),
    }))
}
