//! Holds back the uploads of a process that was paused, until it knows who leads. If another member has taken over, a
//! restore could not tell a late upload from that of a copy.

use crate::node::Node;

/// The minimum time between two turns that counts as a pause.
const PAUSE_MS: u64 = 4_000;
/// Without a majority, the member uploads what it has after this many election timeouts.
const ELECTIONS_AFTER_PAUSE: u64 = 3;

#[derive(Default)]
pub(super) struct Pause {
    /// When the driver last asked for a job.
    polled_ms: Option<u64>,
    waits_until_ms: u64,
    /// The linearizable read that confirms the leadership, and the end of the wait for which it was requested.
    read: Option<(u64, u64)>,
}

impl Pause {
    pub fn holds_uploads(&mut self, node: &mut Node) -> bool {
        let pause_ms = PAUSE_MS.max(node.options.election_ms);
        let was_paused =
            self.polled_ms.replace(node.now_ms).is_some_and(|ms| ms + pause_ms < node.now_ms);
        if was_paused && !node.raft.configuration().is_sole_voter(node.raft.id()) {
            self.waits_until_ms = node.now_ms + ELECTIONS_AFTER_PAUSE * node.options.election_ms;
        }
        let waits = node.now_ms < self.waits_until_ms;
        if waits && self.read.is_none() && node.raft.is_accepting() {
            self.read = Some((node.read(), self.waits_until_ms));
        }
        waits
    }

    /// Takes the result of a linearizable read. Returns false if another part has requested it.
    pub fn read_done(&mut self, read: u64, is_confirmed: bool) -> bool {
        let Some((_, until_ms)) = self.read.take_if(|(own, _)| *own == read) else { return false };
        if is_confirmed && until_ms == self.waits_until_ms {
            self.waits_until_ms = 0;
        }
        true
    }
}
