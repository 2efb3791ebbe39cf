//! End-to-end tests of `ringd bench`: a short run of every shape against ringd and, if available, etcd, and the error
//! messages.

#[allow(dead_code)]
#[path = "wire/ports.rs"]
mod ports;
#[allow(dead_code)]
#[path = "wire/server.rs"]
mod server;

use std::io::Write;
use std::process::{Command, Output, Stdio};

use ringd::bench::Report;
use ringd::tls::authority::{Authority, Order};
use server::{Kind, Server, kinds};

fn bench(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_ringd"))
        .arg("bench")
        .args(args)
        .output()
        .expect("the program starts")
}

fn loaded(server: &Server, shape: &str, args: &[&str]) -> Report {
    let endpoint = server.endpoint();
    let fixed = [shape, "--endpoints", &endpoint, "--json", "-", "-c", "3", "-s", "4"];
    let output = bench(&[&fixed[..], args].concat());
    let text = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(0), "{shape} {args:?}: {errors}{text}");
    let report: Report = serde_json::from_str(&text).expect("a report");
    let context = format!("{} {shape} {args:?}: {report:#?}", server.kind);
    assert_eq!((report.failed, report.unsent), (0, 0), "{context}");
    assert_eq!(report.connections_lost, 0, "{context}");
    report
}

fn count(report: &Report, operation: &str) -> u64 {
    report.operation(operation).unwrap_or_else(|| panic!("no {operation}: {report:#?}")).count
}

#[test]
fn each_bench_workload_runs_without_errors() {
    for kind in kinds() {
        let server = Server::start(kind, &[]);
        let report = loaded(&server, "put", &["--total", "500", "--value-size", "20000"]);
        assert_eq!((report.requests, count(&report, "put")), (500, 500));
        assert!(report.throughput > 0.0 && report.latency.p50 > 0.0);
        let report = loaded(&server, "range", &["-n", "500", "--prefill", "1000"]);
        assert_eq!(count(&report, "get"), 500);
        assert!(report.bytes_received > 500 * 256, "the values are there: {report:#?}");
        let report = loaded(&server, "range", &["-n", "20", "--prefill", "1000", "--limit", "100"]);
        assert_eq!(count(&report, "list"), 20);
        let report = loaded(&server, "range", &["-n", "20", "--keys", "1000", "--limit", "0"]);
        assert!(report.bytes_received > 20 * 1_000 * 256, "whole lists: {report:#?}");
        let list = ["-n", "9", "--keys", "1000", "--limit", "0", "--range-stream"];
        let report = loaded(&server, "range", &list);
        assert!(report.bytes_received > 9 * 1_000 * 256, "whole streams: {report:#?}");
        let report = loaded(&server, "range", &["-n", "50", "--keys", "1000", "--count-only"]);
        assert_eq!(count(&report, "count"), 50);
        let report = loaded(&server, "txn", &["-n", "200", "--ops", "7"]);
        assert_eq!(count(&report, "txn"), 200);
        let report = loaded(&server, "mixed", &["-n", "500", "--rate", "5000"]);
        assert_eq!(count(&report, "get") + count(&report, "put"), 500);
        let watch = ["-n", "50", "--rate", "500", "--watchers", "20", "--watch-streams", "7"];
        let report = loaded(&server, "watch", &[&watch[..], &["--prev-kv"]].concat());
        assert_eq!((count(&report, "put"), count(&report, "delivery")), (50, 1_000));
        let report = loaded(&server, "watch", &["--idle", "--watchers", "500", "-d", "1ms"]);
        assert_eq!(report.requests, 0);
        let report = loaded(&server, "lease", &["-n", "300", "--keep-alives", "3"]);
        assert!(["grant", "keepalive", "revoke"].iter().all(|&op| count(&report, op) > 20));
        let report = loaded(
            &server,
            "kubernetes",
            &["-n", "3000", "--nodes", "50", "--keys", "300", "--page-limit", "70"],
        );
        assert_eq!(report.requests, 3_000);
        for operation in &report.operations {
            assert!(operation.count > 0, "no {}: {report:#?}", operation.name);
        }
        let changes = ["lease update", "pod update", "pod create", "pod delete"];
        let changes: u64 = changes.iter().map(|&operation| count(&report, operation)).sum();
        // Delete events have no value, and so no timestamp from which to measure a latency.
        let stamped = changes - count(&report, "pod delete");
        assert_eq!(count(&report, "delivery"), 3 * stamped, "{report:#?}");
    }
}

