//! Sans-I/O client for HTTP/2 (RFC 9113) and gRPC, used by `ringd ctl`, `ringd bench` and discovery. It consumes bytes
//! and produces events and bytes. Its sockets are in `shell::client`.
//!
//! Requests accumulate in `output` so that one write can send many, and one read may contain many frames. A message
//! that lies within one frame is passed on as a slice of the input.
//!
//! Invariants:
//! - Each stream that was opened ends with exactly one [`Event::End`], unless it is cancelled or the connection is
//!   dropped.
//! - DATA in the output never exceeds the flow-control windows of the stream and the connection.
//! - No server input causes a panic or grows memory beyond the limits. Bad input returns an error, and the caller must
//!   close the connection.
//!
//! The client validates the server only as far as it needs to. It is not a conformance test.

mod endpoint;
mod limits;
mod messages;
mod method;
mod request_headers;
mod response_headers;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::fmt;

use rustc_hash::FxHashMap;
use slab::Slab;

use crate::grpc::{PREFIX_LEN, encode_prefix};
use crate::h2::frame::{self, FrameHeader, HEADER_LEN, Kind, flags};
use crate::h2::{ErrorCode, PREFACE, StreamId};
pub use endpoint::Endpoint;
use limits::{
    CONCURRENT_STREAMS_DEFAULT, CONNECTION_WINDOW_BYTES, FRAME_BYTES_MAX, HEADER_BYTES_MAX,
    MESSAGE_BYTES_MAX, STREAM_WINDOW_BYTES, WINDOW_BYTES_DEFAULT, WINDOW_CREDIT_SHIFT,
};
pub use messages::Want;
use messages::{Messages, Unreadable};
pub use method::Method;
use request_headers::RequestHeaderEncoder;
use response_headers::{ResponseHeaderDecoder, ResponseHeaders};

const SETTINGS_HEADER_TABLE_SIZE: u16 = 1;
const SETTINGS_ENABLE_PUSH: u16 = 2;
const SETTINGS_MAX_CONCURRENT_STREAMS: u16 = 3;
const SETTINGS_INITIAL_WINDOW_SIZE: u16 = 4;
const STREAM_ID_MAX: u32 = (1 << 31) - 1;
/// Maximum capacity, in bytes, that a connection's output buffer keeps once it is empty. A larger buffer is freed.
const OUTPUT_BYTES_KEPT: usize = 1 << 20;

/// An event on a stream. `token` is the identifier that the caller chose when opening the stream.
#[derive(Debug)]
pub enum Event<'a> {
    /// A response message. Empty if the stream was opened with `Want::Nothing`.
    Message {
        token: u32,
        message: &'a [u8],
    },
    End {
        token: u32,
        outcome: Outcome,
    },
}

/// How a call ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Ok,
    /// A non-zero `grpc-status` and its message.
    Status(u32, String),
    /// The HTTP status was not 200, so this is not a gRPC response.
    Http(u16),
    Reset(ErrorCode),
    /// The server sent GOAWAY and did not process the request.
    Refused,
    /// The response was compressed, truncated, or not a message of the expected type.
    Malformed,
    /// A response message had this many bytes, which exceeds the connection's limit.
    TooLong(usize),
}

/// A fatal connection error, with its reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Broken(pub &'static str);

impl fmt::Display for Broken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

#[derive(Debug)]
struct Stream {
    id: u32,
    token: u32,
    want: Want,
    messages: Messages,
    /// Flow-control window: the bytes that may still be sent on this stream.
    send_window: i64,
    /// Bytes received since the last WINDOW_UPDATE for this stream.
    uncredited: u32,
    http_status: u16,
    is_request_ended: bool,
}

/// Request data that has not been sent yet, because the flow-control window of its stream or connection is used up.
#[derive(Debug)]
struct Waiting {
    stream: u32,
    data: Vec<u8>,
    at: usize,
    end_stream: bool,
}

/// A header block that still awaits CONTINUATION frames.
#[derive(Debug)]
struct OpenBlock {
    stream: u32,
    end_stream: bool,
    block: Vec<u8>,
}

#[derive(Debug)]
pub struct Connection {
    output: Vec<u8>,
    sent: usize,
    /// Buffer for a partially received frame.
    partial: Vec<u8>,
    streams: Slab<Stream>,
    by_id: FxHashMap<u32, usize>,
    next_id: u32,
    send_window: i64,
    uncredited: u32,
    initial_send_window: i64,
    concurrent_max: u32,
    waiting: VecDeque<Waiting>,
    header_encoder: RequestHeaderEncoder,
    header_decoder: ResponseHeaderDecoder,
    open_block: Option<OpenBlock>,
    is_ready: bool,
    is_going_away: bool,
    bytes_received: u64,
    message_bytes_max: usize,
}

