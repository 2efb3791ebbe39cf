//! Checkpoints: making a commit durable.
//!
//! # The order of writes
//!
//! 0. Grow: extend the file and sync it. Otherwise a meta page could refer to pages beyond the end of the file, and
//!    reading them through the map would kill the process. The file grows by more than is needed, so that deletes and
//!    compactions still have space when the disk fills up.
//!    If the other meta page was unusable when the store was opened, overwrite it and sync. The read error may pass,
//!    and that page would then refer to pages that step 1 has reused.
//! 1. Write the commit's dirty pages to locations that no durable meta page reaches (`Space`). Lost, torn or reordered
//!    writes are harmless, because these pages are unreachable.
//! 2. Sync. If this came after step 3, a meta page could refer to pages that never reached the disk.
//! 3. Write the meta page to slot `checkpoint_no % 2`, over the checkpoint before the last. If the write is torn, its
//!    checksum fails and the last checkpoint remains valid.
//! 4. Sync. Until here, a crash may lose the whole checkpoint. Only now is it durable: pages that only the previous
//!    checkpoint reached become free, and the log may be truncated.
//! 5. Truncate the file if its end is free. Before step 4, the previous checkpoint might still need those pages.
//!
//! Replaced pages stay on the heap while a reader needs them. If there are many, a checkpoint writes them too, to the
//! locations already allocated for them, so that a slow reader does not hold memory indefinitely. The checkpoint then
//! pins those readers' versions until it ends, because a page must not be reused while its old content is being
//! written.
//!
//! A checkpoint does not block the writer, which copies the pages that the checkpoint pins. A page stays on the heap
//! until its write completes, because the map shows the old bytes until then. No page has two writes in flight: a
//! checkpoint writes each page once, and the page cannot be reused before the checkpoint is durable.
//!
//! # Spills
//!
//! A spill takes only steps 0 and 1, for the pages of a suspended transaction and of the commit before it. It frees their
//! memory, and makes nothing durable. The transaction waits for it, so no page changes or is reused meanwhile. The next
//! checkpoint's sync covers these writes too.

use super::Store;
use super::frames::FrameId;
use super::limits::{
    GROW_BYTES_MAX, GROW_BYTES_MIN, GROW_SHARE, KEPT_BYTES_MIN, PAGE_SIZE, WRITE_BATCHES_MAX,
    WRITE_BYTES_IN_FLIGHT_MAX, WRITE_BYTES_MAX, WRITES_IN_FLIGHT_MAX,
};
use super::meta::Meta;
use super::node::Node;
use super::overflow;
use super::page::{KIND_INNER, KIND_LEAF, Page, PageId, TxnId, seal};
use super::read_view::Committed;
use crate::mutants::{self, Mutant};
use smallvec::SmallVec;
use std::ops::Range;
use std::sync::Arc;

/// Identifies a file operation that [`Store::next_op`] returned.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct OpId(pub u64);

/// A file operation that the caller must perform. Any failure is fatal, except for a `Grow` on a full disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Op {
    /// Extend the file to `len` bytes with allocated blocks (fallocate), and sync it.
    Grow { len: u64 },
    /// Write `data` at `offset`. Several writes to different pages may be in flight.
    Write { offset: u64, data: Vec<u8> },
    /// Make all completed writes durable.
    Sync,
    /// Truncate the file to `len` bytes.
    Truncate { len: u64 },
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Phase {
    Grow,
    EraseMeta,
    SyncErasure,
    Pages,
    SyncPages,
    Meta,
    SyncMeta,
    Truncate,
}

/// The checkpoint in progress.
struct Running {
    checkpoint_no: u64,
    txn: TxnId,
    mark: u64,
    /// `None` for a spill.
    meta: Option<Box<Page>>,
    phase: Phase,
    /// The length in bytes that the file must have before the checkpoint may write its meta page.
    needs_bytes: u64,
    /// Writes have been issued for all dirty pages below this page number.
    next_page: u32,
    /// Whether the checkpoint's first step, extending the file, is over. It is also true if the file was long enough
    /// already, or if a full disk prevented adding spare space.
    grown: bool,
    /// Bytes that the checkpoint expects to write: the size of the dirty pages when it began.
    total_bytes: u64,
    handed_out_bytes: u64,
    /// The older versions of the store that readers still have open, if this checkpoint also writes their pages to the
    /// file in order to free memory. Otherwise empty.
    readers: Vec<Arc<Committed>>,
}

