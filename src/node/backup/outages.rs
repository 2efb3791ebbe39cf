//! The leader records the times in which the cluster was without a majority, or paused.
//!
//! Pruning takes the time from the first to the last object of a writer for running time. Without this record, a long
//! outage would make the whole history before it expire.

use super::upload::{Queued, Upload};
use super::{Backup, Stage};
use crate::archive::{Annotation, Event};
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
}

impl Backup {
    fn is_outage(&self, length_ms: u64) -> bool {
        length_ms > self.settings.idle_interval_ms().max(OUTAGE_MIN_MS)
    }

    /// Looks for a long gap before the last proof of the leadership. Call it before an object gets the time of that proof.
    pub(super) fn observe_outage(&mut self, node: &Node) {
        let (length_ms, end_ms) = self.leadership.take_gap_ms();
        if self.is_outage(length_ms) {
            let earlier_ms =
                self.outage.map_or(0, |(length_ms, ms)| length_ms + end_ms.saturating_sub(ms));
            (self.outage, self.steady_since_ms) =
                (Some((length_ms.max(earlier_ms), end_ms)), node.now_ms);
        }
        self.annotate_outage(node);
    }

    /// A new writer also uploads the writes of its predecessor, with their times. They may be from before an outage.
    pub(super) fn inherit_outage(&mut self, node: &Node) {
        let length_ms = self.marks.oldest_ms().map_or(0, |ms| node.unix_ms().saturating_sub(ms));
        self.outage = self.is_outage(length_ms).then_some((length_ms, node.now_ms));
        self.annotate_outage(node);
    }

    fn annotate_outage(&mut self, node: &Node) {
        let Stage::Uploading(upload) = &mut self.stage else { return };
        // Until a jump of the clock is annotated, the present belongs to a later writer.
        let Some((length_ms, end_ms)) = self.outage.take_if(|_| self.marks.jumps.next().is_none())
        else {
            return;
        };
        // Only the segments that wait for their proof have times after the outage.
        let next = upload.queue.iter().enumerate().find_map(|(position, it)| match it {
            Queued::Segment(segment, Some(_)) => Some((position, segment.name.from)),
            _ => None,
        });
        let (position, at) = next.unwrap_or((upload.queue.len(), upload.sealed_to));
        let until_ms = node.unix_ms().saturating_sub(node.now_ms - end_ms);
        let (since_ms, writer, timeline) =
            (until_ms.saturating_sub(length_ms), self.writer, self.timeline);
        let outage = Annotation { at, writer, since_ms, until_ms, event: Event::Outage, timeline };
        upload.queue.insert(position, Queued::Annotation(outage));
    }
}
