//! Permissions, merged into sorted key intervals for fast lookup.
//!
//! A permission covers one key (empty end), `[key, end)`, or all keys from `key` on (the end is one zero byte). A range
//! may be covered by several together.

use std::sync::{Arc, LazyLock};

use bytes::Bytes;

use crate::proto::authpb::Permission;
use crate::proto::authpb::permission::Type;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Right {
    Read,
    Write,
}

#[derive(Clone, Default)]
pub struct Permissions {
    read: Intervals,
    write: Intervals,
}

impl Permissions {
    pub fn of<'p>(permissions: impl Iterator<Item = &'p Permission>) -> Permissions {
        let (mut read, mut write) = (Vec::new(), Vec::new());
        for permission in permissions {
            let interval = interval(permission.key.clone(), permission.range_end.clone());
            match Type::try_from(permission.perm_type) {
                Ok(Type::Readwrite) => {
                    read.push(interval.clone());
                    write.push(interval);
                }
                Ok(Type::Read) => read.push(interval),
                Ok(Type::Write) => write.push(interval),
                // An unknown permission type grants nothing.
                Err(_) => {}
            }
        }
        Permissions { read: Intervals::of(read), write: Intervals::of(write) }
    }

    #[cfg(test)]
    pub fn permit(&self, right: Right, key: &[u8], range_end: &[u8]) -> bool {
        match (self.permitted_until(right, key), range_end) {
            (None, _) | (Some(Some(_)), b"\0") => false,
            (Some(None), _) => true,
            (Some(Some(until)), end) => end <= until,
        }
    }

    /// Returns the union of `all`, and those of its intervals that are joined from at least `parts_min`.
    pub(super) fn union(all: &[Permissions], parts_min: usize) -> (Permissions, Permissions) {
        let of = |part: fn(&Permissions) -> &Intervals| {
            let merged = merge(all.iter().flat_map(|it| part(it).0.iter().cloned()).collect());
            let long = merged.iter().filter(|(_, parts)| *parts >= parts_min);
            let long = Intervals(long.map(|(it, _)| it.clone()).collect());
            (Intervals(merged.into_iter().map(|(it, _)| it).collect()), long)
        };
        let (read, write) = (of(|it| &it.read), of(|it| &it.write));
        (Permissions { read: read.0, write: write.0 }, Permissions { read: read.1, write: write.1 })
    }

    /// Equal only for clones, as long as one of them exists.
    pub(super) fn identity(&self) -> [usize; 2] {
        [&self.read, &self.write].map(|it| Arc::as_ptr(&it.0).addr())
    }

    pub(super) fn intervals(&self) -> usize {
        self.read.0.len() + self.write.0.len()
    }

    /// The sorted ranges that the user may read.
    pub(super) fn readable(&self) -> &Arc<[Interval]> {
        &self.read.0
    }

    /// Returns the end of the key range around `key` on which the user has `right`. Returns `Some(None)` if that range
    /// has no upper bound, and `None` if the user lacks the right on `key`.
    pub fn permitted_until(&self, right: Right, key: &[u8]) -> Option<Option<&[u8]>> {
        let intervals = match right {
            Right::Read => &self.read,
            Right::Write => &self.write,
        };
        intervals.around(key).map(|(_, until)| until.as_deref())
    }
}

/// Whether `key` and `range_end` form a valid range for a permission.
pub fn is_valid(key: &[u8], range_end: &[u8]) -> bool {
    !key.is_empty() && (range_end.is_empty() || key < range_end || range_end == b"\0")
}

/// The end up to which a check of a request's range must find permitted keys. A single key needs only its start.
pub(super) fn checked_end<'a>(key: &'a [u8], range_end: &'a [u8]) -> Option<&'a [u8]> {
    match range_end {
        b"" => Some(key),
        b"\0" => None,
        end => Some(end),
    }
}

/// A key range: inclusive start and exclusive end. An end of `None` means unbounded.
pub(super) type Interval = (Bytes, Option<Bytes>);

pub(super) static ALL_KEYS: LazyLock<Arc<[Interval]>> =
    LazyLock::new(|| [(Bytes::new(), None)].into());

/// The interval of a key and a range end, as in requests.
pub(super) fn interval(key: Bytes, range_end: Bytes) -> Interval {
    let end = match range_end.as_ref() {
        // The smallest key after `key` is `key` followed by a zero byte.
        b"" => Some([&key, &b"\0"[..]].concat().into()),
        b"\0" => None,
        _ => Some(range_end),
    };
    (key, end)
}

pub(super) fn ends_after(end: &Option<Bytes>, key: &Bytes) -> bool {
    end.as_ref().is_none_or(|end| key < end)
}

