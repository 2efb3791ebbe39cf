//! The leader records starts, idle periods, shutdowns, clock jumps and forks as annotations.

use super::upload::Queued;
use super::{Backup, Stage};
use crate::archive::{Annotation, Event};
use crate::node::Node;

/// The first annotation after a write follows this soon, because a restore to a recent time waits for it.
pub(super) const FIRST_IDLE_MS: u64 = 5_000;
/// A new leader shows this soon that the cluster still runs.
pub(super) const TAKEOVER_MS: u64 = 1_000;
/// A leader that stops trusts its last confirmation for this long. Its peers may stop too, and give no further one.
const STOP_TRUST_MS: u64 = 1_200;
/// It waits this long for the upload of its last annotation.
const STOP_UPLOAD_MS: u64 = 2_000;

/// The time since the last segment or jump.
pub(super) struct Pause {
    /// Its beginning and the end of its last annotation, as Unix times.
    since_ms: u64,
    annotated_ms: u64,
    /// The monotonic time of the next annotation.
    due_ms: u64,
    pub is_stopped: bool,
}

impl Pause {
    pub fn new(since_ms: u64, due_ms: u64) -> Pause {
        Pause { since_ms, annotated_ms: since_ms, due_ms, is_stopped: false }
    }
}

impl Backup {
    /// Ends the open segment at each jump of the clock after the entry at `index`, which is its last one.
    pub(super) fn annotate_jumps(&mut self, node: &Node, index: u64) {
        while let Some(jump) = self.marks.jumps.next().filter(|jump| jump.index <= index) {
            self.seal(node);
            let Stage::Uploading(upload) = &mut self.stage else { return };
            // Unless a measurement has shown an error, the store's clock may have jumped back too.
            let is_wrong = std::mem::take(&mut upload.clock).is_wrong();
            if (jump.to_ms < jump.from_ms && !is_wrong)
                || (jump.to_ms != jump.from_ms && jump.is_dated_back())
            {
                upload.repeats_from_ms =
                    Some(jump.to_ms.min(upload.repeats_from_ms.unwrap_or(u64::MAX)));
            }
            let before = std::mem::replace(&mut upload.pause, Pause::new(jump.to_ms, node.now_ms));
            self.annotate(
                (before.since_ms.min(jump.from_ms), jump.from_ms),
                Event::Jump(jump.to_ms),
            );
            self.marks.jumps.pass();
            self.writer = self.writer.wrapping_add(1);
            self.annotate_outage(node);
        }
    }

    /// Records the times that the clock has shown or skipped, for uploads that go on at the Unix time `first_ms`.
    pub(super) fn annotate_earlier_jumps(&mut self, node: &Node, first_ms: u64) {
        for status in node.known_statuses() {
            self.marks.jumps.extend_back(&status.repeated_times);
        }
        let (_, ms) = self.last_reading(node);
        for event in self.marks.jumps.summary(first_ms) {
            // Nothing would show the loss of this annotation, so it has two objects.
            self.annotate((ms.saturating_sub(1), ms), event);
            self.annotate((ms, ms), event);
        }
    }

    /// The annotation of a jump covers only the time in which this member has led, so this adds the rest. It waits for an
    /// object with a later time, so that the jump of a deposed leader costs its successor no time.
    pub(super) fn annotate_repeated_times(&mut self, node: &Node) {
        if let Stage::Uploading(upload) = &mut self.stage
            && let Some(first_ms) = upload.repeats_from_ms.take()
        {
            self.annotate_earlier_jumps(node, first_ms);
        }
    }

    /// The last monotonic time and Unix time of the current writer. Its clock ends at the next jump.
    pub(super) fn last_reading(&self, node: &Node) -> (u64, u64) {
        let jump = self.marks.jumps.next();
        jump.map_or((node.now_ms, node.unix_ms()), |it| (it.monotonic_ms, it.from_ms))
    }

    fn annotate_now(&mut self, node: &Node, event: Event) {
        let (_, ms) = self.last_reading(node);
        self.annotate((ms, ms), event);
    }

