//! Log lines about members, leaders and automatic compactions. They use etcd's messages and fields, because scripts
//! wait for them.

use crate::membership::{Change, Member};
use crate::node::Node;
use crate::node::background::compactor::Retention;
use crate::raft::{NodeId, Term};

fn hex(id: u64) -> String {
    format!("{id:x}")
}

/// Formats URLs as a JSON array, for a log field whose name ends in `[]`.
fn list(urls: &[String]) -> String {
    serde_json::to_string(urls).unwrap_or_else(|_| "[]".to_owned())
}

impl Node {
    pub(crate) fn log_added(&self, member: &Member) {
        tracing::info!(
            "cluster-id" = hex(self.options.metadata.cluster_id),
            "local-member-id" = hex(self.options.metadata.member_id),
            "added-peer-id" = hex(member.id),
            "added-peer-peer-urls[]" = list(&member.peer_urls),
            "added-peer-is-learner" = member.is_learner,
            "added member"
        );
    }

    /// Logs a membership change. Call it before the change is applied, while a removed member is still known.
    pub(in crate::node) fn log_change(&self, change: &Change) {
        let (cluster, own) = (self.options.metadata.cluster_id, self.options.metadata.member_id);
        let known = |id: u64| self.applier.cluster.member(id);
        match change {
            Change::Add(member) => self.log_added(member),
            Change::Promote(id) => tracing::info!(
                "cluster-id" = hex(cluster),
                "local-member-id" = hex(own),
                "promoted-member-id" = hex(*id),
                "promote member"
            ),
            Change::Remove(id) => tracing::info!(
                "cluster-id" = hex(cluster),
                "local-member-id" = hex(own),
                "removed-remote-peer-id" = hex(*id),
                "removed-remote-peer-urls[]" = known(*id).map(|it| list(&it.peer_urls)),
                "removed-remote-peer-is-learner" = known(*id).map(|it| it.is_learner),
                "removed member"
            ),
            Change::UpdatePeerUrls { id, peer_urls } => tracing::info!(
                "cluster-id" = hex(cluster),
                "local-member-id" = hex(own),
                "updated-remote-peer-id" = hex(*id),
                "updated-remote-peer-urls[]" = list(peer_urls),
                "updated-remote-peer-is-learner" = known(*id).map(|it| it.is_learner),
                "updated member"
            ),
        }
    }

    pub(in crate::node) fn log_leader(
        &self,
        before: Option<NodeId>,
        now: Option<NodeId>,
        Term(term): Term,
    ) {
        let own = self.raft.id().0;
        if now == Some(self.raft.id()) {
            tracing::info!(logger = "raft", "{own:x} became leader at term {term}");
        }
        match (before, now) {
            (None, Some(NodeId(new))) => tracing::info!(
                logger = "raft",
                "raft.node: {own:x} elected leader {new:x} at term {term}"
            ),
            (Some(NodeId(old)), Some(NodeId(new))) => tracing::info!(
                logger = "raft",
                "raft.node: {own:x} changed leader from {old:x} to {new:x} at term {term}"
            ),
            (Some(NodeId(old)), None) => tracing::info!(
                logger = "raft",
                "raft.node: {own:x} lost leader {old:x} at term {term}"
            ),
            (None, None) => {}
        }
    }
}

/// Logs an automatic compaction. `stage` is `starting` or `completed`.
pub(in crate::node) fn log_auto_compaction(stage: &str, retention: Retention, revision: i64) {
    match retention {
        Retention::Off => {}
        Retention::Periodic { retention_ms } => tracing::info!(
            revision,
            "compact-period" = format!("{}s", retention_ms as f64 / 1e3),
            "{stage} auto periodic compaction"
        ),
        Retention::Revision { revisions } => tracing::info!(
            revision,
            "revision-compaction-retention" = revisions,
            "{stage} auto revision compaction"
        ),
    }
}
