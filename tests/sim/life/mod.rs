//! Runs in which data is damaged, lost, copied or rolled back, and in which members are repaired and replaced.
//!
//! ```text
//! faults.rs       what happens to disks, directories and clocks
//! diverge.rs      wrong data under valid checksums
//! first_start.rs  empty hosts with etcd's flags
//! operator.rs     a person who resizes the cluster, and repairs it by hand
//! forced.rs       a person who forces a new cluster
//! before_force.rs the steps that prepare a forced start
//! ledger.rs       writes that are followed into every data directory
//! checks.rs       what must hold at all times, and at the end
//! recovery.rs     when a cluster may need a person
//! scripted.rs     rare cases, step by step
//! ```
//!
//! The seed decides whether a run is *reckless*. A run that is not keeps a majority of sound volumes, and boots only
//! copies that every member can recognise. It has all clients and all checks of the other runs. A reckless run may fork
//! the history or lose the majority, so no single model describes it, and the ledger takes the clients' place.

mod before_force;
mod checks;
mod diverge;
mod faults;
mod first_start;
mod forced;
mod ledger;
mod operator;
mod recovery;
mod scripted;

use std::collections::{BTreeMap, BTreeSet};

use ringd::node::Node;
use ringd::proto::etcdserverpb::AlarmType;

use crate::params::{Fault, Params};
use crate::random::Random;
use crate::volume::Image;
use crate::world::{Event, World};
pub use faults::LifeFault;
use ledger::Ledger;
use operator::Task;

/// Interval of the ledger's writes, the operator's steps and the checks.
const TICK_US: u64 = 400_000;

#[derive(Clone, Debug)]
pub struct LifeParams {
    pub is_managed: bool,
    /// The value of `--ringd-repair`, if it is given.
    pub repair: Option<bool>,
    pub is_reckless: bool,
    pub has_stale_dns: bool,
    /// Whether the cluster begins with one member, which keeps its first flags when the cluster grows.
    pub grows_from_one: bool,
    fault_every_us: u64,
    weights: Vec<u64>,
    /// The damage that the leader gets while it is down after a rollback or a copy. It may have a fork's only entries.
    pub hidden_leader_fault: Option<LifeFault>,
    /// If set, the first fault also sends another host into a crash loop with this period.
    crash_loop_us: Option<u64>,
    /// Whether most faults are rollbacks and copies. Among all other faults, they rarely lead to a fork.
    pub forks_often: bool,
    /// Whether the scrubber finds damage within seconds. Otherwise mostly requests do, until the faults end.
    pub scrubs_soon: bool,
    /// Whether a person always forces a new cluster at the end.
    ends_forced: bool,
    focus: Option<Focus>,
    /// Whether clients disarm every alarm, as a tired person does. That hides the alarms that should end by themselves.
    disarms_blindly: bool,
}

/// A combination of settings and faults that random weights rarely give. A run with a focus has mostly these faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Focus {
    /// Read errors of the store pass while no store is replaced, so CORRUPT must end by itself.
    PassingErrors,
    /// A machine fails in the middle of its member's replacement, and a person adds another one.
    InterruptedRepairs,
    /// All volumes are lost, and the cluster restores itself from its backup.
    TotalLoss,
}

impl LifeParams {
    fn focus_on(&mut self, focus: Focus) {
        self.focus = Some(focus);
        match focus {
            Focus::PassingErrors => self.repair = Some(false),
            Focus::InterruptedRepairs => self.repair = Some(true),
            Focus::TotalLoss => {
                (self.is_managed, self.is_reckless, self.grows_from_one) = (true, true, false)
            }
        }
    }
}

