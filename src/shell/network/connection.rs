//! One client connection: reading, writing and closing its socket.
//!
//! Reading: one `recv` into a buffer that all connections share, passed on as a slice of it. While the server applies
//! backpressure, the socket is not read, and TCP flow control slows the client down.
//!
//! Writing: the event loop sends each iteration's output directly, with one system call. If the socket is full, a task
//! (`write_rest`) sends the remainder, and no more output is taken from the server until it is done.
//!
//! Closing: after the last bytes and a FIN, input is discarded for a moment. Closing a socket with unread input resets
//! the connection, which may lose the last bytes.
//!
//! This file does not interpret the bytes.

use crate::h2::IoVectors;
use crate::rpc::{ConnId, LastRead};
use crate::shell::limits::{
    CLOSING_STALL_MAX, LINGER, READ_AFTER_PAUSE_BYTES, READ_CHUNK_BYTES, READ_MIN_BYTES,
    READ_WINDOW_MIN_BYTES,
};
use crate::shell::network::clients::Clients;
use crate::shell::network::socket::{SLICES, Sent, Socket};
use crate::shell::network::tls::{self, ReadOutcome};
use crate::shell::runtime::{self, notify::Notify};
use crate::tls::Session;
use futures_lite::future::yield_now;
use smallvec::SmallVec;
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::net::Shutdown;
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;

/// A client socket and its connection id in the server.
#[derive(Debug)]
pub struct Connection {
    id: ConnId,
    socket: Socket,
    /// The TLS session, or `None` for plaintext.
    session: Option<RefCell<Session>>,
    /// Whether the connection is still registered with the server.
    open: Cell<bool>,
    /// Whether the socket's send buffer was full, so that a background task is still writing the rest of the output.
    stalled: Cell<bool>,
    /// Wakes the task that reads this connection, after backpressure had paused it.
    resumed: Notify,
    pub last_read: Cell<LastRead>,
    /// The endpoint's limit on the next read.
    pub read_bytes_max: Cell<usize>,
    /// The last round of resumed connections that this one was part of, or has let pass.
    pub round: Cell<u64>,
}

impl Connection {
    pub fn new(id: ConnId, socket: Socket, session: Option<Session>) -> Connection {
        Connection {
            id,
            socket,
            session: session.map(RefCell::new),
            open: Cell::new(true),
            stalled: Cell::new(false),
            resumed: Notify::default(),
            last_read: Cell::default(),
            read_bytes_max: Cell::new(usize::MAX),
            round: Cell::new(0),
        }
    }

    pub fn id(&self) -> ConnId {
        self.id
    }

    pub fn is_open(&self) -> bool {
        self.open.get()
    }

    pub fn is_stalled(&self) -> bool {
        self.stalled.get()
    }

    pub fn resume(&self) {
        self.resumed.notify();
    }

    pub fn socket(&self) -> &Socket {
        &self.socket
    }

    /// Sends as much of `data` as possible without blocking. With TLS, a partial send ([`Sent::Part`]) replaces
    /// `data` with encrypted bytes, to which its count refers.
    pub fn send(&self, data: &mut IoVectors) -> Sent {
        if let Some(session) = &self.session {
            let (session, mut parts) = (&mut *session.borrow_mut(), SmallVec::<[_; SLICES]>::new());
            data.io_slices(0, &mut parts);
            let sent = self.socket.send_encrypted(session, &parts);
            drop(parts);
            data.clear();
            session.take_output(data.flatten());
            return sent;
        }
        match data.as_slice() {
            Some(data) => self.socket.send(data),
            None => self.socket.send_vectored(data),
        }
    }

    /// Handles a full send buffer: spawns a task that writes the unsent bytes `rest` as the socket accepts them. The
    /// connection sends no other output until that task is done.
    pub fn stall(self: &Rc<Self>, clients: &Rc<Clients>, rest: Vec<u8>) {
        self.stalled.set(true);
        clients.stalled_bytes.set(clients.stalled_bytes.get() + rest.len());
        runtime::spawn(write_rest(clients.clone(), self.clone(), rest)).detach();
    }

    /// Closes the connection gracefully, after the server has ended it and all its output is sent.
    pub fn finish(self: &Rc<Self>) {
        self.open.set(false);
        // A paused reader has to run again, to discard the remaining input.
        self.resumed.notify();
        if let Some(session) = &self.session {
            let mut last = Vec::new();
            session.borrow_mut().close();
            session.borrow_mut().take_output(&mut last);
            // Best effort: if the socket is full, the client gets the FIN without a close_notify.
            self.socket.send(&last);
        }
        self.socket.shutdown(Shutdown::Write);
        self.socket.release_host();
        // The reference is weak, so the socket closes as soon as the reader sees the client's FIN.
        let connection = Rc::downgrade(self);
        runtime::spawn(async move {
            runtime::sleep(LINGER).await;
            if let Some(connection) = connection.upgrade() {
                connection.abort();
            }
        })
        .detach();
    }

    /// Shuts down both directions immediately, which wakes the tasks waiting on the socket.
    pub fn abort(&self) {
        self.open.set(false);
        self.resumed.notify();
        self.socket.shutdown(Shutdown::Both);
    }
}

