//! Tests members that have matching IDs but diverged histories, after lost disks or incomplete restores.

use std::path::{Path, PathBuf};
use std::process::Command;

use ringd::proto::etcdserverpb as pb;
use ringd::store::PAGE_SIZE;
use tempfile::TempDir;

use crate::autopilot::repair::wait_for_stored_start;
use crate::client::Client;
use crate::cluster::Cluster;
use crate::quorum::put_until_accepted;
use crate::server::Kind;
use crate::upgrade::binary_or_skip;
use crate::{block_on, eventually};

const FAST: &[&str] = &["--heartbeat-interval=50", "--election-timeout=500"];
const REFUSAL: &str = "refusing a member that belongs to another history";

fn ringd(args: &[&str]) {
    let binary = Kind::Ringd.binary().expect("the server binary");
    let output = Command::new(binary).args(args).output().expect("a process");
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Returns a running cluster at revision 6, and a backup of it from revision 3.
fn cluster_with_backup(dir: &TempDir) -> (Cluster, PathBuf) {
    let cluster = Cluster::start_direct(3, FAST);
    let backup = dir.path().join("backup.db");
    write(&cluster, 2, 2);
    let endpoints = format!("--endpoints={}", cluster.members[2].client);
    ringd(&["ctl", &endpoints, "snapshot", "save", &backup.to_string_lossy()]);
    write(&cluster, 2, 3);
    (cluster, backup)
}

fn write(cluster: &Cluster, at: usize, count: usize) {
    (0..count).for_each(|_| block_on(put_until_accepted(cluster, at)));
}

fn revision(cluster: &Cluster, at: usize) -> i64 {
    block_on(cluster.wait_status(at)).header.expect("a header").revision
}

fn wipe(cluster: &mut Cluster, at: usize) {
    cluster.kill(at);
    std::fs::remove_dir_all(cluster.data_dir(at)).expect("a data directory");
}

/// Restores a stopped member from `backup` with the flags of its first start, and starts it.
fn restore(cluster: &mut Cluster, at: usize, backup: &Path) {
    let command = cluster.command(at);
    let flags: Vec<&str> = command.get_args().filter_map(|arg| arg.to_str()).collect();
    let is_wanted = |flag: &&str| flag.starts_with("--initial-") && !flag.contains("-state=");
    let backup = backup.to_string_lossy();
    // The first four arguments set the name and the data directory.
    let mut args = [&["snapshot", "restore", &backup], &flags[..4]].concat();
    args.extend(flags.iter().copied().filter(is_wanted));
    ringd(&args);
    cluster.launch(at);
}

/// Asserts that member `odd` and the others reject each other, that `odd` logs `cause`, and that it serves no
/// linearizable reads.
fn expect_mutual_rejection(cluster: &Cluster, odd: usize, cause: &str) {
    for at in cluster.running() {
        cluster.wait_for_line(at, REFUSAL);
    }
    cluster.wait_for_line(odd, cause);
    // A member with existing data accepts clients after three election timeouts, even without a leader.
    cluster.wait_for_line(odd, "serving client traffic");
    block_on(async {
        let status = cluster.wait_status(odd).await;
        assert!(status.errors.iter().any(|it| it.contains("another history")), "{status:?}");
        let client = Client::connect(cluster.members[odd].client).await;
        let request = pb::RangeRequest { key: "key".into(), ..Default::default() };
        let body = crate::client::frame(&prost::Message::encode_to_vec(&request));
        let range = client.call_with("/etcdserverpb.KV/Range", &[("grpc-timeout", "1S")], body);
        assert_ne!(range.await.code(), 0, "a linearizable read");
    });
}

#[test]
fn member_keeps_its_data_if_both_other_members_are_wiped() {
    let mut cluster = Cluster::start_direct(3, FAST);
    write(&cluster, 2, 5);
    let before = revision(&cluster, 2);
    // A clean shutdown writes all applied entries to the store.
    cluster.signal(2, libc::SIGTERM);
    cluster.wait_end(2);
    (0..2).for_each(|at| wipe(&mut cluster, at));
    (0..2).for_each(|at| cluster.launch(at));
    (0..2).for_each(|at| cluster.wait_ready(at));
    write(&cluster, 0, 20);
    cluster.launch(2);
    expect_mutual_rejection(&cluster, 2, "founded twice");
    write(&cluster, 1, 1);
    assert_eq!(revision(&cluster, 2), before);
    crate::eventually("the alarm", || {
        block_on(cluster.wait_status(1))
            .errors
            .iter()
            .any(|it| it.ends_with("alarm:4"))
            .then_some(())
    });
}

#[test]
fn member_restored_from_backup_does_not_join_wiped_members() {
    let dir = TempDir::new().expect("a temporary directory");
    let (mut cluster, backup) = cluster_with_backup(&dir);
    (0..3).for_each(|at| wipe(&mut cluster, at));
    restore(&mut cluster, 0, &backup);
    (1..3).for_each(|at| cluster.launch(at));
    cluster.wait_ready(1);
    write(&cluster, 1, 10);
    expect_mutual_rejection(&cluster, 0, "restored from a backup");
    assert_eq!(revision(&cluster, 0), 3);
}

#[test]
fn restored_members_form_a_separate_cluster_without_unrestored_members() {
    let dir = TempDir::new().expect("a temporary directory");
    let (mut cluster, backup) = cluster_with_backup(&dir);
    // In the second round, the old members were themselves restored from the same backup.
    for cause in ["restored from a backup", "emptied or restored"] {
        wipe(&mut cluster, 0);
        restore(&mut cluster, 0, &backup);
        write(&cluster, 2, 3);
        expect_mutual_rejection(&cluster, 0, cause);
        assert_eq!(revision(&cluster, 0), 3);

        let before = revision(&cluster, 2);
        wipe(&mut cluster, 1);
        restore(&mut cluster, 1, &backup);
        (0..2).for_each(|at| cluster.wait_ready(at));
        write(&cluster, 0, 10);
        assert_eq!(revision(&cluster, 2), before);

        wipe(&mut cluster, 2);
        restore(&mut cluster, 2, &backup);
        cluster.wait_ready(2);
        write(&cluster, 2, 1);
        block_on(cluster.expect_equal_hashes());
        for at in 0..3 {
            // A stall may cause an election at any time.
            let status = crate::eventually("a leader", || {
                Some(block_on(cluster.wait_status(at))).filter(|status| status.leader != 0)
            });
            assert_eq!(status.errors, [""; 0]);
        }
    }
}

fn restored_cluster(dir: &TempDir) -> Cluster {
    let (mut cluster, backup) = cluster_with_backup(dir);
    (0..3).for_each(|at| wipe(&mut cluster, at));
    (0..3).for_each(|at| restore(&mut cluster, at, &backup));
    (0..3).for_each(|at| cluster.wait_ready(at));
    cluster
}

/// Flips a bit in the meta page of a store's first checkpoint.
fn rot_first_checkpoint(data_dir: &Path) {
    damage_first_checkpoint(data_dir, |page| page[40] ^= 1);
}

fn zero_first_checkpoint(data_dir: &Path) {
    damage_first_checkpoint(data_dir, |page| page.fill(0));
}

fn damage_first_checkpoint(data_dir: &Path, damage: fn(&mut [u8])) {
    let path = data_dir.join("member/ringd/store");
    let mut store = std::fs::read(&path).expect("the store");
    damage(&mut store[PAGE_SIZE..2 * PAGE_SIZE]);
    std::fs::write(path, store).expect("the store is damaged");
}

fn exit_code(args: &[&str], last: &Path) -> Option<i32> {
    let mut command = Command::new(Kind::Ringd.binary().expect("the server binary"));
    command.args(args).arg(last).output().expect("a process").status.code()
}

#[test]
fn received_store_that_opens_as_empty_is_replaced_again() {
    let dir = TempDir::new().expect("a temporary directory");
    let mut cluster = restored_cluster(&dir);
    let files = cluster.data_dir(2).join("member/ringd");
    let has_files = || ["outline", "peers"].iter().all(|name| files.join(name).exists());
    eventually("an outline", || has_files().then_some(()));
    cluster.kill(2);
    std::fs::remove_file(files.join("store")).expect("the store is deleted");
    cluster.launch(2);
    cluster.wait_for_line(2, "StoreReplaced");
    cluster.kill(2);
    rot_first_checkpoint(&cluster.data_dir(2));
    cluster.launch(2);
    write(&cluster, 0, 1);
    eventually("equal revisions", || {
        (revision(&cluster, 2) == revision(&cluster, 0)).then_some(())
    });
    block_on(cluster.expect_equal_hashes());
}

#[test]
fn store_that_an_earlier_release_has_restored_is_refused_if_it_opens_as_empty() {
    let Some(release) = binary_or_skip("restored store", "b46aeed") else { return };
    let dir = TempDir::new().expect("a temporary directory");
    let mut cluster = Cluster::start_direct(1, FAST);
    let (backup, data_dir) = (dir.path().join("backup.db"), cluster.data_dir(0));
    write(&cluster, 0, 1);
    let endpoints = format!("--endpoints={}", cluster.members[0].client);
    ringd(&["ctl", &endpoints, "snapshot", "save", &backup.to_string_lossy()]);
    for damage in [rot_first_checkpoint, zero_first_checkpoint] {
        wipe(&mut cluster, 0);
        let mut restore = Command::new(&release);
        restore.args(["snapshot", "restore"]).arg(&backup).arg("--data-dir").arg(&data_dir);
        assert!(restore.output().expect("a process").status.success());
        damage(&data_dir);
        for args in [&["utl", "defrag", "--data-dir"][..], &["check"]] {
            assert_eq!(exit_code(args, &data_dir), Some(1), "{args:?}");
        }
        cluster.launch(0);
        cluster.wait_for_line(0, "its newest meta page is damaged");
    }
}

/// Expects that a cluster which `release` has founded keeps its writes if its store opens as empty.
fn expect_rebuilt_from_log(release: &str, damage: fn(&Path), flags: &[&str]) {
    let Some(release) = binary_or_skip("rebuilt store", release) else { return };
    let mut cluster = Cluster::stopped(1, FAST);
    cluster.members[0].own_binary = Some(release);
    cluster.run(0);
    write(&cluster, 0, 3);
    let written = revision(&cluster, 0);
    cluster.kill(0);
    damage(&cluster.data_dir(0));
    cluster.members[0].own_binary = None;
    cluster.members[0].own_args.extend(flags.iter().map(ToString::to_string));
    cluster.run(0);
    assert_eq!(revision(&cluster, 0), written);
}

#[test]
fn forced_start_rebuilds_an_empty_store_from_the_whole_log() {
    expect_rebuilt_from_log("b46aeed", rot_first_checkpoint, &["--force-new-cluster"]);
}

#[test]
fn founder_that_was_killed_before_its_first_meta_page_starts_again() {
    expect_rebuilt_from_log("822dbac", zero_first_checkpoint, &[]);
}

#[test]
fn store_with_a_damaged_meta_page_is_not_restored_without_its_log() {
    let dir = TempDir::new().expect("a temporary directory");
    let mut cluster = Cluster::start_direct(2, FAST);
    write(&cluster, 0, 1);
    cluster.signal(0, libc::SIGTERM);
    cluster.wait_end(0);
    let data_dir = cluster.data_dir(0);
    for file in std::fs::read_dir(data_dir.join("member/ringd/wal")).expect("the log") {
        let path = file.expect("a file").path();
        if path.extension().is_some_and(|it| it == "log") {
            std::fs::remove_file(path).expect("the segment is deleted");
        }
    }
    let source = data_dir.to_string_lossy();
    let restore = ["snapshot", "restore", &source, "--data-dir"];
    assert_eq!(exit_code(&restore, &dir.path().join("sound")), Some(0));
    rot_first_checkpoint(&data_dir);
    assert_eq!(exit_code(&restore, &dir.path().join("damaged")), Some(1));
    assert_eq!(exit_code(&["utl", "defrag", "--data-dir"], &data_dir), Some(1));
    assert_eq!(exit_code(&restore, &dir.path().join("defragmented")), Some(1));
}

#[test]
fn damaged_meta_page_is_not_erased_if_the_other_one_leads_to_no_whole_store() {
    let mut cluster = Cluster::start_direct(1, FAST);
    let endpoints = format!("--endpoints={}", cluster.members[0].client);
    // Both checkpoints get the value. It has pages of its own, which a start does not read.
    let value: String =
        (0..4_000_u32).map(|n| format!("{:08x}", n.wrapping_mul(0x9e37_79b9))).collect();
    ringd(&["ctl", &endpoints, "put", "victim", &value]);
    for is_last in [false, true] {
        write(&cluster, 0, 1);
        cluster.signal(0, libc::SIGTERM);
        cluster.wait_end(0);
        if !is_last {
            cluster.run(0);
        }
    }
    let path = cluster.data_dir(0).join("member/ringd/store");
    let mut image = std::fs::read(&path).expect("the store");
    let at = image.windows(16).position(|part| part == &value.as_bytes()[800..816]);
    image[at.expect("the value")] ^= 1;
    image[200] ^= 1;
    std::fs::write(&path, &image).expect("two bits flip");
    assert_eq!(exit_code(&["utl", "defrag", "--data-dir"], &cluster.data_dir(0)), Some(1));
    cluster.launch(0);
    cluster.wait_for_line(0, "the other one leads to no whole store");
    assert!(!cluster.wait_end(0).success());
    assert!(std::fs::read(&path).expect("the store") == image, "the store has changed");
}

#[test]
fn start_skips_the_transaction_ids_that_an_interrupted_checkpoint_may_have_used() {
    let mut cluster = Cluster::stopped(1, FAST);
    let ids = [(); 2].map(|()| {
        cluster.run(0);
        write(&cluster, 0, 1);
        cluster.signal(0, libc::SIGTERM);
        cluster.wait_end(0);
        let image =
            std::fs::read(cluster.data_dir(0).join("member/ringd/store")).expect("the store");
        let id = |page: usize| {
            u64::from_le_bytes(*image[page * 8192 + 8..].first_chunk().expect("a page"))
        };
        id(0).max(id(1))
    });
    assert!(ids[1] > ids[0] + 100, "{ids:?}");
}

#[test]
fn restored_cluster_raises_an_alarm_if_its_member_returns_from_an_empty_founding() {
    let dir = TempDir::new().expect("a temporary directory");
    let mut cluster = restored_cluster(&dir);
    let log = cluster.data_dir(2).join("member/ringd/wal");
    wait_for_stored_start(&mut cluster, &log);
    (0..2).for_each(|at| cluster.kill(at));
    let (mounted, unmounted) = (cluster.data_dir(1), dir.path().join("unmounted"));
    std::fs::rename(&mounted, &unmounted).expect("the volume is gone");
    wipe(&mut cluster, 2);
    (1..3).for_each(|at| cluster.launch(at));
    cluster.wait_ready(2);
    write(&cluster, 2, 1);
    wipe(&mut cluster, 1);
    std::fs::rename(unmounted, mounted).expect("the volume is back");
    (0..2).for_each(|at| cluster.launch(at));
    cluster.wait_ready(0);
    eventually("the alarm", || {
        block_on(cluster.wait_status(0)).errors.into_iter().find(|it| it.ends_with("alarm:4"))
    });
}

#[test]
fn restored_store_is_refused_beside_the_log_from_before_the_restore() {
    let dir = TempDir::new().expect("a temporary directory");
    let (mut cluster, backup) = cluster_with_backup(&dir);
    (0..3).for_each(|at| cluster.kill(at));
    let (old, new) = (cluster.data_dir(0), dir.path().join("restored"));
    cluster.members[0].own_data_dir = Some(new.clone());
    restore(&mut cluster, 0, &backup);
    cluster.wait_for_line(0, "serving peer traffic");
    cluster.kill(0);
    cluster.members[0].own_data_dir = Some(old.clone());
    let store = "member/ringd/store";
    std::fs::copy(new.join(store), old.join(store)).expect("a store");
    // Without that file, only the log's first request shows its history.
    for has_peers in [true, false] {
        if !has_peers {
            std::fs::remove_file(old.join("member/ringd/peers")).expect("the peers");
        }
        cluster.launch(0);
        cluster.wait_for_line(0, "the log is older than the restored store");
        assert!(!cluster.wait_end(0).success());
    }
}

#[test]
fn store_of_a_restored_cluster_is_refused_beside_the_log_of_the_old_one() {
    let mut cluster = Cluster::start_direct(1, FAST);
    let dir = TempDir::new().expect("a temporary directory");
    let (backup, old) = (dir.path().join("backup.db"), cluster.data_dir(0));
    write(&cluster, 0, 20);
    let endpoints = format!("--endpoints={}", cluster.members[0].client);
    ringd(&["ctl", &endpoints, "snapshot", "save", &backup.to_string_lossy()]);
    cluster.kill(0);
    cluster.members[0].own_data_dir = Some(dir.path().join("restored"));
    restore(&mut cluster, 0, &backup);
    cluster.wait_ready(0);
    cluster.signal(0, libc::SIGTERM);
    cluster.wait_end(0);
    let store = "member/ringd/store";
    std::fs::copy(cluster.data_dir(0).join(store), old.join(store)).expect("a store");
    // A member that is killed early has not written that file. Then only the log shows its history.
    let _ = std::fs::remove_file(old.join("member/ringd/peers"));
    cluster.members[0].own_data_dir = Some(old);
    cluster.launch(0);
    cluster.wait_for_line(0, "the log is older than the restored store");
}
