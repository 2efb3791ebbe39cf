//! The store's file on the simulated disk, and the store's memory map of it.

use super::*;
use simdisk::{Disk, FileId, Token};

pub use simdisk::{Fault, Loss, Outcome};

const FILE: FileId = FileId(1);

pub struct SimDisk {
    pub inner: Disk,
    reserve_bytes: u64,
}

impl SimDisk {
    pub fn new(image: Vec<u8>, reserve_bytes: u64) -> (SimDisk, Map) {
        let mut inner = Disk::default();
        inner.insert(FILE, image);
        let mut disk = SimDisk { inner, reserve_bytes };
        let map = disk.map();
        (disk, map)
    }

    fn map(&mut self) -> Map {
        let (map, memory) = Map::memory(self.reserve_bytes);
        self.inner.mirror(FILE, Rc::new(move |offset, bytes| memory.write(offset, bytes)));
        map
    }

    pub fn len(&self) -> u64 {
        self.inner.read(FILE).len() as u64
    }

    pub fn is_idle(&self) -> bool {
        self.inner.is_idle()
    }

    /// Number of events on the simulated disk so far. Starting an operation is one event, and completing it is another.
    pub fn events(&self) -> u64 {
        self.inner.events()
    }

    /// Starts a disk operation. From now on, parts of a write may be visible in the store's memory mapping.
    pub fn submit(&mut self, id: OpId, op: Op, random: &mut Random) {
        let op = match op {
            Op::Grow { len } => simdisk::Op::Grow { file: FILE, bytes: len },
            Op::Write { offset, data } => {
                simdisk::Op::Write { file: FILE, offset, data, durable: false }
            }
            Op::Sync => simdisk::Op::Sync { file: FILE },
            Op::Truncate { len } => simdisk::Op::Truncate { file: FILE, bytes: len },
        };
        self.inner.start(Token(id.0), op, &mut |n| random.below(n));
    }

    /// Completes a random operation in flight.
    pub fn complete(&mut self, random: &mut Random) -> (OpId, Outcome) {
        let nth = random.below(self.inner.outstanding().len() as u64) as usize;
        let (token, _, outcome) = self.inner.complete(nth, &mut |n| random.below(n));
        (OpId(token.0), outcome)
    }

    /// Simulates a power loss. Returns a memory mapping of the file content that survived.
    pub fn crash(&mut self, loss: Loss, random: &mut Random) -> Map {
        self.inner.crash(loss, &mut |n| random.below(n));
        self.map()
    }

    /// Simulates a process restart. The new process syncs the file before it reads it.
    pub fn restart(&mut self, random: &mut Random) -> Map {
        self.inner.restart(&mut |n| random.below(n));
        self.map()
    }
}
