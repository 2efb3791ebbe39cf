//! Tracks pending proposals: from the local caller, through the current leader, to the outcome that this member gets
//! when it applies the entry.
//!
//! A proposal is retried if it cannot have been appended, because there was no leader or the leader rejected it. A
//! proposal that was sent to a ringd leader can become an entry only in that leader's term. So it is also retried when
//! an entry of a later term is applied first. That conclusion is not valid with an etcd leader, or after this member
//! has skipped entries by installing a snapshot. If no outcome arrives, the proposal times out, and the client does not
//! know whether it took effect.
//!
//! A proposal is never resent once its caller has gone or its deadline has passed: the client may have made a newer
//! write at another member since. An attempt that is already in flight can still be committed, as in etcd.
//!
//! Invariant: each pending proposal is stored exactly once, with its bytes for as long as it may be retried. The number
//! and the total size of pending proposals are bounded.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::admission::LargeProposals;
use crate::apply::Outcome;
use crate::apply::envelope::{self, DecodedEntry, Kind, Request};
use crate::auth::Identity;
use crate::mutants::{self, Mutant};
use crate::node::limits::{
    DEDUP_IDS_MAX, FORWARDED_BYTES_MAX, LARGE_REQUEST_BYTES, LOG_PENDING_BYTES_MAX,
};
use crate::node::message::{PeerMessage, Refusal};
use crate::node::{ExtraMessage, Node, Output, cluster::members};
use crate::raft::{self, EntryKind, NodeId, Term};

/// Why a request did not become an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProposeError {
    TooManyRequests,
    TooLarge,
}

struct Pending {
    id: u64,
    since_ms: u64,
    /// Whether the proposal is no longer pending, because it was applied, was refused or timed out. It stays in the
    /// queue until all older proposals are closed too, so that the queue is never shifted.
    is_closed: bool,
    /// Whether the proposal is waiting to be sent to a leader again.
    is_waiting: bool,
    /// The number of the current attempt to get this proposal into the log; each retry increments it. A leader's
    /// rejection carries an attempt number, so that a late rejection of an earlier attempt can be ignored.
    attempt: u64,
    /// The Raft term in which this proposal was last sent to a leader. It is used to detect a lost proposal: once an
    /// entry of a later term is applied, this one can no longer commit, and is safe to retry.
    ///
    /// `None` disables that retry, for example after a snapshot was installed that may already contain the proposal.
    term: Option<Term>,
    /// The log entry to propose, kept for as long as it may have to be sent to a leader again.
    entry: Option<(EntryKind, Bytes)>,
    /// The time at which the client gives up on this proposal. After it, the proposal is not retried.
    deadline_ms: u64,
    /// The value of the counter of forwarded proposals (`Proposals::attempts_sent`) when this proposal was last
    /// forwarded. After a reconnect, it tells whether the proposal is recent enough for the leader to recognize a
    /// second copy as a duplicate. 0 if the proposal was not forwarded to a ringd leader.
    sent_as: u64,
    /// Whether this proposal was sent to the same leader a second time, after a reconnect. A "not leader" rejection
    /// then does not prove that the proposal failed, because the first copy may already be in a log.
    is_duplicated: bool,
    /// If true, the proposal is retried only after a leader has explicitly rejected it, and never because it seems
    /// lost.
    is_once: bool,
}

#[derive(Default)]
pub(in crate::node) struct Proposals {
    /// This member's proposals, sorted by ID, which also means oldest first.
    queue: VecDeque<Pending>,
    open: usize,
    bytes: usize,
    /// IDs of the proposals that wait for a retry.
    waiting: Vec<u64>,
    /// The earliest time at which the proposals in `waiting` are sent to the leader again.
    retry_ms: u64,
    /// The term of the last applied entry when this member last looked for proposals that were lost in a leader change.
    /// The search is repeated only when an entry of a later term is applied.
    checked_term: Term,
    /// Total number of times that this member has forwarded a proposal to a leader, including retries.
    attempts_sent: u64,
    pub(in crate::node) large: LargeProposals,
    pub(in crate::node) failed_total: u64,
}

