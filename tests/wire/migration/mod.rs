//! Offline migration between etcd and ringd: restoring backups, and adopting and exporting data directories.
//!
//! `RINGD_MOVES` sets how many random histories are migrated in each direction. The default is 2: one from a member
//! that was stopped, and one from a member that was killed under load.

mod client_view;
mod load;
mod offline;
mod older;
mod restore;
pub mod trio;

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use tempfile::TempDir;

use crate::server::{Kind, Server, etcd_or_skip};
use client_view::ClientView;
use trio::Trio;

const ARGS: [&str; 1] = ["--bcrypt-cost=4"];
const WRITES: usize = 250;

fn seeds() -> std::ops::Range<u64> {
    let moves = std::env::var("RINGD_MOVES").ok().and_then(|text| text.parse().ok());
    0..moves.unwrap_or(2)
}

fn ringd(args: &[&str]) -> Output {
    let binary = Kind::Ringd.binary().expect("the binary under test");
    Command::new(binary).args(args).output().expect("it runs")
}

/// Runs a command that must succeed, and returns its output.
fn done(args: &[&str]) -> String {
    let output = ringd(args);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(output.status.success(), "{args:?}: {}{}", text(&output.stdout), text(&output.stderr));
    text(&output.stdout)
}

/// Runs a command that must fail, and returns its exit code and its error line.
fn refused(args: &[&str]) -> (i32, String) {
    let output = ringd(args);
    let line = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!line.contains("panicked"), "{line}");
    assert_eq!(line.lines().count(), 1, "{args:?}: {line}");
    (output.status.code().expect("no signal"), line)
}

fn copy(from: &Path, to: &Path) {
    let status = Command::new("cp").arg("-a").args([from, to]).status().expect("cp runs");
    assert!(status.success());
}

fn text(path: &Path) -> &str {
    path.to_str().expect("a path in UTF-8")
}

/// Starts a server on a directory, records what clients can see, and stops it.
fn look(kind: Kind, dir: &Path) -> ClientView {
    let mut server = Server::start_at(kind, &ARGS, dir);
    let seen = client_view::of(&server);
    server.stop();
    seen
}

/// Runs a server on `dir` and writes a random history. Odd seeds kill it under load, and every fourth seed enables
/// auth.
fn written(kind: Kind, seed: u64, dir: &Path) {
    let mut server = Server::start_at(kind, &ARGS, dir);
    load::write(&mut server, seed, WRITES, seed % 2 == 1);
    if seed % 4 == 2 {
        server.run().unwrap_or_else(|ended| panic!("{ended:#?}"));
        load::enable_auth(&server);
        server.kill();
    }
}

/// Returns the expected part of the summary line of `adopt`, `export` and `restore`: "revision R, K keys, M member".
fn summary(seen: &ClientView) -> String {
    let keys = seen.at.last_key_value().map_or(0, |(_, (keys, _))| keys.count);
    format!("revision {}, {keys} keys, {} member", seen.revision, seen.members.len())
}

#[test]
fn etcd_data_is_unchanged_after_conversion_to_ringd_and_back() {
    if etcd_or_skip("etcd_data_is_unchanged_after_conversion_to_ringd_and_back").is_none() {
        return;
    }
    for seed in seeds() {
        let home = TempDir::new().expect("a temporary directory");
        let path = |name: &str| home.path().join(name);
        let (original, data, given_back) = (path("original"), path("data"), path("given-back"));
        written(Kind::Etcd, seed, &original);
        copy(&original, &data);
        let expected = look(Kind::Etcd, &original);
        assert!(expected.revision > 100 && !expected.leases.is_empty());

        let line = done(&["adopt", text(&data)]);
        assert!(line.contains(&summary(&expected)), "{line} {}", summary(&expected));
        look(Kind::Ringd, &data).assert_same(&expected, &format!("seed {seed}: adopted"));
        let line = done(&["export", text(&data), text(&given_back)]);
        assert!(line.contains(&summary(&expected)), "{line}");
        let mut back = Server::start_at(Kind::Etcd, &ARGS, &given_back);
        client_view::of(&back).assert_same(&expected, &format!("seed {seed}: given back"));
        // The exported member accepts writes.
        load::assert_accepts_writes(&mut back, seed);
    }
}

#[test]
fn ringd_data_is_unchanged_after_conversion_to_etcd_and_back() {
    if etcd_or_skip("ringd_data_is_unchanged_after_conversion_to_etcd_and_back").is_none() {
        return;
    }
    for seed in seeds() {
        let home = TempDir::new().expect("a temporary directory");
        let path = |name: &str| home.path().join(name);
        let (data, exported) = (path("data"), path("exported"));
        written(Kind::Ringd, seed, &data);
        done(&["export", text(&data), text(&exported)]);
        let expected = look(Kind::Ringd, &data);
        look(Kind::Etcd, &exported).assert_same(&expected, &format!("seed {seed}: exported"));
        done(&["adopt", text(&exported)]);
        look(Kind::Ringd, &exported).assert_same(&expected, &format!("seed {seed}: back again"));
        assert_eq!(done(&["check", text(&exported)]).lines().last(), Some("sound"));
    }
}

