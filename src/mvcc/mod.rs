//! etcd's multi-version key-value store (MVCC), built on the trees of [`crate::store`].
//!
//! Every transaction that changes something creates a new revision. A key can be read at any revision from the compact
//! revision on, and changes can be iterated in revision order.
//!
//! - [`keys`], [`record`], [`revision`]: the byte layout of the trees. [`chunks`], [`compression`], [`lz4`]: how large
//!   values are stored. [`stored`] hides that from readers.
//! - [`reader`], [`range`], [`large_range`], [`merge_sort`], [`range_stream`], [`count`], [`pagination`], [`compare`],
//!   [`changes`], [`versions`], [`hash`], [`index_check`], [`overlap`], [`export`]: reads.
//! - [`response`]: response bodies, parts of which may be encoded later.
//! - [`write`], [`txn`], [`long_write`], [`compact`]: writes. [`import`]: importing a history from etcd.
//!
//! Invariants:
//!
//! - The REV tree has a record for every change that a valid read or watch can see. The KEY tree has an entry for
//!   exactly the same changes.
//! - The current revision is the greatest one in REV, because compaction never removes the last change. So it need not
//!   be stored separately, and cannot decrease.
//! - The only state outside the store is in [`Mvcc`]: a few numbers, and a bounded cache for paginated lists. Nothing
//!   grows with the number of keys.
//!
//! Requests must already be validated (no empty key, known enum values, no duplicate puts). An invalid request does no
//! harm, but its response is unspecified. This layer knows nothing of Raft, permissions or lease lifetimes, and sees
//! the store as keys and values, not pages.

mod batched_lookup;
pub(crate) mod bump;
mod changes;
pub mod chunks;
mod compact;
mod compare;
mod compat;
pub(crate) mod compression;
mod count;
mod error;
pub mod export;
mod hash;
mod import;
mod index_check;
mod keys;
mod large_range;
mod leased;
mod long_write;
mod lz4;
mod merge_sort;
mod overlap;
mod pagination;
mod range;
mod range_stream;
mod reader;
mod record;
mod residency_probe;
mod response;
mod revision;
mod scratch;
mod stored;
mod txn;
mod versions;
pub mod watch;
mod wire;
mod write;

#[cfg(test)]
pub(crate) mod tests;

pub use changes::{Change, Changes};
pub use compact::Progress;
pub(crate) use compare::KeyRanges;
pub use compat::*;
pub use error::MvccError;
pub use hash::{HashBucket, HashKv, HashKvValue};
pub use import::{Import, ImportError};
pub use keys::{End, Interval};
pub use large_range::{LargeRange, Measured};
pub(crate) use long_write::{LongWrite, Write};
pub(crate) use overlap::Comparison;
pub use range::{RangeOutcome, has_revision_filters, is_default_order};
pub use range_stream::{Chunk, RangeStream};
pub use reader::{GuardedReader, LeaseKeys, Reader, Revisions};
pub(crate) use record::key_and_value;
pub use record::key_of as key_in_message;
pub use residency_probe::ResidencyProbe;
pub use response::LargeResponse;
pub use revision::Revision;
pub(crate) use txn::Path;
pub use txn::{is_read_only, is_serializable};
pub(crate) use versions::SizeScan;
pub use write::Reply;

use crate::proto::etcdserverpb::RangeRequest;
use crate::store::{ReadGuard, Store, View};

/// In-memory MVCC state, mainly the current and the compact revision. All data is in the store. The caller owns the
/// store, commits it, and passes it or a view of it to each call.
#[derive(Debug)]
pub struct Mvcc {
    current: i64,
    compact: i64,
    removed: i64,
    /// The progress of the removal of old versions.
    round: compact::Round,
    /// The revision up to which watch delivery has processed all changes. Each synced watcher was either sent its
    /// events or became unsynced. Compaction removes nothing until this reaches the compact revision.
    pub offered: i64,
    pages: pagination::PageCounts,
    pub counts: Counts,
    put_sum: u64,
    /// Whether new values may be split into chunks that fill the store's pages better. The first ringd release cannot
    /// read split values.
    pub may_cut: bool,
    /// Whether new large values are stored compressed.
    compresses: bool,
    /// Maximum bytes of a write's response that are encoded when the write is applied. The rest is encoded later.
    at_once_bytes: usize,
}

