//! `ringd adopt`: takes over the data of a stopped etcd member. The result is the same member of the same cluster.
//!
//! The new directory is built next to the old one. Then the two are swapped atomically:
//!
//! ```text
//! before  <data-dir>/member                  etcd's files, unchanged
//!         <data-dir>/etcd-original/member    the new directory; the next attempt removes it
//! after   <data-dir>/member                  the new directory
//!         <data-dir>/etcd-original/member    etcd's files, unchanged
//! ```
//!
//! Before the swap only etcd can start there, after it only ringd. etcd must never run on the original files again,
//! because they lack everything that the member has acknowledged since.
//!
//! ```text
//! source.rs       locks and reads the files of the etcd member
//! snap_files.rs   chooses the snapshot from which the members are replayed
//! log.rs          writes ringd's log
//! ```

mod log;
mod snap_files;
mod source;

use std::ffi::{CString, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::process::ExitCode;

use clap::Parser;

use crate::apply::import::NewIdentity;
use crate::config::Config;
use crate::shell::commands::{command, offline};
use crate::shell::disk::data_dir::DataDir;
use crate::shell::disk::import::fill_store;
use crate::shell::disk::{files, segments, store_file};
use source::EtcdMember;
pub(super) use source::{has_etcd_data, is_in_use};

/// Name of the subdirectory in which etcd's original files are kept after their conversion to ringd's format. The data
/// directory gets such a subdirectory, and so does a separate WAL directory.
const ORIGINALS: &str = "etcd-original";

#[derive(Debug, Parser)]
#[command(
    name = "ringd adopt",
    about = "Takes over the data directory of a stopped etcd member (3.5 to 3.7)",
    after_help = "The result is the same member of the same cluster. Start ringd with the flags that etcd had. \
                  etcd's files are kept in DATA-DIR/etcd-original; never start a member on them again."
)]
pub(super) struct Adopt {
    #[arg(value_name = "DATA-DIR")]
    data_dir: PathBuf,
    /// WAL directory, if etcd ran with --wal-dir
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
    /// Convert even if the data has v2 API keys, which are then dropped
    #[arg(long)]
    drop_v2_data: bool,
}

/// Runs `ringd adopt`, which converts a stopped etcd member's data to ringd's format. `args` follow the word `adopt`.
pub fn run(args: impl Iterator<Item = OsString>) -> ExitCode {
    command::run(args, |adopt| take_over(adopt, &|warning| eprintln!("Warning: {warning}")))
}

/// Converts the data directory to ringd's format at server startup, if it holds etcd's data and
/// `--ringd-adopt-etcd-data` is set.
pub fn at_start(config: &Config) -> Result<(), String> {
    if !config.adopt_etcd_data || !has_etcd_data(&config.data_dir) {
        return Ok(());
    }
    tracing::info!("taking over the data of an etcd member");
    let (data_dir, wal_dir) = (config.data_dir.clone(), config.wal_dir.clone());
    let adopt = Adopt { data_dir, wal_dir, drop_v2_data: false };
    let line = take_over(&adopt, &|warning| tracing::warn!("{warning}"))?;
    tracing::info!("{line}");
    Ok(())
}

/// Locks and reads the files of the etcd member in `data_dir`. Fails if they cannot be converted to ringd's format
/// within that directory.
pub(super) fn examine(data_dir: &Path, wal_dir: Option<&Path>) -> Result<EtcdMember, String> {
    let originals = data_dir.join(ORIGINALS);
    // `clear` would delete them, and they may be the only copy of that data.
    if has_etcd_data(&originals) {
        return Err(format!(
            "{} holds the files of an earlier adoption; move them out of the data directory",
            originals.display()
        ));
    }
    let etcd = EtcdMember::open(data_dir, wal_dir)?;
    // Only the check matters here: the log directory must not collide with ringd's own files.
    wal_dir.map(|wal_dir| inside_member(data_dir, wal_dir)).transpose()?;
    Ok(etcd)
}

/// The error message that refuses to convert an etcd member because it has v2 API keys. `None` if it has no v2 keys.
pub(super) fn v2_refusal(etcd: &EtcdMember) -> Option<String> {
    let keys = etcd.v2_keys.describe()?;
    Some(format!(
        "etcd has {keys}, which ringd does not serve; move such data to the v3 API first, or leave it behind with \
         `ringd adopt --drop-v2-data`"
    ))
}

