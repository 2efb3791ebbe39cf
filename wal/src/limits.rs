//! All limits of the log, each with its origin.

/// The unit of writing. A batch's offset and length are multiples of it. This satisfies the alignment that `O_DIRECT`
/// requires for offset, length and memory on common disks (512 to 4096 bytes).
pub const BLOCK_BYTES: usize = 4096;

/// Default segment size; the same as etcd's.
pub const SEGMENT_BYTES_DEFAULT: u64 = 64 << 20;

/// Minimum segment size: two blocks, the least that can hold two batches.
pub const SEGMENT_BYTES_MIN: u64 = 2 * BLOCK_BYTES as u64;

/// A batch of this size accepts no more records. Large enough to amortise the sync, and small enough that later records
/// wait only about one more sync.
pub const BATCH_BYTES_DEFAULT: usize = 1 << 20;

/// Maximum record size. Far above any sensible `--max-request-bytes`, and keeps all lengths in a batch within 32 bits.
pub const RECORD_BYTES_MAX: usize = 1 << 30;

/// Maximum size of a preamble record, which is rewritten at the start of every segment.
pub const PREAMBLE_BYTES_MAX: usize = 64 << 10;

/// Maximum number of record kinds in a preamble.
pub const PREAMBLES_MAX: usize = 16;

/// Maximum number of batch buffers kept for reuse: one being written, one queued after it, and one being filled.
pub(crate) const POOLED_BUFFERS_MAX: usize = 3;

/// Maximum size of one write that zeroes a torn batch.
pub(crate) const WIPE_BYTES: u64 = 256 << 10;

/// The largest batch sequence number. A stamp has 48 bits for it, next to a 16-bit check. 2^48 batches last 89 years at
/// 100,000 per second.
pub(crate) const SEQUENCE_MAX: u64 = (1 << 48) - 1;

/// Size settings of a log. They may change between restarts; existing segments keep their size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// Size of a new segment, rounded up to whole blocks. A larger batch gets a segment large enough to hold it.
    pub segment_bytes: u64,
    /// The size at which a batch accepts no more records. See [`BATCH_BYTES_DEFAULT`].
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
