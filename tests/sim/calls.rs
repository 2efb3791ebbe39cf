//! Client calls: carries their bytes to a member's server and back, and checks each response.
//!
//! Every call must end. A client that times out cancels the call, disconnects, or leaves the call open to see how it
//! ends. It then moves to another member, and often retries the same write.

use std::collections::BTreeMap;

use bytes::Bytes;
use ringd::h2::{IoVectors, Sink};
use ringd::proto::etcdserverpb::{LeaseKeepAliveResponse, WatchResponse};
use ringd::rpc::{ConnId, Endpoint, ListenerKind};

use crate::client::{Client, InFlight, Role};
use crate::committed::Check;
use crate::history::{Completion, OpId};
use crate::large::LARGE_BYTES;
use crate::member::{Input, LEASE_TTL_MIN_S, REQUEST_TIMEOUT_MS};
use crate::model::Refused;
use crate::proposals::Signal;
use crate::session::{Ask, Reply, Session};
use crate::trace::What;
use crate::world::{Event, World};

/// Maximum time from sending a call to its end: the server's request timeout plus two seconds. The time counts anew
/// after a pause of the member's process. Clients that read slowly on purpose are exempt.
pub const RESPONSE_TIMEOUT_US: u64 = REQUEST_TIMEOUT_MS * 1_000 + 2_000_000;
/// Maximum number of writes by the server that a simulated socket holds unread. The socket is then full until the
/// client reads one.
const UNREAD_MAX: usize = 2;
/// Maximum number of bytes in one write by the server to a client's socket.
const WRITE_BYTES: usize = 256 << 10;

/// Identifies a connection from a client to a member.
pub type Conn = u64;

/// A network event that travels from a client to a server.
pub enum Sent {
    Connect,
    Bytes(Bytes, Option<Signal>),
    /// The client has read the bytes of one of the server's socket writes, so the server may write again.
    Read,
    Close,
}

pub struct ClientConn {
    client: u64,
    member: u64,
    session: Session,
    open: BTreeMap<OpId, InFlight>,
    /// Arrival times of the bytes most recently sent to the server (index 0) and to the client (index 1). Later bytes
    /// never arrive before these times, which keeps each direction in order.
    arrival_us: [u64; 2],
}

/// The server's end of a client connection.
pub struct ServerConn {
    id: ConnId,
    unread: usize,
    /// Whether the server may have more output for this connection, which waits because the socket's buffer was full.
    is_stalled: bool,
}

impl World {
    pub fn client(&mut self, number: u64) -> &mut Client {
        &mut self.clients[number as usize - 1]
    }

    fn link_us(&mut self) -> u64 {
        let (least, most) = self.params.delay_us;
        self.network.between(least / 2, most / 2 + 1)
    }

    // The server's side.

    pub fn reach_member(&mut self, id: u64, conn: Conn, sent: Sent) {
        let member = self.members.get(&id).filter(|member| member.trusts_until_us <= self.now_us);
        match member.and_then(|member| member.process.as_ref()) {
            Some(process) if process.is_open => self.input(id, Input::Client(conn, sent)),
            _ => self.send_to_client(conn, None),
        }
    }

    pub fn serve(&mut self, id: u64, conn: Conn, sent: Sent) {
        let now_ms = self.own_ms(id);
        let process = self.process(id);
        let thread = process.thread_of(conn);
        match (sent, process.served.get_mut(&conn)) {
            (Sent::Connect, _) => {
                let id = process
                    .endpoint(thread)
                    .connect(ListenerKind::Client, now_ms)
                    .expect("few connections");
                process.served.insert(conn, ServerConn { id, unread: 0, is_stalled: false });
            }
            (_, None) => self.send_to_client(conn, None),
            (Sent::Read, Some(served)) => served.unread -= 1,
            (Sent::Close, Some(&mut ServerConn { id: served, .. })) => {
                process.served.remove(&conn);
                let signal = Some((conn, Signal::Close));
                self.feed_endpoint(id, thread, signal, |endpoint| endpoint.disconnect(served));
            }
            (Sent::Bytes(bytes, signal), Some(&mut ServerConn { id: served, .. })) => {
                let signal = signal.map(|signal| (conn, signal));
                self.feed_endpoint(id, thread, signal, |it| it.receive(served, bytes, now_ms));
            }
        }
    }

