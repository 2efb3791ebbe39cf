//! One lane of jobs of the backup: one job at a time, and a growing pause after failures.

use std::io;

const PAUSE_MIN_MS: u64 = 250;
/// Minimum time between two log lines about failures in one lane.
const LOG_INTERVAL_MS: u64 = 60_000;

#[derive(Default)]
pub(super) struct Retry {
    is_busy: bool,
    /// Whether [`Retry::hurry`] was called since the last job began.
    is_hurried: bool,
    /// How many jobs have failed in a row, of those that have begun after the last call of [`Retry::hurry`].
    failures: u64,
    /// The pause after the last job; 0 if it has succeeded.
    pause_ms: u64,
    pause_max_ms: u64,
    next_ms: u64,
    /// The job that has failed last, until one of its kind succeeds.
    failing: Option<&'static str>,
    next_log_ms: u64,
    is_logged: bool,
}

impl Retry {
    /// Entries are retried often: the log that is kept for them has a limit.
    pub fn of_entries() -> Retry {
        Retry { pause_max_ms: 4_000, ..Retry::default() }
    }

    pub fn of_maintenance() -> Retry {
        Retry { pause_max_ms: 60_000, ..Retry::default() }
    }

    pub fn is_free(&self, now_ms: u64) -> bool {
        !self.is_busy && now_ms >= self.next_ms
    }

    /// One failure may be that of an old connection.
    pub fn is_refused(&self) -> bool {
        self.failures > 1
    }

    pub fn is_hurried(&self) -> bool {
        self.is_hurried
    }

    /// Ends the pause.
    pub fn hurry(&mut self) {
        (self.next_ms, self.pause_ms, self.is_hurried, self.failures) = (0, 0, true, 0);
    }

    pub fn begin(&mut self) {
        (self.is_busy, self.is_hurried) = (true, false);
    }

    /// Ends the job that has tried to do `action`.
    pub fn end(&mut self, action: &'static str, error: Option<&io::Error>, now_ms: u64) {
        self.is_busy = false;
        self.failures = if error.is_some() && !self.is_hurried { self.failures + 1 } else { 0 };
        let Some(error) = error else {
            // Another kind of job proves little: a store may take small objects and refuse large ones.
            if self.failing.take_if(|failing| *failing == action).is_some() {
                self.pause_ms = 0;
                if std::mem::take(&mut self.is_logged) {
                    tracing::info!("the backup can {action} again");
                }
            }
            return;
        };
        self.failing = Some(action);
        self.pause_ms = (2 * self.pause_ms).clamp(PAUSE_MIN_MS, self.pause_max_ms);
        self.next_ms = if self.is_hurried { 0 } else { now_ms + self.pause_ms };
        if now_ms >= self.next_log_ms {
            (self.next_log_ms, self.is_logged) = (now_ms + LOG_INTERVAL_MS, true);
            tracing::error!(%error, "the backup cannot {action}; it keeps trying");
        }
    }
}
