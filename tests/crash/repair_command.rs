//! `ringd repair` on members that differ although all their checksums hold.

use std::io::Write;
use std::process::{Command, Stdio};

use ringd::proto::etcdserverpb as pb;
use ringd::store::{MemoryDisk, Store, Tree};

use crate::busy_join::get;
use crate::client::Client;
use crate::cluster::Cluster;
use crate::server::Kind;
use crate::{block_on, eventually};

const KEY_INDEX: Tree = Tree(0);
const REVISIONS: Tree = Tree(1);
const META: Tree = Tree(2);
const LEASES: Tree = Tree(3);
const KEYS: usize = 100;

/// Runs `ringd` with `input`, and returns its exit code and all its output.
fn ringd(cluster: &Cluster, line: &str, input: &str) -> (i32, String) {
    let mut command = Command::new(Kind::Ringd.binary().expect("the binary"));
    command.env("ETCDCTL_ENDPOINTS", cluster.members[0].client.to_string());
    command.args(line.split(' ')).stdin(Stdio::piped());
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // The command may end without reading.
    let _ = child.stdin.take().unwrap().write_all(input.as_bytes());
    let output = child.wait_with_output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    println!("$ ringd {line}\n{text}");
    (output.status.code().unwrap(), text)
}

#[track_caller]
fn expect(cluster: &Cluster, line: &str, code: i32, parts: &[&str]) -> String {
    let (found, text) = ringd(cluster, line, "");
    assert!(found == code && parts.iter().all(|part| text.contains(part)), "{found}: {text}");
    text
}

/// Three members with more keys than one page of the comparison holds.
fn filled() -> Cluster {
    filled_with(&["--bcrypt-cost=4"])
}

fn filled_with(flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::stopped(3, flags);
    (0..3).for_each(|at| cluster.launch(at));
    (0..3).for_each(|at| cluster.wait_ready(at));
    block_on(async {
        let client = Client::connect(cluster.members[0].client).await;
        for number in 0..KEYS {
            let (key, value) =
                (format!("key{number:02}").into(), format!("secret{number:02}").into());
            let put = pb::PutRequest { key, value, ..Default::default() };
            client.call("/etcdserverpb.KV/Put", &put).await.message::<pb::PutResponse>();
        }
        cluster.expect_equal_hashes().await;
    });
    cluster
}

/// Restarts a member with a store that `change` has changed, and whose checksums hold.
fn tamper(cluster: &mut Cluster, at: usize, change: impl FnOnce(&mut Store)) {
    cluster.signal(at, libc::SIGTERM);
    assert!(cluster.wait_end(at).success());
    let path = cluster.data_dir(at).join("member/ringd/store");
    let disk = MemoryDisk::with_image(64 << 20, &std::fs::read(&path).unwrap());
    let mut store = disk.open().unwrap();
    change(&mut store);
    store.commit(store.committed_mark());
    disk.checkpoint(&mut store);
    std::fs::write(&path, disk.image()).unwrap();
    cluster.run(at);
}

/// Returns the first entry of `tree` whose key or value contains `part`.
fn entry_with(store: &Store, tree: Tree, part: &str) -> (Vec<u8>, Vec<u8>) {
    let mut cursor = store.view().cursor(tree);
    while cursor.next().unwrap() {
        let entry = (cursor.key().to_vec(), cursor.value().unwrap().to_vec());
        if [&entry.0, &entry.1].iter().any(|it| String::from_utf8_lossy(it).contains(part)) {
            return entry;
        }
    }
    panic!("{part} is not in the checkpoint");
}

/// Replaces the value `old`, which must have no lease, with `new` on one member.
fn falsify(cluster: &mut Cluster, at: usize, old: &str, new: &str) {
    tamper(cluster, at, |store| {
        let (key, record) = entry_with(store, REVISIONS, old);
        let record = [record.strip_suffix(old.as_bytes()).unwrap(), new.as_bytes()].concat();
        store.put(REVISIONS, &key, &record, false).unwrap();
    });
}

pub fn raise_corrupt(cluster: &Cluster, at: usize) {
    raise(cluster, at, pb::AlarmType::Corrupt.into());
}

fn raise(cluster: &Cluster, at: usize, alarm: i32) {
    block_on(async {
        let request = pb::AlarmRequest {
            action: pb::alarm_request::AlarmAction::Activate.into(),
            member_id: cluster.id(at).await,
            alarm,
        };
        let client = Client::connect(cluster.members[0].client).await;
        let response = client.call("/etcdserverpb.Maintenance/Alarm", &request).await;
        response.message::<pb::AlarmResponse>();
    });
}

