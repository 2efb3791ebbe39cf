//! One client connection to a server, over a blocking socket.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use socket2::Socket;

use super::error::{Error, reason};
use super::socket::{ByteStream, connect, retry_interrupted};
use super::{Settings, WAIT_MAX};
use crate::client::{Connection, Endpoint, Event, Method, Outcome, Want};
use crate::tls::{describe, dial};

/// Size of the read buffer.
const READ_BYTES: usize = 256 << 10;
/// The id that the client gives each gRPC call; the HTTP/2 layer repeats it in the call's response events. One id is
/// enough, because a connection runs only one call at a time.
const CALL: u32 = 0;
/// The keepalive timeout that gRPC uses if the configured one is zero.
const PING_TIMEOUT_DEFAULT: Duration = Duration::from_secs(20);

pub struct Link {
    pub connection: Connection,
    socket: Socket,
    wire: Box<dyn ByteStream + Send>,
    buffer: Vec<u8>,
    response_bytes_max: usize,
    /// A keepalive ping is sent after the server has been silent for this long.
    keepalive_time: Duration,
    /// Timeout for the response to a keepalive ping, and for writes.
    keepalive_timeout: Duration,
    last_received: Instant,
    ping_sent: Option<Instant>,
}

/// The RPC of a call.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Rpc {
    Listed(Method),
    Path(&'static str),
}

impl From<Method> for Rpc {
    fn from(method: Method) -> Rpc {
        Rpc::Listed(method)
    }
}

impl Rpc {
    pub fn path(self) -> &'static str {
        match self {
            Rpc::Listed(method) => method.path(),
            Rpc::Path(path) => path,
        }
    }
}

impl Link {
    /// Connects and waits for the server's SETTINGS frame, which proves that it speaks HTTP/2.
    pub fn open(settings: &Settings, endpoint: &Endpoint, until: Instant) -> Result<Link, String> {
        let left = until.saturating_duration_since(Instant::now()).max(Duration::from_millis(1));
        let socket = connect(None, &endpoint.address, left).map_err(|error| text(&error))?;
        // Send small requests without delay. This fails harmlessly on Unix sockets.
        let _ = socket.set_tcp_nodelay(true);
        // The stream takes a second handle. The first one is kept for setting timeouts.
        let other = socket.try_clone().map_err(|error| text(&error))?;
        let wire: Box<dyn ByteStream + Send> = match (endpoint.is_tls, &settings.tls) {
            (true, Some(tls)) => {
                let host = settings.server_name.as_deref().unwrap_or_else(|| endpoint.host());
                Box::new(dial(tls.clone(), host, other)?)
            }
            (true, None) => return Err("there are no settings for TLS".to_owned()),
            (false, _) => Box::new(other),
        };
        let mut connection = Connection::new(&endpoint.authority());
        connection.set_message_bytes_max(settings.response_bytes_max);
        let mut link = Link {
            connection,
            socket,
            wire,
            buffer: vec![0; READ_BYTES],
            response_bytes_max: settings.response_bytes_max,
            keepalive_time: settings.keepalive_time,
            keepalive_timeout: match settings.keepalive_timeout {
                Duration::ZERO => PING_TIMEOUT_DEFAULT,
                timeout => timeout,
            },
            last_received: Instant::now(),
            ping_sent: None,
        };
        while !link.connection.is_ready() {
            link.exchange(until, &mut |_| {}).map_err(|error| text(&error))?;
        }
        Ok(link)
    }

    /// Time since data was last received from the server.
    pub fn idle_time(&self) -> Duration {
        self.last_received.elapsed()
    }

