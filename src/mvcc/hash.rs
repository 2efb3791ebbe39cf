//! Hashes for comparing members with each other, and with a real etcd.
//!
//! HashKV follows etcd (`server/storage/mvcc/hash.go` of 3.7.1). For a revision R and the compact revision C, it is the
//! CRC-32C of the bytes `key`, followed by each change's bucket key and message, in order. It omits:
//!
//! - changes above R;
//! - changes up to C that are tombstones, or are not the newest version of their key up to R. But if no key exists at
//!   R, it includes each key's newest version up to C, which is what a compaction leaves.
//!
//! The second rule describes a finished compaction, so the hash does not depend on how far the removal has progressed.
//! etcd's hash briefly does, if no key exists at R. etcd also caches the hashes of its last ten compactions, computed
//! with the previous compact revision; this layer always recomputes.
//!
//! The record of a bumped revision (`bump.rs`) counts as a key that exists.
//!
//! HashKV also checks the indexes against each change (`index_check.rs`), because no hash covers them.

use std::borrow::Cow;

use super::bump::Bump;
use super::error::MvccError;
use super::index_check::IndexCheck;
use super::keys::{Interval, KeyBuf, REV};
use super::reader::Reader;
use super::record::Record;
use super::revision::Revision;
use super::stored::Stored;
use crate::store::cost::BYTES_PER_UNIT;

const BUCKET: &[u8] = b"key";
/// Maximum bytes of messages that one step hashes, whatever its budget of changes. Decompressing and hashing that much
/// takes less than a millisecond.
const STEP_BYTES_MAX: usize = 2 << 20;

/// A HashKV computation that runs in several steps. The store may change between steps: new changes are above the
/// hashed revision, and the changes that a compaction removes are not part of the hash.
#[derive(Clone, Debug)]
pub struct HashKv {
    crc: u32,
    revision: i64,
    compact: i64,
    /// Whether any key exists at the hashed revision. As in etcd, this selects which versions at or below the compact
    /// revision are hashed. If true, they are those visible at the hashed revision; if false, those visible at the
    /// compact revision.
    keeps: bool,
    next: Revision,
    bump: Bump,
    /// A second running CRC that also covers the empty record that etcd writes for a restore with `--bump-revision`.
    /// `None` if there is no such record. `crc` never covers it.
    bumped_crc: Option<u32>,
}

/// The result of a HashKV request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashKvValue {
    pub hash: u32,
    /// The compact revision that the hash was computed with; -1 if there has been no compaction.
    pub compact_revision: i64,
    pub hash_revision: i64,
}

impl HashKv {
    /// Starts a hash up to `revision`; 0 means the current one. As in etcd, a negative revision hashes no changes.
    pub fn begin(reader: &Reader<'_>, revision: i64) -> Result<HashKv, MvccError> {
        let revision = if revision < 0 { revision } else { reader.resolve(revision)? };
        let everything = Interval::new(b"\0", b"\0");
        let compact = reader.revisions.compact;
        let bump = Bump::ahead_of(reader.view, Revision::default())?;
        Ok(HashKv {
            bump,
            bumped_crc: (bump.is_ahead() && revision > 0).then(|| crc32c::crc32c(BUCKET)),
            crc: crc32c::crc32c(BUCKET),
            revision,
            compact,
            keeps: compact > 0 && revision > 0 && reader.count_at(everything, revision)? > 0,
            next: Revision::default(),
        })
    }

    /// The revision of the next change to hash.
    pub fn position(&self) -> Revision {
        self.next
    }

    /// Hashes up to `budget` changes. Returns the result once it is complete.
    ///
    /// The store may change between steps. After a compaction, the hash restarts or fails with
    /// [`MvccError::Compacted`].
    pub fn step(
        &mut self,
        reader: &Reader<'_>,
        budget: usize,
    ) -> Result<Option<HashKvValue>, MvccError> {
        // Which changes are omitted depends on the compact revision, so the partial CRC is useless now.
        if reader.revisions.compact != self.compact {
            *self = HashKv::begin(reader, self.revision)?;
        }
        let mut check = IndexCheck::default();
        let value = reader.view.verified_twice(|| self.add_changes(reader, budget, &mut check))?;
        check.run(reader).map(|()| value)
    }

