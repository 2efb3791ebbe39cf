//! The single open write transaction, which modifies the trees.
//!
//! A write descends from the root, and makes each page on its path writable. A page of a pinned tree is copied to a new
//! location (once per pin). A page allocated since the newest pin is modified in place. So when the write reaches the
//! leaf, the whole path is writable.

mod bulk;
mod delete;
mod insertion_point;
mod long_key;
mod pack;
mod relocate;
mod split;
mod write;

pub use bulk::{Edge, Swept};
pub use insertion_point::Opening;
pub use pack::{PackPosition, PackProgress};

use super::Store;
use super::edit::{NodeMut, kind_of};
use super::frames::FrameId;
use super::free::Freed;
use super::meta::Root;
use super::node::{Child, Node, prefetch_bytes};
use super::page::{Corruption, Header, PageId, Tree};
use smallvec::SmallVec;

/// The header of a leaf, and about 90 slots.
const LEAF_AHEAD_BYTES: usize = 768;

/// A path of writable nodes from the root to a leaf.
struct Path {
    steps: SmallVec<[Step; 8]>,
    leaf: FrameId,
}

#[derive(Clone, Copy)]
struct Step {
    frame: FrameId,
    /// The index of the child through which the path continues from this inner node.
    index: usize,
}

impl Path {
    /// The heap buffer (frame) of the path's node at `depth`. Depth 0 is the root, and depth `steps.len()` is the leaf.
    fn frame(&self, depth: usize) -> FrameId {
        self.steps.get(depth).map_or(self.leaf, |step| step.frame)
    }
}

impl Store {
    fn root_mut(&mut self, tree: Tree) -> &mut Root {
        &mut self.roots[usize::from(tree.0)]
    }

