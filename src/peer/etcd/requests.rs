//! Requests from etcd members that need the node: lease requests and promotions (on the leader), and HashKV. Each
//! request goes to the node as a message from member 0. The message's context holds the connection number in its low
//! bits and the connection's request number in its high bits.
//!
//! etcd acts on the HTTP status: 404 means that a lease is permanently gone; after any other error etcd retries.

use bytes::Bytes;
use prost::Message as _;
use serde::Deserialize;

use super::endpoints::{self, Page};
use super::http::Request;
use super::limits::REQUEST_TIMEOUT_MS;
use crate::etcd::messages::{LeaseInternal, LeaseRequest, LeaseState};
use crate::membership::{Change, Cluster, ProposedChange};
use crate::node::{PeerMessage, Refusal, change_entry};
use crate::peer::Roster;
use crate::raft::{EntryKind, NodeId, Term};

/// A placeholder member ID that stands for "the etcd member that sent an HTTP request". Lease, HashKV and learner
/// promotion requests reach the local node with this sender ID, and the node sends its responses to this ID.
pub const ASKER: NodeId = NodeId(0);

/// The number of low bits in a request ID that hold the ID of the connection on which the etcd member's request
/// arrived. The high bits count the requests on that connection. The local node's response repeats the request ID (as
/// `context`), so the response can be routed to the right connection.
const CONNECTION_BITS: u32 = 40;

/// Looks up the keys attached to a lease. Returns `None` if the store is corrupt.
pub type KeysOf<'a> = &'a dyn Fn(i64) -> Option<Vec<Vec<u8>>>;

/// An HTTP request from an etcd member that is waiting for the local node's response.
#[derive(Debug)]
pub struct PendingRequest {
    kind: Kind,
    context: u64,
    /// The time from which this request's timeout runs. `None` until the first call of `tick` sets it.
    since_us: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Renewal,
    TimeToLive { keys: bool },
    Hash { revision: i64 },
    Promotion { id: u64 },
}

#[derive(Deserialize)]
struct HashRequest {
    #[serde(default)]
    revision: i64,
}

/// Converts an etcd member's HTTP request for a lease, HashKV or learner promotion into a message for the local node.
/// Returns:
///
/// - `None` if the request is for something else;
/// - `Some(Err(response))` if the request fails at once with that HTTP response;
/// - otherwise, a record of the pending request and the message.
pub fn read(
    request: &Request,
    number: u64,
    content: Bytes,
    roster: Roster<'_>,
) -> Option<Result<(PendingRequest, PeerMessage), Page>> {
    let (told, cluster) = (roster.told, roster.cluster);
    let context = number << CONNECTION_BITS | told.connection;
    let pending = |kind, message| Ok((PendingRequest { kind, context, since_us: None }, message));
    let unreadable = || Err(endpoints::text(400, "error unmarshalling request"));
    let of_lease = |content: Bytes| match LeaseRequest::decode(content) {
        // Not 404: the etcd member would tell its client that the lease is gone, instead of retrying.
        _ if !told.leads => Err(endpoints::text(400, "not a primary lessor")),
        Ok(asked) => Ok(asked),
        Err(_) => Err(endpoints::text(400, "error unmarshalling request")),
    };
    Some(match (request.method.as_str(), request.path.as_str()) {
        ("POST", "/leases") => of_lease(content).and_then(|LeaseRequest { id: lease, .. }| {
            pending(Kind::Renewal, PeerMessage::LeaseRenew { context, lease })
        }),
        ("POST", "/leases/internal") => match LeaseInternal::decode(content) {
            Ok(internal) => {
                of_lease(internal.inner).and_then(|LeaseRequest { id: lease, keys }| {
                    pending(
                        Kind::TimeToLive { keys },
                        PeerMessage::LeaseTimeToLive { context, lease },
                    )
                })
            }
            Err(_) => unreadable(),
        },
        ("GET", "/members/hashkv") => {
            let asked: Option<HashRequest> = serde_json::from_slice(&content).ok();
            match (request.fields.id("X-Etcd-Cluster-ID"), asked) {
                (Some(id), _) if id != cluster.id => {
                    Err(endpoints::text(412, "cluster ID mismatch"))
                }
                (_, None) => unreadable(),
                // Revision 0 means the current revision, so it is never compacted.
                (_, Some(asked)) if (1..told.compacted).contains(&asked.revision) => {
                    Err(endpoints::text(400, "mvcc: required revision has been compacted"))
                }
                (_, Some(HashRequest { revision })) => {
                    let revision = if revision == 0 { told.revision } else { revision };
                    // The response header carries the current revision, not the one that is hashed.
                    let kind = Kind::Hash { revision: told.revision };
                    pending(kind, PeerMessage::HashKv { context, revision })
                }
            }
        }
        ("POST", path) => {
            let id = path.strip_prefix("/members/promote/")?;
            let Ok(id) = id.parse() else { return Some(unreadable()) };
            promotion(id, cluster, context)
                .and_then(|message| pending(Kind::Promotion { id }, message))
        }
        _ => return None,
    })
}

