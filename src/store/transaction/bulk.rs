//! Bulk changes of adjacent entries, with one tree descent and one rebuild per leaf.

use super::super::Store;
use super::super::edit::{NewEntry, NewKind};
use super::super::frames::FrameId;
use super::super::limits::KEY_INLINE_MAX;
use super::super::long_key::is_long;
use super::super::node::{FLAG_COUNTED, FLAG_OVERFLOW, Node, PAYLOAD, Parts};
use super::super::page::{Corruption, Tree};
use super::Path;
use super::split::Key;
use std::ops::Range;

/// Target size in bytes of a leaf that a bulk change fills. It leaves some room, so that the next put does not split
/// the leaf.
const FILL: usize = PAYLOAD / 16 * 15;

/// The result of one call of [`Store::supersede`]. That method adds a newer version, such as a tombstone, for every
/// live key in a range, and handles one B+tree leaf per call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Swept {
    /// The call handled one B+tree leaf, and added a newer version for this many of its keys.
    Some(usize),
    /// The call changed nothing, because the next leaf cannot be updated in bulk. The caller must update the first live
    /// key of the range with an ordinary put instead. This happens if the leaf has an entry with overflow pages, or if
    /// the first new entry belongs in the previous leaf.
    Long,
    /// Nothing is left to do: the key range has no more live keys (entries with the `counted` flag).
    End,
}

/// The entries to add to a leaf, each directly before an existing entry.
struct NewEntries {
    /// One element per new entry: the index of the leaf's existing entry that it goes in front of, and the byte range
    /// of its key in the field `keys`.
    places: Vec<(usize, Range<usize>)>,
    keys: Vec<u8>,
}

impl NewEntries {
    fn key(&self, at: usize) -> &[u8] {
        &self.keys[self.places[at].1.clone()]
    }
}

/// Caches a tree's last leaf for repeated appends. Nothing else may change the tree while it is in use.
pub struct Edge {
    tree: Tree,
    leaf: Option<FrameId>,
}

/// Callback that chooses the key of a new entry, to be inserted directly before an existing entry. It receives the
/// existing entry's key and value, and appends the new key to the `Vec`. It returns false to insert nothing.
pub type Name<'a> = dyn FnMut(&[u8], &[u8], &mut Vec<u8>) -> bool + 'a;

impl Store {
    /// Adds a newer version, such as a tombstone, for each live key in `from..until`. Live keys are the entries with
    /// the `counted` flag. One call handles one leaf, so the caller repeats the call. This is the bulk form of
    /// [`Store::put_before`].
    ///
    /// Each new entry has the value `value`, and goes directly before the old entry. Afterwards, neither has the flag.
    ///
    /// `name` chooses the new entry's key: it receives the old entry's key and value, and appends the new key to its
    /// buffer. The new key must sort directly before the old key, and must not be longer. If `name` returns false, the
    /// old entry is left unchanged.
    pub fn supersede(
        &mut self,
        tree: Tree,
        from: &[u8],
        until: Option<&[u8]>,
        value: &[u8],
        name: &mut Name<'_>,
    ) -> Result<Swept, Corruption> {
        // Search read-only first, so that no page is copied if there is nothing to do.
        let mut cursor = self.view().cursor(tree);
        if !cursor.seek_counted(from)? || until.is_some_and(|until| cursor.key() >= until) {
            return Ok(Swept::End);
        }
        if is_long(cursor.key()) {
            return Ok(Swept::Long);
        }
        let first: Key = cursor.key().into();
        drop(cursor);
        self.uncommitted = true;
        let path = self.path_for_write(tree, &first)?;
        // The leaf is rebuilt in place, so read its entries from a copy.
        let copy = self.copy_of(path.leaf);
        let node = Node(&copy);
        let is_usual = |index: usize| {
            let slot = node.slot(index);
            slot.flags() & FLAG_OVERFLOW == 0
                && node.prefix_len() + slot.suffix_len() <= KEY_INLINE_MAX
        };
        if !(0..node.count()).all(is_usual) {
            self.pages.give_buffer(copy);
            return Ok(Swept::Long);
        }
        let mut new = NewEntries {
            places: Vec::with_capacity(node.count()),
            keys: Vec::with_capacity(PAYLOAD),
        };
        let mut key = node.prefix().to_vec();
        let end = until.map_or(node.count(), |until| node.search(until).0);
        for index in node.search(&first).0..end {
            let slot = node.slot(index);
            if !slot.is_counted() {
                continue;
            }
            key.truncate(node.prefix_len());
            key.extend_from_slice(node.leaf_suffix(slot));
            let start = new.keys.len();
            if name(&key, node.payload(slot), &mut new.keys) {
                new.places.push((index, start..new.keys.len()));
            }
        }
        // A key before the leaf's first entry may also sort before the leaf's separator.
        if new.places.first().is_some_and(|place| place.0 == 0)
            && self.path_for_write(tree, new.key(0))?.leaf != path.leaf
        {
            // The new entry belongs in the previous leaf.
            self.pages.give_buffer(copy);
            return Ok(Swept::Long);
        }
        let count = new.places.len();
        if count > 0 {
            self.add_to_subtree_count(tree, &path, -(count as i64));
            let root = self.root_mut(tree);
            root.entries += count as u64;
            root.bytes += (new.keys.len() + count * value.len()) as u64;
            self.rebuild_with(tree, &path, node, &new, value);
        }
        self.pages.give_buffer(copy);
        Ok(Swept::Some(count))
    }

