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

fn read(loan: &Loan) -> Vec<&[u8]> {
    (0..KEYS).map(|key| loan.view().get(TREE, &key.to_be_bytes()).unwrap().unwrap()).collect()
}

fn are_of(values: &[&[u8]], round: u64) -> bool {
    (0..KEYS).all(|key| values[key as usize] == value(key, round))
}

fn lend(store: &mut Store) -> Loan {
    let snapshot = store.snapshot();
    store.lend(snapshot)
}

#[test]
fn read_guard_survives_checkpoints_and_store_drop() {
    let disk = MemoryDisk::new(64 << 20, &Options::default());
    let mut store = disk.open().unwrap();
    write(&mut store, 1);
    let loan = lend(&mut store);
    let values = read(&loan);
    for round in 2..6 {
        disk.checkpoint(&mut store);
        store.let_go();
        write(&mut store, round);
        assert!(are_of(&values, 1) && are_of(&read(&loan), 1));
    }
    let last = lend(&mut store);
    drop(store);
    assert!(are_of(&values, 1));
    drop(loan);
    assert!(are_of(&read(&last), 5));
}

#[test]
fn overlapping_read_guards_do_not_leak_memory() {
    let disk = MemoryDisk::new(64 << 20, &Options::default());
    let mut store = disk.open().unwrap();
    let mut loan = None;
    for round in 1..30 {
        write(&mut store, round);
        let of_one_round = store.dirty_bytes();
        loan = Some(lend(&mut store));
        disk.checkpoint(&mut store);
        store.let_go();
        assert!((1..3 * of_one_round).contains(&store.kept_bytes()), "round {round}");
    }
    drop(loan);
    store.let_go();
    assert_eq!((store.kept_bytes(), store.dirty_bytes()), (0, 0));
}

#[test]
fn reader_thread_sees_its_version_during_writes() {
    let disk = MemoryDisk::new(64 << 20, &Options::default());
    let mut store = disk.open().unwrap();
    let (loans, borrowed) = sync_channel::<(Loan, u64)>(0);
    let borrower = std::thread::spawn(move || {
        borrowed.iter().all(|(loan, round)| (0..5).all(|_| are_of(&read(&loan), round)))
    });
    for round in 1..300 {
        write(&mut store, round);
        loans.send((lend(&mut store), round)).unwrap();
        if round % 3 != 0 {
            disk.checkpoint(&mut store);
        }
        store.let_go();
    }
    drop(loans);
    assert!(borrower.join().unwrap());
    store.check().unwrap();
}

/// The reader thread holds its values while their frames are retired and the store is dropped. It then frees the frames
/// itself.
#[test]
fn reader_thread_keeps_its_values_when_store_is_dropped() {
    let disk = MemoryDisk::new(64 << 20, &Options::default());
    let mut store = disk.open().unwrap();
    write(&mut store, 1);
    let loan = lend(&mut store);
    // Relaxed, so that the test adds no synchronisation: the sanitizer must find all ordering in the store itself.
    let (has_read, has_ended) = (AtomicBool::new(false), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let borrower = scope.spawn(|| {
            let values = read(&loan);
            has_read.store(true, Relaxed);
            while !has_ended.load(Relaxed) {
                assert!(are_of(&values, 1));
            }
            assert!(are_of(&values, 1) && are_of(&read(&loan), 1));
            drop(loan);
        });
        while !has_read.load(Relaxed) && !borrower.is_finished() {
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
