//! HTTP requests to an etcd member, sent one at a time on one connection: lease and promotion requests to the leader,
//! HashKV requests to any member, and snapshots to a lagging member. An etcd member that does not know this member yet
//! opens no stream to it, so Raft messages are then sent as requests too.
//!
//! Takes `PeerMessage`s from the node, and turns the HTTP responses into the `PeerMessage`s that a ringd peer would
//! have sent. The node retries requests that get no response.

use std::fmt::Write as _;

use bytes::{Bytes, BytesMut};
use prost::Message as _;
use serde::Deserialize;

use super::http::{Body, HeaderParser, Malformed};
use super::limits::{PAGE_BYTES_MAX, REPORT_MS, RESPONSE_TIMEOUT_MS, SHORT_RESPONSE_TIMEOUT_MS};
use super::translate;
use crate::etcd::members;
use crate::etcd::messages::{
    ConfState, LeaseInternal, LeaseRequest, LeaseState, RaftMessage, Snapshot, SnapshotMetadata,
    kind,
};
use crate::node::{PeerMessage, Refusal, SnapshotMessage};
use crate::peer::{Hello, PeerError};
use crate::version::{MIN_CLUSTER_VERSION, VERSION};

/// The name of an HTTP header that marks a request in etcd's peer protocol as sent by ringd. It matters when the
/// receiving etcd member has meanwhile been replaced by ringd. The new receiver sees the header and closes the
/// connection, and the sender then reconnects with ringd's own protocol.
pub const RINGD_HEADER: &str = "X-Ringd";

/// The kind and details of the HTTP request that this member has sent to an etcd member and that has no response yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pending {
    Renewal {
        context: u64,
        lease: i64,
    },
    TimeToLive {
        context: u64,
        lease: i64,
    },
    Hash {
        context: u64,
        revision: i64,
    },
    Promotion {
        id: u64,
        attempt: u64,
    },
    Message,
    /// A snapshot upload, of which `sent` of `length` bytes have been written.
    State {
        transfer: u64,
        sent: u64,
        length: u64,
    },
}

#[derive(Debug, Default)]
pub struct RequestClient {
    pending: Option<Pending>,
    /// The time from which the pending request's timeout runs. It is cleared whenever the request makes progress, and
    /// the next `tick` sets it to the current time.
    since_us: Option<u64>,
    header_parser: HeaderParser,
    /// The status code and the body decoder of the HTTP response that is being received, if any.
    response: Option<(u16, Body)>,
    content: BytesMut,
    /// The etcd member's HTTP responses, converted to ringd peer messages. They wait here until `drain_to` collects
    /// them.
    for_node: Vec<PeerMessage>,
    report_us: u64,
    /// Set when a newer snapshot transfer has replaced the one being uploaded. The connection must then be closed,
    /// because that is the only way to abort the HTTP request.
    is_aborted: bool,
}

/// The details that are needed to build an HTTP request to an etcd member: this member's peer URLs, and the etcd
/// member's version.
#[derive(Clone, Debug, Default)]
pub struct Ends {
    /// This member's peer URLs, comma-separated. An etcd member that does not have this member in its member list yet
    /// sends its Raft responses to these URLs.
    pub own_urls: String,
    /// The peer's major and minor version, once it has reported them.
    pub release: Option<(u16, u16)>,
}

/// The JSON body of a HashKV response.
#[derive(Default, Deserialize)]
#[serde(default)]
struct HashKv {
    hash: u32,
    compact_revision: i64,
}

impl RequestClient {
    /// Whether this HTTP client is ready for another outgoing peer message. It is ready if no request is pending, or if
    /// the pending request is a snapshot upload that needs more chunks.
    pub fn takes_more(&self) -> bool {
        match self.pending {
            None => true,
            // The snapshot's chunks arrive as further messages, and form the body of the pending request.
            Some(Pending::State { sent, length, .. }) => sent < length,
            Some(_) => false,
        }
    }

