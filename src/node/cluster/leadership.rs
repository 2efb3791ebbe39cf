//! Tracks who leads, and hands the leadership over.

use std::cmp::Reverse;

use crate::mutants::{self, OldRule};
use crate::node::Node;
use crate::node::limits::{LEADERLESS_ELECTIONS, LEADERLESS_LOG_MS, SLOW_DISK_LAG_FACTOR};
use crate::raft::{self, NodeId, Role, SoftState, Term};

/// The current leader and past leader changes, for operators and for choosing timeout errors.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    pub leader: Option<NodeId>,
    /// The time at which `leader` last changed.
    pub since_ms: u64,
    /// The time at which this member last learned of a newly elected leader.
    pub elected_ms: u64,
    /// Number of leader changes that this member has seen.
    pub changes: u64,
    /// The last term in which this member noticed that it was the leader.
    pub led_term: Term,
}

impl Node {
    /// The current leader and past leader changes.
    pub fn leadership(&self) -> Leadership {
        self.cluster.leadership
    }

    fn is_long_leaderless(&self) -> bool {
        let Leadership { leader, since_ms, .. } = self.cluster.leadership;
        leader.is_none()
            && since_ms + LEADERLESS_ELECTIONS * self.options.election_ms <= self.now_ms
    }

    /// The voters that do not run, if there has been no leader for a while, and the others are too few to elect one.
    pub(crate) fn missing_majority(&self) -> Option<Vec<u64>> {
        if !self.is_long_leaderless() {
            return None;
        }
        let voters = || self.applier.cluster.voters().map(|member| member.id);
        let runs = |id: u64| id == self.raft.id().0 || self.is_running(NodeId(id));
        let missing: Vec<u64> = voters().filter(|id| !runs(*id)).collect();
        (!missing.is_empty() && 2 * missing.len() >= voters().count()).then_some(missing)
    }

    /// Tells a person what to do if too few voters run, or agree. Runs once per heartbeat.
    pub(in crate::node) fn log_missing_majority(&mut self) {
        if self.now_ms < self.cluster.next_majority_log_ms || !self.is_long_leaderless() {
            return;
        }
        // No alarm can report a fork without a leader.
        let forked: Vec<String> = self.forked_members().map(|id| format!("{:x}", id.0)).collect();
        if !forked.is_empty() {
            self.cluster.next_majority_log_ms = self.now_ms + LEADERLESS_LOG_MS;
            tracing::error!(
                refused = forked.join(","),
                remedy = "both sides keep their data; if neither has a leader, start their missing members, or stop all \
                          and start one with the right data with --force-new-cluster",
                "this member has no leader, and refuses members that have committed other entries"
            );
        }
        let Some(missing) = self.missing_majority() else { return };
        self.cluster.next_majority_log_ms = self.now_ms + LEADERLESS_LOG_MS;
        let missing: Vec<String> = missing.iter().map(|id| format!("{id:x}")).collect();
        tracing::warn!(
            missing = missing.join(","),
            remedy = "start the missing members, or repair the network; only if their data is lost for ever, \
                      start one member with --force-new-cluster, or restore a backup",
            "too few voters are reachable to elect a leader"
        );
    }

    /// Transfers leadership to another voter, after bringing that voter up to date. Proposals that arrive meanwhile
    /// wait for the next leader.
    pub fn transfer_leadership(&mut self, to: NodeId) -> Result<(), raft::TransferError> {
        self.raft.transfer_leadership(to)
    }

    /// The best target for a leadership transfer: of the reachable voters with the best store, the one with the most
    /// up-to-date log.
    pub fn successor(&self) -> Option<NodeId> {
        self.reachable_voters().max_by_key(|id| self.fitness(*id))
    }

    fn fitness(&self, id: NodeId) -> impl Ord + use<> {
        (Reverse(self.store_condition(id)), self.raft.matched(id))
    }

