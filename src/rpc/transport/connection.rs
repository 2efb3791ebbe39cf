//! The state of client connections and of their streams.
//!
//! A connection detects HTTP/2 or HTTP/1.1 from its first bytes, tracks the call on each stream, and turns responses
//! into frames. The services decide what a call does.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use rustc_hash::FxHashMap;
use slab::Slab;

use super::backpressure::budget::LargeRequests;
use super::backpressure::share::{CallShares, Share, Total};
use super::workers::{Http2, Remote};
use crate::grpc;
use crate::h2::{self, ErrorCode, PREFACE, RequestHeaders, Sink, StreamId};
use crate::mutants::{self, Mutant};
use crate::rpc::access::Credentials;
use crate::rpc::encode::{self, Message};
use crate::rpc::error::{self, RpcError};
use crate::rpc::http::gateway::GatewayCall;
use crate::rpc::http::{Request, http1};
use crate::rpc::method::Method;
use crate::rpc::scheduler::Class;
use crate::rpc::scheduler::flows::Flows;
use crate::rpc::services::kv::range_stream::RangeStreamCall;
use crate::rpc::services::lease::keep_alive::KeepAliveCall;
use crate::rpc::services::lock_election::LockCall;
use crate::rpc::services::maintenance::backup::BackupCall;
use crate::rpc::services::reflection::ReflectionCall;
use crate::rpc::services::watch::WatchCall;
use crate::rpc::services::watch::forced_logins::ForcedLogins;
use crate::rpc::streaming::large_range::LargeRangeCall;
use crate::rpc::traffic::client::{Client, Identified};
use crate::rpc::traffic::statistics::Tag;
use crate::rpc::{ListenerKind, limits};

/// Identifies a connection by its index in the connection table and a generation number. The generation keeps the ID
/// distinct from those of later connections that reuse the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnId {
    index: u32,
    generation: u32,
}

impl ConnId {
    /// Creates a connection ID from a sequence number. An I/O worker thread numbers its connections consecutively, and
    /// uses this to identify them.
    pub(crate) fn numbered(number: u64) -> ConnId {
        ConnId { index: number as u32, generation: (number >> 32) as u32 }
    }
}

/// Identifies a call that waits for its response, and carries its deadline.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    pub connection: ConnId,
    pub stream: StreamId,
    pub method: Method,
    pub deadline_ms: u64,
    /// The deadline comes from the client (`grpc-timeout`), not from the server's request timeout.
    pub is_clients_deadline: bool,
    /// The time at which the request message had been received completely.
    pub since_ms: u64,
    /// The same on a finer clock, which wraps around.
    pub since_us: u32,
    pub tag: Tag,
    /// For a write: its class, and the estimated cost of each of its proposals.
    pub class: Class,
    pub cost: u32,
    /// Whether its connection had few open calls when it arrived.
    pub is_one_of_few: bool,
    /// Whether its connection has long had few open calls. A stall may have left it with many.
    pub has_credit: bool,
    /// How often a read has waited for pages from the disk.
    pub page_loads: u8,
}

impl Caller {
    /// Whether the call is still open: it was not answered or cancelled, and its connection exists.
    pub fn waits(&self, connections: &mut Connections) -> bool {
        connections.get(self.connection).is_some_and(|it| it.calls.contains_key(&self.stream))
    }
}

/// Identifies a stream across all connections, by connection ID and stream ID. It never matches a stream of a later
/// connection, because connection IDs include a generation number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct StreamKey {
    pub connection: ConnId,
    pub(crate) stream: StreamId,
}

impl StreamKey {
    pub fn new(connection: ConnId, stream: StreamId) -> StreamKey {
        StreamKey { connection, stream }
    }
}

/// The state of the call on a stream.
pub enum Call {
    /// The request message is still arriving.
    Open(OpenCall),
    /// A unary call that waits for its response.
    Waiting(Method),
    Watch(Box<WatchCall>),
    KeepAlive(Box<KeepAliveCall>),
    RangeStream(Box<RangeStreamCall>),
    Snapshot(Box<BackupCall>),
    LargeRange(Box<LargeRangeCall>),
    /// `grpc.health.v1.Health/Watch`: the status has been sent, and the stream stays open.
    HealthWatch,
    Reflection(Box<ReflectionCall>),
    /// A call of the Lock or Election service.
    LockOrElection(Box<LockCall>),
    /// A plain HTTP request (neither gRPC nor JSON gateway) that is still arriving. Its body is discarded. The server
    /// responds only after the request has ended, because responding closes the stream, and the server could then no
    /// longer detect a malformed end of the request.
    Plain(Plain),
}

