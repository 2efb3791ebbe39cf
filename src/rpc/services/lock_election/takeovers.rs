//! Remembers the keys that the mutex or the election of etcd's client library has recently asked for.
//!
//! They take the key of a failed Lock or Campaign call over without a write, and then hold the lock with it. That can happen
//! before the call's own write is applied, and so before the server wants to delete the key.

use std::collections::VecDeque;
use std::hash::BuildHasher;

use bytes::Bytes;
use prost::Message;
use rustc_hash::{FxBuildHasher, FxHashMap};

use crate::apply::envelope::field_of;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{Compare, RequestOp};

/// The numbers of two fields of a `TxnRequest`.
const COMPARE_FIELD: u32 = 1;
const FAILURE_FIELD: u32 = 3;
/// Chosen to exceed the open proposals of three members. They take less than 2 MiB.
const TAKEOVERS_MAX: usize = 32_000;
/// The index of a transaction that this member has proposed, and not yet seen in the log.
pub const PROPOSED: u64 = u64::MAX;

/// Returns the key that a transaction creates if it is missing, as `concurrency.Mutex` and `concurrency.Election` do.
pub fn claimed_key(txn: &[u8]) -> Option<Bytes> {
    let compare = Compare::decode(field_of(txn, COMPARE_FIELD)?).ok()?;
    let key = (compare == super::created_at(&compare.key, 0)).then_some(compare.key)?;
    // Only the transaction of a Lock or Campaign call reads the key without its value.
    match RequestOp::decode(field_of(txn, FAILURE_FIELD)?).ok()?.request? {
        Request::RequestRange(read) if read.keys_only => None,
        _ => Some(key),
    }
}

#[derive(Default)]
pub struct Takeovers {
    /// The log index of the last takeover by the hash of its key; 0 once that is over. A collision only leaves a key to its lease.
    indexes: FxHashMap<u64, u64>,
    /// The keys of `indexes`, oldest first.
    order: VecDeque<u64>,
}

impl Takeovers {
    pub fn add(&mut self, key: &[u8], index: u64) {
        let hash = FxBuildHasher.hash_one(key);
        if self.indexes.insert(hash, index).is_none() {
            self.order.push_back(hash);
        }
        if self.order.len() > TAKEOVERS_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.indexes.remove(&oldest);
        }
    }

    pub fn has(&self, key: &[u8]) -> bool {
        self.indexes.get(&FxBuildHasher.hash_one(key)).is_some_and(|index| *index > 0)
    }

    /// Forgets a takeover of `key` up to the index `applied`, because a new call begins after it.
    pub fn end(&mut self, key: &[u8], applied: u64) {
        let index = self.indexes.get_mut(&FxBuildHasher.hash_one(key));
        if let Some(index) = index.filter(|it| **it <= applied) {
            *index = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_oldest_takeovers_are_forgotten() {
        let mut takeovers = Takeovers::default();
        (0..=TAKEOVERS_MAX).for_each(|it| takeovers.add(&it.to_be_bytes(), 1));
        assert_eq!([0_usize, 1].map(|it| takeovers.has(&it.to_be_bytes())), [false, true]);
    }
}
