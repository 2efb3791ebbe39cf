//! All peer connections of a member, outbound and inbound. Routes messages, closes connections, and reports their state
//! to the node. The shell and the simulator add only the sockets.
//!
//! After each call, the caller carries out the [`Effect`]s.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;

use super::budget::{self, Budget};
use super::etcd::{self, LocalState};
use super::hello::{HISTORY_CLAIMS_SINCE, STATUS_SINCE};
use super::limits::{COMPLAINT_INTERVAL_MS, INBOUND_MAX};
use super::probe::{Probe, Verdict};
use super::{Dial, Event, Hello, Identity, Inbound, InboundEvent, Links, OutboundId};
use super::{PeerError, Refusal, Roster, SnapshotInfo};
use crate::node::{Claim, Class, History, Node, PeerMessage, SnapshotMessage, Status};
use crate::raft::{LogIndex, NodeId};

/// Identifies one of this member's peer connections, outbound or inbound.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum End {
    Dialled(OutboundId),
    Accepted(u64),
}

pub enum Effect {
    /// The caller must open a connection, and report the result by calling `Transport::connected`, `Transport::refused`
    /// or `Transport::lost`.
    Dial(Dial),
    /// The caller must close this connection's socket at once.
    Close(End),
    /// The caller must close this connection's socket gracefully, so that the peer can still read everything that was
    /// sent.
    Finish(End),
    /// Pass this message from the given member to the local node.
    Message(NodeId, PeerMessage),
    /// A chunk of a snapshot has arrived from an etcd member. The `u64` identifies the inbound connection.
    Piece(u64, Bytes),
    /// A snapshot from an etcd member has arrived completely. The `u64` identifies the inbound connection.
    State(u64, SnapshotInfo),
    Measured(NodeId, Measurement),
}

/// A measurement about a peer, for the metrics.
pub enum Measurement {
    ReceivedBytes(usize),
    SentBytes(usize),
    RoundTripUs(u64),
    ReceiveFailed,
    DroppedTotal(u64),
    Connected(bool),
    /// Whether the peer is an etcd member. `None` for a removed member.
    IsEtcd(Option<bool>),
}

pub struct Transport {
    own: NodeId,
    links: Links,
    accepted: BTreeMap<u64, Inbound>,
    budget: Budget,
    last_number: u64,
    effects: VecDeque<Effect>,
    /// The earliest time at which the next warning about a closed peer connection may be logged (a rate limit).
    next_warning_us: u64,
    /// The earliest time at which the next warning about a refused handshake may be logged (a rate limit).
    refusal_log_us: u64,
    /// The log index of the last member removal for which the connections from the removed member have already been
    /// closed.
    ended_after: LogIndex,
    /// The oldest peer protocol version that the cluster allowed at the last `tick`. When it changes, inbound
    /// connections with an older version are closed.
    minimum: u16,
    /// The state of the check whether the leader's process has exited. A check starts when the leader's host refuses a
    /// connection. `None` while no check is running.
    probe: Option<Probe>,
    /// The origin of this member's data (which bootstrap or backup restore of the cluster), as last announced to the
    /// peers. If the origin changes, the new value is announced before any further message is sent.
    claimed: History,
    /// The status that was last announced.
    status: Arc<Status>,
}

impl Transport {
    pub fn new(own: Identity) -> Transport {
        Transport {
            own: own.member,
            links: Links::new(own),
            accepted: BTreeMap::new(),
            budget: Budget::default(),
            last_number: 0,
            effects: VecDeque::new(),
            next_warning_us: 0,
            refusal_log_us: 0,
            ended_after: LogIndex::default(),
            minimum: 0,
            probe: None,
            claimed: History::Unknown,
            status: Arc::default(),
        }
    }

    pub fn next_effect(&mut self) -> Option<Effect> {
        self.effects.pop_front()
    }

    /// The latest time at which `tick` must be called.
    pub fn next_deadline_ms(&self) -> u64 {
        let deadline_us = self.links.next_deadline_us();
        // Round up, or the caller would wake just before the deadline and find nothing due.
        if deadline_us == u64::MAX { u64::MAX } else { deadline_us.div_ceil(1000) }
    }

