//! Interoperation with etcd members in a mixed cluster. They differ from ringd members as follows:
//!
//! - An etcd 3.7 leader sends each batch of appends in reverse order. Out-of-order appends are buffered here until
//!   their predecessors arrive, because a rejection would make the leader resend everything.
//! - An etcd leader throttles a follower until it responds to an append, even an append without entries.
//! - Proposals and read index requests carry no term. Any leader accepts them, and followers forward proposals.
//! - An etcd leader appends every membership change unchecked. So the proposer has to check the change, and has to use
//!   a separate request for a promotion.
//! - An initial etcd member begins its log with one committed entry per member, and ringd with a single entry. So it
//!   cannot follow a log that a ringd leader has begun.
//! - etcd members exit when the cluster version becomes higher than their own.
//! - Older releases omit some request checks (`src/apply/omitted.rs`).
//! - Simple tokens contain a different Raft index (`src/auth/tokens.rs`).
//!
//! Cluster levels (`level.rs`) need no special rule: etcd members never announce support for one.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::apply::omitted::Omitted;
use crate::membership::{Change, ProposedChange};
use crate::node::message::{PeerMessage, Refusal};
use crate::node::requests::proposals::Forwarded;
use crate::node::{Node, cluster::members};
use crate::raft::{
    Body, ConfChange, Entry, EntryKind, LogIndex, MEMBERS_MAX, Message, NodeId, Term,
};

/// Maximum number of Raft appends from an etcd leader that are buffered because they arrived out of order. etcd has at
/// most 512 appends in flight.
const EARLY_MAX: usize = 1_024;
/// Maximum total bytes of the buffered out-of-order appends from an etcd leader.
const EARLY_BYTES_MAX: usize = 32 << 20;
/// For how many heartbeat intervals a Raft append that arrived out of order is buffered, waiting for the appends before
/// it.
const EARLY_TIMEOUT_HEARTBEATS: u64 = 2;

/// The (major, minor) version of an etcd release.
type Release = (u16, u16);

/// Default maximum number of learners in a cluster with etcd members. Same as etcd's default of `--max-learners`.
const LEARNERS_MAX: usize = 1;

pub(in crate::node) struct EtcdInterop {
    pub(in crate::node) learners_max: usize,
    releases: BTreeMap<NodeId, Release>,
    /// For each member that runs an older etcd release: the permission and quota checks that the member skips when it
    /// applies a request. ringd must skip them too, or the members' states would diverge.
    omitted: BTreeMap<NodeId, Omitted>,
    /// Members whose last KV hash differed from this member's.
    hash_mismatches: BTreeSet<NodeId>,
    /// The etcd members that this leader ignores, and has already logged an error about. An etcd member is ignored if
    /// it was started as an initial member of a cluster that ringd bootstrapped or restored; see
    /// `Node::refuses_founder`.
    ignored_founders: BTreeSet<NodeId>,
    /// Learner promotions that this member has proposed: proposal ID to (learner ID, client's auth token).
    promotions: BTreeMap<u64, (u64, String)>,
    /// Outgoing messages that relay proposals from etcd members to the leader, as (leader ID, message). They are kept
    /// apart from this member's other outgoing messages, where a proposal may be dropped if no local client waits for
    /// it.
    pub(in crate::node) relayed: Vec<(NodeId, PeerMessage)>,
    /// Raft append messages that arrived from an etcd leader ahead of earlier ones, and wait for those. The key is the
    /// log index just before a message's first entry.
    early: BTreeMap<LogIndex, Message>,
    early_bytes: usize,
    /// The time at which the buffered out-of-order appends expire. If the appends before them have not arrived by then,
    /// the buffered ones are dropped, and the leader gets a rejection.
    early_until_ms: u64,
}

