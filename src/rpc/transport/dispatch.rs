//! Turns the events of a connection into calls: finds the method, collects complete messages, and passes each to its
//! handler. Unary calls continue in [`crate::rpc::unary`].

use std::sync::Arc;

use bytes::{Buf, Bytes};

use super::connection::{
    Call, Caller, ConnId, Connection, Connections, OpenCall, Plain, Protocol, StreamKey,
};
use crate::gateway::mux;
use crate::grpc::{self, Code};
use crate::h2::{ErrorCode, Event, RequestHeaders, StreamId, encode_block};
use crate::node::LARGE_REQUEST_BYTES;
use crate::rpc::access::Credentials;
use crate::rpc::error::{self, RpcError};
use crate::rpc::http::host_check::HostCheck;
use crate::rpc::http::{Fields, Request, Response, http1};
use crate::rpc::method::{self, Description, Kind, Method};
use crate::rpc::scheduler::Class;
use crate::rpc::services::kv::decode::DecodedRequest;
use crate::rpc::services::lease::keep_alive::KeepAliveCall;
use crate::rpc::services::reflection::ReflectionCall;
use crate::rpc::services::watch::WatchCall;
use crate::rpc::{Core, ListenerKind, Server, limits};

/// A timeout that never expires, but can be added to a time without overflow.
const NEVER_MS: u64 = u64::MAX / 2;

impl Server {
    /// Handles the events of a read of `input_bytes`. If they cost more than a turn, the rest waits in the backlog.
    pub(in crate::rpc) fn drain_events(&mut self, id: ConnId, input_bytes: usize, now_ms: u64) {
        let (end, mut has_more) = (self.core.scheduler.received + limits::TURN_COST, true);
        while has_more && self.core.scheduler.received < end && !self.has_waiting_events_of(id) {
            self.measure_input(|server| {
                has_more = (0..limits::BACKLOG_STEP_EVENTS).all(|_| {
                    server.next_event(id).map(|event| server.event(id, event, now_ms)).is_some()
                });
            });
        }
        if has_more {
            self.keep_own_events(id, input_bytes);
        }
    }

    /// The connection is looked up for each event, because the handler borrows the whole server.
    #[inline]
    pub(super) fn next_event(&mut self, id: ConnId) -> Option<Event> {
        self.connections.get(id)?.own_h2()?.poll_event()
    }

    /// Handles one HTTP/2 event of a connection.
    pub(in crate::rpc) fn event(&mut self, id: ConnId, event: Event, now_ms: u64) {
        let Some(connection) = self.connections.get(id) else { return };
        match event {
            Event::Headers { stream, head, end_stream } => {
                self.open(id, stream, head, now_ms);
                if end_stream {
                    self.end_of_stream(id, stream, now_ms);
                }
            }
            Event::Data { stream, data, end_stream } => {
                if connection.is_gateway(stream) {
                    self.gateway_data(id, stream, &data, now_ms);
                } else {
                    self.data(id, stream, data);
                }
                if end_stream {
                    self.end_of_stream(id, stream, now_ms);
                }
            }
            Event::Trailers { stream } => self.end_of_stream(id, stream, now_ms),
            Event::Reset { stream, .. } => {
                connection.forget_gateway(stream);
                if let Some(call) = connection.forget(stream) {
                    self.core.end_cancelled(StreamKey::new(id, stream), call);
                }
            }
        }
    }

    /// Handles a KV request that fit into the first DATA frame of its stream, and that an I/O worker thread has already
    /// decoded.
    pub(in crate::rpc) fn decoded_request(
        &mut self,
        id: ConnId,
        stream: StreamId,
        mut data: Bytes,
        decoded: DecodedRequest,
        end_stream: bool,
    ) {
        let Some(connection) = self.connections.get(id) else { return };
        let is_open = matches!(connection.calls.get(&stream), Some(Call::Open(_)))
            && !connection.is_gateway(stream);
        // Fall back to the normal path, which can buffer the data. It decodes the request again later.
        if !is_open || (self.core.is_auth_enabled() && self.waits_for_token(id, stream)) {
            return self.event(id, Event::Data { stream, data, end_stream }, self.core.now_ms);
        }
        // No size check is needed: a frame is far smaller than the lowest message limit.
        data.advance(grpc::PREFIX_LEN);
        self.core.message(&mut self.connections, id, stream, data, Some(decoded));
    }

