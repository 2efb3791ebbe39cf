//! The steps of a leader. Any voter that follows may lead, it may have missed any request, and a member that does not
//! follow may have been silent for any time.

use std::rc::Rc;

use super::disk::{Applied, HISTORY, Room};
use super::host::{Event, Process};
use super::shared::{Shared, subsets};
use super::world::{Action, Successors, World};
use super::{Model, Violation};
use crate::autopilot::{Health, Report, Resize, Situation, Step};
use crate::member::settings::Repair;
use crate::membership::Change;

/// For how long the leader has not heard of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Silence {
    None,
    ElectionTimeout,
    Seconds,
    Minute,
}

/// All that a leader can know.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Knowledge {
    log: Shared<Applied>,
    /// For each member: the longest possible silence, and the reports of the processes with its ID.
    members: Vec<(Silence, Vec<Shared<Report>>)>,
    requests: Vec<Shared<Report>>,
    resize: Option<usize>,
}

#[derive(PartialEq)]
pub struct Choice {
    step: Step,
    /// The member that the step removes or begins to repair, and whether it has been silent for a minute.
    leaving: Option<(u64, bool)>,
    /// The log after the step.
    log: Shared<Applied>,
}

impl Model {
    pub fn lead(&self, world: &World, reports: &[Option<Shared<Report>>], next: &mut Successors) {
        let mut written = world.clone();
        written.commit(world.log.clone());
        if written != *world {
            next.push(Action::Other("a client writes"), written);
        }
        if self.settings.repair == Repair::Nothing && self.setup.sizes[0] == 0 {
            return;
        }
        let knowledge = knowledge(world, reports);
        let mut followers = world.machines.iter().zip(reports).filter(|(it, _)| it.is_following());
        let report = followers.find_map(|(_, report)| report.as_ref()).expect("a majority");
        for choice in self.choices.get(knowledge, |it| Rc::new(self.choices(it))).iter() {
            match choice.step {
                Step::Wait(_) => next.has_obstacle = true,
                // The successor may lead anyway.
                Step::Transfer(_) => {}
                _ => {
                    let action = Action::Leader(Box::new(choice.step.clone()));
                    next.steps.push((action, self.take(world, choice, report)));
                }
            }
        }
    }

    fn choices(&self, knowledge: &Knowledge) -> Vec<Choice> {
        let Knowledge { log, members, requests, resize } = knowledge;
        let mut healths: Vec<Vec<Health>> = vec![Vec::new()];
        for (member, (longest, reports)) in log.cluster.members().zip(members) {
            let silences = [Silence::ElectionTimeout, Silence::Seconds, Silence::Minute];
            let silences = silences.into_iter().filter(|it| it < longest).chain([*longest]);
            let mut options = Vec::new();
            for silence in silences {
                let known = reports.iter().map(|it| Some(&**it));
                options.extend(known.chain(reports.is_empty().then_some(None)).map(|report| {
                    Health {
                        member,
                        is_healthy: silence == Silence::None,
                        is_heard: silence == Silence::None,
                        is_running: silence < Silence::Seconds,
                        is_gone: silence == Silence::Minute,
                        is_damaged: false,
                        report,
                    }
                }));
            }
            let extended = healths
                .iter()
                .flat_map(|it| options.iter().map(|last| [&it[..], &[*last]].concat()));
            healths = extended.collect();
        }
        let mut steps = Vec::new();
        for members in &healths {
            let leaders = members.iter().filter(|it| it.is_heard && !it.member.is_learner);
            for leader in leaders.filter_map(|it| it.report) {
                for heard in subsets(&requests.iter().map(|it| &**it).collect::<Vec<_>>()) {
                    for resize in resize.map(Some).into_iter().chain([None]) {
                        let situation = Situation {
                            leader,
                            cluster: &log.cluster,
                            spec: &log.spec,
                            members: members.clone(),
                            reached: heard.iter().map(|it| (&*it.peer_urls[0], it.id)).collect(),
                            waiting: heard.clone(),
                            begins_repairs: self.settings.repair == Repair::Members,
                            members_differ: false,
                            resize: resize.map(|size| Resize { size, names: Vec::new() }),
                            unix_ms: 0,
                        };
                        let Some(step) = situation.next_step() else { continue };
                        let is_gone =
                            |id| members.iter().any(|it| it.member.id == id && it.is_gone);
                        let leaving = match step {
                            Step::Repair { id, .. } | Step::Change(Change::Remove(id)) => {
                                Some((id, is_gone(id)))
                            }
                            _ => None,
                        };
                        let found = (step, leaving);
                        if !steps.contains(&found) {
                            steps.push(found);
                        }
                    }
                }
            }
        }
        let choice = |(step, leaving)| Choice { log: applied(log, &step), step, leaving };
        steps.into_iter().map(choice).collect()
    }

