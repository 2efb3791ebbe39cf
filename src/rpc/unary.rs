//! The path of a unary call: call, propose, reply.
//!
//! 1. [`Core::call`] gets the complete request message from the transport, and may queue it ([`super::scheduler`]).
//! 2. [`Core::unary`] authorizes the call, and passes it to the handler of its service.
//! 3. The handler of a write calls [`Core::propose`]. The call then waits in `Core::proposals`.
//! 4. When the node has committed and applied the entry, [`Core::finish_proposal`] builds the response.
//! 5. [`Core::reply`] records metrics, and queues the response on the connection.
//!
//! A linearizable read waits in [`super::reads`] instead of steps 3 and 4.

use core::time::Duration;

use bytes::Bytes;

use super::access::Credentials;
use super::encode::{Message, decode};
use super::error::{self, RpcError};
use super::method::Method;
use super::metrics::Count;
use super::reads::Read;
use super::services::auth::Login;
use super::services::kv::decode::DecodedRequest;
use super::services::lock_election::Step;
use super::transport::connection::{Caller, Connections};
use super::{Core, limits};
use crate::apply::envelope::{Kind, NOBODY};
use crate::apply::{ApplyError, Outcome, Reply};
use crate::auth::Kind as AuthKind;
use crate::grpc::Code;
use crate::membership::ChangeError;
use crate::mvcc::MvccError;
use crate::node::{ProposeError, Refusal};
use crate::proto::etcdserverpb::{RangeRequest, TxnRequest};

/// The result of a unary handler: a response, a read to run now, or `Later` if the call was queued.
pub(crate) enum UnaryResult {
    Now(Result<Message, RpcError>),
    /// A range to read from the applied state now. Its response may be large.
    Range(RangeRequest),
    /// A read-only transaction to run on the applied state now. Its response may be large.
    Txn(TxnRequest),
    Later,
}

impl From<RpcError> for UnaryResult {
    fn from(error: RpcError) -> UnaryResult {
        UnaryResult::Now(Err(error))
    }
}

/// Unwraps a `Result` like the `?` operator, in a handler that returns [`UnaryResult`]. An error becomes the call's
/// response.
macro_rules! attempt {
    ($result:expr) => {
        match $result {
            Ok(value) => value,
            Err(error) => return $crate::rpc::unary::UnaryResult::Now(Err(error)),
        }
    };
}
pub(crate) use attempt;

/// A pending proposal, and the call that waits for its result.
pub(crate) struct Proposal {
    pub caller: Caller,
    pub then: AfterApply,
    pub since_ms: u64,
}

/// The action to take when a proposal has been applied.
pub enum AfterApply {
    Reply,
    /// Respond when the compaction has physically removed the old revisions.
    ReplyWhenCompacted,
    /// Respond with the current member list.
    Members,
    /// Respond with the member list and the new member, which has this ID.
    MemberAdded(u64),
    /// Respond to the Authenticate call with a token, but only if the user still has the password that
    /// was checked.
    LoggedIn(Box<Login>),
    /// Respond to the Downgrade call with the current cluster version.
    Downgraded,
    /// Continue the lock or election call. `Step` says which of the call's proposals was applied.
    LockOrElection(Step),
}

impl Core {
    /// Starts a call that has one request.
    pub(crate) fn serve(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        message: Bytes,
        decoded: Option<DecodedRequest>,
    ) {
        let started = match caller.method {
            Method::RangeStream => self.range_stream(connections, caller, message),
            Method::Snapshot => self.snapshot(connections, caller, message),
            Method::Leader | Method::Observe => {
                // A new JWT is checked now, so that the later steps of the call wait in the queues of its user.
                if let Some(connection) = connections.get(caller.connection) {
                    self.identify_now(connection, caller.stream);
                }
                self.start_lock_call(connections, caller, message)
            }
            it if it.is_lock_or_election() => {
                return self.serve_lock_call(connections, caller, message);
            }
            _ => return self.serve_unary(connections, caller, message, decoded),
        };
        if let Err(error) = started {
            self.fail(connections, caller.connection, caller.stream, error);
        }
    }

