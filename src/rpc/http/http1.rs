//! The HTTP/1.1 protocol: parses requests and their bodies, and writes responses.
//!
//! Requests are answered one at a time, in order. Their meaning is handled in [`super`] and [`super::gateway`].

use std::io::Write;

use bytes::{Buf, Bytes, BytesMut};

use super::websocket::{self, Frames, Item};
use super::{Fields, Request, Response};
use crate::gateway::mux;
use crate::h2::StreamId;
use crate::rpc::limits;

/// An event from the HTTP/1.1 request parser, such as a request's headers, a chunk of its body, or its end.
#[derive(Debug, PartialEq, Eq)]
pub enum Event {
    Head(StreamId, Request),
    /// The headers of a request that must be answered with a redirect. The request's path has been replaced by the
    /// redirect's target.
    Moved(StreamId, Request),
    Data(StreamId, Bytes),
    End(StreamId),
    /// The client has closed the WebSocket, and no longer waits for a response.
    Gone(StreamId),
}

/// The parser's state: what it expects next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reading {
    Head,
    /// This many bytes of the body remain.
    Body(u64),
    ChunkSize,
    /// This many bytes of the chunk remain.
    Chunk(u64),
    ChunkEnd,
    Trailers,
    /// The request is complete, but `Event::End` has not been returned yet.
    End,
}

pub struct Connection {
    input: BytesMut,
    /// The size of its allocation, which `input` does not show once its beginning is parsed.
    input_bytes: usize,
    /// Length of the prefix of `input` that is known not to contain the end of the headers.
    searched: usize,
    output: BytesMut,
    /// The bytes that were taken from the allocation of `output`.
    taken_bytes: usize,
    reading: Reading,
    /// The sequence number of the current request on this connection. HTTP/1.1 has no streams, so this number serves as
    /// the request's stream ID.
    stream: StreamId,
    /// The current request has not been answered yet.
    busy: bool,
    /// Close the connection after the current response.
    close: bool,
    /// The client uses HTTP/1.0, which has no chunked encoding.
    is_http10: bool,
    /// Whether the parsing of this connection's input is paused, to slow the client down.
    held: bool,
    /// Whether parsing has just been resumed after a pause. Input that was buffered during the pause may then still
    /// have to be parsed, even if no new bytes arrive.
    released: bool,
    /// The frame parser, if the connection was upgraded to a WebSocket.
    websocket: Option<Frames>,
    /// Whether a WebSocket message has been sent in part.
    is_within_message: bool,
    closed: bool,
}

impl Default for Connection {
    fn default() -> Connection {
        Connection {
            input: BytesMut::new(),
            input_bytes: 0,
            searched: 0,
            output: BytesMut::new(),
            taken_bytes: 0,
            reading: Reading::Head,
            stream: StreamId(0),
            busy: false,
            close: false,
            is_http10: false,
            held: false,
            released: false,
            websocket: None,
            is_within_message: false,
            closed: false,
        }
    }
}

/// WebSocket close codes (RFC 6455, 7.4.1).
const WEBSOCKET_NORMAL: u16 = 1000;
const WEBSOCKET_PROTOCOL_ERROR: u16 = 1002;

impl Connection {
    pub fn receive(&mut self, input: &[u8]) {
        self.input.extend_from_slice(input);
        self.input_bytes = self.input_bytes.max(self.input.capacity());
    }

    /// The memory of the input, parsed or not.
    pub fn state_bytes(&self) -> usize {
        self.input_bytes
    }

    pub(crate) fn unfinished_header_bytes(&self) -> usize {
        self.searched
    }

    pub fn output_len(&self) -> usize {
        self.output.len()
    }

    pub fn wants_input(&self) -> bool {
        let is_within_head = self.reading == Reading::Head && !self.busy;
        // One byte over the limit, so that oversized headers are read far enough to get their 431.
        let input_max = match is_within_head {
            true => limits::HTTP1_HEADER_MAX_BYTES + 1,
            false => limits::HTTP1_INPUT_MAX_BYTES,
        };
        self.output.len() < limits::HTTP1_OUTPUT_MAX_BYTES && self.input.len() < input_max
    }

