//! Frames: heap buffers for dirty pages, as in a buffer pool.
//!
//! Single pages live in chunks, and a frame's number is its index in them. Finding a page therefore costs one memory
//! access after the page table lookup. Runs of several overflow pages are separate heap allocations.
//!
//! Chunks should be huge pages: a put touches pages all over the trees, and then takes a quarter less time. But the
//! kernel needs up to 5 ms to provide a huge page, which is too long for the event loop. So another thread preallocates
//! chunks ([`FrameMemory`]). If none is ready, a chunk of normal pages is used.

use super::bits::PageSet;
use super::limits::{FRAME_MEMORY_FROM, FRAME_MEMORY_READY_MAX, PAGE_SIZE, SPARE_FRAMES_MIN};
use super::page::{Page, PageId, TxnId};
use super::poison;
use memmap2::{Advice, MmapMut, MmapRaw, UncheckedAdvice};
use std::ptr::NonNull;

/// Identifies an in-memory buffer for modified (dirty) pages. A buffer holds either one page, or all overflow pages of
/// one large value.
///
/// For a one-page buffer, the number is an index into the buffer pool. For a large value, the [`RUN`] bit is set, and
/// the other bits are an index into a separate list.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FrameId(pub u32);

const RUN: u32 = 1 << 31;

/// Metadata of one dirty page, or of the dirty overflow pages of one large value. It exists until the pages have been
/// written to the file.
#[derive(Clone, Copy, Debug)]
pub struct Frame {
    pub first: PageId,
    pub pages: u32,
    pub allocated: TxnId,
    /// The transaction that freed these pages, or [`TxnId::NEVER`] while they are still in use.
    pub freed: TxnId,
    /// Number of this buffer's pages for which no disk write has been issued yet.
    pub unwritten: u32,
    /// Number of this buffer's pages whose disk write is in flight.
    pub in_flight: u32,
    /// Whether this buffer stays in memory only because readers still need it, typically after a newer copy has
    /// replaced the page. A checkpoint skips replaced pages, unless they take too much memory.
    pub kept: bool,
}

impl Frame {
    fn new(first: PageId, pages: u32, allocated: TxnId) -> Frame {
        let freed = TxnId::NEVER;
        Frame { first, pages, allocated, freed, unwritten: pages, in_flight: 0, kept: false }
    }
}

struct Run {
    frame: Frame,
    pages: Vec<Page>,
}

/// Number of page buffers that are allocated together, as one 2 MiB chunk of memory.
const CHUNK_PAGES: usize = 256;
/// The largest size of a kernel's small pages.
const KERNEL_PAGE_MAX: usize = 64 << 10;

struct Chunk {
    memory: MmapRaw,
    in_use: usize,
    /// About this many of its vacant frames have been used, and so still take memory.
    stale: usize,
}

/// Preallocated memory for dirty pages.
pub struct FrameMemory(MmapMut);

impl FrameMemory {
    /// Allocates and prefaults 2 MiB of memory for dirty pages. This takes milliseconds, so do not call it on the
    /// store's thread. Returns `None` if the allocation fails.
    pub fn prepare() -> Option<FrameMemory> {
        let memory = MmapMut::map_anon(CHUNK_PAGES * PAGE_SIZE).ok()?;
        // Both calls are only hints. Without kernel support, the chunk gets small pages or is faulted in later.
        let _ = memory.advise(Advice::HugePage);
        let _ = memory.advise(Advice::PopulateWrite);
        Some(FrameMemory(memory))
    }
}

impl Chunk {
    fn new(ready: Option<FrameMemory>) -> Chunk {
        let stale = if ready.is_some() { CHUNK_PAGES } else { 0 };
        let memory = match ready {
            Some(FrameMemory(memory)) => memory,
            None => MmapMut::map_anon(CHUNK_PAGES * PAGE_SIZE).expect("memory for dirty pages"),
        };
        poison::set(memory.as_ptr().cast(), CHUNK_PAGES, true);
        Chunk { memory: memory.into(), in_use: 0, stale }
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        // Unpoison the range, because another mapping may reuse these addresses.
        poison::set(self.memory.as_ptr().cast(), CHUNK_PAGES, false);
    }
}

