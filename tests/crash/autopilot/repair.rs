//! Damaged members, mostly in clusters with ordinary flags.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::*;

fn start(args: &[&str]) -> Cluster {
    let cluster = Cluster::start_direct(3, args);
    fill(&cluster);
    cluster
}

fn store_of(cluster: &Cluster, at: usize) -> PathBuf {
    cluster.data_dir(at).join("member/ringd/store")
}

fn flip(path: &Path, offset: u64) {
    let file = OpenOptions::new().read(true).write(true).open(path).expect("the file");
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).expect("a byte");
    file.write_all_at(&[byte[0] ^ 1], offset).expect("a byte rots");
}

pub(super) fn stop(cluster: &mut Cluster, at: usize) {
    eventually("the member knows its peers", || {
        cluster.data_dir(at).join("member/ringd/peers").exists().then_some(())
    });
    cluster.signal(at, libc::SIGTERM);
    assert!(cluster.wait_end(at).success());
}

/// Damages some of the first pages of a stopped member. They hold values, so only the scrubber reads them.
fn rot_values(cluster: &Cluster, at: usize) {
    let store = std::fs::File::open(store_of(cluster, at)).expect("the store");
    let is_value = |page: &u64| {
        let mut part = [0; 256];
        store.read_exact_at(&mut part, page * 8192 + 4096).expect("a page");
        part.iter().collect::<std::collections::BTreeSet<_>>().len() > 128
    };
    (8..)
        .filter(is_value)
        .take(3)
        .for_each(|page| flip(&store_of(cluster, at), page * 8192 + 4096));
}

fn rot_log(dir: &Path) {
    let files = std::fs::read_dir(dir).expect("the log").map(|entry| entry.expect("a file").path());
    files
        .filter(|path| path.extension().is_some_and(|it| it == "log"))
        .for_each(|path| flip(&path, 4096 + 40));
}

/// Waits until the member `at` has replaced its store, and prints how long that took.
#[track_caller]
fn wait_for_new_store(cluster: &Cluster, at: usize, what: &str) {
    let begun = Instant::now();
    cluster.wait_for_line(at, "StoreReplaced");
    wait_for_voters(cluster, &[0, 1, 2]);
    println!("{what} is sound again after {:.1} s", begun.elapsed().as_secs_f64());
}

