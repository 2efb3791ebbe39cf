//! The receiving side of a connection: parses input into frames, and turns frames into events.
//!
//! Frames are processed in place in the input buffer. Only a frame that is split across reads is copied, once.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::StreamId;
use super::connection::{Connection, Event, Phase};
use super::error::{ErrorCode, Fatal, Violation};
use super::frame::{self, FrameHeader, HEADER_LEN, Kind, PREFACE, flags};
use super::headers::{HeadersBuilder, RequestHeaders};
use super::hpack::{DecodeError, Decoded, Decoder};
use super::limits::{
    CLOSED_STREAMS_REMEMBERED, FRAME_BYTES_MAX, Limits, RESET_STREAMS_REMEMBERED,
    SHIFTED_AT_ONCE_MAX,
};
use super::settings;
use super::stream::{Signal, Stream};

/// An incomplete header block, waiting for the CONTINUATION frame with END_HEADERS.
#[derive(Debug)]
pub(super) struct OpenBlock {
    stream: StreamId,
    end_stream: bool,
    depends_on_itself: bool,
    pub fragments: Vec<u8>,
    continuations: u32,
    pub since_ms: u64,
}

/// How a stream was closed. This decides whether a frame that still arrives on the stream is ignored or is an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Closed {
    /// The server has reset the stream. The client may not know that yet, so frames on the stream are ignored.
    ResetHere,
    /// The client has reset the stream, and must not send on it any more.
    ResetByPeer,
    /// The stream ended normally: both sides have sent END_STREAM.
    Ended,
    /// The stream was closed so long ago that the connection no longer remembers how. Frames on it are ignored, because
    /// a client with many concurrent calls can send the end of a request long after the response.
    Forgotten,
    /// The client never opened this stream, and no longer can, because it has already used a higher stream ID.
    Skipped,
}

/// The IDs of recently closed streams, in three ring buffers: reset by the server, reset by the client, and ended
/// normally. The buffers are separate so that the many normally ended streams do not evict the few that were reset.
#[derive(Debug, Default)]
pub(super) struct ClosedStreams {
    reset_here: Ring<RESET_STREAMS_REMEMBERED>,
    reset_by_peer: Ring<CLOSED_STREAMS_REMEMBERED>,
    ended: Ring<CLOSED_STREAMS_REMEMBERED>,
    /// The highest stream ID that has been evicted from the lists of recently closed streams. A stream up to this ID
    /// that is in none of the lists is closed, but the connection no longer knows how it was closed.
    forgotten: StreamId,
    /// The number of END_STREAM flags that the client may still send on closed streams: one for each stream that the
    /// server closed while the client was still sending its request.
    unfinished: u64,
}

#[derive(Debug, Default)]
struct Ring<const LEN: usize> {
    ids: Vec<StreamId>,
    next: usize,
}

impl<const LEN: usize> Ring<LEN> {
    /// Adds a stream ID. Returns the ID that it evicts, or 0 if the ring buffer was not full.
    #[inline]
    fn push(&mut self, id: StreamId) -> StreamId {
        let oldest = match self.ids.get_mut(self.next) {
            Some(oldest) => std::mem::replace(oldest, id),
            None => {
                self.ids.push(id);
                StreamId(0)
            }
        };
        self.next = (self.next + 1) % LEN;
        oldest
    }
}

impl ClosedStreams {
    pub fn reset_here(&mut self, id: StreamId) {
        self.unfinished += 1;
        self.forgotten = self.forgotten.max(self.reset_here.push(id));
    }

    fn reset_by_peer(&mut self, id: StreamId) {
        self.forgotten = self.forgotten.max(self.reset_by_peer.push(id));
    }

    pub fn ended(&mut self, id: StreamId) {
        self.forgotten = self.forgotten.max(self.ended.push(id));
    }

