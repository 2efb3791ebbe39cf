//! The data directory: its layout, locking and initialization.
//!
//! ```text
//! <data-dir>/member/lock              locked while a process uses the directory
//! <data-dir>/member/snap              a file, where etcd has a directory: it keeps etcd from starting here
//! <data-dir>/member/ringd.tmp/        the directory during initialization, before its rename
//! <data-dir>/member/restoring         exists during a restore; no member can start meanwhile
//! <data-dir>/member/joining, aside/   see `volume.rs`
//! <data-dir>/member/ringd/format      version of the layout, identity of the directory
//! <data-dir>/member/ringd/running     exists while a process runs; found at startup, it means an unclean stop
//! <data-dir>/member/ringd/stopped     the same file, renamed by a clean stop (one without a failed write)
//! <data-dir>/member/ringd/store       the B+tree
//! <data-dir>/member/ringd/clock       with a continuous backup: the times that the member's clock has shown
//! <data-dir>/member/ringd/wal/        the log, or --wal-dir
//! <wal>/format                        the same identity, so that a log and a store of different
//!                                     members are never opened together
//! <wal>/.wal                          with --wal-dir: keeps etcd from deleting the directory
//! ```
//!
//! Invariants: `member/ringd` is always complete, because it is created by a single rename after all its content is
//! durable. Nothing but the lock file is written into a directory that is rejected.
//!
//! This file handles paths, not contents: the caller provides the initial store image, and `segments.rs` handles the
//! log's segments.

use crate::member::failure::{Classified, Kind, is_bad_sector};
use crate::shell::disk::volume::is_aside;
use crate::shell::disk::{files, segments};
use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

/// Version of the directory layout and of the file formats. Any change to either increments it. Version 1 covers all
/// layouts from before the first release.
pub const FORMAT: u32 = 2;

const FORMAT_HEAD: &str = "ringd data directory";
/// The name of the log's file `format` after its member has retired.
pub(super) const RETIRED_FORMAT: &str = "format.retired";

/// Why a data directory cannot be used. Each message is one line that names the directory and the remedy.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    #[error(
        "data directory {dir} holds the data of an etcd member (found {found}); take it over with \
         `ringd adopt {dir}` or --ringd-adopt-etcd-data, or give --data-dir a directory of its own"
    )]
    Etcd { dir: PathBuf, found: PathBuf },
    #[error(
        "log directory {dir} holds the log of an etcd member (found {found}); take it over with \
         `ringd adopt` or --ringd-adopt-etcd-data, or give --wal-dir a directory of its own"
    )]
    EtcdLog { dir: PathBuf, found: PathBuf },
    #[error(
        "data directory {dir} has format {found}, this version of ringd reads format {FORMAT}; use \
         the version that wrote it, or another --data-dir"
    )]
    OtherFormat { dir: PathBuf, found: u32 },
    #[error(
        "data directory {dir} is in use by another process; stop it, or choose another --data-dir"
    )]
    Locked { dir: PathBuf },
    #[error(
        "the restore of a backup into data directory {dir} was interrupted; run it again, or remove \
         the directory"
    )]
    Restoring { dir: PathBuf },
    #[error("data directory {dir} holds no data of a member; give the one that --data-dir names")]
    Missing { dir: PathBuf },
    #[error(
        "the member still uses the store in {dir}, because its replacement was interrupted; give the member's data directory"
    )]
    StillInUse { dir: PathBuf },
    #[error(
        "data directory {dir} cannot be used: {path}: {error}; make it a directory this user may write to"
    )]
    Unusable { dir: PathBuf, path: PathBuf, error: io::Error },
    #[error(
        "data directory {dir} is damaged: {path}: {what}; restore it from a backup, or remove it and \
         let the member join anew"
    )]
    Damaged { dir: PathBuf, path: PathBuf, what: String },
    #[error(
        "log directory {wal} does not belong to data directory {dir}: {what}; start with the \
         --data-dir and --wal-dir of the first start"
    )]
    Mismatch { dir: PathBuf, wal: PathBuf, what: String },
}

impl Classified for DataDirError {
    fn kind_of_failure(&self) -> Kind {
        use DataDirError::*;
        match self {
            Damaged { .. } => Kind::Log,
            Etcd { .. }
            | EtcdLog { .. }
            | OtherFormat { .. }
            | Restoring { .. }
            | Mismatch { .. } => Kind::Refused,
            Locked { .. } | Missing { .. } | StillInUse { .. } | Unusable { .. } => {
                Kind::Environment
            }
        }
    }
}

