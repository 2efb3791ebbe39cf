//! The limits of the request layer, each with its origin. "Chosen" marks values that come from neither etcd nor a
//! standard. The limits on the memory of all connections together are those for a large `node::MemoryBudget`.

/// Maximum number of open connections. Further connections are closed at once. Chosen: ten times the 10,000 idle
/// connections that the server must support.
pub const CONNECTIONS_MAX: usize = 100_000;

/// Maximum number of pending unary calls on one connection. At the limit, the server stops reading from the connection.
/// The limit was chosen for this server, and applies even if HTTP/2 allows more concurrent streams.
pub const CONNECTION_CALLS_MAX: usize = 4_096;

/// Maximum unsent output of one HTTP/1.1 connection. At the limit, the server stops reading from the connection. HTTP/2
/// has its own limits. Chosen to hold a few `/metrics` responses.
pub const HTTP1_OUTPUT_MAX_BYTES: usize = 1 << 20;

/// A new connection is closed if, within this time, it has not sent enough bytes to tell HTTP/2 from HTTP/1.1. The
/// HTTP/2 handshake has a timeout of the same length.
pub const FIRST_BYTES_TIMEOUT_MS: u64 = 10_000;

/// Interval for checking the timeouts of all connections. Chosen to be well below the shortest timeout, which is
/// several seconds.
pub const CONNECTION_TIMEOUT_SCAN_MS: u64 = 1_000;
/// That check also shrinks tables of streams with this many places in all, which takes a few milliseconds.
pub const SHRUNK_PLACES_MAX: usize = 128 << 10;

/// Maximum unsent output of one stream (Watch, RangeStream, a large Range). At the limit, the server produces no more
/// of the response until the client reads. It is eight times the initial HTTP/2 window of a grpc-go client (64 KiB).
pub const STREAM_OUTPUT_MAX_BYTES: usize = 512 << 10;

/// With this much unsent output, the requests of a watch or keep-alive stream wait. Events stop earlier.
pub const STREAM_RESPONSES_MAX_BYTES: usize = 4 * STREAM_OUTPUT_MAX_BYTES;

/// Soft limit on the unsent output of one connection. Above the limit, each stream may queue only one HTTP/2 frame.
/// That leaves output space for all streams, even if the client has stopped reading a few of them. Chosen as 32 times
/// [`STREAM_OUTPUT_MAX_BYTES`].
pub const CONNECTION_OUTPUT_SOFT_BYTES: usize = 16 << 20;
pub const STREAM_OUTPUT_MIN_BYTES: usize = 16 << 10;

/// When a connection has this many bytes of unsent output, its new Range calls wait until the client has read some.
/// Other calls wait at twice this value.
pub const CONNECTION_OUTPUT_MAX_BYTES: usize = 64 << 20;

/// While all connections together have more unsent output than this, those with more than an equal share slow down.
pub const OUTPUT_BYTES_MAX: usize = 64 << 20;
/// That share is at least this. Chosen so that a stream which its client does not read leaves room for others.
pub const OUTPUT_SHARE_MIN_BYTES: usize = 2 * STREAM_OUTPUT_MAX_BYTES;
/// Beyond this much unsent output in all, a connection reads no key while two frames of replies are unsent. The minimum shares of hundreds of
/// connections that do not read would otherwise add up to gigabytes.
pub const OUTPUT_CROWDED_BYTES: usize = 4 * OUTPUT_BYTES_MAX;

/// While all waiting calls together take more memory than this, connections with more than an equal share are not read.
/// That holds for their requests, and separately for [`CALL_BYTES`] of each unary call without a response.
pub const WAITING_CALLS_BYTES_MAX: usize = 32 << 20;
/// A connection whose calls wait for output must be read. So beyond this much memory of all open calls, its new ones are refused
/// if it has more than an equal share.
pub const UNREAD_CALLS_BYTES_MAX: usize = 4 * WAITING_CALLS_BYTES_MAX;
/// Twice [`WAITING_CALLS_BYTES_MAX`] holds the calls of at least this many reads from sockets.
pub const FULL_READS_MIN: usize = 64;

/// The estimated memory of an open call, without its request.
pub const CALL_BYTES: usize = 1 << 10;

