//! An endpoint handles the input and output of client sockets. It is the server, or a front on another thread.

use bytes::Bytes;

use crate::h2::Gathered;
use crate::rpc::{ConnId, ListenerKind, Server};

pub trait Endpoint {
    /// A new connection, unless there are too many. `disconnect` must follow exactly once.
    fn connect(&mut self, kind: ListenerKind, now_ms: u64) -> Option<ConnId>;
    /// The connection has a TLS session. `common_name` is that of the client's certificate, if it stands for a user.
    fn secured(&mut self, id: ConnId, common_name: Option<&str>);
    fn wants_read(&mut self, id: ConnId) -> bool;
    fn receive(&mut self, id: ConnId, input: Bytes, now_ms: u64);
    /// The client sends no more. It still gets the answers of the server's next turn, and is then closed.
    fn end_input(&mut self, id: ConnId);
    /// Appends the connections that may have output, or may have to be closed.
    fn drain_dirty(&mut self, into: &mut Vec<ConnId>);
    fn take_output(&mut self, id: ConnId, max: usize, out: &mut Gathered);
    /// Whether to close the connection. Call this only when no output is queued.
    fn should_close(&mut self, id: ConnId) -> bool;
    /// Whether the connection is closed because the client used TLS on a plain-text listener.
    fn spoke_tls(&mut self, id: ConnId) -> bool;
    fn disconnect(&mut self, id: ConnId);
}

impl Endpoint for Server {
    fn connect(&mut self, kind: ListenerKind, now_ms: u64) -> Option<ConnId> {
        self.connect(kind, now_ms)
    }

    fn secured(&mut self, id: ConnId, common_name: Option<&str>) {
        self.secured(id, common_name);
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

    fn take_output(&mut self, id: ConnId, max: usize, out: &mut Gathered) {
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
