//! An outbound peer connection across reconnects: backoff, handshake, pings and the send queue.
//!
//! ```text
//! Idle --retry--> Connecting --connected--> Greeting --welcome--> Up
//!   ^                 |                        |                   |
//!   +---- failed -----+------------------------+-------------------+
//! ```

use bytes::Bytes;

use super::claims::Claims;
use super::etcd::{self, Ends, EtcdOutbound};
use super::frame::Frames;
use super::hello::{self, BIDIRECTIONAL_SINCE, Hello, VERSION};
use super::limits::{
    HANDSHAKE_TIMEOUT_MS, PING_INTERVAL_MS, PING_TIMEOUT_MS, RETRY_MAX_MS, RETRY_MIN_MS,
    SHORT_CONNECTION_MS, SHORT_CONNECTIONS_MAX,
};
use super::queue::Queue;
use super::{PeerError, codec};
use crate::node::{Class, PeerMessage};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// Not connected. The next connection attempt is due at `retry_us`.
    Idle {
        retry_us: u64,
    },
    Connecting {
        since_us: u64,
    },
    Greeting {
        since_us: u64,
    },
    Up {
        since_us: u64,
    },
}

/// Traffic counters of an outbound peer connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    pub sent_bytes: u64,
    /// Messages that were dropped: the queue was full, or there was no connection.
    pub dropped: u64,
}

#[derive(Debug)]
pub struct Outbound {
    hello: Hello,
    state: State,
    /// Backoff before the next connection attempt.
    retry_ms: u64,
    /// The number of consecutive connections that have worked only for a moment.
    short_connections: u32,
    /// Whether `dial_again` closed a working connection on purpose, in order to open a new one. The next failure clears
    /// the flag.
    is_redialled: bool,
    frames: Frames,
    /// The state of etcd's HTTP peer protocol on this connection. `None` unless the peer is an etcd member.
    etcd: Option<EtcdOutbound>,
    pub ends: Ends,
    queue: Queue,
    pub(super) claims: Claims,
    /// Encoded handshake and ping frames that wait to be sent. They are sent before the messages in `queue`.
    control: Vec<u8>,
    /// Messages that report the outcome of HTTP requests to an etcd member. They are saved here when the connection
    /// fails, so that the local node can still collect them with `drain_received`.
    for_node: Vec<PeerMessage>,
    heard_us: u64,
    ping_due_us: u64,
    pub counters: Counters,
}

impl Outbound {
    pub fn new(hello: Hello, now_us: u64) -> Outbound {
        Outbound {
            hello,
            state: State::Idle { retry_us: now_us },
            retry_ms: RETRY_MIN_MS,
            short_connections: 0,
            is_redialled: false,
            frames: Frames::of_dialled(),
            etcd: None,
            ends: Ends::default(),
            queue: Queue::new(hello.lane),
            claims: Claims::default(),
            control: Vec::new(),
            for_node: Vec::new(),
            heard_us: now_us,
            ping_due_us: now_us,
            counters: Counters::default(),
        }
    }

    /// The number of bytes buffered for a partly received message.
    pub(super) fn receiving_bytes(&self) -> usize {
        self.etcd.as_ref().map_or(self.frames.receiving_bytes(), EtcdOutbound::receiving_bytes)
    }

    pub fn state(&self) -> State {
        self.state
    }

    /// Returns true if a connection attempt is due. The caller must then dial, and call `connected` or `failed`.
    pub fn dial(&mut self, now_us: u64) -> bool {
        let due = matches!(self.state, State::Idle { retry_us } if retry_us <= now_us);
        let due = due && self.is_needed();
        if due {
            self.state = State::Connecting { since_us: now_us };
        }
        due
    }

    /// Resets the backoff, so that the next connection attempt is due immediately.
    pub fn retry_soon(&mut self, now_us: u64) {
        if self.is_displaced_often() {
            return;
        }
        self.retry_ms = RETRY_MIN_MS;
        if let State::Idle { retry_us } = &mut self.state {
            *retry_us = now_us;
        }
    }

