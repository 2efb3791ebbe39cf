//! Dispatches messages from other members, and tracks when each member was last heard from.

use crate::apply::UsersValue;
use crate::apply::omitted::Omitted;
use crate::mvcc::HashKvValue;
use crate::node::message::{PeerMessage, SnapshotMessage};
use crate::node::requests::proposals::Forwarded;
use crate::node::snapshot::Response;
use crate::node::{LeaseResponse, Node, StopReason};
use crate::raft::{self, Body, MEMBERS_MAX, NodeId, StepError};

/// The latest period during which messages from one member kept arriving, with no gap longer than an election timeout.
pub(in crate::node) struct ContactPeriod {
    id: NodeId,
    since_ms: u64,
    last_ms: u64,
}

/// Counters of the Raft append messages that this member has received from leaders, for metrics.
#[derive(Clone, Copy, Debug, Default)]
pub struct AppendCounts {
    pub received: u64,
    /// Appends that were rejected because the preceding entries were missing or different.
    pub rejected: u64,
}

/// The likely cause of a request timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeoutCause {
    Unknown,
    /// The request arrived around the time when the previous leader failed.
    LeaderFailure,
    ConnectionLost,
    /// There was no leader for the whole duration of the request.
    NoLeader,
}

impl Node {
    /// Handles a message from another member. The transport has verified that `from` is the sender.
    pub fn receive(&mut self, from: NodeId, message: PeerMessage, now_ms: u64) {
        self.now_ms = self.now_ms.max(now_ms);
        // Check this first, so that an ignored member does not count as connected.
        if self.refuses_founder(from) {
            return;
        }
        self.note_heard(from);
        match message {
            PeerMessage::Raft(message) => {
                self.show_to_backup(&message.body);
                self.handle_raft(from, message);
            }
            PeerMessage::Propose { id, attempt, term, kind, entry } => {
                self.handle_propose(from, Forwarded { id, attempt, term, kind, entry });
            }
            PeerMessage::Refused { id: 0, attempt: 0, .. } => self.handle_choke_notice(),
            PeerMessage::Refused { id, attempt, refusal } => self.refused(id, attempt, refusal),
            PeerMessage::Gone => self.handle_gone(from),
            PeerMessage::Supports { level } => self.handle_supports(from, level),
            PeerMessage::IsEtcd { release } => self.handle_is_etcd(from, release),
            PeerMessage::EtcdOmits(bits) => self.handle_etcd_omits(from, Omitted(bits)),
            // Only etcd members handle a promotion, and the request layer handles an `ExtraMessage`.
            PeerMessage::Promote { .. } => {}
            // The transport handles this message.
            PeerMessage::History(_) => {}
            PeerMessage::Checksum { from: after, to } => self.send_checksum(from, after, to),
            PeerMessage::ChecksumIs { checksum, history } => {
                self.handle_checksum(from, checksum, history);
            }
            PeerMessage::Damaged { member } => self.handle_damaged(from, member),
            PeerMessage::Snapshot(message) => self.handle_snapshot(from, message),
            PeerMessage::LeaseRenew { context, lease } => {
                self.handle_lease_renew(from, context, lease);
            }
            PeerMessage::LeaseRenewed { context, ttl_s, .. } => {
                self.complete_lease_request(context, LeaseResponse::Renewed { ttl_s });
            }
            PeerMessage::LeaseTimeToLive { context, lease } => {
                self.handle_lease_time_to_live(from, context, lease);
            }
            PeerMessage::LeaseTimeToLiveIs { context, granted_s, remaining_s, .. } => {
                let answer = LeaseResponse::TimeToLive { granted_s, remaining_s };
                self.complete_lease_request(context, answer);
            }
            PeerMessage::HashKv { context, revision } => {
                self.take_hash_request(from, context, revision);
            }
            PeerMessage::HashKvIs {
                context,
                revision,
                compact_revision,
                hash,
                auth_revision,
                users_hash,
            } => {
                let value = HashKvValue { hash, compact_revision, hash_revision: revision };
                let users = UsersValue { revision: auth_revision, hash: users_hash };
                self.handle_hash(from, context, value, users);
            }
        }
    }

    /// Reports that messages to a member may have been lost. The member counts as down until it is heard from again.
    pub fn unreachable(&mut self, id: NodeId) {
        self.cluster.heard.retain(|heard| heard.id != id);
        self.raft.unreachable(id);
    }

    /// Records that the connection that carries heartbeats and votes to member `id` was established (`is_linked` is
    /// true) or lost.
    pub fn set_linked(&mut self, id: NodeId, is_linked: bool) {
        self.cluster.linked.retain(|(other, _)| *other != id);
        self.cluster.linked.extend(is_linked.then_some((id, self.now_ms)));
    }

