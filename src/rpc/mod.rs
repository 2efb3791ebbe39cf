//! The request layer: a state machine that turns client bytes into proposals and reads, and their results into response
//! bytes. It owns no socket, file or clock. The shell passes in input, the time and I/O completions.
//!
//! # The way of a request
//!
//! A Put:
//!
//! 1. `transport/endpoint.rs`: [`Server::receive`] takes the bytes of the socket, and feeds them to HTTP/2.
//! 2. `transport/dispatch.rs`: finds the method, and collects the request message.
//! 3. `scheduler/`: `call` decodes the request (`services/kv/`), and lets it wait if the log is saturated.
//! 4. `unary.rs`: `serve` authorizes the request (`access.rs`), and passes it to its service.
//! 5. `unary.rs`: `propose` hands the request to the [`Node`].
//! 6. `mod.rs`: [`Server::turn`] drives the node, which logs, replicates and applies the entry.
//! 7. `unary.rs`: `finish_proposal` builds the response, and `reply` queues it (`transport/connection.rs`).
//! 8. `transport/endpoint.rs`: [`Server::take_output`] returns the bytes for the socket.
//!
//! A linearizable Range waits for a read index in `reads.rs` instead of steps 5 to 7. `services/kv/` then reads the
//! store. A large response is produced in slices by `streaming/large_range.rs`.
//!
//! A Watch shares steps 1, 2 and 8. In between:
//!
//! 1. `services/watch/`: `watch_request` registers a watcher with the watch hub of `mvcc`.
//! 2. `services/watch/`: in each event-loop iteration, `feed_watchers` queues the events of new revisions.
//! 3. `streaming/large_watch.rs`: produces a very large watch response in slices.
//!
//! # Other modules
//!
//! | module | content |
//! |---|---|
//! | `http/` | HTTP/1.1, JSON gateway, WebSocket, health and debug endpoints |
//! | `transport/backpressure/` | delays large requests, and the calls of clients that read slowly |
//! | `transport/workers/` | I/O workers, which serve connections on other threads |
//! | `timeouts.rs` | ends calls whose deadline has passed |
//! | `behind.rs` | sends clients elsewhere while a restarted member catches up |
//! | `traffic/` | statistics by prefix, client and method, and refusals for the audit log |
//! | `method.rs` | the table of all RPCs |
//! | `encode.rs`, `error.rs` | the wire form of responses and errors |
//! | `limits.rs` | the limit of every queue |
//! | `metrics/` | Prometheus metrics |

mod access;
mod behind;
mod compat;
mod encode;
mod error;
mod http;
mod limits;
mod method;
mod metrics;
mod reads;
mod scheduler;
mod services;
mod streaming;
#[cfg(test)]
mod tests;
mod timeouts;
mod traffic;
mod transport;
mod unary;

pub use access::{Options as AuthOptions, TokenKind};
pub use compat::*;
pub use http::host_check::Access;
pub use limits::{PASSWORDS_IN_FLIGHT_MAX, PENDING_PROPOSALS_MAX};
pub use metrics::{Metrics, Timing};
pub use streaming::read_job::ReadJob;
pub(crate) use transport::backpressure::input_order::{InputOrder, LastRead, Unfinished};
use transport::backpressure::share::Total;
pub use transport::connection::ConnId;
pub(crate) use transport::endpoint::SizedReads;
pub use transport::endpoint::{Endpoint, ListenerKind};
pub use transport::workers::{IoWorker, WorkerCommands, WorkerEvents};

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use rustc_hash::FxHashMap;

use crate::apply::{FOUNDING_INDEX, Notice};
use crate::h2;
use crate::lease::LeaseId;
use crate::node::io::{Done, Io, Now, Queue, Work};
use crate::node::{ExtraMessage, Node, Output, PeerMessage, Refusal, StopReason};
use crate::raft::NodeId;
use crate::store::Corruption;
use encode::Header;
use http::debug::Traces;
use http::gateway::JsonCost;
use metrics::Count;
use reads::Reads;
use scheduler::Scheduler;
use services::{auth, inspect, kv, lease, lock_election, maintenance, watch};
use streaming::read_job::ReadJobQueue;
use traffic::slow_calls::SlowCalls;
use traffic::statistics::Statistics;
use transport::backpressure::held_input::HeldInput;
use transport::backpressure::large_requests::LargeRequestQueue;
use transport::connection::Connections;
use transport::release::Release;
use transport::workers::Relay;
use unary::Proposal;

