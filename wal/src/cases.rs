//! The recovery decision table. It classifies a position in the log as a batch, the end, a torn batch, or corruption.
//!
//! Recovery scans from batch to batch. At each position it observes five things (an [`Observation`]), and looks up the
//! matching row of [`RECOVERY_CASES`]. Every combination matches exactly one row; a test tries them all.
//!
//! The rows rest on three facts. First, before a batch is written, its sectors are *unwritten*: either zero, or
//! *stale*, meaning left in a recycled file and stamped by a batch older than the log. Second, a sector is written
//! atomically. Third, a write starts only when the previous one is durable, so any data after a batch proves that the
//! batch was durable. Hence a batch may be discarded only if some of its sectors are *missing* (unwritten), none is
//! *wrong*, and nothing follows it.
//!
//! A single member has no other copy of lost data, so any corruption stops it.

/// What recovery finds in the disk sector where the header of the next batch would be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Head {
    /// The sector is all zeros, or the segment file ends at this position.
    Blank,
    /// The sector holds old data from an earlier use of this recycled segment file. Recovery knows this because every
    /// sector ends with the number of the batch that wrote it, and this number is lower than that of the log's oldest
    /// batch.
    Stale,
    /// The sector is corrupt: it is not all zeros, not left over from an earlier use of the file, and not a valid batch
    /// header.
    Rotten,
    /// A header of another format version.
    OtherVersion,
    /// A valid header with the wrong segment ID or segment size, or whose batch extends past the segment's end.
    Misplaced,
    /// The sector holds a valid batch header for this segment, but the batch is not the successor of the previous
    /// batch. Either its sequence number is wrong, or the checksum that it records for the previous batch's header does
    /// not match.
    Stranger,
    /// The header of the expected next batch.
    Next,
}

/// How completely a batch was written, as recovery sees it in the disk sectors at one log position. If a valid batch
/// header is there, recovery examines the sectors that the header announces. Otherwise it examines all sectors up to
/// the segment's last written one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sectors {
    /// No batch was written here: each sector is all zeros, or holds old data from an earlier use of a recycled file.
    /// Also used if the position is at the end of the file.
    Unwritten,
    /// Every sector has the expected batch's sequence number in its trailer, so the batch was written completely.
    Whole,
    /// The batch was written only in part: some sectors are unwritten, and all others have the expected batch's
    /// sequence number in their trailer.
    Holes,
    /// At least one sector is corrupt or belongs to another batch: it has been written, but does not end with the
    /// expected batch's sequence number.
    Mixed,
}

/// What recovery finds after the batch at a log position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum After {
    /// Nothing has been written after this batch, in this segment or in a later one.
    Nothing,
    /// More data has been written after this batch in the same segment.
    Same,
    /// No further batch in this segment, but a later segment has been written to.
    Later,
    /// This segment has no further batch, and the log continues correctly with the first batch of the next segment.
    NextContinues,
}

/// The facts that recovery gathers about one position in the log. They decide, through the table `RECOVERY_CASES`,
/// whether recovery accepts a batch there, ends the log, or fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Observation {
    /// Whether recovery can check that the batch here is the successor of the previous one. That takes the previous
    /// batch's sequence number and header checksum. Recovery knows them after it has read a valid batch, and at the
    /// start of the log's very first segment.
    pub anchored: bool,
    pub head: Head,
    pub sectors: Sectors,
    /// Whether the batch's body has the right checksum and consists of well-formed records.
    pub body_sound: bool,
    /// What the log contains after this batch. If the batch is valid, recovery does not look, and sets this to
    /// `Nothing`.
    pub after: After,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The batch is valid: replay its records.
    Accept,
    /// Continue with the next segment.
    NextSegment,
    /// The log ends here.
    End,
    /// The log ends here, with a torn batch that was never acknowledged and must be zeroed.
    Cut,
    /// Unrecoverable corruption: recovery fails.
    Stop,
}

/// One row of `RECOVERY_CASES`, the table that tells recovery what to do at a position in the log. The row applies to
/// an [`Observation`] if each field of the observation has one of the values that the row lists for it.
#[derive(Debug, PartialEq, Eq)]
pub struct Case {
    pub name: &'static str,
    pub anchored: &'static [bool],
    pub head: &'static [Head],
    pub sectors: &'static [Sectors],
    pub body_sound: &'static [bool],
    pub after: &'static [After],
    pub decision: Decision,
    /// A description of this recovery case for the operator, shown in error messages.
    pub meaning: &'static str,
}

