//! The limits and timeouts of the shell, each with its rationale.

use std::time::Duration;

/// Size of the I/O buffers that the async runtime glommio registers with io_uring. They count three times towards
/// RLIMIT_MEMLOCK (usually 8 MiB), once for each of glommio's rings, so they must stay small. A WAL write that does not
/// fit uses ordinary memory, which the kernel pins just for that write.
pub const IO_MEMORY_BYTES: usize = 256 << 10;

/// Number of entries in the submission queue of each io_uring instance (glommio's default).
pub const RING_DEPTH: usize = 128;

/// Minimum soft limit of RLIMIT_MEMLOCK, in bytes. With a lower limit, the io_uring runtime glommio refuses to start.
pub const MEMLOCK_MIN_BYTES: u64 = 512 << 10;

/// Size of the socket read buffer that connections share. A request that fits in the buffer is passed on without a
/// copy. The size is below glibc's mmap threshold (128 KiB), so that a new buffer does not cause a burst of page
/// faults.
pub const READ_CHUNK_BYTES: usize = 64 << 10;

/// A listener accepts this many connections before other work runs. With one, a probe would wait for a turn for each connection
/// in the backlog. They take about a millisecond.
pub(super) const ACCEPTS_PER_TURN: u64 = 32;

/// Size of a client connection's first read, and the usual size of one after a pause. It holds about 80 small calls.
pub const READ_AFTER_PAUSE_BYTES: usize = 4 << 10;
/// No read is limited to less than this.
pub(super) const READ_MIN_BYTES: usize = 1 << 10;

/// Minimum free space that the socket read buffer must have before a read. With less space, a fresh buffer is used,
/// because small reads would split a large request into many system calls.
pub const READ_WINDOW_MIN_BYTES: usize = 16 << 10;

/// Maximum bytes of a connection's pending output that are sent to its socket at once. This is enough for all the
/// output that one HTTP/2 stream may have queued, including frame headers.
pub const FLUSH_BYTES_MAX: usize = 528 << 10;

/// A connection that the server has ended is aborted if its client reads none of the last output for this long.
pub const CLOSING_STALL_MAX: Duration = Duration::from_secs(120);

/// The memory budget does not count output that waits for a full socket. While a thread has more than this, its sends are
/// only `SHORT_FLUSH_BYTES` long.
pub const STALLED_BYTES_MAX: usize = 8 << 20;
pub const SHORT_FLUSH_BYTES: usize = 32 << 10;

/// Maximum number of sends, of up to `FLUSH_BYTES_MAX` bytes each, on one connection in one event-loop iteration. Any
/// remaining output waits for the next iteration.
pub const FLUSH_ROUNDS_MAX: usize = 4;

/// Maximum number of open connections. It keeps connection tables, file descriptors and wakers within the range that
/// was tested.
///
/// The async runtime glommio counts the wakers of each task in an `i16`, so no task may have one waker per connection.
pub const CONNECTIONS_MAX: usize = 31_000;

/// An eighth of the connections, but at most this many, are for the hosts with fewer than `MODEST_HOST_CONNECTIONS`.
pub const CONNECTIONS_RESERVED_MAX: usize = 1_000;
pub const MODEST_HOST_CONNECTIONS: usize = 64;

/// Number of file descriptors that connections may not use, so that they remain for files, io_uring and listeners. etcd
/// reserves the same number.
pub const FDS_RESERVED: u64 = 150;

/// Number of file descriptors that each I/O worker (an extra thread for client connections) needs for its event loop.
pub const WORKER_FDS: u64 = 4;

/// Maximum number of message batches queued in each direction between the main thread and an I/O worker thread. With
/// room for several, a fast thread can keep sending while the other is in one long event-loop iteration.
pub const MAILBOX_BATCHES_MAX: usize = 8;

/// Bytes of freed memory that glibc may keep in each thread's heap instead of returning them to the kernel. This is
/// enough for the output of a few event-loop iterations. It applies with I/O worker threads, and after memory was tight.
pub const HEAP_KEPT_BYTES: i32 = 8 << 20;

