//! Updates the cluster version. As in etcd, the leader does so a few seconds after the cause, and only while all
//! members are reachable.
//!
//! With etcd members, the version rises to the lowest version among them. Without them it stays unchanged, so that the
//! previous etcd release can rejoin and read the backups, until an operator raises it with `etcdctl downgrade cancel`.

use prost::Message;

use crate::apply::envelope::Kind;
use crate::node::Node;
use crate::node::limits::VERSION_CHECK_MS;
use crate::proto::membershippb::ClusterVersionSetRequest;
use crate::raft::{NodeId, Term};
use crate::version::{CLUSTER_VERSION, OLDEST_ETCD, minor_of};

#[derive(Default)]
pub(in crate::node) struct VersionCheck {
    next_ms: u64,
    /// The Raft term in which this leader last checked whether the cluster version should change.
    term: Term,
}

impl Node {
    pub(in crate::node) fn check_versions(&mut self) {
        let term = self.raft.term();
        let check = &self.background.checks.versions;
        let is_due = check.next_ms <= self.now_ms || check.term != term;
        if !is_due || !self.raft.is_leader() || !self.is_caught_up() {
            return;
        }
        self.background.checks.versions =
            VersionCheck { next_ms: self.now_ms + VERSION_CHECK_MS, term };
        let applier = &self.applier;
        // A member that is not heard from may run an older etcd, which would exit at a higher version.
        let all_heard = applier.cluster.members().all(|member| self.is_heard(NodeId(member.id)));
        let Some(wanted) = self.wanted_version().filter(|_| all_heard) else { return };
        let request = ClusterVersionSetRequest { ver: wanted.clone() };
        tracing::info!(
            from = applier.cluster_version,
            to = wanted,
            "updating cluster version using v3 API"
        );
        // If this is rejected, the next check proposes it again.
        self.propose_as_leader(None, Kind::ClusterVersion, &request.encode_to_vec());
    }

    /// The version that the cluster should change to, or `None` if the current one is right.
    fn wanted_version(&self) -> Option<String> {
        let applier = &self.applier;
        let current = minor_of(&applier.cluster_version);
        let wanted = match (&applier.downgrade, self.lowest_etcd()) {
            (Some(target), _) => minor_of(target),
            // etcd members exit if the cluster version is above their own.
            (None, Some(lowest)) => current.max(Some(lowest)),
            (None, None) => {
                let goal = applier.version_goal.as_deref().and_then(minor_of);
                current.max(goal).max(Some(OLDEST_ETCD))
            }
        };
        // Never exceed the etcd version that this release implements.
        let (major, minor) =
            wanted.min(minor_of(CLUSTER_VERSION)).filter(|to| Some(*to) != current)?;
        Some(format!("{major}.{minor}.0"))
    }
}
