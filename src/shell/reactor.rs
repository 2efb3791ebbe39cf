//! The main event loop: the only place where network input, time and disk I/O meet the server.
//!
//! ```text
//! readers ──receive──▶            ┌─ server.begin_turn(now), the log's write, other members
//!                                 │  server.turn(now)
//! disks ───op_done───▶  one wake ─┤  start log and store operations
//! timer ─────────────▶            └─ flush dirty connections, resume paused ones
//! ```
//!
//! Each iteration (`turn`) is a batch. The runtime wakes tasks in the order of their completions, and the loop's task
//! is queued behind the tasks that woke it. So an iteration handles every request that arrived before it began, and
//! requests that arrive during a log write form the next write. If the log is idle, the write for a single request
//! starts in the same iteration.
//!
//! Invariants: `server` is borrowed for one call at a time and never across an await. This file does not interpret
//! requests or data.

pub mod accept;
pub mod peers;

use crate::node::{LogRead, PageLoad, SnapshotOp, StopReason};
use crate::rpc::{ListenerKind, Server, Timing};
use crate::shell::disk::log_disk::LogDisk;
use crate::shell::disk::log_thread::News;
use crate::shell::disk::segments::Created;
use crate::shell::disk::snapshot_disk::{Done, SnapshotDisk};
use crate::shell::disk::store_disk::{Grown, StoreDisk};
use crate::shell::disk::{files, sigbus, warm};
use crate::shell::fatal;
use crate::shell::limits::{
    CONNECTIONS_MAX, ERRANDS_IN_FLIGHT_MAX, FDS_RESERVED, FENCE_CONNECTIONS_MIN, FENCE_ENTRIES_MIN,
    FRONT_FDS, STORE_OPS_IN_FLIGHT_MAX,
};
use crate::shell::network::clients::{Clients, Door};
use crate::shell::network::fronts::Fronts;
use crate::shell::network::socket::{Counted, Socket};
use crate::shell::network::tls::Tls;
use crate::shell::runtime::alarm::Alarm;
use crate::shell::runtime::clock::{Clock, unix_ms};
use crate::shell::runtime::mailbox::Bell;
use crate::shell::runtime::net::Stream;
use crate::shell::runtime::{self, Timer, blocking, uring};
use crate::store::{self, FrameMemory};
use peers::Peers;
use std::cell::{Cell, RefCell};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, Instant};

/// The state shared by all tasks of the main thread.
pub struct Core {
    server: Rc<RefCell<Server>>,
    clock: Clock,
    log_disk: LogDisk,
    store_disk: RefCell<Rc<StoreDisk>>,
    snapshot_disk: SnapshotDisk,
    peers: Peers,
    pub clients: Rc<Clients>,
    fronts: Fronts,
    /// Lets other threads wake the event loop.
    bell: Bell,
    connections_max: usize,
    errands: Cell<usize>,
    stopping: Cell<bool>,
    /// A blocking thread is allocating memory for the store.
    preparing: Cell<bool>,
}

impl Core {
    pub fn new(
        mut server: Server,
        threads: usize,
        clock: Clock,
        (log_disk, store_disk, snapshot_disk): (LogDisk, StoreDisk, SnapshotDisk),
        peers: Peers,
        tls: Tls,
    ) -> std::io::Result<Rc<Core>> {
        let fds = uring::soft_limit(libc::RLIMIT_NOFILE)
            .saturating_sub(FDS_RESERVED + (threads as u64 - 1) * FRONT_FDS);
        store_disk.read_through(server.node().applier.store.warmer());
        let bell = log_disk.bell.clone();
        let fronts = Fronts::start(threads - 1, &mut server, &tls, clock, &bell)?;
        let server = Rc::new(RefCell::new(server));
        Ok(Rc::new(Core {
            clients: Clients::new(server.clone(), tls, clock),
            server,
            clock,
            log_disk,
            store_disk: RefCell::new(Rc::new(store_disk)),
            snapshot_disk,
            peers,
            fronts,
            bell,
            connections_max: usize::try_from(fds).unwrap_or(usize::MAX).clamp(1, CONNECTIONS_MAX),
            errands: Cell::new(0),
            stopping: Cell::new(false),
            preparing: Cell::new(false),
        }))
    }

