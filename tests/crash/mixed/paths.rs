//! WAL directories and leftover files must not cause silent data loss when a member is adopted or exported.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};

use super::{NEWEST, NO_WAITING, V3_5, etcd, with_each_release};
use crate::cluster::Cluster;

/// Starts one etcd member with `--wal-dir` set to `relative` within its data directory. Returns the cluster and that
/// flag.
fn with_log_in(etcd: &Path, relative: &str) -> (Cluster, String) {
    let mut cluster = Cluster::stopped(1, &[]);
    fs::create_dir(cluster.data_dir(0)).expect("a directory");
    let flag = format!("--wal-dir={}", cluster.data_dir(0).join(relative).display());
    cluster.members[0].own_args.push(flag.clone());
    let cluster = cluster.run_by(etcd);
    cluster.ctl(0, &["put", "k", "by etcd"]);
    (cluster, flag)
}

fn value(cluster: &Cluster) -> String {
    cluster.ctl(0, &["get", "k", "--print-value-only"]).trim().to_owned()
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).expect("a directory");
    let mut paths: Vec<_> = entries.map(|entry| entry.expect("an entry").path()).collect();
    paths.sort();
    paths
}

with_each_release!(etcd_does_not_delete_the_log_directory_of_ringd);
fn etcd_does_not_delete_the_log_directory_of_ringd(etcd: &Path) {
    let (mut cluster, flag) = with_log_in(etcd, "../log");
    let (data, log) = (cluster.data_dir(0), cluster.data_dir(0).join("../log"));
    cluster.replace(0);
    cluster.ctl(0, &["put", "k", "by ringd"]);
    cluster.shut_down(0);
    let exported = data.with_file_name("exported");
    let said = cluster.convert(0, "export", &[exported.to_str().expect("UTF-8"), &flag]);
    assert!(said.expect("exported").contains("without --wal-dir"));

    let before = files(&log);
    cluster.members[0].own_binary = Some(etcd.to_owned());
    cluster.members[0].own_data_dir = Some(exported);
    cluster.members[0].own_args = vec![flag];
    cluster.launch(0);
    assert!(!cluster.wait_end(0).success());
    assert_eq!(files(&log), before);

    cluster.members[0].own_data_dir = Some(data);
    cluster.replace(0);
    assert_eq!(value(&cluster), "by ringd");
}

#[test]
fn migration_handles_wal_dir_inside_data_directory() {
    let Some(etcd) = etcd(NEWEST) else { return };
    for relative in ["member/wal", "member/log/", "log"] {
        let (mut cluster, flag) = with_log_in(&etcd, relative);
        cluster.kill(0);
        cluster.convert(0, "adopt", &[&flag]).expect("adopted");
        cluster.replace(0);
        assert_eq!(value(&cluster), "by etcd", "{relative}");
        cluster.ctl(0, &["put", "k", "by ringd"]);
        cluster.kill(0);
        cluster.run(0);
        assert_eq!(value(&cluster), "by ringd", "{relative}");
    }
}

#[test]
fn migration_rejects_wal_older_than_database() {
    let Some(etcd) = etcd(NEWEST) else { return };
    let mut cluster = Cluster::stopped(1, &[]).run_by(&etcd);
    cluster.shut_down(0);
    let log = cluster.data_dir(0).with_file_name("log");
    fs::create_dir(&log).expect("a directory");
    for file in files(&cluster.data_dir(0).join("member/wal")) {
        fs::copy(&file, log.join(file.file_name().expect("a name"))).expect("copied");
    }
    let flag = format!("--wal-dir={}", log.display());
    cluster.members[0].own_args.push(flag);
    cluster.run(0);
    cluster.ctl(0, &["put", "k", "in the new log"]);
    cluster.shut_down(0);

    for command in ["migrate check", "adopt"] {
        let said = cluster.convert(0, command, &[]).expect_err("--wal-dir was forgotten");
        assert!(said.contains("older than the database") && said.contains("--wal-dir"), "{said}");
    }
    let log = log.to_str().expect("UTF-8");
    cluster.convert(0, "migrate check", &["--wal-dir", log]).expect("with the right log");
    cluster.replace(0);
    assert_eq!(value(&cluster), "in the new log");
}

