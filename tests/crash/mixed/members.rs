//! Membership changes and leadership transfers in clusters of ringd and etcd members.

use std::path::Path;

use ringd::proto::authpb::Permission;
use ringd::proto::etcdserverpb as pb;
use ringd::tls::authority::Order;

use super::{NEWEST, NO_WAITING, RINGD, V3_4, etcd, eventually, with_each_release};
use crate::cluster::Cluster;
use crate::tls::{HERE, Pki};
use crate::{block_on, rounds};

fn join_follow_lead_and_leave(mut cluster: Cluster, etcd: &Path) {
    cluster.expect_service();
    let ringd = cluster.join(0, RINGD);
    cluster.expect_service();
    cluster.move_leader(ringd);
    cluster.expect_service();
    let second = cluster.join(ringd, Some(etcd));
    cluster.expect_service();
    assert_eq!(cluster.counted(ringd, "ringd_peer_kind{Kind=\"etcd\""), 2.0);
    for leader in [second, ringd] {
        cluster.move_leader(leader);
        cluster.expect_service();
    }
    // An etcd member publishes its attributes at each start, here through a ringd leader.
    cluster.kill(second);
    cluster.run(second);
    cluster.expect_service();
    cluster.remove(0, ringd);
    cluster.move_leader(second);
    cluster.expect_service();
}

with_each_release!(ringd_and_etcd_members_join_follow_and_lead_each_other);
fn ringd_and_etcd_members_join_follow_and_lead_each_other(etcd: &Path) {
    join_follow_lead_and_leave(Cluster::stopped(1, &[NO_WAITING]).run_by(etcd), etcd);
}

with_each_release!(ringd_and_etcd_members_communicate_over_peer_tls);
fn ringd_and_etcd_members_communicate_over_peer_tls(etcd: &Path) {
    let mut pki = Pki::new();
    pki.issue("member", &Order::new("member", HERE));
    let tls = pki.mutual("member");
    let args: Vec<&str> = tls.iter().map(String::as_str).chain([NO_WAITING]).collect();
    join_follow_lead_and_leave(Cluster::stopped_secure(1, &args).run_by(etcd), etcd);
}

#[test]
fn etcd_members_join_cluster_bootstrapped_by_ringd() {
    let Some(etcd) = etcd(NEWEST) else { return };
    let mut cluster = Cluster::stopped_secure(1, &[NO_WAITING, "--peer-auto-tls"]);
    cluster.run(0);
    cluster.expect_service();
    let first = cluster.join(0, Some(&etcd));
    // The etcd follower forwards these promotions to the ringd leader.
    let second = cluster.join(first, Some(&etcd));
    cluster.join(first, RINGD);
    cluster.expect_service();
    cluster.remove(0, first);
    cluster.remove(0, second);
    cluster.wait_for_line(0, "the last etcd member has left");
    cluster.expect_service();
}

#[test]
fn member_whose_state_is_only_in_its_log_can_force_a_new_cluster() {
    let Some(etcd) = etcd(NEWEST) else { return };
    let mut cluster = Cluster::stopped(1, &[NO_WAITING]).run_by(&etcd);
    let ringd = cluster.join(0, RINGD);
    cluster.expect_service();
    // The only checkpoint is from before the member received any entry.
    cluster.kill(ringd);
    cluster.kill(0);
    cluster.members[ringd].own_args.push("--force-new-cluster".to_owned());
    cluster.run(ringd);
    assert_eq!(cluster.roles(ringd).len(), 1);
}

#[test]
fn ringd_refuses_to_join_etcd_3_4_which_would_crash() {
    let Some(etcd) = etcd(V3_4) else { return };
    let mut cluster = Cluster::stopped(1, &[]).run_by(&etcd);
    let learner = cluster.add_learner(0, RINGD);
    cluster.launch(learner);
    cluster.wait_for_line(learner, "upgrade the cluster to 3.5 first");
    assert!(!cluster.wait_end(learner).success() && !cluster.has_exited(0));
}

