//! Keeps members apart that have the same cluster ID but unrelated logs (different *histories*).
//!
//! Raft assumes that two entries with the same index and term are equal. That is true only within one history. Cluster
//! and member IDs come from flags, so a cluster that is bootstrapped again, after lost disks or a restore, has the IDs
//! of the old one. Two values tell the histories apart:
//!
//! - The *origin* identifies what the cluster was bootstrapped from: nothing, or a backup.
//! - The *history ID* is random. The first leader appends it before any other request, in an entry called the *history
//!   marker* ([`Mark`]). The ID is a *candidate* until that entry is committed.
//!
//! Each connection carries the sender's [`Claim`] ahead of its messages, and the receiver checks every message against
//! it.
//!
//! Data from earlier releases or from etcd has neither value, and such a member accepts all peers. The leader gives it
//! an ID after `checksum` has compared it with the other members. `strangers` has the rules for peers that are not in
//! the member list, and `old_founders` those for a peer without an ID.

use std::collections::BTreeMap;

use crate::apply::history::{EMPTY_ORIGIN, Mark, stand_in_for_parent};
use crate::apply::{FOUNDING_INDEX, checksum};
use crate::mutants::{self, Mutant, OldRule};
use crate::node::limits::{
    CONFLICT_LOG_MS, CONFLICTS_MAX, CONTRADICTED_ELECTIONS, OTHER_LEADER_KEPT_MS,
};
use crate::node::{Node, PeerMessage, SnapshotMessage};
use crate::raft::{Body, Entry, LogIndex, LogPosition, NodeId};

/// Identifies the incarnation of the cluster that a member's data belongs to. Each bootstrap or restore starts a new
/// incarnation, with a random ID, even if etcd's cluster ID stays the same.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum History {
    /// The member does not know which incarnation (bootstrap or restore) of the cluster it belongs to. It is still
    /// joining, or its data was written by an earlier ringd release or by etcd.
    #[default]
    Unknown,
    /// The cluster was just bootstrapped, and has not yet committed the entry that gives it a random ID. `candidate` is
    /// the ID in this member's uncommitted copy of that entry, or 0 if the member has no such entry.
    Founding {
        origin: u64,
        candidate: u64,
    },
    Bound {
        origin: u64,
        id: u64,
    },
}

impl History {
    fn origin(self) -> Option<u64> {
        match self {
            History::Unknown => None,
            History::Founding { origin, .. } | History::Bound { origin, .. } => Some(origin),
        }
    }
}

/// What a member tells a peer about the incarnation (bootstrap or restore) of the cluster that its data belongs to. The
/// peer uses this to detect that their logs are unrelated; see [`Conflict`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Claim {
    pub history: History,
    /// Whether the member that announces this cluster identity knows that the receiving peer has served clients before.
    /// A receiver that has served clients must have the log entry with the cluster's random ID. If it lacks that entry,
    /// it has lost its data.
    pub knows_receiver: bool,
    /// Whether the sender has detected that its own data was lost. It detects this when the receiver says that the
    /// sender has served clients before, although the sender lacks the log entry with the cluster's random ID.
    pub has_lost_data: bool,
}

/// Why two members with the same etcd cluster ID have unrelated logs, and therefore reject each other's messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Conflict {
    #[error(
        "the two were founded from different data; one was restored from a backup, or both from different backups"
    )]
    Origin,
    #[error(
        "the cluster was founded twice with the same flags, after lost disks, a restore or --force-new-cluster"
    )]
    Id,
    #[error("this member has served in that history, and was emptied or restored since")]
    OwnDataLost,
    #[error("that member has served in this history, and was emptied or restored since")]
    PeerDataLost,
}

/// Checks whether a peer's log is unrelated to this member's, for example because the cluster was bootstrapped twice.
/// Returns the reason, or `None` if there is no evidence. `own` is this member's cluster identity, and `theirs` is the
/// identity that the peer has announced. The announcement may be seconds old, so only facts that cannot change are
/// compared.
pub(super) fn conflict(own: History, theirs: Claim) -> Option<Conflict> {
    match (own, theirs.history) {
        (History::Unknown, _) | (_, History::Unknown) => None,
        _ if own.origin() != theirs.history.origin() => Some(Conflict::Origin),
        (History::Bound { id, .. }, History::Bound { id: other, .. }) => {
            (id != other).then_some(Conflict::Id)
        }
        (History::Founding { candidate, .. }, History::Bound { id, .. }) => {
            // This member had stored the marker before the peer came to know it. If the marker is gone, so is the data.
            (theirs.knows_receiver && candidate != id).then_some(Conflict::OwnDataLost)
        }
        _ => theirs.has_lost_data.then_some(Conflict::PeerDataLost),
    }
}

