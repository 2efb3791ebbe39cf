//! Elections (paper, section 5.2), with PreVote (thesis, section 9.6) and CheckQuorum (thesis,
//! section 6.2).
//!
//! A member votes once per term, and a vote counts only once it is durable. This holds for vote responses and for the
//! candidate's own vote. Vote requests also wait for the disk, because they claim a log and a term: a candidate that
//! lost either in a crash could win with votes given to a longer log, or vote twice in one term.

use bytes::Bytes;
use smallvec::SmallVec;

use super::Raft;
use super::message::{Body, Message};
use super::progress::Progress;
use super::quorum::{self, VoteResult};
use super::random::Random;
use super::ready::Held;
use super::status::Mark;
use super::types::{EntryKind, LogPosition, NodeId, Role, Term};

/// A randomized election timeout in ticks, which makes split votes rare (paper, section 5.2).
pub(super) fn random_timeout(random: &mut Random, election_ticks: u32) -> u32 {
    election_ticks + random.below(u64::from(election_ticks)) as u32
}

impl Raft {
    /// Starts an election. If this member may not campaign yet, for example because a configuration change is not
    /// applied, the election starts as soon as it may. Hearing from a leader cancels such a postponed election. Used by
    /// a sole voter at startup, and by a member that wants to become leader.
    pub fn campaign(&mut self) {
        self.is_campaign_wanted = true;
        self.campaign_if_wanted();
    }

    /// Forgets a leader that is known to be down, so that this follower grants votes without waiting for a timeout.
    pub fn forget_leader(&mut self) {
        if self.role == Role::Follower {
            self.leader = None;
            self.fail_pending_reads();
        }
    }

    /// Starts an election early, because the caller knows that the leader has failed. `ended` is that leader's term.
    /// Does nothing if this member currently knows a leader, or if an election that may still succeed is under way. The
    /// regular election timer is never reset by this call.
    pub fn campaign_after(&mut self, ended: Term) {
        let may_succeed = match self.role {
            // This member has voted for another candidate, which may be about to win.
            Role::Follower => self.term > ended && self.vote.is_some_and(|id| id != self.config.id),
            Role::PreCandidate => false,
            // Without a rejection so far, the votes may only be waiting for a disk.
            Role::Candidate => self.votes.iter().all(|(_, granted)| *granted),
            Role::Leader => true,
        };
        if !may_succeed && self.leader.is_none() && self.is_promotable() {
            // The caller repeats this call within an election timeout, which would keep postponing
            // the regular election.
            let timer = (self.election_elapsed, self.election_timeout);
            self.start_campaign();
            (self.election_elapsed, self.election_timeout) = timer;
        }
    }

    /// A random number below `bound`, from the generator that randomizes election timeouts.
    pub fn random_below(&mut self, bound: u64) -> u64 {
        self.random.below(bound)
    }

    pub(super) fn campaign_if_wanted(&mut self) {
        if self.is_campaign_wanted && self.role != Role::Leader && self.is_promotable() {
            self.start_campaign();
        }
    }

    /// Whether this member may start an election. It must be a voter, must not be installing a snapshot, and must have
    /// applied all committed configuration changes. With an unapplied change, it would count votes against a
    /// configuration that may be two changes old.
    fn is_promotable(&self) -> bool {
        self.configuration.is_voter(self.config.id)
            // A snapshot that is still being installed may be lost in a crash, along with its configuration.
            && self.log.is_start_persisted()
            && !self.log.has_unapplied_conf_change()
    }

    pub(super) fn tick_election(&mut self) {
        // A candidate sends no requests until its own vote is durable. Restarting the election before that would only
        // add disk writes.
        if self.role == Role::Candidate && self.durability.holds_own_vote(self.term) {
            return;
        }
        self.election_elapsed = self.election_elapsed.saturating_add(1);
        if self.election_elapsed < self.election_timeout
            || !self.configuration.is_voter(self.config.id)
        {
            return;
        }
        self.restart_election_timer();
        if self.is_promotable() {
            self.start_campaign();
        } else {
            self.mark(Mark::CampaignWithUnappliedChange);
        }
    }

    fn start_campaign(&mut self) {
        self.is_campaign_wanted = false;
        // A sole voter cannot disrupt anyone, so it skips PreVote.
        if self.configuration.is_sole_voter(self.config.id) {
            self.start_election(false);
        } else {
            self.start_pre_vote();
        }
    }

    /// Starts an election without PreVote, because the current leader is transferring leadership to this member.
    pub(super) fn campaign_for_transfer(&mut self) {
        if self.is_promotable() {
            self.start_election(true);
        }
    }

    fn start_pre_vote(&mut self) {
        self.mark(Mark::PreVoteStarted);
        self.role = Role::PreCandidate;
        self.leader = None;
        self.fail_pending_reads();
        self.restart_election_timer();
        self.votes.clear();
        self.send_pre_vote_requests();
        // A pre-vote promises nothing, so unlike a real vote it counts without a disk write.
        self.record_vote(self.config.id, true);
    }

