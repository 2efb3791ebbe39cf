//! The history claims on one connection. A claim states which cluster history a member belongs to
//! (`node::integrity::cluster_identity`). The local claim is sent before any message, and again whenever it changes. It bypasses
//! the send queue, which may drop messages. The same holds for the member's status (`node::Status`).
//!
//! ```text
//! kind  body
//!    9  status    the status as JSON                                     from version 4 on
//! ```

use std::sync::Arc;

use super::frame::{self, Frame};
use super::hello::STATUS_SINCE;
use super::{PeerError, codec};
use crate::node::{Claim, PeerMessage, Status};

const STATUS: u8 = 9;
/// Maximum length of an encoded status.
const STATUS_BYTES_MAX: usize = 256 << 10;

#[derive(Debug, Default)]
pub(super) struct Claims {
    own: Option<Claim>,
    sent: Option<Claim>,
    /// The peer's last report of where its data comes from: which bootstrap of the cluster, or which restore from a
    /// backup. It is used to detect members that share a cluster ID but have unrelated logs. Stays at the default value
    /// for older ringd releases and etcd, which send no report.
    pub theirs: Claim,
    own_status: Option<Arc<Status>>,
    is_status_due: bool,
    pub their_status: Option<Arc<Status>>,
}

impl Claims {
    pub fn set_own(&mut self, claim: Claim) {
        self.own = Some(claim);
    }

    pub fn set_own_status(&mut self, status: &Arc<Status>) {
        if self.own_status.as_ref().is_none_or(|own| !Arc::ptr_eq(own, status)) {
            (self.own_status, self.is_status_due) = (Some(status.clone()), true);
        }
    }

    /// Stores the peer's status if `frame` is one, and returns whether it is.
    pub fn receive_status(&mut self, version: u16, frame: &Frame) -> Result<bool, PeerError> {
        if frame.kind != STATUS || version < STATUS_SINCE {
            return Ok(false);
        }
        let body = Some(&frame.body).filter(|body| body.len() <= STATUS_BYTES_MAX);
        let status = body.and_then(|body| serde_json::from_slice(body).ok());
        self.their_status = Some(Arc::new(status.ok_or(PeerError::Malformed { kind: STATUS })?));
        Ok(true)
    }

    /// Prepares for a new connection to the peer. On each connection, both members report which bootstrap or backup
    /// restore of the cluster their data comes from. This call forgets the peer's report, and makes this member send
    /// its own again.
    pub fn reset(&mut self) {
        let (own, own_status) = (self.own, self.own_status.take());
        *self =
            Claims { own, is_status_due: own_status.is_some(), own_status, ..Claims::default() };
    }

    pub fn has_output(&self) -> bool {
        self.own != self.sent || self.is_status_due
    }

    /// Appends to `out` the message that tells the peer which bootstrap or backup restore of the cluster this member's
    /// data comes from. Appends nothing if the peer already has the current information, or if the protocol `version`
    /// lacks that message.
    pub fn take_output(&mut self, version: u16, out: &mut Vec<u8>) {
        if let Some(claim) = self.own.filter(|_| self.own != self.sent) {
            codec::encode(&PeerMessage::History(claim), version, out);
        }
        // The status follows the claim, because it means nothing to a member of another history.
        if std::mem::take(&mut self.is_status_due)
            && let Some(status) = self.own_status.as_ref().filter(|_| version >= STATUS_SINCE)
        {
            // This cannot fail: there are only numbers and lists.
            let json = serde_json::to_vec(&**status).unwrap_or_default();
            frame::put(out, STATUS, |out| out.extend(json));
        }
        // Also if the version has no claims, or `has_output` would stay true forever.
        self.sent = self.own;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A status of protocol version 4. Its names must keep their meaning.
    const JSON: &str = r#"{"number":3,"process":5,"later":1,
        "start":{"chain":{"origin":7,"first":1,"tokens":[8]},"peer_urls":["u"]},
        "terms":[{"term":2,"index":2,"proposal":[3,4]}]}"#;

    fn frame(body: &'static str) -> Frame {
        Frame { kind: STATUS, body: body.into() }
    }

    #[test]
    fn status_is_read_from_version_4_on_and_sent_once_per_connection() {
        let mut claims = Claims::default();
        assert_eq!(claims.receive_status(3, &frame(JSON)), Ok(false));
        assert!(claims.receive_status(4, &frame("[1,")).is_err());
        assert_eq!(claims.receive_status(4, &frame(JSON)), Ok(true));
        let status = claims.their_status.clone().unwrap();
        assert_eq!(status.start.chain.last().map(|start| start.token), Some(8));
        assert!(status.terms != Default::default() && status.start.peer_urls == ["u"]);

        for (version, frames) in [(3, 0), (4, 1)] {
            let mut out = Vec::new();
            claims.reset();
            for _ in 0..2 {
                claims.set_own_status(&status);
                claims.take_output(version, &mut out);
            }
            assert_eq!(out.windows(6).filter(|it| it == b"tokens").count(), frames);
        }
    }
}
