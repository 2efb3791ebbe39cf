//! Copies the stored `KeyValue` messages of many keys into a response, using batched lookups.
//!
//! Keys that were written at different times are scattered over the REV tree, and each lookup misses the CPU cache.
//! Looking up several keys together overlaps these misses.

use smallvec::SmallVec;

use super::error::MvccError;
use super::range::{Query, Values};
use super::reader::{Entry, MessageLookup};
use super::revision::Revision;
use crate::store::limits::LOOKUPS_TOGETHER;

/// Minimum difference between the revisions of two consecutive keys for the second key's value to be looked up in a
/// batch. Values with closer revisions usually share a B-tree leaf, so batching would save no CPU cache miss.
const NEAR_REVISIONS: u64 = 4;
/// Maximum length in bytes of a value whose lookup is batched with others. Batching gains nothing for longer values,
/// and would let a response far exceed its size limit.
const VALUE_BYTES_MAX: u64 = 4_096;

pub(super) struct BatchedLookup<'a> {
    messages: MessageLookup<'a>,
    /// The lookups that wait for the next batch: the revision of each key-value pair, and its approximate encoded
    /// length.
    pending: SmallVec<[(Revision, usize); LOOKUPS_TOGETHER]>,
    previous: i64,
    /// Offset in the response at which the last key-value pair starts.
    last: usize,
}

impl<'a> BatchedLookup<'a> {
    pub fn new(messages: MessageLookup<'a>, out: &[u8]) -> BatchedLookup<'a> {
        BatchedLookup { messages, pending: SmallVec::new(), previous: 0, last: out.len() }
    }

    /// Appends a key-value pair to `out`, or queues it so that its value is looked up together with others and appended
    /// later.
    #[inline]
    pub fn add(
        &mut self,
        query: &Query<'_>,
        entry: &Entry<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), MvccError> {
        let Entry { revision, meta, prefix } = entry;
        let is_far = std::mem::replace(&mut self.previous, revision.main).abs_diff(revision.main)
            >= NEAR_REVISIONS;
        let can_wait =
            is_far && matches!(query.values, Values::Whole) && meta.value_len <= VALUE_BYTES_MAX;
        // Pending keys sort before this one, so they must be written first.
        if !can_wait || self.pending.len() == LOOKUPS_TOGETHER {
            self.flush(query, out)?;
        }
        if can_wait {
            self.pending.push((*revision, prefix.len() + meta.value_len as usize));
            return Ok(());
        }
        self.last = out.len();
        query.write(&self.messages, entry, out)
    }

    /// Looks up the queued key-value pairs and appends them to `out`. Returns the offset in `out` at which the last
    /// pair starts.
    #[inline]
    pub fn flush(&mut self, query: &Query<'_>, out: &mut Vec<u8>) -> Result<usize, MvccError> {
        if !self.pending.is_empty() {
            self.messages.together(&self.pending, |stored| {
                self.last = out.len();
                stored.put(out, query.field)
            })?;
            self.pending.clear();
        }
        Ok(self.last)
    }
}
