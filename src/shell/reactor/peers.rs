//! Peer connections. This file does the I/O for `peer::Transport`: it dials on request, sends the transport's output in
//! each event-loop iteration, and passes it the received bytes.
//!
//! Sending happens before the server applies committed entries, and again afterwards, while the local log write is in
//! flight and before clients get their responses. Urgent connections go first. If a socket is full, a task sends the
//! remainder.
//!
//! Receiving: each connection that carries messages has its own read buffer. Entries stay in memory as slices of that
//! buffer, so they pin little unrelated data.
//!
//! This file does not interpret the bytes.

use crate::node::Node;
use crate::peer::limits::HANDSHAKE_TIMEOUT_MS;
use crate::peer::{Dial, Effect, End, Identity, Measurement, Transport};
use crate::raft::NodeId;
use crate::shell::limits::{FLUSH_BYTES_MAX, FLUSH_ROUNDS_MAX, LINGER, READ_WINDOW_MIN_BYTES};
use crate::shell::network::dial::Dialler;
use crate::shell::network::incoming_snapshot::IncomingSnapshot;
use crate::shell::network::peer_metrics::PeerMetrics;
use crate::shell::network::socket::{Input, Sent, Socket};
use crate::shell::network::tls::{self, ReadOutcome, SPEAKS_TLS, looks_like_tls};
use crate::shell::reactor::Reactor;
use crate::shell::runtime;
use crate::shell::runtime::clock::unix_ms;
use crate::tls::Session;
use bytes::Bytes;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, Shutdown};
use std::rc::{Rc, Weak};
use std::time::Duration;

pub struct Peers {
    transport: RefCell<Transport>,
    dialler: Dialler,
    sockets: RefCell<BTreeMap<End, Rc<Peer>>>,
    /// The connection on which a snapshot from an etcd member is arriving. There is at most one, because all such
    /// snapshots are written to the same file.
    snapshot_connection: RefCell<Weak<Peer>>,
    /// The send buffer. All peer connections share it, because they are flushed one at a time.
    output: RefCell<Vec<u8>>,
    metrics: Rc<PeerMetrics>,
}

/// One peer connection.
struct Peer {
    socket: Socket,
    /// The TLS session, or `None` for plaintext.
    session: Option<RefCell<Session>>,
    end: End,
    input: RefCell<Input>,
    /// Whether this connection is used for receiving peer messages. If so, it has its own read buffer; otherwise it
    /// uses the one shared with client connections. An accepted connection has this set from the start, and a dialled
    /// connection once it receives its first message.
    carries_messages: Cell<bool>,
    open: Cell<bool>,
    /// Whether the socket's send buffer was full, so that a background task is still writing the rest of the output.
    stalled: Cell<bool>,
    /// The snapshot that an etcd member is sending on this connection, if any.
    arriving: RefCell<IncomingSnapshot>,
}

impl Peers {
    /// Creates the peer networking state, with no connections yet. `own` holds this member's id and cluster id. `local`
    /// is the source address of outgoing connections, or `None` for any.
    pub fn new(own: Identity, metrics: Rc<PeerMetrics>, local: Option<IpAddr>) -> Peers {
        Peers {
            transport: RefCell::new(Transport::new(own)),
            dialler: Dialler::new(local),
            sockets: RefCell::default(),
            snapshot_connection: RefCell::default(),
            output: RefCell::default(),
            metrics,
        }
    }

    /// Feeds an event to the peer protocol's state machine, and executes the resulting actions, such as dialling,
    /// closing a connection or delivering a message to the Raft node. Returns whether a message was delivered.
    ///
    /// The closure `call` supplies the event. It receives the state machine, the node and the time in microseconds.
    fn drive(
        &self,
        reactor: &Rc<Reactor>,
        call: impl FnOnce(&mut Transport, &mut Node, u64),
    ) -> bool {
        let now_us = reactor.clock().now_us();
        let mut has_message = false;
        call(&mut self.transport.borrow_mut(), reactor.server().borrow_mut().node_mut(), now_us);
        // The closure ends each borrow at once. Some effects need the transport again: a spawned dial runs immediately.
        let next = || self.transport.borrow_mut().next_effect();
        while let Some(effect) = next() {
            match effect {
                Effect::Dial(dial) => runtime::spawn(connect(reactor.clone(), dial)).detach(),
                Effect::Close(end) => self.remove(end).iter().for_each(|peer| peer.abort()),
                Effect::Finish(end) => self.remove(end).iter().for_each(Peer::finish),
                Effect::Message(from, message) => {
                    has_message = true;
                    reactor.server().borrow_mut().receive_peer(from, message, now_us / 1000);
                }
                Effect::Piece(number, piece) => {
                    if let Some(peer) = self.get(End::Accepted(number)) {
                        peer.arriving.borrow_mut().chunk(piece);
                    }
                }
                Effect::State(number, state) => {
                    if let Some(peer) = self.get(End::Accepted(number)) {
                        peer.arriving.borrow_mut().end(number, state);
                    }
                }
                Effect::Measured(member, measure) => self.record(member, measure),
            }
        }
        has_message
    }

