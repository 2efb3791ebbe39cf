//! gRPC's length-prefixed messages: a one-byte compressed flag, a four-byte length, then the message.
//!
//! ```text
//! +----------------+----------------------+---------------- - -
//! | compressed (1) | length, big end. (4) | message
//! +----------------+----------------------+---------------- - -
//! ```

use bytes::{Buf, Bytes, BytesMut};

use super::gzip;
use super::status::{Code, Status};

pub const PREFIX_LEN: usize = 5;

/// Encodes the five-byte gRPC prefix (compressed flag and length) of an uncompressed message.
///
/// `message_len` must fit in 32 bits. The size limit for responses is far below that.
#[inline]
pub fn encode_prefix(message_len: usize) -> [u8; PREFIX_LEN] {
    let [a, b, c, d] = (message_len as u32).to_be_bytes();
    [0, a, b, c, d]
}

/// Whether the data is exactly one uncompressed message with its prefix.
pub fn is_one_message(data: &[u8]) -> bool {
    data.split_first_chunk()
        .is_some_and(|(prefix, message)| *prefix == encode_prefix(message.len()))
}

/// Splits the DATA of one stream into gRPC messages.
///
/// A message that lies within one chunk of input is returned as a slice of that chunk. Otherwise it is assembled in a
/// buffer that grows with the bytes received, so a large length in the prefix alone allocates nothing.
#[derive(Debug)]
pub struct Decoder {
    max_message_bytes: usize,
    /// Input that has not been parsed yet.
    rest: Bytes,
    /// Capacity in bytes of the buffer that holds the unparsed input. It is 0 while that input is still a slice of the
    /// caller's buffer, which the decoder did not allocate.
    rest_capacity: usize,
    /// The bytes received so far of an incomplete prefix or message.
    partial: Vec<u8>,
    /// The prefix of the current message, or `None` until a complete prefix has arrived.
    message: Option<Prefix>,
    /// Whether gzip-compressed messages are accepted.
    accepts_gzip: bool,
    /// The decoder's memory use, in bytes, at the last call of `count_buffered`. The next call reports the change since
    /// then.
    counted: usize,
}

/// Lets a connection keep a running total of the memory that its streams' gRPC message decoders use.
/// [`Decoder::count_buffered`] returns this for one decoder: `now` is the bytes that the decoder uses now, and `before`
/// is the bytes that it used at the previous call. The connection adds `now - before` to its total.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Counted {
    pub before: usize,
    pub now: usize,
}

/// A parsed message prefix.
#[derive(Debug, Clone, Copy)]
struct Prefix {
    len: usize,
    is_compressed: bool,
}

impl Decoder {
    pub fn new(max_message_bytes: usize) -> Decoder {
        Decoder {
            max_message_bytes,
            rest: Bytes::new(),
            rest_capacity: 0,
            partial: Vec::new(),
            message: None,
            accepts_gzip: false,
            counted: 0,
        }
    }

    /// Creates a decoder for a stream with `grpc-encoding: gzip`, where each message may or may not be compressed. The
    /// size limit applies both before and after decompression.
    pub fn with_gzip(max_message_bytes: usize) -> Decoder {
        Decoder { accepts_gzip: true, ..Decoder::new(max_message_bytes) }
    }

    /// Gives the decoder the next chunk of a stream's DATA. Afterwards, either call [`Decoder::next_message`] until it
    /// returns `None`, or call [`Decoder::set_aside`] to postpone parsing.
    #[inline]
    pub fn push(&mut self, data: Bytes) {
        if self.rest.is_empty() {
            self.rest = data;
            self.rest_capacity = 0;
            return;
        }
        // This copies at most once: the joined buffer is not shared, so later pushes extend it in place.
        let rest = std::mem::take(&mut self.rest);
        let mut joined = rest.try_into_mut().unwrap_or_else(|shared| BytesMut::from(&shared[..]));
        joined.extend_from_slice(&data);
        self.rest_capacity = joined.capacity();
        self.rest = joined.freeze();
    }

    /// Copies the unparsed input into the decoder's own buffer, unless it is there already. Call this when parsing is
    /// postponed: otherwise the decoder would keep the caller's whole input buffer alive.
    pub fn set_aside(&mut self) {
        // A nonzero capacity means that `rest` already has its own allocation.
        if self.rest_capacity == 0 && !self.rest.is_empty() {
            self.rest = Bytes::copy_from_slice(&self.rest);
            self.rest_capacity = self.rest.len();
        }
    }

