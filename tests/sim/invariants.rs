//! Raft invariants, checked after every step of every member: the properties in figure 3 of the Raft paper, and that no
//! vote or acknowledgement is sent before it is durable.

use ringd::node::PeerMessage;
use ringd::raft::{Body, LogIndex, Message, Raft, Term};
use rustc_hash::FxHashMap;

use crate::committed::{Check, CommittedHistory};
use crate::shadow::Shadow;

#[derive(Default)]
pub struct RaftInvariants {
    /// Maps each term to the ID of its leader, to check Raft's Election Safety property.
    leaders: FxHashMap<u64, u64>,
    votes: FxHashMap<(u64, u64), u64>,
    /// Maps each leader's ID to (its term, index of its last entry, term of its last entry), as of the previous check.
    /// Used to check Raft's Leader Append-Only property.
    leader_ends: FxHashMap<u64, (u64, u64, u64)>,
    /// Each running member's commit index at the previous check.
    commits: FxHashMap<u64, u64>,
    /// Maps each committed log index to the term of the leader that committed it. That term is taken from the first
    /// member that reports the commit, which is always the committing leader.
    committed_in: FxHashMap<u64, u64>,
    pub elections: u64,
}

impl RaftInvariants {
    pub fn stopped(&mut self, member: u64) {
        self.leader_ends.remove(&member);
        self.commits.remove(&member);
    }

    /// The highest term that had a leader, and that leader's ID.
    pub fn last_leader(&self) -> Option<(u64, u64)> {
        self.leaders.iter().max().map(|(term, leader)| (*term, *leader))
    }

    /// Checks Raft's safety properties after `member` has processed an input, such as a message or a completed log
    /// write.
    pub fn after_step(
        &mut self,
        member: u64,
        raft: &Raft,
        committed_history: &mut CommittedHistory,
    ) -> Check {
        if let Some(complaint) = raft.complaint() {
            return Err(format!("member {member}: {complaint}: {:?}", raft.status()));
        }
        let commit = raft.commit_index().0;
        let seen = *self.commits.entry(member).or_insert_with(|| {
            // Commits that the member reported before it stopped are already recorded.
            raft.start_index().0
        });
        if commit < seen && seen > raft.start_index().0 {
            return Err(format!("member {member}: the commit index fell from {seen} to {commit}"));
        }
        for index in seen + 1..=commit {
            self.committed_in.entry(index).or_insert(raft.term().0);
            let term = raft.term_at(LogIndex(index)).map(|Term(term)| term);
            // The entry is compacted or covered by a snapshot. Other members report its commit.
            let Some(term) = term else { continue };
            committed_history
                .commit(index, term)
                .map_err(|error| format!("member {member}: {error}"))?;
        }
        self.commits.insert(member, commit.max(seen));
        if raft.is_leader() {
            self.leads(member, raft, committed_history)
        } else {
            self.leader_ends.remove(&member);
            let term = raft.term().0;
            match raft.leader() {
                Some(leader) if self.leaders.get(&term) != Some(&leader.0) => Err(format!(
                    "member {member} follows {leader}, whom its history has not elected in term {term}"
                )),
                _ => Ok(()),
            }
        }
    }

    fn leads(&mut self, member: u64, raft: &Raft, committed_history: &CommittedHistory) -> Check {
        let term = raft.term().0;
        let first = *self.leaders.entry(term).or_insert_with(|| {
            self.elections += 1;
            member
        });
        if first != member {
            return Err(format!("Election Safety: {first} and {member} both lead in term {term}"));
        }
        let last = raft.last_index();
        let last_term = raft.term_at(last).map_or(0, |term| term.0);
        match self.leader_ends.insert(member, (term, last.0, last_term)) {
            Some((before, index, index_term)) if before == term => {
                let still = raft.term_at(LogIndex(index)).map(|term| term.0);
                let is_compacted = index < raft.start_index().0;
                if last.0 < index || !(is_compacted || still == Some(index_term)) {
                    return Err(format!(
                        "Leader Append-Only: {member} had {index} of term {index_term}, and has {still:?}"
                    ));
                }
                Ok(())
            }
            _ => {
                // A new leader must have every entry that was committed in an earlier term. It may lack an old entry
                // that was committed in a later term, because its votes may predate that commit.
                for index in raft.start_index().0.max(1)..=committed_history.committed() {
                    let Some(committed) = committed_history.term_of(index) else { continue };
                    if *self.committed_in.get(&index).unwrap_or(&committed) >= term {
                        continue;
                    }
                    let found = raft.term_at(LogIndex(index)).map(|term| term.0);
                    if found != Some(committed) {
                        return Err(format!(
                            "Leader Completeness: {member}, leader of term {term}, has {found:?} at {index}, where \
                             {committed} was committed in term {:?}",
                            self.committed_in.get(&index)
                        ));
                    }
                }
                Ok(())
            }
        }
    }

