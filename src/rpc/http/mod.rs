//! Plain HTTP on the client and metrics ports: routing, and the [`Request`] and [`Response`] types that HTTP/1.1 and
//! HTTP/2 share.
//!
//! - [`http1`]: the HTTP/1.1 protocol.
//! - [`gateway`], [`websocket`]: gRPC calls with JSON bodies.
//! - [`host_check`]: the `Host` allowlist and CORS.
//! - [`health`], [`debug`]: the health and debug endpoints.

pub mod debug;
pub mod gateway;
mod health;
pub mod host_check;
pub mod http1;
mod long_errors;
mod websocket;

use std::borrow::Cow;

use bytes::Bytes;

use super::error::{self, RpcError};
use super::reads::Read;
use super::streaming::SliceStatus;
use super::transport::connection::{Call, ConnId, Connections, Plain, StreamKey};
use super::{Core, ListenerKind, limits};
use crate::h2::{RequestHeaders, StreamId, encode_block};
use crate::version;
use health::{LIVEZ, READYZ, needs_linearizable_read};
use host_check::HostCheck;

/// Headers with longer names are ignored. The server uses none, and HPACK can repeat a name of 4 KB with one byte.
const HEADER_NAME_BYTES_MAX: usize = 128;

/// An HTTP request without its body.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Request {
    pub method: String,
    pub path: String,
    /// Still percent-encoded. It is split only on demand, because a short query can have thousands of parameters.
    query: String,
    /// The headers, with names in lower case.
    pub fields: Vec<(String, Bytes)>,
    pub host: String,
}

impl Request {
    pub fn new(method: &str, target: &str, host: &str, fields: Vec<(String, Bytes)>) -> Request {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let (path, query) = (path.to_owned(), query.to_owned());
        Request { method: method.to_owned(), path, query, fields, host: host.to_owned() }
    }

    pub fn of_http2(head: &RequestHeaders) -> Request {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let fields = head.fields().filter(|(name, _)| name.len() <= HEADER_NAME_BYTES_MAX);
        let fields = fields.map(|(name, value)| (text(name), value.clone())).collect();
        Request::new(&text(&head.method), &text(&head.path), &text(&head.authority), fields)
    }

    /// The names and values of the query's parameters, in order.
    fn parameters(&self) -> impl Iterator<Item = (&str, &str)> {
        self.query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")))
    }

    fn values<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        let named = self.parameters().filter(move |(key, _)| *key == name);
        named.map(|(_, value)| value).filter(|value| !value.is_empty())
    }

    /// Bytes of memory that the method, path, host, query and headers take.
    pub fn header_bytes(&self) -> usize {
        let of_field = |field: &(String, Bytes)| size_of_val(field) + field.0.len() + field.1.len();
        let fields: usize = self.fields.iter().map(of_field).sum();
        self.method.len() + self.path.len() + self.host.len() + self.query.len() + fields
    }

    fn has(&self, name: &str) -> bool {
        self.parameters().any(|(key, _)| key == name)
    }

    /// The first header with this name, which must be in lower case.
    pub fn field(&self, name: &str) -> Option<&Bytes> {
        self.fields.iter().find(|(known, _)| known == name).map(|(_, value)| value)
    }
}

/// Response headers, with names capitalized as for HTTP/1.1. HTTP/2 sends them in lower case.
pub type Fields = Vec<(&'static str, Cow<'static, str>)>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Response {
    pub status: u16,
    pub fields: Fields,
    pub body: Vec<u8>,
    /// The request was a HEAD: `Content-Length` is sent, but the body is not.
    pub is_head: bool,
}

impl Response {
    /// The value for the response's `Content-Length` header. `None` if the length is unknown, because the request was a
    /// HEAD and no body was built for it.
    pub fn content_length(&self) -> Option<usize> {
        (!self.is_head || !self.body.is_empty()).then_some(self.body.len())
    }

    /// A plain-text response with `nosniff`, like Go's `http.Error`.
    pub fn text(status: u16, body: impl Into<String>) -> Response {
        let mut response = Response::of("text/plain; charset=utf-8", body);
        response.fields.push(("X-Content-Type-Options", "nosniff".into()));
        Response { status, ..response }
    }

