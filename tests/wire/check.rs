//! Tests `ringd check` on data directories that a real server has written, both intact and corrupted.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use ringd::proto::etcdserverpb as pb;
use tempfile::TempDir;

use crate::block_on;
use crate::client::Client;
use crate::server::{Kind, Server};

const PAGE: usize = 8192;

fn check(dir: &Path, more: &[&str]) -> Output {
    let binary = Kind::Ringd.binary().expect("the binary under test");
    Command::new(binary).arg("check").args(more).arg(dir).output().expect("it runs")
}

/// Runs `ringd check`, and returns its exit code and output.
fn outcome(dir: &Path) -> (Option<i32>, String) {
    let output = check(dir, &[]);
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    (output.status.code(), text + &String::from_utf8_lossy(&output.stderr))
}

fn assert_corrupt(dir: &Path, says: &[&str]) {
    let (code, text) = outcome(dir);
    assert_eq!(code, Some(1), "{text}");
    for part in says {
        assert!(text.contains(part), "{part:?} is missing: {text}");
    }
    assert!(text.lines().any(|line| line.starts_with("DAMAGED ")), "{text}");
}

/// Writes 300 keys, forces a checkpoint, writes 30 more, and stops the server. Returns its data directory.
fn written(server: &mut Server) -> PathBuf {
    block_on(async {
        let client = Client::connect(server.client).await;
        for number in 0..330 {
            let key = format!("key-{number:03}").into();
            let put = pb::PutRequest { key, value: vec![7; 200].into(), ..Default::default() };
            client.call("/etcdserverpb.KV/Put", &put).await;
            if number == 299 {
                let defragment = pb::DefragmentRequest {};
                client.call("/etcdserverpb.Maintenance/Defragment", &defragment).await;
            }
        }
    });
    server.stop();
    server.data_dir()
}

/// Returns the content and modification time of every file below `dir`, by path.
fn read_all_files(dir: &Path) -> BTreeMap<PathBuf, (Vec<u8>, std::time::SystemTime)> {
    let mut all = BTreeMap::new();
    let mut left = vec![dir.to_owned()];
    while let Some(dir) = left.pop() {
        for entry in fs::read_dir(dir).expect("a directory") {
            let path = entry.expect("an entry").path();
            if path.is_dir() {
                left.push(path);
            } else {
                let modified = fs::metadata(&path).and_then(|meta| meta.modified());
                let content = fs::read(&path).expect("a file");
                all.insert(path, (content, modified.expect("a time")));
            }
        }
    }
    all
}

/// Modifies a file with `change`, calls `look`, and then restores the file.
fn with_change(path: &Path, change: impl FnOnce(&mut Vec<u8>), look: impl FnOnce()) {
    let before = fs::read(path).expect("a file");
    let mut content = before.clone();
    change(&mut content);
    fs::write(path, content).expect("written");
    look();
    fs::write(path, before).expect("written");
}

