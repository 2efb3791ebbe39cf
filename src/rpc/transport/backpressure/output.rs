//! Output backpressure: how much more a connection may queue until its client reads.
//!
//! Each connection has limits of its own. While all together have more than their share of the memory budget, these limits
//! shrink towards an equal share of that. So the connections with the most output slow down, and the others do not.

use std::rc::Rc;

use crate::h2::StreamId;
use crate::rpc::limits::{self, CONNECTION_OUTPUT_MAX_BYTES, CONNECTION_OUTPUT_SOFT_BYTES};
use crate::rpc::scheduler::Class;
use crate::rpc::transport::connection::Connection;

/// Amounts of unsent output on one connection.
struct Limits {
    /// From here on, each stream may queue only one frame.
    soft: usize,
    /// From here on, no range is read.
    scan: usize,
    /// From here on, no key is read, and no stream gets more output.
    hard: usize,
}

impl Connection {
    /// Returns the unsent output and its limits, and updates the total of all connections.
    #[inline]
    fn output(&mut self) -> (usize, Limits) {
        let queued = self.count_output();
        // Otherwise the output of other connections would replace that which a stalled worker has not freed.
        if self.awaits_worker() {
            return (queued, Limits { soft: limits::STREAM_OUTPUT_MIN_BYTES, scan: 0, hard: 0 });
        }
        let share = self.output.fair_share().unwrap_or(usize::MAX);
        let scan = share.clamp(limits::OUTPUT_SHARE_MIN_BYTES, CONNECTION_OUTPUT_MAX_BYTES);
        let soft = share.clamp(limits::STREAM_OUTPUT_MIN_BYTES, CONNECTION_OUTPUT_SOFT_BYTES);
        // This limit also stops the streams that their client does read, so it shrinks later.
        let hard = self.output.fair_share_of(2).unwrap_or(usize::MAX);
        let hard = hard.clamp(2 * limits::OUTPUT_SHARE_MIN_BYTES, CONNECTION_OUTPUT_MAX_BYTES);
        let soft = if self.is_crowded() { limits::STREAM_OUTPUT_MIN_BYTES } else { soft };
        (queued, Limits { soft, scan, hard })
    }

    /// Whether the connection's I/O worker must first free the output of closed connections.
    #[inline]
    pub(crate) fn awaits_worker(&self) -> bool {
        self.remote.as_ref().is_some_and(|it| it.awaits_aborts())
    }

    #[inline]
    fn is_crowded(&self) -> bool {
        self.output.total() > limits::OUTPUT_CROWDED_BYTES
    }

    /// Whether more than `bytes` of the `queued` output belong to calls that have ended. So a watch that the client does not
    /// read is left out.
    #[cold]
    fn has_unread_replies(&mut self, queued: usize, bytes: usize) -> bool {
        if queued <= bytes {
            return false;
        }
        let streams = Vec::from_iter(self.calls.keys().copied());
        queued > bytes + streams.into_iter().map(|it| self.queued(it)).sum::<usize>()
    }

    /// Updates this connection's part of all unsent output, and returns it.
    #[inline]
    pub(crate) fn count_output(&mut self) -> usize {
        // An I/O worker reports sent bytes only in steps, so even an idle connection seems to have some.
        let unreported = if self.remote.is_some() { limits::UNREPORTED_BYTES_MAX } else { 0 };
        let queued = self.queued_total().saturating_sub(unreported);
        let at_worker = self.remote.as_ref().map_or(0, |it| it.pinned_bytes);
        let pinned = self.own_h2().map_or(at_worker, |it| it.pinned_bytes());
        self.output.set(queued + pinned);
        queued
    }

    /// Whether a call of `class` must wait until the client has read some output. Calls other than reads usually have
    /// short responses, so a client that reads its lists slowly can still write.
    #[inline]
    pub(crate) fn is_full_for(&mut self, class: Class) -> bool {
        if self.large_responses.bytes() > limits::LARGE_RESPONSES_SHARE_MIN_BYTES
            && self.large_responses.is_beyond_fair_share()
        {
            return true;
        }
        let (queued, limits) = self.output();
        if matches!(class, Class::Read | Class::Scan)
            && self.is_crowded()
            && self.has_unread_replies(queued, 2 * limits::STREAM_OUTPUT_MIN_BYTES)
        {
            return true;
        }
        match class {
            Class::Scan | Class::Usage | Class::History => queued >= limits.scan,
            Class::Read => queued >= limits.hard,
            _ => queued >= 2 * limits.hard,
        }
    }

    /// Whether the requests of a watch or keep-alive stream must wait until the client has read some of their responses.
    pub(crate) fn has_unread_responses(&mut self, stream: StreamId) -> bool {
        let queued = self.queued(stream);
        queued >= limits::STREAM_RESPONSES_MAX_BYTES
            || (queued >= limits::STREAM_OUTPUT_MIN_BYTES && self.is_full_for(Class::Other))
    }

    /// The number of bytes that may still be added to a stream's output queue. The allowance shrinks as the unsent
    /// output of the whole connection grows.
    pub fn free_capacity(&mut self, stream: StreamId) -> usize {
        // Each running read job may add a full stream's worth of output. One reference is the connection's own.
        let reserved = (Rc::strong_count(&self.reservations) - 1) * limits::STREAM_OUTPUT_MAX_BYTES;
        let (queued, Limits { soft, hard, .. }) = self.output();
        let max = match queued + reserved {
            waiting if waiting < soft => limits::STREAM_OUTPUT_MAX_BYTES.min(soft),
            waiting if waiting < hard => limits::STREAM_OUTPUT_MIN_BYTES,
            _ => 0,
        };
        max.saturating_sub(self.queued(stream))
    }

    /// Limits a message whose size the server can choose. It is unlimited while all output is within its share of the budget.
    pub(crate) fn message_bytes_max(&mut self) -> usize {
        let (_, Limits { soft, .. }) = self.output();
        self.output.fair_share().map_or(usize::MAX, |_| soft)
    }

    /// Maximum size in bytes of a response that may now be built in one piece; a larger one must be streamed.
    pub fn at_once(&mut self) -> usize {
        let (queued, Limits { soft, .. }) = self.output();
        if queued < soft {
            limits::RANGE_AT_ONCE_BYTES.min(soft)
        } else {
            limits::STREAM_OUTPUT_MIN_BYTES
        }
    }
}