    /// Inserts many entries into one leaf at once, by rebuilding the leaf at the end of `path` from its old content
    /// `node` and the entries `new`. Adds more leaves if they do not fit.
    ///
    /// Each new entry supersedes the old entry after it, so the old entry loses its `counted` flag, which included it
    /// in range counts. The caller must already have updated the counts in the leaf's ancestors.
    fn rebuild_with(
        &mut self,
        tree: Tree,
        path: &Path,
        node: Node<'_>,
        new: &NewEntries,
        value: &[u8],
    ) {
        let first = match new.places[0].0 {
            0 => Parts(new.key(0), &[]),
            _ => node.key(0),
        };
        // All entries sort between these two.
        let prefix_len = first.common_prefix(node.key(node.count() - 1));
        let mut siblings: Vec<(FrameId, Key)> = Vec::new();
        let mut leaf = self.dirty_mut(path.leaf);
        leaf.clear();
        leaf.set_prefix(first, prefix_len);
        let (mut next_new, mut frame) = (0, path.leaf);
        for index in 0..node.count() {
            let is_superseded = new.places.get(next_new).is_some_and(|place| place.0 == index);
            let new_key = if is_superseded { new.key(next_new) } else { &[] };
            let kind = NewKind::Leaf { payload_len: value.len() };
            let entry = NewEntry { key: new_key, kind, flags: 0 };
            // The new entry and the existing one stay in the same leaf.
            let new_bytes = if is_superseded { entry.bytes(prefix_len) } else { 0 };
            // A new first key can shorten the prefix, which lengthens every old entry.
            let old_bytes = node.entry_bytes(index) + node.prefix_len() - prefix_len;
            let mut leaf = self.dirty_mut(frame);
            let bytes = new_bytes + old_bytes;
            let used = leaf.node().used();
            if used + bytes > PAYLOAD || (used + bytes > FILL && used > PAYLOAD / 2) {
                let last = leaf.node().count() - 1;
                let own = if is_superseded { Parts(new_key, &[]) } else { node.key(index) };
                // The shortest separator ends with the first byte in which the two keys differ.
                let length = leaf.node().key(last).common_prefix(own) + 1;
                let separator: Key = own.bytes().take(length).collect();
                frame = self.new_node(tree, 0);
                siblings.push((frame, separator));
                leaf = self.dirty_mut(frame);
                leaf.set_prefix(first, prefix_len);
            }
            if is_superseded {
                let at = leaf.node().count();
                let place = leaf.insert(at, &entry);
                leaf.0.0[place].copy_from_slice(value);
                next_new += 1;
            }
            leaf.append(node, index, node.key(index), false);
            if is_superseded {
                let at = leaf.node().count() - 1;
                let flags = leaf.node().slot(at).flags() & !FLAG_COUNTED;
                leaf.set_flags(at, flags);
            }
        }
        // Add the siblings in reverse order, because each is inserted directly after the path's leaf.
        let below: Key = first.bytes().collect();
        for (nth, (sibling, separator)) in siblings.into_iter().rev().enumerate() {
            if nth == 0 {
                self.add_sibling(tree, path, path.steps.len(), sibling, &separator);
            } else {
                // Descend again, because the ancestors may have been split.
                let path = self.path_for_write(tree, &below).expect("it was written just now");
                self.add_sibling(tree, &path, path.steps.len(), sibling, &separator);
            }
        }
    }

