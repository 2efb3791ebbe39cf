//! With authentication, a renewal is authorized with a state that is at least as new as its request.
//!
//! The requests that a stream has buffered wait for one read index. They need not wait until it is applied, if no member
//! has applied more than this one, or if the entries before it cannot take their permission away. Otherwise a long entry
//! would let leases expire. A follower that cannot decide in time leaves the decision to the leader ([`super::delegation`]).

use crate::apply::waiting_changes::{SEARCHED_OPERATIONS, WaitingChanges};
use crate::auth::Identity;
use crate::lease::LeaseId;
use crate::raft::{EntryKind, NodeId};
use crate::rpc::Core;
use crate::rpc::error::{self, RpcError};

/// The waiting entries are searched at most this often.
const SEARCH_MS: u64 = 20;
/// A follower waits this long for a state that is new enough.
const FOLLOWER_WAIT_MS: u64 = 100;

/// The linearizable reads of all keep-alive streams, by their IDs. A read also stands for all earlier ones.
#[derive(Default)]
pub struct Freshness {
    wanted: u64,
    asked: u64,
    applied: u64,
    search: Option<Search>,
    next_search_ms: u64,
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
        let has_waited = self.now_ms >= batch.since_ms + SEARCH_MS;
        if has_waited && self.node.has_applied_all_known(batch.read) {
            return Ok(State::New);
        }
        if has_waited && self.now_ms >= self.lease.freshness.next_search_ms {
            self.search_waiting_entries();
        }
        let is_searched =
            self.lease.freshness.search.as_ref().is_some_and(|it| batch.read <= it.read);
        Ok(if is_searched { State::Searched } else { State::Old })
    }

    /// The leader, if that is another member and `batch` has waited for too long.
    pub(super) fn leader_for_late(&self, batch: Batch) -> Option<NodeId> {
        let raft = self.node.raft();
        let is_late = self.now_ms >= batch.since_ms + FOLLOWER_WAIT_MS;
        raft.leader().filter(|_| is_late && !raft.is_leader())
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
    }

    /// Checks that `who` may renew `lease`. Returns false if `state` is too old to decide that.
    pub(super) fn authorize_renewal(
        &mut self,
        state: State,
        who: Result<Option<Identity>, RpcError>,
        lease: LeaseId,
    ) -> Result<bool, RpcError> {
        match (state, who) {
            (State::New, who) => self.permit_keep_alive(who?.as_ref(), lease.0).map(|()| true),
            (State::Searched, Ok(who)) => {
                let (auth, anonymous) = (&self.node.applier.auth, Identity::default());
                let spares =
                    |it: &Search| it.changes.spare(auth, who.as_ref().unwrap_or(&anonymous), lease);
                let is_spared = self.lease.freshness.search.as_ref().is_some_and(spares);
                Ok(is_spared && self.permit_keep_alive(who.as_ref(), lease.0).is_ok())
            }
            _ => Ok(false),
        }
    }
}
