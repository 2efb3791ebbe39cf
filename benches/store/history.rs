//! Benchmarks the MVCC layer on top of the store: the cost of a client's put, get and count, without waiting for disk.

use std::cell::RefCell;
use std::hint::black_box;
use std::path::{Path, PathBuf};
use std::time::Duration;

use criterion::Criterion;
use ringd::mvcc::Mvcc;
use ringd::proto::etcdserverpb::{PutRequest, RangeRequest};

use crate::data::{key, value};
use crate::disk::Disk;
use crate::summary::Summary;
use crate::{KEYS, VALUE_BYTES, timed};
use seeded::Random;

const NAME: &str = "history";

struct Fixture {
    disk: Disk,
    mvcc: Mvcc,
    index: u64,
}

impl Fixture {
    fn create(path: &Path) -> Fixture {
        let disk = Disk::create(path);
        let mvcc = Mvcc::open(&disk.store).expect("a store");
        let mut fixture = Fixture { disk, mvcc, index: 0 };
        (0..KEYS).for_each(|number| fixture.put(&put_of(number)));
        fixture.disk.settle();
        fixture
    }

    fn put(&mut self, request: &PutRequest) {
        self.mvcc.put(&mut self.disk.store, request).expect("a put");
        self.index += 1;
        if self.index.is_multiple_of(100) {
            self.disk.store.commit(self.index);
            self.disk.turn();
        }
    }

    fn count(&self, request: &RangeRequest, out: &mut Vec<u8>) -> i64 {
        out.clear();
        self.mvcc.range(self.disk.store.view(), request, out).expect("a read").count
    }
}

fn put_of(number: u64) -> PutRequest {
    let value = value(number, VALUE_BYTES).into();
    PutRequest { key: key(number).into(), value, ..Default::default() }
}

pub fn measure(criterion: &mut Criterion, summary: &Summary, dir: &Path) {
    let fixture = Lazy { path: dir.join("history"), fixture: RefCell::new(None) };
    let mut random = Random::new(7);
    summary.measure(criterion, "a client's get", NAME, 1, |rounds| {
        let gets: Vec<_> = (0..rounds)
            .map(|_| RangeRequest { key: key(random.below(KEYS)).into(), ..Default::default() })
            .collect();
        let mut out = Vec::new();
        fixture.with(|fixture| {
            timed(|| gets.iter().for_each(|get| assert_eq!(fixture.count(get, &mut out), 1)))
        })
    });
    let all = RangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        count_only: true,
        ..Default::default()
    };
    for ago in [0, 100, 1_000] {
        let work = format!("count {ago} revisions ago");
        summary.measure(criterion, &work, NAME, 1, |rounds| {
            fixture.with(|fixture| {
                let request =
                    RangeRequest { revision: fixture.mvcc.current_revision() - ago, ..all.clone() };
                assert_eq!(
                    fixture.count(&request, &mut Vec::new()),
                    KEYS as i64 - loaded_since(fixture, ago)
                );
                timed(|| {
                    for _ in 0..rounds {
                        black_box(fixture.count(&request, &mut Vec::new()));
                    }
                })
            })
        });
    }
    summary.measure(criterion, "a client's put", NAME, 1, |rounds| {
        let puts: Vec<_> = (0..rounds).map(|_| put_of(random.below(KEYS))).collect();
        fixture.with(|fixture| timed(|| puts.iter().for_each(|put| fixture.put(put))))
    });
}

/// Number of keys created by the last `ago` revisions: one each after the initial load, and none once updates follow.
fn loaded_since(fixture: &Fixture, ago: i64) -> i64 {
    if fixture.mvcc.current_revision() == KEYS as i64 + 1 { ago } else { 0 }
}

struct Lazy {
    path: PathBuf,
    fixture: RefCell<Option<Fixture>>,
}

impl Lazy {
    fn with(&self, work: impl FnOnce(&mut Fixture) -> Duration) -> Duration {
        work(self.fixture.borrow_mut().get_or_insert_with(|| Fixture::create(&self.path)))
    }
}
