//! When a cluster is founded, and from what.

use ringd::tls::authority::Order;

use super::*;
use crate::tls::{HERE, Pki};

#[test]
fn cluster_is_founded_only_when_all_first_members_say_that_they_are_empty() {
    let mut managed = Managed::stopped(3, 3);
    (0..2).for_each(|at| managed.launch(at));
    let third = managed.peer_url(2);
    managed.wait_for_reason(0, &format!("waiting for {third} (connection refused)"));
    managed.cluster.wait_for_line(0, &third);
    assert!(get(&managed.cluster, 0, "/livez").contains(" 200 "));
    assert!(managed.cluster.metrics(0).contains("ringd_waiting_to_join 1"));
    assert!(ctl(&managed.cluster, 0, "put a 1").is_err());

    // A peer with another secret is silent.
    let other =
        managed.file("ringd-join-secret-file", "the secret of another cluster, which is longer");
    let own = std::mem::replace(&mut managed.credentials, vec![other]);
    managed.launch(2);
    managed.wait_for_reason(0, "do all have the same secret");
    managed.cluster.signal(2, libc::SIGTERM);
    assert!(managed.cluster.wait_end(2).success());

    managed.credentials = own;
    managed.launch(2);
    managed.wait_for_voters(&[0, 1, 2]);
    assert!(managed.cluster.metrics(0).contains("ringd_cluster_wanted_size 3"));
}

#[test]
fn members_with_certificates_create_the_root_user_before_they_serve() {
    let (mut managed, mut pki) = (Managed::stopped(3, 3), Pki::new());
    pki.issue("peer", &Order::new("peer", HERE));
    managed.credentials = pki.mutual("peer");
    managed.flags = vec![
        managed.file("ringd-root-password-file", "opensesame\r\n"),
        "--bcrypt-cost=4".to_owned(),
    ];
    managed.launch_first();
    managed.cluster.wait_ready(1);
    assert!(ctl(&managed.cluster, 1, "put a 1").unwrap_err().contains("user name is empty"));
    ctl_ok(&managed.cluster, 1, "--user=root:opensesame put a 1");
    assert!(managed.resize("3", "30s").unwrap().contains("the members are m0, m1, m2"));
}

#[test]
fn dns_name_leads_to_the_peers() {
    let mut managed = Managed::stopped(1, 1);
    managed.flags = vec!["--ringd-peers=localhost".to_owned()];
    managed.launch(0);
    managed.wait_for_voters(&[0]);
}

#[test]
fn empty_members_restore_the_backup_only_if_a_flag_allows_it() {
    let mut managed = Managed::stopped(3, 3);
    let url = format!("file://{}", managed.path("archive").display());
    managed.flags = vec![format!("--ringd-backup-url={url}")];
    let write_and_destroy = |managed: &mut Managed, key: &str| {
        let list = || output(ringd().args(["backup", "list", &url])).unwrap_or_default();
        // An earlier timeline may end at the same revision.
        let earlier = list();
        managed.launch_first();
        managed.wait_for_voters(&[0, 1, 2]);
        let put = ctl_ok(&managed.cluster, 1, &format!("put {key} 1 -w json"));
        let revision = &serde_json::from_str::<Value>(&put).unwrap()["header"]["revision"];
        let ends = |list: &str| list.matches(&format!(" to {revision}\n")).count();
        eventually("the write is archived", || (ends(&list()) > ends(&earlier)).then_some(()));
        let keys = ctl_ok(&managed.cluster, 2, "get --prefix k --keys-only");
        (0..3).for_each(|at| managed.wipe(at));
        keys.split_whitespace().collect::<String>()
    };
    assert_eq!(write_and_destroy(&mut managed, "k1"), "k1");

    // The second time, the first founder's volume is not mounted.
    let unmounted = format!("file://{}", managed.path("unmounted").display());
    for first_url in [&url, &unmounted] {
        for at in 0..3 {
            managed.flags =
                vec![format!("--ringd-backup-url={}", if at == 0 { first_url } else { &url })];
            managed.launch(at);
        }
        for at in 0..3 {
            managed.cluster.wait_for_line(at, "give --ringd-restore-backup=latest");
            assert_eq!(managed.cluster.wait_end(at).code(), Some(1));
        }
    }

    let if_present = "--ringd-restore-backup=if-present".to_owned();
    for (at, url) in [&unmounted, &url, &url].into_iter().enumerate() {
        managed.flags = vec![format!("--ringd-backup-url={url}"), if_present.clone()];
        managed.launch(at);
    }
    managed.wait_for_reason(0, "needs the same backup");
    (0..3).for_each(|at| managed.wipe(at));
    managed.flags.pop();

    managed.flags.push("--ringd-restore-backup=latest".to_owned());
    assert_eq!(write_and_destroy(&mut managed, "k2"), "k1k2");
    assert_eq!(write_and_destroy(&mut managed, "k3"), "k1k2k3", "the newest of two timelines");
    managed.flags.push("--ringd-restore-backup=none".to_owned());
    assert_eq!(write_and_destroy(&mut managed, "k4"), "k4");

    managed.flags.pop();
    managed.launch_first();
    managed.cluster.wait_for_line(0, "timelines that do not follow each other");
}

