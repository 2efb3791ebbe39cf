//! The leader records in the cluster whether the backup is encrypted (`apply::encryption`).

use super::{Backup, Stage};
use crate::apply::encryption;
use crate::node::Node;
use crate::raft::Term;

/// A member whose record differs for this long is not just behind.
const DIFFERENCE_MS: u64 = 2_000;

/// The members whose record differs. Release 0.3.0 ignores the entry, and its snapshots do not have the record.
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
            && node.applier.encryption().is_on != (self.settings.recipients.id() != 0)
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

    /// Proposes the entry again if the members differ. The leader's recipients decide, or else the newest record. Returns
    /// whether the log has got a new entry.
    pub(super) fn repeat_encryption(&mut self, node: &mut Node) -> bool {
        if !node.raft.is_leader() {
            return false;
        }
        let own = node.applier.encryption();
        let differing = || node.known_statuses().filter(|it| it.encryption.is_on != own.is_on);
        let members = differing().map(|it| it.process).reduce(u64::wrapping_add);
        let members = members.map(|sum| (node.raft.term(), sum));
        if self.difference.members != members {
            // Only memory has a peer's newer record, so that must not wait.
            let wait_ms = if differing().any(|it| it.encryption > own) { 0 } else { DIFFERENCE_MS };
            self.difference =
                Difference { members, due_ms: members.map(|_| node.now_ms + wait_ms) };
        }
        if self.difference.due_ms.is_none_or(|ms| node.now_ms < ms) {
            return false;
        }
        let is_on = match self.settings.lacks_recipients() {
            true => node.must_encrypt(),
            false => self.settings.recipients.id() != 0,
        };
        let is_new = node.raft.propose(encryption::entry(is_on).into()).is_ok();
        if is_new {
            tracing::info!(
                is_on,
                "members differ on whether the backup is encrypted; recording it again"
            );
            self.difference.due_ms = None;
        }
        is_new
    }

    /// Ends the uploads of a leader without recipients that has learned of the record since its listing. The next listing
    /// reports it.
    pub(super) fn end_plain_uploads(&mut self, node: &mut Node) {
        let has_listed = !matches!(self.stage, Stage::Following { .. } | Stage::Listing);
        if has_listed
            && self.settings.lacks_recipients()
            && node.raft.is_leader()
            && node.must_encrypt()
        {
            self.snapshot = None;
            self.follow(node);
        }
    }
}

impl Node {
    /// Whether the backup must be encrypted. The newest setting decides, among this member's and its peers' last statuses.
    pub(in crate::node) fn must_encrypt(&self) -> bool {
        self.known_statuses()
            .map(|it| it.encryption)
            .fold(self.applier.encryption(), Ord::max)
            .is_on
    }
}
