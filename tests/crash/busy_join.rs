//! A member joins a large, busy cluster and is promoted, without any effect on clients.
//!
//! By default the data set is small and the link is slow, so that the log grows far beyond the entries that the leader
//! keeps in memory. For a large run:
//!
//! ```text
//! RINGD_BUSY_KEYS=3000000 RINGD_BUSY_RATE=10000 RINGD_BUSY_P999_MS=100 \
//!     cargo test --release --test crash busy_join -- --nocapture
//! ```

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use ringd::proto::etcdserverpb as pb;

use crate::client::Client;
use crate::cluster::Cluster;
use crate::members::add_member;
use crate::proxy::Condition;
use crate::server::{Kind, TIMEOUT};
use crate::{block_on, rounds};

const KEYS: usize = 12_000;
const VALUE_BYTES: usize = 1024;

/// A running `ringd bench put` process, which is killed on drop.
struct Load(Child);

impl Load {
    fn start(endpoints: &[SocketAddr], args: &[&str]) -> Load {
        let endpoints: Vec<_> = endpoints.iter().map(ToString::to_string).collect();
        let mut command = Command::new(Kind::Ringd.binary().expect("the server binary"));
        command.args(["bench", "put", "--json=-", &format!("--endpoints={}", endpoints.join(","))]);
        command.arg(format!("--value-size={VALUE_BYTES}")).args(args);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
        Load(command.spawn().expect("a process"))
    }

    /// Waits for the benchmark to finish, and returns its JSON report.
    fn report(mut self) -> serde_json::Value {
        let mut text = String::new();
        let output = self.0.stdout.as_mut().expect("piped");
        output.read_to_string(&mut text).expect("its report");
        serde_json::from_str(&text).unwrap_or_else(|error| panic!("{error}: {text}"))
    }

    /// Stops the benchmark with SIGTERM, and returns its JSON report.
    fn stop(self) -> serde_json::Value {
        let pid = libc::pid_t::try_from(self.0.id()).expect("a process id");
        // SAFETY: plain system call; the child has not been waited for, so the id is still its own.
        assert_eq!(unsafe { libc::kill(pid, libc::SIGTERM) }, 0, "a signal to a child");
        self.report()
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub fn get(address: SocketAddr, path: &str) -> Option<String> {
    let mut tcp = TcpStream::connect(address).ok()?;
    tcp.set_read_timeout(Some(TIMEOUT)).ok()?;
    write!(tcp, "GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n").ok()?;
    let mut response = String::new();
    tcp.read_to_string(&mut response).ok()?;
    Some(response)
}

/// Whether a member reports an incoming snapshot on `/livez`, on `/readyz` and in its status. Also asserts that it is
/// live but not ready meanwhile.
async fn reports_snapshot_progress(cluster: &Cluster, at: usize) -> bool {
    const SAID: &str = "receiving the state of member ";
    let address = cluster.members[at].client;
    let says = |path, status| {
        let response = get(address, path).filter(|response| response.contains(SAID));
        response
            .inspect(|response| assert!(response.starts_with(status), "{path}: {response}"))
            .is_some()
    };
    says("/livez", "HTTP/1.1 200 ")
        && says("/readyz", "HTTP/1.1 503 ")
        && cluster
            .status(at)
            .await
            .is_some_and(|status| status.errors.iter().any(|e| e.contains(SAID)))
}

#[test]
fn member_joins_busy_cluster_with_one_snapshot_and_no_failed_write() {
    let keys = rounds("RINGD_BUSY_KEYS", KEYS);
    let rate = rounds("RINGD_BUSY_RATE", 400);
    let is_small = keys <= KEYS;
    let mut args = vec!["--quota-backend-bytes=68719476736"];
    if is_small {
        args.extend(["--snapshot-count=100", "--snapshot-catchup-entries=100"]);
    }
    // Large runs use no proxies, which would need as much CPU as a member.
    let mut cluster =
        if is_small { Cluster::start(3, &args) } else { Cluster::start_direct(3, &args) };
    block_on(async {
        let old = cluster.endpoints();
        let leader = cluster.leader().await;
        let prefill_arg = format!("--prefill={keys}");
        let fill = [&*prefill_arg, "--total=1", "--connections=2", "--streams=4"];
        let filled = Load::start(&old[leader..=leader], &fill).report();
        assert_eq!(filled["failed"], 0, "{filled}");
        let [keys_arg, rate_arg] = [format!("--keys={keys}"), format!("--rate={rate}")];
        let writes = [&*keys_arg, &*rate_arg, "--duration=2h", "--connections=9", "--streams=50"];
        let load = Load::start(&old, &writes);

        let leader = cluster.leader().await;
        let client = Client::try_connect(cluster.members[leader].client).await.expect("it serves");
        let at = cluster.prepare_joining("m3");
        let peer_urls = vec![cluster.members[at].peer_url()];
        let request = pb::MemberAddRequest { peer_urls, is_learner: true };
        let added = add_member(&client, &request).await;
        assert_eq!(added.code(), 0, "{added:?}");
        let id = added.message::<pb::MemberAddResponse>().member.expect("a member").id;
        if is_small {
            // At this rate the snapshot takes several seconds, while 100 new entries take only a quarter of a second.
            let slow = Condition { bytes_per_s: 4 << 20, ..Condition::default() };
            for sender in 0..3 {
                cluster.net.set(cluster.id(sender).await, id, slow);
            }
        }
        let first_term = cluster.wait_status(leader).await.raft_term;
        cluster.launch(at);

        let (mut told, begun) = (false, Instant::now());
        let timeout = Duration::from_secs(120 + keys as u64 / 1_000);
        loop {
            let request = pb::MemberPromoteRequest { id };
            let reply = client.call("/etcdserverpb.Cluster/MemberPromote", &request).await;
            if reply.code() == 0 {
                break;
            }
            assert!(reply.text().contains("in sync with leader"), "{reply:?}");
            assert!(begun.elapsed() < timeout, "it never catches up");
            told |= reports_snapshot_progress(&cluster, at).await;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let took = begun.elapsed();
        assert!(told || !is_small, "the member did not report its snapshot progress");
        // Keep the load running for a while, now that the new member counts toward the quorum.
        tokio::time::sleep(Duration::from_secs(3)).await;
        let report = load.stop();

        let transfers: f64 =
            (0..3).map(|at| cluster.counted(at, "etcd_network_snapshot_send_success{")).sum();
        // Only the leader keeps its log for the new member, so each election may cost another transfer.
        let elections = cluster.wait_status(leader).await.raft_term - first_term;
        assert!(
            (1.0..=1.0 + elections as f64).contains(&transfers),
            "one transfer is enough: {transfers} with {elections} elections"
        );
        // The request rate is not checked, because the benchmark may fall behind on a busy machine.
        for name in ["failed", "connections_lost"] {
            assert_eq!(report[name], 0, "{name}: {:?}", report["errors"]);
        }
        let p999_ms = report["latency"]["p99.9"].as_f64().expect("a latency") / 1e3;
        println!(
            "{keys} keys of {VALUE_BYTES} bytes, {rate} puts per second: promoted after {:.1} s; of {} puts none \
             failed, 99.9 % took less than {p999_ms:.1} ms, all less than {:.1} ms",
            took.as_secs_f64(),
            report["requests"],
            report["latency"]["max"].as_f64().unwrap_or(0.0) / 1e3,
        );
        let bound_ms = rounds("RINGD_BUSY_P999_MS", 0);
        assert!(bound_ms == 0 || p999_ms < bound_ms as f64, "{p999_ms} ms");
    });
}
