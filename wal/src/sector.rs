//! The layout of a batch in 512-byte sectors, which a disk writes atomically.
//!
//! ```text
//! one sector
//!    0                                                            504      512
//!    +--------------------------------------------------------------+--------+
//!    | data                                                         | stamp  |
//!    +--------------------------------------------------------------+--------+
//!
//! stamp, little endian
//!    0                            6        8
//!    +----------------------------+--------+
//!    | sequence of the batch      | check  |
//!    +----------------------------+--------+
//! check = CRC-16/DNP of the preceding six bytes (polynomial 0x3D65, from 0, not reflected) ^ 0x5EC7
//! ```
//!
//! Every sector of a batch carries that batch's stamp, including the padding sectors of its last block. Before a batch
//! is written, its sectors are zero or *stale*: left over from a removed segment whose file was recycled. All batches
//! of a removed segment are older than the oldest remaining batch, so the stamp identifies a stale sector. A sector
//! that never reached the disk is therefore zero or stale, which distinguishes a torn batch from a corrupt one.
//!
//! The check bits keep corruption from looking like a torn write. Any two stamps differ in at least six bits, and every
//! stamp has at least four bits set, so a flipped bit cannot make a sector look stale or zero.
//!
//! A batch's data is the concatenated data of its sectors. A *logical* offset counts only that data. A *disk* offset,
//! from the start of the segment or the batch, also counts the stamps.

use crate::{
    limits::{BLOCK_BYTES, SEQUENCE_MAX},
    segment::BatchSeq,
};

pub(crate) const SECTOR_BYTES: usize = 512;
pub(crate) const STAMP_BYTES: usize = 8;
/// The number of data bytes in a 512-byte sector. The remaining 8 bytes are a trailer (the stamp) with the sequence
/// number of the batch that wrote the sector.
pub(crate) const SECTOR_DATA_BYTES: usize = SECTOR_BYTES - STAMP_BYTES;

/// A constant that is XORed into the 16-bit checksum in each sector's trailer (stamp), so that an all-zero trailer is
/// not valid.
const STAMP_MARK: u16 = 0x5EC7;
const STAMP_POLYNOMIAL: u16 = 0x3D65;

const _: () = assert!(BLOCK_BYTES.is_multiple_of(SECTOR_BYTES));
const _: () = assert!(SEQUENCE_MAX >> 48 == 0);

pub(crate) fn stamp_of(sequence: BatchSeq) -> [u8; STAMP_BYTES] {
    debug_assert!(sequence.0 <= SEQUENCE_MAX);
    (u64::from(check_of(sequence.0)) << 48 | sequence.0).to_le_bytes()
}

pub(crate) fn has_stamp(sector: &[u8], stamp: &[u8; STAMP_BYTES]) -> bool {
    sector.get(SECTOR_DATA_BYTES..) == Some(stamp)
}

/// The sequence number of the batch that wrote `sector`, read from the sector's 8-byte trailer (stamp). `None` if the
/// trailer's checksum is wrong.
pub(crate) fn stamped(sector: &[u8]) -> Option<BatchSeq> {
    let stamp = sector.get(SECTOR_DATA_BYTES..)?.first_chunk()?;
    let sequence = BatchSeq(u64::from_le_bytes(*stamp) & SEQUENCE_MAX);
    (stamp_of(sequence) == *stamp).then_some(sequence)
}

/// Whether a sector is left over from an earlier use of a recycled segment file. That is the case if the batch number
/// in its trailer is lower than `oldest`, the number of the log's oldest batch.
pub(crate) fn is_stale(sector: &[u8], oldest: BatchSeq) -> bool {
    stamped(sector).is_some_and(|sequence| sequence < oldest)
}

/// Whether none of the sectors was written as part of this segment: each is all zeros, or left over from an earlier use
/// of a recycled file.
pub(crate) fn is_unwritten(sectors: &[u8], oldest: BatchSeq) -> bool {
    trim_unwritten(sectors, oldest).is_empty()
}

/// Returns `sectors` without the unwritten sectors at its end: those that are all zeros, or left over from an earlier
/// use of a recycled file.
pub(crate) fn trim_unwritten(sectors: &[u8], oldest: BatchSeq) -> &[u8] {
    let last = sectors
        .chunks(SECTOR_BYTES)
        .rposition(|sector| !is_blank(sector) && !is_stale(sector, oldest));
    let end = last.map_or(0, |last| (last + 1) * SECTOR_BYTES);
    sectors.get(..end).unwrap_or(sectors)
}

fn check_of(sequence: u64) -> u16 {
    let [bytes @ .., _, _] = sequence.to_le_bytes();
    let step =
        |crc: u16, byte: u8| crc << 8 ^ CRC_OF_BYTE[usize::from(crc >> 8) ^ usize::from(byte)];
    bytes.into_iter().fold(0, step) ^ STAMP_MARK
}

const CRC_OF_BYTE: [u16; 256] = {
    let mut table = [0; 256];
    let mut byte = 0;
    while byte < table.len() {
        let mut crc = (byte as u16) << 8;
        let mut bit = 0;
        while bit < 8 {
            crc = crc << 1 ^ if crc & 0x8000 == 0 { 0 } else { STAMP_POLYNOMIAL };
            bit += 1;
        }
        table[byte] = crc;
        byte += 1;
    }
    table
};

pub(crate) fn is_blank(bytes: &[u8]) -> bool {
    const ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    bytes.chunks(BLOCK_BYTES).all(|chunk| chunk == &ZEROS[..chunk.len()])
}