    pub fn of(content_type: &'static str, body: impl Into<String>) -> Response {
        Response {
            status: 200,
            fields: vec![("Content-Type", content_type.into())],
            body: body.into().into_bytes(),
            is_head: false,
        }
    }

    /// The error response (status 400) to a JSON gateway request that comes with a client certificate. As in etcd, the
    /// gateway cannot use the certificate's common name as the user name, so it rejects the request.
    pub fn common_name_ignored() -> Response {
        Response::text(
            400,
            "CommonName of client sending a request against gateway will be ignored and not used as expected\n",
        )
    }

    pub(in crate::rpc) fn headers_too_large() -> Response {
        Response::text(431, "Request Header Fields Too Large\n")
    }

    /// The response to a request that is refused because memory is short. The body is the JSON gateway's error.
    pub(in crate::rpc) fn too_many_requests() -> Response {
        let body = crate::gateway::failure(gateway::FULL.code as u8, &gateway::FULL.message);
        Response { status: 429, ..Response::of("application/json", body) }
    }

    fn not_found() -> Response {
        Response::text(404, "404 page not found\n")
    }

    fn only_get() -> Response {
        let mut response = Response::text(405, "Method Not Allowed\n");
        response.fields.push(("Allow", "GET".into()));
        response
    }
}

/// Encodes the headers of an HTTP/2 response.
pub fn header_block(status: u16, fields: &Fields, len: Option<usize>) -> Vec<u8> {
    let status = status.to_string();
    let len = len.map(|len| len.to_string());
    let names: Vec<_> = fields.iter().map(|(name, _)| name.to_ascii_lowercase()).collect();
    let mut all: Vec<(&[u8], &[u8])> = vec![(b":status", status.as_bytes())];
    let fields = names.iter().zip(fields);
    all.extend(fields.map(|(name, (_, value))| (name.as_bytes(), value.as_bytes())));
    if let Some(len) = &len {
        all.push((b"content-length", len.as_bytes()));
    }
    encode_block(&all)
}

impl Core {
    /// Serves a request for an HTTP page, such as `/health` or `/metrics`, once the whole request has arrived. A health
    /// check may first wait for a linearizable read. An expensive page waits for the scheduler.
    pub(crate) fn serve_http(
        &mut self,
        connections: &mut Connections,
        id: ConnId,
        stream: StreamId,
        mut request: Request,
    ) {
        // The request may have to wait, so keep only `Origin`, which the CORS check needs for the response.
        request.fields.retain(|(name, _)| name == "origin");
        if request.header_bytes() > limits::PLAIN_HEADER_MAX_BYTES {
            if let Some(connection) = connections.touch(id) {
                connection.respond(stream, Response::headers_too_large());
            }
            return;
        }
        self.scheduler.received += limits::CALL_COST;
        if request.path == "/metrics" || request.path.starts_with("/debug/") {
            if let Some(connection) = connections.get(id) {
                connection.put(stream, Call::Plain(Plain::Page(Box::new(request))));
            }
            return self.receive_requests(connections, StreamKey::new(id, stream));
        }
        if !needs_linearizable_read(&request) {
            return self.respond_http(connections, id, stream, request, Ok(()));
        }
        let deadline_ms = self.now_ms + self.options.request_timeout_ms;
        let Some(connection) = connections.get(id) else { return };
        connection.put(stream, Call::Plain(Plain::Check(Box::new(request))));
        let key = StreamKey::new(id, stream);
        let asked = match self.node.raft().leader() {
            // A member that is still catching up cannot complete a linearizable read.
            _ if self.catch_up_status().is_some() => Err(error::NO_LEADER),
            Some(_) => self.reads.push(Read::Http(key, deadline_ms)),
            // As in etcd, a member without a leader fails at once instead of waiting for the timeout.
            None => Err(error::NO_LEADER),
        };
        if asked.is_err() {
            self.finish_check(connections, key, asked);
        }
    }

