//! The history claims on one connection. A claim states which cluster history a member belongs to
//! (`node::integrity::cluster_identity`). The local claim is sent before any message, and again whenever it changes. It bypasses
//! the send queue, which may drop messages.

use super::codec;
use crate::node::{Claim, PeerMessage};

#[derive(Debug, Default)]
pub(super) struct Claims {
    own: Option<Claim>,
    sent: Option<Claim>,
    /// The peer's last report of where its data comes from: which bootstrap of the cluster, or which restore from a
    /// backup. It is used to detect members that share a cluster ID but have unrelated logs. Stays at the default value
    /// for older ringd releases and etcd, which send no report.
    pub theirs: Claim,
}

impl Claims {
    pub fn set_own(&mut self, claim: Claim) {
        self.own = Some(claim);
    }

    /// Prepares for a new connection to the peer. On each connection, both members report which bootstrap or backup
    /// restore of the cluster their data comes from. This call forgets the peer's report, and makes this member send
    /// its own again.
    pub fn reset(&mut self) {
        *self = Claims { own: self.own, ..Claims::default() };
    }

    pub fn has_output(&self) -> bool {
        self.own != self.sent
    }

    /// Appends to `out` the message that tells the peer which bootstrap or backup restore of the cluster this member's
    /// data comes from. Appends nothing if the peer already has the current information, or if the protocol `version`
    /// lacks that message.
    pub fn take_output(&mut self, version: u16, out: &mut Vec<u8>) {
        if let Some(claim) = self.own.filter(|_| self.has_output()) {
            codec::encode(&PeerMessage::History(claim), version, out);
        }
        // Also if the version has no claims, or `has_output` would stay true forever.
        self.sent = self.own;
    }
}
