//! The one convention for I/O between a member and its driver: [`Io::poll_io`] hands out [`Work`], and
//! [`Io::handle_io`] takes the result as a [`Done`].
//!
//! The driver is the shell in production, and a simulated disk in tests. It polls each [`Queue`] after an event-loop
//! iteration, and runs another iteration after each result. A failed write or sync has no result: the driver ends the
//! process.
//!
//! A new kind of background work needs one variant in each of the three enums, and one arm in `perform` of
//! `src/shell/reactor/io.rs` and of `src/node/memory_disks.rs`.

use std::ops::Range;

use bytes::Bytes;

use super::{LogRead, Node, PageLoad, SnapshotOp};
use crate::auth::password;
use crate::store::{self, FrameMemory, Store};

/// The driver's monotonic time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Now {
    pub ms: u64,
    /// Only the commit delay of the log uses microseconds. `u64::MAX` disables the delay.
    pub us: u64,
}

impl Now {
    /// The time `ms`, for a driver that never delays a log write.
    pub fn without_commit_delay(ms: u64) -> Now {
        Now { ms, us: u64::MAX }
    }
}

/// A source of work. The queues are separate so that a driver can order and limit each kind of work.
///
/// A driver may ignore `LogRead`, `PageLoad`, `Scrub` and `Memory`. The member then works without them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Queue {
    /// Operations on log segments. At most one write is in flight.
    Log,
    /// Like `Log`, but also hands out one write to queue behind the write in flight. Later entries cannot join that
    /// write, so poll this queue only before a long event-loop iteration.
    LogAhead,
    LogRead,
    PageLoad,
    Store,
    Scrub,
    Memory,
    Snapshot,
    /// Only `rpc::Server` has password operations and jobs.
    Password,
    Job,
}

impl Queue {
    /// All queues but those of the log's writes, which drivers poll earlier.
    pub(crate) const AFTER_LOG: [Queue; 8] = [
        Queue::LogRead,
        Queue::PageLoad,
        Queue::Store,
        Queue::Scrub,
        Queue::Memory,
        Queue::Snapshot,
        Queue::Password,
        Queue::Job,
    ];
}

/// An operation that the driver must perform. Each one gets exactly one [`Done`].
#[non_exhaustive]
pub enum Work {
    /// Create, write or remove a log segment. A write must be durable when it is done.
    Log(wal::OpId, wal::Op),
    /// A log write that must start only after the write in flight is durable. Its result is `Done::Log`.
    LogAhead(wal::OpId, wal::Op),
    /// Read old entries from a log segment.
    LogRead(LogRead),
    /// Read the store pages that requests wait for into the page cache.
    PageLoad(PageLoad),
    /// Grow, write, sync or truncate the store file.
    Store(store::OpId, store::Op),
    /// Read this byte range of the store file into the page cache, so that the scrubber can verify it.
    Scrub(Range<u64>),
    /// Call [`FrameMemory::prepare`] on another thread.
    Memory,
    /// Operate on the file of an incoming snapshot.
    Snapshot(SnapshotOp),
    /// Hash or verify a password, or sign a token, on another thread.
    Password(u64, password::Op),
    /// Run this closure on a thread that may block on the disk.
    Job(Box<dyn FnOnce() + Send>),
}

/// The result of the [`Work`] with the same name.
#[non_exhaustive]
pub enum Done {
    Log(wal::OpId),
    /// A log segment could not be created because the disk is full.
    LogNoSpace(wal::OpId),
    /// A log write waits for disk space. It stays in flight, and `Done::Log` follows later.
    LogWriteBlocked,
    /// The bytes that were read, or `None` if the read failed.
    LogRead(Option<Bytes>),
    /// Holds [`PageLoad::number`].
    PageLoad(u64),
    Store(store::OpId),
    /// The store file could not grow because the disk is full.
    StoreNoSpace(store::OpId),
    Scrub,
    /// The preallocated memory, or `None` if the kernel provided none.
    Memory(Option<FrameMemory>),
    Snapshot(SnapshotDone),
    Password(u64, password::Done),
    Job,
}

