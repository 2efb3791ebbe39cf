//! Connections on other threads (`--ringd-threads`), and the batches that pass between the threads.
//!
//! ```text
//!            front.rs                           relay.rs, proxy.rs
//! sockets -- HTTP/2, validation, errands  -- Reports -->  calls, permissions, state
//!                                        <-- Orders  --
//! ```
//!
//! A [`Front`] knows streams, but no calls: the server decides everything about a call, with the same code as for its
//! own connections. Connections without HTTP/2 pass through as bytes.
//!
//! Both sides are state machines. Batches must arrive in their order, but may take any time. Their sizes are limited: a
//! front stops reading when its batch is full, and the server counts output as waiting until the front reports it gone.

mod proxy;
mod relay;
mod worker;

pub(crate) use proxy::{Http2, Remote};
pub(crate) use relay::Relay;
pub use worker::Front;

use bytes::Bytes;

use crate::h2::{ErrorCode, Event, StreamId};
use crate::rpc::services::kv::decode::DecodedRequest;
use crate::rpc::streaming::read_job::Errand;
use crate::rpc::{ConnId, ListenerKind};

/// A batch from a front to the server. Connections have the front's IDs, in both directions.
#[derive(Default)]
pub struct Reports {
    list: Vec<(ConnId, WorkerEvent)>,
    /// The traffic of HTTP/2 connections. The server counts other traffic itself.
    received_bytes: usize,
    sent_bytes: usize,
    read_jobs_done: usize,
    /// All output up to the orders with this number has been sent.
    flushed: u64,
}

enum WorkerEvent {
    Connected(ListenerKind),
    Secured(Option<String>),
    /// Input that is not HTTP/2. The connection is not read again before [`WorkerCommand::Read`].
    Bytes(Bytes),
    Http2,
    Event(Event),
    /// The first data of a stream, if it is exactly one request for keys.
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

/// A batch from the server to a front.
#[derive(Default)]
pub struct Orders {
    list: Vec<(ConnId, WorkerCommand)>,
    /// The content of all [`Output::Copied`].
    copied: Vec<u8>,
    read_jobs: Vec<Errand>,
    number: u64,
    server_state: ServerState,
}

/// The server-wide state that each front needs.
#[derive(Clone, Copy, Default, PartialEq)]
struct ServerState {
    is_choked: bool,
    is_stopping: bool,
}

/// The flags of `Headers` and `Data` end the stream.
enum WorkerCommand {
    /// The message of a unary call that has succeeded.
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