/// Encodes a file of writes. It has 20 pods with five versions each, the deletion of pod 0, and one other key.
fn recorded_writes() -> Vec<u8> {
    let mut file = Vec::new();
    let mut record = |key: &str, value: Option<String>| {
        file.extend((key.len() as u32).to_le_bytes());
        file.extend(value.as_ref().map_or(u32::MAX, |value| value.len() as u32).to_le_bytes());
        file.extend(key.bytes().chain(value.unwrap_or_default().bytes()));
    };
    for pod in 0..20 {
        for version in 1..=5 {
            record(&format!("/registry/pods/{pod}"), Some(format!("recorded pod, v{version}")));
        }
    }
    record("/registry/pods/0", None);
    record("/registry/services/a", Some("service".to_owned()));
    file
}

/// Returns the values of all keys that begin with `prefix`.
fn values(server: &Server, prefix: &str) -> Vec<String> {
    let output = Command::new(env!("CARGO_BIN_EXE_ringd"))
        .args(["ctl", "--endpoints", &server.endpoint(), "get", "--prefix", prefix])
        .arg("--print-value-only")
        .output()
        .expect("the program starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned).collect()
}

#[test]
fn replay_leaves_each_key_with_its_last_recorded_value() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, recorded_writes()).unwrap();
    let path = file.path().to_str().unwrap();
    for kind in kinds() {
        let server = Server::start(kind, &[]);
        let report = loaded(&server, "replay", &[path]);
        assert_eq!((count(&report, "put"), count(&report, "delete")), (101, 1));
        let expected = [&["recorded pod, v5"; 19][..], &["service"]].concat();
        assert_eq!(values(&server, "bench/"), expected);
        let pods = [path, "--only-prefix", "/registry/pods/", "--prefix", "pods/", "-n", "303"];
        assert_eq!(loaded(&server, "replay", &pods).requests, 303);
        assert_eq!(values(&server, "pods/"), ["recorded pod, v5"; 3 * 19]);
    }
}

#[test]
fn kubernetes_workload_takes_its_pods_from_recorded_writes() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, recorded_writes()).unwrap();
    let server = Server::start(Kind::Ringd, &[]);
    let args = ["-n", "1000", "--nodes", "50", "--keys", "50", "--values"];
    let report =
        loaded(&server, "kubernetes", &[&args[..], &[file.path().to_str().unwrap()]].concat());
    assert!(count(&report, "pod update") > 0 && count(&report, "delivery") > 0);
    // A timestamp replaces the first eight bytes of each value.
    let pods = values(&server, "bench/registry/pods/").concat();
    assert!(pods.matches(" pod, v").count() >= 30 && pods.contains(" pod, v3"), "{pods}");
}

