//! Recovery: reads the log back at startup.
//!
//! It scans batch by batch and segment by segment, and at each position follows
//! [`RECOVERY_CASES`](crate::RECOVERY_CASES). It stops at the end of the log or at the first corruption.

use std::{io, rc::Rc};

use crate::{
    batch::{BatchHeader, FirstSector},
    cases::{After, Case, Decision, Head, Observation, Sectors, case_of},
    limits::BLOCK_BYTES,
    mutants::{self, Mutant},
    reader::Batch,
    record::RecordRef,
    sector::{
        SECTOR_BYTES, STAMP_BYTES, has_stamp, is_blank, is_stale, is_unwritten, stamp_of,
        trim_unwritten,
    },
    segment::{BatchSeq, Content, Position, SegmentId, SegmentInfo, SegmentSource},
};

/// The state of the log after recovery. The default describes an empty directory.
#[derive(Debug, Default)]
pub struct Recovered {
    /// The segments that hold batches, oldest first.
    pub segments: Vec<SegmentInfo>,
    /// The byte offset at which the next batch will be written, in the newest segment that holds batches.
    pub tail: u64,
    /// The segment files that were created in advance and hold no batch yet, each with its size in bytes.
    pub blank: Vec<(SegmentId, u64)>,
    /// The remains of an interrupted write. The writer zeroes them before it writes anything else.
    pub torn: Option<Torn>,
    /// The sequence number of the newest valid batch in the log.
    pub last: BatchSeq,
    /// The number of records read, not counting the copies that are repeated at the start of each segment.
    pub records: u64,
    pub(crate) link: u32,
}

/// The byte range that an interrupted write left in a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Torn {
    pub segment: SegmentId,
    pub offset: u64,
    /// The number of bytes that the interrupted write left behind, rounded up to whole 4096-byte blocks.
    pub bytes: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    #[error("cannot list the log's segments: {0}")]
    List(#[source] io::Error),
    #[error("{segment}: cannot read: {source}")]
    Read { segment: SegmentId, source: io::Error },
    #[error(
        "{segment}: damaged at offset {bytes}: the file ends there, which is not a multiple of 4096"
    )]
    Size { segment: SegmentId, bytes: u64 },
    #[error("{missing}: the segment is missing, but {found} is there")]
    Missing { missing: SegmentId, found: SegmentId },
    #[error("{segment}: damaged at offset {offset}: {}: {}", case.name, case.meaning)]
    Damaged { segment: SegmentId, offset: u64, case: &'static Case },
}

