//! Passes a person's choice of a store on to a member that runs on an outline. That member has no users, so it serves no
//! client. The chosen member takes the request instead, and *offers* its store in its status.

use super::replacement::{Condition, ReplacementRefused};
use crate::node::Node;
use crate::node::limits::STORELESS_ELECTIONS;
use crate::raft::NodeId;

#[derive(Clone, Copy)]
pub(super) struct Offer {
    pub member: NodeId,
    until_ms: u64,
}

impl Node {
    /// Offers this member's store to `member`, because a person has decided so.
    pub(crate) fn offer_store(&mut self, member: NodeId) -> Result<(), ReplacementRefused> {
        if self.forked_members().any(|id| id == member) {
            return Err(ReplacementRefused::Forked);
        }
        if !self.runs_on_outline(member) || !self.is_running(member) {
            return Err(ReplacementRefused::NotOnOutline);
        }
        if self.store_condition(self.raft.id()) != Condition::Sound {
            return Err(ReplacementRefused::NoSource);
        }
        // The offer outlasts one restart of the member.
        let until_ms = self.now_ms + STORELESS_ELECTIONS * self.options.election_ms;
        self.integrity.offer = Some(Offer { member, until_ms });
        Ok(())
    }

    fn runs_on_outline(&self, member: NodeId) -> bool {
        self.status_of(member).is_some_and(|status| status.store.is_outline)
    }

    /// Ends this member's offer, or accepts that of another. Runs once per heartbeat.
    pub(super) fn continue_offers(&mut self) {
        let is_open = |it: &Offer| self.now_ms < it.until_ms && self.runs_on_outline(it.member);
        self.integrity.offer = self.integrity.offer.filter(is_open);
        if self.has_store() || self.chosen_source().is_some() {
            return;
        }
        let own = Some(self.raft.id().0);
        let offers = |id: &NodeId| self.status_of(*id).is_some_and(|it| it.store.offered_to == own);
        let mut peers = self.peers().map(|(id, _)| id);
        let source = peers.find(|id| offers(id) && self.is_running(*id));
        drop(peers);
        if let Some(source) = source {
            // After a refusal, the next heartbeat tries again while the offer lasts.
            let _ = self.request_store_replacement(source);
        }
    }
}
