//! Resolves page numbers to bytes: dirty pages are on the heap, all others in the map. [`super::verify`] has the
//! functions that read and verify a mapped page.
//!
//! A frame holds a dirty page or overflow run until its write completes.

use super::bits::PageSet;
use super::cost;
use super::frames::{Frame, FrameId, FrameMemory, Frames};
use super::limits::{LEAVES_AHEAD, PAGE_SIZE, SPARE_BUFFERS_MAX};
use super::map::{Map, Warmer};
use super::node::{self, Node};
use super::overflow::{self, OverflowRef};
use super::page::{Corruption, HEADER_BYTES, Header, Page, PageId, TxnId};
use super::read_guard::{Epoch, Reclaimer};
use super::table::{State, Table};
use super::verify::{Recent, expect_node};
use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

/// The byte ranges of the file that a read needs but that are not in the page cache. `Store::missing` finds them
/// without waiting for the disk.
#[derive(Default)]
pub struct Missing {
    pub needed: Vec<Range<u64>>,
    /// Uncached byte ranges of the file that a range scan does not need yet but will soon, to be read ahead.
    pub ahead: Vec<Range<u64>>,
}

pub struct Pages {
    pub(super) map: Map,
    /// Length of the file in pages. Only pages below this number may be read through the memory mapping. Reader
    /// threads share it, because a page that was dirty when they began may since have been written to a longer file.
    file_pages: Arc<AtomicU32>,
    seed: u32,
    pub(super) table: Table,
    pub(super) recent: Recent,
    /// The mapped pages that were verified so far, during `PageReader::verified_twice`.
    pub(super) used: RefCell<Option<Vec<PageId>>>,
    frames: Frames,
    reclaimer: Reclaimer,
    /// Number of pages that stay on the heap only because readers still need them.
    kept_pages: usize,
    /// The page numbers of all dirty pages. Of the overflow pages of a large value, only the first is included.
    dirty_first: PageSet,
    /// Cached buffers for temporary page copies.
    spare: Vec<Box<Page>>,
    /// Whether reads currently only check the page cache. While this is set, a read that needs an uncached page records
    /// the page in `missing` and fails, instead of waiting for the disk.
    is_probing: Cell<bool>,
    missing: RefCell<Missing>,
    /// Pages that were recently found to be in the kernel's page cache. Remembering them saves a system call per page,
    /// which would dominate the cost of checking whether a read has to wait for the disk.
    found: RefCell<PageSet>,
    /// A small hash table of the leaves that were recently requested from the disk in advance, so that they are not
    /// requested twice. It holds page numbers, each at the index `page % length`.
    asked: Arc<[AtomicU32; 8 * LEAVES_AHEAD]>,
    pub(super) cost: Cell<u64>,
    pub(super) long_keys: Cell<cost::LongKeys>,
    /// Number of page lookups. Tests use it to bound the cost of an operation.
    #[cfg(test)]
    pub lookups: Cell<u64>,
    /// Number of checksums of nodes and overflow runs that were verified.
    #[cfg(test)]
    pub verifications: Cell<u64>,
    /// Number of pages for which read-ahead was requested.
    #[cfg(test)]
    pub asked_ahead: Cell<u64>,
}

impl Pages {
    pub fn new(map: Map, file_pages: u32, seed: u32) -> Pages {
        let mut table = Table::default();
        // Allocate the table for the whole file now. Reads change the states through `&self`, and cannot grow it.
        if file_pages > 0 {
            table.set(PageId(file_pages - 1), State::Unread);
        }
        Pages {
            map,
            file_pages: Arc::new(AtomicU32::new(file_pages)),
            seed,
            table,
            recent: Recent::default(),
            used: RefCell::default(),
            frames: Frames::default(),
            reclaimer: Reclaimer::default(),
            kept_pages: 0,
            dirty_first: PageSet::default(),
            spare: Vec::new(),
            is_probing: Cell::new(false),
            missing: RefCell::default(),
            found: RefCell::default(),
            asked: Arc::new([const { AtomicU32::new(PageId::NONE.0) }; _]),
            cost: Cell::new(0),
            long_keys: Cell::default(),
            #[cfg(test)]
            lookups: Cell::new(0),
            #[cfg(test)]
            verifications: Cell::new(0),
            #[cfg(test)]
            asked_ahead: Cell::new(0),
        }
    }