    /// Passes client input to the thread that serves the connection: I/O worker number `thread`, or the main server if
    /// `thread` is `None`. `signal` tells the test's checker that the input completes a write request, cancels a call
    /// or closes the connection. With an I/O worker, `signal` travels with the worker's next batch of events to the
    /// server.
    fn feed_endpoint(
        &mut self,
        id: u64,
        thread: Option<usize>,
        signal: Option<(Conn, Signal)>,
        input: impl FnOnce(&mut dyn Endpoint),
    ) {
        let Some(number) = thread else {
            return self.feed_server(id, signal, |server| input(server));
        };
        input(self.process(id).endpoint(thread));
        self.report(id, number, signal);
    }

    pub fn note_proposal(&mut self, conn: Conn, op: OpId, proposal: u64) {
        if let Some(call) = self.lines.get_mut(&conn).and_then(|line| line.open.get_mut(&op)) {
            call.proposal = Some(proposal);
        }
    }

    /// Sends member `id`'s pending output to its clients, on the connections that have new output and on those whose
    /// socket buffer was full earlier.
    pub fn send_client_output(&mut self, id: u64) {
        let process = self.process(id);
        let (mut dirty, mut outputs) = (Vec::new(), Vec::new());
        let mut ids = Vec::new();
        for thread in (0..process.threads.len()).map(Some).chain([None]) {
            process.endpoint(thread).drain_dirty(&mut ids);
            dirty.extend(ids.drain(..).map(|id| (thread, id)));
        }
        let mut all = std::mem::take(&mut process.served);
        for (conn, served) in &mut all {
            let thread = process.thread_of(*conn);
            served.is_stalled |= dirty.contains(&(thread, served.id));
            while served.is_stalled && served.unread < UNREAD_MAX {
                let mut output = IoVectors::default();
                process.endpoint(thread).take_output(served.id, WRITE_BYTES, &mut output);
                served.is_stalled = !output.is_empty();
                if served.is_stalled {
                    served.unread += 1;
                    outputs.push((*conn, Some(std::mem::take(output.flatten()))));
                } else if process.endpoint(thread).should_close(served.id) {
                    outputs.push((*conn, None));
                }
            }
        }
        process.served = all;
        outputs.into_iter().for_each(|(conn, output)| self.send_to_client(conn, output));
    }

    /// Schedules the delivery of bytes to the client. `None` closes the connection.
    fn send_to_client(&mut self, conn: Conn, bytes: Option<Vec<u8>>) {
        let link_us = self.link_us();
        let Some(line) = self.lines.get_mut(&conn) else { return };
        let reading_us = self.clients[line.client as usize - 1].reading_us();
        let at_us = line.arrival_us[1].max(self.now_us + link_us + reading_us);
        line.arrival_us[1] = at_us;
        self.plan(at_us, 0, Event::Said(conn, bytes, self.now_us));
    }

    pub fn close_client_conns(&mut self, member: u64) {
        let broken = self.lines.iter().filter(|(_, line)| line.member == member);
        for conn in broken.map(|(conn, _)| *conn).collect::<Vec<Conn>>() {
            self.send_to_client(conn, None);
        }
    }

    // The client's side.

    fn send_to_member(&mut self, conn: Conn, sent: Sent) {
        let link_us = self.link_us();
        let Some(line) = self.lines.get_mut(&conn) else { return };
        let (at_us, member) = (line.arrival_us[0].max(self.now_us + link_us), line.member);
        line.arrival_us[0] = at_us;
        self.plan(at_us, member, Event::Sent(conn, sent));
    }

