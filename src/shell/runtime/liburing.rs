//! The system calls of glommio's rings.
//!
//! glommio bundles the C library liburing, which makes all its system calls through the four functions of one object
//! file. This module defines the same four, so the linker leaves that file out. If a later liburing needs a fifth, the
//! link fails.

use std::ffi::{c_int, c_uint, c_void};
use std::io;

use super::parking;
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
// SAFETY: the symbol takes the place of liburing's own, and has the same signature and contract.
#[unsafe(no_mangle)]
unsafe extern "C" fn __sys_io_uring_setup(entries: c_uint, params: *mut Params) -> c_int {
    // SAFETY: liburing passes parameters that outlive the call and are not aliased.
    unsafe {
        set_up_cooperatively((*params).flags, |flags| {
            (*params).flags = flags;
            libc::syscall(libc::SYS_io_uring_setup, entries, params) as c_int
        })
    }
}

// SAFETY: the symbol takes the place of liburing's own, and has the same signature and contract.
#[unsafe(no_mangle)]
unsafe extern "C" fn __sys_io_uring_register(
    ring: c_int,
    opcode: c_uint,
    args: *const c_void,
    count: c_uint,
) -> c_int {
    // SAFETY: the arguments are passed on unchanged.
    unsafe { libc::syscall(libc::SYS_io_uring_register, ring, opcode, args, count) as c_int }
}

// SAFETY: the symbol takes the place of liburing's own, and has the same signature and contract.
#[unsafe(no_mangle)]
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

/// Ends a wait that would leave tasks runnable as a signal would, after which glommio begins its next turn.
// SAFETY: the symbol takes the place of liburing's own, and has the same signature and contract.
#[unsafe(no_mangle)]
unsafe extern "C" fn __sys_io_uring_enter2(
    ring: c_int,
    submit: c_uint,
    wait_for: c_uint,
    flags: c_uint,
    arg: *const c_void,
    arg_bytes: c_int,
) -> c_int {
    if !parking::may_sleep() && wait_for > 0 {
        // SAFETY: `errno` is thread-local.
        unsafe { *libc::__errno_location() = libc::EINTR };
        return -1;
    }
    let arg_bytes = arg_bytes as usize;
    // SAFETY: the arguments are passed on unchanged.
    let result = unsafe {
        libc::syscall(libc::SYS_io_uring_enter, ring, submit, wait_for, flags, arg, arg_bytes)
    };
    #[cfg(test)]
    tests::pause_if_due();
    result as c_int
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;
    use crate::config::Io;
    use crate::shell::limits::PREEMPT_TIMER;
    use crate::shell::runtime::uring::IORING_SETUP_IOPOLL;
    use crate::shell::runtime::{Loop, blocking, sleep};

    thread_local! {
        /// The number of calls of `io_uring_enter` that this thread makes before the one after which it pauses.
        static CALLS_BEFORE_PAUSE: Cell<Option<usize>> = const { Cell::new(None) };
    }

    pub(super) fn pause_if_due() {
        let left = CALLS_BEFORE_PAUSE.get();
        CALLS_BEFORE_PAUSE.set(left.and_then(|left| left.checked_sub(1)));
        if left == Some(0) {
            std::thread::sleep(3 * PREEMPT_TIMER);
        }
    }

    /// A member hung for ever at its start when it lost the processor at the beginning of its first time slice. The
    /// same could happen in any later turn, so this pauses after each system call of a short run in turn.
    #[test]
    fn loop_goes_on_after_a_pause_at_any_system_call() {
        for calls in 0.. {
            let (sender, ended) = mpsc::channel();
            std::thread::spawn(move || {
                let event_loop = Loop::make(Io::Uring).unwrap();
                CALLS_BEFORE_PAUSE.set(Some(calls));
                event_loop.run(async {
                    sleep(Duration::from_millis(1)).await;
                    blocking(|| Ok(())).await.unwrap();
                    sleep(Duration::from_millis(1)).await;
                });
                sender.send(CALLS_BEFORE_PAUSE.get().is_none())
            });
            match ended.recv_timeout(Duration::from_secs(30)) {
                Ok(true) => {}
                Ok(false) => break,
                Err(error) => panic!("pause after {calls} calls: {error}"),
            }
        }
    }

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
