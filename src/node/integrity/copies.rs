//! Refuses data directories that are copies or were rolled back (`apply::starts`), and members whose committed entries
//! differ from this member's (`apply::terms`).
//!
//! A copy is told so, and retires. After a fork nobody can know which side is right: both keep their data and refuse
//! each other, and the side with a majority raises an alarm.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::cluster_identity::{Claim, Conflict, History, conflict};
use super::status::Status;
use crate::apply::envelope;
use crate::apply::history::EMPTY_ORIGIN;
use crate::apply::starts::{self, Chain, Start, Starts};
use crate::apply::terms::{Committed, KeptTerms};
use crate::mutants::{self, OldRule};
use crate::node::log::dropped::is_write;
use crate::node::{Node, PeerMessage};
use crate::raft::{self, Body, EntryKind, LogIndex, NodeId};

/// A start is stored after its process has followed one leader for this many heartbeats. A heartbeat shows whether it has
/// lost acknowledged entries.
const CONFIRMING_HEARTBEATS: u64 = 3;
/// The greatest number of former members whose terms wait for their comparison.
const KEPT_MAX: usize = 8;

/// The part of a member's status that concerns its process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct StartStatus {
    pub chain: Chain,
    pub peer_urls: Vec<String>,
    /// Whether a leader has found all entries that this member is known to have acknowledged.
    is_confirmed: bool,
    /// For each member: the last process that has connected while the sender was connected to another one.
    second: BTreeMap<u64, u64>,
    /// A second process of the sender's own member that a peer has told it of. The sender has thus outlived the start of
    /// that process, which no delayed message of an earlier process can claim.
    runs_beside: Option<u64>,
    /// For each member: the last process that the sender has found to be a copy.
    copies: BTreeMap<u64, u64>,
    /// For each member: a process whose committed entries differ from the sender's. It may be a copy beside the original.
    forks: BTreeMap<u64, u64>,
    /// Whether this process has started as the only voter, and no other voter is known to have stored that start. It may
    /// have committed entries that no peer has.
    was_alone: bool,
    /// The starts in the sender's applied state.
    stored: Starts,
}

#[derive(Default)]
pub(super) struct Copies {
    own: StartStatus,
    /// The members that say that their committed entries differ from this member's.
    refusing: BTreeSet<u64>,
    /// For each member: the last process that has acknowledged entries which this member never sent as its leader.
    overtaking: BTreeMap<u64, u64>,
    /// For each member: the last process whose fork was logged.
    logged: BTreeMap<u64, u64>,
    /// Whether the alarm is due for a fork. This outlasts `refusing` and the status, which another process can reset.
    has_met_fork: bool,
    /// The terms of former members that have committed more than this member has applied, newest first.
    kept: Vec<KeptTerms>,
    /// The member that has found this process to be a copy.
    refused_by: Option<NodeId>,
    /// The member that has seen this one serve, although this directory is from before its first entry.
    served_beside: Option<NodeId>,
    /// The log index of this leader's last entry with starts.
    proposed_index: u64,
}

impl Copies {
    pub(super) fn assert_invariants(&self) {
        assert!(self.kept.len() <= KEPT_MAX, "the terms of former members are limited");
    }
}

impl Node {
    pub(crate) fn set_start(&mut self, chain: Chain, peer_urls: Vec<String>) {
        let was_alone = self.raft.configuration().is_sole_voter(self.raft.id());
        // Release 0.3.0 leaves no trace in the directory of a single member. If a peer has stored a start of this one,
        // the cluster has grown without this directory.
        let is_unstored = self.applier.starts().of(self.raft.id().0).is_none();
        let is_single = self.applier.cluster.members().len() == 1;
        let chain =
            if was_alone && is_single && is_unstored { chain.as_inherited() } else { chain };
        self.integrity.copies.own =
            StartStatus { chain, peer_urls, was_alone, ..StartStatus::default() };
        self.renew_status();
    }

    pub(super) fn start_status(&self) -> StartStatus {
        StartStatus { stored: self.applier.starts().clone(), ..self.integrity.copies.own.clone() }
    }

