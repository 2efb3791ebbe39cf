//! Measures the heap for the memory budget, and tells glibc how much freed memory to keep.

use std::cell::Cell;
use std::fs::File;
use std::os::unix::fs::FileExt;

use crate::node::MemoryBudget;
use crate::shell::limits::HEAP_KEPT_BYTES;

const INTERVAL_MS: u64 = 20;
/// While memory is tight, the allocator returns its free memory to the kernel this often.
const TRIM_INTERVAL_MS: u64 = 250;
/// It then also maps each buffer of this size by itself. That is slower, but large values leave no holes in the heap.
const TIGHT_MAPPED_BYTES: i32 = 128 << 10;

pub(crate) struct Heap {
    /// `None` without `/proc`. The heap then counts as empty.
    statm: Option<File>,
    page_bytes: u64,
    next_ms: Cell<u64>,
    /// `None` while memory is not tight.
    next_trim_ms: Cell<Option<u64>>,
}

impl Heap {
    pub(crate) fn new() -> Heap {
        // SAFETY: no pointers are passed.
        let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) }.max(0) as u64;
        let statm = File::open("/proc/self/statm").ok();
        Heap { statm, page_bytes, next_ms: Cell::new(0), next_trim_ms: Cell::new(None) }
    }

    /// Returns `budget` with its current use, if a measurement is due.
    pub(crate) fn measure(&self, budget: MemoryBudget, now_ms: u64) -> Option<MemoryBudget> {
        if now_ms < self.next_ms.get() {
            return None;
        }
        self.next_ms.set(now_ms + INTERVAL_MS);
        if self.next_trim_ms.get().is_none_or(|ms| now_ms >= ms) {
            let was_tight = self
                .next_trim_ms
                .replace(budget.is_tight().then_some(now_ms + TRIM_INTERVAL_MS))
                .is_some();
            if budget.is_tight() {
                release_freed_memory();
            } else if was_tight {
                keep_freed_memory();
            }
        }
        let mut text = [0; 256];
        let len = self.statm.as_ref()?.read_at(&mut text, 0).ok()?;
        let pages = anonymous_pages(std::str::from_utf8(&text[..len]).ok()?)?;
        Some(MemoryBudget { used_bytes: pages.saturating_mul(self.page_bytes), ..budget })
    }
}

/// Tells glibc to keep freed memory for reuse. Large responses and the message batches between threads are freed in
/// bursts. By default glibc returns that memory to the kernel each time, and the next allocations cause page faults.
pub(crate) fn keep_freed_memory() {
    // SAFETY: the calls only set two allocator parameters.
    unsafe {
        libc::mallopt(libc::M_TRIM_THRESHOLD, HEAP_KEPT_BYTES);
        libc::mallopt(libc::M_MMAP_THRESHOLD, HEAP_KEPT_BYTES / 2);
    }
}

/// Freed memory would count as used, and would slow down clients long after a flood.
fn release_freed_memory() {
    // SAFETY: no pointers are passed.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, TIGHT_MAPPED_BYTES);
        libc::malloc_trim(0);
    }
}

/// The second field counts all resident pages, and the third one those of files.
fn anonymous_pages(statm: &str) -> Option<u64> {
    let mut pages = statm.split(' ').skip(1).map(|it| it.parse::<u64>().ok());
    Some(pages.next()??.saturating_sub(pages.next()??))
}
