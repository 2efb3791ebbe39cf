use super::*;
use seeded::Random;

const A: FileId = FileId(1);
const B: FileId = FileId(2);

struct Fixture {
    disk: Disk,
    random: Random,
    tokens: u64,
}

impl Fixture {
    fn new() -> Fixture {
        let mut disk = Disk::default();
        disk.insert(A, vec![0; 4 * SECTOR]);
        Fixture { disk, random: Random::new(1), tokens: 0 }
    }

    fn start(&mut self, op: Op) {
        self.tokens += 1;
        let Fixture { disk, random, tokens } = self;
        disk.start(Token(*tokens), op, &mut |n| random.below(n));
    }

    fn complete(&mut self, nth: usize) -> Outcome {
        let Fixture { disk, random, .. } = self;
        disk.complete(nth, &mut |n| random.below(n)).2
    }

    fn run(&mut self, op: Op) -> Outcome {
        self.start(op);
        self.complete(0)
    }

    fn crash(&mut self, loss: Loss) {
        let Fixture { disk, random, .. } = self;
        disk.crash(loss, &mut |n| random.below(n));
    }

    fn sectors(&self) -> Vec<u8> {
        self.disk.read(A).iter().step_by(SECTOR).copied().collect()
    }
}

fn write(sector: u64, content: &[u8], durable: bool) -> Op {
    let data = content.iter().flat_map(|byte| [*byte; SECTOR]).collect();
    Op::Write { file: A, offset: sector * SECTOR as u64, data, durable }
}

#[test]
fn crash_keeps_synced_data_and_may_lose_unsynced_data() {
    for (loss, expected) in [
        (Loss::All, [1, 0, 0, 0]),
        (Loss::None, [1, 2, 3, 4]),
        (Loss::Exactly(0b101), [1, 2, 0, 4]),
    ] {
        let mut fixture = Fixture::new();
        assert_eq!(fixture.run(write(0, &[1], false)), Outcome::Done);
        assert_eq!(fixture.run(Op::Sync { file: A }), Outcome::Done);
        fixture.run(write(1, &[2, 3, 4], false));
        assert_eq!(fixture.sectors(), [1, 2, 3, 4], "the process sees what it wrote");
        fixture.crash(loss);
        assert_eq!(fixture.sectors(), expected, "{loss:?}");
    }
}

#[test]
fn crash_can_keep_any_subset_of_unsynced_sectors_and_reorder_writes() {
    let mut seen = std::collections::BTreeSet::new();
    for seed in 0..200 {
        let mut fixture = Fixture::new();
        fixture.random = Random::new(seed);
        fixture.run(write(0, &[1, 1], false));
        fixture.run(write(0, &[2, 2], false));
        fixture.start(write(2, &[3], true));
        fixture.crash(Loss::Sectors);
        seen.insert(fixture.sectors()[..3].to_vec());
    }
    assert_eq!(seen.len(), 3 * 3 * 2);
}

#[test]
fn dsync_write_becomes_durable_only_on_completion() {
    let mut fixture = Fixture::new();
    fixture.start(write(0, &[7], true));
    assert_eq!(fixture.disk.durable(A)[0], 0);
    fixture.complete(0);
    fixture.crash(Loss::All);
    assert_eq!(fixture.sectors()[0], 7);
}

#[test]
fn disk_enforces_its_capacity_and_a_crash_undoes_unsynced_truncation() {
    let mut fixture = Fixture::new();
    fixture.disk.space = Some(10 * SECTOR as u64);
    let grow = |sectors: u64| Op::Grow { file: A, bytes: sectors * SECTOR as u64 };
    assert_eq!(fixture.run(grow(8)), Outcome::Done);
    let create = Op::Create { file: B, bytes: 4 * SECTOR as u64 };
    assert_eq!(fixture.run(create.clone()), Outcome::NoSpace);
    assert_eq!(fixture.run(Op::Truncate { file: A, bytes: SECTOR as u64 }), Outcome::Done);
    assert_eq!(fixture.run(create), Outcome::Done);
    fixture.crash(Loss::All);
    assert_eq!((fixture.disk.read(A).len(), fixture.disk.has(B)), (8 * SECTOR, true), "not synced");
    fixture.disk.space = None;
    fixture.start(Op::Remove { file: B });
    fixture.crash(Loss::None);
    assert!(!fixture.disk.has(B));
}

