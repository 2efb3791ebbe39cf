//! A member's part in a cluster that manages itself: it keeps the reports of its peers, and as the leader it carries out
//! the steps that `crate::autopilot` chooses.

use std::collections::BTreeMap;

use prost::Message;

use crate::apply::envelope::Kind;
use crate::apply::terms::KeptTerms;
use crate::apply::{Notice, spec};
use crate::autopilot::{self, FRESH_MS, REPAIRS_ALARM, REPORTS_MAX};
use crate::autopilot::{Cause, Health, Report, Resize, Situation, State, Step, View, Waiting};
use crate::membership::{Change, ProposedChange};
use crate::mutants::{self, OldRule};
use crate::node::Refusal;
use crate::node::integrity::replacement::Condition;
use crate::node::limits::{GONE_MS, OBSTACLE_LOG_MS, REPORT_INTERVAL_MS, REPORT_KEPT_MS};
use crate::node::{History, Node, StopReason, cluster::members};
use crate::proto::etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction};
use crate::raft::{ConfChange, NodeId, StepError};

#[derive(Default)]
pub(in crate::node) struct Autopilot {
    /// The value of `--ringd-cluster-size`; 0 with ordinary flags.
    size: usize,
    peer_urls: Vec<String>,
    /// The latest report of each process by its ID, and the time of its arrival.
    reports: BTreeMap<u64, (Report, u64)>,
    /// On the leader: the ID of the process that was last reached at each URL of a member, and when.
    reached: BTreeMap<String, (u64, u64)>,
    /// The member whose refusal of a connection was last doubted, and when.
    doubted_removal: Option<(NodeId, u64)>,
    /// When a process at each member's address has last refused a connection as one of another cluster.
    foreign_ms: BTreeMap<NodeId, u64>,
    /// Whether this member, as the leader, finishes repairs that it would not begin.
    finishes_repairs: bool,
    /// The earliest time at which to propose an alarm that stops no request again.
    next_alarm_ms: u64,
    /// On the leader: a request that is not stored yet.
    resize: Option<Resize>,
    /// On the leader: when each member was last known to run.
    running_ms: BTreeMap<u64, u64>,
    /// The log index of this leader's last step.
    step_index: u64,
    /// Since when no member is known to have a state.
    orphaned_since_ms: Option<u64>,
    next_ms: u64,
    obstacle: String,
    next_log_ms: u64,
}

impl Autopilot {
    /// The URLs at which a member says that it runs. They may be newer than the member list.
    pub(in crate::node) fn peer_urls_of(&self, id: u64) -> Option<&[String]> {
        let (report, _) = self.reports.get(&id).filter(|(report, _)| report.size > 0)?;
        Some(&report.peer_urls)
    }
}

impl Node {
    /// Makes this a member of a self-managed cluster. Its peer port must accept only authenticated peers.
    pub fn manage_members(&mut self, size: usize, peer_urls: Vec<String>) {
        (self.cluster.autopilot.size, self.cluster.autopilot.peer_urls) = (size, peer_urls);
    }

    pub(crate) fn finish_open_repairs(&mut self) {
        self.cluster.autopilot.finishes_repairs = true;
    }

    /// On the leader: the URLs of members that a waiting process wants to replace. A round must ask who is there.
    pub(crate) fn urls_to_verify(&self) -> Vec<String> {
        if !self.raft.is_leader() {
            return Vec::new();
        }
        let cluster = &self.applier.cluster;
        let open = self.applier.spec().repairs.iter().filter(|it| it.is_open(cluster));
        let removed = open.map(|repair| &repair.old).filter(|old| cluster.is_removed(old.id));
        let silent =
            cluster.members().chain(removed).filter(|member| !self.is_heard(NodeId(member.id)));
        let claimed = silent.filter(|member| self.fresh_reports().any(|it| it.replaces(member)));
        claimed.flat_map(|member| member.peer_urls.clone()).collect()
    }

