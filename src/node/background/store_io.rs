//! Hands out the store's disk operations, and releases the log behind each durable checkpoint.

use crate::mutants::{self, Mutant};
use crate::node::Node;
use crate::node::snapshot::Incoming;
use crate::store;

impl Node {
    /// Whether the store in use is the one in the store file. It is not while the member runs on an outline, or waits
    /// for its restart with a new store.
    pub(super) fn has_store_file(&self) -> bool {
        self.has_store() && !self.has_replaced_store()
    }

    pub(in crate::node) fn poll_store(&mut self) -> Option<(store::OpId, store::Op)> {
        // The old store is about to be replaced, and the rename waits until none of its operations is in flight.
        let installing = self.snapshots.incoming.as_ref().is_some_and(Incoming::is_installing);
        // A checkpoint must not get ahead of entries that were committed by force; see `forced_to`.
        let is_forced = self.raft.persisted_index() < self.cluster.forced_to;
        let is_held = installing || is_forced || !self.has_store_file();
        if is_held || !self.background.checkpoint.permits(&self.applier.store) {
            return None;
        }
        let next = self.applier.store.next_op()?;
        self.background.store_ops_out += 1;
        Some(next)
    }

    pub(in crate::node) fn handle_store_done(&mut self, op: store::OpId, now_ms: u64) {
        self.background.store_ops_out -= 1;
        let before = self.applier.store.durable_mark();
        self.applier.store.op_done(op);
        let durable = self.applier.store.durable_mark();
        if durable != before {
            // The log may drop entries only now that a durable checkpoint contains their effects.
            if mutants::is_on(Mutant::LogCutBehindMemory) {
                self.cut_log(self.applier.applied_index());
            } else {
                self.release_log(durable);
            }
            // The released segments may make room for one that could not be created.
            self.log.writer.retry_space();
        }
        if !self.applier.store.checkpoint_running() {
            self.background.checkpoint.finished(now_ms);
        }
    }

    /// Reports that the store file could not grow because the disk is full.
    pub(in crate::node) fn handle_store_no_space(&mut self, op: store::OpId, now_ms: u64) {
        self.background.store_ops_out -= 1;
        self.applier.store.no_space(op);
        // If the checkpoint fits into the file as it is, it continues. Otherwise the store has aborted it.
        if !self.applier.store.checkpoint_running() {
            self.background.checkpoint.postponed(now_ms);
        }
        self.handle_full_disk();
    }
}
