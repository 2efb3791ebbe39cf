//! The wire format of a snapshot.
//!
//! ```text
//! entry   tree u8 | counted u8 (0 or 1) | key length u32 LE | value length u32 LE | key | value
//! end     crc32c of all before, u32 LE
//! ```
//!
//! Entries are sorted by tree number, and by key within a tree. The total length is known in advance: the size of all
//! keys and values, plus a fixed header per entry. Records that the sender stores in chunks are sent whole.
//!
//! Compressed records and their bases are sent as they are stored. The exception is a cluster below the level
//! `version::COMPRESSION`, where the receiver may be unable to read them. The sender has such records there only after
//! a restore. It sends them uncompressed, and first scans them to find the length.

use std::borrow::Cow;

use bytes::{Buf, BytesMut};

use crate::mvcc::compression::{self, Expansion};
use crate::mvcc::{MvccError, chunks};
use crate::store::{Corruption, ReadView, Store, TREES, Tree, View};

pub const ENTRY_HEADER_BYTES: usize = 10;
pub const END_BYTES: usize = 4;
/// Maximum length of a value in a snapshot, equal to the store's own limit. It bounds how much a receiver buffers for
/// one key-value pair.
const FIELD_BYTES_MAX: usize = crate::store::VALUE_BYTES_MAX;

/// The bytes that the entries of `tree` take in a snapshot, if compressed records are sent as they are.
fn tree_bytes(view: View<'_>, tree: Tree) -> u64 {
    let (entries, bytes) = chunks::unchunked_size(view, tree);
    bytes + entries * ENTRY_HEADER_BYTES as u64
}

/// Serializes one unchanging version of the store into the snapshot format, a part at a time.
pub struct Reader {
    read_view: ReadView,
    /// The number of the store's B-tree that is being serialized.
    tree: u8,
    /// The last key that was serialized from that tree. `None` at the start of a tree.
    key: Option<Vec<u8>>,
    crc: u32,
    is_done: bool,
    /// Whether compressed records are sent uncompressed.
    expands: bool,
    /// The scan that finds the length of the uncompressed records, while it is in progress.
    expansion: Expansion,
    is_planned: bool,
}

impl Reader {
    /// `expands` says that the receiver may be unable to read compressed records.
    pub fn new(read_view: ReadView, expands: bool) -> Reader {
        let expansion = Expansion::default();
        Reader {
            read_view,
            tree: 0,
            key: None,
            crc: 0,
            is_done: false,
            expands,
            expansion,
            is_planned: false,
        }
    }

    /// Continues to compute the length of the snapshot, over about `budget` more bytes of the store. Returns the length
    /// once it is known. That takes one call, unless compressed records are sent uncompressed.
    pub fn plan(&mut self, store: &Store, budget: usize) -> Result<Option<u64>, Corruption> {
        let view = store.view_at(&self.read_view);
        let mut length = (0..TREES as u8).map(|tree| tree_bytes(view, Tree(tree))).sum::<u64>();
        if self.expands && view.entries(compression::TREE) > 0 {
            let growth = self.expansion.step(view, budget).map_err(MvccError::into_corruption)?;
            let Some(growth) = growth else { return Ok(None) };
            length = (length - tree_bytes(view, compression::TREE)).saturating_add_signed(growth);
        }
        self.is_planned = true;
        Ok(Some(length + END_BYTES as u64))
    }

    /// Whether `plan` has returned the length.
    pub fn is_planned(&self) -> bool {
        self.is_planned
    }

    pub fn is_done(&self) -> bool {
        self.is_done
    }

    /// Appends the next serialized key-value pairs to `out`, until `out` has grown by at least `bytes` or the snapshot
    /// is complete.
    pub fn read(
        &mut self,
        store: &Store,
        bytes: usize,
        out: &mut BytesMut,
    ) -> Result<(), Corruption> {
        let read_view = self.read_view.clone();
        let view = store.view_at(&read_view);
        let (begin, end) = (out.len(), out.len() + bytes);
        while !self.is_done && out.len() < end {
            if usize::from(self.tree) == TREES {
                self.crc = crc32c::crc32c_append(self.crc, &out[begin..]);
                out.extend_from_slice(&self.crc.to_le_bytes());
                self.is_done = true;
                return Ok(());
            }
            view.verified_twice(|| self.read_tree(view, end, out))?;
        }
        // The checksum covers only what this call has added: `out` may still hold earlier bytes.
        self.crc = crc32c::crc32c_append(self.crc, &out[begin..]);
        Ok(())
    }

