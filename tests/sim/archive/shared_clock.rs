//! The clocks of all members and of the store jump together, as with a directory on one machine. No measurement shows
//! that, so a jump must reach the archive through failing uploads and leader changes.

use std::collections::BTreeMap;

use bytes::Bytes;
use ringd::archive::{Chain, Target};

use super::EPOCH_MS;
use super::deposed::cut_off;
use super::exact_times::{Run, Step};
use super::stops::stop_all;
use crate::random::Random;
use crate::runs::{seeds, setting};
use crate::world::World;

/// A restored state may be this far from the wanted time.
const PRECISION_MS: u64 = 1_000;
const HOUR_MS: i64 = 3_600_000;
const YEAR_MS: i64 = 365 * 24 * HOUR_MS;

pub(super) fn shift_all_clocks(world: &mut World, by_ms: i64) {
    world.members.values_mut().for_each(|it| it.wall_jump_ms += by_ms);
    world.archive.clocks.store_ahead_ms += by_ms;
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Jump(i64),
    FailUploads,
    AllowUploads,
    LoseMajority,
    CutOffLeader,
    /// All members are paused for 4 s before the jump, and for 1 s after it.
    JumpInPause(i64),
    /// All members crash, the clocks jump by this much, and all members start.
    Restart(i64),
    /// Like `Restart`, but all hosts also reboot, so their uptime does not show the downtime.
    Reboot(i64),
    /// The URL leads to an empty directory during a write, a jump by this much, and another write.
    Unmount(i64),
    /// The URL leads to the other one of two directories.
    SwapDirectory,
    /// The clocks jump to the true time plus this much.
    SetError(i64),
    /// The leader takes this step.
    Leader(Step),
}

struct Cluster {
    run: Run,
    /// The true time of each jump, and the error of the clocks from then on.
    offsets: Vec<(u64, i64)>,
    /// The objects of the directory to which the URL does not lead.
    hidden: BTreeMap<String, (Bytes, u64)>,
}

impl Cluster {
    fn idle(seed: u64, ms: u64) -> Cluster {
        let mut run = Run::idle(seed, 0);
        run.world.archive.forbids_deletion = true;
        run.wait(ms);
        Cluster { run, offsets: vec![(EPOCH_MS, 0)], hidden: BTreeMap::new() }
    }

    /// Makes each fault, and waits for its time in milliseconds.
    fn suffer(&mut self, faults: &[(Fault, u64)]) {
        for (fault, wait_ms) in faults {
            let world = &mut self.run.world;
            let leader = world.last_leader().expect("a leader");
            match *fault {
                Fault::Jump(by_ms) => {
                    shift_all_clocks(world, by_ms);
                    self.offsets.push((world.unix_ms(), world.archive.clocks.store_ahead_ms));
                }
                Fault::FailUploads => world.archive.quota_bytes = Some(0),
                Fault::AllowUploads => {
                    (world.archive.quota_bytes, world.archive.held) = (None, Vec::new())
                }
                Fault::LoseMajority => (1..=3).for_each(|id| cut_off(world, id)),
                Fault::CutOffLeader => cut_off(world, leader),
                Fault::JumpInPause(by_ms) => {
                    let running = world.members.values_mut().filter_map(|it| it.process.as_mut());
                    running.for_each(|it| it.paused_until_us = world.now_us + 5_000_000);
                    self.run.wait(4_000);
                    self.suffer(&[(Fault::Jump(by_ms), 1_000)]);
                }
                Fault::Reboot(by_ms) => {
                    world.members.values_mut().for_each(|it| it.boots += 1);
                    self.suffer(&[(Fault::Restart(by_ms), 0)]);
                }
                Fault::Restart(by_ms) => {
                    (1..=3).for_each(|id| world.stop(id));
                    if by_ms != 0 {
                        self.suffer(&[(Fault::Jump(by_ms), 0)]);
                    }
                    (1..=3).for_each(|id| self.run.world.start(id));
                }
                Fault::Unmount(by_ms) => {
                    let objects = std::mem::take(&mut world.archive.objects);
                    world.archive.mounts += 1;
                    let put = (Fault::Leader(Step::Put), 3_000);
                    let jump = Vec::from_iter((by_ms != 0).then_some((Fault::Jump(by_ms), 0)));
                    self.suffer(&[&[put], &jump[..], &[put]].concat());
                    self.run.world.archive.objects = objects;
                    self.run.world.archive.mounts += 1;
                }
                Fault::SwapDirectory => {
                    std::mem::swap(&mut world.archive.objects, &mut self.hidden);
                    world.archive.mounts += 1;
                }
                Fault::SetError(ms) => {
                    let by_ms = ms - world.archive.clocks.store_ahead_ms;
                    self.suffer(&[(Fault::Jump(by_ms), 0)]);
                }
                Fault::Leader(step) => self.run.take(step, leader),
            }
            self.run.wait(*wait_ms);
        }
    }

