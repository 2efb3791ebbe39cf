//! Optional system calls. A seccomp filter may deny them, and a kernel or file system may lack them. ringd then works
//! without them, and logs the first failure of each together with its consequence.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

pub static MINCORE: OptionalCall = OptionalCall::new(
    "mincore",
    "all pages count as being in memory; a read from the disk delays other requests",
);
pub static MADVISE: OptionalCall = OptionalCall::new(
    "madvise",
    "pages are not loaded in the background; a read from the disk delays other requests",
);
pub static FADVISE: OptionalCall = OptionalCall::new(
    "fadvise64",
    "the page cache is trusted after a crash; reboot first if the disk has reported errors",
);
pub static FALLOCATE: OptionalCall =
    OptionalCall::new("fallocate", "files grow by writing zeros, which is slower");
pub static SYNC_FILE_RANGE: OptionalCall = OptionalCall::new(
    "sync_file_range",
    "a checkpoint reaches the disk all at once, which delays writes",
);
pub static FLOCK: OptionalCall = OptionalCall::new(
    "flock",
    "a start does not wait for the last disk writes of a process that was killed",
);
pub static IOCTL: OptionalCall =
    OptionalCall::new("ioctl", "on btrfs, new files keep copy-on-write, which needs more space");
pub static GETRUSAGE: OptionalCall =
    OptionalCall::new("getrusage", "the metric of major page faults is missing");
pub static GETIFADDRS: OptionalCall = OptionalCall::new(
    "getifaddrs",
    "the default advertise URLs do not use the address of this machine",
);

pub struct OptionalCall {
    name: &'static str,
    effect: &'static str,
    is_logged: AtomicBool,
}

impl OptionalCall {
    const fn new(name: &'static str, effect: &'static str) -> OptionalCall {
        OptionalCall { name, effect, is_logged: AtomicBool::new(false) }
    }

    /// Reports that this optional system call has failed. Only the first failure logs a warning. The caller continues
    /// without the system call.
    pub fn failed(&self, error: &io::Error) {
        if !self.is_logged.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                call = self.name,
                %error,
                effect = self.effect,
                "a system call is not available; continuing without it"
            );
        }
    }
}

/// Whether the error is one that seccomp filters return for a denied call.
pub fn is_refusal(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EPERM | libc::EACCES | libc::ENOSYS))
}
