//! Carries out the operations of the store's checkpoints on its file.
//!
//! The file is read through a memory map elsewhere, so it is written through the page cache and
//! never with O_DIRECT. The order of writes and syncs is the store's: it hands out a sync only when
//! every write before it was reported done. What fails ends the process, except a full disk when the
//! file grows.
//!
//! The disk is shared with the log, whose next sync waits for everything that the disk was given
//! before. So pages are not left in the cache for the sync at the end: a blocking thread writes some
//! of them, begins their write-back at once, and waits for that of the ones before. The sync then
//! finds next to nothing to do, and what is on its way to the disk at any time is small.

use crate::shell::disk::files;
use crate::shell::disk::log_disk::LogDisk;
use crate::shell::fatal;
use crate::shell::limits::{FULL_DISK_RETRY, ZERO_PIECE_BYTES};
use crate::shell::refusals;
use crate::shell::runtime::file::{self, Access};
use crate::shell::runtime::{Timer, blocking};
use crate::store::{self, Warmer};
use std::cell::{Cell, RefCell};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Spare segments that the store leaves to the log: on a full disk it is the only file that the log can go on in.
pub const SPARES_LEFT: usize = 1;

/// What became of a growth.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Grown {
    Done,
    NoSpace,
}

/// The store's file.
pub struct StoreDisk {
    path: RefCell<PathBuf>,
    file: file::File,
    /// The same file, opened a second time for the blocking thread. The kernel reports a failed write-back once to each
    /// opened file. So an error that `sync_file_range` gets here is reported to `fdatasync` there as well.
    shared: Arc<File>,
    /// Of the map through which the file is read, if it is.
    warmer: Cell<Option<Warmer>>,
    no_fsync: bool,
    /// What was written last, and may be on its way to the disk.
    written_last: Cell<Option<Range<u64>>>,
    in_flight: Cell<usize>,
    /// The disk was full when the file had to grow, and the log tells of it.
    full: Cell<bool>,
    /// The same for a write that does not grow the file.
    waits: Cell<bool>,
}

impl StoreDisk {
    pub async fn open(path: &Path, no_fsync: bool) -> io::Result<StoreDisk> {
        let file = file::File::open(path, Access::ReadWrite).await?;
        files::hold(&file)?;
        let shared = Arc::new(File::options().read(true).write(true).open(path)?);
        Ok(StoreDisk {
            path: RefCell::new(path.to_owned()),
            file,
            shared,
            warmer: Cell::new(None),
            no_fsync,
            written_last: Cell::new(None),
            in_flight: Cell::new(0),
            full: Cell::new(false),
            waits: Cell::new(false),
        })
    }

    /// The file has another name now.
    pub fn renamed(&self, path: &Path) {
        self.path.replace(path.to_owned());
    }

    /// The file is read through this map from now on.
    pub fn read_through(&self, map: Warmer) {
        self.warmer.set(Some(map));
    }

    /// Operations started and not finished.
    pub fn in_flight(&self) -> usize {
        self.in_flight.get()
    }

    pub fn started(&self) {
        self.in_flight.set(self.in_flight.get() + 1);
    }

    pub fn finished(&self) {
        self.in_flight.set(self.in_flight.get() - 1);
    }

    /// Carries out one operation. On a full disk, spare segments of the log make room. Only growing can come to nothing.
    pub async fn run(&self, op: store::Op, log: &LogDisk) -> Grown {
        match op {
            store::Op::Grow { len } => {
                let grown = self.grow(len).await;
                if grown == Grown::NoSpace && log.drop_spares(SPARES_LEFT).await {
                    return self.grow(len).await;
                }
                return grown;
            }
            store::Op::Write { offset, data } => self.write(vec![(offset, data)], log).await,
            store::Op::Sync => self.sync().await,
            store::Op::Truncate { len } => self.truncate(len).await,
        }
        Grown::Done
    }

