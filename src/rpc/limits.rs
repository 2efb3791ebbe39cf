//! Every bound of the request layer, in one place, each with its origin.

/// Connections that the server keeps at once. Beyond it a new one is closed at once.
/// Chosen: ten times the 10,000 idle connections that the server must hold.
pub const CONNECTIONS_MAX: usize = 100_000;

/// Unary requests of one connection that wait for an answer; beyond it the connection is not read.
/// Chosen: HTTP/2 bounds the streams of a connection as well, this bounds HTTP/2's bound.
pub const CONNECTION_CALLS_MAX: usize = 4_096;

/// Bytes that wait to be sent on one HTTP/1.1 connection before it is not read any more; HTTP/2 has
/// bounds of its own. Chosen: some pages of metrics.
pub const HTTP1_OUTPUT_MAX_BYTES: usize = 1 << 20;

/// A client that has not said by then which protocol it speaks is sent away; h2 gives a handshake
/// the same time.
pub const FIRST_BYTES_TIMEOUT_MS: u64 = 10_000;

/// How often the timeouts of connections are looked at. Chosen: the shortest of them is seconds.
pub const CONNECTION_TIMEOUT_SCAN_MS: u64 = 1_000;

/// Bytes of one answer that is made in pieces (Watch, RangeStream, a large Range) that may wait in a
/// connection before its producer pauses. Chosen: one default HTTP/2 window of a Go client and its
/// successor.
pub const STREAM_OUTPUT_MAX_BYTES: usize = 512 << 10;

/// Bytes that wait in one connection, be it for the windows of its client or to be taken. From here on
/// each stream may have no more than a frame, so that some streams that are not read do not stop the
/// others. Chosen: 32 streams of the bound above.
pub const CONNECTION_OUTPUT_SOFT_BYTES: usize = 16 << 20;
pub const STREAM_OUTPUT_MIN_BYTES: usize = 16 << 10;

/// With so much output waiting, a connection begins no range, and with twice as much no other call: they wait.
pub const CONNECTION_OUTPUT_MAX_BYTES: usize = 64 << 20;

/// What such a call counts for in the turn that goes on with it, of [`ITERATION_BUDGET_BYTES`]: one that may read much, and
/// any other. Chosen: a call of the first kind can take half a millisecond, and there are eight of them in a turn.
pub const POSTPONED_READ_COST_BYTES: usize = 256 << 10;
pub const POSTPONED_COST_BYTES: usize = 16 << 10;

/// Parts of messages that one connection has sent and not completed, in protobuf or in JSON, what waits for its
/// turn or for its token, and what is kept of heads of requests. A call that goes beyond is refused; flow control
/// keeps large requests below it. Chosen: 40 requests of the largest size that etcd takes.
pub const CONNECTION_INPUT_MAX_BYTES: usize = 64 << 20;

/// Large requests of the whole server that arrive, wait for the node, or are proposed. Further ones get no window.
/// Chosen: as much arrives and as much waits as may be proposed.
pub const LARGE_REQUESTS_BYTES_MAX: usize = 48 << 20;

/// One connection's share of it. Chosen: 1 Gbit/s for a round trip of 60 ms.
pub const CONNECTION_LARGE_REQUESTS_BYTES_MAX: usize = 8 << 20;

/// The reservation for a JSON body without a length. Chosen: a few slow uploads cannot take the whole budget.
pub const UPLOAD_UNKNOWN_BYTES: usize = 1 << 20;

/// With this many large requests in the server, a connection whose requests wait gets narrow windows. Chosen: their usual
/// initial windows are 8 MiB together.
pub const WIDE_WINDOW_REQUESTS_MAX: usize = 128;

/// While others wait, a request loses its reservation if its connection sends less than this many bytes of large
/// requests in this time. Chosen: one frame; and less than half of the request timeout.
pub const UPLOAD_PROGRESS_BYTES: usize = 16 << 10;
pub const UPLOAD_STALL_MS: u64 = 3_000;

/// The longest wait of a large request, even if other writes are applied meanwhile. Chosen: as [`STALL_TIMEOUT_MS`].
pub const LARGE_REQUEST_WAIT_MS: u64 = 120_000;

