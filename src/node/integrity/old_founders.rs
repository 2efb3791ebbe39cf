//! Keeps out a founder that still has the data from before a restore or a second founding, and no history ID to show it.
//!
//! A founder that has never published its client URLs here may be late, or may belong to the old cluster. Releases before
//! 0.3.0 send no ID in either case, but they store the history marker as an ordinary entry. So a member asks such a leader
//! for the entry at the marker's index before it acknowledges anything.
//!
//! A leader never sends entries again that it takes to be acknowledged. It may have that from this member before a restart,
//! or from the old member with the same ID. Such a leader is deposed, because a new term resets what it knows.

use std::collections::BTreeMap;

use super::cluster_identity::{Conflict, History, claims_leadership, is_about_votes};
use crate::apply::history::{EMPTY_ORIGIN, Mark};
use crate::node::{Node, PeerMessage};
use crate::raft::{Body, LogIndex, LogPosition, Message, NodeId, Term};

#[derive(Default)]
pub(super) struct OldFounders {
    /// Whether each founder's data has turned out to be from this history.
    is_related: BTreeMap<NodeId, bool>,
}

impl Node {
    /// Whether `message` from a member without a history ID may pass. A refusal is logged.
    pub(super) fn admits_founder(&mut self, from: NodeId, message: &PeerMessage) -> bool {
        if self.may_bring_old_data(from, message) {
            self.refuse(from, Conflict::Origin);
            return false;
        }
        let Some((Mark { id, origin, .. }, index)) = self.marker_to_prove(from) else {
            return true;
        };
        if self.integrity.old_founders.is_related.contains_key(&from) {
            self.refuse(from, Conflict::Id);
            return false;
        }
        let (term, body) = match message {
            PeerMessage::Raft(Message { term, body, .. }) if *term >= self.raft.term() => {
                (*term, body)
            }
            // A snapshot cannot show the marker. A restore needs all members on one release, while a founding does not.
            PeerMessage::Snapshot(_) if origin != EMPTY_ORIGIN && claims_leadership(message) => {
                self.note_founder(from, false);
                return false;
            }
            PeerMessage::Snapshot(_) => {
                return !claims_leadership(message) || self.raft.leader() == Some(from);
            }
            PeerMessage::Gone => return false,
            _ => return true,
        };
        let is_rival = term == self.raft.term() && self.raft.leader().is_some_and(|id| id != from);
        let (term, body) = match body {
            Body::Heartbeat { commit, .. } if commit.0 > 0 || is_rival => {
                (Term(term.0.saturating_add(1)), Body::HeartbeatResponse { round: 0 })
            }
            Body::Append { prev, entries, .. } => {
                if let Some(entry) = entries.iter().find(|entry| entry.index == index) {
                    let is_related = Mark::of(&entry.data).is_some_and(|mark| mark.id == id);
                    self.note_founder(from, is_related);
                    return is_related;
                }
                let hint = LogPosition { index: index.prev(), term };
                (term, Body::AppendRejected { prev: prev.index, hint })
            }
            _ => return true,
        };
        let response = Message { from: self.raft.id(), to: from, term, body };
        self.messages.push((from, PeerMessage::Raft(response)));
        false
    }

    /// Whether `message` could put data from before a restore or a second founding in this member's place.
    /// `foreign_first_request` covers the log entries of a member that has no ID yet.
    fn may_bring_old_data(&self, from: NodeId, message: &PeerMessage) -> bool {
        let (is_restored, has_id) = match self.history() {
            History::Unknown => return false,
            History::Founding { origin, .. } => (origin != EMPTY_ORIGIN, false),
            History::Bound { origin, id } => (![EMPTY_ORIGIN, id].contains(&origin), true),
        };
        // etcd is never a founder of a cluster that has an ID, even of one that began empty.
        let is_old_etcd = has_id && self.is_etcd(from);
        if !(is_restored || is_old_etcd)
            || !claims_leadership(message)
            || !self.is_unpublished_founder(from)
        {
            return false;
        }
        match message {
            _ if is_old_etcd => true,
            PeerMessage::Snapshot(_) => !has_id,
            // Releases before 0.3.0 store no ID, so they lack it even as real members.
            _ => is_about_votes(message) && (self.status_of(from).is_some() || self.is_etcd(from)),
        }
    }

    /// The history's marker and its index, if `from` has yet to show that its log has it.
    fn marker_to_prove(&self, from: NodeId) -> Option<(Mark, LogIndex)> {
        let is_doubtful = self.cluster.older.contains(&from)
            && self.is_unpublished_founder(from)
            && self.integrity.old_founders.is_related.get(&from) != Some(&true);
        // Data that got its ID later, or by force, has it as its origin.
        let mark = match is_doubtful.then(|| self.history())? {
            History::Bound { origin, id } if origin != id => Mark { id, origin, replaces: 0 },
            _ => return None,
        };
        let applied = self.applier.history().filter(|record| record.id != 0);
        let index = applied.map(|record| LogIndex(record.index));
        Some((mark, index.or_else(|| Some(self.first_request()?.index))?))
    }

    /// Whether a snapshot from `from` may be from another cluster with the same flags.
    pub(in crate::node) fn is_doubtful_founder(&self, from: NodeId) -> bool {
        self.marker_to_prove(from).is_some()
    }

    pub(super) fn note_founder(&mut self, id: NodeId, is_related: bool) {
        self.integrity.old_founders.is_related.insert(id, is_related);
        if !is_related {
            self.refuse(id, Conflict::Id);
        }
    }

    /// Handles a new connection of the member `id`. If it was refused, it may have been emptied since.
    pub(in crate::node) fn forget_founder(&mut self, id: NodeId) {
        self.integrity
            .old_founders
            .is_related
            .retain(|other, is_related| *other != id || *is_related);
    }
}