/// The cost (`store::cost`) of receiving a call and of responding to it.
pub const CALL_COST: u64 = 2_000;
/// Once the reads and streams of a turn have cost this much, further ones wait. With few busy connections, the limit is lower
/// (`scheduler::turn_budget`).
pub const TURN_COST: u64 = 3_000_000;
/// The budget of queued reads and streams in each event-loop iteration of a long entry. It is small because all writes wait for
/// that entry, and so do linearizable reads once another member has applied it.
pub const LONG_ENTRY_READS_COST: u64 = QUANTUM_COST;
/// A connection with at most this many open calls counts as modest.
pub const FEW_CALLS: usize = 32;
/// One that has long had far fewer stays modest for this many further calls. Otherwise one stall would make it part of a flood.
pub const CREDIT_CALLS_MAX: u16 = 4_096;
/// The cost of each byte of a TLS record's header and tag. Those have 22 bytes, and a short record takes about half a microsecond.
pub(crate) const RECORD_OVERHEAD_COST: usize = 20;
/// The highest limit on the cost of the input before a turn.
pub const INPUT_COST_MAX: u64 = 3 * TURN_COST;
/// Once the signatures of JWTs have cost this much in a turn, calls with further new ones wait for the scheduler.
pub const TOKEN_COST_MAX: u64 = 1_000_000;
/// The scheduler serves one flow up to this cost before it turns to the next. It equals 250 times [`CALL_COST`].
pub const QUANTUM_COST: u64 = 500_000;
/// The quanta of all keep-alive streams of a user together, unless one renewal of each costs more.
pub const RENEWALS_ROUND_COST: u64 = 8 * TURN_COST;
/// The highest limit on the cost of a member's open proposals.
pub const WRITE_WINDOW_COST: u64 = 9_000_000;
/// The input of calls whose token this member does not know yet. Beyond it, a large call does not wait for its login.
pub const PARKED_BYTES_MAX: usize = 16 << 20;
/// The assumed cost of a write that may be expensive, for each of its unbounded parts, until one of its flow has been applied.
pub const UNKNOWN_WRITE_COST: u64 = 250_000;
/// The cost of decoding and validating one compare or operation of a transaction. Applying it costs at least three times as much.
pub const TXN_PART_COST: u64 = 250;
/// A nested transaction with this many of them is not decoded on arrival, but waits as a large write. Each takes at least
/// two bytes, so such a request is large.
pub const TXN_PARTS_ON_ARRIVAL_MAX: usize = crate::node::LARGE_REQUEST_BYTES / 2 + 1;
/// While large responses take twice their limit, such transactions start at this interval. It grows with the square of that
/// memory, up to fourfold. If they stopped, one client that does not read could block those of all others.
pub const LONG_TXN_INTERVAL_MS: u64 = 500;

/// A compressed request needs no reservation if it grows to these bytes, or by this factor.
pub const UNRESERVED_BYTES: usize = 64 << 10;
pub const UNRESERVED_EXPANSION: usize = 4;

/// Maximum input that one connection may keep in memory: incomplete messages (protobuf or JSON), messages that wait to
/// be served, and request headers. A call that exceeds the limit is rejected. Clients of large requests are slowed by
/// flow control before they reach it. Chosen to hold 40 requests of etcd's maximum size.
pub const CONNECTION_INPUT_MAX_BYTES: usize = 64 << 20;

/// Maximum total size of all large requests (over 4,000 bytes each) in the server. At the limit, further large requests
/// get no flow-control window.
///
/// A request counts in three stages: while it is being received, while it waits to be proposed to Raft, and while it is
/// proposed. Chosen as three times the Raft node's limit on proposed bytes, once for each stage.
pub const LARGE_REQUESTS_BYTES_MAX: usize = 48 << 20;

/// An upload is slow once it has taken this long. Slow uploads do not count towards [`LARGE_REQUESTS_BYTES_MAX`], so that
/// they cannot hold up the others. With them, all large requests may take twice as much.
pub const SLOW_UPLOAD_MS: u64 = 500;
/// Beyond [`LARGE_REQUESTS_BYTES_MAX`], a request may take this share of the rest. So uploads leave room for smaller ones.
pub const SLOW_UPLOADS_SHARE: usize = 16;

