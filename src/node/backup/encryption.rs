//! The leader records in the cluster whether the backup is encrypted (`apply::encryption`).

use super::{Backup, Stage};
use crate::apply::encryption;
use crate::node::Node;
use crate::raft::Term;

/// A member whose record differs for this long is not just behind.
const DIFFERENCE_MS: u64 = 2_000;

/// The running members whose record differs. Release 0.3.0 ignores the entry, and its snapshots do not have the record.
#[derive(Default)]
pub(super) struct Difference {
    /// The leader's term, and the sum of the process numbers of those members.
    members: Option<(Term, u64)>,
    /// The monotonic time at which the entry is proposed again for them.
    due_ms: Option<u64>,
}

impl Backup {
    /// Whether the cluster's record of the encryption must change before the first upload. A member that stops does not
    /// wait for that.
    pub(super) fn must_record_encryption(&self, node: &Node) -> bool {
        self.stopping_ms.is_none()
            && !self.settings.lacks_recipients()
            && node.applier.is_backup_encrypted() != (self.settings.recipients.id() != 0)
    }

    /// Returns whether the log has got a new entry.
    pub(super) fn propose_encryption(&mut self, node: &mut Node) -> bool {
        let entry = || encryption::entry(self.settings.recipients.id() != 0).into();
        let is_new = self.encryption_term != self.led_term && node.raft.propose(entry()).is_ok();
        if is_new {
            self.encryption_term = self.led_term;
        }
        is_new
    }

    /// Proposes the entry again if the members differ. The record wins, unless this leader was asked to end the
    /// encryption. Returns whether the log has got a new entry.
    pub(super) fn repeat_encryption(&mut self, node: &mut Node) -> bool {
        if !node.raft.is_leader() {
            return false;
        }
        let own = node.applier.is_backup_encrypted();
        let differing = node.peer_statuses().filter(|it| it.is_backup_encrypted != own);
        let members = differing.map(|it| it.process).reduce(u64::wrapping_add);
        let members = members.map(|sum| (node.raft.term(), sum));
        if self.difference.members != members {
            let due_ms = members.map(|_| node.now_ms + DIFFERENCE_MS);
            self.difference = Difference { members, due_ms };
        }
        let is_due = self.difference.due_ms.is_some_and(|ms| node.now_ms >= ms);
        let wanted = self.settings.lacks_recipients() || self.settings.recipients.id() != 0;
        let is_new = is_due && node.raft.propose(encryption::entry(wanted).into()).is_ok();
        if is_new {
            tracing::info!(
                is_encrypted = wanted,
                "members differ on whether the backup is encrypted; recording it again"
            );
            self.difference.due_ms = None;
        }
        is_new
    }

    /// Ends the uploads of a leader without recipients that has got the record since its listing. The next listing reports it.
    pub(super) fn end_plain_uploads(&mut self, node: &mut Node) {
        let has_listed = !matches!(self.stage, Stage::Following { .. } | Stage::Listing);
        if has_listed
            && node.applier.is_backup_encrypted()
            && self.settings.lacks_recipients()
            && node.raft.is_leader()
        {
            self.snapshot = None;
            self.follow(node);
        }
    }
}

impl Node {
    /// Whether this member has the record, or the last status of any peer.
    pub(super) fn must_encrypt(&self) -> bool {
        self.applier.is_backup_encrypted() || self.known_statuses().any(|it| it.is_backup_encrypted)
    }
}