#[test]
fn founders_restore_a_time_or_a_revision_only_if_all_name_the_same() {
    let mut managed = Managed::stopped(3, 3);
    let url = format!("file://{}", managed.path("archive").display());
    let backs_up = format!("--ringd-backup-url={url}");
    managed.flags = vec![backs_up.clone()];
    managed.launch_first();
    managed.wait_for_voters(&[0, 1, 2]);
    let timelines = [2, 3, 4].map(|revision| {
        ctl_ok(&managed.cluster, 1, &format!("put k {revision}"));
        eventually("the write is archived", || {
            let list: Value = serde_json::from_str(
                &output(ringd().args(["backup", "list", "--json", &url])).ok()?,
            )
            .ok()?;
            Some(list["timelines"][0].clone())
                .filter(|it| it["ranges"][0]["last_revision"] == revision)
        })
    });
    let [id, time] = [&timelines[1]["id"], &timelines[1]["ranges"][0]["last_time"]]
        .map(|it| it.as_str().expect("a text"));
    let flags = |moment: &str| {
        vec![
            backs_up.clone(),
            format!("--ringd-restore-backup={id}"),
            format!("--ringd-restore-to-{moment}"),
            // The chart names a key after the end of the encryption too.
            "--ringd-backup-recipients=none".to_owned(),
            "--ringd-backup-identity-file=missing.key".to_owned(),
        ]
    };
    (0..3).for_each(|at| managed.wipe(at));
    for (at, moment) in ["revision=4", "revision=2", "revision=2"].into_iter().enumerate() {
        managed.flags = flags(moment);
        managed.launch(at);
    }
    managed.wait_for_reason(0, "and moment");
    (0..3).for_each(|at| managed.wipe(at));
    managed.flags =
        [flags("revision=2"), vec!["--ringd-restore-range=00000001-9".to_owned()]].concat();
    managed.launch_first();
    managed.cluster.wait_for_line(0, "there is no such range");
    for (moment, wanted) in [("revision=2", "k\n2\n"), (&format!("time={time}"), "k\n3\n")] {
        (0..3).for_each(|at| managed.wipe(at));
        managed.flags = flags(moment);
        managed.launch_first();
        managed.wait_for_voters(&[0, 1, 2]);
        (0..3).for_each(|at| assert_eq!(ctl_ok(&managed.cluster, at, "get k"), wanted));
    }
    managed.cluster.kill(0);
    managed.launch(0);
    managed.cluster.wait_for_line(0, "so it restores nothing");
}

