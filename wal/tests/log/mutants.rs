//! Checks that the fault-injection tests detect every bug in `wal::mutants`. Run with `cargo test -p ringd-wal
//! --features mutants mutants`.

use std::panic::catch_unwind;

use wal::mutants::{Mutant, set};

use crate::{crash, faults, flips, rows};

const LOOPS: &[(&str, fn())] = &[
    ("a crash at any operation", crash::crash_at_any_operation_loses_no_acknowledged_record),
    ("random crashes", crash::repeated_random_crashes_lose_no_acknowledged_record),
    ("an error at every operation", faults::io_error_at_any_operation_loses_no_acknowledged_record),
    ("a full disk at every operation", faults::full_disk_at_any_operation_only_delays_writes),
    ("stale sectors", rows::leftover_sectors_in_recycled_segment_files_count_as_unwritten),
    ("every bit flipped", flips::every_bit_flip_is_detected_or_harmless),
];

#[test]
fn tests_detect_every_injected_wal_bug() {
    for &mutant in Mutant::ALL {
        set(Some(mutant));
        let found = LOOPS.iter().find(|(_, run)| catch_unwind(run).is_err());
        set(None);
        let (name, _) = found.unwrap_or_else(|| panic!("{mutant:?} is not found"));
        println!("{mutant:?}: found by {name}");
    }
}
