//! Group commit as a state machine: records in, operations out.
//!
//! Records collect in a batch. When no write is in flight, [`Writer::next_op`] hands out the oldest batch as one write;
//! records that arrive meanwhile form the next batch. [`Writer::next_write_ahead`] hands that batch out early, so that
//! its write can start as soon as the first is done. This order makes it safe:
//!
//! 1. Zero the remains of a torn batch. If skipped, its sectors would mix with a later batch's, and that batch, if
//!    torn, would look corrupt.
//! 2. Create a segment and make it durable under its name. It is all zeros, or the file of a segment whose removal is
//!    durable. If skipped, old content could not be told from new, and a batch could be durable in a file that is not.
//! 3. Write and sync one batch. With two at once, the later one could survive without the earlier.
//! 4. Its records are now durable, which `op_done` reports.
//! 5. Remove fully released segments, oldest first, once the newest segment holds a durable batch and so the preamble.
//!    If done earlier, the preamble could be lost.

use std::collections::VecDeque;

use crate::{
    batch::record_bytes,
    buffer::{AlignedBuf, Blocks},
    collecting::{Collecting, Preambles, Seal},
    compression::Compressor,
    limits::{
        BLOCK_BYTES, Options, POOLED_BUFFERS_MAX, PREAMBLE_BYTES_MAX, PREAMBLES_MAX,
        RECORD_BYTES_MAX, SEQUENCE_MAX, WIPE_BYTES,
    },
    mutants::{self, Mutant},
    recovery::{Recovered, Torn},
    segment::{BatchSeq, SegmentId, SegmentInfo},
};

/// Identifies an I/O operation until it is done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId(pub u64);

/// An I/O operation for the caller to run. If one fails, the caller must exit the process, except when an
/// [`Op::Create`] fails because the disk is full.
#[derive(Clone, Debug)]
pub enum Op {
    /// Create a segment file of `bytes` zeros: write the zeros under a temporary name, sync the file, rename it, and
    /// sync the directory. If the zeros are only allocated and not written, later writes are slower.
    ///
    /// Instead of writing zeros, the caller may reuse the file of a removed segment of this log. That file must have
    /// the same size, and its [`Op::Remove`] must have completed.
    Create { segment: SegmentId, bytes: u64 },
    /// Write `data` durably. `offset` and the length are multiples of 4096.
    Write { segment: SegmentId, offset: u64, data: AlignedBuf },
    /// Delete the file, or keep it for recycling under a non-segment name. Then sync the directory.
    Remove { segment: SegmentId },
}

pub struct Writer {
    options: Options,

    /// The batches for which no write has been issued yet, oldest first. The last one may take more records.
    queue: VecDeque<Collecting>,
    /// The records to repeat at the start of each new segment, so that they survive the removal of old segments. An
    /// update made while batches are queued is kept with the newest queued batch, and is copied here only when that
    /// batch is next to be written.
    preambles: Preambles,
    /// The sequence number of the newest batch, including queued ones.
    newest: BatchSeq,
    /// The sequence number of the newest batch whose write has been issued to the caller. It lies between `durable` and
    /// `newest`, and is at most `durable + 2`.
    handed_out: BatchSeq,
    durable: BatchSeq,
    /// The header checksum of the newest batch whose write has been issued. The next batch's header repeats it, which
    /// chains the batches.
    link: u32,

    /// The segments that hold batches, oldest first. New batches are written to the last one, at the byte offset
    /// `tail`.
    segments: VecDeque<SegmentInfo>,
    tail: u64,
    /// Whether the segment that is being written to holds at least one durable batch. Until it does, older segments
    /// must not be removed.
    tail_is_durable: bool,
    /// The segment files that were created in advance and hold no batch yet, each with its size in bytes.
    blank: VecDeque<(SegmentId, u64)>,
    /// The part of a torn batch that still has to be zeroed.
    torn: Option<Torn>,
    /// The caller no longer needs the records below this log index, so segments that hold only such records may be
    /// removed.
    released: u64,

