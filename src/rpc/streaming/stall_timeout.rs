//! The timeout for a streamed response whose client has stopped reading.
//!
//! A read view prevents the reuse of store pages. So if a client reads nothing for [`limits::STALL_TIMEOUT_MS`], its
//! stream is reset with ENHANCE_YOUR_CALM, which gRPC libraries report as ResourceExhausted. A client may read as
//! slowly as it likes, and the timeout only runs while output is queued for it. At the client's own deadline, the
//! stream is reset with CANCEL.

use crate::h2::ErrorCode;
use crate::rpc::limits;
use crate::rpc::transport::connection::Caller;

pub struct StallTimeout {
    /// Total bytes of this response that have been added to the connection's output queue so far.
    queued_bytes: u64,
    /// Total bytes of this response that had been sent to the client when progress was last checked. If the number
    /// stops growing while output is queued, the client has stopped reading.
    sent_bytes: u64,
    progress_ms: u64,
    /// The client's deadline.
    deadline_ms: u64,
}

impl StallTimeout {
    pub fn new(caller: Caller, now_ms: u64) -> StallTimeout {
        let deadline_ms = if caller.is_clients_deadline { caller.deadline_ms } else { u64::MAX };
        StallTimeout { queued_bytes: 0, sent_bytes: 0, progress_ms: now_ms, deadline_ms }
    }

    /// Creates the timeout for a stream whose client has set no deadline. It then only expires if the client stops
    /// reading.
    pub fn endless(now_ms: u64) -> StallTimeout {
        StallTimeout { queued_bytes: 0, sent_bytes: 0, progress_ms: now_ms, deadline_ms: u64::MAX }
    }

    /// Records that `bytes` more bytes of the response were added to the connection's output queue. Returns true if
    /// they are the response's first bytes.
    pub fn record_queued(&mut self, bytes: usize) -> bool {
        self.queued_bytes += bytes as u64;
        bytes > 0 && self.queued_bytes == bytes as u64
    }

    pub fn has_started(&self) -> bool {
        self.queued_bytes > 0
    }

    /// Returns the code to reset the stream with, if the client has stalled or its deadline has passed. `queued` is the
    /// stream's unsent output in bytes.
    pub fn reset_code(&mut self, queued: usize, now_ms: u64) -> Option<ErrorCode> {
        let sent_bytes = self.queued_bytes.saturating_sub(queued as u64);
        // With nothing queued, the client is waiting for the server, which is no stall.
        if sent_bytes > self.sent_bytes || queued == 0 {
            self.sent_bytes = sent_bytes;
            self.progress_ms = now_ms;
        }
        if now_ms >= self.deadline_ms {
            return Some(ErrorCode::CANCEL);
        }
        let stalls = now_ms - self.progress_ms >= limits::STALL_TIMEOUT_MS;
        stalls.then_some(ErrorCode::ENHANCE_YOUR_CALM)
    }
}