    /// Parses and handles the buffered input of an HTTP/1.1 connection. It stops when no input is left, or when the
    /// next request must wait for the response to the current one.
    pub(in crate::rpc) fn drain_http1(&mut self, id: ConnId, now_ms: u64) {
        while let Some(connection) = self.connections.touch(id)
            && let Protocol::Http1(http1) = &mut connection.protocol
            && let Some(event) = http1.poll_event()
        {
            match event {
                http1::Event::Head(stream, request) => {
                    if !self.open_gateway(id, stream, &request, now_ms)
                        && let Some(connection) = self.connections.get(id)
                    {
                        connection.put(stream, Call::Plain(Plain::Http1(Box::new(request))));
                    }
                }
                http1::Event::Moved(stream, request) => {
                    connection.put(stream, Call::Plain(Plain::Moved(Box::new(request))));
                }
                http1::Event::Data(stream, data) => self.gateway_data(id, stream, &data, now_ms),
                http1::Event::End(stream) => self.end_of_stream(id, stream, now_ms),
                http1::Event::Gone(stream) => {
                    connection.forget_gateway(stream);
                    if let Some(call) = connection.forget(stream) {
                        self.core.end_cancelled(StreamKey::new(id, stream), call);
                    }
                }
            }
        }
    }

    fn end_of_stream(&mut self, id: ConnId, stream: StreamId, now_ms: u64) {
        if self.connections.get(id).is_some_and(|connection| connection.is_gateway(stream)) {
            self.end_gateway(id, stream, now_ms);
        } else {
            self.end_of_request(id, stream);
        }
    }

    /// Handles the headers of an HTTP/2 request: starts a call, or rejects the request.
    fn open(&mut self, id: ConnId, stream: StreamId, head: Arc<RequestHeaders>, now_ms: u64) {
        let Some(connection) = self.connections.get(id) else { return };
        let fields = CallFields::of(&head);
        let is_http = matches!(connection.kind, ListenerKind::Http | ListenerKind::Metrics);
        // A request that is not a valid call is answered as plain HTTP, once it has ended.
        if is_http || !fields.is_grpc() || head.method.as_ref() != b"POST" {
            return self.open_plain(id, stream, head, now_ms);
        }
        match known_method(&head) {
            Some(known) if !self.core.can_respond(known.method) => {
                self.reject_as_not_ready(id, stream)
            }
            Some(known) => _ = self.begin(id, stream, known, &fields, now_ms),
            None => {
                let error = RpcError::with(Code::Unimplemented, method::unknown(&head.path));
                self.connections.refuse(id, stream, error);
            }
        }
    }

    /// Handles the headers of a request that is not a gRPC call.
    fn open_plain(&mut self, id: ConnId, stream: StreamId, head: Arc<RequestHeaders>, now_ms: u64) {
        let Some(connection) = self.connections.touch(id) else { return };
        // A header can take one byte on the wire, and far more time and memory here.
        if head.fields().nth(limits::HTTP1_HEADERS_MAX).is_some() {
            return connection.respond(stream, Response::headers_too_large());
        }
        if !self.core.admits_call(connection) {
            return connection.respond(stream, Response::too_many_requests());
        }
        let mut request = Request::of_http2(&head);
        let Some(path) = mux::unescaped(&request.path) else {
            return connection.reset(stream, ErrorCode::PROTOCOL_ERROR);
        };
        let is_http = connection.is_http(&head, &CallFields::of(&head));
        let moved = mux::moved(&String::from_utf8_lossy(&head.path));
        // A CONNECT request is never redirected. Go's `ServeMux` does not clean its path either.
        let plain = match moved.filter(|_| is_http && head.method.as_ref() != b"CONNECT") {
            Some(location) => {
                request.path = location;
                Plain::Moved(Box::new(request))
            }
            None => {
                request.path = path;
                if self.open_gateway(id, stream, &request, now_ms) {
                    return;
                }
                Plain::Http2(head)
            }
        };
        let Some(connection) = self.connections.touch(id) else { return };
        connection.put(stream, Call::Plain(plain));
        // The call keeps its headers until the request ends, and a client can open many streams and end none.
        if !connection.is_within_budget() {
            connection.forget(stream);
            connection.reset(stream, ErrorCode::ENHANCE_YOUR_CALM);
        }
    }

