//! `etcdserverpb.KV`, but for RangeStream.

pub mod decode;
pub mod range_stream;
pub mod validate;

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use prost::encoding::{bool, int64};

use super::auth::Login;
use crate::apply::envelope::{Kind, NOBODY};
use crate::apply::{ApplyError, Outcome, Reply};
use crate::membership::ChangeError;
use crate::mvcc::{LargeAnswer, MvccError, is_serializable};
use crate::node::{ProposeError, Refusal};
use crate::proto::etcdserverpb::{CompactionRequest, RangeRequest, TxnRequest};
use crate::rpc::access::Presented;
use crate::rpc::encode::Message;
use crate::rpc::error::{self, RpcError};
use crate::rpc::method::Method;
use crate::rpc::metrics::Count;
use crate::rpc::reads::Read;
use crate::rpc::transport::connection::{Caller, Connections, StreamKey};
use crate::rpc::transport::dispatch::{attempt, decode};
use crate::rpc::{Answer, Core, Proposal, limits};
use decode::{Checked, Valid, txn_of};

/// What follows when a proposal was applied.
pub enum Then {
    Reply,
    /// The answer waits until the compaction has removed what it gave up.
    ReplyWhenCompacted,
    /// The members as they are then.
    Members,
    /// The same, and the one that has come.
    MemberAdded(u64),
    /// A token, if what was found of the password still holds.
    LoggedIn(Box<Login>),
    /// The version that the cluster has then.
    Downgraded,
    /// A step of a lock or an election.
    Recipe(super::lock_election::Step),
}

/// The state of this service.
#[derive(Default)]
pub(crate) struct Service {
    /// Compact calls with `physical`, until the compaction is done.
    pub physical: Vec<(Caller, i64)>,
    /// The start of the running compaction.
    pub compacting_since_ms: Option<u64>,
    /// Reads that wait for pages, by the number of the load.
    pub cold: BTreeMap<u64, Vec<Read>>,
    /// Reads whose pages have arrived.
    pub loaded: VecDeque<Read>,
    /// Large answers that wait for their connection to take more.
    pub streaming: VecDeque<StreamKey>,
    /// They have more to send at once.
    pub is_behind: bool,
}

impl Core {
    /// A put, a deletion, a range or a transaction.
    pub(crate) fn keys(
        &mut self,
        shown: &Presented,
        caller: Caller,
        message: &Bytes,
        checked: Checked,
    ) -> Answer {
        if !self.node.admit(checked.cost) {
            return error::NO_SPACE.into();
        }
        match attempt!(checked.request) {
            Valid::Write(kind) => {
                if kind == Kind::Txn && self.node.etcd_members() > 0 {
                    attempt!(self.check_for_etcd(shown, message));
                }
                self.propose(shown, caller, kind, message, Then::Reply)
            }
            Valid::Range(request) if request.serializable => Answer::Range(request),
            Valid::Range(request) => self.read_later(Read::Range(caller, request)),
            Valid::ReadOnly(request) if is_serializable(&request) => Answer::Txn(request),
            Valid::ReadOnly(request) => self.read_later(Read::Txn(caller, request)),
        }
    }

    /// Refuses a writing transaction that members of etcd would apply differently.
    fn check_for_etcd(&mut self, shown: &Presented, message: &Bytes) -> Result<(), RpcError> {
        let request = txn_of(message.clone())?;
        validate::txn_for_etcd(&request, None)?;
        // These members skip the reads of a transaction that they have not proposed themselves. If a read made it
        // fail here, they would apply its writes all the same.
        if self.node.has_older_etcd() {
            validate::txn_reads_newest(&request)?;
            self.permit_txn(shown, &request)?;
        }
        Ok(())
    }

    pub(crate) fn compact(&mut self, shown: &Presented, caller: Caller, message: Bytes) -> Answer {
        let request: CompactionRequest = attempt!(decode(message.clone()));
        let then = if request.physical { Then::ReplyWhenCompacted } else { Then::Reply };
        self.propose(shown, caller, Kind::Compaction, &message, then)
    }

