//! A member's simulated disks. Operations complete after a delay. In a crash, unsynced data is lost, kept or torn.
//!
//! The log's disk writes one batch at a time, and each write includes its sync. The store's disk has several writes in
//! flight, and none is durable before a sync. Parts of a write may show in the memory map as soon as it starts.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use ringd::node::LogRead;
use ringd::store::{self, Map, Memory};
use wal::{SegmentId, SegmentSource};

use crate::random::Random;

const SECTOR: usize = 512;
const SPARES_MAX: usize = 2;

/// The result of a disk operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Done {
    Done,
    NoSpace,
}

/// A flipped bit.
#[derive(Clone, Copy)]
struct Flip {
    offset: usize,
    mask: u8,
    /// False if reads are wrong only for a while.
    is_lasting: bool,
}

#[derive(Clone, Default)]
pub struct LogDisk {
    files: BTreeMap<SegmentId, Vec<u8>>,
    /// Contents of the files of removed log segments. A new segment reuses one of these files, with its old bytes.
    spares: Vec<Vec<u8>>,
    in_flight: Vec<(wal::OpId, wal::Op)>,
    /// Whether the disk is full, so that creating a file fails.
    pub is_full: bool,
    flips: Vec<(SegmentId, Flip)>,
    /// Whether reads of whole segments fail with an I/O error.
    is_unreadable: bool,
    /// The files that a person has moved away, and whether that lasts.
    moved: (BTreeMap<SegmentId, Vec<u8>>, bool),
}

impl LogDisk {
    pub fn is_writing(&self) -> bool {
        self.in_flight.iter().any(|(_, op)| matches!(op, wal::Op::Write { .. }))
    }

    pub fn start(&mut self, id: wal::OpId, op: wal::Op) {
        assert!(
            !(matches!(op, wal::Op::Write { .. }) && self.is_writing()),
            "two writes of the log at once"
        );
        self.in_flight.push((id, op));
    }

    pub fn complete(&mut self, id: wal::OpId) -> Done {
        let at = self.in_flight.iter().position(|(other, _)| *other == id);
        let (_, op) = self.in_flight.remove(at.expect("an operation that was started"));
        if self.is_full && matches!(op, wal::Op::Create { .. }) {
            return Done::NoSpace;
        }
        self.apply(op, |_| true);
        Done::Done
    }

    /// Discards the in-flight operation `id`, so that it never takes effect on the disk.
    pub fn lose(&mut self, id: wal::OpId) {
        self.in_flight.retain(|(other, _)| *other != id);
    }

    /// Reads a byte range of a log segment for a running member. Returns `None` if the segment or the offset does not
    /// exist.
    pub fn read_part(&self, read: LogRead) -> Option<Bytes> {
        let part = self.files.get(&read.segment)?.get(read.offset as usize..)?;
        Some(Bytes::copy_from_slice(&part[..read.bytes.min(part.len())]))
    }

    /// Damages the log of a stopped member so that it cannot be recovered. Returns false if it has done nothing, because
    /// the damage would look like a write that was interrupted.
    pub fn rot(&mut self, random: &mut Random, is_lasting: bool) -> bool {
        let Some((&segment, file)) = self.files.first_key_value() else { return false };
        if !is_lasting && random.one_in(2) {
            self.is_unreadable = true;
            return true;
        }
        let written = file.iter().rposition(|byte| *byte != 0).unwrap_or(0);
        let flip =
            Flip { offset: random.index(written + 1), mask: 1 << random.below(8), is_lasting };
        let mut damaged = LogDisk { files: self.files.clone(), ..LogDisk::default() };
        damaged.files.get_mut(&segment).expect("it was found")[flip.offset] ^= flip.mask;
        let is_noticed = !self.is_damaged() && wal::recover(&mut damaged, &mut |_| {}).is_err();
        if is_noticed {
            self.files = damaged.files;
            self.flips.push((segment, flip));
        }
        is_noticed
    }

    /// Returns a disk with only the segments of `ends`, each up to its position.
    pub fn copy(&self, ends: &[wal::Position]) -> LogDisk {
        let copy = |end: &wal::Position| {
            let mut file = self.files[&end.segment].clone();
            file[end.offset as usize..].fill(0);
            (end.segment, file)
        };
        LogDisk { files: ends.iter().map(copy).collect(), ..LogDisk::default() }
    }

    /// Takes the files from `first` on away from a stopped member. Returns false if it has done nothing.
    pub fn move_away(&mut self, first: SegmentId, is_lasting: bool) -> bool {
        let is_possible = !self.is_damaged() && self.files.contains_key(&first);
        if is_possible {
            self.moved = (self.files.split_off(&first), is_lasting);
        }
        is_possible
    }