    fn flush(&mut self, conn: Conn) {
        while let Some(line) = self.lines.get_mut(&conn)
            && let Some((output, signal)) = line.session.next_output()
        {
            let mut chunks = self.split_into_chunks(output).peekable();
            while let Some(chunk) = chunks.next() {
                let signal = signal.filter(|_| chunks.peek().is_none());
                self.send_to_member(conn, Sent::Bytes(chunk, signal));
            }
        }
    }

    fn connect(&mut self, number: u64) -> Conn {
        let mut ids = self.member_ids();
        ids.retain(|id| Some(*id) != self.avoided_by_clients && !self.members[id].is_in_minority);
        if self.clients_stop {
            // All watches must catch up now, and a learner serves no watches.
            ids.retain(|id| {
                self.committed_history.model.members.get(&self.members[id].facts.id) != Some(&true)
            });
        }
        self.last_conn += 1;
        let conn = self.last_conn;
        let client = self.client(number);
        client.conn = Some(conn);
        if let Some(failed) = client.failed_at.take().filter(|_| ids.len() > 1) {
            ids.retain(|id| *id != failed);
        }
        let member = ids[client.random.index(ids.len())];
        let mut session = Session::new();
        for ask in client.resume() {
            self.count("watches resumed");
            session.ask(ask, None);
        }
        let line = ClientConn {
            client: number,
            member,
            session,
            open: BTreeMap::new(),
            arrival_us: [0; 2],
        };
        self.lines.insert(conn, line);
        self.send_to_member(conn, Sent::Connect);
        self.flush(conn);
        conn
    }

    fn hang_up(&mut self, conn: Conn) {
        self.send_to_member(conn, Sent::Close);
        if let Some(line) = self.lines.remove(&conn) {
            line.open.into_keys().for_each(|op| self.history.gave_up(op));
        }
    }

    /// Makes client `number` give up its current connection, so that its next request opens a new one. Usually the old
    /// connection stays open until its calls have ended.
    pub fn move_on(&mut self, number: u64) {
        let client = self.client(number);
        let cancels = client.random.one_in(4);
        client.awaited = None;
        if let Some(conn) = client.conn.take() {
            let ClientConn { member, open, .. } = &self.lines[&conn];
            self.clients[number as usize - 1].failed_at = Some(*member);
            if cancels || open.is_empty() {
                self.hang_up(conn);
            }
        }
        self.think(number, 20_000);
    }

    pub fn restart_clients(&mut self) {
        for number in 1..=self.clients.len() as u64 {
            self.move_on(number);
            self.client(number).restart();
        }
        while let Some(&conn) = self.lines.keys().next() {
            self.hang_up(conn);
        }
    }

    /// Schedules the next request of client `number` after a random pause of at least `least_us`. Replaces any request
    /// time that is already scheduled.
    pub fn think(&mut self, number: u64, least_us: u64) {
        let now_us = self.now_us;
        let client = self.client(number);
        let at_us = now_us + client.random.around(client.think_us).max(least_us);
        client.wakes_us = at_us;
        self.plan(at_us, number, Event::Wake);
    }

    pub fn wake(&mut self, number: u64) {
        let Client { awaited, wakes_us, conn, .. } = *self.client(number);
        if awaited.is_some() || wakes_us != self.now_us {
            return;
        }
        let conn = conn.unwrap_or_else(|| self.connect(number));
        if self.clients_stop {
            return;
        }
        let client = &mut self.clients[number as usize - 1];
        let line = self.lines.get_mut(&conn).expect("it is connected");
        let ask = client.next(&self.params, &self.committed_history, self.conduct, self.now_us);
        match &ask {
            Ask::Write(op, ..) => self.history.wrote(*op),
            Ask::Read(op, read, serializable) => {
                self.history.asked(*op, read.clone(), *serializable)
            }
            Ask::Renew(..) | Ask::Watch(_) | Ask::Observe => {}
        }
        let (client_timeout_us, timeout_ms) = client.limits(&self.params, self.is_healed);
        let is_large =
            matches!(&ask, Ask::Write(.., bytes) if bytes.len() >= crate::large::VALUE_BYTES);
        line.session.ask(ask, timeout_ms);
        if let Some(mut call) = client.in_flight.take() {
            call.is_large = is_large;
            let overlaps = call.step.is_none() && client.random.permille(self.params.overlaps);
            client.awaited = (!overlaps).then_some(call.op);
            if client.awaited.is_none() {
                client.do_not_retry(call.op);
            }
            self.trace.note(
                self.now_us,
                line.member,
                What::Asked { client: number, op: call.op.0 },
            );
            line.open.insert(call.op, call);
        }
        match client.awaited {
            Some(op) => {
                self.plan(self.now_us + client_timeout_us, number, Event::ClientTimeout(op))
            }
            None => self.think(number, 1),
        }
        self.flush(conn);
    }

