//! Checks that io_uring is available and permitted before glommio starts.
//!
//! glommio exits or panics if an opcode is missing. With this check, the operator instead gets one line with the cause
//! and the remedy. The messages are a pure function of the kernel's response, so each can be tested on any kernel.

use crate::shell::limits::MEMLOCK_MIN_BYTES;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

pub(super) const IORING_SETUP_IOPOLL: u32 = 1;
const IORING_REGISTER_PROBE: libc::c_uint = 8;
const IO_URING_OP_SUPPORTED: u16 = 1;
const PROBE_OPS: usize = 256;

/// The opcodes that glommio needs, with their numbers and names in `enum io_uring_op`. The newest are `OP_SEND` and
/// `OP_RECV` from Linux 5.6; glommio itself requires 5.8.
const NEEDED: [(usize, &str); 23] = [
    (0, "NOP"),
    (1, "READV"),
    (2, "WRITEV"),
    (3, "FSYNC"),
    (4, "READ_FIXED"),
    (5, "WRITE_FIXED"),
    (6, "POLL_ADD"),
    (7, "POLL_REMOVE"),
    (9, "SENDMSG"),
    (10, "RECVMSG"),
    (11, "TIMEOUT"),
    (12, "TIMEOUT_REMOVE"),
    (13, "ACCEPT"),
    (15, "LINK_TIMEOUT"),
    (16, "CONNECT"),
    (17, "FALLOCATE"),
    (18, "OPENAT"),
    (19, "CLOSE"),
    (21, "STATX"),
    (22, "READ"),
    (23, "WRITE"),
    (26, "SEND"),
    (27, "RECV"),
];

/// System settings that help to explain an io_uring error.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemInfo<'a> {
    /// `/proc/sys/kernel/io_uring_disabled`, where the kernel has it (6.6 and later).
    pub sysctl_disabled: Option<u32>,
    /// The kernel release, as printed by `uname -r`.
    pub kernel: &'a str,
    /// Soft limit of RLIMIT_MEMLOCK in bytes, after it was raised as far as allowed.
    pub memlock_bytes: u64,
}

/// The kernel's `struct io_uring_params`, the argument of `io_uring_setup`. Only `flags` is set here, but the size must
/// match the kernel's.
#[repr(C)]
pub(super) struct Params {
    sq_entries: u32,
    cq_entries: u32,
    pub(super) flags: u32,
    rest: [u32; 27],
}
const _: () = assert!(size_of::<Params>() == 120);

/// The kernel's `struct io_uring_probe_op`, which says whether one io_uring opcode is supported.
#[repr(C)]
#[derive(Clone, Copy)]
struct ProbeOp {
    op: u8,
    reserved: u8,
    flags: u16,
    reserved2: u32,
}

/// The kernel's `struct io_uring_probe`, in which `IORING_REGISTER_PROBE` returns the supported io_uring opcodes.
#[repr(C)]
struct Probe {
    last_op: u8,
    ops_len: u8,
    reserved: u16,
    reserved2: [u32; 3],
    ops: [ProbeOp; PROBE_OPS],
}
const _: () = assert!(size_of::<Probe>() == 16 + 8 * PROBE_OPS);

/// Checks that io_uring is usable, by creating the kinds of rings that the glommio runtime will need. The error is a
/// one-line explanation.
pub fn check() -> Result<(), String> {
    let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let system = SystemInfo {
        sysctl_disabled: std::fs::read_to_string("/proc/sys/kernel/io_uring_disabled")
            .ok()
            .and_then(|text| text.trim().parse().ok()),
        kernel: kernel.trim(),
        memlock_bytes: soft_limit(libc::RLIMIT_MEMLOCK),
    };
    // glommio refuses to start below this limit, even on kernels that would create the rings.
    if system.memlock_bytes < MEMLOCK_MIN_BYTES {
        return Err(explain_setup(libc::ENOMEM, &system));
    }
    let ring = setup(0).map_err(|error| explain_error(&error, &system))?;
    let missing = missing_operations(&ring).map_err(|error| explain_error(&error, &system))?;
    if !missing.is_empty() {
        return Err(explain_missing(&missing, &system));
    }
    enter(&ring).map_err(|error| explain_error(&error, &system))?;
    // glommio also creates a polled ring, whether or not a device can use it.
    setup(IORING_SETUP_IOPOLL).map_err(|error| explain_error(&error, &system))?;
    Ok(())
}