impl Default for EtcdInterop {
    fn default() -> EtcdInterop {
        EtcdInterop {
            learners_max: LEARNERS_MAX,
            releases: BTreeMap::new(),
            omitted: BTreeMap::new(),
            hash_mismatches: BTreeSet::new(),
            ignored_founders: BTreeSet::new(),
            promotions: BTreeMap::new(),
            relayed: Vec::new(),
            early: BTreeMap::new(),
            early_bytes: 0,
            early_until_ms: 0,
        }
    }
}

impl EtcdInterop {
    /// Records whether the KV hash of etcd member `id` differs from this member's. Returns true if it differs now but
    /// did not in the previous comparison. Such a first mismatch raises no alarm, because etcd can return a meaningless
    /// hash while it compacts.
    pub(in crate::node) fn is_first_mismatch(&mut self, id: NodeId, differs: bool) -> bool {
        let was_equal = !self.hash_mismatches.remove(&id);
        if differs {
            self.hash_mismatches.insert(id);
        }
        differs && was_equal
    }

    fn clear_early(&mut self) {
        self.early.clear();
        self.early_bytes = 0;
    }

    /// Buffers a Raft append that arrived out of order. `before` is the index before its first entry. Two appends with
    /// the same `before` are merged, because one of them may carry only a commit index.
    fn keep(&mut self, before: LogIndex, message: Message) {
        self.early_bytes += append_bytes(&message);
        let Some(other) = self.early.insert(before, message) else { return };
        self.early_bytes -= append_bytes(&other);
        let Some(kept) = self.early.get_mut(&before) else { return };
        let kept_bytes = append_bytes(kept);
        if let Body::Append { commit, entries, .. } = &mut kept.body
            && let Body::Append { commit: other_commit, entries: others, .. } = other.body
        {
            *commit = (*commit).max(other_commit);
            if others.len() > entries.len() {
                *entries = others;
            }
        }
        self.early_bytes = self.early_bytes + append_bytes(kept) - kept_bytes;
    }
}

fn append_bytes(message: &Message) -> usize {
    let Body::Append { entries, .. } = &message.body else { return 0 };
    entries.iter().map(Entry::size_bytes).sum()
}

impl Node {
    /// Sets the maximum number of learners in a cluster with etcd members.
    pub fn limit_learners(&mut self, max: usize) {
        self.cluster.interop.learners_max = max;
    }

    /// Whether the member runs etcd.
    pub fn is_etcd(&self, id: NodeId) -> bool {
        self.cluster.interop.releases.contains_key(&id)
    }

    /// The number of members that run etcd.
    pub fn etcd_members(&self) -> usize {
        self.etcd_releases().count()
    }

    fn etcd_releases(&self) -> impl Iterator<Item = Release> {
        let releases = self.cluster.interop.releases.iter();
        releases.filter(|(id, _)| self.may_be_member(**id)).map(|(_, release)| *release)
    }

    /// An unknown peer may be a new member while the list lags. Otherwise it is left over from before a forced start.
    pub(super) fn may_be_member(&self, id: NodeId) -> bool {
        let is_listed = |id: NodeId| self.applier.cluster.member(id.0).is_some();
        let is_current = || {
            self.raft.leader().is_some_and(is_listed)
                && self.applier.applied_index() >= self.raft.commit_index().0
                && self.snapshots.incoming.as_ref().is_none_or(|it| it.is_requested())
        };
        is_listed(id) || !(self.is_refused_peer(id) || is_current())
    }

    /// Whether a peer is not known to run ringd. After a restart, nothing is known of a peer that is down.
    pub(crate) fn may_have_etcd_members(&self) -> bool {
        // Only a leader hears of levels, but each peer gets the status of a member of 0.4.0 or later.
        let is_ringd = |id| self.has_announced_level(id) || self.status_of(id).is_some();
        self.peers().any(|(id, _)| self.is_etcd(id) || !is_ringd(id))
    }

