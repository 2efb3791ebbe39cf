//! Tests the choice between io_uring and epoll, the log line about it, and that a member works on both.
//!
//! All other server tests also run on both; see `choose_io` in `server.rs`.

use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::Arc;

use ringd::proto::etcdserverpb as pb;
use ringd::tls::authority::Order;
use tempfile::TempDir;

use crate::block_on;
use crate::client::Client;
use crate::server::{IO, Kind, Prepare, Server, run_to_end};
use crate::tls::Pki;

const FALLS_BACK: &str = "epoll is used instead";

async fn put(client: &Client, key: String) -> i64 {
    let put = pb::PutRequest { key: key.into(), ..Default::default() };
    let put: pb::PutResponse = client.call("/etcdserverpb.KV/Put", &put).await.message();
    put.header.expect("a header").revision
}

/// Installs a seccomp filter that makes the system call `CALL` fail with EPERM, as container runtimes do by default.
fn forbid<const CALL: libc::c_long>() -> std::io::Result<()> {
    let op = |code: u32, k: u32, jump_true, jump_false| libc::sock_filter {
        code: code as u16,
        jt: jump_true,
        jf: jump_false,
        k,
    };
    let refuse = libc::SECCOMP_RET_ERRNO | libc::EPERM as u32;
    let mut filter = [
        // Load the system call number, which is the first field of `seccomp_data`.
        op(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0, 0),
        op(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, CALL as u32, 0, 1),
        op(libc::BPF_RET | libc::BPF_K, refuse, 0, 0),
        op(libc::BPF_RET | libc::BPF_K, libc::SECCOMP_RET_ALLOW, 0, 0),
    ];
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
    // SAFETY: plain system calls; the program and its filter outlive them.
    let set = unsafe {
        libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0
            && libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program) == 0
    };
    if set { Ok(()) } else { Err(std::io::Error::last_os_error()) }
}

/// Limits lockable memory to 64 KiB, the default in containers and old distributions.
fn lock_little_memory() -> std::io::Result<()> {
    let limit = libc::rlimit { rlim_cur: 64 << 10, rlim_max: 64 << 10 };
    // SAFETY: a plain system call that reads `limit`.
    match unsafe { libc::setrlimit(libc::RLIMIT_MEMLOCK, &raw const limit) } {
        0 => Ok(()),
        _ => Err(std::io::Error::last_os_error()),
    }
}

/// A function that restricts the server process between fork and exec.
type Restriction = fn() -> std::io::Result<()>;

/// Restrictions that make io_uring unusable, each with the expected text in the log.
const ENVIRONMENTS: [(Restriction, &str); 3] = [
    (forbid::<{ libc::SYS_io_uring_setup }>, "seccomp"),
    (forbid::<{ libc::SYS_io_uring_enter }>, "seccomp"),
    (lock_little_memory, "RLIMIT_MEMLOCK) is 64 KiB"),
];

fn prepared(io: &'static str, environment: fn() -> std::io::Result<()>) -> Prepare {
    Arc::new(move |command: &mut Command| {
        command.env(IO, io);
        // SAFETY: between fork and exec only system calls are made, and nothing is allocated.
        unsafe { command.pre_exec(environment) };
    })
}

#[test]
fn member_falls_back_to_epoll_and_logs_why_io_uring_is_unavailable() {
    for (environment, reason) in ENVIRONMENTS {
        let mut server = Server::start_prepared("http", &[], prepared("auto", environment));
        for round in 0..3 {
            let log = server.log();
            let said: Vec<_> = log.iter().filter(|line| line.contains("io_uring")).collect();
            assert!(
                matches!(said[..], [line] if line.contains(reason) && line.contains(FALLS_BACK)),
                "{reason}: {log:#?}"
            );
            block_on(async {
                let client = Client::connect(server.client).await;
                for number in 0..50 {
                    assert_eq!(put(&client, format!("{number}")).await, 2 + round * 50 + number);
                }
            });
            server.kill();
            server.run().expect("it starts again");
        }
    }
}

#[test]
fn forced_io_uring_fails_startup_if_unavailable() {
    for (environment, reason) in ENVIRONMENTS {
        let home = TempDir::new().expect("a temporary directory");
        let mut command = Command::new(Kind::Ringd.binary().expect("the binary under test"));
        command.arg("--ringd-io=uring").arg("--data-dir").arg(home.path().join("data"));
        // SAFETY: as above.
        unsafe { command.pre_exec(environment) };
        let ended = run_to_end(&mut command);
        assert_eq!(ended.status.code(), Some(1), "{ended:#?}");
        assert!(
            matches!(&ended.log[..], [line] if line.contains("io_uring") && line.contains(reason)),
            "one line: {ended:#?}"
        );
    }
}

#[test]
fn tls_and_graceful_shutdown_work_on_epoll() {
    let mut pki = Pki::new();
    pki.issue("server", &Order::new("server", &["127.0.0.1"]));
    let own = pki.issue("client", &Order::new("client", &[]));
    let args = pki.mutual();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let mut server = Server::start_prepared("https", &args, prepared("epoll", || Ok(())));
    assert!(pki.client(Some(&own)).is_served(server.client));
    let status = server.stop();
    assert!(status.success(), "{status}");
}
