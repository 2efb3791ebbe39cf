//! What a restore gives back: the latest state, any revision, any time.

use std::collections::BTreeSet;
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use prost::Message;
use ringd::proto::etcdserverpb as pb;
use seeded::Random;

use super::stores::{self, Seaweed};
use super::{Lab, RECIPIENT, eventually, json, moment};
use crate::client::Client;
use crate::cluster::Cluster;
use crate::server::{Kind, Server, etcd_or_skip, tool};
use crate::{block_on, rounds};

const ROUNDS: &str = "RINGD_BACKUP_ROUNDS";

fn launch_all(cluster: &mut Cluster) {
    for at in 0..3 {
        let mut command = cluster.command(at);
        stores::authorize(&mut command);
        cluster.launch_as(at, command);
    }
    (0..3).for_each(|at| cluster.wait_ready(at));
}

/// Writes through `endpoint` until `stop`, and records when each revision was acknowledged.
fn write(
    endpoint: std::net::SocketAddr,
    stop: &AtomicBool,
    acknowledged: &Mutex<Vec<(i64, Instant)>>,
) {
    block_on(async {
        let (client, mut random) =
            (Client::connect(endpoint).await, Random::new(endpoint.port().into()));
        while !stop.load(Ordering::Relaxed) {
            let key = format!("k{}", random.below(500)).into();
            let put =
                pb::PutRequest { key, value: random.document(2_000).into(), ..Default::default() };
            let reply = client.call("/etcdserverpb.KV/Put", &put).await;
            if reply.broken.is_some() {
                return;
            }
            if reply.code() == 0 {
                let revision =
                    reply.message::<pb::PutResponse>().header.expect("a header").revision;
                acknowledged.lock().expect("no poison").push((revision, Instant::now()));
            }
        }
    });
}

/// Each round destroys the cluster that the previous one has restored. The loss is printed, and limited to 2 s only if
/// the number of rounds is given, for a machine that does nothing else.
#[test]
fn cluster_is_restored_after_all_members_are_destroyed_under_load() {
    let (mut lab, seaweed) = (Lab::new(), Seaweed::start("the part with S3"));
    lab.url = seaweed.as_ref().map_or(lab.url, |it| stores::s3_url(it.s3, "a b/c"));
    let recipients = format!("--ringd-backup-recipients={RECIPIENT}");
    let mut cluster =
        Cluster::stopped(3, &[&lab.flag(), &recipients, "--initial-cluster-token=etcd-cluster"]);
    launch_all(&mut cluster);
    let members: Vec<_> =
        cluster.members.iter().map(|it| (it.name.clone(), it.peer_url())).collect();
    let initial =
        members.iter().map(|(name, url)| format!("{name}={url}")).collect::<Vec<_>>().join(",");
    let (mut random, mut worst) = (Random::new(1), Duration::ZERO);
    for round in 0..rounds(ROUNDS, 2) {
        let timeline = eventually("a new timeline has a snapshot", || {
            lab.timelines().into_iter().filter(|it| it["cluster"].is_string()).nth(round)
        });
        let (stop, acknowledged) = (AtomicBool::new(false), Mutex::new(Vec::new()));
        let (checked, hash) = std::thread::scope(|scope| {
            for endpoint in cluster.endpoints() {
                let (stop, acknowledged) = (&stop, &acknowledged);
                scope.spawn(move || write(endpoint, stop, acknowledged));
            }
            let first =
                eventually("a write", || acknowledged.lock().expect("no poison").last().copied()).0;
            let hash = hash_at(&cluster, first);
            let is_archived =
                |it: &serde_json::Value| it["ranges"][0]["last_revision"].as_i64() >= Some(first);
            eventually("the write is archived", || lab.timelines().pop().filter(is_archived));
            std::thread::sleep(Duration::from_millis(random.below(2_000)));
            (0..3).for_each(|at| cluster.signal(at, libc::SIGKILL));
            stop.store(true, Ordering::Relaxed);
            (first, hash)
        });
        let mut moment =
            format!("--timeline {} --bump-revision 0", timeline["id"].as_str().expect("an ID"));
        for (at, (name, url)) in members.iter().enumerate() {
            cluster.kill(at);
            std::fs::remove_dir_all(cluster.data_dir(at)).expect("removed");
            let member = format!(
                "--name {name} --initial-cluster {initial} --initial-advertise-peer-urls {url}"
            );
            let dir = cluster.data_dir(at);
            let report = lab.run(&format!(
                "backup restore URL -i key --data-dir {} {member} {moment}",
                dir.display()
            ));
            moment = report.split_once("members with: ").expect("a hint").1.trim().to_owned();
        }
        launch_all(&mut cluster);
        block_on(cluster.expect_equal_hashes());
        assert_eq!(hash_at(&cluster, checked), hash);
        let restored = block_on(cluster.wait_status(0)).header.expect("a header").revision;
        let acknowledged = acknowledged.into_inner().expect("no poison");
        let lost =
            || acknowledged.iter().filter(|(revision, _)| *revision > restored).map(|(_, at)| *at);
        worst = worst.max(
            lost().max().zip(lost().min()).map_or(Duration::ZERO, |(last, first)| last - first),
        );
    }
    println!("the longest loss was {worst:?}");
    assert!(std::env::var_os(ROUNDS).is_none() || worst <= Duration::from_secs(2));
    // The entries of the last cluster may arrive before its first snapshot.
    eventually("the last timeline has a snapshot", || {
        lab.timelines().into_iter().filter(|it| it["cluster"].is_string()).nth(rounds(ROUNDS, 2))
    });
    assert!(lab.run("backup verify URL -i key").contains("is sound"));
}

