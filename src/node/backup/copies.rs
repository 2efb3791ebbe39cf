//! An idle leader makes sure that a copy of its data directory does not pass for its successor.
//!
//! The copy has all of its entries, so their logs differ only once this leader appends another one. Whenever it has recorded
//! idle time or its stop, it looks for later entries in the archive, and appends one if there are any. A restore then sees
//! a fork in the entries, and needs no clock for that.

use std::collections::BTreeSet;

use super::upload::LISTING_MS_PER_OBJECT;
use super::{Backup, Stage, propose_nothing};
use crate::archive::Others;
use crate::node::Node;

#[derive(Default)]
pub(super) struct Copies {
    /// The monotonic time from which on the next listing is allowed.
    pub due_ms: u64,
    /// The writers that were ahead when this leader last proposed an entry because of them, and the index of that entry.
    known: BTreeSet<u32>,
    pub proposed: u64,
}

impl Backup {
    pub(super) fn others_found(&mut self, node: &mut Node, others: Others) {
        let Stage::Uploading(upload) = &mut self.stage else { return };
        upload.copies.due_ms =
            upload.copies.due_ms.max(node.now_ms + others.segments * LISTING_MS_PER_OBJECT);
        if !others.writers.is_subset(&upload.copies.known)
            && node.raft.is_leader()
            && propose_nothing(node)
        {
            tracing::warn!(
                "the backup has later entries than this leader; give a copy of the data another URL"
            );
            (upload.copies.known, upload.copies.proposed) =
                (others.writers, node.raft.last_index().0);
            // The entry must wait for neither the upload interval nor the next start.
            upload.next_seal_ms = 0;
            upload.pause.is_stopped = false;
        }
    }
}
