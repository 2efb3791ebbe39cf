//! Configuration changes (thesis, chapter 4; joint consensus: paper, section 6).
//!
//! A change takes effect on a member when it is applied, not when it is appended. The applied state is then the only
//! source of truth, and nothing has to be rolled back when an entry is replaced. Four rules together make this safe:
//!
//! 1. A leader appends a change only after it has applied all earlier changes, including those it inherited in its log.
//! 2. It does so only after an entry of its own term is committed (Ongaro, raft-dev 2015). If changes took effect when
//!    appended, only this rule would stop two leaders from committing with two configurations that are each one step
//!    from a third and share no quorum. Here rule 1 almost implies it, and it costs nothing.
//! 3. A member does not campaign while it has a committed but unapplied change.
//! 4. A member acknowledges an entry only once the commit index that arrived with or before it is durable too. So a
//!    member that has acknowledged the second of two changes knows, even after a crash, that the first is committed,
//!    and by rule 3 applies it before counting votes. Suppose a member has the second change but crashed before
//!    acknowledging it. If that change is in effect, it needs the vote of a member that did acknowledge it, and learns
//!    the commit index from the response (`learn_commit`). A member with neither change cannot win, because a quorum of
//!    its configuration has the first.
//!
//! So any two members that can win an election or commit at the same time have configurations at most one step apart,
//! and their quorums intersect.

use bytes::Bytes;

use super::Raft;
use super::configuration::{ConfChange, Configuration};
use super::error::{ConfChangeError, ProposeConfChangeError};
use super::message::Body;
use super::progress::Progress;
use super::status::Mark;
use super::types::{EntryKind, LogIndex, Role, Term};

/// The number of terms in an epoch. One election per second would need 30 years for them.
const EPOCH_TERMS: u64 = 1_000_000_000;
/// A forced start chooses among this many epochs. Millions of forced starts still keep the term below its limit.
const EPOCH_CHOICES: u64 = 1_000;

impl Raft {
    /// Appends a configuration change on the leader.
    pub fn propose_conf_change(
        &mut self,
        change: &ConfChange,
    ) -> Result<LogIndex, ProposeConfChangeError> {
        self.check_can_propose(change.context.len())?;
        // These two checks are rules 2 and 1 of the module documentation.
        if !self.has_own_term_commit() {
            self.mark(Mark::EarlyConfChangeRefused);
            return Err(ProposeConfChangeError::NoOwnTermCommit { term: self.term });
        }
        if self.pending_conf_index > self.log.applied() {
            return Err(ProposeConfChangeError::Pending { index: self.pending_conf_index });
        }
        // A dry run, to keep invalid changes out of the log. No other change can take effect before this one.
        self.configuration.changed(change)?;
        Ok(self.append_conf_change(change))
    }

    fn append_conf_change(&mut self, change: &ConfChange) -> LogIndex {
        self.pending_conf_index = self.append_entry(EntryKind::ConfChange, change.encode());
        self.pending_conf_index
    }

    /// Discards the uncommitted entries, for recovery after the other members are permanently lost. Returns their
    /// number.
    pub fn discard_uncommitted(&mut self) -> u64 {
        assert_eq!(self.role, Role::Follower, "only valid right after startup");
        let (last, commit) = (self.log.last().index, self.log.commit());
        if last > commit {
            self.log.truncate(commit);
        }
        last.0 - commit.0
    }

    /// Marks the whole log as committed, without asking any other member. This is safe only if this member was the sole
    /// voter when each of the uncommitted entries was appended.
    pub fn commit_all(&mut self) {
        assert_eq!(self.role, Role::Follower, "only valid right after startup");
        self.log.commit_to(self.log.last().index);
    }

    /// Appends a configuration change and marks it committed without a quorum. This voids Raft's safety guarantees
    /// unless the other members never return.
    pub fn force_conf_change(&mut self, change: &ConfChange) -> LogIndex {
        assert_eq!(self.role, Role::Follower, "only valid right after startup");
        assert_eq!(self.log.last().index, self.log.commit(), "nothing is uncommitted");
        let index = self.append_entry(EntryKind::ConfChange, change.encode());
        // `append_entry` counted the entry, and only a leader's commit would subtract it again.
        self.uncommitted_bytes = 0;
        self.log.commit_to(index);
        index
    }

    /// Moves this member to the next term, in preparation for committing entries without a quorum during disaster
    /// recovery. The lost leader may have written entries that this member never received. With a new term, the
    /// recovery entries cannot share an index and term with those, provided that this member has seen that leader's
    /// term.
    pub fn enter_next_term(&mut self) {
        let term = self.term.next();
        self.become_follower(term, None);
    }