/// The memory addresses of the buffers that hold dirty pages. Each reader thread gets a copy, which is all that it
/// needs to read those pages. There is one address per 2 MiB chunk of one-page buffers, and one per large value.
#[derive(Clone, Default)]
struct Addresses {
    chunks: Vec<*mut Page>,
    runs: Vec<Option<NonNull<[Page]>>>,
}

// SAFETY: the memory belongs to no thread. Other threads read only pinned pages, which are never modified, and whose
// frames outlive the read guard (`read_guard.rs`).
unsafe impl Send for Addresses {}
// SAFETY: as above; a shared reference only reads.
unsafe impl Sync for Addresses {}

impl Addresses {
    #[inline]
    fn single(&self, id: FrameId) -> *mut Page {
        self.chunks[id.0 as usize / CHUNK_PAGES].wrapping_add(id.0 as usize % CHUNK_PAGES)
    }
}

#[derive(Default)]
pub struct Frames {
    addresses: Addresses,
    chunks: Vec<Chunk>,
    /// Number of unused page buffers to keep for reuse, instead of returning their memory to the kernel.
    spare: usize,
    /// Preallocated 2 MiB chunks of memory, to use when all existing page buffers are taken.
    ready: Vec<FrameMemory>,
    vacant: PageSet,
    /// Metadata of each single-page buffer, indexed by `FrameId`. The entries of unused buffers are meaningless.
    singles: Vec<Frame>,
    runs: Vec<Option<Run>>,
    vacant_runs: Vec<u32>,
    pages: usize,
}

impl Frames {
    /// Returns a read-only handle through which another thread can read dirty pages. The handle knows only the page
    /// buffers that exist now.
    pub fn share(&self) -> Frames {
        Frames { addresses: self.addresses.clone(), ..Frames::default() }
    }

    /// Total number of pages that are held in heap buffers.
    pub fn pages(&self) -> usize {
        self.pages
    }

    /// Whether another thread should preallocate another 2 MiB of memory for dirty pages.
    pub fn wants_memory(&self) -> bool {
        self.chunks.len() >= FRAME_MEMORY_FROM
            && self.ready.len() < FRAME_MEMORY_READY_MAX
            && self.vacant.len() < FRAME_MEMORY_READY_MAX * CHUNK_PAGES
    }

    pub fn give_memory(&mut self, memory: FrameMemory) {
        if self.ready.len() < FRAME_MEMORY_READY_MAX {
            self.ready.push(memory);
        }
    }

    /// Sets the number of dirty pages that the caller expects soon. Unused page buffers beyond that number may be
    /// returned to the operating system.
    pub fn expect(&mut self, pages: usize) {
        self.spare = pages;
        self.release_spare_chunks();
    }

    fn run(&self, id: FrameId) -> &Run {
        self.runs[(id.0 & !RUN) as usize].as_ref().expect("a frame that has been dropped")
    }

    /// The page in the heap buffer `id`. If the buffer holds several overflow pages, returns the first.
    #[inline]
    pub fn page(&self, id: FrameId) -> &Page {
        &self.all_pages(id)[0]
    }

    #[inline]
    pub fn page_mut(&mut self, id: FrameId) -> &mut Page {
        assert!(id.0 & RUN == 0, "a run is never changed");
        // SAFETY: as in `all_pages`. The borrow is exclusive, and pages that read guards can reach are never modified.
        unsafe { &mut *self.addresses.single(id) }
    }

    /// All pages in the heap buffer `id`: a single page, or the overflow pages of one large value.
    #[inline]
    pub fn all_pages(&self, id: FrameId) -> &[Page] {
        if id.0 & RUN == 0 {
            // SAFETY: the address is a multiple of a page's size into a chunk, which is aligned more strictly than a
            // `Page` and stays while one of its frames is in use; every content is a valid `Page`.
            return std::slice::from_ref(unsafe { &*self.addresses.single(id) });
        }
        let run =
            self.addresses.runs[(id.0 & !RUN) as usize].expect("a frame that has been dropped");
        // SAFETY: the pages of a run neither change nor move until its frame is removed.
        unsafe { run.as_ref() }
    }

    #[inline]
    pub fn get(&self, id: FrameId) -> &Frame {
        if id.0 & RUN == 0 { &self.singles[id.0 as usize] } else { &self.run(id).frame }
    }