/// The settings for serving client requests.
#[derive(Clone, Debug)]
pub struct Options {
    pub max_txn_ops: usize,
    pub max_request_bytes: usize,
    /// The server's timeout for a request (etcd: 5 s + 2 election timeouts).
    pub request_timeout_ms: u64,
    pub progress_interval_ms: u64,
    /// Maximum number of learners in the cluster (`--max-learners`).
    pub max_learners: usize,
    pub auth: AuthOptions,
    /// Whether the JSON gateway (`/v3/`) is enabled.
    pub gateway: bool,
    /// Requests that take longer than this are logged.
    pub warning_request_ms: u64,
    pub warning_apply_ms: u64,
    pub access: Access,
    /// Whether the `/debug/pprof/` pages are enabled.
    pub pprof: bool,
    /// Whether the `/debug/requests` page is enabled.
    pub traces: bool,
    /// The command line, which `/debug/vars` shows.
    pub command_line: Vec<String>,
    pub fds_max: u64,
    /// Limits of each HTTP/2 connection.
    pub h2: h2::Limits,
}

/// The part of a member that serves client requests. It owns the Raft node with its store, and all client connections.
pub struct Server {
    core: Core,
    connections: Connections,
}

/// All server state except the connections, which are kept apart so that code can borrow both mutably at once. State
/// that only one gRPC service needs is in that service's `Service` struct.
struct Core {
    node: Node,
    options: Options,
    metrics: Metrics,
    traces: Traces,
    slow_calls: SlowCalls,
    /// Finer values of the two limits in `options`.
    warning_request_ns: u64,
    warning_apply_ns: u64,
    proposals: FxHashMap<u64, Proposal>,
    /// Set when a call has ended while its Raft proposal may still be pending. `abandon_proposals` then looks for
    /// proposals whose calls have ended, so that they are not sent to the leader again.
    has_lost_callers: bool,
    reads: Reads,
    kv: kv::Service,
    watch: watch::Service,
    lease: lease::Service,
    auth: auth::Service,
    maintenance: maintenance::Service,
    locks: lock_election::Service,
    inspect: inspect::Service,
    statistics: Option<Box<Statistics>>,
    scheduler: Scheduler,
    large_requests: LargeRequestQueue,
    held_input: HeldInput,
    release: Release,
    workers: Vec<Relay>,
    input_backlog: transport::workers::Backlog,
    read_jobs: ReadJobQueue,
    stopping: bool,
    /// Whether the member accepts connections although it is not ready yet. Status is then the only RPC that it serves.
    is_early: bool,
    behind: behind::Behind,
    json_cost: JsonCost,
    /// The memory of the long errors that the gateway keeps.
    long_errors: Total,
    output: Output,
    /// Outgoing messages for other members, queued until the networking code collects them with `take_messages`.
    messages: Vec<(NodeId, PeerMessage)>,
    /// Whether the cluster membership has changed since the last call of `take_peers_changed`.
    peers_changed: bool,
    /// Store corruption that a client's read has found, and that has not been reported to the Raft node yet.
    damage: Cell<Option<Corruption>>,
    /// The time of the latest turn, for read jobs that have waited in a queue.
    turn_ms: Arc<AtomicU64>,
    next_scan_ms: u64,
    /// The memory of the requests that were kept since the last scan. Those of cancelled calls count nowhere else.
    unscanned_bytes: usize,
    /// The current monotonic time, as last passed in by the event loop. The server reads no clock for it.
    now_ms: u64,
    /// Wall-clock offset: `unix_ms_at_zero + now_ms` is the Unix time in milliseconds.
    unix_ms_at_zero: u64,
    /// Whether the next turn must run at once: sending has freed room that a paused response may wait for, or a request
    /// has reached the node after its part of this turn.
    needs_turn: bool,
    next_memory_warning_ms: u64,
}

