//! The terms of entries that are compacted from memory but that the caller can still read back from disk.
//!
//! The disk may hold several entries with one index, of which only one is in the log. Index and term identify it (Log
//! Matching Property, paper section 5.3). Terms change only with the leader, so they are run-length encoded.

use std::collections::VecDeque;

use super::types::{LogIndex, LogPosition, Term};

#[derive(Debug)]
pub(super) struct Past {
    /// The terms of the entries that were compacted out of memory. Each element is the index and term at which a term
    /// begins, oldest first. There is always at least one element.
    ///
    /// The entries after the first element's index can still be read from disk. For the entry at that index itself,
    /// only the term is known.
    runs: VecDeque<LogPosition>,
}

impl Past {
    pub(super) fn new(start: LogPosition) -> Past {
        Past { runs: VecDeque::from([start]) }
    }

    /// The index of the oldest entry whose term is known.
    pub(super) fn first(&self) -> LogIndex {
        self.runs[0].index
    }

    /// Records the index and term of the next entry that is dropped from memory.
    pub(super) fn add(&mut self, position: LogPosition) {
        if self.runs.back().is_none_or(|run| run.term != position.term) {
            self.runs.push_back(position);
        }
    }

    /// The term of the compacted entry at `index`, or `None` if the entry is so old that its term is no longer
    /// recorded.
    pub(super) fn term(&self, index: LogIndex) -> Option<Term> {
        let later = self.runs.partition_point(|run| run.index <= index);
        self.runs.get(later.checked_sub(1)?).map(|run| run.term)
    }

    /// Records that the entries up to `index` can no longer be read from disk, and drops the terms of those before
    /// `index`.
    pub(super) fn forget(&mut self, index: LogIndex) {
        // Keep the run that contains `index`: its term is the `prev` term of the first entry that can be read back.
        while self.runs.get(1).is_some_and(|next| next.index <= index) {
            self.runs.pop_front();
        }
        if let Some(first) = self.runs.front_mut() {
            first.index = first.index.max(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(index: u64, term: u64) -> LogPosition {
        LogPosition { index: LogIndex(index), term: Term(term) }
    }

    #[test]
    fn compacted_entry_has_a_known_term_until_deleted_from_disk() {
        let terms = [2, 2, 2, 5, 5, 6, 9, 9, 9, 9];
        for forgotten in 3..=13 {
            let mut past = Past::new(at(3, 1));
            (4..).zip(terms).for_each(|(index, term)| past.add(at(index, term)));
            past.forget(LogIndex(forgotten));
            past.forget(LogIndex(forgotten / 2));
            for index in 0..=13 {
                let of_index = |index: u64| if index == 3 { 1 } else { terms[index as usize - 4] };
                let expected = (index >= forgotten).then(|| Term(of_index(index)));
                assert_eq!(past.term(LogIndex(index)), expected, "{index} after {forgotten}");
            }
        }
    }
}
