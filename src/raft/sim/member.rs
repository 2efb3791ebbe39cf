//! One simulated member: Raft, a disk that completes writes on command, and a state machine that hashes all applied
//! entries.

use std::collections::VecDeque;

use crate::raft::{
    ConfChange, Config, Configuration, Entry, EntryKind, HardState, LogIndex, LogPosition, Message,
    NodeId, Persist, Raft, ReadState, Ready, Term,
};

use super::checks::{Checks, digest};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct State {
    pub(super) position: LogPosition,
    pub(super) configuration: Configuration,
    pub(super) digest: u64,
}

/// A simulated disk: the durable state and the pending writes.
pub(super) struct Disk {
    pub(super) hard_state: HardState,
    pub(super) start: LogPosition,
    pub(super) entries: Vec<Entry>,
    pub(super) state: State,
    pub(super) pending: VecDeque<Persist>,
    /// Entries that Raft has dropped from memory but that can still be read from this simulated disk, oldest first.
    /// They directly precede `entries`.
    past: VecDeque<Entry>,
}

impl Disk {
    pub(super) fn last(&self) -> LogPosition {
        self.entries.last().map_or(self.start, Entry::position)
    }

    pub(super) fn holds(&self, position: LogPosition) -> bool {
        if position.index <= self.start.index {
            return true;
        }
        let place = (position.index.0 - self.start.index.0 - 1) as usize;
        self.entries.get(place).is_some_and(|entry| entry.term == position.term)
    }

    /// Completes the oldest pending write, if any.
    fn complete_one(&mut self, checks: &Checks) -> Option<Persist> {
        let persist = self.pending.pop_front()?;
        if let Some(snapshot) = &persist.snapshot {
            self.start = snapshot.position;
            self.entries.clear();
            self.past.clear();
            self.state = State {
                position: snapshot.position,
                configuration: snapshot.configuration.clone(),
                digest: checks.digest_at(snapshot.position.index),
            };
        }
        if let Some(hard_state) = persist.hard_state {
            self.hard_state = hard_state;
        }
        if let Some(first) = persist.entries.first() {
            assert!(first.index > self.start.index && first.index <= self.last().index.next());
            self.entries.truncate((first.index.0 - self.start.index.0 - 1) as usize);
            self.entries.extend(persist.entries.iter().cloned());
        }
        if let Some(hard_state) = persist.hard_state_behind {
            self.hard_state = hard_state;
        }
        assert!(self.hard_state.term >= self.last().term, "an entry is durable before its term");
        Some(persist)
    }

    /// Simulates a torn write: only the first `parts` records of the oldest pending write become durable. A write
    /// consists of these records, in order: an optional hard state, one record per log entry, and an optional second
    /// hard state. A write with a snapshot is never torn.
    fn complete_partly(&mut self, parts: usize, checks: &Checks) {
        let Some(persist) = self.pending.front_mut() else { return };
        if persist.snapshot.is_some() || parts == 0 {
            return;
        }
        let entries = parts - usize::from(persist.hard_state.is_some());
        if entries <= persist.entries.len() {
            persist.hard_state_behind = None;
        }
        persist.entries.truncate(entries);
        self.complete_one(checks);
    }

    /// The number of records (hard states and log entries) in the pending write that follows the `kept` oldest pending
    /// writes. Returns 0 if there is no such write.
    pub(super) fn parts_after(&self, kept: usize) -> usize {
        let of = |persist: &Persist| {
            let states = [persist.hard_state, persist.hard_state_behind];
            states.iter().flatten().count() + persist.entries.len()
        };
        self.pending.get(kept).map_or(0, of)
    }
}

pub(super) struct Member {
    pub(super) id: NodeId,
    pub(super) disk: Disk,
    pub(super) state: State,
    /// The member's Raft state machine, or `None` while the member is crashed.
    pub(super) raft: Option<Raft>,
    incarnation: u64,
    next_context: u64,
    /// The linearizable reads that this member has started and that have no result yet. Each pair holds the read's ID,
    /// and the lowest read index that Raft may return without violating linearizability.
    reads: VecDeque<(u64, LogIndex)>,
    config: Config,
    /// Whether this member, as leader, reads compacted entries from its disk for lagging followers instead of sending a
    /// snapshot.
    reads_back: bool,
    pub(super) pages: u64,
}

impl Member {
    pub(super) fn new(
        config: Config,
        configuration: Configuration,
        start: LogPosition,
        reads_back: bool,
    ) -> Member {
        let state = State { position: start, configuration, digest: 0 };
        let hard_state = HardState::default();
        let (entries, pending) = (Vec::new(), VecDeque::new());
        let past = VecDeque::new();
        let disk = Disk { hard_state, start, entries, state: state.clone(), pending, past };
        let id = config.id;
        let reads = VecDeque::new();
        let mut member = Member {
            id,
            disk,
            state,
            raft: None,
            incarnation: 0,
            next_context: 0,
            reads,
            config,
            reads_back,
            pages: 0,
        };
        member.start();
        member
    }

    pub(super) fn start(&mut self) {
        let disk = &self.disk;
        self.incarnation += 1;
        self.state = disk.state.clone();
        let mut config = self.config.clone();
        config.incarnation = self.incarnation;
        // A torn write may have saved the commit index without the entries it covers.
        let commit = disk.hard_state.commit.min(disk.last().index);
        let raft = Raft::new(
            config,
            HardState { commit, ..disk.hard_state },
            disk.state.configuration.clone(),
            (disk.start.index, disk.start.term),
            disk.entries.clone(),
            disk.state.position.index,
        );
        let mut raft = raft.unwrap_or_else(|error| panic!("member {}: {error}", self.id));
        raft.set_reads_back(self.reads_back);
        self.disk.past.clear();
        self.raft = Some(raft);
    }

