//! Reads one version of the store: revision checks, single key lookups, and scans of a key range at a revision.
//!
//! A reader is only a view and a few numbers. It takes no locks and keeps no state. A resumable read keeps just a key
//! and a revision between its steps.

use bytes::Bytes;

use super::changes::Change;
use super::error::MvccError;
use super::keys::{
    Interval, KEY, KeyBuf, LEASE_KEYS, LeaseKey, REV, key_of_lease, lease_key, split, unescape,
};
use super::pagination::PageCounts;
use super::record::{KeyMeta, Record};
use super::revision::{REVISION_LEN, Revision};
use super::stored::Stored;
use crate::store::{Cursor, Lookup, Opening, ReadGuard, View};

/// Maximum number of versions of one key that a range scan skips one by one. It then seeks past the rest. Advancing the
/// cursor is cheaper than a seek, and most keys have few versions.
const STEPS_MAX: u32 = 2;

/// The current revision and the compact revision of the store at one point in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Revisions {
    /// The newest revision; 1 in an empty store.
    pub current: i64,
    /// The compact revision, below which reads fail; -1 if there has been no compaction.
    pub compact: i64,
    /// The revision of the last compaction that has finished removing history.
    pub removed: i64,
}

/// Reads keys and history from a view of the store. `revisions` must match that view.
#[derive(Clone, Copy)]
pub struct Reader<'a> {
    pub(super) view: View<'a>,
    pub(super) revisions: Revisions,
    /// The cache of how many keys remain after each page of a paginated range request. `None` for a reader inside a
    /// write transaction.
    pub(super) pages: Option<&'a PageCounts>,
    /// The newest change that this reader sees. `None` means all changes in the view.
    pub(super) until: Option<Revision>,
}

/// A handle from which another thread creates a [`Reader`] for the store as it was at one commit. It keeps the memory
/// of that state valid, and holds the current and compact revisions of that state.
pub struct GuardedReader {
    pub loan: ReadGuard,
    pub(super) revisions: Revisions,
    pub(super) pages: PageCounts,
}

impl GuardedReader {
    pub fn reader(&self) -> Reader<'_> {
        Reader { pages: Some(&self.pages), ..Reader::new(self.loan.view(), self.revisions) }
    }
}

/// A point between two changes of the MVCC history, possibly in the middle of a transaction. A read that runs later
/// uses it to see the state at that point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Moment {
    /// The current revision at this point in the MVCC history. A later read of the state at this point reports it as
    /// the store's revision.
    pub current: i64,
    pub last_change: Revision,
}

/// The revision and metadata of one version of a key, without its value.
#[derive(Clone, Copy, Debug)]
pub(super) struct Version {
    pub revision: Revision,
    pub meta: KeyMeta,
}

impl<'a> Reader<'a> {
    pub fn new(view: View<'a>, revisions: Revisions) -> Reader<'a> {
        Reader { view, revisions, pages: None, until: None }
    }

    /// Returns a reader that sees the state at `moment`, an earlier point in the MVCC history. Compaction must not have
    /// removed the versions that were visible then.
    pub(super) fn at(self, moment: Moment) -> Reader<'a> {
        let revisions = Revisions { current: moment.current, ..self.revisions };
        // The cache is keyed by main revision, which cannot identify a point within a transaction.
        Reader { revisions, pages: None, until: Some(moment.last_change), ..self }
    }

    /// The newest change that a read at `revision` sees. `None` means all changes in the view.
    pub(super) fn newest_at(&self, revision: i64) -> Option<Revision> {
        if revision < self.revisions.current {
            return Some(Revision::new(revision, u32::MAX));
        }
        self.until
    }