#[test]
fn founders_with_a_moment_do_not_follow_a_release_that_ignores_it() {
    let Some(old) = crate::upgrade::binary_or_skip("a founder of 0.3.0", "b46aeed") else { return };
    let mut managed = Managed::stopped(3, 3);
    let url = format!("--ringd-backup-url=file://{}", managed.path("archive").display());
    managed.flags = vec![url, "--ringd-restore-backup=latest".to_owned()];
    managed.cluster.members[0].own_binary = Some(old);
    managed.launch(0);
    managed.flags.push("--ringd-restore-to-revision=2".to_owned());
    (1..3).for_each(|at| managed.launch(at));
    managed.wait_for_reason(1, "and moment");
    managed.wait_for_reason(0, "to find the same first members");
}

#[test]
fn latest_waits_for_a_backup_and_if_present_does_not() {
    let mut managed = Managed::stopped(1, 1);
    let url = format!("--ringd-backup-url=file://{}", managed.path("archive").display());
    managed.flags = vec![url.clone(), "--ringd-restore-backup=latest".to_owned()];
    managed.launch(0);
    managed.wait_for_reason(0, "waiting for the backup: it has no data");
    managed.cluster.kill(0);
    managed.flags = vec![url, "--ringd-restore-backup=if-present".to_owned()];
    managed.launch(0);
    managed.wait_for_voters(&[0]);
}

#[test]
fn first_founder_without_a_backup_founds_no_empty_cluster_for_members_that_have_one() {
    let mut managed = Managed::stopped(3, 3);
    managed.launch(0);
    let url = format!("--ringd-backup-url=file://{}", managed.path("archive").display());
    managed.flags = vec![url];
    (1..3).for_each(|at| managed.launch(at));
    managed.wait_for_reason(0, "needs the same backup and the same --ringd-restore-backup");
    // The others have named their founders by now, and only withhold that from the first.
    managed.wait_for_reason(1, "to found the cluster");
    managed.wait_for_reason(0, "to find the same first members");
}

#[test]
fn request_to_join_that_cannot_be_read_founds_no_cluster() {
    let mut managed = Managed::stopped(1, 1);
    // Reading a directory fails.
    std::fs::create_dir_all(managed.cluster.data_dir(0).join("member/joining"))
        .expect("a directory");
    managed.launch(0);
    managed.cluster.wait_for_line(0, "member/joining: ");
    std::fs::remove_dir(managed.cluster.data_dir(0).join("member/joining")).expect("it is empty");
    assert!(!managed.cluster.wait_end(0).success());
    std::fs::write(managed.cluster.data_dir(0).join("member/joining"), "{").expect("a file");
    managed.launch(0);
    managed.cluster.wait_for_line(0, "member/joining in the data directory is damaged");
}

#[test]
fn second_cluster_with_the_same_secret_raises_alarms_that_stop_only_the_smaller_one() {
    let mut managed = Managed::start(3, 3);
    ctl_ok(&managed.cluster, 1, "put a 1");
    (1..3).for_each(|at| managed.cluster.kill(at));
    managed.wipe(0);
    (managed.size, managed.listed) = (1, 1);
    managed.launch(0);
    managed.wait_for_voters(&[0]);
    (managed.size, managed.listed) = (3, 3);
    (1..3).for_each(|at| managed.launch(at));
    for (at, alarm) in [(0, "alarm:4"), (0, "CORRUPT"), (1, "alarm:4")] {
        eventually(alarm, || {
            ctl(&managed.cluster, at, "alarm list").ok().filter(|it| it.contains(alarm))
        });
    }
    ctl_ok(&managed.cluster, 1, "put b 1");
    assert_eq!(ctl_ok(&managed.cluster, 2, "get a"), "a\n1\n");
    assert!(ctl(&managed.cluster, 0, "put b 1").is_err());
}

