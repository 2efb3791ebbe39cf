//! The limits of the HTTP/2 layer, each with its origin.

/// The limits of an HTTP/2 connection. If etcd's gRPC server has a corresponding limit, the default is usually the
/// same.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of open streams per connection (SETTINGS_MAX_CONCURRENT_STREAMS). etcd allows 2^32 - 1, but no
    /// client needs that many, and a lower limit bounds memory.
    pub concurrent_streams_max: u32,
    /// The full receive window of a stream, in bytes. Normally it is announced as SETTINGS_INITIAL_WINDOW_SIZE. A
    /// connection that delays large requests (`Connection::paced`) announces a smaller window instead, and raises a
    /// stream's window to this size once the server has memory for the request.
    pub stream_window_bytes: u32,
    /// The receive window of the whole connection.
    pub connection_window_bytes: u32,
    /// Maximum decoded size of a request's headers, in bytes; advertised as SETTINGS_MAX_HEADER_LIST_SIZE. A request
    /// with larger headers is reset with FRAME_SIZE_ERROR, as in grpc-go, and its connection stays open.
    ///
    /// The default is the limit of Go's HTTP server, which serves etcd's TLS ports. grpc-go, which serves etcd without
    /// TLS, accepts 16 MiB, but decoding that much would delay other clients.
    pub header_list_bytes_max: usize,
    /// Maximum size of an encoded header block, in bytes. A larger block ends the connection. As in the h2 crate, the
    /// connection also ends if a block decodes to more than four times `header_list_bytes_max`.
    pub header_block_bytes_max: usize,
    /// Maximum number of CONTINUATION frames per header block. The default is computed as in the h2 crate: 1.25 times
    /// the maximum block size divided by the maximum frame size.
    pub continuation_frames_max: u32,
    /// Rate limit for streams that the client resets before the server has responded (rapid reset, CVE-2023-44487). The
    /// h2 crate allows 20 such streams at a time. ringd allows more, because starting a request is cheap for it, and
    /// because the deadlines of an honest client's requests can all expire at once under load.
    pub peer_resets: Rate,
    /// Rate limit for streams that the server resets because of client errors (CVE-2025-8671). The h2 crate limits
    /// their total to 1,024 per connection. ringd limits the rate instead, because its connections live for months.
    pub own_resets: Rate,
    /// Rate limit for SETTINGS frames, each of which needs an acknowledgement (CVE-2019-9515).
    pub settings: Rate,
    /// Rate limit for empty DATA frames that do not end a stream (CVE-2019-9518). The h2 crate allows 100.
    pub empty_data: Rate,
    /// Maximum bytes of control frames, such as PING and SETTINGS acknowledgements, that may wait to be sent; more end
    /// the connection. The default is about 1,000 frames. Go's net/http2 allows 10,000 frames.
    pub control_queue_bytes_max: usize,
    /// The server stops reading from the client while more than this many bytes of control frames wait to be sent. The
    /// default is 100 frames, as in grpc-go 1.82.1.
    pub control_queue_bytes_pause: usize,
    /// The server stops reading from the client while more than this many bytes of output are ready but unsent. DATA
    /// that is blocked by flow control does not count, because the server must keep reading to receive the
    /// WINDOW_UPDATE that unblocks it.
    pub output_bytes_pause: usize,
    /// Minimum interval between client pings; etcd's `--grpc-keepalive-min-time`. With 0, clients may ping as often as
    /// they like.
    pub ping_min_interval_ms: u64,
    /// Minimum interval between client pings while no stream is open. The default is two hours, as in grpc-go.
    pub ping_idle_interval_ms: u64,
    /// Whether a client with no open stream may ping as often as a client with open streams. If false, as in etcd, it
    /// must keep the much longer interval `ping_idle_interval_ms`.
    pub ping_without_stream: bool,
    /// Maximum number of client pings that may come sooner than the minimum ping interval. One more ends the connection
    /// with `too_many_pings`, as in grpc-go.
    pub ping_strikes_max: u32,
    /// etcd's `--grpc-keepalive-interval`: the client is pinged after this long without any input.
    pub keepalive_interval_ms: u64,
    /// etcd's `--grpc-keepalive-timeout`: the connection is closed if no input arrives this long after a ping.
    pub keepalive_timeout_ms: u64,
    /// Timeout for the client's preface and first SETTINGS, and later for completing each header block. The TLS
    /// handshake has the same timeout.
    pub handshake_timeout_ms: u64,
    /// Timeout for the client to acknowledge the server's SETTINGS.
    pub settings_timeout_ms: u64,
    /// How long the client has to read the final GOAWAY after a connection error, before the output is dropped.
    pub linger_timeout_ms: u64,
}

