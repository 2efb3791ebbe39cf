//! All fixed limits of the node layer, each with the reason for its value.

/// Maximum lease revocations per event-loop iteration. etcd revokes 500 every half second.
pub const LEASE_REVOKES_PER_TURN: usize = 500;

/// Maximum number of key versions that one background step of an MVCC compaction inspects, so that a step takes far
/// less than a millisecond.
pub const COMPACTION_SLICE: usize = 32;

/// One batch applies 1/`APPLY_SHARE` of the pending entries, but at least `APPLY_ENTRIES_MIN` and at most
/// `APPLY_ENTRIES_MAX`. With thirds, the clients, the disk and the event loop can each work on one third at the same
/// time. Smaller batches cost more than they gain.
pub const APPLY_SHARE: usize = 3;
pub const APPLY_ENTRIES_MIN: usize = 128;
pub const APPLY_ENTRIES_MAX: usize = 4_096;
/// Maximum bytes of entries that are applied in one batch; applying that much takes a few milliseconds. A limit on the
/// number of entries is not enough, because the time for large transactions depends on their size.
pub const APPLY_BYTES_MAX: usize = 256 << 10;

/// Log replay at startup begins a store checkpoint when this many bytes of pages are dirty, and waits for the disk at
/// 1.5 times this value. A running server uses the same threshold for newly allocated pages. It is not higher for
/// replay, because the entries that are not replayed yet may need as much memory again, or more.
pub const REPLAY_DIRTY_BYTES: u64 = 40 << 20;

/// Maximum bytes of pending proposals that a follower keeps. It equals the leader's limit on uncommitted bytes
/// (`raft::limits::UNCOMMITTED_BYTES_MAX`).
pub const FORWARDED_BYTES_MAX: usize = 64 << 20;

/// A request of more than this many bytes counts as large, and is proposed only when there is capacity for it. The
/// value is so low that the maximum number of small requests, plus the admitted large ones, fits into
/// [`FORWARDED_BYTES_MAX`].
pub const LARGE_REQUEST_BYTES: usize = 4_000;

/// Maximum total bytes of a member's pending large proposals. It equals the bytes that Raft may have in flight to one
/// follower. The limit drops to `LARGE_OPEN_BYTES_MIN` while store checkpoints lag behind the writes, or while a
/// proposal has been pending for `LARGE_OPEN_SLOW_MS`, which is far below the request timeout.
pub const LARGE_OPEN_BYTES_MAX: usize = 16 << 20;
pub const LARGE_OPEN_BYTES_MIN: usize = 1 << 20;
pub const LARGE_OPEN_SLOW_MS: u64 = 1_000;

/// Large proposals wait while this many bytes of entries are uncommitted or not yet on disk. The value is 1.25 times
/// what two members may have pending in large proposals. For proposals that other members forward, the limit drops to
/// `BACKLOG_BYTES_MIN` while store checkpoints lag behind the writes.
pub const BACKLOG_BYTES_MAX: usize = 40 << 20;
pub const BACKLOG_BYTES_MIN: usize = 8 << 20;

/// Number of attempts after which the leader admits a large forwarded proposal under the higher limit
/// `BACKLOG_RETRIED_BYTES_MAX`, so that newer proposals cannot starve it. The number is low because each attempt sends
/// the whole entry.
pub const FORWARDED_ATTEMPTS_YIELDING: u64 = 2;
/// Maximum bytes of uncommitted or unwritten entries up to which the leader admits a large forwarded proposal that it
/// has rejected repeatedly. It leaves a quarter of Raft's limit on uncommitted bytes to small writes.
pub const BACKLOG_RETRIED_BYTES_MAX: usize = 48 << 20;

/// The part of the limit on dirty store pages, in bytes, that large proposals must leave to small ones. It is enough
/// for a few hundred puts.
pub const DIRTY_RESERVE_BYTES: usize = 4 << 20;

/// Maximum bytes of the entry for a membership change. A valid change has only a few URLs, and decoding its JSON can
/// take many times the entry's size in memory.
pub const CHANGE_BYTES_MAX: usize = 2 << 20;

/// Maximum bytes of entries that the leader has not yet written to its own disk. They pile up when faster followers
/// commit them without the leader. The value is twice the limit on uncommitted bytes
/// (`raft::limits::UNCOMMITTED_BYTES_MAX`).
pub const LOG_PENDING_BYTES_MAX: usize = 128 << 20;

