//! The outbound connections to all other members.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::PeerError;
use super::hello::{Hello, Identity, Refusal, VERSION, VERSION_MIN};
use super::limits::COMPLAINT_INTERVAL_MS;
use super::outbound::{Counters, Outbound, State};
use crate::node::{Claim, Class, PeerMessage, Status};
use crate::raft::NodeId;
use crate::version;

const CLASSES: [Class; 3] = [Class::Urgent, Class::Data, Class::Bulk];

/// Identifies an outbound connection. Each connection attempt gets a new number, so that late events from an old socket
/// can be ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OutboundId {
    pub member: NodeId,
    pub lane: Class,
    pub attempt: u64,
}

/// An instruction to the networking code to open a TCP connection to a peer's `url`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dial {
    pub id: OutboundId,
    pub url: String,
    /// Selects one of the addresses that the URL's host name resolves to. Successive numbers select different
    /// addresses.
    pub choice: u64,
}

/// A change in the state of an outbound peer connection, such as coming up or breaking. The caller logs the change and
/// reports it to the local node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    Active {
        member: NodeId,
        lane: Class,
    },
    Inactive {
        member: NodeId,
        lane: Class,
        reason: String,
    },
    Unreachable {
        member: NodeId,
        url: String,
        reason: String,
    },
    /// The member `by` reports that the local member was removed from the cluster.
    Removed {
        by: NodeId,
    },
}

struct Link {
    urls: Vec<String>,
    connections: [(Outbound, u64); 3],
    /// For each of the three connections to this member (one per message priority): a counter that selects which peer
    /// URL and IP address to dial next. The counter advances with each retry, so that every address is tried in
    /// rotation.
    choices: [u64; 3],
    /// The URL of the last successful connection to the member.
    reached: Option<String>,
    /// The time at which the connection for heartbeats and votes (`Class::Urgent`) to this member last broke.
    lost_us: u64,
    next_warning_us: u64,
}

pub struct Links {
    own: Identity,
    links: BTreeMap<NodeId, Link>,
    attempts: u64,
    events: Vec<Event>,
    /// The members at whose address another process has refused a connection, with its ID if it has this cluster's ID.
    foreign: BTreeMap<NodeId, Option<NodeId>>,
    /// The connections whose sockets the caller still has to close.
    closing: Vec<OutboundId>,
    /// The oldest peer protocol version that an outbound connection may use.
    minimum: u16,
}

impl Links {
    pub fn new(own: Identity) -> Links {
        Links {
            own,
            links: BTreeMap::new(),
            attempts: 0,
            events: Vec::new(),
            foreign: BTreeMap::new(),
            closing: Vec::new(),
            minimum: VERSION_MIN,
        }
    }

    /// Closes connections that use a protocol version older than `minimum`, and stops opening such connections.
    pub fn set_minimum(&mut self, minimum: u16, now_us: u64) {
        if self.minimum == minimum {
            return;
        }
        self.minimum = minimum;
        let mut old = Vec::new();
        for (&member, link) in &mut self.links {
            for ((outbound, attempt), class) in link.connections.iter_mut().zip(CLASSES) {
                // A pending reconnect may use a version that is now too old. It has no socket to close.
                if outbound.is_reconnecting() {
                    outbound.failed(now_us);
                } else if outbound.version() < minimum {
                    old.push(OutboundId { member, lane: class, attempt: *attempt });
                }
            }
        }
        for id in old {
            self.closing.push(id);
            self.failed(id, "its release is too old for the cluster", now_us);
        }
    }

    /// Sets the other members and their peer URLs. Call it whenever they change.
    pub fn set_members<'a>(
        &mut self,
        members: impl IntoIterator<Item = (NodeId, &'a [String])>,
        now_us: u64,
    ) {
        let mut old = std::mem::take(&mut self.links);
        for (id, urls) in members {
            if id == self.own.member {
                continue;
            }
            let link = match old.remove(&id) {
                Some(mut link) => {
                    if link.urls != urls {
                        link.urls = urls.to_vec();
                        // The failures so far were with the old URLs. The new ones may work at once.
                        link.connections
                            .iter_mut()
                            .for_each(|(outbound, _)| outbound.retry_soon(now_us));
                    }
                    link
                }
                None => self.new_link(id, urls, now_us),
            };
            self.links.insert(id, link);
        }
        // What is left are the members that were removed.
        for (member, link) in old {
            self.closing.extend(link.open().map(|(lane, attempt)| OutboundId {
                member,
                lane,
                attempt,
            }));
        }
    }

