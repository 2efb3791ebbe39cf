//! The body of a compressed batch: its records, cut into frames without regard to their boundaries.
//!
//! ```text
//! frame   original length u32 LE | stored length u32 LE | an lz4 block, or the original bytes if both lengths are equal
//! ```
//!
//! A frame covers many records, so that similar records compress against each other. It is compressed as soon as it is
//! full, so that little work is left when the disk is ready for the batch.

use lz4_flex::block;

use crate::limits::RECORD_BYTES_MAX;

/// Maximum original length of a frame, in bytes. Compressing that much takes about 100 microseconds.
const FRAME_BYTES_MAX: usize = 256 << 10;
const FRAME_HEADER_BYTES: usize = 8;
/// Maximum length in bytes that the body of a batch may expand to. No valid batch comes near it.
const BODY_BYTES_MAX: usize = 2 * RECORD_BYTES_MAX;

/// An upper bound of the bytes that the frames of `original_bytes` bytes take.
pub(crate) fn framed_bytes_max(original_bytes: usize) -> usize {
    original_bytes + original_bytes.div_ceil(FRAME_BYTES_MAX) * FRAME_HEADER_BYTES
}

/// Cuts a stream of bytes into compressed frames.
#[derive(Default)]
pub(crate) struct Compressor {
    /// The original bytes of the next frame.
    pending: Vec<u8>,
    /// A buffer for the lz4 block. It only grows, so that it is not zeroed for each frame.
    block: Vec<u8>,
}

impl Compressor {
    /// An upper bound of the bytes that [`Compressor::flush`] would pass on now.
    pub(crate) fn pending_bytes_max(&self) -> usize {
        framed_bytes_max(self.pending.len())
    }

    /// Adds bytes to the stream, and passes each frame that they complete to `out`, in parts.
    pub(crate) fn write(&mut self, mut bytes: &[u8], out: &mut dyn FnMut(&[u8])) {
        while !bytes.is_empty() {
            let (here, rest) =
                bytes.split_at(bytes.len().min(FRAME_BYTES_MAX - self.pending.len()));
            self.pending.extend_from_slice(here);
            if self.pending.len() == FRAME_BYTES_MAX {
                self.flush(out);
            }
            bytes = rest;
        }
    }

    /// Passes the pending bytes to `out` as a frame, if there are any.
    pub(crate) fn flush(&mut self, out: &mut dyn FnMut(&[u8])) {
        if self.pending.is_empty() {
            return;
        }
        let needed = block::get_maximum_output_size(self.pending.len());
        self.block.resize(self.block.len().max(needed), 0);
        let stored = match block::compress_into(&self.pending, &mut self.block) {
            Ok(len) if len < self.pending.len() => &self.block[..len],
            _ => &self.pending[..],
        };
        out([self.pending.len(), stored.len()]
            .map(|len| (len as u32).to_le_bytes())
            .as_flattened());
        out(stored);
        self.pending.clear();
    }
}

/// Restores the records from the frames of a batch. Returns `None` if a frame is malformed.
pub(crate) fn expand(mut frames: &[u8]) -> Option<Vec<u8>> {
    let mut body = Vec::new();
    while !frames.is_empty() {
        let (original_len, rest) = frames.split_first_chunk()?;
        let (stored_len, rest) = rest.split_first_chunk()?;
        let original_len = u32::from_le_bytes(*original_len) as usize;
        let (stored, rest) = rest.split_at_checked(u32::from_le_bytes(*stored_len) as usize)?;
        let start = body.len();
        if original_len > FRAME_BYTES_MAX || start + original_len > BODY_BYTES_MAX {
            return None;
        }
        if stored.len() == original_len {
            body.extend_from_slice(stored);
        } else {
            body.resize(start + original_len, 0);
            (block::decompress_into(stored, &mut body[start..]).ok()? == original_len)
                .then_some(())?;
        }
        frames = rest;
    }
    Some(body)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frames(bytes: &[u8]) -> Vec<u8> {
        let (mut compressor, mut frames) = (Compressor::default(), Vec::new());
        bytes
            .chunks(100_000)
            .for_each(|part| compressor.write(part, &mut |part| frames.extend(part)));
        let bound = frames.len() + compressor.pending_bytes_max();
        compressor.flush(&mut |part| frames.extend(part));
        assert!(frames.len() <= bound);
        frames
    }

    #[test]
    fn stream_of_several_frames_round_trips() {
        for len in [0, 1, FRAME_BYTES_MAX, 2 * FRAME_BYTES_MAX + 3] {
            let bytes: Vec<u8> = (0..len).map(|at| (at / 50) as u8).collect();
            let frames = frames(&bytes);
            assert!(frames.len() <= len / 4 + 20);
            assert_eq!(expand(&frames), Some(bytes));
        }
    }

    #[test]
    fn truncated_or_oversized_frame_is_rejected() {
        let frames = frames(&[7; 1_000]);
        assert!((1..frames.len()).all(|len| expand(&frames[..len]).is_none()));
        for len in [999, 1_001, FRAME_BYTES_MAX as u32 + 1, u32::MAX] {
            assert_eq!(expand(&[&len.to_le_bytes(), &frames[4..]].concat()), None);
        }
    }
}
