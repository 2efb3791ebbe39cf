//! A process without a cluster. It exchanges reports with its peers in rounds, and decides after each round.
//!
//! It joins once a member list has its ID. Its own report is the request for that.
//!
//! The first process by name founds a cluster, with all founders as voters; the others then find their IDs in its list.
//! It does so only if every peer has responded as empty, their number is the wanted size, and each has named the same
//! founders. A process names only one set of founders in its life, so two clusters never share a founder.

use std::collections::{BTreeMap, BTreeSet};

use super::{FRESH_MS, Former, REPORTS_MAX, Report, State, View, Waiting};
use super::{join_member_names, join_names, lost_majority, name_order};
use crate::membership::{self, Cluster, Member};

/// A process founds nothing for this long after its start, and after a member has connected to it. Members dial a
/// missing member more often than that, so a cluster is noticed even if DNS hides it.
const QUIET_MS: u64 = 2_000;

pub(crate) const FORCED: &str = "the cluster was continued with --force-new-cluster, and may lack writes that this data \
                      directory has; to join it, stop this process and move the directory away; to keep the old cluster \
                      instead, stop the forced one, delete the file member/joining, and start this member again";

const GREETED: &str = ", because one has connected to this process; if that lasts, make --ringd-peers lead to it, or \
                       stop it if its data is not needed";

/// Why a member leaves its data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cause {
    Damaged(String),
    Removed,
    /// It waited for a first snapshot that no member has any more.
    Orphaned,
}

/// The result of asking one peer. The error is one line.
#[derive(Clone, Debug)]
pub struct Response {
    pub address: String,
    pub report: Result<Report, String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Ask again. The text says for whom the process waits.
    Wait(String),
    /// Set old data aside, and start as an empty member of this cluster.
    Join(Cluster),
    /// Start this new cluster.
    Found(Cluster),
    /// The ID was added and removed again, or may be in use. Draw a new one, and start over.
    NewId,
    /// An operator has removed this member from a cluster with ordinary flags.
    Removed,
    /// The first founder refuses to found the cluster.
    Refused(String),
}

#[cfg_attr(test, derive(Clone, Debug))]
pub struct Joiner {
    /// The name, ID, URLs and size of this process.
    own: Report,
    waiting: Waiting,
    /// The names of the members of the last cluster that was seen. Each must say that it is empty before a founding.
    last_members: Vec<String>,
    /// When each name last sent a request as a waiting process.
    requesters: BTreeMap<String, u64>,
    /// The ID of the process that may found a cluster with this one.
    first_founder: Option<u64>,
    quiet_from_ms: u64,
    is_greeted: bool,
    /// Whether a member has connected to this process, which is therefore at an address that the cluster knows.
    is_reached: bool,
    leader_urls: Vec<String>,
    is_repair_begun: bool,
    has_met_forced: bool,
    joins_other_history: bool,
}

impl Joiner {
    /// `own.state` must be [`State::Waiting`].
    pub fn new(own: Report, now_ms: u64) -> Joiner {
        Joiner {
            waiting: own.waiting().cloned().unwrap_or_default(),
            own,
            last_members: Vec::new(),
            requesters: BTreeMap::new(),
            first_founder: None,
            quiet_from_ms: now_ms,
            is_greeted: false,
            is_reached: false,
            leader_urls: Vec::new(),
            is_repair_begun: false,
            has_met_forced: false,
            joins_other_history: false,
        }
    }

    pub fn report(&self) -> Report {
        Report { state: State::Waiting(self.waiting.clone()), ..self.own.clone() }
    }

    /// The response to `request`. A namesake of the first founder must not take the agreement for its own.
    pub(crate) fn response_to(&self, request: &Report) -> Report {
        let mut waiting = self.waiting.clone();
        if waiting.founders.first() == Some(&request.name) && self.first_founder != Some(request.id)
        {
            waiting.founders.clear();
        }
        Report { state: State::Waiting(waiting), ..self.own.clone() }
    }

    /// The leader's URLs, if the last round did not reach it. The next round should ask there too.
    pub fn leader_urls(&self) -> &[String] {
        &self.leader_urls
    }

    /// Whether the cluster has agreed to replace the member that this process was.
    pub fn is_repair_begun(&self) -> bool {
        self.is_repair_begun
    }