fn names(cluster: &Cluster) -> [String; 3] {
    [0, 1, 2].map(|at| cluster.members[at].name.clone())
}

#[test]
fn repair_shows_differences_and_changes_nothing_without_a_confirmation() {
    let mut cluster = filled();
    let [a, b, c] = names(&cluster);
    expect(&cluster, "repair", 0, &[&format!("have the same data: {a}, {b}, {c}\n")]);

    raise(&cluster, 1, 4);
    expect(&cluster, "repair", 0, &[&format!("{b} has raised the alarm of type 4")]);

    expect(&cluster, "ctl put key10 newer", 0, &[]);
    falsify(&mut cluster, 1, "secret10", "forged10");
    let history = ["and their history differs", "The current keys are the same"];
    expect(&cluster, "repair", 1, &history);

    falsify(&mut cluster, 2, "secret77", "forged77");
    raise_corrupt(&cluster, 2);
    let key = format!("Keys that differ: 1\n  \"key77\"\n    {a}, {b}: revision 79, version 1");
    let text = expect(&cluster, "repair", 1, &[&key, &format!("group 3: {c}\n")]);
    assert!(!text.contains("secret") && !text.contains("forged"), "{text}");
    assert!(text.contains(&format!("The alarm CORRUPT names {c}.")), "{text}");

    expect(&cluster, "repair nobody", 128, &["no member is called nobody"]);
    expect(&cluster, &format!("repair {c} --yes"), 128, &["--from"]);
    expect(&cluster, &format!("repair {c} --from {c} --yes"), 128, &["another member"]);
    for input in ["", "no\n"] {
        let (code, text) = ringd(&cluster, &format!("repair {c} --from {a}"), input);
        assert!(code == 1 && text.contains("nothing was changed"), "{text}");
    }
    // The first page of keys is too large for this limit.
    expect(&cluster, "repair --max-recv-bytes=300", 1, &[&key]);

    let calls = r#"grpc_server_started_total{grpc_method="ReplaceStore",grpc_service="ringdpb.Repair",grpc_type="unary"} 0"#;
    assert!(cluster.metrics(2).contains(calls));

    cluster.kill(1);
    block_on(cluster.leader());
    let unreachable = format!("{b} was not compared: it cannot be reached");
    expect(&cluster, "repair", 1, &["key77", &unreachable]);
    expect(&cluster, &format!("repair {c} --from {b} --yes"), 1, &["cannot be the source"]);
    let warning = format!("no other member is known to have the data of {c}");
    expect(&cluster, &format!("repair {b} --from {c}"), 1, &[&warning, "nothing was changed"]);
    expect(&cluster, "ctl alarm list", 0, &["CORRUPT"]);
}

#[test]
fn repair_finds_differences_that_the_hash_does_not_cover() {
    let mut cluster = filled();
    let [a, b, c] = names(&cluster);
    for line in ["user add alice:wonderland", "role add app", "lease grant 600"] {
        expect(&cluster, &format!("ctl {line}"), 0, &[]);
    }
    expect(&cluster, "repair", 0, &[]);
    tamper(&mut cluster, 1, |store| {
        for (tree, part) in [(META, "user/alice"), (META, "role/app"), (LEASES, "")] {
            assert!(store.delete(tree, &entry_with(store, tree, part).0).unwrap());
        }
    });
    let kinds = ["Users", "Roles", "Leases"].map(|it| format!("{it} that differ: 1\n"));
    let text = expect(&cluster, "repair", 1, &kinds.each_ref().map(|it| &**it));
    assert!(text.contains(&format!("group 1: {a}, {c}\n")) && !text.contains("hash"), "{text}");
    assert_eq!(text.matches(&format!("    {b}: missing\n")).count(), 3, "{text}");
}

#[test]
fn wrong_key_index_is_found_by_check_and_repair() {
    let mut cluster = filled();
    let [a, b, _] = names(&cluster);
    tamper(&mut cluster, 1, |store| {
        assert!(store.delete(KEY_INDEX, &entry_with(store, KEY_INDEX, "key42").0).unwrap());
    });
    cluster.signal(1, libc::SIGTERM);
    assert!(cluster.wait_end(1).success());
    let check = format!("check {}", cluster.data_dir(1).display());
    expect(&cluster, &check, 1, &["store: the key index lacks a change"]);
    cluster.run(1);
    expect(&cluster, "repair", 1, &[&format!("{b} was not compared")]);
    let alarms = || ringd(&cluster, "ctl alarm list", "").1;
    eventually("the alarm", || alarms().contains("CORRUPT").then_some(()));
    expect(&cluster, &format!("repair {b} --from {a} --yes"), 0, &[]);
    assert!(!alarms().contains("CORRUPT"));
}

