//! A socket on an event loop, with non-blocking sends and polled reads and writes, and the buffer that sockets read
//! into.

use crate::h2::IoVectors;
use crate::shell::limits::{READ_CHUNK_BYTES, READ_WINDOW_MIN_BYTES};
use crate::shell::network::hosts::HostGuard;
use crate::shell::runtime::net::Stream;
use crate::tls::Session;
use bytes::{Bytes, BytesMut};
use smallvec::SmallVec;
use socket2::{SockAddr, SockRef};
use std::cell::RefCell;
use std::io::{self, IoSlice, Write};
use std::net::{Shutdown, SocketAddr};
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

/// Maximum number of `IoSlice`s in one vectored send. This is enough for `FLUSH_BYTES_MAX` bytes of full-size HTTP/2
/// frames and their headers. The kernel allows 1,024.
pub(super) const SLICES: usize = 96;

#[derive(Debug)]
pub struct Socket {
    stream: RefCell<Stream>,
    fd: RawFd,
    counted: Counted,
}

/// A guard that adds one to the process's count of open sockets, and subtracts it again when dropped.
#[derive(Debug)]
pub struct Counted {
    /// A clone of the `Arc` of the I/O worker thread that serves this socket, if any. The `Arc` holds no data: its
    /// reference count tells how many sockets the worker has.
    _load: Option<Arc<()>>,
    /// Counts a client's connection for its host, until the server ends it.
    host: RefCell<Option<HostGuard>>,
}

/// Number of open sockets in the process. It includes sockets of ended connections that stay open briefly to discard
/// late input.
static OPEN: AtomicUsize = AtomicUsize::new(0);

/// Result of a non-blocking send.
pub enum Sent {
    All,
    /// Only this many bytes were sent before the socket was full.
    Part(usize),
    Failed,
}

/// Writes to a socket without blocking.
struct Writer<'a>(&'a Socket);

