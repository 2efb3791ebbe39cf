//! An inbound connection from an etcd member: either a stream on which that member receives, or HTTP requests.
//!
//! Status codes and texts match etcd's, because etcd members act on them.

use std::fmt::Write as _;

use bytes::{Bytes, BytesMut};

use super::client::RINGD_HEADER;
use super::decode;
use super::endpoints::{self, Page};
use super::http::{Body, HeaderParser, Headers, Malformed, Request};
use super::limits::{
    HEARTBEAT_MS, IDLE_MS, MESSAGE_BYTES_MAX, PAGE_BYTES_MAX, PIPELINED_MAX, REQUEST_BYTES_MAX,
    RESPONSE_TIMEOUT_MS, SNAPSHOT_HEADER_BYTES_MAX,
};
use super::requests::{self, KeysOf, PendingRequest};
use super::stream::Stream;
use super::translate;
use crate::etcd::members;
use crate::etcd::messages::kind;
use crate::membership::Cluster;
use crate::node::Omitted;
use crate::node::PeerMessage;
use crate::peer::hello::VERSION as PROTOCOL;
use crate::peer::{Hello, InboundEvent, PeerError, Refusal, Roster, SnapshotInfo};
use crate::raft::{Configuration, LogIndex, LogPosition, NodeId, SnapshotMeta, Term};
use crate::version::{MIN_CLUSTER_VERSION, VERSION, minor_of};

#[derive(Debug, Default)]
pub struct EtcdInbound {
    header_parser: HeaderParser,
    stage: Stage,
    /// The number of HTTP requests read completely on this connection.
    requests: u64,
    /// Whether the current request has `Connection: close`, which makes it the last one on this connection.
    is_last: bool,
    /// The member that sent the most recent Raft message or snapshot on this connection.
    pub sender: Option<NodeId>,
    /// The sender named in the current request's headers.
    requester: Option<NodeId>,
    cluster: u64,
    /// The (major, minor) version of the etcd member that opened a Raft stream on this connection.
    release: (u16, u16),
    /// The time at which the next keep-alive heartbeat must be sent, if the peer has opened a Raft stream on this
    /// connection.
    heartbeat_us: u64,
}

#[derive(Debug, Default)]
enum Stage {
    /// No HTTP request is in progress; the connection waits for the headers of the next one.
    #[default]
    Idle,
    Body {
        request: Request,
        body: Body,
        content: BytesMut,
        bytes_max: usize,
    },
    Stream(Stream),
    /// An etcd member is uploading a snapshot. The request body holds a Raft message with the snapshot's metadata,
    /// followed by the snapshot's data.
    State {
        body: Body,
        head: BytesMut,
        of: Option<Box<SnapshotInfo>>,
    },
    /// A snapshot upload has arrived completely. Its HTTP response waits until the local node accepts or rejects the
    /// snapshot.
    AwaitingSnapshotResult,
    /// An HTTP request was passed to the local node, and the connection waits for the node's response.
    AwaitingNode(PendingRequest),
    /// The connection handles no further requests, and closes once its remaining output is sent.
    Over,
}