    /// Returns the next complete message, if any. On an error, the caller must end the stream with that status.
    #[inline]
    pub fn next_message(&mut self) -> Result<Option<Bytes>, Status> {
        if self.message.is_none() {
            let Some(prefix) = self.take_prefix() else { return Ok(None) };
            self.message = Some(self.check_prefix(prefix)?);
        }
        let Some(Prefix { len, is_compressed }) = self.message else { return Ok(None) };
        let message = if self.partial.is_empty() && self.rest.len() >= len {
            // Taking all of `rest` leaves no empty slice behind that would keep the input buffer alive.
            match self.rest.len() == len {
                true => std::mem::take(&mut self.rest),
                false => self.rest.split_to(len),
            }
        } else {
            self.fill_partial(len);
            if self.partial.len() < len {
                return Ok(None);
            }
            Bytes::from(std::mem::take(&mut self.partial))
        };
        self.message = None;
        if is_compressed {
            return gzip::decompress(&message, self.max_message_bytes).map(Some);
        }
        Ok(Some(message))
    }

    /// Whether the decoder has received the length prefix of a message but not yet the whole message. If the stream
    /// ends in this state, grpc-go's error text is "unexpected EOF" instead of "EOF".
    pub fn is_within_message(&self) -> bool {
        self.message.is_some()
    }

    /// Returns the length in bytes of the partly received gRPC message, as its length prefix declares it. `None` until
    /// a complete prefix has arrived.
    pub(crate) fn announced_bytes(&self) -> Option<usize> {
        self.message.map(|message| message.len)
    }

    /// Whether [`Decoder::next_message`] will decompress a message, which can take a thousand times its size.
    #[inline]
    pub(crate) fn has_compressed_message(&self) -> bool {
        self.accepts_gzip && self.compressed_message().is_some()
    }

    /// The size of the complete compressed message, and the most that it can grow to.
    pub(crate) fn compressed_sizes(&self) -> Option<(usize, usize)> {
        let mut message = self.compressed_message()?;
        let len = message.remaining();
        message.advance(len.checked_sub(gzip::SIZE_LEN)?);
        Some((len, self.max_message_bytes.min(message.get_u32_le() as usize)))
    }

    fn compressed_message(&self) -> Option<impl Buf> {
        let mut bytes = Buf::chain(&self.partial[..], &self.rest[..]);
        let Prefix { len, is_compressed } = self.message.or_else(|| {
            let is_compressed = bytes.try_get_u8().ok()? == 1;
            Some(Prefix { len: bytes.try_get_u32().ok()? as usize, is_compressed })
        })?;
        (is_compressed && bytes.remaining() >= len).then(|| bytes.take(len))
    }

    /// Whether the decoder holds no part of any message.
    pub fn is_between_messages(&self) -> bool {
        self.message.is_none() && self.partial.is_empty() && self.rest.is_empty()
    }

    /// The number of pushed bytes that no call of [`Decoder::next_message`] has seen.
    pub(crate) fn unread_bytes(&self) -> usize {
        self.rest.len()
    }

    /// Memory used for buffered input, in bytes.
    pub fn buffered_bytes(&self) -> usize {
        let rest = if self.rest.is_empty() { 0 } else { self.rest_capacity.max(self.rest.len()) };
        self.partial.capacity() + rest
    }

    /// Returns the decoder's memory use in bytes at the previous call of this method and now. The caller adds the
    /// difference to its total for all streams.
    #[inline]
    pub fn count_buffered(&mut self) -> Counted {
        let now = self.buffered_bytes();
        Counted { before: std::mem::replace(&mut self.counted, now), now }
    }

    pub fn counted(&self) -> usize {
        self.counted
    }

    fn take_prefix(&mut self) -> Option<[u8; PREFIX_LEN]> {
        if self.partial.is_empty()
            && let Some(&prefix) = self.rest.first_chunk::<PREFIX_LEN>()
        {
            self.rest.advance(PREFIX_LEN);
            if self.rest.is_empty() {
                // Even an empty slice would keep the input buffer alive.
                self.rest = Bytes::new();
            }
            return Some(prefix);
        }
        self.fill_partial(PREFIX_LEN);
        let prefix = *self.partial.first_chunk::<PREFIX_LEN>()?;
        self.partial.clear();
        Some(prefix)
    }

