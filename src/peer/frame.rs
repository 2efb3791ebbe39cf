//! The framing of ringd's peer protocol.
//!
//! ```text
//! stream     magic "ringd-p\n" (8 bytes), sent by the dialling side | frames
//!            the accepting side sends frames only
//! frame      length of the body u32 | kind u8 | 0 u8 x 3 |
//!            crc32c of the preceding 8 bytes u32 | crc32c of the body u32 | body
//! ```
//!
//! All integers are little-endian. The header has its own checksum, so the receiver never waits for a body whose length
//! is corrupt.

use bytes::Bytes;

use super::PeerError;
use super::limits::{FRAME_BYTES_MAX, HANDSHAKE_BYTES_MAX};

pub const MAGIC: [u8; 8] = *b"ringd-p\n";
pub const HEADER_BYTES: usize = 16;

/// A received frame whose checksums have been verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    pub kind: u8,
    pub body: Bytes,
}

/// Appends a frame of `kind` to `out`. `write` appends the body.
pub fn put(out: &mut Vec<u8>, kind: u8, write: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    // The header holds the body's length and checksum, so it is filled in afterwards.
    out.extend_from_slice(&[0; HEADER_BYTES]);
    write(out);
    let length = out.len() - start - HEADER_BYTES;
    assert!(length <= FRAME_BYTES_MAX, "a frame of {length} bytes");
    let body = crc_fast::crc32_iscsi(&out[start + HEADER_BYTES..]);
    let mut head = [0; HEADER_BYTES];
    head[..4].copy_from_slice(&(length as u32).to_le_bytes());
    head[4] = kind;
    let sum = crc32c::crc32c(&head[..8]);
    head[8..12].copy_from_slice(&sum.to_le_bytes());
    head[12..].copy_from_slice(&body.to_le_bytes());
    out[start..start + HEADER_BYTES].copy_from_slice(&head);
}

struct Header {
    length: usize,
    kind: u8,
    body_sum: u32,
}

impl Header {
    fn read(bytes: &[u8], length_max: usize) -> Result<Header, PeerError> {
        let word = |at: usize| {
            let mut word = [0; 4];
            word.copy_from_slice(&bytes[at..at + 4]);
            u32::from_le_bytes(word)
        };
        // The checksum comes first, so that corruption is not reported as one of the other errors.
        if crc32c::crc32c(&bytes[..8]) != word(8) {
            return Err(PeerError::Frame("the checksum of its head"));
        }
        if bytes[5..8] != [0; 3] {
            return Err(PeerError::Frame("its head has bits of another version"));
        }
        let length = word(0) as usize;
        if length > length_max {
            return Err(PeerError::Frame("it is too long"));
        }
        Ok(Header { length, kind: bytes[4], body_sum: word(12) })
    }
}

/// Decodes the frames of ringd's peer protocol from input that arrives in arbitrary chunks. A frame that lies within
/// one chunk is returned without copying; only a frame that spans chunks is copied.
#[derive(Debug)]
pub struct Frames {
    magic_due: bool,
    length_max: usize,
    /// The unread part of the current chunk.
    input: Bytes,
    /// The first bytes of a frame that is split across input chunks, kept until the rest arrives. The magic bytes at
    /// the start of a connection are buffered here too.
    buffered: Vec<u8>,
}

impl Frames {
    /// Creates a decoder for the bytes sent by the peer that opened the connection. That peer sends the protocol's
    /// magic bytes before its first frame.
    pub fn of_dialler() -> Frames {
        Frames {
            magic_due: true,
            // An unidentified peer must not be able to make this member buffer a large frame.
            length_max: HANDSHAKE_BYTES_MAX,
            input: Bytes::new(),
            buffered: Vec::new(),
        }
    }

    pub fn of_dialled() -> Frames {
        Frames { magic_due: false, ..Frames::of_dialler() }
    }

    /// Raises the frame size limit. Called once the peer is known to be a member.
    pub fn trust(&mut self) {
        self.length_max = FRAME_BYTES_MAX;
    }

    /// Bytes buffered for the incomplete frame.
    pub fn receiving_bytes(&self) -> usize {
        self.buffered.len()
    }

    /// Supplies received bytes. Call `next` afterwards until it returns `None`.
    pub fn feed(&mut self, chunk: Bytes) {
        assert!(self.input.is_empty(), "the previous chunk was not fully consumed");
        self.input = chunk;
    }

    /// The next frame, if all of it has arrived.
    pub fn next(&mut self) -> Result<Option<Frame>, PeerError> {
        if self.magic_due {
            let Some(magic) = self.take(MAGIC.len()) else {
                // Fail early if the bytes so far are not a prefix of the magic.
                let begun = MAGIC.starts_with(&self.buffered);
                return if begun { Ok(None) } else { Err(PeerError::NotRingd) };
            };
            if magic[..] != MAGIC {
                return Err(PeerError::NotRingd);
            }
            self.magic_due = false;
        }
        // The header stays unconsumed until the body is complete, so no parsing state is kept between calls.
        let Some(head) = self.peek_header()? else { return Ok(None) };
        let Some(mut body) = self.take(HEADER_BYTES + head.length) else { return Ok(None) };
        let body = body.split_off(HEADER_BYTES);
        if crc_fast::crc32_iscsi(&body) != head.body_sum {
            return Err(PeerError::Frame("the checksum of its body"));
        }
        Ok(Some(Frame { kind: head.kind, body }))
    }

    fn peek_header(&mut self) -> Result<Option<Header>, PeerError> {
        if self.buffered.is_empty() && self.input.len() >= HEADER_BYTES {
            return Header::read(&self.input, self.length_max).map(Some);
        }
        self.fill_buffer(HEADER_BYTES);
        if self.buffered.len() < HEADER_BYTES {
            return Ok(None);
        }
        Header::read(&self.buffered, self.length_max).map(Some)
    }

    /// Returns the next `count` bytes, or `None` until all of them have arrived.
    fn take(&mut self, count: usize) -> Option<Bytes> {
        if self.buffered.is_empty() && self.input.len() >= count {
            return Some(self.input.split_to(count));
        }
        self.fill_buffer(count);
        // Give the whole buffer away: keeping its spare capacity here would keep the entire allocation alive.
        (self.buffered.len() == count).then(|| std::mem::take(&mut self.buffered).into())
    }

    /// Moves input into the buffer until the buffer holds `count` bytes or the input is exhausted.
    fn fill_buffer(&mut self, count: usize) {
        let missing = count.saturating_sub(self.buffered.len()).min(self.input.len());
        // Entries keep their buffer for a long time, so allocate the exact size once half of the frame has arrived.
        if missing > 0 && count > HEADER_BYTES && (self.buffered.len() + missing) * 2 >= count {
            self.buffered.reserve_exact(count - self.buffered.len());
        }
        self.buffered.extend_from_slice(&self.input.split_to(missing));
    }
}
