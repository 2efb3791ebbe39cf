//! Read-ahead: a scan requests pages from the disk before it reaches them.

use super::*;

const KEYS: u64 = 50_000;

/// A freshly opened store, none of whose pages has been read.
fn reopened_store() -> (MemoryDisk, Store) {
    let disk = MemoryDisk::new(64 << 20, &Options::default());
    let mut store = disk.open().unwrap();
    for number in 0..KEYS {
        store.put(Tree(0), &number.to_be_bytes(), &[7; 100], number % 3 == 0).unwrap();
    }
    store.commit(1);
    disk.checkpoint(&mut store);
    let store = disk.open().unwrap();
    (disk, store)
}

/// Number of pages for which `read` requests read-ahead.
fn pages_read_ahead_by(store: &Store, read: impl FnOnce(View<'_>)) -> u64 {
    let before = store.pages.asked_ahead.get();
    read(store.view());
    store.pages.asked_ahead.get() - before
}

fn scan(mut cursor: Cursor<'_>) {
    while cursor.next().unwrap() {}
}

fn look_up(lookup: Lookup<'_>) {
    for number in 0..KEYS {
        assert!(lookup.get(&number.to_be_bytes()).unwrap().is_some());
    }
}

#[test]
fn range_scan_prefetches_each_unread_leaf_page_once() {
    let (_disk, store) = reopened_store();
    let leaves = store.in_use_bytes() / PAGE_SIZE as u64;
    let most = leaves * 9 / 10..=leaves;
    let asked = pages_read_ahead_by(&store, |view| scan(view.cursor(Tree(0))));
    assert!(most.contains(&asked), "{asked} of {leaves}");
    assert_eq!(pages_read_ahead_by(&store, |view| scan(view.cursor(Tree(0)))), 0);
    let asked = pages_read_ahead_by(&store, |view| {
        let mut cursor = view.cursor(Tree(0));
        cursor.read_ahead();
        scan(cursor);
    });
    assert!(most.contains(&asked), "{asked} of {leaves}, with explicit read-ahead");

    let (_disk, store) = reopened_store();
    let asked = pages_read_ahead_by(&store, |view| {
        let mut cursor = view.cursor(Tree(0));
        while cursor.next_counted().unwrap() {}
    });
    assert!(most.contains(&asked), "{asked} of {leaves}, counted scan");

    let (_disk, store) = reopened_store();
    let asked = pages_read_ahead_by(&store, |view| look_up(view.lookup(Tree(0))));
    assert!(most.contains(&asked), "{asked} of {leaves}, looked up");
    assert_eq!(pages_read_ahead_by(&store, |view| look_up(view.lookup(Tree(0)))), 0);
}

#[test]
fn point_lookups_do_not_read_ahead() {
    let (_disk, store) = reopened_store();
    let asked = pages_read_ahead_by(&store, |view| {
        for number in (0..KEYS).step_by(1_000) {
            assert!(view.get(Tree(0), &number.to_be_bytes()).unwrap().is_some());
            assert!(view.cursor(Tree(0)).seek(&number.to_be_bytes()).unwrap());
        }
    });
    assert_eq!(asked, 0);
}

#[test]
fn resumed_range_scan_does_not_prefetch_pages_twice() {
    let (_disk, store) = reopened_store();
    let asked = pages_read_ahead_by(&store, |view| {
        for number in (0..KEYS).step_by(20) {
            let mut cursor = view.cursor(Tree(0));
            cursor.read_ahead();
            assert!(cursor.seek(&number.to_be_bytes()).unwrap());
        }
    });
    let leaves = store.in_use_bytes() / PAGE_SIZE as u64;
    assert!((leaves * 9 / 10..=leaves).contains(&asked), "{asked} of {leaves}");
}

#[test]
fn reading_an_uncached_large_value_prefetches_the_following_values() {
    let (disk, mut store) = reopened_store();
    (0..20u8).for_each(|key| store.put(Tree(1), &[key], &[key; 8_000], false).unwrap());
    store.commit(2);
    disk.checkpoint(&mut store);
    let first_value = |view: View<'_>| {
        let mut cursor = view.cursor(Tree(1));
        cursor.read_ahead();
        assert!(cursor.first().unwrap() && cursor.value().is_ok());
    };
    assert_eq!(pages_read_ahead_by(&store, first_value), 0);
    disk.set_cached(0..store.file_len(), false);
    assert_eq!(pages_read_ahead_by(&store, first_value), 20);
}
