//! Tests the `ringd utl` commands for hashes, defragmentation and versions, and compares them with etcdutl.

use std::path::Path;
use std::process::{Command, Output};

use ringd::proto::etcdserverpb as pb;
use tempfile::TempDir;

use super::restore::backup;
use super::{ARGS, client_view, done, look, refused, ringd, text, written};
use crate::block_on;
use crate::client::Client;
use crate::server::{Kind, Server, skip, tool};

const NO_ETCDUTL: &str = "no etcdutl (tests/tools/build makes it)";

/// Returns the parts of the output that scripts rely on: exit code, stdout and the `Error:` line.
fn outcome(output: &Output) -> (Option<i32>, String, String) {
    let errors = String::from_utf8_lossy(&output.stderr);
    let error = errors.lines().find(|line| line.starts_with("Error: ")).unwrap_or_default();
    (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned(), error.to_owned())
}

#[test]
fn hashkv_of_backup_matches_live_member() {
    let mut compacted = 0;
    for (kind, seed) in crate::server::kinds().into_iter().zip([20, 22]) {
        let home = TempDir::new().expect("a temporary directory");
        let (file, seen) = backup(kind, seed, home.path());
        compacted += i32::from(seen.compacted > 0);
        let hashes = seen.at.iter().filter_map(|(revision, (_, hash))| Some((revision, (*hash)?)));
        for (revision, hash) in hashes.step_by(7) {
            let line = done(&["utl", "hashkv", text(&file), "--rev", &revision.to_string()]);
            let expected = format!("{hash}, {revision}, {}\n", seen.compacted);
            assert_eq!(line, expected, "{kind} at {revision}");
        }
    }
    assert!(compacted > 0, "no history was compacted");
}

#[test]
fn offline_commands_print_same_results_as_etcdutl() {
    let Some(etcdutl) = tool("etcdutl") else {
        return skip("offline_commands_print_same_results_as_etcdutl", NO_ETCDUTL);
    };
    let home = TempDir::new().expect("a temporary directory");
    let (file, seen) = backup(Kind::Ringd, 24, home.path());
    let bumped = home.path().join("bumped");
    let restore = ["snapshot", "restore", text(&file), "--bump-revision=1000", "--mark-compacted"];
    let restored =
        Command::new(&etcdutl).args(restore).arg("--data-dir").arg(&bumped).output().expect("runs");
    assert!(restored.status.success(), "{restored:?}");
    let bumped = bumped.join("member/snap/db");
    let (newest, next) = (seen.revision.to_string(), (seen.revision + 1).to_string());
    let compacted = seen.compacted.to_string();
    for args in [
        &["hashkv", text(&file)][..],
        &["hashkv", text(&file), "-w", "fields"],
        &["hashkv", text(&file), "-w", "json"],
        &["hashkv", text(&file), "-w", "table"],
        &["hashkv", text(&file), "-w", "protobuf"],
        &["hashkv", text(&file), "-w", "nonsense"],
        &["hashkv", text(&file), "--rev", &newest],
        &["hashkv", text(&file), "--rev", &next],
        &["hashkv", text(&file), "--rev", &compacted],
        &["hashkv", text(&file), "--rev=1"],
        &["hashkv", text(&file), "--rev=-1"],
        &["hashkv", text(&bumped)],
        &["hashkv"],
        &["hashkv", "one", "two"],
        &["hashkv", "/nowhere/file"],
        &["snapshot", "status", "/nowhere/file"],
        &["version"],
        &["version", "ignored"],
        &["ver"],
        &["migrate", "--data-dir=/nowhere", "--target-version=3"],
        &["migrate", "--data-dir=/nowhere", "--target-version=3.4"],
        &["migrate"],
        &["defrag"],
        &["completion", "nonsense"],
    ] {
        // etcdutl modifies the file that it reads, so restore the files afterwards.
        let before = [&file, &bumped].map(|file| std::fs::read(file).expect("a file"));
        let theirs = Command::new(&etcdutl).args(args).output().expect("it runs");
        for (file, bytes) in [&file, &bumped].iter().zip(before) {
            std::fs::write(file, bytes).expect("written");
        }
        let ours = ringd(&[&["utl"], args].concat());
        assert_eq!(outcome(&ours), outcome(&theirs), "{args:?}");
    }
}

