//! The interface between client sockets and the request layer: bytes in, bytes out. [`Endpoint`] is implemented by the
//! server, and by the I/O workers on other threads.

use std::rc::Rc;

use bytes::Bytes;

use super::connection::Protocol;
use crate::h2::{IoVectors, Sink};
use crate::rpc::limits;
use crate::rpc::metrics::Count;
use crate::rpc::traffic::client::Client;
use crate::rpc::{ConnId, Server, Unfinished};

/// The protocols that a listener serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListenerKind {
    Client,
    /// The listener serves only gRPC. Client listeners are of this kind when `--listen-client-http-urls` is set.
    Grpc,
    /// The listener serves HTTP pages and the JSON gateway, but no gRPC (`--listen-client-http-urls`).
    Http,
    /// The listener serves metrics and health pages, but neither gRPC nor the JSON gateway (`--listen-metrics-urls`).
    Metrics,
}

pub trait Endpoint {
    /// Registers a new connection, and returns its ID. Returns `None` if there are too many connections. `disconnect`
    /// must be called exactly once for each returned ID.
    fn connect(&mut self, kind: ListenerKind, now_ms: u64) -> Option<ConnId>;
    /// Records that the connection uses TLS. `common_name` is the common name of the client certificate, if that
    /// identifies a user.
    fn secured(&mut self, id: ConnId, common_name: Option<&str>);
    /// Records the client's address, for the statistics and the audit log.
    fn addressed(&mut self, _id: ConnId, _address: &str) {}
    fn wants_read(&mut self, id: ConnId) -> bool;
    fn receive(&mut self, id: ConnId, input: Bytes, now_ms: u64);
    /// Records that the client has closed its side. It still gets the responses of the next event-loop iteration, and
    /// then the connection is closed.
    fn end_input(&mut self, id: ConnId);
    /// Appends to `into` the IDs of the connections that may have new output, or may have to be closed.
    fn drain_dirty(&mut self, into: &mut Vec<ConnId>);
    fn take_output(&mut self, id: ConnId, max: usize, out: &mut IoVectors);
    /// Whether the caller should now close the connection's socket. Ask only when the connection has no queued output.
    fn should_close(&mut self, id: ConnId) -> bool;
    /// Whether the reason for closing the connection is that the client used TLS on a plain-text listener.
    fn spoke_tls(&mut self, id: ConnId) -> bool;
    fn disconnect(&mut self, id: ConnId);
}

/// An [`Endpoint`] that also sizes the reads of its sockets.
pub(crate) trait SizedReads: Endpoint {
    /// The most calls that one read should bring. A call takes twenty times as much memory as its input, and
    /// [`Endpoint::wants_read`] is asked only between two reads.
    fn calls_per_read(&self) -> usize;
    /// The recent input of an HTTP/2 connection for each call.
    fn bytes_per_call(&mut self, id: ConnId) -> Option<usize>;
    fn unfinished(&mut self, id: ConnId) -> Unfinished;
    /// A number that is equal for the connections of one user, or else of one certificate, or else of one host.
    fn source(&mut self, id: ConnId) -> Option<u64>;
    /// Counts the headers and tags of received TLS records as input. A client can make a record of each byte.
    fn charge_records(&mut self, overhead_bytes: usize);
}

impl SizedReads for Server {
    fn charge_records(&mut self, overhead_bytes: usize) {
        self.core.scheduler.received += (overhead_bytes * limits::RECORD_OVERHEAD_COST) as u64;
    }

    fn calls_per_read(&self) -> usize {
        self.connections.calls_per_read()
    }

    fn bytes_per_call(&mut self, id: ConnId) -> Option<usize> {
        Some(self.connections.get(id)?.own_h2()?.bytes_per_stream())
    }

    fn source(&mut self, id: ConnId) -> Option<u64> {
        Some(self.connections.get(id)?.source())
    }

    fn unfinished(&mut self, id: ConnId) -> Unfinished {
        let Some(connection) = self.connections.get(id) else { return Unfinished::default() };
        let header_bytes = match &connection.protocol {
            Protocol::Http2(h2) => h2.unfinished_header_bytes(),
            Protocol::Http1(http1) => http1.unfinished_header_bytes(),
            Protocol::Unknown(_) | Protocol::RemoteHttp2 => 0,
        };
        Unfinished { header_bytes, body_bytes: connection.buffered_bytes }
    }
}

impl Server {
    /// Registers a new connection. Returns `None` if there are too many, or if the server is stopping.
    pub fn connect(&mut self, kind: ListenerKind, now_ms: u64) -> Option<ConnId> {
        if self.core.stopping || !self.core.admits_connection(&self.connections) {
            return None;
        }
        self.connections.insert(kind, now_ms)
    }

    /// Records that the connection uses TLS. `common_name` is the common name of the client certificate, if that
    /// identifies a user.
    pub fn secured(&mut self, id: ConnId, common_name: Option<&str>) {
        if let Some(connection) = self.connections.get(id) {
            connection.is_secure = true;
            connection.common_name = common_name.map(Rc::from);
            let (name, address) =
                (common_name.unwrap_or_default(), connection.client.address.clone());
            (connection.client, connection.identified) =
                (Client::new(Rc::default(), name.into(), address), None);
        }
    }