    /// Returns a read-only handle with which another thread can read pages, and a guard (`Epoch`) that keeps the
    /// buffers of dirty pages from being freed. The thread must hold the guard while it reads. It may read only those
    /// versions of the store for which a `ReadView` exists at the time of this call.
    pub fn share(&self) -> (Pages, Arc<Epoch>) {
        // With a length of 0, `new` allocates no table, which the next line would replace anyway.
        let mut guarded = Pages::new(self.map.clone(), 0, self.seed);
        (guarded.file_pages, guarded.table) = (self.file_pages.clone(), self.table.clone());
        (guarded.frames, guarded.asked) = (self.frames.share(), self.asked.clone());
        (guarded, self.reclaimer.epoch())
    }

    /// Frees the heap buffers of pages that are already written to the file, once no other thread can still be reading
    /// those buffers.
    pub fn reclaim(&mut self) {
        while let Some(frames) = self.reclaimer.reclaim() {
            frames.into_iter().for_each(|id| self.remove_frame(id));
        }
    }

    pub fn seed(&self) -> u32 {
        self.seed
    }

    pub fn file_pages(&self) -> u32 {
        self.file_pages.load(Acquire)
    }

    pub fn warmer(&self) -> Warmer {
        self.map.warmer()
    }

    pub fn reserved_pages(&self) -> usize {
        self.map.reserved_bytes() / PAGE_SIZE
    }

    /// Number of dirty pages that the next checkpoint has to write.
    pub fn dirty_pages(&self) -> usize {
        self.frames.pages() - self.kept_pages
    }

    /// Number of old page versions that stay on the heap only because readers still need them.
    pub fn kept_pages(&self) -> usize {
        self.kept_pages
    }

    /// Records that `page` has been freed, but that readers of older versions still need it. If the page is in an
    /// in-memory buffer, the buffer stays, but no longer counts towards the dirty pages that the next checkpoint must
    /// write.
    pub fn keep(&mut self, page: PageId) {
        let Some(id) = self.frame_of(page) else { return };
        let frame = self.frames.get_mut(id);
        if !std::mem::replace(&mut frame.kept, true) {
            self.kept_pages += frame.pages as usize;
        }
    }

    pub fn wants_memory(&self) -> bool {
        self.frames.wants_memory()
    }

    /// Keeps memory for the `pages` dirty pages that are expected before the next checkpoint.
    pub fn expect_dirty(&mut self, pages: usize) {
        self.frames.expect(pages);
    }

    pub fn release_memory(&mut self) {
        self.frames.release_vacant();
    }

    pub fn give_memory(&mut self, memory: FrameMemory) {
        self.frames.give_memory(memory);
    }

    /// Updates the file length. Call it after the file has grown, or before it is truncated.
    pub fn set_file_pages(&mut self, pages: u32) {
        // `read` does not check the file length for a marked page, and would raise SIGBUS beyond the new end.
        for cut in pages..self.file_pages() {
            if matches!(self.table.get(PageId(cut)), State::Validated | State::Marked(_)) {
                self.table.set(PageId(cut), State::Unread);
            }
        }
        self.file_pages.store(pages, Release);
    }

    /// Returns the page if it is dirty or has been read before. It is not verified, so it may only serve as a hint.
    #[inline]
    pub fn peek(&self, page: PageId) -> Option<&Page> {
        self.peek_in(self.table.get(page), page)
    }

    /// Like [`Pages::peek`]. `state` is the page's entry in the table.
    #[inline]
    pub(super) fn peek_in(&self, state: State, page: PageId) -> Option<&Page> {
        match state {
            State::Unread => None,
            State::Validated | State::Marked(_) => Some(&self.map.pages(page.0, 1)[0]),
            State::Dirty(frame) => Some(self.frames.page(frame)),
        }
    }

    #[inline]
    pub fn is_probing(&self) -> bool {
        self.is_probing.get()
    }

