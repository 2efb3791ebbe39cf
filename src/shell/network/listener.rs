//! Listeners. They are bound at the very start, but accept connections only when the server is ready.
//!
//! Binding early reports a port in use immediately. Until the server is ready, client connections wait in the backlog,
//! which looks like a slow server. Peer connections are refused until the event loop runs, so that two members that
//! start together and query each other do not both wait.

use crate::config::{Address, Config, Url};
use crate::rpc::ListenerKind;
use crate::shell::limits::{BIND_RETRY, BIND_TIMEOUT, LISTEN_BACKLOG, TCP_KEEPALIVE_SECONDS};
use socket2::{Domain, SockAddr, Socket, Type};
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::path::Path;
use std::time::Duration;

/// The kind of traffic that a listener serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Serves {
    Rpc(ListenerKind),
    Peers,
}

/// A bound socket whose accept loop has not started yet.
#[derive(Debug)]
pub struct Bound {
    pub serves: Serves,
    /// The address as etcd logs it: `host:port`, or the socket path.
    pub name: String,
    pub is_tls: bool,
    /// Whether this listener accepts plaintext connections. If `is_tls` is set too, a client's first byte selects
    /// between plaintext and TLS.
    pub is_plain: bool,
    pub socket: OwnedFd,
}

/// Binds all configured addresses. A TLS and a plaintext client URL may share one address.
pub fn bind_all(config: &Config) -> Result<Vec<Bound>, String> {
    // If HTTP has its own URLs, the client URLs serve only gRPC.
    let clients = match config.listen_client_http_urls.is_empty() {
        true => ListenerKind::Client,
        false => ListenerKind::Grpc,
    };
    let mut all = Vec::new();
    for url in &config.listen_peer_urls {
        all.push(bind(Serves::Peers, url, config.socket_reuse_port, BIND_TIMEOUT)?);
    }
    for (kind, urls) in [
        (clients, &config.listen_client_urls),
        (ListenerKind::Http, &config.listen_client_http_urls),
        (ListenerKind::Metrics, &config.listen_metrics_urls),
    ] {
        all.extend(bind_shared(kind, urls, config.socket_reuse_port, BIND_TIMEOUT)?);
    }
    Ok(all)
}

/// Binds each distinct address in `urls` once.
fn bind_shared(
    kind: ListenerKind,
    urls: &[Url],
    reuse_port: bool,
    timeout: Duration,
) -> Result<Vec<Bound>, String> {
    let mut all: Vec<(&Address, Bound)> = Vec::new();
    for url in urls {
        match all.iter_mut().find(|(address, _)| **address == url.address) {
            Some((_, bound)) => {
                bound.is_tls |= url.is_tls();
                bound.is_plain |= !url.is_tls();
            }
            None => all.push((&url.address, bind(Serves::Rpc(kind), url, reuse_port, timeout)?)),
        }
    }
    Ok(all.into_iter().map(|(_, bound)| bound).collect())
}

/// Binds the address of `url`. The error is one line that names the address.
///
/// If the address is in use, retries for up to `timeout`. A killed predecessor's socket can stay bound briefly, until
/// the kernel has torn down that process's io_uring and its pending accept.
fn bind(serves: Serves, url: &Url, reuse_port: bool, timeout: Duration) -> Result<Bound, String> {
    let mut tries_left = timeout.as_millis() / BIND_RETRY.as_millis();
    loop {
        let (name, bound) = try_bind(url, reuse_port);
        let bound = bound.and_then(|socket| {
            // A peer socket listens only once the event loop runs (see the module comment).
            if serves != Serves::Peers {
                listen(socket.as_raw_fd())?;
            }
            Ok(socket)
        });
        match bound {
            Ok(socket) => {
                let is_tls = url.is_tls();
                return Ok(Bound { serves, name, is_tls, is_plain: !is_tls, socket });
            }
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && tries_left > 0 => {
                tries_left -= 1;
                std::thread::sleep(BIND_RETRY);
            }
            Err(error) => return Err(format!("cannot listen on {name}: {error}")),
        }
    }
}

/// Makes one attempt to bind the address of `url`. Returns the address as text for messages, and the socket or error.
fn try_bind(url: &Url, reuse_port: bool) -> (String, io::Result<OwnedFd>) {
    match &url.address {
        Address::Tcp { host, port } => (
            if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") },
            bind_tcp(host, *port, reuse_port),
        ),
        Address::Unix { path } => (path.clone(), bind_unix(Path::new(path))),
    }
}

/// Congestion control for loopback listeners. Loopback has no congestion, but if the system default is BBR, its pacing
/// arms a timer for each send, which slows down large range responses. Reno does not pace, and every kernel has it.
const LOOPBACK_CONGESTION: &[u8] = b"reno";

