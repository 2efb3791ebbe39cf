//! Simulated TCP between members, and the sockets of their transports.
//!
//! A connection delivers its bytes in order, in chunks of any size, possibly late or never. A cut link drops packets,
//! and the sender retransmits them with exponential backoff. A host without a process refuses connections, unless the
//! whole host is down.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use ringd::node::PeerMessage;
use ringd::peer::{Dial, Effect, End};
use ringd::raft::NodeId;
use rustc_hash::FxHashMap;

use crate::committed::Check;
use crate::member::Input;
use crate::params::Params;
use crate::trace::{self, What};
use crate::world::{Event, World};

/// Minimum and maximum retransmission timeout.
const RESEND_US: (u64, u64) = (200_000, 3_200_000);
/// Maximum bytes that a member sends in one write.
const SEND_BYTES: usize = 64 << 10;

/// Identifies one end of a connection. The IDs of the two ends differ only in the lowest bit.
pub type SocketId = u64;

pub enum Packet {
    Connect,
    Accepted,
    Refused,
    Bytes(Bytes),
    Closed,
}

struct Socket {
    host: u64,
    remote: u64,
    is_open: bool,
    /// The handle by which the member's peer transport refers to this socket. For an incoming connection, it is `None`
    /// until the transport has accepted the connection.
    end: Option<End>,
    /// The outgoing connection attempt on this socket, for as long as the other side has neither accepted nor refused
    /// it.
    dial: Option<Dial>,
    /// Whether the member at either end of the connection runs ringd 0.1.0.
    is_older: bool,
    /// Packets in transit to this socket, each with its arrival time. The simulator's event queue holds an arrival
    /// event only for the first of them.
    coming: VecDeque<(u64, Packet)>,
    resend_us: u64,
}

#[derive(Default)]
pub struct Net {
    sockets: FxHashMap<SocketId, Socket>,
    next: SocketId,
    /// Directed links (from, to) that drop all packets.
    pub cut: BTreeSet<(u64, u64)>,
    /// A directed link, and the time that it adds to each packet.
    pub slow: Option<((u64, u64), u64)>,
    /// Directed links on which a firewall refuses new connections.
    pub firewalled: BTreeSet<(u64, u64)>,
    /// All new connections between members are refused until this time, because a simulated proxy between them is
    /// restarting.
    proxy_down_until_us: u64,
    /// Hosts that are down and do not respond to any packet.
    pub silent: BTreeSet<u64>,
    /// Maps each directed link (from, to) to the send time and the delay of its latest packet, so that packets sent at
    /// the same time get the same delay.
    delays: FxHashMap<(u64, u64), (u64, u64)>,
}

impl World {
    // The network.

    fn dial(&mut self, from: u64, dial: Dial) {
        let (id, end) = (self.net.next, End::Dialled(dial.id));
        // The host 0 refuses every connection.
        let to = self.host_at(&dial.url).unwrap_or(0);
        self.net.next += 2;
        let is_older = self.members[&from].level_max == 1;
        let socket = |host, remote| Socket {
            host,
            remote,
            is_open: false,
            end: None,
            dial: None,
            is_older,
            coming: VecDeque::new(),
            resend_us: RESEND_US.0,
        };
        let own = Socket { is_open: true, end: Some(end), dial: Some(dial), ..socket(from, to) };
        self.net.sockets.extend([(id, own), (id + 1, socket(to, from))]);
        self.process(from).sockets.insert(end, id);
        self.transmit(id, Packet::Connect);
    }

    fn transmit(&mut self, from: SocketId, packet: Packet) {
        let Some(socket) = self.net.sockets.get_mut(&(from ^ 1)) else { return };
        let Params { delay_us: (least, most), late, .. } = self.params;
        let delay = self.net.delays.entry((socket.remote, socket.host)).or_default();
        if delay.0 != self.now_us {
            *delay = (self.now_us, self.network.between(least, most));
        }
        let slow = self.net.slow.filter(|(link, _)| *link == (socket.remote, socket.host));
        let mut at_us = self.now_us + delay.1 + slow.map_or(0, |(_, us)| us);
        if !self.is_healed && self.network.permille(late) {
            *self.counts.entry("packets late").or_default() += 1;
            at_us += self.network.around(2_000_000);
        }
        socket.coming.push_back((at_us, packet));
        if socket.coming.len() == 1 {
            self.plan(at_us, 0, Event::Arrive(from ^ 1));
        }
    }

    /// Ends the delay of the slow link, also for the packets in transit.
    pub fn speed_up_link(&mut self) {
        let link = self.net.slow.take().map(|(link, _)| link);
        for id in self.sockets_where(|it| link == Some((it.remote, it.host))) {
            let socket = self.net.sockets.get_mut(&id).expect("it was listed");
            socket.coming.iter_mut().for_each(|(at_us, _)| *at_us = self.now_us);
            self.arrive(id);
        }
    }