    /// Sets this member's peer URLs. Call it after `set_members`.
    pub fn set_own_urls(&mut self, urls: &[String]) {
        // Only HTTP requests to etcd members carry these URLs, and they use the bulk connection.
        for link in self.links.values_mut() {
            link.connections[Class::Bulk as usize].0.ends.own_urls = urls.join(",");
        }
    }

    /// Whether this member has no peers to connect to.
    pub fn is_empty(&self) -> bool {
        self.links.is_empty()
    }

    fn new_link(&self, to: NodeId, urls: &[String], now_us: u64) -> Link {
        let Identity { cluster, member: from } = self.own;
        let hello = |lane| Hello { version: VERSION, cluster, from, to, lane };
        let connections = CLASSES.map(|lane| (Outbound::new(hello(lane), now_us), 0));
        let urls = urls.to_vec();
        Link {
            urls,
            connections,
            choices: [0, 1, 2],
            reached: None,
            lost_us: 0,
            next_warning_us: 0,
        }
    }

    /// Whether the outbound connection that carries messages of the priority `class` to member `to` is established and
    /// can send.
    pub fn is_up(&self, to: NodeId, class: Class) -> bool {
        self.links.get(&to).is_some_and(|link| link.connections[class as usize].0.takes_messages())
    }

    pub(super) fn state(&self, to: NodeId, class: Class) -> Option<State> {
        Some(self.links.get(&to)?.connections[class as usize].0.state())
    }

    /// Whether the connection of this priority `class` to member `to` was closed on purpose, not by a failure, and is
    /// about to be reopened. See [`Outbound::is_reconnecting`].
    pub(super) fn is_reconnecting(&self, to: NodeId, class: Class) -> bool {
        self.links.get(&to).is_some_and(|link| link.connections[class as usize].0.is_reconnecting())
    }

    /// The time at which the connection for heartbeats and votes (`Class::Urgent`) to member `to` last broke, or 0 if
    /// it never did.
    pub(super) fn lost_us(&self, to: NodeId) -> u64 {
        self.links.get(&to).map_or(0, |link| link.lost_us)
    }

    /// Skips the backoff before the next connection attempt to a member.
    pub(super) fn retry_soon(&mut self, member: NodeId, class: Class, now_us: u64) {
        if let Some(link) = self.links.get_mut(&member) {
            link.connections[class as usize].0.retry_soon(now_us);
        }
    }

    /// Replaces a working connection with a new one.
    pub(super) fn dial_again(&mut self, member: NodeId, class: Class, now_us: u64) {
        let Some(link) = self.links.get_mut(&member) else { return };
        let (outbound, attempt) = &mut link.connections[class as usize];
        // Reset the attempt number, so that the closing of the old socket is not taken for a failure.
        self.closing.push(OutboundId { member, lane: class, attempt: std::mem::take(attempt) });
        outbound.dial_again(now_us);
    }

    pub(super) fn set_claims(&mut self, claim_for: impl Fn(NodeId) -> Claim, status: &Arc<Status>) {
        for (member, link) in &mut self.links {
            let claim = claim_for(*member);
            for (outbound, _) in &mut link.connections {
                outbound.claims.set_own(claim);
                outbound.claims.set_own_status(status);
            }
        }
    }

    /// The status of the process at a member's address, if it is connected and has sent one.
    pub(super) fn status(&self, of: NodeId) -> Option<&Status> {
        let (outbound, _) = &self.links.get(&of)?.connections[Class::Urgent as usize];
        outbound.claims.their_status.as_deref().filter(|_| outbound.takes_messages())
    }

    /// The protocol version in use with a member, if it is a connected ringd member.
    pub(super) fn version(&self, to: NodeId) -> Option<u16> {
        let (outbound, _) = &self.links.get(&to)?.connections[Class::Urgent as usize];
        outbound.takes_messages().then(|| outbound.version())
    }

