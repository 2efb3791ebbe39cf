//! All limits of the store, each with its rationale.

/// Page size in bytes; everything in the file is a multiple of it. It is twice the usual 4 KiB: seven values of 1 KiB
/// fill a page to 93 %, and a tree of a million small entries has three levels.
pub const PAGE_SIZE: usize = 8192;

/// Number of tree roots in a meta page. The layers above use six.
pub const TREES: usize = 8;

/// Maximum key length. It is far above the request size limit, and is what an overflow run can hold.
pub const KEY_BYTES_MAX: usize = 2 << 30;

/// Maximum length of a key that is stored in a node. A longer key is represented by a stand-in that starts with this
/// many of its bytes.
pub const KEY_INLINE_MAX: usize = 3488;

/// Maximum length of the order label in a long key's stand-in, in 8-byte words. Only adversarial insertion orders need
/// more.
pub const LABEL_WORDS_MAX: usize = 64;

/// Number of neighbours on each side that are relabelled when no order label is left for a new long key. Labels reach
/// their maximum length after twice as many puts. A smaller number relabels more often, and a larger one makes a put
/// slower.
pub const RELABEL_REACH: usize = 128;

/// Maximum length of a key or stand-in in a node. Any two entries must fit in a page, or a split could fail. So the
/// bound is half a page's payload, minus the fixed part of an inner entry (24 bytes), which is the larger kind.
pub const KEY_STORED_MAX: usize = KEY_INLINE_MAX + 8 * LABEL_WORDS_MAX;

/// Maximum value length; an overflow run is written from one heap buffer. etcd's default request limit is 1.5 MiB, so
/// this allows any sane setting of that limit.
pub const VALUE_BYTES_MAX: usize = 1 << 30;

/// Maximum tree height. Except on the right edge, an inner node has at least two children, so even 2^32 pages of the
/// longest keys stay below it. Reads stop at this depth instead of following a cycle.
pub const HEIGHT_MAX: usize = 48;

/// Number of pages that one space page (allocation bitmap) covers, at two bits per page.
pub const GROUP_PAGES: u32 = ((PAGE_SIZE - 32) / 2 * 8) as u32;

/// Maximum number of space pages: as many as a meta page can list after its fixed part. Limits a store to 511 GiB.
pub const GROUPS_MAX: usize = (PAGE_SIZE - 416) / 4;

/// Maximum size of one checkpoint write, which is also the unit of pacing. Copying it takes only microseconds, so it
/// does not stall the event loop.
pub const WRITE_BYTES_MAX: usize = 64 * 1024;

/// Maximum number of checkpoint writes in flight: as many as the shell submits in one batch. Each non-adjacent page
/// needs its own write.
pub const WRITES_IN_FLIGHT_MAX: usize = 32;

/// No further checkpoint write is issued while this many bytes are in flight. A disk writes this much in a few
/// milliseconds, which bounds the delay of a WAL write.
pub const WRITE_BYTES_IN_FLIGHT_MAX: usize = 256 * 1024;

/// The file grows by its size divided by this number, within the bounds below. That keeps growth rare (each costs a
/// metadata sync) and wastes little space. The file is truncated when twice that amount is unused.
pub const GROW_SHARE: u64 = 64;
/// See [`GROW_SHARE`].
pub const GROW_BYTES_MIN: u64 = 1 << 20;
/// See [`GROW_SHARE`].
pub const GROW_BYTES_MAX: u64 = 64 << 20;

/// A long scan reads ahead at least this many leaves, and at most twice as many. A disk reads that many in a
/// millisecond or two, which is how long one step of such a scan takes.
pub const LEAVES_AHEAD: usize = 32;

/// Number of keys in a batched lookup: about as many memory accesses as a CPU can have in flight.
pub const LOOKUPS_TOGETHER: usize = 16;

/// An overflow run of at least this many pages is read from disk in one request instead of page by page.
pub const RUN_AHEAD_PAGES: u32 = 4;

/// The next checkpoint also writes the replaced pages that only readers need, once they take this many bytes. Most
/// readers end before that, and this much memory is affordable.
pub const KEPT_BYTES_MIN: u64 = 32 << 20;

/// Defragmentation tolerates one hole per this many live pages. Moving a page also copies its ancestors, so the last
/// holes cost more than they save.
pub const HOLES_SHARE: u32 = 64;

/// Number of vacant frames (16 MiB) that are kept even when no dirty pages are expected. Fresh memory costs page
/// faults, and the kernel has to zero it.
pub const SPARE_FRAMES_MIN: usize = 2048;

/// Maximum number of preallocated, unused 2 MiB chunks for dirty pages. Puts at full speed use one every 20 ms, and
/// preallocating one takes at most 5 ms.
pub const FRAME_MEMORY_READY_MAX: usize = 2;
/// Preallocation on another thread starts once this many chunks are in use: 8 MiB of dirty pages.
pub const FRAME_MEMORY_FROM: usize = 4;

/// Maximum number of cached page buffers for temporary copies.
pub const SPARE_BUFFERS_MAX: usize = 16;
