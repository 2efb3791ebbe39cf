//! The limits and timeouts of the shell, each with its rationale.

use std::time::Duration;

/// Size of the buffers registered with glommio's rings. They are pinned three times (once per ring), so this must stay
/// far below the usual RLIMIT_MEMLOCK of 8 MiB. Larger log batches are written from ordinary memory, which only costs a
/// page pin per write.
pub const IO_MEMORY_BYTES: usize = 256 << 10;

/// Depth of each ring's submission queue (glommio's default).
pub const RING_DEPTH: usize = 128;

/// glommio refuses to start below this soft limit of RLIMIT_MEMLOCK.
pub const MEMLOCK_MIN_BYTES: u64 = 512 << 10;

/// Size of the read buffer that all connections share. A request that fits in it is passed on without a copy. It is
/// below glibc's mmap threshold (128 KiB), so that a new buffer does not cause a burst of page faults.
pub const READ_CHUNK_BYTES: usize = 64 << 10;

/// A new read buffer is started when less than this is free. Smaller reads would split large requests into many system
/// calls.
pub const READ_WINDOW_MIN_BYTES: usize = 16 << 10;

/// Maximum bytes that one connection sends in one round of a flush. It covers the output that one stream may have
/// queued, including frame headers.
pub const FLUSH_BYTES_MAX: usize = 528 << 10;

/// Maximum rounds of `FLUSH_BYTES_MAX` per connection in one event-loop iteration. The rest waits for the next one.
pub const FLUSH_ROUNDS_MAX: usize = 4;

/// Maximum number of open connections. It keeps slabs, file descriptors and wakers in a tested range. glommio counts a
/// task's wakers in an i16, so each connection may only hold wakers of its own tasks.
pub const CONNECTIONS_MAX: usize = 30_000;

/// File descriptors reserved for files, rings and listeners. etcd reserves the same number.
pub const FDS_RESERVED: u64 = 150;

/// File descriptors that the event loop of each I/O worker needs.
pub const WORKER_FDS: u64 = 4;

/// Capacity of a mailbox between threads, in batches. It lets a thread that wakes often send several batches during one
/// iteration of the other.
pub const MAILBOX_BATCHES_MAX: usize = 8;

/// Free memory that each thread's heap may retain when I/O workers are enabled: enough for a few iterations' output.
pub const HEAP_KEPT_BYTES: i32 = 8 << 20;

/// Maximum number of read jobs running on blocking threads. With two, one backup cannot delay all uncached range reads.
pub const READ_JOBS_IN_FLIGHT_MAX: usize = 2;

/// Backlog of a listener. The kernel caps it at net.core.somaxconn.
pub const LISTEN_BACKLOG: i32 = 4096;

/// How long to retry binding an address that is in use. The kernel can hold a killed process's listener for some
/// milliseconds.
pub const BIND_TIMEOUT: Duration = Duration::from_secs(1);
pub const BIND_RETRY: Duration = Duration::from_millis(20);

/// Timeouts for querying other members at a first start: whether they already know this member (1 s, as in etcd), and
/// for the member list of an existing cluster (10 s, as in etcd).
pub const ASK_NEW_TIMEOUT: Duration = Duration::from_secs(1);
pub const ASK_EXISTING_TIMEOUT: Duration = Duration::from_secs(10);

/// Cap on the exponent of the discovery retry backoff, which doubles from 2 s up to 256 s, as in etcd.
pub const DISCOVERY_BACKOFFS: u32 = 8;

/// TCP keepalive period of accepted connections, as in etcd.
pub const TCP_KEEPALIVE_SECONDS: i32 = 30;

/// How long the server keeps discarding input after it has sent its last byte on a connection. Closing at once could
/// cause a TCP reset, which can discard a GOAWAY that the peer has not read yet.
pub const LINGER: Duration = Duration::from_secs(1);

/// Timeout for a client's first byte, on listeners where that byte selects TLS or plaintext. Same as a handshake
/// timeout.
pub const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of concurrent TLS handshakes. Beyond it, the oldest is aborted. Each uses tens of KiB.
pub const HANDSHAKES_MAX: usize = 1_000;

/// Read size during a TLS handshake. Most handshake messages are smaller.
pub const HANDSHAKE_READ_BYTES: usize = 4 << 10;

/// Interval for checking certificate files for changes.
pub const CERTIFICATE_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum bytes of log lines queued for one log output. Further lines are dropped.
pub const LOG_QUEUE_BYTES_MAX: usize = 4 << 20;

/// How long the process waits at exit for its last log lines to be written.
pub const LOG_FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

