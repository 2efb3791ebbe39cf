//! A simulated client. It usually has one request in flight, plus some watches. Requests are generated from what the
//! protocol allows, not from what the server is known to handle.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use prost::Message;
use ringd::client::Method;
use ringd::proto::etcdserverpb::alarm_request::AlarmAction;
use ringd::proto::etcdserverpb::compare::TargetUnion;
use ringd::proto::etcdserverpb::request_op::Request;
use ringd::proto::etcdserverpb::watch_create_request::FilterType;
use ringd::proto::etcdserverpb::watch_request::RequestUnion;
use ringd::proto::etcdserverpb::{
    AlarmRequest, CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest,
    LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCancelRequest,
    WatchCreateRequest, WatchProgressRequest, WatchResponse,
};
use ringd::proto::mvccpb::KeyValue;

use crate::calls::Conn;
use crate::committed::{Check, CommittedHistory};
use crate::contender::{self, Conduct, Contender, ELECTION, LOCK, Step};
use crate::history::{OpId, Read};
use crate::large;
use crate::model::Model;
use crate::overload::Expensive;
use crate::params::Params;
use crate::random::Random;
use crate::session::Ask;
use crate::watches::{Watch, WatchSpec};

/// A request that awaits its response.
#[derive(Debug)]
pub struct InFlight {
    pub op: OpId,
    pub sent_us: u64,
    /// If the request is a LeaseGrant, the requested lease ID and TTL in seconds.
    pub grants: Option<(i64, i64)>,
    pub renews: Option<i64>,
    /// The proposal ID that the server assigned to a write.
    pub proposal: Option<u64>,
    pub step: Option<Step>,
    /// Whether this is a write with a large request. The server may hold such a request back as backpressure, and
    /// starts the request timeout only when it lets the request through.
    pub is_large: bool,
}

impl InFlight {
    /// Whether this is a Lock or Campaign call. These calls may block for any length of time.
    pub fn waits_for_lock(&self) -> bool {
        matches!(self.step, Some(Step::Acquire(_)))
    }
}

pub enum Role {
    /// Sends key-value, lease and watch requests.
    General,
    /// Sends only puts, at a high rate, to detect when the cluster accepts writes again.
    Probe,
    Contender(Contender),
    /// The client observes an election of etcd's Election service. The field is the key and value of the last election
    /// leader that the client has seen.
    Observer(Option<KeyValue>),
    /// Sends these expensive requests, and then those of `General`.
    Greedy(VecDeque<Expensive>),
}

/// A watch on the client's current connection.
pub struct Watching {
    pub id: i64,
    pub watch: Watch,
    /// The `start_revision` in the request that created this watch on the client's current connection.
    pub start: i64,
    pub is_created: bool,
    pub is_wanted: bool,
}

impl Watching {
    fn request(&self) -> Ask {
        let WatchSpec { key, range_end, no_put, no_delete, prev_kv } = self.watch.wanted.clone();
        let filters =
            [no_put.then_some(FilterType::Noput), no_delete.then_some(FilterType::Nodelete)];
        Ask::Watch(RequestUnion::CreateRequest(WatchCreateRequest {
            key,
            range_end,
            start_revision: self.start,
            progress_notify: self.id % 2 == 0,
            filters: filters.into_iter().flatten().map(|filter| filter as i32).collect(),
            prev_kv,
            watch_id: self.id,
            fragment: false,
        }))
    }

    fn progress(&mut self, revision: i64, model: &Model) -> Check {
        if self.start > revision {
            return Err(format!("progress up to {revision} of a watch from {} on", self.start));
        }
        self.watch.progress(revision, model)
    }
}

