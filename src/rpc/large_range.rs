//! Answers of ranges and transactions that are not made in one piece.
//!
//! An answer above [`limits::RANGE_AT_ONCE_BYTES`] pins the state that it reads, finds its own length, and is then made
//! as fast as the connection takes it, a slice in each turn. What it costs in memory does not depend on the number of
//! keys. Large answers to writes are made in the same way: they read what the history keeps.
//!
//! A pinned state keeps pages of the store's file from being used again, so a client that does not
//! read has its stream reset: see [`Patience`].

use super::connection::{Call, Caller, Connections, StreamKey};
use super::encode::{Header, Message};
use super::error::{self, RpcError};
use super::method::Method;
use super::patience::Patience;
use super::range_stream::Fed;
use super::{Core, limits};
use crate::grpc::{self, Code};
use crate::h2::ErrorCode;
use crate::mvcc::{LargeAnswer, MvccError, Reader, Reply, Revisions};
use crate::node::PageWait;
use crate::store::Snapshot;

pub struct LargeRangeCall {
    answer: LargeAnswer,
    snapshot: Snapshot,
    revisions: Revisions,
    header: Header,
    caller: Caller,
    /// The length of the answer is known, and its message has begun.
    is_measured: bool,
    patience: Patience,
    pages: PageWait,
}

/// What a slice of work has come to.
enum Step {
    /// The connection takes no more at the moment.
    Waits,
    More,
    Done,
}