    pub fn clock(&self) -> Clock {
        self.clock
    }

    pub fn server(&self) -> &RefCell<Server> {
        &self.server
    }

    pub fn peers(&self) -> &Peers {
        &self.peers
    }

    /// Path of the file that holds a snapshot from an etcd member until it is imported.
    pub fn database_path(&self) -> PathBuf {
        self.snapshot_disk.database()
    }

    pub fn tls(&self) -> &Tls {
        &self.clients.tls
    }

    /// Schedules another event-loop iteration.
    pub fn wake(&self) {
        self.clients.wake.notify();
    }

    pub fn connections_max(&self) -> usize {
        self.connections_max
    }

    /// Whether another connection may be accepted without using up the file descriptors reserved for the log.
    pub fn has_room(&self) -> bool {
        Socket::open() < self.connections_max
    }

    pub fn is_ready(&self) -> bool {
        self.server.borrow().is_ready()
    }

    /// Whether the cluster knows this member's name and client URLs.
    pub(crate) fn is_published(&self) -> bool {
        self.server.borrow().node().is_published()
    }

    /// Whether this member is receiving a snapshot.
    pub fn is_sent_state(&self) -> bool {
        self.server.borrow().node().arriving().is_some()
    }

    /// Whether this member has rejected a peer because their histories have diverged.
    pub(crate) fn has_met_other_history(&self) -> bool {
        self.server.borrow().node().other_histories().next().is_some()
    }

    /// Turns early mode on or off. In that mode, clients can connect before the member is ready to serve them.
    pub fn serve_early(&self, is_early: bool) {
        self.server.borrow_mut().serve_early(is_early);
    }

    pub fn is_early(&self) -> bool {
        self.server.borrow().is_early()
    }

    /// Why the member must exit, if it must.
    pub fn stop_reason(&self) -> Option<StopReason> {
        self.server.borrow().stop_reason()
    }

    pub fn is_stopping(&self) -> bool {
        self.stopping.get()
    }

    /// Starts a graceful shutdown. It is complete when `is_drained` returns true.
    pub fn stop(&self) {
        if !self.stopping.replace(true) {
            self.server.borrow_mut().stop(self.clock.now_ms());
            self.wake();
        }
    }

    /// Whether shutdown is complete: no pending request, log write or unsent response is left.
    pub fn is_drained(&self) -> bool {
        self.server.borrow().is_drained()
            && self.server.borrow().is_stopped()
            && !self.log_disk.write_in_flight()
            && self.clients.is_flushed()
    }

    /// Runs the event loop until `ended`, which is called after each iteration, returns [`Ended::Yes`]. The thread
    /// sleeps between iterations until it is woken or a deadline passes.
    pub async fn run(self: &Rc<Self>, mut ended: impl FnMut(&Rc<Self>) -> Ended) {
        let mut alarm = Alarm::default();
        // This call tells the node that page loads are available, before it replays its log.
        self.start_page_load();
        loop {
            self.turn().await;
            let at = match ended(self) {
                Ended::Yes if !self.is_stopping() => {
                    return self.fronts.finish(&mut self.server.borrow_mut());
                }
                Ended::Yes => return,
                Ended::AskAgainAt(at_ms) => Some(at_ms),
                Ended::No => None,
            };
            let deadline = self.server.borrow().next_deadline(self.clock.now_ms());
            let deadline = deadline.min(self.peers.next_deadline_ms());
            let deadline = at.map_or(deadline, |at_ms| at_ms.min(deadline));
            alarm
                .wait(&self.clock, deadline, &self.clients.wake, &self.bell, &self.log_disk.fence)
                .await;
        }
    }

