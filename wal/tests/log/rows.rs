//! Reaches every possible row of the recovery decision table with real on-disk bytes.

use std::io;

use wal::{Decision, Options, RECOVERY_CASES, RecoverError, SegmentId, SegmentSource, recover};

use crate::{
    disk::{Disk, Loss, Random, SECTOR},
    driver::{Driver, ENTRY, read},
};

const OPTIONS: Options = Options { segment_bytes: 12 << 10, batch_bytes: 3 << 10 };
const ONE: SegmentId = SegmentId(1);
const TWO: SegmentId = SegmentId(2);
const BLOCK: usize = 4096;

/// Builds a log of two segments, each with an 8 KiB batch and a 4 KiB batch, followed by one unwritten segment.
fn two_segments() -> Disk {
    let mut driver = Driver::new(OPTIONS);
    for len in [4300, 30, 4300, 30] {
        driver.append(len);
        driver.settle();
    }
    assert_eq!(driver.disk.segments().len(), 3);
    driver.disk
}

/// Builds a log whose first segment ends with 4 KiB of unused space, because the next batch took 8 KiB and went to the
/// second segment.
fn with_free_space() -> Disk {
    let mut driver = Driver::new(OPTIONS);
    for len in [30, 30, 4300] {
        driver.append(len);
        driver.settle();
    }
    assert!(driver.disk.segment(ONE)[2 * BLOCK..].iter().all(|&byte| byte == 0));
    driver.disk
}

fn corrupt(mut disk: Disk, segment: SegmentId, corrupt: impl FnOnce(&mut Vec<u8>)) -> Disk {
    disk.corrupt(segment, corrupt);
    disk
}

/// A disk whose last write, of two blocks, is torn. `sectors` is the bit mask of the sectors that were written.
fn torn(sectors: u64) -> Disk {
    let mut driver = Driver::new(OPTIONS);
    driver.append(30);
    driver.settle();
    driver.append(4300);
    driver.start_ops();
    driver.disk.crash(Loss::Exactly(sectors), &mut Random::new(0));
    driver.disk
}

/// Overwrites a header field and recomputes the header checksum.
fn forge(file: &mut [u8], at: usize, field: usize, bytes: &[u8]) {
    file[at + field..at + field + bytes.len()].copy_from_slice(bytes);
    let crc = crc32fast::hash(&file[at..at + 60]);
    file[at + 60..at + 64].copy_from_slice(&crc.to_le_bytes());
}

fn without(mut disk: Disk, segment: SegmentId) -> Disk {
    disk.take(segment);
    disk
}