fn hash_at(cluster: &Cluster, revision: i64) -> u32 {
    eventually("the member has the revision", || {
        block_on(async {
            let client = Client::connect(cluster.members[0].client).await;
            let reply = client
                .call("/etcdserverpb.Maintenance/HashKV", &pb::HashKvRequest { revision })
                .await;
            (reply.code() == 0).then(|| reply.message::<pb::HashKvResponse>().hash)
        })
    })
}

async fn call<R: Message + Default>(client: &Client, method: &str, request: &impl Message) -> R {
    client.call(&format!("/etcdserverpb.{method}"), request).await.message()
}

/// The keys, leases, users and HashKV of a member.
async fn state(client: &Client) -> String {
    let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let keys: pb::RangeResponse = call(client, "KV/Range", &all).await;
    let hash: pb::HashKvResponse =
        call(client, "Maintenance/HashKV", &pb::HashKvRequest::default()).await;
    let mut text = format!("{:?} {} {}", keys.kvs, hash.hash, hash.compact_revision);
    let leases: pb::LeaseLeasesResponse = call(client, "Lease/LeaseLeases", &()).await;
    for id in leases.leases.iter().map(|lease| lease.id).collect::<BTreeSet<_>>() {
        let request = pb::LeaseTimeToLiveRequest { id, keys: false };
        let lease: pb::LeaseTimeToLiveResponse =
            call(client, "Lease/LeaseTimeToLive", &request).await;
        text += &format!(" {id}:{}", lease.granted_ttl);
    }
    for name in call::<pb::AuthUserListResponse>(client, "Auth/UserList", &()).await.users {
        let request = pb::AuthUserGetRequest { name: name.clone() };
        let user: pb::AuthUserGetResponse = call(client, "Auth/UserGet", &request).await;
        text += &format!(" {name}:{:?}", user.roles);
    }
    text + &format!(
        "{:?}",
        call::<pb::AuthRoleListResponse>(client, "Auth/RoleList", &()).await.roles
    )
}

