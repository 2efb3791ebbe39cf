//! The node's use of the write-ahead log: what goes into it, when a write begins, and what Raft is told when the write
//! is durable.

pub(super) mod commit_delay;
pub(super) mod compression;
pub(super) mod consumers;
pub(super) mod dropped;
pub(super) mod founding;
pub(super) mod read_back;
pub(super) mod record;
pub(super) mod recovery;
pub(super) mod space;

use std::collections::VecDeque;

use crate::mutants::{self, Mutant};
use crate::node::Node;
use crate::node::limits::LOG_KEPT_BYTES_MAX;
use crate::raft::{HardState, LogIndex, Persist, Token};
use commit_delay::CommitDelay;
use compression::Compression;
use consumers::Consumers;
use dropped::Dropped;
use read_back::ReadBack;
use record::{ENTRY, HARD_STATE, SNAPSHOT};
use space::LogSpace;

/// The write-ahead log, and its writes and reads in progress.
pub(super) struct Log {
    pub writer: wal::Writer,
    /// Decides when the next log write begins.
    commit_delay: CommitDelay,
    pub compression: Compression,
    /// The log write in flight, and its start time in microseconds.
    pub write: Option<(wal::OpId, u64)>,
    /// The log write that is queued behind the one in flight.
    write_ahead: Option<wal::OpId>,
    /// Log batches that are not durable yet and that Raft is waiting for, oldest first.
    pub pending_batches: VecDeque<PendingBatch>,
    /// The last commit index that was appended to the WAL, which may not be durable yet.
    written_commit: LogIndex,
    /// The last commit index that is durable in the WAL.
    pub durable_commit: LogIndex,
    /// The newest segment with a durable batch; 0 if there is none.
    durable_segment: u64,
    /// Where the writes in flight end, oldest first.
    write_ends: VecDeque<wal::Position>,
    /// Where the last durable write of this process ends.
    durable_end: Option<wal::Position>,
    pub space: LogSpace,
    pub read_back: ReadBack,
    pub consumers: Consumers,
    pub dropped: Dropped,
}

impl Log {
    pub fn new(writer: wal::Writer, commit: LogIndex, dropped: Dropped) -> Log {
        Log {
            durable_segment: newest_segment(&writer),
            write_ends: VecDeque::new(),
            durable_end: None,
            writer,
            commit_delay: CommitDelay::default(),
            compression: Compression::default(),
            write: None,
            write_ahead: None,
            pending_batches: VecDeque::new(),
            written_commit: commit,
            durable_commit: commit,
            space: LogSpace::default(),
            read_back: ReadBack::default(),
            consumers: Consumers::default(),
            dropped,
        }
    }

    /// The average duration of a write.
    pub fn write_us(&self) -> u64 {
        self.commit_delay.write_us()
    }

    fn note_write(&mut self, segment: wal::SegmentId, offset: u64, bytes: usize) {
        self.compression.write_issued(bytes);
        self.write_ends.push_back(wal::Position { segment, offset: offset + bytes as u64 });
    }

    pub fn assert_invariants(&self) {
        assert!(
            self.durable_commit <= self.written_commit,
            "a commit index is written before it is durable"
        );
        assert!(
            self.write_ahead.is_none() || self.write.is_some(),
            "a write is queued only behind another"
        );
        if let (Some(first), Some(last)) =
            (self.pending_batches.front(), self.pending_batches.back())
        {
            assert!(first.batch <= last.batch, "batches become durable in order");
        }
    }
}

fn newest_segment(writer: &wal::Writer) -> u64 {
    writer.segments().last().map_or(0, |info| info.segment.0)
}

/// A log batch that is not durable yet, and that Raft is waiting for.
pub(super) struct PendingBatch {
    batch: wal::BatchSeq,
    token: Token,
    /// The commit index that becomes durable with this batch.
    commit: LogIndex,
}

impl Node {
    pub(crate) fn durable_segment(&self) -> u64 {
        self.log.durable_segment
    }

    /// The segments with the entries that the store's file may lack, oldest first, each with the end of its durable part.
    /// The log keeps them until a new store is installed.
    pub(crate) fn log_after_checkpoint(&self) -> Vec<wal::Position> {
        // The checkpoint of an unusable store is unknown.
        let checkpoint = if self.has_store() { self.applier.store.durable_mark() } else { 0 };
        let later = self.log.writer.segments().skip_while(|it| it.index_max <= checkpoint);
        let ends = later.map(|it| wal::Position { segment: it.segment, offset: it.bytes });
        let durable = ends.filter(|it| it.segment.0 <= self.log.durable_segment);
        durable.map(|end| self.log.durable_end.map_or(end, |it| it.min(end))).collect()
    }

    /// Appends Raft's new entries and hard state to the log. Raft is told when they are durable.
    pub(super) fn write_persist(&mut self, persist: Persist) {
        let mut batch = None;
        // The snapshot record goes first, because recovery discards all entries before it.
        if let Some(snapshot) = &persist.snapshot {
            let bytes = record::encode_snapshot(snapshot.position);
            // The index keeps its segment until an entry follows.
            batch = Some(self.log.writer.append(SNAPSHOT, snapshot.position.index.0, &[&bytes]));
        }
        // The hard state goes first: what follows may end up in a later batch, or be torn off by a crash, and an entry
        // must not be durable without its term.
        if let Some(state) = &persist.hard_state {
            batch = Some(self.write_hard_state(state));
        }
        // Start loading the pages that these entries will change, so that the loads overlap with the log write.
        self.load_for_entries(&persist.entries);
        for entry in &persist.entries {
            let head = record::entry_header(entry);
            self.log.compression.entry_appended(entry.data.len());
            batch = Some(self.log.writer.append(ENTRY, entry.index.0, &[&head, &entry.data]));
        }
        if let Some(state) = &persist.hard_state_behind {
            // A commit index must not be durable before the entries that it covers.
            batch = Some(self.write_hard_state(state));
        }
        // Batches become durable in order, so it is enough to wait for the last one.
        match batch {
            Some(_) if mutants::is_on(Mutant::DurableBeforeWritten) => {
                self.raft.persisted(persist.token);
            }
            Some(batch) => self.log.pending_batches.push_back(PendingBatch {
                batch,
                token: persist.token,
                commit: self.log.written_commit,
            }),
            None => self.raft.persisted(persist.token),
        }
    }

