//! Linearizable reads. All reads that arrive in one event-loop iteration share one read index request to the node. They
//! are served when that index has been applied, or when no member has applied more than this one (`node::requests::applied_poll`).

use std::collections::VecDeque;

use super::error::{self, RpcError};
use super::services::auth::Login;
use super::services::maintenance::Downgrade;
use super::transport::connection::{Caller, Connections, StreamKey};
use super::unary::UnaryResult;
use super::{Core, limits};
use crate::mutants::{self, Mutant};
use crate::proto::etcdserverpb::{LeaseTimeToLiveRequest, RangeRequest, TxnRequest};

/// Reads ask the other members how far they are after this time, or at once during a long entry.
const POLL_AFTER_MS: u64 = 20;

/// A linearizable read that waits for its read index.
pub enum Read {
    Range(Caller, RangeRequest),
    Txn(Caller, TxnRequest),
    RangeStream(Caller),
    MemberList(Caller),
    Leases(Caller),
    LeaseTimeToLive(Caller, LeaseTimeToLiveRequest),
    /// A TimeToLive call whose granted and remaining seconds have arrived from the leader.
    LeaseKeys(Caller, LeaseTimeToLiveRequest, (i64, i64)),
    Alarms(Caller, i32),
    Login(Caller, Box<Login>),
    LockOrElection(Caller),
    /// A search among the keys of a lock or election. It needs no read index, and only waits in the scheduler.
    LockSearch(Caller),
    Downgrade(Caller, Downgrade),
    /// An HTTP health check that needs a linearizable read. The `u64` is its deadline in milliseconds.
    Http(StreamKey, u64),
}

impl Read {
    pub fn caller(&self) -> Option<Caller> {
        match self {
            Read::Range(caller, _)
            | Read::Txn(caller, _)
            | Read::MemberList(caller)
            | Read::Leases(caller)
            | Read::LeaseTimeToLive(caller, _)
            | Read::LeaseKeys(caller, ..)
            | Read::Alarms(caller, _)
            | Read::Downgrade(caller, _)
            | Read::LockOrElection(caller)
            | Read::LockSearch(caller)
            | Read::RangeStream(caller)
            | Read::Login(caller, _) => Some(*caller),
            Read::Http(..) => None,
        }
    }

    /// Whether the call that requested this read is still open.
    pub fn is_awaited(&self, connections: &mut Connections) -> bool {
        match self {
            Read::Http(key, _) => {
                connections.stream(*key).is_some_and(|(it, stream)| it.calls.contains_key(&stream))
            }
            read => read.caller().is_some_and(|Caller { connection, stream, .. }| {
                let connection = connections.get(connection);
                connection.is_some_and(|connection| connection.calls.contains_key(&stream))
            }),
        }
    }

    /// Whether it may pass committed entries. The others prepare a write, or wait for the leader anyway.
    fn only_reads(&self) -> bool {
        use Read::*;
        matches!(
            self,
            Range(..)
                | Txn(..)
                | RangeStream(_)
                | MemberList(_)
                | Leases(_)
                | Alarms(..)
                | Http(..)
        )
    }

    fn deadline_ms(&self) -> u64 {
        match self {
            Read::Http(_, deadline_ms) => *deadline_ms,
            read => read.caller().map_or(u64::MAX, |caller| caller.deadline_ms),
        }
    }
}

/// All pending linearizable reads. They share one queue, so that one limit covers them all.
#[derive(Default)]
pub struct Reads {
    /// Reads that arrived since the last event-loop iteration, and for which no read index has been requested yet.
    new: Vec<Read>,
    /// Batches of reads whose read index has been requested. The `u64` is the context (ID) of the batch's read index
    /// request.
    asked: VecDeque<(u64, Vec<Read>)>,
    /// Reads whose read index request was lost, and must be repeated. They are included in the read index request of
    /// the next event-loop iteration. Unlike newly arrived reads, they do not wake the event loop.
    lost: Vec<Read>,
    /// The batches up to this ID have no reads left that may pass committed entries.
    passed: u64,
    /// The oldest later batch, and the time since which it is that.
    oldest: (u64, u64),
}

impl Reads {
    pub fn push(&mut self, read: Read) -> Result<(), RpcError> {
        // A flood must not make the reads of others fail, nor health checks.
        let factor = match read.caller() {
            Some(Caller { has_credit: false, is_one_of_few: false, .. }) => 1,
            Some(Caller { has_credit: false, .. }) => 2,
            _ => 3,
        };
        if self.len() >= limits::PENDING_READS_MAX * factor {
            return Err(error::TOO_MANY_REQUESTS);
        }
        // The read must not join a request that is already in flight: that read index may be older than a write that
        // was acknowledged before this read arrived.
        self.new.push(read);
        Ok(())
    }

    fn len(&self) -> usize {
        let asked: usize = self.asked.iter().map(|(_, reads)| reads.len()).sum();
        self.new.len() + asked + self.lost.len()
    }

    pub fn is_empty(&self) -> bool {
        self.new.is_empty() && self.none_in_flight()
    }

    /// Whether reads have arrived for which no read index has been requested yet.
    pub fn has_new(&self) -> bool {
        !self.new.is_empty()
    }

    /// Whether all read index requests have finished: none is outstanding, and none waits for a retry.
    pub fn none_in_flight(&self) -> bool {
        self.asked.is_empty() && self.lost.is_empty()
    }

