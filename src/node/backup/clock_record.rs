//! The times that this member's clock has shown or skipped, and that the archive may lack. The driver saves them, so that
//! a later process knows which times its clock repeats.
//!
//! ```text
//! 0    u64 LE, u64 LE        the first and last Unix time in milliseconds that jumps ahead have skipped, or 0 and 0
//! 16   u64 LE, u64 LE        the first and last time of the current period; the last one is the time of saving
//! 32   28 x (u64 LE, u64 LE) earlier periods, followed by zeros
//! 480  u64 LE, u64 LE        for how many more milliseconds of running time the future periods are kept; and 0
//! 496  u64 LE                the machine's uptime in milliseconds at the time of saving
//! 504  u32 LE                CRC-32C of the kernel's boot ID and time offsets; 0 if the ID is unknown
//! 508  u32 LE                CRC-32C of the bytes before it
//! ```

/// The driver saves the record this often.
pub(crate) const CLOCK_RECORD_INTERVAL_MS: u64 = 1_000;
/// The record fills one sector, so that a crash cannot tear it.
pub(crate) const CLOCK_RECORD_BYTES: usize = 512;
/// A file's date stands for a period of this length: the longest upload interval, plus a minute for the upload.
const UNRECORDED_WRITES_MS: u64 = 360_000;
const CRC_OFFSET: usize = CLOCK_RECORD_BYTES - 4;
const BOOT_OFFSET: usize = CRC_OFFSET - 4;
const UPTIME_OFFSET: usize = BOOT_OFFSET - 8;
const REMAINING_OFFSET: usize = UPTIME_OFFSET - 16;
const EARLIER_MAX: usize = REMAINING_OFFSET / 16 - 2;
const _: () = assert!(UPTIME_OFFSET == 496 && EARLIER_MAX == 28);

/// The machine's uptime. It measures a member's downtime, even if the wall clock was set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Uptime {
    /// A checksum of the boot ID; 0 if that is unknown.
    pub boot: u32,
    pub ms: u64,
}

impl Uptime {
    /// Returns the milliseconds since `earlier`, or `None` if the machine may have rebooted.
    pub(super) fn since(self, earlier: Uptime) -> Option<u64> {
        self.ms.checked_sub(earlier.ms).filter(|_| self.boot != 0 && self.boot == earlier.boot)
    }
}

/// A first and a last Unix time in milliseconds.
pub(super) type Period = (u64, u64);

#[derive(Debug, PartialEq, Eq)]
pub(super) struct ClockRecord {
    pub skipped: Option<Period>,
    pub current: Period,
    pub earlier: Vec<Period>,
    pub remaining_ms: u64,
    pub uptime: Uptime,
}

impl ClockRecord {
    /// Guesses a record from the Unix times at which files were last written. `None` if there are none.
    pub fn of_dates(dates_ms: impl Iterator<Item = u64>) -> Option<ClockRecord> {
        let periods = dates_ms.map(|ms| (ms.saturating_sub(UNRECORDED_WRITES_MS), ms));
        let mut earlier = merged(periods.collect(), usize::MAX);
        let current = earlier.pop()?;
        Some(ClockRecord {
            skipped: None,
            current,
            earlier,
            remaining_ms: 0,
            uptime: Uptime::default(),
        })
    }

    /// Whether this record has the Unix time `ms`, so that a file with this date shows nothing new.
    pub fn covers(&self, ms: u64) -> bool {
        self.earlier.iter().chain([&self.current]).any(|(first_ms, last_ms)| {
            (*first_ms..=last_ms.saturating_add(CLOCK_RECORD_INTERVAL_MS)).contains(&ms)
        })
    }