impl Proposals {
    fn insert(&mut self, id: u64, now_ms: u64, entry: Option<(EntryKind, Bytes)>) -> &mut Pending {
        self.bytes += entry.as_ref().map_or(0, |(_, data)| data.len());
        self.open += 1;
        let (is_closed, is_waiting, attempt) = (false, false, 0);
        self.queue.push_back_mut(Pending {
            id,
            since_ms: now_ms,
            is_closed,
            is_waiting,
            attempt,
            term: None,
            entry,
            deadline_ms: u64::MAX,
            sent_as: 0,
            is_duplicated: false,
            is_once: false,
        })
    }

    fn find(&mut self, id: u64) -> Option<&mut Pending> {
        // Most lookups are for the oldest proposal (its outcome) or the newest (just inserted), and need no search.
        let index = match self.queue.front() {
            Some(first) if first.id == id => 0,
            _ if self.queue.back()?.id == id => self.queue.len() - 1,
            _ => self.queue.binary_search_by_key(&id, |open| open.id).ok()?,
        };
        self.queue.get_mut(index).filter(|open| !open.is_closed)
    }

    pub(in crate::node) fn is_open(&self, id: u64) -> bool {
        let index = self.queue.binary_search_by_key(&id, |open| open.id);
        index.is_ok_and(|index| !self.queue[index].is_closed)
    }

    /// Marks the proposal `id` as no longer pending, and frees its entry. Returns false if it was not pending.
    pub(in crate::node) fn close(&mut self, id: u64) -> bool {
        let Some(open) = self.find(id) else { return false };
        // Removing from the middle would shift the queue, so the slot is only marked until it reaches the front.
        open.is_closed = true;
        let entry = open.entry.take();
        self.bytes -= entry.map_or(0, |(_, data)| data.len());
        self.open -= 1;
        self.large.remove(id);
        while self.queue.pop_front_if(|open| open.is_closed).is_some() {}
        true
    }

    /// Drops the encoded entry of a pending proposal, so that the proposal cannot be sent again. If an earlier attempt
    /// is applied, its outcome is still reported.
    fn abandon(&mut self, id: u64) {
        let entry = self.find(id).and_then(|open| open.entry.take());
        self.bytes -= entry.map_or(0, |(_, data)| data.len());
    }

    pub(in crate::node) fn len(&self) -> usize {
        self.open
    }

    /// The entries of the open proposals with a higher ID than `id`.
    pub(super) fn entries_after(&self, id: u64) -> impl Iterator<Item = &Bytes> {
        let later = self.queue.range(self.queue.partition_point(|open| open.id <= id)..);
        later.filter_map(|open| open.entry.as_ref().map(|(_, data)| data))
    }

    /// Makes the proposals that wait for a retry due now. Called when there is a new leader.
    pub(in crate::node) fn expedite(&mut self) {
        self.retry_ms = 0;
    }

    /// Forgets in which term each pending proposal was sent, so that a later term does not cause a retry. Called after
    /// a snapshot was installed: the snapshot may already contain these proposals, and a retry would apply them twice.
    pub(in crate::node) fn forget_attempt_terms(&mut self) {
        self.queue.iter_mut().for_each(|open| open.term = None);
    }

    /// Schedules a retry of the pending proposals that were sent in a term before `applied`, the term of the last
    /// applied entry. Those attempts can no longer be committed.
    fn retry_lost(&mut self, applied: Term) {
        // This runs in every turn, so scan the queue only when the applied term has changed.
        if std::mem::replace(&mut self.checked_term, applied) == applied {
            return;
        }
        for open in self.queue.iter_mut().filter(|open| !open.is_closed && !open.is_waiting) {
            if open.term.is_none() {
                // The proposal may have been lost with the former leader, and must not block other large writes.
                self.large.remove(open.id);
            }
            if open.term.is_some_and(|term| term < applied) {
                open.is_waiting = true;
                self.waiting.push(open.id);
                self.retry_ms = 0;
            }
        }
    }