    /// Requests one read index for all reads that need one: newly arrived reads, and those whose earlier request was
    /// lost. Does nothing if there are none. The closure `ask` sends the request to Raft, and returns the request's ID.
    pub fn ask(&mut self, ask: impl FnOnce() -> u64) {
        self.new.append(&mut self.lost);
        if !self.new.is_empty() {
            self.asked.push_back((ask(), std::mem::take(&mut self.new)));
        }
    }

    /// Marks a read index request as lost. Its reads join the next request.
    pub fn mark_lost(&mut self, context: u64) {
        let reads = self.reached(context);
        if !mutants::is_on(Mutant::ReadNeverEnds) {
            self.lost.extend(reads);
        }
    }

    /// Removes and returns the reads that wait for the read index request with the ID `context`.
    pub fn reached(&mut self, context: u64) -> Vec<Read> {
        // The batch may be gone already: `expire` drops a batch once all its reads have ended.
        let at = self.asked.iter().position(|(asked, _)| *asked == context);
        at.and_then(|at| self.asked.remove(at)).map_or_else(Vec::new, |(_, reads)| reads)
    }

    /// Drops the reads whose calls have ended. Removes and returns the reads whose deadline has passed.
    pub fn expire(&mut self, connections: &mut Connections, now_ms: u64) -> Vec<Read> {
        // `new` needs no scan: its reads move to `asked` in the next iteration.
        let mut late = Vec::new();
        for reads in self.asked.iter_mut().map(|(_, reads)| reads).chain([&mut self.lost]) {
            reads.retain(|read| read.is_awaited(connections));
            late.extend(reads.extract_if(.., |read| read.deadline_ms() <= now_ms));
        }
        self.asked.retain(|(_, reads)| !reads.is_empty());
        late
    }
}

impl Core {
    /// Queues a linearizable read until its read index is applied. Rejects it if too many reads are pending.
    pub(crate) fn read_later(&mut self, read: Read) -> UnaryResult {
        match self.reads.push(read) {
            Ok(()) => UnaryResult::Later,
            Err(error) => error.into(),
        }
    }

    /// Requests one read index for all linearizable reads that arrived since the last event-loop iteration.
    pub(crate) fn request_read_index(&mut self) {
        self.reads.ask(|| self.node.read());
        self.request_read_for_renewals();
    }

    /// Serves the batch of reads whose read index has been applied.
    pub(crate) fn finish_reads(&mut self, connections: &mut Connections, context: u64) {
        self.lease.freshness.note_applied(context);
        let reads = self.reads.reached(context);
        self.schedule_reads(connections, reads);
    }

    /// Serves the reads that have their read index, if no client can know of the entries that they wait for.
    pub(crate) fn pass_unknown_entries(&mut self, connections: &mut Connections) {
        let Reads { asked, passed, oldest, .. } = &mut self.reads;
        let first = asked.partition_point(|(context, _)| context <= passed);
        let (Some((context, _)), Some((newest, _))) = (asked.get(first), asked.back()) else {
            return;
        };
        if oldest.0 != *context {
            *oldest = (*context, self.now_ms);
        }
        if self.node.is_in_long_entry() || oldest.1 + POLL_AFTER_MS <= self.now_ms {
            self.node.has_applied_all_known(*newest);
        }
        let confirmed = self.node.confirmed_reads().next_back().map_or(0, |(read, _)| read);
        let last = self.node.last_passed_read().min(confirmed);
        if last < *context {
            return;
        }
        *passed = last;
        let batches = asked.range_mut(first..).take_while(|(context, _)| *context <= last);
        let reads = batches.flat_map(|(_, reads)| reads.extract_if(.., |it| it.only_reads()));
        let reads = Vec::from_iter(reads);
        asked.retain(|(_, reads)| !reads.is_empty());
        self.schedule_reads(connections, reads);
    }

    fn schedule_reads(&mut self, connections: &mut Connections, reads: Vec<Read>) {
        let has_large = connections.kept_requests.bytes() > 0;
        for read in reads {
            // From here on, the scheduler counts it. It may wait for window updates, so the socket must be read.
            if has_large
                && let Read::Range(caller, _) | Read::Txn(caller, _) = &read
                && let Some(connection) = connections.touch(caller.connection)
            {
                connection.kept_requests.remove(caller.stream);
            }
            self.schedule_read(connections, read);
        }
    }

    /// Serves a linearizable read whose read index has been applied, by passing it to the handler of its RPC.
    pub(crate) fn serve_read(&mut self, connections: &mut Connections, read: Read) {
        let (caller, result) = match read {
            Read::Range(caller, request) => {
                return self.serve_range(connections, caller, &request);
            }
            Read::Txn(caller, request) => return self.serve_txn(connections, caller, request),
            Read::MemberList(caller) => (caller, self.member_list_now()),
            Read::Leases(caller) => return self.queue_lease_list(connections, caller),
            Read::LeaseTimeToLive(caller, request) => {
                return self.ask_time_to_live(caller, request);
            }
            Read::LeaseKeys(caller, request, times) => {
                return self.respond_time_to_live(connections, caller, &request, times);
            }
            Read::Alarms(caller, alarm) => (caller, self.alarms_now(alarm)),
            Read::Login(caller, login) => return self.check_password(connections, caller, login),
            Read::Downgrade(caller, asked) => {
                return self.downgrade_now(connections, caller, asked);
            }
            Read::LockOrElection(caller) => return self.lock_read_ready(connections, caller),
            Read::LockSearch(caller) => return self.search_lock_keys(connections, caller),
            Read::RangeStream(caller) => {
                return self.start_range_stream(connections, caller);
            }
            Read::Http(key, _) => return self.schedule_check(connections, key),
        };
        self.reply(connections, caller, result);
    }
}
