//! Keeps a restarted member from serving while it fetches what it has missed.
//!
//! A heartbeat names a commit index only as far as the follower's log reaches, so the member would seem up to date at once. Clients
//! would then be sent to it, and their reads, writes and logins would wait there. An append has the leader's real commit index. One
//! arrives after every start, because the member proposes its attributes.

use crate::node::Node;
use crate::raft::{Body, LogIndex};

/// A member that applies nothing for this many election timeouts serves what it has. Its disk may be full.
const STALLED_ELECTIONS: u64 = 3;

#[derive(Default)]
pub(in crate::node) struct Rejoining {
    /// The commit index of the first append that this process has received.
    target: Option<LogIndex>,
}

impl Rejoining {
    #[inline]
    pub fn note(&mut self, message: &Body) {
        if let Body::Append { commit, .. } = message {
            self.target.get_or_insert(*commit);
        }
    }
}

impl Node {
    /// Whether this member may lack entries that were committed before it reached the leader, and is still getting them.
    pub(crate) fn is_rejoining(&self) -> bool {
        let applied = LogIndex(self.applier.applied_index());
        let may_lack = self.cluster.rejoining.target.is_none_or(|target| applied < target);
        let stalled_ms =
            self.background.last_load_ms + STALLED_ELECTIONS * self.options.election_ms;
        may_lack
            && !self.raft.is_leader()
            && (self.now_ms < stalled_ms || self.arriving().is_some())
    }

    /// Lets this member serve however far behind it is.
    #[cfg(feature = "internals")]
    pub(crate) fn skip_rejoining(&mut self) {
        self.cluster.rejoining.target = Some(LogIndex(0));
    }
}
