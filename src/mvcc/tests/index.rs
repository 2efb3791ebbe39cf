//! Tests that a hash finds index entries that are wrong under valid checksums.

use super::fixture::{Fixture, put_with_lease};
use crate::mvcc::keys::{KEY, KeyBuf, LEASE_KEYS, REV, lease_key};
use crate::mvcc::{MvccError, Revision};
use crate::store::Tree;

/// Returns a store whose revisions 2 to 7 have every kind of change, with a compaction at 3.
fn store() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.put("kept", "1");
    fixture.put("a", "1");
    fixture.put_request(&put_with_lease("a", "22", 7)).unwrap();
    fixture.put("b", "1");
    fixture.delete("b", "");
    fixture.put_request(&put_with_lease("c", &"large".repeat(2_000), 7)).unwrap();
    fixture.compact_fully(3);
    fixture
}

/// Each entry of a tree, as its key, its value and its counted flag.
fn entries(fixture: &Fixture, tree: Tree) -> Vec<(Vec<u8>, Vec<u8>, bool)> {
    let (mut cursor, mut all) = (fixture.store.view().cursor(tree), Vec::new());
    let mut found = cursor.first().unwrap();
    while found {
        all.push((cursor.key().to_vec(), cursor.value().unwrap().to_vec(), cursor.is_counted()));
        found = cursor.next().unwrap();
    }
    all
}

fn is_found(fixture: &Fixture) -> bool {
    matches!(fixture.hash_kv(0, 2), Err(MvccError::Corruption(_)))
}

fn with_flipped_bit(bytes: &[u8], at: usize) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    bytes[at] ^= 1;
    bytes
}

#[test]
fn hash_finds_a_wrong_bit_in_each_byte_of_the_indexes() {
    let mut fixture = store();
    for tree in [KEY, LEASE_KEYS] {
        for (key, value, is_counted) in entries(&fixture, tree) {
            let keys =
                (0..key.len()).map(|at| (with_flipped_bit(&key, at), value.clone(), is_counted));
            let values =
                (0..value.len()).map(|at| (key.clone(), with_flipped_bit(&value, at), is_counted));
            let flag = (tree == KEY).then(|| (key.clone(), value.clone(), !is_counted));
            for wrong in keys.chain(values).chain(flag) {
                fixture.store.delete(tree, &key).unwrap();
                fixture.store.put(tree, &wrong.0, &wrong.1, wrong.2).unwrap();
                assert!(is_found(&fixture), "{wrong:?} instead of {key:?} {value:?}");
                fixture.store.delete(tree, &wrong.0).unwrap();
                fixture.store.put(tree, &key, &value, is_counted).unwrap();
                assert!(!is_found(&fixture));
            }
        }
    }
    assert!(fixture.store.view().contains(LEASE_KEYS, &lease_key(7, b"a")).unwrap());
    let kept = KeyBuf::of(b"kept").version(Revision::new(2, 0)).to_vec();
    assert!(fixture.store.view().contains(KEY, &kept).unwrap());
}

#[test]
fn hash_finds_a_link_that_would_make_a_compaction_remove_another_key() {
    let mut fixture = store();
    let revision = Revision::new(4, 0).to_bytes();
    let mut record = fixture.store.view().get(REV, &revision).unwrap().unwrap().to_vec();
    assert_eq!(std::mem::replace(&mut record[1], 2), 3, "the previous change");
    fixture.store.put(REV, &revision, &record, false).unwrap();
    assert!(is_found(&fixture));
}