/// Operation counters since startup, for metrics.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    pub puts: u64,
    pub put_bytes: u64,
    pub deletes: u64,
    /// Number of key versions created by puts and deletes.
    pub changes: u64,
    /// Number of changes that compactions have removed.
    pub compacted: u64,
}

impl Mvcc {
    /// Loads the current revision and the compaction state from the store.
    pub fn open(store: &Store) -> Result<Mvcc, MvccError> {
        let (revisions, round) = compact::load(store)?;
        let mut cursor = store.view().cursor(keys::REV);
        let newest = if cursor.last()? {
            Revision::from_bytes(cursor.key())
                .ok_or_else(|| MvccError::damaged("a key of the revision tree is malformed"))?
                .main
        } else {
            0
        };
        Ok(Mvcc {
            // `newest` is 0 in an empty store, and can be below the compact revision after an import.
            current: revisions.current.max(newest),
            compact: revisions.compact,
            removed: revisions.removed,
            round,
            // Until a watch hub reports its position, compaction has nobody to wait for.
            offered: i64::MAX,
            pages: pagination::PageCounts::default(),
            counts: Counts::default(),
            put_sum: 0,
            may_cut: true,
            compresses: false,
            at_once_bytes: response::BYTES_AT_ONCE_MAX,
        })
    }

    /// Sets whether new large values are stored compressed. It is off at first, because releases before 0.3.0 cannot
    /// read such values. Existing values stay as they are.
    pub fn set_compression(&mut self, is_on: bool) {
        self.compresses = is_on;
    }

    /// Encodes less of each response at once while many `writes` wait. No write can pass another, but a deferred response
    /// delays only its own client.
    pub(crate) fn share_responses(&mut self, writes: usize) {
        self.at_once_bytes = (response::BACKLOG_AT_ONCE_BYTES / writes.max(1))
            .clamp(response::BYTES_AT_ONCE_MIN, response::BYTES_AT_ONCE_MAX);
    }

    /// Sum of the hashes of all puts since startup, which members use to detect diverging state. Each hash covers the
    /// key, its metadata and the value's length.
    pub(crate) fn put_sum(&self) -> u64 {
        self.put_sum
    }

    /// The newest revision; 1 in an empty store.
    pub fn current_revision(&self) -> i64 {
        self.current
    }

    /// The compact revision, below which reads fail; -1 if there has been no compaction.
    pub fn compact_revision(&self) -> i64 {
        self.compact
    }

    /// Whether a compaction still has history to remove.
    pub fn compaction_pending(&self) -> bool {
        self.removed != self.compact
    }

    pub fn revisions(&self) -> Revisions {
        Revisions { current: self.current, compact: self.compact, removed: self.removed }
    }

    /// A reader for `view`, which must show the same state as this `Mvcc`.
    pub fn reader<'a>(&'a self, view: View<'a>) -> Reader<'a> {
        self.reader_at(view, self.revisions())
    }

    /// Returns a reader for `view`, which may show an earlier state of the store. `revisions` must be the current and
    /// compact revisions of that state.
    pub fn reader_at<'a>(&'a self, view: View<'a>, revisions: Revisions) -> Reader<'a> {
        Reader { pages: Some(&self.pages), ..Reader::new(view, revisions) }
    }

    /// Returns a handle from which another thread can create a [`Reader`] for one version of the store. `loan` keeps
    /// that version's memory valid meanwhile. `revisions` must be that version's current and compact revisions.
    pub fn guarded_reader(&self, loan: ReadGuard, revisions: Revisions) -> GuardedReader {
        GuardedReader { loan, revisions, pages: self.pages.clone() }
    }

    /// Executes a range request on `view`; see [`Reader::range`].
    pub fn range(
        &self,
        view: View<'_>,
        request: &RangeRequest,
        out: &mut Vec<u8>,
    ) -> Result<RangeOutcome, MvccError> {
        self.reader(view).range(request, out)
    }

    /// Executes a range request on `view`, unless the response is large; see [`Reader::range_up_to`].
    pub fn range_up_to(
        &self,
        view: View<'_>,
        request: &RangeRequest,
        bytes_max: usize,
        out: &mut Vec<u8>,
    ) -> Result<Option<RangeOutcome>, MvccError> {
        self.reader(view).range_up_to(request, bytes_max, out)
    }
}
