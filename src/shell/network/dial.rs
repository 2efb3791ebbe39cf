//! Outgoing peer connections: from a member's URL to a connected socket.
//!
//! Each DNS lookup runs on its own thread. libc's resolver can block indefinitely, and the shared blocking threads must
//! stay free for creating log segments.

use crate::config::{Address, Url};
use crate::shell::limits::DNS_CACHE_TTL;
use crate::shell::network::local_address;
use crate::shell::network::socket::Socket;
use crate::shell::network::tls::Tls;
use crate::shell::runtime::net::Stream;
use crate::shell::runtime::on_own_thread;
use crate::tls::Session;
use socket2::{Domain, SockAddr, Type};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::time::{Duration, Instant};

#[derive(Debug, Default)]
pub struct Dialler {
    names: RefCell<DnsCache>,
    /// Source address of connections. `None` for any.
    local: Option<IpAddr>,
}

/// Cache of DNS results for the host names of other members. It also tracks lookups in progress, so that a name is not
/// looked up twice at once. Results are kept only briefly: long enough for the next connection attempt to use a lookup
/// that was too slow for the previous attempt.
#[derive(Debug, Default)]
struct DnsCache {
    by_name: BTreeMap<(String, u16), Lookup>,
}

#[derive(Debug)]
enum Lookup {
    Pending,
    Found { addresses: Vec<SocketAddr>, at: Instant },
}

#[derive(Debug, PartialEq, Eq)]
enum CacheResult {
    Known(Vec<SocketAddr>),
    Pending,
    /// The name is neither cached nor being looked up. The caller must look it up and pass the result to
    /// `DnsCache::found`.
    Unknown,
}

impl DnsCache {
    fn ask(&mut self, host: &str, port: u16, now: Instant) -> CacheResult {
        // Evict expired results, so that the names of removed members do not accumulate.
        self.by_name.retain(|_, lookup| match lookup {
            Lookup::Pending => true,
            Lookup::Found { at, .. } => now.duration_since(*at) < DNS_CACHE_TTL,
        });
        match self.by_name.entry((host.to_owned(), port)) {
            Entry::Vacant(vacant) => {
                vacant.insert(Lookup::Pending);
                CacheResult::Unknown
            }
            Entry::Occupied(known) => match known.get() {
                Lookup::Pending => CacheResult::Pending,
                Lookup::Found { addresses, .. } => CacheResult::Known(addresses.clone()),
            },
        }
    }

    fn found(&mut self, host: &str, port: u16, addresses: Option<Vec<SocketAddr>>, at: Instant) {
        let name = (host.to_owned(), port);
        match addresses {
            Some(addresses) => self.by_name.insert(name, Lookup::Found { addresses, at }),
            // A failure is not cached: the name of a member that is just starting may appear at any moment.
            None => self.by_name.remove(&name),
        };
    }

    /// Removes the cached addresses of `host` after connecting has failed, since the host may have moved. If the cache
    /// by now holds other addresses than `tried`, they are kept.
    fn invalidate(&mut self, host: &str, port: u16, tried: &[SocketAddr]) {
        let name = (host.to_owned(), port);
        if let Some(Lookup::Found { addresses, .. }) = self.by_name.get(&name)
            && addresses == tried
        {
            self.by_name.remove(&name);
        }
    }
}

impl Dialler {
    pub fn new(local: Option<IpAddr>) -> Dialler {
        Dialler { names: RefCell::default(), local }
    }

    /// Connects to the member at `url`, including any TLS handshake. If the host has several IP addresses, the one at
    /// index `choice`, modulo their number, is used.
    pub async fn connect(
        &self,
        tls: &Tls,
        url: &str,
        choice: u64,
        timeout: Duration,
    ) -> io::Result<(Socket, Option<Session>)> {
        let url = Url::parse(url).map_err(io::Error::other)?;
        let socket = Socket::new(self.connect_plain(&url, choice, timeout).await?);
        let session = match url.is_tls() {
            true => Some(tls.dial(&socket, url.host()).await.map_err(io::Error::other)?),
            false => None,
        };
        Ok((socket, session))
    }

    async fn connect_plain(&self, url: &Url, choice: u64, timeout: Duration) -> io::Result<Stream> {
        match &url.address {
            Address::Tcp { host, port } => {
                let addresses = match host.parse::<IpAddr>() {
                    Ok(ip) => vec![SocketAddr::new(ip, *port)],
                    Err(_) => self.look_up(host, *port).await.map_err(io::Error::other)?,
                };
                // `max(1)` avoids a division by zero. An empty list is reported below.
                let at = choice as usize % addresses.len().max(1);
                let address =
                    addresses.get(at).ok_or_else(|| io::Error::other("the name has no address"))?;
                let stream = connect_from(self.local, *address, timeout).await;
                if stream.is_err() {
                    self.names.borrow_mut().invalidate(host, *port, &addresses);
                }
                stream
            }
            Address::Unix { path } => connect_unix(path).and_then(Stream::new),
        }
    }

