//! Log replication (paper, section 5.3) and commit (section 5.4.2).
//!
//! Proposing sends nothing. `ready` builds the messages from each follower's progress, so entries proposed between two
//! calls are batched. The leader does not wait for its own disk: its durable index counts towards a commit like any
//! follower's, and a quorum without the leader is enough.
//!
//! A follower acknowledges the smaller of `matched` (how far its log matches the leader's) and its durable index. Both
//! describe the current log: `matched` is reset in each term, and `persisted` is cut back when the log is truncated.

use bytes::Bytes;

use super::Raft;
use super::error::{ProposeError, StepError};
use super::message::Body;
use super::progress::ProgressState;
use super::quorum;
use super::status::Mark;
use super::types::{Entry, EntryKind, LogIndex, LogPosition, NodeId, Role};

// Leader side.
impl Raft {
    pub(super) fn check_can_propose(&self, data_bytes: usize) -> Result<(), ProposeError> {
        if self.role != Role::Leader {
            return Err(match self.leader {
                Some(leader) => ProposeError::NotLeader { leader },
                None => ProposeError::NoLeader,
            });
        }
        if let Some(transfer) = &self.transfer {
            // New entries could keep the target from ever catching up (thesis, section 3.10).
            return Err(ProposeError::Transferring { to: transfer.to });
        }
        if self.steps_down_after.is_some() {
            return Err(ProposeError::SteppingDown);
        }
        let bytes = self.uncommitted_bytes;
        let more = data_bytes + Entry::OVERHEAD_BYTES;
        // With nothing uncommitted, any size is accepted, or an entry above the limit could never be proposed.
        if bytes > 0 && bytes + more > self.config.uncommitted_bytes_max {
            return Err(ProposeError::TooManyUncommitted { bytes });
        }
        Ok(())
    }

    pub(super) fn append_entry(&mut self, kind: EntryKind, data: Bytes) -> LogIndex {
        let index = self.log.last().index.next();
        let entry = Entry { term: self.term, index, kind, data };
        self.uncommitted_bytes += entry.size_bytes();
        self.log.push(entry);
        index
    }

    /// Sends heartbeats if the heartbeat interval has passed, or if new linearizable reads need the leadership
    /// confirmed. Called before appends are sent, so that entries never delay a heartbeat.
    pub(super) fn send_heartbeats(&mut self) {
        let opens_round = self.open_read_round();
        if !self.is_heartbeat_due && !opens_round {
            return;
        }
        let round = self.reads.round();
        for slot in 0..self.progress.len() {
            let progress = &mut self.progress[slot];
            let to = progress.id;
            progress.may_force_append |= self.is_heartbeat_due;
            // Rounds for reads skip learners, which do not count towards the quorum.
            if self.is_heartbeat_due || self.configuration.is_voter(to) {
                // The follower cannot check a heartbeat's commit index, so cap it at the matched part of its log.
                let commit = progress.matched.min(self.log.commit());
                self.send(to, Body::Heartbeat { commit, round });
            }
        }
        self.is_heartbeat_due = false;
    }

    pub(super) fn send_appends(&mut self) {
        for slot in 0..self.progress.len() {
            while self.send_append(slot) {}
        }
    }

    /// Sends one `Append` to the follower at `self.progress[slot]`, if it needs one. Returns true if the caller should
    /// call again, because there may be more to send.
    fn send_append(&mut self, slot: usize) -> bool {
        let last = self.log.last().index;
        let commit = self.log.commit();
        let progress = &self.progress[slot];
        let (count_max, bytes_max) =
            (self.config.inflight_appends_max, self.config.inflight_bytes_max);
        let (is_replicating, is_paused) = match progress.state {
            ProgressState::Snapshot { .. } => return false,
            ProgressState::Probe { sent } => (false, sent),
            ProgressState::Replicate => (true, progress.inflight.is_full(count_max, bytes_max)),
        };
        // Without new entries, an empty `Append` spares the follower the wait for a heartbeat to learn of a commit.
        let has_updates = !is_replicating || progress.next <= last || progress.sent_commit < commit;
        if (is_paused || !has_updates) && !progress.needs_append {
            return false;
        }
        let index = progress.next.prev();
        // The response to an empty `Append` shows whether the earlier ones were lost. More entries would clog a slow link.
        if is_paused
            && let Some(term) = self.log.term_in_past(index)
            && index >= self.oldest_index()
        {
            if is_replicating {
                self.mark(Mark::FullWindowOpened);
            }
            self.send_page(slot, LogPosition { index, term }, Vec::new());
            return false;
        }
        let Some(term) = self.log.term(index) else {
            // The entries are compacted. Send a snapshot, unless the caller can read them back (`read_back.rs`).
            if !self.is_read_back(index) {
                self.send_snapshot(slot);
            }
            return false;
        };

        let prev = LogPosition { index, term };
        let entries = self.log.page(progress.next, last, self.config.append_bytes_max);
        self.send_page(slot, prev, entries);
        is_replicating
    }