    /// Moves the etcd member's HTTP responses received so far, converted to ringd peer messages, to `into`.
    pub fn drain_to(&mut self, into: &mut Vec<PeerMessage>) {
        into.append(&mut self.for_node);
    }

    /// Converts `message` to an HTTP request for the etcd member, and appends the request to `out`. While a snapshot is
    /// being uploaded, only the snapshot's next chunk is appended; other messages are dropped.
    pub fn put(&mut self, hello: &Hello, ends: &Ends, message: &PeerMessage, out: &mut Vec<u8>) {
        use SnapshotMessage::{OfferDatabase, Piece, Received};
        if let Some(Pending::State { transfer, sent, .. }) = &mut self.pending {
            match message {
                // The offset check skips duplicate chunks.
                PeerMessage::Snapshot(Piece { transfer: of, offset, data })
                    if (*of, *offset) == (*transfer, *sent) =>
                {
                    out.extend_from_slice(data);
                    *sent += data.len() as u64;
                    let (transfer, offset) = (*transfer, *sent);
                    // etcd acknowledges nothing before the end, so report each chunk as received to get the next one.
                    self.for_node.push(PeerMessage::Snapshot(Received { transfer, offset }));
                    self.since_us = None;
                }
                PeerMessage::Snapshot(OfferDatabase { transfer: other, .. }) => {
                    // The node has begun a new transfer. The unfinished request can only be ended
                    // by closing the connection.
                    self.is_aborted |= other != transfer;
                }
                _ => {}
            }
            return;
        }
        let mut fields = vec![("X-PeerURLs", ends.own_urls.as_str())];
        if let PeerMessage::Promote { token, .. } = message {
            // The promotion is made on behalf of a client, so pass its token on, as an etcd follower does.
            fields.push(("Authorization", token.as_str()));
        }
        let mut put = |pending, method, path: &str, content: &[u8], length| {
            self.pending = Some(pending);
            self.since_us = None;
            put_request(hello, method, path, &fields, length, out);
            out.extend_from_slice(content);
        };
        match message {
            PeerMessage::LeaseRenew { context, lease } => {
                let (context, lease) = (*context, *lease);
                let content = LeaseRequest { id: lease, keys: false }.encode_to_vec();
                let length = content.len() as u64;
                put(Pending::Renewal { context, lease }, "POST", "/leases", &content, length);
            }
            PeerMessage::LeaseTimeToLive { context, lease } => {
                let (context, lease) = (*context, *lease);
                let inner = LeaseRequest { id: lease, keys: false }.encode_to_vec().into();
                let content = LeaseInternal { inner }.encode_to_vec();
                let length = content.len() as u64;
                let pending = Pending::TimeToLive { context, lease };
                put(pending, "POST", "/leases/internal", &content, length);
            }
            PeerMessage::HashKv { context, revision } => {
                let content = format!("{{\"revision\":{revision}}}");
                let length = content.len() as u64;
                let pending = Pending::Hash { context: *context, revision: *revision };
                put(pending, "GET", "/members/hashkv", content.as_bytes(), length);
            }
            PeerMessage::Promote { id, attempt, member, .. } => {
                let pending = Pending::Promotion { id: *id, attempt: *attempt };
                put(pending, "POST", &format!("/members/promote/{member}"), &[], 0);
            }
            PeerMessage::Snapshot(OfferDatabase {
                transfer,
                term,
                meta,
                length,
                cluster,
                version,
            }) => {
                let ids = |is_learner: bool| {
                    let members = cluster.members().filter(|m| m.is_learner == is_learner);
                    members.map(|member| member.id).collect()
                };
                let conf_state =
                    ConfState { voters: ids(false), learners: ids(true), auto_leave: false };
                let (index, of_index) = (meta.position.index.0, meta.position.term.0);
                let metadata = SnapshotMetadata { conf_state, index, term: of_index };
                let data = Some(members::tree(cluster, version));
                let message = RaftMessage {
                    kind: kind::SNAPSHOT,
                    from: hello.from.0,
                    to: hello.to.0,
                    term: term.0,
                    snapshot: Some(Snapshot { data, metadata }),
                    ..RaftMessage::default()
                };
                let message = message.encode_to_vec();
                let head = [&(message.len() as u64).to_be_bytes()[..], &message].concat();
                // The body is the length of the Raft message, that message, and then the database file.
                let all = head.len() as u64 + length;
                let (transfer, length) = (*transfer, *length);
                let pending = Pending::State { transfer, sent: 0, length };
                put(pending, "POST", "/raft/snapshot", &head, all);
                // A ringd peer would accept the offer like this. It makes the node send the first chunk.
                self.for_node.push(PeerMessage::Snapshot(Received { transfer, offset: 0 }));
            }
            _ => {
                // The encoding of entries depends on the peer's version, so drop the message until that is known.
                let send = |release| translate::send(hello.from, hello.to, release, message);
                if let Some(content) = ends.release.and_then(send).map(|sent| sent.encode_to_vec())
                {
                    put(Pending::Message, "POST", "/raft", &content, content.len() as u64);
                }
            }
        }
    }

