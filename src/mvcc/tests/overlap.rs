//! Tests of the comparison of two stores at different points of one history.

use super::fixture::Fixture;
use crate::mvcc::keys::REV;
use crate::mvcc::{Comparison, Revision};

const STEPS: usize = 12;

/// Returns a store after `steps` changes. The change `odd.0` writes the key and value `odd.1` instead.
fn store(steps: usize, odd: Option<(usize, (&str, &str))>) -> Fixture {
    let mut fixture = Fixture::new();
    for step in 0..steps {
        let usual = (["a", "b", "c"][step % 3], "v");
        let (key, value) = odd.filter(|it| it.0 == step).map_or(usual, |it| it.1);
        match step {
            1 => fixture.put("kept", value),
            6 => fixture.delete("a", ""),
            _ => fixture.put(key, value),
        };
    }
    fixture
}

fn compare(old: &Fixture, new: &Fixture) -> Comparison {
    let mut comparison = Comparison::default();
    while let Comparison::At(_) = comparison {
        comparison = comparison.step(&old.reader(), &new.reader(), 2).unwrap();
    }
    comparison
}

#[test]
fn stores_of_one_history_are_equal_at_any_revisions_and_compactions() {
    let mut stores = Vec::new();
    for steps in [0, 5, 7, STEPS] {
        stores.push(store(steps, None));
        for revision in 2..=steps as i64 + 1 {
            let (mut begun, mut finished) = (store(steps, None), store(steps, None));
            begun.compact(revision).unwrap();
            finished.compact_fully(revision);
            stores.extend([begun, finished]);
        }
    }
    for old in &stores {
        for new in &stores {
            let revisions = (old.reader().revisions(), new.reader().revisions());
            assert_eq!(compare(old, new), Comparison::Equal, "{revisions:?}");
        }
    }
}

#[test]
fn wrong_value_is_found_although_the_old_revision_was_compacted() {
    let mut new = store(STEPS, Some((1, ("kept", "wrong"))));
    new.compact_fully(STEPS as i64);
    assert_eq!(compare(&store(5, None), &new), Comparison::Differs(3));
}

#[test]
fn key_that_the_old_store_has_never_had_is_found() {
    let (mut old, mut new) = (store(STEPS, None), store(STEPS, Some((2, ("made up", "v")))));
    old.compact_fully(10);
    new.compact_fully(11);
    assert_eq!(compare(&old, &new), Comparison::Differs(4));
}

#[test]
fn key_that_only_the_new_store_lacks_is_found() {
    for compactions in [[None, None], [Some(8), None], [None, Some(8)], [Some(5), Some(8)]] {
        let [old, mut new] = compactions.map(|revision| {
            let mut fixture = store(STEPS, None);
            revision.into_iter().for_each(|revision| fixture.compact_fully(revision));
            fixture
        });
        assert!(new.store.delete(REV, &Revision::new(3, 0).to_bytes()).unwrap());
        assert_eq!(compare(&old, &new), Comparison::Differs(3), "{compactions:?}");
    }
}
