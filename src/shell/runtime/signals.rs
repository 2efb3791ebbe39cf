//! SIGTERM and SIGINT as a future. The first signal requests a graceful shutdown; a second one exits immediately.

use super::net::Stream;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::low_level::{pipe, register};
use std::future::poll_fn;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

/// Exit code when a second SIGTERM or SIGINT cuts the graceful shutdown short: 128 + SIGINT, as for a killed process.
const EXIT_SECOND_SIGNAL: i32 = 130;

/// Waits for the first SIGTERM or SIGINT.
pub struct Stop {
    pipe: Stream,
}

/// Whether a SIGTERM or SIGINT has already requested a shutdown. If so, the next such signal exits the process at once.
static ASKED: AtomicBool = AtomicBool::new(false);

/// Whether [`Stop::listen`] has taken over the signals.
static LISTENS: AtomicBool = AtomicBool::new(false);

/// Makes SIGTERM and SIGINT end the process with code 0, until [`Stop::listen`] is called. The first process of a
/// container ignores signals for which it has no handler.
pub fn exit_until_listening() -> io::Result<()> {
    for signal in [SIGTERM, SIGINT] {
        let exit = || {
            if !LISTENS.load(Ordering::SeqCst) {
                signal_hook::low_level::exit(0);
            }
        };
        // SAFETY: the handler reads one atomic and calls `_exit`; both are allowed in a signal handler.
        unsafe { register(signal, exit) }?;
    }
    Ok(())
}

/// Ends the process with code 0 if a signal has asked for that, or asks from now on. The event loop must have ended.
pub fn exit_if_asked() {
    LISTENS.store(false, Ordering::SeqCst);
    if ASKED.load(Ordering::SeqCst) {
        signal_hook::low_level::exit(0);
    }
}

impl Stop {
    pub fn listen() -> io::Result<Stop> {
        // A signal handler cannot wake a task, but it can write to a socket that the loop polls.
        let (read, write) = std::os::unix::net::UnixStream::pair()?;
        for signal in [SIGTERM, SIGINT] {
            pipe::register(signal, write.try_clone()?)?;
            let again = || {
                if ASKED.swap(true, Ordering::SeqCst) {
                    signal_hook::low_level::exit(EXIT_SECOND_SIGNAL);
                }
            };
            // SAFETY: the handler touches one atomic and calls `_exit`; both are allowed in a
            // signal handler.
            unsafe { register(signal, again) }?;
        }
        LISTENS.store(true, Ordering::SeqCst);
        Ok(Stop { pipe: Stream::new(read)? })
    }

    pub async fn wait(mut self) {
        let mut byte = [0];
        // After a read error, signals can no longer be detected, so stopping is the safe choice.
        let _ = poll_fn(|context| self.pipe.poll_read(context, &mut byte)).await;
    }
}
