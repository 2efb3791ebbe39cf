//! docs/deploy/seccomp.json and the filter of docs/deploy/ringd.service allow all system calls that ringd makes, and
//! ringd continues without those that are optional.
//!
//! Container runtimes fail unlisted calls with EPERM. Here such calls kill the process with SIGSYS, so that none goes
//! unnoticed.

use std::collections::BTreeSet;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use prost::Message;
use ringd::proto::etcdserverpb as pb;
use ringd::store::Map;
use ringd::tls::authority::Order;
use syscalls::Sysno;

use crate::block_on;
use crate::client::Client;
use crate::http;
use crate::ports::free_ports;
use crate::server::{IO, Kind, Prepare, Server, TIMEOUT, skip};
use crate::systemd::Member;
use crate::tls::Pki;

const PROFILE: &str = include_str!("../../docs/deploy/seccomp.json");
const UNIT: &str = include_str!("../../docs/deploy/ringd.service");
/// System calls that ringd's profile allows in addition to the default profiles of container runtimes.
const IO_URING: [&str; 3] = ["io_uring_setup", "io_uring_enter", "io_uring_register"];
/// The constant of the same name in the kernel's `linux/audit.h`: x86-64, little-endian, 64 bits.
const AUDIT_ARCH_X86_64: u32 = 0xc000_003e;
/// Offset of the system call number in `seccomp_data`. The architecture follows it.
const NUMBER_AT: u32 = 0;
const ARCH_AT: u32 = 4;

/// Parses the profile into pairs of system call number and seccomp action. Calls in `refused` fail with EPERM instead.
/// Conditions on arguments are ignored, so a call that is allowed for some arguments is always allowed.
fn actions(refused: &[&str]) -> Vec<(u32, u32)> {
    let errno = |number| libc::SECCOMP_RET_ERRNO | number;
    let profile: serde_json::Value = serde_json::from_str(PROFILE).unwrap();
    assert_eq!(profile["defaultAction"], "SCMP_ACT_ERRNO");
    let mut actions = Vec::new();
    let mut named = Vec::new();
    for rule in profile["syscalls"].as_array().unwrap() {
        let action = match rule["action"].as_str().unwrap() {
            "SCMP_ACT_ALLOW" => libc::SECCOMP_RET_ALLOW,
            "SCMP_ACT_ERRNO" => errno(rule["errnoRet"].as_u64().unwrap() as u32),
            other => panic!("{other}"),
        };
        for name in rule["names"].as_array().unwrap().iter().map(|name| name.as_str().unwrap()) {
            named.push(name);
            // Some calls exist only on other architectures.
            if let Ok(call) = name.parse::<Sysno>() {
                let is_refused = refused.contains(&name);
                actions.push((
                    call.id() as u32,
                    if is_refused { errno(libc::EPERM as u32) } else { action },
                ));
            }
        }
    }
    assert!(refused.iter().all(|name| named.contains(name)), "{refused:?}");
    actions
}

/// Runs a program and returns its stdout. If it is not installed, reports the test as skipped and returns `None`.
fn output_or_skip(test: &str, command: &mut Command) -> Option<String> {
    let Ok(output) = command.output() else {
        skip(test, &format!("no {} in PATH", command.get_program().display()));
        return None;
    };
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Some(String::from_utf8(output.stdout).unwrap())
}

/// Returns the system calls that the systemd unit allows, with groups expanded by the installed systemd.
fn unit_actions(test: &str) -> Option<Vec<(u32, u32)>> {
    let lines = UNIT.lines().filter_map(|line| line.strip_prefix("SystemCallFilter="));
    let mut names: Vec<String> = lines.flat_map(str::split_whitespace).map(str::to_owned).collect();
    let (mut groups, mut actions) = (BTreeSet::new(), Vec::new());
    while let Some(name) = names.pop() {
        assert!(!name.starts_with('~'), "only lists of allowed calls are understood");
        if let Ok(call) = name.parse::<Sysno>() {
            actions.push((call.id() as u32, libc::SECCOMP_RET_ALLOW));
        } else if name.starts_with('@') && groups.insert(name.clone()) {
            let mut analyze = Command::new("systemd-analyze");
            let group = output_or_skip(test, analyze.args(["syscall-filter", &name]))?;
            names.extend(group.lines().map(|line| line.trim().to_owned()));
        }
    }
    Some(actions)
}

