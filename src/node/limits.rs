//! All fixed limits of the node layer, each with the reason for its value.

/// Maximum lease revocations per event-loop iteration. etcd revokes 500 every half second.
pub const LEASE_REVOKES_PER_TURN: usize = 500;

/// Changes that one slice of a physical compaction inspects, so that a slice takes far less than a millisecond.
pub const COMPACTION_SLICE: usize = 32;

/// One apply batch is the number of pending entries divided by `APPLY_SHARE`, within the two bounds. With thirds, the
/// clients, the disk and the event loop can each work on one part. Smaller batches cost more than they gain.
pub const APPLY_SHARE: usize = 3;
pub const APPLY_ENTRIES_MIN: usize = 128;
pub const APPLY_ENTRIES_MAX: usize = 4_096;
/// Maximum bytes of one apply batch, which takes a few milliseconds. With large transactions, bytes determine the time.
pub const APPLY_BYTES_MAX: usize = 256 << 10;

/// Dirty bytes at which log replay at startup begins a checkpoint. At 1.5 times this value, replay waits for the disk.
/// It equals the running server's threshold for new pages, since the unapplied entries may need as much memory again,
/// or more.
pub const REPLAY_DIRTY_BYTES: u64 = 40 << 20;

/// Maximum bytes of pending proposals that a follower keeps. It equals the leader's limit on uncommitted bytes
/// (`raft::limits::UNCOMMITTED_BYTES_MAX`).
pub const FORWARDED_BYTES_MAX: usize = 64 << 20;

/// A request above this size counts as large, and waits for capacity. With this value, the maximum number of pending
/// small requests stays below [`FORWARDED_BYTES_MAX`], together with the large ones.
pub const LARGE_REQUEST_BYTES: usize = 4_000;

/// Maximum bytes of a member's pending large proposals; equal to Raft's window to one follower. The limit drops to
/// `LARGE_OPEN_BYTES_MIN` when checkpoints are behind, or while a proposal takes longer than `LARGE_OPEN_SLOW_MS`,
/// which is far below the request timeout.
pub const LARGE_OPEN_BYTES_MAX: usize = 16 << 20;
pub const LARGE_OPEN_BYTES_MIN: usize = 1 << 20;
pub const LARGE_OPEN_SLOW_MS: u64 = 1_000;

/// Large proposals wait while this many bytes of entries are uncommitted or unwritten: 1.25 times the large proposals
/// of two members. For forwarded proposals, the limit drops to `BACKLOG_BYTES_MIN` when checkpoints are behind.
pub const BACKLOG_BYTES_MAX: usize = 40 << 20;
pub const BACKLOG_BYTES_MIN: usize = 8 << 20;

/// After this many rejections, a forwarded proposal gets the higher backlog limit below, so that newer proposals cannot
/// starve it. The count is low because each attempt sends the whole entry. The limit leaves a quarter of the allowed
/// uncommitted bytes to small writes.
pub const FORWARDED_ATTEMPTS_YIELDING: u64 = 2;
pub const BACKLOG_RETRIED_BYTES_MAX: usize = 48 << 20;

/// Dirty bytes that are reserved for small proposals: enough for a few hundred puts.
pub const DIRTY_RESERVE_BYTES: usize = 4 << 20;

/// Maximum size of a membership change. It has only a few URLs, and its JSON can take many times its size in memory.
pub const CHANGE_BYTES_MAX: usize = 2 << 20;

/// Maximum bytes of entries that wait for the leader's disk while followers commit them: twice the limit on uncommitted
/// bytes (`raft::limits::UNCOMMITTED_BYTES_MAX`).
pub const LOG_PENDING_BYTES_MAX: usize = 128 << 20;

/// When the in-memory log exceeds this size, the older half of the applied entries is dropped, even if a follower may
/// still need it. More than can be uncommitted, and far less than the memory of a small machine.
pub const LOG_KEPT_BYTES_MAX: usize = 128 << 20;

/// Log segments kept for lagging members may always use this much disk space, even if the store is smaller. It is about
/// ten seconds of writes on a fast disk.
pub const LOG_HELD_BYTES_MIN: u64 = 1 << 30;

/// Size of one read from a log segment for a lagging member: at least one full batch (`wal::BATCH_BYTES_DEFAULT`), or
/// several small ones. Scanning it takes about a millisecond.
pub const LOG_READ_BYTES: usize = 2 << 20;

/// A leader with a slow disk transfers leadership only to a member whose recent lag is smaller by at least this factor.
/// Disks of the same kind differ by less, and each leader change delays all clients.
pub const SLOW_DISK_LAG_FACTOR: u32 = 4;

/// Maximum number of snapshots being sent at once. Each one pins a read view, and they share the network.
pub const SNAPSHOTS_SENT_MAX: usize = 2;

/// Size of one snapshot chunk. Reading it takes about 100 microseconds.
pub const SNAPSHOT_CHUNK_BYTES: usize = 128 << 10;

/// Initial and minimum flow-control window of a snapshot transfer: 1 Gbit/s at a round trip of 8 ms. Members with
/// version 1 of the peer protocol accept no more.
pub const SNAPSHOT_WINDOW_BYTES: usize = 1 << 20;