    last_op: OpId,
    write: Option<(OpId, InFlight)>,
    /// The next write, if the caller has already received it. The caller starts it as soon as the current write (the
    /// field `write`) is durable.
    ahead: Option<(OpId, InFlight)>,
    create: Option<(OpId, SegmentId, u64)>,
    remove: Option<(OpId, SegmentId)>,
    /// The last segment creation failed because the disk was full.
    short_of_space: bool,
    /// Segment creation is paused until `retry_space` is called or a segment is removed.
    is_creation_paused: bool,
    /// Whether a segment has been removed since the last time that creating a segment failed on a full disk. If so,
    /// there may be space now, and the next attempt need not wait for further removals.
    has_freed: bool,
    pool: Vec<Blocks>,
    /// Whether new batches are compressed.
    compresses: bool,
    /// The compressor of the last closed batch, whose buffers the next batch reuses.
    spare_compressor: Option<Compressor>,
}

enum InFlight {
    Batch(AlignedBuf),
    Wipe(u64),
}

/// Where the oldest queued batch can be written.
enum Destination {
    Tail,
    Blank,
    /// The batch must wait for a new segment of at least this many bytes.
    Wait(u64),
}

impl Writer {
    pub fn new(options: Options, recovered: Recovered) -> Writer {
        Writer {
            options,
            queue: VecDeque::new(),
            preambles: Preambles::default(),
            newest: recovered.last,
            handed_out: recovered.last,
            durable: recovered.last,
            link: recovered.link,
            tail_is_durable: !recovered.segments.is_empty(),
            segments: recovered.segments.into(),
            tail: recovered.tail,
            blank: recovered.blank.into(),
            torn: recovered
                .torn
                .filter(|torn| torn.bytes > 0 && !mutants::is_on(Mutant::TornStays)),
            released: 0,
            last_op: OpId(0),
            write: None,
            ahead: None,
            create: None,
            remove: None,
            short_of_space: false,
            is_creation_paused: false,
            has_freed: false,
            pool: Vec::new(),
            compresses: false,
            spare_compressor: None,
        }
    }

    /// Sets whether the batches that begin from now on are compressed. It is off at first, because releases of ringd
    /// before 0.3.0 cannot read such batches.
    pub fn set_compression(&mut self, is_on: bool) {
        self.compresses = is_on;
    }

    /// Adds a record to the log, and returns the sequence number of the batch that will contain it. The record's data
    /// is the concatenation of `parts`. `index` is its Raft log index, which decides when its segment may be removed; a
    /// record with index 0 does not delay the removal.
    ///
    /// # Panics
    /// If the data is longer than [`RECORD_BYTES_MAX`].
    pub fn append(&mut self, kind: u8, index: u64, parts: &[&[u8]]) -> BatchSeq {
        let data_bytes: usize = parts.iter().map(|part| part.len()).sum();
        assert!(data_bytes <= RECORD_BYTES_MAX, "a record of {data_bytes} bytes");
        let body_bytes_max = self.batch_bytes();
        let is_open = self.queue.back().is_some_and(|batch| {
            batch.records_bytes() + record_bytes(data_bytes) <= body_bytes_max
        });
        // A new batch takes its first record whatever the size, because records are never split.
        if !is_open {
            assert!(self.newest.0 < SEQUENCE_MAX);
            self.newest = self.newest.next();
            let blocks = self.take_blocks();
            let of_full_batch = self.queue.back_mut().and_then(Collecting::close);
            let compressor = of_full_batch.or(self.spare_compressor.take());
            let compressor = self.compresses.then(|| compressor.unwrap_or_default());
            self.queue.push_back(Collecting::new(self.newest, blocks, compressor));
        }
        if let Some(batch) = self.queue.back_mut() {
            batch.push_record(kind, index, parts, data_bytes as u32);
        }
        self.newest
    }