with_each_release!(lagging_learner_cannot_be_promoted_through_any_member);
fn lagging_learner_cannot_be_promoted_through_any_member(etcd: &Path) {
    let mut cluster = Cluster::mixed(etcd, &[NO_WAITING]);
    let learner = cluster.add_learner(1, RINGD);
    let request = pb::MemberPromoteRequest { id: cluster.listed_id(0, learner) };
    for leader in [1, 0] {
        cluster.move_leader(leader);
        // Ask each member twice, because etcd reuses its connection for the second forwarded request.
        for at in [0, 1, 2, 0, 1, 2] {
            let reply = cluster.call(at, "Cluster/MemberPromote", &request);
            assert!(reply.text().contains("in sync with leader"), "{leader} {at}: {reply:?}");
        }
    }
    cluster.run(learner);
    let response = eventually("the promotion", || {
        let reply = cluster.call(1, "Cluster/MemberPromote", &request);
        if reply.text().contains("in sync with leader") { Err(reply.text()) } else { Ok(reply) }
    });
    let members = response.message::<pb::MemberPromoteResponse>().members;
    assert!(members.len() == 4 && members.iter().all(|member| !member.is_learner), "{members:?}");
}

/// An etcd leader appends forwarded proposals unchecked, so the ringd follower must do the quorum check itself.
#[test]
fn follower_of_etcd_leader_rejects_member_removal_that_breaks_quorum() {
    let Some(etcd) = etcd(NEWEST) else { return };
    let mut cluster = Cluster::mixed(&etcd, &[]);
    let learner = cluster.add_learner(1, RINGD);
    let remove = |at| pb::MemberRemoveRequest { id: cluster.listed_id(1, at) };
    let (leader, dead, learner) = (remove(0), remove(2), remove(learner));
    cluster.kill(2);
    cluster.wait_for_line(1, "peer became inactive");
    let refused = cluster.call(1, "Cluster/MemberRemove", &leader);
    assert_eq!(refused.text(), "etcdserver: unhealthy cluster");
    for harmless in [learner, dead] {
        assert_eq!(cluster.call(1, "Cluster/MemberRemove", &harmless).status(), (0, String::new()));
    }
    cluster.expect_service();
}

/// The etcd member opens no stream to an unknown leader, so the ringd leader must send its messages as HTTP requests.
#[test]
fn restarted_etcd_member_follows_ringd_leader_added_while_it_was_down() {
    let Some(etcd) = etcd(NEWEST) else { return };
    let mut cluster = Cluster::stopped(3, &[NO_WAITING]).run_by(&etcd);
    cluster.move_leader(0);
    cluster.kill(2);
    let ringd = cluster.join(0, RINGD);
    cluster.move_leader(ringd);
    cluster.run(2);
    cluster.expect_service();
}

/// etcd 3.7 sends each batch of appends in reverse order. `RINGD_MIXED_PUTS` sets the number of puts per writer.
#[test]
fn follower_rarely_rejects_appends_from_busy_etcd_leader() {
    let Some(etcd) = etcd(NEWEST) else { return };
    let cluster = Cluster::mixed(&etcd, &[]);
    let mut lags = Vec::new();
    std::thread::scope(|scope| {
        let writers = scope.spawn(|| cluster.fill(0, 200, rounds("RINGD_MIXED_PUTS", 100), 256));
        // Measure the lag with linearizable reads, which wait until the follower has applied all earlier commits.
        while !writers.is_finished() {
            let (begun, key) = (std::time::Instant::now(), "probe".into());
            assert_eq!(
                cluster.call(1, "KV/Range", &pb::RangeRequest { key, ..Default::default() }).code(),
                0
            );
            lags.push(begun.elapsed());
        }
    });
    block_on(cluster.expect_equal_hashes());
    let appends = cluster.counted(1, "ringd_appends_received_total");
    let rejected = cluster.counted(1, "ringd_appends_rejected_total");
    lags.sort_unstable();
    println!(
        "{rejected} of {appends} appends were rejected; lag of the follower: {:?} (median), {:?} (worst)",
        lags[lags.len() / 2],
        lags[lags.len() - 1]
    );
    assert!(appends > 1_000.0 && rejected < appends / 100.0, "{rejected} of {appends}");
}