/// An open data directory. Its lock file stays locked until this value is dropped or the process ends.
#[derive(Debug)]
pub struct DataDir {
    root: PathBuf,
    wal: PathBuf,
    unclean: bool,
    _lock: File,
}

impl DataDir {
    /// Opens and locks the data directory, initializing it if necessary. For a new member, `initial_store` is called
    /// with a random store id and returns the content of the store file.
    pub fn open(
        data_dir: &Path,
        wal_dir: Option<&Path>,
        initial_store: impl FnOnce(u64) -> Vec<u8>,
    ) -> Result<DataDir, DataDirError> {
        let paths = Paths::new(data_dir, wal_dir);
        // Check before locking, because locking creates files in the directory.
        paths.reject_etcd_data()?;
        let lock = paths.lock()?;
        if !paths.has(&paths.root)? {
            // Initializing here would silently start an empty member in place of the restored one.
            if paths.has(&paths.restoring)? {
                return Err(DataDirError::Restoring { dir: data_dir.to_owned() });
            }
            paths.create::<(), DataDirError>(initial_store, |_| Ok(()))?;
        }
        paths.check()?;
        // The marker only guards against a mistake, so the member can start without it.
        if let Err(error) = paths.keep_etcd_out() {
            tracing::warn!(path = %paths.member.display(), %error, "could not create the file that prevents etcd from starting here");
        }
        let running = paths.root.join("running");
        let unclean = files::may_be_present(&running);
        // Rename instead of creating: a full disk may have no space even for an empty file.
        if unclean || files::rename(&paths.root.join("stopped"), &running).is_err() {
            files::write_synced(&running, b"").map_err(paths.unusable(&running))?;
        }
        // The marker must be durable before the first write. The syncs also cover any renames that the previous process
        // made but did not sync.
        files::sync_dir(&paths.root).map_err(paths.unusable(&paths.root))?;
        files::sync_dir(&paths.wal).map_err(paths.unusable(&paths.wal))?;
        Ok(DataDir { root: paths.root, wal: paths.wal, unclean, _lock: lock })
    }

    /// Whether a backup may be restored here: the directory is missing, empty, or left by an interrupted restore.
    pub fn may_be_restored(data_dir: &Path) -> bool {
        let paths = Paths::new(data_dir, None);
        files::is_missing_or_empty(data_dir)
            || (paths.restoring.exists() && !files::may_be_present(&paths.root))
    }

    /// Resolves a path to a ringd data directory. `path` may be the directory itself, its `member` subdirectory, or
    /// `member/snap/db`, where etcd keeps its database.
    pub fn resolve(path: &Path) -> Option<&Path> {
        [("", 0), ("member", 1), ("member/snap/db", 3)].into_iter().find_map(|(end, depth)| {
            let dir = path.ancestors().nth(depth).filter(|_| path.ends_with(end))?;
            let dir = if dir.as_os_str().is_empty() { Path::new(".") } else { dir };
            DataDir::is_initialized(dir).then_some(dir)
        })
    }

    /// Creates a data directory from existing data, such as a backup. The callback `fill` writes the store file and the
    /// WAL. A member refuses to start in the directory until all of it is durable.
    pub fn restore<T, E: From<DataDirError>>(
        data_dir: &Path,
        wal_dir: Option<&Path>,
        initial_store: impl FnOnce(u64) -> Vec<u8>,
        fill: impl FnOnce(&Parts) -> Result<T, E>,
    ) -> Result<T, E> {
        let paths = Paths::new(data_dir, wal_dir);
        let _lock = paths.lock()?;
        let unusable = || paths.unusable(&paths.restoring);
        // The marker is durable before anything else, so that a start after a crash fails instead of creating an empty
        // member.
        files::write_synced(&paths.restoring, b"").map_err(unusable())?;
        files::sync_dir(&paths.member).map_err(unusable())?;
        let filled = paths.create(initial_store, fill);
        if filled.is_ok() {
            paths.keep_etcd_out().map_err(unusable())?;
            std::fs::remove_file(&paths.restoring).map_err(unusable())?;
            files::sync_dir(&paths.member).map_err(unusable())?;
        } else {
            // This only frees space. If it fails, the next attempt removes the files.
            let _ = remove_tree(&paths.temp);
        }
        filled
    }

