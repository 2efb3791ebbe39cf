//! `ringd migrate verify` passes on healthy clusters, and reports the problem in unhealthy ones.

use std::path::Path;

use super::{NEWEST, etcd, ringd, with_each_release};
use crate::cluster::Cluster;
use crate::server::tool;

fn verify(cluster: &Cluster, more: &[&str]) -> Result<String, String> {
    let endpoint = cluster.members[0].client.to_string();
    ringd(&[&["migrate", "verify", "--endpoints", &endpoint], more].concat())
}

with_each_release!(verify_passes_on_mixed_cluster_before_and_after_compaction);
fn verify_passes_on_mixed_cluster_before_and_after_compaction(etcd: &Path) {
    let mut cluster = Cluster::mixed(etcd, &[]);
    for value in ["1", "2", "3"] {
        cluster.ctl(0, &["put", "k", value]);
    }
    let said = verify(&cluster, &[]).expect("sound");
    assert!(said.contains("3 members have hash") && said.contains("at revision 4"), "{said}");
    cluster.ctl(0, &["compact", "--physical", "4"]);
    let said = verify(&cluster, &[]).expect("sound after the compaction");
    assert!(said.contains("at revision 4"), "{said}");

    cluster.kill(2);
    let said = verify(&cluster, &["--command-timeout=2s"]).expect_err("a member is down");
    assert!(
        said.lines().any(|line| line.starts_with("FAIL member") && line.contains(" m2:")),
        "{said}"
    );
}

#[test]
fn migrate_verify_fails_if_members_have_different_data() {
    let Some(etcd) = etcd(NEWEST) else { return };
    let cluster = Cluster::stopped(2, &[]);
    for (at, value) in ["one", "other"].into_iter().enumerate() {
        let former = Cluster::stopped(1, &[]).run_by(&etcd);
        former.ctl(0, &["put", "k", value]);
        cluster.restore_with(&tool("etcdutl").expect("etcdutl"), &former.save_backup(0), at, &[]);
    }
    let said = verify(&cluster.run_by(&etcd), &[]).expect_err("the values differ");
    assert!(said.contains("FAIL data: the hashes differ at revision 2"), "{said}");
}

with_each_release!(verify_passes_with_auth_and_learner);
fn verify_passes_with_auth_and_learner(etcd: &Path) {
    let mut cluster = Cluster::stopped(1, &[super::NO_WAITING, "--bcrypt-cost=4"]).run_by(etcd);
    let learner = cluster.add_learner(0, Some(etcd));
    cluster.run(learner);
    cluster.ctl(0, &["user", "add", "root:secret"]);
    cluster.ctl(0, &["user", "grant-role", "root", "root"]);
    cluster.ctl(0, &["auth", "enable"]);
    let said = verify(&cluster, &["--user=root:secret"]).expect("sound");
    assert!(said.contains("m1: a learner"), "{said}");
}

#[test]
fn migrate_verify_fails_if_a_member_has_extra_revisions() {
    let Some(etcd) = etcd(NEWEST) else { return };
    for ahead in 0..2 {
        let cluster = Cluster::stopped(2, &[]);
        let former = Cluster::stopped(1, &[]).run_by(&etcd);
        for at in [1 - ahead, ahead] {
            former.ctl(0, &["put", "k", "v"]);
            let etcdutl = tool("etcdutl").expect("etcdutl");
            cluster.restore_with(&etcdutl, &former.save_backup(0), at, &[]);
        }
        let said = verify(&cluster.run_by(&etcd), &[]).expect_err("one has a write more");
        assert!(said.contains(&format!("the revisions differ: m{ahead} has 3")), "{said}");
    }
}

#[test]
fn migrate_verify_fails_if_a_learner_is_not_yet_promoted() {
    let mut cluster = Cluster::start_direct(2, &[]);
    let learner = cluster.add_learner(0, super::RINGD);
    cluster.run(learner);
    let said = verify(&cluster, &[]).expect_err("two voters");
    assert!(said.contains("promote or remove it"), "{said}");
}
