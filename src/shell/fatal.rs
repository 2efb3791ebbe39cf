//! The end of the process after a failure that must not be survived.
//!
//! After a failed write or sync the page cache may claim what the disk does not hold, and a second
//! sync may succeed without having written anything. So nothing is retried and nothing is answered
//! any more: one line, and the process is gone.

use crate::shell::log::{EXIT, FATAL};
use std::fmt::Display;
use std::path::Path;

/// etcd's exit code after a fatal error.
pub const EXIT_FATAL: u8 = 1;

/// A disk operation that failed: what, where, why.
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

/// Committed data that fails its checksum: it must not be served, and cannot be repaired here.
pub fn corruption(what: &dyn Display) -> ! {
    tracing::error!(
        target: FATAL,
        error = %what,
        "the store is damaged; the member stops. Replace the member, or restore a backup"
    );
    std::process::exit(EXIT_FATAL.into())
}

/// A listening socket that the event loop cannot take.
pub fn socket(address: &str, error: &dyn Display) -> ! {
    tracing::error!(target: EXIT, address, error = %error, "cannot accept connections");
    std::process::exit(EXIT_FATAL.into())
}
