//! Reads the versions that compaction keeps: their sizes for a range of keys, or their contents for one key.
//!
//! A key keeps its versions after the compact revision, and the one that was visible at it. So a result does not depend
//! on how far the removal has progressed.

use super::error::MvccError;
use super::keys::{KEY, KeyBuf, unescape};
use super::reader::{Entry, Reader, entry};
use super::record::{KeyValue, put_message};
use super::revision::Revision;
use crate::usage::Sums;

/// Decides which versions of a key are kept. They must be offered newest first.
#[derive(Default)]
struct Kept {
    is_at_end: bool,
}

impl Kept {
    fn has(&mut self, entry: &Entry<'_>, compact: i64) -> bool {
        entry.revision.main > compact
            || (!std::mem::replace(&mut self.is_at_end, true) && !entry.meta.tombstone)
    }
}

/// A scan of the index of keys in several steps. It reads no values. All steps need the same version of the store.
pub(crate) struct SizeScan {
    /// The tree key of the next entry.
    next: Vec<u8>,
    end: Option<Vec<u8>>,
    /// The current key, in its escaped and its plain form.
    escaped: Vec<u8>,
    key: Vec<u8>,
    sums: Sums,
    kept: Kept,
}

impl SizeScan {
    /// Scans the keys from `start` up to, but without, `end`.
    pub fn new(start: &[u8], end: Option<&[u8]>) -> SizeScan {
        let bound = |key: &[u8]| KeyBuf::of(key).prefix().to_vec();
        let (next, end) = (bound(start), end.map(bound));
        let (escaped, key, sums, kept) = Default::default();
        SizeScan { next, end, escaped, key, sums, kept }
    }

    /// Reads up to `budget` versions, and passes each complete key to `visit`. Returns true at the end.
    pub fn step(
        &mut self,
        reader: &Reader<'_>,
        budget: usize,
        mut visit: impl FnMut(&[u8], Sums),
    ) -> Result<bool, MvccError> {
        let mut cursor = reader.view.cursor(KEY);
        cursor.read_ahead();
        let mut found = cursor.seek(&self.next)?;
        for _ in 0..budget {
            let is_over = !found || self.end.as_ref().is_some_and(|end| &end[..] <= cursor.key());
            let entry = if is_over { None } else { Some(entry(&cursor)?) };
            let is_newest = entry.as_ref().is_none_or(|entry| entry.prefix != self.escaped);
            if is_newest && self.sums.versions > 0 {
                visit(&self.key, std::mem::take(&mut self.sums));
            }
            let Some(entry) = entry else { return Ok(true) };
            if is_newest {
                self.kept = Kept::default();
                self.escaped.clear();
                self.escaped.extend_from_slice(entry.prefix);
                self.key.clear();
                match entry.prefix.split_last_chunk::<2>() {
                    Some((key, _)) if memchr::memchr(0, key).is_none() => {
                        self.key.extend_from_slice(key)
                    }
                    _ => unescape(entry.prefix, |part| self.key.extend_from_slice(part)),
                }
            }
            if self.kept.has(&entry, reader.revisions.compact) {
                let bytes = entry.meta.value_len.saturating_add(self.key.len() as u64);
                self.sums.add_version(bytes, is_newest && !entry.meta.tombstone);
            }
            found = cursor.next()?;
        }
        if found {
            self.next = cursor.key().to_vec();
        } else if self.sums.versions > 0 {
            visit(&self.key, std::mem::take(&mut self.sums));
        }
        Ok(!found)
    }
}

impl Reader<'_> {
    /// Appends the kept versions of `key` up to `revision`, newest first, each as a `mvccpb.KeyValue` in the protobuf
    /// field `field`. It stops at `limit` versions or after `bytes_max` bytes, and then returns whether there are more.
    pub(crate) fn put_versions(
        &self,
        key: &[u8],
        revision: i64,
        (limit, bytes_max): (usize, usize),
        (out, field): (&mut Vec<u8>, u8),
    ) -> Result<bool, MvccError> {
        let (mut escaped, mut kept) = (KeyBuf::of(key), Kept::default());
        let mut cursor = self.view.cursor(KEY);
        // Below the compact revision, only the search from that revision finds the one version that is kept.
        let from = Revision::new(revision.max(self.revisions.compact), u32::MAX);
        let (mut found, mut count) = (cursor.seek(escaped.version(from))?, 0);
        while found && cursor.key().starts_with(escaped.prefix()) {
            let entry = entry(&cursor)?;
            if !kept.has(&entry, self.revisions.compact) || entry.revision.main > revision {
                break;
            }
            if count == limit || out.len() >= bytes_max {
                return Ok(true);
            }
            if entry.meta.tombstone {
                let deleted =
                    KeyValue { key, modified: entry.revision.main, ..KeyValue::default() };
                put_message(out, field, &deleted);
            } else {
                self.stored(entry.revision)?.put(out, field)?;
            }
            (found, count) = (cursor.next()?, count + 1);
        }
        Ok(false)
    }
}
