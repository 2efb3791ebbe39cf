//! Data that is not in memory: other threads load the pages that requests need, so that the event loop does not wait for
//! the disk.
//!
//! A request is tried before it is served ([`Trial`]). The pages that it lacks become part of the next load, and it is
//! tried again after that. Entries are tried when they go to the log, so their pages arrive while it is written. All of
//! this is only a hint: a page that is still missing is read when it is needed.
//!
//! A trial costs some microseconds. So only one request in `COLD_SAMPLE_MS` is tried, until a page is missing.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;

use super::Node;
use super::limits::{COLD_LOADS_MAX, COLD_MS, COLD_PARTS_MAX, COLD_PATIENCE_MS, COLD_SAMPLE_MS};
use crate::apply::envelope::{self, Request};
use crate::mvcc::Trial;
use crate::raft::{Entry, EntryKind, LogIndex};

/// Parts of the store's file that are to be read into memory. `Node::pages_loaded` gets the number afterwards.
#[derive(Debug)]
pub struct PageLoad {
    pub number: u64,
    pub parts: Vec<Range<u64>>,
}

#[derive(Default)]
pub(super) struct Cold {
    /// Until then all requests are tried.
    until_ms: u64,
    sample_ms: u64,
    /// The parts of the next load, and its number.
    wanted: Vec<Range<u64>>,
    next: u64,
    in_flight: usize,
    /// Entries that are not applied before their pages are loaded.
    entries: BTreeMap<LogIndex, Waiting>,
}

struct Waiting {
    load: u64,
    data: Bytes,
    since_ms: u64,
}

impl Cold {
    pub(super) fn holds(&self, index: LogIndex) -> bool {
        self.entries.contains_key(&index)
    }
}

impl Node {
    /// The number of the load that a request should wait for, if it lacks pages. It has waited since `since_ms`.
    pub fn load_for(&mut self, since_ms: u64, request: impl FnOnce(&mut Trial<'_>)) -> Option<u64> {
        let (now_ms, cold) = (self.now_ms, &mut self.cold);
        let is_tried = now_ms < cold.until_ms || now_ms >= cold.sample_ms;
        if !is_tried || since_ms + COLD_PATIENCE_MS < now_ms || cold.wanted.len() >= COLD_PARTS_MAX
        {
            return None;
        }
        cold.sample_ms = now_ms + COLD_SAMPLE_MS;
        let mvcc = &self.applier.mvcc;
        let missing =
            self.applier.store.missing(|view| request(&mut Trial::new(mvcc.reader(view))));
        if missing.is_empty() {
            return None;
        }
        cold.until_ms = now_ms + COLD_MS;
        cold.wanted.extend(missing);
        Some(cold.next)
    }

    pub fn next_page_load(&mut self) -> Option<PageLoad> {
        let cold = &mut self.cold;
        if cold.wanted.is_empty() || cold.in_flight == COLD_LOADS_MAX {
            return None;
        }
        cold.in_flight += 1;
        cold.next += 1;
        Some(PageLoad { number: cold.next - 1, parts: std::mem::take(&mut cold.wanted) })
    }

    pub fn pages_loaded(&mut self, number: u64) {
        self.cold.in_flight -= 1;
        let loaded: Vec<_> =
            self.cold.entries.extract_if(.., |_, entry| entry.load == number).collect();
        for (index, entry) in loaded {
            self.try_entry(index, &entry.data, entry.since_ms);
        }
    }

    /// These entries go to the log now.
    pub(super) fn load_for_entries(&mut self, entries: &[Entry]) {
        for entry in entries.iter().filter(|entry| entry.kind == EntryKind::Normal) {
            self.try_entry(entry.index, &entry.data, self.now_ms);
        }
    }

    fn try_entry(&mut self, index: LogIndex, data: &Bytes, since_ms: u64) {
        let load = self.load_for(since_ms, |trial| {
            match envelope::unwrap(data.clone()).map(|it| it.request) {
                Ok(Request::Put(put)) => trial.put(&put),
                Ok(Request::DeleteRange(delete)) => trial.delete_range(&delete),
                Ok(Request::Txn(txn)) => trial.txn(&txn),
                _ => {}
            }
        });
        if let Some(load) = load {
            self.cold.entries.insert(index, Waiting { load, data: data.clone(), since_ms });
        }
    }
}