    /// The form in which an entry of the current tree is sent, given its stored `value`.
    fn sent_value<'a>(
        &self,
        view: View<'a>,
        key: &[u8],
        value: &'a [u8],
    ) -> Result<Cow<'a, [u8]>, MvccError> {
        let tree = Tree(self.tree);
        if self.expands
            && let Some(whole) = compression::expanded(view, tree, key, value)?
        {
            return Ok(whole.into());
        }
        chunks::unchunked(view, tree, key, value)
    }

    fn read_tree(
        &mut self,
        view: View<'_>,
        end: usize,
        out: &mut BytesMut,
    ) -> Result<(), Corruption> {
        let tree = Tree(self.tree);
        let mut cursor = view.cursor(tree);
        cursor.read_ahead();
        let mut found = match &self.key {
            None if self.expands && tree == compression::TREE => false,
            // The tree of chunks counts as empty, because its content is sent as part of whole records.
            None => chunks::unchunked_size(view, tree).0 > 0 && cursor.first()?,
            Some(last) => {
                // Resume after the last key. A cursor borrows the store, so it cannot be kept between calls.
                cursor.seek(last)? && (cursor.key() != last.as_slice() || cursor.next()?)
            }
        };
        while found && out.len() < end {
            let (key, value) = (cursor.key(), cursor.value()?);
            let value = self.sent_value(view, key, value).map_err(MvccError::into_corruption)?;
            out.extend_from_slice(&[self.tree, cursor.is_counted().into()]);
            out.extend_from_slice(&(key.len() as u32).to_le_bytes());
            out.extend_from_slice(&(value.len() as u32).to_le_bytes());
            out.extend_from_slice(key);
            out.extend_from_slice(&value);
            if out.len() >= end {
                self.key = Some(key.to_vec());
                return Ok(());
            }
            found = cursor.next()?;
        }
        if !found {
            self.tree += 1;
            self.key = None;
        }
        Ok(())
    }
}

/// Decodes the bytes of a received snapshot, and puts its key-value pairs into a store.
#[derive(Default)]
pub struct Writer {
    /// The bytes of a key-value pair that has only partly arrived.
    rest: BytesMut,
    crc: u32,
    /// The total length of the snapshot in bytes.
    length: u64,
    /// Number of bytes received so far.
    taken: u64,
    may_cut: bool,
}

/// The bytes are not a valid snapshot.
#[derive(Debug, PartialEq, Eq)]
pub struct Malformed;

impl Writer {
    pub fn new(length: u64, may_cut: bool) -> Writer {
        Writer { length, may_cut, ..Writer::default() }
    }

    pub fn length(&self) -> u64 {
        self.length
    }

    pub fn taken(&self) -> u64 {
        self.taken
    }

    pub fn is_complete(&self) -> bool {
        self.taken == self.length
    }

    /// Decodes the next bytes into `store`. After an error, the store must be discarded.
    pub fn take(&mut self, store: &mut Store, data: &[u8]) -> Result<(), Malformed> {
        // The sender must not exceed the length that it has offered.
        if data.len() as u64 > self.length - self.taken {
            return Err(Malformed);
        }
        // The checksum does not cover its own four bytes, which may be split across chunks.
        let summed = self.length.saturating_sub(END_BYTES as u64);
        let of_entries = summed.saturating_sub(self.taken).min(data.len() as u64) as usize;
        self.crc = crc32c::crc32c_append(self.crc, &data[..of_entries]);
        self.taken += data.len() as u64;
        self.rest.extend_from_slice(data);
        let end = if self.is_complete() { END_BYTES } else { 0 };
        while self.rest.len() > end && self.put_one(store)? {}
        if self.is_complete() {
            let is_right = self.rest[..] == self.crc.to_le_bytes();
            self.rest.clear();
            return if is_right { Ok(()) } else { Err(Malformed) };
        }
        Ok(())
    }

