//! Identifiers for segments, batches and positions, and the interface through which recovery reads segments.

use std::{fmt, io, ops::Deref};

/// Number of a segment. The first is 1, and there are no gaps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SegmentId(pub u64);

impl SegmentId {
    pub const FIRST: SegmentId = SegmentId(1);

    pub fn next(self) -> SegmentId {
        SegmentId(self.0 + 1)
    }

    /// The name that the caller must give this segment's file. Error messages use the same name.
    pub fn file_name(self) -> String {
        format!("{:016x}.log", self.0)
    }
}

impl fmt::Display for SegmentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}.log", self.0)
    }
}

/// The sequence number of a batch. A log's first batch is 1; 0 means no batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BatchSeq(pub u64);

impl BatchSeq {
    pub const NONE: BatchSeq = BatchSeq(0);

    pub fn next(self) -> BatchSeq {
        BatchSeq(self.0 + 1)
    }
}

/// A position in the log: a segment and a byte offset in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position {
    pub segment: SegmentId,
    pub offset: u64,
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at offset {}", self.segment, self.offset)
    }
}

/// Describes a segment file that holds at least one batch of records: its ID, its size and its largest log index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentInfo {
    pub segment: SegmentId,
    pub bytes: u64,
    /// The largest log index among the segment's records, not counting the copies that are repeated at the start of
    /// each segment. 0 if no record has an index.
    pub index_max: u64,
}

/// Gives recovery access to the segment files. Spare files kept for recycling are not segments.
///
/// The data must already be durable. After a process crash, the caller must sync the files and the directory first;
/// otherwise recovery could accept a batch that a later power loss removes.
pub trait SegmentSource {
    /// Lists the ID and size in bytes of each segment, in any order. Omits segments whose creation did not finish.
    fn list(&mut self) -> io::Result<Vec<(SegmentId, u64)>>;

    /// Reads a whole segment.
    fn read(&mut self, segment: SegmentId) -> io::Result<Content>;
}

/// The bytes of a segment, either in memory or memory-mapped. A mapped file must not change while this value exists.
pub type Content = Box<dyn Deref<Target = [u8]>>;
