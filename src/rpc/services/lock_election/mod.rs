//! `v3lockpb.Lock` and `v3electionpb.Election`: the server runs the steps of locking and campaigning for its clients.
//!
//! A contender creates the key `name/LEASE`, and holds the lock when no key below `name/` is older. Each call is a
//! small state machine built from ordinary proposals, reads and watchers. A waiting call watches only the key just
//! before its own, so a release wakes one waiter. [`search`] finds that key. [`ownership`] has the rules for calls that
//! share a key.
//!
//! etcd's server implements these services with its own client library, so errors have the gRPC code Unknown.

mod cleanups;
mod ownership;
mod search;
mod takeovers;
mod writes;

pub use search::Searches;
pub use writes::LockWrite;

use bytes::Bytes;

use super::kv::validate::cost;
use super::watch::Access;
use crate::apply::envelope::Kind;
use crate::apply::{ApplyError, Reply};
use crate::auth::Auth;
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
use crate::rpc::encode::{Header, Message, decode, decode_nested};
use crate::rpc::error::{self, RpcError};
use crate::rpc::method::Method;
use crate::rpc::reads::Read;
use crate::rpc::transport::backpressure::share::Share;
use crate::rpc::transport::connection::{Call, Caller, Connections, StreamKey};
use crate::rpc::unary::apply_error;
use crate::rpc::{Core, limits};
use cleanups::Cleanups;
use ownership::{Latest, OwnWrite};
use search::{Search, Wanted};

/// The TTL of the lease that the server grants when a lock or election request names no lease (etcd's
/// `defaultSessionTTL`).
const SESSION_TTL_S: i64 = 60;

/// The watch ID of the internal watchers of lock and election calls. Clients cannot use it.
pub const WATCHER: i64 = i64::MIN;

const NO_LEADER_KEY: RpcError = RpcError::new(Code::Unknown, "\"leader\" field must be provided");
const NO_ELECTION_LEADER: RpcError = RpcError::new(Code::Unknown, "election: no leader");
const NOT_ELECTION_LEADER: RpcError = RpcError::new(Code::Unknown, "election: not leader");
const SESSION_EXPIRED: RpcError = RpcError::new(Code::Unknown, "mutex: session is expired");

/// Says which Lock or Election RPC a call is (Lock, Unlock, Campaign and so on), with the data specific to that RPC.
enum Goal {
    Lock,
    Unlock,
    Campaign { name: Bytes, value: Bytes },
    Proclaim { value: Bytes },
    Resign,
    Leader,
    Observe { announced: Box<[u8]> },
}

/// Says what a Raft proposal of a lock or election call does, such as granting a lease or creating the call's key. A
/// call can make several proposals, so this value tells it how to continue when one has been applied.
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
    /// The name of the lock or election, followed by a slash. All keys of its holder and waiters have this prefix.
    prefix: Bytes,
    lease: i64,
    /// The key that represents this caller in the lock or election.
    key: Bytes,
    revision: i64,
    write: OwnWrite,
    /// The header for the response.
    header: Header,
    watcher: Option<WatcherSlot>,
    has_waited: bool,
    /// For an Observe call that has passed its first permission check.
    access: Option<Access>,
    /// The memory of its names and values. The request, the prefix, the key and the watcher each have the name.
    pub bytes: usize,
}

impl LockCall {
    pub(super) fn access(&self) -> Option<&Access> {
        self.access.as_ref()
    }

    /// Whether this is an Observe call whose user may no longer read the election.
    pub(super) fn has_lost_access(&self, auth: &Auth) -> bool {
        let access = self.access().filter(|_| auth.losses.has_unchecked());
        access.is_some_and(|it| {
            it.has_lost(auth, (&self.prefix, &search::below(&self.prefix).range_end))
        })
    }

    /// Builds the transaction operation that writes `value` to this call's lock or election key, attached to the call's
    /// lease.
    fn put(&self, value: Bytes) -> RequestOp {
        let (key, lease) = (self.key.clone(), self.lease);
        let put = PutRequest { key, value, lease, ..PutRequest::default() };
        RequestOp { request: Some(request_op::Request::RequestPut(put)) }
    }

