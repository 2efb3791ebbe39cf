//! Resolves page numbers to bytes: dirty pages are on the heap, all others in the map. The first read of a mapped page
//! verifies its checksum, page number and structure.
//!
//! A frame holds a dirty page or overflow run until its write completes. The page table gives each page's state in one
//! load: unverified, verified, or the number of its frame.

use super::bits::PageSet;
use super::frames::{Frame, FrameId, FrameMemory, Frames};
use super::limits::{LEAVES_AHEAD, PAGE_SIZE, RUN_AHEAD_PAGES, SPARE_BUFFERS_MAX};
use super::map::{Map, Warmer};
use super::node::{self, Node};
use super::overflow::{self, OverflowRef};
use super::page::{
    Corruption, HEADER_BYTES, Header, KIND_INNER, KIND_LEAF, KIND_OVERFLOW, Page, PageId, TxnId,
    is_sealed,
};
use super::read_guard::{Epoch, Reclaimer};
use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

const UNVERIFIED: u32 = 0;
const VERIFIED: u32 = 1;
const FRAMES: u32 = 2;

/// Maps each page number to where the page is: in the file with its checksum not yet verified, in the file and
/// verified, or in a numbered in-memory buffer because it is dirty. The table is allocated in chunks, so that growing
/// it copies nothing. Reader threads share the chunks.
#[derive(Clone, Default)]
struct Table {
    chunks: Vec<Arc<[AtomicU32]>>,
}

const CHUNK: usize = 1 << 14;

impl Table {
    #[inline]
    fn get(&self, page: PageId) -> u32 {
        match self.cell(page) {
            Some(cell) => cell.load(Acquire),
            None => UNVERIFIED,
        }
    }

    #[inline]
    fn cell(&self, page: PageId) -> Option<&AtomicU32> {
        self.chunks.get(page.0 as usize / CHUNK)?.get(page.0 as usize % CHUNK)
    }

    fn set(&mut self, page: PageId, value: u32) {
        let chunk = page.0 as usize / CHUNK;
        while self.chunks.len() <= chunk {
            self.chunks.push((0..CHUNK).map(|_| AtomicU32::new(UNVERIFIED)).collect());
        }
        self.chunks[chunk][page.0 as usize % CHUNK].store(value, Release);
    }
}

/// The byte ranges of the file that a read needs but that are not in the page cache. `Store::missing` finds them
/// without waiting for the disk.
#[derive(Default)]
pub struct Missing {
    pub needed: Vec<Range<u64>>,
    /// Uncached byte ranges of the file that a range scan does not need yet but will soon, to be read ahead.
    pub ahead: Vec<Range<u64>>,
}

pub struct Pages {
    map: Map,
    /// Length of the file in pages. Only pages below this number may be read through the memory mapping.
    file_pages: u32,
    seed: u32,
    table: Table,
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
    /// Number of page lookups. Tests use it to bound the cost of an operation.
    #[cfg(test)]
    pub lookups: Cell<u64>,
    /// Number of pages for which read-ahead was requested.
    #[cfg(test)]
    pub asked_ahead: Cell<u64>,
}

