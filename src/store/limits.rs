//! All limits of the store, each with its rationale.

/// Page size in bytes; everything in the file is a multiple of it. It is twice the usual 4 KiB: seven values of 1 KiB
/// fill a page to 93 %, and a tree of a million small entries has three levels.
pub const PAGE_SIZE: usize = 8192;

/// Maximum number of B+trees in a store; a meta page has room for this many roots. The server uses seven.
pub const TREES: usize = 8;

/// Maximum key length in bytes: what the overflow pages of one entry can hold. It is far above the request size limit.
pub const KEY_BYTES_MAX: usize = 2 << 30;

/// Maximum length in bytes of a key that a tree node stores in full. A longer key goes to overflow pages. The node then
/// stores the key's first `KEY_INLINE_MAX` bytes, plus a tie-breaking number that sorts keys whose first bytes are
/// equal.
pub const KEY_INLINE_MAX: usize = 3488;

/// Maximum length of a key label, in 8-byte words. A tree node stores an overlong key as its first bytes plus a label:
/// a tie-breaking number that sorts keys whose first bytes are equal. Only adversarial insertion orders would need
/// longer labels.
pub const LABEL_WORDS_MAX: usize = 64;

/// Number of keys on each side of a new key that are relabelled when no label is free for the new key. A tree node
/// stores an overlong key as its first bytes plus a label: a tie-breaking number that sorts keys whose first bytes are
/// equal.
///
/// Another relabelling can become necessary after about twice this many puts. A smaller value relabels more often, and
/// a larger one makes each relabelling slower.
pub const RELABEL_REACH: usize = 128;

/// Maximum number of bytes that a tree node stores for one key. An overlong key reaches this size: the node stores its
/// first bytes, plus a tie-breaking number that sorts keys whose first bytes are equal.
///
/// Any two entries must fit in a page, or a split could fail. So the limit is at most half the usable bytes of a page,
/// minus the overhead of an entry (up to 24 bytes, in an inner node).
pub const KEY_STORED_MAX: usize = KEY_INLINE_MAX + 8 * LABEL_WORDS_MAX;

/// Maximum value length in bytes. A limit is needed because a large value is written from a single heap buffer. etcd's
/// default request size limit is 1.5 MiB, so this allows any sane setting of that limit.
pub const VALUE_BYTES_MAX: usize = 1 << 30;

/// The total length in bytes of a key and a value that exactly fill one overflow page.
pub const ONE_PAGE_ENTRY_BYTES: usize = PAGE_SIZE - 32;

/// Maximum height of a B+tree. In a corrupt file, reads stop at this depth instead of following a cycle. No valid tree
/// gets this high, even with 2^32 pages: every inner node has at least two children, except the rightmost one at each
/// depth.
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

/// Threshold in bytes for checkpoint writes in flight: once it is reached, no further write starts until one completes.
/// A disk writes this much in a few milliseconds, so a checkpoint delays a WAL write by no more than that.
pub const WRITE_BYTES_IN_FLIGHT_MAX: usize = 256 * 1024;

/// These two limits describe a batch. After a long event-loop iteration, up to this many batches are handed out together. The
/// disk I/O layer writes one after the other.
pub(crate) const WRITE_BATCHES_MAX: usize = 8;

/// Divisor that sets how much spare space is added when the file grows: 1/64 of the needed size, clamped between
/// `GROW_BYTES_MIN` and `GROW_BYTES_MAX`. The spare space keeps growth rare, which matters because each growth costs a
/// metadata sync. The file is truncated when more than twice the spare space is unused.
pub const GROW_SHARE: u64 = 64;
/// Minimum spare space in bytes that is added when the file grows. See [`GROW_SHARE`].
pub const GROW_BYTES_MIN: u64 = 1 << 20;
/// Maximum spare space in bytes that is added when the file grows. See [`GROW_SHARE`].
pub const GROW_BYTES_MAX: u64 = 64 << 20;

/// Number of B+tree leaves that a long range scan keeps requested from the disk ahead of its position. When only this
/// many are left, the scan requests more, up to twice this number. A disk reads this many leaves in a millisecond or
/// two, about the duration of one step of the scan.
pub const LEAVES_AHEAD: usize = 32;

/// Number of keys that a batched lookup searches for at once, so that their CPU cache misses overlap. A CPU can have
/// about this many memory accesses in flight.
pub const LOOKUPS_TOGETHER: usize = 16;

/// A value that takes at least this many overflow pages is read from disk in one request instead of page by page.
pub const RUN_AHEAD_PAGES: u32 = 4;

/// Memory threshold in bytes for replaced pages that only readers of older versions still need. Once these pages take
/// this much memory, the next checkpoint writes them to the file to free it. Most readers finish before the threshold
/// is reached, and this much memory is affordable.
pub const KEPT_BYTES_MIN: u64 = 32 << 20;

/// Defragmentation may leave one unused page (hole) per this many pages in use. Moving a page also copies its
/// ancestors, so filling the last holes costs more than it saves.
pub const HOLES_SHARE: u32 = 64;

/// Number of defragmentation steps whose pages are loaded from disk together, once a step finds a page missing.
pub const DEFRAG_STEPS_AHEAD: u32 = 16;

/// Minimum number of unused page buffers (16 MiB) to keep instead of freeing them, even when no dirty pages are
/// expected. Fresh memory costs page faults, and the kernel has to zero it.
pub const SPARE_FRAMES_MIN: usize = 2048;

/// Maximum number of 2 MiB memory chunks that are allocated in advance for future dirty pages. Two are enough: puts at
/// full speed use up a chunk every 20 ms, and allocating one takes at most 5 ms.
pub const FRAME_MEMORY_READY_MAX: usize = 2;
/// Once this many 2 MiB chunks of memory are allocated for dirty pages (8 MiB in all), another thread starts to
/// preallocate further chunks.
pub const FRAME_MEMORY_FROM: usize = 4;

/// Maximum number of scratch page buffers that are kept for reuse. Splits and merges use them to hold a temporary copy
/// of a tree node.
pub const SPARE_BUFFERS_MAX: usize = 16;

/// Unit in milliseconds of the time at which a client's read has verified a page (the page's mark).
pub(super) const MARK_TICK_MS: u64 = 100;
/// Number of ticks for which clients' reads trust a mark. That is less than 900 ms, which leaves the rest of a second
/// for the turn or read job that uses it.
pub(super) const MARK_TICKS: u32 = 9;

/// Number of pages that a view remembers to have verified. The paths into a few trees fit, and creating a view, which
/// forgets them all, takes a few stores.
pub(super) const RECENTLY_VERIFIED_PAGES: usize = 32;
