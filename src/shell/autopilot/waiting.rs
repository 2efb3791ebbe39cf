//! Drives a process that is no member (`member::waiting`): its rounds, its listeners and its log lines.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::listen::{Listeners, Shared};
use super::round::ReportClient;
use super::volume::Directory;
use crate::autopilot::WAITING_INTERVAL_MS;
use crate::member::life::{End, Life};
use crate::member::waiting::{Reason, Step, Waiting};
use crate::shell::limits::WAITING_LOG_MS;
use crate::shell::network::listener::Bound;
use crate::shell::network::tls::Tls;
use crate::shell::runtime::clock::Clock;
use crate::shell::runtime::mailbox::lock;
use crate::shell::runtime::signals;

/// Returns once the data directory belongs to a new member of a cluster.
pub fn run(
    (life, reason): (&Life, Reason),
    directory: &mut Directory,
    (bound, tls, client): (&[Bound], &Tls, &ReportClient),
    clock: Clock,
) -> Result<(), End> {
    signals::exit_until_listening()
        .map_err(|error| End::Failed(format!("cannot install the signal handlers: {error}")))?;
    directory.lock().map_err(End::Failed)?;
    let waiting = Waiting::begin(life, reason, directory, clock.now_ms());
    let waiting = Mutex::new(waiting.map_err(|failure| End::Failed(failure.line))?);
    let shared = Arc::new(Shared { waiting, files: directory.files.clone(), clock });
    let _listeners = Listeners::start(bound, tls, &shared).map_err(End::Failed)?;
    let (mut logged, mut next_log_ms) = (String::new(), 0);
    loop {
        if let Some(end) = lock(&shared.waiting).must_end(directory) {
            return Err(end);
        }
        let round = lock(&shared.waiting).request();
        let responses = client.round(&round);
        let mut step = lock(&shared.waiting).decide(&responses, clock.now_ms());
        if let Step::CarryOut(plan) = step {
            let outcome = plan.carry_out(&life.settings, directory);
            step = lock(&shared.waiting).carried_out(outcome, clock.now_ms());
        }
        match step {
            Step::Open => return Ok(()),
            Step::End(end) => return Err(end),
            Step::Wait | Step::CarryOut(_) => {}
        }
        let status = lock(&shared.waiting).status().to_owned();
        if logged != status || next_log_ms <= clock.now_ms() {
            next_log_ms = clock.now_ms() + WAITING_LOG_MS;
            tracing::warn!(reason = status, "this process is no member of a cluster yet");
            logged = status;
        }
        std::thread::sleep(Duration::from_millis(WAITING_INTERVAL_MS));
    }
}
