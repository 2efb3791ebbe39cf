//! `ringd snapshot`, compared with `etcdutl`.

use std::path::{Path, PathBuf};
use std::process::Command;

use prost::Message;
use ringd::proto::etcdserverpb as pb;
use tempfile::TempDir;

use super::trio::Trio;
use super::{ARGS, WRITES, client_view, done, load, look, refused, ringd, seeds, summary, text};
use crate::block_on;
use crate::client::Client;
use crate::server::{Kind, Server, skip, tool};

/// The cluster flags that `Server` uses, so that a restored member gets the same IDs.
const MEMBER: [&str; 4] = [
    "--initial-cluster",
    "default=http://127.0.0.1:2380",
    "--initial-advertise-peer-urls",
    "http://127.0.0.1:2380",
];

/// Saves a backup, like `etcdctl snapshot save`.
fn save(server: &Server, file: &Path) {
    let bytes = block_on(async {
        let client = Client::connect(server.client).await;
        let token = client_view::token(&client).await;
        let metadata: Vec<_> =
            token.iter().map(|token| ("authorization", token.as_str())).collect();
        let mut stream = client.open_with("/etcdserverpb.Maintenance/Snapshot", &metadata).await;
        stream.send(&pb::SnapshotRequest {});
        stream.finish();
        let mut bytes = Vec::new();
        while let Some(message) = stream.next().await {
            bytes.extend(pb::SnapshotResponse::decode(message).expect("a SnapshotResponse").blob);
        }
        assert_eq!(stream.reply().code(), 0);
        bytes
    });
    std::fs::write(file, bytes).expect("written");
}

/// Writes a random history to a new server. Returns the path of its backup, and the state that clients saw.
pub fn backup(kind: Kind, seed: u64, home: &Path) -> (PathBuf, client_view::ClientView) {
    let mut server = Server::start(kind, &ARGS);
    load::write(&mut server, seed, WRITES, false);
    server.run().unwrap_or_else(|ended| panic!("{ended:#?}"));
    if seed % 2 == 1 {
        load::enable_auth(&server);
    }
    let file = home.join("backup.db");
    save(&server, &file);
    let seen = client_view::of(&server);
    server.stop();
    (file, seen)
}

fn restore(file: &Path, dir: &Path, more: &[&str]) -> String {
    let args = [&["snapshot", "restore", text(file), "--data-dir", text(dir)][..], &MEMBER, more];
    done(&args.concat())
}

#[test]
fn backups_from_ringd_and_etcd_are_restored() {
    let kinds = crate::server::kinds();
    for (kind, seed) in kinds.into_iter().flat_map(|kind| seeds().map(move |seed| (kind, seed))) {
        let home = TempDir::new().expect("a temporary directory");
        let (file, expected) = backup(kind, seed, home.path());
        let dir = home.path().join("restored");
        let line = restore(&file, &dir, &[]);
        assert!(line.contains(&summary(&expected)), "{line}");
        let restored = look(Kind::Ringd, &dir);
        assert_eq!(restored.ids, expected.ids, "made with the same flags");
        restored
            .without_members()
            .assert_same(&expected.without_members(), &format!("{kind} {seed}"));
    }
}

#[test]
fn restore_gives_same_state_as_etcdutl() {
    let Some(etcdutl) = tool("etcdutl") else {
        return skip(
            "restore_gives_same_state_as_etcdutl",
            "no etcdutl (tests/tools/build makes it)",
        );
    };
    let home = TempDir::new().expect("a temporary directory");
    let (file, before) = backup(Kind::Etcd, 4, home.path());
    let bumped = ["--bump-revision", "1000000", "--mark-compacted"];
    for (name, more) in [("plain", &[][..]), ("bumped", &bumped)] {
        let (theirs, ours) = (home.path().join("etcd"), home.path().join("ringd"));
        let args =
            [&["snapshot", "restore", text(&file), "--data-dir", text(&theirs)], &MEMBER[..], more];
        assert!(Command::new(&etcdutl).args(args.concat()).status().expect("it runs").success());
        restore(&file, &ours, more);
        let (theirs_seen, ours_seen) = (look(Kind::Etcd, &theirs), look(Kind::Ringd, &ours));
        if name == "bumped" {
            assert_eq!(ours_seen.revision, before.revision + 1_000_000);
            assert_eq!(
                (ours_seen.revision, ours_seen.compacted),
                (theirs_seen.revision, theirs_seen.compacted)
            );
        } else {
            ours_seen.assert_same(&theirs_seen, name);
        }
        for dir in [theirs, ours] {
            std::fs::remove_dir_all(dir).expect("removed");
        }
    }
}