    /// Records that the uploaded state is still current, if that is due.
    pub(super) fn annotate_pause(&mut self, node: &Node) {
        let index = node.applier.applied_index().min(self.index_max());
        let Stage::Uploading(upload) = &mut self.stage else { return };
        let is_due = match self.stopping_ms {
            Some(_) => !upload.pause.is_stopped,
            None => node.now_ms >= upload.pause.due_ms,
        };
        if !is_due || !upload.is_idle(index) || self.marks.jumps.next().is_some() {
            return;
        }
        // Each leader needs a point of its own, which orders their clocks, even if its proposal has failed.
        if upload.uploaded.index < index {
            return self.seal(node);
        }
        let (proven_ms, pause) = (self.leadership.unix_ms(node), &mut upload.pause);
        let (since_ms, has_advanced) = (pause.since_ms, proven_ms > pause.annotated_ms);
        if has_advanced {
            (pause.annotated_ms, pause.due_ms) =
                (proven_ms, node.now_ms + self.settings.idle_interval_ms());
        }
        pause.is_stopped = self.stopping_ms.is_some();
        let stale_for_ms = self.stale_since_ms.map_or(0, |ms| node.now_ms - ms);
        let current_ms = node.unix_ms().saturating_sub(stale_for_ms).max(pause.annotated_ms);
        let end_ms = self.handover.map_or(node.unix_ms(), |it| it.unix_ms).min(current_ms);
        let unproven = (pause.annotated_ms, end_ms.min(proven_ms + STOP_TRUST_MS));
        // A write from long after the proof must not extend the range.
        let is_trusted = unproven.0 <= self.leadership.successor_ms(node);
        if pause.is_stopped && is_trusted && unproven.0 <= unproven.1 {
            self.annotate(unproven, Event::Stop);
        }
        if has_advanced {
            self.annotate_repeated_times(node);
            self.annotate((since_ms, proven_ms), Event::Idle);
        }
        // Without a majority these times are old, so the dates of their objects cannot confirm the clock.
        if (has_advanced || self.stopping_ms.is_some())
            && (node.raft.leader().is_none() || node.raft.is_leader())
            && proven_ms + STOP_TRUST_MS < node.unix_ms()
        {
            self.annotate_start(node);
        }
    }

    pub(super) fn annotate_start(&mut self, node: &Node) {
        // Otherwise the present belongs to a later writer.
        if self.marks.jumps.next().is_none() {
            self.annotate_now(node, Event::Start);
        }
    }

    /// A deposed leader has no later object whose date would confirm its clock, so it records its time once more.
    pub(super) fn annotate_last_upload(&mut self, node: &Node) {
        if !node.raft.is_leader()
            && matches!(&self.stage, Stage::Uploading(it) if it.queue.is_empty())
        {
            self.annotate_start(node);
        }
    }

    /// Records that this member has another history. Its first snapshot would otherwise look like one after a gap.
    pub(super) fn annotate_fork(&mut self, node: &Node) {
        if let (Stage::Uploading(upload), Some(at)) = (&mut self.stage, self.contradicted.take()) {
            let (writer, ms, timeline) = (self.writer, node.unix_ms(), self.timeline);
            let fork =
                Annotation { at, writer, since_ms: ms, until_ms: ms, event: Event::Fork, timeline };
            upload.queue.push_back(Queued::Annotation(fork));
        }
    }

    /// Whether a stopping member need not wait for its last annotation, the measurement of its clock, or its last look for a copy.
    pub(super) fn is_stop_annotated(&self, node: &Node) -> bool {
        self.stopping_ms.is_none_or(|ms| node.now_ms >= ms.max(self.uploaded_ms) + STOP_UPLOAD_MS)
            || matches!(&self.stage, Stage::Uploading(it)
                if it.pause.is_stopped && it.queue.is_empty() && !it.clock.awaits_first()
                    && it.copies.may_stop(it.uploaded, node))
    }

    pub(super) fn annotate(&mut self, (since_ms, until_ms): (u64, u64), event: Event) {
        let Stage::Uploading(upload) = &mut self.stage else { return };
        upload.queue.push_back(Queued::Annotation(Annotation {
            at: upload.sealed_to,
            writer: self.writer,
            since_ms,
            until_ms,
            event,
            timeline: self.timeline,
        }));
    }
}