impl Connection {
    /// Creates a connection with the client preface already queued in its output.
    pub fn new(authority: &str) -> Connection {
        let mut output = PREFACE.to_vec();
        let entries =
            [(SETTINGS_ENABLE_PUSH, 0), (SETTINGS_INITIAL_WINDOW_SIZE, STREAM_WINDOW_BYTES)];
        let length = entries.len() * 6;
        FrameHeader { length, kind: Kind::Settings, flags: 0, stream: StreamId(0) }
            .write(&mut output);
        for (id, value) in entries {
            output.extend_from_slice(&id.to_be_bytes());
            output.extend_from_slice(&value.to_be_bytes());
        }
        // SETTINGS covers only stream windows. The connection window needs a WINDOW_UPDATE (RFC 9113, 6.9.2).
        let more = CONNECTION_WINDOW_BYTES - WINDOW_BYTES_DEFAULT;
        frame::write_window_update(StreamId(0), more, &mut output);
        Connection {
            output,
            sent: 0,
            partial: Vec::new(),
            streams: Slab::new(),
            by_id: FxHashMap::default(),
            next_id: 1,
            send_window: i64::from(WINDOW_BYTES_DEFAULT),
            uncredited: 0,
            initial_send_window: i64::from(WINDOW_BYTES_DEFAULT),
            concurrent_max: CONCURRENT_STREAMS_DEFAULT,
            waiting: VecDeque::new(),
            header_encoder: RequestHeaderEncoder::new(authority),
            header_decoder: ResponseHeaderDecoder::default(),
            open_block: None,
            is_ready: false,
            is_going_away: false,
            bytes_received: 0,
            message_bytes_max: MESSAGE_BYTES_MAX,
        }
    }

    /// Whether the server's SETTINGS have arrived, so that streams can be opened.
    pub fn is_ready(&self) -> bool {
        self.is_ready
    }

    /// The server's limit on concurrent streams.
    pub fn concurrent_max(&self) -> usize {
        self.concurrent_max as usize
    }

    /// Whether this connection can open no more streams, because the server has sent GOAWAY or the stream IDs have run
    /// out. The caller should replace the connection once its open calls have finished.
    pub fn is_ending(&self) -> bool {
        self.is_going_away || self.next_id > STREAM_ID_MAX
    }

    pub fn is_idle(&self) -> bool {
        self.streams.is_empty()
    }

    pub fn bytes_received(&self) -> u64 {
        self.bytes_received
    }

    /// Bytes waiting to be written. Call [`Connection::sent`] with the number of bytes actually written.
    pub fn output(&self) -> &[u8] {
        self.output.get(self.sent..).unwrap_or_default()
    }

    pub fn sent(&mut self, bytes: usize) {
        self.sent += bytes;
        if self.sent >= self.output.len() {
            self.sent = 0;
            self.output.clear();
            if self.output.capacity() > OUTPUT_BYTES_KEPT {
                self.output = Vec::new();
            }
        }
    }

    /// Starts a gRPC call that sends the single request `message`. `token` is an ID of the caller's choice, which the
    /// call's events carry. The connection must have received the server's SETTINGS (`is_ready`), and must not be
    /// shutting down (`is_ending`).
    pub fn open(&mut self, method: Method, message: &[u8], want: Want, token: u32) {
        let key = self.open_stream(method, want, token);
        self.send(key, message, true);
    }

    /// Starts a streaming call. `token` is an ID of the caller's choice, which the call's events carry. Returns a
    /// handle to pass to [`Connection::send`], valid until the stream ends.
    pub fn open_stream(&mut self, method: Method, want: Want, token: u32) -> usize {
        self.open_with(want, token, |encoder, block| encoder.write(method, block))
    }

    /// Like [`Connection::open_stream`], for an RPC that [`Method`] does not list, such as `/v3lockpb.Lock/Lock`.
    pub fn open_path(&mut self, path: &str, want: Want, token: u32) -> usize {
        self.open_with(want, token, |encoder, block| encoder.write_path(path, block))
    }

