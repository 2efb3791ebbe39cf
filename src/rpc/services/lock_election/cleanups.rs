//! Proposes the deletions of the keys of failed calls, a few at a time.
//!
//! Thousands of calls can end together. Their proposals would delay other writes, or be refused and leave keys that block a lock.
//! Long keys have a queue of their own, and the connections take turns. A deletion that is refused is repeated.
//!
//! A later Lock or Campaign call rewrites the key, which disables the deletion. etcd's client library takes such a key over without
//! a write. So a deletion is dropped once this member has seen that client's transaction, or this member may have missed it.
//! The leader refuses a deletion that could follow such a transaction in the log.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use prost::Message;

use super::first_kv;
use super::takeovers::{Place, Takeovers, claimed_key, mark_searched, searched_deletion};
use crate::apply::ApplyError;
use crate::apply::envelope::{self, Cause, Kind};
use crate::auth::AuthError;
use crate::node::ProposeError;
use crate::proto::etcdserverpb::TxnResponse;
use crate::raft::{Entry, LogIndex, Term};
use crate::rpc::Core;
use crate::rpc::transport::backpressure::share::Share;
use crate::rpc::transport::connection::ConnId;

/// The limit on the size of a queue's deletions that are proposed and not applied. That is about 5 ms of work.
const WINDOW_BYTES: usize = 256 << 10;
/// A member that stops has only a second for the rest.
const STOPPING_WINDOW_BYTES: usize = 8 * WINDOW_BYTES;
/// The size of a deletion without its key.
const CLEANUP_BYTES: usize = 400;
const SHORT_KEY_BYTES_MAX: usize = 1 << 10;
/// The rate of long keys while writes are throttled.
const THROTTLED_BYTES_PER_MS: usize = 4_000;
/// The pause of a queue after a failure.
const RETRY_MS: u64 = 100;

/// The deletion of a key, if it still has these revisions.
pub struct Cleanup {
    pub key: Bytes,
    pub created: i64,
    pub written: i64,
    /// The connection of the ended call, if that is known.
    pub connection: Option<ConnId>,
}

impl Cleanup {
    /// The transaction has the key three times.
    fn bytes(&self) -> usize {
        CLEANUP_BYTES + 3 * self.key.len()
    }
}

pub struct Cleanups {
    /// For short keys, and for long ones.
    queues: [Queue; 2],
    /// The deletions count as memory of streams, so that further locks are refused before these fill the heap.
    memory: Share,
    /// The mod revision of each key whose deletion is still wanted.
    wanted: BTreeMap<Bytes, i64>,
    /// `None` before the first Lock or Campaign call, or forwarded deletion, so that other programs do not pay for the search.
    takeovers: Option<Takeovers>,
    /// The index and the term of the last entry that was searched for takeovers.
    searched: (LogIndex, Option<Term>),
}

#[derive(Default)]
struct Queue {
    waiting: BTreeMap<Option<ConnId>, VecDeque<Cleanup>>,
    /// The keys of `waiting` in the order of their turns.
    turns: VecDeque<Option<ConnId>>,
    /// By the ID of their proposal.
    proposed: BTreeMap<u64, Cleanup>,
    proposed_bytes: usize,
    /// The earliest time of the next proposal.
    next_ms: u64,
}

impl Queue {
    fn push(&mut self, cleanup: Cleanup) {
        let waiting = self.waiting.entry(cleanup.connection).or_default();
        self.turns.extend(waiting.is_empty().then_some(cleanup.connection));
        waiting.push_back(cleanup);
    }

    fn pop(&mut self) -> Option<Cleanup> {
        let connection = self.turns.pop_front()?;
        let waiting = self.waiting.get_mut(&connection)?;
        let cleanup = waiting.pop_front();
        match waiting.is_empty() {
            true => _ = self.waiting.remove(&connection),
            false => self.turns.push_back(connection),
        }
        cleanup
    }

    fn take_proposed(&mut self, id: u64) -> Option<Cleanup> {
        self.proposed.remove(&id).inspect(|it| self.proposed_bytes -= it.bytes())
    }

    fn retry(&mut self, cleanup: Cleanup, now_ms: u64) {
        self.push(cleanup);
        self.next_ms = now_ms + RETRY_MS;
    }
}