    /// Whether any member runs etcd 3.6 or older.
    pub fn has_older_etcd(&self) -> bool {
        self.etcd_releases().any(|release| release < (3, 7))
    }

    /// The keys attached to a lease, or `None` if the store is corrupt. An etcd follower expects them in the leader's
    /// response to a TimeToLive request.
    pub fn keys_of_lease(&self, lease: i64) -> Option<Vec<Vec<u8>>> {
        let mut keys = self.applier.mvcc.reader(self.applier.store.view()).keys_of_lease(lease);
        let mut all = Vec::new();
        while let Some(key) = keys.next().ok()? {
            all.push(key.to_vec());
        }
        Some(all)
    }

    pub(in crate::node) fn handle_is_etcd(&mut self, from: NodeId, release: Release) {
        let cluster = &self.applier.cluster;
        // A joining or lagging member may not have its leader in the member list yet.
        let may_be =
            !cluster.is_removed(from.0) && self.cluster.interop.releases.len() < MEMBERS_MAX;
        if cluster.member(from.0).is_none() && !may_be {
            return;
        }
        // The member may have been upgraded. If its release still omits checks, `EtcdOmits` follows.
        self.cluster.interop.omitted.remove(&from);
        if self.cluster.interop.releases.insert(from, release).is_none() {
            let (major, minor) = release;
            tracing::info!(
                peer_id = %format_args!("{:x}", from.0),
                release = %format_args!("{major}.{minor}"),
                "peer is an etcd member"
            );
            self.forget_support(from);
            self.applier.auth.tokens.names_index_before = true;
        }
    }

    pub(in crate::node) fn handle_etcd_omits(&mut self, from: NodeId, omitted: Omitted) {
        if self.is_etcd(from) {
            self.cluster.interop.omitted.insert(from, omitted);
        }
    }

    /// Returns the permission and quota checks that at least one member is known to skip when it applies a request,
    /// because it runs an older etcd release.
    pub(crate) fn omitted_by_etcd(&self) -> Omitted {
        let members =
            self.cluster.interop.omitted.iter().filter(|(id, _)| self.may_be_member(**id));
        Omitted(members.fold(0, |all, (_, omitted)| all | omitted.0))
    }

    /// Returns the permission and quota checks that some member may skip when it applies a request, because it runs an
    /// older etcd release. If a member's release is not known yet, the result assumes the worst case for the current
    /// cluster version.
    pub(crate) fn possibly_omitted(&self) -> Omitted {
        let known = self.omitted_by_etcd();
        let version = &self.applier.cluster_version;
        // etcd 3.7 omits no permission checks.
        if version == crate::version::CLUSTER_VERSION
            || self.peers().all(|(id, _)| self.is_etcd(id) || self.has_announced_level(id))
        {
            return known;
        }
        Omitted(known.0 | Omitted::at_most(version).0)
    }

    /// Whether this leader must ignore `from`, because it is an etcd member that was started as an initial member of a
    /// cluster that ringd bootstrapped or restored. Such a member acknowledges entries that it does not have.
    pub(in crate::node) fn refuses_founder(&mut self, from: NodeId) -> bool {
        let must_ignore = self.is_etcd(from)
            && self.raft.is_leader()
            && self.applier.history().is_some()
            && self.is_unpublished_founder(from);
        if must_ignore && self.cluster.interop.ignored_founders.insert(from) {
            tracing::error!(
                peer_id = %format_args!("{:x}", from.0),
                "an etcd member cannot be a founder of a cluster that ringd has founded or restored, and is ignored; \
                 remove it with `etcdctl member remove`, delete its data, and add it again with `etcdctl member add`"
            );
        }
        must_ignore
    }

    pub(in crate::node) fn forget_removed_etcd(&mut self) {
        let removed: Vec<u64> = self.applier.cluster.removed().collect();
        self.forget_etcd(|id| removed.contains(&id.0));
    }