    /// Sets the record of this `kind` that is repeated at the start of every new segment, so that it survives the
    /// removal of old segments. The new data applies to segments that start with the current batch or a later one.
    ///
    /// Call this right after passing the same data to [`Writer::append`], so that both belong to one batch. After a
    /// restart, call it again for every record that should still be repeated.
    ///
    /// # Panics
    /// If the data is longer than [`PREAMBLE_BYTES_MAX`], or for more than [`PREAMBLES_MAX`] kinds.
    pub fn set_preamble(&mut self, kind: u8, index: u64, data: &[u8]) {
        assert!(data.len() <= PREAMBLE_BYTES_MAX, "a preamble of {} bytes", data.len());
        // Keep it with the batch: an earlier batch that starts a segment must not carry state from its own future.
        let preambles = match self.queue.back_mut() {
            Some(batch) => &mut batch.preambles,
            None => &mut self.preambles,
        };
        preambles.set(kind, index, data);
        assert!(preambles.len() <= PREAMBLES_MAX);
    }

    /// Allows the records below log index `index` to be removed. A call with a lower index than an earlier call has no
    /// effect.
    pub fn release(&mut self, index: u64) {
        self.released = self.released.max(index);
    }

    /// Returns the next I/O operation to start. At most one write, one creation and one removal are in flight at a
    /// time.
    pub fn next_op(&mut self) -> Option<(OpId, Op)> {
        // The write comes first, because clients are waiting for it.
        self.next_write().or_else(|| self.next_remove()).or_else(|| self.next_create())
    }

    /// Returns the write for the next batch while the current write is still in flight, so that the caller can start it
    /// without delay. This works only if both writes go to the same segment. The caller must wait until the current
    /// write is durable before starting the returned one, and must report their completions in order.
    pub fn next_write_ahead(&mut self) -> Option<(OpId, Op)> {
        let follows = matches!((&self.write, &self.ahead), (Some((_, InFlight::Batch(_))), None));
        // A new segment would reset `tail_is_durable`, which the earlier write's completion would then wrongly set.
        if !follows || !matches!(self.destination_of_front()?, Destination::Tail) {
            return None;
        }
        self.next_batch()
    }

    /// Reports that an operation is done and durable. For the write of a batch, returns that batch's sequence number.
    pub fn op_done(&mut self, op: OpId) -> Option<BatchSeq> {
        if let Some((_, write)) = self.write.take_if(|(id, _)| *id == op) {
            self.write = self.ahead.take();
            return self.write_done(write);
        }
        if let Some((_, segment, bytes)) = self.create.take_if(|(id, ..)| *id == op) {
            assert!(segment == self.next_segment());
            self.blank.push_back((segment, bytes));
            self.short_of_space = false;
        } else {
            let removed = self.remove.take_if(|(id, _)| *id == op);
            assert!(removed.is_some(), "{op:?} is not in flight");
            // The removal has freed space, so a failed creation may succeed now.
            self.is_creation_paused = false;
            self.has_freed = true;
        }
        None
    }

    /// Reports that creating a segment failed because the disk is full, and left no file. The writer retries the
    /// creation after [`Writer::retry_space`], or once a segment has been removed.
    pub fn no_space(&mut self, op: OpId) {
        let created = self.create.take_if(|(id, ..)| *id == op);
        assert!(created.is_some(), "{op:?} is not a creation");
        self.short_of_space = true;
        self.is_creation_paused = true;
        self.has_freed = false;
    }

    /// Allows a failed segment creation to be retried, because disk space may be available again.
    pub fn retry_space(&mut self) {
        self.is_creation_paused = false;
    }

    /// Whether the last attempt to create a segment failed because the disk was full. Batches are still written as long
    /// as they fit into the existing segments; see [`Writer::room_bytes`].
    pub fn is_short_of_space(&self) -> bool {
        self.short_of_space
    }

    /// The number of bytes that can be written without creating another segment.
    pub fn room_bytes(&self) -> u64 {
        let tail = self.segments.back().map_or(0, |last| last.bytes - self.tail);
        tail + self.blank.iter().map(|&(_, bytes)| bytes).sum::<u64>()
    }

    /// Bytes of records that are not durable yet.
    pub fn pending_bytes(&self) -> usize {
        let queued: usize = self.queue.iter().map(Collecting::records_bytes).sum();
        let written = self.write.iter().chain(&self.ahead).map(|(_, write)| match write {
            InFlight::Batch(data) => data.len(),
            InFlight::Wipe(_) => 0,
        });
        queued + written.sum::<usize>()
    }