fn filter(actions: &[(u32, u32)]) -> Vec<libc::sock_filter> {
    let op = |code: u32, k: u32, jt, jf| libc::sock_filter { code: code as u16, jt, jf, k };
    let load = |at| op(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, at, 0, 0);
    let skip_unless = |value| op(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, value, 0, 1);
    let end = |action| op(libc::BPF_RET | libc::BPF_K, action, 0, 0);
    let other_arch = op(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, AUDIT_ARCH_X86_64, 1, 0);
    let mut program =
        vec![load(ARCH_AT), other_arch, end(libc::SECCOMP_RET_KILL_PROCESS), load(NUMBER_AT)];
    for (number, action) in actions {
        program.extend([skip_unless(*number), end(*action)]);
    }
    program.push(end(libc::SECCOMP_RET_KILL_PROCESS));
    program
}

/// Returns a hook that applies the seccomp profile to a command. Calls in `refused` fail with EPERM.
fn confined(refused: &[&str]) -> Prepare {
    filtered(&actions(refused))
}

fn filtered(actions: &[(u32, u32)]) -> Prepare {
    let filter = Arc::new(filter(actions));
    Arc::new(move |command: &mut Command| {
        let filter = Arc::clone(&filter);
        // SAFETY: between fork and exec only system calls are made, and nothing is allocated.
        unsafe { command.pre_exec(move || install(&filter)) };
    })
}

fn install(filter: &[libc::sock_filter]) -> std::io::Result<()> {
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_ptr().cast_mut() };
    // SAFETY: plain system calls; the program and its filter outlive them.
    let set = unsafe {
        libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0
            && libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program) == 0
    };
    if set { Ok(()) } else { Err(std::io::Error::last_os_error()) }
}

async fn ask<A: Message + Default>(client: &Client, path: &str, request: &impl Message) -> A {
    let reply = client.call(path, request).await;
    assert_eq!(reply.code(), 0, "{path}: {}", reply.text());
    reply.message()
}

/// Exercises features that need special system calls: large values, a backup, defragmentation, checkpoints and password
/// hashing.
async fn work(server: &Server) {
    let client = Client::connect(server.client).await;
    for n in 0..200_usize {
        let key = format!("key/{n}").into();
        let value = vec![7; if n.is_multiple_of(20) { 1 << 20 } else { 200 }].into();
        let put = pb::PutRequest { key, value, ..Default::default() };
        let _: pb::PutResponse = ask(&client, "/etcdserverpb.KV/Put", &put).await;
    }
    let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let found: pb::RangeResponse = ask(&client, "/etcdserverpb.KV/Range", &all).await;
    assert_eq!(found.count, 200);
    let path = "/etcdserverpb.Maintenance/Snapshot";
    let snapshot = client.call(path, &pb::SnapshotRequest {}).await;
    assert_eq!(snapshot.code(), 0, "{}", snapshot.text());
    let compact = pb::CompactionRequest { revision: 150, physical: true };
    let _: pb::CompactionResponse = ask(&client, "/etcdserverpb.KV/Compact", &compact).await;
    let path = "/etcdserverpb.Maintenance/Defragment";
    let _: pb::DefragmentResponse = ask(&client, path, &pb::DefragmentRequest {}).await;
    let (name, password) = ("somebody".to_owned(), "secret".to_owned());
    let user = pb::AuthUserAddRequest { name, password, ..Default::default() };
    let _: pb::AuthUserAddResponse = ask(&client, "/etcdserverpb.Auth/UserAdd", &user).await;
}