#[test]
fn check_command_prints_file_and_offset_of_corruption() {
    let mut server = Server::start(Kind::Ringd, &[]);
    let (code, text) = outcome(&server.data_dir());
    assert_eq!(code, Some(2), "{text}");
    assert!(text.contains("in use by another process"), "{text}");

    let dir = written(&mut server);
    let before = read_all_files(&dir);
    let (code, text) = outcome(&dir);
    assert_eq!(code, Some(0), "{text}");
    assert!(text.ends_with("\nlog and store fit together\nsound\n"), "{text}");
    let json = check(&dir, &["--json"]);
    let json: serde_json::Value = serde_json::from_slice(&json.stdout).expect("JSON");
    assert_eq!((&json["sound"], &json["clean_stop"]), (&true.into(), &true.into()));
    let entry = |part: &str, name: &str| json[part][name].as_u64().expect("a number");
    assert!(entry("store", "entry") >= 300 && entry("log", "last_entry") >= 330, "{json}");
    assert!(read_all_files(&dir) == before, "a check changes nothing");

    let store = dir.join("member/ringd/store");
    let log = dir.join("member/ringd/wal");
    let first = log.join("0000000000000001.log");
    let first_name = first.display().to_string();
    let store_name = store.display().to_string();

    with_change(
        &first,
        |bytes| bytes[100] ^= 4,
        || {
            assert_corrupt(&dir, &[&format!("{first_name} at offset 0: damage")]);
        },
    );
    with_change(
        &first,
        |bytes| bytes.truncate(5000),
        || {
            assert_corrupt(&dir, &[&format!("{first_name} at offset 5000"), "multiple of 4096"]);
        },
    );
    with_change(
        &store,
        |bytes| bytes.truncate(4 * PAGE),
        || {
            assert_corrupt(&dir, &[&store_name, "and the file has 32768"]);
        },
    );

    // Corruption must be reported in every page in use. Pages that no meta page references may hold anything.
    let content = fs::read(&store).expect("a file");
    let nodes = (2..content.len() / PAGE).filter(|page| matches!(content[page * PAGE + 16], 2..=5));
    let (mut found, mut free) = (0, 0);
    for page in nodes {
        with_change(
            &store,
            |bytes| bytes[page * PAGE + 500] ^= 1,
            || {
                let (code, text) = outcome(&dir);
                let place = format!("page {page} at offset {}", page * PAGE);
                let named = text.contains(&place)
                    || text.contains(&format!("at offset {}: page {page}:", page * PAGE));
                assert_eq!(code == Some(1), named, "{text}");
                found += usize::from(named);
                free += usize::from(code == Some(0));
            },
        );
    }
    assert!(found > 5, "{found} of the pages were in use, {free} were not");

    // Remove a segment in the middle, then the oldest one, then the whole log.
    let (moved, third) = (dir.join("moved"), log.join("0000000000000003.log"));
    fs::write(&third, [0_u8; PAGE]).expect("written");
    assert_corrupt(&dir, &["0000000000000002.log: the segment is missing"]);
    fs::rename(&first, &moved).expect("moved");
    assert_corrupt(&dir, &["0000000000000003.log at offset 0: no beginning"]);
    fs::remove_file(&third).expect("removed");
    assert_corrupt(&dir, &["the disk has lost the end of the log"]);
    fs::rename(&moved, &first).expect("moved");
    assert_eq!(outcome(&dir).0, Some(0));
    server.run().expect("it starts again");
}

#[test]
fn check_command_finds_the_last_entry_of_a_shortened_log_without_the_store() {
    let mut server = Server::start(Kind::Ringd, &[]);
    let dir = server.data_dir();
    let first = dir.join("member/ringd/wal/0000000000000001.log");
    block_on(async {
        let (client, mut random) = (Client::connect(server.client).await, seeded::Random::new(1));
        for _ in (0..300).take_while(|_| first.exists()) {
            let value = (0..1 << 17).flat_map(|_| random.next_u64().to_le_bytes()).collect();
            let put = pb::PutRequest { key: "key".into(), value, ..Default::default() };
            client.call("/etcdserverpb.KV/Put", &put).await;
            client.call("/etcdserverpb.Maintenance/Defragment", &pb::DefragmentRequest {}).await;
        }
        // The first entry that is left must not be the last.
        let put = pb::PutRequest { key: "last".into(), ..Default::default() };
        client.call("/etcdserverpb.KV/Put", &put).await;
    });
    server.stop();
    assert!(!first.exists());
    let last_entry = || {
        let json: serde_json::Value =
            serde_json::from_slice(&check(&dir, &["--json"]).stdout).expect("JSON");
        json["log"]["last_entry"].as_u64().expect("a number")
    };
    let with_store = last_entry();
    fs::write(dir.join("member/ringd/store"), []).expect("written");
    assert_eq!(last_entry(), with_store);
}

#[test]
fn check_command_refuses_etcd_data_directory_or_missing_directory() {
    let home = TempDir::new().expect("a temporary directory");
    let etcd = home.path().join("etcd");
    fs::create_dir_all(etcd.join("member/snap")).expect("a directory");
    fs::write(etcd.join("member/snap/db"), b"").expect("a file");
    let nothing = home.path().join("nothing");
    for (dir, says) in
        [(&etcd, "holds the data of an etcd member"), (&nothing, "holds no data of a member")]
    {
        let output = check(dir, &[]);
        let line = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{line}");
        assert!(line.lines().count() == 1 && line.contains(says), "{line}");
        assert!(output.stdout.is_empty());
    }
    assert!(!nothing.exists());
    assert_eq!(read_all_files(&etcd).len(), 1, "nothing is left in it");
    let output = check(home.path(), &["--nope"]);
    assert_eq!(output.status.code(), Some(2));
    let output = check(home.path(), &["--help"]);
    assert!(String::from_utf8_lossy(&output.stdout).contains("Exit code 0: sound"));
}
