//! The server as a state machine: requests in, proposals and reads, answers out.
//!
//! The shell hands in the bytes of connections, the time and the completions of disk operations,
//! and takes out bytes and disk operations; it decides nothing. One file for each service; one
//! table (`method`) of what is answered at all.
//!
//! The life of a call: `receive` parses, validates and proposes (or notes a read); `turn` moves the
//! node and hands its outcomes back to the callers; connections with something to send are listed
//! once a turn (`drain_dirty`), so that each sends once.
//!
//! Every queue has its bound in `limits`.

mod access;
mod encode;
mod error;
mod http;
mod limits;
mod method;
mod metrics;
mod reads;
mod services;
mod streaming;
#[cfg(test)]
mod tests;
mod timeouts;
mod transport;
mod unary;

pub use access::{Options as AuthOptions, TokenKind};
pub use http::host_check::Access;
pub use limits::{PASSWORDS_IN_FLIGHT_MAX, PENDING_PROPOSALS_MAX};
pub use metrics::{Metrics, Timing};
pub use streaming::read_job::Errand;
pub use transport::connection::ConnId;
pub use transport::endpoint::{Endpoint, ListenerKind};
pub use transport::workers::{Front, Orders, Reports};

use std::cell::Cell;

use rustc_hash::FxHashMap;

use crate::apply::{FOUNDING_INDEX, Notice};
use crate::h2;
use crate::node::{Node, Output, PageLoad, PeerMessage, SnapshotOp, StopReason};
use crate::raft::NodeId;
use crate::store::{self, Corruption, Store};
use encode::Header;
use http::debug::Traces;
use http::gateway::GatewayBuffers;
use metrics::Count;
use reads::Reads;
use services::{auth, kv, lease, lock_election, maintenance, watch};
use streaming::read_job::ReadJobQueue;
use transport::backpressure::large_requests::LargeRequestQueue;
use transport::backpressure::slow_readers::BlockedConnections;
use transport::connection::Connections;
use transport::workers::Relay;
use unary::Proposal;

/// The settings of the request layer.
#[derive(Clone, Debug)]
pub struct Options {
    pub max_txn_ops: usize,
    pub max_request_bytes: usize,
    /// A request without an answer after so long is given up (etcd: 5 s + 2 election timeouts).
    pub request_timeout_ms: u64,
    pub progress_interval_ms: u64,
    /// Learners that the cluster may have (`--max-learners`).
    pub max_learners: usize,
    pub auth: AuthOptions,
    /// Whether `/v3/` is answered, and whom plain HTTP answers.
    pub gateway: bool,
    /// What takes longer is logged.
    pub warning_request_ms: u64,
    pub warning_apply_ms: u64,
    pub access: Access,
    /// Whether `/debug/pprof/` is answered, and whether calls are kept for `/debug/requests`.
    pub pprof: bool,
    pub traces: bool,
    /// For `/debug/vars`.
    pub command_line: Vec<String>,
    pub fds_max: u64,
    /// Bounds of each HTTP/2 connection.
    pub h2: h2::Limits,
}

pub struct Server {
    core: Core,
    connections: Connections,
}

/// Everything but the connections. Each service keeps what only it needs in its own `Service`.
struct Core {
    node: Node,
    options: Options,
    metrics: Metrics,
    traces: Traces,
    proposals: FxHashMap<u64, Proposal>,
    /// A call that may own one of these proposals has ended without its outcome.
    has_lost_callers: bool,
    reads: Reads,
    kv: kv::Service,
    watch: watch::Service,
    lease: lease::Service,
    auth: auth::Service,
    maintenance: maintenance::Service,
    locks: lock_election::Service,
    streaming: streaming::Responses,
    /// Connections whose calls wait for room.
    blocked: BlockedConnections,
    large_requests: LargeRequestQueue,
    workers: Vec<Relay>,
    read_jobs: ReadJobQueue,
    stopping: bool,
    /// Clients were let in before this member can serve them.
    is_early: bool,
    gateway_buffers: GatewayBuffers,
    output: Output,
    /// For other members, until the shell takes them.
    messages: Vec<(NodeId, PeerMessage)>,
    /// The shell has not been told yet who the other members are.
    peers_changed: bool,
    /// A page that a read has met and refused since the last turn.
    damage: Cell<Option<Corruption>>,
    next_scan_ms: u64,
    /// The time as of the last call that named it.
    now_ms: u64,
    /// Milliseconds since 1970 when that time was 0, if the clock had always gone as it does now.
    unix_ms_at_zero: u64,
    /// A connection has taken output that something waited for.
    drained: bool,
}

