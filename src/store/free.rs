//! Free space management: decides which pages may be overwritten. A bug here loses data.
//!
//! # The reuse rule
//!
//! A page allocated by transaction A and freed by transaction K belongs to the tree of transaction t iff `A <= t < K`.
//! (A page may be *modified in place* after A, but only while no t with `A <= t` is pinned; see
//! [`Space::writable_above`].)
//!
//! Trees that must stay intact are **pinned**:
//! - S, the last durable checkpoint, which a crash reverts to;
//! - C, the checkpoint in flight. After a crash its meta page may or may not be on disk, so both S and C must be
//!   intact. C becomes S only when the checkpoint's *second* sync completes;
//! - every read view.
//!
//! A page is reusable iff K has committed and no pinned tree contains the page. Only [`Space::blocker`] applies this
//! rule. With R as the oldest reader, the better known form is `K <= R && (K <= S || A > S)`. Checking each pin
//! separately prevents one old reader from holding pages allocated after it.
//!
//! A spill also frees the pages that were allocated after the last commit ([`Space::reuse_uncommitted`]).
//!
//! The rule is evaluated when K commits, and when the pin that blocked the page is released. It need not be evaluated
//! again: later pins are of later transactions, which do not contain the page.
//!
//! # Conservation
//!
//! Every page below `page_count` is exactly one of: live (in the newest tree, a space page or a meta page), pending
//! (freed, but pinned or not yet committed) and available. `check` verifies this.
//!
//! A *space page* stores the allocation bitmap of one group of pages.

use super::bits::{Bits, PageSet};
use super::limits::{GROUP_PAGES, GROUPS_MAX, PAGE_SIZE};
use super::page::{
    AT_BY_KIND, Corruption, HEADER_BYTES, Header, KIND_SPACE, Page, PageId, Tree, TxnId, is_sealed,
    read_u32, read_u64, seal, write_u32, write_u64,
};
use super::pages::Pages;
use super::read_view::Committed;
use crate::mutants::{self, Mutant};
use std::sync::Arc;

/// A freed page, or the freed overflow pages of one large value, with the transactions that allocated and freed them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Freed {
    pub first: PageId,
    pub pages: u32,
    pub allocated: TxnId,
    pub freed: TxnId,
}

impl Freed {
    /// Whether these freed pages were in use when transaction `t` committed. If so, a reader or checkpoint of that
    /// commit still needs them.
    pub fn is_reached_by(&self, t: TxnId) -> bool {
        self.allocated <= t && t < self.freed
    }
}

/// Keeps one checkpoint's pages from being overwritten. It lists the pages that later transactions have freed, but that
/// the checkpoint still uses. Those pages become reusable only once a newer checkpoint is durable.
struct Pin {
    txn: TxnId,
    blocked: Vec<Freed>,
}

struct Reader {
    root: Arc<Committed>,
    blocked: Vec<Freed>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Blocker {
    /// The freed page cannot be reused yet, because the transaction that freed it has not committed.
    Uncommitted,
    Durable,
    Checkpoint,
    Reader(usize),
}

/// Describes one allocation bitmap page ("space page"), which records the pages in use in one fixed range of the file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Group {
    page: PageId,
    allocated: TxnId,
    checksum: u32,
    /// Whether pages in this bitmap's range were allocated or freed since the bitmap page was built. If so, the next
    /// checkpoint rebuilds the bitmap page.
    stale: bool,
}

/// Maximum number of freed pages to make reusable in one call. When a reader or an old checkpoint ends, it can release
/// very many pages at once, so they are processed in batches. A batch of this size takes about 100 microseconds.
const UNPINNED_BATCH: usize = 2048;