    pub fn arrive(&mut self, id: SocketId) {
        while let Some(socket) = self.net.sockets.get_mut(&id)
            && let Some(&(at_us, _)) = socket.coming.front()
        {
            let (from, to) = (socket.remote, socket.host);
            if at_us > self.now_us {
                return self.plan(at_us, 0, Event::Arrive(id));
            }
            if self.net.cut.contains(&(from, to)) || self.net.silent.contains(&to) {
                let at_us = self.now_us + socket.resend_us;
                socket.resend_us = (2 * socket.resend_us).min(RESEND_US.1);
                return self.plan(at_us, 0, Event::Arrive(id));
            }
            socket.resend_us = RESEND_US.0;
            match socket.coming.pop_front().expect("it was looked at").1 {
                Packet::Connect => self.accept(id, from, to),
                packet if socket.is_open => {
                    if matches!(packet, Packet::Bytes(_)) {
                        self.note_contact(from, to);
                    }
                    self.input(to, Input::Peer(id, packet));
                }
                _ => self.transmit(id, Packet::Closed),
            }
        }
    }

    fn accept(&mut self, id: SocketId, from: u64, to: u64) {
        if let Some(member) = self.members.get_mut(&to)
            && let Some(waiting) = &mut member.waiting
        {
            waiting.1.greeted(member.clock.ms(self.now_us));
            return self.transmit(id, Packet::Closed);
        }
        let member = self.members.get(&to).filter(|member| member.process.is_some());
        let is_refused =
            self.net.firewalled.contains(&(from, to)) || self.now_us < self.net.proxy_down_until_us;
        let Some(member) = member.filter(|_| !is_refused) else {
            return self.transmit(id, Packet::Refused);
        };
        for at in [id - 1, id] {
            let socket = self.net.sockets.get_mut(&at).expect("both ends are removed together");
            socket.is_open |= at == id;
            socket.is_older |= member.level_max == 1;
        }
        self.transmit(id, Packet::Accepted);
        self.input(to, Input::Peer(id, Packet::Connect));
    }

    fn close(&mut self, id: SocketId) {
        let Some(socket) = self.net.sockets.get_mut(&id) else { return };
        socket.is_open = false;
        let is_silent = self.net.silent.contains(&socket.host);
        if !self.net.sockets[&(id ^ 1)].is_open {
            self.net.sockets.remove(&id);
            self.net.sockets.remove(&(id ^ 1));
        } else if !is_silent {
            self.transmit(id, Packet::Closed);
        }
    }

    fn sockets_where(&self, is_wanted: impl Fn(&Socket) -> bool) -> Vec<SocketId> {
        let open = self.net.sockets.iter().filter(|(_, it)| it.is_open && is_wanted(it));
        let mut ids: Vec<SocketId> = open.map(|(id, _)| *id).collect();
        ids.sort_unstable();
        ids
    }

    /// Closes all sockets of a member whose process has ended.
    pub fn close_sockets(&mut self, host: u64) {
        self.sockets_where(|socket| socket.host == host).into_iter().for_each(|id| self.close(id));
    }

    /// Resets all connections between two members and drops their packets in transit. Returns whether any connection
    /// was open.
    pub fn reset(&mut self, one: u64, other: u64) -> bool {
        self.reset_where(|it| [(one, other), (other, one)].contains(&(it.host, it.remote)))
    }

    /// Simulates a restart of a proxy between the members: resets all peer connections, and refuses new ones for
    /// `down_us`. Returns whether any connection was open.
    pub fn restart_proxy(&mut self, down_us: u64) -> bool {
        self.net.proxy_down_until_us = self.now_us + down_us;
        self.reset_where(|_| true)
    }

    fn reset_where(&mut self, is_wanted: impl Fn(&Socket) -> bool) -> bool {
        let ids = self.sockets_where(is_wanted);
        for id in &ids {
            self.net.sockets.get_mut(id).expect("it was listed").coming.clear();
            self.transmit(id ^ 1, Packet::Closed);
        }
        !ids.is_empty()
    }

    // The socket handling that the shell does in production.

    pub fn receive_packet(&mut self, id: u64, socket_id: SocketId, packet: Packet) {
        let Some(socket) = self.net.sockets.get_mut(&socket_id).filter(|it| it.is_open) else {
            return;
        };
        let member = self.members.get_mut(&id).expect("it has a turn");
        let now_us = member.clock.ms(self.now_us) * 1_000;
        let process = member.process.as_mut().expect("it has a turn");
        let (transport, node) = (&mut process.transport, process.server.node_mut());
        let Some(end) = socket.end else {
            let end = transport.accept(now_us).expect("few connections");
            socket.end = Some(end);
            process.sockets.insert(end, socket_id);
            return;
        };
        match (packet, socket.dial.take()) {
            (Packet::Bytes(data), None) => transport.receive(node, end, data, None, now_us, 0),
            (Packet::Accepted, Some(dial)) if transport.connected(dial.id, now_us) => {}
            (Packet::Refused, Some(dial)) if self.params.detects_ends => {
                transport.refused(node, &dial, now_us);
                process.sockets.remove(&end);
                return self.close(socket_id);
            }
            _ => transport.lost(node, end, "closed", now_us),
        }
        let is_older = socket.is_older;
        self.carry_out_effects(id, is_older);
    }