fn bind_tcp(host: &str, port: u16, reuse_port: bool) -> io::Result<OwnedFd> {
    let address = resolve(host, port)?;
    if !address.ip().is_unspecified() {
        return bind_address(address, reuse_port);
    }
    // As in Go, a wildcard address listens on both IPv4 and IPv6 if the host has IPv6.
    match bind_address((Ipv6Addr::UNSPECIFIED, port).into(), reuse_port) {
        Err(error) if address.is_ipv4() && lacks_ipv6(&error) => bind_address(address, reuse_port),
        bound => bound,
    }
}

fn lacks_ipv6(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EAFNOSUPPORT | libc::EADDRNOTAVAIL))
}

fn bind_address(address: SocketAddr, reuse_port: bool) -> io::Result<OwnedFd> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    if address.is_ipv6() {
        // Set this in both cases, because the default depends on the sysctl `net.ipv6.bindv6only`.
        socket.set_only_v6(!address.ip().is_unspecified())?;
    }
    // A restarted member must be able to bind while its old connections are in TIME_WAIT.
    socket.set_reuse_address(true)?;
    if reuse_port {
        let on: libc::c_int = 1;
        let fd = socket.as_raw_fd();
        set_option(fd, libc::SOL_SOCKET, libc::SO_REUSEPORT, &on.to_ne_bytes())?;
    }
    socket.bind(&address.into())?;
    prepare(socket.as_raw_fd())?;
    if address.ip().is_loopback() {
        // If Reno is unavailable, keep the default.
        let _ = set_option(
            socket.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_CONGESTION,
            LOOPBACK_CONGESTION,
        );
    }
    Ok(socket.into())
}

/// Binds a Unix socket. As in etcd, an existing socket file is assumed to be stale and is removed.
fn bind_unix(path: &Path) -> io::Result<OwnedFd> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.bind(&SockAddr::unix(path)?)?;
    Ok(socket.into())
}

/// Resolves a listen address as Go does: IPv4 is preferred, and an empty host means all addresses.
fn resolve(host: &str, port: u16) -> io::Result<SocketAddr> {
    if host.is_empty() {
        return Ok((Ipv4Addr::UNSPECIFIED, port).into());
    }
    let addresses: Vec<SocketAddr> = (host, port).to_socket_addrs()?.collect();
    let first = addresses.iter().find(|address| address.is_ipv4()).or(addresses.first());
    first.copied().ok_or_else(|| io::Error::other("the name has no address"))
}

/// Sets the socket options that accepted connections inherit.
fn prepare(fd: RawFd) -> io::Result<()> {
    let options = [
        (libc::IPPROTO_TCP, libc::TCP_NODELAY, 1),
        (libc::SOL_SOCKET, libc::SO_KEEPALIVE, 1),
        (libc::IPPROTO_TCP, libc::TCP_KEEPIDLE, TCP_KEEPALIVE_SECONDS),
        (libc::IPPROTO_TCP, libc::TCP_KEEPINTVL, TCP_KEEPALIVE_SECONDS),
    ];
    options.into_iter().try_for_each(|(level, option, value): (i32, i32, libc::c_int)| {
        set_option(fd, level, option, &value.to_ne_bytes())
    })
}

