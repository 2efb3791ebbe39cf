//! A model checker for the life of members: it tries production's rules in all orders, with any two faults.
//!
//! ```text
//! host.rs    a process: calls `Life`, `Waiting` and `Plan`
//! disk.rs    its `Volume`
//! leader.rs  calls `Situation::next_step`
//! world.rs   the abstract log and network
//! faults.rs  what goes wrong
//! search.rs  the search, and the check that the cluster heals
//! ```
//!
//! The model has no `Node`. It assumes what the simulator tests: Raft is safe, and a member notices its removal, lost
//! entries and missed starts. It has no damaged stores, no `--force-new-cluster`, and no forks: a fault is left out if
//! it leaves an old image beside no current copy. A member dials each address in its list more often than a founder
//! pauses, and waiting processes get a report with each step of a leader.
//!
//! The search is not that of the crate `stateright`, which cannot check that a goal stays reachable.

mod disk;
mod faults;
mod host;
mod leader;
mod search;
mod shared;
mod tests;
mod world;

use std::rc::Rc;

use self::disk::{Applied, Backup, Data, Disk, IDS_PER_HOST, Stores};
use self::faults::Fault;
use self::host::{Event, Host, Outcome, Process};
use self::leader::{Choice, Knowledge};
use self::shared::{Cache, Shared};
use self::world::{Machine, World};
use super::settings::{Repair, Settings};
use super::waiting::Waiting;
use crate::autopilot::{Report, Spec};
use crate::config::{Command, Config, RestoreBackup};
use crate::membership::{Cluster, Member};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Violation {
    /// A cluster was founded beside one that has committed entries, or can still get a majority.
    SecondCluster,
    /// An empty cluster was founded although the flags ask for the backup.
    BackupIgnored,
    /// A directory was created with an ID that another one has, or with which a voter has run.
    IdUsedTwice,
    RetiredMemberVotes,
    /// A step of the leader has cost an available majority.
    MajorityLost,
    /// No voter has all acknowledged writes any more.
    LastCopyLost,
    /// Data was deleted, or replaced by an emptier copy.
    DataDeleted,
    /// The leader replaces a member that has its data, has not asked for it, and has not been silent for long.
    SoundMemberRemoved,
    RepairWithoutRoom,
    /// The leader acts although the flags leave the members to a person.
    MembersChangedUnasked,
    /// The voters exceed the wanted size for good.
    TooManyVoters,
    /// The cluster cannot heal, and either it should, or no process says what a person must do.
    Stuck,
}

#[derive(Clone, Debug)]
struct Setup {
    /// The value of `--ringd-cluster-size` on each machine; 0 with etcd's flags.
    sizes: &'static [usize],
    /// How many of the machines are the members of a running cluster.
    members: usize,
    repair: Repair,
    backup: Option<Backup>,
    restore: RestoreBackup,
    /// The argument of a `ringd resize` that comes at any time.
    resize: Option<usize>,
    /// Whether the cluster may need a person even without a fault.
    may_need_person: bool,
}

impl Setup {
    fn wanted_size(&self) -> usize {
        self.resize.unwrap_or(3)
    }

    /// Whether advice to a person is not enough.
    fn must_heal(&self, world: &World) -> bool {
        let bears_any_fault = self.members == 3
            && self.sizes[0] > 0
            && self.repair == Repair::Members
            && self.resize.is_none();
        !self.may_need_person
            && (!world.has_lasting_fault || (world.faults == 1 && bears_any_fault))
    }
}

/// For the first fault, the second and so on: its possible kinds, and the numbers in the names of its possible victims.
type Faults = Vec<(&'static [Fault], &'static [u8])>;

struct Model {
    setup: Setup,
    faults: Faults,
    settings: Settings,
    first_world: World,
    outcomes: Cache<(Host, Backup, Event), Rc<Vec<Outcome>>>,
    /// By host and leader.
    reports: Cache<(Host, Option<u64>), Shared<Report>>,
    /// By the process that responds, and the one that asks.
    responses: Cache<(Shared<Waiting>, Shared<Waiting>), Shared<Report>>,
    choices: Cache<Knowledge, Rc<Vec<Choice>>>,
    stores: Stores,
}

impl Model {
    fn new(setup: Setup, faults: Faults) -> Model {
        let parsed = Config::parse_extended([""; 0], [("", ""); 0]);
        let Ok((Command::Run(config), extensions)) = parsed else { panic!("the defaults") };
        let settings = Settings {
            repair: setup.repair,
            backs_up: setup.backup.is_some(),
            restore: setup.restore.clone(),
            ..Settings::of(&config, &extensions)
        };
        let members = (0..setup.members).map(|slot| {
            let host = empty_host(slot, 0);
            let (id, name) = (host.last_id + 1, format!("m{}", host.name));
            Member { id, name, peer_urls: vec![host.url()], ..Member::default() }
        });
        let spec = Spec { size: setup.sizes[0], ..Spec::default() };
        let log = Shared::new(Applied { cluster: Cluster::restore(1, members), spec });
        let data = |it: &Member| Data { has_run: true, ..Data::new(it.id, log.clone(), true) };
        let data: Vec<Data> = log.cluster.members().map(data).collect();
        let mut model = Model {
            first_world: first_world(&setup, &data),
            setup,
            faults,
            settings,
            outcomes: Cache::default(),
            reports: Cache::default(),
            responses: Cache::default(),
            choices: Cache::default(),
            stores: Cache::default(),
        };
        model.start_spares();
        model
    }

    /// Lets the spares of a running cluster wait. The leader may miss their requests for any time anyway.
    fn start_spares(&mut self) {
        let mut world = self.first_world.clone();
        let (members, spares) = world.machines.split_at_mut(self.setup.members);
        let Some(leader) = members.first().filter(|it| it.host.size > 0) else { return };
        let report = Shared::new(leader.host.member_report(Some(leader.host.last_id)));
        for Machine { host, .. } in spares {
            for event in [Event::Start(None), Event::Request(report.clone())] {
                *host = self
                    .outcomes(host, world.backup, event)
                    .last()
                    .expect("an outcome")
                    .host
                    .clone();
            }
        }
        self.first_world = world;
    }
}

fn first_world(setup: &Setup, data: &[Data]) -> World {
    let machines = setup.sizes.iter().enumerate().map(|(slot, &size)| {
        let mut host = empty_host(slot, size);
        if let Some(data) = data.get(slot) {
            (host.last_id, host.disk.data) = (data.id, Some(data.clone()));
            host.process = Process::Serving { is_following: true };
        } else if size == 0 {
            host.process = Process::Unused;
        }
        Machine::new(host)
    });
    let log = data.first().map(|data| data.applied.clone());
    World {
        machines: machines.collect(),
        has_committed: log.is_some(),
        log: log.unwrap_or_else(|| Shared::new(Applied::default())),
        backup: setup.backup.unwrap_or(Backup::Empty),
        voted_ids: data.iter().map(|data| 1 << data.id).sum(),
        resize: setup.resize,
        is_addition_due: false,
        faults: 0,
        has_lasting_fault: false,
    }
}

fn empty_host(slot: usize, size: usize) -> Host {
    Host {
        name: slot as u8,
        address: slot as u8,
        size,
        disk: Disk::default(),
        last_id: slot as u64 * IDS_PER_HOST,
        process: Process::Stopped,
        fails_to_read: false,
    }
}