    /// Whether the cluster has stored the start of this process.
    pub(crate) fn is_start_stored(&self) -> bool {
        let stored = self.applier.starts().of(self.raft.id().0);
        let own = &self.integrity.copies.own;
        // On a full disk, a process keeps the start of its predecessor.
        own.is_confirmed && stored.is_some() && stored == own.chain.last()
    }

    /// Whether to admit the messages of a connection on which the member `from` has sent `status`. `dialled` is the status
    /// of the process at that member's address, if this member is connected to it.
    pub(crate) fn admits_process(
        &mut self,
        from: NodeId,
        status: &Status,
        dialled: Option<&Status>,
    ) -> bool {
        if self.applier.cluster.member(from.0).is_none() {
            return self.admits_stranger(from, status);
        }
        // The forked side of a cluster may depend on a member that was rolled back, so that member must not retire.
        if self.is_forked_from(from, status) {
            return false;
        }
        if mutants::follows(OldRule::CopiesAccepted) {
            return true;
        }
        if self.is_refused_process(from, status, dialled) {
            return false;
        }
        self.heed_verdict(from, status)
    }

    /// Makes this member raise the alarm of type 4, as soon as it has a leader.
    pub(crate) fn note_fork(&mut self) {
        self.integrity.copies.has_met_fork = true;
    }

    /// Whether the alarm of type 4 is active or due.
    pub(super) fn is_fork_known(&self) -> bool {
        self.integrity.copies.has_met_fork || self.has_split_alarm()
    }

    /// Runs whenever the alarms change, because a person may disarm the alarm before the next heartbeat.
    pub(in crate::node) fn forget_reported_fork(&mut self) {
        self.integrity.copies.has_met_fork &= !self.has_split_alarm();
    }

    /// Handles a sender that is not in the member list. It may have joined after this directory was copied.
    fn admits_stranger(&mut self, from: NodeId, status: &Status) -> bool {
        let differs = self.applier.terms().contradicts(self.applier.applied_index(), &status.terms);
        if self.applier.cluster.is_removed(from.0) || mutants::follows(OldRule::CopiesAccepted) {
            return !differs;
        }
        if differs || self.is_called_forked(status) {
            if !self.is_fork_known() {
                tracing::error!(
                    remote_peer_id = %format_args!("{:x}", from.0),
                    remedy = "both keep their data; stop the members of the wrong side",
                    "refusing an unknown member that has committed other entries"
                );
            }
            self.integrity.copies.has_met_fork = !mutants::follows(OldRule::ForksMix);
            return false;
        }
        self.heed_verdict(from, status)
    }

    /// Returns the terms of all committed entries. A member may stop before it has applied them all.
    pub(crate) fn committed(&self) -> Committed {
        let mut committed = self.applied_terms();
        let (commit, own) = (self.raft.commit_index().0, self.raft.id());
        // A sole voter commits what it has written, but knows that after a restart only once it leads again.
        let mut unapplied = self.raft.unapplied().take_while(|entry| entry.index.0 <= commit);
        let is_alone = self.raft.configuration().is_sole_voter(own)
            && unapplied.all(|entry| entry.kind != EntryKind::ConfChange);
        let last = if is_alone { self.raft.persisted_index().0 } else { commit };
        let unapplied = committed.index + 1..=last;
        let terms = unapplied.map_while(|index| self.raft.term_at(LogIndex(index)));
        terms.for_each(|term| committed.push(term.0));
        committed
    }

    fn applied_terms(&self) -> Committed {
        let mut applied = self.applier.committed();
        let writes = self.raft.unapplied().filter(|entry| is_write(entry));
        applied.last_write = writes.last().map(|entry| (entry.index.0, entry.term.0));
        applied
    }

    /// The terms that a running member sends with its reports.
    pub(crate) fn running_terms(&self) -> KeptTerms {
        let (cluster, history, member) =
            (self.applier.cluster.id, self.history_id(), self.raft.id().0);
        KeptTerms { cluster, history, member, was_compared: true, committed: self.applied_terms() }
    }

