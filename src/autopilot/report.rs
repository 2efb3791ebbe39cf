//! The report that a process sends to its peers, and gets from them in response.

use serde::{Deserialize, Serialize};

use super::{Resize, Spec, join_member_names};
use crate::membership::Member;

/// Maximum total length of a report's name and URLs, which may become part of a log entry.
const NAMES_BYTES_MAX: usize = 4 << 10;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    pub name: String,
    /// The member ID, or the one that a waiting process wants to join with.
    pub id: u64,
    pub peer_urls: Vec<String>,
    /// The value of `--ringd-cluster-size`; 0 without that flag.
    pub size: usize,
    pub state: State,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    Waiting(Waiting),
    Member(View),
    /// The sender is no server. It only wants the response, or also a new size.
    Command(Option<Resize>),
}

/// The state of a process without a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Waiting {
    /// The member that this process was, if it was removed or is damaged.
    pub former: Option<Former>,
    /// Whether its directory has data of a cluster, in place or set aside. It is then not empty.
    pub has_data: bool,
    /// The names of the empty processes with which it agrees to found a cluster.
    pub founders: Vec<String>,
    /// Why it refuses to found the cluster. The other founders stop too.
    pub refusal: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Former {
    /// The cluster ID and the member ID; 0 if they cannot be read.
    pub cluster: u64,
    pub id: u64,
    /// See [`View::history`].
    pub history: u64,
    pub is_damaged: bool,
}

impl Former {
    /// Whether the process may give up its data for that of this cluster. After `--force-new-cluster`, the sound data of
    /// a removed member may have writes that the cluster lacks.
    pub(crate) fn may_join(&self, cluster: u64, history: u64) -> bool {
        let is_same = |own: u64, other: u64| own == 0 || other == 0 || own == other;
        is_same(self.cluster, cluster) && (self.is_damaged || is_same(self.history, history))
    }
}

/// The cluster's state as one member sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    pub cluster: u64,
    /// The ID of the cluster's history, which `--force-new-cluster` changes; 0 if it is unknown.
    pub history: u64,
    pub members: Vec<Member>,
    pub leader: Option<u64>,
    /// False while a new member waits for its first snapshot.
    pub has_state: bool,
    /// Whether this member knows durably of all removals that it has applied.
    pub is_settled: bool,
    /// Those IDs in the request, and of their successors, that were removed for good.
    pub removed: Vec<u64>,
    pub spec: Spec,
    /// On the leader: what keeps it from reaching the wanted members.
    pub obstacle: String,
}

impl Report {
    pub fn encode(&self) -> Vec<u8> {
        // This cannot fail: there are only strings, numbers and lists.
        serde_json::to_vec(self).unwrap_or_default()
    }

    pub fn decode(bytes: &[u8]) -> Option<Report> {
        let report: Report = serde_json::from_slice(bytes).ok()?;
        let bytes =
            report.name.len() + report.peer_urls.iter().map(|it| it.len() + 1).sum::<usize>();
        let is_valid = match &report.state {
            State::Command(resize) => resize.as_ref().is_none_or(|it| it.check().is_ok()),
            _ => report.id != 0,
        };
        (is_valid && bytes <= NAMES_BYTES_MAX).then_some(report)
    }

    /// The report of a command. `id` is a member ID whose removal the responses should confirm, or 0.
    pub fn of_command(id: u64, resize: Option<Resize>) -> Report {
        let state = State::Command(resize);
        Report { name: String::new(), id, peer_urls: Vec::new(), size: 0, state }
    }

    pub fn waiting(&self) -> Option<&Waiting> {
        if let State::Waiting(waiting) = &self.state { Some(waiting) } else { None }
    }

    pub fn view(&self) -> Option<&View> {
        if let State::Member(view) = &self.state { Some(view) } else { None }
    }

    /// Whether the sender waits, and was `member` before it lost or left its data.
    pub(crate) fn replaces(&self, member: &Member) -> bool {
        self.waiting().is_some_and(|waiting| {
            let has_its_name = self.size > 0 && self.name == member.name;
            self.id != member.id
                && (has_its_name || waiting.former.is_some_and(|it| it.id == member.id))
        })
    }

    /// Whether this process waits because its member is suspended or retired.
    pub(crate) fn has_damaged_data(&self) -> bool {
        self.waiting().and_then(|waiting| waiting.former).is_some_and(|former| former.is_damaged)
    }
}

impl View {
    pub fn member(&self, id: u64) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }
}

/// Describes the loss, if `reports` show that too many voters among `members` are without their data.
pub(crate) fn lost_majority<'a>(
    members: impl Iterator<Item = &'a Member>,
    reports: &[&Report],
) -> Option<String> {
    let voters: Vec<&Member> = members.filter(|member| !member.is_learner).collect();
    let is_replaced = |member: &Member| reports.iter().any(|report| report.replaces(member));
    let has_no_state = |member: &Member| {
        reports.iter().any(|it| it.id == member.id && it.view().is_none_or(|view| !view.has_state))
    };
    // The founder was damaged before it sent a first snapshot.
    let is_state_lost = reports.iter().any(|report| report.has_damaged_data())
        && voters.iter().all(|member| is_replaced(member) || has_no_state(member));
    let is_lost = |member: &&&Member| is_state_lost || is_replaced(member);
    let lost: Vec<&Member> = voters.iter().filter(is_lost).copied().collect();
    (!lost.is_empty() && voters.len() - lost.len() <= voters.len() / 2).then(|| {
        format!(
            "the majority is lost: {} of {} voters are empty or damaged ({}); bring their data back, start one \
             remaining member once with --force-new-cluster, or restore a backup",
            lost.len(),
            voters.len(),
            join_member_names(lost)
        )
    })
}

/// Returns the names of the other voters that run, if they and the member `own` are a majority of `cluster`.
pub fn running_majority(cluster: u64, own: u64, reports: &[&Report]) -> Option<String> {
    let has_state = |id: u64| {
        reports.iter().any(|it| it.id == id && it.view().is_some_and(|view| view.has_state))
    };
    let views = reports.iter().filter(|it| it.id != own).filter_map(|it| it.view());
    views.filter(|view| view.has_state && view.cluster == cluster).find_map(|view| {
        let voters = || view.members.iter().filter(|member| !member.is_learner);
        let others = || voters().filter(|it| it.id != own && has_state(it.id));
        let running = others().count() + voters().filter(|it| it.id == own).count();
        (running > voters().count() / 2 && others().count() > 0)
            .then(|| join_member_names(others()))
    })
}
