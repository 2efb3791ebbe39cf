//! An in-memory disk that completes every operation at once, for the tests of the layers above.

use super::checkpoint::Op;
use super::map::{Map, Memory};
use super::open::{OpenError, Options, initial_image};
use super::{PAGE_SIZE, Store};
use std::cell::{Cell, RefCell};
use std::sync::Arc;

/// An in-memory store file that never loses a write.
pub struct MemoryDisk {
    reserve_bytes: u64,
    memory: RefCell<Arc<Memory>>,
    len: Cell<u64>,
}

impl MemoryDisk {
    /// Creates a disk with a new store, which can grow to `reserve_bytes`.
    pub fn new(reserve_bytes: u64, options: &Options) -> MemoryDisk {
        let image = initial_image(options);
        MemoryDisk::with_image(reserve_bytes, &image)
    }

    /// Creates a disk whose file content is `image`.
    pub fn with_image(reserve_bytes: u64, image: &[u8]) -> MemoryDisk {
        let (_, memory) = Map::memory(reserve_bytes.max(image.len() as u64 + PAGE_SIZE as u64));
        memory.write(0, image);
        MemoryDisk {
            reserve_bytes,
            memory: RefCell::new(memory),
            len: Cell::new(image.len() as u64),
        }
    }

    /// Opens the store from the disk's content, as after a crash. Any store opened earlier must no longer be used.
    pub fn open(&self) -> Result<Store, OpenError> {
        let image = self.image();
        let (map, memory) = Map::memory(self.reserve_bytes.max(image.len() as u64));
        memory.write(0, &image);
        self.memory.replace(memory);
        Store::open(map, self.len.get(), Options::default())
    }

    /// Sets whether this byte range of the file is reported as being in the page cache. See [`Memory::set_cached`].
    pub fn set_cached(&self, bytes: std::ops::Range<u64>, is_cached: bool) {
        self.memory.borrow().set_cached(bytes, is_cached);
    }

    /// The content of the disk.
    pub fn image(&self) -> Vec<u8> {
        self.memory.borrow().read(self.len.get())
    }

    pub fn apply(&self, op: &Op) {
        match op {
            Op::Grow { len } | Op::Truncate { len } => self.len.set(*len),
            Op::Write { offset, data } => self.memory.borrow().write(*offset, data),
            Op::Sync => {}
        }
    }

    /// Performs all pending file operations of `store`.
    pub fn run(&self, store: &mut Store) {
        while let Some((id, op)) = store.next_op() {
            self.apply(&op);
            store.op_done(id);
        }
    }

    /// Makes the last commit of a store durable.
    pub fn checkpoint(&self, store: &mut Store) {
        store.begin_checkpoint();
        self.run(store);
    }
}