    /// Sends one gRPC request and passes each response message to `on_message`. `until` is the deadline. If it is
    /// `None`, the call waits for as long as the server responds to keepalive pings.
    pub fn call(
        &mut self,
        method: impl Into<Rpc>,
        request: &[u8],
        until: Option<Instant>,
        stop: &AtomicBool,
        on_message: &mut dyn FnMut(&[u8]),
    ) -> Result<(), Error> {
        // etcd's proxy ends a keep-alive stream without a response if the client half-closes it first.
        let rpc = method.into();
        let is_renewal = rpc == Rpc::Listed(Method::LeaseKeepAlive);
        let stream = match rpc {
            Rpc::Listed(method) => self.connection.open_stream(method, Want::Message, CALL),
            Rpc::Path(path) => self.connection.open_path(path, Want::Message, CALL),
        };
        self.connection.send(stream, request, !is_renewal);
        let (mut ended, mut has_response) = (None, false);
        loop {
            match ended {
                Some(Outcome::Ok) => return Ok(()),
                Some(outcome) => return Err(Error::of(outcome, self.response_bytes_max)),
                None if is_renewal && has_response => {
                    self.connection.cancel(stream);
                    return Ok(());
                }
                None if stop.load(Ordering::Relaxed) => return Err(Error::Interrupted),
                None => {}
            }
            self.listen(until, &mut |event| match event {
                Event::Message { message, .. } => {
                    has_response = true;
                    on_message(message);
                }
                Event::End { outcome, .. } => ended = Some(outcome),
            })?;
        }
    }

    /// Sends pending output, waits briefly for input, and passes the received events to `on_event`. If the server has
    /// been silent for the keepalive time, sends it a ping. Fails if that ping times out.
    pub fn listen(
        &mut self,
        until: Option<Instant>,
        on_event: &mut impl FnMut(Event<'_>),
    ) -> Result<(), Error> {
        let now = Instant::now();
        if until.is_some_and(|until| now >= until) {
            return Err(Error::Deadline(None));
        }
        match self.ping_sent {
            Some(ping_sent) if now >= ping_sent + self.keepalive_timeout => {
                return Err(Error::Lost("the server has given no sign of life".to_owned()));
            }
            None if now >= self.last_received + self.keepalive_time => {
                self.connection.ping();
                self.ping_sent = Some(now);
            }
            _ => {}
        }
        // Wait only briefly, so that the caller can check its stop flag.
        let soon = now + WAIT_MAX;
        match self.exchange(until.map_or(soon, |until| until.min(soon)), on_event) {
            Ok(()) => Ok(()),
            Err(error) => match error.kind() {
                // Silence is not a failure here. The deadline and the keepalive ping decide that, in the next call.
                io::ErrorKind::TimedOut | io::ErrorKind::Interrupted => Ok(()),
                _ => Err(Error::Lost(text(&error))),
            },
        }
    }

    /// Writes all pending output to the socket, then reads from it once and passes the received events to `on_event`.
    fn exchange(&mut self, until: Instant, on_event: &mut impl FnMut(Event<'_>)) -> io::Result<()> {
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        // Set before the write, because the first write waits for the TLS handshake.
        self.socket.set_read_timeout(Some(left.max(Duration::from_millis(1))))?;
        let output = self.connection.output();
        if !output.is_empty() {
            // A partly written frame cannot be undone, so a write timeout ends the connection.
            self.socket.set_write_timeout(Some(self.keepalive_timeout))?;
            let written =
                self.wire.write_all(output).and_then(|()| retry_interrupted(|| self.wire.flush()));
            written.map_err(|error| match error.kind() {
                io::ErrorKind::WouldBlock => io::Error::other("timed out"),
                _ => io::Error::other(text(&error)),
            })?;
            let length = output.len();
            self.connection.sent(length);
        }
        let got = self.wire.read(&mut self.buffer).map_err(|error| match error.kind() {
            // An expired read timeout is reported as `WouldBlock`.
            io::ErrorKind::WouldBlock => io::ErrorKind::TimedOut.into(),
            _ => error,
        })?;
        if got == 0 {
            return Err(io::Error::other("the server has closed the connection"));
        }
        // Any data proves that the server is alive, not only the response to the ping.
        self.last_received = Instant::now();
        self.ping_sent = None;
        let received = self.connection.receive(&self.buffer[..got], on_event);
        received.map_err(|broken| io::Error::other(broken.to_string()))
    }
}

/// Formats an I/O error as one line. TLS errors get the same text as in etcd's clients.
fn text(error: &io::Error) -> String {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    inner.map_or_else(|| reason(error), describe)
}