    /// Sends `ask`, the request that client `number` has just built, and lets the client go on without waiting for the
    /// response. Drops the request if the client has no connection.
    pub fn send_without_waiting(&mut self, number: u64, ask: Ask) {
        let client = self.client(number);
        let (Some(call), Some(conn)) = (client.in_flight.take(), client.conn) else { return };
        let line = self.lines.get_mut(&conn).expect("it is connected");
        line.session.ask(ask, None);
        line.open.insert(call.op, call);
        self.flush(conn);
    }

    pub fn client_times_out(&mut self, number: u64, op: OpId) {
        let client = self.client(number);
        if client.awaited != Some(op) {
            return;
        }
        let conn = client.conn.expect("it waits for an answer");
        let (resets, stays) = (client.random.one_in(2), client.random.one_in(4));
        if self.is_healed && self.lines[&conn].open[&op].waits_for_lock() {
            return;
        }
        self.count("requests given up");
        let line = self.lines.get_mut(&conn).expect("it is connected");
        if resets && line.session.cancel(op) {
            line.open.remove(&op);
            self.history.gave_up(op);
            self.count("requests cancelled");
            self.flush(conn);
            if stays {
                self.client(number).awaited = None;
                return self.think(number, 1);
            }
        }
        self.move_on(number);
    }

    /// Returns an error if a client call has been waiting too long for its response. `is_quiescent` means that the
    /// clients have stopped and the cluster is idle; then any unanswered call is an error.
    pub fn find_open_call(&self, is_quiescent: bool) -> Check {
        for line in self.lines.values() {
            let mut open = line.open.values();
            let Some(call) = open.find(|it| is_quiescent || !it.waits_for_lock()) else { continue };
            let process = self.members.get(&line.member).and_then(|it| it.process.as_ref());
            let since_us = process.map_or(self.now_us, |it| it.paused_until_us.max(call.sent_us));
            let is_slow = self.clients[line.client as usize - 1].is_slow;
            let wait_us = if call.is_large { REQUEST_TIMEOUT_MS * 1_000 } else { 0 };
            if is_quiescent || (since_us + wait_us + RESPONSE_TIMEOUT_US < self.now_us && !is_slow)
            {
                return Err(format!("member {} never answers {call:?}", line.member));
            }
        }
        Ok(())
    }

    /// Delivers bytes that the server sent at `sent_us` to a client. `None` means that the connection has closed.
    pub fn client_receives(&mut self, conn: Conn, bytes: Option<Vec<u8>>, sent_us: u64) {
        let Some(line) = self.lines.get_mut(&conn) else { return };
        let (number, member) = (line.client, line.member);
        let Some(bytes) = bytes else {
            if self.client(number).conn == Some(conn) {
                self.count("connections broken");
                self.move_on(number);
            }
            return self.hang_up(conn);
        };
        let replies = line.session.receive(&bytes);
        self.trace.note(self.now_us, member, What::Said { client: number, bytes: bytes.len() });
        self.received_bytes += bytes.len();
        let process = self.members.get_mut(&member).and_then(|it| it.process.as_mut());
        match process.and_then(|it| it.served.get_mut(&conn)) {
            // The server needs no wake-up unless the socket was full.
            Some(served) if !served.is_stalled => served.unread -= 1,
            _ => self.send_to_member(conn, Sent::Read),
        }
        replies.into_iter().for_each(|reply| self.handle_reply(number, conn, reply, sent_us));
        self.flush(conn);
        let is_idle = self.lines.get(&conn).is_some_and(|line| line.open.is_empty());
        if is_idle && self.client(number).conn != Some(conn) {
            self.hang_up(conn);
        }
    }

