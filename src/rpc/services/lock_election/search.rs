//! Finds the oldest key of a lock or election, or the predecessor of a key, by scanning all its keys in slices.
//!
//! A name may have millions of keys with large values. Most names have only a few, and are searched at once.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};

use bytes::Bytes;

use super::with_lock_call;
use crate::mvcc::{Chunk, MvccError, RangeStream, Revisions};
use crate::proto::etcdserverpb::{RangeRequest, RangeResponse};
use crate::proto::mvccpb::KeyValue;
use crate::rpc::Core;
use crate::rpc::error::RpcError;
use crate::rpc::transport::connection::{Caller, ConnId, Connections};
use crate::store::ReadView;

/// Maximum number of keys that a lock or election call scans immediately when it searches for the leader, or for the
/// waiter just ahead of it. A search that needs more keys is queued, and runs over several event-loop iterations.
const AT_ONCE_KEYS: u64 = 1_000;
/// Maximum number of keys that lock and election calls scan in one event-loop iteration, when they search for the
/// leader or for the waiter just ahead. The limit applies separately to newly started searches and to queued ones.
/// Chosen so that scanning this many takes one to two milliseconds.
const ITERATION_KEYS: u64 = 5_000;

/// The size in bytes of each batch of keys that is read when scanning the keys of a lock or election. A batch holds a
/// few hundred keys.
const STEP_BYTES: usize = 32 << 10;
/// The minimum cost, in keys, of reading one batch of a lock's or election's keys. Even a smaller batch counts as this
/// many keys towards the limit on keys scanned per event-loop iteration.
const STEP_KEYS_MIN: u64 = 10;

/// The key that a search looks for among all keys of one lock or election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wanted {
    /// The key with the lowest create revision.
    Oldest,
    /// The newest key whose create revision is lower than the given revision.
    Before(i64),
}

/// A scan over all keys of one lock or election, to find the oldest key or the key just ahead of a waiter. It reads one
/// unchanging version of the store.
pub struct Search {
    wanted: Wanted,
    stream: RangeStream,
    read_view: ReadView,
    revisions: Revisions,
    /// The create revision and key of the best match so far.
    found: Option<(i64, Bytes)>,
}

/// The queue of unfinished searches for an election's leader, or for the waiter just ahead of a call. A search is
/// queued if it has too many keys to scan at once. The searches run one at a time, because each keeps an old version of
/// the store alive.
#[derive(Default)]
pub struct Searches {
    /// The number of lock and election keys that may still be scanned in this event-loop iteration by searches that
    /// have just started. Queued searches have their own limit.
    keys_left: u64,
    waiting: Waiting,
    current: Option<(Caller, Search)>,
}

/// The queued calls. Their connections take turns.
#[derive(Default)]
struct Waiting {
    calls: BTreeMap<ConnId, VecDeque<Caller>>,
    last: Option<ConnId>,
}

impl Waiting {
    fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    fn push(&mut self, caller: Caller) {
        self.calls.entry(caller.connection).or_default().push_back(caller);
    }

    fn pop(&mut self) -> Option<Caller> {
        let after = self.last.map_or(Unbounded, Excluded);
        let id = *self.calls.range((after, Unbounded)).chain(&self.calls).next()?.0;
        self.last = Some(id);
        let mut calls = self.calls.remove(&id)?;
        let caller = calls.pop_front();
        self.calls.extend((!calls.is_empty()).then_some((id, calls)));
        caller
    }
}

impl Searches {
    pub fn is_busy(&self) -> bool {
        self.current.is_some() || !self.waiting.is_empty()
    }

    /// Removes the searches whose deadline has passed, and returns their callers.
    pub fn expire(&mut self, now_ms: u64) -> Vec<Caller> {
        let is_late = |caller: &Caller| caller.deadline_ms <= now_ms;
        let current = self.current.take_if(|(caller, _)| is_late(caller));
        let mut late: Vec<Caller> = current.into_iter().map(|(caller, _)| caller).collect();
        self.waiting.calls.retain(|_, calls| {
            late.extend(calls.iter().copied().filter(is_late));
            calls.retain(|caller| !is_late(caller));
            !calls.is_empty()
        });
        late
    }
}

impl Search {
    /// The store revision at which this search reads the keys.
    pub fn revision(&self) -> i64 {
        self.revisions.current
    }

    pub fn found(&self) -> Option<&Bytes> {
        self.found.as_ref().map(|(_, key)| key)
    }

    /// Scans the next batch of keys, and subtracts their number from `budget`, the number of keys that may still be
    /// scanned. Returns true when the scan is complete.
    fn step(&mut self, core: &Core, budget: &mut u64) -> Result<bool, MvccError> {
        let applier = &core.node.applier;
        let view = applier.store.view_at(&self.read_view);
        let reader = applier.mvcc.reader_at(view, self.revisions);
        let mut kvs = Vec::new();
        let chunk = self.stream.next_chunk(&reader, &mut kvs)?;
        let page: RangeResponse = decode(kvs)?;
        *budget = budget.saturating_sub((page.kvs.len() as u64).max(STEP_KEYS_MIN));
        // Keys are sorted by lease ID and not by age, so the scan cannot stop at the first match.
        for kv in page.kvs {
            let made = kv.create_revision;
            let is_better = |best: i64| match self.wanted {
                Wanted::Oldest => made < best,
                Wanted::Before(_) => made > best,
            };
            let counts = !matches!(self.wanted, Wanted::Before(bound) if made >= bound);
            if counts && self.found.as_ref().is_none_or(|(best, _)| is_better(*best)) {
                self.found = Some((made, kv.key));
            }
        }
        Ok(matches!(chunk, Chunk::Last { .. }))
    }

