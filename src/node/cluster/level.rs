//! The cluster level: a feature version that makes all members apply entries in the same way (`version::LEVELS`).
//! Members tell the leader which level they support. When all of them, including learners, support a higher level than
//! the current one, the leader raises it with an entry. Releases without levels announce nothing, which keeps the
//! cluster at level 1.
//!
//! The level is never lowered. A member that does not support a new level exits before it appends the entry or installs
//! a snapshot with that level.

use std::collections::BTreeMap;

use prost::Message;

use crate::apply::envelope::{self, Kind, LevelSetRequest, Request};
use crate::node::limits::VERSION_CHECK_MS;
use crate::node::message::PeerMessage;
use crate::node::{Node, StopReason, cluster::members};
use crate::raft::{Entry, EntryKind, NodeId};
use crate::version::{self, TooOld};

/// The highest cluster feature level (the version of the rules for applying entries) that this release supports.
pub const SUPPORTED_LEVEL: u16 = version::LEVEL;

#[derive(Default)]
pub(in crate::node) struct Levels {
    next_ms: u64,
    /// The leader that this member last saw. When the leader changes, this member tells the new one which cluster
    /// feature level it supports.
    leader: Option<NodeId>,
    /// The highest cluster feature level that each peer supports, and the time in ms at which the peer announced it.
    supported: BTreeMap<NodeId, (u16, u64)>,
}

impl Node {
    /// The oldest version of the peer protocol that a member of this cluster may speak.
    pub fn minimum_peer_version(&self) -> u16 {
        version::peer_protocol_min(self.applier.level)
    }

    /// Records the highest cluster feature level that peer `from` supports.
    pub(in crate::node) fn handle_supports(&mut self, from: NodeId, level: u16) {
        // Only ringd members send this message, so the sender may have just migrated from etcd.
        self.forget_etcd(|id| id == from);
        if self.applier.cluster.member(from.0).is_some() {
            let levels = &mut self.background.checks.levels;
            let before = levels.supported.insert(from, (level, self.now_ms));
            if before.is_none_or(|(before, _)| before != level) {
                // Check right away: this may be the last member that the leader was waiting for.
                levels.next_ms = self.now_ms;
            }
        }
    }

    /// Forgets which cluster feature level a member supports, because the member now runs etcd.
    pub(in crate::node) fn forget_support(&mut self, id: NodeId) {
        self.background.checks.levels.supported.remove(&id);
    }

    pub(in crate::node) fn is_changing_members(&self) -> bool {
        self.raft.unapplied().any(|entry| entry.kind == EntryKind::ConfChange)
    }

    /// The highest cluster feature level that this member asks for. Each level ends the way back to a release, so it is
    /// asked for only if it brings something.
    fn wanted_level(&self) -> u16 {
        let useful =
            if self.log.compression.is_enabled() { u16::MAX } else { version::UNCOMPRESSED };
        self.applier.options().level_max.min(useful)
    }

    pub(in crate::node) fn check_level(&mut self) {
        let (leader, level) = (self.raft.leader(), self.wanted_level());
        let levels = &mut self.background.checks.levels;
        let is_due = levels.next_ms <= self.now_ms || levels.leader != leader;
        if self.applier.level >= level || !is_due {
            return;
        }
        levels.next_ms = self.now_ms + VERSION_CHECK_MS;
        levels.leader = leader;
        match leader {
            Some(leader) if leader != self.raft.id() => {
                self.messages.push((leader, PeerMessage::Supports { level }));
            }
            Some(_) if self.may_raise_level() => self.raise_level(),
            // The obstacle is brief, so check again sooner than usual.
            Some(_) => {
                self.background.checks.levels.next_ms = self.now_ms + self.options.heartbeat_ms
            }
            None => {}
        }
    }

    /// Whether this leader may raise the cluster feature level now. It may not during a membership change, because a
    /// new member has not yet announced which level it supports.
    fn may_raise_level(&self) -> bool {
        self.raft.is_accepting() && self.is_caught_up() && !self.is_changing_members()
    }

    fn raise_level(&mut self) {
        let cluster = &self.applier.cluster;
        self.background.checks.levels.supported.retain(|id, _| cluster.member(id.0).is_some());
        let level = cluster.members().map(|member| self.supported_by(NodeId(member.id))).min();
        let level = level.filter(|level| *level > self.applier.level);
        let Some((level, release)) =
            level.and_then(|level| Some((level, version::release_of(level)?)))
        else {
            return;
        };
        tracing::info!(
            cluster_level = level,
            release,
            "all members support a higher cluster level; raising it"
        );
        let request = LevelSetRequest { level: level.into(), release: release.to_owned() };
        // If this is rejected, the next check proposes it again.
        self.propose_as_leader(None, Kind::Level, &request.encode_to_vec());
    }

    /// Whether a member has announced which cluster feature level it supports. Only ringd members announce one.
    pub(in crate::node) fn has_announced_level(&self, id: NodeId) -> bool {
        self.background.checks.levels.supported.contains_key(&id)
    }

    /// The highest cluster feature level that a member supports. 0 if the member has announced none. Also 0 if it has
    /// been unreachable since its announcement, because it may have restarted with an earlier release.
    fn supported_by(&self, id: NodeId) -> u16 {
        if id == self.raft.id() {
            return self.wanted_level();
        }
        let supported = self.background.checks.levels.supported.get(&id);
        let supported = supported.filter(|(_, said_ms)| self.is_heard_since(id, *said_ms));
        supported.map_or(0, |(level, _)| *level)
    }

    /// Whether this release can decode and apply the `entries` that a peer has sent, so that they may be appended to
    /// the log. The check must come before the append: entries in the log are applied unchecked, also at every restart.
    pub(in crate::node) fn can_append(&mut self, from: NodeId, entries: &[Entry]) -> bool {
        let (level_max, mut beyond) = (self.applier.options().level_max, None);
        let is_decodable = |entry: &Entry| match entry.kind {
            EntryKind::Normal => {
                match envelope::unwrap_checking(entry.data.clone()).map(|it| it.request) {
                    Ok(Request::Level(raised)) if raised.level > level_max.into() => {
                        beyond.get_or_insert(raised);
                        true
                    }
                    decoded => decoded.is_ok(),
                }
            }
            EntryKind::ConfChange => members::is_decodable_change(&entry.data),
        };
        if !entries.iter().all(is_decodable) {
            // The leader resends the entries again and again, so log this only once.
            if !std::mem::replace(&mut self.cluster.logged_undecodable_entries, true) {
                tracing::error!(
                    member = %format_args!("{:x}", from.0),
                    "another member sends log entries that this release cannot apply"
                );
            }
            return false;
        }
        if let Some(LevelSetRequest { release, .. }) = beyond {
            // Stop before the entry is in the log: this release could neither apply nor skip it.
            self.stop_reason = Some(StopReason::TooOld(TooOld { release }));
            return false;
        }
        true
    }
}