/// Those of the sorted and disjoint intervals `all` that have a key from `start` to `end`.
pub(super) fn overlapping<'a>(
    all: &'a [Interval],
    start: &Bytes,
    end: &Option<Bytes>,
) -> &'a [Interval] {
    let rest = &all[all.partition_point(|(_, until)| !ends_after(until, start))..];
    &rest[..rest.partition_point(|(from, _)| ends_after(end, from))]
}

/// The parts of `all` that are not in `removed`. Both are sorted and disjoint. `None` if there are more than `most`.
pub(super) fn difference(
    all: &[Interval],
    removed: &[Interval],
    most: usize,
) -> Option<Vec<Interval>> {
    let mut rest = Vec::new();
    'all: for (start, end) in all {
        let precedes = |(_, until): &Interval| until.as_ref().is_some_and(|until| until <= start);
        let mut removed = removed[removed.partition_point(precedes)..].iter();
        let mut start = start;
        let is_before_end = |key: &Bytes| end.as_ref().is_none_or(|end| key < end);
        while let Some((from, until)) = removed.next().filter(|(from, _)| is_before_end(from)) {
            if start < from {
                (rest.len() < most).then(|| rest.push((start.clone(), Some(from.clone()))))?;
            }
            let Some(until) = until.as_ref().filter(|it| is_before_end(it)) else { continue 'all };
            start = until;
        }
        (rest.len() < most).then(|| rest.push((start.clone(), end.clone())))?;
    }
    Some(rest)
}

/// The key ranges that a user may read, or may write. They are sorted, and neither overlap nor touch.
#[derive(Clone, Default)]
struct Intervals(Arc<[Interval]>);

/// Sorts intervals, and joins those that overlap or touch. Returns each with the number of its parts.
fn merge(mut intervals: Vec<Interval>) -> Vec<(Interval, usize)> {
    // A stable sort is fast for lists that are sorted in parts.
    intervals.sort();
    let mut merged: Vec<(Interval, usize)> = Vec::with_capacity(intervals.len());
    for (start, end) in intervals {
        match merged.last_mut() {
            Some(((_, last), parts)) if last.as_ref().is_none_or(|last| start <= *last) => {
                *parts += 1;
                if last.is_some() && (end.is_none() || end > *last) {
                    *last = end;
                }
            }
            _ => merged.push(((start, end), 1)),
        }
    }
    merged
}

impl Intervals {
    fn of(intervals: Vec<Interval>) -> Intervals {
        Intervals(merge(intervals).into_iter().map(|(it, _)| it).collect())
    }

    /// Returns the interval that contains `key`.
    fn around(&self, key: &[u8]) -> Option<&Interval> {
        // Intervals are disjoint, so only the last one that starts at or before `key` can contain it.
        let behind = self.0.partition_point(|(from, _)| from.as_ref() <= key);
        let interval = self.0.get(behind.checked_sub(1)?)?;
        interval.1.as_ref().is_none_or(|until| key < until.as_ref()).then_some(interval)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn permission(kind: Type, key: &'static str, end: &'static str) -> Permission {
        let perm_type = kind as i32;
        Permission { perm_type, key: key.into(), range_end: end.into() }
    }

    #[test]
    fn adjacent_permissions_merge_into_one_range() {
        let granted = [
            permission(Type::Read, "c", "e"),
            permission(Type::Readwrite, "a", "c"),
            permission(Type::Read, "x", ""),
            permission(Type::Write, "y", "\0"),
        ];
        let permissions = Permissions::of(granted.iter());
        let may =
            |right, key: &str, end: &str| permissions.permit(right, key.as_bytes(), end.as_bytes());
        assert!(may(Right::Read, "a", "e") && may(Right::Read, "b", "d"));
        assert!(!may(Right::Read, "a", "e\0") && !may(Right::Write, "a", "e"));
        assert!(may(Right::Read, "x", "") && may(Right::Read, "x", "x\0"));
        assert!(!may(Right::Read, "x", "y") && !may(Right::Read, "x\0", ""));
        assert!(may(Right::Write, "y", "\0") && may(Right::Write, "zzz", "\0"));
        assert!(!may(Right::Write, "x", "\0") && !may(Right::Read, "y", ""));
        assert!(!may(Right::Read, "e", "") && may(Right::Read, "d\u{7f}", ""));
    }

    #[test]
    fn only_non_empty_ranges_can_be_granted() {
        assert!(is_valid(b"a", b"") && is_valid(b"a", b"b") && is_valid(b"b", b"\0"));
        assert!(is_valid(b"\0", b"\0"));
        assert!(!is_valid(b"", b"") && !is_valid(b"", b"\0"));
        assert!(!is_valid(b"b", b"a") && !is_valid(b"b", b"b"));
    }
}