    /// Runs `read` so that it fails on uncached pages instead of waiting for the disk, and returns the file ranges of
    /// those pages. See [`super::Store::missing`].
    pub fn probe(&self, read: impl FnOnce()) -> Missing {
        self.is_probing.set(true);
        read();
        self.is_probing.set(false);
        self.missing.take()
    }

    /// Asks the kernel for the uncached pages that `read` needs. Returns whether it needs none.
    pub fn read_missing_ahead(&self, read: impl FnOnce()) -> bool {
        let Missing { needed, ahead } = self.probe(read);
        let page = |offset: u64| (offset / PAGE_SIZE as u64) as u32;
        for bytes in needed.iter().chain(&ahead) {
            self.read_ahead(page(bytes.start)..page(bytes.end));
        }
        needed.is_empty()
    }

    pub fn note_found(&self, bytes: Range<u64>) {
        let mut found = self.found.borrow_mut();
        bytes.step_by(PAGE_SIZE).for_each(|at| _ = found.insert((at / PAGE_SIZE as u64) as u32));
    }

    pub fn forget_found(&self) {
        self.found.take();
    }

    /// Fails, and records the pages as missing, if they are neither dirty nor in the page cache. Call it only during
    /// [`Pages::probe`].
    #[cold]
    pub fn expect_in_memory(&self, first: PageId, count: u32) -> Result<(), Corruption> {
        let end = first.0.saturating_add(count);
        // A page beyond the file's end is either dirty or a bad reference, which the read itself reports.
        if end > self.file_pages()
            || self.frame_of(first).is_some()
            || self.found.borrow().contains(first.0)
        {
            return Ok(());
        }
        if self.map.is_in_memory(first.0..end) {
            self.found.borrow_mut().insert(first.0);
            return Ok(());
        }
        let (bytes, mut missing) =
            (first.offset()..PageId(end).offset(), self.missing.borrow_mut());
        // Merge adjacent pages, so that they are loaded with one request.
        match missing.needed.last_mut() {
            Some(last) if (last.start..=last.end).contains(&bytes.start) => {
                last.end = last.end.max(bytes.end)
            }
            _ => missing.needed.push(bytes),
        }
        // This is no real corruption. The error only ends the probing read before it touches the page.
        Err(Corruption::new(first, "a page is not in memory"))
    }

    /// Whether this page has not been read since startup, and so is probably not cached.
    #[inline]
    pub fn is_unread(&self, page: PageId) -> bool {
        self.table.get(page) == State::Unread
    }

    /// Returns whether `page` can be read without the disk. If not, asks the kernel to load it.
    pub(super) fn load_unless_in_memory(&self, page: PageId) -> bool {
        let is_mapped = page.0 < self.file_pages() && self.frame_of(page).is_none();
        let is_missing = is_mapped && !self.map.is_in_memory(page.0..page.0 + 1);
        if is_missing {
            self.read_ahead(page.0..page.0 + 1);
        }
        !is_missing
    }

    pub(super) fn read_ahead(&self, pages: Range<u32>) {
        if pages.is_empty() {
            return;
        }
        #[cfg(test)]
        self.asked_ahead.set(self.asked_ahead.get() + pages.len() as u64);
        // A probe only collects the ranges: starting the reads takes time, which another thread should spend.
        if !self.is_probing.get() {
            self.map.read_ahead(pages);
        } else if !self.map.is_in_memory(pages.clone()) {
            self.missing
                .borrow_mut()
                .ahead
                .push(PageId(pages.start).offset()..PageId(pages.end).offset());
        }
    }

    /// Starts disk read-ahead for the large values of a leaf, from entry `index` on. Large values are those stored in
    /// overflow pages. Stops at the first one that is already in memory, or once enough pages are requested.
    pub fn read_overflow_ahead(&self, leaf: Node<'_>, index: usize) {
        let slots = (index..leaf.count()).map(|index| leaf.slot(index));
        let mut asked = 0;
        for slot in slots.filter(|slot| slot.flags() & node::FLAG_OVERFLOW != 0) {
            let OverflowRef { page, value_len, .. } = OverflowRef::read(leaf.payload(slot));
            let pages = page.0..page.0.saturating_add(overflow::pages_for(value_len as usize, 0));
            let is_in_file = pages.end <= self.file_pages() && self.frame_of(page).is_none();
            if !is_in_file || asked >= 2 * LEAVES_AHEAD || self.map.is_in_memory(pages.clone()) {
                return;
            }
            asked += pages.len();
            self.read_ahead(pages);
        }
    }