/// A plain HTTP request: neither gRPC nor for the JSON gateway.
#[derive(Clone)]
pub enum Plain {
    Http1(Box<Request>),
    Http2(Arc<RequestHeaders>),
    /// A request that must be answered with a redirect. The request's `path` has been replaced by the redirect's
    /// target.
    Moved(Box<Request>),
    /// A complete request for a page that is expensive to build. It waits for the scheduler.
    Page(Box<Request>),
    /// A health check that waits for its read index, and then perhaps for the scheduler.
    Check(Box<Request>),
}

impl Call {
    /// Whether the call can last indefinitely, so that shutdown must end it instead of waiting for it.
    pub fn is_stream(&self) -> bool {
        matches!(
            self,
            Call::Watch(_)
                | Call::KeepAlive(_)
                | Call::HealthWatch
                | Call::Reflection(_)
                | Call::LockOrElection(_)
        )
    }

    /// Whether no response headers were sent yet, so that an error can be sent as a trailers-only response.
    pub fn has_no_response(&self) -> bool {
        match self {
            Call::Open(_) | Call::Waiting(_) => true,
            Call::LockOrElection(call) => !call.is_stream(),
            Call::RangeStream(call) => !call.has_started(),
            Call::Snapshot(call) => !call.has_started(),
            _ => false,
        }
    }

    /// The RPC method of the call. `None` for a plain HTTP request, and for a unary call that only waits for its
    /// response.
    pub fn method(&self) -> Option<Method> {
        match self {
            Call::Open(call) => Some(call.method),
            Call::Watch(_) => Some(Method::Watch),
            Call::KeepAlive(_) => Some(Method::LeaseKeepAlive),
            Call::RangeStream(_) => Some(Method::RangeStream),
            Call::Snapshot(_) => Some(Method::Snapshot),
            Call::LargeRange(call) => Some(call.method()),
            Call::HealthWatch => Some(Method::HealthWatch),
            Call::Reflection(call) => Some(call.method),
            Call::LockOrElection(call) => Some(call.method()),
            Call::Waiting(_) | Call::Plain(_) => None,
        }
    }

    /// The method under which the metrics count the end of the call. Whoever removes a call counts it, and nobody else.
    pub fn counted_method(&self) -> Option<Method> {
        if let Call::Waiting(method) = self { Some(*method) } else { self.method() }
    }

    /// Bytes of request headers that the call keeps in memory. Only plain HTTP requests keep their headers here.
    fn header_bytes(&self) -> usize {
        match self {
            Call::Plain(Plain::Http2(head)) => head.bytes(),
            Call::Plain(
                Plain::Http1(request)
                | Plain::Moved(request)
                | Plain::Page(request)
                | Plain::Check(request),
            ) => request.header_bytes(),
            _ => 0,
        }
    }

    /// The call's part of [`Connection::key_bytes`].
    fn key_bytes(&self) -> usize {
        match self {
            Call::Watch(call) => call.bytes,
            Call::LockOrElection(call) => call.bytes,
            Call::RangeStream(call) => call.bytes,
            Call::Plain(_) => self.header_bytes(),
            _ => 0,
        }
    }

    /// The decoder of incoming messages, if the call still expects any.
    pub fn decoder(&mut self) -> Option<&mut grpc::Decoder> {
        match self {
            Call::Open(call) => Some(&mut call.decoder),
            Call::Watch(call) => Some(&mut call.decoder),
            Call::KeepAlive(call) => Some(&mut call.decoder),
            Call::Reflection(call) => Some(&mut call.decoder),
            Call::Waiting(_)
            | Call::RangeStream(_)
            | Call::LargeRange(_)
            | Call::Snapshot(_)
            | Call::HealthWatch
            | Call::LockOrElection(_)
            | Call::Plain(_) => None,
        }
    }
}

pub struct OpenCall {
    pub method: Method,
    pub decoder: grpc::Decoder,
    pub deadline_ms: u64,
    pub is_clients_deadline: bool,
    /// The deadline that the client set with `grpc-timeout`. It is stored unchanged, even if the server's own request
    /// timeout would end the call earlier.
    pub client_deadline_ms: u64,
}

pub enum Protocol {
    /// Too few bytes have arrived to detect the protocol.
    Unknown(BytesMut),
    Http2(Box<h2::Connection>),
    /// The connection speaks HTTP/2, and an I/O worker on another thread holds its protocol state.
    RemoteHttp2,
    Http1(Box<http1::Connection>),
}