pub struct Space {
    /// Size of the store in pages, including free pages and the meta pages.
    page_count: u32,
    live: Bits,
    /// One bit per page, set for each overflow page of a large value except the value's first page.
    continues: Bits,
    live_pages: u32,
    available: PageSet,
    groups: Vec<Group>,
    last_commit: TxnId,
    uncommitted: Vec<Freed>,
    durable: Pin,
    checkpoint: Option<Pin>,
    readers: Vec<Reader>,
    /// Freed pages that were held back for a reader or checkpoint that has now ended. They are processed in batches:
    /// each becomes reusable, unless another reader or checkpoint also needs it.
    unpinned: Vec<Freed>,
    /// A log of page allocations, for tests. The tests check that no page was allocated while a reader or a checkpoint
    /// still needed it.
    #[cfg(test)]
    pub handed_out: Vec<PageId>,
}

impl Space {
    fn blocker(&self, page: &Freed) -> Option<Blocker> {
        if page.freed > self.last_commit {
            return Some(Blocker::Uncommitted);
        }
        if page.is_reached_by(self.durable.txn) && !mutants::is_on(Mutant::ReuseDurablePages) {
            return Some(Blocker::Durable);
        }
        if self.checkpoint.as_ref().is_some_and(|pin| page.is_reached_by(pin.txn))
            && !mutants::is_on(Mutant::ReuseCheckpointPages)
        {
            return Some(Blocker::Checkpoint);
        }
        let reader = self.readers.iter().position(|reader| page.is_reached_by(reader.root.txn));
        reader.map(Blocker::Reader)
    }

    /// Returns the ID of the newest transaction that a checkpoint or a reader depends on. Pages that later transactions
    /// allocated may be modified in place. All other pages must be copied first.
    pub fn writable_above(&self) -> TxnId {
        if mutants::is_on(Mutant::ChangePinnedPages) {
            return self.durable.txn;
        }
        let checkpoint = self.checkpoint.as_ref().map_or(TxnId(0), |pin| pin.txn);
        // Readers are in commit order, so the last one has the newest pin.
        let reader = self.readers.last().map_or(TxnId(0), |reader| reader.root.txn);
        self.durable.txn.max(checkpoint).max(reader)
    }

    /// The ID of the last transaction included in the running checkpoint. If none is running, the last transaction of
    /// the durable checkpoint.
    pub fn checkpointed_txn(&self) -> TxnId {
        self.checkpoint.as_ref().map_or(self.durable.txn, |pin| pin.txn)
    }

    /// Allocates the free page nearest to the start of the file, so that the end of the file becomes unused and can be
    /// truncated.
    pub fn allocate(&mut self, pages: &mut Pages) -> PageId {
        let page = match self.available.next(0) {
            Some(page) => page,
            None => self.extend(pages, 1),
        };
        self.mark_allocated(pages, page, 1)
    }

    /// The page that [`allocate`](Self::allocate) would return, or `None` if the store would have to grow.
    pub fn first_available(&self) -> Option<PageId> {
        self.available.next(0).map(PageId)
    }

    /// Whether there are `count` consecutive reusable pages that start before `page`.
    pub fn has_run_below(&self, page: PageId, count: u32) -> bool {
        let mut from = 0;
        while let Some((first, length)) = self.available.next_consecutive(from, count) {
            if first >= page.0 {
                return false;
            }
            if length == count {
                return true;
            }
            from = first + length;
        }
        false
    }

    /// The last page in use before `page`, not counting the meta pages. If that is an overflow page of a large value,
    /// returns the value's first page.
    pub fn last_live_below(&self, page: PageId) -> Option<PageId> {
        let mut last = self.live.last_below(page.0)?;
        // An overflow run can only be moved as a whole, from its first page.
        while self.continues.get(last) {
            last -= 1;
        }
        (last >= 2).then_some(PageId(last))
    }

    /// The first page in use at or after `from`. Of the overflow pages of a large value, only the first is ever
    /// returned.
    pub fn next_live(&self, from: PageId) -> Option<PageId> {
        let mut page = self.live.next(from.0)?;
        while self.continues.get(page) {
            page = self.live.next(page + 1)?;
        }
        Some(PageId(page))
    }