    fn handle_reply(&mut self, number: u64, conn: Conn, reply: Reply, sent_us: u64) {
        let is_current = self.client(number).conn == Some(conn);
        let op = match reply {
            Reply::Watched(response) if is_current => return self.watched(number, &response),
            Reply::Observed(response) if is_current => {
                let check = self.observed(number, response);
                return self.require(check);
            }
            Reply::WatchesEnded if is_current => return self.move_on(number),
            Reply::Watched(_) | Reply::Observed(_) | Reply::WatchesEnded => return,
            Reply::Completion(op, _)
            | Reply::Refused(op)
            | Reply::Unknown(op)
            | Reply::Renewed(op, _) => op,
        };
        let Some(line) = self.lines.get_mut(&conn) else { return };
        let call = line.open.remove(&op).expect("a call ends once");
        let check = self.proposals.ended(conn, op, sent_us);
        self.require(check);
        if !matches!(reply, Reply::Refused(_) | Reply::Unknown(_)) {
            self.client(number).do_not_retry(op);
        }
        let is_awaited = self.client(number).awaited.take_if(|it| *it == op).is_some();
        if is_awaited {
            self.think(number, 1);
        }
        match reply {
            Reply::Completion(_, result) if call.step.is_some() => {
                let check = self.check_step_response(number, &call, result, is_awaited);
                return self.require(check);
            }
            Reply::Completion(_, result) => return self.completed(&call, result),
            Reply::Renewed(_, response) => return self.renewed(number, &call, &response),
            Reply::Refused(_) => {
                self.history.refused(op);
                self.refused_proposals.extend(call.proposal);
                self.count("requests refused");
            }
            _ => {
                self.history.gave_up(op);
                self.count("requests timed out");
            }
        }
        if is_current {
            self.move_on(number);
        }
    }

    pub fn completed(&mut self, call: &InFlight, result: Result<(i64, Vec<u8>), Refused>) {
        if result.as_ref().is_ok_and(|(_, body)| body.len() > LARGE_BYTES) {
            self.count("answers above 1 MiB");
        }
        let is_written = result.is_ok() && call.proposal.is_some();
        let completion = match call.proposal {
            Some(id) => Completion::Applied { id, result },
            None => Completion::Read(result),
        };
        let check = self.history.completed(call.op, &completion, &self.committed_history);
        self.require(check);
        if !is_written {
            return;
        }
        if self.wrote_since_us.is_some_and(|since_us| call.sent_us >= since_us) {
            self.new_writes += 1;
        }
        if let Some(((lease, ttl_s), proposal)) = call.grants.zip(call.proposal) {
            let check =
                self.leases.granted(lease, proposal, ttl_s.max(LEASE_TTL_MIN_S), call.sent_us);
            self.require(check);
        }
    }

    fn renewed(&mut self, number: u64, call: &InFlight, response: &LeaseKeepAliveResponse) {
        if call.renews != Some(response.id) {
            self.require(Err(format!("{call:?} is answered with {response:?}")));
        }
        if response.ttl > 0 {
            let check = self.leases.renewed(response.id, response.ttl, call.sent_us);
            self.require(check);
        } else if let Role::Contender(contender) = &mut self.client(number).role {
            contender.lose_lease(response.id);
        }
    }

    fn watched(&mut self, number: u64, response: &WatchResponse) {
        let check =
            self.clients[number as usize - 1].watched(response, &self.committed_history.model);
        self.require(check.map_err(|error| format!("client {number}: {error}")));
        *self.counts.entry("events watched").or_default() += response.events.len() as u64;
        if response.compact_revision != 0 {
            self.count("watches compacted");
            self.move_on(number);
        } else if response.events.is_empty() && !response.created && !response.canceled {
            self.count("progress told");
        }
    }
}
