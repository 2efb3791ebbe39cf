//! The store's crash tests must detect each store bug that `mutants` can inject.
//! Run with `cargo test --lib mutants`.

use super::crash;
use crate::mutants::{Mutant, set};
use std::panic::catch_unwind;

const LOOPS: &[(&str, fn())] = &[
    ("a crash after every event", crash::store_recovers_from_a_crash_after_any_disk_event),
    ("random runs", crash::random_crashes_never_lose_durable_data_or_reuse_a_page_still_needed),
];

#[test]
fn crash_tests_detect_every_injected_store_bug() {
    for mutant in [
        Mutant::ReuseDurablePages,
        Mutant::ReuseCheckpointPages,
        Mutant::MetaBeforePages,
        Mutant::WriteWithoutGrowth,
        Mutant::ChangePinnedPages,
    ] {
        set(Some(mutant));
        let found = LOOPS.iter().find(|(_, run)| catch_unwind(run).is_err());
        set(None);
        let (name, _) = found.unwrap_or_else(|| panic!("{mutant:?} is not found"));
        println!("{mutant:?}: found by {name}");
    }
}
