//! What the leader uploads: segments of entries, merged segments, and snapshots.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use super::annotations::{FIRST_IDLE_MS, Pause, TAKEOVER_MS};
use super::clock::{Clock, Sample};
use super::copies::Copies;
use super::{Backup, KEPT_BEFORE_END, Stage, propose_nothing};
use crate::apply::checksum::mix;
use crate::archive::{
    Annotation, Body, Event, Inventory, Mark, Point, Present, Segment, SegmentName, SnapshotName,
    SnapshotWriter, Task, TaskResult,
};
use crate::mutants::{self, Mutant};
use crate::node::Node;
use crate::node::log::consumers::Compacted;
use crate::raft::{Entry, EntryKind, LogIndex};

/// Maximum number of complete segments in memory. Later entries wait in the log.
const SEALED_MAX: usize = 2;
/// A segment is merged with others if it has less than this share of `Settings::segment_bytes`.
const SMALL_SHARE: usize = 16;
/// A snapshot is due early once the segments after the last one are this many times as large as it, and have
/// `REPLAY_BYTES_MIN` bytes. This limits the time of a restore.
const REPLAY_FACTOR: u64 = 4;
const REPLAY_BYTES_MIN: u64 = 1 << 30;
/// Each object in the archive delays the next inventory by this time, so that listing costs little.
pub(super) const LISTING_MS_PER_OBJECT: u64 = 50;
/// The pause instead, while objects wait for their deletion.
const MORE_PRUNING_MS: u64 = 10_000;
/// An archive that does not grow gets an inventory this many times less often.
const IDLE_LISTING_FACTOR: u64 = 6;
/// Attempts of a snapshot with the same time get this many names, each a millisecond later.
const ATTEMPTS_MAX: u64 = 100;
/// A segment waits at most this long for the proof of the leadership, if none seems to come.
const PROOF_WAIT_MS: u64 = 500;
/// A segment that is sealed this long after its last write also covers the time since.
const WAITED_MS: u64 = 1_000;

pub(super) enum Queued {
    /// A segment with a monotonic time waits until the leadership is proven for it.
    Segment(Segment, Option<u64>),
    Annotation(Annotation),
}

/// One gapless run of uploads.
pub(super) struct Upload {
    /// The end of the last segment that the store has confirmed, and of the last one that is complete.
    pub uploaded: Point,
    pub sealed_to: Point,
    /// The revision at the last time mark in a complete segment.
    revision: i64,
    open: Body,
    /// The next open segment, with the buffer of the last large one.
    spare: Body,
    pub queue: VecDeque<Queued>,
    /// The object of the first segment in the queue, once a job has made it.
    encoded: Arc<OnceLock<Bytes>>,
    pub pause: Pause,
    /// The lowest Unix time after the jumps that may repeat a time which no object has recorded.
    pub repeats_from_ms: Option<u64>,
    pub clock: Clock,
    pub copies: Copies,
    pub next_seal_ms: u64,
    /// The small segments that were uploaded last, joined, and the time at which they are uploaded as one.
    merging: Option<(Segment, u64)>,
    merged: Option<Segment>,
    /// The point of the last snapshot that was begun. A merged segment must not pass over it.
    cut: Point,
    base: Base,
    /// Whether a segment after the base is for other recipients.
    has_other_key: bool,
    /// When the last inventory ended, the pause after it, and the point that it checked.
    inventory: Option<(u64, u64, Point)>,
}

/// The snapshot from which the uploaded entries are restored.
enum Base {
    /// No inventory has ended yet.
    Unknown,
    Missing,
    /// The snapshot, and the size of the segments after it.
    Found(SnapshotName, u64),
}

pub(super) struct Snapshot {
    /// `None` while a job has it.
    writer: Option<Box<SnapshotWriter>>,
    name: SnapshotName,
    /// While it waits for the proof of the leadership: the monotonic time of its state, and the Unix time of its last write.
    undated: Option<(u64, u64)>,
}

impl Snapshot {
    pub fn is_in_job(&self) -> bool {
        self.writer.is_none()
    }

