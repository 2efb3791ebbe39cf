//! What the leader uploads: segments of entries, merged segments, and snapshots.

use std::collections::VecDeque;

use bytes::Bytes;

use super::{Backup, KEPT_BEFORE_END, Stage};
use crate::archive::{
    Body, Inventory, Mark, Point, Segment, SegmentName, SnapshotName, SnapshotWriter, Task,
    TaskResult,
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
const LISTING_MS_PER_OBJECT: u64 = 50;
/// An archive that does not grow gets an inventory this many times less often.
const IDLE_LISTING_FACTOR: u64 = 6;
/// Attempts of a snapshot with the same time get this many names, each a millisecond later.
const ATTEMPTS_MAX: u64 = 100;

/// One gapless run of uploads.
pub(super) struct Upload {
    /// The end of the last segment that the store has confirmed, and of the last one that is complete.
    pub uploaded: Point,
    sealed_to: Point,
    /// The revision at the last time mark in a complete segment.
    revision: i64,
    open: Body,
    /// The next open segment, with the buffer of the last large one.
    spare: Body,
    /// Complete segments. Those with a monotonic time wait until the leadership is proven for it.
    sealed: VecDeque<(Segment, Option<u64>)>,
    next_seal_ms: u64,
    /// The small segments that were uploaded last, joined, and the time at which they are uploaded as one.
    merging: Option<(Segment, u64)>,
    merged: Option<Segment>,
    /// The point of the last snapshot that was begun. A merged segment must not pass over it.
    cut: Point,
    base: Base,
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
}

/// The data that the archive keeps of an entry. A restore has other members, so it needs no membership change.
pub(super) fn archived(entry: &Entry) -> Bytes {
    if entry.kind == EntryKind::Normal { entry.data.clone() } else { Bytes::new() }
}

impl Upload {
    fn at(end: Point, base: Base) -> Stage {
        Stage::Uploading(Box::new(Upload {
            uploaded: end,
            sealed_to: end,
            revision: 0,
            open: Body::default(),
            spare: Body::default(),
            sealed: VecDeque::new(),
            next_seal_ms: 0,
            merging: None,
            merged: None,
            cut: end,
            base,
            inventory: None,
        }))
    }

    pub fn next_segment(&self) -> Option<Segment> {
        self.sealed.front().filter(|(_, waits)| waits.is_none()).map(|(it, _)| it.clone())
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
        self.marks.drop_to(end.index);
        self.start_at(node, end, Base::Unknown);
    }

    fn start_at(&mut self, node: &mut Node, end: Point, base: Base) {
        let skipped = u64::from(mutants::is_on(Mutant::BackupSkipsEntry));
        self.read_from(node, end.index + skipped);
        self.release(node, end);
        self.stage = Upload::at(end, base);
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
            && upload.sealed.len() < SEALED_MAX
        {
            let entries = match node.poll_entries(id) {
                Ok(entries) => entries,
                Err(Compacted) => return self.record_gap(node),
            };
            for entry in &entries {
                upload.open.push(entry.index.0, entry.term.0, archived(entry));
            }
            // Entries that wait behind an upload join one segment, which is sealed when that upload has ended.
            let is_due = entries.is_empty()
                && upload.open.has_request()
                && upload.sealed.is_empty()
                && (self.is_stopping || node.now_ms >= upload.next_seal_ms);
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

    fn seal(&mut self, node: &Node) {
        // The last time at which the applied state is known to have been the cluster's.
        let now_ms = self.leadership.unix_ms(node).max(self.marks.written_ms());
        let applier = &node.applier;
        let Stage::Uploading(upload) = &mut self.stage else { return };
        let (from, Some(to)) = (upload.sealed_to, upload.open.end()) else { return };
        let mut marks = self.marks.seal(from.index, to.index);
        // Empty entries have no mark.
        if marks.is_empty() && to.index == applier.applied_index() {
            let (revision, checksum) = (applier.mvcc.current_revision(), applier.checksum());
            marks.push(Mark { index: to.index, ms: now_ms, is_late: false, revision, checksum });
        }
        // After the last mark come only empty entries, unless the segment ends within a batch.
        let last_mark = marks.last().filter(|_| to.index == applier.applied_index());
        let (first, last) = (self.marks.of(from.index + 1), last_mark.or(self.marks.of(to.index)));
        upload.revision = marks.last().map_or(upload.revision, |mark| mark.revision);
        let name = SegmentName {
            to,
            from,
            revision: upload.revision,
            first_ms: first.map_or(now_ms, |mark| mark.ms),
            last_ms: last.map_or(now_ms, |mark| mark.ms),
            is_late: first.is_some_and(|mark| mark.is_late),
            retention_s: self.settings.retention_s(),
            writer: self.writer,
            key: self.settings.recipients.id(),
            timeline: self.timeline,
            bytes: 0,
        };
        let body = std::mem::replace(&mut upload.open, std::mem::take(&mut upload.spare));
        let segment = body.seal(name, marks, applier.options().lease_ttl_min_s);
        upload.sealed.push_back((segment, Some(node.now_ms)));
        upload.sealed_to = to;
        upload.next_seal_ms = node.now_ms + self.settings.upload_interval_ms;
    }

    /// Releases new objects for the upload once the leadership is proven for their time. If no proof can come, they get the
    /// last proven time. Returns whether one still waits.
    pub(super) fn date_objects(&mut self, node: &Node) -> bool {
        let may_wait = node.raft.is_leader() && !self.is_stopping;
        let (proven_ms, successor_ms) =
            (self.leadership.unix_ms(node), self.leadership.successor_ms(node));
        let mut waits = false;
        if let Stage::Uploading(upload) = &mut self.stage {
            for (segment, undated) in &mut upload.sealed {
                let Some(ms) = *undated else { continue };
                // A lost majority must not hold up acknowledged writes, unless a late proof would give their times back.
                let is_overdue = node.now_ms >= ms + self.settings.upload_interval_ms / 2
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
                    let ms = if self.leadership.proves(ms) { name.ms } else { proven_ms };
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
            if let Some(segment) = upload.merged.take() {
                return Some(Task::Merge(segment));
            }
        }
        if self.snapshot.is_none() {
            if let Some(end) = self.due_listing(node) {
                return Some(Task::Inventory {
                    timeline: self.timeline,
                    end,
                    now_ms: self.leadership.unix_ms(node),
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
        let upload = match &mut self.stage {
            Stage::Uploading(upload) => upload,
            Stage::NeedsSnapshot { prune_ms } if self.needs_probe && node.now_ms >= *prune_ms => {
                *prune_ms = node.now_ms + self.settings.inventory_interval_ms();
                return Some(Point::root(0, 0));
            }
            _ => return None,
        };
        let is_due = upload.inventory.is_none_or(|(ended_ms, pause_ms, checked)| {
            let factor = if checked == upload.uploaded { IDLE_LISTING_FACTOR } else { 1 };
            node.now_ms >= ended_ms + pause_ms * factor
        });
        // The entries before the last snapshot say nothing about what can be restored after it.
        (is_due && upload.uploaded.index >= upload.cut.index).then_some(upload.uploaded)
    }

    fn is_snapshot_due(&self, node: &Node, upload: &Upload) -> bool {
        match &upload.base {
            Base::Unknown => false,
            Base::Missing => true,
            Base::Found(base, bytes) => {
                let is_old = self.leadership.unix_ms(node).saturating_sub(base.ms)
                    >= self.settings.snapshot_interval_ms();
                let since_base = base.at.index..node.applier.applied_index();
                let distrusted_to = self.distrusted_to.max(node.applier.alarms.differed_until());
                distrusted_to.is_some_and(|index| since_base.contains(&index))
                    || (is_old && upload.uploaded.index > base.at.index)
                    || *bytes > (REPLAY_FACTOR * base.bytes).max(REPLAY_BYTES_MIN)
                    // The newest state must not depend on a key that was replaced.
                    || base.key != self.settings.recipients.id()
            }
        }
    }

    /// Begins a snapshot if one is due, and a segment can end at the applied index.
    fn begin_snapshot(&mut self, node: &mut Node) {
        let (index, term) = (node.applier.applied_index(), node.applier.applied_term());
        if node.background.is_damaged() || node.applier.store.has_uncommitted() {
            return;
        }
        match &self.stage {
            Stage::NeedsSnapshot { .. } => {
                self.marks.drop_to(index);
                self.start_at(node, Point::root(index, term), Base::Missing);
            }
            Stage::Uploading(upload)
                if self.is_snapshot_due(node, upload)
                    && upload.sealed.len() < SEALED_MAX
                    && upload.open.end().unwrap_or(upload.sealed_to).index == index =>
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
                ms: node.unix_ms(),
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
            TaskResult::Uploaded(segment, bytes) => self.uploaded(node, segment, bytes),
            TaskResult::Merged(bytes) => self.status.uploaded_bytes += bytes,
            // The snapshot is gone if its store was replaced.
            TaskResult::SnapshotContinues(writer) => {
                if let Some(snapshot) =
                    self.snapshot.as_mut().filter(|it| it.name.at == writer.name.at)
                {
                    snapshot.writer = Some(writer);
                }
            }
            TaskResult::SnapshotDone(name) => self.snapshot_done(name),
            TaskResult::SnapshotUnreadable(corruption) => {
                self.snapshot.take().inspect(|_| node.report_damage(corruption));
            }
            TaskResult::Inventory(inventory) => self.inventory_taken(node, inventory),
            TaskResult::Probed | TaskResult::Tail(_) => {}
        }
        if let Stage::Uploading(upload) = &self.stage
            && let Base::Found(base, _) = &upload.base
        {
            self.broken_since_ms = None;
            self.status.restorable_index = upload.uploaded.index.max(base.at.index);
        }
    }

    fn uploaded(&mut self, node: &mut Node, segment: Segment, bytes: u64) {
        self.status.uploaded_bytes += bytes;
        let Stage::Uploading(upload) = &mut self.stage else { return };
        // The job may be from before a gap or a leader change.
        if upload.sealed.pop_front_if(|(first, _)| first.name == segment.name).is_none() {
            return;
        }
        let SegmentName { from, to, .. } = segment.name;
        upload.uploaded = to;
        if let Base::Found(_, after) = &mut upload.base {
            *after += bytes;
        }
        let is_small = segment.bytes() < self.settings.segment_bytes / SMALL_SHARE;
        let is_full = |(it, _): &(Segment, u64)| it.bytes() >= self.settings.segment_bytes / 2;
        if !is_small || from == upload.cut || upload.merging.as_ref().is_some_and(is_full) {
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
            upload.inventory = None;
        }
    }

    fn inventory_taken(
        &mut self,
        node: &Node,
        Inventory { end, base, oldest_ms, objects, pruned }: Inventory,
    ) {
        match pruned {
            Ok(0) => {}
            Ok(objects) => tracing::debug!(objects, "pruned the backup"),
            Err(error) => {
                self.status.failures += 1;
                tracing::warn!(%error, "the backup cannot delete old objects; the archive keeps growing");
            }
        }
        let timeline = self.timeline_name();
        let Stage::Uploading(upload) = &mut self.stage else { return };
        // The inventory may be from before a gap or a leader change.
        if end.index < upload.cut.index {
            return;
        }
        let pause_ms =
            self.settings.inventory_interval_ms().max(objects as u64 * LISTING_MS_PER_OBJECT);
        upload.inventory = Some((node.now_ms, pause_ms, end));
        self.status.oldest_ms = oldest_ms;
        if base.is_none() && matches!(upload.base, Base::Found(..)) {
            self.status.gaps += 1;
            tracing::error!(timeline, "objects of the backup are missing; a new snapshot follows");
        }
        upload.base = base.map_or(Base::Missing, |(base, bytes)| Base::Found(base, bytes));
        if base.is_none() {
            self.broken_since_ms.get_or_insert(node.unix_ms());
        }
    }
}