    /// Checks a Raft message that a member is about to send. A vote, or an acknowledgement of entries, may be sent only
    /// after the vote or the entries are durable in `log`, the sender's log.
    pub fn sent(&mut self, message: &PeerMessage, log: &Shadow, raft: &Raft) -> Check {
        let PeerMessage::Raft(message) = message else { return Ok(()) };
        let Message { from, to, term, body } = message;
        let durable = &log.durable;
        let voted_for = match body {
            Body::VoteRequest { last, .. } => {
                if !log.holds(last.index.0, last.term.0) {
                    return Err(format!(
                        "a vote request names an entry that is not durable: {message:?}"
                    ));
                }
                from.0
            }
            Body::VoteResponse { granted: true, .. } => to.0,
            Body::AppendAccepted { matched } => {
                let held = raft.term_at(*matched).is_none_or(|term| log.holds(matched.0, term.0));
                if durable.hard_state.0 < term.0 || !held {
                    return Err(format!("acknowledged and not durable: {message:?}"));
                }
                return Ok(());
            }
            _ => return Ok(()),
        };
        if durable.hard_state != (term.0, voted_for) {
            return Err(format!(
                "a vote is out before it is durable: {message:?}, on disk {:?}",
                durable.hard_state
            ));
        }
        let first = *self.votes.entry((term.0, from.0)).or_insert(voted_for);
        if first != voted_for {
            return Err(format!(
                "member {from} votes in term {term} for {first} and for {voted_for}"
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shadow::Record;
    use ringd::raft::{Config, Configuration, HardState, LogPosition, NodeId};

    fn message(body: Body) -> PeerMessage {
        PeerMessage::Raft(Message { from: NodeId(1), to: NodeId(2), term: Term(5), body })
    }

    fn position(index: u64, term: u64) -> LogPosition {
        LogPosition { index: LogIndex(index), term: Term(term) }
    }

    fn raft(id: u64, voters: &[u64]) -> Raft {
        let configuration = Configuration::of_voters(voters.iter().copied().map(NodeId));
        let start = (LogIndex(1), Term(1));
        let config = Config::new(NodeId(id));
        Raft::new(config, HardState::default(), configuration, start, Vec::new(), LogIndex(1))
            .unwrap()
    }

    fn shadow(vote: (u64, u64)) -> Shadow {
        let mut shadow = Shadow::default();
        let state = Record::HardState { term: vote.0, vote: vote.1 };
        shadow.restart(&[state], (1, 1));
        shadow
    }

    #[test]
    fn checker_accepts_votes_and_acks_sent_after_sync() {
        let (mut invariants, raft) = (RaftInvariants::default(), raft(1, &[1, 2]));
        let committed = position(1, 1);
        let request = Body::VoteRequest { last: position(1, 1), committed, transfer: false };
        invariants.sent(&message(request), &shadow((5, 1)), &raft).unwrap();
        let accepted = Body::AppendAccepted { matched: LogIndex(1) };
        invariants.sent(&message(accepted), &shadow((5, 0)), &raft).unwrap();
    }

    #[test]
    fn checker_detects_votes_and_acks_sent_before_sync() {
        let (mut invariants, raft) = (RaftInvariants::default(), raft(1, &[1, 2]));
        let committed = position(1, 1);
        let granted = Body::VoteResponse { granted: true, committed };
        assert!(invariants.sent(&message(granted.clone()), &shadow((4, 2)), &raft).is_err());
        assert!(invariants.sent(&message(granted), &shadow((5, 3)), &raft).is_err());
        let request = Body::VoteRequest { last: position(2, 1), committed, transfer: false };
        assert!(invariants.sent(&message(request), &shadow((5, 1)), &raft).is_err());
        let accepted = Body::AppendAccepted { matched: LogIndex(1) };
        assert!(invariants.sent(&message(accepted), &shadow((4, 0)), &raft).is_err());
    }

    #[test]
    fn checker_detects_two_votes_in_one_term() {
        let (mut invariants, raft) = (RaftInvariants::default(), raft(1, &[1, 2, 3]));
        let committed = position(1, 1);
        let granted = Body::VoteResponse { granted: true, committed };
        invariants.sent(&message(granted), &shadow((5, 2)), &raft).unwrap();
        let request = Body::VoteRequest { last: position(1, 1), committed, transfer: false };
        assert!(invariants.sent(&message(request), &shadow((5, 1)), &raft).is_err());
    }

    /// Returns the leader of a single-member cluster.
    fn leader(id: u64) -> Raft {
        let mut raft = raft(id, &[id]);
        raft.campaign();
        while let Some(ready) = raft.ready() {
            if let Some(persist) = ready.persist {
                raft.persisted(persist.token);
            }
        }
        assert!(raft.is_leader());
        raft
    }

    #[test]
    fn checker_detects_two_leaders_in_one_term() {
        let (mut invariants, mut committed_history) =
            (RaftInvariants::default(), CommittedHistory::new(1, 2));
        invariants.after_step(1, &leader(1), &mut committed_history).unwrap();
        let second = invariants.after_step(2, &leader(2), &mut committed_history);
        assert!(second.unwrap_err().contains("Election Safety"));
    }

    #[test]
    fn checker_detects_a_leader_missing_a_committed_entry() {
        let (mut invariants, mut committed_history) =
            (RaftInvariants::default(), CommittedHistory::new(1, 2));
        let logged = crate::committed::tests::normal(Default::default(), 1);
        committed_history.logged(2, 1, logged).unwrap();
        committed_history.commit(2, 1).unwrap();
        let incomplete = invariants.after_step(1, &leader(1), &mut committed_history);
        assert!(incomplete.is_err(), "its log has another entry at 2");
        // This leader won its votes before the old entry was committed in a later term.
        let late = leader(1);
        let mut invariants = RaftInvariants::default();
        invariants.committed_in.insert(2, late.term().0);
        invariants.leads(1, &late, &committed_history).unwrap();
        let mut invariants = RaftInvariants::default();
        invariants.committed_in.insert(2, late.term().0 - 1);
        assert!(invariants.leads(1, &late, &committed_history).is_err());
    }

    #[test]
    fn checker_detects_a_leader_that_truncates_its_log() {
        let (mut invariants, mut committed_history) =
            (RaftInvariants::default(), CommittedHistory::new(1, 2));
        invariants.leader_ends.insert(1, (2, 9, 2));
        let shorter = invariants.after_step(1, &leader(1), &mut committed_history);
        assert!(shorter.unwrap_err().contains("Append-Only"));
    }
}
