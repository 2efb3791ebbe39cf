//! A batch that is being filled. Records are copied into sectors as they arrive, and full blocks are stamped and
//! checksummed right away. So sealing the batch, which the disk has to wait for, costs almost nothing.

use crate::{
    batch::{BATCH_HEADER_BYTES, BatchHeader, record_bytes},
    buffer::{AlignedBuf, Blocks},
    compression::{self, Compressor},
    limits::BLOCK_BYTES,
    record::encode_header,
    sector::{
        SECTOR_BYTES, SECTOR_DATA_BYTES, STAMP_BYTES, disk_offset, extent_bytes, read_data,
        stamp_of,
    },
    segment::{BatchSeq, SegmentId},
};

/// The fields of a batch header that are known only when the batch is about to be written: the segment that it goes to,
/// and the sequence number and header checksum of the previous batch.
#[derive(Clone, Copy)]
pub(crate) struct Seal {
    pub segment: SegmentId,
    pub segment_blocks: u32,
    pub durable: BatchSeq,
    pub link: u32,
}

pub(crate) struct Collecting {
    pub sequence: BatchSeq,
    /// The largest log index among the batch's records.
    pub index_max: u64,
    /// Updates to the records that the writer repeats at the start of every segment, made while this batch was being
    /// filled. The updates apply only to segments that start with this batch or a later one.
    pub preambles: Preambles,
    blocks: Blocks,
    /// The length in bytes of the batch so far. It includes the batch header, but not the 8-byte trailer (stamp) of
    /// each sector.
    logical: usize,
    /// The total size in bytes of the records, before compression.
    records_bytes: usize,
    record_count: u32,
    preamble_count: u32,
    is_compressed: bool,
    /// Compresses the records of a compressed batch. `None` once the batch is closed, and in a plain batch.
    compressor: Option<Compressor>,
    /// The checksum of the batch's body so far, updated as blocks fill up. The field `stamped` is the byte offset up to
    /// which it has been computed.
    sum: crc32fast::Hasher,
    stamped: usize,
}

impl Collecting {
    /// Begins a batch, which is compressed if a `compressor` is given.
    pub(crate) fn new(
        sequence: BatchSeq,
        blocks: Blocks,
        compressor: Option<Compressor>,
    ) -> Collecting {
        Collecting {
            sequence,
            index_max: 0,
            preambles: Preambles::default(),
            blocks,
            logical: BATCH_HEADER_BYTES,
            records_bytes: 0,
            record_count: 0,
            preamble_count: 0,
            is_compressed: compressor.is_some(),
            compressor,
            sum: crc32fast::Hasher::new(),
            stamped: BATCH_HEADER_BYTES,
        }
    }

    /// The total size in bytes of the records, before compression.
    pub(crate) fn records_bytes(&self) -> usize {
        self.records_bytes
    }

    fn body_bytes(&self) -> usize {
        self.logical - BATCH_HEADER_BYTES
    }

    /// The size in bytes of the batch on disk. For a compressed batch that is not closed yet, it is an upper bound.
    pub(crate) fn extent_bytes(&self) -> usize {
        extent_bytes(self.logical_max())
    }

    fn logical_max(&self) -> usize {
        self.logical + self.compressor.as_ref().map_or(0, Compressor::pending_bytes_max)
    }

    /// The size in bytes that this batch would have on disk if it started a new segment. The first batch of a segment
    /// is larger, because it also contains `preambles`, the records that are repeated in every segment.
    pub(crate) fn extent_bytes_with(&self, preambles: &Preambles) -> usize {
        let bytes = preambles.body_bytes();
        let framed = if self.is_compressed { compression::framed_bytes_max(bytes) } else { bytes };
        extent_bytes(self.logical_max() + framed)
    }

    pub(crate) fn push_record(&mut self, kind: u8, index: u64, parts: &[&[u8]], data_bytes: u32) {
        let bytes = record_bytes(data_bytes as usize);
        let header = encode_header(kind, index, data_bytes);
        if self.is_compressed {
            let mut compressor = self.compressor.take().expect("a closed batch takes no records");
            for part in [&header[..]].iter().chain(parts) {
                compressor.write(part, &mut |frame| self.grow_and_push(frame));
            }
            self.compressor = Some(compressor);
        } else {
            self.blocks.grow_to(extent_bytes(self.logical + bytes));
            self.push(&header);
            parts.iter().for_each(|part| self.push(part));
        }
        self.records_bytes += bytes;
        self.record_count += 1;
        self.index_max = self.index_max.max(index);
    }

    /// Ends the last frame of a compressed batch, and returns the compressor for reuse. No record may be added
    /// afterwards. Does nothing for a batch that is plain or closed.
    pub(crate) fn close(&mut self) -> Option<Compressor> {
        let mut compressor = self.compressor.take()?;
        compressor.flush(&mut |frame| self.grow_and_push(frame));
        Some(compressor)
    }

    fn grow_and_push(&mut self, bytes: &[u8]) {
        self.blocks.grow_to(extent_bytes(self.logical + bytes.len()));
        self.push(bytes);
    }