impl Server {
    pub fn new(node: Node, options: Options, metrics: Metrics, now_ms: u64) -> Server {
        let revision = node.applier.mvcc.current_revision();
        let (budget, connections) = (node.memory_budget(), Connections::default());
        let mut server = Server {
            core: Core {
                warning_request_ns: options.warning_request_ms.saturating_mul(1_000_000),
                warning_apply_ns: options.warning_apply_ms.saturating_mul(1_000_000),
                node,
                options,
                metrics,
                traces: Traces::default(),
                slow_calls: SlowCalls::default(),
                proposals: FxHashMap::default(),
                has_lost_callers: false,
                reads: Reads::default(),
                kv: kv::Service::default(),
                watch: watch::Service::new(revision),
                lease: lease::Service::default(),
                auth: auth::Service::default(),
                maintenance: maintenance::Service::default(),
                locks: lock_election::Service::new(connections.lasting.share()),
                inspect: inspect::Service::default(),
                statistics: None,
                scheduler: Scheduler::default(),
                large_requests: LargeRequestQueue::default(),
                held_input: HeldInput::default(),
                input_backlog: transport::workers::Backlog::default(),
                release: Release::default(),
                workers: Vec::new(),
                read_jobs: ReadJobQueue::default(),
                stopping: false,
                is_early: false,
                behind: behind::Behind::default(),
                json_cost: JsonCost::default(),
                long_errors: Total::default(),
                output: Output::default(),
                messages: Vec::new(),
                peers_changed: true,
                damage: Cell::new(None),
                turn_ms: Arc::default(),
                next_scan_ms: now_ms,
                unscanned_bytes: 0,
                now_ms,
                unix_ms_at_zero: 0,
                needs_turn: false,
                next_memory_warning_ms: 0,
            },
            connections,
        };
        server.set_memory_budget(budget);
        server
    }

    /// Sets the memory budget and its use. Call this regularly.
    pub(crate) fn set_memory_budget(&mut self, budget: crate::node::MemoryBudget) {
        self.core.node.set_memory_budget(budget);
        let waiting = budget.client_share(limits::WAITING_CALLS_BYTES_MAX);
        self.connections.waiting.set_limit(waiting);
        self.connections.unary_calls.set_limit(waiting);
        self.connections.kept_requests.set_limit(waiting);
        self.connections.renewals.set_limit(limits::RENEWALS_BYTES_MAX);
        let large = budget.client_share(2 * limits::LARGE_REQUESTS_BYTES_MAX);
        self.connections.large_messages.set_limit(large);
        self.connections.output.set_limit(budget.client_share(limits::OUTPUT_BYTES_MAX));
        let responses = budget.client_share(limits::LARGE_RESPONSES_BYTES_MAX);
        self.connections.large_responses.set_limit(responses);
        if budget.is_tight() {
            self.evict();
        }
    }

    /// Whether the member is ready to serve clients. Normally it is ready once the cluster has a leader that has
    /// committed an entry in its term, and the member has the entries that it has missed.
    ///
    /// Serializable reads and status requests need no leader. So a member with existing data also becomes ready in two
    /// other cases: it cannot reach a quorum, or it has not heard from a leader for three election timeouts. Neither
    /// counts while entries arrive.
    pub fn is_ready(&self) -> bool {
        let node = &self.core.node;
        let applied = node.applier.applied_index();
        // A member that has never been part of a working cluster has no data to serve.
        // A restarted member first applies all entries that it knows to be committed.
        let has_state =
            node.has_store() && applied > FOUNDING_INDEX && applied >= node.raft().commit_index().0;
        let is_alone = node.raft().leader().is_none() && node.lacks_majority();
        (node.is_ready() && !node.is_rejoining())
            || (has_state && (is_alone || node.is_leaderless()) && !node.is_fetching())
    }

    /// Sets whether the member accepts clients although it is not ready yet. In that mode, it only reports its status
    /// and its progress in catching up with the cluster.
    pub fn serve_early(&mut self, is_early: bool) {
        self.core.is_early = is_early;
    }

    /// Keeps the statistics of `ringd ctl top` from now on.
    pub(crate) fn keep_statistics(&mut self) {
        self.core.statistics = Some(Box::new(Statistics::new(self.core.now_ms)));
    }

