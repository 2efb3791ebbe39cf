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

/// Tells the thread that preloads the store file to slow down, because client requests need the disk. It is set
/// whenever store pages are read from disk for a request. After each chunk, the thread clears the flag, and pauses if
/// it was set.
static IS_DISK_NEEDED: AtomicBool = AtomicBool::new(false);

/// Loads the byte ranges `parts` of the store file into memory, for client requests that are waiting for them. Also
/// tells the background preloading thread to slow down. Returns false if a range could not be loaded.
pub fn for_requests(warmer: Warmer, parts: &[Range<u64>]) -> bool {
    IS_DISK_NEEDED.store(true, Ordering::Relaxed);
    warmer.warm_all(parts)
}

/// Starts a thread that preloads the store file, which is `file_len` bytes long, into memory. The thread exits at the
/// end of the file, or after it has filled a fixed fraction of the free memory.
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

/// Tries the system calls `mincore` and `madvise` once, and logs a warning for each that fails. The store ignores their
/// errors, so the operator would not otherwise learn that they are unavailable.
fn log_refusals(warmer: Warmer) {
    if let Err(error) = warmer.try_mincore() {
        optional_syscalls::MINCORE.failed(&error);
    }
    if let Err(error) = warmer.try_madvise() {
        optional_syscalls::MADVISE.failed(&error);
    }
}
