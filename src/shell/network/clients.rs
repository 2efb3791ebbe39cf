//! The client connections of one thread: accepts them, reads them, and sends the output of each event-loop iteration.
//!
//! Invariants: the endpoint is borrowed for one call at a time, and `disconnect` is called exactly once for every
//! `connect`.

use crate::h2::{IoVectors, Sink};
use crate::rpc::{ConnId, InputOrder, LastRead, ListenerKind, SizedReads};
use crate::shell::limits::{
    FIRST_BYTE_TIMEOUT, FLUSH_BYTES_MAX, FLUSH_ROUNDS_MAX, SHORT_FLUSH_BYTES, STALLED_BYTES_MAX,
};
use crate::shell::network::connection::{self, Connection};
use crate::shell::network::socket::{Counted, Input, Sent, Socket};
use crate::shell::network::tls::Tls;
use crate::shell::runtime::clock::Clock;
use crate::shell::runtime::notify::Notify;
use crate::shell::runtime::{self, net::Stream};
use crate::tls::Session;
use bytes::Bytes;
use rustc_hash::FxHashMap;
use std::cell::{Cell, RefCell};
use std::rc::Rc;

/// First byte of a TLS connection: a handshake record. No HTTP request begins with it.
const TLS_HANDSHAKE: u8 = 0x16;

/// The protocols that a client listener accepts. If it accepts both TLS and plaintext, the first byte decides.
#[derive(Clone, Copy)]
pub struct ListenerSettings {
    pub kind: ListenerKind,
    pub is_tls: bool,
    pub is_plain: bool,
}

pub struct Clients {
    endpoint: Rc<RefCell<dyn SizedReads>>,
    clock: Clock,
    pub tls: Tls,
    /// Wakes this thread's event loop for another iteration.
    pub wake: Notify,
    connections: RefCell<FxHashMap<ConnId, Rc<Connection>>>,
    pub input: RefCell<Input>,
    /// Connections that have output to send at the end of this event-loop iteration.
    dirty: RefCell<Vec<ConnId>>,
    /// The send buffer. All connections share it, because they are flushed one at a time.
    output: RefCell<IoVectors>,
    paused: RefCell<Vec<Rc<Connection>>>,
    order: RefCell<InputOrder>,
    /// Whether the last turn has resumed any connection. Only then is the time of each read measured.
    is_contended: Cell<bool>,
    /// The number of such turns.
    round: Cell<u64>,
    /// The output that the server has handed over, and that full sockets have not taken.
    pub stalled_bytes: Cell<usize>,
}

impl Clients {
    pub fn new(endpoint: Rc<RefCell<dyn SizedReads>>, tls: Tls, clock: Clock) -> Rc<Clients> {
        Rc::new(Clients {
            endpoint,
            clock,
            tls,
            wake: Notify::default(),
            connections: RefCell::default(),
            input: RefCell::default(),
            dirty: RefCell::default(),
            output: RefCell::default(),
            paused: RefCell::default(),
            order: RefCell::default(),
            is_contended: Cell::new(false),
            round: Cell::new(0),
            stalled_bytes: Cell::new(0),
        })
    }

    /// Starts serving an accepted socket, with a TLS handshake first if needed.
    pub fn accept(self: &Rc<Self>, stream: Stream, settings: ListenerSettings, counted: Counted) {
        let clients = self.clone();
        let accept_tls = async move {
            // A listener may serve TLS and plaintext on one address. Then the client's first byte tells which it
            // speaks.
            let is_tls = match settings.is_tls && settings.is_plain {
                true => first_byte(&stream).await.map(|byte| byte == TLS_HANDSHAKE),
                false => Some(settings.is_tls),
            };
            let socket = Socket::counted(stream, counted);
            if is_tls == Some(false) {
                clients.connect(socket, settings.kind, None);
            } else if is_tls == Some(true)
                && let Some(established) =
                    clients.tls.handshake_with_client(clients.clock, &socket).await
            {
                clients.connect(socket, settings.kind, Some(established));
            }
        };
        runtime::spawn(accept_tls).detach();
    }

