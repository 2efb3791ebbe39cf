//! Wall clocks that jump, on one member or on all.
//!
//! A restore to a time must give a state from when some clock showed that time, or be refused. A time that has once given
//! the true state must never give another.
//!
//! A clock that is set ahead between two leaders looks like downtime. While nothing in the archive shows it, a restore to a
//! skipped time may give the state at that change, with a warning.

use std::collections::BTreeSet;

use ringd::archive::{Chain, Target};

use super::{EPOCH_MS, LATE_MS, RETENTION_MS, SKEW_MS};
use crate::committed::Check;
use crate::params::Params;
use crate::runs::{quiet_params, setting};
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
}

impl Clocks {
    pub fn new(are_wrong: bool) -> Clocks {
        Clocks { are_wrong, ..Clocks::default() }
    }

    /// The true times that a restore to `ms` may give. With `is_hidden`, also those at which a clock has skipped it.
    pub fn meanings(&self, ms: u64, is_hidden: bool) -> Vec<u64> {
        let wrong = self.offsets.iter().filter(|_| !self.restored.contains(&ms)).filter_map(
            |(at_ms, offset)| {
                ms.checked_add_signed(-offset).filter(|true_ms| true_ms.abs_diff(*at_ms) <= LATE_MS)
            },
        );
        let skips = |at_ms: &u64| {
            // An idle leader records its time only every few seconds, and the store may fail for longer.
            let near = self.offsets.range((at_ms - RETENTION_MS, 0)..(at_ms + RETENTION_MS, 0));
            let mut shown = near.map(|(at_ms, offset)| at_ms.saturating_add_signed(*offset));
            is_hidden && shown.clone().any(|it| it <= ms) && shown.any(|it| it >= ms)
        };
        wrong
            .chain(self.offsets.iter().map(|(at_ms, _)| *at_ms).filter(skips))
            .chain([ms])
            .collect()
    }
}

/// Whether the times of `chain` rise, and end in the past.
pub fn look_right(chain: &Chain, now_ms: u64) -> bool {
    let segments = chain.segments_after(chain.root()).iter().map(|it| it.last_ms);
    [chain.root().ms]
        .into_iter()
        .chain(segments)
        .chain([now_ms])
        .is_sorted_by(|a, b| *a <= b + LATE_MS)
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

/// `SIM_SEEDS` sets the number of runs.
#[test]
fn backup_survives_wrong_clocks_and_recovers_from_them() {
    for seed in
        setting("SIM_SEED").map_or(0..setting("SIM_SEEDS").unwrap_or(24), |it: u64| it..it + 1)
    {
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