impl Cleanups {
    pub fn new(memory: Share) -> Cleanups {
        Cleanups {
            queues: Default::default(),
            memory,
            wanted: BTreeMap::new(),
            takeovers: None,
            searched: (LogIndex(0), None),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.queues.iter().all(|it| it.waiting.is_empty() && it.proposed.is_empty())
    }

    /// The end of a pause.
    pub fn next_deadline_ms(&self, now_ms: u64) -> u64 {
        let paused = self.queues.iter().filter(|it| !it.waiting.is_empty() && it.next_ms > now_ms);
        paused.map(|it| it.next_ms).min().unwrap_or(u64::MAX)
    }

    /// Notes that a snapshot has replaced the entries up to `index`. Its state has this `revision`.
    pub fn note_snapshot(&mut self, index: u64, revision: i64) {
        self.drop_all();
        self.takeovers.iter_mut().for_each(|it| it.skip(Place { index, revision }));
    }

    /// Drops all deletions, because this member may have missed a takeover. Their keys end with their leases.
    fn drop_all(&mut self) {
        self.wanted.clear();
    }

    fn is_wanted(&self, cleanup: &Cleanup) -> bool {
        self.wanted.get(&cleanup.key) == Some(&cleanup.written)
    }

    fn forget(&mut self, cleanup: Cleanup) {
        if self.is_wanted(&cleanup) {
            self.wanted.remove(&cleanup.key);
        }
        self.memory.set(self.memory.bytes() - cleanup.bytes());
    }
}

impl Core {
    /// Prepares for the deletion of `key`, which a Lock or Campaign call is about to write.
    pub(super) fn expect_cleanup(&mut self, key: &[u8]) {
        let applied = self.node.applier.applied_index();
        self.takeovers().begin_call(key, applied);
    }

    /// Notes the response `txn` to the write of a Lock or Campaign call, which was applied at the log `index`.
    pub(super) fn note_key_written(&mut self, txn: &TxnResponse, index: u64) {
        if let Some(own) = first_kv(txn, 1).filter(|it| txn.succeeded && it.version == 1) {
            self.takeovers().note_created(&own.key, index);
        }
    }

    /// The first call of this begins the search for takeovers.
    fn takeovers(&mut self) -> &mut Takeovers {
        let raft = self.node.raft();
        let unseen = self.applied_place().ahead(raft.applied_index().max(raft.start_index()).0);
        self.locks.cleanups.takeovers.get_or_insert_with(|| Takeovers::new(unseen))
    }

    fn applied_place(&self) -> Place {
        let applier = &self.node.applier;
        Place { index: applier.applied_index(), revision: applier.mvcc.current_revision() }
    }

    /// Whether a forwarded `entry` is a deletion that could follow a takeover of which its member did not know.
    #[inline]
    pub(crate) fn may_follow_takeover(&mut self, entry: &[u8]) -> bool {
        let deletion = envelope::txn_of(entry).and_then(searched_deletion);
        let Some((key, searched)) = deletion.filter(|_| self.node.raft().is_leader()) else {
            return false;
        };
        self.takeovers();
        self.find_takeovers();
        self.takeovers().may_have_after(&key, searched)
    }

    /// Notes a transaction that this member proposes. A follower's log has it only later.
    #[inline]
    pub(crate) fn note_proposed_txn(&mut self, txn: &[u8]) {
        if self.locks.cleanups.takeovers.is_some() {
            self.drop_cleanups(claimed_key(txn).map(|key| (key, None)));
        }
    }

    /// Searches the new entries for takeovers. This must precede the node's turn, which applies entries.
    #[inline]
    pub(crate) fn find_takeovers(&mut self) {
        let Cleanups { takeovers: Some(_), searched, .. } = &mut self.locks.cleanups else {
            return;
        };
        let raft = self.node.raft();
        let last = (raft.last_index(), raft.term_at(raft.last_index()));
        let (index, term) = std::mem::replace(searched, last);
        // A leader may have replaced entries. If the last searched one is still there, so are those before it.
        let new = raft.unapplied_after(if raft.term_at(index) == term { index.0 } else { 0 });
        let applied = self.applied_place();
        let claim = |it: &Entry| {
            Some((claimed_key(envelope::txn_of(&it.data)?)?, Some(applied.ahead(it.index.0))))
        };
        self.drop_cleanups(Vec::from_iter(new.filter_map(claim)));
        if let Some(takeovers) = &mut self.locks.cleanups.takeovers {
            takeovers.note_applied(applied, |index| self.node.revision_after(index));
        }
    }

    /// Drops the present and the later deletions of keys that were taken over, each at a place in the log unless it is only proposed.
    fn drop_cleanups(&mut self, keys: impl IntoIterator<Item = (Bytes, Option<Place>)>) {
        let Cleanups { takeovers: Some(takeovers), wanted, queues, .. } = &mut self.locks.cleanups
        else {
            return;
        };
        let mut was_wanted = false;
        for (key, place) in keys {
            takeovers.add(&key, place);
            was_wanted |= wanted.remove(&key).is_some();
        }
        if was_wanted {
            // The node would send these again after an election.
            let proposed = queues.iter().flat_map(|it| &it.proposed);
            let dropped = proposed.filter(|(_, it)| !wanted.contains_key(&it.key));
            self.node.abandon_proposals(dropped.map(|(id, _)| *id));
        }
    }

