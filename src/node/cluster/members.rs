//! Membership changes. Any member can propose one, the leader appends it unless it puts the quorum at risk, and all
//! members apply it in the same way.
//!
//! Each change is validated twice: by the membership (does the member exist, is its address free) and by Raft (does a
//! voter remain). Both checks depend only on the state at that entry, so all members reach the same result.

use bytes::Bytes;
use smallvec::smallvec;

use crate::apply::terms::Committed;
use crate::apply::{Applier, Outcome, envelope};
use crate::membership::{Change, ChangeError, Cluster, ProposedChange};
use crate::node::integrity::replacement::Condition;
use crate::node::message::Refusal;
use crate::node::requests::proposals::{ProposeError, refusal_of};
use crate::node::{Leadership, Node, OpenError, Output};
use crate::raft::{
    ChangeStep, ConfChange, Configuration, Entry, EntryKind, LogIndex, NodeId,
    ProposeConfChangeError,
};
use crate::store::Corruption;

/// How long a member must have been in continuous contact to count as connected, when a membership change is checked
/// for risks to the quorum. Same as in etcd.
const HEALTH_MS: u64 = 5_000;

fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

/// The Raft configuration (voters and learners) at the applied index. Fails if this release does not support the
/// cluster's feature level.
pub(in crate::node) fn configuration(applier: &Applier) -> Result<Configuration, OpenError> {
    applier.expect_support()?;
    let cluster = &applier.cluster;
    if applier.applied_index() == 0 {
        // A joining member has no configuration until it receives a snapshot.
        return Ok(Configuration::default());
    }
    let Some(encoded) = applier.configuration()? else {
        // No change has been applied yet, so the initial members are the configuration.
        return Ok(Configuration::of_voters(cluster.voters().map(|member| NodeId(member.id))));
    };
    let configuration = Configuration::decode(encoded).map_err(|_| OpenError::Configuration)?;
    // The member list and Raft's configuration are stored separately. Running with two different views would be unsafe.
    let members = cluster.members().map(|member| NodeId(member.id));
    let learners = |id| configuration.is_learner(id) || configuration.learners_next.contains(id);
    let agree = members.eq(configuration.members().iter())
        && cluster.members().all(|member| member.is_learner == learners(NodeId(member.id)));
    if agree { Ok(configuration) } else { Err(OpenError::Configuration) }
}

/// Encodes a membership change as the data of a Raft `ConfChange` entry. `cluster` has the members before the change.
pub fn change_entry(cluster: &Cluster, proposed: &ProposedChange) -> Bytes {
    let step = step_of(cluster, &proposed.change);
    let context = proposed.encode().into();
    ConfChange { steps: smallvec![step], context, ..ConfChange::default() }.encode()
}

/// Encodes a membership change as the data of a Raft `ConfChange` entry, with a flag that makes members enforce
/// `--max-learners` when they apply it, as etcd members do.
pub fn limited_change_entry(cluster: &Cluster, proposed: &ProposedChange) -> Bytes {
    let step = step_of(cluster, &proposed.change);
    let context = proposed.encode_limited().into();
    ConfChange { steps: smallvec![step], context, ..ConfChange::default() }.encode()
}

/// Translates a membership change into the operation on Raft's configuration: add a voter, add a learner, or remove a
/// member.
fn step_of(cluster: &Cluster, change: &Change) -> ChangeStep {
    match change {
        Change::Add(member) if member.is_learner => ChangeStep::AddLearner(NodeId(member.id)),
        Change::Add(member) => ChangeStep::AddVoter(NodeId(member.id)),
        Change::Promote(id) => ChangeStep::AddVoter(NodeId(*id)),
        Change::Remove(id) => ChangeStep::Remove(NodeId(*id)),
        Change::UpdatePeerUrls { id, .. } => {
            // The member keeps its role.
            let is_learner = cluster.member(*id).is_some_and(|member| member.is_learner);
            let step = if is_learner { ChangeStep::AddLearner } else { ChangeStep::AddVoter };
            step(NodeId(*id))
        }
    }
}

/// Whether the data of a `ConfChange` entry can be decoded, and thus applied. That may still return an error to the client.
pub(in crate::node) fn is_decodable_change(entry: &Bytes) -> bool {
    ConfChange::decode(entry)
        .is_ok_and(|change| change.is_leave() || ProposedChange::decode(&change.context).is_some())
}

