//! The leader's next step towards the wanted members.
//!
//! The step depends only on the replicated state and on what the leader has heard lately, so any later leader continues
//! an interrupted repair or resize. The caller asks again only when the previous step is applied.

use super::{Former, Report, Resize, Spec, join_names, name_order};
use crate::membership::{Change, Cluster, Member};
use crate::mutants::{self, OldRule};

const MEMBERS_DIFFER: &str = "no member is replaced while members differ, and none is added or removed; run `ringd repair`, and disarm CORRUPT";

/// The health of one member as the leader sees it. The leader has one too.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Health<'a> {
    pub member: &'a Member,
    /// It responds, has caught up and is not damaged. The data of a learner is also confirmed by the voters.
    pub is_healthy: bool,
    /// It has sent a Raft message within the election timeout.
    pub is_heard: bool,
    /// It was heard, or has sent a report, in the last seconds.
    pub is_running: bool,
    /// It has been silent for much longer than a restart takes.
    pub is_gone: bool,
    /// It has asked to be replaced.
    pub is_damaged: bool,
    pub report: Option<&'a Report>,
}

pub(crate) struct Situation<'a> {
    pub leader: &'a Report,
    pub cluster: &'a Cluster,
    pub spec: &'a Spec,
    pub members: Vec<Health<'a>>,
    /// The recent reports of waiting processes.
    pub waiting: Vec<&'a Report>,
    /// Each URL of a member at which the leader has just reached a waiting process, with the ID of that process.
    pub reached: Vec<(&'a str, u64)>,
    /// Whether a repair may begin. One that has begun is always finished.
    pub begins_repairs: bool,
    /// Whether CORRUPT waits for a person to decide whose data is right.
    pub members_differ: bool,
    pub resize: Option<Resize>,
    pub unix_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Store(Spec),
    /// Store a spec with a new repair of the member `id`. If `is_repeated`, also raise the alarm.
    Repair {
        spec: Spec,
        id: u64,
        is_repeated: bool,
    },
    Change(Change),
    /// The leader has to leave, so the member with this ID must lead.
    Transfer(u64),
    Wait(String),
}

impl Step {
    /// While members differ, a member that leaves may be the only right one, and a new one copies the leader.
    fn changes_members(&self) -> bool {
        !matches!(
            self,
            Step::Store(_) | Step::Change(Change::UpdatePeerUrls { .. }) | Step::Wait(_)
        )
    }
}

impl<'a> Situation<'a> {
    /// Returns `None` if the cluster is as it should be.
    pub fn next_step(&self) -> Option<Step> {
        let rules: &[fn(&Self) -> Option<Step>] = match self.leader.size {
            0 => &[Self::repair, Self::readmit, Self::promote_repaired],
            _ => &[
                Self::store_size,
                Self::repair,
                Self::replace,
                Self::update_address,
                Self::add,
                Self::make_room,
                Self::promote,
                Self::shrink,
            ],
        };
        // A rule that has to wait must not hold up the later ones.
        let (waits, steps): (Vec<Step>, Vec<Step>) =
            rules.iter().filter_map(|rule| rule(self)).partition(|it| matches!(it, Step::Wait(_)));
        let is_held = |step: &Step| self.members_differ && step.changes_members();
        let (held, steps): (Vec<Step>, Vec<Step>) = steps.into_iter().partition(is_held);
        let decision = held.first().map(|_| Step::Wait(MEMBERS_DIFFER.to_owned()));
        steps.into_iter().chain(decision).chain(waits).next()
    }

