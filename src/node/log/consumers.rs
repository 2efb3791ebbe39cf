//! Lets other parts of a member follow the applied entries, and hold back the log while they lag.
//!
//! A consumer reads entries in index order, on the leader or on a follower; watchers are not consumers, because they
//! read the store and not the log. Recent entries come from memory, and older ones from the log segments
//! (`read_back.rs`). The segments are kept until the consumer releases them, within the same limits as for a lagging
//! member: clients must never wait for a consumer. If the log drops entries all the same, or a snapshot replaces them,
//! the consumer gets [`Compacted`] and must start again from the store.
//!
//! Consumers are not persisted. After a restart, only the entries that recovery has loaded into memory can be read.

use std::collections::BTreeMap;

use crate::node::Node;
use crate::node::limits::{CONSUMERS_MAX, LOG_KEPT_BYTES_MAX, LOG_UNREAD_BYTES_MAX};
use crate::raft::limits::APPEND_BYTES_MAX;
use crate::raft::{Entry, LogIndex};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ConsumerId(u64);

/// Error for a local reader of the Raft log, such as a backup: the next entry that it needs has already been deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Compacted;

/// The progress of one local reader of the Raft log. A local reader is a component of this member, such as a backup,
/// that fetches the applied entries in order. Invariant: `released <= delivered`.
struct Consumer {
    /// Index of the last entry that `poll_entries` has returned to this reader of the log.
    delivered: LogIndex,
    /// This reader of the log has finished with all entries up to this index. The log must keep the later ones.
    released: LogIndex,
    /// Whether this local reader of the Raft log, such as a backup, waits for its next entries to be read from the WAL
    /// files. Set when `poll_entries` finds them neither in memory nor in a finished disk read.
    waits_for_disk: bool,
}

#[derive(Default)]
pub(in crate::node) struct Consumers {
    by_id: BTreeMap<ConsumerId, Consumer>,
    last_id: u64,
}

impl Consumers {
    /// The registered log readers that wait for entries to be read from disk, each with the first index that it needs.
    pub(in crate::node) fn waiting(&self) -> impl Iterator<Item = (ConsumerId, LogIndex)> + '_ {
        let waiting = self.by_id.iter().filter(|(_, consumer)| consumer.waits_for_disk);
        waiting.map(|(id, consumer)| (*id, consumer.delivered.next()))
    }

    pub(in crate::node) fn delivered(&self, id: ConsumerId) -> Option<LogIndex> {
        self.by_id.get(&id).map(|consumer| consumer.delivered)
    }

    /// Records that a disk read has found the entries that the log reader `id` was waiting for.
    pub(in crate::node) fn stop_waiting(&mut self, id: ConsumerId) {
        self.by_id.entry(id).and_modify(|consumer| consumer.waits_for_disk = false);
    }

    fn get(&mut self, id: ConsumerId) -> &mut Consumer {
        self.by_id.get_mut(&id).expect("the consumer was not removed")
    }
}

impl Node {
    /// Registers a reader, such as a backup, that fetches the applied entries after index `after` with `poll_entries`.
    pub(crate) fn add_consumer(&mut self, after: LogIndex) -> ConsumerId {
        let consumers = &mut self.log.consumers;
        assert!(consumers.by_id.len() < CONSUMERS_MAX, "a consumer was not removed");
        consumers.last_id += 1;
        let id = ConsumerId(consumers.last_id);
        let consumer = Consumer { delivered: after, released: after, waits_for_disk: false };
        consumers.by_id.insert(id, consumer);
        id
    }

    pub(crate) fn remove_consumer(&mut self, id: ConsumerId) {
        self.log.consumers.by_id.remove(&id);
    }

    /// Returns the next applied entries for the registered log reader `id`, at most about as many bytes as fit into one
    /// Raft append message.
    ///
    /// The result is empty if the reader is up to date, or if its entries must first be read from disk. Poll again
    /// after the next event-loop iteration.
    pub(crate) fn poll_entries(&mut self, id: ConsumerId) -> Result<Vec<Entry>, Compacted> {
        let consumer = self.log.consumers.get(id);
        consumer.waits_for_disk = false;
        let delivered = consumer.delivered;
        let entries = if delivered >= self.raft.start_index() {
            self.raft.applied_entries(delivered, APPEND_BYTES_MAX)
        } else if let Some(entries) = self.log.read_back.take_entries(id, delivered.next()) {
            entries
        } else if self.raft.is_read_back(delivered) {
            self.log.consumers.get(id).waits_for_disk = true;
            self.ask_for_entries();
            Vec::new()
        } else {
            return Err(Compacted);
        };
        if let Some(last) = entries.last() {
            self.log.consumers.get(id).delivered = last.index;
        }
        Ok(entries)
    }

    /// Records that the log reader `id` has processed all entries up to `index`, so that the log need not keep them for
    /// it. A lower index than before holds older entries back again, if they still exist.
    pub(crate) fn release_entries(&mut self, id: ConsumerId, index: LogIndex) {
        let consumer = self.log.consumers.get(id);
        assert!(index <= consumer.delivered, "entry {index:?} was not delivered");
        consumer.released = index;
    }

    /// The index up to which all readers registered with `add_consumer` have finished with the log. The WAL files must
    /// keep the later entries. `u64::MAX` if no reader needs any.
    pub(in crate::node) fn released_by_consumers(&self) -> u64 {
        // A consumer whose entries are already gone must not hold back newer ones.
        let consumers = self.log.consumers.by_id.values();
        let is_served = |consumer: &&Consumer| !self.has_lost(consumer);
        consumers.filter(is_served).map(|consumer| consumer.released.0).min().unwrap_or(u64::MAX)
    }

    /// Returns the highest index up to which the in-memory Raft log may be compacted without dropping entries that a
    /// local reader, such as a backup, has yet to fetch. This saves disk reads for readers that keep up. Returns
    /// `u64::MAX` (no limit) if there is no such reader, or if the in-memory log has grown too large.
    pub(in crate::node) fn read_by_consumers(&self) -> u64 {
        // The first turn after a start runs before the driver has offered to read from the disk.
        let is_served = self.log.read_back.reads.is_served();
        let bytes_max = if is_served { LOG_UNREAD_BYTES_MAX } else { LOG_KEPT_BYTES_MAX };
        if self.log.consumers.by_id.is_empty() || self.raft.log_bytes() > bytes_max {
            return u64::MAX;
        }
        let delivered = self.log.consumers.by_id.values().map(|consumer| consumer.delivered);
        delivered
            // A consumer that already reads from disk gains nothing from the entries in memory.
            .filter(|index| *index >= self.raft.start_index())
            .min()
            .map_or(u64::MAX, |index| index.0)
    }

    fn has_lost(&self, consumer: &Consumer) -> bool {
        consumer.delivered < self.raft.start_index() && !self.raft.is_read_back(consumer.delivered)
    }
}
