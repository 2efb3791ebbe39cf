//! Every bound of this layer that is no setting, in one place, each with its origin.

/// Leases that are revoked in one turn; etcd: 500 each half second.
pub const LEASE_REVOKES_PER_TURN: usize = 500;

/// Changes that one slice of a physical compaction looks at, so that a slice stays far under a
/// millisecond.
pub const COMPACTION_SLICE: usize = 32;

/// Entries that are applied before the loop may do something else: a share of all open ones, within two bounds.
/// Chosen: clients, disk and loop can each have a third. Smaller batches cost more than they gain.
pub const APPLY_SHARE: usize = 3;
pub const APPLY_ENTRIES_MIN: usize = 128;
pub const APPLY_ENTRIES_MAX: usize = 4_096;
/// And their bytes, which is where the time goes when transactions are large: some milliseconds.
pub const APPLY_BYTES_MAX: usize = 256 << 10;

/// Dirty pages at which replay of the log after a start begins a checkpoint; at half as many more it waits
/// for the disk. What the running server leaves unwritten where pages are new: beside them are the entries
/// that are not applied yet, which may be as many bytes again and more.
pub const REPLAY_DIRTY_BYTES: u64 = 40 << 20;

/// Bytes of proposals that a member which does not lead keeps until it learns their outcome: as
/// much as a leader takes that is not committed (`raft::limits::UNCOMMITTED_BYTES_MAX`).
pub const FORWARDED_BYTES_MAX: usize = 64 << 20;

/// A request above this size is large: it waits for room. Chosen: as many small ones as a member may have open stay
/// below [`FORWARDED_BYTES_MAX`], together with the large ones.
pub const LARGE_REQUEST_BYTES: usize = 4_000;

/// Bytes of a member's large proposals without an outcome: Raft's window to one follower. The limit falls to the
/// second value when checkpoints are behind, or while a proposal takes longer than the third value. Chosen: far below
/// the request timeout.
pub const LARGE_OPEN_BYTES_MAX: usize = 16 << 20;
pub const LARGE_OPEN_BYTES_MIN: usize = 1 << 20;
pub const LARGE_OPEN_SLOW_MS: u64 = 1_000;

/// Large proposals wait while this many bytes of entries are uncommitted or unwritten. The limit for forwarded ones falls
/// to the second value when checkpoints are behind. Chosen: the large proposals of two members, and half as much again.
pub const BACKLOG_BYTES_MAX: usize = 40 << 20;
pub const BACKLOG_BYTES_MIN: usize = 8 << 20;

/// A forwarded proposal that was refused this often has a higher limit, so that newer ones cannot starve it. Chosen:
/// few attempts, since each sends the whole entry; and small writes keep a quarter of what may be uncommitted.
pub const FORWARDED_ATTEMPTS_YIELDING: u64 = 2;
pub const BACKLOG_RETRIED_BYTES_MAX: usize = 48 << 20;

/// Dirty pages that large proposals leave to small ones. Chosen: some hundred puts.
pub const DIRTY_RESERVE_BYTES: usize = 4 << 20;

/// A membership change. It has a few URLs, and its JSON can take many times its size in memory.
pub const CHANGE_BYTES_MAX: usize = 2 << 20;

/// Bytes of entries that wait for the disk of a leader while others commit them: what may be
/// uncommitted (`raft::limits::UNCOMMITTED_BYTES_MAX`), and as much again.
pub const LOG_PENDING_BYTES_MAX: usize = 128 << 20;

/// Entries in memory behind the applied index, beyond which the older half goes even if a follower
/// may still want it. Above what can be uncommitted, far below what a small machine has.
pub const LOG_KEPT_BYTES_MAX: usize = 128 << 20;

/// Segments of the log that are kept for members which are behind may take so much room, however small the state
/// is: some ten seconds of as many writes as a fast disk takes.
pub const LOG_HELD_BYTES_MIN: u64 = 1 << 30;

/// What is read of them at a time: at least one full batch (`wal::BATCH_BYTES_DEFAULT`), some of them where they
/// are small. Looking through it takes about a millisecond.
pub const LOG_READ_BYTES: usize = 2 << 20;

/// A leader with a slow disk gives way only to a member whose recent lag is smaller by at least this factor: disks of
/// one kind differ by less, and each change of leaders costs all clients some time.
pub const CLEARLY_FASTER: u32 = 4;

/// Snapshots on their way at once: each pins a state, and they share one network.
pub const SNAPSHOTS_SENT_MAX: usize = 2;

/// Bytes of one piece of a snapshot: read in about 100 microseconds.
pub const SNAPSHOT_PIECE_BYTES: usize = 128 << 10;

/// The first and the smallest window of a transfer, in bytes on their way: 1 Gbit/s for a round trip of 8 ms. Members
/// with version 1 of the peer protocol accept no more.
pub const SNAPSHOT_WINDOW_BYTES: usize = 1 << 20;

