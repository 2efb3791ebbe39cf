//! The write path: one transaction, whose changes share a main revision.
//!
//! Changes go straight into the caller's open store transaction, and cannot be rolled back. So all client errors are
//! detected before the first change, and any later error means that the store is corrupt.
//!
//! Each change writes one entry to KEY and one to REV, and moves the key's counted flag from the previous version to
//! the new one. LEASE_KEYS always holds exactly the lease attachments of the live versions.

use smallvec::SmallVec;

use super::Mvcc;
use super::error::MvccError;
use super::keys::{
    End, Interval, KEY, KeyBuf, LEASE_KEYS, REV, key_of_lease, lease_key, split, unescape,
};
use super::reader::{Moment, Reader, Version, entry, version_after};
use super::record::{KeyMeta, KeyValue, NewRecord};
use super::response::{LargeResponse, ResponseBuilder};
use super::revision::Revision;
use super::wire::put_int;
use super::{chunks, compression};
use crate::proto::etcdserverpb::{DeleteRangeRequest, PutRequest};
use crate::store::{Edge, Store, Swept};

/// Field number of `prev_kv` in `etcdserverpb.PutResponse`. The next two constants are field numbers of
/// `DeleteRangeResponse`.
const PUT_PREV_KV: u8 = 2;
const DELETED: u8 = 2;
const DELETED_PREV_KVS: u8 = 3;

/// A write transaction. The revision advances only if it changes a key ([`WriteTxn::finish`]).
pub(super) struct WriteTxn<'m> {
    mvcc: &'m mut Mvcc,
    store: &'m mut Store,
    changes: u32,
    /// The cached position of the last leaf in the B-tree of revisions. With it, a bulk delete appends its tombstones
    /// without searching the tree. Any other write clears this cache.
    edge: Option<Edge>,
    /// Deletes stop once the store's cost has reached this value.
    cost_max: u64,
}

/// Minimum number of keys for which a delete processes a whole B-tree leaf at a time, instead of key by key.
///
/// A lease's keys may be scattered over many leaves. So if a leaf holds fewer than `FEW` of them, revoking the lease
/// deletes the next `MANY` keys one by one. Both numbers are smaller in tests, which have few keys.
const MANY: u64 = if cfg!(test) { 2 } else { 16 };
const FEW: u64 = if cfg!(test) { 2 } else { 4 };

/// The cost of storing a put or a delete, without its value and its pages.
const CHANGE_COST: u64 = 1_000;
/// The same for a delete that shares its leaves with many others.
const BULK_CHANGE_COST: u64 = 300;

/// The keys that a bulk delete has deleted in one B-tree leaf.
#[derive(Default)]
struct Deletions {
    /// For each deleted key: the revision and lease of the version that it had, and the offset in `keys` at which the
    /// key ends.
    changes: Vec<(Revision, i64, usize)>,
    keys: Vec<u8>,
}

impl Deletions {
    fn clear(&mut self) {
        self.changes.clear();
        self.keys.clear();
    }

    fn add(&mut self, prefix: &[u8], former: Revision, lease: i64) {
        unescape(prefix, |chunk| self.keys.extend_from_slice(chunk));
        self.changes.push((former, lease, self.keys.len()));
    }

    fn get(&self, at: usize) -> (&[u8], Revision, i64) {
        let start = at.checked_sub(1).map_or(0, |before| self.changes[before].2);
        let (former, lease, end) = self.changes[at];
        (&self.keys[start..end], former, lease)
    }

    fn last(&self) -> Option<&[u8]> {
        Some(self.get(self.changes.len().checked_sub(1)?).0)
    }
}

