//! Turns a panic of the crate `object_store` into an error message. It panics on some malformed settings and responses.

use std::cell::Cell;
use std::sync::Once;
use std::time::Duration;

use crate::redact;

const FAILED_LOG_INTERVAL: Duration = Duration::from_secs(600);

/// A panic of the client stops either the calling thread or the whole process.
#[derive(Clone, Copy)]
pub(super) enum Stops {
    /// The member serves on. The age of its backup rises, which raises the alert.
    Thread,
    Process,
}

thread_local! {
    /// Set while this thread is within a call of the client.
    static STOPS: Cell<Option<Stops>> = const { Cell::new(None) };
}

/// Runs `work`, which calls the client.
pub(super) fn guard<T>(stops: Stops, work: impl FnOnce() -> T) -> T {
    static HOOK: Once = Once::new();
    HOOK.call_once(set_hook);
    STOPS.set(Some(stops));
    let result = work();
    STOPS.set(None);
    result
}

/// A panic aborts the process once the hook returns, so the hook does not return.
fn set_hook() {
    let usual = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let error = panic.payload_as_str().unwrap_or_default();
        match STOPS.get() {
            None => usual(panic),
            Some(Stops::Process) => {
                let error = redact::message(error);
                eprintln!("Error: the backup's client has failed; check its settings: {error}");
                std::process::exit(libc::EXIT_FAILURE)
            }
            Some(Stops::Thread) => loop {
                tracing::error!(
                    error,
                    "the backup's client has failed; check its settings, and restart this member"
                );
                std::thread::sleep(FAILED_LOG_INTERVAL);
            },
        }
    }));
}