    /// Whether there is buffered input that can be parsed now. Input stays buffered while an earlier request is
    /// unanswered, or while parsing is paused.
    pub fn has_more(&self) -> bool {
        let has_some = !self.input.is_empty() || self.reading == Reading::End;
        has_some && !self.closed && !self.held && (!self.busy || self.released)
    }

    /// Pauses parsing. The socket is no longer read once the input buffer is full.
    pub fn hold(&mut self) {
        self.held = true;
    }

    pub fn release(&mut self) {
        self.released |= std::mem::take(&mut self.held);
    }

    pub fn take_output(&mut self, max: usize, out: &mut Vec<u8>) {
        let taken = self.output.len().min(max);
        out.extend_from_slice(&self.output[..taken]);
        self.output.advance(taken);
        self.taken_bytes += taken;
        // The limits count only the unsent bytes, so the allocation must shrink with them.
        if self.taken_bytes > self.output.len() {
            (self.output, self.taken_bytes) = (BytesMut::from(&self.output[..]), 0);
        }
    }

    pub fn is_closed(&self) -> bool {
        self.closed
    }

    /// Parses the next event. A malformed request gets its error response here, and closes the connection.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.released = false;
        if self.input.is_empty() && self.input_bytes > limits::HTTP1_INPUT_MAX_BYTES {
            (self.input, self.input_bytes) = (BytesMut::new(), 0);
        }
        loop {
            if self.closed || self.held {
                return None;
            }
            if self.reading == Reading::Head
                && let Some(frames) = &mut self.websocket
            {
                let next = frames.next(&mut self.input);
                match next {
                    Ok(None) => return None,
                    Ok(Some(Item::Data(data))) => return Some(Event::Data(self.stream, data)),
                    Ok(Some(Item::EndOfMessage)) => {
                        // The JSON parser sees one byte stream, so separate the messages with a line break.
                        return Some(Event::Data(self.stream, Bytes::from_static(b"\n")));
                    }
                    Ok(Some(Item::Ping(payload))) => websocket::pong(&payload, &mut self.output),
                    Ok(Some(Item::Close)) => {
                        websocket::close(WEBSOCKET_NORMAL, &mut self.output);
                        self.closed = true;
                        return Some(Event::Gone(self.stream));
                    }
                    Err(_) => {
                        websocket::close(WEBSOCKET_PROTOCOL_ERROR, &mut self.output);
                        self.closed = true;
                        return Some(Event::Gone(self.stream));
                    }
                }
                continue;
            }
            match self.reading {
                // A pipelined request waits for the previous response, because responses must keep the order of the
                // requests.
                Reading::Head if self.busy || self.input.is_empty() => return None,
                Reading::Head => return self.next_head(),
                Reading::Body(left) | Reading::Chunk(left) => {
                    let there = self.input.len().min(usize::try_from(left).unwrap_or(usize::MAX));
                    if there == 0 {
                        return None;
                    }
                    let left = left - there as u64;
                    self.reading = match self.reading {
                        Reading::Body(_) if left == 0 => Reading::End,
                        Reading::Body(_) => Reading::Body(left),
                        _ if left == 0 => Reading::ChunkEnd,
                        _ => Reading::Chunk(left),
                    };
                    let data = self.input.split_to(there).freeze();
                    return Some(Event::Data(self.stream, data));
                }
                Reading::ChunkSize => {
                    let line = self.next_line()?;
                    self.reading = match chunk_size(&line) {
                        Some(0) => Reading::Trailers,
                        Some(len) => Reading::Chunk(len),
                        None => return self.refuse(400, "400 Bad Request"),
                    };
                }
                Reading::ChunkEnd => {
                    let line = self.next_line()?;
                    if !line.is_empty() {
                        return self.refuse(400, "400 Bad Request");
                    }
                    self.reading = Reading::ChunkSize;
                }
                Reading::Trailers => {
                    if self.next_line()?.is_empty() {
                        self.reading = Reading::End;
                    }
                }
                Reading::End => {
                    self.reading = Reading::Head;
                    return Some(Event::End(self.stream));
                }
            }
        }
    }

    /// Takes the next framing line of a chunked body, such as a chunk size, without its CR LF. A bare CR or LF is
    /// rejected: servers that disagree about line ends are open to request smuggling.
    fn next_line(&mut self) -> Option<Bytes> {
        let Some(len) = self.input.iter().position(|c| *c == b'\n') else {
            if self.input.len() > limits::HTTP1_CHUNK_LINE_MAX_BYTES {
                self.refuse(400, "400 Bad Request");
            }
            return None;
        };
        let line = self.input.split_to(len + 1).freeze();
        match line.strip_suffix(b"\r\n") {
            Some(text) if !text.contains(&b'\r') => Some(line.slice(..text.len())),
            _ => {
                self.refuse(400, "400 Bad Request");
                None
            }
        }
    }

    /// Whether `input` contains the complete request headers. The search for their end continues where it last stopped,
    /// so headers that arrive slowly are not scanned again and again.
    fn has_head(&mut self) -> bool {
        // Empty lines before a request line are ignored (RFC 9112, 2.2).
        let breaks = self.input.iter().take_while(|c| matches!(c, b'\r' | b'\n')).count();
        self.input.advance(breaks);
        // Go back a little, because the end marker may be split between two reads.
        let from = self.searched.saturating_sub(3);
        let is_end = |rest: &[u8]| rest.starts_with(b"\n\r\n") || rest.starts_with(b"\n\n");
        let has_end = (from..self.input.len()).any(|at| is_end(&self.input[at..]));
        self.searched = if has_end { 0 } else { self.input.len() };
        has_end
    }

    fn next_head(&mut self) -> Option<Event> {
        let is_whole = self.has_head();
        if !is_whole && self.input.len() > limits::HTTP1_HEADER_MAX_BYTES {
            return self.refuse(431, "431 Request Header Fields Too Large");
        }
        // Parsing starts from the beginning each time, which would take quadratic time for long, slow headers.
        if !is_whole && self.input.len() > limits::HTTP1_HEADER_EARLY_BYTES {
            return None;
        }
        let mut headers = [httparse::EMPTY_HEADER; limits::HTTP1_HEADERS_MAX];
        let mut parsed = httparse::Request::new(&mut headers);
        let head_len = match parsed.parse(&self.input) {
            Ok(httparse::Status::Complete(len)) => len,
            Err(httparse::Error::TooManyHeaders) => {
                return self.refuse(431, "431 Request Header Fields Too Large");
            }
            Ok(httparse::Status::Partial) if !is_whole => return None,
            Ok(httparse::Status::Partial) | Err(_) => return self.refuse(400, "400 Bad Request"),
        };
        let all = |name: &'static str| {
            let named =
                parsed.headers.iter().filter(|header| header.name.eq_ignore_ascii_case(name));
            named.map(|header| String::from_utf8_lossy(trim(header.value)).into_owned())
        };
        let first = |name: &'static str| all(name).next();
        let connection = first("connection").unwrap_or_default().to_ascii_lowercase();
        let is_http10 = parsed.version != Some(1);
        let persistent = if is_http10 {
            connection.contains("keep-alive")
        } else {
            !connection.contains("close")
        };
        // As in Go, only a single `chunked` encoding is accepted.
        let encodings: Vec<String> = all("transfer-encoding").collect();
        let is_chunked = match &encodings[..] {
            [] => false,
            [one] if one.eq_ignore_ascii_case("chunked") => true,
            _ => return self.refuse(501, "Unsupported transfer encoding"),
        };
        // Reject the forms used for request smuggling: conflicting lengths, a length with chunked encoding, and chunked
        // encoding in HTTP/1.0. Go is laxer: it reads the second as chunked, and the body of the third as the next
        // request.
        let mut lengths = all("content-length");
        let length = lengths.next();
        let reading = match (is_chunked, &length) {
            (true, None) if !is_http10 => Some(Reading::ChunkSize),
            (true, _) => None,
            (false, None) => Some(Reading::End),
            (false, Some(length)) if lengths.all(|other| other == *length) => {
                // `parse` alone would accept a leading `+`.
                let digits = length.bytes().all(|c| c.is_ascii_digit());
                length.parse().ok().filter(|_| digits).map(|length| match length {
                    0 => Reading::End,
                    length => Reading::Body(length),
                })
            }
            (false, Some(_)) => None,
        };
        // An HTTP/1.0 client does not understand `100 Continue` (RFC 9110, 10.1.1).
        let expectation = first("expect").filter(|_| !is_http10);
        let fields = parsed
            .headers
            .iter()
            .map(|header| (header.name.to_ascii_lowercase(), Bytes::copy_from_slice(header.value)));
        let target = parsed.path.unwrap_or("/");
        let moved = mux::moved(target).filter(|_| parsed.method != Some("CONNECT"));
        let mut request = Request::new(
            parsed.method.unwrap_or_default(),
            target,
            &first("host").unwrap_or_default(),
            fields.collect(),
        );
        let path = mux::unescaped(&request.path);
        let (Some(reading), Some(path)) = (reading, path) else {
            return self.refuse(400, "400 Bad Request");
        };
        self.input.advance(head_len);
        self.reading = reading;
        self.stream = StreamId(self.stream.0.wrapping_add(1));
        self.busy = true;
        self.close = !persistent;
        self.is_http10 = is_http10;
        match expectation {
            Some(expected) if !expected.eq_ignore_ascii_case("100-continue") => {
                return self.refuse(417, "417 Expectation Failed");
            }
            // A client that has no body, or has already started to send it, is not waiting for this.
            Some(_) if reading != Reading::End && self.input.is_empty() => {
                self.output.extend_from_slice(b"HTTP/1.1 100 Continue\r\n\r\n");
            }
            _ => {}
        }
        let is_moved = moved.is_some();
        request.path = moved.unwrap_or(path);
        Some(match is_moved {
            true => Event::Moved(self.stream, request),
            false => Event::Head(self.stream, request),
        })
    }

    fn refuse(&mut self, status: u16, text: &str) -> Option<Event> {
        // After a malformed request, it is unknown where the next one begins.
        self.close = true;
        let mut response = Response::of("text/plain; charset=utf-8", text);
        response.status = status;
        self.respond(&response);
        None
    }

    /// Sends the WebSocket handshake response. All input after the request headers is parsed as frames.
    pub fn upgrade(&mut self, key: &str, protocol: Option<&str>) {
        let accept = websocket::accept(key);
        let mut head = format!(
            "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
             Sec-WebSocket-Accept: {accept}\r\n"
        );
        if let Some(protocol) = protocol {
            head.push_str(&format!("Sec-WebSocket-Protocol: {protocol}\r\n"));
        }
        head.push_str("\r\n");
        self.output.extend_from_slice(head.as_bytes());
        self.websocket = Some(Frames::default());
        self.reading = Reading::Head;
    }

    fn head(&mut self, status: u16, fields: &Fields, framing: &str) {
        let reason = reason(status);
        let reason =
            if reason.is_empty() { format!("status code {status}") } else { reason.into() };
        let out = &mut self.output;
        let mut line = |text: &str| out.extend_from_slice(text.as_bytes());
        line(&format!("HTTP/1.1 {status} {reason}\r\n"));
        for (name, value) in fields {
            line(name);
            line(": ");
            // A line break would inject another header.
            line(&value.replace(['\r', '\n'], " "));
            line("\r\n");
        }
        line(framing);
        if self.close {
            line("Connection: close\r\n");
        }
        line("\r\n");
    }

    /// Sends a complete response.
    pub fn respond(&mut self, response: &Response) {
        // The handshake has already sent status 101, so only the body can be delivered.
        if self.websocket.is_some() {
            self.chunk(&response.body);
            return self.end();
        }
        self.close_if_unread();
        let len = response.content_length();
        let framing = len.map_or_else(String::new, |len| format!("Content-Length: {len}\r\n"));
        self.head(response.status, &response.fields, &framing);
        if !response.is_head {
            self.output.extend_from_slice(&response.body);
        }
        self.finish();
    }

    /// Starts a response of unknown length.
    pub fn begin(&mut self, status: u16, fields: &Fields) {
        // The handshake has already sent the headers.
        if self.websocket.is_some() {
            return;
        }
        // Without chunked encoding, only closing the connection marks the end of the body.
        self.close |= self.is_http10;
        let framing = if self.is_http10 { "" } else { "Transfer-Encoding: chunked\r\n" };
        self.head(status, fields, framing);
    }

    pub fn chunk(&mut self, bytes: &[u8]) {
        self.part(bytes, true);
    }

    /// Like [`Connection::chunk`], but a WebSocket message continues up to its last part.
    pub(super) fn part(&mut self, bytes: &[u8], is_last: bool) {
        // An empty chunk would end the response.
        if bytes.is_empty() {
            return;
        }
        if self.websocket.is_some() {
            let line = bytes.strip_suffix(b"\n").unwrap_or(bytes);
            let is_first = !std::mem::replace(&mut self.is_within_message, !is_last);
            return websocket::text(line, (is_first, is_last), &mut self.output);
        }
        if self.is_http10 {
            return self.output.extend_from_slice(bytes);
        }
        // The buffer fits any length in hex, so writing cannot fail.
        let mut prefix = [0; 20];
        let mut rest = &mut prefix[..];
        let _ = write!(rest, "{:x}\r\n", bytes.len());
        let left = rest.len();
        self.output.extend_from_slice(&prefix[..prefix.len() - left]);
        self.output.extend_from_slice(bytes);
        self.output.extend_from_slice(b"\r\n");
    }

    pub fn end(&mut self) {
        if self.websocket.is_some() {
            websocket::close(WEBSOCKET_NORMAL, &mut self.output);
            self.closed = true;
            return;
        }
        if !self.is_http10 {
            self.output.extend_from_slice(b"0\r\n\r\n");
        }
        self.close_if_unread();
        self.finish();
    }

    /// Aborts the response by closing the connection, so that the client sees that it is incomplete.
    pub fn abort(&mut self) {
        self.closed = true;
    }

    /// Marks the connection to be closed after the current response, if the request has not been read to its end. The
    /// server never reads the rest of a request that it has already answered.
    fn close_if_unread(&mut self) {
        self.close |= self.reading != Reading::Head;
    }

    fn finish(&mut self) {
        self.busy = false;
        self.held = false;
        self.closed |= self.close;
    }
}

