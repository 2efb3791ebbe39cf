//! The server's side of the I/O workers: handles their events, and collects commands for them.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use rustc_hash::FxHashMap;

use super::backlog::Throttle;
use super::{IoWorker, Remote, WorkerCommand, WorkerCommands, WorkerEvent, WorkerEvents};
use crate::rpc::metrics::Count;
use crate::rpc::streaming::read_job::ReadJob;
use crate::rpc::transport::connection::Protocol;
use crate::rpc::{ConnId, Endpoint, ListenerKind, Server, limits};

/// The state that the main thread keeps for one I/O worker thread.
#[derive(Default)]
pub struct Relay {
    /// The commands that the main thread has collected for the I/O worker thread, and not yet handed over. Each
    /// connection of that worker shares this `Rc`, and appends its own commands.
    commands: Rc<RefCell<WorkerCommands>>,
    /// Maps the connection IDs that the I/O worker thread uses to the IDs that the main thread uses.
    ids: FxHashMap<ConnId, ConnId>,
    paused: Vec<ConnId>,
    read_jobs: usize,
    /// The number of aborted connections whose output the worker has not dropped yet.
    aborts: Rc<Cell<usize>>,
    /// The sequence number of the last batch of commands that was handed to the I/O worker thread.
    number: u64,
    is_stopping: bool,
    flushed: u64,
    /// The throttle of the last batch.
    throttle: Throttle,
}

impl Relay {
    pub fn send(&mut self, read_job: ReadJob) {
        self.read_jobs += 1;
        self.commands.borrow_mut().read_jobs.push(read_job);
    }

    pub fn is_busy(&self) -> bool {
        self.read_jobs >= limits::WORKER_BUSY_READ_JOBS
    }

    /// Whether the I/O worker thread has written all responses to its sockets. Workers report this only during
    /// shutdown, so it is false before.
    pub fn is_flushed(&self) -> bool {
        self.is_stopping && self.flushed == self.number && self.commands.borrow().list.is_empty()
    }
}

impl Server {
    /// Creates an I/O worker. Workers are numbered from 0.
    pub fn add_worker(&mut self) -> IoWorker {
        self.core.workers.push(Relay::default());
        let options = &self.core.options;
        IoWorker::new(options.h2, options.max_txn_ops)
    }

    pub fn receive_events(&mut self, worker: usize, events: WorkerEvents, now_ms: u64) {
        let core = &mut self.core;
        core.now_ms = now_ms;
        core.metrics.clock();
        core.metrics.count(Count::ReceivedBytes, events.received_bytes as u64);
        core.metrics.count(Count::SentBytes, events.sent_bytes as u64);
        let relay = &mut core.workers[worker];
        relay.read_jobs -= events.read_jobs_done;
        relay.aborts.update(|it| it - events.aborts_done);
        relay.flushed = relay.flushed.max(events.flushed);
        let (mut list, mut kept) = (events.list.into_iter(), Vec::new());
        while list.len() > 0 {
            let scheduler = &self.core.scheduler;
            let is_turn_full = scheduler.received >= scheduler.budget.input(true);
            self.measure_input(|server| {
                for (worker_id, report) in list.by_ref().take(limits::BACKLOG_STEP_EVENTS) {
                    if let WorkerEvent::Connected(kind) = report {
                        server.connect_remote(worker, worker_id, kind);
                    // The ID is unknown if the server has closed the connection while these events were in flight.
                    } else if let Some(&id) = server.core.workers[worker].ids.get(&worker_id) {
                        if (is_turn_full || server.core.input_backlog.has(id))
                            && !report.is_accounting()
                            // `relay` pauses a touched connection if necessary.
                            && let Some(connection) = server.connections.touch(id)
                        {
                            kept.push((connection.source(), id, report));
                        } else {
                            server.receive_worker_event(id, report);
                        }
                    }
                }
            });
        }
        if !kept.is_empty() {
            self.core.input_backlog.keep(kept, events.received_bytes, !events.is_unthrottled);
        }
    }

    fn connect_remote(&mut self, worker: usize, worker_id: ConnId, kind: ListenerKind) {
        let Relay { commands, aborts, .. } = &self.core.workers[worker];
        let remote = Remote::new(worker, worker_id, commands.clone(), aborts.clone());
        let Some(connection) =
            self.connect(kind, self.core.now_ms).and_then(|id| self.connections.get(id))
        else {
            return remote.command(WorkerCommand::Close { spoke_tls: false });
        };
        connection.remote = Some(remote);
        self.core.workers[worker].ids.insert(worker_id, connection.id);
    }

