//! Sockets between members: what `peer` wants dialled is dialled, what it has to say is sent once a
//! turn, and what arrives is handed to the server. For a member to which no connection from here is up, the one that it
//! dialled is used.
//!
//! Sending: before the server applies what is committed, and again after its turn, while the log's own
//! write is on its way and before clients are answered; urgent lanes first. What a socket does not take at once is left to a task.
//! Receiving: each connection that brings messages reads into a chunk of its own. Entries stay in memory as
//! slices of it, and so hold little besides entries.
//!
//! This file decides nothing about the bytes.

use crate::node::{Class, PeerMessage, SnapshotMessage};
use crate::peer::etcd::{self, Told};
use crate::peer::limits::{COMPLAINT_INTERVAL_MS, GREETING_TIMEOUT_MS, INBOUND_MAX};
use crate::peer::{Arrived, Dial, Event, Hello, Identity, Inbound, LaneId, Links, Refusal, Roster};
use crate::raft::{LogIndex, NodeId};
use crate::shell::limits::{FLUSH_BYTES_MAX, FLUSH_ROUNDS_MAX, LINGER, READ_WINDOW_MIN_BYTES};
use crate::shell::network::arriving::Arriving;
use crate::shell::network::dial::Dialler;
use crate::shell::network::peer_metrics::PeerMetrics;
use crate::shell::network::socket::{Input, Sent, Socket};
use crate::shell::network::tls::{self, Arrival, SPEAKS_TLS, looks_like_tls};
use crate::shell::reactor::Core;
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
    own: NodeId,
    links: RefCell<Links>,
    dialler: Dialler,
    dialled: RefCell<BTreeMap<LaneId, Rc<Peer>>>,
    accepted: RefCell<BTreeMap<u64, Rc<Peer>>>,
    numbers: Cell<u64>,
    /// Accepted connections with something to send.
    answering: RefCell<Vec<Rc<Peer>>>,
    /// The connection on which the state of an etcd member arrives. There is only one file for it.
    brings_state: RefCell<Weak<Peer>>,
    /// What one connection sends; one buffer for all.
    output: RefCell<Vec<u8>>,
    /// No line about strangers before.
    complain_us: Cell<u64>,
    /// The removal after which connections of those who are none of us were ended.
    ended_after: Cell<LogIndex>,
    /// The oldest version of the protocol that will do.
    minimum: Cell<u16>,
    metrics: Rc<PeerMetrics>,
}

/// One connection.
struct Peer {
    socket: Socket,
    /// With TLS.
    session: Option<RefCell<Session>>,
    end: End,
    input: RefCell<Input>,
    /// Whether what is read goes to `input`, and not where all connections read.
    brings_messages: Cell<bool>,
    open: Cell<bool>,
    /// A task is writing what the socket did not take.
    stalled: Cell<bool>,
    /// The state of an etcd member.
    arriving: RefCell<Arriving>,
}

enum End {
    Dialled(LaneId),
    Accepted { number: u64, inbound: RefCell<Inbound> },
}

impl Peers {
    /// `local`: source address of connections to others. `None` for any.
    pub fn new(own: Identity, metrics: Rc<PeerMetrics>, local: Option<IpAddr>) -> Peers {
        Peers {
            own: own.member,
            links: RefCell::new(Links::new(own)),
            dialler: Dialler::new(local),
            dialled: RefCell::default(),
            accepted: RefCell::default(),
            numbers: Cell::new(1),
            answering: RefCell::default(),
            brings_state: RefCell::default(),
            output: RefCell::default(),
            complain_us: Cell::new(0),
            ended_after: Cell::default(),
            minimum: Cell::default(),
            metrics,
        }
    }