impl Server {
    pub fn new(node: Node, options: Options, metrics: Metrics, now_ms: u64) -> Server {
        let revision = node.applier.mvcc.current_revision();
        Server {
            core: Core {
                node,
                options,
                metrics,
                traces: Traces::default(),
                proposals: FxHashMap::default(),
                has_lost_callers: false,
                reads: Reads::default(),
                kv: kv::Service::default(),
                watch: watch::Service::new(revision),
                lease: lease::Service::default(),
                auth: auth::Service::default(),
                maintenance: maintenance::Service::default(),
                locks: lock_election::Service::default(),
                streaming: streaming::Responses::default(),
                blocked: BlockedConnections::default(),
                large_requests: LargeRequestQueue::default(),
                workers: Vec::new(),
                read_jobs: ReadJobQueue::default(),
                stopping: false,
                is_early: false,
                gateway_buffers: GatewayBuffers::default(),
                output: Output::default(),
                messages: Vec::new(),
                peers_changed: true,
                damage: Cell::new(None),
                next_scan_ms: now_ms,
                now_ms,
                unix_ms_at_zero: 0,
                drained: false,
            },
            connections: Connections::default(),
        }
    }

    /// Whether clients are let in: a leader is known and has committed in its term. They are let in without a leader,
    /// too, if no majority can be reached, or if no leader was heard of for three election timeouts: the state from
    /// before and the status of this member can be read without one.
    pub fn is_ready(&self) -> bool {
        let node = &self.core.node;
        let applied = node.applier.applied_index();
        // A member that has never been part of a working cluster has nothing to show.
        let has_state = applied > FOUNDING_INDEX && applied >= node.raft().commit_index().0;
        let is_alone = node.raft().leader().is_none() && node.lacks_majority();
        node.is_ready() || (has_state && (is_alone || node.is_leaderless()))
    }

    /// Lets clients in before this member can serve them, or ends that. It tells how far it is, and nothing else.
    pub fn serve_early(&mut self, is_early: bool) {
        self.core.is_early = is_early;
    }

    pub fn is_early(&self) -> bool {
        self.core.is_early
    }

    pub fn node(&self) -> &Node {
        &self.core.node
    }

    /// For the transport between members, which tells the node about its connections.
    pub fn node_mut(&mut self) -> &mut Node {
        &mut self.core.node
    }

    pub fn metrics(&mut self) -> &mut Metrics {
        &mut self.core.metrics
    }

    /// Ends the server. Another one can go on with its metrics, which take a while to set up.
    pub fn into_metrics(self) -> Metrics {
        self.core.metrics
    }

    /// What the clock of the machine shows when the time that is handed in is `now_ms`. It may be set, and goes on
    /// while the machine sleeps, so this is to be told again and again; only what others read by such a clock
    /// is judged by it.
    pub fn set_wall_clock(&mut self, unix_ms: u64, now_ms: u64) {
        self.core.unix_ms_at_zero = unix_ms.saturating_sub(now_ms);
    }

    /// The part of a turn that others wait for: what is new for the log and for other members, before
    /// anything is applied. Returns how many entries there are to apply, which takes its time.
    pub fn begin_turn(&mut self, now_ms: u64) -> usize {
        let core = &mut self.core;
        core.now_ms = now_ms;
        core.abandon_proposals(&mut self.connections);
        core.request_read_index();
        core.node.begin_turn(now_ms, &mut core.messages);
        core.node.unapplied()
    }

