//! The leader records in the cluster whether the backup is encrypted (`apply::encryption`).

use super::Backup;
use crate::apply::encryption;
use crate::node::Node;
use crate::raft::Term;

/// A member that lacks the record for this long is not just behind.
const LACKING_MS: u64 = 2_000;

/// The running members that lack the record. Release 0.3.0 ignores its entry, and its snapshots do not have it.
#[derive(Default)]
pub(super) struct Lacking {
    /// The leader's term, and the sum of the process numbers of those members.
    members: Option<(Term, u64)>,
    /// The monotonic time at which the record is proposed again for them.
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

    /// Proposes the record again if a member lacks it. Returns whether the log has got a new entry.
    pub(super) fn repeat_encryption(&mut self, node: &mut Node) -> bool {
        let ends_it = !self.settings.lacks_recipients() && self.settings.recipients.id() == 0;
        if !node.applier.is_backup_encrypted() || !node.raft.is_leader() || ends_it {
            return false;
        }
        let lacking = node.peer_statuses().filter(|it| !it.is_backup_encrypted);
        let members = lacking.map(|it| it.process).reduce(u64::wrapping_add);
        let members = members.map(|sum| (node.raft.term(), sum));
        if self.lacking.members != members {
            self.lacking = Lacking { members, due_ms: members.map(|_| node.now_ms + LACKING_MS) };
        }
        let is_due = self.lacking.due_ms.is_some_and(|ms| node.now_ms >= ms);
        let is_new = is_due && node.raft.propose(encryption::entry(true).into()).is_ok();
        if is_new {
            tracing::info!("a member lacks the record that the backup is encrypted; repeating it");
            self.lacking.due_ms = None;
        }
        is_new
    }
}

impl Node {
    /// Whether this member or a running peer has the record.
    pub(super) fn must_encrypt(&self) -> bool {
        self.applier.is_backup_encrypted() || self.peer_statuses().any(|it| it.is_backup_encrypted)
    }
}
