//! The I/O workers: the additional threads of `--ringd-threads`. Each runs one [`IoWorker`] with its sockets and TLS
//! sessions.
//!
//! The main thread accepts all connections, and assigns each to the worker that has the fewest. Workers use epoll: they
//! do no file I/O, and so need none of io_uring's locked memory. They run until the process exits.

use crate::rpc::{IoWorker, Server, WorkerCommands, WorkerEvents};
use crate::shell::limits::{CONNECTIONS_MAX, FINAL_FLUSH_TIMEOUT, MAILBOX_BATCHES_MAX};
use crate::shell::network::clients::{Clients, ListenerSettings};
use crate::shell::network::hosts::HostGuard;
use crate::shell::network::socket::Counted;
use crate::shell::network::tls::Tls;
use crate::shell::runtime::clock::Clock;
use crate::shell::runtime::heap::keep_freed_memory;
use crate::shell::runtime::mailbox::{Mailbox, Wakeup};
use crate::shell::runtime::net::Stream;
use crate::shell::runtime::sleep::Alarm;
use crate::shell::runtime::{Fence, Loop};
use std::cell::RefCell;
use std::io;
use std::os::fd::OwnedFd;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

/// The state shared by an I/O worker and the main thread.
struct Shared {
    wakeup: Wakeup,
    sockets: Mailbox<(OwnedFd, ListenerSettings, Counted)>,
    commands: Mailbox<WorkerCommands>,
    events: Mailbox<WorkerEvents>,
    /// Measures the worker's load. Each socket of the worker holds a clone of this `Arc`, so the reference count grows
    /// with the number of sockets.
    load: Arc<()>,
    /// Number of event-loop iterations in which the worker has sent its pending output. Before an exit, the main thread
    /// waits for this counter to advance.
    flushes: AtomicU64,
}

pub struct IoWorkers(Vec<Arc<Shared>>);

impl IoWorkers {
    /// Starts `count` I/O workers (extra threads for client connections), and waits until all are running. The workers
    /// use `reactor` to wake the main thread.
    pub fn start(
        count: usize,
        server: &mut Server,
        tls: &Tls,
        clock: Clock,
        reactor: &Wakeup,
    ) -> io::Result<IoWorkers> {
        if count > 0 {
            keep_freed_memory();
        }
        let start = |number: usize| {
            let wakeup = Wakeup::default();
            let shared = Arc::new(Shared {
                // One slot per possible connection, so that `accept` never finds this mailbox full.
                sockets: Mailbox::new(CONNECTIONS_MAX, reactor, &wakeup),
                commands: Mailbox::new(MAILBOX_BATCHES_MAX, reactor, &wakeup),
                events: Mailbox::new(MAILBOX_BATCHES_MAX, &wakeup, reactor),
                load: Arc::default(),
                flushes: AtomicU64::new(0),
                wakeup,
            });
            let (worker, tls, theirs) =
                (server.add_worker(), tls.for_worker(count), shared.clone());
            let (started, has_started) = mpsc::sync_channel(1);
            // The loop and the TLS state are not `Send`, so the worker's thread creates them and reports the outcome.
            let run = move || match Loop::for_sockets() {
                Err(error) => drop(started.send(Err(error))),
                Ok((event_loop, fence)) => {
                    drop(started.send(Ok(())));
                    let serving = || event_loop.run(serve(worker, tls(), clock, &theirs, fence));
                    // Only a panic gets here. Abort, or the worker's clients would wait forever.
                    drop(catch_unwind(AssertUnwindSafe(serving)));
                    std::process::abort();
                }
            };
            std::thread::Builder::new().name(format!("ringd-worker-{number}")).spawn(run)?;
            has_started.recv().map_err(io::Error::other)?.map(|()| shared)
        };
        (0..count).map(start).collect::<io::Result<_>>().map(IoWorkers)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn accept(&self, socket: OwnedFd, settings: ListenerSettings, host: Option<HostGuard>) {
        if let Some(shared) = self.0.iter().min_by_key(|shared| Arc::strong_count(&shared.load)) {
            // Count the socket now and not on the worker, so that a burst of accepts is spread and obeys the limit.
            let counted = Counted::new(Some(shared.load.clone()), host);
            shared.sockets.send_with(|| Some((socket, settings, counted)));
        }
    }

    pub fn receive(&self, server: &mut Server, now_ms: u64) {
        // This is asked once, so that the first workers cannot starve the others.
        let wants_events = server.wants_events();
        for (number, shared) in self.0.iter().enumerate() {
            for events in if wants_events { shared.events.take_all() } else { Vec::new() } {
                server.receive_events(number, events, now_ms);
            }
            let is_late = server.has_waiting_events();
            shared.events.set_capacity(if is_late { 1 } else { MAILBOX_BATCHES_MAX });
        }
    }

    /// Blocks until the I/O worker threads have tried to send their last responses to clients, or until a short
    /// timeout. Called when the member exits without a graceful shutdown, which would have waited for those responses.
    pub fn finish(&self, server: &mut Server) {
        let deadline = Instant::now() + FINAL_FLUSH_TIMEOUT;
        for shared in &self.0 {
            // Wait for several iterations: one may be running already, and the next may only free mailbox space for the
            // last commands.
            for _ in 0..4 {
                let before = shared.flushes.load(Ordering::SeqCst);
                self.send(server);
                shared.wakeup.ring();
                while shared.flushes.load(Ordering::SeqCst) == before && Instant::now() < deadline {
                    std::thread::sleep(Duration::from_micros(100));
                }
            }
        }
    }

    pub fn send(&self, server: &mut Server) {
        for (number, shared) in self.0.iter().enumerate() {
            shared.commands.send_with(|| server.take_commands(number));
        }
    }
}

/// The event loop of one I/O worker.
async fn serve(worker: IoWorker, tls: Tls, clock: Clock, shared: &Shared, fence: Fence) {
    let worker = Rc::new(RefCell::new(worker));
    let clients = Clients::new(worker.clone(), tls, clock);
    let report = || shared.events.send_with(|| worker.borrow_mut().take_events());
    let mut alarm = Alarm::default();
    loop {
        // Forward new requests first, so that the server can work on them while this thread sends.
        report();
        for (socket, settings, counted) in shared.sockets.take_all() {
            match Stream::new(socket) {
                Ok(stream) => clients.accept(stream, settings, counted),
                Err(error) => tracing::warn!(%error, "failed to accept"),
            }
        }
        for commands in shared.commands.take_all() {
            worker.borrow_mut().receive_commands(commands);
        }
        clients.collect_dirty();
        clients.flush_all();
        shared.flushes.fetch_add(1, Ordering::SeqCst);
        // A stopping server waits for this confirmation before it exits.
        if worker.borrow().awaits_flush() && clients.is_flushed() {
            worker.borrow_mut().flushed();
        }
        // A read job takes about a millisecond, so report before it too. Run only one, so that sockets do not starve.
        report();
        worker.borrow_mut().run_read_job();
        worker.borrow_mut().timeout(clock.now_ms());
        report();
        clients.resume_paused();
        let deadline_ms = worker.borrow().next_deadline(clock.now_ms());
        alarm.wait(&clock, deadline_ms, &clients.wake, &shared.wakeup, &fence).await;
    }
}