    /// Sends what the server has for other members, the urgent lanes first.
    pub fn send(&self, core: &Rc<Core>) {
        let messages = core.server().borrow_mut().take_messages();
        let mut links = self.links.borrow_mut();
        for (to, message) in messages {
            if to == etcd::ASKER {
                self.answer_question(core, &message);
                continue;
            }
            if self.conclude(&message) {
                continue;
            }
            let class = links.lane_of(to, &message);
            let back = if links.is_up(to, class) { None } else { self.way_back(to, class) };
            match back {
                Some(peer) => {
                    let dropped = peer.inbound().map_or(0, |back| back.borrow_mut().send(message));
                    links.dropped(to, class, dropped);
                    self.answer(peer);
                }
                None => links.send(to, message),
            }
        }
        let mut ready = Vec::new();
        links.with_output(&mut ready);
        drop(links);
        for id in ready {
            let peer = self.dialled.borrow().get(&id).cloned();
            if let Some(peer) = peer {
                self.flush(core, &peer);
            }
        }
        for peer in self.answering.take() {
            self.flush(core, &peer);
        }
    }

    /// Gives an etcd member the node's answer, if it still waits for it.
    fn answer_question(&self, core: &Core, message: &PeerMessage) {
        let number = etcd::connection_of(message);
        let peer = number.and_then(|number| self.accepted.borrow().get(&number).cloned());
        if let Some(peer) = peer
            && let Some(inbound) = peer.inbound()
        {
            let keys_of = |lease| core.server().borrow().node().keys_of_lease(lease);
            inbound.borrow_mut().hear(message, &keys_of);
            self.answer(peer.clone());
        }
    }

    /// Answers the connection on which an etcd member has sent its state, if the message is for one.
    fn conclude(&self, message: &PeerMessage) -> bool {
        let (transfer, is_taken) = match message {
            PeerMessage::Snapshot(SnapshotMessage::Complete { transfer }) => (transfer, true),
            PeerMessage::Snapshot(SnapshotMessage::Over { transfer }) => (transfer, false),
            _ => return false,
        };
        let peer = self.accepted.borrow().get(transfer).cloned();
        let Some(peer) = peer else { return false };
        let waits = peer.inbound().is_some_and(|inbound| inbound.borrow_mut().conclude(is_taken));
        if waits {
            self.answer(peer);
        }
        waits
    }

    /// The connection that a member has dialled for such messages.
    fn way_back(&self, to: NodeId, class: Class) -> Option<Rc<Peer>> {
        let leads_there = |peer: &&Rc<Peer>| {
            peer.inbound().is_some_and(|inbound| inbound.borrow().leads_to(to, class))
        };
        self.accepted.borrow().values().find(leads_there).cloned()
    }

    fn is_dialled_by(&self, member: NodeId) -> bool {
        let accepted = self.accepted.borrow();
        let mut inbound = accepted.values().filter_map(|peer| peer.inbound());
        inbound.any(|inbound| inbound.borrow().sender() == Some(member))
    }

    /// Has an accepted connection flushed soon.
    fn answer(&self, peer: Rc<Peer>) {
        let mut answering = self.answering.borrow_mut();
        if !answering.iter().any(|other| Rc::ptr_eq(other, &peer)) {
            answering.push(peer);
        }
    }

    /// Sends what the server's turn has made, and keeps the links going.
    pub fn turn(&self, core: &Rc<Core>) {
        let now_us = core.clock().now_us();
        let mut links = self.links.borrow_mut();
        let members = core.server().borrow_mut().take_peers();
        if let Some(members) = members {
            let server = core.server().borrow();
            server.node().applier.cluster.removed().for_each(|id| self.metrics.is(id, None));
            links.set_members(members.iter().map(|(id, urls)| (*id, &urls[..])), now_us);
            if let Some(own) = server.node().applier.cluster.member(self.own.0) {
                links.set_own_urls(&own.peer_urls);
            }
        }
        let minimum = core.server().borrow().node().minimum_peer_version();
        links.set_minimum(minimum, now_us);
        let mut dials = Vec::new();
        links.tick(now_us, &mut dials);
        let closing: Vec<LaneId> = links.drain_closing().collect();
        drop(links);
        for dial in dials {
            runtime::spawn(connect(core.clone(), dial)).detach();
        }
        for id in closing {
            if let Some(peer) = self.dialled.borrow_mut().remove(&id) {
                peer.abort();
            }
        }
        self.send(core);
        let said = self.links.borrow_mut().take_said();
        for (from, message) in said {
            self.take(core, from, message);
            core.wake();
        }
        self.end_silent(core, now_us);
        self.end_old(core, minimum);
        self.end_removed(core);
        self.report(core);
    }