    pub fn is_undated(&self) -> bool {
        self.undated.is_some()
    }
}

/// The data that the archive keeps of an entry. A restore has other members, so it needs no membership change.
pub(super) fn archived(entry: &Entry) -> Bytes {
    if entry.kind == EntryKind::Normal { entry.data.clone() } else { Bytes::new() }
}

/// Identifies the log up to `index`. If this member knows too little for that, no other leader gets the same value.
pub(super) fn fingerprint(node: &Node, index: u64, writer: u32) -> u64 {
    node.applier.terms().fingerprint(index).unwrap_or(mix(index, writer.into()))
}

/// Describes an upload that the store has just acknowledged.
fn sample(node: &Node, name: &dyn ToString, writer: u32, named_ms: u64) -> Sample {
    Sample { object: name.to_string(), writer, named_ms, acknowledged_ms: node.unix_ms() }
}

impl Upload {
    fn at(end: Point, base: Base, pause: Pause) -> Stage {
        Stage::Uploading(Box::new(Upload {
            uploaded: end,
            sealed_to: end,
            revision: 0,
            open: Body::default(),
            spare: Body::default(),
            queue: VecDeque::new(),
            encoded: Arc::default(),
            pause,
            repeats_from_ms: None,
            clock: Clock::default(),
            copies: Copies::default(),
            next_seal_ms: 0,
            merging: None,
            merged: None,
            cut: end,
            base,
            has_other_key: false,
            inventory: None,
        }))
    }

    pub fn next_task(&self) -> Option<Task> {
        match self.queue.front()? {
            Queued::Segment(segment, waits) => {
                waits.is_none().then(|| Task::Upload(segment.clone(), self.encoded.clone()))
            }
            Queued::Annotation(annotation) => Some(Task::Annotate(*annotation)),
        }
    }

    /// Whether a stopping member has still to make or to upload an annotation.
    pub fn lacks_annotation(&self) -> bool {
        (!self.pause.is_stopped && !matches!(self.base, Base::Missing))
            || self.queue.iter().any(|it| matches!(it, Queued::Annotation(_)))
    }

    /// The index of the last entry that was read from the log.
    fn collected(&self) -> u64 {
        self.open.last_index().unwrap_or(self.sealed_to.index)
    }

    /// Whether the archive has all requests up to `index`.
    pub fn is_idle(&self, index: u64) -> bool {
        self.queue.is_empty()
            && !self.open.has_request()
            && self.collected() >= index
            && !matches!(self.base, Base::Missing)
    }

    /// The age of the last snapshot; 0 if it has the last uploaded state. Until one is found, it is the time since
    /// the monotonic time `since_ms`, so that failing inventories raise the alert too.
    pub fn snapshot_age_ms(&self, node: &Node, since_ms: u64) -> u64 {
        let Base::Found(base, _) = &self.base else { return node.now_ms - since_ms };
        if self.uploaded.index > base.at.index { node.unix_ms().abs_diff(base.ms) } else { 0 }
    }

    /// Whether no inventory has shown yet that a snapshot leads to the uploaded entries.
    pub fn is_unchecked(&self) -> bool {
        matches!(self.base, Base::Unknown)
    }

    /// Ends the merged segment. It is dropped if the previous one still waits: its parts are in the archive anyway.
    fn end_merging(&mut self) {
        if let Some((segment, _)) = self.merging.take().filter(|(it, _)| it.is_merged()) {
            self.merged.get_or_insert(segment);
        }
    }
}

impl Backup {
    /// Continues the archive at `end`.
    pub(super) fn resume(&mut self, node: &mut Node, end: Point) {
        tracing::info!(timeline = self.timeline_name(), index = end.index, "continuing the backup");

        self.start_at(node, end, Base::Unknown);
    }