    /// Runs the handler of a unary call, and sends its response unless the call has to wait.
    #[inline]
    fn serve_unary(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        message: Bytes,
        decoded: Option<DecodedRequest>,
    ) {
        if !self.admits_state(connections, caller, message.len()) {
            return self.reply(connections, caller, Err(error::TOO_MANY_REQUESTS));
        }
        let credentials = &self.credentials(connections, caller);
        let bytes = message.len() + decoded.as_ref().map_or(0, DecodedRequest::parts_bytes);
        let proposals = self.proposals.len();
        match self.unary(connections, credentials, caller, message, decoded) {
            UnaryResult::Now(result) => self.reply(connections, caller, result),
            UnaryResult::Range(range) => {
                self.schedule_read(connections, Read::Range(caller, range))
            }
            UnaryResult::Txn(txn) => self.schedule_read(connections, Read::Txn(caller, txn)),
            // The node counts a request that is proposed. Any other one may be kept, whatever its call waits for.
            UnaryResult::Later
                if bytes > limits::CALL_BYTES && self.proposals.len() == proposals =>
            {
                if let Some(connection) = connections.touch(caller.connection) {
                    connection.kept_requests.insert(caller.stream, bytes);
                }
                self.unscanned_bytes += bytes;
            }
            UnaryResult::Later => {}
        }
    }

    /// Unlike the later errors of a lock call, a refusal at its start keeps its status code.
    fn serve_lock_call(&mut self, connections: &mut Connections, caller: Caller, message: Bytes) {
        if let Err(error) = self.start_lock_call(connections, caller, message)
            && let Some(connection) = connections.get(caller.connection)
        {
            self.audit_refusal(connection, caller.stream, caller.method, &error);
            let code = error.code;
            if connections.reply(caller, Err(error)) {
                self.metrics.handled(caller.method, code);
            }
        }
    }

    /// Authorizes a unary call, and passes it to the handler of its method.
    fn unary(
        &mut self,
        connections: &mut Connections,
        credentials: &Credentials,
        caller: Caller,
        message: Bytes,
        decoded: Option<DecodedRequest>,
    ) -> UnaryResult {
        // As in etcd's interceptors, the learner check comes before the permission check.
        if self.node.is_learner() && !is_for_learner(caller.method, &message) {
            return self.refusal_of_learner(caller.method).into();
        }
        attempt!(self.authorize(credentials, caller.method, &message));
        match caller.method {
            Method::Put | Method::Range | Method::Txn | Method::DeleteRange => {
                let decoded = decoded.expect("the scheduler decodes these requests");
                self.kv_request(credentials, caller, &message, decoded)
            }
            Method::Compact => self.compact(credentials, caller, message),
            Method::LeaseGrant => self.lease_grant(credentials, caller, message),
            Method::LeaseRevoke => self.lease_revoke(credentials, caller, message),
            Method::LeaseTimeToLive => self.lease_time_to_live(caller, message),
            Method::LeaseLeases => self.lease_leases(caller, message),
            Method::MemberList => self.member_list(caller, message),
            Method::MemberAdd => self.member_add(credentials, caller, message),
            Method::MemberRemove => self.member_remove(credentials, caller, message),
            Method::MemberUpdate => self.member_update(credentials, caller, message),
            Method::MemberPromote => self.member_promote(credentials, caller, message),
            Method::MoveLeader => self.move_leader(caller, message),
            Method::Status => self.status(message),
            Method::Alarm => self.alarm(credentials, caller, message),
            Method::Hash => self.hash(connections, caller, message),
            Method::HashKv => self.hash_kv(connections, caller, message),
            Method::Defragment => self.defragment(caller, message),
            Method::Usage => self.usage(credentials, caller, message),
            Method::Top => UnaryResult::Now(self.top(connections, credentials, message)),
            Method::History => self.history(credentials, caller, message),
            Method::ReplaceStore => self.replace_store(message),
            Method::HealthCheck => self.health_check(message),
            Method::HealthList => self.health_list(message),
            Method::Authenticate => self.authenticate(caller, message),
            Method::UserAdd => self.user_add(credentials, caller, message),
            Method::UserChangePassword => self.user_change_password(credentials, caller, message),
            Method::AuthEnable => self.auth_request(credentials, caller, AuthKind::Enable, message),
            Method::AuthDisable => {
                self.auth_request(credentials, caller, AuthKind::Disable, message)
            }
            Method::AuthStatus => self.auth_request(credentials, caller, AuthKind::Status, message),
            Method::UserGet => self.auth_request(credentials, caller, AuthKind::UserGet, message),
            Method::UserList => self.auth_request(credentials, caller, AuthKind::UserList, message),
            Method::UserDelete => {
                self.auth_request(credentials, caller, AuthKind::UserDelete, message)
            }
            Method::UserGrantRole => {
                self.auth_request(credentials, caller, AuthKind::UserGrantRole, message)
            }
            Method::UserRevokeRole => {
                self.auth_request(credentials, caller, AuthKind::UserRevokeRole, message)
            }
            Method::RoleAdd => self.auth_request(credentials, caller, AuthKind::RoleAdd, message),
            Method::RoleGet => self.auth_request(credentials, caller, AuthKind::RoleGet, message),
            Method::RoleList => self.auth_request(credentials, caller, AuthKind::RoleList, message),
            Method::RoleDelete => {
                self.auth_request(credentials, caller, AuthKind::RoleDelete, message)
            }
            Method::RoleGrantPermission => {
                self.auth_request(credentials, caller, AuthKind::RoleGrantPermission, message)
            }
            Method::RoleRevokePermission => {
                self.auth_request(credentials, caller, AuthKind::RoleRevokePermission, message)
            }
            Method::Downgrade => self.downgrade(caller, message),
            Method::Watch
            | Method::LeaseKeepAlive
            | Method::RangeStream
            | Method::Snapshot
            | Method::Lock
            | Method::Unlock
            | Method::Campaign
            | Method::Proclaim
            | Method::Leader
            | Method::Observe
            | Method::Resign
            | Method::HealthWatch
            | Method::Reflection
            | Method::ReflectionAlpha => UnaryResult::Now(Err(RpcError::new(
                Code::Internal,
                "a streaming method was called as a unary one",
            ))),
        }
    }