    /// Records that the process with the ID `id` has responded at `url`.
    pub(crate) fn note_reached(&mut self, url: &str, id: u64) {
        let (reached, now_ms) = (&mut self.cluster.autopilot.reached, self.now_ms);
        reached.retain(|_, (_, at_ms)| now_ms < *at_ms + FRESH_MS);
        reached.insert(url.to_owned(), (id, now_ms));
    }

    pub fn is_self_managed(&self) -> bool {
        self.cluster.autopilot.size > 0
    }

    /// The number of members that the cluster should have.
    pub fn wanted_size(&self) -> usize {
        let stored = self.applier.spec().size;
        if stored > 0 && self.is_self_managed() { stored } else { self.cluster.autopilot.size }
    }

    /// The pause until this member should exchange reports with its peers again.
    pub fn report_interval_ms(&self) -> u64 {
        if self.hears_leader() {
            REPORT_INTERVAL_MS
        } else {
            self.options.election_ms.min(FRESH_MS / 2)
        }
    }

    /// The URLs of the leader, which should get this member's reports even if DNS does not lead to it.
    pub fn leader_urls(&self) -> &[String] {
        let mut peers = self.peers();
        peers.find(|(id, _)| Some(*id) == self.raft.leader()).map_or(&[], |(_, urls)| urls)
    }

    pub fn report(&self) -> Report {
        let view = View {
            cluster: self.applier.cluster.id,
            history: self.history_id(),
            members: self.applier.cluster.members().cloned().collect(),
            leader: self.raft.leader().filter(|_| self.hears_leader()).map(|id| id.0),
            has_state: self.has_state(),
            is_settled: self.settled_removal().is_some() && !self.is_leaving_history(),
            removed: Vec::new(),
            spec: self.applier.spec().clone(),
            obstacle: self.cluster.autopilot.obstacle.clone(),
        };
        Report {
            name: self.options.name.clone(),
            id: self.raft.id().0,
            peer_urls: self.cluster.autopilot.peer_urls.clone(),
            size: self.cluster.autopilot.size,
            state: State::Member(view),
        }
    }

    /// The ID of the cluster's history; 0 if it is unknown.
    pub fn history_id(&self) -> u64 {
        self.applier.history().map_or(0, |record| record.id)
    }

    fn has_state(&self) -> bool {
        self.applier.applied_index() > 0 || self.snapshots.incoming.is_some()
    }

    /// Like [`Node::respond_to_report`], for a request that may have the terms of a former member.
    pub(crate) fn respond_to_round(
        &mut self,
        request: Report,
        kept: Option<&KeptTerms>,
        now_ms: u64,
    ) -> Report {
        match request.view() {
            Some(_) => self.compare_running_terms(kept),
            None => self.compare_kept_terms(kept),
        }
        self.respond_to_report(request, now_ms)
    }

    /// Handles a peer's request, and returns the response.
    pub fn respond_to_report(&mut self, request: Report, now_ms: u64) -> Report {
        let former = request.waiting().and_then(|waiting| waiting.former).map(|former| former.id);
        let mut response = self.report();
        if let State::Member(view) = &mut response.state
            && view.is_settled
        {
            let successor = former.and_then(|id| view.spec.repair_of(id)).map(|repair| repair.new);
            let asked = former.into_iter().chain(successor).chain([request.id]);
            view.removed = asked.filter(|id| self.applier.cluster.is_removed(*id)).collect();
        }
        self.receive_report(request, now_ms);
        response
    }