pub struct Client {
    pub number: u64,
    pub random: Random,
    pub conn: Option<Conn>,
    /// The record of the request that the client has just generated. It is kept here until the request is sent.
    pub in_flight: Option<InFlight>,
    pub awaited: Option<OpId>,
    pub wakes_us: u64,
    /// ID of the member whose connection the client has just given up. The next connection goes to another member, if
    /// there is one.
    pub failed_at: Option<u64>,
    /// The client's last write (request ID, gRPC method, encoded request), for as long as the client does not know
    /// whether it took effect. The client may send it again.
    unanswered: Option<(OpId, &'static str, Vec<u8>)>,
    pub watches: Vec<Watching>,
    next_watch: i64,
    leases: Vec<i64>,
    ops: u64,
    /// Requests still to be sent to test responses above 1 MiB: puts of large values, reads of them, and a delete. The
    /// client starts sending them at the simulated time `Params::large_from_us`.
    large: VecDeque<Request>,
    pub is_slow: bool,
    pub role: Role,
    pub think_us: u64,
    pub client_timeout_us: u64,
}

/// Mean pause between two puts of the client that detects when the cluster accepts writes again. It is well below an
/// election timeout.
const PROBE_THINK_US: u64 = 50_000;
/// Request timeout of the client that detects when the cluster accepts writes again. It is well below an election
/// timeout.
const PROBE_TIMEOUT_US: u64 = 500_000;

/// Possible values for the mean pause between two calls of a Lock or Election client. The pause is also how long the
/// client holds its lock. Each such client picks one value at random.
const CONTENDER_THINK_US: [u64; 2] = [100_000, 400_000];
/// Possible values for the mean time that a client waits in a Lock or Campaign call before it gives up.
const LOCK_TIMEOUT_US: [u64; 3] = [50_000, 500_000, 3_000_000];

/// The bits of a lease ID from this position up hold the number of the client that chose the ID.
const LEASE_CLIENT_SHIFT: u32 = 20;

/// Maximum number of concurrent watches per client.
const WATCHES_MAX: usize = 3;

impl Client {
    pub fn new(number: u64, random: Random, params: &Params) -> Client {
        let mut client = Client {
            number,
            random,
            conn: None,
            in_flight: None,
            awaited: None,
            wakes_us: 0,
            failed_at: None,
            unanswered: None,
            watches: Vec::new(),
            next_watch: 1,
            leases: Vec::new(),
            ops: 0,
            large: VecDeque::new(),
            is_slow: false,
            role: Role::General,
            think_us: params.think_us,
            client_timeout_us: params.client_timeout_us,
        };
        if number == 1 && params.large_from_us.is_some() {
            client.large = large::requests(&mut client.random);
        }
        match number.checked_sub(params.clients + 1) {
            None => client.is_slow = client.random.permille(params.slow_watchers),
            Some(nth) => {
                client.role = match nth {
                    _ if nth < params.lockers => {
                        Role::Contender(Contender::new(LOCK, params.has_mutexes))
                    }
                    _ if nth < params.lockers + params.candidates => {
                        Role::Contender(Contender::new(ELECTION, false))
                    }
                    _ => Role::Observer(None),
                };
                client.think_us = client.random.pick(&CONTENDER_THINK_US);
            }
        }
        client
    }

    /// Creates a client that sends only puts, one after another, to detect when the cluster accepts writes again.
    pub fn probe(number: u64, random: Random, params: &Params) -> Client {
        Client {
            role: Role::Probe,
            is_slow: false,
            think_us: PROBE_THINK_US,
            client_timeout_us: PROBE_TIMEOUT_US,
            ..Client::new(number, random, params)
        }
    }

    /// Makes the client forget its watches, its lock and the election leader that it has seen. Called after a restore
    /// from backup or a loss of disks has replaced the cluster's data.
    pub fn restart(&mut self) {
        self.watches.clear();
        match &mut self.role {
            Role::General | Role::Probe | Role::Greedy(_) => {}
            Role::Contender(contender) => {
                contender.lease.into_iter().for_each(|id| contender.lose_lease(id))
            }
            Role::Observer(last) => *last = None,
        }
    }

    /// Returns a random delay before this client reads a response. The delay is zero unless the client simulates a slow
    /// reader and has an open watch.
    pub fn reading_us(&mut self) -> u64 {
        if self.is_slow && !self.watches.is_empty() { self.random.around(300_000) } else { 0 }
    }

    /// Returns the requests that resume the client's watches and Observe stream on a new connection.
    pub fn resume(&mut self) -> Vec<Ask> {
        self.watches.retain(|watching| watching.is_wanted);
        let mut asks =
            Vec::from_iter(matches!(self.role, Role::Observer(_)).then_some(Ask::Observe));
        for watching in &mut self.watches {
            watching.id = self.next_watch;
            watching.start = watching.watch.next;
            watching.is_created = false;
            self.next_watch += 1;
            asks.push(watching.request());
        }
        asks
    }

