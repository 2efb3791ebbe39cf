//! Packs leaves. Random puts and deletes leave them two thirds full. Packing scans a tree from left to right, and moves
//! entries into the previous leaf where that saves a page.

use super::super::Store;
use super::super::edit::{NewEntry, NewKind};
use super::super::limits::TREES;
use super::super::node::{Child, Node, PAYLOAD, prefix_bytes};
use super::super::page::{Corruption, Tree};
use super::split::Key;

/// Maximum number of adjacent leaves that defragmentation examines together, to see whether their entries fit into
/// fewer leaves. If this many leaves cannot be packed into fewer, they are over 85 % full, and are left unchanged.
const WINDOW: usize = 12;
/// Target size in bytes of a leaf that is refilled to save pages. It leaves some room, so that the next put does not
/// split the leaf.
const FILL: usize = PAYLOAD / 16 * 15;

/// The tree and key at which the next step of packing starts. Packing moves entries between adjacent leaves, so that
/// they take fewer pages.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PackPosition {
    tree: u8,
    key: Vec<u8>,
}

/// Result of one step of packing, which moves entries between adjacent leaves so that they take fewer pages.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PackProgress {
    /// Number of leaves read or changed.
    pub visited_pages: u32,
    pub saved_pages: u32,
    /// Whether this step of leaf packing finished the store's last tree. If so, the next step starts again at the first
    /// tree.
    pub wrapped: bool,
}

/// Result of filling a leaf from its right sibling.
enum ToppedUp {
    /// The two leaves were merged.
    Merged,
    /// The leaf took as many entries from its right sibling as fit. The field is the key at which the sibling now
    /// starts.
    Moved(Key),
    /// The leaf has no right sibling.
    Last,
}

impl Store {
    /// Runs one step of leaf packing, which moves entries between adjacent leaves so that they take fewer pages. Visits
    /// about `budget_pages` leaves starting at `at`, and advances `at`. Stops at the end of the last tree. The step
    /// commits its own changes, with the applied Raft log index unchanged, unless the open transaction already had
    /// uncommitted writes.
    pub fn pack_step(
        &mut self,
        at: &mut PackPosition,
        budget_pages: u32,
    ) -> Result<PackProgress, Corruption> {
        let had_changes = self.uncommitted;
        let mut progress = PackProgress::default();
        while progress.visited_pages < budget_pages && !progress.wrapped {
            self.pack_at(at, &mut progress)?;
        }
        self.commit_moves(had_changes);
        Ok(progress)
    }

    /// Does a dry run of the reads of the next [`Store::pack_step`], as far as its leaves have one parent. Call it only
    /// within [`Store::missing`].
    pub(crate) fn try_pack_step(&self, at: &PackPosition, budget_pages: u32) {
        let root = self.roots[usize::from(at.tree)];
        if root.level == 0 {
            return;
        }
        let mut parent = self.pages.node(root.page, root.stamp, root.level);
        for level in (1..root.level).rev() {
            let child = parent.map(|node| node.child(node.child_index(&at.key)));
            parent = child.and_then(|child| self.pages.node(child.page, child.stamp, level));
        }
        let Ok(parent) = parent else { return };
        let mut leaves =
            (parent.child_index(&at.key)..parent.count()).map(|index| parent.child(index).page);
        let is_missing = |leaf| self.pages.expect_in_memory(leaf, 1).is_err();
        if leaves.by_ref().take(budget_pages as usize + WINDOW).any(is_missing) {
            // Load the rest of this parent's leaves too, so that one load serves many steps.
            leaves.for_each(|leaf| _ = is_missing(leaf));
        }
    }