    /// Updates the connections after the members or their peer URLs have changed.
    pub fn set_members(&mut self, node: &Node, now_us: u64) {
        let cluster = &node.applier.cluster;
        cluster.removed().for_each(|id| self.measure(NodeId(id), Measurement::IsEtcd(None)));
        self.links.set_members(node.peers(), now_us);
        if let Some(own) = cluster.member(self.own.0) {
            self.links.set_own_urls(&own.peer_urls);
        }
    }

    /// Does the periodic work: dials, sends pings, and closes connections that timed out or are no longer allowed.
    /// Returns true if it may have reported an event to `node`; the caller must then run another event-loop iteration.
    pub fn tick(&mut self, node: &mut Node, now_us: u64) -> bool {
        self.renew_claims(node);
        let minimum = node.minimum_peer_version();
        self.links.set_minimum(minimum, now_us);
        let mut dials = Vec::new();
        self.links.tick(now_us, &mut dials);
        self.effects.extend(dials.into_iter().map(Effect::Dial));
        self.effects.extend(self.links.drain_closing().map(|id| Effect::Close(End::Dialled(id))));
        let accepted = self.accepted.len();
        for inbound in self.accepted.values_mut() {
            inbound.tick_etcd(now_us, &node.applier.cluster);
        }
        self.close_where(node, |_, _, inbound| inbound.tick(now_us).is_err());
        // These members will reconnect, and the refused handshake then tells them the reason.
        if std::mem::replace(&mut self.minimum, minimum) != minimum {
            self.close_by_handshake(node, |_, _, hello| hello.version < minimum);
        }
        if let Some(index) = node.settled_removal().filter(|index| *index != self.ended_after) {
            self.ended_after = index;
            self.close_by_handshake(node, |node, _, it| node.applier.cluster.is_removed(it.from.0));
        }
        let has_ended = self.evaluate_probe(node, now_us);
        self.report(node) || has_ended || self.accepted.len() != accepted
    }

    fn renew_claims(&mut self, node: &Node) {
        self.claimed = node.history();
        self.links.set_claims(|to| node.claim_for(to), node.status());
        self.status = node.status().clone();
        for inbound in self.accepted.values_mut() {
            if let Some(hello) = inbound.ringd_handshake() {
                inbound.claims.set_own(node.claim_for(hello.from));
                inbound.claims.set_own_status(node.status());
            }
        }
    }

    /// Continues the check whether the leader's process has exited, if a refused connection has started one. If the
    /// check shows that the process has exited, tells `node` and returns true.
    fn evaluate_probe(&mut self, node: &mut Node, now_us: u64) -> bool {
        let Some(probe) = &mut self.probe else { return false };
        let (leader, verdict) = (probe.leader, probe.judge(&self.links, node));
        if verdict == Verdict::Pending {
            return false;
        }
        self.probe = None;
        // A connection from the leader shows that it is still running, whatever the probe found.
        let has_ended = verdict == Verdict::Ended && !self.has_inbound_from(leader);
        if has_ended {
            node.has_ended(leader, now_us / 1000);
        }
        has_ended
    }

    fn has_inbound_from(&self, member: NodeId) -> bool {
        self.accepted.values().any(|it| it.sender() == Some(member))
    }

    /// Collects the outcomes of the HTTP requests that this member has sent to etcd members, both responses and
    /// failures, and passes them to the local node. Call it after sending messages.
    pub fn collect_responses(&mut self, node: &Node) {
        for (from, message) in self.links.take_received() {
            self.take(node, from, message);
        }
    }

    // Sending.