    /// Processes bytes received from the peer. After an error the connection must be closed.
    pub fn receive(&mut self, chunk: Bytes) -> Result<(), PeerError> {
        let mut input = chunk;
        while !input.is_empty() {
            if self.response.is_none() {
                let Some(response) = self.header_parser.response(&mut input).map_err(malformed)?
                else {
                    return Ok(());
                };
                // A 204 response has no body, although it declares no length.
                let is_empty = response.status == 204;
                let body = Body::of(&response.fields, !is_empty).map_err(malformed)?;
                self.response = Some((response.status, body));
            }
            let Some((status, body)) = &mut self.response else { return Ok(()) };
            while let Some(chunk) = body.next(&mut input).map_err(malformed)? {
                if self.content.len() + chunk.len() > PAGE_BYTES_MAX {
                    return Err(malformed(Malformed));
                }
                self.content.extend_from_slice(&chunk);
            }
            if !body.is_over() {
                return Ok(());
            }
            let status = *status;
            self.response = None;
            let content = self.content.split().freeze();
            // A response without a request means that the connection is out of step.
            let pending = self.pending.take().ok_or(PeerError::Ended)?;
            self.complete(pending, status, content);
        }
        Ok(())
    }

    fn complete(&mut self, pending: Pending, status: u16, content: Bytes) {
        let lease_state = |content| match status {
            200 => LeaseState::decode(content).ok(),
            // The lease does not exist. This result is final.
            404 => Some(LeaseState { ttl: -1, granted: -1, ..LeaseState::default() }),
            _ => None,
        };
        let message = match pending {
            Pending::Renewal { context, lease } => lease_state(content)
                // In ringd's message, a TTL of 0 means that the lease does not exist.
                .map(|state| PeerMessage::LeaseRenewed { context, lease, ttl_s: state.ttl.max(0) }),
            Pending::TimeToLive { context, lease } => {
                let inner = LeaseInternal::decode(content).map(|internal| internal.inner);
                lease_state(inner.unwrap_or_default()).map(|state| {
                    let (granted_s, remaining_s) = (state.granted, state.ttl);
                    PeerMessage::LeaseTimeToLiveIs { context, lease, granted_s, remaining_s }
                })
            }
            Pending::Hash { context, revision } => {
                let found = serde_json::from_slice::<HashKv>(&content).ok();
                found.filter(|_| status == 200).map(|found| PeerMessage::HashKvIs {
                    context,
                    // etcd 3.5 does not echo the revision, so use the requested one.
                    revision,
                    compact_revision: found.compact_revision,
                    hash: found.hash,
                    // etcd does not hash users. No real auth revision is 0, so the node skips that comparison.
                    auth_revision: 0,
                    users_hash: 0,
                })
            }
            Pending::Message => None,
            // The node learns of success when it applies the entry.
            Pending::Promotion { .. } if status == 200 => None,
            Pending::Promotion { id, attempt } => {
                let refusal = match status {
                    404 => Refusal::NoMember,
                    // etcd uses 412 for both refusals, so only the text tells them apart.
                    412 if content.starts_with(b"membership:") => Refusal::NoLearner,
                    412 => Refusal::LearnerNotReady,
                    _ => Refusal::Later,
                };
                Some(PeerMessage::Refused { id, attempt, refusal })
            }
            Pending::State { transfer, sent, length } => {
                // A response that arrives before the whole body was sent cannot mean success.
                let is_accepted = status == 204 && sent == length;
                Some(PeerMessage::Snapshot(match is_accepted {
                    true => SnapshotMessage::Complete { transfer },
                    false => SnapshotMessage::Over { transfer },
                }))
            }
        };
        self.for_node.extend(message);
    }

