//! The state of all machines and of the abstract log, and the steps of processes.
//!
//! There is one log, of which only the result is kept. A member either follows, and then has every commit, or it has
//! some earlier result. A commit needs a majority of the voters to follow.

use std::fmt;

use super::disk::{Applied, Backup, Data, Disk, IDS_PER_HOST, Missed, Room};
use super::faults::Fault;
use super::host::{Event, Host, Outcome, Process};
use super::shared::Shared;
use super::{Model, Violation};
use crate::apply::starts::Chain;
use crate::autopilot::{Report, Step};
use crate::config::RestoreBackup;
use crate::member::serving::Round;
use crate::member::waiting::Waiting;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Machine {
    pub host: Host,
    pub is_cut_off: bool,
    /// The request of a process that has ended, while the leader still takes it for fresh.
    pub last_request: Option<Shared<Report>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct World {
    pub machines: Vec<Machine>,
    /// The committed entries. It has no members before a founding.
    pub log: Shared<Applied>,
    /// Whether a majority has had the state, so that writes may have been acknowledged.
    pub has_committed: bool,
    pub backup: Backup,
    /// One bit for each member ID with which a voter has run.
    pub voted_ids: u64,
    /// The size that `ringd resize` has yet to store.
    pub resize: Option<usize>,
    /// Whether a person has removed a member, and has yet to add its successor.
    pub is_addition_due: bool,
    pub faults: usize,
    /// Whether a fault was injected that may need a person.
    pub has_lasting_fault: bool,
}

#[derive(Clone, Debug)]
pub enum Action {
    /// The first field is the position of a machine.
    Process(usize, &'static str),
    Fault(usize, Fault),
    /// A fault after a durable step of the process.
    Interrupted(usize, &'static str, Fault),
    Leader(Box<Step>),
    Other(&'static str),
}

/// What can happen in one state.
#[derive(Default)]
pub struct Successors {
    pub steps: Vec<(Action, Result<World, Violation>)>,
    /// A process of the cluster says what a person must do.
    pub has_advice: bool,
    /// The leader says what keeps it from the wanted members.
    pub has_obstacle: bool,
    /// A step leads out of the model, so nothing is known about healing.
    pub is_boundary: bool,
}

impl Successors {
    pub fn push(&mut self, action: Action, world: World) {
        self.steps.push((action, Ok(world)));
    }
}

impl Machine {
    pub fn new(host: Host) -> Machine {
        Machine { host, is_cut_off: false, last_request: None }
    }

    /// The data of the member that runs here, if others can reach it.
    pub fn reachable(&self) -> Option<&Data> {
        self.host.serving().filter(|_| !self.is_cut_off)
    }

    pub fn is_following(&self) -> bool {
        self.host.process == Process::Serving { is_following: true }
    }
}

impl World {
    pub fn follows(&self, id: u64) -> bool {
        let mut followers = self.machines.iter().filter(|it| it.is_following());
        followers.any(|it| it.host.serving().is_some_and(|data| data.id == id))
    }

    fn is_majority(&self, counts: impl Fn(u64) -> bool) -> bool {
        let voters = || self.log.cluster.voters();
        voters().filter(|it| counts(it.id)).count() > voters().count() / 2
    }

    pub fn can_commit(&self) -> bool {
        self.is_majority(|id| self.follows(id))
    }

    /// Commits an entry with the result `log`.
    pub fn commit(&mut self, log: Shared<Applied>) {
        for Machine { host, .. } in &mut self.machines {
            let Some(data) = &mut host.disk.data else { continue };
            let was_following = host.process == Process::Serving { is_following: true };
            data.is_current = was_following && log.cluster.member(data.id).is_some();
            if data.is_current {
                data.applied = log.clone();
            } else if was_following {
                host.process = Process::Serving { is_following: false };
            }
        }
        self.log = log;
        self.note_voters();
        self.drop_useless_requests();
    }

    fn note_voters(&mut self) {
        for id in self.data().filter(|data| data.has_run).map(|data| data.id).collect::<Vec<_>>() {
            let is_voter = self.log.cluster.member(id).is_some_and(|it| !it.is_learner);
            self.voted_ids |= u64::from(is_voter) << id;
        }
    }

    /// Whether a voter has all acknowledged writes.
    pub fn has_last_copy(&self) -> bool {
        self.log.cluster.voters().any(|voter| {
            self.data().any(|data| data.id == voter.id && data.is_current && data.is_sound())
        })
    }

    pub fn data(&self) -> impl Iterator<Item = &Data> {
        self.machines.iter().filter_map(|it| it.host.disk.data.as_ref())
    }

    /// Replaces the host at `at`. The last request of its process outlives that process.
    pub fn set_host(&mut self, at: usize, host: Host) {
        let machine = &mut self.machines[at];
        let ended = machine.host.request().or(machine.last_request.as_ref());
        let is_renewed = |old: &&Shared<Report>| host.request().is_some_and(|it| it.id == old.id);
        machine.last_request = ended.filter(|old| !is_renewed(old)).cloned();
        machine.host = host;
        self.drop_useless_requests();
    }

    fn drop_useless_requests(&mut self) {
        let cluster = &self.log.cluster;
        for machine in &mut self.machines {
            machine.last_request.take_if(|it| {
                cluster.id == 0 || cluster.member(it.id).is_some() || cluster.is_removed(it.id)
            });
        }
    }

    /// Whether the cluster has acknowledged writes that are still somewhere, or could yet elect a leader.
    fn is_cluster_alive(&self) -> bool {
        let hosts = || self.machines.iter().map(|it| &it.host);
        let exists = |id| {
            self.data().any(|data| data.id == id)
                || hosts().any(|it| it.last_id == id && it.disk.joining_file.is_some())
        };
        let is_founder =
            |data: &Data| data.has_state && data.applied.cluster.id == self.log.cluster.id;
        match self.has_committed {
            true => hosts().any(|host| host.disk.has_state()),
            false => self.data().any(is_founder) && self.is_majority(exists),
        }
    }

    pub fn is_healed(&self, size: usize) -> bool {
        let cluster = &self.log.cluster;
        cluster.members().len() == size
            && cluster.members().all(|it| !it.is_learner && self.follows(it.id))
            && self.resize.is_none()
            && !self.is_addition_due
    }
}

impl Model {
    pub fn successors(&self, world: &World) -> Successors {
        let mut next = Successors::default();
        let can_commit = world.can_commit();
        let leader = world.log.cluster.voters().map(|it| it.id).find(|id| world.follows(*id));
        let reports: Vec<Option<Shared<Report>>> = (world.machines.iter())
            .map(|it| {
                let key = || (it.host.clone(), leader.filter(|_| can_commit && it.is_following()));
                it.reachable()?;
                Some(self.reports.get(key(), |(host, led)| Shared::new(host.member_report(*led))))
            })
            .collect();
        for (at, machine) in world.machines.iter().enumerate() {
            match &machine.host.process {
                Process::Stopped => self.start(world, at, &mut next),
                Process::Waiting(waiting, _) => {
                    self.rounds(world, at, waiting, &reports, &mut next)
                }
                Process::Serving { is_following: false } if !machine.is_cut_off => {
                    self.meet_peers(world, at, &mut next);
                }
                Process::Serving { .. } | Process::Unused => {}
            }
            if machine.last_request.is_some() {
                let mut world = world.clone();
                world.machines[at].last_request = None;
                next.push(Action::Process(at, "is forgotten by the leader"), world);
            }
            self.inject(world, at, None, &mut next);
        }
        if can_commit {
            self.lead(world, &reports, &mut next);
        }
        self.end_faults(world, &mut next);
        next
    }

    fn start(&self, world: &World, at: usize, next: &mut Successors) {
        let host = &world.machines[at].host;
        let is_new =
            host.size == 0 && host.disk.data.is_none() && host.last_id.is_multiple_of(IDS_PER_HOST);
        let added = world.log.cluster.member(host.last_id + 1).filter(|_| is_new);
        let added = added.filter(|member| world.voted_ids >> member.id & 1 == 0);
        let event = Event::Start(added.map(|member| (member.id, world.log.clone())));
        self.happen(world, at, ("starts", event), next);
    }

    fn rounds(
        &self,
        world: &World,
        at: usize,
        waiting: &Shared<Waiting>,
        reports: &[Option<Shared<Report>>],
        next: &mut Successors,
    ) {
        let own = &world.machines[at];
        let (mut peers, mut is_any_silent, mut is_dialled) = (Vec::new(), false, false);
        let url = own.host.url();
        for (other, machine) in world.machines.iter().enumerate().filter(|(it, _)| *it != at) {
            // With etcd's flags there is no DNS name for all peers.
            if own.host.size == 0 && machine.reachable().is_none() {
                continue;
            }
            let response = match &machine.host.process {
                _ if own.is_cut_off || machine.is_cut_off => None,
                Process::Waiting(peer, _) => {
                    Some(self.responses.get((peer.clone(), waiting.clone()), |_| {
                        let request = Round::new(waiting.request().report, Vec::new());
                        Shared::new(Waiting::clone(peer).respond(&request, 0))
                    }))
                }
                _ => reports[other].clone(),
            };
            let view = response.as_ref().and_then(|report| report.view());
            is_dialled |= view.is_some_and(|view| {
                view.members.iter().any(|member| member.peer_urls.contains(&url))
            });
            is_any_silent |= response.is_none();
            peers.extend(response);
        }
        let event = Event::Rounds { peers, is_any_silent, is_dialled };
        self.happen(world, at, ("ends a round", event), next);
    }

    /// A member that does not follow connects to the others. This stands for Raft, and for what `Node` concludes.
    fn meet_peers(&self, world: &World, at: usize, next: &mut Successors) {
        let host = &world.machines[at].host;
        let own = host.serving().expect("a member");
        let cluster = &own.applied.cluster;
        let running = || {
            let running = world.machines.iter().filter_map(Machine::reachable);
            running.filter(|it| it.applied.cluster.id == cluster.id && !has_missed_start(it))
        };
        let witnesses = || running().filter(|it| it.has_state && it.id != own.id);
        if witnesses().any(|it| it.applied.cluster.is_removed(own.id)) {
            return self.happen(world, at, ("learns of its removal", Event::Removed), next);
        }
        if has_missed_start(own) {
            if witnesses().next().is_some() {
                self.happen(world, at, ("is found to be a copy", Event::Retire), next);
            }
            return;
        }
        let is_voter = |id| world.log.cluster.voters().any(|it| it.id == id);
        let can_elect = world.is_majority(|id| running().any(|it| it.id == id))
            && running().any(|it| it.is_current && is_voter(it.id));
        let has_no_state = |member: &crate::membership::Member| {
            let connected = world.machines.iter().filter(|it| !it.is_cut_off);
            let mut requests = connected.filter_map(|it| it.host.request());
            let has_state = running().any(|it| it.id == member.id && it.has_state);
            (!has_state && requests.any(|it| it.replaces(member) && !it.has_damaged_data()))
                || running().any(|it| it.id == member.id && !it.has_state)
                || world.machines.iter().filter_map(Machine::reachable).any(|it| {
                    let name = it.applied.cluster.member(it.id).map(|listed| &listed.name);
                    it.applied.cluster.id != cluster.id
                        && it.has_state
                        && name == Some(&member.name)
                })
        };
        // With a leader, the first snapshot begins before a member gives up.
        if host.size > 0 && !can_elect && !own.has_state && cluster.members().all(has_no_state) {
            self.happen(world, at, ("is orphaned", Event::Orphaned), next);
        }
        if !can_elect || world.log.cluster.member(own.id).is_none() {
            return;
        }
        if own.missed == Some(Missed::Entries) {
            self.happen(world, at, ("is found to have lost entries", Event::Retire), next);
        }
        if !own.has_state && host.disk.room != Room::Enough && !host.disk.asides.is_empty() {
            // The node warns that the snapshot does not fit.
            next.has_advice = true;
            return;
        }
        let data = Data { has_run: true, ..Data::new(own.id, world.log.clone(), true) };
        let mut world = world.clone();
        let machine = &mut world.machines[at];
        machine.host.disk.data = Some(data);
        machine.host.process = Process::Serving { is_following: true };
        world.has_committed |= world.can_commit();
        next.push(Action::Process(at, "catches up"), world);
    }

    fn happen(
        &self,
        world: &World,
        at: usize,
        event: (&'static str, Event),
        next: &mut Successors,
    ) {
        let (verb, host) = (event.0, &world.machines[at].host);
        for outcome in self.outcomes(host, world.backup, event.1).iter() {
            next.has_advice |= outcome.has_advice && at < self.setup.sizes.len();
            let is_futile = match outcome.is_interrupted {
                true => world.faults == self.faults.len(),
                false => outcome.host == *host && outcome.violation.is_none(),
            };
            if is_futile {
                continue;
            }
            match self.after(world, at, outcome) {
                Ok(Some(world)) if outcome.is_interrupted => {
                    self.inject(&world, at, Some(verb), next);
                }
                Ok(Some(world)) => next.push(Action::Process(at, verb), world),
                Ok(None) => next.is_boundary = true,
                Err(violation) => next.steps.push((Action::Process(at, verb), Err(violation))),
            }
        }
    }

    /// Checks what a process has done. Returns `None` if the result is outside the model.
    fn after(&self, old: &World, at: usize, outcome: &Outcome) -> Result<Option<World>, Violation> {
        outcome.violation.map_or(Ok(()), Err)?;
        let (mut world, host) = (old.clone(), &outcome.host);
        // DNS that alternates between two first founders makes the others draw IDs without end.
        let has_namesake = old.machines.len() > self.setup.sizes.len();
        if has_namesake && !old.has_committed && host.last_id % IDS_PER_HOST > 2 {
            return Ok(None);
        }
        assert!(host.last_id % IDS_PER_HOST < IDS_PER_HOST - 1, "IDs are drawn without end: {old}");
        let old_disk = &old.machines[at].host.disk;
        let is_vacated = old_disk.data.is_none() || old_disk.asides != host.disk.asides;
        let old_id = old_disk.data.as_ref().map(|data| data.id).filter(|_| !is_vacated);
        if let Some(data) = host.disk.data.as_ref().filter(|data| Some(data.id) != old_id) {
            // A learner has acknowledged nothing that counts, so its directory may be made again.
            let is_spent = old.voted_ids >> data.id & 1 == 1;
            let mut others = old.machines.iter().enumerate().filter(|(other, _)| *other != at);
            if is_spent
                || others
                    .any(|(_, it)| it.host.disk.data.as_ref().is_some_and(|it| it.id == data.id))
            {
                return Err(Violation::IdUsedTwice);
            }
            if data.has_state {
                if old.is_cluster_alive() {
                    // An empty process of the size 1 that finds no peer looks like a first installation.
                    let is_excused = host.size == 1 && old.has_lasting_fault;
                    return if is_excused { Ok(None) } else { Err(Violation::SecondCluster) };
                }
                if !outcome.is_restored && self.must_restore(old) {
                    return Err(Violation::BackupIgnored);
                }
                world.commit(data.applied.clone());
                (world.has_committed, world.resize) = (false, self.setup.resize);
            }
        }
        // A removed member draws an ID at each start, and gives it up. The next one can have its number.
        let is_given_up = old_disk.joining_file.is_some()
            && host.disk.joining_file.is_none()
            && old_id.is_some_and(|id| id != host.last_id)
            && old.log.cluster.member(host.last_id).is_none()
            && !old.log.cluster.is_removed(host.last_id);
        world.set_host(at, Host { last_id: host.last_id - u64::from(is_given_up), ..host.clone() });
        world.note_voters();
        if old.has_last_copy() && !world.has_last_copy() {
            return Err(Violation::LastCopyLost);
        }
        Ok(Some(world))
    }

    /// Whether it would be wrong to found an empty cluster.
    fn must_restore(&self, world: &World) -> bool {
        match self.settings.restore {
            RestoreBackup::Ignore => false,
            // These also serve a first installation, whose backup does not exist yet.
            RestoreBackup::Stop | RestoreBackup::IfPresent => world.backup == Backup::Filled,
            RestoreBackup::Latest | RestoreBackup::Timeline(_) => self.settings.backs_up,
        }
    }
}

/// Whether the start tokens give a directory away. The cluster has stored the second start of each member.
fn has_missed_start(data: &Data) -> bool {
    data.missed.is_some_and(|missed| {
        let first = Chain::default().extended(1, None);
        let second = first.extended(2, first.last());
        let stored = second.last().expect("a start");
        let restored = if missed == Missed::Start { first } else { second };
        restored.extended(3, restored.last()).has_missed(stored)
    })
}

impl fmt::Display for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "members")?;
        for member in self.log.cluster.members() {
            write!(f, " {}{}", member.id, if member.is_learner { "L" } else { "" })?;
        }
        for Machine { host, .. } in &self.machines {
            let Disk { data, asides, .. } = &host.disk;
            write!(f, " | m{}@{} ", host.name, host.address)?;
            match &host.process {
                Process::Unused => write!(f, "unused"),
                Process::Stopped => write!(f, "stopped"),
                Process::Waiting(_, report) => write!(f, "waits as {}", report.id),
                Process::Serving { is_following: true } => write!(f, "follows"),
                Process::Serving { is_following: false } => write!(f, "runs"),
            }?;
            if let Some(data) = data {
                write!(f, ", {} {}", if data.has_state { "data" } else { "empty" }, data.id)?;
            }
            if !asides.is_empty() {
                write!(f, ", {} aside", asides.len())?;
            }
        }
        Ok(())
    }
}