    /// Times out the proposals that were made before `since_ms`.
    fn expire(&mut self, since_ms: u64) {
        let before = self.open;
        // The front is never a closed proposal, so `close` always removes it.
        while let Some(id) = self.queue.front().filter(|o| o.since_ms < since_ms).map(|o| o.id) {
            self.close(id);
        }
        if self.open < before {
            self.failed_total += (before - self.open) as u64;
            let oldest = self.queue.front().map_or(u64::MAX, |open| open.id);
            self.waiting.retain(|id| *id >= oldest);
        }
    }
}

/// A proposal that another member has forwarded.
pub(in crate::node) struct Forwarded {
    pub id: u64,
    pub attempt: u64,
    pub term: Term,
    pub kind: EntryKind,
    pub entry: Bytes,
}

/// Deduplicates forwarded proposals: remembers, per sender, the attempts that this member accepted as leader in any
/// term. The network may duplicate a message, but no attempt is accepted twice. A sender starts a new attempt only when
/// it knows that the previous one has failed.
///
/// Only recent proposals are remembered, because a connection preserves order and so duplicates arrive soon. IDs need
/// not increase: a member may restart with lower ones.
#[derive(Default)]
pub(in crate::node) struct Deduplicator {
    by: BTreeMap<NodeId, Seen>,
}

#[derive(Default)]
struct Seen {
    by_id: BTreeMap<u64, Known>,
    /// The proposals that this leader has accepted from one follower, oldest first, so that the oldest can be forgotten
    /// first. Each is (proposal ID, arrival number). A proposal that was accepted again on a retry appears twice.
    order: VecDeque<(u64, u64)>,
    last_number: u64,
    /// Forwarded proposals from this sender with an ID up to this value are treated as duplicates. It is set when the
    /// sender is removed from the cluster, and replaces the list of its individual proposal IDs.
    floor: u64,
}

struct Known {
    /// The highest attempt number with which this leader has accepted the forwarded proposal. The follower increments
    /// the number at each retry, so a message with the same or a lower number is a duplicate.
    attempt: u64,
    /// The arrival number of this proposal's latest accepted attempt, counted per sender. It identifies that attempt in
    /// the eviction queue (`Seen::order`), so that evicting an earlier attempt does not forget the proposal.
    number: u64,
}

impl Deduplicator {
    /// Whether this member has already accepted this attempt, or a later one, of proposal `id` from member `from`. Such
    /// a duplicate gets no response.
    fn is_known(&self, from: NodeId, id: u64, attempt: u64) -> bool {
        // The entry that passes on a bumped revision has ID 0 every time. Applying it twice is harmless.
        id != 0
            && self.by.get(&from).is_some_and(|seen| {
                id <= seen.floor
                    || seen.by_id.get(&id).is_some_and(|known| known.attempt >= attempt)
            })
    }

    /// Records an attempt of proposal `id` that member `from` has forwarded. Returns false if the attempt is a
    /// duplicate, which must not be appended to the log.
    fn take(&mut self, from: NodeId, id: u64, attempt: u64) -> bool {
        if self.is_known(from, id, attempt) {
            return false;
        }
        let seen = self.by.entry(from).or_default();
        seen.last_number += 1;
        let number = seen.last_number;
        seen.by_id.insert(id, Known { attempt, number });
        seen.order.push_back((id, number));
        while seen.order.len() > DEDUP_IDS_MAX
            && let Some((oldest, number)) = seen.order.pop_front()
        {
            // If a later attempt has replaced this one, the ID stays until that attempt is evicted.
            if seen.by_id.get(&oldest).is_some_and(|known| known.number == number) {
                seen.by_id.remove(&oldest);
            }
        }
        true
    }