    fn clock_ms(&self) -> u64 {
        self.run.world.unix_ms().saturating_add_signed(self.run.world.archive.clocks.store_ahead_ms)
    }

    /// Ends all faults, and writes once a second.
    fn recover(&mut self, seconds: usize) {
        self.run.world.net.cut.clear();
        self.suffer(&[(Fault::AllowUploads, 0)]);
        self.suffer(&vec![(Fault::Leader(Step::Put), 1_000); seconds]);
    }

    /// The true time at which the clocks have first shown `ms`. If they never have, these are the times of all jumps: a
    /// paused member cannot tell which times a jump has skipped.
    fn true_times(&self, ms: u64) -> Vec<u64> {
        let jumps = || self.offsets.iter().skip(1).map(|it| it.0);
        let mut periods = self.offsets.iter().zip(jumps().chain([u64::MAX]));
        let shown = periods.find_map(|((start_ms, offset_ms), end_ms)| {
            Some(ms.saturating_add_signed(-offset_ms)).filter(|it| (*start_ms..end_ms).contains(it))
        });
        shown.map_or_else(|| jumps().collect(), |it| vec![it])
    }

    /// Returns whether the time is restored. The state must be that of one of its true times.
    fn check(&mut self, ms: u64) -> Result<bool, String> {
        self.run.world.archive.now_ms = self.clock_ms();
        let world = &mut self.run.world;
        let Ok(chosen) = world.archive.choose(Target::Time(ms)) else { return Ok(false) };
        let replay = world.archive.reliably(|it| it.restore(&chosen.plan))?;
        if replay.doubt(ms).is_some() {
            return Ok(false);
        }
        let (found, archive) = (replay.applier.mvcc.current_revision(), &self.run.world.archive);
        let wanted = Vec::from_iter(self.true_times(ms).into_iter().map(|true_ms| {
            self.run.revision_at(&archive.applied_ms, true_ms - PRECISION_MS)
                ..=self.run.revision_at(&archive.committed_ms, true_ms + PRECISION_MS)
        }));
        match wanted.iter().any(|it| it.contains(&found)) {
            true => Ok(true),
            false => Err(format!(
                "{} ms: revision {found}, not {wanted:?}\n{:#?}",
                ms - EPOCH_MS,
                archive.objects.keys()
            )),
        }
    }
}

#[test]
fn jump_back_outlasts_failing_uploads_and_leader_changes() {
    use Fault::*;
    let (back, transfer) = (Jump(-15_000), (Leader(Step::Transfer), 1_000));
    let scripts: [&[(Fault, u64)]; 5] = [
        &[(FailUploads, 0), (Leader(Step::Crash), 0), (back, 3_000)],
        &[(FailUploads, 5_000), (back, 500), transfer, transfer, transfer],
        &[(FailUploads, 0), (Leader(Step::Put), 5_000), (back, 500), transfer, transfer, transfer],
        // The leader dates this jump back to its last majority.
        &[(LoseMajority, 1_500), (Jump(-3_000), 200)],
        &[(JumpInPause(-4_000), 200)],
    ];
    for (seed, script) in (1..).zip(scripts) {
        let mut cluster = Cluster::idle(seed, 20_000);
        cluster.suffer(script);
        cluster.recover(25);
        let jump_ms = cluster.offsets[1].0;
        assert_eq!(cluster.check(jump_ms - 100), Ok(false), "seed {seed}");
        for ms in [jump_ms - 16_000, jump_ms + 5_000] {
            assert_eq!(cluster.check(ms), Ok(true), "seed {seed}");
        }
    }
}