    fn write_hard_state(&mut self, state: &HardState) -> wal::BatchSeq {
        let bytes = record::encode_hard_state(state);
        let batch = self.log.writer.append(HARD_STATE, 0, &[&bytes]);
        // Each new segment repeats the hard state, so that it survives the removal of old segments.
        self.log.writer.set_preamble(HARD_STATE, 0, &bytes);
        self.log.written_commit = state.commit;
        batch
    }

    /// Drops applied entries from memory that no follower is likely to need. A follower that does need them gets them
    /// from the log segments, or gets a snapshot.
    pub(super) fn compact_log(&mut self) {
        let applied = self.applier.applied_index();
        let start = self.raft.start_index().0;
        let catch_up = self.options.catch_up_entries;
        let until = if self.raft.configuration().is_sole_voter(self.raft.id())
            && self.applier.cluster.members().len() == 1
        {
            // There is no follower to keep entries for.
            applied
        } else if self.raft.log_bytes() > self.memory_budget().client_share(LOG_KEPT_BYTES_MAX) {
            // The memory limit wins over slow followers. Round up, so that even a single huge entry is dropped.
            start + (applied - start).div_ceil(2)
        } else if applied - start > self.options.snapshot_count + catch_up
            && self.has_store()
            && !self.keeps_log_for_peers()
        {
            // A member without a sound store can send no snapshot in place of these entries.
            applied - catch_up
        } else {
            return;
        };
        self.raft.compact(LogIndex(until.min(self.read_by_consumers())));
    }

    /// Returns the next disk operation for the WAL. Returns `None` if there is none, or while the next write is delayed
    /// so that more entries can join it; `responses_sent` returns the length of that delay. Passing `u64::MAX` as
    /// `now_us` disables the delay.
    pub(super) fn poll_log(&mut self, now_us: u64) -> Option<(wal::OpId, wal::Op)> {
        // The delay applies only between two writes. While one is in flight, entries join the next batch anyway.
        if self.log.write.is_none() && !self.log.commit_delay.may_begin(self.unanswered(), now_us) {
            return None;
        }
        let (id, op) = self.log.writer.next_op()?;
        match &op {
            wal::Op::Write { segment, offset, data } => {
                self.log.write = Some((id, now_us));
                self.log.note_write(*segment, *offset, data.len());
            }
            wal::Op::Remove { .. } => self.log.space.has_removed = true,
            wal::Op::Create { .. } => {}
        }
        Some((id, op))
    }

    /// Returns a WAL write to queue behind the one in flight, so that the disk starts it without waiting for the event
    /// loop. Entries that arrive later cannot join the queued write, so call this only before a long event-loop
    /// iteration.
    pub(super) fn poll_log_ahead(&mut self) -> Option<(wal::OpId, wal::Op)> {
        let (id, op) = self.log.writer.next_write_ahead()?;
        self.log.write_ahead = Some(id);
        if let wal::Op::Write { segment, offset, data } = &op {
            self.log.note_write(*segment, *offset, data.len());
        }
        Some((id, op))
    }

    /// Returns how many of this member's proposals will still lack a response after this event-loop iteration. The
    /// count decides whether the next WAL write waits for more requests.
    ///
    /// On a sole voter, committed entries are left out of the count, because they are about to get their responses.
    /// With several voters they are counted, because they belong to an earlier WAL write than the one that just
    /// completed.
    fn unanswered(&self) -> usize {
        let is_alone = self.raft.configuration().is_sole_voter(self.raft.id());
        let answered = if is_alone { self.requests.committed.len() } else { 0 };
        self.requests.proposals.len().saturating_sub(answered)
    }

    /// Tells the node that the responses of this event-loop iteration were sent to the clients. If the next WAL write
    /// now waits for more requests, returns the maximum wait in microseconds.
    pub fn responses_sent(&mut self, now_us: u64) -> Option<u64> {
        self.log.commit_delay.answered(now_us)
    }

    pub(super) fn handle_log_done(&mut self, op: wal::OpId, now_us: u64) {
        if let Some((_, began_us)) = self.log.write.take_if(|(id, _)| *id == op) {
            let took_us = now_us.saturating_sub(began_us);
            self.log.durable_end = self.log.write_ends.pop_front();
            // The driver starts the queued write as soon as this one is durable.
            self.log.write = self.log.write_ahead.take().map(|id| (id, now_us));
            // A write that has already begun cannot be delayed.
            let open = if self.log.write.is_some() { 0 } else { self.requests.proposals.len() };
            self.log.commit_delay.written(took_us, open, now_us);
            self.adapt_log_compression(took_us, now_us);
        }
        let Some(durable) = self.log.writer.op_done(op) else { return };
        // No segment is begun while a write is in flight.
        self.log.durable_segment = newest_segment(&self.log.writer);
        while let Some(written) =
            self.log.pending_batches.pop_front_if(|first| first.batch <= durable)
        {
            self.log.durable_commit = written.commit;
            self.raft.persisted(written.token);
        }
    }
}
