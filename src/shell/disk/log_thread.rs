//! A dedicated thread for log writes. It starts each write as soon as the previous one is durable, even while the event
//! loop is busy.
//!
//! Invariants: writes are executed and reported in order, one at a time. None is skipped: a write that hits a full disk
//! is retried, and any other failure ends the process. The log issues at most two writes at a time.

use crate::shell::disk::files;
use crate::shell::fatal;
use crate::shell::limits::FULL_DISK_RETRY;
use crate::shell::runtime::mailbox::Wakeup;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use std::time::{Duration, Instant};

/// An open WAL segment file, as the destination of a write on the WAL writer thread. `needs_sync` says whether the
/// write must be followed by `fdatasync`; it is false if the file has `O_DSYNC` or if syncing is disabled.
pub struct Target {
    pub file: File,
    pub path: PathBuf,
    pub needs_sync: bool,
}

pub struct Write {
    pub id: wal::OpId,
    pub target: Arc<Target>,
    pub offset: u64,
    pub data: wal::AlignedBuf,
}

pub enum News {
    Durable {
        id: wal::OpId,
        bytes: usize,
        took: Duration,
    },
    /// A WAL write has hit a full disk. It is retried until there is space.
    NoSpace,
}

pub struct LogThread {
    writes: Sender<Write>,
    news: Receiver<News>,
}

impl LogThread {
    /// Starts the WAL writer thread. The thread wakes the event loop through `wakeup` whenever a write is durable or has
    /// hit a full disk.
    pub fn start(wakeup: Wakeup) -> io::Result<LogThread> {
        let (writes, queue) = channel::<Write>();
        let (sender, news): (SyncSender<News>, _) = sync_channel(4);
        let report = move |news: News| {
            // The receiver is gone while the process exits, so the result is ignored.
            drop(sender.send(news));
            wakeup.ring();
        };
        let work = move || {
            for write in queue {
                let (id, bytes, started) = (write.id, write.data.len(), Instant::now());
                // `make_durable` drops the buffer before the report, so that the log can reuse it.
                write.make_durable(|| report(News::NoSpace));
                report(News::Durable { id, bytes, took: started.elapsed() });
            }
        };
        std::thread::Builder::new().name("ringd-log".to_owned()).spawn(work)?;
        Ok(LogThread { writes, news })
    }

    pub fn send(&self, write: Write) {
        self.writes.send(write).expect("the thread ends only with the process");
    }

    pub fn news(&self) -> Option<News> {
        self.news.try_recv().ok()
    }
}

impl Write {
    fn make_durable(self, no_space: impl Fn()) {
        let Target { file, path, needs_sync } = &*self.target;
        let mut is_logged = false;
        // A write that was rejected for lack of space can be repeated safely, unlike a failed sync.
        while let Err(error) = file.write_all_at(&self.data, self.offset) {
            expect_no_space(&error, path, self.offset, &mut is_logged);
            no_space();
            std::thread::sleep(FULL_DISK_RETRY);
        }
        // After a failed sync the page cache cannot be trusted, whatever the error is.
        if *needs_sync && let Err(error) = file.sync_data() {
            fatal::disk("sync log", path, Some(self.offset), &error);
        }
    }
}

/// Handles a failed WAL write. Any error other than a full disk ends the process. A full disk is logged as a warning
/// and sets `is_logged`, so that retries of the same write do not log it again.
pub fn expect_no_space(
    error: &io::Error,
    path: &std::path::Path,
    offset: u64,
    is_logged: &mut bool,
) {
    if !files::is_no_space(error) {
        fatal::disk("write log", path, Some(offset), error);
    }
    if !std::mem::replace(is_logged, true) {
        tracing::warn!(
            path = %path.display(),
            "no space to overwrite a part of the log: the file shares its blocks with a copy, or the file system never overwrites in place; writing continues when there is space"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsRawFd;

    #[test]
    fn log_writes_stay_in_order_while_the_disk_is_full() {
        let mut log = wal::Writer::new(wal::Options::default(), wal::Recovered::default());
        let (created, _) = log.next_op().unwrap();
        log.op_done(created);
        log.append(1, 1, &[b"first"]);
        let first = log.next_op().unwrap();
        log.append(1, 2, &[b"second"]);
        let second = log.next_write_ahead().unwrap();

        let segment = tempfile::tempfile().unwrap();
        let full = File::options().write(true).open("/dev/full").unwrap();
        let full_fd = full.as_raw_fd();
        let thread = LogThread::start(Wakeup::default()).unwrap();
        for ((id, op), file) in [(first, full), (second, segment.try_clone().unwrap())] {
            let wal::Op::Write { offset, data, .. } = op else { panic!("{op:?}") };
            let target = Arc::new(Target { file, path: PathBuf::new(), needs_sync: true });
            thread.send(Write { id, target, offset, data });
        }
        assert!(thread.news.iter().take(2).all(|news| matches!(news, News::NoSpace)));
        assert_eq!(segment.metadata().unwrap().len(), 0);

        // SAFETY: both descriptors are open: the write that owns the second one cannot finish before this call.
        assert_eq!(unsafe { libc::dup2(segment.as_raw_fd(), full_fd) }, full_fd);
        let durable = thread.news.iter().filter_map(|news| match news {
            News::Durable { id, .. } => log.op_done(id),
            News::NoSpace => None,
        });
        assert!(durable.take(2).eq([1, 2].map(wal::BatchSeq)));
        assert_eq!(segment.metadata().unwrap().len(), 2 * 4096);
    }
}