pub(in crate::node) struct Histories {
    /// The peers whose messages this member refuses, because they belong to another bootstrap or restore of the cluster
    /// or one side has lost its data.
    refused: BTreeMap<NodeId, Conflict>,
    /// When to log each refusal again. This outlasts `refused`, which another process of that member can reset.
    next_log_ms: BTreeMap<NodeId, u64>,
    /// A peer that is suspected of belonging to another bootstrap of this cluster, as (peer ID, this member's cluster
    /// identity when the suspicion arose). It is only reported to operators.
    ///
    /// The suspicion arises when the two logs match by index and term, but the peer announces a different random
    /// cluster ID than the one in this member's uncommitted log. That is no proof, because the announcement may be
    /// newer than the message that showed the match.
    contradicted: Option<(NodeId, History)>,
    /// Whether this member, once it leads, may still have to append the entry that gives the cluster its random ID.
    /// Cleared when `mark_new_history` finds that no such entry is needed.
    may_need_mark: bool,
    /// This member was started with `--force-new-cluster`, and has yet to append the entry that replaces the cluster's
    /// random ID.
    is_forced: bool,
    /// Whether `--ringd-restore-backup` lets empty members restore the backup.
    restores_by_itself: bool,
    /// When this member, while it had a leader, first saw that another history has one too.
    other_leader_ms: Option<u64>,
    /// The last leader whose entries have contradicted this member's commits, and until when it is not followed.
    contradicting: Option<(NodeId, u64)>,
}

impl Histories {
    pub fn new(is_forced: bool) -> Histories {
        Histories {
            refused: BTreeMap::new(),
            next_log_ms: BTreeMap::new(),
            contradicted: None,
            may_need_mark: true,
            is_forced,
            restores_by_itself: false,
            other_leader_ms: None,
            contradicting: None,
        }
    }

    pub fn assert_invariants(&self) {
        assert!(
            self.refused.len().max(self.next_log_ms.len()) <= CONFLICTS_MAX,
            "refusals are limited"
        );
    }

    /// Whether this member has left its history by force, and has not yet appended the ID of the new one.
    pub fn is_forced(&self) -> bool {
        self.is_forced
    }
}

impl Node {
    pub fn history(&self) -> History {
        let Some(record) = self.applier.history() else { return History::Unknown };
        let origin = record.origin;
        if record.id != 0 {
            return History::Bound { origin, id: record.id };
        }
        // A snapshot that is being installed has replaced the log that contained the candidate. And if requests were
        // applied without a marker, an earlier release has led.
        let applied = self.applier.applied_index();
        if record.index != applied || applied < self.raft.start_index().0 {
            return History::Unknown;
        }
        let Some(entry) = self.first_request() else {
            return History::Founding { origin, candidate: 0 };
        };
        match Mark::of(&entry.data) {
            // A committed marker cannot be replaced, so it binds this member even before it is applied.
            Some(Mark { id, origin, .. }) if entry.index <= self.raft.commit_index() => {
                History::Bound { origin, id }
            }
            Some(mark) => History::Founding { origin, candidate: mark.id },
            // The first leader ran an earlier release.
            None => History::Unknown,
        }
    }

    /// Returns the first unapplied log entry that is not empty. In a new cluster, that is the entry that assigns the
    /// cluster its random ID.
    pub(super) fn first_request(&self) -> Option<&Entry> {
        self.raft.unapplied().find(|entry| !entry.data.is_empty())
    }

