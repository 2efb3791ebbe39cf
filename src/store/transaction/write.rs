//! Inserts and updates entries.

use super::super::Store;
use super::super::edit::{Fit, NewEntry, NewKind, fit};
use super::super::frames::FrameId;
use super::super::limits::{KEY_BYTES_MAX, KEY_STORED_MAX, VALUE_BYTES_MAX};
use super::super::long_key::is_long;
use super::super::node::{
    ENTRY_BYTES_MAX, FLAG_COUNTED, FLAG_OVERFLOW, LEAF_HEADER, OVERFLOW_REF_BYTES, SLOT_BYTES,
};
use super::super::overflow::{self, OverflowRef};
use super::super::page::{Corruption, Tree};
use super::Path;
use std::ops::Range;

impl Store {
    /// Sets the value of a key. `is_counted` says whether counts of key ranges include this entry. Such counts are
    /// fast, because each inner node stores the number of counted entries in each of its subtrees.
    ///
    /// # Panics
    /// If the key is longer than [`KEY_BYTES_MAX`], or the value longer than [`VALUE_BYTES_MAX`]. The caller must check
    /// both.
    pub fn put(
        &mut self,
        tree: Tree,
        key: &[u8],
        value: &[u8],
        is_counted: bool,
    ) -> Result<(), Corruption> {
        self.put_with(tree, key, value.len(), is_counted, |place| place.copy_from_slice(value))
    }

    /// Like [`put`](Self::put), but `fill` writes the value in place. It must overwrite all `value_len` bytes.
    ///
    /// # Panics
    /// As [`put`](Self::put).
    pub fn put_with(
        &mut self,
        tree: Tree,
        key: &[u8],
        value_len: usize,
        is_counted: bool,
        fill: impl FnOnce(&mut [u8]),
    ) -> Result<(), Corruption> {
        assert!(key.len() <= KEY_BYTES_MAX, "a key of {} bytes", key.len());
        let stored = self.stored_for_put(tree, key)?;
        self.begin_put(tree, &stored, value_len);
        // Most of these puts append a revision.
        let path = self.path_by(tree, 0, |node| match node.ends_before(&stored) {
            true => node.count() - 1,
            false => node.child_index(&stored),
        })?;
        let leaf = self.dirty(path.leaf);
        let (index, found) =
            if leaf.ends_before(&stored) { (leaf.count(), false) } else { leaf.search(&stored) };
        let position = PutPosition { path: &path, stored: &stored, index, found, uncounted: 0 };
        self.put_at(tree, position, key, value_len, is_counted, fill);
        Ok(())
    }

    /// Puts `key` as the newer version of the existing entry `former`. The old entry stays, but counts of key ranges no
    /// longer include it. Returns false if `former` does not exist; the put happens anyway. If `former` directly
    /// follows `key` in the same leaf, this costs no more than a plain put.
    ///
    /// # Panics
    /// As [`put`](Self::put).
    pub fn put_before(
        &mut self,
        tree: Tree,
        key: &[u8],
        value: &[u8],
        is_counted: bool,
        former: &[u8],
    ) -> Result<bool, Corruption> {
        if !is_long(former)
            && let Some(opening) = self.opening(tree, key)?
            && opening.is_before(former)
        {
            opening.put(value, is_counted, true);
            return Ok(true);
        }
        let was_there = self.set_counted(tree, former, false)?;
        self.put(tree, key, value, is_counted)?;
        Ok(was_there)
    }

    /// Descends to the leaf that covers `key`, and makes each node on the way modifiable, by copy-on-write where
    /// necessary. Creates a root leaf if the tree is empty.
    pub(super) fn path_for_put(
        &mut self,
        tree: Tree,
        key: &[u8],
        value_len: usize,
    ) -> Result<Path, Corruption> {
        self.begin_put(tree, key, value_len);
        self.path_for_write(tree, key)
    }

