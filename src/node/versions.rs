//! What the members speak with each other, kept by the leader as etcd's keeps it: a downgrade that was
//! enabled, or cancelled, changes it with the leader's next look, some seconds later, and only while
//! every member is heard from. All members of ringd are of one version. With etcd members, it is not raised above the
//! lowest version among them: they would end.

use prost::Message;

use super::Node;
use super::limits::VERSION_CHECK_MS;
use crate::apply::envelope::Kind;
use crate::proto::membershippb::ClusterVersionSetRequest;
use crate::raft::{NodeId, Term};
use crate::version::{CLUSTER_VERSION, minor_of};

#[derive(Default)]
pub(super) struct VersionCheck {
    next_ms: u64,
    /// The last term in which this member has looked.
    term: Term,
}

impl Node {
    pub(super) fn check_versions(&mut self) {
        let term = self.raft.term();
        let check = &self.upkeep.versions;
        let is_due = check.next_ms <= self.now_ms || check.term != term;
        if !is_due || !self.raft.is_leader() || !self.is_caught_up() {
            return;
        }
        self.upkeep.versions = VersionCheck { next_ms: self.now_ms + VERSION_CHECK_MS, term };
        let applier = &self.applier;
        let wanted = applier.downgrade.as_deref().unwrap_or(CLUSTER_VERSION);
        let all_heard = applier.cluster.members().all(|member| self.is_heard(NodeId(member.id)));
        if applier.cluster_version == wanted || !all_heard {
            return;
        }
        let is_too_high = |lowest: &(u16, u16)| minor_of(wanted).is_none_or(|to| to > *lowest);
        let lowest = self.lowest_etcd().filter(is_too_high);
        let current = minor_of(&applier.cluster_version);
        if lowest.is_some_and(|lowest| current.is_none_or(|current| current >= lowest)) {
            return;
        }
        let lowest = lowest.map(|(major, minor)| format!("{major}.{minor}.0"));
        let wanted = lowest.as_deref().unwrap_or(wanted);
        let request = ClusterVersionSetRequest { ver: wanted.to_owned() };
        tracing::info!(
            from = applier.cluster_version,
            to = wanted,
            "updating cluster version using v3 API"
        );
        // If it is refused, the next look finds it again.
        self.propose_as_leader(None, Kind::ClusterVersion, &request.encode_to_vec());
    }
}