    /// The sequence number of the newest durable batch.
    pub fn durable(&self) -> BatchSeq {
        self.durable
    }

    /// The segments that hold batches, oldest first.
    pub fn segments(&self) -> impl Iterator<Item = &SegmentInfo> {
        self.segments.iter()
    }

    fn next_write(&mut self) -> Option<(OpId, Op)> {
        if self.write.is_some() {
            return None;
        }
        // The next batch goes where the torn one was, so the wipe must be durable first (step 1 above).
        if let Some(torn) = self.torn {
            let bytes = torn.bytes.min(WIPE_BYTES);
            let data = AlignedBuf::new(Blocks::new(bytes as usize), bytes as usize);
            let id = self.new_op();
            self.write = Some((id, InFlight::Wipe(bytes)));
            return Some((id, Op::Write { segment: torn.segment, offset: torn.offset, data }));
        }
        self.next_batch()
    }

    fn next_batch(&mut self) -> Option<(OpId, Op)> {
        // This batch is handed out next, so the preambles set with it apply from now on.
        self.preambles.absorb(&mut self.queue.front_mut()?.preambles);
        let place = self.destination_of_front()?;
        if let Destination::Wait(_) = place {
            return None;
        }
        let mut batch = self.queue.pop_front()?;
        if let Some(compressor) = batch.close() {
            self.spare_compressor = Some(compressor);
        }
        if let Destination::Blank = place {
            let (segment, bytes) = self.blank.pop_front()?;
            self.segments.push_back(SegmentInfo { segment, bytes, index_max: 0 });
            self.tail = 0;
            // Older segments must stay until this batch has made the preamble durable (step 5 above).
            self.tail_is_durable = false;
            let blocks = self.take_blocks();
            let (whole, left) = batch.with_preambles(&self.preambles, blocks);
            self.recycle_buffer(left);
            batch = whole;
        }
        let sequence = batch.sequence;
        let previous = if self.write.is_some() { self.durable.next() } else { self.durable };
        assert!(self.ahead.is_none() && self.handed_out == previous && sequence == previous.next());
        let last = self.segments.back_mut()?;
        last.index_max = last.index_max.max(batch.index_max);
        let segment_blocks = last.bytes / BLOCK_BYTES as u64;
        let (data, link) = batch.seal(Seal {
            segment: last.segment,
            segment_blocks: u32::try_from(segment_blocks).expect("a segment is below 16 TiB"),
            // The previous batch is durable before this write begins.
            durable: self.handed_out,
            link: self.link,
        });
        let (segment, offset) = (last.segment, self.tail);
        self.tail += data.len() as u64;
        assert!(self.tail <= last.bytes, "a batch never spans segments");
        self.link = link;
        self.handed_out = sequence;
        let id = self.new_op();
        let place = if self.write.is_none() { &mut self.write } else { &mut self.ahead };
        *place = Some((id, InFlight::Batch(data.clone())));
        Some((id, Op::Write { segment, offset, data }))
    }

    fn write_done(&mut self, write: InFlight) -> Option<BatchSeq> {
        match write {
            InFlight::Wipe(bytes) => {
                self.torn = self.torn.and_then(|torn| {
                    let left = torn.bytes - bytes;
                    (left > 0).then_some(Torn { offset: torn.offset + bytes, bytes: left, ..torn })
                });
                None
            }
            InFlight::Batch(data) => {
                self.durable = self.durable.next();
                self.tail_is_durable = true;
                // If the caller still holds a clone, the buffer is simply not reused.
                if let Some(blocks) = data.reclaim() {
                    self.recycle_buffer(blocks);
                }
                Some(self.durable)
            }
        }
    }

