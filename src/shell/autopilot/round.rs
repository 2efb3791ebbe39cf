//! Exchanges reports with all peers at once, with blocking sockets and a thread for each.

use std::io::{self, Read};
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use crate::autopilot::{ROUND_TIMEOUT_MS, Response};
use crate::config::{Address, Config, Extensions, Peer, Url};
use crate::member::serving::Round;
use crate::peer::reports::{self, First, Reader};
use crate::shell::client::socket::{ByteStream, Timed, connect, time_left};
use crate::shell::limits::ROUND_PEERS_MAX;
use crate::shell::network::local_address;
use crate::shell::network::tls::Tls;
use crate::tls::{self, Material};

#[derive(Clone)]
pub struct ReportClient {
    tls: Arc<dyn Fn() -> Arc<Material> + Send + Sync>,
    local: Option<IpAddr>,
    /// The peers of `--ringd-peers`.
    peers: Vec<Peer>,
}

impl ReportClient {
    pub fn new(config: &Config, extensions: &Extensions, tls: &Tls) -> ReportClient {
        let peers = extensions.self_managed.iter().flat_map(|it| it.peers.clone()).collect();
        ReportClient { tls: Arc::new(tls.current(true)), local: local_address::of(config), peers }
    }

    /// Loads the certificates itself, for a command.
    pub fn open(config: &Config, extensions: &Extensions) -> Result<ReportClient, String> {
        Ok(ReportClient::new(config, extensions, &Tls::open(config, extensions)?))
    }

    /// Sends the report to the peers of the flags and to the round's URLs. Returns within [`ROUND_TIMEOUT_MS`].
    pub fn round(&self, Round { report, urls, kept, restore }: &Round) -> Vec<Response> {
        let deadline = Instant::now() + Duration::from_millis(ROUND_TIMEOUT_MS);
        let more = urls.iter().filter_map(|url| Url::parse(url).ok()).map(Peer::Url);
        let more = more.filter(|peer| !self.peers.contains(peer));
        let peers: Vec<Peer> =
            self.peers.iter().cloned().chain(more).take(ROUND_PEERS_MAX).collect();
        let (client, request) = (
            self.clone(),
            Arc::<[u8]>::from(reports::request(report, kept.clone(), restore.clone())),
        );
        let ask = move |peer: Peer| match peer {
            Peer::Url(url) => vec![client.ask(&url, &url, &request, deadline)],
            Peer::Name(name) => client.ask_addresses(&name, &request, deadline),
        };
        // The slack lets the threads report their own timeouts.
        let found = in_parallel(&peers, deadline + Duration::from_millis(100), ask);
        let responses = peers.iter().zip(found).map(|(peer, found)| {
            let (Peer::Url(url) | Peer::Name(url)) = peer;
            found.unwrap_or_else(|| vec![silent(url, "DNS does not respond")])
        });
        responses.flatten().collect()
    }

    fn ask_addresses(&self, name: &Url, request: &Arc<[u8]>, deadline: Instant) -> Vec<Response> {
        let urls = match addresses_of(name) {
            Ok(urls) => urls,
            Err(error) => return vec![silent(name, &error.to_string())],
        };
        let (client, name, request) = (self.clone(), name.clone(), request.clone());
        let found =
            in_parallel(&urls, deadline, move |url| client.ask(&url, &name, &request, deadline));
        let responses = urls.iter().zip(found);
        responses.map(|(url, found)| found.unwrap_or_else(|| silent(url, "timed out"))).collect()
    }

    /// Asks the peer at `url`, whose certificate must be valid for the host of `name`.
    fn ask(&self, url: &Url, name: &Url, request: &[u8], deadline: Instant) -> Response {
        let exchange = || {
            let socket = connect(self.local, &url.address, time_left(deadline)?)?;
            let mut socket = Timed { socket, deadline };
            let wire: &mut dyn ByteStream = match url.is_tls() {
                true => &mut tls::dial((self.tls)().client.clone(), name.host(), socket)
                    .map_err(io::Error::other)?,
                false => &mut socket,
            };
            wire.write_all(request)?;
            match read_first(wire, Reader::of_response())? {
                First::Report(report, _) => Ok(*report),
                First::Hello => Err(io::Error::other("its response is no report")),
            }
        };
        Response { address: url.to_string(), report: exchange().map_err(|error| describe(&error)) }
    }
}

fn describe(error: &io::Error) -> String {
    match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        Some(error) => {
            format!("{}; do all have the same secret or authority?", tls::describe(error))
        }
        None if error.kind() == io::ErrorKind::WouldBlock => "timed out".to_owned(),
        None if error.raw_os_error().is_some() => error.kind().to_string(),
        None => error.to_string(),
    }
}

fn silent(url: &Url, error: &str) -> Response {
    Response { address: url.to_string(), report: Err(error.to_owned()) }
}

/// Returns a URL for each address of `name`. A peer may have an address of each family, so only one family counts.
fn addresses_of(name: &Url) -> io::Result<Vec<Url>> {
    let Address::Tcp { host, port } = &name.address else { return Ok(vec![name.clone()]) };
    let mut addresses: Vec<SocketAddr> = (host.as_str(), *port).to_socket_addrs()?.collect();
    if addresses.iter().any(SocketAddr::is_ipv4) {
        addresses.retain(SocketAddr::is_ipv4);
    }
    addresses.sort_unstable();
    addresses.dedup();
    if addresses.len() > ROUND_PEERS_MAX {
        return Err(io::Error::other(format!("it has more than {ROUND_PEERS_MAX} addresses")));
    }
    addresses
        .iter()
        .map(|it| Url::parse(&format!("https://{it}")).map_err(io::Error::other))
        .collect()
}

/// Runs `work` for each item on a thread of its own. A result that is not there by `deadline` is `None`.
fn in_parallel<T: Clone + Send + 'static, R: Send + 'static>(
    items: &[T],
    deadline: Instant,
    work: impl Fn(T) -> R + Clone + Send + 'static,
) -> Vec<Option<R>> {
    let (sender, results) = mpsc::channel();
    for (at, item) in items.iter().cloned().enumerate() {
        let (sender, work) = (sender.clone(), work.clone());
        // A thread that cannot start has no result.
        let thread = std::thread::Builder::new().name("reports".to_owned());
        let _ = thread.spawn(move || drop(sender.send((at, work(item)))));
    }
    drop(sender);
    let mut all: Vec<Option<R>> = items.iter().map(|_| None).collect();
    while let Ok((at, result)) =
        results.recv_timeout(deadline.saturating_duration_since(Instant::now()))
    {
        all[at] = Some(result);
    }
    all
}

pub(super) fn read_first(wire: &mut dyn Read, mut reader: Reader) -> io::Result<First> {
    loop {
        let mut chunk = vec![0; 16 << 10];
        match wire.read(&mut chunk)? {
            0 => return Err(io::Error::other("it closed the connection")),
            len => chunk.truncate(len),
        }
        if let Some(first) = reader.receive(chunk.into()).map_err(io::Error::other)? {
            return Ok(first);
        }
    }
}