    /// Returns a reader for a client's read; see [`View::trusting`].
    pub(crate) fn trusting(self, now_ms: u64) -> Reader<'a> {
        Reader { view: self.view.trusting(now_ms), ..self }
    }

    pub fn view(&self) -> View<'a> {
        self.view
    }

    pub fn revisions(&self) -> Revisions {
        self.revisions
    }

    /// Validates a requested revision, and maps 0 or less to the current one.
    pub fn resolve(&self, revision: i64) -> Result<i64, MvccError> {
        if revision > self.revisions.current {
            return Err(MvccError::FutureRevision);
        }
        let revision = if revision <= 0 { self.revisions.current } else { revision };
        if revision < self.revisions.compact {
            return Err(MvccError::Compacted);
        }
        Ok(revision)
    }

    /// The stored put or delete at `revision`, or `None` if it never existed or was compacted.
    pub(super) fn record(&self, revision: Revision) -> Result<Option<Record<'a>>, MvccError> {
        self.view.get(REV, &revision.to_bytes())?.map(decode_record).transpose()
    }

    /// The encoded `KeyValue` of the key version at `revision`. The caller has found that version in the key index, so
    /// a missing record means corruption.
    pub(super) fn stored(&self, revision: Revision) -> Result<Stored<'a>, MvccError> {
        self.messages().stored(revision)
    }

    /// Returns a handle for looking up the encoded `KeyValue`s of many versions.
    pub(super) fn messages(&self) -> MessageLookup<'a> {
        MessageLookup(self.view.lookup(REV))
    }

    /// Returns a handle for looking up the encoded `KeyValue`s of many versions, with disk read-ahead for long scans.
    pub(super) fn messages_ahead(&self) -> MessageLookup<'a> {
        MessageLookup(self.view.lookup(REV).read_ahead())
    }

    /// A cursor for the versions of `key`. If there is none, it does not read a long key that follows.
    #[inline]
    fn cursor_for(&self, key: &KeyBuf) -> Cursor<'a> {
        let mut cursor = self.view.cursor(KEY);
        cursor.expect_len(key.prefix().len() + REVISION_LEN);
        cursor
    }

    /// The newest version of a key, which may be a tombstone.
    pub(super) fn newest(&self, key: &KeyBuf) -> Result<Option<Version>, MvccError> {
        let mut cursor = self.cursor_for(key);
        let found = cursor.seek(key.prefix())?;
        version_under(&cursor, found, key)
    }

    /// The version of a key that is visible at `revision`, or `None` if the key does not exist at that revision.
    pub(super) fn visible(
        &self,
        key: &mut KeyBuf,
        revision: i64,
    ) -> Result<Option<Version>, MvccError> {
        let mut cursor = self.cursor_for(key);
        let found = match self.newest_at(revision) {
            None => cursor.seek(key.prefix())?,
            // Versions sort newest first, so this lands on the newest one at or below `at`.
            Some(at) => cursor.seek(key.version(at))?,
        };
        Ok(version_under(&cursor, found, key)?.filter(|version| !version.meta.tombstone))
    }

    /// The length of the current value of `key`, or 0.
    pub(crate) fn value_len(&self, key: &[u8]) -> Result<u64, MvccError> {
        let version = self.visible(&mut KeyBuf::of(key), self.revisions.current)?;
        Ok(version.map_or(0, |it| it.meta.value_len))
    }

    /// Scans the keys that exist in `interval` at `revision`, which must be readable.
    pub(super) fn scan(&self, interval: Interval<'_>, revision: i64) -> Scan<'a> {
        Scan::new(self.view, interval, self.newest_at(revision))
    }

    /// Scans the keys that exist in `interval` at `revision`, with disk read-ahead for long scans.
    pub(super) fn scan_ahead(&self, interval: Interval<'_>, revision: i64) -> Scan<'a> {
        let mut scan = self.scan(interval, revision);
        scan.cursor.read_ahead();
        scan
    }

    /// The keys attached to `lease`, in ascending order.
    pub fn keys_of_lease(&self, lease: i64) -> LeaseKeys<'a> {
        LeaseKeys { cursor: self.view.cursor(LEASE_KEYS), lease, from: Some(lease_key(lease, b"")) }
    }
}

fn decode_record(bytes: &[u8]) -> Result<Record<'_>, MvccError> {
    Record::decode(bytes).ok_or_else(|| MvccError::damaged("a record of a change is malformed"))
}

/// Looks up encoded `KeyValue` messages by revision. It is fastest for consecutive revisions.
pub(super) struct MessageLookup<'a>(Lookup<'a>);

impl<'a> MessageLookup<'a> {
    /// The encoded `KeyValue` of the key version at `revision`. The caller has found that version in the key index, so
    /// a missing record means corruption.
    pub fn stored(&self, revision: Revision) -> Result<Stored<'a>, MvccError> {
        self.decode(revision, self.0.get(&revision.to_bytes())?)
    }

    /// Looks up the encoded `KeyValue`s of several key versions in one batch, which is faster if they are stored far
    /// apart. Each version is given as its revision and its expected length.
    pub fn together(
        &self,
        versions: &[(Revision, usize)],
        mut take: impl FnMut(Stored<'a>) -> Result<(), MvccError>,
    ) -> Result<(), MvccError> {
        let keys = versions.iter().map(|(revision, len)| (revision.to_bytes(), *len));
        let mut records = self.0.view().get_together(REV, keys)?.into_iter().zip(versions);
        records.try_for_each(|(record, (revision, _))| take(self.decode(*revision, record)?))
    }

    #[inline]
    fn decode(
        &self,
        revision: Revision,
        record: Option<&'a [u8]>,
    ) -> Result<Stored<'a>, MvccError> {
        match record {
            Some(bytes) => Ok(Stored::new(self.0.view(), revision, &decode_record(bytes)?)),
            None => Err(MvccError::damaged("a version of a key has no record of its change")),
        }
    }

    /// The change at `revision`, or `None` if it was compacted.
    pub fn change(&self, revision: Revision) -> Result<Option<Change<'a>>, MvccError> {
        let Some(bytes) = self.0.get(&revision.to_bytes())? else { return Ok(None) };
        Change::of(self.0.view(), revision, decode_record(bytes)?).map(Some)
    }
}