    fn check_prefix(&self, prefix: [u8; PREFIX_LEN]) -> Result<Prefix, Status> {
        let [format, a, b, c, d] = prefix;
        let message_len = u32::from_be_bytes([a, b, c, d]) as usize;
        // Check the prefix before the message is buffered, so that an oversized one costs no memory.
        if message_len > self.max_message_bytes {
            let max = self.max_message_bytes;
            return Err(Status::new(
                Code::ResourceExhausted,
                format!("grpc: received message larger than max ({message_len} vs. {max})"),
            ));
        }
        match format {
            0 => Ok(Prefix { len: message_len, is_compressed: false }),
            1 if self.accepts_gzip => Ok(Prefix { len: message_len, is_compressed: true }),
            1 => Err(Status::new(
                Code::Internal,
                "grpc: compressed flag set with identity or empty encoding",
            )),
            _ => Err(Status::new(
                Code::Internal,
                format!("grpc: received unexpected payload format {format}"),
            )),
        }
    }

    /// Moves available input into the reassembly buffer, until the buffer holds `len` bytes.
    fn fill_partial(&mut self, len: usize) {
        let missing = len.saturating_sub(self.partial.len());
        let part = missing.min(self.rest.len());
        if part == 0 {
            return;
        }
        // Reserve the full length only after half has arrived, so that a false length costs little memory.
        if (self.partial.len() + part) * 2 >= len {
            self.partial.reserve_exact(missing);
        }
        self.partial.extend_from_slice(&self.rest[..part]);
        if part == self.rest.len() {
            // Drop the slice instead of advancing it, to release the input buffer.
            self.rest = Bytes::new();
        } else {
            self.rest.advance(part);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gzip(plain: &[u8]) -> Vec<u8> {
        use std::io::Write;
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
        encoder.write_all(plain).unwrap();
        encoder.finish().unwrap()
    }

    #[test]
    fn gzip_message_round_trips_and_size_limit_applies_after_decompression() {
        let one = |plain: &[u8], max| {
            let packed = gzip(plain);
            let prefix = encode_prefix(packed.len());
            let mut decoder = Decoder::with_gzip(max);
            decoder.push([&[1], &prefix[1..], &packed].concat().into());
            decoder.next_message()
        };
        assert_eq!(one(b"hello", 1_000), Ok(Some(Bytes::from_static(b"hello"))));
        assert_eq!(one(&[0; 1_000], 1_000), Ok(Some(vec![0; 1_000].into())));
        let text = "grpc: received message after decompression larger than max 100000";
        let expected = Err(Status::new(Code::ResourceExhausted, text));
        assert_eq!(one(&vec![0; 50_000_000], 100_000), expected);

        let mut decoder = Decoder::with_gzip(1_000);
        decoder.push(Bytes::from_static(b"\0\0\0\0\x02hi\x01\0\0\0\x03abc"));
        assert_eq!(decoder.next_message(), Ok(Some(Bytes::from_static(b"hi"))));
        assert_eq!(decoder.next_message().map_err(|status| status.code), Err(Code::Internal));
    }

    #[test]
    fn buffered_chunks_are_joined_in_linear_time() {
        let mut decoder = Decoder::new(1 << 20);
        let wire = framed(&[&[7; 200_000]]);
        for octet in wire.iter() {
            decoder.push(Bytes::copy_from_slice(&[*octet]));
        }
        // Quadratic work would take minutes here.
        assert_eq!(decoder.next_message(), Ok(Some(vec![7; 200_000].into())));
    }

    fn framed(messages: &[&[u8]]) -> Vec<u8> {
        messages.iter().flat_map(|m| [&encode_prefix(m.len())[..], m].concat()).collect()
    }

    fn drain(decoder: &mut Decoder, found: &mut Vec<Bytes>) {
        while let Some(message) = decoder.next_message().unwrap() {
            found.push(message);
        }
    }

    #[test]
    fn messages_decode_for_any_chunk_boundaries() {
        let messages: [&[u8]; 5] = [b"", b"a", b"hello world", b"", &[7; 300]];
        let wire = framed(&messages);
        for first in 0..=wire.len() {
            for second in [first, first.midpoint(wire.len()), wire.len()] {
                let mut decoder = Decoder::new(1_000);
                let mut found = Vec::new();
                for part in [&wire[..first], &wire[first..second], &wire[second..]] {
                    decoder.push(Bytes::copy_from_slice(part));
                    drain(&mut decoder, &mut found);
                }
                assert_eq!(found, messages, "cut at {first} and {second}");
                assert!(decoder.is_between_messages());
            }
        }
    }

    #[test]
    fn messages_decode_when_fed_byte_by_byte() {
        let messages: [&[u8]; 3] = [b"abc", b"", b"defgh"];
        let mut decoder = Decoder::new(10);
        let mut found = Vec::new();
        for octet in framed(&messages) {
            decoder.push(Bytes::copy_from_slice(&[octet]));
            drain(&mut decoder, &mut found);
        }
        assert_eq!(found, messages);
    }

    #[test]
    fn messages_decode_when_all_chunks_are_pushed_before_the_first_read() {
        let wire = framed(&[b"abc", b"def"]);
        let mut decoder = Decoder::new(10);
        for part in wire.chunks(3) {
            decoder.push(Bytes::copy_from_slice(part));
        }
        let mut found = Vec::new();
        drain(&mut decoder, &mut found);
        assert_eq!(found, [&b"abc"[..], b"def"]);
    }

    #[test]
    fn message_within_one_chunk_is_not_copied() {
        let wire = Bytes::from(framed(&[b"hello", b"world"]));
        let mut decoder = Decoder::new(10);
        decoder.push(wire.clone());
        let hello = decoder.next_message().unwrap().unwrap();
        let world = decoder.next_message().unwrap().unwrap();
        assert_eq!(hello.as_ptr(), wire[5..].as_ptr());
        assert_eq!(world.as_ptr(), wire[15..].as_ptr());
    }

    #[test]
    fn invalid_message_prefix_gets_grpc_go_error_text() {
        let cases: [([u8; 5], Code, &str); 4] = [
            (
                [0, 0, 0, 4, 1],
                Code::ResourceExhausted,
                "grpc: received message larger than max (1025 vs. 1024)",
            ),
            (
                [0xff; 5],
                Code::ResourceExhausted,
                "grpc: received message larger than max (4294967295 vs. 1024)",
            ),
            (
                [1, 0, 0, 0, 1],
                Code::Internal,
                "grpc: compressed flag set with identity or empty encoding",
            ),
            ([2, 0, 0, 0, 1], Code::Internal, "grpc: received unexpected payload format 2"),
        ];
        for (prefix, code, message) in cases {
            let mut decoder = Decoder::new(1_024);
            decoder.push(Bytes::copy_from_slice(&prefix));
            assert_eq!(decoder.next_message(), Err(Status::new(code, message)));
        }
    }

    #[test]
    fn postponing_parsing_copies_the_data_and_releases_the_input_buffer() {
        let input = Bytes::from(vec![0; 1_000]);
        let mut decoder = Decoder::new(1_000);
        decoder.push(input.slice(..5));
        decoder.set_aside();
        assert!(input.is_unique());
        assert_eq!(decoder.count_buffered(), Counted { before: 0, now: 5 });
        for _ in 0..100 {
            decoder.push(input.slice(..5));
            decoder.set_aside();
        }
        assert!(input.is_unique());
        assert!(decoder.count_buffered().now >= 505);
        let mut found = Vec::new();
        drain(&mut decoder, &mut found);
        assert_eq!(found.len(), 101);
        assert_eq!(decoder.count_buffered().now, 0);
    }

    #[test]
    fn decoder_releases_the_input_buffer_after_parsing_a_length_prefix() {
        let input = Bytes::from(framed(&[b"hello"]));
        let mut decoder = Decoder::new(10);
        decoder.push(input.slice(..PREFIX_LEN));
        assert_eq!(decoder.next_message(), Ok(None));
        assert!(input.is_unique());
        decoder.push(input.slice(PREFIX_LEN..));
        assert_eq!(decoder.next_message(), Ok(Some(Bytes::from_static(b"hello"))));
    }

    #[test]
    fn large_length_prefix_does_not_preallocate() {
        let mut decoder = Decoder::new(1 << 30);
        decoder.push(Bytes::copy_from_slice(&[0, 0x20, 0, 0, 0, 1, 2, 3]));
        assert_eq!(decoder.next_message(), Ok(None));
        assert!(!decoder.is_between_messages());
        assert!(decoder.buffered_bytes() < 1_000);
    }
}
