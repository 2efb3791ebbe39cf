//! Executes the log's I/O commands: creates, writes and removes segments.
//!
//! A write is issued either by the log thread (`log_thread.rs`) or by the event loop. io_uring makes the latter
//! cheaper, but the loop only notices the completion between two iterations.
//!
//! Invariants: at most one write is in flight, which this file asserts; a second one is queued on the log thread. A
//! write is reported as done only when it is durable: one `O_DIRECT | O_DSYNC` write, or a buffered write and an
//! fdatasync if the file system rejects O_DIRECT. A file is reused for a new segment only after its removal as the old
//! segment is durable. Any failure other than a full disk ends the process.

use crate::shell::disk::files;
use crate::shell::disk::log_thread::{LogThread, News, Target, Write, expect_no_space};
use crate::shell::disk::segments::{self, Created, Spare};
use crate::shell::fatal;
use crate::shell::limits::{DIRECT_ALIGN, FULL_DISK_RETRY, LOG_SPARES_MAX};
use crate::shell::runtime::file::{Access, File};
use crate::shell::runtime::mailbox::Wakeup;
use crate::shell::runtime::{Fence, Loop, Timer, blocking};
use bytes::Bytes;
use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use wal::SegmentId;

/// How writes into the log become durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// Each WAL write is a single `O_DIRECT | O_DSYNC` write, which is durable when it completes.
    Direct,
    /// Each WAL write goes to the page cache and is followed by `fdatasync`.
    Synced,
    /// WAL writes go to the page cache and are never synced (`--unsafe-no-fsync`).
    None,
}

/// Chooses how WAL writes in `dir` are made durable, by testing whether O_DIRECT works on a temporary file there.
pub fn probe(dir: &Path, no_fsync: bool, event_loop: &Loop) -> io::Result<Durability> {
    if no_fsync {
        return Ok(Durability::None);
    }
    let probed = segments::write_probe(dir, &[0; DIRECT_ALIGN]).and_then(|path| {
        // Remove the file before looking at the result, so that a failed probe leaves nothing behind.
        let tried = try_direct(&path);
        std::fs::remove_file(&path)?;
        tried
    });
    let tried = match probed {
        // A member must also start on a full disk. In that case, probe by reading an existing segment.
        Err(error) if files::is_no_space(&error) => match segments::list(dir)?.first() {
            Some((segment, _)) => try_direct_read(&dir.join(segment.file_name())),
            None => Err(error),
        },
        other => other,
    };
    match tried {
        Ok(()) if event_loop.writes_directly_to(std::fs::metadata(dir)?.dev()) => {
            Ok(Durability::Direct)
        }
        Ok(()) => {
            warn_buffered(dir, "sysfs does not describe the block device");
            Ok(Durability::Synced)
        }
        Err(error) if refuses_direct(&error) => {
            warn_buffered(dir, "the file system refuses O_DIRECT");
            Ok(Durability::Synced)
        }
        Err(error) => Err(error),
    }
}

fn warn_buffered(dir: &Path, reason: &str) {
    tracing::warn!(
        path = %dir.display(),
        reason,
        "log writes go through the page cache with fdatasync, which is slower than O_DIRECT"
    );
}

fn refuses_direct(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EINVAL | libc::EOPNOTSUPP))
}

fn try_direct(path: &Path) -> io::Result<()> {
    let mut options = std::fs::OpenOptions::new();
    let file = options.write(true).custom_flags(libc::O_DIRECT | libc::O_DSYNC).open(path)?;
    with_block(|block| file.write_all_at(block, 0))
}

fn try_direct_read(path: &Path) -> io::Result<()> {
    let mut options = std::fs::OpenOptions::new();
    let file = options.read(true).custom_flags(libc::O_DIRECT).open(path)?;
    with_block(|block| file.read_exact_at(block, 0))
}

/// Calls `work` with a zeroed block that is aligned for O_DIRECT.
fn with_block(work: impl FnOnce(&mut [u8]) -> io::Result<()>) -> io::Result<()> {
    // Twice the block size always contains one aligned block.
    let mut memory = [0; 2 * DIRECT_ALIGN];
    let skip = memory.as_ptr().align_offset(DIRECT_ALIGN);
    work(memory.get_mut(skip..skip + DIRECT_ALIGN).ok_or(io::ErrorKind::InvalidInput)?)
}

