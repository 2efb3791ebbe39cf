//! Benchmarks the watch hub: event fan-out, and the cost of idle watchers. Run `cargo bench --bench watch`.

#[path = "../common/cpu.rs"]
mod cpu;
#[path = "../common/instructions.rs"]
mod instructions;

use std::hint::black_box;
use std::time::Duration;

use criterion::{BenchmarkId, Criterion, Throughput};

use cpu::cpu_time;
use instructions::report;
use ringd::mvcc::Mvcc;
use ringd::mvcc::watch::{KeyRange, LongEvents, NewWatcher, Recipient, Sink, WatchHub};
use ringd::proto::etcdserverpb::{DeleteRangeRequest, PutRequest};
use ringd::store::{self, MemoryDisk, Store};

/// Revisions delivered to the watchers per iteration.
const EVENTS: u64 = 10;
const IDLE: usize = 100_000;
/// For `stalls`: the number of keys deleted in one revision, and the number of single-key watchers.
const DELETED: usize = 1_000_000;
const LATE: usize = 20_000;

/// A sink that is always ready and counts the bytes of the events.
#[derive(Default)]
struct Counting {
    bytes: usize,
    long: Vec<LongEvents>,
}

impl Sink<u64> for Counting {
    fn ready(&mut self, _: u64) -> bool {
        true
    }

    fn events(&mut self, _: Recipient<u64>, _: i64, events: &[&[u8]]) {
        self.bytes += events.iter().map(|event| event.len()).sum::<usize>();
    }

    fn long_events(&mut self, _: Recipient<u64>, _: i64, _: bool, events: LongEvents) {
        self.long.push(events);
    }

    fn compacted(&mut self, _: Recipient<u64>, _: i64) {}
}

struct Fixture {
    store: Store,
    disk: MemoryDisk,
    mvcc: Mvcc,
    hub: WatchHub<u64>,
}

impl Fixture {
    fn new() -> Fixture {
        let disk = MemoryDisk::new(4 << 30, &store::Options::default());
        let store = disk.open().expect("a store");
        let mvcc = Mvcc::open(&store).expect("an empty state");
        Fixture { store, disk, mvcc, hub: WatchHub::new(1) }
    }

    fn watch(&mut self, n: usize, range: KeyRange) {
        self.watch_from(n, range, 0);
    }

    fn watch_from(&mut self, n: usize, range: KeyRange, start_revision: i64) {
        self.hub.create(
            NewWatcher {
                stream: n as u64,
                id: 0,
                range,
                start_revision,
                no_put: false,
                no_delete: false,
                prev_kv: false,
                fragment: false,
            },
            self.mvcc.current_revision(),
        );
    }

    fn write(&mut self) {
        for n in 0..EVENTS {
            let key = format!("/registry/pods/default/pod-{n:04}").into();
            let put = PutRequest { key, value: vec![b'v'; 256].into(), ..Default::default() };
            self.mvcc.put(&mut self.store, &put).expect("a put");
        }
        self.save();
    }

    fn save(&mut self) {
        self.store.commit(self.store.committed_mark() + 1);
        if self.store.dirty_bytes() > 64 << 20 {
            self.disk.checkpoint(&mut self.store);
        }
    }

    fn notify(&mut self, sink: &mut Counting) {
        let reader = self.mvcc.reader(self.store.view());
        self.hub.notify(reader, sink).expect("a sound store");
    }

    fn turn(&mut self) -> usize {
        let mut sink = Counting::default();
        self.write();
        self.notify(&mut sink);
        black_box(sink.bytes)
    }
}

