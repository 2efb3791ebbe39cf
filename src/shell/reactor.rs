//! The main event loop: the only place where network input, time and disk I/O meet the server.
//!
//! ```text
//! readers ──receive──▶            ┌─ server.begin_turn(now), the log's write, other members
//!                                 │  server.turn(now)
//! disks ──handle_io──▶  one wake ─┤  start log and store operations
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
pub(super) mod clock;
mod io;
pub mod peers;

use crate::member::serving::Serving;
use crate::node::Node;
use crate::node::io::Queue;
use crate::rpc::Server;
use crate::shell::archive::{ArchiveThreads, Location};
use crate::shell::disk::log_disk::LogDisk;
use crate::shell::disk::snapshot_disk::SnapshotDisk;
use crate::shell::disk::store_disk::StoreDisk;
use crate::shell::limits::{
    CONNECTIONS_MAX, FDS_RESERVED, FENCE_CONNECTIONS_MIN, FENCE_ENTRIES_MIN, LOG_FLUSH_TIMEOUT,
    WORKER_FDS,
};
use crate::shell::network::clients::Clients;
use crate::shell::network::hosts::Hosts;
use crate::shell::network::socket::Socket;
use crate::shell::network::tls::Tls;
use crate::shell::network::workers::IoWorkers;
use crate::shell::runtime::clock::{Clock, unix_ms};
use crate::shell::runtime::heap::Heap;
use crate::shell::runtime::mailbox::Wakeup;
use crate::shell::runtime::restart;
use crate::shell::runtime::sleep::Alarm;
use crate::shell::runtime::{self, Timer, uring};
use crate::shell::{fatal, log};
use peers::Peers;
use std::cell::{Cell, OnceCell, RefCell};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// The state shared by all tasks of the main thread.
pub struct Reactor {
    server: Rc<RefCell<Server>>,
    serving: RefCell<Serving>,
    clock: Clock,
    heap: Heap,
    log_disk: LogDisk,
    store_disk: RefCell<Rc<StoreDisk>>,
    snapshot_disk: SnapshotDisk,
    peers: Peers,
    pub clients: Rc<Clients>,
    workers: IoWorkers,
    archive: OnceCell<ArchiveThreads>,
    /// Lets other threads wake the event loop.
    wakeup: Wakeup,
    connections_max: usize,
    hosts: Hosts,
    read_jobs: Cell<usize>,
    stopping: Cell<bool>,
}

impl Reactor {
    pub fn new(
        (mut server, serving): (Server, Serving),
        threads: usize,
        clock: Clock,
        (log_disk, store_disk, snapshot_disk): (LogDisk, StoreDisk, SnapshotDisk),
        peers: Peers,
        tls: Tls,
    ) -> std::io::Result<Rc<Reactor>> {
        // Connections must not take the descriptors that the log and the store need: failing to open a segment is
        // fatal.
        let fds = uring::soft_limit(libc::RLIMIT_NOFILE)
            .saturating_sub(FDS_RESERVED + (threads as u64 - 1) * WORKER_FDS);
        store_disk.read_through(server.node().applier.store.warmer());
        // The loop waits on a single cross-thread wake-up, which the log thread and the I/O workers share.
        let wakeup = log_disk.wakeup.clone();
        let workers = IoWorkers::start(threads - 1, &mut server, &tls, clock, &wakeup)?;
        let server = Rc::new(RefCell::new(server));
        Ok(Rc::new(Reactor {
            clients: Clients::new(server.clone(), tls, clock),
            server,
            serving: RefCell::new(serving),
            clock,
            heap: Heap::new(),
            log_disk,
            store_disk: RefCell::new(Rc::new(store_disk)),
            snapshot_disk,
            peers,
            workers,
            archive: OnceCell::new(),
            wakeup,
            connections_max: usize::try_from(fds).unwrap_or(usize::MAX).clamp(1, CONNECTIONS_MAX),
            hosts: Hosts::default(),
            read_jobs: Cell::new(0),
            stopping: Cell::new(false),
        }))
    }

    /// Starts the threads that run the jobs of the continuous backup.
    pub fn start_archive(&self, location: &Location) -> std::io::Result<()> {
        let threads = ArchiveThreads::start(location, &self.wakeup)?;
        self.archive.get_or_init(|| threads);
        Ok(())
    }

    pub fn clock(&self) -> Clock {
        self.clock
    }

    pub fn server(&self) -> &RefCell<Server> {
        &self.server
    }