    /// Deletes the entries in `from..until`, and returns their number.
    pub fn delete_range(
        &mut self,
        tree: Tree,
        from: &[u8],
        until: &[u8],
    ) -> Result<u64, Corruption> {
        let mut deleted = 0;
        // One leaf per iteration. Seek again each time, because a merge may have moved the remaining entries.
        loop {
            let mut cursor = self.view().cursor(tree);
            if !cursor.seek(from)? || cursor.key() >= until {
                return Ok(deleted);
            }
            let first: Vec<u8> = cursor.key().into();
            drop(cursor);
            if is_long(&first) {
                deleted += u64::from(self.delete(tree, &first)?);
                continue;
            }
            self.uncommitted = true;
            let path = self.path_for_write(tree, &first)?;
            let node = self.dirty(path.leaf);
            let (start, end) = (node.search(&first).0, node.search(until).0);
            // Entries with long keys are deleted one by one.
            let is_short = |index: &usize| node.key(*index).len() <= KEY_INLINE_MAX;
            let end = start + (start..end).take_while(is_short).count();
            let (mut bytes, mut subtree_count) = (0, 0);
            // Remove backwards, so that the remaining indices stay valid.
            for index in (start..end).rev() {
                let node = self.dirty(path.leaf);
                let key_len = node.key(index).len();
                subtree_count += i64::from(node.slot(index).is_counted());
                bytes += key_len + self.free_overflow_run(path.leaf, index, key_len);
                self.dirty_mut(path.leaf).remove(index);
            }
            self.add_to_subtree_count(tree, &path, -subtree_count);
            let root = self.root_mut(tree);
            root.entries -= (end - start) as u64;
            root.bytes -= bytes as u64;
            deleted += (end - start) as u64;
            self.shrink_path(tree, &path)?;
        }
    }

    /// Starts a series of appends to `tree`; see [`Store::append_with`].
    pub fn edge(tree: Tree) -> Edge {
        Edge { tree, leaf: None }
    }

    /// Appends an entry whose key sorts after all keys of the tree. `fill` writes the value, as in [`Store::put_with`].
    /// `edge` caches the tree's last leaf, so that usually no tree descent is needed. The entry is not included in
    /// range counts.
    pub fn append_with(
        &mut self,
        edge: &mut Edge,
        key: &[u8],
        value_len: usize,
        fill: impl FnOnce(&mut [u8]),
    ) -> Result<(), Corruption> {
        let tree = edge.tree;
        if let Some(leaf) = edge.leaf
            && super::write::is_inline(key, value_len)
        {
            let entry = NewEntry { key, kind: NewKind::Leaf { payload_len: value_len }, flags: 0 };
            let node = self.dirty(leaf);
            let fits =
                key.starts_with(node.prefix()) && entry.bytes(node.prefix_len()) <= node.gap();
            if fits {
                let count = node.count();
                let place = self.dirty_mut(leaf).insert(count, &entry);
                fill(&mut self.pages.dirty_mut(leaf).0[place]);
                let root = self.root_mut(tree);
                root.entries += 1;
                root.bytes += (key.len() + value_len) as u64;
                return Ok(());
            }
        }
        // The put may split the last leaf, so look it up afterwards.
        self.put_with(tree, key, value_len, false, fill)?;
        let path = self.path_for_write(tree, key)?;
        let leaf = self.dirty(path.leaf);
        let is_last = leaf.search(key) == (leaf.count() - 1, true)
            && path.steps.iter().all(|step| step.index + 1 == self.dirty(step.frame).count());
        assert!(is_last, "the appended key is not the last in the tree");
        edge.leaf = Some(path.leaf);
        Ok(())
    }
}