    /// Carries out what member `id`'s peer transport has asked for: opens and closes connections, and delivers received
    /// messages. `is_older` means that the messages came over a connection with ringd 0.1.0 at one end. That release
    /// has no message to announce supported feature levels, so such messages are dropped.
    fn carry_out_effects(&mut self, id: u64, is_older: bool) {
        while let Some(effect) = self.process(id).transport.next_effect() {
            match effect {
                Effect::Dial(dial) => self.dial(id, dial),
                Effect::Close(end) | Effect::Finish(end) => {
                    if let Some(socket) = self.process(id).sockets.remove(&end) {
                        self.close(socket);
                    }
                }
                Effect::Message(_, PeerMessage::Supports { .. }) if is_older => {}
                Effect::Message(from, message) => self.deliver(id, from, message),
                Effect::Piece(..) | Effect::State(..) => panic!("there are no etcd members"),
                Effect::Measured(..) => {}
            }
        }
    }

    pub fn deliver(&mut self, id: u64, from: NodeId, message: PeerMessage) {
        let term = match &message {
            PeerMessage::Raft(message) => message.term.0,
            _ => 0,
        };
        let kind = trace::kind(&message);
        self.trace.note(self.now_us, id, What::Deliver { from: from.0, kind, term });
        let now_ms = self.own_ms(id);
        self.process(id).server.receive_peer(from, message, now_ms);
        self.check_invariants(id);
    }

    pub fn tick_transport(&mut self, id: u64) {
        let now_us = self.own_ms(id) * 1_000;
        let process = self.process(id);
        if process.server.take_peers_changed() {
            process.transport.set_members(process.server.node(), now_us);
        }
        let leader = process.server.node().raft().leader();
        if process.transport.tick(process.server.node_mut(), now_us) {
            if process.server.node().raft().leader() != leader {
                self.count("ends of leaders detected");
            }
            self.wake_member(id);
        }
        self.carry_out_effects(id, false);
    }

    /// Sends a member's peer messages. Some are dropped, as by a full queue, and some are duplicated, which nodes must
    /// tolerate.
    pub fn send_messages(&mut self, id: u64) {
        let (loss, repeat) =
            if self.is_healed { (0, 0) } else { (self.params.loss, self.params.repeat) };
        for (to, message) in self.process(id).server.take_messages() {
            let check = self.check_sent(id, &message);
            let member = self.members.get_mut(&id).expect("it has a turn");
            let process = member.process.as_mut().expect("it has a turn");
            let node = process.server.node();
            if self.network.permille(repeat) {
                process.transport.send(node, to, message.clone());
            }
            if self.network.permille(loss) {
                let kind = trace::kind(&message);
                self.trace.note(self.now_us, to.0, What::Lost { from: id, kind });
            } else {
                process.transport.send(node, to, message);
            }
            self.require(check);
        }
        for end in self.process(id).transport.with_output() {
            let Some(&socket) = self.process(id).sockets.get(&end) else { continue };
            loop {
                let mut output = Vec::new();
                self.process(id).transport.take_output(end, SEND_BYTES, &mut output);
                if output.is_empty() {
                    break;
                }
                for chunk in self.split_into_chunks(output) {
                    self.transmit(socket, Packet::Bytes(chunk));
                }
            }
        }
        self.carry_out_effects(id, false);
    }

    fn check_sent(&mut self, id: u64, message: &PeerMessage) -> Check {
        if let PeerMessage::Propose { id: proposal, entry, .. } = message {
            self.recognise_proposal(id, *proposal, entry);
            return self.proposals.attempted(*proposal, self.now_us);
        }
        let Some((member, _, invariants)) = self.history_of(id) else { return Ok(()) };
        let process = member.process.as_ref().expect("it has a turn");
        invariants.sent(message, &member.shadow, process.server.node().raft())
    }

    /// Returns the bytes of one socket write as one chunk or, at random, as two. Each chunk arrives in a separate read.
    pub fn split_into_chunks(&mut self, bytes: Vec<u8>) -> impl Iterator<Item = Bytes> + use<> {
        let mut first = Bytes::from(bytes);
        let is_split = first.len() > 1 && self.network.permille(self.params.splits);
        let second = is_split.then(|| first.split_off(1 + self.network.index(first.len() - 1)));
        std::iter::once(first).chain(second)
    }
}
