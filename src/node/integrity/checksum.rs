//! Detects entries that have different effects on two members, within seconds and regardless of the store's size.
//!
//! Each member keeps a running checksum of the effects of its entries (`apply::checksum`), and remembers the checksum
//! and the revision after each recent entry. The leader regularly compares them with each follower at one index, and
//! raises CORRUPT for members that differ from the majority. If two checksums begin at different indexes, only the
//! entries since the last comparison are compared. `hash_check` covers the remaining case: differences in data that no
//! entry touches.

use std::collections::{BTreeMap, VecDeque};

use prost::Message;

use super::cluster_identity::History;
use crate::apply::Applier;
use crate::apply::checksum::Running;
use crate::apply::envelope::Kind;
use crate::node::limits::{CHECKSUM_ENTRIES_MAX, CHECKSUM_INTERVAL_MS, CHECKSUM_VERDICT_MS};
use crate::node::{Node, PeerMessage};
use crate::proto::etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction};
use crate::raft::{NodeId, Term};

/// A checksum of the changes that a member has made to its state by applying the log entries up to index `to`. The
/// leader compares these checksums to detect members whose data has diverged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Checksum {
    pub from: u64,
    pub to: u64,
    /// Checksum of the state changes made by the log entries after index `from`, up to index `to`.
    pub sum: u32,
    /// The low 32 bits of the MVCC revision after the entry at index `to`.
    pub revision: u32,
    pub base: u64,
    /// Checksum of the state changes made by the log entries after index `base`, up to index `to`. `base` is the index
    /// at which the member last reset its running checksum. Meaningless if `base` is greater than `to`.
    pub total: u32,
}

impl Checksum {
    /// Whether two members' checksums, taken at the same log index, are consistent. Their MVCC revisions must be equal.
    /// The checksum fields `sum` and `total` must each be equal too, if both members computed that field over the same
    /// entries.
    pub(super) fn agrees_with(&self, other: &Checksum) -> bool {
        self.revision == other.revision
            && (self.from != other.from || self.sum == other.sum)
            && (self.base != other.base || self.base > self.to || self.total == other.total)
    }
}

/// The cumulative checksum of state changes and the MVCC revision after each recently applied entry. They let two
/// members compare their state at a common, slightly older log index. This checksum is never reset, unlike the one in
/// `Applier`.
struct Window {
    last_index: u64,
    /// The `Applier`'s running checksum of the state changes made by log entries, as of the entry at `last_index`.
    running: Running,
    after: VecDeque<(u32, u32)>,
}

impl Window {
    fn first_index(&self) -> u64 {
        self.last_index + 1 - self.after.len() as u64
    }

    /// Returns the checksum of the entries after index `from` up to `to`. The range is narrowed to the recent entries
    /// that are still remembered. `None` if `to` is older than all of them.
    fn checksum(&self, from: u64, to: u64) -> Option<Checksum> {
        let (first, to) = (self.first_index(), to.min(self.last_index));
        // This fails if `to` is older than the window: the response then cannot be compared.
        let (end, revision) = *self.after.get(to.checked_sub(first)? as usize)?;
        let from = from.clamp(first, to);
        let (start, _) = self.after[(from - first) as usize];
        // The applier's checksum is known only at the last index, so subtract the entries after `to`.
        let later = self.after.back()?.0.wrapping_sub(end);
        let (base, total) = (self.running.base, self.running.sum.wrapping_sub(later));
        Some(Checksum { from, to, sum: end.wrapping_sub(start), revision, base, total })
    }
}

/// What the leader has learned from comparing its checksums of applied entries with those of one follower.
#[derive(Default)]
struct Compared {
    /// The next comparison begins after this log index. Up to it, the checksums are equal, or their alarm was disarmed.
    equal_to: u64,
    /// The log indexes of the first and of the latest comparison that found the checksums equal.
    agreed: Option<(u64, u64)>,
    history: History,
    /// The log index at which the follower last reset its running checksum of applied entries.
    base: u64,
    /// Set if the follower's checksum differs from the leader's: (log index of the comparison, time of discovery in
    /// ms).
    differs: Option<(u64, u64)>,
    /// Whether the CORRUPT alarm has been raised for the checksum mismatch in `differs`.
    is_raised: bool,
    /// The last index of the log when that alarm was first proposed.
    proposed_at: Option<u64>,
}