#[test]
fn record_saves_the_history_since_the_last_compaction_and_new_writes() {
    for kind in kinds() {
        let (server, folder) = (Server::start(kind, &[]), tempfile::tempdir().unwrap());
        let (endpoint, path) = (server.endpoint(), folder.path().join("writes"));
        let ctl = |line: &str| {
            let mut command = Command::new(env!("CARGO_BIN_EXE_ringd"));
            command.args(["ctl", "--endpoints", &endpoint]).args(line.split(' '));
            assert!(command.output().unwrap().status.success(), "{line}");
        };
        ["put a/1 old", "put a/1 x", "compaction 3", "put b y", "del a/1"]
            .into_iter()
            .for_each(ctl);
        let file = path.to_str().unwrap();
        let args = ["record", file, "--endpoints", &endpoint, "--only-prefix", "a/", "-n", "3"];
        let output = std::thread::scope(|scope| {
            let recording = scope.spawn(|| bench(&args));
            ["put a/2 zz", "put a/3 late"].into_iter().for_each(ctl);
            recording.join().unwrap()
        });
        assert_eq!(String::from_utf8_lossy(&output.stderr), "recorded 3 writes\n");
        let expected =
            b"\x03\0\0\0\x01\0\0\0a/1x\x03\0\0\0\xff\xff\xff\xffa/1\x03\0\0\0\x02\0\0\0a/2zz";
        assert_eq!(std::fs::read(&path).unwrap(), expected, "{kind}");
        assert_eq!(bench(&[&["record", "-"], &args[2..]].concat()).stdout, expected);
        let again = bench(&args);
        assert_eq!(again.status.code(), Some(1));
        assert!(String::from_utf8_lossy(&again.stderr).contains("exists already"));
        assert_eq!(loaded(&server, "replay", &[file]).requests, 3);
    }
}

#[test]
fn mix_of_kubernetes_1_38_receives_each_written_value_once_per_watcher() {
    let server = Server::start(Kind::Ringd, &[]);
    let [default, newer] = ["default", "1.38"].map(|mix| {
        let sizes = ["--keys", "50", "--value-size", "20000", "--page-limit", "1"];
        let args = [&sizes[..], &["-n", "1000", "--watchers", "1", "--mix", mix]].concat();
        let report = loaded(&server, "kubernetes", &args);
        let written = 20_000 * (count(&report, "pod update") + count(&report, "pod create"));
        report.bytes_received as f64 / written as f64
    });
    assert!(default > 2.5 && (1.0..1.3).contains(&newer), "{default} and {newer}");
}

#[test]
fn kubernetes_workload_follows_its_shares_and_reports_each_period() {
    let server = Server::start(Kind::Ringd, &[]);
    let line =
        "kubernetes --shares lease-update=3,count=1 --keys 9 --rate 200 -d 3s --every 1s --json -";
    let endpoint = server.endpoint();
    let output = bench(&Vec::from_iter(line.split(' ').chain(["--endpoints", &endpoint])));
    let reports = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Report>();
    let mut periods: Vec<Report> = reports.map(Result::unwrap).collect();
    let whole = periods.pop().expect("a report");
    let (updates, counts) = (count(&whole, "lease update"), count(&whole, "count"));
    assert!(updates + counts == 600 && (100..200).contains(&counts), "{whole:#?}");
    let in_periods: u64 = periods.iter().map(|period| period.requests).sum();
    assert!(periods.len() >= 2 && (1..=600).contains(&in_periods), "{periods:#?}");
}

#[test]
fn replay_rejects_truncated_or_compressed_input() {
    let (endpoint, file) = (ports::free_ports()[0].to_string(), recorded_writes());
    let cases = [(&file[..file.len() - 1], "truncated"), (b"\xfd7zXZ\0\0\x04", "xz -dc")];
    for (input, reason) in cases {
        let mut child = Command::new(env!("CARGO_BIN_EXE_ringd"))
            .args(["bench", "replay", "-", "--endpoints", &endpoint])
            .stdin(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("the program starts");
        child.stdin.take().unwrap().write_all(input).unwrap();
        let output = child.wait_with_output().unwrap();
        let line = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(1), "{line}");
        assert!(line.starts_with("ringd bench: standard input") && line.contains(reason), "{line}");
    }
}