/// The sending side of a connection, by protocol.
pub enum Sender<'c> {
    None,
    Http2(Http2<'c>),
    Http1(&'c mut http1::Connection),
}

pub struct Connection {
    pub id: ConnId,
    pub protocol: Protocol,
    /// The handle for sending commands to the I/O worker thread that owns this connection's socket. `None` if the main
    /// thread owns the socket.
    pub remote: Option<Remote>,
    /// Tracks how many jobs on other threads are producing output for this connection. Each job holds a clone of this
    /// `Rc`, so the reference count gives their number. The connection reserves space in its output queue for each job.
    pub reservations: Rc<()>,
    pub calls: FxHashMap<StreamId, Call>,
    /// Streams that must fail if there is no leader (`hasleader` metadata).
    pub needs_leader: BTreeSet<StreamId>,
    /// The deadlines of calls whose client has set one (`grpc-timeout`).
    pub deadlines: BTreeMap<StreamId, (u64, Method)>,
    /// The credentials of the calls that have any.
    pub credentials: FxHashMap<StreamId, Credentials>,
    /// The connection uses TLS.
    pub is_secure: bool,
    /// Common name of the client certificate.
    pub common_name: Option<Rc<str>>,
    /// The client of the latest call.
    pub client: Rc<Client>,
    pub identified: Identified,
    /// The share of the latest call that had a user.
    pub last_user: Option<u64>,
    /// With an audit log: the start of each call's request.
    pub audited: FxHashMap<StreamId, Bytes>,
    /// Calls that came through the JSON gateway.
    pub gateway: FxHashMap<StreamId, Box<GatewayCall>>,
    pub kind: ListenerKind,
    pub spoke_tls: bool,
    /// The calls that wait for the scheduler. They count towards the connection's number of unanswered unary calls.
    pub flows: Flows,
    /// The last load of pages for which one of its reads has waited.
    pub page_load: Option<u64>,
    /// The unsent output, as last counted.
    pub output: Share,
    /// The number of calls whose response is produced step by step.
    pub large_ranges: usize,
    /// The connection's large requests that are not served yet. Once a request has fully arrived, it also counts
    /// towards the connection's number of unanswered unary calls.
    pub(crate) large: LargeRequests,
    /// The memory of the unary calls that wait for their response, without their requests.
    pub(super) waiting: Share,
    /// The memory of the unanswered lease renewals, also those of ended streams.
    pub(crate) renewals: Share,
    /// The large requests of the calls that wait for anything but the scheduler and the log, such as a read index.
    pub(crate) kept_requests: CallShares,
    /// The memory of the responses that are produced step by step, without their unsent output.
    pub(crate) large_responses: Share,
    /// The memory of its protocol, such as unfinished headers, as last counted.
    pub(super) state: Share,
    /// The part of that for unfinished headers.
    pub(super) headers: Share,
    /// The memory of the open streams and the watchers, as last counted.
    pub(super) lasting: Share,
    /// The memory of the watchers, of the names and values in lock and election calls, and of the headers of HTTP requests.
    pub(crate) key_bytes: usize,
    pub(crate) forced_logins: ForcedLogins,
    /// The second of the last lease grant, and the number of grants in it.
    pub(super) grants: (u64, u32),
    /// Bytes of input that this connection keeps in memory: incomplete or waiting messages (gRPC and JSON), and request
    /// headers.
    pub(crate) buffered_bytes: usize,
    is_dirty: bool,
    closing: bool,
    opened_ms: u64,
}

/// Whether a connection with these first bytes speaks HTTP/2. `None` if they are too few to tell.
pub fn begins_http2(seen: &[u8], kind: ListenerKind, is_secure: bool) -> Option<bool> {
    // The preface may arrive in several reads, so compare only as much as there is.
    let compared = seen.len().min(PREFACE.len());
    // With TLS, every listener offers HTTP/2.
    let is_offered = is_secure || matches!(kind, ListenerKind::Client | ListenerKind::Grpc);
    let is_http2 = is_offered && seen[..compared] == PREFACE[..compared];
    (!is_http2 || compared == PREFACE.len()).then_some(is_http2)
}

pub fn open_http2(limits: &h2::Limits, is_secure: bool) -> Box<h2::Connection> {
    // Go's HTTP server, which serves etcd's TLS ports, does not limit pings.
    let ping_min_interval_ms = if is_secure { 0 } else { limits.ping_min_interval_ms };
    Box::new(h2::Connection::paced(h2::Limits { ping_min_interval_ms, ..*limits }))
}

/// Whether these bytes can be the start of an HTTP/1.1 request.
fn begins_a_request(bytes: &[u8]) -> bool {
    const METHODS: [&[u8]; 9] = [
        b"GET ",
        b"HEAD ",
        b"POST ",
        b"PUT ",
        b"DELETE ",
        b"OPTIONS ",
        b"TRACE ",
        b"CONNECT ",
        b"PATCH ",
    ];
    METHODS.iter().any(|method| {
        let compared = method.len().min(bytes.len());
        method[..compared] == bytes[..compared]
    })
}

impl Connection {
    pub fn worker(&self) -> Option<usize> {
        self.remote.as_ref().map(|remote| remote.worker)
    }

    pub fn sender(&mut self) -> Sender<'_> {
        match (&mut self.protocol, &mut self.remote) {
            (Protocol::Http2(h2), _) => Sender::Http2(Http2::Local(h2)),
            (Protocol::RemoteHttp2, Some(remote)) => Sender::Http2(Http2::Remote(remote)),
            (Protocol::Http1(http1), _) => Sender::Http1(http1),
            _ => Sender::None,
        }
    }

    pub fn h2(&mut self) -> Option<Http2<'_>> {
        match self.sender() {
            Sender::Http2(h2) => Some(h2),
            _ => None,
        }
    }

    /// The connection's HTTP/2 state. `None` if the connection does not speak HTTP/2, or if an I/O worker thread holds
    /// that state.
    pub fn own_h2(&mut self) -> Option<&mut h2::Connection> {
        match &mut self.protocol {
            Protocol::Http2(connection) => Some(connection),
            _ => None,
        }
    }

    /// Detects from the connection's first bytes whether it speaks HTTP/2 or HTTP/1.1. Returns the input that is ready
    /// for the protocol's parser, or `None` if the protocol is still unknown or is not served.
    pub fn sniff(&mut self, input: Bytes, limits: &h2::Limits) -> Option<Bytes> {
        let Protocol::Unknown(seen) = &mut self.protocol else { return Some(input) };
        seen.extend_from_slice(&input);
        let is_http2 = begins_http2(seen, self.kind, self.is_secure)?;
        let is_request = match self.kind {
            ListenerKind::Client => begins_a_request(seen),
            ListenerKind::Grpc => false,
            ListenerKind::Http | ListenerKind::Metrics => true,
        };
        if !is_http2 && !is_request {
            // Unknown protocol: close the connection without a response, as etcd does.
            self.closing = true;
            // A TLS handshake record starts with these bytes.
            self.spoke_tls = seen.starts_with(&[0x16, 0x03]);
            return None;
        }
        let seen = std::mem::take(seen).freeze();
        self.protocol = if is_http2 {
            Protocol::Http2(open_http2(limits, self.is_secure))
        } else {
            Protocol::Http1(Box::default())
        };
        Some(seen)
    }

    pub fn wants_read(&self) -> bool {
        let takes_more = match &self.protocol {
            Protocol::Unknown(_) | Protocol::RemoteHttp2 => true,
            Protocol::Http2(h2) => h2.wants_input(),
            Protocol::Http1(http1) => http1.wants_input(),
        };
        let calls_max = self.waiting.fair_share().map_or(limits::CONNECTION_CALLS_MAX, |share| {
            (share / limits::CALL_BYTES).clamp(limits::FEW_CALLS + 1, limits::CONNECTION_CALLS_MAX)
        });
        takes_more
            && !self.closing
            && !self.kept_requests.share.is_beyond_fair_share()
            && self.flows.takes_input(self.unary_calls(), calls_max)
    }

    #[inline]
    pub(crate) fn unary_calls(&self) -> usize {
        self.waiting.bytes() / limits::CALL_BYTES
    }

    /// An estimate of the number of open streams. A JSON request is in `gateway`, and also in `calls` once its body has arrived.
    #[inline]
    pub(crate) fn open_streams(&self) -> usize {
        self.calls.len().max(self.gateway.len())
    }

    pub(crate) fn has_few_calls(&self) -> bool {
        self.unary_calls() <= limits::FEW_CALLS
    }

    /// Sets the call state of a stream.
    pub fn put(&mut self, stream: StreamId, call: Call) {
        // `uncount` reverses these counts when the call is replaced or removed.
        if matches!(call, Call::Waiting(_)) {
            self.waiting.set(self.waiting.bytes() + limits::CALL_BYTES);
        }
        if let Call::LargeRange(call) = &call {
            self.large_ranges += 1;
            self.large_responses.set(self.large_responses.bytes() + call.bytes);
        }
        self.buffered_bytes += call.header_bytes();
        self.key_bytes += call.key_bytes();
        if let Some(mut before) = self.calls.insert(stream, call) {
            self.uncount(&mut before);
        }
    }

    /// Whether the connection's buffered input is within its limit.
    pub fn is_within_budget(&self) -> bool {
        // With a high `--max-request-bytes`, one request can be larger than the whole limit.
        let oversize =
            self.large.reserved_bytes().saturating_sub(limits::CONNECTION_LARGE_REQUESTS_BYTES_MAX);
        self.buffered_bytes <= limits::CONNECTION_INPUT_MAX_BYTES + oversize
    }

    /// Passes data to the decoder of a stream. Returns false if the connection now buffers too much input.
    pub fn buffer_data(&mut self, stream: StreamId, data: Bytes) -> bool {
        let Some(decoder) = self.calls.get_mut(&stream).and_then(Call::decoder) else {
            return true;
        };
        decoder.push(data);
        // Count the data now, because decoding it may be delayed.
        let counted = decoder.count_buffered();
        self.buffered_bytes = (self.buffered_bytes + counted.now) - counted.before;
        self.is_within_budget()
    }

    /// Recounts the input that the JSON gateway buffers for a stream, and updates the connection's total. Returns false
    /// if the total exceeds its limit.
    pub fn count_gateway(&mut self, stream: StreamId) -> bool {
        let Some(call) = self.gateway.get_mut(&stream) else { return true };
        let counted = call.count_kept();
        self.buffered_bytes = (self.buffered_bytes + counted.now) - counted.before;
        self.is_within_budget()
    }

    /// Removes the gateway state of a stream, and releases its buffered input.
    pub fn forget_gateway(&mut self, stream: StreamId) -> Option<Box<GatewayCall>> {
        let call = self.gateway.remove(&stream)?;
        self.buffered_bytes -= call.counted();
        self.key_bytes -= call.key_bytes;
        self.large.remove(stream);
        Some(call)
    }

    /// Pauses the input of a stream through flow control, and keeps the data received so far. Returns false if the
    /// connection buffers too much input.
    pub fn hold(&mut self, stream: StreamId) -> bool {
        match self.sender() {
            Sender::Http2(mut h2) => h2.hold(stream),
            Sender::Http1(http1) => http1.hold(),
            Sender::None => {}
        }
        if let Some(decoder) = self.calls.get_mut(&stream).and_then(Call::decoder) {
            // The data may wait for a long time, and must not keep the shared receive buffer alive.
            decoder.set_aside();
            let counted = decoder.count_buffered();
            self.buffered_bytes = (self.buffered_bytes + counted.now) - counted.before;
        }
        self.is_within_budget()
    }

    pub fn release(&mut self, stream: StreamId) {
        match self.sender() {
            Sender::Http2(mut h2) => h2.release(stream),
            Sender::Http1(http1) => http1.release(),
            Sender::None => {}
        }
    }

    /// Takes the next complete request message of a stream.
    pub fn next_message(&mut self, stream: StreamId) -> Result<Option<Bytes>, grpc::Status> {
        let Some(decoder) = self.calls.get_mut(&stream).and_then(Call::decoder) else {
            return Ok(None);
        };
        let message = decoder.next_message();
        let counted = decoder.count_buffered();
        self.buffered_bytes = (self.buffered_bytes + counted.now) - counted.before;
        message
    }

    /// Marks a unary call as waiting for its response.
    pub fn wait(&mut self, stream: StreamId, method: Method) {
        // This is `put` for the usual case, without moving the large call.
        let Some(call) = self.calls.get_mut(&stream) else { return };
        let Call::Open(open) = call else { return self.put(stream, Call::Waiting(method)) };
        self.buffered_bytes -= open.decoder.counted();
        *call = Call::Waiting(method);
        self.waiting.set(self.waiting.bytes() + limits::CALL_BYTES);
    }

    /// Removes the call of a stream with all its bookkeeping, and returns it.
    pub fn forget(&mut self, stream: StreamId) -> Option<Call> {
        let mut call = self.calls.remove(&stream)?;
        self.needs_leader.remove(&stream);
        self.deadlines.remove(&stream);
        self.large.remove(stream);
        if !self.audited.is_empty() {
            self.audited.remove(&stream);
        }
        self.flows.remove(stream);
        self.kept_requests.remove(stream);
        if !self.credentials.is_empty()
            && let Some(credentials) = self.credentials.remove(&stream)
        {
            self.buffered_bytes -= credentials.token_bytes;
        }
        self.uncount(&mut call);
        Some(call)
    }

    /// Frees the room that a burst of calls has left in the tables.
    fn shrink(&mut self, budget: &mut usize) {
        let capacity = 2 * self.calls.len() + limits::FEW_CALLS;
        if self.calls.capacity() > 4 * capacity && *budget > 0 {
            *budget = budget.saturating_sub(self.calls.capacity());
            self.calls.shrink_to(capacity);
            self.credentials.shrink_to(capacity);
            self.audited.shrink_to(capacity);
            self.gateway.shrink_to(capacity);
        }
        self.own_h2().into_iter().for_each(|it| it.shrink_if_idle(budget));
        self.count_state();
    }

    fn uncount(&mut self, call: &mut Call) {
        if matches!(call, Call::Waiting(_)) {
            self.waiting.set(self.waiting.bytes() - limits::CALL_BYTES);
        }
        if let Call::LargeRange(call) = call {
            self.large_ranges -= 1;
            self.large_responses.set(self.large_responses.bytes() - call.bytes);
        }
        self.buffered_bytes -= call.decoder().map_or(0, |decoder| decoder.counted());
        self.buffered_bytes -= call.header_bytes();
        self.key_bytes -= call.key_bytes();
    }

    /// Sends the response or the error of a unary call, and ends the stream.
    pub fn finish_unary(&mut self, stream: StreamId, result: Result<Message, RpcError>) {
        if self.is_gateway(stream) {
            return self.gateway_finish_unary(stream, result);
        }
        let Some(mut h2) = self.h2() else { return };
        match result.and_then(Message::finish) {
            Ok(message) => h2.respond(stream, message),
            Err(error) => h2.send_headers(stream, &encode::trailers_only(&error), true),
        }
    }

    /// Sends the response headers of a streaming call.
    pub fn start_stream(&mut self, stream: StreamId) {
        if !self.is_gateway(stream)
            && let Some(mut h2) = self.h2()
        {
            h2.send_headers(stream, &encode::HEADERS, false);
        }
    }

    pub fn send_message(&mut self, stream: StreamId, message: Message) {
        if self.is_gateway(stream) {
            return self.gateway_message(stream, &message);
        }
        let Some(mut h2) = self.h2() else { return };
        match message.finish() {
            Ok(message) => h2.send_data(stream, message, false),
            Err(error) => h2.send_headers(stream, &encode::trailers(&error), true),
        }
    }

    /// Sends a part of a message. Fails if it cannot be converted to JSON, which ends the call.
    pub fn send_bytes(&mut self, stream: StreamId, bytes: Vec<u8>) -> Result<(), RpcError> {
        if self.is_gateway(stream) {
            return self.gateway_part(stream, &bytes);
        }
        if let Some(mut h2) = self.h2() {
            h2.send_data(stream, bytes, false);
        }
        Ok(())
    }

    /// Sends the trailers of a streaming call whose headers were already sent.
    pub fn finish_stream(&mut self, stream: StreamId, result: Result<(), RpcError>) {
        if self.is_gateway(stream) {
            return self.gateway_finish_stream(stream, result);
        }
        let Some(mut h2) = self.h2() else { return };
        match result {
            Ok(()) => h2.send_headers(stream, &encode::TRAILERS_OK, true),
            Err(error) => h2.send_headers(stream, &encode::trailers(&error), true),
        }
    }

    /// Aborts a response: resets the HTTP/2 stream, or closes the HTTP/1.1 connection.
    pub fn reset(&mut self, stream: StreamId, code: ErrorCode) {
        self.forget_gateway(stream);
        match self.sender() {
            Sender::Http1(http1) => http1.abort(),
            Sender::Http2(mut h2) => h2.reset(stream, code),
            Sender::None => {}
        }
    }

    /// The number of output bytes that are queued on one stream and not sent yet.
    pub fn queued(&mut self, stream: StreamId) -> usize {
        match self.sender() {
            Sender::Http2(h2) => h2.queued(stream),
            Sender::Http1(http1) => http1.output_len(),
            Sender::None => 0,
        }
    }

    /// The number of output bytes that are queued on all streams of the connection and not sent yet.
    pub fn queued_total(&mut self) -> usize {
        let at_worker = self.remote.as_ref().map_or(0, |it| it.queued_total);
        match self.sender() {
            Sender::Http2(h2) => h2.queued_total(),
            Sender::Http1(http1) => http1.output_len() + at_worker,
            Sender::None => 0,
        }
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.closing
    }

    /// Closes the connection once its queued output has been sent.
    pub fn close_after_flush(&mut self) {
        self.closing = true;
    }
}

