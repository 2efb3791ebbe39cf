//! Incoming messages: validates each one, handles its term, then dispatches on its body.

use super::Raft;
use super::error::StepError;
use super::message::{Body, Message};
use super::status::Mark;
use super::types::{LogPosition, NodeId, Role, Term};
use crate::mutants::{self, Mutant};

/// The highest term accepted in a message. No real cluster reaches it, and it leaves headroom against overflow.
const TERM_MAX: Term = Term(1 << 62);
/// The highest log index accepted in a snapshot message. No real cluster reaches it, and it leaves headroom against
/// overflow.
const SNAPSHOT_INDEX_MAX: u64 = 1 << 62;

impl Raft {
    /// Processes a message from another member. An error leaves the log unchanged, but this member may already have
    /// adopted the message's term. [`StepError::is_fatal`] tells whether the member must stop.
    pub fn step(&mut self, message: Message) -> Result<(), StepError> {
        self.validate(&message)?;
        let Message { from, term, body, .. } = message;
        // What is committed stays committed in every term, so use it even if the message is dropped below.
        if let Body::PreVoteRequest { committed, .. }
        | Body::PreVoteResponse { committed, .. }
        | Body::VoteRequest { committed, .. }
        | Body::VoteResponse { committed, .. } = body
        {
            self.learn_commit(committed);
        }
        if term < self.term {
            self.reject_lower_term(from, body);
            return Ok(());
        }
        if term > self.term && !self.enter_higher_term(from, term, &body) {
            return Ok(());
        }

        match body {
            Body::PreVoteRequest { last, .. } => self.handle_pre_vote_request(from, term, last),
            Body::PreVoteResponse { granted, .. } => {
                self.handle_pre_vote_response(from, term, granted)
            }
            Body::VoteRequest { last, .. } => self.handle_vote_request(from, last),
            Body::VoteResponse { granted, .. } => self.handle_vote_response(from, granted),
            Body::Append { prev, commit, entries } => {
                self.follow(from)?;
                self.handle_append(from, prev, commit, entries)?;
            }
            Body::Heartbeat { commit, round } => {
                self.follow(from)?;
                self.handle_heartbeat(from, commit, round)?;
            }
            Body::Snapshot { snapshot } => {
                self.follow(from)?;
                self.handle_snapshot(snapshot);
            }
            Body::AppendAccepted { matched } => self.handle_accepted(from, matched)?,
            Body::AppendRejected { prev, hint } => self.handle_rejected(from, prev, hint),
            Body::HeartbeatResponse { round } => self.handle_heartbeat_response(from, round),
            Body::TimeoutNow => self.handle_timeout_now(from),
            Body::ReadIndex { incarnation, context } => {
                self.handle_read_index(from, incarnation, context);
            }
            Body::ReadIndexResponse { incarnation, context, index } => {
                self.handle_read_index_response(incarnation, context, index);
            }
        }
        Ok(())
    }

    /// Returns an error for a message that no correct member would send. The message handlers can then assume
    /// well-formed input.
    fn validate(&self, message: &Message) -> Result<(), StepError> {
        let Message { from, to, term, .. } = *message;
        let malformed = |what| Err(StepError::Malformed { from, what });
        if to != self.config.id {
            return Err(StepError::Misaddressed { to });
        }
        if from == NodeId(0) || from == self.config.id {
            return malformed("it comes from nobody else");
        }
        if term == Term(0) {
            return malformed("its term is 0");
        }
        if term > TERM_MAX {
            return malformed("its term is beyond all counting");
        }
        match &message.body {
            Body::Append { prev, entries, .. } => {
                // `Log::push` panics on a gap or a decreasing term.
                let mut before = *prev;
                for entry in entries {
                    if entry.index.0.checked_sub(1) != Some(before.index.0)
                        || entry.term < before.term
                    {
                        return malformed("its entries do not follow each other");
                    }
                    before = entry.position();
                }
                if before.term > term {
                    return malformed("an entry is of a later term than its leader");
                }
            }
            Body::Snapshot { snapshot } => {
                if snapshot.configuration.complaint().is_some() {
                    return malformed("the configuration of the snapshot is unusable");
                }
                let is_index_valid = (1..=SNAPSHOT_INDEX_MAX).contains(&snapshot.position.index.0);
                if snapshot.position.term > term || !is_index_valid {
                    return malformed("the position of the snapshot is impossible");
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Handles a message whose term is higher than this member's, usually by becoming a follower in that term. Returns
    /// false if the message must be ignored.
    fn enter_higher_term(&mut self, from: NodeId, term: Term, body: &Body) -> bool {
        match body {
            Body::PreVoteRequest { .. } | Body::VoteRequest { transfer: false, .. }
                if self.has_recent_leader() =>
            {
                // A member that was partitioned or removed must not depose a working leader (thesis, section 4.2.3).
                self.mark(Mark::LoyalToLeader);
                return false;
            }
            // PreVote never changes the term: requests and grants carry a future term.
            Body::PreVoteRequest { .. } | Body::PreVoteResponse { granted: true, .. } => {}
            Body::Append { .. } | Body::Heartbeat { .. } | Body::Snapshot { .. } => {
                self.become_follower(term, Some(from));
            }
            _ => self.become_follower(term, None),
        }
        true
    }

    /// Handles a message from an earlier term. A stale leader or a candidate gets a response with the current term, so
    /// that the leader steps down and the candidate does not wait forever. Other messages are dropped.
    fn reject_lower_term(&mut self, from: NodeId, body: Body) {
        match body {
            Body::Append { prev, .. } => {
                self.mark(Mark::DeafToOldLeader);
                // Only the term of this response matters: it makes the old leader step down.
                let body = Body::AppendRejected { prev: prev.index, hint: LogPosition::default() };
                self.send(from, body);
            }
            Body::Heartbeat { .. } | Body::Snapshot { .. } => {
                self.mark(Mark::DeafToOldLeader);
                // Round 0 confirms no read.
                self.send(from, Body::HeartbeatResponse { round: 0 });
            }
            Body::PreVoteRequest { .. } if mutants::is_on(Mutant::LowerTermPreVoteIgnored) => {}
            Body::PreVoteRequest { .. } => {
                self.mark(Mark::LowerTermPreVote);
                self.refuse_pre_vote(from);
            }
            Body::VoteRequest { .. } => self.refuse_vote(from),
            _ => {}
        }
    }

    /// Accepts `from` as the leader of the current term, and resets the election timer.
    fn follow(&mut self, from: NodeId) -> Result<(), StepError> {
        // A term has at most one leader (Election Safety), unless a member has lost its saved vote.
        if self.role == Role::Leader || self.leader.is_some_and(|leader| leader != from) {
            return Err(StepError::TwoLeaders { term: self.term, other: from });
        }
        if self.role != Role::Follower {
            // Another candidate has won this term, or the leader was there all along.
            self.become_follower(self.term, Some(from));
        }
        self.leader = Some(from);
        self.election_elapsed = 0;
        self.is_campaign_wanted = false;
        Ok(())
    }
}