    /// Stops treating members as etcd members if `is_over` returns true for their ID. Used when a member has switched
    /// to ringd or was removed.
    pub(in crate::node) fn forget_etcd(&mut self, is_over: impl Fn(NodeId) -> bool) {
        let before = self.cluster.interop.releases.len();
        self.cluster.interop.releases.retain(|id, _| !is_over(*id));
        self.cluster.interop.omitted.retain(|id, _| !is_over(*id));
        if before > 0 && self.cluster.interop.releases.is_empty() {
            tracing::info!("the last etcd member has left; all members now run ringd");
            self.applier.auth.tokens.names_index_before = false;
        }
    }

    /// The lowest version among the etcd members.
    pub(in crate::node) fn lowest_etcd(&self) -> Option<Release> {
        self.etcd_releases().min()
    }

    /// Converts a Raft message from an etcd member to the form that ringd members send. Returns `None` for an
    /// out-of-order append, which is buffered.
    pub(in crate::node) fn normalize_etcd_message(
        &mut self,
        from: NodeId,
        mut message: Message,
    ) -> Option<Message> {
        if !self.is_etcd(from) {
            return Some(message);
        }
        if let Body::ReadIndexResponse { incarnation, context, .. } = &mut message.body {
            // etcd echoes only one number, so the transport has sent the sum of the incarnation and the context.
            *incarnation = self.options.first_id;
            *context = context.wrapping_sub(*incarnation);
        }
        if let Body::Append { entries, .. } = &mut message.body
            && let Some(omitted) = self.cluster.interop.omitted.get(&from)
        {
            let requests = entries.iter_mut().filter(|entry| entry.kind == EntryKind::Normal);
            // Mark the entries before they reach the log, so that a replay applies them in the same way.
            requests.for_each(|entry| omitted.mark(&mut entry.data));
        }
        let last = self.raft.last_index();
        match &message.body {
            // etcd sends this request without a term, and any leader may respond.
            Body::ReadIndex { .. } if message.term == Term(0) => message.term = self.raft.term(),
            Body::Append { prev, .. } => {
                let follows = self.raft.leader() == Some(from) && self.raft.term() == message.term;
                // With an empty log, reject the append at once, so that the leader learns where to begin.
                let is_early = follows && last > LogIndex(0) && prev.index > last;
                let bytes = append_bytes(&message);
                let interop = &mut self.cluster.interop;
                let has_capacity = interop.early.len() < EARLY_MAX
                    && interop.early_bytes + bytes <= EARLY_BYTES_MAX;
                let timeout_ms = EARLY_TIMEOUT_HEARTBEATS * self.options.heartbeat_ms;
                // A further early append is not progress, so it does not extend the deadline.
                if !is_early || interop.early.is_empty() {
                    interop.early_until_ms = self.now_ms + timeout_ms;
                }
                if is_early && has_capacity {
                    interop.keep(prev.index, message);
                    return None;
                }
                // etcd throttles a follower that does not respond, even to an append without entries.
                self.raft.answer_next_append();
            }
            _ => {}
        }
        Some(message)
    }

    /// Passes the buffered out-of-order appends from an etcd leader to Raft, once the appends before them have arrived
    /// or their deadline has passed.
    pub(in crate::node) fn step_early(&mut self) {
        while let Some((&before, _)) = self.cluster.interop.early.first_key_value() {
            let is_late = self.cluster.interop.early_until_ms <= self.now_ms;
            if before > self.raft.last_index() && !is_late {
                return;
            }
            let Some((_, message)) = self.cluster.interop.early.pop_first() else { return };
            self.cluster.interop.early_bytes -= append_bytes(&message);
            if before > self.raft.last_index() {
                // Raft rejects this append, and the leader then resends the others.
                self.cluster.interop.clear_early();
            } else {
                let timeout_ms = EARLY_TIMEOUT_HEARTBEATS * self.options.heartbeat_ms;
                self.cluster.interop.early_until_ms = self.now_ms + timeout_ms;
            }
            // The term may have changed while the append was buffered.
            if message.term == self.raft.term() {
                self.raft.answer_next_append();
                self.step(message);
            }
        }
    }