    /// Rejects a call because this member is not ready, in a way that makes the client retry on another member. It
    /// first sends GOAWAY, so that the client does not pick this connection again. It then resets the stream with
    /// REFUSED_STREAM, which means that the call is safe to retry.
    pub(in crate::rpc) fn reject_as_not_ready(&mut self, id: ConnId, stream: StreamId) {
        let Some(connection) = self.connections.touch(id) else { return };
        if let Some(mut h2) = connection.h2() {
            h2.go_away(b"this member is not ready");
        }
        connection.reset(stream, ErrorCode::REFUSED_STREAM);
    }

    /// Starts a gRPC call from its request headers, and creates its state on the connection. Returns false if the call
    /// was rejected with an error response.
    pub(in crate::rpc) fn begin(
        &mut self,
        id: ConnId,
        stream: StreamId,
        known: &'static Description,
        fields: &CallFields<'_>,
        now_ms: u64,
    ) -> bool {
        let Some(connection) = self.connections.get(id) else { return false };
        if !self.core.admits_call(connection) {
            self.connections.refuse(id, stream, error::TOO_MANY_REQUESTS);
            return false;
        }
        match self.core.admit(known, fields, now_ms) {
            Ok((call, needs_leader)) => {
                self.core.metrics.started(known.method, fields.client_api_version);
                let deadline = call.is_clients_deadline.then_some(call.deadline_ms);
                // A bidirectional stream starts its response at once. Other calls wait for their request message.
                let call = match known.method {
                    Method::Watch => {
                        connection.start_stream(stream);
                        let due_ms = now_ms + self.core.options.progress_interval_ms;
                        let key = StreamKey::new(id, stream);
                        self.core.watch.progress.insert((due_ms, key), ());
                        Call::Watch(Box::new(WatchCall::new(call.decoder, due_ms)))
                    }
                    Method::LeaseKeepAlive => {
                        connection.start_stream(stream);
                        Call::KeepAlive(Box::new(KeepAliveCall::new(call.decoder)))
                    }
                    Method::Reflection | Method::ReflectionAlpha => {
                        connection.start_stream(stream);
                        Call::Reflection(Box::new(ReflectionCall::new(known.method, call.decoder)))
                    }
                    _ => Call::Open(call),
                };
                connection.put(stream, call);
                connection.set_credentials(stream, fields.credentials());
                // Streams start with a limited window, so that a large request waits for its reservation. A stream of
                // many messages has no total size to reserve.
                if known.kind == Kind::BidiStream
                    && let Some(mut h2) = connection.h2()
                {
                    h2.renew_small_window(stream);
                }
                // A unary call is checked only at its start. A stream must also end if the leader is lost later.
                if needs_leader && known.kind != Kind::Unary {
                    connection.needs_leader.insert(stream);
                }
                if let Some(at_ms) = deadline {
                    connection.deadlines.insert(stream, (at_ms, known.method));
                }
                // A long token counts towards the connection's input limit.
                let is_admitted = connection.is_within_budget();
                if !is_admitted {
                    self.fail(id, stream, error::TOO_MANY_REQUESTS);
                }
                is_admitted
            }
            Err(error) => {
                self.connections.refuse(id, stream, error);
                false
            }
        }
    }

    /// Handles request data on a gRPC stream, and serves the messages that it completes.
    pub(in crate::rpc) fn data(&mut self, id: ConnId, stream: StreamId, data: Bytes) {
        let Some(connection) = self.connections.get(id) else { return };
        let bytes = data.len();
        if !connection.buffer_data(stream, data) {
            return self.fail(id, stream, error::TOO_MANY_REQUESTS);
        }
        if self.core.is_auth_enabled() && self.waits_for_token(id, stream) {
            if self.connections.get(id).is_some_and(|connection| !connection.hold(stream)) {
                self.fail(id, stream, error::TOO_MANY_REQUESTS);
            }
            return;
        }
        let Some(connection) = self.connections.get(id) else { return };
        // These streams take their messages themselves, because they may have to pause between two of them.
        let key = StreamKey::new(id, stream);
        match connection.calls.get(&stream) {
            Some(Call::KeepAlive(_) | Call::Watch(_) | Call::Reflection(_)) => {
                self.core.receive_requests(&mut self.connections, key);
            }
            Some(Call::Open(call)) if call.decoder.has_compressed_message() => {
                self.core.receive_requests(&mut self.connections, key);
            }
            _ => {
                if !self.messages(id, stream) {
                    self.await_message(id, stream, bytes);
                }
            }
        }
    }

