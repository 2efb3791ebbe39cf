//! Mutation test of the simulator: it enables known bugs one at a time, and the simulator must detect each.
//!
//! `cargo test --release --features mutants --test sim mutants -- --nocapture`
//!
//! `SIM_MUTANTS` selects mutants by name, separated by commas.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use ringd::mutants::{Mutant, set};

use crate::runs::run_quietly;

/// Maximum real time that the simulator gets, on one core, to detect one mutant (a deliberately enabled bug).
const TIMEOUT: Duration = Duration::from_secs(600);

/// Enables the deliberate bug `mutant`, and simulates one seed after another until a run fails or the time is up.
/// Returns the number of seeds run, the elapsed time, and the panic message if a run failed.
fn hunt(mutant: Mutant) -> (u64, Duration, Option<String>) {
    let started = Instant::now();
    let mut seeds = 0;
    while started.elapsed() < TIMEOUT {
        set(Some(mutant));
        let result = catch_unwind(AssertUnwindSafe(|| run_quietly(seeds)));
        set(None);
        seeds += 1;
        if let Err(panic) = result {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
            return (seeds, started.elapsed(), Some(text.unwrap_or_default()));
        }
    }
    (seeds, started.elapsed(), None)
}

#[test]
fn mutants_are_detected_by_the_simulator() {
    std::panic::set_hook(Box::new(|_| {}));
    let mut missed = Vec::new();
    let only = std::env::var("SIM_MUTANTS").ok();
    let is_wanted = |mutant: &&Mutant| {
        only.as_ref().is_none_or(|names| names.split(',').any(|name| name == format!("{mutant:?}")))
    };
    for &mutant in Mutant::ALL.iter().filter(is_wanted) {
        let (seeds, took, found) = hunt(mutant);
        let what = found.as_ref().map_or("NOT FOUND", |text| text.lines().next().unwrap_or(""));
        let what: String = what.chars().take(160).collect();
        println!("{mutant:?}: {seeds} seeds, {:.1} s: {what}", took.as_secs_f64());
        if found.is_none() {
            missed.push(mutant);
        }
    }
    drop(std::panic::take_hook());
    assert!(missed.is_empty(), "mutants that were not detected: {missed:?}");
}
