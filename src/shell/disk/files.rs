//! Durable file and directory operations. They block, so they are for startup and for the blocking threads, never for
//! the event loop.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::Path;

use crate::shell::limits::ZERO_CHUNK_BYTES;
use crate::shell::optional_syscalls::{self, is_refusal};

/// Whether a directory is missing or empty. A new file system counts as empty, although it has `lost+found`.
pub fn is_missing_or_empty(dir: &Path) -> bool {
    match std::fs::read_dir(dir) {
        Ok(mut entries) => {
            entries.all(|entry| entry.is_ok_and(|it| it.file_name() == "lost+found"))
        }
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

/// Like [`Path::exists`], but a read error is not taken for a missing file.
pub(super) fn is_present(path: &Path) -> io::Result<bool> {
    match path.try_exists() {
        Err(error) if error.kind() == io::ErrorKind::NotADirectory => Ok(false),
        found => found,
    }
}

/// Whether `path` exists, or a read error hides it.
pub(super) fn may_be_present(path: &Path) -> bool {
    is_present(path).unwrap_or(true)
}

#[cfg(test)]
pub mod test_recorder;

/// Permissions of new directories. As in etcd, only the owner may access a cluster's data.
const DIR_MODE: u32 = 0o700;
const FILE_MODE: u32 = 0o600;

/// Syncs a directory, which makes the creation, renaming and removal of its entries durable.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()?;
    #[cfg(test)]
    test_recorder::note(test_recorder::Step::SyncDir(dir.to_owned()));
    Ok(())
}

/// Renames a file or directory. The new name is durable only after [`sync_dir`].
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    std::fs::rename(from, to)?;
    #[cfg(test)]
    test_recorder::note(test_recorder::Step::Rename(from.to_owned(), to.to_owned()));
    Ok(())
}

/// Creates `dir` and any missing parents, and syncs each new directory entry.
pub fn create_dir_durably(dir: &Path) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    let parent = match dir.parent() {
        // The parent of a bare relative name is the empty path, which cannot be opened for the sync.
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    create_dir_durably(parent)?;
    match DirBuilder::new().mode(DIR_MODE).create(dir) {
        // Another process may have created it meanwhile.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && dir.is_dir() => {}
        other => other?,
    }
    #[cfg(test)]
    test_recorder::note(test_recorder::Step::MakeDir(dir.to_owned()));
    sync_dir(parent)
}

/// Writes a new file and syncs its content. Its name is durable only after [`sync_dir`].
pub fn write_synced(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = create(path)?;
    file.write_all(content)?;
    #[cfg(test)]
    test_recorder::note(test_recorder::Step::Write(path.to_owned(), content.to_vec()));
    file.sync_all()?;
    #[cfg(test)]
    test_recorder::note(test_recorder::Step::SyncFile(path.to_owned()));
    Ok(())
}

/// Replaces a file atomically and durably. Readers, and a restart after a crash, see either the old or the new content.
pub fn replace_durably(path: &Path, content: &[u8]) -> io::Result<()> {
    let temp = path.with_extension("tmp");
    // Sync before the rename, or a crash could leave an empty file under the final name.
    write_synced(&temp, content)?;
    rename(&temp, path)?;
    sync_dir(path.parent().unwrap_or(Path::new(".")))
}

/// Creates or truncates a file and opens it for writing.
pub fn create(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    let file = options.write(true).create(true).truncate(true).mode(FILE_MODE).open(path)?;
    // btrfs accepts the flag only while the file is empty.
    write_in_place(&file);
    Ok(file)
}

/// Opens a file for reading and writing. Creates it if it is missing, and never truncates it.
pub fn open_or_create(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(FILE_MODE)
        .open(path)
}

/// Makes sure that this process reads only durable content from a file that the previous ringd process wrote. Call it
/// before the first read. It does three things:
///
/// - It waits for the file lock that the previous process took with [`hold`]. The kernel may still be executing an
///   io_uring write of a killed process, which could overwrite newer data. The file stays locked until that write
///   completes.
/// - It syncs the file. Unsynced writes may exist only in the page cache, and a later power loss would undo them.
/// - It evicts the byte range `doubtful` from the page cache, as [`evict_from_page_cache`] does. Pass a range if the
///   previous process did not stop cleanly. After a failed writeback, a cached page looks clean but differs from the
///   disk, and only that process got the error.
pub fn settle(file: &File, doubtful: Option<Range<u64>>) -> io::Result<()> {
    match file.lock() {
        // The lock only serves to wait. It is released at once, because `hold` takes it through another descriptor.
        Ok(()) => file.unlock()?,
        // Some network file systems have no locks. Then in-flight writes cannot be detected.
        Err(error) if no_locks(&error) => optional_syscalls::FLOCK.failed(&error),
        Err(error) => return Err(error),
    }
    // Sync before evicting, because the kernel evicts only clean pages.
    file.sync_all()?;
    if let Some(part) = doubtful {
        evict_from_page_cache(file, part);
    }
    Ok(())
}

