//! Computes HashKV over an etcd database file. `mvcc::HashKv` defines which revisions are hashed; this module finds
//! them without an index, in several passes over the file.

use crate::bbolt::read::{Damage, File};
use crate::mvcc::{HashKvValue, MvccError, Revision, key_in_message};
use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

/// Maximum number of keys held in memory while a backup is hashed. With more keys, the file is read in several passes,
/// each for a subset of the keys.
pub const KEYS_AT_A_TIME: usize = 2_000_000;

const BUCKET: &[u8] = b"key";

#[derive(Debug)]
pub enum Error {
    /// The requested revision is compacted or in the future.
    Revision(MvccError),
    Damage(Damage),
}

impl From<Damage> for Error {
    fn from(damage: Damage) -> Error {
        Error::Damage(damage)
    }
}

/// Computes etcd's HashKV over the MVCC history in a bbolt `database`, up to `revision` (0 for the latest). Keeps at
/// most `at_a_time` keys in memory.
pub fn hash(database: &[u8], revision: i64, at_a_time: usize) -> Result<HashKvValue, Error> {
    let file = File::open(database)?;
    let compact = compacted(&file)?;
    // An empty store is at revision 1, and a compaction may have removed the newest changes.
    let mut newest = compact.max(1);
    let mut changes = Changes::of(&file)?;
    while let Some(change) = changes.next()? {
        newest = newest.max(change.revision.main);
    }
    let last = if revision == 0 { newest } else { revision };
    if last > newest {
        return Err(Error::Revision(MvccError::FutureRevision));
    }
    if last > 0 && last < compact {
        return Err(Error::Revision(MvccError::Compacted));
    }
    let mut parts = 1;
    let left_out = loop {
        match left_out(&file, compact, last, at_a_time, parts)? {
            Some(left_out) => break left_out,
            None => parts *= 2,
        }
    };
    let mut left_out = left_out.into_iter();
    // etcd's hash covers the name of the bucket too.
    let mut crc = crc32c::crc32c(BUCKET);
    let mut changes = Changes::of(&file)?;
    while let Some(change) = changes.next()?.filter(|change| change.revision.main <= last) {
        if change.revision.main > compact || left_out.next() == Some(false) {
            crc = crc32c::crc32c_append(crc, change.bucket_key);
            crc = crc32c::crc32c_append(crc, change.message);
        }
    }
    Ok(HashKvValue { hash: crc, compact_revision: compact, hash_revision: last })
}

/// The compact revision, or -1 if the database was never compacted.
fn compacted(file: &File<'_>) -> Result<i64, Damage> {
    let mut compact = -1;
    let Some(mut entries) = file.bucket(b"meta")? else { return Ok(compact) };
    while let Some(entry) = entries.next()? {
        // A scheduled compaction counts too, because etcd resumes it when it opens the file.
        if matches!(entry.key, b"scheduledCompactRev" | b"finishedCompactRev") {
            let damage = Damage { offset: entry.offset, what: "a compaction without a revision" };
            compact = compact.max(Revision::from_bucket_key(entry.value).ok_or(damage)?.0.main);
        }
    }
    Ok(compact)
}

/// How the last compaction affects a put or delete whose revision is at or below the compact revision. This decides
/// whether HashKV includes that put or delete.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    Newest,
    /// This put was the key's current version at the compact revision, but the key changed again afterwards.
    FollowedLater,
    /// Compaction discards this change: it is a delete, or the key changed again at or below the compact revision.
    Gone,
}

/// Determines which old puts and deletes HashKV must skip. Returns one flag for each put or delete up to the compact
/// revision, in revision order; true means skip.
///
/// To bound memory, the keys are split into `parts` subsets, with one pass over the file for each. Returns `None` if a
/// subset has more than `at_a_time` keys.
fn left_out(
    file: &File<'_>,
    compact: i64,
    last: i64,
    at_a_time: usize,
    parts: u64,
) -> Result<Option<Vec<bool>>, Damage> {
    // Keys are compared by a 64-bit hash. With a few million keys, about one file in a million has a collision.
    let hasher = RandomState::new();
    let mut fates = Vec::new();
    let mut any_exists = false;
    if compact <= 0 || last <= 0 {
        return Ok(Some(Vec::new()));
    }
    for part in 0..parts {
        // For each key: the index in `fates` of its newest change, unless that is after the compaction, and whether the
        // key exists.
        let mut newest: HashMap<u64, (Option<usize>, bool)> = HashMap::new();
        let mut changes = Changes::of(file)?;
        let mut place = 0;
        while let Some(change) = changes.next()?.filter(|change| change.revision.main <= last) {
            let is_before = change.revision.main <= compact;
            let own = is_before.then_some(place);
            place += usize::from(is_before);
            // Every pass visits the changes in the same order, so only the first one builds the list.
            if is_before && part == 0 {
                fates.push(if change.is_deletion { Fate::Gone } else { Fate::Newest });
            }
            let hash = hasher.hash_one(change.key()?);
            if hash % parts != part {
                continue;
            }
            let former = newest.insert(hash, (own, !change.is_deletion));
            if let Some((Some(former), _)) = former
                && let Some(fate) = fates.get_mut(former)
                && *fate == Fate::Newest
            {
                *fate = if is_before { Fate::Gone } else { Fate::FollowedLater };
            }
            if newest.len() > at_a_time {
                return Ok(None);
            }
        }
        any_exists |= newest.values().any(|(_, exists)| *exists);
    }
    // If no key exists any more, all changes that survived the compaction are hashed, even if superseded later.
    let is_out = |fate| fate == Fate::Gone || (any_exists && fate == Fate::FollowedLater);
    Ok(Some(fates.into_iter().map(is_out).collect()))
}

/// A cursor over the puts and deletes in etcd's bbolt bucket `key`, in revision order.
struct Changes<'a> {
    entries: Option<crate::bbolt::read::Cursor<'a>>,
}

struct Change<'a> {
    revision: Revision,
    is_deletion: bool,
    bucket_key: &'a [u8],
    message: &'a [u8],
    offset: u64,
}

impl<'a> Changes<'a> {
    fn of(file: &File<'a>) -> Result<Changes<'a>, Damage> {
        Ok(Changes { entries: file.bucket(BUCKET)? })
    }

    fn next(&mut self) -> Result<Option<Change<'a>>, Damage> {
        let Some(entries) = &mut self.entries else { return Ok(None) };
        let Some(entry) = entries.next()? else { return Ok(None) };
        let damage = Damage { offset: entry.offset, what: "a key that is no revision" };
        let (revision, is_deletion) = Revision::from_bucket_key(entry.key).ok_or(damage)?;
        let (bucket_key, message, offset) = (entry.key, entry.value, entry.offset);
        Ok(Some(Change { revision, is_deletion, bucket_key, message, offset }))
    }
}

impl<'a> Change<'a> {
    /// The key that this put or delete changed. It is empty in the placeholder record that
    /// `etcdutl snapshot restore --bump-revision` writes.
    fn key(&self) -> Result<&'a [u8], Damage> {
        if self.message.is_empty() {
            return Ok(b"");
        }
        let damage = Damage { offset: self.offset, what: "a change without a key" };
        key_in_message(self.message).ok_or(damage)
    }
}
