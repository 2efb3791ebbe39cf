//! Replacement and resizing.

use super::*;

#[test]
fn emptied_member_is_replaced_while_clients_of_the_others_see_no_error() {
    let mut managed = Managed::start(3, 3);
    fill(&managed.cluster);
    let traffic = traffic(&managed.cluster, &[0, 1]);
    for (leader, what) in [(0, "an emptied follower"), (2, "an emptied leader")] {
        let cluster = &managed.cluster;
        let (old, command) =
            (block_on(cluster.id(2)), format!("move-leader {:x}", block_on(cluster.id(leader))));
        eventually("the leader moves", || ctl(cluster, block_on(cluster.leader()), &command).ok());
        managed.wipe(2);
        managed.launch(2);
        wait_for_successor(&managed.cluster, 2, old, what);
        managed.wait_for_voters(&[0, 1, 2]);
    }
    expect_no_errors(traffic);
    block_on(managed.cluster.expect_equal_hashes());
}

#[test]
fn cluster_is_resized_in_both_directions_under_load() {
    let mut managed = Managed::start(7, 3);
    let traffic = traffic(&managed.cluster, &[0]);
    (3..7).for_each(|at| managed.launch(at));
    managed.wait_for_reason(6, "waiting as a spare");
    for size in [5, 3, 1, 7, 1, 3] {
        managed.resize(&size.to_string(), "50s").unwrap();
        managed.wait_for_voters(&(0..size).collect::<Vec<_>>());
        // The next resize takes the first spares that the leader knows of.
        (size..7).for_each(|at| managed.wait_for_reason(at, "waiting as a spare"));
    }
    expect_no_errors(traffic);
    // The data that a removed member has set aside is a data directory.
    output(ringd().arg("check").arg(managed.cluster.data_dir(1).join("member/aside"))).unwrap();

    managed.cluster.kill(1);
    assert!(
        managed.resize("m1", "3s").unwrap_err().contains("must be healthy voters; waiting for m1")
    );
    assert_eq!(member_list(&managed.cluster, 0).len(), 3, "stopping a member does not remove it");
    managed.launch(1);
    managed.wait_for_voters(&[1]);
}

#[test]
fn size_follows_the_flag_once_all_members_have_it() {
    let mut managed = Managed::start(3, 1);
    (managed.size, managed.listed) = (3, 3);
    (1..3).for_each(|at| managed.launch(at));
    managed.wait_for_reason(1, "has the wanted size of 1");
    managed.cluster.kill(0);
    managed.launch(0);
    managed.wait_for_voters(&[0, 1, 2]);
}

#[test]
fn members_find_each_other_after_all_addresses_have_changed() {
    let mut managed = Managed::start(3, 3);
    ctl_ok(&managed.cluster, 0, "put a 1");
    (0..3).for_each(|at| managed.cluster.kill(at));
    // Each member gets the addresses of the next one.
    let dirs: Vec<PathBuf> = (0..3).map(|at| managed.cluster.data_dir(at)).collect();
    for (at, member) in managed.cluster.members.iter_mut().enumerate() {
        (member.name, member.own_data_dir) =
            (format!("m{}", (at + 1) % 3), Some(dirs[(at + 1) % 3].clone()));
    }
    managed.launch_first();
    eventually("the list has the new addresses", || {
        let is_current = |listed: &&Value| {
            let at = managed.cluster.members.iter().position(|it| listed["name"] == *it.name);
            at.is_some_and(|at| listed["peerURLs"][0] == managed.peer_url(at))
        };
        (member_list(&managed.cluster, 0).iter().filter(is_current).count() == 3).then_some(())
    });
    assert_eq!(ctl_ok(&managed.cluster, 0, "get a"), "a\n1\n");
}

#[test]
fn lost_majority_is_reported_and_repaired_only_on_request() {
    let mut managed = Managed::start(3, 3);
    ctl_ok(&managed.cluster, 2, "put a 1");
    (0..2).for_each(|at| managed.wipe(at));
    (0..2).for_each(|at| managed.launch(at));
    (0..3).for_each(|at| managed.wait_for_reason(at, "the majority is lost: 2 of 3 voters"));
    managed.cluster.wait_for_line(2, "the majority is lost");

    managed.cluster.signal(2, libc::SIGTERM);
    managed.cluster.wait_end(2);
    managed.wait_for_reason(0, "(connection refused)");
    managed.flags = vec!["--force-new-cluster".to_owned()];
    managed.launch(2);
    managed.wait_for_voters(&[0, 1, 2]);
    assert_eq!(ctl_ok(&managed.cluster, 0, "get a"), "a\n1\n");

    // The process still has the flag when it restarts in place with a new store.
    let members = member_list(&managed.cluster, 0);
    let endpoint = format!("--endpoints={}", managed.cluster.members[0].client);
    eventually("the store is replaced", || {
        output(ringd().args(["repair", "m2", "--from=m0", "--yes", &endpoint])).ok()
    });
    managed.cluster.wait_for_line(2, "StoreReplaced");
    managed.wait_for_voters(&[0, 1, 2]);
    assert_eq!(member_list(&managed.cluster, 2), members);
}

