//! Inserts an entry that depends on its successor, with one tree descent for both the read and the write.

use super::super::Store;
use super::super::limits::{KEY_INLINE_MAX, VALUE_BYTES_MAX};
use super::super::long_key::is_long;
use super::super::node::{FLAG_COUNTED, Node, Parts, Slot};
use super::super::page::{Corruption, Tree};
use super::super::view::value_of;
use super::Path;
use super::write::PutPosition;

/// The position in a leaf at which an absent key would be inserted. The nodes from the root to that leaf have already
/// been copied for writing, so inserting the key needs no second search.
pub struct Opening<'s, 'k> {
    store: &'s mut Store,
    tree: Tree,
    key: &'k [u8],
    path: Path,
    index: usize,
}

impl Store {
    /// Finds the position at which `key` would be inserted. The caller can then read the next entry and insert `key`,
    /// with only one tree descent for both.
    ///
    /// Returns `None` in these cases, and the caller must then use an ordinary put:
    /// - The tree is empty.
    /// - `key` already exists.
    /// - `key` or the next key is too long to be stored in full in a tree node.
    /// - The next key is in another leaf.
    pub fn opening<'s, 'k>(
        &'s mut self,
        tree: Tree,
        key: &'k [u8],
    ) -> Result<Option<Opening<'s, 'k>>, Corruption> {
        if is_long(key) || self.root_mut(tree).is_empty() {
            return Ok(None);
        }
        let path = self.path_for_put(tree, key, 0)?;
        let leaf = self.dirty(path.leaf);
        let (index, exists) = leaf.search(key);
        let is_last =
            || path.steps.iter().all(|step| step.index + 1 == self.dirty(step.frame).count());
        // Past the leaf's last entry, the next key is unknown, unless this leaf ends the tree.
        let is_known = match index < leaf.count() {
            true => leaf.key(index).len() <= KEY_INLINE_MAX,
            false => is_last(),
        };
        if exists || !is_known {
            return Ok(None);
        }
        Ok(Some(Opening { store: self, tree, key, path, index }))
    }
}

impl Opening<'_, '_> {
    fn leaf(&self) -> Node<'_> {
        self.store.dirty(self.path.leaf)
    }

    fn next_slot(&self) -> Option<Slot> {
        (self.index < self.leaf().count()).then(|| self.leaf().slot(self.index))
    }

    /// The key that follows the insertion point, in two parts: the leaf's common key prefix, and the rest. Both are
    /// empty at the end of the tree.
    pub fn next_key(&self) -> (&[u8], &[u8]) {
        match self.next_slot() {
            Some(_) => {
                let Parts(first, second) = self.leaf().key(self.index);
                (first, second)
            }
            None => (&[], &[]),
        }
    }

    /// The value of the next entry after the insertion point. Empty at the end of the tree.
    pub fn next_value(&self) -> Result<&[u8], Corruption> {
        match self.next_slot() {
            Some(slot) => value_of(self.store.pages.verifying(), self.leaf(), slot),
            None => Ok(&[]),
        }
    }

    /// Whether `key` is the next key after the insertion point.
    pub(super) fn is_before(&self, key: &[u8]) -> bool {
        let (first, second) = self.next_key();
        Parts(first, second).is(key)
    }

    /// Inserts the key with `value` at this position. `is_counted` says whether counts of key ranges include the new
    /// entry. `uncounts_next` removes the next entry from those counts, for when the new entry supersedes it.
    ///
    /// # Panics
    /// As [`Store::put`], or if `uncounts_next` is set and there is no next entry.
    pub fn put(self, value: &[u8], is_counted: bool, uncounts_next: bool) {
        assert!(value.len() <= VALUE_BYTES_MAX, "a value of {} bytes", value.len());
        let mut uncounted = 0;
        if uncounts_next {
            let slot = self.next_slot().expect("an entry after the insertion point");
            uncounted = i64::from(slot.is_counted());
            let mut leaf = self.store.dirty_mut(self.path.leaf);
            // The ancestors are updated once, by the put. Replacing one counted entry with another leaves them
            // unchanged.
            leaf.set_flags(self.index, slot.flags() & !FLAG_COUNTED);
        }
        let Opening { store, tree, key, path, index } = self;
        let position = PutPosition { path: &path, stored: key, index, found: false, uncounted };
        let fill = |place: &mut [u8]| place.copy_from_slice(value);
        store.put_at(tree, position, key, value.len(), is_counted, fill);
    }
}
