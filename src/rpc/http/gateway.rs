//! The JSON gateway (`/v3/`): gRPC calls with JSON requests and responses.
//!
//! The request body is converted to protobuf messages, which then take the same path as the data of a gRPC stream. Only
//! the methods that write output ([`Connection::finish_unary`] and similar) check whether a stream belongs to the
//! gateway.

use std::cell::Cell;
use std::rc::Rc;

use bytes::Bytes;

use super::host_check::HostCheck;
use super::{Fields, Request, Response, header_block, long_errors};
use crate::gateway::{self, Parts, Requests, Route};
use crate::grpc::{self, Code, Counted};
use crate::h2::{ErrorCode, StreamId};
use crate::node::LARGE_REQUEST_BYTES;
use crate::proto::schema;
use crate::rpc::encode::Message;
use crate::rpc::error::{self, RpcError};
use crate::rpc::method::{self, Method};
use crate::rpc::transport::backpressure::share::Share;
use crate::rpc::transport::connection::{ConnId, Connection, Protocol, Sender};
use crate::rpc::transport::dispatch;
use crate::rpc::{ListenerKind, Server, limits};

/// The JSON gateway's state for one call, kept in addition to the state that every gRPC call has.
pub struct GatewayCall {
    method: &'static schema::Method,
    requests: Requests,
    request: Request,
    /// The CORS headers to add to the response.
    cors: Fields,
    /// The request message, converted to protobuf, if the RPC takes a single message. It is kept here until the HTTP
    /// request has ended.
    message: Option<Vec<u8>>,
    /// The error with which the request was refused, if any. It is sent once the HTTP request has ended, and no gRPC
    /// call is started.
    refused: Option<RpcError>,
    /// The memory of that error, if it is long.
    long_error: Share,
    /// No more request messages are accepted, because the body has ended or is malformed.
    input_ended: bool,
    /// The call uses a WebSocket: each request and each response line is one WebSocket message.
    is_websocket: bool,
    /// Whether the HTTP response headers of this call have been sent.
    started: bool,
    parts: Parts,
    cost: JsonCost,
    /// Bytes of request headers that the call keeps in memory.
    header_bytes: usize,
    /// The call's part of [`Connection::key_bytes`]: its headers when it began.
    pub key_bytes: usize,
    /// The `Content-Length` of the request.
    body_bytes: Option<usize>,
    deadline_ms: u64,
    /// The number of buffered request bytes of this call that are currently included in the connection's total of
    /// buffered input. `count_kept` updates it.
    counted: usize,
}

/// The cost (`store::cost`) of all conversions to JSON so far.
pub type JsonCost = Rc<Cell<u64>>;

const METHOD_NOT_ALLOWED: RpcError = RpcError::new(Code::Unimplemented, "Method Not Allowed");
const NOT_FOUND: RpcError = RpcError::new(Code::NotFound, "Not Found");
const MALFORMED: RpcError = RpcError::new(Code::Internal, "failed to marshal a message");
/// The error for a gateway call that exceeds a limit on buffered requests. etcd has no such limits. The
/// gRPC code maps to HTTP status 429.
pub(super) const FULL: RpcError =
    RpcError::new(Code::ResourceExhausted, "etcdserver: too many requests");
const JSON: (&str, &str) = ("Content-Type", "application/json");

fn metadata_name(name: &str) -> &'static str {
    match name {
        "Access-Control-Allow-Headers" => "Grpc-Metadata-Access-Control-Allow-Headers",
        "Access-Control-Allow-Methods" => "Grpc-Metadata-Access-Control-Allow-Methods",
        _ => "Grpc-Metadata-Access-Control-Allow-Origin",
    }
}