    /// Whether the last round has shown that a forced cluster has replaced the one that this process's data is from.
    pub(crate) fn has_met_forced(&self) -> bool {
        self.has_met_forced
    }

    /// Whether the last decision to join gives up damaged data for that of a forced cluster.
    pub(crate) fn joins_other_history(&self) -> bool {
        self.joins_other_history
    }

    /// Makes the other founders stop with `reason`.
    pub fn refuse(&mut self, reason: String) {
        self.waiting.refusal = Some(reason);
    }

    /// Records that a member has tried to open a Raft connection to this process.
    pub fn greeted(&mut self, now_ms: u64) {
        (self.quiet_from_ms, self.is_greeted, self.is_reached) = (now_ms, true, true);
    }

    /// Handles the report in a peer's request.
    pub fn receive(&mut self, report: &Report, now_ms: u64) {
        self.requesters.retain(|_, at_ms| now_ms < *at_ms + FRESH_MS);
        match &report.state {
            State::Member(view) => {
                self.is_reached = true;
                self.saw_cluster(view, now_ms);
            }
            State::Waiting(_) if self.requesters.len() < REPORTS_MAX => {
                self.requesters.insert(report.name.clone(), now_ms);
            }
            State::Waiting(_) | State::Command(_) => {}
        }
    }

    fn saw_cluster(&mut self, view: &View, now_ms: u64) {
        (self.quiet_from_ms, self.is_greeted) = (now_ms, true);
        if view.has_state {
            self.last_members = view.members.iter().map(|member| member.name.clone()).collect();
        }
        if let Some(leader) = view.leader.and_then(|id| view.member(id)) {
            self.leader_urls.clone_from(&leader.peer_urls);
        }
    }

    /// Decides from the responses of one round.
    pub fn decide(&mut self, responses: &[Response], now_ms: u64) -> Decision {
        self.has_met_forced = false;
        let own = self.report();
        let mut reports: Vec<&Report> =
            responses.iter().filter_map(|it| it.report.as_ref().ok()).chain([&own]).collect();
        // A peer may respond at several addresses, and this process asks itself too. But a member with the ID of a waiting
        // process runs on a copy of its directory, and must not be overlooked.
        let process = |report: &Report| (report.id, report.view().is_some());
        reports.retain(|report| process(report) != process(&own) || std::ptr::eq(*report, &own));
        reports.sort_by_key(|report| (name_order(&report.name), process(report)));
        reports.dedup_by_key(|report| process(report));
        // A process with data only returns to the cluster that it came from.
        let former = self.waiting.former.unwrap_or_default();
        let is_relevant = |view: &&View| {
            view.cluster == former.cluster || (self.own.size > 0 && former.cluster == 0)
        };
        let mut views: Vec<(u64, &View)> =
            reports.iter().filter_map(|it| Some((it.id, it.view().filter(is_relevant)?))).collect();
        // A forced member must not take a process away from a history that still has a leader.
        let is_own = |view: &View| former.history != 0 && view.history == former.history;
        if views.iter().any(|(_, view)| is_own(view) && view.leader.is_some()) {
            views.retain(|(_, view)| is_own(view) || view.history == 0);
        }
        // The best informed member comes last.
        views.sort_by_key(|(id, view)| {
            (view.leader == Some(*id), view.leader.is_some(), view.has_state)
        });
        self.leader_urls.clear();
        views.iter().for_each(|(_, view)| self.saw_cluster(view, now_ms));
        let views: Vec<&View> = views.into_iter().map(|(_, view)| view).collect();
        if !views.is_empty() {
            return self.join(&views, &reports);
        }
        if let Some(refusal) = reports.iter().find_map(|it| it.waiting()?.refusal.as_ref()) {
            return Decision::Refused(refusal.clone());
        }
        self.founders(responses, &reports, now_ms).unwrap_or_else(Decision::Wait)
    }

