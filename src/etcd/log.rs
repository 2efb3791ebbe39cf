//! Reads and writes etcd's WAL files, `<number>-<index>.wal`. Each is a sequence of records.
//!
//! ```text
//! length u64 LE: 56 bits of it; the highest byte is 0, or 0x80 | bytes of padding
//! walpb.Record: kind, CRC-32C of the data of all records up to here, data
//! padding to a multiple of 8
//! ```
//!
//! etcd preallocates its files, so a length of 0 marks the end of a file's records. The first record of each file holds
//! the checksum of all earlier files. A torn write can only be the last one in the newest file, and is recognised by
//! its zeroed sectors.

use prost::Message;

use super::messages::Record;

pub const METADATA: i64 = 1;
pub const ENTRY: i64 = 2;
pub const STATE: i64 = 3;
pub const CRC: i64 = 4;
pub const SNAPSHOT: i64 = 5;

const LENGTH_BYTES: usize = 8;
const LENGTH_BITS: u32 = 56;
/// The size of a disk sector. A disk writes each sector completely or not at all, so torn writes are detected per
/// sector.
const SECTOR_BYTES: usize = 512;

/// Corruption found in an etcd WAL file: a description and the offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{what} at offset {offset}")]
pub struct Damage {
    pub offset: u64,
    pub what: &'static str,
}

/// Parses a WAL file name into its sequence number and first index. Returns `None` for other files.
pub fn parse_name(name: &str) -> Option<(u64, u64)> {
    let (number, index) = name.strip_suffix(".wal")?.split_once('-')?;
    let hex = |digits: &str| match digits.len() {
        16 => u64::from_str_radix(digits, 16).ok(),
        _ => None,
    };
    Some((hex(number)?, hex(index)?))
}

/// Reads the records of an etcd write-ahead log, file by file, and verifies their checksums.
#[derive(Debug, Default)]
pub struct Reader {
    /// The running CRC of all records read so far. `None` before the first record of the oldest file.
    crc: Option<u32>,
}

impl Reader {
    /// Reads one WAL file, and calls `visit` with the offset and the content of each record. Set `is_newest` for the
    /// last file of the log, which is the only one that may end in a torn write.
    pub fn file(
        &mut self,
        bytes: &[u8],
        is_newest: bool,
        visit: &mut dyn FnMut(u64, Record) -> Result<(), &'static str>,
    ) -> Result<(), Damage> {
        let mut at = 0;
        while let Some((record, end)) = self.next(bytes, at, is_newest)? {
            let offset = at as u64;
            if record.kind != CRC {
                visit(offset, record).map_err(|what| Damage { offset, what })?;
            }
            at = end;
        }
        Ok(())
    }

    /// Reads the record at offset `at`. Returns it with the offset of the next record, or `None` at the end of the
    /// file.
    fn next(
        &mut self,
        bytes: &[u8],
        at: usize,
        is_newest: bool,
    ) -> Result<Option<(Record, usize)>, Damage> {
        let damage = |what| Damage { offset: at as u64, what };
        let Some(frame) = Frame::at(bytes, at) else { return Ok(None) };
        let is_torn = is_newest && frame.is_torn(bytes);
        let record = frame.record(bytes);
        let Some(record) = record else {
            // Zeroed sectors may be real data, so they only count as a torn write if the record is also invalid.
            return if is_torn { Ok(None) } else { Err(damage("a record is not readable")) };
        };
        let data = record.data.as_deref().unwrap_or_default();
        if record.kind == CRC {
            // Older files may have been purged, so the checksum that begins the oldest file is taken on trust.
            if self.crc.is_some_and(|crc| crc != record.crc) {
                return Err(damage("a file does not follow the one before"));
            }
            self.crc = Some(record.crc);
            return Ok(Some((record, frame.end)));
        }
        let before = self.crc.ok_or_else(|| damage("the file does not begin with a checksum"))?;
        let crc = crc32c::crc32c_append(before, data);
        if crc != record.crc {
            return if is_torn { Ok(None) } else { Err(damage("a record has a wrong checksum")) };
        }
        self.crc = Some(crc);
        Ok(Some((record, frame.end)))
    }
}

/// Reads the record at an offset that a [`Reader`] has reported.
pub fn record_at(bytes: &[u8], offset: u64) -> Option<Record> {
    Frame::at(bytes, usize::try_from(offset).ok()?)?.record(bytes)
}

struct Frame {
    /// The file offset at which the encoded record starts, just after its length field.
    start: usize,
    length: usize,
    /// The file offset just after the record and its padding.
    end: usize,
}

impl Frame {
    fn at(bytes: &[u8], at: usize) -> Option<Frame> {
        let length = u64::from_le_bytes(*bytes.get(at..)?.first_chunk::<LENGTH_BYTES>()?);
        if length == 0 {
            return None;
        }
        let padding = if length >> 63 == 1 { (length >> LENGTH_BITS & 7) as usize } else { 0 };
        let length = (length & ((1 << LENGTH_BITS) - 1)) as usize;
        let start = at + LENGTH_BYTES;
        Some(Frame { start, length, end: start + length + padding })
    }

    fn record(&self, bytes: &[u8]) -> Option<Record> {
        // The padding must be there too. This also keeps the next offset within the file.
        bytes.get(..self.end)?;
        Record::decode(bytes.get(self.start..self.start + self.length)?).ok()
    }

    /// Whether any disk sector that this record spans is all zeros or missing from the file. This is the sign of a torn
    /// write.
    fn is_torn(&self, bytes: &[u8]) -> bool {
        let mut from = self.start;
        while from < self.end {
            let to = (from / SECTOR_BYTES + 1) * SECTOR_BYTES;
            match bytes.get(from..to.min(self.end)) {
                Some(sector) if sector.iter().any(|byte| *byte != 0) => from = to,
                _ => return true,
            }
        }
        false
    }
}

/// Writes a new write-ahead log in etcd's format, as a single file.
#[derive(Debug)]
pub struct Writer {
    crc: u32,
}

impl Writer {
    pub fn begin(out: &mut Vec<u8>) -> Writer {
        put(out, &Record { kind: CRC, crc: 0, data: None });
        Writer { crc: 0 }
    }

    pub fn record(&mut self, out: &mut Vec<u8>, kind: i64, message: &impl Message) {
        let data = message.encode_to_vec();
        self.crc = crc32c::crc32c_append(self.crc, &data);
        put(out, &Record { kind, crc: self.crc, data: Some(data) });
    }
}

fn put(out: &mut Vec<u8>, record: &Record) {
    let record = record.encode_to_vec();
    // With 8-byte alignment, a length field never spans two sectors, so it cannot be torn.
    let padding = record.len().next_multiple_of(8) - record.len();
    let mark = if padding == 0 { 0 } else { (0x80 | padding as u64) << LENGTH_BITS };
    out.extend_from_slice(&(record.len() as u64 | mark).to_le_bytes());
    out.extend_from_slice(&record);
    out.resize(out.len() + padding, 0);
}