    /// When `turn` has to be called at the latest, in milliseconds.
    pub fn next_deadline_ms(&self) -> u64 {
        let deadline_us = self.links.borrow().next_deadline_us();
        if deadline_us == u64::MAX { u64::MAX } else { deadline_us.div_ceil(1000) }
    }

    /// Another member, or one who asks, has dialled.
    pub fn accept(&self, core: &Rc<Core>, socket: Socket, session: Option<Session>) {
        if self.accepted.borrow().len() >= INBOUND_MAX {
            // It is closed by being dropped.
            return;
        }
        let number = self.numbers.replace(self.numbers.get() + 1);
        let inbound = RefCell::new(Inbound::new(core.clock().now_us()));
        let end = End::Accepted { number, inbound };
        let peer = Rc::new(Peer::new(socket, session, end));
        self.accepted.borrow_mut().insert(number, peer.clone());
        runtime::spawn(read_all(core.clone(), peer)).detach();
    }

    fn received(&self, core: &Rc<Core>, peer: &Rc<Peer>, data: Bytes) {
        let now_us = core.clock().now_us();
        match &peer.end {
            End::Dialled(id) => {
                self.metrics.received(id.member.0, data.len());
                let mut messages = Vec::new();
                let received = self.links.borrow_mut().receive(*id, data, now_us, &mut messages);
                for message in messages {
                    peer.brings_messages.set(true);
                    self.take(core, id.member, message);
                }
                match received {
                    Ok(Some(round_trip_us)) if id.lane == Class::Urgent => {
                        self.metrics.round_trip(id.member.0, round_trip_us as f64 / 1e6);
                    }
                    Ok(_) => {}
                    Err(_) => self.lost(core, peer, "refused"),
                }
            }
            End::Accepted { number, inbound, .. } => {
                let length = data.len();
                let speaks_tls = looks_like_tls(&data);
                let mut arrived = Vec::new();
                let received = {
                    let server = core.server().borrow();
                    let applier = &server.node().applier;
                    let cluster = &applier.cluster;
                    let is_removal_settled = server.node().settled_removal().is_some();
                    let minimum = server.node().minimum_peer_version();
                    let told = Told {
                        cluster_version: &applier.cluster_version,
                        is_downgrading: applier.downgrade.is_some(),
                        has_leader: server.node().leadership().leader.is_some(),
                        leads: server.node().raft().is_leader(),
                        revision: applier.mvcc.current_revision(),
                        compacted: applier.mvcc.compact_revision(),
                        connection: *number,
                        wall_ms: unix_ms(),
                    };
                    let own = self.own;
                    let roster = Roster { own, cluster, is_removal_settled, minimum, told };
                    inbound.borrow_mut().receive(data, roster, now_us, &mut arrived)
                };
                let from = inbound.borrow().sender();
                if let Some(from) = from {
                    self.metrics.received(from.0, length);
                }
                for arrived in arrived {
                    match arrived {
                        Arrived::Question(message) => self.take(core, etcd::ASKER, message),
                        Arrived::Piece(piece) => peer.arriving.borrow_mut().piece(piece),
                        Arrived::State(state) => peer.arriving.borrow_mut().end(*number, state),
                        arrived => self.arrived(core, *number, from, arrived),
                    }
                }
                if let Err(error) = received {
                    let hint = speaks_tls && from.is_none() && peer.session.is_none();
                    let error = if hint { SPEAKS_TLS.to_owned() } else { error.to_string() };
                    self.complain(core, from, &error);
                    return self.lost(core, peer, "");
                }
                self.answer(peer.clone());
            }
        }
        core.wake();
    }