    /// Counts an END_STREAM that arrived on an already closed stream. The client may send one for each stream that the
    /// server has reset. Returns false if the client has sent more than that.
    fn finish_late(&mut self) -> bool {
        let is_expected = self.unfinished > 0;
        self.unfinished = self.unfinished.saturating_sub(1);
        is_expected
    }

    fn find(&self, id: StreamId) -> Closed {
        if self.reset_here.ids.contains(&id) {
            Closed::ResetHere
        } else if self.reset_by_peer.ids.contains(&id) {
            Closed::ResetByPeer
        } else if self.ended.ids.contains(&id) {
            Closed::Ended
        } else if id <= self.forgotten {
            Closed::Forgotten
        } else {
            Closed::Skipped
        }
    }
}

impl Connection {
    pub(super) fn take_input(&mut self, input: Bytes) -> Result<(), Fatal> {
        let mut at = self.take_preface(&input)?;
        at += self.complete_partial(&input, at)?;
        while let Some(header) = FrameHeader::parse(&input[at..]) {
            // Check the length before waiting for the payload, so that `partial` never exceeds one maximum-size frame.
            check_length(&header)?;
            let payload = at + HEADER_LEN..at + HEADER_LEN + header.length;
            if payload.end > input.len() {
                break;
            }
            at = payload.end;
            self.take_frame(&header, &input, payload)?;
        }
        self.partial.extend_from_slice(&input[at..]);
        self.shift_send_windows()
    }

    /// Checks the input against the rest of the connection preface. Returns the number of bytes consumed.
    fn take_preface(&mut self, input: &[u8]) -> Result<usize, Fatal> {
        let Phase::Preface(seen) = self.phase else { return Ok(0) };
        let expected = &PREFACE[seen..];
        let len = expected.len().min(input.len());
        if input[..len] != expected[..len] {
            let code = ErrorCode::PROTOCOL_ERROR;
            return Err(Fatal { code, reason: "invalid connection preface" });
        }
        self.phase = match len == expected.len() {
            true => Phase::FirstSettings,
            false => Phase::Preface(seen + len),
        };
        Ok(len)
    }

    /// Appends bytes from `input` to the partly received frame, if there is one, and processes that frame once it is
    /// complete. Returns the number of bytes consumed.
    fn complete_partial(&mut self, input: &[u8], at: usize) -> Result<usize, Fatal> {
        if self.partial.is_empty() {
            return Ok(0);
        }
        let input = &input[at..];
        // The header may be split too. Complete it first, because it holds the length.
        let mut taken = HEADER_LEN.saturating_sub(self.partial.len()).min(input.len());
        self.partial.extend_from_slice(&input[..taken]);
        let Some(header) = FrameHeader::parse(&self.partial) else { return Ok(taken) };
        check_length(&header)?;
        let frame_len = HEADER_LEN + header.length;
        let more = (frame_len - self.partial.len()).min(input.len() - taken);
        // Allocate once and without slack: a DATA event keeps this buffer alive.
        self.partial.reserve_exact(frame_len - self.partial.len());
        self.partial.extend_from_slice(&input[taken..taken + more]);
        taken += more;
        if self.partial.len() == frame_len {
            let whole = Bytes::from(std::mem::take(&mut self.partial));
            self.take_frame(&header, &whole, HEADER_LEN..frame_len)?;
        }
        Ok(taken)
    }

    /// Processes one frame. A stream error is handled here by resetting the stream; a connection error is returned.
    #[inline]
    fn take_frame(
        &mut self,
        header: &FrameHeader,
        input: &Bytes,
        payload: Range<usize>,
    ) -> Result<(), Fatal> {
        match self.on_frame(header, input, payload) {
            Ok(()) => Ok(()),
            Err(Violation::Connection(fatal)) => Err(fatal),
            Err(Violation::Stream(stream, code)) => self.reset_for_violation(stream, code),
        }
    }

