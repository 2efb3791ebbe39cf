//! Tests of `ringd ctl` that the comparison with etcdctl does not cover: broken connections, locks, elections, mirrors
//! and backups.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::{Child, ChildStdout, Command, Output, Stdio};
use std::time::Instant;

use tempfile::TempDir;

use crate::ports::free_ports;
use crate::server::{Kind, Server, TIMEOUT, etcd_or_skip};

const SERVER: [&str; 1] = ["--unsafe-no-fsync"];

fn ctl(endpoints: &str, args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_ringd"));
    command.arg("ctl").args(args).env_clear().env("ETCDCTL_ENDPOINTS", endpoints);
    command.env("PATH", "/usr/bin:/bin").stdin(Stdio::null());
    command
}

fn run(endpoints: &str, args: &[&str]) -> Output {
    ctl(endpoints, args).output().expect("ringd ctl starts")
}

/// Runs a command that must succeed, and returns its stdout.
fn written(endpoints: &str, args: &[&str]) -> String {
    let output = run(endpoints, args);
    assert!(output.status.success(), "{args:?}: {output:?}");
    String::from_utf8(output.stdout).expect("text")
}

/// A long-running command, which is killed on drop.
struct Running {
    child: Child,
    lines: BufReader<ChildStdout>,
}

impl Running {
    fn start(endpoints: &str, args: &[&str]) -> Running {
        let mut command = ctl(endpoints, args);
        let mut child = command.stdout(Stdio::piped()).spawn().expect("ringd ctl starts");
        let lines = BufReader::new(child.stdout.take().expect("piped"));
        Running { child, lines }
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        self.lines.read_line(&mut line).expect("a line");
        line.trim_end().to_owned()
    }