    /// Sends `entries` in one `Append` to the follower at `self.progress[slot]`, and records them as sent. The caller
    /// must have checked that the follower's limit on unacknowledged appends allows this.
    pub(super) fn send_page(&mut self, slot: usize, prev: LogPosition, entries: Vec<Entry>) {
        let commit = self.log.commit();
        let progress = &mut self.progress[slot];
        progress.sent_commit = commit;
        progress.needs_append = false;
        if progress.state != ProgressState::Replicate {
            // A probe may be rejected, so it does not advance `next`.
            progress.state = ProgressState::Probe { sent: true };
        } else if let Some(end) = entries.last() {
            // Advance without waiting for the acknowledgement, so that appends are pipelined. An
            // empty one takes no slot.
            progress.next = end.index.next();
            progress.inflight.add(end.index, entries.iter().map(Entry::size_bytes).sum());
        }
        let to = progress.id;
        self.send(to, Body::Append { prev, commit, entries });
    }

    pub(super) fn handle_accepted(
        &mut self,
        from: NodeId,
        matched: LogIndex,
    ) -> Result<(), StepError> {
        // Only a leader tracks progress. Check that first, because a former leader's log may be shorter by now.
        let Some(slot) = self.progress.iter().position(|p| p.id == from) else { return Ok(()) };
        if matched > self.log.last().index {
            return Err(StepError::Malformed { from, what: "it acknowledges what was never sent" });
        }
        let progress = &mut self.progress[slot];
        progress.heard(self.ticks);
        let has_changed = progress.accept(matched);
        let matched = progress.matched;
        let resumes = match progress.state {
            ProgressState::Replicate => false,
            // An acknowledgement shows where the logs match, which is what probing was for.
            ProgressState::Probe { .. } => true,
            // Resume if the log can continue from the follower's position, whichever snapshot got it there.
            ProgressState::Snapshot { .. } => {
                self.log.term(matched).is_some() || self.is_read_back(matched)
            }
        };
        if resumes {
            self.progress[slot].become_replicate();
        }
        if has_changed {
            self.maybe_commit();
            self.maybe_finish_transfer(from);
        }
        Ok(())
    }

    pub(super) fn handle_rejected(&mut self, from: NodeId, prev: LogIndex, hint: LogPosition) {
        let (log, ticks) = (&self.log, self.ticks);
        let Some(progress) = self.progress.iter_mut().find(|p| p.id == from) else { return };
        progress.heard(ticks);
        // The follower has skipped its entries with too high a term. Doing the same here saves further probes.
        let has_changed = progress.reject(prev, log.last_possible_match(hint).index);
        self.mark(if has_changed { Mark::AppendRejected } else { Mark::OldRejection });
    }

    pub(super) fn handle_heartbeat_response(&mut self, from: NodeId, round: u64) {
        let (last, ticks) = (self.log.last().index, self.ticks);
        let Some(progress) = self.progress_of(from) else { return };
        progress.heard(ticks);
        progress.confirmed_round = progress.confirmed_round.max(round);
        let may_have_lost = match progress.state {
            ProgressState::Probe { .. } => true,
            ProgressState::Replicate => progress.matched < last,
            ProgressState::Snapshot { .. } => false,
        };
        // The follower is reachable, and an `Append` or its response may have been lost, so send another. Heartbeats for reads
        // are too frequent for that.
        if may_have_lost && progress.may_force_append {
            (progress.may_force_append, progress.needs_append) = (false, true);
        }
        self.respond_to_confirmed_reads();
    }

    /// Reports that member `id` is unreachable, so messages to it may have been lost. The leader stops pipelining, and
    /// sends it one `Append` at a time until one is acknowledged.
    pub fn unreachable(&mut self, id: NodeId) {
        if let Some(progress) = self.progress_of(id)
            && progress.state == ProgressState::Replicate
        {
            progress.become_probe();
        }
    }

    /// Advances the commit index to the highest entry that is durable on a quorum, if that entry is from the current
    /// term. An entry of an earlier term may still be replaced (figure 8 in the paper), so it is only committed through
    /// a later entry.
    pub(super) fn maybe_commit(&mut self) {
        let (id, persisted) = (self.config.id, self.log.persisted());
        let progress = &self.progress;
        let durable_at = |member| match progress.iter().find(|p| p.id == member) {
            Some(progress) => progress.matched.0,
            // The leader's own entries count only once they are durable, like a follower's.
            None if member == id => persisted.0,
            None => 0,
        };
        let index = LogIndex(quorum::joint_reached(self.configuration.halves(), durable_at));
        if index <= self.log.commit() || self.log.term(index) != Some(self.term) {
            return;
        }
        let had_own_term_commit = self.has_own_term_commit();
        self.uncommitted_bytes -= self.log.commit_to(index);
        if !had_own_term_commit {
            self.open_deferred_reads();
        }
        // Last, because stepping down clears the leader's state.
        self.maybe_step_down();
    }
}

