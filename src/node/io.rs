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
use crate::archive;
use crate::auth::password;
use crate::store::{self, FrameMemory, Store};

/// The current monotonic time, as supplied by the event loop or by a test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Now {
    pub ms: u64,
    /// The time in microseconds. It is used only for the commit delay, the short wait that lets more entries join a WAL
    /// write. `u64::MAX` disables that delay.
    pub us: u64,
}

impl Now {
    /// Creates a `Now` for the time `ms` that disables the commit delay: WAL writes begin at once, without waiting for
    /// more entries.
    pub fn without_commit_delay(ms: u64) -> Now {
        Now { ms, us: u64::MAX }
    }
}

/// A kind of I/O work that the event loop can poll from a member. The queues are separate so that the event loop can
/// order and limit each kind.
///
/// Polling `LogRead`, `PageLoad`, `Scrub` and `Memory` is optional: the member also works if they are never polled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Queue {
    /// Operations on log segments. At most one write is in flight.
    Log,
    /// Like `Log`, this queue has the operations on WAL segments. But it also yields a second write while one is in
    /// flight, so that the disk can start it without waiting for the event loop. Later entries cannot join that second
    /// write, so poll this queue only before a long event-loop iteration.
    LogAhead,
    LogRead,
    PageLoad,
    Store,
    Scrub,
    Memory,
    Snapshot,
    /// Password hashing and token signing. Only `rpc::Server` has such work; a bare `Node` has none.
    Password,
    /// Closures to run on a thread that may block. Only `rpc::Server` has such work.
    Job,
    /// Jobs of the continuous backup. There are none unless `Node::back_up` was called.
    Archive,
}

impl Queue {
    /// All queues except `Log` and `LogAhead`. The event loop polls these after it has started the WAL writes.
    pub(crate) const AFTER_LOG: [Queue; 9] = [
        Queue::LogRead,
        Queue::PageLoad,
        Queue::Store,
        Queue::Scrub,
        Queue::Memory,
        Queue::Snapshot,
        Queue::Password,
        Queue::Job,
        Queue::Archive,
    ];
}

/// An I/O operation that a member asks its event loop to perform. The event loop reports each one's result with exactly
/// one [`Done`].
#[non_exhaustive]
pub enum Work {
    /// Create, write or remove a WAL segment. Report a write as done only when it is durable.
    Log(wal::OpId, wal::Op),
    /// A log write that must start only after the write in flight is durable. Its result is `Done::Log`.
    LogAhead(wal::OpId, wal::Op),
    /// Read old entries from a log segment.
    LogRead(LogRead),
    /// Read parts of the store file into the OS page cache, because requests are waiting for those pages.
    PageLoad(PageLoad),
    /// Grow, write, sync or truncate the store file.
    Store(store::OpId, store::Op),
    /// Read this byte range of the store file into the OS page cache, so that the background verification of its page
    /// checksums does not wait for the disk.
    Scrub(Range<u64>),
    /// Preallocate memory for dirty store pages, by calling [`FrameMemory::prepare`] on another thread.
    Memory,
    /// Operate on the file of an incoming snapshot.
    Snapshot(SnapshotOp),
    /// Hash or verify a password, or sign a token, on another thread.
    Password(u64, password::Op),
    /// Run this closure on a thread that may block on the disk.
    Job(Box<dyn FnOnce() + Send>),
    /// Run this job with the object store, on the thread of its lane.
    Archive(Box<archive::Job>),
}

/// The result of an I/O operation ([`Work`]) that the event loop has performed. Variants are named after the operation:
/// for example, `Done::Store` and `Done::StoreNoSpace` are the results of `Work::Store`.
#[non_exhaustive]
pub enum Done {
    Log(wal::OpId),
    /// A log segment could not be created because the disk is full.
    LogNoSpace(wal::OpId),
    /// A log write waits for disk space. It stays in flight, and `Done::Log` follows later.
    LogWriteBlocked,
    /// The bytes that were read from a WAL segment, or `None` if the read failed.
    LogRead(Option<Bytes>),
    /// The requested store pages were read into the page cache. The value is the request's [`PageLoad::number`].
    PageLoad(u64),
    Store(store::OpId),
    /// The store file could not grow because the disk is full.
    StoreNoSpace(store::OpId),
    Scrub,
    /// The memory that was preallocated for dirty store pages, or `None` if the kernel provided none.
    Memory(Option<FrameMemory>),
    Snapshot(SnapshotDone),
    Password(u64, password::Done),
    Job,
    Archive(Box<archive::Outcome>),
}

/// The result of a [`SnapshotOp`].
#[non_exhaustive]
pub enum SnapshotDone {
    /// The file for an incoming snapshot was created, or was imported from etcd's format. The value is the store in
    /// that file.
    Created(Box<Store>),
    /// The snapshot from an etcd member could not be imported.
    Unusable,
    Store(store::OpId),
    /// The disk is too full for the incoming snapshot. The value is the store operation that failed, or `None` if the
    /// snapshot's file could not be created.
    NoSpace(Option<store::OpId>),
    /// The file of the received snapshot has durably replaced the store file.
    Installed,
    Discarded,
}

/// The interface through which an event loop performs I/O for a state machine: it polls for operations, and reports
/// their results. [`Node`] implements it, and so does `rpc::Server`, which wraps a node.
pub trait Io {
    /// Returns the next I/O operation from `queue`, or `None` if no operation may start now.
    fn poll_io(&mut self, queue: Queue, now: Now) -> Option<Work>;

    /// Reports the result of an operation that `poll_io` returned earlier.
    fn handle_io(&mut self, done: Done, now: Now);

    /// Polls one operation from `queue`, and executes it with `perform`. Returns false if the queue has none.
    ///
    /// `perform` returns the operation's result. It may return `None` instead to leave the operation in flight; the
    /// caller then passes the result to `handle_io` later.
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
            Queue::LogRead => self.log.read_back.reads.next().map(Work::LogRead),
            Queue::PageLoad => self.poll_page_load().map(Work::PageLoad),
            Queue::Store => self.poll_store().map(|(id, op)| Work::Store(id, op)),
            Queue::Scrub => self.poll_scrub().map(Work::Scrub),
            Queue::Memory => {
                let is_due =
                    !self.background.is_preparing_memory && self.applier.store.wants_memory();
                self.background.is_preparing_memory |= is_due;
                is_due.then_some(Work::Memory)
            }
            Queue::Snapshot => self.poll_snapshot().map(Work::Snapshot),
            Queue::Archive => self.poll_archive().map(|job| Work::Archive(Box::new(job))),
            Queue::Password | Queue::Job => None,
        }
    }

    fn handle_io(&mut self, done: Done, now: Now) {
        match done {
            Done::Log(id) => self.handle_log_done(id, now.us),
            Done::LogNoSpace(id) => self.handle_log_no_space(id),
            Done::LogWriteBlocked => self.handle_log_write_blocked(),
            Done::LogRead(data) => self.log.read_back.reads.done(data),
            Done::PageLoad(number) => self.handle_page_load(number),
            Done::Store(id) => self.handle_store_done(id, now.ms),
            Done::StoreNoSpace(id) => self.handle_store_no_space(id, now.ms),
            Done::Scrub => self.handle_scrub(now.ms),
            Done::Memory(memory) => {
                self.background.is_preparing_memory = false;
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
            Done::Archive(outcome) => self.handle_archive(*outcome),
            Done::Password(..) | Done::Job => {}
        }
    }
}
