//! The limits of the request layer, each with its origin. "Chosen" marks values that come from neither etcd nor a
//! standard.

/// Maximum number of open connections. Further connections are closed at once. Chosen: ten times the 10,000 idle
/// connections that the server must support.
pub const CONNECTIONS_MAX: usize = 100_000;

/// Maximum number of pending unary calls on one connection. At the limit, the connection is not read. Chosen: this
/// applies even if HTTP/2 allows more streams.
pub const CONNECTION_CALLS_MAX: usize = 4_096;

/// Maximum unsent output of one HTTP/1.1 connection. At the limit, the connection is not read. HTTP/2 has its own
/// limits. Chosen: a few `/metrics` responses.
pub const HTTP1_OUTPUT_MAX_BYTES: usize = 1 << 20;

/// A connection is closed if its protocol cannot be detected within this time. `h2` has the same handshake timeout.
pub const FIRST_BYTES_TIMEOUT_MS: u64 = 10_000;

/// Interval for checking connection timeouts. Chosen: the shortest timeout is several seconds.
pub const CONNECTION_TIMEOUT_SCAN_MS: u64 = 1_000;

/// Maximum unsent output of one stream (Watch, RangeStream, a large Range) before its producer pauses. Chosen: two
/// default HTTP/2 windows of a Go client.
pub const STREAM_OUTPUT_MAX_BYTES: usize = 512 << 10;

/// Unsent output of one connection above which each stream may only queue one frame, so that a few unread streams do
/// not block the others. Chosen: 32 times [`STREAM_OUTPUT_MAX_BYTES`].
pub const CONNECTION_OUTPUT_SOFT_BYTES: usize = 16 << 20;
pub const STREAM_OUTPUT_MIN_BYTES: usize = 16 << 10;

/// Unsent output of one connection at which new Range calls are postponed. Other calls are postponed at twice this
/// value.
pub const CONNECTION_OUTPUT_MAX_BYTES: usize = 64 << 20;

/// The cost that resuming a postponed call is charged against [`ITERATION_BUDGET_BYTES`]: for a Range or Txn, and
/// (below) for any other call. Chosen: a read can take half a millisecond, and eight fit into one iteration.
pub const POSTPONED_READ_COST_BYTES: usize = 256 << 10;
pub const POSTPONED_COST_BYTES: usize = 16 << 10;

/// Maximum input that one connection may keep in memory: incomplete messages (protobuf or JSON), messages that wait to
/// be served, and request headers. A call that exceeds it is rejected. Flow control keeps large requests below it.
/// Chosen: 40 requests of etcd's maximum size.
pub const CONNECTION_INPUT_MAX_BYTES: usize = 64 << 20;

/// Maximum total size of the large requests that are arriving, waiting for the node, or proposed. Further requests get
/// no flow-control window. Chosen: the node's limit for proposals, once for each of the three stages.
pub const LARGE_REQUESTS_BYTES_MAX: usize = 48 << 20;

/// One connection's share of [`LARGE_REQUESTS_BYTES_MAX`]. Chosen: 1 Gbit/s for a round trip of 60 ms.
pub const CONNECTION_LARGE_REQUESTS_BYTES_MAX: usize = 8 << 20;

/// The reservation for a JSON body without a length. Chosen: a few slow uploads cannot take the whole budget.
pub const UPLOAD_UNKNOWN_BYTES: usize = 1 << 20;

/// With this many large requests in the server, connections whose requests wait get narrow windows. Chosen: their
/// normal initial windows add up to 8 MiB.
pub const WIDE_WINDOW_REQUESTS_MAX: usize = 128;

/// While other requests wait, a large request fails if its connection delivers fewer than this many bytes of large
/// requests within [`UPLOAD_STALL_MS`]. Chosen: one frame, in less than half of the request timeout.
pub const UPLOAD_PROGRESS_BYTES: usize = 16 << 10;
pub const UPLOAD_STALL_MS: u64 = 3_000;

/// The longest wait of a large request, even if other writes are applied meanwhile. Chosen: as [`STALL_TIMEOUT_MS`].
pub const LARGE_REQUEST_WAIT_MS: u64 = 120_000;

/// Delay between resuming reads on a socket and serving its large requests, so that a cancellation that waited in the
/// socket is seen first. Chosen: a few event-loop iterations, also of an I/O worker.
pub const CANCELLATION_GRACE_MS: u64 = 20;