    pub fn is_space_page(&self, page: PageId) -> bool {
        self.groups.iter().any(|group| group.page == page)
    }

    /// Verifies the checksum of an allocation bitmap page ("space page") as it is in the file.
    pub fn verify_space_page(&self, pages: &Pages, page: PageId) -> Result<(), Corruption> {
        let checksum = self.groups.iter().find(|group| group.page == page).map(|g| g.checksum);
        let found = pages.raw(page)?;
        // An older space page at this place has a valid checksum too. The comparison detects a lost write.
        if !is_sealed(pages.seed(), &found.0) || Some(read_u32(&found.0, 0)) != checksum {
            return Err(Corruption::new(page, "checksum mismatch in a space page"));
        }
        Ok(())
    }

    /// If `page` is an allocation bitmap page ("space page"), makes the next checkpoint rebuild it in a newly allocated
    /// page, and returns true.
    pub fn renew_space_page(&mut self, page: PageId) -> bool {
        match self.groups.iter_mut().find(|group| group.page == page) {
            Some(group) => {
                group.stale = true;
                true
            }
            None => false,
        }
    }

    /// Allocates `count` consecutive pages.
    pub fn allocate_run(&mut self, pages: &mut Pages, count: u32) -> PageId {
        let mut from = 0;
        while let Some((first, length)) = self.available.next_consecutive(from, count) {
            if length == count {
                return self.mark_allocated(pages, first, count);
            }
            from = first + length;
            // These free pages end at the end of the store, so only the remainder must be added.
            if from == self.page_count {
                self.extend(pages, count - length);
                return self.mark_allocated(pages, first, count);
            }
        }
        let first = self.extend(pages, count);
        self.mark_allocated(pages, first, count)
    }

    fn extend(&mut self, pages: &Pages, count: u32) -> u32 {
        let first = self.page_count;
        let end = first.checked_add(count).expect("the page number overflows");
        assert!(
            end as usize <= pages.reserved_pages()
                && u64::from(end) <= u64::from(GROUP_PAGES) * GROUPS_MAX as u64,
            "the store has outgrown its reservation of {} pages; the quota must lie below it",
            pages.reserved_pages()
        );
        for page in first..end {
            self.available.insert(page);
        }
        self.page_count = end;
        first
    }

    fn mark_allocated(&mut self, pages: &mut Pages, first: u32, count: u32) -> PageId {
        for page in first..first + count {
            assert!(self.available.remove(page), "allocating a page that is not available");
            assert!(!self.live.get(page), "allocating a live page");
            // The page table may still describe the page's former content.
            pages.forget(PageId(page));
            #[cfg(test)]
            self.handed_out.push(PageId(page));
            self.mark(page, true, page != first);
        }
        PageId(first)
    }

    fn mark(&mut self, page: u32, live: bool, continues: bool) {
        self.live.set(page, live);
        self.continues.set(page, continues);
        if live {
            self.live_pages += 1;
        } else {
            self.live_pages -= 1;
        }
        // A group that has no space page yet gets one at the next checkpoint anyway.
        if let Some(group) = self.groups.get_mut((page / GROUP_PAGES) as usize) {
            group.stale = true;
        }
    }

    /// Frees the pages that `freed` describes. They become reusable once the freeing transaction has committed and no
    /// checkpoint or read view contains them.
    pub fn release(&mut self, pages: &mut Pages, freed: Freed) {
        for page in freed.first.0..freed.first.0 + freed.pages {
            assert!(self.live.get(page), "freeing a page that is not live");
            self.mark(page, false, false);
        }
        // A checkpoint uses this to skip dirty pages that its tree does not contain.
        if let Some(frame) = pages.frame_of(freed.first) {
            pages.frame_mut(frame).freed = freed.freed;
        }
        self.route(pages, freed);
    }

