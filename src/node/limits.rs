//! All fixed limits of the node layer, each with the reason for its value.

use crate::apply::Slices;

/// Maximum lease revocations per event-loop iteration. etcd revokes 500 every half second.
pub const LEASE_REVOKES_PER_TURN: usize = 500;

/// Maximum number of key versions that one background step of an MVCC compaction inspects, so that a step takes far
/// less than a millisecond.
pub const COMPACTION_SLICE: usize = 32;

/// Divisor that sets how many committed entries are applied in one batch: a third of the pending ones, clamped to
/// `APPLY_ENTRIES_MIN..=APPLY_ENTRIES_MAX`. This forms a pipeline: while the event loop applies one third, the disk
/// writes another, and the clients of the last third send their next requests. Smaller batches cost more than they
/// gain.
pub const APPLY_SHARE: usize = 3;
pub const APPLY_ENTRIES_MIN: usize = 128;
pub const APPLY_ENTRIES_MAX: usize = 4_096;
/// Maximum bytes of entries that are applied in one batch; applying that much takes a few milliseconds. A limit on the
/// number of entries is not enough, because the time for large transactions depends on their size.
pub const APPLY_BYTES_MAX: usize = 256 << 10;
/// A batch ends with the entry that reaches this cost (`store::cost`), an estimated three milliseconds, or a lower one that
/// the server sets. A small entry can read or write much.
pub const APPLY_COST_MAX: u64 = 3_000_000;
/// A committed entry is late if it has waited this long to be applied. Chosen well above the time that a member's own writes wait.
pub const APPLY_LATE_MS: u64 = 30;
/// The work on one entry in a turn. A weight of 256 stands for 64 deleted keys or 256 puts.
pub(super) const APPLY_SLICES: Slices = Slices {
    decoded_parts: DECODED_PARTS_MAX,
    compared_keys: 10_000,
    weight_min: 256,
    cost: APPLY_COST_MAX,
};
/// A transaction with this many compares and operations is decoded in slices, and its pages are not prefetched.
pub(super) const DECODED_PARTS_MAX: usize = 15_000;

/// The waiting entries are searched at most this often, for renewals that can pass them.
pub(super) const EARLY_RENEWALS_MS: u64 = 20;

/// Bytes of dirty pages at which log replay at startup begins a store checkpoint. At 1.5 times this value, replay waits
/// for the disk. The value equals a running server's lowest checkpoint threshold. It is kept that low because the
/// entries that wait for replay may take as much memory again, or more.
pub const REPLAY_DIRTY_BYTES: u64 = 40 << 20;

/// Maximum bytes of pending proposals that a follower keeps. It equals the leader's limit on uncommitted bytes
/// (`raft::limits::UNCOMMITTED_BYTES_MAX`).
pub const FORWARDED_BYTES_MAX: usize = 64 << 20;

/// Size in bytes above which a request counts as large. A large request waits until the member has capacity for it,
/// whereas a small one is proposed at once. The value is low enough that all pending requests, small and large, fit
/// into a follower's limit on pending bytes ([`FORWARDED_BYTES_MAX`]).
pub const LARGE_REQUEST_BYTES: usize = 4_000;

/// Maximum total bytes of a member's pending large proposals. It equals the bytes that Raft may have in flight to one
/// follower.
///
/// The limit drops as low as `LARGE_OPEN_BYTES_MIN` under overload: while store checkpoints lag behind the writes, or
/// while a large proposal has been pending for `LARGE_OPEN_SLOW_MS` (far less than the request timeout).
pub const LARGE_OPEN_BYTES_MAX: usize = 16 << 20;
pub const LARGE_OPEN_BYTES_MIN: usize = 1 << 20;
pub const LARGE_OPEN_SLOW_MS: u64 = 1_000;
/// That limit also follows the time which large proposals take (`requests/delay_limit.rs`). They may take this much longer
/// than small ones. The log's write time does not count for them, because it grows with their queue.
pub(super) const LARGE_SLACK_US: u64 = 5_000;

/// Maximum bytes of log entries that may be uncommitted or not yet on disk when a large proposal is admitted. Beyond
/// that, large proposals wait. The value is 2.5 times one member's limit on pending large proposals. For proposals that
/// other members forward, the limit drops as low as `BACKLOG_BYTES_MIN` while store checkpoints lag behind the writes.
pub const BACKLOG_BYTES_MAX: usize = 40 << 20;
pub const BACKLOG_BYTES_MIN: usize = 8 << 20;