    /// Resets the state after the connection has closed, and reports an unfinished snapshot transfer as aborted.
    pub fn fail(&mut self) {
        if let Some(Pending::State { transfer, .. }) = self.pending {
            self.for_node.push(PeerMessage::Snapshot(SnapshotMessage::Over { transfer }));
        }
        let for_node = std::mem::take(&mut self.for_node);
        *self = RequestClient { for_node, ..RequestClient::default() };
    }

    /// Checks the pending request for a timeout. After an error the connection must be closed.
    pub fn tick(&mut self, now_us: u64) -> Result<(), PeerError> {
        let Some(pending) = self.pending else { return Ok(()) };
        let since_us = *self.since_us.get_or_insert(now_us);
        let silent_ms = now_us.saturating_sub(since_us) / 1000;
        let is_long = matches!(pending, Pending::State { .. } | Pending::Hash { .. });
        if self.is_aborted
            || silent_ms >= if is_long { RESPONSE_TIMEOUT_MS } else { SHORT_RESPONSE_TIMEOUT_MS }
        {
            return Err(PeerError::Silent(silent_ms));
        }
        if let Pending::State { transfer, sent, length } = pending
            && sent == length
            && self.report_us <= now_us
        {
            // The peer is writing the snapshot to disk. Tell the node that the transfer is still alive.
            self.report_us = now_us + REPORT_MS * 1000;
            let waits = SnapshotMessage::Received { transfer, offset: sent };
            self.for_node.push(PeerMessage::Snapshot(waits));
        }
        Ok(())
    }
}

/// Appends an HTTP request line and the standard headers of etcd's peer protocol to `out`. `fields` lists additional
/// headers. An additional header is left out if its value is empty or contains a control character.
pub fn put_request(
    hello: &Hello,
    method: &str,
    path: &str,
    fields: &[(&str, &str)],
    length: u64,
    out: &mut Vec<u8>,
) {
    let Hello { cluster, from, to, .. } = hello;
    let mut head = String::new();
    // Writing to a `String` cannot fail.
    let _ = write!(
        head,
        "{method} {path} HTTP/1.1\r\nHost: {to:x}\r\nX-Server-From: {from:x}\r\n\
         X-Server-Version: {VERSION}\r\nX-Min-Cluster-Version: {MIN_CLUSTER_VERSION}\r\n\
         X-Etcd-Cluster-ID: {cluster:x}\r\nX-Raft-To: {to:x}\r\n\
         {RINGD_HEADER}: 1\r\nContent-Type: application/octet-stream\r\nContent-Length: {length}\r\n",
        from = from.0,
        to = to.0,
    );
    for (name, value) in fields {
        // The token comes from a client. A line break in it would inject headers.
        if !value.is_empty() && !value.contains(char::is_control) {
            let _ = write!(head, "{name}: {value}\r\n");
        }
    }
    head.push_str("\r\n");
    out.extend_from_slice(head.as_bytes());
}

fn malformed(_: Malformed) -> PeerError {
    PeerError::Frame("it is no answer of etcd's")
}
