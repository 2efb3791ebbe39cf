//! Proposals whose call has timed out. They may still be in the log, so they keep their part of the write window.
//!
//! Otherwise a client with a short deadline could put any number of long entries into the log.

use rustc_hash::FxHashMap;

use super::write_window::COST_PER_MS;
use crate::rpc::Core;
use crate::rpc::transport::connection::{Caller, Connections};

/// An orphan counts as lost if no committed entry waits, and it is this much older than its estimated time to apply.
const LOST_MS: u64 = 100;

/// The caller and the time of each proposal, by its ID.
pub type Orphans = FxHashMap<u64, (Caller, u64)>;

impl Core {
    /// Frees the part of the window that the proposal `id` has, if it is an orphan. `cost` is that of applying it.
    pub(crate) fn finish_orphan(
        &mut self,
        connections: &mut Connections,
        id: u64,
        cost: Option<u64>,
    ) {
        let Some((caller, _)) = self.scheduler.orphans.remove(&id) else { return };
        self.scheduler.window.remove(caller.cost);
        if let Some((connection, cost)) = connections.get(caller.connection).zip(cost) {
            connection.flows.note_applied(caller.class, cost);
        }
    }

    pub(crate) fn expire_orphans(&mut self) {
        let is_applying = self.node.unapplied() > 0;
        let is_lost = |_: &u64, (caller, since_ms): &mut (Caller, u64)| {
            let age_max_ms = match is_applying {
                true => self.options.request_timeout_ms,
                false => LOST_MS + u64::from(caller.cost) / COST_PER_MS,
            };
            *since_ms + age_max_ms <= self.now_ms
        };
        for (_, (caller, _)) in self.scheduler.orphans.extract_if(is_lost) {
            self.scheduler.window.remove(caller.cost);
        }
    }
}
