//! The on-disk format of a batch, the unit that one write puts into a segment.
//!
//! ```text
//! header, at the start of the first sector, little endian
//!    0                                8       10     12             16
//!    +--------------------------------+-------+-------+--------------+
//!    | magic "ringdWAL"               |version| zero  |segment_blocks|
//!    +--------------------------------+-------+-------+--------------+
//!   16                               24                             32
//!    +--------------------------------+------------------------------+
//!    | segment                        | sequence                     |
//!    +--------------------------------+------------------------------+
//!   32                               40              44             48
//!    +--------------------------------+---------------+--------------+
//!    | durable                        | body_bytes    | record_count |
//!    +--------------------------------+---------------+--------------+
//!   48               52              56              60             64
//!    +----------------+---------------+---------------+--------------+
//!    | preamble_count | body_crc      | link          | header_crc   |
//!    +----------------+---------------+---------------+--------------+
//! ```
//!
//! - The first batch of a segment starts with the segment's preamble: `preamble_count` of its `record_count` records
//!   repeat state from earlier segments. In other batches `preamble_count` is 0.
//! - `durable` is the newest batch known to be durable when this one was handed out. With one write in flight, it is
//!   `sequence - 1`.
//! - `body_crc` is the CRC-32 of all on-disk bytes of the batch after this header: records, stamps and padding.
//!   `header_crc` is the CRC-32 of the 60 bytes before it. Together they cover every bit.
//! - `link` is the previous batch's `header_crc`, or 0 in the first batch of a log. The header covers the body and the
//!   link, so equal checksums imply equal histories.
//! - `version` is 1 for a body of plain records, and 2 for a compressed body (`compression.rs`). `body_bytes` is the
//!   stored length in both cases.
//! - `magic`, `version` and `header_crc` keep their offsets in every format version, so that another version is not
//!   mistaken for corruption.

use bytes::Bytes;

use crate::{
    compression,
    limits::{BLOCK_BYTES, SEQUENCE_MAX},
    record::{BodyLocation, RECORD_HEADER_BYTES, Records},
    sector::{SECTOR_BYTES, extent_bytes, has_stamp, read_data, stamp_of},
    segment::{BatchSeq, SegmentId},
};

pub(crate) const MAGIC: [u8; 8] = *b"ringdWAL";
pub(crate) const FORMAT_VERSION: u16 = 1;
/// The format version of a batch whose body is compressed.
const COMPRESSED_VERSION: u16 = 2;

const VERSION: usize = MAGIC.len();
const RESERVED: usize = VERSION + 2;
const SEGMENT_BLOCKS: usize = RESERVED + 2;
const SEGMENT: usize = SEGMENT_BLOCKS + 4;
const SEQUENCE: usize = SEGMENT + 8;
const DURABLE: usize = SEQUENCE + 8;
const BODY_BYTES: usize = DURABLE + 8;
const RECORD_COUNT: usize = BODY_BYTES + 4;
const PREAMBLE_COUNT: usize = RECORD_COUNT + 4;
const BODY_CRC: usize = PREAMBLE_COUNT + 4;
const LINK: usize = BODY_CRC + 4;
const HEADER_CRC: usize = LINK + 4;
pub(crate) const BATCH_HEADER_BYTES: usize = HEADER_CRC + 4;
const _: () = assert!(BATCH_HEADER_BYTES == 64);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchHeader {
    pub is_compressed: bool,
    pub segment_blocks: u32,
    pub segment: SegmentId,
    pub sequence: BatchSeq,
    pub durable: BatchSeq,
    pub body_bytes: u32,
    pub record_count: u32,
    pub preamble_count: u32,
    pub body_crc: u32,
    pub link: u32,
}

/// The result of parsing the first sector of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FirstSector {
    /// The sector is all zeros.
    Blank,
    /// The sector is corrupt: it is not all zeros, and holds no valid batch header of any format version.
    Rotten,
    OtherVersion,
    /// The sector holds a valid batch header. The `u32` is the header's checksum, which the next batch repeats in its
    /// `link` field to chain the two.
    Sound(BatchHeader, u32),
}

impl BatchHeader {
    /// Returns the encoded header and its checksum.
    pub(crate) fn encode(&self) -> ([u8; BATCH_HEADER_BYTES], u32) {
        let mut bytes = [0; BATCH_HEADER_BYTES];
        bytes[..VERSION].copy_from_slice(&MAGIC);
        let version = if self.is_compressed { COMPRESSED_VERSION } else { FORMAT_VERSION };
        bytes[VERSION..RESERVED].copy_from_slice(&version.to_le_bytes());
        bytes[SEGMENT_BLOCKS..SEGMENT].copy_from_slice(&self.segment_blocks.to_le_bytes());
        bytes[SEGMENT..SEQUENCE].copy_from_slice(&self.segment.0.to_le_bytes());
        bytes[SEQUENCE..DURABLE].copy_from_slice(&self.sequence.0.to_le_bytes());
        bytes[DURABLE..BODY_BYTES].copy_from_slice(&self.durable.0.to_le_bytes());
        bytes[BODY_BYTES..RECORD_COUNT].copy_from_slice(&self.body_bytes.to_le_bytes());
        bytes[RECORD_COUNT..PREAMBLE_COUNT].copy_from_slice(&self.record_count.to_le_bytes());
        bytes[PREAMBLE_COUNT..BODY_CRC].copy_from_slice(&self.preamble_count.to_le_bytes());
        bytes[BODY_CRC..LINK].copy_from_slice(&self.body_crc.to_le_bytes());
        bytes[LINK..HEADER_CRC].copy_from_slice(&self.link.to_le_bytes());
        let crc = crc32fast::hash(&bytes[..HEADER_CRC]);
        bytes[HEADER_CRC..].copy_from_slice(&crc.to_le_bytes());
        (bytes, crc)
    }

