//! Linearizable reads (thesis, section 6.4), always confirmed by a round of heartbeats, never by a
//! lease.
//!
//! A read takes the commit index at the time it reaches the leader, and completes once a quorum has confirmed the
//! leadership after that time. Reads that arrive between two calls of `ready` share a heartbeat round. Confirming a
//! round confirms all earlier ones, so a lost message costs at most one heartbeat interval. A new leader does not know
//! the commit index until an entry of its own term is committed (thesis, section 6.4, step 1), so reads wait for that.
//!
//! A response must never be matched to the wrong request. Round numbers increase for the life of the process and count
//! only in their own term; read contexts must increase, which is checked; and a forwarded request carries the
//! incarnation of the requesting process.

use std::collections::VecDeque;

use super::Raft;
use super::error::ReadError;
use super::message::Body;
use super::quorum;
use super::ready::ReadState;
use super::status::Mark;
use super::types::{LogIndex, NodeId, Role};
use crate::mutants::{self, Mutant};

#[derive(Default)]
pub(super) struct Reads {
    last_context: Option<u64>,
    /// The number of the latest round of heartbeats that the leader sent to confirm its leadership for reads.
    round: u64,
    /// Linearizable reads that a new leader holds back until it has committed an entry in its own term. Before that,
    /// its commit index may be stale.
    deferred: Vec<ReadRequest>,
    /// Linearizable reads that wait for a quorum to confirm the leadership by answering a heartbeat, oldest first.
    pending: VecDeque<Pending>,
    /// The linearizable reads that this follower has forwarded to the leader. Each pair holds the caller's ID for the
    /// read, and the tick at which the read times out.
    forwarded: VecDeque<(u64, u64)>,
    pub(super) answered: Vec<ReadState>,
    pub(super) lost: Vec<u64>,
}

/// Identifies a ReadIndex request. `from` is the requesting member, `incarnation` is a number that changes with each
/// restart of that member, and `context` is that member's ID for the read.
#[derive(Clone, Copy)]
struct ReadRequest {
    from: NodeId,
    incarnation: u64,
    context: u64,
}

struct Pending {
    round: u64,
    index: LogIndex,
    request: ReadRequest,
}

impl Reads {
    pub(super) fn round(&self) -> u64 {
        self.round
    }

    pub(super) fn waiting(&self) -> usize {
        self.deferred.len() + self.pending.len() + self.forwarded.len()
    }
}

impl Raft {
    /// Requests the index that a linearizable read must wait for. `context` identifies the read and must be greater
    /// than all earlier contexts. The result appears in `Ready::read_states`, or on failure in `Ready::lost_reads`.
    pub fn read_index(&mut self, context: u64) -> Result<(), ReadError> {
        if self.reads.last_context.is_some_and(|last| context <= last) {
            return Err(ReadError::ContextReused { context });
        }
        let pending = self.reads.waiting();
        if pending >= self.config.reads_max {
            return Err(ReadError::TooMany { pending });
        }
        let (from, incarnation) = (self.config.id, self.config.incarnation);
        if self.role == Role::Leader {
            self.open_read(ReadRequest { from, incarnation, context });
        } else {
            let Some(leader) = self.leader else { return Err(ReadError::NoLeader) };
            // The request or its response may be lost, and the leader never reports a failure.
            let deadline = self.ticks + u64::from(self.config.election_ticks);
            self.reads.forwarded.push_back((context, deadline));
            self.send(leader, Body::ReadIndex { incarnation, context });
        }
        self.reads.last_context = Some(context);
        Ok(())
    }

    /// Lets the forwarded read `context` wait for its response for this many election timeouts, instead of one.
    pub(crate) fn extend_read(&mut self, context: u64, elections: u64) {
        let deadline = self.ticks + elections * u64::from(self.config.election_ticks);
        if let Some(read) = self.reads.forwarded.iter_mut().find(|(asked, _)| *asked == context) {
            read.1 = deadline;
        }
    }