impl Params {
    /// Turns the parameters of an ordinary run into those of a run with the faults of this module.
    pub fn add_life(&mut self, random: &mut Random) {
        let (is_managed, is_reckless) = (random.one_in(2), random.one_in(2));
        let grows_from_one = is_managed && is_reckless && random.one_in(6);
        let weight = |_| if random.one_in(2) { 0 } else { 1 + random.below(8) };
        let mut life = LifeParams {
            weights: LifeFault::ALL.iter().map(weight).collect(),
            is_managed,
            repair: random.pick(&[None, None, Some(true), Some(true), Some(true), Some(false)]),
            is_reckless,
            has_stale_dns: random.one_in(2),
            grows_from_one,
            fault_every_us: random.pick(&[1_500_000, 4_000_000, 10_000_000]),
            hidden_leader_fault: None,
            crash_loop_us: None,
            forks_often: false,
            scrubs_soon: false,
            ends_forced: false,
            focus: None,
            disarms_blindly: false,
        };
        self.members = if grows_from_one { 1 } else { random.pick(&[3, 3, 3, 3, 3, 5]) };
        (self.disaster, self.large_from_us, self.backs_up) = (None, None, random.one_in(3));
        let damage = [None, Some(LifeFault::RotLog), Some(LifeFault::RotStore)];
        life.hidden_leader_fault = random.pick(&damage).filter(|_| is_reckless);
        life.crash_loop_us = random.one_in(4).then(|| random.between(300_000, 4_000_000));
        life.forks_often = is_reckless && random.one_in(4);
        life.scrubs_soon = random.one_in(3);
        if !is_reckless && random.one_in(6) {
            life.focus_on(if is_managed {
                Focus::PassingErrors
            } else {
                Focus::InterruptedRepairs
            });
        }
        life.disarms_blindly = life.focus.is_none() && random.one_in(4);
        self.life = Some(life);
        self.older = if is_managed { 0 } else { self.older };
        // The runs are long, so the load is light.
        (self.clients, self.think_us) = (self.clients.min(2), self.think_us.max(200_000));
        self.fault_every_us = self.fault_every_us.max(2_000_000);
        if is_reckless {
            (self.clients, self.lockers, self.candidates, self.observers) = (0, 0, 0, 0);
        }
        for (fault, weight) in Fault::ALL.iter().zip(&mut self.fault_weights) {
            match fault {
                // The operator of this module changes the members.
                Fault::Add | Fault::Promote | Fault::Remove => *weight = 0,
                Fault::Crash => *weight += 1,
                _ => {}
            }
        }
    }

    /// Turns the parameters of an ordinary run into those of a run in which a sound cluster is given up.
    pub fn add_forced_start(&mut self, random: &mut Random) {
        self.add_life(random);
        let life = self.life.as_mut().expect("it was just added");
        (life.is_managed, life.is_reckless, life.ends_forced) = (!random.one_in(4), true, true);
        (life.grows_from_one, life.fault_every_us) = (false, u64::MAX / 100);
        (self.members, self.older) = (random.pick(&[3, 5]), 0);
        (self.clients, self.lockers, self.candidates, self.observers) = (0, 0, 0, 0);
    }

    /// Turns the parameters of an ordinary run into those of a run that loses all volumes.
    pub fn add_total_loss(&mut self, random: &mut Random) {
        self.add_life(random);
        self.life.as_mut().expect("it was just added").focus_on(Focus::TotalLoss);
        (self.members, self.older, self.backs_up) = (3, 0, true);
        (self.clients, self.lockers, self.candidates, self.observers) = (0, 0, 0, 0);
    }

    /// Whether one model describes all members.
    pub fn has_model(&self) -> bool {
        self.life.as_ref().is_none_or(|life| !life.is_reckless)
    }

    pub fn clients_disarm(&self, alarm: i32) -> bool {
        alarm == AlarmType::Nospace as i32 || self.life.as_ref().is_none_or(|it| it.disarms_blindly)
    }

    pub fn is_managed(&self) -> bool {
        self.life.as_ref().is_some_and(|life| life.is_managed)
    }
}

pub enum LifeEvent {
    Fault,
    /// A second fault, on the host that has just begun to recover from one.
    Again(LifeFault),
    Tick,
    /// The process crashes and is started again, until `until_us`.
    CrashLoop {
        period_us: u64,
        until_us: u64,
    },
    /// The member crashes, and stays down until it has fallen behind the leader.
    Outage,
    /// The machine stays down while a person replaces its member.
    ReplacedWhileDown,
    /// A passing read error ends.
    DiskRecovers,
    /// A person stops a process that should never have been started.
    StopStray,
    BackupMounted,
}

/// The faults that the simulator has injected so far. A check makes an exception only after one of these faults. The
/// members' behaviour can restrict an exception, but never create one.
#[derive(Default)]
pub struct Injected {
    /// The members that can never go on: their volume was lost or rolled back, or their log is damaged.
    lost: BTreeSet<u64>,
    /// The members that have had a passing read error, or a copy that nobody could recognise. No majority counts on them.
    doubtful: BTreeSet<u64>,
    /// The members that have had a copy that nobody could recognise.
    copied: BTreeSet<u64>,
    /// The members that have had an empty namesake.
    imitated: BTreeSet<u64>,
    /// Whether a copy, a rollback or a second founding may have gone unnoticed.
    may_have_forked: bool,
    /// Whether a lasting fault has come while the majority could spare no member.
    may_be_stopped: bool,
    /// The time of the last such fault.
    last_risk_us: Option<u64>,
    has_diverged: bool,
    /// The time at which a store has first got a wrong key.
    first_wrong_us: u64,
    /// The applied index at which a store has first got a wrong key.
    first_wrong_index: u64,
    /// Whether a fault or the operator has hit the last right store after that.
    has_lost_witnesses: bool,
    /// A snapshot has replaced the last right store, so only a person can bring the right data back.
    has_overtaken_witness: bool,
    /// Whether an only voter was stopped while it had learners. Its late messages look like those of a copy.
    has_stopped_sole_voter: bool,
    has_lost_everything: bool,
    /// Whether single faults have added up to the loss of every state. The next founding begins a second timeline.
    has_lost_each_volume: bool,
    has_crash_loop: bool,
    /// For each member, the writes that it had applied, but not yet checkpointed, when its log was damaged. With
    /// `--ringd-repair=false`, all that it had applied when damage ended it.
    only_in_damaged_log: BTreeMap<u64, BTreeSet<u64>>,
    /// The writes whose commit the acknowledging host has forgotten, because of a crash, a rollback or a lost volume.
    forgotten_commits: BTreeSet<u64>,
    /// The writes that a rollback or a lost volume has left only on hosts that are gone, or in data that was set aside.
    /// Also those of copies that were taken away before their first contact.
    on_no_host: BTreeSet<u64>,
    /// The members that the operator has removed.
    unwanted: BTreeSet<u64>,
}

