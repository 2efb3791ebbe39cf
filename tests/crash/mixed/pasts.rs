//! Migrates etcd clusters with an unusual history: etcd's member list differs from Raft's configuration, or its log
//! contains rejected membership changes.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use ringd::proto::etcdserverpb as pb;

use super::{NEWEST, NO_WAITING, RINGD, V3_4, V3_5, V3_6, etcd, eventually, with_each_release};
use crate::block_on;
use crate::cluster::Cluster;
use crate::server::tool;

/// Debian's etcdctl, of the same release as `V3_4`.
pub const OLD_ETCDCTL: &str = "/usr/bin/etcdctl";

impl Cluster {
    /// Allocates a peer URL for a member that is never started.
    fn absent_url(&mut self) -> String {
        let at = self.prepare_joining("absent");
        self.members.remove(at).peer_url()
    }

    /// Adds a learner that is never started, through member 0. Returns its ID or the error message.
    pub(super) fn add_absent_learner(&mut self) -> Result<u64, String> {
        let request = pb::MemberAddRequest { peer_urls: vec![self.absent_url()], is_learner: true };
        let reply = self.call(0, "Cluster/MemberAdd", &request);
        if reply.code() != 0 {
            return Err(reply.text());
        }
        Ok(reply.message::<pb::MemberAddResponse>().member.expect("a member").id)
    }

    pub(super) fn update_url(&mut self, id: u64) {
        let request = pb::MemberUpdateRequest { id, peer_urls: vec![self.absent_url()] };
        assert_eq!(self.call(0, "Cluster/MemberUpdate", &request).code(), 0);
    }

    /// Restarts all members with another etcd release, and waits until they report the cluster version `version`.
    pub(super) fn upgrade_etcd(&mut self, etcd: &Path, version: &str) {
        for at in 0..self.members.len() {
            self.shut_down(at);
            self.members[at].own_binary = Some(etcd.to_owned());
            self.run(at);
        }
        for at in self.running() {
            self.expect_cluster_version(at, version);
        }
    }

    pub(super) fn expect_cluster_version(&self, at: usize, version: &str) {
        eventually("the cluster version", || {
            let line = format!("etcd_cluster_version{{cluster_version=\"{version}\"}}");
            (self.counted(at, &line) == 1.0).then_some(()).ok_or(line)
        });
    }

    /// Writes enough entries to make the leader compact its Raft log, given the flags of [`short_log`].
    fn shorten_log(&self) {
        self.fill(0, 4, 30, 10);
    }
}

fn short_log(etcd: &Path) -> [&'static str; 3] {
    let catch_up = match etcd.ends_with(V3_5) {
        true => "--experimental-snapshot-catchup-entries=5",
        false => "--snapshot-catchup-entries=5",
    };
    [NO_WAITING, "--snapshot-count=20", catch_up]
}

with_each_release!(learners_rejected_by_etcd_stay_rejected_after_migration);
fn learners_rejected_by_etcd_stay_rejected_after_migration(etcd: &Path) {
    let mut cluster = Cluster::stopped(1, &[NO_WAITING]).run_by(etcd);
    let id = cluster.add_absent_learner().expect("the first learner");
    let second = cluster.prepare_joining("second");
    let url = cluster.members.remove(second).peer_url();
    let request = pb::MemberAddRequest { peer_urls: vec![url], is_learner: true };
    assert!(cluster.call(0, "Cluster/MemberAdd", &request).text().contains("too many learner"));
    cluster.add_absent_learner().expect_err("one learner is the limit");
    assert_eq!(cluster.call(0, "Cluster/MemberRemove", &pb::MemberRemoveRequest { id }).code(), 0);
    cluster.join(0, Some(etcd));
    let expected = cluster.roles(0);
    assert_eq!(expected.len(), 2);
    for at in [0, 1] {
        cluster.replace(at);
        assert_eq!(cluster.roles(at), expected);
    }
    cluster.expect_service();
}

#[test]
fn cluster_with_two_learners_keeps_them_during_migration() {
    let Some(etcd) = etcd(V3_6) else { return };
    let mut cluster = Cluster::stopped(1, &[NO_WAITING, "--max-learners=2"]).run_by(&etcd);
    let added = [(); 3].map(|()| cluster.add_absent_learner().is_ok());
    assert_eq!(added, [true, true, false]);
    let expected = cluster.roles(0);
    cluster.replace(0);
    assert_eq!(cluster.roles(0), expected);
}

