//! Reads old entries back from the log segments on disk, for lagging members and consumers (`consumers.rs`).
//!
//! While a large snapshot is being sent, the log grows beyond what memory can hold. So the segments are kept until the
//! receiver has caught up, and the entries that it needs are read from disk. There are limits: nothing is kept for a
//! member that stops responding. And if the segments exceed [`held_bytes_max`] or the disk is full, they are removed,
//! and the member gets another snapshot.
//!
//! The segments may contain several entries with the same index. Raft knows the term of the valid one.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;

use bytes::Bytes;
use wal::{BatchSeq, Position, SegmentId, Step};

use super::consumers::ConsumerId;
use super::record::{self, ENTRY};
use crate::node::Node;
use crate::node::limits::{LOG_HELD_BYTES_MIN, LOG_READ_BYTES, SNAPSHOT_IDLE_TIMEOUT_MS};
use crate::raft::limits::APPEND_BYTES_MAX;
use crate::raft::{Entry, LogIndex, NodeId, Raft};

/// A request to read part of a log segment. The file may end before the requested range does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogRead {
    pub segment: SegmentId,
    pub offset: u64,
    pub bytes: usize,
}

/// A mailbox between the node and the event loop for reading old entries from WAL segments. The node puts in a read
/// request, and the event loop puts in the data. At most one read is in flight.
///
/// If the event loop never takes a request (with `next`), the node sends snapshots to lagging members instead.
#[derive(Default)]
pub struct LogReads {
    is_served: Cell<bool>,
    next: Cell<Option<LogRead>>,
    done: RefCell<Option<Option<Bytes>>>,
}

impl LogReads {
    pub fn next(&self) -> Option<LogRead> {
        self.is_served.set(true);
        self.next.take()
    }

    /// Delivers the data of a WAL segment read, or `None` if the read failed. The next event-loop iteration processes
    /// it.
    pub fn done(&self, data: Option<Bytes>) {
        self.done.replace(Some(data));
    }

    pub(super) fn is_served(&self) -> bool {
        self.is_served.get()
    }

    fn is_done(&self) -> bool {
        self.done.borrow().is_some()
    }
}

/// Who needs old entries from the WAL files: a lagging member, or a local component that follows the log, such as a
/// backup.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reader {
    Member(NodeId),
    Consumer(ConsumerId),
}

#[derive(Default)]
pub(in crate::node) struct ReadBack {
    pub reads: LogReads,
    scans: Vec<Scan>,
    /// Who the most recent read of a WAL segment was started for: a lagging member, or a local component such as a
    /// backup.
    reader: Option<Reader>,
    is_reading: bool,
    /// The WAL has been told that it may delete the entries up to this index.
    cut: u64,
}

impl ReadBack {
    /// Removes and returns the entries that were read from disk for the local log reader `id`. Returns `None` unless
    /// they begin at index `first`.
    pub(in crate::node) fn take_entries(
        &mut self,
        id: ConsumerId,
        first: LogIndex,
    ) -> Option<Vec<Entry>> {
        let scan = self.scans.iter_mut().find(|scan| scan.to == Reader::Consumer(id))?;
        (scan.entries.front()?.index == first).then(|| scan.page())
    }
}

/// The state of reading the WAL segments sequentially, to find old entries for one lagging member or local log reader.
struct Scan {
    to: Reader,
    /// Entries that were read from the WAL files, but not yet passed on to the member or local reader that needs them.
    entries: VecDeque<Entry>,
    /// The index of the next entry to find in the WAL segments.
    next: LogIndex,
    /// The segment and offset at which the search continues.
    at: Position,
    /// The sequence number of the last WAL batch that was parsed. `None` before the first one.
    last: Option<BatchSeq>,
    /// Number of bytes to request in the next read from the WAL segment.
    bytes: usize,
    /// All entries up to this index were on disk when the current read of the WAL began. Later entries must be ignored,
    /// because the read may have caught them half written.
    durable: LogIndex,
}

/// Error: the entries that a lagging member or local log reader needs were not found in the WAL segments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Lost;

