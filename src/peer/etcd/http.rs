//! The subset of HTTP/1.1 header and body parsing that etcd's peer protocol needs.

use bytes::{Bytes, BytesMut};

use super::limits::{CHUNK_LINE_BYTES_MAX, FIELDS_MAX, HEADER_BYTES_MAX};

/// The input is not valid HTTP/1.1, or exceeds a size limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Malformed;

/// The method, path and headers of an HTTP request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    pub method: String,
    pub path: String,
    pub fields: Headers,
}

/// The status and headers of an HTTP response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    pub status: u16,
    pub fields: Headers,
}

/// The headers of an HTTP request or response, as name-value pairs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Headers(Vec<(String, String)>);

impl Headers {
    fn of(fields: &[httparse::Header<'_>]) -> Headers {
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        Headers(fields.iter().map(|field| (field.name.to_owned(), text(field.value))).collect())
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        let found = self.0.iter().find(|(other, _)| other.eq_ignore_ascii_case(name));
        found.map(|(_, value)| value.trim())
    }

    /// Parses a header as a member or cluster ID, which etcd writes in hexadecimal.
    pub fn id(&self, name: &str) -> Option<u64> {
        u64::from_str_radix(self.get(name)?, 16).ok()
    }
}

/// Buffers HTTP headers, which may arrive in several chunks, until they are complete.
#[derive(Debug, Default)]
pub struct HeaderParser {
    buffered: BytesMut,
}

impl HeaderParser {
    /// Consumes the request line and headers of the next HTTP request from `input`, and leaves the body there. Returns
    /// `None` until the headers have arrived completely.
    pub fn request(&mut self, input: &mut Bytes) -> Result<Option<Request>, Malformed> {
        self.next(input, |bytes| {
            let mut fields = [httparse::EMPTY_HEADER; FIELDS_MAX];
            let mut head = httparse::Request::new(&mut fields);
            let parsed = head.parse(bytes).map_err(|_| Malformed)?;
            let httparse::Status::Complete(length) = parsed else { return Ok(None) };
            let (method, path) = (head.method.ok_or(Malformed)?, head.path.ok_or(Malformed)?);
            let fields = Headers::of(head.headers);
            Ok(Some((Request { method: method.to_owned(), path: path.to_owned(), fields }, length)))
        })
    }

    /// Consumes the status line and headers of the next HTTP response from `input`, and leaves the body there. Returns
    /// `None` until the headers have arrived completely.
    pub fn response(&mut self, input: &mut Bytes) -> Result<Option<Response>, Malformed> {
        self.next(input, |bytes| {
            let mut fields = [httparse::EMPTY_HEADER; FIELDS_MAX];
            let mut head = httparse::Response::new(&mut fields);
            let parsed = head.parse(bytes).map_err(|_| Malformed)?;
            let httparse::Status::Complete(length) = parsed else { return Ok(None) };
            let status = head.code.ok_or(Malformed)?;
            Ok(Some((Response { status, fields: Headers::of(head.headers) }, length)))
        })
    }

    fn next<T>(
        &mut self,
        input: &mut Bytes,
        parse: impl Fn(&[u8]) -> Result<Option<(T, usize)>, Malformed>,
    ) -> Result<Option<T>, Malformed> {
        let before = self.buffered.len();
        // httparse keeps no state between calls, so the headers are collected and parsed again from their start.
        let take = (HEADER_BYTES_MAX - before).min(input.len());
        self.buffered.extend_from_slice(&input[..take]);
        match parse(&self.buffered)? {
            Some((head, length)) => {
                // The headers were incomplete before, so they must end in this chunk.
                let of_input = length.checked_sub(before).ok_or(Malformed)?;
                *input = input.split_off(of_input);
                self.buffered.clear();
                Ok(Some(head))
            }
            None if self.buffered.len() == HEADER_BYTES_MAX => Err(Malformed),
            None => {
                input.clear();
                Ok(None)
            }
        }
    }
}

/// Reader for an HTTP body: tracks how the body is delimited and how much is left.
#[derive(Debug)]
pub enum Body {
    /// A body delimited by `Content-Length`. The value is the number of bytes still to be read.
    Length(u64),
    Chunks(Chunks),
    /// The body extends until the connection closes.
    UntilClose,
}

#[derive(Debug)]
pub struct Chunks {
    state: ChunkState,
    line: Vec<u8>,
}

#[derive(Debug, PartialEq, Eq)]
enum ChunkState {
    /// The decoder of a chunked HTTP body is reading the line that gives the next chunk's size.
    Length,
    Data(u64),
    /// The decoder of a chunked HTTP body is reading the line ending that follows a chunk's data.
    DataEnd,
    Trailer,
    End,
}

impl Body {
    /// Creates the reader for an HTTP body, as chosen by the `Transfer-Encoding` or `Content-Length` header. Without
    /// either header, a response body lasts until the connection closes, and a request has no body.
    pub fn of(fields: &Headers, is_response: bool) -> Result<Body, Malformed> {
        // `Transfer-Encoding` overrides `Content-Length` (RFC 9112, section 6.3).
        if let Some(coding) = fields.get("Transfer-Encoding") {
            let is_known = coding.eq_ignore_ascii_case("chunked");
            let chunks = Chunks { state: ChunkState::Length, line: Vec::new() };
            return if is_known { Ok(Body::Chunks(chunks)) } else { Err(Malformed) };
        }
        match fields.get("Content-Length") {
            Some(length) => length.parse().map(Body::Length).map_err(|_| Malformed),
            // Without either header, a response lasts until the connection closes, and a request has no body.
            None if is_response => Ok(Body::UntilClose),
            None => Ok(Body::Length(0)),
        }
    }

