//! Blocking sockets, for code that connects without an event loop.

use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use socket2::{Domain, SockAddr, SockRef, Socket, Type};

use crate::config::Address;
use crate::shell::network::local_address;

/// A byte stream: a plain socket, or a TLS stream on top of one.
pub trait ByteStream: Read + Write {}

impl<T: Read + Write> ByteStream for T {}

/// Connects to the address `to`. If its host has several IP addresses, tries each in turn. `local` is the source
/// address, or `None` for any.
pub fn connect(local: Option<IpAddr>, to: &Address, timeout: Duration) -> io::Result<Socket> {
    match to {
        Address::Tcp { host, port } => {
            let mut addresses: Vec<SocketAddr> =
                (host.as_str(), *port).to_socket_addrs()?.collect();
            // Prefer IPv4 if a name has both kinds of address, as the listener does.
            addresses.sort_by_key(SocketAddr::is_ipv6);
            let mut failure = io::Error::other("the name has no address");
            for address in &addresses {
                let socket = Socket::new(Domain::for_address(*address), Type::STREAM, None)?;
                local_address::bind(&socket, local, *address)?;
                // Split the timeout, so that one silent address leaves time for the others.
                match socket.connect_timeout(&(*address).into(), timeout / addresses.len() as u32) {
                    Ok(()) => return Ok(socket),
                    Err(error) => failure = error,
                }
            }
            Err(failure)
        }
        Address::Unix { path } => {
            let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
            socket.connect(&SockAddr::unix(path)?)?;
            Ok(socket)
        }
    }
}

/// A socket on which all calls together end by `deadline`, even if bytes keep trickling in.
pub struct Timed<S = Socket> {
    pub socket: S,
    pub deadline: Instant,
}

impl<S: AsFd> Timed<S> {
    /// Returns the next byte without consuming it, or `None` if the other side has closed the connection.
    pub fn peek(&self) -> io::Result<Option<u8>> {
        let mut first = [std::mem::MaybeUninit::new(0_u8)];
        let len = self.receive(|socket| socket.peek(&mut first))?;
        // SAFETY: the byte was initialized above.
        Ok((len > 0).then(|| unsafe { first[0].assume_init() }))
    }

    fn receive(&self, mut call: impl FnMut(&Socket) -> io::Result<usize>) -> io::Result<usize> {
        let socket = SockRef::from(&self.socket);
        retry_interrupted(|| {
            socket.set_read_timeout(Some(time_left(self.deadline)?))?;
            call(&socket)
        })
    }
}

impl<S: AsFd> Read for Timed<S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.receive(|mut socket| socket.read(buffer))
    }
}

impl<S: AsFd> Write for Timed<S> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let socket = SockRef::from(&self.socket);
        retry_interrupted(|| {
            socket.set_write_timeout(Some(time_left(self.deadline)?))?;
            (&*socket).write(data)
        })
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Repeats `call` after `EINTR`. The kernel never restarts a call on a socket with a timeout. Besides signals, a pause of
/// the process and io_uring's work for the thread interrupt it.
pub fn retry_interrupted<T>(mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match call() {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

pub fn time_left(deadline: Instant) -> io::Result<Duration> {
    let left = deadline.saturating_duration_since(Instant::now());
    // A socket takes a timeout of less than a microsecond for none.
    if left < Duration::from_millis(1) { Err(io::ErrorKind::TimedOut.into()) } else { Ok(left) }
}
