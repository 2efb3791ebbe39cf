//! The files with which a process joins a cluster, and the data that it sets aside.
//!
//! ```text
//! <data-dir>/member/joining        see `member::volume::File`, also for the next five
//! <data-dir>/member/ringd/peers, outline, outline-next, retired, dropped
//! <data-dir>/member/aside/         the first data that was set aside, as a data directory of its own
//! <data-dir>/member/aside-2/       the second, and so on
//! <data-dir>/member/aside-store-1/ a replaced store that may have been right, with the log after its checkpoint; and so on
//! <wal-dir>/aside/, aside-2/       their logs, with --wal-dir
//! <wal>/format.retired             the log's `format`, once the member has retired
//! <wal>/starts                     see `member::volume::File`
//! ```

use std::io;
use std::mem::MaybeUninit;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::data_dir::{Paths, RETIRED_FORMAT, log_files, remove_tree};
use super::{files, segments};
use crate::member::failure::is_bad_sector;
use crate::member::volume::{Contents, File, Space, has_room_for_log_copy};

/// Every name of data that was set aside begins like this.
const ASIDE: &str = "aside";
const STARTS: &str = "starts";
/// A read error may pass, and would end the process.
const READ_RETRIES: u32 = 10;
const READ_RETRY_PAUSE: std::time::Duration = std::time::Duration::from_secs(1);

pub struct MemberFiles(Paths);

impl MemberFiles {
    pub fn new(data_dir: &Path, wal_dir: Option<&Path>) -> MemberFiles {
        MemberFiles(Paths::new(data_dir, wal_dir))
    }

    fn path(&self, file: File) -> PathBuf {
        match file {
            File::Joining => self.0.member.join("joining"),
            File::Peers => self.0.root.join("peers"),
            File::Outline => self.0.root.join("outline"),
            File::NextOutline => self.0.root.join("outline-next"),
            // Votes and acknowledgements are in the log, so a rollback of its volume must take the starts along.
            File::Starts => self.0.wal.join(STARTS),
            File::Retired => self.0.root.join("retired"),
            File::Dropped => self.0.root.join("dropped"),
        }
    }

    pub fn store_path(&self) -> PathBuf {
        self.0.root.join("store")
    }

    pub fn read(&self, file: File) -> Result<Option<Vec<u8>>, String> {
        use io::ErrorKind::{NotADirectory, NotFound};
        let mut read = std::fs::read(self.path(file));
        for _ in 0..READ_RETRIES {
            if !read.as_ref().is_err_and(is_bad_sector) {
                break;
            }
            std::thread::sleep(READ_RETRY_PAUSE);
            read = std::fs::read(self.path(file));
        }
        match read {
            Err(error) if matches!(error.kind(), NotFound | NotADirectory) => {
                Ok((file == File::Retired && self.0.is_retired()).then(Vec::new))
            }
            read => read.map(Some).map_err(at(&self.path(file))),
        }
    }

    pub fn write(&self, file: File, content: &[u8]) -> Result<(), String> {
        // The rename needs no free space, and stops the releases that do not know the file.
        let is_renamed =
            file == File::Retired && self.rename_in_log("format", RETIRED_FORMAT).is_ok();
        match files::replace_durably(&self.path(file), content) {
            Err(error) if !is_renamed => Err(at(&self.path(file))(error)),
            _ => Ok(()),
        }
    }

    fn rename_in_log(&self, from: &str, to: &str) -> io::Result<()> {
        let wal = &self.0.wal;
        files::rename(&wal.join(from), &wal.join(to)).and_then(|()| files::sync_dir(wal))
    }

