//! Watch responses that are too large for one piece: a single revision can have a million events.
//!
//! Such a response pins the state that it shows, finds its own length, and is then made as fast as the connection takes
//! it, a slice in each turn. Where the client takes fragments, each slice is a message of its own. Until the last byte
//! has been made, other messages of the server wait behind it, and those of the client are not read.
//!
//! A client that takes nothing of it has its stream reset: see [`StallTimeout`]. Its library then watches anew.

use prost::encoding::{bool, int64};

use super::producer::{Failure, Producer, SliceOutput, StreamedResponse};
use super::stall_timeout::StallTimeout;
use super::{SliceStatus, reset_code_for_read};
use crate::grpc::{self, Code};
use crate::h2::StreamId;
use crate::mvcc::Reader;
use crate::mvcc::watch::{LongEvents, Recipient};
use crate::rpc::encode::{Header, Message};
use crate::rpc::method::Method;
use crate::rpc::transport::connection::{Call, ConnId, Connection, Connections, StreamKey};
use crate::rpc::{Core, Server, error, limits};

pub struct LargeWatchResponse {
    /// Its state is pinned when the hub has done its turn.
    streamed: StreamedResponse,
    /// Messages that wait until the response has ended.
    held: Vec<Message>,
    stall_timeout: StallTimeout,
}

struct WatchProducer {
    events: LongEvents,
    id: i64,
    header: Header,
    form: Form,
    fragment_bytes: usize,
}

enum Form {
    /// One message, whose length is not known yet.
    Measuring,
    /// One message that has begun.
    Chunks,
    Fragments,
    /// One message that is put together first: the gateway makes JSON of it.
    Buffered(Message),
}

impl LargeWatchResponse {
    pub fn new(
        to: Recipient<StreamKey>,
        header: Header,
        events: LongEvents,
        is_gateway: bool,
        fragment_bytes: usize,
        now_ms: u64,
    ) -> LargeWatchResponse {
        let form = match (is_gateway, to.fragment) {
            (true, _) => Form::Buffered(begin_message(&header, to.id)),
            (false, true) => Form::Fragments,
            (false, false) => Form::Measuring,
        };
        let streamed = StreamedResponse::new(
            WatchProducer { events, id: to.id, header, form, fragment_bytes },
            None,
        );
        let stall_timeout = StallTimeout::endless(now_ms);
        LargeWatchResponse { streamed, held: Vec::new(), stall_timeout }
    }

    /// Sends a message when the response has ended.
    pub fn hold(&mut self, message: Message) {
        self.held.push(message);
    }
}

impl Producer for WatchProducer {
    fn slice(
        &mut self,
        reader: &Reader<'_>,
        free_bytes: usize,
        output: &mut SliceOutput,
    ) -> Result<bool, Failure> {
        output.cost += limits::MEASURED_SLICE_COST_BYTES;
        let events_max = limits::WATCH_SLICE_EVENTS;
        let bytes_max = free_bytes.min(limits::WRITTEN_SLICE_BYTES);
        match &mut self.form {
            Form::Measuring => {
                let Some(events_len) = self.events.measure(reader, events_max)? else {
                    return Ok(false);
                };
                let head = begin_message(&self.header, self.id);
                let len = head.body_len() as u64 + events_len;
                if u32::try_from(len).is_err() {
                    return Err(Failure::Rpc(error::message_too_large(len)));
                }
                self.form = Form::Chunks;
                let chunk = [&grpc::encode_prefix(len as usize)[..], head.body()].concat();
                output.part(chunk);
                Ok(false)
            }
            Form::Chunks => {
                let mut chunk = Vec::with_capacity(bytes_max);
                let is_over = self.events.write(reader, events_max, bytes_max, &mut chunk)?;
                output.part(chunk);
                Ok(is_over)
            }
            Form::Fragments => {
                let mut message = begin_message(&self.header, self.id);
                // The flag behind the events takes two bytes.
                let bytes_max = self.fragment_bytes.saturating_sub(message.body_len() + 3);
                let is_over = self.events.write(reader, events_max, bytes_max, message.out())?;
                if !is_over {
                    bool::encode(7, &true, message.out());
                }
                output.cost += message.body_len();
                output.message(message);
                Ok(is_over)
            }
            Form::Buffered(message) => {
                let bytes_max = limits::WRITTEN_SLICE_BYTES;
                let is_over = self.events.write(reader, events_max, bytes_max, message.out())?;
                if is_over {
                    output.message(std::mem::replace(message, Message::with_capacity(0)));
                }
                Ok(is_over)
            }
        }
    }
}

