//! I/O workers (`--ringd-threads`), which serve connections on other threads, and the batches that they exchange with
//! the server.
//!
//! ```text
//!            worker.rs                                      server_side.rs, backlog.rs, remote_connection.rs
//! sockets -- HTTP/2, validation, read jobs  --- events -->  calls, permissions, state
//!                                           <- commands --
//! ```
//!
//! An I/O worker ([`IoWorker`]) handles streams, but not calls: the server decides everything about a call, with the
//! same code as for its own connections. Connections without HTTP/2 pass through as bytes.
//!
//! Both sides are state machines. Batches must arrive in order, but may be delayed. Their size is bounded: a worker
//! stops reading when its batch is full, and the server counts output as unsent until the worker reports it as sent.

mod backlog;
mod remote_connection;
mod server_side;
mod worker;

pub(crate) use backlog::Backlog;
pub(crate) use remote_connection::{Http2, Remote};
pub(crate) use server_side::Relay;
pub use worker::IoWorker;

use bytes::Bytes;

use crate::h2::{ErrorCode, Event, StreamId};
use crate::rpc::services::kv::decode::DecodedRequest;
use crate::rpc::streaming::read_job::ReadJob;
use crate::rpc::transport::backpressure::eviction::State;
use crate::rpc::{ConnId, ListenerKind};

/// A batch of connection events that an I/O worker thread sends to the main thread. It names connections by the
/// worker's IDs, not by the main thread's.
#[derive(Default)]
pub struct WorkerEvents {
    list: Vec<(ConnId, WorkerEvent)>,
    /// Bytes that the worker has received on HTTP/2 connections since the last batch, for the metrics. The main thread
    /// counts the traffic of other connections itself.
    received_bytes: usize,
    sent_bytes: usize,
    read_jobs_done: usize,
    aborts_done: usize,
    /// Whether some input was read while batches did not have to be short.
    is_unthrottled: bool,
    /// During shutdown, tells the main thread how far the I/O worker thread has got with sending. The main thread sends
    /// output to the worker in numbered batches, and this is the number of the last batch that is completely written to
    /// the sockets.
    flushed: u64,
}

enum WorkerEvent {
    Connected(ListenerKind),
    Secured(Option<String>),
    Addressed(Box<str>),
    /// Raw input of a connection that does not speak HTTP/2. The worker stops reading the connection until the main
    /// thread sends [`WorkerCommand::Read`].
    Bytes(Bytes),
    /// The worker has stopped reading an HTTP/2 connection, likewise.
    Paused,
    Http2,
    Event(Event),
    /// A KV request that the worker has already decoded. This event replaces the first DATA frame of a stream if that
    /// frame contains exactly one complete KV request.
    Request {
        stream: StreamId,
        data: Bytes,
        decoded: DecodedRequest,
        end_stream: bool,
    },
    /// This many bytes have left the connection's output queue.
    Sent(usize),
    /// The connection keeps this many sent bytes now.
    Pinned(usize),
    /// The connection's protocol holds this much memory now.
    State(State),
    /// This many bytes have left one stream's output queue.
    StreamSent(StreamId, usize),
    InputEnded,
    Closed,
}

impl WorkerEvent {
    /// Whether the event only updates a count of memory, or names the source that pays for later input. It then never waits.
    fn is_accounting(&self) -> bool {
        use WorkerEvent::{Addressed, Pinned, Secured, Sent, State, StreamSent};
        matches!(self, Sent(_) | Pinned(_) | State(_) | StreamSent(..) | Addressed(_) | Secured(_))
    }
}

/// A batch of commands from the main thread to an I/O worker thread.
#[derive(Default)]
pub struct WorkerCommands {
    list: Vec<(ConnId, WorkerCommand)>,
    /// One buffer that holds all the small pieces of output in this batch of commands, back to back. A command refers
    /// to its piece by a byte range ([`Output::Copied`]).
    copied: Vec<u8>,
    read_jobs: Vec<ReadJob>,
    number: u64,
    is_stopping: bool,
    calls_per_read: usize,
    /// Whether the server has too many open calls. A connection then pauses after each `calls_per_read`.
    is_crowded: bool,
    throttle: backlog::Throttle,
}

/// A command from the main thread to an I/O worker thread, for one of the worker's connections. The `bool` of `Headers`
/// and `Data` is the END_STREAM flag.
enum WorkerCommand {
    /// Sends the whole response of a successful unary call: the standard headers, this message, and the trailers.
    Respond(StreamId, Output),
    Headers(StreamId, Output, bool),
    Data(StreamId, Output, bool),
    Reset(StreamId, ErrorCode),
    Hold(StreamId),
    Release(StreamId),
    OpenWindow(StreamId),
    RenewSmallWindow(StreamId),
    NarrowWindows(bool),
    GoAway(&'static [u8]),
    /// Sends these raw bytes on a connection that does not speak HTTP/2.
    Bytes(Vec<u8>),
    Read(bool),
    /// The connection's input counts towards this share from now on.
    Source(u64),
    /// Drops all output, and closes the connection.
    Abort,
    Close {
        spoke_tls: bool,
    },
}

enum Output {
    Copied(std::ops::Range<usize>),
    Moved(Vec<u8>),
}