    /// Registers a new client connection with the server, and spawns the task that reads it. For a TLS connection,
    /// `tls` holds the session and, if client certificates identify users, the certificate's common name.
    fn connect(
        self: Rc<Self>,
        socket: Socket,
        kind: ListenerKind,
        tls: Option<(Session, Option<String>)>,
    ) {
        // If the endpoint rejects the connection, dropping the socket closes it.
        let Some(id) = self.endpoint.borrow_mut().connect(kind, self.clock.now_ms()) else {
            return;
        };
        if let Some(address) = socket.remote() {
            self.endpoint.borrow_mut().addressed(id, &address.to_string());
        }
        let (session, common_name) = tls.unzip();
        let connection = Rc::new(Connection::new(id, socket, session));
        connection.last_read.set(LastRead { at_us: self.clock.now_us(), ..LastRead::default() });
        self.connections.borrow_mut().insert(id, connection.clone());
        // A new connection may already have output or a deadline, which only a turn picks up.
        self.wake.notify();
        if let Some(common_name) = common_name {
            // Pass the name before the reader starts, so that the first request is already authorized with it.
            self.endpoint.borrow_mut().secured(id, common_name.as_deref());
            runtime::spawn(connection::read_tls(self, connection)).detach();
        } else {
            runtime::spawn(connection::read_all(self, connection)).detach();
        }
    }

    // Connection tasks call the following methods.

    pub fn wants_read(&self, connection: &Connection) -> bool {
        self.endpoint.borrow_mut().wants_read(connection.id())
    }

    /// Whether the reader of `connection` must yield once, so that it does not pass the readers that have waited.
    pub fn has_resumed_others(&self, connection: &Connection) -> bool {
        self.is_contended.get() && connection.round.replace(self.round.get()) != self.round.get()
    }

    pub fn should_close(&self, connection: &Connection) -> bool {
        self.endpoint.borrow_mut().should_close(connection.id())
    }

    pub fn received(&self, connection: &Connection, data: Bytes) {
        let (at_us, bytes) = (self.clock.now_us(), data.len());
        let mut endpoint = self.endpoint.borrow_mut();
        endpoint.receive(connection.id(), data, at_us / 1_000);
        let per_call = endpoint.bytes_per_call(connection.id());
        let bytes_max =
            per_call.map_or(usize::MAX, |it| it.saturating_mul(endpoint.calls_per_read()));
        connection.read_bytes_max.set(bytes_max);
        let bytes_per_call = per_call.unwrap_or(bytes);
        let took_us = if self.is_contended.get() { self.clock.now_us() - at_us } else { 0 };
        let last_read = connection.last_read.get();
        if last_read.arrived_bytes.is_some() {
            self.order.borrow_mut().note_read(&last_read, at_us, took_us);
        }
        let unfinished = endpoint.unfinished(connection.id());
        let read = LastRead {
            at_us,
            took_us,
            bytes,
            bytes_per_call,
            unfinished,
            arrived_bytes: None,
            ..last_read
        };
        connection.last_read.set(read.with_credit());
        self.wake.notify();
    }

    pub(super) fn charge_records(&self, overhead_bytes: usize) {
        self.endpoint.borrow_mut().charge_records(overhead_bytes);
    }

    pub fn pause(&self, connection: &Rc<Connection>) {
        let last_read = connection.last_read.get();
        if last_read.arrived_bytes.is_none() {
            let arrived_bytes = Some(connection.socket().unread_bytes());
            connection.last_read.set(LastRead { arrived_bytes, ..last_read });
        }
        self.paused.borrow_mut().push(connection.clone());
    }

    /// Handles a client that has closed its sending side (EOF). Its pending responses are still sent, in the next
    /// event-loop iteration.
    pub fn half_closed(&self, connection: &Rc<Connection>) {
        if connection.is_open() {
            self.endpoint.borrow_mut().end_input(connection.id());
            self.wake.notify();
        }
    }

    /// Closes a connection whose socket has failed or was aborted.
    pub fn lost(&self, connection: &Connection) {
        // The reader and the writer may both see the failure, but `disconnect` must be called only once.
        if connection.is_open() {
            self.forget(connection);
            connection.abort();
        }
    }

    /// Schedules `connection` to send more output in the next event-loop iteration. Called when its socket has accepted
    /// everything written so far, but the server may have further output for it.
    pub fn written(&self, connection: &Connection) {
        if connection.is_open() {
            self.dirty.borrow_mut().push(connection.id());
            self.wake.notify();
        }
    }

