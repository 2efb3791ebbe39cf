//! Reads fields of known length from input that arrives in arbitrary chunks.

use bytes::{Bytes, BytesMut};

/// Reads fields of known length from input that arrives in arbitrary chunks. A field that lies within one chunk is
/// returned without copying; only a field that spans chunks is copied.
#[derive(Debug, Default)]
pub struct ChunkReader {
    /// The unread part of the current chunk.
    input: Bytes,
    /// The first bytes of a field that is split across input chunks, kept until the rest of the field arrives.
    buffered: BytesMut,
}

impl ChunkReader {
    /// Supplies the next chunk. The previous chunk must be fully consumed.
    pub fn feed(&mut self, chunk: Bytes) {
        assert!(self.input.is_empty(), "the previous chunk was not fully consumed");
        self.input = chunk;
    }

    /// Returns the next `count` bytes, or `None` until all of them have arrived.
    pub fn take(&mut self, count: usize) -> Option<Bytes> {
        if self.buffered.is_empty() && self.input.len() >= count {
            return Some(self.input.split_to(count));
        }
        let missing = count.saturating_sub(self.buffered.len()).min(self.input.len());
        self.buffered.extend_from_slice(&self.input.split_to(missing));
        // Give the whole buffer away: keeping its spare capacity here would keep the entire allocation alive.
        (self.buffered.len() == count).then(|| std::mem::take(&mut self.buffered).freeze())
    }

    pub fn buffered_bytes(&self) -> usize {
        self.buffered.len()
    }

    /// Reads a big-endian `u64`, as etcd sends it.
    pub fn take_u64(&mut self) -> Option<u64> {
        let bytes = self.take(8)?;
        Some(bytes.iter().fold(0, |value, byte| value << 8 | u64::from(*byte)))
    }
}
