//! Reads single batches from a log that is in use, for lagging followers and for integrity checks.

use bytes::Bytes;

use crate::{
    batch::{BatchHeader, FirstSector},
    record::{RecordRef, Records},
    sector::{SECTOR_BYTES, is_stale},
    segment::{BatchSeq, Position},
};

/// A batch whose checksums have been verified.
#[derive(Debug)]
pub struct Batch {
    header: BatchHeader,
    body: Bytes,
    offset: u64,
}

impl Batch {
    pub(crate) fn new(header: BatchHeader, body: Bytes, offset: u64) -> Batch {
        Batch { header, body, offset }
    }

    pub fn sequence(&self) -> BatchSeq {
        self.header.sequence
    }

    /// The position just after this batch, where the segment's next batch starts if there is one.
    pub fn end(&self) -> Position {
        let offset = self.offset + self.header.extent_bytes() as u64;
        Position { segment: self.header.segment, offset }
    }

    pub fn records(&self) -> impl Iterator<Item = RecordRef<'_>> {
        Records::new(&self.body, self.header.place(self.offset))
    }
}

/// The result of [`read_batch`].
#[derive(Debug)]
pub enum Step {
    Batch(Batch),
    /// The input is too short. Call again with this many bytes from the same position.
    NeedBytes(usize),
    /// No batch has been written here.
    End,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{at}: not a batch of this log, or a damaged one")]
pub struct Damaged {
    pub at: Position,
}

/// Reads one batch of a log that is in use. `bytes` is the segment's content from position `at` on. `oldest` is the
/// sequence number of the log's oldest batch; anything older is leftover data in a recycled file, and counts as
/// unwritten.
///
/// Only durable batches may be read. The caller must check that the batch's sequence number follows that of the
/// previous batch.
pub fn read_batch(at: Position, oldest: BatchSeq, bytes: &[u8]) -> Result<Step, Damaged> {
    let Some(first) = bytes.get(..SECTOR_BYTES) else { return Ok(Step::NeedBytes(SECTOR_BYTES)) };
    // Check this first: a recycled file holds valid headers of another segment, which would count as damage below.
    if is_stale(first, oldest) {
        return Ok(Step::End);
    }
    let header = match BatchHeader::examine(bytes) {
        FirstSector::Blank => return Ok(Step::End),
        FirstSector::Sound(header, _) if header.segment == at.segment => header,
        _ => return Err(Damaged { at }),
    };
    let extent_bytes = header.extent_bytes();
    let Some(extent) = bytes.get(..extent_bytes) else { return Ok(Step::NeedBytes(extent_bytes)) };
    let body = header.body(extent).ok_or(Damaged { at })?;
    Ok(Step::Batch(Batch::new(header, body, at.offset)))
}