    fn next_remove(&mut self) -> Option<(OpId, Op)> {
        // One at a time: if removals finished out of order, a crash could leave a gap in the segment IDs.
        if self.remove.is_some() {
            return None;
        }
        let segment = if self.has_undersized_blank() {
            self.blank.pop_back()?.0
        } else {
            let oldest = self.segments.front()?;
            let is_past = self.segments.len() > 1 && self.tail_is_durable;
            let too_many = u64::from(mutants::is_on(Mutant::RemoveOneTooMany));
            if !is_past || oldest.index_max >= self.released + too_many {
                return None;
            }
            self.segments.pop_front()?.segment
        };
        let id = self.new_op();
        self.remove = Some((id, segment));
        Some((id, Op::Remove { segment }))
    }

    fn next_create(&mut self) -> Option<(OpId, Op)> {
        // One blank segment in reserve is enough.
        if self.create.is_some() || self.is_creation_paused || !self.blank.is_empty() {
            return None;
        }
        if self.short_of_space && self.remove.is_some() && !self.has_freed {
            // Wait for the space that this removal frees, but not for later removals, of which there may be many.
            return None;
        }
        let waiting_bytes = match self.destination_of_front() {
            Some(Destination::Wait(bytes)) => bytes,
            _ => 0,
        };
        // Start at half full, so that the next segment is usually ready before a batch has to wait for it.
        let is_half_full = self.segments.back().is_none_or(|last| self.tail >= last.bytes / 2);
        let segment = self.next_segment();
        // A blank segment that was too small has the same ID, so its removal must finish first.
        let is_still_there = self.remove.is_some_and(|(_, removed)| removed >= segment);
        if (waiting_bytes == 0 && !is_half_full) || is_still_there {
            return None;
        }
        let bytes = self.options.segment_bytes().max(waiting_bytes);
        let id = self.new_op();
        self.create = Some((id, segment, bytes));
        Some((id, Op::Create { segment, bytes }))
    }

    /// Where the oldest queued batch can be written, or `None` if the queue is empty.
    fn destination_of_front(&self) -> Option<Destination> {
        let batch = self.queue.front()?;
        let fits_tail = self
            .segments
            .back()
            .is_some_and(|last| self.tail + batch.extent_bytes() as u64 <= last.bytes);
        if fits_tail {
            return Some(Destination::Tail);
        }
        // In a new segment the batch also carries the preamble.
        let bytes = batch.extent_bytes_with(&self.preambles) as u64;
        match self.blank.front() {
            Some(&(_, blank)) if bytes <= blank => Some(Destination::Blank),
            _ => Some(Destination::Wait(bytes)),
        }
    }

    /// Whether the next unused segment, which was created in advance, is too small for the oldest queued batch. If so,
    /// the unused segments are removed, newest first, so that a larger segment can be created under the same ID.
    fn has_undersized_blank(&self) -> bool {
        // A torn batch may be in a segment that counts as blank, which must stay until it is wiped.
        self.torn.is_none()
            && self.write.is_none()
            && !self.blank.is_empty()
            && matches!(self.destination_of_front(), Some(Destination::Wait(_)))
    }

    fn next_segment(&self) -> SegmentId {
        let last_used = self.segments.back().map(|last| last.segment);
        let last = self.blank.back().map(|&(segment, _)| segment).or(last_used);
        last.map_or(SegmentId::FIRST, SegmentId::next)
    }

    /// The maximum size in bytes of the records in one batch. It is at most a quarter of a segment, so that little
    /// space is wasted at a segment's end.
    fn batch_bytes(&self) -> usize {
        self.options.batch_bytes.min(self.options.segment_bytes() as usize / 4)
    }

    fn take_blocks(&mut self) -> Blocks {
        self.pool.pop().unwrap_or_else(|| Blocks::new(BLOCK_BYTES))
    }

    /// Returns a buffer to the pool, unless the pool is full or the buffer is unusually large.
    fn recycle_buffer(&mut self, blocks: Blocks) {
        if self.pool.len() < POOLED_BUFFERS_MAX && blocks.len() <= 4 * self.batch_bytes() {
            self.pool.push(blocks);
        }
    }

    fn new_op(&mut self) -> OpId {
        self.last_op.0 += 1;
        self.last_op
    }
}
