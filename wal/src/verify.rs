//! Verifies a whole log. Unlike recovery, which stops at the first corruption, this reports each one and continues.
//!
//! After corruption, the scan resumes at the next valid header in the same segment, or at the next segment. The data
//! from there on is verified on its own, because its link to the earlier data cannot be checked. [`verify`] and
//! [`recover`](crate::recover) always agree on whether a log is intact.

use crate::{
    cases::Case,
    limits::BLOCK_BYTES,
    record::RecordRef,
    recovery::{RecoverError, Recovered, Scan, SegmentLoader, is_valid_size, next_header},
    sector::is_unwritten,
    segment::{Position, SegmentId, SegmentSource},
};

/// The result of [`verify`].
#[derive(Debug)]
pub struct Verified {
    /// All corruption found, in log order.
    pub findings: Vec<RecoverError>,
    /// The number of segments, including unwritten ones.
    pub segments: u64,
    pub bytes: u64,
    /// The number of valid batches.
    pub batches: u64,
    /// The position at which the log ends, and the rule by which verification decided that, such as a clean end or a
    /// torn write. `None` if verification did not find the end.
    pub end: Option<(Position, &'static Case)>,
    /// The state of the log, as recovery at startup would return it. It must not be used if any corruption was found
    /// (see `findings`).
    pub recovered: Recovered,
}

/// Reads the whole log and passes each valid record to `visit`. Fails only if the segments cannot be listed.
pub fn verify(
    source: &mut dyn SegmentSource,
    visit: &mut dyn FnMut(RecordRef<'_>),
) -> Result<Verified, RecoverError> {
    let mut scan = Scan::new(SegmentLoader::unchecked(source)?);
    let segments = scan.loader.segments.clone();
    let mut findings = Vec::new();
    let mut ended = None;
    let mut before: Option<SegmentId> = None;
    for (index, &(found, bytes)) in segments.iter().enumerate() {
        if let Some(missing) = before.map(SegmentId::next).filter(|missing| *missing != found) {
            findings.push(RecoverError::Missing { missing, found });
            scan.clear_anchor();
        }
        before = Some(found);
        if !is_valid_size(bytes) {
            findings.push(RecoverError::Size { segment: found, bytes });
            scan.clear_anchor();
        // Past the end of the log, recovery still checks names and sizes, but does not scan.
        } else if ended.is_none() {
            ended = segment(&mut scan, index, &mut findings, visit);
        }
    }
    Ok(Verified {
        findings,
        segments: segments.len() as u64,
        bytes: segments.iter().map(|&(_, bytes)| bytes).sum(),
        batches: scan.batches,
        end: scan.end,
        recovered: scan.finish(ended),
    })
}

/// Scans one segment, recording each corruption and resuming after it.
fn segment(
    scan: &mut Scan<'_>,
    index: usize,
    findings: &mut Vec<RecoverError>,
    visit: &mut dyn FnMut(RecordRef<'_>),
) -> Option<Option<crate::Torn>> {
    let bytes = match scan.loader.get(index) {
        Ok(bytes) => bytes,
        Err(error) => {
            findings.push(error);
            scan.clear_anchor();
            return None;
        }
    };
    // An unwritten segment after corruption is normal. An unwritten oldest segment is an error.
    if !findings.is_empty() && !scan.is_anchored() && is_unwritten(&bytes, scan.oldest()) {
        return None;
    }
    let id = scan.loader.segments[index].0;
    let mut offset = 0;
    loop {
        match scan.segment(index, offset, visit) {
            Ok(ended) => return ended,
            Err(error) => {
                let place = match error {
                    RecoverError::Damaged { segment, offset, .. } if segment == id => Some(offset),
                    _ => None,
                };
                findings.push(error);
                scan.clear_anchor();
                // Skip the damaged block, or a valid header with a damaged body would be found again.
                (offset, _) = next_header(&bytes, place? as usize + BLOCK_BYTES, id)?;
            }
        }
    }
}
