//! The interface of an HTTP/2 connection: input, events, timeouts and shutdown.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

use super::StreamId;
use super::error::{ErrorCode, Fatal};
use super::floods::Floods;
use super::flow::{ReceiveWindow, SendWindow};
use super::frame;
use super::header_cache::HeaderCache;
use super::headers::RequestHeaders;
use super::hpack::Decoder;
use super::keepalive::{Due, Keepalive, PingPolicy};
use super::limits::{EVENTS_KEPT, Limits, WINDOW_BYTES_DEFAULT};
use super::receive::{ClosedStreams, OpenBlock};
use super::send::Output;
use super::settings::{self, PeerSettings};
use super::streams::Streams;

/// An event that the HTTP/2 connection reports to the application: a part of a request has arrived, or a stream was
/// reset.
///
/// The event's stream ID stays valid until the stream is reset or both sides have ended it. After that, methods that
/// are called with the ID do nothing.
#[derive(Debug)]
pub enum Event {
    /// The headers of a new request. `end_stream` is set if the request has no body.
    Headers { stream: StreamId, head: Arc<RequestHeaders>, end_stream: bool },
    /// A chunk of a request body. It is usually a slice of the input buffer, so holding it keeps that whole buffer
    /// alive.
    Data { stream: StreamId, data: Bytes, end_stream: bool },
    /// The request ended with trailers, which are dropped.
    Trailers { stream: StreamId },
    /// The stream was reset, by the client or by the server after a stream error. Nothing more can be sent on it.
    Reset { stream: StreamId, code: ErrorCode },
}

/// The lifecycle state of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// Reading the client's connection preface; holds the number of bytes received so far.
    Preface(usize),
    /// Waiting for the SETTINGS frame that must follow the preface.
    FirstSettings,
    Running,
    /// A connection error has occurred, and no more input is processed. The client gets a limited time to read the
    /// remaining output, such as the GOAWAY; then that output is dropped.
    Dead(Fatal),
}

#[derive(Debug)]
pub struct Connection {
    pub(super) limits: Limits,
    /// Whether each stream starts with a small receive window, and gets the full window only when the application calls
    /// `open_window`. This lets the application delay large requests.
    pub(super) is_paced: bool,
    pub(super) phase: Phase,
    pub(super) now_ms: u64,
    /// The time, in milliseconds, at which this connection's timers started. It is the first `now_ms` that the caller
    /// passed to a method. The timeouts for the client's preface and SETTINGS acknowledgement count from here.
    started_ms: Option<u64>,
    /// The bytes received so far of an incomplete frame.
    pub(super) partial: Vec<u8>,
    pub(super) open_block: Option<OpenBlock>,
    pub(super) decoder: Decoder,
    pub(super) heads: HeaderCache,
    pub(super) streams: Streams,
    pub(super) closed_streams: ClosedStreams,
    /// The highest stream the client has opened.
    pub(super) highest_stream: StreamId,
    /// Its value at the last [`Connection::shrink_if_idle`].
    pub(super) highest_stream_seen: StreamId,
    /// The bytes of recent input for each stream that it has opened.
    bytes_per_stream: usize,
    pub(super) events: VecDeque<Event>,
    pub(super) output: Output,
    /// Total bytes of DATA queued on all streams.
    pub(super) queued_bytes: usize,
    /// The sum of [`Stream::pinned_bytes`](super::stream::Stream::pinned_bytes).
    pub(super) pinned_bytes: usize,
    pub(super) send_window: SendWindow,
    /// The client's initial window that the windows of the streams are based on.
    pub(super) shifted_window_bytes: u32,
    pub(super) receive_window: ReceiveWindow,
    pub(super) peer: PeerSettings,
    pub(super) is_settings_acked: bool,
    /// Whether the next header block that the server sends must start with an HPACK table size update, because the
    /// client has lowered SETTINGS_HEADER_TABLE_SIZE.
    pub(super) owes_table_update: bool,
    pub(super) floods: Floods,
    pub(super) pings: PingPolicy,
    pub(super) keepalive: Keepalive,
    /// The last stream ID in the GOAWAY that was sent, if any. Higher streams are not served.
    pub(super) last_served: Option<StreamId>,
    linger_until_ms: u64,
}

