//! Crashes and disk faults, both at random and at every disk operation.

use super::disk::{Fault, Loss};
use super::simulation::{Mix, Simulation};
use super::*;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

/// Returns the random seeds to test with: the range in the environment variable `STORE_SEEDS` (`from..to`), or else
/// `default`.
fn seeds(default: std::ops::Range<u64>) -> std::ops::Range<u64> {
    let parse = |text: String| {
        let (from, to) = text.split_once("..")?;
        Some(from.parse().ok()?..to.parse().ok()?)
    };
    std::env::var("STORE_SEEDS").ok().and_then(parse).unwrap_or(default)
}

/// Runs a test for each seed, and prints the seed that failed.
fn for_each_seed(default: std::ops::Range<u64>, mut test: impl FnMut(u64)) {
    for seed in seeds(default) {
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| test(seed))) {
            eprintln!("failed; to run it again: STORE_SEEDS={seed}..{} cargo test", seed + 1);
            resume_unwind(panic);
        }
    }
}

#[test]
pub fn random_crashes_never_lose_durable_data_or_reuse_a_page_still_needed() {
    let [mut checkpoints, mut truncations, mut moved, mut packed] = [0; 4];
    for_each_seed(0..40, |seed| {
        let mut random = Random::new(seed + 1_000_000);
        let mix = Mix::draw(&mut random);
        let mut simulation = Simulation::new(seed, mix);
        let crash_one_in = 100 + random.below(2000);
        for _ in 0..2500 {
            simulation.step();
            if random.one_in(500) {
                simulation.check();
            }
            if random.one_in(crash_one_in) {
                simulation.crash(Loss::USUAL[random.below(5) as usize]);
            }
        }
        simulation.check();
        checkpoints += simulation.checkpoints;
        truncations += simulation.truncations;
        moved += simulation.moved_pages;
        packed += simulation.packed_pages;
    });
    println!("{checkpoints} checkpoints, {truncations} cuts, {moved} pages moved, {packed} saved");
    assert!(checkpoints > 100 && truncations > 10 && moved > 100 && packed > 20);
}

/// After each transaction, every page is in exactly one state: in use, reusable, or freed but not reusable yet. A page
/// that a read view, the running checkpoint or the durable checkpoint needs is never allocated. Set `STORE_TXNS` for a
/// longer run.
#[test]
fn transactions_never_leak_a_page_or_reuse_one_that_is_still_needed() {
    let asked = std::env::var("STORE_TXNS").map(|txns| txns.parse().expect("a number"));
    let txns_wanted: u64 = asked.unwrap_or(6000);
    let (mut txns, mut checkpoints, mut seed) = (0, 0, 0);
    while txns < txns_wanted {
        let mut random = Random::new(seed + 2_000_000);
        let mix = Mix {
            keys: [20, 200][random.below(2) as usize],
            commit_one_in: 1,
            reader_one_in: 2 + random.below(20),
            readers_max: 1 + random.below(5) as usize,
            big_values: false,
            ..Mix::draw(&mut random)
        };
        let mut simulation = Simulation::new(seed, mix);
        for _ in 0..2000 {
            simulation.step();
            simulation.store().check().unwrap();
            txns += 1;
        }
        checkpoints += simulation.checkpoints;
        seed += 1;
    }
    println!("{txns} transactions, {checkpoints} checkpoints");
    assert!(checkpoints > txns / 500);
}

/// Number of simulation steps in a short test run. They are enough for the file to grow and be checkpointed, and then
/// for deletes to make it shrink.
const STEPS: u32 = 600;

fn script() -> Mix {
    Mix {
        keys: 60,
        deletes_in_ten: 1,
        commit_one_in: 4,
        checkpoint_one_in: 4,
        reader_one_in: 4,
        readers_max: 2,
        disk_pace: 2,
        big_values: true,
        defrag_one_in: 10,
    }
}

fn step(simulation: &mut Simulation, nth: u32) {
    if nth == STEPS / 2 {
        simulation.mix.deletes_in_ten = 10;
    }
    simulation.step();
}

/// The points of a run at which the fault number `kind` of `kinds` is tried. The kinds take turns, unless
/// `STORE_EXHAUSTIVE` is set.
fn points(kind: usize, kinds: usize) -> impl Iterator<Item = u64> {
    match std::env::var_os("STORE_EXHAUSTIVE") {
        Some(_) => (1..).step_by(1),
        None => (1 + kind as u64..).step_by(kinds),
    }
}

/// Whether a fault of the disk lasts, and whether the power goes afterwards.
const FAULT_KINDS: [(bool, bool); 4] = [(false, false), (false, true), (true, false), (true, true)];

