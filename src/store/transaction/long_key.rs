//! Assigns stand-ins to long keys, and relabels them when necessary.

use super::super::Store;
use super::super::cursor::Cursor;
use super::super::edit::{NewEntry, NewKind};
use super::super::limits::{KEY_INLINE_MAX, RELABEL_REACH};
use super::super::long_key::{Label, find, is_long, label_of, spread, stand_in};
use super::super::node::{FLAG_COUNTED, OVERFLOW_REF_BYTES, Parts};
use super::super::page::{Corruption, Tree};
use std::borrow::Cow;

/// A copy of a leaf entry whose key is too long to be stored in full in a tree node. It holds the shortened key, the
/// entry's flags, and the reference to the overflow pages with the full key and the value.
struct Entry {
    stored: Vec<u8>,
    flags: u8,
    run: [u8; OVERFLOW_REF_BYTES],
}

/// A sequence of adjacent keys that are about to be relabelled, to make room for a new key. A tree node stores an
/// overlong key as its first bytes plus a label: a tie-breaking number that sorts keys whose first bytes are equal.
///
/// The new labels must lie between `low` and `high`, the labels of the keys just outside the sequence. A bound is
/// `None` if no key with the same first bytes is on that side.
struct Window {
    low: Option<Label>,
    high: Option<Label>,
    entries: Vec<Entry>,
}

impl Entry {
    /// Copies the entry that `cursor` is on, if its key is too long for a node and starts with `beginning`.
    fn of(cursor: &Cursor<'_>, beginning: &[u8]) -> Option<Entry> {
        let (stored, (flags, payload)) = (cursor.stored()?, cursor.stored_entry()?);
        if stored.len() <= KEY_INLINE_MAX {
            return None;
        }
        let stored: Vec<u8> = stored.bytes().collect();
        let run = *payload.first_chunk().expect("the reference of a run");
        stored.starts_with(beginning).then_some(Entry { stored, flags, run })
    }
}

impl Store {
    /// Returns the bytes under which a put must store `key` in tree nodes. For a short key, they are the key itself. A
    /// key that is too long for a node is stored in a shortened form: this returns the existing form, or creates one if
    /// the key is new.
    pub(super) fn stored_for_put<'k>(
        &mut self,
        tree: Tree,
        key: &'k [u8],
    ) -> Result<Cow<'k, [u8]>, Corruption> {
        if !is_long(key) {
            return Ok(Cow::Borrowed(key));
        }
        self.pages.note_long_key(key, true);
        loop {
            let found = find(self.pages.for_view(), &self.roots[usize::from(tree.0)], key)?;
            if found.exists {
                return Ok(Cow::Owned(found.bound(key)));
            }
            if let Some(label) = found.new_label() {
                return Ok(Cow::Owned(stand_in(key, &label)));
            }
            self.relabel(tree, key, &found.bound(key))?;
        }
    }

    /// Returns the bytes that tree nodes store for `key`. For a key too long for a node, looks up its shortened form,
    /// and returns `None` if the key is absent. A short key is returned as it is, without checking that it exists.
    pub(super) fn stored_if_present<'k>(
        &mut self,
        tree: Tree,
        key: &'k [u8],
    ) -> Result<Option<Cow<'k, [u8]>>, Corruption> {
        if !is_long(key) {
            return Ok(Some(Cow::Borrowed(key)));
        }
        let found = find(self.pages.for_view(), &self.roots[usize::from(tree.0)], key)?;
        Ok(found.exists.then(|| Cow::Owned(found.bound(key))))
    }

    /// Makes room for the new key `key` when no label is free between its neighbours, by giving the surrounding keys
    /// new, evenly spaced labels. A tree node stores an overlong key as its first bytes plus a label: a tie-breaking
    /// number that sorts keys whose first bytes are equal.
    ///
    /// Only as many keys are relabelled as it takes to get short labels. Their overflow pages do not move.
    fn relabel(&mut self, tree: Tree, key: &[u8], place: &[u8]) -> Result<(), Corruption> {
        let mut reach = RELABEL_REACH;
        let (entries, labels) = loop {
            let window = self.window(tree, key, place, reach)?;
            match spread(window.low.as_deref(), window.high.as_deref(), window.entries.len()) {
                Some(labels) => break (window.entries, labels),
                // The window's own bounds are too close together, so widen it.
                None => reach *= 2,
            }
        };
        // Removing all entries of the tree resets its root, so the totals are restored at the end.
        let before = *self.root_mut(tree);
        self.uncommitted = true;
        #[cfg(test)]
        {
            self.relabelled += entries.len() as u64;
        }
        // Remove all old stand-ins first, so that new labels cannot collide with them.
        for entry in &entries {
            let path = self.path_for_write(tree, &entry.stored)?;
            let (index, found) = self.dirty(path.leaf).search(&entry.stored);
            assert!(found, "an entry to relabel is missing");
            self.dirty_mut(path.leaf).remove(index);
            self.add_to_subtree_count(tree, &path, -i64::from(entry.flags & FLAG_COUNTED));
            self.shrink_path(tree, &path)?;
        }
        for (entry, label) in entries.iter().zip(labels) {
            let stored = stand_in(key, &label);
            let path = self.path_for_put(tree, &stored, 0)?;
            let (index, found) = self.dirty(path.leaf).search(&stored);
            assert!(!found, "a label is used twice");
            self.add_to_subtree_count(tree, &path, i64::from(entry.flags & FLAG_COUNTED));
            let kind = NewKind::Leaf { payload_len: OVERFLOW_REF_BYTES };
            let new = NewEntry { key: &stored, kind, flags: entry.flags };
            let (leaf, place) = self.insert(tree, &path, path.steps.len(), index, &new);
            self.pages.dirty_mut(leaf).0[place].copy_from_slice(&entry.run);
        }
        let root = self.root_mut(tree);
        (root.entries, root.bytes) = (before.entries, before.bytes);
        Ok(())
    }

    /// Collects the neighbours of the overlong key `key` that have the same first bytes, so that they can be renumbered
    /// to make room for `key`. Takes up to `reach` entries on each side of `place`, the key's position in the tree.
    fn window(
        &self,
        tree: Tree,
        key: &[u8],
        place: &[u8],
        reach: usize,
    ) -> Result<Window, Corruption> {
        let beginning = &key[..KEY_INLINE_MAX];
        let mut cursor = Cursor::over(self.pages.for_view(), &self.roots[usize::from(tree.0)]);
        let mut entries = Vec::new();
        let mut is_on = cursor.seek_before_stored(place)?;
        // Take one entry more than `reach` on each side. It keeps its label, and bounds the new ones.
        while is_on && entries.len() <= reach {
            let Some(entry) = Entry::of(&cursor, beginning) else { break };
            entries.push(entry);
            is_on = cursor.prev()?;
        }
        let low = (entries.len() > reach).then(|| entries.pop()).flatten();
        entries.reverse();
        let below = entries.len();
        is_on = cursor.seek_stored(place)?;
        while is_on && entries.len() <= below + reach {
            let Some(entry) = Entry::of(&cursor, beginning) else { break };
            entries.push(entry);
            is_on = cursor.next()?;
        }
        let high = (entries.len() > below + reach).then(|| entries.pop()).flatten();
        let label = |entry: Entry| label_of(Parts(&entry.stored, &[]));
        Ok(Window { low: low.map(label), high: high.map(label), entries })
    }
}

const _: () = assert!(FLAG_COUNTED == 1);
