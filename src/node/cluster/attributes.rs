//! Publishes this member's name and client URLs in the member list.

use prost::Message;

use crate::apply::envelope::Kind;
use crate::node::{Node, Options};
use crate::proto::membershippb::{Attributes, ClusterMemberAttrSetRequest};
use crate::raft::NodeId;

impl Node {
    /// Whether the member list has this member's current name and client URLs, so that clients can discover them.
    pub(crate) fn is_published(&self) -> bool {
        let Options { metadata, name, client_urls, .. } = &self.options;
        let known = self.applier.cluster.member(metadata.member_id);
        known.is_some_and(|own| own.name == *name && own.client_urls == *client_urls)
    }

    /// Only an initial member has a name before it has published its client URLs.
    pub(in crate::node) fn is_unpublished_founder(&self, id: NodeId) -> bool {
        let member = self.applier.cluster.member(id.0);
        member.is_some_and(|it| !it.name.is_empty() && it.client_urls.is_empty())
    }

    /// Proposes this member's name and client URLs if the member list has different ones. Like etcd, it also does so
    /// once after each start, because the list of another member may lack them: `822dbac` could lose them in an import.
    /// That is repeated until a proposal of this process has been applied.
    pub(in crate::node) fn publish(&mut self) {
        let is_due = self.cluster.publish_retry_ms <= self.now_ms && self.is_caught_up();
        let is_known = || {
            (self.cluster.has_proposed_attributes && self.has_applied_own())
                || self.applier.cluster.members().len() == 1
        };
        // Peers take published URLs as proof that this member has stored the history marker.
        if !is_due || (self.is_published() && is_known()) || !self.has_durable_history() {
            return;
        }
        let Options { metadata, name, client_urls, .. } = &self.options;
        let attributes = Attributes { name: name.clone(), client_urls: client_urls.clone() };
        let request = ClusterMemberAttrSetRequest {
            member_id: metadata.member_id,
            member_attributes: Some(attributes),
        };
        if self.propose(Kind::MemberAttributes, &request.encode_to_vec()).is_ok() {
            let Options { election_ms, patience_ms: request_timeout_ms, .. } = self.options;
            let retry_ms = if self.is_published() { request_timeout_ms } else { election_ms };
            self.cluster.publish_retry_ms = self.now_ms + retry_ms;
            self.cluster.has_proposed_attributes = true;
        }
    }
}
