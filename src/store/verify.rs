//! Decides when a mapped page is verified.
//!
//! Linux drops pages from its cache and reads them from the disk again, so a page that was right once may be wrong
//! later. Therefore:
//!
//! - A write verifies each mapped page that it reads. Copy-on-write verifies the copy.
//! - A [`View`](super::View) verifies each mapped page that it reads, except a few that it has just verified itself. It
//!   borrows the store, so it does not outlive a step of work.
//! - Work that copies bytes under a new checksum verifies its pages again afterwards ([`PageReader::verified_twice`]).
//! - Only a view for a client's read may trust a *mark*: the time at which such a view last verified the page. A mark
//!   expires by comparison with the reader's time, so nothing has to visit or clear it.
//!
//! A page may change while its mark is valid. A client may then get wrong data, but nothing may panic, loop for ever or
//! leave the store's memory. So the accessors of [`Node`] accept any bytes, and a reference in a trusted page leads
//! only to pages that are known to be in the file. Before it leads anywhere else, its page is verified.
//!
//! The structure of a page is validated only at its first read. Later, the checksum proves that it is unchanged.

use super::cost;
use super::limits::{MARK_TICK_MS, MARK_TICKS, RECENTLY_VERIFIED_PAGES, RUN_AHEAD_PAGES};
use super::node::{self, Node, Slot};
use super::overflow::{self, OverflowRef};
use super::page::{Corruption, KIND_INNER, KIND_LEAF, KIND_OVERFLOW, Page, PageId, is_sealed};
use super::pages::Pages;
use super::table::{State, Tick};
use crate::mutants::{self, OldRule};
use std::cell::Cell;
use std::ops::Deref;

/// Which earlier verifications of a mapped page a read accepts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Trust {
    Nothing,
    /// Those since the newest view was created. They all lie within the life of every view that still exists.
    Recent,
    /// Those of clients' reads, during the last second before this time.
    Marks(Tick),
}

impl Trust {
    pub fn marks_at(now_ms: u64) -> Trust {
        Trust::Marks(Tick::new(now_ms / MARK_TICK_MS))
    }
}

/// Some of the pages that were verified since the newest view was created, each at the index `page % length`. A scan
/// that looks up many values would otherwise verify the same inner nodes for each.
#[derive(Default)]
pub(super) struct Recent([Cell<PageId>; RECENTLY_VERIFIED_PAGES]);

impl Recent {
    #[inline]
    fn clear(&self) {
        self.0.iter().for_each(|page| page.set(PageId::NONE));
    }

    fn place(&self, page: PageId) -> &Cell<PageId> {
        &self.0[page.0 as usize % RECENTLY_VERIFIED_PAGES]
    }
}

/// Reads pages, and verifies those that `trust` does not cover.
#[derive(Clone, Copy)]
pub(super) struct PageReader<'a> {
    pages: &'a Pages,
    pub trust: Trust,
}

impl Deref for PageReader<'_> {
    type Target = Pages;

    fn deref(&self) -> &Pages {
        self.pages
    }
}

impl<'a> PageReader<'a> {
    pub fn trusts_marks(self) -> bool {
        matches!(self.trust, Trust::Marks(_))
    }

    /// Runs `read`, and then verifies the mapped pages that it has read once more. One of them may have been dropped from
    /// the cache and read wrongly between its verification and its use.
    pub fn verified_twice<T, E: From<Corruption>>(
        self,
        read: impl FnOnce() -> Result<T, E>,
    ) -> Result<T, E> {
        assert!(!self.trusts_marks(), "a trusted page is not verified even once");
        self.recent.clear();
        assert!(self.used.replace(Some(Vec::new())).is_none(), "these calls are not nested");
        let (result, used) = (read(), self.used.take().unwrap_or_default());
        let value = result?;
        for page in used {
            self.verify_mapped(page, false).inspect_err(|_| self.table.remove_mark(page))?;
        }
        Ok(value)
    }