    /// Handles the report in a request or in a response.
    pub fn receive_report(&mut self, report: Report, now_ms: u64) {
        self.now_ms = self.now_ms.max(now_ms);
        let (id, own) = (report.id, self.raft.id().0);
        match &report.state {
            State::Command(resize) => {
                if resize.is_some() && self.is_self_managed() && self.raft.is_leader() {
                    self.cluster.autopilot.resize.clone_from(resize);
                }
                return;
            }
            State::Waiting(Waiting { former: Some(former), .. })
                if !former.may_join(self.applier.cluster.id, self.history_id())
                    || self.is_leaving_history() =>
            {
                return;
            }
            // With ordinary flags, the peer port may be open to anyone, and only repairs are served.
            State::Waiting(waiting) if waiting.former.is_some() || self.is_self_managed() => {}
            State::Member(view)
                if view.cluster == self.applier.cluster.id && self.is_self_managed() =>
            {
                if view.leader.is_some() && self.is_other_history(view) {
                    self.meet_other_leader(NodeId(id));
                }
                if view.removed.contains(&own) && !self.believes_removal(id, view) {
                    return;
                }
                if id == own && report.peer_urls != self.cluster.autopilot.peer_urls {
                    return self.meet_own_copy(view, &report.peer_urls);
                }
                // A copy of a connected member must not draw that member's connections to itself.
                let known = self.status_of(NodeId(id)).map(|status| &status.start.peer_urls);
                if known.is_some_and(|urls| !urls.is_empty() && *urls != report.peer_urls)
                    && self.cluster.linked.iter().any(|(other, _)| other.0 == id)
                    && !mutants::follows(OldRule::CopiesAccepted)
                {
                    return;
                }
            }
            // For a member without a state, a peer that has founded another cluster is as good as empty.
            State::Member(view)
                if self.is_self_managed() && !self.has_state() && view.has_state =>
            {
                let state = State::Waiting(Waiting::default());
                return self.receive_report(Report { state, ..report }, now_ms);
            }
            State::Member(view) if self.is_self_managed() => return self.meet_other_cluster(view),
            // With etcd's flags, an empty first member founds a cluster with the old IDs, also after its replacement.
            State::Member(view)
                if view.cluster == self.applier.cluster.id
                    && view.leader.is_some()
                    && self.is_other_history(view) =>
            {
                return self.meet_other_leader(NodeId(id));
            }
            _ => return,
        }
        let report = if self.is_self_managed() { report } else { Report { size: 0, ..report } };
        let Autopilot { reports, .. } = &self.cluster.autopilot;
        if id == own || (reports.len() >= REPORTS_MAX && !reports.contains_key(&id)) {
            return;
        }
        self.change_reports(|reports| drop(reports.insert(id, (report, now_ms))));
    }

    fn is_other_history(&self, view: &View) -> bool {
        let history = self.history_id();
        view.history != history && view.history != 0 && history != 0
    }

    /// Whether this member stays if a forced member says that it was removed. It stays if it goes on serving, or if its
    /// side has already raised the alarm for a second side. Otherwise it gives way, as in etcd.
    fn resists_forced_member(&self) -> bool {
        self.hears_leader()
            || self.raft.configuration().is_sole_voter(self.raft.id())
            || self.integrity.histories.is_forced()
            || self.has_split_alarm()
            // Beside release 0.3.0, this type stands in for it.
            || !self.applier.alarms.get(REPAIRS_ALARM).alarms.is_empty()
    }

    /// Whether committed entries wait to be applied. They may have an alarm or a removal that decides about giving way.
    fn has_unapplied_commits(&self) -> bool {
        self.applier.applied_index() < self.raft.commit_index().0
    }

    /// Handles the word of `sender` that this member was removed. Returns whether this member leaves.
    fn believes_removal(&mut self, sender: u64, view: &View) -> bool {
        // Data from etcd or release 0.2.0 gets no ID while a member is missing. Then only a common leader shows one side,
        // or a removal that this member has applied itself.
        let is_one_side = view.leader.is_some_and(|id| self.raft.leader() == Some(NodeId(id)))
            || self.applier.cluster.is_removed(self.raft.id().0);
        let is_other = self.is_other_history(view)
            || (self.history_id() == 0 && self.has_state() && !is_one_side);
        if is_other && self.has_unapplied_commits() && !self.hears_leader() {
            return false;
        }
        let cluster = &self.applier.cluster;
        let is_outdated = view.members.iter().any(|member| cluster.is_removed(member.id));
        if is_other && (is_outdated || self.resists_forced_member()) {
            // Without a leader there is no alarm, so the line is repeated.
            let is_due = !self.hears_leader() && self.cluster.autopilot.next_log_ms <= self.now_ms;
            if self.raise_warning_alarm(self.split_alarm()) || is_due {
                self.cluster.autopilot.next_log_ms = self.now_ms + OBSTACLE_LOG_MS;
                tracing::error!(
                    remote_peer_id = %format_args!("{sender:x}"),
                    remedy = "both keep their data; stop all members of the wrong side, and move their directories away",
                    "met another side of this cluster, which was continued with --force-new-cluster"
                );
            }
            return false;
        }
        // A forced member gets its new history ID only after its first election.
        let is_believed = !cluster.is_removed(sender);
        self.cluster.is_removal_confirmed |= is_believed;
        is_believed
    }