    /// Starts disk read-ahead of the leaves that a range scan will need next. The scan is at child `index` of `node`,
    /// whose children are leaves.
    ///
    /// `until` is the index of the first child that has not been requested yet. Nothing is requested until the scan
    /// gets close to that child. Returns the value to pass as `until` next time.
    pub fn read_leaves_ahead(&self, node: Node<'_>, index: usize, until: usize) -> usize {
        if index + LEAVES_AHEAD < until {
            return until;
        }
        let end = (index + 2 * LEAVES_AHEAD).min(node.count());
        let mut pages = 0..0;
        // Each step of a scan starts with a new cursor, and would otherwise request the same leaves again.
        let asked = |page: PageId| &self.asked[page.0 as usize % self.asked.len()];
        let is_asked =
            |at: &usize| asked(node.child(*at).page).load(Relaxed) == node.child(*at).page.0;
        let start = until.max(index + 1);
        // Continue after the last leaf found in `asked`. The leaves before it were requested too, even if a collision
        // has displaced them from the table.
        for index in (start..end).rfind(is_asked).map_or(start, |at| at + 1)..end {
            let page = node.child(index).page;
            if page.0 >= self.file_pages() || self.frame_of(page).is_some() {
                continue;
            }
            asked(page).store(page.0, Relaxed);
            // Leaves that are adjacent in the file go into one request.
            if page.0 != pages.end {
                self.read_ahead(pages);
                pages = page.0..page.0;
            }
            pages.end += 1;
        }
        self.read_ahead(pages);
        until.max(end)
    }

    /// Reads a page from the file without verifying it. The caller must verify it.
    pub fn raw(&self, id: PageId) -> Result<&Page, Corruption> {
        if id.0 >= self.file_pages() {
            return Err(Corruption::new(id, "a page beyond the end of the file is referred to"));
        }
        Ok(&self.map.pages(id.0, 1)[0])
    }

    /// The heap buffer (frame) that holds `page`, or `None` if the page is only in the file.
    #[inline]
    pub fn frame_of(&self, page: PageId) -> Option<FrameId> {
        match self.table.get(page) {
            State::Dirty(frame) => Some(frame),
            _ => None,
        }
    }

    #[inline]
    pub fn frame(&self, id: FrameId) -> &Frame {
        self.frames.get(id)
    }

    #[inline]
    pub fn frame_mut(&mut self, id: FrameId) -> &mut Frame {
        self.frames.get_mut(id)
    }

    /// The dirty page in the heap buffer `id`.
    #[inline]
    pub fn dirty(&self, id: FrameId) -> &Page {
        self.frames.page(id)
    }

    #[inline]
    pub fn dirty_mut(&mut self, id: FrameId) -> &mut Page {
        self.frames.page_mut(id)
    }

    pub fn dirty_run(&self, id: FrameId) -> &[Page] {
        self.frames.all_pages(id)
    }

    /// Returns a scratch buffer for a temporary page copy, reusing an earlier one if possible. Its content is
    /// arbitrary.
    pub fn take_buffer(&mut self) -> Box<Page> {
        self.spare.pop().unwrap_or_else(|| Box::new(Page::ZERO))
    }

    /// Takes back a scratch buffer from [`take_buffer`](Self::take_buffer), and keeps it for reuse.
    pub fn give_buffer(&mut self, buffer: Box<Page>) {
        if self.spare.len() < SPARE_BUFFERS_MAX {
            self.spare.push(buffer);
        }
    }

    /// Allocates a heap buffer (frame) for the new dirty page `page`. The buffer's content is arbitrary.
    pub fn add_frame(&mut self, page: PageId, allocated: TxnId) -> FrameId {
        assert!(self.frame_of(page).is_none(), "a page is put on the heap twice");
        let id = self.frames.add(page, allocated);
        self.table.set(page, State::Dirty(id));
        self.dirty_first.insert(page.0);
        id
    }