#[test]
fn repair_takes_no_change_in_progress_for_a_difference() {
    let cluster = filled();
    let at = cluster.members[1].client;
    std::thread::scope(|scope| {
        let comparing = scope.spawn(|| (0..5).for_each(|_| _ = expect(&cluster, "repair", 0, &[])));
        block_on(async {
            let client = Client::connect(at).await;
            for id in (1..).take_while(|_| !comparing.is_finished()) {
                let put = pb::PutRequest { key: "key50".into(), lease: id, ..Default::default() };
                let grant = pb::LeaseGrantRequest { id, ttl: 60 };
                client.call("/etcdserverpb.Lease/LeaseGrant", &grant).await;
                client.call("/etcdserverpb.KV/Put", &put).await.message::<pb::PutResponse>();
                client
                    .call("/etcdserverpb.Lease/LeaseRevoke", &pb::LeaseRevokeRequest { id })
                    .await;
            }
        });
    });
}

#[test]
fn repair_gives_the_majority_the_data_of_one_member_and_then_ends_the_alarm() {
    let mut cluster = filled();
    let [a, b, c] = names(&cluster);
    falsify(&mut cluster, 0, "secret77", "forged77");
    falsify(&mut cluster, 1, "secret77", "forged77");
    raise_corrupt(&cluster, 2);
    for line in ["user add root:sesame", "user grant-role root root", "auth enable"] {
        expect(&cluster, &format!("ctl {line}"), 0, &[]);
    }
    let root = "--user=root:sesame";
    let (code, text) =
        ringd(&cluster, &format!("repair {a} --from {c} --wait 60s {root}"), "yes\n");
    assert!(code == 1 && text.contains(&format!("group 1: {a}, {c}\n")), "{text}");
    assert!(text.contains("The alarm CORRUPT stays"), "{text}");

    let ended = ["have the same data", "Disarmed the alarm CORRUPT"];
    expect(&cluster, &format!("repair {b} --yes --wait 60s {root}"), 0, &ended);
    expect(&cluster, &format!("ctl put written again {root}"), 0, &[]);
    expect(&cluster, &format!("ctl get key77 {root}"), 0, &["secret77"]);
    expect(&cluster, &format!("repair {root}"), 0, &[]);

    let (aside, restored) =
        (cluster.data_dir(0).join("member/aside-store-1"), cluster.data_dir(0).join("restored"));
    expect(
        &cluster,
        &format!("snapshot restore {} --data-dir {}", aside.display(), restored.display()),
        0,
        &[],
    );
    let store = std::fs::read(restored.join("member/ringd/store")).unwrap();
    assert!(memchr::memmem::find(&store, b"forged77").is_some(), "the replaced data can be read");
}

#[test]
fn repair_waits_for_the_new_store_even_if_the_old_one_has_the_same_keys() {
    // A replacement takes some heartbeats, and the first comparison comes earlier.
    let cluster = filled_with(&["--heartbeat-interval=500", "--election-timeout=2500"]);
    let [_, _, c] = names(&cluster);
    expect(&cluster, &format!("repair {c} --yes --wait 60s"), 0, &[]);
    assert!(cluster.data_dir(2).join("member/aside-store-1").exists());
}

#[test]
fn repair_reaches_a_member_without_a_store_through_the_source() {
    let mut cluster = filled();
    let [a, _, c] = names(&cluster);
    raise_corrupt(&cluster, 2);
    // A member that does not know of the alarm yet would send its store unasked. It tells its peers within a heartbeat.
    for at in 0..3 {
        let errors = || Some(block_on(cluster.status(at))?.errors);
        eventually("the alarm", || errors()?.into_iter().find(|it| it.contains("CORRUPT")));
    }
    std::thread::sleep(std::time::Duration::from_millis(500));
    let files = cluster.data_dir(2).join("member/ringd");
    eventually("an outline", || files.join("outline").exists().then_some(()));
    cluster.kill(2);
    std::fs::write(files.join("store"), [0xff; 1 << 16]).unwrap();
    cluster.launch(2);
    block_on(cluster.leader());
    for (path, status) in [("/livez", "HTTP/1.1 200 "), ("/readyz", "HTTP/1.1 503 ")] {
        let response = eventually("a response", || get(cluster.members[2].client, path));
        assert!(response.starts_with(status) && response.contains("is damaged"), "{response}");
    }
    let said = [&format!("{c} was not compared"), "Disarmed the alarm CORRUPT"];
    expect(&cluster, &format!("repair {c} --from {a} --yes --wait 60s"), 0, &said);
    assert!(cluster.data_dir(2).join("member/aside-store-1").exists());
}