fn begin_message(header: &Header, watch_id: i64) -> Message {
    let mut message = Message::new(header, b"");
    if watch_id != 0 {
        int64::encode(2, &watch_id, message.out());
    }
    message
}

impl Connection {
    /// Sends a message on a watch stream: behind a long response, if there is one under way.
    pub fn send_to_watch(&mut self, stream: StreamId, message: Message) {
        if let Some(Call::Watch(call)) = self.calls.get_mut(&stream)
            && let Some(long) = &mut call.long
        {
            return long.hold(message);
        }
        self.send_message(stream, message);
    }
}

impl Core {
    /// Pins the state for a response that the hub has begun.
    pub(crate) fn start_large_watch_response(
        &mut self,
        connections: &mut Connections,
        key: StreamKey,
    ) {
        let Some((connection, stream)) = connections.stream(key) else { return };
        let Some(Call::Watch(call)) = connection.calls.get_mut(&stream) else { return };
        let Some(long) = &mut call.long else { return };
        long.streamed.pinned = Some(self.pin());
        self.streaming.queue.push_back(key);
        self.streaming.is_behind = true;
    }

    /// One slice of a response. `budget` is what all answers that are made in pieces may do in a turn.
    pub(crate) fn feed_large_watch_response(
        &mut self,
        connections: &mut Connections,
        key: StreamKey,
        budget: &mut usize,
    ) -> SliceStatus {
        let Some((connection, stream)) = connections.stream(key) else {
            return SliceStatus::Finished;
        };
        let (capacity, queued) = (connection.capacity(stream), connection.queued(stream));
        let Some(Call::Watch(call)) = connection.calls.get_mut(&stream) else {
            return SliceStatus::Finished;
        };
        let Some(long) = &mut call.long else { return SliceStatus::Finished };
        if long.stall_timeout.reset_code(queued, self.now_ms).is_some() {
            self.reset_watch(connections, key, Code::ResourceExhausted);
            return SliceStatus::Finished;
        }
        let Some((output, end)) = self.next_slices(&mut long.streamed, capacity, budget) else {
            return SliceStatus::Waits;
        };
        if let Some(Err(error)) = end {
            self.reset_watch(connections, key, error.code);
            return SliceStatus::Finished;
        }
        long.stall_timeout.record_queued(output.bytes);
        let held = end.and_then(|_| call.long.take());
        let Some((connection, stream)) = connections.touch_stream(key) else {
            return SliceStatus::Finished;
        };
        // Only the gateway has bounds for parts of messages, and gets none.
        let _ = connection.send_slices(stream, output, false);
        let Some(long) = held else { return SliceStatus::More };
        self.metrics.sent(Method::Watch, 1);
        for message in long.held {
            connection.send_message(stream, message);
        }
        self.watch.resumable.push(key);
        // Its watchers may have more to send.
        self.watch.is_behind = true;
        SliceStatus::Finished
    }

    /// Ends a watch stream within a response.
    pub(crate) fn reset_watch(
        &mut self,
        connections: &mut Connections,
        key: StreamKey,
        code: Code,
    ) {
        let Some((connection, stream)) = connections.touch_stream(key) else { return };
        let Some(call) = connection.forget(stream) else { return };
        connection.reset(stream, reset_code_for_read(code));
        self.metrics.handled(Method::Watch, code);
        self.abandon(key, call);
    }
}

impl Server {
    /// Takes up the requests that came on watch streams during long responses.
    pub(in crate::rpc) fn resume_watch_requests(&mut self) {
        for key in std::mem::take(&mut self.core.watch.resumable) {
            let Some((connection, stream)) = self.connections.stream(key) else { continue };
            let id: ConnId = connection.id;
            connection.release(stream);
            self.messages(id, stream);
        }
    }
}
