//! The peer messages that are new in protocol version 4. They are sent as JSON.
//!
//! [`PeerMessage`] is public, so it cannot get more variants. These messages travel in a `Promote` of member 0, which
//! is no member's ID. Only members that send a status may get them.

use serde::{Deserialize, Serialize};

use super::{Node, PeerMessage};
use crate::raft::NodeId;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ExtraMessage {
    /// A `LeaseRenew` that the leader must authorize, because the sender's state is old.
    Renew { context: u64, lease: i64, user: RemoteUser },
    /// Response to a `Renew` that is not permitted. `error` is the text for the client.
    Denied { context: u64, error: String },
    /// Asks for the highest index that clients may know through the receiver.
    Poll { context: u64 },
    /// Response to `Poll`.
    Applied { context: u64, index: u64 },
    /// Streams of the sender have requested progress, and watch the prefixes with these checksums.
    Watched { prefixes: Vec<u32> },
    /// A client of the sender has read a prefix that the receiver has named in `Watched`.
    Read { prefix: u32, revision: i64 },
}

/// The caller of a renewal, as the member with its stream has identified it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RemoteUser {
    Anonymous,
    Certificate {
        name: String,
    },
    /// A token that is valid at the sender. It counts as long as the user's stored password has this checksum.
    Token {
        name: String,
        password_checksum: u32,
    },
    /// A JWT of another auth revision than the sender's.
    Jwt {
        name: String,
        revision: u64,
    },
}

impl RemoteUser {
    pub fn name(&self) -> &str {
        match self {
            RemoteUser::Anonymous => "",
            RemoteUser::Certificate { name }
            | RemoteUser::Token { name, .. }
            | RemoteUser::Jwt { name, .. } => name,
        }
    }
}

impl ExtraMessage {
    pub fn wrap(&self) -> PeerMessage {
        // This cannot fail: there are only strings, numbers and lists.
        ExtraMessage::wrap_json(serde_json::to_string(self).unwrap_or_default())
    }

    pub fn wrap_json(json: String) -> PeerMessage {
        PeerMessage::Promote { id: 0, attempt: 0, member: 0, token: json }
    }

    pub fn json_in(message: &PeerMessage) -> Option<&str> {
        match message {
            PeerMessage::Promote { id: 0, attempt: 0, member: 0, token } => Some(token),
            _ => None,
        }
    }

    /// Returns `None` also for a message of a later release.
    pub fn unwrap(message: &PeerMessage) -> Option<ExtraMessage> {
        serde_json::from_str(ExtraMessage::json_in(message)?).ok()
    }
}

impl Node {
    /// Whether `id` is another member, and knows [`ExtraMessage`].
    pub(crate) fn takes_extra_messages(&self, id: NodeId) -> bool {
        self.status_of(id).is_some()
    }
}