impl Connection {
    /// Creates the server side of an HTTP/2 connection, and queues the server's preface. Timers start at the first call
    /// of a method that takes the current time. Until then, [`Connection::next_timeout`] returns 0, which means "now".
    pub fn new(limits: Limits) -> Connection {
        let mut output = Output::default();
        output.control(|out| settings::write_preface(&limits, out));
        Connection {
            limits,
            is_paced: false,
            phase: Phase::Preface(0),
            now_ms: 0,
            started_ms: None,
            partial: Vec::new(),
            open_block: None,
            decoder: Decoder::default(),
            heads: HeaderCache::default(),
            streams: Streams::default(),
            closed_streams: ClosedStreams::default(),
            highest_stream: StreamId(0),
            highest_stream_seen: StreamId(0),
            bytes_per_stream: 0,
            events: VecDeque::new(),
            output,
            queued_bytes: 0,
            pinned_bytes: 0,
            // SETTINGS cannot change a connection window. It starts at the RFC's default and can only be enlarged.
            send_window: SendWindow::new(WINDOW_BYTES_DEFAULT),
            shifted_window_bytes: WINDOW_BYTES_DEFAULT,
            receive_window: ReceiveWindow::new(
                limits.connection_window_bytes.max(WINDOW_BYTES_DEFAULT),
            ),
            peer: PeerSettings::default(),
            is_settings_acked: false,
            owes_table_update: false,
            floods: Floods::default(),
            pings: PingPolicy::default(),
            keepalive: Keepalive::default(),
            last_served: None,
            linger_until_ms: u64::MAX,
        }
    }

    /// Processes bytes read from the socket. After an error, earlier events can still be polled, and the output holds a
    /// GOAWAY to flush before closing. Further input is ignored.
    pub fn receive(&mut self, input: Bytes, now_ms: u64) -> Result<(), Fatal> {
        if let Phase::Dead(_) = self.phase {
            return Ok(());
        }
        self.update_clock(now_ms);
        // Any input proves that the client is alive, so a keepalive ping needs no matching acknowledgement.
        self.keepalive.on_input(now_ms);
        let (bytes, before) = (input.len(), self.highest_stream.0);
        self.take_input(input).inspect_err(|&fatal| self.die(fatal))?;
        // The IDs of a client's streams are odd.
        let opened = (self.highest_stream.0 - before).div_ceil(2) as usize;
        self.bytes_per_stream =
            bytes.checked_div(opened).unwrap_or(bytes.max(self.bytes_per_stream));
        Ok(())
    }

    pub(crate) fn bytes_per_stream(&self) -> usize {
        self.bytes_per_stream
    }

    /// The part of a header block that has arrived, and that is decoded with its end.
    #[inline]
    pub(crate) fn unfinished_header_bytes(&self) -> usize {
        self.open_block.as_ref().map_or(0, |it| it.fragments.len())
    }

    pub fn poll_event(&mut self) -> Option<Event> {
        let event = self.events.pop_front();
        // Connections are long-lived, so one burst of requests must not keep a large queue allocated.
        if event.is_none() && self.events.capacity() > EVENTS_KEPT {
            self.events = VecDeque::new();
        }
        event
    }

    /// Handles the timers that have expired: keepalive, handshake and SETTINGS acknowledgement. After a connection
    /// error, drops the output that the client has not read within `linger_timeout_ms`.
    pub fn timeout(&mut self, now_ms: u64) {
        self.update_clock(now_ms);
        if let Phase::Dead(_) = self.phase {
            // A client that never reads the GOAWAY would keep the socket open, as `is_closed` waits for empty output.
            if now_ms >= self.linger_until_ms {
                self.output.clear();
            }
            return;
        }
        let started_ms = self.started_ms.unwrap_or(now_ms);
        if now_ms >= self.handshake_deadline_ms(started_ms) {
            let reason = match self.phase {
                Phase::Running => "header block not complete in time",
                _ => "no connection preface in time",
            };
            return self.die(Fatal { code: ErrorCode::PROTOCOL_ERROR, reason });
        }
        if now_ms >= self.settings_deadline_ms(started_ms) {
            let reason = "SETTINGS not acknowledged in time";
            return self.die(Fatal { code: ErrorCode::SETTINGS_TIMEOUT, reason });
        }
        match self.keepalive.due(&self.limits, now_ms) {
            Due::Nothing => {}
            Due::Ping => self.output.control(|out| frame::write_ping([0; 8], false, out)),
            Due::Gone => {
                let reason = "keepalive ping not answered in time";
                self.die(Fatal { code: ErrorCode::NO_ERROR, reason });
                // The client is unreachable, so do not wait to flush the GOAWAY.
                self.output.clear();
            }
        }
    }