async fn count(server: &Server) -> i64 {
    let client = Client::connect(server.client).await;
    let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    ask::<pb::RangeResponse>(&client, "/etcdserverpb.KV/Range", &all).await.count
}

/// Checks that a server under `prepare` handles a workload, and keeps its data across a clean shutdown and a kill.
fn assert_works(prepare: Prepare) {
    let mut server = Server::start_prepared("http", &["--bcrypt-cost=4"], prepare);
    block_on(work(&server));
    // A clean shutdown writes a final checkpoint; after a kill the log is replayed.
    let status = server.stop();
    assert!(status.success(), "{status}");
    server.run().expect("it starts again");
    assert_eq!(block_on(count(&server)), 200);
    block_on(async {
        let client = Client::connect(server.client).await;
        let put = pb::PutRequest { key: "late".into(), ..Default::default() };
        let _: pb::PutResponse = ask(&client, "/etcdserverpb.KV/Put", &put).await;
    });
    server.kill();
    server.run().expect("it starts again");
    assert_eq!(block_on(count(&server)), 201);
    let status = server.stop();
    assert!(status.success(), "{status}");
}

#[test]
fn member_runs_under_shipped_seccomp_profile() {
    assert_works(confined(&[]));
}

/// With Kubernetes' `RuntimeDefault` profile, ringd falls back to epoll, which needs no calls outside that profile.
#[test]
fn member_runs_under_default_container_seccomp_profile() {
    let confine = confined(&IO_URING);
    assert_works(Arc::new(move |command: &mut Command| {
        command.env(IO, "auto");
        confine(command);
    }));
}

#[test]
fn tls_works_under_shipped_seccomp_profile() {
    let mut pki = Pki::new();
    pki.issue("server", &Order::new("server", &["127.0.0.1"]));
    let own = pki.issue("client", &Order::new("client", &[]));
    let args = pki.mutual();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let mut server = Server::start_prepared("https", &args, confined(&[]));
    assert!(pki.client(Some(&own)).is_served(server.client));
    let status = server.stop();
    assert!(status.success(), "{status}");
}

/// Covers the system calls for resolving host names and for peer connections.
#[test]
fn cluster_forms_under_shipped_seccomp_profile() {
    let prepare = confined(&[]);
    let [a, b] = free_ports().map(|address| address.port());
    let cluster = format!("--initial-cluster=a=http://localhost:{a},b=http://localhost:{b}");
    let members = [("a", a), ("b", b)].map(|(name, port)| {
        let args = [
            format!("--name={name}"),
            format!("--listen-peer-urls=http://127.0.0.1:{port}"),
            format!("--initial-advertise-peer-urls=http://localhost:{port}"),
            cluster.clone(),
        ];
        Member::spawn(&args, &*prepare)
    });
    members.iter().for_each(Member::wait_until_ready);
    for member in members {
        let status = member.stop();
        assert!(status.success(), "{status}");
    }
}

/// Without its last rule, the profile equals containerd's `RuntimeDefault`.
#[test]
fn seccomp_profile_allows_io_uring_only_in_its_last_rule() {
    let profile: serde_json::Value = serde_json::from_str(PROFILE).unwrap();
    let (last, rest) = profile["syscalls"].as_array().unwrap().split_last().unwrap();
    assert_eq!(last["names"], serde_json::json!(IO_URING));
    assert!(rest.iter().all(|rule| !rule.to_string().contains("io_uring")));
}

#[test]
fn member_runs_under_systemd_syscall_filter() {
    let Some(actions) = unit_actions("member_runs_under_systemd_syscall_filter") else { return };
    assert_works(filtered(&actions));
}