    /// Sets the times from which calls and entries are logged, more exactly than [`Options`] can.
    pub(crate) fn warn_after(&mut self, [request_ns, apply_ns]: [u64; 2]) {
        (self.core.warning_request_ns, self.core.warning_apply_ns) = (request_ns, apply_ns);
    }

    /// Sends progress notifications only when they are asked for.
    pub(crate) fn disable_early_progress(&mut self) {
        self.core.watch.early.is_off = true;
    }

    /// Logs the largest prefixes whenever NOSPACE is raised. The driver must run read jobs.
    pub(crate) fn explain_no_space(&mut self) {
        self.core.inspect.had_no_space = Some(false);
        self.core.explain_no_space();
    }

    pub fn is_early(&self) -> bool {
        self.core.serves_only_status()
    }

    pub fn node(&self) -> &Node {
        &self.core.node
    }

    /// Returns the Raft node, so that the networking code can tell it the state of connections to other members.
    pub fn node_mut(&mut self) -> &mut Node {
        &mut self.core.node
    }

    pub fn metrics(&mut self) -> &mut Metrics {
        &mut self.core.metrics
    }

    /// Consumes the server and returns its metrics for reuse, because they are slow to set up.
    pub fn into_metrics(self) -> Metrics {
        self.core.metrics
    }

    /// Sets the wall-clock time that corresponds to the monotonic time `now_ms`.
    ///
    /// Call this regularly: the wall clock can be adjusted, and keeps running while the machine sleeps. It is only used
    /// for times that other programs see, such as the expiry of a JWT.
    pub fn set_wall_clock(&mut self, unix_ms: u64, now_ms: u64) {
        self.core.unix_ms_at_zero = unix_ms.saturating_sub(now_ms);
        self.core.node.set_wall_clock(self.core.unix_ms_at_zero, now_ms);
    }

    /// Sets how far the monotonic clock is ahead of the hardware's, because its speed was adjusted.
    pub(crate) fn set_slew(&mut self, slewed_ms: i64) {
        self.core.node.set_slew(slewed_ms);
    }

    /// Runs the first, latency-critical part of an event-loop iteration. It prepares Raft log writes and messages to
    /// other members, so that applying entries does not delay them. Returns the number of log entries that wait to be
    /// applied.
    pub fn begin_turn(&mut self, now_ms: u64) -> usize {
        let core = &mut self.core;
        core.now_ms = now_ms;
        core.abandon_proposals(&mut self.connections);
        core.run_waiting_writes(&mut self.connections);
        core.find_takeovers();
        core.request_read_index();
        core.node.begin_turn(now_ms, &mut core.messages);
        core.node.unapplied()
    }

