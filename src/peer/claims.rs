//! The history claims on one connection (`node::history`). The own claim is sent ahead of all messages, and again
//! whenever it changes. It does not pass the queue, which may drop messages.

use super::codec;
use crate::node::{Claim, PeerMessage};

#[derive(Debug, Default)]
pub(super) struct Claims {
    own: Option<Claim>,
    sent: Option<Claim>,
    /// The last claim of the other side. Earlier releases and etcd send none.
    pub theirs: Claim,
}

impl Claims {
    pub fn set_own(&mut self, claim: Claim) {
        self.own = Some(claim);
    }

    /// A new connection begins.
    pub fn reset(&mut self) {
        *self = Claims { own: self.own, ..Claims::default() };
    }

    pub fn has_output(&self) -> bool {
        self.own != self.sent
    }

    /// Appends the own claim if it is new and `version` of the protocol has claims.
    pub fn take_output(&mut self, version: u16, out: &mut Vec<u8>) {
        if let Some(claim) = self.own.filter(|_| self.has_output()) {
            codec::encode(&PeerMessage::History(claim), version, out);
        }
        self.sent = self.own;
    }
}
