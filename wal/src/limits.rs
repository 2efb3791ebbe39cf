//! All limits of the log, each with its origin.

/// The unit of log writes, in bytes: a batch's offset and length are multiples of it. This satisfies the alignment that
/// `O_DIRECT` requires for offset, length and memory on common disks (512 to 4096 bytes).
pub const BLOCK_BYTES: usize = 4096;

/// Default size in bytes of a WAL segment file; close to etcd's 64,000,000 bytes.
pub const SEGMENT_BYTES_DEFAULT: u64 = 64 << 20;

/// Minimum segment size: two blocks, the least that can hold two batches.
pub const SEGMENT_BYTES_MIN: u64 = 2 * BLOCK_BYTES as u64;

/// Default maximum size in bytes of the records in one batch (one synced write). It is large enough to amortise the
/// sync, and small enough that records in the next batch wait only about one more sync.
pub const BATCH_BYTES_DEFAULT: usize = 1 << 20;

/// Maximum size in bytes of one record's data. It is far above any sensible `--max-request-bytes`, and keeps all
/// lengths in a batch within 32 bits.
pub const RECORD_BYTES_MAX: usize = 1 << 30;

/// Maximum size in bytes of a preamble record, which is a record that is repeated at the start of every segment.
pub const PREAMBLE_BYTES_MAX: usize = 64 << 10;

/// Maximum number of records that are repeated at the start of every segment (the preamble). There is at most one per
/// record kind.
pub const PREAMBLES_MAX: usize = 16;

/// Maximum number of batch buffers kept for reuse. Three are in use at once: for the batch being written to disk, for
/// the batch queued behind it, and for the batch being filled.
pub(crate) const POOLED_BUFFERS_MAX: usize = 3;

/// Maximum size in bytes of one write that overwrites a torn (partly written) batch with zeros after a crash.
pub(crate) const WIPE_BYTES: u64 = 256 << 10;

/// The largest batch sequence number. Each sector's 8-byte trailer has 48 bits for this number and 16 for a checksum.
/// 2^48 batches last 89 years at 100,000 per second.
pub(crate) const SEQUENCE_MAX: u64 = (1 << 48) - 1;

/// Size settings of a log. They may change between restarts; existing segments keep their size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// Size in bytes of a new segment file, rounded up to whole 4096-byte blocks. A batch that exceeds this size gets a
    /// segment large enough to hold it.
    pub segment_bytes: u64,
    /// Maximum size in bytes of the records in one batch (one synced write). A single larger record gets a batch of its
    /// own. See [`BATCH_BYTES_DEFAULT`].
    pub batch_bytes: usize,
}

impl Default for Options {
    fn default() -> Self {
        Options { segment_bytes: SEGMENT_BYTES_DEFAULT, batch_bytes: BATCH_BYTES_DEFAULT }
    }
}

impl Options {
    pub(crate) fn segment_bytes(&self) -> u64 {
        self.segment_bytes.max(SEGMENT_BYTES_MIN).next_multiple_of(BLOCK_BYTES as u64)
    }
}