/// The result of a [`SnapshotOp`].
#[non_exhaustive]
pub enum SnapshotDone {
    /// The file was created or imported, and holds this store.
    Created(Box<Store>),
    /// The snapshot from an etcd member could not be imported.
    Unusable,
    Store(store::OpId),
    /// The disk is too full to create the file (`None`), or for this operation on it.
    NoSpace(Option<store::OpId>),
    /// The file has durably replaced the store file.
    Installed,
    Discarded,
}

/// A state machine that needs I/O: [`Node`], and `rpc::Server` around it.
pub trait Io {
    /// Returns the next work of `queue`, if any may start now.
    fn poll_io(&mut self, queue: Queue, now: Now) -> Option<Work>;

    /// Takes the result of earlier work.
    fn handle_io(&mut self, done: Done, now: Now);

    /// Passes the next work of `queue` to `perform`. Returns false if there is none.
    ///
    /// `perform` returns the result, or `None` to leave the work in flight and call `handle_io` later.
    fn drive_one(
        &mut self,
        queue: Queue,
        now: Now,
        perform: impl FnOnce(Work) -> Option<Done>,
    ) -> bool {
        let Some(work) = self.poll_io(queue, now) else { return false };
        if let Some(done) = perform(work) {
            self.handle_io(done, now);
        }
        true
    }

    /// Repeats [`Io::drive_one`] for each of `queues` until that queue is empty. All tests and offline commands use
    /// this loop.
    fn drive(&mut self, queues: &[Queue], now: Now, mut perform: impl FnMut(Work) -> Option<Done>) {
        for &queue in queues {
            while self.drive_one(queue, now, &mut perform) {}
        }
    }
}

impl Io for Node {
    #[inline]
    fn poll_io(&mut self, queue: Queue, now: Now) -> Option<Work> {
        match queue {
            Queue::Log => self.poll_log(now.us).map(|(id, op)| Work::Log(id, op)),
            // A write can queue behind another only if one is in flight, so start that one first.
            Queue::LogAhead => match self.poll_log(now.us) {
                Some((id, op)) => Some(Work::Log(id, op)),
                None => self.poll_log_ahead().map(|(id, op)| Work::LogAhead(id, op)),
            },
            Queue::LogRead => self.read_back.reads.next().map(Work::LogRead),
            Queue::PageLoad => self.poll_page_load().map(Work::PageLoad),
            Queue::Store => self.poll_store().map(|(id, op)| Work::Store(id, op)),
            Queue::Scrub => self.poll_scrub().map(Work::Scrub),
            Queue::Memory => {
                let is_due = !self.is_preparing_memory && self.applier.store.wants_memory();
                self.is_preparing_memory |= is_due;
                is_due.then_some(Work::Memory)
            }
            Queue::Snapshot => self.poll_snapshot().map(Work::Snapshot),
            Queue::Password | Queue::Job => None,
        }
    }

    fn handle_io(&mut self, done: Done, now: Now) {
        match done {
            Done::Log(id) => self.handle_log_done(id, now.us),
            Done::LogNoSpace(id) => self.handle_log_no_space(id),
            Done::LogWriteBlocked => self.handle_log_write_blocked(),
            Done::LogRead(data) => self.read_back.reads.done(data),
            Done::PageLoad(number) => self.handle_page_load(number),
            Done::Store(id) => self.handle_store_done(id, now.ms),
            Done::StoreNoSpace(id) => self.handle_store_no_space(id, now.ms),
            Done::Scrub => self.handle_scrub(now.ms),
            Done::Memory(memory) => {
                self.is_preparing_memory = false;
                if let Some(memory) = memory {
                    self.applier.store.give_memory(memory);
                }
            }
            Done::Snapshot(done) => match done {
                SnapshotDone::Created(store) => self.handle_snapshot_created(*store),
                SnapshotDone::Unusable => self.handle_snapshot_unusable(),
                SnapshotDone::Store(id) => self.handle_snapshot_store_done(id),
                SnapshotDone::NoSpace(id) => self.handle_snapshot_no_space(id),
                SnapshotDone::Installed => self.handle_snapshot_installed(now.ms),
                SnapshotDone::Discarded => self.handle_snapshot_discarded(),
            },
            Done::Password(..) | Done::Job => {}
        }
    }
}
