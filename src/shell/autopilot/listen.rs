//! What a process without a cluster serves: reports on the peer port, and health checks over HTTP/1.1 on the others.
//! gRPC clients are turned away, so that they try another member.

use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustls::{ServerConfig, ServerConnection, StreamOwned};
use socket2::Socket;

use super::round::read_first;
use crate::autopilot::ROUND_TIMEOUT_MS;
use crate::member::serving::Round;
use crate::member::waiting::Waiting;
use crate::peer::reports::{self, First, Reader};
use crate::shell::client::socket::{ByteStream, Timed};
use crate::shell::disk::volume::MemberFiles;
use crate::shell::limits::{WAITING_ACCEPT_PAUSE, WAITING_CONNECTIONS_MAX};
use crate::shell::network::listener::{Bound, Serves};
use crate::shell::network::tls::Tls;
use crate::shell::runtime::clock::Clock;
use crate::shell::runtime::mailbox::lock;

/// Maximum length of the headers of an HTTP request.
const HEAD_BYTES_MAX: usize = 16 << 10;
/// The first byte of a TLS connection.
const TLS_HANDSHAKE: u8 = 0x16;

pub(super) struct Shared {
    pub waiting: Mutex<Waiting>,
    pub files: Arc<MemberFiles>,
    pub clock: Clock,
}

/// The threads that accept connections. Dropping this hands the sockets back.
pub(super) struct Listeners {
    is_over: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Listeners {
    pub fn start(all: &[Bound], tls: &Tls, shared: &Arc<Shared>) -> Result<Listeners, String> {
        let mut listeners = Listeners { is_over: Arc::default(), threads: Vec::new() };
        for bound in all {
            bound.listen()?;
            let line = |error: io::Error| format!("cannot listen on {}: {error}", bound.name);
            let socket = Socket::from(bound.socket.try_clone().map_err(line)?);
            socket.set_nonblocking(true).map_err(line)?;
            let (is_peer, is_tls, is_plain) =
                (bound.serves == Serves::Peers, bound.is_tls, bound.is_plain);
            let (material, shared) = (tls.current(is_peer), shared.clone());
            let serve = move |socket: Socket| {
                let deadline = Instant::now() + Duration::from_millis(ROUND_TIMEOUT_MS);
                let mut socket = Timed { socket, deadline };
                let is_tls = is_tls && (!is_plain || socket.peek()? == Some(TLS_HANDSHAKE));
                let wire: &mut dyn ByteStream = match is_tls {
                    true => &mut accept_tls(material().server.as_deref(), is_peer, socket)?,
                    false => &mut socket,
                };
                let response =
                    if is_peer { to_peer(wire, &shared)? } else { to_client(wire, &shared)? };
                wire.write_all(&response).and_then(|()| wire.flush())
            };
            let is_over = listeners.is_over.clone();
            let thread = std::thread::Builder::new().name("waiting".to_owned());
            listeners
                .threads
                .push(thread.spawn(move || accept_all(&socket, &is_over, serve)).map_err(line)?);
        }
        Ok(listeners)
    }
}

impl Drop for Listeners {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::SeqCst);
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}

fn accept_all(
    listener: &Socket,
    is_over: &AtomicBool,
    serve: impl Fn(Socket) -> io::Result<()> + Send + Sync + 'static,
) {
    // Each connection's thread holds a reference, so the count of references limits the threads.
    let serve = Arc::new(serve);
    while !is_over.load(Ordering::SeqCst) {
        let mut ready = libc::pollfd { fd: listener.as_raw_fd(), events: libc::POLLIN, revents: 0 };
        // SAFETY: `ready` outlives the call. If it fails, the accept below does too.
        unsafe { libc::poll(&mut ready, 1, 50) };
        if let Ok((socket, _)) = listener.accept()
            && Arc::strong_count(&serve) <= WAITING_CONNECTIONS_MAX
        {
            let serve = serve.clone();
            let _ = std::thread::Builder::new().spawn(move || serve(socket));
        }
        // Clients that are turned away come back at once.
        std::thread::sleep(WAITING_ACCEPT_PAUSE);
    }
    let _ = listener.set_nonblocking(false);
}

fn accept_tls(
    config: Option<&ServerConfig>,
    is_peer: bool,
    socket: Timed,
) -> io::Result<StreamOwned<ServerConnection, Timed>> {
    let mut config = config.ok_or(io::ErrorKind::Unsupported)?.clone();
    config.alpn_protocols = if is_peer { Vec::new() } else { vec![b"http/1.1".to_vec()] };
    Ok(StreamOwned::new(ServerConnection::new(Arc::new(config)).map_err(io::Error::other)?, socket))
}

fn to_peer(wire: &mut dyn Read, shared: &Shared) -> io::Result<Vec<u8>> {
    let first = read_first(wire, Reader::of_request())?;
    let mut waiting = lock(&shared.waiting);
    match first {
        First::Report(report, restore) => {
            let request = Round { restore, ..Round::new(*report, Vec::new()) };
            Ok(reports::response(&waiting.respond(&request, shared.clock.now_ms())))
        }
        First::Hello => {
            waiting.greeted(shared.clock.now_ms());
            Ok(Vec::new())
        }
    }
}

fn to_client(wire: &mut dyn Read, shared: &Shared) -> io::Result<Vec<u8>> {
    let (mut head, mut len) = (vec![0; HEAD_BYTES_MAX], 0);
    let path = loop {
        match wire.read(&mut head[len..])? {
            0 => return Ok(Vec::new()),
            more => len += more,
        }
        let mut headers = [httparse::EMPTY_HEADER; 64];
        let mut request = httparse::Request::new(&mut headers);
        if request.parse(&head[..len]).map_err(io::Error::other)?.is_complete() {
            break request
                .path
                .unwrap_or_default()
                .split('?')
                .next()
                .unwrap_or_default()
                .to_owned();
        }
    };
    let status = crate::redact::message(lock(&shared.waiting).status());
    let (code, body) = match path.as_str() {
        "/livez" => ("200 OK", "ok\n".to_owned()),
        "/metrics" => ("200 OK", METRICS.to_owned() + &shared.files.metrics()),
        "/health" => (
            UNAVAILABLE,
            format!("{}\n", serde_json::json!({ "health": "false", "reason": status })),
        ),
        _ => (UNAVAILABLE, format!("[-]cluster failed: {status}\n")),
    };
    let headers = "Content-Type: text/plain; charset=utf-8\r\nX-Content-Type-Options: nosniff\r\nConnection: close";
    Ok(format!("HTTP/1.1 {code}\r\n{headers}\r\nContent-Length: {}\r\n\r\n{body}", body.len())
        .into_bytes())
}

const UNAVAILABLE: &str = "503 Service Unavailable";
const METRICS: &str = "# HELP ringd_waiting_to_join Whether this process waits for a cluster.\n\
                       # TYPE ringd_waiting_to_join gauge\nringd_waiting_to_join 1\n";
