//! I/O workers (`--ringd-threads`), which serve connections on other threads, and the batches that they exchange with
//! the server.
//!
//! ```text
//!            worker.rs                                      server_side.rs, remote_connection.rs
//! sockets -- HTTP/2, validation, read jobs  --- events -->  calls, permissions, state
//!                                           <- commands --
//! ```
//!
//! An I/O worker ([`IoWorker`]) handles streams, but not calls: the server decides everything about a call, with the same
//! code as for its own connections. Connections without HTTP/2 pass through as bytes.
//!
//! Both sides are state machines. Batches must arrive in order, but may be delayed. Their size is bounded: a worker
//! stops reading when its batch is full, and the server counts output as unsent until the worker reports it as sent.

mod remote_connection;
mod server_side;
mod worker;

pub(crate) use remote_connection::{Http2, Remote};
pub(crate) use server_side::Relay;
pub use worker::IoWorker;

use bytes::Bytes;

use crate::h2::{ErrorCode, Event, StreamId};
use crate::rpc::services::kv::decode::DecodedRequest;
use crate::rpc::streaming::read_job::ReadJob;
use crate::rpc::{ConnId, ListenerKind};

/// A batch of events from an I/O worker to the server. Batches in both directions use the worker's connection IDs.
#[derive(Default)]
pub struct WorkerEvents {
    list: Vec<(ConnId, WorkerEvent)>,
    /// The traffic of HTTP/2 connections. The server counts other traffic itself.
    received_bytes: usize,
    sent_bytes: usize,
    read_jobs_done: usize,
    /// The output of all command batches up to this sequence number has been sent.
    flushed: u64,
}

enum WorkerEvent {
    Connected(ListenerKind),
    Secured(Option<String>),
    /// Input that is not HTTP/2. The connection is not read again before [`WorkerCommand::Read`].
    Bytes(Bytes),
    Http2,
    Event(Event),
    /// The first DATA frame of a stream, if it contains exactly one KV request.
    Request {
        stream: StreamId,
        data: Bytes,
        decoded: DecodedRequest,
        end_stream: bool,
    },
    /// This many bytes have left the connection's output queue.
    Sent(usize),
    /// This many bytes have left one stream's output queue.
    StreamSent(StreamId, usize),
    InputEnded,
    Closed,
}

/// A batch of commands from the server to an I/O worker.
#[derive(Default)]
pub struct WorkerCommands {
    list: Vec<(ConnId, WorkerCommand)>,
    /// The content of all [`Output::Copied`].
    copied: Vec<u8>,
    read_jobs: Vec<ReadJob>,
    number: u64,
    server_state: ServerState,
}

/// The server-wide state that each I/O worker needs.
#[derive(Clone, Copy, Default, PartialEq)]
struct ServerState {
    is_choked: bool,
    is_stopping: bool,
}

/// A command for one connection of an I/O worker. The `bool` of `Headers` and `Data` is END_STREAM.
enum WorkerCommand {
    /// The response message of a successful unary call.
    Respond(StreamId, Output),
    Headers(StreamId, Output, bool),
    Data(StreamId, Output, bool),
    Reset(StreamId, ErrorCode),
    Hold(StreamId),
    Release(StreamId),
    OpenWindow(StreamId),
    NarrowWindows(bool),
    GoAway(&'static [u8]),
    /// Output that is not HTTP/2.
    Bytes(Vec<u8>),
    Read(bool),
    Close {
        spoke_tls: bool,
    },
}

enum Output {
    Copied(std::ops::Range<usize>),
    Moved(Vec<u8>),
}
