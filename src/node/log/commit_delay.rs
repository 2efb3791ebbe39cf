//! Commit delay: decides whether the next log write begins immediately, or waits for the clients that just got a
//! response to send again. An immediate write starts before the previous write's entries are applied, so that the disk
//! works meanwhile.
//!
//! Clients that send a new request as soon as they get a response split into two groups: while one group is written,
//! the other queues up. Each client then waits for two writes, and each write carries half of what it could. So after a
//! write that completes many requests, the next write is delayed until those clients have sent again.
//!
//! The delay pays off only if the new requests arrive and are processed in less time than a write takes, because two
//! groups keep the disk busy during processing and a single group does not. So the delay is limited to that time. A
//! delay that reaches the limit counts as a loss, and the next writes begin immediately, with exponential backoff. A
//! request that finds the disk idle, with no responses just sent, is written immediately.
//!
//! This module knows nothing about the log or the disk except how long a write takes. Times are in microseconds.

/// Minimum number of pending requests at which the next WAL write is delayed to batch more of them. With fewer
/// requests, one write per request is just as fast.
const OPEN_MIN: usize = 8;
/// Threshold, in sixteenths, for ending the wait for more requests before a WAL write. With 14, the wait ends when
/// 14/16 as many requests are pending as at the end of the previous write. Most clients have then sent their next
/// request.
const ENOUGH_OF_16: usize = 14;
/// Maximum time that the next WAL write waits for new requests after the previous responses were sent. A client on a
/// busy machine needs about this long to send its next request.
const WAIT_MAX_US: u64 = 1_000;
/// Maximum time that the disk may stay idle while the next WAL write waits for more requests. The unit is a quarter of
/// the average duration of a write.
const PAUSE_MAX_QUARTERS: u64 = 3;
/// The latest WAL write has a weight of 1/2^`AVERAGE_SHIFT` in the moving average of write durations.
const AVERAGE_SHIFT: u32 = 3;
/// Maximum exponent of the backoff from commit delays (waits for more requests before a WAL write). Each consecutive
/// delay that times out doubles the number of following writes that begin without a delay, up to 2^`SKIP_SHIFT_MAX`.
const SKIP_SHIFT_MAX: u32 = 6;

#[derive(Debug, Default)]
pub struct CommitDelay {
    state: State,
    /// Moving average of the duration of a WAL write, in microseconds.
    write_us: u64,
    /// Number of consecutive commit delays that timed out before enough new requests had arrived.
    losses: u32,
    /// Number of upcoming WAL writes that begin without a commit delay, as a backoff after a delay has timed out.
    skips: u32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Free,
    /// A WAL write completed at `done_us`, but the responses to its requests are not sent yet. `open` is the number of
    /// requests that were pending at `done_us`.
    Responding {
        open: usize,
        done_us: u64,
    },
    Waiting {
        open: usize,
        until_us: u64,
    },
}

impl CommitDelay {
    /// Records a completed WAL write that took `took_us`. `open` is the number of pending requests, including the
    /// requests in that write.
    pub fn written(&mut self, took_us: u64, open: usize, now_us: u64) {
        let kept_us = self.write_us - (self.write_us >> AVERAGE_SHIFT);
        self.write_us = kept_us + (took_us >> AVERAGE_SHIFT);
        self.state = State::Free;
        if open < OPEN_MIN {
            return;
        }
        match self.skips.checked_sub(1) {
            Some(fewer) => self.skips = fewer,
            None => self.state = State::Responding { open, done_us: now_us },
        }
    }

    pub(super) fn write_us(&self) -> u64 {
        self.write_us
    }

    /// Whether the next WAL write may begin now, instead of waiting for more requests. `open` is the number of pending
    /// requests.
    pub fn may_begin(&mut self, open: usize, now_us: u64) -> bool {
        let (before, until_us) = match self.state {
            State::Free => return true,
            // The time limit starts only when the responses are sent, because clients cannot send again before that.
            State::Responding { open, .. } => (open, u64::MAX),
            State::Waiting { open, until_us } => (open, until_us),
        };
        if open * 16 >= before * ENOUGH_OF_16 {
            self.losses = 0;
        } else if now_us >= until_us {
            self.losses += 1;
            // These clients do not send again at once, so further delays would probably be wasted too.
            self.skips = 1 << self.losses.min(SKIP_SHIFT_MAX);
        } else {
            return false;
        }
        self.state = State::Free;
        true
    }

