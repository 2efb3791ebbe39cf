//! Connects to the first endpoint that completes a handshake.
//!
//! Endpoints are dialled in order. The next one is dialled as soon as the previous one fails or stays silent for a
//! short time, so a frozen member delays a command only by that time.

use std::sync::atomic::Ordering;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use super::link::Link;
use super::{Settings, WAIT_MAX};

/// How long an endpoint gets for its handshake before the next endpoint is dialled in parallel.
const HEAD_START: Duration = Duration::from_millis(100);
/// Default timeout of one connection attempt, used if `Settings::dial_timeout` is zero. gRPC has the same default.
const ATTEMPT_MAX: Duration = Duration::from_secs(20);

/// Dials each endpoint at most once, starting at index `first`. Returns the first connection that succeeds and the
/// index of its endpoint. `on_failure` is called with the endpoint and the reason of each failed attempt.
pub(super) fn race(
    settings: &Settings,
    first: usize,
    until: Option<Instant>,
    on_failure: &mut dyn FnMut(String),
) -> Option<(usize, Link)> {
    let count = settings.endpoints.len();
    let mut waiting = (first..first + count).map(|index| index % count).peekable();
    let (sender, results) = channel();
    let (mut open, mut next_start) = (0, Instant::now());
    while open > 0 || waiting.peek().is_some() {
        if settings.stop.load(Ordering::Relaxed) {
            return None;
        }
        let now = Instant::now();
        if let Some(index) = waiting.next_if(|_| now >= next_start) {
            let limit = now + attempt_timeout(settings);
            let deadline = until.map_or(limit, |until| until.min(limit));
            let (settings, sender) = (settings.clone(), sender.clone());
            // The thread of a slower endpoint ends at its deadline at the latest, and closes its connection.
            std::thread::spawn(move || {
                let link = Link::open(&settings, &settings.endpoints[index], deadline);
                let _ = sender.send((index, link));
            });
            (open, next_start) = (open + 1, now + HEAD_START);
        }
        let wait = waiting.peek().map_or(WAIT_MAX, |_| next_start.saturating_duration_since(now));
        match results.recv_timeout(wait) {
            Ok((index, Ok(link))) => return Some((index, link)),
            Ok((index, Err(reason))) => {
                on_failure(format!("{}: {reason}", settings.endpoints[index].text));
                // After a failure, the next endpoint need not wait for the head start to end.
                (open, next_start) = (open - 1, now);
            }
            // A DNS lookup has no timeout of its own, so stop waiting for it.
            Err(_) if until.is_some_and(|until| now >= until + WAIT_MAX) => return None,
            Err(_) => {}
        }
    }
    None
}

/// Timeout of one connection attempt.
pub(crate) fn attempt_timeout(settings: &Settings) -> Duration {
    if settings.dial_timeout.is_zero() { ATTEMPT_MAX } else { settings.dial_timeout }
}