pub(in crate::node) fn proposed(entry: &Bytes) -> Option<ProposedChange> {
    ProposedChange::decode(&ConfChange::decode(entry).ok()?.context)
}

/// Whether `entry`, the data of a Raft `ConfChange` entry, adds a member.
pub(in crate::node) fn adds(entry: &Bytes) -> bool {
    proposed(entry).is_some_and(|proposed| matches!(proposed.change, Change::Add(_)))
}

/// The proposal id of an entry; 0 if there is none.
pub(in crate::node) fn proposal_of(entry: &Entry) -> u64 {
    match entry.kind {
        EntryKind::Normal => envelope::id_of(&entry.data),
        EntryKind::ConfChange => proposed(&entry.data).map_or(0, |proposed| proposed.proposal),
    }
}

impl Node {
    /// Proposes a membership change. Returns the proposal ID, which appears later in the outcome, or in
    /// `Output::refusals` if the leader rejects the change.
    pub fn propose_change(&mut self, change: Change) -> Result<u64, ProposeError> {
        self.propose_change_for("", change)
    }

    /// Proposes a membership change on behalf of a client, and returns the proposal ID. `token` is the client's auth
    /// token, which an etcd leader requires to promote a learner.
    pub fn propose_change_for(&mut self, token: &str, change: Change) -> Result<u64, ProposeError> {
        self.check_pending_limit()?;
        let id = self.fresh_id();
        if let Change::Promote(member) = change {
            self.note_promotion(id, member, token);
        }
        let proposed = ProposedChange { proposal: id, change };
        let entry = change_entry(&self.applier.cluster, &proposed);
        self.submit(id, EntryKind::ConfChange, entry)?;
        Ok(id)
    }

    /// Appends a membership change if this member is the leader and the change does not risk the quorum.
    pub(in crate::node) fn append_change(&mut self, entry: &Bytes) -> Result<(), Refusal> {
        // Check the size before decoding: the JSON can take many times its size in memory.
        if entry.len() > crate::node::limits::CHANGE_BYTES_MAX {
            return Err(Refusal::Invalid);
        }
        let mut change = ConfChange::decode(entry).map_err(|_| Refusal::Invalid)?;
        let proposed = ProposedChange::decode(&change.context).ok_or(Refusal::Invalid)?;
        if self.etcd_members() > 0 {
            // etcd members enforce `--max-learners` when they apply the change, so ringd members must do the same.
            change.context = proposed.encode_limited().into();
        }
        if !self.raft.is_leader() {
            return Err(Refusal::NotLeader);
        }
        if change.steps.as_slice() != [step_of(&self.applier.cluster, &proposed.change)] {
            // The proposer's member list is older or newer than this leader's.
            return Err(Refusal::Later);
        }
        // An invalid change is appended anyway. It changes nothing, and the client gets the exact error when it is
        // applied.
        if self.applier.cluster.check(&proposed.change).is_ok() {
            self.check_quorum_after(&proposed.change)?;
            if let Change::Promote(learner) = proposed.change
                && !self.may_promote(learner)
            {
                return Err(Refusal::Later);
            }
            if matches!(proposed.change, Change::Add(_) | Change::Remove(_)) {
                self.end_open_repairs()?;
            }
        }
        match self.raft.propose_conf_change(&change) {
            Ok(_) => Ok(()),
            Err(ProposeConfChangeError::Propose(error)) => Err(refusal_of(error)),
            // Raft allows one change at a time, and only after the leader has committed an entry in its term. Both pass
            // soon.
            Err(
                ProposeConfChangeError::Pending { .. }
                | ProposeConfChangeError::NoOwnTermCommit { .. },
            ) => Err(Refusal::Later),
            Err(ProposeConfChangeError::Invalid(_)) => Err(Refusal::NotEnoughStarted),
        }
    }

