//! Fast failover: starts an election without waiting for the election timeout, when the transport detects that the
//! leader's process has exited.
//!
//! The member forgets its leader, so that it can grant votes, and then campaigns. A campaign begins with a pre-vote,
//! which members ignore while they still hear the leader, so a false report to a minority changes nothing. Voters
//! campaign in the order of their IDs, so that they rarely split the vote. They retry after short random pauses,
//! because the others may notice the failure a little later. After one election timeout, only the usual rules apply.

use crate::node::Node;
use crate::raft::{NodeId, Term};

/// The heartbeat interval is divided by this number to get the delay between two voters' election attempts. The delay
/// applies after the leader's process has exited: the voters then campaign one after another, to avoid a split vote. By
/// default the delay is 20 ms, enough for two round trips and two log writes.
const STEPS_PER_HEARTBEAT: u64 = 5;

pub(in crate::node) struct Failover {
    /// The term of the failed leader.
    term: Term,
    pub(in crate::node) campaign_ms: u64,
    until_ms: u64,
}

impl Node {
    /// Reports that the process of member `id` has exited: all its connections are closed and its host refuses new
    /// ones, while a quorum is still reachable. If `id` was the leader, an election starts without waiting for the
    /// election timeout.
    pub fn has_ended(&mut self, id: NodeId, now_ms: u64) {
        let own = self.raft.id();
        if id == own || self.raft.leader() != Some(id) {
            return;
        }
        tracing::info!(
            peer_id = format!("{:x}", id.0),
            "leader process exited; starting an election"
        );
        self.raft.forget_leader();
        let voters = self.applier.cluster.voters();
        // Each voter with a lower ID campaigns one step earlier, so that votes are rarely split.
        let rank = voters.filter(|voter| voter.id != id.0 && voter.id < own.0).count() as u64;
        self.cluster.failover = Some(Failover {
            term: self.raft.term(),
            campaign_ms: now_ms + rank * self.failover_step_ms(),
            until_ms: now_ms + self.options.election_ms,
        });
    }

    /// Whether there is a leader, or an election is expected to produce one soon. An election is expected for one
    /// election timeout after the leader's process has exited, or after this member has lost the leadership.
    pub fn expects_leader(&self) -> bool {
        // `leadership` reflects a message of a higher term only after the next `turn`.
        let is_deposed = self.cluster.leadership.leader == Some(self.raft.id())
            || self.now_ms < self.cluster.deposed_until_ms;
        self.raft.leader().is_some() || self.cluster.failover.is_some() || is_deposed
    }

    pub(in crate::node) fn continue_failover(&mut self) {
        let (now_ms, step_ms) = (self.now_ms, self.failover_step_ms());
        self.cluster
            .failover
            .take_if(|failover| self.raft.leader().is_some() || failover.until_ms <= now_ms);
        if let Some(failover) = self.cluster.failover.as_mut().filter(|it| it.campaign_ms <= now_ms)
        {
            // The random part separates members whose campaigns have collided.
            failover.campaign_ms = now_ms + step_ms + self.raft.random_below(3 * step_ms);
            self.raft.campaign_after(failover.term);
        }
    }

    fn failover_step_ms(&self) -> u64 {
        self.options.heartbeat_ms.div_ceil(STEPS_PER_HEARTBEAT)
    }
}
