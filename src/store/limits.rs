//! All limits of the store, each with its rationale.

/// Page size in bytes; everything in the file is a multiple of it. It is twice the usual 4 KiB: seven values of 1 KiB
/// fill a page to 93 %, and a tree of a million small entries has three levels.
pub const PAGE_SIZE: usize = 8192;

/// Maximum number of B+trees in a store; a meta page has room for this many roots. The server uses six.
pub const TREES: usize = 8;

/// Maximum key length in bytes: what the overflow pages of one entry can hold. It is far above the request size limit.
pub const KEY_BYTES_MAX: usize = 2 << 30;

/// Maximum length in bytes of a key that a tree node stores in full. For a longer key, the node stores only this many
/// leading bytes, plus a number that keeps such keys in order.
pub const KEY_INLINE_MAX: usize = 3488;

/// Maximum length, in 8-byte words, of a label: the number that a tree node appends to a truncated long key to keep it
/// in sort order. Only adversarial insertion orders would need longer labels.
pub const LABEL_WORDS_MAX: usize = 64;

/// Number of neighbouring keys on each side that get new labels when no label is free for a new long key. (A label is
/// the number that a tree node appends to a truncated long key to keep it in sort order.) Labels can reach their
/// maximum length again after about twice this many puts. A smaller value relabels more often, and a larger one makes
/// the relabelling put slower.
pub const RELABEL_REACH: usize = 128;

/// Maximum number of bytes that a tree node stores for one key: a truncated long key plus the number that orders it.
/// Any two entries must fit in a page, or a split could fail. So this must not exceed half the usable bytes of a page,
/// minus the per-entry overhead (at most 24 bytes, in an inner node).
pub const KEY_STORED_MAX: usize = KEY_INLINE_MAX + 8 * LABEL_WORDS_MAX;

/// Maximum value length in bytes. A limit is needed because a large value is written from a single heap buffer. etcd's
/// default request size limit is 1.5 MiB, so this allows any sane setting of that limit.
pub const VALUE_BYTES_MAX: usize = 1 << 30;

/// Maximum tree height. An inner node has at least two children, unless it is the rightmost of its level, so even a
/// tree of 2^32 pages with the longest keys is lower. In a corrupt file, reads stop at this depth instead of following
/// a cycle.
pub const HEIGHT_MAX: usize = 48;

/// Number of pages that one allocation bitmap page covers, at two bits per page.
pub const GROUP_PAGES: u32 = ((PAGE_SIZE - 32) / 2 * 8) as u32;

/// Maximum number of allocation bitmap pages: as many as a meta page has room to list. This limits a store to 511 GiB.
pub const GROUPS_MAX: usize = (PAGE_SIZE - 416) / 4;

/// Maximum size in bytes of one checkpoint write. Checkpoints are rate-limited one write at a time. Copying this much
/// takes only microseconds, so it does not stall the event loop.
pub const WRITE_BYTES_MAX: usize = 64 * 1024;

/// Maximum number of checkpoint writes in flight: as many as the disk I/O layer submits in one batch. Many are needed,
/// because dirty pages that are not adjacent in the file take one write each.
pub const WRITES_IN_FLIGHT_MAX: usize = 32;

/// No further checkpoint write is issued while this many bytes are in flight. A disk writes this much in a few
/// milliseconds, which bounds the delay of a WAL write.
pub const WRITE_BYTES_IN_FLIGHT_MAX: usize = 256 * 1024;

/// When the file must grow, it gets spare space of its size divided by this number, clamped to `GROW_BYTES_MIN` and
/// `GROW_BYTES_MAX`. That keeps growth rare (each costs a metadata sync) and wastes little space. The file is truncated
/// when twice that amount is unused.
pub const GROW_SHARE: u64 = 64;
/// Minimum spare space in bytes that is added when the file grows. See [`GROW_SHARE`].
pub const GROW_BYTES_MIN: u64 = 1 << 20;
/// Maximum spare space in bytes that is added when the file grows. See [`GROW_SHARE`].
pub const GROW_BYTES_MAX: u64 = 64 << 20;

/// Minimum number of upcoming leaves that a long range scan requests from the disk in advance; the maximum is twice as
/// many. A disk reads that many in a millisecond or two, which is how long one step of such a scan takes.
pub const LEAVES_AHEAD: usize = 32;

/// Number of keys that are looked up together so that their CPU cache misses overlap. It is about as many memory
/// accesses as a CPU can have in flight.
pub const LOOKUPS_TOGETHER: usize = 16;

/// A value that takes at least this many overflow pages is read from disk in one request instead of page by page.
pub const RUN_AHEAD_PAGES: u32 = 4;

/// Memory threshold in bytes for old page versions that only open read views still need. Once they take this much, the
/// next checkpoint writes them to the file, which frees the memory. Most read views end before that, and this much
/// memory is affordable.
pub const KEPT_BYTES_MIN: u64 = 32 << 20;

/// Defragmentation may leave one unused page (hole) per this many pages in use. Moving a page also copies its
/// ancestors, so filling the last holes costs more than it saves.
pub const HOLES_SHARE: u32 = 64;

/// Minimum number of unused page buffers (16 MiB) to keep instead of freeing them, even when no dirty pages are
/// expected. Fresh memory costs page faults, and the kernel has to zero it.
pub const SPARE_FRAMES_MIN: usize = 2048;

/// Maximum number of preallocated, unused 2 MiB chunks for dirty pages. Puts at full speed use one every 20 ms, and
/// preallocating one takes at most 5 ms.
pub const FRAME_MEMORY_READY_MAX: usize = 2;
/// Once this many 2 MiB chunks of memory are allocated for dirty pages (8 MiB in all), another thread starts to
/// preallocate further chunks.
pub const FRAME_MEMORY_FROM: usize = 4;

/// Maximum number of cached page buffers for temporary copies.
pub const SPARE_BUFFERS_MAX: usize = 16;