#[test]
fn damaged_store_is_replaced_in_place_while_clients_of_the_others_see_no_error() {
    let mut cluster = start(&[]);
    let (traffic, members) = (traffic(&cluster, &[0, 1]), member_list(&cluster, 0));
    for what in ["a member with a damaged page", "a member with a cut store"] {
        stop(&mut cluster, 2);
        if what.ends_with("page") {
            rot_values(&cluster, 2);
        }
        cluster.launch(2);
        if what.ends_with("store") {
            cluster.wait_ready(2);
            let mut idle = TcpStream::connect(cluster.members[2].client).expect("a connection");
            idle.write_all(b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n").expect("a request");
            idle.read_exact(&mut [0]).expect("a response");
            let store = OpenOptions::new().write(true).open(store_of(&cluster, 2));
            store.and_then(|store| store.set_len(3 * 8192)).expect("the store is cut");
            idle.set_read_timeout(Some(Duration::from_secs(120))).expect("a timeout");
            idle.read_to_end(&mut Vec::new()).expect("the restart closes the connection");
        }
        wait_for_new_store(&cluster, 2, what);
        assert_eq!(ctl_ok(&cluster, 0, "alarm list"), "");
    }
    assert_eq!(member_list(&cluster, 0), members);
    expect_no_errors(traffic);
    block_on(cluster.expect_equal_hashes());
}

#[test]
fn two_damaged_stores_are_replaced_from_the_third() {
    let mut cluster = start(&[]);
    let members = member_list(&cluster, 0);
    ctl_ok(&cluster, 0, "put a 1");
    (1..3).for_each(|at| stop(&mut cluster, at));
    for at in 1..3 {
        let store = store_of(&cluster, at);
        let damaged =
            if at == 1 { std::fs::write(store, [0; 8192]) } else { std::fs::remove_file(store) };
        damaged.expect("the store is overwritten or deleted");
        cluster.launch(at);
    }
    (1..3).for_each(|at| wait_for_new_store(&cluster, at, "a member without a store"));
    let is_kept = |at| cluster.data_dir(at).join("member/aside-store-1").exists();
    assert_eq!([1, 2].map(is_kept), [true, false], "nothing confirms the source");
    assert_eq!(ctl_ok(&cluster, 2, "get a"), "a\n1\n");
    assert_eq!(member_list(&cluster, 0), members);
}

#[test]
fn store_that_does_not_open_is_set_aside_with_the_writes_after_its_checkpoint() {
    let mut cluster = start(&[]);
    let files = cluster.data_dir(2).join("member/ringd");
    eventually("an outline", || files.join("outline").exists().then_some(()));
    eventually("a write", || ctl(&cluster, 2, "put a only-in-the-log").ok());
    cluster.kill(2);
    let sound = std::fs::read(store_of(&cluster, 2)).expect("the store");
    std::fs::write(store_of(&cluster, 2), [0; 8192]).expect("the store is overwritten");
    eventually("a write", || ctl(&cluster, 0, "put b 1").ok());
    cluster.launch(2);
    wait_for_new_store(&cluster, 2, "a member without a store");

    let (aside, restored) =
        (files.with_file_name("aside-store-1"), files.with_file_name("restored"));
    std::fs::write(aside.join("member/ringd/store"), sound).expect("a person mends the store");
    output(ringd().args(["snapshot", "restore"]).arg(aside).arg("--data-dir").arg(&restored))
        .unwrap();
    let store = std::fs::read(restored.join("member/ringd/store")).expect("the restored store");
    assert!(memchr::memmem::find(&store, b"only-in-the-log").is_some());
}

#[test]
fn store_that_was_never_compared_is_kept_after_restarts_of_the_others() {
    let mut cluster = start(&[]);
    for at in [1, 2] {
        stop(&mut cluster, at);
        std::fs::write(store_of(&cluster, at), [0; 8192]).expect("the store is overwritten");
    }
    cluster.launch(2);
    cluster.wait_for_line(2, "StoreReplaced");
    eventually("a write", || ctl(&cluster, 2, "put a 1").ok());
    [0, 2].into_iter().for_each(|at| stop(&mut cluster, at));
    [0, 2].into_iter().for_each(|at| cluster.launch(at));
    eventually("a write", || ctl(&cluster, 2, "put a 2").ok());
    cluster.launch(1);
    wait_for_new_store(&cluster, 1, "the last member");
    assert!(cluster.data_dir(1).join("member/aside-store-1").exists());
}

#[test]
fn member_with_a_damaged_log_is_replaced_on_request_while_clients_of_the_others_see_no_error() {
    let mut cluster = start(&["--ringd-repair=true"]);
    let traffic = traffic(&cluster, &[0, 1]);
    for aside in ["aside", "aside-2", "aside-3"] {
        assert_eq!(ctl_ok(&cluster, 0, "alarm list"), "");
        let old = block_on(cluster.id(2));
        stop(&mut cluster, 2);
        rot_log(&cluster.data_dir(2).join("member/ringd/wal"));
        cluster.launch(2);
        wait_for_successor(&cluster, 2, old, "a member with a damaged log");
        assert!(cluster.data_dir(2).join("member").join(aside).join("member/ringd/store").exists());
    }
    let first = output(ringd().arg("check").arg(cluster.data_dir(2).join("member/aside")));
    assert!(first.unwrap_err().contains("damaged"), "the damaged files are kept");
    wait_for_voters(&cluster, &[0, 1, 2]);
    assert!(ctl_ok(&cluster, 0, "alarm list").ends_with(" alarm:3\n"));
    assert!(cluster.metrics(1).contains("ringd_recent_repairs 3\n"));
    assert!(cluster.metrics(1).contains("ringd_aside_bytes 0\n"));
    assert!(!cluster.metrics(2).contains("ringd_aside_bytes 0\n"));
    assert!(get(&cluster, 0, "/health").contains(" 200 "));
    expect_no_errors(traffic);
    block_on(cluster.expect_equal_hashes());
}

#[test]
fn member_with_a_damaged_log_is_suspended_and_resumes_when_the_log_verifies() {
    let mut cluster = start(&[]);
    let members = member_list(&cluster, 0);
    stop(&mut cluster, 2);
    rot_log(&cluster.data_dir(2).join("member/ringd/wal"));
    cluster.launch(2);
    cluster.wait_for_line(2, "this member is suspended");
    cluster.wait_for_line(2, "ReadAgain");
    assert_eq!(member_list(&cluster, 0), members);
    // The same flip again makes the bytes right.
    rot_log(&cluster.data_dir(2).join("member/ringd/wal"));
    wait_for_voters(&cluster, &[0, 1, 2]);
    assert_eq!(member_list(&cluster, 0), members);
}

#[test]
fn member_whose_log_files_were_deleted_is_suspended_until_they_are_back() {
    let mut cluster = start(&[]);
    let root = cluster.data_dir(2).join("member/ringd");
    eventually("the segment is recorded", || {
        let peers: Value = serde_json::from_slice(&std::fs::read(root.join("peers")).ok()?).ok()?;
        (peers["segment"] != 0).then_some(())
    });
    stop(&mut cluster, 2);
    // The member may have prepared its next segment.
    let files = std::fs::read_dir(root.join("wal")).expect("the log").map(|it| it.unwrap().path());
    let logs: Vec<PathBuf> = files.filter(|it| it.extension() == Some("log".as_ref())).collect();
    let moved = |log: &PathBuf| root.with_file_name(log.file_name().expect("a name"));
    logs.iter().for_each(|log| std::fs::rename(log, moved(log)).expect("moved"));
    let (dir, target) = (cluster.data_dir(2), cluster.data_dir(2).join("etcd"));
    for result in [
        output(ringd().arg("check").arg(&dir)),
        output(ringd().arg("export").arg(&dir).arg(target)),
    ] {
        let error = result.unwrap_err();
        assert!(error.contains("0000000000000001.log is missing"), "{error}");
    }
    cluster.launch(2);
    cluster.wait_for_line(2, "0000000000000001.log is missing");
    logs.iter().for_each(|log| std::fs::rename(moved(log), log).expect("moved back"));
    wait_for_voters(&cluster, &[0, 1, 2]);
}

#[test]
fn members_whose_volumes_appear_late_go_on_with_their_data() {
    let mut managed = Managed::start(3, 3);
    let members = member_list(&managed.cluster, 0);
    let roots = [1, 2].map(|at| managed.cluster.data_dir(at).join("member/ringd"));
    (1..3).for_each(|at| stop(&mut managed.cluster, at));
    roots
        .iter()
        .for_each(|root| std::fs::rename(root, root.with_extension("away")).expect("moved"));
    (1..3).for_each(|at| managed.launch(at));
    (1..3).for_each(|at| managed.wait_for_reason(at, "the majority is lost"));
    roots
        .iter()
        .for_each(|root| std::fs::rename(root.with_extension("away"), root).expect("moved"));
    managed.wait_for_voters(&[0, 1, 2]);
    assert_eq!(member_list(&managed.cluster, 0), members);
}

/// A process without a state restarts in place to delete its files. Meanwhile, the real volume may have been mounted.
#[test]
fn member_that_starts_over_keeps_data_that_has_appeared() {
    let mut managed = Managed::start(1, 1);
    ctl_ok(&managed.cluster, 0, "put kept value");
    stop(&mut managed.cluster, 0);
    let mut command = managed.command(0);
    command.env("_RINGD_REJOIN", "orphaned");
    managed.cluster.launch_as(0, command);
    managed.wait_for_voters(&[0]);
    assert_eq!(ctl_ok(&managed.cluster, 0, "get kept"), "kept\nvalue\n");
}

#[test]
fn only_member_records_its_newest_log_file_too() {
    let cluster = Cluster::start_direct(1, &[]);
    eventually("the segment is recorded", || {
        let peers = std::fs::read(cluster.data_dir(0).join("member/ringd/peers")).ok()?;
        (serde_json::from_slice::<Value>(&peers).ok()?["segment"] == 1).then_some(())
    });
}

#[test]
fn suspended_member_exits_if_its_directory_is_emptied() {
    let mut cluster = start(&[]);
    stop(&mut cluster, 2);
    rot_log(&cluster.data_dir(2).join("member/ringd/wal"));
    cluster.launch(2);
    cluster.wait_for_line(2, "this member is suspended");
    let root = cluster.data_dir(2).join("member/ringd");
    std::fs::rename(&root, cluster.data_dir(2).join("moved")).expect("moved");
    cluster.wait_for_line(2, "has no data");
    assert_eq!(cluster.wait_end(2).code(), Some(1));
    assert!(!root.exists(), "it has created new data");
}

#[test]
fn no_member_is_replaced_and_the_alarm_stays_while_members_differ() {
    let mut managed = Managed::start(3, 3);
    let (members, old) = (member_list(&managed.cluster, 0), block_on(managed.cluster.id(2)));
    crate::repair_command::raise_corrupt(&managed.cluster, 2);
    stop(&mut managed.cluster, 2);
    rot_log(&managed.cluster.data_dir(2).join("member/ringd/wal"));
    managed.launch(2);
    eventually("the leader says why it waits", || {
        let mut lines = (0..2).flat_map(|at| managed.cluster.log(at));
        lines.find(|line| line.contains("no member is replaced while members differ"))
    });
    assert_eq!(member_list(&managed.cluster, 0), members);
    assert!(ctl_ok(&managed.cluster, 0, "alarm disarm").contains("CORRUPT"));
    wait_for_successor(&managed.cluster, 2, old, "the member");
    // Nobody has compared the data that went aside.
    expect_fork_alarm(&managed.cluster);
}

#[test]
fn configuration_from_a_pipe_outlasts_a_restart_in_place() {
    let mut cluster = start(&[]);
    stop(&mut cluster, 2);
    rot_values(&cluster, 2);
    let flags = cluster.command(2);
    let flags: Vec<&str> = flags.get_args().map(|it| it.to_str().expect("UTF-8")).collect();
    let (name, dir) = (&cluster.members[2].name, cluster.data_dir(2));
    let settings = flags.iter().filter_map(|flag| flag.strip_prefix("--")?.split_once('='));
    let settings: String = settings.map(|(key, value)| format!("{key}: {value}\n")).collect();
    let mut piped = Command::new("bash");
    piped.args(["-c", r#"exec "$0" --config-file <(echo "$1")"#]).arg(ringd().get_program());
    piped.arg(format!("name: {name}\ndata-dir: {}\n{settings}", dir.display()));
    // With an empty configuration, a member would make its data directory here.
    piped.current_dir(dir.parent().expect("a folder"));
    cluster.launch_as(2, piped);
    wait_for_new_store(&cluster, 2, "a member with a piped configuration");
}

#[test]
fn rolled_back_member_never_votes_again() {
    let mut cluster = start(&[]);
    let (dir, saved) = (cluster.data_dir(2), TempDir::new().expect("a temporary directory"));
    stop(&mut cluster, 2);
    output(Command::new("cp").arg("-a").arg(dir.join("member")).arg(saved.path())).unwrap();
    cluster.launch(2);
    eventually("a write", || ctl(&cluster, 2, "put a 1").ok());
    stop(&mut cluster, 2);
    std::fs::remove_dir_all(dir.join("member")).expect("removed");
    output(Command::new("cp").arg("-a").arg(saved.path().join("member")).arg(&dir)).unwrap();
    for is_alone in [false, true] {
        if is_alone {
            (0..2).for_each(|at| cluster.kill(at));
        }
        cluster.launch(2);
        cluster.wait_for_line(2, "must never vote again");
        assert_eq!(cluster.wait_end(2).code(), Some(1));
    }
    if let Some(old) = crate::upgrade::binary_or_skip("a retired member under 0.3.0", "b46aeed") {
        cluster.members[2].own_binary = Some(old);
        cluster.launch(2);
        cluster.wait_for_line(2, "it does not contain this member's log");
        assert_eq!(cluster.wait_end(2).code(), Some(1));
        cluster.members[2].own_binary = None;
    }
    // A full disk has no room for this file.
    std::fs::remove_file(dir.join("member/ringd/retired")).expect("removed");
    cluster.launch(2);
    cluster.wait_for_line(2, "must never vote again");
    assert_eq!(cluster.wait_end(2).code(), Some(1));

    output(ringd().arg("check").arg(&dir)).expect("the data can be read");
    let exported = output(ringd().arg("export").arg(&dir).arg(saved.path().join("etcd")));
    assert!(exported.unwrap_err().contains("is retired"));
    for flags in [&["--force-new-cluster".to_owned()][..], &[]] {
        cluster.members[2].own_args = flags.to_vec();
        cluster.run(2);
        eventually("a write", || ctl(&cluster, 2, "put b 1").ok());
        stop(&mut cluster, 2);
    }
}

#[test]
fn member_whose_forced_start_was_interrupted_never_votes_in_its_old_cluster() {
    let mut cluster = start(&[]);
    (0..3).for_each(|at| stop(&mut cluster, at));
    let starts = cluster.data_dir(2).join("member/ringd/wal/starts");
    let (before, begun) = (std::fs::read(&starts).ok(), Instant::now());
    cluster.members[2].own_args = vec!["--force-new-cluster".to_owned()];
    cluster.launch(2);
    while std::fs::read(&starts).ok() == before {
        assert!(begun.elapsed() < Duration::from_secs(120), "the start is not recorded");
        std::thread::sleep(Duration::from_micros(200));
    }
    cluster.kill(2);
    cluster.members[2].own_args.clear();
    cluster.launch(2);
    eventually("it is retired, or alone", || {
        let is_retired = cluster.log(2).iter().any(|it| it.contains("must never vote again"));
        (is_retired || ctl(&cluster, 2, "put a 1").is_ok()).then_some(())
    });
}

#[test]
fn retired_member_with_other_entries_raises_the_alarm_before_it_exits() {
    let mut cluster = start(&[]);
    stop(&mut cluster, 2);
    let terms = serde_json::json!([{ "term": 99, "index": 5, "proposal": null }]);
    let retired = serde_json::json!({ "evidence": "a copy", "may_be_replaced": true, "terms": terms, "index": 1000 });
    std::fs::write(cluster.data_dir(2).join("member/ringd/retired"), retired.to_string())
        .expect("written");
    // The member has stopped before it could record the ID of its history.
    let path = cluster.data_dir(2).join("member/ringd/peers");
    let peers = std::fs::read(&path).expect("read");
    let mut peers: serde_json::Value = serde_json::from_slice(&peers).expect("JSON");
    peers["history"] = 0.into();
    std::fs::write(path, peers.to_string()).expect("written");
    cluster.launch(2);
    assert_eq!(cluster.wait_end(2).code(), Some(1));
    eventually("the alarm", || {
        ctl(&cluster, 0, "alarm list").ok().filter(|it| it.contains("alarm:4"))
    });
}

/// The first member is down with the only copy of a write, which the second one has lost in a rollback. Also
/// returns the first member's ID.
fn forked_cluster() -> (Managed, u64) {
    let mut managed = Managed::start(3, 3);
    let cluster = &mut managed.cluster;
    let id = block_on(cluster.id(0));
    let (dir, saved) = (cluster.data_dir(1).join("member"), cluster.data_dir(1).join("saved"));
    cluster.kill(2);
    eventually("a write of two", || ctl(cluster, 1, "put shared 1").ok());
    cluster.signal(1, libc::SIGSTOP);
    output(Command::new("cp").arg("-a").arg(&dir).arg(&saved)).unwrap();
    cluster.signal(1, libc::SIGCONT);
    eventually("the write", || ctl(cluster, 0, "put only 1").ok());
    cluster.kill(1);
    stop(cluster, 0);
    std::fs::remove_dir_all(&dir)
        .and_then(|()| std::fs::rename(&saved, &dir))
        .expect("rolled back");
    (1..3).for_each(|at| managed.launch(at));
    eventually("a write of the others", || ctl(&managed.cluster, 1, "put new 1").ok());
    (managed, id)
}

fn expect_fork_alarm(cluster: &Cluster) {
    eventually("the alarm", || {
        ctl(cluster, 1, "alarm list").ok().filter(|it| it.contains("alarm:4"))
    });
}

#[test]
fn suspended_member_with_the_only_copy_of_a_write_raises_the_alarm() {
    let (mut managed, _) = forked_cluster();
    rot_log(&managed.cluster.data_dir(0).join("member/ringd/wal"));
    managed.launch(0);
    expect_fork_alarm(&managed.cluster);
}

#[test]
fn removed_member_with_the_only_copy_of_a_write_raises_the_alarm() {
    let (mut managed, id) = forked_cluster();
    eventually("the removal", || ctl(&managed.cluster, 1, &format!("member remove {id:x}")).ok());
    managed.launch(0);
    expect_fork_alarm(&managed.cluster);
}

/// Waits until the store of the first member has the latest start of the member whose log is in `log`.
pub fn wait_for_stored_start(cluster: &mut Cluster, log: &Path) {
    let starts = std::fs::read(log.join("starts")).expect("the starts are beside the log");
    let starts: Value = serde_json::from_slice(&starts[..starts.len() - 4]).expect("JSON");
    let token = starts["tokens"].as_array().and_then(|it| it.last()).expect("a token").to_string();
    eventually("a peer has stored the start", || {
        stop(cluster, 0);
        let store = std::fs::read(store_of(cluster, 0)).expect("the store");
        cluster.run(0);
        std::thread::sleep(Duration::from_secs(1));
        memchr::memmem::find(&store, token.as_bytes())
    });
}

#[test]
fn copy_from_before_the_upgrade_retires_without_a_leader() {
    let Some(old) = crate::upgrade::binary_or_skip("a copy from 0.3.0", "b46aeed") else { return };
    let mut cluster = Cluster::stopped(3, &[]);
    let (dir, saved) = (cluster.data_dir(2).join("member"), cluster.data_dir(2).join("saved"));
    cluster.members[2].own_binary = Some(old);
    (0..3).for_each(|at| cluster.launch(at));
    wait_for_voters(&cluster, &[0, 1, 2]);
    stop(&mut cluster, 2);
    output(Command::new("cp").arg("-a").arg(&dir).arg(&saved)).unwrap();
    cluster.members[2].own_binary = None;
    cluster.run(2);
    wait_for_stored_start(&mut cluster, &dir.join("ringd/wal"));
    stop(&mut cluster, 2);
    cluster.run(2);
    (0..3).for_each(|at| cluster.kill(at));
    std::fs::remove_dir_all(&dir)
        .and_then(|()| std::fs::rename(&saved, &dir))
        .expect("rolled back");
    [0, 2].into_iter().for_each(|at| cluster.launch(at));
    cluster.wait_for_line(2, "is a copy, or was rolled back");
}

#[test]
fn member_whose_log_directory_was_rolled_back_retires_without_a_leader() {
    let (mut cluster, dir) = (Cluster::stopped(3, &[]), TempDir::new().expect("a directory"));
    let (log, saved) = (dir.path().join("log"), dir.path().join("saved"));
    cluster.members[2].own_args = vec![format!("--wal-dir={}", log.display())];
    (0..3).for_each(|at| cluster.launch(at));
    wait_for_voters(&cluster, &[0, 1, 2]);
    stop(&mut cluster, 2);
    output(Command::new("cp").arg("-a").arg(&log).arg(&saved)).unwrap();
    // The store goes back too, as if the member had crashed before a checkpoint. It would otherwise know the start.
    let store = std::fs::read(store_of(&cluster, 2)).expect("the store");
    cluster.run(2);
    wait_for_stored_start(&mut cluster, &log);
    (0..3).for_each(|at| cluster.kill(at));
    std::fs::remove_dir_all(&log)
        .and_then(|()| std::fs::rename(&saved, &log))
        .expect("rolled back");
    std::fs::write(store_of(&cluster, 2), store).expect("the store");
    [0, 2].into_iter().for_each(|at| cluster.launch(at));
    cluster.wait_for_line(2, "is a copy, or was rolled back");
}

#[test]
fn copy_from_before_the_first_snapshot_retires_without_a_leader() {
    let mut cluster = Cluster::start_direct(2, &["--strict-reconfig-check=false"]);
    let (leader, new) = (block_on(cluster.leader()), cluster.prepare_joining("m2"));
    let url = cluster.members[new].peer_url();
    ctl_ok(&cluster, 1 - leader, &format!("member add m2 --learner --peer-urls={url}"));
    cluster.kill(leader);
    cluster.launch(new);
    let (dir, saved) = (cluster.data_dir(new), cluster.data_dir(leader).join("saved"));
    eventually("its start", || dir.join("member/ringd/wal/starts").exists().then_some(()));
    cluster.kill(new);
    output(Command::new("cp").arg("-a").arg(&dir).arg(&saved)).unwrap();

    [leader, new].into_iter().for_each(|at| cluster.launch(at));
    let has_served = |member: &Value| member["clientURLs"].is_array();
    eventually("it serves", || {
        let served = member_list(&cluster, 1 - leader).into_iter().filter(has_served);
        (served.count() == 3).then_some(())
    });
    [leader, new].into_iter().for_each(|at| cluster.kill(at));
    std::fs::remove_dir_all(&dir)
        .and_then(|()| std::fs::rename(&saved, &dir))
        .expect("rolled back");
    cluster.launch(new);
    cluster.wait_for_line(new, "has seen its member serve");
    assert!(!cluster.wait_end(new).success());
}

#[test]
fn copy_from_before_the_cluster_grew_raises_an_alarm() {
    let mut managed = Managed::start(3, 1);
    let dir = managed.cluster.data_dir(0);
    let (dir, saved) = (dir.join("member"), dir.join("saved"));
    managed.cluster.signal(0, libc::SIGTERM);
    managed.cluster.wait_end(0);
    output(Command::new("cp").arg("-a").arg(&dir).arg(&saved)).unwrap();
    (managed.size, managed.listed) = (3, 3);
    managed.launch_first();
    managed.wait_for_voters(&[0, 1, 2]);
    managed.cluster.kill(0);
    eventually("a write of the others", || ctl(&managed.cluster, 1, "put a 1").ok());
    std::fs::remove_dir_all(&dir)
        .and_then(|()| std::fs::rename(&saved, &dir))
        .expect("rolled back");
    (1..3).for_each(|at| managed.cluster.signal(at, libc::SIGSTOP));
    managed.launch(0);
    eventually("a write of the copy", || ctl(&managed.cluster, 0, "put b 1").ok());
    (1..3).for_each(|at| managed.cluster.signal(at, libc::SIGCONT));
    for at in [1, 0] {
        eventually("the alarm", || {
            ctl(&managed.cluster, at, "alarm list").ok().filter(|it| it.contains("alarm:4"))
        });
    }
}

#[test]
fn copy_beside_its_running_original_retires_even_if_it_cannot_record_its_start() {
    let mut managed = Managed::start(4, 3);
    fill(&managed.cluster);
    let (members, copy) = (member_list(&managed.cluster, 0), managed.cluster.data_dir(3));
    managed.cluster.signal(2, libc::SIGSTOP);
    output(Command::new("cp").arg("-aT").arg(managed.cluster.data_dir(2)).arg(&copy)).unwrap();
    managed.cluster.signal(2, libc::SIGCONT);
    managed.wait_for_voters(&[0, 1, 2]);
    // This makes the write of the file fail, as a full disk does.
    std::fs::create_dir(copy.join("member/ringd/wal/starts.tmp")).expect("a folder");
    managed.cluster.members[3].own_data_dir = Some(copy);
    managed.cluster.members[3].name = "m2".to_owned();
    managed.launch(3);
    managed.cluster.wait_for_line(3, "could not record this start");
    managed.wait_for_reason(3, "is a copy");
    ctl_ok(&managed.cluster, 2, "put a 1");
    assert_eq!(member_list(&managed.cluster, 0), members);
}

#[test]
fn member_with_a_separate_log_directory_is_repaired() {
    let mut managed = Managed::stopped(3, 3);
    for at in 0..3 {
        managed.flags = vec![format!("--wal-dir={}", managed.path(&format!("log{at}")).display())];
        managed.launch(at);
    }
    managed.wait_for_voters(&[0, 1, 2]);
    let old = block_on(managed.cluster.id(2));
    stop(&mut managed.cluster, 2);
    rot_log(&managed.path("log2"));
    managed.launch(2);
    wait_for_successor(&managed.cluster, 2, old, "the member");
    assert!(managed.path("log2/aside/format").exists());

    std::fs::remove_dir_all(managed.cluster.data_dir(2).join("member/aside")).expect("removed");
    let old = block_on(managed.cluster.id(2));
    stop(&mut managed.cluster, 2);
    rot_log(&managed.path("log2"));
    managed.launch(2);
    wait_for_successor(&managed.cluster, 2, old, "the member");
    assert!(["aside", "aside-2"].iter().all(|it| managed.path("log2").join(it).exists()));
}

#[test]
fn flag_turns_repairs_off() {
    let mut cluster = start(&["--ringd-repair=false"]);
    [1, 2].into_iter().for_each(|at| stop(&mut cluster, at));
    rot_values(&cluster, 1);
    rot_log(&cluster.data_dir(2).join("member/ringd/wal"));
    [1, 2].into_iter().for_each(|at| cluster.launch(at));
    assert_eq!(cluster.wait_end(2).code(), Some(1));
    cluster.wait_for_line(1, "raising the CORRUPT alarm");
}