    /// Takes the terms of a running member. Two sides of a fork that have changed their members' addresses exchange
    /// nothing but reports.
    pub(in crate::node) fn compare_running_terms(&mut self, theirs: Option<&KeptTerms>) {
        let own = (self.applier.cluster.id, self.history_id());
        let is_other = |it: &&KeptTerms| {
            it.cluster == own.0
                && (![own.1, 0].contains(&it.history) || self.is_outside_without_history(it))
        };
        if let Some(theirs) = theirs.filter(is_other) {
            return self.compare_after_force(theirs);
        }
        let is_forked = |it: &&KeptTerms| {
            (it.cluster, it.history) == own
                && it.history != 0
                && it.committed.contradicts(&self.applier)
        };
        let Some(theirs) = theirs.filter(is_forked) else { return };
        if !self.is_fork_known() && !mutants::follows(OldRule::ForksMix) {
            tracing::error!(
                remote_peer_id = %format_args!("{:x}", theirs.member),
                remedy = "both keep their data; stop the members of the wrong side",
                "a running member has committed other entries; a data directory was copied or rolled back"
            );
            self.note_fork();
        }
    }

    /// Takes the terms of a retired, suspended or removed member. Its replacement would set a fork's entries aside unnoticed.
    pub(crate) fn compare_kept_terms(&mut self, kept: Option<&KeptTerms>) {
        if mutants::follows(OldRule::ReplacedMemberNotCompared) {
            return;
        }
        // A member records the history's ID a moment after its first entries.
        let (cluster, histories) = (self.applier.cluster.id, [self.history_id(), 0]);
        let Some(kept) = kept.filter(|it| it.cluster == cluster) else { return };
        if !histories.contains(&kept.history) {
            return self.meet_former_history(kept);
        }
        if self.is_outside_without_history(kept) {
            self.compare_after_force(kept);
        }
        let pending = &mut self.integrity.copies.kept;
        pending.retain(|it| it != kept);
        pending.truncate(KEPT_MAX - 1);
        pending.insert(0, kept.clone());
        self.check_kept_terms();
    }

    /// Whether the sender is no member, and its data from etcd or release 0.2.0 has no history ID. With etcd's flags, an
    /// unknown sender may also be a new member that replays the log.
    fn is_outside_without_history(&self, kept: &KeptTerms) -> bool {
        let cluster = &self.applier.cluster;
        let is_stranger = self.is_self_managed() && cluster.member(kept.member).is_none();
        kept.history == 0 && (is_stranger || cluster.is_removed(kept.member))
    }

    /// Handles a former member of another history. If this cluster was founded again by itself, that member may have
    /// the last copy of the old data. Without `--ringd-restore-backup`, a restore is deliberate, and raises no alarm.
    fn meet_former_history(&mut self, kept: &KeptTerms) {
        let is_empty = matches!(self.history(), History::Bound { origin: EMPTY_ORIGIN, .. });
        let is_accident = self.may_be_founded_by_accident()
            && (!is_empty || self.applier.parent().is_ok_and(|parent| parent == 0));
        if is_accident && !self.is_fork_known() {
            tracing::error!(
                remote_peer_id = %format_args!("{:x}", kept.member),
                remedy = "stop that member, save what you need from its data directory, and disarm the alarm",
                "a retired, suspended or removed member has data from before this cluster was founded again"
            );
            self.note_fork();
        }
        self.compare_after_force(kept);
    }

    /// Makes the alarm due if this cluster was forced, and lacks entries that a member of another history may have
    /// acknowledged.
    fn compare_after_force(&mut self, kept: &KeptTerms) {
        let record = self.applier.history();
        let has_more =
            record.is_some_and(|it| kept.committed.may_have_more_than(&self.applier, it.index));
        if has_more && self.has_forced_history() && !self.is_fork_known() {
            tracing::error!(
                remote_peer_id = %format_args!("{:x}", kept.member),
                remedy = "stop that member, save what you need from its data directory, and disarm the alarm",
                "a member has entries that this cluster has lacked since --force-new-cluster, or is too old for a comparison"
            );
            self.note_fork();
        }
    }

