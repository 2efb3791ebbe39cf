//! Watch responses that are too large for one piece: a single revision can have a million events.
//!
//! Such a response pins the state that it shows, finds its own length, and is then made as fast as the connection takes
//! it, a slice in each turn. Where the client takes fragments, each slice is a message of its own. Until the last byte
//! has been made, other messages of the server wait behind it, and those of the client are not read.
//!
//! A client that takes nothing of it has its stream reset: see [`Patience`]. Its library then watches anew.

use prost::encoding::{bool, int64};

use super::connection::{Call, ConnId, Connection, Connections, StreamKey};
use super::encode::{Header, Message};
use super::error::{self, RpcError};
use super::method::Method;
use super::patience::Patience;
use super::range_stream::Fed;
use super::{Core, Server, limits};
use crate::grpc::{self, Code};
use crate::h2::{ErrorCode, StreamId};
use crate::mvcc::watch::{LongEvents, Recipient};
use crate::mvcc::{MvccError, Reader, Revisions};
use crate::store::Snapshot;

pub struct LongResponse {
    making: Making,
    /// `None` until the hub has done its turn.
    pinned: Option<(Snapshot, Revisions)>,
    /// Messages that wait until the response has ended.
    held: Vec<Message>,
    patience: Patience,
}

struct Making {
    events: LongEvents,
    id: i64,
    header: Header,
    form: Form,
}

enum Form {
    /// One message, whose length is not known yet.
    Measuring,
    /// One message that has begun.
    Pieces,
    Fragments,
    /// One message that is put together first: the gateway makes JSON of it.
    Gathered(Message),
}

/// What a slice of work has made.
enum Made {
    Nothing,
    Piece(Vec<u8>),
    Message(Message),
}

impl LongResponse {
    pub fn new(
        to: Recipient<StreamKey>,
        header: Header,
        events: LongEvents,
        is_gateway: bool,
        now_ms: u64,
    ) -> LongResponse {
        let form = match (is_gateway, to.fragment) {
            (true, _) => Form::Gathered(begin_message(&header, to.id)),
            (false, true) => Form::Fragments,
            (false, false) => Form::Measuring,
        };
        let making = Making { events, id: to.id, header, form };
        let patience = Patience::endless(now_ms);
        LongResponse { making, pinned: None, held: Vec::new(), patience }
    }

    /// Sends a message when the response has ended.
    pub fn hold(&mut self, message: Message) {
        self.held.push(message);
    }
}

impl Making {
    /// One slice of work. True after the last one. `fragment_bytes` bounds a fragment.
    fn step(
        &mut self,
        reader: &Reader<'_>,
        room: usize,
        fragment_bytes: usize,
    ) -> Result<(Made, bool), StepError> {
        let events_max = limits::WATCH_SLICE_EVENTS;
        let bytes_max = room.min(limits::WRITTEN_SLICE_BYTES);
        match &mut self.form {
            Form::Measuring => {
                let Some(events_len) = self.events.measure(reader, events_max)? else {
                    return Ok((Made::Nothing, false));
                };
                let head = begin_message(&self.header, self.id);
                let len = head.body_len() as u64 + events_len;
                if u32::try_from(len).is_err() {
                    return Err(StepError::Rpc(error::message_too_large(len)));
                }
                self.form = Form::Pieces;
                let piece = [&grpc::encode_prefix(len as usize)[..], head.body()].concat();
                Ok((Made::Piece(piece), false))
            }
            Form::Pieces => {
                let mut piece = Vec::with_capacity(bytes_max);
                let is_over = self.events.write(reader, events_max, bytes_max, &mut piece)?;
                Ok((Made::Piece(piece), is_over))
            }
            Form::Fragments => {
                let mut message = begin_message(&self.header, self.id);
                // The flag behind the events takes two bytes.
                let bytes_max = fragment_bytes.saturating_sub(message.body_len() + 3);
                let is_over = self.events.write(reader, events_max, bytes_max, message.out())?;
                if !is_over {
                    bool::encode(7, &true, message.out());
                }
                Ok((Made::Message(message), is_over))
            }
            Form::Gathered(message) => {
                let bytes_max = limits::WRITTEN_SLICE_BYTES;
                let is_over = self.events.write(reader, events_max, bytes_max, message.out())?;
                let made = match is_over {
                    true => Made::Message(std::mem::replace(message, Message::with_capacity(0))),
                    false => Made::Nothing,
                };
                Ok((made, is_over))
            }
        }
    }
}