#[test]
fn startup_flag_converts_etcd_data_and_keeps_original_files() {
    if etcd_or_skip("startup_flag_converts_etcd_data_and_keeps_original_files").is_none() {
        return;
    }
    let home = TempDir::new().expect("a temporary directory");
    let path = |name: &str| home.path().join(name);
    let (original, data, wal) = (path("original"), path("data"), path("log"));
    written(Kind::Etcd, 1, &original);
    copy(&original, &data);
    // Like a member that was started with --wal-dir.
    std::fs::rename(data.join("member/wal"), &wal).expect("moved");
    let (code, line) = refused(&["--data-dir", text(&data), "--wal-dir", text(&wal)]);
    assert_eq!(code, 1);
    assert!(line.contains("ringd adopt") && line.contains("--ringd-adopt-etcd-data"), "{line}");

    let wal_dir = format!("--wal-dir={}", wal.display());
    let args = [ARGS[0], "--ringd-adopt-etcd-data", &wal_dir];
    let expected = look(Kind::Etcd, &original);
    let mut server = Server::start_at(Kind::Ringd, &args, &data);
    client_view::of(&server).assert_same(&expected, "taken over at the start");
    server.kill();
    // The flag has no effect on adopted data.
    server.run().unwrap_or_else(|ended| panic!("{ended:#?}"));
    client_view::of(&server).assert_same(&expected, "started again");
    server.stop();

    // The preserved etcd files are complete, so etcd can start on them.
    let kept = path("kept");
    copy(&data.join("etcd-original"), &kept);
    std::fs::rename(wal.join("etcd-original"), kept.join("member/wal")).expect("moved");
    look(Kind::Etcd, &kept).assert_same(&expected, "the originals");
    let (code, line) = refused(&["adopt", text(&data), "--wal-dir", text(&wal)]);
    assert_eq!(code, 1);
    assert!(
        line.contains("holds no data of an etcd member") || line.contains("earlier adoption"),
        "{line}"
    );
}

#[test]
fn migration_rejects_an_etcd_directory_that_is_corrupted_or_in_use() {
    if etcd_or_skip("migration_rejects_an_etcd_directory_that_is_corrupted_or_in_use").is_none() {
        return;
    }
    let home = TempDir::new().expect("a temporary directory");
    let path = |name: &str| home.path().join(name);
    let original = path("original");
    let mut server = Server::start_at(Kind::Etcd, &ARGS, &original);
    let (_, line) = refused(&["adopt", text(&original)]);
    assert!(line.contains("in use: stop etcd first"), "{line}");
    load::write(&mut server, 8, WRITES, false);
    let expected = look(Kind::Etcd, &original);

    let damage = |name: &str, change: &dyn Fn(&Path), says: &[&str]| {
        let data = path(name);
        copy(&original, &data);
        change(&data);
        let (code, line) = refused(&["adopt", text(&data)]);
        assert_eq!(code, 1, "{name}: {line}");
        for part in says {
            assert!(line.contains(part), "{name}: {part:?} is missing: {line}");
        }
        assert!(!data.join("member/ringd").exists(), "{name}");
        data
    };
    let edit = |file: PathBuf, change: &dyn Fn(&mut Vec<u8>)| {
        let mut bytes = std::fs::read(&file).expect("a file");
        change(&mut bytes);
        std::fs::write(&file, bytes).expect("written");
    };
    let log = |data: &Path| {
        let files = std::fs::read_dir(data.join("member/wal")).expect("a directory");
        let mut names: Vec<PathBuf> = files.map(|entry| entry.expect("an entry").path()).collect();
        names.retain(|name| name.extension().is_some_and(|extension| extension == "wal"));
        names.sort();
        names.remove(0)
    };
    let db = |data: &Path| data.join("member/snap/db");
    damage("no-log", &|data| std::fs::remove_file(log(data)).expect("removed"), &["--wal-dir"]);
    damage("rotten-log", &|data| edit(log(data), &|bytes| bytes[700] ^= 1), &[".wal", "at offset"]);
    damage(
        "short",
        &|data| edit(db(data), &|bytes| bytes.truncate(9_000)),
        &["snap/db", "at offset"],
    );
    let rotten = damage(
        "rotten",
        &|data| edit(db(data), &|bytes| bytes[8192..].iter_mut().for_each(|byte| *byte ^= 0x55)),
        &["snap/db", "at offset"],
    );
    // After the file is repaired, a second attempt succeeds.
    copy(&db(&original), &db(&rotten));
    done(&["adopt", text(&rotten)]);
    look(Kind::Ringd, &rotten).assert_same(&expected, "taken over at the second attempt");
}

#[test]
fn three_member_cluster_migrates_offline_to_ringd_and_back() {
    if etcd_or_skip("three_member_cluster_migrates_offline_to_ringd_and_back").is_none() {
        return;
    }
    let home = TempDir::new().expect("a temporary directory");
    let mut trio = Trio::new(home.path());
    trio.start(Kind::Etcd);
    trio.agreed();
    let acknowledged = load::write_to_three(trio.clients(), || trio.kill());
    assert!(acknowledged.len() > 50, "{}", acknowledged.len());
    let assert_there = |keys: &[ringd::proto::mvccpb::KeyValue], at: &str| {
        for key in &acknowledged {
            assert!(keys.iter().any(|kv| kv.key == *key), "{at}: {key:?} is lost");
        }
    };
    for dir in trio.dirs() {
        done(&["adopt", text(&dir)]);
    }
    trio.start(Kind::Ringd);
    let (revision, keys) = trio.agreed();
    assert_there(&keys, "adopted");
    trio.kill();
    for dir in trio.dirs() {
        let exported = home.path().join("exported");
        done(&["export", text(&dir), text(&exported)]);
        std::fs::remove_dir_all(&dir).expect("removed");
        std::fs::rename(&exported, &dir).expect("moved");
    }
    trio.start(Kind::Etcd);
    assert!(trio.agreed() == (revision, keys), "given back");
}
