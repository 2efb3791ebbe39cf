//! Keeps a restarted member from serving while it fetches what it has missed.
//!
//! A heartbeat names a commit index only as far as the follower's log reaches, so the member would seem up to date at once. Clients
//! would then be sent to it, and their reads, writes and logins would wait there. An append has the leader's real commit index. One
//! arrives after every start, because the member proposes its attributes.
//!
//! The cluster goes on writing meanwhile. So the member catches up in rounds, each to the commit index at its beginning, until one is short.

use crate::node::Node;
use crate::raft::{Body, LogIndex};

/// A member that receives and applies nothing for this many election timeouts serves what it has. Its disk may be full. The time
/// must cover a change of the leader, and a large append on a slow link.
const STALLED_ELECTIONS: u64 = 10;

/// A round is short if it takes at most this many election timeouts. The member is then about that far behind.
const ROUND_ELECTIONS: u64 = 3;

#[derive(Default)]
pub(in crate::node) struct Rejoining {
    /// The index at which the current round ends, and the time of its beginning. `None` before the first append.
    round: Option<(LogIndex, u64)>,
    /// The highest commit index of any append.
    commit: LogIndex,
    is_done: bool,
    /// When entries or a part of a snapshot last arrived.
    received_ms: u64,
}

impl Rejoining {
    #[inline]
    pub fn note(&mut self, message: &Body, now_ms: u64) {
        if let Body::Append { commit, entries, .. } = message {
            self.commit = self.commit.max(*commit);
            self.round.get_or_insert((*commit, now_ms));
            if !entries.is_empty() {
                self.received_ms = now_ms;
            }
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

    /// Ends the current round if its entries are applied, and begins another one unless it was short.
    pub(in crate::node) fn continue_rejoining(&mut self) {
        let (applied, rejoining) =
            (LogIndex(self.applier.applied_index()), &mut self.cluster.rejoining);
        if let Some((target, began_ms)) = rejoining.round
            && !rejoining.is_done
            && applied >= target
        {
            let is_short = self.now_ms <= began_ms + ROUND_ELECTIONS * self.options.election_ms;
            rejoining.is_done = is_short || applied >= rejoining.commit;
            rejoining.round = Some((rejoining.commit, self.now_ms));
        }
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