#[test]
fn mistaken_flags_and_directories_change_nothing() {
    let mut managed = Managed::start(4, 3);
    let members = member_list(&managed.cluster, 0);
    super::repair::stop(&mut managed.cluster, 2);
    let file = managed.file("wal-dir", "a file");
    std::fs::create_dir(managed.path("log")).unwrap();
    let segments = std::fs::read_dir(managed.cluster.data_dir(2).join("member/ringd/wal")).unwrap();
    for segment in segments.map(Result::unwrap) {
        std::fs::write(managed.path("log").join(segment.file_name()), "").unwrap();
    }
    // A process that has waited before is no less careful.
    managed.launch(3);
    managed.wait_for_reason(3, "waiting as a spare");
    managed.cluster.kill(3);
    for (at, flag, error) in [
        (2, "--force-new-cluster".to_owned(), "the majority is not lost (running: m0, m1)"),
        (2, "--name=other".to_owned(), "belongs to the member m2, not to other"),
        (2, file, "cannot be used"),
        (3, format!("--wal-dir={}", managed.path("log").display()), "the log of another member"),
    ] {
        managed.flags = vec![flag];
        managed.launch(at);
        managed.cluster.wait_for_line(at, error);
        assert_eq!(managed.cluster.wait_end(at).code(), Some(1));
    }
    managed.flags.clear();
    managed.launch(2);
    managed.wait_for_voters(&[0, 1, 2]);
    assert_eq!(member_list(&managed.cluster, 0), members);
}

#[test]
fn members_keep_their_data_if_another_was_forced_while_they_were_down() {
    let mut managed = Managed::start(3, 3);
    super::repair::stop(&mut managed.cluster, 0);
    eventually("a write", || ctl(&managed.cluster, 1, "put a 1").ok());
    for at in 1..3 {
        let path = managed.cluster.data_dir(at).join("member/ringd/peers");
        let peers = || serde_json::from_slice::<Value>(&std::fs::read(&path).ok()?).ok();
        eventually("the history is recorded", || peers().filter(|it| it["history"] != 0));
        managed.cluster.kill(at);
    }
    managed.flags = vec!["--force-new-cluster".to_owned()];
    managed.launch(0);
    managed.wait_for_voters(&[0]);
    managed.flags.clear();
    managed.launch(1);
    managed.wait_for_reason(1, "was continued with --force-new-cluster");
    managed.launch(2);
    managed.wait_for_reason(2, "was continued with --force-new-cluster");
    assert_eq!(member_list(&managed.cluster, 0).len(), 1);
    assert!(!managed.cluster.data_dir(1).join("member/aside").exists());
    managed.cluster.wait_for_line(0, "has entries that this cluster has lacked");

    // The old majority does not come back by itself, even without the forced member.
    (0..3).for_each(|at| managed.cluster.kill(at));
    (1..3).for_each(|at| managed.launch(at));
    (1..3).for_each(|at| managed.wait_for_reason(at, "(earlier, the cluster was continued"));
    managed.launch(0);
    eventually("an alarm is disarmed", || {
        ctl(&managed.cluster, 0, "alarm disarm").ok().filter(|it| it.contains("alarm:4"))
    });
    eventually("the alarm again", || {
        ctl(&managed.cluster, 0, "alarm list").ok().filter(|it| !it.is_empty())
    });
    managed.cluster.kill(0);
    for at in 1..3 {
        managed.cluster.kill(at);
        std::fs::remove_file(managed.cluster.data_dir(at).join("member/joining")).expect("removed");
        managed.launch(at);
    }
    eventually("the old data", || {
        ctl(&managed.cluster, 1, "get a").ok().filter(|it| it == "a\n1\n")
    });

    (1..3).for_each(|at| managed.wipe(at));
    managed.launch(0);
    (1..3).for_each(|at| managed.launch(at));
    managed.wait_for_voters(&[0, 1, 2]);
}
