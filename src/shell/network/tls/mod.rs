//! TLS for client and peer connections: certificates, handshakes, and logging of rejected connections.
//!
//! ```text
//! files.rs      loads certificate files, and reloads them when they change
//! handshake.rs  runs handshakes
//! stream.rs     reads and decrypts from an established session
//! resolver.rs   DNS lookups for checking a peer's certificate
//! ```
//!
//! A handshake costs about a millisecond of CPU. So only one handshake step runs per pass of the event loop, however
//! many are pending, and heartbeats are never delayed by more than that.

mod files;
mod handshake;
mod handshake_queue;
mod resolver;
mod stream;

use crate::config::{Config, Extensions};
use crate::shell::limits::{HANDSHAKES_MAX, REJECTIONS_LOGGED_BURST, REJECTIONS_LOGGED_PER_SECOND};
use crate::shell::network::socket::Socket;
use crate::shell::runtime::clock::Clock;
use crate::shell::runtime::mailbox::lock;
use crate::tls::{Certificate, Material, Session, describe};
use files::{Kind, Transport};
use handshake::Handshakes;
use std::cell::{Cell, RefCell};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;
pub use stream::{ReadOutcome, read};

/// One thread's TLS state for client and peer connections.
pub struct Tls {
    clients: Arc<Transport>,
    peers: Arc<Transport>,
    handshakes: Handshakes,
    /// Those with members are separate, so that no client can delay or abort them.
    peer_handshakes: Handshakes,
    /// Buffer for received ciphertext, shared by all of this thread's connections.
    pub ciphertext: RefCell<Vec<u8>>,
    rejections: Arc<Mutex<Rejections>>,
}

impl Tls {
    /// Loads all configured TLS files. Self-signed certificates are generated later, by [`Tls::start`]. The error is
    /// one line that names the file.
    pub fn open(config: &Config, extensions: &Extensions) -> Result<Tls, String> {
        let secret = extensions.self_managed.as_ref().and_then(|it| it.secret_file.as_deref());
        let timeout = Duration::from_millis(config.tls_handshake_timeout_ms);
        Ok(Tls {
            clients: Arc::new(Transport::open(Kind::Client, config, None)?),
            peers: Arc::new(Transport::open(Kind::Peer, config, secret)?),
            handshakes: Handshakes::new(timeout, HANDSHAKES_MAX),
            peer_handshakes: Handshakes::new(timeout, HANDSHAKES_MAX),
            ciphertext: RefCell::default(),
            rejections: Arc::default(),
        })
    }

    /// Generates any self-signed certificates in the data directory, which must exist, and starts watching the TLS
    /// files for changes.
    pub fn start(&mut self, config: &Config, data_dir: &Path) -> Result<(), String> {
        for (kind, transport) in [(Kind::Client, &mut self.clients), (Kind::Peer, &mut self.peers)]
        {
            if transport.needs_self_signed_certificate() {
                let opened = Transport::open(kind, config, None)?;
                *transport = Arc::new(opened.with_self_signed_certificate(config, data_dir)?);
            }
            if transport.current().server.is_some() {
                let info = transport.describe();
                tracing::info!("tls-info" = info, "starting with {} TLS", transport.name());
            }
            transport.watch()?;
        }
        Ok(())
    }

    /// Returns a closure that builds the TLS state of an I/O worker thread, to be called on that thread. All workers
    /// share the certificates. Each of the `threads` workers gets an equal part of the limit on concurrent handshakes.
    pub fn for_worker(&self, threads: usize) -> impl FnOnce() -> Tls + Send + use<> {
        let (clients, peers, rejections) =
            (self.clients.clone(), self.peers.clone(), self.rejections.clone());
        let timeout = self.handshakes.timeout;
        move || {
            let [handshakes, peer_handshakes] =
                [(); 2].map(|()| Handshakes::new(timeout, HANDSHAKES_MAX / threads));
            Tls {
                clients,
                peers,
                handshakes,
                peer_handshakes,
                ciphertext: RefCell::default(),
                rejections,
            }
        }
    }

    /// Returns a function that renders the TLS metrics.
    pub fn metrics(&self) -> impl Fn() -> String + use<> {
        let (clients, peers) = (self.clients.clone(), self.peers.clone());
        move || files::render(&[&clients, &peers])
    }

    /// Returns a function that gives the current configuration for peers or for clients, on any thread.
    pub fn current(&self, is_peer: bool) -> impl Fn() -> Arc<Material> + Send + Sync + use<> {
        let transport = if is_peer { self.peers.clone() } else { self.clients.clone() };
        move || transport.current()
    }

    /// The client configuration for connecting to other members.
    pub fn peer_client_config(&self) -> Arc<rustls::ClientConfig> {
        self.peers.current().client.clone()
    }

    /// Runs the TLS handshake with a client. Returns the session and, if client certificates identify users, the common
    /// name in the client's certificate. Returns `None` if the handshake fails.
    pub async fn handshake_with_client(
        &self,
        clock: Clock,
        socket: &Socket,
    ) -> Option<(Session, Option<String>)> {
        let session = self.accept_tls(clock, socket, Kind::Client).await?;
        // A certificate names a user only with `--client-cert-auth`, as in etcd.
        let common_name = match self.clients.identifies_users() {
            true => session.certificate().map(|certificate| certificate.common_name),
            false => None,
        };
        Some((session, common_name.filter(|name| !name.is_empty())))
    }