/// Returns the result of `read`, or `None` after a pause. The server is asked again when input arrives, because other
/// connections may have used up the turn meanwhile.
async fn unless_paused<T>(
    clients: &Clients,
    connection: &Rc<Connection>,
    read: impl Future<Output = T>,
) -> Option<T> {
    let (mut read, mut has_yielded) = (pin!(read), false);
    let result = poll_fn(|context| {
        let had_yielded = std::mem::take(&mut has_yielded);
        if clients.has_resumed_others(connection) && connection.is_open() {
            if had_yielded {
                // A busy event loop would resume others before each further attempt, so this one must wait among them.
                clients.wake.notify();
                return Poll::Ready(None);
            }
            has_yielded = true;
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        // A closed connection is never paused: its input has to be drained (see "Closing" above).
        if connection.is_open() && !clients.wants_read(connection) {
            return Poll::Ready(None);
        }
        let polled = read.as_mut().poll(context);
        if polled.is_pending() {
            connection.last_read.update(|it| LastRead { arrived_bytes: None, ..it });
        }
        polled.map(Some)
    })
    .await;
    if result.is_none() {
        clients.pause(connection);
        connection.resumed.wait().await;
    }
    result
}

/// The most that the next read of a connection takes. It shrinks after a pause, because one full read can bring a
/// thousand calls before the server is asked again. It doubles with each read that fills it.
struct ReadSize {
    bytes: usize,
    /// The full reads since other tasks have run.
    reads: u64,
}

impl ReadSize {
    const FIRST: ReadSize = ReadSize { bytes: READ_AFTER_PAUSE_BYTES, reads: 0 };

    fn after_pause(connection: &Connection) -> ReadSize {
        let bytes = connection.last_read.get().next_bytes(READ_AFTER_PAUSE_BYTES);
        ReadSize { bytes: bytes.clamp(READ_MIN_BYTES, READ_CHUNK_BYTES), reads: 0 }
    }

    fn limit(&mut self, connection: &Connection) {
        // The input of a closed connection is only drained.
        if connection.is_open() {
            self.bytes = self.bytes.min(connection.read_bytes_max.get().max(READ_MIN_BYTES));
        }
    }

    /// More data may be ready after a full read. Other connections and the event loop usually run first.
    async fn after_full_read(&mut self, connection: &Connection) {
        let is_largest = self.bytes == READ_CHUNK_BYTES;
        (self.bytes, self.reads) = ((2 * self.bytes).min(READ_CHUNK_BYTES), self.reads + 1);
        if !(is_largest && connection.last_read.get().may_repeat(self.reads)) {
            self.reads = 0;
            yield_now().await;
        }
    }
}

/// Reads a plaintext connection until the client or the server closes it.
pub async fn read_all(clients: Rc<Clients>, connection: Rc<Connection>) {
    let mut size = ReadSize::FIRST;
    loop {
        size.limit(&connection);
        let read = poll_fn(|context| {
            clients.input.borrow_mut().poll_fill(|window| {
                let len = window.len().min(size.bytes);
                connection.socket.poll_read(context, &mut window[..len])
            })
        });
        let Some(read) = unless_paused(&clients, &connection, read).await else {
            size = ReadSize::after_pause(&connection);
            continue;
        };
        match read {
            // The client may have closed only its sending side, and still wait for responses.
            Ok(data) if data.is_empty() => return clients.half_closed(&connection),
            Ok(data) => {
                let filled = data.len() >= READ_WINDOW_MIN_BYTES.min(size.bytes);
                if connection.is_open() {
                    clients.received(&connection, data);
                }
                if filled {
                    size.after_full_read(&connection).await;
                }
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(_) => return clients.lost(&connection),
        }
    }
}

/// Reads a TLS connection until the client or the server closes it.
pub async fn read_tls(clients: Rc<Clients>, connection: Rc<Connection>) {
    let Some(session) = &connection.session else { return };
    let mut size = ReadSize::FIRST;
    loop {
        // Nothing pauses a closed connection, so its input is discarded without the work of decrypting it.
        if !connection.is_open() {
            return read_all(clients, connection.clone()).await;
        }
        size.limit(&connection);
        let mut has_data = false;
        let take = |data, overhead_bytes| {
            has_data = true;
            clients.charge_records(overhead_bytes);
            if connection.is_open() {
                clients.received(&connection, data);
            }
        };
        let ciphertext = (&clients.tls.ciphertext, size.bytes);
        let read = tls::read(&connection.socket, session, ciphertext, &clients.input, take);
        let Some(read) = unless_paused(&clients, &connection, read).await else {
            size = ReadSize::after_pause(&connection);
            continue;
        };
        match read {
            // A part of a record says nothing about the cost of a longer read.
            ReadOutcome::Some { filled: true } if !has_data => yield_now().await,
            ReadOutcome::Some { filled: true } => size.after_full_read(&connection).await,
            ReadOutcome::Some { filled: false } => {}
            ReadOutcome::End => return clients.half_closed(&connection),
            ReadOutcome::Failed(error) => {
                tracing::debug!(error, "a client connection failed");
                return clients.lost(&connection);
            }
        }
    }
}

async fn write_rest(clients: Rc<Clients>, connection: Rc<Connection>, rest: Vec<u8>) {
    let mut done = 0;
    while let Some(data) = rest.get(done..).filter(|data| !data.is_empty()) {
        let write = poll_fn(|context| connection.socket.poll_write(context, data).map(Some));
        let give_up = async {
            runtime::sleep(CLOSING_STALL_MAX).await;
            None
        };
        match futures_lite::future::or(write, give_up).await {
            Some(Ok(written)) => done += written,
            Some(Err(error)) if error.kind() == io::ErrorKind::Interrupted => {}
            None if connection.is_open() && !clients.should_close(&connection) => {}
            Some(Err(_)) | None => break,
        }
    }
    connection.stalled.set(false);
    clients.stalled_bytes.set(clients.stalled_bytes.get() - rest.len());
    if done < rest.len() {
        clients.lost(&connection);
    } else {
        clients.written(&connection);
    }
}
