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
use crate::raft::{self, Entry, EntryKind, NodeId};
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
    /// Whether the roles need exact grants, and the auth revision at which that was examined.
    needs_exact_grants: (bool, u64),
    /// The index of the last exact grant that has caused a warning.
    withheld: u64,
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

    /// Whether all members will apply a grant that replaces every permission with its range. An etcd member can join at
    /// any level.
    pub(crate) fn grants_exactly(&self) -> bool {
        self.applier.level >= version::EXACT_GRANTS && !self.may_have_etcd_members()
    }

    /// Whether `entry` is an exact grant that could reach an etcd member. Its proposer may lag, so the leader decides.
    pub(in crate::node) fn is_unsafe_grant(&self, entry: &[u8]) -> bool {
        envelope::members_of_exact_grant(entry).is_some_and(|known| {
            self.etcd_members() > 0
                || self.applier.cluster.members().any(|member| !known.contains(&member.id))
                || self.is_changing_members()
        })
    }

    /// Whether `message` would give an exact grant to a member that has moved to etcd since. That one gets a snapshot instead.
    #[inline]
    pub(in crate::node) fn withholds_exact_grant(&mut self, message: &raft::Message) -> bool {
        let raft::Body::Append { entries, .. } = &message.body else { return false };
        if !self.is_etcd(message.to) {
            return false;
        }
        let is_exact =
            |it: &&Entry| it.kind == EntryKind::Normal && envelope::is_exact_grant(&it.data);
        let Some(grant) = entries.iter().find(is_exact).map(|it| it.index.0) else { return false };
        if grant <= self.applier.applied_index() {
            self.raft.send_snapshot_to(message.to);
        } else if std::mem::replace(&mut self.background.checks.levels.withheld, grant) != grant {
            tracing::warn!(
                member = %format_args!("{:x}", message.to.0),
                remedy = "if writes do not resume, start the other ringd members; if there are none, stop this leader for ten seconds",
                "an etcd member gets no entries until the ringd members have committed a grant of a permission"
            );
        }
        true
    }

    pub(in crate::node) fn is_changing_members(&self) -> bool {
        self.raft.unapplied().any(|entry| entry.kind == EntryKind::ConfChange)
    }

    /// Whether a member is known to run etcd or a release without exact grants.
    pub(crate) fn has_members_without_exact_grants(&self) -> bool {
        let is_member = |id: &u64| self.applier.cluster.member(*id).is_some();
        self.etcd_members() > 0 || self.earlier_members().iter().any(is_member)
    }

    /// The highest cluster feature level that this member asks for. Each level ends the way back to a release, so it is
    /// asked for only if it brings something.
    fn wanted_level(&self) -> u16 {
        let compresses = self.log.compression.is_enabled();
        // The level of exact grants includes that of compression, which this member may have to prevent.
        let may_rise = compresses || self.applier.level >= version::COMPRESSION;
        let useful = match may_rise && self.background.checks.levels.needs_exact_grants.0 {
            true => version::EXACT_GRANTS,
            false => version::usual_level(compresses),
        };
        self.applier.options().level_max.min(useful)
    }

    pub(in crate::node) fn check_level(&mut self) {
        let (auth, levels) = (&self.applier.auth, &mut self.background.checks.levels);
        let (was_needed, revision) = levels.needs_exact_grants;
        if !was_needed && revision != auth.revision() && self.applier.level < version::EXACT_GRANTS
        {
            levels.needs_exact_grants = (auth.has_shared_keys(), auth.revision());
            if levels.needs_exact_grants.0 {
                levels.next_ms = self.now_ms;
            }
        }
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
            EntryKind::Normal => match envelope::unwrap(entry.data.clone()).map(|it| it.request) {
                Ok(Request::Level(raised)) if raised.level > level_max.into() => {
                    beyond.get_or_insert(raised);
                    true
                }
                decoded => decoded.is_ok(),
            },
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
