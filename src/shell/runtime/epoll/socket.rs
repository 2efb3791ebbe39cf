//! Non-blocking sockets. Each call is attempted immediately, and waits only if it returns `WouldBlock`.

use super::Loop;
use super::poller::Source;
use mio::Interest;
use socket2::SockRef;
use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

/// A socket registered with this thread's epoll loop.
pub struct Socket {
    fd: OwnedFd,
    source: Rc<Source>,
    of: &'static Loop,
}

impl Socket {
    /// Registers a socket that is connected or connecting.
    pub fn stream(of: &'static Loop, fd: OwnedFd) -> io::Result<Socket> {
        Socket::new(of, fd, Interest::READABLE | Interest::WRITABLE)
    }

    pub fn listener(of: &'static Loop, fd: OwnedFd) -> io::Result<Socket> {
        SockRef::from(&fd).set_nonblocking(true)?;
        Socket::new(of, fd, Interest::READABLE)
    }

    fn new(of: &'static Loop, fd: OwnedFd, interest: Interest) -> io::Result<Socket> {
        let source = of.poller().register(fd.as_raw_fd(), interest)?;
        Ok(Socket { fd, source, of })
    }

    pub fn poll_read(
        &self,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let read = self.poll_receive(context, buffer, 0);
        if let Poll::Ready(Ok(read)) = &read
            && *read < buffer.len()
        {
            // A short read has drained the socket, and epoll reports any later data. After a close, no further event
            // comes, so the socket stays readable until the read that returns the EOF.
            self.source.readable.set(self.source.ended.get());
        }
        read
    }

    /// Waits for data and copies it into `buffer` without consuming it.
    pub async fn peek(&self, buffer: &mut [u8]) -> io::Result<usize> {
        poll_fn(|context| self.poll_receive(context, buffer, libc::MSG_PEEK)).await
    }

    fn poll_receive(
        &self,
        context: &mut Context<'_>,
        buffer: &mut [u8],
        flags: libc::c_int,
    ) -> Poll<io::Result<usize>> {
        self.poll_readable(context, || {
            // SAFETY: the kernel writes to `buffer`, whose length is given; the descriptor is open.
            let read = unsafe {
                libc::recv(
                    self.fd.as_raw_fd(),
                    buffer.as_mut_ptr().cast(),
                    buffer.len(),
                    flags | libc::MSG_DONTWAIT,
                )
            };
            usize::try_from(read).map_err(|_| io::Error::last_os_error())
        })
    }

    pub fn poll_write(&self, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        // `MSG_NOSIGNAL` turns a closed connection into an error instead of SIGPIPE.
        let flags = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
        match SockRef::from(&self.fd).send_with_flags(data, flags) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                keep(&self.source.writer, context.waker());
                Poll::Pending
            }
            sent => Poll::Ready(sent),
        }
    }

    pub async fn accept(&self) -> io::Result<Socket> {
        let accept = || SockRef::from(&self.fd).accept().map(|(socket, _)| socket);
        let accepted = poll_fn(|context| self.poll_readable(context, accept)).await?;
        Socket::stream(self.of, accepted.into())
    }

    /// Runs `attempt` if the socket may be readable. If it would block, registers the waker and returns `Pending`.
    fn poll_readable<T>(
        &self,
        context: &mut Context<'_>,
        mut attempt: impl FnMut() -> io::Result<T>,
    ) -> Poll<io::Result<T>> {
        if self.source.readable.get() {
            match attempt() {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                done => return Poll::Ready(done),
            }
            self.source.readable.set(false);
        }
        keep(&self.source.reader, context.waker());
        Poll::Pending
    }
}

fn keep(waiter: &Cell<Option<Waker>>, waker: &Waker) {
    let kept = waiter.take().filter(|kept| kept.will_wake(waker));
    waiter.set(Some(kept.unwrap_or_else(|| waker.clone())));
}

impl AsRawFd for Socket {
    fn as_raw_fd(&self) -> RawFd {
        self.fd.as_raw_fd()
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.of.poller().deregister(self.fd.as_raw_fd(), &self.source);
    }
}

impl std::fmt::Debug for Socket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Socket").field(&self.fd).finish()
    }
}
