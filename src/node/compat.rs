//! Deprecated names from earlier releases, so that existing programs keep compiling.

#![allow(deprecated)]

use std::ops::Range;

use super::{LogReads, Node, Output, PageLoad, SnapshotOp};
use crate::store::{self, Store};

pub(super) fn announce_scrub(output: &mut Output, window: Range<u64>) {
    output.scrub_window = Some(window);
}

impl Node {
    #[doc(hidden)]
    #[deprecated(note = "use `Io::poll_io`")]
    pub fn next_log_op(&mut self, now_us: u64) -> Option<(wal::OpId, wal::Op)> {
        self.poll_log(now_us)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Io::poll_io`")]
    pub fn next_log_write_ahead(&mut self) -> Option<(wal::OpId, wal::Op)> {
        self.poll_log_ahead()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Io::handle_io`")]
    pub fn log_op_done(&mut self, op: wal::OpId, now_us: u64) {
        self.handle_log_done(op, now_us);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Io::handle_io`")]
    pub fn log_no_space(&mut self, op: wal::OpId) {
        self.handle_log_no_space(op);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Io::poll_io`")]
    pub fn next_page_load(&mut self) -> Option<PageLoad> {
        self.poll_page_load()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Io::handle_io`")]
    pub fn pages_loaded(&mut self, number: u64) {
        self.handle_page_load(number);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Io::poll_io`")]
    pub fn next_store_op(&mut self) -> Option<(store::OpId, store::Op)> {
        self.poll_store()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Io::handle_io`")]
    pub fn store_op_done(&mut self, op: store::OpId, now_ms: u64) {
        self.handle_store_done(op, now_ms);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Io::handle_io`")]
    pub fn store_no_space(&mut self, op: store::OpId, now_ms: u64) {
        self.handle_store_no_space(op, now_ms);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Io::handle_io`")]
    pub fn scrub(&mut self, now_ms: u64) {
        self.handle_scrub(now_ms);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Io::poll_io`")]
    pub fn next_snapshot_op(&mut self) -> Option<SnapshotOp> {
        self.poll_snapshot()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Io::handle_io`")]
    pub fn snapshot_created(&mut self, store: Store) {
        self.handle_snapshot_created(store);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Io::handle_io`")]
    pub fn snapshot_store_op_done(&mut self, op: store::OpId) {
        self.handle_snapshot_store_done(op);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Io::handle_io`")]
    pub fn snapshot_no_space(&mut self, op: Option<store::OpId>) {
        self.handle_snapshot_no_space(op);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Io::handle_io`")]
    pub fn snapshot_unusable(&mut self) {
        self.handle_snapshot_unusable();
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Io::handle_io`")]
    pub fn snapshot_discarded(&mut self) {
        self.handle_snapshot_discarded();
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Io::handle_io`")]
    pub fn snapshot_installed(&mut self, now_ms: u64) {
        self.handle_snapshot_installed(now_ms);
    }

    #[doc(hidden)]
    #[deprecated(note = "poll `Queue::LogRead`")]
    pub fn log_reads(&self) -> &LogReads {
        &self.log.read_back.reads
    }
}

#[doc(hidden)]
#[deprecated(note = "use `LeaseResponse`")]
pub use super::LeaseResponse as LeaseAnswer;

#[doc(hidden)]
#[deprecated(note = "use `TimeoutCause`")]
pub use super::TimeoutCause as Late;

#[doc(hidden)]
#[deprecated(note = "use `ImportParams`")]
pub type Becoming = super::ImportParams;

impl Node {
    #[doc(hidden)]
    #[deprecated(note = "use `responses_sent`")]
    pub fn answers_sent(&mut self, now_us: u64) -> Option<u64> {
        self.responses_sent(now_us)
    }
}