impl Compared {
    /// Whether the follower has shown that it has the leader's data at `index`.
    fn confirms(&self, index: u64) -> bool {
        self.differs.is_none() && self.agreed.is_some_and(|(_, latest)| latest >= index)
    }
}

pub(in crate::node) struct Checksums {
    window: Window,
    /// The Raft term in which this leader collected its results of comparing checksums with followers. A new term
    /// resets the results (`compared` and `marked_to`).
    term: Term,
    compared: BTreeMap<NodeId, Compared>,
    /// Upper bound on the index of the last log entry that assigns the cluster its random ID. Applying that entry
    /// resets a member's checksum, so the leader relies only on comparisons at or after this index before it appends
    /// another one.
    marked_to: u64,
    next_ms: u64,
}

impl Checksums {
    pub fn new(applier: &Applier) -> Checksums {
        let after = VecDeque::from([(0, applier.mvcc.current_revision() as u32)]);
        let window =
            Window { last_index: applier.applied_index(), running: applier.checksum(), after };
        Checksums { window, term: Term(0), compared: BTreeMap::new(), marked_to: 0, next_ms: 0 }
    }

    /// Forgets the comparisons with a member that has restarted, because it may have a new store.
    pub fn forget(&mut self, member: NodeId) {
        self.compared.remove(&member);
    }

    #[cfg(test)]
    pub fn pause(&mut self) {
        self.next_ms = u64::MAX;
    }

    /// Records the checksum and the revision after the entry that `applier` has just applied.
    pub fn add(&mut self, applier: &Applier) {
        let Window { last_index, running, after } = &mut self.window;
        let before = std::mem::replace(running, applier.checksum());
        // A new base means that this entry was a history marker. It has reset the sum, and has no effect of its own.
        let effect =
            if before.base == running.base { running.sum.wrapping_sub(before.sum) } else { 0 };
        let sum = after.back().map_or(0, |(sum, _)| sum.wrapping_add(effect));
        // A single member has no peer to compare with, so its window does not grow.
        if after.len() >= CHECKSUM_ENTRIES_MAX || applier.cluster.members().len() == 1 {
            after.pop_front();
        }
        after.push_back((sum, applier.mvcc.current_revision() as u32));
        *last_index = applier.applied_index();
    }
}

impl Node {
    /// Runs the leader's periodic check for diverged members. Raises the CORRUPT alarm if the checksums of applied
    /// entries that followers have sent differ from the leader's. Then asks the followers for new checksums.
    pub(in crate::node) fn compare_checksums(&mut self) {
        let is_due = self.integrity.checksums.next_ms <= self.now_ms;
        if !is_due || !self.raft.is_accepting() || !self.has_store() {
            return;
        }
        let checksums = &mut self.integrity.checksums;
        checksums.next_ms = self.now_ms + CHECKSUM_INTERVAL_MS;
        if std::mem::replace(&mut checksums.term, self.raft.term()) != self.raft.term() {
            // Results from an earlier term are stale, and another leader may have appended a history marker since.
            checksums.compared.clear();
            checksums.marked_to = self.raft.last_index().0;
        }
        checksums.compared.retain(|id, _| self.applier.cluster.member(id.0).is_some());
        if !self.applier.alarms.is_corrupt_without_checksum() {
            // After the alarm is disarmed, only a difference that persists raises it again.
            let ended = self.applier.alarms.differed_until();
            // An alarm may have been raised and disarmed within one interval.
            let is_over = |it: &&mut Compared| {
                it.is_raised || it.proposed_at.is_some_and(|at| Some(at) < ended)
            };
            for compared in checksums.compared.values_mut().filter(is_over) {
                let equal_to = compared.differs.map_or(0, |(index, _)| index);
                *compared = Compared { equal_to, ..Compared::default() };
            }
        }
        self.evaluate_checksums();
        self.share_history_id();
        let peers = self.peers().map(|(id, _)| id);
        // etcd members keep no such checksum.
        let asked: Vec<NodeId> =
            peers.filter(|id| self.is_heard(*id) && !self.is_etcd(*id)).collect();
        let Checksums { window, compared, .. } = &mut self.integrity.checksums;
        for id in asked {
            let from = compared.entry(id).or_default().equal_to.max(window.first_index());
            self.messages.push((id, PeerMessage::Checksum { from, to: window.last_index }));
        }
    }