impl Running {
    fn is_spill(&self) -> bool {
        self.meta.is_none()
    }

    fn meta_offset(&self) -> u64 {
        PageId((self.checkpoint_no % 2) as u32).offset()
    }
}

/// Progress of the running checkpoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CheckpointProgress {
    /// Bytes of page writes issued so far, out of about `total_bytes`.
    pub handed_out_bytes: u64,
    pub total_bytes: u64,
    /// Whether the checkpoint still has dirty pages to write. Only page writes are rate-limited; the syncs and the meta
    /// page write that follow are not.
    pub writing: bool,
}

struct InFlight {
    id: OpId,
    kind: Kind,
    bytes: usize,
}

enum Kind {
    Grow {
        len: u64,
    },
    EraseMeta,
    SyncErasure,
    /// A write of dirty pages to the file. Each element names an in-memory page buffer, and says how many of that
    /// buffer's pages the write contains.
    Pages(Vec<(FrameId, u32)>),
    SyncPages,
    Meta,
    SyncMeta,
    Truncate,
}

pub(super) struct Checkpoints {
    /// Sequence number of the last durable checkpoint.
    durable_no: u64,
    durable_mark: u64,
    /// Whether the other meta page was unusable when the store was opened, and has not been overwritten since.
    pub has_unusable_meta: bool,
    running: Option<Running>,
    in_flight: SmallVec<[InFlight; WRITES_IN_FLIGHT_MAX]>,
    in_flight_bytes: usize,
    /// The batches of writes that may be in flight.
    batches: usize,
    last_op: u64,
    /// Whether the last attempt to grow the file failed because the disk was full. If so, the next attempt asks for
    /// less space.
    short_of_space: bool,
    /// Minimum number of spare bytes to add when the file grows. It is [`GROW_BYTES_MIN`], except in tests with small
    /// stores.
    pub growth_bytes_min: u64,
    /// Memory threshold in bytes for replaced pages that only readers of older versions still need. At or above it, a
    /// checkpoint writes those pages to the file, to free the memory. It is [`KEPT_BYTES_MIN`], except with a small
    /// memory budget.
    pub kept_bytes_min: u64,
}

impl Checkpoints {
    pub fn new(durable_no: u64, durable_mark: u64, has_unusable_meta: bool) -> Checkpoints {
        Checkpoints {
            durable_no,
            durable_mark,
            has_unusable_meta,
            running: None,
            in_flight: SmallVec::new(),
            in_flight_bytes: 0,
            batches: 1,
            last_op: 0,
            short_of_space: false,
            growth_bytes_min: GROW_BYTES_MIN,
            kept_bytes_min: KEPT_BYTES_MIN,
        }
    }

    /// Returns how many spare bytes the file should have beyond the `needs_bytes` that its pages take. The spare bytes
    /// let the file grow and shrink in large steps, which saves syncs.
    fn slack(&self, needs_bytes: u64) -> u64 {
        let page = PAGE_SIZE as u64;
        (needs_bytes / GROW_SHARE).clamp(self.growth_bytes_min, GROW_BYTES_MAX) / page * page
    }

    /// Returns how many bytes to keep free at the end of the file, as a reserve for when the disk fills up.
    /// `needs_bytes` is the size of the file's pages without the reserve.
    ///
    /// Deletes and compactions need the reserve because they are copy-on-write: they take new pages first, and the
    /// pages that they free become reusable only after a checkpoint.
    fn reserve(&self, needs_bytes: u64) -> u64 {
        let page = PAGE_SIZE as u64;
        self.slack(needs_bytes) / 2 / page * page
    }

    pub fn durable_no(&self) -> u64 {
        self.durable_no
    }

