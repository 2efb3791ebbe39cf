//! All limits of a client connection, each with its origin.

/// The client's receive window per stream (SETTINGS_INITIAL_WINDOW_SIZE). Large enough that flow control does not slow
/// down a response of many megabytes. grpc-go clients grow their window up to 16 MiB.
pub(super) const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// Receive window of the whole connection.
pub(super) const CONNECTION_WINDOW_BYTES: u32 = 64 << 20;
/// Sets how often the client sends a WINDOW_UPDATE: whenever it has received `window size >> WINDOW_CREDIT_SHIFT`
/// bytes. A shift of 2 means after each quarter of the window.
pub(super) const WINDOW_CREDIT_SHIFT: u32 = 2;
/// Initial window size in RFC 9113, before any SETTINGS or WINDOW_UPDATE.
pub(super) const WINDOW_BYTES_DEFAULT: u32 = 65_535;
/// SETTINGS_MAX_FRAME_SIZE in both directions. RFC 9113's default.
pub(super) const FRAME_BYTES_MAX: usize = 16_384;
/// Maximum number of concurrent streams that the client assumes until the server's SETTINGS arrive. RFC 9113 recommends
/// that servers allow at least 100.
pub(super) const CONCURRENT_STREAMS_DEFAULT: u32 = 100;
/// Maximum size of a response header block, both encoded and decoded.
pub(super) const HEADER_BYTES_MAX: usize = 64 << 10;
/// Maximum number of decoded response header blocks that a connection caches. Servers typically repeat two or three.
pub(super) const HEADER_BLOCKS_CACHED: usize = 8;
/// Default size limit of a response message. A longer message fails its call. To list millions of keys, raise it with
/// [`Connection::set_message_bytes_max`](super::Connection::set_message_bytes_max).
pub(super) const MESSAGE_BYTES_MAX: usize = 64 << 20;
