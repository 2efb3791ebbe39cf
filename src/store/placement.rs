//! Checks what a page's own checksum cannot show.
//!
//! - After a lost write, the file has an older page with a valid checksum. No tree refers to it. That is ordinary damage.
//! - A wrong separator or count gets a valid checksum if a bit flips in memory before its page is written. Searches then
//!   miss the keys of a leaf, or count them wrongly. That is a contradiction.

use std::ops::Range;

use super::Store;
use super::meta::Root;
use super::node::Node;
use super::overflow::{self, OverflowRef};
use super::page::{Corruption, KIND_OVERFLOW, Page, PageId};
use super::verify::PageReader;

/// The handling of pages that a check needs, and that are not in the page cache.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Uncached {
    /// It asks the kernel to load the page, and passes. The next checks find the page in memory.
    Skip,
    Wait,
}

impl Store {
    /// Checks the path from the root to each of `pages`, which the scrubber has just verified.
    pub(crate) fn check_paths(
        &self,
        pages: Range<u32>,
        uncached: Uncached,
    ) -> Result<(), Corruption> {
        let (mut next, mut of_runs) = (pages.start.max(2), Ok(()));
        while let Some(id) = self.space.next_live(PageId(next)).filter(|id| id.0 < pages.end) {
            next = id.0 + 1;
            if self.pages.frame_of(id).is_some() || self.space.is_space_page(id) {
                continue;
            }
            let page = self.pages.raw(id)?;
            let root = self.roots.get(usize::from(page.tree().0));
            let root = root.filter(|root| !root.is_empty()).ok_or(outdated(id))?;
            if page.kind() == KIND_OVERFLOW {
                next = id.0 + self.pages.length_at(id)?;
                // A wrong separator hides a run too, and only a leaf shows that cause.
                of_runs = of_runs.and_then(|()| self.check_run(id, page, uncached));
            } else {
                check_node(self.pages.for_view(), root, id, page, uncached)?;
            }
        }
        of_runs
    }

    /// Checks the path to `page`. An error for another page leaves open whether this one is outdated.
    pub(crate) fn check_path_to(&self, page: PageId) -> Result<(), Corruption> {
        self.check_paths(page.0..page.0.saturating_add(1), Uncached::Wait)
    }

    /// Looks up the key of the run at `id`, which must lead back to it.
    fn check_run(&self, id: PageId, first: &Page, uncached: Uncached) -> Result<(), Corruption> {
        let (view, value_len) = (self.writer_view(), overflow::value_len(first) as u32);
        let run = view.pages.run(OverflowRef { page: id, value_len, txn: first.txn() })?;
        let look_up = || view.get(first.tree(), overflow::key(run));
        if uncached == Uncached::Skip && !self.pages.read_missing_ahead(|| _ = look_up()) {
            return Ok(());
        }
        let is_found = look_up()?.is_some_and(|value| std::ptr::eq(value, overflow::value(run)));
        if is_found { Ok(()) } else { Err(outdated(id)) }
    }
}

fn outdated(id: PageId) -> Corruption {
    Corruption::new(id, "a page is not of the transaction its parent names")
}

fn check_node(
    reader: PageReader<'_>,
    root: &Root,
    id: PageId,
    page: &Page,
    uncached: Uncached,
) -> Result<(), Corruption> {
    let node = reader.node(id, page.txn().stamp(), page.level())?;
    let path = node.is_leaf().then(|| check_path(reader, root, id, node, uncached));
    if path == Some(Ok(())) {
        return Ok(());
    }
    let is_current = root.level >= page.level()
        && refers_to(reader, (root.page, root.stamp), root.level, id, node)?;
    if is_current { path.unwrap_or(Ok(())) } else { Err(outdated(id)) }
}

/// Searches for the first and the last key of `leaf`. Both must lead to it, through nodes with the right counts.
fn check_path(
    reader: PageReader<'_>,
    root: &Root,
    id: PageId,
    leaf: Node<'_>,
    uncached: Uncached,
) -> Result<(), Corruption> {
    let key = |index: usize| leaf.key(index).bytes().collect::<Vec<u8>>();
    let (first, last) = (key(0), key(leaf.count() - 1));
    let (mut page, mut stamp, mut count) = (root.page, root.stamp, root.subtree_count);
    let misplaced = Corruption::contradiction("a key lies outside of what its parent says");
    let miscounted = Corruption::contradiction("a subtree count differs from the parent's");
    for level in (1..=root.level).rev() {
        if uncached == Uncached::Skip && !reader.load_unless_in_memory(page) {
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

/// Whether the subtree at `top`, a page and its stamp, has `wanted` at the page `id`. This reads all nodes above its level.
fn refers_to(
    reader: PageReader<'_>,
    top: (PageId, u32),
    level: u8,
    id: PageId,
    wanted: Node<'_>,
) -> Result<bool, Corruption> {
    if level == wanted.0.level() {
        return Ok(top == (id, wanted.stamp()));
    }
    let node = reader.node(top.0, top.1, level)?;
    for child in (0..node.count()).map(|index| node.child(index)) {
        if refers_to(reader, (child.page, child.stamp), level - 1, id, wanted)? {
            return Ok(true);
        }
    }
    Ok(false)
}
