//! What a member tells its peers about its own data. The transport sends the status ahead of all messages on each
//! connection, and again whenever it changes. So, unlike a message, it is never lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::copies::StartStatus;
use super::replacement::StoreStatus;
use crate::apply::encryption::Encryption;
use crate::apply::terms::Terms;
use crate::autopilot::{REPAIRS_ALARM, SPLIT_ALARM};
use crate::membership::Member;
use crate::node::Node;
use crate::node::snapshot::Incoming;
use crate::raft::NodeId;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Status {
    /// Rises with each change in one process, because a status may overtake an earlier one on another connection.
    number: u64,
    /// Differs between processes.
    pub process: u64,
    pub store: StoreStatus,
    pub start: StartStatus,
    pub terms: Terms,
    #[serde(skip_serializing_if = "is_unset")]
    pub encryption: Encryption,
    /// The periods that the member's clock has shown before it was set back, while the backup may lack them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub repeated_times: Vec<(u64, u64)>,
    /// Those that outlast their jumps, and that are not over. Their record may have gone to the wrong directory.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub recorded_times: Vec<(u64, u64)>,
    /// For how much longer the member keeps them.
    #[serde(skip_serializing_if = "is_unset")]
    pub recorded_for_ms: u64,
    /// Whether authentication is enabled.
    #[serde(skip_serializing_if = "is_unset")]
    pub has_auth: bool,
}

fn is_unset<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Maximum number of senders in `Statuses::dropped`.
const DROPPED_MAX: usize = 1_024;

#[derive(Default)]
pub(super) struct Statuses {
    own: Arc<Status>,
    /// The latest status of each member that sends one. Releases before 0.4.0 and etcd do not. A lagging list may lack
    /// the leader, the source of a snapshot and the last sender, so their statuses are kept too.
    peers: BTreeMap<NodeId, Arc<Status>>,
    /// The other senders, whose statuses were dropped.
    dropped: BTreeSet<NodeId>,
    /// The members that have last connected without a status.
    earlier: BTreeSet<u64>,
    /// Whether an earlier release has run on this data directory.
    was_upgraded: bool,
}

impl Node {
    /// This member's status. The pointer changes only with the content.
    pub(crate) fn status(&self) -> &Arc<Status> {
        &self.integrity.statuses.own
    }

    /// Whether to accept clients before this member is ready, so that they can ask why it is not. That is so while it
    /// receives a snapshot, refuses a peer or is damaged.
    pub(crate) fn shows_status_early(&self) -> bool {
        self.arriving().is_some()
            || self.other_histories().next().is_some()
            || self.forked_members().next().is_some()
            || self.needs_store()
    }

    /// Runs once per heartbeat. Call it also if the peers must know of a change before the next message.
    pub(in crate::node) fn renew_status(&mut self) {
        let status = Status {
            number: self.status().number,
            process: self.options.seed,
            store: self.store_status(),
            start: self.start_status(),
            terms: self.applier.terms().clone(),
            encryption: self.applier.encryption(),
            repeated_times: self.repeated_times(),
            recorded_times: self.recorded_times(),
            recorded_for_ms: self.recorded_for_ms(),
            has_auth: self.applier.auth.is_enabled(),
        };
        if **self.status() != status {
            self.integrity.statuses.own = Arc::new(Status { number: status.number + 1, ..status });
        }
    }

    /// The latest status of the member `id`, which may have stopped since.
    pub(in crate::node) fn status_of(&self, id: NodeId) -> Option<&Status> {
        self.integrity.statuses.peers.get(&id).map(|status| &**status)
    }

    /// Whether this process has had a status from `id`, even if it has not kept it.
    pub(in crate::node) fn has_had_status(&self, id: NodeId) -> bool {
        self.status_of(id).is_some() || self.integrity.statuses.dropped.contains(&id)
    }

    /// Whether authentication is enabled here, or at the leader.
    pub(crate) fn may_have_auth(&self) -> bool {
        let leader = || self.raft.leader().and_then(|leader| self.status_of(leader));
        self.applier.auth.is_enabled() || leader().is_some_and(|status| status.has_auth)
    }