    fn issue(&mut self, kind: Kind, op: Op) -> Option<(OpId, Op)> {
        self.last_op += 1;
        let id = OpId(self.last_op);
        let bytes = if let Op::Write { data, .. } = &op { data.len() } else { 0 };
        self.in_flight_bytes += bytes;
        self.in_flight.push(InFlight { id, kind, bytes });
        Some((id, op))
    }
}

impl Store {
    /// The applied Raft log index of the last durable checkpoint. A crash reverts the store to that checkpoint.
    pub fn durable_mark(&self) -> u64 {
        self.checkpoints.durable_mark
    }

    /// Whether the last commit is on disk, as part of a completed checkpoint. The check compares transaction IDs,
    /// because background work such as defragmentation commits without advancing the applied Raft log index.
    pub fn is_durable(&self) -> bool {
        self.committed.txn <= self.space.durable_txn()
    }

    pub fn checkpoint_running(&self) -> bool {
        self.checkpoints.running.is_some()
    }

    pub fn checkpoint_progress(&self) -> Option<CheckpointProgress> {
        self.checkpoints.running.as_ref().map(|running| CheckpointProgress {
            handed_out_bytes: running.handed_out_bytes,
            total_bytes: running.total_bytes,
            writing: running.phase <= Phase::Pages,
        })
    }

    /// Free bytes that a checkpoint keeps after the last used page, if the disk has space for them.
    pub fn reserve_bytes(&self) -> u64 {
        self.checkpoints.reserve(self.extent_bytes())
    }

    /// Whether the last attempt to grow the file failed on a full disk. Becomes false again once the file is long
    /// enough, or a checkpoint becomes durable.
    pub fn is_short_of_space(&self) -> bool {
        self.checkpoints.short_of_space
    }

    /// Starts a checkpoint, which writes the last commit to the file and makes it durable. Returns false, and starts
    /// nothing, in these cases:
    /// - A checkpoint is already running.
    /// - The open transaction has uncommitted changes.
    /// - Nothing was committed since the last checkpoint.
    pub fn begin_checkpoint(&mut self) -> bool {
        // An open transaction has modified pages in place, so the last commit is no longer intact.
        if self.checkpoint_running() || self.uncommitted || self.is_durable() {
            return false;
        }
        // Release and trim before the page count is recorded, so that the file can be truncated after this checkpoint.
        self.space.drop_readers(&mut self.pages);
        self.space.shrink();
        self.space.pin_checkpoint();
        self.rewritten_pages = 0;
        // Under steady load, about as many pages will be dirty again by the next checkpoint.
        self.pages.expect_dirty(self.pages.dirty_pages());
        let (space_pages, space_checksum) = self.space.make_space_pages(&mut self.pages);
        let meta = Meta {
            checkpoint_no: self.checkpoints.durable_no + 1,
            txn: self.committed.txn,
            store_id: self.store_id,
            mark: self.committed.mark,
            page_count: self.space.page_count(),
            space_checksum,
            roots: self.committed.roots,
            space_pages,
        };
        let writes_kept = self.kept_bytes() >= self.checkpoints.kept_bytes_min.max(1);
        let readers = if writes_kept { self.space.reader_roots() } else { Vec::new() };
        self.checkpoints.running = Some(Running {
            checkpoint_no: meta.checkpoint_no,
            txn: meta.txn,
            mark: meta.mark,
            meta: Some(Box::new(meta.encode())),
            phase: Phase::Grow,
            needs_bytes: bytes_of(meta.page_count),
            next_page: 0,
            grown: false,
            total_bytes: self.dirty_bytes() + if writes_kept { self.kept_bytes() } else { 0 },
            handed_out_bytes: 0,
            readers,
        });
        true
    }

