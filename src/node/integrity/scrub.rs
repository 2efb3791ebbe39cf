//! The scrubber finds corrupt pages before a request needs them. It verifies the whole store repeatedly, one window of
//! the file at a time. Another thread reads each window first ([`Scrub::window`]), so that verification does not wait
//! for the disk.

use std::ops::Range;

use crate::store::{Corruption, PAGE_SIZE, PageId, Store, Uncached};

/// Number of store pages whose checksums one background verification step checks. That takes about 200 microseconds.
const WINDOW_PAGES: u32 = 64;
/// Time between two steps of the background checksum verification. At this rate it reads 5 MiB per second, and uses far
/// less than 1 % of a core.
const WINDOW_MS: u64 = 100;
/// Pause after the checksums of the whole store have been verified, before the verification starts over.
const PASS_MS: u64 = 10 * 60_000;

/// Counters of the background verification of store page checksums, since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScrubCounts {
    pub verified_pages: u64,
    pub passes: u64,
    pub damaged_pages: u64,
}

pub struct Scrub {
    next: PageId,
    due_ms: u64,
    reading: bool,
    /// Whether this pass runs without pauses.
    hurries: bool,
    pub counts: ScrubCounts,
}

impl Scrub {
    pub fn new(now_ms: u64) -> Scrub {
        Scrub {
            next: PageId(0),
            due_ms: now_ms + WINDOW_MS,
            reading: false,
            hurries: false,
            counts: ScrubCounts::default(),
        }
    }

    /// Begins a new pass that runs without pauses, until it finds damage. Returns the value of `counts.passes` at its
    /// end.
    pub fn hurry(&mut self, now_ms: u64) -> u64 {
        (self.next, self.due_ms, self.hurries) = (PageId(0), now_ms, true);
        self.counts.passes + 1
    }

    pub fn next_deadline(&self) -> u64 {
        if self.reading { u64::MAX } else { self.due_ms }
    }

    /// If the next verification step is due, returns the byte range of the store file that it checks. The caller reads
    /// that range into the page cache, and then calls [`Scrub::verify`].
    pub fn window(&mut self, store: &Store, now_ms: u64) -> Option<Range<u64>> {
        if self.reading || now_ms < self.due_ms {
            return None;
        }
        self.reading = true;
        // Skip free pages, which are not verified.
        let first = store.next_live(self.next).unwrap_or(self.next);
        // The newest pages may exist only in memory, beyond the end of the file.
        let start = first.offset().min(store.file_len());
        let end = start + u64::from(WINDOW_PAGES) * PAGE_SIZE as u64;
        Some(start..end.min(store.file_len()))
    }

    /// Verifies the checksums of the next `WINDOW_PAGES` pages of the store, and the paths to them. Returns an
    /// error for a corrupt page; the next call then continues after that page.
    pub fn verify(&mut self, store: &Store, now_ms: u64) -> Result<(), Corruption> {
        self.reading = false;
        self.due_ms = if self.hurries { now_ms } else { now_ms + WINDOW_MS };
        match store.scrub_step(self.next, WINDOW_PAGES) {
            Ok(progress) => {
                self.counts.verified_pages += u64::from(progress.verified_pages);
                // A pass in a hurry may end an alarm, so it must leave nothing out.
                let uncached = if self.hurries { Uncached::Wait } else { Uncached::Skip };
                let verified = self.next.0..progress.next.map_or(u32::MAX, |next| next.0);
                match progress.next {
                    Some(next) => self.next = next,
                    None => {
                        self.next = PageId(0);
                        self.counts.passes += 1;
                        self.hurries = false;
                        self.due_ms = now_ms + PASS_MS;
                    }
                }
                store.check_paths(verified, uncached)
            }
            Err(corruption) => {
                self.counts.damaged_pages += 1;
                self.hurries = false;
                // The corrupt page may lie before this window. Always advance, so that the pass cannot get stuck.
                self.next = PageId(corruption.page.0.max(self.next.0) + 1);
                Err(corruption)
            }
        }
    }
}