    #[inline]
    fn on_frame(
        &mut self,
        header: &FrameHeader,
        input: &Bytes,
        payload: Range<usize>,
    ) -> Result<(), Violation> {
        let octets = &input[payload.clone()];
        // HEADERS and its CONTINUATION frames must be contiguous on the connection (RFC 9113, 4.3).
        if self.open_block.is_some() && header.kind != Kind::Continuation {
            return Err(Violation::protocol("frame within a field block"));
        }
        if self.phase == Phase::FirstSettings {
            if header.kind != Kind::Settings || header.has(flags::ACK) {
                return Err(Violation::protocol("connection preface without SETTINGS"));
            }
            self.phase = Phase::Running;
        }
        match header.kind {
            Kind::Data => self.on_data(header, input, payload),
            Kind::Headers => self.on_headers(header, octets),
            Kind::Continuation => self.on_continuation(header, octets),
            Kind::WindowUpdate => self.on_window_update(header, octets),
            Kind::RstStream => self.on_rst_stream(header, octets),
            Kind::Settings => self.on_settings(header, octets),
            Kind::Ping => self.on_ping(header, octets),
            Kind::Priority => self.on_priority(header, octets),
            // A client's GOAWAY only limits streams that the server opens, and this server opens none.
            Kind::GoAway => frame::go_away(header, octets),
            Kind::PushPromise => Err(Violation::protocol("PUSH_PROMISE from a client")),
            // Unknown frame types must be ignored (RFC 9113, 4.1).
            Kind::Unknown(_) => Ok(()),
        }
    }

    fn on_data(
        &mut self,
        header: &FrameHeader,
        input: &Bytes,
        payload: Range<usize>,
    ) -> Result<(), Violation> {
        let within = frame::data(header, &input[payload.clone()])?;
        let end_stream = header.has(flags::END_STREAM);
        // Flow control counts the whole payload, including padding (RFC 9113, 6.9.1).
        let flow_bytes = header.length as u32;
        self.refuse_idle(header.stream)?;
        // Charge the connection window before any stream check. The client has charged it too, whatever becomes of the
        // stream (RFC 9113, 6.9).
        self.receive_window.receive(flow_bytes).map_err(|_| {
            Violation::connection(
                ErrorCode::FLOW_CONTROL_ERROR,
                "DATA beyond the window of the connection",
            )
        })?;
        // An empty frame is legitimate only if it ends a request. `finish_late` allows one per stream that the server
        // closed early, so END_STREAM on a closed stream does not bypass the rate limit.
        let ends_something = end_stream
            && (self.streams.key(header.stream).is_some() || self.closed_streams.finish_late());
        if within.is_empty() && !ends_something {
            let rate = self.limits.empty_data;
            if !self.floods.empty_data.admit(rate, self.now_ms) {
                return Err(Violation::calm("too many empty DATA frames"));
            }
        }
        let id = header.stream;
        let Some(stream) = self.streams.get_mut(id) else {
            // DATA on a closed stream still counts against the connection window, so return those bytes.
            self.replenish_connection_window(flow_bytes);
            return self.on_closed_stream(id, "DATA on a closed stream");
        };
        let verdict = match stream.state.receive(Signal::Data, end_stream) {
            Err(_) => Err(ErrorCode::STREAM_CLOSED),
            Ok(state) if stream.receive_window.receive(flow_bytes).is_ok() => {
                match count_content(stream, within.len(), end_stream) {
                    true => Ok(state),
                    false => Err(ErrorCode::PROTOCOL_ERROR),
                }
            }
            Ok(_) => Err(ErrorCode::FLOW_CONTROL_ERROR),
        };
        let state = match verdict {
            Ok(state) => state,
            Err(code) => {
                // Only the stream fails. Its dropped bytes must not shrink the connection window for good.
                self.replenish_connection_window(flow_bytes);
                return Err(Violation::Stream(id, code));
            }
        };
        stream.state = state;
        let data_bytes = within.len() as u32;
        // A held stream withholds the window for its data, but padding is returned at once.
        let (back, held) = match stream.is_held {
            true => (flow_bytes - data_bytes, data_bytes),
            false => (flow_bytes, 0),
        };
        stream.held_bytes += held;
        // After END_STREAM the client has no use for more window on this stream.
        if !end_stream && let Some(increment) = stream.receive_window.consume(back) {
            self.output.control(|out| frame::write_window_update(id, increment, out));
        }
        self.replenish_connection_window(back);
        if !within.is_empty() || end_stream {
            let data = input.slice(payload.start + within.start..payload.start + within.end);
            self.events.push_back(Event::Data { stream: id, data, end_stream });
        }
        Ok(())
    }