    /// The members whose logs are unrelated to this member's log, for example after a second bootstrap or a restore,
    /// each with the reason. This member rejects their messages.
    pub fn other_histories(&self) -> impl Iterator<Item = (NodeId, Conflict)> + '_ {
        let refused =
            self.integrity.histories.refused.iter().map(|(id, conflict)| (*id, *conflict));
        let contradicted = self.integrity.histories.contradicted.filter(|(id, own)| {
            *own == self.history() && !self.integrity.histories.refused.contains_key(id)
        });
        let all = refused.chain(contradicted.map(|(id, _)| (id, Conflict::Id)));
        all.filter(|(id, _)| !self.applier.cluster.is_removed(id.0))
    }

    pub(in crate::node) fn is_refused_peer(&self, id: NodeId) -> bool {
        self.integrity.histories.refused.contains_key(&id)
    }

    pub(crate) fn claim_for(&self, to: NodeId) -> Claim {
        let member = self.applier.cluster.member(to.0);
        Claim {
            history: self.history(),
            // A member publishes its client URLs only once its marker is durable; see `has_durable_history`.
            knows_receiver: member.is_some_and(|member| !member.client_urls.is_empty()),
            has_lost_data: matches!(
                self.integrity.histories.refused.get(&to),
                Some(Conflict::OwnDataLost)
            ),
        }
    }

    /// Whether `claim` shows no other history than this member's.
    pub(crate) fn shares_history(&self, claim: Claim) -> bool {
        conflict(self.history(), claim).is_none()
    }

    /// Whether `message` may be passed to [`Node::receive`]. It may not if the sender's log is unrelated to this
    /// member's log, for example after a second bootstrap. `claim` is the cluster identity that the sender last
    /// announced on the message's connection.
    pub(crate) fn admits(&mut self, from: NodeId, claim: Claim, message: &PeerMessage) -> bool {
        if mutants::is_on(Mutant::HistoriesMix) {
            return true;
        }
        if self.has_lost_everything(from, claim) {
            return false;
        }
        let own = self.history();
        if let Some(conflict) = conflict(own, claim) {
            self.refuse(from, conflict);
            // Without `--ringd-restore-backup`, a restore is deliberate. Its cluster then raises the alarm only if the
            // sender has been one of its running members.
            let has_run_here = self.applier.cluster.member(from.0).is_some()
                && self.applier.starts().of(from.0).is_some();
            if let (History::Bound { .. }, History::Bound { origin: theirs, .. }) =
                (own, claim.history)
                && (self.may_be_founded_by_accident() || (theirs == EMPTY_ORIGIN && has_run_here))
            {
                self.note_fork();
            }
            if matches!(claim.history, History::Bound { .. }) && shows_leader(message) {
                self.meet_other_leader(from);
            }
            return false;
        }
        if claim.history == History::Unknown && !self.admits_founder(from, message) {
            return false;
        }
        if self.is_stranger(from) && !self.admits_stranger_message(from, claim, message) {
            return false;
        }
        // `copies` finds this fork too, but only after the replay. Raft would stop this member before that.
        if self.contradicts_commits(message) && self.status_of(from).is_some() {
            self.report_contradicted_commits(from);
            return false;
        }
        // That leader may commit nothing. Its heartbeats would keep the others from electing one that has their commits.
        let contradicting = self.integrity.histories.contradicting;
        if contradicting.is_some_and(|(id, until_ms)| id == from && self.now_ms < until_ms)
            && claims_leadership(message)
        {
            return false;
        }
        if self.refuses_overtaking(from, message) {
            return false;
        }
        if is_about_votes(message) && self.will_refuse_process(from) {
            return false;
        }
        self.integrity.histories.refused.remove(&from);
        match (own, claim.history) {
            // In this history the sender lacks a committed entry, so it can neither lead nor be elected.
            (History::Bound { id, .. }, History::Founding { candidate, .. }) if candidate != id => {
                !claims_leadership(message)
            }
            (
                History::Founding { candidate, .. },
                History::Founding { candidate: id, .. } | History::Bound { id, .. },
            ) if candidate != id && self.confirms_candidate(message) => {
                // The logs match by index and term but have different markers, so Raft must not see this message.
                if matches!(claim.history, History::Bound { .. }) {
                    let before = self.integrity.histories.contradicted.replace((from, own));
                    if before.is_none_or(|(_, history)| history != own) {
                        self.log_conflict(from, Conflict::Id);
                    }
                }
                false
            }
            _ => true,
        }
    }

    /// Records that this member's flags let empty members restore the backup.
    pub(crate) fn note_automatic_restores(&mut self) {
        self.integrity.histories.restores_by_itself = true;
    }

    /// Whether this cluster may have taken the place of another one without a person's decision.
    pub(super) fn may_be_founded_by_accident(&self) -> bool {
        let History::Bound { origin, id } = self.history() else { return false };
        // Data that got its ID later, or by force, has it as its origin.
        let is_restored = origin != id
            && self.integrity.histories.restores_by_itself
            && !mutants::follows(OldRule::OtherClusterIgnored);
        origin == EMPTY_ORIGIN || is_restored
    }

    /// Whether `message` has entries that differ from the committed ones. A deposed leader may have entries that were
    /// replaced since, so only a current term counts.
    pub(super) fn contradicts_commits(&self, message: &PeerMessage) -> bool {
        let PeerMessage::Raft(message) = message else { return false };
        let Body::Append { prev, entries, .. } = &message.body else { return false };
        message.term >= self.raft.term() && self.raft.contradicted_commit(*prev, entries).is_some()
    }

    fn report_contradicted_commits(&mut self, from: NodeId) {
        let until_ms = self.now_ms + CONTRADICTED_ELECTIONS * self.options.election_ms;
        self.integrity.histories.contradicting = Some((from, until_ms));
        // If that leader needs this member for its majority, no alarm can be committed.
        if self.is_conflict_log_due(from) {
            tracing::error!(
                remote_peer_id = %format_args!("{:x}", from.0),
                remedy = "both keep their data; stop the members of the wrong side, and use --force-new-cluster if no \
                          majority has the right data",
                "the leader lacks entries that this member has committed; a data directory was copied or rolled back"
            );
        }
        if !mutants::follows(OldRule::ForksMix) {
            self.note_fork();
        }
    }

    /// Handles a member of another history that has a leader. If this history has one too, both take writes, however
    /// they came about. During a restore of one member after the other, the old leader steps down within two election
    /// timeouts. So the alarm needs a second contact after that time.
    pub(in crate::node) fn meet_other_leader(&mut self, from: NodeId) {
        let is_bound = matches!(self.history(), History::Bound { .. });
        if !is_bound || !self.hears_leader() || mutants::follows(OldRule::OtherClusterIgnored) {
            return;
        }
        let (now_ms, wait_ms) = (self.now_ms, 3 * self.options.election_ms);
        let first_ms = &mut self.integrity.histories.other_leader_ms;
        first_ms.take_if(|ms| now_ms > *ms + wait_ms + OTHER_LEADER_KEPT_MS);
        if now_ms >= *first_ms.get_or_insert(now_ms) + wait_ms && !self.is_fork_known() {
            tracing::error!(
                remote_peer_id = %format_args!("{:x}", from.0),
                remedy = "both keep their data; stop all members of the wrong side, and move their directories away",
                "another history of this cluster has a leader too; it was founded, restored or forced separately"
            );
            self.note_fork();
        }
    }

    /// The index at which an `Append` would give this restored member a first request other than its marker. That log
    /// began with other data. Only this shows it if the leader runs etcd or a release without history IDs.
    pub(in crate::node) fn foreign_first_request(
        &self,
        prev: LogPosition,
        entries: &[Entry],
    ) -> Option<LogIndex> {
        // This runs for each append, and most members have an ID.
        self.applier.history().filter(|it| it.id == 0 && it.origin != EMPTY_ORIGIN)?;
        let History::Founding { origin, .. } = self.history() else { return None };
        let is_at_start = self.raft.term_at(prev.index) == Some(prev.term)
            && self.first_request().is_none_or(|own| prev.index < own.index);
        let mut requests =
            entries.iter().filter(|it| it.index.0 > FOUNDING_INDEX && !it.data.is_empty());
        let first = requests.next().filter(|_| is_at_start || prev.index.0 < FOUNDING_INDEX)?;
        Mark::of(&first.data).is_none_or(|mark| mark.origin != origin).then_some(first.index)
    }

    /// Whether this forced member has yet to append the entry that replaces its history's ID.
    pub(in crate::node) fn needs_forced_history(&self) -> bool {
        self.integrity.histories.is_forced && self.applier.applied_index() > 0
    }

    /// Whether this member was forced, and still reports the old history's ID. Old members would take its removals for
    /// ordinary ones.
    pub(in crate::node) fn is_leaving_history(&self) -> bool {
        let is_forced =
            |entry: &Entry| Mark::of(&entry.data).is_some_and(|mark| mark.replaces != 0);
        self.needs_forced_history() || self.raft.unapplied().any(is_forced)
    }

    /// Whether this member's history began with `--force-new-cluster`.
    pub(super) fn has_forced_history(&self) -> bool {
        // Data from etcd or an earlier release also has its ID as its origin, but no parent.
        matches!(self.history(), History::Bound { origin, id } if origin == id)
            && self.applier.parent().is_ok_and(|parent| parent != 0)
    }

    /// Whether `message` implies that the sender's log has the same random cluster ID as this member's. The ID is in an
    /// entry that this member has not committed yet. By Raft's log matching, the sender has that entry too if `message`
    /// names an (index, term) from this member's log at or after it. If the sender nevertheless announces a different
    /// ID, the two logs are unrelated.
    fn confirms_candidate(&self, message: &PeerMessage) -> bool {
        let Some(mark) = self.first_request() else { return false };
        let is_shared = |at: LogPosition| {
            at.index >= mark.index && self.raft.term_at(at.index) == Some(at.term)
        };
        match message {
            PeerMessage::Raft(message) => match &message.body {
                Body::Append { prev, entries, .. } => {
                    entries.iter().map(Entry::position).chain([*prev]).any(is_shared)
                }
                Body::PreVoteRequest { committed, .. }
                | Body::PreVoteResponse { committed, .. }
                | Body::VoteRequest { committed, .. }
                | Body::VoteResponse { committed, .. } => is_shared(*committed),
                _ => false,
            },
            PeerMessage::Snapshot(SnapshotMessage::Offer { meta, .. }) => is_shared(meta.position),
            _ => false,
        }
    }

    pub(super) fn refuse(&mut self, id: NodeId, conflict: Conflict) {
        let refused = &mut self.integrity.histories.refused;
        if refused.len() >= CONFLICTS_MAX && !refused.contains_key(&id) {
            return;
        }
        refused.insert(id, conflict);
        if self.is_conflict_log_due(id) {
            self.log_conflict(id, conflict);
        }
    }

    /// Whether to log the conflict with the member `id` now. If so, the next line is due after a pause.
    fn is_conflict_log_due(&mut self, id: NodeId) -> bool {
        let next_log_ms = &mut self.integrity.histories.next_log_ms;
        next_log_ms.retain(|_, ms| *ms > self.now_ms);
        let is_due = next_log_ms.len() < CONFLICTS_MAX && !next_log_ms.contains_key(&id);
        next_log_ms.extend(is_due.then_some((id, self.now_ms + CONFLICT_LOG_MS)));
        is_due
    }

    fn log_conflict(&self, id: NodeId, conflict: Conflict) {
        tracing::error!(
            remote_peer_id = %format_args!("{:x}", id.0),
            cause = %conflict,
            revision = self.applier.mvcc.current_revision(),
            remedy = "both keep their data; decide which data is right, stop the other members, and \
                      replace them, or use --force-new-cluster if no majority has the right data",
            "refusing a member that belongs to another history of this cluster"
        );
    }

    /// Appends the entry that gives a new cluster its random ID, if this member leads and the entry is still needed.
    /// Must run before this leader appends any request.
    pub(in crate::node) fn mark_new_history(&mut self) {
        if !self.integrity.histories.may_need_mark || !self.raft.is_accepting() {
            return;
        }
        let id = self.random_history_id();
        let history = self.history();
        match history {
            History::Bound { .. } | History::Unknown if self.integrity.histories.is_forced => {
                let replaces = match history {
                    History::Bound { id, .. } => id,
                    // The marker must show the forced start.
                    _ => stand_in_for_parent(id),
                };
                self.integrity.histories.is_forced =
                    !self.append_mark(Mark { id, origin: id, replaces });
                self.cluster.forced_to = self.raft.last_index();
            }
            History::Founding { origin, candidate: 0 } => {
                self.append_mark(Mark { id, origin, replaces: 0 });
            }
            // Keep checking: another leader may replace the candidate, and be deposed before its own marker arrives.
            History::Founding { .. } => {}
            History::Bound { .. } | History::Unknown => {
                self.integrity.histories.may_need_mark = false
            }
        }
    }

    /// Gives a random cluster ID to members that have none because their data comes from etcd or an earlier release.
    /// The leader does so by appending a log entry with the ID. Returns whether the entry was appended.
    ///
    /// `others` has the cluster identities that followers have reported. Pass only followers whose data equals the
    /// leader's, and that have applied all earlier entries with an ID.
    ///
    /// If `is_wanted` is true, the entry is appended even if all members have the ID. This is useful because the entry
    /// also resets every member's checksum of applied entries at the same index.
    pub(in crate::node) fn mark_old_history(
        &mut self,
        others: &[History],
        is_wanted: bool,
    ) -> bool {
        let own = self.history();
        let mut all = others.iter().chain([&own]);
        if !is_wanted && !all.clone().any(|history| *history == History::Unknown) {
            return false;
        }
        // The leader's own history is last, so it is preferred.
        let known = all.rfind(|history| **history != History::Unknown);
        let mark = match known {
            Some(&History::Bound { origin, id }) => Mark { id, origin, replaces: 0 },
            // Wait for all peers: one that has not reported may already have an ID.
            None if others.len() == self.peers().count() => {
                // The origin is unknown, so use one that no new member can claim.
                let id = self.random_history_id();
                Mark { id, origin: id, replaces: 0 }
            }
            _ => return false,
        };
        self.append_mark(mark)
    }

    fn append_mark(&mut self, mark: Mark) -> bool {
        self.raft.propose(mark.entry().into()).is_ok()
    }

    /// Generates a random, nonzero ID for this bootstrap or restore of the cluster. The result differs between members,
    /// process starts and terms.
    fn random_history_id(&self) -> u64 {
        let parts = [self.options.first_id, self.raft.id().0, self.raft.term().0];
        // 0 means "no ID".
        parts.into_iter().fold(self.options.seed, checksum::mix).max(1)
    }

    /// Whether the log entry that assigns the cluster its random ID is durable on this member. The member must not
    /// publish its client URLs before that. Peers take published URLs as proof that it has the entry, and would
    /// conclude after a crash that it has lost its data.
    pub(in crate::node) fn has_durable_history(&self) -> bool {
        let has_entry = self.raft.persisted_index() > LogIndex(0);
        self.applier.history().map_or(has_entry, |record| {
            // Without an ID, `index` is the last empty entry, and the first request follows it.
            let first_request = record.index + u64::from(record.id == 0);
            self.applier.applied_index() >= first_request
                && self.raft.persisted_index() >= LogIndex(first_request)
        })
    }
}

