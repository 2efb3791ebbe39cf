//! Prefetches cold pages. Other threads load the pages that a request needs, so that the event loop does not wait for
//! the disk.
//!
//! Before a request is served, a residency probe ([`ResidencyProbe`]) finds which of its pages are not in memory. They
//! join the next load, and the request is probed again afterwards. Entries are probed when they are appended to the
//! log, so their pages load during the log write. All of this is only a hint: a page that is still missing is read on
//! demand.
//!
//! A probe costs a few microseconds. So only one request per `COLD_SAMPLE_MS` is probed, until a page is missing.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;

use crate::apply::Applier;
use crate::apply::envelope::{self, Request};
use crate::mvcc::ResidencyProbe;
use crate::node::Node;
use crate::node::limits::{
    COLD_FOUND_MS, COLD_LOADS_MAX, COLD_MS, COLD_PARTS_MAX, COLD_SAMPLE_MS, COLD_TIMEOUT_MS,
    DECODED_PARTS_MAX,
};
use crate::raft::{Entry, EntryKind, LogIndex};
use crate::store::Missing;

/// A batch of byte ranges of the store file to prefetch into the OS page cache. When they are read, report
/// `Done::PageLoad(number)`.
#[derive(Debug)]
pub struct PageLoad {
    pub number: u64,
    pub parts: Vec<Range<u64>>,
}

#[derive(Default)]
pub(in crate::node) struct Cold {
    /// Until this time, every request is checked for store pages that are not in memory. Afterwards only a sample of
    /// the requests is checked.
    until_ms: u64,
    sample_ms: u64,
    forget_ms: u64,
    /// The byte ranges of the store file that have been collected for the next prefetch batch.
    wanted: Vec<Range<u64>>,
    /// The sequence number of the next prefetch batch.
    next: u64,
    in_flight: BTreeMap<u64, Vec<Range<u64>>>,
    /// Whether an event loop performs the prefetches of store pages that this node requests. False in offline commands,
    /// where a request that waited for a prefetch would wait forever.
    has_loader: bool,
    /// Log entries that must not be applied until the store pages that they change have been prefetched.
    entries: BTreeMap<LogIndex, Waiting>,
}

struct Waiting {
    load: u64,
    data: Bytes,
    since_ms: u64,
}

/// Records which prefetch of store pages a long-running job, such as a compaction, is waiting for. The tuple is
/// (sequence number of the prefetch batch, time in ms at which the wait began). `None` if the job is not waiting.
#[derive(Clone, Copy, Default)]
pub struct PageWait(Option<(u64, u64)>);

impl Node {
    /// Whether the entry at `index` waits for its pages.
    pub(in crate::node) fn entry_waits_for_pages(&self, index: LogIndex) -> bool {
        // Followers acknowledge writes that the leader cannot upload until it has applied them. So after the timeout it
        // reads the pages itself. If its disk hangs, another member is elected.
        self.requests
            .cold
            .entries
            .get(&index)
            .is_some_and(|it| self.now_ms < it.since_ms + COLD_TIMEOUT_MS || !self.leads_backup())
    }