impl Server {
    /// Starts a JSON gateway call when the headers of an HTTP request have arrived. Returns false if the gateway does
    /// not handle the request, which must then be served as plain HTTP.
    pub(in crate::rpc) fn open_gateway(
        &mut self,
        id: ConnId,
        stream: StreamId,
        request: &Request,
        now_ms: u64,
    ) -> bool {
        let route = gateway::route(&request.path);
        let Some(connection) = self.connections.touch(id) else { return false };
        let kind = connection.kind;
        let serves = matches!(kind, ListenerKind::Client | ListenerKind::Http);
        let is_off = !serves || !self.core.options.gateway;
        if is_off || matches!(route, Route::Elsewhere) {
            return false;
        }
        // Like etcd, reject the request instead of silently ignoring the user that the certificate names.
        let ignores_name =
            connection.common_name.is_some() && self.core.options.auth.client_cert_auth;
        if ignores_name && self.core.is_auth_enabled() {
            connection.respond(stream, Response::common_name_ignored());
            return true;
        }
        // The plain HTTP path responds to requests that do not pass the host check.
        let HostCheck::Passed(cors) = self.core.check_host(request, connection) else {
            return false;
        };
        let is_websocket = connection.upgrade(request, &route);
        let (method, refused) = match route {
            Route::Method(method) if request.method == "POST" || is_websocket => (method, None),
            Route::Method(method) => (method, Some(METHOD_NOT_ALLOWED)),
            // A refused call never starts, so any method serves as a placeholder.
            _ => (&schema::METHODS[0], Some(NOT_FOUND)),
        };
        let refused = refused.or_else(|| bad_timeout(request));
        let is_refused = refused.is_some();
        let mut request = request.clone();
        let protocol = request.field("sec-websocket-protocol").cloned();
        if let Some(token) = protocol
            .as_deref()
            .and_then(|protocol| protocol.strip_prefix(BEARER.as_bytes())?.strip_prefix(b","))
            && is_websocket
        {
            let token = [b"Bearer ", token.trim_ascii()].concat();
            request.fields.push(("authorization".to_owned(), token.into()));
        }
        let header_bytes = request.header_bytes();
        let length = request.field("content-length");
        let body_bytes =
            length.and_then(|length| std::str::from_utf8(length).ok()?.trim().parse().ok());
        let timeout = request.field("grpc-timeout").and_then(|it| grpc::parse_timeout(it).ok());
        let timeout_ms =
            timeout.and_then(|it| u64::try_from(it.as_nanos().div_ceil(1_000_000)).ok());
        let call = GatewayCall {
            method,
            requests: Requests::new(method),
            request,
            cors,
            message: None,
            refused,
            long_error: self.core.long_errors.share(),
            input_ended: false,
            is_websocket,
            started: false,
            parts: Parts::new(method),
            cost: self.core.json_cost.clone(),
            header_bytes,
            key_bytes: header_bytes,
            body_bytes,
            deadline_ms: now_ms.saturating_add(timeout_ms.unwrap_or(u64::MAX)),
            counted: 0,
        };
        connection.key_bytes += call.key_bytes;
        connection.gateway.insert(stream, Box::new(call));
        if !connection.count_gateway(stream)
            && let Some(call) = connection.gateway.get_mut(&stream)
        {
            call.refuse(FULL);
            // Count again, because `refuse` has freed the headers.
            connection.count_gateway(stream);
            return true;
        }
        if is_refused && is_websocket {
            // A WebSocket request only ends with its connection, so do not wait for its end.
            self.end_gateway(id, stream, now_ms);
        } else if method.client_streams && !is_refused {
            // A client stream may never end its body, so its call starts with the headers.
            self.begin_gateway_call(id, stream, now_ms);
        }
        true
    }

    /// Starts the gRPC call for a gateway request. Returns false if the call was rejected.
    fn begin_gateway_call(&mut self, id: ConnId, stream: StreamId, now_ms: u64) -> bool {
        let Some(connection) = self.connections.touch(id) else { return false };
        let Some(call) = connection.gateway.get(&stream) else { return false };
        let request = call.request.clone();
        let Some(known) = Method::from_path(call.method.path.as_bytes()) else {
            let text = method::unknown(call.method.path.as_bytes());
            self.connections.refuse(id, stream, RpcError::with(Code::Unimplemented, text));
            return false;
        };
        let fields = dispatch::CallFields::of_gateway(&request);
        self.begin(id, stream, known, &fields, now_ms)
    }