    fn get(&self, end: End) -> Option<Rc<Peer>> {
        self.sockets.borrow().get(&end).cloned()
    }

    fn remove(&self, end: End) -> Option<Rc<Peer>> {
        self.sockets.borrow_mut().remove(&end)
    }

    fn record(&self, NodeId(id): NodeId, measure: Measurement) {
        match measure {
            Measurement::ReceivedBytes(bytes) => self.metrics.received(id, bytes),
            Measurement::SentBytes(bytes) => self.metrics.sent(id, bytes),
            Measurement::RoundTripUs(us) => self.metrics.round_trip(id, us as f64 / 1e6),
            Measurement::ReceiveFailed => self.metrics.receive_failed(id),
            Measurement::DroppedTotal(total) => self.metrics.dropped(id, total),
            Measurement::Connected(true) => self.metrics.connected(id),
            Measurement::Connected(false) => self.metrics.disconnected(id),
            Measurement::IsEtcd(is_etcd) => self.metrics.is(id, is_etcd),
        }
    }

    /// Sends the server's pending messages to other members. Connections for latency-sensitive messages are flushed
    /// first.
    pub fn send(&self, reactor: &Rc<Reactor>) {
        let messages = reactor.server().borrow_mut().take_messages();
        for (to, message) in messages {
            self.transport.borrow_mut().send(reactor.server().borrow().node(), to, message);
        }
        let ready = self.transport.borrow().with_output();
        for peer in ready.into_iter().filter_map(|end| self.get(end)) {
            self.flush(reactor, &peer);
        }
    }

    /// Does the peer networking work of one event-loop iteration: picks up membership changes, runs the timers of the
    /// peer protocol, and sends pending messages.
    pub fn turn(&self, reactor: &Rc<Reactor>) {
        let have_changed = reactor.server().borrow_mut().take_peers_changed();
        self.drive(reactor, |transport, node, now_us| {
            // Update the members before the tick, so that it does not dial a member that was just removed.
            if have_changed {
                transport.set_members(node, now_us);
            }
            if transport.tick(node, now_us) {
                reactor.wake();
            }
        });
        self.send(reactor);
        // Sending may have produced responses or failures for the node, which acts on them in another turn.
        if self.drive(reactor, |transport, node, _| transport.collect_responses(node)) {
            reactor.wake();
        }
    }

    /// The time of the peer protocol's next timer, in milliseconds since the server started. [`Peers::turn`] must run
    /// again by then.
    pub fn next_deadline_ms(&self) -> u64 {
        self.transport.borrow().next_deadline_ms()
    }

    /// Starts serving a connection accepted on a peer listener.
    pub fn accept(&self, reactor: &Rc<Reactor>, socket: Socket, session: Option<Session>) {
        let end = self.transport.borrow_mut().accept(reactor.clock().now_us());
        // If the transport rejects the connection, dropping the socket closes it.
        if let Some(end) = end {
            self.open(reactor, Peer::new(socket, session, end));
        }
    }

    fn open(&self, reactor: &Rc<Reactor>, peer: Peer) {
        let peer = Rc::new(peer);
        self.sockets.borrow_mut().insert(peer.end, peer.clone());
        runtime::spawn(read_all(reactor.clone(), peer)).detach();
    }

    fn received(&self, reactor: &Rc<Reactor>, peer: &Rc<Peer>, data: Bytes) {
        // TLS on a plaintext listener would only look like garbage. The hint lets the error name the real cause.
        let hint = (peer.session.is_none() && looks_like_tls(&data)).then_some(SPEAKS_TLS);
        let has_message = self.drive(reactor, |transport, node, now_us| {
            transport.receive(node, peer.end, data, hint, now_us, unix_ms());
        });
        if has_message {
            peer.carries_messages.set(true);
        }
        reactor.wake();
    }