/// Makes a random request, which may fail. Returns the revision after it.
async fn change(client: &Client, random: &mut Random, revision: i64) -> i64 {
    let (key, id, name) =
        (format!("k{}", random.below(30)), random.below(6) as i64, format!("n{}", random.below(4)));
    let value = random.pick(&[0, 20, 3_000, 12_000]);
    let value = if random.one_in(2) { random.document(value) } else { random.bytes(value) };
    let put = pb::PutRequest {
        key: key.clone().into(),
        value: value.into(),
        lease: id / 2,
        ..Default::default()
    };
    let (method, request) = match random.below(20) {
        0 => (
            "Lease/LeaseGrant",
            pb::LeaseGrantRequest { id: id / 2 + 1, ttl: 10_000 + id }.encode_to_vec(),
        ),
        1 => ("Lease/LeaseRevoke", pb::LeaseRevokeRequest { id }.encode_to_vec()),
        2 => (
            "KV/Compact",
            pb::CompactionRequest { revision: revision - id * 9, physical: true }.encode_to_vec(),
        ),
        3 => (
            "Auth/UserAdd",
            pb::AuthUserAddRequest { name, password: "p".into(), ..Default::default() }
                .encode_to_vec(),
        ),
        4 => ("Auth/RoleAdd", pb::AuthRoleAddRequest { name }.encode_to_vec()),
        5 => (
            "Auth/UserGrantRole",
            pb::AuthUserGrantRoleRequest { user: name, role: format!("n{id}") }.encode_to_vec(),
        ),
        6 => (
            random.pick(&["Auth/UserDelete", "Auth/RoleDelete"]),
            pb::AuthUserDeleteRequest { name }.encode_to_vec(),
        ),
        7 => {
            let range_end = format!("{key}5").into();
            (
                "KV/DeleteRange",
                pb::DeleteRangeRequest { key: key.into(), range_end, prev_kv: true }
                    .encode_to_vec(),
            )
        }
        8 => {
            let puts = [pb::PutRequest { key: "twin".into(), ..put.clone() }, put];
            let ops = puts.map(|put| pb::RequestOp {
                request: Some(pb::request_op::Request::RequestPut(put)),
            });
            ("KV/Txn", pb::TxnRequest { success: ops.into(), ..Default::default() }.encode_to_vec())
        }
        _ => ("KV/Put", put.encode_to_vec()),
    };
    client.call_raw(&format!("/etcdserverpb.{method}"), crate::client::frame(&request)).await;
    call::<pb::StatusResponse>(client, "Maintenance/Status", &())
        .await
        .header
        .expect("a header")
        .revision
}

#[test]
fn random_revisions_of_random_histories_are_restored_exactly() {
    const PER_HISTORY: usize = 50;
    let wanted = rounds("RINGD_BACKUP_REVISIONS", 12);
    for seed in 0..wanted.div_ceil(PER_HISTORY) {
        let (lab, mut random) = (Lab::new(), Random::new(seed as u64));
        let mut server = lab.server(&["--bcrypt-cost=4"]);
        lab.wait_for(1);
        let (mut states, mut revision) = (Vec::new(), 1);
        for part in 1..=3 {
            block_on(async {
                let client = Client::connect(server.client).await;
                while states.len() < wanted.min(PER_HISTORY) * part / 3 {
                    let before = revision;
                    revision = change(&client, &mut random, revision).await;
                    if revision > before && random.one_in(12) {
                        states.push((revision, state(&client).await));
                    }
                }
            });
            match part {
                1 => server.kill(),
                _ => assert!(server.stop().success()),
            }
            server.run().expect("it starts again");
        }
        assert_eq!(lab.wait_for(revision)["ranges"].as_array().map(Vec::len), Some(1));
        for (revision, wanted) in states {
            let restored = lab.restore(&format!("--to-revision {revision} --bump-revision 0"), &[]);
            let found = block_on(async { state(&Client::connect(restored.client).await).await });
            assert!(found == wanted, "seed {seed}, revision {revision}");
        }
    }
}