    /// Runs the handshake on a connection accepted by a peer listener.
    pub async fn handshake_with_peer(&self, clock: Clock, socket: &Socket) -> Option<Session> {
        self.accept_tls(clock, socket, Kind::Peer).await
    }

    /// Runs the client side of a handshake with the member at `host`, on a connected socket.
    pub async fn dial(&self, socket: &Socket, host: &str) -> Result<Session, String> {
        let session =
            Session::dial(self.peer_client_config(), host).map_err(|error| describe(&error))?;
        self.peer_handshakes.run(socket, session, false).await.map_err(|failed| failed.reason)
    }

    /// Runs the handshake on an accepted connection. If it fails, logs the reason and returns `None`.
    async fn accept_tls(&self, clock: Clock, socket: &Socket, kind: Kind) -> Option<Session> {
        let (transport, handshakes) = match kind {
            Kind::Client => (&self.clients, &self.handshakes),
            Kind::Peer => (&self.peers, &self.peer_handshakes),
        };
        let session = transport.current().server.clone().map(Session::accept)?;
        let session = match session {
            Ok(session) => handshakes.run(socket, session, transport.checks_addresses()).await,
            Err(error) => Err(describe(&error).into()),
        };
        transport.count(session.is_ok());
        match session {
            Ok(session) => Some(session),
            // Port scanners and TCP health checks would flood the log.
            Err(failed) if failed.is_silent => {
                tracing::debug!(
                    error = failed.reason,
                    "rejected connection on {} endpoint",
                    kind.name()
                );
                None
            }
            Err(failed) => {
                self.reject(clock, socket, kind, &failed);
                None
            }
        }
    }

    fn reject(&self, clock: Clock, socket: &Socket, kind: Kind, failed: &handshake::Failed) {
        let Some(unlogged) = lock(&self.rejections).admit(clock.now_ms()) else { return };
        let remote = remote_text(socket);
        let (ips, names) = failed.certificate.as_ref().map(certificate_names).unwrap_or_default();
        tracing::warn!(
            "remote-addr" = remote,
            "server-name" = failed.server_name,
            "ip-addresses" = ips,
            "dns-names" = names,
            error = failed.reason,
            unlogged,
            "rejected connection on {} endpoint",
            kind.name()
        );
    }

    /// Logs that a client tried TLS on a plaintext listener.
    pub fn reject_plain(&self, clock: Clock, socket: &Socket) {
        let Some(unlogged) = lock(&self.rejections).admit(clock.now_ms()) else { return };
        let remote = remote_text(socket);
        tracing::warn!(
            "remote-addr" = remote,
            error = SPEAKS_TLS,
            unlogged,
            "rejected connection on client endpoint"
        );
    }
}

/// The remote address for the log. It is `@` for a Unix socket, as in etcd.
fn remote_text(socket: &Socket) -> String {
    socket.remote().map_or_else(|| "@".to_owned(), |address| address.to_string())
}

/// Error text for a TLS connection to a plaintext listener, caused by a wrong port or URL scheme.
pub const SPEAKS_TLS: &str =
    "the other side uses TLS, but this URL does not (http or unix instead of https or unixs)";

/// Whether `data` starts like a TLS handshake record.
pub fn looks_like_tls(data: &[u8]) -> bool {
    data.starts_with(&[0x16, 0x03])
}

fn certificate_names(certificate: &Certificate) -> (String, String) {
    let ips: Vec<_> = certificate.ip_addresses.iter().map(ToString::to_string).collect();
    (ips.join(","), certificate.dns_names.join(","))
}

/// Token bucket that rate-limits the log lines about rejected connections.
#[derive(Default)]
struct Rejections {
    /// Number of log lines about rejected connections that the rate limit still allows (the tokens in its bucket).
    left: Cell<u64>,
    counted_ms: Cell<Option<u64>>,
    unlogged: Cell<u64>,
}

impl Rejections {
    /// Applies the rate limit to one log line about a rejected connection. Returns `None` if the line must be
    /// suppressed. Otherwise returns the number of lines suppressed since the last one that was logged.
    fn admit(&self, now_ms: u64) -> Option<u64> {
        let left = match self.counted_ms.get() {
            None => REJECTIONS_LOGGED_BURST,
            Some(before_ms) => {
                let gained = (now_ms - before_ms) / 1000 * REJECTIONS_LOGGED_PER_SECOND;
                (self.left.get() + gained).min(REJECTIONS_LOGGED_BURST)
            }
        };
        // Advance the time only when tokens were added. Otherwise frequent calls would never add up to a whole second.
        if left > self.left.get() {
            self.counted_ms.set(Some(now_ms));
        }
        self.left.set(left.saturating_sub(1));
        if left == 0 {
            self.unlogged.set(self.unlogged.get() + 1);
            return None;
        }
        Some(self.unlogged.take())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logging_of_rejected_connections_is_rate_limited() {
        let rejections = Rejections::default();
        for _ in 0..REJECTIONS_LOGGED_BURST {
            assert_eq!(rejections.admit(5), Some(0));
        }
        for now_ms in [5, 6, 1004] {
            assert_eq!(rejections.admit(now_ms), None);
        }
        assert_eq!(rejections.admit(1005), Some(3), "a second later there is one more");
        assert_eq!(rejections.admit(1006), None);
        assert_eq!(rejections.admit(1_000_000), Some(1));
    }
}