/// Converts an etcd member's data directory to ringd's format. Returns the summary line to print.
fn take_over(adopt: &Adopt, warn: &dyn Fn(&str)) -> Result<String, String> {
    let (data_dir, wal_dir) = (adopt.data_dir.as_path(), adopt.wal_dir.as_deref());
    let originals = data_dir.join(ORIGINALS);
    let etcd = examine(data_dir, wal_dir)?;
    if let Some(refusal) = v2_refusal(&etcd).filter(|_| !adopt.drop_v2_data) {
        return Err(refusal);
    }
    if let Some(keys) = etcd.v2_keys.describe() {
        warn(&format!("dropping {keys}"));
    }
    etcd.warnings.iter().for_each(|warning| warn(warning));
    if wal_dir.is_none() && data_dir.join("member/wal").is_symlink() {
        warn(
            "member/wal is a link, but ringd's log will be in the data directory; --wal-dir keeps it elsewhere",
        );
    }
    // A log directory inside `member` moves with the exchange, so the new one is built inside the new `member`.
    let moving = wal_dir.map(|wal_dir| inside_member(data_dir, wal_dir)).transpose()?.flatten();
    let moving = moving.map(|inside| originals.join("member").join(inside));
    let staying = wal_dir.filter(|_| moving.is_none());
    let wal_dir = moving.as_deref().or(staying);
    clear(&originals, staying)
        .map_err(|error| format!("cannot clear what an interrupted adoption left: {error}"))?;
    DataDir::restore(&originals, wal_dir, store_file::initial_store, |new| {
        log::write(&new.wal, &etcd)?;
        let configuration = etcd.configuration();
        fill_store(&new.store, etcd.database(), |import, store| {
            let becomes = NewIdentity {
                cluster: &etcd.cluster,
                member_id: etcd.metadata.member_id,
                position: (etcd.position.index.0, etcd.position.term.0),
                configuration: Some(&configuration),
                versions: etcd.versions.clone(),
            };
            import.finish(store, &becomes).map_err(|error| error.to_string())
        })
        .map_err(|line| ErrorLine(format!("{}: {line}", etcd.database_path().display())))
    })
    .map_err(|ErrorLine(line)| line)?;
    // Load the new member before the exchange, so that a failure leaves etcd's directory in place.
    let line = summary(&originals, wal_dir)?;
    exchange(&data_dir.join("member"), &originals.join("member")).map_err(|error| {
        format!(
            "{}: cannot exchange two directories on this file system: {error}",
            data_dir.display()
        )
    })?;
    // The exchange has changed an entry in both directories.
    for dir in [data_dir, &originals] {
        files::sync_dir(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    }
    // Move etcd's log only after the exchange, because until then etcd must be able to start.
    if let Some(wal_dir) = staying {
        move_etcd_wal_files(wal_dir).map_err(|error| format!("{}: {error}", wal_dir.display()))?;
    }
    Ok(format!(
        "adopted {}: {line}; etcd's files are in {}",
        data_dir.display(),
        originals.display()
    ))
}

/// Finds out whether etcd's WAL directory lies inside `<data-dir>/member`, which the conversion replaces. If so,
/// returns `wal_dir` relative to that directory, and otherwise `None`. Symlinks are taken into account. Fails if
/// `wal_dir` collides with a path that ringd needs for its own files.
fn inside_member(data_dir: &Path, wal_dir: &Path) -> Result<Option<PathBuf>, String> {
    let resolve = |path: &Path| std::fs::canonicalize(path).ok();
    // Compare directory entries, not their targets: the swap moves a symlink but not its target.
    let is_entry = |path: &Path, name: &str| {
        path.file_name().is_some_and(|it| it == name)
            && path.parent().and_then(resolve) == resolve(data_dir)
    };
    let below = |name: &str| {
        // Try the path as given and with its links resolved: either may lead through `member`.
        [std::path::absolute(wal_dir).ok(), resolve(wal_dir)].into_iter().flatten().find_map(
            |path| {
                let rest =
                    path.strip_prefix(path.ancestors().find(|base| is_entry(base, name))?).ok()?;
                let stays_below = rest.components().all(|part| part != Component::ParentDir);
                stays_below.then(|| rest.to_owned())
            },
        )
    };
    let inside = below("member");
    let is_taken = inside.as_deref().is_some_and(DataDir::uses_in_member);
    if is_taken || below(ORIGINALS).is_some() {
        return Err(format!(
            "ringd needs {} for its own files; move etcd's log to another directory, and give that as --wal-dir",
            wal_dir.display()
        ));
    }
    Ok(inside)
}

/// A one-line error message. Any displayable error converts into it.
struct ErrorLine(String);

impl<E: std::fmt::Display> From<E> for ErrorLine {
    fn from(error: E) -> ErrorLine {
        ErrorLine(error.to_string())
    }
}

/// Loads the converted data directory `built` as a server start would, to prove that a member can start from it.
/// Returns a line with the revision and the numbers of keys and members, after applying the committed WAL entries.
fn summary(built: &Path, wal_dir: Option<&Path>) -> Result<String, String> {
    let dir = DataDir::inspect(built, wal_dir).map_err(|error| error.to_string())?;
    offline::summary(&offline::member(&dir)?)
}

/// Removes the output of an interrupted `ringd adopt`: ringd's files in `wal_dir`, and the directory `originals`.
///
/// ringd's new data is built in `originals`, and swapped with etcd's files only at the end. So call this only while
/// etcd's database is still in its usual place; after the swap, it would delete etcd's files.
fn clear(originals: &Path, wal_dir: Option<&Path>) -> io::Result<()> {
    match std::fs::remove_dir_all(originals) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let Some(wal_dir) = wal_dir else { return Ok(()) };
    segments::remove_leftovers(wal_dir)?;
    for (segment, _) in segments::list(wal_dir)? {
        segments::remove(wal_dir, segment)?;
    }
    match std::fs::remove_file(wal_dir.join("format")) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => files::sync_dir(wal_dir),
    }
}

/// Moves etcd's WAL files into a subdirectory, because ringd uses the WAL directory from now on.
fn move_etcd_wal_files(wal_dir: &Path) -> io::Result<()> {
    let originals = wal_dir.join(ORIGINALS);
    files::create_dir_durably(&originals)?;
    for path in source::log_files(wal_dir)? {
        if let Some(name) = path.file_name() {
            files::rename(&path, &originals.join(name))?;
        }
    }
    files::sync_dir(&originals)?;
    files::sync_dir(wal_dir)
}

/// Swaps two directories atomically.
fn exchange(first: &Path, second: &Path) -> io::Result<()> {
    let (first, second) =
        (CString::new(first.as_os_str().as_bytes())?, CString::new(second.as_os_str().as_bytes())?);
    // SAFETY: both paths are NUL-terminated and outlive the call.
    let done = unsafe {
        libc::syscall(
            libc::SYS_renameat2,
            libc::AT_FDCWD,
            first.as_ptr(),
            libc::AT_FDCWD,
            second.as_ptr(),
            libc::RENAME_EXCHANGE,
        )
    };
    if done == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