    pub fn wants_read(&mut self, id: ConnId) -> bool {
        let (received, budget) = (self.core.scheduler.received, self.core.scheduler.budget);
        self.connections.get(id).is_some_and(|connection| {
            received < budget.input(connection.has_few_calls()) && connection.wants_read()
        }) && self.backlog_allows_read(id)
    }

    /// Processes bytes that arrived on a connection.
    pub fn receive(&mut self, id: ConnId, input: Bytes, now_ms: u64) {
        self.core.now_ms = now_ms;
        self.core.metrics.clock();
        self.measure_input(|server| server.parse(id, input, now_ms));
    }

    /// Runs `handle`, and adds the time that exceeds its estimate to the cost of this turn's input.
    #[inline]
    pub(super) fn measure_input(&mut self, handle: impl FnOnce(&mut Server)) {
        let (before, lap) = (self.core.scheduler.received, self.core.node.start_lap());
        handle(self);
        self.core.scheduler.received += lap.excess(self.core.scheduler.received - before);
    }

    fn parse(&mut self, id: ConnId, input: Bytes, now_ms: u64) {
        self.core.scheduler.received += input.len() as u64;
        self.core.metrics.count(Count::ReceivedBytes, input.len() as u64);
        let Some(connection) = self.connections.touch(id) else { return };
        let Some(input) = connection.sniff(input, &self.core.options.h2) else { return };
        match &mut connection.protocol {
            Protocol::Unknown(_) | Protocol::RemoteHttp2 => {}
            Protocol::Http2(h2) => {
                // Even after a connection error, the events before it are handled, and the GOAWAY is sent before
                // closing.
                let (bytes, fatal) = (input.len(), h2.receive(input, now_ms).is_err());
                self.drain_events(id, bytes, now_ms);
                if fatal && let Some(connection) = self.connections.touch(id) {
                    connection.close_after_flush();
                }
            }
            Protocol::Http1(http1) => {
                http1.receive(&input);
                self.drain_http1(id, now_ms);
            }
        }
    }

    /// Appends to `into` the IDs of the connections that may have new output to send. Connections whose socket belongs
    /// to an I/O worker thread are left out: their output is passed to that worker instead.
    pub fn drain_dirty(&mut self, into: &mut Vec<ConnId>) {
        self.connections.drain_dirty(into);
        if !self.core.workers.is_empty() {
            into.retain(|id| self.relay(*id).is_none());
        }
    }

    pub fn take_output(&mut self, id: ConnId, max: usize, out: &mut impl Sink) {
        let before = out.len();
        self.connections.take_output(id, max, out);
        self.core.metrics.count(Count::SentBytes, (out.len() - before) as u64);
        // Sending has freed space that paused work may be waiting for, and no other event would resume that work.
        let core = &self.core;
        let waiting = !core.scheduler.streams.is_empty()
            || !core.maintenance.backups.is_empty()
            || core.scheduler.has_blocked()
            || core.watch.hub.unsynced() > 0;
        self.core.needs_turn |= waiting && !out.is_empty();
        if let Some(connection) = self.connections.get(id)
            && let Protocol::Http1(http1) = &connection.protocol
            && http1.has_more()
        {
            // Process pipelined requests that waited behind the one that was just answered.
            self.resume_http1(id);
        }
    }

    pub fn should_close(&mut self, id: ConnId) -> bool {
        self.connections.should_close(id)
    }

    /// Removes a closed or broken connection, and cancels its calls.
    pub fn disconnect(&mut self, id: ConnId) {
        if let Some(connection) = self.connections.remove(id) {
            self.core.release_connection(connection);
        }
    }
}

impl Endpoint for Server {
    fn connect(&mut self, kind: ListenerKind, now_ms: u64) -> Option<ConnId> {
        self.connect(kind, now_ms)
    }

    fn secured(&mut self, id: ConnId, common_name: Option<&str>) {
        self.secured(id, common_name);
    }

    fn addressed(&mut self, id: ConnId, address: &str) {
        if let Some(connection) = self.connections.get(id) {
            let Client { user, certificate, .. } = &*connection.client;
            connection.client = Client::new(user.clone(), certificate.clone(), address.into());
        }
        if !self.core.admits_host(&mut self.connections, id) {
            self.end_input(id);
        }
    }

    fn wants_read(&mut self, id: ConnId) -> bool {
        self.wants_read(id)
    }

    fn receive(&mut self, id: ConnId, input: Bytes, now_ms: u64) {
        self.receive(id, input, now_ms);
    }

    fn end_input(&mut self, id: ConnId) {
        if let Some(connection) = self.connections.touch(id) {
            connection.close_after_flush();
        }
    }

    fn drain_dirty(&mut self, into: &mut Vec<ConnId>) {
        self.drain_dirty(into);
    }

    fn take_output(&mut self, id: ConnId, max: usize, out: &mut IoVectors) {
        self.take_output(id, max, out);
    }

    fn should_close(&mut self, id: ConnId) -> bool {
        self.should_close(id)
    }

    fn spoke_tls(&mut self, id: ConnId) -> bool {
        self.connections.get(id).is_some_and(|connection| connection.spoke_tls)
    }

    fn disconnect(&mut self, id: ConnId) {
        self.disconnect(id);
    }
}