    /// Proposes an encoded request. The call gets its response when the entry has been applied.
    pub(crate) fn propose(
        &mut self,
        credentials: &Credentials,
        caller: Caller,
        kind: Kind,
        message: &[u8],
        then: AfterApply,
    ) -> UnaryResult {
        if kind.is_write() && self.node.refuses_writes() {
            attempt!(self.identity(credentials));
            return error::CORRUPT.into();
        }
        self.propose_field(credentials, caller, kind as u32, message, then)
    }

    /// Proposes an encoded request to Raft. `field` gives the request's type, as its field number in etcd's
    /// `InternalRaftRequest`. The call gets its response when the entry has been applied.
    pub(crate) fn propose_field(
        &mut self,
        credentials: &Credentials,
        caller: Caller,
        field: u32,
        message: &[u8],
        then: AfterApply,
    ) -> UnaryResult {
        let who = attempt!(self.identity(credentials,));
        // Some permission checks may be skipped when the entry is applied. Do them here, so that this member's clients
        // cannot bypass them.
        if self.node.applier.auth.is_enabled()
            && self.node.possibly_omitted().concerns(field)
            && let Err(error) =
                self.node.applier.authorize_early(who.as_ref().unwrap_or(NOBODY), field, message)
        {
            return apply_error(&error).into();
        }
        let proposed = self.node.propose_for(who.as_ref(), field, message);
        if proposed.is_ok() && field == Kind::Txn as u32 {
            self.note_proposed_txn(message);
        }
        if let (Ok(id), Some(client)) = (&proposed, &credentials.client) {
            self.node.note_origin(*id, client.origin.clone());
        }
        self.await_outcome(proposed, caller, then)
    }

    /// Registers a call as waiting for its proposal to be applied. `proposed` is the proposal's ID, or the error with
    /// which the Raft node rejected the proposal; that error becomes the call's result.
    pub(crate) fn await_outcome(
        &mut self,
        proposed: Result<u64, ProposeError>,
        caller: Caller,
        then: AfterApply,
    ) -> UnaryResult {
        match proposed {
            Ok(id) => {
                // The node retries a lost proposal, but must not do so after the call has timed out.
                self.node.set_proposal_deadline(id, caller.deadline_ms);
                let since_ms = self.node.now_ms();
                self.needs_turn = true;
                self.scheduler.window.add(caller.cost, self.now_ms);
                self.proposals.insert(id, Proposal { caller, then, since_ms });
                UnaryResult::Later
            }
            Err(ProposeError::TooManyRequests) => error::TOO_MANY_REQUESTS.into(),
            Err(ProposeError::TooLarge) => error::REQUEST_TOO_LARGE.into(),
        }
    }

    /// Tells the Raft node which pending proposals belong to calls that have ended, so that it does not send them to
    /// the leader again. This must run before the node sends any message.
    pub(crate) fn abandon_proposals(&mut self, connections: &mut Connections) {
        // Proposals are not indexed by call. The flag avoids this scan in iterations in which no call was lost.
        if std::mem::take(&mut self.has_lost_callers) {
            let gone = self.proposals.iter().filter(|(_, it)| !it.caller.waits(connections));
            self.node.abandon_proposals(gone.map(|(id, _)| *id));
        }
    }