    /// Makes the alarm for a fork due if a former member has committed other entries, or is too old to show that it has not.
    fn check_kept_terms(&mut self) {
        let is_known = self.is_fork_known();
        let (Copies { kept, has_met_fork, .. }, applier) =
            (&mut self.integrity.copies, &self.applier);
        let is_too_old = |it: &KeptTerms| !it.was_compared && it.committed.is_forgotten_by(applier);
        let forked = kept.iter().find(|it| it.committed.contradicts(applier) || is_too_old(it));
        let forked = forked.map(|it| it.member);
        kept.retain(|it| it.committed.index > applier.applied_index() && Some(it.member) != forked);
        if let Some(member) = forked.filter(|_| !is_known && !mutants::follows(OldRule::ForksMix)) {
            tracing::error!(
                remote_peer_id = %format_args!("{member:x}"),
                remedy = "save what you need from its data directory or from member/aside there, and disarm the alarm",
                "a retired, suspended or removed member has committed other entries, or is too old for a comparison; a data directory may have been copied or rolled back"
            );
            *has_met_fork = true;
        }
    }

    /// Takes what `from` says about this process. Returns false if this is a copy.
    fn heed_verdict(&mut self, from: NodeId, status: &Status) -> bool {
        let (id, process) = (self.raft.id().0, self.status().process);
        let Copies { own, refused_by, .. } = &mut self.integrity.copies;
        if status.start.copies.get(&id) == Some(&process) {
            *refused_by = Some(from);
        }
        own.runs_beside =
            status.start.second.get(&id).copied().filter(|it| *it != process).or(own.runs_beside);
        // A copy follows nobody while it waits for that verdict. It cannot judge itself, since only the peer may see a fork.
        !status.start.stored.of(id).is_some_and(|stored| own.chain.has_missed(stored))
    }

    fn is_called_forked(&self, status: &Status) -> bool {
        status.start.forks.get(&self.raft.id().0) == Some(&self.status().process)
    }

    /// On the leader: whether `message` acknowledges entries beyond the end of this log. Its sender has then committed them
    /// in another cluster with the same term, which the terms of adopted data cannot show. That process stays refused.
    pub(super) fn refuses_overtaking(&mut self, from: NodeId, message: &PeerMessage) -> bool {
        let PeerMessage::Raft(raft::Message {
            term, body: Body::AppendAccepted { matched }, ..
        }) = message
        else {
            return false;
        };
        let raft = &self.raft;
        if *matched <= raft.last_index() || *term != raft.term() || !raft.is_leader() {
            return false;
        }
        let Some(status) = self.status_of(from).cloned() else { return false };
        let (overtaking, cluster) = (&mut self.integrity.copies.overtaking, &self.applier.cluster);
        overtaking.insert(from.0, status.process);
        overtaking.retain(|id, _| cluster.member(*id).is_some());
        self.is_forked_from(from, &status)
    }

    fn is_forked_from(&mut self, from: NodeId, status: &Status) -> bool {
        if mutants::follows(OldRule::ForksMix) {
            return false;
        }
        let differs = self.applier.terms().contradicts(self.applier.applied_index(), &status.terms)
            || self.integrity.copies.overtaking.get(&from.0) == Some(&status.process);
        let is_refusing = self.is_called_forked(status);
        let Copies { own, refusing, logged, has_met_fork, .. } = &mut self.integrity.copies;
        *has_met_fork |= differs || is_refusing;
        _ = if differs {
            own.forks.insert(from.0, status.process)
        } else {
            own.forks.remove(&from.0)
        };
        _ = if is_refusing { refusing.insert(from.0) } else { refusing.remove(&from.0) };
        if (differs || is_refusing) && logged.insert(from.0, status.process) != Some(status.process)
        {
            tracing::error!(
                remote_peer_id = %format_args!("{:x}", from.0),
                revision = self.applier.mvcc.current_revision(),
                remedy = "both keep their data; save what you need from the side without a majority, and replace it",
                "refusing a member that has committed other entries; a data directory was copied or rolled back"
            );
        }
        differs || is_refusing
    }

