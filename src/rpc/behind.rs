//! Sends clients to other members while a restarted member catches up.
//!
//! Such a member may have begun to serve because it found no leader. New calls are then refused (`transport/dispatch.rs`), and the
//! open calls that a client can safely repeat are ended here.

use super::method::Method;
use super::transport::connection::{Call, ConnId, StreamKey};
use super::transport::release;
use super::{Server, error};
use crate::h2::StreamId;

#[derive(Default)]
pub(super) struct Behind {
    /// Whether the node was far behind in the last turn.
    pub is_on: bool,
    /// The connections whose calls have yet to be ended.
    connections: Vec<ConnId>,
    /// The remaining calls of the current connection.
    calls: Vec<(ConnId, StreamId)>,
}

/// Whether the client can repeat the call elsewhere. A write that may have been proposed keeps waiting for its outcome.
fn is_repeatable(call: &Call) -> bool {
    use Method::{Authenticate, LeaseLeases, LeaseTimeToLive, MemberList, Range, Status};
    match call {
        Call::Watch(_) | Call::KeepAlive(_) => true,
        // Such a call has not begun. It may wait for the entry of its token.
        Call::Open(call) => call.method != Status,
        Call::Waiting(method) => {
            matches!(method, Range | Authenticate | LeaseTimeToLive | LeaseLeases | MemberList)
        }
        _ => false,
    }
}

impl Server {
    /// Notes whether the node is far behind. If so, ends as many repeatable calls as this turn allows.
    pub(super) fn redirect_while_behind(&mut self) {
        let is_on = self.core.node.is_far_behind();
        if is_on != self.core.behind.is_on {
            let connections = if is_on { self.connections.ids() } else { Vec::new() };
            self.core.behind = Behind { is_on, connections, calls: Vec::new() };
            if is_on {
                tracing::info!("serving no client requests until this member has caught up");
            }
        }
        while is_on && self.core.may_release() {
            if let Some((id, stream)) = self.core.behind.calls.pop() {
                self.redirect(id, stream);
                continue;
            }
            let Some(id) = self.core.behind.connections.pop() else { return };
            let Some(connection) = self.connections.get(id) else { continue };
            let calls = connection.calls.iter().filter(|(_, call)| is_repeatable(call));
            self.core.behind.calls = calls.map(|(stream, _)| (id, *stream)).collect();
            // The simulator needs an order that does not depend on a hash table.
            self.core.behind.calls.sort_unstable();
        }
    }

    fn redirect(&mut self, id: ConnId, stream: StreamId) {
        let Some(connection) = self.connections.get(id) else { return };
        // The call may have begun since it was listed.
        let Some(call) = connection.calls.get(&stream).filter(|it| is_repeatable(it)) else {
            return;
        };
        self.core.release.charge(release::cost_of(call));
        // gRPC repeats a refused call by itself, whereas the Go client returns an error of `Authenticate` to its caller.
        if call.has_no_response()
            && !connection.is_gateway(stream)
            && let Some(call) = connection.forget(stream)
        {
            self.reject_as_not_ready(id, stream);
            self.core.end_cancelled(StreamKey::new(id, stream), call);
        } else {
            self.fail(id, stream, error::CATCHING_UP);
        }
    }
}