impl Pages {
    pub fn new(map: Map, file_pages: u32, seed: u32) -> Pages {
        let mut table = Table::default();
        // Allocate the table for the whole file now. Reads mark pages as verified through `&self`, and cannot grow it.
        if file_pages > 0 {
            table.set(PageId(file_pages - 1), UNVERIFIED);
        }
        Pages {
            map,
            file_pages,
            seed,
            table,
            frames: Frames::default(),
            reclaimer: Reclaimer::default(),
            kept_pages: 0,
            dirty_first: PageSet::default(),
            spare: Vec::new(),
            is_probing: Cell::new(false),
            missing: RefCell::default(),
            found: RefCell::default(),
            asked: Arc::new([const { AtomicU32::new(PageId::NONE.0) }; _]),
            #[cfg(test)]
            lookups: Cell::new(0),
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
        (guarded.file_pages, guarded.table) = (self.file_pages, self.table.clone());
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
        self.file_pages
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

    pub fn give_memory(&mut self, memory: FrameMemory) {
        self.frames.give_memory(memory);
    }

    /// Updates the file length. Call it after the file has grown, or before it is truncated.
    pub fn set_file_pages(&mut self, pages: u32) {
        // `read` does not check the file length for a verified page, and would raise SIGBUS beyond the new end.
        for cut in pages..self.file_pages {
            if self.table.get(PageId(cut)) == VERIFIED {
                self.table.set(PageId(cut), UNVERIFIED);
            }
        }
        self.file_pages = pages;
    }

    /// Reads a page of any kind, and verifies it on first access.
    #[inline]
    pub fn read(&self, page: PageId) -> Result<&Page, Corruption> {
        #[cfg(test)]
        self.lookups.set(self.lookups.get() + 1);
        match self.table.get(page) {
            VERIFIED => Ok(&self.map.pages(page.0, 1)[0]),
            UNVERIFIED => self.verify_first_read(page),
            frame => Ok(self.frames.page(FrameId(frame - FRAMES))),
        }
    }

    /// Returns the page if it is dirty or its checksum has already been verified. Otherwise returns `None` without
    /// reading it.
    #[inline]
    pub fn peek(&self, page: PageId) -> Option<&Page> {
        match self.table.get(page) {
            VERIFIED => Some(&self.map.pages(page.0, 1)[0]),
            UNVERIFIED => None,
            frame => Some(self.frames.page(FrameId(frame - FRAMES))),
        }
    }

    /// Runs `read` so that it fails on uncached pages instead of waiting for the disk, and returns the file ranges of
    /// those pages. See [`super::Store::missing`].
    pub fn probe(&self, read: impl FnOnce()) -> Missing {
        self.is_probing.set(true);
        read();
        self.is_probing.set(false);
        self.missing.take()
    }

    pub fn read_missing_ahead(&self, read: impl FnOnce()) {
        let Missing { needed, ahead } = self.probe(read);
        let page = |offset: u64| (offset / PAGE_SIZE as u64) as u32;
        for bytes in needed.iter().chain(&ahead) {
            self.read_ahead(page(bytes.start)..page(bytes.end));
        }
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
        if end > self.file_pages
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

    /// Reads the B+tree node at `page`, and checks that it is the node that its parent expects. `stamp` is the low 32
    /// bits of the expected transaction ID, and `level` is the expected height above the leaves.
    #[inline]
    pub fn node(&self, page: PageId, stamp: u32, level: u8) -> Result<Node<'_>, Corruption> {
        // Nodes two or more levels above the leaves are used too often to be evicted, so verified ones are not probed.
        if self.is_probing.get() && (level < 2 || self.is_unverified(page)) {
            self.expect_in_memory(page, 1)?;
        }
        let found = Node(self.read(page)?);
        // After a lost write, the file holds an older page with the right number and a valid checksum.
        if found.stamp() != stamp {
            return Err(Corruption::new(page, "a page is not of the transaction its parent names"));
        }
        if found.0.level() != level || !matches!(found.0.kind(), KIND_LEAF | KIND_INNER) {
            return Err(Corruption::new(
                page,
                "a page is not a node of the level its parent names",
            ));
        }
        Ok(found)
    }

    /// Returns the consecutive overflow pages that hold one large value, followed by its key. During a dry run that
    /// only looks for uncached pages ([`Pages::probe`]), only the pages of the value are checked for being cached.
    pub fn run(&self, reference: OverflowRef) -> Result<&[Page], Corruption> {
        if self.is_probing.get() {
            self.expect_in_memory(
                reference.page,
                overflow::pages_for(reference.value_len as usize, 0),
            )?;
        }
        let first = self.read(reference.page)?;
        if first.txn() != reference.txn
            || first.kind() != KIND_OVERFLOW
            || overflow::value_len(first) != reference.value_len as usize
        {
            return Err(Corruption::new(reference.page, "a run is not the one its leaf names"));
        }
        let count = overflow::page_count(first);
        match self.table.get(reference.page) {
            UNVERIFIED | VERIFIED => {
                let pages = reference.page.0..reference.page.0 + count;
                // Each page fault would read a single page. Asking whether the run is cached is cheaper than advising
                // the kernel on every read.
                if count >= RUN_AHEAD_PAGES && !self.map.is_in_memory(pages.clone()) {
                    self.read_ahead(pages);
                }
                Ok(self.map.pages(reference.page.0, count as usize))
            }
            frame => Ok(self.frames.all_pages(FrameId(frame - FRAMES))),
        }
    }

    /// Whether this page has not been read since startup, and so is probably not cached.
    #[inline]
    pub fn is_unverified(&self, page: PageId) -> bool {
        self.table.get(page) == UNVERIFIED
    }

    fn read_ahead(&self, pages: Range<u32>) {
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
            let is_in_file = pages.end <= self.file_pages && self.frame_of(page).is_none();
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
            if page.0 >= self.file_pages || self.frame_of(page).is_some() {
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

    #[cold]
    fn verify_first_read(&self, id: PageId) -> Result<&Page, Corruption> {
        if id.0 < self.file_pages && !self.is_probing.get() {
            // A store page spans several kernel pages. Load them in one request.
            self.map.read_ahead(id.0..id.0 + 1);
        }
        self.verify_in_map(id)?;
        if let Some(cell) = self.table.cell(id) {
            // Ignore failure: another thread may have verified the page first.
            let _ = cell.compare_exchange(UNVERIFIED, VERIFIED, Release, Relaxed);
        }
        Ok(&self.map.pages(id.0, 1)[0])
    }

    /// Verifies the checksum and structure of page `id` in the file. If the page starts a large value, verifies all
    /// overflow pages of that value. Returns the number of pages verified.
    pub fn verify_in_map(&self, id: PageId) -> Result<u32, Corruption> {
        let bad = |what| Corruption::new(id, what);
        if id.0 >= self.file_pages {
            return Err(bad("a page beyond the end of the file is referred to"));
        }
        let page = &self.map.pages(id.0, 1)[0];
        if page.kind() == KIND_OVERFLOW {
            // The length is untrusted until the checksum is verified, but it determines which bytes to checksum. So
            // check its bounds first.
            let count = overflow::page_count(page);
            if count == 0 || count > self.file_pages - id.0 || !overflow::is_consistent(page) {
                return Err(bad("the header of a run is damaged"));
            }
            self.map.read_ahead(id.0..id.0 + count);
            let pages = self.map.pages(id.0, count as usize);
            if !is_sealed(self.seed, overflow::bytes(pages)) {
                return Err(bad("checksum mismatch in a run"));
            }
            if page.header().page != id {
                return Err(bad("a page lies in the place of another"));
            }
            return Ok(count);
        }
        if !is_sealed(self.seed, &page.0) {
            return Err(bad("checksum mismatch"));
        }
        // A misdirected write leaves a page with a valid checksum at the wrong offset.
        if page.header().page != id {
            return Err(bad("a page lies in the place of another"));
        }
        match page.kind() {
            KIND_LEAF | KIND_INNER => node::validate(page).map_err(bad)?,
            _ => return Err(bad("a page is of no kind that can be referred to")),
        }
        Ok(1)
    }

    /// Reads a page from the file without verifying it. Used for meta pages and allocation bitmap pages, which the
    /// callers verify themselves.
    pub fn raw(&self, id: PageId) -> Result<&Page, Corruption> {
        if id.0 >= self.file_pages {
            return Err(Corruption::new(id, "a page beyond the end of the file is referred to"));
        }
        Ok(&self.map.pages(id.0, 1)[0])
    }

    /// The heap buffer (frame) that holds `page`, or `None` if the page is only in the file.
    #[inline]
    pub fn frame_of(&self, page: PageId) -> Option<FrameId> {
        self.table.get(page).checked_sub(FRAMES).map(FrameId)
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
        self.table.set(page, id.0 + FRAMES);
        self.dirty_first.insert(page.0);
        id
    }

    /// Copies the tree node at page `of`, which must have been verified, into a new dirty page with the number `page`.
    pub fn add_copy(&mut self, of: PageId, page: PageId, allocated: TxnId) -> FrameId {
        let id = self.add_frame(page, allocated);
        match self.frame_of(of) {
            Some(from) => self.frames.copy(from, id),
            None => {
                let source = &self.map.pages(of.0, 1)[0];
                self.frames.page_mut(id).0.copy_from_slice(&source.0);
            }
        }
        let copy = self.frames.page_mut(id);
        copy.set_header(&Header { page, txn: allocated, ..copy.header() });
        id
    }

    /// Registers the overflow pages of one large value as dirty, under the page number `first`. They share one heap
    /// buffer, whose ID is returned.
    pub fn add_run(&mut self, first: PageId, allocated: TxnId, pages: Box<[Page]>) -> FrameId {
        assert!(self.frame_of(first).is_none(), "a page is put on the heap twice");
        let id = self.frames.add_run(first, allocated, pages);
        self.table.set(first, id.0 + FRAMES);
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
        // This process built a written page, so it needs no verification.
        self.table.set(frame.first, if written { VERIFIED } else { UNVERIFIED });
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
        self.table.set(from, UNVERIFIED);
        self.table.set(to, id.0 + FRAMES);
        self.dirty_first.remove(from.0);
        self.dirty_first.insert(to.0);
    }

    /// Forgets that the checksum of `page` was verified, because the page is about to be reused for new content.
    pub fn forget(&mut self, page: PageId) {
        assert!(self.frame_of(page).is_none(), "reusing a page that is still dirty");
        self.table.set(page, UNVERIFIED);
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