/// All connections, and which of them have something to send.
#[derive(Default)]
pub struct Connections {
    slab: Slab<Connection>,
    dirty: Vec<ConnId>,
    next_generation: u32,
    next_timeout_ms: u64,
    /// The memory of all waiting calls, of the messages of waiting large writes, and of all unsent output.
    pub waiting: Total,
    pub large_messages: Total,
    pub output: Total,
    pub lasting: Total,
    pub states: Total,
    pub headers: Total,
    /// Connections that are gone from this table, and whose sockets the driver must still close.
    pub(super) aborted: Vec<ConnId>,
    pub unary_calls: Total,
    pub renewals: Total,
    pub kept_requests: Total,
    pub large_responses: Total,
}

impl Connections {
    pub fn insert(&mut self, kind: ListenerKind, now_ms: u64) -> Option<ConnId> {
        if self.slab.len() >= limits::CONNECTIONS_MAX {
            return None;
        }
        self.next_generation = self.next_generation.wrapping_add(1);
        let entry = self.slab.vacant_entry();
        let id = ConnId { index: entry.key() as u32, generation: self.next_generation };
        entry.insert(Connection {
            id,
            protocol: Protocol::Unknown(BytesMut::new()),
            remote: None,
            reservations: Rc::default(),
            calls: FxHashMap::default(),
            kind,
            spoke_tls: false,
            flows: Flows::new(&self.waiting, &self.large_messages),
            page_load: None,
            output: self.output.share(),
            large_ranges: 0,
            large: LargeRequests::default(),
            waiting: self.unary_calls.share(),
            lasting: self.lasting.share(),
            state: self.states.share(),
            headers: self.headers.share(),
            renewals: self.renewals.share(),
            kept_requests: CallShares::new(&self.kept_requests),
            large_responses: self.large_responses.share(),
            key_bytes: 0,
            forced_logins: ForcedLogins::default(),
            grants: (0, 0),
            needs_leader: BTreeSet::new(),
            deadlines: BTreeMap::new(),
            credentials: FxHashMap::default(),
            is_secure: false,
            common_name: None,
            client: Client::new(Rc::default(), Rc::default(), Rc::default()),
            identified: None,
            last_user: None,
            audited: FxHashMap::default(),
            gateway: FxHashMap::default(),
            buffered_bytes: 0,
            is_dirty: false,
            closing: false,
            opened_ms: now_ms,
        });
        Some(id)
    }