impl Core {
    /// Begins the answer to a read that is too large for one piece. It reads the current state.
    pub(super) fn start_large_read(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        begin: impl FnOnce(&Reader<'_>) -> Result<LargeAnswer, MvccError>,
    ) {
        if self.kv.streaming.len() >= limits::LARGE_RANGES_MAX {
            return self.reply(connections, caller, Err(error::TOO_MANY_REQUESTS));
        }
        let applier = &self.node.applier;
        match begin(&applier.mvcc.reader(applier.store.view())) {
            Ok(answer) => {
                let header = self.current_header();
                self.start_large_answer(connections, caller, header, answer);
            }
            Err(error) => {
                let error = self.read_error(error);
                self.reply(connections, caller, Err(error));
            }
        }
    }

    /// Answers with the result of an entry or of a read-only transaction: in pieces if it is large.
    pub(super) fn reply_with(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        reply: Reply,
    ) {
        let header = self.header(reply.revision);
        match reply.large {
            Some(large) => self.start_large_answer(connections, caller, header, *large),
            None => self.reply(connections, caller, Ok(Message::new(&header, &reply.body))),
        }
    }

    /// Begins a large answer, and pins the current state for it.
    fn start_large_answer(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        header: Header,
        answer: LargeAnswer,
    ) {
        let Some(connection) = connections.get(caller.connection) else { return };
        if connection.forget(caller.stream).is_none() {
            return;
        }
        let applier = &mut self.node.applier;
        let call = LargeRangeCall {
            answer,
            snapshot: applier.store.snapshot(),
            revisions: applier.mvcc.revisions(),
            header,
            caller,
            is_measured: false,
            pages: PageWait::default(),
            patience: Patience::new(caller, self.now_ms),
        };
        connection.put(caller.stream, Call::LargeRange(Box::new(call)));
        self.kv.streaming.push_back(StreamKey::new(caller.connection, caller.stream));
        self.kv.is_behind = true;
    }

    /// The store has been replaced, and with it what was pinned.
    pub(super) fn end_large_ranges(&mut self, connections: &mut Connections) {
        for key in std::mem::take(&mut self.kv.streaming) {
            let Some((connection, stream)) = connections.stream(key) else { continue };
            match connection.calls.get(&stream) {
                Some(Call::LargeRange(_)) => {
                    self.end_large_range(connections, key, error::LEADER_CHANGED);
                }
                Some(Call::Watch(_)) => {
                    self.break_off_watch(connections, key, error::LEADER_CHANGED.code);
                }
                _ => self.kv.streaming.push_back(key),
            }
        }
    }

    /// One slice of an answer. `budget` is what all may do in a turn.
    pub(super) fn feed_large_range(
        &mut self,
        connections: &mut Connections,
        key: StreamKey,
        budget: &mut usize,
    ) -> Fed {
        let Some((connection, stream)) = connections.stream(key) else { return Fed::IsOver };
        let room = connection.room(stream);
        let queued = connection.queued(stream);
        let Some(Call::LargeRange(call)) = connection.calls.get_mut(&stream) else {
            return Fed::IsOver;
        };
        if let Some(code) = call.patience.verdict(queued, self.now_ms) {
            let caller = call.caller;
            connection.forget(stream);
            if let Some((connection, stream)) = connections.touch_stream(key) {
                connection.reset(stream, code);
            }
            let code = match code {
                ErrorCode::CANCEL => Code::DeadlineExceeded,
                _ => Code::ResourceExhausted,
            };
            self.metrics.handled(caller.method, code);
            return Fed::IsOver;
        }
        if call.is_measured && room == 0 {
            return Fed::Waits;
        }
        let lacks_pages = self.node.waits_for_pages(&mut call.pages, |applier| {
            let reader = Reader::new(applier.store.view_at(&call.snapshot), call.revisions);
            let bytes = if call.is_measured {
                limits::WRITTEN_SLICE_BYTES
            } else {
                2 * limits::PIECES_PER_TURN_BYTES
            };
            call.answer.try_slice(&reader, limits::MEASURED_SLICE_KEYS, bytes);
        });
        if lacks_pages {
            return Fed::Waits;
        }
        let caller = call.caller;
        let mut out = Vec::new();
        match self.step_large_range(call, room, &mut out, budget) {
            Ok(step) => {
                let starts = !call.patience.has_made_some() && !out.is_empty();
                call.patience.made(out.len());
                let Some((connection, stream)) = connections.touch_stream(key) else {
                    return Fed::IsOver;
                };
                if starts {
                    connection.start_stream(stream);
                }
                if let Err(error) = connection.send_bytes(stream, out) {
                    connection.forget(stream);
                    self.metrics.handled(caller.method, error.code);
                    connection.finish_stream(stream, Err(error));
                    return Fed::IsOver;
                }
                match step {
                    Step::Waits => Fed::Waits,
                    Step::More => Fed::More,
                    Step::Done => {
                        connection.forget(stream);
                        connection.finish_stream(stream, Ok(()));
                        self.metrics.handled(caller.method, Code::Ok);
                        Fed::IsOver
                    }
                }
            }
            // What is damaged is not served, however much of the answer has gone out already.
            Err(error) => {
                self.metrics.handled(caller.method, error.code);
                self.end_large_range(connections, key, error);
                Fed::IsOver
            }
        }
    }

    fn end_large_range(&self, connections: &mut Connections, key: StreamKey, error: RpcError) {
        let Some((connection, stream)) = connections.touch_stream(key) else { return };
        let Some(Call::LargeRange(call)) = connection.forget(stream) else { return };
        if !call.patience.has_made_some() {
            connections.refuse(call.caller.connection, stream, error);
        } else {
            connection.reset(stream, ErrorCode::INTERNAL_ERROR);
        }
    }

    fn step_large_range(
        &self,
        call: &mut LargeRangeCall,
        room: usize,
        out: &mut Vec<u8>,
        budget: &mut usize,
    ) -> Result<Step, RpcError> {
        let applier = &self.node.applier;
        let view = applier.store.view_at(&call.snapshot);
        let reader = applier.mvcc.reader_at(view, call.revisions);
        let failed = |error: MvccError| self.read_error(error);
        let slice_keys =
            limits::MEASURED_SLICE_KEYS / if call.answer.is_laborious() { 2 } else { 1 };
        if !call.is_measured {
            let cost = match call.answer.is_laborious() {
                true => limits::SORTED_SLICE_COST_BYTES,
                false => limits::MEASURED_SLICE_COST_BYTES,
            };
            *budget = budget.saturating_sub(cost);
            if let Some(len) = call.answer.measure(&reader, slice_keys).map_err(failed)? {
                call.begin(len, self.now_ms, out)?;
            }
            return Ok(Step::More);
        }
        let bytes_max = room.min(*budget).min(limits::WRITTEN_SLICE_BYTES);
        // The last key goes beyond it, mostly by less than this.
        out.reserve_exact(bytes_max + limits::WRITTEN_SLICE_BYTES / 16);
        let done = call.answer.write(&reader, slice_keys, bytes_max, out).map_err(failed)?;
        let cost = out.len().max(call.answer.take_steps() as usize * limits::STEP_COST_BYTES);
        *budget = budget.saturating_sub(cost.max(limits::WRITTEN_SLICE_BYTES / 8));
        if done {
            return Ok(Step::Done);
        }
        Ok(if out.len() < room { Step::More } else { Step::Waits })
    }
}

impl LargeRangeCall {
    pub fn method(&self) -> Method {
        self.caller.method
    }

    /// The length of the answer is known: the message begins.
    fn begin(&mut self, len: u64, now_ms: u64, out: &mut Vec<u8>) -> Result<(), RpcError> {
        self.is_measured = true;
        let len = self.header.field_len() as u64 + len;
        if u32::try_from(len).is_err() {
            return Err(error::message_too_large(len));
        }
        self.patience.begin(now_ms);
        out.extend_from_slice(&grpc::encode_prefix(len as usize));
        self.header.encode(out);
        Ok(())
    }
}