/// Maximum total size of one connection's large requests (over 4,000 bytes each) that are being received or wait to be
/// served. It keeps one connection from taking all of [`LARGE_REQUESTS_BYTES_MAX`]. Chosen to allow 1 Gbit/s at a
/// round-trip time of 60 ms.
pub const CONNECTION_LARGE_REQUESTS_BYTES_MAX: usize = 8 << 20;

/// The size that is assumed for a JSON request without `Content-Length`, when memory is reserved for receiving it.
/// Chosen so that a few slow uploads cannot take all the memory that is set aside for large requests.
pub const UPLOAD_UNKNOWN_BYTES: usize = 1 << 20;

/// The number of large requests in the server at which it starts to reduce HTTP/2 stream windows, to save memory. From
/// then on, a connection gets a smaller initial stream window when one of its large requests has to wait. Chosen so
/// that this many windows of the normal size add up to 8 MiB.
pub const WIDE_WINDOW_REQUESTS_MAX: usize = 128;

/// Minimum number of bytes that a connection must deliver within [`UPLOAD_STALL_MS`] while it uploads large requests.
/// The uploads of a slower connection fail if other requests are waiting for memory. Chosen so that a client must send
/// one HTTP/2 frame in less than half of the request timeout.
pub const UPLOAD_PROGRESS_BYTES: usize = 16 << 10;
pub const UPLOAD_STALL_MS: u64 = 3_000;

/// Maximum total time that a large request may wait for memory to be reserved, or to be proposed to Raft. The normal
/// request timeout does not bound this wait, because it restarts whenever the member applies an entry. Chosen to equal
/// [`STALL_TIMEOUT_MS`].
pub const LARGE_REQUEST_WAIT_MS: u64 = 120_000;

/// The time for which waiting large requests are held back after the server resumes reading from a paused socket. The
/// client may have cancelled a request during the pause, and the delay lets the server read that cancellation before it
/// serves the request. Chosen to cover a few event-loop iterations, on the main thread and on I/O worker threads.
pub const CANCELLATION_GRACE_MS: u64 = 20;

/// Auth tokens up to this length do not count towards a connection's input limit ([`CONNECTION_INPUT_MAX_BYTES`]),
/// because every call takes about this much memory anyway.
pub const TOKEN_BYTES_FREE: usize = 512;

/// Maximum number of unanswered lease renewals on one keep-alive stream. At the limit, the stream's input is paused.
///
/// Responses are sent in request order, so renewals pile up behind one that has to wait (for example, until its expired
/// lease is revoked). The limit is ample, because a client renews each lease only once per third of its TTL.
pub const KEEP_ALIVE_QUEUE_MAX: usize = 1_024;

/// The cost of a lease renewal without authentication. It needs no new stream and no read of the store.
pub const RENEWAL_COST: u64 = CALL_COST / 2;
/// The estimated memory of an unanswered lease renewal.
pub const RENEWAL_BYTES: usize = 256;
/// While all unanswered renewals take more than this, those of connections with more than an equal share wait. Chosen well
/// below the node's limit on lease requests, beyond which they fail.
pub const RENEWALS_BYTES_MAX: usize = 8_192 * RENEWAL_BYTES;
/// The cost of checking the permission on one key of a lease that is renewed.
pub const KEY_CHECK_COST: u64 = 150;

/// Maximum size of a Range response that is built in one piece. A larger response is produced step by step from a read
/// view (an unchanging version of the store). Chosen so that a list page of 500 Kubernetes objects usually fits.
pub const RANGE_AT_ONCE_BYTES: usize = 1 << 20;

/// Maximum number of large responses, such as those of Range calls, that the server produces step by step at the same
/// time. At the limit, a read with a large response is rejected if its connection has [`CONNECTION_LARGE_RANGES`]. Each of
/// these responses buffers up to [`STREAM_OUTPUT_MAX_BYTES`].
pub const LARGE_RANGES_MAX: usize = 4_096;
/// While this many responses are produced step by step, a connection that has [`CONNECTION_LARGE_RANGES`] of them reads
/// no further range. Chosen so that a few turns advance all of them.
pub const LARGE_RANGES_SOFT: usize = 128;
pub const CONNECTION_LARGE_RANGES: usize = 2;
/// While these responses take more memory than this, without their unsent output, all calls of the connections with more than
/// an equal share wait. That share is at least the second value. Each response counts at least as much as the third.
pub const LARGE_RESPONSES_BYTES_MAX: usize = 16 << 20;
pub const LARGE_RESPONSES_SHARE_MIN_BYTES: usize = 64 * LARGE_RESPONSE_BYTES;
pub const LARGE_RESPONSE_BYTES: usize = 4 << 10;
/// Beyond this, a connection that alone has more than [`LARGE_RESPONSES_BYTES_MAX`] is closed.
pub const LARGE_RESPONSES_EVICTED_BYTES: usize = 192 << 20;

