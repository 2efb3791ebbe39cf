//! `KV/RangeStream`: sends a range in chunks, which are produced only as fast as the client reads.

use bytes::Bytes;
use prost::encoding::{WireType, bool, encode_key, encode_varint, int64};

use super::validate;
use crate::mvcc::{Chunk, RangeStream, Reader};
use crate::proto::etcdserverpb::RangeRequest;
use crate::rpc::encode::{Header, Message, decode};
use crate::rpc::error::{self, RpcError};
use crate::rpc::method::Method;
use crate::rpc::reads::Read;
use crate::rpc::streaming::SliceStatus;
use crate::rpc::streaming::producer::{Failure, Producer, SliceOutput, StreamedResponse};
use crate::rpc::transport::connection::{Call, Caller, Connections, StreamKey};
use crate::rpc::{Core, limits};

/// The cost of a RangeStream message, however small it is.
const CHUNK_COST_MIN: usize = 4 << 10;

pub struct RangeStreamCall {
    /// The range to read. `None` once the read has started.
    request: Option<RangeRequest>,
    /// The response that is being produced. `None` until the read has started, which for a linearizable read is after
    /// its read index has been applied.
    streamed: Option<StreamedResponse>,
    started: bool,
    /// The auth revision at which the range was authorized; 0 if auth was disabled.
    auth_revision: u64,
    caller: Caller,
    /// The memory of the range's keys.
    pub bytes: usize,
}

impl RangeStreamCall {
    /// Whether the response headers were sent.
    pub fn has_started(&self) -> bool {
        self.started
    }
}

impl Core {
    pub(crate) fn range_stream(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        message: Bytes,
    ) -> Result<(), RpcError> {
        let bytes = 2 * message.len();
        let request: RangeRequest = decode(message)?;
        validate::range_stream(&request)?;
        let Some(connection) = connections.get(caller.connection) else { return Ok(()) };
        if bytes > limits::CALL_BYTES && !self.admits_lasting(connection, bytes) {
            return Err(error::TOO_MANY_REQUESTS);
        }
        let serializable = request.serializable;
        let call = RangeStreamCall {
            request: Some(request),
            streamed: None,
            started: false,
            auth_revision: 0,
            caller,
            bytes,
        };
        connection.put(caller.stream, Call::RangeStream(Box::new(call)));
        if serializable {
            self.start_range_stream(connections, caller);
        } else {
            // A stream has no request timeout, but its wait for the read index needs one.
            self.reads.push(Read::RangeStream(self.caller_for_step(caller)))?;
        }
        Ok(())
    }

    /// Starts reading the range of a RangeStream call. It is called at once for a serializable read, and otherwise when
    /// the read index has been applied.
    pub(crate) fn start_range_stream(&mut self, connections: &mut Connections, caller: Caller) {
        let credentials = &self.credentials(connections, caller);
        let Some(connection) = connections.get(caller.connection) else { return };
        let Some(Call::RangeStream(call)) = connection.calls.get_mut(&caller.stream) else {
            return;
        };
        let Some(request) = call.request.take() else { return };
        if let Err(error) = self.permit_range(credentials, &request) {
            self.note_response(&caller, None);
            self.audit_refusal(connection, caller.stream, caller.method, &error);
            connection.forget(caller.stream);
            self.metrics.handled(caller.method, error.code);
            return connections.refuse(caller.connection, caller.stream, error);
        }
        call.auth_revision = self.auth_revision();
        let chunk_bytes = self.node.memory_budget().client_share(self.options.max_request_bytes);
        let range = RangeStream::new(request, chunk_bytes);
        call.streamed = Some(
            StreamedResponse::new(Chunks { range, header: self.current_header() }, None)
                .client_read(),
        );
        self.identify(connection, caller.stream);
        self.scheduler.add_stream(connection, caller.stream);
    }

    pub(crate) fn feed_range_stream(
        &mut self,
        connections: &mut Connections,
        key: StreamKey,
    ) -> SliceStatus {
        let Some((connection, stream)) = connections.stream(key) else {
            return SliceStatus::Finished;
        };
        let capacity = connection.capacity(stream);
        let Some(Call::RangeStream(call)) = connection.calls.get_mut(&stream) else {
            return SliceStatus::Finished;
        };
        let Some(streamed) = &mut call.streamed else { return SliceStatus::Finished };
        let Some((output, end)) = self.next_slices(streamed, capacity) else {
            return SliceStatus::Waits;
        };
        let caller @ Caller { method, tag, .. } = call.caller;
        match &end {
            None => self.note_sent(method, tag, output.bytes),
            Some(end) => self.note_response(&caller, end.is_ok().then_some(output.bytes)),
        }
        // The headers wait for the first message, so that an earlier error can be a trailers-only response.
        let starts = !call.started && output.messages > 0;
        call.started |= starts;
        let (started, permitted_at) = (call.started, call.auth_revision);
        let Some((connection, stream)) = connections.touch_stream(key) else {
            return SliceStatus::Finished;
        };
        self.metrics.sent(Method::RangeStream, output.messages);
        let sent = connection.send_slices(stream, output, starts);
        let Some(end) = end else { return SliceStatus::More };
        // As in etcd, fail the call if permissions changed meanwhile: the client may have received keys that it may no
        // longer read.
        let is_permitted = [0, self.auth_revision()].contains(&permitted_at);
        let permitted = if is_permitted { Ok(()) } else { Err(error::AUTH_OLD_REVISION) };
        self.end_response(connections, key, started, end.and(sent).and(permitted))
    }
}

/// Produces the messages of a RangeStream call, one `RangeStreamResponse` in each step.
struct Chunks {
    range: RangeStream,
    header: Header,
}

impl Producer for Chunks {
    fn limit_message(&mut self, bytes: usize) {
        self.range.bytes_max = bytes;
    }

    fn probe_slice(&self, reader: &Reader<'_>) {
        self.range.try_chunk(*reader);
    }

    fn slice(
        &mut self,
        reader: &Reader<'_>,
        _: usize,
        output: &mut SliceOutput,
    ) -> Result<bool, Failure> {
        let mut kvs = Vec::new();
        let chunk = self.range.next_chunk(reader, &mut kvs)?;
        if chunk == Chunk::Counting {
            output.cost += limits::SORTED_SLICE_COST;
            return Ok(false);
        }
        let mut head = Vec::new();
        let mut tail = Vec::new();
        // As in etcd, only the last chunk has the header, `more` and `count`.
        if let Chunk::Last { revision, more, count } = chunk {
            Header { revision, ..self.header }.encode(&mut head);
            if more {
                bool::encode(3, &true, &mut tail);
            }
            if count != 0 {
                int64::encode(4, &count, &mut tail);
            }
        }
        let len = head.len() + kvs.len() + tail.len();
        let mut message = Message::with_capacity(len + 8);
        // The `RangeResponse` is field 1 of the `RangeStreamResponse`.
        encode_key(1, WireType::LengthDelimited, message.out());
        encode_varint(len as u64, message.out());
        for part in [head, kvs, tail] {
            message.out().extend_from_slice(&part);
        }
        output.cost += len.max(CHUNK_COST_MIN);
        output.message(message);
        Ok(matches!(chunk, Chunk::Last { .. }))
    }
}