with_each_release!(learner_with_updated_url_stays_learner_after_migration);
fn learner_with_updated_url_stays_learner_after_migration(etcd: &Path) {
    // The update is replayed from the log, or is part of a snapshot.
    for is_in_snapshot in [false, true] {
        let mut cluster = Cluster::stopped(1, &short_log(etcd)).run_by(etcd);
        let id = cluster.add_absent_learner().expect("a learner");
        cluster.update_url(id);
        if is_in_snapshot {
            cluster.shorten_log();
        }
        cluster.replace(0);
        assert!(cluster.roles(0).contains(&(id, true)));
        cluster.ctl(0, &["put", "k", "v"]);
    }
}

with_each_release!(etcd_snapshot_with_updated_learner_url_is_installed);
fn etcd_snapshot_with_updated_learner_url_is_installed(etcd: &Path) {
    let mut cluster = Cluster::mixed(etcd, &short_log(etcd));
    cluster.shut_down(1);
    let id = cluster.add_absent_learner().expect("a learner");
    cluster.update_url(id);
    cluster.shorten_log();
    cluster.run(1);
    cluster.wait_for_line(1, "installed snapshot");
    assert!(cluster.roles(1).contains(&(id, true)));
    cluster.expect_service();
}

#[test]
fn migration_drops_stale_members_left_by_an_etcd_3_4_restore() {
    let (Some(v3_4), Some(v3_5), Some(v3_6)) = (etcd(V3_4), etcd(V3_5), etcd(V3_6)) else { return };
    let lost = Cluster::stopped(3, &[]).run_by(&v3_4);
    lost.ctl(0, &["put", "k", "before"]);
    let mut cluster = Cluster::stopped(1, &[NO_WAITING]);
    cluster.restore_with(Path::new(OLD_ETCDCTL), &lost.save_backup(0), 0, &[]);
    drop(lost);
    cluster.upgrade_etcd(&v3_4, "3.4");
    cluster.upgrade_etcd(&v3_5, "3.5");
    // The cluster version stays at 3.5, because etcd 3.6 waits for the stale members. It writes them into its
    // snapshots.
    cluster.members[0].own_args.push("--snapshot-count=20".to_owned());
    cluster.upgrade_etcd(&v3_6, "3.5");
    cluster.shorten_log();
    assert_eq!(cluster.roles(0).len(), 4, "etcd lists the old members");

    cluster.shut_down(0);
    let said = cluster.convert(0, "adopt", &[]).expect("adopted");
    assert_eq!(said.matches("is not in Raft's configuration").count(), 3, "{said}");
    cluster.replace(0);
    assert_eq!(cluster.roles(0).len(), 1);
    cluster.join(0, RINGD);
    cluster.expect_service();
}

#[test]
fn differently_salted_passwords_of_etcd_3_4_cause_no_corrupt_alarm() {
    let (Some(v3_4), Some(v3_5)) = (etcd(V3_4), etcd(V3_5)) else { return };
    let mut cluster = Cluster::stopped(3, &["--bcrypt-cost=4"]).run_by(&v3_4);
    cluster.ctl(0, &["user", "add", "root:secret"]);
    cluster.upgrade_etcd(&v3_5, "3.5");
    for at in 0..3 {
        let checks = ["--feature-gates=InitialCorruptCheck=true", "--corrupt-check-time=200ms"];
        cluster.members[at].own_args.extend(checks.map(str::to_owned));
        cluster.replace(at);
    }
    // Restart each member, so that its initial corruption check runs against two ringd members.
    for at in 0..3 {
        cluster.replace(at);
    }
    std::thread::sleep(Duration::from_secs(1));
    assert_eq!(cluster.alarms(0), []);
    cluster.expect_service();
}

#[test]
fn plaintext_password_in_etcd_3_4_log_is_hashed_on_replay() {
    let (Some(v3_4), Some(v3_5)) = (etcd(V3_4), etcd(V3_5)) else { return };
    let mut cluster = Cluster::stopped(1, &[NO_WAITING, "--bcrypt-cost=4"]).run_by(&v3_4);
    cluster.ctl(0, &["user", "add", "root:secret"]);
    cluster.ctl(0, &["user", "grant-role", "root", "root"]);
    cluster.upgrade_etcd(&v3_5, "3.5");
    // The new member replays the whole log, including the plaintext password.
    let ringd = cluster.join(0, RINGD);
    cluster.ctl(0, &["auth", "enable"]);
    cluster.ctl(ringd, &["--user=root:secret", "put", "k", "v"]);
    assert!(cluster.try_ctl(ringd, &["--user=root:wrong", "put", "k", "v"]).is_err());
}