    /// A peer keeps one connection per member. So two processes with one ID displace each other with every attempt.
    fn is_displaced_often(&self) -> bool {
        self.short_connections > SHORT_CONNECTIONS_MAX
    }

    /// Schedules an immediate reconnect with the older protocol `version` that the peer named when it refused the
    /// handshake. Queued messages are kept. After the next connection failure, the handshake offers the newest version
    /// again, because the peer may have been upgraded.
    pub fn reconnect_with_version(&mut self, version: u16, now_us: u64) {
        self.hello.version = version;
        self.state = State::Idle { retry_us: now_us };
        self.control.clear();
    }

    /// Replaces a working connection with a new one to the same address. Queued messages are kept.
    pub(super) fn dial_again(&mut self, now_us: u64) {
        self.reconnect_with_version(self.hello.version, now_us);
        self.is_redialled = true;
    }

    /// Schedules an immediate reconnect with etcd's protocol, because the peer is an etcd member. After the next
    /// connection failure, ringd's protocol is tried first again, since a ringd member may have replaced the peer.
    pub fn reconnect_as_etcd(&mut self, now_us: u64) {
        self.etcd = Some(EtcdOutbound::new(self.hello.lane));
        self.state = State::Idle { retry_us: now_us };
        self.control.clear();
        // The queue was filled for a ringd peer. An etcd stream only receives, so it could never be drained.
        self.counters.dropped += self.queue.clear();
    }

    /// Whether there is a reason to open this connection now. A connection for HTTP requests to an etcd member is
    /// needed only while requests are queued. Every other connection is always needed.
    fn is_needed(&self) -> bool {
        self.etcd.as_ref().is_none_or(|etcd| etcd.is_stream() || !self.queue.is_empty())
    }

    /// Whether this connection is established and can send ringd's peer messages. Always false if the peer is an etcd
    /// member: in etcd's protocol, the member that opens a Raft stream only receives on it.
    pub fn takes_messages(&self) -> bool {
        matches!(self.state, State::Up { .. }) && self.etcd.is_none()
    }

    pub fn is_etcd(&self) -> bool {
        self.etcd.is_some()
    }

    /// The etcd peer's major and minor version. `None` until it has responded to the request that opens a Raft stream.
    pub fn etcd_release(&self) -> Option<(u16, u16)> {
        self.etcd.as_ref()?.release
    }

    /// Moves the HTTP responses received from an etcd peer, converted to ringd peer messages, to `into`.
    pub fn drain_received(&mut self, into: &mut Vec<PeerMessage>) {
        if let Some(etcd) = &mut self.etcd {
            etcd.asks.drain_to(into);
        }
        into.append(&mut self.for_node);
    }

    /// The protocol version offered in the handshake and then used on the connection.
    pub fn version(&self) -> u16 {
        self.hello.version
    }

    pub fn connected(&mut self, now_us: u64) {
        self.state = State::Greeting { since_us: now_us };
        // Nothing of the previous connection may carry over, least of all a partial frame.
        self.frames = Frames::of_dialled();
        self.claims.reset();
        self.control.clear();
        match &mut self.etcd {
            Some(etcd) if etcd.is_stream() => etcd.ask(&self.hello, &mut self.control),
            // A connection for HTTP requests needs no handshake.
            Some(_) => self.state = State::Up { since_us: now_us },
            None => self.hello.encode(&mut self.control),
        }
    }