    fn start_at(&mut self, node: &mut Node, end: Point, base: Base) {
        let skipped = u64::from(mutants::is_on(Mutant::BackupSkipsEntry));
        self.read_from(node, end.index + skipped);
        self.release(node, end);
        self.marks.drop_to(end.index);
        self.marks.jumps.begin_after(end.index);

        self.writer = self.writer.wrapping_add(1);
        let pause = Pause::new(
            node.unix_ms(),
            node.now_ms + self.settings.upload_interval_ms.min(TAKEOVER_MS),
        );
        self.stage = Upload::at(end, base, pause);
        let first_ms = self.marks.oldest_ms().unwrap_or(u64::MAX).min(node.unix_ms());
        self.annotate_earlier_jumps(node, first_ms);
        self.annotate_start(node);
        self.annotate_fork(node);
        self.inherit_outage(node);
        propose_nothing(node);
    }

    fn release(&mut self, node: &mut Node, end: Point) {
        let after = LogIndex(end.index.saturating_sub(KEPT_BEFORE_END));
        self.consumer.inspect(|(id, _)| node.release_entries(*id, after));
    }

    fn timeline_name(&self) -> String {
        format!("{:016x}", self.timeline)
    }

    /// Moves newly applied entries into the open segment, and completes it when it is due.
    pub(super) fn collect(&mut self, node: &mut Node) {
        while let (Stage::Uploading(upload), Some((id, _))) = (&mut self.stage, self.consumer)
            && upload.queue.len() < SEALED_MAX
        {
            let collected = upload.collected();
            let mut entries = match node.poll_entries(id) {
                Ok(entries) if !self.marks.jumps.has_lost_after(collected) => entries,
                Ok(_) | Err(Compacted) => return self.record_gap(node),
            };
            entries.retain(|entry| entry.index.0 <= self.index_max());
            self.annotate_jumps(node, collected);
            for entry in &entries {
                if let Stage::Uploading(upload) = &mut self.stage {
                    upload.open.push(entry.index.0, entry.term.0, archived(entry));
                }
                self.annotate_jumps(node, entry.index.0);
            }
            let Stage::Uploading(upload) = &self.stage else { return };
            // Entries that wait behind an upload join one segment, which is sealed when that upload has ended.
            let is_due = entries.is_empty()
                && upload.open.has_request()
                && upload.queue.is_empty()
                && (self.stopping_ms.is_some() || node.now_ms >= upload.next_seal_ms);
            if is_due || upload.open.bytes() >= self.settings.segment_bytes {
                self.seal(node);
            }
            if entries.is_empty() {
                return;
            }
        }
    }

    pub(super) fn record_gap(&mut self, node: &mut Node) {
        self.status.gaps += 1;
        tracing::error!(
            timeline = self.timeline_name(),
            "the backup has a gap: this member's log does not continue its end; a new snapshot follows"
        );
        self.lose_track(node);
    }