    fn pack_at(
        &mut self,
        at: &mut PackPosition,
        progress: &mut PackProgress,
    ) -> Result<(), Corruption> {
        let tree = Tree(at.tree);
        let root = *self.root_mut(tree);
        progress.visited_pages += 1;
        // A tree with at most one leaf has nothing to pack.
        if root.level == 0 {
            next_tree(at, progress);
            return Ok(());
        }
        let mut node = self.pages.node(root.page, root.stamp, root.level)?;
        // The first key of the next parent of leaves. The lowest level with a right sibling gives the tightest bound.
        let mut end: Option<Key> = None;
        for level in (1..root.level).rev() {
            let index = node.child_index(&at.key);
            if index + 1 < node.count() {
                end = Some(node.key(index + 1).bytes().collect());
            }
            let child = node.child(index);
            node = self.pages.node(child.page, child.stamp, level)?;
        }
        let index = node.child_index(&at.key);
        if progress.visited_pages == 1 || index == 0 {
            self.pages.read_leaves_ahead(node, index, 0);
        }
        let leaves = (node.count() - index).min(WINDOW);
        if self.leaves_needed(node, index, leaves)? < leaves {
            progress.visited_pages += leaves as u32;
            return self.pack_window(tree, leaves, at, progress);
        }
        if index + 1 < node.count() {
            at.key = node.key(index + 1).bytes().collect();
        } else if let Some(end) = end {
            at.key = end.to_vec();
        } else {
            next_tree(at, progress);
        }
        Ok(())
    }

    /// Estimates how many leaves a group of adjacent leaves would need if their entries were packed tightly. The group
    /// is the children `index..index + leaves` of `parent`.
    fn leaves_needed(
        &self,
        parent: Node<'_>,
        index: usize,
        leaves: usize,
    ) -> Result<usize, Corruption> {
        let mut nodes = Vec::with_capacity(leaves);
        let mut used = 0;
        for child in (index..index + leaves).map(|index| parent.child(index)) {
            let node = self.pages.node(child.page, child.stamp, 0)?;
            used += node.used();
            nodes.push(node);
        }
        // Skip the exact estimate if the bytes alone rule out saving a leaf.
        if leaves < 2 || used > (leaves - 1) * PAYLOAD {
            return Ok(leaves);
        }
        // Assume only the prefix that all these leaves share, so that packing achieves at least this estimate.
        let last = nodes[leaves - 1];
        let shared = nodes[0].key(0).common_prefix(last.key(last.count() - 1));
        let (mut needed, mut filled) = (1, prefix_bytes(shared));
        for node in nodes {
            for index in 0..node.count() {
                let bytes = node.entry_bytes(index) + node.prefix_len().saturating_sub(shared);
                if !entry_fits(filled, bytes) {
                    needed += 1;
                    filled = prefix_bytes(shared);
                }
                filled += bytes;
            }
        }
        Ok(needed)
    }

    /// Packs the entries of a group of adjacent leaves into fewer pages, by filling each leaf from its right siblings.
    /// The group starts at `at`, and `leaves` is its size.
    fn pack_window(
        &mut self,
        tree: Tree,
        leaves: usize,
        at: &mut PackPosition,
        progress: &mut PackProgress,
    ) -> Result<(), Corruption> {
        self.uncommitted = true;
        for _ in 1..leaves {
            match self.top_up(tree, &at.key)? {
                ToppedUp::Merged => progress.saved_pages += 1,
                ToppedUp::Moved(key) => at.key = key.to_vec(),
                ToppedUp::Last => break,
            }
        }
        Ok(())
    }