    /// Frees the proposal IDs that were remembered to detect duplicates from members that are now removed. Only the
    /// highest ID of each such member is kept, and all IDs up to it then count as duplicates.
    pub(in crate::node) fn forget_removed_members(&mut self, is_member: impl Fn(NodeId) -> bool) {
        for (_, seen) in self.by.iter_mut().filter(|(id, _)| !is_member(**id)) {
            if let Some((last, _)) = seen.by_id.pop_last() {
                *seen = Seen { floor: last, ..Seen::default() };
            }
        }
    }
}

impl Node {
    pub fn pending_proposals(&self) -> usize {
        self.requests.proposals.len()
    }

    pub(crate) fn is_proposal_open(&self, id: u64) -> bool {
        self.requests.proposals.is_open(id)
    }

    /// The number of proposals that have failed since startup.
    pub fn failed_proposals(&self) -> u64 {
        self.requests.proposals.failed_total
    }

    /// Proposes an encoded request of type `kind` through the current leader. Returns the ID that its outcome will
    /// carry. Without an outcome within `Options::patience_ms`, the proposal counts as failed, but it may still be
    /// applied.
    pub fn propose(&mut self, kind: Kind, request: &[u8]) -> Result<u64, ProposeError> {
        self.propose_for(None, kind as u32, request)
    }

    /// Proposes an encoded request on behalf of the user `who`, and returns the proposal ID. `kind` is the request's
    /// field number in etcd's `InternalRaftRequest`.
    pub fn propose_for(
        &mut self,
        who: Option<&Identity>,
        kind: u32,
        request: &[u8],
    ) -> Result<u64, ProposeError> {
        self.propose_because(who, kind, request, None)
    }

    /// Like [`Node::propose_for`]. With an audit log, the entry also gets the `cause` of a member's own request.
    #[inline]
    pub(crate) fn propose_because(
        &mut self,
        who: Option<&Identity>,
        kind: u32,
        request: &[u8],
        cause: Option<envelope::Cause>,
    ) -> Result<u64, ProposeError> {
        self.check_pending_limit()?;
        let id = self.fresh_id();
        let mut entry = envelope::wrap_for(who.unwrap_or(envelope::NOBODY), id, kind, request);
        // The cause of an alarm is stored, so it is always needed.
        let is_needed = self.requests.audit.is_some() || kind == Kind::Alarm as u32;
        if let Some(cause) = cause.filter(|_| is_needed) {
            cause.mark(&mut entry);
        }
        if entry.len() > self.options.request_bytes_max {
            return Err(ProposeError::TooLarge);
        }
        let mut entry = entry.into();
        // Mark after the size check, so that the extra field does not count against the client's limit.
        self.omitted_by_etcd().mark(&mut entry);
        self.submit(id, EntryKind::Normal, entry)?;
        // `submit` may already have failed the proposal, and then nothing would release these bytes.
        if request.len() > LARGE_REQUEST_BYTES && self.requests.proposals.find(id).is_some() {
            self.requests.proposals.large.insert(id, request.len(), self.now_ms);
        }
        Ok(id)
    }

    /// Proposes a request that this member has decided on as leader, such as revoking an expired lease. Returns the
    /// proposal ID, or `None` if the request cannot be appended now. It is never retried with another leader, because
    /// the decision may be outdated by then.
    pub(in crate::node) fn propose_as_leader(
        &mut self,
        who: Option<&Identity>,
        kind: Kind,
        request: &[u8],
    ) -> Option<u64> {
        if !self.raft.is_accepting() {
            return None;
        }
        // The only revocations that a leader decides are expiries.
        let cause = (kind == Kind::LeaseRevoke).then_some(envelope::Cause::LeaseExpired);
        let id = self.propose_because(who, kind as u32, request, cause).ok()?;
        if self.requests.proposals.find(id)?.is_waiting {
            // The log has no capacity for the entry.
            self.requests.proposals.close(id);
            return None;
        }
        // Without its entry, the proposal cannot be forwarded after this member is deposed.
        self.requests.proposals.abandon(id);
        Some(id)
    }

