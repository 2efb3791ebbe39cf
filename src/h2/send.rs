//! The sending side of a connection: turns responses into frames, under flow control.
//!
//! Headers, and small DATA that fits the windows, go straight into one output buffer. Other DATA waits uncopied in its
//! stream's queue and is split into frames when the output is taken; a sink that supports vectored writes avoids the
//! copy even then. Streams are served round-robin, one frame each.

use std::borrow::Cow;
use std::collections::VecDeque;

use bytes::{Buf, Bytes};

use super::StreamId;
use super::connection::{Connection, Phase};
use super::error::{ErrorCode, Fatal};
use super::frame::{self, FrameHeader, HEADER_LEN, Kind, flags};
use super::hpack::NO_DYNAMIC_TABLE;
use super::limits::{
    BUFFER_BYTES_KEPT, COPY_BYTES_MAX, FRAME_BYTES_MAX, IDLE_BUFFER_BYTES_KEPT,
    OUTPUT_BYTES_SOFT_MAX, OUTPUT_SPACE_BYTES_MIN, SHARED_BYTES_MIN,
};
use super::stream::{Ending, Signal, State, Stream};
use super::vectored::Sink;

/// Response body bytes, in any of the forms that `send_data` accepts. A small payload that can be sent at once is
/// copied into the output buffer. Any other payload is converted to `Bytes` and queued.
pub trait Payload {
    fn as_slice(&self) -> &[u8];
    fn into_bytes(self) -> Bytes;
}

impl Payload for Bytes {
    fn as_slice(&self) -> &[u8] {
        self
    }

    fn into_bytes(self) -> Bytes {
        self
    }
}

impl Payload for Vec<u8> {
    fn as_slice(&self) -> &[u8] {
        self
    }

    /// Drops spare capacity, so that queued data uses no more memory than its length.
    fn into_bytes(self) -> Bytes {
        Bytes::from(self.into_boxed_slice())
    }
}

impl Payload for &[u8] {
    fn as_slice(&self) -> &[u8] {
        self
    }

    fn into_bytes(self) -> Bytes {
        Bytes::copy_from_slice(self)
    }
}

impl Payload for Cow<'_, [u8]> {
    fn as_slice(&self) -> &[u8] {
        self
    }

    fn into_bytes(self) -> Bytes {
        self.into_owned().into_bytes()
    }
}

/// Encoded frames that are ready to be written to the socket.
#[derive(Debug, Default)]
pub(super) struct Output {
    buffer: Vec<u8>,
    taken: usize,
    /// An upper bound on the bytes of unsent control frames, such as PING and SETTINGS acknowledgements, in `buffer`.
    control_bytes: usize,
}

impl Output {
    pub fn len(&self) -> usize {
        self.buffer.len() - self.taken
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn control_bytes(&self) -> usize {
        self.control_bytes
    }

    pub fn clear(&mut self) {
        *self = Output::default();
    }

    /// Returns the output buffer, so that the caller can append frames. These frames do not count against the limit on
    /// unsent control frames; use `control` for frames that must count.
    pub fn buffer(&mut self) -> &mut Vec<u8> {
        &mut self.buffer
    }

    /// Calls `write` to append a control frame, such as a PING acknowledgement. Its bytes count against the limit on
    /// unsent control frames, which stops a client that provokes such frames without reading them.
    pub fn control(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        let before = self.buffer.len();
        write(&mut self.buffer);
        self.control_bytes += self.buffer.len() - before;
    }

    fn take(&mut self, max: usize, out: &mut impl Sink) {
        let len = self.len().min(max);
        out.buffer().extend_from_slice(&self.buffer[self.taken..self.taken + len]);
        self.taken += len;
        if self.taken == self.buffer.len() {
            self.taken = 0;
            self.buffer.clear();
            if self.buffer.capacity() > BUFFER_BYTES_KEPT {
                self.buffer = Vec::new();
            }
        }
        // The positions of control frames are not tracked, so assume that they are the last to leave.
        self.control_bytes = self.control_bytes.min(self.len());
    }
}

impl Connection {
    /// Sends response headers, or trailers if `end_stream` is set. Trailers are sent after any queued DATA.
    pub fn send_headers(&mut self, stream: StreamId, block: &[u8], end_stream: bool) {
        let Some(sender) = self.sender(stream) else { return };
        // Headers must not overtake queued DATA. Once there is DATA, only trailers can follow.
        if sender.queued_bytes > 0 {
            if end_stream {
                sender.ending = Ending::WithTrailers(block.into());
            }
            return;
        }
        let Ok(state) = sender.state.send(Signal::Headers, end_stream) else { return };
        sender.state = state;
        sender.has_replied = true;
        self.write_headers(stream, block, end_stream);
        if end_stream {
            self.finish(stream, state);
        }
    }

