//! Reads that wait for their linearization point: one for all that have come since the last turn.

use std::collections::VecDeque;

use super::error::{self, RpcError};
use super::services::auth::Login;
use super::services::maintenance::Downgrade;
use super::transport::connection::{Caller, ConnId, Connections};
use super::unary::UnaryResult;
use super::{Core, http, limits};
use crate::h2::StreamId;
use crate::mutants::{self, Mutant};
use crate::proto::etcdserverpb::{LeaseTimeToLiveRequest, RangeRequest, TxnRequest};

/// A read that waits for its linearization point.
pub enum Read {
    Range(Caller, RangeRequest),
    Txn(Caller, TxnRequest),
    RangeStream(Caller),
    MemberList(Caller),
    LeaseTimeToLive(Caller, LeaseTimeToLiveRequest),
    Alarms(Caller, i32),
    Login(Caller, Box<Login>),
    LockOrElection(Caller),
    Downgrade(Caller, Downgrade),
    /// A request for an HTTP page, and its deadline.
    Http(ConnId, StreamId, http::Request, u64),
}

impl Read {
    pub fn caller(&self) -> Option<Caller> {
        match self {
            Read::Range(caller, _)
            | Read::Txn(caller, _)
            | Read::MemberList(caller)
            | Read::LeaseTimeToLive(caller, _)
            | Read::Alarms(caller, _)
            | Read::Downgrade(caller, _)
            | Read::LockOrElection(caller)
            | Read::RangeStream(caller)
            | Read::Login(caller, _) => Some(*caller),
            Read::Http(..) => None,
        }
    }

    /// Whether its call is still there.
    pub fn is_awaited(&self, connections: &mut Connections) -> bool {
        match self {
            Read::Http(id, ..) => connections.get(*id).is_some(),
            read => read.caller().is_some_and(|Caller { connection, stream, .. }| {
                let connection = connections.get(connection);
                connection.is_some_and(|connection| connection.calls.contains_key(&stream))
            }),
        }
    }

    fn deadline_ms(&self) -> u64 {
        match self {
            Read::Http(.., deadline_ms) => *deadline_ms,
            read => read.caller().map_or(u64::MAX, |caller| caller.deadline_ms),
        }
    }
}

/// The one queue of them, so that none gets past its bound.
#[derive(Default)]
pub struct Reads {
    /// Since the last turn.
    new: Vec<Read>,
    /// Those whose point has been asked for, by context.
    asked: VecDeque<(u64, Vec<Read>)>,
    /// Those that are asked for again in the next turn, which nothing hastens.
    lost: Vec<Read>,
}

impl Reads {
    pub fn push(&mut self, read: Read) -> Result<(), RpcError> {
        if self.len() >= limits::PENDING_READS_MAX {
            return Err(error::TOO_MANY_REQUESTS);
        }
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

    /// The next turn has something to ask for.
    pub fn has_new(&self) -> bool {
        !self.new.is_empty()
    }

    /// What is there is new.
    pub fn none_in_flight(&self) -> bool {
        self.asked.is_empty() && self.lost.is_empty()
    }

    /// Asks for one point for all that have none, if there are any; `ask` answers with its context.
    pub fn ask(&mut self, ask: impl FnOnce() -> u64) {
        self.new.append(&mut self.lost);
        if !self.new.is_empty() {
            self.asked.push_back((ask(), std::mem::take(&mut self.new)));
        }
    }

    /// The question was lost: it is asked again with the next turn's.
    pub fn mark_lost(&mut self, context: u64) {
        let reads = self.reached(context);
        if !mutants::is_on(Mutant::ReadNeverEnds) {
            self.lost.extend(reads);
        }
    }

    /// The reads whose point has been reached.
    pub fn reached(&mut self, context: u64) -> Vec<Read> {
        let at = self.asked.iter().position(|(asked, _)| *asked == context);
        at.and_then(|at| self.asked.remove(at)).map_or_else(Vec::new, |(_, reads)| reads)
    }

    /// Drops the reads whose calls have ended, and takes out those that have waited too long.
    pub fn expire(&mut self, connections: &mut Connections, now_ms: u64) -> Vec<Read> {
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
    /// Answers when a linearization point is reached, unless too many wait for one.
    pub(crate) fn read_later(&mut self, read: Read) -> UnaryResult {
        match self.reads.push(read) {
            Ok(()) => UnaryResult::Later,
            Err(error) => error.into(),
        }
    }

    /// One linearization point for all reads since the last turn.
    pub(crate) fn request_read_index(&mut self) {
        self.reads.ask(|| self.node.read());
    }

    pub(crate) fn finish_reads(&mut self, connections: &mut Connections, context: u64) {
        for read in self.reads.reached(context) {
            self.serve_read(connections, read);
        }
    }

    pub(crate) fn serve_read(&mut self, connections: &mut Connections, read: Read) {
        let (caller, result) = match read {
            Read::Range(caller, request) => {
                return self.serve_range(connections, caller, &request);
            }
            Read::Txn(caller, request) => return self.serve_txn(connections, caller, request),
            Read::MemberList(caller) => (caller, self.member_list_now()),
            Read::LeaseTimeToLive(caller, request) => {
                return self.ask_time_to_live(caller, request);
            }
            Read::Alarms(caller, alarm) => (caller, self.alarms_now(alarm)),
            Read::Login(caller, login) => return self.check_password(connections, caller, login),
            Read::Downgrade(caller, asked) => {
                return self.downgrade_now(connections, caller, asked);
            }
            Read::LockOrElection(caller) => return self.lock_read_ready(connections, caller),
            Read::RangeStream(caller) => {
                return self.start_range_stream(connections, caller);
            }
            Read::Http(id, stream, request, _) => {
                return self.respond_http(connections, id, stream, request, Ok(()));
            }
        };
        self.reply(connections, caller, result);
    }
}