    fn add_changes<'a>(
        &mut self,
        reader: &Reader<'a>,
        budget: usize,
        check: &mut IndexCheck<'a>,
    ) -> Result<Option<HashKvValue>, MvccError> {
        let mut cursor = reader.view.cursor(REV);
        cursor.read_ahead();
        let mut found = cursor.seek(&self.next.to_bytes())?;
        let mut bytes = 0;
        for _ in 0..budget {
            if bytes >= STEP_BYTES_MAX {
                break;
            }
            let malformed = || MvccError::damaged("a record of a change is malformed");
            let revision = if found {
                Revision::from_bytes(cursor.key()).ok_or_else(malformed)?
            } else {
                // The end of the history sorts after every revision, and so ends the hash below.
                Revision::new(i64::MAX, 0)
            };
            if let Some(crc) = &mut self.bumped_crc {
                self.bump.pass(Some(revision), |key| *crc = crc32c::crc32c_append(*crc, key));
            }
            if revision.main > self.revision {
                return Ok(Some(self.value()));
            }
            let record = Record::decode(cursor.value()?).ok_or_else(malformed)?;
            let message = message_of(reader, revision, &record)?;
            check.add(revision, &record, &message)?;
            bytes += message.len();
            reader.view.charge(message.len() as u64 / BYTES_PER_UNIT);
            if self.takes(reader, revision, &record, self.keeps)? {
                add_change(&mut self.crc, revision, &record, &message);
            }
            if let Some(mut crc) = self.bumped_crc
                // The bump record counts as an existing key, so `keeps` is always true for this hash.
                && self.takes(reader, revision, &record, true)?
            {
                add_change(&mut crc, revision, &record, &message);
                self.bumped_crc = Some(crc);
            }
            self.next = revision.next();
            found = cursor.next()?;
        }
        Ok(None)
    }

    fn takes(
        &self,
        reader: &Reader<'_>,
        revision: Revision,
        record: &Record<'_>,
        keeps: bool,
    ) -> Result<bool, MvccError> {
        if revision.main > self.compact {
            return Ok(true);
        }
        if record.tombstone {
            return Ok(false);
        }
        let newest_up_to = if keeps { self.revision } else { self.compact };
        // A finished compaction has left only the newest versions, so the lookup is not needed.
        if newest_up_to == reader.revisions.removed {
            return Ok(true);
        }
        let key = record.key().ok_or_else(|| MvccError::damaged("a stored message has no key"))?;
        let visible = reader.visible(&mut KeyBuf::of(key), newest_up_to)?;
        Ok(visible.is_some_and(|version| version.revision == revision))
    }

    fn value(&self) -> HashKvValue {
        let hash = self.bumped_crc.unwrap_or(self.crc);
        HashKvValue { hash, compact_revision: self.compact, hash_revision: self.revision }
    }

    /// The finished hash, excluding the empty record that etcd writes for a restore with `--bump-revision`. ringd
    /// members compare this hash, because releases before 0.3.0 dropped that record on import.
    pub(crate) fn without_bump(&self) -> u32 {
        self.crc
    }
}

/// Computes the hash of etcd's `key` bucket (all stored puts and deletes) for the `Hash` RPC. As in etcd, the result
/// changes while a compaction removes old versions.
#[derive(Clone, Debug)]
pub struct HashBucket {
    crc: u32,
    next: Revision,
}

impl HashBucket {
    /// Starts hashing etcd's `key` bucket. `crc` is the CRC-32C of the buckets whose names sort before `key`.
    pub fn begin(crc: u32) -> HashBucket {
        HashBucket { crc: crc32c::crc32c_append(crc, BUCKET), next: Revision::default() }
    }

    /// The revision of the next change to hash.
    pub fn position(&self) -> Revision {
        self.next
    }

    /// Hashes up to `budget` changes. Returns the CRC once it is complete.
    pub fn step(&mut self, reader: &Reader<'_>, budget: usize) -> Result<Option<u32>, MvccError> {
        reader.view.verified_twice(|| self.add_changes(reader, budget))
    }

    fn add_changes(
        &mut self,
        reader: &Reader<'_>,
        budget: usize,
    ) -> Result<Option<u32>, MvccError> {
        let mut cursor = reader.view.cursor(REV);
        cursor.read_ahead();
        let mut found = cursor.seek(&self.next.to_bytes())?;
        let mut bump = Bump::ahead_of(reader.view, self.next)?;
        let mut bytes = 0;
        for _ in 0..budget {
            if bytes >= STEP_BYTES_MAX {
                break;
            }
            if !found {
                bump.pass(None, |key| self.crc = crc32c::crc32c_append(self.crc, key));
                return Ok(Some(self.crc));
            }
            let malformed = || MvccError::damaged("a record of a change is malformed");
            let revision = Revision::from_bytes(cursor.key()).ok_or_else(malformed)?;
            let record = Record::decode(cursor.value()?).ok_or_else(malformed)?;
            bump.pass(Some(revision), |key| self.crc = crc32c::crc32c_append(self.crc, key));
            let message = message_of(reader, revision, &record)?;
            bytes += message.len();
            reader.view.charge(message.len() as u64 / BYTES_PER_UNIT);
            add_change(&mut self.crc, revision, &record, &message);
            self.next = revision.next();
            found = cursor.next()?;
        }
        Ok(None)
    }
}

fn message_of<'a>(
    reader: &Reader<'a>,
    revision: Revision,
    record: &Record<'a>,
) -> Result<Cow<'a, [u8]>, MvccError> {
    Stored::new(reader.view, revision, record).in_order().whole()
}

fn add_change(crc: &mut u32, revision: Revision, record: &Record<'_>, message: &[u8]) {
    let mut buffer = [0; 18];
    let key = revision.write_bucket_key(record.tombstone, &mut buffer);
    *crc = crc32c::crc32c_append(crc32c::crc32c_append(*crc, key), message);
}
