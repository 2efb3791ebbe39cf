//! The history claims on one connection. A claim states which cluster history a member belongs to
//! (`node::cluster_identity`). The local claim is sent before any message, and again whenever it changes. It bypasses
//! the send queue, which may drop messages.

use super::codec;
use crate::node::{Claim, PeerMessage};

#[derive(Debug, Default)]
pub(super) struct Claims {
    own: Option<Claim>,
    sent: Option<Claim>,
    /// What the peer last reported about the bootstrap or restore that its log descends from. The report tells apart
    /// clusters that share a cluster ID. Older ringd releases and etcd send no report, which leaves the default value.
    pub theirs: Claim,
}

impl Claims {
    pub fn set_own(&mut self, claim: Claim) {
        self.own = Some(claim);
    }

    /// Resets the state for a new connection. This member's report of which cluster its log belongs to (its `Claim`)
    /// will then be sent again, and the peer's report is forgotten.
    pub fn reset(&mut self) {
        *self = Claims { own: self.own, ..Claims::default() };
    }

    pub fn has_output(&self) -> bool {
        self.own != self.sent
    }

    /// Appends this member's report of which cluster its log belongs to (its `Claim`) to `out`. Appends nothing if the
    /// current report was already sent, or if the protocol `version` has no message for it.
    pub fn take_output(&mut self, version: u16, out: &mut Vec<u8>) {
        if let Some(claim) = self.own.filter(|_| self.has_output()) {
            codec::encode(&PeerMessage::History(claim), version, out);
        }
        // Also if the version has no claims, or `has_output` would stay true forever.
        self.sent = self.own;
    }
}