    /// etcd's strict reconfiguration check, on by default: rejects a change that could cost the cluster its quorum. A
    /// member counts as started when its name is known.
    pub(in crate::node) fn check_quorum_after(&self, change: &Change) -> Result<(), Refusal> {
        let cluster = &self.applier.cluster;
        let is_learner = |id: u64| cluster.member(id).is_some_and(|member| member.is_learner);
        if let Change::Promote(id) = change {
            self.check_learner_ready(NodeId(*id))?;
        }
        if !self.options.strict_reconfig_check {
            return Ok(());
        }
        let started = cluster.voters().filter(|member| !member.name.is_empty());
        let (voters, started) = (cluster.voters().count(), started.count());
        let enough = |voters: usize, started: usize| {
            if started > voters / 2 { Ok(()) } else { Err(Refusal::NotEnoughStarted) }
        };
        match change {
            Change::Add(member) => {
                // Exception for growing from one member to two: the second cannot have started before it is added.
                if !member.is_learner && (voters, started) != (1, 1) {
                    enough(voters + 1, started)?;
                }
                // The new member counts as an absent voter. So does a learner: it may be promoted.
                if voters > 1 && self.voters_connected().count() < majority(voters + 1) {
                    return Err(Refusal::Unhealthy);
                }
            }
            Change::Promote(_) => enough(voters + 1, started + 1)?,
            // Learners do not count towards the quorum.
            Change::Remove(id) if is_learner(*id) => {}
            Change::Remove(id) => {
                let named = cluster.member(*id).is_some_and(|member| !member.name.is_empty());
                enough(voters - 1, started - usize::from(named))?;
                // A member without a store votes, but the cluster cannot go on with only such members.
                let counts =
                    |it: &NodeId| it.0 == *id || self.store_condition(*it) != Condition::Missing;
                // A member that is down may always be removed, since it is not part of the quorum.
                let is_up = self.is_connected_since(NodeId(*id), self.now_ms);
                // The count still includes the member to be removed, hence `<=`.
                if is_up && self.voters_connected().filter(counts).count() <= majority(voters - 1) {
                    return Err(Refusal::Unhealthy);
                }
            }
            Change::UpdatePeerUrls { .. } => {}
        }
        Ok(())
    }

    /// Rejects the promotion of a learner that has not caught up, because writes may have to wait for it once it votes.
    /// This is stricter than etcd, which accepts a learner with 90 % of the log, although the last 10 % can take
    /// minutes.
    fn check_learner_ready(&self, id: NodeId) -> Result<(), Refusal> {
        let is_ready = self.is_heard(id) && self.raft.is_following(id);
        if is_ready { Ok(()) } else { Err(Refusal::LearnerNotReady) }
    }

    /// Returns the voters, including this member, that have been connected without a break for the last `HEALTH_MS`.
    /// Shortly after a leader change the required period is shorter: it starts one election timeout after the change.
    /// The reason is that a new leader did not hear from the other followers before its election.
    fn voters_connected(&self) -> impl Iterator<Item = NodeId> {
        // Followers do not talk to each other, so a new leader has not heard from the others before its election.
        let listens_ms = self.cluster.leadership.since_ms + self.options.election_ms;
        let since_ms = self.now_ms.saturating_sub(HEALTH_MS).max(listens_ms).min(self.now_ms);
        let voters = self.applier.cluster.voters();
        voters
            .map(|member| NodeId(member.id))
            .filter(move |id| self.is_connected_since(*id, since_ms))
    }

    /// Whether adding a member is certain to fail: this member has no leader, and hears too few peers to elect one.
    pub fn is_cut_off(&self) -> bool {
        if !self.options.strict_reconfig_check || self.hears_leader() {
            return false;
        }
        let cluster = &self.applier.cluster;
        let voters = cluster.voters().count();
        let heard = cluster.voters().filter(|member| self.is_heard(NodeId(member.id))).count();
        // With more than three voters, a member can be added although one voter is absent. The other voters are heard
        // only once they start an election, so wait for that.
        let Leadership { leader, since_ms, .. } = self.cluster.leadership;
        let may_elect = leader.is_some() || self.now_ms < since_ms + 2 * self.options.election_ms;
        heard < majority(voters) && !(voters > 3 && may_elect)
    }

    pub(in crate::node) fn hears_leader(&self) -> bool {
        self.raft.leader().is_some_and(|leader| self.is_heard(leader))
    }

