//! An archive that an earlier version has written stays restorable.

use std::path::{Path, PathBuf};

use super::{Lab, RECIPIENT};
use crate::eventually;
use crate::releases::{self, archive};
use crate::server::{Kind, Server};

/// The name of the packed archive in a release's folder.
const PACKED: &str = "backup.tar.gz";

/// Writes an archive with a plain snapshot and plain segments, and then an encrypted snapshot and segments.
fn make(packed: &Path) {
    let (lab, home) = (Lab::new(), Lab::new());
    let (flag, data_dir) = (lab.flag(), home.path("data"));
    let mut server = Server::start_at(Kind::Ringd, &[&flag], &data_dir);
    lab.wait_for(1);
    lab.put(&server, "a", "1");
    let granted = lab.ctl(&server, "lease grant 86400");
    let lease = granted.split(' ').nth(1).expect("the ID of the lease");
    lab.ctl(&server, "user add alice:password");
    lab.wait_for(lab.put(&server, "leased", &format!("1 --lease={lease}")));
    assert!(server.stop().success());
    let recipients = format!("--ringd-backup-recipients={RECIPIENT}");
    let mut server = Server::start_at(Kind::Ringd, &[&flag, &recipients], &data_dir);
    eventually("an encrypted snapshot", || (lab.objects("snapshots").len() == 2).then_some(()));
    lab.put(&server, "b", "1");
    lab.wait_for(lab.put(&server, "a", "2"));
    assert!(server.stop().success());
    archive::pack(lab.dir.path(), packed).expect("a packed directory");
}

/// Verifies and restores an archive with the content that [`make`] writes.
fn check(packed: &Path) {
    let lab = Lab::new();
    archive::unpack(packed, lab.dir.path()).expect("unpacked");
    assert_eq!(lab.run("backup verify URL -i key").matches(": ok: ").count(), 2);
    assert_eq!(lab.dump(&lab.restore("--to-revision 3", &[])), "a 1 leased 1");
    let latest = lab.restore("-i key", &[]);
    assert_eq!(lab.dump(&latest), "a 2 b 1 leased 1");
    assert_eq!(lab.ctl(&latest, "user list"), "alice\n");
    assert!(lab.ctl(&latest, "lease list").contains("found 1 leases"));
    // The first snapshot stands in for a damaged second one.
    std::fs::write(&lab.objects("snapshots")[1], "damaged").expect("written");
    assert_eq!(lab.dump(&lab.restore("-i key", &[])), "a 2 b 1 leased 1");
}

#[test]
fn archive_of_format_1_is_verified_and_restored() {
    check(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/crash/backup/format-1.tar.gz"));
}

#[test]
fn archives_of_earlier_releases_are_verified_and_restored() {
    let archives = releases::releases().into_iter().map(|release| release.join(PACKED));
    let archives: Vec<_> = archives.filter(|packed| packed.exists()).collect();
    assert!(!archives.is_empty(), "0.3.0 has one");
    archives.iter().for_each(|packed| check(packed));
}

#[test]
fn current_build_can_create_an_archive_for_upgrade_tests() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let folder = std::env::var_os(releases::MAKE).map_or(temporary.path().into(), PathBuf::from);
    make(&folder.join(PACKED));
    check(&folder.join(PACKED));
}
