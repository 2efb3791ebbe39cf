//! Streamed responses: responses that are too large to build at once, and are produced in slices.

pub mod large_range;
pub mod large_watch;
pub mod producer;
pub mod read_job;
pub mod stall_timeout;

use super::error::{self, RpcError};
use super::transport::connection::{Call, Connections, StreamKey};
use super::{Core, limits};
use crate::grpc::Code;
use crate::h2::ErrorCode;

/// What a turn of an answer that is made in pieces has come to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fed {
    /// There is more to make.
    More,
    /// The connection takes no more at the moment, pages are being loaded, or another thread is at work.
    Waits,
    IsOver,
}

impl Core {
    /// Answers that are made in pieces get one after the other, in turns, until all have done what a turn
    /// allows or wait for their connections. Those that had no turn are first in the next.
    pub(crate) fn feed_streams(&mut self, connections: &mut Connections) {
        let mut budget = limits::PIECES_PER_TURN_BYTES;
        // How many in a row have nothing to do at the moment.
        let mut waiting = 0;
        while budget > 0 && waiting < self.kv.streaming.len() {
            let Some(key) = self.kv.streaming.pop_front() else { break };
            let Some((connection, stream)) = connections.stream(key) else { continue };
            let fed = match connection.calls.get(&stream) {
                Some(Call::LargeRange(_)) => self.feed_large_range(connections, key, &mut budget),
                Some(Call::Watch(_)) => self.feed_long_response(connections, key, &mut budget),
                _ => self.feed_stream(connections, key, &mut budget),
            };
            waiting = if fed == Fed::Waits { waiting + 1 } else { 0 };
            if fed != Fed::IsOver {
                self.kv.streaming.push_back(key);
            }
        }
        self.kv.is_behind = waiting < self.kv.streaming.len();
    }

    /// Ends a call whose answer was made in slices. `has_started`: its headers were sent.
    pub(crate) fn end_answer(
        &mut self,
        connections: &mut Connections,
        key: StreamKey,
        has_started: bool,
        result: Result<(), RpcError>,
    ) -> Fed {
        let Some((connection, stream)) = connections.touch_stream(key) else { return Fed::IsOver };
        if let Some(method) = connection.forget(stream).and_then(|call| call.method()) {
            self.metrics
                .handled(method, result.as_ref().err().map_or(Code::Ok, |error| error.code));
        }
        match result {
            Err(error) if !has_started => connection.finish_unary(stream, Err(error)),
            result => connection.finish_stream(stream, result),
        }
        Fed::IsOver
    }

    /// The store has been replaced, and with it what was pinned.
    pub(crate) fn end_large_ranges(&mut self, connections: &mut Connections) {
        for key in std::mem::take(&mut self.kv.streaming) {
            let Some((connection, stream)) = connections.stream(key) else { continue };
            match connection.calls.get(&stream) {
                Some(Call::LargeRange(_)) => {
                    self.end_large_range(connections, key, error::LEADER_CHANGED);
                }
                Some(Call::Watch(_)) => {
                    self.break_off_watch(connections, key, error::LEADER_CHANGED.code);
                }
                _ => self.kv.streaming.push_back(key),
            }
        }
    }
}

/// The reset that ends a read within a message, where grpc-go would take any trailers for `Internal`. Clients turn
/// REFUSED_STREAM into `Unavailable`. They may also repeat the call without asking, so a write must never get it.
fn reset_of_read(code: Code) -> ErrorCode {
    if code == Code::Unavailable { ErrorCode::REFUSED_STREAM } else { ErrorCode::INTERNAL_ERROR }
}
