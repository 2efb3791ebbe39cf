//! The workloads to compare, and ringd's performance target for each.

use crate::h2load;

/// The name by which `--only` selects all shapes with large values.
pub const REALISTIC: &str = "realistic";
/// The same for the shapes in which a modest client runs beside a flood.
pub const FLOODS: &str = "floods";
/// The same for the shapes with the set-up that people really run.
pub const PRODUCTION: &str = "production";
pub const PRODUCTION_MEMBERS: usize = 3;
/// For the loads that would fill the default quota of 2 GiB within seconds.
const QUOTA: &str = "--quota-backend-bytes=68719476736";

/// A quantity measured in a run. Ratios are ringd's value divided by etcd's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Metric {
    /// Requests per second, or operations per second of the kind in [`Shape::of`].
    Throughput,
    P50,
    P99,
    P999,
    /// Server CPU time per request, in microseconds.
    Cpu,
    /// CPU time of the server's main thread per request, in microseconds.
    MainCpu,
    /// Peak resident anonymous memory, in bytes.
    Heap,
    /// Heap growth per watcher, in bytes.
    HeapPerWatcher,
    /// Disk usage at the end of the run, in bytes.
    Disk,
    /// Bytes written to the disk per request, by all processes of the machine.
    Written,
    /// The same per day.
    WrittenPerDay,
    /// CPU time of all members, in thousandths of a core.
    Millicores,
    /// `dbSize` of the server's status at the end of the run, in bytes.
    DbSize,
    /// `dbSizeInUse` of the server's status at the end of the run, in bytes.
    DbSizeInUse,
    /// The number of requests that have failed.
    Failed,
    /// Requests per second of [`Shape::flood`].
    FloodThroughput,
}

#[derive(Clone, Copy, Debug)]
pub enum Target {
    /// ringd's value must be at least this multiple of etcd's.
    AtLeastTimes(Metric, f64),
    /// ringd's value must be at most this fraction of etcd's.
    AtMostTimes(Metric, f64),
    /// The throughput ratio must reach `at_least`. If the load generator is the bottleneck, a CPU ratio of at most
    /// `cpu_at_most` also passes.
    ThroughputOrCpu {
        at_least: f64,
        cpu_at_most: f64,
    },
    AtLeast(Metric, f64),
    AtMost(Metric, f64),
}

/// Which servers a shape is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subjects {
    Both,
    /// Only ringd runs, because the targets are absolute values.
    RingdAlone,
}

pub struct Shape {
    pub name: &'static str,
    pub what: &'static str,
    pub subjects: Subjects,
    pub server_args: &'static [&'static str],
    /// Whether the server is pinned to the first CPU and the load generator to the others.
    pub is_pinned: bool,
    /// Whether the server's disk is limited to the speed of a cloud volume.
    pub has_cloud_disk: bool,
    /// Whether the shape is one of those with large values. Their figures per request do not count watch events as
    /// requests.
    pub is_realistic: bool,
    /// Whether there are three members, with mutual TLS for clients and peers, whatever the command line says.
    pub is_production: bool,
    /// Whether the load is so light that the result is the cost of running at all. `--seconds` does not shorten such a run,
    /// which must last from one checkpoint to the next.
    pub is_quiet: bool,
    /// Arguments of the `ringd bench` run that prepares the server and is not measured.
    pub prepare: Vec<&'static str>,
    /// Arguments of the measured `ringd bench` run. If the first word is `h2load`, that program runs instead. The
    /// word `-` stands for the file of `--writes`.
    pub load: Vec<&'static str>,
    /// Arguments of a `ringd bench` run beside the measured one, if any.
    pub flood: Vec<&'static str>,
    /// The operation whose throughput and latency are reported. `None` means all requests.
    pub of: Option<&'static str>,
    pub watchers: Option<u64>,
    pub targets: Vec<Target>,
}

impl Shape {
    pub fn needs_writes(&self) -> bool {
        self.load.contains(&"-")
    }
}

