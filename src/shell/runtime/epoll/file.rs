//! File I/O for the epoll backend, executed on blocking threads. Data is copied once, into a reusable buffer.

use super::Loop;
use super::threads::Threads;
use crate::shell::limits::DIRECT_ALIGN;
use crate::shell::runtime::file::Access;
use std::cell::Cell;
use std::fs;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Maximum size in bytes of a write buffer that is kept for the next write. Larger writes are rare, so their buffers
/// are freed.
const BUFFER_KEPT_MAX: usize = 1 << 20;

pub struct File {
    file: Arc<fs::File>,
    threads: &'static Threads,
    /// The buffer of the previous write, kept for reuse.
    buffer: Cell<Vec<u8>>,
}

impl File {
    pub async fn open(of: &'static Loop, path: &Path, access: Access) -> io::Result<File> {
        let path = PathBuf::from(path);
        let open = move || {
            let mut options = fs::OpenOptions::new();
            options.write(true).read(access == Access::ReadWrite);
            if access == Access::Direct {
                options.custom_flags(libc::O_DIRECT | libc::O_DSYNC);
            }
            options.open(path)
        };
        let file = Arc::new(of.threads().run(open).await?);
        Ok(File { file, threads: of.threads(), buffer: Cell::default() })
    }

    /// Makes one `pwrite` call and returns the number of bytes written, which may be short.
    pub async fn write(&self, offset: u64, data: &[u8]) -> io::Result<usize> {
        let (file, mut buffer) = (self.file.clone(), self.buffer.take());
        let len = data.len();
        // O_DIRECT needs an aligned address, so allocate extra and skip to the first one.
        if buffer.len() < len + DIRECT_ALIGN {
            buffer = vec![0; len + DIRECT_ALIGN];
        }
        let start = buffer.as_ptr().align_offset(DIRECT_ALIGN);
        let place = start..start + len;
        buffer.get_mut(place.clone()).ok_or(io::ErrorKind::InvalidInput)?.copy_from_slice(data);
        let write = move || {
            let data = buffer.get(place).unwrap_or_default();
            let written = loop {
                match file.write_at(data, offset) {
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                    written => break written,
                }
            };
            (written, buffer)
        };
        let (written, buffer) = self.threads.run(write).await;
        if buffer.len() <= BUFFER_KEPT_MAX {
            self.buffer.set(buffer);
        }
        written
    }

    pub async fn sync(&self) -> io::Result<()> {
        let file = self.file.clone();
        self.threads.run(move || file.sync_data()).await
    }
}

impl AsRawFd for File {
    fn as_raw_fd(&self) -> RawFd {
        self.file.as_raw_fd()
    }
}