    /// Queues a message. If the outbound connection to the member is down, uses an inbound connection from that member.
    pub fn send(&mut self, node: &Node, to: NodeId, message: PeerMessage) {
        if to == etcd::ASKER {
            // The connection may have closed meanwhile. The response is then dropped, and etcd retries.
            let number = etcd::connection_of(&message);
            if let Some(inbound) = number.and_then(|number| self.accepted.get_mut(&number)) {
                inbound.hear(&message, &|lease| node.keys_of_lease(lease));
            }
            return;
        }
        if self.conclude(&message) {
            return;
        }
        // Update the history claims first: a message must never be sent under an outdated claim.
        if self.claimed != node.history() || !Arc::ptr_eq(&self.status, node.status()) {
            self.renew_claims(node);
        }
        let class = self.links.class_of(to, &message);
        if !self.links.is_up(to, class)
            && let Some(back) = self.accepted.values_mut().find(|it| it.leads_to(to, class))
        {
            return self.links.dropped(to, class, back.send(message));
        }
        self.links.send(to, message);
    }

    /// Sends the HTTP response to an etcd member's snapshot upload, if `message` says that the local node has accepted
    /// or rejected that snapshot. Returns whether a response was sent.
    fn conclude(&mut self, message: &PeerMessage) -> bool {
        let (transfer, is_taken) = match message {
            PeerMessage::Snapshot(SnapshotMessage::Complete { transfer }) => (transfer, true),
            PeerMessage::Snapshot(SnapshotMessage::Over { transfer }) => (transfer, false),
            _ => return false,
        };
        // For a snapshot from an etcd member, the transfer ID is the number of its connection.
        self.accepted.get_mut(transfer).is_some_and(|inbound| inbound.conclude(is_taken))
    }

    /// Returns the connections that have bytes to send or are ready to close; call `take_output` for each. The
    /// connections for heartbeats and votes come first.
    pub fn with_output(&self) -> Vec<End> {
        let mut connections = Vec::new();
        self.links.with_output(&mut connections);
        // A finished connection is listed even without output, because `take_output` is what closes it.
        let accepted = self.accepted.iter().filter(|(_, it)| it.has_output() || it.is_over());
        let accepted = accepted.map(|(number, _)| End::Accepted(*number));
        connections.into_iter().map(End::Dialled).chain(accepted).collect()
    }

    /// Fills `out`, which must be empty, with about `max` bytes to send on the connection `end`. Call it repeatedly
    /// until it produces no bytes.
    pub fn take_output(&mut self, end: End, max: usize, out: &mut Vec<u8>) {
        let to = match end {
            End::Dialled(id) => {
                self.links.take_output(id, max, out);
                Some(id.member)
            }
            End::Accepted(number) => {
                let Some(inbound) = self.accepted.get_mut(&number) else { return };
                inbound.take_output(max, out);
                // Only after the last output was taken, so that the peer gets its refusal or response.
                if out.is_empty() && inbound.is_over() {
                    self.accepted.remove(&number);
                    return self.effects.push_back(Effect::Finish(end));
                }
                inbound.hello().map(|hello| hello.from)
            }
        };
        if let Some(to) = to.filter(|_| !out.is_empty()) {
            self.measure(to, Measurement::SentBytes(out.len()));
        }
    }

    /// Reports that the socket of connection `end` was full and has now accepted more bytes. That shows that the peer
    /// is reading, so an outbound connection restarts its timeout.
    pub fn progressed(&mut self, end: End, now_us: u64) {
        if let End::Dialled(id) = end {
            self.links.progressed(id, now_us);
        }
    }

    // Opening and closing connections.

    /// Registers an inbound connection. Returns `None` if there are too many.
    pub fn accept(&mut self, now_us: u64) -> Option<End> {
        (self.accepted.len() < INBOUND_MAX).then(|| {
            self.last_number += 1;
            self.accepted.insert(self.last_number, Inbound::new(now_us));
            End::Accepted(self.last_number)
        })
    }

    /// Records that an outbound TCP connection is established. Returns false if it is no longer needed.
    pub fn connected(&mut self, id: OutboundId, now_us: u64) -> bool {
        self.links.connected(id, now_us)
    }

    /// Handles "connection refused" from a member's host. If that member is the leader, this may start a check of
    /// whether its process has exited.
    pub fn refused(&mut self, node: &mut Node, dial: &Dial, now_us: u64) {
        let member = dial.id.member;
        let may_have_ended = self.links.refused(dial, now_us) && !self.has_inbound_from(member);
        if may_have_ended && node.raft().leader() == Some(member) && self.probe.is_none() {
            self.probe = Probe::begin(&mut self.links, node, member, now_us);
        }
    }