    /// Makes this batch the first of a segment: copies it into the buffer `blocks`, preceded by `preambles`, the
    /// records repeated at the start of every segment. Returns the new batch, and the old buffer for reuse. This batch
    /// must be closed.
    pub(crate) fn with_preambles(
        self,
        preambles: &Preambles,
        blocks: Blocks,
    ) -> (Collecting, Blocks) {
        let mut whole =
            Collecting::new(self.sequence, blocks, self.is_compressed.then(Compressor::default));
        for preamble in &preambles.0 {
            whole.push_record(
                preamble.kind,
                preamble.index,
                &[&preamble.data],
                preamble.data.len() as u32,
            );
        }
        whole.close();
        whole.preamble_count = whole.record_count;
        whole.record_count += self.record_count;
        // Preamble records are repeated in every segment, so their indexes must not keep this one from being removed.
        whole.index_max = self.index_max;
        // The preamble shifts the records against the sector boundaries, so they are copied without their stamps.
        let body = read_data(self.blocks.as_slice(), BATCH_HEADER_BYTES, self.body_bytes())
            .expect("a batch holds what was pushed into it");
        whole.grow_and_push(&body);
        (whole, self.blocks)
    }

    /// Finishes the batch by adding its padding and header. Returns the bytes to write, and the header's checksum,
    /// which the next batch's header must repeat.
    pub(crate) fn seal(mut self, seal: Seal) -> (AlignedBuf, u32) {
        assert!(self.compressor.is_none(), "a batch is closed before it is sealed");
        let bytes = self.extent_bytes();
        let body_bytes = self.body_bytes();
        self.blocks.grow_to(bytes);
        let end = disk_offset(self.logical);
        // A reused buffer still holds an earlier batch, which must not reach the disk as padding.
        self.blocks.as_mut_slice()[end..bytes].fill(0);
        self.stamp_to(bytes);
        let extent = &mut self.blocks.as_mut_slice()[..bytes];
        // The header comes last, because it contains the checksum of everything after it.
        let (header, link) = BatchHeader {
            is_compressed: self.is_compressed,
            segment_blocks: seal.segment_blocks,
            segment: seal.segment,
            sequence: self.sequence,
            durable: seal.durable,
            body_bytes: body_bytes as u32,
            record_count: self.record_count,
            preamble_count: self.preamble_count,
            body_crc: self.sum.finalize(),
            link: seal.link,
        }
        .encode();
        extent[..BATCH_HEADER_BYTES].copy_from_slice(&header);
        (AlignedBuf::new(self.blocks, bytes), link)
    }

    /// Appends bytes to the batch, skipping the last 8 bytes of each sector, which are reserved for the batch's
    /// sequence number. The buffer must already be large enough.
    fn push(&mut self, mut bytes: &[u8]) {
        let mut at = disk_offset(self.logical);
        self.logical += bytes.len();
        let disk = self.blocks.as_mut_slice();
        while !bytes.is_empty() {
            let free = SECTOR_DATA_BYTES - at % SECTOR_BYTES;
            let (here, rest) = bytes.split_at(free.min(bytes.len()));
            disk[at..at + here.len()].copy_from_slice(here);
            // This is only right if the sector is now full. Otherwise `bytes` is exhausted and the loop ends.
            at += here.len() + STAMP_BYTES;
            bytes = rest;
        }
        let full = disk_offset(self.logical) / BLOCK_BYTES * BLOCK_BYTES;
        if full > self.stamped {
            self.stamp_to(full);
        }
    }

    /// Finishes the batch's sectors up to byte `end`, which must already hold their final data. Writes the batch's
    /// sequence number into the last 8 bytes of each sector, and adds the sectors to the running checksum.
    fn stamp_to(&mut self, end: usize) {
        let stamp = stamp_of(self.sequence);
        // At first `stamped` points just past the header, in the middle of the first sector.
        let first = self.stamped / SECTOR_BYTES * SECTOR_BYTES;
        let disk = self.blocks.as_mut_slice();
        for sector in disk[first..end].as_chunks_mut::<SECTOR_BYTES>().0 {
            sector[SECTOR_DATA_BYTES..].copy_from_slice(&stamp);
        }
        self.sum.update(&disk[self.stamped..end]);
        self.stamped = end;
    }
}

/// The records repeated at the start of every segment, at most one per kind.
#[derive(Default)]
pub(crate) struct Preambles(Vec<Preamble>);

struct Preamble {
    kind: u8,
    index: u64,
    data: Vec<u8>,
}

impl Preambles {
    pub(crate) fn set(&mut self, kind: u8, index: u64, data: &[u8]) {
        match self.0.iter_mut().find(|preamble| preamble.kind == kind) {
            Some(preamble) => {
                preamble.index = index;
                preamble.data.clear();
                preamble.data.extend_from_slice(data);
            }
            None => self.0.push(Preamble { kind, index, data: data.to_vec() }),
        }
    }

    /// Moves the records of `newer` into this set, replacing those of the same kind.
    pub(crate) fn absorb(&mut self, newer: &mut Preambles) {
        for preamble in newer.0.drain(..) {
            self.set(preamble.kind, preamble.index, &preamble.data);
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    fn body_bytes(&self) -> usize {
        self.0.iter().map(|preamble| record_bytes(preamble.data.len())).sum()
    }
}