    #[inline]
    pub fn get_mut(&mut self, id: FrameId) -> &mut Frame {
        if id.0 & RUN == 0 {
            return &mut self.singles[id.0 as usize];
        }
        let run = self.runs[(id.0 & !RUN) as usize].as_mut();
        &mut run.expect("a frame that has been dropped").frame
    }

    /// Allocates a heap buffer (frame) for the dirty page with the number `first`. The buffer's content is arbitrary.
    pub fn add(&mut self, first: PageId, allocated: TxnId) -> FrameId {
        // Take the lowest vacant frame, so that the last chunks empty and can be released.
        let place = match self.vacant.next(0) {
            Some(place) => place,
            None => {
                let place = (self.chunks.len() * CHUNK_PAGES) as u32;
                let chunk = Chunk::new(self.ready.pop());
                self.addresses.chunks.push(chunk.memory.as_mut_ptr().cast());
                self.chunks.push(chunk);
                for vacant in place..place + CHUNK_PAGES as u32 {
                    self.vacant.insert(vacant);
                    self.singles.push(Frame::new(PageId::NONE, 1, TxnId(0)));
                }
                place
            }
        };
        self.vacant.remove(place);
        poison::set(self.addresses.single(FrameId(place)), 1, false);
        let chunk = &mut self.chunks[place as usize / CHUNK_PAGES];
        (chunk.in_use, chunk.stale) = (chunk.in_use + 1, chunk.stale.saturating_sub(1));
        self.singles[place as usize] = Frame::new(first, 1, allocated);
        self.pages += 1;
        FrameId(place)
    }

    pub fn add_run(&mut self, first: PageId, allocated: TxnId, pages: Box<[Page]>) -> FrameId {
        self.pages += pages.len();
        let pages = pages.into_vec();
        // Moving the `Vec` below does not move its buffer, so this address stays valid.
        let place = NonNull::from(&pages[..]);
        let run = Some(Run { frame: Frame::new(first, pages.len() as u32, allocated), pages });
        let number = match self.vacant_runs.pop() {
            Some(number) => {
                self.runs[number as usize] = run;
                number
            }
            None => {
                self.runs.push(run);
                self.runs.len() as u32 - 1
            }
        };
        self.addresses.runs.resize(self.runs.len(), None);
        self.addresses.runs[number as usize] = Some(place);
        FrameId(RUN | number)
    }

    pub fn remove(&mut self, id: FrameId) -> Frame {
        if id.0 & RUN != 0 {
            let number = id.0 & !RUN;
            let run = self.runs[number as usize].take().expect("a frame is dropped twice");
            self.addresses.runs[number as usize] = None;
            self.vacant_runs.push(number);
            self.pages -= run.pages.len();
            return run.frame;
        }
        assert!(self.vacant.insert(id.0), "a frame is dropped twice");
        poison::set(self.addresses.single(id), 1, true);
        let frame = self.singles[id.0 as usize];
        let chunk = &mut self.chunks[id.0 as usize / CHUNK_PAGES];
        (chunk.in_use, chunk.stale) = (chunk.in_use - 1, chunk.stale + 1);
        self.pages -= 1;
        self.release_spare_chunks();
        frame
    }

    /// Frees unused 2 MiB chunks at the end of the pool of page buffers, as long as enough spare buffers remain.
    /// Buffers are allocated from the start of the pool, so the last chunks become unused first.
    fn release_spare_chunks(&mut self) {
        while self.chunks.last().is_some_and(|chunk| chunk.in_use == 0)
            && self.vacant.len() >= self.spare.max(SPARE_FRAMES_MIN) + CHUNK_PAGES
        {
            self.chunks.pop();
            self.addresses.chunks.pop();
            // Memory use is shrinking, so the preallocated chunks are not needed either.
            self.ready.clear();
            let end = self.chunks.len() * CHUNK_PAGES;
            self.singles.truncate(end);
            for place in end..end + CHUNK_PAGES {
                self.vacant.remove(place as u32);
            }
        }
    }

