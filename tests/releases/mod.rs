//! The current build opens data directories that earlier releases have written, with all their data.
//!
//! Each folder next to this file is named after the commit of a release. It holds three archives that
//! `tests/releases/make` has created with that release's binary, each with a dump of the data as that release served
//! it:
//! - `stopped`: a member that was shut down cleanly;
//! - `killed`: a member that was killed during writes;
//! - `lagging`: three members, one of which is so far behind that it needs a snapshot.
//!
//! From 0.3.0 on, `backup.tar.gz` is an archive of the continuous backup, which `tests/crash/backup/formats.rs` restores.
//!
//! Members dial the peer addresses stored in their data. These are fixed loopback addresses, which a test reserves
//! before it uses them.

mod admin;
pub mod archive;
mod contents;
mod formats;
mod requests;

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use socket2::Socket;
use tempfile::TempDir;

use crate::block_on;
use crate::cluster::Cluster;
use crate::ports::closed;
use crate::server::{Kind, TIMEOUT};
use admin::Admin;

/// Flags for all members. The log is short, so that a member that is down soon needs a snapshot.
const ARGS: &[&str] = &[
    "--snapshot-count=100",
    "--snapshot-catchup-entries=50",
    "--bcrypt-cost=4",
    "--auto-compaction-retention=0",
];
/// This port and the next lie outside both the ephemeral range and the range of `ports.rs`.
const CLIENT_PORT: u16 = 7_117;
const PEER_PORT: u16 = 7_118;
/// Number of attempts to reserve the addresses, which the same test in another checkout may be using.
const CLAIM_TRIES: usize = 3_000;

struct Sample {
    name: &'static str,
    members: u8,
    /// Third octet of the members' loopback addresses: 127.0.`net`.1 and so on.
    net: u8,
}

const STOPPED: Sample = Sample { name: "stopped", members: 1, net: 17 };
const KILLED: Sample = Sample { name: "killed", members: 1, net: 18 };
const LAGGING: Sample = Sample { name: "lagging", members: 3, net: 19 };

/// A cluster at the fixed addresses that are stored in its data directories.
struct Opened {
    cluster: Cluster,
    /// Reserves the addresses for this test while the socket is bound.
    _claim: UdpSocket,
    /// Refuses connections to the address of a removed member, which the others may dial while they replay their logs.
    _closed_port: Socket,
}

impl Sample {
    fn address(&self, member: u8, port: u16) -> SocketAddr {
        SocketAddr::new(IpAddr::V4(Ipv4Addr::new(127, 0, self.net, member + 1)), port)
    }

    /// Reserves the addresses, and sets up a stopped cluster whose data directories are in `folder`.
    fn open(&self, folder: &Path) -> Opened {
        let claim = (0..CLAIM_TRIES).find_map(|_| {
            let claimed = UdpSocket::bind(self.address(0, PEER_PORT)).ok();
            if claimed.is_none() {
                std::thread::sleep(Duration::from_millis(100));
            }
            claimed
        });
        let addresses: Vec<_> = (0..self.members)
            .map(|at| [CLIENT_PORT, PEER_PORT].map(|port| self.address(at, port)))
            .collect();
        let mut cluster = Cluster::stopped_at(&addresses, ARGS);
        for member in &mut cluster.members {
            member.own_data_dir = Some(folder.join(&member.name));
        }
        let _claim = claim.expect("the addresses are free at some time");
        let _closed_port = closed(self.address(self.members, PEER_PORT)).expect("a free address");
        Opened { cluster, _claim, _closed_port }
    }

    fn archive(&self, release: &Path) -> PathBuf {
        release.join(format!("{}.tar.gz", self.name))
    }

    fn contents(&self, release: &Path) -> PathBuf {
        release.join(format!("{}.txt", self.name))
    }

    /// Opens a release's archive and compares its data with the dump. Then writes more keys, restarts, and compares
    /// again.
    fn check(&self, release: &Path) {
        let home = TempDir::new().expect("a temporary directory");
        archive::unpack(&self.archive(release), home.path()).expect("a packed directory");
        let expected = fs::read_to_string(self.contents(release)).expect("its contents");
        let Opened { mut cluster, _claim, _closed_port } = self.open(home.path());
        start_and_catch_up(&mut cluster);
        block_on(async {
            compare(&cluster, &expected).await;
            let admin = log_in(&cluster, 0).await;
            for number in 0..100 {
                admin.put(format!("later/{number}"), "by a later release", 0).await;
            }
        });
        if self.members > 1 {
            let received = "etcd_network_snapshot_receive_success";
            let received_snapshot = (0..cluster.members.len()).any(|at| {
                let metrics = cluster.metrics(at);
                metrics.lines().any(|line| line.starts_with(received) && !line.ends_with(" 0"))
            });
            assert!(received_snapshot, "the member that was away caught up by the log alone");
        }
        stop(&mut cluster);
        start_and_catch_up(&mut cluster);
        block_on(async {
            compare(&cluster, &expected).await;
            let revision = log_in(&cluster, 0).await.revision().await;
            assert_eq!(revision, contents::revision(&expected) + 100, "all that was written since");
        });
        stop(&mut cluster);
        for at in 0..cluster.members.len() {
            let binary = Kind::Ringd.binary().expect("the server binary");
            let checked = Command::new(binary).arg("check").arg(cluster.data_dir(at)).output();
            let checked = checked.expect("it runs");
            assert!(checked.status.success(), "{}", String::from_utf8_lossy(&checked.stdout));
        }
    }

