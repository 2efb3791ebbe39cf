//! Checks that searches find the keys of a leaf, and count them correctly. A wrong separator or count can get a valid
//! checksum, if a bit flips in memory before its page is written.

use std::ops::Range;

use super::Store;
use super::meta::Root;
use super::node::Node;
use super::page::{Corruption, KIND_LEAF, PageId};
use super::verify::PageReader;

impl Store {
    /// Checks the path from the root to each leaf among `pages`, which the scrubber has just verified.
    pub(crate) fn check_paths(&self, pages: Range<u32>) -> Result<(), Corruption> {
        let (reader, mut next) = (self.pages.for_view(), pages.start.max(2));
        while let Some(id) = self.space.next_live(PageId(next)).filter(|id| id.0 < pages.end) {
            next = id.0 + 1;
            if self.pages.frame_of(id).is_some() || self.space.is_space_page(id) {
                continue;
            }
            let page = self.pages.raw(id)?;
            if page.kind() != KIND_LEAF {
                next = id.0 + self.pages.length_at(id)?;
                continue;
            }
            let leaf = reader.node(id, page.txn().stamp(), 0)?;
            let root = self.view().roots.get(usize::from(leaf.0.tree().0));
            let root = root.filter(|root| !root.is_empty());
            // After a lost write, the file has an older leaf with a valid checksum. That is ordinary damage.
            let outdated = Corruption::new(id, "a page is not of the transaction its parent names");
            let root = root.ok_or(outdated)?;
            if let Err(error) = check_path(reader, root, id, leaf) {
                let top = (root.page, root.stamp);
                let is_current = refers_to(reader, top, root.level, (id, leaf.stamp()))?;
                return Err(if is_current { error } else { outdated });
            }
        }
        Ok(())
    }

    /// Whether `page` has a valid checksum, but is an older leaf than its parent names.
    pub(crate) fn is_outdated_leaf(&self, page: PageId) -> bool {
        self.check_paths(page.0..page.0.saturating_add(1)).is_err_and(|error| error.page == page)
    }
}

/// Searches for the first and the last key of `leaf`. Both must lead to it, through nodes with the right counts.
fn check_path(
    reader: PageReader<'_>,
    root: &Root,
    id: PageId,
    leaf: Node<'_>,
) -> Result<(), Corruption> {
    let key = |index: usize| leaf.key(index).bytes().collect::<Vec<u8>>();
    let (first, last) = (key(0), key(leaf.count() - 1));
    let (mut page, mut stamp, mut count) = (root.page, root.stamp, root.subtree_count);
    let misplaced = Corruption::contradiction("a key lies outside of what its parent says");
    let miscounted = Corruption::contradiction("a subtree count differs from the parent's");
    for level in (1..=root.level).rev() {
        // The event loop must not wait for the disk. The next leaves find the page in memory, and so does the next pass.
        if !reader.load_unless_in_memory(page) {
            return Ok(());
        }
        let node = reader.node(page, stamp, level)?;
        let index = node.child_index(&first);
        if node.subtree_count() != count {
            return Err(miscounted);
        } else if node.child_index(&last) != index {
            return Err(misplaced);
        }
        let child = node.child(index);
        (page, stamp, count) = (child.page, child.stamp, child.subtree_count);
    }
    if (page, stamp) != (id, leaf.stamp()) {
        Err(misplaced)
    } else if leaf.subtree_count() != count {
        Err(miscounted)
    } else {
        Ok(())
    }
}

/// Whether the subtree at `top` has `leaf`. Both are a page and its stamp. This reads all inner nodes of the subtree.
fn refers_to(
    reader: PageReader<'_>,
    top: (PageId, u32),
    level: u8,
    leaf: (PageId, u32),
) -> Result<bool, Corruption> {
    if level == 0 {
        return Ok(top == leaf);
    }
    let node = reader.node(top.0, top.1, level)?;
    for child in (0..node.count()).map(|index| node.child(index)) {
        if refers_to(reader, (child.page, child.stamp), level - 1, leaf)? {
            return Ok(true);
        }
    }
    Ok(false)
}
