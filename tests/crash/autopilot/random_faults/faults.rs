//! The faults of a round.
//!
//! Only one member of a round loses data for good, so a sound majority remains. Old copies are booted only where the
//! manual promises that this is safe.

use std::process::Command;
use std::time::Duration;

use libc::{SIGCONT, SIGKILL, SIGSTOP, SIGTERM};
use seeded::Random;

use super::damage::{self, Flips};
use super::operator;
use super::site::{MEMBERS, STRAY, Site, copy, remove};
use crate::autopilot::output;
use crate::disk::Disk;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Kill,
    KillAll,
    Pause,
    DamageStore,
    DamageLog,
    /// Bits of the store or the log flip, and are right again later. This may hit two members at once.
    PassingError,
    /// The store or the log is damaged on a disk that has no room for a repair, until the operator enlarges it.
    NearlyFull,
    LoseVolume,
    RollBack,
    /// An old copy of the member's directory runs on other ports, often while the member restarts.
    BootCopy,
    /// The same with an empty directory.
    Namesake,
    /// The operator replaces the member, although it is sound or the cluster is replacing it too.
    ReplaceByHand,
}

use Fault::*;

#[derive(Debug)]
pub struct Round {
    first: Fault,
    victim: usize,
    /// A fault during the recovery, and the member that it hits.
    second: Option<(Fault, usize)>,
    /// Decides the details, which also depend on timing. Later rounds must not.
    seed: u64,
}

impl Round {
    pub fn draw(random: &mut Random, is_managed: bool) -> Round {
        let weights = [
            (Kill, 2),
            (KillAll, 1),
            (Pause, 2),
            (DamageStore, 6),
            (DamageLog, 3),
            (PassingError, 3),
            (NearlyFull, 1),
            (LoseVolume, 2),
            (RollBack, 3),
            (BootCopy, 2),
            (Namesake, if is_managed { 2 } else { 0 }),
            (ReplaceByHand, 2),
        ];
        let first = weights[random.weighted(&weights.map(|(_, weight)| weight))].0;
        let (victim, anyone) = (random.pick(&MEMBERS), random.pick(&MEMBERS));
        let mut seconds = vec![(Kill, victim), (Pause, anyone)];
        // A member that has just restarted may not yet know that a copy is one.
        if first != BootCopy {
            seconds.extend([(Kill, anyone), (KillAll, victim)]);
        }
        // A stray process may rightly take the place of a member that is lost.
        if ![BootCopy, Namesake, PassingError, NearlyFull].contains(&first) {
            seconds.extend([DamageStore, DamageLog, LoseVolume].map(|fault| (fault, victim)));
        }
        let second = random.percent(60).then(|| random.pick(&seconds));
        Round { first, victim, second, seed: random.next_u64() }
    }

    pub fn inflict(&self, site: &mut Site) {
        let random = &mut Random::new(self.seed);
        let delay_ms = random.pick(&[0, 50, 200, 500, 1_000, 2_500]);
        inflict(site, self.first, self.victim, random);
        if let Some((fault, at)) = self.second {
            sleep(delay_ms);
            inflict(site, fault, at, random);
        }
        site.stop(STRAY, SIGKILL);
    }
}

fn inflict(site: &mut Site, fault: Fault, at: usize, random: &mut Random) {
    site.note(format!("{fault:?} of {at}"));
    match fault {
        Kill => restart(site, &[at], random.pick(&[0, 300, 2_000])),
        KillAll => restart(site, &MEMBERS, 0),
        Pause => pause(site, at, random.pick(&[20, 20, 1_500, 4_000])),
        DamageStore | DamageLog => drop(flip(site, at, fault, random)),
        PassingError => passing_error(site, at, random),
        NearlyFull => nearly_full(site, at, random),
        LoseVolume => lose_volume(site, at),
        RollBack => roll_back(site, at, random),
        BootCopy => boot_copy(site, at, random),
        Namesake => run_stray(site, at, random),
        ReplaceByHand => replace_by_hand(site, at, random),
    }
}

fn sleep(ms: u64) {
    std::thread::sleep(Duration::from_millis(ms));
}

fn restart(site: &mut Site, members: &[usize], down_ms: u64) {
    members.iter().for_each(|at| site.stop(*at, SIGKILL));
    sleep(down_ms);
    members.iter().for_each(|at| site.launch(*at));
}

fn pause(site: &mut Site, at: usize, ms: u64) {
    if site.cluster.runs(at) {
        site.cluster.signal(at, SIGSTOP);
        sleep(ms);
        site.cluster.signal(at, SIGCONT);
    }
}

/// Damages the store or the log of a member, which is running, has crashed, or was stopped.
fn flip(site: &mut Site, at: usize, fault: Fault, random: &mut Random) -> Option<Flips> {
    let signal = random.pick(&[None, None, Some(SIGKILL), Some(SIGTERM)]);
    // A running member rarely reads its log.
    let restarts = fault == DamageLog && !random.one_in(4);
    let signal = signal.or(restarts.then_some(SIGKILL));
    signal.into_iter().for_each(|signal| site.stop(at, signal));
    site.harm[at].is_damaged = true;
    site.harm[at].may_be_replaced |= fault == DamageLog;
    let dir = site.cluster.data_dir(at);
    let flips = match fault {
        DamageLog => damage::flip_log(&dir, random),
        _ => site.clients.excusing(at, || damage::flip_store(&dir, random)),
    };
    let count = flips.as_ref().map_or(0, Flips::count);
    site.note(format!("{fault:?}: {count} bits of {at} have flipped, after the signal {signal:?}"));
    if !site.cluster.runs(at) {
        site.launch(at);
    }
    flips
}

