//! The archive of the continuous backup: snapshots and applied log entries in an object store.
//!
//! `docs/FORMAT.md` describes the objects. `node::backup` decides what is uploaded and when. All access to the store goes
//! through the trait [`Bucket`], so the simulator runs this code with a faulty one.
//!
//! ```text
//! names.rs      object names, which say how the objects link up
//! segment.rs    an object with consecutive entries and their times
//! snapshot.rs   an object with the whole state: an etcd backup
//! codec.rs      compression and encryption
//! header.rs     JSON before the compressed data
//! dates.rs      listings with the store's dates
//! directory.rs  whether the URL still leads to the listed directory
//! jobs.rs       what a member does with the store, on other threads
//! others.rs     who has uploaded beyond an idle leader
//! writes.rs     what a failed write has left
//! catalog.rs    which moments a listing can restore
//! collector.rs  which names a catalog needs
//! ancestors.rs  which points the names link to one log
//! branches.rs   which objects have the entries of one log
//! same_log.rs   whether two sets of objects have the same entries
//! shared_points.rs where release 0.3.0 has linked two logs
//! activity.rs   whether a cluster still writes
//! listing.rs    a member's listing, in bounded memory
//! losses.rs     which objects are missing
//! retention.rs  what is older than the retention
//! prune.rs      which objects are no longer needed
//! tombstones.rs which objects a leader has recorded as expired
//! old_pruning.rs which objects release 0.3.0 may have pruned
//! prune_range.rs which objects go with a range that a person names
//! times.rs      where a chain has a time
//! store_clock.rs the store's dates of each writer
//! clock_check.rs whether a writer's clock was right
//! outlasting.rs whether an idle leader has outlasted its successor
//! hidden_writes.rs whether a copy may have written at an idle time
//! ranges.rs     the numbers and IDs of chains
//! choice.rs     which chain has a moment
//! selection.rs  whether a moment is restored or refused
//! plan.rs       which objects a restore needs
//! replay.rs     turns these objects into a state
//! changes.rs    when keys were changed, for `ringd backup log`
//! moment.rs     times as people type and read them
//! undo.rs       the writes that return keys to an earlier state
//! same_history.rs whether an archive has the history of a cluster
//! owners.rs     the order of owners and their dependents in an undo
//! orphans.rs    which objects would have no owner after an undo
//! kubernetes.rs the namespaces and the deletion marks of Kubernetes
//! ```
//!
//! Invariants: no name is used for two different contents, so no conditional write is needed. A listing alone tells
//! what can be restored, so members need no secret key.

pub(crate) mod activity;
mod ancestors;
pub(crate) mod branches;
mod catalog;
pub(crate) mod changes;
mod choice;
pub(crate) mod clock_check;
mod codec;
mod collector;
mod contradictions;
pub(crate) mod dates;
pub(crate) mod dependents;
pub(crate) mod directory;
pub(crate) mod earlier_jumps;
mod expiry;
mod header;
pub(crate) mod hidden_writes;
mod jobs;
pub(crate) mod kubernetes;
mod listing;
pub(crate) mod losses;
pub(crate) mod moment;
mod names;
mod old_pruning;
pub(crate) mod orphans;
mod others;
pub(crate) mod outlasting;
pub(crate) mod owners;
pub(crate) mod pending;
mod plan;
pub(crate) mod prune;
pub(crate) mod prune_range;
pub(crate) mod ranges;
mod replay;
mod retention;
pub(crate) mod same_history;
mod same_log;
mod segment;
pub(crate) mod selection;
pub(crate) mod shared_points;
mod snapshot;
pub(crate) mod store_clock;
#[cfg(test)]
mod tests;
pub(crate) mod times;
mod tombstones;
pub(crate) mod undo;
pub(crate) mod volumes;
mod writes;

use std::io;
use std::ops::Range;

use bytes::Bytes;

pub use catalog::{Catalog, Chain, Stranded, Timeline};
pub use choice::{Choice, choose};
pub use codec::{Identities, Recipients};
pub(crate) use jobs::{Candidate, Inventory, Tail, Task, TaskResult};
pub use jobs::{Job, Lane, Outcome};
pub(crate) use names::{Annotation, Event, ROOT};
pub use names::{Point, SegmentName, SnapshotName};
pub(crate) use others::Others;
pub(crate) use plan::segment_requests;
pub use plan::{Plan, Target};
pub use replay::{Replay, Source, Workspace};
pub(crate) use retention::Present;
pub(crate) use segment::{Body, Mark, Segment};
pub use snapshot::Manifest;
pub(crate) use snapshot::SnapshotWriter;
pub(crate) use writes::Writes;