    /// Sets the time from which the pending proposal `id` is no longer sent to a leader.
    pub(crate) fn set_proposal_deadline(&mut self, id: u64, deadline_ms: u64) {
        if let Some(open) = self.requests.proposals.find(id)
            && !mutants::is_on(Mutant::AbandonedWriteRepeated)
        {
            open.deadline_ms = deadline_ms;
        }
    }

    /// Prevents a retry of proposal `id` if it seems lost in a leader change. The proposal still waits if there is no
    /// leader, and is still retried after an explicit rejection.
    pub(crate) fn propose_only_once(&mut self, id: u64) {
        if let Some(open) = self.requests.proposals.find(id) {
            (open.is_once, open.term) = (true, None);
        }
    }

    /// Prevents further attempts of proposals whose callers have gone, and removes their unsent messages.
    pub(crate) fn abandon_proposals(&mut self, ids: impl Iterator<Item = u64>) {
        if mutants::is_on(Mutant::AbandonedWriteRepeated) {
            return;
        }
        ids.for_each(|id| self.requests.proposals.abandon(id));
        self.messages.retain(|(_, message)| match message {
            _ if ExtraMessage::json_in(message).is_some() => true,
            PeerMessage::Propose { id, .. } | PeerMessage::Promote { id, .. } => {
                let stays =
                    self.requests.proposals.find(*id).is_some_and(|open| open.entry.is_some());
                if !stays {
                    self.requests.proposals.large.remove(*id);
                }
                stays
            }
            _ => true,
        });
    }

    /// Expires a proposal before its own timeout, and frees its slot. Its entry may still be applied.
    pub(crate) fn expire_proposal(&mut self, id: u64) {
        let proposals = &mut self.requests.proposals;
        proposals.failed_total += u64::from(proposals.close(id));
    }

    /// Whether the scheduler may propose a write. A tenth of the limit stays free for proposals that cannot wait.
    pub(crate) fn has_free_proposals(&self) -> bool {
        self.requests.proposals.len() * 10 < self.options.pending_max * 9
    }

    pub(in crate::node) fn check_pending_limit(&self) -> Result<(), ProposeError> {
        if self.requests.proposals.len() >= self.options.pending_max {
            return Err(ProposeError::TooManyRequests);
        }
        Ok(())
    }

    pub(in crate::node) fn submit(
        &mut self,
        id: u64,
        kind: EntryKind,
        entry: Bytes,
    ) -> Result<(), ProposeError> {
        // The history marker must precede every request of a new cluster.
        self.mark_new_history();
        // Fast path for the leader. Membership changes and grants need the checks in `append`.
        let is_taken = kind == EntryKind::Normal
            && self.raft.is_accepting()
            && !self.is_log_behind()
            && !envelope::is_grant(&entry);
        if is_taken && self.raft.propose(entry.clone()).is_ok() {
            // Keep the entry: if this leader is deposed before the commit, it is retried with the next leader.
            self.requests.proposals.insert(id, self.now_ms, Some((kind, entry))).term =
                Some(self.raft.term());
            return Ok(());
        }
        // One request may be larger than the whole limit.
        if self.requests.proposals.bytes + entry.len()
            > FORWARDED_BYTES_MAX + self.request_bytes_max()
        {
            return Err(ProposeError::TooManyRequests);
        }
        self.requests.proposals.insert(id, self.now_ms, Some((kind, entry)));
        self.forward(id);
        Ok(())
    }

