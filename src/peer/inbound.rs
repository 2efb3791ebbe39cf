//! An inbound peer connection. It handles the handshake, messages and pings, or a member list query or a report.
//!
//! It also carries messages back to a member that cannot be dialled, or whose address is not known yet. An etcd member
//! is recognised by its first bytes; messages to it go on the streams that it has opened.

use bytes::Bytes;

use super::claims::Claims;
use super::etcd::{self, EtcdInbound};
use super::frame::{Frame, Frames};
use super::hello::{self, BIDIRECTIONAL_SINCE, Hello, Listing, Refusal, Roster};
use super::limits::{HANDSHAKE_TIMEOUT_MS, INBOUND_TIMEOUT_MS, PING_INTERVAL_MS, PONGS_BYTES_MAX};
use super::queue::Queue;
use super::{PeerError, codec, reports};
use crate::autopilot::Report;
use crate::membership::Cluster;
use crate::node::KeptTerms;
use crate::node::{Class, PeerMessage};
use crate::raft::{NodeId, SnapshotMeta};
use crate::version;

#[derive(Debug)]
pub struct Inbound {
    frames: Frames,
    /// The state of etcd's HTTP peer protocol on this connection. `None` unless the peer is an etcd member.
    etcd: Option<Box<EtcdInbound>>,
    stage: Stage,
    /// Encoded handshake responses, pongs and HTTP responses that wait to be sent. They are sent before the messages in
    /// `queue`.
    output: Vec<u8>,
    /// Messages to send to the peer.
    queue: Queue,
    pub(super) claims: Claims,
    /// A report that has arrived, and that the transport has to respond to.
    pub(super) report: Option<Box<(Report, Option<KeptTerms>)>>,
    has_sent: bool,
    heard_us: u64,
    /// The content of the last ping, and the time of the last pong.
    last_pong: (u64, u64),
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    /// No handshake has been received yet.
    Silent,
    Greeted(Hello),
    /// The connection ignores further input, and closes once its remaining output is sent.
    Over,
}

/// An event decoded from the bytes of an inbound connection.
#[derive(Debug, PartialEq, Eq)]
pub enum InboundEvent {
    Greeting(Hello),
    /// A handshake that was refused. The connection closes afterwards.
    Refused(Hello, Refusal),
    Message(PeerMessage),
    /// A lease, HashKV or learner promotion request from an etcd member. The caller passes it to the local node with
    /// the placeholder sender ID `etcd::ASKER`.
    Question(PeerMessage),
    /// The next chunk of a snapshot from an etcd member, to be written to a file.
    Piece(Bytes),
    /// A snapshot from an etcd member has arrived completely; the value is its metadata. The caller offers the snapshot
    /// to the local node, and then calls `Inbound::conclude` to tell the etcd member whether it was accepted.
    State(SnapshotInfo),
}

/// The metadata of a snapshot received from an etcd member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotInfo {
    pub from: NodeId,
    pub meta: SnapshotMeta,
    /// The cluster's members as of the snapshot. They are passed separately, because etcd up to 3.5 relies on the list
    /// in its v2 store, and not on the copy in its database file.
    pub cluster: Cluster,
}

impl Inbound {
    pub fn new(now_us: u64) -> Inbound {
        Inbound {
            frames: Frames::of_dialler(),
            etcd: None,
            stage: Stage::Silent,
            output: Vec::new(),
            queue: Queue::new(Class::Urgent),
            claims: Claims::default(),
            report: None,
            has_sent: false,
            heard_us: now_us,
            last_pong: (0, now_us),
        }
    }

    /// The peer's handshake, if it was accepted.
    pub fn hello(&self) -> Option<Hello> {
        match self.stage {
            Stage::Greeted(hello) => Some(hello),
            Stage::Silent | Stage::Over => None,
        }
    }

    /// The member that sends on this connection, if known. It comes from the handshake or, for an etcd member's HTTP
    /// requests, from the most recent Raft message.
    pub fn sender(&self) -> Option<NodeId> {
        let of_etcd = self.etcd.as_ref().and_then(|etcd| etcd.sender);
        self.hello().map(|hello| hello.from).or(of_etcd)
    }

    /// Describes the partly received message on this connection. The tuple holds the number of bytes buffered, the
    /// member ID that the sender has given (if any), and whether the connection uses etcd's protocol.
    pub(super) fn receiving(&self) -> (usize, Option<NodeId>, bool) {
        match self.etcd.as_ref().map(|etcd| etcd.receiving()) {
            Some((bytes, from)) => (bytes, from, true),
            None => (self.frames.receiving_bytes(), self.sender(), false),
        }
    }

