//! Keeps a restarted member from serving while it fetches what it has missed.
//!
//! A heartbeat names a commit index only as far as the follower's log reaches, and an append may have waited behind the whole backlog. So
//! the member would seem up to date too early. Clients would then be sent to it, and their reads, writes and logins would wait there.
//!
//! The member therefore repeats a linearizable read of its own, and serves once one is quick. Without a leader, it serves what
//! it has. If a leader then appears, and the member turns out to be far behind, it stops serving until it has caught up.

use crate::node::Node;

/// A member that receives and applies nothing for this many election timeouts serves what it has. Its disk may be full. The time
/// must cover a change of the leader, and a large append on a slow link.
const STALLED_ELECTIONS: u64 = 10;

/// A read is quick if it takes at most this many election timeouts. The member is then at most that far behind.
const READ_ELECTIONS: u64 = 3;

#[derive(Default)]
pub(in crate::node) struct Rejoining {
    /// The ID of the current read, and the time of its request.
    read: Option<(u64, u64)>,
    /// Whether a read has got no response in time.
    has_lost_read: bool,
    is_done: bool,
    /// When entries or a part of a snapshot last arrived.
    received_ms: Option<u64>,
    /// When this member first knew a leader.
    first_leader_ms: Option<u64>,
    /// Whether the last append was dropped, for example because the disk is full.
    drops_appends: bool,
    /// Since when [`Node::is_fetching`] has held.
    since_ms: Option<u64>,
}

impl Rejoining {
    /// Notes that an append has arrived.
    #[inline]
    pub fn note_append(&mut self, has_entries: bool, is_dropped: bool, now_ms: u64) {
        if has_entries {
            self.drops_appends = is_dropped;
            self.received_ms = if is_dropped { self.received_ms } else { Some(now_ms) };
        }
    }
}

impl Node {
    /// Whether this member may lack many committed entries since its start, and is still getting them.
    pub(crate) fn is_rejoining(&self) -> bool {
        let Rejoining { is_done, received_ms, first_leader_ms, .. } = self.cluster.rejoining;
        let progress_ms =
            received_ms.max(first_leader_ms).unwrap_or(0).max(self.background.last_load_ms);
        // A snapshot cannot be installed without a leader.
        let awaits_snapshot = self.arriving().is_some() && self.raft.leader().is_some();
        let is_stalled = self.now_ms >= progress_ms + STALLED_ELECTIONS * self.options.election_ms
            && !awaits_snapshot;
        !is_done && !self.raft.is_leader() && !is_stalled
    }

    /// Whether this member is rejoining, and has received data. It may know no leader, because etcd's heartbeats wait behind appends.
    pub(crate) fn is_fetching(&self) -> bool {
        self.cluster.rejoining.received_ms.is_some() && self.is_rejoining()
    }

    /// Whether this member has been fetching for an election timeout. Other members then serve clients better.
    pub(crate) fn is_far_behind(&self) -> bool {
        let since_ms = self.cluster.rejoining.since_ms;
        since_ms.is_some_and(|since_ms| since_ms + self.options.election_ms <= self.now_ms)
            && self.is_rejoining()
    }

    /// Requests the next read, unless one is in progress or has been quick.
    pub(in crate::node) fn continue_rejoining(&mut self) {
        // A leader has all committed entries.
        self.cluster.rejoining.is_done |= self.raft.is_leader();
        if self.cluster.rejoining.is_done {
            return;
        }
        let (now_ms, has_leader) = (self.now_ms, self.raft.leader().is_some());
        if has_leader {
            self.cluster.rejoining.first_leader_ms.get_or_insert(now_ms);
        }
        let since_ms = self.cluster.rejoining.since_ms.unwrap_or(now_ms);
        self.cluster.rejoining.since_ms = self.is_fetching().then_some(since_ms);
        if self.cluster.rejoining.read.is_none() && has_leader && self.has_store() {
            let read = self.read();
            // The round trip may be longer than the usual timeout.
            if self.cluster.rejoining.has_lost_read {
                self.raft.extend_read(read, READ_ELECTIONS);
            }
            self.cluster.rejoining.read = Some((read, now_ms));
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
        rejoining.has_lost_read |= !is_confirmed;
        true
    }

    /// Notes that a part of a snapshot has arrived, from ringd or from etcd.
    pub(crate) fn note_snapshot_chunk(&mut self) {
        self.cluster.rejoining.received_ms = Some(self.now_ms);
    }

    /// Notes that a part of a large message has arrived from a member that may be the leader.
    pub(crate) fn note_partial_message(&mut self) {
        if !self.cluster.rejoining.drops_appends {
            self.cluster.rejoining.received_ms = Some(self.now_ms);
        }
    }

    /// Lets this member serve however far behind it is, for example because it cannot store a snapshot.
    pub(crate) fn skip_rejoining(&mut self) {
        self.cluster.rejoining.is_done = true;
    }
}
