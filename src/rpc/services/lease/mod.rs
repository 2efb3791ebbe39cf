//! `etcdserverpb.Lease`. The keep-alive stream is in [`keep_alive`].

mod delegation;
mod freshness;
pub mod keep_alive;

use bytes::Bytes;
use prost::encoding::message;
use rustc_hash::FxHashMap;

use super::kv::validate::cost;
use crate::apply::envelope::Kind;
use crate::lease::{LeaseId, LeaseList};
use crate::mvcc::LargeResponse;
use crate::node::LeaseResponse;
use crate::proto::etcdserverpb::{
    LeaseGrantRequest, LeaseLeasesRequest, LeaseRevokeRequest, LeaseStatus, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
};
use crate::rpc::access::Credentials;
use crate::rpc::encode::{Message, decode};
use crate::rpc::error::{self, RpcError};
use crate::rpc::reads::Read;
use crate::rpc::scheduler::tasks::TaskQueue;
use crate::rpc::transport::connection::{Caller, Connections, StreamKey};
use crate::rpc::unary::{AfterApply, UnaryResult, attempt};
use crate::rpc::{Core, limits};

/// Field number of `keys` in a `LeaseTimeToLiveResponse`.
const TIME_TO_LIVE_KEYS: u8 = 5;

/// Maximum number of leases that a LeaseLeases call collects or encodes in one step. Chosen so that a step takes a
/// fraction of a millisecond, or one to two milliseconds if permissions on the leases' keys are checked.
const LEASES_PER_SLICE: usize = 2_048;

/// A LeaseLeases call in progress.
pub struct LeaseListTask {
    caller: Caller,
    list: LeaseList,
    /// The response encoded so far. `None` until the IDs of all leases have been collected, which is when encoding
    /// starts.
    answer: Option<Message>,
}

impl LeaseListTask {
    fn new(caller: Caller) -> LeaseListTask {
        LeaseListTask { caller, list: LeaseList::default(), answer: None }
    }
}

/// The state of the Lease service.
#[derive(Default)]
pub(crate) struct Service {
    /// The LeaseLeases calls that wait. Only one at a time holds a partial list in memory.
    pub lists: TaskQueue<Caller>,
    pub current_list: Option<LeaseListTask>,
    /// The stream of each lease renewal that the leader has not answered yet, by request ID.
    pub keep_alives: FxHashMap<u64, StreamKey>,
    pub delegated: delegation::Delegated,
    pub freshness: freshness::Freshness,
    /// The LeaseTimeToLive calls that the leader has not answered yet, by request ID.
    pub queries: FxHashMap<u64, (Caller, LeaseTimeToLiveRequest)>,
}

impl Core {
    pub(crate) fn lease_grant(
        &mut self,
        credentials: &Credentials,
        caller: Caller,
        message: Bytes,
    ) -> UnaryResult {
        let mut request: LeaseGrantRequest = attempt!(decode(message));
        if !self.node.admit(cost::LEASE) {
            return error::NO_SPACE.into();
        }
        // Choose the ID before proposing, so that all members apply the same one.
        while request.id == 0 {
            // Generated IDs are positive, as in etcd.
            request.id = (self.node.fresh_id() & i64::MAX as u64) as i64;
        }
        let message = prost::Message::encode_to_vec(&request);
        self.propose(credentials, caller, Kind::LeaseGrant, &message, AfterApply::Reply)
    }

    pub(crate) fn lease_revoke(
        &mut self,
        credentials: &Credentials,
        caller: Caller,
        message: Bytes,
    ) -> UnaryResult {
        // Decode only to keep a malformed request out of the log.
        let _: LeaseRevokeRequest = attempt!(decode(message.clone()));
        self.propose(credentials, caller, Kind::LeaseRevoke, &message, AfterApply::Reply)
    }

    /// Handles LeaseTimeToLive. The leader supplies the TTL. The call first waits for a read index, so that the local
    /// list of keys is up to date.
    pub(crate) fn lease_time_to_live(&mut self, caller: Caller, message: Bytes) -> UnaryResult {
        let request: LeaseTimeToLiveRequest = attempt!(decode(message));
        self.read_later(Read::LeaseTimeToLive(caller, request))
    }

    pub(crate) fn ask_time_to_live(&mut self, caller: Caller, request: LeaseTimeToLiveRequest) {
        let number = self.node.lease_time_to_live(LeaseId(request.id));
        self.lease.queries.insert(number, (caller, request));
        self.needs_turn = true;
    }