    /// Handles a failed connection or connection attempt.
    pub fn lost(&mut self, node: &mut Node, end: End, reason: &str, now_us: u64) {
        match end {
            End::Dialled(id) => {
                self.effects.push_back(Effect::Close(end));
                self.links.failed(id, reason, now_us);
            }
            End::Accepted(number) => self.close(node, number),
        }
    }

    fn close(&mut self, node: &mut Node, number: u64) {
        let Some(inbound) = self.accepted.remove(&number) else { return };
        self.effects.push_back(Effect::Close(End::Accepted(number)));
        if let Some(hello) = inbound.hello() {
            self.note_connection(node, hello.from);
            // Messages on this connection may be lost, so Raft must stop pipelining and probe.
            if inbound.has_sent() {
                node.unreachable(hello.from);
            }
        }
    }

    fn close_where(&mut self, node: &mut Node, is_over: impl Fn(&Node, u64, &Inbound) -> bool) {
        // Collect the numbers first, because `close` changes the map.
        let over = self.accepted.iter().filter(|(number, it)| is_over(node, **number, it));
        for number in over.map(|(number, _)| *number).collect::<Vec<u64>>() {
            self.close(node, number);
        }
    }

    fn close_by_handshake(&mut self, node: &mut Node, is_over: impl Fn(&Node, u64, Hello) -> bool) {
        self.close_where(node, |node, number, inbound| {
            inbound.hello().is_some_and(|hello| is_over(node, number, hello))
        });
    }

    // Receiving.

    /// Processes bytes received on the peer connection `end`, and closes the connection if they are invalid. `wall_ms`
    /// is the Unix time.
    ///
    /// `hint` is an optional explanation for invalid bytes, such as "TLS on a plaintext port". If the sender is
    /// unknown, the hint is logged instead of the decoding error.
    pub fn receive(
        &mut self,
        node: &mut Node,
        end: End,
        data: Bytes,
        hint: Option<&str>,
        now_us: u64,
        wall_ms: u64,
    ) {
        let received = match end {
            End::Dialled(id) => self.receive_dialled(node, id, data, now_us),
            End::Accepted(number) => self.receive_accepted(node, number, data, now_us, wall_ms),
        };
        // Buffers only grow when bytes arrive, so this is the one place to check the budget.
        let Err(error) = received else {
            let partial = budget::receiving(node, &self.links, &self.accepted);
            let has_leader = node.raft().leader().is_some();
            let source = if has_leader { budget::Sender::Leader } else { budget::Sender::Member };
            if partial.iter().any(|it| it.end == end && it.sender == source) {
                node.note_partial_message();
            }
            return self.enforce_budget(node, partial, now_us);
        };
        if let End::Accepted(number) = end {
            let from = self.accepted.get(&number).and_then(Inbound::sender);
            let error = error.to_string();
            self.report_error(
                node,
                from,
                hint.filter(|_| from.is_none()).unwrap_or(&error),
                now_us,
            );
        }
        self.lost(node, end, "refused", now_us);
    }

    /// Closes connections whose partly received messages take too much memory.
    fn enforce_budget(&mut self, node: &mut Node, partial: Vec<budget::Receiving>, now_us: u64) {
        for end in self.budget.check(partial, node.request_bytes_max()) {
            let reason = "its incomplete message takes too much memory";
            self.report_error(node, None, reason, now_us);
            self.lost(node, end, reason, now_us);
        }
    }

