//! Proposals on their way: from whoever asks on this member, through the leader, whoever that is,
//! to the outcome that this member finds when it applies the entry.
//!
//! A proposal that nobody can have appended — there is no leader, or the leader said no — is made
//! again. One that was sent to a ringd leader can become an entry only in that leader's term. So it is
//! made again, too, when an entry of a later term is applied before it. That conclusion is impossible
//! with an etcd leader, and after this member has skipped entries by receiving a whole state. If no
//! outcome comes, its time ends here, and the client does not know what became of it.
//!
//! A proposal is never sent again once its caller has gone or its deadline has passed: the client may have made a newer
//! write at another member since. An attempt that is already on its way can still be committed, as in etcd.
//!
//! Invariant: each open proposal is here once, with its bytes as long as it may have to be made
//! again; their number and their bytes are bounded.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::limits::{
    FORWARDED_BYTES_MAX, LARGE_REQUEST_BYTES, LOG_PENDING_BYTES_MAX, TAKEN_IDS_MAX,
};
use super::message::{PeerMessage, Refusal};
use super::room::LargeProposals;
use super::{Node, Output, members};
use crate::apply::Outcome;
use crate::apply::envelope::{self, Kind, Request, Unwrapped};
use crate::auth::Identity;
use crate::mutants::{self, Mutant};
use crate::raft::{self, EntryKind, NodeId, Term};

/// Why a request did not become an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProposeError {
    TooManyRequests,
    TooLarge,
}

struct Open {
    id: u64,
    since_ms: u64,
    /// Answered, and only still here since an older one is not.
    is_closed: bool,
    /// To be made again.
    is_waiting: bool,
    /// Which one is under way; a refusal of an earlier one says nothing any more.
    attempt: u64,
    /// The only term in which this attempt can become an entry, if this member would see that entry.
    term: Option<Term>,
    /// The entry, as long as it may be sent again.
    entry: Option<(EntryKind, Bytes)>,
    /// The entry is not sent again from this time on.
    deadline_ms: u64,
    /// `Proposals::attempts_sent` when this attempt was sent to a ringd leader; 0 if it was not.
    sent_as: u64,
    /// This attempt was sent twice. A member that does not lead may then refuse it although it is in a log.
    is_doubled: bool,
    /// Only a refused attempt is followed by another one.
    is_once: bool,
}

#[derive(Default)]
pub(super) struct Proposals {
    /// In rising order of their ids, which is that of their age.
    queue: VecDeque<Open>,
    open: usize,
    bytes: usize,
    /// Ids of those to be made again.
    waiting: Vec<u64>,
    /// Not before.
    retry_ms: u64,
    /// Attempts of terms before this one were made again.
    checked_term: Term,
    /// Counts the attempts that were sent to leaders.
    attempts_sent: u64,
    pub(super) large: LargeProposals,
    pub(super) failed_total: u64,
}

impl Proposals {
    fn insert(&mut self, id: u64, now_ms: u64, entry: Option<(EntryKind, Bytes)>) -> &mut Open {
        self.bytes += entry.as_ref().map_or(0, |(_, data)| data.len());
        self.open += 1;
        let (is_closed, is_waiting, attempt) = (false, false, 0);
        self.queue.push_back_mut(Open {
            id,
            since_ms: now_ms,
            is_closed,
            is_waiting,
            attempt,
            term: None,
            entry,
            deadline_ms: u64::MAX,
            sent_as: 0,
            is_doubled: false,
            is_once: false,
        })
    }

    fn find(&mut self, id: u64) -> Option<&mut Open> {
        let place = match self.queue.front() {
            Some(first) if first.id == id => 0,
            _ if self.queue.back()?.id == id => self.queue.len() - 1,
            _ => self.queue.binary_search_by_key(&id, |open| open.id).ok()?,
        };
        self.queue.get_mut(place).filter(|open| !open.is_closed)
    }

    pub(super) fn is_open(&self, id: u64) -> bool {
        let place = self.queue.binary_search_by_key(&id, |open| open.id);
        place.is_ok_and(|place| !self.queue[place].is_closed)
    }

    /// Whether the id is that of an open proposal, which it is no longer.
    pub(super) fn close(&mut self, id: u64) -> bool {
        let Some(open) = self.find(id) else { return false };
        open.is_closed = true;
        let entry = open.entry.take();
        self.bytes -= entry.map_or(0, |(_, data)| data.len());
        self.open -= 1;
        self.large.remove(id);
        while self.queue.pop_front_if(|open| open.is_closed).is_some() {}
        true
    }

