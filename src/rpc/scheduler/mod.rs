//! Shares the processor and the log among clients.
//!
//! A unary call starts at once unless the [`Resource`] that it needs is saturated. Otherwise it waits in a flow of its
//! connection ([`flows`]), and a [`FairQueue`] chooses the next flow. All work is counted in the unit of `store::cost`.
//! Work that takes far longer than its estimate costs more (`node::Stopwatch`).
//!
//! Streamed responses and the requests of streams have a flow too ([`streams`]), and so have long reads ([`tasks`]).
//! They share the budget of the reads.
//!
//! Health checks and the messages of other members never wait here, and modest lease renewals go first.
//!
//! Invariant: a flow with jobs is in exactly one of the lists of [`Scheduler`].

pub mod fair_queue;
pub mod flows;
pub mod job;
mod least_cost;
mod lock_writes;
mod long_txn;
mod orphans;
pub mod status;
mod streams;
pub mod tasks;
mod turn_budget;
mod write_window;

use bytes::Bytes;

use super::error::{self, RpcError};
use super::method::{Kind, Method};
use super::reads::Read;
use super::services::kv::decode::{DecodedRequest, ValidRequest};
use super::transport::connection::{Caller, ConnId, Connection, Connections};
use super::{Core, limits};
use crate::apply::envelope;
use fair_queue::{FairQueue, Tier, User};
pub use job::Class;
use job::{Job, JobMemory, Work};
use streams::{Streams, StreamsId};
use tasks::Task;
use turn_budget::TurnBudget;
use write_window::WriteWindow;

/// The saturated resource that delays a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resource {
    Cpu,
    /// Earlier writes must be applied, or the store must write its pages.
    Log,
    /// The client must read earlier responses.
    Output,
    /// The pages of earlier reads must be loaded.
    Disk,
}

impl Resource {
    pub const ALL: [Resource; 4] = [Resource::Cpu, Resource::Log, Resource::Output, Resource::Disk];

