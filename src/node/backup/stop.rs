//! A leader that stops uploads its last writes, even after its handover, because its successor may be stopping too.
//!
//! It uploads no write of that successor. It may not know their times, and may have other recipients.

use super::{Backup, Stage};
use crate::node::Node;
use crate::raft::Term;

/// Maximum duration of a shutdown. It keeps ringd's promise to exit within 1.5 s of a signal.
const STOP_GRACE_MS: u64 = 1_000;
/// The same while the backup uploads its last objects. Docker kills a container after 10 s.
const UPLOAD_GRACE_MS: u64 = 8_000;

/// The end of a former leader's uploads.
#[derive(Clone, Copy)]
pub(super) struct Handover {
    /// The index of its last write that the archive may lack; 0 if there is none.
    pub index: u64,
    /// The Unix time at which it has first applied a write of its successor, or was elected again.
    pub unix_ms: u64,
}

impl Backup {
    /// Notes that the next time mark may cover a write of another leader.
    pub(super) fn hand_over(&mut self, unix_ms: u64) {
        if self.handover.is_none() && !matches!(self.stage, Stage::Following { .. }) {
            self.handover = Some(Handover { index: self.marks.close_last(), unix_ms });
        }
    }

    /// Notes since when another member may have acknowledged writes that this one has not applied.
    pub(super) fn note_staleness(&mut self, node: &Node) {
        let may_be_stale = node.unapplied() > 0
            || node.raft.transfer_target().is_some()
            || node.raft.term() != self.led_term;
        self.stale_since_ms = may_be_stale.then(|| self.stale_since_ms.unwrap_or(node.now_ms));
    }

    /// The last index that this member may upload.
    pub(super) fn index_max(&self) -> u64 {
        self.handover.map_or(u64::MAX, |it| it.index)
    }

    /// Whether this member stops, and can still upload something from before its handover.
    pub(super) fn must_finish(&self) -> bool {
        let has_writes = self.marks.has_any_up_to(self.index_max());
        // A new snapshot would have the writes of the successor.
        let can_mend =
            self.broken_since_ms.is_some() && (self.snapshot.is_some() || self.handover.is_none());
        self.stopping_ms.is_some()
            && match &self.stage {
                Stage::NeedsSnapshot => self.handover.is_none(),
                Stage::Uploading(upload) => {
                    has_writes || can_mend || upload.is_unchecked() || upload.lacks_annotation()
                }
                _ => has_writes,
            }
    }

    /// The term for which this member uploads. A term that it has lost without a commit does not count.
    pub(super) fn own_term(&self, node: &Node) -> Term {
        if node.raft.is_leader() { self.led_term } else { self.committed_term }
    }

    /// Whether this member leads, or stops with writes of its own term after which no other leader has committed anything.
    pub(super) fn is_in_charge(&self, node: &Node) -> bool {
        let was_last = self.stopping_ms.is_some()
            && node.raft.term_at(node.raft.commit_index()) == Some(self.committed_term)
            && self.marks.oldest_ms().is_some();
        self.timeline != 0 && (node.raft.is_leader() || was_last)
    }

    /// Whether the uploads of this member are not known to follow a snapshot.
    fn lacks_snapshot(&self) -> bool {
        self.broken_since_ms.is_some()
            || matches!(&self.stage, Stage::Uploading(it) if it.is_unchecked())
    }

    /// The index of the last write that this member has committed as leader, if it has not applied it. Other members may
    /// have acknowledged it. A leader commits the writes of earlier terms with its first entry.
    pub(super) fn last_unapplied_write(&self, node: &Node) -> Option<u64> {
        let entries = node.requests.committed.iter().rev();
        let last = entries
            .skip_while(|it| ![self.led_term, self.committed_term].contains(&it.term))
            .find(|it| !it.data.is_empty());
        last.filter(|_| self.timeline != 0).map(|it| it.index.0)
    }

    /// Whether the archive may lack a write that this member should upload.
    fn lacks_entries(&self, node: &Node) -> bool {
        if self.last_unapplied_write(node).is_some() {
            return true;
        }
        if self.is_in_charge(node) {
            return self.marks.oldest_ms().is_some();
        }
        !matches!(self.stage, Stage::Following { .. }) && self.marks.has_any_up_to(self.index_max())
    }
}

impl Node {
    /// Whether this member leads, has a backup, and does not stop.
    pub(in crate::node) fn leads_backup(&self) -> bool {
        self.raft.is_leader() && self.backup.as_ref().is_some_and(|it| it.stopping_ms.is_none())
    }

    pub(in crate::node) fn is_backup_stopping(&self) -> bool {
        self.backup.as_ref().is_some_and(|it| it.stopping_ms.is_some())
    }

    /// Uploads the remaining entries without delay, because the member stops.
    pub(in crate::node) fn flush_backup(&mut self) {
        self.with_backup(|backup, node| {
            backup.stopping_ms = backup.stopping_ms.or(Some(node.now_ms));
            backup.entries.hurry();
            backup.maintenance.hurry();
        });
    }

    /// Whether this member has nothing left to upload, or the store has refused it since the stop began.
    pub(crate) fn is_backup_flushed(&self) -> bool {
        self.backup.as_ref().is_none_or(|backup| {
            let has_entries = !backup.lacks_entries(self);
            let is_uploaded = match backup.stage {
                Stage::Following { .. } => has_entries,
                // No entries can be uploaded before the snapshot has begun.
                Stage::NeedsSnapshot => true,
                _ => has_entries && backup.is_stop_annotated(self),
            };
            backup.entries.is_refused()
                || (is_uploaded && (!backup.lacks_snapshot() || backup.maintenance.is_refused()))
        })
    }

    /// The time after its signal at which a stopping member exits at the latest.
    pub(crate) fn stop_grace_ms(&self) -> u64 {
        if self.is_backup_flushed() { STOP_GRACE_MS } else { UPLOAD_GRACE_MS }
    }

    /// Whether an exit would leave writes that this member should have uploaded.
    pub(crate) fn lacks_backup(&self) -> bool {
        self.backup.as_ref().is_some_and(|it| {
            it.lacks_entries(self)
                || it.lacks_snapshot()
                || it.status.restorable_index < it.abandoned
        })
    }

    /// Logs an error if this member exits before it has uploaded its writes.
    pub(crate) fn report_unfinished_backup(&self) {
        let Some(backup) = self.backup.as_ref().filter(|_| self.lacks_backup()) else { return };
        if self.unapplied() > 0 {
            // The revision of the last write is not known yet.
            tracing::error!(
                unapplied = self.unapplied(),
                "the backup lacks the last writes; keep the data directory until a later leader has uploaded them"
            );
        } else {
            tracing::error!(
                age_ms = backup.age_ms(self),
                revision = self.applier.mvcc.current_revision(),
                "the backup lacks the last writes; keep the data directory until `ringd backup list` shows this revision"
            );
        }
    }
}