    pub(super) fn seal(&mut self, node: &Node) {
        // The last time at which the applied state is known to have been the cluster's.
        let now_ms = self.leadership.unix_ms(node).max(self.marks.written_ms());
        let now_ms = self.marks.jumps.next().map_or(now_ms, |jump| jump.from_ms);
        if matches!(&self.stage, Stage::Uploading(it) if it.open.last_index().is_some()) {
            self.annotate_repeated_times(node);
        }
        let applier = &node.applier;
        let Stage::Uploading(upload) = &mut self.stage else { return };
        let log = fingerprint(node, upload.collected(), self.writer);
        let (from, Some(to)) =
            (upload.sealed_to, upload.open.end(log, self.writer, self.led_term.0))
        else {
            return;
        };
        let mut marks = self.marks.seal(from.index, to.index);
        // Empty entries have no mark.
        if marks.is_empty() && to.index == applier.applied_index() {
            let (revision, checksum) = (applier.mvcc.current_revision(), applier.checksum());
            marks.push(Mark { index: to.index, ms: now_ms, is_late: false, revision, checksum });
        }
        let has_lost_times = self.marks.has_dropped_after(from.index);
        marks.iter_mut().take(1).for_each(|mark| mark.is_late |= has_lost_times);
        // After the last mark come only empty entries, unless the segment ends within a batch.
        let last_mark = marks.last().filter(|_| to.index == applier.applied_index());
        let (first, last) =
            (self.marks.of(from.index + 1), last_mark.or(self.marks.of(to.index)).or(marks.last()));
        upload.revision = marks.last().map_or(upload.revision, |mark| mark.revision);
        let written_ms = last.map_or(now_ms, |mark| mark.ms);
        // With a long interval, the last write may be too old for the store's date to confirm the clock.
        let has_waited = last_mark.is_some() && now_ms.saturating_sub(written_ms) > WAITED_MS;
        let name = SegmentName {
            to,
            from,
            revision: upload.revision,
            first_ms: first.map_or(now_ms, |mark| mark.ms),
            last_ms: if has_waited { now_ms } else { written_ms },
            is_late: has_lost_times || first.map_or(upload.open.has_request(), |mark| mark.is_late),
            retention_s: self.settings.retention_s(),
            writer: self.writer,
            key: self.settings.recipients.id(),
            timeline: self.timeline,
            bytes: 0,
        };
        let body = std::mem::replace(&mut upload.open, std::mem::take(&mut upload.spare));
        let mut segment = body.seal(name, marks, applier.options().lease_ttl_min_s);
        segment.terms = from.is_root().then(|| Arc::new(applier.terms().clone()));
        upload.queue.push_back(Queued::Segment(segment, Some(node.now_ms)));
        let wait_ms = FIRST_IDLE_MS
            .max(self.settings.upload_interval_ms)
            .min(self.settings.idle_interval_ms());
        upload.pause = Pause::new(name.last_ms, node.now_ms + wait_ms);
        upload.sealed_to = to;
        upload.next_seal_ms = node.now_ms + self.settings.upload_interval_ms;
    }

    /// Releases new objects for the upload once the leadership is proven for their time. If no proof can come, they get the
    /// last proven time. Returns whether one still waits.
    pub(super) fn date_objects(&mut self, node: &Node) -> bool {
        let may_wait = node.raft.is_leader() && self.stopping_ms.is_none();
        let (proven_ms, successor_ms) =
            (self.leadership.unix_ms(node), self.leadership.successor_ms(node));
        let mut waits = false;
        if let Stage::Uploading(upload) = &mut self.stage {
            for queued in &mut upload.queue {
                let Queued::Segment(segment, undated) = queued else { continue };
                let Some(ms) = *undated else { continue };
                // A lost majority must not hold up acknowledged writes, unless a late proof would give their times back.
                let is_overdue = node.now_ms
                    >= ms + PROOF_WAIT_MS.min(self.settings.upload_interval_ms / 2)
                    && segment.name.last_ms <= successor_ms;
                if self.leadership.proves(ms) {
                    *undated = None;
                } else if !may_wait || is_overdue || segment.name.last_ms <= proven_ms {
                    segment.end_at(proven_ms, successor_ms);
                    *undated = None;
                }
                waits |= undated.is_some();
            }
        }
        if let Some(Snapshot { writer: Some(writer), name, undated }) = &mut self.snapshot {
            match undated.take_if(|(ms, _)| self.leadership.proves(*ms) || !may_wait) {
                Some((ms, written_ms)) => {
                    if !self.leadership.proves(ms) {
                        // The clock may have jumped since the proven time, so that is no time of this writer.
                        (name.ms, name.writer) =
                            (proven_ms.min(name.ms), mix(name.writer.into(), proven_ms) as u32);
                        writer.name.writer = name.writer;
                    }
                    let ms = name.ms;
                    // Each attempt needs a name of its own.
                    let is_taken = (ms..ms + ATTEMPTS_MAX).contains(&self.snapshot_ms);
                    name.ms = if is_taken { self.snapshot_ms + 1 } else { ms };
                    self.snapshot_ms = name.ms;
                    writer.date(name.ms, written_ms);
                }
                None => waits |= undated.is_some(),
            }
        }
        waits
    }