/// Asks the kernel to evict the clean, unmapped pages in a byte range of the file from the page cache. An empty range
/// reaches to the end of the file.
pub fn evict_from_page_cache(file: &File, part: Range<u64>) {
    let (offset, len) = (part.start as libc::off_t, (part.end - part.start) as libc::off_t);
    // SAFETY: no pointers are passed, and the file is open.
    let errno =
        unsafe { libc::posix_fadvise(file.as_raw_fd(), offset, len, libc::POSIX_FADV_DONTNEED) };
    if errno != 0 {
        optional_syscalls::FADVISE.failed(&io::Error::from_raw_os_error(errno));
    }
}

/// Takes an exclusive `flock` on a file that this process will write. The lock lasts until the file is closed and its
/// last write has completed. After a crash, the next process waits for this lock in [`settle`] before it reads the
/// file.
pub fn hold(file: &impl AsRawFd) -> io::Result<()> {
    // SAFETY: no pointers are passed, and the caller's file is open.
    if unsafe { libc::flock(file.as_raw_fd(), libc::LOCK_EX | libc::LOCK_NB) } == 0 {
        return Ok(());
    }
    let error = io::Error::last_os_error();
    // `settle` has already warned about a file system without locks.
    if no_locks(&error) { Ok(()) } else { Err(error) }
}

fn no_locks(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOLCK | libc::EOPNOTSUPP | libc::ENOSYS))
}

/// Opens an existing file that the caller wants to read. The file is opened read-write if that is permitted, and
/// otherwise read-only. Write access matters on two file systems:
///
/// - On overlayfs, the first open for writing copies the file. An earlier read-only descriptor and its memory mappings
///   would keep seeing the old copy.
/// - On NFS, only a file that is open for writing can be locked.
pub fn open_to_read(path: &Path) -> io::Result<File> {
    let refused = |error: &io::Error| {
        matches!(error.raw_os_error(), Some(libc::EACCES | libc::EPERM | libc::EROFS))
    };
    match OpenOptions::new().read(true).write(true).open(path) {
        Err(error) if refused(&error) => File::open(path),
        other => other,
    }
}

/// Extends a file to `len` bytes and allocates the new blocks, by writing zeros if `fallocate` is unavailable. The
/// existing bytes are not allocated again, because some file systems would reserve space for them twice.
pub fn extend(file: &File, len: u64) -> io::Result<()> {
    let start = file.metadata()?.len();
    if start >= len || reserve(file, start..len)? {
        return Ok(());
    }
    let zeros = vec![0; ZERO_CHUNK_BYTES];
    let mut offset = start;
    while offset < len {
        let chunk = usize::try_from(len - offset).unwrap_or(usize::MAX).min(zeros.len());
        file.write_all_at(zeros.get(..chunk).unwrap_or_default(), offset)?;
        offset += chunk as u64;
    }
    Ok(())
}

/// Allocates a byte range of a file, extending the file if necessary. `Ok(false)` if `fallocate` is unsupported or
/// denied.
pub fn reserve(file: &File, part: Range<u64>) -> io::Result<bool> {
    match fallocate(file, 0, part) {
        Ok(()) => Ok(true),
        Err(error) if is_refusal(&error) || error.raw_os_error() == Some(libc::EOPNOTSUPP) => {
            optional_syscalls::FALLOCATE.failed(&error);
            Ok(false)
        }
        Err(error) => Err(error),
    }
}

/// Gives a file its own disk blocks if it shares them with a reflink (copy-on-write) copy, so that overwriting the file
/// needs no free space. Returns false if that failed or is unsupported.
pub fn unshare(file: &File) -> bool {
    let len = file.metadata().map_or(0, |metadata| metadata.len());
    fallocate(file, libc::FALLOC_FL_UNSHARE_RANGE, 0..len).and_then(|()| file.sync_all()).is_ok()
}

/// Calls `fallocate`, retrying on `EINTR`.
fn fallocate(file: &File, mode: libc::c_int, part: Range<u64>) -> io::Result<()> {
    let offset = |bytes| libc::off_t::try_from(bytes).map_err(|_| io::ErrorKind::FileTooLarge);
    let (start, len) = (offset(part.start)?, offset(part.end.saturating_sub(part.start))?);
    uninterrupted(|| {
        // SAFETY: no pointers are passed, and the file is open.
        unsafe { libc::fallocate(file.as_raw_fd(), mode, start, len) }
    })
}

/// Runs a system call that returns 0 on success, retrying on `EINTR`.
pub fn uninterrupted(mut call: impl FnMut() -> libc::c_int) -> io::Result<()> {
    loop {
        if call() == 0 {
            return Ok(());
        }
        let error = io::Error::last_os_error();
        if error.kind() != io::ErrorKind::Interrupted {
            return Err(error);
        }
    }
}

