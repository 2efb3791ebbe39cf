//! [`Ready`], the work that Raft hands to its caller, and the messages held back until a write is durable.
//!
//! Every [`Persist`] has a token. A message that promises durable state is held under the token of the `Persist` that
//! writes that state, and is released when the token is persisted. It is dropped instead if it is obsolete by then,
//! because the term changed or the candidacy ended. Append acknowledgements are not held: they are created when due,
//! from the index up to which the log is durable and matches the leader's (see `replication.rs`), so they are never
//! stale.

use std::collections::VecDeque;

use super::Raft;
use super::message::{Body, Message, SnapshotMeta};
use super::status::Mark;
use super::types::{Entry, HardState, LogIndex, Role, SoftState, Term, Token};
use crate::mutants::{self, Mutant};

/// The work that Raft asks its caller to do: data to persist, messages to send, entries to apply and reads to serve.
/// The [module documentation](super) describes how to process it.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Ready {
    pub persist: Option<Persist>,
    /// Messages to send immediately, without waiting for `persist`.
    pub messages: Vec<Message>,
    /// Committed entries to apply, in order. If they include a configuration change, it is the last of them.
    pub committed: Vec<Entry>,
    /// Reads that may be served once their index is applied.
    pub read_states: Vec<ReadState>,
    /// The IDs (`context` in `read_index`) of the reads that have failed. The caller may retry them with new IDs.
    pub lost_reads: Vec<u64>,
    /// The member's current role, term and leader, if any of them has changed since the last `Ready`.
    pub soft_state: Option<SoftState>,
}

/// One batch of Raft state that the caller must write to disk. The caller writes batches in the order of their `token`,
/// and the fields of a batch in their declared order.
///
/// A crash may keep any prefix of these writes. A commit index is therefore always written after the entries that it
/// covers. Otherwise a crash could leave it pointing at an old entry that the new entries were meant to replace.
#[derive(Debug, PartialEq, Eq)]
pub struct Persist {
    pub token: Token,
    /// A snapshot to install, which replaces the whole state machine. The log restarts after the snapshot's index, and
    /// the existing entries are discarded.
    pub snapshot: Option<SnapshotMeta>,
    /// The hard state, if it has changed.
    pub hard_state: Option<HardState>,
    /// Entries to append. If the first index is already in the log, that entry and all later ones are replaced.
    pub entries: Vec<Entry>,
    /// A second hard state, which the caller must write after `entries`. It is present if the new commit index points
    /// into `entries`, because a commit index must not reach the disk before the entry that it points to.
    pub hard_state_behind: Option<HardState>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadState {
    pub ctx: u64,
    /// The read may be served once this index is applied.
    pub index: LogIndex,
}

pub(super) enum Held {
    Send(Message),
    /// A candidate's vote for itself in the given term. The vote is counted only once it is durable.
    OwnVote(Term),
}

pub(super) struct Durability {
    /// The sequence number (`Token`) that the next disk write (`Persist`) will get.
    next: Token,
    /// The sequence number (`Token`) of the last disk write that the caller has reported as durable.
    persisted: Token,
    /// The sequence number (`Token`) of the last disk write that changed the term or the vote.
    hard_state_in: Token,
    /// The hard state last returned for persisting, or restored from disk.
    hard_state: HardState,
    /// Whether the caller has asked (with `save_commit`) for the commit index to be written to disk even if there is
    /// nothing else to write.
    is_commit_wanted: bool,
    /// The actions that must wait for a disk write: sending a vote message, or counting this member's vote for itself.
    /// Each action is paired with the sequence number (`Token`) of the write that it waits for, in ascending order.
    held: VecDeque<(Token, Held)>,
}

impl Durability {
    pub(super) fn new(hard_state: HardState) -> Durability {
        Durability {
            next: Token(1),
            persisted: Token(0),
            hard_state_in: Token(0),
            hard_state,
            is_commit_wanted: false,
            held: VecDeque::new(),
        }
    }

    pub(super) fn holds_own_vote(&self, term: Term) -> bool {
        self.held.iter().any(|(_, held)| matches!(held, Held::OwnVote(t) if *t == term))
    }
}

impl Raft {
    /// Returns the work that the caller must do now: data to persist, messages to send, entries to apply and reads to
    /// serve. Returns `None` if there is none.
    pub fn ready(&mut self) -> Option<Ready> {
        // Build the messages only now, so that one message covers everything since the last call.
        if self.role == Role::Leader {
            self.send_heartbeats();
            self.send_appends();
        } else {
            self.send_acknowledgement();
        }

        let persist = self.take_persist();
        let committed = self.take_committed();
        let soft_state = self.soft_state();
        let has_changed = soft_state != self.last_soft_state;
        self.last_soft_state = soft_state;

        let ready = Ready {
            persist,
            messages: std::mem::take(&mut self.messages),
            committed,
            read_states: std::mem::take(&mut self.reads.answered),
            lost_reads: std::mem::take(&mut self.reads.lost),
            soft_state: has_changed.then_some(soft_state),
        };
        (ready != Ready::default()).then_some(ready)
    }

