//! Releases the calls of closed connections, and the watchers of ended streams, over several turns.
//!
//! A client that exits can leave a million of them. This work has a budget of its own, so that it starves no reads. That is about
//! as large as the budget of the reads, which create watchers. Calls that wait here still count as memory.

use std::any::Any;
use std::collections::VecDeque;
use std::collections::hash_map::IntoIter;

use super::backpressure::share::Share;
use super::connection::{Call, ConnId, Connection, StreamKey};
use crate::h2::StreamId;
use crate::rpc::http::gateway::GatewayCall;
use crate::rpc::{Core, limits};

/// The cost (`store::cost`) of freeing a call or the state of its stream.
const CALL_COST: u64 = 200;
const JSON_CALL_COST: u64 = 1_000;
const WATCH_STREAM_COST: u64 = 2_000;
/// Such a call may also propose to delete its key.
const LOCK_CALL_COST: u64 = 20_000;
/// The closed connections take turns at this cost, because another client may wait for the lock of any of them.
const QUANTUM_COST: u64 = 200_000;

#[derive(Default)]
pub struct Release {
    closed: VecDeque<Closed>,
    /// The cost of this work since the last turn.
    spent: u64,
}

struct Closed {
    id: ConnId,
    calls: IntoIter<StreamId, Call>,
    json_calls: IntoIter<StreamId, Box<GatewayCall>>,
    /// The tables of its streams, which take long to free, and their length.
    tables: (Box<dyn Any>, usize),
    /// The calls count as memory until all are released.
    _memory: Share,
}

impl Release {
    pub fn is_empty(&self) -> bool {
        self.closed.is_empty()
    }

    pub fn charge(&mut self, cost: u64) {
        self.spent += cost;
    }
}

impl Core {
    /// Whether this turn may release more.
    pub(crate) fn may_release(&self) -> bool {
        self.release.spent < self.scheduler.budget.apply()
    }

    /// Ends the calls of a connection that was removed, or leaves them to the next turns.
    pub(super) fn release_connection(&mut self, mut connection: Connection) {
        let (id, count) = (connection.id, connection.open_streams());
        // Their proposals must not be sent again.
        self.has_lost_callers |= count > 0;
        let is_small = count <= limits::FEW_CALLS;
        // An older member may give a lock to a call that finds its key. So the deletion of that key must not be late.
        let has_urgent_locks = self.locks.count > 0 && self.node.has_older_members();
        if is_small || has_urgent_locks {
            let is_urgent =
                |_: &StreamId, call: &mut Call| is_small || matches!(call, Call::LockOrElection(_));
            for (stream, call) in connection.calls.extract_if(is_urgent) {
                self.release_call(StreamKey::new(id, stream), call);
            }
        }
        if is_small {
            return;
        }
        // Unsent output is freed at once, because it no longer counts as memory.
        let is_output_small =
            connection.output.bytes() + connection.state.bytes() < count * limits::CALL_BYTES;
        let Connection {
            calls,
            lasting,
            protocol,
            credentials,
            deadlines,
            needs_leader,
            audited,
            gateway,
            ..
        } = connection;
        let tables =
            (is_output_small.then_some(protocol), credentials, deadlines, needs_leader, audited);
        let tables = (Box::new(tables) as Box<dyn Any>, count);
        self.release.closed.push_front(Closed {
            id,
            calls: calls.into_iter(),
            json_calls: if is_output_small { gateway.into_iter() } else { IntoIter::default() },
            tables,
            _memory: lasting,
        });
        self.release_closed(self.scheduler.budget.apply());
    }

    fn release_call(&mut self, key: StreamKey, call: Call) {
        self.release.charge(cost_of(&call));
        self.end_cancelled(key, call);
    }

    /// Releases calls until this turn has cost `limit`.
    fn release_closed(&mut self, limit: u64) {
        while self.release.spent < limit
            && let Some(mut closed) = self.release.closed.pop_front()
        {
            let end = self.release.spent + QUANTUM_COST;
            while self.release.spent < end
                && let Some((stream, call)) = closed.calls.next()
            {
                self.release_call(StreamKey::new(closed.id, stream), call);
            }
            while self.release.spent < end && closed.json_calls.next().is_some() {
                self.release.charge(JSON_CALL_COST);
            }
            match closed.calls.len() + closed.json_calls.len() {
                0 => self.release.charge(closed.tables.1 as u64 * CALL_COST),
                _ => self.release.closed.push_back(closed),
            }
        }
    }

    /// Uses the rest of this turn's budget, and begins that of the next turn.
    pub(crate) fn release_ended(&mut self) {
        let budget = self.scheduler.budget.apply();
        // The calls get a quarter of the budget, however many watchers wait.
        self.release_closed(self.release.spent + budget / 4);
        self.cancel_ended_watchers(0);
        self.release_closed(budget);
        self.propose_cleanups();
        self.needs_turn |= !self.may_release();
        self.release.spent = 0;
    }
}

/// The cost of ending a call, without its watchers.
pub fn cost_of(call: &Call) -> u64 {
    match call {
        Call::Watch(_) => WATCH_STREAM_COST,
        Call::LockOrElection(_) => LOCK_CALL_COST,
        _ => CALL_COST,
    }
}
