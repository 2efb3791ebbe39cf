//! Wall clocks that jump or drift, on one member or on all.
//!
//! A restore to a time must give the true state, or be refused. A warning excuses nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use ringd::archive::{Chain, Target};

use super::{Archive, EPOCH_MS, LATE_MS, RETENTION_MS, SKEW_MS};
use crate::committed::Check;
use crate::params::Params;
use crate::runs::{quiet_params, seeds};
use crate::world::World;

const OFFSETS_MS: [i64; 8] = [0, 0, 0, -8_000, -20_000, -3_600_000, 12_000, 30 * 86_400_000];
/// An object that is stored this soon after its time must confirm its writer's clock.
const PROMPT_MS: u64 = 3_000;
/// A larger change of the wall clock is a jump, as BACKUP.md says.
const JUMP_MS: u64 = 500;

#[derive(Default)]
pub struct Clocks {
    pub are_wrong: bool,
    /// The error that a drifting clock may have before it counts as wrong.
    pub unnoticed_ms: u64,
    /// The times that have given the true state.
    pub restored: BTreeSet<u64>,
    /// The times that all clocks have jumped over, in a scripted run.
    pub skipped: std::ops::Range<u64>,
    /// How far the store's clock has jumped with them.
    pub store_ahead_ms: i64,
    /// The last reading of each host: its incarnation, the Unix time without planned jumps, and the monotonic time.
    readings: BTreeMap<u64, (u64, u64, u64)>,
    /// The pauses in which a wall clock has gained more than [`JUMP_MS`] on a slow monotonic one, or lost that on a fast one.
    /// To the member, that is a jump at an unknown time of the pause.
    pauses: Vec<RangeInclusive<u64>>,
}

impl Clocks {
    pub fn new(are_wrong: bool) -> Clocks {
        Clocks { are_wrong, ..Clocks::default() }
    }

    /// Notes that the process on host `id` has read its clocks.
    pub fn note_reading(
        &mut self,
        id: u64,
        reading @ (incarnation, unix_ms, own_ms): (u64, u64, u64),
    ) {
        if let Some((before, from_ms, own_from_ms)) = self.readings.insert(id, reading)
            && before == incarnation
            && own_ms - own_from_ms > JUMP_MS
            && unix_ms.abs_diff(from_ms + own_ms - own_from_ms) > JUMP_MS
        {
            self.pauses.push(from_ms..=unix_ms);
        }
    }

    /// Whether a clock has jumped during a pause that has the time `ms`.
    pub fn has_jumped_in_pause(&self, ms: u64) -> bool {
        self.pauses.iter().any(|it| it.contains(&ms))
    }
}

/// The writer of the object `name`, and its first and last time.
pub(super) fn times(name: &str) -> Option<(&str, u64, u64)> {
    let (folder, file) = name.rsplit_once('/')?;
    let fields: Vec<&str> = file.split('-').collect();
    let (writer, first, last) = match folder.rsplit('/').next()? {
        "entries" => (9, 5, 6),
        "snapshots" => (7, 3, 3),
        "annotations" => (4, 3, 3),
        _ => return None,
    };
    Some((fields[writer], fields[first].parse().ok()?, fields[last].parse().ok()?))
}

impl Archive {
    /// Whether the time `target`, or an end of the pause around it, may be that of a writer whose last uploads were late, or
    /// that has not measured its clock.
    pub(super) fn is_unproven(&self, target: Target) -> bool {
        let Target::Time(ms) = target else { return false };
        // The first, the last prompt and the last time of each writer.
        let mut writers = BTreeMap::<&str, (u64, u64, u64)>::new();
        for (name, (_, stored_ms)) in &self.objects {
            let Some((writer, first_ms, last_ms)) = times(name) else { continue };
            let prompt_ms = if *stored_ms <= last_ms + PROMPT_MS { last_ms } else { 0 };
            let it = writers.entry(writer).or_insert((first_ms, 0, 0));
            *it = (it.0.min(first_ms), it.1.max(prompt_ms), it.2.max(last_ms));
        }
        for (writer, it) in &mut writers {
            if !self.objects.keys().any(|name| name.ends_with(&format!("{writer}-sync"))) {
                it.1 = 0;
            }
        }
        // A deposed leader may still measure its clock, but records no state.
        let has_state = |name: &&String| {
            !name.contains("/annotations/")
                || ["-idle", "-stop", "-snapshot"].iter().any(|it| name.ends_with(it))
        };
        let states = self.objects.keys().filter(has_state).filter_map(|name| times(name));
        let is_recorded = states
            .filter(|(.., last_ms)| ms <= *last_ms)
            .any(|(writer, ..)| (writers[writer].0..=writers[writer].1).contains(&ms));
        writers.values().any(|(first_ms, prompt_ms, last_ms)| {
            *prompt_ms < ms.min(*last_ms) && (!is_recorded || (first_ms..=last_ms).contains(&&ms))
        })
    }
}