    /// Checks a response on the client's watch stream against the reference model, and updates the client's watches.
    pub fn watched(&mut self, response: &WatchResponse, model: &Model) -> Check {
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        if response.watch_id == -1 && !response.created {
            let mut created = self.watches.iter_mut().filter(|watching| watching.is_created);
            return created.try_for_each(|watching| watching.progress(revision, model));
        }
        let at = self.watches.iter().position(|watching| watching.id == response.watch_id);
        let at = at.ok_or_else(|| format!("a response for no watch: {response:?}"))?;
        let watching = &mut self.watches[at];
        if response.created {
            watching.is_created = true;
            watching.watch.created(revision);
        } else if response.compact_revision != 0 {
            watching.watch.compacted(response.compact_revision, model)?;
        } else if response.canceled && !watching.is_wanted {
            self.watches.remove(at);
        } else if !response.events.is_empty() {
            watching.watch.events(&response.events, revision, model)?;
        } else {
            watching.progress(revision, model)?;
        }
        Ok(())
    }

    /// Returns two timeouts for the client's next call: the microseconds after which the client gives up, and the
    /// milliseconds to send as `grpc-timeout`, if any. `is_healed` means that fault injection has ended.
    pub fn limits(&mut self, params: &Params, is_healed: bool) -> (u64, Option<u32>) {
        if is_healed {
            return (self.client_timeout_us, None);
        }
        let is_hasty = self.random.permille(params.hasty);
        let client_timeout_us = match is_hasty {
            true => self.random.around(4 * params.delay_us.1 + params.log_write_us.1),
            false if self.in_flight.as_ref().is_some_and(InFlight::waits_for_lock) => {
                let mean_us = self.random.pick(&LOCK_TIMEOUT_US);
                self.random.around(mean_us)
            }
            false => self.client_timeout_us,
        };
        // Either the server or the client may time out first.
        let timeout_us = self.random.between(client_timeout_us / 2, client_timeout_us * 5 / 4);
        let timeout_ms = (timeout_us / 1_000 + 1) as u32;
        (client_timeout_us, self.random.permille(params.deadlines).then_some(timeout_ms))
    }

    pub fn do_not_retry(&mut self, op: OpId) {
        self.unanswered.take_if(|(last, ..)| *last == op);
    }

    /// Generates the client's next request.
    pub fn next(
        &mut self,
        params: &Params,
        committed_history: &CommittedHistory,
        conduct: Conduct,
        now_us: u64,
    ) -> Ask {
        let unique = self.fresh_lease();
        let call = match &mut self.role {
            Role::General | Role::Probe => {
                return self.next_general(params, committed_history, now_us);
            }
            Role::Greedy(script) => {
                return match script.pop_front() {
                    Some(Expensive::Keys(request)) => self.ask(request, now_us),
                    Some(Expensive::Lease(method, request)) => {
                        self.propose(method.path(), |_| request, now_us)
                    }
                    Some(Expensive::Watch(spec)) => self.add_watch(spec, 0),
                    None => self.next_general(params, committed_history, now_us),
                };
            }
            Role::Contender(contender) => contender.next(conduct, unique, &mut self.random),
            Role::Observer(_) => contender::ask_for_leader(),
        };
        let ask = self.propose(call.method, |_| call.request, now_us);
        if let Some(in_flight) = &mut self.in_flight {
            in_flight.step = Some(call.step);
        }
        ask
    }

    fn fresh_lease(&self) -> i64 {
        (self.number << LEASE_CLIENT_SHIFT | self.ops) as i64
    }