    fn interrupt(&self) {
        let id = i32::try_from(self.child.id()).expect("a process id");
        // SAFETY: a plain call; the process is our child, and has not been waited for.
        assert_eq!(unsafe { libc::kill(id, libc::SIGINT) }, 0);
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn ctl_watch_resumes_after_member_restart() {
    let mut server = Server::start(Kind::Ringd, &SERVER);
    let at = server.endpoint();
    written(&at, &["put", "a", "1"]);
    let mut watch = Running::start(&at, &["watch", "a", "--rev=1"]);
    assert_eq!([watch.line(), watch.line(), watch.line()], ["PUT", "a", "1"]);
    server.stop();
    server.run().expect("it starts again");
    written(&at, &["put", "a", "2"]);
    // The watch neither misses nor repeats an event.
    assert_eq!([watch.line(), watch.line(), watch.line()], ["PUT", "a", "2"]);
}

#[test]
fn ctl_lock_waits_for_lock_and_returns_exit_code_of_the_command() {
    let server = Server::start(Kind::Ringd, &SERVER);
    let at = server.endpoint();
    let mut first = Running::start(&at, &["lock", "l"]);
    let held = first.line();
    assert!(held.starts_with("l/"), "{held}");
    let mut second =
        Running::start(&at, &["lock", "l", "--", "sh", "-c", "echo $ETCD_LOCK_KEY; exit 7"]);
    // The second command is waiting for the lock once its key exists.
    let started = Instant::now();
    while written(&at, &["get", "l/", "--prefix", "--keys-only"]).matches("l/").count() < 2 {
        assert!(started.elapsed() < TIMEOUT, "the second one does not queue");
    }
    first.interrupt();
    assert!(first.child.wait().expect("it ends").success());
    let key = second.line();
    assert!(key.starts_with("l/") && key != held, "{key}");
    assert_eq!(second.child.wait().expect("it ends").code(), Some(7));
    assert_eq!(written(&at, &["get", "l/", "--prefix"]), "", "both keys are given back");
}

#[test]
fn ctl_elect_listen_prints_each_new_leader() {
    let server = Server::start(Kind::Ringd, &SERVER);
    let at = server.endpoint();
    let mut observer = Running::start(&at, &["elect", "-l", "e"]);
    for name in ["one", "two"] {
        let mut leader = Running::start(&at, &["elect", "e", name]);
        let key = leader.line();
        assert_eq!((observer.line(), observer.line().as_str()), (key, name));
        leader.interrupt();
        assert!(leader.child.wait().expect("it ends").success());
    }
}

#[test]
fn make_mirror_copies_existing_keys_and_later_changes() {
    let [from, to] = [(), ()].map(|()| Server::start(Kind::Ringd, &SERVER));
    let (source, target) = (from.endpoint(), to.endpoint());
    for number in 0..3 {
        written(&source, &["put", &format!("a/{number}"), "old"]);
    }
    written(&source, &["put", "b", "not mirrored"]);
    let args = ["make-mirror", "--prefix=a/", "--dest-prefix=c/", "--max-txn-ops=2", &target];
    let _mirror = Running::start(&source, &args);
    let wait_for = |expected: &str| {
        let started = Instant::now();
        loop {
            let found = written(&target, &["get", "", "--prefix"]);
            if found == expected {
                return;
            }
            assert!(started.elapsed() < TIMEOUT, "expected {expected:?}, found {found:?}");
        }
    };
    wait_for("c/0\nold\nc/1\nold\nc/2\nold\n");
    written(&source, &["put", "a/1", "new"]);
    written(&source, &["del", "a/2"]);
    wait_for("c/0\nold\nc/1\nnew\n");
}

#[test]
fn snapshot_save_writes_complete_file_or_fails() {
    let server = Server::start(Kind::Ringd, &SERVER);
    let at = server.endpoint();
    written(&at, &["put", "a", "1"]);
    let dir = TempDir::new().expect("a temporary directory");
    let file = dir.path().join("backup.db");
    let path = file.to_str().expect("text");
    let said = written(&at, &["snapshot", "save", path]);
    assert_eq!(said, format!("Snapshot saved at {path}\nServer version 3.7.0\n"));
    assert_eq!(
        fs::metadata(&file).expect("the file exists").len() % 512,
        32,
        "the hash is its end"
    );
    assert_eq!(fs::read_dir(dir.path()).expect("a folder").count(), 1, "nothing else is left");
    let missing = run(&at, &["snapshot", "save", &format!("{path}/no/folder")]);
    assert_eq!(missing.status.code(), Some(5), "{missing:?}");
    let many = run(&format!("{at},{at}"), &["snapshot", "save", path]);
    assert_eq!(many.status.code(), Some(5), "{many:?}");
}

#[test]
fn closed_stdout_does_not_cause_panic() {
    let server = Server::start(Kind::Ringd, &SERVER);
    let at = server.endpoint();
    let value = "x".repeat(200_000);
    written(&at, &["put", "a", &value[..100_000]]);
    for program in [["ctl", "get", "a"], ["bench", "--help", "--"], ["--help", "--", "-"]] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_ringd"));
        command
            .args(program)
            .env("ETCDCTL_ENDPOINTS", &at)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut child = command.spawn().expect("ringd starts");
        // Close the pipe, so that every write to stdout fails.
        drop(child.stdout.take());
        let output = child.wait_with_output().expect("it ends");
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(!said.contains("panicked"), "{program:?}: {said}");
    }
}

#[test]
fn interactive_watch_reads_commands_from_stdin() {
    let server = Server::start(Kind::Ringd, &SERVER);
    let at = server.endpoint();
    let mut command = ctl(&at, &["watch", "-i"]);
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("ringd ctl starts");
    let mut input = child.stdin.take().expect("piped");
    let lines = BufReader::new(child.stdout.take().expect("piped"));
    let mut watch = Running { child, lines };
    input.write_all(b"watch a --rev=1\nwatch b --rev 1\n").expect("it reads");
    written(&at, &["put", "a", "1"]);
    assert_eq!([watch.line(), watch.line(), watch.line()], ["PUT", "a", "1"]);
    written(&at, &["put", "b", "2"]);
    assert_eq!([watch.line(), watch.line(), watch.line()], ["PUT", "b", "2"]);
    input.write_all(b"progress\n").expect("it reads");
    assert_eq!(watch.line(), "progress notify: 3");
    drop(input);
    assert_eq!(watch.child.wait().expect("it ends").code(), Some(3), "no further line");
}

#[test]
fn leases_and_watches_work_through_the_proxies_of_etcd() {
    let Some(etcd) = etcd_or_skip("etcd's proxies") else { return };
    let server = Server::start(Kind::Ringd, &SERVER);
    let dir = TempDir::new().expect("a temporary directory");
    for kind in ["grpc-proxy", "gateway"] {
        let [at, _] = free_ports().map(|address| address.to_string());
        let mut proxy = Command::new(&etcd);
        proxy.args([kind, "start", "--listen-addr", &at, "--endpoints", &server.endpoint()]);
        proxy.current_dir(dir.path()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut child = proxy.spawn().expect("etcd starts");
        let _proxy = Running { lines: BufReader::new(child.stdout.take().expect("piped")), child };
        let granted = written(&at, &["lease", "grant", "600", "--command-timeout=60s"]);
        let lease = granted.split(' ').nth(1).expect("its ID");
        assert!(written(&at, &["lease", "keep-alive", "--once", lease]).contains("keepalived"));
        written(&at, &["put", kind, "1"]);
        let mut watch = Running::start(&at, &["watch", kind, "--rev=1"]);
        assert_eq!([watch.line(), watch.line(), watch.line()], ["PUT", kind, "1"]);
    }
}

#[test]
fn ctl_lock_fails_if_lock_is_lost_while_command_runs() {
    let server = Server::start(Kind::Ringd, &SERVER);
    let revoke = format!("{} ctl lease revoke ${{ETCD_LOCK_KEY#l/}}", env!("CARGO_BIN_EXE_ringd"));
    let output = run(&server.endpoint(), &["lock", "l", "--", "sh", "-c", &revoke]);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("another client may have"),
        "{output:?}"
    );
}

#[test]
fn write_with_unknown_outcome_is_not_retried() {
    let server = Server::start(Kind::Ringd, &SERVER);
    let at = server.endpoint();
    let proxy = TcpListener::bind("127.0.0.1:0").expect("a port");
    let through = proxy.local_addr().expect("an address");
    // The proxy is listed twice, so that a retry would also reach it.
    let args = ["put", "a", "1", "--command-timeout=30s", "--dial-timeout=30s"];
    let mut put = ctl(&format!("{through},{through}"), &args);
    let put = put.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("ringd ctl starts");
    let (mut client, _) = proxy.accept().expect("a connection");
    let mut member = TcpStream::connect(server.client).expect("a connection");
    let [mut from, mut to] = [&client, &member].map(|it| it.try_clone().expect("a copy"));
    std::thread::spawn(move || std::io::copy(&mut from, &mut to));
    // Forward only the server's SETTINGS, which the client needs before it sends its request.
    let mut settings = [0; 1024];
    let length = member.read(&mut settings).expect("the settings");
    client.write_all(&settings[..length]).expect("sent");
    let started = Instant::now();
    while written(&at, &["get", "a"]).is_empty() {
        assert!(started.elapsed() < TIMEOUT, "the write has not arrived");
    }
    client.shutdown(Shutdown::Both).expect("closed");
    let output = put.wait_with_output().expect("it ends");
    assert!(String::from_utf8_lossy(&output.stderr).contains("code = Unavailable"), "{output:?}");
}

#[test]
fn ctl_skips_endpoint_with_stalled_tls_handshake() {
    let frozen = TcpListener::bind("127.0.0.1:0").expect("a port");
    let server = Server::start_tls(Kind::Ringd, &["--auto-tls"]);
    let both =
        format!("https://{},https://{}", frozen.local_addr().expect("an address"), server.client);
    let args = [
        "put",
        "a",
        "1",
        "--insecure-skip-tls-verify",
        "--dial-timeout=0s",
        "--command-timeout=15s",
    ];
    assert_eq!(written(&both, &args), "OK\n");
}

#[test]
fn defragmentation_and_restore_print_the_phrases_of_etcd() {
    let server = Server::start(Kind::Ringd, &SERVER);
    let (at, dir) = (server.endpoint(), TempDir::new().expect("a folder"));
    let [file, data] = ["backup.db", "data"].map(|it| dir.path().join(it).display().to_string());
    written(&at, &["defrag"]);
    expect_logged(&server, "finished defragmenting directory");
    written(&at, &["snapshot", "save", &file]);
    for (args, phrase) in [
        (&["snapshot", "restore", &file][..], "added member"),
        (&["defrag"], "finished defragmenting directory"),
    ] {
        let mut utl = Command::new(env!("CARGO_BIN_EXE_ringd"));
        let output =
            utl.arg("utl").args(args).args(["--data-dir", &data]).output().expect("it runs");
        assert!(String::from_utf8_lossy(&output.stderr).contains(phrase), "{output:?}");
    }
}

fn expect_logged(server: &Server, text: &str) {
    let started = Instant::now();
    while !server.log().iter().any(|line| line.contains(text)) {
        assert!(started.elapsed() < TIMEOUT, "no line with {text:?}");
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
}

#[test]
fn calls_below_a_millisecond_are_measured() {
    let server = Server::start(Kind::Ringd, &["--warning-unary-request-duration=1ns"]);
    written(&server.endpoint(), &["get", "k", "--consistency=s"]);
    expect_logged(&server, "request stats");
    let top: serde_json::Value =
        serde_json::from_str(&written(&server.endpoint(), &["top", "-w", "json"])).expect("JSON");
    let rows = top["methods"].as_array().expect("a list");
    let range = rows.iter().find(|row| row["name"] == "Range").expect("a row");
    let max_us = range["max_us"].as_u64().expect("a number");
    assert!(max_us > 0 && range["mean_ms"].as_f64() > Some(0.0), "{range}");
    assert_eq!(range["max_ms"], max_us.div_ceil(1_000));
}

#[test]
fn slow_call_with_a_streamed_response_is_logged() {
    let server = Server::start(Kind::Ringd, &["--warning-unary-request-duration=1ns"]);
    for number in 0..12 {
        written(&server.endpoint(), &["put", &format!("k{number}"), &"v".repeat(100_000)]);
    }
    written(&server.endpoint(), &["get", "k", "--prefix"]);
    expect_logged(&server, "/etcdserverpb.KV/Range");
}

#[test]
fn puts_succeed_while_users_are_being_changed() {
    let server = Server::start(Kind::Ringd, &["--bcrypt-cost=4"]);
    let at = server.endpoint();
    written(&at, &["user", "add", "root:p"]);
    written(&at, &["auth", "enable"]);
    let is_over = std::sync::atomic::AtomicBool::new(false);
    let failures = std::thread::scope(|scope| {
        for role in ["a", "b", "c"] {
            let (at, is_over) = (&at, &is_over);
            scope.spawn(move || {
                while !is_over.load(std::sync::atomic::Ordering::Relaxed) {
                    _ = ["add", "delete"].map(|it| run(at, &["--user=root:p", "role", it, role]));
                }
            });
        }
        let puts = (0..150)
            .map(|_| run(&at, &["--user=root:p", "--command-timeout=60s", "put", "k", "v"]));
        let failures = Vec::from_iter(puts.filter(|output| !output.status.success()));
        is_over.store(true, std::sync::atomic::Ordering::Relaxed);
        failures
    });
    assert_eq!(failures, []);
}

#[test]
fn observer_logs_in_when_authentication_is_enabled() {
    let server = Server::start(Kind::Ringd, &["--bcrypt-cost=4"]);
    let at = server.endpoint();
    written(&at, &["user", "add", "root:p"]);
    written(&at, &["put", "e/1", "one"]);
    let mut observer = Running::start(&at, &["--user=root:p", "elect", "-l", "e"]);
    assert_eq!([observer.line(), observer.line()], ["e/1", "one"]);
    written(&at, &["auth", "enable"]);
    written(&at, &["--user=root:p", "put", "e/1", "two"]);
    // A resumed observation begins with the current leader, which may still be the first.
    assert!((0..4).any(|_| observer.line() == "two"));
}
