//! The search for the oldest key below a name, or for the last one before another: a walk over all of them, in slices.
//!
//! A name may have millions of keys with large values. Most have a few, and those are searched at once.

use std::collections::VecDeque;

use bytes::Bytes;

use super::with_lock_call;
use crate::mvcc::{Chunk, MvccError, RangeStream, Revisions};
use crate::proto::etcdserverpb::{RangeRequest, RangeResponse};
use crate::proto::mvccpb::KeyValue;
use crate::rpc::Core;
use crate::rpc::error::RpcError;
use crate::rpc::transport::connection::{Caller, Connections};
use crate::store::Snapshot;

/// Keys that one search looks at before it has to queue, and keys that all searches look at in a turn, counted apart
/// for those that begin and those in the queue. Chosen: 5,000 keys take a millisecond or two.
const AT_ONCE_KEYS: u64 = 1_000;
const ITERATION_KEYS: u64 = 5_000;

/// The size of what one step reads, some hundred keys; and the number of keys that a step counts for at least.
const STEP_BYTES: usize = 32 << 10;
const STEP_KEYS_MIN: u64 = 10;

/// Of the keys below a name, the one that is wanted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wanted {
    /// The one that was made first.
    Oldest,
    /// The last one that was made before this revision.
    Before(i64),
}

/// A walk over the keys of one state.
pub struct Search {
    wanted: Wanted,
    stream: RangeStream,
    snapshot: Snapshot,
    revisions: Revisions,
    /// The best so far, and the revision at which it was made.
    found: Option<(i64, Bytes)>,
}

/// The queue of longer searches. They run one after the other, as each pins a state.
#[derive(Default)]
pub struct Searches {
    /// Keys that searches may still look at in this turn when they begin.
    keys_left: u64,
    waiting: VecDeque<Caller>,
    current: Option<(Caller, Search)>,
}

impl Searches {
    pub fn is_busy(&self) -> bool {
        self.current.is_some() || !self.waiting.is_empty()
    }

    /// Forgets those whose time is over, and says whose they were.
    pub fn expire(&mut self, now_ms: u64) -> Vec<Caller> {
        let is_late = |caller: &Caller| caller.deadline_ms <= now_ms;
        let current = self.current.take_if(|(caller, _)| is_late(caller));
        let mut late: Vec<Caller> = current.into_iter().map(|(caller, _)| caller).collect();
        self.waiting.retain(|caller| {
            late.extend(is_late(caller).then_some(*caller));
            !is_late(caller)
        });
        late
    }
}

impl Search {
    /// The revision of the state that is searched.
    pub fn revision(&self) -> i64 {
        self.revisions.current
    }

    pub fn found(&self) -> Option<&Bytes> {
        self.found.as_ref().map(|(_, key)| key)
    }

    /// Looks at some more keys, and takes their number off the budget. True when it has seen all.
    fn step(&mut self, core: &Core, budget: &mut u64) -> Result<bool, MvccError> {
        let applier = &core.node.applier;
        let view = applier.store.view_at(&self.snapshot);
        let reader = applier.mvcc.reader_at(view, self.revisions);
        let mut kvs = Vec::new();
        let chunk = self.stream.next_chunk(&reader, &mut kvs)?;
        let page: RangeResponse = decode(kvs)?;
        *budget = budget.saturating_sub((page.kvs.len() as u64).max(STEP_KEYS_MIN));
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

    /// Takes steps until the budget is used up. True when the search has seen all keys.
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
    /// Looks for the key that a call waits for or wants to see; the call goes on in `lock_search_done`.
    pub(super) fn start_lock_search(&mut self, connections: &mut Connections, caller: Caller) {
        let begun =
            with_lock_call(connections, caller, |call| (call.wanted(), call.prefix.clone()));
        let Some((wanted, prefix)) = begun else { return };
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
            Ok(false) => self.locks.searches.waiting.push_back(self.caller_for_step(caller)),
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
            snapshot: applier.store.snapshot(),
            revisions: applier.mvcc.revisions(),
            found: None,
        }
    }

    /// Renews the budget of searches that begin. To be called at the start of each turn.
    pub(crate) fn reset_search_budget(&mut self) {
        self.locks.searches.keys_left = ITERATION_KEYS;
    }

    /// Goes on with the searches in the queue.
    pub(crate) fn feed_searches(&mut self, connections: &mut Connections) {
        let mut budget = ITERATION_KEYS;
        while budget > 0 {
            let current = self.locks.searches.current.take().or_else(|| {
                let caller = self.locks.searches.waiting.pop_front()?;
                let begin = |call: &mut super::LockCall| (call.wanted(), call.prefix.clone());
                let begun = with_lock_call(connections, caller, begin);
                // Whoever has gone away costs a little, too.
                budget = budget.saturating_sub(1);
                begun.map(|(wanted, prefix)| (caller, self.search(wanted, &prefix)))
            });
            let Some((caller, mut search)) = current else {
                if self.locks.searches.waiting.is_empty() {
                    return;
                }
                continue;
            };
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

    /// The store has been replaced, and with it what was pinned: that search begins anew.
    pub(crate) fn restart_search(&mut self) {
        if let Some((caller, _)) = self.locks.searches.current.take() {
            self.locks.searches.waiting.push_front(caller);
        }
    }

    /// What a search has found, with its value.
    pub(super) fn found_kv(&self, search: &Search) -> Result<Option<KeyValue>, RpcError> {
        let Some(key) = search.found() else { return Ok(None) };
        let applier = &self.node.applier;
        let view = applier.store.view_at(&search.snapshot);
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

/// The range of all keys with this prefix. Its last byte is a slash, so one can be added to it.
pub fn below(prefix: &Bytes) -> RangeRequest {
    let mut end = prefix.to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    RangeRequest { key: prefix.clone(), range_end: end.into(), ..RangeRequest::default() }
}
