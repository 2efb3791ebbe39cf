//! The faults, and how the passing ones end.

use super::Model;
use super::disk::{Backup, Disk, IDS_PER_HOST, Missed, Room};
use super::host::{Host, Process};
use super::leader::applied;
use super::world::{Action, Machine, Successors, World};
use crate::autopilot::Step;
use crate::membership::{Change, Member};
use crate::mutants::{self, OldRule};

/// The position of the spare machine.
const SPARE: usize = 3;
/// The slot and the address of the machine that runs a copy or a namesake.
const STRANGER: u8 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    Crash,
    CutOff,
    LostVolume,
    DamagedLog,
    ReadError,
    RolledBack(Missed),
    OldCopy,
    Namesake,
    NearlyFull,
    UnmountedBackup,
    NewAddress,
    ReplacedByHand,
}

pub const ALL: &[Fault] = &[
    Fault::Crash,
    Fault::CutOff,
    Fault::LostVolume,
    Fault::DamagedLog,
    Fault::ReadError,
    Fault::RolledBack(Missed::Entries),
    Fault::RolledBack(Missed::Start),
    Fault::OldCopy,
    Fault::Namesake,
    Fault::NearlyFull,
    Fault::UnmountedBackup,
    Fault::NewAddress,
    Fault::ReplacedByHand,
];

impl Fault {
    fn stops_process(self) -> bool {
        use Fault::*;
        matches!(self, Crash | LostVolume | DamagedLog | ReadError | RolledBack(_) | NewAddress)
    }

    fn is_lasting(self) -> bool {
        use Fault::*;
        matches!(self, LostVolume | DamagedLog | RolledBack(_) | Namesake | NearlyFull)
    }
}

impl Model {
    /// Adds each fault of the machine at `at`. `interrupted` is what its process is in the middle of.
    pub fn inject(
        &self,
        world: &World,
        at: usize,
        interrupted: Option<&'static str>,
        next: &mut Successors,
    ) {
        let Some((faults, names)) = self.faults.get(world.faults) else { return };
        let host = &world.machines[at].host;
        if host.process == Process::Unused || !names.contains(&host.name) {
            return;
        }
        for &fault in faults.iter().filter(|it| interrupted.is_none() || it.stops_process()) {
            let Some(mut after) = self.with_fault(world, at, fault) else { continue };
            // No member could notice such an image, and the cluster would fork.
            let may_fork = !after.has_last_copy() && after.data().any(|data| data.missed.is_some());
            if may_fork || (interrupted.is_none() && after == *world) {
                continue;
            }
            after.faults += 1;
            // The other founders give up their IDs if the first is suspended before they have its snapshot.
            let may_orphan = fault == Fault::ReadError && self.setup.members == 0;
            // A change by hand also ends the repair of another member.
            let may_end_repair = fault == Fault::ReplacedByHand && host.size == 0;
            after.has_lasting_fault |= fault.is_lasting() || may_orphan || may_end_repair;
            let action = interrupted
                .map_or(Action::Fault(at, fault), |verb| Action::Interrupted(at, verb, fault));
            next.push(action, after);
        }
    }

    /// Returns `None` if the fault is impossible here.
    fn with_fault(&self, old: &World, at: usize, fault: Fault) -> Option<World> {
        let (mut world, mut host) = (old.clone(), old.machines[at].host.clone());
        let is_managed = host.size > 0;
        match fault {
            Fault::Crash => {}
            Fault::CutOff => {
                world.machines[at].is_cut_off = true;
                if let Process::Serving { is_following } = &mut host.process {
                    *is_following = false;
                }
            }
            Fault::LostVolume => host.disk = Disk::default(),
            Fault::DamagedLog => host.disk.data.as_mut()?.is_damaged = true,
            Fault::ReadError => host.fails_to_read = host.disk.data.as_ref().map(|_| true)?,
            Fault::RolledBack(missed) => host.disk = self.old_disk(at, missed)?,
            Fault::OldCopy => add_stranger(&mut world, &host, self.old_disk(at, Missed::Start)?)?,
            Fault::Namesake if is_managed => add_stranger(&mut world, &host, Disk::default())?,
            Fault::NearlyFull if host.disk.room == Room::Enough => host.disk.room = Room::Lost,
            Fault::UnmountedBackup if self.settings.backs_up => world.backup = Backup::Unmounted,
            Fault::NewAddress if is_managed => host.address += 10,
            Fault::ReplacedByHand if at < SPARE => return self.begin_by_hand(old, &host),
            _ => return None,
        }
        if fault.stops_process() {
            host.process = Process::Stopped;
        }
        world.set_host(at, host);
        Some(world)
    }

