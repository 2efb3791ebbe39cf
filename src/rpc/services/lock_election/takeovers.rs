//! Remembers the keys that the mutex or the election of etcd's client library has recently asked for.
//!
//! They take the key of a failed Lock or Campaign call over without a write, and then hold the lock with it. That can happen
//! before the call's own write is applied, and so before the server wants to delete the key. It can also happen while a follower's
//! deletion is on its way. So a deletion names the last entry that its member has searched, and the leader checks the later ones.
//!
//! Invariant: a key that holds the lock is deleted only on proof that nobody has taken it over since it was created. Whatever
//! this table forgets, or has never seen, counts as a possible takeover.

use std::collections::VecDeque;
use std::hash::BuildHasher;

use bytes::Bytes;
use prost::Message;
use prost::encoding::{WireType, decode_key, decode_varint, encode_key, encode_varint};
use rustc_hash::{FxBuildHasher, FxHashMap};

use crate::apply::envelope::field_of;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{Compare, RequestOp};

/// The numbers of two fields of a `TxnRequest`.
const COMPARE_FIELD: u32 = 1;
const FAILURE_FIELD: u32 = 3;
/// The first field of a deletion, which etcd does not know.
const SEARCHED_FIELD: u32 = 2015;
/// Chosen to exceed the open proposals of three members. They take less than 2 MiB.
const TAKEOVERS_MAX: usize = 32_000;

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

/// Begins the transaction of a deletion whose member knows of no takeover up to the entry `index`.
pub fn mark_searched(index: u64, txn: &mut Vec<u8>) {
    encode_key(SEARCHED_FIELD, WireType::Varint, txn);
    encode_varint(index, txn);
}

/// Returns the key and the index of a deletion that begins with [`mark_searched`].
#[inline]
pub fn searched_deletion(mut txn: &[u8]) -> Option<(Bytes, u64)> {
    decode_key(&mut txn).ok().filter(|it| *it == (SEARCHED_FIELD, WireType::Varint))?;
    let index = decode_varint(&mut txn).ok()?;
    Some((Compare::decode(field_of(txn, COMPARE_FIELD)?).ok()?.key, index))
}

/// A log index and its revision.
#[derive(Clone, Copy, Default)]
pub struct Place {
    pub index: u64,
    /// An upper bound on the store's revision after that entry.
    pub revision: i64,
}

impl Place {
    /// The place of a later entry. Each entry makes one revision at most.
    pub fn ahead(self, index: u64) -> Place {
        Place { index, revision: self.revision + index.saturating_sub(self.index) as i64 }
    }
}

#[derive(Default)]
struct Takeover {
    /// The place of the last takeover; zero if it was only proposed.
    place: Place,
    /// Whether this member has proposed a takeover, and not yet seen it in the log.
    is_proposed: bool,
    /// Whether a call on this member has begun, or has created the key, after it.
    is_over: bool,
}

pub struct Takeovers {
    /// By the hash of the key. A collision only leaves a key to its lease.
    by_hash: FxHashMap<u64, Takeover>,
    /// The keys of `by_hash`, oldest first.
    order: VecDeque<u64>,
    /// The keys of `by_hash` whose entry was not applied yet, in the order of the log.
    unapplied: VecDeque<u64>,
    /// Takeovers up to here may be missing.
    unknown: Place,
}

impl Takeovers {
    /// The entries after `applied` will be searched.
    pub fn new(applied: Place) -> Takeovers {
        let (by_hash, order, unapplied) = Default::default();
        Takeovers { by_hash, order, unapplied, unknown: applied }
    }

    /// Lowers the revisions of the takeovers up to `applied`. They were estimated as if every entry made a revision.
    /// `exact` returns the revision after an entry, if that is known.
    pub fn note_applied(&mut self, applied: Place, exact: impl Fn(u64) -> Option<i64>) {
        while let Some(hash) = self.unapplied.front() {
            match self.by_hash.get_mut(hash).map(|it| &mut it.place) {
                Some(place) if place.index > applied.index => return,
                Some(place) => {
                    place.revision =
                        place.revision.min(exact(place.index).unwrap_or(applied.revision))
                }
                None => {}
            }
            self.unapplied.pop_front();
        }
    }

    /// Notes that the entries up to `place` were not searched.
    pub fn skip(&mut self, place: Place) {
        let Place { index, revision } = self.unknown;
        self.unknown =
            Place { index: index.max(place.index), revision: revision.max(place.revision) };
    }

