//! The system calls of glommio's rings.
//!
//! glommio bundles the C library liburing, which makes all its system calls through the four functions of one object
//! file. This module defines the same four, so the linker leaves that file out. If a later liburing needs a fifth, the
//! link fails.

use std::ffi::{c_int, c_uint, c_void};
use std::io;

use super::uring::Params;

/// The `io_uring_setup` flag, available since Linux 5.19, that defers completions until the thread next enters the
/// kernel. Without it, another CPU interrupts the thread for each packet.
const IORING_SETUP_COOP_TASKRUN: u32 = 1 << 8;
/// Size of the kernel's signal mask.
const SIGSET_BYTES: c_int = 8;

/// Creates a ring with `flags` plus `COOP_TASKRUN`. Retries without that flag if the kernel does not support it.
fn set_up_cooperatively(flags: u32, mut set_up: impl FnMut(u32) -> c_int) -> c_int {
    let made = set_up(flags | IORING_SETUP_COOP_TASKRUN);
    let is_refused = made < 0 && io::Error::last_os_error().raw_os_error() == Some(libc::EINVAL);
    if is_refused { set_up(flags) } else { made }
}

/// Adds the flag `COOP_TASKRUN` to each new ring, because glommio has no option for ring flags.
#[unsafe(no_mangle)]
// SAFETY: only liburing calls this, with the contract of the system call.
unsafe extern "C" fn __sys_io_uring_setup(entries: c_uint, params: *mut Params) -> c_int {
    // SAFETY: liburing passes parameters that outlive the call and are not aliased.
    unsafe {
        set_up_cooperatively((*params).flags, |flags| {
            (*params).flags = flags;
            libc::syscall(libc::SYS_io_uring_setup, entries, params) as c_int
        })
    }
}

#[unsafe(no_mangle)]
// SAFETY: only liburing calls this, with the contract of the system call.
unsafe extern "C" fn __sys_io_uring_register(
    ring: c_int,
    opcode: c_uint,
    args: *const c_void,
    count: c_uint,
) -> c_int {
    // SAFETY: the arguments are passed on unchanged.
    unsafe { libc::syscall(libc::SYS_io_uring_register, ring, opcode, args, count) as c_int }
}

#[unsafe(no_mangle)]
// SAFETY: only liburing calls this, with the contract of the system call.
unsafe extern "C" fn __sys_io_uring_enter(
    ring: c_int,
    submit: c_uint,
    wait_for: c_uint,
    flags: c_uint,
    mask: *const c_void,
) -> c_int {
    // SAFETY: `mask` is null or a signal mask.
    unsafe { __sys_io_uring_enter2(ring, submit, wait_for, flags, mask, SIGSET_BYTES) }
}

#[unsafe(no_mangle)]
// SAFETY: only liburing calls this, with the contract of the system call.
unsafe extern "C" fn __sys_io_uring_enter2(
    ring: c_int,
    submit: c_uint,
    wait_for: c_uint,
    flags: c_uint,
    arg: *const c_void,
    arg_bytes: c_int,
) -> c_int {
    let arg_bytes = arg_bytes as usize;
    // SAFETY: the arguments are passed on unchanged.
    unsafe {
        libc::syscall(libc::SYS_io_uring_enter, ring, submit, wait_for, flags, arg, arg_bytes)
            as c_int
    }
}

#[cfg(test)]
mod tests {
    use super::super::uring::IORING_SETUP_IOPOLL;
    use super::*;

    #[test]
    fn io_uring_setup_retries_without_an_unsupported_flag() {
        let asked = |refused: u32| {
            let mut all = Vec::new();
            let made = set_up_cooperatively(IORING_SETUP_IOPOLL, |flags| {
                all.push(flags);
                if flags & refused == 0 {
                    return 7;
                }
                // SAFETY: `errno` is thread-local.
                unsafe { *libc::__errno_location() = libc::EINVAL };
                -1
            });
            (made, all)
        };
        assert_eq!(asked(0), (7, vec![0x101]));
        assert_eq!(asked(IORING_SETUP_COOP_TASKRUN), (7, vec![0x101, 1]));
        assert_eq!(asked(IORING_SETUP_IOPOLL), (-1, vec![0x101, 1]));
    }
}