fn passing_error(site: &mut Site, at: usize, random: &mut Random) {
    let (fault, ms) = (random.pick(&[DamageStore, DamageLog]), random.pick(&[100, 1_500, 6_000]));
    let members = &[at, (at + 1) % 3][..1 + random.index(2)];
    let all: Vec<_> = members.iter().map(|at| (*at, flip(site, *at, fault, random))).collect();
    sleep(ms);
    for (at, flips) in all {
        site.clients.excusing(at, || flips.map(Flips::put_back));
    }
}

fn nearly_full(site: &mut Site, at: usize, random: &mut Random) {
    let Some(disk) = Disk::mount() else {
        return site.note("skipped: this user may not mount a small file system".to_owned());
    };
    let (fault, free_mib) = (random.pick(&[DamageStore, DamageLog]), random.pick(&[2, 30, 80]));
    site.stop(at, SIGTERM);
    disk.grow();
    copy(&site.cluster.data_dir(at), &disk.data_dir()).expect("a copy");
    let used = output(Command::new("du").arg("-sm").arg(disk.path())).expect("a size");
    let used_mib: u64 = used.split('\t').next().and_then(|it| it.parse().ok()).expect("a number");
    let size = format!("remount,size={}m", used_mib + free_mib);
    output(Command::new("mount").args(["-o", &size]).arg(disk.path())).expect("the disk shrinks");
    site.cluster.members[at].own_data_dir = Some(disk.data_dir());
    site.small_disk = Some((at, disk));
    site.launch(at);
    sleep(1_000);
    flip(site, at, fault, random);
    sleep(random.pick(&[2_000, 8_000]));
    site.small_disk.iter().for_each(|(_, disk)| disk.grow());
}

fn lose_volume(site: &mut Site, at: usize) {
    site.stop(at, SIGKILL);
    site.harm[at].may_be_replaced = true;
    remove(&site.cluster.data_dir(at));
    if site.is_managed {
        return site.launch(at);
    }
    // The machine boots with its old flags before the operator comes.
    operator::write_without(site, at);
    site.launch(at);
    sleep(500);
    operator::replace(site, at);
}

/// Copies a member's directory to that of the stray process: after a stop, or like a snapshot of its disk.
fn save_copy(site: &mut Site, at: usize, is_hot: bool) {
    site.note(format!("copying {at}, hot: {is_hot}"));
    let (from, to) = (site.cluster.data_dir(at), site.cluster.data_dir(STRAY));
    if is_hot {
        site.cluster.signal(at, SIGSTOP);
        // A file may still be renamed before the signal takes effect.
        site.until("the directory is copied", |_| copy(&from, &to));
        site.cluster.signal(at, SIGCONT);
    } else {
        site.stop(at, SIGTERM);
        copy(&from, &to).expect("a copy");
        site.launch(at);
    }
}

fn roll_back(site: &mut Site, at: usize, random: &mut Random) {
    save_copy(site, at, random.one_in(2));
    operator::heal(site);
    operator::wait_for_writes(site, 20);
    site.stop(at, SIGKILL);
    site.harm[at].may_be_replaced = true;
    // The old directory may vote before anybody can tell, so both others must have what the member has acknowledged.
    operator::write_without(site, at);
    let dir = site.cluster.data_dir(at);
    remove(&dir);
    std::fs::rename(site.cluster.data_dir(STRAY), dir).expect("the copy is put back");
    site.launch(at);
}

fn boot_copy(site: &mut Site, at: usize, random: &mut Random) {
    let is_hot = random.one_in(2);
    save_copy(site, at, is_hot);
    // The cluster knows a copy by a later start of the member.
    if is_hot {
        restart(site, &[at], 0);
    }
    operator::heal(site);
    operator::wait_for_writes(site, 200);
    run_stray(site, at, random);
}

fn run_stray(site: &mut Site, like: usize, random: &mut Random) {
    site.launch_as(STRAY, like);
    match random.pick(&[None, Some(1_000), Some(7_000)]) {
        Some(down_ms) => restart(site, &[like], down_ms),
        None => sleep(2_000),
    }
}

fn replace_by_hand(site: &mut Site, at: usize, random: &mut Random) {
    site.harm[at].may_be_replaced = true;
    let (is_damaged, returns) = (random.one_in(2), random.one_in(2));
    if is_damaged {
        flip(site, at, DamageLog, random);
        sleep(random.pick(&[0, 500, 2_500]));
    }
    if site.is_managed {
        return operator::remove_once(site, at);
    }
    site.stop(at, SIGKILL);
    std::fs::rename(site.cluster.data_dir(at), site.cluster.data_dir(STRAY)).expect("moved");
    operator::replace(site, at);
    if returns {
        site.note("the old machine returns".to_owned());
        site.launch_as(STRAY, at);
        sleep(2_000);
    }
}