    fn voters(&self) -> impl Iterator<Item = &Health<'a>> {
        self.members.iter().filter(|it| !it.member.is_learner)
    }

    /// The waiting processes whose IDs can still be added.
    fn joiners(&self) -> impl Iterator<Item = &'a Report> {
        let is_new = |id| self.cluster.member(id).is_none() && !self.cluster.is_removed(id);
        self.waiting.iter().copied().filter(move |report| is_new(report.id))
    }

    /// The joiners that take no member's name.
    fn spares(&self) -> impl Iterator<Item = &'a Report> {
        let is_free = |joiner: &&Report| !self.cluster.members().any(|it| joiner.replaces(it));
        self.joiners().filter(|joiner| joiner.size > 0).filter(is_free)
    }

    /// Whether the other voters could go on without `leaving`.
    fn can_spare(&self, leaving: &Health) -> bool {
        let others = || self.voters().filter(|it| it.member.id != leaving.member.id);
        leaving.member.is_learner
            || others().filter(|it| it.is_healthy).count() > others().count() / 2
    }

    fn remove(&self, leaving: &Health) -> Step {
        if leaving.member.id != self.leader.id {
            return Step::Change(Change::Remove(leaving.member.id));
        }
        let others = self.voters().filter(|it| it.is_healthy && it.member.id != self.leader.id);
        match others.min_by_key(|it| self.rank(it)) {
            Some(successor) => Step::Transfer(successor.member.id),
            None => Step::Wait("no other member can lead".to_owned()),
        }
    }

    /// Whether `joiner` is the process at the address of `member`. An old copy or a stranger can claim any name and ID.
    fn has_address_of(&self, joiner: &Report, member: &Member) -> bool {
        member.peer_urls.iter().any(|url| self.reached.contains(&(url, joiner.id)))
    }

    /// Removes a damaged member. The repair is stored first, so that the member can come back.
    fn repair(&self) -> Option<Step> {
        let has_left = |it: &Health| {
            let is_damaged = |old: Former| old.is_damaged && old.id == it.member.id;
            let mut asking = self.joiners().filter(|joiner| {
                joiner.waiting().and_then(|waiting| waiting.former).is_some_and(is_damaged)
            });
            let is_believed = mutants::follows(OldRule::AnyRequestBelieved);
            !it.is_heard
                && asking.any(|joiner| is_believed || self.has_address_of(joiner, it.member))
        };
        let is_allowed =
            |it: &&Health| self.begins_repairs || self.spec.repair_of(it.member.id).is_some();
        let mut damaged =
            self.members.iter().filter(is_allowed).filter(|it| it.is_damaged || has_left(it));
        let damaged = damaged.find(|it| self.can_spare(it))?;
        let Member { id, name, .. } = damaged.member;
        if *id == self.leader.id || self.spec.repair_of(*id).is_some() {
            return Some(self.remove(damaged));
        }
        let spec = self.spec.with_repair(damaged.member, self.unix_ms);
        Some(Step::Repair { is_repeated: spec.is_repeated(name, self.unix_ms), id: *id, spec })
    }

    /// With ordinary flags: adds the successor of a damaged member, with the name and the URLs of that member.
    fn readmit(&self) -> Option<Step> {
        self.joiners().find_map(|joiner| {
            let former = joiner.waiting()?.former.filter(|it| self.cluster.is_removed(it.id))?;
            let at = self.spec.repairs.iter().position(|repair| repair.old.id == former.id)?;
            let repair = &self.spec.repairs[at];
            let add = Change::Add(Member { id: joiner.id, is_learner: true, ..repair.old.clone() });
            // A repair admits only one member, and an operator may have added one by hand.
            if !repair.is_open(self.cluster) || self.cluster.check(&add).is_err() {
                return None;
            }
            if repair.new == joiner.id {
                return Some(Step::Change(add));
            }
            if !self.has_address_of(joiner, &repair.old)
                && !mutants::follows(OldRule::AnyRequestBelieved)
            {
                return None;
            }
            let mut spec = self.spec.clone();
            spec.repairs[at].new = joiner.id;
            Some(Step::Store(spec))
        })
    }

    fn promote_repaired(&self) -> Option<Step> {
        let mut learners = self.members.iter().filter(|it| it.member.is_learner && it.is_healthy);
        let learner = learners.find(|it| self.spec.replaces_voter(it.member))?;
        Some(Step::Change(Change::Promote(learner.member.id)))
    }

    /// Stores the size that a command asks for, or on which the flags of the members agree.
    fn store_size(&self) -> Option<Step> {
        let store = |size, names, is_pinned| {
            let spec = Spec { size, names, is_pinned, ..self.spec.clone() };
            (spec != *self.spec).then_some(Step::Store(spec))
        };
        if let Some(Resize { size, names }) = self.resize.clone() {
            return store(size, names, true);
        }
        let size = self.leader.size;
        // A learner's flag counts too, because it may be the last voter one day.
        let mut present = self.members.iter().filter(|it| !it.is_gone);
        if !present.all(|it| it.report.map_or(it.member.is_learner, |report| report.size == size)) {
            // Until the flags agree, the cluster keeps the size that it has.
            let voters = self.voters().count();
            return if self.spec.size == 0 { store(voters, Vec::new(), false) } else { None };
        }
        let is_reached = || self.members.len() == size && self.surplus().is_empty();
        let follows_flags = !self.spec.is_pinned || (self.spec.size == size && is_reached());
        follows_flags.then(|| store(size, Vec::new(), false))?
    }

    /// Removes a member that has come back without its data. At another address, it must have been silent for long.
    fn replace(&self) -> Option<Step> {
        let is_replaced = |it: &&Health| {
            let is_anywhere = it.is_gone || mutants::follows(OldRule::NameIsEnough);
            let mut successors = self.joiners().filter(|joiner| joiner.replaces(it.member));
            successors.any(|joiner| is_anywhere || self.has_address_of(joiner, it.member))
        };
        let mut lost = self.members.iter().filter(|it| !it.is_running).filter(is_replaced);
        let lost = lost.find(|it| self.can_spare(it))?;
        Some(self.remove(lost))
    }

    fn update_address(&self) -> Option<Step> {
        // An old copy sends reports too, but its Raft messages are refused.
        self.members.iter().filter(|it| it.is_heard).find_map(|it| {
            let report = it.report.filter(|report| report.size > 0 && report.view().is_some())?;
            let change =
                Change::UpdatePeerUrls { id: report.id, peer_urls: report.peer_urls.clone() };
            (report.peer_urls != it.member.peer_urls).then(|| self.with_urls_of(report, change))?
        })
    }

    /// Returns `change`, which uses the URLs of `report`. If another member has one of them, takes it away first: a
    /// network may give the address of a stopped member to another one.
    fn with_urls_of(&self, report: &Report, change: Change) -> Option<Step> {
        let is_wanted = |url: &String| report.peer_urls.contains(url);
        let mut others = self.members.iter().filter(|it| it.member.id != report.id);
        let Some(holder) = others.find(|it| it.member.peer_urls.iter().any(is_wanted)) else {
            return Some(Step::Change(change));
        };
        if holder.is_running && holder.report.is_none_or(|it| it.peer_urls.iter().any(is_wanted)) {
            return None;
        }
        let peer_urls =
            holder.member.peer_urls.iter().filter(|url| !is_wanted(url)).cloned().collect();
        Some(Step::Change(Change::UpdatePeerUrls { id: holder.member.id, peer_urls }))
    }

    fn add(&self) -> Option<Step> {
        let is_wanted = |name: &String| match self.spec.names.is_empty() {
            true => self.members.len() < self.spec.size,
            false => self.spec.names.contains(name),
        };
        let mut joiners: Vec<&Report> = self.spares().filter(|it| is_wanted(&it.name)).collect();
        joiners.sort_by_key(|joiner| name_order(&joiner.name));
        joiners.into_iter().find_map(|joiner| {
            let Report { id, name, peer_urls, .. } = joiner.clone();
            let learner = Member { id, name, peer_urls, is_learner: true, ..Member::default() };
            self.with_urls_of(joiner, Change::Add(learner))
        })
    }

    /// Removes a learner that was stopped before its promotion, if a spare can take its place.
    fn make_room(&self) -> Option<Step> {
        let gone = self.members.iter().find(|it| it.member.is_learner && it.is_gone)?;
        (self.spec.names.is_empty() && self.spares().next().is_some()).then(|| self.remove(gone))
    }

    fn promote(&self) -> Option<Step> {
        let surplus = self.surplus();
        let is_ready = |it: &&Health| it.member.is_learner && it.is_healthy;
        let ready = self.members.iter().filter(is_ready).map(|it| it.member.id);
        let ready: Vec<u64> =
            ready.filter(|id| surplus.iter().all(|it| it.member.id != *id)).collect();
        // Two voters fail if either does. A single voter therefore waits until it can go on to three at once.
        let is_useful = self.voters().count() > 1 || ready.len() > 1 || !surplus.is_empty();
        ready.first().filter(|_| is_useful).map(|id| Step::Change(Change::Promote(*id)))
    }

    /// The order in which members are kept.
    fn rank(&self, it: &Health<'a>) -> (bool, bool, (usize, &'a str)) {
        let name = &it.member.name;
        // A member without a name was added by hand, and has never started.
        (!self.spec.names.contains(name), it.is_gone || name.is_empty(), name_order(name))
    }

    /// The members that are not wanted, the last by rank first.
    fn surplus(&self) -> Vec<&Health<'a>> {
        let mut members: Vec<&Health> = self.members.iter().collect();
        members.sort_by_key(|it| self.rank(it));
        let kept = match self.spec.names.is_empty() {
            true => self.spec.size,
            false => members.iter().filter(|it| self.spec.names.contains(&it.member.name)).count(),
        };
        members.into_iter().skip(kept).rev().collect()
    }

    fn shrink(&self) -> Option<Step> {
        let surplus = self.surplus();
        if surplus.is_empty() || self.spec.size == 0 {
            return None;
        }
        if let Some(learner) = surplus.iter().find(|it| it.member.is_learner) {
            return Some(self.remove(learner));
        }
        let is_surplus = |it: &Health| surplus.iter().any(|other| other.member.id == it.member.id);
        let kept = self.members.iter().filter(|it| !is_surplus(it));
        let unfit =
            kept.filter(|it| !it.is_healthy || it.member.is_learner).map(|it| &it.member.name);
        let absent = self.spec.names.iter().filter(|name| self.cluster.by_name(name).is_none());
        let missing = join_names(unfit.chain(absent));
        if !missing.is_empty() {
            return Some(Step::Wait(format!(
                "the members that stay must be healthy voters; waiting for {missing}"
            )));
        }
        // Members that are down leave first, so that the majority never depends on them.
        let leaving =
            surplus.iter().min_by_key(|it| (it.is_healthy, it.member.id != self.leader.id))?;
        self.can_spare(leaving).then(|| self.remove(leaving))
    }
}
