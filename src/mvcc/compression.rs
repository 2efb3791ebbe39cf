//! Stores large values compressed, and updates as differences from an earlier value of the same key.
//!
//! A *base* is a value that was compressed alone. It is stored in the BASES tree, under the revision that wrote it. The
//! record of a put replaces its value with a descriptor, which names a base:
//!
//! ```text
//! descriptor  base: main, sub, number of chunks, length of its value    varints
//!             updates since the base, lease                             varints
//!             difference from the base (lz4.rs)                         the rest; empty if the value is the base
//! ```
//!
//! Invariants:
//!
//! - A read decompresses one base and at most one difference, however long the history is.
//! - The versions that use a base are consecutive versions of one key. Compaction removes versions oldest first, so a
//!   base is removed with the first version whose successor does not use it.
//! - Compression is local to a member. It changes no response, hash or backup.

use smallvec::SmallVec;

use super::error::MvccError;
use super::keys::{BASES, REV};
use super::record::{COMPRESSED_VALUE_BYTES_MAX, NewRecord, Record, Rest, int_len, put_lease};
use super::revision::Revision;
use super::stored::Stored;
use super::wire::{put_varint, take_varint};
use super::{chunks, lz4, scratch};
use crate::store::{Store, Tree, View};

/// The tree that holds the bases. A member that expands all records has no use for it.
pub(crate) const TREE: Tree = BASES;

/// Minimum length in bytes of a value that is stored compressed. A shorter one hardly saves what its base costs.
const VALUE_BYTES_MIN: usize = 512;
/// A value is stored compressed only if that saves at least one part in this many, or if its updates are likely to.
const SAVED_SHARE_MIN: usize = 8;
/// Limits how many updates share a base. An update starts a new base if its difference, multiplied by the number of
/// updates since the old base, exceeds this many times the base's stored size. So a large early change is not stored
/// again with every later update, and new bases add at most a quarter to the differences.
const REPEATED_BASES_MAX: usize = 4;

/// The cost of compressing one byte. Decompressing it costs one unit.
const COMPRESSION_COST: u64 = 2;

/// The compressed bytes of a base, as they are stored.
type Chunks<'a> = SmallVec<[&'a [u8]; 4]>;

/// A compressed value in the BASES tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Base {
    revision: Revision,
    chunks: u8,
    value_len: usize,
}

/// The decoded form of what a record stores in place of a compressed value.
struct Descriptor<'a> {
    base: Base,
    /// The number of versions after the one that wrote the base, up to and including this one.
    updates: u32,
    lease: i64,
    difference: &'a [u8],
}