/// When the in-memory log exceeds this many bytes, the older half of its applied entries is dropped, even if a follower
/// may still need them. The value is above the limit on uncommitted bytes, and far below the memory of a small machine.
pub const LOG_KEPT_BYTES_MAX: usize = 128 << 20;

/// WAL segments that are kept for lagging members may use as much disk space as the store, but at least this many
/// bytes. That is about ten seconds of writes on a fast disk.
pub const LOG_HELD_BYTES_MIN: u64 = 1 << 30;

/// Bytes that are read at once from a WAL segment to find entries for a lagging member. That holds one full WAL batch
/// (`wal::BATCH_BYTES_DEFAULT`) or several small ones, and takes about a millisecond to parse.
pub const LOG_READ_BYTES: usize = 2 << 20;

/// A leader with a slow disk transfers leadership only to a member whose log writes have recently been at least this
/// many times faster. Disks of the same kind differ by less, and each leader change delays all clients.
pub const SLOW_DISK_LAG_FACTOR: u32 = 4;

/// Maximum number of snapshots that a leader sends at once. Each transfer keeps an old version of the store's pages
/// from being reused, and all transfers share the network.
pub const SNAPSHOTS_SENT_MAX: usize = 2;

/// Size of one snapshot chunk. Reading it takes about 100 microseconds.
pub const SNAPSHOT_CHUNK_BYTES: usize = 128 << 10;

/// Initial and minimum flow-control window of a snapshot transfer, in unacknowledged bytes. It is enough for 1 Gbit/s
/// at a round trip of 8 ms. Members with version 1 of the peer protocol accept no larger window.
pub const SNAPSHOT_WINDOW_BYTES: usize = 1 << 20;

/// Maximum flow-control window of a snapshot transfer, in unacknowledged bytes, if the receiver allows it. It is enough
/// for 2 Gbit/s at a round trip of 60 ms. The sender keeps this many bytes in memory.
pub const SNAPSHOT_WINDOW_BYTES_MAX: usize = 16 << 20;

/// Target queueing delay of a snapshot transfer. The flow-control window grows until acknowledgements take this much
/// longer than the fastest one. With a larger window, chunks would only wait in network queues and delay client
/// traffic.
pub const SNAPSHOT_QUEUE_MS: u64 = 20;

/// A snapshot transfer is aborted after this long without a response.
pub const SNAPSHOT_IDLE_TIMEOUT_MS: u64 = 10_000;

/// Maximum duration of a snapshot transfer: enough for 1 TiB at 100 MB/s. It is limited because the sender cannot reuse
/// the store pages of the snapshot during the transfer.
pub const SNAPSHOT_DURATION_MS_MAX: u64 = 3 * 60 * 60 * 1000;

/// The receiver of a snapshot begins a checkpoint when this many bytes of the new store's pages are dirty. It is the
/// value of `Options::snapshot_dirty_bytes` outside of tests.
pub const SNAPSHOT_DIRTY_BYTES: u64 = 32 << 20;

/// Maximum number of pending lease keep-alive and TimeToLive requests; further ones fail immediately. That is enough
/// for ten seconds of keep-alives from 100,000 clients with 60 s leases.
pub const LEASE_REQUESTS_MAX: usize = 65_536;

/// Retry interval for lease requests. etcd retries a read index request after the same time.
pub const LEASE_RETRY_MS: u64 = 500;

/// Interval at which the leader records the remaining TTLs of leases in the log, if lease checkpoints are enabled. Same
/// as in etcd.
pub const LEASE_CHECKPOINT_MS: u64 = 5 * 60 * 1000;

/// Interval at which the leader checks whether the cluster version should change. Same as in etcd.
pub const VERSION_CHECK_MS: u64 = 4_000;

/// Maximum number of key versions that one step of a KV hash computation processes, so that a step takes far less than
/// a millisecond.
pub const HASH_SLICE: usize = 512;

/// Maximum number of KV hash requests from peers that a member works on at once; further ones get no response. A leader
/// sends only one at a time. The hashes that a member computes for its own checks have a separate limit of the same
/// size.
pub const HASH_REQUESTS_MAX: usize = 4;

/// Retry interval for hash requests in the corruption check at startup.
pub const HASH_RETRY_MS: u64 = 1_000;

