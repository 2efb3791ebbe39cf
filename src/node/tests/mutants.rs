//! Checks that the fault-injection tests catch the `mutants` that involve both log and store. Run with `cargo test
//! --lib mutants`.

use std::panic::catch_unwind;

use super::crashes;
use crate::mutants::{Mutant, set};

const LOOPS: &[(&str, fn())] = &[
    ("a crash at every event", crashes::crash_at_any_disk_event_loses_no_acknowledged_write),
    (
        "an error at every operation",
        crashes::io_error_at_any_disk_operation_stops_the_member_without_data_loss,
    ),
];

#[test]
fn crash_tests_catch_all_wal_and_store_mutants() {
    for mutant in [Mutant::IndexInItsOwnCommit, Mutant::LogCutBehindMemory, Mutant::FailedIsDone] {
        set(Some(mutant));
        let found = LOOPS.iter().find(|(_, run)| catch_unwind(run).is_err());
        set(None);
        let (name, _) = found.unwrap_or_else(|| panic!("{mutant:?} is not found"));
        println!("{mutant:?}: found by {name}");
    }
}