    pub(in crate::node) fn note_promotion(&mut self, proposal: u64, member: u64, token: &str) {
        // Promotions are removed only here, so this keeps the map bounded.
        self.cluster.interop.promotions.retain(|id, _| self.requests.proposals.is_open(*id));
        self.cluster.interop.promotions.insert(proposal, (member, token.to_owned()));
    }

    /// Builds the message that proposes a membership change to an etcd leader. Fails if the change risks the quorum.
    pub(in crate::node) fn change_for_etcd(
        &self,
        id: u64,
        attempt: u64,
        entry: Bytes,
    ) -> Result<PeerMessage, Refusal> {
        if let Some((member, token)) = self.cluster.interop.promotions.get(&id).cloned() {
            return Ok(PeerMessage::Promote { id, attempt, member, token });
        }
        let change = members::proposed(&entry).ok_or(Refusal::Invalid)?.change;
        // An etcd leader does not check the quorum. An invalid change is sent anyway, and gets its error when it is
        // applied.
        if self.applier.cluster.check(&change).is_ok() {
            self.check_quorum_after(&change)?;
        }
        let (term, kind) = (self.raft.term(), EntryKind::ConfChange);
        Ok(PeerMessage::Propose { id, attempt, term, kind, entry })
    }

    /// Returns the proposal ID under which to report the outcome of the membership change `applied`. That is usually
    /// the ID in the entry. But an etcd leader promotes a learner under an ID of its own; the result is then the ID of
    /// this member's pending request for that promotion.
    pub(in crate::node) fn proposal_id_for(&self, applied: &ProposedChange) -> u64 {
        if self.etcd_members() == 0 || self.requests.proposals.is_open(applied.proposal) {
            return applied.proposal;
        }
        let mut open = self
            .cluster
            .interop
            .promotions
            .iter()
            .filter(|(id, _)| self.requests.proposals.is_open(**id));
        let asked = open.find(|(_, (member, _))| applied.change == Change::Promote(*member));
        asked.map_or(applied.proposal, |(id, _)| *id)
    }

    /// Converts a proposal that an etcd member has forwarded into the form that a ringd leader appends. Proposals from
    /// ringd members are returned unchanged. Returns `None` if the caller has nothing to append: this member is a
    /// follower and has relayed the proposal to the leader, or the proposal was dropped.
    pub(in crate::node) fn convert_etcd_proposal(
        &mut self,
        from: NodeId,
        proposal: Forwarded,
    ) -> Option<Forwarded> {
        // Only proposals from etcd members have no term.
        if proposal.term != Term(0) {
            return Some(proposal);
        }
        let Forwarded { id, attempt, kind, mut entry, .. } = proposal;
        if kind == EntryKind::Normal
            && let Some(omitted) = self.cluster.interop.omitted.get(&from)
        {
            omitted.mark(&mut entry);
        }
        let term = self.raft.term();
        if self.raft.is_leader() {
            let entry = match kind {
                EntryKind::Normal => entry,
                // Rebuild the entry, because the Raft step for a change depends on the current members.
                EntryKind::ConfChange => {
                    let change = ConfChange::decode(&entry).ok()?;
                    let proposed = ProposedChange::decode(&change.context)?;
                    members::limited_change_entry(&self.applier.cluster, &proposed)
                }
            };
            return Some(Forwarded { id, attempt, term, kind, entry });
        }
        // Never send a proposal back to its sender, or it could circle between the two members.
        let leader = self.raft.leader().filter(|leader| *leader != from)?;
        let message = PeerMessage::Propose { id, attempt, term, kind, entry };
        self.cluster.interop.relayed.push((leader, message));
        None
    }
}
