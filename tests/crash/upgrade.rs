//! Rolling upgrades from earlier releases to the current build, and rollbacks, under client load.
//!
//! `RINGD_UPGRADE_ORDERS` sets how many of the six possible member orders are tested.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use ringd::proto::etcdserverpb as pb;
use tokio::task::JoinSet;

use crate::client::Client;
use crate::cluster::Cluster;
use crate::lease::Lease;
use crate::server::{skip, tool};
use crate::traffic::{OTHERS, Traffic};
use crate::{block_on, rounds};

/// The commits of 0.1.0, 0.2.0 and 0.3.0. `tests/tools/build-release` has the same list.
const RELEASES: [&str; 3] = ["0a01d17", "822dbac", "b46aeed"];
const MEMBERS: usize = 3;
/// Flags for a short log, so that a member that is down for a while needs a snapshot, from the old or the new release.
const ARGS: &[&str] = &[
    "--heartbeat-interval=100",
    "--election-timeout=1000",
    "--snapshot-count=100",
    "--snapshot-catchup-entries=100",
];
/// Flags for tests with many concurrent writes. With a short log, a follower would get a snapshot and miss the results
/// of its pending writes.
const LONG_LOG: &[&str] =
    &["--heartbeat-interval=100", "--election-timeout=1000", "--snapshot-count=100000"];
/// All orders of upgrading three members, as offsets from the leader. The first order starts with the leader, and the
/// second ends with it.
const ORDERS: [[usize; MEMBERS]; 6] =
    [[0, 1, 2], [1, 2, 0], [2, 0, 1], [0, 2, 1], [1, 0, 2], [2, 1, 0]];

/// Exceeds the number of proposal IDs that a leader remembers per member (`DEDUP_IDS_MAX`, 16,384 in all releases).
const MANY_WRITES: usize = 17_000;
const WRITERS: usize = 100;

/// Set by `.ci/run` if the checkout has no Git history to build earlier releases from. These tests are then skipped.
const WITHOUT_HISTORY: &str = "RINGD_TESTS_WITHOUT_HISTORY";

/// Returns the binary of the first release, or reports the test as skipped.
pub fn release_or_skip(test: &str) -> Option<PathBuf> {
    binary_or_skip(test, RELEASES[0])
}

/// Returns the binaries of all releases, oldest first, or reports the test as skipped.
fn releases_or_skip(test: &str) -> Option<Vec<PathBuf>> {
    RELEASES.iter().map(|commit| binary_or_skip(test, commit)).collect()
}

pub fn binary_or_skip(test: &str, commit: &str) -> Option<PathBuf> {
    let found = tool(&format!("ringd-{commit}"));
    match std::env::var_os(WITHOUT_HISTORY) {
        _ if found.is_some() => {}
        Some(_) => {
            eprintln!("skipped {test}: this checkout has no history to build {commit} from")
        }
        None => skip(test, &format!("no ringd of {commit} (tests/tools/build-release makes it)")),
    }
    found
}

/// Defines one test for each listed index into [`RELEASES`], in a module that has the name of the function `$scenario`.
macro_rules! for_releases {
    ($scenario:ident: $($test:ident = $index:literal),+) => {
        mod $scenario {
            $(#[test]
            fn $test() {
                let test = concat!(stringify!($scenario), "::", stringify!($test));
                if let Some(release) = super::binary_or_skip(test, super::RELEASES[$index]) {
                    crate::block_on(super::$scenario(&release));
                }
            })+
        }
    };
    ($scenario:ident) => {
        const _: () = assert!(RELEASES.len() == 3, "add the new release to this macro");
        for_releases!($scenario: from_0_1 = 0, from_0_2 = 1, from_0_3 = 2);
    };
}

/// A cluster during a rolling upgrade, with the client load and the lease that must survive it.
struct Upgrade {
    cluster: Cluster,
    traffic: Traffic,
    lease: Lease,
    /// The description, start time and end time of each step, in microseconds on the traffic's clock.
    steps: Vec<(String, u64, u64)>,
}

