//! Reading one state of the store: the live one, or that of a snapshot.

use super::cursor::Cursor;
use super::limits::{LEAVES_AHEAD, LOOKUPS_TOGETHER, PAGE_SIZE};
use super::long::search_key;
use super::lookup::Lookup;
use super::meta::{Root, Roots};
use super::node::{
    ENTRY_BYTES_MAX, FLAG_RUN, LEAF_HEAD, Node, PAYLOAD, SLOT_BYTES, Slot, prefetch_bytes,
};
use super::page::{Corruption, PageId, Tree};
use super::pages::Pages;
use super::run::{self, RunRef};
use smallvec::SmallVec;

/// One state of the store, as long as the store is borrowed. Cheap to copy.
#[derive(Clone, Copy)]
pub struct View<'a> {
    pub(super) pages: &'a Pages,
    pub(super) roots: &'a Roots,
}

impl<'a> View<'a> {
    pub(super) fn root(self, tree: Tree) -> &'a Root {
        &self.roots[usize::from(tree.0)]
    }

    /// The value of a key. Allocates nothing and copies nothing.
    pub fn get(self, tree: Tree, key: &[u8]) -> Result<Option<&'a [u8]>, Corruption> {
        let (key, can_be) = search_key(self.pages, self.root(tree), key)?;
        let Some(leaf) = self.leaf_of(tree, &key)?.filter(|_| can_be) else { return Ok(None) };
        match leaf.search(&key) {
            (index, true) => value_of(self.pages, leaf, leaf.slot(index)).map(Some),
            (_, false) => Ok(None),
        }
    }

    /// The same for one of many short keys that are asked for in their order: the next leaves are read ahead.
    pub fn get_in_order(self, tree: Tree, key: &[u8]) -> Result<Option<&'a [u8]>, Corruption> {
        let mut above = None;
        let Some(leaf) = self.descend(tree, key, &mut above)? else { return Ok(None) };
        let (index, true) = leaf.search(key) else { return Ok(None) };
        if let Some((node, child)) =
            above.filter(|(_, child)| index == 0 && child % LEAVES_AHEAD == 0)
        {
            self.pages.read_leaves_ahead(node, child, 0);
        }
        value_of(self.pages, leaf, leaf.slot(index)).map(Some)
    }

    /// The values of some short keys, each given with the length that is expected. Each step is taken for all keys, so
    /// that their waits for memory overlap.
    pub fn get_together<const N: usize>(
        self,
        tree: Tree,
        keys: impl Iterator<Item = ([u8; N], usize)> + Clone,
    ) -> Result<SmallVec<[Option<&'a [u8]>; LOOKUPS_TOGETHER]>, Corruption> {
        let root = self.root(tree);
        if root.is_empty() {
            return Ok(keys.map(|_| None).collect());
        }
        let mut places: SmallVec<[(PageId, u32); LOOKUPS_TOGETHER]> =
            keys.clone().map(|_| (root.page, root.stamp)).collect();
        for level in (0..=root.level).rev() {
            for (place, (key, bytes)) in places.iter_mut().zip(keys.clone()) {
                let node = self.pages.node(place.0, place.1, level)?;
                if level == 0 {
                    node.prefetch_entry(&key, bytes);
                    continue;
                }
                let child = node.child(node.child_index(&key));
                *place = (child.page, child.stamp);
                if let Some(page) = self.pages.peek(child.page) {
                    prefetch_bytes(page, 0..192);
                }
            }
        }
        let values = places.into_iter().zip(keys).map(|((page, stamp), (key, _))| {
            let leaf = self.pages.node(page, stamp, 0)?;
            let (index, found) = leaf.search(&key);
            found.then(|| value_of(self.pages, leaf, leaf.slot(index))).transpose()
        });
        values.collect()
    }

    /// The longest value that a new last key can have in the last leaf. If that is less than `least`: in a new leaf.
    pub fn room_at_end(self, tree: Tree, key: &[u8], least: usize) -> Result<usize, Corruption> {
        // The leaf's common prefix may become shorter, and places are rounded up.
        let reserve = |leaf: Node<'_>| leaf.count() + SLOT_BYTES;
        let free =
            self.leaf_of(tree, key)?.map_or(0, |leaf| leaf.gap().saturating_sub(reserve(leaf)));
        let fixed = SLOT_BYTES + LEAF_HEAD + key.len();
        Ok(if free < fixed + least { ENTRY_BYTES_MAX } else { free.min(ENTRY_BYTES_MAX) } - fixed)
    }

    /// Whether the key is there.
    pub fn contains(self, tree: Tree, key: &[u8]) -> Result<bool, Corruption> {
        let (key, can_be) = search_key(self.pages, self.root(tree), key)?;
        Ok(can_be && self.leaf_of(tree, &key)?.is_some_and(|leaf| leaf.search(&key).1))
    }

    /// The leaf that covers a key; none for an empty tree.
    fn leaf_of(self, tree: Tree, key: &[u8]) -> Result<Option<Node<'a>>, Corruption> {
        self.descend(tree, key, &mut None)
    }

    /// `above` gets the leaf's parent, and the leaf's place in it.
    #[inline]
    fn descend(
        self,
        tree: Tree,
        key: &[u8],
        above: &mut Option<(Node<'a>, usize)>,
    ) -> Result<Option<Node<'a>>, Corruption> {
        let root = self.root(tree);
        if root.is_empty() {
            return Ok(None);
        }
        let mut node = self.pages.node(root.page, root.stamp, root.level)?;
        for level in (0..root.level).rev() {
            let child = node.child(above.insert((node, node.child_index(key))).1);
            node = self.pages.node(child.page, child.stamp, level)?;
        }
        Ok(Some(node))
    }

    /// Sum of the weights of the entries whose keys are smaller than `key`.
    pub fn rank(self, tree: Tree, key: &[u8]) -> Result<u64, Corruption> {
        let root = self.root(tree);
        if root.is_empty() {
            return Ok(0);
        }
        let (key, _) = search_key(self.pages, root, key)?;
        let mut node = self.pages.node(root.page, root.stamp, root.level)?;
        let mut rank = 0;
        for level in (0..root.level).rev() {
            let index = node.child_index(&key);
            rank += node.weight_before(index);
            let child = node.child(index);
            node = self.pages.node(child.page, child.stamp, level)?;
        }
        Ok(rank + node.weight_before(node.search(&key).0))
    }

    /// Sum of the weights of all entries of a tree.
    pub fn weight(self, tree: Tree) -> u64 {
        self.root(tree).weight
    }

    /// Number of entries of a tree.
    pub fn entries(self, tree: Tree) -> u64 {
        self.root(tree).entries
    }

    /// Sum of the lengths of all keys and values of a tree.
    pub fn bytes(self, tree: Tree) -> u64 {
        self.root(tree).bytes
    }

    /// For values of keys that mostly lie near each other.
    pub fn lookup(self, tree: Tree) -> Lookup<'a> {
        Lookup::new(self, tree)
    }

    /// A cursor before the first entry.
    pub fn cursor(self, tree: Tree) -> Cursor<'a> {
        Cursor::new(self, tree)
    }
}

/// The value of a leaf's entry, wherever it lies.
#[inline]
pub(super) fn value_of<'a>(
    pages: &'a Pages,
    leaf: Node<'a>,
    slot: Slot,
) -> Result<&'a [u8], Corruption> {
    let payload = leaf.payload(slot);
    if slot.flags() & FLAG_RUN == 0 {
        return Ok(payload);
    }
    Ok(run::value(pages.run(RunRef::read(payload))?))
}

/// The bytes of the file that each of many entries of this size takes.
pub fn space_for(key_len: usize, value_len: usize) -> usize {
    match SLOT_BYTES + LEAF_HEAD + key_len + value_len {
        bytes @ ..=ENTRY_BYTES_MAX => PAGE_SIZE / (PAYLOAD / bytes),
        _ => run::pages_for(value_len, key_len) as usize * PAGE_SIZE,
    }
}