    /// Opens an existing data directory read-only. A shared lock keeps members from starting meanwhile.
    pub fn inspect(data_dir: &Path, wal_dir: Option<&Path>) -> Result<DataDir, DataDirError> {
        let paths = Paths::new(data_dir, wal_dir);
        paths.reject_etcd_data()?;
        // Check this first, because a missing lock file would give a less helpful error.
        if !paths.root.exists() {
            return Err(DataDirError::Missing { dir: data_dir.to_owned() });
        }
        let lock = File::open(&paths.lock).map_err(paths.unusable(&paths.lock))?;
        match lock.try_lock_shared() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(DataDirError::Locked { dir: data_dir.to_owned() });
            }
            Err(TryLockError::Error(error)) => return Err(paths.unusable(&paths.lock)(error)),
        }
        paths.check()?;
        let unclean = files::may_be_present(&paths.root.join("running"));
        Ok(DataDir { root: paths.root, wal: paths.wal, unclean, _lock: lock })
    }

    /// Whether `path`, relative to `<data-dir>/member`, collides with a name that ringd uses there, such as `lock` or
    /// `ringd`. Such a path cannot be the `--wal-dir`.
    pub(crate) fn uses_in_member(path: &Path) -> bool {
        let own = ["lock", "snap", "restoring", "joining", "ringd", "ringd.tmp"];
        path.iter()
            .next()
            .is_none_or(|first| own.iter().any(|name| first == *name) || is_aside(first))
    }

    /// Whether the directory has been initialized for a ringd member.
    pub fn is_initialized(data_dir: &Path) -> bool {
        Paths::new(data_dir, None).root.exists()
    }

    /// Whether the member must never vote again.
    pub(crate) fn is_retired(&self) -> bool {
        log_format(&self.wal).ends_with(RETIRED_FORMAT)
    }

    pub fn store_path(&self) -> PathBuf {
        self.root.join("store")
    }

    pub(crate) fn clock_path(&self) -> PathBuf {
        self.root.join("clock")
    }

    pub fn wal_path(&self) -> &Path {
        &self.wal
    }

    /// Whether the previous ringd process that used this directory ended without a clean stop. If so, one of its disk
    /// writes may have failed, so the page cache may differ from the disk.
    pub fn was_unclean(&self) -> bool {
        self.unclean
    }

    /// Records in the data directory that this process is stopping cleanly, and that none of its disk writes has
    /// failed. The next start then need not evict the data files from the page cache before it reads them.
    pub fn mark_stopped(&self) -> io::Result<()> {
        files::rename(&self.root.join("running"), &self.root.join("stopped"))?;
        files::sync_dir(&self.root)
    }
}

/// Paths of the store and the log in a data directory that is being created.
#[derive(Debug)]
pub struct Parts {
    pub store: PathBuf,
    pub wal: PathBuf,
}

/// The steps of initializing a data directory, in order. If the process crashes before the last step, `Publish`, the
/// next start repeats all steps. After `Publish`, the directory is complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// Remove the temporary directory that an interrupted initialization may have left.
    Clear,
    MakeRoot,
    WriteStore,
    MakeLog,
    /// Write the file `format` into the WAL directory. It holds a random id that shows which data directory the WAL
    /// belongs to. This step must precede the final rename (`Publish`), because that rename does not cover a separate
    /// `--wal-dir`.
    WriteLogFormat,
    WriteFormat,
    SyncRoot,
    /// Rename the temporary directory to `member/ringd`, so that all its files appear atomically.
    Publish,
}

const STEPS: [Step; 8] = [
    Step::Clear,
    Step::MakeRoot,
    Step::WriteStore,
    Step::MakeLog,
    Step::WriteLogFormat,
    Step::WriteFormat,
    Step::SyncRoot,
    Step::Publish,
];

type Identity = [u8; 16];

pub(super) struct Paths {
    data_dir: PathBuf,
    pub member: PathBuf,
    lock: PathBuf,
    temp: PathBuf,
    pub restoring: PathBuf,
    pub root: PathBuf,
    /// The final path of the WAL directory: `--wal-dir`, or else `<data-dir>/member/ringd/wal`.
    pub wal: PathBuf,
    pub wal_is_separate: bool,
}