impl Upgrade {
    async fn start(release: &Path, args: &[&str], seed: u64) -> Upgrade {
        let mut cluster = Cluster::stopped(MEMBERS, args);
        for member in &mut cluster.members {
            member.own_binary = Some(release.to_owned());
        }
        (0..MEMBERS).for_each(|at| cluster.launch(at));
        (0..MEMBERS).for_each(|at| cluster.wait_ready(at));
        let lease = Lease::begin(cluster.endpoints()).await;
        let traffic = Traffic::start(cluster.endpoints(), seed);
        traffic.progress(200).await;
        Upgrade { cluster, traffic, lease, steps: Vec::new() }
    }

    /// Stops or kills a member, and restarts it with the binary `by`, or with the current build if that is `None`.
    async fn restart(&mut self, at: usize, by: Option<&Path>, how: End) {
        if how == End::Killed {
            self.cluster.kill(at);
        } else {
            self.cluster.signal(at, libc::SIGTERM);
            let status = self.cluster.wait_end(at);
            assert!(status.success(), "{status}");
            // Write more entries than the others keep in their logs, so that the member needs a snapshot.
            self.traffic.progress(400).await;
        }
        self.cluster.members[at].own_binary = by.map(Path::to_owned);
        self.cluster.run(at);
    }

    /// Restarts a member, and checks that it works.
    async fn replace(&mut self, at: usize, by: Option<&Path>, how: End) {
        let began = self.traffic.shared().now_us();
        let was_leader = self.cluster.leader().await == at;
        self.restart(at, by, how).await;
        self.traffic.progress(200).await;
        self.cluster.expect_equal_hashes().await;
        // The traffic may have used only other members, so also write through this one.
        self.write_through(at, 1).await;
        let what = format!(
            "member {at}{} {how:?} and back as {}",
            if was_leader { ", the leader," } else { "" },
            by.and_then(Path::file_name).map_or("today's".into(), OsStr::to_string_lossy)
        );
        self.steps.push((what, began, self.traffic.shared().now_us()));
    }

    /// Sends about `count` writes through member `at`. A write may fail when the leader changes, but not twice in a
    /// row.
    async fn write_through(&self, at: usize, count: usize) {
        let endpoint = self.cluster.members[at].client;
        let mut writers = JoinSet::new();
        for writer in 0..WRITERS.min(count) {
            let key = [OTHERS, b"writer/", writer.to_string().as_bytes()].concat().into();
            let put = pb::PutRequest { key, ..Default::default() };
            writers.spawn(async move {
                let client = Client::connect(endpoint).await;
                for _ in 0..count.div_ceil(WRITERS) {
                    if client.call("/etcdserverpb.KV/Put", &put).await.code() != 0 {
                        let again = client.call("/etcdserverpb.KV/Put", &put).await;
                        assert_eq!(again.code(), 0, "through member {at}: {}", again.text());
                    }
                }
            });
        }
        writers.join_all().await;
    }