/// Time between two annotations of an idle cluster, with the default settings.
pub(crate) const IDLE_INTERVAL_MS: u64 = 30_000;
const MERGE_INTERVAL_MS: u64 = 300_000;

fn idle_interval_ms(retention_ms: u64) -> u64 {
    (retention_ms / 7).clamp(1_000, IDLE_INTERVAL_MS)
}

/// An object store. Each call blocks until it has succeeded, failed or timed out. A failed write may still take effect.
pub trait Bucket {
    /// Passes the name and size of each object in `folder` to `visit`, in any order. Names up to `after` are left out.
    fn list(
        &mut self,
        folder: &str,
        after: &str,
        visit: &mut dyn FnMut(&str, u64),
    ) -> io::Result<()>;

    /// Reads a part of an object. The error kind is `NotFound` if the object does not exist.
    fn get(&mut self, name: &str, part: Range<u64>) -> io::Result<Bytes>;

    /// Stores an object durably. Readers see all of it or nothing.
    fn put(&mut self, name: &str, content: Bytes) -> io::Result<()>;

    /// Adds a part to the object `name`, which appears with its last part. There is one such upload at a time: an error,
    /// or a part for another name, discards it.
    fn put_part(&mut self, name: &str, part: Bytes, is_last: bool) -> io::Result<()>;

    /// Deletes objects. A missing one is no error.
    fn delete(&mut self, names: &[String]) -> io::Result<()>;

    /// Lets other threads run. A job calls this between short steps of computing.
    fn give_way(&self) {}
}

/// How a member backs up its cluster.
#[derive(Clone)]
#[non_exhaustive]
pub struct Settings {
    pub recipients: Recipients,
    /// For how long a moment stays restorable.
    pub retention_ms: u64,
    /// Time between two uploads of entries.
    pub upload_interval_ms: u64,
    /// Entries are uploaded earlier if they have this many bytes.
    pub segment_bytes: usize,
    /// Small segments are merged into one when the oldest has this age.
    pub merge_interval_ms: u64,
    /// For how long merged segments are kept. A new leader may have listed one as the end of the archive.
    pub merged_grace_ms: u64,
    /// Minimum size of a part of a snapshot's upload. S3 requires 5 MiB.
    pub part_bytes: usize,
    /// Time between two checks of a follower for how far the archive has come.
    pub follow_interval_ms: u64,
    /// Whether a person has asked to continue an encrypted timeline without encryption.
    pub(crate) ends_encryption: bool,
}

impl Settings {
    pub fn new(recipients: Recipients, retention_ms: u64) -> Settings {
        Settings {
            recipients,
            retention_ms,
            upload_interval_ms: 1_000,
            segment_bytes: 16 << 20,
            merge_interval_ms: MERGE_INTERVAL_MS,
            merged_grace_ms: 120_000,
            part_bytes: 8 << 20,
            follow_interval_ms: 30_000,
            ends_encryption: false,
        }
    }

    /// The default settings of the writer of an object with this retention.
    fn of_retention(seconds: u32) -> Settings {
        Settings::new(Recipients::default(), u64::from(seconds) * 1_000)
    }

    /// Whether this member neither encrypts, nor was asked to end the encryption.
    pub(crate) fn lacks_recipients(&self) -> bool {
        self.recipients.id() == 0 && !self.ends_encryption
    }

    /// Time between two annotations of an idle cluster.
    pub(crate) fn idle_interval_ms(&self) -> u64 {
        idle_interval_ms(self.retention_ms)
    }

    pub(crate) fn retention_s(&self) -> u32 {
        self.retention_ms.div_ceil(1_000).try_into().unwrap_or(u32::MAX)
    }

    /// Time between two snapshots. The archive holds that much more than the retention needs.
    pub(crate) fn snapshot_interval_ms(&self) -> u64 {
        (self.retention_ms / 7).clamp(1_000, 86_400_000)
    }

    /// Time between two prunings of an archive that grows.
    pub(crate) fn inventory_interval_ms(&self) -> u64 {
        (self.retention_ms / 7).clamp(1_000, 600_000)
    }
}