    /// Builds the transaction for Proclaim: it sets the value of the election leader's key, if that key still has the
    /// create revision that the caller knows.
    fn proclamation(&self, value: Bytes) -> TxnRequest {
        let compare = vec![created_at(&self.key, self.revision)];
        TxnRequest { compare, success: vec![self.put(value)], failure: vec![] }
    }

    /// Says which key this call must search for among the keys of its lock or election. Lock and Campaign need the key
    /// of the waiter just ahead, which was created last before their own. Other calls need the oldest key, which is the
    /// leader's.
    fn wanted(&self) -> Wanted {
        match self.goal {
            Goal::Lock | Goal::Campaign { .. } => Wanted::Before(self.revision),
            _ => Wanted::Oldest,
        }
    }

    pub fn method(&self) -> Method {
        self.caller.method
    }

    /// Whether this is an Observe call, the only streaming RPC of the Lock and Election services. Its response headers
    /// are sent when it starts.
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

/// The state of the Lock and Election services.
pub(crate) struct Service {
    /// Number of lock and election calls in progress.
    pub count: usize,
    /// Calls that are scanning the keys of their lock or election, to find the leader or the waiter just ahead of them.
    pub searches: Searches,
    /// The revisions at which successful Lock and Campaign calls recently wrote their keys. A key with one of these mod
    /// revisions is safe from the cleanup that deletes the keys of failed calls.
    kept: Latest,
    /// IDs of the proposals whose lock or election calls have timed out while writing their key. Such a proposal may
    /// still be applied later, and the server may then have to delete the key that it wrote.
    pub timed_out: Latest,
    pub cleanups: Cleanups,
}

impl Service {
    /// `memory` counts what ended calls leave behind.
    pub fn new(memory: Share) -> Service {
        let (searches, kept, timed_out) = Default::default();
        Service { count: 0, searches, kept, timed_out, cleanups: Cleanups::new(memory) }
    }
}

impl Core {
    /// Starts a lock or election call from its request message.
    pub(crate) fn start_lock_call(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        message: Bytes,
    ) -> Result<(), RpcError> {
        // These calls bypass `Core::unary`, which has this check for other calls.
        if self.node.is_learner() {
            return Err(error::NOT_FOR_LEARNER);
        }
        let request_bytes = message.len();
        let bytes = 4 * request_bytes;
        // A slice would keep the whole receive buffer alive.
        let message = Bytes::copy_from_slice(&message);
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
            access: None,
            bytes,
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
                // -1 means that the call needs no lease. With 0, one would be granted below.
                call(Goal::Unlock, Bytes::new(), -1, request.key)
            }
            Method::Proclaim => {
                let request: ProclaimRequest = decode_nested(message, &[1])?;
                let leader = request.leader.ok_or(NO_LEADER_KEY)?;
                let goal = Goal::Proclaim { value: request.value };
                LockCall {
                    revision: leader.rev,
                    ..call(goal, leader.name, leader.lease, leader.key)
                }
            }
            Method::Resign => {
                let request: ResignRequest = decode_nested(message, &[1])?;
                let leader = request.leader.ok_or(NO_LEADER_KEY)?;
                LockCall {
                    revision: leader.rev,
                    ..call(Goal::Resign, leader.name, leader.lease, leader.key)
                }
            }
            _ => {
                let request: LeaderRequest = decode(message)?;
                let goal = match caller.method {
                    Method::Observe => Goal::Observe { announced: Box::default() },
                    _ => Goal::Leader,
                };
                call(goal, below(&request.name), -1, Bytes::new())
            }
        };
        if self.locks.count >= limits::LOCK_CALLS_MAX {
            return Err(error::TOO_MANY_REQUESTS);
        }
        let Some(connection) = connections.touch(caller.connection) else { return Ok(()) };
        // Calls that give up a lock are never refused.
        let may_wait =
            matches!(begin.goal, Goal::Lock | Goal::Campaign { .. } | Goal::Observe { .. });
        if (may_wait && !self.admits_lasting(connection, bytes))
            || (may_wait && begin.lease == 0 && !self.admits_lease(connection))
        {
            return Err(error::TOO_MANY_REQUESTS);
        }
        self.locks.count += 1;
        let (is_stream, lease) = (begin.is_stream(), begin.lease);
        connection.put(caller.stream, Call::LockOrElection(Box::new(begin)));
        if is_stream {
            connection.start_stream(caller.stream);
        }
        if matches!(caller.method, Method::Leader | Method::Observe) {
            // The leader must be read linearizably, or a member that lags could report an old one.
            self.reads.push(Read::LockOrElection(self.caller_for_job(caller)))?;
        } else if lease == 0 {
            // As in etcd, a request without a lease gets a new session.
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
            self.write_first(connections, caller, request_bytes);
        }
        Ok(())
    }

    /// Continues a lock or election call after one of its proposals was applied, successfully or not. `step` says which
    /// proposal it was, and `index` is its log index.
    pub(crate) fn lock_step_applied(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        (step, index): (Step, u64),
        result: Result<Reply, ApplyError>,
    ) {
        let reply = match result {
            Ok(reply) => reply,
            Err(error) => return self.reply(connections, caller, Err(apply_error(&error))),
        };
        let header = self.header(reply.revision);
        let txn = || <TxnResponse as prost::Message>::decode(&reply.body[..]).unwrap_or_default();
        match step {
            Step::Granted => self.write_later(connections, caller, LockWrite::Requested),
            Step::Released => self.reply(connections, caller, Ok(Message::new(&header, b""))),
            Step::Proclaimed if txn().succeeded => {
                self.keep(reply.revision);
                self.reply(connections, caller, Ok(Message::new(&header, b"")));
            }
            Step::Proclaimed => self.reply(connections, caller, Err(NOT_ELECTION_LEADER)),
            Step::Acquired => {
                let txn = txn();
                self.note_key_written(&txn, index);
                self.lock_key_acquired(connections, caller, reply.revision, &txn);
            }
            Step::Rewritten => self.lock_key_rewritten(connections, caller, reply.revision, &txn()),
        }
    }

    /// Makes a Lock or Campaign call wait until the key `before` is deleted. That key belongs to the waiter or holder
    /// just ahead of this call. If `before` is `None`, the call is first in line and need not wait.
    ///
    /// It is safe to look up `before` on a member that lags behind the leader: keys older than the call's own key can
    /// be deleted, but no new ones can appear.
    fn lock_wait_for(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        before: Option<Bytes>,
        revision: i64,
    ) {
        let Some(key) = before else {
            // After waiting for a lock, check with a linearizable read that the session has not expired meanwhile.
            let is_checked = with_lock_call(connections, caller, |call| {
                call.has_waited && matches!(call.goal, Goal::Lock)
            });
            return match is_checked {
                Some(true) => self.lock_read_later(connections, caller),
                _ => self.lock_first_in_line(connections, caller),
            };
        };
        // A call that found its key already there must write it before it waits (rule 2 in `ownership`).
        if with_lock_call(connections, caller, |call| call.write.is_made()) == Some(false) {
            return self.write_later(connections, caller, LockWrite::Rewrite(Some(key)));
        }
        if !self.admits_watched_key(connections, caller, &key) {
            return self.fail_lock_call(connections, caller, error::TOO_MANY_REQUESTS);
        }
        let range = KeyRange::new(key, Bytes::new());
        // Start right after the revision that was searched, so that a deletion since then is not missed.
        let watcher = self.lock_watcher(caller, range, revision + 1);
        self.set_lock_watcher(connections, caller, NewWatcher { no_put: true, ..watcher });
        with_lock_call(connections, caller, |call| {
            call.has_waited = true;
            // An older key exists, so no call with this key holds the lock, and a cleanup is safe (rule 3).
            call.write.needs_cleanup = true;
        });
    }

    /// Makes a lock or election call wait for a read index. The call continues in `lock_read_ready`.
    fn lock_read_later(&mut self, connections: &mut Connections, caller: Caller) {
        match self.reads.push(Read::LockOrElection(self.caller_for_job(caller))) {
            Ok(()) => {}
            Err(error) if caller.method == Method::Observe => {
                self.end_observing(connections, caller, Err(error));
            }
            Err(error) => self.reply(connections, caller, Err(error)),
        }
    }

    /// Ends a lock or election call because one of its steps, such as a read, has failed. An Observe stream ends
    /// without an error, as in etcd.
    pub(crate) fn fail_lock_call(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        error: RpcError,
    ) {
        match caller.method {
            // etcd ends an Observe stream without an error.
            Method::Observe => {
                if let Some(connection) = connections.get(caller.connection) {
                    self.audit_refusal(connection, caller.stream, caller.method, &error);
                }
                self.end_observing(connections, caller, Ok(()));
            }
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

    /// Counts the copies of another client's `key` that the call will keep, if that is far longer than its own names.
    fn admits_watched_key(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        key: &[u8],
    ) -> bool {
        let counted = with_lock_call(connections, caller, |call| call.bytes);
        let more = counted.map_or(0, |bytes| (2 * key.len()).saturating_sub(bytes));
        let Some(connection) =
            connections.get(caller.connection).filter(|_| more > limits::CALL_BYTES)
        else {
            return true;
        };
        if !self.admits_lasting(connection, more) {
            return false;
        }
        connection.key_bytes += more;
        with_lock_call(connections, caller, |call| call.bytes += more);
        true
    }

    /// Creates the watcher through which a lock or election call waits for key changes, and cancels the call's previous
    /// watcher.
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
            // The call has ended, so nothing else would cancel the new watcher.
            None => self.watch.hub.cancel(slot),
        }
    }

    /// Sends the success response of a Lock or Campaign call.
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

    /// Continues a lock or election call whose read index has been applied.
    pub(crate) fn lock_read_ready(&mut self, connections: &mut Connections, caller: Caller) {
        // Use the call's own `Caller`: the argument has the deadline of the read only.
        let known = with_lock_call(connections, caller, |call| (call.caller, call.key.clone()));
        let Some((caller, key)) = known else { return };
        if caller.method != Method::Lock {
            return self.search_lock_keys(connections, caller);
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

    /// Continues a lock or election call with the result of its key search. Lock and Campaign have searched for the key
    /// of the waiter just ahead of them, and the other calls for the election leader's key. The search may have found
    /// no key.
    fn lock_search_done(&mut self, connections: &mut Connections, caller: Caller, search: Search) {
        let revision = search.revision();
        if matches!(caller.method, Method::Lock | Method::Campaign) {
            return self.lock_wait_for(connections, caller, search.found().cloned(), revision);
        }
        if !self.check_observer(connections, StreamKey::new(caller.connection, caller.stream)) {
            return;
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

    /// Sends the election's current leader to an Observe call, and watches the leader's key. If there is no leader, it
    /// watches all keys of the election instead.
    fn observe(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        header: &Header,
        found: Option<KeyValue>,
    ) {
        if found.as_ref().is_some_and(|kv| !self.admits_watched_key(connections, caller, &kv.key)) {
            // Not the silent end of other failures: the client would observe again at once.
            return self.fail(
                connections,
                caller.connection,
                caller.stream,
                error::TOO_MANY_REQUESTS,
            );
        }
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
                *announced = found.as_ref().map(|kv| kv.key[..].into()).unwrap_or_default();
            }
        });
        if let Some(kv) = found
            && let Some(connection) = connections.touch(caller.connection)
        {
            self.metrics.sent(caller.method, 1);
            connection.send_message(caller.stream, leader(header, kv));
        }
    }

    /// Starts looking up the election's next leader for an Observe call, after the previous leader is gone.
    ///
    /// It first cancels the call's watcher on the previous leader's key. That key could be created again for a waiting
    /// candidate, whom the call must not report as the leader.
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

    /// Ends an Observe call whose user may no longer read the election, and then returns false.
    pub(crate) fn check_observer(&mut self, connections: &mut Connections, key: StreamKey) -> bool {
        let Some((connection, stream)) = connections.stream(key) else { return true };
        let Some(Call::LockOrElection(call)) = connection.calls.get(&stream) else { return true };
        let (is_permitted, caller) = (!call.has_lost_access(&self.node.applier.auth), call.caller);
        if !is_permitted {
            self.end_observing(connections, caller, Err(error::PERMISSION_DENIED));
        }
        is_permitted
    }

    /// Ends an Observe stream.
    fn end_observing(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        result: Result<(), RpcError>,
    ) {
        if let (Err(error), Some(connection)) = (&result, connections.get(caller.connection)) {
            self.audit_refusal(connection, caller.stream, caller.method, error);
        }
        if let Some(connection) = connections.touch(caller.connection)
            && let Some(Call::LockOrElection(call)) = connection.forget(caller.stream)
        {
            let code = result.as_ref().err().map_or(Code::Ok, |error| error.code);
            connection.finish_stream(caller.stream, result);
            self.metrics.handled(caller.method, code);
            self.abandon_lock_call(*call);
        }
    }

    /// Continues the lock and election calls whose watchers have received events.
    pub(crate) fn wake_lock_calls(
        &mut self,
        connections: &mut Connections,
        woken: Vec<LockEvents>,
    ) {
        for LockEvents { to, revision, events } in woken {
            self.check_observer(connections, to.stream);
            let Some((connection, stream)) = connections.stream(to.stream) else { continue };
            let Some(Call::LockOrElection(call)) = connection.calls.get_mut(&stream) else {
                continue;
            };
            // Ignore events of a watcher that the call has replaced. The new watcher sees them again.
            if call.watcher != Some(to.slot) {
                continue;
            }
            let caller = call.caller;
            let Goal::Observe { announced } = &call.goal else {
                // The predecessor is gone, but it may only have given up waiting. Search again for older keys.
                if let Some(slot) = call.watcher.take() {
                    self.watch.hub.cancel(slot);
                }
                self.start_lock_search(connections, caller);
                continue;
            };
            let leads = announced.clone();
            if events.is_empty() {
                // The watcher's revision was compacted.
                self.observe_next_leader(connections, caller);
            }
            for event in events {
                let is_put = event.r#type == EventType::Put as i32;
                let Some(kv) = event.kv else { continue };
                if !leads.is_empty() && kv.key != *leads {
                    continue;
                }
                if !is_put {
                    self.observe_next_leader(connections, caller);
                    break;
                }
                // There was no leader, so the first key that is put wins. `observe` narrows the watch to that key.
                if leads.is_empty() {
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

    /// Releases the state of a lock or election call that is about to get its response, and returns the result to send.
    /// Most errors are changed to the gRPC code Unknown, because etcd reports them that way.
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
            // `Connections::reply` only responds on a stream that still has a call.
            connection.put(caller.stream, Call::Waiting(caller.method));
            self.abandon_lock_call(*call);
        }
        result.map_err(|error| match error.code {
            Code::Canceled | Code::DeadlineExceeded => error,
            _ => RpcError { code: Code::Unknown, ..error },
        })
    }

    /// Releases the state of a lock or election call that has ended. If the call failed, this may also propose to
    /// delete the key that the call wrote, so that the key does not block later waiters.
    pub(crate) fn abandon_lock_call(&mut self, call: LockCall) {
        self.locks.count -= 1;
        if let Some(access) = &call.access {
            let key = StreamKey::new(call.caller.connection, call.caller.stream);
            self.watch.revocations.remove(&mut self.node.applier.auth.losses, access.user(), key);
        }
        if let Some(slot) = call.watcher {
            self.watch.hub.cancel(slot);
        }
        self.clean_up(&call);
    }
}

/// Events that the watcher of a lock or election call has received.
pub struct LockEvents {
    to: Recipient<StreamKey>,
    revision: i64,
    events: Vec<Event>,
}

impl LockEvents {
    /// Decodes the events. Each of `fields` is one encoded `events` field of a `WatchResponse`.
    pub fn new(to: Recipient<StreamKey>, revision: i64, fields: &[&[u8]]) -> LockEvents {
        use crate::proto::etcdserverpb::WatchResponse;
        let response: WatchResponse =
            prost::Message::decode(fields.concat().as_slice()).unwrap_or_default();
        LockEvents { to, revision, events: response.events }
    }
}

/// Runs `change` on the state of a lock or election call. Returns `None` if the call has ended.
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

/// Formats a lease ID like Go's `%x`, with a minus sign if it is negative.
fn hex(lease: i64) -> String {
    let sign = if lease < 0 { "-" } else { "" };
    format!("{sign}{:x}", lease.unsigned_abs())
}

/// Builds a transaction comparison that holds if the key's create revision equals `revision`. With 0, it holds if the
/// key does not exist.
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

/// The first key-value pair of the range response at index `at` of a transaction's responses.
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