/// Converts an offset in a batch's data to the offset on disk, which also counts the 8-byte trailer (stamp) of each
/// preceding sector.
pub(crate) fn disk_offset(logical: usize) -> usize {
    logical / SECTOR_DATA_BYTES * SECTOR_BYTES + logical % SECTOR_DATA_BYTES
}

/// The size in bytes on disk of a batch with `data_bytes` of data. It includes each sector's 8-byte trailer, and is
/// rounded up to whole 4096-byte blocks.
pub(crate) fn extent_bytes(data_bytes: usize) -> usize {
    (data_bytes.div_ceil(SECTOR_DATA_BYTES) * SECTOR_BYTES).next_multiple_of(BLOCK_BYTES)
}

/// Copies `len` data bytes out of `sectors`, skipping each sector's 8-byte trailer. `logical` is the start offset, not
/// counting trailers. Returns `None` if `sectors` is too short.
pub(crate) fn read_data(sectors: &[u8], mut logical: usize, len: usize) -> Option<Vec<u8>> {
    // `len` may come from the disk, so check it before allocating.
    if disk_offset(logical.checked_add(len)?) > sectors.len() {
        return None;
    }
    let mut out = Vec::with_capacity(len);
    while out.len() < len {
        let free = SECTOR_DATA_BYTES - logical % SECTOR_DATA_BYTES;
        let take = free.min(len - out.len());
        let from = disk_offset(logical);
        out.extend_from_slice(sectors.get(from..from + take)?);
        logical += take;
    }
    Some(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Calls `visit` with every 64-bit mask that has exactly `bits` bits set.
    fn flips(bits: u32, visit: &mut dyn FnMut(u64)) {
        fn more(pattern: u64, from: u32, bits: u32, visit: &mut dyn FnMut(u64)) {
            if bits == 0 {
                return visit(pattern);
            }
            (from..64).for_each(|bit| more(pattern | 1 << bit, bit + 1, bits - 1, visit));
        }
        more(0, 0, bits, visit);
    }

    fn sector(stamp: u64) -> [u8; SECTOR_BYTES] {
        let mut sector = [0; SECTOR_BYTES];
        sector[SECTOR_DATA_BYTES..].copy_from_slice(&stamp.to_le_bytes());
        sector
    }

    /// Flipping a few bits of a sector's trailer (stamp: batch number and CRC) must never give another valid trailer.
    /// Testing one trailer is enough, because a CRC is linear.
    #[test]
    fn a_few_bit_flips_never_produce_a_valid_sector_trailer() {
        for sequence in [1, 2, 0x1234_5678_9abc, SEQUENCE_MAX] {
            let stamp = u64::from_le_bytes(stamp_of(BatchSeq(sequence)));
            assert_eq!(stamped(&sector(stamp)), Some(BatchSeq(sequence)));
            let bits_max = if sequence == 1 { 4 } else { 2 };
            for bits in 1..=bits_max {
                flips(bits, &mut |pattern| {
                    assert_eq!(stamped(&sector(stamp ^ pattern)), None, "{pattern:x}");
                });
            }
        }
        for bits in 0..=3 {
            flips(bits, &mut |pattern| assert_eq!(stamped(&sector(pattern)), None, "{pattern:x}"));
        }
    }

    #[test]
    fn sector_is_stale_only_if_older_than_the_whole_log() {
        let of = |sequence| sector(u64::from_le_bytes(stamp_of(BatchSeq(sequence))));
        for (sequence, stale) in [(1, true), (6, true), (7, false), (8, false)] {
            assert_eq!(is_stale(&of(sequence), BatchSeq(7)), stale, "{sequence}");
        }
        assert!(!is_stale(&[0; SECTOR_BYTES], BatchSeq(7)));
        let sectors = [of(7), of(3), [0; SECTOR_BYTES], of(6)].concat();
        assert_eq!(trim_unwritten(&sectors, BatchSeq(7)), of(7));
        assert!(is_unwritten(&sectors[SECTOR_BYTES..], BatchSeq(7)));
        assert!(!is_unwritten(&sectors[SECTOR_BYTES..], BatchSeq(6)));
    }

    #[test]
    fn reading_batch_data_skips_the_trailer_of_each_sector() {
        let mut sectors = vec![0xEE; 4 * SECTOR_BYTES];
        for logical in 0..4 * SECTOR_DATA_BYTES {
            sectors[disk_offset(logical)] = (logical % 251) as u8;
        }
        for (from, len) in
            [(0, 0), (0, 504), (0, 505), (3, 501), (500, 1008), (64, 1952), (2016, 0)]
        {
            let expected: Vec<u8> =
                (from..from + len).map(|logical| (logical % 251) as u8).collect();
            assert_eq!(read_data(&sectors, from, len), Some(expected), "{from}, {len}");
        }
        assert_eq!(read_data(&sectors, 0, 2017), None);
        assert_eq!(read_data(&sectors, usize::MAX, 2), None);
    }

    #[test]
    fn batch_size_is_rounded_up_to_whole_blocks() {
        assert_eq!(extent_bytes(1), BLOCK_BYTES);
        assert_eq!(extent_bytes(8 * SECTOR_DATA_BYTES), BLOCK_BYTES);
        assert_eq!(extent_bytes(8 * SECTOR_DATA_BYTES + 1), 2 * BLOCK_BYTES);
    }
}