/// Tokens up to this length do not count towards [`CONNECTION_INPUT_MAX_BYTES`]: the call's own state is as large.
pub const TOKEN_BYTES_FREE: usize = 512;

/// Maximum number of pending renewals on one keep-alive stream, such as those behind an expired lease. At the limit,
/// the stream is paused. Chosen: a client renews each lease only once per third of its TTL.
pub const KEEP_ALIVE_QUEUE_MAX: usize = 1_024;

/// Maximum number of lease keys whose permissions are checked for keep-alives in one iteration. Each keep-alive counts
/// as one more key. The remaining keep-alives wait for the next iteration. Chosen: one to two milliseconds.
pub const KEEP_ALIVE_KEYS_PER_ITERATION: u64 = 10_000;

/// Maximum size of a Range response that is built at once. A larger one is streamed from a read view. Chosen: a page of
/// 500 Kubernetes objects is usually smaller.
pub const RANGE_AT_ONCE_BYTES: usize = 1 << 20;

/// New large reads are rejected while this many responses are being streamed. Each buffers up to
/// [`STREAM_OUTPUT_MAX_BYTES`].
pub const LARGE_RANGES_MAX: usize = 4_096;

/// The work budget of all streamed responses in one event-loop iteration, measured in output bytes: about two
/// milliseconds.
pub const ITERATION_BUDGET_BYTES: usize = 2 << 20;

/// The work budget of one read job, in the unit of [`ITERATION_BUDGET_BYTES`].
pub const READ_JOB_COST_BYTES: usize = 1 << 20;
/// The cost of forwarding a read job's result, in the unit of [`ITERATION_BUDGET_BYTES`].
pub const READ_JOB_RESULT_COST_BYTES: usize = 64 << 10;

/// An I/O worker counts as busy with this many read jobs. Together they take about as long as a long iteration of the
/// server.
pub const WORKER_BUSY_READ_JOBS: usize = 3;

/// Maximum number of unsynced watchers whose events are read on other threads at the same time. Each reads the history
/// separately, so a shared catch-up scan is cheaper for many watchers.
pub const BACKLOGS_MAX: usize = 16;

/// Maximum client input in one batch of an I/O worker. At the limit, the worker stops reading. Chosen: a few
/// milliseconds of small requests.
pub const REPORTED_BYTES_MAX: usize = 256 << 10;

/// Output that an I/O worker may send on a connection before it must tell the server: in total, and (below) for
/// streamed responses. Chosen: well below the smallest limits at which the server would wait for that report.
pub const UNREPORTED_BYTES_MAX: usize = STREAM_OUTPUT_MAX_BYTES / 4;
pub const UNREPORTED_STREAM_BYTES_MAX: usize = STREAM_OUTPUT_MIN_BYTES / 2;

/// Output up to this size is copied into the batch for an I/O worker. That is cheaper than freeing it on another
/// thread.
pub const COMMAND_COPY_BYTES_MAX: usize = 4 << 10;

/// Keys in one slice of measuring a response's length, and (below) the cost of such a slice. A key takes 100 ns.
pub const MEASURED_SLICE_KEYS: u64 = 2_048;
pub const MEASURED_SLICE_COST_BYTES: usize = 256 << 10;
/// The cost of measuring one key.
pub const STEP_COST_BYTES: usize = MEASURED_SLICE_COST_BYTES / MEASURED_SLICE_KEYS as usize;
/// The cost of a slice that sorts by value, which takes one to two microseconds per key.
pub const SORTED_SLICE_COST_BYTES: usize = ITERATION_BUDGET_BYTES;

/// The size of one slice of a streamed response.
pub const WRITTEN_SLICE_BYTES: usize = 64 << 10;

/// Events in one slice of a large watch response. Chosen: looking up an event and its previous value takes a
/// microsecond.
pub const WATCH_SLICE_EVENTS: usize = 1_024;

/// A streamed response or a backup is reset (ENHANCE_YOUR_CALM) if its client reads nothing for this long, because its
/// read view prevents the reuse of pages. Chosen: on a slow link, the kernel accepts more data only when a third of its
/// buffer is free. That can be a megabyte, which takes this long at about 10 kB/s.
pub const STALL_TIMEOUT_MS: u64 = 120_000;

