//! Point lookups that remember their position. Keys that are looked up in order are found in the same or the next leaf,
//! without a descent from the root.

use super::long_key::is_long;
use super::node::{Node, SLOT_BYTES, prefetch_bytes};
use super::page::{Corruption, Page, Tree};
use super::view::{View, value_of};
use std::cell::Cell;
use std::cmp::Ordering;

/// Looks up keys in one tree of one version of the store. Each lookup starts at the position of the previous one, so
/// nearby keys need no descent from the root.
pub struct Lookup<'a> {
    view: View<'a>,
    tree: Tree,
    position: Cell<Option<Position<'a>>>,
    reads_ahead: bool,
}

#[derive(Clone, Copy)]
struct Position<'a> {
    /// The leaf's parent, and the leaf's index in it.
    above: Option<(Node<'a>, usize)>,
    leaf: Node<'a>,
    /// The index in the current leaf of the last key looked up, or the index where that key would be inserted if it was
    /// absent.
    index: usize,
    /// The leaf after the current one. It is prefetched into the CPU cache while keys are looked up in order.
    ahead: Option<&'a Page>,
    /// The index of the first leaf that has not yet been requested from the disk in advance. It is an index among the
    /// children of the current leaf's parent.
    ahead_until: usize,
}

impl<'a> Lookup<'a> {
    pub(super) fn new(view: View<'a>, tree: Tree) -> Lookup<'a> {
        Lookup { view, tree, position: Cell::new(None), reads_ahead: false }
    }

    /// Turns on read-ahead: whenever the lookups move on to the next leaf, the leaves after it are requested from the
    /// disk in advance. By default, read-ahead starts only at a leaf that has not been read since startup.
    pub fn read_ahead(mut self) -> Lookup<'a> {
        self.reads_ahead = true;
        self
    }

    pub fn view(&self) -> View<'a> {
        self.view
    }

    /// The value of a key.
    pub fn get(&self, key: &[u8]) -> Result<Option<&'a [u8]>, Corruption> {
        // The search below compares stored keys, and those are stand-ins for long keys.
        if is_long(key) {
            return self.view.get(self.tree, key);
        }
        let near = match self.position.get() {
            Some(position) => self.near(position, key)?,
            None => None,
        };
        let position = match near {
            Some(position) => position,
            None => match self.descend(key)? {
                Some(position) => position,
                None => return Ok(None),
            },
        };
        self.position.set(Some(position));
        let Position { leaf, index, ahead, .. } = position;
        if index < leaf.count() && leaf.key(index).is(key) {
            if let Some(ahead) = ahead {
                prefetch(ahead, leaf, index);
            }
            value_of(self.view.pages, leaf, leaf.slot(index)).map(Some)
        } else {
            Ok(None)
        }
    }

    /// Finds the key's position in the current leaf, or in its next sibling. Returns `None` if the key may be
    /// elsewhere.
    fn near(&self, position: Position<'a>, key: &[u8]) -> Result<Option<Position<'a>>, Corruption> {
        let Position { above, leaf, index, .. } = position;
        let next = index + 1;
        if next < leaf.count() {
            return Ok(match leaf.key(next).cmp(key) {
                Ordering::Equal => Some(Position { index: next, ..position }),
                _ => self.within(position, key),
            });
        }
        if let Some((node, child)) = above
            // The next leaf needs a separator on both sides to prove that it covers the key. The last child has its
            // upper bound in an ancestor, and takes a descent.
            && child + 2 < node.count()
            && node.key(child + 1).cmp(key).is_le()
            && node.key(child + 2).cmp(key).is_gt()
        {
            let child = child + 1;
            let mut ahead_until = position.ahead_until;
            if self.reads_ahead || self.view.pages.is_unread(node.child(child).page) {
                ahead_until = self.view.pages.read_leaves_ahead(node, child, ahead_until);
            }
            let leaf = self.view.pages.child(node, child)?;
            let index = leaf.search(key).0;
            let ahead = self.view.pages.peek_child(node, child + 1);
            let above = Some((node, child));
            return Ok(Some(Position { above, leaf, index, ahead, ahead_until }));
        }
        Ok(self.within(position, key))
    }

    fn within(&self, position: Position<'a>, key: &[u8]) -> Option<Position<'a>> {
        let (index, found) = position.leaf.search(key);
        // A missing key that sorts before or after all entries may belong to another leaf.
        let is_inside = found || (index > 0 && index < position.leaf.count());
        is_inside.then_some(Position { index, ..position })
    }

    fn descend(&self, key: &[u8]) -> Result<Option<Position<'a>>, Corruption> {
        let root = self.view.root(self.tree);
        if root.is_empty() {
            return Ok(None);
        }
        let mut above = None;
        let mut node = self.view.pages.node(root.page, root.stamp, root.level)?;
        for _ in 0..root.level {
            let index = node.child_index(key);
            above = Some((node, index));
            node = self.view.pages.child(node, index)?;
        }
        let index = node.search(key).0;
        Ok(Some(Position { above, leaf: node, index, ahead: None, ahead_until: 0 }))
    }
}

/// Prefetches a part of the next leaf, `ahead`, into the CPU cache. The part is the same byte range that entry `index`
/// occupies in the current `leaf`. Leaves that were filled in key order have similar layouts, so one call per entry
/// prefetches the whole next leaf.
#[inline]
fn prefetch(ahead: &Page, leaf: Node<'_>, index: usize) {
    let slot = leaf.slot(index);
    let payload = leaf.payload(slot);
    if index == 0 {
        prefetch_bytes(ahead, 0..leaf.slots_at() + leaf.count() * SLOT_BYTES);
    }
    prefetch_bytes(ahead, slot.offset()..slot.offset() + payload.len());
}
