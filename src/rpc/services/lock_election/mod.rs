//! Locks and elections (`v3lockpb.Lock`, `v3electionpb.Election`): recipes of several steps that the server carries
//! out for simple clients.
//!
//! Who wants a lock puts a key `name/LEASE` and has it when no key below `name/` is older. A call is a small state
//! machine over the operations that everybody has: proposals, reads, and watchers of one key. While it waits it costs
//! a watcher of the key before its own, so a release wakes one waiter. That key is found by a [`search`].
//! [`ownership`] has the rules for calls that share a key.
//!
//! The errors are those of etcd's client, which etcd's server uses for this: their code is Unknown.

mod ownership;
mod search;

pub use search::Searches;

use bytes::Bytes;

use super::kv::validate::{self, cost};
use crate::apply::envelope::Kind;
use crate::apply::{ApplyError, Reply};
use crate::grpc::Code;
use crate::mutants::{self, Mutant};
use crate::mvcc::watch::{KeyRange, NewWatcher, Recipient, WatcherSlot};
use crate::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp,
    TxnRequest, TxnResponse, request_op,
};
use crate::proto::mvccpb::event::EventType;
use crate::proto::mvccpb::{Event, KeyValue};
use crate::proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ResignRequest,
};
use crate::proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest};
use crate::rpc::encode::{Header, Message, decode};
use crate::rpc::error::{self, RpcError};
use crate::rpc::method::Method;
use crate::rpc::reads::Read;
use crate::rpc::transport::connection::{Call, Caller, Connections, StreamKey};
use crate::rpc::unary::{AfterApply, UnaryResult, apply_error};
use crate::rpc::{Core, limits};
use ownership::{Latest, OwnWrite};
use search::{Search, Wanted};

/// etcd's `defaultSessionTTL`: the lease of who brings none.
const SESSION_TTL_S: i64 = 60;

/// The watcher's id that marks it as one of a recipe; clients' ids are never that.
pub const WATCHER: i64 = i64::MIN;

const NO_LEADER_KEY: RpcError = RpcError::new(Code::Unknown, "\"leader\" field must be provided");
const NO_ELECTION_LEADER: RpcError = RpcError::new(Code::Unknown, "election: no leader");
const NOT_ELECTION_LEADER: RpcError = RpcError::new(Code::Unknown, "election: not leader");
const SESSION_EXPIRED: RpcError = RpcError::new(Code::Unknown, "mutex: session is expired");

/// What a call is for.
enum Goal {
    Lock,
    Unlock,
    Campaign { name: Bytes, value: Bytes },
    Proclaim { value: Bytes },
    Resign,
    Leader,
    Observe { announced: Bytes },
}

/// A proposal of a recipe that has been applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Granted,
    Acquired,
    Rewritten,
    Proclaimed,
    Released,
}

pub struct LockCall {
    caller: Caller,
    goal: Goal,
    /// The name with a slash: the beginning of all keys of this lock or election.
    prefix: Bytes,
    lease: i64,
    /// The caller's own key, and the revision at which it was made; 0 before.
    key: Bytes,
    revision: i64,
    write: OwnWrite,
    /// Of the answer.
    header: Header,
    watcher: Option<WatcherSlot>,
    has_waited: bool,
}

impl LockCall {
    /// Puts the call's own key.
    fn put(&self, value: Bytes) -> RequestOp {
        let (key, lease) = (self.key.clone(), self.lease);
        let put = PutRequest { key, value, lease, ..PutRequest::default() };
        RequestOp { request: Some(request_op::Request::RequestPut(put)) }
    }

    /// A new value of a key that is still the one that was put.
    fn proclamation(&self, value: Bytes) -> TxnRequest {
        let compare = vec![created_at(&self.key, self.revision)];
        TxnRequest { compare, success: vec![self.put(value)], failure: vec![] }
    }

    /// The key below its name that the call has to know.
    fn wanted(&self) -> Wanted {
        match self.goal {
            Goal::Lock | Goal::Campaign { .. } => Wanted::Before(self.revision),
            _ => Wanted::Oldest,
        }
    }

    pub fn method(&self) -> Method {
        self.caller.method
    }

