//! Measures what the statistics and the audit log cost, and how long `usage` takes and delays others.
//!
//! The costs are far below the machine's noise. So both servers of a pair share one core at the same time, and their
//! loads share the other.

use std::process::Command;
use std::time::{Duration, Instant};

use ringd::proto::etcdserverpb as pb;
use serde_json::Value;
use tempfile::TempDir;

use crate::block_on;
use crate::client::Client;
use crate::load::Load;
use crate::server::{Kind, Server};

const PAIRS: usize = 11;
const QUOTA: &str = "--quota-backend-bytes=17179869184";
const KEYS: &str = "--prefix=/registry/pods/default/ --key-size=48";
const USAGE_KEYS: u64 = 10_000_000;
const USAGE_RUNS: usize = 7;
/// Time to wait for the checkpoint of the prefill.
const CHECKPOINT: Duration = Duration::from_secs(12);

pub fn costs() {
    println!("inspect: medians of {PAIRS} pairs of 2 s, with the lowest and highest ratio");
    println!(
        "| requests per second of the server's CPU | statistics on / off | audit log on / off |\n|---|---|---|"
    );
    for (name, words) in [
        ("writes of 256 B", format!("put {KEYS}")),
        ("reads", format!("range {KEYS} --prefill=1000")),
        ("load of Kubernetes API servers", "kubernetes --keys=2000 --nodes=200".to_owned()),
    ] {
        let dir = TempDir::new().expect("a directory");
        let audit = format!("--ringd-audit-log={}", dir.path().join("audit.log").display());
        let statistics = cost(&words, ["--ringd-statistics=true", "--ringd-statistics=false"]);
        println!(
            "| {name} | {statistics} | {} |",
            cost(&words, [&audit, "--ringd-statistics=true"])
        );
    }
}

fn cost(words: &str, flags: [&str; 2]) -> String {
    let pair = |number: usize| {
        let order = [number % 2, 1 - number % 2];
        let servers = order.map(|at| Server::start(Kind::Ringd, &[QUOTA, flags[at]]));
        let before = servers.each_ref().map(|server| cpu_ns(server.pid()));
        let loads = servers.each_ref().map(|server| {
            pin(server.pid(), 0);
            let load =
                Load::start(&format!("{words} --duration=2s --endpoints={}", server.endpoint()));
            pin(load.pid(), 1);
            load
        });
        let requests = loads.map(|load| load.wait().requests as f64);
        let rate = |at: usize| requests[at] / (cpu_ns(servers[at].pid()) - before[at]);
        rate(order[0]) / rate(order[1])
    };
    let mut ratios: Vec<f64> = (0..PAIRS).map(pair).collect();
    ratios.sort_by(f64::total_cmp);
    format!("{:.3} ({:.2} to {:.2})", ratios[PAIRS / 2], ratios[0], ratios[PAIRS - 1])
}

fn pin(pid: u32, core: usize) {
    let pinned =
        Command::new("taskset").args(["-apc", &core.to_string(), &pid.to_string()]).output();
    assert!(pinned.expect("taskset").status.success());
}

/// The CPU time of all threads of a process.
fn cpu_ns(pid: u32) -> f64 {
    let (mut clock, mut time) = (0, libc::timespec { tv_sec: 0, tv_nsec: 0 });
    // SAFETY: the calls only write to the two variables.
    let status = unsafe {
        libc::clock_getcpuclockid(pid as libc::pid_t, &mut clock)
            | libc::clock_gettime(clock, &mut time)
    };
    assert_eq!(status, 0, "the server runs");
    time.tv_sec as f64 * 1e9 + time.tv_nsec as f64
}

pub fn usage() {
    let server = Server::start(Kind::Ringd, &[QUOTA]);
    let endpoints = format!("--endpoints={}", server.endpoint());
    Load::start(&format!(
        "put {KEYS} --prefill={USAGE_KEYS} --value-size=64 --total=1 {endpoints}"
    ))
    .wait();
    std::thread::sleep(CHECKPOINT);
    let scan = || {
        let mut command = Command::new(env!("CARGO_BIN_EXE_ringd"));
        let output =
            command.args(["ctl", "usage", "-w", "json", &endpoints]).output().expect("a process");
        let report: Value = serde_json::from_slice(&output.stdout).expect("a report");
        assert!(report["total"]["keys"].as_u64() >= Some(USAGE_KEYS));
    };
    println!("usage: {USAGE_KEYS} keys, and another client that reads and writes in turn");
    println!(
        "| usage, s | longest read, ms | without usage | longest write, ms | without usage |\n|---|---|---|---|---|"
    );
    for _ in 0..USAGE_RUNS {
        let (took, [read, write]) = beside(&server, scan);
        let (_, [idle_read, idle_write]) = beside(&server, || std::thread::sleep(took));
        println!(
            "| {:.2} | {read:.1} | {idle_read:.1} | {write:.1} | {idle_write:.1} |",
            took.as_secs_f64()
        );
    }
}

/// Runs `work`. Returns its time, and the longest read and write of another client meanwhile, in milliseconds.
fn beside(server: &Server, work: impl FnOnce() + Send) -> (Duration, [f64; 2]) {
    let read = pb::RangeRequest { key: "other".into(), ..Default::default() };
    let write = pb::PutRequest { key: "other".into(), ..Default::default() };
    std::thread::scope(|scope| {
        block_on(async {
            let (client, mut longest, began) =
                (Client::connect(server.client).await, [0.0_f64; 2], Instant::now());
            let working = scope.spawn(work);
            while !working.is_finished() {
                let first = Instant::now();
                client.call("/etcdserverpb.KV/Range", &read).await.message::<pb::RangeResponse>();
                let second = Instant::now();
                client.call("/etcdserverpb.KV/Put", &write).await.message::<pb::PutResponse>();
                for (longest, took) in longest.iter_mut().zip([second - first, second.elapsed()]) {
                    *longest = longest.max(took.as_secs_f64() * 1e3);
                }
            }
            (began.elapsed(), longest)
        })
    })
}