    fn next_general(
        &mut self,
        params: &Params,
        committed_history: &CommittedHistory,
        now_us: u64,
    ) -> Ask {
        let is_probe = matches!(self.role, Role::Probe);
        let mut alarms = committed_history.model.alarms.iter().copied();
        if let Some(alarm) = alarms.find(|(_, alarm)| params.clients_disarm(*alarm))
            && (is_probe || self.random.one_in(4))
        {
            return self.disarm(alarm, now_us);
        }
        if is_probe {
            let put = |client: &mut Client| {
                let (key, value) = (client.key(params), client.value(params));
                PutRequest { key, value, ..PutRequest::default() }.encode_to_vec()
            };
            return self.propose(Method::Put.path(), put, now_us);
        }
        if let Some((_, method, request)) = self.unanswered.take()
            && self.random.permille(params.retries)
        {
            return self.propose(method, |_| request, now_us);
        }
        if params.large_from_us.is_some_and(|from_us| from_us <= now_us)
            && let Some(request) = self.large.pop_front()
        {
            return self.ask(request, now_us);
        }
        match self.random.weighted(&params.requests) {
            0 => self.propose(
                Method::Put.path(),
                |client| client.put(params, committed_history).encode_to_vec(),
                now_us,
            ),
            1 => {
                let delete = |client: &mut Client| client.delete(params).encode_to_vec();
                self.propose(Method::DeleteRange.path(), delete, now_us)
            }
            2 => self.transact(params, committed_history, now_us),
            3 => self.range(params, committed_history, now_us),
            4 => {
                let current = committed_history.model.current as u64;
                let compact = |client: &mut Client| {
                    let revision = match client.random.below(4) {
                        0 => client.random.below(current + 2) as i64 - 1,
                        _ => current.saturating_sub(client.random.below(30)) as i64,
                    };
                    CompactionRequest { revision, physical: false }.encode_to_vec()
                };
                self.propose(Method::Compact.path(), compact, now_us)
            }
            5 => self.grant(params, committed_history, now_us),
            6 => self.revoke(now_us),
            7 => self.renew(now_us),
            8 => self.watch(params, committed_history),
            _ => Ask::Watch(RequestUnion::ProgressRequest(WatchProgressRequest {})),
        }
    }

    fn ask(&mut self, request: Request, now_us: u64) -> Ask {
        let (method, request) = match request {
            Request::RequestRange(range) => {
                let serializable = range.serializable;
                let read = if self.ops.is_multiple_of(4) { Read::Stream } else { Read::Range };
                return Ask::Read(self.op(now_us), read(range), serializable);
            }
            Request::RequestTxn(txn) if ringd::mvcc::is_read_only(&txn) => {
                let serializable = crate::model::may_be_stale(&txn);
                return Ask::Read(self.op(now_us), Read::Txn(txn), serializable);
            }
            Request::RequestTxn(txn) => (Method::Txn.path(), txn.encode_to_vec()),
            Request::RequestPut(put) => (Method::Put.path(), put.encode_to_vec()),
            Request::RequestDeleteRange(delete) => {
                (Method::DeleteRange.path(), delete.encode_to_vec())
            }
        };
        self.propose(method, |_| request, now_us)
    }

    fn op(&mut self, now_us: u64) -> OpId {
        self.ops += 1;
        let op = OpId(self.number << 32 | self.ops);
        let (grants, renews, proposal, step) = (None, None, None, None);
        self.in_flight =
            Some(InFlight { op, sent_us: now_us, grants, renews, proposal, step, is_large: false });
        op
    }

    fn propose(
        &mut self,
        method: &'static str,
        request: impl FnOnce(&mut Client) -> Vec<u8>,
        now_us: u64,
    ) -> Ask {
        let op = self.op(now_us);
        let request = request(self);
        if let Some(in_flight) =
            self.in_flight.as_mut().filter(|_| method == Method::LeaseGrant.path())
        {
            let grant = LeaseGrantRequest::decode(&request[..]).expect("it was just encoded");
            in_flight.grants = Some((grant.id, grant.ttl));
        }
        self.unanswered = Some((op, method, request.clone()));
        Ask::Write(op, method, request)
    }

    fn key(&mut self, params: &Params) -> Bytes {
        // Some of the keys are prefixes of others.
        match self.random.below(params.keys) {
            0 => Bytes::from_static(b"k"),
            1 => Bytes::from_static(b"k\0"),
            number => format!("k{number}").into(),
        }
    }

    fn range_end(&mut self, params: &Params) -> Bytes {
        match self.random.below(4) {
            0 | 1 => Bytes::new(),
            2 => Bytes::from_static(b"\0"),
            _ => {
                let mut end = self.key(params).to_vec();
                end.push(b'~');
                end.into()
            }
        }
    }

    fn lease(&mut self) -> i64 {
        match self.random.below(4) {
            0 if !self.leases.is_empty() => self.leases[self.random.index(self.leases.len())],
            1 if self.random.one_in(10) => 0x7777,
            _ => 0,
        }
    }

    fn value(&mut self, params: &Params) -> Bytes {
        self.ops += 1;
        let mut value = format!("{}-{}", self.number, self.ops).into_bytes();
        if self.random.permille(params.long_values) {
            let long = self.random.pick(&[100, 2_500, 2_900, 9_000, 40_000]);
            // Documents get compressed. Two of them with the same length are stored as a difference.
            value.extend(seeded::Random::new(self.ops).document(long - value.len()));
        }
        value.into()
    }