    /// Makes a member that is not a voter send PreVote requests, although it cannot win an election. The requests tell
    /// the voters this member's commit index, and let them reply that this member was removed from the cluster. Does
    /// nothing if this member is a voter.
    pub fn ask_in_vain(&mut self) {
        if self.configuration.is_voter(self.config.id) {
            return;
        }
        self.send_pre_vote_requests();
    }

    fn send_pre_vote_requests(&mut self) {
        let (last, committed) = (self.log.last(), self.log.committed());
        // The term itself stays unchanged, so that a member that cannot win does not depose the leader.
        let (from, term) = (self.config.id, self.term.next());
        for to in self.other_voters() {
            let body = Body::PreVoteRequest { last, committed };
            self.messages.push(Message { from, to, term, body });
        }
    }

    /// Starts an election in the next term. `transfer` is true if the current leader is transferring leadership to this
    /// member. Voters then grant their vote even though they still hear from that leader.
    fn start_election(&mut self, transfer: bool) {
        self.mark(Mark::ElectionStarted);
        self.set_term(self.term.next());
        self.vote = Some(self.config.id);
        self.role = Role::Candidate;
        self.leader = None;
        self.is_campaign_wanted = false;
        self.restart_election_timer();
        let (last, committed) = (self.log.last(), self.log.committed());
        let (from, term) = (self.config.id, self.term);
        for to in self.other_voters() {
            let body = Body::VoteRequest { last, committed, transfer };
            self.hold(Held::Send(Message { from, to, term, body }));
        }
        // A candidate that became leader before its vote was durable could crash, and vote again in this term.
        self.hold(Held::OwnVote(term));
    }

    fn other_voters(&self) -> impl Iterator<Item = NodeId> + use<> {
        let id = self.config.id;
        let voters: SmallVec<[NodeId; 8]> =
            self.configuration.all_voters().iter().filter(|&voter| voter != id).collect();
        voters.into_iter()
    }

    /// Records a vote or pre-vote for the current campaign, and acts on the result once it is decided.
    pub(super) fn record_vote(&mut self, from: NodeId, granted: bool) {
        // Messages may be duplicated, and each voter counts once.
        if !self.votes.iter().any(|(voter, _)| *voter == from) {
            self.votes.push((from, granted));
        }
        let votes = &self.votes;
        let vote = |id| votes.iter().find(|(voter, _)| *voter == id).map(|(_, granted)| *granted);
        match quorum::joint_vote_result(self.configuration.halves(), vote) {
            VoteResult::Pending => {}
            VoteResult::Lost => {
                self.mark(Mark::CampaignLost);
                self.become_follower(self.term, None);
            }
            VoteResult::Won if self.role == Role::PreCandidate => self.start_election(false),
            VoteResult::Won => self.become_leader(),
        }
    }

    /// Whether this member has heard from a leader within the minimum election timeout. If so, it ignores candidates.
    pub(super) fn has_recent_leader(&self) -> bool {
        self.leader.is_some() && self.election_elapsed < self.config.election_ticks
    }

    pub(super) fn handle_pre_vote_request(&mut self, from: NodeId, term: Term, last: LogPosition) {
        let granted = term > self.term && self.log.is_up_to_date(last);
        let body = Body::PreVoteResponse { granted, committed: self.log.committed() };
        // A granted pre-vote carries the requested future term, not the current one.
        let term = if granted { term } else { self.term };
        self.messages.push(Message { from: self.config.id, to: from, term, body });
    }

    /// Handles a vote request. Learners vote too, because a learner may have been promoted without knowing it yet.
    pub(super) fn handle_vote_request(&mut self, from: NodeId, last: LogPosition) {
        // A repeated request gets the vote again, because the response may have been lost. Once this term has a leader,
        // no other candidate can win it.
        let is_free = self.vote == Some(from) || (self.vote.is_none() && self.leader.is_none());
        if !is_free || !self.log.is_up_to_date(last) {
            self.refuse_vote(from);
            return;
        }
        if self.configuration.is_learner(self.config.id) {
            self.mark(Mark::LearnerVoted);
        }
        self.vote = Some(from);
        // Give the candidate time to win before this member campaigns against it (paper, figure 2).
        self.restart_election_timer();
        let body = Body::VoteResponse { granted: true, committed: self.log.committed() };
        let message = Message { from: self.config.id, to: from, term: self.term, body };
        self.hold(Held::Send(message));
    }

    pub(super) fn refuse_vote(&mut self, candidate: NodeId) {
        // A refusal promises nothing, so it does not wait for the disk.
        let body = Body::VoteResponse { granted: false, committed: self.log.committed() };
        self.send(candidate, body);
    }

    pub(super) fn refuse_pre_vote(&mut self, candidate: NodeId) {
        let body = Body::PreVoteResponse { granted: false, committed: self.log.committed() };
        self.send(candidate, body);
    }

