//! Files that are written while the loop goes on: those of the log and of the store.
//!
//! glommio 0.9 and O_DIRECT files: it would send writes through a polled ring (a busy loop while one
//! is in flight) if the device seemed to support that, and finds out by a read of the first file it
//! opens. Such files are therefore opened for writing only: that read fails, and the polled ring
//! stays out of use. It also panics on block devices that sysfs describes in a way it does not know;
//! `describable` looks before it does.

use super::epoll::{self, file::File as EpollFile};
use crate::shell::limits::DIRECT_ALIGN;
use glommio::GlommioError;
use glommio::io::{BufferedFile, DmaFile, OpenOptions};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::path::{Path, PathBuf};
use std::rc::Rc;

/// What a file is opened for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Writes past the page cache that are durable when they are done (`O_DIRECT | O_DSYNC`). Offsets and lengths are
    /// multiples of [`DIRECT_ALIGN`].
    Direct,
    Write,
    ReadWrite,
}

/// An open file; clones are the same one.
#[derive(Clone)]
pub enum File {
    Direct(Rc<DmaFile>),
    Buffered(Rc<BufferedFile>),
    Epoll(Rc<EpollFile>),
}

impl File {
    pub async fn open(path: &Path, access: Access) -> io::Result<File> {
        if let Some(current) = epoll::Loop::current() {
            let file = EpollFile::open(current, path, access).await?;
            return Ok(File::Epoll(Rc::new(file)));
        }
        let mut options = OpenOptions::new();
        options.write(true).read(access == Access::ReadWrite);
        let opened = match access {
            Access::Direct => {
                let file = options.custom_flags(libc::O_DSYNC).dma_open(path).await;
                file.map(|file| File::Direct(Rc::new(file)))
            }
            Access::Write | Access::ReadWrite => {
                options.buffered_open(path).await.map(|file| File::Buffered(Rc::new(file)))
            }
        };
        opened.map_err(plain)
    }

    /// Whether the loop can write it only by way of another thread.
    pub fn needs_thread(&self) -> bool {
        matches!(self, File::Epoll(_))
    }

    /// The same open file, with its flags and locks, for another thread.
    pub fn duplicate(&self) -> io::Result<std::fs::File> {
        // SAFETY: `self` keeps the descriptor open until the copy is made.
        unsafe { BorrowedFd::borrow_raw(self.as_raw_fd()) }.try_clone_to_owned().map(Into::into)
    }

    /// Writes all of `data`. After a short write the rest is written, so that a full disk shows as an error.
    pub async fn write(&self, mut offset: u64, mut data: &[u8]) -> io::Result<()> {
        while !data.is_empty() {
            let written = match self {
                File::Direct(file) => {
                    let mut buffer = file.alloc_dma_buffer(data.len());
                    buffer.as_bytes_mut().copy_from_slice(data);
                    file.write_at(buffer, offset).await.map_err(plain)?
                }
                File::Buffered(file) => {
                    file.write_at(data.to_vec(), offset).await.map_err(plain)?
                }
                File::Epoll(file) => file.write(offset, data).await?,
            };
            // If a part of a block was written, the kernel refuses to go on there, or glommio would round it off.
            let is_whole = !matches!(self, File::Direct(_)) || written.is_multiple_of(DIRECT_ALIGN);
            if written == 0 || !is_whole {
                let short = format!("{written} of {} bytes were written", data.len());
                return Err(io::Error::new(io::ErrorKind::WriteZero, short));
            }
            offset += written as u64;
            data = data.get(written..).unwrap_or_default();
        }
        Ok(())
    }

    /// Returns when what was written is durable.
    pub async fn sync(&self) -> io::Result<()> {
        match self {
            File::Direct(file) => file.fdatasync().await.map_err(plain),
            File::Buffered(file) => file.fdatasync().await.map_err(plain),
            File::Epoll(file) => file.sync().await,
        }
    }

    pub async fn truncate(&self, len: u64) -> io::Result<()> {
        match self {
            File::Direct(file) => file.truncate(len).await.map_err(plain),
            File::Buffered(file) => file.truncate(len).await.map_err(plain),
            File::Epoll(file) => file.truncate(len).await,
        }
    }

    /// Nothing is left to be written back by then, so an error would have nothing to tell.
    pub async fn close(self) {
        match self {
            File::Direct(file) => drop(file.close_rc().await),
            File::Buffered(file) => {
                if let Ok(file) = Rc::try_unwrap(file) {
                    drop(file.close().await);
                }
            }
            File::Epoll(file) => drop(file),
        }
    }
}

impl AsRawFd for File {
    fn as_raw_fd(&self) -> RawFd {
        match self {
            File::Direct(file) => file.as_raw_fd(),
            File::Buffered(file) => file.as_raw_fd(),
            File::Epoll(file) => file.as_raw_fd(),
        }
    }
}

/// The kernel's own error. glommio's conversion keeps only its kind, and a full disk must be told
/// from a broken one.
pub fn plain(error: GlommioError<()>) -> io::Error {
    match error.raw_os_error() {
        Some(errno) => io::Error::from_raw_os_error(errno),
        None => io::Error::from(error),
    }
}

/// Whether glommio can read the device's properties from sysfs, without which it opens no file for direct writes. A file
/// system without a block device (tmpfs, overlay, nfs) has none to read, which it knows.
pub fn describable(device: u64) -> bool {
    let of_disk = PathBuf::from(format!("/sys/dev/block/{}:0", libc::major(device)));
    if !of_disk.exists() {
        return true;
    }
    let numbers = [
        "rotational",
        "minimum_io_size",
        "optimal_io_size",
        "logical_block_size",
        "physical_block_size",
        "max_sectors_kb",
        "max_segment_size",
    ];
    let queue = of_disk.join("queue");
    let text = |name| std::fs::read_to_string(queue.join(name)).unwrap_or_default();
    numbers.into_iter().all(|name| text(name).trim_matches('\n').parse::<isize>().is_ok())
        && matches!(text("write_cache").trim_matches('\n'), "write back" | "write through")
        && of_disk.join("slaves").is_dir()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shell::disk::files::is_no_space;

    #[test]
    fn the_errno_of_a_full_disk_survives_glommio() {
        let enhanced = GlommioError::<()>::EnhancedIoError {
            source: io::Error::from_raw_os_error(libc::ENOSPC),
            op: "Pre-allocate space",
            path: None,
            fd: None,
        };
        assert!(is_no_space(&plain(enhanced)));
        assert!(is_no_space(&plain(GlommioError::IoError(io::Error::from_raw_os_error(
            libc::ENOSPC
        )))));
    }
}