    /// Fails the call of a proposal that the leader has rejected and will never append.
    pub(crate) fn reject_proposal(
        &mut self,
        connections: &mut Connections,
        id: u64,
        refusal: Refusal,
    ) {
        // The call may have timed out already.
        let Some(Proposal { caller, .. }) = self.proposals.remove(&id) else {
            if refusal != Refusal::Invalid {
                self.cleanup_refused(id);
            }
            return self.finish_orphan(connections, id, None);
        };
        self.scheduler.window.remove(caller.cost);
        let error = match refusal {
            Refusal::NotLeader | Refusal::Later => error::TIMEOUT,
            Refusal::TooManyRequests => error::TOO_MANY_REQUESTS,
            Refusal::Invalid => error::REQUEST_TOO_LARGE,
            Refusal::Unhealthy => error::UNHEALTHY,
            Refusal::NotEnoughStarted => error::NOT_ENOUGH_STARTED,
            Refusal::LearnerNotReady => error::LEARNER_NOT_READY,
            Refusal::NoMember => error::MEMBER_NOT_FOUND,
            Refusal::NoLearner => error::NOT_LEARNER,
        };
        self.reply(connections, caller, Err(error));
    }

    /// Records the apply duration of an entry that a call on this member proposed, and logs it if it was slow.
    pub(crate) fn record_apply_duration(&mut self, outcome: &Outcome, seconds: f64) {
        if let Some(proposal) = self.proposals.get(&outcome.id) {
            let method = proposal.caller.method;
            self.metrics.applied(method, outcome.result.is_ok(), seconds);
            if method == Method::MemberPromote && outcome.result.is_ok() {
                self.metrics.count(Count::LearnerPromoted, 1);
            }
            if seconds * 1e9 > self.warning_apply_ns as f64 {
                self.metrics.count(Count::ApplySlow, 1);
                tracing::warn!(
                    took = format!("{:.3}ms", seconds * 1e3),
                    "expected-duration" =
                        format!("{:?}", Duration::from_nanos(self.warning_apply_ns)),
                    request = method.describe().path,
                    "apply request took too long"
                );
            }
        }
    }

    /// Continues the call that proposed an entry, now that the entry has been applied at this `cost` and log `index`.
    pub(crate) fn finish_proposal(
        &mut self,
        connections: &mut Connections,
        outcome: Outcome,
        (cost, index): (u64, u64),
    ) {
        let Some(Proposal { caller, then, since_ms }) = self.proposals.remove(&outcome.id) else {
            self.finish_orphan(connections, outcome.id, Some(cost));
            self.cleanup_applied(outcome.id, outcome.result.as_ref().err());
            // No call waits for this entry. If a lock call timed out, its key still needs cleanup.
            if let Ok(reply) = outcome.result {
                self.applied_late(outcome.id, index, reply);
            }
            return;
        };
        self.scheduler.window.note_applied(self.node.applied_now(since_ms));
        self.scheduler.window.remove(caller.cost);
        if let Some(connection) = connections.get(caller.connection) {
            connection.flows.note_applied(caller.class, cost);
        }
        let result = match outcome.result {
            result if let AfterApply::LockOrElection(step) = then => {
                let result = result.and_then(|reply| self.materialize(reply));
                return self.lock_step_applied(connections, caller, (step, index), result);
            }
            Ok(reply) => match then {
                AfterApply::ReplyWhenCompacted => {
                    return self.kv.physical.push((caller, reply.revision));
                }
                AfterApply::Members => self.member_list_now(),
                AfterApply::MemberAdded(id) => self.member_added(id),
                AfterApply::Downgraded => Ok(self.downgraded()),
                // The password has changed after its check.
                AfterApply::LoggedIn(login) if !self.is_current(&login) => {
                    tracing::info!("revision when password checked became stale; retrying");
                    return self.check_password(connections, caller, login);
                }
                AfterApply::LoggedIn(login) => {
                    return self.logged_in(connections, caller, *login, &reply);
                }
                AfterApply::Reply | AfterApply::LockOrElection(_) => {
                    return self.reply_with(connections, caller, reply);
                }
            },
            Err(error) => Err(apply_error(&error)),
        };
        self.reply(connections, caller, result);
    }

    /// Builds the whole response body of an applied request in memory, even if the body was set up to be streamed step
    /// by step. Use this only if the response is known to be small.
    pub(crate) fn materialize(&self, mut reply: Reply) -> Result<Reply, ApplyError> {
        if let Some(large) = reply.large.take() {
            let applier = &self.node.applier;
            reply.body = large.whole(&applier.mvcc.reader(applier.store.view()))?;
        }
        Ok(reply)
    }

