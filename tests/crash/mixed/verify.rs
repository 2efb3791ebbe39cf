//! `ringd migrate verify` passes on sound clusters, and names what is wrong with others.

use std::path::Path;
use std::process::Command;

use super::{NEWEST, etcd, with_each_release};
use crate::cluster::Cluster;
use crate::server::{Kind, tool};

/// The output, as an error if the exit code is 1.
fn verify(cluster: &Cluster, more: &[&str]) -> Result<String, String> {
    let mut command = Command::new(Kind::Ringd.binary().expect("the binary under test"));
    command.args(["migrate", "verify", "--endpoints", &cluster.members[0].client.to_string()]);
    let output = command.args(more).output().expect("it runs");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    match output.status.code() {
        Some(0) => Ok(text),
        Some(1) => Err(text),
        code => panic!("{code:?}: {text}"),
    }
}

with_each_release!(a_mixed_cluster_passes_also_at_the_compacted_revision);
fn a_mixed_cluster_passes_also_at_the_compacted_revision(etcd: &Path) {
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
fn members_with_different_data_do_not_pass() {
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