#[test]
fn etcd_member_cannot_bootstrap_with_ringd_but_can_join_later() {
    let Some(etcd) = super::etcd(super::NEWEST) else { return };
    let mut cluster = Cluster::stopped(3, &[NO_WAITING]);
    cluster.members[2].own_binary = Some(etcd.clone());
    (0..2).for_each(|at| cluster.launch(at));
    (0..2).for_each(|at| cluster.wait_ready(at));
    cluster.move_leader(0);
    cluster.launch(2);
    cluster.wait_for_line(0, "an etcd member cannot be a founder");
    cluster.ctl(0, &["put", "k", "v"]);

    cluster.kill(2);
    let request = pb::MemberRemoveRequest { id: cluster.listed_id(0, 2) };
    cluster.retry(0, "Cluster/MemberRemove", &request, "member not found");
    cluster.members.pop();
    let at = cluster.add_learner(0, Some(&etcd));
    std::fs::remove_dir_all(cluster.data_dir(at)).expect("the data of the founder");
    cluster.run(at);
    cluster.promote(0, at);
    cluster.expect_service();
}

#[test]
fn etcd_member_is_rejected_from_cluster_restored_by_ringd() {
    let Some(etcd) = super::etcd(super::NEWEST) else { return };
    let former = Cluster::stopped(1, &[]).run_by(&etcd);
    let (mut cluster, backup) = (Cluster::stopped(3, &[]), former.save_backup(0));
    let ringd = crate::server::Kind::Ringd.binary();
    for (at, program) in [ringd.clone(), ringd, crate::server::tool("etcdutl")].iter().enumerate() {
        cluster.restore_with(program.as_ref().expect("a program"), &backup, at, &[]);
    }
    cluster.members[2].own_binary = Some(etcd);
    (0..2).for_each(|at| cluster.launch(at));
    (0..2).for_each(|at| cluster.wait_ready(at));
    cluster.move_leader(0);
    cluster.launch(2);
    cluster.wait_for_line(0, "an etcd member cannot be a founder");
}

#[test]
fn rolled_back_members_refuse_an_unknown_etcd_leader_and_raise_the_alarm() {
    let Some(etcd) = super::etcd(super::NEWEST) else { return };
    let mut cluster = Cluster::stopped(2, &[NO_WAITING]).run_by(&etcd);
    let copies = [0, 1].map(|at| cluster.data_dir(at).with_extension("copy"));
    for (at, copy) in copies.iter().enumerate() {
        cluster.shut_down(at);
        let mut copying = std::process::Command::new("cp");
        let copied = copying.arg("-r").arg(cluster.data_dir(at)).arg(copy).status();
        assert!(copied.expect("cp").success());
        cluster.run(at);
    }
    let later = [(); 3].map(|()| cluster.join(0, Some(&etcd)));
    // etcd saves the commit of the last promotion only with a later entry.
    for at in later {
        eventually("a write", || cluster.try_ctl(at, &["put", "side", "grown"]));
    }
    cluster.running().into_iter().for_each(|at| cluster.kill(at));

    for (at, copy) in copies.into_iter().enumerate() {
        let member = &mut cluster.members[at];
        (member.own_data_dir, member.own_binary) = (Some(copy), None);
        member.own_args.push("--ringd-adopt-etcd-data".to_owned());
        cluster.launch(at);
    }
    (0..2).for_each(|at| cluster.wait_ready(at));
    eventually("a write", || cluster.try_ctl(0, &["put", "side", "copy"]));
    later.iter().for_each(|at| cluster.launch(*at));
    eventually("a write of etcd", || cluster.try_ctl(later[0], &["put", "side", "etcd"]));
    eventually("the alarm", || {
        let alarms = cluster.alarms(0);
        alarms.iter().any(|it| it.alarm == 4).then_some(()).ok_or(format!("{alarms:?}"))
    });
    for at in 0..2 {
        assert_eq!(cluster.ctl(at, &["get", "side", "--print-value-only"]).trim(), "copy");
    }
}

