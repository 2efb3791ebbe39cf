//! The workloads, with one file for each family of shapes.
//!
//! A workload encodes requests and updates its state from the responses. It knows nothing about connections or
//! scheduling.

mod keys;
mod kubernetes;
mod lease;
mod pods;
mod replay;
mod shares;
mod simple;
mod watch;

use super::options::{Options, Shape};
use super::random::Random;
use super::stats::Stats;
use super::wire::Malformed;
use crate::client::{Method, Want};
pub use pods::{PODS_PREFIX, versions};
pub use shares::Shares;
pub use watch::STAMP_BYTES;

/// The name under which the report lists watch latency: the time from a put until a watcher receives its event. Unlike
/// the other measured operations, a delivery is not a request.
pub const DELIVERY: &str = "delivery";

/// The index of one of the benchmark's concurrent request senders. Each sender has at most one request in flight, and
/// always uses the same connection.
pub type SlotId = usize;

/// The inputs and the output buffer for encoding one request.
pub struct RequestContext<'a> {
    pub random: &'a mut Random,
    /// Time from which the request's latency is measured.
    pub start_ns: u64,
    /// Empty buffer that receives the encoded message.
    pub message: &'a mut Vec<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    pub via: Via,
    /// The operation under which this request's latency is recorded, as an index into [`Workload::operations`].
    pub operation: usize,
    pub want: Want,
    /// Opaque value that is passed back to the workload with the response.
    pub tag: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Via {
    /// Send the request as a unary call.
    Unary(Method),
    /// Send the request on an open stream, given by its index in [`Workload::streams`].
    Stream(usize),
}

/// A streaming call that stays open for the whole run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LongStream {
    pub method: Method,
    pub connection: usize,
}

/// The benchmark engine's next action after the workload has handled a message from a long-lived stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reaction {
    Nothing,
    /// The message received on the stream is a successful response to a request, such as a lease keep-alive. Holds the
    /// index of the concurrent sender that sent the request.
    Completes(SlotId),
    /// The message received on the stream says that a request, such as a lease keep-alive, has failed. Holds the index
    /// of the concurrent sender that sent the request.
    Fails(SlotId),
    /// The workload replies to a message that it has received on a stream. Holds the encoded reply, which the benchmark
    /// engine must send on the same stream.
    Send(Vec<u8>),
}

pub trait Workload {
    /// Names of the measured operations.
    fn operations(&self) -> &'static [&'static str];

    /// Builds the next request of the preparation phase, which creates the initial keys before measuring starts.
    /// Returns `None` when no keys are left to create. If a request of this phase fails, the run ends.
    fn prepare(&mut self, draw: RequestContext<'_>) -> Option<Request>;

    /// Whether [`Workload::next`] can build a request now. If not, a request in flight must end first.
    fn has_request(&self) -> bool {
        true
    }

    /// Builds the next request of the measured load. `slot` identifies which of the concurrent senders will send it.
    fn next(&mut self, slot: SlotId, draw: RequestContext<'_>) -> Request;

    /// Handles the encoded response to a benchmark request. It is called only for requests that were built with
    /// `Want::Message`, which asks for the content of the response.
    fn handle_response(
        &mut self,
        _slot: SlotId,
        _tag: u64,
        _message: &[u8],
    ) -> Result<(), Malformed> {
        Ok(())
    }

    /// Tells the workload that a request has ended, successfully or not. `slot` identifies which of the benchmark's
    /// concurrent senders sent the request.
    fn finished(&mut self, _slot: SlotId, _tag: u64, _is_ok: bool) {}

    /// Returns the streaming calls that must stay open for the whole run. The engine opens them once the initial keys
    /// are written, and reopens them if they are lost.
    fn streams(&self) -> &[LongStream] {
        &[]
    }

    /// Writes the first message to send on a newly opened long-lived stream. Returns false if there is no such message.
    fn open_stream(&mut self, _stream: usize, _message: &mut Vec<u8>) -> bool {
        false
    }

    fn stream_message(
        &mut self,
        _stream: usize,
        _message: &[u8],
        _now_ns: u64,
        _stats: &mut Stats,
    ) -> Result<Reaction, Malformed> {
        Ok(Reaction::Nothing)
    }

    /// Whether the workload's long-lived streams are ready (all watches are created), so that the load can begin.
    fn is_set_up(&self) -> bool {
        true
    }

    /// Lets the workload send a periodic message, such as a watch progress request. If one is due, encodes it into
    /// `message` and returns the index of the stream to send it on.
    fn timer(&mut self, _now_ns: u64, _message: &mut Vec<u8>) -> Option<usize> {
        None
    }

    fn next_timer_ns(&self) -> Option<u64> {
        None
    }

    /// Whether the workload sends no requests and only keeps its streams open.
    fn is_passive(&self) -> bool {
        false
    }

    /// Number of watch events that are expected but have not arrived.
    fn missing(&self) -> u64 {
        0
    }
}

pub fn of(options: &Options) -> Box<dyn Workload> {
    match options.shape {
        Shape::Put => match &options.writes {
            Some(writes) => Box::new(replay::Replay::new(options, writes.clone())),
            None => Box::new(simple::Put::new(options)),
        },
        Shape::Range => Box::new(simple::Range::new(options)),
        Shape::Txn => Box::new(simple::Txn::new(options)),
        Shape::Mixed => Box::new(simple::Mixed::new(options)),
        Shape::Watch => Box::new(watch::Watch::new(options)),
        Shape::Lease => Box::new(lease::Leases::new(options)),
        Shape::Kubernetes => Box::new(kubernetes::Kubernetes::new(options)),
    }
}