#[test]
fn recovery_correctly_classifies_each_kind_of_log_damage() {
    let rot = |file: &mut Vec<u8>| file[100] ^= 0x10;
    let stops: Vec<(&str, Disk, SegmentId, usize)> = vec![
        (
            "damage in the last batch",
            corrupt(two_segments(), TWO, |file| file[2 * BLOCK + 70] ^= 1),
            TWO,
            2 * BLOCK,
        ),
        ("damage before the end", corrupt(two_segments(), ONE, rot), ONE, 0),
        (
            "damage before the end",
            corrupt(two_segments(), ONE, |file| file[2 * BLOCK + 70] ^= 1),
            ONE,
            2 * BLOCK,
        ),
        (
            "missing sectors before the end",
            corrupt(two_segments(), ONE, |file| file[BLOCK..BLOCK + SECTOR].fill(0)),
            ONE,
            0,
        ),
        (
            "missing sectors before the end",
            corrupt(two_segments(), ONE, |file| file[2 * BLOCK + SECTOR..].fill(0)),
            ONE,
            2 * BLOCK,
        ),
        (
            "first batch incomplete",
            corrupt(without(two_segments(), ONE), TWO, |file| file[SECTOR..].fill(0)),
            TWO,
            0,
        ),
        (
            "wrong sector in a batch",
            corrupt(two_segments(), TWO, |file| {
                file.copy_within(2 * BLOCK..2 * BLOCK + SECTOR, SECTOR)
            }),
            TWO,
            0,
        ),
        (
            "damaged header",
            corrupt(two_segments(), TWO, |file| file[2 * BLOCK] ^= 1),
            TWO,
            2 * BLOCK,
        ),
        (
            "unknown data at the end",
            corrupt(torn(0), ONE, |file| file[2 * BLOCK + 9] = 1),
            ONE,
            BLOCK,
        ),
        ("missing header", corrupt(two_segments(), ONE, |file| file[..SECTOR].fill(0)), ONE, 0),
        ("no beginning", corrupt(without(two_segments(), ONE), TWO, |file| file[0] ^= 1), TWO, 0),
        ("no beginning", without(without(two_segments(), ONE), TWO), SegmentId(3), 0),
        (
            "another version",
            corrupt(two_segments(), TWO, |file| forge(file, 0, 8, &[3, 0])),
            TWO,
            0,
        ),
        (
            "misplaced batch",
            corrupt(two_segments(), TWO, |file| forge(file, 0, 16, &9u64.to_le_bytes())),
            TWO,
            0,
        ),
        ("misplaced batch", corrupt(two_segments(), TWO, |file| file.truncate(2 * BLOCK)), TWO, 0),
        (
            "broken chain",
            corrupt(two_segments(), TWO, |file| forge(file, 0, 56, &7u32.to_le_bytes())),
            TWO,
            0,
        ),
        ("broken chain", corrupt(two_segments(), ONE, |file| file[2 * BLOCK..].fill(0)), TWO, 0),
    ];
    let passes: Vec<(&str, Disk, u64)> = vec![
        ("batch", two_segments(), 4),
        ("end of log", two_segments(), 4),
        ("end of segment", with_free_space(), 3),
        (
            "remains after the last batch of a segment",
            corrupt(with_free_space(), ONE, |file| file[2 * BLOCK + 600] = 1),
            3,
        ),
        (
            "remains after the last batch of a segment",
            corrupt(with_free_space(), ONE, |file| file[2 * BLOCK] = 1),
            3,
        ),
        ("incomplete batch", torn(0b1000_0000_0000_0001), 1),
        ("incomplete batch without its header", torn(0b0000_0100_0000_0010), 1),
    ];
    let mut reached = Vec::new();
    for (name, mut disk, segment, offset) in stops {
        let error = read(&mut disk).expect_err(name);
        let RecoverError::Damaged { segment: at, offset: place, case } = &error else {
            panic!("{name}: {error}");
        };
        assert_eq!((case.name, *at, *place), (name, segment, offset as u64));
        assert_eq!(case.decision, Decision::Stop);
        assert!(
            error.to_string().contains(&segment.file_name()) && error.to_string().contains(name)
        );
        reached.push(name);
    }
    for (name, mut disk, batches) in passes {
        let (recovered, _) = read(&mut disk).unwrap_or_else(|error| panic!("{name}: {error}"));
        assert_eq!(recovered.last.0, batches, "{name}");
        assert_eq!(
            recovered.torn.is_some_and(|torn| torn.bytes > 0),
            name.starts_with("incomplete batch"),
            "{name}"
        );
        reached.push(name);
    }
    for case in RECOVERY_CASES.iter().filter(|case| !case.name.starts_with("never")) {
        assert!(reached.contains(&case.name), "{} is not reached", case.name);
    }
}

/// A recycled segment file still contains old (stale) sectors. Recovery never mistakes them for current batches, nor
/// current batches for old data.
#[test]
pub fn leftover_sectors_in_recycled_segment_files_count_as_unwritten() {
    let kept = 2;
    let mut driver = Driver::recycled(OPTIONS, kept);
    // Append until the last segment has two free blocks and an unwritten segment follows.
    while driver.writer.segments().last().map(|last| last.segment)
        == driver.disk.segments().last().map(|last| last.0)
    {
        driver.append(0);
        driver.settle();
    }
    let (recovered, _) = read(&mut driver.disk).expect("sound");
    let last = recovered.segments.last().expect("a segment").segment;
    let (spare, file) = *driver.disk.segments().last().expect("a segment");
    assert!(spare > last && recovered.blank == [(spare, OPTIONS.segment_bytes)]);
    let stale = file[..SECTOR].to_vec();
    assert!(stale.starts_with(b"ringdWAL"), "an old header");
    let (tail, first) = (recovered.tail as usize, recovered.segments[0].segment);
    assert!(tail > 0 && tail < OPTIONS.segment_bytes as usize);
    let put = |at: usize, sector: &[u8]| {
        let sector = sector.to_vec();
        move |file: &mut Vec<u8>| file[at..at + SECTOR].copy_from_slice(&sector)
    };
    let batch_before = tail - BLOCK;
    let current_sector = driver.disk.segment(first)[SECTOR..2 * SECTOR].to_vec();
    let sound = driver.disk.clone();
    let damaged = |segment, at, sector: &[u8]| corrupt(sound.clone(), segment, put(at, sector));
    let stops = [
        ("missing sectors before the end", damaged(first, SECTOR, &stale), first, 0),
        ("no beginning", damaged(first, 0, &stale), first, 0),
        // A sector from an earlier batch that is still in the log, and so not stale.
        (
            "wrong sector in a batch",
            damaged(last, batch_before + SECTOR, &current_sector),
            last,
            batch_before,
        ),
        ("unknown data at the end", damaged(last, tail + SECTOR, &current_sector), last, tail),
        ("damaged header", damaged(last, tail, &current_sector), last, tail),
        ("damaged header", damaged(spare, 0, &current_sector), spare, 0),
    ];
    for (name, mut disk, segment, offset) in stops {
        let error = read(&mut disk).expect_err(name);
        let RecoverError::Damaged { segment: at, offset: place, case } = &error else {
            panic!("{name}: {error}");
        };
        assert_eq!((case.name, *at, *place), (name, segment, offset as u64));
    }
    // Stale or zero sectors after the end of the log are harmless.
    for sector in [&stale[..], &[0; SECTOR]] {
        for (segment, at) in [(last, tail), (last, tail + 7 * SECTOR), (spare, 0), (spare, SECTOR)]
        {
            let mut disk = damaged(segment, at, sector);
            let (again, _) = read(&mut disk).expect("it is the end of the log");
            assert_eq!((again.last, again.tail), (recovered.last, recovered.tail));
            assert!(again.torn.is_none_or(|torn| torn.bytes == 0));
        }
    }
    // A write that was interrupted, with or without its header.
    for sectors in [0b1000_0001, 0b0100_0010] {
        let mut driver = Driver::recycled(OPTIONS, kept);
        let before = driver.acknowledged;
        driver.append(10);
        driver.start_ops();
        driver.disk.crash(Loss::Exactly(sectors), &mut Random::new(0));
        let (recovered, _) = read(&mut driver.disk).expect("torn");
        assert_eq!(recovered.last, before);
        assert_eq!(recovered.torn.map(|torn| torn.bytes), Some(BLOCK as u64), "{sectors:b}");
    }
}