#[test]
fn snapshot_status_output_matches_etcdutl() {
    let Some(etcdutl) = tool("etcdutl") else {
        return skip(
            "snapshot_status_output_matches_etcdutl",
            "no etcdutl (tests/tools/build makes it)",
        );
    };
    for kind in [Kind::Etcd, Kind::Ringd] {
        let home = TempDir::new().expect("a temporary directory");
        let (file, _) = backup(kind, 6, home.path());
        let mut formats = vec!["simple", "fields", "json", "table", "protobuf", "nonsense"];
        for format in formats.drain(..) {
            let args = ["snapshot", "status", text(&file), "-w", format];
            let theirs = Command::new(&etcdutl).args(args).output().expect("it runs");
            let ours = ringd(&args);
            let printed = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
            assert_eq!(printed(&ours.stdout), printed(&theirs.stdout), "{kind} {format}");
            assert_eq!(
                ours.status.code(),
                theirs.status.code(),
                "{format}: {}",
                printed(&theirs.stderr)
            );
        }
    }
}

#[test]
fn three_members_are_restored_from_one_backup_and_form_a_cluster() {
    let home = TempDir::new().expect("a temporary directory");
    let (file, expected) = backup(Kind::Ringd, 10, home.path());
    let mut trio = Trio::new(home.path());
    for (index, dir) in trio.dirs().iter().enumerate() {
        let flags = trio.flags(index);
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        done(
            &[&["snapshot", "restore", text(&file), "--data-dir", text(dir)], &flags[..]].concat(),
        );
    }
    trio.start(Kind::Ringd);
    let (revision, keys) = trio.agreed();
    assert_eq!(revision, expected.revision);
    assert_eq!(keys, expected.at[&revision].0.kvs);
}

#[test]
fn restore_with_bumped_revision_cancels_old_watches_as_compacted() {
    let home = TempDir::new().expect("a temporary directory");
    let (file, before) = backup(Kind::Ringd, 12, home.path());
    let dir = home.path().join("restored");
    restore(&file, &dir, &["--bump-revision=5000", "--mark-compacted"]);
    let server = Server::start_at(Kind::Ringd, &ARGS, &dir);
    block_on(async {
        let client = Client::connect(server.client).await;
        let mut watch = client.open("/etcdserverpb.Watch/Watch").await;
        let create = pb::WatchCreateRequest {
            key: "key/".into(),
            range_end: "key0".into(),
            start_revision: before.revision + 1,
            ..Default::default()
        };
        let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
        watch.send(&pb::WatchRequest { request_union });
        let (created, canceled) = (watch.next().await, watch.next().await);
        let read = |message: Option<bytes::Bytes>| {
            pb::WatchResponse::decode(message.expect("a message")).expect("a WatchResponse")
        };
        assert!(read(created).created);
        let canceled = read(canceled);
        assert!(canceled.canceled);
        assert_eq!(canceled.compact_revision, before.revision + 5_000);
        let keys: pb::RangeResponse = client
            .call(
                "/etcdserverpb.KV/Range",
                &pb::RangeRequest {
                    key: "\0".into(),
                    range_end: "\0".into(),
                    ..Default::default()
                },
            )
            .await
            .message();
        assert_eq!(keys.header.map(|header| header.revision), Some(before.revision + 5_000));
        assert_eq!(keys.kvs, before.at[&before.revision].0.kvs);
    });
}