    fn forget(&self, connection: &Connection) {
        self.connections.borrow_mut().remove(&connection.id());
        self.endpoint.borrow_mut().disconnect(connection.id());
        self.wake.notify();
    }

    // The event loop calls the following methods at the end of each iteration.

    /// Asks the server which connections have output to send, and queues them for `flush_all`. Returns the number of
    /// queued connections.
    pub fn collect_dirty(&self) -> usize {
        self.endpoint.borrow_mut().drain_dirty(&mut self.dirty.borrow_mut());
        self.dirty.borrow().len()
    }

    /// Whether all output has been written to the sockets.
    pub fn is_flushed(&self) -> bool {
        self.dirty.borrow().is_empty()
            && !self.connections.borrow().values().any(|connection| connection.is_stalled())
    }

    pub fn flush_all(self: &Rc<Self>) {
        // Take the list, because flushing may add connections to `self.dirty`.
        let mut dirty = self.dirty.take();
        for id in dirty.drain(..) {
            // The connection may have closed since it was marked. Clone it, because flushing may remove it from the
            // map.
            let connection = self.connections.borrow().get(&id).cloned();
            if let Some(connection) = connection {
                self.flush(&connection);
            }
        }
        // `self.dirty` now holds the connections deferred to the next iteration. Both vectors keep their capacity.
        let mut later = self.dirty.borrow_mut();
        dirty.append(&mut later);
        *later = dirty;
    }

    fn flush(self: &Rc<Self>, connection: &Rc<Connection>) {
        // Leave the output with the endpoint: it must follow the remainder, and it counts there towards backpressure.
        if connection.is_stalled() {
            return;
        }
        let id = connection.id();
        let mut output = self.output.borrow_mut();
        let is_short = self.stalled_bytes.get() > STALLED_BYTES_MAX;
        let bytes_max = if is_short { SHORT_FLUSH_BYTES } else { FLUSH_BYTES_MAX };
        for _ in 0..FLUSH_ROUNDS_MAX {
            output.clear();
            self.endpoint.borrow_mut().take_output(id, bytes_max, &mut output);
            if output.is_empty() {
                // Close only when nothing is queued, so that the last responses and the GOAWAY are sent.
                if self.endpoint.borrow_mut().should_close(id) {
                    if self.endpoint.borrow_mut().spoke_tls(id) {
                        self.tls.reject_plain(self.clock, connection.socket());
                    }
                    self.forget(connection);
                    connection.finish();
                }
                return;
            }
            match connection.send(&mut output) {
                Sent::All => {}
                Sent::Part(len) => {
                    return connection.stall(self, output.rest(len));
                }
                Sent::Failed => return self.lost(connection),
            }
        }
        // The round limit was reached. Continue in the next turn, so that one fast reader cannot starve the others.
        self.written(connection);
    }

    pub fn resume_paused(&self) {
        let mut endpoint = self.endpoint.borrow_mut();
        // A closed connection is resumed too, so that its reader can end.
        let mut paused = self.paused.borrow_mut();
        let ready = paused.extract_if(.., |it| !it.is_open() || endpoint.wants_read(it.id()));
        let mut ready = Vec::from_iter(ready.map(|it| (it.last_read.get(), it)));
        for (last_read, connection) in &mut ready {
            last_read.client = endpoint.source(connection.id()).unwrap_or(last_read.client);
        }
        self.is_contended.set(!ready.is_empty());
        self.round.set(self.round.get() + u64::from(!ready.is_empty()));
        // The readers run in the order in which they are woken.
        for (last_read, connection) in self.order.borrow_mut().sort(ready) {
            connection.last_read.set(last_read);
            connection.round.set(self.round.get());
            connection.resume();
        }
    }
}

/// Peeks at the first byte without consuming it. Returns `None` if the client sends nothing in time.
async fn first_byte(stream: &Stream) -> Option<u8> {
    let peek = async {
        let mut first = [0];
        stream.peek(&mut first).await.is_ok_and(|len| len > 0).then_some(first[0])
    };
    let give_up = async {
        runtime::sleep(FIRST_BYTE_TIMEOUT).await;
        None
    };
    futures_lite::future::or(peek, give_up).await
}