impl EtcdInbound {
    /// Processes received bytes. Appends HTTP responses to `out` and received events to `into`. After an error the
    /// connection must be closed.
    pub fn receive(
        &mut self,
        chunk: Bytes,
        roster: Roster<'_>,
        out: &mut Vec<u8>,
        into: &mut Vec<InboundEvent>,
    ) -> Result<(), PeerError> {
        let (mut input, mut begun) = (chunk, 0);
        self.cluster = roster.cluster.id;
        loop {
            match &mut self.stage {
                Stage::Idle if self.is_last => return Ok(()),
                Stage::Idle => {
                    let request = self.header_parser.request(&mut input).map_err(malformed)?;
                    let Some(request) = request else { return Ok(()) };
                    if request.fields.get(RINGD_HEADER).is_some() {
                        // The sender is a ringd member. Closing makes it reconnect with ringd's protocol.
                        self.stage = Stage::Over;
                        return Ok(());
                    }
                    // A peer that keeps sending requests without reading would hold the thread, and grow the output.
                    begun += 1;
                    if begun > PIPELINED_MAX || out.len() > PAGE_BYTES_MAX {
                        return Err(PeerError::Frame("the answers before it are not read"));
                    }
                    self.requester = request.fields.id("X-Server-From").map(NodeId);
                    let connection = request.fields.get("Connection");
                    self.is_last =
                        connection.is_some_and(|word| word.eq_ignore_ascii_case("close"));
                    let stream = [Stream::Message, Stream::MsgApp]
                        .into_iter()
                        .find(|stream| request.path.starts_with(stream.path()));
                    if let Some(stream) = stream.filter(|_| request.method == "GET") {
                        self.open(stream, &request, roster, out, into);
                        continue;
                    }
                    let body = Body::of(&request.fields, false).map_err(malformed)?;
                    if (&*request.method, &*request.path) == ("POST", "/raft/snapshot") {
                        // Check before the body is read, so that nothing from another cluster is written to disk.
                        if let Err(page) = check(&request.fields, roster) {
                            return self.end(page, roster, out);
                        }
                        self.stage = Stage::State { body, head: BytesMut::new(), of: None };
                        continue;
                    }
                    // Only a Raft message from this cluster may be large. Other requests are
                    // buffered up to a small limit.
                    let is_message =
                        request.path == "/raft" && check(&request.fields, roster).is_ok();
                    let bytes_max = if is_message { MESSAGE_BYTES_MAX } else { REQUEST_BYTES_MAX };
                    self.stage = Stage::Body { request, body, content: BytesMut::new(), bytes_max };
                }
                Stage::Body { body, content, bytes_max, .. } => {
                    while let Some(chunk) = body.next(&mut input).map_err(malformed)? {
                        if content.len() + chunk.len() > *bytes_max {
                            return Err(PeerError::Frame("it is too long"));
                        }
                        content.extend_from_slice(&chunk);
                    }
                    if !body.is_over() {
                        return Ok(());
                    }
                    let stage = std::mem::take(&mut self.stage);
                    if let Stage::Body { request, content, .. } = stage {
                        let content = content.freeze();
                        // The number makes the context unique, so that a late response is not
                        // matched to the next request.
                        let number = self.requests;
                        self.requests += 1;
                        match requests::read(&request, number, content.clone(), roster) {
                            Some(Ok((pending, message))) => {
                                self.stage = Stage::AwaitingNode(pending);
                                into.push(InboundEvent::Question(message));
                            }
                            Some(Err(page)) => put_page(page, roster.cluster.id, out),
                            None => {
                                let page = self.response(&request, content, roster, into);
                                put_page(page, roster.cluster.id, out);
                            }
                        }
                    }
                }
                Stage::State { body, head, of } => {
                    let Some(mut chunk) = body.next(&mut input).map_err(malformed)? else {
                        if !body.is_over() {
                            return Ok(());
                        }
                        let Some(of) = of.take() else {
                            let page = endpoints::text(400, "failed to decode raft message");
                            return self.end(page, roster, out);
                        };
                        self.sender = Some(of.from);
                        into.push(InboundEvent::State(*of));
                        self.stage = Stage::AwaitingSnapshotResult;
                        continue;
                    };
                    if of.is_none() {
                        match snapshot_metadata_of(head, &mut chunk, roster.own) {
                            Ok(found) => *of = found.map(Box::new),
                            Err(page) => return self.end(page, roster, out),
                        }
                    }
                    // The database may be many gigabytes, so it is passed on in chunks instead of being buffered.
                    if !chunk.is_empty() {
                        into.push(InboundEvent::Piece(chunk));
                    }
                }
                // No input is expected in these stages.
                Stage::Stream(_)
                | Stage::AwaitingSnapshotResult
                | Stage::AwaitingNode(_)
                | Stage::Over => return Ok(()),
            }
        }
    }

    /// Returns the number of bytes buffered for the partly received HTTP request, and the sender named in its headers.
    pub(crate) fn receiving(&self) -> (usize, Option<NodeId>) {
        match &self.stage {
            Stage::Body { content, .. } => (content.len(), self.requester),
            Stage::State { head, .. } => (head.len(), self.requester),
            _ => (0, None),
        }
    }

    /// Which of etcd's two long-lived Raft streams the peer has opened on this connection, if any.
    pub fn stream(&self) -> Option<Stream> {
        match self.stage {
            Stage::Stream(stream) => Some(stream),
            _ => None,
        }
    }

    fn end(&mut self, page: Page, roster: Roster<'_>, out: &mut Vec<u8>) -> Result<(), PeerError> {
        put_page(page, roster.cluster.id, out);
        self.stage = Stage::Over;
        Ok(())
    }

