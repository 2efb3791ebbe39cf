//! Mutation test of the simulator: it enables known bugs one at a time, and the simulator must detect each.
//!
//! `cargo test --release --features mutants --test sim mutants -- --nocapture`
//!
//! `SIM_MUTANTS` selects mutants by name, separated by commas. `SIM_SEED` replays one run with the mutant, and shows its
//! failure.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use ringd::internals::{OldRule, set_old_rules};
use ringd::mutants::{Mutant, set};

use crate::runs::{LIFE, replay, run_quietly, setting};

/// Maximum real time that the simulator gets, on one core, to detect one mutant (a deliberately enabled bug).
const TIMEOUT: Duration = Duration::from_secs(600);

/// Enables a deliberate bug with `switch`, and simulates one seed after another until a run fails or the time is up.
/// Returns the number of seeds run, the elapsed time, and the panic message if a run failed.
fn hunt(first_seed: u64, switch: impl Fn(bool)) -> (u64, Duration, Option<String>) {
    let started = Instant::now();
    let mut seeds = 0;
    while started.elapsed() < TIMEOUT {
        switch(true);
        let result = catch_unwind(AssertUnwindSafe(|| run_quietly(first_seed + seeds)));
        switch(false);
        seeds += 1;
        // A seed that also fails without the bug shows nothing about it.
        let passes_without = || catch_unwind(|| run_quietly(first_seed + seeds - 1)).is_ok();
        if let Err(panic) = result
            && passes_without()
        {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
            return (seeds, started.elapsed(), Some(text.unwrap_or_default()));
        }
    }
    (seeds, started.elapsed(), None)
}

/// Each unsafe rule of release 0.3.0, with the rules that must be on for its fault to show.
const OLD_RULES: &[&[OldRule]] = {
    use OldRule::*;
    &[
        &[PageTrustedForEver],
        &[MajorityIsRight],
        &[DamagedStoreReplacesMember],
        &[CorruptStays],
        &[LossForgotten],
        &[ForksMix],
        &[CopiesAccepted],
        &[AnyRequestBelieved],
        &[RoomNotChecked],
        &[LogNeverReadAgain],
        &[LatestFoundsEmpty],
        &[OtherClusterIgnored],
        &[AsideOverwritten],
        &[RepairOutlivesChange],
        &[NameIsEnough],
        &[DroppedEntriesForgotten],
        &[ReplacedMemberNotCompared],
    ]
};

/// Regression test. In this run, accepted copies compete although the cluster has a leader, and needs no change of members.
#[test]
fn mutants_are_not_excused_by_competing_copies() {
    set_old_rules(&[OldRule::CopiesAccepted]);
    assert!(catch_unwind(|| run_quietly(500_044)).is_err());
    set_old_rules(&[]);
}

/// Regression test. Each of these runs once failed because of the simulator itself, which would hide the mutants.
#[test]
fn runs_without_a_mutant_pass() {
    let seeds = [
        // Only a learner had the right data, and the operator did not promote it.
        110_000_323,
        // The last sound store was older than the only log with the later entries.
        110_001_321,
        // A copy with old flags held up a resize, and the operator ignored the spares' advice.
        120_000_011,
        // The majority was lost for good 0.4 s after a learner had got a wrong key.
        120_000_927,
        // The damaged founder of a second cluster asked for its replacement, and the operator did nothing.
        120_005_235,
        // A copy with acknowledged writes knew none of the members that had replaced its peers.
        120_005_593,
        // A learner that was damaged during its first snapshot was replaced, as it must be.
        120_005_647,
    ];
    seeds.into_iter().for_each(run_quietly);
}

#[test]
fn mutants_are_detected_by_the_simulator() {
    let seed = setting("SIM_SEED");
    if seed.is_none() {
        std::panic::set_hook(Box::new(|_| {}));
    }
    let mut missed = Vec::new();
    let only = std::env::var("SIM_MUTANTS").ok();
    let mut search = |name: String, first_seed: u64, switch: &dyn Fn(bool)| {
        if only.as_ref().is_some_and(|names| names.split(',').all(|it| it != name)) {
            return;
        }
        if let Some(seed) = seed {
            switch(true);
            replay(seed);
            return switch(false);
        }
        let (seeds, took, found) = hunt(first_seed, switch);
        let what = found.as_ref().map_or("NOT FOUND", |text| text.lines().next().unwrap_or(""));
        let what: String = what.chars().take(160).collect();
        println!("{name}: {seeds} seeds, {:.1} s: {what}", took.as_secs_f64());
        missed.extend(found.is_none().then_some(name));
    };
    for &mutant in Mutant::ALL {
        search(format!("{mutant:?}"), 0, &|is_on| set(is_on.then_some(mutant)));
    }
    for &rules in OLD_RULES {
        search(format!("{:?}", rules[0]), LIFE, &|is_on| {
            set_old_rules(if is_on { rules } else { &[] })
        });
    }
    drop(std::panic::take_hook());
    assert!(missed.is_empty(), "mutants that were not detected: {missed:?}");
}
