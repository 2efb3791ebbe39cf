//! Decides about *strangers*: senders that are neither in this member's list nor removed from it.
//!
//! A stranger is either a member that has joined while this one lagged, or a member of another cluster with the same
//! IDs. A rollback, a forced start and a restore each create such a cluster. A stranger with a status and a history ID
//! is compared in `copies` and `cluster_identity`. etcd and earlier releases lack one or both, so these rules apply:
//!
//! - A stranger from another *epoch* of Raft terms is refused. Each forced start begins a new epoch.
//! - A stranger is refused if its entries contradict the committed ones.
//! - A stranger must wait while a listed member may lead. If it is a member, that leader sends the entry that adds it.
//! - A stranger is refused if it is still unlisted after a linearizable read. Only a voter leads or asks for votes, and
//!   the entry that adds a voter is committed.
//!
//! A waiting or refused stranger gets no response, because it would adopt this member's term.

use std::collections::BTreeSet;

use super::cluster_identity::{Claim, Conflict, History, claims_leadership};
use crate::apply::FOUNDING_INDEX;
use crate::node::limits::{CONFLICTS_MAX, STRANGER_WAIT_ELECTIONS};
use crate::node::{Node, PeerMessage, SnapshotMessage};
use crate::raft::{EntryKind, NodeId, Term};

#[derive(Default)]
pub(super) struct Strangers {
    /// When this member last heard a listed leader, or else had its first turn.
    listed_leader_ms: Option<u64>,
    /// The strangers that have claimed leadership or asked for a vote, and are not decided yet.
    undecided: BTreeSet<NodeId>,
    /// The running linearizable read, and the strangers that were undecided when it began.
    read: Option<(u64, BTreeSet<NodeId>)>,
    /// The strangers that belong to another cluster.
    foreign: BTreeSet<NodeId>,
}

impl Node {
    pub(in crate::node) fn is_stranger(&self, id: NodeId) -> bool {
        self.applier.cluster.member(id.0).is_none() && !self.applier.cluster.is_removed(id.0)
    }

    /// Whether to admit `message` from the stranger `from`, whose `claim` shows no other history.
    pub(super) fn admits_stranger_message(
        &mut self,
        from: NodeId,
        claim: Claim,
        message: &PeerMessage,
    ) -> bool {
        let is_foreign = self.integrity.strangers.foreign.contains(&from);
        let is_leader = self.raft.leader() == Some(from);
        if !claims_leadership(message) {
            return !is_foreign && (is_leader || !needs_membership(message));
        }
        let is_comparable = claim.history != History::Unknown && self.status_of(from).is_some();
        if is_foreign
            || self.is_from_other_epoch(message)
            || self.contradicts_commits(message)
            || (!is_comparable && self.is_alone())
        {
            self.refuse_stranger(from);
            return false;
        }
        if is_comparable {
            return true;
        }
        let is_admitted = is_leader || !self.expects_listed_leader();
        let undecided = &mut self.integrity.strangers.undecided;
        if undecided.len() < CONFLICTS_MAX && undecided.insert(from) && !is_admitted {
            tracing::warn!(
                remote_peer_id = %format_args!("{:x}", from.0),
                remedy = "if this lasts, move the leadership to a member that this one knows",
                "ignoring an unknown leader or candidate, until a known leader confirms it or stays away"
            );
        }
        is_admitted
    }

    /// A forced start removes all others, so no member ever follows its cluster into another epoch.
    fn is_from_other_epoch(&self, message: &PeerMessage) -> bool {
        // A member without entries has no epoch yet.
        self.applier.applied_index() > FOUNDING_INDEX
            && term_of(message).is_some_and(|term| self.raft.is_of_other_epoch(term))
    }

    /// Whether this member is the only voter. It then cannot have missed an addition.
    fn is_alone(&self) -> bool {
        self.raft.configuration().is_sole_voter(self.raft.id())
            && self.raft.unapplied().all(|entry| entry.kind != EntryKind::ConfChange)
    }

    /// Whether this member waits for a listed leader. It waits without a limit if it knows of a second cluster.
    fn expects_listed_leader(&self) -> bool {
        let has_joined = self.applier.cluster.member(self.raft.id().0).is_some();
        let since_ms = self.integrity.strangers.listed_leader_ms.unwrap_or(self.now_ms);
        let wait_ms = STRANGER_WAIT_ELECTIONS * self.options.election_ms;
        has_joined && (self.now_ms < since_ms + wait_ms || self.is_fork_known())
    }

    fn refuse_stranger(&mut self, id: NodeId) {
        let foreign = &mut self.integrity.strangers.foreign;
        foreign.extend((foreign.len() < CONFLICTS_MAX).then_some(id));
        self.refuse(id, Conflict::Id);
        self.note_fork();
    }

    /// Begins a linearizable read if a stranger is undecided. Runs once per heartbeat.
    pub(in crate::node) fn check_strangers(&mut self) {
        // Only listed members count as heard.
        if self.hears_leader() || self.integrity.strangers.listed_leader_ms.is_none() {
            self.integrity.strangers.listed_leader_ms = Some(self.now_ms);
        }
        let mut undecided = std::mem::take(&mut self.integrity.strangers.undecided);
        undecided.retain(|id| self.is_stranger(*id));
        let is_due = !undecided.is_empty()
            && self.integrity.strangers.read.is_none()
            && self.raft.leader().is_some();
        if is_due {
            self.integrity.strangers.read = Some((self.read(), undecided.clone()));
        }
        self.integrity.strangers.undecided = undecided;
    }

    /// Returns false if [`Node::check_strangers`] has not requested this read.
    pub(in crate::node) fn stranger_read_done(&mut self, read: u64, is_confirmed: bool) -> bool {
        let own = self.integrity.strangers.read.take_if(|(own, _)| *own == read);
        let Some((_, checked)) = own else { return false };
        for id in checked.into_iter().filter(|_| is_confirmed) {
            self.integrity.strangers.undecided.remove(&id);
            if self.is_stranger(id) {
                self.refuse_stranger(id);
            }
        }
        true
    }
}

/// Whether only a member may send `message`, because it can change the term or the data, or makes this member show its term.
fn needs_membership(message: &PeerMessage) -> bool {
    matches!(
        message,
        PeerMessage::Raft(_)
            | PeerMessage::Propose { .. }
            | PeerMessage::LeaseRenew { .. }
            | PeerMessage::LeaseTimeToLive { .. }
    )
}

fn term_of(message: &PeerMessage) -> Option<Term> {
    match message {
        PeerMessage::Raft(message) => Some(message.term),
        PeerMessage::Snapshot(
            SnapshotMessage::Offer { meta, .. } | SnapshotMessage::Database { meta, .. },
        ) => Some(meta.position.term),
        _ => None,
    }
}