    /// Decodes the first buffered key-value pair, and puts it into `store`. Returns false if the pair has not fully
    /// arrived.
    fn put_one(&mut self, store: &mut Store) -> Result<bool, Malformed> {
        let mut head = &self.rest[..];
        if head.len() < ENTRY_HEADER_BYTES {
            return Ok(false);
        }
        let (tree, is_counted) = (head.get_u8(), head.get_u8());
        let (key, value) = (head.get_u32_le() as usize, head.get_u32_le() as usize);
        // Check the lengths before waiting for the entry, so that a corrupt header cannot make the buffer grow without
        // limit.
        if usize::from(tree) >= TREES
            || is_counted > 1
            || key > crate::store::KEY_BYTES_MAX
            || value > FIELD_BYTES_MAX
        {
            return Err(Malformed);
        }
        if head.len() < key + value {
            return Ok(false);
        }
        let (key_bytes, rest) = head.split_at(key);
        let value_bytes = &rest[..value];
        let is_cut = self.may_cut
            && chunks::put_chunked(store, Tree(tree), key_bytes, value_bytes)
                .map_err(|_| Malformed)?;
        if !is_cut {
            store
                .put(Tree(tree), key_bytes, value_bytes, is_counted == 1)
                .map_err(|_| Malformed)?;
        }
        self.rest.advance(ENTRY_HEADER_BYTES + key + value);
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{MemoryDisk, Options};

    fn state(entries: u32) -> (MemoryDisk, Store) {
        let disk = MemoryDisk::new(64 << 20, &Options { store_id: 1 });
        let mut store = disk.open().unwrap();
        for number in 0..entries {
            let value = vec![number as u8; (number as usize * 37) % 9000];
            let tree = Tree((number % 3) as u8);
            store.put(tree, &number.to_be_bytes(), &value, number % 2 == 0).unwrap();
        }
        store.commit(7);
        (disk, store)
    }

    fn all(store: &Store, view: View<'_>) -> Vec<(u8, Vec<u8>, Vec<u8>, bool)> {
        let _ = store;
        let mut entries = Vec::new();
        for tree in 0..TREES as u8 {
            let mut cursor = view.cursor(Tree(tree));
            let mut found = cursor.first().unwrap();
            while found {
                let value = cursor.value().unwrap().to_vec();
                entries.push((tree, cursor.key().to_vec(), value, cursor.is_counted()));
                found = cursor.next().unwrap();
            }
        }
        entries
    }

    #[test]
    fn snapshot_round_trips_for_any_chunk_size() {
        for (read_bytes, chunk_bytes) in [(1, 1), (100, 7), (5000, 4096), (1 << 20, 1 << 20)] {
            let (_disk, mut store) = state(60);
            let read_view = store.read_view();
            let expected = all(&store, store.view());
            let mut reader = Reader::new(read_view, false);
            let mut bytes = BytesMut::new();
            let total = reader.plan(&store, 1).unwrap().unwrap();
            while !reader.is_done() {
                reader.read(&store, read_bytes, &mut bytes).unwrap();
                // The store keeps changing during the transfer.
                store.put(Tree(1), &(bytes.len() as u32).to_le_bytes(), b"later", false).unwrap();
                store.commit(8);
            }
            assert_eq!(bytes.len() as u64, total);
            let disk = MemoryDisk::new(64 << 20, &Options { store_id: 2 });
            let mut copy = disk.open().unwrap();
            let mut writer = Writer::new(total, true);
            for chunk in bytes.chunks(chunk_bytes) {
                assert!(!writer.is_complete());
                writer.take(&mut copy, chunk).unwrap();
            }
            assert!(writer.is_complete());
            assert_eq!(all(&copy, copy.view()), expected);
        }
    }

    /// A store with four versions of each of five keys, whose values compress and resemble each other.
    fn history(compresses: bool) -> (MemoryDisk, Store) {
        let (disk, mut store) = state(0);
        let mut mvcc = crate::mvcc::Mvcc::open(&store).unwrap();
        mvcc.set_compression(compresses);
        for number in 0..20_usize {
            let value = seeded::Random::new(number as u64).document(number % 5 * 6_000).into();
            let (key, lease) = (format!("k{}", number % 5).into(), number as i64 % 3);
            let put =
                crate::proto::etcdserverpb::PutRequest { key, value, lease, ..Default::default() };
            mvcc.put(&mut store, &put).unwrap();
        }
        store.commit(8);
        assert_eq!(store.view().counted(compression::TREE), if compresses { 4 } else { 0 });
        (disk, store)
    }

    fn serialized(store: &mut Store, expands: bool) -> BytesMut {
        let mut reader = Reader::new(store.read_view(), expands);
        let length = std::iter::repeat_with(|| reader.plan(store, 100).unwrap()).flatten().next();
        let mut bytes = BytesMut::new();
        while !reader.is_done() {
            reader.read(store, 1_000, &mut bytes).unwrap();
        }
        assert_eq!(Some(bytes.len() as u64), length);
        bytes
    }

    #[test]
    fn snapshot_for_an_older_release_equals_that_of_an_uncompressed_store() {
        let ((_disk, mut compressed), (_other_disk, mut plain)) = (history(true), history(false));
        assert_eq!(serialized(&mut compressed, true), serialized(&mut plain, false));
    }

    #[test]
    fn snapshot_keeps_compressed_records_as_they_are() {
        let ((_disk, mut store), (_other_disk, mut copy)) = (history(true), state(0));
        let bytes = serialized(&mut store, false);
        assert!(bytes.len() * 5 < serialized(&mut store, true).len());
        Writer::new(bytes.len() as u64, true).take(&mut copy, &bytes).unwrap();
        assert_eq!(all(&copy, copy.view()), all(&store, store.view()));
    }

    #[test]
    fn bit_flip_in_a_snapshot_is_detected() {
        let (_disk, mut store) = state(9);
        let mut reader = Reader::new(store.read_view(), false);
        let mut bytes = BytesMut::new();
        while !reader.is_done() {
            reader.read(&store, 1 << 20, &mut bytes).unwrap();
        }
        for bit in (0..bytes.len() * 8).step_by(11) {
            let mut damaged = bytes.to_vec();
            damaged[bit / 8] ^= 1 << (bit % 8);
            let disk = MemoryDisk::new(64 << 20, &Options { store_id: 2 });
            let mut copy = disk.open().unwrap();
            let mut writer = Writer::new(damaged.len() as u64, true);
            assert_eq!(writer.take(&mut copy, &damaged), Err(Malformed), "bit {bit}");
        }
    }
}