/// Returns the revision and metadata of the B-tree entry that the cursor points at. Returns `None` if that entry is not
/// a version of `key`.
fn version_under(
    cursor: &Cursor<'_>,
    found: bool,
    key: &KeyBuf,
) -> Result<Option<Version>, MvccError> {
    // No escaped key is a prefix of another, so a matching prefix means the same user key.
    if !found || !cursor.key().starts_with(key.prefix()) {
        return Ok(None);
    }
    let entry = entry(cursor)?;
    Ok(Some(Version { revision: entry.revision, meta: entry.meta }))
}

/// Returns the newest stored version of `key`, given the B-tree position at which a new version is about to be
/// inserted. Versions sort newest first, so it is the entry directly after that position.
pub(super) fn version_after(
    opening: &Opening<'_, '_>,
    key: &KeyBuf,
) -> Result<Option<Version>, MvccError> {
    let mut found = KeyBuf::empty();
    found.set_full(opening.next_key());
    if !found.full().starts_with(key.prefix()) {
        return Ok(None);
    }
    let (_, revision) = split(found.full()).ok_or_else(malformed_key)?;
    let meta = KeyMeta::decode(opening.next_value()?).ok_or_else(malformed_entry)?;
    Ok(Some(Version { revision, meta }))
}

fn malformed_key() -> MvccError {
    MvccError::damaged("a key of the key tree is malformed")
}

fn malformed_entry() -> MvccError {
    MvccError::damaged("an entry of the key tree is malformed")
}

/// The key version at a scan's current position.
pub(super) struct Entry<'c> {
    /// The user key as encoded in the B-tree: its zero bytes are escaped, and a terminator follows.
    pub prefix: &'c [u8],
    pub revision: Revision,
    pub meta: KeyMeta,
}

/// In the limits on the keys of a step, this many bytes of a key count as one more key.
pub(super) const KEY_BYTES_PER_STEP: u64 = 512;

pub(super) fn extra_keys(key: &[u8]) -> u64 {
    key.len() as u64 / KEY_BYTES_PER_STEP
}

pub(super) fn entry<'c>(cursor: &'c Cursor<'_>) -> Result<Entry<'c>, MvccError> {
    let (prefix, revision) = split_key(cursor)?;
    let meta = KeyMeta::decode(cursor.value()?).ok_or_else(malformed_entry)?;
    Ok(Entry { prefix, revision, meta })
}

fn split_key<'c>(cursor: &'c Cursor<'_>) -> Result<(&'c [u8], Revision), MvccError> {
    split(cursor.key()).ok_or_else(malformed_key)
}

/// Scans the keys of a range in ascending order, and yields the visible version of each.
pub(super) struct Scan<'a> {
    cursor: Cursor<'a>,
    /// The revision of the newest change that this scan sees. `None` means that it sees all changes in the store's
    /// view.
    at: Option<Revision>,
    start: KeyBuf,
    end: Option<KeyBuf>,
    started: bool,
    /// The user key whose remaining versions the cursor is skipping to reach the next key.
    group: KeyBuf,
    /// The work so far: one for each key, whether it exists at the revision or not, and its [`extra_keys`].
    pub steps: u64,
    steps_max: u64,
    is_paused: bool,
}

