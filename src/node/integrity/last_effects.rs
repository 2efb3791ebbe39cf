//! Before a damaged store is replaced, a peer must confirm the effects of all entries that it has applied. The store may
//! also have had wrong data under valid checksums, and have decided a write since the leader's last comparison. Its
//! successor would apply that entry like the other members, and no trace of the difference would be left.
//!
//! If the peer disagrees, the store stays and raises CORRUPT. If no peer can answer, or the effects are unknown, the store
//! is set aside.

use serde::{Deserialize, Serialize};

use super::checksum::Checksum;
use crate::node::{Node, PeerMessage};
use crate::raft::NodeId;

/// The state of a store after the entry at `index`. The other fields are those of [`Checksum`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Effects {
    index: u64,
    revision: u32,
    base: u64,
    total: u32,
}

#[derive(Default)]
pub(super) struct LastEffects {
    unconfirmed: Option<Effects>,
    /// Whether the store was unusable before this member could learn its effects.
    are_unknown: bool,
    /// The transfer whose store is ready to be installed, and since when. No entry is applied meanwhile.
    ready: Option<(u64, u64)>,
}

impl Node {
    /// The effects of the entries that this member has applied to its store.
    pub(crate) fn last_effects(&self) -> Option<Effects> {
        let Checksum { to: index, revision, base, total, .. } = self.latest_checksum()?;
        (self.has_store() && index > 0).then_some(Effects { index, revision, base, total })
    }

    /// Takes over the effects from the process that has found the store unusable.
    pub(crate) fn inherit_effects(&mut self, effects: Option<Effects>) {
        self.integrity.last_effects.unconfirmed = effects;
        self.integrity.last_effects.are_unknown = effects.is_none();
    }

    /// Whether the store that is about to be replaced is damaged, and no peer has confirmed its effects.
    pub(super) fn has_unconfirmed_effects(&self) -> bool {
        let LastEffects { unconfirmed, are_unknown, .. } = &self.integrity.last_effects;
        // A snapshot from Raft waits for no confirmation.
        let is_unasked = self.has_store() && self.needs_store() && !self.is_store_final();
        unconfirmed.is_some() || *are_unknown || is_unasked
    }

    /// Whether the store is about to be replaced, and must decide no further write.
    pub(in crate::node) fn is_store_final(&self) -> bool {
        let Some((transfer, _)) = self.integrity.last_effects.ready else { return false };
        self.has_store() && self.store_request().is_some_and(|it| it.transfer == transfer)
    }

    /// Whether the requested store must wait for a confirmation. Call it once nothing else holds that store back.
    pub(in crate::node) fn waits_for_confirmation(&mut self) -> bool {
        let Some(request) = self.store_request().filter(|_| self.chosen_source().is_none()) else {
            return false;
        };
        // The effects are final only after a suspended entry.
        if self.applier.store.is_suspended() {
            return true;
        }
        let ready = self.integrity.last_effects.ready.filter(|it| it.0 == request.transfer);
        let (_, since_ms) = ready.unwrap_or((request.transfer, self.now_ms));
        if ready.is_none() {
            self.integrity.last_effects.ready = Some((request.transfer, since_ms));
            if self.has_store() {
                self.integrity.last_effects.unconfirmed = self.last_effects();
            }
            self.ask_for_confirmation();
        }
        self.integrity.last_effects.unconfirmed.is_some()
            && self.now_ms < since_ms + self.options.election_ms
    }

    /// Runs once per heartbeat, because a peer may have yet to apply the entry.
    pub(super) fn ask_for_confirmation(&mut self) {
        if !self.needs_store() {
            self.integrity.last_effects.unconfirmed = None;
        }
        let Some(Effects { index, .. }) = self.integrity.last_effects.unconfirmed else { return };
        let has_store = |id: &NodeId| self.status_of(*id).is_some_and(|it| it.store.has_store);
        let peers: Vec<NodeId> = self.peers().map(|(id, _)| id).filter(has_store).collect();
        for id in peers {
            self.messages.push((id, PeerMessage::Checksum { from: index, to: index }));
        }
    }

    pub(super) fn confirm_effects(&mut self, peer: NodeId, theirs: Checksum) {
        let unconfirmed = &mut self.integrity.last_effects.unconfirmed;
        let Some(own) = unconfirmed.take_if(|own| own.index == theirs.to) else { return };
        let Effects { index, revision, base, total } = own;
        // Both ranges are empty, so that only the totals count.
        let own = Checksum { from: index, to: index, sum: 0, revision, base, total };
        if !own.agrees_with(&Checksum { from: index, sum: 0, ..theirs }) {
            tracing::error!(
                remote_peer_id = %format_args!("{:x}", peer.0),
                index,
                "members differ: log entries have had other effects on this damaged store"
            );
            self.integrity.old_store.differs = true;
        }
    }
}