#[test]
fn time_is_restored_with_a_bumped_revision_and_with_the_users() {
    let lab = Lab::new();
    let server = lab.server(&[]);
    lab.wait_for(1);
    lab.put(&server, "a", "1");
    let first = moment();
    lab.put(&server, "a", "2");
    for line in ["user add root:pw", "user grant-role root root", "auth enable"] {
        lab.ctl(&server, line);
    }
    let second = moment();
    lab.ctl(&server, "--user root:pw del a");
    lab.wait_for(4);
    let restored = lab.restore(&format!("--to-time {first}"), &[]);
    assert_eq!(
        (lab.dump(&restored).as_str(), lab.put(&restored, "b", "1")),
        ("a 1", 1_000_000_003)
    );
    lab.refuses(&format!("ctl --endpoints={} get a --rev 2", restored.endpoint()), "compacted");
    let restored = lab.restore(&format!("--to-time {second}"), &[]);
    lab.refuses(&format!("ctl --endpoints={} get a", restored.endpoint()), "user name is empty");
    assert_eq!(lab.ctl(&restored, "--user root:pw get a"), "a\n2\n");
    lab.refuses("backup restore URL --to-time '3h ago'", "in the time zone UTC");
    lab.refuses("backup restore URL --to-time '2999-01-01 14:05'", "the archive ends at");
    lab.refuses("backup restore URL --to-revision 5", "in no range");
    assert!(!lab.path("default.etcd").exists());
}

#[test]
fn etcd_starts_from_a_restored_file_and_from_a_snapshot_of_the_archive() {
    let (Some(_), Some(etcdutl)) = (etcd_or_skip("a restore for etcd"), tool("etcdutl")) else {
        return;
    };
    let lab = Lab::new();
    let server = lab.server(&["--ringd-backup-retention=7s"]);
    lab.wait_for(lab.put(&server, "a", "1"));
    let is_new = |path: &std::path::PathBuf| {
        path.to_string_lossy().ends_with("zst") && path.to_string_lossy().contains("-2-")
    };
    let snapshot =
        eventually("a snapshot has the key", || lab.objects("snapshots").into_iter().find(is_new));
    let plain = zstd::decode_all(&std::fs::read(snapshot).expect("a file")[..]).expect("zstd");
    std::fs::write(lab.path("plain.db"), plain).expect("a file");
    lab.run("backup restore URL --output restored.db");
    lab.refuses("backup restore URL --output restored.db", "exists");
    std::os::unix::fs::symlink("nowhere", lab.path("link.db")).expect("a link");
    lab.refuses("backup restore URL --output link.db", "link.db exists");
    for (file, revision) in [("plain.db", 2), ("restored.db", 1_000_000_002)] {
        let dir = lab.path(&format!("{file}.etcd"));
        let mut restore = Command::new(&etcdutl);
        let output = restore
            .args(["snapshot", "restore"])
            .arg(lab.path(file))
            .arg("--data-dir")
            .arg(&dir)
            .output();
        assert!(output.as_ref().is_ok_and(|it| it.status.success()), "{output:?}");
        let etcd = Server::start_at(Kind::Etcd, &[], &dir);
        assert_eq!((lab.dump(&etcd).as_str(), lab.put(&etcd, "b", "1")), ("a 1", revision + 1));
    }
}

#[test]
fn clusters_and_their_restored_copies_share_one_url() {
    let lab = Lab::new();
    let (original, other) = (lab.server(&[]), lab.server(&["--ringd-backup-retention=1s"]));
    let id = |timeline: serde_json::Value| timeline["id"].as_str().expect("an ID").to_owned();
    let first = id(lab.wait_for(lab.put(&original, "a", "original")));
    lab.put(&other, "a", "other");
    let second = id(lab.wait_for(lab.put(&other, "b", "other")));
    lab.refuses("backup restore URL", "choose one with --timeline");
    let copy = lab.restore(
        &format!("--timeline {}", &first[..10]),
        &[&lab.flag(), "--ringd-backup-retention=1s"],
    );
    let third = lab.wait_for(lab.put(&copy, "b", "copy"));
    assert_eq!(third["parent"], first.as_str());
    let undo = format!(
        "backup undo URL --endpoints {} --prefix '' --to-time '0s ago'",
        original.endpoint()
    );
    lab.refuses(&undo, "choose one with --timeline");
    let undo =
        format!("backup undo URL --endpoints {} --prefix '' --to-revision 2", other.endpoint());
    assert!(lab.run(&format!("{undo} --timeline {first}")).contains("1 to update"));
    for (timeline, keys) in
        [(first, "a original"), (second, "a other b other"), (id(third), "a original b copy")]
    {
        let restored = lab.restore(&format!("--timeline {timeline}"), &[]);
        assert_eq!(lab.dump(&restored), keys);
        // Clients of the copy have seen revisions above a billion.
        let status = json(&lab.ctl(&restored, "get a -w json"));
        assert!(status["header"]["revision"].as_i64() > Some(1_500_000_000), "{status}");
    }
}