    fn join(&mut self, views: &[&View], reports: &[&Report]) -> Decision {
        let (id, former) = (self.own.id, self.waiting.former.unwrap_or_default());
        let is_managed = self.own.size > 0;
        let is_in_use = reports.iter().any(|report| report.id == id && report.view().is_some());
        if is_in_use || views.iter().any(|view| view.removed.contains(&id)) {
            return if is_managed { Decision::NewId } else { Decision::Removed };
        }
        let view = views[views.len() - 1];
        if !former.may_join(view.cluster, view.history) {
            self.has_met_forced = is_managed;
            return if is_managed { Decision::Wait(FORCED.to_owned()) } else { Decision::Removed };
        }
        if is_managed && views.iter().filter_map(|view| view.member(id)).any(|it| self.is_other(it))
        {
            return Decision::NewId;
        }
        if let Some((view, listed)) = views.iter().rev().find_map(|it| Some((it, it.member(id)?))) {
            // The successor has run, so this directory is from before its own replacement.
            if !is_managed && !listed.client_urls.is_empty() {
                return Decision::Removed;
            }
            // A copy has the ID that its original has drawn. The flags alone prove nothing, because they may be outdated.
            if !is_managed && !self.is_reached && !self.is_at_address_of(listed) {
                return Decision::Wait(format!(
                    "waiting for a member to reach this process at {}; stop it if it runs on a copy of a data directory",
                    listed.peer_urls.join(",")
                ));
            }
            let sound = Former { is_damaged: false, ..former };
            self.joins_other_history = !sound.may_join(view.cluster, view.history);
            return Decision::Join(Cluster::restore(view.cluster, view.members.iter().cloned()));
        }
        let is_repaired = |view: &&View| view.spec.repair_of(former.id).is_some();
        self.is_repair_begun |= views.iter().any(is_repaired);
        // A repair admits only one successor.
        let is_left_out = |view: &&View| match view.spec.repair_of(former.id) {
            Some(repair) => view.member(repair.new).is_some() || view.removed.contains(&repair.new),
            None => view.removed.contains(&former.id),
        };
        if !is_managed && views.iter().any(is_left_out) {
            return Decision::Removed;
        }
        Decision::Wait(self.explain(view, reports))
    }

    /// Whether `member`, which has this process's ID, has run before or is elsewhere. This directory is then a copy, or was
    /// rolled back.
    fn is_other(&self, member: &Member) -> bool {
        // A founder whose address has changed keeps its ID, because the first election may need it.
        !member.client_urls.is_empty() || (member.is_learner && !self.is_at_address_of(member))
    }

    fn is_at_address_of(&self, member: &Member) -> bool {
        member.peer_urls.iter().any(|url| self.own.peer_urls.contains(url))
    }

    fn explain(&self, view: &View, reports: &[&Report]) -> String {
        let (own, spec, cluster) = (self.report(), &view.spec, view.cluster);
        // Refused copies look like damaged voters, but a leader has a majority.
        let leads = |it: &&Report| {
            it.view().is_some_and(|own| {
                own.has_state && own.leader == Some(it.id) && own.cluster == cluster
            })
        };
        if let Some(loss) =
            lost_majority(view.members.iter(), reports).filter(|_| !reports.iter().any(leads))
        {
            return loss;
        }
        let Some(leader) = view.leader.and_then(|id| view.member(id)) else {
            let responds = |id| reports.iter().any(|report| report.id == id);
            let missing = view.members.iter().filter(|it| !responds(it.id) && !own.replaces(it));
            let missing = join_member_names(missing);
            let missing = if missing.is_empty() { missing } else { format!(" and for {missing}") };
            return format!("waiting for a leader of cluster {cluster:x}{missing}");
        };
        let is_spare = match spec.names.is_empty() {
            true => view.members.len() >= spec.size,
            false => !spec.names.contains(&own.name),
        };
        let leader = &leader.name;
        match view.members.iter().find(|member| own.replaces(member)) {
            Some(old) if reports.iter().any(|report| report.id == old.id) => {
                format!(
                    "a running member has the name {}; give each member its own --name",
                    old.name
                )
            }
            Some(old) => format!(
                "waiting for the leader {leader} to replace member {:x}, which needs a healthy majority of the others, \
                 and {}",
                old.id,
                match own.size {
                    0 => "--ringd-repair=true on them",
                    _ => "a minute of silence if its address was another",
                }
            ),
            None if own.size > 0 && is_spare && !spec.names.is_empty() => format!(
                "waiting as a spare: `ringd resize` has asked for the members {}",
                join_names(&spec.names)
            ),
            None if own.size > 0 && spec.size > 0 && is_spare => format!(
                "waiting as a spare: cluster {cluster:x} has the wanted size of {} without this member; `ringd resize` changes that",
                spec.size
            ),
            None => format!("waiting for the leader {leader} to add this member"),
        }
    }

