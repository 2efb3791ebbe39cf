//! Keeps out a founder that still has the data from before a restore or a second founding, and no history ID to show it.
//!
//! A founder that has never published its client URLs here may be late, or may belong to the old cluster. Releases before
//! 0.3.0 send no ID in either case, but they store the history marker as an ordinary entry. So a member asks such a leader
//! for the entry at the marker's index before it acknowledges anything.

use std::collections::BTreeMap;

use super::cluster_identity::{Conflict, History, claims_leadership, is_about_votes};
use crate::apply::history::{EMPTY_ORIGIN, Mark};
use crate::node::{Node, PeerMessage};
use crate::raft::{Body, LogIndex, LogPosition, Message, NodeId};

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
        let Some((id, index)) = self.marker_to_prove(from) else { return true };
        if self.integrity.old_founders.is_related.contains_key(&from) {
            self.refuse(from, Conflict::Id);
            return false;
        }
        let PeerMessage::Raft(Message { term, body, .. }) = message else { return true };
        let is_related = match body {
            _ if *term < self.raft.term() => return true,
            // Before a restart, this member has acknowledged entries of that leader.
            Body::Heartbeat { commit, .. } if commit.0 > 0 => true,
            Body::Append { prev, entries, .. } => {
                let Some(entry) = entries.iter().find(|entry| entry.index == index) else {
                    let hint = LogPosition { index: index.prev(), term: *term };
                    let body = Body::AppendRejected { prev: prev.index, hint };
                    let response = Message { from: self.raft.id(), to: from, term: *term, body };
                    self.messages.push((from, PeerMessage::Raft(response)));
                    return false;
                };
                Mark::of(&entry.data).is_some_and(|mark| mark.id == id)
            }
            _ => return true,
        };
        self.note_founder(from, is_related);
        is_related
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
            PeerMessage::Snapshot(_) => !has_id,
            // Releases before 0.3.0 store no ID, so they lack it even as real members.
            _ => is_about_votes(message) && (self.status_of(from).is_some() || self.is_etcd(from)),
        }
    }

    /// The history's ID and the index of its marker, if `from` has yet to show that its log has them.
    fn marker_to_prove(&self, from: NodeId) -> Option<(u64, LogIndex)> {
        let is_doubtful = self.cluster.older.contains(&from)
            && self.is_unpublished_founder(from)
            && self.integrity.old_founders.is_related.get(&from) != Some(&true);
        // Data that got its ID later, or by force, has it as its origin.
        let id = match is_doubtful.then(|| self.history())? {
            History::Bound { origin, id } if origin != id => id,
            _ => return None,
        };
        let applied = self.applier.history().filter(|record| record.id != 0);
        let index = applied.map(|record| LogIndex(record.index));
        Some((id, index.or_else(|| Some(self.first_request()?.index))?))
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

    /// Handles a new connection of the member `id`, which may have been emptied since the last one.
    pub(in crate::node) fn forget_founder(&mut self, id: NodeId) {
        self.integrity.old_founders.is_related.remove(&id);
    }
}