    /// Answers a range from the applied state: at once if it is not large.
    pub(crate) fn answer_range(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        request: &RangeRequest,
    ) {
        let shown = &self.presented(connections, caller);
        if let Err(error) = self.permit_range(shown, request) {
            return self.reply(connections, caller, Err(error));
        }
        let Some(connection) = connections.get(caller.connection) else { return };
        if let Some(load) = self.node.load_for(caller.since_ms, |trial| trial.range(request)) {
            return self
                .kv
                .cold
                .entry(load)
                .or_default()
                .push(Read::Range(caller, request.clone()));
        }
        let began = self.metrics.clock();
        // Without room for it now, the answer is made in pieces, as the connection takes them.
        let result = match connection.at_once() {
            Some(bytes_max) => self.range_up_to(request, bytes_max),
            None => Ok(None),
        };
        self.metrics.ranged(result.is_ok(), self.metrics.clock() - began);
        match result {
            Ok(Some(message)) => self.reply(connections, caller, Ok(message)),
            Ok(None) => self.start_large_read(connections, caller, |reader| {
                LargeAnswer::of_range(request, reader)
            }),
            Err(error) => self.reply(connections, caller, Err(error)),
        }
    }

    /// Answers some of the reads whose pages have arrived. Requests for data in memory come in between.
    pub(crate) fn answer_loaded(&mut self, connections: &mut Connections) {
        // A share of them, so that the queue cannot grow without a limit.
        for _ in 0..limits::LOADED_READS_PER_TURN.max(self.kv.loaded.len() / 16) {
            let Some(read) = self.kv.loaded.pop_front() else { return };
            if read.is_awaited(connections) {
                self.answer_read(connections, read);
            }
        }
    }

    /// A range of about `bytes_max` bytes at most. Keys and values are copied once, from the store's
    /// pages into the answer.
    pub(crate) fn range_up_to(
        &self,
        request: &RangeRequest,
        bytes_max: usize,
    ) -> Result<Option<Message>, RpcError> {
        let applier = &self.node.applier;
        let mut message = Message::with_capacity(256);
        self.current_header().encode(message.out());
        let outcome = applier
            .mvcc
            .range_up_to(applier.store.view(), request, bytes_max, message.out())
            .map_err(|error| self.read_error(error))?;
        let Some(outcome) = outcome else { return Ok(None) };
        if outcome.more {
            bool::encode(3, &true, message.out());
        }
        if outcome.count != 0 {
            int64::encode(4, &outcome.count, message.out());
        }
        Ok(Some(message))
    }

    /// Answers a read-only transaction from the applied state: in one piece if the answer is not large.
    pub(crate) fn answer_txn(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        request: TxnRequest,
    ) {
        let shown = &self.presented(connections, caller);
        if let Err(error) = self.permit_txn(shown, &request) {
            return self.reply(connections, caller, Err(error));
        }
        let Some(connection) = connections.get(caller.connection) else { return };
        if let Some(load) = self.node.load_for(caller.since_ms, |trial| trial.txn(&request)) {
            return self.kv.cold.entry(load).or_default().push(Read::Txn(caller, request));
        }
        let bytes_max = connection.at_once().unwrap_or(0);
        let applier = &self.node.applier;
        let reader = applier.mvcc.reader(applier.store.view());
        match reader.read_txn_up_to(&request, bytes_max) {
            Ok(Some(reply)) => self.reply_with(connections, caller, reply),
            Ok(None) => {
                self.start_large_read(connections, caller, |_| Ok(LargeAnswer::of_txn(request)))
            }
            Err(error) => {
                let error = self.read_error(error);
                self.reply(connections, caller, Err(error));
            }
        }
    }

    /// The error of a read. A damaged page is never served; the next turn raises the alarm for it.
    pub(crate) fn read_error(&self, error: MvccError) -> RpcError {
        if let MvccError::Corruption(corruption) = &error {
            self.damage.set(Some(*corruption));
        }
        apply_error(&ApplyError::Mvcc(error))
    }

    /// Proposes a request as its client sent it. The answer comes when it is applied.
    pub(crate) fn propose(
        &mut self,
        shown: &Presented,
        caller: Caller,
        kind: Kind,
        message: &[u8],
        then: Then,
    ) -> Answer {
        self.propose_field(shown, caller, kind as u32, message, then)
    }

    /// The same for a request in the field `field` of an entry.
    pub(crate) fn propose_field(
        &mut self,
        shown: &Presented,
        caller: Caller,
        field: u32,
        message: &[u8],
        then: Then,
    ) -> Answer {
        let who = attempt!(self.identity(shown,));
        // These checks may be omitted when the entry is applied, and this member's clients must not gain by that.
        if self.node.applier.auth.is_enabled()
            && self.node.possibly_omitted().concerns(field)
            && let Err(error) =
                self.node.applier.authorize_early(who.as_ref().unwrap_or(NOBODY), field, message)
        {
            return apply_error(&error).into();
        }
        let proposed = self.node.propose_for(who.as_ref(), field, message);
        self.await_outcome(proposed, caller, then)
    }