    /// Sends `data` on `stream`. Data that cannot be sent at once, for example because of flow control, is queued.
    pub fn send_data(&mut self, stream: StreamId, data: impl Payload, end_stream: bool) {
        let has_capacity = self.output.len() < OUTPUT_BYTES_SOFT_MAX;
        let connection_window = self.send_window.available();
        let Some(sender) = self.sender(stream) else { return };
        let octets = data.as_slice();
        let len = octets.len();
        // An empty frame without END_STREAM carries nothing, and peers rate-limit such frames.
        if len == 0 && !end_stream {
            return;
        }
        let fits = len <= sender.send_window.available().min(connection_window);
        // Copy only if no earlier data is queued. An empty frame that ends the stream ignores a full buffer:
        // `queue_data` would queue nothing for it, and the stream would never end.
        if sender.queued_bytes > 0 || !fits || len > COPY_BYTES_MAX || !(has_capacity || len == 0) {
            return self.queue_data(stream, data.into_bytes(), end_stream);
        }
        let Ok(state) = sender.state.send(Signal::Data, end_stream) else { return };
        sender.state = state;
        sender.send_window.take(len);
        self.send_window.take(len);
        let end = if end_stream { flags::END_STREAM } else { 0 };
        let out = &mut self.output.buffer;
        FrameHeader { length: len, kind: Kind::Data, flags: end, stream }.write(out);
        out.extend_from_slice(octets);
        self.pings.on_response_sent();
        if end_stream {
            self.finish(stream, state);
        }
    }

    /// Sends a complete unary response: headers, data and trailers.
    pub fn respond(
        &mut self,
        stream: StreamId,
        headers: &[u8],
        data: impl Payload,
        trailers: &[u8],
    ) {
        if !self.respond_at_once(stream, headers, data.as_slice(), trailers) {
            self.send_headers(stream, headers, false);
            self.send_data(stream, data, false);
            self.send_headers(stream, trailers, true);
        }
    }

    /// The fast path of [`Connection::respond`]: writes a small response straight into the output buffer. Returns
    /// false, and writes nothing, if the response must take the general path.
    #[inline]
    fn respond_at_once(
        &mut self,
        stream: StreamId,
        headers: &[u8],
        data: &[u8],
        trailers: &[u8],
    ) -> bool {
        let len = data.len();
        let allowed = COPY_BYTES_MAX.min(self.send_window.available());
        let has_capacity = self.output.len() < OUTPUT_BYTES_SOFT_MAX && len <= allowed;
        let block_bytes_max = self.peer.frame_bytes_max;
        // The fast path writes each block as one frame, and without the table size update.
        let are_plain =
            headers.len().max(trailers.len()) <= block_bytes_max && !self.owes_table_update;
        if !has_capacity || !are_plain {
            return false;
        }
        // The stream was reset or has ended, so the slow path would send nothing either.
        let Some(sender) = self.sender(stream) else { return true };
        if sender.queued_bytes > 0 || len > sender.send_window.available() {
            return false;
        }
        let Ok(state) = sender.state.send(Signal::Headers, true) else { return true };
        // The stream ends here, so only the connection window needs to be charged.
        self.send_window.take(len);
        let out = &mut self.output.buffer;
        out.reserve(3 * HEADER_LEN + headers.len() + len + trailers.len());
        frame::write_headers(stream, &[], headers, false, block_bytes_max, out);
        FrameHeader { length: len, kind: Kind::Data, flags: 0, stream }.write(out);
        out.extend_from_slice(data);
        frame::write_headers(stream, &[], trailers, true, block_bytes_max, out);
        self.pings.on_response_sent();
        self.finish(stream, state);
        true
    }