#[test]
fn time_of_a_pause_is_not_taken_for_skipped_when_the_clock_repeats_it() {
    let mut cluster = Cluster::idle(1, 5_000);
    cluster.suffer(&[(Fault::JumpInPause(10_000), 1_000)]);
    cluster.recover(3);
    cluster.suffer(&[(Fault::Jump(-25_000), 0)]);
    cluster.recover(15);
    assert_eq!(cluster.check(cluster.offsets[1].0 - 1_000), Ok(false));
}

#[test]
fn jump_ahead_during_an_election_is_no_downtime() {
    let mut cluster = Cluster::idle(1, 10_000);
    cluster.suffer(&[(Fault::Leader(Step::Crash), 0), (Fault::Jump(3_600_000), 3_000)]);
    cluster.recover(5);
    let jump_ms = cluster.offsets[1].0;
    assert_eq!(cluster.check(jump_ms + 60_000), Ok(false));
    cluster.suffer(&[(Fault::Jump(-3_600_000), 0)]);
    cluster.recover(10);
    assert_eq!(cluster.check(jump_ms + 14_000), Ok(true));
}

#[test]
fn jump_back_before_a_first_snapshot_is_recorded() {
    let mut cluster = Cluster::idle(1, 20_000);
    cluster.suffer(&[(Fault::FailUploads, 5_000), (Fault::Jump(-15_000), 500)]);
    cluster.run.world.archive.objects.clear();
    cluster.suffer(&[(Fault::Leader(Step::Transfer), 1_000)]);
    cluster.recover(25);
    let jump_ms = cluster.offsets[1].0;
    assert!(cluster.run.world.archive.chains()[0].root().ms < jump_ms - 5_000);
    assert_eq!(cluster.check(jump_ms - 2_000), Ok(false));
    assert_eq!(cluster.check(jump_ms + 5_000), Ok(true));
}

#[test]
fn last_times_of_a_crashed_cluster_are_refused_if_all_clocks_go_back_before_the_restart() {
    use Fault::*;
    let put = (Leader(Step::Put), 5_000);
    let scripts: [&[(Fault, u64)]; 3] = [
        &[(FailUploads, 2_500)],
        &[(Jump(1_000), 4_000), (FailUploads, 2_500)],
        // The clocks stay ahead of the archive's end, so only the members' records show the jump.
        &[(FailUploads, 0), put, put, put, put, (Leader(Step::Put), 50)],
    ];
    for (seed, script) in (1..).zip(scripts) {
        let mut cluster = Cluster::idle(seed, 20_000);
        cluster.suffer(script);
        let ms = cluster.clock_ms() - 100;
        cluster.suffer(&[(Reboot(-15_000), 3_000)]);
        cluster.recover(25);
        assert_eq!(cluster.check(ms), Ok(false), "seed {seed}");
        assert_eq!(cluster.check(ms + 6_000), Ok(true), "seed {seed}");
    }
}

#[test]
fn repeated_times_that_were_not_uploaded_are_refused_after_any_restarts() {
    use Fault::*;
    let (put, restart) = ((Leader(Step::Put), 1_000), (Reboot(0), 2_000));
    // Each case has the length of an outage, the age of the checked time at its end, and the faults that follow.
    let scripts: [(u64, u64, &[_]); 5] = [
        (30_000, 100, &[(Jump(-20_000), 500), put, restart]),
        (30_000, 100, &[(Restart(-20_000), 3_000), put, restart, put, restart]),
        (30_000, 100, &[(Reboot(-10_000), 3_000)]),
        // The clock goes back to before the start, after an earlier process has not uploaded.
        (100_000, 80_000, &[restart, put, (Jump(-90_000), 0)]),
        (400_000, 380_000, &[put, (Reboot(-390_000), 3_000)]),
    ];
    let results = (1..).zip(scripts).map(|(seed, (outage_ms, age_ms, script))| {
        let mut cluster = Cluster::idle(seed, 5_000);
        cluster.suffer(&[(FailUploads, outage_ms)]);
        let ms = cluster.clock_ms() - age_ms;
        cluster.suffer(script);
        cluster.recover(30);
        assert!(cluster.clock_ms() > ms + 5_000, "seed {seed}");
        assert_eq!(cluster.check(EPOCH_MS + 4_500), Ok(true), "seed {seed}");
        cluster.check(ms).map_err(|why| why.lines().next().map(str::to_owned))
    });
    assert_eq!(Vec::from_iter(results), vec![Ok(false); scripts.len()]);
}

