//! Asynchronous file writes, for the log and the store.
//!
//! Two workarounds for glommio 0.9 and O_DIRECT. First, glommio sends writes through a busy-polled ring if the device
//! seems to support that, which it tests by reading the first file that it opens. So such files are opened write-only:
//! the test fails, and the polled ring stays unused. Second, glommio panics on block devices whose sysfs entries it
//! does not understand; `is_device_supported` checks them beforehand.

use super::epoll::{self, file::File as EpollFile};
use crate::shell::limits::DIRECT_ALIGN;
use glommio::GlommioError;
use glommio::io::{BufferedFile, DmaFile, OpenOptions};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::path::{Path, PathBuf};
use std::rc::Rc;

/// The mode in which a file is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Writes bypass the page cache and are durable on completion (`O_DIRECT | O_DSYNC`). Offsets and lengths must be
    /// multiples of [`DIRECT_ALIGN`].
    Direct,
    Write,
    ReadWrite,
}

/// An open file. Clones share the descriptor.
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
        // Write-only for `Direct`, to keep glommio off its polled ring (see the module comment).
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
        opened.map_err(to_io_error)
    }

    /// Whether writes to this file need a blocking thread, as they do on the epoll backend.
    pub fn needs_thread(&self) -> bool {
        matches!(self, File::Epoll(_))
    }

    /// Duplicates the descriptor for use on another thread. The copy shares the file's flags and locks.
    pub fn duplicate(&self) -> io::Result<std::fs::File> {
        // SAFETY: `self` keeps the descriptor open until the copy is made.
        unsafe { BorrowedFd::borrow_raw(self.as_raw_fd()) }.try_clone_to_owned().map(Into::into)
    }

    /// Writes all of `data` at `offset`. After a short write it goes on with the rest; if the disk is full, that next
    /// write returns the actual error.
    pub async fn write(&self, mut offset: u64, mut data: &[u8]) -> io::Result<()> {
        while !data.is_empty() {
            let written = match self {
                File::Direct(file) => {
                    let mut buffer = file.alloc_dma_buffer(data.len());
                    buffer.as_bytes_mut().copy_from_slice(data);
                    file.write_at(buffer, offset).await.map_err(to_io_error)?
                }
                File::Buffered(file) => {
                    file.write_at(data.to_vec(), offset).await.map_err(to_io_error)?
                }
                File::Epoll(file) => file.write(offset, data).await?,
            };
            // A direct write cannot resume in the middle of a block: the kernel rejects that, or glommio rounds the
            // offset.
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

    /// Makes all completed writes durable (`fdatasync`).
    pub async fn sync(&self) -> io::Result<()> {
        match self {
            File::Direct(file) => file.fdatasync().await.map_err(to_io_error),
            File::Buffered(file) => file.fdatasync().await.map_err(to_io_error),
            File::Epoll(file) => file.sync().await,
        }
    }

    /// Closes the file. Errors are ignored, because no writeback is pending by then.
    pub async fn close(self) {
        match self {
            File::Direct(file) => drop(file.close_rc().await),
            File::Buffered(file) => {
                // If a clone is still in use, dropping that one closes the file.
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

/// Converts a glommio error and keeps its errno. glommio's own conversion keeps only the kind, which is not enough to
/// distinguish a full disk from a broken one.
pub fn to_io_error(error: GlommioError<()>) -> io::Error {
    match error.raw_os_error() {
        Some(errno) => io::Error::from_raw_os_error(errno),
        None => io::Error::from(error),
    }
}

/// Whether glommio can open files with O_DIRECT on the device with the number `device`. For that, glommio must be able
/// to parse the device's properties in sysfs. File systems without a block device (tmpfs, overlay, nfs) are supported.
pub fn is_device_supported(device: u64) -> bool {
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

    #[test]
    fn glommio_error_conversion_keeps_enospc() {
        let enhanced = GlommioError::<()>::EnhancedIoError {
            source: io::Error::from_raw_os_error(libc::ENOSPC),
            op: "Pre-allocate space",
            path: None,
            fd: None,
        };
        let is_no_space = |error: &io::Error| error.raw_os_error() == Some(libc::ENOSPC);
        assert!(is_no_space(&to_io_error(enhanced)));
        assert!(is_no_space(&to_io_error(GlommioError::IoError(io::Error::from_raw_os_error(
            libc::ENOSPC
        )))));
    }
}
