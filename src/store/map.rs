//! A read-only memory map of the store's file. Its address range is reserved once and never remapped.
//!
//! The map is longer than the file, and reading beyond the file's end raises SIGBUS. So the store reads no page at or
//! above its `file_len`, which grows only after the file is extended, and shrinks before the file is truncated.
//!
//! A page fault reads only the missing page. The next page that a tree needs is rarely adjacent in the file, and with
//! megabytes of kernel read-ahead a single read would take milliseconds. Code that knows what it will need calls
//! [`Map::read_ahead`].
//!
//! Writes to the file show up in the map. The reuse rule ensures that a borrowed page never changes: no reachable page
//! is overwritten.

use super::limits::PAGE_SIZE;
use super::page::{Page, PageId};
use memmap2::{Advice, MmapOptions, MmapRaw};
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A page fault of the event loop, and a write of the log, wait behind the reads that the disk already has. At 3,000 a second,
/// thousands of them would cause an election.
const READS_IN_FLIGHT_MAX: usize = 32;

#[derive(Clone)]
pub struct Map {
    base: *const u8,
    reserved_bytes: usize,
    /// Keeps alive the memory mapping that the pointer `base` points into.
    owner: Owner,
}

// SAFETY: `base` points into the mapping that `owner` keeps, which belongs to no thread and is only read.
unsafe impl Send for Map {}

#[derive(Clone)]
enum Owner {
    File { map: Arc<MmapRaw> },
    Memory { memory: Arc<Memory> },
}

impl Map {
    /// Memory-maps `file`, and reserves address space for it to grow to `reserve_bytes`. Sync the file first, so that
    /// the mapping shows only durable data.
    pub fn open(file: &File, reserve_bytes: u64) -> io::Result<Map> {
        let length = usize::try_from(reserve_bytes)
            .map_err(|_| io::Error::new(io::ErrorKind::InvalidInput, "reservation too large"))?;
        let map = MmapOptions::new().len(length).map_raw_read_only(file)?;
        // If the kernel ignores the advice, reads are only slower.
        let _ = map.advise(Advice::Random);
        Ok(Map {
            base: map.as_ptr(),
            reserved_bytes: length,
            owner: Owner::File { map: map.into() },
        })
    }

    /// Creates a mapping of anonymous memory instead of a file, for tests and simulated disks. The caller writes to it
    /// through the returned [`Memory`].
    pub fn memory(reserve_bytes: u64) -> (Map, Arc<Memory>) {
        let memory = Arc::new(Memory::new(reserve_bytes as usize));
        (Map::of_memory(&memory), memory)
    }

    /// Creates another read-only mapping of an existing simulated file, a [`Memory`].
    pub fn of_memory(memory: &Arc<Memory>) -> Map {
        Map {
            base: memory.map.as_ptr(),
            reserved_bytes: memory.map.len(),
            owner: Owner::Memory { memory: memory.clone() },
        }
    }

    /// Asks the kernel to start reading these pages of the file, and does not wait for it.
    pub fn read_ahead(&self, pages: Range<u32>) {
        let (start, end) = (pages.start as usize * PAGE_SIZE, pages.end as usize * PAGE_SIZE);
        if let Owner::File { map } = &self.owner
            && start < end
            && end <= self.reserved_bytes
        {
            // This is only a hint: a page that is not read now is read on demand.
            let _ = map.advise_range(Advice::WillNeed, start, end - start);
        }
    }

    /// Whether these pages of the file are in the kernel's page cache. The pages must be ones that are always read
    /// together: only the last is checked, which is enough because the kernel evicts the least recently used pages
    /// first. The check costs a fraction of a microsecond.
    ///
    /// If the system call fails, returns true: loading the pages before each read would cost far more than an
    /// occasional page fault.
    pub fn is_in_memory(&self, pages: Range<u32>) -> bool {
        if let Owner::Memory { memory } = &self.owner {
            return memory.evicted().range(pages).next().is_none();
        }
        let last = self.pages(pages.end.saturating_sub(1), 1);
        is_resident(last.as_ptr() as usize).unwrap_or(true)
    }

    /// Returns a handle with which another thread loads parts of the file into the page cache.
    pub fn warmer(&self) -> Warmer {
        Warmer { base: self.base as usize, reserved_bytes: self.reserved_bytes }
    }

    pub fn reserved_bytes(&self) -> usize {
        self.reserved_bytes
    }