    /// Commits a step, and checks it against the truth. `report` is one that the leader sends meanwhile.
    fn take(
        &self,
        old: &World,
        choice: &Choice,
        report: &Shared<Report>,
    ) -> Result<World, Violation> {
        let is_managed = self.setup.sizes[0] > 0;
        if !is_managed && self.settings.repair < Repair::Members {
            return Err(Violation::MembersChangedUnasked);
        }
        if let Some((id, is_gone)) = choice.leaving {
            let is_surplus = old.log.cluster.members().len() > old.log.spec.size;
            let is_excused = is_managed && (is_gone || is_surplus);
            for host in old.machines.iter().map(|it| &it.host) {
                let Some(data) = host.disk.data.as_ref().filter(|it| it.id == id) else { continue };
                let has_asked = host.disk.joining_file.is_some();
                if data.is_sound() && !has_asked && !is_excused {
                    return Err(Violation::SoundMemberRemoved);
                }
                if host.disk.room == Room::Lacking && host.request().is_some() && !is_excused {
                    return Err(Violation::RepairWithoutRoom);
                }
            }
        }
        let mut world = old.clone();
        world.commit(choice.log.clone());
        if !world.can_commit() {
            return Err(Violation::MajorityLost);
        }
        if !world.has_last_copy() {
            return Err(Violation::LastCopyLost);
        }
        world.resize.take_if(|size| choice.log.spec.is_pinned && choice.log.spec.size == *size);
        for machine in world.machines.iter_mut().filter(|it| is_managed && !it.is_cut_off) {
            if matches!(machine.host.process, Process::Waiting(..)) {
                let outcomes =
                    self.outcomes(&machine.host, old.backup, Event::Request(report.clone()));
                machine.host = outcomes[0].host.clone();
            }
        }
        Ok(world)
    }
}

fn knowledge(world: &World, reports: &[Option<Shared<Report>>]) -> Knowledge {
    let cluster = &world.log.cluster;
    let connected = || world.machines.iter().filter(|it| !it.is_cut_off);
    let current = || connected().filter_map(|it| it.host.request());
    let members = cluster.members().map(|member| {
        let is_following = world.follows(member.id);
        let running = world.machines.iter().zip(reports);
        // The leader ignores the reports of a copy while it is connected to the original.
        let running = running.filter(|(it, _)| it.is_following() == is_following);
        let own = running.filter_map(|(_, report)| report.as_ref()).chain(current());
        let own: Vec<_> = own.filter(|report| report.id == member.id).cloned().collect();
        let longest = match (is_following, own.is_empty()) {
            (true, _) => Silence::None,
            (false, false) => Silence::Seconds,
            (false, true) => Silence::Minute,
        };
        (longest, own)
    });
    let ended = world.machines.iter().filter_map(|it| it.last_request.as_ref());
    let is_served = |report: &&Shared<Report>| match report.waiting().and_then(|it| it.former) {
        Some(former) => former.may_join(cluster.id, HISTORY),
        None => report.size > 0,
    };
    Knowledge {
        log: world.log.clone(),
        members: members.collect(),
        requests: current().chain(ended).filter(is_served).cloned().collect(),
        resize: world.resize,
    }
}

/// The result of `log` and the entry for `step`.
pub fn applied(log: &Applied, step: &Step) -> Shared<Applied> {
    let mut log = log.clone();
    match step {
        Step::Store(spec) | Step::Repair { spec, .. } => log.spec = spec.clone(),
        Step::Change(change) if log.cluster.check(change).is_ok() => {
            log.cluster.change(change);
            // A member publishes its client URLs before it counts as healthy.
            if let Change::Promote(id) = change {
                log.cluster.member_mut(*id).expect("a member").client_urls = vec![String::new()];
            }
        }
        Step::Change(_) | Step::Transfer(_) | Step::Wait(_) => {}
    }
    Shared::new(log)
}
