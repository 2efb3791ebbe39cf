use super::*;

const HEADS: [Head; 7] = [Blank, Stale, Rotten, OtherVersion, Misplaced, Stranger, Next];

fn every_sight() -> Vec<Observation> {
    let mut sights = Vec::new();
    for &anchored in EITHER {
        for head in HEADS {
            for &sectors in ANY_SECTORS {
                for &body_sound in EITHER {
                    for &after in ANY_AFTER {
                        sights.push(Observation { anchored, head, sectors, body_sound, after });
                    }
                }
            }
        }
    }
    sights
}

#[test]
fn every_disk_state_matches_exactly_one_recovery_rule() {
    let sights = every_sight();
    assert_eq!(sights.len(), 2 * 7 * 4 * 2 * 4);
    for sight in sights {
        let rows: Vec<_> = RECOVERY_CASES
            .iter()
            .filter(|case| case.matches(&sight))
            .map(|case| case.name)
            .collect();
        assert_eq!(rows.len(), 1, "{sight:?} matches {rows:?}");
    }
}

#[test]
fn every_recovery_case_is_reachable_and_uniquely_named() {
    let sights = every_sight();
    for case in RECOVERY_CASES {
        assert!(sights.iter().any(|sight| case.matches(sight)), "{}", case.name);
        let same_name = RECOVERY_CASES.iter().filter(|other| other.name == case.name).count();
        assert_eq!(same_name, 1, "{}", case.name);
    }
}

/// Checks each row of `RECOVERY_CASES`, which decides what recovery does with a batch, against independently written
/// safety rules. For example, a batch may be discarded as torn only if some of its sectors are missing and nothing
/// follows it.
#[test]
fn recovery_accepts_only_intact_batches_and_discards_only_a_torn_last_batch() {
    for sight in every_sight() {
        let nothing_behind = sight.after == Nothing;
        let allowed = match case_of(&sight).decision {
            Stop => true,
            // The expected batch, complete and intact.
            Accept => sight.head == Next && sight.sectors == Whole && sight.body_sound,
            // Everything after a known position is unwritten.
            End => sight.anchored && sight.sectors == Unwritten && nothing_behind,
            // Sectors are missing, none is wrong, nothing proves that the batch was durable.
            Cut => sight.anchored && sight.sectors == Holes && nothing_behind,
            // Either the rest of the segment is unwritten, or the next segment starts with the expected batch.
            NextSegment => {
                sight.anchored
                    && !nothing_behind
                    && (sight.sectors == Unwritten || sight.after == NextContinues)
            }
        };
        assert!(allowed, "{sight:?}: {}", case_of(&sight).name);
    }
}

/// A sector left over in a recycled file (stale) and an all-zero sector (blank) both mean that this log wrote nothing
/// there, so recovery must treat them alike.
#[test]
fn recovery_treats_old_data_in_a_recycled_file_like_zeros() {
    for sight in every_sight().into_iter().filter(|sight| sight.head == Stale) {
        let blank = Observation { head: Blank, ..sight };
        assert_eq!(case_of(&sight).name, case_of(&blank).name, "{sight:?}");
    }
}

#[test]
fn recovery_rules_for_impossible_disk_states_report_an_error() {
    for case in RECOVERY_CASES.iter().filter(|case| case.name.starts_with("never")) {
        assert_eq!(case.decision, Stop, "{}", case.name);
    }
}