impl<'m> WriteTxn<'m> {
    pub fn begin(mvcc: &'m mut Mvcc, store: &'m mut Store) -> WriteTxn<'m> {
        WriteTxn::resume(mvcc, store, 0, u64::MAX)
    }

    /// Continues a transaction that has made this many `changes`, with work of about this `cost`.
    pub fn resume(
        mvcc: &'m mut Mvcc,
        store: &'m mut Store,
        changes: u32,
        cost: u64,
    ) -> WriteTxn<'m> {
        let cost_max = store.cost().saturating_add(cost);
        WriteTxn { mvcc, store, changes, edge: None, cost_max }
    }

    pub fn changes(&self) -> u32 {
        self.changes
    }

    /// Whether the cost is used up. Ask only after a step, so that each slice makes progress.
    #[inline]
    pub fn must_pause(&self) -> bool {
        self.store.cost() >= self.cost_max
    }

    /// The main revision of this transaction's changes.
    pub fn main(&self) -> i64 {
        self.mvcc.current + 1
    }

    /// The current revision as seen inside the transaction. It advances with the first change.
    pub fn revision(&self) -> i64 {
        if self.changes > 0 { self.main() } else { self.mvcc.current }
    }

    /// A reader that sees this transaction's changes so far.
    pub fn reader(&self) -> Reader<'_> {
        let mut revisions = self.mvcc.revisions();
        revisions.current = self.revision();
        Reader::new(self.store.view(), revisions)
    }

    /// Returns the point that this transaction has reached in the MVCC history. A response that is encoded later uses
    /// it to read the state as it is now.
    pub fn moment(&self) -> Moment {
        let last_change = match self.changes.checked_sub(1) {
            Some(last) => Revision::new(self.main(), last),
            None => Revision::new(self.mvcc.current, u32::MAX),
        };
        Moment { current: self.revision(), last_change }
    }

    /// Ends the transaction, and returns the new current revision.
    pub fn finish(self) -> i64 {
        self.mvcc.current = self.revision();
        self.mvcc.current
    }

    fn next_revision(&mut self) -> Revision {
        let revision = Revision::new(self.main(), self.changes);
        self.changes += 1;
        self.mvcc.counts.changes += 1;
        revision
    }

    /// Validates a put: `ignore_value` and `ignore_lease` require that the key exists.
    pub fn check_put(reader: &Reader<'_>, request: &PutRequest) -> Result<(), MvccError> {
        if !request.ignore_value && !request.ignore_lease {
            return Ok(());
        }
        match reader.newest(&KeyBuf::of(&request.key))? {
            Some(version) if !version.meta.tombstone => Ok(()),
            _ => Err(MvccError::KeyNotFound),
        }
    }

    /// Puts a key. If `out` is given, appends the `PutResponse` without its header.
    ///
    /// `ignore_value` and `ignore_lease` require an existing key. But an earlier delete without an upper bound in the
    /// same transaction may have removed the key, because validation misses that overlap. The put then gets an empty
    /// value or no lease.
    pub fn put(
        &mut self,
        request: &PutRequest,
        out: Option<&mut ResponseBuilder>,
    ) -> Result<(), MvccError> {
        // This put appends to the REV tree, and may split the cached leaf.
        self.edge = None;
        self.mvcc.counts.puts += 1;
        self.mvcc.counts.put_bytes += (request.key.len() + request.value.len()) as u64;
        // Take the moment before this change is counted, so that a deferred `prev_kv` reads the old value.
        let before = self.moment();
        let revision = self.next_revision();
        let mut key = KeyBuf::of(&request.key);
        key.version(revision);
        let wants_former = request.ignore_value || (request.prev_kv && out.is_some());
        // Unless the previous value is needed, one descent both finds the previous version and inserts the new one.
        let opening = match wants_former {
            true => None,
            false => self.store.opening(KEY, key.full())?,
        };
        let (newest, kept_value, opening) = match opening {
            Some(opening) => (version_after(&opening, &key)?, Vec::new(), Some(opening)),
            None => {
                let reader = self.reader();
                let newest = reader.newest(&key)?;
                let kept_value = match live(newest) {
                    Some(live) if wants_former => {
                        former_value(&reader, before, request, live, out)?
                    }
                    _ => Vec::new(),
                };
                (newest, kept_value, None)
            }
        };
        let live = live(newest);
        let value = if request.ignore_value { &kept_value[..] } else { &request.value[..] };
        let lease = match live {
            Some(live) if request.ignore_lease => live.meta.lease,
            _ => request.lease,
        };
        let (create, version) = match live {
            Some(live) => (live.meta.create, live.meta.version + 1),
            None => (revision.main, 1),
        };
        let meta =
            KeyMeta { tombstone: false, create, version, lease, value_len: value.len() as u64 };
        match opening {
            Some(opening) => {
                opening.put(meta.encode(&mut KeyMeta::buffer()), true, live.is_some());
            }
            None => self.write_version(&mut key, live, revision, meta)?,
        }
        // Members compare this sum to detect diverging state. It covers the value's length, but not its bytes.
        let words = [create, version, lease, value.len() as i64].map(i64::to_le_bytes);
        // A second call of the CRC would cost more than this copy.
        let mut hashed = SmallVec::<[u8; 256]>::from_slice(&request.key);
        hashed.extend_from_slice(words.as_flattened());
        self.mvcc.put_sum = self.mvcc.put_sum.wrapping_add(crc32c::crc32c(&hashed).into());
        let modified = revision.main;
        let kv = KeyValue { key: &request.key, create, modified, version, value, lease };
        // Link to the newest version even if it is a tombstone, so that compaction removes it.
        self.write_record(newest, revision, kv)?;

        let old_lease = live.map_or(0, |live| live.meta.lease);
        if old_lease != lease {
            self.detach(old_lease, &request.key)?;
            if lease != 0 {
                self.store.put(LEASE_KEYS, &lease_key(lease, &request.key), &[], false)?;
            }
        }
        Ok(())
    }

    /// Counts a delete request. If `out` is given, appends the `DeleteRangeResponse` without its header. Call it before
    /// [`WriteTxn::delete_keys`], while the keys still exist.
    pub fn begin_delete(
        &mut self,
        request: &DeleteRangeRequest,
        out: Option<&mut ResponseBuilder>,
    ) -> Result<(), MvccError> {
        self.mvcc.counts.deletes += 1;
        let Some(out) = out else { return Ok(()) };
        let (reader, interval) = (self.reader(), Interval::new(&request.key, &request.range_end));
        put_int(&mut out.bytes, DELETED, reader.count(interval, 0)? as i64);
        if request.prev_kv {
            let interval = (&request.key, &request.range_end);
            out.keys(&reader, Some(self.moment()), DELETED_PREV_KVS, interval)?;
        }
        Ok(())
    }

    /// Deletes the keys in a range. Returns false if it had to pause; another call then deletes the rest.
    pub fn delete_keys(&mut self, request: &DeleteRangeRequest) -> Result<bool, MvccError> {
        let interval = Interval::new(&request.key, &request.range_end);
        if interval.end == End::Single || self.reader().count(interval, 0)? < MANY {
            return self.delete_one_by_one(interval);
        }
        let (mut from, end) = interval.bounds();
        let mut deletions = Deletions::default();
        loop {
            let until = end.as_ref().map(KeyBuf::prefix);
            match self.delete_in_leaf(&mut deletions, from.prefix(), until, None)? {
                Swept::Some(_) => {}
                Swept::End => return Ok(true),
                Swept::Long => {
                    // The bulk path cannot handle the next key, so delete that one alone.
                    let mut user_key = Vec::new();
                    let mut scan = self.reader().scan(interval, self.revision());
                    if !scan.next()? {
                        return Ok(true);
                    }
                    unescape(scan.entry()?.prefix, |chunk| user_key.extend_from_slice(chunk));
                    drop(scan);
                    self.delete_one_by_one(Interval { start: &user_key, end: End::Single })?;
                }
            }
            if self.must_pause() {
                return Ok(false);
            }
            // Continue at the last deleted key. It is no longer counted, so the seek passes over it.
            if let Some(last) = deletions.last() {
                from = KeyBuf::of(last);
            }
        }
    }

    /// Deletes keys from one B-tree leaf: the leaf that holds the first key in `from..until`. Only keys in that range
    /// are deleted. If `only_of_lease` is set, only the keys attached to that lease are deleted.
    fn delete_in_leaf(
        &mut self,
        deletions: &mut Deletions,
        from: &[u8],
        until: Option<&[u8]>,
        only_of_lease: Option<i64>,
    ) -> Result<Swept, MvccError> {
        deletions.clear();
        let (main, first) = (self.main(), self.changes);
        let mut is_malformed = false;
        let mut buffer = KeyMeta::buffer();
        let tombstone = KeyMeta::TOMBSTONE.encode(&mut buffer);
        let swept =
            self.store.supersede(KEY, from, until, tombstone, &mut |key, value, name| {
                let (Some((prefix, revision)), Some(meta)) = (split(key), KeyMeta::decode(value))
                else {
                    // The callback cannot return an error, so report it after the call.
                    is_malformed = true;
                    return false;
                };
                if only_of_lease.is_some_and(|lease| lease != meta.lease) {
                    return false;
                }
                // Each delete gets the next sub revision. Its tombstone sorts directly before the version that it
                // replaces, as `supersede` requires.
                let own = Revision::new(main, first + deletions.changes.len() as u32);
                deletions.add(prefix, revision, meta.lease);
                name.extend_from_slice(prefix);
                name.extend_from_slice(&own.to_bytes_newest_first());
                true
            })?;
        if is_malformed {
            return Err(MvccError::damaged("an entry of the key tree is malformed"));
        }
        if swept == Swept::Long {
            // The store changed nothing, so discard the collected deletes.
            *deletions = Deletions::default();
            return Ok(swept);
        }
        let edge = self.edge.get_or_insert_with(|| Store::edge(REV));
        for at in 0..deletions.changes.len() {
            let (key, former, _) = deletions.get(at);
            let kv = KeyValue { key, ..KeyValue::default() };
            let record = NewRecord { prev: Some(former), kv };
            let revision = Revision::new(main, first + at as u32).to_bytes();
            let len = record.encoded_len();
            self.store.append_with(edge, &revision, len, |slice| record.encode(slice))?;
        }
        let bytes = deletions.keys.len() as u64;
        self.store.charge(BULK_CHANGE_COST * deletions.changes.len() as u64 + bytes);
        self.changes += deletions.changes.len() as u32;
        self.mvcc.counts.changes += deletions.changes.len() as u64;
        // For a revoked lease, the caller detaches all these keys with one range delete.
        if only_of_lease.is_none() {
            for at in 0..deletions.changes.len() {
                let (key, _, lease) = deletions.get(at);
                self.detach(lease, key)?;
            }
        }
        Ok(swept)
    }

    fn delete_one_by_one(&mut self, interval: Interval<'_>) -> Result<bool, MvccError> {
        // These deletes append to the REV tree, and may split the cached leaf.
        self.edge = None;
        let (mut key, end) = interval.bounds();
        let mut user_key = Vec::new();
        loop {
            // A deleted key loses its counted flag, so the same seek finds the next live key.
            let mut cursor = self.store.view().cursor(KEY);
            let found = cursor.seek_counted(key.prefix())?;
            if !found || end.as_ref().is_some_and(|end| cursor.key() >= end.prefix()) {
                return Ok(true);
            }
            let entry = entry(&cursor)?;
            key.set_prefix(entry.prefix);
            user_key.clear();
            unescape(entry.prefix, |chunk| user_key.extend_from_slice(chunk));
            let live = Version { revision: entry.revision, meta: entry.meta };
            drop(cursor);
            self.write_delete(&user_key, &mut key, live)?;
            if self.must_pause() {
                return Ok(false);
            }
        }
    }

    /// Deletes the keys attached to a lease. Returns false if it had to pause; another call then deletes the rest.
    pub fn delete_keys_of_lease(&mut self, lease: i64) -> Result<bool, MvccError> {
        let first = lease_key(lease, b"");
        let damaged = || MvccError::damaged("a key is attached to a lease it has not");
        let mut user_key = Vec::new();
        let mut deletions = Deletions::default();
        let changes = self.changes;
        // Number of keys to delete one by one before trying a whole leaf. Few leases have many keys.
        let mut one_by_one = MANY;
        loop {
            if self.changes > changes && self.must_pause() {
                return Ok(false);
            }
            // A delete detaches the key, so the same seek finds the next one.
            let mut cursor = self.store.view().cursor(LEASE_KEYS);
            if !cursor.seek(&first)? {
                return Ok(true);
            }
            let Some(attached) = key_of_lease(cursor.key(), lease) else { return Ok(true) };
            user_key.clear();
            user_key.extend_from_slice(attached);
            drop(cursor);
            let mut key = KeyBuf::of(&user_key);
            let live = match self.reader().newest(&key)? {
                Some(live) if live.meta.lease == lease && !live.meta.tombstone => live,
                _ => return Err(damaged()),
            };
            if one_by_one == 0 {
                // Also delete the lease's other keys in the same leaf.
                let swept = self.delete_in_leaf(&mut deletions, key.prefix(), None, Some(lease))?;
                if let Some(last) = deletions.last().filter(|_| swept != Swept::Long) {
                    // Both trees have the lease's keys in the same order, so the deleted keys are the first ones in
                    // LEASE_KEYS.
                    let behind = [&lease_key(lease, last)[..], b"\0"].concat();
                    let detached = self.store.delete_range(LEASE_KEYS, &first, &behind)?;
                    if detached != deletions.changes.len() as u64 {
                        return Err(damaged());
                    }
                    // Rebuilding a leaf does not pay if the lease's keys are scattered.
                    one_by_one = if detached < FEW { MANY } else { 0 };
                    continue;
                }
            }
            one_by_one = one_by_one.saturating_sub(1);
            // This delete appends to the REV tree, and may split the cached leaf.
            self.edge = None;
            self.write_delete(&user_key, &mut key, live)?;
        }
    }

    fn write_delete(
        &mut self,
        user_key: &[u8],
        key: &mut KeyBuf,
        live: Version,
    ) -> Result<(), MvccError> {
        let revision = self.next_revision();
        self.write_version(key, Some(live), revision, KeyMeta::TOMBSTONE)?;
        let kv = KeyValue { key: user_key, ..KeyValue::default() };
        self.write_record(Some(live), revision, kv)?;
        self.detach(live.meta.lease, user_key)
    }

    /// Adds a new version of `key` to the key index (the KEY tree). `live` is the version that it replaces, if any,
    /// which then no longer counts as an existing key.
    fn write_version(
        &mut self,
        key: &mut KeyBuf,
        live: Option<Version>,
        revision: Revision,
        meta: KeyMeta,
    ) -> Result<(), MvccError> {
        let mut buffer = KeyMeta::buffer();
        let (value, is_counted) = (meta.encode(&mut buffer), !meta.tombstone);
        match live {
            None => self.store.put(KEY, key.version(revision), value, is_counted)?,
            Some(live) => {
                let mut former = KeyBuf::empty();
                former.set_prefix(key.prefix());
                let (key, former) = (key.version(revision), former.version(live.revision));
                if !self.store.put_before(KEY, key, value, is_counted, former)? {
                    return Err(MvccError::damaged("a version of a key vanished"));
                }
            }
        }
        Ok(())
    }

    /// Stores a put or delete under its `revision`, with a link to `former`, the key's previous version.
    fn write_record(
        &mut self,
        former: Option<Version>,
        revision: Revision,
        kv: KeyValue<'_>,
    ) -> Result<(), MvccError> {
        self.store.charge(CHANGE_COST + (kv.key.len() + kv.value.len()) as u64);
        let record = NewRecord { prev: former.map(|version| version.revision), kv };
        if self.mvcc.compresses && compression::write(self.store, revision, &record)? {
            return Ok(());
        }
        chunks::write(self.store, revision, record, self.mvcc.may_cut)
    }

    fn detach(&mut self, lease: i64, user_key: &[u8]) -> Result<(), MvccError> {
        if lease != 0 {
            self.store.delete(LEASE_KEYS, &lease_key(lease, user_key))?;
        }
        Ok(())
    }
}

