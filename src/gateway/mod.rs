//! The text handling of the JSON gateway: URL paths, and conversion between JSON and protobuf, matching grpc-gateway
//! and Go's `protojson` with etcd's options. `src/rpc/http/gateway.rs` then runs the request as an ordinary call.

mod compat;
mod decode;
mod encode;
pub mod mux;
mod parts;
mod paths;
mod scan;
#[cfg(test)]
mod tests;
mod token;

use crate::proto::schema::{MESSAGES, Method};

pub use compat::*;
use decode::Converter;
pub use encode::{Escape, Malformed, string};
pub(crate) use parts::Parts;
pub use paths::{Route, route};
use scan::Values;

/// Incrementally converts the JSON body of an HTTP request into protobuf request messages.
#[derive(Debug)]
pub struct Requests {
    method: &'static Method,
    values: Values,
    converter: Converter,
    /// Whether the single request message of the call has already been decoded, so that the rest of the HTTP body is
    /// ignored. Always false for a method that takes a stream of requests.
    is_done: bool,
    ended: bool,
}

impl Requests {
    pub fn new(method: &'static Method) -> Requests {
        let converter = Converter::new(method.request);
        Requests { method, values: Values::default(), converter, is_done: false, ended: false }
    }

    pub fn push(&mut self, body: &[u8]) {
        if !self.is_done {
            self.values.push(body);
        }
    }

    pub fn end(&mut self) {
        self.values.end();
        self.ended = true;
    }

    /// The number of body bytes buffered for an incomplete message.
    pub fn buffered_bytes(&self) -> usize {
        self.values.len()
    }

    /// The size of the part of that message that is converted already.
    pub(crate) fn converted_bytes(&self) -> usize {
        self.converter.bytes()
    }

    /// Returns the next request, encoded as protobuf. An empty body counts as one empty message, unless the method
    /// takes a stream of requests.
    pub fn next_message(&mut self) -> Result<Option<Vec<u8>>, String> {
        if self.is_done {
            return Ok(None);
        }
        let takes_one = !self.method.client_streams;
        let Some(value) = self.values.next_value()? else {
            self.converter.advance(self.values.beginning());
            let is_empty = takes_one && self.ended;
            self.is_done |= is_empty;
            return Ok(is_empty.then(Vec::new));
        };
        if takes_one {
            self.is_done = true;
            // Free whatever follows the message, so that it no longer counts in `buffered_bytes`.
            self.values = Values::default();
        }
        let converter = std::mem::replace(&mut self.converter, Converter::new(self.method.request));
        converter.finish(&value).map(Some)
    }
}

/// Converts the protobuf response of a unary call to its JSON body.
pub fn response(method: &Method, message: &[u8]) -> Result<String, Malformed> {
    let mut out = String::with_capacity(message.len() * 2);
    encode::message(method.response, message, Escape::Plain, &mut out)?;
    Ok(out)
}

/// Converts the data of a log entry to JSON. Its request has the form that the gateway accepts.
pub(crate) fn raft_request(entry: &[u8]) -> Result<String, Malformed> {
    let of = MESSAGES.iter().position(|it| it.name == "etcdserverpb.InternalRaftRequest");
    let mut out = String::with_capacity(entry.len() * 2);
    encode::message(of.ok_or(Malformed)?, entry, Escape::Plain, &mut out)?;
    Ok(out)
}

/// Returns the JSON body for a failed call.
pub fn failure(code: u8, message: &str) -> String {
    let mut out = String::new();
    status(code, message, Escape::Plain, &mut out);
    out
}

/// Converts one message of a streamed response to a line of JSON.
pub fn streamed(method: &Method, message: &[u8]) -> Result<String, Malformed> {
    let mut out = String::with_capacity(message.len() * 2);
    out.push_str("{\"result\":");
    encode::message(method.response, message, Escape::Html, &mut out)?;
    out.push_str("}\n");
    Ok(out)
}

/// Returns the final JSON line of a streamed response that failed.
pub fn streamed_failure(code: u8, message: &str) -> String {
    let mut out = String::from("{\"error\":");
    status(code, message, Escape::Html, &mut out);
    out.push_str("}\n");
    out
}

fn status(code: u8, message: &str, escape: Escape, out: &mut String) {
    out.push('{');
    // Zero values are omitted, as in every other message.
    if code != 0 {
        out.push_str("\"code\":");
        out.push_str(&code.to_string());
    }
    if !message.is_empty() {
        out.push_str(if code == 0 { "\"message\":" } else { ",\"message\":" });
        encode::string(message, escape, out);
    }
    out.push('}');
}

/// Maps a gRPC status code to its HTTP status.
pub fn http_status(code: u8) -> u16 {
    match code {
        0 => 200,
        // Not a standard status: grpc-gateway uses nginx's code for a request that the client has cancelled.
        1 => 499,
        3 | 9 | 11 => 400,
        4 => 504,
        5 => 404,
        6 | 10 => 409,
        7 => 403,
        8 => 429,
        12 => 501,
        14 => 503,
        16 => 401,
        _ => 500,
    }
}