    /// Handles a chunk of the request body.
    pub(in crate::rpc) fn gateway_data(
        &mut self,
        id: ConnId,
        stream: StreamId,
        data: &[u8],
        now_ms: u64,
    ) {
        self.core.scheduler.received += data.len() as u64 * limits::JSON_BYTE_COST;
        self.read_body(id, stream, data, now_ms);
        let bytes_max = self.core.message_bytes_max() * limits::JSON_BYTES_PER_BYTE;
        let Some(connection) = self.connections.get(id) else { return };
        let Some(call) = connection.gateway.get(&stream) else { return };
        if call.refused.is_some() {
            // The rest of the body is discarded as it arrives.
            connection.large.remove(stream);
            connection.allow_upload(stream);
        } else if call.message.is_some() {
            // The message is complete. What follows is discarded, so it needs no reservation.
            connection.open_window(stream);
        } else if !call.method.client_streams && !call.is_websocket {
            // JSON has no length prefix, so the reservation is based on `Content-Length`.
            let (bytes, deadline_ms) =
                (call.body_bytes.unwrap_or(limits::UPLOAD_UNKNOWN_BYTES), call.deadline_ms);
            if bytes > LARGE_REQUEST_BYTES && connection.large.get(stream).is_none() {
                // The upload counts for its user, although the call begins only when it is complete.
                let credentials = dispatch::CallFields::of_gateway(&call.request).credentials();
                connection.credentials.insert(stream, credentials);
                self.core.identify(connection, stream);
                connection.credentials.remove(&stream);
            }
            self.await_request(id, stream, data.len(), bytes.min(bytes_max), deadline_ms);
        }
    }

    fn read_body(&mut self, id: ConnId, stream: StreamId, data: &[u8], now_ms: u64) {
        let bytes_max = self.core.message_bytes_max() * limits::JSON_BYTES_PER_BYTE;
        let Some(connection) = self.connections.touch(id) else { return };
        let Some(call) = connection.gateway.get_mut(&stream) else { return };
        if call.refused.is_some() || call.input_ended {
            return;
        }
        call.requests.push(data);
        if call.method.client_streams {
            self.gateway_messages(id, stream);
            if let Some(connection) = self.connections.get(id)
                && !connection.count_gateway(stream)
            {
                self.fail(id, stream, FULL);
            }
            return;
        }
        if call.message.is_none() {
            match call.requests.next_message() {
                Ok(message) => call.message = message,
                Err(text) => {
                    let error = long_errors::invalid_argument(
                        text,
                        &mut call.long_error,
                        connection.output.total(),
                    );
                    call.refuse(error);
                }
            }
        }
        if call.requests.buffered_bytes() > bytes_max {
            let text = format!(
                "grpc: received message larger than max ({} vs. {bytes_max})",
                call.requests.buffered_bytes()
            );
            call.refuse(RpcError::with(Code::ResourceExhausted, text));
        }
        if !connection.count_gateway(stream)
            && let Some(call) = connection.gateway.get_mut(&stream)
        {
            call.refuse(FULL);
            connection.count_gateway(stream);
        }
        // A WebSocket request only ends with its connection, so do not wait for its end.
        let ends = |call: &GatewayCall| {
            call.is_websocket && (call.message.is_some() || call.refused.is_some())
        };
        if connection.gateway.get(&stream).is_some_and(|call| ends(call)) {
            self.end_gateway(id, stream, now_ms);
        }
    }

    /// Converts the complete JSON messages of a client-streaming call to protobuf, and passes them to the gRPC request
    /// handling. After malformed JSON, the call accepts no more messages.
    fn gateway_messages(&mut self, id: ConnId, stream: StreamId) {
        let bytes_max = self.core.message_bytes_max() * limits::JSON_BYTES_PER_BYTE;
        while let Some(connection) = self.connections.get(id)
            && let Some(call) = connection.gateway.get_mut(&stream)
        {
            let is_large = call.requests.buffered_bytes() > bytes_max;
            match call.requests.next_message() {
                Ok(Some(message)) => {
                    self.core.scheduler.received += limits::CALL_COST / 2;
                    self.data(id, stream, framed(&message));
                }
                Ok(None) if is_large => return self.fail(id, stream, error::TOO_MANY_REQUESTS),
                Ok(None) => return,
                Err(_) => return self.end_gateway_stream(id, stream),
            }
        }
    }