    /// Reads a page of any kind. `state` is its entry in the page table.
    #[inline(always)]
    fn read(self, page: PageId, state: State) -> Result<&'a Page, Corruption> {
        #[cfg(test)]
        self.lookups.set(self.lookups.get() + 1);
        self.charge(cost::PAGE);
        match (state, self.trust) {
            (State::Dirty(frame), _) => return Ok(self.pages.dirty(frame)),
            (State::Marked(at), Trust::Marks(now)) if now.since(at) < MARK_TICKS => {}
            _ => self.verify(page, state)?,
        }
        Ok(&self.pages.map.pages(page.0, 1)[0])
    }

    #[inline(never)]
    fn verify(self, page: PageId, state: State) -> Result<(), Corruption> {
        let (recent, is_first) = (self.recent.place(page), state == State::Unread);
        if !is_first
            && ((self.trust == Trust::Recent && recent.get() == page)
                || mutants::follows(OldRule::PageTrustedForEver))
        {
            return Ok(());
        }
        if is_first && page.0 < self.file_pages() && !self.is_probing() {
            // A store page spans several kernel pages. Load them in one request.
            self.map.read_ahead(page.0..page.0 + 1);
        }
        self.verify_mapped(page, is_first).inspect_err(|_| self.table.remove_mark(page))?;
        recent.set(page);
        self.used.borrow_mut().iter_mut().for_each(|used| used.push(page));
        match self.trust {
            Trust::Marks(now) => self.table.replace(page, state, State::Marked(now)),
            _ if is_first => self.table.replace(page, state, State::Validated),
            _ => {}
        }
        Ok(())
    }

    /// Reads the B+tree node at `page`, and checks that it is the node that its parent expects. `stamp` is the low 32
    /// bits of the expected transaction ID, and `level` is the expected height above the leaves.
    #[inline]
    pub fn node(self, page: PageId, stamp: u32, level: u8) -> Result<Node<'a>, Corruption> {
        self.node_in(self.table.get(page), page, stamp, level)
    }

    #[inline(always)]
    fn node_in(
        self,
        state: State,
        page: PageId,
        stamp: u32,
        level: u8,
    ) -> Result<Node<'a>, Corruption> {
        // Nodes two or more levels above the leaves are used too often to be evicted, so known ones are not probed.
        if self.is_probing() && (level < 2 || state == State::Unread) {
            self.expect_in_memory(page, 1)?;
        }
        let found = Node(self.read(page, state)?);
        if self.trusts_marks() && !found.has_sane_header() {
            return Err(self.blame(found.0, Corruption::new(page, "a node's header is damaged")));
        }
        expect_node(found, page, stamp, level).map_err(|error| self.blame(found.0, error))?;
        Ok(found)
    }

    /// Reads child `index` of the inner node `parent`.
    #[inline(always)]
    pub fn child(self, parent: Node<'a>, index: usize) -> Result<Node<'a>, Corruption> {
        let child = parent.child(index);
        let state = self.follow(parent, child.page)?;
        self.node_in(state, child.page, child.stamp, parent.0.level().wrapping_sub(1))
            .map_err(|error| self.blame(parent.0, error))
    }

    /// Child `index` of `parent`, if it has been read before. It is not verified, so it is good only for prefetching.
    #[inline]
    pub fn peek_child(self, parent: Node<'a>, index: usize) -> Option<&'a Page> {
        let page = parent.child(index).page;
        match self.table.get(page) {
            State::Dirty(_) if self.map.page_at(parent.0).is_some() => None,
            state => self.pages.peek_in(state, page),
        }
    }

    /// Returns the overflow pages of the entry at `slot` of `leaf`. They hold its value, followed by its key.
    pub fn run_of(self, leaf: Node<'a>, slot: Slot) -> Result<&'a [Page], Corruption> {
        let reference = OverflowRef::read(leaf.payload(slot));
        let state = self.follow(leaf, reference.page)?;
        self.run_in(state, reference).map_err(|error| self.blame(leaf.0, error))
    }

    /// Returns the consecutive overflow pages that hold one large value, followed by its key.
    pub fn run(self, reference: OverflowRef) -> Result<&'a [Page], Corruption> {
        self.run_in(self.table.get(reference.page), reference)
    }

    fn run_in(self, state: State, reference: OverflowRef) -> Result<&'a [Page], Corruption> {
        let page = reference.page;
        if self.is_probing() {
            self.expect_in_memory(page, overflow::pages_for(reference.value_len as usize, 0))?;
        }
        let first = self.read(page, state)?;
        if first.txn() != reference.txn
            || first.kind() != KIND_OVERFLOW
            || overflow::value_len(first) != reference.value_len as usize
        {
            return Err(Corruption::new(page, "a run is not the one its leaf names"));
        }
        if let State::Dirty(frame) = state {
            return Ok(self.pages.dirty_run(frame));
        }
        let count = self.run_length(page, first)?;
        // Each page fault would read a single page. Asking whether the run is cached is cheaper than advising the
        // kernel on every read. A verification has asked already.
        if self.trusts_marks()
            && count >= RUN_AHEAD_PAGES
            && !self.map.is_in_memory(page.0..page.0 + count)
        {
            self.read_ahead(page.0..page.0 + count);
        }
        Ok(self.pages.map.pages(page.0, count as usize))
    }

    /// Returns the state of the page `to`, which the node `from` refers to.
    #[inline]
    fn follow(self, from: Node<'a>, to: PageId) -> Result<State, Corruption> {
        let state = self.table.get(to);
        // A damaged reference could lead to a frame that another thread is freeing, or beyond the end of the file.
        if matches!(state, State::Unread | State::Dirty(_)) {
            self.verify_trusted(from.0)?;
        }
        Ok(state)
    }

    /// Verifies `page` now, if this reader may have trusted its mark.
    #[inline]
    fn verify_trusted(self, page: &Page) -> Result<(), Corruption> {
        match self.map.page_at(page) {
            Some(id) if self.trusts_marks() => {
                PageReader { trust: Trust::Recent, ..self }.verify(id, State::Validated)
            }
            _ => Ok(()),
        }
    }

    /// Replaces `error` with the failed checksum of `suspect`, if that page has changed under its mark.
    #[cold]
    fn blame(self, suspect: &Page, error: Corruption) -> Corruption {
        self.verify_trusted(suspect).err().unwrap_or(error)
    }
}