/// Disables copy-on-write for a new, empty file on btrfs. Otherwise each write would need free space and fragment the
/// file. Other file systems do not support the flag.
fn write_in_place(file: &File) {
    const NO_COPY_ON_WRITE: libc::c_long = 0x0080_0000;
    let mut flags: libc::c_long = 0;
    // SAFETY: the file is open, and `flags` outlives both calls. The file stays usable whatever they return.
    let is_set = unsafe {
        libc::ioctl(file.as_raw_fd(), libc::FS_IOC_GETFLAGS, &raw mut flags) == 0 && {
            flags |= NO_COPY_ON_WRITE;
            libc::ioctl(file.as_raw_fd(), libc::FS_IOC_SETFLAGS, &raw const flags) == 0
        }
    };
    let error = io::Error::last_os_error();
    // Most file systems do not know the flag, which is no reason for a warning.
    if !is_set && is_refusal(&error) {
        optional_syscalls::IOCTL.failed(&error);
    }
}

/// Returns `LEN` cryptographically random bytes from `/dev/urandom`, for ids and seeds.
pub fn random<const LEN: usize>() -> io::Result<[u8; LEN]> {
    let mut bytes = [0; LEN];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(bytes)
}

/// Whether the error means that the disk is full (`ENOSPC` or `EDQUOT`) rather than broken.
pub fn is_no_space(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOSPC | libc::EDQUOT))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn creating_nested_directories_is_idempotent() {
        let temp = tempfile::tempdir().unwrap();
        let deep = temp.path().join("a/b/c");
        create_dir_durably(&deep).unwrap();
        create_dir_durably(&deep).unwrap();
        assert!(deep.is_dir());
    }

    #[test]
    fn creating_a_directory_over_a_file_fails() {
        let temp = tempfile::tempdir().unwrap();
        std::fs::write(temp.path().join("a"), b"").unwrap();
        assert!(create_dir_durably(&temp.path().join("a")).is_err());
        assert!(create_dir_durably(&temp.path().join("a/b")).is_err());
    }

    #[test]
    fn replacing_a_file_leaves_no_temporary_file() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("format");
        replace_durably(&path, b"one").unwrap();
        replace_durably(&path, b"two").unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"two");
        assert_eq!(std::fs::read_dir(temp.path()).unwrap().count(), 1);
    }

    #[test]
    fn startup_waits_until_the_previous_process_unlocks_the_file() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("segment");
        let writer = create(&path).unwrap();
        hold(&writer).unwrap();
        let (told, tell) = std::sync::mpsc::channel();
        let reader = std::thread::spawn(move || {
            settle(&File::open(path).unwrap(), None).unwrap();
            tell.try_recv().is_ok()
        });
        told.send(()).unwrap();
        drop(writer);
        assert!(reader.join().unwrap(), "it settled while the writer was there");
    }

    #[test]
    fn extending_a_file_keeps_its_content_and_allocates_blocks() {
        use std::os::unix::fs::MetadataExt;
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("store");
        std::fs::write(&path, [7; 10]).unwrap();
        let file = open_to_read(&path).unwrap();
        for (len, expected) in [(100_000, 100_000), (5, 100_000), (100_000, 100_000)] {
            extend(&file, len).unwrap();
            let content = std::fs::read(&path).unwrap();
            assert_eq!(content.len(), expected);
            assert!(content[..10] == [7; 10] && content[10..].iter().all(|byte| *byte == 0));
        }
        assert!(file.metadata().unwrap().blocks() * 512 >= 100_000);
    }

    #[test]
    fn file_without_write_permission_is_opened_read_only() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("store");
        std::fs::write(&path, b"data").unwrap();
        let writable = open_to_read(&path).unwrap();
        writable.write_all_at(b"D", 0).unwrap();
        // Not even root may write to this file.
        assert!(open_to_read(Path::new("/proc/self/status")).is_ok());
        assert!(open_to_read(&temp.path().join("missing")).is_err());
    }

    #[test]
    fn system_call_is_retried_on_eintr() {
        // SAFETY: this sets the calling thread's own `errno`.
        let fail = |errno| unsafe {
            *libc::__errno_location() = errno;
            -1
        };
        let mut outcomes = vec![libc::EIO, libc::EINTR, 0, libc::EINTR, libc::EINTR];
        let mut call = || match outcomes.pop() {
            Some(0) => 0,
            Some(errno) => fail(errno),
            None => unreachable!("it went on after an error"),
        };
        uninterrupted(&mut call).unwrap();
        assert_eq!(uninterrupted(&mut call).unwrap_err().raw_os_error(), Some(libc::EIO));
    }

    #[test]
    fn only_enospc_and_edquot_count_as_a_full_disk() {
        for (errno, full) in [
            (libc::ENOSPC, true),
            (libc::EDQUOT, true),
            (libc::EIO, false),
            (libc::EROFS, false),
            (libc::EFBIG, false),
        ] {
            assert_eq!(is_no_space(&io::Error::from_raw_os_error(errno)), full, "errno {errno}");
        }
        assert!(!is_no_space(&io::Error::other("no errno at all")));
    }
}