impl Paths {
    pub fn new(data_dir: &Path, wal_dir: Option<&Path>) -> Paths {
        let member = data_dir.join("member");
        let root = member.join("ringd");
        // For etcd, `--wal-dir <data-dir>/member/wal` is the same as no flag. So a member that was adopted with one
        // form may be started with the other.
        let (own, of_etcd) = (root.join("wal"), member.join("wal"));
        let wal_dir = match wal_dir {
            None if !own.exists() && log_format(&of_etcd).exists() => Some(of_etcd.as_path()),
            Some(dir) if dir == of_etcd && own.exists() => None,
            wal_dir => wal_dir,
        };
        Paths {
            data_dir: data_dir.to_owned(),
            lock: member.join("lock"),
            temp: member.join("ringd.tmp"),
            restoring: member.join("restoring"),
            wal: wal_dir.map_or_else(|| root.join("wal"), Path::to_owned),
            wal_is_separate: wal_dir.is_some(),
            root,
            member,
        }
    }

    /// Whether the log belongs to a member that must never vote again.
    pub fn is_retired(&self) -> bool {
        self.root.exists() && log_format(&self.wal).ends_with(RETIRED_FORMAT)
    }

    fn has(&self, path: &Path) -> Result<bool, DataDirError> {
        files::is_present(path).map_err(self.unusable(path))
    }

    fn unusable(&self, path: &Path) -> impl FnOnce(io::Error) -> DataDirError + use<> {
        let (dir, path) = (self.data_dir.clone(), path.to_owned());
        move |error| DataDirError::Unusable { dir, path, error }
    }

    /// Takes the exclusive lock on the data directory. Fails if another process holds it.
    pub fn lock(&self) -> Result<File, DataDirError> {
        files::create_dir_durably(&self.member).map_err(self.unusable(&self.member))?;
        let lock = files::open_or_create(&self.lock).map_err(self.unusable(&self.lock))?;
        match lock.try_lock() {
            Ok(()) => Ok(lock),
            Err(TryLockError::WouldBlock) => {
                Err(DataDirError::Locked { dir: self.data_dir.clone() })
            }
            Err(TryLockError::Error(error)) => Err(self.unusable(&self.lock)(error)),
        }
    }

    /// Initializes a new data directory. `fill` is called with the paths of the empty store and the empty log.
    fn create<T, E: From<DataDirError>>(
        &self,
        initial_store: impl FnOnce(u64) -> Vec<u8>,
        fill: impl FnOnce(&Parts) -> Result<T, E>,
    ) -> Result<T, E> {
        self.reject_existing_log()?;
        let random = Path::new("/dev/urandom");
        let identity: Identity = files::random().map_err(self.unusable(random))?;
        let image = initial_store(u128::from_be_bytes(identity) as u64);
        // `fill` runs after `MakeLog` and before the format files, so that an unfinished log is never marked as valid.
        let (before, after) = STEPS.split_at(4);
        before.iter().try_for_each(|&step| self.initialise(step, identity, &image))?;
        let filled = fill(&Parts { store: self.temp.join("store"), wal: self.new_wal() })?;
        after.iter().try_for_each(|&step| self.initialise(step, identity, &image))?;
        Ok(filled)
    }

    /// The path of the WAL directory while the data directory is initialized: `--wal-dir`, or else `wal` in the
    /// temporary directory.
    fn new_wal(&self) -> PathBuf {
        if self.wal_is_separate { self.wal.clone() } else { self.temp.join("wal") }
    }

    pub fn reject_etcd_data(&self) -> Result<(), DataDirError> {
        let dir = || self.data_dir.clone();
        let db = self.member.join("snap/db");
        // Locking reports a directory that this user may not enter.
        let is_denied = |error: &io::Error| error.kind() == io::ErrorKind::PermissionDenied;
        let found =
            files::is_present(&db).or_else(|it| if is_denied(&it) { Ok(false) } else { Err(it) });
        if found.map_err(self.unusable(&self.member))? {
            return Err(DataDirError::Etcd { dir: dir(), found: db });
        }
        if let Some(found) = first_etcd_log(&self.member.join("wal")) {
            return Err(DataDirError::Etcd { dir: dir(), found });
        }
        // An adoption that was interrupted in its last step leaves both etcd's and ringd's log there.
        match first_etcd_log(&self.wal).filter(|_| !log_format(&self.wal).exists()) {
            Some(found) => Err(DataDirError::EtcdLog { dir: self.wal.clone(), found }),
            None => Ok(()),
        }
    }

