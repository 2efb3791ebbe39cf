//! Snapshot transfer from the leader to a lagging member.
//!
//! The leader pins a read view and sends it entry by entry, tree by tree. The receiver puts the entries into a new
//! store. Because no pages are copied, the receiver's checksums are seeded with its own store ID, its file has no
//! holes, and its member ID is never overwritten with the sender's.
//!
//! The receiver may crash after any of these steps:
//! 1. It creates a new file next to the store file. Startup removes a leftover one.
//! 2. It puts the arriving entries into the new store. Checkpoints limit the dirty pages. While the disk is behind,
//!    chunks are accepted but not acknowledged, so the sender stops at the end of its window. Acknowledged chunks need
//!    not be durable, because a crash restarts the transfer.
//! 3. When everything has arrived and the checksum matches, it replaces the sender's member ID with its own, and makes
//!    the store durable with a final checkpoint. It then opens the store, and discards it if it is unreadable.
//! 4. Raft decides whether the snapshot is still needed.
//! 5. A durable rename replaces the store file with the new file. From here on the snapshot is in effect.
//! 6. A SNAPSHOT record is appended to the log. Only then is Raft told that the snapshot is persisted.
//!
//! After a crash between steps 5 and 6, the log does not know about the snapshot. `recovery` detects that.
//!
//! A member with a damaged store can request a snapshot from any member (`integrity::replacement`). Steps 4 and 6 are
//! then left out, and the log stays as it is.

mod database;
mod format;
mod receive;
mod send;
mod window;

pub use receive::ImportParams;
pub(super) use receive::Incoming;
pub(super) use send::{Outgoing, Response};
#[cfg(test)]
pub(super) use {database::Database, format::Reader as FormatReader};

use std::fmt;

use crate::raft::NodeId;
use crate::store;

/// A file operation on the store that is being built from an incoming snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SnapshotOp {
    /// Create an empty store file next to the one in use, replacing any file left by an earlier transfer. Report the
    /// opened store as `SnapshotDone::Created`.
    Create,
    /// Create the new store file by importing the bbolt database that an etcd member has sent. Report
    /// `SnapshotDone::Created`, or `SnapshotDone::Unusable` if the import fails.
    Import(Box<ImportParams>),
    /// Execute a disk operation, such as a write or a sync, on the file that receives the snapshot.
    Store(store::OpId, store::Op),
    /// Rename the file with the received snapshot over the store file in use, sync the directory, and report
    /// `SnapshotDone::Installed`. No operation is in flight on either file.
    Install,
    /// Remove the file of the incoming snapshot, and report `SnapshotDone::Discarded`.
    Discard,
}

/// The progress of an incoming snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Arriving {
    pub from: NodeId,
    /// Bytes received so far, out of `length`. When all have arrived, the snapshot is made durable and installed.
    pub received: u64,
    pub length: u64,
}

/// Formats the progress of an incoming snapshot as a message for operators.
impl fmt::Display for Arriving {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Arriving { from, received, length } = self;
        let (received, length) = (received >> 20, length >> 20);
        write!(f, "receiving the state of member {:x}: {received} of {length} MiB are here", from.0)
    }
}

/// A completed snapshot transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transferred {
    /// The member at the other end.
    pub other: NodeId,
    /// True if this member sent the snapshot, false if it received it.
    pub is_sent: bool,
    /// Duration of the snapshot transfer, measured from the sender's first announcement of the snapshot.
    pub took_ms: u64,
}

/// Snapshot transfer counters since startup.
#[derive(Clone, Copy, Default, Debug, PartialEq, Eq)]
pub struct SnapshotCounts {
    pub sent: u64,
    pub send_failed: u64,
    pub received: u64,
    pub receive_failed: u64,
    pub sending: u64,
    pub receiving: u64,
}

/// The snapshot transfers of a member.
#[derive(Default)]
pub(super) struct Snapshots {
    /// Snapshots that are being sent to other members.
    outgoing: Outgoing,
    /// The snapshot that is being received.
    pub incoming: Option<Incoming>,
    pub transferred: Vec<Transferred>,
}

impl Snapshots {
    pub fn assert_invariants(&self, has_store: bool) {
        self.outgoing.assert_invariants(has_store);
        self.incoming.iter().for_each(Incoming::assert_invariants);
    }
}