impl World {
    /// Restores a time within the retention, and lets clocks jump.
    pub(super) fn audit_clocks(&mut self) -> Check {
        let (now_ms, leader) = (self.unix_ms(), self.last_leader());
        let (clocks, random) = (&mut self.archive.clocks, &mut self.archive.random);
        if !clocks.are_wrong {
            return Ok(());
        }
        let (offset, kind) = (random.pick(&OFFSETS_MS), random.below(12));
        for (id, member) in self.members.iter_mut() {
            if self.is_healed {
                member.wall_jump_ms = 0;
            } else if kind == 0
                || (kind == 1 && leader == Some(*id))
                || (kind == 2 && random.one_in(2))
            {
                member.wall_jump_ms = offset;
            }
        }
        if !random.one_in(if self.is_healed { 4 } else { 1 }) {
            return Ok(());
        }
        let ms = random.between(EPOCH_MS.max(now_ms + LATE_MS - RETENTION_MS), now_ms);
        let known = clocks.restored.range(ms..).next().copied().filter(|_| random.one_in(2));
        let ms = known.unwrap_or(ms);
        let Some(last) = self.archive.chains().into_iter().max_by_key(Chain::last_index) else {
            return Ok(());
        };
        match self.check_restore(Target::Time(ms)).or_else(|why| {
            match why.contains("cannot be compared") {
                true => self.check_chosen_restore(Target::Time(ms), &last),
                false => Err(why),
            }
        }) {
            Err(why)
                if why.starts_with("refused") && (known.is_none() || why.contains("clock")) =>
            {
                Ok(())
            }
            result => result.map(drop).map_err(|why| format!("restoring the time {ms}: {why}")),
        }
    }
}

#[test]
fn backup_survives_wrong_clocks_and_recovers_from_them() {
    for seed in seeds(24) {
        let (members, think_us) = (1 + seed % 2 * 2, [300_000, 8_000_000][seed as usize / 2 % 2]);
        let params =
            Params { members, think_us, backs_up: true, reads_log: true, ..quiet_params(100_000) };
        let mut world = World::new(seed, Params { down_us: 1_000_000, ..params });
        (world.archive.clocks.are_wrong, world.archive.forbids_deletion) = (true, false);
        for round in 1..=5 {
            world.run_until(round * 12_000_000);
            world.crash_leader();
        }
        world.is_healed = true;
        world.run_until(160_000_000);
        world.clients_stop = true;
        world.run_until(180_000_000);
        world.expect_backed_up();
        // Snapshots and pruning have gone on, and the time of an idle cluster is recorded.
        let ms = world.unix_ms() - RETENTION_MS / 7 - 2 * SKEW_MS;
        let is_recent = |it: &Chain| (EPOCH_MS + 60_000..ms).contains(&it.root().ms);
        let is_pruned = world.archive.chains().iter().all(is_recent);
        world.require_of_archive(if is_pruned {
            Ok(())
        } else {
            Err("old objects stay".to_owned())
        });
        let check = world.check_restore(Target::Time(ms)).map(drop);
        world.require_of_archive(check);
    }
}

#[test]
fn downtime_is_restored_and_a_clock_that_changes_during_a_restart_is_refused() {
    for (seed, (before_ms, after_ms)) in (0..).zip([(0, 0), (0, 6_000), (-6_000, 0)]) {
        let quiet = Params { members: 1, think_us: 100_000, ..quiet_params(100_000) };
        let mut world = World::new(seed, Params { backs_up: true, reads_log: true, ..quiet });
        (world.is_healed, world.archive.has_other_history) = (true, true);
        for (start_us, offset_ms) in [(0, before_ms), (10_000_000, after_ms)] {
            world.run_until(start_us);
            (world.member(1).wall_jump_ms, world.clients_stop) = (offset_ms, false);
            if start_us > 0 {
                world.start(1);
            }
            world.run_until(start_us + 4_000_000);
            world.clients_stop = true;
            world.run_until(start_us + 6_000_000);
            world.stop(1);
        }
        // The archive no longer ends in the future.
        world.run_until(40_000_000);
        match world.check_restore(Target::Time(EPOCH_MS + 8_000)) {
            Ok(_) => assert_eq!(before_ms, after_ms),
            Err(why) => {
                assert!(before_ms != after_ms && why.contains("jump of the clock"), "{why}")
            }
        }
    }
}

#[test]
fn no_change_of_the_clocks_makes_a_restart_look_like_a_copy() {
    // How far the clocks of the member and of the store are ahead: at first, when idle, at the restart, and right after it.
    for (seed, offsets_ms) in (0..).zip([
        [(20_000, 20_000), (20_000, 20_000), (0, 0), (0, 0)],
        [(20_000, 20_000), (20_000, 20_000), (0, 0), (1_000, 1_000)],
        [(0, 4_000), (0, 30_000), (0, 30_000), (0, 30_000)],
        [(0, 30_000), (0, 4_000), (0, 4_000), (0, 4_000)],
        [(0, 0), (0, 0), (-3_600_000, 0), (0, 0)],
    ]) {
        let quiet = Params { members: 1, think_us: 100_000, ..quiet_params(100_000) };
        let mut world = World::new(seed, Params { backs_up: true, reads_log: true, ..quiet });
        (world.is_healed, world.archive.has_other_history) = (true, true);
        let ends_us = [4_000_000, 10_000_000, 10_500_000, 15_000_000];
        for (step, (own_ms, store_ms)) in offsets_ms.into_iter().enumerate() {
            (world.member(1).wall_jump_ms, world.archive.clocks.store_ahead_ms) =
                (own_ms, store_ms);
            world.clients_stop = step == 1;
            if step == 2 {
                world.stop(1);
                world.start(1);
            }
            world.run_until(ends_us[step]);
        }
        let last = world.archive.chains().iter().map(Chain::last_index).max();
        assert_eq!(world.check_restore(Target::Latest), Ok(last.expect("a range")), "seed {seed}");
    }
}