impl Scan {
    fn to(to: Reader, next: LogIndex, log: &wal::Writer) -> Option<Scan> {
        let first = log.segments().find(|segment| segment.index_max >= next.0)?;
        let at = Position { segment: first.segment, offset: 0 };
        let (entries, last, bytes) = (VecDeque::new(), None, LOG_READ_BYTES);
        Some(Scan { to, entries, next, at, last, bytes, durable: LogIndex(0) })
    }

    /// Parses `data`, which was read from the WAL at the position `self.at`, and collects the wanted entries from it.
    fn take(&mut self, data: &Bytes, raft: &Raft, log: &wal::Writer) -> Result<(), Lost> {
        // A short read means that the segment ends within this data.
        let is_end = data.len() < self.bytes;
        let mut rest = &data[..];
        self.bytes = LOG_READ_BYTES;
        let mut parsed_bytes = 0;
        // Compressed batches can expand to many times the read. The next read continues where this loop stops.
        while self.next <= self.durable && parsed_bytes <= 2 * LOG_READ_BYTES {
            // Leftovers from an earlier use of the file do not count as batches of this segment.
            match wal::read_batch(self.at, BatchSeq::NONE, rest) {
                Ok(Step::Batch(batch)) if self.continues(batch.sequence()) => {
                    self.take_batch(&batch, raft);
                    parsed_bytes += batch.records().map(|record| record.data.len()).sum::<usize>();
                    rest = &rest[(batch.end().offset - self.at.offset) as usize..];
                    self.at = batch.end();
                    self.last = Some(batch.sequence());
                }
                Ok(Step::NeedBytes(bytes)) if !is_end => {
                    // The batch continues beyond this read. Read it again from its start, large enough to hold it.
                    self.bytes = bytes.max(LOG_READ_BYTES);
                    return Ok(());
                }
                // Anything else is the end of this segment's batches.
                _ => return self.enter_next_segment(log),
            }
        }
        Ok(())
    }

    fn continues(&self, sequence: BatchSeq) -> bool {
        self.last.is_none_or(|last| last.next() == sequence)
    }

    fn take_batch(&mut self, batch: &wal::Batch, raft: &Raft) {
        let entries = batch.records().filter(|record| record.kind == ENTRY && !record.preamble);
        for found in entries {
            // The log may also hold entries at this index that a later leader has overwritten. The term tells them
            // apart.
            if found.index == self.next.0
                && let Some(entry) = record::decode_entry(found.index, found.bytes())
                && raft.term_in_past(entry.index) == Some(entry.term)
            {
                self.next = entry.index.next();
                self.entries.push_back(entry);
            }
        }
    }

    fn enter_next_segment(&mut self, log: &wal::Writer) -> Result<(), Lost> {
        let next = self.at.segment.next();
        let exists = log.segments().any(|info| info.segment == next);
        // Every segment begins with a batch, so finding none at offset 0 is an error.
        if self.at.offset == 0 || !exists {
            return Err(Lost);
        }
        self.at = Position { segment: next, offset: 0 };
        Ok(())
    }

    /// Drops the entries after index `last`. Only a new scan can then find them, because this one has passed their batch.
    fn end_at(&mut self, last: LogIndex) {
        while self.entries.pop_back_if(|entry| entry.index > last).is_some() {
            self.next = LogIndex(0);
        }
    }

    /// Skips the entries before index `first`, because the lagging member turned out to have them already.
    fn skip_to(&mut self, first: LogIndex) {
        while self.entries.pop_front_if(|entry| entry.index < first).is_some() {}
        if self.entries.is_empty() {
            self.next = self.next.max(first);
        }
    }

    /// Removes and returns as many of the entries read from disk as fit into one Raft append message, but at least one
    /// if there are any.
    fn page(&mut self) -> Vec<Entry> {
        let mut bytes = 0;
        let fits = |entry: &&Entry| {
            bytes += entry.size_bytes();
            bytes <= APPEND_BYTES_MAX
        };
        // An entry above the limit is sent alone, or the reader would never get past it.
        let count = self.entries.iter().take_while(fits).count().max(1);
        self.entries.drain(..count.min(self.entries.len())).collect()
    }
}