/// If the KV hash of an etcd member differs, the comparison is repeated after this time. etcd can return a wrong hash
/// while it compacts, and most compactions have finished by then.
pub const HASH_RECHECK_MS: u64 = 60_000;

/// Delay before an extra comparison of KV hashes, which verifies data that an earlier ringd release or etcd has
/// written. The delay starts when a member with such data connects, or is given the cluster's random ID. Extra
/// comparisons run at most once per `HASH_RECHECK_MS`.
pub const HASH_EXTRA_CHECK_DELAY_MS: u64 = 3_000;

/// Interval at which the leader compares the checksum of its applied entries with those of its followers.
pub const CHECKSUM_INTERVAL_MS: u64 = 500;

/// After a checksum mismatch with a follower, the leader waits at most this long for a majority that shows which of the
/// two is wrong. Including one `CHECKSUM_INTERVAL_MS` before and one after the wait, the CORRUPT alarm is proposed
/// within 2.5 s.
pub const CHECKSUM_VERDICT_MS: u64 = 1_500;

/// Maximum number of recent entries whose checksums a member keeps for comparison with the leader, at 8 bytes each.
/// That covers twice `CHECKSUM_INTERVAL_MS` at 250,000 writes per second.
pub const CHECKSUM_ENTRIES_MAX: usize = 1 << 18;

/// Maximum number of peers that are remembered as rejected because their log comes from another bootstrap or restore of
/// the cluster. It is far above the size of a cluster.
pub const CONFLICTS_MAX: usize = 64;

/// Minimum time between two error messages about the same peer whose log comes from another bootstrap or restore of the
/// cluster.
pub const CONFLICT_LOG_MS: u64 = 10_000;

/// Maximum number of proposal IDs that a leader remembers per member, to detect duplicates of forwarded proposals. It
/// exceeds the number of proposals that a member may have pending (`Options::pending_max` is 10,000).
pub const DEDUP_IDS_MAX: usize = 16_384;

/// Retry interval for creating a log segment on a full disk. Space may have been freed, and nothing else would trigger
/// a retry while the log is stalled.
pub const LOG_RETRY_MS: u64 = 1_000;

/// On a full disk, the NOSPACE alarm is postponed for at most this long while a store checkpoint may still free a WAL
/// segment. The wait is shorter than a client's write timeout.
pub const LOG_CHECKPOINT_WAIT_MS: u64 = 5_000;

/// On a full disk, the last 1/`LOG_RESERVE_SHARE` of a WAL segment is reserved for the entries that raise NOSPACE and
/// delete data. The creation of the next segment is attempted earlier, when half of the current one is left.
pub const LOG_RESERVE_SHARE: u64 = 4;

/// While the store seems to be fully in memory, only one request per this interval is checked for pages that would have
/// to be read from disk. These checks take far less than 1 % of the time.
pub const COLD_SAMPLE_MS: u64 = 2;
/// After a request needed a store page that was not in memory, every request is checked for missing pages for this
/// long.
pub const COLD_MS: u64 = 1_000;
/// Maximum time that a request waits for its store pages to be prefetched. The wait is limited because the pages may be
/// evicted as fast as they are loaded.
pub const COLD_TIMEOUT_MS: u64 = 1_000;
/// A store page that was found in the OS page cache is assumed to stay there for this long. It is then checked again,
/// because Linux evicts even pages that are in use.
pub const COLD_FOUND_MS: u64 = 100;
/// Maximum number of batches of store pages that are prefetched at once. With two, the disk reads one batch while the
/// requests that waited for the other are served.
pub const COLD_LOADS_MAX: usize = 2;
/// Maximum number of byte ranges of the store file in one prefetch batch; an SSD reads that many in 50 ms. This also
/// limits how many requests wait for the batch.
pub const COLD_PARTS_MAX: usize = 4_096;

/// Maximum number of readers that follow the applied entries (`Node::add_consumer`). Each is a component of the member
/// itself, such as a backup, so there are only a few.
pub const CONSUMERS_MAX: usize = 8;

/// While the in-memory log has at most this many bytes, it keeps the applied entries that a registered reader, such as
/// a backup, has not fetched yet. Several requests of the maximum size fit.
pub const LOG_UNREAD_BYTES_MAX: usize = 4 << 20;
