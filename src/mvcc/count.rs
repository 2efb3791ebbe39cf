//! Counts the keys in a range at a revision.
//!
//! At the current revision, the count is the difference of two ranks in the KEY tree. At a past revision, it comes from
//! the pagination cache, or from the current count with each later change undone, or, if that is more work, from a scan
//! of the range.

use super::error::MvccError;
use super::keys::{End, Interval, KEY, KeyBuf, REV};
use super::reader::{KEY_BYTES_PER_STEP, Reader, extra_keys};
use super::record::Record;
use super::revision::Revision;

/// Number of later changes up to which a key count at a past revision is always derived from the current count, by
/// undoing those changes. With more changes, scanning the range may be chosen instead. Undoing is preferred up to here
/// even for a range with few current keys, because a scan may meet many deleted keys.
const UNDO_MIN: u64 = 1024;

impl Reader<'_> {
    /// Number of keys in `interval` at `revision`. A revision of 0 or less means the current one.
    pub fn count(&self, interval: Interval<'_>, revision: i64) -> Result<u64, MvccError> {
        self.count_at(interval, self.resolve(revision)?)
    }

    pub(super) fn count_at(&self, interval: Interval<'_>, revision: i64) -> Result<u64, MvccError> {
        if interval.end == End::Single {
            let visible = self.visible(&mut KeyBuf::of(interval.start), revision)?;
            return Ok(u64::from(visible.is_some()));
        }
        if let Some(known) = self.pages.and_then(|pages| pages.find(interval, revision)) {
            return Ok(known);
        }
        let now = self.count_now(interval)?;
        let Some(at) = self.newest_at(revision) else { return Ok(now) };
        // A scan visits at least every current key, so undoing is cheaper up to about that many changes.
        let undo_max = UNDO_MIN.max(now.saturating_mul(2));
        match self.count_undoing(interval, at, now, undo_max)? {
            Some(count) => Ok(count),
            None => self.count_walking(interval, revision),
        }
    }

    /// Number of keys in `interval` at `revision`. Returns `None` if counting would have to read more than `steps_max`
    /// later changes.
    pub(super) fn count_within(
        &self,
        interval: Interval<'_>,
        revision: i64,
        steps_max: u64,
    ) -> Result<Option<u64>, MvccError> {
        let at = match self.newest_at(revision) {
            Some(at) if interval.end != End::Single => at,
            _ => return self.count_at(interval, revision).map(Some),
        };
        if let Some(known) = self.pages.and_then(|pages| pages.find(interval, revision)) {
            return Ok(Some(known));
        }
        let now = self.count_now(interval)?;
        self.count_undoing(interval, at, now, steps_max)
    }

    /// About the most bytes that long keys can have among the `count` current keys of `interval`. Looks at the keys for at
    /// most `steps`, and only if the store has had a long one.
    pub(crate) fn long_key_bytes(
        &self,
        interval: Interval<'_>,
        count: u64,
        steps: &mut u64,
    ) -> u64 {
        let most = self.view.long_key_bytes(count).min(self.view.bytes(KEY));
        if most == 0 || count > *steps {
            return most;
        }
        let mut scan = self.scan(interval, self.revisions.current).limited(*steps);
        let (mut keys, mut bytes) = (0, 0);
        while let Ok(true) = scan.next() {
            keys += 1;
            bytes += scan.entry().map_or(0, |it| it.prefix.len() as u64);
        }
        *steps = steps.saturating_sub(scan.steps);
        if scan.is_paused() { most.max(bytes / keys.max(1) * count) } else { bytes }
    }

    fn count_now(&self, interval: Interval<'_>) -> Result<u64, MvccError> {
        let below = |key: &[u8]| self.view.rank(KEY, KeyBuf::of(key).prefix());
        let end = match interval.end {
            End::Open => self.view.counted(KEY),
            End::Before(end) => below(end)?,
            End::Single => self.view.rank(KEY, KeyBuf::of(interval.start).after())?,
        };
        // A range whose end is below its start is empty.
        Ok(end.saturating_sub(below(interval.start)?))
    }

    /// Derives the count at `at` from the current count `now`, by undoing each later create and delete. Returns `None`
    /// if there are more than `undo_max` later changes.
    fn count_undoing(
        &self,
        interval: Interval<'_>,
        at: Revision,
        now: u64,
        undo_max: u64,
    ) -> Result<Option<u64>, MvccError> {
        // Every revision has at least one change.
        if self.revisions.current.saturating_sub(at.main) as u64 > undo_max {
            return Ok(None);
        }
        let mut count = now as i64;
        let mut cursor = self.view.cursor(REV);
        let mut found = cursor.seek(&at.next().to_bytes())?;
        let mut undone = 0;
        // A key is read only as far as it equals a bound, unless its pages must be verified.
        let compared_max = match interval.end {
            End::Before(end) => interval.start.len().max(end.len()),
            End::Single | End::Open => interval.start.len(),
        };
        while found {
            undone += 1;
            if undone > undo_max {
                return Ok(None);
            }
            let malformed = || MvccError::damaged("a record of a change is malformed");
            let before = self.view.cost();
            let record = Record::decode(cursor.value()?).ok_or_else(malformed)?;
            let key = record.key().unwrap_or_default();
            self.view.charge(key.len().min(compared_max) as u64);
            undone += extra_keys(key).min((self.view.cost() - before) / KEY_BYTES_PER_STEP);
            // An update of an existing key does not change the count.
            if (record.tombstone || record.create)
                && interval.contains(record.key().ok_or_else(malformed)?)
            {
                count += if record.tombstone { 1 } else { -1 };
            }
            found = cursor.next()?;
        }
        u64::try_from(count)
            .map(Some)
            .map_err(|_| MvccError::damaged("the history has more creations than keys"))
    }

    fn count_walking(&self, interval: Interval<'_>, revision: i64) -> Result<u64, MvccError> {
        let mut scan = self.scan(interval, revision);
        let mut count = 0;
        while scan.next()? {
            count += 1;
        }
        Ok(count)
    }
}