    /// It has begun its answer.
    pub fn is_stream(&self) -> bool {
        matches!(self.goal, Goal::Observe { .. })
    }
}

impl Method {
    pub fn is_lock_or_election(self) -> bool {
        use Method::{Campaign, Leader, Lock, Observe, Proclaim, Resign, Unlock};
        matches!(self, Lock | Unlock | Campaign | Proclaim | Leader | Observe | Resign)
    }
}

/// The state of this service.
#[derive(Default)]
pub(crate) struct Service {
    /// Locks and elections under way.
    pub count: usize,
    /// Those of them that look for a key.
    pub searches: Searches,
    /// Mod revisions that successful calls have written.
    kept: Latest,
    /// Proposals to write a key whose calls have timed out. They may still be applied.
    pub timed_out: Latest,
}

impl Core {
    /// The one message of such a call.
    pub(crate) fn start_lock_call(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        message: Bytes,
    ) -> Result<(), RpcError> {
        if self.node.is_learner() {
            return Err(error::NOT_FOR_LEARNER);
        }
        let call = |goal, prefix: Bytes, lease, key| LockCall {
            caller,
            goal,
            prefix,
            lease,
            key,
            revision: 0,
            write: OwnWrite::default(),
            header: Header::default(),
            watcher: None,
            has_waited: false,
        };
        let below = |name: &Bytes| Bytes::from([name, &b"/"[..]].concat());
        let begin = match caller.method {
            Method::Lock => {
                let request: LockRequest = decode(message)?;
                call(Goal::Lock, below(&request.name), request.lease, Bytes::new())
            }
            Method::Campaign => {
                let CampaignRequest { name, lease, value } = decode(message)?;
                let prefix = below(&name);
                call(Goal::Campaign { name, value }, prefix, lease, Bytes::new())
            }
            Method::Unlock => {
                let request: UnlockRequest = decode(message)?;
                call(Goal::Unlock, Bytes::new(), -1, request.key)
            }
            Method::Proclaim => {
                let request: ProclaimRequest = decode(message)?;
                let leader = request.leader.ok_or(NO_LEADER_KEY)?;
                let goal = Goal::Proclaim { value: request.value };
                LockCall {
                    revision: leader.rev,
                    ..call(goal, leader.name, leader.lease, leader.key)
                }
            }
            Method::Resign => {
                let request: ResignRequest = decode(message)?;
                let leader = request.leader.ok_or(NO_LEADER_KEY)?;
                LockCall {
                    revision: leader.rev,
                    ..call(Goal::Resign, leader.name, leader.lease, leader.key)
                }
            }
            _ => {
                let request: LeaderRequest = decode(message)?;
                let goal = match caller.method {
                    Method::Observe => Goal::Observe { announced: Bytes::new() },
                    _ => Goal::Leader,
                };
                call(goal, below(&request.name), -1, Bytes::new())
            }
        };
        if self.locks.count >= limits::LOCK_CALLS_MAX {
            return Err(error::TOO_MANY_REQUESTS);
        }
        let Some(connection) = connections.touch(caller.connection) else { return Ok(()) };
        self.locks.count += 1;
        let (is_stream, lease) = (begin.is_stream(), begin.lease);
        connection.put(caller.stream, Call::LockOrElection(Box::new(begin)));
        if is_stream {
            connection.start_stream(caller.stream);
        }
        if matches!(caller.method, Method::Leader | Method::Observe) {
            self.reads.push(Read::LockOrElection(self.caller_for_step(caller)))?;
        } else if lease == 0 {
            let id = (self.node.fresh_id() & i64::MAX as u64) as i64;
            let grant = LeaseGrantRequest { id, ttl: SESSION_TTL_S };
            with_lock_call(connections, caller, |call| call.lease = id);
            let credentials = &self.credentials(connections, caller);
            let result = match self.node.admit(cost::LEASE) {
                true => self.require_user_if_enabled(credentials),
                false => Err(error::NO_SPACE),
            };
            self.lock_propose(connections, caller, result, Step::Granted, Kind::LeaseGrant, &grant);
        } else {
            self.lock_propose_write(connections, caller);
        }
        Ok(())
    }