    /// Drops the entry of a proposal, so that it cannot be sent again. Its outcome is still reported.
    fn abandon(&mut self, id: u64) {
        let entry = self.find(id).and_then(|open| open.entry.take());
        self.bytes -= entry.map_or(0, |(_, data)| data.len());
    }

    pub(super) fn len(&self) -> usize {
        self.open
    }

    /// There is a new leader: waiting proposals go to it at once.
    pub(super) fn hasten(&mut self) {
        self.retry_ms = 0;
    }

    /// A state of another member may contain the open proposals.
    pub(super) fn lose_track(&mut self) {
        self.queue.iter_mut().for_each(|open| open.term = None);
    }

    /// An entry of `applied` is applied: attempts of earlier terms that are still open will never be committed.
    fn repeat_lost(&mut self, applied: Term) {
        if std::mem::replace(&mut self.checked_term, applied) == applied {
            return;
        }
        for open in self.queue.iter_mut().filter(|open| !open.is_closed && !open.is_waiting) {
            if open.term.is_none() {
                // It may be lost with the former leader, and must not hold other large writes back.
                self.large.remove(open.id);
            }
            if open.term.is_some_and(|term| term < applied) {
                open.is_waiting = true;
                self.waiting.push(open.id);
                self.retry_ms = 0;
            }
        }
    }