    /// Starts a spill, which counts as a running checkpoint until it ends. Returns the bytes of spilled pages that the
    /// transaction has modified again since the last call.
    ///
    /// # Panics
    /// If a checkpoint is running, or the transaction is not suspended.
    pub(crate) fn begin_spill(&mut self) -> u64 {
        assert!(self.is_suspended && !self.checkpoint_running());
        let replaced_pages = self.space.reuse_uncommitted(&mut self.pages);
        self.checkpoints.running = Some(Running {
            checkpoint_no: self.checkpoints.durable_no + 1,
            txn: self.txn,
            mark: self.committed.mark,
            meta: None,
            phase: Phase::Grow,
            needs_bytes: self.extent_bytes(),
            next_page: 0,
            grown: false,
            total_bytes: self.dirty_bytes() + self.kept_bytes(),
            handed_out_bytes: 0,
            readers: self.space.reader_roots(),
        });
        // A reused page must differ from what a spill has written to its place.
        self.txn = self.txn.next();
        replaced_pages * PAGE_SIZE as u64
    }

    pub(crate) fn is_spilling(&self) -> bool {
        self.checkpoints.running.as_ref().is_some_and(Running::is_spill)
    }

    /// Lets [`Store::next_op`] hand out this many batches of writes, if no operation is in flight now.
    pub(crate) fn allow_batches(&mut self, batches: usize) {
        let most = if self.checkpoints.in_flight.is_empty() { WRITE_BATCHES_MAX } else { 1 };
        self.checkpoints.batches = batches.clamp(1, most);
    }

    /// The next file operation to perform. `None` if there is none, or if an operation in flight must complete first.
    pub fn next_op(&mut self) -> Option<(OpId, Op)> {
        loop {
            let file_len = self.file_len();
            let running = self.checkpoints.running.as_mut()?;
            let idle = self.checkpoints.in_flight.is_empty();
            match running.phase {
                Phase::Grow
                    if (running.grown && running.needs_bytes <= file_len)
                        || mutants::is_on(Mutant::WriteWithoutGrowth) =>
                {
                    let erases = self.checkpoints.has_unusable_meta;
                    running.phase = if erases { Phase::EraseMeta } else { Phase::Pages };
                }
                Phase::Pages => {
                    let Checkpoints { in_flight, in_flight_bytes, batches, .. } = &self.checkpoints;
                    if in_flight.len() >= batches * WRITES_IN_FLIGHT_MAX
                        || *in_flight_bytes >= batches * WRITE_BYTES_IN_FLIGHT_MAX
                    {
                        return None;
                    }
                    if let Some(op) = self.next_write() {
                        return Some(op);
                    }
                    // The sync covers only completed writes, so wait for all of them.
                    if !idle {
                        return None;
                    }
                    if self.checkpoints.running.take_if(|it| it.is_spill()).is_some() {
                        return None;
                    }
                    let unsynced = mutants::is_on(Mutant::MetaBeforePages);
                    self.set_phase(if unsynced { Phase::Meta } else { Phase::SyncPages });
                }
                // Each of the other steps is one operation, and must complete before the next one is issued.
                _ if !idle => return None,
                Phase::Grow => {
                    let needs = running.needs_bytes;
                    let checkpoints = &self.checkpoints;
                    let short = checkpoints.short_of_space;
                    // After a full disk, ask for less, so that the attempt can succeed in the little space left.
                    let slack = if short && needs > file_len {
                        0
                    } else if short {
                        checkpoints.reserve(needs)
                    } else {
                        checkpoints.slack(needs)
                    };
                    // Grow by the whole slack, but only once the reserve is used up. That keeps growth rare.
                    let enough = needs + slack.min(checkpoints.reserve(needs));
                    // The map is never remapped, so the file must stay within its address range.
                    let most = self.reserved_bytes();
                    if enough.min(most) <= file_len {
                        // The file already contains the reserve, so it need not grow.
                        self.checkpoints.short_of_space = false;
                        self.set_grown();
                        continue;
                    }
                    let len = (needs + slack).min(most).max(needs);
                    return self.checkpoints.issue(Kind::Grow { len }, Op::Grow { len });
                }
                Phase::EraseMeta => {
                    // Zeros would say that the page was never written.
                    let (offset, data) = (running.meta_offset(), vec![0xff; PAGE_SIZE]);
                    return self.checkpoints.issue(Kind::EraseMeta, Op::Write { offset, data });
                }
                Phase::SyncErasure => return self.checkpoints.issue(Kind::SyncErasure, Op::Sync),
                Phase::SyncPages => return self.checkpoints.issue(Kind::SyncPages, Op::Sync),
                Phase::Meta => {
                    let meta = running.meta.as_ref().expect("a spill ends after its pages");
                    let (offset, data) = (running.meta_offset(), meta.0.to_vec());
                    return self.checkpoints.issue(Kind::Meta, Op::Write { offset, data });
                }
                Phase::SyncMeta => return self.checkpoints.issue(Kind::SyncMeta, Op::Sync),
                Phase::Truncate => match self.truncation_target() {
                    Some(len) => {
                        // From now on, no page beyond the new end may be read through the map.
                        self.pages.set_file_pages((len / PAGE_SIZE as u64) as u32);
                        return self.checkpoints.issue(Kind::Truncate, Op::Truncate { len });
                    }
                    None => {
                        self.checkpoints.running = None;
                        return None;
                    }
                },
            }
        }
    }