    /// Selects which of the three connections to member `to` (one per message priority) carries `message`. Normally
    /// that is the connection for the message's own priority. If `to` is an etcd member, a message that must be sent as
    /// an HTTP request uses the lowest-priority connection (`Class::Bulk`).
    pub fn class_of(&self, to: NodeId, message: &PeerMessage) -> Class {
        let is_request = matches!(
            message,
            PeerMessage::LeaseRenew { .. }
                | PeerMessage::LeaseTimeToLive { .. }
                | PeerMessage::HashKv { .. }
                | PeerMessage::Promote { .. }
                | PeerMessage::Snapshot(_)
        );
        let Some(link) = self.links.get(&to) else { return message.class() };
        let is_etcd = |class| link.connections[class as usize].0.is_etcd();
        match message {
            _ if is_request && is_etcd(Class::Bulk) => Class::Bulk,
            // etcd reserves the other stream for appends.
            PeerMessage::Propose { .. } if CLASSES.into_iter().any(is_etcd) => Class::Urgent,
            _ => message.class(),
        }
    }

    /// Returns and removes the HTTP responses received from etcd members. Each is converted to a ringd peer message and
    /// paired with its sender.
    pub fn take_received(&mut self) -> Vec<(NodeId, PeerMessage)> {
        let (mut all, mut said) = (Vec::new(), Vec::new());
        for (&member, link) in &mut self.links {
            link.connections[Class::Bulk as usize].0.drain_received(&mut said);
            all.extend(said.drain(..).map(|message| (member, message)));
        }
        all
    }

    /// Adds `count` to the statistic of messages for member `to` that were dropped. The caller uses this to report
    /// drops that happened elsewhere: in the send queue of an inbound connection from that member.
    pub fn dropped(&mut self, to: NodeId, class: Class, count: u64) {
        if let Some(link) = self.links.get_mut(&to) {
            link.connections[class as usize].0.counters.dropped += count;
        }
    }

    /// Queues a message for member `to`, on the outbound connection for the message's priority. If `to` is an etcd
    /// member, the message is always queued on the connection that carries HTTP requests. A message to an unknown
    /// member is dropped.
    pub fn send(&mut self, to: NodeId, message: PeerMessage) {
        if let Some(link) = self.links.get_mut(&to) {
            // An etcd member receives only on streams that it has opened. Without one, a message is sent as a request.
            let is_etcd = link.connections[Class::Bulk as usize].0.is_etcd();
            let class = if is_etcd { Class::Bulk } else { message.class() };
            link.connections[class as usize].0.send(message);
        }
    }

    /// Sends pings, checks timeouts, and appends the connection attempts that are due to `dials`.
    pub fn tick(&mut self, now_us: u64, dials: &mut Vec<Dial>) {
        let mut failed = Vec::new();
        for (&member, link) in &mut self.links {
            for ((outbound, attempt), class) in link.connections.iter_mut().zip(CLASSES) {
                let id = OutboundId { member, lane: class, attempt: *attempt };
                if let Err(error) = outbound.tick(now_us) {
                    failed.push((id, error));
                    continue;
                }
                // Ask before `dial`, which leaves the idle state.
                let again = outbound.is_reconnecting();
                if link.urls.is_empty() || !outbound.dial(now_us) {
                    continue;
                }
                self.attempts += 1;
                *attempt = self.attempts;
                // Each attempt tries the next address, except that a deliberate reconnect uses the same one.
                let choice = &mut link.choices[class as usize];
                if !again {
                    *choice += 1;
                }
                let url = link.urls[*choice as usize % link.urls.len()].clone();
                dials.push(Dial {
                    id: OutboundId { attempt: *attempt, ..id },
                    url,
                    // Advance once per round over the URLs, so that each URL gets to all its addresses.
                    choice: *choice / link.urls.len() as u64,
                });
            }
        }
        for (id, error) in failed {
            self.closing.push(id);
            self.failed(id, &error.to_string(), now_us);
        }
    }

    pub fn next_deadline_us(&self) -> u64 {
        // A member without URLs is never dialled, so its overdue retry would keep the event loop spinning.
        let connections = self.links.values().filter(|link| !link.urls.is_empty());
        let connections = connections.flat_map(|link| &link.connections);
        connections.map(|(outbound, _)| outbound.next_deadline_us()).min().unwrap_or(u64::MAX)
    }

    /// The established connections.
    pub(super) fn connections_up(&self) -> impl Iterator<Item = (OutboundId, &Outbound)> {
        let all = self.links.iter().flat_map(|(member, link)| {
            CLASSES.into_iter().map(move |class| {
                let (outbound, attempt) = &link.connections[class as usize];
                (OutboundId { member: *member, lane: class, attempt: *attempt }, outbound)
            })
        });
        all.filter(|(_, outbound)| matches!(outbound.state(), State::Up { .. }))
    }