/// Trims optional white space: only spaces and tabs (RFC 9110, 5.6.3).
fn trim(mut text: &[u8]) -> &[u8] {
    while let [b' ' | b'\t', rest @ ..] = text {
        text = rest;
    }
    trim_end(text)
}

fn trim_end(mut text: &[u8]) -> &[u8] {
    while let [rest @ .., b' ' | b'\t'] = text {
        text = rest;
    }
    text
}

/// Parses a chunk-size line exactly as Go does: 1 to 16 hex digits, then an optional extension or white space.
fn chunk_size(line: &[u8]) -> Option<u64> {
    let digits = trim_end(line).split(|c| *c == b';').next()?;
    if !(1..=16).contains(&digits.len()) || !digits.iter().all(u8::is_ascii_hexdigit) {
        return None;
    }
    u64::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()
}

fn reason(status: u16) -> &'static str {
    match status {
        200 => "OK",
        307 => "Temporary Redirect",
        400 => "Bad Request",
        401 => "Unauthorized",
        403 => "Forbidden",
        404 => "Not Found",
        405 => "Method Not Allowed",
        409 => "Conflict",
        417 => "Expectation Failed",
        421 => "Misdirected Request",
        429 => "Too Many Requests",
        431 => "Request Header Fields Too Large",
        500 => "Internal Server Error",
        501 => "Not Implemented",
        503 => "Service Unavailable",
        504 => "Gateway Timeout",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(event: Option<Event>) -> Request {
        match event {
            Some(Event::Head(_, request)) => request,
            other => panic!("no head: {other:?}"),
        }
    }

    fn body(connection: &mut Connection) -> Vec<u8> {
        let mut body = Vec::new();
        loop {
            match connection.poll_event() {
                Some(Event::Data(_, data)) => body.extend_from_slice(&data),
                Some(Event::End(_)) => return body,
                other => panic!("no body: {other:?}"),
            }
        }
    }

    fn ok() -> Response {
        Response::of("text/plain", "x")
    }

    #[test]
    fn output_keeps_little_more_memory_than_its_unsent_bytes() {
        for step in [1_000, 32 << 10, 528 << 10] {
            let (mut connection, mut sent) = (Connection::default(), Vec::new());
            let response = Vec::from_iter((0..547_000).map(|it: u32| (it % 251) as u8));
            connection.output.extend_from_slice(&response);
            while connection.output_len() > 0 {
                connection.take_output(step, &mut sent);
                // This succeeds if the allocation has that much room.
                let spare = 2 * connection.output_len() + 1;
                assert!(!connection.output.try_reclaim(spare), "{step}: {}", sent.len());
            }
            assert!(sent == response);
        }
    }

    #[test]
    fn pipelined_request_waits_for_previous_response() {
        let mut connection = Connection::default();
        connection.receive(b"GET /health?exclude=NOSPACE HTTP/1.1\r\nHost: x\r\n");
        assert_eq!(connection.poll_event(), None);
        connection.receive(b"\r\nGET /version HTTP/1.0\r\n\r\n");
        let request = head(connection.poll_event());
        assert_eq!((request.path.as_str(), request.host.as_str()), ("/health", "x"));
        assert_eq!(body(&mut connection), b"");
        assert_eq!(connection.poll_event(), None, "the first is not answered yet");
        connection.respond(&ok());
        assert!(connection.has_more() && !connection.is_closed());
        assert_eq!(head(connection.poll_event()).path, "/version");
        body(&mut connection);
        connection.respond(&ok());
        assert!(connection.is_closed(), "HTTP/1.0 closes the connection by default");
    }

    #[test]
    fn long_headers_parse_however_the_input_is_split() {
        let head = format!("GET / HTTP/1.1\r\nCookie: {}\r\n\r\n", "c".repeat(900_000));
        for piece_len in [1, 4_000, 65_536, 1 << 20] {
            let mut connection = Connection::default();
            let mut found = None;
            for chunk in head.as_bytes().chunks(piece_len) {
                assert!(found.is_none() && connection.wants_input());
                connection.receive(chunk);
                found = connection.poll_event();
            }
            assert!(matches!(found, Some(Event::Head(..))), "{piece_len}");
        }
    }

    #[test]
    fn path_is_percent_decoded_and_double_slash_is_redirected() {
        let event = |target: &str| {
            let mut connection = Connection::default();
            connection.receive(format!("GET {target} HTTP/1.1\r\n\r\n").as_bytes());
            match connection.poll_event() {
                Some(Event::Head(_, request)) => ("head", request.path),
                Some(Event::Moved(_, request)) => ("moved", request.path),
                _ => ("refused", String::from_utf8_lossy(&connection.output[..12]).into_owned()),
            }
        };
        assert_eq!(event("/%68ealth?x=%68"), ("head", "/health".to_owned()));
        assert_eq!(event("//%68ealth?x=%68"), ("moved", "/%68ealth?x=%68".to_owned()));
        assert_eq!(event("/%"), ("refused", "HTTP/1.1 400".to_owned()));
    }

    #[test]
    fn request_body_parses_the_same_whole_or_byte_by_byte() {
        let requests: [(&[u8], &[u8]); 5] = [
            (b"POST / HTTP/1.1\r\nContent-Length: 5\r\n\r\nhello", b"hello"),
            (b"POST / HTTP/1.1\r\nContent-Length: 0\r\n\r\n", b""),
            (
                b"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n\
                  3;x=y\r\nhel\r\n2\r\nlo\r\n0\r\nA: b\r\n\r\n",
                b"hello",
            ),
            (b"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n", b""),
            (
                b"POST / HTTP/1.1\r\nTransfer-Encoding: \tChunked \r\n\r\n\
                  0000000000000001 \t\r\nA\r\n00;x\r\n\r\n",
                b"A",
            ),
        ];
        let mut whole = Connection::default();
        for (request, expected) in requests {
            whole.receive(request);
            head(whole.poll_event());
            assert_eq!(body(&mut whole), expected);
            whole.respond(&ok());
            let mut slow = Connection::default();
            let mut found = Vec::new();
            for byte in request {
                slow.receive(&[*byte]);
                while let Some(event) = slow.poll_event() {
                    if let Event::Data(_, data) = event {
                        found.extend_from_slice(&data);
                    }
                }
            }
            assert_eq!(found, expected);
            assert_eq!(slow.reading, Reading::Head);
        }
    }

    #[test]
    fn malformed_request_closes_the_connection() {
        let cases: &[(&[u8], &str)] = &[
            (b"\x16\x03\x01 nonsense\r\n\r\n", "400"),
            (b"POST / HTTP/1.1\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\n", "400"),
            (b"POST / HTTP/1.1\r\nContent-Length: +1\r\n\r\n", "400"),
            (b"POST / HTTP/1.1\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n", "400"),
            (b"POST / HTTP/1.1\r\nContent-Length: \xc2\xa01\r\n\r\n", "400"),
            (b"POST / HTTP/1.1\r\nTransfer-Encoding: gzip\r\n\r\n", "501"),
            (b"POST / HTTP/1.1\r\nTransfer-Encoding: gzip, chunked\r\n\r\n", "501"),
            (b"POST / HTTP/1.1\r\nTransfer-Encoding:\r\n\r\n", "501"),
            (
                b"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
                "501",
            ),
            (
                b"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\nTransfer-Encoding: identity\r\n\r\n0\r\n\r\n",
                "501",
            ),
            (b"POST / HTTP/1.1\r\nTransfer-Encoding: \xc2\xa0chunked\r\n\r\n0\r\n\r\n", "501"),
            (b"POST / HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\n\r\n", "400"),
            (
                b"POST / HTTP/1.0\r\nConnection: keep-alive\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
                "400",
            ),
            (b"POST / HTTP/1.1\r\nExpect: nothing\r\n\r\n", "417"),
        ];
        let chunks: &[&[u8]] = &[
            b"-1\r\n",
            b"+1\r\na\r\n",
            b"1\r\nab\r\n",
            b"+0\r\n\r\n",
            b"-0\r\n\r\n",
            b"\r\n\r\n",
            b" 0\r\n\r\n",
            b"0 ;x\r\n\r\n",
            b"0\x0c\r\n\r\n",
            b"0\xc2\xa0\r\n\r\n",
            b"00000000000000000\r\n\r\n",
            b"0;x\ry\r\n\r\n",
            // Lines of chunked framing must end in CR LF.
            b"1\na\r\n0\r\n\r\n",
            b"1\r\na\n0\r\n\r\n",
            b"0\n\r\n",
            b"0\r\n\n",
            b"0\r\nA: b\n\r\n",
        ];
        let chunked = b"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n";
        let chunks = chunks.iter().map(|body| ([chunked, *body].concat(), "400"));
        let cases = cases.iter().map(|(request, status)| (request.to_vec(), *status)).chain(chunks);
        for (request, status) in cases {
            let mut connection = Connection::default();
            connection.receive(&request);
            while connection.poll_event().is_some() {}
            let text = String::from_utf8_lossy(&connection.output).into_owned();
            let request = request.escape_ascii();
            assert!(text.starts_with(&format!("HTTP/1.1 {status} ")), "{request}: {text}");
            assert!(connection.is_closed());
        }
        let mut connection = Connection::default();
        connection.receive(b"GET / HTTP/1.1\r\nA: ");
        connection.receive(&vec![b'a'; limits::HTTP1_HEADER_MAX_BYTES]);
        assert_eq!(connection.poll_event(), None);
        assert!(connection.is_closed() && connection.output.starts_with(b"HTTP/1.1 431"));
    }

    #[test]
    fn expect_header_gets_100_continue() {
        let mut connection = Connection::default();
        connection.receive(b"POST / HTTP/1.1\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\n");
        head(connection.poll_event());
        assert_eq!(&connection.output[..], b"HTTP/1.1 100 Continue\r\n\r\n");
        connection.receive(b"x");
        assert_eq!(body(&mut connection), b"x");
    }

    #[test]
    fn response_of_unknown_length_is_chunked_except_in_http_1_0() {
        let answered = |request: &[u8]| {
            let mut connection = Connection::default();
            connection.receive(request);
            head(connection.poll_event());
            body(&mut connection);
            connection.begin(200, &Fields::new());
            connection.chunk(b"");
            connection.chunk(b"0123456789abcdef");
            connection.end();
            (String::from_utf8_lossy(&connection.output).into_owned(), connection.is_closed())
        };
        assert_eq!(
            answered(b"GET / HTTP/1.1\r\n\r\n"),
            (
                "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n\
                 10\r\n0123456789abcdef\r\n0\r\n\r\n"
                    .to_owned(),
                false
            )
        );
        assert_eq!(
            answered(b"GET / HTTP/1.0\r\n\r\n"),
            ("HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n0123456789abcdef".to_owned(), true)
        );
    }

    #[test]
    fn response_before_end_of_request_closes_the_connection() {
        let mut connection = Connection::default();
        connection.receive(b"POST / HTTP/1.1\r\nContent-Length: 5\r\n\r\nhel");
        head(connection.poll_event());
        connection.respond(&ok());
        assert!(connection.is_closed());
    }
}
