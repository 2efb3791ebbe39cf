//! An archive that an earlier version has written stays restorable.

use std::path::Path;

use super::Lab;

/// The archive of format 1 has a plain snapshot and plain segments, and then an encrypted snapshot and segments.
#[test]
fn archive_of_format_1_is_verified_and_restored() {
    let lab = Lab::new();
    let packed = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/crash/backup/format-1.tar.gz");
    let file = std::fs::File::open(packed).expect("the fixture");
    tar::Archive::new(flate2::read::GzDecoder::new(file)).unpack(lab.dir.path()).expect("unpacked");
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