    /// Handles the end of the HTTP request body. A refused request now gets its error response, a call with a single
    /// request message starts, and a client-streaming call is half-closed.
    pub(in crate::rpc) fn end_gateway(&mut self, id: ConnId, stream: StreamId, now_ms: u64) {
        let Some(connection) = self.connections.touch(id) else { return };
        let Some(call) = connection.gateway.get_mut(&stream) else { return };
        // This comes first, because the end of the body can complete the last message.
        call.requests.end();
        if let Some(error) = call.refused.take() {
            self.core.scheduler.received += error.message.len() as u64 * limits::JSON_BYTE_COST;
            return connection.gateway_respond(stream, Err(error));
        }
        if call.method.client_streams {
            if !call.input_ended {
                self.gateway_messages(id, stream);
            }
            return self.end_gateway_stream(id, stream);
        }
        let message = match call.message.take() {
            Some(message) => Ok(Some(message)),
            None => call.requests.next_message(),
        };
        let message = message.map_err(|it| {
            long_errors::invalid_argument(it, &mut call.long_error, connection.output.total())
        });
        // The message now moves to the gRPC decoder, and must not be counted twice.
        connection.count_gateway(stream);
        match message {
            Ok(message) => {
                let framed = framed(&message.unwrap_or_default());
                if self.begin_gateway_call(id, stream, now_ms) {
                    self.data(id, stream, framed);
                }
            }
            Err(error) => connection.gateway_respond(stream, Err(error)),
        }
    }

    /// Half-closes a client stream: no more request messages will follow.
    fn end_gateway_stream(&mut self, id: ConnId, stream: StreamId) {
        let Some(connection) = self.connections.touch(id) else { return };
        let Some(call) = connection.gateway.get_mut(&stream) else { return };
        // Malformed JSON and the end of the body can both lead here.
        if std::mem::replace(&mut call.input_ended, true) {
            return;
        }
        self.end_of_request(id, stream);
    }
}

impl GatewayCall {
    /// Refuses the request: frees its buffers, and stores the error to send once the HTTP request has ended.
    fn refuse(&mut self, error: RpcError) {
        self.requests = Requests::new(self.method);
        let method = if self.request.method == "HEAD" { "HEAD" } else { "" };
        self.request = Request::new(method, "", "", Vec::new());
        self.header_bytes = 0;
        self.message = None;
        self.refused = Some(error);
    }

    fn charged(&self, json: String) -> String {
        self.cost.set(self.cost.get() + json.len() as u64 * limits::JSON_BYTE_COST);
        json
    }

    /// Counts the request bytes that this call buffers. Returns both the previous count and the new one, so that the
    /// connection can adjust its total by the difference.
    pub fn count_kept(&mut self) -> Counted {
        let message_bytes = self.message.as_ref().map_or(self.requests.converted_bytes(), Vec::len);
        let now = self.header_bytes + self.requests.buffered_bytes() + message_bytes;
        Counted { before: std::mem::replace(&mut self.counted, now), now }
    }

    pub fn counted(&self) -> usize {
        self.counted
    }
}

/// The gateway's error for an invalid `grpc-timeout` header, if the request has one.
fn bad_timeout(request: &Request) -> Option<RpcError> {
    let timeout = request.field("grpc-timeout").filter(|it| grpc::parse_timeout(it).is_err())?;
    let timeout = String::from_utf8_lossy(grpc::quoted_part(timeout));
    Some(RpcError::with(Code::InvalidArgument, format!("invalid grpc-timeout: {timeout}")))
}

fn framed(message: &[u8]) -> Bytes {
    [&grpc::encode_prefix(message.len())[..], message].concat().into()
}

/// The prefix that marks an auth token in `Sec-WebSocket-Protocol`. Browsers cannot set `Authorization` on a WebSocket,
/// so they send `Bearer, <token>` in the protocol header instead.
const BEARER: &str = "Bearer";