    /// Records that the ringd member `id` has connected. `is_older` means that it runs a release before 0.3.0, which
    /// has neither random cluster IDs nor checksums of applied entries.
    pub(crate) fn note_release(&mut self, id: NodeId, is_older: bool) {
        self.forget_founder(id);
        let cluster = &self.applier.cluster;
        // A lagging member may not have its leader in the member list yet.
        let may_be = !cluster.is_removed(id.0) && self.cluster.older.len() < MEMBERS_MAX;
        if is_older && (may_be || cluster.member(id.0).is_some()) {
            self.cluster.older.insert(id);
            // Such a member has no checksums, so only a hash can show that its data differs.
            self.integrity.hash_check.expedite(self.now_ms);
        } else {
            self.cluster.older.remove(&id);
            // The member may have just been upgraded from a release that dropped the bump record.
            self.background.checks.bump_announced_term = raft::Term(0);
        }
    }

    /// Whether any member runs etcd, or a ringd release before 0.3.0.
    pub(crate) fn has_older_members(&self) -> bool {
        self.cluster.older.iter().any(|id| self.may_be_member(*id)) || self.etcd_members() > 0
    }

    /// Whether member `id` has been connected continuously since `since_ms`. The leader judges by the messages that it
    /// has received. A follower judges by the state of its connection to `id`, because followers exchange no messages.
    pub(in crate::node) fn is_connected_since(&self, id: NodeId, since_ms: u64) -> bool {
        if self.raft.is_leader() || id == self.raft.id() {
            return self.is_heard_since(id, since_ms);
        }
        self.cluster.linked.iter().any(|(other, up_ms)| *other == id && *up_ms <= since_ms)
    }

    /// Reports that a member could not be reached at any of its addresses.
    pub fn cannot_reach(&mut self, id: NodeId) {
        if !self.cluster.unreached.contains(&id) {
            self.cluster.unreached.push(id);
        }
    }

    /// Whether the reachable voters are too few for a quorum.
    pub fn lacks_majority(&self) -> bool {
        let voters = self.applier.cluster.voters();
        let reached =
            voters.filter(|member| !self.cluster.unreached.contains(&NodeId(member.id))).count();
        reached <= self.applier.cluster.voters().count() / 2
    }

    pub fn append_counts(&self) -> AppendCounts {
        self.cluster.appends
    }

    fn handle_raft(&mut self, from: NodeId, message: raft::Message) {
        // The transport has verified only `from`. A member must not vote or acknowledge for another one.
        if message.from != from {
            return;
        }
        let asks_for_votes =
            matches!(message.body, Body::PreVoteRequest { .. } | Body::VoteRequest { .. });
        if asks_for_votes && self.applier.cluster.is_removed(from.0) {
            // A removed member learns of its removal only from this response, whether it was offline or is asking on
            // purpose.
            if self.settled_removal().is_some() {
                self.messages.push((from, PeerMessage::Gone));
            }
            return;
        }
        if let Body::Append { entries, .. } = &message.body {
            let is_dropped = self.is_full() || !self.can_append(from, entries);
            self.cluster.rejoining.note_append(!entries.is_empty(), is_dropped, self.now_ms);
            if is_dropped {
                return;
            }
        }
        if let Body::Append { prev, entries, .. } = &message.body
            && let Some(index) = self.foreign_first_request(*prev, entries)
        {
            tracing::error!(
                remote_peer_id = %format_args!("{:x}", from.0),
                remedy = "restore all members with this release; or remove this one, empty it, and add it again",
                "this member was restored, but the leader's log did not begin with that backup"
            );
            let error =
                StepError::Diverged { leader: from, index, commit: self.raft.commit_index() };
            self.stop_reason = Some(StopReason::Contradiction(error));
            return;
        }
        if matches!(message.body, Body::Snapshot { .. }) {
            // Only the `snapshot` module passes these to Raft, once it has received the data.
            return;
        }
        self.cluster.appends.received += u64::from(matches!(message.body, Body::Append { .. }));
        if let Some(message) = self.normalize_etcd_message(from, message) {
            self.step(message);
            // This append may be the predecessor that buffered appends are waiting for.
            self.step_early();
        }
    }

