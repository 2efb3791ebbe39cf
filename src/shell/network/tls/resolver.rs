//! The system's DNS resolver. It can block indefinitely, so it must be called on a separate thread.

use crate::tls::Resolver;
use socket2::SockAddr;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};

pub struct System;

impl Resolver for System {
    fn names_of(&mut self, address: IpAddr) -> Result<Vec<String>, String> {
        let socket = SockAddr::from(SocketAddr::new(address, 0));
        let mut name = [0u8; libc::NI_MAXHOST as usize];
        // SAFETY: both buffers outlive the call, and are passed with their own lengths.
        let failed = unsafe {
            libc::getnameinfo(
                socket.as_ptr().cast(),
                socket.len(),
                name.as_mut_ptr().cast(),
                libc::NI_MAXHOST,
                std::ptr::null_mut(),
                0,
                libc::NI_NAMEREQD,
            )
        };
        if failed != 0 {
            return Err(format!("lookup {address}: it has no name"));
        }
        let end = name.iter().position(|byte| *byte == 0).unwrap_or(name.len());
        Ok(vec![String::from_utf8_lossy(name.get(..end).unwrap_or_default()).into_owned()])
    }

    fn addresses_of(&mut self, name: &str) -> Result<Vec<IpAddr>, String> {
        let found =
            (name, 0).to_socket_addrs().map_err(|error| format!("lookup {name}: {error}"))?;
        Ok(found.map(|address| address.ip().to_canonical()).collect())
    }
}
