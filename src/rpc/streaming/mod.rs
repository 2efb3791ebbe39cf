//! Streamed responses: responses that are too large to build at once, and are produced in slices.
//!
//! A service gives the stream of such a response to the scheduler, which advances it as far as its client reads.
//!
//! - [`large_range`], [`large_watch`]: large responses of ranges, transactions and watches. RangeStream
//!   works the same way. Backups use the same producers, but have a list of their own.
//! - [`producer`]: produces the next slices of a response, and chooses the thread for that.
//! - [`read_job`]: runs a read on another thread.
//! - [`sorts`]: limits the memory of sorted lists.
//! - [`stall_timeout`]: resets the stream of a client that has stopped reading.

pub mod large_range;
pub mod large_watch;
pub mod producer;
pub mod read_job;
pub mod sorts;
pub mod stall_timeout;

use super::Core;
use super::error::{self, RpcError};
use super::transport::connection::{Call, Connections, StreamKey};
use crate::grpc::Code;
use crate::h2::ErrorCode;

/// The state of a large response after an attempt to produce and send its next part.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SliceStatus {
    /// The response has made progress, and has more parts to send.
    More,
    /// The response cannot advance now. It waits for the client to read, for store pages to be loaded from disk, or for
    /// another thread.
    Waits,
    Finished,
}

impl Core {
    /// Ends a call whose response was streamed. `has_started` says whether its headers were sent.
    pub(crate) fn end_response(
        &mut self,
        connections: &mut Connections,
        key: StreamKey,
        has_started: bool,
        result: Result<(), RpcError>,
    ) -> SliceStatus {
        let Some((connection, stream)) = connections.touch_stream(key) else {
            return SliceStatus::Finished;
        };
        if let Some(method) = connection.forget(stream).and_then(|call| call.method()) {
            self.metrics
                .handled(method, result.as_ref().err().map_or(Code::Ok, |error| error.code));
        }
        match result {
            Err(error) if !has_started => connection.finish_unary(stream, Err(error)),
            result => connection.finish_stream(stream, result),
        }
        SliceStatus::Finished
    }

    /// Fails the unfinished large range and watch responses after a Raft snapshot was installed, because the version of
    /// the store that they were reading is gone.
    pub(crate) fn end_large_responses(&mut self, connections: &mut Connections) {
        for key in Vec::from_iter(self.scheduler.streams.keys()) {
            let Some((connection, stream)) = connections.stream(key) else { continue };
            match connection.calls.get(&stream) {
                Some(Call::LargeRange(_)) => {
                    self.end_large_range(connections, key, error::LEADER_CHANGED);
                }
                Some(Call::Watch(call)) if call.long.is_some() => {
                    self.reset_watch(connections, key, error::LEADER_CHANGED.code);
                }
                // A RangeStream keeps no read view between its slices, so it can continue.
                _ => {}
            }
        }
    }
}

/// Chooses the RST_STREAM code for a read that fails in the middle of a response message. Trailers cannot carry the
/// error there, because grpc-go would report it as `Internal`.
///
/// `Unavailable` becomes REFUSED_STREAM, which clients report as `Unavailable`. Clients may retry a refused stream
/// automatically, so never use this function for a write.
fn reset_code_for_read(code: Code) -> ErrorCode {
    if code == Code::Unavailable { ErrorCode::REFUSED_STREAM } else { ErrorCode::INTERNAL_ERROR }
}
