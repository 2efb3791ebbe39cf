//! Wall clocks that jump, on one member or on all.
//!
//! A restore to a time must give the true state, or be refused. If the archive cannot show which clock is right, it may
//! instead warn, and give the state from when a leader's clock showed that time. A time that has once given the true state
//! must never give another.

use std::collections::BTreeSet;

use ringd::archive::{Chain, Target};

use super::{EPOCH_MS, LATE_MS, RETENTION_MS, SKEW_MS};
use crate::committed::Check;
use crate::params::Params;
use crate::runs::{quiet_params, seeds};
use crate::world::World;

const OFFSETS_MS: [i64; 8] = [0, 0, 0, -8_000, -20_000, -3_600_000, 12_000, 30 * 86_400_000];

#[derive(Default)]
pub struct Clocks {
    pub are_wrong: bool,
    /// The true time of each audit, with each offset that a clock had in the second after it.
    offsets: BTreeSet<(u64, i64)>,
    /// The times that have given the true state.
    pub restored: BTreeSet<u64>,
    /// The times that all clocks have jumped over, in a scripted run.
    pub skipped: std::ops::Range<u64>,
    /// How far the store's clock has jumped with them.
    pub store_ahead_ms: u64,
}

impl Clocks {
    pub fn new(are_wrong: bool) -> Clocks {
        Clocks { are_wrong, ..Clocks::default() }
    }

    /// The true times at which a clock showed `ms`, unless that time has already given the true state.
    pub fn shown_at(&self, ms: u64) -> impl Iterator<Item = u64> {
        self.offsets.iter().filter(move |_| !self.restored.contains(&ms)).filter_map(
            move |(at_ms, offset)| {
                ms.checked_add_signed(-offset).filter(|true_ms| true_ms.abs_diff(*at_ms) <= LATE_MS)
            },
        )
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
            clocks.offsets.insert((now_ms, member.wall_jump_ms));
        }
        if !random.one_in(if self.is_healed { 4 } else { 1 }) {
            return Ok(());
        }
        let ms = random.between(EPOCH_MS.max(now_ms + LATE_MS - RETENTION_MS), now_ms);
        let known = clocks.restored.range(ms..).next().copied().filter(|_| random.one_in(2));
        let ms = known.unwrap_or(ms);
        match self.check_restore(Target::Time(ms)) {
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