    /// Sends a pending proposal to the leader, or keeps it until there is one.
    fn forward(&mut self, id: u64) {
        // etcd ignores the term of a proposal, and may forward it to a later leader. So a new term does not prove it
        // lost.
        let keeps_term = self.raft.leader().is_some_and(|leader| !self.is_etcd(leader));
        let Some(open) = self.requests.proposals.find(id) else { return };
        // The client has given up and may have written elsewhere since. A late attempt could overwrite that write.
        if open.deadline_ms <= self.now_ms || open.entry.is_none() {
            self.requests.proposals.large.remove(id);
            return self.requests.proposals.abandon(id);
        }
        open.term = (keeps_term && !open.is_once).then_some(self.raft.term());
        open.is_waiting = false;
        open.attempt += 1;
        (open.sent_as, open.is_duplicated) = (0, false);
        let attempt = open.attempt;
        let Some((kind, entry)) = open.entry.clone() else { return };
        let refusal = match self.raft.leader() {
            // A membership change that is sent to a failed leader would be lost without a response.
            Some(_) if kind == EntryKind::ConfChange && !self.hears_leader() => Refusal::NotLeader,
            Some(leader) if kind == EntryKind::ConfChange && self.is_etcd(leader) => {
                match self.change_for_etcd(id, attempt, entry) {
                    Ok(message) => return self.messages.push((leader, message)),
                    Err(refusal) => refusal,
                }
            }
            Some(leader) if leader != self.raft.id() => {
                let term = self.raft.term();
                let message = PeerMessage::Propose { id, attempt, term, kind, entry };
                self.messages.push((leader, message));
                self.requests.proposals.attempts_sent += 1;
                let number = self.requests.proposals.attempts_sent;
                if let Some(open) = self.requests.proposals.find(id).filter(|_| keeps_term) {
                    open.sent_as = number;
                }
                return;
            }
            Some(_) => match self.append(kind, entry) {
                Ok(()) => return,
                Err(refusal) => refusal,
            },
            None => Refusal::NotLeader,
        };
        self.refused(id, attempt, refusal);
    }

    /// Sends the pending proposals to member `to` again after a reconnect, if `to` is the leader. They may have been
    /// lost with the old connection. The leader recognizes recent duplicates and ignores them.
    pub(crate) fn resend_proposals(&mut self, to: NodeId) {
        // An etcd leader does not detect duplicates, and would append them.
        if self.raft.leader() != Some(to) || self.is_etcd(to) {
            return;
        }
        let term = self.raft.term();
        // The leader may have forgotten older attempts, and would append them twice.
        let forgotten =
            self.requests.proposals.attempts_sent.saturating_sub(DEDUP_IDS_MAX as u64 / 2);
        for open in &mut self.requests.proposals.queue {
            if open.entry.is_none() || open.deadline_ms <= self.now_ms {
                // The proposal is probably lost, and must not block other large writes.
                self.requests.proposals.large.remove(open.id);
            }
            let is_sent = !open.is_waiting && open.term == Some(term) && open.sent_as > forgotten;
            if is_sent
                && self.now_ms < open.deadline_ms
                && let Some((kind, entry)) = open.entry.clone()
            {
                open.is_duplicated = true;
                let (id, attempt) = (open.id, open.attempt);
                self.messages.push((to, PeerMessage::Propose { id, attempt, term, kind, entry }));
            }
        }
    }

    /// Appends a proposal from any member to the log, if this member is the leader.
    fn append(&mut self, kind: EntryKind, entry: Bytes) -> Result<(), Refusal> {
        self.mark_new_history();
        match kind {
            EntryKind::Normal if self.is_log_behind() => Err(Refusal::Later),
            EntryKind::Normal if envelope::is_grant(&entry) => self.append_grant(entry),
            EntryKind::Normal => self.raft.propose(entry).map(drop).map_err(refusal_of),
            EntryKind::ConfChange => self.append_change(&entry),
        }
    }

    /// Whether this member's disk is too far behind to accept more entries. The followers may commit without it, but
    /// all unwritten entries stay in memory.
    fn is_log_behind(&self) -> bool {
        self.log.writer.pending_bytes() > LOG_PENDING_BYTES_MAX
    }