    /// Advances the commit index to `position`, which another member reported as committed in a vote message. Does
    /// nothing unless the local log contains that entry.
    ///
    /// Without this, a cluster can get stuck. Suppose a leader commits and applies its own removal from the voters, and
    /// steps down before any other member learns of the commit. The others still use the old configuration, in which
    /// they need the former leader's vote. The former leader denies that vote if its log is longer, and it no longer
    /// campaigns itself.
    pub(super) fn learn_commit(&mut self, position: LogPosition) {
        // With a matching index and term, all earlier entries match too (Log Matching Property). A leader ignores the
        // report, because it derives its commit index from acknowledgements.
        if self.role == Role::Leader
            || position.index <= self.log.commit()
            || !self.log.holds(position)
        {
            return;
        }
        self.mark(Mark::CommitByVote);
        self.log.commit_to(position.index);
        if self.role != Role::Follower && self.log.has_unapplied_conf_change() {
            // The votes so far were counted against an outdated configuration.
            self.become_follower(self.term, None);
            self.is_campaign_wanted = true;
        }
    }

    pub(super) fn handle_pre_vote_response(&mut self, from: NodeId, term: Term, granted: bool) {
        // A rejection carries the sender's term, which equals the local term here. A grant carries the next term.
        if self.role == Role::PreCandidate && (!granted || term == self.term.next()) {
            self.record_vote(from, granted);
        }
    }

    pub(super) fn handle_vote_response(&mut self, from: NodeId, granted: bool) {
        if self.role == Role::Candidate {
            self.record_vote(from, granted);
        }
    }

    fn become_leader(&mut self) {
        assert_eq!(self.role, Role::Candidate, "only a candidate can become leader");
        self.mark(Mark::BecameLeader);
        self.role = Role::Leader;
        self.leader = Some(self.config.id);
        self.votes.clear();
        self.election_elapsed = 0;
        self.heartbeat_elapsed = 0;
        self.is_heartbeat_due = false;
        self.reset_lags();
        let last = self.log.last().index;
        let (id, ticks) = (self.config.id, self.ticks);
        let others = self.configuration.members();
        // Assume that every follower has the whole log. Rejections then lower `next` (paper, section 5.3).
        self.progress = others
            .iter()
            .filter(|&m| m != id)
            .map(|m| Progress::new(m, last.next(), ticks))
            .collect();
        self.uncommitted_bytes = self.log.uncommitted_bytes();
        // An uncommitted entry may be a configuration change, so allow no new one until all are applied.
        self.pending_conf_index = last;
        // Entries of earlier terms can only be committed through an entry of this term.
        self.term_start = last.next();
        self.append_entry(EntryKind::Normal, Bytes::new());
    }

    /// Makes this member a follower. `leader` is the current leader, or `None` if it is unknown. If `term` is newer
    /// than the current term, the member also moves to that term.
    pub(super) fn become_follower(&mut self, term: Term, leader: Option<NodeId>) {
        if self.role == Role::Leader {
            self.mark(Mark::SteppedDown);
        }
        // Within the same term the vote must stay, or this member could vote twice.
        if term > self.term {
            self.set_term(term);
        }
        self.fail_pending_reads();
        self.role = Role::Follower;
        self.leader = leader;
        self.votes.clear();
        self.progress.clear();
        self.transfer = None;
        self.steps_down_after = None;
        self.restart_election_timer();
    }

    fn set_term(&mut self, term: Term) {
        assert!(term > self.term, "the term must increase: {term} after {}", self.term);
        self.term = term;
        self.vote = None;
        self.votes.clear();
        self.fail_pending_reads();
        // Only the committed part of the log is known to match the next leader's.
        self.matched = self.log.commit();
        self.acknowledged = self.matched;
        self.is_ack_due = false;
    }

    pub(super) fn restart_election_timer(&mut self) {
        self.election_elapsed = 0;
        self.election_timeout = random_timeout(&mut self.random, self.config.election_ticks);
    }

    /// CheckQuorum: a leader that has not heard from a quorum for an election timeout steps down, so that its clients
    /// try another member.
    pub(super) fn check_quorum(&mut self) {
        let id = self.config.id;
        let progress = &mut self.progress;
        let is_active = |member| {
            let found = progress.iter().find(|p| p.id == member);
            Some(member == id || found.is_some_and(|p| p.is_recently_active))
        };
        let result = quorum::joint_vote_result(self.configuration.halves(), is_active);
        // Each check needs new responses: one early response must not keep a partitioned leader in office.
        for progress in &mut self.progress {
            progress.is_recently_active = false;
        }
        if result != VoteResult::Won {
            self.mark(Mark::QuorumLost);
            self.become_follower(self.term, None);
        }
    }

    /// Counts the candidate's own vote, now that its vote in `term` is durable.
    pub(super) fn own_vote_persisted(&mut self, term: Term) {
        // The election may have ended, or a new one begun, while the write was in flight.
        if self.role == Role::Candidate && self.term == term {
            self.record_vote(self.config.id, true);
        }
    }

    pub(super) fn has_own_term_commit(&self) -> bool {
        self.role == Role::Leader && self.log.commit() >= self.term_start
    }
}