#[test]
fn member_that_was_down_knows_the_times_that_the_clock_has_shown_meanwhile() {
    use Fault::*;
    let cases = [(true, false), (false, false), (true, true), (false, true)];
    let results = (1..).zip(cases).map(|(seed, (is_down_at_jump, reboots))| {
        let mut cluster = Cluster::idle(seed, 5_000);
        let down = cluster.run.world.last_leader().expect("a leader") % 3 + 1;
        cluster.run.world.stop(down);
        cluster.run.world.member(down).boots += u32::from(reboots);
        cluster.suffer(&[(FailUploads, 20_000)]);
        let ms = cluster.clock_ms();
        cluster.run.wait(80_000);
        if !is_down_at_jump {
            cluster.run.world.start(down);
            cluster.run.wait(1_000);
        }
        cluster.suffer(&[(Jump(-90_000), 0)]);
        if is_down_at_jump {
            cluster.run.world.start(down);
        }
        cluster.suffer(&[(Leader(Step::Put), 2_000), (Leader(Step::Transfer), 1_000)]);
        assert_eq!(cluster.run.world.last_leader(), Some(down));
        cluster.recover(20);
        cluster.check(ms).map_err(|why| why.lines().next().map(str::to_owned))
    });
    assert_eq!(Vec::from_iter(results), vec![Ok(false); cases.len()]);
}

#[test]
fn leader_records_the_repeated_times_of_a_member_that_returns_after_the_election() {
    let mut cluster = Cluster::idle(1, 5_000);
    let witness = cluster.run.world.last_leader().expect("a leader") % 3 + 1;
    let others = (1..=3).filter(|id| *id != witness);
    others.clone().for_each(|id| cluster.run.world.stop(id));
    cluster.run.wait(60_000);
    let ms = cluster.clock_ms() - 1_000;
    shift_all_clocks(&mut cluster.run.world, -20_000);
    cluster.offsets.push((cluster.run.world.unix_ms(), -20_000));
    cluster.run.wait(2_000);
    cluster.run.world.stop(witness);
    for id in others {
        cluster.run.world.member(id).boots += 1;
        cluster.run.world.start(id);
    }
    cluster.run.wait(5_000);
    cluster.recover(2);
    cluster.run.world.start(witness);
    cluster.run.wait(15_000);
    cluster.recover(2);
    assert_eq!(cluster.check(ms), Ok(false));
}

#[test]
fn next_leader_records_the_repeated_times_that_went_to_another_directory() {
    use Fault::*;
    let mut cluster = Cluster::idle(1, 5_000);
    cluster.suffer(&[(SwapDirectory, 0), (Leader(Step::Put), 60_000)]);
    let ms = cluster.clock_ms() - 2_000;
    cluster.suffer(&[(Jump(-50_000), 1_000)]);
    cluster.recover(35);
    cluster.suffer(&[(Leader(Step::Transfer), 1_000), (SwapDirectory, 0)]);
    cluster.recover(20);
    assert_eq!(cluster.check(ms), Ok(false));
}