fn explain_error(error: &io::Error, system: &SystemInfo<'_>) -> String {
    explain_setup(error.raw_os_error().unwrap_or(0), system)
}

/// Builds the message for an errno from `io_uring_setup` or from querying the supported opcodes. The message names the
/// cause and a remedy.
pub fn explain_setup(errno: i32, found: &SystemInfo<'_>) -> String {
    let reason = match (errno, found.sysctl_disabled) {
        (libc::EPERM, Some(2)) => {
            "the sysctl kernel.io_uring_disabled is 2 (off for everyone); set it to 0: \
             sysctl -w kernel.io_uring_disabled=0"
                .to_owned()
        }
        (libc::EPERM, Some(1)) => {
            "the sysctl kernel.io_uring_disabled is 1 (privileged processes only); set it to 0, or \
             put this user into the group of kernel.io_uring_group"
                .to_owned()
        }
        (libc::EPERM | libc::EACCES, _) => {
            "a seccomp profile or security module forbids it, as the default profile of Docker and \
             containerd does; run the container with a profile that allows io_uring_setup, \
             io_uring_enter and io_uring_register"
                .to_owned()
        }
        (libc::ENOSYS, _) => format!(
            "this kernel ({}) has no io_uring; Linux 5.8 or later with CONFIG_IO_URING is needed \
             (some sandboxes answer the same)",
            found.kernel
        ),
        (libc::EINVAL, _) => {
            format!("this kernel ({}) is too old; Linux 5.8 or later is needed", found.kernel)
        }
        (libc::ENOMEM, _) => format!(
            "the limit of locked memory (RLIMIT_MEMLOCK) is {} KiB and cannot be raised; allow at \
             least {} KiB: ulimit -l, LimitMEMLOCK= of systemd, or --ulimit memlock= of Docker",
            found.memlock_bytes >> 10,
            MEMLOCK_MIN_BYTES >> 10
        ),
        (libc::EMFILE | libc::ENFILE, _) => {
            "no file descriptors are left; raise the limit: ulimit -n".to_owned()
        }
        (other, _) => format!("the kernel answers: {}", io::Error::from_raw_os_error(other)),
    };
    format!("io_uring cannot be used: {reason}")
}

/// The error message for a kernel whose io_uring lacks required opcodes.
pub fn explain_missing(missing: &[&str], found: &SystemInfo<'_>) -> String {
    format!(
        "io_uring cannot be used: this kernel ({}) is too old, it lacks {}; Linux 5.8 or later is \
         needed",
        found.kernel,
        missing.join(", ")
    )
}

fn setup(flags: u32) -> io::Result<OwnedFd> {
    let mut params = Params { sq_entries: 0, cq_entries: 0, flags, rest: [0; 27] };
    // SAFETY: the kernel only accesses `params`, which has the expected size and outlives the call. The returned
    // descriptor is new and has no other owner.
    unsafe {
        let fd = libc::syscall(libc::SYS_io_uring_setup, 4u32, &raw mut params);
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(OwnedFd::from_raw_fd(fd as i32))
    }
}