    /// Decodes received bytes and appends the events to `into`. After an error the connection must be closed.
    pub fn receive(
        &mut self,
        chunk: Bytes,
        roster: Roster<'_>,
        now_us: u64,
        into: &mut Vec<InboundEvent>,
    ) -> Result<(), PeerError> {
        // Both protocols share the peer port, so the first bytes decide which one is spoken.
        if self.etcd.is_none() && matches!(self.stage, Stage::Silent) && etcd::is_request(&chunk) {
            self.etcd = Some(Box::default());
        }
        if let Some(etcd) = &mut self.etcd {
            self.heard_us = now_us;
            let before = into.len();
            etcd.receive(chunk, roster, &mut self.output, into)?;
            // An etcd stream counts as a handshake, so that messages are routed to it as to any inbound connection.
            if let Some(InboundEvent::Greeting(hello)) = into.get(before) {
                self.stage = Stage::Greeted(*hello);
                self.queue = Queue::new(hello.lane);
            }
            return Ok(());
        }
        match self.stage {
            Stage::Over => return Ok(()),
            // The timeout covers the whole handshake, so partial input does not extend it.
            Stage::Silent => {}
            Stage::Greeted(_) => self.heard_us = now_us,
        }
        self.frames.feed(chunk);
        while let Some(frame) = self.frames.next()? {
            match self.stage {
                Stage::Silent => {
                    self.first(frame, roster, into)?;
                    self.heard_us = now_us;
                }
                Stage::Greeted(hello) => match frame.kind {
                    hello::PING => self.pong(hello::read_u64_frame(frame)?, now_us),
                    _ if self.claims.receive_status(hello.version, &frame)? => {}
                    _ => {
                        let message = codec::decode(hello.from, hello.to, hello.version, frame)?;
                        into.push(InboundEvent::Message(message));
                    }
                },
                Stage::Over => return Err(PeerError::OutOfPlace { kind: frame.kind }),
            }
        }
        // On a slow link, the next ping waits behind large frames, and the peer would close the connection. It measures the round
        // trip only on the urgent connection.
        let (ping, sent_us) = self.last_pong;
        if self.hello().is_some_and(|hello| hello.lane != Class::Urgent)
            && now_us >= sent_us + 2 * PING_INTERVAL_MS * 1000
        {
            self.pong(ping, now_us);
        }
        Ok(())
    }

    fn pong(&mut self, ping: u64, now_us: u64) {
        self.last_pong = (ping, now_us);
        // Stop responding to a peer that does not read its pongs.
        if self.output.len() <= PONGS_BYTES_MAX {
            hello::put_u64_frame(hello::PONG, ping, &mut self.output);
        }
    }

    fn first(
        &mut self,
        frame: Frame,
        roster: Roster<'_>,
        into: &mut Vec<InboundEvent>,
    ) -> Result<(), PeerError> {
        match frame.kind {
            hello::HELLO => match Hello::decode(frame)? {
                Ok(hello) => match hello.judge(roster) {
                    Ok(()) => {
                        hello::put_welcome(hello.version, &mut self.output);
                        self.frames.trust();
                        self.stage = Stage::Greeted(hello);
                        self.queue = Queue::new(hello.lane);
                        // Send the level here too, because this member may be unable to dial the peer.
                        if self.leads_to(hello.from, Class::Urgent) {
                            self.queue.push(PeerMessage::Supports { level: version::UNCOMPRESSED });
                        }
                        into.push(InboundEvent::Greeting(hello));
                    }
                    Err(refusal) => {
                        self.refuse(hello.version, refusal);
                        into.push(InboundEvent::Refused(hello, refusal));
                    }
                },
                Err(refusal) => self.refuse(hello::VERSION, refusal),
            },
            hello::QUERY => match hello::read_query(frame) {
                Ok(version) => {
                    Listing::encode(version, roster, &mut self.output);
                    self.stage = Stage::Over;
                }
                Err(refusal) => self.refuse(hello::VERSION, refusal),
            },
            reports::REPORT => {
                self.report =
                    Some(Box::new((reports::decode(&frame)?, reports::kept_terms(&frame))));
                self.stage = Stage::Over;
            }
            kind => return Err(PeerError::OutOfPlace { kind }),
        }
        Ok(())
    }