    /// Crashes the simulated member. Of its pending disk writes, the oldest `kept` complete. The next write is torn
    /// after `parts` records, and all later writes are lost. Read IDs restart from zero, to test that Raft copes with
    /// IDs that are reused after a restart.
    pub(super) fn crash(&mut self, kept: usize, parts: usize, checks: &Checks) -> Option<Raft> {
        for _ in 0..kept {
            self.disk.complete_one(checks);
        }
        self.disk.complete_partly(parts, checks);
        self.disk.pending.clear();
        self.reads.clear();
        self.next_context = 0;
        self.raft.take()
    }

    pub(super) fn read(&mut self, floor: LogIndex) {
        let Some(raft) = &mut self.raft else { return };
        self.next_context += 1;
        if raft.read_index(self.next_context).is_ok() {
            self.reads.push_back((self.next_context, floor));
        }
    }

    pub(super) fn disk_completes(&mut self, checks: &Checks) {
        let Some(raft) = &mut self.raft else { return };
        let Some(persist) = self.disk.complete_one(checks) else { return };
        raft.persisted(persist.token);
        if persist.snapshot.is_some() && self.state.position.index < self.disk.state.position.index
        {
            self.state = self.disk.state.clone();
        }
    }

    /// Saves the applied state to the simulated disk, and compacts the log except for the last `keep` applied entries.
    /// Up to `readable` of the compacted entries stay readable on disk for lagging followers.
    pub(super) fn checkpoint(&mut self, keep: u64, readable: usize) {
        let Some(raft) = &mut self.raft else { return };
        // Skip if a pending snapshot will replace the state, or if the state would become durable ahead of the log.
        let busy = self.disk.pending.iter().any(|persist| persist.snapshot.is_some());
        if busy || self.state.position.index > raft.persisted_index() {
            return;
        }
        self.disk.state = self.state.clone();
        let until = LogIndex(self.state.position.index.0.saturating_sub(keep));
        let start = raft.compact(until);
        let disk = &mut self.disk;
        while disk.start.index < start {
            let entry = disk.entries.remove(0);
            disk.start = entry.position();
            disk.past.push_back(entry);
        }
        while disk.past.len() > readable
            && let Some(forgotten) = disk.past.pop_front()
        {
            raft.forget_past(forgotten.index);
        }
    }

    /// Reads a few compacted entries from the simulated disk for each follower that needs them, and gives them to Raft
    /// to send.
    fn read_back(&mut self) {
        let Some(raft) = &mut self.raft else { return };
        let wanted: Vec<_> = raft.wanted_pages().collect();
        for (to, first) in wanted {
            let past = self.disk.past.iter().skip_while(|entry| entry.index < first);
            let page: Vec<Entry> = past.take(2).cloned().collect();
            assert!(raft.give_page(to, page), "it was wanted");
            self.pages += 1;
        }
    }

    /// Processes every `Ready`. Returns the outgoing messages and the number of completed reads.
    pub(super) fn turn(&mut self, checks: &mut Checks) -> (Vec<Message>, usize) {
        let mut messages = Vec::new();
        let mut answered = 0;
        self.read_back();
        while let Some(raft) = &mut self.raft
            && let Some(ready) = raft.ready()
        {
            let Ready { persist, messages: more, committed, read_states, lost_reads, .. } = ready;
            for message in &more {
                checks.sent(message, &self.disk, raft);
            }
            messages.extend(more);
            if let Some(persist) = persist {
                checks.appended(&persist, raft);
                self.disk.pending.push_back(persist);
            }
            for ReadState { ctx, index } in read_states {
                let place = self.reads.iter().position(|(context, _)| *context == ctx);
                let (_, floor) =
                    self.reads.remove(place.expect("a response to an unknown read")).unwrap();
                assert!(index >= floor, "a stale read at member {}: {index} < {floor}", self.id);
                answered += 1;
            }
            for context in lost_reads {
                let place = self.reads.iter().position(|(asked, _)| *asked == context);
                self.reads.remove(place.expect("a read is reported lost only once"));
            }
            for entry in committed {
                self.apply(entry, checks);
            }
        }
        (messages, answered)
    }

    fn apply(&mut self, entry: Entry, checks: &mut Checks) {
        let Some(raft) = &mut self.raft else { return };
        assert_eq!(entry.index, self.state.position.index.next(), "a gap in what is applied");
        self.state.position = entry.position();
        self.state.digest = digest(self.state.digest, &entry);
        match entry.kind {
            EntryKind::Normal => raft.applied(entry.index),
            EntryKind::ConfChange => {
                let change = ConfChange::decode(&entry.data).unwrap();
                // The simulated application rejects changes whose context starts with 0.
                if change.context.first() == Some(&0) {
                    raft.skip_conf_change(entry.index);
                } else if let Ok(configuration) = raft.apply_conf_change(entry.index, &change) {
                    self.state.configuration = configuration.clone();
                }
            }
        }
        checks.applied(&entry, &self.state);
    }

    pub(super) fn commit(&self) -> LogIndex {
        self.raft.as_ref().map_or(LogIndex(0), Raft::commit_index)
    }

    pub(super) fn leads_in(&self) -> Option<Term> {
        self.raft.as_ref().filter(|raft| raft.is_leader()).map(Raft::term)
    }
}