    /// The checksum after the last entry that was applied completely.
    pub(super) fn latest_checksum(&self) -> Option<Checksum> {
        self.integrity.checksums.window.checksum(u64::MAX, u64::MAX)
    }

    /// Responds to the leader, or to a member whose store is about to be replaced.
    pub(in crate::node) fn send_checksum(&mut self, peer: NodeId, from: u64, to: u64) {
        self.show_leader_to_backup(to);
        if !self.has_store() {
            return;
        }
        // A joining member has no data yet.
        if let Some(checksum) =
            self.integrity.checksums.window.checksum(from, to).filter(|it| it.to > 0)
        {
            let history = self.history();
            self.messages.push((peer, PeerMessage::ChecksumIs { checksum, history }));
        }
    }

    pub(in crate::node) fn handle_checksum(
        &mut self,
        member: NodeId,
        theirs: Checksum,
        history: History,
    ) {
        self.confirm_effects(member, theirs);
        let Checksums { window, compared, .. } = &mut self.integrity.checksums;
        // Keep the first mismatch: its index and time decide the verdict.
        let Some(compared) = compared.get_mut(&member).filter(|it| it.differs.is_none()) else {
            return;
        };
        // A checksum that ends at another index would differ without any corruption.
        let own = window.checksum(theirs.from, theirs.to).filter(|own| own.to == theirs.to);
        let Some(own) = own else { return };
        if own.agrees_with(&theirs) {
            (compared.equal_to, compared.history, compared.base) =
                (theirs.to, history, theirs.base);
            compared.agreed = Some((compared.agreed.map_or(theirs.to, |it| it.0), theirs.to));
            return;
        }
        compared.differs = Some((theirs.to, self.now_ms));
        if !self.applier.alarms.active(AlarmType::Corrupt) {
            tracing::error!(
                remote_peer_id = %format_args!("{:x}", member.0),
                after_index = theirs.from,
                index = theirs.to,
                "log entries have had different effects on two members"
            );
        }
    }

    /// Whether this member leads, and has found a follower whose checksum differs from its own.
    pub(super) fn has_checksum_mismatch(&self) -> bool {
        let Checksums { compared, term, .. } = &self.integrity.checksums;
        self.raft.is_leader()
            && *term == self.raft.term()
            && compared.values().any(|it| it.differs.is_some())
    }

    /// Whether a majority of the voters has confirmed the data that `learner` has copied from the leader. Without this,
    /// copies of a diverged leader could become voters, and outvote the members that are right.
    pub(in crate::node) fn is_confirmed_copy(&self, learner: NodeId) -> bool {
        let Checksums { compared, term, .. } = &self.integrity.checksums;
        let copy = compared.get(&learner).filter(|it| it.differs.is_none());
        let Some((index, _)) = copy.and_then(|it| it.agreed) else { return false };
        let voters = || self.applier.cluster.voters().map(|member| NodeId(member.id));
        let confirms = |id: &NodeId| {
            *id == self.raft.id() || compared.get(id).is_some_and(|it| it.confirms(index))
        };
        *term == self.raft.term() && voters().filter(confirms).count() > voters().count() / 2
    }