/// The largest window of a transfer, if the receiver allows it: 2 Gbit/s for a round trip of 60 ms. The sender holds
/// so many bytes in memory.
pub const SNAPSHOT_WINDOW_BYTES_MAX: usize = 16 << 20;

/// The window grows until answers take so much longer than the fastest one. Beyond that, pieces only wait in queues,
/// and the traffic of clients waits behind them.
pub const SNAPSHOT_QUEUE_MS: u64 = 20;

/// A transfer without an answer for so long is given up.
pub const SNAPSHOT_SILENCE_MS: u64 = 10_000;

/// A transfer that takes longer is given up: 1 TiB at 100 MB/s takes three hours, and as long the
/// pages of the pinned state cannot be used again.
pub const SNAPSHOT_PIN_MS: u64 = 3 * 60 * 60 * 1000;

/// `Options::snapshot_dirty_bytes` of a real member.
pub const SNAPSHOT_DIRTY_BYTES: u64 = 32 << 20;

/// Questions about leases without an answer; beyond, a question is lost at once. As many as all
/// leases of 60 s that a cluster of 100,000 nodes renews in ten seconds.
pub const LEASE_QUESTIONS_MAX: usize = 65_536;

/// A question about a lease is asked again after so long; etcd tries a read index again after it.
pub const LEASE_RETRY_MS: u64 = 500;

/// Interval of lease checkpoints, if they are on. etcd's.
pub const LEASE_CHECKPOINT_MS: u64 = 5 * 60 * 1000;

/// How often a leader looks whether the members should speak another version; etcd's every 4 s, too.
pub const VERSION_CHECK_MS: u64 = 4_000;

/// Changes that one slice of a hash takes in, so that a slice stays far under a millisecond.
pub const HASH_SLICE: usize = 512;

/// Hashes that other members wait for; beyond, a question is not answered. One leader asks for one. This member may
/// wait for as many of its own.
pub const HASH_REQUESTS_MAX: usize = 4;

/// In the comparison before it serves, a member repeats its question for a hash after so long.
pub const HASH_RETRY_MS: u64 = 1_000;

/// The comparison is repeated after so long if the hash of an etcd member differs: most compactions are over by then.
pub const HASH_DOUBT_MS: u64 = 60_000;

/// Data of an earlier release or of etcd is compared this long after its member has connected or has got a history ID;
/// but at most once in `HASH_DOUBT_MS`.
pub const HASH_NEWCOMER_MS: u64 = 3_000;

/// The leader compares checksums with its followers at this interval.
pub const CHECKSUM_INTERVAL_MS: u64 = 500;

/// After a difference, the leader waits this long for a majority that shows which side is wrong. With two intervals
/// before and after, the alarm is proposed within 2.5 s.
pub const CHECKSUM_VERDICT_MS: u64 = 1_500;

/// Entries whose checksums a member keeps, with 8 bytes each: two intervals at 250,000 writes per second.
pub const CHECKSUM_ENTRIES_MAX: usize = 1 << 18;

/// Members of other histories that are remembered; far above the size of a cluster.
pub const CONFLICTS_MAX: usize = 64;

/// Interval of the log line about each of them.
pub const CONFLICT_LOG_MS: u64 = 10_000;

/// Proposals of one other member that a leader remembers, to know a doubled one: more than a member
/// may have open (`Options::pending_max` is 10,000).
pub const TAKEN_IDS_MAX: usize = 16_384;

/// After so long a full disk is asked again for a segment of the log: somebody may have made room,
/// and without the log nothing else would come to ask.
pub const LOG_RETRY_MS: u64 = 1_000;

/// NOSPACE is delayed this long for a checkpoint that frees a segment of the log: less than a client waits for a write.
pub const LOG_CHECKPOINT_WAIT_MS: u64 = 5_000;

/// One in this many bytes of a segment is kept for NOSPACE and for deletions. The next segment is asked for when half
/// is left.
pub const LOG_ROOM_SHARE: u64 = 4;

/// While no page is missing, one request in so many milliseconds is tried: far less than a hundredth of the time.
pub const COLD_SAMPLE_MS: u64 = 2;
/// After a missing page, all requests are tried for so long.
pub const COLD_MS: u64 = 1_000;
/// A request waits for no further load after so long: its pages may leave the memory as fast as they come.
pub const COLD_PATIENCE_MS: u64 = 1_000;
/// A page that was in memory is assumed to stay there for so long. Linux also evicts pages that are in use.
pub const COLD_FOUND_MS: u64 = 100;
/// Loads at a time: the disk works on one while the requests of the other are served.
pub const COLD_LOADS_MAX: usize = 2;
/// Parts of the file in one load, which an SSD reads in 50 ms. This also limits the requests that wait.
pub const COLD_PARTS_MAX: usize = 4_096;
