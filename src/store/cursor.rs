//! Iterates over a tree in key order, forwards or backwards.
//!
//! A cursor is before the first entry, on an entry, or after the last. It holds the path to its leaf. The tree cannot
//! change meanwhile, because the cursor borrows the store.

use super::cost;
use super::limits::KEY_INLINE_MAX;
use super::long_key::{is_long, search_key};
use super::meta::Root;
use super::node::{FLAG_OVERFLOW, Node, Parts, Slot};
use super::overflow;
use super::page::Corruption;
use super::page::Tree;
use super::small_bytes::append;
use super::verify::PageReader;
use super::view::{View, value_of};
use smallvec::SmallVec;

/// A position in a tree: before the first entry, on an entry, or after the last.
pub struct Cursor<'a> {
    pages: PageReader<'a>,
    root: &'a Root,
    /// The inner nodes from the root down to the current leaf, each with the index of the child that leads to that
    /// leaf.
    path: SmallVec<[(Node<'a>, usize); 6]>,
    position: Position<'a>,
    /// The full key of the current entry. It is assembled from the leaf's common key prefix and the entry's suffix, or
    /// copied from the entry's overflow pages if it is too long for a leaf.
    key: SmallVec<[u8; 96]>,
    has_long_key: bool,
    loads_long_keys: bool,
    reads_ahead: bool,
    /// The index of the first leaf that has not yet been requested from the disk in advance. It is an index among the
    /// children of the current leaf's parent.
    ahead_until: usize,
}

#[derive(Clone, Copy)]
enum Position<'a> {
    BeforeFirst,
    On { leaf: Node<'a>, index: usize, slot: Slot },
    AfterLast,
}

/// Which child to take at each node when descending a tree: the first or the last.
#[derive(Clone, Copy)]
enum Edge {
    First,
    Last,
}

impl<'a> Cursor<'a> {
    pub(super) fn new(view: View<'a>, tree: Tree) -> Cursor<'a> {
        Cursor::over(view.pages, view.root(tree))
    }

    pub(super) fn over(pages: PageReader<'a>, root: &'a Root) -> Cursor<'a> {
        Cursor {
            pages,
            root,
            path: SmallVec::new(),
            position: Position::BeforeFirst,
            key: SmallVec::new(),
            has_long_key: false,
            loads_long_keys: true,
            reads_ahead: false,
            ahead_until: 0,
        }
    }

    /// Turns on read-ahead for a long forward scan: the cursor then requests upcoming leaves and overflow pages from
    /// the disk in advance. By default, a cursor reads ahead only when it reaches a leaf that has not been read since
    /// startup.
    pub fn read_ahead(&mut self) {
        self.reads_ahead = true;
    }

    /// Prepares comparisons with a key of `len` bytes. If that fits into a node, the cursor shows only the stand-in of a long key.
    #[inline]
    pub(crate) fn expect_len(&mut self, len: usize) {
        self.loads_long_keys = len > KEY_INLINE_MAX;
    }

    /// Reads the whole current key if the cursor has only its stand-in, and the key is below `end`.
    #[inline]
    pub(crate) fn load_key_below(&mut self, end: &[u8]) -> Result<(), Corruption> {
        match self.position {
            Position::On { leaf, slot, .. }
                if is_long(&self.key) && !self.has_long_key && &self.key[..] < end =>
            {
                self.take_long_key(leaf, slot)
            }
            _ => Ok(()),
        }
    }

    /// Requests the upcoming leaves from the disk, if needed, when the cursor moves forward to child `index` of `node`.
    /// `is_new` means that the cursor has just descended into `node`.
    #[inline]
    fn read_ahead_at(&mut self, node: Node<'a>, index: usize, is_new: bool) {
        if is_new {
            self.ahead_until = 0;
        }
        // Only the parents of leaves read ahead: the levels above have few pages.
        if node.0.level() == 1 && (self.reads_ahead || self.pages.is_unread(node.child(index).page))
        {
            self.ahead_until = self.pages.read_leaves_ahead(node, index, self.ahead_until);
        }
    }

    /// Moves to the first entry `>= key`. If there is none, returns false and stops after the last entry.
    pub fn seek(&mut self, key: &[u8]) -> Result<bool, Corruption> {
        let (stored, _) = search_key(self.pages, self.root, key)?;
        self.seek_stored(&stored)
    }

    /// Like [`Cursor::seek`], for a key above the current one. Faster if the entry is in the current leaf.
    pub fn seek_forward(&mut self, key: &[u8]) -> Result<bool, Corruption> {
        let Position::On { leaf, index: from, .. } = self.position else { return self.seek(key) };
        // A damaged key in a trusted page could lead a scan backwards, and so round in a circle.
        let trusts = self.pages.trusts_marks();
        let disorder = || Corruption::new(leaf.0.header().page, "keys are out of order");
        // A leaf holds only the stand-in of a long key, which `search` cannot compare with the key.
        if !is_long(key) {
            let (index, _) = leaf.search(key);
            if trusts && index <= from {
                return Err(disorder());
            }
            if index < leaf.count() {
                return self.move_within_leaf(leaf, index).map(|()| true);
            }
        }
        let before = trusts.then(|| self.indexes());
        let found = self.seek(key)?;
        if found && before.is_some_and(|before| self.indexes() <= before) {
            return Err(disorder());
        }
        Ok(found)
    }

    /// The index in each node from the root to the current entry. The results sort as the positions do.
    fn indexes(&self) -> SmallVec<[usize; 8]> {
        let in_leaf = match self.position {
            Position::On { index, .. } => Some(index),
            Position::BeforeFirst | Position::AfterLast => None,
        };
        self.path.iter().map(|(_, index)| *index).chain(in_leaf).collect()
    }

    /// Moves to the last entry `< key`. If there is none, returns false and stops before the first entry.
    pub fn seek_before(&mut self, key: &[u8]) -> Result<bool, Corruption> {
        let (stored, _) = search_key(self.pages, self.root, key)?;
        self.seek_before_stored(&stored)
    }

    /// Moves to the first entry `>= key` that has the `counted` flag. If there is none, returns false and stops after
    /// the last entry. The flag marks the entries that counts of key ranges include, such as etcd's live keys.
    pub fn seek_counted(&mut self, key: &[u8]) -> Result<bool, Corruption> {
        let (stored, _) = search_key(self.pages, self.root, key)?;
        let Some((leaf, index)) = self.descend(&stored)? else { return Ok(false) };
        self.counted_from(leaf, index)
    }

    /// Moves to the first entry `>= stored`. Unlike [`Cursor::seek`], takes the key as tree nodes store it: a key too
    /// long for a node must already be in its shortened form.
    pub(super) fn seek_stored(&mut self, stored: &[u8]) -> Result<bool, Corruption> {
        let Some((leaf, index)) = self.descend(stored)? else { return Ok(false) };
        if index < leaf.count() {
            self.enter_leaf(leaf, index)?;
            return Ok(true);
        }
        // The key sorts after all entries of its leaf, so its successor is the first entry of the next one.
        self.step_to_leaf(Edge::First)
    }

    /// Moves to the last entry `< stored`. Unlike [`Cursor::seek_before`], takes the key as tree nodes store it: a key
    /// too long for a node must already be in its shortened form.
    pub(super) fn seek_before_stored(&mut self, stored: &[u8]) -> Result<bool, Corruption> {
        let Some((leaf, index)) = self.descend(stored)? else {
            self.position = Position::BeforeFirst;
            return Ok(false);
        };
        if index > 0 {
            self.enter_leaf(leaf, index - 1)?;
            return Ok(true);
        }
        self.step_to_leaf(Edge::Last)
    }

    /// The current key as the leaf stores it, which is a shortened form if the key is too long for a node. `None` if
    /// the cursor is not on an entry.
    pub(super) fn stored(&self) -> Option<Parts<'a>> {
        match self.position {
            Position::On { leaf, index, .. } => Some(leaf.key(index)),
            Position::BeforeFirst | Position::AfterLast => None,
        }
    }

    /// The flags and the payload of the current entry. The payload is the value, or a reference to the overflow pages
    /// that hold the value.
    pub(super) fn stored_entry(&self) -> Option<(u8, &'a [u8])> {
        match self.position {
            Position::On { leaf, slot, .. } => Some((slot.flags(), leaf.payload(slot))),
            Position::BeforeFirst | Position::AfterLast => None,
        }
    }

    pub fn first(&mut self) -> Result<bool, Corruption> {
        self.start(Edge::First)
    }

    pub fn last(&mut self) -> Result<bool, Corruption> {
        self.start(Edge::Last)
    }

    /// Moves to the next entry; a new cursor moves to the first. Returns false at the end of the tree.
    #[expect(clippy::should_implement_trait, reason = "an iterator cannot lend its key")]
    #[inline]
    pub fn next(&mut self) -> Result<bool, Corruption> {
        match self.position {
            Position::On { leaf, index, .. } => {
                if index + 1 < leaf.count() {
                    self.move_within_leaf(leaf, index + 1)?;
                    return Ok(true);
                }
                self.step_to_leaf(Edge::First)
            }
            Position::BeforeFirst => self.first(),
            Position::AfterLast => Ok(false),
        }
    }

    /// Moves to the previous entry; a cursor past the end moves to the last. Returns false at the start of the tree.
    #[inline]
    pub fn prev(&mut self) -> Result<bool, Corruption> {
        match self.position {
            Position::On { leaf, index, .. } => {
                if index > 0 {
                    self.move_within_leaf(leaf, index - 1)?;
                    return Ok(true);
                }
                self.step_to_leaf(Edge::Last)
            }
            Position::BeforeFirst => Ok(false),
            Position::AfterLast => self.last(),
        }
    }

    /// Moves to the next entry that has the `counted` flag, skipping whole subtrees that have none. Returns false at
    /// the end of the tree. The flag marks the entries that counts of key ranges include, such as etcd's live keys.
    pub fn next_counted(&mut self) -> Result<bool, Corruption> {
        match self.position {
            Position::On { leaf, index, .. } => {
                match (index + 1..leaf.count()).find(|index| leaf.slot(*index).is_counted()) {
                    Some(index) => self.move_within_leaf(leaf, index).map(|()| true),
                    None => self.counted_from(leaf, leaf.count()),
                }
            }
            Position::BeforeFirst => {
                self.path.clear();
                if self.root.subtree_count == 0 {
                    self.position = Position::AfterLast;
                    return Ok(false);
                }
                let root = self.pages.node(self.root.page, self.root.stamp, self.root.level)?;
                self.counted_below(root, self.root.level)
            }
            Position::AfterLast => Ok(false),
        }
    }

    pub fn is_on_entry(&self) -> bool {
        matches!(self.position, Position::On { .. })
    }

    /// The key of the current entry; empty if there is none.
    #[inline]
    pub fn key(&self) -> &[u8] {
        if self.is_on_entry() { &self.key } else { &[] }
    }

    /// The value of the current entry; empty if there is none.
    #[inline]
    pub fn value(&self) -> Result<&'a [u8], Corruption> {
        match self.position {
            Position::On { leaf, index, slot } => {
                if self.reads_ahead && slot.flags() & FLAG_OVERFLOW != 0 {
                    self.pages.read_overflow_ahead(leaf, index);
                }
                value_of(self.pages, leaf, slot)
            }
            Position::BeforeFirst | Position::AfterLast => Ok(&[]),
        }
    }

    /// Whether the current entry has the `counted` flag. The flag marks the entries that counts of key ranges include,
    /// such as etcd's live keys.
    pub fn is_counted(&self) -> bool {
        matches!(self.position, Position::On { slot, .. } if slot.is_counted())
    }

    /// Descends to the leaf in which `key` belongs. Returns the leaf, and the index of the leaf's first entry `>= key`.
    /// If the tree is empty, returns `None` and leaves the cursor at the end.
    fn descend(&mut self, key: &[u8]) -> Result<Option<(Node<'a>, usize)>, Corruption> {
        self.path.clear();
        self.position = Position::AfterLast;
        if self.root.is_empty() {
            return Ok(None);
        }
        let mut node = self.pages.node(self.root.page, self.root.stamp, self.root.level)?;
        for _ in 0..self.root.level {
            let index = node.child_index(key);
            self.path.push((node, index));
            // A seek alone does not show that a scan follows, so cold leaves are read ahead only on request.
            if self.reads_ahead {
                self.read_ahead_at(node, index, true);
            }
            node = self.pages.child(node, index)?;
        }
        Ok(Some((node, node.search(key).0)))
    }

    fn start(&mut self, edge: Edge) -> Result<bool, Corruption> {
        self.path.clear();
        self.position = match edge {
            Edge::First => Position::AfterLast,
            Edge::Last => Position::BeforeFirst,
        };
        if self.root.is_empty() {
            return Ok(false);
        }
        let node = self.pages.node(self.root.page, self.root.stamp, self.root.level)?;
        self.edge_below(node, self.root.level, edge)
    }

    /// Moves to the first or last entry of the subtree `node`. Nodes are never empty.
    fn edge_below(
        &mut self,
        mut node: Node<'a>,
        level: u8,
        edge: Edge,
    ) -> Result<bool, Corruption> {
        for _ in 0..level {
            let index = match edge {
                Edge::First => 0,
                Edge::Last => node.count().saturating_sub(1),
            };
            self.path.push((node, index));
            // Read-ahead only goes forwards.
            if matches!(edge, Edge::First) {
                self.read_ahead_at(node, index, true);
            }
            node = self.pages.child(node, index)?;
        }
        let index = match edge {
            Edge::First => 0,
            Edge::Last => node.count().saturating_sub(1),
        };
        self.enter_leaf(node, index)?;
        Ok(true)
    }

    /// Moves to the first entry of the next leaf (`First`), or to the last entry of the previous leaf (`Last`).
    fn step_to_leaf(&mut self, edge: Edge) -> Result<bool, Corruption> {
        while let Some((node, index)) = self.path.pop() {
            let index = match edge {
                Edge::First if index + 1 < node.count() => index + 1,
                Edge::Last if index > 0 => index - 1,
                Edge::First | Edge::Last => continue,
            };
            self.path.push((node, index));
            if matches!(edge, Edge::First) {
                self.read_ahead_at(node, index, false);
            }
            let below = self.pages.child(node, index)?;
            return self.edge_below(below, below.0.level(), edge);
        }
        self.position = match edge {
            Edge::First => Position::AfterLast,
            Edge::Last => Position::BeforeFirst,
        };
        Ok(false)
    }

    /// Moves to the first entry that has the `counted` flag, searching forward from entry `index` of `leaf`. Returns
    /// false if there is none. `self.path` must lead to `leaf`. The flag marks the entries that counts of key ranges
    /// include, such as etcd's live keys.
    fn counted_from(&mut self, leaf: Node<'a>, index: usize) -> Result<bool, Corruption> {
        if let Some(index) = (index..leaf.count()).find(|i| leaf.slot(*i).is_counted()) {
            self.enter_leaf(leaf, index)?;
            return Ok(true);
        }
        while let Some((node, index)) = self.path.pop() {
            let next = (index + 1..node.count()).find(|index| node.child(*index).subtree_count > 0);
            let Some(index) = next else { continue };
            self.path.push((node, index));
            self.read_ahead_at(node, index, false);
            let below = self.pages.child(node, index)?;
            return self.counted_below(below, below.0.level());
        }
        self.position = Position::AfterLast;
        Ok(false)
    }

    /// Moves to the first entry in the subtree of `node` that has the `counted` flag. The subtree must contain one. The
    /// flag marks the entries that counts of key ranges include, such as etcd's live keys.
    fn counted_below(&mut self, mut node: Node<'a>, level: u8) -> Result<bool, Corruption> {
        for _ in 0..level {
            let Some(index) = (0..node.count()).find(|index| node.child(*index).subtree_count > 0)
            else {
                return Err(subtree_count_too_high(node));
            };
            self.path.push((node, index));
            self.read_ahead_at(node, index, true);
            node = self.pages.child(node, index)?;
        }
        let Some(index) = (0..node.count()).find(|index| node.slot(*index).is_counted()) else {
            return Err(subtree_count_too_high(node));
        };
        self.enter_leaf(node, index)?;
        Ok(true)
    }

    /// Moves to entry `index` of `leaf`, which need not be the current leaf. Copies the leaf's common key prefix into
    /// the cursor's key buffer.
    fn enter_leaf(&mut self, leaf: Node<'a>, index: usize) -> Result<(), Corruption> {
        self.has_long_key = false;
        self.key.clear();
        append(&mut self.key, leaf.prefix());
        self.move_within_leaf(leaf, index)
    }

    /// Moves to another entry of the current leaf.
    #[inline]
    fn move_within_leaf(&mut self, leaf: Node<'a>, index: usize) -> Result<(), Corruption> {
        // The long key has overwritten the leaf's prefix in `self.key`.
        if self.has_long_key {
            return self.enter_leaf(leaf, index);
        }
        self.pages.charge(cost::ENTRY);
        let slot = leaf.slot(index);
        self.key.truncate(leaf.prefix_len());
        append(&mut self.key, leaf.leaf_suffix(slot));
        self.position = Position::On { leaf, index, slot };
        if is_long(&self.key) && self.loads_long_keys {
            self.take_long_key(leaf, slot)
        } else {
            Ok(())
        }
    }

    /// Loads the full key of the current entry from the entry's overflow pages. Used for a key that is too long for a
    /// leaf, which stores only a shortened form.
    #[cold]
    fn take_long_key(&mut self, leaf: Node<'a>, slot: Slot) -> Result<(), Corruption> {
        let run = self.pages.run_of(leaf, slot)?;
        self.has_long_key = true;
        self.key.clear();
        append(&mut self.key, overflow::key(run));
        self.pages.charge(self.key.len() as u64);
        self.pages.note_long_key(&self.key, false);
        Ok(())
    }
}

fn subtree_count_too_high(node: Node<'_>) -> Corruption {
    Corruption::new(node.0.header().page, "a subtree count is lower than the parent's")
}