    fn put(&mut self, params: &Params, _: &CommittedHistory) -> PutRequest {
        let ignore_value = self.random.one_in(12);
        let ignore_lease = self.random.one_in(12);
        PutRequest {
            key: self.key(params),
            value: if ignore_value { Bytes::new() } else { self.value(params) },
            lease: if ignore_lease { 0 } else { self.lease() },
            prev_kv: self.random.one_in(3),
            ignore_value,
            ignore_lease,
        }
    }

    fn delete(&mut self, params: &Params) -> DeleteRangeRequest {
        let range_end = if self.random.one_in(3) { self.range_end(params) } else { Bytes::new() };
        DeleteRangeRequest { key: self.key(params), range_end, prev_kv: self.random.one_in(3) }
    }

    fn revision(&mut self, committed_history: &CommittedHistory) -> i64 {
        let current = committed_history.model.current;
        match self.random.below(6) {
            0 => self.random.below(current as u64 + 2) as i64,
            1 => (current - self.random.below(10) as i64).max(0),
            _ => 0,
        }
    }

    fn bound(&mut self, committed_history: &CommittedHistory) -> i64 {
        match self.random.below(12) {
            0 => self.random.below(committed_history.model.current as u64 + 1) as i64,
            _ => 0,
        }
    }

    fn range_request(
        &mut self,
        params: &Params,
        committed_history: &CommittedHistory,
    ) -> RangeRequest {
        RangeRequest {
            key: self.key(params),
            range_end: self.range_end(params),
            limit: self.random.pick(&[0, 0, 0, 1, 2, 10]),
            revision: self.revision(committed_history),
            sort_order: self.random.pick(&[0, 0, 1, 2]),
            sort_target: self.random.pick(&[0, 0, 0, 1, 2, 3, 4]),
            serializable: self.random.one_in(4),
            keys_only: self.random.one_in(6),
            count_only: self.random.one_in(8),
            min_mod_revision: self.bound(committed_history),
            max_mod_revision: self.bound(committed_history),
            min_create_revision: self.bound(committed_history),
            max_create_revision: self.bound(committed_history),
        }
    }

    fn range(&mut self, params: &Params, committed_history: &CommittedHistory, now_us: u64) -> Ask {
        let request = self.range_request(params, committed_history);
        self.ask(Request::RequestRange(request), now_us)
    }

    fn compare(&mut self, params: &Params, committed_history: &CommittedHistory) -> Compare {
        let key = self.key(params);
        let seen = committed_history.model.current - self.random.pick(&[0, 0, 0, 1, 3]);
        let known = committed_history.model.key_at(&key, seen);
        let number = |of: fn(&KeyValue) -> i64| known.map_or(0, of);
        let target = self.random.below(5) as i32;
        let target_union = match target {
            0 => TargetUnion::Version(number(|kv| kv.version)),
            1 => TargetUnion::CreateRevision(number(|kv| kv.create_revision)),
            2 => TargetUnion::ModRevision(number(|kv| kv.mod_revision)),
            3 => TargetUnion::Value(known.map(|kv| kv.value.clone()).unwrap_or_default()),
            _ => TargetUnion::Lease(number(|kv| kv.lease)),
        };
        Compare {
            result: self.random.pick(&[0, 0, 0, 1, 2, 3]),
            target,
            key,
            target_union: Some(target_union),
            range_end: if self.random.one_in(6) { self.range_end(params) } else { Bytes::new() },
        }
    }

    /// Generates a transaction, usually with comparisons. It modifies no key twice.
    fn transact(
        &mut self,
        params: &Params,
        committed_history: &CommittedHistory,
        now_us: u64,
    ) -> Ask {
        let request = self.txn(params, committed_history, 1, &mut BTreeSet::new());
        self.ask(Request::RequestTxn(request), now_us)
    }

