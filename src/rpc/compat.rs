//! Deprecated names from earlier releases, so that existing programs keep compiling.

#![allow(deprecated)]

use std::ops::Range;

use super::{Errand, Server};
use crate::auth::password;
use crate::node::{PageLoad, SnapshotOp};
use crate::store::{self, FrameMemory, Store};

impl Server {
    #[doc(hidden)]
    #[deprecated(note = "use `Io::poll_io`")]
    pub fn next_log_op(&mut self, now_us: u64) -> Option<(wal::OpId, wal::Op)> {
        self.core.node.next_log_op(now_us)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Io::poll_io`")]
    pub fn next_log_write_ahead(&mut self) -> Option<(wal::OpId, wal::Op)> {
        self.core.node.next_log_write_ahead()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Io::handle_io`")]
    pub fn log_op_done(&mut self, op: wal::OpId, now_us: u64) {
        self.core.node.log_op_done(op, now_us);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Io::handle_io`")]
    pub fn log_no_space(&mut self, op: wal::OpId) {
        self.core.node.log_no_space(op);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Io::poll_io`")]
    pub fn next_page_load(&mut self) -> Option<PageLoad> {
        self.core.node.next_page_load()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Io::handle_io`")]
    pub fn pages_loaded(&mut self, number: u64) {
        self.handle_page_load(number);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Io::poll_io`")]
    pub fn next_store_op(&mut self) -> Option<(store::OpId, store::Op)> {
        self.core.node.next_store_op()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Io::handle_io`")]
    pub fn store_op_done(&mut self, op: store::OpId, now_ms: u64) {
        self.core.node.store_op_done(op, now_ms);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Io::handle_io`")]
    pub fn store_no_space(&mut self, op: store::OpId, now_ms: u64) {
        self.core.node.store_no_space(op, now_ms);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Io::handle_io`")]
    pub fn scrub(&mut self, now_ms: u64) {
        self.core.node.scrub(now_ms);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Io::poll_io`")]
    pub fn next_snapshot_op(&mut self) -> Option<SnapshotOp> {
        self.core.node.next_snapshot_op()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Io::handle_io`")]
    pub fn snapshot_created(&mut self, store: Store) {
        self.core.node.snapshot_created(store);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Io::handle_io`")]
    pub fn snapshot_store_op_done(&mut self, op: store::OpId) {
        self.core.node.snapshot_store_op_done(op);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Io::handle_io`")]
    pub fn snapshot_no_space(&mut self, op: Option<store::OpId>) {
        self.core.node.snapshot_no_space(op);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Io::handle_io`")]
    pub fn snapshot_unusable(&mut self) {
        self.core.node.snapshot_unusable();
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Io::handle_io`")]
    pub fn snapshot_discarded(&mut self) {
        self.core.node.snapshot_discarded();
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Io::handle_io`")]
    pub fn snapshot_installed(&mut self, now_ms: u64) {
        self.core.node.snapshot_installed(now_ms);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Io::poll_io`")]
    pub fn take_scrub_window(&mut self) -> Option<Range<u64>> {
        self.core.output.scrub_window.take()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Io::handle_io`")]
    pub fn give_store_memory(&mut self, memory: FrameMemory) {
        self.core.node.applier.store.give_memory(memory);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Io::poll_io`")]
    pub fn next_password_op(&mut self) -> Option<(u64, password::Op)> {
        self.poll_password()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Io::handle_io`")]
    pub fn password_op_done(&mut self, number: u64, done: password::Done) {
        self.handle_password(number, done);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Io::poll_io`")]
    pub fn next_errand(&mut self) -> Option<Errand> {
        self.core.read_jobs.pop()
    }
}