fn promotion(id: u64, cluster: &Cluster, context: u64) -> Result<PeerMessage, Page> {
    match cluster.member(id) {
        None => return Err(endpoints::text(404, "membership: ID not found")),
        Some(member) if !member.is_learner => {
            return Err(endpoints::text(412, "membership: can only promote a learner member"));
        }
        Some(_) => {}
    }
    let entry = change_entry(cluster, &ProposedChange { proposal: 0, change: Change::Promote(id) });
    let kind = EntryKind::ConfChange;
    // The node responds only if it refuses. `PendingRequest::tick` detects success in the member list.
    Ok(PeerMessage::Propose { id: context, attempt: 1, term: Term(0), kind, entry })
}

/// Given the local node's response to an etcd member's HTTP request, returns the ID of the connection on which that
/// request arrived. Returns `None` for other messages.
pub fn connection_of(message: &PeerMessage) -> Option<u64> {
    context_of(message).map(|context| context % (1 << CONNECTION_BITS))
}

fn context_of(message: &PeerMessage) -> Option<u64> {
    match message {
        PeerMessage::LeaseRenewed { context, .. }
        | PeerMessage::LeaseTimeToLiveIs { context, .. }
        | PeerMessage::HashKvIs { context, .. } => Some(*context),
        PeerMessage::Refused { id, .. } => Some(*id),
        _ => None,
    }
}

impl PendingRequest {
    /// Builds the HTTP response to this pending request, if `message` is the local node's answer to it.
    pub fn response(&self, message: &PeerMessage, keys_of: KeysOf<'_>) -> Option<Page> {
        // A late response to an earlier request on this connection has another context.
        if context_of(message) != Some(self.context) {
            return None;
        }
        let bytes = |content: Vec<u8>| (200, "application/protobuf", content);
        let no_lease = || endpoints::text(404, "lease not found");
        match (self.kind, message) {
            (Kind::Renewal, PeerMessage::LeaseRenewed { lease, ttl_s, .. }) => Some(match ttl_s {
                0 => no_lease(),
                ttl_s => {
                    let state = LeaseState { id: *lease, ttl: *ttl_s, ..LeaseState::default() };
                    bytes(state.encode_to_vec())
                }
            }),
            (
                Kind::TimeToLive { keys },
                PeerMessage::LeaseTimeToLiveIs { lease, granted_s, remaining_s, .. },
            ) => Some(match granted_s {
                -1 => no_lease(),
                granted => {
                    let keys = if keys { keys_of(*lease)? } else { Vec::new() };
                    let (id, ttl, granted) = (*lease, *remaining_s, *granted);
                    let state = LeaseState { header: Bytes::new(), id, ttl, granted, keys };
                    let inner = state.encode_to_vec().into();
                    bytes(LeaseInternal { inner }.encode_to_vec())
                }
            }),
            (
                Kind::Hash { revision: now },
                PeerMessage::HashKvIs { revision, compact_revision, hash, .. },
            ) => {
                let content = format!(
                    r#"{{"header":{{"revision":{now}}},"hash":{hash},"compact_revision":{compact_revision},"hash_revision":{revision}}}"#
                );
                Some((200, "application/json", content.into_bytes()))
            }
            (Kind::Promotion { .. }, PeerMessage::Refused { refusal, .. }) => Some(match refusal {
                Refusal::LearnerNotReady => endpoints::text(
                    412,
                    "etcdserver: can only promote a learner member which is in sync with leader",
                ),
                _ => endpoints::text(500, "etcdserver: the leader cannot promote a member now"),
            }),
            _ => None,
        }
    }

    /// Checks whether this pending request can be answered now, and if so returns the HTTP response. A request to
    /// promote a learner succeeds once `cluster` lists that member as a voter. Any request that has waited too long
    /// gets a timeout response.
    pub fn tick(&mut self, now_us: u64, cluster: &Cluster) -> Option<Page> {
        if let Kind::Promotion { id } = self.kind
            && cluster.member(id).is_some_and(|member| !member.is_learner)
        {
            return Some(endpoints::members(cluster));
        }
        let since_us = *self.since_us.get_or_insert(now_us);
        let is_late = now_us.saturating_sub(since_us) >= REQUEST_TIMEOUT_MS * 1000;
        is_late.then(|| endpoints::text(408, "etcdserver: request timed out"))
    }
}