    pub(super) fn outbound(&mut self, id: OutboundId) -> Option<&mut Outbound> {
        let (outbound, attempt) =
            &mut self.links.get_mut(&id.member)?.connections[id.lane as usize];
        (*attempt == id.attempt).then_some(outbound)
    }

    /// Records that the TCP connection is established. Returns false if it is no longer needed.
    pub fn connected(&mut self, id: OutboundId, now_us: u64) -> bool {
        let Some(outbound) = self.outbound(id) else { return false };
        let wanted = matches!(outbound.state(), State::Connecting { .. });
        if wanted {
            outbound.connected(now_us);
        }
        wanted
    }

    /// Restarts the timeout of connection `id`, because its socket was full and has now accepted more bytes. That shows
    /// that the peer is alive and reading.
    pub fn progressed(&mut self, id: OutboundId, now_us: u64) {
        if let Some(outbound) = self.outbound(id) {
            outbound.progressed(now_us);
        }
    }

    /// Handles a closed connection or a failed connection attempt.
    pub fn failed(&mut self, id: OutboundId, reason: &str, now_us: u64) {
        let Some(outbound) = self.outbound(id) else { return };
        let was = outbound.state();
        // The failure was already handled, or a deliberate reconnect is pending and must keep its queue.
        if matches!(was, State::Idle { .. }) {
            return;
        }
        let is_for_requests = outbound.is_etcd() && id.lane == Class::Bulk;
        outbound.failed(now_us);
        if is_for_requests {
            // etcd closes idle request connections, so there is nothing to log. A pending request fails by itself.
            return;
        }
        let OutboundId { member, lane, .. } = id;
        let reason = reason.to_owned();
        if matches!(was, State::Up { .. }) {
            if let Some(link) = self.links.get_mut(&member).filter(|_| lane == Class::Urgent) {
                link.lost_us = now_us;
            }
            self.events.push(Event::Inactive { member, lane, reason });
        } else if let Some(link) = self.links.get_mut(&member)
            // An unreachable member fails several attempts per second, so limit the log lines.
            && link.next_warning_us <= now_us
        {
            link.next_warning_us = now_us + COMPLAINT_INTERVAL_MS * 1000;
            let url = link.urls.join(",");
            self.events.push(Event::Unreachable { member, url, reason });
        }
    }

    /// Handles a connection attempt that failed with "connection refused". Returns true if this suggests that the
    /// member's process has exited: the same URL was reachable before, and no other connection to the member is still
    /// up.
    pub fn refused(&mut self, dial: &Dial, now_us: u64) -> bool {
        self.failed(dial.id, "connection refused", now_us);
        self.links.get(&dial.id.member).is_some_and(|link| {
            let is_up = link
                .connections
                .iter()
                .any(|(outbound, _)| matches!(outbound.state(), State::Up { .. }));
            // A refusal from a URL that has never worked may just be a wrong address.
            !is_up && link.reached.as_ref() == Some(&dial.url)
        })
    }

