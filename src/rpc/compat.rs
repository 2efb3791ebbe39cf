//! Deprecated names from earlier releases, so that existing programs keep compiling.

#![allow(deprecated)]

use std::ops::Range;

use super::{IoWorker, ReadJob, Server, WorkerCommands, WorkerEvents};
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
    pub fn next_errand(&mut self) -> Option<ReadJob> {
        self.core.read_jobs.pop()
    }
}

#[doc(hidden)]
#[deprecated(note = "use `ReadJob`")]
pub type Errand = ReadJob;

#[doc(hidden)]
#[deprecated(note = "use `IoWorker`")]
pub type Front = IoWorker;

#[doc(hidden)]
#[deprecated(note = "use `WorkerCommands`")]
pub type Orders = WorkerCommands;

#[doc(hidden)]
#[deprecated(note = "use `WorkerEvents`")]
pub type Reports = WorkerEvents;

impl Server {
    #[doc(hidden)]
    #[deprecated(note = "use `add_worker`")]
    pub fn add_front(&mut self) -> IoWorker {
        self.add_worker()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `receive_events`")]
    pub fn receive_reports(&mut self, worker: usize, events: WorkerEvents, now_ms: u64) {
        self.receive_events(worker, events, now_ms);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `take_commands`")]
    pub fn take_orders(&mut self, worker: usize) -> Option<WorkerCommands> {
        self.take_commands(worker)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `responses_sent`")]
    pub fn answers_sent(&mut self, now_us: u64) -> Option<u64> {
        self.responses_sent(now_us)
    }
}

impl IoWorker {
    #[doc(hidden)]
    #[deprecated(note = "use `receive_commands`")]
    pub fn receive_orders(&mut self, commands: WorkerCommands) {
        self.receive_commands(commands);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `take_events`")]
    pub fn take_reports(&mut self) -> Option<WorkerEvents> {
        self.take_events()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `run_read_job`")]
    pub fn run_errand(&mut self) -> bool {
        self.run_read_job()
    }
}
