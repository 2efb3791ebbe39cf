//! Performs the server's [`Work`] on disks and blocking threads, and returns each result to it.
//!
//! Most work is one task that runs `perform`. Three kinds take another path: log operations may go to the log thread,
//! store writes are batched, and the backup has threads of its own.

use std::io::ErrorKind;
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};

use super::Reactor;
use crate::node::io::{Done, Io, Now, Queue, SnapshotDone, Work};
use crate::node::{LogRead, PageLoad, SnapshotOp};
use crate::rpc::Timing;
use crate::shell::disk::log_thread::News;
use crate::shell::disk::segments::Created;
use crate::shell::disk::store_disk::{Grown, StoreDisk};
use crate::shell::disk::{files, sigbus, warm};
use crate::shell::fatal;
use crate::shell::limits::{READ_JOBS_IN_FLIGHT_MAX, STORE_OPS_IN_FLIGHT_MAX};
use crate::shell::runtime::{self, blocking};
use crate::store::{self, FrameMemory};

impl Reactor {
    pub(super) fn now(&self) -> Now {
        let us = self.clock.now_us();
        Now { ms: us / 1_000, us }
    }

    /// Starts the pending disk operations of the WAL. Returns true if the event loop itself has started a write. Writes
    /// that were handed to the WAL writer thread do not affect the result.
    pub(super) fn start_log_io(self: &Rc<Self>) -> bool {
        let is_busy = self.server.borrow().has_long_work();
        let mut writes = false;
        loop {
            // Only the log thread can start the next write while the event loop is busy.
            let is_ahead = is_busy && self.log_disk.is_thread_writing();
            let queue = if is_ahead { Queue::LogAhead } else { Queue::Log };
            // A separate statement, so that the server is no longer borrowed when the task below starts to run.
            let work = self.server.borrow_mut().poll_io(queue, self.now());
            let Some(Work::Log(id, op) | Work::LogAhead(id, op)) = work else { return writes };
            let Some(op) = self.log_disk.offer(id, op, is_busy) else { continue };
            writes |= matches!(op, wal::Op::Write { .. });
            let reactor = self.clone();
            runtime::spawn(async move { reactor.finish(reactor.perform_log(id, op).await) })
                .detach();
        }
    }

    /// Takes pending I/O work from each of the server's `queues` and starts it, up to each queue's concurrency limit.
    pub(super) fn start_io(self: &Rc<Self>, queues: &[Queue], now: Now) {
        let mut writes = Vec::new();
        for &queue in queues {
            while self.has_capacity(queue) {
                let Some(work) = self.server.borrow_mut().poll_io(queue, now) else { break };
                // Count the work here and not in its task: store writes get their task only after this loop.
                self.count_started(queue);
                if let Work::Store(id, store::Op::Write { offset, data }) = work {
                    writes.push((id, (offset, data)));
                    continue;
                }
                if let Work::Archive(job) = work {
                    self.archive.get().expect("a member with a backup has its threads").run(job);
                    continue;
                }
                let reactor = self.clone();
                runtime::spawn(async move { reactor.finish(reactor.perform(work).await) }).detach();
            }
        }
        if !writes.is_empty() {
            // Hand all writes to a blocking thread as one batch.
            let reactor = self.clone();
            runtime::spawn(async move { reactor.write_store(writes).await }).detach();
        }
    }

    /// Whether another operation from the server's work queue `queue` may start. Only store I/O, snapshot I/O and
    /// background reads are limited here; the server itself limits the other queues.
    fn has_capacity(&self, queue: Queue) -> bool {
        match queue {
            Queue::Store => self.store_disk.borrow().in_flight() < STORE_OPS_IN_FLIGHT_MAX,
            // One at a time: no client waits for an incoming snapshot, and other members may share the machine.
            Queue::Snapshot => !self.snapshot_disk.is_busy(),
            Queue::Job => self.read_jobs.get() < READ_JOBS_IN_FLIGHT_MAX,
            _ => true,
        }
    }

    fn count_started(&self, queue: Queue) {
        match queue {
            Queue::Store => self.store_disk.borrow().started(),
            Queue::Snapshot => self.snapshot_disk.set_busy(true),
            Queue::Job => self.read_jobs.update(|count| count + 1),
            _ => {}
        }
    }

