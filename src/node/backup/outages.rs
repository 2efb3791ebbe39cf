//! The leader records the times in which the cluster was without a majority, or paused.
//!
//! Pruning takes the time from the first to the last object of a writer for running time. Without this record, a long
//! outage would make the whole history before it expire. Each writer has its own clock, so each writer whose uploads
//! overlap an outage gets its own annotation.

use std::collections::BTreeMap;

use super::upload::{Queued, Upload};
use super::{Backup, Stage};
use crate::archive::{Annotation, Event, SegmentName};
use crate::node::Node;

/// A shorter time is never an outage, however short the retention is.
const OUTAGE_MIN_MS: u64 = 5_000;

impl Upload {
    /// Whether an outage waits for its upload. A snapshot must not overtake it.
    pub fn has_queued_outage(&self) -> bool {
        self.queue
            .iter()
            .any(|it| matches!(it, Queued::Annotation(it) if it.event == Event::Outage))
    }

    /// The segments that wait for their proof, each with its position in the queue and the monotonic time of its end.
    /// Only these can have times after an outage that is not annotated yet.
    fn undated(&self) -> impl Iterator<Item = (usize, SegmentName, u64)> {
        self.queue.iter().enumerate().filter_map(|(position, it)| match it {
            Queued::Segment(segment, Some(ms)) => Some((position, segment.name, *ms)),
            _ => None,
        })
    }
}

impl Backup {
    fn is_outage(&self, length_ms: u64) -> bool {
        length_ms > self.settings.idle_interval_ms().max(OUTAGE_MIN_MS)
    }

    /// Looks for a long gap before the last proof of the leadership. Call it before an object gets the time of that proof.
    pub(super) fn observe_outage(&mut self, node: &Node) {
        let (length_ms, end_ms) = self.leadership.take_gap_ms();
        if self.is_outage(length_ms) {
            let start_ms = self.outage.as_ref().map_or(end_ms - length_ms, |it| it.start);
            (self.outage, self.steady_since_ms) = (Some(start_ms..end_ms), node.now_ms);
            // Its time would be after the outage, and its upload could overtake the annotation.
            self.snapshot.take_if(|it| it.is_undated());
            // The clock may have jumped between a write after the outage and this proof.
            if let Stage::Uploading(upload) = &self.stage {
                let earlier = upload.undated().filter(|(_, name, _)| name.writer != self.writer);
                let readings = earlier.map(|(_, name, ms)| (name.writer, (ms, name.last_ms)));
                for (writer, reading) in BTreeMap::from_iter(readings) {
                    self.queue_outage(writer, reading);
                }
            }
            self.annotate_outage(node);
        }
    }

    /// A new writer also uploads the writes of its predecessor, with their times. They may be from before an outage.
    pub(super) fn inherit_outage(&mut self, node: &Node) {
        let (monotonic_ms, unix_ms) = self.last_reading(node);
        let age_ms = self.marks.of(0).map_or(0, |it| unix_ms.saturating_sub(it.ms));
        let start_ms = monotonic_ms.saturating_sub(age_ms);
        self.outage = self.is_outage(node.now_ms - start_ms).then_some(start_ms..node.now_ms);
        self.annotate_outage(node);
    }

    /// Annotates the last outage for the current writer, and keeps it for the writers after any pending jump.
    pub(super) fn annotate_outage(&mut self, node: &Node) {
        self.queue_outage(self.writer, self.last_reading(node));
        let jump = self.marks.jumps.next();
        self.outage.take_if(|outage| jump.is_none_or(|it| it.monotonic_ms >= outage.end));
    }

    /// Annotates the part of the outage before a reading of the monotonic clock and of the clock of `writer`.
    fn queue_outage(&mut self, writer: u32, (monotonic_ms, unix_ms): (u64, u64)) {
        let outage = self.outage.as_ref().filter(|it| it.start < monotonic_ms);
        let (Stage::Uploading(upload), Some(outage)) = (&mut self.stage, outage) else { return };
        let [since_ms, until_ms] = [outage.start, outage.end]
            .map(|ms| unix_ms.saturating_sub(monotonic_ms.saturating_sub(ms)));
        let next = upload.undated().find(|(_, name, _)| name.writer == writer);
        let (position, at) = next
            .map_or((upload.queue.len(), upload.sealed_to), |(position, name, _)| {
                (position, name.from)
            });
        let (event, timeline) = (Event::Outage, self.timeline);
        let annotation = Annotation { at, writer, since_ms, until_ms, event, timeline };
        upload.queue.insert(position, Queued::Annotation(annotation));
    }
}