/// A cancellation may wait in a socket that was not read. So large requests are served only after it has been read
/// again for so long. Chosen: some turns, also of a front.
pub const CANCELLATION_GRACE_MS: u64 = 20;

/// Tokens up to this length do not count towards [`CONNECTION_INPUT_MAX_BYTES`]: the call itself takes as much.
pub const TOKEN_BYTES_FREE: usize = 512;

/// Messages of one keep-alive stream that wait behind an expired lease; beyond it the stream is held.
/// Chosen: a client renews each lease once in a third of its time.
pub const KEEP_ALIVE_QUEUE_MAX: usize = 1_024;

/// Keys of leases that are looked at in one turn, where whoever keeps a lease alive needs a right on each of its keys;
/// each keep-alive counts for one more. Those beyond it wait for the next turn. Chosen: a millisecond or two.
pub const KEEP_ALIVE_KEYS_PER_ITERATION: u64 = 10_000;

/// A range is answered in one piece up to this size; above, its state is pinned and the answer is made
/// as the client takes it. Chosen: a page of 500 Kubernetes objects is mostly below.
pub const RANGE_AT_ONCE_BYTES: usize = 1 << 20;

/// Answers in the making, in the whole server. Each costs up to `STREAM_OUTPUT_MAX_BYTES`.
pub const LARGE_RANGES_MAX: usize = 4_096;

/// What all answers that are made in pieces may do in one turn, in bytes: about two milliseconds.
pub const ITERATION_BUDGET_BYTES: usize = 2 << 20;

/// The work budget of one errand, in the unit of [`ITERATION_BUDGET_BYTES`].
pub const READ_JOB_COST_BYTES: usize = 1 << 20;
/// Forwarding an errand's result takes this much of a turn's budget.
pub const READ_JOB_RESULT_COST_BYTES: usize = 64 << 10;

/// A front counts as busy with this many errands. They take about as long as a long turn of the server.
pub const WORKER_BUSY_READ_JOBS: usize = 3;

/// Watchers whose events are read by other threads at the same time. Each reads the history for itself; for a crowd, a
/// shared walk is less work.
pub const BACKLOGS_MAX: usize = 16;

/// Input of clients in one batch of a front. With more, it stops reading. Chosen: some milliseconds of small requests.
pub const REPORTED_BYTES_MAX: usize = 256 << 10;

/// Output that a connection of a front may have sent without telling the server: in all, and in streaming answers.
/// Chosen: well below the smallest limits that could make the server wait for this news.
pub const UNREPORTED_BYTES_MAX: usize = STREAM_OUTPUT_MAX_BYTES / 4;
pub const UNREPORTED_STREAM_BYTES_MAX: usize = STREAM_OUTPUT_MIN_BYTES / 2;

/// Output up to this size is copied into a batch for a front: it costs more to free memory on another thread.
pub const COMMAND_COPY_BYTES_MAX: usize = 4 << 10;

/// A slice of adding up lengths, and what it counts for: 100 ns a key.
pub const MEASURED_SLICE_KEYS: u64 = 2_048;
pub const MEASURED_SLICE_COST_BYTES: usize = 256 << 10;
/// One key of such a slice.
pub const STEP_COST_BYTES: usize = MEASURED_SLICE_COST_BYTES / MEASURED_SLICE_KEYS as usize;
/// What a slice counts for that compares values, which takes a microsecond or two a key.
pub const SORTED_SLICE_COST_BYTES: usize = ITERATION_BUDGET_BYTES;

/// A slice of an answer.
pub const WRITTEN_SLICE_BYTES: usize = 64 << 10;

/// Events in a slice of a watch response that is too large for one piece. Chosen: each is looked up together with the
/// value before, which takes a microsecond.
pub const WATCH_SLICE_EVENTS: usize = 1_024;

/// A large answer or a snapshot whose client takes nothing for so long is given up (RST_STREAM with ENHANCE_YOUR_CALM):
/// it keeps pages from being used again. Chosen: for a slow link the kernel takes more only when a third of its buffer
/// is free. That may be a megabyte, for which 10 kB/s are enough.
pub const STALL_TIMEOUT_MS: u64 = 120_000;