    pub fn remove(&self, file: File) -> Result<(), String> {
        if file == File::Retired && self.0.is_retired() {
            self.rename_in_log(RETIRED_FORMAT, "format").map_err(at(&self.0.wal))?;
        }
        let path = self.path(file);
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(at(&path)(error)),
            _ => sync_parent(&path).map_err(at(&path)),
        }
    }

    /// Puts an empty file in the place of a missing store, which then counts as damaged like any store that is cut short.
    pub fn ensure_store_file(&self) {
        if self.0.root.join("format").exists() {
            // If this fails, opening the directory reports the missing file.
            let _ = std::fs::File::create_new(self.store_path());
        }
    }

    pub fn contents(&self) -> Contents {
        let number = |name: &str| match name.strip_prefix(ASIDE)? {
            "" => Some(1),
            rest => rest.strip_prefix('-')?.parse().ok(),
        };
        let complete =
            asides(&self.0.member).filter(|path| files::may_be_present(&path.join("member/ringd")));
        // A person may have moved the first half of a copy away. Its log must not be replaced either.
        let logs = asides(&self.0.wal).filter(|_| self.0.wal_is_separate);
        let numbers = complete.chain(logs).filter_map(|path| number(path.file_name()?.to_str()?));
        let has_data = files::may_be_present(&self.0.root);
        // A directory that cannot be listed may have a copy.
        let is_hidden =
            std::fs::read_dir(&self.0.member).is_err() && files::may_be_present(&self.0.member);
        Contents {
            has_data,
            last_aside: numbers.max().unwrap_or(is_hidden.into()),
            is_half_made: !has_data && files::may_be_present(&self.0.restoring),
        }
    }

    /// If the free space cannot be found out, it counts as unlimited: a full disk then fails the copy instead.
    pub fn space(&self) -> Space {
        let store = std::fs::metadata(self.store_path()).map_or(0, |it| it.len());
        let device = |dir: &Path| std::fs::metadata(dir).ok().map(|it| it.dev());
        let is_apart = self.0.wal_is_separate && device(&self.0.wal) != device(&self.0.member);
        let free = |dir: &Path| free_bytes(dir).unwrap_or(u64::MAX);
        Space { free: free(&self.0.member), store, log_free: is_apart.then(|| free(&self.0.wal)) }
    }

    /// The metric for the disk space of all data that was set aside.
    pub fn metrics(&self) -> String {
        let logs = asides(&self.0.wal).filter(|_| self.0.wal_is_separate);
        let bytes: u64 = asides(&self.0.member).chain(logs).map(|path| tree_bytes(&path)).sum();
        format!(
            "# HELP ringd_aside_bytes Disk space of the data that repairs have set aside.\n\
             # TYPE ringd_aside_bytes gauge\nringd_aside_bytes {bytes}\n"
        )
    }

    /// Locks the directory for as long as the result lives. Fails if a member could not be created in it.
    /// `has_own_log` says that a log in `--wal-dir` belongs to data that is being moved away.
    pub fn lock(&self, has_own_log: bool) -> Result<std::fs::File, String> {
        self.0.reject_etcd_data().map_err(|error| error.to_string())?;
        if !has_own_log && !self.0.root.exists() {
            self.0.reject_existing_log().map_err(|error| {
                format!("{error}, or empty the log directory too if the data directory was lost")
            })?;
        }
        self.0.lock().map_err(|error| error.to_string())
    }

    /// Moves the member's data aside as the copy `number`. After a crash, a second call finishes the work. Fails if that
    /// copy has other data.
    pub fn set_aside(&self, number: usize) -> Result<(), String> {
        let Paths { root, wal, wal_is_separate, .. } = &self.0;
        let name = if number == 1 { ASIDE.to_owned() } else { format!("{ASIDE}-{number}") };
        let (aside, log_aside) = (self.0.member.join(&name), wal.join(&name));
        if *wal_is_separate && are_two_logs(wal, &log_aside).map_err(at(&log_aside))? {
            let (wal, earlier) = (wal.display(), log_aside.display());
            return Err(format!(
                "{earlier} has another log already; move the log files in {wal} away"
            ));
        }
        if files::is_present(root).map_err(at(root))? {
            tracing::warn!(path = %aside.display(), "setting the old data aside");
            // The rename cannot replace a directory with content.
            let member = aside.join("member");
            let moved = files::create_dir_durably(&member)
                .and_then(|()| files::write_synced(&member.join("lock"), b""))
                .and_then(|()| files::rename(root, &member.join("ringd")))
                .and_then(|()| files::sync_dir(&member))
                .and_then(|()| files::sync_dir(&self.0.member));
            moved.map_err(at(&aside))?;
        }
        if *wal_is_separate && files::is_present(&aside).map_err(at(&aside))? {
            move_log(wal, &log_aside).map_err(at(&log_aside))?;
        }
        Ok(())
    }

    /// Deletes the files of a member that has never had any data. After a crash, a second call finishes the work.
    pub fn discard(&self) -> Result<(), String> {
        let Paths { root, member, wal, wal_is_separate, .. } = &self.0;
        if files::is_present(root).map_err(at(root))? {
            // The rename makes the deletion atomic. Creating the next member clears this directory.
            let trash = member.join("ringd.tmp");
            let moved = remove_tree(&trash).and_then(|()| files::rename(root, &trash));
            moved.and_then(|()| files::sync_dir(member)).map_err(at(root))?;
        }
        if *wal_is_separate {
            let trash = wal.join("discarded");
            move_log(wal, &trash).and_then(|()| remove_tree(&trash)).map_err(at(wal))?;
        }
        Ok(())
    }
}