    /// Handles the refusal of a connection because this member was removed. The refusal names no history, and may come
    /// from a forced member or one that has joined it. In doubt, a self-managed member asks the sender for a report.
    pub(super) fn handle_gone(&mut self, from: NodeId) {
        let is_leader = self.raft.leader() == Some(from);
        let may_stay = self.resists_forced_member() || self.has_unapplied_commits();
        if self.is_self_managed() && !is_leader && may_stay {
            self.cluster.autopilot.doubted_removal = Some((from, self.now_ms));
        } else {
            self.cluster.is_removal_confirmed = true;
        }
    }

    /// The URLs of a member whose word of a removal is in doubt. `--ringd-peers` may not lead to it.
    pub(crate) fn urls_of_remover(&self) -> &[String] {
        let doubted = self.cluster.autopilot.doubted_removal;
        let remover = doubted.filter(|(_, ms)| self.now_ms < ms + FRESH_MS).map(|(id, _)| id);
        self.peers().find(|(id, _)| Some(*id) == remover).map_or(&[], |(_, urls)| urls)
    }

    /// Records that the process at the address of `member` has refused a connection, because it has the member ID `found`
    /// or, without that, another cluster ID. It may serve a second cluster, which only its report can show.
    pub(crate) fn note_foreign_process(&mut self, member: NodeId, found: Option<NodeId>) {
        if found.map_or(self.is_self_managed(), |id| self.applier.cluster.is_removed(id.0)) {
            let (foreign_ms, now_ms) = (&mut self.cluster.autopilot.foreign_ms, self.now_ms);
            foreign_ms.retain(|_, ms| now_ms < *ms + FRESH_MS);
            foreign_ms.insert(member, now_ms);
        }
    }

    /// The URLs at which [`Node::note_foreign_process`] has lately found one.
    pub(crate) fn urls_of_foreign_processes(&self) -> impl Iterator<Item = &String> {
        let is_due = |id: &NodeId| {
            let found_ms = self.cluster.autopilot.foreign_ms.get(id);
            found_ms.is_some_and(|ms| self.now_ms < ms + FRESH_MS)
        };
        self.peers().filter(move |(id, _)| is_due(id)).flat_map(|(_, urls)| urls)
    }

    /// Handles another process of this member. Peers refuse one of the two, but a sole voter needs no peer.
    fn meet_own_copy(&mut self, other: &View, peer_urls: &[String]) {
        let own = self.raft.id();
        let is_alone = self.raft.configuration().is_sole_voter(own)
            || other.members.iter().all(|it| it.is_learner || it.id == own.0);
        if is_alone && self.raise_warning_alarm(self.split_alarm()) {
            tracing::error!(
                peer_urls = peer_urls.join(","),
                remedy = "both keep their data; stop the wrong one",
                "met another process of this member; its data directory was copied"
            );
        }
    }

    /// Handles a member of another cluster with the same secret. One of the two was founded by mistake, as when an empty
    /// process of the size 1 could not reach its peers.
    fn meet_other_cluster(&mut self, other: &View) {
        if !other.has_state || !self.has_state() || mutants::follows(OldRule::OtherClusterIgnored) {
            return;
        }
        let own = &self.applier.cluster;
        // A replacement lowers the number of voters for a moment, and a swap raises it.
        let (voters, wanted) = (own.voters().count(), self.wanted_size());
        let size = if voters > wanted / 2 { voters.max(wanted) } else { voters };
        let voters = other.members.iter().filter(|it| !it.is_learner).count();
        let other_size = if other.spec.size > 0 { voters.min(other.spec.size) } else { voters };
        // The list of a member that has just returned may be old.
        let is_current = self.is_informed()
            && self.hears_leader()
            && (self.raft.is_leader() || self.is_start_stored());
        let is_duplicate = is_current
            && other.leader.is_some()
            && other_size > size
            && other.members.iter().any(|it| own.by_name(&it.name).is_some());
        if self.raise_warning_alarm(self.split_alarm()) {
            tracing::error!(
                other_cluster_id = format!("{:x}", other.cluster),
                remedy = "both keep their data; stop the members of the wrong one, and move their directories away",
                "met another cluster with the same secret or authority"
            );
        }
        // Writes to the smaller cluster would be lost with it.
        if is_duplicate && !self.applier.alarms.active(AlarmType::Corrupt) {
            self.raise_own_alarm(AlarmType::Corrupt as i32);
        }
    }