    pub fn len(&self) -> usize {
        self.slab.len()
    }

    pub fn get(&mut self, id: ConnId) -> Option<&mut Connection> {
        // Slots are reused. Comparing the generation keeps a late response away from a newer connection.
        self.slab.get_mut(id.index as usize).filter(|connection| connection.id == id)
    }

    pub fn remove(&mut self, id: ConnId) -> Option<Connection> {
        // Check the generation first: the slot may be empty, or belong to a newer connection.
        self.get(id)?;
        Some(self.slab.remove(id.index as usize))
    }

    /// The number of calls that one read from a socket should bring at most.
    pub(crate) fn calls_per_read(&self) -> usize {
        (self.unary_calls.step(limits::FULL_READS_MIN) / limits::CALL_BYTES).max(limits::FEW_CALLS)
    }

    /// Runs the timers of all connections: the timeout for a new connection's first bytes, and HTTP/2's timers for the
    /// handshake, keepalive pings and the delay before closing.
    pub fn timeout(&mut self, now_ms: u64) {
        if now_ms < self.next_timeout_ms {
            return;
        }
        self.next_timeout_ms = now_ms + limits::CONNECTION_TIMEOUT_SCAN_MS;
        let mut budget = limits::SHRUNK_PLACES_MAX;
        for id in self.ids() {
            let is_silent = |connection: &mut Connection| {
                matches!(connection.protocol, Protocol::Unknown(_))
                    && connection.opened_ms + limits::FIRST_BYTES_TIMEOUT_MS <= now_ms
            };
            self.get(id).into_iter().for_each(|it| it.shrink(&mut budget));
            // Look with `get` first: `touch` would make the shell visit every idle connection.
            if self.get(id).is_some_and(is_silent)
                && let Some(connection) = self.touch(id)
            {
                connection.close_after_flush();
            }
            let due = |h2: &mut h2::Connection| h2.next_timeout().is_some_and(|at| at <= now_ms);
            if self.get(id).and_then(Connection::own_h2).is_some_and(due)
                && let Some(h2) = self.touch(id).and_then(Connection::own_h2)
            {
                h2.timeout(now_ms);
            }
        }
    }