impl Node {
    /// Serves lagging members from the WAL files: processes a completed disk read, sends its entries, and requests the
    /// next read.
    pub(in crate::node) fn read_back(&mut self) {
        let ReadBack { reads, scans, reader, is_reading, .. } = &mut self.log.read_back;
        self.raft.set_reads_back(reads.is_served.get());
        let (start, raft) = (self.raft.start_index(), &self.raft);
        // A scan ends when its reader has reached the entries in memory.
        scans.retain(|scan| {
            let last = match scan.to {
                Reader::Member(id) => raft.matched(id),
                Reader::Consumer(id) => self.log.consumers.delivered(id),
            };
            last.is_some_and(|last| last < start)
        });
        if let Some(data) = reads.done.take() {
            *is_reading = false;
            // The reader's scan may have ended during the read. The data is then dropped.
            if let Some(scan) = scans.iter_mut().find(|scan| Some(scan.to) == *reader) {
                if data.is_none_or(|data| scan.take(&data, raft, &self.log.writer).is_err()) {
                    let at = scan.at;
                    return self.abandon_read_back(at);
                }
                // The last batch may go on with entries that are not committed.
                if matches!(scan.to, Reader::Consumer(_)) {
                    scan.end_at(start);
                }
            }
        }
        if self.send_read() {
            // Collect the append messages now, so that they leave in this turn.
            self.advance_raft();
        }
        self.ask_for_entries();
    }

    /// Gives Raft the entries that were read from the WAL files, to send to lagging members. Returns whether there were
    /// any.
    fn send_read(&mut self) -> bool {
        let mut sends = false;
        for scan in &mut self.log.read_back.scans {
            let to = match scan.to {
                Reader::Member(to) => to,
                // A consumer fetches its entries itself. Until then, nothing more is read for it.
                Reader::Consumer(id) if !scan.entries.is_empty() => {
                    self.log.consumers.stop_waiting(id);
                    continue;
                }
                Reader::Consumer(_) => continue,
            };
            while let Some(first) = self.raft.wanted_page(to) {
                scan.skip_to(first);
                if scan.entries.front().is_none_or(|entry| entry.index != first) {
                    break;
                }
                let page = scan.page();
                sends |= self.raft.give_page(to, page);
            }
        }
        sends
    }

    pub(in crate::node) fn ask_for_entries(&mut self) {
        let ReadBack { reads, scans, reader, is_reading, .. } = &mut self.log.read_back;
        if *is_reading {
            return;
        }
        let members = self.raft.wanted_pages().map(|(id, first)| (Reader::Member(id), first));
        // The log may have dropped a consumer's entries since it began to wait.
        let consumers =
            self.log.consumers.waiting().filter(|(_, first)| self.raft.is_read_back(first.prev()));
        let wanted = members.chain(consumers.map(|(id, first)| (Reader::Consumer(id), first)));
        // Serve several readers round-robin.
        let Some((to, first)) = wanted.min_by_key(|(to, _)| (Some(*to) <= *reader, *to)) else {
            return;
        };
        // Reuse a scan that stands at the wanted entry, because a new one starts at the beginning of a segment.
        let is_positioned = |scan: &Scan| scan.entries.is_empty() && scan.next == first;
        if !scans.iter().any(|scan| scan.to == to && is_positioned(scan)) {
            scans.retain(|scan| scan.to != to);
            let Some(scan) = Scan::to(to, first, &self.log.writer) else {
                // No segment has the entry any more, so make Raft send a snapshot instead.
                return self.raft.forget_past(self.raft.start_index());
            };
            scans.push(scan);
        }
        let Some(scan) = scans.iter_mut().find(|scan| scan.to == to) else { return };
        // Only entries that are on this member's disk leave memory.
        scan.durable = self.raft.start_index();
        let Position { segment, offset } = scan.at;
        reads.next.set(Some(LogRead { segment, offset, bytes: scan.bytes }));
        (*reader, *is_reading) = (Some(to), true);
    }