    /// The latest status of each peer, even if it has stopped since.
    pub(in crate::node) fn known_statuses(&self) -> impl Iterator<Item = &Status> {
        self.integrity.statuses.peers.values().map(|status| &**status)
    }

    /// The statuses of the members that are running.
    pub(in crate::node) fn peer_statuses(&self) -> impl Iterator<Item = &Status> {
        let peers = self.integrity.statuses.peers.iter();
        let members = peers.filter(|(id, _)| self.applier.cluster.member(id.0).is_some());
        members.filter(|(id, _)| self.is_running(**id)).map(|(_, status)| &**status)
    }

    /// Whether the member `id` is running. Followers exchange no messages, so an open connection counts too.
    pub(in crate::node) fn is_running(&self, id: NodeId) -> bool {
        self.is_heard(id) || self.is_connected_since(id, self.now_ms)
    }

    /// The alarm for a second side of the cluster. Release 0.3.0 takes type 4 for bad health, but ignores type 3.
    pub(in crate::node) fn split_alarm(&self) -> i32 {
        match self.applier.cluster.members().any(|member| self.may_run_earlier_release(member)) {
            true => REPAIRS_ALARM,
            false => SPLIT_ALARM,
        }
    }

    /// In an upgraded cluster, a member that has served is taken for old until it has sent a status or stored a start.
    fn may_run_earlier_release(&self, member: &Member) -> bool {
        let id = NodeId(member.id);
        let is_known_new = id == self.raft.id()
            || self.status_of(id).is_some()
            || self.applier.starts().of(member.id).is_some();
        let has_served = !member.client_urls.is_empty();
        let Statuses { earlier, was_upgraded, .. } = &self.integrity.statuses;
        let is_upgraded = *was_upgraded || self.applier.terms().is_partial();
        earlier.contains(&member.id) || (is_upgraded && has_served && !is_known_new)
    }

    /// The members that have last connected with etcd or an earlier release. The driver keeps them across restarts.
    pub(crate) fn earlier_members(&self) -> &BTreeSet<u64> {
        &self.integrity.statuses.earlier
    }

    pub(crate) fn was_upgraded(&self) -> bool {
        self.integrity.statuses.was_upgraded
    }

    /// Takes over what earlier processes of this member knew about releases.
    pub(crate) fn set_releases(&mut self, earlier: BTreeSet<u64>, was_upgraded: bool) {
        let statuses = &mut self.integrity.statuses;
        (statuses.earlier, statuses.was_upgraded) = (earlier, was_upgraded);
    }

    /// Type 3 does not count, because it has other causes too. So type 4 stays due until the upgrade ends.
    pub(in crate::node) fn has_split_alarm(&self) -> bool {
        self.applier.alarms.all().iter().any(|raised| raised.alarm == SPLIT_ALARM)
    }

    /// Records the status of an admitted connection. It is `None` if the peer's release has none.
    pub(crate) fn note_status(&mut self, from: NodeId, status: Option<&Arc<Status>>) {
        if let Some(status) = status {
            self.learn_times(from, status);
        }
        let (Statuses { peers, dropped, earlier, .. }, cluster) =
            (&mut self.integrity.statuses, &self.applier.cluster);
        // During the replay, the list may still lack members.
        earlier.retain(|id| *id != from.0 && !cluster.is_removed(*id));
        earlier.extend((status.is_none() && cluster.member(from.0).is_some()).then_some(from.0));
        let is_known = |(new, old): (&Arc<Status>, &Arc<Status>)| {
            new.process == old.process && new.number <= old.number
        };
        if status.zip(peers.get(&from)).is_some_and(is_known) {
            return;
        }
        if status.zip(peers.get(&from)).is_some_and(|(new, old)| new.process != old.process) {
            self.integrity.checksums.forget(from);
        }
        let senders = [self.raft.leader(), self.snapshots.incoming.as_ref().map(Incoming::from)];
        let is_needed = |id: NodeId| cluster.member(id.0).is_some() || senders.contains(&Some(id));
        dropped.extend(peers.extract_if(.., |id, _| *id == from || !is_needed(*id)).map(|it| it.0));
        dropped.remove(&from);
        while dropped.len() > DROPPED_MAX {
            dropped.pop_first();
        }
        peers.extend(status.map(|status| (from, status.clone())));
    }
}