/// A read waits for at least this many loads of its pages before it may block the thread instead. Each level of a tree takes one.
pub const PAGE_LOADS_MIN: u8 = 8;

/// The memory of all lists that are being sorted. Sorted ones that are not read have the same limit, and one more list for
/// each connection.
pub const SORTS_BYTES_MAX: usize = 64 << 20;

/// The cost of the work that another thread does on a large response before it hands the output to the main thread.
pub const READ_JOB_COST: usize = 1 << 20;
/// The cost for the main thread to queue that output.
pub const READ_JOB_RESULT_COST: u64 = 64 << 10;

/// The number of unfinished store reads at which an I/O worker thread counts as busy. If the main thread is idle, it
/// then does further reads itself instead of passing them to that worker. Each read takes about a millisecond, so this
/// many take about as long as a long event-loop iteration of the main thread.
pub const WORKER_BUSY_READ_JOBS: usize = 3;

/// Maximum number of unsynced watchers whose past events are read on other threads at the same time. Each of these
/// reads serves only one watcher. With many unsynced watchers, one shared pass over the past revisions is cheaper.
pub const BACKLOGS_MAX: usize = 16;

/// Maximum client input that an I/O worker thread collects before it hands the input to the main thread. At the limit,
/// the worker stops reading from its sockets. Chosen so that serving this much in small requests takes a few
/// milliseconds.
pub const REPORTED_BYTES_MAX: usize = 256 << 10;

/// The main thread reads the clock once for this many events of I/O workers. A connection's turn in their backlog is as long.
pub const BACKLOG_STEP_EVENTS: usize = 8;
/// The least cost of handling such an event.
pub const WORKER_EVENT_COST: u64 = 200;
/// A connection with more events in the backlog is not read.
pub const CONNECTION_BACKLOG_EVENTS_MAX: usize = 64;
/// While the backlog grows beyond this much memory, its large sources are not read.
pub const BACKLOG_BYTES_MAX: usize = 4 << 20;
/// With this much more, nobody is read.
pub const BACKLOG_EXCESS_BYTES_MAX: usize = 1 << 20;
/// If the backlog is still too large after this much work, connections are closed. The excess of ordinary calls takes far less.
pub const BACKLOG_EXCESS_COST: u64 = 16 * TURN_COST;
/// Each I/O worker adds this, which covers the ordinary calls of its two batches that may be on their way.
pub const WORKER_EXCESS_COST: u64 = 2 * TURN_COST;
/// A step of the backlog is cheap up to this cost. Ordinary calls take a tenth of it.
pub const CHEAP_STEP_COST: u64 = 50 * CALL_COST;
/// In the order of closing, the input of a connection whose last step was cheap counts this many times less.
pub const CHEAP_INPUT_DIVISOR: usize = 64;
/// A source with no more than this in the backlog is not held.
pub const HELD_BYTES_MIN: usize = BACKLOG_BYTES_MAX / 16;
/// Replaces [`REPORTED_BYTES_MAX`] while the backlog is half full.
pub const SHORT_BATCH_BYTES: usize = 16 << 10;
/// The estimated memory of a worker's event, without its input.
pub const WORKER_EVENT_BYTES: usize = 256;

/// Reporting threshold of an I/O worker thread: once it has written this many more bytes to a connection, it tells the
/// main thread. The budget leaves out this much of each connection's output, so it is within the estimate for a connection.
pub const UNREPORTED_BYTES_MAX: usize = 4 << 10;
/// Once an I/O worker thread has sent this many bytes of streamed responses, it wakes the main thread and reports them.
/// The main thread pauses a stream that seems to have too much unsent output, so the value is chosen below the smallest
/// limit for such a pause.
pub const UNREPORTED_STREAM_BYTES_MAX: usize = STREAM_OUTPUT_MIN_BYTES / 2;

