//! Compares a received store with the old one before it replaces that. No hash can do this: the old store is damaged, or
//! the others have compacted its revision.
//!
//! All changes are compared if the old store may be the last second opinion. Otherwise a lagging member compares its latest
//! ones, because it may have stopped before a leader compared their effects. It first applies the rest of its log, as far as
//! the snapshot shows that to be committed: a crash may have made it forget the commit of a write that it has acknowledged.
//!
//! If they differ, a damaged store stays and raises CORRUPT. A lagging member needs the snapshot, so it sets its store
//! aside and raises the alarm of type 4. It refuses the snapshot only if the sender may be from an old cluster (`old_founders`).

use super::cluster_identity::History;
use crate::mvcc::{Comparison, MvccError, Revision};
use crate::node::Node;
use crate::node::limits::{CHECKSUM_ENTRIES_MAX, HASH_SLICE, REPAIR_ELECTIONS};
use crate::proto::etcdserverpb::AlarmType;
use crate::raft::{Body, LogIndex, LogPosition, Message};
use crate::store::Corruption;

#[derive(Default)]
pub(super) struct OldStore {
    /// Whether this member's store has differed from a received one, and no alarm says so yet.
    pub differs: bool,
    next_alarm_ms: u64,
}

/// The progress of the two comparisons with one received store.
#[derive(Default)]
pub(in crate::node) struct Comparisons {
    all: Comparison,
    latest: Option<Comparison>,
    /// The index that the old store must reach before them, and the time at which they begin all the same.
    after: Option<(u64, u64)>,
}

impl Node {
    /// Whether the received store has yet to be compared with the old one.
    pub(in crate::node) fn compares_old_store(&self) -> bool {
        matches!(self.due_comparison(), Some(Comparison::At(_)))
    }

    /// Whether a durable snapshot from Raft must wait until the old store has applied its own log.
    pub(in crate::node) fn applies_own_log(&self) -> bool {
        let incoming = self.snapshots.incoming.as_ref();
        let incoming = incoming.filter(|it| it.is_durable() && !it.is_requested());
        let applied = self.applier.applied_index();
        let is_behind = |(index, until_ms)| applied < index && self.now_ms < until_ms;
        incoming.is_some_and(|it| it.comparisons.after.is_none_or(is_behind))
            && applied > 0
            && !self.needs_store()
    }

    /// Tells Raft which of this member's entries the snapshot contains, as the leader would if it still had them.
    pub(in crate::node) fn commit_own_log(&mut self) {
        let own = self.history();
        let incoming =
            self.snapshots.incoming.as_mut().filter(|it| it.is_durable() && !it.is_requested());
        let incoming = incoming.filter(|it| it.comparisons.after.is_none());
        let Some((incoming, from)) = incoming.zip(self.raft.leader()) else { return };
        let new = incoming.applier.as_ref().expect("the store is durable");
        // Equal terms prove nothing if this member's entries are from an earlier founding with the same flags.
        let is_unrelated = matches!(own, History::Founding { candidate, .. }
            if new.history().is_none_or(|record| record.id != candidate));
        let (commit, persisted) = (self.raft.commit_index().0, self.raft.persisted_index().0);
        let shared = (commit + 1..=persisted.min(new.applied_index())).rev().find_map(|index| {
            let term = self.raft.term_at(LogIndex(index))?;
            (new.terms().term_at(index) == Some(term.0))
                .then_some(LogPosition { index: LogIndex(index), term })
        });
        let (to, term) = (self.raft.id(), self.raft.term());
        let shared = shared.filter(|_| from != to && !is_unrelated);
        let until_ms = self.now_ms + REPAIR_ELECTIONS * self.options.election_ms;
        incoming.comparisons.after =
            Some((shared.map_or(commit.min(persisted), |it| it.index.0), until_ms));
        if let Some(prev) = shared {
            let body = Body::Append { prev, commit: prev.index, entries: Vec::new() };
            self.step(Message { from, to, term, body });
        }
    }

    fn due_comparison(&self) -> Option<Comparison> {
        let incoming = self.snapshots.incoming.as_ref().filter(|it| it.is_durable())?;
        if !self.has_store() || self.chosen_source().is_some() || self.applies_own_log() {
            return None;
        }
        if self.may_be_last_second_opinion() {
            return Some(incoming.comparisons.all);
        }
        let first = (self.applier.mvcc.current_revision() - CHECKSUM_ENTRIES_MAX as i64).max(0);
        let is_due = !incoming.is_requested()
            && self.applier.applied_index() > 0
            && self.etcd_members() == 0;
        is_due
            .then(|| incoming.comparisons.latest.unwrap_or(Comparison::At(Revision::new(first, 0))))
    }

    /// Advances the comparison by one short step. An error concerns the received store.
    pub(in crate::node) fn compare_old_store(&mut self) -> Result<(), Corruption> {
        let (due, is_all) = (self.due_comparison(), self.may_be_last_second_opinion());
        let Some((incoming, due)) = self.snapshots.incoming.as_mut().zip(due) else {
            return Ok(());
        };
        let (old, new) = (&self.applier, incoming.applier.as_ref().expect("the store is durable"));
        let readers = (old.mvcc.reader(old.store.view()), new.mvcc.reader(new.store.view()));
        let step = due.step(&readers.0, &readers.1, HASH_SLICE);
        let mut comparison = step.map_err(MvccError::into_corruption)?;
        // A store that has applied at least the entries of another one cannot have a lower revision.
        let [earlier, later] =
            if old.applied_index() <= new.applied_index() { [old, new] } else { [new, old] };
        if comparison == Comparison::Equal
            && later.mvcc.current_revision() < earlier.mvcc.current_revision()
        {
            comparison = Comparison::Differs(earlier.mvcc.current_revision());
        }
        if comparison == Comparison::Equal {
            let users = new.users()?;
            if old.users().is_ok_and(|it| it.revision == users.revision && it.hash != users.hash) {
                comparison = Comparison::Differs(0);
            }
        }
        match is_all {
            true => incoming.comparisons.all = comparison,
            false => incoming.comparisons.latest = Some(comparison),
        }
        let source = incoming.from();
        if matches!(comparison, Comparison::Differs(_)) && self.is_doubtful_founder(source) {
            self.note_founder(source, false);
            self.reject_snapshot();
        } else if let Comparison::Differs(revision) = comparison {
            tracing::error!(
                source = format!("{:x}", source.0),
                at =
                    if revision == 0 { "users".to_owned() } else { format!("revision {revision}") },
                "members differ: a received store contradicts this member's, which may be the last right one"
            );
            self.integrity.old_store.differs = true;
        }
        Ok(())
    }

    /// Raises CORRUPT for a damaged store that has differed from its successor. Runs once per heartbeat.
    pub(super) fn report_old_store(&mut self) {
        let is_lagging = self.snapshots.incoming.as_ref().is_some_and(|it| !it.is_requested());
        if !self.integrity.old_store.differs || is_lagging {
            return;
        }
        if self.applier.alarms.is_raised_without_checksum(self.raft.id().0) {
            self.integrity.old_store.differs = false;
        } else if self.integrity.old_store.next_alarm_ms <= self.now_ms {
            self.integrity.old_store.next_alarm_ms = self.now_ms + self.options.election_ms;
            self.raise_own_alarm(AlarmType::Corrupt as i32);
        }
    }
}