    pub fn name(self) -> &'static str {
        match self {
            Resource::Cpu => "cpu",
            Resource::Log => "log",
            Resource::Output => "output",
            Resource::Disk => "disk",
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum FlowId {
    Calls(ConnId, Class),
    Streams(StreamsId),
    Task(Task),
    /// The renewals of a user that followers have passed on.
    Delegated,
}

#[derive(Default)]
pub(crate) struct Scheduler {
    reads: FairQueue<FlowId>,
    writes: FairQueue<FlowId>,
    /// The flows whose first job cannot start, although other jobs could.
    blocked: Vec<(User, ConnId, Class)>,
    memory: JobMemory,
    pub streams: Streams,
    /// The number of flows of large writes in these lists.
    large_flows: usize,
    /// The size of the large write that was next when the log had no room for it. Smaller ones must not starve it.
    large_bytes: Option<usize>,
    long_txns: long_txn::LongTxns,
    pub budget: TurnBudget,
    /// The cost of the calls that have run since the last turn.
    spent: u64,
    /// The cost that proposing writes has had beyond their estimates since the last turn.
    write_excess: u64,
    /// The cost of receiving the input since the last turn.
    pub received: u64,
    /// The cost of checking JWTs since the last turn.
    pub token_cost: u64,
    /// The number of health checks that were answered without queueing since the last turn.
    pub passed_checks: usize,
    pub window: WriteWindow,
    pub orphans: orphans::Orphans,
}

impl Scheduler {
    pub fn is_idle(&self) -> bool {
        self.reads.is_empty() && self.writes.is_empty() && self.blocked.is_empty()
    }

    pub fn has_blocked(&self) -> bool {
        !self.blocked.is_empty()
    }

    pub fn has_reads(&self) -> bool {
        !self.reads.is_empty()
    }

    pub fn has_large_writes(&self) -> bool {
        self.large_flows > 0
    }

    fn queue(&mut self, class: Class) -> &mut FairQueue<FlowId> {
        if class.is_write() { &mut self.writes } else { &mut self.reads }
    }

    /// With many calls and credit, a connection is modest unless that tier is the more crowded one. Without credit, it needs
    /// very few, because backpressure leaves a flood of many connections with few calls on each.
    fn is_modest(&mut self, connection: &Connection, user: User, class: Class) -> bool {
        let queue = self.queue(class);
        match connection.flows.credit {
            0 => connection.unary_calls() <= limits::FEW_CALLS / 2,
            _ => {
                connection.has_few_calls()
                    || queue.waiting(user, Tier::Modest) <= queue.waiting(user, Tier::Busy)
            }
        }
    }

    /// Lists a flow that has jobs. With an `obstacle`, it is blocked.
    fn list(
        &mut self,
        connection: &mut Connection,
        (user, class): (User, Class),
        obstacle: Option<Resource>,
    ) {
        let needed = if class.is_write() { Resource::Log } else { Resource::Cpu };
        connection.flows.get_mut(class).waits_for = obstacle.or(Some(needed));
        match obstacle {
            Some(_) => self.blocked.push((user, connection.id, class)),
            None => {
                let tier = match connection.flows.get(class).first() {
                    Some(job) if class == Class::LargeWrite => Tier::of_large(job.entry_bytes()),
                    _ => class.tier(self.is_modest(connection, user, class)),
                };
                connection.flows.get_mut(class).modest_user =
                    (tier == Tier::Modest).then_some(user);
                self.queue(class).push(user, FlowId::Calls(connection.id, class), tier)
            }
        }
    }

    /// Counts work of this turn that the scheduler has not measured.
    pub fn charge(&mut self, cost: u64) {
        self.spent += cost;
    }
}

impl Core {
    /// Starts a unary call whose request is complete, or queues it.
    #[inline]
    pub(crate) fn call(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        message: Bytes,
        decoded: Option<DecodedRequest>,
    ) {
        let decoded = decoded.or_else(|| self.decode_kv(caller.method, &message));
        match Class::of_call(caller.method, message.len(), decoded.as_ref()) {
            class if self.waits_for_signature(connections, caller) => {
                let class = class.unwrap_or(Class::Scan);
                self.enqueue(connections, class, caller, Work::Call(message, decoded));
            }
            Some(class)
                if !self.waits_for_streams(caller.method)
                    && self.may_start(connections, caller.connection, class) =>
            {
                self.start_call(connections, class, caller, message, decoded);
            }
            Some(class) => self.enqueue(connections, class, caller, Work::Call(message, decoded)),
            None => self.serve(connections, caller, message, decoded),
        }
    }

    /// Whether a unary call must wait although its resource is free, because its JWT is not checked on arrival.
    #[inline]
    pub(crate) fn waits_for_signature(
        &self,
        connections: &mut Connections,
        caller: Caller,
    ) -> bool {
        self.scheduler.token_cost > 0
            && caller.method != Method::HealthCheck
            && connections
                .get(caller.connection)
                .is_some_and(|it| self.defers_token(it, caller.stream))
    }

    /// Whether the entry of a call would wait for the check of the streams, and later entries with it.
    #[inline]
    fn waits_for_streams(&self, method: Method) -> bool {
        use Method::{
            AuthEnable, RoleDelete, RoleGrantPermission, RoleRevokePermission, UserRevokeRole,
        };
        self.node.is_stream_check_behind()
            && matches!(
                method,
                AuthEnable
                    | RoleDelete
                    | RoleGrantPermission
                    | RoleRevokePermission
                    | UserRevokeRole
            )
    }

    /// Serves a read from the applied state, or queues it.
    #[inline]
    pub(crate) fn schedule_read(&mut self, connections: &mut Connections, read: Read) {
        if let Some((mut class, caller)) = Class::of_read(&read).zip(read.caller())
            && !self.may_start(connections, caller.connection, class)
        {
            if class == Class::Scan && self.is_short_list(&read) {
                class = Class::Read;
            }
            return self.enqueue(connections, class, caller, Work::Read(read));
        }
        match read {
            // Health checks are not charged here, or a flood of them would leave no budget for queued reads.
            Read::Http(..) => self.serve_read(connections, read),
            read => _ = self.measure(|core| core.serve_read(connections, read)),
        }
    }

    /// Whether a call of `class` need not wait.
    #[inline]
    pub(crate) fn may_start(
        &mut self,
        connections: &mut Connections,
        id: ConnId,
        class: Class,
    ) -> bool {
        self.scheduler.queue(class).is_empty()
            && self.has_room(class)
            && connections.get(id).is_some_and(|it| {
                it.flows.get(class).waits_for.is_none() && self.obstacle(it, class).is_none()
            })
    }

    /// Whether the next flow in the queue for `class` may be served.
    #[inline]
    pub(crate) fn has_room(&self, class: Class) -> bool {
        if !class.is_write() {
            return self.scheduler.spent < self.scheduler.budget.reads();
        }
        let budget = self.scheduler.budget;
        self.scheduler.window.has_room(
            budget.write_window(),
            self.node.unapplied() > 0,
            self.now_ms,
        ) && self.scheduler.write_excess < budget.apply()
            && self.may_propose()
    }

    /// Whether writes must trickle, because the store or the watchers are behind.
    #[inline]
    fn is_choked(&self) -> bool {
        self.node.is_choked() || self.watch.is_late()
    }

    #[inline]
    fn may_propose(&self) -> bool {
        // While the store is behind, one cheap write a millisecond keeps the modest clients going.
        let may_trickle =
            || self.scheduler.window.may_trickle(self.now_ms) && !self.node.is_overrun();
        self.node.has_free_proposals() && (!self.is_choked() || may_trickle())
    }

    /// The reason why the next call of one flow cannot start, although those of others may.
    #[inline]
    fn obstacle(&self, connection: &mut Connection, class: Class) -> Option<Resource> {
        // Each streamed response takes memory, and an equal part of the time for all of them.
        let has_many_streams = class == Class::Scan
            && connection.large_ranges >= limits::CONNECTION_LARGE_RANGES
            && self.scheduler.streams.large_ranges() >= limits::LARGE_RANGES_SOFT;
        if has_many_streams || connection.is_full_for(class) {
            return Some(Resource::Output);
        }
        let is_throttled =
            || !self.scheduler.window.may_trickle_costly(class, self.now_ms) && self.is_choked();
        let is_held = match class {
            Class::Read | Class::Scan => {
                let is_cold = || connection.page_load.is_some_and(|it| self.node.has_page_load(it));
                let waits = self.node.is_disk_saturated()
                    && (class == Class::Scan || is_cold() || self.node.is_page_load_full());
                return waits.then_some(Resource::Disk);
            }
            Class::CostlyWrite => {
                let first = connection.flows.get(class).first();
                is_throttled() || first.is_some_and(|it| self.waits_for_streams(it.caller.method))
            }
            Class::Usage => return self.inspect.is_full(Method::Usage).then_some(Resource::Cpu),
            Class::History => {
                return self.inspect.is_full(Method::History).then_some(Resource::Cpu);
            }
            // Some of these calls write, such as those that change members.
            Class::Other => self.node.is_overrun(),
            Class::LargeWrite => {
                let first = connection.flows.get(class).first();
                if self.scheduler.long_txns.is_busy()
                    && first.and_then(Job::unvalidated_txn).is_some()
                {
                    return Some(Resource::Cpu);
                }
                // One response of such a transaction can take tens of megabytes, too much for each connection to have one.
                let responses = &connection.large_responses;
                if let Some(Job { work: Work::Call(_, Some(txn)), .. }) = first
                    && txn.is_long_txn()
                    && responses.fair_share_of(2).is_some()
                    && self.scheduler.long_txns.is_paced(txn.parts, responses.total(), self.now_ms)
                {
                    return Some(Resource::Output);
                }
                self.scheduler.large_bytes.is_some()
                    || is_throttled()
                    || first
                        .is_some_and(|it| connection.large.is_held(it.caller.stream, self.now_ms))
            }
            _ => false,
        };
        is_held.then_some(Resource::Log)
    }

    /// Passes a call to its handler, and returns its cost.
    #[inline]
    pub(crate) fn start_call(
        &mut self,
        connections: &mut Connections,
        class: Class,
        mut caller: Caller,
        message: Bytes,
        mut decoded: Option<DecodedRequest>,
    ) -> u64 {
        if !class.is_write() {
            return self.measure(|core| core.serve(connections, caller, message, decoded));
        }
        let Some(connection) = connections.get(caller.connection) else { return 0 };
        let parts = decoded.as_ref().map_or(0, |it| it.unbounded_parts);
        (caller.class, caller.cost) =
            (class, connection.flows.estimate(class, message.len(), parts));
        let is_cheap = decoded.as_ref().is_some_and(|it| it.is_cheap);
        // Proposing a cheap write only copies it.
        let lap = (!is_cheap).then(|| self.node.start_lap());
        if let Some(decoded) = &mut decoded
            && let Ok(ValidRequest::LongTxn { cost }) = decoded.request
        {
            decoded.request = Ok(ValidRequest::Write(envelope::Kind::Txn));
            self.scheduler.long_txns.note_start(decoded.parts, self.now_ms);
            caller.cost =
                caller.cost.max(cost.expect("a long transaction starts once it is validated"));
        }
        if let Some(decoded) = decoded.as_ref().filter(|_| !is_cheap) {
            let least = decoded.parts.saturating_mul(4 * limits::TXN_PART_COST as u32);
            caller.cost = caller.cost.max(least);
        }
        let parts = match &decoded {
            Some(decoded) if decoded.request.is_ok() => decoded.unbounded_parts,
            _ => u16::from(caller.method == Method::LeaseRevoke),
        };
        if parts > 0 {
            let least = self.least_cost(caller.method, &message, parts, caller.cost.into());
            caller.cost = caller.cost.max(least as u32);
        }
        // The estimate of a new flow is far too high for a write of a few keys.
        let work = if is_cheap { 0 } else { caller.cost.into() };
        let share = self.count_write(caller, message.len(), work);
        let before = self.scheduler.token_cost;
        self.serve(connections, caller, message, decoded);
        // The estimate of the write is for applying it, which a refused one never is.
        let excess = lap.map_or(0, |it| it.excess(limits::CALL_COST));
        self.scheduler.write_excess += excess;
        share + self.scheduler.token_cost - before + excess
    }

    /// Counts a write towards the rate of throttled ones. Returns the cost for its client's share.
    #[inline]
    fn count_write(&mut self, caller: Caller, bytes: usize, work: u64) -> u64 {
        let throttled = match caller.class {
            Class::Write => bytes as u64,
            class => self.scheduler.window.add_costly(class, bytes as u64, work, self.now_ms),
        };
        let estimate = u64::from(caller.cost).min(flows::APPLIED_COST_MAX);
        // A throttled flood would need a second to spend what one interrupted entry adds to the estimate of another client.
        if self.is_choked() { estimate.min(2 * limits::CALL_COST + throttled) } else { estimate }
    }

    /// Runs `work`, charges it to this turn, and returns its cost.
    #[inline]
    pub(crate) fn measure(&mut self, work: impl FnOnce(&mut Core)) -> u64 {
        let (before, lap) = (self.scheduler.spent, self.node.start_lap());
        let estimate = self.estimate(work);
        let excess = lap.excess(self.scheduler.spent - before);
        self.scheduler.spent += excess;
        estimate + excess
    }

    /// Like [`Core::measure`], for work within a step that the clock measures already.
    #[inline]
    pub(crate) fn estimate(&mut self, work: impl FnOnce(&mut Core)) -> u64 {
        self.estimate_from(limits::CALL_COST, work)
    }

    /// Like [`Core::estimate`], for work that costs `base` without its use of the store.
    #[inline]
    pub(crate) fn estimate_from(&mut self, base: u64, work: impl FnOnce(&mut Core)) -> u64 {
        let total = |core: &Core| core.node.applier.store.cost() + core.json_cost.get();
        let before = total(self);
        work(self);
        let cost = base + total(self).saturating_sub(before);
        self.scheduler.spent += cost;
        cost
    }

    pub(crate) fn enqueue(
        &mut self,
        connections: &mut Connections,
        class: Class,
        caller: Caller,
        work: Work,
    ) {
        let connection = connections.get(caller.connection);
        // The call may have ended while it waited for its read index.
        let Some(connection) = connection.filter(|it| it.calls.contains_key(&caller.stream)) else {
            return;
        };
        if !connection.flows.push(class, self.scheduler.memory.job(class, caller, work)) {
            return self.fail_job(connections, caller, error::TOO_MANY_REQUESTS);
        }
        if connection.flows.get(class).waits_for.is_none() {
            self.identify(connection, caller.stream);
            self.scheduler.large_flows += usize::from(class == Class::LargeWrite);
            self.scheduler.list(connection, (connection.client.share(), class), None);
        } else if let Some(user) = connection.flows.get(class).modest_user
            && !self.scheduler.is_modest(connection, user, class)
        {
            connection.flows.get_mut(class).modest_user = None;
            // An equal share among thousands of modest connections is too little for this one.
            self.scheduler.queue(class).make_busy(user, FlowId::Calls(connection.id, class));
        }
    }

    fn fail_job(&mut self, connections: &mut Connections, caller: Caller, error: RpcError) {
        match caller.method {
            // Its response may have begun.
            Method::Observe => self.fail(connections, caller.connection, caller.stream, error),
            _ => self.reply(connections, caller, Err(error)),
        }
    }

    /// Proposes waiting writes, as far as the log has room. This precedes the node's turn, which sends them.
    pub(crate) fn run_waiting_writes(&mut self, connections: &mut Connections) {
        if self.scheduler.long_txns.is_busy() {
            self.step_long_txn(connections);
        }
        if self.scheduler.is_idle() {
            return;
        }
        self.run_queue(connections, Class::Write);
    }

    /// Serves waiting reads with the rest of this turn's budget. The entries of this turn have had `apply_cost`.
    pub(crate) fn run_waiting_reads(&mut self, connections: &mut Connections, apply_cost: u64) {
        self.unblock(connections);
        self.scheduler.offer_streams();
        self.offer_tasks();
        for user in self.lease.delegated.users() {
            self.scheduler.reads.push(user, FlowId::Delegated, Tier::Renewals);
        }
        self.run_queue(connections, Class::Read);
        let Scheduler { spent, write_excess, received, token_cost, .. } = &mut self.scheduler;
        (*spent, *write_excess, *received, *token_cost) = (0, 0, 0, 0);
        self.scheduler.passed_checks = 0;
        let busy = connections.waiting.holders() + self.scheduler.streams.flows();
        let late_cost = self.node.late_apply_ms().map(|ms| match self.node.is_in_long_entry() {
            // One long entry is no sign that this member is slower than the others, so reads skip no turn.
            true => limits::TURN_COST,
            false => turn_budget::late_cost(apply_cost, ms),
        });
        self.scheduler.budget = self.scheduler.budget.next(busy, late_cost);
        self.node.set_batch_cost(self.scheduler.budget.batch());
    }

    /// Returns the flows whose obstacle is gone to their queues.
    fn unblock(&mut self, connections: &mut Connections) {
        self.scheduler.large_bytes.take_if(|bytes| self.node.has_room_for(*bytes));
        for (user, id, class) in std::mem::take(&mut self.scheduler.blocked) {
            if let Some(connection) = self.keep_listed(connections, (id, class)) {
                let obstacle = self.obstacle(connection, class);
                self.scheduler.list(connection, (user, class), obstacle);
            }
        }
    }

    /// Returns the connection of a flow that was taken from a list, if the flow has jobs and must be listed again.
    fn keep_listed<'c>(
        &mut self,
        connections: &'c mut Connections,
        (id, class): (ConnId, Class),
    ) -> Option<&'c mut Connection> {
        match connections.get(id) {
            Some(connection) if connection.flows.get(class).len() > 0 => return Some(connection),
            Some(connection) => connection.flows.get_mut(class).waits_for = None,
            None => {}
        }
        self.scheduler.large_flows -= usize::from(class == Class::LargeWrite);
        None
    }