    pub fn with_life<T>(&self, call: impl FnOnce(&mut Serving, &mut Node) -> T) -> T {
        call(&mut self.serving.borrow_mut(), self.server.borrow_mut().node_mut())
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

    /// Whether another connection may be accepted without using up the file descriptors reserved for the WAL and the
    /// store.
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

    pub(crate) fn shows_status_early(&self) -> bool {
        self.server.borrow().node().shows_status_early()
    }

    /// Turns status-only mode on or off. In this mode, a member that is not ready yet already accepts clients, but only
    /// reports its status and catch-up progress.
    pub fn serve_early(&self, is_early: bool) {
        self.server.borrow_mut().serve_early(is_early);
    }

    pub fn is_early(&self) -> bool {
        self.server.borrow().is_early()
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

    /// Runs the main thread's event loop. After each iteration, calls `ended` to ask whether to stop, and returns if it
    /// says [`Ended::Yes`]. Between iterations, the thread sleeps until it is woken or a deadline passes.
    pub async fn run(self: &Rc<Self>, mut ended: impl FnMut(&Rc<Self>) -> Ended) {
        let mut alarm = Alarm::default();
        // This call tells the node that page loads are available, before it replays its log.
        self.start_io(&[Queue::PageLoad], self.now());
        loop {
            self.turn().await;
            let at = match ended(self) {
                // The member ends without a graceful shutdown, so nothing has waited for the workers to send their
                // output.
                Ended::Yes if !self.is_stopping() => {
                    return self.workers.finish(&mut self.server.borrow_mut());
                }
                Ended::Yes => return,
                Ended::AskAgainAt(at_ms) => Some(at_ms),
                Ended::No => None,
            };
            let deadline = self.server.borrow().next_deadline(self.clock.now_ms());
            let deadline = deadline.min(self.peers.next_deadline_ms());
            let deadline = at.map_or(deadline, |at_ms| at_ms.min(deadline));
            alarm
                .wait(&self.clock, deadline, &self.clients.wake, &self.wakeup, &self.log_disk.fence)
                .await;
        }
    }

    async fn turn(self: &Rc<Self>) {
        let started = Instant::now();
        let now_ms = self.clock.now_ms();
        let (unix_ms, slewed_ms) = (unix_ms(), self.clock.slewed_ms(now_ms));
        // A pause between the readings would look like a jump of the clock.
        if started.elapsed().as_millis() < 100 {
            let mut server = self.server.borrow_mut();
            server.set_slew(slewed_ms);
            server.set_wall_clock(unix_ms, now_ms);
        }
        let budget = self.server.borrow().node().memory_budget();
        if let Some(budget) = self.heap.measure(budget, now_ms) {
            self.server.borrow_mut().set_memory_budget(budget);
        }
        // Collect the input from other threads first, so that it becomes part of this turn's batch.
        self.poll_log_thread();
        self.poll_archive_threads();
        self.workers.receive(&mut self.server.borrow_mut(), now_ms);
        let committed = self.server.borrow_mut().begin_turn(now_ms);
        let mut writes_log = false;
        if committed > 0 || self.server.borrow().has_long_work() {
            // Start the log write and send to peers first, so that they overlap with applying.
            writes_log = self.start_log_io();
            self.peers.send(self);
            // io_uring submits the write only when this task yields. Without the fence, it would start after applying.
            if writes_log && committed >= FENCE_ENTRIES_MIN {
                self.log_disk.fence().await;
                writes_log = false;
            }
        }
        // Read the clock again, because the fence may have waited.
        let turned = self.server.borrow_mut().turn(self.clock.now_ms());
        if let Err(corruption) = turned {
            self.leave_damaged(&corruption);
        }
        // Start what others wait for first: the log write and the peer messages, then background I/O and responses.
        writes_log |= self.start_log_io();
        self.peers.turn(self);
        self.start_io(&Queue::AFTER_LOG, self.now());
        let dirty = self.clients.collect_dirty();
        self.workers.send(&mut self.server.borrow_mut());
        // The time spent at the following fence is not the loop's own work, so the metric leaves it out.
        let mut busy = started.elapsed();
        // Submit the log write before the many system calls of the flush, so that the disk works meanwhile.
        if writes_log && dirty >= FENCE_CONNECTIONS_MIN {
            // Sockets are read during the fence, and those that have waited must come first.
            self.clients.resume_paused();
            self.log_disk.fence().await;
        }
        let started = Instant::now();
        self.clients.flush_all();
        // Resume after the flush, because sending may have lifted the backpressure on a connection.
        self.clients.resume_paused();
        self.responses_sent();
        busy += started.elapsed();
        self.server.borrow_mut().metrics().turned(busy.as_secs_f64());
    }

    /// Ends this process at once, because its state cannot be trusted. It starts again for a repair, if one is possible.
    fn leave_damaged(&self, corruption: &dyn std::fmt::Display) -> ! {
        if !self.is_stopping()
            && self.with_life(|serving, node| serving.restarts_after_damage(node))
        {
            tracing::error!(error = %corruption, "the store is damaged; the member starts again to be repaired");
            log::flush(LOG_FLUSH_TIMEOUT);
            let cause = self.with_life(|serving, node| {
                serving.life().store_damaged(corruption.to_string(), Some(node))
            });
            let error = restart::now(&cause);
            tracing::error!(%error, "could not start again");
        }
        fatal::corruption(corruption)
    }

    /// Tells the server that the responses of this event-loop iteration were sent. The server may decide to delay the
    /// next WAL write briefly, to batch more entries into it. This method then schedules a wake-up for the end of the
    /// delay.
    fn responses_sent(self: &Rc<Self>) {
        let wait_us = self.server.borrow_mut().responses_sent(self.clock.now_us());
        let Some(wait_us) = wait_us else { return };
        if wait_us == 0 {
            return self.wake();
        }
        let reactor = self.clone();
        let wait = async move {
            Timer::new(Duration::from_micros(wait_us)).await;
            reactor.wake();
        };
        runtime::spawn(wait).detach();
    }
}

/// Whether [`Reactor::run`] should return.
pub enum Ended {
    No,
    /// Keep running, but check again at this time even if nothing else happens. The time is in milliseconds since the
    /// server started.
    AskAgainAt(u64),
    Yes,
}
