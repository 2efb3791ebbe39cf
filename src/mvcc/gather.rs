//! Copies the messages of many keys into an answer.
//!
//! Keys that were written at different times lie all over the history, and the processor waits for memory at each of them.
//! Several such keys are looked up together, so that it waits once for all.

use smallvec::SmallVec;

use super::error::MvccError;
use super::range::{Query, Values};
use super::reader::{Entry, Messages};
use super::revision::Revision;
use crate::store::limits::LOOKUPS_TOGETHER;

/// Changes that are fewer revisions apart mostly share a leaf.
const NEAR_REVISIONS: u64 = 4;
/// Longer values gain nothing, and would let an answer grow far beyond its bound.
const VALUE_BYTES_MAX: u64 = 4_096;

pub(super) struct Gather<'a> {
    messages: Messages<'a>,
    /// With the lengths of their messages, roughly.
    waiting: SmallVec<[(Revision, usize); LOOKUPS_TOGETHER]>,
    previous: i64,
    /// Where the last key begins in the answer.
    last: usize,
}

impl<'a> Gather<'a> {
    pub fn new(messages: Messages<'a>, out: &[u8]) -> Gather<'a> {
        Gather { messages, waiting: SmallVec::new(), previous: 0, last: out.len() }
    }

    /// Appends a key to `out`, now or with one of the next calls.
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
        if !can_wait || self.waiting.len() == LOOKUPS_TOGETHER {
            self.flush(query, out)?;
        }
        if can_wait {
            self.waiting.push((*revision, prefix.len() + meta.value_len as usize));
            return Ok(());
        }
        self.last = out.len();
        query.write(&self.messages, entry, out)
    }

    /// Appends the keys that wait. Returns where the last key begins.
    #[inline]
    pub fn flush(&mut self, query: &Query<'_>, out: &mut Vec<u8>) -> Result<usize, MvccError> {
        if !self.waiting.is_empty() {
            self.messages.together(&self.waiting, |stored| {
                self.last = out.len();
                stored.put(out, query.field)
            })?;
            self.waiting.clear();
        }
        Ok(self.last)
    }
}
