//! Keeps a restarted member from serving while it fetches what it has missed.
//!
//! A heartbeat names a commit index only as far as the follower's log reaches, and an append may have waited behind the whole backlog. So
//! the member would seem up to date too early. Clients would then be sent to it, and their reads, writes and logins would wait there.
//!
//! The member therefore repeats a linearizable read of its own, and serves once one is quick.

use crate::node::Node;
use crate::raft::Body;

/// A member that receives and applies nothing for this many election timeouts serves what it has. Its disk may be full. The time
/// must cover a change of the leader, and a large append on a slow link.
const STALLED_ELECTIONS: u64 = 10;

/// A read is quick if it takes at most this many election timeouts. The member is then at most that far behind.
const READ_ELECTIONS: u64 = 3;

#[derive(Default)]
pub(in crate::node) struct Rejoining {
    /// The ID of the current read, and the time of its request.
    read: Option<(u64, u64)>,
    is_done: bool,
    /// When entries or a part of a snapshot last arrived.
    received_ms: u64,
}

impl Rejoining {
    #[inline]
    pub fn note(&mut self, message: &Body, now_ms: u64) {
        if matches!(message, Body::Append { entries, .. } if !entries.is_empty()) {
            self.received_ms = now_ms;
        }
    }
}

impl Node {
    /// Whether this member may lack many committed entries since its start, and is still getting them.
    pub(crate) fn is_rejoining(&self) -> bool {
        let Rejoining { is_done, received_ms, .. } = self.cluster.rejoining;
        let progress_ms = received_ms.max(self.background.last_load_ms);
        let is_stalled = self.now_ms >= progress_ms + STALLED_ELECTIONS * self.options.election_ms
            && self.arriving().is_none();
        !is_done && !self.raft.is_leader() && !is_stalled
    }

    /// Requests the next read, unless one is in progress or has been quick.
    pub(in crate::node) fn continue_rejoining(&mut self) {
        // A leader has all committed entries.
        self.cluster.rejoining.is_done |= self.raft.is_leader();
        let Rejoining { is_done, read, .. } = self.cluster.rejoining;
        if !is_done && read.is_none() && self.raft.leader().is_some() && self.has_store() {
            self.cluster.rejoining.read = Some((self.read(), self.now_ms));
        }
    }

    /// Handles the result of a read. Returns false unless [`Node::continue_rejoining`] has requested it.
    pub(in crate::node) fn rejoining_read_done(&mut self, read: u64, is_confirmed: bool) -> bool {
        let rejoining = &mut self.cluster.rejoining;
        let Some((_, asked_ms)) = rejoining.read.take_if(|(own, _)| *own == read) else {
            return false;
        };
        let is_quick = self.now_ms <= asked_ms + READ_ELECTIONS * self.options.election_ms;
        rejoining.is_done |= is_confirmed && is_quick;
        true
    }

    /// Notes that a part of a snapshot has arrived, from ringd or from etcd.
    pub(crate) fn note_snapshot_chunk(&mut self) {
        self.cluster.rejoining.received_ms = self.now_ms;
    }

    /// Lets this member serve however far behind it is.
    #[cfg(feature = "internals")]
    pub(crate) fn skip_rejoining(&mut self) {
        self.cluster.rejoining.is_done = true;
    }
}