    /// Writes pages that lie apart from each other, and begins to send them to the disk. On a full disk it waits for
    /// room.
    pub async fn write(&self, pieces: Vec<(u64, Vec<u8>)>, log: &LogDisk) {
        let pieces = Arc::new(pieces);
        while self.try_write(&pieces).await == Grown::NoSpace {
            if !log.drop_spares(SPARES_LEFT).await {
                Timer::new(FULL_DISK_RETRY).await;
            }
        }
    }

    /// Makes the file `len` bytes long with all blocks reserved, durably.
    ///
    /// A hole would be filled by the page fault or write-back that first needs it, and on a full
    /// disk that is a SIGBUS instead of an error.
    async fn grow(&self, len: u64) -> Grown {
        let file = self.shared.clone();
        let reserved = blocking(move || files::extend(&file, len)).await;
        match reserved {
            Ok(()) => self.full.set(false),
            Err(error) if files::is_no_space(&error) => {
                if !self.full.replace(true) {
                    tracing::warn!(
                        path = %self.path.borrow().display(),
                        bytes = len,
                        "no space for the store to grow; the checkpoint is postponed"
                    );
                }
                return Grown::NoSpace;
            }
            Err(error) => fatal::disk("grow store", &self.path.borrow(), Some(len), &error),
        }
        self.sync().await;
        Grown::Done
    }

    /// See [`StoreDisk::write`].
    ///
    /// Their space was reserved when the file grew. The disk can still be full if the file shares its blocks with a
    /// copy, or if the file system writes nothing in place. Then nothing is lost, and the caller writes all pieces
    /// again.
    async fn try_write(&self, pieces: &Arc<Vec<(u64, Vec<u8>)>>) -> Grown {
        let first = pieces.first().map(|(offset, _)| *offset);
        let range = |(offset, data): &(u64, Vec<u8>)| *offset..*offset + data.len() as u64;
        let ranges: Vec<Range<u64>> = pieces.iter().map(range).collect();
        // One write-back for all pieces hands them to the disk together. The pages between them are clean.
        let span = ranges.iter().cloned().reduce(|a, b| a.start.min(b.start)..a.end.max(b.end));
        let before = self.written_last.replace(span.clone());
        let (file, warmer, no_fsync) = (self.shared.clone(), self.warmer.get(), self.no_fsync);
        let pieces = pieces.clone();
        let written = blocking(move || {
            for (offset, data) in pieces.iter() {
                match file.write_all_at(data, *offset) {
                    Err(error) if files::is_no_space(&error) => return Ok(Grown::NoSpace),
                    other => other?,
                }
            }
            // While they are being written back, an access that is the first one could wait.
            if let Some(map) = warmer {
                ranges.iter().for_each(|range| _ = map.populate(range));
            }
            for (range, flags) in
                [(span, libc::SYNC_FILE_RANGE_WRITE), (before, libc::SYNC_FILE_RANGE_WAIT_BEFORE)]
            {
                if let Some(range) = range.filter(|_| !no_fsync) {
                    write_back(&file, &range, flags)?;
                }
            }
            Ok(Grown::Done)
        })
        .await;
        match written {
            Ok(Grown::Done) => {
                self.waits.set(false);
                Grown::Done
            }
            Ok(Grown::NoSpace) => {
                if !self.waits.replace(true) {
                    tracing::warn!(
                        path = %self.path.borrow().display(),
                        "no space to overwrite a part of the store: the file shares its blocks with a copy, or the file system never overwrites in place; the checkpoint waits"
                    );
                }
                Grown::NoSpace
            }
            Err(error) => fatal::disk("write store", &self.path.borrow(), first, &error),
        }
    }