/// Rate limit for log lines about rejected connections: the initial burst.
pub const REJECTIONS_LOGGED_BURST: u64 = 20;
/// Rate limit for log lines about rejected connections: the sustained rate.
pub const REJECTIONS_LOGGED_PER_SECOND: u64 = 1;

/// How long a DNS result for a member's host name is cached. The next dial attempt follows within a second, so it can
/// use a lookup that outlasted the previous attempt. With a longer time, a member that has moved would be dialled at
/// its old address, which another member may have by now.
pub const DNS_CACHE_TTL: Duration = Duration::from_secs(2);

/// Pause after `accept` fails for lack of file descriptors or memory.
pub const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// Pause after each accepted connection while this member is not ready to serve clients.
pub const EARLY_ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Timeout of a graceful shutdown. The process promises to exit within 1.5 s of a signal.
pub const STOP_GRACE_MS: u64 = 1_000;

/// How long a removed member waits for its I/O workers to send their last responses.
pub const FINAL_FLUSH_TIMEOUT: Duration = Duration::from_millis(300);

/// Maximum number of store operations in flight. The store's own limit is lower; this one keeps a change of that limit
/// from overflowing the ring's queue (`RING_DEPTH`).
pub const STORE_OPS_IN_FLIGHT_MAX: usize = 32;

/// Retry interval for a write that hit a full disk.
pub const FULL_DISK_RETRY: Duration = Duration::from_millis(200);

/// Maximum number of obsolete log segments kept for reuse. Together with the two or three live ones, they take as much
/// space as etcd's five segments and its snapshots.
pub const LOG_SPARES_MAX: usize = 4;

/// Files are zeroed in chunks of this size, one at a time, so that a log write waits for at most one chunk.
pub const ZERO_CHUNK_BYTES: usize = 256 << 10;

/// The pause after zeroing a chunk, as a multiple of the time that the chunk took. Log writes have priority on the
/// disk, and a segment is created long before it is needed.
pub const ZERO_PAUSES: u32 = 2;
/// Upper bound for the pause of [`ZERO_PAUSES`].
pub const ZERO_PAUSE_MAX: Duration = Duration::from_millis(4);

/// Number of blocking threads: one to create a segment, one to write store pages, and one to read the log for a lagging
/// member, plus threads for read jobs, page loads and slow password hashing.
pub const BLOCKING_THREADS: usize =
    3 + READ_JOBS_IN_FLIGHT_MAX + crate::node::COLD_LOADS_MAX + crate::rpc::PASSWORDS_IN_FLIGHT_MAX;

/// Preloading the store at startup fills at most the free memory divided by this.
pub const WARM_SHARE: u64 = 2;
/// Chunk size for preloading the store. A request waits for at most one chunk.
pub const WARM_CHUNK_BYTES: u64 = 512 << 10;
/// While requests need the disk, preloading pauses after each chunk for this multiple of the time that it took.
pub const WARM_PAUSES: u32 = 9;

/// Alignment of memory, offsets and lengths for O_DIRECT: the largest logical block size in use.
pub const DIRECT_ALIGN: usize = 4096;

/// How long ready tasks may run before the loop polls for I/O completions. It must not be shorter: if the thread is
/// descheduled for this long at the wrong moment, glommio sleeps although tasks are runnable (see [`GUARD_PERIOD`]).
pub const PREEMPT_TIMER: Duration = Duration::from_millis(10);

/// Period of a timer that is always armed, to work around a glommio bug. If glommio's preemption timer expires before
/// it has run any task, it assumes that nothing is runnable and sleeps until the next event. Without this timer there
/// may never be one, for example at startup.
pub const GUARD_PERIOD: Duration = Duration::from_millis(100);

/// With at least this many connections to flush, a log write is submitted to the kernel first. With fewer, the extra
/// pass through the event loop costs more than the sends would delay the write.
pub const FENCE_CONNECTIONS_MIN: usize = 4;

/// With at least this many entries to apply, a log write is submitted to the kernel first. Applying fewer takes no
/// longer than the extra pass through the event loop.
pub const FENCE_ENTRIES_MIN: usize = 8;

/// Address space reserved for the store's memory map: just above the maximum store size of 511 GiB.
pub const MAP_RESERVE_BYTES: u64 = 512 << 30;

/// Smallest acceptable reservation if the address space is limited. With less, the server does not start.
pub const MAP_RESERVE_BYTES_MIN: u64 = 1 << 30;

/// Interval at which the event loop wakes while the files are opened.
pub(super) const START_WAKE_INTERVAL: Duration = Duration::from_millis(50);
