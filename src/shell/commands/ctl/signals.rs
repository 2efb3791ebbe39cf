//! Handles SIGINT and SIGTERM for commands that must clean up before they exit.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::flag;

use crate::ctl::failure::Failure;

/// Exit code when a second SIGINT or SIGTERM ends the process at once. Shells report the same code after Ctrl-C.
const EXIT_SECOND_SIGNAL: i32 = 130;

/// A flag that is set when SIGINT or SIGTERM arrives.
#[derive(Clone)]
pub struct Signals(Arc<AtomicBool>);

impl Signals {
    /// Installs the handlers. The first signal only sets the flag; a second one exits the process.
    pub fn listen() -> Result<Signals, Failure> {
        let stop = Arc::new(AtomicBool::new(false));
        Signals::register(&stop)?;
        Ok(Signals(stop))
    }

    /// Installs handlers for SIGINT and SIGTERM. The first signal only sets the flag `stop`; a second one exits the
    /// process.
    pub fn register(stop: &Arc<AtomicBool>) -> Result<(), Failure> {
        for signal in [SIGINT, SIGTERM] {
            // The order matters: the first handler must see the flag before the second one sets it.
            flag::register_conditional_shutdown(signal, EXIT_SECOND_SIGNAL, stop.clone())
                .and_then(|_| flag::register(signal, stop.clone()))
                .map_err(|error| Failure::error(format!("signals: {error}")))?;
        }
        Ok(())
    }

    pub fn received(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}
