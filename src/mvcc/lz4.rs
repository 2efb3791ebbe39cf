//! Compresses a value with lz4, either alone or as a difference from a similar value (the base).
//!
//! ```text
//! block       length u16 LE | lz4 block
//! alone       one block for each 32 KiB of the value
//! difference  one block for each 16 KiB; its dictionary is the same range of the base, and 8 KiB on each side
//! ```
//!
//! With blocks, a comparison can decompress only the beginning of a value. And lz4 refers back at most 64 KiB: with the
//! whole base as one dictionary, a longer value could not reach its own position in the base.

use lz4_flex::block;

use super::scratch;

/// Bytes of the value that one block covers if the value is compressed alone.
const BLOCK_BYTES: usize = 32 << 10;
/// Bytes of the value that one block of a difference covers.
const DIFFERENCE_BLOCK_BYTES: usize = BLOCK_BYTES / 2;
/// How far, in bytes, content may have moved since the base and still be found there.
const SHIFT_BYTES_MAX: usize = 8 << 10;

/// Number of bytes that [`looks_random`] inspects.
const SAMPLES: usize = 128;
/// Minimum number of different byte values among the `SAMPLES` for data to count as random. Random data has 101 on
/// average, and text has far fewer.
const RANDOM_DISTINCT_MIN: u32 = 85;

/// Whether a value seems to be encrypted or compressed already, judging by a sample of its bytes. This costs far less
/// than trying to compress it.
pub fn looks_random(value: &[u8]) -> bool {
    let mut seen = [0_u64; 4];
    // An odd step does not keep hitting the same byte of fixed-size numbers.
    let step = (value.len() / SAMPLES).saturating_sub(1) | 1;
    for &byte in value.iter().step_by(step).take(SAMPLES) {
        seen[usize::from(byte / 64)] |= 1 << (byte % 64);
    }
    seen.iter().map(|bits| bits.count_ones()).sum::<u32>() >= RANDOM_DISTINCT_MIN
}

/// Compresses `value` as a difference from `base`, or alone if there is none. Returns `None` if the result is longer than
/// `bytes_max`.
pub fn compress(base: Option<&[u8]>, value: &[u8], bytes_max: usize) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    for (number, part) in value.chunks(block_bytes(base)).enumerate() {
        scratch::with(block::get_maximum_output_size(part.len()), |block| {
            let len = match base {
                Some(base) => block::compress_into_with_dict(part, block, dictionary(base, number)),
                None => block::compress_into(part, block),
            };
            let len = u16::try_from(len.ok()?).ok()?;
            out.reserve(size_of::<u16>() + usize::from(len));
            out.extend_from_slice(&len.to_le_bytes());
            out.extend_from_slice(&block[..len.into()]);
            Some(())
        })?;
        if out.len() > bytes_max {
            return None;
        }
    }
    Some(out)
}

/// The inverse of [`compress`]. `value` has the length of the whole value, or that of a beginning from
/// [`beginning_len`]. Returns `None` if the blocks do not fill it exactly.
pub fn decompress(base: Option<&[u8]>, mut blocks: &[u8], value: &mut [u8]) -> Option<()> {
    for (number, part) in value.chunks_mut(block_bytes(base)).enumerate() {
        let (len, rest) = blocks.split_first_chunk()?;
        let (compressed, rest) = rest.split_at_checked(u16::from_le_bytes(*len).into())?;
        let len = match base {
            Some(base) => {
                block::decompress_into_with_dict(compressed, part, dictionary(base, number))
            }
            None => block::decompress_into(compressed, part),
        };
        (len.ok()? == part.len()).then_some(())?;
        blocks = rest;
    }
    Some(())
}

/// The length of the shortest beginning of a value that can be decompressed, and that has at least `wanted` bytes.
pub fn beginning_len(wanted: usize, value_len: usize) -> usize {
    wanted.min(value_len).next_multiple_of(BLOCK_BYTES).min(value_len)
}

/// The length of the beginning of a base that the first `len` bytes of a difference need.
pub fn base_beginning_len(len: usize, base_len: usize) -> usize {
    beginning_len(len.next_multiple_of(DIFFERENCE_BLOCK_BYTES) + SHIFT_BYTES_MAX, base_len)
}

fn block_bytes(base: Option<&[u8]>) -> usize {
    if base.is_some() { DIFFERENCE_BLOCK_BYTES } else { BLOCK_BYTES }
}

/// The part of `base` that block `number` of a difference may refer to.
fn dictionary(base: &[u8], number: usize) -> &[u8] {
    let start = number * DIFFERENCE_BLOCK_BYTES;
    let end = (start + DIFFERENCE_BLOCK_BYTES + SHIFT_BYTES_MAX).min(base.len());
    &base[start.saturating_sub(SHIFT_BYTES_MAX).min(end)..end]
}
