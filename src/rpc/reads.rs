//! Reads that wait for their linearization point: one for all that have come since the last turn.

use std::collections::VecDeque;

use super::error::{self, RpcError};
use super::services::auth::Login;
use super::services::maintenance::Downgrade;
use super::transport::connection::{Caller, ConnId, Connections};
use super::{http, limits};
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
    Recipe(Caller),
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
            | Read::Recipe(caller)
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
        self.new.is_empty() && self.waits_for_nothing()
    }

    /// The next turn has something to ask for.
    pub fn has_new(&self) -> bool {
        !self.new.is_empty()
    }

    /// What is there is new.
    pub fn waits_for_nothing(&self) -> bool {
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
    pub fn ask_again(&mut self, context: u64) {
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
    pub fn give_up(&mut self, connections: &mut Connections, now_ms: u64) -> Vec<Read> {
        let mut late = Vec::new();
        for reads in self.asked.iter_mut().map(|(_, reads)| reads).chain([&mut self.lost]) {
            reads.retain(|read| read.is_awaited(connections));
            late.extend(reads.extract_if(.., |read| read.deadline_ms() <= now_ms));
        }
        self.asked.retain(|(_, reads)| !reads.is_empty());
        late
    }
}