    pub(super) fn respond(&mut self, report: &Report) {
        self.output.extend(reports::response(report));
    }

    fn refuse(&mut self, version: u16, refusal: Refusal) {
        hello::put_refused(version, refusal, &mut self.output);
        self.stage = Stage::Over;
    }

    /// The accepted handshake, if the peer is a ringd member.
    pub(super) fn ringd_handshake(&self) -> Option<Hello> {
        self.hello().filter(|_| self.etcd.is_none())
    }

    /// Whether this member can use this inbound connection to send messages of the priority `class` to member `to`.
    /// That requires that `to` opened the connection for that priority, and that the protocol version allows messages
    /// in both directions.
    pub fn leads_to(&self, to: NodeId, class: Class) -> bool {
        self.hello().is_some_and(|hello| {
            (hello.from, hello.lane) == (to, class) && hello.version >= BIDIRECTIONAL_SINCE
        })
    }

    /// Queues a message. Returns the number of messages dropped because the queue was full.
    pub fn send(&mut self, message: PeerMessage) -> u64 {
        self.has_sent = true;
        self.queue.push(message)
    }

    /// Whether any message was ever queued for sending on this connection. If so, closing the connection may lose a
    /// message.
    pub fn has_sent(&self) -> bool {
        self.has_sent
    }

    /// Appends whole frames to `out`, stopping once at least `max` bytes have been added.
    pub fn take_output(&mut self, max: usize, out: &mut Vec<u8>) {
        let before = out.len();
        out.append(&mut self.output);
        let Stage::Greeted(hello) = self.stage else { return };
        // The claim goes first, because the peer judges each message by the latest claim.
        self.claims.take_output(hello.version, out);
        // Stop near `max`: messages that stay queued count towards the queue's limits, and can still be dropped.
        while out.len() - before < max
            && let Some(message) = self.queue.pop()
        {
            match &self.etcd {
                Some(etcd) => etcd.put(&hello, &message, out),
                None => codec::encode(&message, hello.version, out),
            }
        }
    }

    /// Whether there is something to send.
    pub fn has_output(&self) -> bool {
        !self.output.is_empty() || !self.queue.is_empty() || self.claims.has_output()
    }

    /// If the peer is an etcd member: sends a keep-alive heartbeat on its Raft stream when one is due, and responds to
    /// its pending HTTP request once that has completed or timed out.
    pub fn tick_etcd(&mut self, now_us: u64, cluster: &Cluster) {
        if let Some(etcd) = &mut self.etcd {
            etcd.tick(now_us, cluster, &mut self.output);
        }
    }

    /// Sends the HTTP response for an etcd member's pending request, if `message` is the local node's answer to that
    /// request.
    pub fn hear(&mut self, message: &PeerMessage, keys_of: etcd::KeysOf<'_>) {
        if let Some(etcd) = &mut self.etcd {
            etcd.hear(message, keys_of, &mut self.output);
        }
    }

    /// Responds to an etcd member's snapshot upload. `is_taken` is whether this member accepted the snapshot. Returns
    /// false if no upload is waiting for a response.
    pub fn conclude(&mut self, is_taken: bool) -> bool {
        let output = &mut self.output;
        self.etcd.as_mut().is_some_and(|etcd| etcd.conclude(is_taken, output))
    }

    /// Whether the connection is to be closed when its output is sent.
    pub fn is_over(&self) -> bool {
        matches!(self.stage, Stage::Over) || self.etcd.as_ref().is_some_and(|etcd| etcd.is_over())
    }

    /// Returns an error if the peer has sent nothing for too long; the caller must then close the connection. A healthy
    /// ringd peer does not time out, because it sends pings.
    pub fn tick(&self, now_us: u64) -> Result<(), PeerError> {
        let max_ms = match self.stage {
            // An etcd member only receives on a stream that it has opened.
            Stage::Greeted(_) if self.etcd.is_some() => return Ok(()),
            Stage::Silent if self.etcd.is_some() => {
                self.etcd.as_ref().map_or(HANDSHAKE_TIMEOUT_MS, |etcd| etcd.idle_timeout_ms())
            }
            Stage::Silent | Stage::Over => HANDSHAKE_TIMEOUT_MS,
            Stage::Greeted(_) => INBOUND_TIMEOUT_MS,
        };
        let silent_ms = now_us.saturating_sub(self.heard_us) / 1000;
        if silent_ms >= max_ms { Err(PeerError::Silent(silent_ms)) } else { Ok(()) }
    }
}