/// A leaky-bucket rate limit: up to `burst` events at once, and `per_second` on average.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rate {
    pub burst: u32,
    pub per_second: u32,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            concurrent_streams_max: 1 << 16,
            stream_window_bytes: 1 << 20,
            connection_window_bytes: 16 << 20,
            header_list_bytes_max: 1 << 20,
            header_block_bytes_max: 4 << 20,
            continuation_frames_max: 320,
            peer_resets: Rate { burst: 4_096, per_second: 1_024 },
            own_resets: Rate { burst: 1_024, per_second: 64 },
            settings: Rate { burst: 100, per_second: 10 },
            empty_data: Rate { burst: 100, per_second: 10 },
            control_queue_bytes_max: 16 << 10,
            control_queue_bytes_pause: 1_700,
            output_bytes_pause: 256 << 10,
            ping_min_interval_ms: 5_000,
            ping_idle_interval_ms: 2 * 60 * 60 * 1_000,
            ping_without_stream: false,
            ping_strikes_max: 2,
            keepalive_interval_ms: 2 * 60 * 60 * 1_000,
            keepalive_timeout_ms: 20_000,
            handshake_timeout_ms: 10_000,
            settings_timeout_ms: 60_000,
            linger_timeout_ms: 5_000,
        }
    }
}

/// SETTINGS_MAX_FRAME_SIZE of both directions: the RFC's minimum and default. Larger frames would
/// only let one stream hold up the others for longer.
pub(crate) const FRAME_BYTES_MAX: usize = 16_384;
/// The RFC's initial flow-control window, before any SETTINGS or WINDOW_UPDATE.
pub(super) const WINDOW_BYTES_DEFAULT: u32 = 65_535;
/// The initial receive window of a stream, in bytes, on a connection that delays large requests. The stream gets its
/// full window once the server has memory for the request. The value is the RFC's default, which grpc-go's server also
/// starts with.
pub(super) const PACED_WINDOW_BYTES: u32 = WINDOW_BYTES_DEFAULT;
/// The initial receive window of a stream, in bytes, while many large requests are waiting for memory. With this
/// reduced window, ten thousand waiting requests can buffer only 40 MiB.
pub(crate) const PACED_WINDOW_NARROW_BYTES: u32 = 4 << 10;
/// Minimum ratio of a stream's full receive window to the small initial window (`PACED_WINDOW_BYTES`) that is used to
/// delay large requests. If the configured full window gives a lower ratio, streams start with the full window.
pub(super) const PACED_WINDOW_SHARE_MIN: u32 = 4;
/// Maximum size of a flow-control window, in bytes (RFC 9113, 6.9.1).
pub(super) const WINDOW_BYTES_MAX: u32 = (1 << 31) - 1;
/// Maximum size, in bytes, of response data that is copied straight into the output buffer. Larger data is queued on
/// its stream without copying.
pub(super) const COPY_BYTES_MAX: usize = 4_096;
/// Minimum size of a chunk of DATA that is passed to the socket write by reference. Smaller chunks are copied, because
/// an extra slice in a vectored write costs about as much as the copy.
pub(super) const SHARED_BYTES_MIN: usize = 2_048;
/// Minimum free space, in bytes, for adding another DATA frame to a batch of output that `take_output` is filling. With
/// less space left, the DATA waits for the next batch instead of going out as a tiny frame.
pub(super) const OUTPUT_SPACE_BYTES_MIN: usize = 1_024;
/// Once the output buffer holds this many bytes, further DATA is queued on its stream instead of being copied into the
/// buffer.
pub(super) const OUTPUT_BYTES_SOFT_MAX: usize = 64 << 10;
/// Maximum capacity, in bytes, that a connection's buffer keeps once it is empty. A larger buffer is freed.
pub(super) const BUFFER_BYTES_KEPT: usize = 64 << 10;
/// The same for a connection on which no stream begins.
pub(super) const IDLE_BUFFER_BYTES_KEPT: usize = 4 << 10;
/// Maximum capacity, in events, that a connection's empty event queue keeps. A larger queue is freed.
pub(super) const EVENTS_KEPT: usize = 1_024;
/// Maximum number of stream IDs that a connection remembers after the server has reset those streams. Frames that still
/// arrive on these streams are ignored. The h2 crate remembers 50.
pub(super) const RESET_STREAMS_REMEMBERED: usize = 64;
/// Maximum number of normally ended streams that a connection remembers. It also remembers this many streams that the
/// client has reset. A frame that still arrives on a remembered stream gets the error that the RFC prescribes.
pub(super) const CLOSED_STREAMS_REMEMBERED: usize = 16;
/// Maximum number of decoded header blocks that a connection caches.
pub(super) const HEADER_BLOCKS_CACHED: usize = 16;
/// Maximum number of header patterns that a connection caches. A pattern is a sequence of header fields that a client
/// repeats, in which only the literal fields, such as `grpc-timeout`, vary.
pub(super) const HEADER_PATTERNS_CACHED: usize = 16;
/// Maximum size, in bytes, of an HPACK-encoded header block whose decoded form a connection caches.
pub(super) const CACHED_BLOCK_BYTES_MAX: usize = 1_024;
/// A connection caches no headers with more fields. Usual clients send about a dozen, and each takes memory.
pub(super) const CACHED_FIELDS_MAX: usize = 32;
/// Maximum decoded size, in bytes, of a request's headers for the connection to cache their sequence of fields. Later
/// requests with a cached sequence share its decoded headers.
pub(super) const HEADER_PATTERN_BYTES_MAX: usize = 16 << 10;

/// A change of the client's initial window is applied at once to this many streams.
pub(super) const SHIFTED_AT_ONCE_MAX: usize = 128;