    fn take(&self, core: &Core, from: NodeId, message: PeerMessage) {
        let is_etcd = match message {
            PeerMessage::IsEtcd { .. } => Some(true),
            PeerMessage::Supports { .. } => Some(false),
            _ => None,
        };
        if is_etcd.is_some() && self.knows(core, from) {
            self.metrics.is(from.0, is_etcd);
        }
        let now_ms = core.clock().now_ms();
        core.server().borrow_mut().receive_peer(from, message, now_ms);
    }

    fn arrived(&self, core: &Rc<Core>, number: u64, from: Option<NodeId>, arrived: Arrived) {
        match arrived {
            Arrived::Message(message) => {
                if let Some(from) = from {
                    self.take(core, from, message);
                }
            }
            Arrived::Greeting(greeting) => {
                // What a member dialled before is over, even if its end was not heard.
                self.end_greeted(core, |other, older| {
                    other != number && (older.from, older.lane) == (greeting.from, greeting.lane)
                });
                self.note_connection(core, greeting.from);
            }
            Arrived::Refused(greeting, refusal) => {
                let reason = match refusal {
                    Refusal::Version(_) => format!(
                        "refused: its release is too old for the cluster (peer protocol version {}); upgrade it",
                        greeting.version
                    ),
                    other => format!("refused: {other}"),
                };
                self.complain(core, Some(greeting.from), &reason);
            }
            // They do not come from a member that is known.
            Arrived::Question(_) | Arrived::Piece(_) | Arrived::State(_) => {}
        }
    }

    /// Writes what has come of a state. Meanwhile no more is read.
    async fn keep_state(&self, core: &Rc<Core>, peer: &Rc<Peer>) {
        if peer.arriving.borrow().is_empty() {
            return;
        }
        let arriving = peer.arriving.take();
        let owner = self.brings_state.borrow().upgrade();
        if core.is_sent_state() || owner.is_some_and(|owner| !Rc::ptr_eq(&owner, peer)) {
            // The sender tries again.
            return self.lost(core, peer, "");
        }
        self.brings_state.replace(Rc::downgrade(peer));
        let (arriving, arrived) = match arriving.write(&core.database_path()).await {
            Ok(written) => written,
            Err(error) => {
                self.complain(
                    core,
                    None,
                    &format!("cannot store the state of an etcd member: {error}"),
                );
                return self.lost(core, peer, "");
            }
        };
        peer.arriving.replace(arriving);
        if let Some((from, message)) = arrived {
            self.brings_state.take();
            self.take(core, from, message);
            core.wake();
        }
    }

    /// Counts a member as connected while urgent messages can be sent to it, on whichever connection.
    fn note_connection(&self, core: &Rc<Core>, member: NodeId) {
        let is_up = self.links.borrow().is_up(member, Class::Urgent);
        if is_up || self.way_back(member, Class::Urgent).is_some() {
            if self.knows(core, member) {
                self.metrics.connected(member.0);
            }
        } else {
            self.metrics.disconnected(member.0);
        }
    }

    /// Whether it is a member: strangers can name any id, and there is a metric for each.
    fn knows(&self, core: &Core, id: NodeId) -> bool {
        core.server().borrow().node().applier.cluster.member(id.0).is_some()
    }

    /// One line about who does not belong here, and no more for a while.
    fn complain(&self, core: &Core, from: Option<NodeId>, error: &str) {
        let now_us = core.clock().now_us();
        if let Some(from) = from.filter(|from| self.knows(core, *from)) {
            self.metrics.receive_failed(from.0);
        }
        if self.complain_us.get() <= now_us {
            self.complain_us.set(now_us + COMPLAINT_INTERVAL_MS * 1000);
            tracing::warn!(
                local_member_id = format!("{:x}", self.own.0),
                remote_peer_id = from.map_or_else(String::new, |from| format!("{:x}", from.0)),
                error,
                "closed a connection from a peer"
            );
        }
    }