    /// Writes the received chunks of an etcd snapshot to disk. The connection is not read meanwhile.
    async fn write_snapshot_chunks(&self, reactor: &Rc<Reactor>, peer: &Rc<Peer>) {
        if peer.arriving.borrow().is_empty() {
            return;
        }
        // Move the state out of its cell, so that no borrow lasts across the write.
        let arriving = peer.arriving.take();
        // The reference is weak, so a connection that breaks during a transfer gives up the file by itself.
        let owner = self.snapshot_connection.borrow().upgrade();
        if reactor.is_sent_state() || owner.is_some_and(|owner| !Rc::ptr_eq(&owner, peer)) {
            // Another snapshot is in progress. The sender will retry.
            return self.lost(reactor, peer, "");
        }
        self.snapshot_connection.replace(Rc::downgrade(peer));
        reactor.server().borrow_mut().node_mut().note_snapshot_chunk();
        let (arriving, arrived) = match arriving.write(&reactor.database_path()).await {
            Ok(written) => written,
            Err(error) => {
                reactor.server().borrow_mut().node_mut().skip_rejoining();
                let error = format!("cannot store the snapshot from an etcd member: {error}");
                self.drive(reactor, |it, node, now_us| it.report_error(node, None, &error, now_us));
                return self.lost(reactor, peer, "");
            }
        };
        peer.arriving.replace(arriving);
        if let Some((from, message)) = arrived {
            self.snapshot_connection.take();
            reactor.server().borrow_mut().receive_peer(from, message, reactor.clock().now_ms());
            reactor.wake();
        }
    }

    /// Tells the peer protocol's state machine that the connection `peer` has failed or must be closed.
    fn lost(&self, reactor: &Rc<Reactor>, peer: &Rc<Peer>, reason: &str) {
        // Closing a connection also wakes its reader and writer, which must not report the loss again.
        if peer.open.get() {
            self.drive(reactor, |it, node, now_us| it.lost(node, peer.end, reason, now_us));
            reactor.wake();
        }
    }

    fn flush(&self, reactor: &Rc<Reactor>, peer: &Rc<Peer>) {
        // A stalled connection must send its remainder first, or the bytes would be out of order.
        if peer.stalled.get() || !peer.open.get() {
            return;
        }
        let mut output = self.output.borrow_mut();
        for _ in 0..FLUSH_ROUNDS_MAX {
            output.clear();
            self.transport.borrow_mut().take_output(peer.end, FLUSH_BYTES_MAX, &mut output);
            if output.is_empty() {
                return;
            }
            match peer.send(&mut output) {
                Sent::All => {}
                Sent::Part(len) => {
                    peer.stalled.set(true);
                    // The buffer is shared by all connections, so the task needs its own copy of the remainder.
                    let rest = output.split_off(len);
                    runtime::spawn(write_rest(reactor.clone(), peer.clone(), rest)).detach();
                    return;
                }
                Sent::Failed => {
                    return self.lost(reactor, peer, "the connection failed while sending");
                }
            }
        }
        // The round limit was reached, so output may be left for the next turn.
        reactor.wake();
    }
}

impl Peer {
    fn new(socket: Socket, session: Option<Session>, end: End) -> Peer {
        // An outbound connection usually only sends, so it gets its own buffer only when a message arrives on it.
        let carries_messages = Cell::new(matches!(end, End::Accepted(_)));
        Peer {
            socket,
            session: session.map(RefCell::new),
            end,
            input: RefCell::default(),
            carries_messages,
            open: Cell::new(true),
            stalled: Cell::new(false),
            arriving: RefCell::default(),
        }
    }

    /// The buffer that this connection reads into: its own if it receives peer messages, and otherwise the shared one.
    fn input<'a>(&'a self, reactor: &'a Reactor) -> &'a RefCell<Input> {
        if self.carries_messages.get() { &self.input } else { &reactor.clients.input }
    }

    /// Sends as much as possible without blocking. With TLS, a partial send replaces `data` with the encrypted rest.
    fn send(&self, data: &mut Vec<u8>) -> Sent {
        let Some(session) = &self.session else { return self.socket.send(data) };
        let session = &mut *session.borrow_mut();
        let sent = self.socket.send_encrypted(session, &[io::IoSlice::new(data)]);
        data.clear();
        session.take_output(data);
        sent
    }