    /// Proposes an alarm that stops no request, unless it is active or one was just proposed. Returns whether it did.
    pub(in crate::node) fn raise_warning_alarm(&mut self, alarm: i32) -> bool {
        let is_active = self.applier.alarms.all().iter().any(|it| it.alarm == alarm);
        let is_due = self.cluster.autopilot.next_alarm_ms <= self.now_ms && !is_active;
        // Earlier releases and etcd take an unknown alarm for bad health. An unlisted leader without a status runs one of them.
        let is_known = |id| !self.is_stranger(id) || self.status_of(id).is_some();
        if !is_due || self.has_older_members() || !self.raft.leader().is_some_and(is_known) {
            return false;
        }
        self.cluster.autopilot.next_alarm_ms = self.now_ms + self.options.patience_ms;
        self.raise_own_alarm(alarm);
        true
    }

    pub(in crate::node) fn raise_own_alarm(&mut self, alarm: i32) {
        let (action, member_id) = (AlarmAction::Activate as i32, self.raft.id().0);
        let _ =
            self.propose(Kind::Alarm, &AlarmRequest { action, member_id, alarm }.encode_to_vec());
    }

    /// Called before the leader appends a change that a person has asked for. That person replaces the member, so a
    /// repair must not add another one.
    pub(super) fn end_open_repairs(&mut self) -> Result<(), Refusal> {
        if self.is_self_managed() || mutants::follows(OldRule::RepairOutlivesChange) {
            return Ok(());
        }
        if !self.is_informed() {
            // Before its first commit in a term, Raft refuses the change itself.
            let has_committed =
                self.raft.term_at(self.raft.commit_index()) == Some(self.raft.term());
            return if has_committed { Err(Refusal::Later) } else { Ok(()) };
        }
        if let Some(ended) = self.applier.spec().without_open_repairs(&self.applier.cluster) {
            self.take_step(Step::Store(ended));
        }
        Ok(())
    }

    /// Whether this leader has applied its own last step, and all steps of its predecessors.
    fn is_informed(&self) -> bool {
        self.applier.applied_term() == self.raft.term().0
            && self.applier.applied_index() >= self.cluster.autopilot.step_index
    }

    /// Whether this member has waited in vain for a first snapshot, and must become an empty process again.
    pub(crate) fn must_start_over(&self) -> bool {
        // A member may have received the state since its last report, so all reports must be renewed first.
        let since_ms = self.cluster.autopilot.orphaned_since_ms;
        since_ms.is_some_and(|ms| {
            let waited_ms = self.now_ms - ms;
            waited_ms > FRESH_MS && self.is_orphaned(waited_ms >= GONE_MS)
        })
    }

    /// Changes the reports, and makes the transport notice new addresses.
    fn change_reports(&mut self, change: impl FnOnce(&mut BTreeMap<u64, (Report, u64)>)) {
        let urls = |node: &Node| node.peers().map(|(_, urls)| urls.to_vec()).collect::<Vec<_>>();
        let before = urls(self);
        change(&mut self.cluster.autopilot.reports);
        if urls(self) != before {
            self.applier.notices.push(Notice::MembersChanged);
        }
    }

    fn fresh_reports(&self) -> impl Iterator<Item = &Report> {
        let reports = self.cluster.autopilot.reports.values();
        reports.filter(|(_, at_ms)| self.now_ms < at_ms + FRESH_MS).map(|(report, _)| report)
    }