/// Maximum window of a snapshot transfer, if the receiver allows it: 2 Gbit/s at a round trip of 60 ms. The sender
/// keeps this many bytes in memory.
pub const SNAPSHOT_WINDOW_BYTES_MAX: usize = 16 << 20;

/// The window grows until acknowledgements take this much longer than the fastest one. With a larger window, chunks
/// only wait in queues and delay client traffic.
pub const SNAPSHOT_QUEUE_MS: u64 = 20;

/// A snapshot transfer is aborted after this long without a response.
pub const SNAPSHOT_IDLE_TIMEOUT_MS: u64 = 10_000;

/// Maximum duration of a snapshot transfer. 1 TiB at 100 MB/s takes three hours, during which the pages of the read
/// view cannot be reused.
pub const SNAPSHOT_DURATION_MS_MAX: u64 = 3 * 60 * 60 * 1000;

/// The value of `Options::snapshot_dirty_bytes` outside of tests.
pub const SNAPSHOT_DIRTY_BYTES: u64 = 32 << 20;

/// Maximum number of pending lease requests; further ones fail immediately. It covers ten seconds of renewals from
/// 100,000 nodes with 60 s leases.
pub const LEASE_REQUESTS_MAX: usize = 65_536;

/// Retry interval for lease requests. etcd retries a read index request after the same time.
pub const LEASE_RETRY_MS: u64 = 500;

/// Interval of lease checkpoints, if they are enabled. Same as in etcd.
pub const LEASE_CHECKPOINT_MS: u64 = 5 * 60 * 1000;

/// Interval at which the leader checks whether the cluster version should change. Same as in etcd.
pub const VERSION_CHECK_MS: u64 = 4_000;

/// Changes that one slice of a KV hash processes, so that a slice takes far less than a millisecond.
pub const HASH_SLICE: usize = 512;

/// Maximum number of pending hash requests from peers; further ones get no response. A leader sends only one. The same
/// limit applies separately to this member's own requests.
pub const HASH_REQUESTS_MAX: usize = 4;

/// Retry interval for hash requests in the corruption check at startup.
pub const HASH_RETRY_MS: u64 = 1_000;

/// If an etcd member's hash differs, the check is repeated after this time. Most compactions have finished by then.
pub const HASH_RECHECK_MS: u64 = 60_000;

/// Delay before checking data from an earlier release or from etcd, after its member has connected or received a
/// history ID. Such checks run at most once per `HASH_RECHECK_MS`.
pub const HASH_EXTRA_CHECK_DELAY_MS: u64 = 3_000;

/// The leader compares checksums with its followers at this interval.
pub const CHECKSUM_INTERVAL_MS: u64 = 500;

/// After a checksum mismatch, the leader waits this long for a majority that shows which side is wrong. With one
/// interval before and one after, the alarm is proposed within 2.5 s.
pub const CHECKSUM_VERDICT_MS: u64 = 1_500;

/// Number of recent entries whose checksums a member keeps, at 8 bytes each: two intervals at 250,000 writes per
/// second.
pub const CHECKSUM_ENTRIES_MAX: usize = 1 << 18;

/// Maximum number of remembered members with a conflicting history; far above the size of a cluster.
pub const CONFLICTS_MAX: usize = 64;

/// Interval for logging the history conflict with each such member.
pub const CONFLICT_LOG_MS: u64 = 10_000;

/// Proposal IDs that a leader remembers per member to detect duplicates. More than a member may have pending
/// (`Options::pending_max` is 10,000).
pub const DEDUP_IDS_MAX: usize = 16_384;

/// Retry interval for creating a log segment on a full disk. Space may have been freed, and nothing else would trigger
/// a retry while the log is stalled.
pub const LOG_RETRY_MS: u64 = 1_000;

/// NOSPACE is delayed this long for a checkpoint that frees a log segment. Shorter than a client's write timeout.
pub const LOG_CHECKPOINT_WAIT_MS: u64 = 5_000;

/// One in this many bytes of a segment is reserved for the NOSPACE alarm and for deletions. The next segment is
/// requested when half of the current one is left.
pub const LOG_RESERVE_SHARE: u64 = 4;

/// While no page is missing, only one request per this interval is probed for cold pages. That takes far less than 1 %
/// of the time.
pub const COLD_SAMPLE_MS: u64 = 2;
/// After a page was missing from memory, all requests are probed for this long.
pub const COLD_MS: u64 = 1_000;
/// After this time a request stops waiting for page loads, because its pages may be evicted as fast as they arrive.
pub const COLD_TIMEOUT_MS: u64 = 1_000;
/// A page that was found in memory is assumed to stay there for this long. Linux also evicts pages that are in use.
pub const COLD_FOUND_MS: u64 = 100;
/// Concurrent page loads. The disk works on one while the requests of the other are served.
pub const COLD_LOADS_MAX: usize = 2;
/// Maximum byte ranges in one page load, which an SSD reads in 50 ms. This also limits the number of waiting requests.
pub const COLD_PARTS_MAX: usize = 4_096;

/// Consumers of applied entries. Each is a part of the member itself, such as a backup, so there are only a few.
pub const CONSUMERS_MAX: usize = 8;

/// While the log in memory is smaller than this, it keeps the entries that a consumer has not read yet. Several
/// requests of the maximum size fit.
pub const LOG_UNREAD_BYTES_MAX: usize = 4 << 20;