/// Number of attempts for which a large proposal from a follower is subject to the leader's normal limit on uncommitted
/// bytes. Later attempts get the higher limit `BACKLOG_RETRIED_BYTES_MAX`, so that newer proposals cannot starve the
/// proposal. The number is low because each attempt sends the whole entry.
pub const FORWARDED_ATTEMPTS_YIELDING: u64 = 2;
/// A raised limit on the bytes of log entries that are uncommitted or not yet on disk. The leader uses it instead of
/// `BACKLOG_BYTES_MAX` to admit a follower's large proposal that it has rejected repeatedly. The value leaves a quarter
/// of Raft's limit on uncommitted bytes to small writes.
pub const BACKLOG_RETRIED_BYTES_MAX: usize = 48 << 20;

/// The part of the store's dirty-page limit that only small proposals may use, in bytes. It is enough for a few hundred
/// puts.
pub const DIRTY_RESERVE_BYTES: usize = 4 << 20;

/// Maximum bytes of the entry for a membership change. A valid change has only a few URLs, and decoding its JSON can
/// take many times the entry's size in memory.
pub const CHANGE_BYTES_MAX: usize = 2 << 20;

/// Maximum bytes of entries that the leader has not yet written to its own disk. They pile up when faster followers
/// commit them without the leader. The value is twice the limit on uncommitted bytes
/// (`raft::limits::UNCOMMITTED_BYTES_MAX`).
pub const LOG_PENDING_BYTES_MAX: usize = 128 << 20;

/// A follower takes no further entries while this many bytes wait to be written, or to be applied. A leader has no more
/// than that uncommitted.
pub(super) const FOLLOWER_BACKLOG_BYTES_MAX: u64 = 64 << 20;

/// A follower throttles its clients for this long after a notice from its leader. That spans a few of the leader's turns.
pub(super) const CHOKE_NOTICE_MS: u64 = 20;
pub(super) const CHOKE_NOTICE_INTERVAL_MS: u64 = 5;

/// When the in-memory log exceeds this many bytes, the older half of its applied entries is dropped, even if a follower
/// may still need them. The value is above the limit on uncommitted bytes, and far below the memory of a small machine.
pub const LOG_KEPT_BYTES_MAX: usize = 128 << 20;

/// Disk space in bytes that the WAL segments kept for lagging members may always use. If the store is larger than this,
/// the segments may use as much space as the store. The value is about ten seconds of writes on a fast disk.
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
/// at a round trip of 8 ms. For a receiver that speaks version 1 of ringd's peer protocol, it is also the maximum.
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
/// sends only one request at a time. The same maximum applies, separately, to the hashes that a member computes for its
/// own corruption checks.
pub const HASH_REQUESTS_MAX: usize = 4;

/// A member waits for the KV hashes of its peers this many times as long as its own has taken, plus the request timeout.
pub const HASH_PEER_SLOWNESS: u64 = 4;

/// Retry interval for hash requests in the corruption check at startup.
pub const HASH_RETRY_MS: u64 = 1_000;

/// If the KV hash of an etcd member differs, the comparison is repeated after this time. etcd can return a wrong hash
/// while it compacts, and most compactions have finished by then.
pub const HASH_RECHECK_MS: u64 = 60_000;

/// Delay before an unscheduled comparison of the members' KV hashes. Such a comparison verifies data that etcd or an
/// earlier ringd release has written. It is triggered when a member with such data connects, or is assigned the
/// cluster's random ID. At most one runs per `HASH_RECHECK_MS`.
pub const HASH_EXTRA_CHECK_DELAY_MS: u64 = 3_000;

/// Interval at which the leader compares the checksum of its applied entries with those of its followers.
pub const CHECKSUM_INTERVAL_MS: u64 = 500;

/// Maximum time that the leader waits for other members' checksums after a follower's checksum of applied entries has
/// differed from its own. A majority then shows which of the two is corrupt. Checksums are compared every
/// `CHECKSUM_INTERVAL_MS`, so the CORRUPT alarm is proposed within 2.5 s of the divergence.
pub const CHECKSUM_VERDICT_MS: u64 = 1_500;

/// Maximum number of recent entries whose checksums a member keeps for comparison with the leader, at 8 bytes each.
/// That covers twice `CHECKSUM_INTERVAL_MS` at 250,000 writes per second.
pub const CHECKSUM_ENTRIES_MAX: usize = 1 << 18;

/// Maximum number of peers that are remembered as rejected because their log comes from another bootstrap or restore of
/// the cluster. It is far above the size of a cluster.
pub const CONFLICTS_MAX: usize = 64;

/// For how many election timeouts a member waits for a listed leader, before it follows an unlisted one that it cannot
/// compare. That is enough for an election with one split vote.
pub(super) const STRANGER_WAIT_ELECTIONS: u64 = 5;

/// For this many election timeouts, a member neither follows nor elects a leader that has contradicted its commits.
/// Several elections fit into that time.
pub(super) const CONTRADICTED_ELECTIONS: u64 = 10;

/// Minimum time between two error messages about the same peer whose log comes from another bootstrap or restore of the
/// cluster.
pub const CONFLICT_LOG_MS: u64 = 10_000;