    /// Describes the loss, if too many voters have come back without their data.
    pub fn lost_majority(&self) -> Option<String> {
        let reports: Vec<&Report> = self.fresh_reports().filter(|_| !self.hears_leader()).collect();
        autopilot::lost_majority(self.applier.cluster.members(), &reports)
    }

    /// Returns a cause if this member must end, and join again as a new one. This precedes [`Node::stop_reason`].
    pub fn must_rejoin(&self) -> Option<Cause> {
        let Some(reason) = self.stop_reason() else {
            return self.must_start_over().then_some(Cause::Orphaned);
        };
        let is_damage = match reason {
            StopReason::Removed => {
                return (self.is_self_managed() || self.wants_repair()).then_some(Cause::Removed);
            }
            // The disk has lost what this member acknowledged. An emptied member has no history, and is not meant.
            StopReason::Contradiction(StepError::DataLost { .. }) => {
                self.is_self_managed() || matches!(self.history(), History::Bound { .. })
            }
            // With ordinary flags, the feature gate asks for an exit.
            StopReason::Inconsistent => self.is_self_managed(),
            _ => false,
        };
        (is_damage && self.can_be_repaired()).then(|| Cause::Damaged(reason.to_string()))
    }

    /// Whether this member waits for a first snapshot that no member has any more. A process at another address may
    /// be a mere namesake, so it stands for a member only with `trusts_names`.
    fn is_orphaned(&self, trusts_names: bool) -> bool {
        if self.has_state() || !self.is_self_managed() {
            return false;
        }
        let mut others = self.applier.cluster.members().filter(|it| it.id != self.raft.id().0);
        others.all(|member| {
            let own = self.fresh_reports().filter(|it| it.id == member.id).find_map(Report::view);
            // The member's own report beats that of a namesake. A suspended member may come back with its state.
            let is_there =
                |it: &Report| it.peer_urls.iter().any(|url| member.peer_urls.contains(url));
            let is_empty = |it: &Report| {
                it.replaces(member) && !it.has_damaged_data() && (trusts_names || is_there(it))
            };
            own.map_or_else(|| self.fresh_reports().any(is_empty), |view| !view.has_state)
        })
    }

    pub(in crate::node) fn run_autopilot(&mut self) {
        let now_ms = self.now_ms;
        if now_ms < self.cluster.autopilot.next_ms
            || !(self.is_self_managed()
                || self.integrity.repairs.is_enabled
                || self.cluster.autopilot.finishes_repairs)
        {
            return;
        }
        self.cluster.autopilot.next_ms = now_ms + self.options.heartbeat_ms;
        let is_kept = |at_ms: u64| now_ms < at_ms + REPORT_KEPT_MS;
        if !self.cluster.autopilot.reports.values().all(|(_, at_ms)| is_kept(*at_ms)) {
            self.change_reports(|reports| reports.retain(|_, (_, at_ms)| is_kept(*at_ms)));
        }
        let since_ms = self.cluster.autopilot.orphaned_since_ms.unwrap_or(now_ms);
        self.cluster.autopilot.orphaned_since_ms = self.is_orphaned(true).then_some(since_ms);
        self.continue_repairs();
        if !self.raft.is_leader() {
            self.cluster.autopilot.resize = None;
            self.cluster.autopilot.step_index = 0;
            self.cluster.autopilot.running_ms.clear();
            let loss = self.lost_majority();
            return self.note_obstacle(loss.unwrap_or_default());
        }
        self.note_running_members();
        if !self.is_informed() || !self.raft.is_accepting() || self.disarm_repaired() {
            return;
        }
        if self.has_older_members() {
            let obstacle = "no member is changed while one runs etcd or an earlier release";
            return self
                .note_obstacle(if self.is_self_managed() { obstacle } else { "" }.to_owned());
        }
        match self.next_step() {
            Some(Step::Wait(obstacle)) => self.note_obstacle(obstacle),
            Some(step) => self.take_step(step),
            None => self.note_obstacle(String::new()),
        }
    }