    async fn turn(self: &Rc<Self>) {
        let started = Instant::now();
        let now_ms = self.clock.now_ms();
        self.server.borrow_mut().set_wall_clock(unix_ms(), now_ms);
        self.hear_log_thread();
        self.fronts.receive(&mut self.server.borrow_mut(), now_ms);
        let committed = self.server.borrow_mut().begin_turn(now_ms);
        let mut writes_log = false;
        if committed > 0 || self.server.borrow().has_long_work() {
            // Start the log write and send to peers first, so that they overlap with applying.
            writes_log = self.start_log_operations();
            self.peers.send(self);
            if writes_log && committed >= FENCE_ENTRIES_MIN {
                self.log_disk.fence().await;
                writes_log = false;
            }
        }
        let turned = self.server.borrow_mut().turn(self.clock.now_ms());
        if let Err(corruption) = turned {
            fatal::corruption(&corruption);
        }
        writes_log |= self.start_log_operations();
        self.start_log_read();
        self.start_page_load();
        self.peers.turn(self);
        self.start_store_operations();
        self.prepare_store_memory();
        self.start_snapshot_operations();
        self.start_password_operations();
        self.start_errands();
        let dirty = self.clients.collect_dirty();
        self.fronts.send(&mut self.server.borrow_mut());
        let mut busy = started.elapsed();
        if writes_log && dirty >= FENCE_CONNECTIONS_MIN {
            self.log_disk.fence().await;
        }
        let started = Instant::now();
        self.clients.flush_all();
        self.clients.resume_paused();
        self.answers_sent();
        busy += started.elapsed();
        self.server.borrow_mut().metrics().turned(busy.as_secs_f64());
    }

    /// Assigns an accepted client socket to the main thread or to an I/O worker.
    pub fn accept(&self, stream: Stream, door: Door) -> std::io::Result<()> {
        // Health probes and metrics must not queue behind an I/O worker's load.
        if self.fronts.is_empty() || door.kind == ListenerKind::Metrics {
            self.clients.accept(stream, door, Counted::new());
        } else {
            self.fronts.accept(stream.into_fd()?, door);
        }
        Ok(())
    }

    // Disk I/O.

    /// Starts the log's pending I/O. Returns whether the event loop itself, rather than the log thread, started a
    /// write.
    fn start_log_operations(self: &Rc<Self>) -> bool {
        let is_busy = self.server.borrow().has_long_work();
        let mut writes = false;
        loop {
            let mut next = self.server.borrow_mut().next_log_op(self.clock.now_us());
            if next.is_none() && is_busy && self.log_disk.is_thread_writing() {
                next = self.server.borrow_mut().next_log_write_ahead();
            }
            let Some((id, op)) = next else { return writes };
            let Some(op) = self.log_disk.offer(id, op, is_busy) else { continue };
            writes |= matches!(op, wal::Op::Write { .. });
            let core = self.clone();
            runtime::spawn(async move { core.log_operation(id, op).await }).detach();
        }
    }

    async fn log_operation(&self, id: wal::OpId, op: wal::Op) {
        let disk = &self.log_disk;
        match op {
            wal::Op::Create { segment, bytes } => match disk.create(segment, bytes).await {
                Created::Done => self.log_op_done(id),
                Created::NoSpace => self.server.borrow_mut().log_no_space(id),
            },
            wal::Op::Write { segment, offset, data } => {
                let started = Instant::now();
                disk.write(segment, offset, &data).await;
                let bytes = data.len();
                // Release the buffer first, so that the log can reuse it.
                drop(data);
                self.log_written(id, bytes, started.elapsed());
            }
            wal::Op::Remove { segment } => {
                disk.remove(segment).await;
                self.log_op_done(id);
            }
        }
        self.wake();
    }

    fn hear_log_thread(self: &Rc<Self>) {
        while let Some(news) = self.log_disk.news() {
            match news {
                News::Durable { id, bytes, took } => self.log_written(id, bytes, took),
                News::NoSpace => {
                    self.server.borrow_mut().log_write_no_space();
                    let core = self.clone();
                    runtime::spawn(async move { _ = core.log_disk.drop_spares(0).await }).detach();
                }
            }
        }
    }

    fn log_written(&self, id: wal::OpId, bytes: usize, took: Duration) {
        self.log_op_done(id);
        let mut server = self.server.borrow_mut();
        let metrics = server.metrics();
        metrics.observe(Timing::WalFsync, took.as_secs_f64());
        metrics.observe(Timing::WalWrite, took.as_secs_f64());
        metrics.wal_written(bytes);
    }

