//! Limits how often a client may ping, and detects dead clients. Both follow grpc-go, which clients are tuned for.

use super::limits::Limits;

/// Enforces the minimum interval between client pings, by counting the pings that come too early (strikes).
///
/// The first ping after the server has sent HEADERS or DATA is always accepted, and resets that count. This allows for
/// clients that ping whenever they receive data, to measure the bandwidth-delay product.
#[derive(Debug, Default)]
pub(super) struct PingPolicy {
    last_ping_ms: Option<u64>,
    strikes: u32,
    is_next_ping_free: bool,
}

impl PingPolicy {
    /// Records that HEADERS or DATA were sent, so that the next ping is always accepted.
    #[inline]
    pub fn on_response_sent(&mut self) {
        self.is_next_ping_free = true;
    }

    /// Counts a ping from the client. Returns false if more than `ping_strikes_max` pings have come too early.
    pub fn admit(&mut self, limits: &Limits, has_streams: bool, now_ms: u64) -> bool {
        if limits.ping_min_interval_ms == 0 {
            return true;
        }
        let last_ping_ms = self.last_ping_ms.replace(now_ms);
        if std::mem::take(&mut self.is_next_ping_free) {
            self.strikes = 0;
            return true;
        }
        let interval_ms = if has_streams || limits.ping_without_stream {
            limits.ping_min_interval_ms
        } else {
            limits.ping_idle_interval_ms
        };
        if last_ping_ms.is_some_and(|last_ms| now_ms < last_ms.saturating_add(interval_ms)) {
            self.strikes += 1;
        }
        self.strikes <= limits.ping_strikes_max
    }
}

/// Decides when to ping an idle client, and when to consider it dead.
#[derive(Debug, Default)]
pub(super) struct Keepalive {
    last_read_ms: u64,
    ping_sent_ms: Option<u64>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Due {
    Nothing,
    Ping,
    /// The client counts as dead: it has sent nothing within the keepalive timeout after the server's ping.
    Gone,
}

impl Keepalive {
    #[inline]
    pub fn on_input(&mut self, now_ms: u64) {
        self.last_read_ms = now_ms;
        self.ping_sent_ms = None;
    }

    pub fn deadline_ms(&self, limits: &Limits) -> u64 {
        match self.ping_sent_ms {
            Some(sent_ms) => sent_ms.saturating_add(limits.keepalive_timeout_ms),
            None => self.last_read_ms.saturating_add(limits.keepalive_interval_ms),
        }
    }

    pub fn due(&mut self, limits: &Limits, now_ms: u64) -> Due {
        if now_ms < self.deadline_ms(limits) {
            return Due::Nothing;
        }
        if self.ping_sent_ms.is_some() {
            return Due::Gone;
        }
        self.ping_sent_ms = Some(now_ms);
        Due::Ping
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admitted(has_streams: bool, pings_ms: &[u64]) -> Vec<bool> {
        let mut policy = PingPolicy::default();
        let limits = Limits::default();
        pings_ms.iter().map(|&now_ms| policy.admit(&limits, has_streams, now_ms)).collect()
    }

    #[test]
    fn third_ping_that_violates_the_minimum_interval_is_rejected() {
        assert_eq!(admitted(true, &[0, 1, 2, 3]), [true, true, true, false]);
        assert_eq!(admitted(true, &[0, 5_000, 10_000, 15_000, 20_000]), [true; 5]);
        assert_eq!(admitted(false, &[0, 5_000, 10_000, 15_000]), [true, true, true, false]);
    }

    #[test]
    fn early_pings_are_forgiven_after_the_server_sends_a_response() {
        let mut policy = PingPolicy::default();
        let limits = Limits::default();
        for round in 0..100 {
            policy.on_response_sent();
            assert!(policy.admit(&limits, true, round), "the free ping of round {round}");
            assert!(policy.admit(&limits, true, round), "first strike of round {round}");
            assert!(policy.admit(&limits, true, round), "second strike of round {round}");
        }
        assert!(!policy.admit(&limits, true, 100));
    }

    #[test]
    fn zero_ping_interval_allows_unlimited_pings() {
        let limits = Limits { ping_min_interval_ms: 0, ..Limits::default() };
        let mut policy = PingPolicy::default();
        assert!((0..1_000).all(|_| policy.admit(&limits, false, 0)));
    }

    #[test]
    fn silent_client_is_pinged_then_times_out() {
        let limits = Limits::default();
        let two_hours_ms = limits.keepalive_interval_ms;
        let mut keepalive = Keepalive::default();
        keepalive.on_input(7);
        assert_eq!(keepalive.due(&limits, 6 + two_hours_ms), Due::Nothing);
        assert_eq!(keepalive.due(&limits, 7 + two_hours_ms), Due::Ping);
        assert_eq!(keepalive.due(&limits, 8 + two_hours_ms), Due::Nothing);
        assert_eq!(keepalive.deadline_ms(&limits), 7 + two_hours_ms + 20_000);
        assert_eq!(keepalive.due(&limits, 7 + two_hours_ms + 20_000), Due::Gone);
        keepalive.on_input(8 + two_hours_ms);
        assert_eq!(keepalive.due(&limits, 9 + two_hours_ms), Due::Nothing);
    }
}