    /// Reads a part of the file into the page cache. What cannot be read is found by who needs it.
    pub async fn read_ahead(&self, range: Range<u64>) {
        let (file, warmer) = (self.shared.clone(), self.warmer.get());
        let read = blocking(move || {
            let mut piece = vec![0; ZERO_PIECE_BYTES];
            let mut offset = range.start;
            while offset < range.end {
                let wanted = usize::try_from(range.end - offset).unwrap_or(usize::MAX);
                let len = wanted.min(piece.len());
                let read = file.read_at(piece.get_mut(..len).unwrap_or_default(), offset)?;
                if read == 0 {
                    break;
                }
                offset += read as u64;
            }
            if let Some(map) = warmer {
                map.warm(range);
            }
            Ok(())
        });
        let _ = read.await;
    }

    pub async fn sync(&self) {
        if self.no_fsync {
            return;
        }
        if let Err(error) = self.file.sync().await {
            fatal::disk("sync store", &self.path.borrow(), None, &error);
        }
    }

    pub async fn truncate(&self, len: u64) {
        if let Err(error) = self.file.truncate(len).await {
            fatal::disk("truncate store", &self.path.borrow(), Some(len), &error);
        }
    }
}

/// Begins the write-back of a range, or waits for it. It promises nothing about what a crash leaves;
/// the sync does.
fn write_back(file: &File, range: &Range<u64>, flags: libc::c_uint) -> io::Result<()> {
    let offset = libc::off64_t::try_from(range.start).map_err(io::Error::other)?;
    let len = libc::off64_t::try_from(range.end - range.start).map_err(io::Error::other)?;
    // SAFETY: only numbers are handed over, and the file is open.
    if unsafe { libc::sync_file_range(file.as_raw_fd(), offset, len, flags) } == 0 {
        return Ok(());
    }
    let error = io::Error::last_os_error();
    if !lacks_call(&error) {
        return Err(error);
    }
    // Without the call the sync does it all.
    refusals::SYNC_FILE_RANGE.failed(&error);
    Ok(())
}

/// Whether `sync_file_range` is not there, or forbidden, or not for this kind of file. All else is what became of
/// the pages, in whatever word the device has for it: told once, so that no sync after it could be believed.
fn lacks_call(error: &io::Error) -> bool {
    matches!(
        error.raw_os_error(),
        Some(libc::ENOSYS | libc::EPERM | libc::EACCES | libc::EINVAL | libc::ESPIPE)
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Io;
    use crate::shell::runtime::Loop;
    use std::fs::TryLockError;

    #[test]
    fn whatever_a_device_says_of_a_page_that_it_did_not_write_is_an_error() {
        let of_devices = [
            libc::EIO,
            libc::ENOSPC,
            libc::EDQUOT,
            libc::ENODATA,
            libc::ENOLINK,
            libc::EREMOTEIO,
            libc::ETIMEDOUT,
            libc::EILSEQ,
            libc::EOPNOTSUPP,
            libc::ENOMEM,
            libc::EROFS,
            libc::EUCLEAN,
        ];
        for errno in of_devices {
            assert!(!lacks_call(&io::Error::from_raw_os_error(errno)), "{errno}");
        }
        // What a pipe answers, and a kernel without the call.
        let (pipe, _other) = io::pipe().unwrap();
        let pipe = File::from(std::os::fd::OwnedFd::from(pipe));
        write_back(&pipe, &(0..4096), libc::SYNC_FILE_RANGE_WRITE).unwrap();
        assert!(lacks_call(&io::Error::from_raw_os_error(libc::ENOSYS)));
    }

    /// The kernel reports a failed write-back once to each opened file. With a single one, the sync would miss an error
    /// that was reported to the write-back.
    #[test]
    fn the_write_back_and_the_sync_have_opened_the_file_each_for_itself() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("store");
        std::fs::write(&path, [7; 4096]).unwrap();
        for io in [Io::Uring, Io::Epoll] {
            Loop::make(io).unwrap().run(async {
                let disk = StoreDisk::open(&path, false).await.unwrap();
                // A lock belongs to an opened file, and `open` has taken it for the other one.
                assert!(matches!(disk.shared.try_lock(), Err(TryLockError::WouldBlock)));
                disk.file.close().await;
            });
        }
    }
}