    #[inline]
    pub(super) fn replenish_connection_window(&mut self, bytes: u32) {
        if let Some(increment) = self.receive_window.consume(bytes) {
            self.output.control(|out| frame::write_window_update(StreamId(0), increment, out));
        }
    }

    #[inline]
    fn on_headers(&mut self, header: &FrameHeader, payload: &[u8]) -> Result<(), Violation> {
        let parts = frame::headers(header, payload)?;
        // Even IDs belong to streams that the server opens (RFC 9113, 5.1.1).
        if header.stream.0.is_multiple_of(2) {
            return Err(Violation::protocol("HEADERS on an even stream"));
        }
        let fragment = &payload[parts.fragment];
        let end_stream = header.has(flags::END_STREAM);
        if header.has(flags::END_HEADERS) {
            return self.on_block(header.stream, end_stream, parts.depends_on_itself, fragment);
        }
        self.open_block = Some(OpenBlock {
            stream: header.stream,
            end_stream,
            depends_on_itself: parts.depends_on_itself,
            fragments: fragment.to_vec(),
            continuations: 0,
            since_ms: self.now_ms,
        });
        Ok(())
    }

    fn on_continuation(&mut self, header: &FrameHeader, payload: &[u8]) -> Result<(), Violation> {
        let Some(block) = self.open_block.as_mut().filter(|block| block.stream == header.stream)
        else {
            return Err(Violation::protocol("CONTINUATION without its HEADERS"));
        };
        block.continuations += 1;
        // The byte limit alone would allow an endless run of empty frames.
        if block.continuations > self.limits.continuation_frames_max
            || block.fragments.len() + payload.len() > self.limits.header_block_bytes_max
        {
            return Err(Violation::calm("field block too long"));
        }
        block.fragments.extend_from_slice(payload);
        if !header.has(flags::END_HEADERS) {
            return Ok(());
        }
        match self.open_block.take() {
            Some(OpenBlock { stream, end_stream, depends_on_itself, fragments, .. }) => {
                self.on_block(stream, end_stream, depends_on_itself, &fragments)
            }
            None => Ok(()),
        }
    }

    /// Processes a complete header block. Even a block that is rejected must be decoded, to keep the HPACK table in
    /// sync.
    #[inline]
    fn on_block(
        &mut self,
        id: StreamId,
        end_stream: bool,
        depends_on_itself: bool,
        block: &[u8],
    ) -> Result<(), Violation> {
        // New streams must have increasing IDs, so this block is trailers or belongs to a closed stream.
        if id <= self.highest_stream {
            return self.on_trailers(id, end_stream, depends_on_itself, block);
        }
        let head = self.decode_request(id, block)?;
        // A rejected request uses up its ID too. Otherwise its DATA would arrive on an idle stream, which is a
        // connection error.
        self.highest_stream = id;
        // The GOAWAY has told the client that this stream is not served, so it needs no reset.
        if self.last_served.is_some() {
            return Ok(());
        }
        let head = head?;
        let missing_content = end_stream && head.content_length.is_some_and(|length| length != 0);
        if depends_on_itself || missing_content {
            return Err(Violation::Stream(id, ErrorCode::PROTOCOL_ERROR));
        }
        if self.streams.len() >= self.limits.concurrent_streams_max as usize {
            // REFUSED_STREAM tells the client that it can retry safely (RFC 9113, 8.7).
            return Err(Violation::Stream(id, ErrorCode::REFUSED_STREAM));
        }
        let state = super::stream::State::Idle
            .receive(Signal::Headers, end_stream)
            .map_err(|_| Violation::protocol("HEADERS in a state without such an edge"))?;
        let mut stream =
            Stream::new(id, state, self.shifted_window_bytes, self.limits.stream_window_bytes);
        stream.content_left = head.content_length;
        self.streams.insert(stream);
        self.events.push_back(Event::Headers { stream: id, head, end_stream });
        Ok(())
    }

