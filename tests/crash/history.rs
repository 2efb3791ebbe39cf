//! Records the responses that clients received, and checks them for linearizability.
//!
//! Each key is a register, and each value is written only once. Every response carries the revision of the put, or of
//! the value that was read. This fixes the order of all operations, so linearizability reduces to three rules:
//! - each revision belongs to one put, and a read at that revision returns the value of that put;
//! - an operation that begins after another has ended sees no older revision, of its key or of the store;
//! - no value is read before its put has begun.

use std::collections::BTreeMap;

/// A successful put or read. All times are microseconds on the same clock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Op {
    pub begun_us: u64,
    pub ended_us: u64,
    pub key: u32,
    /// The value that was put or read; 0 if the key did not exist.
    pub value: u64,
    /// The revision of the put, or the mod revision of the value that was read; 0 if the key did not exist.
    pub revision: i64,
    /// The store revision from the response header.
    pub store_revision: i64,
    pub is_put: bool,
}

#[derive(Debug, Default)]
pub struct History {
    pub ops: Vec<Op>,
    /// Key and start time of every put that was sent, acknowledged or not, indexed by its unique value.
    pub puts: BTreeMap<u64, (u32, u64)>,
    /// The key and value of each event that the watcher received, by revision.
    pub watched: BTreeMap<i64, (u32, u64)>,
}

impl History {
    /// Checks the history, and describes the first violation, if any.
    pub fn violation(&self) -> Option<String> {
        self.revisions().or_else(|| self.real_time()).or_else(|| self.watch())
    }

    /// Returns the longest gap between acknowledged writes from `from_us` to `to_us`.
    pub fn longest_pause_us(&self, from_us: u64, to_us: u64) -> u64 {
        let acknowledged = self.ops.iter().filter(|op| op.is_put).map(|op| op.ended_us);
        let mut times: Vec<u64> = acknowledged.filter(|at| (from_us..to_us).contains(at)).collect();
        times.extend([from_us, to_us]);
        times.sort_unstable();
        times.windows(2).map(|two| two[1] - two[0]).max().unwrap_or(0)
    }

    fn revisions(&self) -> Option<String> {
        let mut known: BTreeMap<i64, (u32, u64)> = BTreeMap::new();
        for op in &self.ops {
            if op.revision == 0 {
                continue;
            }
            let Some((key, begun_us)) = self.puts.get(&op.value) else {
                return Some(format!("a value that was never written: {op:?}"));
            };
            if *key != op.key || *begun_us > op.ended_us {
                return Some(format!("read before it was written, or at another key: {op:?}"));
            }
            let there = known.entry(op.revision).or_insert((op.key, op.value));
            if *there != (op.key, op.value) {
                return Some(format!("revision {} is {there:?} and {op:?}", op.revision));
            }
        }
        let mut of_values: BTreeMap<u64, i64> = BTreeMap::new();
        for (revision, (_, value)) in known {
            if let Some(other) = of_values.insert(value, revision) {
                return Some(format!("value {value} was written at {other} and at {revision}"));
            }
        }
        None
    }

    fn real_time(&self) -> Option<String> {
        let mut by_end: Vec<&Op> = self.ops.iter().collect();
        by_end.sort_by_key(|op| op.ended_us);
        let mut by_begin: Vec<&Op> = self.ops.iter().collect();
        by_begin.sort_by_key(|op| op.begun_us);
        let mut ended = by_end.into_iter().peekable();
        let mut of_keys: BTreeMap<u32, &Op> = BTreeMap::new();
        let mut of_store: Option<&Op> = None;
        for op in by_begin {
            while let Some(before) = ended.next_if(|before| before.ended_us < op.begun_us) {
                let last = of_keys.entry(before.key).or_insert(before);
                if before.revision > last.revision {
                    *last = before;
                }
                if of_store.is_none_or(|last| before.store_revision > last.store_revision) {
                    of_store = Some(before);
                }
            }
            if let Some(last) = of_keys.get(&op.key) {
                let stale = if op.is_put {
                    op.revision <= last.revision
                } else {
                    op.revision < last.revision
                };
                if stale {
                    return Some(format!("{op:?} is before {last:?}, which had ended"));
                }
            }
            if let Some(last) = of_store
                && op.store_revision < last.store_revision
            {
                return Some(format!("{op:?} sees an older store than {last:?}, which had ended"));
            }
        }
        None
    }

