//! Decides when requests are sent and which of them are measured.
//!
//! *Closed loop*: a slot sends its next request as soon as it gets a response. *Open loop*: request n is due at n /
//! rate, regardless of earlier requests, and its latency is measured from that time. A server that stalls for one
//! second at 1,000 requests/s therefore yields 1,000 slow samples, half of them above 500 ms, not just one per request
//! in flight.
//!
//! This module handles only counts and times (in nanoseconds), not the requests themselves.

/// The condition on which a benchmark run stops sending requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Until {
    /// Stop this many nanoseconds after the warm-up.
    Duration(u64),
    /// Stop after this many requests, not counting the warm-up.
    Total(u64),
}

#[derive(Clone, Debug)]
pub struct Schedule {
    rate_per_second: Option<f64>,
    start_ns: u64,
    /// End of the warm-up. Requests that are due earlier are not measured.
    measured_from_ns: u64,
    until: Until,
    issued: u64,
    issued_measured: u64,
}

/// A request to be sent now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Due {
    /// Time from which the request's latency is measured.
    pub start_ns: u64,
    pub is_measured: bool,
}

impl Schedule {
    pub fn new(
        rate_per_second: Option<f64>,
        start_ns: u64,
        warmup_ns: u64,
        until: Until,
    ) -> Schedule {
        let measured_from_ns = start_ns + warmup_ns;
        Schedule {
            rate_per_second,
            start_ns,
            measured_from_ns,
            until,
            issued: 0,
            issued_measured: 0,
        }
    }

    pub fn measured_from_ns(&self) -> u64 {
        self.measured_from_ns
    }

    /// Returns the timing of the next benchmark request if that request is due, and counts it as sent. Call this only
    /// when a connection has room for another request.
    #[inline]
    pub fn take(&mut self, now_ns: u64) -> Option<Due> {
        let start_ns = self.next_start_ns(now_ns);
        if start_ns > now_ns || self.ends_before(start_ns) {
            return None;
        }
        // The due time decides, so a warm-up request that is sent late is still not measured.
        let is_measured = start_ns >= self.measured_from_ns;
        self.issued += 1;
        self.issued_measured += u64::from(is_measured);
        Some(Due { start_ns, is_measured })
    }

    /// Whether the benchmark run has no more requests to send. With `--rate`, this stays false after the run's end time
    /// as long as overdue requests remain.
    pub fn is_over(&self, now_ns: u64) -> bool {
        self.ends_before(self.next_start_ns(now_ns))
    }

    /// Time at which the next request is due. `None` without a fixed rate: a request is then sent whenever an earlier
    /// one ends.
    pub fn next_due_ns(&self) -> Option<u64> {
        self.rate_per_second.map(|_| self.next_start_ns(0))
    }

    /// The time at which the benchmark stops sending requests. `None` if the run is limited by a number of requests
    /// instead of a duration.
    pub fn end_ns(&self) -> Option<u64> {
        match self.until {
            Until::Duration(duration_ns) => Some(self.measured_from_ns + duration_ns),
            Until::Total(_) => None,
        }
    }

    /// Number of requests that are due according to the fixed rate but have not been sent. 0 without a fixed rate.
    pub fn late(&self, now_ns: u64) -> u64 {
        let Some(rate) = self.rate_per_second else { return 0 };
        let until_ns = self.end_ns().map_or(now_ns, |end_ns| end_ns.min(now_ns));
        let since_ns = until_ns.saturating_sub(self.start_ns) as f64;
        // Round up, because request 0 is due at the very start.
        let due = (since_ns * rate / 1e9).ceil() as u64;
        let due = match self.until {
            Until::Total(total) => due.min(self.issued + (total - self.issued_measured)),
            Until::Duration(_) => due,
        };
        due.saturating_sub(self.issued)
    }

    fn next_start_ns(&self, now_ns: u64) -> u64 {
        match self.rate_per_second {
            // Compute from the count instead of adding intervals, so that rounding errors do not accumulate.
            Some(rate) => self.start_ns + (self.issued as f64 * 1e9 / rate) as u64,
            None => now_ns,
        }
    }

    fn ends_before(&self, start_ns: u64) -> bool {
        match self.until {
            Until::Duration(duration_ns) => start_ns >= self.measured_from_ns + duration_ns,
            Until::Total(total) => self.issued_measured >= total,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    #[test]
    fn without_a_rate_requests_are_sent_immediately_until_the_run_ends() {
        let mut schedule = Schedule::new(None, 100, 50, Until::Duration(200));
        assert_eq!(schedule.take(100), Some(Due { start_ns: 100, is_measured: false }));
        assert_eq!(schedule.take(150), Some(Due { start_ns: 150, is_measured: true }));
        assert_eq!(schedule.take(349), Some(Due { start_ns: 349, is_measured: true }));
        assert_eq!(schedule.take(350), None);
        assert!(schedule.is_over(350) && !schedule.is_over(349));
        assert_eq!((schedule.late(350), schedule.next_due_ns()), (0, None));
    }

    #[test]
    fn open_loop_keeps_its_rate_and_sends_overdue_requests() {
        let mut schedule = Schedule::new(Some(1_000.0), 5 * MS, 2 * MS, Until::Duration(4 * MS));
        assert_eq!(schedule.take(4 * MS), None);
        assert_eq!(schedule.take(5 * MS), Some(Due { start_ns: 5 * MS, is_measured: false }));
        assert_eq!(schedule.take(5 * MS), None);
        assert_eq!(schedule.next_due_ns(), Some(6 * MS));
        // No slot was free until now: all requests are overdue, and each is measured from its due time.
        assert_eq!(schedule.late(30 * MS), 5);
        let starts: Vec<_> = std::iter::from_fn(|| schedule.take(30 * MS)).collect();
        let expected = [(6, false), (7, true), (8, true), (9, true), (10, true)];
        let expected = expected.map(|(ms, is_measured)| Due { start_ns: ms * MS, is_measured });
        assert_eq!(starts, expected);
        assert!(schedule.is_over(30 * MS));
        assert_eq!(schedule.late(30 * MS), 0);
    }

    #[test]
    fn warm_up_requests_do_not_count_towards_the_request_total() {
        let mut schedule = Schedule::new(Some(1_000.0), 0, 2 * MS, Until::Total(3));
        let taken: Vec<_> = std::iter::from_fn(|| schedule.take(60 * MS)).collect();
        assert_eq!(taken.len(), 5);
        assert_eq!(taken.iter().filter(|due| due.is_measured).count(), 3);
        assert!(schedule.is_over(0));
        let mut schedule = Schedule::new(None, 0, 0, Until::Total(2));
        assert!(schedule.take(1).is_some() && schedule.take(1).is_some());
        assert_eq!(schedule.take(1), None);
    }
}