    /// Decodes the headers of a request. The outer `Err` is a connection error, the inner one a stream error.
    #[inline]
    fn decode_request(
        &mut self,
        id: StreamId,
        block: &[u8],
    ) -> Result<Result<Arc<RequestHeaders>, Violation>, Violation> {
        let generation = self.decoder.generation();
        if let Some(head) = self.heads.find(generation, block) {
            return Ok(Ok(head));
        }
        let mut fields = self.heads.fields();
        let is_oversized =
            decode(&mut self.decoder, &self.limits, block, &mut |field| fields.push(field))?;
        // Check the size first: `fields` has only the beginning of an oversized list.
        if is_oversized {
            return Ok(Err(Violation::Stream(id, ErrorCode::FRAME_SIZE_ERROR)));
        }
        let Ok(head) = fields.into_request() else {
            return Ok(Err(Violation::Stream(id, ErrorCode::PROTOCOL_ERROR)));
        };
        let head = Arc::new(head);
        // A cache hit skips the decoder, so a block that changes the dynamic table must not be cached.
        if generation == self.decoder.generation() {
            self.heads.offer(generation, block, &head);
        }
        Ok(Ok(head))
    }

    fn on_trailers(
        &mut self,
        id: StreamId,
        end_stream: bool,
        depends_on_itself: bool,
        block: &[u8],
    ) -> Result<(), Violation> {
        let mut builder = HeadersBuilder::default();
        let push = &mut |decoded: Decoded<'_>| builder.push(decoded.field().clone(), false);
        // Decode before looking for the stream: a block on a closed stream still updates the HPACK table.
        let is_oversized = decode(&mut self.decoder, &self.limits, block, push)?;
        let Some(stream) = self.streams.get_mut(id) else {
            // This is an attempt to open a stream below one in use, a connection error (RFC 9113, 5.1.1).
            if !self.is_beyond_go_away(id) && self.closed_streams.find(id) == Closed::Skipped {
                return Err(Violation::protocol("stream identifier out of order"));
            }
            return self.on_closed_stream(id, "HEADERS on a closed stream");
        };
        let Ok(state) = stream.state.receive(Signal::Headers, end_stream) else {
            return Err(Violation::Stream(id, ErrorCode::STREAM_CLOSED));
        };
        if is_oversized {
            return Err(Violation::Stream(id, ErrorCode::FRAME_SIZE_ERROR));
        }
        // A second header block can only be trailers, which must end the request (RFC 9113, 8.1).
        if !end_stream
            || depends_on_itself
            || builder.check_trailers().is_err()
            || !count_content(stream, 0, true)
        {
            return Err(Violation::Stream(id, ErrorCode::PROTOCOL_ERROR));
        }
        stream.state = state;
        self.events.push_back(Event::Trailers { stream: id });
        Ok(())
    }