#[test]
fn migration_ignores_snap_files_not_recorded_in_the_wal() {
    let Some(etcd) = etcd(V3_5) else { return };
    let mut other = Cluster::stopped(1, &["--snapshot-count=20"]).run_by(&etcd);
    other.fill(0, 4, 30, 10);
    other.shut_down(0);
    let mut cluster = Cluster::stopped(1, &[NO_WAITING]).run_by(&etcd);
    let expected = cluster.roles(0);
    cluster.shut_down(0);
    let mut leftovers = files(&other.data_dir(0).join("member/snap"));
    leftovers.retain(|path| path.extension().is_some_and(|extension| extension == "snap"));
    assert!(!leftovers.is_empty());
    for file in leftovers {
        let to = cluster.data_dir(0).join("member/snap").join(file.file_name().expect("a name"));
        fs::copy(file, to).expect("copied");
    }
    cluster.convert(0, "adopt", &[]).expect("adopted");
    cluster.replace(0);
    assert_eq!(cluster.roles(0), expected);
}

/// Sends a request to etcd's v2 API, and returns whether it succeeded.
fn v2_request(cluster: &Cluster, method: &str, path: &str) -> bool {
    let address = cluster.members[0].client;
    let mut tcp = TcpStream::connect(address).expect("a connection");
    write!(tcp, "{method} /v2/keys{path} HTTP/1.0\r\nHost: {address}\r\n\r\n").expect("sent");
    let mut response = String::new();
    tcp.read_to_string(&mut response).expect("a response");
    response.starts_with("HTTP/1.0 20")
}

#[test]
fn migration_drops_v2_keys_only_with_an_explicit_flag() {
    let Some(etcd) = etcd(V3_5) else { return };
    let mut cluster = Cluster::stopped(1, &["--snapshot-count=20"]);
    cluster.members[0].own_args.push("--enable-v2".to_owned());
    let mut cluster = cluster.run_by(&etcd);
    assert!(v2_request(&cluster, "PUT", "/in/snapshot?value=1"));
    assert!(v2_request(&cluster, "PUT", "/gone/too?value=1"));
    cluster.fill(0, 1, 22, 10);
    assert!(v2_request(&cluster, "PUT", "/in/the-log?value=1"));
    assert!(v2_request(&cluster, "DELETE", "/gone?recursive=true"));
    assert!(!v2_request(&cluster, "DELETE", "/in"));
    assert!(!v2_request(&cluster, "DELETE", "/in/the-log?prevValue=wrong"));
    cluster.ctl(0, &["put", "k", "v"]);
    cluster.shut_down(0);

    for command in ["migrate check", "adopt"] {
        let said = cluster.convert(0, command, &[]).expect_err("keys would be lost");
        assert!(said.contains(r#"2 keys of the v2 API, such as "/in/snapshot""#), "{said}");
    }
    let said = cluster.convert(0, "adopt", &["--drop-v2-data"]).expect("adopted");
    assert!(said.contains("Warning: dropping 2 keys"), "{said}");
    cluster.members[0].own_args.clear();
    cluster.replace(0);
    assert_eq!(value(&cluster), "v");
}

#[test]
fn migration_from_etcd_does_not_need_wal_dir_flag_for_default_location() {
    let Some(etcd) = etcd(NEWEST) else { return };
    for is_named_to_adopt in [true, false] {
        let (mut cluster, flag) = with_log_in(&etcd, "member/wal");
        cluster.shut_down(0);
        let flags: &[&str] = if is_named_to_adopt { &[&flag] } else { &[] };
        cluster.convert(0, "adopt", flags).expect("adopted");
        cluster.members[0].own_args.retain(|_| !is_named_to_adopt);
        cluster.replace(0);
        assert_eq!(value(&cluster), "by etcd");
    }
}

#[test]
fn migration_from_etcd_supports_wal_dir_in_symlinked_member_directory() {
    let Some(etcd) = etcd(NEWEST) else { return };
    let mut cluster = Cluster::stopped(1, &[]);
    let real = cluster.data_dir(0).with_file_name("real");
    [&real, &cluster.data_dir(0)].into_iter().try_for_each(fs::create_dir).expect("directories");
    std::os::unix::fs::symlink(&real, cluster.data_dir(0).join("member")).expect("a link");
    cluster.members[0].own_args.push(format!("--wal-dir={}/wal", real.display()));
    let mut cluster = cluster.run_by(&etcd);
    cluster.ctl(0, &["put", "k", "by etcd"]);
    cluster.replace(0);
    assert_eq!(value(&cluster), "by etcd");
}