    /// Serves the flows in the queue that has those of `class`.
    fn run_queue(&mut self, connections: &mut Connections, class: Class) {
        // Refused writes leave the window empty, so that does not end this loop.
        let mut total = 0;
        let is_short = !class.is_write() && self.node.is_in_long_entry();
        let spent_max =
            if is_short { self.scheduler.spent + limits::LONG_ENTRY_READS_COST } else { u64::MAX };
        while total < self.scheduler.budget.write_window()
            && self.scheduler.spent < spent_max
            && self.has_room(class)
            && let Some((user, flow)) = self.scheduler.queue(class).pop()
        {
            match flow {
                FlowId::Calls(id, class) => {
                    let (cost, obstacle) = self.run_flow(connections, (id, class));
                    total += cost;
                    self.scheduler.queue(class).charge(user, flow, cost);
                    if let Some(connection) = self.keep_listed(connections, (id, class)) {
                        self.scheduler.list(connection, (user, class), obstacle);
                    }
                }
                FlowId::Task(task) => {
                    let cost = self.run_task(connections, task);
                    self.scheduler.reads.charge(user, flow, cost);
                }
                FlowId::Delegated => {
                    let (mut cost, mut has_more) = (0, true);
                    while has_more && cost < limits::QUANTUM_COST {
                        cost += self.measure(|core| has_more = core.serve_delegated(user));
                    }
                    self.scheduler.reads.charge(user, flow, cost);
                    if has_more {
                        self.scheduler.reads.push(user, flow, Tier::Renewals);
                    }
                }
                FlowId::Streams(id) => {
                    let (cost, has_more) = self.run_streams(connections, id);
                    self.scheduler.reads.charge(user, flow, cost);
                    if has_more {
                        self.scheduler.reads.push(user, flow, id.1);
                    }
                }
            }
        }
    }

