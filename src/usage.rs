//! Sums the sizes of keys by prefix, and finds the largest, in memory that does not grow with the number of keys.
//!
//! A key belongs to one row: the prefix that was asked for, and the next `depth` levels of the key. A level ends with a
//! slash, and a slash at the start of a key begins none.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use crate::proto::ringdpb::{Size, UsageRequest, UsageResponse};

/// Kubernetes' keys have their resource and namespace within this many levels.
pub const DEPTH_DEFAULT: usize = 4;
pub const DEPTH_MAX: usize = 64;
pub const LIMIT_DEFAULT: usize = 20;
pub const LIMIT_MAX: usize = 1_000;
/// Levels end within this many bytes below the prefix, and listed names are cut that far below it.
const NAME_BYTES_MAX: usize = 4 << 10;

/// The size of a key or a row; see [`Size`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Sums {
    pub keys: u64,
    pub live_bytes: u64,
    pub history_bytes: u64,
    pub versions: u64,
}

impl Sums {
    /// Counts a version of `bytes` bytes. Only the newest one of an existing key is live.
    pub fn add_version(&mut self, bytes: u64, is_live: bool) {
        let sum = if is_live { &mut self.live_bytes } else { &mut self.history_bytes };
        *sum = sum.saturating_add(bytes);
        self.keys += u64::from(is_live);
        self.versions += 1;
    }

    fn add(&mut self, other: Sums) {
        self.keys += other.keys;
        self.live_bytes = self.live_bytes.saturating_add(other.live_bytes);
        self.history_bytes = self.history_bytes.saturating_add(other.history_bytes);
        self.versions = self.versions.saturating_add(other.versions);
    }

    fn bytes(self) -> u64 {
        self.live_bytes.saturating_add(self.history_bytes)
    }

    fn named(self, name: Vec<u8>) -> Size {
        let Sums { keys, live_bytes, history_bytes, versions } = self;
        Size { name: name.into(), keys, live_bytes, history_bytes, versions }
    }
}

/// Returns the start of `key` up to the end of its `depth`th level after the first `from` bytes, or of its last level.
#[inline]
pub fn prefix_of(key: &[u8], from: usize, depth: usize) -> &[u8] {
    let root = usize::from(from == 0 && key.first() == Some(&b'/'));
    let rest = key.get(from..key.len().min(from + NAME_BYTES_MAX)).unwrap_or_default();
    let last = memchr::memchr_iter(b'/', rest).take(depth + root).last();
    &key[..last.map_or(from, |at| from + at + 1).min(key.len())]
}

/// Turns the `limit` of a request into a number of rows.
pub fn limit_of(limit: u32) -> usize {
    if limit == 0 { LIMIT_DEFAULT } else { LIMIT_MAX.min(limit as usize) }
}

/// The rows with the highest scores. Among equal ones, the first by name stay.
struct Best {
    limit: usize,
    name_bytes_max: usize,
    /// The worst row is on top.
    rows: BinaryHeap<(Reverse<u64>, Vec<u8>, Sums)>,
}

impl Best {
    #[inline]
    fn offer(&mut self, score: u64, name: &[u8], sums: Sums) {
        let name = &name[..name.len().min(self.name_bytes_max)];
        if self.rows.len() == self.limit {
            if self.rows.peek().is_some_and(|it| (it.0, &it.1[..]) <= (Reverse(score), name)) {
                return;
            }
            self.rows.pop();
        }
        self.rows.push((Reverse(score), name.to_vec(), sums));
    }

    fn sorted(&mut self) -> Vec<Size> {
        let rows = std::mem::take(&mut self.rows).into_sorted_vec();
        rows.into_iter().map(|(_, name, sums)| sums.named(name)).collect()
    }
}

pub struct Usage {
    prefix: Vec<u8>,
    depth: usize,
    /// The rows that later keys may still belong to, as lengths of the start of `name`, shortest first.
    open: Vec<(usize, Sums)>,
    name: Vec<u8>,
    total: Sums,
    prefix_count: u64,
    prefixes: Best,
    largest: Best,
    most_versions: Best,
}