/// Collects the system calls that the Rust files below `folder` make through `libc::SYS_*`.
fn numbered_calls(folder: &Path, calls: &mut BTreeSet<Sysno>) {
    for path in std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            numbered_calls(&path, calls);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            for rest in std::fs::read_to_string(&path).unwrap().split("libc::SYS_").skip(1) {
                let name = rest.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap();
                calls.insert(name.parse().expect(name));
            }
        }
    }
}

/// Checks the binary's imports, because most libc functions are named after their system call. This also covers calls
/// in libraries and calls that no test reaches.
#[test]
fn systemd_unit_and_seccomp_profile_allow_all_syscalls_of_binary() {
    let test = "systemd_unit_and_seccomp_profile_allow_all_syscalls_of_binary";
    let Some(unit) = unit_actions(test) else { return };
    let mut nm = Command::new("nm");
    nm.args(["--dynamic", "--undefined-only"]).arg(Kind::Ringd.binary().unwrap());
    let Some(imports) = output_or_skip(test, &mut nm) else { return };
    let call_of = |line: &str| {
        let name = line.rsplit(' ').next()?.split('@').next()?.trim_start_matches("posix_");
        let names = [name, name.trim_end_matches("64"), &format!("{name}64")];
        names.iter().find_map(|name| name.parse::<Sysno>().ok())
    };
    let mut calls: BTreeSet<Sysno> = imports.lines().filter_map(call_of).collect();
    // `std::process::Command` imports it, for an option that ringd does not use.
    calls.remove(&Sysno::chroot);
    numbered_calls(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"), &mut calls);
    let known = [Sysno::mincore, Sysno::fadvise64, Sysno::mmap, Sysno::renameat2];
    assert!(known.iter().all(|call| calls.contains(call)), "{calls:?}");
    for (name, actions) in [("the unit", unit), ("the profile", actions(&[]))] {
        let is_allowed =
            |call: &Sysno| actions.contains(&(call.id() as u32, libc::SECCOMP_RET_ALLOW));
        let refused: Vec<_> = calls.iter().filter(|call| !is_allowed(call)).collect();
        assert!(refused.is_empty(), "{name} refuses {refused:?}");
    }
}

/// Waits for the log line about a blocked system call, and checks that there is only one.
fn expect_one_line(server: &Server, call: &str) {
    let field = format!(r#""call":"{call}""#);
    let lines = || server.log().iter().filter(|line| line.contains(&field)).count();
    let started = Instant::now();
    while lines() == 0 && started.elapsed() < TIMEOUT {
        std::thread::sleep(Duration::from_millis(10));
    }
    assert_eq!(lines(), 1, "lines about {call}");
}

#[test]
fn member_works_when_optional_syscalls_are_blocked_and_logs_each_once() {
    let calls = ["mincore", "madvise", "fallocate", "sync_file_range", "ioctl", "getrusage"];
    let after_crash = "fadvise64";
    let prepare = confined(&[&calls[..], &[after_crash]].concat());
    let mut server = Server::start_prepared("http", &["--bcrypt-cost=4"], prepare);
    block_on(work(&server));
    (0..2).for_each(|_| assert_eq!(http::get(server.client, "/metrics").status, 200));
    calls.iter().for_each(|call| expect_one_line(&server, call));
    server.kill();
    server.run().expect("it starts again");
    assert_eq!(block_on(count(&server)), 200);
    expect_one_line(&server, after_crash);
}

#[test]
fn mapped_pages_count_as_resident_when_mincore_is_blocked() {
    let file = tempfile::tempfile().unwrap();
    file.set_len(1 << 20).unwrap();
    let map = Map::open(&file, 1 << 20).unwrap();
    assert!(!map.is_in_memory(0..1));
    // A filter applies to the thread that installs it.
    let confined = std::thread::spawn(move || {
        install(&filter(&actions(&["mincore"]))).unwrap();
        map.is_in_memory(0..1)
    });
    assert!(confined.join().unwrap());
}