#[test]
fn replaced_first_member_that_founds_again_with_its_old_flags_raises_an_alarm() {
    let mut cluster = Cluster::stopped_at(&[free_ports()], &["--strict-reconfig-check=false"]);
    let add = |cluster: &Cluster, through: usize, at: usize| {
        let (name, url) = (&cluster.members[at].name, cluster.members[at].peer_url());
        ctl_ok(cluster, through, &format!("member add {name} --peer-urls={url}"));
    };
    cluster.run(0);
    for name in ["m1", "m2"] {
        let at = cluster.prepare_joining(name);
        add(&cluster, 0, at);
        cluster.run(at);
    }
    let first_id = block_on(cluster.id(0));
    cluster.kill(0);
    std::fs::remove_dir_all(cluster.data_dir(0)).expect("removed");
    eventually("a write of the others", || ctl(&cluster, 1, "put a 1").ok());
    ctl_ok(&cluster, 1, &format!("member remove {first_id:x}"));
    add(&cluster, 1, 0);
    cluster.run(0);
    eventually("the alarm", || ctl(&cluster, 1, "alarm list").ok()?.find("alarm:4"));
}

/// The third member runs release 0.3.0, and is down while the others meet a second cluster. With `is_rolled_back`, it has
/// run this release in between.
fn meet_second_cluster_during_upgrade(is_rolled_back: bool) {
    let Some(old) = crate::upgrade::binary_or_skip("a stopped 0.3.0", "b46aeed") else { return };
    let mut managed = Managed::stopped(4, 3);
    let restart = |managed: &mut Managed, at: usize, binary: Option<&PathBuf>| {
        if managed.cluster.runs(at) {
            managed.cluster.kill(at);
        }
        managed.cluster.members[at].own_binary = binary.cloned();
        managed.launch(at);
    };
    let write = |managed: &Managed, at: usize| {
        eventually("a write", || ctl(&managed.cluster, at, "put a 1").ok());
    };
    let wait_for_peers = |managed: &Managed, at: usize, text: &str| {
        let path = managed.cluster.data_dir(at).join("member/ringd/peers");
        eventually(text, || std::fs::read_to_string(&path).ok().filter(|it| it.contains(text)));
    };
    let first = (!is_rolled_back).then_some(&old);
    (0..3).for_each(|at| restart(&mut managed, at, first));
    (0..3).for_each(|at| write(&managed, at));
    (0..2).for_each(|at| wait_for_peers(&managed, at, "urls"));
    if is_rolled_back {
        restart(&mut managed, 2, Some(&old));
        (0..2).for_each(|at| wait_for_peers(&managed, at, "earlier_members"));
    }
    (0..3).for_each(|at| managed.cluster.kill(at));
    (0..2).for_each(|at| restart(&mut managed, at, None));
    write(&managed, 0);

    (managed.size, managed.flags) = (1, vec![format!("--ringd-peers={}", managed.peer_url(3))]);
    managed.launch(3);
    managed.wait_for_voters(&[3]);
    (managed.size, managed.flags) = (3, Vec::new());
    restart(&mut managed, 3, None);
    let alarms = |managed: &Managed| ctl(&managed.cluster, 0, "alarm list").unwrap_or_default();
    let raised = eventually("an alarm", || Some(alarms(&managed)).filter(|it| !it.is_empty()));
    assert!(raised.contains("alarm:3") && !raised.contains("alarm:4"), "{raised}");
    managed.launch(2);
    eventually("0.3.0 is healthy", || {
        get(&managed.cluster, 2, "/health").contains(" 200 ").then_some(())
    });

    restart(&mut managed, 2, None);
    eventually("type 4 after the upgrade", || alarms(&managed).contains("alarm:4").then_some(()));
}

#[test]
fn member_that_has_missed_the_upgrade_stays_healthy_beside_a_second_cluster() {
    meet_second_cluster_during_upgrade(false);
}

#[test]
fn member_that_was_rolled_back_to_release_0_3_stays_healthy_beside_a_second_cluster() {
    meet_second_cluster_during_upgrade(true);
}
