//! Brings the store's file into memory after a start, on a thread of its own, so that the loop does not
//! wait for the disk page by page. As much as a share of the memory that is free; the rest comes
//! when it is needed. Requests come first: while they load pages, the thread leaves most of the disk's time to them.

use crate::shell::disk::memory;
use crate::shell::limits::{WARM_PAUSES, WARM_PIECE_BYTES, WARM_SHARE};
use crate::shell::refusals;
use crate::store::Warmer;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

/// Requests have loaded pages since the thread last looked.
static IS_DISK_NEEDED: AtomicBool = AtomicBool::new(false);

/// Loads pages that requests wait for.
pub fn for_requests(warmer: Warmer, parts: &[Range<u64>]) -> bool {
    IS_DISK_NEEDED.store(true, Ordering::Relaxed);
    warmer.warm_all(parts)
}

/// Begins to read `file_len` bytes. The thread ends by itself, at the latest with the process.
pub fn begin(warmer: Warmer, file_len: u64) {
    log_refusals(warmer);
    let end = file_len.min(memory::free_bytes() / WARM_SHARE);
    let work = move || {
        let mut start = 0;
        while start < end {
            let piece = start..end.min(start + WARM_PIECE_BYTES);
            let began = Instant::now();
            if !warmer.warm(piece.clone()) {
                return;
            }
            start = piece.end;
            if IS_DISK_NEEDED.swap(false, Ordering::Relaxed) {
                std::thread::sleep(began.elapsed() * WARM_PAUSES);
            }
        }
    };
    // Without the thread it is only slower.
    let _ = std::thread::Builder::new().name("ringd-warm".to_owned()).spawn(work);
}

/// The store continues silently without these calls, so they are tried here.
fn log_refusals(warmer: Warmer) {
    if let Err(error) = warmer.try_mincore() {
        refusals::MINCORE.failed(&error);
    }
    if let Err(error) = warmer.try_madvise() {
        refusals::MADVISE.failed(&error);
    }
}