    async fn perform(&self, work: Work) -> Done {
        match work {
            Work::Log(id, op) | Work::LogAhead(id, op) => self.perform_log(id, op).await,
            Work::LogRead(LogRead { segment, offset, bytes }) => {
                let data = self.log_disk.read(segment, offset, bytes).await;
                // A segment that was removed meanwhile is not an error.
                if let Err(error) = &data
                    && error.kind() != ErrorKind::NotFound
                {
                    tracing::warn!(%segment, offset, %error, "cannot read log entries from disk");
                }
                Done::LogRead(data.ok())
            }
            Work::PageLoad(PageLoad { number, parts }) => {
                let map = self.server.borrow().node().applier.store.warmer();
                // A page that fails to load is read again when it is needed, and the error is handled then.
                let _ = blocking(move || Ok(warm::for_requests(map, &parts))).await;
                Done::PageLoad(number)
            }
            Work::Store(id, op) => self.perform_store(id, op).await,
            Work::Scrub(range) => {
                // Clone the handle: installing a snapshot replaces `store_disk`, so no borrow may last across the
                // await.
                let disk = self.store_disk.borrow().clone();
                disk.read_ahead(range).await;
                Done::Scrub
            }
            // The kernel is slow to provide large allocations. If this fails, the store allocates when it needs to.
            Work::Memory => {
                Done::Memory(blocking(|| Ok(FrameMemory::prepare())).await.ok().flatten())
            }
            Work::Snapshot(op) => {
                let is_sync = matches!(op, SnapshotOp::Store(_, store::Op::Sync));
                if matches!(op, SnapshotOp::Install)
                    && self.server.borrow().node().keeps_replaced_store()
                {
                    let ends = self.server.borrow().node().log_after_checkpoint();
                    self.snapshot_disk.keep_old_store(&self.log_disk, ends).await;
                }
                let started = Instant::now();
                let done = self.snapshot_disk.run(op, &self.log_disk).await;
                self.snapshot_disk.set_busy(false);
                if is_sync {
                    self.observe(Timing::StateSync, started.elapsed());
                }
                Done::Snapshot(done)
            }
            Work::Password(number, op) => {
                // The random bytes are read on the blocking thread too, because they come from a file.
                match blocking(move || Ok(op.run(&files::random()?))).await {
                    Ok(done) => Done::Password(number, done),
                    Err(error) => {
                        fatal::disk("read random bytes", Path::new("/dev/urandom"), None, &error)
                    }
                }
            }
            Work::Job(job) => {
                let ran = blocking(|| {
                    job();
                    Ok(())
                });
                ran.await.expect("a job does not panic");
                self.read_jobs.update(|count| count - 1);
                Done::Job
            }
            Work::Archive(_) => unreachable!("`start_io` passes it to its thread"),
        }
    }

    /// Passes the result of a finished I/O operation to the server, and schedules an event-loop iteration.
    fn finish(&self, done: Done) {
        let is_install = matches!(done, Done::Snapshot(SnapshotDone::Installed));
        self.server.borrow_mut().handle_io(done, self.now());
        // The server has its new store only after `handle_io`, and must issue no more I/O to the old file.
        if is_install {
            self.switch_store(self.snapshot_disk.take_installed());
        }
        self.wake();
    }

    async fn perform_log(&self, id: wal::OpId, op: wal::Op) -> Done {
        let disk = &self.log_disk;
        match op {
            wal::Op::Create { segment, bytes } => {
                if let Created::NoSpace = disk.create(segment, bytes).await {
                    return Done::LogNoSpace(id);
                }
            }
            // The buffer is dropped before the log gets the result, so that the log can reuse it.
            wal::Op::Write { segment, offset, data } => {
                let started = Instant::now();
                disk.write(segment, offset, &data).await;
                self.observe_log_write(data.len(), started.elapsed());
            }
            wal::Op::Remove { segment } => disk.remove(segment).await,
        }
        Done::Log(id)
    }

    /// Tells the server which writes the WAL writer thread has made durable, and whether a write has hit a full disk.
    pub(super) fn poll_log_thread(self: &Rc<Self>) {
        while let Some(news) = self.log_disk.news() {
            let done = match news {
                News::Durable { id, bytes, took } => {
                    self.observe_log_write(bytes, took);
                    Done::Log(id)
                }
                News::NoSpace => {
                    // Delete even the last spare segment: no entry becomes durable until this write has space.
                    let reactor = self.clone();
                    runtime::spawn(async move { _ = reactor.log_disk.drop_spares(0).await })
                        .detach();
                    Done::LogWriteBlocked
                }
            };
            self.server.borrow_mut().handle_io(done, self.now());
        }
    }

    pub(super) fn poll_archive_threads(&self) {
        for outcome in self.archive.get().into_iter().flat_map(|threads| threads.outcomes()) {
            self.server.borrow_mut().handle_io(Done::Archive(Box::new(outcome)), self.now());
        }
    }

    async fn perform_store(&self, id: store::OpId, op: store::Op) -> Done {
        let disk = self.store_disk.borrow().clone();
        let started = Instant::now();
        let is_sync = matches!(op, store::Op::Sync);
        let grown = disk.run(op, &self.log_disk).await;
        if is_sync {
            self.observe(Timing::BackendCommit, started.elapsed());
        }
        disk.finished();
        match grown {
            Grown::Done => Done::Store(id),
            Grown::NoSpace => Done::StoreNoSpace(id),
        }
    }

    async fn write_store(&self, writes: Vec<(store::OpId, (u64, Vec<u8>))>) {
        let (ids, chunks): (Vec<_>, Vec<_>) = writes.into_iter().unzip();
        let disk = self.store_disk.borrow().clone();
        let started = Instant::now();
        disk.write(chunks, &self.log_disk).await;
        self.observe(Timing::CommitWrite, started.elapsed());
        let now = self.now();
        for id in ids {
            disk.finished();
            self.server.borrow_mut().handle_io(Done::Store(id), now);
        }
        self.wake();
    }

    /// Directs all store I/O to the file of the snapshot that the server has just installed.
    fn switch_store(&self, disk: Rc<StoreDisk>) {
        let server = self.server.borrow();
        let store = &server.node().applier.store;
        sigbus::install(store.warmer());
        disk.read_through(store.warmer());
        warm::begin(store.warmer(), store.file_len());
        self.store_disk.replace(disk);
        tracing::info!("installed snapshot");
    }

    fn observe_log_write(&self, bytes: usize, took: Duration) {
        // A log write includes its sync, so etcd's two histograms get the same duration.
        self.observe(Timing::WalFsync, took);
        self.observe(Timing::WalWrite, took);
        self.server.borrow_mut().metrics().wal_written(bytes);
    }

    fn observe(&self, timing: Timing, took: Duration) {
        self.server.borrow_mut().metrics().observe(timing, took.as_secs_f64());
    }
}
