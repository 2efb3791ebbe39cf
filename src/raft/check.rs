//! Expensive invariant checks for one member. Tests and the simulator run them after every step.

use super::Raft;
use super::types::{LogIndex, Role};

impl Raft {
    /// Describes the first broken internal invariant, if any.
    pub fn complaint(&self) -> Option<&'static str> {
        let last = self.log.last().index;
        if let Some(complaint) = self.log.complaint() {
            return Some(complaint);
        }
        if let Some(complaint) = self.configuration.complaint() {
            return Some(complaint);
        }
        if self.log.last().term > self.term {
            return Some("the log is ahead of the term");
        }
        if self.matched > last || self.acknowledged > self.matched {
            return Some("not acknowledged <= matched <= last");
        }
        if self.role == Role::Leader {
            self.broken_leader_invariant(last)
        } else if !self.progress.is_empty()
            || self.transfer.is_some()
            || self.steps_down_after.is_some()
        {
            Some("leader state remains on a non-leader")
        } else {
            None
        }
    }

    fn broken_leader_invariant(&self, last: LogIndex) -> Option<&'static str> {
        let members = self.configuration.members();
        if self.leader != Some(self.config.id) || self.vote != Some(self.config.id) {
            Some("a leader that did not vote for itself")
        } else if self.progress.iter().any(|p| p.matched >= p.next || p.next > last.next()) {
            Some("not matched < next <= last + 1")
        } else if members
            .iter()
            .any(|m| m != self.config.id && !self.progress.iter().any(|p| p.id == m))
            || self.progress.iter().any(|p| !members.contains(p.id) || p.id == self.config.id)
        {
            Some("the leader does not track exactly the other members")
        } else if self.configuration.is_voter(self.config.id) == self.steps_down_after.is_some() {
            Some("a leader without a vote that does not step down, or the other way round")
        } else if self.uncommitted_bytes != self.log.uncommitted_bytes() {
            Some("the uncommitted bytes are miscounted")
        } else {
            None
        }
    }
}