    /// Makes a freed page reusable, or puts it on a waiting list if its old content is still needed. There is one list
    /// for the uncommitted transaction, one for each checkpoint, and one for each version that readers have open.
    fn route(&mut self, pages: &mut Pages, freed: Freed) {
        match self.blocker(&freed) {
            Some(Blocker::Uncommitted) => self.uncommitted.push(freed),
            Some(Blocker::Durable) => self.durable.blocked.push(freed),
            Some(Blocker::Checkpoint) => match &mut self.checkpoint {
                Some(pin) => pin.blocked.push(freed),
                None => unreachable!("blocked by a checkpoint that is not running"),
            },
            Some(Blocker::Reader(index)) => {
                pages.keep(freed.first);
                self.readers[index].blocked.push(freed);
            }
            None => self.make_available(pages, freed),
        }
    }

    fn make_available(&mut self, pages: &mut Pages, freed: Freed) {
        // No tree contains the page any more, so its dirty content need never be written.
        if let Some(frame) = pages.frame_of(freed.first) {
            pages.drop_frame(frame, false);
        }
        for page in freed.first.0..freed.first.0 + freed.pages {
            assert!(!self.live.get(page), "a live page is made available");
            assert!(self.available.insert(page), "a page is made available twice");
        }
    }

    /// Processes one batch of the freed pages that were held back for a reader or checkpoint that has now ended. Each
    /// page becomes reusable, unless another reader or checkpoint also needs it.
    ///
    /// The work is batched because an old reader may have held back much of the store. The delay is safe, because
    /// readers and checkpoints that start later never need these pages.
    fn route_unpinned(&mut self, pages: &mut Pages) {
        // Take from the end, so that the rest need not be moved.
        let rest = self.unpinned.len().saturating_sub(UNPINNED_BATCH);
        for freed in self.unpinned.split_off(rest) {
            self.route(pages, freed);
        }
    }

    /// Makes the pages reusable that were both allocated and freed since the last commit. No tree contains them. Returns the
    /// number of those that a spill has written.
    ///
    /// They must get a later transaction ID when they are reused. Otherwise a lost write would go unnoticed.
    pub fn reuse_uncommitted(&mut self, pages: &mut Pages) -> u64 {
        let last_commit = self.last_commit;
        let unreachable =
            Vec::from_iter(self.uncommitted.extract_if(.., |it| it.allocated > last_commit));
        let spilled = unreachable.iter().filter(|it| it.allocated < it.freed);
        let count = spilled.map(|it| u64::from(it.pages)).sum();
        unreachable.into_iter().for_each(|freed| self.make_available(pages, freed));
        count
    }

    pub fn commit(&mut self, pages: &mut Pages, txn: TxnId) {
        assert!(txn > self.last_commit, "transactions are committed in order");
        self.last_commit = txn;
        for freed in std::mem::take(&mut self.uncommitted) {
            self.route(pages, freed);
        }
        self.drop_readers(pages);
    }

    /// Registers a read view of the last commit, so that the pages of that commit are not reused while the read view
    /// exists.
    pub fn pin_reader(&mut self, root: &Arc<Committed>) {
        assert!(root.txn == self.last_commit, "only the last commit can be pinned");
        self.readers.push(Reader { root: root.clone(), blocked: Vec::new() });
    }

    /// Returns the version of the store that the last commit produced, if a reader already has that version open. A new
    /// reader can then share the existing registration.
    pub fn newest_reader(&self) -> Option<&Arc<Committed>> {
        self.readers.last().map(|reader| &reader.root).filter(|root| root.txn == self.last_commit)
    }

    /// Unregisters the readers that have finished. Then makes one batch of the freed pages that were held back for them
    /// reusable.
    pub fn drop_readers(&mut self, pages: &mut Pages) {
        let mut index = 0;
        while let Some(reader) = self.readers.get_mut(index) {
            // Unlike `strong_count`, `get_mut` synchronises with other threads, so their reads happen before any reuse.
            if Arc::strong_count(&reader.root) > 1 || Arc::get_mut(&mut reader.root).is_none() {
                index += 1;
                continue;
            }
            let blocked = self.readers.remove(index).blocked;
            self.unpin(blocked);
        }
        self.route_unpinned(pages);
    }