    /// The session is there: what the call wants to change is proposed.
    fn lock_propose_write(&mut self, connections: &mut Connections, caller: Caller) {
        let request = with_lock_call(connections, caller, |call| {
            let (value, owner) = match &call.goal {
                // Without permission to read the keys of the others, a call may not wait for them. Only their number is
                // asked for, which costs nothing.
                Goal::Lock => {
                    let others = RangeRequest { count_only: true, ..search::below(&call.prefix) };
                    (Bytes::new(), Some(range(others)))
                }
                Goal::Campaign { value, .. } => (value.clone(), None),
                Goal::Proclaim { value } => {
                    return Some((Step::Proclaimed, call.proclamation(value.clone())));
                }
                Goal::Resign => {
                    return Some((Step::Released, resignation(&call.key, call.revision)));
                }
                Goal::Unlock | Goal::Leader | Goal::Observe { .. } => return None,
            };
            call.key = Bytes::from([&call.prefix, hex(call.lease).as_bytes()].concat());
            let get = RangeRequest { key: call.key.clone(), ..RangeRequest::default() };
            // The response names the key, for the case that the call has ended by then.
            let named = range(RangeRequest { keys_only: true, ..get.clone() });
            let txn = TxnRequest {
                compare: vec![created_at(&call.key, 0)],
                success: [call.put(value), named].into_iter().chain(owner.clone()).collect(),
                failure: [range(get)].into_iter().chain(owner).collect(),
            };
            Some((Step::Acquired, txn))
        });
        match request {
            Some(Some((step, txn))) => {
                let result = self.check_lock_txn(&txn);
                self.lock_propose(connections, caller, result, step, Kind::Txn, &txn);
            }
            Some(None) => {
                let key = with_lock_call(connections, caller, |call| call.key.clone());
                let request =
                    DeleteRangeRequest { key: key.unwrap_or_default(), ..Default::default() };
                let result = validate::delete_range(&request);
                let kind = Kind::DeleteRange;
                self.lock_propose(connections, caller, result, Step::Released, kind, &request);
            }
            None => {}
        }
    }

    fn check_lock_txn(&mut self, txn: &TxnRequest) -> Result<(), RpcError> {
        if !self.node.admit(cost::txn(txn)) {
            return Err(error::NO_SPACE);
        }
        validate::txn(txn, self.options.max_txn_ops)
    }

    fn lock_propose(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        validation: Result<(), RpcError>,
        step: Step,
        kind: Kind,
        request: &impl prost::Message,
    ) {
        let asking = self.caller_for_step(caller);
        let credentials = &self.credentials(connections, caller);
        let answer = match validation {
            Ok(()) => self.propose(
                credentials,
                asking,
                kind,
                &request.encode_to_vec(),
                AfterApply::LockOrElection(step),
            ),
            Err(error) => error.into(),
        };
        if let UnaryResult::Now(result) = answer {
            self.reply(connections, caller, result);
        }
    }

    /// A proposal has been applied, and maybe changed nothing.
    pub(crate) fn lock_step_applied(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        step: Step,
        result: Result<Reply, ApplyError>,
    ) {
        let reply = match result {
            Ok(reply) => reply,
            Err(error) => return self.reply(connections, caller, Err(apply_error(&error))),
        };
        let header = self.header(reply.revision);
        let txn = || <TxnResponse as prost::Message>::decode(&reply.body[..]).unwrap_or_default();
        match step {
            Step::Granted => self.lock_propose_write(connections, caller),
            Step::Released => self.reply(connections, caller, Ok(Message::new(&header, b""))),
            Step::Proclaimed if txn().succeeded => {
                self.keep(reply.revision);
                self.reply(connections, caller, Ok(Message::new(&header, b"")));
            }
            Step::Proclaimed => self.reply(connections, caller, Err(NOT_ELECTION_LEADER)),
            Step::Acquired => self.lock_key_acquired(connections, caller, reply.revision, &txn()),
            Step::Rewritten => self.lock_key_rewritten(connections, caller, reply.revision, &txn()),
        }
    }