    pub fn is_over(&self) -> bool {
        match self {
            Body::Length(left) => *left == 0,
            Body::Chunks(chunks) => chunks.state == ChunkState::End,
            Body::UntilClose => false,
        }
    }

    /// Consumes bytes from `input` and returns the next part of the HTTP body's content. Returns `None` if more input
    /// is needed or the body has ended.
    pub fn next(&mut self, input: &mut Bytes) -> Result<Option<Bytes>, Malformed> {
        let some = |chunk: Bytes| (!chunk.is_empty()).then_some(chunk);
        match self {
            Body::Length(left) => Ok(some(take_up_to(input, left))),
            Body::UntilClose => Ok(some(std::mem::take(input))),
            Body::Chunks(chunks) => chunks.next(input),
        }
    }
}

fn take_up_to(input: &mut Bytes, left: &mut u64) -> Bytes {
    let count = usize::try_from(*left).unwrap_or(usize::MAX).min(input.len());
    *left -= count as u64;
    input.split_to(count)
}

impl Chunks {
    fn next(&mut self, input: &mut Bytes) -> Result<Option<Bytes>, Malformed> {
        while self.state != ChunkState::End && !input.is_empty() {
            if let ChunkState::Data(left) = &mut self.state {
                let chunk = take_up_to(input, left);
                if *left == 0 {
                    self.state = ChunkState::DataEnd;
                }
                return Ok(Some(chunk));
            }
            if !self.take_line(input)? {
                return Ok(None);
            }
            let line = std::mem::take(&mut self.line);
            self.state = match self.state {
                ChunkState::Length => match length_of(&line)? {
                    0 => ChunkState::Trailer,
                    length => ChunkState::Data(length),
                },
                ChunkState::DataEnd if line.is_empty() => ChunkState::Length,
                ChunkState::Trailer if line.is_empty() => ChunkState::End,
                ChunkState::Trailer => ChunkState::Trailer,
                _ => return Err(Malformed),
            };
        }
        Ok(None)
    }

    /// Moves bytes from `input` to `self.line`, up to the next line ending. Returns true once `self.line` holds a
    /// complete line; the line ending is stripped.
    fn take_line(&mut self, input: &mut Bytes) -> Result<bool, Malformed> {
        let end = input.iter().position(|byte| *byte == b'\n');
        let chunk = input.split_to(end.map_or(input.len(), |end| end + 1));
        if self.line.len() + chunk.len() > CHUNK_LINE_BYTES_MAX {
            return Err(Malformed);
        }
        self.line.extend_from_slice(&chunk);
        if end.is_none() {
            return Ok(false);
        }
        self.line.pop();
        self.line.pop_if(|last| *last == b'\r');
        Ok(true)
    }
}

/// Parses the size line of an HTTP chunk, ignoring chunk extensions.
fn length_of(line: &[u8]) -> Result<u64, Malformed> {
    let digits = line.split(|byte| *byte == b';').next().unwrap_or_default().trim_ascii();
    let digits = std::str::from_utf8(digits).map_err(|_| Malformed)?;
    // `from_str_radix` accepts a plus sign, but HTTP does not.
    if digits.starts_with('+') {
        return Err(Malformed);
    }
    u64::from_str_radix(digits, 16).map_err(|_| Malformed)
}