    pub fn next_timeout(&self) -> u64 {
        if self.slab.is_empty() { u64::MAX } else { self.next_timeout_ms }
    }

    pub fn iter(&self) -> impl Iterator<Item = &Connection> {
        self.slab.iter().map(|(_, connection)| connection)
    }

    pub fn ids(&self) -> Vec<ConnId> {
        self.slab.iter().map(|(_, connection)| connection.id).collect()
    }

    /// The calls whose client deadline has passed.
    pub fn overdue(&self, now_ms: u64) -> Vec<(ConnId, StreamId, Method)> {
        let late = self.slab.iter().flat_map(|(_, connection)| {
            let late = connection.deadlines.iter().filter(move |(_, (at_ms, _))| *at_ms <= now_ms);
            late.map(|(stream, (_, method))| (connection.id, *stream, *method))
        });
        late.take(limits::OVERDUE_PER_TURN).collect()
    }

    /// Ends a call whose client deadline has passed. Like grpc-go, it resets the stream without a status.
    pub fn cancel(&mut self, id: ConnId, stream: StreamId) -> Option<Call> {
        let connection = self.touch(id)?;
        let call = connection.forget(stream)?;
        if connection.is_gateway(stream) {
            // Gateway clients get an error response instead.
            connection.gateway_finish_stream(stream, Err(error::DEADLINE_EXCEEDED));
        } else {
            connection.reset(stream, ErrorCode::CANCEL);
        }
        Some(call)
    }

