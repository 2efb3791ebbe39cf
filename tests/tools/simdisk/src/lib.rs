//! The simulated disk for the tests of the log, the store, single members and clusters.
//!
//! Files are byte arrays identified by number. An operation is first *started*, and later *completed* by the test, in
//! any order. Parts of a write become visible to reads as soon as it starts. [`Disk::crash`] simulates a power loss:
//! unsynced data is lost, kept, torn or reordered according to [`Loss`]. [`Disk::restart`] ends only the process. The
//! N-th operation can be made to [fail](Disk::fail) or to hit a [full disk](Disk::fill), once or permanently, and bits
//! can be [flipped](Disk::flip).
//!
//! The model follows "Assumptions about the disk" in `docs/FORMAT.md`. It does not interpret file contents. It has no
//! random generator: the test passes `below`, which returns a random number less than its argument.
//!
//! The disk panics if a program relies on an order that real disks do not guarantee: a write beyond the end of a file,
//! two outstanding writes to the same bytes, or a sync, grow or truncate while another operation on that file is
//! outstanding.

use std::collections::BTreeMap;
use std::rc::Rc;

mod happen;

pub use happen::Loss;

pub const SECTOR: usize = 512;

/// Identifies a file. The caller chooses the number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileId(pub u64);

/// Identifies an operation. The caller chooses the number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token(pub u64);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Creates a zero-filled file, or recycles a removed file of this length (see [`Disk::spares_max`]). Atomic, and
    /// durable once completed.
    Create { file: FileId, bytes: u64 },
    /// Removes a file. Atomic, and durable once completed.
    Remove { file: FileId },
    /// Writes data. It is durable on completion if `durable` is set (like O_DSYNC), otherwise after the next sync.
    Write { file: FileId, offset: u64, data: Vec<u8>, durable: bool },
    /// Makes all completed writes and truncations durable.
    Sync { file: FileId },
    /// Extends the file with zeros. Durable once completed.
    Grow { file: FileId, bytes: u64 },
    /// Shortens the file. Durable after the next sync.
    Truncate { file: FileId, bytes: u64 },
}

impl Op {
    pub fn file(&self) -> FileId {
        match *self {
            Op::Create { file, .. }
            | Op::Remove { file }
            | Op::Write { file, .. }
            | Op::Sync { file }
            | Op::Grow { file, .. }
            | Op::Truncate { file, .. } => file,
        }
    }

    fn needs_space(&self) -> bool {
        matches!(self, Op::Create { .. } | Op::Grow { .. })
    }
}

/// How an operation ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Done,
    /// A `Create` or `Grow` found the disk full; nothing has changed.
    NoSpace,
    /// An I/O error. The operation took effect fully, partly or not at all. After a failed sync, data may stay readable
    /// and yet never become durable.
    Failed,
}

/// Selects the disk operations that an injected error hits: either a single operation, or all from that one on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fault {
    /// Sequence number of the first disk operation that may fail. Operations are numbered from 1 in the order in which
    /// they start.
    pub at: u64,
    pub for_ever: bool,
}

impl Fault {
    /// Whether the disk operation with sequence number `nth` must fail. `already` says whether this fault has made an
    /// earlier operation fail.
    fn hits(&self, nth: u64, already: bool) -> bool {
        nth >= self.at && (self.for_ever || !already)
    }
}

/// Callback that receives the offset and bytes of every change to a file's readable content.
pub type Mirror = Rc<dyn Fn(u64, &[u8])>;

#[derive(Clone, Default)]
struct File {
    /// The content that reads return, as from the page cache.
    seen: Vec<u8>,
    /// The content that is sure to survive a crash.
    durable: Vec<u8>,
    /// Writes that have completed but are not yet synced, oldest first, each as (file offset, data).
    unsynced: Vec<(u64, Vec<u8>)>,
    /// New length from a truncation that is completed but not synced.
    cut: Option<u64>,
    mirror: Option<Mirror>,
}

impl File {
    fn of(content: Vec<u8>) -> File {
        File { seen: content.clone(), durable: content, ..File::default() }
    }

    fn show(&mut self, offset: u64, data: &[u8]) {
        let at = offset as usize;
        self.seen[at..at + data.len()].copy_from_slice(data);
        if let Some(mirror) = &self.mirror {
            mirror(offset, data);
        }
    }