    #[inline]
    fn begin_put(&mut self, tree: Tree, key: &[u8], value_len: usize) {
        assert!(key.len() <= KEY_STORED_MAX, "{} bytes of a key in a node", key.len());
        assert!(value_len <= VALUE_BYTES_MAX, "a value of {value_len} bytes");
        self.uncommitted = true;
        if self.root_mut(tree).is_empty() {
            let leaf = self.new_node(tree, 0);
            let child = self.reference(leaf, 0);
            let root = self.root_mut(tree);
            (root.page, root.stamp) = (child.page, child.stamp);
        }
    }

    pub(super) fn put_at(
        &mut self,
        tree: Tree,
        position: PutPosition<'_>,
        key: &[u8],
        value_len: usize,
        is_counted: bool,
        fill: impl FnOnce(&mut [u8]),
    ) {
        let counted_flag = if is_counted { FLAG_COUNTED } else { 0 };
        if is_inline(key, value_len) {
            let (frame, place) =
                self.place(tree, position, key, value_len, value_len, counted_flag);
            fill(&mut self.pages.dirty_mut(frame).0[place]);
        } else {
            let reference = self.new_overflow_run(tree, key, value_len, fill);
            let flags = counted_flag | FLAG_OVERFLOW;
            let (frame, place) =
                self.place(tree, position, key, value_len, OVERFLOW_REF_BYTES, flags);
            reference.write(&mut self.pages.dirty_mut(frame).0[place]);
        }
    }

    /// Sets or clears an entry's `counted` flag, which includes the entry in the counts of key ranges. Returns false if
    /// the entry does not exist.
    pub fn set_counted(
        &mut self,
        tree: Tree,
        key: &[u8],
        is_counted: bool,
    ) -> Result<bool, Corruption> {
        if self.root_mut(tree).is_empty() {
            return Ok(false);
        }
        let Some(key) = self.stored_if_present(tree, key)? else { return Ok(false) };
        self.uncommitted = true;
        let path = self.path_for_write(tree, &key)?;
        let (index, found) = self.dirty(path.leaf).search(&key);
        if !found {
            return Ok(false);
        }
        let slot = self.dirty(path.leaf).slot(index);
        let change = i64::from(is_counted) - i64::from(slot.is_counted());
        let flags = slot.flags() & !FLAG_COUNTED | if is_counted { FLAG_COUNTED } else { 0 };
        self.dirty_mut(path.leaf).set_flags(index, flags);
        self.add_to_subtree_count(tree, &path, change);
        Ok(true)
    }

    /// Reserves the space in a leaf for a put, and updates the tree's entry and byte counts. Inserts a new entry or
    /// resizes the existing one, and splits the leaf if necessary.
    ///
    /// Returns the leaf's buffer, and the range of `payload_len` bytes in it that the caller must fill with the value,
    /// or with a reference to the value's overflow pages.
    fn place(
        &mut self,
        tree: Tree,
        position: PutPosition<'_>,
        key: &[u8],
        value_len: usize,
        payload_len: usize,
        flags: u8,
    ) -> (FrameId, Range<usize>) {
        let PutPosition { path, stored, index, found, uncounted } = position;
        let mut change = i64::from(flags & FLAG_COUNTED != 0) - uncounted;
        if found {
            let node = self.dirty(path.leaf);
            let slot = node.slot(index);
            change -= i64::from(slot.is_counted());
            let old_len = node.payload(slot).len();
            let old_value_len = self.free_overflow_run(path.leaf, index, key.len());
            let root = self.root_mut(tree);
            root.bytes = root.bytes - old_value_len as u64 + value_len as u64;
            if payload_len <= old_len {
                self.add_to_subtree_count(tree, path, change);
                return (path.leaf, self.dirty_mut(path.leaf).replace(index, payload_len, flags));
            }
            // The longer payload does not fit into the old cell.
            self.dirty_mut(path.leaf).remove(index);
        } else {
            let root = self.root_mut(tree);
            root.entries += 1;
            root.bytes += (key.len() + value_len) as u64;
        }
        // Update the counts before the insert, because a split invalidates the path.
        self.add_to_subtree_count(tree, path, change);
        let entry = NewEntry { key: stored, kind: NewKind::Leaf { payload_len }, flags };
        self.insert(tree, path, path.steps.len(), index, &entry)
    }