    pub fn any_needs_leader(&self) -> bool {
        self.slab.iter().any(|(_, connection)| !connection.needs_leader.is_empty())
    }

    /// Returns a connection, and marks it as having output to send.
    pub fn touch(&mut self, id: ConnId) -> Option<&mut Connection> {
        let connection =
            self.slab.get_mut(id.index as usize).filter(|connection| connection.id == id)?;
        if !connection.is_dirty {
            connection.is_dirty = true;
            self.dirty.push(id);
        }
        Some(connection)
    }

    pub fn touch_stream(&mut self, key: StreamKey) -> Option<(&mut Connection, StreamId)> {
        self.touch(key.connection).map(|connection| (connection, key.stream))
    }

    pub fn stream(&mut self, key: StreamKey) -> Option<(&mut Connection, StreamId)> {
        self.get(key.connection).map(|connection| (connection, key.stream))
    }

    pub fn drain_dirty(&mut self, into: &mut Vec<ConnId>) {
        into.append(&mut self.aborted);
        for id in self.dirty.drain(..) {
            if let Some(connection) = self.slab.get_mut(id.index as usize)
                && connection.id == id
            {
                connection.is_dirty = false;
                connection.count_output();
                connection.count_lasting();
                connection.count_state();
                into.push(id);
            }
        }
    }