#[test]
fn restore_errors_have_same_exit_codes_as_etcdutl() {
    let home = TempDir::new().expect("a temporary directory");
    let path = |name: &str| home.path().join(name);
    let (file, expected) = backup(Kind::Ringd, 14, home.path());
    let bytes = std::fs::read(&file).expect("a file");
    let (plain, wrong) = (path("plain.db"), path("wrong.db"));
    std::fs::write(&plain, &bytes[..bytes.len() - 32]).expect("written");
    let mut changed = bytes.clone();
    changed[9_000] ^= 1;
    std::fs::write(&wrong, &changed).expect("written");
    std::fs::create_dir(path("full")).expect("made");
    std::fs::write(path("full/file"), b"").expect("written");
    let (free, full) = (path("free"), path("full"));

    let cases: [(i32, &str, Vec<&str>); 7] = [
        (1, "missing hash", vec![text(&plain), "--data-dir", text(&free)]),
        (1, "Error: expected sha256", vec![text(&wrong), "--data-dir", text(&free)]),
        (1, "not empty", vec![text(&file), "--data-dir", text(&full)]),
        (1, "No such file", vec!["/nowhere.db", "--data-dir", text(&free)]),
        (128, "exactly one argument", vec!["--data-dir", text(&free)]),
        (
            128,
            "--mark-compacted required",
            vec![text(&file), "--bump-revision=5", "--data-dir", text(&free)],
        ),
        (1, "\"other\"", vec![text(&file), "--name=other", "--data-dir", text(&free)]),
    ];
    let etcdutl = tool("etcdutl");
    for (code, says, args) in cases {
        let args = [&["snapshot", "restore"], &args[..]].concat();
        let (found, line) = refused(&args);
        assert!(found == code && line.contains(says), "{args:?}: {found} {line}");
        assert!(!free.join("member/ringd").exists(), "{args:?}");
        if let Some(etcdutl) = &etcdutl {
            let dir = path("etcd-free");
            let args: Vec<&str> =
                args.iter().map(|arg| if *arg == text(&free) { text(&dir) } else { arg }).collect();
            let theirs = Command::new(etcdutl).args(&args).output().expect("it runs");
            assert_eq!(theirs.status.code(), Some(code), "{args:?}");
        }
        if free.exists() {
            std::fs::remove_dir_all(&free).expect("removed");
        }
    }
    // A plain copy of the database file has no hash trailer.
    restore(&plain, &free, &["--skip-hash-check"]);
    look(Kind::Ringd, &free)
        .without_members()
        .assert_same(&expected.without_members(), "a plain copy");
}

#[test]
fn corrupt_backup_is_rejected_or_restores_to_valid_directory() {
    let home = TempDir::new().expect("a temporary directory");
    // Whether corruption is detectable depends on the bytes that it hits, so the file layout must be deterministic.
    let mut server = Server::start(Kind::Ringd, &ARGS);
    load::write_in_order(&mut server, 16, WRITES);
    server.run().unwrap_or_else(|ended| panic!("{ended:#?}"));
    let file = home.path().join("backup.db");
    save(&server, &file);
    server.stop();
    let bytes = std::fs::read(&file).expect("a file");
    let damaged = home.path().join("damaged.db");
    let (mut refused_count, mut restored) = (0, 0);
    for number in 0..60_usize {
        let mut changed = bytes[..bytes.len() - 32].to_vec();
        let at = number * 7_919 % changed.len();
        match number % 4 {
            0 => changed.truncate(at),
            1 => changed[at] ^= 1 << (number % 8),
            2 => changed[at..].iter_mut().take(600).for_each(|byte| *byte = 0xff),
            _ => changed[at / 4096 * 4096 + 16..]
                .iter_mut()
                .take(64)
                .for_each(|byte| *byte = byte.wrapping_add(3)),
        }
        std::fs::write(&damaged, &changed).expect("written");
        let dir = home.path().join(format!("restored-{number}"));
        let args =
            ["snapshot", "restore", text(&damaged), "--skip-hash-check", "--data-dir", text(&dir)];
        let output = ringd(&args);
        let line = String::from_utf8_lossy(&output.stderr).into_owned();
        match output.status.code() {
            Some(0) => {
                restored += 1;
                assert_eq!(done(&["check", text(&dir)]).lines().last(), Some("sound"), "{number}");
            }
            Some(1) => {
                refused_count += 1;
                assert!(line.lines().count() == 1 && line.contains("offset"), "{number}: {line}");
                assert!(!dir.join("member/ringd").exists());
            }
            _ => panic!("{number}: {line}"),
        }
    }
    assert!(refused_count > 20 && restored > 0, "{refused_count} {restored}");
}

#[test]
fn startup_fails_after_interrupted_restore_until_restore_is_rerun() {
    let home = TempDir::new().expect("a temporary directory");
    let (file, expected) = backup(Kind::Ringd, 18, home.path());
    let dir = home.path().join("restored");
    std::fs::create_dir_all(dir.join("member/ringd.tmp")).expect("made");
    std::fs::write(dir.join("member/restoring"), b"").expect("written");
    let (code, line) = refused(&["--data-dir", text(&dir)]);
    assert!(code == 1 && line.contains("interrupted; run it again"), "{line}");
    restore(&file, &dir, &[]);
    look(Kind::Ringd, &dir).without_members().assert_same(&expected.without_members(), "run again");
}