/// Maximum number of read jobs (short reads of the store, done off the event loop) that run on blocking threads at
/// once. With two, a backup in progress cannot delay all the range reads that need the disk.
pub const READ_JOBS_IN_FLIGHT_MAX: usize = 2;

/// Backlog of a listener. The kernel caps it at net.core.somaxconn.
pub const LISTEN_BACKLOG: i32 = 4096;

/// How long to retry binding an address that is in use. The kernel can hold a killed process's listener for some
/// milliseconds.
pub const BIND_TIMEOUT: Duration = Duration::from_secs(1);
pub const BIND_RETRY: Duration = Duration::from_millis(20);

/// How long a member of a new cluster waits, at its first start, for its peers' member list. The list shows whether
/// this member has run before and lost its data. The value is etcd's.
pub const ASK_NEW_TIMEOUT: Duration = Duration::from_secs(1);
pub const ASK_EXISTING_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum exponent of the pause between retries of cluster discovery. After n failures the pause is 2^n seconds, so it
/// grows from 2 s to 256 s, as in etcd.
pub const DISCOVERY_BACKOFFS: u32 = 8;

/// TCP keepalive period of accepted connections, as in etcd.
pub const TCP_KEEPALIVE_SECONDS: i32 = 30;

/// How long the server keeps discarding input after it has sent its last byte on a connection. Closing at once could
/// cause a TCP reset, which can discard a GOAWAY that the peer has not read yet.
pub const LINGER: Duration = Duration::from_secs(1);

/// How long to wait for a client's first byte on a listener that accepts both TLS and plaintext; that byte tells them
/// apart. The value matches the default timeout of a TLS handshake.
pub const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of concurrent TLS handshakes. Beyond it, one is aborted. Each uses tens of KiB.
pub const HANDSHAKES_MAX: usize = 1_000;

/// The steps of TLS handshakes between two turns of the event loop, and those of one host. A step takes up to a
/// millisecond with the usual keys.
pub(super) const HANDSHAKE_STEPS: u64 = 4;
pub(super) const HOST_HANDSHAKE_STEPS: u64 = 3;

/// A client that has not finished its handshake this long after the first step is the first to be aborted.
pub(super) const HANDSHAKE_SILENCE: Duration = Duration::from_secs(1);

/// Maximum bytes per socket read during a TLS handshake. Most handshake messages are smaller.
pub const HANDSHAKE_READ_BYTES: usize = 4 << 10;

/// Interval for checking certificate files for changes.
pub const CERTIFICATE_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum bytes of log lines queued for one log output. Further lines are dropped.
pub const LOG_QUEUE_BYTES_MAX: usize = 4 << 20;

/// How long the process waits at exit for its last log lines to be written.
pub const LOG_FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum number of log lines about rejected connections that are written in one burst, before rate limiting begins.
pub const REJECTIONS_LOGGED_BURST: u64 = 20;
/// Maximum sustained number of log lines per second about rejected connections, once the initial burst is used up.
pub const REJECTIONS_LOGGED_PER_SECOND: u64 = 1;

/// How long the DNS result for a member's host name is cached. If a slow lookup finishes after its connection attempt
/// has timed out, the next attempt follows within a second and can use the result. A longer time would risk dialling a
/// moved member at its old address, which another member may have by now.
pub const DNS_CACHE_TTL: Duration = Duration::from_secs(2);

/// Pause after `accept` fails for lack of file descriptors or memory.
pub const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// Pause after each accepted client connection while this member cannot serve requests yet. It throttles clients that
/// are turned away and reconnect in a tight loop.
pub const EARLY_ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Maximum time that a member waits for its I/O worker threads to send their last responses, when it exits without a
/// graceful shutdown, as after its removal from the cluster.
pub const FINAL_FLUSH_TIMEOUT: Duration = Duration::from_millis(300);

/// Maximum number of concurrent disk operations on the store file. The store itself issues no more, so this is a safeguard.
pub const STORE_OPS_IN_FLIGHT_MAX: usize =
    crate::store::limits::WRITE_BATCHES_MAX * crate::store::limits::WRITES_IN_FLIGHT_MAX;

/// Retry interval for a write that hit a full disk.
pub const FULL_DISK_RETRY: Duration = Duration::from_millis(200);