/// Restores the latest state of a backup, and returns whether its store contains `text`.
fn backup_has(cluster: &Cluster, url: &str, text: &str) -> bool {
    let dir = tempfile::TempDir::new().expect("a temporary directory");
    let data = dir.path().join("restored");
    ringd(cluster, &format!("backup restore {url} --data-dir {}", data.display()), "");
    let store = std::fs::read(data.join("member/ringd/store")).unwrap_or_default();
    memchr::memmem::find(&store, text.as_bytes()).is_some()
}

#[test]
fn backup_gets_the_right_data_after_a_repair_even_if_all_members_restart() {
    for restarts in [false, true] {
        let archive = tempfile::TempDir::new().expect("a temporary directory");
        let url = format!("file://{}", archive.path().display());
        let restart_with = |cluster: &mut Cluster, flags: &[String], members: &[usize]| {
            // An orderly stop makes a checkpoint, so that no member applies the alarm again.
            for at in cluster.running() {
                cluster.signal(at, libc::SIGTERM);
                cluster.wait_end(at);
            }
            for at in members {
                cluster.members[*at].own_args = flags.to_vec();
                cluster.launch(*at);
            }
            members.iter().for_each(|at| cluster.wait_ready(*at));
        };
        let (mut cluster, backs_up) = (filled(), [format!("--ringd-backup-url={url}")]);
        let [a, b, c] = names(&cluster);
        (0..2).for_each(|at| falsify(&mut cluster, at, "secret77", "forged77"));
        restart_with(&mut cluster, &backs_up, &[0, 1]);
        eventually("a wrong backup", || backup_has(&cluster, &url, "forged77").then_some(()));

        // Without the flag, no member can take the new snapshot before the restart.
        restart_with(&mut cluster, if restarts { &[] } else { &backs_up }, &[0, 1, 2]);
        raise_corrupt(&cluster, 2);
        ringd(&cluster, &format!("repair {a} --from {c} --yes --wait 60s"), "");
        expect(&cluster, &format!("repair {b} --from {c} --yes --wait 60s"), 0, &["Disarmed"]);
        if restarts {
            restart_with(&mut cluster, &backs_up, &[0, 1, 2]);
        }
        eventually("a right backup", || backup_has(&cluster, &url, "secret77").then_some(()));
    }
}

/// The first member is wrong and has made the backup. After `replace`, the member `next` leads. No alarm is raised.
fn expect_new_backup(next: usize, replace: fn(&mut Cluster)) {
    let archive = tempfile::TempDir::new().expect("a temporary directory");
    let (mut cluster, url) = (filled(), format!("file://{}", archive.path().display()));
    let expect_backup = |cluster: &Cluster, at: usize, text: &str| {
        let id = block_on(cluster.id(at));
        eventually(text, || {
            let leader = cluster.members[block_on(cluster.leader())].client;
            let mut command = Command::new(Kind::Ringd.binary().expect("the binary"));
            command.args(format!("ctl move-leader {id:x} --endpoints={leader}").split(' '));
            command.output().expect("a process");
            backup_has(cluster, &url, text).then_some(())
        })
    };
    for at in [0, next] {
        cluster.members[at].own_args = vec![format!("--ringd-backup-url={url}")];
    }
    falsify(&mut cluster, 0, "secret77", "forged77");
    expect_backup(&cluster, 0, "forged77");
    if next != 0 {
        cluster.kill(next);
        cluster.run(next);
    }
    replace(&mut cluster);
    expect_backup(&cluster, next, "secret77");
}

#[test]
fn backup_gets_the_right_data_if_the_repaired_member_leads_again() {
    expect_new_backup(0, |cluster| _ = expect(cluster, "repair m0 --yes --wait 60s", 0, &[]));
}

#[test]
fn backup_gets_the_right_data_after_a_wrong_store_was_lost() {
    expect_new_backup(1, |cluster| {
        cluster.kill(0);
        std::fs::remove_file(cluster.data_dir(0).join("member/ringd/store")).expect("removed");
        cluster.members[0].own_args.clear();
        cluster.run(0);
    });
}