    /// Runs one event-loop iteration. `Err` means that the store is corrupt, and the member must stop.
    pub fn turn(&mut self, now_ms: u64) -> Result<(), Corruption> {
        self.core.now_ms = now_ms;
        self.parse_held_input();
        self.work_off_backlog();
        let core = &mut self.core;
        core.turn_ms.store(now_ms, Relaxed);
        // Before the node runs, so that it does not resend a write whose caller has gone.
        core.abandon_proposals(&mut self.connections);
        core.run_waiting_writes(&mut self.connections);
        core.find_takeovers();
        core.request_read_index();
        core.needs_turn = false;
        // Move the buffer out, so that the handlers below can borrow `core`. It is put back to reuse its allocations.
        let mut output = std::mem::take(&mut core.output);
        let (began, cost) = (core.metrics.clock(), core.node.applier.store.cost());
        // After an error, the store may have half of an entry. So no outcome is handled: its call might read the store.
        core.node.turn(now_ms, &mut output)?;
        let apply_cost = core.node.applier.store.cost().saturating_sub(cost);
        if !output.outcomes.is_empty() {
            // Entries are not timed one by one, so each is charged the mean.
            let mean_s = (core.metrics.clock() - began) / output.outcomes.len() as f64;
            for (at, outcome) in output.outcomes.drain(..).enumerate() {
                // This needs the proposal's method, and `finish_proposal` removes the proposal.
                core.record_apply_duration(&outcome, mean_s);
                core.finish_proposal(&mut self.connections, outcome, core.node.cost_and_index(at));
            }
        }
        for (id, refusal) in output.refusals.drain(..) {
            core.reject_proposal(&mut self.connections, id, refusal);
        }
        core.messages.append(&mut output.messages);
        for transferred in output.transferred.drain(..) {
            core.metrics.transferred(transferred);
        }
        for notice in output.notices.drain(..) {
            core.notice(&mut self.connections, &notice);
        }
        for (number, answer) in output.lease_answers.drain(..) {
            core.finish_lease(&mut self.connections, number, answer);
        }
        for context in output.lost_reads.drain(..) {
            core.metrics.count(Count::ReadIndexSlow, 1);
            core.reads.mark_lost(context);
            core.lease.freshness.note_lost(context);
        }
        for context in output.reads.drain(..) {
            core.finish_reads(&mut self.connections, context);
        }
        core.pass_unknown_entries(&mut self.connections);
        core.output = output;
        self.resume_parked();
        self.resume_large_requests();
        let core = &mut self.core;
        core.serve_loaded_reads(&mut self.connections);
        core.run_waiting_reads(&mut self.connections, apply_cost);
        core.feed_watchers(&mut self.connections)?;
        // After `feed_watchers`: a compaction may only remove revisions that the watchers have been offered.
        core.node.background(now_ms)?;
        core.feed_backups(&mut self.connections);
        core.step_scans(&mut self.connections);
        core.finish_waiting(&mut self.connections);
        core.notify_progress(&mut self.connections, now_ms);
        core.expire(&mut self.connections, now_ms);
        if core.node.is_leaderless() {
            self.end_streams_without_leader();
        }
        self.redirect_while_behind();
        self.connections.timeout(now_ms);
        self.evict_large_responses();
        self.evict_unfinished_headers();
        let held_bytes = self.connections.output.bytes() + self.connections.states.bytes();
        if held_bytes > self.core.node.memory_budget().held_bytes_max() {
            self.evict();
        }
        self.core.release_ended();
        // Reads borrow the node immutably, so they leave the corruption that they find in a `Cell`.
        if let Some(corruption) = self.core.damage.take() {
            self.core.node.report_damage(corruption);
        }
        Ok(())
    }

    /// Begins a graceful shutdown: sends GOAWAY, ends long-lived streams, and lets pending calls finish.
    ///
    /// A leader first transfers leadership, so that the other members need not wait for an election. The transfer takes
    /// one election timeout at most.
    pub fn stop(&mut self, _now_ms: u64) {
        self.core.stopping = true;
        if self.core.node.raft().is_leader()
            && let Some(to) = self.core.node.successor()
        {
            // This only fails if the target is not a voter.
            let _ = self.core.node.transfer_leadership(to);
        }
        self.core.node.stop();
        for id in self.connections.ids() {
            let Some(connection) = self.connections.touch(id) else { continue };
            // Collect first, because `fail` removes the call from the map.
            let streams: Vec<_> =
                connection.calls.iter().map(|(stream, call)| (*stream, call.is_stream())).collect();
            for (stream, _) in streams.into_iter().filter(|(_, endless)| *endless) {
                self.fail(id, stream, error::STOPPED);
            }
            let Some(connection) = self.connections.touch(id) else { continue };
            match connection.h2() {
                Some(mut h2) => h2.go_away(b""),
                // HTTP/1.1 has no GOAWAY.
                None => connection.close_after_flush(),
            }
        }
    }

    /// Whether all pending calls have been answered after `stop`.
    pub fn is_drained(&self) -> bool {
        let core = &self.core;
        core.proposals.is_empty()
            && core.reads.is_empty()
            && core.scheduler.is_idle()
            && core.scheduler.streams.large_ranges() == 0
            && core.release.is_empty()
            && core.locks.cleanups.is_empty()
            && core.lease.lists.is_empty()
            && core.kv.cold.is_empty()
            && core.kv.loaded.is_empty()
            && core.auth.passwords.is_empty()
            && core.input_backlog.is_empty()
            && core.workers.iter().all(Relay::is_flushed)
            && core.node.raft().transfer_target().is_none()
    }