    /// Checks the lease, the alarms and the client history, and prints the longest write pause of each step.
    async fn finish(self) {
        let Upgrade { cluster, traffic, lease, steps } = self;
        let renewals = lease.end().await;
        let alarms = pb::AlarmRequest::default();
        let client = Client::connect(cluster.members[0].client).await;
        let alarms = client.call("/etcdserverpb.Maintenance/Alarm", &alarms).await;
        assert_eq!(alarms.message::<pb::AlarmResponse>().alarms, []);
        let failed = traffic.shared().failed.load(Ordering::Relaxed);
        let history = traffic.finish();
        println!(
            "{} answers, {failed} calls failed, {} revisions watched, a lease renewed {renewals} times; longest pause of writes:",
            history.ops.len(),
            history.watched.len(),
        );
        for (what, from, to) in steps {
            println!("  {} ms: {what}", history.longest_pause_us(from, to) / 1_000);
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum End {
    Stopped,
    Killed,
}

for_releases!(cluster_is_upgraded_member_by_member_without_data_loss);

async fn cluster_is_upgraded_member_by_member_without_data_loss(release: &Path) {
    for (number, order) in ORDERS.iter().take(rounds("RINGD_UPGRADE_ORDERS", 1)).enumerate() {
        upgrade_in_order(release, number, order).await;
    }
}

async fn upgrade_in_order(release: &Path, number: usize, order: &[usize]) {
    let mut upgrade = Upgrade::start(release, ARGS, 10 + number as u64).await;
    let first = upgrade.cluster.leader().await;
    // As a baseline, measure a restart of the leader without an upgrade.
    upgrade.replace(first, Some(release), End::Stopped).await;
    let first = upgrade.cluster.leader().await;
    for (step, place) in order.iter().enumerate() {
        let how = if step == number % MEMBERS { End::Killed } else { End::Stopped };
        upgrade.replace((first + place) % MEMBERS, None, how).await;
    }
    println!("order {order:?} from the leader on:");
    upgrade.finish().await;
}

for_releases!(partial_upgrade_can_be_rolled_back);

async fn partial_upgrade_can_be_rolled_back(release: &Path) {
    upgrade_and_go_back(release, MEMBERS - 1).await;
}

#[test]
fn complete_upgrade_without_compression_can_be_rolled_back_to_release_0_2() {
    let test = "complete_upgrade_without_compression_can_be_rolled_back_to_release_0_2";
    let Some(release) = binary_or_skip(test, RELEASES[1]) else { return };
    block_on(upgrade_and_go_back(&release, MEMBERS));
}

/// Upgrades `count` members, starting with the leader, and then rolls them back to `release`. If all are upgraded,
/// compression is turned off, because it would end the way back.
async fn upgrade_and_go_back(release: &Path, count: usize) {
    let mut upgrade = Upgrade::start(release, ARGS, 20).await;
    let first = upgrade.cluster.leader().await;
    let members: Vec<usize> = (first..first + count).map(|at| at % MEMBERS).collect();
    for (at, how) in members.iter().zip([End::Stopped, End::Killed, End::Stopped]) {
        if count == MEMBERS {
            upgrade.cluster.members[*at].own_args = vec!["--ringd-compression=false".to_owned()];
        }
        upgrade.replace(*at, None, how).await;
    }
    // Write values of sizes that the first release does not store inline in leaf pages.
    let client = Client::connect(upgrade.cluster.members[members[1]].client).await;
    for length in (2_100..4_100).step_by(100) {
        let key = [OTHERS, length.to_string().as_bytes()].concat().into();
        let put = pb::PutRequest { key, value: vec![7; length].into(), ..Default::default() };
        assert_eq!(client.call("/etcdserverpb.KV/Put", &put).await.code(), 0);
    }
    drop(client);
    for (at, how) in members.iter().zip([End::Killed, End::Stopped, End::Stopped]) {
        upgrade.cluster.members[*at].own_args.clear();
        upgrade.replace(*at, Some(release), how).await;
    }
    upgrade.finish().await;
}

// 0.3.0 chooses its proposal IDs like the current build.
for_releases!(member_serves_writes_after_rollback_to_older_release: from_0_1 = 0, from_0_2 = 1);

/// A leader of 0.1.0 drops a proposal whose ID is lower than the IDs that it remembers from the same member.
async fn member_serves_writes_after_rollback_to_older_release(release: &Path) {
    let mut upgrade = Upgrade::start(release, LONG_LOG, 30).await;
    let follower = (upgrade.cluster.leader().await + 1) % MEMBERS;
    upgrade.replace(follower, None, End::Stopped).await;
    upgrade.write_through(follower, MANY_WRITES).await;
    upgrade.replace(follower, Some(release), End::Stopped).await;
    // Upgrade and roll back a second time.
    upgrade.replace(follower, None, End::Killed).await;
    upgrade.replace(follower, Some(release), End::Killed).await;
    upgrade.finish().await;
}

/// The proposal IDs of 0.2.0 are far ahead of the clock. The current build must not use lower IDs. 0.1.0 does, so a
/// rollback to it needs a restart of the other members.
#[test]
fn rollback_from_release_0_2_to_0_1_works_after_restarting_other_members() {
    let test = "rollback_from_release_0_2_to_0_1_works_after_restarting_other_members";
    let Some(releases) = releases_or_skip(test) else { return };
    let (first, second) = (Some(&*releases[0]), Some(&*releases[1]));
    block_on(async {
        let mut upgrade = Upgrade::start(&releases[0], LONG_LOG, 40).await;
        let leader = upgrade.cluster.leader().await;
        let [follower, other] = [1, 2].map(|step| (leader + step) % MEMBERS);
        upgrade.replace(follower, second, End::Stopped).await;
        upgrade.write_through(follower, MANY_WRITES).await;
        upgrade.replace(follower, None, End::Stopped).await;
        // Follow the workaround in docs/UPGRADES.md.
        upgrade.restart(follower, first, End::Stopped).await;
        upgrade.restart(leader, first, End::Stopped).await;
        upgrade.replace(other, first, End::Stopped).await;
        upgrade.write_through(follower, 1).await;
        upgrade.finish().await;
    });
}

#[test]
fn earlier_releases_reject_a_store_with_a_newer_format() {
    let test = "earlier_releases_reject_a_store_with_a_newer_format";
    let Some(releases) = releases_or_skip(test) else { return };
    let mut random = seeded::Random::new(1);
    expect_rejection(&releases[0], random.bytes(5_000), "format version 2");
    for release in &releases[..2] {
        expect_rejection(release, random.document(5_000), "format version 3");
    }
}

/// Puts `value` under one fixed key at the first member, and returns the value that it replaces.
fn swap(cluster: &Cluster, value: &[u8]) -> Option<Vec<u8>> {
    let (key, value) = ("k".into(), value.to_vec().into());
    let put = pb::PutRequest { key, value, prev_kv: true, ..Default::default() };
    let response: pb::PutResponse = block_on(async {
        let client = Client::connect(cluster.members[0].client).await;
        client.call("/etcdserverpb.KV/Put", &put).await.message()
    });
    response.prev_kv.map(|kv| kv.value.to_vec())
}

/// Stores `value` in a new member of the current build that has the flags `args`, and stops it. Its next start will use
/// `release`, without these flags.
fn stored_for(release: &Path, args: &[&str], value: &[u8]) -> Cluster {
    let mut cluster = Cluster::stopped(1, &[]);
    cluster.members[0].own_args = args.iter().map(|arg| (*arg).to_owned()).collect();
    cluster.run(0);
    swap(&cluster, value);
    cluster.signal(0, libc::SIGTERM);
    assert!(cluster.wait_end(0).success());
    cluster.members[0].own_args.clear();
    cluster.members[0].own_binary = Some(release.to_owned());
    cluster
}

/// Stores `value` with the current build, and expects that `release` then stops with `line` and harms nothing.
fn expect_rejection(release: &Path, value: Vec<u8>, line: &str) {
    let mut cluster = stored_for(release, &[], &value);
    cluster.launch(0);
    cluster.wait_for_line(0, line);
    assert!(!cluster.wait_end(0).success());
    cluster.members[0].own_binary = None;
    cluster.run(0);
    assert_eq!(swap(&cluster, &value), Some(value));
}

#[test]
fn release_0_2_opens_a_new_cluster_without_compression() {
    let test = "release_0_2_opens_a_new_cluster_without_compression";
    let Some(release) = binary_or_skip(test, RELEASES[1]) else { return };
    let value = seeded::Random::new(1).document(20_000);
    let mut cluster = stored_for(&release, &["--ringd-compression=false"], &value);
    cluster.run(0);
    assert_eq!(swap(&cluster, &value), Some(value));
}