    /// Handles a failed connection attempt or a closed connection. Drops the queued messages; their senders retry as
    /// needed.
    pub fn failed(&mut self, now_us: u64) {
        // The backoff grows only over failed attempts. After a working connection, retry quickly.
        if let State::Up { since_us } = self.state {
            let is_short = now_us < since_us + SHORT_CONNECTION_MS * 1000;
            self.short_connections =
                if is_short { self.short_connections.saturating_add(1) } else { 0 };
            let is_due = self.short_connections % SHORT_CONNECTIONS_MAX == 1;
            if self.is_displaced_often() && is_due && self.hello.lane == Class::Urgent {
                tracing::error!(
                    remote_peer_id = %format_args!("{:x}", self.hello.to.0),
                    remedy = "unless that peer restarts again and again, find the copies of this member, and stop them",
                    "a peer closes each connection at once, as it does if another process has this member's ID"
                );
            }
            self.retry_ms = if self.is_displaced_often() { RETRY_MAX_MS } else { RETRY_MIN_MS };
        }
        self.state = State::Idle { retry_us: now_us + self.retry_ms * 1000 };
        self.retry_ms = (self.retry_ms * 2).min(RETRY_MAX_MS);
        self.counters.dropped += self.queue.clear();
        self.control.clear();
        // The peer may come back upgraded, or as ringd instead of etcd, so negotiate from the start.
        self.hello.version = VERSION;
        self.is_redialled = false;
        if let Some(mut etcd) = self.etcd.take() {
            etcd.asks.fail();
            etcd.asks.drain_to(&mut self.for_node);
        }
    }

    /// Decodes received bytes and appends the messages to `into`. If a pong arrived, returns the round-trip time in
    /// microseconds.
    pub fn receive(
        &mut self,
        chunk: Bytes,
        now_us: u64,
        into: &mut Vec<PeerMessage>,
    ) -> Result<Option<u64>, PeerError> {
        let Hello { version, from, to, .. } = self.hello;
        self.heard_us = now_us;
        if let Some(etcd) = &mut self.etcd {
            etcd.receive(&self.hello, chunk, into)?;
            if matches!(self.state, State::Greeting { .. }) && etcd.is_open() {
                self.state = State::Up { since_us: now_us };
            }
            return Ok(None);
        }
        // An etcd member responds to ringd's magic with an HTTP error.
        if matches!(self.state, State::Greeting { .. }) && etcd::is_response(&chunk) {
            return Err(PeerError::Etcd);
        }
        self.frames.feed(chunk);
        let mut round_trip_us = None;
        loop {
            let hello = matches!(self.state, State::Greeting { .. });
            // A peer whose handshake response is not a valid frame is not a ringd member.
            let next = self.frames.next();
            let next = if hello { next.map_err(|_| PeerError::NotRingd)? } else { next? };
            let Some(frame) = next else { return Ok(round_trip_us) };
            if hello {
                hello::read_response(version, frame)?;
                // In older versions only pongs arrive here, so the small frame limit stays.
                if version >= BIDIRECTIONAL_SINCE {
                    self.frames.trust();
                }
                self.state = State::Up { since_us: now_us };
                self.ping_due_us = now_us;
            } else if frame.kind == hello::PONG {
                // The pong echoes the time at which the ping was sent, so no record of pings is needed.
                round_trip_us = Some(now_us.saturating_sub(hello::read_u64_frame(frame)?));
            } else if self.claims.receive_status(version, &frame)? {
            } else if version >= BIDIRECTIONAL_SINCE {
                // `hello` names the ends as seen by this member, so they are swapped for a received message.
                into.push(codec::decode(to, from, version, frame)?);
            } else {
                return Err(PeerError::OutOfPlace { kind: frame.kind });
            }
        }
    }

    /// Restarts the ping timeout, because the socket was full and has now accepted more bytes, which shows that the
    /// peer is reading. Without this, a healthy connection could time out while its ping waits behind a large frame.
    pub fn progressed(&mut self, now_us: u64) {
        self.heard_us = now_us;
    }

    /// Whether the connection was closed on purpose, for example to switch protocols, and is about to be reopened.
    /// False while it waits to retry after a failure.
    pub fn is_reconnecting(&self) -> bool {
        let is_other = self.hello.version != VERSION || self.etcd.is_some() || self.is_redialled;
        matches!(self.state, State::Idle { .. }) && is_other
    }

