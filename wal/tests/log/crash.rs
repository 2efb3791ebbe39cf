//! A crash at every operation of a scripted run, with every kind of loss.

use wal::Options;

use crate::{
    disk::{Loss, Random},
    driver::Driver,
};

pub const OPTIONS: Options = Options { segment_bytes: 24 << 10, batch_bytes: 6 << 10 };

/// Takes one random action: appends a log entry or a state record, appends an entry with an earlier index (as a Raft
/// follower does on a conflict), allows old records to be removed, or starts or completes disk I/O.
pub fn step(driver: &mut Driver, rng: &mut Random) {
    // Switch every few dozen entries, so that compressed and plain batches follow each other.
    driver.writer.set_compression(driver.next_index / 32 % 3 == 1);
    match rng.below(16) {
        0..6 => {
            driver.append(rng.below(700) as usize);
        }
        6 => {
            driver.append(rng.below(7000) as usize);
        }
        7 => {
            driver.append_state();
        }
        // A follower whose entries are overwritten appends lower indexes again.
        8 if rng.one_in(4) => {
            driver.next_index -= rng.below(4).min(driver.next_index - 1);
            driver.append(9);
        }
        8 => {
            let durable = driver.acknowledged;
            let newest = driver
                .appended
                .iter()
                .filter(|&&(_, batch)| batch <= durable)
                .map(|(record, _)| record.index)
                .max();
            driver.release((newest.unwrap_or(0) + 1).saturating_sub(rng.below(6)));
        }
        9..11 => driver.start_ops(),
        11..13 => {
            driver.start_ops();
            driver.write_ahead();
        }
        _ => {
            driver.start_ops();
            if !driver.disk.in_flight().is_empty() {
                let nth = rng.below(driver.disk.in_flight().len() as u64) as usize;
                driver.complete(nth);
            }
        }
    }
}

/// Takes random actions on a new log until the writer has issued `ops` disk operations.
fn run_until(ops: u64, seed: u64) -> (Driver, Random) {
    let mut rng = Random::new(seed);
    let mut driver = Driver::new(OPTIONS);
    while driver.ops < ops {
        step(&mut driver, &mut rng);
    }
    (driver, rng)
}

/// Checks that a recovered log is still usable: takes random actions with two more crashes, then completes all I/O and
/// checks that no record is lost.
pub fn continue_after_crash(driver: &mut Driver, rng: &mut Random) {
    for _ in 0..2 {
        for _ in 0..rng.below(40) {
            step(driver, rng);
        }
        driver.crash(Loss::Sectors, rng);
    }
    driver.append(100);
    driver.settle();
    let appended = driver.appended.len();
    driver.reopen();
    assert_eq!(driver.appended.len(), appended, "all is durable once the writer is idle");
}

#[test]
pub fn crash_at_any_operation_loses_no_acknowledged_record() {
    let (mut torn, mut crashes, mut recycled) = (0, 0, 0);
    for ops in 0..200 {
        for loss in [Loss::All, Loss::None, Loss::Sectors, Loss::Whole, Loss::Head, Loss::OneSector]
        {
            let (mut driver, mut rng) = run_until(ops, 1);
            crashes += 1;
            torn += u64::from(driver.is_writing());
            driver.crash(loss, &mut rng);
            continue_after_crash(&mut driver, &mut rng);
            recycled += u64::from(driver.disk.inner.recycled() > 0);
        }
    }
    println!(
        "{crashes} crashes, {torn} of them during a write, {recycled} in logs with used files"
    );
    assert!(torn > 300, "writes are interrupted: {torn}");
    assert!(recycled > 300, "files are recycled: {recycled}");
}

#[test]
pub fn repeated_random_crashes_lose_no_acknowledged_record() {
    for seed in 0..60 {
        let mut rng = Random::new(seed);
        let mut driver = Driver::new(OPTIONS);
        for _ in 0..12 {
            for _ in 0..rng.below(200) {
                step(&mut driver, &mut rng);
            }
            let loss = [Loss::All, Loss::None, Loss::Sectors, Loss::Head, Loss::OneSector];
            driver.crash(loss[rng.below(5) as usize], &mut rng);
        }
    }
}

/// A batch survives a crash only if all its sectors were written. If no sector was written, the log simply ends before
/// the batch. If only some were, recovery discards the batch as torn. This holds at every position in the log, even
/// where an earlier torn batch was.
#[test]
fn batch_survives_a_crash_only_if_all_its_sectors_were_written() {
    let settled = |appends: usize, released: bool| {
        let mut driver = Driver::new(OPTIONS);
        for _ in 0..appends {
            driver.append(2000);
            driver.settle();
            if released {
                driver.release(driver.next_index);
                driver.settle();
            }
        }
        assert_eq!(driver.disk.inner.recycled() > 1, released);
        driver
    };
    // A new log, the middle of a segment, and a new segment; then the same in recycled files.
    let places = [(0, false), (2, false), (6, false), (24, true), (26, true), (30, true)];
    for (appends, released) in places {
        for subset in 0..256 {
            let mut driver = settled(appends, released);
            let before = driver.acknowledged;
            for write in [0xA5, subset] {
                driver.append(300);
                driver.start_ops();
                while !driver.is_writing() || driver.disk.in_flight().len() > 1 {
                    let creation = driver
                        .disk
                        .in_flight()
                        .iter()
                        .position(|op| !matches!(op, simdisk::Op::Write { .. }));
                    driver.complete(creation.expect("something is in flight"));
                    driver.start_ops();
                }
                if write == 0xA5 || driver.acknowledged > before {
                    assert_eq!(driver.acknowledged, before);
                }
                driver.crash(Loss::Exactly(write), &mut Random::new(subset));
                // The writer zeroes the first torn batch before it writes the second.
                driver.settle();
            }
            let whole = driver.acknowledged > before;
            assert_eq!(whole, subset == 255, "{appends} appends, subset {subset:08b}");
        }
    }
}

#[test]
fn crash_while_zeroing_a_torn_batch_is_recoverable() {
    for subset in (0..1 << 16).step_by(97) {
        let mut driver = match subset % 2 {
            0 => Driver::new(OPTIONS),
            _ => Driver::recycled(OPTIONS, 1),
        };
        driver.append(300);
        driver.settle();
        let acknowledged = driver.acknowledged;
        driver.append(5000);
        driver.start_ops();
        driver.crash(Loss::Exactly(0xB6D3), &mut Random::new(subset));
        assert_eq!(driver.acknowledged, acknowledged);

        driver.append(10);
        driver.start_ops();
        assert!(driver.is_writing());
        driver.crash(Loss::Exactly(subset), &mut Random::new(subset));
        assert_eq!(driver.acknowledged, acknowledged);
        driver.append(20);
        driver.settle();
        let appended = driver.appended.len();
        driver.reopen();
        assert_eq!(driver.appended.len(), appended);
    }
}