    /// Whether shutdown is complete. That is the case once the store has persisted all applied entries, or cannot
    /// persist them.
    pub fn is_stopped(&self) -> bool {
        self.core.node.is_stopped()
    }

    /// The time by which the next event-loop iteration (`turn`) must run, even if no input arrives.
    pub fn next_deadline(&self, now_ms: u64) -> u64 {
        let core = &self.core;
        if core.needs_turn
            || !core.held_input.is_empty()
            || !core.input_backlog.is_empty()
            || core.watch.is_behind
            || core.reads.has_new()
            || !core.kv.loaded.is_empty()
        {
            return now_ms;
        }
        let mut deadline = core.node.next_deadline(now_ms).min(self.connections.next_timeout());
        deadline = deadline.min(core.large_requests.next_deadline_ms().max(now_ms));
        deadline = deadline.min(core.scheduler_deadline_ms(now_ms));
        deadline = deadline.min(core.locks.cleanups.next_deadline_ms(now_ms));
        // Wake up for the deadline scan only while some call can time out.
        let waits = !core.proposals.is_empty()
            || !core.scheduler.orphans.is_empty()
            || !core.maintenance.transfers.is_empty()
            || !core.auth.passwords.is_empty()
            || !core.auth.parked.is_empty();
        if waits || !core.reads.none_in_flight() {
            deadline = deadline.min(core.next_scan_ms);
        }
        if let Some(((due, _), ())) = core.watch.progress.first_key_value() {
            deadline = deadline.min(*due);
        }
        deadline.min(core.watch.early.next_deadline_ms(now_ms))
    }

    #[cfg(feature = "internals")]
    pub(crate) fn waiting_writes(&self) -> Vec<(ConnId, crate::h2::StreamId)> {
        let flows = self.connections.iter().map(|it| &it.flows);
        flows.flat_map(|it| it.writes()).map(|it| (it.connection, it.stream)).collect()
    }

    #[cfg(feature = "internals")]
    pub(crate) fn caller_of(&self, proposal: u64) -> Option<(ConnId, crate::h2::StreamId)> {
        self.core.proposals.get(&proposal).map(|it| (it.caller.connection, it.caller.stream))
    }

    /// Handles a peer message. The transport has verified that `from` sent it.
    pub fn receive_peer(&mut self, from: NodeId, message: PeerMessage, now_ms: u64) {
        let extra = ExtraMessage::unwrap(&message);
        let core = &mut self.core;
        if let PeerMessage::Propose { id, attempt, ref entry, .. } = message
            && core.may_follow_takeover(entry)
        {
            // The member repeats the deletion with a later index, unless it finds the takeover by then.
            let refusal = Refusal::TooManyRequests;
            return core.messages.push((from, PeerMessage::Refused { id, attempt, refusal }));
        }
        core.node.receive(from, message, now_ms);
        match extra {
            Some(ExtraMessage::Renew { context, lease, user }) => {
                core.queue_delegated((from, context), LeaseId(lease), user);
            }
            Some(ExtraMessage::Denied { context, error }) => {
                core.deny_renewal(&mut self.connections, context, &error);
            }
            Some(ExtraMessage::Poll { context }) => core.node.handle_poll(from, context),
            Some(ExtraMessage::Applied { context, index }) => {
                core.node.handle_applied(from, context, index);
            }
            Some(ExtraMessage::Watched { prefixes }) => {
                core.watch.early.subscribe_member(from, &prefixes, now_ms);
            }
            Some(ExtraMessage::Read { prefix, revision }) => {
                core.watch.early.note_remote_read(prefix, revision);
            }
            None => {}
        }
    }

    /// Takes the outgoing peer messages, which should be sent at once.
    pub fn take_messages(&mut self) -> Vec<(NodeId, PeerMessage)> {
        std::mem::take(&mut self.core.messages)
    }

    /// Whether the other members or their addresses have changed since the last call.
    pub fn take_peers_changed(&mut self) -> bool {
        std::mem::take(&mut self.core.peers_changed)
    }

    /// The reason why this member must stop, if any. Check it after each event-loop iteration.
    pub fn stop_reason(&self) -> Option<StopReason> {
        self.core.node.stop_reason()
    }