/// Delivers a revision with a million deletions, first to synced watchers and then to unsynced watchers. Prints the
/// total CPU time of the hub's calls and the longest call.
fn stalls() {
    for is_late in [false, true] {
        let mut fixture = Fixture::new();
        let key = |n: usize| format!("/deleted/{n:07}");
        for n in 0..DELETED {
            let put = PutRequest { key: key(n).into(), ..Default::default() };
            fixture.mvcc.put(&mut fixture.store, &put).expect("a put");
            if n % 10_000 == 0 {
                fixture.save();
            }
        }
        let current = fixture.mvcc.current_revision();
        fixture.hub = WatchHub::new(current);
        let watch = |fixture: &mut Fixture, start| {
            let of = |n| KeyRange::new(key(n * (DELETED / LATE)).into(), "".into());
            (0..LATE).for_each(|n| fixture.watch_from(n, of(n), start));
        };
        if !is_late {
            watch(&mut fixture, 0);
        }
        let all = DeleteRangeRequest { key: key(0).into(), range_end: "/e".into(), prev_kv: false };
        fixture.mvcc.delete_range(&mut fixture.store, &all).expect("a deletion");
        fixture.save();
        if is_late {
            fixture.hub = WatchHub::new(current + 1);
            watch(&mut fixture, current + 1);
        }
        let (mut sink, mut calls, mut longest) = (Counting::default(), 0, Duration::ZERO);
        let began = cpu_time();
        while fixture.hub.notified() <= current || fixture.hub.unsynced() > 0 {
            let at = cpu_time();
            let reader = fixture.mvcc.reader(fixture.store.view());
            fixture.hub.notify(reader, &mut sink).expect("a sound store");
            fixture.hub.catch_up(reader, &mut sink).expect("a sound store");
            longest = longest.max(cpu_time() - at);
            calls += 1;
        }
        assert!(sink.long.is_empty(), "each watcher gets one event");
        assert!(sink.bytes > 0);
        let who = if is_late { "that catch up" } else { "that have seen all before" };
        println!(
            "{DELETED} deletions at one revision, {LATE} watchers {who}: {:.1} ms in {calls} calls, the longest {:.2} ms",
            (cpu_time() - began).as_secs_f64() * 1e3,
            longest.as_secs_f64() * 1e3,
        );
    }
}

fn prefix() -> KeyRange {
    KeyRange::new("/registry/pods/".into(), "/registry/pods0".into())
}

fn main() {
    // `cargo bench --bench watch -- stalls` runs only that benchmark.
    if std::env::args().any(|arg| arg == "stalls") {
        return stalls();
    }
    let mut criterion = Criterion::default()
        .sample_size(20)
        .warm_up_time(Duration::from_millis(300))
        .measurement_time(Duration::from_secs(1))
        .without_plots()
        .configure_from_args();
    let mut group = criterion.benchmark_group("watch");
    for watchers in [1, 100, 1_000, 10_000] {
        let mut fixture = Fixture::new();
        (0..watchers).for_each(|n| fixture.watch(n, prefix()));
        group.throughput(Throughput::Elements(EVENTS * watchers as u64));
        let id = BenchmarkId::new("events to watchers of one prefix", watchers);
        group.bench_function(id, |bencher| bencher.iter(|| fixture.turn()));
        let name = format!("watch/prefix, {watchers} watchers");
        report(&name, 100 * EVENTS * watchers as u64, || {
            (0..100).for_each(|_| assert!(fixture.turn() > 0));
        });
    }
    let mut fixture = Fixture::new();
    let before = heap_bytes();
    (0..IDLE)
        .for_each(|n| fixture.watch(n, KeyRange::new(format!("/idle/{n:08}").into(), "".into())));
    let each = (heap_bytes() - before) / IDLE as u64;
    group.throughput(Throughput::Elements(EVENTS));
    group.bench_function("events beside 100,000 watchers of other keys", |bencher| {
        bencher.iter(|| fixture.turn());
    });
    group.finish();
    criterion.final_summary();
    println!("an idle watcher of a key of its own, in the hub alone: {each} bytes of heap");
    stalls();
}

/// Resident anonymous memory of this process.
fn heap_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").expect("procfs");
    let line = status.lines().find(|line| line.starts_with("RssAnon:")).expect("RssAnon");
    let kib: u64 = line.split_whitespace().nth(1).and_then(|kib| kib.parse().ok()).expect("kB");
    kib << 10
}