/// Starts three etcd members from a backup that `etcdutl` has restored with `--bump-revision`.
fn bumped(etcd: &Path, args: &[&str]) -> Cluster {
    let former = Cluster::stopped(1, &[]).run_by(etcd);
    former.fill(0, 1, 5, 10);
    let backup = former.save_backup(0);
    let cluster = Cluster::stopped(3, args);
    for at in 0..3 {
        let bump = ["--bump-revision=1000000", "--mark-compacted"];
        cluster.restore_with(&tool("etcdutl").expect("etcdutl"), &backup, at, &bump);
    }
    let cluster = cluster.run_by(etcd);
    cluster.fill(0, 1, 3, 10);
    cluster.ctl(0, &["compact", "--physical", "1000008"]);
    cluster.fill(0, 1, 3, 10);
    cluster
}

#[test]
fn hashkv_matches_etcd_after_restore_with_bumped_revision() {
    let Some(etcd) = etcd(NEWEST) else { return };
    let checks = ["--feature-gates=InitialCorruptCheck=true", "--corrupt-check-time=200ms"];
    let mut cluster = bumped(&etcd, &[&short_log(&etcd)[..], &checks].concat());
    cluster.replace(1);
    cluster.expect_service();
    // At startup, etcd compares its hash with that of the ringd member.
    cluster.kill(2);
    cluster.run(2);
    // A snapshot from the ringd leader gives a new etcd member the record that the bump created.
    cluster.move_leader(1);
    cluster.shorten_log();
    let last = cluster.join(1, Some(&etcd));
    cluster.wait_for_line(last, "applied snapshot");
    cluster.expect_service();
    // With no keys left, etcd's hash depends on whether it has the bump record.
    cluster.ctl(0, &["del", "", "--from-key"]);
    block_on(cluster.expect_equal_hashes());
    assert_eq!(cluster.alarms(0), []);
}

#[test]
fn revision_bump_imported_by_an_older_ringd_raises_no_corrupt_alarm() {
    let earlier = crate::upgrade::binary_or_skip("a dropped record of a bump", "822dbac");
    let (Some(etcd), Some(earlier)) = (etcd(NEWEST), earlier) else { return };
    let mut cluster = bumped(&etcd, &[]);
    (0..3).for_each(|at| cluster.shut_down(at));
    let adopted = Command::new(earlier).arg("adopt").arg(cluster.data_dir(0)).output();
    assert!(adopted.expect("it runs").status.success());
    let flags = [
        "--ringd-adopt-etcd-data",
        "--feature-gates=InitialCorruptCheck=true",
        "--corrupt-check-time=200ms",
    ];
    for at in 0..3 {
        cluster.members[at].own_binary = None;
        cluster.members[at].own_args.extend(flags.map(str::to_owned));
        cluster.launch(at);
    }
    (0..3).for_each(|at| cluster.wait_ready(at));
    cluster.kill(0);
    cluster.run(0);
    std::thread::sleep(Duration::from_secs(1));
    assert_eq!(cluster.alarms(0), []);
    // The member recovers the bump record from the other members.
    let endpoint = cluster.members[0].client.to_string();
    eventually("equal hashes", || super::ringd(&["migrate", "verify", "--endpoints", &endpoint]));
}

with_each_release!(learner_with_updated_url_is_promoted_on_all_members);
fn learner_with_updated_url_is_promoted_on_all_members(etcd: &Path) {
    for leader in [0, 1] {
        let mut cluster = Cluster::stopped(2, &[NO_WAITING]).run_by(etcd);
        cluster.move_leader(0);
        let learner = cluster.add_learner(0, Some(etcd));
        cluster.run(learner);
        let (id, url) = (cluster.listed_id(0, learner), cluster.members[learner].peer_url());
        let update = pb::MemberUpdateRequest { id, peer_urls: vec![url] };
        // A ringd follower must be running during the update. A ringd leader also handles an update from before its
        // start.
        if leader == 0 {
            cluster.replace(1);
            // The leader may have stepped down without its only other voter, and etcd would then drop the update.
            eventually("a write with both voters", || cluster.try_ctl(0, &["put", "k", "v"]));
            cluster.move_leader(0);
        }
        assert_eq!(cluster.call(0, "Cluster/MemberUpdate", &update).code(), 0);
        if leader == 0 {
            let is_learner = || cluster.roles(0).contains(&(id, true));
            eventually("the repair", || is_learner().then_some(()).ok_or(String::new()));
        } else {
            cluster.ctl(1, &["put", "k", "v"]);
            cluster.replace(1);
            cluster.move_leader(1);
        }
        cluster.retry(leader, "Cluster/MemberPromote", &pb::MemberPromoteRequest { id }, "\0");
        // Without the ringd member, the two etcd members have a quorum only if both are voters.
        cluster.move_leader(0);
        cluster.kill(1);
        eventually("a write with the new voter", || cluster.try_ctl(0, &["put", "k", "v"]));
    }
}
