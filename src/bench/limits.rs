//! All limits of the load generator, each with its origin.

/// Maximum number of bytes that the load generator reads from a socket at a time.
pub const READ_BYTES: usize = 256 << 10;

/// Upper limit for `--connections`. File descriptors and ports run out near this number.
pub(super) const CONNECTIONS_MAX: usize = 20_000;
/// Upper limit for `--streams`, the number of requests in flight per connection.
pub(super) const STREAMS_MAX: usize = 10_000;
/// Upper limit for `--connections` times `--streams`, the total number of requests in flight.
pub(super) const SLOTS_MAX: usize = 1_000_000;
/// Upper limit for `--keys` and `--prefill`.
pub(super) const KEYS_MAX: u64 = 1_000_000_000;
/// Upper limit for `--value-size`. It exceeds etcd's default request limit, because servers can be set to allow more.
pub(super) const VALUE_BYTES_MAX: usize = 8 << 20;
/// Upper limit for `--watchers`.
pub(super) const WATCHERS_MAX: u64 = 10_000_000;
/// Maximum number of keys in one of the transactions that create the keys before a run (`--prefill`). It is below
/// etcd's default `--max-txn-ops` of 128.
pub(super) const PREFILL_KEYS_PER_TXN: u64 = 100;
/// Maximum size in bytes of one of the transactions that create the keys before a run (`--prefill`), unless a single
/// put is larger. It is below etcd's default `--max-request-bytes` of 1.5 MiB.
pub(super) const PREFILL_BYTES_PER_TXN: usize = 512 << 10;
/// Maximum number of writes that `ringd bench replay` holds back because an earlier write to their key has not ended.
/// It bounds the memory for a file that writes few keys very often.
pub(super) const REPLAY_WAITING_MAX: usize = 100_000;

/// Delay before a failed or lost connection is retried.
pub(super) const RECONNECT_PAUSE_NS: u64 = 100_000_000;
/// Timeout for establishing all connections at the start of a run.
pub(super) const CONNECT_TIMEOUT_NS: u64 = 10_000_000_000;
/// Maximum time that a benchmark run waits for the next response after it has sent its last request. A run with
/// `--rate` also uses this time as a grace period: it keeps sending overdue requests for at most this long after its
/// planned end.
pub(super) const DRAIN_TIMEOUT_NS: u64 = 10_000_000_000;

/// The largest latency that the benchmark's histograms record: one hour. They record latencies from one nanosecond up,
/// with three significant digits.
pub(super) const LATENCY_NS_MAX: u64 = 3_600_000_000_000;
pub(super) const LATENCY_DIGITS: u8 = 3;
/// Maximum number of seconds for which a run keeps per-second statistics. Later results are added to the last entry.
pub(super) const TIMELINE_SECONDS_MAX: usize = 24 * 60 * 60;
/// Maximum number of distinct error codes that are counted separately. Further codes are counted together as "others".
pub(super) const ERRORS_KEPT: usize = 32;