#[test]
pub fn store_recovers_from_a_crash_after_any_disk_event() {
    let mix = script();
    let mut crashes = 0;
    for (kind, mode) in Loss::USUAL.into_iter().enumerate() {
        for crash_at in points(kind, Loss::USUAL.len()) {
            let mut simulation = Simulation::new(77, mix);
            let mut crashed = false;
            for nth in 0..STEPS {
                step(&mut simulation, nth);
                if simulation.disk.events() >= crash_at {
                    simulation.crash(mode);
                    crashed = true;
                    crashes += 1;
                    break;
                }
            }
            if !crashed {
                // Check that the run covered every kind of operation.
                let Simulation { growths, truncations, moved_pages, packed_pages, .. } = simulation;
                let all = [growths, truncations, moved_pages, packed_pages, simulation.checkpoints];
                assert!(all.iter().all(|count| *count > 0), "{all:?}");
            }
            // The store keeps working normally.
            for _ in 0..30 {
                simulation.step();
            }
            simulation.finish();
            simulation.check();
            if !crashed {
                assert!(crash_at > 100, "only {crash_at} events in the run");
                break;
            }
        }
    }
    println!("{crashes} crashes");
}

#[test]
pub fn full_disk_blocks_only_checkpoints() {
    for_each_seed(0..10, |seed| {
        let mut random = Random::new(seed + 2_000_000);
        let mut mix = Mix::draw(&mut random);
        (mix.big_values, mix.checkpoint_one_in, mix.keys) = (true, 5, 2000);
        let mut simulation = Simulation::new(seed, mix);
        simulation.disk.inner.space = Some(600_000);
        for step in 0..1500 {
            simulation.step();
            if step % 20 == 0 {
                simulation.store().check().unwrap();
            }
            if step == 1000 {
                assert!(simulation.full_disks > 0, "the disk never got full");
                simulation.crash(Loss::USUAL[random.below(5) as usize]);
                simulation.disk.inner.space = None;
            }
        }
        simulation.commit();
        simulation.finish();
        simulation.begin_checkpoint();
        simulation.finish();
        assert!(!simulation.store().is_short_of_space());
        let durable = simulation.store().durable_mark();
        assert_eq!(durable, simulation.store().committed_mark());
        simulation.check();
    });
}

/// Makes each disk operation fail in turn. The failure ends the process, without a retry. After a restart, the store
/// must equal the last durable checkpoint or the checkpoint that was being written. This holds with and without power
/// loss, and whether or not the disk keeps failing.
#[test]
pub fn io_error_at_any_operation_loses_no_durable_data() {
    let mix = script();
    let mut failures = 0;
    'kinds: for (kind, (for_ever, power_goes)) in FAULT_KINDS.into_iter().enumerate() {
        for at in points(kind, FAULT_KINDS.len()) {
            let mut simulation = Simulation::new(78, mix);
            simulation.disk.inner.fail(Some(Fault { at, for_ever }));
            let mut failed = false;
            for process in 0..2 {
                for nth in 0..if process == 0 { STEPS } else { 40 } {
                    step(&mut simulation, nth);
                    if simulation.failed {
                        break;
                    }
                }
                failed |= simulation.failed;
                failures += u64::from(simulation.failed);
                match power_goes {
                    true => simulation.crash(Loss::Whole),
                    false => simulation.restart(),
                }
            }
            simulation.disk.inner.fail(None);
            for _ in 0..30 {
                simulation.step();
            }
            simulation.finish();
            simulation.check();
            if !failed {
                assert!(at > 50, "only {at} operations in the run");
                continue 'kinds;
            }
        }
    }
    println!("{failures} failed operations");
}

/// Simulates a full disk at each disk operation in turn, and checks that the only effect is to postpone checkpoints.
/// The disk is full either for that one operation, or until the test frees space.
#[test]
pub fn full_disk_at_any_operation_only_delays_checkpoints() {
    let mix = script();
    let mut shortages = 0;
    'kinds: for (kind, (for_ever, power_goes)) in FAULT_KINDS.into_iter().enumerate() {
        for at in points(kind, FAULT_KINDS.len()) {
            let mut simulation = Simulation::new(79, mix);
            simulation.disk.inner.fill(Some(Fault { at, for_ever }));
            for nth in 0..STEPS {
                step(&mut simulation, nth);
            }
            if power_goes {
                simulation.crash(Loss::Sectors);
            }
            let hit = simulation.disk.inner.faults().1;
            shortages += hit;
            simulation.disk.inner.fill(None);
            simulation.change_and_commit();
            simulation.finish();
            simulation.begin_checkpoint();
            simulation.finish();
            let store = simulation.store();
            assert!(!store.is_short_of_space());
            assert_eq!(store.durable_mark(), store.committed_mark());
            simulation.check();
            if hit == 0 {
                assert!(at > 20, "only {at} operations in the run");
                continue 'kinds;
            }
        }
    }
    println!("{shortages} full disks");
}