    /// Whether the next event-loop iteration will take about as long as a synced write of the Raft log, or longer.
    pub fn has_long_work(&self) -> bool {
        let core = &self.core;
        core.node.unapplied() >= limits::LONG_ITERATION_ENTRIES
            || core.scheduler.has_reads()
            || core.watch.is_behind
    }

    /// Tells the server that the responses of this event-loop iteration were sent to the clients. The server may then
    /// decide to delay its next Raft log write, to batch more entries into that write. Returns the maximum delay in
    /// microseconds, or `None` for no delay.
    pub fn responses_sent(&mut self, now_us: u64) -> Option<u64> {
        self.core.node.responses_sent(now_us)
    }

    /// Resumes the requests that waited for store pages to be read from disk. `number` identifies the disk read that
    /// has finished.
    fn handle_page_load(&mut self, number: u64) {
        self.core
            .node
            .handle_io(Done::PageLoad(number), Now::without_commit_delay(self.core.now_ms));
        let kv = &mut self.core.kv;
        kv.loaded.extend(kv.cold.remove(&number).unwrap_or_default());
    }
}

/// Lets the event loop fetch background work from the server (`poll_io`) and report its completion (`handle_io`). The
/// work is the Raft node's disk I/O, password operations such as hashing, and store reads that run on other threads.
impl Io for Server {
    #[inline]
    fn poll_io(&mut self, queue: Queue, now: Now) -> Option<Work> {
        match queue {
            Queue::Password => self.poll_password().map(|(number, op)| Work::Password(number, op)),
            Queue::Job => self.core.read_jobs.pop().map(|job| Work::Job(Box::new(|| job.run()))),
            _ => self.core.node.poll_io(queue, now),
        }
    }

    fn handle_io(&mut self, done: Done, now: Now) {
        match done {
            Done::Password(number, done) => self.handle_password(number, done),
            Done::PageLoad(number) => self.handle_page_load(number),
            done => self.core.node.handle_io(done, now),
        }
    }
}

impl Core {
    fn header(&self, revision: i64) -> Header {
        let metadata = self.node.metadata();
        Header {
            cluster_id: metadata.cluster_id,
            member_id: metadata.member_id,
            revision,
            raft_term: self.node.raft().term().0,
        }
    }

    fn current_header(&self) -> Header {
        self.header(self.node.applier.mvcc.current_revision())
    }

    /// The wall-clock time, in milliseconds since 1970.
    fn unix_ms(&self) -> u64 {
        self.unix_ms_at_zero.saturating_add(self.now_ms)
    }

    /// Maximum size of one request message.
    fn message_bytes_max(&self) -> usize {
        self.options.max_request_bytes + limits::GRPC_OVERHEAD_BYTES
    }

    /// Updates calls and metrics after the Raft node has reported an event, such as a granted lease, a membership
    /// change or an installed snapshot.
    fn notice(&mut self, connections: &mut Connections, notice: &Notice) {
        match notice {
            Notice::LeaseRevoked(_) => {}
            Notice::AlarmsChanged => {
                self.show_alarms();
                self.explain_no_space();
            }
            Notice::LeaseGranted { ttl_s } => {
                self.metrics.observe(Timing::LeaseTtl, *ttl_s as f64);
            }
            Notice::MembersChanged => self.peers_changed = true,
            Notice::ClusterVersionChanged { from } => self.cluster_version_changed(from),
            Notice::StateReplaced => {
                // A snapshot has replaced the store. Whatever is in the middle of reading the old one must end or start
                // again.
                let revision = self.node.applier.mvcc.current_revision();
                self.watch.hub.replaced(revision);
                self.locks.cleanups.note_snapshot(self.node.applier.applied_index(), revision);
                self.end_backups(connections);
                self.end_scans(connections);
                self.end_large_responses(connections);
                self.restart_lease_lists();
                self.restart_search(connections);
            }
        }
    }

    /// Responds to calls whose compaction, defragmentation or leadership transfer has finished.
    fn finish_waiting(&mut self, connections: &mut Connections) {
        self.finish_compactions(connections);
        self.finish_defragments(connections);
        self.finish_transfers(connections);
    }
}