    fn txn(
        &mut self,
        params: &Params,
        committed_history: &CommittedHistory,
        depth: u32,
        changed: &mut BTreeSet<Bytes>,
    ) -> TxnRequest {
        let compare =
            (0..self.random.below(3)).map(|_| self.compare(params, committed_history)).collect();
        let mut branch = || {
            let mut ops = Vec::new();
            for _ in 0..self.random.below(4) {
                let request = match self.random.below(8) {
                    0 | 1 => Request::RequestRange(self.range_request(params, committed_history)),
                    2 => {
                        let delete =
                            DeleteRangeRequest { range_end: Bytes::new(), ..self.delete(params) };
                        if !changed.insert(delete.key.clone()) {
                            continue;
                        }
                        Request::RequestDeleteRange(delete)
                    }
                    3 if depth > 0 => {
                        Request::RequestTxn(self.txn(params, committed_history, depth - 1, changed))
                    }
                    _ => {
                        let put = self.put(params, committed_history);
                        if !changed.insert(put.key.clone()) {
                            continue;
                        }
                        Request::RequestPut(put)
                    }
                };
                ops.push(RequestOp { request: Some(request) });
            }
            ops
        };
        let (success, failure) = (branch(), branch());
        TxnRequest { compare, success, failure }
    }

    fn grant(&mut self, params: &Params, committed_history: &CommittedHistory, now_us: u64) -> Ask {
        let ttl = self.random.between(1, 6) as i64;
        let fresh = self.fresh_lease();
        // Never reuse a contender's lease ID, because its abandoned lease must expire.
        let is_general = |id: &i64| *id as u64 >> LEASE_CLIENT_SHIFT <= params.clients;
        let taken = committed_history.model.leases.keys().next().copied().filter(is_general);
        let id = match self.random.below(10) {
            0 => taken,
            // This lease may have expired, or be about to expire.
            1 | 2 => self.leases.first().copied(),
            _ => None,
        };
        let id = id.unwrap_or(fresh);
        let ask = self.propose(
            Method::LeaseGrant.path(),
            |_| LeaseGrantRequest { id, ttl }.encode_to_vec(),
            now_us,
        );
        if self.leases.len() == 4 {
            self.leases.remove(0);
        }
        self.leases.push(id);
        ask
    }

    fn revoke(&mut self, now_us: u64) -> Ask {
        let id = self.leases.pop().unwrap_or(0x7777);
        let request = LeaseRevokeRequest { id }.encode_to_vec();
        self.propose(Method::LeaseRevoke.path(), |_| request, now_us)
    }

    fn renew(&mut self, now_us: u64) -> Ask {
        let id = match self.leases.len() {
            0 => 0x7777,
            count => self.leases[self.random.index(count)],
        };
        self.renew_lease(id, now_us)
    }

    pub fn renew_lease(&mut self, id: i64, now_us: u64) -> Ask {
        let op = self.op(now_us);
        if let Some(in_flight) = &mut self.in_flight {
            in_flight.renews = Some(id);
        }
        Ask::Renew(op, id)
    }

    fn disarm(&mut self, (member_id, alarm): (u64, i32), now_us: u64) -> Ask {
        let action = AlarmAction::Deactivate as i32;
        let request = AlarmRequest { action, member_id, alarm };
        self.propose(Method::Alarm.path(), |_| request.encode_to_vec(), now_us)
    }

    fn watch(&mut self, params: &Params, committed_history: &CommittedHistory) -> Ask {
        if self.watches.len() >= WATCHES_MAX {
            let at = self.random.index(self.watches.len());
            let watching = &mut self.watches[at];
            watching.is_wanted = false;
            return Ask::Watch(RequestUnion::CancelRequest(WatchCancelRequest {
                watch_id: watching.id,
            }));
        }
        let (key, range_end) = match self.random.below(3) {
            0 => (self.key(params), Bytes::new()),
            1 => (Bytes::from_static(b"k"), Bytes::from_static(b"l")),
            _ => (Bytes::from_static(b"\0"), Bytes::from_static(b"\0")),
        };
        let wanted = WatchSpec {
            key,
            range_end,
            no_put: self.random.one_in(6),
            no_delete: self.random.one_in(6),
            prev_kv: self.random.one_in(2),
        };
        let current = committed_history.model.current;
        let start = match self.random.below(5) {
            0 | 1 => 0,
            2 => current + self.random.below(5) as i64,
            3 => committed_history.model.compact.max(1) + self.random.pick(&[0, 0, 1, 2]),
            _ => 1 + self.random.below(current as u64) as i64,
        };
        self.add_watch(wanted, start)
    }

    fn add_watch(&mut self, wanted: WatchSpec, start: i64) -> Ask {
        let id = self.next_watch;
        self.next_watch += 1;
        let watch = Watch::new(wanted, start);
        self.watches.push(Watching { id, watch, start, is_created: false, is_wanted: true });
        self.watches[self.watches.len() - 1].request()
    }
}
