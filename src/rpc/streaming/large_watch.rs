//! Streams watch responses that are too large to build at once: a single revision can have a million events.
//!
//! Such a response pins a read view, measures its own length, and is then produced slice by slice, as fast as the
//! client reads. If the watcher accepts fragments, each slice is a separate message. Until the response is complete,
//! other responses on the stream are held back, and the client's requests are not processed.
//!
//! The stream is reset if the client stops reading: see [`StallTimeout`]. The client library then creates its watches
//! again.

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
use crate::rpc::traffic::statistics::Tag;
use crate::rpc::transport::connection::{Call, Connection, Connections, StreamKey};
use crate::rpc::{Core, error, limits};

pub struct LargeWatchResponse {
    /// The state for producing this watch response step by step. The steps read one fixed version of the store. That
    /// version is unset at first: `start_large_watch_response` sets it later in the same event-loop iteration.
    streamed: StreamedResponse,
    /// Other messages for the same watch stream, which wait until this large response has been sent completely.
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
    /// The response is sent as one gRPC message, whose length is still being computed.
    Measuring,
    /// The response is sent as one gRPC message, whose length prefix has been produced. Its events follow in chunks.
    Chunks,
    Fragments,
}

impl LargeWatchResponse {
    pub fn new(
        to: Recipient<StreamKey>,
        header: Header,
        events: LongEvents,
        fragment_bytes: usize,
        now_ms: u64,
    ) -> LargeWatchResponse {
        let form = if to.fragment { Form::Fragments } else { Form::Measuring };
        let streamed = StreamedResponse::new(
            WatchProducer { events, id: to.id, header, form, fragment_bytes },
            None,
        )
        .client_read();
        let stall_timeout = StallTimeout::endless(now_ms);
        LargeWatchResponse { streamed, held: Vec::new(), stall_timeout }
    }

    /// Holds back another message for the same watch stream until this large response has been sent completely.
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
        output.cost += limits::MEASURED_SLICE_COST;
        let events_max = limits::WATCH_SLICE_EVENTS;
        let bytes_max = free_bytes.min(limits::WRITTEN_SLICE_BYTES);
        match &mut self.form {
            // The gRPC prefix contains the message's length, so that must be known before any data is sent.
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
                if !chunk.is_empty() {
                    output.part(chunk);
                }
                Ok(is_over)
            }
            Form::Fragments => {
                let mut message = begin_message(&self.header, self.id);
                // The `fragment` flag after the events takes two bytes.
                let bytes_max = self.fragment_bytes.saturating_sub(message.body_len() + 3);
                let head_bytes = message.body_len();
                let is_over = self.events.write(reader, events_max, bytes_max, message.out())?;
                // A client might take a fragment without events for a progress notification.
                if !is_over && message.body_len() == head_bytes {
                    return Ok(false);
                }
                if !is_over {
                    bool::encode(7, &true, message.out());
                }
                output.cost += message.body_len();
                output.message(message);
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
    /// Sends a message on a watch stream. If a large response is in progress, the message waits behind it.
    pub fn send_to_watch(&mut self, stream: StreamId, message: Message) -> Tag {
        // The watchers of an ended stream may outlast it by a few turns.
        let Some(Call::Watch(call)) = self.calls.get_mut(&stream) else { return Tag::NONE };
        let tag = call.tag;
        match &mut call.long {
            Some(long) => long.hold(message),
            None => self.send_message(stream, message),
        }
        tag
    }
}

impl Core {
    /// Queues the large watch response of a stream to be produced step by step. It holds a read view, so that all steps
    /// see the same version of the store.
    pub(crate) fn start_large_watch_response(
        &mut self,
        connections: &mut Connections,
        key: StreamKey,
    ) {
        let Some((connection, stream)) = connections.stream(key) else { return };
        let Some(Call::Watch(call)) = connection.calls.get_mut(&stream) else { return };
        let Some(long) = &mut call.long else { return };
        long.streamed.pinned = Some(self.pin());
        self.scheduler.add_stream(connection, stream);
    }

    /// Produces and sends the next part of a large watch response.
    pub(crate) fn feed_large_watch_response(
        &mut self,
        connections: &mut Connections,
        key: StreamKey,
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
            // This resets with INTERNAL_ERROR and not with the timeout's code: clientv3 resumes a watch only after
            // `Internal` or `Unavailable`.
            self.reset_watch(connections, key, Code::ResourceExhausted);
            return SliceStatus::Finished;
        }
        let Some((output, end)) = self.next_slices(&mut long.streamed, capacity) else {
            return SliceStatus::Waits;
        };
        if let Some(Err(error)) = end {
            self.reset_watch(connections, key, error.code);
            return SliceStatus::Finished;
        }
        long.stall_timeout.record_queued(output.bytes);
        self.note_sent(Method::Watch, call.tag, output.bytes);
        let held = end.and_then(|_| call.long.take());
        let Some((connection, stream)) = connections.touch_stream(key) else {
            return SliceStatus::Finished;
        };
        if let Err(error) = connection.send_slices(stream, output, false) {
            self.reset_watch(connections, key, error.code);
            return SliceStatus::Finished;
        }
        let Some(long) = held else { return SliceStatus::More };
        self.metrics.sent(Method::Watch, 1);
        for message in long.held {
            connection.send_message(stream, message);
        }
        // The stream's watchers were paused, and may have more events.
        self.watch.is_behind = true;
        // Its requests have waited too.
        SliceStatus::More
    }

    /// Resets a watch stream in the middle of a response.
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