    fn on_window_update(&mut self, header: &FrameHeader, payload: &[u8]) -> Result<(), Violation> {
        let increment = frame::window_update(payload)?;
        let id = header.stream;
        if id.0 == 0 {
            if increment == 0 {
                return Err(Violation::protocol("WINDOW_UPDATE of 0"));
            }
            // No stream needs to be woken: those that wait only for the connection window stay in the ready list.
            return self.send_window.grow(increment).map_err(|_| {
                Violation::connection(
                    ErrorCode::FLOW_CONTROL_ERROR,
                    "window of the connection above 2^31 - 1",
                )
            });
        }
        self.refuse_idle(id)?;
        if increment == 0 {
            return Err(Violation::Stream(id, ErrorCode::PROTOCOL_ERROR));
        }
        // Ignore a closed stream: the client may have sent the update before it saw the stream close.
        let unshifted = self.unshifted_bytes();
        let Some(stream) = self.streams.get_mut(id) else { return Ok(()) };
        if stream.send_window.grow_before_shift(increment, unshifted).is_err() {
            return Err(Violation::Stream(id, ErrorCode::FLOW_CONTROL_ERROR));
        }
        // A stream leaves the ready list when its own window is used up.
        if stream.queued_bytes > 0 && stream.send_window.available() > 0 {
            self.streams.make_ready(id);
        }
        Ok(())
    }

    fn on_rst_stream(&mut self, header: &FrameHeader, payload: &[u8]) -> Result<(), Violation> {
        let code = frame::rst_stream(header, payload)?;
        let id = header.stream;
        self.refuse_idle(id)?;
        // The stream may have just ended. A reset must never cause another reset (RFC 9113, 5.4.2).
        let Some(stream) = self.drop_stream(id) else { return Ok(()) };
        self.closed_streams.reset_by_peer(id);
        self.events.push_back(Event::Reset { stream: id, code });
        let rate = self.limits.peer_resets;
        // Cancelling a stream that has a response is normal: every watch ends that way.
        if !stream.has_replied && !self.floods.peer_resets.admit(rate, self.now_ms) {
            return Err(Violation::calm("too many resets"));
        }
        Ok(())
    }

    fn on_settings(&mut self, header: &FrameHeader, payload: &[u8]) -> Result<(), Violation> {
        if settings::check(header, payload)? {
            self.is_settings_acked = true;
            return Ok(());
        }
        let rate = self.limits.settings;
        if !self.floods.settings.admit(rate, self.now_ms) {
            return Err(Violation::calm("too many SETTINGS"));
        }
        let before = self.peer;
        self.peer.apply(payload)?;
        // After a lower limit, the next block must begin with a size update (RFC 7541, 4.2). That update sets the size
        // to 0, which satisfies every later limit, so only the first reduction needs one.
        if self.peer.header_table_bytes_min < before.header_table_bytes_min
            && before.header_table_bytes_min == super::hpack::CAPACITY_MAX as u32
        {
            self.owes_table_update = true;
        }
        // With many streams, all changes in one read take one pass over them, at its end.
        if self.streams.len() <= SHIFTED_AT_ONCE_MAX {
            self.shift_send_windows().map_err(Violation::Connection)?;
        }
        self.output.control(settings::write_ack);
        self.check_control_queue()
    }

    fn on_ping(&mut self, header: &FrameHeader, payload: &[u8]) -> Result<(), Violation> {
        let octets = frame::ping(header, payload)?;
        if header.has(flags::ACK) {
            return Ok(());
        }
        self.output.control(|out| frame::write_ping(octets, true, out));
        if !self.pings.admit(&self.limits, !self.streams.is_empty(), self.now_ms) {
            // grpc-go's clients look for exactly this text and slow down.
            return Err(Violation::calm("too_many_pings"));
        }
        // A client that pings without reading would otherwise grow the output without bound (CVE-2019-9512).
        self.check_control_queue()
    }

    fn on_priority(&mut self, header: &FrameHeader, payload: &[u8]) -> Result<(), Violation> {
        match frame::priority(header, payload) {
            Err(Violation::Stream(id, code)) if id > self.highest_stream => {
                // There is no stream yet that could be reset.
                Err(Violation::connection(code, "malformed PRIORITY on an idle stream"))
            }
            verdict => verdict,
        }
    }