impl<'a> Descriptor<'a> {
    fn decode(mut bytes: &'a [u8]) -> Option<Descriptor<'a>> {
        let mut next = || take_varint(&mut bytes);
        let revision = Revision::new(next()?.try_into().ok()?, next()?.try_into().ok()?);
        let (chunks, value_len) = (next()?.try_into().ok()?, next()?.try_into().ok()?);
        let (updates, lease) = (next()?.try_into().ok()?, next()? as i64);
        let base = Base { revision, chunks, value_len };
        (value_len <= COMPRESSED_VALUE_BYTES_MAX).then_some(Descriptor {
            base,
            updates,
            lease,
            difference: bytes,
        })
    }

    fn of(record: &Record<'a>) -> Option<Descriptor<'a>> {
        let Some(Rest::Compressed { descriptor, .. }) = record.rest else { return None };
        Descriptor::decode(descriptor)
    }

    fn encode(&self) -> Vec<u8> {
        let Base { revision, chunks, value_len } = self.base;
        let mut out = Vec::with_capacity(self.difference.len() + 32);
        let base = [revision.main as u64, revision.sub.into(), chunks.into(), value_len as u64];
        for number in base.into_iter().chain([self.updates.into(), self.lease as u64]) {
            put_varint(&mut out, number);
        }
        out.extend_from_slice(self.difference);
        out
    }
}

impl Base {
    /// The base that the value of `record` needs, if that value is compressed.
    pub fn of(record: &Record<'_>) -> Option<Base> {
        Descriptor::of(record).map(|descriptor| descriptor.base)
    }

    /// The revision of the put that wrote this base.
    pub fn revision(self) -> Revision {
        self.revision
    }

    pub fn remove(self, store: &mut Store) -> Result<(), MvccError> {
        chunks::remove(store, BASES, self.revision, self.chunks)
    }

    /// Reads the leaves that [`Base::remove`] would change. Residency probes use this.
    pub fn touch_leaves(self, view: View<'_>) {
        chunks::touch_leaves(view, BASES, self.revision, self.chunks);
    }

    /// Reads the base's compressed bytes.
    fn read(self, view: View<'_>, reads_ahead: bool) -> Result<Chunks<'_>, MvccError> {
        let mut parts = Chunks::new();
        chunks::visit(view, (BASES, self.revision, self.chunks), reads_ahead, &mut |chunk| {
            parts.push(chunk)
        })?;
        Ok(parts)
    }

    /// Decompresses the bytes that [`Base::read`] has returned, as far as the first `len` bytes of an update need them, and
    /// lends them to `work`.
    fn decompressed<T>(
        self,
        chunks: &Chunks<'_>,
        len: usize,
        work: impl FnOnce(&[u8]) -> Option<T>,
    ) -> Option<T> {
        scratch::with(lz4::base_beginning_len(len, self.value_len), |value| {
            scratch::joined(chunks, |compressed| lz4::decompress(None, compressed, value))?;
            work(value)
        })
    }
}

/// Whether it is worth trying to compress a value.
pub(super) fn may_help(value: &[u8]) -> bool {
    (VALUE_BYTES_MIN..=COMPRESSED_VALUE_BYTES_MAX).contains(&value.len())
        && !lz4::looks_random(value)
}

/// Stores a put under its `revision`, with a compressed value. Returns false and stores nothing if the value is small,
/// or neither compresses nor resembles the key's previous value.
pub(super) fn write(
    store: &mut Store,
    revision: Revision,
    record: &NewRecord<'_>,
) -> Result<bool, MvccError> {
    let (value, lease) = (record.kv.value, record.kv.lease);
    if !may_help(value) {
        return Ok(false);
    }
    store.charge(COMPRESSION_COST * value.len() as u64);
    let descriptor = match as_difference(store.view(), record) {
        Some(descriptor) => descriptor,
        None => {
            let is_useful = |compressed: &Vec<u8>| {
                compressed.len() <= compressed_bytes_max(value)
                    || resembles_previous(store.view(), record) == Some(true)
            };
            let Some(compressed) = lz4::compress(None, value, usize::MAX).filter(is_useful) else {
                return Ok(false);
            };
            let chunks = chunks::append(store, BASES, revision, &compressed)?;
            let base = Base { revision, chunks, value_len: value.len() };
            Descriptor { base, updates: 0, lease, difference: &[] }.encode()
        }
    };
    store.put(REV, &revision.to_bytes(), &record.encode_compressed(&descriptor), false)?;
    Ok(true)
}

/// Encodes the descriptor of a put that reuses the base of the key's previous version. Returns `None` if there is no
/// such base, or if a new one is better.
///
/// A base that cannot be read counts as missing, so that a key with a corrupt value can still be overwritten. Reads and
/// the scrubber report the corruption.
fn as_difference(view: View<'_>, record: &NewRecord<'_>) -> Option<Vec<u8>> {
    let prev = Descriptor::of(&previous(view, record)?.1)?;
    let (base, updates) = (prev.base, prev.updates.checked_add(1)?);
    let value = record.kv.value;
    // A short value must not keep a long base from being removed.
    if base.value_len > 2 * value.len() {
        return None;
    }
    let chunks = base.read(view, false).ok()?;
    let stored: usize = chunks.iter().map(|chunk| chunk.len()).sum();
    let by_base = (stored / 2).min(stored * REPEATED_BASES_MAX / updates as usize);
    let difference = base.decompressed(&chunks, value.len(), |dictionary| {
        view.charge(dictionary.len() as u64);
        lz4::compress(Some(dictionary), value, by_base.min(compressed_bytes_max(value)))
    })?;
    Some(Descriptor { base, updates, lease: record.kv.lease, difference: &difference }.encode())
}

/// Whether a put would shrink to half as a difference from the key's previous value. Its next update probably will too, so
/// it is worth a base even if it does not compress alone, as hex or base64 text does not.
fn resembles_previous(view: View<'_>, record: &NewRecord<'_>) -> Option<bool> {
    let (revision, prev) = previous(view, record)?;
    let (prev, value) = (Stored::new(view, revision, &prev), record.kv.value);
    // Reading a much longer value could cost far more than the put itself.
    if prev.encoded_len() > 2 * (record.kv.key.len() + value.len()) {
        return Some(false);
    }
    view.charge(COMPRESSION_COST * value.len() as u64);
    Some(lz4::compress(Some(&prev.value().ok()?), value, value.len() / 2).is_some())
}

/// The previous put of a put's key, if there is one that can be read.
fn previous<'a>(view: View<'a>, record: &NewRecord<'_>) -> Option<(Revision, Record<'a>)> {
    // The predecessor of a new key is a tombstone.
    let revision = record.prev.filter(|_| record.kv.version > 1)?;
    Some((revision, Record::decode(view.get(REV, &revision.to_bytes()).ok()??)?))
}

fn compressed_bytes_max(value: &[u8]) -> usize {
    value.len() - value.len() / SAVED_SHARE_MIN
}

/// The compressed value of a record, ready to be read.
pub(super) struct Compressed<'a> {
    descriptor: Descriptor<'a>,
    pub value_len: usize,
    /// The compressed bytes of the base.
    base: Chunks<'a>,
    view: View<'a>,
}

impl<'a> Compressed<'a> {
    /// Reads the base that `descriptor` names. `len` is the length of the value and the lease field. Disk read-ahead is
    /// used if the base was written at the revision `ahead_of`.
    pub fn read(
        view: View<'a>,
        descriptor: &'a [u8],
        len: u32,
        ahead_of: Option<Revision>,
    ) -> Result<Compressed<'a>, MvccError> {
        let descriptor = Descriptor::decode(descriptor).ok_or_else(malformed)?;
        let value_len =
            (len as usize).checked_sub(int_len(descriptor.lease)).ok_or_else(malformed)?;
        let base = descriptor.base.read(view, ahead_of == Some(descriptor.base.revision))?;
        Ok(Compressed { descriptor, value_len, base, view })
    }