    pub fn is_damaged(&self) -> bool {
        self.is_unreadable || !self.flips.is_empty() || !self.moved.0.is_empty()
    }

    pub fn end_passing_errors(&mut self) {
        self.undo(|is_lasting| !is_lasting);
    }

    pub fn undo_rot(&mut self) {
        self.undo(|_| true);
    }

    /// Undoes each damage for which `is_meant` is true. Its argument says whether the damage is lasting.
    fn undo(&mut self, is_meant: impl Fn(bool) -> bool) {
        self.is_unreadable = false;
        if is_meant(self.moved.1) {
            self.files.append(&mut self.moved.0);
        }
        for (segment, flip) in self.flips.extract_if(.., |(_, flip)| is_meant(flip.is_lasting)) {
            self.files.get_mut(&segment).expect("no member has run since")[flip.offset] ^=
                flip.mask;
        }
    }

    /// Simulates a crash: each operation in flight takes effect fully, partly or not at all.
    pub fn crash(&mut self, random: &mut Random) {
        for (_, op) in std::mem::take(&mut self.in_flight) {
            match random.below(4) {
                0 => {}
                1 => self.apply(op, |_| true),
                2 => self.apply(op, |_| random.one_in(2)),
                _ => {
                    let lost = random.below(16);
                    self.apply(op, |sector| sector != lost);
                }
            }
        }
    }

    /// Applies `op` to the log's files, possibly in part. For a write, `happens` is called with each sector's number
    /// and returns whether that sector reaches the disk. For any other operation, one call decides whether it takes
    /// effect.
    fn apply(&mut self, op: wal::Op, mut happens: impl FnMut(u64) -> bool) {
        match op {
            wal::Op::Create { segment, bytes } if happens(0) => {
                let spare = self.spares.iter().position(|spare| spare.len() as u64 == bytes);
                let file = match spare {
                    Some(spare) => self.spares.remove(spare),
                    None => vec![0; bytes as usize],
                };
                let former = self.files.insert(segment, file);
                assert!(former.is_none(), "{segment} was there");
            }
            wal::Op::Remove { segment } if happens(0) => {
                let removed = self.files.remove(&segment);
                let removed = removed.unwrap_or_else(|| panic!("{segment} was not there"));
                if self.spares.len() < SPARES_MAX {
                    self.spares.push(removed);
                }
            }
            wal::Op::Write { segment, offset, data } => {
                let file = self.files.get_mut(&segment).expect("a segment that was created");
                let place = &mut file[offset as usize..offset as usize + data.len()];
                let sectors = place.chunks_mut(SECTOR).zip(data.chunks(SECTOR));
                for (nth, (place, sector)) in sectors.enumerate() {
                    if happens(nth as u64) {
                        place.copy_from_slice(sector);
                    }
                }
            }
            _ => {}
        }
    }
}

impl SegmentSource for LogDisk {
    fn list(&mut self) -> io::Result<Vec<(SegmentId, u64)>> {
        Ok(self.files.iter().map(|(id, file)| (*id, file.len() as u64)).collect())
    }

    fn read(&mut self, segment: SegmentId) -> io::Result<wal::Content> {
        match self.files.get(&segment) {
            Some(_) if self.is_unreadable => Err(io::Error::from_raw_os_error(libc::EIO)),
            Some(file) => Ok(Box::new(file.clone())),
            None => Err(io::ErrorKind::NotFound.into()),
        }
    }
}

/// Size of the address range reserved for the simulated store file's memory mapping, so that the file can grow. Only
/// touched pages use memory.
const RESERVE_BYTES: u64 = 256 << 20;

/// When the store file is truncated, up to this many bytes after its new end are overwritten with garbage, so that a
/// wrong read of them is noticed.
const SCRIBBLED_BYTES: u64 = 64 << 10;

#[derive(Clone)]
pub struct StoreDisk {
    memory: Arc<Memory>,
    /// File length as the running process sees it.
    len: u64,
    /// The greatest length that the file has had in this mapping. The memory after it is still zero.
    len_max: u64,
    /// The content that is sure to survive a crash.
    durable: Vec<u8>,
    /// Writes that have completed but are not yet synced, each as (file offset, data).
    unsynced: Vec<(u64, Vec<u8>)>,
    /// New length from a truncation that is completed but not synced.
    cut: Option<u64>,
    in_flight: Vec<(store::OpId, store::Op)>,
    /// Whether the disk is full, so that growing the file fails.
    pub is_full: bool,
    /// The bits that the mapping shows flipped. `durable` has them right.
    flips: Vec<Flip>,
    pub has_had_damage: bool,
}