    /// Parses the batch header in the first sector of `bytes`.
    pub(crate) fn examine(bytes: &[u8]) -> FirstSector {
        let Some(sector) = bytes.first_chunk::<SECTOR_BYTES>() else { return FirstSector::Rotten };
        if crate::sector::is_blank(sector) {
            return FirstSector::Blank;
        }
        Self::decode(sector).unwrap_or(FirstSector::Rotten)
    }

    fn decode(sector: &[u8; SECTOR_BYTES]) -> Option<FirstSector> {
        let crc = u32::from_le_bytes(field(sector, HEADER_CRC)?);
        if sector[..VERSION] != MAGIC || crc != crc32fast::hash(&sector[..HEADER_CRC]) {
            return None;
        }
        // After the checksum, so that a flipped bit in the version is reported as corruption.
        let is_compressed = match u16::from_le_bytes(field(sector, VERSION)?) {
            FORMAT_VERSION => false,
            COMPRESSED_VERSION => true,
            _ => return Some(FirstSector::OtherVersion),
        };
        let header = BatchHeader {
            is_compressed,
            segment_blocks: u32::from_le_bytes(field(sector, SEGMENT_BLOCKS)?),
            segment: SegmentId(u64::from_le_bytes(field(sector, SEGMENT)?)),
            sequence: BatchSeq(u64::from_le_bytes(field(sector, SEQUENCE)?)),
            durable: BatchSeq(u64::from_le_bytes(field(sector, DURABLE)?)),
            body_bytes: u32::from_le_bytes(field(sector, BODY_BYTES)?),
            record_count: u32::from_le_bytes(field(sector, RECORD_COUNT)?),
            preamble_count: u32::from_le_bytes(field(sector, PREAMBLE_COUNT)?),
            body_crc: u32::from_le_bytes(field(sector, BODY_CRC)?),
            link: u32::from_le_bytes(field(sector, LINK)?),
        };
        // The header checksum does not cover the stamp, which is at the end of the sector.
        let sensible = field(sector, RESERVED)? == [0, 0]
            && (1..=SEQUENCE_MAX).contains(&header.sequence.0)
            && has_stamp(sector, &stamp_of(header.sequence))
            && header.durable < header.sequence
            && header.preamble_count <= header.record_count;
        sensible.then_some(FirstSector::Sound(header, crc))
    }

    /// The batch's size on disk, a multiple of the block size.
    pub(crate) fn extent_bytes(&self) -> usize {
        extent_bytes(BATCH_HEADER_BYTES + self.body_bytes as usize)
    }

    pub(crate) fn segment_bytes(&self) -> u64 {
        u64::from(self.segment_blocks) * BLOCK_BYTES as u64
    }

    /// Extracts the batch's body (its encoded records) from `extent`, the whole batch as it is on disk. Returns `None`
    /// if the checksum is wrong or the records are malformed.
    pub(crate) fn body(&self, extent: &[u8]) -> Option<Bytes> {
        if extent.len() != self.extent_bytes() || self.body_crc != body_crc(extent) {
            return None;
        }
        let stored = read_data(extent, BATCH_HEADER_BYTES, self.body_bytes as usize)?;
        let body =
            Bytes::from(if self.is_compressed { compression::expand(&stored)? } else { stored });
        // Check the records once here, so that iterating over them later needs no error handling.
        Records::new(&body, self.place(0)).are_whole(self.record_count).then_some(body)
    }

    /// Describes where the batch's records are in the log, given that the batch starts at byte `offset` of its segment
    /// file.
    pub(crate) fn place(&self, offset: u64) -> BodyLocation {
        BodyLocation {
            segment: self.segment,
            offset,
            logical: (!self.is_compressed).then_some(BATCH_HEADER_BYTES),
            sequence: self.sequence,
            preamble_count: self.preamble_count,
        }
    }
}

pub(crate) fn body_crc(extent: &[u8]) -> u32 {
    crc32fast::hash(extent.get(BATCH_HEADER_BYTES..).unwrap_or_default())
}

/// The encoded size in bytes of a record with `data_bytes` of data, including the record's header. On disk the record
/// may span more bytes, because every sector ends in an 8-byte trailer.
pub(crate) const fn record_bytes(data_bytes: usize) -> usize {
    RECORD_HEADER_BYTES + data_bytes
}

fn field<const N: usize>(sector: &[u8; SECTOR_BYTES], at: usize) -> Option<[u8; N]> {
    sector.get(at..)?.first_chunk().copied()
}
