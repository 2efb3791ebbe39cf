//! Limits the writes that reach this member through the others. Its own clients wait in the scheduler.
//!
//! A follower that cannot keep up falls behind, and slows the cluster down only if a majority needs it.

use crate::node::Node;
use crate::node::limits::FOLLOWER_BACKLOG_BYTES_MAX;

impl Node {
    /// Whether the committed entries wait, because applying them would change too many pages.
    pub(in crate::node) fn waits_for_checkpoint(&self) -> bool {
        let store = &self.applier.store;
        // A suspended entry has its own limit. The backup cannot upload acknowledged writes before they are applied.
        self.background.checkpoint.holds_entries(store)
            && !store.is_suspended()
            && !self.leads_backup()
    }

    /// Whether this follower drops the leader's appends, as if they were lost. Both backlogs shrink without new entries.
    pub(in crate::node) fn is_full(&self) -> bool {
        let bytes_max = self.memory_budget().share(FOLLOWER_BACKLOG_BYTES_MAX) as usize;
        self.log.writer.pending_bytes() > bytes_max
            || (self.requests.backlog.bytes() > bytes_max && !self.is_store_final())
    }
}