    /// Gives up reading old entries from the WAL files, after the read at position `at` has failed. A member that needs
    /// those entries gets a snapshot instead.
    fn abandon_read_back(&mut self, at: Position) {
        self.raft.forget_past(self.raft.start_index());
        self.log.read_back.scans.clear();
        // A segment that was removed during the read is expected, and not worth an error.
        if self.log.writer.segments().any(|info| info.segment == at.segment) {
            tracing::error!(
                segment = %at.segment,
                offset = at.offset,
                "cannot read old log entries for a lagging member; sending a snapshot instead"
            );
        }
    }

    /// Whether a completed log read is waiting to be processed.
    pub(in crate::node) fn has_read(&self) -> bool {
        self.log.read_back.reads.is_done()
    }

    /// Lets the WAL delete the entries that the store has checkpointed, up to index `durable`. Entries that a lagging
    /// member still needs are kept, as long as that member responds.
    pub(in crate::node) fn release_log(&mut self, durable: u64) {
        // Also keep the entries that are still in memory: followers may need them after a restart.
        let unneeded = durable.min(self.raft.start_index().0);
        let cut = if self.may_hold_log() { unneeded.min(self.needed_log()) } else { unneeded };
        let cut = self.limit_to_outline(cut);
        self.cut_log(cut);
    }

    /// On a full disk, lets the WAL delete the segments that it keeps for lagging members, so that clients can keep
    /// writing. Those members get a snapshot instead. A new store that is being received goes first. Returns false
    /// if no space is freed.
    pub(in crate::node) fn release_held_log(&mut self) -> bool {
        if self.yield_disk_space() {
            return true;
        }
        let before = self.log.read_back.cut;
        let cut = self.applier.store.durable_mark().min(self.raft.start_index().0);
        // This asks for a new outline, but cannot wait for it.
        self.limit_to_outline(cut);
        self.cut_log(cut);
        // Only whole segments are removed, so space is freed only if one ends in the released range.
        let gone = before + 1..=self.log.read_back.cut;
        self.log.writer.segments().any(|segment| gone.contains(&segment.index_max))
    }

    /// Lets the WAL delete the entries up to and including index `cut`. The newest entry is always kept.
    pub(in crate::node) fn cut_log(&mut self, cut: u64) {
        if !self.has_store() || self.has_replaced_store() {
            return;
        }
        // A requested store may end at any index from the requested one on, and the log must continue from there.
        let cut = self.store_request().map_or(cut, |request| cut.min(request.index));
        let cut = self.log.dropped.limit_cut(cut);
        // The newest entry stays: without it the log would look like one whose end was lost.
        let cut = (cut + 1).min(self.raft.persisted_index().0).saturating_sub(1);
        self.log.writer.release(cut + 1);
        self.raft.forget_past(LogIndex(cut));
        self.log.read_back.cut = self.log.read_back.cut.max(cut);
    }

    /// The index up to which this process has let the WAL delete entries.
    pub(in crate::node) fn released_log(&self) -> u64 {
        self.log.read_back.cut
    }

    /// Returns the highest index up to which WAL entries may be deleted without losing any that are still needed.
    /// Entries are needed by lagging members, unless they have stopped responding, and by local log readers such as a
    /// backup.
    fn needed_log(&self) -> u64 {
        if self.keeps_log_for_peers() {
            return 0;
        }
        let silence_ticks = SNAPSHOT_IDLE_TIMEOUT_MS / self.options.heartbeat_ms.max(1);
        let members = self.raft.oldest_needed(silence_ticks).map_or(u64::MAX, |index| index.0);
        members.min(self.released_by_consumers())
    }

    fn may_hold_log(&self) -> bool {
        let log_bytes: u64 = self.log.writer.segments().map(|segment| segment.bytes).sum();
        self.log.read_back.reads.is_served.get()
            // Writes of clients have priority over lagging members.
            && !self.log.writer.is_short_of_space()
            && log_bytes <= held_bytes_max(self.applier.store.in_use_bytes())
    }
}

/// Maximum disk space for the WAL segments that are kept for lagging members: the size of the store (`state_bytes`),
/// but at least `LOG_HELD_BYTES_MIN`. A higher limit would not help, because a member whose network is slower than the
/// write rate never catches up.
fn held_bytes_max(state_bytes: u64) -> u64 {
    state_bytes.max(LOG_HELD_BYTES_MIN)
}