#[test]
fn member_whose_disk_was_rolled_back_or_forced_harms_no_earlier_range() {
    let lab = Lab::new();
    let mut server = Server::start_at(Kind::Ringd, &[&lab.flag()], &lab.path("data"));
    lab.wait_for(lab.put(&server, "a", "1"));
    server.stop();
    for copy in ["rolled-back", "forced"] {
        let copied = Command::new("cp").arg("-r").args([lab.path("data"), lab.path(copy)]).status();
        assert!(copied.expect("cp").success());
    }
    server.run().expect("it starts again");
    lab.wait_for(lab.put(&server, "b", "lost"));
    server.stop();
    let again = Server::start_at(Kind::Ringd, &[&lab.flag()], &lab.path("rolled-back"));
    (0..4).for_each(|_| _ = lab.put(&again, "b", "new"));
    let timeline = lab.wait_for(6);
    lab.refuses("backup restore URL", "choose one with --range");
    assert_eq!(lab.dump(&lab.restore("--range 2", &[])), "a 1 b new");
    assert_eq!(lab.dump(&lab.restore("--range 1", &[])), "a 1 b lost");
    let forced =
        Server::start_at(Kind::Ringd, &[&lab.flag(), "--force-new-cluster"], &lab.path("forced"));
    assert_eq!(lab.wait_for(lab.put(&forced, "b", "forced"))["parent"], timeline["id"]);
}

#[test]
fn copy_of_a_data_directory_neither_hides_nor_prunes_the_original() {
    let lab = Lab::new();
    let mut original = Server::start_at(Kind::Ringd, &[&lab.flag()], &lab.path("data"));
    lab.wait_for(1);
    lab.wait_for(lab.put(&original, "a", "1"));
    original.stop();
    let copied = Command::new("cp").arg("-r").args([lab.path("data"), lab.path("copy")]).status();
    assert!(copied.expect("cp").success());
    original.run().expect("it starts again");
    let copy = Server::start_at(
        Kind::Ringd,
        &[&lab.flag(), "--ringd-backup-retention=1s"],
        &lab.path("copy"),
    );
    super::faults::wait_for_line(&copy, "uploaded a snapshot");
    // The frequent snapshots of the copy can make its range the newest at any time.
    let write = |server: &Server, value: &str| {
        lab.put(server, "a", value);
        eventually("it is uploaded", || {
            (super::faults::metric(server, "age_seconds") == 0.0).then_some(())
        });
    };
    write(&original, "original");
    let time = moment();
    (0..4).for_each(|_| write(&copy, "copy"));
    for flags in [String::new(), format!("--to-time {time}")] {
        lab.refuses(&format!("backup restore URL {flags}"), "choose one with --range");
    }
    assert_eq!(lab.dump(&lab.restore("--range 1", &[])), "a original");
    // The original becomes range 2.
    let listed = lab.run("backup list URL");
    let by_id = listed.lines().find(|it| it.contains("--range-id")).expect("an ID");
    write(&original, "later");
    assert_eq!(lab.dump(&lab.restore(by_id, &[])), "a later");
    let undo = format!(
        "backup undo URL --endpoints {} --prefix a --to-time {time} --yes",
        original.endpoint()
    );
    lab.refuses(&format!("{undo} --range 1"), "use --range-id");
    lab.run(&format!("{undo} {by_id}"));
    assert_eq!(lab.dump(&original), "a original");
    assert_eq!(lab.dump(&lab.restore("--to-revision 2", &[])), "a 1");
}

