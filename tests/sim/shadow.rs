//! A shadow copy of a member's log, rebuilt from its disk writes. It tracks both what was written and what would
//! survive a crash. The member's outgoing messages are checked against the latter.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use ringd::node::{ENTRY, HARD_STATE, SNAPSHOT};

use crate::committed::Logged;

/// A record of a member's write-ahead log, decoded for the simulator's checks: a Raft hard state, a snapshot position
/// or an entry.
#[derive(Clone, Debug)]
pub enum Record {
    HardState {
        term: u64,
        vote: u64,
    },
    /// A snapshot record, which invalidates all earlier entries.
    Snapshot {
        index: u64,
        term: u64,
    },
    Entry {
        index: u64,
        term: u64,
        kind: u8,
        data: Bytes,
    },
}

impl Record {
    /// Decodes a write-ahead log record, using the layouts in `docs/FORMAT.md`. Returns `None` unless the record is a
    /// hard state, a snapshot position or an entry.
    pub fn decode(kind: u8, index: u64, data: Bytes) -> Option<Record> {
        let word = |at: usize| {
            data.get(at..at + 8).map(|word| u64::from_le_bytes(word.try_into().expect("eight")))
        };
        match kind {
            HARD_STATE => Some(Record::HardState { term: word(0)?, vote: word(8)? }),
            SNAPSHOT => Some(Record::Snapshot { index: word(0)?, term: word(8)? }),
            ENTRY => Some(Record::Entry {
                index,
                term: word(0)?,
                kind: *data.get(8)?,
                data: data.slice(9..),
            }),
            _ => None,
        }
    }

    /// Decodes the records in the bytes of one write to the write-ahead log. Returns no records for a write that only
    /// erases the partly written end of the log after a crash.
    pub fn of_write(segment: wal::SegmentId, offset: u64, data: &[u8]) -> Vec<Record> {
        let at = wal::Position { segment, offset };
        match wal::read_batch(at, wal::BatchSeq::NONE, data) {
            Ok(wal::Step::Batch(batch)) => batch
                .records()
                .filter(|record| !record.preamble)
                .filter_map(|record| Record::decode(record.kind, record.index, record.bytes()))
                .collect(),
            Ok(wal::Step::End) => Vec::new(),
            other => panic!("a write of the log that cannot be read: {other:?}"),
        }
    }
}

/// The Raft hard state and the entry terms in a member's log. The simulator keeps one `View` of all that was written,
/// and one of the part that would survive a crash.
#[derive(Clone, Default)]
pub struct View {
    /// The member's current term, and the ID of the member that it voted for.
    pub hard_state: (u64, u64),
    /// The term of each entry, by index.
    pub terms: BTreeMap<u64, u64>,
}

/// Minimum number of recent log entries whose terms the simulator remembers per member. No run writes this many, so
/// none is forgotten: a member whose store was never flushed to disk needs all its entries after a restart.
const KEPT: u64 = 1 << 17;

impl View {
    pub fn take(&mut self, record: &Record) {
        match *record {
            Record::HardState { term, vote } => self.hard_state = (term, vote),
            Record::Snapshot { index, term } => self.terms = BTreeMap::from([(index, term)]),
            Record::Entry { index, term, .. } => {
                if self.terms.last_key_value().is_some_and(|(last, _)| *last >= index) {
                    drop(self.terms.split_off(&index));
                }
                self.terms.insert(index, term);
                if self.terms.len() as u64 > 2 * KEPT {
                    self.terms = self.terms.split_off(&(index - KEPT));
                }
            }
        }
    }
}

#[derive(Default)]
pub struct Shadow {
    pub written: View,
    pub durable: View,
    writes: VecDeque<(wal::OpId, Vec<Record>)>,
}

impl Shadow {
    /// Resets this copy of a member's log to what the member recovered at startup: the log `records`, and `applied`,
    /// the (index, term) of the last entry applied to its store.
    pub fn restart(&mut self, records: &[Record], applied: (u64, u64)) {
        self.writes.clear();
        self.durable = View::default();
        records.iter().for_each(|record| self.durable.take(record));
        let (index, term) = applied;
        let terms = &mut self.durable.terms;
        let goes_on = match terms.get(&index) {
            Some(found) => *found == term,
            None => {
                // The record of an older snapshot may precede the entries, if a crash lost that of the newest one.
                *terms = terms.split_off(&index);
                terms.first_key_value().is_some_and(|(first, _)| *first == index + 1)
            }
        };
        if !goes_on {
            // All entries are older than the applied position, or belong to an abandoned branch of the log.
            terms.clear();
        }
        terms.insert(index, term);
        self.written = self.durable.clone();
    }

    /// Records that the member has started to write `records` to its log. Returns the Raft entries among them, each as
    /// (index, term, entry).
    pub fn write(&mut self, op: wal::OpId, records: Vec<Record>) -> Vec<(u64, u64, Logged)> {
        let mut logged = Vec::new();
        for record in &records {
            if let Record::Entry { index, term, kind, data } = record
                && let Some(prev_term) = self.written.terms.get(&(index - 1))
            {
                let entry = Logged { kind: *kind, data: data.clone(), prev_term: *prev_term };
                logged.push((*index, *term, entry));
            }
            self.written.take(record);
        }
        self.writes.push_back((op, records));
        logged
    }

    pub fn write_done(&mut self, op: wal::OpId) {
        if self.writes.front().is_some_and(|(id, _)| *id == op)
            && let Some((_, records)) = self.writes.pop_front()
        {
            records.iter().for_each(|record| self.durable.take(record));
        }
    }

    /// Whether the log entry with this index and term would survive a crash. An index below the oldest one that is
    /// tracked counts as surviving.
    pub fn holds(&self, index: u64, term: u64) -> bool {
        match self.durable.terms.first_key_value() {
            Some((first, _)) if index < *first => true,
            _ => self.durable.terms.get(&index) == Some(&term),
        }
    }
}

#[test]
fn entries_after_a_snapshot_without_a_log_record_count_as_durable() {
    let entry = Record::Entry { index: 543, term: 3, kind: 0, data: Bytes::new() };
    let mut shadow = Shadow::default();
    shadow.restart(&[Record::Snapshot { index: 502, term: 3 }, entry], (542, 3));
    assert!(shadow.holds(543, 3) && !shadow.holds(544, 3));
}