    /// Resets a stream with RST_STREAM, and drops its queued data.
    pub fn reset(&mut self, stream: StreamId, code: ErrorCode) {
        if self.drop_stream(stream).is_some() {
            self.closed_streams.reset_here(stream);
            frame::write_rst_stream(stream, code, &mut self.output.buffer);
        }
    }

    /// Applies backpressure: stops sending window updates for this stream's data, so that the client has to pause.
    pub fn hold(&mut self, stream: StreamId) {
        if let Some(stream) = self.streams.get_mut(stream) {
            stream.is_held = true;
        }
    }

    /// Ends the backpressure that `hold` applied to a stream. The bytes received in the meantime are credited to the
    /// stream and connection windows, so that the client can send again.
    pub fn release(&mut self, id: StreamId) {
        let Some(stream) = self.streams.get_mut(id) else { return };
        stream.is_held = false;
        let held = std::mem::take(&mut stream.held_bytes);
        let may_send_more = matches!(stream.state, State::Open | State::HalfClosedLocal);
        // After END_STREAM only the connection window still matters.
        if may_send_more && let Some(increment) = stream.receive_window.consume(held) {
            self.output.control(|out| frame::write_window_update(id, increment, out));
        }
        self.replenish_connection_window(held);
    }

    /// Bytes of DATA queued on this stream, waiting for flow control or for `take_output`.
    pub fn queued(&self, stream: StreamId) -> usize {
        self.streams.get(stream).map_or(0, |stream| stream.queued_bytes)
    }

    /// Total bytes of pending output, including the DATA queued on all streams.
    pub fn queued_total(&self) -> usize {
        self.queued_bytes + self.output.len()
    }

    /// The memory of unfinished frames and headers, of the cache of headers, and of unused room in buffers and tables.
    #[inline]
    pub(crate) fn state_bytes(&self) -> usize {
        let block = self.open_block.as_ref().map_or(0, |it| it.fragments.capacity());
        let events = self.events.capacity() * size_of::<super::Event>();
        let spare = self.output.buffer.capacity() - self.output.len() + self.streams.spare_bytes();
        block + self.partial.capacity() + self.heads.bytes + events + spare
    }

    /// Frees the room that a burst has left, if no stream has begun since the last call. The `budget` counts places for streams.
    pub(crate) fn shrink_if_idle(&mut self, budget: &mut usize) {
        if std::mem::replace(&mut self.highest_stream_seen, self.highest_stream)
            == self.highest_stream
        {
            self.events.shrink_to(2 * self.events.len());
            self.streams.shrink(budget);
            if self.output.is_empty() && self.output.buffer.capacity() > IDLE_BUFFER_BYTES_KEPT {
                self.output.clear();
            }
        }
    }

    /// The sent bytes that stay in memory, because they share a buffer with unsent ones.
    pub(crate) fn pinned_bytes(&self) -> usize {
        self.pinned_bytes
    }

    /// Whether `take_output` would produce any bytes now.
    pub fn wants_output(&self) -> bool {
        let has_data = self.streams.has_ready() && self.send_window.available() > 0;
        !self.output.is_empty() || has_data
    }