    /// The socket has failed, or must be given up.
    fn lost(&self, core: &Rc<Core>, peer: &Rc<Peer>, reason: &str) {
        if !peer.open.get() {
            return;
        }
        peer.abort();
        match &peer.end {
            End::Dialled(id) => {
                self.dialled.borrow_mut().remove(id);
                self.links.borrow_mut().failed(*id, reason, core.clock().now_us());
            }
            End::Accepted { number, inbound } => {
                self.accepted.borrow_mut().remove(number);
                let inbound = inbound.borrow();
                if let Some(greeting) = inbound.greeting() {
                    self.note_connection(core, greeting.from);
                    if inbound.has_sent() {
                        core.server().borrow_mut().unreachable(greeting.from);
                    }
                }
            }
        }
        core.wake();
    }

    fn flush(&self, core: &Rc<Core>, peer: &Rc<Peer>) {
        if peer.stalled.get() || !peer.open.get() {
            return;
        }
        for _ in 0..FLUSH_ROUNDS_MAX {
            let mut output = self.output.borrow_mut();
            output.clear();
            match &peer.end {
                End::Dialled(id) => {
                    self.links.borrow_mut().take_output(*id, FLUSH_BYTES_MAX, &mut output);
                    if !output.is_empty() {
                        self.metrics.sent(id.member.0, output.len());
                    }
                }
                End::Accepted { inbound, .. } => {
                    let mut inbound = inbound.borrow_mut();
                    inbound.take_output(FLUSH_BYTES_MAX, &mut output);
                    if let Some(greeting) = inbound.greeting().filter(|_| !output.is_empty()) {
                        self.metrics.sent(greeting.from.0, output.len());
                    }
                }
            }
            if output.is_empty() {
                drop(output);
                return self.finish_if_over(peer);
            }
            match peer.send(&mut output) {
                Sent::All => {}
                Sent::Part(len) => {
                    peer.stalled.set(true);
                    let rest = output.split_off(len);
                    runtime::spawn(write_rest(core.clone(), peer.clone(), rest)).detach();
                    return;
                }
                Sent::Failed => {
                    drop(output);
                    return self.lost(core, peer, "the connection failed while sending");
                }
            }
        }
        if peer.inbound().is_some() {
            self.answer(peer.clone());
        }
        core.wake();
    }

    /// Ends a connection whose last word has been sent.
    fn finish_if_over(&self, peer: &Rc<Peer>) {
        let End::Accepted { number, inbound } = &peer.end else { return };
        if !inbound.borrow().is_over() {
            return;
        }
        self.accepted.borrow_mut().remove(number);
        peer.open.set(false);
        if let Some(session) = &peer.session {
            // Without the closing message of TLS, the answer looks cut off.
            let (mut session, mut last) = (session.borrow_mut(), Vec::new());
            session.close();
            session.take_output(&mut last);
            let _ = peer.socket.send(&last);
        }
        peer.socket.shutdown(Shutdown::Write);
        let peer = Rc::downgrade(peer);
        runtime::spawn(async move {
            runtime::sleep(LINGER).await;
            if let Some(peer) = peer.upgrade() {
                peer.abort();
            }
        })
        .detach();
    }

    fn end_silent(&self, core: &Rc<Core>, now_us: u64) {
        let mut silent = Vec::new();
        for peer in self.accepted.borrow().values() {
            let Some(inbound) = peer.inbound() else { continue };
            let mut inbound = inbound.borrow_mut();
            inbound.tick_etcd(now_us, &core.server().borrow().node().applier.cluster);
            if inbound.tick(now_us).is_err() {
                silent.push(peer.clone());
            } else if inbound.has_output() && !peer.stalled.get() {
                self.answer(peer.clone());
            }
        }
        for peer in silent {
            self.lost(core, &peer, "");
        }
    }