/// Maximum size of an output buffer that the main thread passes to an I/O worker thread by copying its bytes. A larger
/// buffer is moved to the worker instead. For a small buffer, copying is cheaper than freeing it on another thread.
pub const COMMAND_COPY_BYTES_MAX: usize = 4 << 10;

/// Maximum number of keys that the server visits in one step of producing a large response. This also applies to the
/// first steps, which only compute the response's length, because gRPC sends the length before the data. Computing the
/// length takes 100 ns per key.
pub const MEASURED_SLICE_KEYS: u64 = 2_048;
/// The cost of one step of computing a large response's length.
pub const MEASURED_SLICE_COST: usize = 256 << 10;
/// The cost of visiting one key while producing a large response.
pub const STEP_COST: usize = MEASURED_SLICE_COST / MEASURED_SLICE_KEYS as usize;
/// The cost of one step of sorting a large Range response by value, which takes one to two microseconds per key.
pub const SORTED_SLICE_COST: usize = 2 << 20;
/// A step of computing the length loads at most this many bytes of values ahead.
pub const MEASURING_PROBE_BYTES: usize = 4 << 20;

/// Target size of each chunk of a response that is too large to build at once. One step produces one chunk.
pub const WRITTEN_SLICE_BYTES: usize = 64 << 10;

/// Maximum number of events that one step of producing a large watch response handles. Chosen to keep a step near a
/// millisecond: looking up an event and its previous value takes a microsecond.
pub const WATCH_SLICE_EVENTS: usize = 1_024;

/// The stream of a large response or a backup is reset (ENHANCE_YOUR_CALM) if its client reads nothing for this long.
/// The response keeps an old version of the store alive, which prevents the reuse of its pages.
///
/// Chosen for slow links: the kernel accepts more data only when a third of the socket buffer is free. That can be a
/// megabyte, which takes this long to send at about 10 kB/s.
pub const STALL_TIMEOUT_MS: u64 = 120_000;

/// Maximum number of linearizable reads that wait for a read index. Further reads fail with `too many requests`, those
/// of connections with few calls at twice this number. Those of connections that have long been modest, and health checks, fail at three
/// times as many. Chosen so that one core can serve them all in a quarter of a second.
pub const PENDING_READS_MAX: usize = 100_000;

/// Maximum number of proposals that wait for their commit. The value is twice etcd's
/// `maxGapBetweenApplyAndCommitIndex`: etcd returns `too many requests` when 5,000 committed entries are not applied
/// yet.
pub const PENDING_PROPOSALS_MAX: usize = 5_000 * 2;

/// The number of log entries waiting to be applied at which the server expects its next event-loop iteration to take
/// long (`Server::has_long_work`). Chosen so that applying this many takes as long as a synced write on a fast SSD.
pub const LONG_ITERATION_ENTRIES: usize = 64;

/// Overhead that etcd allows a gRPC message beyond `--max-request-bytes` (`grpcOverheadBytes`).
pub const GRPC_OVERHEAD_BYTES: usize = 512 << 10;

/// Maximum number of watchers in the server. etcd has no limit. Chosen to match etcd's largest test, which has ten
/// million watchers.
pub const WATCHERS_MAX: usize = 10_000_000;

/// Maximum number of password operations (hashing, comparing, or signing a token) that wait for a thread. A refusal
/// ends the watches of a Go client. A client with few logins for a user is refused only at twice this number. As many logins
/// that `auth enable` has forced may wait beside them.
pub const PASSWORDS_WAITING_MAX: usize = 4_000;
/// Maximum number of password operations, such as bcrypt hashing, that run at the same time. Chosen to be less than the
/// number of threads for blocking work.
pub const PASSWORDS_IN_FLIGHT_MAX: usize = 2;

/// Interval for checking the deadlines of pending calls.
pub const DEADLINE_SCAN_MS: u64 = 100;
/// It ends this many streams and incomplete requests in a turn, and goes on in the next.
pub const OVERDUE_PER_TURN: usize = 4_096;
/// That check also frees the requests of cancelled calls. It runs earlier once requests of this size have been kept.
pub const UNSCANNED_BYTES_MAX: usize = 4 << 20;