    fn receive_dialled(
        &mut self,
        node: &mut Node,
        id: OutboundId,
        data: Bytes,
        now_us: u64,
    ) -> Result<(), PeerError> {
        self.measure(id.member, Measurement::ReceivedBytes(data.len()));
        let mut messages = Vec::new();
        let received = self.links.receive(id, data, now_us, &mut messages);
        let claims = self.links.outbound(id).map(|outbound| &outbound.claims);
        let (mut claim, status) =
            claims.map(|claims| (claims.theirs, claims.their_status.clone())).unwrap_or_default();
        if !self.admits_process(node, id.member, status, last_claim(claim, messages.iter())) {
            messages.retain(|message| matches!(message, PeerMessage::History(_)));
        }
        // Deliver the messages that were decoded before an error, and only then return it.
        for message in messages {
            self.deliver_if_same_history(node, id.member, &mut claim, message);
        }
        if let Some(outbound) = self.links.outbound(id) {
            outbound.claims.theirs = claim;
        }
        // Pings on the other connections wait behind large frames, and would overstate the round-trip time.
        if let Some(round_trip_us) = received?.filter(|_| id.lane == Class::Urgent) {
            self.measure(id.member, Measurement::RoundTripUs(round_trip_us));
        }
        Ok(())
    }

    fn receive_accepted(
        &mut self,
        node: &mut Node,
        number: u64,
        data: Bytes,
        now_us: u64,
        wall_ms: u64,
    ) -> Result<(), PeerError> {
        let Some(inbound) = self.accepted.get_mut(&number) else { return Ok(()) };
        let (length, mut arrived) = (data.len(), Vec::new());
        let received = inbound.receive(data, roster(node, number, wall_ms), now_us, &mut arrived);
        if let Some(request) = inbound.report.take() {
            let (report, kept) = *request;
            inbound.respond(&node.respond_to_round(report, kept.as_ref(), now_us / 1000));
        }
        let (from, mut claim) = (inbound.sender(), inbound.claims.theirs);
        let ringd = inbound.ringd_handshake();
        let status = inbound.claims.their_status.clone();
        if let Some(from) = from {
            self.measure(from, Measurement::ReceivedBytes(length));
            let messages = arrived.iter().filter_map(|event| match event {
                InboundEvent::Message(message) => Some(message),
                _ => None,
            });
            if !self.admits_process(node, from, status, last_claim(claim, messages)) {
                arrived.retain(|event| match event {
                    InboundEvent::Message(message) => matches!(message, PeerMessage::History(_)),
                    _ => true,
                });
            }
        }
        for arrived in arrived {
            match arrived {
                InboundEvent::Message(message) => {
                    if let Some(from) = from {
                        self.deliver_if_same_history(node, from, &mut claim, message);
                    }
                }
                InboundEvent::Question(message) => self.take(node, etcd::ASKER, message),
                InboundEvent::Piece(chunk) => self.effects.push_back(Effect::Piece(number, chunk)),
                InboundEvent::State(state) => self.effects.push_back(Effect::State(number, state)),
                InboundEvent::Greeting(new) => {
                    // The new connection replaces the member's earlier one, which may have died unnoticed.
                    self.close_by_handshake(node, |_, other, older| {
                        other != number && (older.from, older.lane) == (new.from, new.lane)
                    });
                    self.note_connection(node, new.from);
                    if ringd.is_none_or(|hello| hello.version < STATUS_SINCE) {
                        node.note_status(new.from, None);
                    }
                    if let Some(hello) = ringd {
                        node.note_release(hello.from, hello.version < HISTORY_CLAIMS_SINCE);
                        // The member is running again. Dial it now: a probe can only use members with an outbound
                        // connection.
                        self.links.retry_soon(hello.from, hello.lane, now_us);
                        self.renew_claims(node);
                    }
                    // Proposals to this member now use the new connection, and may have been lost
                    // with the one it replaces.
                    if new.lane == Class::Data && !self.links.is_up(new.from, Class::Data) {
                        node.resend_proposals(new.from);
                    }
                }
                InboundEvent::Refused(hello, refusal) => {
                    // Wrapper scripts delete the data directory after the log line for an ID mismatch. So omit it if
                    // the sender's member list is stale, and this member's data is fine.
                    let is_stale = matches!(refusal, Refusal::Member(_))
                        && (!knows(node, hello.from)
                            || node.applier.cluster.is_removed(hello.to.0));
                    if self.refusal_log_us <= now_us && !is_stale {
                        self.refusal_log_us = now_us + COMPLAINT_INTERVAL_MS * 1000;
                        log_refusal(self.own, &hello, refusal);
                    }
                    let reason = match refusal {
                        Refusal::Version(_) => format!(
                            "refused: its release is too old for the cluster (peer protocol version {}); upgrade it",
                            hello.version
                        ),
                        other => format!("refused: {other}"),
                    };
                    self.report_error(node, Some(hello.from), &reason, now_us);
                }
            }
        }
        if let Some(inbound) = self.accepted.get_mut(&number) {
            inbound.claims.theirs = claim;
        }
        received
    }