    /// Moves everything forward. `Err` means that the store is damaged: the member must stop.
    pub fn turn(&mut self, now_ms: u64) -> Result<(), Corruption> {
        let core = &mut self.core;
        core.now_ms = now_ms;
        core.drained = false;
        core.reset_search_budget();
        core.resume_keep_alives(&mut self.connections);
        core.abandon_proposals(&mut self.connections);
        core.request_read_index();
        let mut output = std::mem::take(&mut core.output);
        let began = core.metrics.clock();
        let result = core.node.turn(now_ms, &mut output);
        if !output.outcomes.is_empty() {
            let mean_s = (core.metrics.clock() - began) / output.outcomes.len() as f64;
            for outcome in output.outcomes.drain(..) {
                core.record_apply_duration(&outcome, mean_s);
                core.finish_proposal(&mut self.connections, outcome);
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
        }
        for context in output.reads.drain(..) {
            core.finish_reads(&mut self.connections, context);
        }
        core.output = output;
        result?;
        self.resume_parked();
        self.resume_large_requests();
        let core = &mut self.core;
        core.serve_loaded_reads(&mut self.connections);
        core.resume_postponed(&mut self.connections);
        core.feed_watchers(&mut self.connections)?;
        core.feed_searches(&mut self.connections);
        core.node.background(now_ms)?;
        core.feed_streams(&mut self.connections);
        self.resume_watch_requests();
        let core = &mut self.core;
        core.feed_backups(&mut self.connections);
        core.step_lease_lists(&mut self.connections);
        core.step_hashes(&mut self.connections);
        core.finish_waiting(&mut self.connections);
        core.notify_progress(&mut self.connections, now_ms);
        core.expire(&mut self.connections, now_ms);
        if core.node.is_leaderless() {
            self.end_streams_without_leader();
        }
        self.connections.timeout(now_ms);
        if let Some(corruption) = self.core.damage.take() {
            self.core.node.report_damage(corruption);
        }
        Ok(())
    }

    /// Begins the end: clients are told to go elsewhere, streams end, calls in progress are finished.
    ///
    /// A leader hands leadership over first, so that the others need not miss it. That takes an
    /// election timeout at most.
    pub fn stop(&mut self, _now_ms: u64) {
        self.core.stopping = true;
        if self.core.node.raft().is_leader()
            && let Some(to) = self.core.node.successor()
        {
            // It fails only for who is no voter.
            let _ = self.core.node.transfer_leadership(to);
        }
        self.core.node.stop();
        for id in self.connections.ids() {
            let Some(connection) = self.connections.touch(id) else { continue };
            let streams: Vec<_> =
                connection.calls.iter().map(|(stream, call)| (*stream, call.is_stream())).collect();
            for (stream, _) in streams.into_iter().filter(|(_, endless)| *endless) {
                self.fail(id, stream, error::STOPPED);
            }
            let Some(connection) = self.connections.touch(id) else { continue };
            match connection.h2() {
                Some(mut h2) => h2.go_away(b""),
                None => connection.close_after_flush(),
            }
        }
    }

    /// Whether, after `stop`, no call waits for an answer.
    pub fn is_drained(&self) -> bool {
        let core = &self.core;
        core.proposals.is_empty()
            && core.reads.is_empty()
            && !core.large_requests.has_complete()
            && core.kv.cold.is_empty()
            && core.kv.loaded.is_empty()
            && core.auth.passwords.is_empty()
            && core.workers.iter().all(Relay::is_flushed)
            && core.node.raft().transfer_target().is_none()
    }

    /// Whether the store holds everything that was applied, or cannot be made to.
    pub fn is_stopped(&self) -> bool {
        self.core.node.is_stopped()
    }

    /// When `turn` has to be called at the latest.
    pub fn next_deadline(&self, now_ms: u64) -> u64 {
        let core = &self.core;
        let behind = core.watch.is_behind || core.streaming.is_behind;
        let has_queued_work = core.lease.key_checks.is_awaited()
            || core.locks.searches.is_busy()
            || core.blocked.is_behind;
        let busy = core.drained || behind || has_queued_work;
        if busy
            || core.reads.has_new()
            || !core.kv.loaded.is_empty()
            || !(core.maintenance.hashes.is_empty()
                || core.node.is_loading(core.maintenance.hash_pages))
            || !core.lease.lists.is_empty()
        {
            return now_ms;
        }
        let mut deadline = core.node.next_deadline(now_ms).min(self.connections.next_timeout());
        deadline = deadline.min(core.large_requests.next_deadline_ms().max(now_ms));
        let waits = !core.proposals.is_empty()
            || !core.maintenance.transfers.is_empty()
            || !core.auth.passwords.is_empty()
            || !core.auth.parked.is_empty()
            || !core.blocked.is_empty();
        if waits || !core.reads.none_in_flight() {
            deadline = deadline.min(core.next_scan_ms);
        }
        if let Some(((due, _), ())) = core.watch.progress.first_key_value() {
            deadline = deadline.min(*due);
        }
        deadline
    }

    /// A message of another member, which the transport has seen to come from there.
    pub fn receive_peer(&mut self, from: NodeId, message: PeerMessage, now_ms: u64) {
        self.core.node.receive(from, message, now_ms);
    }

    /// What the last turns have for other members, to be sent at once.
    pub fn take_messages(&mut self) -> Vec<(NodeId, PeerMessage)> {
        std::mem::take(&mut self.core.messages)
    }

    /// Whether the other members or their addresses have changed since the last call.
    pub fn take_peers_changed(&mut self) -> bool {
        std::mem::take(&mut self.core.peers_changed)
    }

    /// Why this member has to end, if it has. To be asked after each turn.
    pub fn stop_reason(&self) -> Option<StopReason> {
        self.core.node.stop_reason()
    }

    pub fn next_log_op(&mut self, now_us: u64) -> Option<(wal::OpId, wal::Op)> {
        self.core.node.next_log_op(now_us)
    }

    /// Whether the next turn takes about as long as a write of the log, or longer.
    pub fn has_long_work(&self) -> bool {
        let core = &self.core;
        core.node.unapplied() >= limits::LONG_ITERATION_ENTRIES
            || core.streaming.is_behind
            || core.watch.is_behind
    }

    /// See [`Node::next_log_write_ahead`].
    pub fn next_log_write_ahead(&mut self) -> Option<(wal::OpId, wal::Op)> {
        self.core.node.next_log_write_ahead()
    }

    pub fn log_op_done(&mut self, op: wal::OpId, now_us: u64) {
        self.core.node.log_op_done(op, now_us);
    }

    /// The answers of a turn are sent. In how many microseconds the log is to be asked again.
    pub fn answers_sent(&mut self, now_us: u64) -> Option<u64> {
        self.core.node.answers_sent(now_us)
    }

    pub fn log_no_space(&mut self, op: wal::OpId) {
        self.core.node.log_no_space(op);
    }

    pub(crate) fn log_write_no_space(&mut self) {
        self.core.node.log_write_no_space();
    }

    pub fn next_store_op(&mut self) -> Option<(store::OpId, store::Op)> {
        self.core.node.next_store_op()
    }

    pub fn store_op_done(&mut self, op: store::OpId, now_ms: u64) {
        self.core.node.store_op_done(op, now_ms);
    }

    /// Pages that requests wait for, to be read into memory on another thread.
    pub fn next_page_load(&mut self) -> Option<PageLoad> {
        self.core.node.next_page_load()
    }

    pub fn pages_loaded(&mut self, number: u64) {
        self.core.node.pages_loaded(number);
        let kv = &mut self.core.kv;
        kv.loaded.extend(kv.cold.remove(&number).unwrap_or_default());
    }

    /// Bytes of the store's file to be read on another thread before `scrub` is called.
    pub fn take_scrub_window(&mut self) -> Option<std::ops::Range<u64>> {
        self.core.output.scrub_window.take()
    }

    pub fn scrub(&mut self, now_ms: u64) {
        self.core.node.scrub(now_ms);
    }

    /// Memory for the store's dirty pages, made ready by another thread.
    pub fn give_store_memory(&mut self, memory: store::FrameMemory) {
        self.core.node.applier.store.give_memory(memory);
    }

    pub fn store_no_space(&mut self, op: store::OpId, now_ms: u64) {
        self.core.node.store_no_space(op, now_ms);
    }

    /// The next thing to do to the file of a state that arrives from another member.
    pub fn next_snapshot_op(&mut self) -> Option<SnapshotOp> {
        self.core.node.next_snapshot_op()
    }

    pub fn snapshot_created(&mut self, store: Store) {
        self.core.node.snapshot_created(store);
    }

    pub fn snapshot_store_op_done(&mut self, op: store::OpId) {
        self.core.node.snapshot_store_op_done(op);
    }

    pub fn snapshot_no_space(&mut self, op: Option<store::OpId>) {
        self.core.node.snapshot_no_space(op);
    }

    pub fn snapshot_unusable(&mut self) {
        self.core.node.snapshot_unusable();
    }

    pub fn snapshot_discarded(&mut self) {
        self.core.node.snapshot_discarded();
    }

    pub fn snapshot_installed(&mut self, now_ms: u64) {
        self.core.node.snapshot_installed(now_ms);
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

    /// Milliseconds since 1970, by the clock that the machine shows to others.
    fn unix_ms(&self) -> u64 {
        self.unix_ms_at_zero.saturating_add(self.now_ms)
    }

    /// The bound on one message of a client.
    fn message_bytes_max(&self) -> usize {
        self.options.max_request_bytes + limits::GRPC_OVERHEAD_BYTES
    }

    fn notice(&mut self, connections: &mut Connections, notice: &Notice) {
        match notice {
            Notice::LeaseRevoked(_) | Notice::AlarmsChanged => {}
            Notice::LeaseGranted { ttl_s } => {
                self.metrics.observe(Timing::LeaseTtl, *ttl_s as f64);
            }
            Notice::MembersChanged => self.peers_changed = true,
            Notice::ClusterVersionChanged { from } => self.cluster_version_changed(from),
            Notice::StateReplaced => {
                self.watch.hub.replaced(self.node.applier.mvcc.current_revision());
                self.end_backups(connections);
                self.end_large_responses(connections);
                self.restart_lease_lists();
                self.restart_search();
            }
        }
    }

    /// Calls that wait for work in the background to be done.
    fn finish_waiting(&mut self, connections: &mut Connections) {
        self.finish_compactions(connections);
        self.finish_defragments(connections);
        self.finish_transfers(connections);
    }
}