    /// Appends at least the first `wanted` bytes of the value, or all of it if it is shorter.
    pub fn append_beginning(&self, wanted: usize, out: &mut Vec<u8>) -> Result<(), MvccError> {
        let (start, len) = (out.len(), lz4::beginning_len(wanted, self.value_len));
        out.resize(start + len, 0);
        let Descriptor { base, difference, .. } = self.descriptor;
        let base_len =
            if difference.is_empty() { 0 } else { lz4::base_beginning_len(len, base.value_len) };
        self.view.charge((base_len + len) as u64);
        let value = &mut out[start..];
        let expanded = match difference {
            [] => scratch::joined(&self.base, |base| lz4::decompress(None, base, value)),
            _ => base.decompressed(&self.base, len, |base| {
                lz4::decompress(Some(base), difference, value)
            }),
        };
        expanded.ok_or_else(malformed)
    }

    /// Appends the end of the `KeyValue`: the value and the lease field.
    pub fn append(&self, out: &mut Vec<u8>) -> Result<(), MvccError> {
        self.append_beginning(self.value_len, out)?;
        put_lease(out, self.descriptor.lease);
        Ok(())
    }
}

/// Reads the pages of the base that `descriptor` names, without decompressing it.
pub(super) fn touch(view: View<'_>, descriptor: &[u8]) -> Result<(), MvccError> {
    let base = Descriptor::decode(descriptor).ok_or_else(malformed)?.base;
    chunks::visit(view, (BASES, base.revision, base.chunks), false, &mut |_| {})
}

fn malformed() -> MvccError {
    MvccError::damaged("a compressed value is malformed")
}

/// Decodes the entry `key` of `tree` if it is a record with a compressed value. Returns what precedes the `KeyValue` in
/// the uncompressed form of the record, and the `KeyValue`.
fn compressed_entry<'a>(
    view: View<'a>,
    tree: Tree,
    key: &[u8],
    value: &'a [u8],
) -> Option<(Vec<u8>, Stored<'a>)> {
    let revision = Revision::from_bytes(key).filter(|_| tree == REV)?;
    let record =
        Record::decode(value).filter(|it| matches!(it.rest, Some(Rest::Compressed { .. })))?;
    Some((record.whole_header(), Stored::new(view, revision, &record).in_order()))
}

/// Returns the uncompressed form of an entry, for a member that cannot read compressed records. Returns `None` if the
/// entry is not compressed.
pub(crate) fn expanded(
    view: View<'_>,
    tree: Tree,
    key: &[u8],
    value: &[u8],
) -> Result<Option<Vec<u8>>, MvccError> {
    let Some((mut whole, stored)) = compressed_entry(view, tree, key, value) else {
        return Ok(None);
    };
    stored.append(&mut whole)?;
    Ok(Some(whole))
}

/// Adds up, in steps, how many bytes the records of a store grow by if all values are stored uncompressed.
#[derive(Default)]
pub(crate) struct Expansion {
    next: Revision,
    bytes: i64,
}

impl Expansion {
    /// Reads about `budget` more bytes of records. Returns the sum once all are read. Each call must get the same view.
    pub fn step(&mut self, view: View<'_>, budget: usize) -> Result<Option<i64>, MvccError> {
        let mut cursor = view.cursor(REV);
        cursor.read_ahead();
        let (mut found, mut read) = (cursor.seek(&self.next.to_bytes())?, 0);
        while found && read < budget {
            let (key, value) = (cursor.key(), cursor.value()?);
            if let Some((header, stored)) = compressed_entry(view, REV, key, value) {
                self.bytes += (header.len() + stored.encoded_len()) as i64 - value.len() as i64;
            }
            read += key.len() + value.len();
            self.next = Revision::from_bytes(key).ok_or_else(malformed)?.next();
            found = cursor.next()?;
        }
        Ok((!found).then_some(self.bytes))
    }
}