    fn is_refused_process(
        &mut self,
        from: NodeId,
        status: &Status,
        dialled: Option<&Status>,
    ) -> bool {
        let (own, chain) = (&mut self.integrity.copies.own, &status.start.chain);
        let stored = self.applier.starts().of(from.0);
        let is_stored = |it: &Status| stored.is_some() && it.start.chain.last() == stored;
        // Two processes have one token if a full disk could record neither start.
        let other = dialled
            .filter(|it| it.process != status.process && (is_stored(it) || !is_stored(status)));
        let is_copy = own.copies.get(&from.0) == Some(&status.process)
            || stored.is_some_and(|stored| chain.has_missed(stored))
            || other
                .is_some_and(|it| is_stored(it) && it.start.runs_beside == Some(status.process));
        if !is_copy {
            // The other process may have died unnoticed. Its connection then ends soon.
            own.second.extend(other.map(|_| (from.0, status.process)));
            return other.is_some();
        }
        if own.copies.insert(from.0, status.process) != Some(status.process) {
            self.integrity.copies.has_met_fork |= status.start.was_alone;
            tracing::warn!(
                remote_peer_id = %format_args!("{:x}", from.0),
                "refusing a process whose data directory is a copy, or was rolled back"
            );
            if status.start.was_alone {
                tracing::error!(
                    remote_peer_id = %format_args!("{:x}", from.0),
                    remedy = "save what you need from the copy, and disarm the alarm; if no copy has run and no disk was rolled back, late messages from before a restart were the cause",
                    "the refused process was the only voter, and may have taken writes; raising the alarm of type 4"
                );
            }
        }
        true
    }

    /// Whether a committed entry that is not applied yet shows the process of `from` to be a copy. This reads the whole
    /// backlog, so only elections use it.
    pub(super) fn will_refuse_process(&self, from: NodeId) -> bool {
        let Some(status) = self.status_of(from) else { return false };
        let committed = self.raft.unapplied().take_while(|it| it.index <= self.raft.commit_index());
        let alarms = committed.filter(|it| envelope::is_alarm(&it.data));
        let stored = alarms.filter_map(|it| Starts::in_entry(&it.data)?.of(from.0)).last();
        stored.is_some_and(|stored| status.start.chain.has_missed(stored))
            && !mutants::follows(OldRule::CopiesAccepted)
    }

    /// Takes the status of a peer whose history this member does not share. That peer may have seen this member serve. In
    /// a self-managed cluster, only a rollback or a second restore by hand leaves such a member without entries.
    pub(crate) fn check_lost_marker(&mut self, from: NodeId, claim: Claim, status: &Status) {
        let own @ History::Founding { origin, candidate: 0 } = self.history() else { return };
        let has_served = conflict(own, claim) == Some(Conflict::OwnDataLost);
        let stored = status.start.stored.of(self.raft.id().0);
        let has_run = stored.is_some_and(|it| self.integrity.copies.own.chain.has_origin_of(it));
        if has_served && self.is_self_managed() && (origin == EMPTY_ORIGIN || has_run) {
            self.integrity.copies.served_beside = Some(from);
        }
    }

    /// Whether this member was created to join a cluster, and has neither a state nor an entry.
    pub(crate) fn is_blank(&self) -> bool {
        self.has_store() && self.applier.applied_index() == 0 && self.raft.last_index().0 == 0
    }

    /// Whether `claim` shows that this member has served, although it is blank. It has then forgotten all that it has
    /// acknowledged, and would vote for anyone.
    pub(super) fn has_lost_everything(&mut self, from: NodeId, claim: Claim) -> bool {
        let is_lost =
            claim.knows_receiver && self.is_blank() && !mutants::follows(OldRule::CopiesAccepted);
        if is_lost {
            self.integrity.copies.served_beside = Some(from);
        }
        is_lost
    }