    fn handle_snapshot(&mut self, from: NodeId, message: SnapshotMessage) {
        match message {
            // No leader has the term 0.
            SnapshotMessage::Offer { transfer, term: raft::Term(0), meta, length } => {
                self.handle_requested_offer(from, transfer, meta, length);
            }
            SnapshotMessage::Offer { transfer, meta, length, .. } => {
                self.handle_offer(from, transfer, meta, length);
            }
            SnapshotMessage::Piece { transfer, offset, data } => {
                self.note_snapshot_chunk();
                self.handle_chunk(from, transfer, offset, &data);
            }
            SnapshotMessage::Received { transfer, offset } => {
                self.handle_snapshot_response(from, transfer, Response::Received(offset));
            }
            SnapshotMessage::Complete { transfer } => {
                self.handle_snapshot_response(from, transfer, Response::Complete);
            }
            SnapshotMessage::Over { transfer } => {
                self.handle_snapshot_response(from, transfer, Response::Over);
            }
            SnapshotMessage::Database { transfer, meta, cluster } => {
                self.handle_database(from, transfer, meta, cluster);
            }
            // Only etcd members handle this message.
            SnapshotMessage::OfferDatabase { .. } => {}
            SnapshotMessage::Window { transfer, bytes } => {
                self.handle_snapshot_window(from, transfer, bytes);
            }
        }
    }

    pub(in crate::node) fn step(&mut self, message: raft::Message) {
        let is_of_member = self.applier.cluster.member(message.from.0).is_some();
        // Other errors only mean that Raft has dropped the message, which is as harmless as losing it.
        if let Err(error) = self.raft.step(message)
            && error.is_fatal()
        {
            self.stop_reason = Some(StopReason::Contradiction(error));
        }
        self.log.dropped.add(self.raft.take_dropped());
        // A leader commits entries until it has applied its own removal.
        if !is_of_member {
            self.count_log_as_known();
        }
    }

    fn note_heard(&mut self, id: NodeId) {
        let now_ms = self.now_ms;
        self.cluster.unreached.retain(|unreached| *unreached != id);
        match self.cluster.heard.iter_mut().find(|heard| heard.id == id) {
            Some(heard) => {
                if heard.last_ms + self.options.election_ms < now_ms {
                    // After a gap, the period of continuous contact begins again.
                    heard.since_ms = now_ms;
                }
                heard.last_ms = now_ms;
            }
            // Track only members, so that unknown senders cannot make the list grow.
            None if self.applier.cluster.member(id.0).is_some() => {
                self.cluster.heard.push(ContactPeriod { id, since_ms: now_ms, last_ms: now_ms });
            }
            None => {}
        }
    }

    /// Whether there has been no leader for three election timeouts, so that streams that require a leader must end.
    pub fn is_leaderless(&self) -> bool {
        let first_turn_ms = self.cluster.first_turn_ms.unwrap_or(self.now_ms);
        self.cluster.leadership.leader.is_none()
            && self.cluster.leadership.since_ms.max(first_turn_ms) + 3 * self.options.election_ms
                <= self.now_ms
    }

    /// The likely cause of the timeout of a request that arrived at `since_ms`.
    pub fn why_late(&self, since_ms: u64) -> TimeoutCause {
        let elected_ms = self.cluster.leadership.elected_ms;
        // As in etcd, assume that the previous leader failed up to two election timeouts before the last election.
        let lost_ms = elected_ms.saturating_sub(2 * self.options.election_ms);
        if since_ms > lost_ms && since_ms < elected_ms {
            return TimeoutCause::LeaderFailure;
        }
        let is_connected = match self.raft.leader() {
            None if self.cluster.leadership.since_ms <= since_ms => return TimeoutCause::NoLeader,
            None => true,
            Some(leader) if leader == self.raft.id() => {
                let voters = self.applier.cluster.voters();
                let heard = voters.filter(|m| self.is_heard_since(NodeId(m.id), since_ms)).count();
                heard > self.applier.cluster.voters().count() / 2
            }
            Some(leader) => self.is_heard_since(leader, since_ms),
        };
        if is_connected { TimeoutCause::Unknown } else { TimeoutCause::ConnectionLost }
    }

    /// Drops the per-peer state of removed members.
    pub(in crate::node) fn forget_removed_members(&mut self) {
        let configuration = self.raft.configuration();
        self.cluster.heard.retain(|heard| configuration.contains(heard.id));
        self.cluster.unreached.retain(|id| configuration.contains(*id));
        self.cluster.older.retain(|id| !self.applier.cluster.is_removed(id.0));
        self.cluster.linked.retain(|(id, _)| !self.applier.cluster.is_removed(id.0));
        self.requests.dedup.forget_removed_members(|id| configuration.contains(id));
        self.forget_removed_etcd();
    }

    /// Whether a member was heard from within the last election timeout. Always true for this member.
    pub fn is_heard(&self, id: NodeId) -> bool {
        self.is_heard_since(id, self.now_ms)
    }

    /// Whether messages from member `id` have kept arriving from the time `since_ms` until now, with no gap longer than
    /// one election timeout. Always true if `id` is this member.
    pub fn is_heard_since(&self, id: NodeId, since_ms: u64) -> bool {
        id == self.raft.id()
            || self.cluster.heard.iter().any(|heard| {
                heard.id == id
                    && heard.since_ms <= since_ms
                    && heard.last_ms + self.options.election_ms >= self.now_ms
            })
    }
}