    #[inline]
    fn dirty(&self, frame: FrameId) -> Node<'_> {
        Node(self.pages.dirty(frame))
    }

    #[inline]
    fn dirty_mut(&mut self, frame: FrameId) -> NodeMut<'_> {
        NodeMut(self.pages.dirty_mut(frame))
    }

    /// Builds the reference that a parent node stores for its child: the child's page number, transaction ID and entry
    /// count. The child is the dirty node in the buffer `frame`.
    fn reference(&self, frame: FrameId, subtree_count: u64) -> Child {
        let frame = self.pages.frame(frame);
        Child { page: frame.first, stamp: frame.allocated.stamp(), subtree_count }
    }

    /// Allocates an empty node.
    fn new_node(&mut self, tree: Tree, level: u8) -> FrameId {
        let page = self.space.allocate(&mut self.pages);
        let frame = self.pages.add_frame(page, self.txn);
        let header = Header { page, txn: self.txn, kind: kind_of(level), level, tree };
        self.pages.dirty_mut(frame).set_header(&header);
        self.dirty_mut(frame).clear();
        frame
    }

    /// Frees a node's page.
    fn free_node(&mut self, page: PageId, stamp: u32, level: u8) -> Result<(), Corruption> {
        let allocated = self.pages.node(page, stamp, level)?.txn();
        let freed = Freed { first: page, pages: 1, allocated, freed: self.txn };
        self.space.release(&mut self.pages, freed);
        Ok(())
    }

    /// Frees the page of a dirty node.
    fn free_dirty(&mut self, frame: FrameId) {
        let frame = self.pages.frame(frame);
        let (first, allocated) = (frame.first, frame.allocated);
        let freed = Freed { first, pages: 1, allocated, freed: self.txn };
        self.space.release(&mut self.pages, freed);
    }

    /// Returns a heap buffer (frame) in which the node at `page` may be modified. If a checkpoint or read view contains
    /// the node, the node is first copied to a new page, and the caller must update the parent's reference to it.
    #[inline]
    fn writable(&mut self, page: PageId, stamp: u32, level: u8) -> Result<FrameId, Corruption> {
        // A page that is only in the map always needs a copy, because the map is read-only.
        if let Some(frame) = self.pages.frame_of(page) {
            if level == 0 {
                // Otherwise the slots would be loaded only after the header, which has their number.
                prefetch_bytes(self.pages.dirty(frame), 0..LEAF_AHEAD_BYTES);
            }
            if self.pages.frame(frame).allocated > self.space.writable_above() {
                return Ok(frame);
            }
        }
        self.copy(page, stamp, level)
    }

    #[cold]
    fn copy(&mut self, page: PageId, stamp: u32, level: u8) -> Result<FrameId, Corruption> {
        let to = self.space.allocate(&mut self.pages);
        let frame = self.pages.add_frame(to, self.txn);
        // Copy before the release, which may drop the source's frame.
        let copied = self.pages.copy_node(page, stamp, level, frame);
        let allocated = copied.inspect_err(|_| self.free_dirty(frame))?;
        if allocated <= self.space.checkpointed_txn() {
            self.rewritten_pages += 1;
        }
        let freed = Freed { first: page, pages: 1, allocated, freed: self.txn };
        self.space.release(&mut self.pages, freed);
        Ok(frame)
    }

    /// Returns the root of a non-empty tree in a buffer that may be modified. Copies the root first if a checkpoint or
    /// read view contains it.
    fn writable_root(&mut self, tree: Tree) -> Result<FrameId, Corruption> {
        let root = *self.root_mut(tree);
        let frame = self.writable(root.page, root.stamp, root.level)?;
        let child = self.reference(frame, root.subtree_count);
        let root = self.root_mut(tree);
        (root.page, root.stamp) = (child.page, child.stamp);
        Ok(frame)
    }

    /// Returns child `index` of `parent`, a dirty node at tree level `level`, in a buffer that may be modified. If the
    /// child has to be copied for that (copy-on-write), updates the reference in `parent`.
    #[inline]
    fn writable_child(
        &mut self,
        parent: FrameId,
        index: usize,
        level: u8,
    ) -> Result<FrameId, Corruption> {
        let child = self.dirty(parent).child(index);
        let frame = self.writable(child.page, child.stamp, level - 1)?;
        let now = self.reference(frame, child.subtree_count);
        if now != child {
            self.dirty_mut(parent).set_child(index, now);
        }
        Ok(frame)
    }

    /// Descends to the leaf that covers `key`, and makes each node on the way modifiable, by copy-on-write where
    /// necessary. The tree must not be empty.
    fn path_for_write(&mut self, tree: Tree, key: &[u8]) -> Result<Path, Corruption> {
        self.path_to_level(tree, key, 0)
    }

    /// Descends towards `key` as far as tree level `lowest` (leaves are level 0), and makes each node on the way
    /// modifiable, by copy-on-write where necessary. The root must be at level `lowest` or above.
    fn path_to_level(&mut self, tree: Tree, key: &[u8], lowest: u8) -> Result<Path, Corruption> {
        self.path_by(tree, lowest, |node| node.child_index(key))
    }

    /// Like [`Store::path_to_level`]. `choose` returns the index of the child to take.
    #[inline]
    fn path_by(
        &mut self,
        tree: Tree,
        lowest: u8,
        choose: impl Fn(Node<'_>) -> usize,
    ) -> Result<Path, Corruption> {
        let mut steps = SmallVec::new();
        let mut frame = self.writable_root(tree)?;
        for level in (lowest + 1..=self.root_mut(tree).level).rev() {
            let index = choose(self.dirty(frame));
            steps.push(Step { frame, index });
            frame = self.writable_child(frame, index, level)?;
        }
        Ok(Path { steps, leaf: frame })
    }

    /// Adds `change` to the entry counts of the tree and of every ancestor of the leaf at the end of `path`. These
    /// counts let the store count the keys in a range quickly. They include only entries that were put with the
    /// `counted` flag.
    #[inline]
    fn add_to_subtree_count(&mut self, tree: Tree, path: &Path, change: i64) {
        if change == 0 {
            return;
        }
        for step in &path.steps {
            self.dirty_mut(step.frame).add_to_subtree_count(step.index, change);
        }
        let root = self.root_mut(tree);
        root.subtree_count = root
            .subtree_count
            .checked_add_signed(change)
            .expect("a tree's subtree count is negative");
    }
}
