//! A write-ahead log without any I/O of its own.
//!
//! The log is a sequence of *segments*: fixed-size files that are fully written before first use, either with zeros or
//! because they are recycled segments. A segment contains only *batches*, each written by one synced write. A batch is
//! a header followed by *records*. A record is a kind, an index and opaque bytes.
//!
//! [`Writer`] collects records into batches (group commit) and tells the caller which I/O operation to run next.
//! [`recover`] reads the whole log back and finds its end with the decision table [`RECOVERY_CASES`]. [`read_batch`]
//! reads single batches from a log that is in use.
//!
//! # Invariants
//!
//! - A record counts as durable only once [`Writer::op_done`] has returned its batch.
//! - One write is in flight at a time, so only the last batch can be torn.
//! - Unwritten space is either zero or stale (left by a batch older than the log). A torn batch is zeroed before
//!   anything else is written.
//! - A segment is removed only when a later one holds a durable batch, and the oldest is removed first.
//!
//! # What this crate does not know
//!
//! Files, directories, clocks, threads, the event loop, and Raft. A failed write is never reported to this crate: the
//! caller exits the process.

mod batch;
mod buffer;
mod cases;
mod collecting;
mod compat;
mod compression;
mod limits;
#[doc(hidden)]
pub mod mutants;
mod reader;
mod record;
mod recovery;
mod sector;
mod segment;
mod verify;
mod writer;

pub use buffer::AlignedBuf;
pub use cases::{After, Case, Decision, Head, Observation, RECOVERY_CASES, Sectors, case_of};
pub use compat::*;
pub use limits::{
    BATCH_BYTES_DEFAULT, BLOCK_BYTES, Options, PREAMBLE_BYTES_MAX, PREAMBLES_MAX, RECORD_BYTES_MAX,
    SEGMENT_BYTES_DEFAULT, SEGMENT_BYTES_MIN,
};
pub use reader::{Batch, Damaged, Step, read_batch};
pub use record::RecordRef;
pub use recovery::{RecoverError, Recovered, Torn, recover};
pub use segment::{BatchSeq, Content, Position, SegmentId, SegmentInfo, SegmentSource};
pub use verify::{Verified, verify};
pub use writer::{Op, OpId, Writer};