    /// The number of `page` if it lies in this map, and `None` if it is on the heap.
    #[inline]
    pub(super) fn page_at(&self, page: &Page) -> Option<PageId> {
        let offset = page.0.as_ptr().addr().wrapping_sub(self.base.addr());
        (offset < self.reserved_bytes).then_some(PageId((offset / PAGE_SIZE) as u32))
    }

    /// The pages `first..first + count`. The caller must have checked that they are inside the file.
    #[inline]
    pub fn pages(&self, first: u32, count: usize) -> &[Page] {
        let at = first as usize * PAGE_SIZE;
        assert!(
            count <= self.reserved_bytes / PAGE_SIZE
                && at <= self.reserved_bytes - count * PAGE_SIZE,
            "a page beyond the reservation"
        );
        // SAFETY: the range is inside the mapping, which lives as long as `self`. `Page` is a byte array, so any
        // content is valid, and mappings are aligned to 4096. A page is never overwritten while a reader can reach it
        // (see the module docs), so the slice does not change while it is borrowed.
        unsafe { std::slice::from_raw_parts(self.base.add(at).cast::<Page>(), count) }
    }
}

/// Asks the kernel whether the page at this address is in memory.
fn is_resident(address: usize) -> io::Result<bool> {
    // A store page spans several kernel pages, which are evicted separately. With kernel pages above 4096 bytes,
    // `mincore` fills only part of this array.
    let mut found = [1; PAGE_SIZE / 4096];
    // SAFETY: the call reads nothing at the address, and writes at most one byte per 4096.
    match unsafe { libc::mincore(address as *mut libc::c_void, PAGE_SIZE, found.as_mut_ptr()) } {
        0 => Ok(found.iter().all(|part| part & 1 == 1)),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Loads parts of the memory-mapped store file into the page cache from any thread, so that the thread that later reads
/// them does not wait for the disk. It only calls `madvise`, so it is safe to use even after the file is unmapped.
#[derive(Clone, Copy, Debug)]
pub struct Warmer {
    base: usize,
    reserved_bytes: usize,
}

impl Warmer {
    /// The start address and the length in bytes of the file's memory mapping.
    pub fn addresses(&self) -> (usize, usize) {
        (self.base, self.reserved_bytes)
    }

    /// Tests whether `mincore`, which [`Map::is_in_memory`] needs, works on this system.
    pub(crate) fn try_mincore(&self) -> io::Result<()> {
        is_resident(self.base).map(drop)
    }

    /// Tests whether `madvise`, which [`Warmer::populate`] needs, works on the first page of the file.
    pub(crate) fn try_madvise(&self) -> io::Result<()> {
        if self.populate(&(0..PAGE_SIZE as u64)) { Ok(()) } else { Err(io::Error::last_os_error()) }
    }

    /// Loads this byte range of the file into the page cache and the page tables, and blocks until done. Returns false
    /// if the kernel lacks `MADV_POPULATE_READ`, or if the range is beyond the end of the file.
    pub fn warm(&self, range: Range<u64>) -> bool {
        self.warm_all(&[range])
    }

    /// Loads several byte ranges of the file into the page cache, with parallel disk reads, and blocks until done.
    /// Returns false if any range could not be loaded; see [`Warmer::warm`].
    pub fn warm_all(&self, ranges: &[Range<u64>]) -> bool {
        let mut later = ranges.iter();
        let mut start = |count: usize| {
            later
                .by_ref()
                .take(count)
                .for_each(|range| _ = self.advise(range, libc::MADV_WILLNEED));
        };
        start(READS_IN_FLIGHT_MAX - 1);
        // Unlike `all`, this goes on after a failure, so that the other ranges are still loaded.
        ranges.iter().inspect(|_| start(1)).filter(|range| !self.populate(range)).count() == 0
    }

    /// Fills the process's page tables for a byte range of the mapped file, so that reading it causes no page faults.
    /// The range should be cached or already being read. Returns false on failure.
    pub fn populate(&self, range: &Range<u64>) -> bool {
        self.advise(range, libc::MADV_POPULATE_READ)
    }

    /// Asks the kernel to evict the mapped pages in a byte range of the file from memory.
    pub(crate) fn evict(&self, range: &Range<u64>) {
        self.advise(range, libc::MADV_PAGEOUT);
    }

    fn advise(&self, range: &Range<u64>, advice: libc::c_int) -> bool {
        // `madvise` rejects an address that is not aligned to a page.
        let start = range.start / PAGE_SIZE as u64 * PAGE_SIZE as u64;
        let (Ok(start), Ok(end)) = (usize::try_from(start), usize::try_from(range.end)) else {
            return false;
        };
        if start >= end || end > self.reserved_bytes {
            return false;
        }
        let at = (self.base + start) as *mut libc::c_void;
        // SAFETY: no advice used here changes the content of memory, whatever is mapped at these addresses. They only
        // make the kernel load or evict pages.
        unsafe { libc::madvise(at, end - start, advice) == 0 }
    }
}

/// Anonymous memory that simulates a mapped file.
pub struct Memory {
    map: MmapRaw,
    /// The pages that this simulated file reports as missing from the page cache.
    evicted: Mutex<BTreeSet<u32>>,
}

impl Memory {
    fn new(bytes: usize) -> Memory {
        let length = bytes.next_multiple_of(PAGE_SIZE).max(PAGE_SIZE);
        let map = MmapOptions::new().len(length).map_anon().expect("memory for a simulated disk");
        Memory { map: map.into(), evicted: Mutex::default() }
    }

    fn evicted(&self) -> MutexGuard<'_, BTreeSet<u32>> {
        self.evicted.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Simulates a write to the file. The data becomes visible in every mapping of this memory.
    pub fn write(&self, offset: u64, data: &[u8]) {
        let at = usize::try_from(offset).expect("an offset in memory");
        assert!(
            data.len() <= self.map.len() && at <= self.map.len() - data.len(),
            "a write beyond the reservation"
        );
        // SAFETY: the target is inside the mapping, which is writable and anonymous. `data` cannot overlap it: slices
        // of the mapping come only from `Map::pages`, and by the reuse rule (see the module docs) none exists for these
        // pages.
        unsafe {
            std::ptr::copy_nonoverlapping(data.as_ptr(), self.map.as_mut_ptr().add(at), data.len());
        }
    }

    /// Sets whether the simulated file reports this byte range as being in the page cache. The range stays readable
    /// either way.
    pub fn set_cached(&self, bytes: Range<u64>, is_cached: bool) {
        let mut evicted = self.evicted();
        for page in bytes.step_by(PAGE_SIZE).map(|at| (at / PAGE_SIZE as u64) as u32) {
            if is_cached {
                evicted.remove(&page)
            } else {
                evicted.insert(page)
            };
        }
    }

    /// Returns a copy of the first `bytes` bytes of the simulated file.
    pub fn read(&self, bytes: u64) -> Vec<u8> {
        let length = usize::try_from(bytes).expect("a length in memory");
        assert!(length <= self.map.len(), "a read beyond the reservation");
        // SAFETY: the range is inside the mapping. The slice lives only for this copy, and nothing writes meanwhile:
        // only the thread that simulates the disk calls this and `write`.
        unsafe { std::slice::from_raw_parts(self.map.as_ptr(), length) }.to_vec()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The kernel's `VmFlags` of the mapping that contains `address`.
    fn flags_at(address: usize) -> String {
        let maps = std::fs::read_to_string("/proc/self/smaps").unwrap();
        let mut is_it = false;
        for line in maps.lines() {
            let range = line.split(' ').next().unwrap_or_default().split_once('-');
            let range = range.and_then(|(start, end)| {
                let number = |text| usize::from_str_radix(text, 16).ok();
                Some(number(start)?..number(end)?)
            });
            if let Some(range) = range {
                is_it = range.contains(&address);
            } else if is_it && let Some(flags) = line.strip_prefix("VmFlags:") {
                return flags.to_owned();
            }
        }
        panic!("no such mapping");
    }

    #[test]
    fn kernel_read_ahead_is_disabled_for_the_mapped_file() {
        let file = tempfile::tempfile().unwrap();
        file.set_len(4 << 20).unwrap();
        let map = Map::open(&file, 1 << 30).unwrap();
        let flags = flags_at(map.warmer().addresses().0);
        assert!(flags.split(' ').any(|flag| flag == "rr"), "{flags}");
        map.read_ahead(0..8);
        assert!(map.warmer().warm(0..1 << 20), "another thread can read ahead as well");
    }

    #[test]
    fn pages_are_resident_after_being_read() {
        let file = tempfile::tempfile().unwrap();
        file.set_len(4 << 20).unwrap();
        let map = Map::open(&file, 1 << 30).unwrap();
        assert!(!map.is_in_memory(0..8));
        assert!(map.pages(0, 8).iter().all(|page| page.0.iter().all(|byte| *byte == 0)));
        assert!(map.is_in_memory(0..8) && !map.is_in_memory(0..64));
        assert_eq!(map.pages(100, 1)[0].0[0], 0);
        assert!(!map.is_in_memory(100..101), "only its first half was read");
    }
}
