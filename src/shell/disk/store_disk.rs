//! Executes the I/O commands of the store's checkpoints.
//!
//! The file is read through a memory map, so it is written through the page cache and never with O_DIRECT. The store
//! orders the writes and syncs: it issues a sync only after all earlier writes were reported as done. Any failure other
//! than a full disk ends the process.
//!
//! The log shares the disk, and its next sync waits for all I/O queued before it. So dirty pages are not left for the
//! final sync: a blocking thread writes a batch, starts its writeback at once, and waits for the writeback of the
//! previous batch. This keeps the disk's queue short and leaves almost nothing for the sync.

use crate::shell::disk::files;
use crate::shell::disk::log_disk::LogDisk;
use crate::shell::fatal;
use crate::shell::limits::{FULL_DISK_RETRY, TRUNCATE_STEP_BYTES, ZERO_CHUNK_BYTES};
use crate::shell::optional_syscalls;
use crate::shell::runtime::file::{self, Access};
use crate::shell::runtime::{Timer, blocking};
use crate::store::limits::{WRITE_BYTES_IN_FLIGHT_MAX, WRITES_IN_FLIGHT_MAX};
use crate::store::{self, Warmer};
use std::cell::{Cell, RefCell};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Number of obsolete WAL segment files that are kept for reuse even when the store needs their disk space. On a full
/// disk, the WAL can continue only by reusing such a file.
pub const SPARES_LEFT: usize = 1;

/// Result of a disk operation on the store file, such as growing it: success, or a full disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Grown {
    Done,
    NoSpace,
}

/// The open store file and the state of its pending I/O.
pub struct StoreDisk {
    path: RefCell<PathBuf>,
    file: file::File,
    /// A second, separately opened handle of the store file, on which the blocking threads write and call
    /// `sync_file_range`. It is separate from the handle for `fdatasync`, because the kernel reports a failed writeback
    /// only once per open file. With one handle, `sync_file_range` could consume an error that `fdatasync` must see.
    shared: Arc<File>,
    /// Handle that loads pages of the store file into its memory mapping ahead of use. `None` until the file is mapped.
    warmer: Cell<Option<Warmer>>,
    no_fsync: bool,
    /// Byte range of the previous batch of writes, whose writeback may still be in progress.
    written_last: Cell<Option<Range<u64>>>,
    in_flight: Cell<usize>,
    /// Whether the last attempt to grow the store file hit a full disk. While this is set, the warning about the full
    /// disk is not logged again.
    full: Cell<bool>,
    /// Whether a write of store pages has hit a full disk and is waiting for free space. While this is set, the warning
    /// about the full disk is not logged again.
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

    /// Updates the path used in messages, after the file was renamed.
    pub fn renamed(&self, path: &Path) {
        self.path.replace(path.to_owned());
    }

    /// Registers the memory mapping of the store file. From then on, pages that are written or prefetched are also
    /// loaded into the mapping, so that reading them does not block.
    pub fn read_through(&self, map: Warmer) {
        self.warmer.set(Some(map));
    }

    /// Number of disk operations on the store file that have started but not finished.
    pub fn in_flight(&self) -> usize {
        self.in_flight.get()
    }

    pub fn started(&self) {
        self.in_flight.set(self.in_flight.get() + 1);
    }

    pub fn finished(&self) {
        self.in_flight.set(self.in_flight.get() - 1);
    }