    /// Chooses the next merged segment, inventory, test write or snapshot step.
    pub(super) fn next_maintenance(&mut self, node: &mut Node) -> Option<Task> {
        if let Stage::Uploading(upload) = &mut self.stage {
            if upload.merging.as_ref().is_some_and(|(_, due_ms)| node.now_ms >= *due_ms) {
                upload.end_merging();
            }
            // After a long pause, a successor may have pruned the parts. The merged segment would then look like a branch.
            let is_confirmed = self.leadership.overdue_ms(node.now_ms) == 0;
            if let Some(segment) = upload.merged.take_if(|_| is_confirmed) {
                return Some(Task::Merge(segment));
            }
        }
        if let Some(task) = self.look_for_copies(node).or_else(|| self.measure_clock(node)) {
            return Some(task);
        }
        if self.snapshot.is_none() {
            if let Some(end) = self.due_listing(node) {
                return Some(Task::Inventory {
                    timeline: self.timeline,
                    end,
                    present: Present {
                        ms: self.leadership.unix_ms(node),
                        index: node.applier.applied_index(),
                        steady_ms: self.leadership.proven_since(self.steady_since_ms),
                        silent_ms: self
                            .leadership
                            .proven_since(self.steady_since_ms.max(self.uploaded_ms)),
                    },
                });
            }
            if self.needs_probe {
                let number = u64::from(self.writer) << 32 | self.status.failures & 0xffff_ffff;
                return Some(Task::Probe { member: node.options.metadata.member_id, number });
            }
            self.begin_snapshot(node);
            self.date_objects(node);
        }
        let writer = self.snapshot.as_mut().filter(|it| it.undated.is_none())?.writer.take()?;
        let ((view, revisions), applier) = (writer.read_view(), &node.applier);
        let reader = applier.mvcc.guarded_reader(applier.store.read_guard(view), revisions);
        Some(Task::Snapshot(writer, Box::new(reader)))
    }

    /// The point to check, if an inventory is due.
    fn due_listing(&mut self, node: &Node) -> Option<Point> {
        let (end, is_stuck) = match &self.stage {
            // The entries before the last snapshot say nothing about what can be restored after it.
            Stage::Uploading(upload) if upload.uploaded.index < upload.cut.index => {
                (upload.uploaded, self.entries.is_refused())
            }
            Stage::Uploading(upload) => {
                let is_due = upload.inventory.is_none_or(|(ended_ms, pause_ms, checked)| {
                    let is_idle = checked == upload.uploaded && !self.entries.is_refused();
                    node.now_ms
                        >= ended_ms + pause_ms * if is_idle { IDLE_LISTING_FACTOR } else { 1 }
                });
                return is_due.then_some(upload.uploaded);
            }
            Stage::NeedsSnapshot => (Point::root(0, 0), self.needs_probe),
            _ => return None,
        };
        // The store may be full, and take nothing until it is pruned.
        (is_stuck && node.now_ms >= self.prune_ms).then(|| {
            self.prune_ms = node.now_ms + self.settings.inventory_interval_ms();
            end
        })
    }

    fn is_snapshot_due(&self, node: &Node, upload: &Upload) -> bool {
        match &upload.base {
            Base::Unknown => false,
            Base::Missing => true,
            Base::Found(base, bytes) => {
                // A time in the future is that of a wrong clock.
                let age_ms = self
                    .leadership
                    .unix_ms(node)
                    .saturating_sub(base.ms)
                    .max(base.ms.saturating_sub(node.unix_ms()));
                let is_old = age_ms >= self.settings.snapshot_interval_ms();
                let since_base = base.at.index..node.applier.applied_index();
                let distrusted_to = self.distrusted_to.max(node.applier.alarms.differed_until());
                distrusted_to.is_some_and(|index| since_base.contains(&index))
                    || (is_old && upload.uploaded.index > base.at.index)
                    || *bytes > (REPLAY_FACTOR * base.bytes).max(REPLAY_BYTES_MIN)
                    // The newest state must not depend on a key that was replaced.
                    || base.key != self.settings.recipients.id()
                    || upload.has_other_key
            }
        }
    }