impl Pages {
    /// A reader for a new view.
    #[inline]
    pub(super) fn for_view(&self) -> PageReader<'_> {
        self.recent.clear();
        PageReader { pages: self, trust: Trust::Recent }
    }

    /// A reader that verifies a mapped page each time.
    #[inline]
    pub(super) fn verifying(&self) -> PageReader<'_> {
        PageReader { pages: self, trust: Trust::Nothing }
    }

    /// Reads a page of any kind, and verifies it unless it is dirty.
    pub fn read(&self, page: PageId) -> Result<&Page, Corruption> {
        self.verifying().read(page, self.table.get(page))
    }

    /// Like [`PageReader::node`], and verifies the node unless it is dirty.
    #[inline]
    pub fn node(&self, page: PageId, stamp: u32, level: u8) -> Result<Node<'_>, Corruption> {
        self.verifying().node(page, stamp, level)
    }

    /// Verifies the checksum and structure of page `id` in the file, whatever is known about it. If the page starts a
    /// large value, verifies all overflow pages of that value. Returns the number of pages verified.
    pub fn scrub(&self, id: PageId) -> Result<u32, Corruption> {
        // No mark stays long enough for its time to wrap around.
        self.table.remove_mark(id);
        self.verify_mapped(id, true)
    }

    fn verify_mapped(&self, id: PageId, is_first: bool) -> Result<u32, Corruption> {
        let page = self.raw(id)?;
        let mut count = 1;
        if page.kind() == KIND_OVERFLOW {
            count = self.run_length(id, page)?;
            let pages = id.0..id.0 + count;
            if is_first || (count >= RUN_AHEAD_PAGES && !self.map.is_in_memory(pages.clone())) {
                self.map.read_ahead(pages);
            }
        }
        self.verify_bytes(id, self.map.pages(id.0, count as usize), is_first).map(|()| count)
    }

    /// The number of pages of the node or the overflow run that begins at `id` in the file.
    pub(super) fn length_at(&self, id: PageId) -> Result<u32, Corruption> {
        let page = self.raw(id)?;
        if page.kind() == KIND_OVERFLOW { self.run_length(id, page) } else { Ok(1) }
    }

    /// The number of pages of the overflow run in the file that begins with `first`. The header may be damaged, but it
    /// determines which bytes the checksum covers.
    fn run_length(&self, id: PageId, first: &Page) -> Result<u32, Corruption> {
        let count = overflow::page_count(first);
        let is_in_file = count > 0 && count <= self.file_pages().saturating_sub(id.0);
        if !is_in_file || !overflow::is_consistent(first) {
            return Err(Corruption::new(id, "the header of a run is damaged"));
        }
        Ok(count)
    }

    /// Verifies `copy`, which was just taken of the node or overflow run at `id`. Unlike the map, a copy cannot change
    /// between its verification and the computation of its new checksum.
    pub(super) fn verify_copy(&self, id: PageId, copy: &[Page]) -> Result<(), Corruption> {
        match self.table.get(id) {
            State::Dirty(_) => Ok(()),
            State::Unread => self.verify_bytes(id, copy, true),
            _ if mutants::follows(OldRule::PageTrustedForEver) => Ok(()),
            _ => self.verify_bytes(id, copy, false).inspect_err(|_| self.table.remove_mark(id)),
        }
    }

    fn verify_bytes(&self, id: PageId, pages: &[Page], is_first: bool) -> Result<(), Corruption> {
        #[cfg(test)]
        self.verifications.set(self.verifications.get() + 1);
        self.charge(size_of_val(pages) as u64 / cost::BYTES_PER_UNIT);
        let (bad, page) = (|what| Corruption::new(id, what), &pages[0]);
        if !is_sealed(self.seed(), overflow::bytes(pages)) {
            let is_run = page.kind() == KIND_OVERFLOW;
            return Err(bad(if is_run {
                "checksum mismatch in a run"
            } else {
                "checksum mismatch"
            }));
        }
        // A misdirected write leaves a page with a valid checksum at the wrong offset.
        if page.header().page != id {
            return Err(bad("a page lies in the place of another"));
        }
        match page.kind() {
            KIND_LEAF | KIND_INNER if is_first => node::validate(page).map_err(bad),
            KIND_LEAF | KIND_INNER | KIND_OVERFLOW => Ok(()),
            _ => Err(bad("a page is of no kind that can be referred to")),
        }
    }
}

/// Checks that `found`, the content of `page`, is the node that its parent expects.
#[inline]
pub(super) fn expect_node(
    found: Node<'_>,
    page: PageId,
    stamp: u32,
    level: u8,
) -> Result<(), Corruption> {
    // After a lost write, the file holds an older page with the right number and a valid checksum.
    if found.stamp() != stamp {
        return Err(Corruption::new(page, "a page is not of the transaction its parent names"));
    }
    if found.0.level() != level || found.0.kind() != if level == 0 { KIND_LEAF } else { KIND_INNER }
    {
        return Err(Corruption::new(page, "a page is not a node of the level its parent names"));
    }
    Ok(())
}