#[test]
fn lowered_permission_has_the_same_effect_on_an_etcd_member_that_has_joined() {
    let Some(etcd) = etcd(NEWEST) else { return };
    let mut cluster = Cluster::stopped(1, &[NO_WAITING]);
    cluster.run(0);
    cluster.expect_service();
    let lower = |cluster: &Cluster, role: &str| {
        cluster.ctl(0, &["role", "add", role]);
        for grant in [&["read", "p"][..], &["readwrite", "p", "q"], &["read", "p", "q"]] {
            cluster.ctl(0, &[&["role", "grant-permission", role], grant].concat());
        }
    };
    lower(&cluster, "alone");
    let joined = cluster.join(0, Some(&etcd));
    lower(&cluster, "mixed");
    // An etcd leader appends only the grant.
    cluster.move_leader(joined);
    lower(&cluster, "led");
    for (role, writes) in [("alone", false), ("mixed", false), ("led", true)] {
        let get = pb::AuthRoleGetRequest { role: role.to_owned() };
        let [ours, theirs] = [0, joined].map(|at| {
            cluster.call(at, "Auth/RoleGet", &get).message::<pb::AuthRoleGetResponse>().perm
        });
        assert_eq!(ours, theirs);
        assert_eq!(ours.iter().any(|it| it.perm_type != 0), writes, "{ours:?}");
    }
    cluster.wait_for_line(0, "revoke the permission, and grant it again");
}

#[test]
fn large_role_has_the_same_order_on_etcd_and_ringd_members() {
    let Some(etcd) = etcd(NEWEST) else { return };
    let mut cluster = Cluster::stopped(1, &[NO_WAITING]).run_by(&etcd);
    cluster.expect_service();
    let listed = |cluster: &Cluster, at: usize, role: &str| {
        let get = pb::AuthRoleGetRequest { role: role.to_owned() };
        cluster.call(at, "Auth/RoleGet", &get).message::<pb::AuthRoleGetResponse>().perm
    };
    // Few start keys and many ranges, some of which are granted again.
    let grant = |cluster: &Cluster, at: usize, role: &str, number: u32| {
        let bits = crc32c::crc32c(format!("{role}{number}").as_bytes());
        let (key, range_end) =
            ((bits % 9).to_string().into(), format!("z{}", bits / 9 % 20).into());
        let perm = Some(Permission { perm_type: (bits / 180 % 3) as i32, key, range_end });
        let grant = pb::AuthRoleGrantPermissionRequest { name: role.to_owned(), perm };
        assert_eq!(cluster.call(at, "Auth/RoleGrantPermission", &grant).code(), 0);
    };
    cluster.ctl(0, &["role", "add", "replayed"]);
    (0..40).for_each(|number| grant(&cluster, 0, "replayed", number));
    let endpoints = format!("--endpoints=http://{}", cluster.members[0].client);
    let report = super::ringd(&["migrate", "check", &endpoints]).unwrap();
    assert!(report.contains("role \"replayed\" has more than 12"), "{report}");
    let ringd = cluster.join(0, RINGD);
    assert_eq!(listed(&cluster, ringd, "replayed"), listed(&cluster, 0, "replayed"));
    for (round, leader) in [0, 0, ringd, ringd].into_iter().enumerate() {
        cluster.move_leader(leader);
        let role = format!("r{round}");
        cluster.ctl(0, &["role", "add", &role]);
        for number in 0..70 {
            grant(&cluster, [0, ringd][round % 2], &role, number);
            assert_eq!(
                listed(&cluster, ringd, &role),
                listed(&cluster, 0, &role),
                "{role} {number}"
            );
        }
    }
}
