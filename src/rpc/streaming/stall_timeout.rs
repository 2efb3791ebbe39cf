//! How long an answer that pins a state is made for a client that does not take it.
//!
//! Pages of a pinned state cannot be used again, so a client that takes nothing at all for
//! [`limits::STALL_TIMEOUT_MS`] has its stream reset with ENHANCE_YOUR_CALM, which its library calls
//! ResourceExhausted. A client that takes little is served as slowly as it likes. As long as nothing
//! waits for it, it is not the client that is slow. At its own deadline it is reset with CANCEL.

use crate::h2::ErrorCode;
use crate::rpc::limits;
use crate::rpc::transport::connection::Caller;

pub struct StallTimeout {
    /// Bytes of the answer that were given to the connection, and how many it had taken when that
    /// was last looked at.
    queued_bytes: u64,
    sent_bytes: u64,
    progress_ms: u64,
    /// The client gives up at this time.
    deadline_ms: u64,
}

impl StallTimeout {
    pub fn new(caller: Caller, now_ms: u64) -> StallTimeout {
        let deadline_ms = if caller.is_clients_deadline { caller.deadline_ms } else { u64::MAX };
        StallTimeout { queued_bytes: 0, sent_bytes: 0, progress_ms: now_ms, deadline_ms }
    }

    /// For a stream that has no deadline of its own.
    pub fn endless(now_ms: u64) -> StallTimeout {
        StallTimeout { queued_bytes: 0, sent_bytes: 0, progress_ms: now_ms, deadline_ms: u64::MAX }
    }

    /// Counts bytes that were queued on the connection. Returns true if they are the first.
    pub fn record_queued(&mut self, bytes: usize) -> bool {
        self.queued_bytes += bytes as u64;
        bytes > 0 && self.queued_bytes == bytes as u64
    }

    pub fn has_started(&self) -> bool {
        self.queued_bytes > 0
    }

    /// Why the stream is to be reset, if it is: the client takes nothing, or has no use for the answer any more.
    /// `queued`: what of the answer waits in the connection.
    pub fn reset_code(&mut self, queued: usize, now_ms: u64) -> Option<ErrorCode> {
        let sent_bytes = self.queued_bytes.saturating_sub(queued as u64);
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