    /// Applies a committed change of the configuration.
    pub(in crate::node) fn apply_change(&mut self, entry: &Entry) -> Result<Outcome, Corruption> {
        let (index, term) = (entry.index.0, entry.term.0);
        // `can_append` and `append_change` have decoded the entry before it reached the log.
        let change = ConfChange::decode(&entry.data).expect("an entry was decoded before");
        if change.is_leave() {
            return match self.raft.apply_conf_change(entry.index, &change) {
                Ok(configuration) => {
                    let encoded = configuration.encode();
                    self.applier.apply_configuration(index, term, &encoded)
                }
                Err(_) => Ok(self.applier.refuse_change(index, term, 0, ChangeError::Impossible)),
            };
        }
        let proposed =
            ProposedChange::decode(&change.context).expect("an entry was decoded before");
        let ProposedChange { proposal, change: of_members } = &proposed;
        let mut change = change;
        if let Change::UpdatePeerUrls { .. } = of_members {
            // The member keeps its role. An update from an etcd member does not include the role.
            change.steps = smallvec![step_of(&self.applier.cluster, of_members)];
        }
        let possible = self.applier.cluster.check(of_members).and_then(|()| {
            // An earlier change may have altered the member's role since this one was proposed.
            let fits = change.steps.as_slice() == [step_of(&self.applier.cluster, of_members)];
            if fits { Ok(()) } else { Err(ChangeError::Impossible) }
        });
        let possible = possible.and_then(|()| self.check_learners(&change.context, of_members));
        if let Err(error) = possible {
            // Raft holds back later entries until this change is either applied or skipped.
            self.raft.skip_conf_change(entry.index);
            return Ok(self.applier.refuse_change(index, term, *proposal, error));
        }
        let Ok(configuration) = self.raft.apply_conf_change(entry.index, &change) else {
            let error = ChangeError::Impossible;
            return Ok(self.applier.refuse_change(index, term, *proposal, error));
        };
        let encoded = configuration.encode();
        self.log_change(of_members);
        if let Change::Remove(_) = of_members {
            self.cluster.last_removal = entry.index;
            // The removed member is told only once this commit index is durable; see `settled_removal`.
            self.raft.save_commit();
        } else if let Change::Promote(_) = of_members {
            // Otherwise a crash would bring back the old voters, whose majority may need a member that is lost.
            self.raft.save_commit();
        }
        let outcome = self.applier.apply_change(index, term, &proposed, &encoded)?;
        self.forget_removed_members();
        self.note_learner_record(&proposed);
        let id = self.proposal_id_for(&proposed);
        self.audit_change(id, of_members);
        Ok(Outcome { id, ..outcome })
    }

    /// Enforces `--max-learners` while a membership change is applied: fails if `change` would add one learner too
    /// many. The check runs only if the `ConfChange` entry's `context` requests it. etcd members make the same check,
    /// so `--max-learners` must have the same value on all members.
    fn check_learners(&self, context: &[u8], change: &Change) -> Result<(), ChangeError> {
        let is_learner = matches!(change, Change::Add(member) if member.is_learner);
        let learners = self.applier.cluster.members().filter(|member| member.is_learner).count();
        let is_too_many = learners >= self.cluster.interop.learners_max;
        if ProposedChange::is_limited(context) && is_learner && is_too_many {
            return Err(ChangeError::TooManyLearners);
        }
        Ok(())
    }