impl Connection {
    /// Upgrades the connection to a WebSocket. Returns false if the request does not ask for an upgrade, or if the
    /// requested RPC does not stream its responses.
    fn upgrade(&mut self, request: &Request, route: &Route) -> bool {
        let Protocol::Http1(http1) = &mut self.protocol else { return false };
        let Route::Method(method) = route else { return false };
        let field = |name| request.field(name).map(|value| String::from_utf8_lossy(value));
        let wants = field("upgrade").is_some_and(|to| to.eq_ignore_ascii_case("websocket"));
        let Some(key) = field("sec-websocket-key").filter(|_| wants && method.server_streams)
        else {
            return false;
        };
        let protocol = field("sec-websocket-protocol");
        let has_token = protocol.is_some_and(|protocol| protocol.starts_with(BEARER));
        http1.upgrade(&key, has_token.then_some(BEARER));
        true
    }
}

/// Methods that send the responses of JSON gateway calls. Each `gateway_*` method is the JSON counterpart of a
/// [`Connection`] method that sends gRPC output.
impl Connection {
    pub fn is_gateway(&self, stream: StreamId) -> bool {
        // gRPC responses pass this check too, so skip the hash lookup if there is no gateway call.
        !self.gateway.is_empty() && self.gateway.contains_key(&stream)
    }

    pub fn gateway_finish_unary(&mut self, stream: StreamId, result: Result<Message, RpcError>) {
        let Some(call) = self.gateway.get(&stream) else { return };
        let result = result.and_then(|message| {
            let json = gateway::response(call.method, message.body()).map_err(|_| MALFORMED)?;
            Ok(call.charged(json))
        });
        match result {
            Err(error) if call.method.server_streams => {
                self.gateway_finish_stream(stream, Err(error));
            }
            result => self.gateway_respond(stream, result),
        }
    }

    fn gateway_respond(&mut self, stream: StreamId, result: Result<String, RpcError>) {
        let Some(call) = self.forget_gateway(stream) else { return };
        let metadata = self.gateway_metadata(&call.cors);
        let mut fields: Fields = vec![(JSON.0, JSON.1.into())];
        fields.extend(call.cors);
        let (status, body) = match result {
            Ok(body) => {
                fields.extend(metadata);
                (200, body)
            }
            Err(error) => {
                if error.code == Code::Unauthenticated {
                    fields.push(("WWW-Authenticate", error.message.clone()));
                }
                let code = error.code as u8;
                (gateway::http_status(code), gateway::failure(code, &error.message))
            }
        };
        let is_head = call.request.method == "HEAD";
        self.respond(stream, Response { status, fields, body: body.into_bytes(), is_head });
    }

    pub fn gateway_message(&mut self, stream: StreamId, message: &Message) {
        let Some(call) = self.gateway.get(&stream) else { return };
        match gateway::streamed(call.method, message.body()) {
            Ok(line) => {
                let line = call.charged(line);
                // The headers wait for the first message, so that an earlier error can still set the HTTP status.
                self.gateway_begin(stream, 200, true);
                self.send_chunk(stream, line.into_bytes());
            }
            Err(_) => self.gateway_finish_stream(stream, Err(MALFORMED)),
        }
    }

    /// Builds the `Grpc-Metadata-*` headers of a JSON gateway response, to match those that etcd sends.
    ///
    /// Over TLS, etcd sends more of them: they repeat the `Trailer` and CORS headers. The reason is that etcd's gateway
    /// then makes its gRPC calls through etcd's own HTTP server, which adds those headers.
    fn gateway_metadata(&self, cors: &Fields) -> Fields {
        let mut fields: Fields = vec![("Grpc-Metadata-Content-Type", "application/grpc".into())];
        if self.is_secure {
            for trailer in ["Grpc-Status", "Grpc-Message", "Grpc-Status-Details-Bin"] {
                fields.push(("Grpc-Metadata-Trailer", trailer.into()));
            }
            // Those internal calls have no `Origin`, so they only get CORS headers if all origins are allowed.
            if cors.iter().any(|field| *field == ("Access-Control-Allow-Origin", "*".into())) {
                fields
                    .extend(cors.iter().map(|(name, value)| (metadata_name(name), value.clone())));
            }
        }
        fields
    }