#[test]
fn times_before_far_jumps_are_recorded_when_the_clock_repeats_them() {
    use Fault::*;
    let many = Vec::from_iter((1..=70).map(|it| it * HOUR_MS));
    let cases: [&[i64]; 5] = [&[HOUR_MS], &[YEAR_MS], &[-YEAR_MS], &[-YEAR_MS, HOUR_MS], &many];
    let results = cases.map(|errors_ms| {
        let mut cluster = Cluster::idle(1, 5_000);
        cluster.suffer(&[(SwapDirectory, 0), (Leader(Step::Put), 27_000)]);
        let ms = cluster.clock_ms() - 2_000;
        for error_ms in errors_ms {
            cluster.suffer(&[(SetError(*error_ms), 0)]);
            cluster.recover(3);
        }
        let error_ms = (ms - 12_000).wrapping_sub(cluster.run.world.unix_ms()) as i64;
        cluster.suffer(&[(SetError(error_ms), 0)]);
        cluster.recover(3);
        cluster.suffer(&[(SwapDirectory, 0)]);
        cluster.recover(20);
        cluster.check(ms).map_err(|why| why.lines().next().map(str::to_owned))
    });
    assert_eq!(results.to_vec(), vec![Ok(false); cases.len()]);
}

#[test]
fn jump_back_from_times_that_the_archive_has_missed_causes_a_warning() {
    use Fault::*;
    for down_ms in [HOUR_MS, YEAR_MS] {
        let mut cluster = Cluster::idle(1, 5_000);
        cluster.suffer(&[(SwapDirectory, 0), (Reboot(down_ms), 3_000), (Jump(-down_ms / 2), 0)]);
        cluster.recover(3);
        cluster.suffer(&[(SwapDirectory, 0)]);
        cluster.recover(8);
        let (ms, archive) = (cluster.clock_ms(), &mut cluster.run.world.archive);
        archive.now_ms = ms;
        let warning = archive.choose(Target::Time(ms - 3_000)).map(|it| it.warning);
        assert!(matches!(warning, Ok(Some(_))), "down for {down_ms} ms: {warning:?}");
    }
}

#[test]
fn wrong_clock_of_a_follower_that_restarts_costs_the_leader_no_time() {
    for down_ms in [0, 70_000] {
        let mut cluster = Cluster::idle(1, 5_000);
        let follower = cluster.run.world.last_leader().expect("a leader") % 3 + 1;
        cluster.run.world.member(follower).wall_jump_ms += 40_000;
        cluster.recover(2);
        cluster.run.world.member(follower).wall_jump_ms += 50_000;
        cluster.recover(2);
        cluster.run.world.stop(follower);
        cluster.run.wait(down_ms);
        cluster.run.world.start(follower);
        cluster.recover(4);
        cluster.run.world.member(follower).wall_jump_ms -= 90_000;
        cluster.recover(8);
        let ms = cluster.clock_ms() - 3_000;
        assert_eq!(cluster.check(ms), Ok(true), "down for {down_ms} ms");
    }
}

#[test]
fn time_of_a_shared_clock_gives_its_first_state_or_is_refused_after_far_jumps() {
    use Fault::*;
    let (mut tried, mut restored) = (0, 0);
    for seed in seeds(20) {
        let random = &mut Random::new(seed);
        let mut cluster = Cluster::idle(seed, 5_000);
        let outage = random.pick(&[SwapDirectory, SwapDirectory, FailUploads]);
        let mut faults = vec![(outage, 0), (Leader(Step::Put), 27_000)];
        for _ in 0..random.between(1, 6) {
            let near_ms = random.pick(&[0, -10_000, -25_000]);
            let error_ms = random.pick(&[-YEAR_MS, -HOUR_MS, near_ms, HOUR_MS, YEAR_MS]);
            let error_ms = error_ms + faults.len() as i64 * error_ms / 100;
            let other = random.pick(&[Leader(Step::Transfer), Restart(0), Reboot(0)]);
            faults.push((SetError(error_ms), random.pick(&[150, 1_500])));
            faults.extend(random.one_in(3).then_some((other, 3_000)));
            faults.extend(vec![(Leader(Step::Put), 1_000); random.pick(&[0, 3, 3])]);
        }
        cluster.suffer(&faults);
        let back_ms = cluster.run.world.unix_ms() - EPOCH_MS - random.pick(&[10_000, 20_000]);
        let mut last = vec![(SetError(-(back_ms as i64)), 0)];
        last.extend(vec![(Leader(Step::Put), 1_000); random.pick(&[0, 3])]);
        last.extend(random.one_in(3).then_some((Leader(Step::Transfer), 1_000)));
        last.extend(random.one_in(3).then_some((Reboot(0), 3_000)));
        if matches!(outage, SwapDirectory) {
            last.insert(random.between(0, last.len() as u64) as usize, (SwapDirectory, 0));
        }
        cluster.suffer(&last);
        cluster.recover(random.pick(&[30, 60]));
        for ms in (EPOCH_MS + 4_000..cluster.clock_ms()).step_by(1_700) {
            let result = cluster.check(ms);
            let result =
                result.unwrap_or_else(|why| panic!("seed {seed}, {faults:?}, {last:?}: {why}"));
            (tried, restored) = (tried + 1, restored + u64::from(result));
        }
    }
    assert!(tried < 100 || restored > tried / 5, "only {restored} of {tried} times are restored");
}

