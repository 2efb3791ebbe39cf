//! Streams large responses of ranges and transactions.
//!
//! A response above [`limits::RANGE_AT_ONCE_BYTES`] pins a read view, measures its own length, and is then produced
//! slice by slice, as fast as the client reads. Its memory use does not depend on the number of keys. Large responses
//! to writes work the same way: they read their data from the revision history.
//!
//! A read view prevents the reuse of store pages, so the stream is reset if the client stops reading: see
//! [`StallTimeout`].

use super::producer::{Failure, Producer, SliceOutput, StreamedResponse};
use super::stall_timeout::StallTimeout;
use super::{SliceStatus, reset_code_for_read};
use crate::grpc::{self, Code};
use crate::h2::ErrorCode;
use crate::mvcc::{LargeResponse, MvccError, Reader};
use crate::rpc::encode::Header;
use crate::rpc::error::{self, RpcError};
use crate::rpc::method::Method;
use crate::rpc::scheduler::Class;
use crate::rpc::transport::connection::{Call, Caller, Connection, Connections, StreamKey};
use crate::rpc::{Core, limits};

pub struct LargeRangeCall {
    streamed: StreamedResponse,
    caller: Caller,
    stall_timeout: StallTimeout,
    /// The call is read-only, so its client may safely retry it.
    is_read: bool,
    sent_bytes: usize,
    /// The estimated memory of the call, without its unsent output.
    pub bytes: usize,
}

struct RangeProducer {
    answer: LargeResponse,
    header: Header,
    /// Whether the response's total length has been computed, and the gRPC length prefix has been produced.
    is_measured: bool,
}

impl Core {
    /// Starts the response to a read of the current state that is too large to build at once. The response is then
    /// produced step by step, as the client reads it.
    pub(crate) fn start_large_read(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        begin: impl FnOnce(&Reader<'_>) -> Result<LargeResponse, MvccError>,
    ) {
        let has_some = |it: &mut Connection| it.large_ranges >= limits::CONNECTION_LARGE_RANGES;
        if self.scheduler.streams.large_ranges() >= limits::LARGE_RANGES_MAX
            && connections.get(caller.connection).is_some_and(has_some)
        {
            return self.reply(connections, caller, Err(error::TOO_MANY_REQUESTS));
        }
        match begin(&self.client_reader()) {
            Ok(answer) => {
                let header = self.current_header();
                self.start_large_response(connections, caller, header, answer, true);
            }
            Err(error) => {
                let error = self.read_error(error);
                self.reply(connections, caller, Err(error));
            }
        }
    }

    /// Queues a large response to be produced step by step. It holds a read view, so that all steps see the same
    /// version of the store.
    pub(crate) fn start_large_response(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        header: Header,
        answer: LargeResponse,
        is_read: bool,
    ) {
        let Some(connection) = connections.get(caller.connection) else { return };
        self.identify(connection, caller.stream);
        // The call may have ended while it waited. It must not pin a read view then.
        if connection.forget(caller.stream).is_none() {
            return;
        }
        let bytes = limits::LARGE_RESPONSE_BYTES + answer.memory_bytes();
        let streamed = StreamedResponse::new(
            RangeProducer { answer, header, is_measured: false },
            Some(self.pin()),
        );
        let streamed = if is_read { streamed.client_read() } else { streamed };
        let stall_timeout = StallTimeout::new(caller, self.now_ms);
        let call =
            LargeRangeCall { streamed, caller, stall_timeout, is_read, sent_bytes: 0, bytes };
        connection.put(caller.stream, Call::LargeRange(Box::new(call)));
        self.scheduler.add_stream(connection, caller.stream);
    }

    /// Produces and sends the next part of a large response.
    pub(crate) fn feed_large_range(
        &mut self,
        connections: &mut Connections,
        key: StreamKey,
    ) -> SliceStatus {
        let Some((connection, stream)) = connections.stream(key) else {
            return SliceStatus::Finished;
        };
        let mut capacity = connection.capacity(stream);
        let queued = connection.queued(stream);
        let Some(Call::LargeRange(call)) = connection.calls.get_mut(&stream) else {
            return SliceStatus::Finished;
        };
        if let Some(code) = call.stall_timeout.reset_code(queued, self.now_ms) {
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
            return SliceStatus::Finished;
        }
        let sorts_bytes_max = self.node.memory_budget().client_share(limits::SORTS_BYTES_MAX);
        // Even a paused list takes the result of its job, which has reserved room on the connection.
        capacity.is_paused = !self.scheduler.streams.sorts.may_continue(
            key,
            capacity.free_bytes > 0,
            sorts_bytes_max,
        );
        let Some((output, end)) = self.next_slices(&mut call.streamed, capacity) else {
            return SliceStatus::Waits;
        };
        self.scheduler.streams.sorts.note(key, output.sort_memory);
        let caller @ Caller { method, tag, .. } = call.caller;
        call.sent_bytes += output.bytes;
        match &end {
            None => self.note_sent(method, tag, output.bytes),
            Some(end) => {
                let code = end.as_ref().err().map_or(Code::Ok, |error| error.code);
                let took_us = self.note_duration(&caller, code, call.sent_bytes);
                self.note_timed_response(&caller, took_us, end.is_ok().then_some(output.bytes));
            }
        }
        // A read error fails the call, even if part of the response was already sent.
        if let Some(Err(error)) = end {
            self.metrics.handled(method, error.code);
            self.end_large_range(connections, key, error);
            return SliceStatus::Finished;
        }
        let starts = call.stall_timeout.record_queued(output.bytes);
        let Some((connection, stream)) = connections.touch_stream(key) else {
            return SliceStatus::Finished;
        };
        let result = connection.send_slices(stream, output, starts);
        if result.is_ok() && end.is_none() {
            return SliceStatus::More;
        }
        self.end_response(connections, key, true, result)
    }

    pub(super) fn end_large_range(
        &self,
        connections: &mut Connections,
        key: StreamKey,
        error: RpcError,
    ) {
        let Some((connection, stream)) = connections.touch_stream(key) else { return };
        let Some(Call::LargeRange(call)) = connection.forget(stream) else { return };
        if !call.stall_timeout.has_started() {
            connections.refuse(call.caller.connection, stream, error);
        // Trailers cannot follow half a message, so the stream is reset.
        } else if call.is_read {
            connection.reset(stream, reset_code_for_read(error.code));
        } else {
            // Never REFUSED_STREAM: the write was applied, and the client might repeat it.
            connection.reset(stream, ErrorCode::INTERNAL_ERROR);
        }
    }
}

impl LargeRangeCall {
    pub fn method(&self) -> Method {
        self.caller.method
    }