    /// Makes this member the only one in its cluster, for when the others are permanently lost. Like etcd, it applies
    /// the entries known to be committed, drops the rest of the log, and commits the removal of all other members. If
    /// one of them comes back, it is told that it was removed.
    pub(in crate::node) fn force_new_cluster(&mut self) -> Result<(), Corruption> {
        let id = self.raft.id();
        self.apply_all()?;
        if self.applier.applied_index() == 0 {
            // This member has not joined a cluster yet.
            return Ok(());
        }
        if self.raft.configuration().is_sole_voter(id) {
            // A sole voter needs no acknowledgements, so its whole log is committed.
            self.raft.commit_all();
            self.apply_all()?;
        }
        if self.applier.cluster.member(id.0).is_none() {
            // This member was removed, or has not applied the entry that adds it. `Life::open` refuses this start.
            return Ok(());
        }
        self.cluster.before_force = self.committed();
        let discarded = self.raft.discard_uncommitted();
        // The lost members may have committed some of them.
        self.log.dropped.add(self.raft.take_dropped());
        // The forced entries must not share an index and a term with entries that the lost members may have.
        self.raft.enter_new_epoch(self.options.seed);
        if self.raft.configuration().is_joint() {
            self.raft.force_conf_change(&ConfChange::leave());
            self.apply_all()?;
        }
        // Promote a surviving learner first, because Raft refuses to remove the last voter.
        let own = self.applier.cluster.member(id.0).filter(|member| member.is_learner);
        let promoted = own.map(|own| Change::Promote(own.id));
        let others: Vec<u64> = self.peers().map(|(id, _)| id.0).collect();
        tracing::warn!(
            commit_index = self.raft.commit_index().0,
            discarded_entries = discarded,
            removed_members = others.len(),
            "forcing a new single-member cluster"
        );
        for change in promoted.into_iter().chain(others.into_iter().map(Change::Remove)) {
            let step = step_of(&self.applier.cluster, &change);
            let context = ProposedChange { proposal: 0, change }.encode().into();
            let forced = ConfChange { steps: smallvec![step], context, ..ConfChange::default() };
            self.raft.force_conf_change(&forced);
            // Raft releases one change at a time, and the next step depends on the resulting members.
            self.apply_all()?;
        }
        self.cluster.forced_to = self.raft.commit_index();
        self.raft.campaign();
        Ok(())
    }

    /// The entries that this forced member had in its old cluster.
    pub(crate) fn committed_before_force(&self) -> &Committed {
        &self.cluster.before_force
    }

    /// Records whether the data directory of this forced member is marked as retired. A marked member serves no client,
    /// because it would refuse its next start.
    pub(crate) fn set_retired(&mut self, is_retired: bool) {
        self.cluster.is_retired = is_retired;
    }

    pub(crate) fn is_retired(&self) -> bool {
        self.cluster.is_retired
    }

    /// Whether the data directory is marked as retired, although the log durably has the forced cluster and its new ID.
    pub(crate) fn can_end_retirement(&self) -> bool {
        self.cluster.is_retired
            && !self.needs_forced_history()
            && self.cluster.forced_to <= self.raft.persisted_index()
            && self.settled_removal().is_some()
    }

    /// Applies all committed entries and discards their outcomes. Only for startup, when no client is waiting.
    fn apply_all(&mut self) -> Result<(), Corruption> {
        let mut output = Output::default();
        loop {
            self.advance_raft();
            if self.requests.committed.is_empty() {
                return Ok(());
            }
            self.apply_committed(self.now_ms, &mut output)?;
        }
    }

    /// Returns the log index of the last applied member removal, once it is safe to tell the removed member, which then
    /// exits. Returns `None` until the commit index in this member's WAL durably covers the removal.
    ///
    /// Before that, a crash could make this member forget that the removal was committed. It might then need the
    /// removed member's vote to commit the removal again.
    pub fn settled_removal(&self) -> Option<LogIndex> {
        (self.log.durable_commit >= self.cluster.last_removal).then_some(self.cluster.last_removal)
    }

    /// Asks the peers whether they know that this member was removed. Does nothing unless this member has applied its
    /// own removal and no longer leads. The question is sent as a PreVote request, which also tells the peers that the
    /// removal is committed. This member keeps running until a peer confirms, because the peers may have no other way
    /// to learn of that commit.
    pub(in crate::node) fn ask_whether_removed(&mut self) {
        let id = self.options.metadata.member_id;
        if self.applier.cluster.is_removed(id) && !self.raft.is_leader() {
            self.raft.ask_in_vain();
        }
    }

    /// The other members, with their peer URLs.
    pub fn peers(&self) -> impl Iterator<Item = (NodeId, &[String])> {
        let own = self.options.metadata.member_id;
        let others = self.applier.cluster.members().filter(move |member| member.id != own);
        // Without a leader, the member list cannot follow new addresses.
        others.map(|it| {
            (NodeId(it.id), self.cluster.autopilot.peer_urls_of(it.id).unwrap_or(&it.peer_urls))
        })
    }

    /// The match index of a follower: its log is known to equal this leader's up to that index.
    pub fn matched(&self, id: NodeId) -> Option<LogIndex> {
        self.raft.matched(id)
    }
}