fn set_option(fd: RawFd, level: i32, option: i32, value: &[u8]) -> io::Result<()> {
    // SAFETY: the kernel reads `value`, whose size is given; the caller keeps `fd` open.
    let answer = unsafe {
        libc::setsockopt(fd, level, option, value.as_ptr().cast(), value.len() as libc::socklen_t)
    };
    if answer != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

/// Calls `listen`. This also fails if another socket is bound to the same address and already listens.
fn listen(fd: RawFd) -> io::Result<()> {
    // SAFETY: no pointers are passed. Listening a second time only changes the backlog.
    match unsafe { libc::listen(fd, LISTEN_BACKLOG) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

impl Bound {
    /// The kind of traffic that this listener serves, such as `grpc+http`, as in the `traffic` field of etcd's startup
    /// log.
    pub fn traffic(&self) -> &'static str {
        match self.serves {
            Serves::Rpc(ListenerKind::Client) => "grpc+http",
            Serves::Rpc(ListenerKind::Grpc) => "grpc",
            Serves::Rpc(ListenerKind::Http | ListenerKind::Metrics) => "http",
            Serves::Peers => "peers",
        }
    }

    /// Calls `listen` on the bound socket, which refuses connections until then. Only peer listeners need this call;
    /// client and metrics listeners listen as soon as they are bound.
    pub fn listen(&self) -> Result<(), String> {
        listen(self.socket.as_raw_fd())
            .map_err(|error| format!("cannot listen on {}: {error}", self.name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bind(url: &str) -> Result<Bound, String> {
        super::bind(
            Serves::Rpc(ListenerKind::Client),
            &Url::parse(url).unwrap(),
            false,
            Duration::ZERO,
        )
    }

    #[test]
    fn port_in_use_error_names_the_address() {
        let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = taken.local_addr().unwrap();
        let error = bind(&format!("http://{address}")).map(drop).unwrap_err();
        assert!(error.starts_with(&format!("cannot listen on {address}: ")), "{error}");
        assert!(!error.contains('\n'), "{error}");
    }

    #[test]
    fn loopback_connections_use_reno_congestion_control() {
        let bound = bind("http://127.0.0.1:0").unwrap();
        let address = socket2::SockRef::from(&bound.socket).local_addr().unwrap();
        let _client = std::net::TcpStream::connect(address.as_socket().unwrap()).unwrap();
        let accepted = Socket::from(bound.socket).accept().unwrap().0;
        let mut name = [0_u8; 16];
        let mut len = name.len() as libc::socklen_t;
        // SAFETY: the kernel writes to `name`, whose size is given; `accepted` is open.
        let answer = unsafe {
            libc::getsockopt(
                accepted.as_raw_fd(),
                libc::IPPROTO_TCP,
                libc::TCP_CONGESTION,
                name.as_mut_ptr().cast(),
                &raw mut len,
            )
        };
        assert_eq!(
            (answer, name.split(|octet| *octet == 0).next()),
            (0, Some(LOOPBACK_CONGESTION))
        );
    }

    #[test]
    fn peer_port_refuses_connections_until_listen_is_called() {
        let url = Url::parse("http://127.0.0.1:0").unwrap();
        let bound = super::bind(Serves::Peers, &url, false, Duration::ZERO).unwrap();
        let socket = socket2::SockRef::from(&bound.socket);
        let address = socket.local_addr().unwrap().as_socket().unwrap();
        let refused = std::net::TcpStream::connect(address).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
        bound.listen().unwrap();
        std::net::TcpStream::connect(address).unwrap();
        assert!(
            super::bind(
                Serves::Peers,
                &Url::parse(&format!("http://{address}")).unwrap(),
                false,
                Duration::ZERO
            )
            .is_err()
        );
    }

    #[test]
    fn listen_host_resolution_prefers_ipv4() {
        assert_eq!(resolve("localhost", 1).unwrap(), "127.0.0.1:1".parse().unwrap());
        assert_eq!(resolve("::1", 1).unwrap(), "[::1]:1".parse().unwrap());
        assert_eq!(resolve("", 1).unwrap(), "0.0.0.0:1".parse().unwrap());
        let error = bind("http://[2001:db8::1]:80").map(drop).unwrap_err();
        assert!(error.starts_with("cannot listen on [2001:db8::1]:80: "), "{error}");
    }

    #[test]
    fn wildcard_address_listens_on_ipv4_and_ipv6() {
        let has_ipv6 = std::net::TcpListener::bind("[::1]:0").is_ok();
        for url in ["http://0.0.0.0:0", "http://:0", "http://[::]:0"] {
            let bound = bind(url).unwrap();
            let address = socket2::SockRef::from(&bound.socket).local_addr().unwrap();
            let port = address.as_socket().unwrap().port();
            std::net::TcpStream::connect(("127.0.0.1", port)).unwrap();
            if has_ipv6 {
                std::net::TcpStream::connect(("::1", port)).unwrap();
            }
        }
        let bound = bind("http://127.0.0.1:0").unwrap();
        let address = socket2::SockRef::from(&bound.socket).local_addr().unwrap();
        assert!(address.is_ipv4(), "one address is one");
    }

    #[test]
    fn urls_with_and_without_tls_share_an_address() {
        let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let urls = ["http", "https"]
            .map(|scheme| Url::parse(&format!("{scheme}://127.0.0.1:{port}")).unwrap());
        let bound = bind_shared(ListenerKind::Client, &urls, false, Duration::ZERO).unwrap();
        assert_eq!(bound.len(), 1);
        assert!(bound[0].is_tls && bound[0].is_plain);
    }

    #[test]
    fn stale_unix_socket_file_is_replaced() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("socket");
        let url = format!("unix:{}", path.display());
        drop(bind(&url).unwrap());
        assert!(path.exists(), "closing does not unlink");
        assert_eq!(bind(&url).unwrap().name, path.to_str().unwrap());
    }
}
