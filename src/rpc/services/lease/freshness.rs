//! With authentication, a renewal is authorized with a state that is at least as new as its request.
//!
//! The requests that a stream has buffered wait for one read index. They need not wait until it is applied, if the entries
//! before it cannot take their permission away. Otherwise a long entry would let leases expire.

use crate::apply::waiting_changes::WaitingChanges;
use crate::lease::LeaseId;
use crate::raft::EntryKind;
use crate::rpc::Core;
use crate::rpc::access::Credentials;
use crate::rpc::error::{self, RpcError};

/// The waiting entries are searched at most this often, and for about this many operations, which take 3 ms.
const SEARCH_MS: u64 = 20;
const SEARCHED_OPERATIONS: usize = 50_000;
/// A member that lacks the entries before a confirmed read for this long sends its clients to the others.
const BEHIND_MS: u64 = 500;

/// The linearizable reads of all keep-alive streams, by their IDs. A read also stands for all earlier ones.
#[derive(Default)]
pub struct Freshness {
    wanted: u64,
    asked: u64,
    applied: u64,
    search: Option<Search>,
    next_search_ms: u64,
    /// A confirmed read whose entries were missing at each search since this time.
    missing: Option<(u64, u64)>,
}

/// A search of the committed entries that wait. It begins again whenever one of them has been applied.
#[derive(Default)]
struct Search {
    /// It has seen the entries after the first of these indexes, up to the second.
    indexes: (u64, u64),
    changes: WaitingChanges,
    /// The newest read whose entries it has seen.
    read: u64,
}

impl Freshness {
    pub fn note_applied(&mut self, read: u64) {
        self.applied = self.applied.max(read);
        // It keeps entries alive.
        self.search.take_if(|_| self.wanted <= self.applied);
    }

    pub fn note_lost(&mut self, read: u64) {
        if read == self.asked {
            self.asked = 0;
        }
    }
}

/// The read that the oldest requests of a stream wait for.
#[derive(Clone, Copy, Default)]
pub struct Batch {
    read: u64,
    since_ms: u64,
    /// The bytes of those requests that are still buffered.
    pub bytes: usize,
}

impl Batch {
    /// Whether it waits for no read.
    pub fn is_none(self) -> bool {
        self.read == 0
    }

    pub fn with_bytes(self, bytes: usize) -> Batch {
        Batch { bytes, ..self }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum State {
    Old,
    /// The entries that it lacks are known. A denial must wait, because they may change it.
    Searched,
    New,
}

impl Core {
    /// Begins a batch for requests that have arrived by now.
    pub(super) fn begin_renewals(&mut self, bytes: usize) -> Batch {
        let read = self.node.next_read();
        self.lease.freshness.wanted = read;
        self.needs_turn = true;
        Batch { read, since_ms: self.now_ms, bytes }
    }

    pub(crate) fn request_read_for_renewals(&mut self) {
        let freshness = &mut self.lease.freshness;
        if freshness.wanted > freshness.asked.max(freshness.applied) {
            freshness.asked = self.node.read();
        }
    }

    /// Says whether this member's state is new enough to authorize the renewals of `batch`.
    pub(super) fn state_for(&mut self, batch: Batch) -> Result<State, RpcError> {
        if batch.read <= self.lease.freshness.applied {
            return Ok(State::New);
        }
        if self.now_ms >= batch.since_ms + self.options.request_timeout_ms {
            return Err(self.node.raft().leader().map_or(error::NO_LEADER, |_| error::TIMEOUT));
        }
        if self.now_ms >= self.lease.freshness.next_search_ms.max(batch.since_ms + SEARCH_MS) {
            self.search_waiting_entries();
        }
        let Freshness { search, missing, .. } = &self.lease.freshness;
        if search.as_ref().is_some_and(|it| batch.read <= it.read) {
            return Ok(State::Searched);
        }
        let is_behind = |(_, since_ms)| self.now_ms >= batch.since_ms.max(since_ms) + BEHIND_MS;
        if missing.is_some_and(is_behind) { Err(error::TIMEOUT) } else { Ok(State::Old) }
    }

    fn search_waiting_entries(&mut self) {
        let (node, freshness) = (&self.node, &mut self.lease.freshness);
        freshness.next_search_ms = self.now_ms + SEARCH_MS;
        let (applied, committed) = (node.applier.applied_index(), node.raft().commit_index().0);
        let search = freshness.search.take().filter(|it| it.indexes.0 == applied);
        let search = search.unwrap_or(Search { indexes: (applied, applied), ..Search::default() });
        let Search { indexes: (_, last), changes, read } = freshness.search.insert(search);
        let (mut operations, first) = (0, *last + 1);
        for entry in node.raft().unapplied().skip_while(|it| it.index.0 < first) {
            // A snapshot may stand for some of the entries.
            if entry.index.0 != *last + 1 || *last >= committed || operations > SEARCHED_OPERATIONS
            {
                break;
            }
            *last += 1;
            if entry.kind == EntryKind::Normal {
                operations += changes.add(&entry.data, &node.applier);
            }
        }
        *read = node.confirmed_reads().rfind(|(_, index)| index <= last).map_or(0, |it| it.0);
        let missing = node.confirmed_reads().find(|(_, index)| *index > committed);
        let known = freshness.missing.filter(|(read, _)| missing.is_some_and(|it| it.0 == *read));
        freshness.missing = known.or(missing.map(|(read, _)| (read, self.now_ms)));
    }

    /// Checks that the entries that a search has seen leave the caller's permission to renew `lease` alone.
    pub(super) fn permit_despite_waiting_entries(
        &mut self,
        credentials: &Credentials,
        lease: LeaseId,
    ) -> Result<(), RpcError> {
        let who = self.identity(credentials)?.unwrap_or_default();
        let spares = |it: &Search| it.changes.spare(&self.node.applier.auth, &who, lease);
        self.lease
            .freshness
            .search
            .as_ref()
            .is_some_and(spares)
            .then_some(())
            .ok_or(error::PERMISSION_DENIED)
    }
}