    /// Checks the watch events against the acknowledged puts. The watcher itself checks for gaps between revisions.
    fn watch(&self) -> Option<String> {
        let mut seen: BTreeMap<u64, i64> = BTreeMap::new();
        for (revision, (_, value)) in self.watched.iter().filter(|(_, (_, value))| *value != 0) {
            if let Some(other) = seen.insert(*value, *revision) {
                return Some(format!("value {value} was applied at {other} and at {revision}"));
            }
        }
        let last = self.watched.last_key_value().map_or(0, |(revision, _)| *revision);
        for op in self.ops.iter().filter(|op| op.is_put && op.revision <= last) {
            if self.watched.get(&op.revision) != Some(&(op.key, op.value)) {
                let there = self.watched.get(&op.revision);
                return Some(format!("acknowledged and lost: {op:?}, the watcher saw {there:?}"));
            }
        }
        None
    }
}

/// Tests of the checker itself, with handwritten histories that violate each rule.
mod checker {
    use super::*;

    fn put(begun_us: u64, ended_us: u64, value: u64, revision: i64) -> Op {
        let store_revision = revision;
        Op { begun_us, ended_us, key: 1, value, revision, store_revision, is_put: true }
    }

    fn read(begun_us: u64, ended_us: u64, value: u64, revision: i64) -> Op {
        Op { is_put: false, ..put(begun_us, ended_us, value, revision) }
    }

    fn history(ops: Vec<Op>) -> History {
        let puts = [(1, (1, 0)), (2, (1, 20)), (3, (1, 40))].into();
        History { ops, puts, watched: BTreeMap::new() }
    }

    #[test]
    fn checker_accepts_linearizable_histories() {
        let ops = vec![put(0, 10, 1, 2), read(5, 30, 2, 3), put(20, 30, 2, 3), read(31, 32, 2, 3)];
        assert_eq!(history(ops).violation(), None);
        // An unacknowledged put may have taken effect at any time, or never.
        assert_eq!(history(vec![put(0, 10, 1, 2), read(50, 60, 3, 9)]).violation(), None);
    }

    #[test]
    fn longest_gap_between_writes_is_measured_ignoring_reads() {
        let history = history(vec![put(0, 10, 1, 2), read(11, 12, 1, 2), put(20, 30, 2, 3)]);
        assert_eq!(history.longest_pause_us(5, 35), 20);
        assert_eq!(history.longest_pause_us(30, 70), 40);
    }

    #[test]
    fn checker_detects_each_linearizability_violation() {
        let lies = [
            ("a stale read", vec![put(0, 10, 1, 2), put(20, 30, 2, 3), read(31, 32, 1, 2)]),
            ("a read before the write", vec![read(0, 10, 2, 3)]),
            ("an unwritten value", vec![read(0, 10, 9, 3)]),
            ("two values of a revision", vec![put(0, 10, 1, 2), put(20, 30, 2, 2)]),
            ("a value at two revisions", vec![put(0, 10, 1, 2), read(20, 30, 1, 3)]),
            ("a key that is gone", vec![put(0, 10, 1, 2), read(20, 30, 0, 0)]),
        ];
        for (name, ops) in lies {
            assert!(history(ops).violation().is_some(), "{name}");
        }
        let older = Op { key: 2, store_revision: 2, ..read(31, 32, 0, 0) };
        assert!(history(vec![put(20, 30, 2, 3), older]).violation().is_some(), "an older store");
        let mut lost = history(vec![put(0, 10, 1, 2)]);
        lost.watched = [(3, (1, 2))].into();
        assert!(lost.violation().is_some(), "lost");
        let mut twice = history(vec![put(0, 10, 1, 2)]);
        twice.watched = [(2, (1, 1)), (3, (1, 1))].into();
        assert!(twice.violation().is_some(), "applied twice");
    }
}
