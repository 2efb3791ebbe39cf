//! Monotonic and wall clocks. The layers below the shell receive the time as a plain number.

use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use crate::node::{Stopwatch, Uptime};

/// A monotonic clock that counts from the start of the server.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    started: Instant,
    raw_started_ms: i64,
}

impl Clock {
    pub fn start() -> Clock {
        Clock { started: Instant::now(), raw_started_ms: raw_ms() }
    }

    pub fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Microseconds since the server started, for latency measurements.
    pub fn now_us(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// How far this clock, which has just shown `now_ms`, is ahead of the hardware's. NTP adjusts its speed.
    pub(crate) fn slewed_ms(&self, now_ms: u64) -> i64 {
        now_ms as i64 - (raw_ms() - self.raw_started_ms)
    }

    /// Time left until `at_ms`, or zero if it has passed. After sleeping this long, `now_ms()` is at least `at_ms`.
    pub fn until(&self, at_ms: u64) -> Duration {
        Duration::from_millis(at_ms).saturating_sub(self.started.elapsed())
    }
}

/// Milliseconds of the monotonic clock that nothing adjusts.
fn raw_ms() -> i64 {
    read_ms(libc::CLOCK_MONOTONIC_RAW)
}

/// The time since the boot, including the time in which the machine was suspended.
pub(crate) fn uptime() -> Uptime {
    static BOOT: LazyLock<u32> = LazyLock::new(|| {
        // Each time namespace can have another uptime.
        let offsets = std::fs::read("/proc/self/timens_offsets").unwrap_or_default();
        let id = std::fs::read("/proc/sys/kernel/random/boot_id");
        id.map_or(0, |id| crc32c::crc32c(&[id, offsets].concat()))
    });
    Uptime { boot: *BOOT, ms: read_ms(libc::CLOCK_BOOTTIME).try_into().unwrap_or(0) }
}

pub(crate) fn stopwatch() -> Stopwatch {
    Stopwatch::new(
        || read_ns(libc::CLOCK_MONOTONIC) as u64,
        || read_ns(libc::CLOCK_MONOTONIC_COARSE) as u64,
    )
}

fn read_ms(clock: libc::clockid_t) -> i64 {
    read_ns(clock) / 1_000_000
}

fn read_ns(clock: libc::clockid_t) -> i64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer is valid for the call. It cannot fail, because Linux has had these clocks since 2.6.39.
    unsafe { libc::clock_gettime(clock, &mut time) };
    time.tv_sec * 1_000_000_000 + time.tv_nsec
}

/// Wall-clock milliseconds since the Unix epoch. Used for ids that must differ across restarts and for external
/// timestamps. Never used for timers, because this clock can jump.
pub fn unix_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_left_until_a_past_deadline_is_zero() {
        let clock = Clock::start();
        assert_eq!(clock.until(0), Duration::ZERO);
        assert!(clock.until(clock.now_ms() + 60_000) > Duration::from_secs(1));
    }
}
