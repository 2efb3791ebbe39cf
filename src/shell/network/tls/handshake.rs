//! TLS handshakes. The other side is authenticated before any application data is exchanged.

use super::handshake_queue::{Handshake, HandshakeQueue, Stage};
use super::resolver::System;
use crate::shell::limits::{HANDSHAKE_READ_BYTES, HANDSHAKE_STEPS, HANDSHAKES_MAX};
use crate::shell::network::socket::{Sent, Socket};
use crate::shell::runtime::{Semaphore, on_own_thread, sleep};
use crate::tls::{Certificate, Session, describe, fits_address};
use futures_lite::future;
use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::time::{Duration, Instant};

/// The TLS handshakes in progress on one thread.
pub struct Handshakes {
    open: RefCell<HandshakeQueue>,
    /// A permit is held while received handshake data is processed. Handshakes are CPU-heavy, so they
    /// take turns, and other tasks get to run in between.
    step: Semaphore,
    pub timeout: Duration,
    /// Maximum number of concurrent handshakes on this thread: its share of [`HANDSHAKES_MAX`].
    open_max: usize,
}

/// A failed handshake, with details for the log.
#[derive(Debug)]
pub struct Failed {
    /// One-line error message.
    pub reason: String,
    /// Whether the other side simply closed the connection, as port scanners and health checks do. Such failures are
    /// logged only at debug level.
    pub is_silent: bool,
    pub server_name: String,
    /// The certificate that the other side presented.
    pub certificate: Option<Certificate>,
}

impl From<String> for Failed {
    fn from(reason: String) -> Failed {
        Failed { reason, is_silent: false, server_name: String::new(), certificate: None }
    }
}

impl Handshakes {
    pub fn new(timeout: Duration, open_max: usize) -> Handshakes {
        Handshakes {
            open: RefCell::default(),
            step: Semaphore::new(HANDSHAKE_STEPS),
            timeout,
            open_max,
        }
    }

    /// Runs a TLS handshake to completion. If `checks_address` is set, the other side's certificate must match the IP
    /// address that it connects from.
    #[expect(clippy::result_large_err, reason = "a session is larger than the error")]
    pub async fn run(
        &self,
        socket: &Socket,
        mut session: Session,
        checks_address: bool,
    ) -> Result<Session, Failed> {
        let host = socket.remote().map(|it| it.ip());
        let place = self.open.borrow_mut().add(host, self.open_max, Instant::now());
        let handshake = async {
            self.exchange_messages(socket, &mut session, &place).await?;
            match checks_address {
                true => check_address(socket, &session).await,
                false => Ok(()),
            }
        };
        let timeout = async {
            sleep(self.timeout).await;
            Err(format!("tls: handshake timeout: it took longer than {:?}", self.timeout))
        };
        let eviction = async {
            place.aborted.wait().await;
            Err(format!(
                "tls: handshake ended in favour of newer ones: the maximum of {HANDSHAKES_MAX} is reached"
            ))
        };
        let outcome = future::or(handshake, future::or(timeout, eviction)).await;
        self.open.borrow_mut().remove(&place);
        match outcome {
            Ok(()) => Ok(session),
            Err(reason) => Err(Failed {
                is_silent: reason == EOF,
                reason,
                server_name: session.server_name().to_owned(),
                certificate: session.certificate(),
            }),
        }
    }

    async fn exchange_messages(
        &self,
        socket: &Socket,
        session: &mut Session,
        place: &Handshake,
    ) -> Result<(), String> {
        let mut buffer = vec![0; HANDSHAKE_READ_BYTES];
        let (mut out, mut first_step) = (Vec::new(), None);
        loop {
            session.take_output(&mut out);
            write_all(socket, &out).await.map_err(|error| error.to_string())?;
            out.clear();
            // Check after the write, because the last step of a handshake may leave a message to send.
            if !session.is_handshaking() {
                return Ok(());
            }
            let read = poll_fn(|context| socket.poll_read(context, &mut buffer)).await;
            let read = match read {
                Ok(0) => return Err(EOF.to_owned()),
                Ok(read) => read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(error.to_string()),
            };
            // Take the permit only after the read, so that a silent client does not hold up the others.
            place.stage.set(Stage::Queued);
            let of_host =
                place.host_steps.acquire_permit(1).await.map_err(|error| error.to_string())?;
            let step = self.step.acquire_permit(1).await.map_err(|error| error.to_string())?;
            let mut rest = buffer.get(..read).unwrap_or_default();
            while !rest.is_empty() {
                if let Err(error) = session.feed(&mut rest) {
                    // Best effort: send the TLS alert to the other side.
                    session.take_output(&mut out);
                    if let Sent::Failed | Sent::Part(_) = socket.send(&out) {
                        tracing::debug!("could not send the TLS alert");
                    }
                    return Err(describe(&error));
                }
            }
            // Hold the permit while yielding, so that the event loop gets a turn before the next handshake step.
            future::yield_now().await;
            drop((step, of_host));
            place.stage.set(Stage::Answered(*first_step.get_or_insert_with(Instant::now)));
        }
    }
}

/// The error text for a connection that the other side closed during the TLS handshake, worded as in Go. etcd logs this
/// error only at debug level.
const EOF: &str = "EOF";

async fn write_all(socket: &Socket, data: &[u8]) -> io::Result<()> {
    let mut done = 0;
    while let Some(rest) = data.get(done..).filter(|rest| !rest.is_empty()) {
        match poll_fn(|context| socket.poll_write(context, rest)).await {
            Ok(written) => done += written,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

async fn check_address(socket: &Socket, session: &Session) -> Result<(), String> {
    // There is nothing to compare without a certificate, or on a Unix socket.
    let (Some(certificate), Some(address)) = (session.certificate(), socket.remote()) else {
        return Ok(());
    };
    let address = address.ip().to_canonical();
    // These cases need no DNS lookup, so they can run on the event loop.
    if certificate.dns_names.is_empty() || certificate.ip_addresses.contains(&address) {
        return fits_address(&certificate, address, &mut System);
    }
    // The thread can only return text, so an empty string stands for success.
    let work = move || match fits_address(&certificate, address, &mut System) {
        Ok(()) => String::new(),
        Err(error) => error,
    };
    let error = on_own_thread(work).await?;
    if error.is_empty() { Ok(()) } else { Err(error) }
}