    /// Handles the leader's response to a renewal or a TTL request.
    pub(crate) fn finish_lease(
        &mut self,
        connections: &mut Connections,
        number: u64,
        answer: LeaseResponse,
    ) {
        let result = match answer {
            LeaseResponse::Renewed { ttl_s } => Ok(ttl_s),
            LeaseResponse::TimeToLive { granted_s, remaining_s } => {
                if let Some((caller, request)) = self.lease.queries.remove(&number) {
                    let read = Read::LeaseKeys(caller, request, (granted_s, remaining_s));
                    self.schedule_read(connections, read);
                }
                return;
            }
            LeaseResponse::Lost => Err(match self.node.raft().leader() {
                Some(_) => error::TIMEOUT,
                None => error::NO_LEADER,
            }),
        };
        // `Lost` does not say which kind of request it ends, so look among the TTL requests first.
        if let (Err(error), Some((caller, _))) = (&result, self.lease.queries.remove(&number)) {
            return self.reply(connections, caller, Err(error.clone()));
        }
        self.finish_renewal(connections, number, result);
    }

    /// Responds with the remaining TTL of a lease, and with its keys if requested. A long list of keys is streamed.
    pub(crate) fn respond_time_to_live(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        request: &LeaseTimeToLiveRequest,
        (granted_s, remaining_s): (i64, i64),
    ) {
        let credentials = &self.credentials(connections, caller);
        if request.keys
            && let Err(error) = self.permit_lease_keys(credentials, request.id)
        {
            return self.reply(connections, caller, Err(error));
        }
        // As in etcd, a lease that does not exist has the TTL -1, and is no error.
        let mut response =
            LeaseTimeToLiveResponse { id: request.id, ttl: -1, ..Default::default() };
        let is_there = granted_s >= 0;
        if is_there {
            response.ttl = remaining_s;
            response.granted_ttl = granted_s;
        }
        let body = prost::Message::encode_to_vec(&response);
        if !is_there || !request.keys {
            let message = Message::new(&self.current_header(), &body);
            return self.reply(connections, caller, Ok(message));
        }
        let mut answer = LargeResponse::of_lease(body, TIME_TO_LIVE_KEYS, request.id);
        let applier = &self.node.applier;
        let result = match answer.at_once(&applier.mvcc.reader(applier.store.view())) {
            Ok(Some(body)) => Ok(Message::new(&self.current_header(), &body)),
            Ok(None) => return self.start_large_read(connections, caller, |_| Ok(answer)),
            Err(error) => Err(self.read_error(error)),
        };
        self.reply(connections, caller, result);
    }

    pub(crate) fn lease_leases(&mut self, caller: Caller, message: Bytes) -> UnaryResult {
        let _: LeaseLeasesRequest = attempt!(decode(message));
        self.read_later(Read::Leases(caller))
    }

    /// Continues a LeaseLeases call whose read index has been applied.
    pub(crate) fn queue_lease_list(&mut self, connections: &mut Connections, caller: Caller) {
        if let Some(connection) = self.identified(connections, caller) {
            self.lease.lists.push(connection, caller);
        }
    }

    /// Advances the current LeaseLeases call by one step, or begins the next one.
    pub(crate) fn step_lease_lists(&mut self, connections: &mut Connections) {
        let lease = &mut self.lease;
        let task = lease.current_list.take().or_else(|| lease.lists.pop().map(LeaseListTask::new));
        let Some(mut task) = task.filter(|it| it.caller.waits(connections)) else { return };
        let credentials = &self.credentials(connections, task.caller);
        match self.step_lease_list(credentials, &mut task).transpose() {
            Some(result) => self.reply(connections, task.caller, result),
            None => self.lease.current_list = Some(task),
        }
    }

    /// Restarts the current LeaseLeases call after a snapshot has replaced the leases.
    pub(crate) fn restart_lease_lists(&mut self) {
        if let Some(task) = &mut self.lease.current_list {
            *task = LeaseListTask::new(task.caller);
        }
    }

    /// Advances a LeaseLeases call by one step, which collects or encodes a limited number of leases. Returns the
    /// response once it is complete.
    fn step_lease_list(
        &mut self,
        credentials: &Credentials,
        task: &mut LeaseListTask,
    ) -> Result<Option<Message>, RpcError> {
        let leases = LEASES_PER_SLICE.min(self.node.applier.lessor.len());
        self.scheduler.charge((leases * limits::STEP_COST) as u64);
        if !task.list.is_complete() {
            let found = task.list.collect(&self.node.applier.lessor, LEASES_PER_SLICE);
            let found: Vec<i64> = found.into_iter().map(|LeaseId(id)| id).collect();
            self.permit_leases(credentials, &found)?;
        }
        if !task.list.is_complete() {
            return Ok(None);
        }
        let header = self.current_header();
        let answer = task.answer.get_or_insert_with(|| Message::new(&header, b""));
        for _ in 0..LEASES_PER_SLICE {
            match task.list.next() {
                Some(LeaseId(id)) => message::encode(2, &LeaseStatus { id }, answer.out()),
                None => return Ok(task.answer.take()),
            }
        }
        Ok(None)
    }
}
