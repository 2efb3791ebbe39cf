//! Output backpressure: postpones the calls of a connection until its client has read enough of the queued output.
//!
//! A Range does not start while [`limits::CONNECTION_OUTPUT_MAX_BYTES`] are queued on the connection. Other calls
//! usually have short responses, and are served up to twice that limit, so a client that reads its lists slowly can
//! still write. If the client reads nothing, its postponed calls eventually fail with `too many requests`.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::h2::StreamId;
use crate::rpc::method::Method;
use crate::rpc::transport::connection::{Caller, ConnId, Connections};
use crate::rpc::{Core, error, limits};

/// The calls of one connection that have not been started because the connection has too much unsent output. A call is
/// removed as soon as it ends.
#[derive(Default)]
pub struct Postponed {
    ranges: BTreeMap<StreamId, Waiting>,
    others: BTreeMap<StreamId, Waiting>,
    bytes: usize,
    /// Whether the connection is in the server's queue of connections with postponed calls ([`BlockedConnections`]).
    is_listed: bool,
}

struct Waiting {
    caller: Caller,
    message: Bytes,
    until_ms: u64,
}

impl Waiting {
    fn bytes(&self) -> usize {
        // Count the entry itself too, so that empty messages cannot queue without limit.
        self.message.len() + size_of::<Waiting>()
    }
}

impl Postponed {
    pub fn len(&self) -> usize {
        self.ranges.len() + self.others.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn of(&mut self, method: Method) -> &mut BTreeMap<StreamId, Waiting> {
        match method {
            Method::Range => &mut self.ranges,
            _ => &mut self.others,
        }
    }

    /// Postpones a call until its client has read more output. Returns false if the connection's postponed calls would
    /// exceed their memory limit.
    fn push(&mut self, caller: Caller, message: &Bytes, until_ms: u64) -> bool {
        // Copy the message: a slice would keep the whole receive buffer alive.
        let message = Bytes::copy_from_slice(message);
        let call = Waiting { caller, message, until_ms };
        if self.bytes + call.bytes() > limits::CONNECTION_INPUT_MAX_BYTES {
            return false;
        }
        self.bytes += call.bytes();
        self.of(caller.method).insert(caller.stream, call);
        true
    }

    /// Removes the postponed call of a stream, if there is one.
    pub fn remove(&mut self, stream: StreamId) {
        let call = self.ranges.remove(&stream).or_else(|| self.others.remove(&stream));
        self.bytes -= call.map_or(0, |call| call.bytes());
    }

    /// Removes and returns the first postponed call that can now start or has timed out. `queued` is the connection's
    /// unsent output in bytes.
    fn next(&mut self, queued: usize, now_ms: u64) -> Option<Waiting> {
        // `Put` stands for all methods other than Range, which share one queue.
        for method in [Method::Range, Method::Put] {
            let first = self.of(method).first_entry();
            if let Some(call) = first
                && (queued < output_limit_for(method) || call.get().until_ms <= now_ms)
            {
                let call = call.remove();
                self.bytes -= call.bytes();
                return Some(call);
            }
        }
        None
    }
}

/// The connections whose calls are postponed because the client has too much output left to read. They are served
/// round-robin.
#[derive(Default)]
pub struct BlockedConnections {
    connections: VecDeque<ConnId>,
    /// Whether the last event-loop iteration reached its work limit before it had started all postponed calls that were
    /// ready.
    pub is_behind: bool,
}

impl BlockedConnections {
    pub fn is_empty(&self) -> bool {
        self.connections.is_empty()
    }
}

/// The amount of unsent output on a connection, in bytes, at which new calls of `method` are postponed until the client
/// reads.
pub fn output_limit_for(method: Method) -> usize {
    match method {
        Method::Range => limits::CONNECTION_OUTPUT_MAX_BYTES,
        _ => 2 * limits::CONNECTION_OUTPUT_MAX_BYTES,
    }
}

impl Core {
    /// Queues a call until its client has read enough of the connection's output. Rejects the call if the connection's
    /// postponed calls already take too much memory.
    pub(crate) fn postpone(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        message: Bytes,
    ) {
        let Some(connection) = connections.get(caller.connection) else { return };
        let until_ms = self.now_ms + limits::STALL_TIMEOUT_MS;
        if !connection.postponed.push(caller, &message, until_ms) {
            return self.reply(connections, caller, Err(error::TOO_MANY_REQUESTS));
        }
        if !std::mem::replace(&mut connection.postponed.is_listed, true) {
            self.blocked.connections.push_back(caller.connection);
        }
    }

    /// Starts the postponed calls of connections whose clients have now read enough output. Connections are served
    /// round-robin, until the work limit of this event-loop iteration is reached.
    pub(crate) fn resume_postponed(&mut self, connections: &mut Connections) {
        let mut budget = limits::ITERATION_BUDGET_BYTES;
        // Number of consecutive connections that are still full.
        let mut waiting = 0;
        while budget > 0 && waiting < self.blocked.connections.len() {
            let Some(id) = self.blocked.connections.pop_front() else { break };
            let Some(connection) = connections.get(id) else { continue };
            if connection.postponed.is_empty() {
                connection.postponed.is_listed = false;
                continue;
            }
            self.blocked.connections.push_back(id);
            let queued = connection.queued_total();
            let Some(call) = connection.postponed.next(queued, self.now_ms) else {
                waiting += 1;
                continue;
            };
            waiting = 0;
            budget = budget.saturating_sub(match call.caller.method {
                Method::Range | Method::Txn => limits::POSTPONED_READ_COST_BYTES,
                _ => limits::POSTPONED_COST_BYTES,
            });
            self.resume(connections, call);
        }
        // If some connections were not found full, the loop ended on its budget.
        self.blocked.is_behind = waiting < self.blocked.connections.len();
    }

    fn resume(&mut self, connections: &mut Connections, call: Waiting) {
        let Waiting { mut caller, message, until_ms } = call;
        if until_ms <= self.now_ms {
            return self.reply(connections, caller, Err(error::TOO_MANY_REQUESTS));
        }
        if !caller.is_clients_deadline {
            // The server's request timeout starts only now, when the call is served.
            caller.deadline_ms = self.now_ms + self.options.request_timeout_ms;
        }
        self.serve(connections, caller, message, None);
    }
}