    /// Who has no older one before it has reached its goal; others watch the one before.
    ///
    /// What has been applied here is new enough to tell: keys that are older than the own one can only go.
    fn lock_wait_for(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        before: Option<Bytes>,
        revision: i64,
    ) {
        let Some(key) = before else {
            // A lock that had to be waited for is worth nothing if its session has ended meanwhile.
            let is_checked = with_lock_call(connections, caller, |call| {
                call.has_waited && matches!(call.goal, Goal::Lock)
            });
            return match is_checked {
                Some(true) => self.lock_read_later(connections, caller),
                _ => self.lock_first_in_line(connections, caller),
            };
        };
        if with_lock_call(connections, caller, |call| call.write.is_made()) == Some(false) {
            return self.rewrite_lock_key(connections, caller, Some(key));
        }
        let range = KeyRange::new(key, Bytes::new());
        let watcher = self.lock_watcher(caller, range, revision + 1);
        self.set_lock_watcher(connections, caller, NewWatcher { no_put: true, ..watcher });
        with_lock_call(connections, caller, |call| {
            call.has_waited = true;
            call.write.needs_cleanup = true;
        });
    }

    /// The call goes on when a linearization point is reached.
    fn lock_read_later(&mut self, connections: &mut Connections, caller: Caller) {
        match self.reads.push(Read::LockOrElection(self.caller_for_step(caller))) {
            Ok(()) => {}
            Err(error) if caller.method == Method::Observe => {
                self.end_observing(connections, caller, Err(error));
            }
            Err(error) => self.reply(connections, caller, Err(error)),
        }
    }

    /// A step has failed, and with it the call.
    pub(crate) fn fail_lock_call(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        error: RpcError,
    ) {
        match caller.method {
            // etcd gives no reason.
            Method::Observe => self.end_observing(connections, caller, Ok(())),
            _ => self.reply(connections, caller, Err(error)),
        }
    }

    fn lock_watcher(
        &self,
        caller: Caller,
        range: KeyRange,
        start_revision: i64,
    ) -> NewWatcher<StreamKey> {
        NewWatcher {
            stream: StreamKey::new(caller.connection, caller.stream),
            id: WATCHER,
            range,
            start_revision,
            no_put: false,
            no_delete: false,
            prev_kv: false,
            fragment: false,
        }
    }

    /// Creates the watcher of the call, in place of the one that it had.
    fn set_lock_watcher(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        watcher: NewWatcher<StreamKey>,
    ) {
        let slot = self.watch.hub.create(watcher, self.node.applier.mvcc.current_revision());
        self.watch.is_behind |= self.watch.hub.unsynced() > 0;
        let before = with_lock_call(connections, caller, |call| call.watcher.replace(slot));
        match before {
            Some(Some(before)) => self.watch.hub.cancel(before),
            Some(None) => {}
            None => self.watch.hub.cancel(slot),
        }
    }

    /// The goal of a lock or a campaign has been reached.
    fn lock_succeed(&mut self, connections: &mut Connections, caller: Caller) {
        let message = with_lock_call(connections, caller, |call| {
            let body = match &call.goal {
                Goal::Campaign { name, .. } => {
                    let leader = LeaderKey {
                        name: name.clone(),
                        key: call.key.clone(),
                        rev: call.revision,
                        lease: call.lease,
                    };
                    let response = CampaignResponse { header: None, leader: Some(leader) };
                    prost::Message::encode_to_vec(&response)
                }
                _ => prost::Message::encode_to_vec(&LockResponse {
                    header: None,
                    key: call.key.clone(),
                }),
            };
            Message::new(&call.header, &body)
        });
        if let Some(message) = message {
            self.reply(connections, caller, Ok(message));
        }
    }

    /// A linearization point has been reached.
    pub(crate) fn lock_read_ready(&mut self, connections: &mut Connections, caller: Caller) {
        let known = with_lock_call(connections, caller, |call| (call.caller, call.key.clone()));
        let Some((caller, key)) = known else { return };
        if caller.method != Method::Lock {
            return self.start_lock_search(connections, caller);
        }
        let credentials = &self.credentials(connections, caller);
        if let Err(error) =
            self.permit_range(credentials, &RangeRequest { key, ..Default::default() })
        {
            return self.reply(connections, caller, Err(error));
        }
        let header = self.current_header();
        with_lock_call(connections, caller, |call| call.header = header);
        self.lock_first_in_line(connections, caller);
    }