    /// Moves up to `max` bytes of pending output to `out`. If `max` is below 10, the limit is 10 bytes, so that a frame
    /// header and one byte of data fit.
    pub fn take_output(&mut self, max: usize, out: &mut impl Sink) {
        let start = out.len();
        let end = start.saturating_add(max.max(HEADER_LEN + 1));
        self.output.take(end - start, out);
        // Queued DATA goes out only when the buffer is empty. The buffer may hold the rest of a frame, or the headers
        // that must precede this DATA.
        while self.output.is_empty() {
            let space = end - out.len();
            let is_nearly_full = out.len() > start && space < OUTPUT_SPACE_BYTES_MIN;
            if space <= HEADER_LEN || is_nearly_full || !self.write_queued(space - HEADER_LEN, out)
            {
                break;
            }
            // If that frame drained its stream, the trailers are now in the output buffer.
            self.output.take(end - out.len(), out);
        }
    }

    /// Returns the stream if it is open and its response has not been ended.
    #[inline]
    fn sender(&mut self, id: StreamId) -> Option<&mut Stream> {
        self.streams.get_mut(id).filter(|stream| !stream.has_ended())
    }

    fn write_headers(&mut self, stream: StreamId, block: &[u8], end_stream: bool) {
        let prefix: &[u8] = match std::mem::take(&mut self.owes_table_update) {
            true => &[NO_DYNAMIC_TABLE],
            false => &[],
        };
        let frame_bytes_max = self.peer.frame_bytes_max;
        let out = &mut self.output.buffer;
        frame::write_headers(stream, prefix, block, end_stream, frame_bytes_max, out);
        self.pings.on_response_sent();
    }

    fn queue_data(&mut self, id: StreamId, data: Bytes, end_stream: bool) {
        let Some(stream) = self.streams.get_mut(id) else { return };
        if end_stream {
            stream.ending = Ending::WithData;
        }
        if data.is_empty() {
            return;
        }
        self.queued_bytes += data.len();
        stream.queued_bytes += data.len();
        stream.queue.push_back(data);
        // A stream without window joins the ready list when a WINDOW_UPDATE or SETTINGS opens it.
        if stream.send_window.available() > 0 {
            self.streams.make_ready(id);
        }
    }

    /// Writes one DATA frame for the next stream in round-robin order. Returns false if nothing can be sent.
    fn write_queued(&mut self, payload_max: usize, out: &mut impl Sink) -> bool {
        let connection_window = self.send_window.available();
        let frame_bytes_max = self.peer.frame_bytes_max.min(FRAME_BYTES_MAX);
        let Some(stream) = self.streams.front_ready() else { return false };
        let window = stream.send_window.available();
        if window == 0 {
            // A SETTINGS frame closed the window after the stream became ready.
            self.pinned_bytes -= stream.unpin();
            self.streams.pop_ready();
            return true;
        }
        let allowed = window.min(connection_window).min(frame_bytes_max).min(payload_max);
        let len = stream.queued_bytes.min(allowed);
        // The connection window is used up. The stream keeps its place at the front of the ready list.
        if len == 0 {
            return false;
        }
        let id = stream.id;
        stream.send_window.take(len);
        stream.queued_bytes -= len;
        self.send_window.take(len);
        self.queued_bytes -= len;
        let is_drained = stream.queued_bytes == 0;
        let is_blocked = stream.send_window.available() == 0;
        let end_stream = is_drained && stream.ending == Ending::WithData;
        let flags = if end_stream { flags::END_STREAM } else { 0 };
        FrameHeader { length: len, kind: Kind::Data, flags, stream: id }.write(out.buffer());
        let is_same_chunk = stream.queue.front().is_some_and(|it| len < it.len());
        let pinned = if is_same_chunk { stream.pinned_bytes + len } else { len };
        let pinned = if is_drained { 0 } else { pinned };
        self.pinned_bytes += pinned;
        self.pinned_bytes -= std::mem::replace(&mut stream.pinned_bytes, pinned);
        move_out(&mut stream.queue, len, out);
        self.pings.on_response_sent();
        if !is_drained {
            if is_blocked || self.send_window.available() == 0 {
                self.pinned_bytes -= stream.unpin();
            }
            match is_blocked {
                true => self.streams.pop_ready(),
                false => self.streams.rotate_ready(),
            }
            return true;
        }
        // Free the queue's allocation, because a watch stream may now stay idle for a long time.
        stream.queue = VecDeque::new();
        let ending = std::mem::replace(&mut stream.ending, Ending::Open);
        let signal = match ending {
            Ending::Open => None,
            Ending::WithData => Some(Signal::Data),
            Ending::WithTrailers(_) => Some(Signal::Headers),
        };
        let state = signal.and_then(|signal| stream.state.send(signal, true).ok());
        self.streams.pop_ready();
        if let Ending::WithTrailers(block) = ending {
            self.write_headers(id, &block, true);
        }
        if let Some(state) = state {
            self.finish(id, state);
        }
        true
    }