    pub(super) fn receive_worker_event(&mut self, id: ConnId, report: WorkerEvent) {
        let now_ms = self.core.now_ms;
        let Some(connection) = self.connections.touch(id) else { return };
        // Only this kind also comes from the main thread's own sockets.
        if let WorkerEvent::Event(event) = report {
            return self.event(id, event, now_ms);
        }
        let Some(remote) = &mut connection.remote else { return };
        match report {
            WorkerEvent::Connected(_) | WorkerEvent::Event(_) => {}
            WorkerEvent::Secured(common_name) => self.secured(id, common_name.as_deref()),
            WorkerEvent::Addressed(address) => self.addressed(id, &address),
            WorkerEvent::Bytes(_) | WorkerEvent::Paused => {
                // The worker has paused the connection itself. `take_commands` resumes it when the server wants more
                // input.
                if !std::mem::replace(&mut remote.is_paused, true) {
                    self.core.workers[remote.worker].paused.push(id);
                }
                if let WorkerEvent::Bytes(input) = report {
                    self.receive(id, input, now_ms);
                }
            }
            WorkerEvent::Http2 => connection.protocol = Protocol::RemoteHttp2,
            WorkerEvent::Request { stream, data, decoded, end_stream } => {
                self.decoded_request(id, stream, data, decoded, end_stream);
            }
            WorkerEvent::Sent(bytes) => remote.queued_total -= bytes,
            WorkerEvent::Pinned(bytes) => remote.pinned_bytes = bytes,
            WorkerEvent::State(state) => connection.set_state(state),
            WorkerEvent::StreamSent(stream, bytes) => remote.stream_sent(stream, bytes),
            WorkerEvent::InputEnded => self.end_input(id),
            WorkerEvent::Closed => {
                self.core.workers[remote.worker].ids.remove(&remote.id);
                self.disconnect(id);
            }
        }
    }

    /// Closes a connection at once, and drops its unsent output.
    pub(in crate::rpc) fn abort(&mut self, id: ConnId) {
        match self.connections.get(id).and_then(|it| it.remote.as_ref()) {
            Some(remote) => {
                remote.command(WorkerCommand::Abort);
                self.core.workers[remote.worker].aborts.update(|it| it + 1);
                self.core.workers[remote.worker].ids.remove(&remote.id);
            }
            None => self.connections.aborted.push(id),
        }
        self.disconnect(id);
    }

    fn remote(&mut self, id: ConnId) -> Option<&mut Remote> {
        self.connections.get(id)?.remote.as_mut()
    }

    /// Passes a connection's output to the I/O worker thread that owns its socket, and tells the worker if it must
    /// pause or close the connection. Returns `None` if the connection has no worker.
    pub(in crate::rpc) fn relay(&mut self, id: ConnId) -> Option<()> {
        // Only HTTP/1.1 has output here. The rest stays in the connection, where it counts towards the output limits.
        while self.remote(id)?.queued_total < limits::STREAM_OUTPUT_MAX_BYTES {
            let mut output = Vec::new();
            self.take_output(id, limits::STREAM_OUTPUT_MAX_BYTES, &mut output);
            if output.is_empty() {
                break;
            }
            let remote = self.remote(id)?;
            remote.queued_total += output.len();
            remote.command(WorkerCommand::Bytes(output));
        }
        let should_close = self.should_close(id);
        let connection = self.connections.get(id)?;
        let wants_read = connection.wants_read() && self.core.input_backlog.takes_more_of(id);
        let remote = connection.remote.as_mut()?;
        let relay = &mut self.core.workers[remote.worker];
        if should_close {
            remote.command(WorkerCommand::Close { spoke_tls: connection.spoke_tls });
            relay.ids.remove(&remote.id);
            self.disconnect(id);
        } else if !wants_read && !std::mem::replace(&mut remote.is_paused, true) {
            remote.command(WorkerCommand::Read(false));
            relay.paused.push(id);
        }
        Some(())
    }

    /// Takes the commands that the main thread has collected for an I/O worker thread. Call `drain_dirty` first, which
    /// adds the connections' output to these commands. Call this only if the result can be delivered to the worker now.
    pub fn take_commands(&mut self, worker: usize) -> Option<WorkerCommands> {
        let is_stopping = self.core.stopping;
        let relay = &mut self.core.workers[worker];
        relay.paused.retain(|id| {
            let Some(connection) = self.connections.get(*id) else { return false };
            let stays = !connection.wants_read() || !self.core.input_backlog.takes_more_of(*id);
            if let Some(remote) = connection.remote.as_mut().filter(|_| !stays) {
                remote.is_paused = false;
                remote.command(WorkerCommand::Read(true));
            }
            stays
        });
        let mut commands = relay.commands.borrow_mut();
        let throttle = &self.core.input_backlog.throttle;
        // The stop and a new throttle need a batch even without commands.
        if commands.list.is_empty()
            && commands.read_jobs.is_empty()
            && is_stopping == relay.is_stopping
            && *throttle == relay.throttle
        {
            return None;
        }
        (relay.number, relay.is_stopping) = (relay.number + 1, is_stopping);
        relay.throttle.clone_from(throttle);
        // The next batch will probably be as large.
        let (list, copied) =
            (Vec::with_capacity(commands.list.len()), Vec::with_capacity(commands.copied.len()));
        let taken = std::mem::replace(
            &mut *commands,
            WorkerCommands { list, copied, ..WorkerCommands::default() },
        );
        let calls_per_read = self.connections.calls_per_read();
        let is_crowded = self.connections.unary_calls.is_beyond_limit();
        Some(WorkerCommands {
            number: relay.number,
            is_stopping,
            calls_per_read,
            is_crowded,
            throttle: throttle.clone(),
            ..taken
        })
    }
}