    pub fn is_over(&self) -> bool {
        matches!(self.stage, Stage::Over) || (self.is_last && matches!(self.stage, Stage::Idle))
    }

    /// How long this connection may receive nothing before it is closed. The timeout is much longer while the peer
    /// waits for this member to import an uploaded snapshot.
    pub fn idle_timeout_ms(&self) -> u64 {
        if matches!(self.stage, Stage::AwaitingSnapshotResult) {
            // The sender is silent while this member imports the database, which can take minutes.
            RESPONSE_TIMEOUT_MS
        } else {
            IDLE_MS
        }
    }

    /// Appends the HTTP response to a snapshot upload to `out`: 204 if `is_taken` (this member accepted the snapshot),
    /// otherwise 500. Returns false if no upload is waiting for a response.
    pub fn conclude(&mut self, is_taken: bool, out: &mut Vec<u8>) -> bool {
        if !matches!(self.stage, Stage::AwaitingSnapshotResult) {
            return false;
        }
        let page = match is_taken {
            true => (204, "", Vec::new()),
            false => endpoints::text(500, "failed to process raft message"),
        };
        put_page(page, self.cluster, out);
        // etcd reuses the connection for further requests.
        self.stage = Stage::Idle;
        true
    }

    /// Appends the HTTP response for the etcd member's pending request to `out`, if `message` is the local node's
    /// answer to that request. Otherwise does nothing.
    pub fn hear(&mut self, message: &PeerMessage, keys_of: KeysOf<'_>, out: &mut Vec<u8>) {
        if let Stage::AwaitingNode(pending) = &self.stage
            && let Some(page) = pending.response(message, keys_of)
        {
            put_page(page, self.cluster, out);
            self.stage = Stage::Idle;
        }
    }

    /// Encodes `message` for the Raft stream that the etcd member has opened, and appends it to `out`. Skips messages
    /// that have no etcd equivalent.
    pub fn put(&self, hello: &Hello, message: &PeerMessage, out: &mut Vec<u8>) {
        if let Some(stream) = self.stream()
            // `hello` names the ends as seen by the peer, so they are swapped for a message to it.
            && let Some(message) = translate::send(hello.to, hello.from, self.release, message)
        {
            stream.put(&message, out);
        }
    }

    /// Does the periodic work of this connection from an etcd member, and appends any output to `out`. If the
    /// connection carries a Raft stream, sends a keep-alive heartbeat when one is due. If an HTTP request is waiting
    /// and has now completed or timed out, sends the response.
    pub fn tick(&mut self, now_us: u64, cluster: &Cluster, out: &mut Vec<u8>) {
        if let Stage::AwaitingNode(pending) = &mut self.stage
            && let Some(page) = pending.tick(now_us, cluster)
        {
            put_page(page, cluster.id, out);
            self.stage = Stage::Idle;
        }
        if let Some(stream) = self.stream()
            && self.heartbeat_us <= now_us
        {
            self.heartbeat_us = now_us + HEARTBEAT_MS * 1000;
            stream.put_heartbeat(out);
        }
    }

    fn open(
        &mut self,
        stream: Stream,
        request: &Request,
        roster: Roster<'_>,
        out: &mut Vec<u8>,
        into: &mut Vec<InboundEvent>,
    ) {
        let from = request.path.strip_prefix(stream.path());
        let from = from.and_then(|from| u64::from_str_radix(from, 16).ok()).filter(|id| *id != 0);
        let checked = check(&request.fields, roster);
        let (release, from) = match (checked, from) {
            (Err(page), _) => return put_page(page, roster.cluster.id, out),
            (Ok(_), None) => {
                return put_page(endpoints::text(404, "invalid from"), roster.cluster.id, out);
            }
            (Ok(release), Some(from)) => (release, NodeId(from)),
        };
        let (cluster, to) = (roster.cluster.id, request.fields.id("X-Raft-To").unwrap_or_default());
        let (to, lane) = (NodeId(to), stream.class());
        // The stream acts as a handshake in the newest version, so the cluster's minimum version never refuses it.
        let hello = Hello { version: PROTOCOL, cluster, from, to, lane };
        let refusal = match hello.judge(roster) {
            Ok(()) => {
                // etcd accepts a body that ends with the connection, so the stream needs no chunked encoding.
                let _ = write!(
                    Text(out),
                    "HTTP/1.1 200 OK\r\nX-Etcd-Cluster-Id: {cluster:x}\r\nX-Server-Version: {VERSION}\r\n\
                     Connection: close\r\n\r\n"
                );
                self.stage = Stage::Stream(stream);
                self.release = release;
                into.push(InboundEvent::Greeting(hello));
                into.extend(version_messages(release, &request.fields).map(InboundEvent::Message));
                return;
            }
            Err(refusal) => refusal,
        };
        let page = match refusal {
            // 410 makes the etcd member shut down for good. After 412 it keeps retrying.
            Refusal::Removed => endpoints::text(410, "removed member"),
            _ => endpoints::text(412, "to field mismatch"),
        };
        put_page(page, roster.cluster.id, out);
        into.push(InboundEvent::Refused(hello, refusal));
    }