    fn open_with(
        &mut self,
        want: Want,
        token: u32,
        write_headers: impl FnOnce(&mut RequestHeaderEncoder, &mut Vec<u8>),
    ) -> usize {
        let id = self.next_id;
        // Client streams have odd IDs. Once they run out, `is_ending` tells the caller to reconnect.
        self.next_id = id.saturating_add(2);
        let key = self.streams.insert(Stream {
            id,
            token,
            want,
            messages: Messages::default(),
            send_window: self.initial_send_window,
            uncredited: 0,
            http_status: 0,
            is_request_ended: false,
        });
        self.by_id.insert(id, key);
        let start = self.output.len();
        let header = FrameHeader {
            length: 0,
            kind: Kind::Headers,
            flags: flags::END_HEADERS,
            stream: StreamId(id),
        };
        header.write(&mut self.output);
        write_headers(&mut self.header_encoder, &mut self.output);
        let length = self.output.len() - start - HEADER_LEN;
        // The block's length is known only now, so patch it into the frame header.
        self.output[start..start + 3].copy_from_slice(&(length as u32).to_be_bytes()[1..]);
        key
    }

    /// Sends this auth token with all later requests.
    pub fn set_token(&mut self, token: String) {
        self.header_encoder.set_token(token);
    }

    /// Adds etcd's `hasleader` header to all later requests, so that a member without a leader rejects them.
    pub fn require_leader(&mut self) {
        self.header_encoder.require_leader();
    }

    /// Sets the `grpc-timeout` of all later requests.
    pub fn set_timeout_ms(&mut self, timeout_ms: Option<u32>) {
        self.header_encoder.set_timeout_ms(timeout_ms);
    }

    /// Cancels a gRPC call with RST_STREAM. `key` is the handle that `open_stream` returned. The caller gets no
    /// `Event::End` for the cancelled call.
    pub fn cancel(&mut self, key: usize) {
        let Some(id) = self.streams.get(key).map(|stream| stream.id) else { return };
        frame::write_rst_stream(StreamId(id), ErrorCode::CANCEL, &mut self.output);
        self.end(id, Outcome::Reset(ErrorCode::CANCEL), &mut |_| {});
    }

    /// Sets the size limit for response messages.
    pub fn set_message_bytes_max(&mut self, bytes: usize) {
        self.message_bytes_max = bytes;
    }

    /// Sends a PING to check that the server is alive.
    pub fn ping(&mut self) {
        frame::write_ping([0; 8], false, &mut self.output);
    }

    /// Sends a message on an open stream.
    pub fn send(&mut self, key: usize, message: &[u8], end_stream: bool) {
        let Some(stream) = self.streams.get_mut(key) else { return };
        stream.is_request_ended = end_stream;
        let length = PREFIX_LEN + message.len();
        let fits = length as i64 <= self.send_window.min(stream.send_window);
        // Fast path: write a single frame directly, unless blocked data must go first.
        if self.waiting.is_empty() && fits && length <= FRAME_BYTES_MAX {
            stream.send_window -= length as i64;
            self.send_window -= length as i64;
            let flags = if end_stream { flags::END_STREAM } else { 0 };
            let stream = StreamId(stream.id);
            FrameHeader { length, kind: Kind::Data, flags, stream }.write(&mut self.output);
            self.output.extend_from_slice(&encode_prefix(message.len()));
            self.output.extend_from_slice(message);
            return;
        }
        let data = [&encode_prefix(message.len())[..], message].concat();
        self.waiting.push_back(Waiting { stream: stream.id, data, at: 0, end_stream });
        self.send_waiting();
    }