    /// Starts reading log entries from disk that a lagging member needs and that are no longer in memory.
    fn start_log_read(self: &Rc<Self>) {
        let next = self.server.borrow().node().log_reads().next();
        let Some(LogRead { segment, offset, bytes }) = next else { return };
        let core = self.clone();
        let read = async move {
            let data = core.log_disk.read(segment, offset, bytes).await;
            // A segment that was removed meanwhile is not an error.
            if let Err(error) = &data
                && error.kind() != std::io::ErrorKind::NotFound
            {
                tracing::warn!(%segment, offset, %error, "cannot read log entries from disk");
            }
            core.server.borrow().node().log_reads().done(data.ok());
            core.wake();
        };
        runtime::spawn(read).detach();
    }

    fn start_page_load(self: &Rc<Self>) {
        let next = self.server.borrow_mut().next_page_load();
        let Some(PageLoad { number, parts }) = next else { return };
        let (core, map) = (self.clone(), self.server.borrow().node().applier.store.warmer());
        let load = async move {
            // A page that fails to load is read again when it is needed, and the error is handled then.
            let _ = blocking(move || Ok(warm::for_requests(map, &parts))).await;
            core.server.borrow_mut().pages_loaded(number);
            core.wake();
        };
        runtime::spawn(load).detach();
    }

    fn start_errands(self: &Rc<Self>) {
        while self.errands.get() < ERRANDS_IN_FLIGHT_MAX {
            let Some(errand) = self.server.borrow_mut().next_errand() else { return };
            self.errands.update(|count| count + 1);
            let core = self.clone();
            let run = async move {
                let ran = blocking(|| {
                    errand.run();
                    Ok(())
                });
                ran.await.expect("an errand does not panic");
                core.errands.update(|count| count - 1);
                core.wake();
            };
            runtime::spawn(run).detach();
        }
    }

    fn log_op_done(&self, id: wal::OpId) {
        self.server.borrow_mut().log_op_done(id, self.clock.now_us());
    }

    /// Tells the server that its responses were sent. If it then delays the next log write (commit delay), schedules a
    /// wake-up for the end of the delay.
    fn answers_sent(self: &Rc<Self>) {
        let wait_us = self.server.borrow_mut().answers_sent(self.clock.now_us());
        let Some(wait_us) = wait_us else { return };
        if wait_us == 0 {
            return self.wake();
        }
        let core = self.clone();
        let wait = async move {
            Timer::new(Duration::from_micros(wait_us)).await;
            core.wake();
        };
        runtime::spawn(wait).detach();
    }

    fn start_store_operations(self: &Rc<Self>) {
        let mut writes = Vec::new();
        while self.store_disk.borrow().in_flight() < STORE_OPS_IN_FLIGHT_MAX {
            let next = self.server.borrow_mut().next_store_op();
            let Some((id, op)) = next else { break };
            self.store_disk.borrow().started();
            if let store::Op::Write { offset, data } = op {
                writes.push((id, (offset, data)));
                continue;
            }
            let core = self.clone();
            runtime::spawn(async move { core.store_operation(id, op).await }).detach();
        }
        if !writes.is_empty() {
            // Hand all writes to a blocking thread as one batch.
            let core = self.clone();
            runtime::spawn(async move { core.write_store(writes).await }).detach();
        }
        let window = self.server.borrow_mut().take_scrub_window();
        if let Some(range) = window {
            let core = self.clone();
            let look = async move {
                let disk = core.store_disk.borrow().clone();
                disk.read_ahead(range).await;
                core.server.borrow_mut().scrub(core.clock.now_ms());
                core.wake();
            };
            runtime::spawn(look).detach();
        }
    }

    /// Allocates memory for the store on a blocking thread, because the kernel is slow to provide large allocations.
    fn prepare_store_memory(self: &Rc<Self>) {
        let wanted = self.server.borrow().node().applier.store.wants_memory();
        if !wanted || self.preparing.replace(true) {
            return;
        }
        let core = self.clone();
        let prepare = async move {
            // If this fails, the store allocates the memory when it needs it.
            let memory = blocking(|| Ok(FrameMemory::prepare())).await;
            if let Ok(Some(memory)) = memory {
                core.server.borrow_mut().give_store_memory(memory);
            }
            core.preparing.set(false);
        };
        runtime::spawn(prepare).detach();
    }

