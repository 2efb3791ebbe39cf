//! Adopts members of etcd 3.5 and 3.6. `archives/` holds their data directories, each with a text dump of the data that
//! etcd served from it.
//!
//! To regenerate an archive, pass an etcd binary:
//! `RINGD_ETCD_BIN=PATH RINGD_ETCD_ARCHIVE=etcd-3.5 cargo test --test wire older`.

use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

use prost::Message;
use tempfile::TempDir;

use super::client_view::ClientView;
use super::{copy, done, load, look, text};
use crate::server::{Kind, Server};

const ARCHIVES: [&str; 2] = ["etcd-3.5", "etcd-3.6"];
/// etcd flags with a low snapshot count, so that the archives contain `.snap` files.
const ARGS: [&str; 3] =
    ["--bcrypt-cost=4", "--snapshot-count=40", "--experimental-snapshot-catchup-entries=20"];

fn file(name: &str, extension: &str) -> PathBuf {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/wire/migration/archives");
    folder.join(format!("{name}.{extension}"))
}

fn tar(args: &[&str]) {
    let status = Command::new("tar").args(args).status().expect("tar runs");
    assert!(status.success(), "{args:?}");
}

/// Dumps the state as text, with one line per member, user, role, lease and revision.
fn describe(seen: &ClientView) -> String {
    let mut out = String::new();
    let _ = writeln!(
        out,
        "revision {}, compacted {}, ids {:x?}",
        seen.revision, seen.compacted, seen.ids
    );
    let _ = writeln!(out, "auth {:?}, alarms {:x?}", seen.auth, seen.alarms);
    for member in &seen.members {
        let _ = writeln!(out, "member {member:?}");
    }
    for (name, roles) in &seen.users {
        let _ = writeln!(out, "user {name}: {roles:?}");
    }
    // etcd 3.5 does not show the permissions of root.
    for (name, role) in seen.roles.iter().filter(|(name, _)| *name != "root") {
        let _ = writeln!(out, "role {name}: {:?}", role.perm);
    }
    for (id, (ttl, keys)) in &seen.leases {
        let keys: Vec<_> = keys.iter().map(|key| String::from_utf8_lossy(key)).collect();
        let _ = writeln!(out, "lease {id} of {ttl} s: {keys:?}");
    }
    for (revision, (keys, hash)) in &seen.at {
        let sum = crc32c::crc32c(&keys.encode_to_vec());
        let _ =
            writeln!(out, "at {revision}: {} keys, checksum {sum:x}, hash {hash:x?}", keys.count);
    }
    out
}

/// Creates an archive of a member that is killed during writes.
fn make(name: &str) {
    let home = TempDir::new().expect("a temporary directory");
    let (data, copied) = (home.path().join("data"), home.path().join("copied"));
    let mut server = Server::start_at(Kind::Etcd, &ARGS, &data);
    load::write(&mut server, 35, 180, true);
    copy(&data, &copied);
    server.run().unwrap_or_else(|ended| panic!("{ended:#?}"));
    let description = describe(&super::client_view::of(&server));
    server.kill();
    std::fs::create_dir_all(file(name, "txt").parent().expect("a folder")).expect("made");
    std::fs::write(file(name, "txt"), description).expect("written");
    tar(&["-C", text(&copied), "-czf", text(&file(name, "tar.gz")), "member"]);
}

#[test]
fn ringd_imports_data_directories_from_etcd_3_5_and_3_6() {
    if let Ok(name) = std::env::var("RINGD_ETCD_ARCHIVE") {
        make(&name);
    }
    for name in ARCHIVES {
        let home = TempDir::new().expect("a temporary directory");
        tar(&["-C", text(home.path()), "-xzf", text(&file(name, "tar.gz"))]);
        done(&["adopt", text(home.path())]);
        let expected = std::fs::read_to_string(file(name, "txt")).expect("a description");
        let found = describe(&look(Kind::Ringd, home.path()));
        for (found, expected) in found.lines().zip(expected.lines()) {
            assert_eq!(found, expected, "{name}");
        }
        assert_eq!(found, expected, "{name}");
    }
}