    /// Reports that a file operation has completed.
    ///
    /// # Panics
    /// If the operation is not in flight.
    pub fn op_done(&mut self, id: OpId) {
        match self.take_in_flight(id) {
            Kind::Grow { len } => {
                self.pages.set_file_pages((len / PAGE_SIZE as u64) as u32);
                self.checkpoints.short_of_space = false;
                self.set_grown();
            }
            Kind::Pages(frames) => {
                for (id, count) in frames {
                    let frame = self.pages.frame_mut(id);
                    frame.in_flight -= count;
                    // An overflow run can span several writes, and the map shows all of it only after the last.
                    if frame.in_flight == 0 && frame.unwritten == 0 {
                        self.pages.drop_frame(id, true);
                    }
                }
            }
            Kind::EraseMeta => self.set_phase(Phase::SyncErasure),
            Kind::SyncErasure => {
                self.checkpoints.has_unusable_meta = false;
                self.set_phase(Phase::Pages);
            }
            Kind::SyncPages => self.set_phase(Phase::Meta),
            Kind::Meta => self.set_phase(Phase::SyncMeta),
            Kind::SyncMeta => {
                let running = self.checkpoints.running.as_mut().expect("a checkpoint is running");
                running.phase = Phase::Truncate;
                self.checkpoints.durable_no = running.checkpoint_no;
                self.checkpoints.durable_mark = running.mark;
                self.checkpoints.short_of_space = false;
                self.space.checkpoint_durable(&mut self.pages);
                // No page became dirty during the checkpoint, so the writes have stopped. Release the spare memory.
                if self.pages.dirty_pages() == 0 {
                    self.pages.expect_dirty(0);
                }
                // Usually there is nothing to truncate, and the checkpoint ends without another `next_op`.
                if self.truncation_target().is_none() {
                    self.checkpoints.running = None;
                }
            }
            Kind::Truncate => self.checkpoints.running = None,
        }
    }

    /// Reports that a `Grow` failed because the disk is full. The checkpoint continues if the file is already long
    /// enough. Otherwise it is abandoned, and the next checkpoint retries.
    ///
    /// # Panics
    /// If the operation is not in flight, or is not a `Grow`.
    pub fn no_space(&mut self, id: OpId) {
        let kind = self.take_in_flight(id);
        assert!(matches!(kind, Kind::Grow { .. }), "only a Grow may fail with a full disk");
        self.checkpoints.short_of_space = true;
        let file_len = self.file_len();
        if self.checkpoints.running.as_ref().is_some_and(|run| run.needs_bytes <= file_len) {
            return self.set_grown();
        }
        // No page has been written yet, so the checkpoint can be dropped. Its pages stay dirty.
        if self.checkpoints.running.take().is_some_and(|it| !it.is_spill()) {
            self.space.checkpoint_abandoned(&mut self.pages);
        }
    }