#[test]
fn member_that_boots_with_the_old_time_knows_the_repeated_times_after_its_correction() {
    use Fault::*;
    let mut cluster = Cluster::idle(1, 5_000);
    let down = cluster.run.world.last_leader().expect("a leader") % 3 + 1;
    cluster.run.world.stop(down);
    cluster.suffer(&[(FailUploads, 40_000)]);
    let ms = cluster.clock_ms();
    cluster.run.wait(70_000);
    cluster.suffer(&[(Jump(-90_000), 1_000)]);
    cluster.run.world.member(down).boots += 1;
    cluster.run.world.member(down).wall_jump_ms += 90_000;
    cluster.run.world.start(down);
    cluster.run.wait(4_000);
    cluster.run.world.member(down).wall_jump_ms -= 90_000;
    cluster.run.wait(3_000);
    cluster.suffer(&[(Leader(Step::Transfer), 1_000)]);
    assert_eq!(cluster.run.world.last_leader(), Some(down));
    cluster.recover(20);
    assert_eq!(cluster.check(ms), Ok(false));
}

#[test]
fn repeated_time_is_refused_whichever_annotation_is_lost() {
    use Fault::*;
    let mut cluster = Cluster::idle(1, 5_000);
    cluster.suffer(&[(FailUploads, 100_000)]);
    let ms = cluster.clock_ms() - 5_000;
    cluster.suffer(&[(Reboot(-15_000), 3_000)]);
    cluster.recover(20);
    let objects = cluster.run.world.archive.objects.clone();
    let annotations = Vec::from_iter(objects.keys().filter(|it| it.contains("/annotations/")));
    assert!(annotations.iter().any(|it| it.contains("-jumped-")));
    for name in annotations {
        cluster.run.world.archive.objects = objects.clone();
        cluster.run.world.archive.objects.remove(name);
        assert_eq!(cluster.check(ms), Ok(false), "without {name}");
    }
}

#[test]
fn jump_ahead_that_was_not_uploaded_before_a_restart_is_no_downtime() {
    use Fault::*;
    let mut cluster = Cluster::idle(1, 10_000);
    cluster.suffer(&[(FailUploads, 0), (Jump(3_600_000), 3_000), (Restart(0), 3_000)]);
    cluster.recover(5);
    assert_eq!(cluster.check(cluster.offsets[1].0 + 60_000), Ok(false));
}

#[test]
fn clock_that_is_set_ahead_while_all_members_are_stopped_makes_no_downtime() {
    let mut cluster = Cluster::idle(1, 10_000);
    cluster.suffer(&[(Fault::Restart(600_000), 3_000)]);
    cluster.recover(5);
    assert_eq!(cluster.check(cluster.offsets[1].0 + 60_000), Ok(false));
}

#[test]
fn repeated_times_are_recorded_again_if_their_record_went_to_another_archive() {
    [22, 120].into_iter().for_each(repeat_times_in_another_archive);
}