    /// Adds a takeover that has this `place` in the log, or that this member has only proposed.
    pub fn add(&mut self, key: &[u8], place: Option<Place>) {
        let hash = FxBuildHasher.hash_one(key);
        let last = self.by_hash.entry(hash).or_insert_with(|| {
            self.order.push_back(hash);
            Takeover::default()
        });
        let is_proposed = place.is_none();
        *last = Takeover { place: place.unwrap_or(last.place), is_proposed, is_over: false };
        if !is_proposed && self.unapplied.len() < TAKEOVERS_MAX {
            self.unapplied.push_back(hash);
        }
        if self.order.len() > TAKEOVERS_MAX
            && let Some(oldest) = self.order.pop_front().and_then(|it| self.by_hash.remove(&it))
        {
            self.skip(oldest.place);
        }
    }

    /// Whether `key` was taken over since the last call for it began on this member.
    pub fn has(&self, key: &[u8]) -> bool {
        self.by_hash.get(&FxBuildHasher.hash_one(key)).is_some_and(|it| !it.is_over)
    }

    /// Whether an entry after `index` may have taken `key` over.
    pub fn may_have_after(&self, key: &[u8], index: u64) -> bool {
        let last = self.by_hash.get(&FxBuildHasher.hash_one(key));
        index < last.map_or(0, |it| it.place.index).max(self.unknown.index)
    }

    /// Whether a known entry may have taken `key` over, or created it, since it was created at this `revision`.
    pub fn has_since(&self, key: &[u8], revision: i64) -> bool {
        self.by_hash
            .get(&FxBuildHasher.hash_one(key))
            .is_some_and(|it| revision <= it.place.revision)
    }

    /// Whether this table may lack a takeover of a key that was created at this `revision`.
    pub fn may_lack_since(&self, revision: i64) -> bool {
        revision <= self.unknown.revision
    }

    /// Ends a takeover of `key` up to the index `applied`, because a new call begins after it. One that is only proposed may have
    /// been given up. It counts again if it reaches the log. A mutex may still wait, so [`Takeovers::has_since`] does not change.
    pub fn begin_call(&mut self, key: &[u8], applied: u64) {
        if let Some(last) = self.by_hash.get_mut(&FxBuildHasher.hash_one(key)) {
            last.is_over |= last.place.index <= applied;
            last.is_proposed = false;
        }
    }

    /// Ends a takeover of `key` before `index`, because that entry has created the key anew.
    pub fn note_created(&mut self, key: &[u8], index: u64) {
        if let Some(last) = self.by_hash.get_mut(&FxBuildHasher.hash_one(key))
            && last.place.index < index
        {
            last.is_over |= !last.is_proposed;
            last.place.revision = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(index: u64) -> Option<Place> {
        Some(Place::default().ahead(index))
    }

    #[test]
    fn only_the_oldest_takeovers_are_forgotten_and_their_entries_count_as_unknown() {
        let mut takeovers = Takeovers::new(Place::default());
        (1..=TAKEOVERS_MAX as u64 + 1).for_each(|it| takeovers.add(&it.to_be_bytes(), at(it)));
        assert_eq!([1_u64, 2].map(|it| takeovers.has(&it.to_be_bytes())), [false, true]);
        assert_eq!([0, 1].map(|it| takeovers.may_have_after(b"any", it)), [true, false]);
        assert_eq!([1, 2].map(|it| takeovers.may_lack_since(it)), [true, false]);
    }

    #[test]
    fn takeover_behind_entries_without_a_revision_does_not_count_for_a_key_created_later() {
        let mut takeovers = Takeovers::new(Place::default());
        takeovers.add(b"key", at(100));
        takeovers.note_applied(Place { index: 99, revision: 1 }, |_| None);
        takeovers.note_applied(Place { index: 100, revision: 2 }, |_| None);
        assert_eq!([2, 3].map(|it| takeovers.has_since(b"key", it)), [true, false]);
    }

    #[test]
    fn new_call_hides_no_takeover_from_the_check_of_another_members_deletion() {
        let mut takeovers = Takeovers::new(Place::default());
        takeovers.add(b"key", at(5));
        takeovers.begin_call(b"key", 5);
        assert!(!takeovers.has(b"key"));
        takeovers.add(b"key", None);
        assert_eq!([4, 5].map(|it| takeovers.may_have_after(b"key", it)), [true, false]);
    }
}
