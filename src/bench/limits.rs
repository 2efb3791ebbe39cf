//! Every bound of the generator, with its origin.

/// Octets that the shell reads from a socket at a time.
pub const READ_BYTES: usize = 256 << 10;

/// `--connections`, `--streams` and their product; file descriptors and ports end about there.
pub(super) const CONNECTIONS_MAX: usize = 20_000;
pub(super) const STREAMS_MAX: usize = 10_000;
pub(super) const SLOTS_MAX: usize = 1_000_000;
/// `--keys`, `--prefill`.
pub(super) const KEYS_MAX: u64 = 1_000_000_000;
/// `--value-size`: above etcd's default for a whole request, for servers that allow more.
pub(super) const VALUE_BYTES_MAX: usize = 8 << 20;
/// `--watchers`.
pub(super) const WATCHERS_MAX: u64 = 10_000_000;
/// Keys of one transaction of the prefill: below etcd's `--max-txn-ops` of 128.
pub(super) const PREFILL_KEYS_PER_TXN: u64 = 100;
/// And octets of it: below etcd's `--max-request-bytes` of 1.5 MiB.
pub(super) const PREFILL_BYTES_PER_TXN: usize = 512 << 10;

/// A connection that could not be made, or was lost, is tried again after this long.
pub(super) const RECONNECT_PAUSE_NS: u64 = 100_000_000;
/// At the start, all connections must stand by then.
pub(super) const CONNECT_PATIENCE_NS: u64 = 10_000_000_000;
/// Timeout for the last requests of a run, from the last response on. It also applies to an open loop that lags.
pub(super) const DRAIN_PATIENCE_NS: u64 = 10_000_000_000;

/// Histograms reach from a nanosecond to an hour, with three significant digits.
pub(super) const LATENCY_NS_MAX: u64 = 3_600_000_000_000;
pub(super) const LATENCY_DIGITS: u8 = 3;
/// Seconds of the timeline; later ones are added to the last.
pub(super) const TIMELINE_SECONDS_MAX: usize = 24 * 60 * 60;
/// Different errors that are told apart; further ones are counted together.
pub(super) const ERRORS_KEPT: usize = 32;
