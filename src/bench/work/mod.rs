//! The workloads, with one file for each family of shapes.
//!
//! A workload encodes requests and updates its state from the responses. It knows nothing about connections or
//! scheduling.

mod keys;
mod kubernetes;
mod lease;
mod simple;
mod watch;

use super::options::{Options, Shape};
use super::random::Random;
use super::stats::Stats;
use super::wire::Malformed;
use crate::client::{Method, Want};
pub use watch::STAMP_BYTES;

/// Name of the operation that measures the time from a put until a watcher receives its event. It is not a request.
pub const DELIVERY: &str = "delivery";

/// Index of a slot, which has one request in flight at a time. The index also determines the slot's connection.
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
    /// Index into [`Workload::operations`].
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

/// The engine's action after a message on a long-lived stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reaction {
    Nothing,
    /// Complete this slot's request successfully.
    Completes(SlotId),
    /// Complete this slot's request as failed.
    Fails(SlotId),
    /// Send this message on the same stream.
    Send(Vec<u8>),
}

pub trait Workload {
    /// Names of the measured operations.
    fn operations(&self) -> &'static [&'static str];

    /// Builds the next prefill request, or returns `None` when the prefill is done. A failed prefill request ends the
    /// run.
    fn prepare(&mut self, draw: RequestContext<'_>) -> Option<Request>;

    /// Builds the slot's next request.
    fn next(&mut self, slot: SlotId, draw: RequestContext<'_>) -> Request;

    /// Handles a response message, if the request asked for it with `Want::Message`.
    fn handle_response(
        &mut self,
        _slot: SlotId,
        _tag: u64,
        _message: &[u8],
    ) -> Result<(), Malformed> {
        Ok(())
    }

    /// Called when the slot's request has ended, successfully or not.
    fn finished(&mut self, _slot: SlotId, _tag: u64, _is_ok: bool) {}

    /// The long-lived streams. The engine opens them after the prefill and reopens them if they are lost.
    fn streams(&self) -> &[LongStream] {
        &[]
    }

    /// Writes the first message of a newly opened stream. Returns false if there is none.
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

    /// Whether all streams are established, so that the load can begin.
    fn is_set_up(&self) -> bool {
        true
    }

    /// If a periodic message is due, writes it and returns the index of its stream.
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
        Shape::Put => Box::new(simple::Put::new(options)),
        Shape::Range => Box::new(simple::Range::new(options)),
        Shape::Txn => Box::new(simple::Txn::new(options)),
        Shape::Mixed => Box::new(simple::Mixed::new(options)),
        Shape::Watch => Box::new(watch::Watch::new(options)),
        Shape::Lease => Box::new(lease::Leases::new(options)),
        Shape::Kubernetes => Box::new(kubernetes::Kubernetes::new(options)),
    }
}