    /// Makes a call wait for the outcome of its proposal.
    pub(crate) fn await_outcome(
        &mut self,
        proposed: Result<u64, ProposeError>,
        caller: Caller,
        then: Then,
    ) -> Answer {
        match proposed {
            Ok(id) => {
                self.node.set_proposal_deadline(id, caller.deadline_ms);
                let since_ms = self.node.now_ms();
                self.proposals.insert(id, Proposal { caller, then, since_ms });
                Answer::Later
            }
            Err(ProposeError::TooManyRequests) => error::TOO_MANY_REQUESTS.into(),
            Err(ProposeError::TooLarge) => error::REQUEST_TOO_LARGE.into(),
        }
    }

    /// Tells the node which proposals have lost their callers. Must run before the node sends anything.
    pub(crate) fn abandon_proposals(&mut self, connections: &mut Connections) {
        if std::mem::take(&mut self.has_lost_callers) {
            let gone = self.proposals.iter().filter(|(_, it)| !it.caller.waits(connections));
            self.node.abandon_proposals(gone.map(|(id, _)| *id));
        }
    }

    /// The leader has not appended a proposal, and never will.
    pub(crate) fn refuse_proposal(
        &mut self,
        connections: &mut Connections,
        id: u64,
        refusal: Refusal,
    ) {
        let Some(Proposal { caller, .. }) = self.proposals.remove(&id) else { return };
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

    /// What an applied entry cost, if it is a call's of this member.
    pub(crate) fn note_applied(&mut self, outcome: &Outcome, seconds: f64) {
        if let Some(proposal) = self.proposals.get(&outcome.id) {
            let method = proposal.caller.method;
            self.metrics.applied(method, outcome.result.is_ok(), seconds);
            if method == Method::MemberPromote && outcome.result.is_ok() {
                self.metrics.count(Count::LearnerPromoted, 1);
            }
            if seconds * 1e3 > self.options.warning_apply_ms as f64 {
                self.metrics.count(Count::ApplySlow, 1);
                tracing::warn!(
                    took = format!("{:.3}ms", seconds * 1e3),
                    "expected-duration" = format!("{}ms", self.options.warning_apply_ms),
                    request = method.describe().path,
                    "apply request took too long"
                );
            }
        }
    }

    pub(crate) fn finish_proposal(&mut self, connections: &mut Connections, outcome: Outcome) {
        let Some(Proposal { caller, then, .. }) = self.proposals.remove(&outcome.id) else {
            if let Ok(reply) = outcome.result {
                self.applied_late(outcome.id, reply);
            }
            return;
        };
        let result = match outcome.result {
            result if let Then::Recipe(step) = then => {
                let result = result.and_then(|reply| self.in_one_piece(reply));
                return self.recipe_applied(connections, caller, step, result);
            }
            Ok(reply) => match then {
                Then::ReplyWhenCompacted => {
                    return self.kv.physical.push((caller, reply.revision));
                }
                Then::Members => self.member_list_now(),
                Then::MemberAdded(id) => self.member_added(id),
                Then::Downgraded => Ok(self.downgraded()),
                Then::LoggedIn(login) if !self.is_current(&login) => {
                    tracing::info!("revision when password checked became stale; retrying");
                    return self.check_password(connections, caller, login);
                }
                Then::LoggedIn(login) => {
                    return self.logged_in(connections, caller, *login, &reply);
                }
                Then::Reply | Then::Recipe(_) => {
                    return self.reply_with(connections, caller, reply);
                }
            },
            Err(error) => Err(apply_error(&error)),
        };
        self.reply(connections, caller, result);
    }

    /// Completes a reply whose entry has left parts of the body for later. Only for replies that are known to be small.
    pub(crate) fn in_one_piece(&self, mut reply: Reply) -> Result<Reply, ApplyError> {
        if let Some(large) = reply.large.take() {
            let applier = &self.node.applier;
            reply.body = large.whole(&applier.mvcc.reader(applier.store.view()))?;
        }
        Ok(reply)
    }
}

/// etcd's code and text for an entry that changed nothing.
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
        // The page is named in the log.
        ApplyError::Mvcc(MvccError::Corruption(_)) => error::CORRUPT,
    }
}