impl<'a> Scan<'a> {
    fn new(view: View<'a>, interval: Interval<'_>, at: Option<Revision>) -> Scan<'a> {
        let (start, end) = interval.bounds();
        let mut cursor = view.cursor(KEY);
        end.iter().for_each(|end| cursor.expect_len(end.prefix().len()));
        let (group, steps_max) = (KeyBuf::empty(), u64::MAX);
        Scan {
            cursor,
            at,
            start,
            end,
            started: false,
            group,
            steps: 0,
            steps_max,
            is_paused: false,
        }
    }

    /// Makes the scan pause after about `steps_max` steps. It always gets past one key.
    pub fn limited(mut self, steps_max: u64) -> Scan<'a> {
        self.steps_max = steps_max.max(1);
        self
    }

    /// Whether [`Scan::next`] has returned false although keys are left.
    pub fn is_paused(&self) -> bool {
        self.is_paused
    }

    /// The user key at which a paused scan continues.
    pub fn rest(&self) -> Result<Option<Bytes>, MvccError> {
        if !self.is_paused {
            return Ok(None);
        }
        let mut key = Vec::new();
        unescape(split_key(&self.cursor)?.0, |chunk| key.extend_from_slice(chunk));
        Ok(Some(key.into()))
    }

    /// Moves to the next key. Returns false after the last, or if the scan pauses.
    pub fn next(&mut self) -> Result<bool, MvccError> {
        match self.at {
            None => self.next_current(),
            Some(at) => self.next_at(at),
        }
    }

    pub fn entry(&self) -> Result<Entry<'_>, MvccError> {
        entry(&self.cursor)
    }

    /// Completes a move of the cursor. A long key is read only if it is in the range.
    #[inline]
    fn arrive(&mut self, found: bool) -> Result<bool, MvccError> {
        if let Some(end) = &self.end {
            self.cursor.load_key_below(end.prefix())?;
        }
        Ok(found)
    }

    /// Whether the scan may examine the key that the cursor has just reached.
    #[inline]
    fn enter_key(&mut self) -> bool {
        let key = self.cursor.key();
        if self.end.as_ref().is_some_and(|end| key >= end.prefix()) {
            self.steps += extra_keys(key);
            return false;
        }
        self.is_paused = self.steps >= self.steps_max;
        self.steps += 1 + extra_keys(key);
        !self.is_paused
    }

    /// Moves to the next key that exists at the current revision; false after the last. The B-tree flags exactly the
    /// live version of each key, so old versions and tombstones are skipped without being read.
    fn next_current(&mut self) -> Result<bool, MvccError> {
        let found = if self.started {
            self.cursor.next_counted()?
        } else {
            self.started = true;
            self.cursor.seek_counted(self.start.prefix())?
        };
        Ok(self.arrive(found)? && self.enter_key())
    }

    fn next_at(&mut self, at: Revision) -> Result<bool, MvccError> {
        let mut found = if self.started {
            self.leave_key()?
        } else {
            self.started = true;
            self.cursor.seek(self.start.prefix())?
        };
        while self.arrive(found)? && self.enter_key() {
            let (prefix, revision) = split_key(&self.cursor)?;
            if revision > at {
                self.group.set_prefix(prefix);
                found = self.skip_newer(at)?;
                if !found || !self.is_in_group() {
                    continue;
                }
            }
            if !self.entry()?.meta.tombstone {
                return Ok(true);
            }
            // The key was deleted at this revision. Its older versions must not show through.
            found = self.leave_key()?;
        }
        Ok(false)
    }

    /// Moves past the versions of `group` that are newer than `at`.
    fn skip_newer(&mut self, at: Revision) -> Result<bool, MvccError> {
        for _ in 0..STEPS_MAX {
            let found = self.cursor.next()?;
            if !self.arrive(found)? || !self.is_in_group() || split_key(&self.cursor)?.1 <= at {
                return Ok(found);
            }
        }
        let found = self.cursor.seek_forward(self.group.version(at))?;
        self.arrive(found)
    }

    fn is_in_group(&self) -> bool {
        self.cursor.key().starts_with(self.group.prefix())
    }

    /// Moves past all versions of the cursor's current key.
    fn leave_key(&mut self) -> Result<bool, MvccError> {
        let (prefix, _) = split_key(&self.cursor)?;
        self.group.set_prefix(prefix);
        for _ in 0..STEPS_MAX {
            let found = self.cursor.next()?;
            if !self.arrive(found)? || !self.is_in_group() {
                return Ok(found);
            }
        }
        Ok(self.cursor.seek_forward(self.group.after())?)
    }
}

/// An iterator over the keys attached to a lease.
pub struct LeaseKeys<'a> {
    cursor: Cursor<'a>,
    lease: i64,
    /// The position that the next call of `next` seeks to. If `None`, that call advances the cursor by one entry
    /// instead.
    from: Option<LeaseKey>,
}

impl LeaseKeys<'_> {
    /// Returns the next key that is attached to the lease, or `None` after the last.
    #[expect(clippy::should_implement_trait, reason = "the key is borrowed from the cursor")]
    pub fn next(&mut self) -> Result<Option<&[u8]>, MvccError> {
        let found = match self.from.take() {
            Some(from) => self.cursor.seek(&from)?,
            None => self.cursor.next()?,
        };
        Ok(if found { key_of_lease(self.cursor.key(), self.lease) } else { None })
    }

    /// Makes the iteration resume at or after `user_key`, which need not be attached to the lease.
    pub fn go_to(&mut self, user_key: &[u8]) {
        self.from = Some(lease_key(self.lease, user_key));
    }
}