    /// Describes the proof, if this member's data directory is a copy or was rolled back.
    pub(crate) fn evidence_of_copy(&self) -> Option<String> {
        let Copies { own, refused_by, served_beside, .. } = &self.integrity.copies;
        if let Some(peer) = served_beside.filter(|_| !mutants::follows(OldRule::CopiesAccepted)) {
            return Some(format!(
                "this data directory is a copy, or was rolled back: it has no entries, but member {:x} has seen its member serve",
                peer.0
            ));
        }
        let stored = self.applier.starts().of(self.raft.id().0);
        let witness = refused_by.or_else(|| {
            let has_missed = stored.is_some_and(|stored| own.chain.has_missed(stored));
            (has_missed && !mutants::follows(OldRule::CopiesAccepted)).then(|| self.raft.id())
        })?;
        Some(format!(
            "this data directory is a copy, or was rolled back: member {:x} knows of another start of its member",
            witness.0
        ))
    }

    /// The members whose committed entries differ from this member's.
    pub(crate) fn forked_members(&self) -> impl Iterator<Item = NodeId> + '_ {
        let Copies { own, refusing, .. } = &self.integrity.copies;
        own.forks
            .keys()
            .chain(refusing.iter().filter(|id| !own.forks.contains_key(id)))
            .map(|id| NodeId(*id))
    }

    /// Confirms this member's start, raises the alarm for a fork, and as the leader stores new starts. Runs once per
    /// heartbeat.
    pub(in crate::node) fn check_copies(&mut self) {
        self.check_kept_terms();
        let confirmed_ms =
            self.leadership().since_ms + CONFIRMING_HEARTBEATS * self.options.heartbeat_ms;
        let is_confirmed =
            confirmed_ms <= self.now_ms && self.hears_leader() && self.is_caught_up();
        let (Copies { own, refusing, logged, .. }, cluster) =
            (&mut self.integrity.copies, &self.applier.cluster);
        own.is_confirmed |= is_confirmed;
        // After a restart, a delayed message of this process looks like that of a copy, and must raise no alarm.
        let stored = self.applier.starts().of(self.raft.id().0);
        own.was_alone &= stored.is_none()
            || stored != own.chain.last()
            || self.raft.configuration().is_sole_voter(self.raft.id());
        let is_member = |id: &u64| cluster.member(*id).is_some();
        own.copies.retain(|id, _| is_member(id));
        own.second.retain(|id, _| is_member(id));
        own.forks.retain(|id, _| is_member(id));
        logged.retain(|id, _| is_member(id));
        refusing.retain(is_member);
        self.forget_reported_fork();
        if self.integrity.copies.has_met_fork || self.forked_members().next().is_some() {
            self.raise_warning_alarm(self.split_alarm());
        }
        let is_informed = self.applier.applied_term() == self.raft.term().0
            && self.applier.applied_index() >= self.integrity.copies.proposed_index;
        if !self.raft.is_accepting() {
            self.integrity.copies.proposed_index = 0;
        } else if is_informed && !self.has_older_members() {
            let new = self.applier.starts().completed(self.new_starts());
            if !new.is_empty() && self.raft.propose(starts::entry(new).into()).is_ok() {
                self.integrity.copies.proposed_index = self.raft.last_index().0;
            }
        }
    }

    /// The confirmed starts that are not stored yet. A single member has no peer that could notice a copy.
    fn new_starts(&self) -> BTreeMap<u64, Start> {
        let members = self.applier.cluster.members().filter(|_| self.peers().next().is_some());
        let start_of = |id: u64| {
            let StartStatus { chain, is_confirmed, .. } = match NodeId(id) {
                id if id == self.raft.id() => &self.integrity.copies.own,
                id => &self.status_of(id).filter(|_| self.is_heard(id))?.start,
            };
            let (start, stored) = (chain.last()?, self.applier.starts().of(id));
            let is_new = stored.is_none_or(|stored| stored != start && !chain.has_missed(stored));
            (*is_confirmed && is_new).then_some((id, start))
        };
        members.filter_map(|member| start_of(member.id)).collect()
    }
}
