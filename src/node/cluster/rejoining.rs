//! Keeps a restarted member from serving while it fetches what it has missed.
//!
//! A heartbeat names a commit index only as far as the follower's log reaches, so the member would seem up to date at once. Clients
//! would then be sent to it, and their reads, writes and logins would wait there. An append has the leader's real commit index. One
//! arrives after every start, because the member proposes its attributes.

use crate::node::Node;
use crate::raft::{Body, LogIndex};

/// A member that receives and applies nothing for this many election timeouts serves what it has. Its disk may be full. The time
/// must cover a change of the leader, and a large append on a slow link.
const STALLED_ELECTIONS: u64 = 10;

#[derive(Default)]
pub(in crate::node) struct Rejoining {
    /// The commit index of the first append that this process has received.
    target: Option<LogIndex>,
    /// When entries or a part of a snapshot last arrived.
    received_ms: u64,
}

impl Rejoining {
    #[inline]
    pub fn note(&mut self, message: &Body, now_ms: u64) {
        if let Body::Append { commit, entries, .. } = message {
            self.target.get_or_insert(*commit);
            if !entries.is_empty() {
                self.received_ms = now_ms;
            }
        }
    }

    pub fn note_snapshot_chunk(&mut self, now_ms: u64) {
        self.received_ms = now_ms;
    }
}

impl Node {
    /// Whether this member may lack entries that were committed before it reached the leader, and is still getting them.
    pub(crate) fn is_rejoining(&self) -> bool {
        let applied = LogIndex(self.applier.applied_index());
        let Rejoining { target, received_ms } = self.cluster.rejoining;
        let progress_ms = received_ms.max(self.background.last_load_ms);
        let is_stalled = self.now_ms >= progress_ms + STALLED_ELECTIONS * self.options.election_ms
            && self.arriving().is_none();
        target.is_none_or(|target| applied < target) && !self.raft.is_leader() && !is_stalled
    }

    /// Lets this member serve however far behind it is.
    #[cfg(feature = "internals")]
    pub(crate) fn skip_rejoining(&mut self) {
        self.cluster.rejoining.target = Some(LogIndex(0));
    }
}