fn repeat_times_in_another_archive(back_s: usize) {
    use Fault::*;
    let mut cluster = Cluster::idle(1, 5_000);
    cluster.suffer(&[(FailUploads, 25_000)]);
    let ms = cluster.clock_ms() - 100;
    let objects = std::mem::take(&mut cluster.run.world.archive.objects);
    cluster.suffer(&[(Restart(back_s as i64 * -1_000), 3_000)]);
    cluster.recover(3);
    let leader = cluster.run.world.last_leader().expect("a leader");
    cluster.suffer(&[(FailUploads, 0), (Restart(0), 3_000)]);
    while cluster.run.world.last_leader() != Some(leader) {
        cluster.suffer(&[(Leader(Step::Transfer), 1_000)]);
    }
    cluster.run.world.archive.objects = objects;
    cluster.recover(back_s + 3);
    assert_eq!(cluster.check(ms), Ok(false), "{back_s} s");
}

#[test]
fn restarts_with_a_right_clock_record_no_jump() {
    let mut cluster = Cluster::idle(1, 5_000);
    // The last checkpoint then has writes that the archive lacks.
    cluster.suffer(&[(Fault::FailUploads, 0), (Fault::Leader(Step::Put), 1_000)]);
    let signals_us = (1..=3).map(|id| (id, cluster.run.world.now_us)).collect();
    let end_us = cluster.run.world.now_us + 15_000_000;
    stop_all(&mut cluster.run.world, signals_us, end_us);
    cluster.suffer(&[(Fault::Restart(0), 0), (Fault::AllowUploads, 3_000)]);
    for wait_ms in [0, 100, 900, 1_100, 3_000] {
        cluster.suffer(&[(Fault::Restart(0), wait_ms), (Fault::Reboot(0), wait_ms)]);
    }
    cluster.recover(5);
    assert!(!cluster.run.world.archive.objects.keys().any(|it| it.contains("-jump")));
}

#[test]
fn upload_that_is_dated_after_the_jump_does_not_hide_the_last_times_of_a_crashed_leader() {
    let mut cluster = Cluster::idle(1, 20_000);
    cluster.suffer(&[(Fault::FailUploads, 2_500)]);
    let ms = cluster.clock_ms() - 100;
    (1..=3).for_each(|id| cluster.run.world.stop(id));
    cluster.suffer(&[(Fault::Jump(-15_000), 0)]);
    let (date_ms, objects) = (cluster.clock_ms(), &mut cluster.run.world.archive.objects);
    let last = objects.iter_mut().rfind(|(name, _)| name.ends_with("-idle"));
    last.expect("an annotation").1.1 = date_ms;
    (1..=3).for_each(|id| cluster.run.world.start(id));
    cluster.run.wait(3_000);
    cluster.recover(25);
    assert_eq!(cluster.check(ms), Ok(false));
}

#[test]
fn record_of_a_jump_is_pruned_with_the_history_before_it() {
    let mut cluster = Cluster::idle(1, 1_000);
    cluster.run.world.archive.forbids_deletion = false;
    cluster.suffer(&[(Fault::Jump(-3_000), 0)]);
    for (seconds, is_recorded) in [(5, true), (45, false)] {
        cluster.recover(seconds);
        let mut names = cluster.run.world.archive.objects.keys();
        assert_eq!(names.any(|it| it.contains("-jumped-")), is_recorded);
    }
}

#[test]
fn corrected_clock_of_a_follower_costs_no_time_when_it_leads() {
    for (seed, is_busy) in [(1, false), (2, true)] {
        let mut cluster = Cluster::idle(seed, 5_000);
        let next = cluster.run.world.last_leader().expect("a leader") % 3 + 1;
        // In the busy run, the correct clock later repeats the times at which the follower's clock was ahead.
        let (ahead_ms, seconds) = if is_busy { (20_000, 10) } else { (3_600_000, 0) };
        cluster.run.world.member(next).wall_jump_ms += ahead_ms;
        cluster.run.wait(1_000);
        cluster.recover(seconds);
        // The follower cannot list the archive until it leads.
        cluster.run.world.archive.held = vec![next];
        cluster.run.wait(3_000);
        cluster.run.world.member(next).wall_jump_ms -= ahead_ms;
        cluster.run.wait(3_000);
        cluster.suffer(&vec![(Fault::Leader(Step::Put), 1_000); seconds.min(2)]);
        cluster.suffer(&[(Fault::Leader(Step::Transfer), 1_000)]);
        assert_eq!(cluster.run.world.last_leader(), Some(next));
        cluster.recover(15);
        for ms in (EPOCH_MS + 4_500..cluster.run.world.unix_ms() - 4_000).step_by(1_000) {
            assert_eq!(cluster.check(ms), Ok(true), "seed {seed}: {} ms", ms - EPOCH_MS);
        }
    }
}