/// Reads all records of the log, oldest first, and passes each to `visit`. If this returns an error, the caller must
/// discard the records that `visit` has received.
pub fn recover(
    source: &mut dyn SegmentSource,
    visit: &mut dyn FnMut(RecordRef<'_>),
) -> Result<Recovered, RecoverError> {
    let mut scan = Scan::new(SegmentLoader::list(source)?);
    let mut index = 0;
    let mut ended = None;
    while ended.is_none() && index < scan.loader.segments.len() {
        ended = scan.segment(index, 0, visit)?;
        index += 1;
    }
    Ok(scan.finish(ended))
}

pub(crate) struct Scan<'a> {
    pub(crate) loader: SegmentLoader<'a>,
    /// The segments scanned so far, each with the offset at which its batches end.
    passed: Vec<(SegmentInfo, u64)>,
    pub(crate) batches: u64,
    /// The position at which the log ends, and the rule by which recovery decided that, such as a clean end or a torn
    /// write. `None` until the end is found.
    pub(crate) end: Option<(Position, &'static Case)>,
    last: BatchSeq,
    link: u32,
    /// Whether recovery can check that the next batch is the successor of the previous one. If so, the fields `last`
    /// and `link` hold the previous batch's sequence number and header checksum. It is true after a valid batch, and at
    /// the start of the log's very first segment.
    anchored: bool,
    /// The sequence number of the log's oldest batch, or 0 while it is unknown. Recovery uses it to recognise old data
    /// in recycled segment files: every sector ends with the number of the batch that wrote it, and a lower number
    /// means old data. Such data exists only once a segment has been removed.
    oldest: BatchSeq,
    records: u64,
}

/// The result of examining one position in the log: the state of its sectors, and the valid batch there, if any. The
/// `u32` is the checksum of the batch's header.
type Inspected = (Observation, Option<(Batch, u32)>);

impl<'a> Scan<'a> {
    pub(crate) fn new(loader: SegmentLoader<'a>) -> Scan<'a> {
        // The first batch of a log has a known sequence number and link. After a removal, the
        // oldest batch is taken on trust.
        let anchored = loader.segments.first().is_none_or(|&(first, _)| first == SegmentId::FIRST);
        Scan {
            loader,
            passed: Vec::new(),
            batches: 0,
            end: None,
            last: BatchSeq::NONE,
            link: 0,
            anchored,
            oldest: if anchored { BatchSeq::NONE.next() } else { BatchSeq::NONE },
            records: 0,
        }
    }

    pub(crate) fn oldest(&self) -> BatchSeq {
        self.oldest
    }

    /// Makes recovery accept the next valid batch whether or not it follows the previous one. Log verification calls
    /// this to continue after corruption or a missing segment.
    pub(crate) fn clear_anchor(&mut self) {
        self.anchored = false;
    }

    pub(crate) fn is_anchored(&self) -> bool {
        self.anchored
    }

    /// Scans one segment from `offset`, and passes its records to `visit`. Returns `None` if the log continues in the
    /// next segment, `Some(None)` if the log ends cleanly in this segment, and `Some(Some(torn))` if it ends with a
    /// torn write.
    pub(crate) fn segment(
        &mut self,
        index: usize,
        mut offset: usize,
        visit: &mut dyn FnMut(RecordRef<'_>),
    ) -> Result<Option<Option<Torn>>, RecoverError> {
        let bytes = self.loader.take(index)?;
        let segment = self.loader.segments[index].0;
        // Stale sectors can only be recognised once the oldest batch is known, so find it before scanning.
        if self.oldest == BatchSeq::NONE
            && let Some((_, header)) = next_header(&bytes, offset, segment)
        {
            self.oldest = header.sequence;
        }
        let mut info = SegmentInfo { segment, bytes: bytes.len() as u64, index_max: 0 };
        let ended = loop {
            let (sight, batch) = self.observe(index, &bytes, offset)?;
            let case = case_of(&sight);
            if matches!(case.decision, Decision::End | Decision::Cut) {
                self.end = Some((Position { segment, offset: offset as u64 }, case));
            }
            match (case.decision, batch) {
                (Decision::Accept, Some((batch, link))) => {
                    for record in batch.records() {
                        // Preamble records are copies, which must not keep the segment from being removed.
                        if !record.preamble {
                            info.index_max = info.index_max.max(record.index);
                            self.records += 1;
                        }
                        visit(record);
                    }
                    self.last = batch.sequence();
                    self.link = link;
                    self.anchored = true;
                    self.batches += 1;
                    offset = batch.end().offset as usize;
                }
                (Decision::NextSegment, _) => break None,
                (Decision::End, _) => break Some(None),
                (Decision::Cut, _) => break Some(Some(torn(segment, &bytes, offset, self.oldest))),
                _ if mutants::is_on(Mutant::EndAtFirstDamage) => {
                    break Some(Some(torn(segment, &bytes, offset, self.oldest)));
                }
                (Decision::Stop | Decision::Accept, _) => {
                    return Err(RecoverError::Damaged { segment, offset: offset as u64, case });
                }
            }
        };
        self.passed.push((info, offset as u64));
        Ok(ended)
    }

    fn observe(
        &mut self,
        index: usize,
        bytes: &[u8],
        offset: usize,
    ) -> Result<Inspected, RecoverError> {
        let rest = bytes.get(offset..).unwrap_or_default();
        let due = self.last.next();
        let oldest = match self.oldest {
            _ if mutants::is_on(Mutant::StaleIsWritten) => BatchSeq::NONE,
            _ if mutants::is_on(Mutant::AnyOlderIsStale) => due,
            oldest => oldest,
        };
        let first = if rest.is_empty() { FirstSector::Blank } else { BatchHeader::examine(rest) };
        let head = match &first {
            FirstSector::Blank => Head::Blank,
            // `rest` is not empty here, and segments and batches consist of whole blocks, so the slice is in bounds.
            _ if is_stale(&rest[..SECTOR_BYTES], oldest) => Head::Stale,
            FirstSector::Rotten => Head::Rotten,
            FirstSector::OtherVersion => Head::OtherVersion,
            FirstSector::Sound(header, _) => {
                let (segment, len) = self.loader.segments[index];
                if header.segment != segment
                    || header.segment_bytes() != len
                    || header.extent_bytes() > rest.len()
                {
                    Head::Misplaced
                } else if self.anchored && (header.sequence != due || header.link != self.link) {
                    Head::Stranger
                } else {
                    Head::Next
                }
            }
        };
        let mut sight = Observation {
            anchored: self.anchored,
            head,
            sectors: Sectors::Mixed,
            body_sound: false,
            after: After::Nothing,
        };
        match (head, first) {
            (Head::Next, FirstSector::Sound(header, link)) => {
                // A header whose extent exceeds `rest` was classified as `Misplaced` above.
                let (extent, behind) = rest.split_at(header.extent_bytes());
                sight.sectors = sectors_of(extent, &stamp_of(header.sequence), oldest);
                if let (Sectors::Whole, Some(body)) = (sight.sectors, header.body(extent)) {
                    sight.body_sound = true;
                    return Ok((sight, Some((Batch::new(header, body, offset as u64), link))));
                }
                // A write starts only when the previous one is durable, so any later data proves
                // that this batch is not torn.
                sight.after = match is_unwritten(behind, oldest) {
                    false => After::Same,
                    true if self.loader.later(index, oldest)?.is_some() => After::Later,
                    true => After::Nothing,
                };
            }
            (Head::Blank | Head::Stale | Head::Rotten, _) => {
                // Sectors reach the disk in any order, so a torn batch may lack only its header. Its length is then
                // unknown, and the whole rest of the segment is examined.
                let written = trim_unwritten(rest, oldest);
                sight.sectors = sectors_of(written, &stamp_of(due), oldest);
                sight.after = match self.loader.later(index, oldest)? {
                    None => After::Nothing,
                    Some(later) if later == index + 1 && self.is_continued_by(later)? => {
                        After::NextContinues
                    }
                    Some(_) => After::Later,
                };
            }
            _ => {}
        }
        Ok((sight, None))
    }

    /// Whether the segment at `index` starts with the expected next batch.
    fn is_continued_by(&mut self, index: usize) -> Result<bool, RecoverError> {
        let FirstSector::Sound(header, _) = BatchHeader::examine(&self.loader.get(index)?) else {
            return Ok(false);
        };
        Ok(self.anchored && header.sequence == self.last.next() && header.link == self.link)
    }

    pub(crate) fn finish(self, ended: Option<Option<Torn>>) -> Recovered {
        // A segment without a valid batch counts as blank, even if the first write to it was torn.
        let used = self.passed.iter().rposition(|&(_, tail)| tail > 0).map_or(0, |last| last + 1);
        Recovered {
            segments: self.passed.iter().take(used).map(|&(info, _)| info).collect(),
            tail: self.passed.iter().take(used).next_back().map_or(0, |&(_, tail)| tail),
            blank: self.loader.segments.into_iter().skip(used).collect(),
            torn: ended.flatten(),
            last: self.last,
            records: self.records,
            link: self.link,
        }
    }
}

fn sectors_of(sectors: &[u8], stamp: &[u8; STAMP_BYTES], oldest: BatchSeq) -> Sectors {
    let (mut stamped, mut missing) = (false, false);
    for sector in sectors.chunks(SECTOR_BYTES) {
        if has_stamp(sector, stamp) {
            stamped = true;
        } else if is_blank(sector) || is_stale(sector, oldest) {
            missing = true;
        } else {
            // A torn write leaves only new and unwritten sectors, so anything else is corruption.
            return Sectors::Mixed;
        }
    }
    match (stamped, missing) {
        (true, false) => Sectors::Whole,
        (true, true) => Sectors::Holes,
        (false, _) => Sectors::Unwritten,
    }
}

fn torn(segment: SegmentId, bytes: &[u8], offset: usize, oldest: BatchSeq) -> Torn {
    let left = trim_unwritten(bytes.get(offset..).unwrap_or_default(), oldest);
    // The wipe is an ordinary write, so it must cover whole blocks.
    let bytes = left.len().next_multiple_of(BLOCK_BYTES) as u64;
    Torn { segment, offset: offset as u64, bytes }
}

/// Finds the first valid batch header of segment `id` at or after `offset`, and returns it with its offset.
///
/// Record data cannot be mistaken for a header. A header must match the batch number in the last 8 bytes of its sector,
/// and record data is never stored there. Old headers in a recycled file are skipped, because they name another
/// segment.
pub(crate) fn next_header(
    bytes: &[u8],
    offset: usize,
    id: SegmentId,
) -> Option<(usize, BatchHeader)> {
    // Batches start at block boundaries only.
    (offset..bytes.len()).step_by(BLOCK_BYTES).find_map(|at| {
        match BatchHeader::examine(bytes.get(at..).unwrap_or_default()) {
            FirstSector::Sound(header, _) if header.segment == id => Some((at, header)),
            _ => None,
        }
    })
}

/// Whether `bytes` is a valid segment size.
pub(crate) fn is_valid_size(bytes: u64) -> bool {
    bytes > 0 && bytes.is_multiple_of(BLOCK_BYTES as u64)
}

/// The log's segments in order. Each is loaded on first use and dropped once it has been scanned.
pub(crate) struct SegmentLoader<'a> {
    source: &'a mut dyn SegmentSource,
    pub(crate) segments: Vec<(SegmentId, u64)>,
    /// A cache of the segments that have been loaded but not yet scanned, because recovery looked ahead at them. Each
    /// comes with its index in the list of segments.
    ahead: Vec<(usize, Rc<Content>)>,
}

impl<'a> SegmentLoader<'a> {
    /// Creates a loader for the segments that `source` lists, without checking for missing segments or invalid file
    /// sizes.
    pub(crate) fn unchecked(
        source: &'a mut dyn SegmentSource,
    ) -> Result<SegmentLoader<'a>, RecoverError> {
        let mut segments = source.list().map_err(RecoverError::List)?;
        segments.sort_unstable();
        Ok(SegmentLoader { source, segments, ahead: Vec::new() })
    }

    fn list(source: &'a mut dyn SegmentSource) -> Result<SegmentLoader<'a>, RecoverError> {
        let loader = SegmentLoader::unchecked(source)?;
        let segments = &loader.segments;
        for pair in segments.windows(2) {
            let &[(before, _), (found, _)] = pair else { continue };
            if found != before.next() {
                return Err(RecoverError::Missing { missing: before.next(), found });
            }
        }
        for &(segment, bytes) in segments {
            if !is_valid_size(bytes) {
                return Err(RecoverError::Size { segment, bytes });
            }
        }
        Ok(loader)
    }

    fn take(&mut self, index: usize) -> Result<Rc<Content>, RecoverError> {
        let bytes = self.get(index)?;
        // Segments are large, so keep only those that the scan has yet to reach.
        self.ahead.retain(|&(ahead, _)| ahead > index);
        Ok(bytes)
    }

    pub(crate) fn get(&mut self, index: usize) -> Result<Rc<Content>, RecoverError> {
        if let Some((_, bytes)) = self.ahead.iter().find(|&&(ahead, _)| ahead == index) {
            return Ok(Rc::clone(bytes));
        }
        let (segment, len) = self.segments[index];
        let bytes =
            self.source.read(segment).map_err(|source| RecoverError::Read { segment, source })?;
        // The scan relies on the size that was listed and checked.
        if bytes.len() as u64 != len {
            return Err(RecoverError::Size { segment, bytes: bytes.len() as u64 });
        }
        let bytes = Rc::new(bytes);
        self.ahead.push((index, Rc::clone(&bytes)));
        Ok(bytes)
    }

    /// The index of the first segment after `index` that contains written data, or `None` if all later segments are
    /// unwritten.
    fn later(&mut self, index: usize, oldest: BatchSeq) -> Result<Option<usize>, RecoverError> {
        for later in index + 1..self.segments.len() {
            if !is_unwritten(&self.get(later)?, oldest) {
                return Ok(Some(later));
            }
        }
        Ok(None)
    }
}