/// The newest version of a key, unless it is a tombstone.
fn live(newest: Option<Version>) -> Option<Version> {
    newest.filter(|version| !version.meta.tombstone)
}

/// Appends `prev_kv` to a put's response if requested. Returns the previous value if `ignore_value` is set.
fn former_value(
    reader: &Reader<'_>,
    moment: Moment,
    request: &PutRequest,
    live: Version,
    out: Option<&mut ResponseBuilder>,
) -> Result<Vec<u8>, MvccError> {
    let stored = reader.stored(live.revision)?;
    if let Some(out) = out.filter(|_| request.prev_kv) {
        out.key(reader, moment, PUT_PREV_KV, &request.key, stored)?;
    }
    if !request.ignore_value {
        return Ok(Vec::new());
    }
    reader.view.verified_twice(|| Ok(reader.stored(live.revision)?.value()?.into_owned()))
}

impl Mvcc {
    /// Puts a key. The caller must check that the lease exists. The reply's body is the `PutResponse` without its
    /// header.
    ///
    /// Errors: [`MvccError::KeyNotFound`] if `ignore_value` or `ignore_lease` is set and the key does not exist.
    pub fn put(&mut self, store: &mut Store, request: &PutRequest) -> Result<Reply, MvccError> {
        // The store cannot roll back, so validate before the first write.
        WriteTxn::check_put(&self.reader(store.view()), request)?;
        let mut body = ResponseBuilder::at_once(self.at_once_bytes);
        let mut txn = WriteTxn::begin(self, store);
        txn.put(request, Some(&mut body))?;
        Ok(Reply::of(txn.finish(), body))
    }