    /// Creates marker files that keep etcd from starting in this data directory. Without them, etcd would find none of
    /// its own files and silently start an empty cluster next to ringd's data. One marker is a regular file at
    /// `member/snap`, where etcd needs a directory, so etcd exits with an error that names the file.
    fn keep_etcd_out(&self) -> io::Result<()> {
        const TEXT: &[u8] = b"\
This is the data directory of ringd. This file keeps etcd from starting here.
There is no member/snap/db to copy. To make a backup of a running member:
    etcdctl snapshot save FILE
To restore from the data directory of a stopped member, or from a copy of all of it:
    ringd snapshot restore DATA-DIR --data-dir NEW-DIR
";
        // etcd deletes a log directory in which no name ends with `.wal`. With this file, it fails to find its log and
        // exits. `first_etcd_log` sees no extension in this name, so earlier ringd releases accept it too.
        let in_log = self.wal.join(".wal");
        if self.wal_is_separate && !in_log.exists() {
            const OF_LOG: &[u8] =
                b"This is the log directory of ringd. This file keeps etcd from deleting it.\n";
            files::write_synced(&in_log, OF_LOG)?;
            files::sync_dir(&self.wal)?;
        }
        let path = self.member.join("snap");
        match std::fs::symlink_metadata(&path) {
            // Earlier releases wrote a shorter text.
            Ok(found) if found.is_file() && found.len() < TEXT.len() as u64 => {}
            Ok(found) if !found.is_dir() => return Ok(()),
            // An empty directory, left by an etcd that failed early in its start.
            Ok(_) => std::fs::remove_dir(&path)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        files::write_synced(&path, TEXT)?;
        files::sync_dir(&self.member)
    }

    /// Fails if the `--wal-dir` of a new member already contains a log.
    pub fn reject_existing_log(&self) -> Result<(), DataDirError> {
        let used = self.wal_is_separate
            && !log_files(&self.wal).map_err(self.unusable(&self.wal))?.is_empty();
        if used { Err(self.mismatch("it contains the log of another member")) } else { Ok(()) }
    }

    fn initialise(
        &self,
        step: Step,
        identity: Identity,
        store_image: &[u8],
    ) -> Result<(), DataDirError> {
        let wal = self.new_wal();
        let format = format_text(identity);
        let (path, done) = match step {
            Step::Clear => (&self.temp, remove_tree(&self.temp)),
            Step::MakeRoot => (&self.temp, files::create_dir_durably(&self.temp)),
            Step::WriteStore => {
                (&self.temp, files::write_synced(&self.temp.join("store"), store_image))
            }
            Step::MakeLog => (&wal, files::create_dir_durably(&wal)),
            Step::WriteLogFormat => {
                (&wal, files::replace_durably(&wal.join("format"), format.as_bytes()))
            }
            Step::WriteFormat => {
                (&self.temp, files::write_synced(&self.temp.join("format"), format.as_bytes()))
            }
            Step::SyncRoot => (&self.temp, files::sync_dir(&self.temp)),
            Step::Publish => (
                &self.root,
                files::rename(&self.temp, &self.root).and_then(|()| files::sync_dir(&self.member)),
            ),
        };
        done.map_err(|error| DataDirError::Unusable {
            dir: self.data_dir.clone(),
            path: path.clone(),
            error,
        })
    }

    /// Validates an initialized data directory: its format version is the supported one, the store file exists, and the
    /// WAL directory carries the same random id as the data directory.
    fn check(&self) -> Result<(), DataDirError> {
        let path = self.root.join("format");
        let text = std::fs::read_to_string(&path).map_err(|error| self.unreadable(&path, error))?;
        let (format, identity) = parse_format(&text)
            .ok_or_else(|| self.damaged(&path, "it cannot be read".to_owned()))?;
        // Check the version first: in another format, the other files may be missing for a good reason.
        if format != FORMAT {
            return Err(DataDirError::OtherFormat { dir: self.data_dir.clone(), found: format });
        }
        let store = self.root.join("store");
        match std::fs::metadata(&store) {
            Ok(found) if self.is_store_of_enclosing_member(&found) => {
                return Err(DataDirError::StillInUse { dir: self.data_dir.clone() });
            }
            Ok(found) if found.is_file() => {}
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(self.unreadable(&store, error));
            }
            _ => return Err(self.damaged(&store, "the file is missing".to_owned())),
        }
        let log_format = log_format(&self.wal);
        match std::fs::read_to_string(&log_format) {
            Ok(text) => match parse_format(&text) {
                Some((FORMAT, of_log)) if of_log == identity => Ok(()),
                Some((_, of_log)) if of_log == identity => {
                    Err(self.mismatch("it has a different format"))
                }
                Some(_) => Err(self.mismatch("it belongs to a different member")),
                None => Err(self.damaged(&log_format, "it cannot be read".to_owned())),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Err(self.mismatch("it does not contain this member's log"))
            }
            Err(error) => Err(self.unreadable(&log_format, error)),
        }
    }

