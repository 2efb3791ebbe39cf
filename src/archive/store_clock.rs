//! Compares the clocks of the leaders with that of the object store, which dates each object.
//!
//! The store's clock may be wrong too, and a copy of an archive has new dates. So the dates never choose a state. They
//! only confirm the times of the leaders, or put them in doubt.

use std::collections::BTreeMap;
use std::io;

use super::Bucket;
use super::names::Name;
use super::times::TOLERANCE_MS;

/// S3 dates its objects in whole seconds.
const AGREEMENT_MS: u64 = TOLERANCE_MS + 1_000;

/// Gets the name and size of an object, and the Unix time at which the store has received it.
pub type Visitor<'a> = &'a mut dyn FnMut(&str, u64, Option<u64>);
/// Like [`Bucket::list`], with dates.
pub(super) type Lister<'a> = &'a mut dyn FnMut(&str, &str, Visitor<'_>) -> io::Result<()>;

/// A [`Bucket`] whose listing has the date of each object.
pub trait DatedBucket: Bucket {
    fn list_dated(&mut self, folder: &str, after: &str, visit: Visitor<'_>) -> io::Result<()>;
}

pub(super) fn dated(
    bucket: &mut dyn DatedBucket,
) -> impl FnMut(&str, &str, Visitor<'_>) -> io::Result<()> {
    |folder, after, visit| bucket.list_dated(folder, after, visit)
}

pub(super) fn undated(
    bucket: &mut dyn Bucket,
) -> impl FnMut(&str, &str, Visitor<'_>) -> io::Result<()> {
    |folder, after, visit| bucket.list(folder, after, &mut |name, bytes| visit(name, bytes, None))
}

#[derive(Clone, Default)]
pub(super) struct StoreClock {
    /// For each writer, how far its clock was behind that of the store at most. A negative value means ahead.
    offsets: BTreeMap<u32, i64>,
    /// The last date of any object.
    last_ms: u64,
    /// The date of one snapshot, and whether another one differs. Some stores give all objects of a listing one date.
    snapshot_ms: Option<u64>,
    advances: bool,
}

impl StoreClock {
    /// Notes that the store has received the object `name` at its Unix time `stored_ms`.
    pub fn add(&mut self, name: &Name, stored_ms: u64) {
        let (writer, ms) = match name {
            // A last time before the first may be from before a jump of the clock.
            Name::Segment(it) => (it.writer, it.last_ms.max(it.first_ms)),
            Name::Snapshot(it) => (it.writer, it.ms),
            Name::Annotation(it) => (it.writer, it.until_ms),
        };
        self.last_ms = self.last_ms.max(stored_ms);
        if matches!(name, Name::Snapshot(_)) {
            self.advances |= *self.snapshot_ms.get_or_insert(stored_ms) != stored_ms;
        }
        // Any upload may be delayed, so the fastest one counts.
        let offset_ms = stored_ms.wrapping_sub(ms) as i64;
        self.offsets.entry(writer).and_modify(|it| *it = offset_ms.min(*it)).or_insert(offset_ms);
    }

    /// The store's time when the clock of `writer` showed the Unix time `ms`.
    pub fn date_ms(&self, writer: u32, ms: u64) -> Option<u64> {
        self.offsets.get(&writer).filter(|_| self.advances).map(|it| ms.saturating_add_signed(*it))
    }

    /// How long before the last upload that was.
    pub fn age_ms(&self, writer: u32, ms: u64) -> Option<u64> {
        Some(self.last_ms.saturating_sub(self.date_ms(writer, ms)?))
    }

    /// Whether the store confirms that two writers have had the same clock.
    pub fn agree(&self, [a, b]: [u32; 2]) -> bool {
        self.offsets
            .get(&a)
            .zip(self.offsets.get(&b))
            .is_some_and(|(a, b)| a.abs_diff(*b) <= AGREEMENT_MS)
    }

    /// The offset of `writer`, if the store does not confirm its clock.
    pub fn error_ms(&self, writer: u32) -> Option<i64> {
        self.offsets.get(&writer).copied().filter(|ms| ms.unsigned_abs() > AGREEMENT_MS)
    }

    /// Whether any writer confirms the clock of the store.
    pub fn is_confirmed(&self) -> bool {
        self.offsets.keys().any(|writer| self.error_ms(*writer).is_none())
    }
}