    /// Scans keys until the search is complete, or `budget` (a number of keys) is used up. Returns true if the search
    /// is complete.
    fn steps(&mut self, core: &Core, budget: &mut u64) -> Result<bool, MvccError> {
        while *budget > 0 {
            if self.step(core, budget)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl Core {
    /// Starts scanning the keys of a call's lock or election, to find the waiter just ahead of the call, or the leader.
    /// The call continues in `lock_search_done`.
    pub(super) fn start_lock_search(&mut self, connections: &mut Connections, caller: Caller) {
        let begun =
            with_lock_call(connections, caller, |call| (call.wanted(), call.prefix.clone()));
        let Some((wanted, prefix)) = begun else { return };
        // The search reads the store directly, so it needs the permission check of a Range.
        let credentials = &self.credentials(connections, caller);
        let permitted = self.permit_range(credentials, &below(&prefix));
        if let Err(error) = permitted {
            return self.fail_lock_call(connections, caller, error);
        }
        let mut search = self.search(wanted, &prefix);
        let before = self.locks.searches.keys_left.min(AT_ONCE_KEYS);
        let mut budget = before;
        let done = search.steps(self, &mut budget);
        self.locks.searches.keys_left -= before - budget;
        match done {
            Ok(true) => self.lock_search_done(connections, caller, search),
            // Drop the partial search, so that a waiting call pins no read view. It starts again from the queue.
            Ok(false) => self.locks.searches.waiting.push(self.caller_for_step(caller)),
            Err(error) => {
                let error = self.read_error(error);
                self.fail_lock_call(connections, caller, error);
            }
        }
    }

    fn search(&mut self, wanted: Wanted, prefix: &Bytes) -> Search {
        let applier = &mut self.node.applier;
        let request = RangeRequest { keys_only: true, ..below(prefix) };
        Search {
            wanted,
            stream: RangeStream::new(request, STEP_BYTES),
            read_view: applier.store.read_view(),
            revisions: applier.mvcc.revisions(),
            found: None,
        }
    }

    /// Resets the number of lock and election keys that new searches may scan. Call this at the start of each
    /// event-loop iteration.
    pub(crate) fn reset_search_budget(&mut self) {
        self.locks.searches.keys_left = ITERATION_KEYS;
    }

    /// Advances the queued searches through lock and election keys, up to the limit on keys scanned per event-loop
    /// iteration.
    pub(crate) fn feed_searches(&mut self, connections: &mut Connections) {
        let mut budget = ITERATION_KEYS;
        while budget > 0 {
            let current = self.locks.searches.current.take().or_else(|| {
                let caller = self.locks.searches.waiting.pop()?;
                let begin = |call: &mut super::LockCall| (call.wanted(), call.prefix.clone());
                let begun = with_lock_call(connections, caller, begin);
                // Charge for calls that have ended too, so that the loop stays bounded.
                budget = budget.saturating_sub(1);
                begun.map(|(wanted, prefix)| (caller, self.search(wanted, &prefix)))
            });
            let Some((caller, mut search)) = current else {
                if self.locks.searches.waiting.is_empty() {
                    return;
                }
                continue;
            };
            // Dropping the search of an ended call releases its read view.
            if with_lock_call(connections, caller, |_| ()).is_none() {
                continue;
            }
            match search.steps(self, &mut budget) {
                Ok(true) => self.lock_search_done(connections, caller, search),
                Ok(false) => self.locks.searches.current = Some((caller, search)),
                Err(error) => {
                    let error = self.read_error(error);
                    self.fail_lock_call(connections, caller, error);
                }
            }
        }
    }

    /// Restarts the running search through lock or election keys after a Raft snapshot was installed, because the
    /// version of the store that it was reading is gone.
    pub(crate) fn restart_search(&mut self) {
        if let Some((caller, _)) = self.locks.searches.current.take() {
            self.locks.searches.waiting.push(caller);
        }
    }

    /// Reads the key that a search has found, with its value.
    pub(super) fn found_kv(&self, search: &Search) -> Result<Option<KeyValue>, RpcError> {
        let Some(key) = search.found() else { return Ok(None) };
        let applier = &self.node.applier;
        // Use the search's read view: in the current state, the key may be gone.
        let view = applier.store.view_at(&search.read_view);
        let reader = applier.mvcc.reader_at(view, search.revisions);
        let request = RangeRequest { key: key.clone(), ..RangeRequest::default() };
        let mut kvs = Vec::new();
        let found = reader.range(&request, &mut kvs).and_then(|_| decode(kvs));
        Ok(found.map_err(|error| self.read_error(error))?.kvs.into_iter().next())
    }
}

pub(super) fn decode(kvs: Vec<u8>) -> Result<RangeResponse, MvccError> {
    let malformed = |_| MvccError::damaged("a stored message is malformed");
    prost::Message::decode(Bytes::from(kvs)).map_err(malformed)
}

/// The range of all keys with this prefix. The prefix ends in a slash, so incrementing its last byte cannot overflow.
pub fn below(prefix: &Bytes) -> RangeRequest {
    let mut end = prefix.to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    RangeRequest { key: prefix.clone(), range_end: end.into(), ..RangeRequest::default() }
}