    /// Closes the connection gracefully, after all its output is sent.
    fn finish(self: &Rc<Peer>) {
        self.open.set(false);
        if let Some(session) = &self.session {
            // Without a TLS close_notify, the response would look truncated.
            let (mut session, mut last) = (session.borrow_mut(), Vec::new());
            session.close();
            session.take_output(&mut last);
            let _ = self.socket.send(&last);
        }
        self.socket.shutdown(Shutdown::Write);
        // Keep reading for a moment: closing with unread input would reset the connection and could lose the last
        // bytes. The reference is weak, so the socket closes earlier if the other side closes first.
        let peer = Rc::downgrade(self);
        runtime::spawn(async move {
            runtime::sleep(LINGER).await;
            if let Some(peer) = peer.upgrade() {
                peer.abort();
            }
        })
        .detach();
    }

    /// Shuts down both directions immediately, which wakes the tasks waiting on the socket.
    fn abort(&self) {
        self.open.set(false);
        self.socket.shutdown(Shutdown::Both);
    }
}

async fn connect(reactor: Rc<Reactor>, dial: Dial) {
    let timeout = Duration::from_millis(HANDSHAKE_TIMEOUT_MS);
    let peers = reactor.peers();
    let end = End::Dialled(dial.id);
    match peers.dialler.connect(reactor.tls(), &dial.url, dial.choice, timeout).await {
        Ok((socket, session)) => {
            // The transport may have given up on this attempt meanwhile. Dropping the socket then closes it.
            if peers.transport.borrow_mut().connected(dial.id, reactor.clock().now_us()) {
                peers.open(&reactor, Peer::new(socket, session, end));
            }
        }
        Err(error) => {
            peers.drive(&reactor, |transport, node, now_us| match error.kind() {
                // Unlike a timeout, a refusal suggests that the member's process has exited, which allows a fast
                // failover.
                io::ErrorKind::ConnectionRefused => transport.refused(node, &dial, now_us),
                _ => transport.lost(node, end, &error.to_string(), now_us),
            });
        }
    }
    reactor.wake();
}

async fn read_all(reactor: Rc<Reactor>, peer: Rc<Peer>) {
    if let Some(session) = &peer.session {
        return read_tls(&reactor, &peer, session).await;
    }
    loop {
        let read = poll_fn(|context| {
            let fill = |window: &mut [u8]| peer.socket.poll_read(context, window);
            peer.input(&reactor).borrow_mut().poll_fill(fill)
        });
        match read.await {
            Ok(data) if data.is_empty() => {
                return reactor.peers().lost(
                    &reactor,
                    &peer,
                    "the other side closed the connection",
                );
            }
            Ok(data) => {
                let filled = data.len() >= READ_WINDOW_MIN_BYTES;
                if peer.open.get() {
                    reactor.peers().received(&reactor, &peer, data);
                    reactor.peers().write_snapshot_chunks(&reactor, &peer).await;
                }
                if filled {
                    // More data may be ready. Let other connections and the event loop run first.
                    futures_lite::future::yield_now().await;
                }
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return reactor.peers().lost(&reactor, &peer, &error.to_string()),
        }
    }
}

async fn read_tls(reactor: &Rc<Reactor>, peer: &Rc<Peer>, session: &RefCell<Session>) {
    loop {
        let take = |data, _| {
            if peer.open.get() {
                reactor.peers().received(reactor, peer, data);
            }
        };
        let read = tls::read(
            &peer.socket,
            session,
            (&reactor.tls().ciphertext, usize::MAX),
            peer.input(reactor),
            take,
        )
        .await;
        reactor.peers().write_snapshot_chunks(reactor, peer).await;
        match read {
            ReadOutcome::Some { filled: true } => futures_lite::future::yield_now().await,
            ReadOutcome::Some { filled: false } => {}
            ReadOutcome::End => {
                return reactor.peers().lost(reactor, peer, "the other side closed the connection");
            }
            ReadOutcome::Failed(error) => return reactor.peers().lost(reactor, peer, &error),
        }
    }
}

async fn write_rest(reactor: Rc<Reactor>, peer: Rc<Peer>, rest: Vec<u8>) {
    let mut done = 0;
    while let Some(data) = rest.get(done..).filter(|data| !data.is_empty()) {
        match poll_fn(|context| peer.socket.poll_write(context, data)).await {
            Ok(written) => {
                done += written;
                // Progress counts as a sign of life, because a ping may be stuck behind this output.
                reactor
                    .peers()
                    .transport
                    .borrow_mut()
                    .progressed(peer.end, reactor.clock().now_us());
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => {
                peer.stalled.set(false);
                return reactor.peers().lost(&reactor, &peer, &error.to_string());
            }
        }
    }
    peer.stalled.set(false);
    // Output that was queued during the stall is flushed in the next turn.
    reactor.wake();
}
