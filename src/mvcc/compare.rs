//! Evaluates the compares of a transaction.
//!
//! A compare on a key range holds if it holds for every key in the range. If no key exists, it is evaluated against a
//! key whose fields are all zero, except that a value compare then always fails.
//!
//! A range can have many keys, so compares can be evaluated incrementally. `CompareProgress` records where to resume.

use std::cmp::Ordering;

use bytes::Bytes;

use super::error::MvccError;
use super::keys::{End, Interval, KeyBuf};
use super::large_range::key_after;
use super::reader::{Entry, KEY_BYTES_PER_STEP, Reader, extra_keys};
use super::record::KeyMeta;
use super::revision::Revision;
use crate::proto::etcdserverpb::Compare;
use crate::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::store::cost;

/// The cost of one step. Reading a value takes as many steps as its cost amounts to.
const STEP_COST: u64 = 128;

/// Finding a key counts as one step up to this cost, which covers the pages of a tree.
const SEEK_COST_MAX: u64 = 6_000;

/// The key and the range end of each range.
pub(crate) type KeyRanges = Vec<[Bytes; 2]>;

/// Progress of evaluating a transaction's compares.
#[derive(Debug, Default)]
pub(super) struct CompareProgress {
    /// Number of compares that are known to hold.
    conditions: usize,
    /// The key at which evaluation resumes, if a compare over a key range was interrupted. The compare has held for all
    /// earlier keys of the range, and there was at least one. After a failure, it follows the key that has failed.
    keys: Option<Bytes>,
}

impl Reader<'_> {
    /// Whether all compares hold at the current revision. True for an empty list.
    pub(crate) fn all_hold(&self, compares: &[Compare]) -> Result<bool, MvccError> {
        let mut steps = u64::MAX;
        let result = self.hold_from(compares, &mut CompareProgress::default(), &mut steps)?;
        // With an unlimited budget the result is never `None`.
        Ok(result.unwrap_or(false))
    }

    /// Like [`Reader::all_hold`], but returns `None` if that takes more than `steps`. Also returns the ranges that decide
    /// the result.
    pub(crate) fn all_hold_within(
        &self,
        compares: &[Compare],
        steps: &mut u64,
    ) -> Result<Option<(bool, KeyRanges)>, MvccError> {
        let mut progress = CompareProgress::default();
        let Some(holds) = self.hold_from(compares, &mut progress, steps)? else { return Ok(None) };
        let range = |it: &Compare| [it.key.clone(), it.range_end.clone()];
        let deciding = match (compares.get(progress.conditions), progress.keys) {
            (None, _) => compares.iter().map(range).collect(),
            (Some(failed), Some(end)) => vec![[failed.key.clone(), end]],
            (Some(failed), None) => vec![range(failed)],
        };
        Ok(Some((holds, deciding)))
    }

    /// Evaluates whether all `compares` hold, resuming from `progress`. `steps` is a budget of keys to check. Returns
    /// `None` if it runs out before the result is known.
    pub(super) fn hold_from(
        &self,
        compares: &[Compare],
        progress: &mut CompareProgress,
        steps: &mut u64,
    ) -> Result<Option<bool>, MvccError> {
        while let Some(compare) = compares.get(progress.conditions) {
            if *steps == 0 {
                return Ok(None);
            }
            match self.holds(compare, &mut progress.keys, steps)? {
                Some(true) => progress.conditions += 1,
                undecided_or_not => return Ok(undecided_or_not),
            }
            progress.keys = None;
        }
        Ok(Some(true))
    }

    fn holds(
        &self,
        compare: &Compare,
        from: &mut Option<Bytes>,
        steps: &mut u64,
    ) -> Result<Option<bool>, MvccError> {
        let interval = Interval::new(&compare.key, &compare.range_end);
        let current = self.revisions.current;
        *steps = steps.saturating_sub(1);
        if interval.end == End::Single {
            let mut key = KeyBuf::of(interval.start);
            return match self.counting(steps, || self.visible(&mut key, current))? {
                None => Ok(Some(holds_without_key(compare))),
                Some(version) => {
                    let (revision, meta) = (version.revision, version.meta);
                    let entry = Entry { prefix: key.prefix(), revision, meta };
                    self.holds_for(compare, &entry, steps).map(Some)
                }
            };
        }
        let start = from.as_deref().unwrap_or(interval.start);
        let mut scan = self.scan(Interval { start, ..interval }, current);
        if !self.counting(steps, || scan.next())? {
            // After a resume, the range had keys and they all passed, so the rule for an empty range does not apply.
            return Ok(Some(from.is_some() || holds_without_key(compare)));
        }
        loop {
            let entry = scan.entry()?;
            if !self.holds_for(compare, &entry, steps)? {
                *from = Some(key_after(entry.prefix));
                return Ok(Some(false));
            }
            // Check the budget only after a key, so that every call makes progress.
            if *steps == 0 {
                *from = Some(key_after(entry.prefix));
                return Ok(None);
            }
            *steps -= 1;
            if !self.counting(steps, || scan.next())? {
                return Ok(Some(true));
            }
        }
    }

    /// Takes steps for the long keys that `find` reads. Those may also lie outside of the compared range.
    #[inline]
    fn counting<T>(&self, steps: &mut u64, find: impl FnOnce() -> T) -> T {
        let before = self.view.cost();
        let found = find();
        let cost = self.view.cost() - before;
        if cost > SEEK_COST_MAX {
            *steps = steps.saturating_sub(cost / KEY_BYTES_PER_STEP);
        }
        found
    }

    fn holds_for(
        &self,
        compare: &Compare,
        entry: &Entry<'_>,
        steps: &mut u64,
    ) -> Result<bool, MvccError> {
        if (entry.prefix.len() as u64) <= SEEK_COST_MAX {
            *steps = steps.saturating_sub(extra_keys(entry.prefix));
        }
        let ordering = if compare.target == CompareTarget::Value as i32 {
            let wanted: &[u8] = match &compare.target_union {
                Some(TargetUnion::Value(value)) => value,
                _ => b"",
            };
            let is_equality =
                matches!(compare.result(), CompareResult::Equal | CompareResult::NotEqual);
            if is_equality && entry.meta.value_len != wanted.len() as u64 {
                // The value need not be read: any order but `Equal` gives the same result.
                Ordering::Less
            } else {
                let before = self.view.cost();
                // One byte beyond the operand decides the order, however long the value is.
                let (value, _) = self.stored(entry.revision)?.value_beginning(wanted.len() + 1)?;
                self.view.charge(wanted.len() as u64 / cost::BYTES_PER_UNIT);
                *steps = steps.saturating_sub((self.view.cost() - before) / STEP_COST);
                value.as_ref().cmp(wanted)
            }
        } else {
            integer_ordering(compare, entry.revision, &entry.meta)
        };
        Ok(satisfies(compare, ordering))
    }
}

