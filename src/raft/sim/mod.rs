//! Deterministic, seeded simulation of [`Raft`] clusters in one thread. The network drops, duplicates and reorders
//! messages; disks are slow and lose unsynced writes; members crash, pause, join and leave. `checks.rs` runs after
//! every step. At the end all faults stop, and the members must converge to the same state.
//!
//! `RAFT_SIM_FIRST` and `RAFT_SIM_SEEDS` choose the seeds: `RAFT_SIM_FIRST=17 RAFT_SIM_SEEDS=1`
//! replays seed 17 alone.

mod checks;
mod member;
mod world;

use super::Mark;
use world::World;

const STEPS: usize = 5000;
const SEEDS: u64 = 360;

/// The branches of the Raft code that are exempt from the simulation's coverage check. (A `Mark` names a branch whose
/// executions are counted.) The first three are too rare for a short simulation, and the last cannot happen with
/// correct members. Scripted tests cover all four.
const RARE: [Mark; 4] = [
    Mark::LearnerVoted,
    Mark::CampaignWithUnappliedChange,
    Mark::SnapshotOvertaken,
    Mark::SnapshotWithoutUs,
];

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|value| value.parse().ok()).unwrap_or(default)
}

/// A drop guard that holds a simulation seed. If the run panics, it prints the command that reruns that seed.
struct Replay(u64);

impl Drop for Replay {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let seed = self.0;
            eprintln!("replay: RAFT_SIM_FIRST={seed} RAFT_SIM_SEEDS=1 cargo test raft::sim");
        }
    }
}

fn run(seed: u64) -> World {
    let _replay = Replay(seed);
    let mut world = World::new(seed);
    for _ in 0..STEPS {
        world.step();
    }
    world.heal_and_settle();
    world
}

#[test]
fn raft_stays_safe_under_random_faults_and_recovers_when_they_stop() {
    let first = setting("RAFT_SIM_FIRST", 0);
    let seeds = setting("RAFT_SIM_SEEDS", SEEDS);
    let mut marks = vec![0; Mark::ALL.len()];
    let (mut committed, mut reads, mut leaders, mut crashes, mut pages) = (0, 0, 0, 0, 0);
    for seed in first..first + seeds {
        let world = run(seed);
        for (sum, count) in marks.iter_mut().zip(&world.marks) {
            *sum += count;
        }
        committed += world.checks.committed();
        leaders += world.checks.leaders();
        reads += world.reads_answered;
        crashes += world.crashes;
        pages += world.pages();
    }
    let counts: Vec<_> = Mark::ALL.iter().zip(&marks).collect();
    println!(
        "{committed} committed, {reads} reads, {leaders} leaders, {crashes} crashes, {pages} pages, {counts:?}"
    );
    if seeds >= SEEDS {
        // Make sure that the runs exercised enough behaviour to prove something.
        assert!(committed > 30 * seeds && reads > 10 * seeds);
        assert!(leaders > 2 * seeds && crashes > 5 * seeds && pages > seeds / 2);
        let never: Vec<_> =
            counts.iter().filter(|(mark, count)| **count == 0 && !RARE.contains(mark)).collect();
        assert!(never.is_empty(), "coverage marks never hit: {never:?}");
    }
}

#[test]
fn the_same_seed_gives_the_same_run() {
    for seed in [3, 44] {
        assert_eq!(run(seed).trace, run(seed).trace);
    }
    assert_ne!(run(3).trace, run(44).trace);
}
