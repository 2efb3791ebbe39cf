//! The leader asks all members how far they have applied the log.
//!
//! No client knows of an entry that no member has applied. So a lease renewal may take effect before such entries, whatever
//! they contain. A long entry takes long on every member, so this usually holds for all entries behind it.

use crate::node::{ExtraMessage, Node};
use crate::raft::NodeId;

/// A poll is repeated after this time if a response is missing, or if it could not begin.
const RETRY_MS: u64 = 500;

#[derive(Default)]
pub(in crate::node) struct AppliedPolls {
    /// Whether this process has applied a proposal of its own, which follows all entries that were applied before the restart.
    pub has_applied_own: bool,
    open: Option<Poll>,
    retry_ms: u64,
    /// The reads up to this ID were requested before a poll whose highest index this member has applied.
    passed_read: u64,
}

struct Poll {
    context: u64,
    last_read: u64,
    missing: Vec<NodeId>,
    /// The highest applied index in the responses.
    index: u64,
}

impl Node {
    pub(in crate::node) fn has_applied_own(&self) -> bool {
        self.requests.polls.has_applied_own
    }

    /// Whether this leader has applied all entries that any member had applied when `read` was requested. Starts a poll if
    /// that is unknown.
    pub(crate) fn has_applied_all_known(&mut self, read: u64) -> bool {
        let polls = &self.requests.polls;
        let is_incomplete = polls.open.as_ref().is_none_or(|it| !it.missing.is_empty());
        if polls.passed_read < read && is_incomplete && polls.retry_ms <= self.now_ms {
            self.send_poll();
        }
        let (applied, polls) = (self.applier.applied_index(), &mut self.requests.polls);
        if let Some(poll) = polls.open.take_if(|it| it.missing.is_empty() && it.index <= applied) {
            (polls.passed_read, polls.retry_ms) = (poll.last_read, 0);
        }
        read <= polls.passed_read
    }

    /// Begins a poll, or repeats the open one. That keeps its context, because a response may take longer than [`RETRY_MS`].
    fn send_poll(&mut self) {
        self.requests.polls.retry_ms = self.now_ms + RETRY_MS;
        let peers = Vec::from_iter(self.peers().map(|(id, _)| id));
        let has_replayed = peers.is_empty() && self.requests.replays_to.is_none();
        // A waiting change may have added a member that this one does not know.
        if !(self.raft.is_leader() && (self.requests.polls.has_applied_own || has_replayed))
            || !peers.iter().all(|id| self.takes_extra_messages(*id))
            || self.is_changing_members()
        {
            return;
        }
        let poll = match self.requests.polls.open.take() {
            Some(mut poll) => {
                poll.missing.retain(|id| peers.contains(id));
                poll
            }
            None => Poll {
                context: self.fresh_id(),
                last_read: self.requests.last_read,
                missing: peers,
                index: 0,
            },
        };
        let request = ExtraMessage::Poll { context: poll.context };
        self.messages.extend(poll.missing.iter().map(|id| (*id, request.wrap())));
        self.requests.polls.open = Some(poll);
    }

    pub(crate) fn handle_poll(&mut self, from: NodeId, context: u64) {
        if self.requests.polls.has_applied_own && self.has_store() {
            let applied = ExtraMessage::Applied { context, index: self.applier.applied_index() };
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