    fn take_in_flight(&mut self, id: OpId) -> Kind {
        let in_flight = &mut self.checkpoints.in_flight;
        let index =
            in_flight.iter().position(|op| op.id == id).expect("the operation is not in flight");
        let done = in_flight.swap_remove(index);
        self.checkpoints.in_flight_bytes -= done.bytes;
        done.kind
    }

    fn set_grown(&mut self) {
        if let Some(running) = &mut self.checkpoints.running {
            running.grown = true;
        }
    }

    fn set_phase(&mut self, phase: Phase) {
        if let Some(running) = &mut self.checkpoints.running {
            running.phase = phase;
        }
    }

    fn reserved_bytes(&self) -> u64 {
        self.pages.reserved_pages() as u64 * PAGE_SIZE as u64
    }

    /// Builds the checkpoint's next write, from dirty pages that are adjacent in the file. Returns `None` if no page is
    /// left to write.
    fn next_write(&mut self) -> Option<(OpId, Op)> {
        let running = self.checkpoints.running.as_mut()?;
        let seed = self.pages.seed();
        let mut frames = Vec::new();
        let mut data: Vec<u8> = Vec::new();
        let mut offset = 0;
        while data.len() < WRITE_BYTES_MAX {
            let Some(first) = self.pages.next_dirty(running.next_page) else { break };
            let Some(id) = self.pages.frame_of(first) else { break };
            let frame = self.pages.frame(id);
            let all = frame.pages;
            let is_reached = |t: TxnId| frame.allocated <= t && t < frame.freed;
            if !is_reached(running.txn)
                && !running.readers.iter().any(|reader| is_reached(reader.txn))
            {
                // The page was allocated after the checkpoint began, or freed before.
                running.next_page = first.0 + 1;
                continue;
            }
            // An earlier write may have taken the beginning of a long overflow run.
            let begun = all - frame.unwritten;
            let start = PageId(first.0 + begun).offset();
            if data.is_empty() {
                offset = start;
            } else if start != offset + data.len() as u64 {
                break;
            }
            let free_pages = (WRITE_BYTES_MAX - data.len()) / PAGE_SIZE;
            let count = frame.unwritten.min(free_pages as u32);
            let pages = &self.pages.dirty_run(id)[begun as usize..(begun + count) as usize];
            data.extend_from_slice(overflow::bytes(pages));
            if all == 1 {
                // Zero the unused part of the node, so that stale memory does not end up in the file.
                let gap = gap_of(self.pages.dirty(id));
                let at = data.len() - PAGE_SIZE;
                data[at + gap.start..at + gap.end].fill(0);
                // A node changes many times, so its checksum is computed only now. Only the copy is modified, because
                // other threads may be reading the frame.
                seal(seed, &mut data[at..]);
            }
            let frame = self.pages.frame_mut(id);
            frame.unwritten -= count;
            frame.in_flight += count;
            if frame.unwritten == 0 {
                running.next_page = first.0 + all;
            }
            frames.push((id, count));
        }
        if data.is_empty() {
            return None;
        }
        running.handed_out_bytes += data.len() as u64;
        self.checkpoints.issue(Kind::Pages(frames), Op::Write { offset, data })
    }

    /// The length in bytes to truncate the file to, or `None` if truncating would free too little. The length covers
    /// all pages of the durable checkpoint and of the current version.
    fn truncation_target(&self) -> Option<u64> {
        let needs = self.extent_bytes();
        let slack = self.checkpoints.slack(needs);
        // The factor of two keeps the file from shrinking and growing in turns.
        (self.file_len() > needs + 2 * slack).then_some(needs + slack)
    }
}

/// The unused byte range in the middle of a tree node's page, between the array of entry offsets (slots) and the entry
/// data (cells). Empty for other kinds of page.
fn gap_of(page: &Page) -> Range<usize> {
    match page.kind() {
        KIND_LEAF | KIND_INNER => {
            let node = Node(page);
            node.heap() - node.gap()..node.heap()
        }
        _ => 0..0,
    }
}

fn bytes_of(pages: u32) -> u64 {
    PageId(pages).offset()
}