    pub(super) fn handle_read_index(&mut self, from: NodeId, incarnation: u64, context: u64) {
        // Otherwise the request is dropped, and expires at the member that sent it.
        if self.role == Role::Leader && self.reads.waiting() < self.config.reads_max {
            self.open_read(ReadRequest { from, incarnation, context });
        }
    }

    fn open_read(&mut self, request: ReadRequest) {
        if !self.has_own_term_commit() && !mutants::is_on(Mutant::ReadBeforeOwnCommit) {
            self.mark(Mark::ReadDeferred);
            self.reads.deferred.push(request);
            return;
        }
        let index = self.log.commit();
        // A sole voter is its own quorum and needs no heartbeat round.
        if self.configuration.is_sole_voter(self.config.id) {
            self.respond_to_read(request, index);
        } else {
            // Use the next round: one that is already in flight was sent before this read arrived.
            let joins_old = u64::from(mutants::is_on(Mutant::ReadJoinsOldRound));
            let round = self.reads.round + 1 - joins_old;
            self.reads.pending.push_back(Pending { round, index, request });
        }
    }

    pub(super) fn open_deferred_reads(&mut self) {
        for request in std::mem::take(&mut self.reads.deferred) {
            self.open_read(request);
        }
    }

    fn respond_to_read(&mut self, request: ReadRequest, index: LogIndex) {
        let ReadRequest { from, incarnation, context } = request;
        if from == self.config.id {
            self.reads.answered.push(ReadState { ctx: context, index });
        } else {
            self.send(from, Body::ReadIndexResponse { incarnation, context, index });
        }
    }

    /// Starts a new round of heartbeats to confirm the leadership, if reads have arrived since the last round began.
    /// Returns true if it did; the caller must then send the heartbeats.
    pub(super) fn open_read_round(&mut self) -> bool {
        let opens =
            self.reads.pending.back().is_some_and(|pending| pending.round > self.reads.round);
        self.reads.round += u64::from(opens);
        opens
    }

    pub(super) fn respond_to_confirmed_reads(&mut self) {
        if self.reads.pending.is_empty() {
            return;
        }
        let id = self.config.id;
        let (progress, own_round) = (&self.progress, self.reads.round);
        let confirmed_by = |member| match progress.iter().find(|p| p.id == member) {
            Some(progress) => progress.confirmed_round,
            // The leader confirms its own rounds. It only counts if it is a voter.
            None if member == id => own_round,
            None => 0,
        };
        // The rounds come from the network, so never accept one that has not been sent yet.
        let round = quorum::joint_reached(self.configuration.halves(), confirmed_by).min(own_round);
        while let Some(pending) = self.reads.pending.pop_front_if(|pending| pending.round <= round)
        {
            self.respond_to_read(pending.request, pending.index);
        }
    }

    pub(super) fn handle_read_index_response(
        &mut self,
        incarnation: u64,
        context: u64,
        index: LogIndex,
    ) {
        let asked = self.reads.forwarded.iter().position(|(asked, _)| *asked == context);
        match asked {
            // Contexts may repeat after a restart. A response to the previous process would carry a stale index.
            Some(slot) if incarnation == self.config.incarnation => {
                self.reads.forwarded.remove(slot);
                self.reads.answered.push(ReadState { ctx: context, index });
            }
            _ => self.mark(Mark::UnaskedReadAnswer),
        }
    }

    pub(super) fn expire_forwarded_reads(&mut self) {
        let (now, Reads { forwarded, lost, .. }) = (self.ticks, &mut self.reads);
        lost.extend(forwarded.iter().filter(|(_, until)| *until <= now).map(|(read, _)| *read));
        forwarded.retain(|(_, until)| *until > now);
    }

    /// Fails all pending reads, because the leader has changed or is no longer known.
    pub(super) fn fail_pending_reads(&mut self) {
        let id = self.config.id;
        let reads = &mut self.reads;
        let pending = reads.pending.drain(..).map(|pending| pending.request);
        // Reads of other members are not reported: they expire there.
        let own = reads.deferred.drain(..).chain(pending).filter(|request| request.from == id);
        reads.lost.extend(own.map(|request| request.context));
        reads.lost.extend(reads.forwarded.drain(..).map(|(context, _)| context));
    }
}