/// Maximum number of obsolete WAL segment files that are kept for reuse. With this many, ringd's WAL directory takes
/// about as much disk space as etcd's five WAL files plus its snapshots.
pub const LOG_SPARES_MAX: usize = 4;

/// Bytes by which one system call shortens the store file. Page faults and memory allocations of other threads may wait
/// for such a call, which takes about a millisecond.
pub const TRUNCATE_STEP_BYTES: u64 = 2 << 20;

/// New files are filled with zeros in chunks of this size, one at a time, so that a concurrent WAL write waits for at
/// most one chunk.
pub const ZERO_CHUNK_BYTES: usize = 256 << 10;

/// Length of the pause after each chunk of zeros that is written to a new WAL segment, as a multiple of the time that
/// the write took. The pauses leave the disk free for WAL writes. There is time for them, because a segment is created
/// long before it is needed.
pub const ZERO_PAUSES: u32 = 2;
/// Maximum pause between two chunks while a new WAL segment is filled with zeros. See [`ZERO_PAUSES`].
pub const ZERO_PAUSE_MAX: Duration = Duration::from_millis(4);

/// Size of the thread pool for blocking work. Three threads are for creating a WAL segment, writing store pages, and
/// reading the WAL for a lagging member. The others are for background reads of the store, for loading store pages from
/// disk, and for password hashing.
pub const BLOCKING_THREADS: usize =
    3 + READ_JOBS_IN_FLIGHT_MAX + crate::node::COLD_LOADS_MAX + crate::rpc::PASSWORDS_IN_FLIGHT_MAX;

/// The preloading of the store file at startup may fill at most `1 / WARM_SHARE` of the free memory.
pub const WARM_SHARE: u64 = 2;
/// Bytes of the store file that are preloaded into memory at a time. A client request that needs the disk waits for at
/// most one such chunk.
pub const WARM_CHUNK_BYTES: u64 = 512 << 10;
/// Length of the pause after each chunk while the store file is preloaded into memory, as a multiple of the time that
/// the chunk took to load. The preloading pauses only while client requests also need the disk.
pub const WARM_PAUSES: u32 = 9;

/// Alignment of memory, offsets and lengths for O_DIRECT: the largest logical block size in use.
pub const DIRECT_ALIGN: usize = 4096;

/// Maximum time for which the event loop runs tasks before it polls for I/O again.
pub const PREEMPT_TIMER: Duration = Duration::from_millis(10);

/// Minimum number of connections with pending output at which the event loop starts a queued WAL write before it sends
/// that output. The disk then works during the sends. Starting the write early takes an extra io_uring poll, which does
/// not pay off for fewer connections.
pub const FENCE_CONNECTIONS_MIN: usize = 4;

/// Minimum number of Raft entries waiting to be applied at which the event loop starts a queued WAL write before it
/// applies them. The disk then works during the apply. Starting the write early takes an extra io_uring poll, which
/// does not pay off for fewer entries.
pub const FENCE_ENTRIES_MIN: usize = 8;

/// Address space reserved for the store's memory map: just above the maximum store size of 511 GiB.
pub const MAP_RESERVE_BYTES: u64 = 512 << 30;

/// Minimum address space to reserve for the store's memory mapping, if RLIMIT_AS does not allow the full reservation.
/// If even this much is unavailable, the server does not start.
pub const MAP_RESERVE_BYTES_MIN: u64 = 1 << 30;

/// Maximum number of peers that one round of reports asks, and of addresses of one name in `--ringd-peers`.
pub const ROUND_PEERS_MAX: usize = 64;
/// Interval at which a running member measures the free space of its disk.
pub const FREE_SPACE_INTERVAL_MS: u64 = 1_000;
/// Maximum number of connections per listener of a process that waits for a cluster. Each has a thread.
pub const WAITING_CONNECTIONS_MAX: usize = 64;
/// Pause of such a process after each accepted connection.
pub const WAITING_ACCEPT_PAUSE: Duration = Duration::from_millis(2);
/// Interval at which such a process repeats an unchanged reason in the log.
pub const WAITING_LOG_MS: u64 = 10_000;