    /// Deletes the keys in a range. The reply's body is the `DeleteRangeResponse` without its header. The revision
    /// advances only if a key is deleted.
    pub fn delete_range(
        &mut self,
        store: &mut Store,
        request: &DeleteRangeRequest,
    ) -> Result<Reply, MvccError> {
        let mut body = ResponseBuilder::at_once(self.at_once_bytes);
        let mut txn = WriteTxn::begin(self, store);
        txn.begin_delete(request, Some(&mut body))?;
        txn.delete_keys(request)?;
        Ok(Reply::of(txn.finish(), body))
    }

    /// Deletes the keys attached to a lease, all in one revision and in ascending order, and
    /// returns their number.
    pub fn delete_lease_keys(&mut self, store: &mut Store, lease: i64) -> Result<u64, MvccError> {
        let mut txn = WriteTxn::begin(self, store);
        txn.delete_keys_of_lease(lease)?;
        let deleted = txn.changes;
        txn.finish();
        Ok(deleted.into())
    }
}

/// The result of a write or a transaction.
#[derive(Debug)]
pub struct Reply {
    /// The revision for the response header.
    pub revision: i64,
    /// The encoded response fields, without the header.
    pub body: Vec<u8>,
    /// Set if the response is too large to encode at once; `body` is then empty. The caller uses it to encode the
    /// response in steps, reading the store as of the commit that contains this write. A later commit also works if
    /// compaction has removed nothing in between.
    pub large: Option<Box<LargeResponse>>,
}

impl Reply {
    pub fn new(revision: i64, body: Vec<u8>) -> Reply {
        Reply { revision, body, large: None }
    }

    pub(super) fn of(revision: i64, answer: ResponseBuilder) -> Reply {
        let (body, large) = answer.finish();
        Reply { revision, body, large }
    }
}
