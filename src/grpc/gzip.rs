//! Decompresses a gzip message with limits on its time and memory.
//!
//! Each deflate block takes microseconds, even an empty one of ten bits, so their number is limited too. flate2 does not
//! report blocks.

use bytes::Bytes;
use flate2::Crc;
use flate2::bufread::GzDecoder;
use miniz_oxide::inflate::TINFLStatus;
use miniz_oxide::inflate::core::inflate_flags::{
    TINFL_FLAG_STOP_ON_BLOCK_BOUNDARY, TINFL_FLAG_USING_NON_WRAPPING_OUTPUT_BUF,
};
use miniz_oxide::inflate::core::{DecompressorOxide, decompress as inflate};

use super::status::{Code, Status};

/// A message may have this many blocks, and one more for each [`BLOCK_BYTES`] of output. zlib's blocks have 16 KiB or more.
const BLOCKS_MAX: usize = 256;
const BLOCK_BYTES: usize = 4 << 10;
/// A message ends with the size of its content, in this many bytes.
pub const SIZE_LEN: usize = 4;

/// Fails as soon as the output exceeds `max_bytes`, or the size at the end of the message.
#[cold]
pub fn decompress(message: &[u8], max_bytes: usize) -> Result<Bytes, Status> {
    let reader = GzDecoder::new(message);
    reader.header().ok_or_else(|| unreadable("invalid gzip header"))?;
    let (mut blocks, trailer) =
        reader.into_inner().split_last_chunk().ok_or_else(|| unreadable("unexpected EOF"))?;
    let [a, b, c, d, size @ ..]: [u8; 4 + SIZE_LEN] = *trailer;
    let (checksum, size) = (u32::from_le_bytes([a, b, c, d]), u32::from_le_bytes(size) as usize);
    let too_large = || {
        let text =
            format!("grpc: received message after decompression larger than max {max_bytes}");
        Status::new(Code::ResourceExhausted, text)
    };
    // The spare byte tells a full buffer from a truncated message.
    let (mut plain, mut len) = (vec![0; size.min(max_bytes) + 1], 0);
    let mut state = Box::<DecompressorOxide>::default();
    let flags = TINFL_FLAG_USING_NON_WRAPPING_OUTPUT_BUF | TINFL_FLAG_STOP_ON_BLOCK_BOUNDARY;
    for count in 1.. {
        let (status, read, written) = inflate(&mut state, blocks, &mut plain, len, flags);
        (blocks, len) = (&blocks[read..], len + written);
        match status {
            _ if len > max_bytes => return Err(too_large()),
            TINFLStatus::BlockBoundary if count < BLOCKS_MAX + len / BLOCK_BYTES => {}
            TINFLStatus::BlockBoundary => return Err(unreadable("too many deflate blocks")),
            TINFLStatus::Done | TINFLStatus::HasMoreOutput => break,
            _ => return Err(unreadable("corrupt deflate stream")),
        }
    }
    let mut crc = Crc::new();
    crc.update(&plain[..len]);
    if (len, crc.sum()) != (size, checksum) || !blocks.is_empty() {
        return Err(unreadable("not one gzip member with a matching checksum"));
    }
    plain.truncate(len);
    Ok(plain.into())
}

/// Only the text before the reason is grpc-go's.
fn unreadable(reason: &str) -> Status {
    Status::new(Code::Internal, format!("grpc: failed to read decompressed data: {reason}"))
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use flate2::{Compression, GzBuilder};

    use super::*;

    /// Flushes after each part.
    fn gzip<'a>(parts: impl IntoIterator<Item = &'a [u8]>, level: u32) -> Vec<u8> {
        let mut encoder =
            GzBuilder::new().filename("name").write(Vec::new(), Compression::new(level));
        for part in parts {
            encoder.write_all(part).and_then(|()| encoder.flush()).unwrap();
        }
        encoder.finish().unwrap()
    }

    fn text(bytes: usize) -> Vec<u8> {
        (0..).flat_map(|n: u64| (n * n).to_string().into_bytes()).take(bytes).collect()
    }

    #[test]
    fn output_of_every_level_is_accepted_up_to_the_limit() {
        for (bytes, level) in [0, 1, 2 << 20].into_iter().flat_map(|it| [(it, 0), (it, 1), (it, 9)])
        {
            let plain = text(bytes);
            let message = gzip(plain.chunks(16 << 10), level);
            assert!(decompress(&message, bytes).unwrap() == plain);
            if let Some(less) = bytes.checked_sub(1) {
                assert_eq!(decompress(&message, less).unwrap_err().code, Code::ResourceExhausted);
            }
        }
    }

    #[test]
    fn many_empty_blocks_are_refused() {
        // Five bytes are four empty blocks with fixed codes.
        let message = |blocks: usize| {
            let empty = [0x02, 0x08, 0x20, 0x80, 0x00].repeat(blocks / 4);
            [&[0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff], &empty[..], &[3, 0], &[0; 8]].concat()
        };
        assert_eq!(decompress(&message(252), 1 << 20), Ok(Bytes::new()));
        assert_eq!(decompress(&message(256), 1 << 20), Err(unreadable("too many deflate blocks")));
    }

    #[test]
    fn damaged_message_is_refused() {
        let (plain, code) = (text(300), |it: &[u8]| decompress(it, 1_000).map_err(|it| it.code));
        let message = gzip([&plain[..]], 6);
        for at in 0..message.len() {
            assert_eq!(code(&message[..at]), Err(Code::Internal), "{at} bytes");
            let mut changed = message.clone();
            changed[at] ^= 4;
            assert!(code(&changed).ok().is_none_or(|it| it == plain), "byte {at}");
        }
        assert_eq!(code(&message.repeat(2)), Err(Code::Internal));
    }

    #[test]
    fn size_at_the_end_limits_the_output() {
        let mut message = gzip([&vec![0; 5_000][..]], 6);
        *message.last_chunk_mut().unwrap() = 10_u32.to_le_bytes();
        assert_eq!(decompress(&message, 1_000).unwrap_err().code, Code::Internal);
    }
}