    /// Frees the overflow pages, if any, of a leaf entry that is being removed or overwritten. Returns the length of
    /// the entry's value.
    pub(super) fn free_overflow_run(
        &mut self,
        leaf: FrameId,
        index: usize,
        key_len: usize,
    ) -> usize {
        let node = self.dirty(leaf);
        let slot = node.slot(index);
        if slot.flags() & FLAG_OVERFLOW == 0 {
            return node.payload(slot).len();
        }
        let reference = OverflowRef::read(node.payload(slot));
        self.space.release(&mut self.pages, reference.freed(key_len, self.txn));
        reference.value_len as usize
    }

    /// Inserts an entry into the node at `depth` of `path`, and splits the node if necessary. Returns the buffer and
    /// the byte range where the caller must write the entry's value. The caller must already have added the entry to
    /// the entry counts in the node's ancestors.
    pub(super) fn insert(
        &mut self,
        tree: Tree,
        path: &Path,
        depth: usize,
        index: usize,
        entry: &NewEntry<'_>,
    ) -> (FrameId, Range<usize>) {
        let frame = path.frame(depth);
        match fit(self.dirty(frame), index, entry) {
            Fit::InPlace => {}
            Fit::Rebuild(prefix_len) => self.rebuild(frame, prefix_len),
            Fit::Split => return self.split(tree, path, depth, index, entry),
        }
        (frame, self.dirty_mut(frame).insert(index, entry))
    }

    fn rebuild(&mut self, frame: FrameId, prefix_len: usize) {
        let copy = self.copy_of(frame);
        let node = super::Node(&copy);
        self.dirty_mut(frame).rebuild(node, 0..node.count(), prefix_len, false);
        self.pages.give_buffer(copy);
    }

    fn new_overflow_run(
        &mut self,
        tree: Tree,
        key: &[u8],
        value_len: usize,
        fill: impl FnOnce(&mut [u8]),
    ) -> OverflowRef {
        let count = overflow::pages_for(value_len, key.len());
        let page = self.space.allocate_run(&mut self.pages, count);
        if count == 1 {
            // A pooled frame needs no fresh memory from the kernel. The checkpoint computes its checksum.
            let frame = self.pages.add_frame(page, self.txn);
            let pages = std::slice::from_mut(self.pages.dirty_mut(frame));
            let place = overflow::lay_out(pages, page, self.txn, tree, key, value_len);
            fill(&mut pages[0].0[place]);
        } else {
            let (mut pages, place) = overflow::build(page, self.txn, tree, key, value_len);
            fill(&mut overflow::bytes_mut(&mut pages)[place]);
            // A checkpoint may write these pages in parts, so their common checksum is computed now.
            overflow::finish(&mut pages, page, self.txn, self.pages.seed());
            self.pages.add_run(page, self.txn, pages);
        }
        OverflowRef { page, value_len: value_len as u32, txn: self.txn }
    }
}

/// The position in a leaf at which an entry is put.
#[derive(Clone, Copy)]
pub(super) struct PutPosition<'p> {
    pub path: &'p Path,
    /// The key as the leaf stores it, which is a shortened form if the key is too long for a node.
    pub stored: &'p [u8],
    pub index: usize,
    /// Whether the key already exists, so that the put replaces its entry.
    pub found: bool,
    /// Number of entries in this leaf that the caller has just excluded from range counts, by clearing their `counted`
    /// flag. The put must still subtract this number from the counts that the leaf's ancestors store.
    pub uncounted: i64,
}

/// Whether a value of `value_len` bytes is stored in the leaf itself, instead of in overflow pages. That requires key
/// and value together to take at most half a page. The limit is this high because overflow pages take at least a whole
/// page per value.
pub(super) fn is_inline(key: &[u8], value_len: usize) -> bool {
    !is_long(key) && SLOT_BYTES + LEAF_HEADER + key.len() + value_len <= ENTRY_BYTES_MAX
}

const _: () =
    assert!(SLOT_BYTES + LEAF_HEADER + KEY_STORED_MAX + OVERFLOW_REF_BYTES <= ENTRY_BYTES_MAX);
