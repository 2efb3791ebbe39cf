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

/// What recovery finds in the first sector at a log position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Head {
    /// All zeros, or the position is the end of the segment.
    Blank,
    /// Left over in a recycled file: the sector's stamp is from a batch older than the log.
    Stale,
    /// Corrupt: neither zero, stale, nor a valid header.
    Rotten,
    /// A header of another format version.
    OtherVersion,
    /// A valid header with the wrong segment ID or segment size, or whose batch extends past the segment's end.
    Misplaced,
    /// A valid header for this segment whose sequence number or link does not continue the previous batch.
    Stranger,
    /// The header of the expected next batch.
    Next,
}

/// The state of the sectors at a log position. The batch header gives their number. Without a header, they extend to
/// the last written sector of the segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sectors {
    /// All sectors are unwritten, or there are none.
    Unwritten,
    /// All sectors carry the expected batch's stamp.
    Whole,
    /// Some sectors are unwritten; the rest carry the expected batch's stamp.
    Holes,
    /// Some sectors are written but do not carry the expected batch's stamp.
    Mixed,
}

/// What recovery finds after the batch at a log position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum After {
    /// Only unwritten sectors and segments.
    Nothing,
    /// Written data in the same segment.
    Same,
    /// No further batch in this segment, but a later segment has been written to.
    Later,
    /// The next segment starts with the batch that was expected at this position.
    NextContinues,
}

/// Recovery's observations at one log position: the input to the decision table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Observation {
    /// Whether the expected batch's sequence number and link are known, either from the previous batch or because this
    /// is the start of segment 1.
    pub anchored: bool,
    pub head: Head,
    pub sectors: Sectors,
    /// Whether the body's checksum matches and its records are well-formed.
    pub body_sound: bool,
    /// What follows the batch. Not examined, and set to `Nothing`, if the body is valid.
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

/// A row of the decision table. It matches an [`Observation`] if each field has one of the values that the row lists.
#[derive(Debug, PartialEq, Eq)]
pub struct Case {
    pub name: &'static str,
    pub anchored: &'static [bool],
    pub head: &'static [Head],
    pub sectors: &'static [Sectors],
    pub body_sound: &'static [bool],
    pub after: &'static [After],
    pub decision: Decision,
    /// An explanation for the operator.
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

/// Looks up the row of the decision table that matches these observations.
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

/// The recovery decision table. Rows named *never* are contradictions that no disk can produce. They make the table
/// exhaustive, and stop recovery.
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