    /// Handles all complete messages of a stream. Returns false if there was none.
    fn messages(&mut self, id: ConnId, stream: StreamId) -> bool {
        let mut has_some = false;
        while let Some(connection) = self.connections.get(id) {
            match connection.next_message(stream) {
                Ok(Some(message)) => {
                    self.core.message(&mut self.connections, id, stream, message, None)
                }
                Ok(None) => break,
                // `fail` removes the call, so the next pass ends the loop.
                Err(status) => self.fail(id, stream, status.into()),
            }
            has_some = true;
        }
        has_some
    }

    /// Handles the client's half-close of a stream. If the call's request message has not arrived completely by now,
    /// the call fails.
    pub(in crate::rpc) fn end_of_request(&mut self, id: ConnId, stream: StreamId) {
        // The request of a parked call is still buffered, and ending the call now would report it as missing.
        // `resume_parked` repeats the half-close.
        if let Some(parked) = self.core.auth.parked.get_mut(&StreamKey::new(id, stream)) {
            parked.has_ended = true;
            return;
        }
        let Some(connection) = self.connections.get(id) else { return };
        match connection.calls.get_mut(&stream) {
            // The scheduler will serve this message.
            Some(Call::Open(call)) if call.decoder.has_compressed_message() => {}
            Some(Call::Open(call)) => {
                let status = grpc::Status::end_of_request(call.decoder.is_within_message());
                self.fail(id, stream, status.into());
            }
            Some(Call::KeepAlive(call)) => {
                if call.end() {
                    self.finish_stream(id, stream);
                }
            }
            Some(Call::Reflection(call)) => {
                call.has_ended = true;
                self.core.receive_requests(&mut self.connections, StreamKey::new(id, stream));
            }
            Some(Call::Plain(request)) => {
                let request = request.clone();
                self.plain(id, stream, request);
            }
            // As in etcd, a watch continues after a half-close: most clients send all their requests at the start.
            Some(
                Call::Watch(_)
                | Call::Waiting(_)
                | Call::RangeStream(_)
                | Call::LargeRange(_)
                | Call::Snapshot(_)
                | Call::HealthWatch
                | Call::LockOrElection(_),
            )
            | None => {}
        }
    }

    /// Responds to a plain HTTP request.
    fn plain(&mut self, id: ConnId, stream: StreamId, request: Plain) {
        let Some(connection) = self.connections.touch(id) else { return };
        connection.forget(stream);
        let head = match request {
            Plain::Http1(request) | Plain::Page(request) | Plain::Check(request) => {
                return self.core.serve_http(&mut self.connections, id, stream, *request);
            }
            Plain::Moved(request) => {
                let response = match self.core.check_host(&request, connection) {
                    HostCheck::Responded(response) => response,
                    HostCheck::Passed(fields) => redirect(&request, fields),
                };
                return connection.respond(stream, response);
            }
            Plain::Http2(head) => head,
        };
        let fields = CallFields::of(&head);
        if connection.is_http(&head, &fields) {
            let mut request = Request::of_http2(&head);
            // `open_plain` has already rejected a path with invalid escapes.
            request.path = mux::unescaped(&request.path).unwrap_or_default();
            self.core.serve_http(&mut self.connections, id, stream, request);
        } else if let Some(mut h2) = connection.h2() {
            h2.send_headers(stream, &not_a_call(&head, fields.is_grpc()), true);
        }
    }

    fn finish_stream(&mut self, id: ConnId, stream: StreamId) {
        let Some(connection) = self.connections.touch(id) else { return };
        let Some(call) = connection.forget(stream) else { return };
        connection.finish_stream(stream, Ok(()));
        if let Some(method) = call.counted_method() {
            self.core.metrics.handled(method, Code::Ok);
        }
        self.core.abandon(StreamKey::new(id, stream), call);
    }

    pub(in crate::rpc) fn fail(&mut self, id: ConnId, stream: StreamId, error: RpcError) {
        self.core.fail(&mut self.connections, id, stream, error);
    }
}