impl Usage {
    pub fn new(request: &UsageRequest) -> Usage {
        let (limit, name_bytes_max) =
            (limit_of(request.limit), request.prefix.len() + NAME_BYTES_MAX);
        // A long prefix is repeated in each row, and must not make a huge response.
        let limit = limit.min(1 + 2 * LIMIT_MAX * NAME_BYTES_MAX / name_bytes_max);
        let best = || Best { limit, name_bytes_max, rows: BinaryHeap::new() };
        Usage {
            prefix: request.prefix.to_vec(),
            depth: DEPTH_MAX.min(request.depth as usize),
            open: Vec::new(),
            name: Vec::new(),
            total: Sums::default(),
            prefix_count: 0,
            prefixes: best(),
            largest: best(),
            most_versions: best(),
        }
    }

    /// Adds a key with the prefix. Keys must come in ascending order.
    pub fn add(&mut self, key: &[u8], sums: Sums) {
        let row = prefix_of(key, self.prefix.len(), self.depth);
        while self.open.last().is_some_and(|(len, _)| !key.starts_with(&self.name[..*len])) {
            self.close();
        }
        match self.open.last_mut() {
            Some((len, open)) if *len == row.len() => open.add(sums),
            _ => self.begin(row, sums),
        }
        self.total.add(sums);
        self.largest.offer(sums.bytes(), key, sums);
        if sums.versions > 1 {
            self.most_versions.offer(sums.versions, key, sums);
        }
    }

    /// Opens `row`. A shorter row may get its first key after longer ones have closed, but is never opened twice: it
    /// closes only when the keys no longer begin with it.
    fn begin(&mut self, row: &[u8], sums: Sums) {
        self.name.clear();
        self.name.extend_from_slice(row);
        self.open.push((row.len(), sums));
    }

    fn close(&mut self) {
        if let Some((len, sums)) = self.open.pop() {
            self.prefix_count += 1;
            self.prefixes.offer(sums.bytes(), &self.name[..len], sums);
        }
    }

    /// Returns the result, without a header.
    pub fn finish(&mut self) -> UsageResponse {
        while !self.open.is_empty() {
            self.close();
        }
        UsageResponse {
            total: Some(self.total.named(self.prefix.clone())),
            prefixes: self.prefixes.sorted(),
            prefix_count: self.prefix_count,
            largest: self.largest.sorted(),
            most_versions: self.most_versions.sorted(),
            ..UsageResponse::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::collection::{btree_map, vec};
    use proptest::sample::select;

    use super::*;

    #[test]
    fn row_ends_after_the_last_wanted_level() {
        for (key, from, depth, row) in [
            ("/registry/pods/shop/web", 0, 4, "/registry/pods/shop/"),
            ("/registry/pods/shop/web", 0, 1, "/registry/"),
            ("/registry/pods/shop/web", 10, 1, "/registry/pods/"),
            ("/registry/pods/shop/web", 12, 0, "/registry/po"),
            ("a/b/c", 0, 1, "a/"),
            ("/a", 0, 1, "/"),
            ("a", 0, 1, ""),
        ] {
            assert_eq!(prefix_of(key.as_bytes(), from, depth), row.as_bytes());
        }
    }

    proptest::proptest! {
        #[test]
        fn largest_rows_equal_those_of_a_full_table(
            keys in btree_map(vec(select(&b"//.a"[..]), 1..7), 1..9_u64, 0..60),
            depth in 0..4_u32,
            limit in 1..9_u32,
        ) {
            let mut usage = Usage::new(&UsageRequest { depth, limit, ..UsageRequest::default() });
            let mut table = BTreeMap::<&[u8], u64>::new();
            for (key, live_bytes) in &keys {
                usage.add(key, Sums { live_bytes: *live_bytes, ..Sums::default() });
                *table.entry(prefix_of(key, 0, depth as usize)).or_default() += live_bytes;
            }
            let (found, mut rows) = (usage.finish(), Vec::from_iter(table));
            assert_eq!(found.prefix_count, rows.len() as u64);
            rows.sort_by_key(|(name, bytes)| (Reverse(*bytes), *name));
            rows.truncate(limit as usize);
            let found = found.prefixes.iter().map(|it| (&it.name[..], it.live_bytes));
            assert_eq!(Vec::from_iter(found), rows);
        }
    }
}