    /// Whether the messages of a connection with this status and this claim come from the right process of `from`.
    fn admits_process(
        &self,
        node: &mut Node,
        from: NodeId,
        status: Option<Arc<Status>>,
        claim: Claim,
    ) -> bool {
        let Some(status) = status else { return true };
        // The messages of another history are refused one by one.
        if !node.shares_history(claim) {
            node.check_lost_marker(from, claim, &status);
            return true;
        }
        let is_admitted = node.admits_process(from, &status, self.links.status(from));
        if is_admitted {
            node.note_status(from, Some(&status));
        }
        is_admitted
    }

    /// Passes a peer's message to the local node, unless the two members have unrelated logs. The logs are unrelated if
    /// they come from different bootstraps or backup restores of the cluster.
    ///
    /// `claim` stores the peer's last report of where its log comes from. If `message` is a new report, it replaces
    /// `claim` and is not passed on.
    fn deliver_if_same_history(
        &mut self,
        node: &mut Node,
        from: NodeId,
        claim: &mut Claim,
        message: PeerMessage,
    ) {
        // Store the claim before the check, so that a conflict is noticed as soon as the claim arrives.
        if let PeerMessage::History(new) = message {
            *claim = new;
        }
        if node.admits(from, *claim, &message) && !matches!(message, PeerMessage::History(_)) {
            self.take(node, from, message);
        }
    }

    fn take(&mut self, node: &Node, from: NodeId, message: PeerMessage) {
        // Only ringd members send `Supports`, so it shows that a member is not, or no longer, etcd.
        let is_etcd = match message {
            PeerMessage::IsEtcd { .. } => Some(true),
            PeerMessage::Supports { .. } => Some(false),
            _ => None,
        };
        if is_etcd.is_some() && knows(node, from) {
            self.measure(from, Measurement::IsEtcd(is_etcd));
        }
        self.effects.push_back(Effect::Message(from, message));
    }

    // Reporting.

    fn measure(&mut self, member: NodeId, measure: Measurement) {
        self.effects.push_back(Effect::Measured(member, measure));
    }

    /// Updates the metric that shows whether `member` is connected. It counts as connected while any connection,
    /// outbound or inbound, can carry heartbeats and votes to it.
    fn note_connection(&mut self, node: &Node, member: NodeId) {
        let is_connected = self.links.is_up(member, Class::Urgent)
            || self.accepted.values().any(|it| it.leads_to(member, Class::Urgent));
        // A member may be removed before its connections close, and must still be reported as disconnected.
        if !is_connected || knows(node, member) {
            self.measure(member, Measurement::Connected(is_connected));
        }
    }

    /// Logs why a connection was closed, with a rate limit.
    pub fn report_error(&mut self, node: &Node, from: Option<NodeId>, error: &str, now_us: u64) {
        if let Some(from) = from.filter(|from| knows(node, *from)) {
            self.measure(from, Measurement::ReceiveFailed);
        }
        if self.next_warning_us <= now_us {
            self.next_warning_us = now_us + COMPLAINT_INTERVAL_MS * 1000;
            tracing::warn!(
                local_member_id = hex(self.own),
                remote_peer_id = from.map_or_else(String::new, hex),
                error,
                "closed a connection from a peer"
            );
        }
    }