/// Argument substitutions for `--quick`: shorter durations and fewer keys.
pub const QUICK: [(&str, &str); 10] = [
    ("170s", "1s"),
    ("20s", "500ms"),
    ("10s", "500ms"),
    ("-D6", "-D1"),
    ("6s", "500ms"),
    ("4s", "500ms"),
    ("1s", "100ms"),
    ("1000000", "20000"),
    ("100000", "5000"),
    ("3s", "300ms"),
];

fn words(line: &'static str) -> Vec<&'static str> {
    line.split_whitespace().collect()
}

fn shape(
    name: &'static str,
    what: &'static str,
    prepare: &'static str,
    load: &'static str,
    targets: Vec<Target>,
) -> Shape {
    Shape {
        name,
        what,
        subjects: Subjects::Both,
        server_args: &[],
        is_pinned: false,
        has_cloud_disk: false,
        is_realistic: false,
        is_production: false,
        is_quiet: false,
        prepare: words(prepare),
        load: words(load),
        flood: Vec::new(),
        of: None,
        watchers: None,
        targets,
    }
}

/// The shapes for clusters. They omit the single-core shapes and those with large values, and have their own targets,
/// because the members share one machine.
pub fn of_clusters(tls: bool) -> Vec<Shape> {
    let targets = |shape: &Shape| match shape.name {
        "put-10x20" | "put-100x10" => vec![
            Target::AtLeastTimes(Metric::Throughput, 5.0),
            Target::AtMostTimes(Metric::P99, 0.333),
        ],
        _ if !shape.flood.is_empty() => shape.targets.clone(),
        _ => Vec::new(),
    };
    let both = all(tls)
        .into_iter()
        .filter(|shape| shape.subjects == Subjects::Both && !shape.is_realistic);
    both.map(|shape| Shape { targets: targets(&shape), ..shape }).collect()
}

/// The shapes for a single member. With TLS the put targets are lower, because encryption costs both servers the same.
pub fn all(tls: bool) -> Vec<Shape> {
    use Metric::{Cpu, Heap, HeapPerWatcher, P50, P99, Throughput};
    use Target::{AtLeast, AtLeastTimes, AtMost, AtMostTimes, ThroughputOrCpu};
    let put_targets = || match tls {
        true => vec![AtLeastTimes(Throughput, 4.0)],
        false => vec![AtLeastTimes(Throughput, 8.0), AtMostTimes(P99, 0.25), AtMostTimes(Cpu, 0.1)],
    };
    let one_core = |name, what, args, prepare, load, targets| Shape {
        subjects: Subjects::RingdAlone,
        server_args: args,
        is_pinned: true,
        ..shape(name, what, prepare, load, targets)
    };
    let mut shapes = vec![
        shape(
            "put-10x20",
            "puts of 256 B over 10 connections x 20 streams",
            "put -c 10 -s 20 -d 1s",
            "put -c 10 -s 20 -d 6s",
            put_targets(),
        ),
        shape(
            "put-100x10",
            "puts of 256 B over 100 connections x 10 streams",
            "put -c 100 -s 10 -d 1s",
            "put -c 100 -s 10 -d 6s",
            put_targets(),
        ),
        shape(
            "put-1x1",
            "puts of 256 B, one after the other",
            "put -c 1 -s 1 -d 1s",
            "put -c 1 -s 1 -d 4s",
            vec![AtMostTimes(P50, 0.6)],
        ),
        shape(
            "get-10x20",
            "linearizable gets of 256 B out of 10,000 keys, 10 connections x 20 streams",
            "range --prefill 10000 -d 1s",
            "range --keys 10000 -c 10 -s 20 -d 6s",
            vec![ThroughputOrCpu { at_least: 5.0, cpu_at_most: 0.1 }],
        ),
        shape(
            "kubernetes",
            "the mix of API servers: 1,000 nodes, 10,000 pods of 1 KiB, 6 watches, 10 x 20",
            "put -c 1 -s 1 -n 1",
            "kubernetes --nodes 1000 --keys 10000 --value-size 1024 -c 10 -s 20 -w 1s -d 6s",
            vec![AtLeastTimes(Throughput, 6.0), AtMostTimes(P99, 0.25)],
        ),
        shape(
            "put-rate-1000",
            "1,000 puts/s of 256 B",
            "put -c 1 -s 1 -n 1",
            "put -c 10 -s 20 --rate 1000 -d 20s",
            vec![],
        ),
        shape(
            "put-rate-10000",
            "10,000 puts/s of 256 B",
            "put -c 1 -s 1 -n 1",
            "put -c 10 -s 20 --rate 10000 -d 20s",
            vec![],
        ),
        shape(
            "get-rate-10000",
            "10,000 linearizable gets/s of 256 B out of 10,000 keys",
            "put --prefill 10000 -n 1",
            "range --keys 10000 -c 10 -s 20 --rate 10000 -d 6s",
            vec![],
        ),
        shape(
            "kubernetes-rate-2000",
            "the mix of API servers at 2,000 requests/s",
            "put -c 1 -s 1 -n 1",
            "kubernetes --nodes 1000 --keys 10000 --value-size 1024 -c 10 -s 20 --rate 2000 -w 1s -d 20s",
            vec![],
        ),
        Shape {
            of: Some("delivery"),
            ..shape(
                "watch-1000",
                "1,000 watchers of one prefix over 10 connections, 1,000 puts/s of 64 B",
                "put -c 1 -s 1 -n 1",
                "watch --watchers 1000 --watch-streams 10 --rate 1000 --value-size 64 -w 1s -d 6s",
                vec![AtMostTimes(P99, 0.25)],
            )
        },
        Shape {
            watchers: Some(100_000),
            ..shape(
                "watchers-idle",
                "100,000 watchers over 10 connections x 10 streams, and nothing to tell them",
                "put -c 10 -s 1 -n 100",
                "watch --idle --watchers 100000 --watch-streams 100 -c 10 -d 3s",
                vec![AtMost(HeapPerWatcher, 350.0)],
            )
        },
        shape(
            "count-1m",
            "counts of 1,000,000 keys, one after the other; heap with 1,000,000 keys of 256 B",
            "put --prefill 1000000 -n 1",
            "range --keys 1000000 --count-only -c 1 -s 1 -d 4s",
            vec![AtLeastTimes(Throughput, 1_000.0), AtMostTimes(Heap, 0.125)],
        ),
        shape(
            "list-100k",
            "lists of 100,000 keys of 1 KiB, one after the other",
            "put --prefill 100000 --value-size 1024 -n 1",
            "range --keys 100000 --limit 0 -c 1 -s 1 -d 6s",
            vec![AtLeastTimes(Throughput, 3.0)],
        ),
        shape(
            "list-100k-x4",
            "lists of 100,000 keys of 1 KiB, four at a time",
            "put --prefill 100000 --value-size 1024 -n 1",
            "range --keys 100000 --limit 0 -c 4 -s 1 -d 6s",
            vec![],
        ),
        one_core(
            "core-put-durable",
            "puts of 256 B with one core for the server, 10 x 100, durable",
            &[],
            "put -c 10 -s 100 -d 1s",
            "put -c 10 -s 100 -d 4s",
            vec![],
        ),
        one_core(
            "core-put-no-fsync",
            "the same with --unsafe-no-fsync: what the core could put into a log",
            &["--unsafe-no-fsync"],
            "put -c 10 -s 100 -d 1s",
            "put -c 10 -s 100 -d 4s",
            vec![AtLeast(Throughput, 100_000.0)],
        ),
        one_core(
            "core-unary",
            "unary requests with nothing behind them (serializable get of no key), one core, 10 x 100",
            &[],
            "range --serializable --keys 10 -c 10 -s 100 -d 1s",
            "range --serializable --keys 10 -c 10 -s 100 -d 4s",
            vec![AtLeast(Throughput, 200_000.0)],
        ),
    ];
    if !tls && h2load::is_installed() {
        shapes.extend([
            shape(
                "h2load-10x20",
                "puts of 256 B by h2load, 10 connections x 20 streams",
                "put -c 10 -s 20 -d 1s",
                "h2load -c10 -m20 -D6",
                vec![AtLeastTimes(Throughput, 8.0)],
            ),
            shape(
                "h2load-100x10",
                "puts of 256 B by h2load, 100 connections x 10 streams",
                "put -c 100 -s 10 -d 1s",
                "h2load -c100 -m10 -D6",
                vec![AtLeastTimes(Throughput, 10.0)],
            ),
        ]);
    }
    if tls {
        shapes.push(shape(
            "handshakes",
            "handshakes with certificates on both sides and one serializable get each, 20 at a time",
            "put -c 1 -s 1 -n 1",
            "range --serializable --keys 10 -c 20 -s 1 --reconnect -w 1s -d 6s",
            vec![],
        ));
    }
    shapes.extend(production());
    shapes.extend(realistic());
    shapes.extend(floods());
    shapes
}

/// The shapes with three members, mutual TLS, and a cloud's disk for each member.
fn production() -> Vec<Shape> {
    use Metric::{Cpu, Millicores, P99, Throughput, WrittenPerDay};
    use Target::{AtLeastTimes, AtMostTimes};
    let with = |name, what, prepare, load, targets| Shape {
        server_args: &[QUOTA],
        has_cloud_disk: true,
        is_realistic: true,
        is_production: true,
        ..shape(name, what, prepare, load, targets)
    };
    let kubernetes = |name, what, more, targets| {
        let load = "kubernetes --values - --keys 5000 --nodes 200 -c 9 -s 10 -w 1s -d 20s";
        let mut shape = with(name, what, "put -c 1 -s 1 -n 1", load, targets);
        shape.load.extend(words(more));
        shape
    };
    vec![
        kubernetes(
            "production-full",
            "API servers with 5,000 real pods, 9 x 10; three members with TLS and cloud disks",
            "",
            vec![AtLeastTimes(Throughput, 5.0)],
        ),
        kubernetes(
            "production-1.38",
            "API servers of Kubernetes 1.38, 9 x 10; three members with TLS and cloud disks",
            "--mix 1.38",
            vec![],
        ),
        kubernetes(
            "production-500",
            "API servers at 500 requests/s; three members with TLS and cloud disks",
            "--rate 500",
            vec![AtMostTimes(Cpu, 0.333), AtMostTimes(P99, 0.25)],
        ),
        Shape {
            is_quiet: true,
            // The first seconds are not typical: the servers prepare their logs, and store the keys. With fewer keys, ringd would
            // postpone that checkpoint into the measured run.
            ..with(
                "production-quiet",
                "5 puts of 500 B a second; three members with TLS and cloud disks",
                "put --prefill 20000 --value-size 500 -c 3 -s 1 --rate 5 -d 20s",
                "put --value-size 500 -c 3 -s 1 --rate 5 -d 170s --seed 2",
                vec![AtMostTimes(Millicores, 0.25), AtMostTimes(WrittenPerDay, 0.333)],
            )
        },
    ]
}

/// The shapes that measure a modest client beside a flood.
fn floods() -> Vec<Shape> {
    const MODEST: &str =
        "mixed --prefix modest/ --keys 100 --read-percent 50 -c 1 -s 100 --rate 200 -w 1s -d 10s";
    const NOTHING: &str = "put -c 1 -s 1 -n 1";
    let targets =
        [(Metric::P99, 50e3), (Metric::Failed, 0.0), (Metric::Heap, f64::from(400 << 20))];
    let beside = |name, what, prepare, flood| Shape {
        server_args: &[QUOTA],
        flood: words(flood),
        ..shape(name, what, prepare, MODEST, targets.map(|it| Target::AtMost(it.0, it.1)).to_vec())
    };
    vec![
        beside(
            "flood-put",
            "200 reads and writes a second, beside puts over 100 connections x 100 streams",
            NOTHING,
            "put -c 100 -s 100 -w 1s -d 10s",
        ),
        beside(
            "flood-txn",
            "200 reads and writes a second, beside transactions of 128 puts, 20 x 50",
            NOTHING,
            "txn --ops 128 --value-size 10 -c 20 -s 50 --keys 100000 -w 1s -d 10s",
        ),
        beside(
            "flood-list",
            "200 reads and writes a second, beside lists of 900 values of 1 KB, 50 x 100",
            "put --prefill 50000 --value-size 1000 -n 1",
            "range --keys 50000 --limit 900 -c 50 -s 100 -w 1s -d 10s",
        ),
        beside(
            "flood-watch",
            "200 reads and writes a second, beside 5,000 watchers of 200 puts of 1 KB a second",
            NOTHING,
            "watch --watchers 5000 -c 50 --rate 200 --value-size 1000 -w 1s -d 10s",
        ),
    ]
}

/// The shapes with large values: real Kubernetes objects, and random values of the size of a pod.
fn realistic() -> Vec<Shape> {
    use Metric::{DbSizeInUse, MainCpu, P99, P999, Throughput};
    use Target::{AtLeastTimes, AtMost, AtMostTimes};
    const KUBERNETES: &str =
        "kubernetes --nodes 1000 --keys 10000 --values - -c 10 -s 5 -w 1s -d 10s";
    let fast = |name, what, load, targets| Shape {
        server_args: &[QUOTA],
        is_realistic: true,
        ..shape(name, what, "put -c 1 -s 1 -n 1", load, targets)
    };
    let cloud = |name, what, load, targets| Shape {
        has_cloud_disk: true,
        ..fast(name, what, load, targets)
    };
    vec![
        fast(
            "space-history",
            "all recorded writes once, without compaction",
            "replay - -c 10 -s 20",
            vec![AtMostTimes(DbSizeInUse, 0.2)],
        ),
        cloud(
            "pods-cloud-disk",
            "recorded writes of real pods, 10 x 20, on a disk of 125 MiB/s and 3,000 writes/s",
            "replay - --only-prefix /registry/pods/ -c 10 -s 20 -d 20s",
            vec![AtLeastTimes(Throughput, 4.0), AtMostTimes(P99, 1.0)],
        ),
        cloud(
            "put-9k-cloud-disk",
            "puts of 9 KB that do not compress, 10 x 20, on a disk of 125 MiB/s and 3,000 writes/s",
            "put --value-size 9000 -c 10 -s 20 -d 20s",
            vec![AtLeastTimes(Throughput, 1.0), AtMostTimes(P99, 1.0)],
        ),
        fast(
            "pods-fast-disk",
            "recorded writes of real pods, 10 x 20",
            "replay - --only-prefix /registry/pods/ -c 10 -s 20 -d 10s",
            vec![AtLeastTimes(Throughput, 5.0), AtMostTimes(P999, 1.0)],
        ),
        fast(
            "put-9k-fast-disk",
            "puts of 9 KB that do not compress, 10 x 20",
            "put --value-size 9000 -c 10 -s 20 -d 10s",
            vec![AtMostTimes(P999, 1.0)],
        ),
        fast(
            "kubernetes-pods",
            "the mix of API servers: 1,000 nodes, 10,000 real pods, 6 watches, 10 x 5",
            KUBERNETES,
            vec![AtLeastTimes(Throughput, 5.0)],
        ),
        Shape {
            subjects: Subjects::RingdAlone,
            server_args: &[QUOTA, "--ringd-threads=2"],
            ..fast(
                "kubernetes-pods-2-threads",
                "the mix of API servers with real pods, 10 x 5, with two threads",
                KUBERNETES,
                vec![AtMost(MainCpu, 20.0)],
            )
        },
    ]
}
