//! Holds back the uploads of a process that was paused, until it knows who leads. If another member has taken over, a
//! restore could not tell a late upload from that of a copy.

use crate::node::Node;
use crate::raft::Term;

/// The minimum time between two turns that counts as a pause.
const PAUSE_MS: u64 = 4_000;
/// Without a majority, the member uploads what it has after this many election timeouts.
const ELECTIONS_AFTER_PAUSE: u64 = 3;

#[derive(Default)]
pub(super) struct Pause {
    /// When the process last ran.
    ran_ms: Option<u64>,
    waits_until_ms: u64,
    /// The linearizable read that confirms the leadership, and the end of the wait for which it was requested.
    read: Option<(u64, u64)>,
    /// Set from a pause of the uploading member until it follows, or knows that it leads.
    pub before: Option<Before>,
}

/// The applied index, the term and the monotonic time before a pause.
#[derive(Clone, Copy)]
pub(super) struct Before {
    index: u64,
    term: Term,
    pub ms: u64,
}

impl Pause {
    /// Begins the wait if the process was paused. `applied` is the index before the pause, if this member uploads.
    pub fn notice(&mut self, node: &Node, applied: Option<u64>) {
        let pause_ms = PAUSE_MS.max(node.options.election_ms);
        let paused_ms = self.ran_ms.replace(node.now_ms).filter(|ms| ms + pause_ms < node.now_ms);
        let is_alone = node.raft.configuration().is_sole_voter(node.raft.id());
        let term = node.raft.term();
        if let Some(ms) = paused_ms.filter(|_| !is_alone) {
            self.waits_until_ms = node.now_ms + ELECTIONS_AFTER_PAUSE * node.options.election_ms;
            self.before = self.before.or(applied.map(|index| Before { index, term, ms }));
        }
        // A leader without a majority steps down before the wait ends.
        let has_waited = node.now_ms >= self.waits_until_ms;
        self.before.take_if(|before| node.raft.is_leader() && (has_waited || term != before.term));
    }

    /// Whether the member has applied entries that were in flight during the pause. A successor may have applied them long
    /// before, so their times are unknown, and they must not be uploaded.
    pub fn has_undated_entries(&self, node: &Node) -> bool {
        self.before.is_some_and(|before| before.index < node.applier.applied_index())
    }

    pub fn holds_uploads(&mut self, node: &mut Node) -> bool {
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
            (self.waits_until_ms, self.before) = (0, None);
        }
        true
    }
}
