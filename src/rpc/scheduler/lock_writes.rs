//! Schedules the writes of lock and election calls that their requests have not paid for.
//!
//! Such a call may write again long after its start, and one event can wake thousands of them. Its first entry has the name
//! up to six times.

use super::job::{Class, Work};
use crate::node::LARGE_REQUEST_BYTES;
use crate::rpc::services::lock_election::LockWrite;
use crate::rpc::transport::connection::{Caller, Connections};
use crate::rpc::{Core, limits};

impl Core {
    /// Proposes `write`, whose entry has about this many `bytes`, or queues it.
    pub(crate) fn schedule_lock_write(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        write: LockWrite,
        bytes: usize,
    ) {
        let is_large = bytes > LARGE_REQUEST_BYTES;
        let class = if is_large { Class::LargeWrite } else { Class::Write };
        let fits =
            !is_large || (!self.scheduler.has_large_writes() && self.node.has_room_for(bytes));
        if fits && self.may_start(connections, caller.connection, class) {
            self.start_lock_write(connections, (class, caller), write, bytes);
            return;
        }
        let (caller, work) = (self.caller_for_job(caller), Work::LockWrite(write, bytes));
        if is_large {
            self.limit_large_wait(connections, caller);
        }
        self.enqueue(connections, class, caller, work);
    }

    /// Proposes `write`, and returns its cost.
    pub(super) fn start_lock_write(
        &mut self,
        connections: &mut Connections,
        (class, caller): (Class, Caller),
        write: LockWrite,
        bytes: usize,
    ) -> u64 {
        let Some(connection) = connections.get(caller.connection) else { return 0 };
        let caller = Caller { class, cost: connection.flows.estimate(class, bytes, 0), ..caller };
        let share = self.count_write(caller, bytes, 0);
        let lap = self.node.start_lap();
        self.propose_lock_write(connections, caller, write);
        let excess = lap.excess(limits::CALL_COST);
        self.scheduler.write_excess += excess;
        share + excess
    }
}