    fn response(
        &mut self,
        request: &Request,
        content: Bytes,
        roster: Roster<'_>,
        into: &mut Vec<InboundEvent>,
    ) -> Page {
        match (request.method.as_str(), request.path.as_str()) {
            ("GET", path) => endpoints::page(path, roster),
            ("POST", "/raft") => match self.take(request, content, roster, into) {
                Ok(()) => (204, "", Vec::new()),
                Err(page) => page,
            },
            (_, "/raft") => endpoints::text(405, "Method Not Allowed"),
            _ => endpoints::text(404, "404 page not found"),
        }
    }

    /// Handles a single Raft message sent with `POST /raft`.
    fn take(
        &mut self,
        request: &Request,
        content: Bytes,
        roster: Roster<'_>,
        into: &mut Vec<InboundEvent>,
    ) -> Result<(), Page> {
        let release = check(&request.fields, roster)?;
        let unreadable = || endpoints::text(400, "error unmarshalling raft message");
        let message = decode::raft_message(content).map_err(|_| unreadable())?;
        // A forwarded message still names its original sender, which may be a ringd member.
        let from = NodeId(request.fields.id("X-Server-From").unwrap_or(message.from));
        // Not 403: an etcd member that receives 403 shuts down permanently.
        if message.to != roster.own.0 || from == NodeId(0) || from == roster.own {
            return Err(endpoints::text(412, "to field mismatch"));
        }
        // Here 403 is intended, but only once the removal is durably committed.
        if roster.is_removal_settled && roster.cluster.is_removed(from.0) {
            return Err(endpoints::text(403, "removed member"));
        }
        // The version goes first, so that the node knows the sender is etcd when it handles the message.
        let mut messages = version_messages(release, &request.fields).collect();
        translate::receive(from, roster.own, message, &mut messages).map_err(|_| unreadable())?;
        self.sender = Some(from);
        into.extend(messages.into_iter().map(InboundEvent::Message));
        Ok(())
    }
}

/// Parses the snapshot metadata at the start of an etcd member's snapshot upload. The metadata is in a Raft message
/// that may span several received chunks, so its bytes are moved from `chunk` to the buffer `head`. Returns `None`
/// until the whole message has arrived. Any bytes left in `chunk` afterwards are snapshot data.
fn snapshot_metadata_of(
    head: &mut BytesMut,
    chunk: &mut Bytes,
    own: NodeId,
) -> Result<Option<SnapshotInfo>, Page> {
    let unreadable = || endpoints::text(400, "failed to decode raft message");
    let mut gather = |length: usize, head: &mut BytesMut| {
        let missing = length.saturating_sub(head.len()).min(chunk.len());
        head.extend_from_slice(&chunk.split_to(missing));
        head.len() >= length
    };
    if !gather(8, head) {
        return Ok(None);
    }
    let length = head.iter().take(8).fold(0, |length, byte| length << 8 | u64::from(*byte));
    let length = usize::try_from(length).ok().filter(|length| *length <= SNAPSHOT_HEADER_BYTES_MAX);
    let length = length.ok_or_else(unreadable)?;
    if !gather(8 + length, head) {
        return Ok(None);
    }
    let message = std::mem::take(head).freeze().slice(8..);
    let message = decode::raft_message(message).map_err(|_| unreadable())?;
    let snapshot = message.snapshot.filter(|_| message.kind == kind::SNAPSHOT);
    let snapshot = snapshot.ok_or_else(|| endpoints::text(400, "wrong raft message type"))?;
    let (metadata, from) = (snapshot.metadata, NodeId(message.from));
    if message.to != own.0 || from == NodeId(0) || from == own {
        return Err(endpoints::text(412, "to field mismatch"));
    }
    let tree = snapshot.data.unwrap_or_default();
    // For etcd up to 3.5, the members in this v2 store are authoritative, and not those in the database.
    let known = members::of_tree(&tree, metadata.index).map_err(|_| unreadable())?;
    let ids = |ids: Vec<u64>| ids.into_iter().map(NodeId);
    let configuration = Configuration {
        learners: ids(metadata.conf_state.learners).collect(),
        ..Configuration::of_voters(ids(metadata.conf_state.voters))
    };
    if configuration.complaint().is_some() {
        return Err(unreadable());
    }
    let position = LogPosition { index: LogIndex(metadata.index), term: Term(metadata.term) };
    let meta = SnapshotMeta { position, configuration };
    Ok(Some(SnapshotInfo { from, meta, cluster: known.cluster }))
}

