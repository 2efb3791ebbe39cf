//! Reads fields of known length from input that arrives in arbitrary chunks.

use bytes::{Bytes, BytesMut};

/// A reader over input chunks. A field within one chunk is returned as a slice; only a field that spans chunks is
/// copied.
#[derive(Debug, Default)]
pub struct Pieces {
    /// The unread part of the current chunk.
    input: Bytes,
    /// The start of a field that continues in the next chunk.
    gathered: BytesMut,
}

impl Pieces {
    /// Supplies the next chunk. The previous chunk must be fully consumed.
    pub fn feed(&mut self, piece: Bytes) {
        assert!(self.input.is_empty(), "the last piece was not read to its end");
        self.input = piece;
    }

    /// Returns the next `count` bytes, or `None` until all of them have arrived.
    pub fn take(&mut self, count: usize) -> Option<Bytes> {
        if self.gathered.is_empty() && self.input.len() >= count {
            return Some(self.input.split_to(count));
        }
        let missing = count.saturating_sub(self.gathered.len()).min(self.input.len());
        self.gathered.extend_from_slice(&self.input.split_to(missing));
        // Give the whole buffer away: keeping its spare capacity here would keep the entire allocation alive.
        (self.gathered.len() == count).then(|| std::mem::take(&mut self.gathered).freeze())
    }

    pub fn gathered_bytes(&self) -> usize {
        self.gathered.len()
    }

    /// Reads a big-endian `u64`, as etcd sends it.
    pub fn take_u64(&mut self) -> Option<u64> {
        let bytes = self.take(8)?;
        Some(bytes.iter().fold(0, |value, byte| value << 8 | u64::from(*byte)))
    }
}