    pub(super) fn queue_cleanup(&mut self, cleanup: Cleanup) {
        self.find_takeovers();
        let is_taken =
            |it: &Takeovers| it.has(&cleanup.key) || it.has_since(&cleanup.key, cleanup.created);
        if self.locks.cleanups.takeovers.as_ref().is_some_and(is_taken) {
            return;
        }
        // Older members do not rewrite a key that they find (rule 2), so the cleanup is attempted only once, as in etcd.
        if self.node.has_older_members() {
            if let Ok(id) = self.propose_cleanup(&cleanup) {
                self.node.propose_only_once(id);
            }
            return;
        }
        let Cleanups { queues, memory, wanted, .. } = &mut self.locks.cleanups;
        let at = usize::from(cleanup.key.len() > SHORT_KEY_BYTES_MAX);
        memory.set(memory.bytes() + cleanup.bytes());
        // The key may be part of a much larger buffer.
        let key = Bytes::copy_from_slice(&cleanup.key);
        let written = wanted.entry(key.clone()).or_default();
        *written = cleanup.written.max(*written);
        queues[at].push(Cleanup { key, ..cleanup });
        self.fill_window(at);
    }

    /// Ends the deletion that has this proposal, if there is one.
    pub(crate) fn cleanup_applied(&mut self, id: u64, error: Option<&ApplyError>) {
        for at in [0, 1] {
            let cleanups = &mut self.locks.cleanups;
            let Some(cleanup) = cleanups.queues[at].take_proposed(id) else { continue };
            match error {
                // Users or roles have changed since it was proposed.
                Some(ApplyError::Auth(AuthError::OldRevision | AuthError::UserEmpty)) => {
                    cleanups.queues[at].retry(cleanup, self.now_ms)
                }
                _ => cleanups.forget(cleanup),
            }
        }
    }

    /// Repeats the deletion that has this proposal, if there is one.
    pub(crate) fn cleanup_refused(&mut self, id: u64) {
        for queue in &mut self.locks.cleanups.queues {
            if let Some(cleanup) = queue.take_proposed(id) {
                queue.retry(cleanup, self.now_ms);
            }
        }
    }

    /// Proposes waiting deletions. The outcomes and refusals of this turn must have been handled.
    pub(crate) fn propose_cleanups(&mut self) {
        self.find_takeovers();
        for at in [0, 1] {
            let cleanups = &mut self.locks.cleanups;
            while let Some(&id) = cleanups.queues[at].proposed.keys().next()
                && !self.node.is_proposal_open(id)
                && let Some(cleanup) = cleanups.queues[at].take_proposed(id)
            {
                // It has timed out, so this member may be cut off. A later attempt could overtake the entries that it has missed.
                cleanups.forget(cleanup);
                // A leader has all entries.
                if !self.node.raft().is_leader() {
                    cleanups.drop_all();
                }
            }
            self.fill_window(at);
        }
    }

    fn fill_window(&mut self, at: usize) {
        let window = if self.stopping { STOPPING_WINDOW_BYTES } else { WINDOW_BYTES };
        while let queue = &mut self.locks.cleanups.queues[at]
            && queue.proposed_bytes < window
            && queue.next_ms <= self.now_ms
            && let Some(cleanup) = queue.pop()
        {
            // A late deletion is not safe once an older member has joined. The key then ends with its lease.
            let is_safe = !self.node.has_older_members() && self.locks.cleanups.is_wanted(&cleanup);
            let result = is_safe.then(|| self.propose_cleanup(&cleanup));
            let queue = &mut self.locks.cleanups.queues[at];
            match result {
                None | Some(Err(ProposeError::TooLarge)) => self.locks.cleanups.forget(cleanup),
                Some(Err(ProposeError::TooManyRequests)) => queue.retry(cleanup, self.now_ms),
                Some(Ok(id)) => {
                    if at == 1 && self.node.is_choked() {
                        queue.next_ms =
                            self.now_ms + (cleanup.bytes() / THROTTLED_BYTES_PER_MS) as u64;
                    }
                    queue.proposed_bytes += cleanup.bytes();
                    queue.proposed.insert(id, cleanup);
                    self.needs_turn = true;
                }
            }
        }
    }

    fn propose_cleanup(&mut self, cleanup: &Cleanup) -> Result<u64, ProposeError> {
        let mut txn = Vec::new();
        // A deletion that is attempted only once must not be refused.
        if !self.node.has_older_members() {
            mark_searched(self.node.applier.applied_index(), &mut txn);
        }
        let may_be_taken = self.takeovers().may_lack_since(cleanup.created);
        cleanup.transaction(may_be_taken).encode(&mut txn).expect("a vector grows");
        // Propose as root, because the caller may have lost its permissions meanwhile.
        let root = self.node.applier.auth.root();
        self.node.propose_because(root.as_ref(), Kind::Txn as u32, &txn, Some(Cause::WaitEnded))
    }
}
