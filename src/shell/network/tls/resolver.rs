//! The system's DNS resolver. It can block indefinitely, so it must be called on a separate thread.

use crate::shell::runtime::net::Stream;
use crate::tls::Resolver;
use socket2::SockAddr;
use std::io::Write;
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

/// Runs `work` on a new thread and awaits its result, which is passed back to the event loop as text through a pipe.
pub async fn off_the_loop(
    work: impl FnOnce() -> String + Send + 'static,
) -> Result<String, String> {
    let (mut write, read) =
        std::os::unix::net::UnixStream::pair().map_err(|error| error.to_string())?;
    let work = move || {
        // If the reader is gone, the result is no longer needed.
        let _ = write.write_all(work().as_bytes());
    };
    let thread = std::thread::Builder::new().name("lookup".to_owned()).spawn(work);
    thread.map_err(|error| error.to_string())?;
    let mut read = Stream::new(read).map_err(|error| error.to_string())?;
    let text = read.read_to_end().await.map_err(|error| error.to_string())?;
    String::from_utf8(text).map_err(|error| error.to_string())
}