    async fn look_up(&self, host: &str, port: u16) -> Result<Vec<SocketAddr>, String> {
        match self.names.borrow_mut().ask(host, port, Instant::now()) {
            CacheResult::Known(addresses) => return Ok(addresses),
            // Fail instead of starting a second thread: a hanging resolver would collect one for each attempt.
            CacheResult::Pending => return Err(format!("the lookup of {host} has not finished")),
            CacheResult::Unknown => {}
        }
        let found = look_up(host.to_owned(), port).await;
        self.names.borrow_mut().found(host, port, found.clone().ok(), Instant::now());
        found.map_err(|error| format!("{host}: {error}"))
    }
}

/// Opens a TCP connection to `remote`. `local` is the source address, or `None` to let the kernel choose.
async fn connect_from(
    local: Option<IpAddr>,
    remote: SocketAddr,
    timeout: Duration,
) -> io::Result<Stream> {
    let socket = socket2::Socket::new(Domain::for_address(remote), Type::STREAM, None)?;
    local_address::bind(&socket, local, remote)?;
    socket.set_tcp_nodelay(true)?;
    Stream::connect(socket, &remote.into(), timeout).await
}

/// Connects to a Unix socket without blocking. If the listener's backlog is full, returns an error instead of waiting.
fn connect_unix(path: &str) -> io::Result<socket2::Socket> {
    let socket = socket2::Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    socket.connect(&SockAddr::unix(path)?)?;
    socket.set_nonblocking(false)?;
    Ok(socket)
}

/// Resolves a host name on a new thread, so that the event loop does not block. Returns the addresses sorted, IPv4
/// first. The thread passes them back as text, through a pipe.
async fn look_up(host: String, port: u16) -> Result<Vec<SocketAddr>, String> {
    let work = move || match (host.as_str(), port).to_socket_addrs() {
        Ok(found) => {
            let mut found: Vec<_> = found.collect();
            // Sort IPv4 first, as the listener does. The order must be stable, so that each attempt tries a different
            // address.
            found.sort_unstable();
            found.iter().map(|address| format!("{address}\n")).collect()
        }
        Err(error) => format!("{error}"),
    };
    let text = on_own_thread(work).await?;
    let addresses: Result<Vec<SocketAddr>, _> = text.lines().map(str::parse).collect();
    // If the text is not a list of addresses, it is the resolver's error message.
    addresses.map_err(|_| text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Io;
    use crate::shell::runtime::Loop;
    use socket2::SockRef;
    use std::os::fd::{AsRawFd, BorrowedFd};

    #[test]
    fn slow_dns_lookup_is_cached_for_the_next_dial() {
        let (mut names, begin) = (DnsCache::default(), Instant::now());
        let ask = |names: &mut DnsCache, ms| {
            names.ask("m1.example", 2380, begin + Duration::from_millis(ms))
        };
        assert_eq!(ask(&mut names, 0), CacheResult::Unknown);
        assert_eq!(ask(&mut names, 1_100), CacheResult::Pending);
        let addresses = vec![SocketAddr::from(([127, 0, 0, 1], 2380))];
        let at = begin + Duration::from_millis(1_500);
        names.found("m1.example", 2380, Some(addresses.clone()), at);
        assert_eq!(ask(&mut names, 2_200), CacheResult::Known(addresses));
        // The cached result expires.
        assert_eq!(ask(&mut names, 1_500 + DNS_CACHE_TTL.as_millis() as u64), CacheResult::Unknown);
        names.found("m1.example", 2380, None, at);
        assert_eq!(ask(&mut names, 9_000), CacheResult::Unknown, "a failure is not kept");
    }

    #[test]
    fn dial_uses_the_configured_source_address() {
        let second = Duration::from_secs(1);
        for io in [Io::Uring, Io::Epoll] {
            Loop::make(io).unwrap().run(async {
                let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
                let remote = listener.local_addr().unwrap();
                let local: IpAddr = [127, 0, 0, 9].into();
                let stream = connect_from(Some(local), remote, second).await.unwrap();
                // SAFETY: the stream outlives the borrow.
                let fd = unsafe { BorrowedFd::borrow_raw(stream.as_raw_fd()) };
                let own = SockRef::from(&fd).local_addr().unwrap().as_socket().unwrap();
                assert_eq!(own.ip(), local);
                assert_eq!(listener.accept().unwrap().1.ip(), local);
                // No interface has this address, so another one is used.
                let foreign: IpAddr = [192, 0, 2, 1].into();
                connect_from(Some(foreign), remote, second).await.unwrap();
                listener.accept().unwrap();
                drop(listener);
                let refused = connect_from(Some(local), remote, second).await.unwrap_err();
                assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
            });
        }
    }

    #[test]
    fn failed_dial_evicts_only_the_dns_result_that_it_used() {
        let (mut names, now) = (DnsCache::default(), Instant::now());
        let old = vec![SocketAddr::from(([127, 0, 0, 1], 2380))];
        let new = vec![SocketAddr::from(([127, 0, 0, 2], 2380))];
        names.found("m1.example", 2380, Some(old.clone()), now);
        names.invalidate("m1.example", 2380, &old);
        assert_eq!(names.ask("m1.example", 2380, now), CacheResult::Unknown);
        names.invalidate("m1.example", 2380, &old);
        assert_eq!(names.ask("m1.example", 2380, now), CacheResult::Pending);
        names.found("m1.example", 2380, Some(new.clone()), now);
        names.invalidate("m1.example", 2380, &old);
        assert_eq!(names.ask("m1.example", 2380, now), CacheResult::Known(new));
    }
}