#[test]
fn time_of_a_shared_clock_gives_its_first_state_or_is_refused() {
    // In the last two runs, late uploads make a right clock look wrong.
    let more = setting::<u64>("SIM_SEED").map_or(vec![83, 393], |_| Vec::new());
    check_random_faults(seeds(60).chain(more), &[], |_| Vec::new());
}

#[test]
fn time_of_a_shared_clock_gives_its_first_state_or_is_refused_after_restarts() {
    use Fault::*;
    let more = |by_ms| {
        [Jump(by_ms), Restart(0), Restart(by_ms), Reboot(0), Reboot(by_ms), Leader(Step::Put)]
            .repeat(2)
    };
    // In the last run, a member is down before a reboot, and leads after it.
    let known = setting::<u64>("SIM_SEED").is_none().then_some(244);
    check_random_faults(seeds(40).chain(known), &[(FailUploads, 20_000)], more);
}

#[test]
fn time_of_a_shared_clock_gives_its_first_state_or_is_refused_after_late_mounts() {
    check_random_faults(seeds(20), &[], |by_ms| [0, 0, by_ms].map(Fault::Unmount).to_vec());
}

#[test]
fn late_mount_leaves_no_gap() {
    let mut cluster = Cluster::idle(1, 5_000);
    cluster.suffer(&[(Fault::Unmount(0), 0)]);
    cluster.recover(3);
    let chains = cluster.run.world.archive.chains();
    assert_eq!(chains.len(), 1);
    assert!(chains[0].last_ms() + 2_000 > cluster.clock_ms());
}

/// Each run begins with the faults `first`. `more` returns additional faults to choose from, for the size of a jump.
fn check_random_faults(
    seeds: impl Iterator<Item = u64>,
    first: &[(Fault, u64)],
    more: fn(i64) -> Vec<Fault>,
) {
    let (mut tried, mut restored) = (0, 0);
    for seed in seeds {
        let random = &mut Random::new(seed);
        let mut cluster = Cluster::idle(seed, random.between(15_000, 18_000));
        let faults = Vec::from_iter((0..random.between(3, 10)).map(|_| {
            let by_ms = random.pick(&[-15_000, -6_000, -3_000, -1_500, 1_000, 5_000, 12_000]);
            let usual = [
                Fault::Jump(by_ms),
                Fault::Jump(by_ms),
                Fault::FailUploads,
                Fault::FailUploads,
                Fault::AllowUploads,
                Fault::LoseMajority,
                Fault::JumpInPause(by_ms),
                Fault::Leader(Step::Put),
                Fault::Leader(Step::Transfer),
                Fault::Leader(Step::Transfer),
                Fault::CutOffLeader,
                Fault::Leader(Step::HoldUploads),
                Fault::Leader(Step::Reconnect),
            ];
            let fault = random.pick(&[&usual[..], &more(by_ms)].concat());
            (fault, random.pick(&[150, 600, 1_500, 5_000]))
        }));
        let crash = [(Fault::Leader(Step::Crash), random.below(1_500))];
        let (before, after) = faults.split_at(random.below(faults.len() as u64) as usize);
        let crashes = usize::from(random.one_in(2));
        let faults = [first, before, &crash[..crashes], after].concat();
        cluster.suffer(&faults);
        cluster.recover(25);
        let chains = cluster.run.world.archive.chains();
        let end_ms = chains.iter().map(Chain::last_ms).max().expect("a range");
        for ms in (EPOCH_MS + 4_000..end_ms).step_by(1_700) {
            let result = cluster.check(ms);
            let result = result.unwrap_or_else(|why| panic!("seed {seed}, {faults:?}: {why}"));
            (tried, restored) = (tried + 1, restored + u64::from(result));
        }
    }
    assert!(tried < 100 || restored > tried / 2, "only {restored} of {tried} times are restored");
}