    /// Sends the result of an applied entry or a read-only transaction. A large result is streamed.
    pub(crate) fn reply_with(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        reply: Reply,
    ) {
        let header = self.header(reply.revision);
        match reply.large {
            Some(large) => self.start_large_response(connections, caller, header, *large, false),
            None => self.reply(connections, caller, Ok(Message::new(&header, &reply.body))),
        }
    }

    /// Ends a unary call: records its metrics, and queues its response or error on the connection.
    pub(crate) fn reply(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        result: Result<Message, RpcError>,
    ) {
        if let Err(error) = &result
            && caller.waits(connections)
            && let Some(connection) = connections.get(caller.connection)
        {
            self.audit_refusal(connection, caller.stream, caller.method, error);
        }
        // Every unary response passes through here, so no error path can leak a lock call's watcher or key.
        let result = match caller.method {
            it if it.is_lock_or_election() => self.end_lock_call(connections, caller, result),
            Method::Authenticate => result.map_err(|error| self.login_error(error)),
            _ => result,
        };
        let code = result.as_ref().err().map_or(Code::Ok, |error| error.code);
        let is_ok = code == Code::Ok;
        if let (Method::MemberPromote, Err(error)) = (caller.method, &result) {
            self.metrics.promotion_failed(error);
        }
        let took_us =
            self.note_duration(&caller, code, result.as_ref().map_or(0, Message::body_len));
        self.metrics.sent(caller.method, u64::from(is_ok));
        let sent_bytes = result.as_ref().ok().map(Message::body_len);
        self.note_timed_response(&caller, took_us, sent_bytes);
        if connections.reply(caller, result) {
            self.metrics.handled(caller.method, code);
        }
    }

    /// Records and returns the time of a unary call that ends with a response of this many `bytes`. Logs a slow one.
    #[inline]
    pub(crate) fn note_duration(&mut self, caller: &Caller, code: Code, bytes: usize) -> u64 {
        let took_us = self.took_us(caller);
        self.metrics.answered(caller.method, code == Code::Ok, took_us);
        if self.options.traces {
            self.traces.add(caller.method, caller.since_ms, took_us / 1_000, code, bytes);
        }
        // Lock and election calls wait for other clients, so it is normal for them to take long.
        if took_us.max(1).saturating_mul(1_000) > self.warning_request_ns
            && !caller.method.is_lock_or_election()
            && let Some(omitted) = self.slow_calls.admit(self.now_ms)
        {
            tracing::warn!(
                "time spent" = format!("{:?}", Duration::from_micros(took_us)),
                "response type" = caller.method.describe().path,
                code = code.name(),
                "response size" = bytes,
                omitted = (omitted > 0).then_some(omitted),
                "request stats"
            );
        }
        took_us
    }
}

/// Whether a learner serves this unary request: only Status and serializable Range, which need only local state.
fn is_for_learner(method: Method, message: &Bytes) -> bool {
    match method {
        Method::Status => true,
        Method::Range => {
            decode::<RangeRequest>(message.clone()).is_ok_and(|request| request.serializable)
        }
        _ => false,
    }
}

/// Maps an apply error to etcd's status code and message.
pub(crate) fn apply_error(error: &ApplyError) -> RpcError {
    match error {
        ApplyError::LeaseNotFound => error::LEASE_NOT_FOUND,
        ApplyError::LeaseExists => error::LEASE_EXISTS,
        ApplyError::LeaseTtlTooLarge => error::LEASE_TTL_TOO_LARGE,
        ApplyError::NoSpace => error::NO_SPACE,
        ApplyError::Corrupt => error::CORRUPT,
        ApplyError::Auth(error) => error::of_auth(*error),
        ApplyError::Change(error) => match error {
            ChangeError::NotFound | ChangeError::IdRemoved => error::MEMBER_NOT_FOUND,
            ChangeError::IdExists => error::MEMBER_EXISTS,
            ChangeError::PeerUrlExists => error::PEER_URL_EXISTS,
            ChangeError::NotLearner => error::NOT_LEARNER,
            ChangeError::TooManyLearners => error::TOO_MANY_LEARNERS,
            ChangeError::Impossible => error::NOT_ENOUGH_STARTED,
        },
        ApplyError::Mvcc(MvccError::Compacted) => error::COMPACTED,
        ApplyError::Mvcc(MvccError::FutureRevision) => error::FUTURE_REVISION,
        ApplyError::Mvcc(MvccError::LeaseNotFound) => error::LEASE_NOT_FOUND,
        ApplyError::Mvcc(MvccError::KeyNotFound) => error::KEY_NOT_FOUND,
        // The log says which page is corrupt.
        ApplyError::Mvcc(MvccError::Corruption(_)) => error::CORRUPT,
    }
}
