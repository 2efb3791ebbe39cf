//! Checks the indexes against changes in REV.
//!
//! Members compare only their changes, but reads and writes rely on the indexes, and a snapshot copies them. A wrong bit
//! that came before its page's checksum, as from bad memory, would otherwise reach all members unnoticed.

use std::cmp::Reverse;

use super::error::MvccError;
use super::keys::{KEY, KeyBuf, LEASE_KEYS, REV, lease_key};
use super::reader::Reader;
use super::record::{KeyMeta, KeyValue, Record};
use super::revision::Revision;
use crate::store::{Corruption, Cursor};

/// Changes that are looked up together, in the order of their keys, so that each page is verified only once.
#[derive(Default)]
pub(super) struct IndexCheck<'a>(Vec<Expected<'a>>);

struct Expected<'a> {
    key: &'a [u8],
    revision: Revision,
    meta: KeyMeta,
    prev: Option<Revision>,
}

impl<'a> IndexCheck<'a> {
    /// Adds the change at `revision`, whose whole `KeyValue` is `message`.
    pub fn add(
        &mut self,
        revision: Revision,
        record: &Record<'a>,
        message: &[u8],
    ) -> Result<(), MvccError> {
        let (key, KeyValue { create, version, lease, value, .. }) = (record.key())
            .zip(KeyValue::decode(message))
            .ok_or_else(|| MvccError::damaged("a stored message is malformed"))?;
        let value_len = value.len() as u64;
        let meta = KeyMeta { tombstone: record.tombstone, create, version, lease, value_len };
        self.0.push(Expected { key, revision, meta, prev: record.prev });
        Ok(())
    }

    /// Fails unless KEY and LEASE_KEYS agree with all added changes.
    pub fn run(mut self, reader: &Reader<'_>) -> Result<(), MvccError> {
        self.0.sort_unstable_by_key(|it| (it.key, Reverse(it.revision)));
        let (mut cursor, leases) = (reader.view.cursor(KEY), reader.view.lookup(LEASE_KEYS));
        for versions in self.0.chunk_by(|one, other| one.key == other.key) {
            let mut key = KeyBuf::of(versions[0].key);
            advance(&mut cursor, key.prefix())?;
            for (at, Expected { revision, meta, prev, .. }) in versions.iter().enumerate() {
                let entry = key.version(*revision);
                let is_live = at == 0 && is_on(&cursor, entry) && !meta.tombstone;
                advance(&mut cursor, entry)?;
                expect(is_on(&cursor, entry), "the key index lacks a change")?;
                expect(
                    cursor.value()? == meta.encode(&mut KeyMeta::buffer())
                        && cursor.is_counted() == is_live,
                    "the key index contradicts a change",
                )?;
                if is_live && meta.lease != 0 {
                    let attached = leases.get(&lease_key(meta.lease, versions[0].key))?;
                    expect(attached.is_some(), "the lease index lacks a key")?;
                }
                // A compaction removes the change that `prev` names, unless it has passed this one already.
                if let Some(prev) = prev.filter(|_| revision.main >= reader.revisions.removed) {
                    cursor.next()?;
                    expect(
                        is_on(&cursor, key.version(prev))
                            || !reader.view.contains(REV, &prev.to_bytes())?,
                        "the key index contradicts the predecessor of a change",
                    )?;
                }
            }
        }
        Ok(())
    }
}

/// Moves to the first entry at or after `key`, unless the cursor is there already.
fn advance(cursor: &mut Cursor<'_>, key: &[u8]) -> Result<(), MvccError> {
    if !cursor.is_on_entry() || cursor.key() < key {
        cursor.seek_forward(key)?;
    }
    Ok(())
}

fn is_on(cursor: &Cursor<'_>, key: &[u8]) -> bool {
    cursor.is_on_entry() && cursor.key() == key
}

fn expect(holds: bool, what: &'static str) -> Result<(), MvccError> {
    if holds { Ok(()) } else { Err(Corruption::contradiction(what).into()) }
}
