//! Moves a live page nearer to the start of the file, as an ordinary write that changes no content.

use super::super::Store;
use super::super::free::Freed;
use super::super::limits::TREES;
use super::super::node::{FLAG_OVERFLOW, Node};
use super::super::overflow::{self, OverflowRef};
use super::super::page::{Corruption, KIND_INNER, KIND_LEAF, KIND_OVERFLOW, PageId, Tree};
use super::Path;

impl Store {
    /// Moves the tree node at `page`, or the large value whose overflow pages start there, to free pages earlier in the
    /// file. Returns the number of pages moved, which is 0 if no suitable free pages come before `page`.
    pub(in super::super) fn relocate(&mut self, page: PageId) -> Result<u32, Corruption> {
        let first = self.pages.read(page)?;
        match first.kind() {
            KIND_LEAF | KIND_INNER => self.relocate_node(page),
            KIND_OVERFLOW => {
                let value_len = overflow::value_len(first) as u32;
                let reference = OverflowRef { page, value_len, txn: first.txn() };
                self.relocate_overflow_run(reference, first.tree(), overflow::page_count(first))
            }
            _ => Err(Corruption::new(page, "a live page is of no kind that can be moved")),
        }
    }

    /// Does a dry run of the reads of [`Store::relocate`]. Fails if a page is not in memory.
    pub(in super::super) fn try_relocate(&self, page: PageId) -> Result<(), Corruption> {
        self.pages.expect_in_memory(page, 1)?;
        // The page is not verified, because that would read all its overflow pages. It may also be a space page.
        let first = match self.pages.frame_of(page) {
            Some(_) => return Ok(()),
            None => self.pages.raw(page)?,
        };
        if first.kind() != KIND_OVERFLOW
            || !overflow::is_consistent(first)
            || usize::from(first.tree().0) >= TREES
        {
            return Ok(());
        }
        // The first page has just been recorded as present, which would hide the others.
        let count = overflow::page_count(first);
        if count > 1 {
            self.pages.expect_in_memory(PageId(page.0 + 1), count - 1)?;
        }
        let reference =
            OverflowRef { page, value_len: overflow::value_len(first) as u32, txn: first.txn() };
        let view = self.view();
        view.contains(first.tree(), overflow::key(view.pages.run(reference)?)).map(drop)
    }

    fn relocate_node(&mut self, page: PageId) -> Result<u32, Corruption> {
        if self.space.first_available().is_none_or(|first| first > page) {
            return Ok(0);
        }
        let node = Node(self.pages.read(page)?);
        let (tree, level) = (node.0.tree(), node.0.level());
        // Nodes have no parent pointers, so find the parent by descending to one of the node's keys.
        let key = self.first_key_below(node)?;
        self.expect_owner(
            self.view()
                .roots
                .get(usize::from(tree.0))
                .is_some_and(|root| !root.is_empty() && root.level >= level),
            page,
        )?;
        self.uncommitted = true;
        let path = self.path_to_level(tree, &key, level)?;
        let frame = path.leaf;
        if self.pages.frame(frame).first != page {
            // The node was pinned, so the descent has already copied it.
            return Ok(1);
        }
        let old = self.pages.frame(frame).allocated;
        if self.space.first_available().is_none_or(|first| first > page) {
            // Copying its ancestors used up the free pages.
            return Ok(0);
        }
        // The node is already dirty and not pinned, so it only needs a new page number.
        let to = self.space.allocate(&mut self.pages);
        self.pages.renumber(frame, to, self.txn);
        let freed = Freed { first: page, pages: 1, allocated: old, freed: self.txn };
        self.space.release(&mut self.pages, freed);
        match path.steps.last() {
            Some(step) => {
                let subtree_count = self.dirty(step.frame).child(step.index).subtree_count;
                let child = self.reference(frame, subtree_count);
                self.dirty_mut(step.frame).set_child(step.index, child);
            }
            None => {
                let child = self.reference(frame, 0);
                let root = self.root_mut(tree);
                (root.page, root.stamp) = (child.page, child.stamp);
            }
        }
        Ok(1)
    }

    /// The smallest key in the subtree of `node`. Searching for this key from the root passes through `node`.
    fn first_key_below<'a>(&'a self, mut node: Node<'a>) -> Result<Vec<u8>, Corruption> {
        while !node.is_leaf() {
            let child = node.child(0);
            node = self.pages.node(child.page, child.stamp, node.0.level() - 1)?;
        }
        Ok(node.key(0).bytes().collect())
    }

    /// Moves the `count` overflow pages of a value of `tree`.
    fn relocate_overflow_run(
        &mut self,
        reference: OverflowRef,
        tree: Tree,
        count: u32,
    ) -> Result<u32, Corruption> {
        let page = reference.page;
        if !self.space.has_run_below(page, count) {
            return Ok(0);
        }
        let mut copy = self.pages.verifying().run(reference)?.to_vec().into_boxed_slice();
        self.pages.verify_copy(page, &copy)?;
        // The run stores its key and tree, which lead to the leaf that refers to it.
        let key = overflow::key(&copy).to_vec();
        let owned = self.view().roots.get(usize::from(tree.0)).is_some()
            && self.view().contains(tree, &key)?;
        self.expect_owner(owned, page)?;
        let stored = self.stored_if_present(tree, &key)?;
        self.expect_owner(stored.is_some(), page)?;
        let stored = stored.unwrap_or_default();
        self.uncommitted = true;
        let path: Path = self.path_for_write(tree, &stored)?;
        let node = self.dirty(path.leaf);
        let (index, _) = node.search(&stored);
        let slot = node.slot(index);
        let refers =
            slot.flags() & FLAG_OVERFLOW != 0 && OverflowRef::read(node.payload(slot)) == reference;
        self.expect_owner(refers, page)?;
        // Check again: copying the path to the leaf may have used up the free pages.
        if !self.space.has_run_below(page, count) {
            return Ok(0);
        }
        let to = self.space.allocate_run(&mut self.pages, count);
        // The checksum covers the page number and the transaction id, so it must be recomputed.
        overflow::finish(&mut copy, to, self.txn, self.pages.seed());
        self.pages.add_run(to, self.txn, copy);
        self.space.release(&mut self.pages, reference.freed(key.len(), self.txn));
        let moved = OverflowRef { page: to, txn: self.txn, ..reference };
        let place = self.dirty_mut(path.leaf).replace(
            index,
            super::super::node::OVERFLOW_REF_BYTES,
            slot.flags(),
        );
        moved.write(&mut self.pages.dirty_mut(path.leaf).0[place]);
        Ok(count)
    }

    fn expect_owner(&self, is_owner: bool, page: PageId) -> Result<(), Corruption> {
        if is_owner {
            Ok(())
        } else {
            Err(Corruption::new(page, "a live page that no tree reaches"))
        }
    }
}
