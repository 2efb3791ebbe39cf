//! A member asks all others how far they have applied the log.
//!
//! No client knows of an entry that no member has applied. So a linearizable read or a lease renewal may take effect before
//! such entries, whatever they contain. A long entry takes long on every member, so this usually holds for all entries behind it.
//!
//! Each entry that any process had applied when a poll began is covered by the response of a member:
//! - A member that has restarted responds only after it has applied a proposal of its own.
//! - A member that has lost its store responds with the index that it had reached.
//! - A member that is added or removed is not asked. Around such a change, the others respond with the end of their logs. A
//!   member that applies a change during its poll begins another one.

use crate::node::{ExtraMessage, Node};
use crate::raft::NodeId;

/// A poll is repeated after this time if a response is missing, or if it could not begin.
const RETRY_MS: u64 = 500;

#[derive(Default)]
pub(in crate::node) struct AppliedPolls {
    /// Whether this process has applied a proposal of its own, which follows all entries that were applied before the restart.
    pub has_applied_own: bool,
    /// The highest index that this process has applied, or that a former member may have applied.
    highest: u64,
    open: Option<Poll>,
    retry_ms: u64,
    /// The last read and the index of the newest poll that has ended.
    passed: (u64, u64),
}

impl AppliedPolls {
    pub fn raise_highest(&mut self, index: u64) {
        self.highest = self.highest.max(index);
    }
}

struct Poll {
    context: u64,
    /// The reads up to this ID were requested before the poll.
    last_read: u64,
    peers: Vec<NodeId>,
    missing: Vec<NodeId>,
    /// The highest index in the responses.
    index: u64,
}

impl Node {
    pub(in crate::node) fn has_applied_own(&self) -> bool {
        self.requests.polls.has_applied_own
    }

    /// Whether this member has applied all entries that any member had applied when `read` was requested. Starts a poll if
    /// that is unknown.
    pub(crate) fn has_applied_all_known(&mut self, read: u64) -> bool {
        let is_outdated = |it: &Poll| !self.peers().map(|(id, _)| id).eq(it.peers.iter().copied());
        if self.requests.polls.open.as_ref().is_some_and(is_outdated) {
            (self.requests.polls.open, self.requests.polls.retry_ms) = (None, 0);
        }
        let polls = &self.requests.polls;
        let is_incomplete = polls.open.as_ref().is_none_or(|it| !it.missing.is_empty());
        if polls.passed.0 < read && is_incomplete && polls.retry_ms <= self.now_ms {
            self.send_poll();
        }
        let (applied, polls) = (self.applier.applied_index(), &mut self.requests.polls);
        if let Some(poll) = polls.open.take_if(|it| it.missing.is_empty() && it.index <= applied) {
            (polls.passed, polls.retry_ms) = ((poll.last_read, poll.index), 0);
        }
        read <= self.last_passed_read()
    }

    /// The newest read for which [`Node::has_applied_all_known`] holds, or 0.
    pub(crate) fn last_passed_read(&self) -> u64 {
        let (read, index) = self.requests.polls.passed;
        if self.has_store() && index <= self.applier.applied_index() { read } else { 0 }
    }

    /// Notes that a member which no poll will ask may have got all entries of the log.
    pub(in crate::node) fn count_log_as_known(&mut self) {
        self.requests.polls.raise_highest(self.raft.last_index().0);
    }

    /// This member's response to a poll.
    pub(in crate::node) fn highest_known_index(&self) -> u64 {
        let last = if self.is_changing_members() { self.raft.last_index().0 } else { 0 };
        self.requests.polls.highest.max(self.applier.applied_index()).max(last)
    }

    /// Begins a poll, or repeats the open one. That keeps its context, because a response may take longer than [`RETRY_MS`].
    fn send_poll(&mut self) {
        self.requests.polls.retry_ms = self.now_ms + RETRY_MS;
        let peers = Vec::from_iter(self.peers().map(|(id, _)| id));
        let has_replayed = peers.is_empty() && self.requests.replays_to.is_none();
        if !(self.requests.polls.has_applied_own || has_replayed)
            || !peers.iter().all(|id| self.takes_extra_messages(*id))
        {
            return;
        }
        let poll = match self.requests.polls.open.take() {
            Some(poll) => poll,
            None => Poll {
                context: self.fresh_id(),
                last_read: self.requests.last_read,
                missing: peers.clone(),
                peers,
                index: self.highest_known_index(),
            },
        };
        let request = ExtraMessage::Poll { context: poll.context };
        self.messages.extend(poll.missing.iter().map(|id| (*id, request.wrap())));
        self.requests.polls.open = Some(poll);
    }

    pub(crate) fn handle_poll(&mut self, from: NodeId, context: u64) {
        if self.requests.polls.has_applied_own && self.has_store() {
            let applied = ExtraMessage::Applied { context, index: self.highest_known_index() };
            self.messages.push((from, applied.wrap()));
        }
    }

    pub(crate) fn handle_applied(&mut self, from: NodeId, context: u64, index: u64) {
        if let Some(poll) = self.requests.polls.open.as_mut().filter(|it| it.context == context) {
            poll.missing.retain(|id| *id != from);
            poll.index = poll.index.max(index);
        }
    }
}