    fn refuse_idle(&self, id: StreamId) -> Result<(), Violation> {
        // The server opens no streams, so every even ID is idle.
        if id > self.highest_stream || id.0.is_multiple_of(2) {
            return Err(Violation::protocol("frame on an idle stream"));
        }
        Ok(())
    }

    /// Whether `id` is above the last stream ID in the server's GOAWAY. The client may have opened the stream before it
    /// read that frame.
    fn is_beyond_go_away(&self, id: StreamId) -> bool {
        self.last_served.is_some_and(|last| id > last)
    }

    /// Handles DATA or HEADERS on a closed stream (RFC 9113, 5.1, "closed").
    fn on_closed_stream(&mut self, id: StreamId, what: &'static str) -> Result<(), Violation> {
        match self.closed_streams.find(id) {
            _ if self.is_beyond_go_away(id) => Ok(()),
            Closed::ResetHere | Closed::Forgotten => Ok(()),
            Closed::Ended => Err(Violation::connection(ErrorCode::STREAM_CLOSED, what)),
            Closed::ResetByPeer | Closed::Skipped => {
                Err(Violation::Stream(id, ErrorCode::STREAM_CLOSED))
            }
        }
    }

    /// Resets a stream after a stream error (RFC 9113, 5.4.2). Rate-limited, because a client can provoke resets as
    /// cheaply as it can send them.
    #[cold]
    fn reset_for_violation(&mut self, id: StreamId, code: ErrorCode) -> Result<(), Fatal> {
        if self.drop_stream(id).is_some() {
            self.events.push_back(Event::Reset { stream: id, code });
        }
        self.closed_streams.reset_here(id);
        self.output.control(|out| frame::write_rst_stream(id, code, out));
        let rate = self.limits.own_resets;
        if !self.floods.own_resets.admit(rate, self.now_ms) {
            let reason = "too many stream errors";
            return Err(Fatal { code: ErrorCode::ENHANCE_YOUR_CALM, reason });
        }
        match self.check_control_queue() {
            Err(Violation::Connection(fatal)) => Err(fatal),
            _ => Ok(()),
        }
    }

    fn check_control_queue(&self) -> Result<(), Violation> {
        if self.output.control_bytes() > self.limits.control_queue_bytes_max {
            return Err(Violation::calm("replies to control frames are not read"));
        }
        Ok(())
    }
}

/// Decodes a header block. Returns true if the header list exceeds its size limit.
fn decode(
    decoder: &mut Decoder,
    limits: &Limits,
    block: &[u8],
    emit: &mut impl FnMut(Decoded<'_>),
) -> Result<bool, Violation> {
    if block.len() > limits.header_block_bytes_max {
        return Err(Violation::calm("field block too long"));
    }
    match decoder.decode(block, limits.header_list_bytes_max, emit) {
        Ok(summary) => Ok(summary.list_bytes > limits.header_list_bytes_max),
        Err(DecodeError::ListTooLong) => Err(Violation::calm("field list too long")),
        Err(_) => Err(Violation::connection(ErrorCode::COMPRESSION_ERROR, "invalid field block")),
    }
}

/// Counts received body bytes. Returns false if they contradict `content-length` (RFC 9113, 8.1.1).
#[inline]
fn count_content(stream: &mut Stream, data_bytes: usize, end_stream: bool) -> bool {
    let Some(left) = stream.content_left else { return true };
    let Some(left) = left.checked_sub(data_bytes as u64) else { return false };
    stream.content_left = Some(left);
    !end_stream || left == 0
}

#[inline]
fn check_length(header: &FrameHeader) -> Result<(), Fatal> {
    if header.length > FRAME_BYTES_MAX {
        let reason = "frame above SETTINGS_MAX_FRAME_SIZE";
        return Err(Fatal { code: ErrorCode::FRAME_SIZE_ERROR, reason });
    }
    Ok(())
}
