//! Spreads the buffered input of HTTP/1.1 streams, such as WebSockets, over turns.
//!
//! Such input is parsed when its stream is released, and no read from a socket counts it. Streams with equal shares are released
//! together, and each has thousands of messages.

use std::collections::VecDeque;

use rustc_hash::FxHashSet;

use crate::rpc::transport::connection::{Call, ConnId};
use crate::rpc::{Server, limits};

/// The connections whose input waits, each of them once.
#[derive(Default)]
pub(crate) struct HeldInput {
    order: VecDeque<ConnId>,
    members: FxHashSet<ConnId>,
}

impl HeldInput {
    pub fn is_empty(&self) -> bool {
        self.order.is_empty()
    }
}

impl Server {
    /// Parses the input that has waited on an HTTP/1.1 connection, now or in a later turn.
    pub(in crate::rpc) fn resume_http1(&mut self, id: ConnId) {
        let is_stream = |call: &Call| matches!(call, Call::KeepAlive(_) | Call::Watch(_));
        let held = &mut self.core.held_input;
        let must_wait = (!held.is_empty() || self.core.scheduler.received >= limits::TURN_COST)
            && self.connections.get(id).is_some_and(|it| it.calls.values().any(is_stream));
        if !must_wait {
            self.drain_http1(id, self.core.now_ms);
        } else if held.members.insert(id) {
            held.order.push_back(id);
            self.core.needs_turn = true;
        }
    }

    pub(in crate::rpc) fn parse_held_input(&mut self) {
        let end = self.core.scheduler.received + limits::TURN_COST;
        while self.core.scheduler.received < end
            && let Some(id) = self.core.held_input.order.pop_front()
        {
            self.core.held_input.members.remove(&id);
            self.drain_http1(id, self.core.now_ms);
        }
    }
}