#[test]
fn offline_hashkv_matches_online_hashkv() {
    let home = TempDir::new().expect("a temporary directory");
    let dir = home.path().join("data");
    written(Kind::Ringd, 25, &dir);
    let mut server = Server::start_at(Kind::Ringd, &ARGS, &dir);
    let (code, line) = refused(&["utl", "hashkv", text(&dir)]);
    assert!(code == 1 && line.contains("in use by another process"), "{line}");
    let hash: pb::HashKvResponse = block_on(async {
        let client = Client::connect(server.client).await;
        let request = pb::HashKvRequest { revision: 0 };
        client.call("/etcdserverpb.Maintenance/HashKV", &request).await.message()
    });
    server.stop();
    let expected = format!("{}, {}, {}\n", hash.hash, hash.hash_revision, hash.compact_revision);
    for path in [dir.clone(), dir.join("member/snap/db")] {
        assert_eq!(done(&["utl", "hashkv", text(&path)]), expected, "{path:?}");
    }
}

fn store_bytes(dir: &Path) -> u64 {
    dir.join("member/ringd/store").metadata().expect("a store").len()
}

#[test]
fn offline_defrag_shrinks_store_without_data_loss() {
    const VALUES: usize = 160;
    let home = TempDir::new().expect("a temporary directory");
    let dir = home.path().join("data");
    let args = [ARGS[0], "--unsafe-no-fsync", "--ringd-defrag-threshold-percent=0"];
    let mut server = Server::start_at(Kind::Ringd, &args, &dir);
    block_on(async {
        let client = Client::connect(server.client).await;
        for number in 0..VALUES {
            let put = pb::PutRequest {
                key: format!("key/{number:04}").into(),
                value: seeded::Random::new(number as u64).bytes(128 << 10).into(),
                ..Default::default()
            };
            assert_eq!(client.call("/etcdserverpb.KV/Put", &put).await.code(), 0);
        }
        let delete = pb::DeleteRangeRequest {
            key: "key/0002".into(),
            range_end: "key/0158".into(),
            ..Default::default()
        };
        let deleted: pb::DeleteRangeResponse =
            client.call("/etcdserverpb.KV/DeleteRange", &delete).await.message();
        let revision = deleted.header.expect("a header").revision;
        let compact = pb::CompactionRequest { revision, physical: true };
        assert_eq!(client.call("/etcdserverpb.KV/Compact", &compact).await.code(), 0);
    });
    let expected = client_view::of(&server);
    let in_use = ["utl", "defrag", "--timeout=100ms", "--data-dir", text(&dir)];
    let (code, line) = refused(&in_use);
    assert!(code == 1 && line.contains("in use by another process"), "{line}");
    server.stop();

    let before = store_bytes(&dir);
    assert_eq!(done(&["utl", "defrag", "--data-dir", text(&dir)]), "");
    let after = store_bytes(&dir);
    assert!(after < before / 2, "{after} bytes of {before}");
    assert_eq!(done(&["check", text(&dir)]).lines().last(), Some("sound"));
    look(Kind::Ringd, &dir).assert_same(&expected, "after the defragmentation");

    let nowhere = home.path().join("nowhere");
    let (code, line) = refused(&["utl", "defrag", "--data-dir", text(&nowhere)]);
    assert!(code == 1 && line.contains("holds no data of a member"), "{line}");
    assert!(!nowhere.exists());
}

#[test]
fn etcdutl_replacement_generates_completion_scripts() {
    for shell in ["bash", "zsh", "fish", "powershell"] {
        let script = done(&["utl", "completion", shell]);
        for word in ["etcdutl", "hashkv", "defrag", "snapshot"] {
            assert!(script.contains(word), "{shell}: no {word}");
        }
    }
}
