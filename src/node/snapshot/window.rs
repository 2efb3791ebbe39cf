//! The flow-control window of a snapshot transfer: how many unacknowledged bytes may be in flight.
//!
//! A long round trip needs a large window. With a short round trip, a large window would only fill network queues and
//! delay client writes. So the window grows while acknowledgements take little longer than the fastest one. It grows
//! more slowly as the delay rises, and shrinks above `SNAPSHOT_QUEUE_MS`. This is LEDBAT (RFC 6817), using the
//! transfer's acknowledgements to measure the delay.

use crate::node::Node;
use crate::node::limits::{
    SNAPSHOT_IDLE_TIMEOUT_MS, SNAPSHOT_QUEUE_MS, SNAPSHOT_WINDOW_BYTES, SNAPSHOT_WINDOW_BYTES_MAX,
};
use crate::raft::NodeId;

pub(super) struct Window {
    bytes: usize,
    /// The largest flow-control window that the receiver of the snapshot accepts, in bytes.
    max: usize,
    /// The shortest time so far between sending a snapshot chunk and receiving its acknowledgement.
    shortest_ms: u64,
    /// The time between sending the most recently acknowledged chunk and receiving its acknowledgement.
    last_ms: u64,
}

impl Default for Window {
    fn default() -> Window {
        // The window cannot grow until the receiver allows it. Version 1 of the peer protocol never does.
        let bytes = SNAPSHOT_WINDOW_BYTES;
        Window { bytes, max: bytes, shortest_ms: u64::MAX, last_ms: 0 }
    }
}

impl Window {
    pub(super) fn bytes(&self) -> u64 {
        self.bytes as u64
    }

    /// Retransmission timeout: after this long without an acknowledgement, chunks count as lost and are resent.
    pub(super) fn resend_timeout_ms(&self, heartbeat_ms: u64) -> u64 {
        // A receiver that waits for its disk acknowledges late.
        2 * heartbeat_ms + (2 * self.last_ms).min(SNAPSHOT_IDLE_TIMEOUT_MS / 4)
    }

    /// Sets the maximum window that the receiver accepts.
    pub(super) fn allow(&mut self, bytes: u64) {
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        self.max = bytes.clamp(SNAPSHOT_WINDOW_BYTES, SNAPSHOT_WINDOW_BYTES_MAX);
    }

    /// Grows or shrinks the flow-control window after an acknowledgement of `bytes` bytes, which arrived `took_ms`
    /// after they were first sent.
    pub(super) fn acknowledged(&mut self, bytes: usize, took_ms: u64) {
        self.last_ms = took_ms;
        self.shortest_ms = self.shortest_ms.min(took_ms);
        // The window changes by a quarter in a round trip at most, since the effect shows only one round trip later.
        let queued_ms = (took_ms - self.shortest_ms).min(2 * SNAPSHOT_QUEUE_MS) as usize;
        let target_ms = SNAPSHOT_QUEUE_MS as usize;
        let grown = self.bytes + bytes * target_ms.saturating_sub(queued_ms) / (4 * target_ms);
        let shrunk = bytes * queued_ms.saturating_sub(target_ms) / (4 * target_ms);
        self.bytes = grown.saturating_sub(shrunk).clamp(SNAPSHOT_WINDOW_BYTES, self.max);
    }
}

impl Node {
    /// Handles the message in which a snapshot's receiver announces the largest flow-control window that it accepts.
    pub(in crate::node) fn handle_snapshot_window(
        &mut self,
        from: NodeId,
        transfer: u64,
        bytes: u64,
    ) {
        if let Some(window) = self.snapshots.outgoing.window(from, transfer) {
            window.allow(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates 10 s of sending a snapshot over a link with the given round trip and rate. `allowed` says whether the
    /// receiver lets the flow-control window grow. Returns the throughput in bytes per millisecond, and the longest
    /// queueing delay in milliseconds.
    fn rate(allowed: bool, trip_ms: u64, line_bytes_per_ms: usize) -> (usize, usize) {
        let mut window = Window::default();
        if allowed {
            window.allow(u64::MAX);
        }
        // The send times of the chunks that are queued or in flight.
        let mut sent = std::collections::VecDeque::new();
        let (mut in_flight, mut arrived, mut longest_queue) = (0, 0, 0);
        let chunk = line_bytes_per_ms;
        for now_ms in 0..10_000 {
            while in_flight + chunk <= window.bytes {
                sent.push_back(now_ms);
                in_flight += chunk;
            }
            if sent.front().is_some_and(|at_ms| at_ms + trip_ms <= now_ms)
                && let Some(at_ms) = sent.pop_front()
            {
                in_flight -= chunk;
                window.acknowledged(chunk, now_ms - at_ms);
                if now_ms >= 5_000 {
                    arrived += chunk;
                    longest_queue = longest_queue.max((now_ms - at_ms - trip_ms) as usize);
                }
            }
        }
        (arrived / 5_000, longest_queue)
    }

    #[test]
    fn snapshot_transfer_saturates_a_high_latency_link_without_long_queues() {
        // 100 MB/s over 50 ms.
        let line = 100 << 10;
        assert!(rate(false, 50, line).0 < line / 4, "1 MiB a round trip");
        let (rate_far, queue_ms) = rate(true, 50, line);
        assert!(rate_far > line * 9 / 10, "{rate_far}");
        assert!(queue_ms <= 2 * SNAPSHOT_QUEUE_MS as usize, "{queue_ms} ms");
        let (rate_near, queue_ms) = rate(true, 1, line);
        assert!(rate_near > line * 9 / 10, "{rate_near}");
        assert!(queue_ms <= 2 * SNAPSHOT_QUEUE_MS as usize, "{queue_ms} ms");
    }
}