impl StoreDisk {
    pub fn new(image: Vec<u8>) -> StoreDisk {
        let (_, memory) = Map::memory(image.len() as u64);
        StoreDisk {
            memory,
            len: image.len() as u64,
            len_max: image.len() as u64,
            durable: image,
            unsynced: Vec::new(),
            cut: None,
            in_flight: Vec::new(),
            is_full: false,
            flips: Vec::new(),
            has_had_damage: false,
        }
    }

    /// A disk without content, to stand in while this one is lent out.
    pub fn placeholder(&self) -> StoreDisk {
        let (durable, unsynced, in_flight, flips) = Default::default();
        StoreDisk { memory: self.memory.clone(), durable, unsynced, in_flight, flips, ..*self }
    }

    /// Gives a clone a mapping of its own.
    pub fn detach(&mut self) {
        (_, self.memory) = Map::memory(self.len_max.max(self.durable.len() as u64));
    }

    pub fn len(&self) -> u64 {
        self.len
    }

    /// Makes `store`, which must be open on this disk, durable at once.
    pub fn checkpoint(&mut self, store: &mut store::Store, random: &mut Random) {
        store.begin_checkpoint();
        while let Some((id, op)) = store.next_op() {
            self.start(id, op, random);
            self.complete(id);
            store.op_done(id);
        }
    }

    /// Makes a new store durable in both meta pages.
    pub fn finish(&mut self, store: &mut store::Store, random: &mut Random) {
        self.checkpoint(store, random);
        ringd::internals::repeat_commit(store);
        self.checkpoint(store, &mut Random::new(0));
    }

    /// Creates a memory mapping of the store file that shows only its durable content, as after a crash. Returns the
    /// mapping and the file's length.
    pub fn map(&mut self) -> (Map, u64) {
        let (map, memory) = Map::memory(RESERVE_BYTES);
        // Most of a small store is unused, and touching its memory would be the main cost of a run.
        let pages = (0..).step_by(store::PAGE_SIZE).zip(self.durable.chunks(store::PAGE_SIZE));
        let used = pages.filter(|(_, page)| *page != &[0; store::PAGE_SIZE][..page.len()]);
        used.for_each(|(offset, page)| memory.write(offset, page));
        self.memory = memory;
        self.len = self.durable.len() as u64;
        self.len_max = self.len;
        self.flips.retain(|flip| flip.offset < self.durable.len());
        self.flips.iter().for_each(|flip| self.show(flip.offset, flip.mask));
        (map, self.len)
    }

    pub fn is_syncing(&self) -> bool {
        self.in_flight.iter().any(|(_, op)| matches!(op, store::Op::Sync))
    }

    pub fn set_cached(&self, bytes: std::ops::Range<u64>, is_cached: bool) {
        self.memory.set_cached(bytes.start..bytes.end.min(self.len), is_cached);
    }

    /// Starts an operation on the store file. If it is a write, some of its sectors may be visible in the file's memory
    /// mapping before it completes.
    pub fn start(&mut self, id: store::OpId, op: store::Op, random: &mut Random) {
        match &op {
            store::Op::Write { offset, data } => {
                let end = offset + data.len() as u64;
                assert!(end <= self.len, "a write beyond the end of the store's file");
                for (_, other) in &self.in_flight {
                    if let store::Op::Write { offset: at, data: bytes } = other {
                        let apart = at + bytes.len() as u64 <= *offset || end <= *at;
                        assert!(apart, "two writes at once to one page");
                    }
                }
                self.undo(|flip| (*offset..end).contains(&(flip.offset as u64)));
                let shown = random.below((data.len() / SECTOR) as u64 + 1) as usize * SECTOR;
                self.memory.write(*offset, &data[..shown]);
            }
            store::Op::Sync | store::Op::Grow { .. } | store::Op::Truncate { .. } => {
                assert!(self.in_flight.is_empty(), "{op:?} beside another operation");
            }
        }
        if let store::Op::Truncate { len } = op {
            self.undo(|flip| flip.offset as u64 >= len);
            let bytes = SCRIBBLED_BYTES.min(self.len - len);
            self.memory.write(len, &vec![0xee; bytes as usize]);
        }
        self.in_flight.push((id, op));
    }

    pub fn complete(&mut self, id: store::OpId) -> Done {
        let at = self.in_flight.iter().position(|(other, _)| *other == id);
        let (_, op) = self.in_flight.remove(at.expect("an operation that was started"));
        match op {
            store::Op::Write { offset, data } => {
                self.memory.write(offset, &data);
                self.unsynced.push((offset, data));
            }
            store::Op::Sync => self.sync(),
            store::Op::Grow { .. } if self.is_full => return Done::NoSpace,
            store::Op::Grow { len } => {
                assert!(len > self.len);
                // A spill may have left writes, and growing syncs the file.
                self.sync();
                self.memory.write(self.len, &vec![0; (len.min(self.len_max) - self.len) as usize]);
                self.len_max = self.len_max.max(len);
                self.durable.resize(len as usize, 0);
                self.len = len;
            }
            store::Op::Truncate { len } => {
                assert!(len < self.len, "a cut that makes the file longer");
                self.len = len;
                self.cut = Some(len);
            }
        }
        Done::Done
    }