    /// Begins a snapshot if one is due, and a segment can end at the applied index.
    fn begin_snapshot(&mut self, node: &mut Node) {
        let index = node.applier.applied_index();
        if self.handover.is_some()
            || node.background.is_damaged()
            || node.applier.store.has_uncommitted()
        {
            return;
        }
        match &self.stage {
            Stage::NeedsSnapshot => {
                let log = fingerprint(node, index, self.writer);
                self.start_at(node, Point::root(index, log).of_writer(self.writer), Base::Missing);
            }
            Stage::Uploading(upload)
                if self.is_snapshot_due(node, upload)
                    && upload.queue.len() < SEALED_MAX
                    && upload.collected() == index
                    && !upload.has_queued_outage()
                    && self.marks.jumps.next().is_none() =>
            {
                self.seal(node)
            }
            _ => return,
        }
        let Stage::Uploading(upload) = &mut self.stage else { return };
        upload.cut = upload.sealed_to;
        let begun = node.applier.parent_timeline().map_err(Into::into).and_then(|parent| {
            let name = SnapshotName {
                at: upload.cut,
                revision: node.applier.mvcc.current_revision(),
                ms: self.commits.oldest().map_or(node.unix_ms(), |it| it.ms),
                cluster: node.options.metadata.cluster_id,
                parent,
                retention_s: self.settings.retention_s(),
                writer: self.writer,
                key: self.settings.recipients.id(),
                timeline: self.timeline,
                bytes: 0,
            };
            SnapshotWriter::begin(&mut node.applier, name)
        });
        match begun {
            Ok(it) => {
                let undated = Some((node.now_ms, self.marks.written_ms()));
                self.snapshot =
                    Some(Snapshot { name: it.name, writer: Some(Box::new(it)), undated });
            }
            Err(error) => node.report_damage(error.into_corruption()),
        }
    }

    pub(super) fn handle_upload(&mut self, node: &mut Node, report: TaskResult) {
        match report {
            TaskResult::Uploaded(segment, bytes) => {
                self.uploaded(node, segment, bytes);
                self.annotate_last_upload(node);
            }
            TaskResult::Annotated(done) => {
                self.uploaded_ms = node.now_ms;
                if done.event == Event::Idle || done.event == Event::Start {
                    self.note_upload(sample(node, &done, done.writer, done.until_ms), false);
                }
                if let Stage::Uploading(upload) = &mut self.stage {
                    upload
                        .queue
                        .pop_front_if(|it| matches!(it, Queued::Annotation(it) if *it == done));
                }
            }
            TaskResult::Merged(bytes) => self.status.uploaded_bytes += bytes,
            // The snapshot is gone if its store was replaced.
            TaskResult::SnapshotContinues(writer) => {
                if let Some(snapshot) =
                    self.snapshot.as_mut().filter(|it| it.name.at == writer.name.at)
                {
                    snapshot.writer = Some(writer);
                }
            }
            TaskResult::SnapshotDone(name) => {
                self.uploaded_ms = node.now_ms;
                self.snapshot_done(name);
                self.annotate_last_upload(node);
            }
            TaskResult::SnapshotUnreadable(corruption) => {
                self.snapshot.take().inspect(|_| node.report_damage(corruption));
            }
            TaskResult::Date(date_ms) => self.date_found(date_ms),
            TaskResult::Others(end, others) => self.others_found(node, end, others),
            TaskResult::Inventory(inventory) => self.inventory_taken(node, inventory),
            TaskResult::Probed | TaskResult::OtherDirectory | TaskResult::Tail(_) => {}
        }
        if let Stage::Uploading(upload) = &self.stage
            && let Base::Found(base, _) = &upload.base
        {
            self.broken_since_ms = None;
            self.status.restorable_index = upload.uploaded.index.max(base.at.index);
        }
    }