    /// Runs several jobs of one flow, so that their responses share a system call. Returns their cost.
    fn run_flow(
        &mut self,
        connections: &mut Connections,
        (id, class): (ConnId, Class),
    ) -> (u64, Option<Resource>) {
        let mut cost = 0;
        while cost < limits::QUANTUM_COST
            && (!class.is_write() || self.may_propose())
            && let Some(connection) = connections.get(id)
        {
            if let obstacle @ Some(_) = self.obstacle(connection, class) {
                return (cost, obstacle);
            }
            if class == Class::LargeWrite
                && let Some(bytes) = connection.flows.get(class).first().map(Job::entry_bytes)
                && !self.node.has_room_for(bytes)
            {
                self.scheduler.large_bytes = Some(bytes);
                return (cost, Some(Resource::Log));
            }
            if class == Class::LargeWrite
                && let Some(job) = connection.flows.get_mut(class).first_mut()
            {
                if let Some(message) = job.unvalidated_txn() {
                    cost += self.scheduler.long_txns.begin(job.caller, message);
                    return (cost, Some(Resource::Cpu));
                }
                if let Some(decoding) = job.decode_txn(self.options.max_txn_ops) {
                    cost += decoding;
                    continue;
                }
            }
            let Some(job) = connection.flows.pop(class) else { break };
            let (caller, work) = self.scheduler.memory.unbox(job);
            cost += self.run_job(connections, class, caller, work);
        }
        (cost, None)
    }

