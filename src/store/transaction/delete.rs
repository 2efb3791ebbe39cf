//! Deletes entries, and merges underfull nodes.

use super::super::Store;
use super::super::edit::merged_size;
use super::super::frames::FrameId;
use super::super::meta::Root;
use super::super::node::{Child, Node, PAYLOAD, Parts};
use super::super::page::{Corruption, Tree};
use super::Path;

/// Size threshold in bytes: if a delete leaves a tree node smaller than this, the store tries to merge the node with a
/// sibling.
const MERGE_BELOW: usize = PAYLOAD / 2;
/// Maximum size in bytes of a node that results from a merge. It leaves some room, so that the next put does not split
/// the node again.
const MERGED_MAX: usize = PAYLOAD / 8 * 7;

impl Store {
    /// Deletes an entry. Returns false if it does not exist.
    pub fn delete(&mut self, tree: Tree, key: &[u8]) -> Result<bool, Corruption> {
        if self.root_mut(tree).is_empty() {
            return Ok(false);
        }
        let Some(stored) = self.stored_if_present(tree, key)? else { return Ok(false) };
        self.uncommitted = true;
        let path = self.path_for_write(tree, &stored)?;
        let (index, found) = self.dirty(path.leaf).search(&stored);
        if !found {
            return Ok(false);
        }
        let is_counted = self.dirty(path.leaf).slot(index).is_counted();
        let value_len = self.free_overflow_run(path.leaf, index, key.len());
        self.dirty_mut(path.leaf).remove(index);
        self.add_to_subtree_count(tree, &path, -i64::from(is_counted));
        let root = self.root_mut(tree);
        root.entries -= 1;
        root.bytes -= (key.len() + value_len) as u64;
        self.shrink_path(tree, &path)?;
        Ok(true)
    }

    /// Rebalances the path from the leaf upwards after a delete: removes empty nodes, and merges underfull ones with a
    /// sibling.
    pub(super) fn shrink_path(&mut self, tree: Tree, path: &Path) -> Result<(), Corruption> {
        for depth in (1..=path.steps.len()).rev() {
            let frame = path.frame(depth);
            let step = path.steps[depth - 1];
            let node = self.dirty(frame);
            if node.count() == 0 {
                self.free_dirty(frame);
                self.dirty_mut(step.frame).remove(step.index);
                continue;
            }
            // Without a merge the parent has lost no entry, so the levels above need no rebalancing.
            if node.used() >= MERGE_BELOW || !self.merge_with_sibling(step.frame, step.index)? {
                return Ok(());
            }
        }
        self.shrink_root(tree)
    }

    /// Frees an empty root, and replaces a root that has a single child with that child.
    fn shrink_root(&mut self, tree: Tree) -> Result<(), Corruption> {
        loop {
            let root = *self.root_mut(tree);
            let node = self.pages.node(root.page, root.stamp, root.level)?;
            if node.count() == 0 {
                self.free_node(root.page, root.stamp, root.level)?;
                *self.root_mut(tree) = Root::default();
                return Ok(());
            }
            if root.level == 0 || node.count() > 1 {
                return Ok(());
            }
            let child = node.child(0);
            self.free_node(root.page, root.stamp, root.level)?;
            let level = root.level - 1;
            *self.root_mut(tree) = Root { page: child.page, stamp: child.stamp, level, ..root };
        }
    }

    /// Merges child `index` of the dirty node `parent` with its left or right sibling. Returns false if the merged node
    /// would be too large with either sibling.
    fn merge_with_sibling(&mut self, parent: FrameId, index: usize) -> Result<bool, Corruption> {
        for left in [index.checked_sub(1), Some(index)].into_iter().flatten() {
            if left + 1 < self.dirty(parent).count() && self.merge_pair(parent, left, MERGED_MAX)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Merges the children `at` and `at + 1` of the inner node `parent`. Returns false, and changes nothing, if the
    /// merged node would be larger than `bytes_max`.
    pub(super) fn merge_pair(
        &mut self,
        parent: FrameId,
        at: usize,
        bytes_max: usize,
    ) -> Result<bool, Corruption> {
        let above = self.dirty(parent);
        let level = above.0.level() - 1;
        let (left, right) = (above.child(at), above.child(at + 1));
        // Most deletes end here, and verify no sibling. Not to merge is right whatever the pages contain.
        let used = |child: Child| self.pages.peek(child.page).map_or(0, |page| Node(page).used());
        if used(left) + used(right) > bytes_max {
            return Ok(false);
        }
        let left_node = self.pages.node(left.page, left.stamp, level)?;
        let right_node = self.pages.node(right.page, right.stamp, level)?;
        // First estimate without prefixes and separator. That is much cheaper, and nearly always decisive.
        if left_node.used() + right_node.used() > bytes_max {
            return Ok(false);
        }
        let separator = above.key(at + 1);
        let (size, prefix_len) = merged_size(left_node, right_node, separator);
        if size > bytes_max {
            return Ok(false);
        }
        // Copy the right node to a buffer instead of making it writable: its page is about to be freed.
        let mut right_copy = self.pages.take_buffer();
        right_copy.0.copy_from_slice(&self.pages.node(right.page, right.stamp, level)?.0.0);
        self.pages.verify_copy(right.page, std::slice::from_ref(&right_copy))?;
        let right_node = Node(&right_copy);

        let frame = self.writable_child(parent, at, level + 1)?;
        let left_copy = self.copy_of(frame);
        let left_node = Node(&left_copy);
        let separator: Vec<u8> = self.dirty(parent).key(at + 1).bytes().collect();
        let separator = Parts(&separator, &[]);
        let mut merged = self.dirty_mut(frame);
        merged.clear();
        // An inner node with a single child stores no key to take the prefix from.
        let first = if left_node.keyed_from() < left_node.count() {
            left_node.key(left_node.keyed_from())
        } else {
            separator
        };
        merged.set_prefix(first, prefix_len);
        for index in 0..left_node.count() {
            let keyless = index < left_node.keyed_from();
            merged.append(left_node, index, left_node.key(index), keyless);
        }
        for index in 0..right_node.count() {
            let keyless = index < right_node.keyed_from();
            // The first child of the right node stored no key. In the merged node it needs the parent's separator.
            let key = if keyless { separator } else { right_node.key(index) };
            merged.append(right_node, index, key, false);
        }
        self.pages.give_buffer(left_copy);
        self.pages.give_buffer(right_copy);

        let subtree_count = left.subtree_count + right.subtree_count;
        let child = Child { subtree_count, ..self.dirty(parent).child(at) };
        self.dirty_mut(parent).set_child(at, child);
        self.dirty_mut(parent).remove(at + 1);
        self.free_node(right.page, right.stamp, level)?;
        Ok(true)
    }
}