    /// Logs the pending changes of outbound connections, such as one coming up or breaking, and reports them to the
    /// local node. Returns whether there were any changes.
    fn report(&mut self, node: &mut Node) -> bool {
        let events: Vec<Event> = self.links.drain_events().collect();
        if events.is_empty() {
            return false;
        }
        for event in events {
            match event {
                Event::Active { member, lane: Class::Urgent } => {
                    self.note_connection(node, member);
                    node.set_linked(member, true);
                    if let Some(version) = self.links.version(member) {
                        node.note_release(member, version < HISTORY_CLAIMS_SINCE);
                    }
                    tracing::info!(peer_id = hex(member), "peer became active");
                    tracing::info!(
                        local_member_id = hex(self.own),
                        remote_peer_id = hex(member),
                        "established TCP streaming connection with remote peer"
                    );
                }
                // Forwarded proposals use this connection, and may have been lost with the previous one.
                Event::Active { member, lane: Class::Data } => node.resend_proposals(member),
                Event::Active { .. } => {}
                Event::Inactive { member, lane, reason } => {
                    if lane == Class::Urgent {
                        node.set_linked(member, false);
                        self.note_connection(node, member);
                        tracing::warn!(
                            local_member_id = hex(self.own),
                            remote_peer_id = hex(member),
                            error = reason,
                            "lost TCP streaming connection with remote peer"
                        );
                        tracing::warn!(
                            peer_id = hex(member),
                            error = reason,
                            "peer became inactive (message send to peer failed)"
                        );
                    }
                    // Whichever connection broke, messages in flight on it are lost.
                    node.unreachable(member);
                }
                Event::Unreachable { member, url, reason } => {
                    tracing::warn!(
                        remote_peer_id = hex(member),
                        remote_peer_urls = url,
                        error = reason,
                        "cannot reach a peer; trying again"
                    );
                    node.cannot_reach(member);
                }
                Event::Removed { by } => self.take(node, by, PeerMessage::Gone),
            }
        }
        for (member, found) in self.links.take_foreign() {
            node.note_foreign_process(member, found);
        }
        for (member, _, counters) in self.links.members() {
            self.effects
                .push_back(Effect::Measured(member, Measurement::DroppedTotal(counters.dropped)));
        }
        true
    }
}

/// The claim that holds on a connection after `messages`.
fn last_claim<'a>(before: Claim, messages: impl Iterator<Item = &'a PeerMessage>) -> Claim {
    messages.fold(before, |claim, it| if let PeerMessage::History(new) = it { *new } else { claim })
}

/// Logs a refused peer handshake with the same text as etcd. Scripts that wrap etcd look for that text to detect a data
/// directory that belongs to a different member.
fn log_refusal(own: NodeId, hello: &Hello, refusal: Refusal) {
    match refusal {
        Refusal::Member(_) => tracing::warn!(
            local_member_id = hex(own),
            remote_peer_id_header = hex(hello.to),
            remote_peer_id_from = hex(hello.from),
            "ignored streaming request; ID mismatch"
        ),
        Refusal::Cluster(cluster) => tracing::warn!(
            local_member_id = hex(own),
            local_member_cluster_id = hex(NodeId(cluster)),
            remote_peer_cluster_id = hex(NodeId(hello.cluster)),
            "request cluster ID mismatch"
        ),
        Refusal::Removed => tracing::warn!(
            local_member_id = hex(own),
            remote_peer_id_from = hex(hello.from),
            "rejected stream from remote peer because it was removed"
        ),
        Refusal::Version(_) => {}
    }
}

fn roster(node: &Node, connection: u64, wall_ms: u64) -> Roster<'_> {
    let applier = &node.applier;
    Roster {
        own: node.raft().id(),
        cluster: &applier.cluster,
        is_removal_settled: node.settled_removal().is_some(),
        minimum: node.minimum_peer_version(),
        told: LocalState {
            cluster_version: &applier.cluster_version,
            is_downgrading: applier.downgrade.is_some(),
            has_leader: node.leadership().leader.is_some(),
            leads: node.raft().is_leader(),
            revision: applier.mvcc.current_revision(),
            compacted: applier.mvcc.compact_revision(),
            connection,
            wall_ms,
        },
    }
}

/// Whether `id` is a member of the cluster. Checked before recording per-peer metrics, because an unknown peer can give
/// any ID, and each ID would add a time series.
fn knows(node: &Node, id: NodeId) -> bool {
    node.applier.cluster.member(id.0).is_some()
}

fn hex(id: NodeId) -> String {
    format!("{:x}", id.0)
}