    fn run_job(
        &mut self,
        connections: &mut Connections,
        class: Class,
        mut caller: Caller,
        work: Work,
    ) -> u64 {
        if let Work::Read(read) = work {
            return self.measure(|core| core.serve_read(connections, read));
        }
        let Some(connection) = connections.get(caller.connection) else { return 0 };
        if let Some(request) = connection.large.remove(caller.stream) {
            caller = self.after_waiting(caller, request.client_deadline_ms);
        } else if !class.is_write()
            && !caller.is_clients_deadline
            && caller.method.describe().kind == Kind::Unary
        {
            caller = self.caller_for_step(caller);
        }
        // The client may have made a newer write at another member since it gave up.
        if class.is_write() && (caller.deadline_ms <= self.now_ms || connection.is_closing()) {
            self.end_late(connections, caller, error::TIMEOUT);
            return limits::CALL_COST;
        }
        match work {
            Work::Call(message, decoded) => {
                self.start_call(connections, class, caller, message, decoded)
            }
            Work::LockWrite(write, bytes) => {
                self.start_lock_write(connections, (class, caller), write, bytes)
            }
            Work::Read(_) => unreachable!("it was served above"),
        }
    }

    /// Ends the calls that have waited too long. A write has the request timeout, as if it had been proposed.
    pub(crate) fn expire_waiting(&mut self, connections: &mut Connections) {
        let scheduler = &mut self.scheduler;
        if scheduler.is_idle() && scheduler.streams.is_empty() {
            (scheduler.reads, scheduler.writes, scheduler.memory) = Default::default();
            return;
        }
        scheduler.reads.forget_idle();
        scheduler.writes.forget_idle();
        let ids =
            Vec::from_iter(connections.iter().filter(|it| !it.flows.is_empty()).map(|it| it.id));
        for (id, class) in ids.into_iter().flat_map(|id| Class::ALL.map(|class| (id, class))) {
            let (wait_ms, error) = match class {
                Class::LargeWrite => continue,
                Class::Write | Class::CostlyWrite => {
                    (self.options.request_timeout_ms, error::TIMEOUT)
                }
                _ => (limits::STALL_TIMEOUT_MS, error::TOO_MANY_REQUESTS),
            };
            while let Some(flows) = connections.get(id).map(|it| &mut it.flows)
                && flows
                    .get(class)
                    .first()
                    .is_some_and(|it| it.caller.since_ms + wait_ms <= self.now_ms)
                && let Some(job) = flows.pop(class)
            {
                self.fail_job(connections, job.caller, error.clone());
            }
        }
    }

    /// The time at which waiting calls need the next turn, unless input comes first.
    pub(crate) fn scheduler_deadline_ms(&self, now_ms: u64) -> u64 {
        let scheduler = &self.scheduler;
        if scheduler.has_reads() || self.has_tasks() || scheduler.long_txns.is_busy() {
            now_ms
        } else if !scheduler.writes.is_empty() {
            now_ms + u64::from(!self.has_room(Class::Write))
        } else if scheduler.streams.sorts.has_growing() {
            // Another list may have freed memory after this one was offered.
            now_ms + 1
        } else if scheduler.has_blocked() {
            now_ms + limits::CANCELLATION_GRACE_MS
        } else {
            u64::MAX
        }
    }
}