    /// Closes a stream after the server has sent END_STREAM. If the client is still sending its request, the stream is
    /// reset with NO_ERROR, as RFC 9113, 8.1 allows and grpc-go does. A stream therefore never stays open after its
    /// response.
    fn finish(&mut self, id: StreamId, state: State) {
        self.drop_stream(id);
        if state == State::Closed {
            self.closed_streams.ended(id);
        } else {
            self.closed_streams.reset_here(id);
            frame::write_rst_stream(id, ErrorCode::NO_ERROR, &mut self.output.buffer);
        }
    }

    /// Removes a stream and drops its queued data. If the stream was paused with `hold`, the bytes received during the
    /// pause are credited to the connection's receive window.
    pub(super) fn drop_stream(&mut self, id: StreamId) -> Option<Stream> {
        let stream = self.streams.remove(id)?;
        self.queued_bytes -= stream.queued_bytes;
        self.pinned_bytes -= stream.pinned_bytes;
        // Otherwise every stream that closes while held would shrink the connection window for good.
        if stream.held_bytes > 0 && !matches!(self.phase, Phase::Dead(_)) {
            self.replenish_connection_window(stream.held_bytes);
        }
        Some(stream)
    }

    /// The change of the client's initial window that the streams do not have yet. It is 0 between two reads.
    pub(super) fn unshifted_bytes(&self) -> i64 {
        i64::from(self.peer.initial_window_bytes) - i64::from(self.shifted_window_bytes)
    }

    /// Adjusts the send window of every stream if SETTINGS_INITIAL_WINDOW_SIZE has changed (RFC 9113, 6.9.2).
    #[inline]
    pub(super) fn shift_send_windows(&mut self) -> Result<(), Fatal> {
        let difference = self.unshifted_bytes();
        if difference == 0 {
            return Ok(());
        }
        self.shifted_window_bytes = self.peer.initial_window_bytes;
        let mut opened = Vec::new();
        for stream in self.streams.iter_mut() {
            if stream.send_window.shift(difference).is_err() {
                let reason = "SETTINGS_INITIAL_WINDOW_SIZE takes a window above 2^31 - 1";
                return Err(Fatal { code: ErrorCode::FLOW_CONTROL_ERROR, reason });
            }
            if stream.queued_bytes > 0 && stream.send_window.available() > 0 {
                opened.push(stream.id);
            }
        }
        for id in opened {
            self.streams.make_ready(id);
        }
        Ok(())
    }
}

/// Moves `len` bytes from the front of `queue` to `out`.
fn move_out(queue: &mut VecDeque<Bytes>, mut len: usize, out: &mut impl Sink) {
    while len > 0 {
        let Some(chunk) = queue.front_mut() else { return };
        let part = chunk.len().min(len);
        if part < SHARED_BYTES_MIN {
            out.buffer().extend_from_slice(&chunk[..part]);
            chunk.advance(part);
        } else {
            out.share(chunk.split_to(part));
        }
        len -= part;
        if chunk.is_empty() {
            queue.pop_front();
        }
    }
}