#[test]
fn time_among_writes_whose_times_are_lost_is_refused() {
    let lab = Lab::new();
    let start = |flags: &[&str]| Server::start_at(Kind::Ringd, flags, &lab.path("data"));
    let mut server = start(&[&lab.flag()]);
    lab.wait_for(lab.put(&server, "a", "1"));
    server.stop();
    let mut server = start(&[]);
    lab.put(&server, "a", "2");
    let lost = moment();
    server.stop();
    let server = start(&[&lab.flag()]);
    let known = moment();
    lab.wait_for(lab.put(&server, "a", "3"));
    lab.refuses(&format!("backup restore URL --to-time {lost}"), "are unknown");
    assert_eq!(lab.dump(&lab.restore(&format!("--to-time {known}"), &[])), "a 2");
}

#[test]
fn times_that_a_refusal_names_have_none_or_all_of_the_writes_without_a_time() {
    let lab = Lab::new();
    let start = |flags: &[&str]| Server::start_at(Kind::Ringd, flags, &lab.path("data"));
    let mut server = start(&[&lab.flag()]);
    lab.wait_for(lab.put(&server, "a", "1"));
    server.stop();
    // The first write is in the store at the last start, and the second only in the log. So each gets a mark.
    let mut server = start(&[]);
    lab.put(&server, "a", "2");
    server.stop();
    let mut server = start(&[]);
    lab.put(&server, "a", "3");
    let lost = moment();
    server.kill();
    let server = start(&[&lab.flag()]);
    moment();
    lab.wait_for(lab.put(&server, "a", "4"));
    let error = lab.attempt(&format!("backup restore URL --to-time {lost}")).expect_err(&lost);
    let words = Vec::from_iter(error.split_once("between ").expect(&error).1.split(' '));
    for (time, wanted) in [(words[0], "a 1"), (words[2], "a 3")] {
        assert_eq!(lab.dump(&lab.restore(&format!("--to-time {time}"), &[])), wanted);
    }
    let log = lab.run("backup log URL --prefix a");
    let first = log.split_once(" or earlier").and_then(|it| it.0.split_whitespace().last());
    match lab
        .attempt(&format!("backup restore URL --output first.db --to-time {}", first.expect(&log)))
    {
        Ok(output) => assert!(output.contains("revision 4."), "{output}"),
        Err(error) => assert!(error.contains("are unknown"), "{error}"),
    }
}

#[test]
fn time_that_a_segment_covers_stays_restorable_after_a_crash() {
    let lab = Lab::new();
    let mut server = lab.server(&["--ringd-backup-interval=6s"]);
    lab.wait_for(lab.put(&server, "a", "1"));
    let (revision, covered) = (lab.put(&server, "a", "2"), moment());
    lab.wait_for(revision);
    let revision = lab.put(&server, "a", "3");
    server.kill();
    server.run().expect("it starts again");
    lab.wait_for(revision);
    assert_eq!(lab.dump(&lab.restore(&format!("--to-time {covered}"), &[])), "a 2");
}

#[test]
fn restored_store_keeps_its_data_if_one_meta_page_is_damaged() {
    let lab = Lab::new();
    let server = lab.server(&[]);
    lab.wait_for(lab.put(&server, "k", "v"));
    lab.ctl(&server, "snapshot save saved.db");
    let sources = ["backup restore URL", "snapshot restore saved.db"];
    for (source, page) in sources.into_iter().flat_map(|source| [(source, 0), (source, 1)]) {
        let dir = tempfile::tempdir_in(lab.dir.path()).expect("a directory").keep();
        lab.run(&format!("{source} --data-dir {}", dir.display()));
        let path = dir.join("member/ringd/store");
        let mut store = std::fs::read(&path).expect("the store");
        store[page * ringd::store::PAGE_SIZE + 40] ^= 1;
        std::fs::write(path, store).expect("the store is damaged");
        let restored = Server::start_at(Kind::Ringd, &[], &dir);
        assert_eq!(lab.dump(&restored), "k v", "{source}, page {page}");
    }
}