/// Lists the spares in `dir` (obsolete WAL segment files kept for reuse) that have the default segment size. Deletes
/// spares of other sizes: they could never be reused, but would count towards the maximum number of spares.
fn usable_spares(dir: &Path) -> io::Result<Vec<Spare>> {
    let (usable, other): (Vec<_>, Vec<_>) = segments::spares(dir)?
        .into_iter()
        .partition(|spare| spare.bytes == segments::usual_bytes());
    other.iter().try_for_each(|spare| std::fs::remove_file(&spare.path))?;
    Ok(usable)
}

/// Performs the disk I/O of the write-ahead log. Holds the log's directory and its open segment files.
pub struct LogDisk {
    dir: PathBuf,
    durability: Durability,
    open: RefCell<HashMap<SegmentId, (File, Arc<Target>)>>,
    /// The files of obsolete WAL segments, kept for reuse as new segments. Their removal from the log is already
    /// durable.
    spares: RefCell<Vec<Spare>>,
    write_in_flight: Cell<bool>,
    /// Total bytes of the WAL writes since startup. The thread that creates a segment reads it.
    written_bytes: Arc<AtomicU64>,
    /// Whether a WAL write has hit a full disk and this is not yet reported to the server, which then tries to free
    /// space. It covers only writes that the event loop issues itself, not those of the WAL writer thread.
    is_write_refused: Cell<bool>,
    thread: LogThread,
    /// Number of writes that were handed to the WAL writer thread and are not yet reported as durable.
    on_thread: Cell<usize>,
    /// Wakes the event loop when a write on the WAL writer thread has finished, or when any WAL write has hit a full
    /// disk.
    pub wakeup: Wakeup,
    /// Whether the last attempt to create a WAL segment hit a full disk. While this is set, the warning about the full
    /// disk is not logged again.
    full: Cell<bool>,
    pub fence: Fence,
}

impl LogDisk {
    pub async fn open(dir: &Path, durability: Durability) -> io::Result<LogDisk> {
        let wakeup = Wakeup::default();
        Ok(LogDisk {
            thread: LogThread::start(wakeup.clone())?,
            on_thread: Cell::new(0),
            wakeup,
            dir: dir.to_owned(),
            durability,
            open: RefCell::default(),
            spares: RefCell::new(usable_spares(dir)?),
            write_in_flight: Cell::new(false),
            written_bytes: Arc::default(),
            is_write_refused: Cell::new(false),
            full: Cell::new(false),
            fence: Fence::open().await?,
        })
    }