impl Connection {
    /// Whether an HTTP/2 request that is not a valid gRPC call should be served as plain HTTP, like `/health` or
    /// `/metrics`. If false, the request is treated as a malformed gRPC call.
    fn is_http(&self, head: &RequestHeaders, fields: &CallFields<'_>) -> bool {
        let is_read = matches!(head.method.as_ref(), b"GET" | b"HEAD");
        match self.kind {
            // With TLS, etcd treats every request that is not gRPC as plain HTTP.
            ListenerKind::Client if self.is_secure => !fields.is_grpc(),
            ListenerKind::Client => is_read && fields.content_type.is_none(),
            ListenerKind::Http | ListenerKind::Metrics => true,
            ListenerKind::Grpc => false,
        }
    }
}

impl Core {
    /// Whether this member serves `method` now. A member that is not ready yet, as while it joins the cluster, serves
    /// only Status.
    fn can_respond(&self, method: Method) -> bool {
        !self.serves_only_status() || method == Method::Status
    }

    pub(in crate::rpc) fn serves_only_status(&self) -> bool {
        self.is_early || self.behind.is_on
    }

    /// Checks the request headers of a gRPC call, in the order of etcd's interceptors. Returns the call's initial
    /// state, and whether the client requires a Raft leader (`hasleader` metadata).
    fn admit(
        &self,
        known: &'static Description,
        fields: &CallFields<'_>,
        now_ms: u64,
    ) -> Result<(OpenCall, bool), RpcError> {
        if !self.can_respond(known.method) {
            return Err(error::NO_LEADER);
        }
        // Of the streaming RPCs, a learner serves only Snapshot, which needs only local state.
        let is_open_to_learners = known.kind == Kind::Unary || known.method == Method::Snapshot;
        if !is_open_to_learners && self.node.is_learner() {
            return Err(self.refusal_of_learner(known.method));
        }
        let version = fields.client_api_version;
        if version.is_some_and(|version| std::str::from_utf8(version).is_err()) {
            return Err(error::INVALID_CLIENT_API_VERSION);
        }
        let wants_leader = fields.has_leader == Some(&b"true"[..]);
        // During a brief leader change, the call waits for the new leader instead of failing.
        if wants_leader && !self.node.expects_leader() {
            return Err(error::NO_LEADER);
        }
        let wait_ms = match known.kind {
            // These calls wait for other clients, so the request timeout does not apply.
            Kind::Unary if matches!(known.method, Method::Lock | Method::Campaign) => NEVER_MS,
            Kind::Unary => self.options.request_timeout_ms,
            Kind::ServerStream | Kind::BidiStream => NEVER_MS,
        };
        let decoder = match fields.encoding {
            None | Some(b"identity") => grpc::Decoder::new(self.message_bytes_max()),
            Some(b"gzip") => grpc::Decoder::with_gzip(self.message_bytes_max()),
            Some(encoding) => return Err(grpc::Status::unknown_encoding(encoding).into()),
        };
        let asked_ms = match fields.timeout.map(grpc::parse_timeout) {
            Some(Ok(timeout)) if timeout.is_zero() => return Err(error::DEADLINE_EXCEEDED),
            Some(Ok(timeout)) => {
                // Round up, so that the server never gives up before the client does.
                let rounded_up = timeout.as_nanos().div_ceil(1_000_000);
                u64::try_from(rounded_up).unwrap_or(NEVER_MS)
            }
            Some(Err(error)) => return Err(grpc::Status::from(error).into()),
            None => NEVER_MS,
        };
        let deadline_ms = now_ms + wait_ms.min(asked_ms);
        let is_clients_deadline = asked_ms < wait_ms;
        let client_deadline_ms = now_ms.saturating_add(asked_ms);
        let call = OpenCall {
            method: known.method,
            decoder,
            deadline_ms,
            is_clients_deadline,
            client_deadline_ms,
        };
        Ok((call, wants_leader))
    }