    /// Handles a proposal that another member has forwarded.
    pub(in crate::node) fn handle_propose(&mut self, from: NodeId, proposal: Forwarded) {
        let Some(proposal) = self.convert_etcd_proposal(from, proposal) else { return };
        let Forwarded { id, attempt, term, kind, entry } = proposal;
        let is_valid = match kind {
            // Validate now: all members apply entries in the log without further checks.
            EntryKind::Normal => {
                // Only the leader itself may propose a level.
                let is_acceptable = |found: DecodedEntry| {
                    found.id == id
                        && match found.request {
                            Request::Level(_) => false,
                            Request::Alarm(alarm) => !self.is_outdated_disarm(&alarm, &entry),
                            _ => true,
                        }
                };
                entry.len() <= self.options.request_bytes_max
                    && envelope::unwrap_checking(entry.clone()).is_ok_and(is_acceptable)
            }
            EntryKind::ConfChange => true,
        };
        // The sender relies on `term`: it retries once it applies a later term, so a later leader must not append this
        // attempt.
        let result = if !self.raft.is_leader() || self.raft.term() != term {
            // Do not reject a duplicate of an accepted attempt: the original may be in a log.
            if self.requests.dedup.is_known(from, id, attempt) {
                return;
            }
            Err(Refusal::NotLeader)
        } else if !self.requests.dedup.take(from, id, attempt) {
            // Stay silent on a duplicate: a rejection would make the sender retry an attempt that may be in the log.
            return;
        } else if !is_valid {
            Err(Refusal::Invalid)
        } else if self.is_overrun() || !self.has_capacity_for_forwarded(from, entry.len(), attempt)
        {
            // Throttle the sender's clients to the speed of the disk, like this member's own clients.
            Err(Refusal::Later)
        } else {
            self.append(kind, entry)
        };
        if matches!(result, Ok(()) | Err(Refusal::Later)) {
            self.announce_choke();
        }
        if let Err(refusal) = result {
            self.messages.push((from, PeerMessage::Refused { id, attempt, refusal }));
        }
    }

    /// Handles the refusal of one attempt to append proposal `id`. Schedules a retry if the reason is temporary, and
    /// otherwise fails the proposal.
    pub(in crate::node) fn refused(&mut self, id: u64, attempt: u64, refusal: Refusal) {
        let Some(open) = self.requests.proposals.find(id) else { return };
        // A late rejection of an earlier attempt says nothing about the current one.
        if open.attempt != attempt {
            return;
        }
        if open.entry.is_none() {
            // The proposal was abandoned, so there is no retry. It only has to stop blocking other large writes.
            return self.requests.proposals.large.remove(id);
        }
        if open.is_duplicated && refusal == Refusal::NotLeader {
            // The peer may have accepted the first copy before a restart. Wait for the first entry of a later term.
            return;
        }
        if matches!(refusal, Refusal::NotLeader | Refusal::Later) {
            if !std::mem::replace(&mut open.is_waiting, true) {
                // Later rejections must not postpone the first retry indefinitely.
                if self.requests.proposals.waiting.is_empty() {
                    self.requests.proposals.retry_ms = self.now_ms + self.options.heartbeat_ms;
                }
                self.requests.proposals.waiting.push(id);
            }
            return;
        }
        self.requests.proposals.close(id);
        self.requests.proposals.failed_total += 1;
        self.requests.refusals.push((id, refusal));
    }

    /// Fails the proposals to add a member that are still waiting for a leader.
    pub(in crate::node) fn refuse_additions(&mut self) {
        let proposals = &mut self.requests.proposals;
        for id in std::mem::take(&mut proposals.waiting) {
            let entry = proposals.find(id).and_then(|open| open.entry.as_ref());
            let adds = matches!(entry, Some((EntryKind::ConfChange, data)) if members::adds(data));
            if adds {
                proposals.close(id);
                proposals.failed_total += 1;
                self.requests.refusals.push((id, Refusal::Unhealthy));
            } else {
                proposals.waiting.push(id);
            }
        }
    }

    /// Times out old proposals, and retries those that no leader has accepted.
    pub(in crate::node) fn retry_proposals(&mut self) {
        self.requests.proposals.expire(self.now_ms.saturating_sub(self.options.patience_ms));
        let proposals = &mut self.requests.proposals;
        proposals.retry_lost(Term(self.applier.applied_term()));
        if proposals.waiting.is_empty()
            || self.raft.leader().is_none()
            || self.now_ms < proposals.retry_ms
        {
            return;
        }
        // Take the list first, because a rejected attempt adds itself to it again.
        for id in std::mem::take(&mut proposals.waiting) {
            self.forward(id);
        }
    }