    fn note_obstacle(&mut self, obstacle: String) {
        if !obstacle.is_empty() && self.cluster.autopilot.next_log_ms <= self.now_ms {
            self.cluster.autopilot.next_log_ms = self.now_ms + OBSTACLE_LOG_MS;
            tracing::warn!(reason = obstacle, "the cluster cannot reach its wanted members");
        }
        self.cluster.autopilot.obstacle = obstacle;
    }

    /// A member counts as running when it is first seen, so that a new leader or a new member gets time to be heard.
    fn note_running_members(&mut self) {
        let mut running_ms = std::mem::take(&mut self.cluster.autopilot.running_ms);
        running_ms.retain(|id, _| self.applier.cluster.member(*id).is_some());
        for id in self.applier.cluster.members().map(|member| member.id) {
            let reported_ms =
                self.cluster.autopilot.reports.get(&id).map_or(0, |(_, at_ms)| *at_ms);
            let at_ms = running_ms.entry(id).or_insert(self.now_ms);
            *at_ms = if self.is_heard(NodeId(id)) { self.now_ms } else { reported_ms.max(*at_ms) };
        }
        self.cluster.autopilot.running_ms = running_ms;
        // A suspended member has resumed. Its request must not cost it its place at its next restart.
        let mut reached = std::mem::take(&mut self.cluster.autopilot.reached);
        for member in self.applier.cluster.members().filter(|it| self.is_heard(NodeId(it.id))) {
            reached.retain(|url, _| !member.peer_urls.contains(url));
        }
        self.cluster.autopilot.reached = reached;
    }

    fn next_step(&mut self) -> Option<Step> {
        let resize = self.cluster.autopilot.resize.take();
        // This is the usual case with ordinary flags, and it should cost nothing.
        if !self.is_self_managed()
            && self.cluster.autopilot.reports.is_empty()
            && !self.has_repair_work()
        {
            return None;
        }
        // A new leader may not have looked at the received stores yet.
        self.compare_received_stores();
        let own = self.report();
        let members = self.applier.cluster.members().map(|member| {
            let (id, is_damaged) = (member.id, self.is_reported_damaged(member.id));
            let silent_ms =
                self.now_ms - self.cluster.autopilot.running_ms.get(&id).unwrap_or(&self.now_ms);
            let is_heard = self.is_heard(NodeId(id));
            let report = self.cluster.autopilot.reports.get(&id).map(|(report, _)| report);
            let is_sound = !is_damaged
                && self.store_condition(NodeId(id)) == Condition::Sound
                && (!member.is_learner
                    || (self.is_confirmed_copy(NodeId(id)) && !self.awaits_comparison(NodeId(id))));
            Health {
                member,
                is_healthy: is_heard && self.raft.is_following(NodeId(id)) && is_sound,
                is_heard,
                is_running: silent_ms < FRESH_MS,
                is_gone: silent_ms >= GONE_MS,
                is_damaged,
                report: if id == own.id { Some(&own) } else { report },
            }
        });
        let reached = self.cluster.autopilot.reached.iter();
        let reached = reached.filter(|(_, (_, at_ms))| self.now_ms < at_ms + FRESH_MS);
        let situation = Situation {
            leader: &own,
            cluster: &self.applier.cluster,
            spec: self.applier.spec(),
            members: members.collect(),
            waiting: self.fresh_reports().filter(|report| report.waiting().is_some()).collect(),
            reached: reached.map(|(url, (id, _))| (url.as_str(), *id)).collect(),
            begins_repairs: self.integrity.repairs.is_enabled,
            members_differ: self.applier.alarms.is_corrupt_without_checksum(),
            resize,
            unix_ms: self.unix_ms(),
        };
        situation.next_step()
    }