    /// Waits until all I/O started so far has been submitted to the kernel.
    pub async fn fence(&self) {
        self.fence.submitted().await;
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn write_in_flight(&self) -> bool {
        self.write_in_flight.get() || self.is_thread_writing()
    }

    pub fn is_thread_writing(&self) -> bool {
        self.on_thread.get() > 0
    }

    /// Hands the WAL operation `op` to the WAL writer thread if that thread should run it, and returns `None`.
    /// Otherwise returns `op`, which the caller must run on the event loop.
    ///
    /// The thread runs only writes to an already open segment, and only in two cases: the event loop is busy, or it
    /// uses epoll and so cannot write files without blocking.
    pub fn offer(&self, id: wal::OpId, op: wal::Op, is_loop_busy: bool) -> Option<wal::Op> {
        if let wal::Op::Write { data, .. } = &op {
            self.written_bytes.fetch_add(data.len() as u64, Ordering::Relaxed);
        }
        let open = self.open.borrow();
        match op {
            wal::Op::Write { segment, offset, data }
                if let Some((file, target)) = open.get(&segment)
                    && (is_loop_busy || file.needs_thread()) =>
            {
                // The thread orders only its own writes. Next to one of the event loop, the later write could survive a
                // crash without the earlier.
                assert!(!self.write_in_flight.get(), "two log writes at once");
                self.on_thread.update(|count| count + 1);
                self.thread.send(Write { id, target: target.clone(), offset, data });
                None
            }
            op => Some(op),
        }
    }

    pub fn news(&self) -> Option<News> {
        if self.is_write_refused.take() {
            return Some(News::NoSpace);
        }
        let news = self.thread.news()?;
        // After `NoSpace` the write is still in flight, because the thread retries it.
        self.on_thread.update(|count| count - usize::from(matches!(news, News::Durable { .. })));
        Some(news)
    }

    /// Creates and opens a WAL segment of `len` bytes, using a blocking thread. Reuses the file of an obsolete segment
    /// of that length if there is one.
    pub async fn create(&self, segment: SegmentId, len: u64) -> Created {
        let dir = self.dir.clone();
        let direct = self.durability == Durability::Direct;
        let spare = self.take_spare(len);
        // The log asks for a segment when half a segment is left. Once half of that is used too, the log would soon wait.
        let written = self.written_bytes.clone();
        let urgent_from = written.load(Ordering::Relaxed) + segments::usual_bytes() / 4;
        let is_urgent = move || written.load(Ordering::Relaxed) >= urgent_from;
        let made = blocking(move || match spare {
            Some(spare) => segments::reuse(&dir, &spare.path, segment),
            None => segments::create_unless(&dir, segment, len, direct, &is_urgent),
        })
        .await;
        let mut created = segments::judge(&self.dir, segment, made);
        // The spares are of no use for this segment, but deleting them may free enough space.
        if created == Created::NoSpace && self.drop_spares(0).await {
            let dir = self.dir.clone();
            let made = blocking(move || segments::create(&dir, segment, len, direct)).await;
            created = segments::judge(&self.dir, segment, made);
        }
        match created {
            Created::Done => {
                self.full.set(false);
                // Open the segment now, so that its first write does not have to wait for that.
                self.segment(segment).await;
                self.close_full(segment).await;
            }
            Created::NoSpace if !self.full.replace(true) => tracing::warn!(
                path = %self.dir.display(),
                bytes = len,
                "no space for another segment of the log; writes are refused unless a checkpoint frees one"
            ),
            Created::NoSpace => {}
        }
        created
    }

    /// Closes the files of all full WAL segments, so that a long WAL does not exhaust the file descriptors. A file must
    /// also be closed before it is reused for a new segment. The segment `newest` and the one before it are not full
    /// yet, and stay open.
    async fn close_full(&self, newest: SegmentId) {
        // The segment before `newest` stays open: `newest` is created ahead of need, so the log still writes there.
        let full = |segment: &SegmentId| segment.next() < newest;
        // Collect first, so that the map is not borrowed across the awaits.
        let full: Vec<_> = self.open.borrow_mut().extract_if(|segment, _| full(segment)).collect();
        for (_, (file, _)) in full {
            file.close().await;
        }
    }

    /// Writes `data` to a WAL segment and returns when it is durable.
    ///
    /// Segments are preallocated, but a write can still hit a full disk: the file may share its blocks with a reflink
    /// copy, or the file system may never overwrite in place. In that case the obsolete segments kept for reuse are
    /// deleted. If that does not help, the node is asked to free space, and the write is retried periodically. Retrying
    /// is safe because the failed write left nothing in the page cache.
    pub async fn write(&self, segment: SegmentId, offset: u64, data: &[u8]) {
        assert!(!self.write_in_flight(), "two log writes at once");
        self.write_in_flight.set(true);
        let opened = self.open.borrow().get(&segment).cloned();
        let file = match opened {
            Some((file, _)) => file,
            // A segment from before the restart is opened by its first write.
            None => self.segment(segment).await,
        };
        let mut is_told = false;
        while let Err(error) = file.write(offset, data).await {
            expect_no_space(&error, &self.path(segment), offset, &mut is_told);
            if !self.drop_spares(0).await {
                self.is_write_refused.set(true);
                self.wakeup.ring();
                Timer::new(FULL_DISK_RETRY).await;
            }
        }
        if self.durability == Durability::Synced {
            // After a failed sync the page cache cannot be trusted, whatever the error is.
            if let Err(error) = file.sync().await {
                fatal::disk("sync log", &self.path(segment), Some(offset), &error);
            }
        }
        self.write_in_flight.set(false);
    }

    /// Reads up to `bytes` bytes at `offset` from a segment that is still part of the WAL. The result is reliable only
    /// for data whose write is already durable.
    pub async fn read(&self, segment: SegmentId, offset: u64, bytes: usize) -> io::Result<Bytes> {
        let (dir, direct) = (self.dir.clone(), self.durability == Durability::Direct);
        blocking(move || segments::read_part(&dir, segment, offset, bytes, direct)).await
    }

    /// Removes an obsolete segment from the WAL. If possible, its file is kept for reuse as a future segment.
    pub async fn remove(&self, segment: SegmentId) {
        // Close the file first: it may become a new segment, whose `hold` would fail on the old lock.
        let opened = self.open.borrow_mut().remove(&segment);
        if let Some((file, _)) = opened {
            file.close().await;
        }
        let dir = self.dir.clone();
        let keep = self.spares.borrow().len() < LOG_SPARES_MAX;
        let removed = blocking(move || {
            let bytes = std::fs::metadata(dir.join(segment.file_name()))?.len();
            // A file of another size would hardly ever be reused, and would take the slot of a useful spare.
            if keep && bytes == segments::usual_bytes() {
                return segments::retire(&dir, segment).map(Some);
            }
            segments::remove(&dir, segment).map(|()| None)
        })
        .await;
        match removed {
            Ok(spare) => self.spares.borrow_mut().extend(spare),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => fatal::disk("remove log segment", &self.path(segment), None, &error),
        }
    }

    /// Frees disk space by deleting spares (obsolete WAL segment files kept for reuse). `kept` is the number of spares
    /// to leave; the newest ones stay. Returns false if nothing was deleted.
    pub async fn drop_spares(&self, kept: usize) -> bool {
        // Take the spares out before the await, so that `create` cannot reuse a file that is being deleted.
        let mut spares = self.spares.take();
        let stay = spares.split_off(spares.len().saturating_sub(kept));
        self.spares.replace(stay);
        if spares.is_empty() {
            return false;
        }
        let removed =
            blocking(move || spares.iter().try_for_each(|spare| std::fs::remove_file(&spare.path)));
        // The next start finds any spares that remain.
        if let Err(error) = removed.await {
            tracing::warn!(path = %self.dir.display(), %error, "cannot remove a spare segment");
        }
        true
    }

    /// Takes the oldest spare (an obsolete segment file kept for reuse) that is `len` bytes long out of the list of
    /// spares.
    fn take_spare(&self, len: u64) -> Option<Spare> {
        let mut spares = self.spares.borrow_mut();
        let at = spares.iter().position(|spare| spare.bytes == len)?;
        Some(spares.remove(at))
    }

    async fn segment(&self, segment: SegmentId) -> File {
        let path = self.path(segment);
        // Best effort: unshare blocks from any reflink copy now, so that later writes need no free space.
        let own = path.clone();
        let _ = blocking(move || Ok(files::unshare(&files::open_to_read(&own)?))).await;
        let access = match self.durability {
            Durability::Direct => Access::Direct,
            Durability::Synced | Durability::None => Access::Write,
        };
        let opened = File::open(&path, access).await;
        // The log thread gets a duplicate, which shares the flags and the lock of this descriptor.
        match opened
            .and_then(|file| files::hold(&file).and_then(|()| Ok((file.duplicate()?, file))))
        {
            Ok((copy, file)) => {
                let target =
                    Target { file: copy, path, needs_sync: self.durability == Durability::Synced };
                self.open.borrow_mut().insert(segment, (file.clone(), Arc::new(target)));
                file
            }
            Err(error) => fatal::disk("open log segment", &path, None, &error),
        }
    }

    fn path(&self, segment: SegmentId) -> PathBuf {
        self.dir.join(segment.file_name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use wal::SEGMENT_BYTES_DEFAULT;

    #[test]
    fn wal_segments_kept_for_reuse_are_deleted_if_their_size_is_wrong() {
        let temp = tempfile::tempdir().unwrap();
        for (segment, bytes) in
            [(1, 8192), (2, SEGMENT_BYTES_DEFAULT), (3, 2 * SEGMENT_BYTES_DEFAULT)]
        {
            let path = temp.path().join(SegmentId(segment).file_name());
            std::fs::File::create(path).unwrap().set_len(bytes).unwrap();
            segments::retire(temp.path(), SegmentId(segment)).unwrap();
        }
        let usable = usable_spares(temp.path()).unwrap();
        assert_eq!(
            usable.iter().map(|spare| spare.bytes).collect::<Vec<_>>(),
            [SEGMENT_BYTES_DEFAULT]
        );
        assert_eq!(segments::spares(temp.path()).unwrap(), usable);
    }

    #[test]
    fn direct_io_either_works_or_is_recognized_as_unsupported() {
        let temp = tempfile::tempdir().unwrap();
        let path = segments::write_probe(temp.path(), &[7; DIRECT_ALIGN]).unwrap();
        for tried in [try_direct_read(&path), try_direct(&path)] {
            assert!(tried.err().is_none_or(|error| refuses_direct(&error)));
        }
    }
}