    fn unpin(&mut self, mut blocked: Vec<Freed>) {
        // The list can be very long, so avoid copying it.
        if self.unpinned.is_empty() {
            self.unpinned = blocked;
        } else {
            self.unpinned.append(&mut blocked);
        }
    }

    /// Whether there is a backlog of freed pages to make reusable. The backlog arises when a reader or an old
    /// checkpoint that held back many pages ends.
    pub fn is_letting_go(&self) -> bool {
        !self.unpinned.is_empty()
    }

    pub fn reader_count(&self) -> usize {
        self.readers.len()
    }

    /// The store versions that open read views use. Their pages are not reused while the caller holds the result.
    pub fn reader_roots(&self) -> Vec<Arc<Committed>> {
        self.readers.iter().map(|reader| reader.root.clone()).collect()
    }

    /// Registers a starting checkpoint of the last commit, so that the pages of that commit are neither modified nor
    /// reused.
    pub fn pin_checkpoint(&mut self) {
        assert!(self.checkpoint.is_none(), "two checkpoints at once");
        assert!(self.uncommitted.is_empty(), "a checkpoint within a transaction");
        assert!(self.last_commit > self.durable.txn, "a checkpoint without a new commit");
        self.checkpoint = Some(Pin { txn: self.last_commit, blocked: Vec::new() });
    }

    /// Transaction of the last durable checkpoint.
    pub fn durable_txn(&self) -> TxnId {
        self.durable.txn
    }

    /// Marks the running checkpoint as durable. Pages that only the previous checkpoint needed can now be reused.
    pub fn checkpoint_durable(&mut self, pages: &mut Pages) {
        let pin = self.checkpoint.take().expect("no running checkpoint to mark as durable");
        let before = std::mem::replace(&mut self.durable, pin);
        self.unpin(before.blocked);
        self.route_unpinned(pages);
    }

    /// Abandons the running checkpoint, which must not have written anything.
    pub fn checkpoint_abandoned(&mut self, pages: &mut Pages) {
        let pin = self.checkpoint.take().expect("no running checkpoint to abandon");
        self.unpin(pin.blocked);
        self.route_unpinned(pages);
    }

    /// The first page number past the end of the store.
    pub fn end(&self) -> PageId {
        PageId(self.page_count)
    }

    pub fn page_count(&self) -> u32 {
        self.page_count
    }

    pub fn live_pages(&self) -> u32 {
        self.live_pages
    }

    pub fn available_pages(&self) -> usize {
        self.available.len()
    }

    pub fn is_live(&self, page: PageId) -> bool {
        self.live.get(page.0)
    }

    pub fn is_available(&self, page: PageId) -> bool {
        self.available.contains(page.0)
    }

    /// All freed pages that cannot be reused yet.
    pub fn pending(&self) -> impl Iterator<Item = &Freed> {
        let readers = self.readers.iter().flat_map(|reader| &reader.blocked);
        let checkpoint = self.checkpoint.iter().flat_map(|pin| &pin.blocked);
        let waiting = self.uncommitted.iter().chain(&self.unpinned);
        waiting.chain(&self.durable.blocked).chain(checkpoint).chain(readers)
    }

    /// Removes the reusable pages at the end of the store, which lowers its page count. Does not truncate the file.
    pub fn shrink(&mut self) {
        while self.page_count > 0 && self.available.remove(self.page_count - 1) {
            self.page_count -= 1;
        }
    }

