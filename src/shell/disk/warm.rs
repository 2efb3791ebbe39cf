//! Preloads the store file into memory on a background thread after startup, so that the event loop does not wait for
//! the disk page by page. It fills at most a fraction of the free memory; the rest is loaded on demand. Requests have
//! priority: while they load pages, the thread leaves them most of the disk's time.

use crate::shell::disk::memory;
use crate::shell::limits::{WARM_CHUNK_BYTES, WARM_PAUSES, WARM_SHARE};
use crate::shell::optional_syscalls;
use crate::store::Warmer;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

/// Set when requests have loaded pages since the preload thread last checked.
static IS_DISK_NEEDED: AtomicBool = AtomicBool::new(false);

/// Loads pages that requests are waiting for, and tells the preload thread to slow down.
pub fn for_requests(warmer: Warmer, parts: &[Range<u64>]) -> bool {
    IS_DISK_NEEDED.store(true, Ordering::Relaxed);
    warmer.warm_all(parts)
}

/// Starts preloading up to `file_len` bytes. The thread exits when it is done.
pub fn begin(warmer: Warmer, file_len: u64) {
    log_refusals(warmer);
    let end = file_len.min(memory::free_bytes() / WARM_SHARE);
    let work = move || {
        let mut start = 0;
        while start < end {
            let chunk = start..end.min(start + WARM_CHUNK_BYTES);
            let began = Instant::now();
            if !warmer.warm(chunk.clone()) {
                return;
            }
            start = chunk.end;
            if IS_DISK_NEEDED.swap(false, Ordering::Relaxed) {
                std::thread::sleep(began.elapsed() * WARM_PAUSES);
            }
        }
    };
    // Preloading is only an optimization, so ignore a failure to spawn.
    let _ = std::thread::Builder::new().name("ringd-warm".to_owned()).spawn(work);
}

/// Probes `mincore` and `madvise` and logs a warning if they are unavailable, since the store ignores their errors.
fn log_refusals(warmer: Warmer) {
    if let Err(error) = warmer.try_mincore() {
        optional_syscalls::MINCORE.failed(&error);
    }
    if let Err(error) = warmer.try_madvise() {
        optional_syscalls::MADVISE.failed(&error);
    }
}