#[test]
fn new_file_that_reuses_a_deleted_file_has_its_old_content() {
    let mut fixture = Fixture::new();
    fixture.disk.spares_max = 1;
    fixture.run(write(1, &[7], true));
    let len = fixture.disk.read(A).len() as u64;
    fixture.disk.space = Some(len);
    fixture.run(Op::Remove { file: A });
    assert_eq!(fixture.run(Op::Create { file: B, bytes: 2 * len }), Outcome::NoSpace);
    assert_eq!(fixture.run(Op::Create { file: B, bytes: len }), Outcome::Done);
    assert_eq!((fixture.disk.recycled(), fixture.disk.read(B)[SECTOR]), (1, 7));
    assert_eq!(fixture.run(Op::Create { file: A, bytes: len }), Outcome::NoSpace);
}

#[test]
fn injected_io_error_is_either_one_time_or_permanent() {
    for for_ever in [false, true] {
        let mut fixture = Fixture::new();
        fixture.disk.fail(Some(Fault { at: 2, for_ever }));
        let outcomes: Vec<_> = (0..4).map(|_| fixture.run(write(0, &[1], true))).collect();
        let later = if for_ever { Outcome::Failed } else { Outcome::Done };
        assert_eq!(outcomes, [Outcome::Done, Outcome::Failed, later, later]);

        fixture.disk.fail(None);
        fixture.disk.fill(Some(Fault { at: 1, for_ever }));
        assert_eq!(fixture.run(write(0, &[1], true)), Outcome::Done, "it needs no space");
        let grow = |sectors: u64| Op::Grow { file: A, bytes: sectors * SECTOR as u64 };
        assert_eq!(fixture.run(grow(8)), Outcome::NoSpace);
        assert_eq!(fixture.run(grow(8)) == Outcome::NoSpace, for_ever);
    }
}

/// Reproduces Linux's behaviour after a failed fsync ("fsyncgate"): the page cache still shows data that never reached
/// the disk, and a second sync reports success.
#[test]
fn data_lost_by_a_failed_sync_stays_readable_until_restart() {
    let mut lost = 0;
    for seed in 0..50 {
        let mut fixture = Fixture::new();
        fixture.random = Random::new(seed);
        fixture.run(write(0, &[1], false));
        fixture.disk.fail(Some(Fault { at: 2, for_ever: false }));
        assert_eq!(fixture.run(Op::Sync { file: A }), Outcome::Failed);
        assert_eq!(fixture.run(Op::Sync { file: A }), Outcome::Done);
        assert_eq!(fixture.sectors()[0], 1);
        let Fixture { disk, random, .. } = &mut fixture;
        disk.restart(&mut |n| random.below(n));
        lost += u64::from(fixture.sectors()[0] == 0);
    }
    assert!(lost > 10, "{lost}");
}

#[test]
fn registered_callback_sees_every_change_to_a_file() {
    let mirror = Rc::new(std::cell::RefCell::new(vec![0xff; 8 * SECTOR]));
    let mut fixture = Fixture::new();
    let target = mirror.clone();
    fixture.disk.mirror(
        A,
        Rc::new(move |offset, bytes| {
            target.borrow_mut()[offset as usize..][..bytes.len()].copy_from_slice(bytes);
        }),
    );
    fixture.run(write(1, &[5, 6], false));
    fixture.run(Op::Grow { file: A, bytes: 6 * SECTOR as u64 });
    fixture.disk.flip(A, 0);
    assert_eq!(mirror.borrow()[..6 * SECTOR], *fixture.disk.read(A));
    assert_eq!(fixture.sectors(), [1, 5, 6, 0, 0, 0]);
}

#[test]
fn disk_panics_if_a_write_overlaps_another_write_or_a_sync() {
    let bad: [(Op, Op); 3] = [
        (write(0, &[1, 1], true), write(1, &[2], true)),
        (write(0, &[1], false), Op::Sync { file: A }),
        (Op::Sync { file: A }, write(4, &[1], false)),
    ];
    for (first, second) in bad {
        let outcome = std::panic::catch_unwind(|| {
            let mut fixture = Fixture::new();
            fixture.start(first);
            fixture.start(second.clone());
        });
        assert!(outcome.is_err(), "{second:?}");
    }
}