    /// Builds the allocation bitmap pages ("space pages") for the checkpoint that is starting, as dirty pages. Returns
    /// the page numbers of all bitmap pages, and one checksum computed over their individual checksums.
    pub fn make_space_pages(&mut self, pages: &mut Pages) -> (Vec<PageId>, u32) {
        let txn = self.last_commit;
        let fresh = Group { page: PageId::NONE, allocated: txn, checksum: 0, stale: true };
        // The store has shrunk, and the groups beyond its end need no space page.
        while self.groups.len() > self.page_count.div_ceil(GROUP_PAGES) as usize {
            if let Some(group) = self.groups.pop() {
                self.release_group(pages, group, txn);
            }
        }
        // Allocating a new page for a stale group makes the group that contains the new page stale. Each group is
        // renewed at most once, so the loop ends.
        let mut renewed = vec![false; self.groups.len()];
        loop {
            let wanted = self.page_count.div_ceil(GROUP_PAGES) as usize;
            self.groups.resize(wanted, fresh);
            renewed.resize(wanted, false);
            let before = self.page_count;
            let mut changed = false;
            for (index, renewed) in renewed.iter_mut().enumerate() {
                let old = self.groups[index];
                if !old.stale || *renewed {
                    continue;
                }
                *renewed = true;
                changed = true;
                if old.page != PageId::NONE {
                    self.release_group(pages, old, txn);
                }
                let page = self.allocate(pages);
                self.groups[index] = Group { page, ..fresh };
            }
            // An allocation that extended the store may have started a new group, which needs a page too.
            if !changed && before == self.page_count {
                break;
            }
        }
        // Build the bitmaps only now: they must include the allocation of the space pages themselves.
        for (index, _) in renewed.into_iter().enumerate().filter(|(_, renewed)| *renewed) {
            let page = self.groups[index].page;
            let image = self.space_page(index, page, txn, pages.seed());
            self.groups[index].checksum = read_u32(&image.0, 0);
            self.groups[index].stale = false;
            let frame = pages.add_frame(page, txn);
            *pages.dirty_mut(frame) = image;
        }
        let sums = space_checksum(self.groups.iter().map(|group| group.checksum));
        (self.groups.iter().map(|group| group.page).collect(), sums)
    }

    fn release_group(&mut self, pages: &mut Pages, group: Group, txn: TxnId) {
        let Group { page: first, allocated, .. } = group;
        self.release(pages, Freed { first, pages: 1, allocated, freed: txn });
    }

    /// Page numbers of the current allocation bitmap pages ("space pages"). They are in use, but belong to no tree.
    pub fn space_pages(&self) -> impl Iterator<Item = PageId> {
        self.groups.iter().map(|group| group.page).filter(|page| *page != PageId::NONE)
    }

    fn space_page(&self, index: usize, page: PageId, txn: TxnId, seed: u32) -> Page {
        let mut image = Page::ZERO;
        image.set_header(&Header { page, txn, kind: KIND_SPACE, level: 0, tree: Tree(0) });
        write_u32(&mut image.0, AT_GROUP, index as u32);
        for word in 0..GROUP_WORDS {
            let at = HEADER_BYTES + word * 8;
            let source = index * GROUP_WORDS + word;
            write_u64(&mut image.0, at, self.live.word(source));
            write_u64(&mut image.0, at + GROUP_WORDS * 8, self.continues.word(source));
        }
        seal(seed, &mut image.0);
        image
    }
}

const AT_SPACE_ZERO: usize = AT_BY_KIND;
const AT_GROUP: usize = AT_SPACE_ZERO + 4;
const AT_SPACE_ZERO_2: usize = AT_GROUP + 4;
const _: () = assert!(AT_SPACE_ZERO_2 + 4 == HEADER_BYTES);
/// Length in 64-bit words of one bitmap in an allocation bitmap page. Such a page holds two bitmaps of this length. The
/// first marks the pages in use. The second marks each overflow page of a large value except the value's first page.
const GROUP_WORDS: usize = GROUP_PAGES as usize / 64;
const _: () =
    assert!(GROUP_PAGES.is_multiple_of(64) && HEADER_BYTES + GROUP_WORDS * 16 == PAGE_SIZE);

/// Combines the checksums of all allocation bitmap pages into one. The meta page stores the result, to detect a bitmap
/// page that belongs to another checkpoint.
fn space_checksum(checksums: impl Iterator<Item = u32>) -> u32 {
    checksums.fold(0, |sum, next| crc32c::crc32c_append(sum, &next.to_le_bytes()))
}