/// Checks the headers of an etcd member's HTTP request, as etcd does for each Raft stream and message: the versions
/// must be compatible and the cluster ID must match. Returns the sender's (major, minor) version, or the HTTP error
/// response to send.
fn check(fields: &Headers, roster: Roster<'_>) -> Result<(u16, u16), Page> {
    let incompatible = || endpoints::text(412, "incompatible version");
    let release = release(fields).ok_or_else(incompatible)?;
    let minimum =
        fields.get("X-Min-Cluster-Version").and_then(minor_of).ok_or_else(incompatible)?;
    let (own, own_minimum) = (minor_of(VERSION), minor_of(MIN_CLUSTER_VERSION));
    if own_minimum.is_none_or(|oldest| release < oldest) || own.is_none_or(|own| own < minimum) {
        return Err(incompatible());
    }
    match fields.id("X-Etcd-Cluster-ID") {
        Some(id) if id == roster.cluster.id => Ok(release),
        _ => Err(endpoints::text(412, "cluster ID mismatch")),
    }
}

/// The sender's major and minor etcd version, parsed from the `X-Server-Version` header.
pub fn release(fields: &Headers) -> Option<(u16, u16)> {
    minor_of(fields.get("X-Server-Version")?)
}

/// Builds the messages that tell the local node which etcd version a peer runs, given the peer's HTTP headers. Some
/// older etcd versions skip certain permission or quota checks when they apply a request. For those versions, a second
/// message lists the skipped checks.
pub(super) fn version_messages(
    release: (u16, u16),
    fields: &Headers,
) -> impl Iterator<Item = PeerMessage> + use<> {
    let Omitted(bits) = Omitted::by_etcd(fields.get("X-Server-Version").unwrap_or_default());
    let omits = (bits != 0).then_some(PeerMessage::EtcdOmits(bits));
    std::iter::once(PeerMessage::IsEtcd { release }).chain(omits)
}

fn put_page((status, kind, content): Page, cluster: u64, out: &mut Vec<u8>) {
    let length = content.len();
    let reason = match status {
        200 => "OK",
        204 => "No Content",
        400 => "Bad Request",
        403 => "Forbidden",
        404 => "Not Found",
        405 => "Method Not Allowed",
        410 => "Gone",
        412 => "Precondition Failed",
        _ => "Internal Server Error",
    };
    let _ = write!(
        Text(out),
        "HTTP/1.1 {status} {reason}\r\nX-Etcd-Cluster-Id: {cluster:x}\r\nX-Server-Version: {VERSION}\r\n"
    );
    // A 204 response must not have a `Content-Length` (RFC 9110, section 8.6).
    if status != 204 {
        let _ = write!(Text(out), "Content-Type: {kind}\r\nContent-Length: {length}\r\n");
    }
    out.extend_from_slice(b"\r\n");
    out.extend_from_slice(&content);
}

/// Adapts a byte vector to `fmt::Write`. Writing cannot fail.
struct Text<'a>(&'a mut Vec<u8>);

impl std::fmt::Write for Text<'_> {
    fn write_str(&mut self, text: &str) -> std::fmt::Result {
        self.0.extend_from_slice(text.as_bytes());
        Ok(())
    }
}

fn malformed(_: Malformed) -> PeerError {
    PeerError::Frame("it is no request of etcd's")
}