#[test]
fn missing_segment_and_invalid_file_size_are_reported() {
    let error = read(&mut without(two_segments(), TWO)).expect_err("a gap");
    assert!(
        matches!(error, RecoverError::Missing { missing: TWO, found: SegmentId(3) }),
        "{error}"
    );

    let error =
        read(&mut corrupt(two_segments(), TWO, |file| file.truncate(12_000))).expect_err("cut");
    assert!(matches!(error, RecoverError::Size { segment: TWO, bytes: 12_000 }), "{error}");
    let error = read(&mut corrupt(two_segments(), TWO, Vec::clear)).expect_err("empty");
    assert!(matches!(error, RecoverError::Size { segment: TWO, bytes: 0 }), "{error}");
}

#[test]
fn segment_from_another_log_is_rejected() {
    let mut other = Driver::new(OPTIONS);
    for len in [4301, 30, 4300, 30] {
        other.append(len);
        other.settle();
    }
    let mut disk = two_segments();
    let foreign = other.disk.take(TWO);
    disk.insert(TWO, foreign);
    let error = read(&mut disk).expect_err("foreign");
    assert!(
        matches!(&error, RecoverError::Damaged { segment: TWO, offset: 0, case } if case.name == "broken chain"),
        "{error}"
    );
}

/// Appends a record whose data is a copy of a log file, and checks that recovery never parses that data as batches,
/// even if the real batch header is lost. The writer prevents this by putting the real batch number at the end of every
/// sector.
#[test]
fn wal_file_stored_inside_a_record_does_not_confuse_recovery() {
    let image = two_segments().segment(ONE).to_vec();
    let options = Options { segment_bytes: 64 << 10, batch_bytes: 16 << 10 };
    for shift in 0..SECTOR {
        let mut data = vec![0; shift];
        data.extend_from_slice(&image);
        let mut driver = Driver::new(options);
        driver.append(30);
        driver.settle();
        driver.writer.append(ENTRY, 2, &[&data]);
        driver.start_ops();
        let mut torn = driver.disk.clone();
        torn.crash(Loss::Exactly(!1), &mut Random::new(0));
        driver.settle();

        let (recovered, records) = read(&mut driver.disk).expect("sound");
        assert_eq!((recovered.last.0, records.last().map(|record| &record.data)), (2, Some(&data)));
        let (recovered, records) = read(&mut torn).expect("torn");
        assert!(recovered.torn.is_some() && records.len() == 1, "shift {shift}");
    }
}

#[test]
fn read_error_names_the_segment() {
    struct Unreadable(Disk);
    impl SegmentSource for Unreadable {
        fn list(&mut self) -> io::Result<Vec<(SegmentId, u64)>> {
            self.0.list()
        }

        fn read(&mut self, segment: SegmentId) -> io::Result<wal::Content> {
            match segment {
                TWO => Err(io::Error::other("medium error")),
                _ => self.0.read(segment),
            }
        }
    }
    let error = recover(&mut Unreadable(two_segments()), &mut |_| {}).expect_err("unreadable");
    assert!(matches!(error, RecoverError::Read { segment: TWO, .. }), "{error}");
    assert!(error.to_string().contains("medium error"));
}