    /// Fills the leaf that covers `key` with as many entries of its right sibling as fit.
    fn top_up(&mut self, tree: Tree, key: &[u8]) -> Result<ToppedUp, Corruption> {
        // Earlier merges may have reduced the tree to a single leaf.
        if self.root_mut(tree).level == 0 {
            return Ok(ToppedUp::Last);
        }
        let path = self.path_to_level(tree, key, 1)?;
        let parent = path.leaf;
        let index = self.dirty(parent).child_index(key);
        if index + 1 >= self.dirty(parent).count() {
            return Ok(ToppedUp::Last);
        }
        if self.merge_pair(parent, index, FILL)? {
            self.shrink_path(tree, &path)?;
            return Ok(ToppedUp::Merged);
        }
        let left = self.writable_child(parent, index, 1)?;
        let right = self.writable_child(parent, index + 1, 1)?;
        let (left_copy, right_copy) = (self.copy_of(left), self.copy_of(right));
        let (left_node, right_node) = (Node(&left_copy), Node(&right_copy));
        let (moved, prefix_len) = entries_that_fit(left_node, right_node);
        if moved == 0 {
            let separator = self.dirty(parent).key(index + 1).bytes().collect();
            return Ok(ToppedUp::Moved(separator));
        }
        let mut filled = self.dirty_mut(left);
        filled.clear();
        filled.set_prefix(left_node.key(0), prefix_len);
        for index in 0..left_node.count() {
            filled.append(left_node, index, left_node.key(index), false);
        }
        for index in 0..moved {
            filled.append(right_node, index, right_node.key(index), false);
        }
        let first = right_node.key(moved);
        let rest = right_node.count() - moved;
        let rest_prefix =
            if rest > 1 { first.common_prefix(right_node.key(right_node.count() - 1)) } else { 0 };
        self.dirty_mut(right).rebuild(right_node, moved..moved + rest, rest_prefix, false);
        let length = right_node.key(moved - 1).common_prefix(first) + 1;
        let separator: Key = first.bytes().take(length).collect();
        let moved_counted = right_node.counted_before(moved);
        self.pages.give_buffer(left_copy);
        self.pages.give_buffer(right_copy);

        let left_child = self.dirty(parent).child(index);
        let right_child = self.dirty(parent).child(index + 1);
        let mut above = self.dirty_mut(parent);
        let subtree_count = left_child.subtree_count + moved_counted;
        above.set_child(index, Child { subtree_count, ..left_child });
        // The new separator may be longer than the old one. So remove the entry and insert it again, which can split
        // the parent.
        above.remove(index + 1);
        let subtree_count = right_child.subtree_count - moved_counted;
        let kind = NewKind::Inner(Child { subtree_count, ..right_child });
        let entry = NewEntry { key: &separator, kind, flags: 0 };
        self.insert(tree, &path, path.steps.len(), index + 1, &entry);
        Ok(ToppedUp::Moved(separator))
    }
}

fn next_tree(at: &mut PackPosition, progress: &mut PackProgress) {
    at.key.clear();
    at.tree = (at.tree + 1) % TREES as u8;
    progress.wrapped = at.tree == 0;
}

/// Whether an entry of `entry_bytes` may be added to a leaf that already holds `filled` bytes. Normally a leaf is
/// filled only up to [`FILL`], which leaves some room for later puts. An entry that is larger than that room may fill
/// the page completely.
fn entry_fits(filled: usize, entry_bytes: usize) -> bool {
    let filled = filled + entry_bytes;
    filled <= FILL || (filled <= PAYLOAD && entry_bytes > PAYLOAD - FILL)
}

/// Returns how many entries can move from the leaf `right` to its sibling `left`, and the length of the common key
/// prefix that `left` then has. At least one entry stays in `right`.
fn entries_that_fit(left: Node<'_>, right: Node<'_>) -> (usize, usize) {
    // Size of the slots and cells without prefix compression.
    let mut full = left.used() - prefix_bytes(left.prefix_len()) + left.count() * left.prefix_len();
    let first = left.key(0);
    let mut best = (0, 0);
    for index in 0..right.count() - 1 {
        let entry_bytes = right.entry_bytes(index) + right.prefix_len();
        let prefix = first.common_prefix(right.key(index));
        let before = full - prefix * left.count() - prefix * index + prefix_bytes(prefix);
        if !entry_fits(before, entry_bytes - prefix) {
            break;
        }
        full += entry_bytes;
        best = (index + 1, prefix);
    }
    best
}
