//! Proposes the deletions of the keys of failed calls, a few at a time.
//!
//! Thousands of calls can end together. Their proposals would delay other writes, or be refused and leave keys that block a lock.
//! Long keys have a queue of their own. A deletion that fails is repeated, because its conditions make it safe at any time.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::apply::ApplyError;
use crate::apply::envelope::{Cause, Kind};
use crate::auth::AuthError;
use crate::node::ProposeError;
use crate::rpc::Core;
use crate::rpc::transport::backpressure::share::Share;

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
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<Cleanup>,
    /// By the ID of their proposal.
    proposed: BTreeMap<u64, Cleanup>,
    proposed_bytes: usize,
    /// The earliest time of the next proposal.
    next_ms: u64,
}

impl Queue {
    fn take_proposed(&mut self, id: u64) -> Option<Cleanup> {
        self.proposed.remove(&id).inspect(|it| self.proposed_bytes -= it.bytes())
    }

    fn retry(&mut self, cleanup: Cleanup, now_ms: u64) {
        self.waiting.push_back(cleanup);
        self.next_ms = now_ms + RETRY_MS;
    }
}

impl Cleanups {
    pub fn new(memory: Share) -> Cleanups {
        Cleanups { queues: Default::default(), memory }
    }

    pub fn is_empty(&self) -> bool {
        self.queues.iter().all(|it| it.waiting.is_empty() && it.proposed.is_empty())
    }

    /// The end of a pause.
    pub fn next_deadline_ms(&self, now_ms: u64) -> u64 {
        let paused = self.queues.iter().filter(|it| !it.waiting.is_empty() && it.next_ms > now_ms);
        paused.map(|it| it.next_ms).min().unwrap_or(u64::MAX)
    }

    fn forget(&mut self, cleanup: Cleanup) {
        self.memory.set(self.memory.bytes() - cleanup.bytes());
    }
}

impl Core {
    pub(super) fn queue_cleanup(&mut self, cleanup: Cleanup) {
        // Older members do not rewrite a key that they find (rule 2), so the cleanup is attempted only once, as in etcd.
        if self.node.has_older_members() {
            if let Ok(id) = self.propose_cleanup(&cleanup) {
                self.node.propose_only_once(id);
            }
            return;
        }
        let Cleanups { queues, memory } = &mut self.locks.cleanups;
        let at = usize::from(cleanup.key.len() > SHORT_KEY_BYTES_MAX);
        memory.set(memory.bytes() + cleanup.bytes());
        // The key may be part of a much larger buffer.
        queues[at]
            .waiting
            .push_back(Cleanup { key: Bytes::copy_from_slice(&cleanup.key), ..cleanup });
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

    /// Repeats the deletions that were refused or have timed out, and proposes waiting ones. The outcomes of this turn must have been handled.
    pub(crate) fn propose_cleanups(&mut self) {
        for at in [0, 1] {
            let queue = &mut self.locks.cleanups.queues[at];
            while let Some(&id) = queue.proposed.keys().next()
                && !self.node.is_proposal_open(id)
                && let Some(cleanup) = queue.take_proposed(id)
            {
                queue.retry(cleanup, self.now_ms);
            }
            self.fill_window(at);
        }
    }

    fn fill_window(&mut self, at: usize) {
        let window = if self.stopping { STOPPING_WINDOW_BYTES } else { WINDOW_BYTES };
        while let queue = &mut self.locks.cleanups.queues[at]
            && queue.proposed_bytes < window
            && queue.next_ms <= self.now_ms
            && let Some(cleanup) = queue.waiting.pop_front()
        {
            // A late deletion is not safe once an older member has joined. The key then ends with its lease.
            let result = (!self.node.has_older_members()).then(|| self.propose_cleanup(&cleanup));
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
        let txn = prost::Message::encode_to_vec(&cleanup.transaction());
        // Propose as root, because the caller may have lost its permissions meanwhile.
        let root = self.node.applier.auth.root();
        self.node.propose_because(root.as_ref(), Kind::Txn as u32, &txn, Some(Cause::WaitEnded))
    }
}