#[derive(Default)]
pub struct LifeState {
    injected: Injected,
    pub ledger: Ledger,
    wrong_key: Option<diverge::WrongKey>,
    task: Option<Task>,
    /// Whether a person has given up the cluster, and does nothing but force a new one.
    is_given_up: bool,
    /// The number of members that the operator wants.
    size: usize,
    /// The latest snapshot of each host's volume.
    images: BTreeMap<u64, Image>,
    /// The data directories of hosts that have left the simulation.
    pub shelved: Vec<Image>,
    /// Whether a member has received a store, which the leader then has to compare.
    pub has_copied_store: bool,
    /// The peer URLs of the learners that a person has added, and that were lost before their promotion.
    unpromoted: BTreeSet<Vec<String>>,
    /// For each member that may still be replaced for damage: when it was last seen unhealthy.
    unhealthy_us: BTreeMap<u64, u64>,
    /// The removals that were checked.
    removed: BTreeSet<u64>,
    /// When a leader last appended each member's removal. No later fault can keep that entry from being committed.
    removal_us: BTreeMap<u64, u64>,
    /// When each member was first seen in a list.
    listed_us: BTreeMap<u64, u64>,
    /// The time of the last turn of each member.
    served_us: BTreeMap<u64, u64>,
    /// For each host, the term and the index up to which its own changes of members were checked.
    checked_changes: BTreeMap<u64, (u64, u64)>,
    /// For each host and member: the stored token of that member, and the applied index at which it was first seen.
    tokens: BTreeMap<(u64, u64), (u64, u64)>,
}

impl World {
    pub fn begin_life(&mut self) {
        let Some(life) = &self.params.life else { return };
        self.life.size = self.params.members as usize;
        self.committed_history.may_be_damaged = true;
        self.plan(life.fault_every_us, 0, Event::Life(LifeEvent::Fault));
        self.plan(0, 0, Event::Life(LifeEvent::Tick));
    }

    fn life_params(&self) -> &LifeParams {
        self.params.life.as_ref().expect("the run has a life")
    }

    pub fn life_event(&mut self, id: u64, event: LifeEvent) {
        match event {
            LifeEvent::Fault => self.next_life_fault(),
            LifeEvent::Again(fault) => self.inflict_on(id, fault),
            LifeEvent::Tick => {
                self.write_ledger();
                self.operate();
                self.check_life();
                self.plan(self.now_us + TICK_US, 0, Event::Life(LifeEvent::Tick));
            }
            LifeEvent::CrashLoop { period_us, until_us } => {
                self.continue_crash_loop(id, period_us, until_us)
            }
            LifeEvent::Outage => self.begin_outage(id),
            LifeEvent::ReplacedWhileDown => self.replace_while_down(id),
            LifeEvent::DiskRecovers => {
                if let Some(member) = self.members.get_mut(&id) {
                    member.log_disk.end_passing_errors();
                    member.store_disk.end_passing_errors();
                }
            }
            LifeEvent::StopStray if self.members.get(&id).is_some_and(|it| it.is_stray) => {
                self.retire(id)
            }
            LifeEvent::StopStray => {}
            LifeEvent::BackupMounted => self.archive.is_unmounted = false,
        }
    }

    pub fn nodes(&self) -> impl Iterator<Item = (u64, &Node)> {
        self.members.values().filter_map(|member| Some((member.id, member.node()?)))
    }

    /// The host of the leader with the highest term.
    fn leading_host(&self) -> Option<u64> {
        let leaders = self.nodes().filter(|(_, node)| node.raft().is_leader());
        leaders.max_by_key(|(_, node)| node.raft().term()).map(|(id, _)| id)
    }
}