impl Case {
    pub fn matches(&self, sight: &Observation) -> bool {
        self.anchored.contains(&sight.anchored)
            && self.head.contains(&sight.head)
            && self.sectors.contains(&sight.sectors)
            && self.body_sound.contains(&sight.body_sound)
            && self.after.contains(&sight.after)
    }
}

/// Returns the row of `RECOVERY_CASES` that says what to do, given what recovery has found at a position in the log.
pub fn case_of(sight: &Observation) -> &'static Case {
    RECOVERY_CASES.iter().find(|case| case.matches(sight)).expect("some row matches every sight")
}

use After::{Later, NextContinues, Nothing, Same};
use Decision::{Accept, Cut, End, NextSegment, Stop};
use Head::{Blank, Misplaced, Next, OtherVersion, Rotten, Stale, Stranger};
use Sectors::{Holes, Mixed, Unwritten, Whole};

const YES: &[bool] = &[true];
const NO: &[bool] = &[false];
const EITHER: &[bool] = &[true, false];
const ANY_SECTORS: &[Sectors] = &[Unwritten, Whole, Holes, Mixed];
const ANY_AFTER: &[After] = &[Nothing, Same, Later, NextContinues];

/// The decision table of WAL recovery. Each row matches a state of the sectors at a log position, and says whether to
/// accept a batch, go to the next segment, end the log, or fail.
///
/// Rows whose name starts with "never" match contradictory states that no disk can produce. They exist to make the
/// table exhaustive, and they make recovery fail.
pub const RECOVERY_CASES: &[Case] = &[
    Case {
        name: "batch",
        anchored: EITHER,
        head: &[Next],
        sectors: &[Whole],
        body_sound: YES,
        after: ANY_AFTER,
        decision: Accept,
        meaning: "a batch as it was written",
    },
    Case {
        name: "end of log",
        anchored: YES,
        head: &[Blank, Stale],
        sectors: &[Unwritten],
        body_sound: NO,
        after: &[Nothing],
        decision: End,
        meaning: "nothing was written here or later",
    },
    Case {
        name: "end of segment",
        anchored: YES,
        head: &[Blank, Stale],
        sectors: &[Unwritten],
        body_sound: NO,
        after: &[Later, NextContinues],
        decision: NextSegment,
        meaning: "the next batch did not fit into this segment",
    },
    Case {
        name: "remains after the last batch of a segment",
        anchored: YES,
        head: &[Blank, Stale, Rotten],
        sectors: &[Whole, Holes, Mixed],
        body_sound: NO,
        after: &[NextContinues],
        decision: NextSegment,
        meaning: "the rest of a segment is damaged, but the next segment proves that no batch was there",
    },
    Case {
        name: "incomplete batch",
        anchored: YES,
        head: &[Next],
        sectors: &[Holes],
        body_sound: NO,
        after: &[Nothing],
        decision: Cut,
        meaning: "the last write was interrupted and was never acknowledged",
    },
    Case {
        name: "incomplete batch without its header",
        anchored: YES,
        head: &[Blank, Stale],
        sectors: &[Holes],
        body_sound: NO,
        after: &[Nothing],
        decision: Cut,
        meaning: "the last write was interrupted and was never acknowledged",
    },
    Case {
        name: "damage in the last batch",
        anchored: EITHER,
        head: &[Next],
        sectors: &[Whole],
        body_sound: NO,
        after: &[Nothing],
        decision: Stop,
        meaning: "the last batch was written completely and has changed since; it may have been acknowledged",
    },
    Case {
        name: "damage before the end",
        anchored: EITHER,
        head: &[Next],
        sectors: &[Whole],
        body_sound: NO,
        after: &[Same, Later, NextContinues],
        decision: Stop,
        meaning: "a batch has changed since it was written; later batches prove that it was durable",
    },
    Case {
        name: "missing sectors before the end",
        anchored: EITHER,
        head: &[Next],
        sectors: &[Holes],
        body_sound: NO,
        after: &[Same, Later, NextContinues],
        decision: Stop,
        meaning: "sectors of a batch are missing; later batches prove that it was durable",
    },
    Case {
        name: "first batch incomplete",
        anchored: NO,
        head: &[Next],
        sectors: &[Holes],
        body_sound: NO,
        after: &[Nothing],
        decision: Stop,
        meaning: "the only batch left is incomplete, although earlier segments go only when it is durable",
    },
    Case {
        name: "wrong sector in a batch",
        anchored: EITHER,
        head: &[Next],
        sectors: &[Mixed],
        body_sound: NO,
        after: ANY_AFTER,
        decision: Stop,
        meaning: "a sector of a batch contains other data",
    },
    Case {
        name: "damaged header",
        anchored: YES,
        head: &[Rotten],
        sectors: ANY_SECTORS,
        body_sound: NO,
        after: &[Nothing, Same, Later],
        decision: Stop,
        meaning: "there is neither a batch nor the end of the log here",
    },
    Case {
        name: "unknown data at the end",
        anchored: YES,
        head: &[Blank, Stale],
        sectors: &[Whole, Mixed],
        body_sound: NO,
        after: &[Nothing],
        decision: Stop,
        meaning: "after the last batch there is data that no interrupted write leaves",
    },
    Case {
        name: "missing header",
        anchored: YES,
        head: &[Blank, Stale],
        sectors: &[Whole, Holes, Mixed],
        body_sound: NO,
        after: &[Later],
        decision: Stop,
        meaning: "a batch has lost its header; later segments prove that it was durable",
    },
    Case {
        name: "no beginning",
        anchored: NO,
        head: &[Blank, Stale, Rotten],
        sectors: ANY_SECTORS,
        body_sound: NO,
        after: ANY_AFTER,
        decision: Stop,
        meaning: "the oldest segment does not begin with a batch; segments are missing or damaged",
    },
    Case {
        name: "another version",
        anchored: EITHER,
        head: &[OtherVersion],
        sectors: ANY_SECTORS,
        body_sound: EITHER,
        after: ANY_AFTER,
        decision: Stop,
        meaning: "the log was written in a format this version does not know",
    },
    Case {
        name: "misplaced batch",
        anchored: EITHER,
        head: &[Misplaced],
        sectors: ANY_SECTORS,
        body_sound: EITHER,
        after: ANY_AFTER,
        decision: Stop,
        meaning: "a batch belongs to another segment, or the file's size was changed",
    },
    Case {
        name: "broken chain",
        anchored: EITHER,
        head: &[Stranger],
        sectors: ANY_SECTORS,
        body_sound: EITHER,
        after: ANY_AFTER,
        decision: Stop,
        meaning: "a batch does not continue the one before it; batches are missing or of another log",
    },
    Case {
        name: "never: an unwritten place that goes on",
        anchored: YES,
        head: &[Blank, Stale],
        sectors: ANY_SECTORS,
        body_sound: NO,
        after: &[Same],
        decision: Stop,
        meaning: "contradiction: without a header, all of the segment is looked at",
    },
    Case {
        name: "never: a rotten header in unwritten sectors",
        anchored: YES,
        head: &[Rotten],
        sectors: &[Unwritten],
        body_sound: NO,
        after: &[NextContinues],
        decision: Stop,
        meaning: "contradiction: the header's sector is one of them",
    },
    Case {
        name: "never: a header in unwritten sectors",
        anchored: EITHER,
        head: &[Next],
        sectors: &[Unwritten],
        body_sound: EITHER,
        after: ANY_AFTER,
        decision: Stop,
        meaning: "contradiction: the header's sector is one of them",
    },
    Case {
        name: "never: a body without its sectors",
        anchored: EITHER,
        head: &[Next],
        sectors: &[Holes, Mixed],
        body_sound: YES,
        after: ANY_AFTER,
        decision: Stop,
        meaning: "contradiction: the checksum covers the stamps",
    },
    Case {
        name: "never: a body without a header",
        anchored: EITHER,
        head: &[Blank, Stale, Rotten],
        sectors: ANY_SECTORS,
        body_sound: YES,
        after: ANY_AFTER,
        decision: Stop,
        meaning: "contradiction: the header holds the checksum",
    },
];

#[cfg(test)]
mod tests;
