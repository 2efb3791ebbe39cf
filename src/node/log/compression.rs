//! Decides when this member compresses its store and its log.
//!
//! Nothing is compressed below the cluster level `version::COMPRESSION`, so that a member can still return to an earlier
//! release. From that level on, large values in the store are always compressed. The log is compressed only while its
//! disk limits the writes: on a fast disk, that would cost more time than it saves.

use crate::node::Node;
use crate::version;

/// The period over which the log's disk is measured, in microseconds. Cloud disks and cgroups enforce their limits in
/// slices of about 100 ms, so the period must be longer.
const PERIOD_US: u64 = 250_000;
/// A disk counts as slow if it writes fewer bytes per microsecond than this (250 MB/s) while it is busy. lz4 is at
/// least five times as fast.
const SLOW_BYTES_PER_US: u64 = 250;
/// Minimum size in bytes of an entry that counts as large. Smaller entries gain too little from compression, because
/// their cost is in the CPU and not in the disk.
const LARGE_ENTRY_BYTES: usize = 1_024;
/// Minimum rate of large entries, in bytes per microsecond (8 MB/s), at which the log is compressed. Below it, a disk
/// is busy with syncs and not with bytes.
const LARGE_BYTES_PER_US_MIN: u64 = 8;
/// Minimum average size in bytes of a log write at which the log is compressed. A slow disk needs less than a millisecond
/// for a smaller write, so its duration is that of the sync, or of a busy event loop that notices its end late.
const WRITE_BYTES_MIN: u64 = 64 << 10;
/// How long the log stays compressed after its disk was last found slow. Compression relieves the disk, which then
/// looks fast.
const HOLD_US: u64 = 60_000_000;

#[derive(Default)]
pub(in crate::node) struct Compression {
    /// The value of `--ringd-compression`.
    is_enabled: bool,
    /// The log is compressed up to this time. `None` until its disk is first found slow.
    log_until_us: Option<u64>,
    period: Period,
}

/// Measurements of the log since `began_us`.
#[derive(Default)]
struct Period {
    began_us: u64,
    /// The total duration of the log writes.
    busy_us: u64,
    writes: u64,
    written_bytes: u64,
    /// The bytes of the large entries that were appended, before compression.
    large_bytes: u64,
}

impl Compression {
    pub(in crate::node) fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    pub(in crate::node) fn entry_appended(&mut self, bytes: usize) {
        if bytes >= LARGE_ENTRY_BYTES {
            self.period.large_bytes += bytes as u64;
        }
    }

    pub(in crate::node) fn write_issued(&mut self, bytes: usize) {
        self.period.writes += 1;
        self.period.written_bytes += bytes as u64;
    }

    /// Records a finished log write. Returns whether the next batches should be compressed.
    fn write_done(&mut self, took_us: u64, now_us: u64) -> bool {
        self.period.busy_us += took_us;
        let Period { began_us, busy_us, writes, written_bytes, large_bytes } = self.period;
        let period_us = now_us.saturating_sub(began_us);
        if period_us >= PERIOD_US {
            let is_limit = busy_us >= period_us / 2 && written_bytes / SLOW_BYTES_PER_US < busy_us;
            let is_large = large_bytes / LARGE_BYTES_PER_US_MIN >= period_us
                && written_bytes >= writes * WRITE_BYTES_MIN;
            if is_limit && is_large {
                self.log_until_us = self.log_until_us.max(Some(now_us.saturating_add(HOLD_US)));
            }
            self.period = Period { began_us: now_us, ..Period::default() };
        }
        self.log_until_us.is_some_and(|until_us| now_us <= until_us)
    }
}

impl Node {
    /// Turns compression of the store and the log on or off (`--ringd-compression`). It is off at first. Data that is
    /// already compressed stays readable.
    pub fn set_compression(&mut self, is_enabled: bool) {
        self.log.compression.is_enabled = is_enabled;
    }

    /// Makes this member compress its log whenever it may, however fast the disk is. For tests.
    pub fn assume_slow_log(&mut self) {
        self.log.compression.log_until_us = Some(u64::MAX);
    }

    pub(in crate::node) fn may_compress(&self) -> bool {
        self.log.compression.is_enabled && self.applier.level >= version::COMPRESSION
    }

    /// Decides, after a log write that took `took_us`, whether the next batches are compressed.
    pub(in crate::node) fn adapt_log_compression(&mut self, took_us: u64, now_us: u64) {
        let pays = self.log.compression.write_done(took_us, now_us);
        self.log.writer.set_compression(pays && self.may_compress());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Appends 100 entries of `entry_bytes` every `every_us`, for one second from `from_us` on. Each batch takes
    /// `took_us` to write. Returns whether the log is compressed afterwards.
    fn run(
        policy: &mut Compression,
        from_us: u64,
        entry_bytes: usize,
        every_us: u64,
        took_us: u64,
    ) -> bool {
        let mut compresses = false;
        for now_us in (from_us..from_us + 1_000_000).step_by(every_us as usize) {
            (0..100).for_each(|_| policy.entry_appended(entry_bytes));
            policy.write_issued(100 * entry_bytes);
            compresses = policy.write_done(took_us, now_us);
        }
        compresses
    }

    #[test]
    fn log_is_compressed_only_while_large_entries_saturate_a_slow_disk() {
        for (what, entry_bytes, every_us, took_us, expected) in [
            ("125 MB/s, saturated", 9_000, 7_200, 7_200, true),
            ("125 MB/s, mostly idle", 9_000, 30_000, 7_200, false),
            ("900 MB/s, saturated", 9_000, 1_000, 1_000, false),
            ("small entries", 300, 1_000, 1_000, false),
            ("slow syncs, few bytes", 2_000, 50_000, 50_000, false),
        ] {
            let compresses = run(&mut Compression::default(), 0, entry_bytes, every_us, took_us);
            assert_eq!(compresses, expected, "{what}");
        }
    }

    #[test]
    fn busy_event_loop_with_small_log_writes_is_not_taken_for_a_slow_disk() {
        let mut policy = Compression::default();
        for now_us in (0..1_000_000).step_by(1_000) {
            (0..30).for_each(|_| policy.entry_appended(1_100));
            policy.write_issued(33_000);
            assert!(!policy.write_done(1_000, now_us));
        }
    }

    #[test]
    fn log_stays_compressed_for_a_minute_after_the_disk_was_slow() {
        let mut policy = Compression::default();
        assert!(run(&mut policy, 0, 9_000, 7_200, 7_200));
        assert!(run(&mut policy, HOLD_US / 2, 9_000, 7_200, 500));
        assert!(!run(&mut policy, HOLD_US + 1_000_000, 9_000, 7_200, 500));
    }
}
