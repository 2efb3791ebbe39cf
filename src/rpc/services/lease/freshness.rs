//! With authentication, a renewal is authorized with a state that is at least as new as its request.
//!
//! The requests that a stream has buffered wait for one read index. They need not wait until it is applied, if the entries
//! before it change no permission and attach no key to their lease. Otherwise a long entry would let leases expire.

use std::collections::BTreeSet;

use crate::lease::LeaseId;
use crate::rpc::Core;
use crate::rpc::error::{self, RpcError};

/// The waiting entries are searched at most this often.
const SEARCH_MS: u64 = 20;

/// The linearizable reads of all keep-alive streams, by their IDs. A read also stands for all earlier ones.
#[derive(Default)]
pub struct Freshness {
    wanted: u64,
    asked: u64,
    applied: u64,
    /// A read that waits only for entries to be applied, and the leases to which those attach keys.
    committed: (u64, BTreeSet<i64>),
    next_search_ms: u64,
}

impl Freshness {
    pub fn note_applied(&mut self, read: u64) {
        self.applied = self.applied.max(read);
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
    /// What it permits is permitted. A denial must wait, because an entry may delete the key that causes it.
    Permits,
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

    /// Says whether this member's state is new enough to authorize a renewal of `lease`.
    pub(super) fn state_for(&mut self, lease: LeaseId, batch: Batch) -> Result<State, RpcError> {
        let freshness = &mut self.lease.freshness;
        if batch.read <= freshness.applied {
            return Ok(State::New);
        }
        if self.now_ms >= batch.since_ms + self.options.request_timeout_ms {
            return Err(self.node.raft().leader().map_or(error::NO_LEADER, |_| error::TIMEOUT));
        }
        if batch.read > freshness.committed.0
            && self.now_ms >= freshness.next_search_ms.max(batch.since_ms + SEARCH_MS)
        {
            freshness.next_search_ms = self.now_ms + SEARCH_MS;
            if let Some(committed) = self.node.leases_attached_before_read() {
                freshness.committed = committed;
            }
        }
        let (read, attached) = &freshness.committed;
        let may_permit = batch.read <= *read && !attached.contains(&lease.0);
        Ok(if may_permit { State::Permits } else { State::Old })
    }
}