    /// Who speaks only an older version than the cluster now needs dials again when its connection has ended, and is told
    /// then.
    fn end_old(&self, core: &Rc<Core>, minimum: u16) {
        if self.minimum.replace(minimum) == minimum {
            return;
        }
        self.end_greeted(core, |_, greeting| greeting.version < minimum);
    }

    /// Who was removed dials again when its connection has ended, and is told then.
    fn end_removed(&self, core: &Rc<Core>) {
        let settled = core.server().borrow().node().settled_removal();
        if settled.is_none_or(|index| self.ended_after.replace(index) == index) {
            return;
        }
        self.end_greeted(core, |_, greeting| {
            core.server().borrow().node().applier.cluster.is_removed(greeting.from.0)
        });
    }

    /// Ends the connections of others, by number, that began with such a greeting.
    fn end_greeted(&self, core: &Rc<Core>, is_over: impl Fn(u64, Hello) -> bool) {
        let is_over = |(number, peer): &(&u64, &Rc<Peer>)| {
            let greeting = peer.inbound().and_then(|inbound| inbound.borrow().greeting());
            greeting.is_some_and(|greeting| is_over(**number, greeting))
        };
        let accepted = self.accepted.borrow();
        let over: Vec<_> = accepted.iter().filter(is_over).map(|(_, peer)| peer.clone()).collect();
        drop(accepted);
        for peer in over {
            self.lost(core, &peer, "");
        }
    }

    /// Tells the log and the node what became of the links.
    fn report(&self, core: &Rc<Core>) {
        let events: Vec<Event> = self.links.borrow_mut().drain_events().collect();
        if events.is_empty() {
            return;
        }
        let hex = |id: NodeId| format!("{:x}", id.0);
        for event in events {
            match event {
                Event::Active { member, lane: Class::Urgent } => {
                    self.note_connection(core, member);
                    core.server().borrow_mut().set_linked(member, true);
                    tracing::info!(peer_id = hex(member), "peer became active");
                }
                Event::Active { .. } => {}
                Event::Inactive { member, lane, reason } => {
                    if lane == Class::Urgent {
                        core.server().borrow_mut().set_linked(member, false);
                        self.note_connection(core, member);
                        tracing::warn!(
                            peer_id = hex(member),
                            error = reason,
                            "peer became inactive (message send to peer failed)"
                        );
                    }
                    core.server().borrow_mut().unreachable(member);
                }
                Event::Unreachable { member, url, reason } => {
                    tracing::warn!(
                        remote_peer_id = hex(member),
                        remote_peer_urls = url,
                        error = reason,
                        "cannot reach a peer; trying again"
                    );
                    core.server().borrow_mut().cannot_reach(member);
                }
                Event::Removed { by } => {
                    let now_ms = core.clock().now_ms();
                    core.server().borrow_mut().receive_peer(by, PeerMessage::Gone, now_ms);
                }
            }
        }
        for (member, _, counters) in self.links.borrow().members() {
            self.metrics.dropped(member.0, counters.dropped);
        }
        core.wake();
    }
}

impl Peer {
    fn new(socket: Socket, session: Option<Session>, end: End) -> Peer {
        let brings_messages = Cell::new(matches!(end, End::Accepted { .. }));
        Peer {
            socket,
            session: session.map(RefCell::new),
            end,
            input: RefCell::default(),
            brings_messages,
            open: Cell::new(true),
            stalled: Cell::new(false),
            arriving: RefCell::default(),
        }
    }

    /// Of a connection that the other end has dialled.
    fn inbound(&self) -> Option<&RefCell<Inbound>> {
        match &self.end {
            End::Accepted { inbound, .. } => Some(inbound),
            End::Dialled(_) => None,
        }
    }

    /// Where it reads to.
    fn input<'a>(&'a self, core: &'a Core) -> &'a RefCell<Input> {
        if self.brings_messages.get() { &self.input } else { &core.input }
    }