/// Builds the allocation bitmap page for a new, empty store. Returns the page, and the checksum to record for it in the
/// meta page. The bitmap marks three pages as in use: the two meta pages, and itself (page 2).
pub fn initial_space_page(seed: u32) -> (Page, u32) {
    let mut space = Space::empty(3);
    for page in 0..3 {
        space.live.set(page, true);
    }
    let page = space.space_page(0, PageId(2), TxnId(0), seed);
    let sum = space_checksum(std::iter::once(read_u32(&page.0, 0)));
    (page, sum)
}

impl Space {
    fn empty(page_count: u32) -> Space {
        Space {
            page_count,
            live: Bits::default(),
            continues: Bits::default(),
            live_pages: 0,
            available: PageSet::default(),
            groups: Vec::new(),
            last_commit: TxnId(0),
            uncommitted: Vec::new(),
            durable: Pin { txn: TxnId(0), blocked: Vec::new() },
            checkpoint: None,
            readers: Vec::new(),
            unpinned: Vec::new(),
            #[cfg(test)]
            handed_out: Vec::new(),
        }
    }

    /// Loads the allocation bitmaps of the durable checkpoint of transaction `txn`. No read view exists yet, so every
    /// page that the checkpoint does not use is reusable.
    pub fn load(
        pages: &Pages,
        page_count: u32,
        txn: TxnId,
        listed: &[PageId],
        checksum_of_all: u32,
    ) -> Result<Space, Corruption> {
        let mut space = Space::empty(page_count);
        space.last_commit = txn;
        space.durable.txn = txn;
        for (index, id) in listed.iter().enumerate() {
            let bad = |what| Corruption::new(*id, what);
            let page = pages.raw(*id)?;
            let header = page.header();
            if !is_sealed(pages.seed(), &page.0) {
                return Err(bad("checksum mismatch in a space page"));
            }
            if header.page != *id
                || header.kind != KIND_SPACE
                || header.txn > txn
                || read_u32(&page.0, AT_GROUP) as usize != index
            {
                return Err(bad("a space page is not the one its meta names"));
            }
            for word in 0..GROUP_WORDS {
                let at = HEADER_BYTES + word * 8;
                let target = index * GROUP_WORDS + word;
                space.live.set_word(target, read_u64(&page.0, at));
                space.continues.set_word(target, read_u64(&page.0, at + GROUP_WORDS * 8));
            }
            let checksum = read_u32(&page.0, 0);
            space.groups.push(Group { page: *id, allocated: header.txn, checksum, stale: false });
        }
        let first = listed.first().copied().unwrap_or(PageId::NONE);
        if space_checksum(space.groups.iter().map(|group| group.checksum)) != checksum_of_all {
            return Err(Corruption::new(first, "the space pages are not those of their meta"));
        }
        let must_be_live = [PageId(0), PageId(1)].into_iter().chain(listed.iter().copied());
        for page in must_be_live {
            if !space.live.get(page.0) {
                return Err(Corruption::new(page, "a page in use is marked as free"));
            }
        }
        // No page beyond `page_count` may be live, and every continuation page must be live.
        for word in 0..listed.len() * GROUP_WORDS {
            let (live, continues) = (space.live.word(word), space.continues.word(word));
            let below = (u64::from(page_count)).saturating_sub(word as u64 * 64).min(64) as u32;
            let inside = if below == 64 { u64::MAX } else { (1 << below) - 1 };
            if live & !inside != 0 || continues & !live != 0 {
                return Err(Corruption::new(first, "the space pages contradict themselves"));
            }
            space.live_pages += live.count_ones();
            let mut free = !live & inside;
            while free != 0 {
                space.available.insert(word as u32 * 64 + free.trailing_zeros());
                free &= free - 1;
            }
        }
        Ok(space)
    }
}