    fn sync(&mut self) {
        for (offset, data) in self.unsynced.drain(..) {
            self.durable[offset as usize..][..data.len()].copy_from_slice(&data);
        }
        if let Some(len) = self.cut.take() {
            self.durable.truncate(len as usize);
        }
    }

    /// Discards the in-flight operation `id`, so that it never completes and never becomes durable.
    pub fn lose(&mut self, id: store::OpId) {
        self.in_flight.retain(|(other, _)| *other != id);
    }

    /// Flips a bit in some of the pages that are not being written. The mapping shows that at once.
    pub fn rot(&mut self, random: &mut Random, is_lasting: bool) {
        let mut busy: Vec<_> =
            self.unsynced.iter().map(|(at, data)| *at..at + data.len() as u64).collect();
        busy.extend(self.in_flight.iter().filter_map(|(_, op)| match op {
            store::Op::Write { offset, data } => Some(*offset..offset + data.len() as u64),
            store::Op::Truncate { len } => Some(*len..u64::MAX),
            _ => None,
        }));
        let share = random.pick(&[2, 4, 16]);
        for start in (0..self.durable.len().min(self.len as usize)).step_by(store::PAGE_SIZE) {
            let page = &self.durable[start..start + store::PAGE_SIZE];
            let offset = start + random.index(page.len());
            let is_free = self.flips.iter().all(|flip| flip.offset != offset)
                && !busy.iter().any(|part| part.contains(&(start as u64)));
            if is_free && random.one_in(share) && page.iter().any(|byte| *byte != 0) {
                let flip = Flip { offset, mask: 1 << random.below(8), is_lasting };
                self.show(offset, flip.mask);
                self.flips.push(flip);
            }
        }
        self.has_had_damage = true;
    }

    fn show(&self, offset: usize, mask: u8) {
        // The mapping of a disk that was never opened is not in use.
        if (offset as u64) < self.len_max {
            self.memory.write(offset as u64, &[self.durable[offset] ^ mask]);
        }
    }

    pub fn is_damaged(&self) -> bool {
        !self.flips.is_empty()
    }

    /// Whether a bit has flipped in one of the two meta pages.
    pub fn has_damaged_meta(&self) -> bool {
        self.flips.iter().any(|flip| flip.offset < 2 * store::PAGE_SIZE)
    }

    pub fn end_passing_errors(&mut self) {
        self.undo(|flip| !flip.is_lasting);
    }

    pub fn undo_rot(&mut self) {
        self.flips.clear();
    }

    fn undo(&mut self, is_meant: impl Fn(&Flip) -> bool) {
        let undone: Vec<Flip> = self.flips.extract_if(.., |flip| is_meant(flip)).collect();
        let visible = undone.iter().filter(|flip| flip.offset < self.durable.len());
        visible.for_each(|flip| self.show(flip.offset, 0));
    }

    /// Simulates a crash: keeps the durable data, and a random part of the unsynced data.
    pub fn crash(&mut self, random: &mut Random) {
        let mut writes = std::mem::take(&mut self.unsynced);
        for (_, op) in std::mem::take(&mut self.in_flight) {
            match op {
                store::Op::Write { offset, data } => writes.push((offset, data)),
                store::Op::Grow { len } if !self.is_full && random.one_in(2) => {
                    self.durable.resize(len as usize, 0);
                }
                store::Op::Truncate { len } => self.cut = Some(len),
                store::Op::Grow { .. } | store::Op::Sync => {}
            }
        }
        for index in (1..writes.len()).rev() {
            writes.swap(index, random.index(index + 1));
        }
        let mode = random.below(4);
        for (offset, data) in writes {
            let at = offset as usize;
            let whole = match mode {
                0 => false,
                1 => true,
                2 => random.one_in(2),
                _ => {
                    for sector in (0..data.len()).step_by(SECTOR) {
                        let kept = match random.below(8) {
                            0..4 => SECTOR,
                            4 => random.index(SECTOR),
                            _ => 0,
                        };
                        self.durable[at + sector..][..kept]
                            .copy_from_slice(&data[sector..sector + kept]);
                    }
                    false
                }
            };
            if whole {
                self.durable[at..at + data.len()].copy_from_slice(&data);
            }
        }
        if let Some(len) = self.cut.take().filter(|_| random.one_in(2)) {
            self.durable.truncate(len as usize);
        }
    }
}
