//! Injects an I/O error or a full disk at every operation of a scripted run.

use simdisk::Fault;

use crate::{
    crash::{OPTIONS, continue_after_crash, step},
    disk::{Loss, Random},
    driver::Driver,
};

/// The number of disk operations that one test run performs.
const OPS: u64 = 200;
/// An upper bound on the random steps needed to reach `OPS` operations.
const STEPS: usize = 2000;

/// Makes each disk operation fail in turn. The failure ends the process, without a retry. After a restart, all
/// acknowledged records must be recovered, with or without a power loss, and whether the disk works again or keeps
/// failing.
#[test]
pub fn io_error_at_any_operation_loses_no_acknowledged_record() {
    let mut hits = 0;
    for at in 1..=OPS {
        for (for_ever, loses_power) in [(false, false), (false, true), (true, false), (true, true)]
        {
            let mut rng = Random::new(at);
            let mut driver = Driver::new(OPTIONS);
            driver.disk.inner.fail(Some(Fault { at, for_ever }));
            for _process in 0..3 {
                for _ in 0..STEPS {
                    step(&mut driver, &mut rng);
                    if driver.failed || driver.ops >= OPS {
                        break;
                    }
                }
                hits += u64::from(driver.failed);
                if loses_power {
                    driver.crash(Loss::Sectors, &mut rng);
                } else {
                    driver.restart(&mut rng);
                }
            }
            driver.disk.inner.fail(None);
            continue_after_crash(&mut driver, &mut rng);
        }
    }
    println!("{hits} failed operations");
    assert!(hits > 4 * (OPS - 10), "{hits} operations failed");
}

/// Simulates a full disk at each disk operation in turn, either for that one operation or until the test frees space.
/// Checks that no record is lost and that writing resumes once there is space, even after a power loss in between.
#[test]
pub fn full_disk_at_any_operation_only_delays_writes() {
    let mut shortages = 0;
    for at in 1..=OPS {
        for (for_ever, loses_power) in [(false, false), (false, true), (true, false), (true, true)]
        {
            let mut rng = Random::new(at);
            let mut driver = Driver::new(OPTIONS);
            driver.disk.inner.fill(Some(Fault { at, for_ever }));
            for _ in 0..STEPS {
                step(&mut driver, &mut rng);
                if driver.ops >= OPS {
                    break;
                }
            }
            if loses_power {
                driver.crash(Loss::Sectors, &mut rng);
                (0..20).for_each(|_| step(&mut driver, &mut rng));
            }
            shortages += driver.disk.inner.faults().1;
            driver.disk.inner.fill(None);
            driver.writer.retry_space();
            driver.append(100);
            driver.settle();
            assert_eq!(driver.writer.pending_bytes(), 0, "all is durable once there is room");
            let appended = driver.appended.len();
            driver.reopen();
            assert_eq!(driver.appended.len(), appended);
        }
    }
    println!("{shortages} full disks");
    assert!(shortages > OPS, "the disk was full {shortages} times");
}
