//! Examines an etcd data directory or backup. Reads all of it and writes nothing.

use std::ffi::CString;
use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::report::{Report, space_for};
use crate::bbolt::read;
use crate::ctl::print::size;
use crate::mvcc::{Revision, key_in_message};
use crate::shell::commands::adopt;
use crate::shell::commands::snapshot::{source::Source, unpack};
use crate::shell::disk::import;
use crate::version::{OLDEST_ETCD, minor_of};

/// Offset and value of bbolt's magic number, which follows the header of the first page.
const MAGIC: (u64, u32) = (16, 0xED0C_DAED);

pub fn is_backup(path: &Path) -> bool {
    let (offset, magic) = MAGIC;
    let read = |offset| {
        let mut found = [0; 4];
        File::open(path).and_then(|file| file.read_exact_at(&mut found, offset)).map(|()| found)
    };
    read(offset).is_ok_and(|found| found == magic.to_le_bytes())
        || read(0).is_ok_and(|head| unpack::is_compressed(&head))
}

pub fn backup(path: &Path, report: &mut Report) {
    let source = match Source::open(path) {
        Ok(source) => source,
        Err(failure) => return report.blocks(&failure.line),
    };
    let verified = source.verify_unless_plain().map_err(|failure| failure.line);
    if let Err(damage) = verified.and_then(|()| read_all(source.database())) {
        return report.blocks(&format!("{damage}; make a new backup"));
    }
    names(source.database(), report);
    if source.hash().is_none() {
        report.differs("the file has no hash; restore it with --skip-hash-check");
    }
    report.note("a restore founds a new cluster, without keys of the v2 API");
    report.needs("each member", source.database().len() as u64);
}

pub fn directory(data_dir: &Path, wal_dir: Option<&Path>, report: &mut Report) {
    let etcd = match adopt::examine(data_dir, wal_dir) {
        Ok(etcd) => etcd,
        Err(line) => return report.blocks(&line),
    };
    let in_database = |damage| format!("{}: {damage}", etcd.database_path().display());
    if let Err(damage) =
        // Converting the entries without keeping them shows whether the adoption would accept all of them.
        read_all(etcd.database()).map_err(in_database).and(etcd.entries(&mut |_| Ok(())))
    {
        report.blocks(&format!("{damage}; replace this member with a new one"));
    }
    names(etcd.database(), report);
    if let Some(refusal) = adopt::v2_refusal(&etcd) {
        report.blocks(&refusal);
    }
    if let Some(version) = &etcd.versions.cluster
        && minor_of(version) < Some(OLDEST_ETCD)
    {
        report.differs(&format!(
"the cluster version is {version}; ringd raises it to 3.5, and works only beside etcd 3.5 and later"
));
    }
    etcd.warnings.iter().for_each(|warning| report.differs(warning));
    space(data_dir, report);
}

/// Reports how much disk space converting the etcd data in `data_dir` needs. Too little free space is reported as a
/// problem that blocks the migration. etcd may be running meanwhile.
pub fn space(data_dir: &Path, report: &mut Report) {
    let Ok(database) = data_dir.join("member/snap/db").metadata() else { return };
    report.needs("the conversion", database.len());
    if let Some(free) = free_bytes(data_dir).filter(|free| *free < space_for(database.len())) {
        report.blocks(&format!(
            "only {} are free in {}; make room",
            size(free),
            data_dir.display()
        ));
    }
}

fn free_bytes(dir: &Path) -> Option<u64> {
    let path = CString::new(dir.as_os_str().as_bytes()).ok()?;
    // SAFETY: the struct has only integer fields, so all zeros is a valid value.
    let mut found: libc::statvfs = unsafe { std::mem::zeroed() };
    // SAFETY: the path is NUL-terminated, and both arguments outlive the call.
    let is_known = unsafe { libc::statvfs(path.as_ptr(), &mut found) } == 0;
    is_known.then(|| found.f_bavail.saturating_mul(found.f_frsize))
}

/// Reports each user or role name in an etcd database that is not valid UTF-8. Corruption is ignored here; [`read_all`]
/// reports it.
fn names(database: &[u8], report: &mut Report) {
    for bucket in [b"authUsers", b"authRoles"] {
        let opened = read::File::open(database).and_then(|file| file.bucket(bucket));
        let Ok(Some(mut entries)) = opened else { continue };
        while let Ok(Some(entry)) = entries.next() {
            if let Err(line) = import::check_name(bucket, entry.key) {
                report.blocks(&line);
            }
        }
    }
}

/// Checks the database for corruption by reading every page and decoding the key of every revision.
fn read_all(database: &[u8]) -> Result<(), String> {
    let damaged = |damage: read::Damage| damage.to_string();
    let file = read::File::open(database).map_err(damaged)?;
    let mut buckets = file.buckets().map_err(damaged)?;
    while let Some(bucket) = buckets.next().map_err(damaged)? {
        let mut entries = file.open_bucket(&bucket).map_err(damaged)?;
        while let Some(entry) = entries.next().map_err(damaged)? {
            let is_change = || {
                // An empty value is valid: `etcdutl snapshot restore --bump-revision` leaves one.
                Revision::from_bucket_key(entry.key).is_some()
                    && (entry.value.is_empty() || key_in_message(entry.value).is_some())
            };
            if bucket.key == b"key" && !is_change() {
                return Err(format!("a change is not readable at offset {}", entry.offset));
            }
        }
    }
    Ok(())
}
