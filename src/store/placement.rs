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
            let root = root.ok_or(Corruption::contradiction("a leaf belongs to no tree"))?;
            check_path(reader, root, id, leaf)?;
        }
        Ok(())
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
    if page != id {
        Err(misplaced)
    } else if leaf.subtree_count() != count {
        Err(miscounted)
    } else {
        Ok(())
    }
}
