//! Exits the process after an unrecoverable failure.
//!
//! After a failed write or sync, the page cache may hold data that is not on disk, and a second sync may succeed
//! without writing anything. So nothing is retried and no more responses are sent: the process logs one line and exits.

use crate::member::life::DAMAGE_REMEDY;
use crate::shell::log::{EXIT, FATAL};
use std::fmt::Display;
use std::path::Path;

/// etcd's exit code after a fatal error.
pub const EXIT_FATAL: u8 = 1;

/// Logs a failed disk operation and exits.
pub fn disk(operation: &str, path: &Path, offset: Option<u64>, error: &dyn Display) -> ! {
    match offset {
        Some(offset) => tracing::error!(
            target: EXIT,
            operation,
            path = %path.display(),
            offset,
            error = %error,
            "disk operation failed; the member stops, because the content of the disk is now unknown"
        ),
        None => tracing::error!(
            target: EXIT,
            operation,
            path = %path.display(),
            error = %error,
            "disk operation failed; the member stops, because the content of the disk is now unknown"
        ),
    }
    std::process::exit(EXIT_FATAL.into())
}

/// Logs that committed data failed its checksum, and exits. Such data must not be served.
pub fn corruption(what: &dyn Display) -> ! {
    tracing::error!(
        target: FATAL,
        error = %what,
        "the store is damaged; the member stops. {DAMAGE_REMEDY}"
    );
    std::process::exit(EXIT_FATAL.into())
}

/// Logs that a listener could not be registered with the event loop, and exits.
pub fn socket(address: &str, error: &dyn Display) -> ! {
    tracing::error!(target: EXIT, address, error = %error, "cannot accept connections");
    std::process::exit(EXIT_FATAL.into())
}