// Follower side.
impl Raft {
    /// Makes this follower acknowledge the next `Append`, even if that message carries only a new commit index and no
    /// entries. A ringd leader needs no acknowledgement for such a message, but an etcd leader expects one.
    pub fn answer_next_append(&mut self) {
        self.responds_to_next_append = true;
    }

    /// Returns the uncommitted entries that the last message has replaced, with entries or with a snapshot.
    pub(crate) fn take_dropped(&mut self) -> Vec<Entry> {
        std::mem::take(&mut self.log.dropped)
    }

    pub(super) fn handle_append(
        &mut self,
        from: NodeId,
        prev: LogPosition,
        commit: LogIndex,
        mut entries: Vec<Entry>,
    ) -> Result<(), StepError> {
        // Skip entries that are already committed here: they match every later leader's, and may be compacted.
        let own_commit = self.log.commit();
        let mut prev = prev;
        if prev.index < own_commit {
            if let Some(index) = self.contradicted_commit(prev, &entries) {
                return Err(StepError::Diverged { leader: from, index, commit: own_commit });
            }
            entries.retain(|entry| entry.index > own_commit);
            if entries.is_empty() {
                // Still acknowledge, so that the leader continues after the commit index instead of probing below it.
                self.matched = self.matched.max(own_commit);
                self.is_ack_due = true;
                return Ok(());
            }
            let term = self.log.term(own_commit);
            prev = LogPosition { index: own_commit, term: term.expect("the start is committed") };
            // `validate` has compared the entry with the sender's previous one, which may differ from the local one.
            if entries[0].term < prev.term {
                let (index, commit) = (own_commit, own_commit);
                return Err(StepError::Diverged { leader: from, index, commit });
            }
        }
        if !self.log.holds(prev) {
            // Every leader has all committed entries (Leader Completeness), so retrying further back cannot help.
            if prev.index == own_commit {
                let (index, commit) = (prev.index, own_commit);
                return Err(StepError::Diverged { leader: from, index, commit });
            }
            let hint = self.log.last_possible_match(prev);
            self.send(from, Body::AppendRejected { prev: prev.index, hint });
            return Ok(());
        }

        let end = entries.last().map_or(prev.index, |entry| entry.index);
        // Keep entries that already match, so that a delayed `Append` cannot truncate newer ones.
        let known = entries.iter().take_while(|entry| self.log.holds(entry.position())).count();
        if known < entries.len() {
            let keep = LogIndex(prev.index.0 + known as u64);
            if keep < self.log.last().index {
                self.mark(Mark::LogTruncated);
                self.log.truncate(keep);
            }
            for entry in entries.drain(known..) {
                self.log.push(entry);
            }
        }
        self.matched = self.matched.max(end);
        // Entries after `end` are not known to match the leader's, so they must not be committed (paper, figure 2).
        self.log.commit_to(commit.min(end));
        // An `Append` that only advances the commit index needs no acknowledgement. If the last acknowledgement was
        // lost, the leader sends another empty `Append` with no new commit index, which does get one.
        let is_only_commit = prev.index == end && self.log.commit() > own_commit;
        let is_response_wanted = std::mem::take(&mut self.responds_to_next_append);
        self.is_ack_due |=
            !is_only_commit || is_response_wanted || self.acknowledged < self.matched;
        Ok(())
    }

    /// The first index at which `prev` or `entries` differ from the committed entries. No current leader sends those.
    pub(crate) fn contradicted_commit(
        &self,
        prev: LogPosition,
        entries: &[Entry],
    ) -> Option<LogIndex> {
        let commit = self.log.commit();
        let last_term = self.log.term(commit)?;
        let differs = |at: &LogPosition| match self.log.term_in_past(at.index) {
            Some(own) => at.term != own,
            None => at.term > last_term,
        };
        let positions = std::iter::once(prev).chain(entries.iter().map(Entry::position));
        positions.take_while(|at| at.index <= commit).find(differs).map(|at| at.index)
    }

    /// Handles a heartbeat from the leader. The leader never sends a `commit` above the index that this member has
    /// acknowledged. So if the local log ends before `commit`, this member has lost data, and an error is returned.
    pub(super) fn handle_heartbeat(
        &mut self,
        from: NodeId,
        commit: LogIndex,
        round: u64,
    ) -> Result<(), StepError> {
        let last = self.log.last().index;
        if commit > last {
            return Err(StepError::DataLost { leader: from, commit, last });
        }
        self.log.commit_to(commit);
        self.send(from, Body::HeartbeatResponse { round });
        Ok(())
    }

    pub(super) fn send_acknowledgement(&mut self) {
        let Some(leader) = self.leader else { return };
        // With an older term on disk, this member could restart and let a former leader replace the entries.
        if self.role != Role::Follower || !self.is_term_persisted() {
            return;
        }
        let matched = self.matched.min(self.log.persisted());
        // Report progress at once. Repeat an index only if a response is due and no write is about to raise it.
        if matched > self.acknowledged || (self.is_ack_due && matched == self.matched) {
            self.acknowledged = matched;
            self.is_ack_due = matched < self.matched;
            self.send(leader, Body::AppendAccepted { matched });
        }
    }
}