    /// Sends what the socket takes now. With TLS, `data` is what goes over the wire afterwards.
    fn send(&self, data: &mut Vec<u8>) -> Sent {
        if let Some(session) = &self.session
            && session.borrow_mut().seal(data).is_err()
        {
            return Sent::Failed;
        }
        self.socket.send(data)
    }

    /// Ends both directions now; tasks that wait for the socket see its end.
    fn abort(&self) {
        self.open.set(false);
        self.socket.shutdown(Shutdown::Both);
    }
}

async fn connect(core: Rc<Core>, dial: Dial) {
    let timeout = Duration::from_millis(GREETING_TIMEOUT_MS);
    let peers = core.peers();
    let id = dial.id;
    let made = peers.dialler.connect(&core, &dial.url, dial.choice, timeout).await;
    let now_us = core.clock().now_us();
    match made {
        Ok((socket, session)) => {
            if peers.links.borrow_mut().connected(id, now_us) {
                let peer = Rc::new(Peer::new(socket, session, End::Dialled(id)));
                peers.dialled.borrow_mut().insert(id, peer.clone());
                runtime::spawn(read_all(core.clone(), peer)).detach();
            }
        }
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            if peers.links.borrow_mut().refused(&dial, now_us) && !peers.is_dialled_by(id.member) {
                core.server().borrow_mut().has_ended(id.member, core.clock().now_ms());
            }
        }
        Err(error) => peers.links.borrow_mut().failed(id, &error.to_string(), now_us),
    }
    core.wake();
}

async fn read_all(core: Rc<Core>, peer: Rc<Peer>) {
    if let Some(session) = &peer.session {
        return read_sealed(&core, &peer, session).await;
    }
    loop {
        let read = poll_fn(|context| {
            let fill = |window: &mut [u8]| peer.socket.poll_read(context, window);
            peer.input(&core).borrow_mut().poll_fill(fill)
        });
        match read.await {
            Ok(data) if data.is_empty() => {
                return core.peers().lost(&core, &peer, "the other side closed the connection");
            }
            Ok(data) => {
                let filled = data.len() >= READ_WINDOW_MIN_BYTES;
                if peer.open.get() {
                    core.peers().received(&core, &peer, data);
                    core.peers().keep_state(&core, &peer).await;
                }
                if filled {
                    futures_lite::future::yield_now().await;
                }
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return core.peers().lost(&core, &peer, &error.to_string()),
        }
    }
}

async fn read_sealed(core: &Rc<Core>, peer: &Rc<Peer>, session: &RefCell<Session>) {
    loop {
        let take = |data| {
            if peer.open.get() {
                core.peers().received(core, peer, data);
            }
        };
        let read =
            tls::read(&peer.socket, session, &core.tls().sealed, peer.input(core), take).await;
        core.peers().keep_state(core, peer).await;
        match read {
            Arrival::Some { filled: true } => futures_lite::future::yield_now().await,
            Arrival::Some { filled: false } => {}
            Arrival::End => {
                return core.peers().lost(core, peer, "the other side closed the connection");
            }
            Arrival::Failed(error) => return core.peers().lost(core, peer, &error),
        }
    }
}

async fn write_rest(core: Rc<Core>, peer: Rc<Peer>, rest: Vec<u8>) {
    let mut done = 0;
    while let Some(data) = rest.get(done..).filter(|data| !data.is_empty()) {
        match poll_fn(|context| peer.socket.poll_write(context, data)).await {
            Ok(written) => {
                done += written;
                if let End::Dialled(id) = peer.end {
                    core.peers().links.borrow_mut().progressed(id, core.clock().now_us());
                }
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => {
                peer.stalled.set(false);
                return core.peers().lost(&core, &peer, &error.to_string());
            }
        }
    }
    peer.stalled.set(false);
    if peer.inbound().is_some() {
        core.peers().answer(peer);
    }
    core.wake();
}