    /// Returns the time, in milliseconds, at which to call [`Connection::timeout`] next. `None` if no timer is running.
    pub fn next_timeout(&self) -> Option<u64> {
        let Some(started_ms) = self.started_ms else { return Some(0) };
        if let Phase::Dead(_) = self.phase {
            return self.wants_output().then_some(self.linger_until_ms);
        }
        let handshake_ms = self.handshake_deadline_ms(started_ms);
        let settings_ms = self.settings_deadline_ms(started_ms);
        Some(self.keepalive.deadline_ms(&self.limits).min(handshake_ms).min(settings_ms))
    }

    /// Sends GOAWAY, so that no new streams are served. With NO_ERROR the connection closes after its open streams
    /// finish; any other code ends it immediately.
    pub fn go_away(&mut self, code: ErrorCode, debug: &[u8]) {
        if let Phase::Dead(_) = self.phase {
            return;
        }
        if code != ErrorCode::NO_ERROR {
            return self.end(Fatal { code, reason: "ended by the server" }, debug);
        }
        // Only the first call sends a GOAWAY: a later one must not name a higher stream (RFC 9113, 6.8).
        if self.last_served.is_none() {
            let last = self.highest_stream;
            self.last_served = Some(last);
            self.output.control(|out| frame::write_go_away(last, code, debug, out));
        }
    }

    /// Whether the connection is finished and all output has been taken, so that the socket can be closed.
    pub fn is_closed(&self) -> bool {
        let is_over = match self.phase {
            Phase::Dead(_) => true,
            _ => self.last_served.is_some() && self.streams.is_empty(),
        };
        is_over && self.output.is_empty()
    }

    /// Whether the caller should keep reading from the socket. Returns false, as backpressure, while too much output is
    /// waiting for the client to read it. DATA that is blocked by flow control does not count towards that limit,
    /// because the server must keep reading to receive the WINDOW_UPDATE that unblocks it.
    pub fn wants_input(&self) -> bool {
        self.output.control_bytes() <= self.limits.control_queue_bytes_pause
            && self.output.len() <= self.limits.output_bytes_pause
    }

    /// Stores one byte of application data with `stream`, and returns the byte that was stored before. The connection
    /// does not interpret the byte, and drops it when the stream closes.
    pub fn swap_memo(&mut self, stream: StreamId, memo: Option<u8>) -> Option<u8> {
        std::mem::replace(&mut self.streams.get_mut(stream)?.memo, memo)
    }

    /// The number of streams that are not closed.
    pub fn stream_count(&self) -> usize {
        self.streams.len()
    }

    fn update_clock(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
        if self.started_ms.is_none() {
            self.started_ms = Some(now_ms);
            // Count the idle time from now, not from time 0.
            self.keepalive.on_input(now_ms);
        }
    }

    fn handshake_deadline_ms(&self, started_ms: u64) -> u64 {
        let since_ms = match (self.phase, &self.open_block) {
            (Phase::Preface(_) | Phase::FirstSettings, _) => started_ms,
            // No other frame may interrupt a header block, so an unfinished one stalls the whole connection.
            (_, Some(block)) => block.since_ms,
            _ => return u64::MAX,
        };
        since_ms.saturating_add(self.limits.handshake_timeout_ms)
    }

    fn settings_deadline_ms(&self, started_ms: u64) -> u64 {
        match self.is_settings_acked {
            true => u64::MAX,
            false => started_ms.saturating_add(self.limits.settings_timeout_ms),
        }
    }

    pub(super) fn die(&mut self, fatal: Fatal) {
        self.end(fatal, fatal.reason.as_bytes());
    }

    fn end(&mut self, fatal: Fatal, debug: &[u8]) {
        // `highest_stream` keeps growing after a GOAWAY, but the ID in a second one must not (RFC 9113, 6.8).
        let last = self.last_served.unwrap_or(self.highest_stream);
        self.output.control(|out| frame::write_go_away(last, fatal.code, debug, out));
        self.phase = Phase::Dead(fatal);
        self.linger_until_ms = self.now_ms.saturating_add(self.limits.linger_timeout_ms);
        // Without streams, later sends do nothing, so no response follows the GOAWAY.
        self.streams.clear();
        (self.queued_bytes, self.pinned_bytes) = (0, 0);
        self.partial = Vec::new();
        self.open_block = None;
    }
}