    pub fn is_of_modest_write(&self) -> bool {
        self.caller.class == Class::Write && self.caller.is_one_of_few
    }
}

impl Producer for RangeProducer {
    fn slice(
        &mut self,
        reader: &Reader<'_>,
        free_bytes: usize,
        output: &mut SliceOutput,
    ) -> Result<bool, Failure> {
        let (slice_keys, measuring_cost) = match self.answer.is_laborious() {
            true => (limits::MEASURED_SLICE_KEYS / 2, limits::SORTED_SLICE_COST),
            false => (limits::MEASURED_SLICE_KEYS, limits::MEASURED_SLICE_COST),
        };
        // The gRPC prefix contains the message's length, so that must be known before any data is sent.
        if !self.is_measured {
            output.cost += measuring_cost;
            if let Some(len) = self.answer.measure(reader, slice_keys)? {
                output.part(self.begin(len).map_err(Failure::Rpc)?);
            }
            output.sort_memory = self.answer.sort_memory();
            return Ok(false);
        }
        let bytes_max = free_bytes.min(limits::WRITTEN_SLICE_BYTES);
        // The last key exceeds `bytes_max`, usually by less than this margin.
        let mut out = Vec::with_capacity(bytes_max + limits::WRITTEN_SLICE_BYTES / 4);
        let is_done = self.answer.write(reader, slice_keys, bytes_max, &mut out)?;
        // Charge for the keys visited too, because a slice can be slow although it writes little.
        let cost = out.len().max(self.answer.take_steps() as usize * limits::STEP_COST);
        output.cost += cost.max(limits::WRITTEN_SLICE_BYTES / 8);
        output.part(out);
        output.sort_memory = self.answer.sort_memory();
        Ok(is_done)
    }

    fn probe_slice(&self, reader: &Reader<'_>) {
        let bytes = match self.is_measured {
            true => limits::WRITTEN_SLICE_BYTES,
            false => limits::MEASURING_PROBE_BYTES,
        };
        self.answer.try_slice(reader, limits::MEASURED_SLICE_KEYS, bytes);
    }

    fn needs_capacity(&self) -> bool {
        self.is_measured
    }
}

impl RangeProducer {
    /// Returns the start of the response message, now that the length `len` of its body has been computed: the gRPC
    /// length prefix and the response header.
    fn begin(&mut self, len: u64) -> Result<Vec<u8>, RpcError> {
        self.is_measured = true;
        let len = self.header.field_len() as u64 + len;
        if u32::try_from(len).is_err() {
            return Err(error::message_too_large(len));
        }
        let mut out = grpc::encode_prefix(len as usize).to_vec();
        self.header.encode(&mut out);
        Ok(out)
    }
}
