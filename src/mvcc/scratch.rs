//! Buffers for the intermediate steps of compression. Allocating and clearing one for each value costs a large part of
//! decompressing it.

use std::cell::RefCell;

/// Each thread keeps a few buffers of up to this size. Longer values are rare, and their allocation hardly counts.
const KEPT_BYTES_MAX: usize = 64 << 10;

thread_local! {
    /// The buffers that are not in use. There are only as many as calls of [`with`] have been nested.
    static IDLE: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
}

/// Lends `work` a buffer of `len` bytes. It holds parts of earlier values, so `work` must use only what it has written.
pub(super) fn with<T>(len: usize, work: impl FnOnce(&mut [u8]) -> T) -> T {
    if len > KEPT_BYTES_MAX {
        return work(&mut vec![0; len]);
    }
    let mut buffer = IDLE.with_borrow_mut(Vec::pop).unwrap_or_else(|| vec![0; KEPT_BYTES_MAX]);
    let result = work(&mut buffer[..len]);
    IDLE.with_borrow_mut(|idle| idle.push(buffer));
    result
}

/// Lends `work` the concatenation of `parts`.
pub(super) fn joined<T>(parts: &[&[u8]], work: impl FnOnce(&[u8]) -> T) -> T {
    if let [only] = parts {
        return work(only);
    }
    with(parts.iter().map(|part| part.len()).sum(), |whole| {
        let mut at = 0;
        for part in parts {
            whole[at..at + part.len()].copy_from_slice(part);
            at += part.len();
        }
        work(whole)
    })
}
