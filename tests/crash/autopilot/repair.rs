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

#[test]
fn damaged_member_is_repaired_while_clients_of_the_others_see_no_error() {
    let mut cluster = start(&[]);
    let traffic = traffic(&cluster, &[0, 1]);
    for what in
        ["a member with a damaged page", "a member with a damaged log", "a member with a cut store"]
    {
        assert_eq!(ctl(&cluster, 0, "alarm list").unwrap(), "");
        let old = block_on(cluster.id(2));
        stop(&mut cluster, 2);
        match what {
            _ if what.ends_with("page") => rot_values(&cluster, 2),
            _ if what.ends_with("log") => rot_log(&cluster.data_dir(2).join("member/ringd/wal")),
            _ => {}
        }
        cluster.launch(2);
        if what.ends_with("store") {
            cluster.wait_ready(2);
            let store = OpenOptions::new().write(true).open(store_of(&cluster, 2));
            store.and_then(|store| store.set_len(3 * 8192)).expect("the store is cut");
        }
        wait_for_successor(&cluster, 2, old, what);
        let aside = output(ringd().arg("check").arg(cluster.data_dir(2).join("member/aside")));
        assert!(aside.is_err(), "the damaged files are kept: {aside:?}");
    }
    wait_for_voters(&cluster, &[0, 1, 2]);
    assert!(ctl(&cluster, 0, "alarm list").unwrap().ends_with(" alarm:3\n"));
    assert!(cluster.metrics(1).contains("ringd_recent_repairs 3\n"));
    assert!(get(&cluster, 0, "/health").contains(" 200 "));
    expect_no_errors(traffic);
    block_on(cluster.expect_equal_hashes());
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
}

#[test]
fn damaged_member_keeps_its_vote_until_the_others_are_a_majority() {
    let mut cluster = start(&[]);
    let old = block_on(cluster.id(2));
    [1, 2].into_iter().for_each(|at| stop(&mut cluster, at));
    rot_values(&cluster, 2);
    cluster.launch(2);
    eventually("CORRUPT is raised", || {
        ctl(&cluster, 0, "alarm list").ok().filter(|it| it.contains("CORRUPT"))
    });
    assert_eq!(block_on(cluster.id(2)), old);

    cluster.launch(1);
    wait_for_successor(&cluster, 2, old, "the member");
    ctl(&cluster, 2, "put a 1").unwrap();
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