/// Moves the files of the log in `from` to `to`, if it has segments.
fn move_log(from: &Path, to: &Path) -> io::Result<()> {
    let names = log_files(from)?;
    if names.is_empty() {
        return Ok(());
    }
    files::create_dir_durably(to)?;
    let small = ["format", RETIRED_FORMAT, STARTS].map(Into::into);
    for name in small.into_iter().chain(names) {
        if files::is_present(&from.join(&name))? {
            files::rename(&from.join(&name), &to.join(&name))?;
        }
    }
    files::sync_dir(to).and_then(|()| files::sync_dir(from))
}

/// Whether `from` and `to` have different logs, and not two parts of one that [`move_log`] has begun to move.
fn are_two_logs(from: &Path, to: &Path) -> io::Result<bool> {
    let has_format = |dir: &Path| -> io::Result<bool> {
        Ok(files::is_present(&dir.join("format"))? || files::is_present(&dir.join(RETIRED_FORMAT))?)
    };
    Ok(!log_files(from)?.is_empty() && has_format(from)? && !log_files(to)?.is_empty())
}

fn at(path: &Path) -> impl Fn(io::Error) -> String + use<'_> {
    move |error| format!("{}: {error}", path.display())
}

/// Links the store file at `store` into a data directory of its own, so that it outlives its replacement and the offline
/// commands can read it. That directory counts as retired, and gets a copy of the log in `wal` up to `ends`.
pub fn keep_store(store: &Path, wal: &Path, ends: &[wal::Position]) -> io::Result<()> {
    // An empty file stands in for a missing one; see `MemberFiles::ensure_store_file`.
    if !store.try_exists()? || store.metadata()?.len() == 0 {
        return Ok(());
    }
    let member = store.ancestors().nth(2).ok_or(io::ErrorKind::NotFound)?;
    let mut names = (1..).map(|number| member.join(format!("{ASIDE}-store-{number}")));
    let is_free =
        |path: PathBuf| files::is_present(&path).map(|it| (!it).then_some(path)).transpose();
    let path = names.find_map(is_free).expect("there are always more names")?;
    tracing::warn!(path = %path.display(), "setting the old store aside");
    let (root, format) =
        (path.join("member/ringd"), std::fs::read(store.with_file_name("format"))?);
    files::create_dir_durably(&root.join("wal"))?;
    files::write_synced(&path.join("member/lock"), b"")?;
    files::write_synced(&root.join("wal").join(RETIRED_FORMAT), &format)?;
    files::write_synced(&root.join("format"), &format)?;
    let kept = root.join("store");
    // Some file systems have no hard links.
    let copy = |_| std::fs::copy(store, &kept).and_then(|_| std::fs::File::open(&kept)?.sync_all());
    std::fs::hard_link(store, &kept).or_else(copy).inspect_err(|_| _ = remove_tree(&path))?;
    let log = root.join("wal");
    [&log, &root, &path.join("member")].into_iter().try_for_each(|dir| files::sync_dir(dir))?;
    let free = free_bytes(&log).unwrap_or(u64::MAX);
    let copied = match has_room_for_log_copy(free, ends, segments::usual_bytes()) {
        true => segments::copy(wal, &log, ends),
        false => Err(io::ErrorKind::StorageFull.into()),
    };
    if let Err(error) = copied {
        tracing::warn!(%error, "cannot copy the log; the old store lacks the entries after its checkpoint");
    }
    Ok(())
}