    /// Copies the tree node at page `of` into the new frame `to`, and verifies the copy. `stamp` and `level` are what
    /// the node's parent expects. Returns the transaction that allocated the original.
    pub fn copy_node(
        &mut self,
        of: PageId,
        stamp: u32,
        level: u8,
        to: FrameId,
    ) -> Result<TxnId, Corruption> {
        #[cfg(test)]
        self.lookups.set(self.lookups.get() + 1);
        self.charge(cost::PAGE_COPY);
        if let Some(from) = self.frame_of(of) {
            expect_node(Node(self.frames.page(from)), of, stamp, level)?;
            self.frames.copy(from, to);
        } else {
            self.raw(of)?;
            if self.is_unread(of) {
                // A store page spans several kernel pages. Load them in one request.
                self.map.read_ahead(of.0..of.0 + 1);
            }
            self.frames.page_mut(to).0.copy_from_slice(&self.map.pages(of.0, 1)[0].0);
            self.verify_copy(of, self.frames.all_pages(to))?;
            expect_node(Node(self.frames.page(to)), of, stamp, level)?;
        }
        let Frame { first, allocated, .. } = *self.frames.get(to);
        let copy = self.frames.page_mut(to);
        let original = copy.header();
        copy.set_header(&Header { page: first, txn: allocated, ..original });
        Ok(original.txn)
    }

    /// Registers the overflow pages of one large value as dirty, under the page number `first`. They share one heap
    /// buffer, whose ID is returned.
    pub fn add_run(&mut self, first: PageId, allocated: TxnId, pages: Box<[Page]>) -> FrameId {
        assert!(self.frame_of(first).is_none(), "a page is put on the heap twice");
        let id = self.frames.add_run(first, allocated, pages);
        self.table.set(first, State::Dirty(id));
        self.dirty_first.insert(first.0);
        id
    }

    /// Removes the dirty page in buffer `id` from the heap. `written` is true if the file now holds the page's content,
    /// and false if the page is discarded because nothing refers to it any more.
    pub fn drop_frame(&mut self, id: FrameId, written: bool) {
        let frame = *self.frames.get(id);
        assert!(frame.in_flight == 0, "a page is dropped while it is being written");
        // A read guard may be reading a written page from its frame, but never an unreachable one. A retired frame
        // counts as kept, so that it is not taken for dirty.
        if written && self.reclaimer.retire(id) {
            self.keep(frame.first);
        } else {
            self.remove_frame(id);
        }
        // This process built a written page, so its structure needs no validation.
        self.table.set(frame.first, if written { State::Validated } else { State::Unread });
        self.dirty_first.remove(frame.first.0);
    }

    fn remove_frame(&mut self, id: FrameId) {
        let frame = self.frames.remove(id);
        if frame.kept {
            self.kept_pages -= frame.pages as usize;
        }
    }

    /// Changes the page number of a single dirty page.
    pub fn renumber(&mut self, id: FrameId, to: PageId, allocated: TxnId) {
        assert!(self.frame_of(to).is_none(), "a page is put on the heap twice");
        let frame = self.frames.get_mut(id);
        assert!(frame.pages == 1 && frame.unwritten == 1, "a page being written is moved");
        let from = std::mem::replace(&mut frame.first, to);
        frame.allocated = allocated;
        let page = self.frames.page_mut(id);
        page.set_header(&Header { page: to, txn: allocated, ..page.header() });
        self.table.set(from, State::Unread);
        self.table.set(to, State::Dirty(id));
        self.dirty_first.remove(from.0);
        self.dirty_first.insert(to.0);
    }

    /// Forgets what is known about `page`, because the page is about to be reused for new content.
    pub fn forget(&mut self, page: PageId) {
        assert!(self.frame_of(page).is_none(), "reusing a page that is still dirty");
        self.table.set(page, State::Unread);
    }

    /// The first dirty page `>= from`.
    pub fn next_dirty(&self, from: u32) -> Option<PageId> {
        self.dirty_first.next(from).map(PageId)
    }
}

impl Drop for Pages {
    fn drop(&mut self) {
        // Read guards may outlive the store, and still point into its frames.
        self.reclaimer.adopt_frames(std::mem::take(&mut self.frames));
    }
}

const _: () = assert!(HEADER_BYTES == 32);