    /// Fills new members with data, and writes the archive and its dump into the folder `release`.
    fn make(&self, release: &Path) {
        let home = TempDir::new().expect("a temporary directory");
        let Opened { mut cluster, _claim, _closed_port } = self.open(home.path());
        start(&mut cluster);
        let learner = format!("http://{}", self.address(self.members, PEER_PORT));
        block_on(async {
            let mut admin = Admin::connect(cluster.members[0].client).await;
            requests::first_half(&admin, &learner).await;
            if self.members > 1 {
                wait_for_revision(&cluster, admin.revision().await).await;
                cluster.kill(cluster.members.len() - 1);
            }
            requests::second_half(&mut admin).await;
            for at in (0..cluster.members.len()).filter(|at| cluster.runs(*at)) {
                requests::the_end(&log_in(&cluster, at).await).await;
            }
            if self.name == KILLED.name {
                let mut writers = Vec::new();
                for _ in 0..requests::WRITERS {
                    writers.push(log_in(&cluster, 0).await);
                }
                requests::load_until_killed(writers, || cluster.kill(0)).await;
            }
        });
        stop(&mut cluster);
        archive::pack(home.path(), &self.archive(release)).expect("a packed directory");
        start(&mut cluster);
        let contents = block_on(async {
            let admin = log_in(&cluster, 0).await;
            contents::describe(&admin, admin.revision().await).await
        });
        fs::write(self.contents(release), contents).expect("its contents");
        stop(&mut cluster);
    }
}

fn start(cluster: &mut Cluster) {
    (0..cluster.members.len()).for_each(|at| cluster.launch(at));
    (0..cluster.members.len()).for_each(|at| cluster.wait_ready(at));
}

/// Starts all members, and waits until each can make a linearizable read. A member that was ready without a leader refuses calls
/// again while it catches up.
fn start_and_catch_up(cluster: &mut Cluster) {
    start(cluster);
    for member in &cluster.members {
        let page = || crate::busy_join::get(member.client, "/readyz");
        crate::eventually("a read", || page().filter(|it| it.ends_with("ok\n")));
    }
}

/// Stops all running members at the same time, so that none waits for a quorum.
fn stop(cluster: &mut Cluster) {
    let running: Vec<_> = (0..cluster.members.len()).filter(|at| cluster.runs(*at)).collect();
    running.iter().for_each(|at| cluster.signal(*at, libc::SIGTERM));
    for at in running {
        let status = cluster.wait_end(at);
        assert!(status.success(), "{status}");
    }
}

/// Waits until all members have applied `revision`. Works only while auth is disabled.
async fn wait_for_revision(cluster: &Cluster, revision: i64) {
    for at in 0..cluster.members.len() {
        let reached = async {
            loop {
                let header = cluster.status(at).await.and_then(|status| status.header);
                if header.is_some_and(|header| header.revision >= revision) {
                    break;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        let reached = tokio::time::timeout(TIMEOUT, reached).await;
        reached.unwrap_or_else(|_| panic!("member {at} does not get to revision {revision}"));
    }
}

async fn log_in(cluster: &Cluster, at: usize) -> Admin {
    let mut admin = Admin::connect(cluster.members[at].client).await;
    admin.log_in("root").await;
    admin
}

/// Checks that each member has exactly the expected contents.
async fn compare(cluster: &Cluster, expected: &str) {
    let revision = contents::revision(expected);
    for at in 0..cluster.members.len() {
        let admin = log_in(cluster, at).await;
        // This linearizable read waits until the member has applied all committed entries.
        let newest = admin.revision().await;
        assert!(newest >= revision, "member {at} is at revision {newest}, not at {revision}");
        let found = contents::describe(&admin, revision).await;
        if let Some(difference) = contents::difference(&found, expected) {
            panic!("member {at}, {difference}");
        }
    }
}

/// Returns the folders of all releases.
pub fn releases() -> Vec<PathBuf> {
    let here = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/releases");
    let entries = fs::read_dir(here).expect("this folder").map(|entry| entry.expect("an entry"));
    let mut releases: Vec<_> = entries.map(|entry| entry.path()).filter(|at| at.is_dir()).collect();
    releases.sort();
    assert!(!releases.is_empty(), "there has been a release");
    releases
}

#[test]
fn ringd_opens_data_left_by_cleanly_stopped_earlier_releases() {
    releases().iter().for_each(|release| STOPPED.check(release));
}

#[test]
fn ringd_opens_data_left_by_crashed_older_releases() {
    releases().iter().for_each(|release| KILLED.check(release));
}

#[test]
fn cluster_with_lagging_member_starts_from_data_of_earlier_releases() {
    releases().iter().for_each(|release| LAGGING.check(release));
}

/// Environment variable that `tests/releases/make` sets to the output folder for a release's archives.
pub const MAKE: &str = "RINGD_RELEASE_FOLDER";

#[test]
fn current_build_can_create_data_samples_for_upgrade_tests() {
    if let Some(folder) = std::env::var_os(MAKE) {
        let folder = PathBuf::from(folder);
        fs::create_dir_all(&folder).expect("a folder");
        for sample in [STOPPED, KILLED, LAGGING] {
            sample.make(&folder);
            sample.check(&folder);
        }
        return;
    }
    let folder = TempDir::new().expect("a temporary directory");
    KILLED.make(folder.path());
    KILLED.check(folder.path());
}
