//! Finds the oldest key of a lock or election, or the predecessor of a key, by scanning all its keys in slices.
//!
//! A name may have millions of keys with large values. Most names have only a few, and are searched at once.

use bytes::Bytes;

use super::with_lock_call;
use crate::mvcc::{Chunk, MvccError, RangeStream, Revisions};
use crate::proto::etcdserverpb::{RangeRequest, RangeResponse};
use crate::proto::mvccpb::KeyValue;
use crate::rpc::error::RpcError;
use crate::rpc::method::Method;
use crate::rpc::reads::Read;
use crate::rpc::scheduler::tasks::TaskQueue;
use crate::rpc::transport::connection::{Caller, Connections, StreamKey};
use crate::rpc::{Core, limits};
use crate::store::ReadView;

/// A search that needs more batches of keys than this is queued.
const AT_ONCE_STEPS: usize = 3;

/// The size in bytes of each batch of keys that is read when scanning the keys of a lock or election. A batch holds a
/// few hundred keys.
const STEP_BYTES: usize = 32 << 10;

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
    pub waiting: TaskQueue<Caller>,
    current: Option<(Caller, Search)>,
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
        self.waiting.retain(|caller| {
            late.extend(is_late(caller).then_some(*caller));
            !is_late(caller)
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

    /// Scans the next batch of keys. Returns true when the scan is complete.
    fn step(&mut self, core: &Core) -> Result<bool, MvccError> {
        let applier = &core.node.applier;
        let view = applier.store.view_at(&self.read_view);
        let reader = applier.mvcc.reader_at(view, self.revisions);
        let mut kvs = Vec::new();
        let chunk = self.stream.next_chunk(&reader, &mut kvs)?;
        let page: RangeResponse = decode(kvs)?;
        view.charge((page.kvs.len() * limits::STEP_COST) as u64);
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
}

impl Core {
    /// Starts scanning the keys of a call's lock or election, to find the waiter just ahead of the call, or the leader.
    /// The call continues in `lock_search_done`.
    pub(super) fn start_lock_search(&mut self, connections: &mut Connections, caller: Caller) {
        self.schedule_read(connections, Read::LockSearch(self.caller_for_job(caller)));
    }

    /// Runs the first steps of a search, and queues the rest.
    pub(crate) fn search_lock_keys(&mut self, connections: &mut Connections, caller: Caller) {
        let begun = with_lock_call(connections, caller, |call| {
            (call.caller, call.wanted(), call.prefix.clone(), call.access.is_some())
        });
        let Some((caller, wanted, prefix, is_observing)) = begun else { return };
        // An Observe call outlives its token, so later searches are checked at their end, by the name of its user.
        if !is_observing {
            // The search reads the store directly, so it needs the permission check of a Range.
            let credentials = &self.credentials(connections, caller);
            if let Err(error) = self.permit_range(credentials, &below(&prefix)) {
                return self.fail_lock_call(connections, caller, error);
            }
            if caller.method == Method::Observe {
                let access = self.granted_access(connections, caller);
                let key = StreamKey::new(caller.connection, caller.stream);
                self.watch.revocations.add(&mut self.node.applier.auth.losses, access.user(), key);
                with_lock_call(connections, caller, |call| call.access = Some(access));
            }
        }
        let mut search = self.search(wanted, &prefix);
        let mut steps = (0..AT_ONCE_STEPS).map(|_| search.step(self));
        let done = steps.find(|it| !matches!(it, Ok(false))).unwrap_or(Ok(false));
        if self.end_search(connections, caller, search, done).is_none() {
            return;
        }
        // The partial search is dropped, so that a waiting call pins no read view.
        let deadline_ms = self.now_ms + limits::STALL_TIMEOUT_MS;
        self.queue_search(
            connections,
            Caller { deadline_ms, is_clients_deadline: false, ..caller },
        );
    }

    fn queue_search(&mut self, connections: &mut Connections, caller: Caller) {
        if let Some(connection) = self.identified(connections, caller) {
            self.locks.searches.waiting.push(connection, caller);
        }
    }

    /// Continues the call if its search is `done`. Otherwise returns the search.
    fn end_search(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        search: Search,
        done: Result<bool, MvccError>,
    ) -> Option<Search> {
        match done {
            Ok(false) => return Some(search),
            Ok(true) => self.lock_search_done(connections, caller, search),
            Err(error) => {
                let error = self.read_error(error);
                self.fail_lock_call(connections, caller, error);
            }
        }
        None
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

    /// Advances the current search by one batch of keys, or begins the next one.
    pub(crate) fn step_search(&mut self, connections: &mut Connections) {
        let (caller, search) = match self.locks.searches.current.take() {
            Some((caller, search)) => (Some(caller), Some(search)),
            None => (self.locks.searches.waiting.pop(), None),
        };
        let Some(caller) = caller else { return };
        // Dropping the search of an ended call releases its read view.
        let call = with_lock_call(connections, caller, |call| (call.wanted(), call.prefix.clone()));
        let Some((wanted, prefix)) = call else { return };
        let mut search = search.unwrap_or_else(|| self.search(wanted, &prefix));
        let done = search.step(self);
        let rest = self.end_search(connections, caller, search, done);
        self.locks.searches.current = rest.map(|search| (caller, search));
    }

    /// Restarts the running search through lock or election keys after a Raft snapshot was installed, because the
    /// version of the store that it was reading is gone.
    pub(crate) fn restart_search(&mut self, connections: &mut Connections) {
        if let Some((caller, _)) = self.locks.searches.current.take() {
            self.queue_search(connections, caller);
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