/// Maximum total size of the headers of an HTTP/1.1 request (Go's `DefaultMaxHeaderBytes`).
pub const HTTP1_HEADER_MAX_BYTES: usize = 1 << 20;
/// Maximum number of headers in an HTTP/1.1 request, and in one of HTTP/2 that is not gRPC. Go's HTTP server does not limit their number.
pub const HTTP1_HEADERS_MAX: usize = 256;

/// Maximum total size of the path, query, host and `Origin` header of a request for an HTTP page, such as `/health`.
/// These parts stay in memory while the request waits.
pub const PLAIN_HEADER_MAX_BYTES: usize = 16 << 10;

/// Up to this many bytes of incomplete HTTP/1.1 request headers, the server tries to parse them each time more bytes
/// arrive. This rejects input that is not HTTP early, without waiting for the end of the headers.
pub const HTTP1_HEADER_EARLY_BYTES: usize = 4 << 10;

/// Maximum unprocessed input of an HTTP/1.1 connection, other than request headers. At the limit, the server stops
/// reading from the connection.
pub const HTTP1_INPUT_MAX_BYTES: usize = 32 << 10;

/// Maximum length of a chunk-size line or a trailer line in a chunked body.
pub const HTTP1_CHUNK_LINE_MAX_BYTES: usize = 4 << 10;

/// The size limit of a JSON request is this many times the size limit of a gRPC message. Base64 adds a third; the rest
/// is for field names, white space and escapes.
pub const JSON_BYTES_PER_BYTE: usize = 2;

/// The memory of a connection's protocol is counted in these steps. Most connections have less than one.
pub const STATE_STEP_BYTES: usize = 16 << 10;
/// Connections are closed while their unfinished headers take more than this in all. Usual headers are shorter than one step.
pub const UNFINISHED_HEADERS_BYTES_MAX: usize = if cfg!(test) { 8 << 20 } else { 64 << 20 };

/// Clients can raise no further alarm beyond this many. They may name any member ID, and each write searches the list.
pub const ALARMS_MAX: usize = 1_000;

/// The cost of decompressing a byte of a request.
pub const INFLATED_BYTE_COST: u64 = 2;
/// The cost of building a page such as `/metrics`, and that of a reflection response.
pub const PAGE_COST: u64 = 1_000_000;
pub const REFLECTION_COST: u64 = 50_000;
/// The cost of a Top call, which sorts thousands of rows.
pub const TOP_COST: u64 = TURN_COST;
/// The cost of producing or parsing a byte of JSON.
pub const JSON_BYTE_COST: u64 = 3;

/// Maximum number of lock and election calls in progress. Chosen to bound memory: each call needs a watcher and a few
/// hundred bytes.
pub const LOCK_CALLS_MAX: usize = 1_000_000;

/// Maximum number of backups (`Maintenance/Snapshot`) that are sent at the same time. Chosen to be low, because each
/// keeps an old version of the store alive, and buffers up to [`STREAM_OUTPUT_MAX_BYTES`].
pub const BACKUPS_MAX: usize = 64;

/// The number of bytes that one step of producing a backup reads from the store. Chosen so that a step takes a fraction
/// of a millisecond. It is a multiple of the size of the gRPC messages that carry the backup.
pub const BACKUP_SLICE_BYTES: usize = 128 << 10;

/// Maximum number of recent calls that `/debug/requests` shows. Chosen to be few enough for a person to read.
pub const TRACES_LAST_MAX: usize = 256;
/// Maximum number of calls in the list of slowest calls that `/debug/requests` shows.
pub const TRACES_SLOWEST_MAX: usize = 64;

/// Maximum number of concurrent Usage calls, and of History calls.
pub const SCANS_MAX: usize = 4;
/// Number of versions that one read job of a Usage call sums. That takes about half a millisecond.
pub const USAGE_STEP_VERSIONS: usize = 4_096;
/// A History response ends with the version that reaches this size.
pub const HISTORY_BYTES_MAX: usize = 2 << 20;
/// The slowest watchers are chosen among this many unsynced ones.
pub const SLOW_WATCHERS_MAX: usize = 10_000;
/// Longer keys are cut in the list of the slowest watchers.
pub const WATCHER_KEY_BYTES_MAX: usize = 1 << 10;