    /// Whether this directory was set aside, and its `store` is only a link to the file that was to be replaced.
    fn is_store_of_enclosing_member(&self, store: &std::fs::Metadata) -> bool {
        use std::os::unix::fs::MetadataExt;
        let live = std::fs::metadata(self.data_dir.join("../ringd/store"));
        store.nlink() > 1 && live.is_ok_and(|it| (it.dev(), it.ino()) == (store.dev(), store.ino()))
    }

    /// A wrong owner or a wrong path is no damage, and must not begin a repair.
    fn unreadable(&self, path: &Path, error: io::Error) -> DataDirError {
        let is_lost = matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidData);
        match is_lost || is_bad_sector(&error) {
            true => self.damaged(path, error.to_string()),
            false => self.unusable(path)(error),
        }
    }

    fn damaged(&self, path: &Path, what: String) -> DataDirError {
        DataDirError::Damaged { dir: self.data_dir.clone(), path: path.to_owned(), what }
    }

    fn mismatch(&self, what: &str) -> DataDirError {
        DataDirError::Mismatch {
            dir: self.data_dir.clone(),
            wal: self.wal.clone(),
            what: what.to_owned(),
        }
    }
}

/// The names of the log's segments in `dir`, which may be missing.
pub(super) fn log_files(dir: &Path) -> io::Result<Vec<std::ffi::OsString>> {
    if !files::is_present(dir)? {
        return Ok(Vec::new());
    }
    let names = std::fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name()));
    let mut names = names.collect::<io::Result<Vec<_>>>()?;
    names.retain(|name| segments::is_of_log(name));
    Ok(names)
}

/// The file with the identity of the log in `wal`. `format` wins, because the other one may be left from a former member.
fn log_format(wal: &Path) -> PathBuf {
    let (usual, retired) = (wal.join("format"), wal.join(RETIRED_FORMAT));
    if !usual.exists() && retired.exists() { retired } else { usual }
}

fn first_etcd_log(dir: &Path) -> Option<PathBuf> {
    std::fs::read_dir(dir)
        .ok()?
        .filter_map(|entry| Some(entry.ok()?.path()))
        .find(|path| path.extension().is_some_and(|extension| extension == "wal"))
}

pub(super) fn remove_tree(path: &Path) -> io::Result<()> {
    match std::fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

fn format_text(identity: Identity) -> String {
    format!("{FORMAT_HEAD}\nformat {FORMAT}\nidentity {:032x}\n", u128::from_be_bytes(identity))
}

/// Parses a `format` file into the format version and the data directory's random id. Later format versions may append
/// lines, but must keep the first three.
fn parse_format(text: &str) -> Option<(u32, Identity)> {
    let mut lines = text.lines();
    if lines.next()? != FORMAT_HEAD {
        return None;
    }
    let format = lines.next()?.strip_prefix("format ")?.parse().ok()?;
    let identity = lines.next()?.strip_prefix("identity ")?;
    // A truncated identity would still parse as a number.
    if identity.len() != 32 {
        return None;
    }
    Some((format, u128::from_str_radix(identity, 16).ok()?.to_be_bytes()))
}

#[cfg(test)]
#[path = "data_dir_tests.rs"]
mod tests;
