//! CPU time of the current thread. On a shared machine it is more reliable than wall-clock time.

use std::time::Duration;

pub fn cpu_time() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the call writes to `time` alone.
    let result = unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time) };
    assert_eq!(result, 0, "each thread has such a clock");
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}
