//! Snapshot transfers between ringd and etcd members, also when the sender or the receiver is killed midway.

use std::path::Path;

use super::{NEWEST, NO_WAITING, RINGD, V3_5, etcd, eventually, with_each_release};
use crate::cluster::Cluster;
use crate::proxy::{Condition, UNKNOWN};

const INSTALLED_BY_RINGD: &str = "installed snapshot";
const INSTALLED_BY_ETCD: &str = "applied snapshot";

/// Starts a mixed cluster with 4 MB of data and compacted Raft logs, so that a new member needs a snapshot.
fn with_short_logs(etcd: &Path) -> Cluster {
    let catch_up = match etcd.ends_with(V3_5) {
        true => "--experimental-snapshot-catchup-entries=5",
        false => "--snapshot-catchup-entries=5",
    };
    let cluster = Cluster::mixed(etcd, &[NO_WAITING, "--snapshot-count=20", catch_up]);
    cluster.ctl(0, &["lease", "grant", "600"]);
    cluster.ctl(0, &["role", "add", "reader"]);
    cluster.fill(0, 4, 50, 10_000);
    cluster.ctl(0, &["compact", "100"]);
    cluster.fill(0, 4, 50, 10_000);
    cluster
}

fn expect_complete_data(cluster: &Cluster, at: usize) {
    cluster.expect_service();
    assert!(cluster.ctl(at, &["lease", "list"]).contains("found 1 leases"));
    assert_eq!(cluster.ctl(at, &["role", "list"]), "reader\n");
}

with_each_release!(ringd_and_etcd_install_snapshots_from_each_other);
fn ringd_and_etcd_install_snapshots_from_each_other(etcd: &Path) {
    let mut cluster = with_short_logs(etcd);
    let ringd = cluster.join(0, RINGD);
    cluster.wait_for_line(ringd, INSTALLED_BY_RINGD);
    expect_complete_data(&cluster, ringd);
    cluster.move_leader(ringd);
    let last = cluster.join(ringd, Some(etcd));
    cluster.wait_for_line(last, INSTALLED_BY_ETCD);
    cluster.kill(last);
    cluster.run(last);
    cluster.move_leader(last);
    expect_complete_data(&cluster, last);
}

/// Kills first the receiver and then the sender, each during a snapshot transfer.
fn interrupt_transfers(cluster: &mut Cluster, sender: usize, receiver: usize) {
    let is_sending = |cluster: &Cluster, wanted: f64| {
        let count = cluster.counted(sender, "etcd_network_snapshot_send_inflights_total{");
        if count == wanted { Ok(()) } else { Err(format!("{count} transfers")) }
    };
    cluster.net.set(UNKNOWN, UNKNOWN, Condition { bytes_per_s: 200_000, ..Condition::default() });
    for victim in [receiver, sender] {
        // Only the leader sends snapshots, and a stall may have caused an election.
        cluster.move_leader(sender);
        eventually("the end of a transfer", || is_sending(cluster, 0.0));
        cluster.launch(receiver);
        eventually("a transfer", || is_sending(cluster, 1.0));
        std::thread::sleep(std::time::Duration::from_millis(500));
        cluster.kill(victim);
    }
    cluster.net.heal();
    cluster.run(sender);
}

#[test]
fn snapshot_from_etcd_to_ringd_survives_killed_sender_and_receiver() {
    let Some(etcd) = etcd(NEWEST) else { return };
    let mut cluster = with_short_logs(&etcd);
    let learner = cluster.add_learner(0, RINGD);
    interrupt_transfers(&mut cluster, 0, learner);
    cluster.wait_ready(learner);
    cluster.promote(0, learner);
    expect_complete_data(&cluster, learner);
}

#[test]
fn snapshot_from_ringd_to_etcd_survives_killed_sender_and_receiver() {
    let Some(etcd) = etcd(NEWEST) else { return };
    let mut cluster = with_short_logs(&etcd);
    cluster.move_leader(1);
    let learner = cluster.add_learner(1, Some(&etcd));
    interrupt_transfers(&mut cluster, 1, learner);
    // Kill the etcd member again, while it installs the snapshot.
    cluster.wait_for_line(learner, "applying snapshot");
    cluster.kill(learner);
    cluster.run(learner);
    cluster.promote(1, learner);
    expect_complete_data(&cluster, learner);
}