/// Checks that `io_uring_enter` is permitted, by calling it on an empty ring. A seccomp profile may allow
/// `io_uring_setup` but deny this call.
fn enter(ring: &OwnedFd) -> io::Result<()> {
    let no_mask = std::ptr::null::<libc::sigset_t>();
    // SAFETY: nothing is submitted or awaited, and no memory is passed.
    let answer =
        unsafe { libc::syscall(libc::SYS_io_uring_enter, ring.as_raw_fd(), 0, 0, 0, no_mask, 0) };
    if answer < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

fn missing_operations(ring: &OwnedFd) -> io::Result<Vec<&'static str>> {
    let none = ProbeOp { op: 0, reserved: 0, flags: 0, reserved2: 0 };
    let mut probe =
        Probe { last_op: 0, ops_len: 0, reserved: 0, reserved2: [0; 3], ops: [none; PROBE_OPS] };
    // SAFETY: `probe` has space for the `PROBE_OPS` entries that are announced, is zeroed as the kernel requires, and
    // outlives the call.
    let answer = unsafe {
        libc::syscall(
            libc::SYS_io_uring_register,
            ring.as_raw_fd(),
            IORING_REGISTER_PROBE,
            &raw mut probe,
            PROBE_OPS as libc::c_uint,
        )
    };
    if answer < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(NEEDED
        .iter()
        .filter(|(number, _)| {
            *number >= usize::from(probe.ops_len)
                || probe.ops.get(*number).is_none_or(|op| op.flags & IO_URING_OP_SUPPORTED == 0)
        })
        .map(|(_, name)| *name)
        .collect())
}

fn limits_of(resource: libc::__rlimit_resource_t) -> Option<libc::rlimit> {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: the kernel writes `limit`, which lives through the call.
    (unsafe { libc::getrlimit(resource, &raw mut limit) } == 0).then_some(limit)
}

/// The current soft limit of `resource`. If it cannot be read, it counts as unlimited.
pub fn soft_limit(resource: libc::__rlimit_resource_t) -> u64 {
    limits_of(resource).map_or(u64::MAX, |limit| limit.rlim_cur)
}

/// Raises the soft rlimit of `resource` to its hard limit, as Go's runtime does for file descriptors. A failure is
/// ignored: code that needs a high limit checks the actual value itself.
pub fn raise_limit(resource: libc::__rlimit_resource_t) {
    if let Some(mut limit) = limits_of(resource)
        && limit.rlim_cur < limit.rlim_max
    {
        limit.rlim_cur = limit.rlim_max;
        // SAFETY: the kernel reads `limit`, which lives through the call.
        unsafe { libc::setrlimit(resource, &raw const limit) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_io_uring_errno_has_a_one_line_explanation() {
        let plain = SystemInfo { sysctl_disabled: None, kernel: "5.4.0", memlock_bytes: 65536 };
        let sysctl = |value| SystemInfo { sysctl_disabled: Some(value), ..plain };
        let table = [
            (libc::EPERM, sysctl(2), "sysctl -w kernel.io_uring_disabled=0"),
            (libc::EPERM, sysctl(1), "kernel.io_uring_group"),
            (libc::EPERM, sysctl(0), "seccomp"),
            (libc::EPERM, plain, "seccomp"),
            (libc::EACCES, plain, "security module"),
            (libc::ENOSYS, plain, "(5.4.0) has no io_uring"),
            (libc::EINVAL, plain, "(5.4.0) is too old"),
            (libc::ENOMEM, plain, "RLIMIT_MEMLOCK) is 64 KiB"),
            (libc::EMFILE, plain, "ulimit -n"),
            (libc::EIO, plain, "the kernel answers: Input/output error"),
        ];
        for (errno, system, expected) in table {
            let line = explain_setup(errno, &system);
            assert!(line.contains(expected), "errno {errno}: {line}");
            assert!(line.starts_with("io_uring cannot be used: "), "{line}");
            assert!(!line.contains('\n'), "{line}");
        }
    }

    #[test]
    fn error_names_the_missing_io_uring_opcodes() {
        let found = SystemInfo { kernel: "5.5.1", ..SystemInfo::default() };
        let line = explain_missing(&["SEND", "RECV"], &found);
        assert!(line.contains("(5.5.1) is too old, it lacks SEND, RECV;"), "{line}");
    }

    #[test]
    fn io_uring_availability_check_passes_or_gives_a_one_line_error() {
        if let Err(line) = check() {
            assert!(line.starts_with("io_uring cannot be used: "), "{line}");
            assert!(!line.contains('\n'), "{line}");
        }
    }
}