    /// Passes one complete request message to the handler of its method.
    pub(in crate::rpc) fn message(
        &mut self,
        connections: &mut Connections,
        id: ConnId,
        stream: StreamId,
        message: Bytes,
        decoded: Option<DecodedRequest>,
    ) {
        let Some(connection) = connections.get(id) else { return };
        let mut client_deadline_ms = NEVER_MS;
        let (method, deadline_ms, is_clients_deadline) = match connection.calls.get(&stream) {
            Some(Call::Open(call)) => {
                client_deadline_ms = call.client_deadline_ms;
                (call.method, call.deadline_ms, call.is_clients_deadline)
            }
            Some(Call::Reflection(call)) => (call.method, NEVER_MS, false),
            // Only the first message of a unary or server-streaming call counts.
            _ => return,
        };
        let since_ms = self.now_ms;
        self.scheduler.received += limits::CALL_COST;
        connection.flows.note_call(connection.unary_calls());
        self.metrics.received(method);
        let tag = self.note_request(connection, stream, method, &message);
        let mut caller = Caller {
            connection: id,
            stream,
            method,
            deadline_ms,
            is_clients_deadline,
            since_ms,
            since_us: self.metrics.last_us(),
            tag,
            class: Class::Other,
            cost: 0,
            is_one_of_few: connection.calls.len() <= limits::FEW_CALLS,
            has_credit: usize::from(connection.flows.credit) > limits::FEW_CALLS,
            page_loads: 0,
        };
        // The message is complete, so its reservation ends. `call_large` reserves again if the request has to wait.
        let arrived = connection.large.remove(stream);
        if let Some(arrived) = &arrived {
            client_deadline_ms = client_deadline_ms.min(arrived.client_deadline_ms);
            // Time spent on waiting and uploading does not count towards the request timeout.
            caller = self.after_waiting(caller, client_deadline_ms);
        }
        let is_large = arrived.is_some() || message.len() > LARGE_REQUEST_BYTES;
        let result = match method {
            Method::HealthWatch => self.health_watch(connections, caller, message),
            Method::Reflection | Method::ReflectionAlpha => {
                self.reflect(connections, caller, message)
            }
            _ if is_large => {
                connection.wait(stream, method);
                return self.call_large(
                    connections,
                    caller,
                    client_deadline_ms,
                    message,
                    decoded,
                    arrived,
                );
            }
            _ => {
                connection.wait(stream, method);
                return self.call(connections, caller, message, decoded);
            }
        };
        if let Err(error) = result {
            self.fail(connections, id, stream, error);
        }
    }

    /// Ends a call with an error, whether or not its response has started.
    pub(in crate::rpc) fn fail(
        &mut self,
        connections: &mut Connections,
        id: ConnId,
        stream: StreamId,
        error: RpcError,
    ) {
        let Some(connection) = connections.touch(id) else { return };
        if let Some(method) = connection.calls.get(&stream).and_then(Call::counted_method) {
            self.audit_refusal(connection, stream, method, &error);
        }
        let Some(call) = connection.forget(stream) else { return };
        if let Some(method) = call.counted_method() {
            self.metrics.handled(method, error.code);
        }
        if call.has_no_response() {
            connections.refuse(id, stream, error);
        } else {
            connection.finish_stream(stream, Err(error));
        }
        self.abandon(StreamKey::new(id, stream), call);
    }

    /// Counts and releases a call that its client has left.
    pub(crate) fn end_cancelled(&mut self, key: StreamKey, call: Call) {
        if let Some(method) = call.counted_method() {
            self.metrics.handled(method, Code::Canceled);
        }
        self.abandon(key, call);
    }

    /// Releases the resources of a call whose stream has ended.
    pub(crate) fn abandon(&mut self, key: StreamKey, call: Call) {
        if !self.auth.parked.is_empty() {
            self.auth.parked.remove(&key);
        }
        // Only these calls can have a pending proposal.
        self.has_lost_callers |= matches!(call, Call::Waiting(_) | Call::LockOrElection(_));
        match call {
            Call::Watch(call) => self.end_watches(key, *call),
            Call::LockOrElection(call) => self.abandon_lock_call(*call),
            // Remove it now: the list is short, and its entries count towards `BACKUPS_MAX`.
            Call::Snapshot(_) => self.maintenance.backups.retain(|other| *other != key),
            Call::Open(_)
            | Call::Waiting(_)
            | Call::RangeStream(_)
            | Call::LargeRange(_)
            | Call::HealthWatch
            | Call::Reflection(_)
            | Call::KeepAlive(_)
            | Call::Plain(_) => {}
        }
    }
}

