//! An idle leader makes sure that a copy of its data directory does not pass for its successor.
//!
//! The copy has all of its entries, so their logs differ only once this leader appends another one. It does that when it
//! finds later entries in the archive, for which it looks regularly and when it stops. A restore then sees a fork in the
//! entries, and needs no clock for that.

use std::collections::BTreeSet;

use super::upload::LISTING_MS_PER_OBJECT;
use super::{Backup, Stage, propose_nothing};
use crate::archive::{Others, Point, Task};
use crate::node::Node;

#[derive(Default)]
pub(super) struct Copies {
    /// The end of the uploads, and the monotonic time of the next listing if it stays the same.
    due: Option<(Point, u64)>,
    /// The writers that were ahead when this leader last proposed an entry because of them.
    known: BTreeSet<u32>,
    /// The index of that entry.
    proposed: u64,
    last_look: LastLook,
}

/// The listing of a leader that stops.
#[derive(Default, PartialEq, Eq)]
enum LastLook {
    #[default]
    NotBegun,
    Begun,
    Ended,
}

impl Copies {
    /// Whether a stopping member whose uploads end at `uploaded` has done all that it can.
    pub fn may_stop(&self, uploaded: Point, node: &Node) -> bool {
        !node.raft.is_leader()
            || (self.last_look == LastLook::Ended && uploaded.index >= self.proposed)
    }
}

impl Backup {
    pub(super) fn look_for_copies(&mut self, node: &Node) -> Option<Task> {
        let Stage::Uploading(upload) = &mut self.stage else { return None };
        let (end, next_ms) = (upload.uploaded, node.now_ms + self.settings.idle_interval_ms());
        let due = upload.copies.due.filter(|(at, _)| *at == end).unwrap_or((end, next_ms));
        let is_last = self.stopping_ms.is_some() && upload.copies.last_look != LastLook::Ended;
        let is_due = (is_last || node.now_ms >= due.1)
            && node.raft.is_leader()
            && upload.is_idle(node.applier.applied_index());
        upload.copies.due = Some(if is_due { (end, next_ms) } else { due });
        if is_due && is_last {
            upload.copies.last_look = LastLook::Begun;
        }
        is_due.then_some(Task::FindOthers { timeline: self.timeline, end })
    }

    pub(super) fn others_found(&mut self, node: &mut Node, end: Point, others: Others) {
        let Stage::Uploading(upload) = &mut self.stage else { return };
        if upload.copies.last_look == LastLook::Begun {
            upload.copies.last_look = LastLook::Ended;
        }
        // Otherwise the segments may be this leader's.
        if upload.sealed_to != end {
            return;
        }
        if let Some((_, due_ms)) = &mut upload.copies.due {
            *due_ms = (*due_ms).max(node.now_ms + others.segments * LISTING_MS_PER_OBJECT);
        }
        if !others.writers.is_subset(&upload.copies.known) && propose_nothing(node) {
            tracing::warn!(
                "the backup has later entries than this leader; give a copy of the data another URL"
            );
            upload.copies.proposed = node.raft.last_index().0;
            // The entry must not wait for a long upload interval.
            (upload.copies.known, upload.next_seal_ms) = (others.writers, 0);
        }
    }
}