    fn uploaded(&mut self, node: &mut Node, segment: Segment, bytes: u64) {
        self.uploaded_ms = node.now_ms;
        self.status.uploaded_bytes += bytes;
        let SegmentName { writer, last_ms, .. } = segment.name;
        self.note_upload(sample(node, &segment.name, writer, last_ms), true);
        let Stage::Uploading(upload) = &mut self.stage else { return };
        // The job may be from before a gap or a leader change.
        let is_done =
            |it: &mut Queued| matches!(it, Queued::Segment(it, _) if it.name == segment.name);
        if upload.queue.pop_front_if(is_done).is_none() {
            return;
        }
        let SegmentName { from, to, .. } = segment.name;
        (upload.uploaded, upload.encoded) = (to, Arc::default());
        if let Base::Found(_, after) = &mut upload.base {
            *after += bytes;
        }
        // A segment whose times are in doubt keeps its own name, and the annotation before it.
        let is_small =
            segment.bytes() < self.settings.segment_bytes / SMALL_SHARE && !segment.name.is_late;
        let is_complete = |(it, _): &(Segment, u64)| {
            it.bytes() >= self.settings.segment_bytes / 2 || it.name.writer != segment.name.writer
        };
        if !is_small || from == upload.cut || upload.merging.as_ref().is_some_and(is_complete) {
            upload.end_merging();
        }
        match &mut upload.merging {
            Some((merging, _)) => merging.append(segment),
            None if is_small => {
                upload.merging = Some((segment, node.now_ms + self.settings.merge_interval_ms));
            }
            None => upload.spare = segment.into_body(),
        }
        self.marks.drop_to(to.index);
        self.marks.jumps.drop_before(to.index);
        self.release(node, to);
    }

    fn snapshot_done(&mut self, name: SnapshotName) {
        self.snapshot = None;
        self.status.snapshots += 1;
        self.status.uploaded_bytes += name.bytes;
        tracing::info!(object = %name, bytes = name.bytes, "uploaded a snapshot to the backup");
        if let Stage::Uploading(upload) = &mut self.stage {
            // A snapshot from an earlier run may be a base too. The inventory finds that out.
            upload.base = if upload.cut == name.at { Base::Found(name, 0) } else { Base::Unknown };
            (upload.inventory, upload.has_other_key) = (None, false);
        }
    }

    fn inventory_taken(&mut self, node: &mut Node, inventory: Inventory) {
        let Inventory { end, base, oldest_ms, objects, pruned, .. } = inventory;
        self.lacks_recipients = inventory.lacks_recipients;
        if self.lacks_recipients {
            // The next listing reports it.
            return self.follow(node);
        }
        match pruned {
            Ok(0) => {}
            Ok(objects) => tracing::debug!(objects, "pruned the backup"),
            Err(error) => {
                self.status.failures += 1;
                tracing::warn!(%error, "the backup cannot delete old objects; the archive keeps growing");
            }
        }
        if let Err(error) = inventory.tombstones {
            self.status.failures += 1;
            tracing::warn!(%error, "the backup cannot write the tombstones that record its pruning");
        }
        self.keep_measurement(node, inventory.measured.contains(&self.writer));
        let timeline = self.timeline_name();
        let Stage::Uploading(upload) = &mut self.stage else { return };
        // The inventory may be from before a gap or a leader change.
        if end.index < upload.cut.index {
            return;
        }
        let pause_ms =
            self.settings.inventory_interval_ms().max(objects as u64 * LISTING_MS_PER_OBJECT);
        upload.inventory =
            Some((node.now_ms, if inventory.has_more { MORE_PRUNING_MS } else { pause_ms }, end));
        (self.status.oldest_ms, upload.has_other_key) = (oldest_ms, inventory.has_other_key);
        if base.is_none() && !inventory.is_partial && matches!(upload.base, Base::Found(..)) {
            self.status.gaps += 1;
            tracing::error!(timeline, "objects of the backup are missing; a new snapshot follows");
        }
        upload.base = base.map_or(Base::Missing, |(base, bytes)| Base::Found(base, bytes));
        if base.is_none() {
            self.broken_since_ms.get_or_insert(node.unix_ms());
        }
    }
}