    pub fn take_output(&mut self, id: ConnId, max: usize, out: &mut impl Sink) {
        let Some(connection) = self.get(id) else { return };
        match &mut connection.protocol {
            // An I/O worker frames the output of a remote HTTP/2 connection itself.
            Protocol::Unknown(_) | Protocol::RemoteHttp2 => {}
            Protocol::Http2(h2) => h2.take_output(max, out),
            Protocol::Http1(http1) => http1.take_output(max, out.buffer()),
        }
        connection.count_output();
    }

    pub fn should_close(&mut self, id: ConnId) -> bool {
        let Some(connection) = self.get(id) else { return true };
        match &connection.protocol {
            Protocol::Unknown(_) | Protocol::RemoteHttp2 => connection.closing,
            Protocol::Http2(h2) => h2.is_closed() || (connection.closing && !h2.wants_output()),
            Protocol::Http1(http1) => {
                let is_done = connection.closing && connection.large_ranges == 0;
                (http1.is_closed() || is_done) && http1.output_len() == 0
            }
        }
    }

    /// Refuses a request by sending `error` as its whole response. The stream must have no call state on the
    /// connection, and no response headers may have been sent.
    pub fn refuse(&mut self, id: ConnId, stream: StreamId, error: RpcError) {
        if let Some(connection) = self.touch(id) {
            connection.finish_unary(stream, Err(error));
        }
    }

    /// Sends the response of a unary call. Returns false if the call has already ended.
    pub fn reply(&mut self, caller: Caller, result: Result<Message, RpcError>) -> bool {
        let Some(connection) = self.touch(caller.connection) else { return false };
        let mut stream = caller.stream;
        if mutants::is_on(Mutant::AnswerOnWrongStream) {
            let waiting =
                connection.calls.iter().filter(|(_, call)| matches!(call, Call::Waiting(_)));
            stream = waiting.map(|(stream, _)| *stream).min().unwrap_or(stream);
        }
        // The call may have been cancelled, or have timed out, while its request was served.
        if connection.forget(stream).is_none() {
            return false;
        }
        connection.finish_unary(stream, result);
        true
    }
}