    fn settle(&mut self) {
        for (offset, data) in self.unsynced.drain(..) {
            let at = offset as usize;
            self.durable[at..at + data.len()].copy_from_slice(&data);
        }
        if let Some(bytes) = self.cut.take() {
            self.durable.truncate(bytes as usize);
        }
    }
}

struct Outstanding {
    token: Token,
    nth: u64,
    op: Op,
}

impl Clone for Outstanding {
    fn clone(&self) -> Outstanding {
        Outstanding { token: self.token, nth: self.nth, op: self.op.clone() }
    }
}

/// A simulated disk. A clone shares the callbacks registered with [`Disk::mirror`], so these callbacks then see the
/// file changes of both disks.
#[derive(Clone, Default)]
pub struct Disk {
    files: BTreeMap<FileId, File>,
    outstanding: Vec<Outstanding>,
    started: u64,
    completed: u64,
    /// Capacity in bytes for all files together. `None` means unlimited.
    pub space: Option<u64>,
    /// Maximum number of removed files that are kept, with their old content, for `Create` to reuse.
    pub spares_max: usize,
    spares: Vec<Vec<u8>>,
    recycled: u64,
    failure: Option<Fault>,
    failures: u64,
    shortage: Option<Fault>,
    shortages: u64,
}

impl Disk {
    /// Adds a durable file with this content.
    pub fn insert(&mut self, file: FileId, content: Vec<u8>) {
        self.files.insert(file, File::of(content));
    }

    /// Removes a file durably and returns its durable content.
    pub fn take(&mut self, file: FileId) -> Option<Vec<u8>> {
        self.files.remove(&file).map(|file| file.durable)
    }

    /// Registers the callback `mirror` for a file. It is called at once with the file's whole readable content, and
    /// later with every change to that content.
    pub fn mirror(&mut self, file: FileId, mirror: Mirror) {
        let file = self.files.get_mut(&file).expect("the file is there");
        mirror(0, &file.seen);
        file.mirror = Some(mirror);
    }

    pub fn files(&self) -> impl Iterator<Item = FileId> {
        self.files.keys().copied()
    }

    pub fn has(&self, file: FileId) -> bool {
        self.files.contains_key(&file)
    }

    /// The file's content as the process reads it, including unsynced writes.
    pub fn read(&self, file: FileId) -> &[u8] {
        &self.files[&file].seen
    }

    /// The file's content that is sure to survive a crash now.
    pub fn durable(&self, file: FileId) -> &[u8] {
        &self.files[&file].durable
    }

    /// Modifies a file's durable content directly, to simulate corruption.
    pub fn spoil(&mut self, file: FileId, spoil: impl FnOnce(&mut Vec<u8>)) {
        let file = self.files.get_mut(&file).expect("the file is there");
        spoil(&mut file.durable);
        file.seen.clone_from(&file.durable);
        if let Some(mirror) = &file.mirror {
            mirror(0, &file.seen);
        }
    }

    /// Flips one bit, counted from the start of the file.
    pub fn flip(&mut self, file: FileId, bit: u64) {
        let file = self.files.get_mut(&file).expect("the file is there");
        let (byte, mask) = ((bit / 8) as usize, 1 << (bit % 8));
        file.durable[byte] ^= mask;
        let seen = file.seen[byte] ^ mask;
        file.show(bit / 8, &[seen]);
    }

    /// Number of files that were created by recycling a removed file.
    pub fn recycled(&self) -> u64 {
        self.recycled
    }

    /// Number of operations started so far.
    pub fn started(&self) -> u64 {
        self.started
    }

    /// Returns how many operations have started plus how many have completed. Each start and each completion is a point
    /// at which a test can simulate a crash.
    pub fn events(&self) -> u64 {
        self.started + self.completed
    }

    /// Makes the operations selected by `fault` fail with an I/O error.
    pub fn fail(&mut self, fault: Option<Fault>) {
        (self.failure, self.failures) = (fault, 0);
    }

    /// Makes the `Create` and `Grow` operations selected by `fault` fail with a full disk.
    pub fn fill(&mut self, fault: Option<Fault>) {
        (self.shortage, self.shortages) = (fault, 0);
    }