enum StepError {
    Mvcc(MvccError),
    Rpc(RpcError),
}

impl From<MvccError> for StepError {
    fn from(error: MvccError) -> StepError {
        StepError::Mvcc(error)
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
    pub(super) fn start_long_response(&mut self, connections: &mut Connections, key: StreamKey) {
        let Some((connection, stream)) = connections.stream(key) else { return };
        let Some(Call::Watch(call)) = connection.calls.get_mut(&stream) else { return };
        let Some(long) = &mut call.long else { return };
        let applier = &mut self.node.applier;
        long.pinned = Some((applier.store.snapshot(), applier.mvcc.revisions()));
        self.kv.streaming.push_back(key);
        self.kv.is_behind = true;
    }

    /// One slice of a response. `budget` is what all answers that are made in pieces may do in a turn.
    pub(super) fn feed_long_response(
        &mut self,
        connections: &mut Connections,
        key: StreamKey,
        budget: &mut usize,
    ) -> Fed {
        let fragment_bytes = self.message_bytes_max();
        let Some((connection, stream)) = connections.stream(key) else { return Fed::IsOver };
        let (room, queued) = (connection.room(stream), connection.queued(stream));
        let Some(Call::Watch(call)) = connection.calls.get_mut(&stream) else {
            return Fed::IsOver;
        };
        let Some(long) = &mut call.long else { return Fed::IsOver };
        if long.patience.verdict(queued, self.now_ms).is_some() {
            self.break_off_watch(connections, key, Code::ResourceExhausted);
            return Fed::IsOver;
        }
        if room == 0 {
            return Fed::Waits;
        }
        let Some((snapshot, revisions)) = &long.pinned else { return Fed::IsOver };
        let applier = &self.node.applier;
        let reader = applier.mvcc.reader_at(applier.store.view_at(snapshot), *revisions);
        let (made, is_over) = match long.making.step(&reader, room.min(*budget), fragment_bytes) {
            Ok(step) => step,
            Err(error) => {
                let error = match error {
                    StepError::Mvcc(error) => self.read_error(error),
                    StepError::Rpc(error) => error,
                };
                self.break_off_watch(connections, key, error.code);
                return Fed::IsOver;
            }
        };
        let len = match &made {
            Made::Nothing => 0,
            Made::Piece(bytes) => bytes.len(),
            Made::Message(message) => message.body_len(),
        };
        long.patience.made(len);
        let held = if is_over { call.long.take() } else { None };
        *budget = budget.saturating_sub(len.max(limits::MEASURED_SLICE_COST_BYTES));
        let Some((connection, stream)) = connections.touch_stream(key) else {
            return Fed::IsOver;
        };
        match made {
            Made::Nothing => {}
            Made::Piece(bytes) => {
                // Only the gateway has bounds for pieces, and gets none.
                let _ = connection.send_bytes(stream, bytes);
            }
            Made::Message(message) => connection.send_message(stream, message),
        }
        let Some(long) = held else { return Fed::More };
        self.metrics.sent(Method::Watch, 1);
        for message in long.held {
            connection.send_message(stream, message);
        }
        self.watch.heard_again.push(key);
        // Its watchers may have more to send.
        self.watch.is_behind = true;
        Fed::IsOver
    }

    /// Ends a watch stream within a response.
    pub(super) fn break_off_watch(
        &mut self,
        connections: &mut Connections,
        key: StreamKey,
        code: Code,
    ) {
        let Some((connection, stream)) = connections.touch_stream(key) else { return };
        let Some(call) = connection.forget(stream) else { return };
        connection.reset(stream, ErrorCode::INTERNAL_ERROR);
        self.metrics.handled(Method::Watch, code);
        self.abandon(key, call);
    }
}

impl Server {
    /// Takes up the requests that came on watch streams during long responses.
    pub(super) fn hear_watches_again(&mut self) {
        for key in std::mem::take(&mut self.core.watch.heard_again) {
            let Some((connection, stream)) = self.connections.stream(key) else { continue };
            let id: ConnId = connection.id;
            connection.release(stream);
            self.messages(id, stream);
        }
    }
}