    /// If Raft refuses a step, it is chosen again later.
    fn take_step(&mut self, step: Step) {
        match step {
            Step::Store(new) => {
                if new.size != self.applier.spec().size {
                    tracing::info!(size = new.size, "storing the wanted size of the cluster");
                }
                let _ = self.raft.propose(spec::entry(&new).into());
            }
            Step::Repair { spec: new, id, is_repeated } => {
                let member = format!("{id:x}");
                tracing::warn!(member, "replacing a damaged member");
                let _ = self.raft.propose(spec::entry(&new).into());
                if is_repeated {
                    tracing::error!(
                        member,
                        "a member is repaired again and again; check its disk and its memory"
                    );
                    if self.applier.alarms.get(REPAIRS_ALARM).alarms.is_empty() {
                        self.propose_alarm(AlarmAction::Activate, id, REPAIRS_ALARM);
                    }
                }
            }
            Step::Change(change) => {
                if let Change::Remove(id) = change {
                    self.warn_of_lost_second_opinion(id);
                }
                self.append_own_change(change);
            }
            Step::Transfer(to) => drop(self.raft.transfer_leadership(NodeId(to))),
            Step::Wait(_) => {}
        }
        self.cluster.autopilot.obstacle.clear();
        self.cluster.autopilot.step_index = self.raft.last_index().0;
    }

    /// Whether the member `id` leaves for a repair, or for a successor that `is_meant`. At a new address, that needs no stored
    /// repair.
    fn is_replaced(&self, id: u64, is_meant: fn(&Waiting) -> bool) -> bool {
        let Some(member) = self.applier.cluster.member(id) else { return false };
        self.applier.spec().repair_of(id).is_some()
            || self
                .fresh_reports()
                .any(|report| report.replaces(member) && report.waiting().is_some_and(is_meant))
    }

    /// Raises the alarm if the member `id`, which is about to be removed, may have the only right data. An empty
    /// successor does not prove that this data is gone, because its disk may be mounted late.
    fn warn_of_lost_second_opinion(&mut self, id: u64) {
        let is_voter = self.applier.cluster.voters().any(|it| it.id == id);
        let (is_replaced, has_data) =
            (self.is_replaced(id, |_| true), self.is_replaced(id, |it| it.has_data));
        let may_have_data = is_voter || has_data;
        let doubt = if may_have_data && self.is_uncompared_since_difference(id) {
            "members have differed, and this one was not compared since"
        } else if may_have_data && is_replaced && self.has_last_second_opinion(id) {
            "only this member could have confirmed a copied store"
        } else {
            return;
        };
        tracing::error!(
            member = format!("{id:x}"),
            remedy = "compare its old data with the cluster, if member/aside or another disk has it, and disarm the alarm",
            "{doubt}; raising the alarm of type 4"
        );
        self.propose_alarm(AlarmAction::Activate, id, self.split_alarm());
    }

    /// Appends a change without etcd's strict check, which would refuse a learner while a voter is down.
    fn append_own_change(&mut self, change: Change) {
        let entry =
            members::change_entry(&self.applier.cluster, &ProposedChange { proposal: 0, change });
        let change = ConfChange::decode(&entry).expect("it was just encoded");
        let _ = self.raft.propose_conf_change(&change);
    }

    pub(in crate::node) fn propose_alarm(
        &mut self,
        action: AlarmAction,
        member_id: u64,
        alarm: i32,
    ) {
        let request = AlarmRequest { action: action as i32, member_id, alarm };
        self.propose_as_leader(None, Kind::Alarm, &request.encode_to_vec());
    }

    /// Disarms a CORRUPT alarm whose member has left with the data that failed a checksum. Returns whether there was one.
    fn disarm_repaired(&mut self) -> bool {
        let is_repaired =
            |id| self.is_self_managed() || self.applier.spec().repair_of(id).is_some();
        let alarms = &self.applier.alarms;
        let raisers = alarms.all().iter().map(|raised| raised.member_id);
        let mut ids = raisers.filter(|id| {
            alarms.is_raised_by_checksum(*id)
                || (mutants::follows(OldRule::MajorityIsRight)
                    && alarms.raised_by(*id, AlarmType::Corrupt))
        });
        let Some(id) = ids.find(|id| self.applier.cluster.is_removed(*id) && is_repaired(*id))
        else {
            return false;
        };
        self.propose_alarm(AlarmAction::Deactivate, id, AlarmType::Corrupt as i32);
        self.cluster.autopilot.step_index = self.raft.last_index().0;
        true
    }
}