    /// Reports the outcome of an applied entry if this member proposed it, even if the proposal has timed out.
    pub(in crate::node) fn report_outcome(
        &mut self,
        outcome: Outcome,
        cost_and_index: (u64, u64),
        output: &mut Output,
    ) {
        if self.is_own(outcome.id) {
            self.requests.polls.has_applied_own = true;
            self.requests.proposals.large.note_applied(outcome.id, self.raft.term(), self.now_ms);
            self.requests.proposals.close(outcome.id);
            self.requests.outcome_details.push(cost_and_index);
            output.outcomes.push(outcome);
        }
    }

    /// Returns the apply cost and the log index of `Output::outcomes[at]` of the last turn.
    pub(crate) fn cost_and_index(&self, at: usize) -> (u64, u64) {
        self.requests.outcome_details[at]
    }

    /// Whether the proposal ID `id` is in the range that this process has issued since it started.
    fn is_own(&self, id: u64) -> bool {
        id > self.options.first_id && id <= self.requests.next_id
    }
}

pub(in crate::node) fn refusal_of(error: raft::ProposeError) -> Refusal {
    match error {
        raft::ProposeError::NoLeader | raft::ProposeError::NotLeader { .. } => Refusal::NotLeader,
        raft::ProposeError::Transferring { .. } | raft::ProposeError::SteppingDown => {
            Refusal::Later
        }
        raft::ProposeError::TooManyUncommitted { .. } => Refusal::Later,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_ignores_duplicate_proposals_but_accepts_retries() {
        let mut dedup = Deduplicator::default();
        let from = NodeId(1);
        assert!(dedup.take(from, 7, 1) && !dedup.take(from, 7, 1));
        assert!(dedup.take(from, 8, 1));
        assert!(!dedup.take(from, 8, 1), "a late duplicate of the rejected attempt");
        assert!(dedup.take(from, 8, 2) && !dedup.take(from, 8, 2) && !dedup.take(from, 8, 1));
        assert!(dedup.take(NodeId(2), 7, 1), "another member's");
        for id in 100..100 + DEDUP_IDS_MAX as u64 {
            assert!(dedup.take(from, id, 1));
        }
        assert!(dedup.take(from, 7, 1), "the member has restarted with lower IDs");
        assert!(dedup.take(NodeId(2), 9, 1));
        dedup.forget_removed_members(|id| id == from);
        assert!(dedup.by[&NodeId(2)].by_id.is_empty() && !dedup.by[&from].by_id.is_empty());
        assert!(!dedup.take(NodeId(2), 7, 1) && !dedup.take(NodeId(2), 9, 2));
        assert!(dedup.take(NodeId(2), 10, 1));
    }

    #[test]
    fn proposals_without_an_id_are_never_duplicates() {
        let mut dedup = Deduplicator::default();
        let from = NodeId(1);
        assert!(dedup.take(from, 7, 1));
        assert!(dedup.take(from, 0, 1) && dedup.take(from, 0, 1));
    }

    #[test]
    fn deduplication_remembers_a_retry_longer_than_the_original_proposal() {
        let mut dedup = Deduplicator::default();
        let from = NodeId(1);
        assert!(dedup.take(from, 7, 1));
        (100..200).for_each(|id| assert!(dedup.take(from, id, 1)));
        assert!(dedup.take(from, 7, 2));
        // The first attempt is evicted, but the second is still remembered.
        (200..100 + DEDUP_IDS_MAX as u64).for_each(|id| assert!(dedup.take(from, id, 1)));
        assert!(!dedup.take(from, 7, 2) && dedup.take(from, 100, 1));
        assert!(dedup.by[&from].by_id.len() <= DEDUP_IDS_MAX);
    }
}