#[test]
fn bench_with_reconnect_completes_all_requests_over_tls() {
    let folder = tempfile::TempDir::new().unwrap();
    let mut authority = Authority::new("bench");
    let issued = authority.issue(&Order::new("server", &["127.0.0.1"]));
    let texts = [authority.certificate(), issued.certificate, issued.key];
    let files = ["ca.pem", "server.pem", "key.pem"].map(|name| folder.path().join(name));
    for (path, text) in files.iter().zip(texts) {
        std::fs::write(path, text).unwrap();
    }
    let [ca, certificate, key] = files.map(|path| path.display().to_string());
    for kind in kinds() {
        let flags = [format!("--cert-file={certificate}"), format!("--key-file={key}")];
        let server = Server::start_tls(kind, &flags.each_ref().map(String::as_str));
        let endpoint = format!("https://{}", server.endpoint());
        let args = ["range", "--serializable", "--reconnect", "-c", "5", "-s", "1", "-n", "300"];
        let rest = ["--json", "-", "--cacert", &ca, "--endpoints", &endpoint];
        let output = bench(&[&args[..], &rest].concat());
        let errors = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(0), "{kind}: {errors}");
        let report: Report = serde_json::from_slice(&output.stdout).expect("a report");
        let seen = (report.requests, report.failed, report.connections_lost);
        assert_eq!(seen, (300, 0, 0), "{kind}: {report:#?}");
    }
}

#[test]
fn bench_sends_the_same_mix_of_requests_for_the_same_seed() {
    let server = Server::start(Kind::Ringd, &[]);
    let run = || {
        let report = loaded(&server, "mixed", &["-n", "400", "--seed", "9"]);
        report.operations.iter().map(|operation| operation.count).collect::<Vec<_>>()
    };
    assert_eq!(run(), run());
}

#[test]
fn bench_reports_its_results_as_table_json_and_svg() {
    let server = Server::start(Kind::Ringd, &[]);
    let folder = tempfile::TempDir::new().unwrap();
    let path = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    let (json, svg) = (path("r.json"), path("r.svg"));
    let endpoint = format!("http://{}", server.endpoint());
    let output =
        bench(&["put", "--endpoints", &endpoint, "-n", "50", "--json", &json, "--svg", &svg]);
    let table = String::from_utf8(output.stdout).unwrap();
    assert!(table.contains("put") && table.contains("p99.9"), "{table}");
    assert!(output.stderr.is_empty(), "no line of progress without a terminal");
    let report: Report = serde_json::from_slice(&std::fs::read(&json).unwrap()).unwrap();
    assert_eq!(report.requests, 50);
    assert!(std::fs::read_to_string(&svg).unwrap().contains("<svg"));
}

#[test]
fn bench_errors_print_one_line_and_set_the_exit_code() {
    // DNS has no such long labels, so the lookup fails without a query.
    let nowhere = format!("{}no-such-host.invalid:1", "x".repeat(64));
    let cases: [(&[&str], i32, &str); 3] = [
        (&["put", "--rat", "5"], 2, "--rat"),
        (&["nothing"], 2, "nothing"),
        (&["put", "--endpoints", &nowhere], 1, "no-such-host.invalid"),
    ];
    for (args, code, named) in cases {
        let output = bench(args);
        let line = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(code), "{args:?}: {line}");
        assert!(line.contains(named) && line.trim_end().lines().count() == 1, "{args:?}: {line}");
        assert!(output.stdout.is_empty());
    }
}

#[test]
fn bench_shows_errors_and_fails_if_no_request_succeeds() {
    let server = Server::start(Kind::Ringd, &["--max-request-bytes=1000"]);
    let endpoint = server.endpoint();
    let output = bench(&["put", "--endpoints", &endpoint, "-n", "20", "--value-size", "5000"]);
    let table = String::from_utf8(output.stdout).unwrap();
    assert_eq!(output.status.code(), Some(1), "{table}");
    assert!(
        table.contains("failed 20x InvalidArgument: etcdserver: request is too large"),
        "{table}"
    );
}