    /// The search of a call is over; it may have found no key.
    fn lock_search_done(&mut self, connections: &mut Connections, caller: Caller, search: Search) {
        let revision = search.revision();
        if matches!(caller.method, Method::Lock | Method::Campaign) {
            return self.lock_wait_for(connections, caller, search.found().cloned(), revision);
        }
        let header = self.header(revision);
        match self.found_kv(&search) {
            Err(error) => self.fail_lock_call(connections, caller, error),
            Ok(found) if caller.method == Method::Observe => {
                self.observe(connections, caller, &header, found);
            }
            Ok(None) => self.reply(connections, caller, Err(NO_ELECTION_LEADER)),
            Ok(Some(kv)) => self.reply(connections, caller, Ok(leader(&header, kv))),
        }
    }

    /// Tells who leads, and watches the leader's key; without a leader, all keys of the election.
    fn observe(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        header: &Header,
        found: Option<KeyValue>,
    ) {
        let next = header.revision + 1;
        let watcher = match &found {
            Some(kv) => {
                self.lock_watcher(caller, KeyRange::new(kv.key.clone(), Bytes::new()), next)
            }
            None => {
                let prefix = with_lock_call(connections, caller, |call| call.prefix.clone());
                let Some(prefix) = prefix else { return };
                let end = search::below(&prefix).range_end;
                let watcher = self.lock_watcher(caller, KeyRange::new(prefix, end), next);
                NewWatcher { no_delete: true, ..watcher }
            }
        };
        self.set_lock_watcher(connections, caller, watcher);
        with_lock_call(connections, caller, |call| {
            if let Goal::Observe { announced } = &mut call.goal {
                *announced = found.as_ref().map_or_else(Bytes::new, |kv| kv.key.clone());
            }
        });
        if let Some(kv) = found
            && let Some(connection) = connections.touch(caller.connection)
        {
            self.metrics.sent(caller.method, 1);
            connection.send_message(caller.stream, leader(header, kv));
        }
    }

    /// The leader has gone: its successor is looked up. Until then the call has no watcher, as the same key may be put
    /// again behind others.
    fn observe_next_leader(&mut self, connections: &mut Connections, caller: Caller) {
        let watcher = with_lock_call(connections, caller, |call| call.watcher.take());
        if let Some(slot) = watcher.flatten() {
            self.watch.hub.cancel(slot);
            if mutants::is_on(Mutant::CancelTakesSuccessor) {
                with_lock_call(connections, caller, |call| call.watcher = Some(slot));
            }
        }
        self.lock_read_later(connections, caller);
    }

    /// Whoever cannot see the election any more hears no more of it.
    fn end_observing(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        result: Result<(), RpcError>,
    ) {
        if let Some(connection) = connections.touch(caller.connection)
            && let Some(Call::LockOrElection(call)) = connection.forget(caller.stream)
        {
            let code = result.as_ref().err().map_or(Code::Ok, |error| error.code);
            connection.finish_stream(caller.stream, result);
            self.metrics.handled(caller.method, code);
            self.abandon_lock_call(*call);
        }
    }

    /// Events of watchers of recipes.
    pub(crate) fn wake_lock_calls(
        &mut self,
        connections: &mut Connections,
        woken: Vec<LockEvents>,
    ) {
        for LockEvents { to, revision, events } in woken {
            let Some((connection, stream)) = connections.stream(to.stream) else { continue };
            let Some(Call::LockOrElection(call)) = connection.calls.get_mut(&stream) else {
                continue;
            };
            // Events of a watcher that the call has given up: its next watcher sees them again.
            if call.watcher != Some(to.slot) {
                continue;
            }
            let caller = call.caller;
            let Goal::Observe { announced } = &call.goal else {
                if let Some(slot) = call.watcher.take() {
                    self.watch.hub.cancel(slot);
                }
                self.start_lock_search(connections, caller);
                continue;
            };
            let mut leads = announced.clone();
            if events.is_empty() {
                // What it wanted to see is compacted.
                self.observe_next_leader(connections, caller);
            }
            for event in events {
                let is_put = event.r#type == EventType::Put as i32;
                let Some(kv) = event.kv else { continue };
                if !leads.is_empty() && kv.key != leads {
                    continue;
                }
                if !is_put {
                    self.observe_next_leader(connections, caller);
                    break;
                }
                if leads.is_empty() {
                    leads = kv.key.clone();
                    let header = self.header(kv.mod_revision);
                    self.observe(connections, caller, &header, Some(kv));
                    break;
                }
                let header = self.header(revision);
                if let Some(connection) = connections.touch(caller.connection) {
                    self.metrics.sent(caller.method, 1);
                    connection.send_message(caller.stream, leader(&header, kv));
                }
            }
        }
    }