/// Whether the sender of `message` leads, or has just heard its leader.
fn shows_leader(message: &PeerMessage) -> bool {
    let PeerMessage::Raft(message) = message else { return false };
    matches!(
        message.body,
        Body::Append { .. }
            | Body::AppendAccepted { .. }
            | Body::Heartbeat { .. }
            | Body::HeartbeatResponse { .. }
    )
}

pub(super) fn is_about_votes(message: &PeerMessage) -> bool {
    let PeerMessage::Raft(message) = message else { return false };
    matches!(
        message.body,
        Body::PreVoteRequest { .. }
            | Body::PreVoteResponse { .. }
            | Body::VoteRequest { .. }
            | Body::VoteResponse { .. }
    )
}

pub(super) fn claims_leadership(message: &PeerMessage) -> bool {
    match message {
        PeerMessage::Raft(message) => matches!(
            message.body,
            Body::PreVoteRequest { .. }
                | Body::VoteRequest { .. }
                | Body::Append { .. }
                | Body::Heartbeat { .. }
                | Body::TimeoutNow
        ),
        PeerMessage::Snapshot(message) => {
            matches!(message, SnapshotMessage::Offer { .. } | SnapshotMessage::Database { .. })
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_with_an_unrelated_or_lost_log_is_detected() {
        let founding = |origin, candidate| History::Founding { origin, candidate };
        let bound = |origin, id| History::Bound { origin, id };
        let cases = [
            (History::Unknown, bound(0, 1), true, None),
            (bound(0, 1), History::Unknown, true, None),
            (bound(0, 1), bound(0, 1), true, None),
            (bound(0, 1), bound(0, 2), false, Some(Conflict::Id)),
            (founding(0, 0), founding(7, 0), false, Some(Conflict::Origin)),
            (bound(0, 1), founding(7, 0), false, Some(Conflict::Origin)),
            // An initial member that starts late, or whose candidate was replaced.
            (founding(0, 0), bound(0, 1), false, None),
            (founding(0, 2), bound(0, 1), false, None),
            (founding(0, 1), founding(0, 2), false, None),
            // The member crashed before it learned that the marker was committed.
            (founding(0, 1), bound(0, 1), true, None),
            (founding(0, 0), bound(0, 1), true, Some(Conflict::OwnDataLost)),
            (founding(0, 2), bound(0, 1), true, Some(Conflict::OwnDataLost)),
        ];
        for (own, history, knows_receiver, expected) in cases {
            let theirs = Claim { history, knows_receiver, has_lost_data: false };
            assert_eq!(conflict(own, theirs), expected, "{own:?} and {theirs:?}");
        }
        let emptied = Claim { history: founding(0, 0), knows_receiver: false, has_lost_data: true };
        assert_eq!(conflict(bound(0, 1), emptied), Some(Conflict::PeerDataLost));
    }
}