    /// Decides on a cluster of `reports`, which are sorted by name and include its own. The error says why it must wait.
    fn founders(
        &mut self,
        responses: &[Response],
        reports: &[&Report],
        now_ms: u64,
    ) -> Result<Decision, String> {
        let silent = responses.iter().filter_map(|it| {
            it.report.as_ref().err().map(|error| format!("{} ({error})", it.address))
        });
        let silent: Vec<String> = silent.collect();
        if !silent.is_empty() {
            let remedy = "; start the other members, or restore a backup if their data is lost";
            let remedy = if self.waiting.former.is_some() { remedy } else { "" };
            return Err(format!("waiting for {}{remedy}", silent.join(", ")));
        }
        let names_of = |is_meant: &dyn Fn(&Report) -> bool| {
            let names = reports.iter().filter(|it| is_meant(it)).map(|report| &report.name);
            Some(join_names(names)).filter(|names| !names.is_empty())
        };
        if let Some(names) = names_of(&|it| it.waiting().is_none_or(|waiting| waiting.has_data)) {
            return Err(format!(
                "no member of the cluster runs, and no new one is founded over the old data of {names}; restore a \
                 backup, or move the data directories away"
            ));
        }
        let names: Vec<String> = reports.iter().map(|report| report.name.clone()).collect();
        if let Some(pair) = names.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(format!("two peers have the name {}; give each its own --name", pair[0]));
        }
        let urls: Vec<&String> = reports.iter().flat_map(|report| &report.peer_urls).collect();
        if let Some(at) = (0..urls.len()).find(|at| urls[..*at].contains(&urls[*at])) {
            return Err(format!("two peers advertise the URL {}", urls[at]));
        }
        let requesters = self.requesters.iter().filter(|(_, at_ms)| now_ms < **at_ms + FRESH_MS);
        let expected = requesters.map(|(name, _)| name).chain(&self.last_members);
        let expected = expected.chain(&self.waiting.founders);
        let missing: BTreeSet<&String> = expected.filter(|name| !names.contains(name)).collect();
        if !missing.is_empty() {
            return Err(format!(
                "waiting for {}, which --ringd-peers does not lead to; if that lasts, check that flag and start them, or \
                 restore a backup if they are lost",
                join_names(missing)
            ));
        }
        let (size, all) = (self.own.size, join_names(&names));
        if let Some(names) = names_of(&|report| report.size != size) {
            return Err(format!(
                "waiting for {names} to have the same --ringd-cluster-size, {size}"
            ));
        }
        if names.len() != size {
            let found = names.len();
            return Err(format!(
                "waiting for exactly {size} first members; --ringd-peers leads to {found}: {all}"
            ));
        }
        if now_ms < self.quiet_from_ms + QUIET_MS {
            let remedy = if self.is_greeted { GREETED } else { "" };
            return Err(format!(
                "{all} are empty; waiting a moment for members of an existing cluster{remedy}"
            ));
        }
        // The earlier first founder may have founded a cluster with this ID.
        if *self.first_founder.get_or_insert(reports[0].id) != reports[0].id {
            return Ok(Decision::NewId);
        }
        self.waiting.founders = names;
        let (founders, own) = (&self.waiting.founders, self.own.id);
        let disagrees =
            |it: &Report| it.id != own && it.waiting().is_none_or(|it| it.founders != *founders);
        if let Some(names) = names_of(&disagrees) {
            return Err(format!("waiting for {names} to find the same first members: {all}"));
        }
        if reports[0].id != own {
            return Err(format!("waiting for {} to found the cluster", reports[0].name));
        }
        Ok(Decision::Found(cluster_of(reports)))
    }
}

fn cluster_of(founders: &[&Report]) -> Cluster {
    let member = |report: &&Report| Member {
        id: report.id,
        peer_urls: report.peer_urls.clone(),
        name: report.name.clone(),
        ..Member::default()
    };
    let id = membership::cluster_id(founders.iter().map(|report| report.id));
    Cluster::restore(id, founders.iter().map(member))
}