/// How long a member waits for a second sign that another history has a leader. It spans many rounds of reports.
pub(super) const OTHER_LEADER_KEPT_MS: u64 = 60_000;

/// Maximum number of proposal IDs that a leader remembers per member, to detect duplicates of forwarded proposals. It
/// exceeds the number of proposals that a member may have pending (`Options::pending_max` is 10,000).
pub const DEDUP_IDS_MAX: usize = 16_384;

/// Retry interval for creating a log segment on a full disk. Space may have been freed, and nothing else would trigger
/// a retry while the log is stalled.
pub const LOG_RETRY_MS: u64 = 1_000;

/// On a full disk, the NOSPACE alarm is postponed for at most this long while a store checkpoint may still free a WAL
/// segment. The wait is shorter than a client's write timeout.
pub const LOG_CHECKPOINT_WAIT_MS: u64 = 5_000;

/// Divisor that sets the WAL's emergency reserve: a quarter of a segment. On a full disk, NOSPACE is raised when only
/// that much room is left, so that the entries for the alarm and for deleting data still fit. A full disk is noticed
/// before that, because the next segment is created when the current one is half full.
pub const LOG_RESERVE_SHARE: u64 = 4;

/// Sampling interval for detecting that store pages are no longer in memory. While no request has needed the disk
/// recently, only one request per interval is checked for missing pages. These checks take far less than 1 % of the
/// time.
pub const COLD_SAMPLE_MS: u64 = 2;
/// How long every request, instead of only a sample, is checked for store pages that must be prefetched from disk. The
/// period starts whenever a request needs a page that is not in memory.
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

/// Maximum number of local readers of the Raft log (`Node::add_consumer`). Each is a component of the member itself,
/// such as a backup, so there are only a few.
pub const CONSUMERS_MAX: usize = 8;

/// Maximum size of the in-memory Raft log, in bytes, up to which it keeps applied entries for local readers, such as a
/// backup, that have not fetched them yet. Beyond that, such readers have to use the WAL files. Several requests of the
/// maximum size fit.
pub const LOG_UNREAD_BYTES_MAX: usize = 4 << 20;

/// Pause between two rounds of reports of a member that has a leader. Each round costs a TLS handshake per peer.
pub const REPORT_INTERVAL_MS: u64 = 5_000;

/// A peer's report is forgotten after this time, which spans several rounds.
pub const REPORT_KEPT_MS: u64 = 4 * REPORT_INTERVAL_MS;

/// A member that has been silent for this long has no say in the wanted size, and is the first to go if that shrinks.
/// A restart takes much less.
pub const GONE_MS: u64 = 60_000;

/// Minimum interval between log lines about why the cluster cannot reach its wanted members.
pub const OBSTACLE_LOG_MS: u64 = 10_000;

/// A member logs which voters are missing after this many election timeouts without a leader.
pub const LEADERLESS_ELECTIONS: u64 = 10;
/// Minimum interval between those log lines.
pub const LEADERLESS_LOG_MS: u64 = 60_000;

/// A damaged member raises the alarm CORRUPT if its repair makes no progress for this many election timeouts. That leaves
/// time for a change of the leader.
pub const REPAIR_ELECTIONS: u64 = 5;

/// A member that has asked for a store turns to another source after this many election timeouts without progress.
/// Two sources fit into `REPAIR_ELECTIONS`.
pub const SOURCE_ELECTIONS: u64 = 2;

/// A member without a store waits in vain after this many election timeouts without progress. That leaves time for its
/// peers to restart.
pub const STORELESS_ELECTIONS: u64 = 30;
/// A member without a store raises an alarm after this many election timeouts, early enough to commit it before a restart.
pub const STORELESS_ALARM_ELECTIONS: u64 = 20;

/// After this many failed requests for a store, further ones no longer postpone CORRUPT, and a person's request ends.
pub const REPLACEMENT_FAILURES_MAX: u64 = 4;

/// Pause after a new store has filled the disk, although there seemed to be room.
pub const REPLACEMENT_FULL_DISK_MS: u64 = 15_000;

/// Interval at which a member logs why it cannot replace its store.
pub const REPLACEMENT_LOG_MS: u64 = 60_000;

/// Pause after an outline or dropped entries could not be saved.
pub const SAVE_RETRY_MS: u64 = 10_000;
/// Maximum size of the dropped entries that wait to be saved.
pub const DROPPED_BYTES_MAX: usize = 8 << 20;

/// The audit log knows the clients of this many recent proposals, which is more than can be pending.
pub(super) const AUDIT_ORIGINS_MAX: usize = 1 << 14;
/// At a start, this many changes after the audit log's last line are searched for one that it lacks.
pub(super) const AUDIT_GAP_CHANGES_MAX: usize = 10_000;