    /// Raises the CORRUPT alarm after a checksum mismatch. The alarm names the leader if a majority of the members
    /// differs from the leader. Otherwise it names the followers that differ.
    fn evaluate_checksums(&mut self) {
        let (cluster, compared) = (&self.applier.cluster, &self.integrity.checksums.compared);
        // Learners are recent copies of a leader, so they cannot show that it is right.
        let is_voter = |id: &NodeId| cluster.member(id.0).is_some_and(|it| !it.is_learner);
        let half = cluster.voters().count() / 2;
        let differing = compared.iter().filter_map(|(id, it)| Some((*id, it.differs?)));
        let is_confirmed = |index: u64| {
            compared.iter().filter(|(id, it)| is_voter(id) && it.confirms(index)).count() >= half
        };
        // Learners count only where the voters cannot decide.
        let is_doubted = differing.clone().count() > cluster.members().len() / 2
            && (half == 0 || !differing.clone().any(|(_, (index, _))| is_confirmed(index)));
        let is_outvoted =
            is_doubted || differing.clone().filter(|(id, _)| is_voter(id)).count() > half;
        // Wait until a majority shows which side is wrong. If none appears in time, trust the leader.
        let is_decided = |(index, found_ms): (u64, u64)| {
            is_outvoted || is_confirmed(index) || found_ms + CHECKSUM_VERDICT_MS <= self.now_ms
        };
        let decided = differing.filter(|(_, it)| is_decided(*it));
        let decided: Vec<NodeId> = decided.map(|(id, _)| id).collect();
        let mut witnesses: Vec<u64> = match is_outvoted {
            true => {
                compared.iter().filter(|(_, it)| it.differs.is_some()).map(|(id, _)| id.0).collect()
            }
            false => {
                let index = compared.values().filter_map(|it| it.differs).map(|it| it.0).max();
                let equal =
                    compared.iter().filter(|(_, it)| index.is_some_and(|index| it.confirms(index)));
                equal.map(|(id, _)| id.0).collect()
            }
        };
        witnesses.extend((!is_outvoted).then_some(self.raft.id().0));
        let mut blamed = Vec::new();
        for follower in decided {
            let member_id = if is_outvoted { self.raft.id().0 } else { follower.0 };
            let compared = self.integrity.checksums.compared.entry(follower).or_default();
            compared.proposed_at.get_or_insert(self.raft.last_index().0);
            if self.applier.alarms.is_raised_without_checksum(member_id) {
                compared.is_raised = true;
            } else if !blamed.contains(&member_id) {
                // The alarm is proposed at each interval until it is applied, because a proposal may be lost.
                blamed.push(member_id);
            }
        }
        blamed.retain(|id| !self.repair_differing(*id, &witnesses));
        for member_id in blamed {
            let (action, alarm) = (AlarmAction::Activate as i32, AlarmType::Corrupt as i32);
            let request = AlarmRequest { action, member_id, alarm };
            self.propose_as_leader(None, Kind::Alarm, &request.encode_to_vec());
        }
    }

    fn share_history_id(&mut self) {
        let marked_to = self.integrity.checksums.marked_to;
        // An unapplied marker may still set an ID. During CORRUPT, it is unknown whose data is right.
        if self.applier.applied_index() < marked_to
            || self.applier.alarms.active(AlarmType::Corrupt)
        {
            return;
        }
        let compared = self.integrity.checksums.compared.values();
        let equal = compared.filter(|it| it.differs.is_none() && it.equal_to >= marked_to);
        let is_unaligned = equal.clone().any(|it| it.base != self.applier.checksum().base);
        let histories: Vec<History> = equal.map(|it| it.history).collect();
        if self.mark_old_history(&histories, is_unaligned) {
            self.integrity.checksums.marked_to = self.raft.last_index().0;
            // No checksum covers the data that these members started with, so compare hashes soon.
            self.integrity.hash_check.expedite(self.now_ms);
        }
    }
}