fn sync_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), files::sync_dir)
}

fn children(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Whether `name` is that of data that was set aside.
pub fn is_aside(name: &std::ffi::OsStr) -> bool {
    let Some(rest) = name.to_str().and_then(|name| name.strip_prefix(ASIDE)) else { return false };
    let number = rest.strip_prefix("-store-").or(rest.strip_prefix('-'));
    rest.is_empty() || number.is_some_and(|number| number.parse::<usize>().is_ok())
}

fn asides(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    children(dir).filter(|path| path.file_name().is_some_and(is_aside))
}

fn tree_bytes(path: &Path) -> u64 {
    match std::fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() => children(path).map(|child| tree_bytes(&child)).sum(),
        found => found.map_or(0, |found| found.blocks() * 512),
    }
}

fn free_bytes(dir: &Path) -> Option<u64> {
    let (dir, mut found) = (std::fs::File::open(dir).ok()?, MaybeUninit::<libc::statvfs>::uninit());
    // SAFETY: the descriptor is open, and `found` is initialized if the call succeeds.
    let found = unsafe {
        (libc::fstatvfs(dir.as_raw_fd(), found.as_mut_ptr()) == 0).then(|| found.assume_init())?
    };
    // Some file systems report no size at all.
    (found.f_blocks > 0).then(|| found.f_bavail.saturating_mul(found.f_frsize))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(path: PathBuf, content: &str) {
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, content).unwrap();
    }

    #[test]
    fn store_that_was_set_aside_is_refused_until_the_member_has_another_one() {
        use crate::shell::disk::data_dir::{DataDir, DataDirError};
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path(), None, |_| b"old".to_vec()).unwrap();
        keep_store(&data.store_path(), data.wal_path(), &[]).unwrap();
        let inspect = || DataDir::inspect(&dir.path().join("member/aside-store-1"), None).map(drop);
        assert!(matches!(inspect(), Err(DataDirError::StillInUse { .. })));
        std::fs::remove_file(data.store_path()).unwrap();
        write(data.store_path(), "new");
        inspect().unwrap();
    }

    #[test]
    fn data_that_was_set_aside_is_not_replaced_if_its_number_is_used_again() {
        for has_store in [true, false] {
            let dir = tempfile::tempdir().unwrap();
            let (data, wal) = (dir.path().join("data"), dir.path().join("wal"));
            let (files, segment) = (MemberFiles::new(&data, Some(&wal)), "0000000000000001.log");
            for content in ["first", "second"] {
                if has_store || content == "first" {
                    write(data.join("member/ringd/store"), content);
                }
                ["format", segment].into_iter().for_each(|name| write(wal.join(name), content));
                assert_eq!(files.set_aside(1).is_ok(), content == "first");
            }
            for path in
                [data.join("member/aside/member/ringd/store"), wal.join("aside").join(segment)]
            {
                assert_eq!(std::fs::read_to_string(path).unwrap(), "first");
            }
        }
    }

    #[test]
    fn data_that_cannot_be_looked_up_does_not_count_as_missing() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join("member/aside/member")).unwrap();
        // Looking up a link to itself fails.
        for path in ["member/ringd", "member/aside/member/ringd"] {
            std::os::unix::fs::symlink("ringd", dir.path().join(path)).unwrap();
        }
        let contents = MemberFiles::new(dir.path(), None).contents();
        assert_eq!((contents.has_data, contents.last_aside), (true, 1));
    }
}
