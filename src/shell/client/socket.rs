//! Blocking sockets, for code that connects without an event loop.

use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::time::Duration;

use socket2::{Domain, SockAddr, Socket, Type};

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
