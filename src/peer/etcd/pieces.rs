//! Finds fields of a known length in bytes that arrive in any pieces.

use bytes::{Bytes, BytesMut};

/// A field that lies whole in one piece is a slice of it; only one that does not is copied together.
#[derive(Debug, Default)]
pub struct Pieces {
    /// The piece that is being read.
    input: Bytes,
    /// The beginning of a field that goes on beyond the last piece.
    gathered: BytesMut,
}

impl Pieces {
    /// Hands in the next piece. All of the last one must have been taken.
    pub fn feed(&mut self, piece: Bytes) {
        assert!(self.input.is_empty(), "the last piece was not read to its end");
        self.input = piece;
    }

    /// The next `count` bytes, or none of them while they are not all there.
    pub fn take(&mut self, count: usize) -> Option<Bytes> {
        if self.gathered.is_empty() && self.input.len() >= count {
            return Some(self.input.split_to(count));
        }
        let missing = count.saturating_sub(self.gathered.len()).min(self.input.len());
        self.gathered.extend_from_slice(&self.input.split_to(missing));
        // The buffer goes with the field. Spare capacity that stayed here would keep all of it alive.
        (self.gathered.len() == count).then(|| std::mem::take(&mut self.gathered).freeze())
    }

    pub fn gathered_bytes(&self) -> usize {
        self.gathered.len()
    }

    /// An integer as etcd sends it.
    pub fn take_u64(&mut self) -> Option<u64> {
        let bytes = self.take(8)?;
        Some(bytes.iter().fold(0, |value, byte| value << 8 | u64::from(*byte)))
    }
}