    /// Sends the HTTP response headers of a streaming JSON gateway call, unless they were already sent. As in etcd, the
    /// `Grpc-Metadata-*` headers are included only if a response message follows, or if the connection uses TLS.
    fn gateway_begin(&mut self, stream: StreamId, status: u16, has_body: bool) {
        let Some(call) = self.gateway.get(&stream) else { return };
        let has_message = status == 200 && has_body;
        let metadata = match has_message || self.is_secure {
            true => self.gateway_metadata(&call.cors),
            false => Fields::new(),
        };
        let Some(call) = self.gateway.get_mut(&stream) else { return };
        if std::mem::replace(&mut call.started, true) {
            return;
        }
        let mut fields = Fields::new();
        if has_body {
            fields.push((JSON.0, JSON.1.into()));
        }
        fields.extend(metadata);
        fields.append(&mut call.cors);
        self.begin_response(stream, status, &fields);
    }

    /// Sends a part of a response message.
    pub fn gateway_part(&mut self, stream: StreamId, bytes: &[u8]) -> Result<(), RpcError> {
        let Some(call) = self.gateway.get_mut(&stream) else { return Ok(()) };
        let json = call.parts.push(bytes).map_err(|_| MALFORMED)?;
        let (json, is_last) = (call.charged(json), !call.parts.is_within_message());
        if json.is_empty() {
            return Ok(());
        }
        if !call.started {
            self.gateway_begin(stream, 200, true);
        }
        match self.sender() {
            Sender::Http1(http1) => http1.part(json.as_bytes(), is_last),
            _ => self.send_chunk(stream, json.into_bytes()),
        }
        Ok(())
    }

    pub fn gateway_finish_stream(&mut self, stream: StreamId, result: Result<(), RpcError>) {
        let Some(call) = self.gateway.get(&stream) else { return };
        // A unary call ends here if its response was produced in parts, or if it failed.
        let is_unary = !call.method.server_streams;
        if is_unary && !call.started {
            return self.gateway_respond(stream, result.and(Err(MALFORMED)));
        }
        if call.parts.is_within_message() || (is_unary && result.is_err()) {
            return self.reset(stream, ErrorCode::INTERNAL_ERROR);
        }
        if let Err(error) = &result {
            let code = error.code as u8;
            let line = gateway::streamed_failure(code, &error.message);
            // The error's status takes effect only if no headers were sent yet.
            self.gateway_begin(stream, gateway::http_status(code), true);
            self.send_chunk(stream, line.into_bytes());
        }
        // A stream that ends without any message still needs its headers.
        self.gateway_begin(stream, 200, false);
        self.forget_gateway(stream);
        self.end_response(stream);
    }

    pub fn respond(&mut self, stream: StreamId, response: Response) {
        match self.sender() {
            Sender::Http1(http1) => http1.respond(&response),
            Sender::Http2(mut h2) => {
                let content_length = response.content_length();
                let Response { status, fields, body, is_head } = response;
                let block = header_block(status, &fields, content_length);
                let is_bare = is_head || body.is_empty();
                h2.send_headers(stream, &block, is_bare);
                if !is_bare {
                    h2.send_data(stream, body, true);
                }
            }
            Sender::None => {}
        }
    }

    fn begin_response(&mut self, stream: StreamId, status: u16, fields: &Fields) {
        match self.sender() {
            Sender::Http1(http1) => http1.begin(status, fields),
            Sender::Http2(mut h2) => {
                h2.send_headers(stream, &header_block(status, fields, None), false);
            }
            Sender::None => {}
        }
    }

    fn send_chunk(&mut self, stream: StreamId, bytes: Vec<u8>) {
        match self.sender() {
            Sender::Http1(http1) => http1.chunk(&bytes),
            Sender::Http2(mut h2) => h2.send_data(stream, bytes, false),
            Sender::None => {}
        }
    }

    fn end_response(&mut self, stream: StreamId) {
        match self.sender() {
            Sender::Http1(http1) => http1.end(),
            Sender::Http2(mut h2) => h2.send_data(stream, Vec::new(), true),
            Sender::None => {}
        }
    }
}