/// Maximum number of reads that wait for a read index. Further reads fail with `too many requests`. Chosen: the reads
/// that one core serves in a quarter of a second.
pub const PENDING_READS_MAX: usize = 100_000;

/// Reads that are served in one iteration after their pages were loaded. Chosen: half a millisecond.
pub const LOADED_READS_PER_ITERATION: usize = 16;

/// Maximum number of proposals that wait for their commit. etcd returns `too many requests` when 5,000 committed
/// entries are not applied yet (`maxGapBetweenApplyAndCommitIndex`).
pub const PENDING_PROPOSALS_MAX: usize = 5_000 * 2;

/// An iteration that applies this many entries counts as long. Chosen: they take as long as a synced write on a fast
/// SSD.
pub const LONG_ITERATION_ENTRIES: usize = 64;

/// Overhead that etcd allows a gRPC message beyond `--max-request-bytes` (`grpcOverheadBytes`).
pub const GRPC_OVERHEAD_BYTES: usize = 512 << 10;

/// Maximum number of watchers in the server. Chosen: etcd has no limit, and its largest test has ten million.
pub const WATCHERS_MAX: usize = 10_000_000;

/// Maximum number of queued password operations, and (below) of running ones. Chosen: somewhat more than one core
/// computes at etcd's default bcrypt cost before a client times out; and fewer than the number of blocking threads.
pub const PASSWORDS_WAITING_MAX: usize = 1_000;
pub const PASSWORDS_IN_FLIGHT_MAX: usize = 2;

/// Interval for checking the deadlines of pending calls.
pub const DEADLINE_SCAN_MS: u64 = 100;

/// Maximum size of the headers of an HTTP/1.1 request (Go's `DefaultMaxHeaderBytes`), and (below) their maximum number,
/// which Go does not limit.
pub const HTTP1_HEADER_MAX_BYTES: usize = 1 << 20;
pub const HTTP1_HEADERS_MAX: usize = 256;

/// Maximum size of the path, query, host and `Origin` header that are kept of a plain HTTP request.
pub const PLAIN_HEADER_MAX_BYTES: usize = 16 << 10;

/// Incomplete HTTP/1.1 headers up to this length are parsed whenever more arrives, so that non-HTTP input is rejected
/// early.
pub const HTTP1_HEADER_EARLY_BYTES: usize = 4 << 10;

/// Maximum unprocessed input of an HTTP/1.1 connection, other than request headers. At the limit, the connection is not
/// read.
pub const HTTP1_INPUT_MAX_BYTES: usize = 32 << 10;

/// Maximum length of a chunk-size line or a trailer line in a chunked body.
pub const HTTP1_CHUNK_LINE_MAX_BYTES: usize = 4 << 10;

/// A JSON request may be this many times larger than a gRPC message. Base64 adds a third; the rest is for field names,
/// white space and escapes.
pub const JSON_BYTES_PER_BYTE: usize = 2;

/// Maximum size of a streamed response that the gateway buffers, because it can only convert a complete message to
/// JSON. Chosen: the output limit of a connection.
pub const GATEWAY_RESPONSE_MAX_BYTES: usize = CONNECTION_OUTPUT_MAX_BYTES;

/// Maximum total size of the responses that the gateway buffers. Beyond it, calls fail with `too many requests`.
/// Chosen: two responses of the maximum size.
pub const GATEWAY_RESPONSES_MAX_BYTES: usize = 2 * GATEWAY_RESPONSE_MAX_BYTES;

/// Maximum number of lock and election calls in progress. Chosen: each needs a watcher and a few hundred bytes.
pub const LOCK_CALLS_MAX: usize = 1_000_000;

/// Maximum number of backups (`Maintenance/Snapshot`) that are sent at once. Chosen: each pins a read view, and buffers
/// up to [`STREAM_OUTPUT_MAX_BYTES`].
pub const BACKUPS_MAX: usize = 64;

/// Store data that one slice of a backup reads. Chosen: a fraction of a millisecond, and a multiple of the message
/// size.
pub const BACKUP_SLICE_BYTES: usize = 128 << 10;

/// Number of recent calls, and (below) of slowest calls, that `/debug/requests` shows. Chosen: few enough for a person
/// to read.
pub const TRACES_LAST_MAX: usize = 256;
pub const TRACES_SLOWEST_MAX: usize = 64;