    /// Responds to a [`Plain::Check`] that has its read index. Only a flood of them waits for the scheduler.
    pub(crate) fn schedule_check(&mut self, connections: &mut Connections, key: StreamKey) {
        let Some((connection, stream)) = connections.stream(key) else { return };
        if connection.open_streams() <= limits::FEW_CALLS
            && self.scheduler.passed_checks < limits::FEW_CALLS
        {
            self.scheduler.passed_checks += 1;
            self.finish_check(connections, key, Ok(()));
        } else if connection.calls.contains_key(&stream) {
            self.scheduler.add_stream(connection, stream);
        }
    }

    /// Responds to a [`Plain::Check`] with the result of its read.
    pub(crate) fn finish_check(
        &mut self,
        connections: &mut Connections,
        key: StreamKey,
        read_result: Result<(), RpcError>,
    ) {
        let call = connections.stream(key).and_then(|(it, stream)| it.forget(stream));
        if let Some(Call::Plain(Plain::Check(request))) = call {
            self.respond_http(connections, key.connection, key.stream, *request, read_result);
        }
    }

    /// Responds to a [`Plain::Page`] or a queued [`Plain::Check`], unless its client has too much output to read.
    pub(crate) fn serve_page(
        &mut self,
        connections: &mut Connections,
        key: StreamKey,
    ) -> SliceStatus {
        let Some((connection, stream)) = connections.stream(key) else {
            return SliceStatus::Finished;
        };
        if connection.queued_total() >= limits::HTTP1_OUTPUT_MAX_BYTES {
            return SliceStatus::Waits;
        }
        connection.release(stream);
        let (request, cost) = match connection.forget(stream) {
            Some(Call::Plain(Plain::Page(request))) => (request, limits::PAGE_COST),
            Some(Call::Plain(Plain::Check(request))) => (request, limits::CALL_COST),
            _ => return SliceStatus::Finished,
        };
        self.scheduler.charge(cost);
        self.respond_http(connections, key.connection, stream, *request, Ok(()));
        SliceStatus::Finished
    }

    /// Builds and sends the response to a plain HTTP request, such as a health check. `read_result` is the result of
    /// the linearizable read that the request waited for, or `Ok` if it needed none.
    pub(crate) fn respond_http(
        &mut self,
        connections: &mut Connections,
        id: ConnId,
        stream: StreamId,
        request: Request,
        read_result: Result<(), RpcError>,
    ) {
        let Some(connection) = connections.touch(id) else { return };
        let is_clients = connection.kind != ListenerKind::Metrics;
        let mut response = match self.check_host(&request, connection) {
            HostCheck::Responded(response) => response,
            HostCheck::Passed(fields) => {
                let page = is_clients.then(|| self.debug_page(&request)).flatten();
                let mut response =
                    page.unwrap_or_else(|| self.route(&request, read_result, connections));
                response.fields.extend(fields);
                response
            }
        };
        response.is_head = request.method == "HEAD";
        if let Some(connection) = connections.get(id) {
            connection.respond(stream, response);
        }
    }

    fn route(
        &mut self,
        request: &Request,
        read_result: Result<(), RpcError>,
        connections: &Connections,
    ) -> Response {
        let (root, check) = match request.path.strip_prefix('/') {
            Some(path) => path.split_once('/').unwrap_or((path, "")),
            None => return Response::not_found(),
        };
        match (root, check) {
            ("metrics", "") => {
                let content_type = "text/plain; version=0.0.4; charset=utf-8; escaping=underscores";
                Response::of(content_type, self.render_metrics(connections))
            }
            ("health" | "version", "") | ("livez" | "readyz", _) if request.method != "GET" => {
                Response::only_get()
            }
            ("health", "") => self.health(request, read_result),
            ("version", "") => Response::of(
                "application/json",
                format!(
                    r#"{{"etcdserver":"{}","etcdcluster":"{}","storage":"{}"}}"#,
                    version::VERSION,
                    self.cluster_version(),
                    self.cluster_version()
                ),
            ),
            ("debug", "vars") => Response::of("application/json; charset=utf-8", self.debug_vars()),
            ("livez", check) => self.checks(request, LIVEZ, check, read_result),
            ("readyz", check) => self.checks(request, READYZ, check, read_result),
            _ => Response::not_found(),
        }
    }
}
