//! Asynchronous sockets. TCP and Unix sockets share the same types, since both are plain byte streams.

use super::epoll::{self, socket::Socket as EpollSocket};
use super::file::to_io_error;
use super::sleep;
use futures_lite::future;
use futures_lite::io::{AsyncRead, AsyncWrite};
use glommio::net::{TcpListener, TcpStream};
use socket2::{SockAddr, Socket};
use std::future::poll_fn;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, IntoRawFd, OwnedFd, RawFd};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

/// A connected socket.
#[derive(Debug)]
pub enum Stream {
    Uring(TcpStream),
    Epoll(EpollSocket),
}

impl Stream {
    /// Registers a connected socket with this thread's event loop.
    pub fn new(socket: impl Into<OwnedFd>) -> io::Result<Stream> {
        let socket = socket.into();
        if let Some(current) = epoll::Loop::current() {
            return EpollSocket::stream(current, socket).map(Stream::Epoll);
        }
        // SAFETY: the descriptor is open, and `into_raw_fd` transfers its ownership. glommio's `TcpStream` only uses
        // calls that Unix sockets support too.
        Ok(Stream::Uring(unsafe { TcpStream::from_raw_fd(socket.into_raw_fd()) }))
    }

    /// Connects `socket`, which may already be bound to a source address.
    pub async fn connect(socket: Socket, to: &SockAddr, timeout: Duration) -> io::Result<Stream> {
        // Non-blocking only for `connect`, so that the wait happens in the event loop and can time out.
        socket.set_nonblocking(true)?;
        match socket.connect(to) {
            Err(error) if error.raw_os_error() != Some(libc::EINPROGRESS) => return Err(error),
            _ => socket.set_nonblocking(false)?,
        }
        let mut stream = Stream::new(socket)?;
        // Even an empty write waits until the socket is connected.
        let connected = poll_fn(|context| stream.poll_write(context, &[]));
        let give_up = async {
            sleep(timeout).await;
            Err(io::ErrorKind::TimedOut.into())
        };
        future::or(connected, give_up).await?;
        Ok(stream)
    }

    /// Detaches the socket from this event loop, so that it can move to another thread.
    pub fn into_fd(self) -> io::Result<OwnedFd> {
        // Dropping `self` deregisters and closes the original, so return a duplicate.
        // SAFETY: `self` keeps the descriptor open until the copy is made.
        unsafe { BorrowedFd::borrow_raw(self.as_raw_fd()) }.try_clone_to_owned()
    }

    pub fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        match self {
            Stream::Uring(stream) => Pin::new(stream).poll_read(context, buffer),
            Stream::Epoll(socket) => socket.poll_read(context, buffer),
        }
    }

    pub fn poll_write(
        &mut self,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self {
            Stream::Uring(stream) => Pin::new(stream).poll_write(context, data),
            Stream::Epoll(socket) => socket.poll_write(context, data),
        }
    }

    /// Waits for data and copies it into `buffer` without consuming it. Returns 0 if the peer has closed its side.
    pub async fn peek(&self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Stream::Uring(stream) => stream.peek(buffer).await.map_err(to_io_error),
            Stream::Epoll(socket) => socket.peek(buffer).await,
        }
    }

    pub async fn read_to_end(&mut self) -> io::Result<Vec<u8>> {
        let mut all = Vec::new();
        let mut chunk = [0; 512];
        loop {
            match poll_fn(|context| self.poll_read(context, &mut chunk)).await {
                Ok(0) => return Ok(all),
                Ok(len) => all.extend_from_slice(chunk.get(..len).unwrap_or_default()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }
}

impl AsRawFd for Stream {
    fn as_raw_fd(&self) -> RawFd {
        match self {
            Stream::Uring(stream) => stream.as_raw_fd(),
            Stream::Epoll(socket) => socket.as_raw_fd(),
        }
    }
}

/// A listening socket.
pub enum Listener {
    Uring(TcpListener),
    Epoll(EpollSocket),
}

impl Listener {
    pub fn new(socket: OwnedFd) -> io::Result<Listener> {
        if let Some(current) = epoll::Loop::current() {
            return EpollSocket::listener(current, socket).map(Listener::Epoll);
        }
        // SAFETY: as in `Stream::new`.
        Ok(Listener::Uring(unsafe { TcpListener::from_raw_fd(socket.into_raw_fd()) }))
    }

    pub async fn accept(&self) -> io::Result<Stream> {
        match self {
            Listener::Uring(listener) => {
                let stream = listener.accept().await.map_err(to_io_error)?;
                // glommio accepts without this flag. The connection would stay open, and unread, after a restart in place.
                // SAFETY: `stream` keeps the descriptor open.
                match unsafe { libc::fcntl(stream.as_raw_fd(), libc::F_SETFD, libc::FD_CLOEXEC) } {
                    0 => Ok(Stream::Uring(stream)),
                    _ => Err(io::Error::last_os_error()),
                }
            }
            Listener::Epoll(socket) => socket.accept().await.map(Stream::Epoll),
        }
    }
}