    /// An image of a directory from the beginning. That of a single member could go on alone, and one log has no forks.
    fn old_disk(&self, at: usize, missed: Missed) -> Option<Disk> {
        let mut disk = self.first_world.machines.get(at)?.host.disk.clone();
        let is_possible = match &mut disk.data {
            Some(data) => {
                (data.missed, data.is_current) = (Some(missed), false);
                self.setup.members > 1
            }
            None => disk.joining_file.is_some(),
        };
        is_possible.then_some(disk)
    }

    /// A person removes the member with the name of `host`. With etcd's flags, the spare machine then takes its place.
    fn begin_by_hand(&self, old: &World, host: &Host) -> Option<World> {
        if host.size == 0
            && (old.is_addition_due || old.machines[SPARE].host.process != Process::Unused)
        {
            return None;
        }
        match old.log.cluster.by_name(&format!("m{}", host.name)) {
            Some(member) => {
                let world = change_by_hand(old, Change::Remove(member.id), host.size > 0)?;
                Some(World { is_addition_due: host.size == 0, ..world })
            }
            // A repair has removed it already.
            None if host.size == 0 => add_by_hand(old),
            None => None,
        }
    }

    pub fn end_faults(&self, old: &World, next: &mut Successors) {
        for at in (0..old.machines.len()).filter(|at| old.machines[*at].is_cut_off) {
            let mut world = old.clone();
            world.machines[at].is_cut_off = false;
            next.push(Action::Process(at, "is connected again"), world);
        }
        if let Some(backup) = self.setup.backup.filter(|backup| *backup != old.backup) {
            next.push(Action::Other("the backup is mounted"), World { backup, ..old.clone() });
        }
        if let Some(world) = old.is_addition_due.then(|| add_by_hand(old)).flatten() {
            next.push(Action::Other("the person adds the spare"), world);
        }
    }
}

fn add_stranger(world: &mut World, original: &Host, disk: Disk) -> Option<()> {
    if world.machines.iter().any(|it| it.host.address % 10 == STRANGER) {
        return None;
    }
    world.machines.push(Machine::new(Host {
        address: STRANGER,
        disk,
        last_id: u64::from(STRANGER) * IDS_PER_HOST,
        process: Process::Stopped,
        fails_to_read: false,
        ..*original
    }));
    Some(())
}

fn add_by_hand(old: &World) -> Option<World> {
    let spare = &old.machines[SPARE].host;
    let (id, name) = (spare.last_id + 1, format!("m{}", spare.name));
    let member = Member { id, name, peer_urls: vec![spare.url()], ..Member::default() };
    let mut world = change_by_hand(old, Change::Add(member), false)?;
    world.machines[SPARE].host.process = Process::Stopped;
    Some(World { is_addition_due: false, ..world })
}

/// Returns `None` if the strict check refuses the change.
fn change_by_hand(old: &World, change: Change, is_managed: bool) -> Option<World> {
    let (mut world, mut log) = (old.can_commit().then(|| old.clone())?, old.log.clone());
    // As `Node::end_open_repairs`.
    let ends_repairs = !is_managed && !mutants::follows(OldRule::RepairOutlivesChange);
    if let Some(spec) = log.spec.without_open_repairs(&log.cluster).filter(|_| ends_repairs) {
        log = applied(&log, &Step::Store(spec));
    }
    world.commit(applied(&log, &Step::Change(change)));
    world.can_commit().then_some(world)
}