    /// Tells Raft that the disk write (`Persist`) identified by `token`, and all earlier ones, are durable.
    pub fn persisted(&mut self, token: Token) {
        assert!(token < self.durability.next, "token {token} was never given out");
        if token <= self.durability.persisted {
            return;
        }
        self.durability.persisted = token;

        let was_start_persisted = self.log.is_start_persisted();
        self.log.persist(token);
        // The caller never calls `applied` for a snapshot: it counts as applied once it is durable.
        if !was_start_persisted && self.log.is_start_persisted() {
            self.log.snapshot_persisted();
        }
        while let Some((_, held)) = self.durability.held.pop_front_if(|(t, _)| *t <= token) {
            self.release_held(held);
        }
        if self.role == Role::Leader {
            // The leader's own write may be the one that completes a quorum.
            self.maybe_commit();
        }
        // A campaign may have been waiting for the snapshot to become durable.
        self.campaign_if_wanted();
    }

    fn release_held(&mut self, held: Held) {
        match held {
            Held::OwnVote(term) => self.own_vote_persisted(term),
            Held::Send(message) => {
                // The election may have moved on while the message waited for the disk.
                let is_wanted = match message.body {
                    Body::VoteRequest { .. } => self.role == Role::Candidate,
                    _ => self.vote == Some(message.to),
                };
                if message.term == self.term && is_wanted {
                    self.messages.push(message);
                } else {
                    self.mark(Mark::HeldMessageDropped);
                }
            }
        }
    }

    /// Postpones an election action until the current term and vote are durable. The action, `held`, is either sending
    /// a vote message or counting this member's vote for itself. If the term or vote has just changed, the disk write
    /// that saves them also saves all log entries so far.
    pub(super) fn hold(&mut self, held: Held) {
        // Wait for the write that carries the term and vote, not the newest one, so that later entries add no delay.
        let token = if self.is_hard_state_unhanded() {
            self.durability.next
        } else {
            self.durability.hard_state_in
        };
        let is_early = mutants::is_on(Mutant::VoteBeforeDurable);
        if token <= self.durability.persisted || is_early {
            self.release_held(held);
        } else {
            self.durability.held.push_back((token, held));
        }
    }

    fn is_hard_state_unhanded(&self) -> bool {
        let given = self.durability.hard_state;
        (given.term, given.vote) != (self.term, self.vote)
    }

    pub(super) fn is_term_persisted(&self) -> bool {
        !self.is_hard_state_unhanded() && self.durability.hard_state_in <= self.durability.persisted
    }

    /// Makes the next `ready` ask for a disk write of the commit index, if that index has advanced since the last
    /// write.
    pub fn save_commit(&mut self) {
        self.durability.is_commit_wanted = self.log.commit() > self.durability.hard_state.commit;
    }

    /// Builds the next disk write (`Persist`), or returns `None` if nothing must be written. A new commit index alone
    /// does not cause a write: it is saved with the next write, or when the caller asks with `save_commit`.
    fn take_persist(&mut self) -> Option<Persist> {
        let is_urgent = self.is_hard_state_unhanded();
        let is_commit_wanted = std::mem::take(&mut self.durability.is_commit_wanted);
        let has_updates = self.log.has_unhanded() || self.unhanded_snapshot.is_some();
        if !is_urgent && !has_updates && !is_commit_wanted {
            return None;
        }
        let token = self.durability.next;
        self.durability.next = Token(token.0 + 1);
        if is_urgent {
            self.durability.hard_state_in = token;
        }
        let entries = self.log.hand_out(token);
        let behind = HardState { term: self.term, vote: self.vote, commit: self.log.commit() };
        // The hard state is written before the entries, so its commit index must not cover them.
        let commit = match entries.first() {
            Some(first) => behind.commit.min(LogIndex(first.index.0 - 1)),
            None => behind.commit,
        };
        let given = std::mem::replace(&mut self.durability.hard_state, behind);
        assert!(commit >= given.commit, "a saved commit index never falls");
        let hard_state = HardState { commit, ..behind };
        Some(Persist {
            token,
            snapshot: self.unhanded_snapshot.take(),
            hard_state: (hard_state != given).then_some(hard_state),
            entries,
            // An acknowledgement of these entries also promises the commit index (rule 4 in `reconfigure.rs`).
            hard_state_behind: (behind != hard_state).then_some(behind),
        })
    }

    fn take_committed(&mut self) -> Vec<Entry> {
        use super::types::EntryKind::ConfChange;
        // Release nothing more until the caller has applied or skipped the configuration change.
        if self.open_conf_change.is_some() {
            return Vec::new();
        }
        let bytes_max = self.config.committed_bytes_max;
        let committed = self.log.release(self.config.apply_unpersisted, bytes_max);
        self.open_conf_change =
            committed.last().filter(|entry| entry.kind == ConfChange).map(|entry| entry.index);
        committed
    }

    pub(super) fn soft_state(&self) -> SoftState {
        SoftState { role: self.role, term: self.term, leader: self.leader }
    }
}
