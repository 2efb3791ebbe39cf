//! Limits the memory of all sorted lists together.
//!
//! A list may grow while it is smaller than the rest of the limit, so small ones go on when large ones must wait. The oldest
//! one may exceed that, so that some list ends.

use std::collections::BTreeSet;

use rustc_hash::FxHashMap;

use crate::rpc::transport::connection::StreamKey;

struct Sort {
    bytes: usize,
    /// Its place in `Sorts::growing`, while it has one.
    number: Option<u64>,
}

#[derive(Default)]
pub struct Sorts {
    all: FxHashMap<StreamKey, Sort>,
    growing: BTreeSet<u64>,
    last_number: u64,
    bytes: usize,
    /// The part of `bytes` that belongs to completely sorted lists.
    sorted_bytes: usize,
}

impl Sorts {
    /// Records the memory of a response after a slice, and whether it may still grow.
    pub fn note(&mut self, key: StreamKey, (bytes, is_growing): (usize, bool)) {
        let number = self.remove(key);
        if bytes == 0 {
            return;
        }
        self.last_number += 1;
        let number = is_growing.then_some(number.unwrap_or(self.last_number));
        self.growing.extend(number);
        self.bytes += bytes;
        self.sorted_bytes += if is_growing { 0 } else { bytes };
        self.all.insert(key, Sort { bytes, number });
    }

    /// Returns the number of a list that was growing.
    pub fn remove(&mut self, key: StreamKey) -> Option<u64> {
        let Sort { bytes, number } = self.all.remove(&key)?;
        self.bytes -= bytes;
        match number {
            Some(number) => _ = self.growing.remove(&number),
            None => self.sorted_bytes -= bytes,
        }
        number
    }

    pub fn may_continue(&self, key: StreamKey, limit_bytes: usize) -> bool {
        let Some(Sort { bytes, number: Some(number) }) = self.all.get(&key) else { return true };
        self.bytes + bytes < limit_bytes
            || (self.growing.first() == Some(number) && self.sorted_bytes < limit_bytes)
    }

    /// Whether some list is being sorted, or waits for that.
    pub fn has_growing(&self) -> bool {
        !self.growing.is_empty()
    }

    #[cfg(test)]
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}
