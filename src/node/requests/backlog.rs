//! The size and the age of the committed entries that wait to be applied.

use std::collections::VecDeque;

use crate::raft::Entry;

/// Entries that were committed together.
struct Batch {
    last: u64,
    since_ms: u64,
    bytes: usize,
}

#[derive(Default)]
pub(in crate::node) struct Backlog {
    batches: VecDeque<Batch>,
    bytes: usize,
}

impl Backlog {
    pub fn add(&mut self, entries: &[Entry], since_ms: u64) {
        let Some(last) = entries.last() else { return };
        let bytes = entries.iter().map(Entry::size_bytes).sum();
        self.batches.push_back(Batch { last: last.index.0, since_ms, bytes });
        self.bytes += bytes;
    }

    pub fn remove_to(&mut self, applied: u64) {
        while let Some(batch) = self.batches.pop_front_if(|it| it.last <= applied) {
            self.bytes -= batch.bytes;
        }
    }

    /// The time at which the oldest entry was committed.
    pub fn since_ms(&self) -> Option<u64> {
        self.batches.front().map(|it| it.since_ms)
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }
}
