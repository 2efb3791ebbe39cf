//! Limits the writes that reach this member through the others. Its own clients wait in the scheduler.
//!
//! A follower that cannot keep up falls behind, and slows the cluster down only if a majority needs it.

use crate::node::Node;
use crate::node::limits::{CHOKE_NOTICE_INTERVAL_MS, CHOKE_NOTICE_MS, FOLLOWER_BACKLOG_BYTES_MAX};
use crate::node::message::{PeerMessage, Refusal};
use crate::raft::NodeId;

/// Tells a follower that the leader is choked. No proposal has this attempt, so earlier releases ignore it.
const CHOKE_NOTICE: PeerMessage =
    PeerMessage::Refused { id: 0, attempt: 0, refusal: Refusal::Later };

pub(super) struct FlowControl {
    next_notice_ms: u64,
    /// The leader counts as choked until this time.
    choked_until_ms: u64,
    /// Only the simulator uses a value other than [`FOLLOWER_BACKLOG_BYTES_MAX`].
    backlog_bytes_max: u64,
    /// Only the simulator sets this lower limit on the dirty pages at which entries are held.
    hold_bytes: Option<u64>,
}

impl Default for FlowControl {
    fn default() -> FlowControl {
        FlowControl {
            next_notice_ms: 0,
            choked_until_ms: 0,
            backlog_bytes_max: FOLLOWER_BACKLOG_BYTES_MAX,
            hold_bytes: None,
        }
    }
}

impl Node {
    /// Makes the followers throttle their clients while this leader throttles its own. Otherwise their writes would take it
    /// to the limit at which all writes stall.
    pub(in crate::node) fn announce_choke(&mut self) {
        if self.now_ms < self.cluster.flow.next_notice_ms || !self.is_store_choked() {
            return;
        }
        self.cluster.flow.next_notice_ms = self.now_ms + CHOKE_NOTICE_INTERVAL_MS;
        for id in self.applier.cluster.voters().map(|it| NodeId(it.id)) {
            if id != self.raft.id() && !self.is_etcd(id) {
                self.messages.push((id, CHOKE_NOTICE));
            }
        }
    }

    pub(super) fn handle_choke_notice(&mut self) {
        self.cluster.flow.choked_until_ms = self.now_ms + CHOKE_NOTICE_MS;
    }

    /// Whether the server should throttle writes, because this member or its leader cannot keep up with them.
    pub fn is_choked(&self) -> bool {
        self.now_ms < self.cluster.flow.choked_until_ms || self.is_store_choked()
    }

    /// Whether the committed entries wait, because applying them would change too many pages.
    pub(crate) fn waits_for_checkpoint(&self) -> bool {
        let store = &self.applier.store;
        // A suspended entry has its own limit. The backup cannot upload acknowledged writes before they are applied.
        self.background.checkpoint.holds_entries(store, self.cluster.flow.hold_bytes)
            && !store.is_suspended()
            && !self.leads_backup()
    }

    #[cfg(feature = "internals")]
    pub(crate) fn limit_backlog(&mut self, bytes: u64, hold_bytes: u64) {
        self.cluster.flow.backlog_bytes_max = bytes;
        self.cluster.flow.hold_bytes = Some(hold_bytes);
    }

    /// Whether this follower drops the leader's appends, as if they were lost. Both backlogs shrink without new entries.
    pub(crate) fn is_full(&self) -> bool {
        let bytes_max = self.memory_budget().share(self.cluster.flow.backlog_bytes_max) as usize;
        self.log.writer.pending_bytes() > bytes_max
            || (self.requests.backlog.bytes() > bytes_max && !self.is_store_final())
    }
}