/// A paused machine falls behind without a jump, and NTP may correct that without a jump too.
#[test]
fn clock_that_drifts_and_recovers_shifts_no_restore_even_from_a_copy() {
    for seed in seeds(8) {
        let quiet =
            Params { members: 1 + seed % 2 * 2, think_us: 100_000, ..quiet_params(100_000) };
        let mut world = World::new(seed, Params { backs_up: true, reads_log: true, ..quiet });
        let archive = &mut world.archive;
        (world.is_healed, archive.has_other_history, archive.forbids_deletion) = (true, true, true);
        archive.clocks.unnoticed_ms = 4_000;
        let (away, back) = ([-80; 150], [400; 30]);
        let drift =
            if seed % 4 < 2 { [&away[..], &[0; 60], &back] } else { [&back[..], &[0; 60], &away] };
        for (step, step_ms) in
            [&[0; 80], &drift.concat()[..], &[0; 120]].concat().into_iter().enumerate()
        {
            // In half of the runs, no measurement can show the drift.
            let is_unreachable = seed % 8 >= 4 && (70..330).contains(&step);
            world.archive.held = if is_unreachable { world.member_ids() } else { Vec::new() };
            world.members.values_mut().for_each(|member| member.wall_jump_ms += step_ms);
            world.run_until(world.now_us + 100_000);
        }
        for is_copy in [false, true] {
            let now_ms = world.unix_ms();
            world
                .archive
                .objects
                .values_mut()
                .filter(|_| is_copy)
                .for_each(|it| it.1 = now_ms + 60_000);
            for ms in (EPOCH_MS + 4_000..now_ms - 2_000).step_by(500) {
                let is_drifting = (EPOCH_MS + 4_500..now_ms - 6_000).contains(&ms);
                let check = match world.check_restore(Target::Time(ms)) {
                    Err(why) if is_drifting && why.starts_with("refused") => Ok(()),
                    result => result.map(drop).map_err(|why| format!("the time {ms}: {why}")),
                };
                world.require_of_archive(check);
            }
        }
    }
}

/// No member sees the jump to the wrong time, so the archive seems to have an hour of downtime.
#[test]
fn one_run_with_a_wrong_clock_hides_no_time_of_the_others() {
    for wrong_ms in [3_600_000, -3_600_000] {
        let quiet = Params { members: 1, think_us: 100_000, ..quiet_params(100_000) };
        let mut world = World::new(1, Params { backs_up: true, reads_log: true, ..quiet });
        (world.is_healed, world.archive.has_other_history) = (true, true);
        for (start_us, offset_ms) in [(5_000_000, wrong_ms), (10_000_000, 0)] {
            world.run_until(start_us);
            world.stop(1);
            world.member(1).wall_jump_ms = offset_ms;
            world.start(1);
        }
        world.run_until(18_000_000);
        let now = world.check_restore(Target::Time(EPOCH_MS + 19_000));
        assert!(now.as_ref().is_err_and(|it| it.contains("NotYet")), "{now:?}");
        for ms in [3_000, 16_000] {
            let check = world.check_restore(Target::Time(EPOCH_MS + ms)).map(drop);
            assert_eq!(check, Ok(()), "{ms} ms, after an error of {wrong_ms} ms");
        }
        assert!(
            world
                .check_restore(Target::Time(EPOCH_MS + 8_000))
                .is_err_and(|it| it.starts_with("refused"))
        );
    }
}

#[test]
fn recorded_time_can_be_trusted_after_a_run_in_which_the_store_was_wrong_too() {
    let quiet = Params { members: 1, think_us: 100_000, ..quiet_params(100_000) };
    let mut world = World::new(1, Params { backs_up: true, reads_log: true, ..quiet });
    let archive = &mut world.archive;
    (world.is_healed, archive.has_other_history, archive.forbids_deletion) = (true, true, true);
    for offsets_ms in [(-8_000, 0), (0, 0), (3_600_000, 3_600_000), (0, 0)] {
        world.run_until(world.now_us + 6_000_000);
        world.stop(1);
        (world.member(1).wall_jump_ms, world.archive.clocks.store_ahead_ms) = offsets_ms;
        world.start(1);
    }
    world.run_until(30_000_000);
    world.archive.trusts_clock = true;
    assert_eq!(world.check_restore(Target::Time(EPOCH_MS + 28_000)).map(drop), Ok(()));
}