/// The request headers that matter for a call. If a header is repeated, the first value counts.
#[derive(Default)]
pub(crate) struct CallFields<'h> {
    content_type: Option<&'h [u8]>,
    client_api_version: Option<&'h [u8]>,
    has_leader: Option<&'h [u8]>,
    encoding: Option<&'h [u8]>,
    timeout: Option<&'h [u8]>,
    token: Option<&'h [u8]>,
    authorization: Option<&'h [u8]>,
    gateway: Option<&'h [u8]>,
}

impl<'h> CallFields<'h> {
    fn of(head: &'h RequestHeaders) -> CallFields<'h> {
        let mut found = CallFields::default();
        for (name, value) in head.fields() {
            let place = match name.as_ref() {
                b"content-type" => &mut found.content_type,
                b"client-api-version" => &mut found.client_api_version,
                b"hasleader" => &mut found.has_leader,
                b"grpc-encoding" => &mut found.encoding,
                b"grpc-timeout" => &mut found.timeout,
                b"token" => &mut found.token,
                b"authorization" => &mut found.authorization,
                b"grpcgateway-accept" => &mut found.gateway,
                _ => continue,
            };
            place.get_or_insert(&value[..]);
        }
        found
    }

    /// The credentials in these headers.
    pub(in crate::rpc) fn credentials(&self) -> Credentials {
        Credentials::new(self.token, self.authorization, self.gateway.is_some())
    }

    /// Extracts the call's headers from an HTTP request to the JSON gateway: `authorization`, `grpc-timeout`, and gRPC
    /// metadata with the prefix `grpc-metadata-`.
    pub(crate) fn of_gateway(request: &'h Request) -> CallFields<'h> {
        let mut found = CallFields { gateway: Some(b"json"), ..CallFields::default() };
        for (name, value) in &request.fields {
            let place = match name.as_str() {
                "authorization" => &mut found.authorization,
                "grpc-metadata-token" => &mut found.token,
                "grpc-metadata-client-api-version" => &mut found.client_api_version,
                "grpc-metadata-hasleader" => &mut found.has_leader,
                "grpc-timeout" => &mut found.timeout,
                _ => continue,
            };
            place.get_or_insert(&value[..]);
        }
        found
    }

    fn is_grpc(&self) -> bool {
        self.content_type.is_some_and(|kind| kind.starts_with(b"application/grpc"))
    }
}

/// Looks up the RPC method for a request's path. The result is cached in `head`, which requests with identical headers
/// share.
pub(crate) fn known_method(head: &RequestHeaders) -> Option<&'static Description> {
    if let Some(place) = head.memo.get() {
        return method::METHODS.get(*place);
    }
    let known = Method::from_path(&head.path)?;
    head.memo.get_or_init(|| known.method as usize);
    Some(known)
}

/// Builds a redirect to `request.path`, formatted as by Go's `http.Redirect`.
fn redirect(request: &Request, more: Fields) -> Response {
    let mut fields: Fields = vec![("Location", request.path.clone().into())];
    let mut body = String::new();
    if matches!(request.method.as_str(), "GET" | "HEAD") {
        fields.push(("Content-Type", "text/html; charset=utf-8".into()));
    }
    if request.method == "GET" {
        // `&` comes first, so that the other escapes are not escaped again.
        let escapes =
            [('&', "&amp;"), ('<', "&lt;"), ('>', "&gt;"), ('"', "&#34;"), ('\'', "&#39;")];
        let escaped =
            escapes.iter().fold(request.path.clone(), |text, (c, to)| text.replace(*c, to));
        body = format!("<a href=\"{escaped}\">Temporary Redirect</a>.\n\n");
    }
    fields.extend(more);
    let is_head = request.method == "HEAD";
    Response { status: 307, fields, body: body.into_bytes(), is_head }
}

/// grpc-go's response headers for an HTTP/2 request that is not a valid gRPC call.
fn not_a_call(head: &RequestHeaders, is_grpc: bool) -> Vec<u8> {
    if is_grpc {
        return encode_block(&[(b":status", b"405")]);
    }
    let kind = head.get(b"content-type").map_or(&b""[..], |kind| kind);
    let status = grpc::Status::unknown_content_type(kind);
    encode_block(&[
        (b":status", b"415"),
        (b"content-type", b"application/grpc"),
        (b"grpc-status", status.code.digits().as_bytes()),
        (b"grpc-message", grpc::encode_message(&status.message).as_bytes()),
    ])
}