    /// Processes bytes read from the socket. After an error the caller must drop the connection.
    pub fn receive(
        &mut self,
        mut input: &[u8],
        on_event: &mut impl FnMut(Event<'_>),
    ) -> Result<(), Broken> {
        self.bytes_received += input.len() as u64;
        if !self.partial.is_empty() {
            // Take the buffer out of `self`, so that `frame` can borrow both.
            let mut partial = std::mem::take(&mut self.partial);
            let mut is_whole = complete(&mut partial, HEADER_LEN, &mut input);
            if is_whole {
                let length = frame_len(&partial)?;
                is_whole = complete(&mut partial, length, &mut input);
            }
            if is_whole {
                let header =
                    FrameHeader::parse(&partial).ok_or(Broken("a frame without header"))?;
                self.frame(header, partial.get(HEADER_LEN..).unwrap_or_default(), on_event)?;
                partial.clear();
            }
            self.partial = partial;
        }
        while let Some(header) = FrameHeader::parse(input) {
            let end = frame_len(input)?;
            let Some((frame, rest)) = input.split_at_checked(end) else { break };
            input = rest;
            self.frame(header, &frame[HEADER_LEN..], on_event)?;
        }
        self.partial.extend_from_slice(input);
        Ok(())
    }

    fn frame(
        &mut self,
        header: FrameHeader,
        payload: &[u8],
        on_event: &mut impl FnMut(Event<'_>),
    ) -> Result<(), Broken> {
        if self.open_block.is_some() && header.kind != Kind::Continuation {
            return Err(Broken("a header block was interrupted"));
        }
        // A server's first frame must be SETTINGS (RFC 9113, 3.4).
        if !self.is_ready && header.kind != Kind::Settings {
            return Err(Broken("the server does not speak HTTP/2"));
        }
        let stream = header.stream.0;
        match header.kind {
            Kind::Data => self.data(header, payload, on_event),
            Kind::Headers => self.headers(header, payload, on_event),
            Kind::Continuation => self.continuation(header, payload, on_event),
            Kind::Settings if !header.has(flags::ACK) => self.settings(payload),
            Kind::Ping if !header.has(flags::ACK) => {
                let payload = payload.try_into().map_err(|_| Broken("PING not of 8 octets"))?;
                frame::write_ping(payload, true, &mut self.output);
                Ok(())
            }
            Kind::WindowUpdate => self.window_update(stream, payload),
            Kind::RstStream => {
                let code = payload.try_into().map_err(|_| Broken("RST_STREAM not of 4 octets"))?;
                let code = ErrorCode(u32::from_be_bytes(code));
                self.end(stream, Outcome::Reset(code), on_event);
                Ok(())
            }
            Kind::GoAway => {
                let last = payload.first_chunk().ok_or(Broken("a short GOAWAY"))?;
                self.go_away(u32::from_be_bytes(*last) & STREAM_ID_MAX, on_event);
                Ok(())
            }
            Kind::PushPromise => Err(Broken("a push, which was not allowed")),
            // Ignore acknowledgements, PRIORITY and unknown frame types.
            _ => Ok(()),
        }
    }

    fn data(
        &mut self,
        header: FrameHeader,
        payload: &[u8],
        on_event: &mut impl FnMut(Event<'_>),
    ) -> Result<(), Broken> {
        // Count before looking for the stream: padding and data of closed streams use the connection window too.
        self.uncredited += payload.len() as u32;
        if self.uncredited >= CONNECTION_WINDOW_BYTES >> WINDOW_CREDIT_SHIFT {
            frame::write_window_update(StreamId(0), self.uncredited, &mut self.output);
            self.uncredited = 0;
        }
        let data = unpadded(header, payload)?;
        let id = header.stream.0;
        let Some(stream) = self.by_id.get(&id).and_then(|&key| self.streams.get_mut(key)) else {
            // Late data of a stream that has been reset.
            return Ok(());
        };
        let is_end = header.has(flags::END_STREAM);
        stream.uncredited += payload.len() as u32;
        if stream.uncredited >= STREAM_WINDOW_BYTES >> WINDOW_CREDIT_SHIFT && !is_end {
            frame::write_window_update(StreamId(id), stream.uncredited, &mut self.output);
            stream.uncredited = 0;
        }
        let token = stream.token;
        let (http_status, bytes_max) = (stream.http_status, self.message_bytes_max);
        let pushed = stream.messages.push(data, stream.want, bytes_max, &mut |message| {
            on_event(Event::Message { token, message });
        });
        // The message boundaries are lost. End the call now, because a watch would never get trailers.
        if let Err(unreadable) = pushed {
            let outcome = match unreadable {
                // An error page from a proxy consists of no gRPC messages.
                _ if http_status != 200 => Outcome::Http(http_status),
                Unreadable::TooLong(bytes) => Outcome::TooLong(bytes),
                Unreadable::Compressed => Outcome::Malformed,
            };
            frame::write_rst_stream(StreamId(id), ErrorCode::CANCEL, &mut self.output);
            self.end(id, Outcome::Reset(ErrorCode::CANCEL), &mut |_| {});
            on_event(Event::End { token, outcome });
            return Ok(());
        }
        if is_end {
            // A gRPC response must end with trailers, not with DATA.
            self.end(id, Outcome::Malformed, on_event);
        }
        Ok(())
    }

    fn headers(
        &mut self,
        header: FrameHeader,
        payload: &[u8],
        on_event: &mut impl FnMut(Event<'_>),
    ) -> Result<(), Broken> {
        let mut block = unpadded(header, payload)?;
        if header.has(flags::PRIORITY) {
            block = block.get(5..).ok_or(Broken("HEADERS without its priority fields"))?;
        }
        let (stream, end_stream) = (header.stream.0, header.has(flags::END_STREAM));
        if header.has(flags::END_HEADERS) {
            return self.block(stream, end_stream, block, on_event);
        }
        self.open_block = Some(OpenBlock { stream, end_stream, block: block.to_vec() });
        Ok(())
    }

    fn continuation(
        &mut self,
        header: FrameHeader,
        payload: &[u8],
        on_event: &mut impl FnMut(Event<'_>),
    ) -> Result<(), Broken> {
        let Some(mut open) = self.open_block.take().filter(|o| o.stream == header.stream.0) else {
            return Err(Broken("CONTINUATION of no header block"));
        };
        if open.block.len() + payload.len() > HEADER_BYTES_MAX {
            return Err(Broken("a header block that is too long"));
        }
        open.block.extend_from_slice(payload);
        if header.has(flags::END_HEADERS) {
            return self.block(open.stream, open.end_stream, &open.block, on_event);
        }
        self.open_block = Some(open);
        Ok(())
    }

    fn block(
        &mut self,
        id: u32,
        end_stream: bool,
        block: &[u8],
        on_event: &mut impl FnMut(Event<'_>),
    ) -> Result<(), Broken> {
        // Decode even if the stream is gone, to keep the HPACK dynamic table in sync.
        let decoded = self.header_decoder.decode(block);
        let head = decoded.map_err(|_| Broken("a header block that cannot be decoded"))?;
        let Some(stream) = self.by_id.get(&id).and_then(|&key| self.streams.get_mut(key)) else {
            return Ok(());
        };
        // Trailers have no `:status`, and must not overwrite that of the headers.
        if head.http_status != 0 {
            stream.http_status = head.http_status;
        }
        if end_stream {
            let outcome = outcome(stream, &head);
            self.end(id, outcome, on_event);
        }
        Ok(())
    }

    fn settings(&mut self, payload: &[u8]) -> Result<(), Broken> {
        let (entries, rest) = payload.as_chunks::<6>();
        if !rest.is_empty() {
            return Err(Broken("SETTINGS not of whole entries"));
        }
        if !self.is_ready {
            // Without an entry there is no limit (RFC 9113, 6.5.2).
            self.concurrent_max = u32::MAX;
        }
        for &[i1, i0, v3, v2, v1, v0] in entries {
            let value = u32::from_be_bytes([v3, v2, v1, v0]);
            match u16::from_be_bytes([i1, i0]) {
                SETTINGS_HEADER_TABLE_SIZE => self.header_encoder.set_table_bytes(value as usize),
                SETTINGS_MAX_CONCURRENT_STREAMS => self.concurrent_max = value,
                // Windows and stream IDs have the same maximum, 2^31 - 1.
                SETTINGS_INITIAL_WINDOW_SIZE if value > STREAM_ID_MAX => {
                    return Err(Broken("a window above 2^31 - 1"));
                }
                SETTINGS_INITIAL_WINDOW_SIZE => {
                    // A new initial size also adjusts the windows of open streams (RFC 9113, 6.9.2).
                    let change = i64::from(value) - self.initial_send_window;
                    self.initial_send_window = i64::from(value);
                    for (_, stream) in &mut self.streams {
                        stream.send_window += change;
                    }
                }
                _ => {}
            }
        }
        self.is_ready = true;
        FrameHeader { length: 0, kind: Kind::Settings, flags: flags::ACK, stream: StreamId(0) }
            .write(&mut self.output);
        // A larger initial window may have unblocked data.
        self.send_waiting();
        Ok(())
    }

    fn window_update(&mut self, id: u32, payload: &[u8]) -> Result<(), Broken> {
        let more = payload.try_into().map_err(|_| Broken("WINDOW_UPDATE not of 4 octets"))?;
        let more = i64::from(u32::from_be_bytes(more) & STREAM_ID_MAX);
        if id == 0 {
            self.send_window += more;
        } else if let Some(&key) = self.by_id.get(&id) {
            self.streams[key].send_window += more;
        }
        if !self.waiting.is_empty() {
            self.send_waiting();
        }
        Ok(())
    }

    fn go_away(&mut self, last: u32, on_event: &mut impl FnMut(Event<'_>)) {
        self.is_going_away = true;
        // Streams up to `last` may still get their responses (RFC 9113, 6.8).
        let mut refused: Vec<u32> = self.by_id.keys().copied().filter(|&id| id > last).collect();
        // Report in the order of the calls, not of the hash map.
        refused.sort_unstable();
        for id in refused {
            self.end(id, Outcome::Refused, on_event);
        }
    }

    /// Sends as much blocked data as flow control allows. A stream with an exhausted window does not block the others.
    fn send_waiting(&mut self) {
        let mut blocked = 0;
        while blocked < self.waiting.len() && self.send_window > 0 {
            let waiting = &mut self.waiting[blocked];
            let known = self.by_id.get(&waiting.stream);
            let Some(stream) = known.and_then(|&key| self.streams.get_mut(key)) else {
                self.waiting.remove(blocked);
                continue;
            };
            let rest = waiting.data.get(waiting.at..).unwrap_or_default();
            // A stream window is negative if SETTINGS has lowered it below what was already sent.
            let window = self.send_window.min(stream.send_window).max(0);
            let length = rest.len().min(FRAME_BYTES_MAX).min(window as usize);
            if length == 0 {
                blocked += 1;
                continue;
            }
            let is_last = length == rest.len();
            let flags = if is_last && waiting.end_stream { flags::END_STREAM } else { 0 };
            let stream_id = StreamId(stream.id);
            FrameHeader { length, kind: Kind::Data, flags, stream: stream_id }
                .write(&mut self.output);
            self.output.extend_from_slice(&rest[..length]);
            waiting.at += length;
            stream.send_window -= length as i64;
            self.send_window -= length as i64;
            if is_last {
                self.waiting.remove(blocked);
            }
        }
    }

    fn end(&mut self, id: u32, outcome: Outcome, on_event: &mut impl FnMut(Event<'_>)) {
        let Some(key) = self.by_id.remove(&id) else { return };
        let stream = self.streams.remove(key);
        let is_reset = matches!(outcome, Outcome::Reset(_) | Outcome::Refused);
        let is_sent = stream.is_request_ended && self.waiting.iter().all(|w| w.stream != id);
        if !is_sent && !is_reset {
            // The server responded before the request was complete, so cancel the rest of the request.
            frame::write_rst_stream(StreamId(id), ErrorCode::CANCEL, &mut self.output);
        }
        self.waiting.retain(|waiting| waiting.stream != id);
        on_event(Event::End { token: stream.token, outcome });
    }
}

fn outcome(stream: &Stream, trailers: &ResponseHeaders) -> Outcome {
    match trailers.grpc_status {
        // The HTTP status comes first: an error page from a proxy has no `grpc-status`.
        _ if stream.http_status != 200 => Outcome::Http(stream.http_status),
        Some(0) if stream.messages.is_at_boundary() => Outcome::Ok,
        Some(0) => Outcome::Malformed,
        Some(code) => Outcome::Status(code, trailers.message.clone()),
        None => Outcome::Malformed,
    }
}

/// Moves bytes from `input` until `partial` holds `length` bytes. Returns false if `input` runs out first.
fn complete(partial: &mut Vec<u8>, length: usize, input: &mut &[u8]) -> bool {
    let missing = length.saturating_sub(partial.len()).min(input.len());
    let (part, rest) = input.split_at(missing);
    partial.extend_from_slice(part);
    *input = rest;
    partial.len() >= length
}

/// Returns the length of the HTTP/2 frame at the start of `octets`, including the frame header. If `octets` is shorter
/// than a frame header, returns the length of a frame header.
fn frame_len(octets: &[u8]) -> Result<usize, Broken> {
    match FrameHeader::parse(octets) {
        None => Ok(HEADER_LEN),
        Some(header) if header.length <= FRAME_BYTES_MAX => Ok(HEADER_LEN + header.length),
        // An HTTP/1.1 response parses as an oversized frame.
        Some(_) => Err(Broken("a frame that is too long, or not HTTP/2 at all")),
    }
}

fn unpadded(header: FrameHeader, payload: &[u8]) -> Result<&[u8], Broken> {
    if !header.has(flags::PADDED) {
        return Ok(payload);
    }
    let (&padding, data) = payload.split_first().ok_or(Broken("padding without its length"))?;
    let length = data.len().checked_sub(usize::from(padding));
    length.and_then(|length| data.get(..length)).ok_or(Broken("padding longer than its frame"))
}