    pub fn send(&mut self, message: PeerMessage) {
        // Do not queue during a backoff: the messages would be stale by the time they could be sent.
        let is_idle = matches!(self.state, State::Idle { .. }) && !self.is_reconnecting();
        if is_idle || self.etcd.as_ref().is_some_and(EtcdOutbound::is_stream) {
            self.counters.dropped += 1;
        } else {
            self.counters.dropped += self.queue.push(message);
        }
    }

    pub fn has_output(&self) -> bool {
        let is_up = matches!(self.state, State::Up { .. });
        let takes_more = self.etcd.as_ref().is_none_or(|etcd| etcd.asks.takes_more());
        !self.control.is_empty()
            || (is_up && takes_more && !self.queue.is_empty())
            || (self.takes_messages() && self.claims.has_output())
    }

    /// Appends whole frames to `out`, stopping once at least `max` bytes have been added.
    pub fn take_output(&mut self, max: usize, out: &mut Vec<u8>) {
        let before = out.len();
        out.append(&mut self.control);
        if let Some(etcd) = &mut self.etcd {
            while matches!(self.state, State::Up { .. })
                && out.len() - before < max
                && etcd.asks.takes_more()
                && let Some(message) = self.queue.pop()
            {
                etcd.asks.put(&self.hello, &self.ends, &message, out);
            }
        } else if matches!(self.state, State::Up { .. }) {
            self.claims.take_output(self.hello.version, out);
            while out.len() - before < max
                && let Some(message) = self.queue.pop()
            {
                codec::encode(&message, self.hello.version, out);
            }
        }
        self.counters.sent_bytes += (out.len() - before) as u64;
    }

    /// Sends a ping when one is due, and checks for timeouts. After an error the connection must be closed.
    pub fn tick(&mut self, now_us: u64) -> Result<(), PeerError> {
        let silent = |since_us: u64, max_ms: u64| {
            let silent_ms = now_us.saturating_sub(since_us) / 1000;
            if silent_ms >= max_ms { Err(PeerError::Silent(silent_ms)) } else { Ok(()) }
        };
        match self.state {
            State::Idle { .. } => {}
            State::Connecting { since_us } | State::Greeting { since_us } => {
                silent(since_us, HANDSHAKE_TIMEOUT_MS)?;
            }
            State::Up { .. } if self.etcd.is_some() => {
                if let Some(etcd) = &mut self.etcd {
                    match etcd.is_stream() {
                        true => silent(self.heard_us, etcd::limits::SILENCE_MS)?,
                        false => etcd.asks.tick(now_us)?,
                    }
                }
            }
            State::Up { .. } => {
                silent(self.heard_us, PING_TIMEOUT_MS)?;
                if self.ping_due_us <= now_us {
                    self.ping_due_us = now_us + PING_INTERVAL_MS * 1000;
                    hello::put_u64_frame(hello::PING, now_us, &mut self.control);
                }
            }
        }
        Ok(())
    }

    /// The next time at which `dial` or `tick` must be called.
    pub fn next_deadline_us(&self) -> u64 {
        match self.state {
            State::Idle { .. } if !self.is_needed() => u64::MAX,
            State::Idle { retry_us } => retry_us,
            State::Connecting { since_us } | State::Greeting { since_us } => {
                since_us + HANDSHAKE_TIMEOUT_MS * 1000
            }
            State::Up { .. } if self.etcd.as_ref().is_some_and(EtcdOutbound::is_stream) => {
                self.heard_us + etcd::limits::SILENCE_MS * 1000
            }
            // The timeout of a pending request is checked in every event-loop iteration.
            State::Up { .. } if self.etcd.is_some() => u64::MAX,
            State::Up { .. } => self.ping_due_us.min(self.heard_us + PING_TIMEOUT_MS * 1000),
        }
    }
}