    /// A call ends: with an answer, or with an error, which is then the client's of etcd.
    pub(crate) fn end_lock_call(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        result: Result<Message, RpcError>,
    ) -> Result<Message, RpcError> {
        if let Some(connection) = connections.get(caller.connection)
            && matches!(connection.calls.get(&caller.stream), Some(Call::LockOrElection(_)))
            && let Some(Call::LockOrElection(call)) = connection.forget(caller.stream)
        {
            connection.put(caller.stream, Call::Waiting);
            self.abandon_lock_call(*call);
        }
        result.map_err(|error| match error.code {
            Code::Canceled | Code::DeadlineExceeded => error,
            _ => RpcError { code: Code::Unknown, ..error },
        })
    }

    /// Nobody waits any more: what was put on the way to the goal is taken away.
    pub(crate) fn abandon_lock_call(&mut self, call: LockCall) {
        self.locks.count -= 1;
        if let Some(slot) = call.watcher {
            self.watch.hub.cancel(slot);
        }
        self.clean_up(&call);
    }
}

/// What a watcher of a recipe has seen.
pub struct LockEvents {
    to: Recipient<StreamKey>,
    revision: i64,
    events: Vec<Event>,
}

impl LockEvents {
    /// `fields`: each a whole field `events` of a `WatchResponse`.
    pub fn new(to: Recipient<StreamKey>, revision: i64, fields: &[&[u8]]) -> LockEvents {
        use crate::proto::etcdserverpb::WatchResponse;
        let response: WatchResponse =
            prost::Message::decode(fields.concat().as_slice()).unwrap_or_default();
        LockEvents { to, revision, events: response.events }
    }
}

/// Changes the recipe of a caller, if it is still there.
fn with_lock_call<T>(
    connections: &mut Connections,
    caller: Caller,
    change: impl FnOnce(&mut LockCall) -> T,
) -> Option<T> {
    let connection = connections.touch(caller.connection)?;
    match connection.calls.get_mut(&caller.stream) {
        Some(Call::LockOrElection(call)) => Some(change(call)),
        _ => None,
    }
}

/// As Go prints a signed number in base 16.
fn hex(lease: i64) -> String {
    let sign = if lease < 0 { "-" } else { "" };
    format!("{sign}{:x}", lease.unsigned_abs())
}

/// The comparison that a key was made at a revision; 0 is never.
fn created_at(key: &Bytes, revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Create as i32,
        key: key.clone(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
        ..Compare::default()
    }
}

fn resignation(key: &Bytes, revision: i64) -> TxnRequest {
    let delete = DeleteRangeRequest { key: key.clone(), ..Default::default() };
    let delete = RequestOp { request: Some(request_op::Request::RequestDeleteRange(delete)) };
    TxnRequest { compare: vec![created_at(key, revision)], success: vec![delete], failure: vec![] }
}

fn range(request: RangeRequest) -> RequestOp {
    RequestOp { request: Some(request_op::Request::RequestRange(request)) }
}

/// The first key of the range that stands at a place of a transaction's answer.
fn first_kv(txn: &TxnResponse, at: usize) -> Option<&KeyValue> {
    match txn.responses.get(at)?.response.as_ref()? {
        Response::ResponseRange(range) => range.kvs.first(),
        _ => None,
    }
}

fn leader(header: &Header, kv: KeyValue) -> Message {
    let response = LeaderResponse { header: None, kv: Some(kv) };
    Message::new(header, &prost::Message::encode_to_vec(&response))
}