    /// Executes one disk operation on the store file. On a full disk, frees space by deleting obsolete WAL segments
    /// that were kept for reuse. Only `Op::Grow` can return `NoSpace`; a write waits until there is space.
    pub async fn run(&self, op: store::Op, log: &LogDisk) -> Grown {
        match op {
            store::Op::Grow { len } => {
                let grown = self.grow(len).await;
                // The spare segments only save time, whereas a store that cannot grow cannot be checkpointed.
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

    /// Writes `(offset, data)` chunks in batches and starts their writeback. On a full disk, it waits for free space.
    pub async fn write(&self, pieces: Vec<(u64, Vec<u8>)>, log: &LogDisk) {
        let pieces = Arc::new(pieces);
        while self.try_write(&pieces).await == Grown::NoSpace {
            if !log.drop_spares(SPARES_LEFT).await {
                Timer::new(FULL_DISK_RETRY).await;
            }
        }
    }

    /// Durably extends the store file to `len` bytes, with all blocks allocated.
    ///
    /// The file must not be sparse. The kernel would allocate a missing block at the first page fault or writeback, and
    /// on a full disk that raises SIGBUS instead of returning an error.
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
        // The new length must be durable before a meta page refers to pages within it.
        self.sync().await;
        Grown::Done
    }

    /// Makes one attempt to write `(offset, data)` chunks to the store file and to start their writeback.
    ///
    /// The blocks are already allocated, but the write can still hit a full disk: the file may share its blocks with a
    /// reflink copy, or the file system may never overwrite in place. Nothing is lost then, because
    /// [`StoreDisk::write`] retries all of them.
    async fn try_write(&self, pieces: &Arc<Vec<(u64, Vec<u8>)>>) -> Grown {
        let first = pieces.first().map(|(offset, _)| *offset);
        let mut before = self.written_last.replace(batches(pieces).last().and_then(span));
        let (file, warmer, no_fsync) = (self.shared.clone(), self.warmer.get(), self.no_fsync);
        let pieces = pieces.clone();
        let written = blocking(move || {
            for batch in batches(&pieces) {
                for (offset, data) in batch {
                    match file.write_all_at(data, *offset) {
                        Err(error) if files::is_no_space(&error) => return Ok(Grown::NoSpace),
                        other => other?,
                    }
                }
                // Map the pages now: during writeback, the first access to a page could block.
                if let Some(map) = warmer {
                    batch.iter().for_each(|chunk| _ = map.populate(&range_of(chunk)));
                }
                // Wait for the previous batch and not for this one, so that the disk stays busy but its queue stays short.
                let previous = std::mem::replace(&mut before, span(batch));
                for (range, flags) in [
                    (span(batch), libc::SYNC_FILE_RANGE_WRITE),
                    (previous, libc::SYNC_FILE_RANGE_WAIT_BEFORE),
                ] {
                    if let Some(range) = range.filter(|_| !no_fsync) {
                        write_back(&file, &range, flags)?;
                    }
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

    /// Prefetches a byte range into the page cache. Errors are ignored here; a later read of the page reports them.
    pub async fn read_ahead(&self, range: Range<u64>) {
        let (file, warmer) = (self.shared.clone(), self.warmer.get());
        let read = blocking(move || {
            let mut piece = vec![0; ZERO_CHUNK_BYTES];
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

    /// Shortens the store file to `len` bytes.
    ///
    /// The kernel truncates a file under a lock that page faults and read-ahead in the event loop need, and frees the
    /// cached pages and the blocks meanwhile. So the file shrinks in steps, and the pages of each are evicted first.
    pub async fn truncate(&self, len: u64) {
        let (file, warmer) = (self.shared.clone(), self.warmer.get());
        let truncated = blocking(move || {
            let mut end = file.metadata()?.len();
            while end > len {
                let part = end.saturating_sub(TRUNCATE_STEP_BYTES).max(len)..end;
                warmer.inspect(|map| map.evict(&part));
                files::evict_from_page_cache(&file, part.clone());
                file.set_len(part.start)?;
                end = part.start;
            }
            Ok(())
        });
        if let Err(error) = truncated.await {
            fatal::disk("truncate store", &self.path.borrow(), Some(len), &error);
        }
    }
}

/// Splits chunks into the batches that the disk gets at a time.
fn batches(mut rest: &[(u64, Vec<u8>)]) -> impl Iterator<Item = &[(u64, Vec<u8>)]> {
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fitting = rest.iter().take(WRITES_IN_FLIGHT_MAX).take_while(|(_, data)| {
            let has_room = bytes < WRITE_BYTES_IN_FLIGHT_MAX;
            bytes += data.len();
            has_room
        });
        rest.split_off(..fitting.count()).filter(|it| !it.is_empty())
    })
}

fn range_of((offset, data): &(u64, Vec<u8>)) -> Range<u64> {
    *offset..*offset + data.len() as u64
}

/// One writeback call for this range submits all chunks of a batch together. The pages between them are clean.
fn span(batch: &[(u64, Vec<u8>)]) -> Option<Range<u64>> {
    batch.iter().map(range_of).reduce(|a, b| a.start.min(b.start)..a.end.max(b.end))
}

/// Calls `sync_file_range` on a byte range; `flags` select whether it starts the writeback or waits for it. This does
/// not make the range durable; only a sync does.
fn write_back(file: &File, range: &Range<u64>, flags: libc::c_uint) -> io::Result<()> {
    let offset = libc::off64_t::try_from(range.start).map_err(io::Error::other)?;
    let len = libc::off64_t::try_from(range.end - range.start).map_err(io::Error::other)?;
    // SAFETY: no pointers are passed, and the file is open.
    if unsafe { libc::sync_file_range(file.as_raw_fd(), offset, len, flags) } == 0 {
        return Ok(());
    }
    let error = io::Error::last_os_error();
    if !lacks_call(&error) {
        return Err(error);
    }
    // Without this call, the final sync writes everything.
    optional_syscalls::SYNC_FILE_RANGE.failed(&error);
    Ok(())
}

/// Whether the error means that `sync_file_range` is missing, forbidden, or unsupported for this file. Any other errno
/// is a writeback failure, which the caller must not ignore: the kernel reports it only once, so a later sync could
/// succeed although data was lost.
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
    fn batch_ends_at_the_limit_on_its_writes_or_on_its_bytes() {
        let chunks = [vec![(0, vec![0; 64 << 10]); 9], vec![(0, vec![0; 1]); 40]].concat();
        assert_eq!(Vec::from_iter(batches(&chunks).map(<[_]>::len)), [4, 4, 32, 9]);
    }

    #[test]
    fn device_errors_during_writeback_are_not_ignored() {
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
        // The errors from a pipe and from a kernel without the call.
        let (pipe, _other) = io::pipe().unwrap();
        let pipe = File::from(std::os::fd::OwnedFd::from(pipe));
        write_back(&pipe, &(0..4096), libc::SYNC_FILE_RANGE_WRITE).unwrap();
        assert!(lacks_call(&io::Error::from_raw_os_error(libc::ENOSYS)));
    }

    /// The kernel reports a failed writeback once per open file. If `sync_file_range` and `fdatasync` shared one open
    /// file, `fdatasync` would miss an error that `sync_file_range` had already consumed.
    #[test]
    fn store_file_is_opened_separately_for_writeback_and_fdatasync() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("store");
        std::fs::write(&path, [7; 4096]).unwrap();
        for io in [Io::Uring, Io::Epoll] {
            Loop::make(io).unwrap().run(async {
                let disk = StoreDisk::open(&path, false).await.unwrap();
                // A lock belongs to one open file, and `open` has locked the other one.
                assert!(matches!(disk.shared.try_lock(), Err(TryLockError::WouldBlock)));
                disk.file.close().await;
            });
        }
    }
}
