//! The log index from which on a new watcher must keep its permission.
//!
//! A member that lags has yet to apply revocations that are older than the watcher, and that may have been undone. So the
//! watcher begins at a read index. Its creation does not wait for that; only a denial does (`rpc::services::watch::revocation`).

use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;

use crate::node::Node;

/// Beyond this many waiting starts, the newest one is shared.
const STARTS_MAX: usize = 1_024;

/// The start of the watchers that were created in one event-loop iteration.
#[derive(Default)]
pub(crate) struct StreamStart {
    index: Cell<u64>,
    is_final: Cell<bool>,
}

impl StreamStart {
    /// The log index. It may still rise, unless it is final.
    pub fn index(&self) -> u64 {
        self.index.get()
    }

    pub fn is_final(&self) -> bool {
        self.is_final.get()
    }
}

#[derive(Default)]
pub(super) struct StreamStarts {
    /// The starts that are not final, each with the ID of the first read that can decide it. Any later read can too.
    waiting: VecDeque<(u64, Rc<StreamStart>)>,
    /// The number of starts that have become final.
    decided: u64,
}

impl StreamStarts {
    /// Makes the starts final that wait for `read` or an earlier one. Its `index` has been applied.
    pub fn decide(&mut self, read: u64, index: u64) {
        while let Some((_, start)) = self.waiting.pop_front_if(|(first, _)| *first <= read) {
            start.index.update(|lowest| lowest.max(index));
            start.is_final.set(true);
            self.decided += 1;
        }
    }
}

impl Node {
    /// The start of a watcher that is created now.
    pub(crate) fn stream_start(&mut self) -> Rc<StreamStart> {
        let (read, waiting) = (self.next_read(), &mut self.requests.stream_starts.waiting);
        let is_full = waiting.len() >= STARTS_MAX;
        let shared = waiting.pop_back_if(|(first, _)| *first == read || is_full);
        let start = shared.map_or_else(Rc::default, |(_, start)| start);
        start.index.set(self.applier.applied_index());
        waiting.push_back((read, start.clone()));
        start
    }

    /// Whether a start waits for a read that has not been requested yet.
    pub(in crate::node) fn has_new_stream_start(&self) -> bool {
        let newest = self.requests.stream_starts.waiting.back();
        newest.is_some_and(|(read, _)| *read == self.next_read()) && self.raft.leader().is_some()
    }

    /// Requests another read if a start has no read index yet, because its read may be lost. Runs once per heartbeat.
    pub(in crate::node) fn retry_stream_starts(&mut self) {
        self.requests.stream_starts.waiting.retain(|(_, start)| Rc::strong_count(start) > 1);
        let newest = self.requests.stream_starts.waiting.back();
        if newest.is_some_and(|(read, _)| !self.is_confirmed(*read)) && self.raft.leader().is_some()
        {
            self.read();
        }
    }

    fn is_confirmed(&self, read: u64) -> bool {
        self.confirmed_reads().next_back().is_some_and(|(newest, _)| newest >= read)
    }

    /// A number that changes whenever a start becomes final.
    pub(crate) fn decided_stream_starts(&self) -> u64 {
        self.requests.stream_starts.decided
    }

    /// Makes all starts final at the applied index, unless this member is on its way to the read index of the oldest.
    pub(crate) fn give_up_stream_starts(&mut self) {
        let oldest = self.requests.stream_starts.waiting.front();
        let catches_up = oldest.is_some_and(|(read, _)| self.is_confirmed(*read))
            && (self.raft.leader().is_some() || self.unapplied() > 0);
        if !catches_up {
            self.requests.stream_starts.decide(u64::MAX, self.applier.applied_index());
        }
    }
}