    /// Decodes received bytes and appends the messages to `into`. If a pong arrived, returns the round-trip time in
    /// microseconds. After an error the connection must be closed.
    pub fn receive(
        &mut self,
        id: OutboundId,
        chunk: Bytes,
        now_us: u64,
        into: &mut Vec<PeerMessage>,
    ) -> Result<Option<u64>, PeerError> {
        let Some(outbound) = self.outbound(id) else { return Ok(None) };
        let was_up = matches!(outbound.state(), State::Up { .. });
        let greeted = outbound.version();
        let received = outbound.receive(chunk, now_us, into);
        let is_up = matches!(outbound.state(), State::Up { .. });
        let is_ringd = is_up && !outbound.is_etcd();
        let release = outbound.etcd_release();
        if is_ringd && !was_up && id.lane == Class::Urgent {
            // Announce the level on every new connection, because the peer may have restarted and forgotten it.
            outbound.send(PeerMessage::Supports { level: version::UNCOMPRESSED });
            self.forget_etcd(id.member, now_us);
        }
        // The request connection has no handshake, so it learns the peer's version from the streams.
        if release.is_some()
            && let Some(link) = self.links.get_mut(&id.member)
        {
            link.connections[Class::Bulk as usize].0.ends.release = release;
        }
        match &received {
            Ok(_) if is_up && !was_up => {
                if let Some(link) = self.links.get_mut(&id.member) {
                    let choice = link.choices[id.lane as usize] as usize;
                    link.reached = link.urls.get(choice % link.urls.len().max(1)).cloned();
                }
                self.events.push(Event::Active { member: id.member, lane: id.lane });
            }
            Ok(_) => {}
            Err(PeerError::Etcd) => {
                if let Some(outbound) = self.outbound(id) {
                    outbound.reconnect_as_etcd(now_us);
                }
            }
            Err(error) => {
                if let Some(version) = error.older_version(greeted, self.minimum)
                    && let Some(outbound) = self.outbound(id)
                {
                    outbound.reconnect_with_version(version, now_us);
                    // This is negotiation, not a failure: no backoff and no warning.
                    return received;
                }
                if *error == PeerError::Refused(Refusal::Removed) {
                    self.events.push(Event::Removed { by: id.member });
                }
                match error {
                    PeerError::Refused(Refusal::Cluster(_)) => {
                        _ = self.foreign.insert(id.member, None)
                    }
                    PeerError::Refused(Refusal::Member(own)) => {
                        _ = self.foreign.insert(id.member, Some(*own))
                    }
                    _ => {}
                }
                if let PeerError::Refused(Refusal::Cluster(theirs)) = error
                    && self.links.get(&id.member).is_some_and(|link| link.next_warning_us <= now_us)
                {
                    // Same text as etcd's log line, because scripts wait for it.
                    tracing::warn!(
                        remote_peer_id = format!("{:x}", id.member.0),
                        remote_peer_cluster_id = format!("{theirs:x}"),
                        error = "cluster ID mismatch",
                        "request sent was ignored by remote peer due to cluster ID mismatch"
                    );
                }
                self.failed(id, &error.to_string(), now_us);
            }
        }
        received
    }

    /// Closes the outbound connections to `member` that still use etcd's protocol. Called when that member turns out to
    /// run ringd now instead of etcd.
    fn forget_etcd(&mut self, member: NodeId, now_us: u64) {
        let Some(link) = self.links.get_mut(&member) else { return };
        for ((outbound, attempt), class) in link.connections.iter_mut().zip(CLASSES) {
            if outbound.is_etcd() {
                self.closing.push(OutboundId { member, lane: class, attempt: *attempt });
                outbound.failed(now_us);
            }
        }
    }

    /// Appends the IDs of the connections that have bytes to send to `into`. The connections for heartbeats and votes
    /// come first.
    pub fn with_output(&self, into: &mut Vec<OutboundId>) {
        for lane in CLASSES {
            for (&member, link) in &self.links {
                let (state, attempt) = &link.connections[lane as usize];
                if state.has_output() {
                    into.push(OutboundId { member, lane, attempt: *attempt });
                }
            }
        }
    }

    pub fn take_output(&mut self, id: OutboundId, max: usize, out: &mut Vec<u8>) {
        if let Some(outbound) = self.outbound(id) {
            outbound.take_output(max, out);
        }
    }

    pub fn drain_events(&mut self) -> impl Iterator<Item = Event> + '_ {
        self.events.drain(..)
    }

    pub(super) fn take_foreign(&mut self) -> BTreeMap<NodeId, Option<NodeId>> {
        std::mem::take(&mut self.foreign)
    }

    pub fn drain_closing(&mut self) -> impl Iterator<Item = OutboundId> + '_ {
        self.closing.drain(..)
    }

    /// Returns connection statistics for each other member. Each tuple holds:
    ///
    /// - the member's ID;
    /// - the time, in microseconds, at which the connection that carries heartbeats and votes came up (`None` while it
    ///   is down);
    /// - the traffic counters, summed over all outbound connections to the member.
    pub fn members(&self) -> impl Iterator<Item = (NodeId, Option<u64>, Counters)> + '_ {
        self.links.iter().map(|(&id, link)| {
            let since = match link.connections[0].0.state() {
                State::Up { since_us } => Some(since_us),
                _ => None,
            };
            let mut sum = Counters::default();
            for (outbound, _) in &link.connections {
                sum.sent_bytes += outbound.counters.sent_bytes;
                sum.dropped += outbound.counters.dropped;
            }
            (id, since, sum)
        })
    }
}

impl Link {
    fn open(&self) -> impl Iterator<Item = (Class, u64)> + '_ {
        let connections = self.connections.iter().zip(CLASSES);
        connections.map(|((_, attempt), class)| (class, *attempt))
    }
}
