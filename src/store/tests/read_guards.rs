//! Read guards: other threads read pinned versions while the store changes.

use super::*;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::sync_channel;

const TREE: Tree = Tree(0);
const KEYS: u32 = 600;

fn value(key: u32, round: u64) -> Vec<u8> {
    vec![round as u8; if key.is_multiple_of(50) { 20_000 } else { 300 }]
}

fn write(store: &mut Store, round: u64) {
    for key in 0..KEYS {
        store.put(TREE, &key.to_be_bytes(), &value(key, round), true).unwrap();
    }
    store.commit(round);
}

fn read(guard: &ReadGuard) -> Vec<&[u8]> {
    (0..KEYS).map(|key| guard.view().get(TREE, &key.to_be_bytes()).unwrap().unwrap()).collect()
}

fn match_round(values: &[&[u8]], round: u64) -> bool {
    (0..KEYS).all(|key| values[key as usize] == value(key, round))
}

fn read_guard(store: &mut Store) -> ReadGuard {
    let read_view = store.read_view();
    store.read_guard(read_view)
}

#[test]
fn read_guard_stays_valid_after_checkpoints_and_dropping_the_store() {
    let disk = MemoryDisk::new(64 << 20, &Options::default());
    let mut store = disk.open().unwrap();
    write(&mut store, 1);
    let guard = read_guard(&mut store);
    let values = read(&guard);
    for round in 2..6 {
        disk.checkpoint(&mut store);
        store.let_go();
        write(&mut store, round);
        assert!(match_round(&values, 1) && match_round(&read(&guard), 1));
    }
    let last = read_guard(&mut store);
    drop(store);
    assert!(match_round(&values, 1));
    drop(guard);
    assert!(match_round(&read(&last), 5));
}

#[test]
fn overlapping_read_guards_do_not_leak_memory() {
    let disk = MemoryDisk::new(64 << 20, &Options::default());
    let mut store = disk.open().unwrap();
    let mut guard = None;
    for round in 1..30 {
        write(&mut store, round);
        let of_one_round = store.dirty_bytes();
        guard = Some(read_guard(&mut store));
        disk.checkpoint(&mut store);
        store.let_go();
        assert!((1..3 * of_one_round).contains(&store.kept_bytes()), "round {round}");
    }
    drop(guard);
    store.let_go();
    assert_eq!((store.kept_bytes(), store.dirty_bytes()), (0, 0));
}

#[test]
fn reader_thread_sees_an_unchanging_version_during_concurrent_writes() {
    let disk = MemoryDisk::new(64 << 20, &Options::default());
    let mut store = disk.open().unwrap();
    let (guards, received) = sync_channel::<(ReadGuard, u64)>(0);
    let reader = std::thread::spawn(move || {
        received.iter().all(|(guard, round)| (0..5).all(|_| match_round(&read(&guard), round)))
    });
    for round in 1..300 {
        write(&mut store, round);
        guards.send((read_guard(&mut store), round)).unwrap();
        if round % 3 != 0 {
            disk.checkpoint(&mut store);
        }
        store.let_go();
    }
    drop(guards);
    assert!(reader.join().unwrap());
    store.check().unwrap();
}

/// A reader thread keeps references to values in dirty pages, while another thread checkpoints those pages and drops
/// the store. The references must stay valid. The reader thread, as the last user, then frees the pages' memory.
#[test]
fn values_borrowed_by_a_reader_thread_stay_valid_when_the_store_is_dropped() {
    let disk = MemoryDisk::new(64 << 20, &Options::default());
    let mut store = disk.open().unwrap();
    write(&mut store, 1);
    let guard = read_guard(&mut store);
    // Relaxed, so that the test adds no synchronisation: the sanitizer must find all ordering in the store itself.
    let (has_read, has_ended) = (AtomicBool::new(false), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            let values = read(&guard);
            has_read.store(true, Relaxed);
            while !has_ended.load(Relaxed) {
                assert!(match_round(&values, 1));
            }
            assert!(match_round(&values, 1) && match_round(&read(&guard), 1));
            drop(guard);
        });
        while !has_read.load(Relaxed) && !reader.is_finished() {
            std::thread::yield_now();
        }
        let writer = scope.spawn(move || {
            for round in 2..6 {
                disk.checkpoint(&mut store);
                store.let_go();
                write(&mut store, round);
            }
        });
        let written = writer.join();
        has_ended.store(true, Relaxed);
        written.unwrap();
    });
}
