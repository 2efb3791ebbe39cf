//! Imports a history from etcd: the entries of its `key` bucket, in order.
//!
//! The result is the same as if the changes had been applied here. Compacted changes are missing, as they would be
//! here, so a change's predecessor is the newest remaining version of its key.

use super::error::MvccError;
use super::keys::{KEY, KeyBuf, LEASE_KEYS, META, lease_key, meta};
use super::reader::{Reader, Revisions, Version};
use super::record::{KeyMeta, KeyValue, NewRecord};
use super::revision::Revision;
use super::{bump, chunks, compression};
use crate::store::Store;

/// Why an import has failed.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    #[error("a key of the bucket `key` is not a revision")]
    Revision,
    #[error("the revisions of the bucket `key` are out of order")]
    Order,
    #[error("the change at revision {0} is not readable")]
    Change(i64),
    #[error(transparent)]
    Store(#[from] MvccError),
}

/// An import of etcd's `key` bucket (all stored puts and deletes), while it is in progress.
#[derive(Debug, Default)]
pub struct Import {
    last: Revision,
    /// The revision of the last imported empty record, which etcd writes for a restore with `--bump-revision`.
    bump: Option<i64>,
    /// Whether large values are stored compressed.
    pub(crate) compresses: bool,
}

impl Import {
    /// The newest imported revision; 0 before the first.
    pub fn revision(&self) -> i64 {
        self.last.main
    }

    pub(crate) fn note_bump(&mut self, revision: i64) {
        self.bump = Some(revision);
    }

    /// Imports the next put or delete from etcd's `key` bucket. After an error, the store must be discarded.
    pub fn change(
        &mut self,
        store: &mut Store,
        bucket_key: &[u8],
        message: &[u8],
    ) -> Result<(), ImportError> {
        let (revision, tombstone) =
            Revision::from_bucket_key(bucket_key).ok_or(ImportError::Revision)?;
        // Each change is linked to the newest version of its key so far, which is only right in revision order.
        if revision <= self.last {
            return Err(ImportError::Order);
        }
        self.last = revision;
        if message.is_empty() && !tombstone {
            // An empty record without a key is how etcd raises the revision after a restore.
            self.note_bump(revision.main);
            return Ok(());
        }
        let malformed = || ImportError::Change(revision.main);
        let kv = KeyValue::decode(message).ok_or_else(malformed)?;
        let is_put = kv.version > 0 && kv.create > 0 && kv.modified == revision.main;
        // etcd stores only the key for a delete, and all revision fields for a put. The record's flags are derived from
        // `version`, so it must agree with the bucket key.
        if kv.key.is_empty() || tombstone == is_put || (tombstone && kv.version != 0) {
            return Err(malformed());
        }
        write(store, revision, kv, self.compresses)?;
        Ok(())
    }

    /// Finishes the import. `scheduled` and `finished` are the revisions of etcd's last scheduled and last finished
    /// compaction, or -1 for none. An unfinished compaction continues in the background as usual.
    pub fn finish(self, store: &mut Store, scheduled: i64, finished: i64) -> Result<(), MvccError> {
        if let Some(revision) = self.bump.filter(|revision| *revision <= scheduled) {
            bump::save(store, revision)?;
        }
        let finished = finished.min(scheduled);
        let bounds = [(meta::COMPACT_SCHEDULED, scheduled), (meta::COMPACT_FINISHED, finished)];
        for (name, revision) in bounds.into_iter().filter(|&(_, revision)| revision >= 0) {
            store.put(META, name, &revision.to_be_bytes(), false)?;
        }
        if scheduled >= 0 {
            // Start where the compaction after `finished` would start, so that an unfinished one is completed.
            let cursor = Revision::new(finished.max(0), 0);
            store.put(META, meta::COMPACT_CURSOR, &cursor.to_bytes(), false)?;
        }
        Ok(())
    }
}

fn write(
    store: &mut Store,
    revision: Revision,
    kv: KeyValue<'_>,
    compresses: bool,
) -> Result<(), MvccError> {
    let mut key = KeyBuf::of(kv.key);
    // The current and compact revisions do not matter for this read.
    let revisions = Revisions { current: i64::MAX, compact: -1, removed: -1 };
    let newest = Reader::new(store.view(), revisions).newest(&key)?;
    // The predecessor may be a tombstone, but only a live version has a counted flag and a lease to give up.
    let live = newest.filter(|version: &Version| !version.meta.tombstone);
    let is_put = kv.version > 0;
    let meta = match is_put {
        true => KeyMeta {
            tombstone: false,
            create: kv.create,
            version: kv.version,
            lease: kv.lease,
            value_len: kv.value.len() as u64,
        },
        false => KeyMeta::TOMBSTONE,
    };
    let mut buffer = KeyMeta::buffer();
    let value = meta.encode(&mut buffer);
    match live {
        None => store.put(KEY, key.version(revision), value, is_put)?,
        Some(live) => {
            let mut former = KeyBuf::of(kv.key);
            let former = former.version(live.revision);
            if !store.put_before(KEY, key.version(revision), value, is_put, former)? {
                return Err(MvccError::damaged("a version of a key vanished"));
            }
        }
    }
    let record = NewRecord { prev: newest.map(|version| version.revision), kv };
    if !(compresses && compression::write(store, revision, &record)?) {
        chunks::write(store, revision, record, true)?;
    }
    let old_lease = live.map_or(0, |live| live.meta.lease);
    if old_lease != meta.lease {
        if old_lease != 0 {
            store.delete(LEASE_KEYS, &lease_key(old_lease, kv.key))?;
        }
        if meta.lease != 0 {
            store.put(LEASE_KEYS, &lease_key(meta.lease, kv.key), &[], false)?;
        }
    }
    Ok(())
}
