//! Tests `ringd migrate check` on running clusters, backups and configuration files. `paths.rs` and `random_pasts.rs`
//! check that it agrees with `adopt`.

use std::fs;
use std::path::Path;

use ringd::proto::etcdserverpb as pb;

use super::{V3_4, V3_5, etcd, ringd};
use crate::cluster::Cluster;

fn check_cluster(cluster: &Cluster) -> Result<String, String> {
    ringd(&["migrate", "check", "--endpoints", &cluster.members[0].client.to_string()])
}

fn check(path: &Path) -> Result<String, String> {
    ringd(&["migrate", "check", path.to_str().expect("UTF-8")])
}

#[test]
fn migrate_check_requires_upgrade_from_etcd_3_4() {
    let (Some(v3_4), Some(v3_5)) = (etcd(V3_4), etcd(V3_5)) else { return };
    let mut cluster = Cluster::stopped(1, &[]).run_by(&v3_4);
    let said = check_cluster(&cluster).expect_err("too old");
    assert!(said.contains("BLOCKS   m0 runs etcd 3.4"), "{said}");
    cluster.upgrade_etcd(&v3_5, "3.5");
    let said = check_cluster(&cluster).expect("new enough");
    assert!(said.contains("fewer than three voters") && said.contains("m0 needs about"), "{said}");
}

#[test]
fn migrate_check_rejects_corrupt_backup() {
    let Some(etcd) = etcd(V3_5) else { return };
    let cluster = Cluster::stopped(1, &[]).run_by(&etcd);
    let backup = cluster.save_backup(0);
    assert!(check(&backup).expect("sound").contains("each member needs about"));
    let mut bytes = fs::read(&backup).expect("a file");
    bytes[9_000] ^= 1;
    fs::write(&backup, bytes).expect("written");
    assert!(check(&backup).expect_err("damaged").contains("make a new backup"));
}

#[test]
fn migrate_check_reads_flags_from_manifests_systemd_units_and_config_files() {
    let Some(etcd) = etcd(V3_5) else { return };
    let mut cluster = Cluster::stopped(1, &[]).run_by(&etcd);
    let (dir, file) = (cluster.data_dir(0), cluster.data_dir(0).with_file_name("flags"));
    let dir = dir.display();
    let check_text = |text: String| {
        fs::write(&file, text).expect("written");
        check(&file)
    };
    let manifest = |flag: &str| {
        format!(
            "spec:\n  containers:\n  - name: etcd\n    command: [etcd, --data-dir={dir}, {flag}]\n"
        )
    };
    let said = check_text(manifest("--backend-batch-limit=5")).expect("a flag without effect");
    assert!(said.contains("differs") && said.contains("backend-batch-limit"), "{said}");
    assert!(said.contains("is in use") && said.contains("the conversion needs"), "{said}");
    let said = check_text(manifest("--no-such-flag")).expect_err("an unknown flag");
    assert!(said.contains("no-such-flag"), "{said}");

    cluster.shut_down(0);
    let said = check_text(format!("[Service]\nExecStart=/usr/bin/etcd --data-dir {dir}\n"));
    assert!(!said.expect("a unit").contains("is in use"));
    let said = check_text(format!("data-dir: {dir}\nwal-dir: {dir}/member\n"));
    assert!(said.expect_err("the log is elsewhere").contains("holds no log of etcd"));
    let said = check_text(format!("ETCD_DATA_DIR=\"{dir}\"\nETCD_FORCE_NEW_CLUSTER=true\n"));
    assert!(said.expect_err("a forgotten flag").contains("--force-new-cluster"));
}

#[test]
fn migrate_check_rejects_unrecognized_or_unsafe_config_files() {
    let dir = tempfile::tempdir().expect("a directory");
    let pod = "spec: {containers: [{name: etcd, command: [etcd, --force-new-cluster]}]}";
    fs::write(dir.path().join("etcd"), "ETCD_FORCE_NEW_CLUSTER=true\n").expect("written");
    let unit = format!("EnvironmentFile=-{}/%p\nExecStart=etcd\n", dir.path().display());
    let (forced, unknown) = (Some("--force-new-cluster"), Some("no settings of etcd"));
    for (text, refusal) in [
        (&format!("{pod}\n---\n")[..], forced),
        (&format!("kind: Service\n---\n{pod}"), forced),
        (&format!("items: [{{{pod}}}]"), forced),
        (&unit, forced),
        ("export ETCD_NAME=default\nexport ETCD_FORCE_NEW_CLUSTER=true\n", forced),
        ("", unknown),
        ("a: [", unknown),
        ("name: x\nservices: {etcd: {command: etcd}}", unknown),
        ("spec: {containers: [{name: etcd, envFrom: []}]}", Some("envFrom")),
        ("ETCD_PROXY=on", Some("proxy")),
        ("spec: {containers: [{env: [{name: ETCD_SNAPSHOT_COUNT, valueFrom: {}}]}]}", None),
        (&format!("{unit}EnvironmentFile=\n"), None),
    ] {
        let file = dir.path().join("file");
        fs::write(&file, text).expect("written");
        let said = check(&file);
        match refusal {
            Some(part) => {
                assert!(said.as_ref().is_err_and(|it| it.contains(part)), "{text}: {said:?}")
            }
            None => assert!(said.is_ok(), "{text}: {said:?}"),
        }
    }
}

#[test]
fn non_utf8_role_name_blocks_migration() {
    let Some(etcd) = etcd(V3_5) else { return };
    let mut cluster = Cluster::stopped(1, &[]).run_by(&etcd);
    // Send a RangeRequest as RoleAdd: both use field 1, and its key may hold invalid UTF-8.
    let role = pb::RangeRequest { key: b"r\xfc"[..].into(), ..Default::default() };
    assert_eq!(cluster.call(0, "Auth/RoleAdd", &role).code(), 0);
    let (running, backup) = (check_cluster(&cluster), check(&cluster.save_backup(0)));
    cluster.shut_down(0);
    for said in [running, backup, check(&cluster.data_dir(0)), cluster.convert(0, "adopt", &[])] {
        assert!(said.as_ref().is_err_and(|it| it.contains("is not valid UTF-8")), "{said:?}");
    }
}