impl Write for Writer<'_> {
    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        // SAFETY: `stream` keeps the descriptor open as long as the socket lives, which the borrow does not outlive.
        let fd = unsafe { BorrowedFd::borrow_raw(self.0.fd) };
        let (socket, flags) = (SockRef::from(&fd), libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL);
        loop {
            let sent = match parts {
                [only] => socket.send_with_flags(only, flags),
                _ => socket.send_vectored_with_flags(parts, flags),
            };
            if !sent.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::Interrupted) {
                return sent;
            }
        }
    }

    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(data)])
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Counted {
    pub fn new(load: Option<Arc<()>>, host: Option<HostGuard>) -> Counted {
        OPEN.fetch_add(1, Ordering::Relaxed);
        Counted { _load: load, host: RefCell::new(host) }
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        OPEN.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The remote address, or `None` for a Unix socket. IPv4-mapped IPv6 addresses are converted to IPv4.
pub fn remote(socket: &impl AsRawFd) -> Option<SocketAddr> {
    // Unlike `getpeername`, SO_PEERNAME also works after a reset. It fails if the length exceeds the address's
    // size, so try both sizes.
    let lengths = [size_of::<libc::sockaddr_in6>(), size_of::<libc::sockaddr_in>()];
    let remote = lengths.into_iter().find_map(|bytes| {
        // SAFETY: the storage is large enough for any address, and the call writes at most `length` bytes. The
        // descriptor is open as long as `socket` lives.
        let found = unsafe {
            SockAddr::try_init(|storage, length| {
                *length = bytes as libc::socklen_t;
                let (level, option) = (libc::SOL_SOCKET, libc::SO_PEERNAME);
                match libc::getsockopt(socket.as_raw_fd(), level, option, storage.cast(), length) {
                    0 => Ok(()),
                    _ => Err(io::Error::last_os_error()),
                }
            })
        };
        found.ok()?.1.as_socket()
    })?;
    Some(SocketAddr::new(remote.ip().to_canonical(), remote.port()))
}

impl Socket {
    pub fn new(stream: Stream) -> Socket {
        Socket::counted(stream, Counted::new(None, None))
    }

    pub fn counted(stream: Stream, counted: Counted) -> Socket {
        let fd = stream.as_raw_fd();
        Socket { fd, stream: RefCell::new(stream), counted }
    }

    /// The number of open sockets in the process. Each uses a file descriptor.
    pub fn open() -> usize {
        OPEN.load(Ordering::Relaxed)
    }

    /// Stops counting the socket for its host, because it closes soon whatever the client does.
    pub fn release_host(&self) {
        self.counted.host.take();
    }

    pub fn remote(&self) -> Option<SocketAddr> {
        remote(&self.fd)
    }

    /// Sends as much of `data` as possible without blocking.
    pub fn send(&self, data: &[u8]) -> Sent {
        let mut done = 0;
        while let Some(rest) = data.get(done..).filter(|rest| !rest.is_empty()) {
            match Writer(self).write(rest) {
                Ok(sent) => done += sent,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Sent::Part(done),
                Err(_) => return Sent::Failed,
            }
        }
        Sent::All
    }

    /// Like [`Socket::send`], but with vectored I/O, so that the chunks need not be copied into one buffer.
    pub fn send_vectored(&self, data: &IoVectors) -> Sent {
        let mut done = 0;
        loop {
            let mut slices: SmallVec<[IoSlice<'_>; SLICES]> = SmallVec::new();
            data.io_slices(done, &mut slices);
            // If there are more slices than `SLICES`, the next round sends the rest.
            let Some(part) = slices.get(..slices.len().min(SLICES)).filter(|part| !part.is_empty())
            else {
                return Sent::All;
            };
            match Writer(self).write_vectored(part) {
                Ok(sent) => done += sent,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Sent::Part(done),
                Err(_) => return Sent::Failed,
            }
        }
    }

    /// Encrypts `parts`, and sends as much as possible without blocking. The records go to the kernel without a further copy.
    /// After [`Sent::Part`], `session` has the rest as its output, and the count is 0.
    pub(crate) fn send_encrypted(&self, session: &mut Session, parts: &[IoSlice<'_>]) -> Sent {
        match session.encrypt(parts).map(|()| session.write_output(&mut Writer(self))) {
            Ok(Ok(())) => Sent::All,
            Ok(Err(error)) if error.kind() == io::ErrorKind::WouldBlock => Sent::Part(0),
            _ => Sent::Failed,
        }
    }

    /// The bytes that the kernel has received, and that have not been read.
    pub(super) fn unread_bytes(&self) -> usize {
        let mut bytes: libc::c_int = 0;
        // SAFETY: the call writes one `c_int`, and `stream` keeps the descriptor open. After an error, `bytes` stays 0.
        unsafe { libc::ioctl(self.fd, libc::FIONREAD, &raw mut bytes) };
        bytes.try_into().unwrap_or(0)
    }

    /// Shuts the socket down. Errors are ignored, since they only mean that it is already down.
    pub fn shutdown(&self, how: Shutdown) {
        let how = match how {
            Shutdown::Read => libc::SHUT_RD,
            Shutdown::Write => libc::SHUT_WR,
            Shutdown::Both => libc::SHUT_RDWR,
        };
        // SAFETY: no pointers are passed, and `stream` keeps the descriptor open.
        unsafe { libc::shutdown(self.fd, how) };
    }

    pub fn poll_read(
        &self,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        self.stream.borrow_mut().poll_read(context, buffer)
    }

    pub fn poll_write(&self, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.stream.borrow_mut().poll_write(context, data)
    }
}

/// A buffer that sockets read into. Received bytes are split off its front as `Bytes`, without a copy, so the buffer
/// shrinks with each read. When little space is left, a full-size buffer replaces it.
#[derive(Debug, Default)]
pub struct Input {
    chunk: BytesMut,
}

impl Input {
    pub fn poll_fill(
        &mut self,
        read: impl FnOnce(&mut [u8]) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<Bytes>> {
        if self.chunk.len() < READ_WINDOW_MIN_BYTES {
            self.renew();
        }
        read(&mut self.chunk).map_ok(|len| self.chunk.split_to(len.min(self.chunk.len())).freeze())
    }

    fn renew(&mut self) {
        self.chunk.clear();
        // Reuse the old chunk's memory if no slice of it is still alive.
        if !self.chunk.try_reclaim(READ_CHUNK_BYTES) {
            self.chunk = BytesMut::with_capacity(READ_CHUNK_BYTES);
        }
        // Safe code can only read into initialized memory. Zeroing once per chunk is cheaper than once per read.
        self.chunk.resize(READ_CHUNK_BYTES, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(input: &mut Input, content: &[u8]) -> Bytes {
        let filled = input.poll_fill(|window| {
            window[..content.len()].copy_from_slice(content);
            Poll::Ready(Ok(content.len()))
        });
        match filled {
            Poll::Ready(Ok(data)) => data,
            _ => unreachable!("the reader above is always ready"),
        }
    }

    #[test]
    fn later_reads_do_not_overwrite_earlier_data() {
        let mut input = Input::default();
        let kept: Vec<(usize, Bytes)> =
            (0..1000).map(|n| (n, fill(&mut input, &[n as u8; 700][..n % 700]))).collect();
        for (n, data) in kept {
            assert_eq!(data, vec![n as u8; n % 700]);
        }
    }

    #[test]
    fn read_buffer_always_has_the_minimum_free_space() {
        let mut input = Input::default();
        for _ in 0..100 {
            let mut seen = 0;
            let _ = input.poll_fill(|window| {
                seen = window.len();
                Poll::Ready(Ok(window.len() / 3))
            });
            assert!((READ_WINDOW_MIN_BYTES..=READ_CHUNK_BYTES).contains(&seen), "{seen}");
        }
    }

    #[test]
    fn read_buffer_is_reused_once_its_data_is_dropped() {
        let mut input = Input::default();
        let mut places = std::collections::BTreeSet::new();
        for _ in 0..1000 {
            let data = fill(&mut input, &[1; 1000]);
            places.insert(data.as_ptr() as usize / READ_CHUNK_BYTES);
        }
        assert!(places.len() <= 2, "{places:?}");
    }

    #[test]
    fn pending_or_failed_read_consumes_no_buffer_space() {
        let mut input = Input::default();
        assert!(input.poll_fill(|_| Poll::Pending).is_pending());
        let failed = input.poll_fill(|_| Poll::Ready(Err(io::ErrorKind::ConnectionReset.into())));
        assert!(matches!(failed, Poll::Ready(Err(_))));
        assert_eq!(input.chunk.len(), READ_CHUNK_BYTES);
    }
}
