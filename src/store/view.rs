//! Read access to one version of the store: the current one, or a pinned one.

use super::cursor::Cursor;
use super::limits::{LEAVES_AHEAD, LOOKUPS_TOGETHER, PAGE_SIZE};
use super::long_key::search_key;
use super::lookup::Lookup;
use super::meta::{Root, Roots};
use super::node::{
    ENTRY_BYTES_MAX, FLAG_OVERFLOW, LEAF_HEADER, Node, PAYLOAD, SLOT_BYTES, Slot, prefetch_bytes,
};
use super::overflow;
use super::page::{Corruption, Tree};
use super::verify::{PageReader, Trust};
use smallvec::SmallVec;

/// Read access to one version of the store. It borrows the store, and is cheap to copy.
///
/// It verifies the pages that it reads, but may do that only once for each. So create a new one for each step of work.
#[derive(Clone, Copy)]
pub struct View<'a> {
    pub(super) pages: PageReader<'a>,
    pub(super) roots: &'a Roots,
}

impl<'a> View<'a> {
    /// Returns a view that does not verify pages which such views have verified during the last second before `now_ms`.
    /// It may return damaged bytes, so what it reads must go to a client and nowhere else.
    pub(crate) fn trusting(mut self, now_ms: u64) -> View<'a> {
        self.pages.trust = Trust::marks_at(now_ms);
        self
    }

    /// Undoes [`View::trusting`].
    pub(crate) fn verifying(mut self) -> View<'a> {
        self.pages.trust = Trust::Recent;
        self
    }

    /// Runs `read`, which copies bytes from this view, and then verifies its pages again. After an error, the copy must not
    /// be used.
    pub(crate) fn verified_twice<T, E: From<Corruption>>(
        self,
        read: impl FnOnce() -> Result<T, E>,
    ) -> Result<T, E> {
        self.pages.verified_twice(read)
    }

    pub(super) fn root(self, tree: Tree) -> &'a Root {
        &self.roots[usize::from(tree.0)]
    }

    /// The value of a key. Allocates nothing and copies nothing.
    pub fn get(self, tree: Tree, key: &[u8]) -> Result<Option<&'a [u8]>, Corruption> {
        let (key, may_exist) = search_key(self.pages, self.root(tree), key)?;
        // For a missing long key, the search key may be the stand-in of its successor, which must not count as a match.
        let Some(leaf) = self.leaf_of(tree, &key)?.filter(|_| may_exist) else { return Ok(None) };
        match leaf.search(&key) {
            (index, true) => value_of(self.pages, leaf, leaf.slot(index)).map(Some),
            (_, false) => Ok(None),
        }
    }

    /// Like [`View::get`], but also requests the following leaves from the disk in advance. It is meant for keys that
    /// are looked up in ascending order. `key` must be short enough to be stored in full in a tree node.
    pub fn get_in_order(self, tree: Tree, key: &[u8]) -> Result<Option<&'a [u8]>, Corruption> {
        let mut above = None;
        let Some(leaf) = self.descend(tree, key, &mut above)? else { return Ok(None) };
        let (index, true) = leaf.search(key) else { return Ok(None) };
        // Callers keep no state between lookups, so read ahead only at the first entry of every `LEAVES_AHEAD`-th leaf.
        if let Some((node, child)) =
            above.filter(|(_, child)| index == 0 && child % LEAVES_AHEAD == 0)
        {
            self.pages.read_leaves_ahead(node, child, 0);
        }
        value_of(self.pages, leaf, leaf.slot(index)).map(Some)
    }

    /// Looks up several keys at once, which is faster than one by one: the searches descend the tree side by side, so
    /// their CPU cache misses overlap. Each item of `keys` is a key and the expected length of its value, which is used
    /// for prefetching. The keys must be short enough to be stored in full in a tree node.
    pub fn get_together<const N: usize>(
        self,
        tree: Tree,
        keys: impl Iterator<Item = ([u8; N], usize)> + Clone,
    ) -> Result<SmallVec<[Option<&'a [u8]>; LOOKUPS_TOGETHER]>, Corruption> {
        let root = self.root(tree);
        if root.is_empty() {
            return Ok(keys.map(|_| None).collect());
        }
        let top = self.pages.node(root.page, root.stamp, root.level)?;
        // For each key, its node on the level above, and the index of the next node in it.
        let mut places: SmallVec<[(Node<'a>, usize); LOOKUPS_TOGETHER]> =
            keys.clone().map(|_| (top, 0)).collect();
        for level in (0..=root.level).rev() {
            for (place, (key, bytes)) in places.iter_mut().zip(keys.clone()) {
                if level < root.level {
                    place.0 = self.pages.child(place.0, place.1)?;
                }
                if level == 0 {
                    place.0.prefetch_entry(&key, bytes);
                    continue;
                }
                place.1 = place.0.child_index(&key);
                // The child is searched only after the other keys have had their turn. By then its header and first
                // slots are in the CPU cache.
                if let Some(page) = self.pages.peek_child(place.0, place.1) {
                    prefetch_bytes(page, 0..192);
                }
            }
        }
        let values = places.into_iter().zip(keys).map(|((leaf, _), (key, _))| {
            let (index, found) = leaf.search(&key);
            found.then(|| value_of(self.pages, leaf, leaf.slot(index))).transpose()
        });
        values.collect()
    }

    /// Returns how many bytes of value would fill up the tree's last leaf, if appended under `key`. A caller that
    /// splits data into chunks uses this to fill pages completely. If fewer than `least` bytes fit, returns the largest
    /// value length for a new leaf instead.
    pub fn room_at_end(self, tree: Tree, key: &[u8], least: usize) -> Result<usize, Corruption> {
        // Reserve space because the leaf's common prefix may shrink, and for padding.
        let reserve = |leaf: Node<'_>| leaf.count() + SLOT_BYTES;
        let free =
            self.leaf_of(tree, key)?.map_or(0, |leaf| leaf.gap().saturating_sub(reserve(leaf)));
        let fixed = SLOT_BYTES + LEAF_HEADER + key.len();
        Ok(if free < fixed + least { ENTRY_BYTES_MAX } else { free.min(ENTRY_BYTES_MAX) } - fixed)
    }

    /// Whether the key exists.
    pub fn contains(self, tree: Tree, key: &[u8]) -> Result<bool, Corruption> {
        let (key, may_exist) = search_key(self.pages, self.root(tree), key)?;
        Ok(may_exist && self.leaf_of(tree, &key)?.is_some_and(|leaf| leaf.search(&key).1))
    }

    /// The leaf that covers a key, or `None` in an empty tree.
    fn leaf_of(self, tree: Tree, key: &[u8]) -> Result<Option<Node<'a>>, Corruption> {
        self.descend(tree, key, &mut None)
    }

    /// Descends to the leaf that covers `key`. Sets `above` to the leaf's parent and the leaf's index in that parent.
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
        for _ in 0..root.level {
            node = self.pages.child(node, above.insert((node, node.child_index(key))).1)?;
        }
        Ok(Some(node))
    }

    /// Returns the number of entries that sort before `key` and have the `counted` flag. The writer of an entry sets
    /// that flag to include the entry in this number, as is done for etcd's live keys. Takes logarithmic time, because
    /// each inner node stores the number of flagged entries in each of its subtrees.
    pub fn rank(self, tree: Tree, key: &[u8]) -> Result<u64, Corruption> {
        let root = self.root(tree);
        if root.is_empty() {
            return Ok(0);
        }
        let (key, _) = search_key(self.pages, root, key)?;
        let mut node = self.pages.node(root.page, root.stamp, root.level)?;
        let mut rank = 0;
        for _ in 0..root.level {
            let index = node.child_index(&key);
            rank += node.counted_before(index);
            node = self.pages.child(node, index)?;
        }
        Ok(rank + node.counted_before(node.search(&key).0))
    }

    /// Number of entries in the tree that have the `counted` flag. The flag marks the entries that counts of key ranges
    /// include, such as etcd's live keys.
    pub fn counted(self, tree: Tree) -> u64 {
        self.root(tree).subtree_count
    }

    /// Number of entries of a tree.
    pub fn entries(self, tree: Tree) -> u64 {
        self.root(tree).entries
    }

    /// Sum of the lengths of all keys and values of a tree.
    pub fn bytes(self, tree: Tree) -> u64 {
        self.root(tree).bytes
    }

    /// Returns a [`Lookup`], which is faster than `get` when successive keys are close together.
    pub fn lookup(self, tree: Tree) -> Lookup<'a> {
        Lookup::new(self, tree)
    }

    /// A cursor before the first entry.
    pub fn cursor(self, tree: Tree) -> Cursor<'a> {
        Cursor::new(self, tree)
    }
}

/// The value of a leaf entry, whether it is stored in the leaf itself or in overflow pages.
#[inline]
pub(super) fn value_of<'a>(
    pages: PageReader<'a>,
    leaf: Node<'a>,
    slot: Slot,
) -> Result<&'a [u8], Corruption> {
    if slot.flags() & FLAG_OVERFLOW == 0 {
        return Ok(leaf.payload(slot));
    }
    Ok(overflow::value(pages.run_of(leaf, slot)?))
}

/// Estimates how many bytes of the file one entry takes, in a tree whose entries all have these key and value lengths.
pub fn space_for(key_len: usize, value_len: usize) -> usize {
    match SLOT_BYTES + LEAF_HEADER + key_len + value_len {
        bytes @ ..=ENTRY_BYTES_MAX => PAGE_SIZE / (PAYLOAD / bytes),
        _ => overflow::pages_for(value_len, key_len) as usize * PAGE_SIZE,
    }
}