    /// Returns the vacant frames of one chunk to the kernel, if it has many. Otherwise one frame in the last chunk would keep
    /// the memory of all others, which large values cannot use.
    pub fn release_vacant(&mut self) {
        let chunks =
            self.chunks.iter_mut().enumerate().filter(|(_, it)| it.stale >= CHUNK_PAGES / 4);
        let Some((number, chunk)) = chunks.max_by_key(|(_, it)| it.stale) else { return };
        chunk.stale = 0;
        // The kernel would fill the gaps again to make a huge page.
        let _ = chunk.memory.advise(Advice::NoHugePage);
        let is_vacant: [bool; CHUNK_PAGES] =
            std::array::from_fn(|at| self.vacant.contains((number * CHUNK_PAGES + at) as u32));
        // The kernel's pages may be larger than a frame, and it would round the range up.
        let mut offset = 0;
        for frames in is_vacant.chunk_by(|a, b| a == b) {
            let end = offset + frames.len() * PAGE_SIZE;
            let (from, to) =
                (offset.next_multiple_of(KERNEL_PAGE_MAX), end - end % KERNEL_PAGE_MAX);
            if frames[0] && from < to {
                // SAFETY: nobody refers to a vacant frame, and its content is arbitrary.
                let _ = unsafe {
                    chunk.memory.unchecked_advise_range(UncheckedAdvice::DontNeed, from, to - from)
                };
            }
            offset = end;
        }
    }

    /// Copies the page in the heap buffer `from` to the heap buffer `to`.
    pub fn copy(&mut self, from: FrameId, to: FrameId) {
        // Copy through the stack, because both frames may be in the same chunk. The extra copy is cheap.
        let page = self.page(from).0;
        self.page_mut(to).0.copy_from_slice(&page);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vacant_frames_are_released_although_a_later_one_is_in_use() {
        let mut frames = Frames::default();
        let ids = Vec::from_iter((0..1_000).map(|it| frames.add(PageId(it + 2), TxnId(1))));
        ids.iter().for_each(|id| frames.page_mut(*id).0.fill(7));
        let (kept, removed): (Vec<FrameId>, Vec<_>) = ids.iter().partition(|id| id.0 % 111 == 0);
        removed.iter().for_each(|id| _ = frames.remove(*id));
        (0..4).for_each(|_| frames.release_vacant());
        assert!(kept.iter().all(|id| frames.page(*id).0.iter().all(|byte| *byte == 7)));
        // The kernel replaces released memory with zeros.
        let again = Vec::from_iter(removed.iter().map(|_| frames.add(PageId(2), TxnId(2))));
        let released = again.iter().filter(|id| frames.page(**id).0[0] == 0).count();
        assert!(released > 900, "{released}");
    }

    #[test]
    fn removing_dirty_page_buffers_releases_their_memory() {
        let mut frames = Frames::default();
        let mut given = 0;
        let ids: Vec<FrameId> = (0..20_000)
            .map(|number| {
                while frames.wants_memory() {
                    frames.give_memory(FrameMemory::prepare().unwrap());
                    given += 1;
                }
                let id = frames.add(PageId(number + 2), TxnId(u64::from(number)));
                frames.page_mut(id).0[17] = number as u8;
                id
            })
            .collect();
        let run = frames.add_run(PageId(90_000), TxnId(5), vec![Page::ZERO; 3].into_boxed_slice());
        assert_eq!((frames.pages(), frames.all_pages(run).len()), (20_003, 3));
        let chunks = 20_000_usize.div_ceil(CHUNK_PAGES);
        assert_eq!(given, chunks - FRAME_MEMORY_FROM + FRAME_MEMORY_READY_MAX);
        for (number, id) in ids.iter().enumerate() {
            assert_eq!(frames.page(*id).0[17], number as u8);
            assert_eq!(frames.get(*id).first, PageId(number as u32 + 2));
        }
        frames.copy(ids[3], ids[19_999]);
        assert_eq!(frames.page(ids[19_999]).0[17], 3);
        frames.expect(10_000);
        for id in ids {
            frames.remove(id);
        }
        assert_eq!(frames.chunks.len(), 10_000 / CHUNK_PAGES + 1);
        frames.expect(0);
        assert_eq!(frames.remove(run).pages, 3);
        assert_eq!(frames.pages(), 0);
        assert!(frames.chunks.len() * CHUNK_PAGES <= SPARE_FRAMES_MIN + CHUNK_PAGES);
        assert!(frames.ready.is_empty() && !frames.wants_memory());
        let again = frames.add(PageId(7), TxnId(1));
        assert_eq!(frames.get(again).first, PageId(7));
    }
}