/// Reads of the whole server that wait for their linearization point; beyond it `too many requests`.
/// Chosen: what a core answers in a quarter of a second.
pub const PENDING_READS_MAX: usize = 100_000;

/// Reads that are answered in one turn after their pages were loaded. Chosen: half a millisecond.
pub const LOADED_READS_PER_ITERATION: usize = 16;

/// Proposals that wait for their commit in the whole server; etcd's gap between committed and
/// applied entries is 5,000 (`maxGapBetweenApplyAndCommitIndex`), beyond which it answers
/// `too many requests`.
pub const PENDING_PROPOSALS_MAX: usize = 5_000 * 2;

/// A turn that applies so many entries is long. Chosen: they take as long as a synced write on a fast SSD.
pub const LONG_ITERATION_ENTRIES: usize = 64;

/// Overhead that etcd allows a gRPC message beyond `--max-request-bytes` (`grpcOverheadBytes`).
pub const GRPC_OVERHEAD_BYTES: usize = 512 << 10;

/// Watchers of the whole server. Chosen: etcd has no bound; ten million is its own largest test.
pub const WATCHERS_MAX: usize = 10_000_000;

/// Operations on passwords that wait, and how many are computed at once. Chosen: what a core computes within the
/// patience of a client at etcd's default cost, with some to spare; and fewer than there are other threads.
pub const PASSWORDS_WAITING_MAX: usize = 1_000;
pub const PASSWORDS_IN_FLIGHT_MAX: usize = 2;

/// How often deadlines of waiting calls are looked at.
pub const DEADLINE_SCAN_MS: u64 = 100;

/// An HTTP/1.1 request head, in bytes: Go's `DefaultMaxHeaderBytes`; and the number of its headers, which Go does not
/// bound.
pub const HTTP1_HEADER_MAX_BYTES: usize = 1 << 20;
pub const HTTP1_HEADERS_MAX: usize = 256;

/// The longest head that is kept of a request for an HTTP page: its path, its query and little more.
pub const PLAIN_HEADER_MAX_BYTES: usize = 16 << 10;

/// An incomplete head up to this length is parsed whenever more of it comes, so that input that is not HTTP is refused
/// soon.
pub const HTTP1_HEADER_EARLY_BYTES: usize = 4 << 10;

/// Other input of an HTTP/1.1 connection that waits to be processed. Above it, the connection is not read.
pub const HTTP1_INPUT_MAX_BYTES: usize = 32 << 10;

/// A line of the frame of a chunked body: a length, or a trailer.
pub const HTTP1_CHUNK_LINE_MAX_BYTES: usize = 4 << 10;

/// JSON that is taken for a message of a gRPC client's size. Base64 makes four bytes of three; the rest is for
/// names, white space and escapes.
pub const JSON_BYTES_PER_BYTE: usize = 2;

/// An answer of the gateway that is not made in one piece is gathered first: its JSON begins when all of it is
/// there. Chosen: as much as may wait in a connection.
pub const GATEWAY_RESPONSE_MAX_BYTES: usize = CONNECTION_OUTPUT_MAX_BYTES;

/// All such answers that are being gathered in the whole server; beyond it a call is told `too many requests`.
/// Chosen: two of the largest.
pub const GATEWAY_RESPONSES_MAX_BYTES: usize = 2 * GATEWAY_RESPONSE_MAX_BYTES;

/// Locks and elections under way in the whole server. Chosen: each keeps a watcher and some hundred bytes.
pub const LOCK_CALLS_MAX: usize = 1_000_000;

/// Snapshots that are sent at once. Chosen: each pins a state, whose pages the file keeps meanwhile, and has up to
/// `STREAM_OUTPUT_MAX_BYTES` waiting.
pub const BACKUPS_MAX: usize = 64;

/// Content that one slice of a snapshot looks at, so that a slice takes a fraction of a
/// millisecond; a multiple of a message.
pub const BACKUP_SLICE_BYTES: usize = 128 << 10;

/// Calls that `/debug/requests` shows: those that were answered last, and those that took longest.
/// Chosen: what a person looks through.
pub const TRACES_LAST_MAX: usize = 256;
pub const TRACES_SLOWEST_MAX: usize = 64;