    /// Returns how many operations have failed: with an I/O error since the last call of [`Disk::fail`], and with a
    /// full disk since the last call of [`Disk::fill`].
    pub fn faults(&self) -> (u64, u64) {
        (self.failures, self.shortages)
    }

    /// The operations started and not completed, oldest first.
    pub fn outstanding(&self) -> impl ExactSizeIterator<Item = (Token, &Op)> {
        self.outstanding.iter().map(|outstanding| (outstanding.token, &outstanding.op))
    }

    pub fn is_idle(&self) -> bool {
        self.outstanding.is_empty()
    }

    /// Starts `op`, which stays in flight until the test completes it. Part of a write may become readable at once.
    /// `below(n)` returns a random number less than `n`.
    pub fn start(&mut self, token: Token, op: Op, below: &mut dyn FnMut(u64) -> u64) {
        self.started += 1;
        let beside = self.outstanding.iter().filter(|other| other.op.file() == op.file());
        match &op {
            Op::Write { file, offset, data, .. } => {
                for other in beside {
                    let Op::Write { offset: at, data: bytes, .. } = &other.op else {
                        panic!("{op:?} beside {:?}", other.op);
                    };
                    let (end, other_end) = (offset + data.len() as u64, at + bytes.len() as u64);
                    assert!(other_end <= *offset || end <= *at, "two writes to the same bytes");
                }
                let file = self.files.get_mut(file).expect("a write to a file that is there");
                let end = offset + data.len() as u64;
                assert!(end <= file.seen.len() as u64, "a write beyond the end of its file");
                let shown = below((data.len() / SECTOR) as u64 + 1) as usize * SECTOR;
                file.show(*offset, &data[..shown]);
            }
            Op::Truncate { file, bytes } => {
                assert_eq!(beside.count(), 0, "{op:?} beside another operation");
                let file = self.files.get_mut(file).expect("the file is there");
                let len = file.seen.len() as u64;
                assert!(*bytes < len, "a truncation must shorten the file");
                // Overwrite the truncated range, so that a later read of it returns garbage.
                file.show(*bytes, &vec![0xee; (len - bytes) as usize]);
            }
            Op::Create { .. } | Op::Remove { .. } | Op::Sync { .. } | Op::Grow { .. } => {
                assert_eq!(beside.count(), 0, "{op:?} beside another operation");
            }
        }
        self.outstanding.push(Outstanding { token, nth: self.started, op });
    }

    /// Completes the operation at position `nth` among those in flight, where 0 is the oldest. Returns its token, the
    /// operation, and whether it succeeded.
    pub fn complete(
        &mut self,
        nth: usize,
        below: &mut dyn FnMut(u64) -> u64,
    ) -> (Token, Op, Outcome) {
        self.completed += 1;
        let Outstanding { token, nth, op } = self.outstanding.remove(nth);
        let outcome = if op.needs_space() && self.is_full_for(nth, &op) {
            self.shortages += 1;
            Outcome::NoSpace
        } else if self.failure.is_some_and(|fault| fault.hits(nth, self.failures > 0)) {
            self.failures += 1;
            self.happen_in_part(&op, below);
            Outcome::Failed
        } else {
            self.happen(&op);
            Outcome::Done
        };
        (token, op, outcome)
    }

    fn spare(&self, bytes: u64) -> Option<usize> {
        self.spares.iter().position(|spare| spare.len() as u64 == bytes)
    }

    fn is_full_for(&self, nth: u64, op: &Op) -> bool {
        let spare: u64 = self.spares.iter().map(|spare| spare.len() as u64).sum();
        let used = spare + self.files.values().map(|file| file.seen.len() as u64).sum::<u64>();
        let more = match op {
            Op::Create { bytes, .. } if self.spare(*bytes).is_none() => *bytes,
            Op::Grow { file, bytes } => bytes.saturating_sub(self.read(*file).len() as u64),
            _ => 0,
        };
        self.space.is_some_and(|space| used + more > space)
            || self.shortage.is_some_and(|fault| fault.hits(nth, self.shortages > 0))
    }
}

#[cfg(test)]
mod tests;