    async fn write_store(&self, writes: Vec<(store::OpId, (u64, Vec<u8>))>) {
        let (ids, pieces): (Vec<_>, Vec<_>) = writes.into_iter().unzip();
        let disk = self.store_disk.borrow().clone();
        let started = Instant::now();
        disk.write(pieces, &self.log_disk).await;
        let took_s = started.elapsed().as_secs_f64();
        self.server.borrow_mut().metrics().observe(Timing::CommitWrite, took_s);
        let now_ms = self.clock.now_ms();
        for id in ids {
            disk.finished();
            self.server.borrow_mut().store_op_done(id, now_ms);
        }
        self.wake();
    }

    async fn store_operation(&self, id: store::OpId, op: store::Op) {
        let disk = self.store_disk.borrow().clone();
        let started = Instant::now();
        let is_sync = matches!(op, store::Op::Sync);
        let grown = disk.run(op, &self.log_disk).await;
        if is_sync {
            let took_s = started.elapsed().as_secs_f64();
            self.server.borrow_mut().metrics().observe(Timing::BackendCommit, took_s);
        }
        disk.finished();
        let now_ms = self.clock.now_ms();
        match grown {
            Grown::Done => self.server.borrow_mut().store_op_done(id, now_ms),
            Grown::NoSpace => self.server.borrow_mut().store_no_space(id, now_ms),
        }
        self.wake();
    }

    /// Starts the next snapshot operation. They run one at a time, because no client waits for an incoming snapshot and
    /// other members may share the machine.
    fn start_snapshot_operations(self: &Rc<Self>) {
        if self.snapshot_disk.is_busy() {
            return;
        }
        let next = self.server.borrow_mut().next_snapshot_op();
        let Some(op) = next else { return };
        self.snapshot_disk.set_busy(true);
        let core = self.clone();
        runtime::spawn(async move { core.snapshot_operation(op).await }).detach();
    }

    async fn snapshot_operation(&self, op: SnapshotOp) {
        let is_sync = matches!(op, SnapshotOp::Store(_, store::Op::Sync));
        let started = Instant::now();
        let done = self.snapshot_disk.run(op, &self.log_disk).await;
        self.snapshot_disk.set_busy(false);
        let mut server = self.server.borrow_mut();
        if is_sync {
            server.metrics().observe(Timing::StateSync, started.elapsed().as_secs_f64());
        }
        match done {
            Done::Created(store) => server.snapshot_created(*store),
            Done::Store(id) => server.snapshot_store_op_done(id),
            Done::Installed(disk) => {
                server.snapshot_installed(self.clock.now_ms());
                let map = server.node().applier.store.warmer();
                sigbus::install(map);
                disk.read_through(map);
                warm::begin(map, server.node().applier.store.file_len());
                self.store_disk.replace(disk);
                tracing::info!("the state of another member was installed");
            }
            Done::Discarded => server.snapshot_discarded(),
            Done::Unusable => server.snapshot_unusable(),
            Done::NoSpace(id) => server.snapshot_no_space(id),
        }
        self.wake();
    }

    // Password hashing.

    fn start_password_operations(self: &Rc<Self>) {
        loop {
            let next = self.server.borrow_mut().next_password_op();
            let Some((number, op)) = next else { return };
            let core = self.clone();
            let compute = async move {
                let computed = blocking(move || Ok(op.run(&files::random()?))).await;
                match computed {
                    Ok(done) => core.server.borrow_mut().password_op_done(number, done),
                    Err(error) => {
                        fatal::disk("read random bytes", Path::new("/dev/urandom"), None, &error)
                    }
                }
                core.wake();
            };
            runtime::spawn(compute).detach();
        }
    }
}

/// Whether [`Core::run`] should return.
pub enum Ended {
    No,
    /// Not yet, but check again at this time even if nothing else happens.
    AskAgainAt(u64),
    Yes,
}