    /// Like [`Self::enter_next_term`], but moves to a term that the lost members cannot reach by elections. Their leaders
    /// are then stale for this member and for all that join it. `random` keeps two forced starts on copies apart.
    pub(crate) fn enter_new_epoch(&mut self, random: u64) {
        let epoch = self.term.0 / EPOCH_TERMS + 1 + random % EPOCH_CHOICES;
        self.become_follower(Term(epoch * EPOCH_TERMS), None);
    }

    /// Whether an [`Self::enter_new_epoch`] lies between `term` and this member's term.
    pub(crate) fn is_of_other_epoch(&self, term: Term) -> bool {
        term.0 / EPOCH_TERMS != self.term.0 / EPOCH_TERMS
    }

    /// Applies the configuration change at `index`, which must be the last entry that `ready` returned. This also marks
    /// all entries up to `index` as applied. If the change is invalid, every member gets the same error and keeps its
    /// configuration; the entry still counts as applied.
    pub fn apply_conf_change(
        &mut self,
        index: LogIndex,
        change: &ConfChange,
    ) -> Result<&Configuration, ConfChangeError> {
        self.close_conf_change(index);
        let result = self.configuration.changed(change).map(|after| self.set_configuration(after));
        self.after_applying();
        result.map(|()| &self.configuration)
    }

    /// Marks the configuration change at `index` as applied without changing the configuration, because the application
    /// rejects the change. Every member must make the same decision for this entry.
    pub fn skip_conf_change(&mut self, index: LogIndex) {
        self.close_conf_change(index);
        self.after_applying();
    }

    fn close_conf_change(&mut self, index: LogIndex) {
        assert_eq!(
            self.open_conf_change,
            Some(index),
            "no configuration change to apply at {index}"
        );
        self.open_conf_change = None;
        self.log.apply_to(index);
    }

    fn set_configuration(&mut self, configuration: Configuration) {
        self.configuration = configuration;
        if self.role != Role::Leader {
            return;
        }
        let id = self.config.id;
        let configuration = &self.configuration;
        self.progress.retain(|progress| configuration.contains(progress.id));
        let next = self.log.last().index.next();
        for member in configuration.members().iter().filter(|&member| member != id) {
            if !self.progress.iter().any(|progress| progress.id == member) {
                let mut progress = Progress::new(member, next, self.ticks);
                // Count a new member as active, so that the next CheckQuorum does not fail because of it.
                progress.is_recently_active = true;
                self.progress.push(progress);
            }
        }
        // Only a voter can be elected, and a transfer blocks proposals until it times out.
        if self.transfer.as_ref().is_some_and(|transfer| !configuration.is_voter(transfer.to)) {
            self.transfer = None;
        }
        if !configuration.is_voter(id) {
            self.mark(Mark::LeaderRemoved);
            // Committing one more entry tells the remaining voters that the removal is committed;
            // see `maybe_step_down`.
            self.steps_down_after = Some(self.append_entry(EntryKind::Normal, Bytes::new()));
        }
        // If the quorum shrank, pending entries and reads may already have enough acknowledgements.
        self.maybe_commit();
        self.respond_to_confirmed_reads();
    }

    /// Makes a leader that was removed or demoted step down, once that is safe. After applying its own removal or
    /// demotion, the leader appends one more entry, and it steps down when that entry is committed.
    ///
    /// Every member that has stored the extra entry also knows durably that the configuration change is committed. So
    /// the remaining voters can elect a leader without this member. (In section 4.2.2 of the Raft thesis the leader
    /// steps down immediately, but there a change takes effect when it is appended, not when it is applied.)
    pub(super) fn maybe_step_down(&mut self) {
        if self.steps_down_after.is_none_or(|index| index > self.log.commit()) {
            return;
        }
        // Send the final commit index, and tell the most up-to-date voter to campaign immediately.
        self.send_appends();
        let configuration = &self.configuration;
        let voters = self.progress.iter().filter(|p| configuration.is_voter(p.id));
        if let Some(successor) = voters.max_by_key(|p| p.matched).map(|p| p.id) {
            self.send(successor, Body::TimeoutNow);
        }
        self.become_follower(self.term, None);
    }

    /// On the leader: appends the change that ends a joint configuration, if that configuration has `auto_leave` set.
    /// It does so even if an earlier leader began the joint configuration.
    pub(super) fn maybe_leave_joint(&mut self) {
        if self.role == Role::Leader
            && self.configuration.auto_leave
            // A transfer waits for its target to reach the end of the log, so nothing is appended meanwhile.
            && self.transfer.is_none()
            && self.pending_conf_index <= self.log.applied()
            && self.has_own_term_commit()
        {
            self.mark(Mark::JointLeft);
            self.append_conf_change(&ConfChange::leave());
        }
    }
}