    /// Transfers leadership if another voter has a better store. A damaged leader can send no snapshots, and one without
    /// a store cannot renew leases either. Members with equal damage do not pass the leadership around.
    pub(in crate::node) fn transfer_if_damaged(&mut self) {
        let may_transfer = self.cluster.next_handover_ms <= self.now_ms
            && self.raft.is_accepting()
            && !mutants::follows(OldRule::DamagedStoreReplacesMember);
        if !may_transfer || !self.needs_store() {
            return;
        }
        let own = self.store_condition(self.raft.id());
        // A transfer blocks proposals until its target has caught up.
        let is_better =
            |id: &NodeId| self.store_condition(*id) < own && self.raft.is_following(*id);
        let to = self.reachable_voters().filter(is_better).max_by_key(|id| self.fitness(*id));
        if let Some(to) = to.filter(|to| self.raft.transfer_leadership(*to).is_ok()) {
            self.cluster.next_handover_ms = self.now_ms + 2 * self.options.election_ms;
            tracing::warn!(to = format!("{:x}", to.0), "store is damaged; transferring leadership");
        }
    }

    /// The other voters that this member has heard from recently.
    pub(in crate::node) fn reachable_voters(&self) -> impl Iterator<Item = NodeId> + '_ {
        let others = self.peers().map(|(id, _)| id);
        others.filter(|id| self.raft.configuration().is_voter(*id) && self.is_heard(*id))
    }

    /// Transfers leadership if this leader's log disk lags by an election timeout and another voter's disk is clearly
    /// faster.
    ///
    /// While the followers form a quorum, a leader can commit without its own disk. But its unwritten entries pile up,
    /// and one more failed member would stop the cluster. If all disks are slow, a transfer would only cost time.
    pub(in crate::node) fn transfer_if_disk_is_slow(&mut self) {
        if self.now_ms < self.cluster.next_handover_ms || !self.raft.is_accepting() {
            return;
        }
        let own_lag = self.raft.own_lag();
        // Lag is measured in ticks, which are heartbeat intervals.
        if u64::from(own_lag) < self.options.election_ms / self.options.heartbeat_ms {
            return;
        }
        let is_faster = |id: &NodeId| {
            self.raft.slowest_lag(*id).is_some_and(|lag| lag * SLOW_DISK_LAG_FACTOR <= own_lag)
                && self.store_condition(*id) <= self.store_condition(self.raft.id())
        };
        let Some(to) =
            self.reachable_voters().filter(is_faster).max_by_key(|id| self.raft.matched(*id))
        else {
            return;
        };
        if self.raft.transfer_leadership(to).is_ok() {
            // Leave time for this transfer to finish or time out before another one blocks proposals again.
            self.cluster.next_handover_ms = self.now_ms + 2 * self.options.election_ms;
            tracing::warn!(
                to = format!("{:x}", to.0),
                "log disk is slow; transferring leadership to a member with a faster disk"
            );
        }
    }

    pub(in crate::node) fn note_leadership(&mut self, state: SoftState) {
        let now_ms = self.now_ms;
        if state.role == Role::Leader && self.cluster.leadership.led_term != state.term {
            // A new leader does not know when leases were last renewed. A deposed leader that has not noticed yet may
            // keep renewing them for another election timeout.
            self.cluster.leadership.led_term = state.term;
            self.applier.lessor.extend_all(now_ms, self.options.election_ms);
        }
        if state.leader == self.cluster.leadership.leader {
            return;
        }
        if self.cluster.leadership.leader == Some(self.raft.id())
            && state.term > self.cluster.leadership.led_term
        {
            // A higher term means that an election is under way, so clients should wait instead of failing.
            self.cluster.deposed_until_ms = now_ms + self.options.election_ms;
        }
        self.log_leader(self.cluster.leadership.leader, state.leader, state.term);
        self.cluster.leadership.leader = state.leader;
        self.cluster.leadership.since_ms = now_ms;
        if state.leader.is_some() {
            self.cluster.leadership.elected_ms = now_ms;
            self.cluster.leadership.changes += 1;
            // Waiting requests can go to the new leader at once.
            self.requests.proposals.expedite();
            self.requests.leases.expedite();
        }
    }
}
