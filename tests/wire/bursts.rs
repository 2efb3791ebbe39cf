//! Bursts of large writes complete without an error and with a limited heap, while other clients are served.

use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use ringd::bench::Report;
use ringd::proto::etcdserverpb as pb;

use crate::block_on;
use crate::client::Client;
use crate::heap::anonymous_bytes;
use crate::migration::trio::Trio;
use crate::server::{Kind, Server, THREADS, TIMEOUT};

const HEAP_BYTES_MAX: u64 = 400 << 20;
const PUTS: [&str; 7] = ["put", "--value-size", "1000000", "--keys", "200", "-n", "300"];
const KUBERNETES: [&str; 5] = ["kubernetes", "--value-size", "9000", "-n", "300"];

/// A running `ringd bench` process, which is killed on drop.
struct Bench(Child);

impl Drop for Bench {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs `ringd bench` against `members`. Meanwhile another client writes small values and renews a lease.
fn burst(args: &[&str], members: &[SocketAddr], pids: &[u32]) {
    let endpoints: Vec<String> = members.iter().map(SocketAddr::to_string).collect();
    let report = tempfile::NamedTempFile::new().expect("a file");
    let mut command = Command::new(env!("CARGO_BIN_EXE_ringd"));
    command.arg("bench").args(args).args(["--endpoints", &endpoints.join(",")]);
    command.arg("--json").arg(report.path()).stdout(Stdio::null());
    let mut bench = Bench(command.spawn().expect("it starts"));
    let mut heap_bytes = 0;
    block_on(async {
        let client = Client::connect(members[0]).await;
        let grant = pb::LeaseGrantRequest { id: 0, ttl: 60 };
        let lease: pb::LeaseGrantResponse =
            client.call("/etcdserverpb.Lease/LeaseGrant", &grant).await.message();
        let mut renewals = client.open("/etcdserverpb.Lease/LeaseKeepAlive").await;
        while bench.0.try_wait().expect("a child").is_none() {
            let put = pb::PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
            let _: pb::PutResponse = client.call("/etcdserverpb.KV/Put", &put).await.message();
            renewals.send(&pb::LeaseKeepAliveRequest { id: lease.id });
            assert_eq!(renewals.message::<pb::LeaseKeepAliveResponse>().await.ttl, 60);
            heap_bytes = pids.iter().map(|pid| anonymous_bytes(*pid)).fold(heap_bytes, u64::max);
            std::thread::sleep(Duration::from_millis(10));
        }
    });
    assert!(bench.0.wait().expect("a child").success(), "{args:?}");
    let text = std::fs::read_to_string(report.path()).expect("a report");
    let report: Report = serde_json::from_str(&text).expect("a report");
    assert_eq!((report.failed, report.connections_lost), (0, 0), "{:?}", report.errors);
    eprintln!("{args:?} at {} members: a heap of {} MiB", members.len(), heap_bytes >> 20);
    assert!(heap_bytes < HEAP_BYTES_MAX, "a heap of {heap_bytes} bytes");
}

#[test]
fn three_thread_member_handles_large_write_bursts_with_bounded_heap() {
    let threads = |command: &mut Command| _ = command.env(THREADS, "3");
    let server = Server::start_prepared("http", &[], std::sync::Arc::new(threads));
    for args in [&PUTS[..], &KUBERNETES] {
        burst(args, &[server.client], &[server.pid()]);
    }
}

/// Waits for a leader, and returns the client addresses of the two followers.
fn followers(trio: &Trio) -> Vec<SocketAddr> {
    let until = Instant::now() + TIMEOUT;
    let is_follower = |member: &SocketAddr| {
        block_on(async {
            let Ok(client) = Client::try_connect(*member).await else { return false };
            let reply =
                client.call("/etcdserverpb.Maintenance/Status", &pb::StatusRequest {}).await;
            reply.code() == 0 && {
                let status: pb::StatusResponse = reply.message();
                ![0, status.header.expect("a header").member_id].contains(&status.leader)
            }
        })
    };
    loop {
        let followers: Vec<SocketAddr> = trio.clients().into_iter().filter(is_follower).collect();
        if followers.len() == 2 {
            return followers;
        }
        assert!(Instant::now() < until, "no leader");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn followers_handle_large_write_bursts_with_bounded_heap() {
    let home = tempfile::tempdir().expect("a directory");
    let mut trio = Trio::new(home.path());
    // No request may fail, so a stall of a busy machine must not cause an election.
    trio.start_with(Kind::Ringd, &["--election-timeout=3000"]);
    trio.agreed();
    let followers = followers(&trio);
    burst(&PUTS, &followers, &trio.pids());
    burst(&KUBERNETES, &followers[..1], &trio.pids());
}