    /// Checks whether a request needs store pages that are not in memory, and schedules their prefetch. Returns the
    /// number of the prefetch batch to wait for, or `None` if the request can be served now. `since_ms` is the time at
    /// which the request began to wait.
    pub fn load_for(
        &mut self,
        since_ms: u64,
        request: impl FnOnce(&mut ResidencyProbe<'_>),
    ) -> Option<u64> {
        let (now_ms, compresses) = (self.now_ms, self.may_compress());
        self.load_missing(since_ms, |applier| {
            // A probe decides only what is prefetched, so it may trust what a client's read would trust.
            let reader = applier.mvcc.reader(applier.store.view()).trusting(now_ms);
            request(&mut ResidencyProbe::new(reader).compressing(compresses))
        })
    }

    /// Whether a long-running job, such as a compaction, must postpone its next step until store pages are prefetched
    /// from disk. The closure `slice` must do a dry run of that step's reads, which reveals the missing pages. `wait`
    /// keeps the job's state between calls. Call again after each completed prefetch.
    pub fn waits_for_pages(&mut self, wait: &mut PageWait, slice: impl FnOnce(&Applier)) -> bool {
        // Without a driver that loads pages, the job would wait forever.
        if self.requests.cold.has_loader && !self.is_loading(*wait) {
            // Keep the start time across loads, so that the timeout covers the whole wait.
            let since_ms = wait.0.map_or(self.now_ms, |(_, since_ms)| since_ms);
            wait.0 = self.load_missing(since_ms, slice).map(|load| (load, since_ms));
        }
        wait.0.is_some()
    }

    /// Whether a request or job has recently needed a store page that was not in memory.
    pub fn is_cold(&self) -> bool {
        self.now_ms < self.requests.cold.until_ms
    }

    /// Whether lists, and the clients that already wait for pages, should wait before they ask for more.
    #[inline]
    pub(crate) fn is_disk_saturated(&self) -> bool {
        self.requests.cold.wanted.len() >= COLD_PARTS_MAX / 8
    }

    /// Whether all reads should wait. The rest of the next load is for entries.
    pub(crate) fn is_page_load_full(&self) -> bool {
        self.requests.cold.wanted.len() >= COLD_PARTS_MAX / 2
    }

    pub fn is_loading(&self, wait: PageWait) -> bool {
        wait.0.is_some_and(|(load, _)| self.has_page_load(load))
    }

    /// Whether the load with this number is either still collecting ranges, or in flight.
    pub(crate) fn has_page_load(&self, load: u64) -> bool {
        load == self.requests.cold.next || self.requests.cold.in_flight.contains_key(&load)
    }

    fn load_missing(&mut self, since_ms: u64, read: impl FnOnce(&Applier)) -> Option<u64> {
        let (now_ms, cold) = (self.now_ms, &mut self.requests.cold);
        let should_probe = now_ms < cold.until_ms || now_ms >= cold.sample_ms;
        // `None` is always safe: the request then reads its pages itself, and blocks the thread meanwhile.
        if !should_probe
            || since_ms + COLD_TIMEOUT_MS < now_ms
            || cold.wanted.len() >= COLD_PARTS_MAX
        {
            return None;
        }
        cold.sample_ms = now_ms + COLD_SAMPLE_MS;
        if now_ms >= cold.forget_ms {
            // Linux may have evicted pages that earlier probes found in memory.
            cold.forget_ms = now_ms + COLD_FOUND_MS;
            self.applier.store.forget_found();
        }
        let Missing { needed, ahead } = self.applier.store.missing(|| read(&self.applier));
        if needed.is_empty() && ahead.is_empty() {
            return None;
        }
        cold.until_ms = now_ms + COLD_MS;
        // Pages that are only read ahead are loaded too, but the request does not wait for them.
        let load = (!needed.is_empty()).then_some(cold.next);
        cold.wanted.extend(needed.into_iter().chain(ahead));
        load
    }

    pub(in crate::node) fn poll_page_load(&mut self) -> Option<PageLoad> {
        let cold = &mut self.requests.cold;
        cold.has_loader = true;
        if cold.wanted.is_empty() || cold.in_flight.len() == COLD_LOADS_MAX {
            return None;
        }
        cold.in_flight.insert(cold.next, cold.wanted.clone());
        cold.next += 1;
        Some(PageLoad { number: cold.next - 1, parts: std::mem::take(&mut cold.wanted) })
    }

    pub(in crate::node) fn handle_page_load(&mut self, number: u64) {
        for part in self.requests.cold.in_flight.remove(&number).unwrap_or_default() {
            self.applier.store.note_found(part);
        }
        let loaded: Vec<_> =
            self.requests.cold.entries.extract_if(.., |_, entry| entry.load == number).collect();
        for (index, entry) in loaded {
            // A loaded inner node may point to further pages that are missing.
            self.probe_entry(index, &entry.data, entry.since_ms);
        }
    }

    /// Prefetches the pages for entries that are being appended to the log.
    pub(in crate::node) fn load_for_entries(&mut self, entries: &[Entry]) {
        for entry in entries.iter().filter(|entry| entry.kind == EntryKind::Normal) {
            self.probe_entry(entry.index, &entry.data, self.now_ms);
        }
    }

    /// Prefetches the store pages for committed entries that are replayed at startup. Other entries get their prefetch
    /// when they are appended to the log.
    pub(in crate::node) fn load_for_replay(&mut self, entries: &[Entry]) {
        if let Some(last) = self.requests.replays_to.filter(|_| self.requests.cold.has_loader) {
            self.load_for_entries(
                &entries[..entries.partition_point(|entry| entry.index.0 <= last)],
            );
        }
    }

    fn probe_entry(&mut self, index: LogIndex, data: &Bytes, since_ms: u64) {
        let load = self.load_for(since_ms, |probe| {
            match envelope::unwrap_up_to(data.clone(), DECODED_PARTS_MAX).map(|it| it.0.request) {
                Ok(Request::Put(put)) => probe.put(&put),
                Ok(Request::DeleteRange(delete)) => probe.delete_range(&delete),
                Ok(Request::Txn(txn)) => probe.txn(&txn),
                _ => {}
            }
        });
        if let Some(load) = load {
            self.requests
                .cold
                .entries
                .insert(index, Waiting { load, data: data.clone(), since_ms });
        }
    }
}