    /// Ends what is older than `since_ms`.
    fn expire(&mut self, since_ms: u64) {
        let before = self.open;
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

/// A proposal as another member sent it.
pub(super) struct Forwarded {
    pub id: u64,
    pub attempt: u64,
    pub term: Term,
    pub kind: EntryKind,
    pub entry: Bytes,
}

/// The proposals that this member saw while it led, in any term, by the member that sent them. The
/// network may double a message: no attempt is taken twice. A sender makes another attempt only when it
/// knows that the one before has failed.
/// Only the latest proposals are remembered: a connection keeps the order, so that doubles
/// come soon. The order of the ids does not matter: a member may begin anew with lower ones.
#[derive(Default)]
pub(super) struct Taken {
    by: BTreeMap<NodeId, Seen>,
}

#[derive(Default)]
struct Seen {
    by_id: BTreeMap<u64, Known>,
    /// Ids in the order in which they came, each with a running number. An id that was taken twice is here twice.
    order: VecDeque<(u64, u64)>,
    last_number: u64,
    /// Of a removed member: ids up to here count as doubled.
    floor: u64,
}

struct Known {
    /// The last attempt that was taken.
    attempt: u64,
    /// Its running number when it was last taken.
    number: u64,
}

impl Taken {
    /// Whether an answer to the attempt was given, or will come of itself.
    fn is_known(&self, from: NodeId, id: u64, attempt: u64) -> bool {
        // The entry that passes on a bumped revision has ID 0 every time. Applying it twice is harmless.
        id != 0
            && self.by.get(&from).is_some_and(|seen| {
                id <= seen.floor
                    || seen.by_id.get(&id).is_some_and(|known| known.attempt >= attempt)
            })
    }

    /// Whether the proposal may be appended.
    fn take(&mut self, from: NodeId, id: u64, attempt: u64) -> bool {
        if self.is_known(from, id, attempt) {
            return false;
        }
        let seen = self.by.entry(from).or_default();
        seen.last_number += 1;
        let number = seen.last_number;
        seen.by_id.insert(id, Known { attempt, number });
        seen.order.push_back((id, number));
        while seen.order.len() > TAKEN_IDS_MAX
            && let Some((oldest, number)) = seen.order.pop_front()
        {
            if seen.by_id.get(&oldest).is_some_and(|known| known.number == number) {
                seen.by_id.remove(&oldest);
            }
        }
        true
    }

    /// Of those who are no members any more only one number stays: what they sent before counts as
    /// doubled.
    pub(super) fn forget_strangers(&mut self, is_member: impl Fn(NodeId) -> bool) {
        for (_, seen) in self.by.iter_mut().filter(|(id, _)| !is_member(**id)) {
            if let Some((last, _)) = seen.by_id.pop_last() {
                *seen = Seen { floor: last, ..Seen::default() };
            }
        }
    }
}

impl Node {
    pub fn pending_proposals(&self) -> usize {
        self.proposals.len()
    }

    /// Proposals that failed since the start.
    pub fn failed_proposals(&self) -> u64 {
        self.proposals.failed_total
    }

    /// Proposes an encoded message of `kind`, at whichever member leads. The outcome carries the id
    /// that is returned; without one in `Options::patience_ms` it counts as failed, but may still come.
    pub fn propose(&mut self, kind: Kind, request: &[u8]) -> Result<u64, ProposeError> {
        self.propose_for(None, kind as u32, request)
    }

    /// The same for a request in the field `kind` of an entry, on somebody's behalf.
    pub fn propose_for(
        &mut self,
        who: Option<&Identity>,
        kind: u32,
        request: &[u8],
    ) -> Result<u64, ProposeError> {
        self.check_room()?;
        let id = self.fresh_id();
        let entry = envelope::wrap_for(who.unwrap_or(envelope::NOBODY), id, kind, request);
        if entry.len() > self.options.request_bytes_max {
            return Err(ProposeError::TooLarge);
        }
        let mut entry = entry.into();
        self.omitted_by_etcd().mark(&mut entry);
        self.submit(id, EntryKind::Normal, entry)?;
        if request.len() > LARGE_REQUEST_BYTES && self.proposals.is_open(id) {
            self.proposals.large.insert(id, request.len(), self.now_ms);
        }
        Ok(id)
    }

    /// Proposes what this member has decided as the leader. No other leader gets it: by then the decision may be wrong.
    pub(super) fn propose_as_leader(
        &mut self,
        who: Option<&Identity>,
        kind: Kind,
        request: &[u8],
    ) -> Option<u64> {
        if !self.raft.is_accepting() {
            return None;
        }
        let id = self.propose_for(who, kind as u32, request).ok()?;
        if self.proposals.find(id)?.is_waiting {
            // The log has no room for it.
            self.proposals.close(id);
            return None;
        }
        self.proposals.abandon(id);
        Some(id)
    }

    /// Prevents further attempts of a proposal from `deadline_ms` on.
    pub(crate) fn set_proposal_deadline(&mut self, id: u64, deadline_ms: u64) {
        if let Some(open) = self.proposals.find(id)
            && !mutants::is_on(Mutant::AbandonedWriteRepeated)
        {
            open.deadline_ms = deadline_ms;
        }
    }

    /// A proposal waits for a leader as usual, but is not sent again if it is lost.
    pub(crate) fn propose_only_once(&mut self, id: u64) {
        if let Some(open) = self.proposals.find(id) {
            (open.is_once, open.term) = (true, None);
        }
    }

    /// Prevents further attempts of proposals whose callers have gone, and takes back those that have not left yet.
    pub(crate) fn abandon_proposals(&mut self, ids: impl Iterator<Item = u64>) {
        if mutants::is_on(Mutant::AbandonedWriteRepeated) {
            return;
        }
        ids.for_each(|id| self.proposals.abandon(id));
        self.messages.retain(|(_, message)| match message {
            PeerMessage::Propose { id, .. } | PeerMessage::Promote { id, .. } => {
                let stays = self.proposals.find(*id).is_some_and(|open| open.entry.is_some());
                if !stays {
                    self.proposals.large.remove(*id);
                }
                stays
            }
            _ => true,
        });
    }

    pub(super) fn check_room(&self) -> Result<(), ProposeError> {
        if self.proposals.len() >= self.options.pending_max {
            return Err(ProposeError::TooManyRequests);
        }
        Ok(())
    }

    pub(super) fn submit(
        &mut self,
        id: u64,
        kind: EntryKind,
        entry: Bytes,
    ) -> Result<(), ProposeError> {
        self.mark_new_history();
        let is_taken =
            kind == EntryKind::Normal && self.raft.is_accepting() && !self.is_log_behind();
        if is_taken && self.raft.propose(entry.clone()).is_ok() {
            // If this leader is deposed before the entry is committed, the next one gets it.
            self.proposals.insert(id, self.now_ms, Some((kind, entry))).term =
                Some(self.raft.term());
            return Ok(());
        }
        // One request may be larger than the whole limit.
        if self.proposals.bytes + entry.len() > FORWARDED_BYTES_MAX + self.request_bytes_max() {
            return Err(ProposeError::TooManyRequests);
        }
        self.proposals.insert(id, self.now_ms, Some((kind, entry)));
        self.pass_on(id);
        Ok(())
    }

    /// Gives an open proposal to the leader, or keeps it until there is one.
    fn pass_on(&mut self, id: u64) {
        let keeps_term = self.raft.leader().is_some_and(|leader| !self.is_etcd(leader));
        let Some(open) = self.proposals.find(id) else { return };
        if open.deadline_ms <= self.now_ms || open.entry.is_none() {
            self.proposals.large.remove(id);
            return self.proposals.abandon(id);
        }
        open.term = (keeps_term && !open.is_once).then_some(self.raft.term());
        open.is_waiting = false;
        open.attempt += 1;
        (open.sent_as, open.is_doubled) = (0, false);
        let attempt = open.attempt;
        let Some((kind, entry)) = open.entry.clone() else { return };
        let refusal = match self.raft.leader() {
            // A change of the members that is sent to a failed leader would be lost without an answer.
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
                self.proposals.attempts_sent += 1;
                let number = self.proposals.attempts_sent;
                if let Some(open) = self.proposals.find(id).filter(|_| keeps_term) {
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

    /// A new connection for proposals to `to` is up. If that is the leader, it gets the open attempts again: they may
    /// have been lost with the former connection. It ignores those that it has seen, as long as it remembers them.
    pub(crate) fn resend_proposals(&mut self, to: NodeId) {
        if self.raft.leader() != Some(to) || self.is_etcd(to) {
            return;
        }
        let term = self.raft.term();
        let forgotten = self.proposals.attempts_sent.saturating_sub(TAKEN_IDS_MAX as u64 / 2);
        for open in &mut self.proposals.queue {
            if open.entry.is_none() || open.deadline_ms <= self.now_ms {
                // It is probably lost, and must not hold other large writes back.
                self.proposals.large.remove(open.id);
            }
            let is_sent = !open.is_waiting && open.term == Some(term) && open.sent_as > forgotten;
            if is_sent
                && self.now_ms < open.deadline_ms
                && let Some((kind, entry)) = open.entry.clone()
            {
                open.is_doubled = true;
                let (id, attempt) = (open.id, open.attempt);
                self.messages.push((to, PeerMessage::Propose { id, attempt, term, kind, entry }));
            }
        }
    }

    /// Appends a proposal of any member to the log, if this one leads.
    fn append(&mut self, kind: EntryKind, entry: Bytes) -> Result<(), Refusal> {
        self.mark_new_history();
        match kind {
            EntryKind::Normal if self.is_log_behind() => Err(Refusal::Later),
            EntryKind::Normal => self.raft.propose(entry).map(drop).map_err(refusal_of),
            EntryKind::ConfChange => self.append_change(&entry),
        }
    }

    /// Whether this member's disk is so far behind that nothing more may wait for it. A majority of
    /// the others may commit without it; but all that is not written here is kept in memory.
    fn is_log_behind(&self) -> bool {
        self.log.pending_bytes() > LOG_PENDING_BYTES_MAX
    }

    /// A proposal of another member.
    pub(super) fn handle_propose(&mut self, from: NodeId, proposal: Forwarded) {
        let Some(proposal) = self.take_foreign(from, proposal) else { return };
        let Forwarded { id, attempt, term, kind, entry } = proposal;
        let is_sound = match kind {
            // What is in the log is applied on all members without a question.
            EntryKind::Normal => {
                // Only the leader itself may propose a level.
                let is_fit = |found: Unwrapped| {
                    found.id == id && !matches!(found.request, Request::Level(_))
                };
                entry.len() <= self.options.request_bytes_max
                    && envelope::unwrap(entry.clone()).is_ok_and(is_fit)
            }
            EntryKind::ConfChange => true,
        };
        let result = if !self.raft.is_leader() || self.raft.term() != term {
            // The double of one that was taken says nothing of that one: it may be in a log.
            if self.taken.is_known(from, id, attempt) {
                return;
            }
            Err(Refusal::NotLeader)
        } else if !self.taken.take(from, id, attempt) {
            return;
        } else if !is_sound {
            Err(Refusal::Invalid)
        } else if self.is_overrun() || !self.has_room_for_forwarded(from, entry.len(), attempt) {
            // The sender's clients wait for the disk, like this member's own.
            Err(Refusal::Later)
        } else {
            self.append(kind, entry)
        };
        if let Err(refusal) = result {
            self.messages.push((from, PeerMessage::Refused { id, attempt, refusal }));
        }
    }

    /// A proposal was not appended by one of the attempts.
    pub(super) fn refused(&mut self, id: u64, attempt: u64, refusal: Refusal) {
        let Some(open) = self.proposals.find(id) else { return };
        if open.attempt != attempt {
            return;
        }
        if open.entry.is_none() {
            return self.proposals.large.remove(id);
        }
        if open.is_doubled && refusal == Refusal::NotLeader {
            // It may have taken the first copy before a restart. The first entry of a later term decides.
            return;
        }
        if matches!(refusal, Refusal::NotLeader | Refusal::Later) {
            if !std::mem::replace(&mut open.is_waiting, true) {
                // Later refusals must not postpone the first one for ever.
                if self.proposals.waiting.is_empty() {
                    self.proposals.retry_ms = self.now_ms + self.options.heartbeat_ms;
                }
                self.proposals.waiting.push(id);
            }
            return;
        }
        self.proposals.close(id);
        self.proposals.failed_total += 1;
        self.refusals.push((id, refusal));
    }

    /// Refuses proposals to add a member that no leader has taken yet.
    pub(super) fn refuse_additions(&mut self) {
        let proposals = &mut self.proposals;
        for id in std::mem::take(&mut proposals.waiting) {
            let entry = proposals.find(id).and_then(|open| open.entry.as_ref());
            let adds = matches!(entry, Some((EntryKind::ConfChange, data)) if members::adds(data));
            if adds {
                proposals.close(id);
                proposals.failed_total += 1;
                self.refusals.push((id, Refusal::Unhealthy));
            } else {
                proposals.waiting.push(id);
            }
        }
    }

    /// Makes proposals again that nobody has taken, and ends those that took too long.
    pub(super) fn retry_proposals(&mut self) {
        self.proposals.expire(self.now_ms.saturating_sub(self.options.patience_ms));
        let proposals = &mut self.proposals;
        proposals.repeat_lost(Term(self.applier.applied_term()));
        if proposals.waiting.is_empty()
            || self.raft.leader().is_none()
            || self.now_ms < proposals.retry_ms
        {
            return;
        }
        for id in std::mem::take(&mut proposals.waiting) {
            self.pass_on(id);
        }
    }

    /// An entry was applied: tells the outcome if it is one of ours, even if its time is over.
    pub(super) fn conclude(&mut self, outcome: Outcome, output: &mut Output) {
        if self.is_own(outcome.id) {
            self.proposals.close(outcome.id);
            output.outcomes.push(outcome);
        }
    }

    /// Whether an id may be that of a proposal of this start of this process.
    fn is_own(&self, id: u64) -> bool {
        id > self.options.first_id && id <= self.next_id
    }
}

pub(super) fn refusal_of(error: raft::ProposeError) -> Refusal {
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
    fn a_leader_takes_a_proposal_once_and_a_refused_one_when_it_is_made_again() {
        let mut taken = Taken::default();
        let from = NodeId(1);
        assert!(taken.take(from, 7, 1) && !taken.take(from, 7, 1));
        assert!(taken.take(from, 8, 1));
        assert!(!taken.take(from, 8, 1), "a late double of the refused attempt");
        assert!(taken.take(from, 8, 2) && !taken.take(from, 8, 2) && !taken.take(from, 8, 1));
        assert!(taken.take(NodeId(2), 7, 1), "another member's");
        for id in 100..100 + TAKEN_IDS_MAX as u64 {
            assert!(taken.take(from, id, 1));
        }
        assert!(taken.take(from, 7, 1), "the member has begun anew, with lower ids");
        assert!(taken.take(NodeId(2), 9, 1));
        taken.forget_strangers(|id| id == from);
        assert!(taken.by[&NodeId(2)].by_id.is_empty() && !taken.by[&from].by_id.is_empty());
        assert!(!taken.take(NodeId(2), 7, 1) && !taken.take(NodeId(2), 9, 2));
        assert!(taken.take(NodeId(2), 10, 1));
    }

    #[test]
    fn proposals_without_an_id_are_never_duplicates() {
        let mut taken = Taken::default();
        let from = NodeId(1);
        assert!(taken.take(from, 7, 1));
        assert!(taken.take(from, 0, 1) && taken.take(from, 0, 1));
    }

    #[test]
    fn what_was_taken_again_is_remembered_from_then_on() {
        let mut taken = Taken::default();
        let from = NodeId(1);
        assert!(taken.take(from, 7, 1));
        (100..200).for_each(|id| assert!(taken.take(from, id, 1)));
        assert!(taken.take(from, 7, 2));
        // The first time is forgotten, the second is not.
        (200..100 + TAKEN_IDS_MAX as u64).for_each(|id| assert!(taken.take(from, id, 1)));
        assert!(!taken.take(from, 7, 2) && taken.take(from, 100, 1));
        assert!(taken.by[&from].by_id.len() <= TAKEN_IDS_MAX);
    }
}