fn holds_without_key(compare: &Compare) -> bool {
    compare.target != CompareTarget::Value as i32
        && satisfies(compare, integer_ordering(compare, Revision::default(), &KeyMeta::default()))
}

/// Compares a key's version, create revision, mod revision or lease, as `compare` selects, with the operand in
/// `compare`. A missing operand, or one for another field, counts as 0. An unknown target compares as equal.
fn integer_ordering(compare: &Compare, modified: Revision, meta: &KeyMeta) -> Ordering {
    let Ok(target) = CompareTarget::try_from(compare.target) else { return Ordering::Equal };
    let (stored, wanted) = match (target, &compare.target_union) {
        (CompareTarget::Version, Some(TargetUnion::Version(wanted))) => (meta.version, *wanted),
        (CompareTarget::Version, _) => (meta.version, 0),
        (CompareTarget::Create, Some(TargetUnion::CreateRevision(wanted))) => {
            (meta.create, *wanted)
        }
        (CompareTarget::Create, _) => (meta.create, 0),
        (CompareTarget::Mod, Some(TargetUnion::ModRevision(wanted))) => (modified.main, *wanted),
        (CompareTarget::Mod, _) => (modified.main, 0),
        (CompareTarget::Lease, Some(TargetUnion::Lease(wanted))) => (meta.lease, *wanted),
        (CompareTarget::Lease, _) => (meta.lease, 0),
        (CompareTarget::Value, _) => return Ordering::Equal,
    };
    stored.cmp(&wanted)
}

fn satisfies(compare: &Compare, ordering: Ordering) -> bool {
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => ordering.is_eq(),
        Ok(CompareResult::NotEqual) => ordering.is_ne(),
        Ok(CompareResult::Greater) => ordering.is_gt(),
        Ok(CompareResult::Less) => ordering.is_lt(),
        // As in etcd, an unknown operator always holds.
        Err(_) => true,
    }
}