    /// Records that the responses for the last WAL write were sent. Returns for how many microseconds at most the next
    /// write waits for new requests, or `None` if it does not wait.
    pub fn answered(&mut self, now_us: u64) -> Option<u64> {
        let State::Responding { open, done_us } = self.state else { return None };
        // The pause counts from the end of the write: the disk has also been idle while the responses were sent.
        let last_us = done_us.saturating_add(self.write_us * PAUSE_MAX_QUARTERS / 4);
        let until_us = last_us.min(now_us.saturating_add(WAIT_MAX_US));
        self.state = State::Waiting { open, until_us };
        Some(until_us.saturating_sub(now_us))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a `CommitDelay` that has measured WAL writes of two milliseconds on average.
    fn slow() -> CommitDelay {
        let mut commit_delay = CommitDelay::default();
        for _ in 0..100 {
            commit_delay.written(2_000, 1, 0);
        }
        commit_delay
    }

    #[test]
    fn single_client_gets_no_commit_delay() {
        let mut commit_delay = slow();
        for _ in 0..100 {
            assert!(commit_delay.may_begin(1, 0));
            commit_delay.written(2_000, 1, 0);
            assert!(commit_delay.may_begin(0, 0));
            assert_eq!(commit_delay.answered(0), None);
        }
    }

    #[test]
    fn commit_delay_ends_when_most_clients_have_sent_their_next_request() {
        let mut commit_delay = slow();
        for _ in 0..100 {
            commit_delay.written(2_000, 200, 0);
            assert!(
                !commit_delay.may_begin(100, 0),
                "half have arrived, and the rest have no response yet"
            );
            let wait_us = commit_delay.answered(50).unwrap();
            assert!((900..=WAIT_MAX_US).contains(&wait_us), "{wait_us}");
            assert!(!commit_delay.may_begin(170, 60));
            assert!(commit_delay.may_begin(175, 70));
            assert!(commit_delay.may_begin(1, 70), "the delay has ended");
        }
    }

    #[test]
    fn commit_delay_backs_off_when_clients_send_no_further_requests() {
        let mut commit_delay = slow();
        let mut waits = 0;
        for _ in 0..1_000 {
            commit_delay.written(2_000, 20, 0);
            if let Some(wait_us) = commit_delay.answered(0) {
                waits += 1;
                assert!(!commit_delay.may_begin(10, wait_us - 1));
                assert!(commit_delay.may_begin(10, wait_us));
            }
        }
        assert!((10..40).contains(&waits), "{waits} delays timed out");
        // The clients send again promptly now, so soon each write waits for them.
        let mut waits = 0;
        for _ in 0..200 {
            commit_delay.written(2_000, 20, 0);
            if commit_delay.answered(0).is_some() {
                waits += 1;
                assert!(commit_delay.may_begin(20, 10));
            }
        }
        assert!(waits > 100, "{waits}");
    }

    #[test]
    fn no_commit_delay_while_requests_wait_for_the_quorum() {
        // The local write is done but the quorum is not reached, so all requests stay pending.
        let mut commit_delay = slow();
        commit_delay.written(2_000, 200, 0);
        assert!(commit_delay.may_begin(200, 0));
    }

    #[test]
    fn commit_delay_is_shorter_than_an_average_wal_write() {
        let mut commit_delay = slow();
        commit_delay.written(2_000, 1_000, 5_000);
        assert!(!commit_delay.may_begin(500, 5_000));
        // Sending the responses took longer than a delay could gain.
        assert_eq!(commit_delay.answered(6_500), Some(0));
        assert!(commit_delay.may_begin(510, 6_500));
        let mut fast = CommitDelay::default();
        for _ in 0..100 {
            fast.written(80, 100, 0);
            assert!(fast.answered(0).is_none_or(|wait_us| wait_us < 80));
            fast.may_begin(100, 0);
        }
    }
}
