//! After a migration, users can return to their original etcd release: by adding a member, from a backup, or from an
//! export.

use std::path::Path;

use super::{NO_WAITING, V3_5, V3_6};
use crate::cluster::Cluster;
use crate::server::tool;

fn value(cluster: &Cluster, at: usize) -> String {
    cluster.ctl(at, &["get", "k", "--print-value-only"]).trim().to_owned()
}

fn the_former_etcd_comes_back(etcd: &Path, version: &str) {
    let mut cluster = Cluster::stopped(1, &[NO_WAITING]).run_by(etcd);
    cluster.expect_cluster_version(0, version);
    cluster.replace(0);
    // A leader checks the cluster version at the start of its term. Any resulting entry precedes the second write.
    cluster.ctl(0, &["put", "k", "early"]);
    cluster.ctl(0, &["put", "k", "by ringd"]);
    cluster.expect_cluster_version(0, version);

    let joined = cluster.join(0, Some(etcd));
    assert_eq!(value(&cluster, joined), "by ringd");
    cluster.remove(0, joined);
    cluster.members.pop();

    let restored = Cluster::stopped(1, &[]);
    let etcdutl = tool(&format!("etcdutl-{version}")).expect("it is built with etcd");
    restored.restore_with(&etcdutl, &cluster.save_backup(0), 0, &[]);
    assert_eq!(value(&restored.run_by(etcd), 0), "by ringd");

    cluster.kill(0);
    let exported = cluster.data_dir(0).with_file_name("exported");
    cluster.convert(0, "export", &[exported.to_str().expect("UTF-8")]).expect("exported");
    cluster.members[0].own_data_dir = Some(exported);
    cluster.members[0].own_args.clear();
    cluster.upgrade_etcd(etcd, version);
    assert_eq!(value(&cluster, 0), "by ringd");
    cluster.ctl(0, &["put", "k", "by etcd"]);
    cluster.replace(0);
    assert_eq!(value(&cluster, 0), "by etcd");

    cluster.ctl(0, &["downgrade", "cancel"]);
    cluster.expect_cluster_version(0, "3.7");
    cluster.kill(0);
    cluster.run(0);
    cluster.expect_cluster_version(0, "3.7");
}

#[test]
fn rollback_to_etcd_3_5_works_until_cluster_version_is_raised() {
    super::etcd(V3_5).inspect(|etcd| the_former_etcd_comes_back(etcd, "3.5"));
}

#[test]
fn rollback_to_etcd_3_6_works_until_cluster_version_is_raised() {
    super::etcd(V3_6).inspect(|etcd| the_former_etcd_comes_back(etcd, "3.6"));
}

#[test]
fn cluster_version_rises_when_etcd_members_are_upgraded() {
    let (Some(v3_5), Some(v3_6)) = (super::etcd(V3_5), super::etcd(V3_6)) else { return };
    let mut cluster = Cluster::mixed(&v3_5, &[]);
    cluster.move_leader(1);
    for at in [0, 2] {
        cluster.shut_down(at);
        cluster.members[at].own_binary = Some(v3_6.clone());
        cluster.run(at);
    }
    (0..3).for_each(|at| cluster.expect_cluster_version(at, "3.6"));
    cluster.expect_service();
}