    pub fn encode(self) -> [u8; CLOCK_RECORD_BYTES] {
        let periods = [self.skipped.unwrap_or_default(), self.current];
        let periods = periods.into_iter().chain(merged(self.earlier, EARLIER_MAX));
        let mut bytes = [0; CLOCK_RECORD_BYTES];
        let (fields, _) = bytes.as_chunks_mut();
        for (field, ms) in fields.iter_mut().zip(periods.flat_map(<[u64; 2]>::from)) {
            *field = ms.to_le_bytes();
        }
        bytes[REMAINING_OFFSET..][..8].copy_from_slice(&self.remaining_ms.to_le_bytes());
        bytes[UPTIME_OFFSET..BOOT_OFFSET].copy_from_slice(&self.uptime.ms.to_le_bytes());
        bytes[BOOT_OFFSET..CRC_OFFSET].copy_from_slice(&self.uptime.boot.to_le_bytes());
        let crc = crc32c::crc32c(&bytes[..CRC_OFFSET]);
        bytes[CRC_OFFSET..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Returns `None` if the record is damaged.
    pub fn decode(bytes: &[u8]) -> Option<ClockRecord> {
        let (content, crc) = bytes.split_at_checked(CRC_OFFSET)?;
        if crc != crc32c::crc32c(content).to_le_bytes() {
            return None;
        }
        let (content, boot) = content.split_last_chunk()?;
        let (content, uptime_ms) = content.split_last_chunk()?;
        let uptime = Uptime { boot: u32::from_le_bytes(*boot), ms: u64::from_le_bytes(*uptime_ms) };
        let (content, remaining_ms) = content.split_at_checked(REMAINING_OFFSET)?;
        let remaining_ms = u64::from_le_bytes(*remaining_ms.first_chunk()?);
        let mut times = content.as_chunks().0.iter().map(|it| u64::from_le_bytes(*it));
        let mut periods = std::iter::from_fn(|| times.next().zip(times.next()));
        let is_used = |period: &Period| *period != (0, 0);
        let (skipped, current) = (periods.next().filter(is_used), periods.next()?);
        Some(ClockRecord {
            skipped,
            current,
            earlier: periods.filter(is_used).collect(),
            remaining_ms,
            uptime,
        })
    }
}

/// Sorts `periods`, and joins those that overlap. If more than `count_max` remain, it also closes the shortest gaps.
pub(super) fn merged(mut periods: Vec<Period>, count_max: usize) -> Vec<Period> {
    let join = |periods: &mut Vec<Period>, gap_max_ms: u64| {
        periods.dedup_by(|later, earlier| {
            let is_near = later.0.saturating_sub(earlier.1) <= gap_max_ms;
            earlier.1 = if is_near { earlier.1.max(later.1) } else { earlier.1 };
            is_near
        });
    };
    periods.retain(|(first_ms, last_ms)| first_ms < last_ms);
    periods.sort_unstable();
    join(&mut periods, 0);
    if periods.len() > count_max {
        let mut gaps_ms = Vec::from_iter(periods.windows(2).map(|it| it[1].0 - it[0].1));
        gaps_ms.sort_unstable();
        let gap_max_ms = gaps_ms[gaps_ms.len() - count_max];
        join(&mut periods, gap_max_ms);
    }
    periods
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(earlier: Vec<Period>) -> ClockRecord {
        ClockRecord {
            skipped: Some((3, 4)),
            current: (5, 6),
            earlier,
            remaining_ms: 7,
            uptime: Uptime { boot: 1, ms: 2 },
        }
    }

    #[test]
    fn record_round_trips_and_any_damage_is_noticed() {
        let bytes = record(vec![(7, 9), (0, 2), (8, 12)]).encode();
        assert_eq!(ClockRecord::decode(&bytes), Some(record(vec![(0, 2), (7, 12)])));
        for offset in 0..bytes.len() {
            let mut damaged = bytes;
            damaged[offset] ^= 1;
            assert_eq!(ClockRecord::decode(&damaged), None);
            assert_eq!(ClockRecord::decode(&bytes[..offset]), None);
        }
    }

    #[test]
    fn full_record_keeps_every_time_and_the_longest_gaps() {
        let periods = Vec::from_iter((1..100).map(|it: u64| (it * it, it * it + 1)));
        let kept = ClockRecord::decode(&record(periods.clone()).encode()).unwrap().earlier;
        assert_eq!(kept[0], (1, 72 * 72 + 1));
        assert_eq!(kept[1..], periods[72..]);
    }
}
