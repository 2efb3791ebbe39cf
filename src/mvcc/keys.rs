//! The MVCC trees and the encoding of their keys. No other module knows this encoding.
//!
//! ```text
//! KEY    escaped user key, terminator, !main (8), !sub (4)    -> the version's metadata
//! REV    main (8), sub (4)                                    -> the change
//! META   a name                                               -> depends on the name
//! LEASE_KEYS  lease id (8), user key                          -> empty
//! CHUNKS main (8), sub (4), number (1)                        -> a chunk of a change; the first has the counted flag
//! BASES  main (8), sub (4), number (1)                        -> a chunk of a compressed value; the same flag
//! ```
//!
//! Integers are big-endian. In an escaped user key, each zero byte is followed by `0xff`, and the terminator is two
//! zero bytes. So escaped keys sort like user keys, none is a prefix of another, and a key's versions are adjacent,
//! newest first.
//!
//! Invariant: a KEY entry has its counted flag set iff it is the newest version of its key and not a tombstone. So the
//! subtree counts of a range add up to its number of live keys.

use smallvec::SmallVec;

use super::revision::{REVISION_LEN, Revision};
use crate::store::Tree;
use crate::store::small_bytes::append;

pub const KEY: Tree = Tree(0);
pub const REV: Tree = Tree(1);
pub const META: Tree = Tree(2);
pub const LEASE_KEYS: Tree = Tree(4);
pub const CHUNKS: Tree = Tree(5);
pub const BASES: Tree = Tree(6);

/// The names under which the MVCC layer stores its metadata in the store's META tree. All start with `mvcc/`, and their
/// values are big-endian.
pub mod meta {
    /// Name of the record that holds the compact revision as clients see it (8 bytes).
    pub const COMPACT_SCHEDULED: &[u8] = b"mvcc/compact/scheduled";
    /// Name of the record that holds the revision of the last compaction that has removed all its old versions (8
    /// bytes).
    pub const COMPACT_FINISHED: &[u8] = b"mvcc/compact/finished";
    /// Name of the record that holds the revision at which a compaction resumes removing old versions (main and sub
    /// revision, 12 bytes).
    pub const COMPACT_CURSOR: &[u8] = b"mvcc/compact/cursor";
    /// Name of the record that holds the revision set by the last restore with `--bump-revision` (8 bytes).
    pub const BUMP: &[u8] = b"mvcc/bump";
}

/// Maximum length in bytes of a B-tree key that is built without a heap allocation. Kubernetes keys have 40 to 130
/// bytes.
const INLINE: usize = 256;

const TERMINATOR: [u8; 2] = [0, 0];
/// The byte that ends a seek key for skipping all versions of one user key. In the B-tree, a user key ends in `00 00`,
/// and a zero byte inside a key is escaped as `00 ff`. So the ending `00 01` sorts after all versions of the key, and
/// before all greater keys.
const AFTER: u8 = 1;

/// A buffer that builds keys of the KEY tree, which indexes all versions of all user keys. A tree key is the user key
/// with its zero bytes escaped, a terminator, and a revision. The revision can be replaced in place.
pub struct KeyBuf {
    bytes: SmallVec<[u8; INLINE]>,
    prefix_len: usize,
}

impl KeyBuf {
    #[inline]
    pub fn of(user_key: &[u8]) -> KeyBuf {
        let mut bytes = SmallVec::new();
        // Few keys contain a zero byte, and the others are copied in one step.
        if user_key.contains(&0) {
            for &byte in user_key {
                bytes.push(byte);
                if byte == 0 {
                    bytes.push(0xff);
                }
            }
        } else {
            append(&mut bytes, user_key);
        }
        append(&mut bytes, &TERMINATOR);
        let prefix_len = bytes.len();
        KeyBuf { bytes, prefix_len }
    }

    pub fn empty() -> KeyBuf {
        KeyBuf { bytes: SmallVec::new(), prefix_len: 0 }
    }

    /// Sets the buffer to a user key that is already encoded for the B-tree: `prefix` has its zero bytes escaped and
    /// ends in the terminator, as [`split`] returns it.
    pub fn set_prefix(&mut self, prefix: &[u8]) {
        self.bytes.clear();
        append(&mut self.bytes, prefix);
        self.prefix_len = prefix.len();
    }

    /// The user key as encoded in the B-tree, without a revision. It sorts before all versions of this key, and after
    /// all versions of smaller keys.
    pub fn prefix(&self) -> &[u8] {
        &self.bytes[..self.prefix_len]
    }

    /// Replaces the buffer's content with a complete B-tree key: `first` is the escaped user key, and `second` the
    /// encoded revision.
    pub fn set_full(&mut self, (first, second): (&[u8], &[u8])) {
        self.set_prefix(first);
        append(&mut self.bytes, second);
    }

    /// The complete B-tree key in the buffer: the escaped user key, followed by the revision that was last set.
    pub fn full(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the B-tree key under which this user key's version at `revision` is stored.
    #[inline]
    pub fn version(&mut self, revision: Revision) -> &[u8] {
        self.bytes.truncate(self.prefix_len);
        append(&mut self.bytes, &revision.to_bytes_newest_first());
        &self.bytes
    }

    /// A tree key that sorts after all versions of this key, and before all greater keys.
    pub fn after(&mut self) -> &[u8] {
        self.bytes.truncate(self.prefix_len);
        if let Some(last) = self.bytes.last_mut() {
            *last = AFTER;
        }
        // The result becomes the prefix, which `Interval::bounds` relies on.
        self.prefix_len = self.bytes.len();
        &self.bytes
    }
}

/// Splits a B-tree key that identifies a key version into its two parts: the user key, still escaped and terminated,
/// and the revision.
pub fn split(key: &[u8]) -> Option<(&[u8], Revision)> {
    let (prefix, revision) = key.split_at_checked(key.len().checked_sub(REVISION_LEN)?)?;
    prefix.ends_with(&TERMINATOR).then_some(())?;
    Some((prefix, Revision::from_bytes_newest_first(revision)?))
}

/// Returns the length of the original user key. `prefix` is that key as encoded in the B-tree, with escaped zero bytes
/// and a terminator.
pub fn unescaped_len(prefix: &[u8]) -> usize {
    let body = prefix.len().saturating_sub(TERMINATOR.len());
    // Each zero byte is followed by one escape byte.
    body - memchr::memchr_iter(0, &prefix[..body]).count()
}

/// Recovers the original user key from `prefix`, its B-tree encoding with escaped zero bytes and a terminator. Passes
/// the key to `write` in one or more parts.
pub fn unescape(prefix: &[u8], mut write: impl FnMut(&[u8])) {
    let mut rest = &prefix[..prefix.len().saturating_sub(TERMINATOR.len())];
    while let Some(zero) = rest.iter().position(|&byte| byte == 0) {
        write(&rest[..=zero]);
        // Skip the `0xff` that follows the zero.
        rest = rest.get(zero + 2..).unwrap_or_default();
    }
    write(rest);
}

/// A key of the LEASE_KEYS tree, which lists the keys attached to each lease: a lease ID followed by a user key.
pub type LeaseKey = SmallVec<[u8; INLINE]>;

pub fn lease_key(lease: i64, user_key: &[u8]) -> LeaseKey {
    let mut key = SmallVec::new();
    key.extend_from_slice(&lease.to_be_bytes());
    key.extend_from_slice(user_key);
    key
}

/// Extracts the user key from `key`, which is a lease ID followed by a user key. Returns `None` if that ID is not
/// `lease`.
pub fn key_of_lease(key: &[u8], lease: i64) -> Option<&[u8]> {
    key.strip_prefix(&lease.to_be_bytes())
}

/// The key range of a request: a single key, `[start, end)`, or all keys from `start` on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Interval<'r> {
    pub start: &'r [u8],
    pub end: End<'r>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End<'r> {
    Single,
    Before(&'r [u8]),
    Open,
}

impl<'r> Interval<'r> {
    /// Builds the key range of a request. As in etcd, an empty `range_end` means a single key, and a zero byte means no
    /// upper bound.
    pub fn new(key: &'r [u8], range_end: &'r [u8]) -> Interval<'r> {
        let end = match range_end {
            [] => End::Single,
            [0] => End::Open,
            end => End::Before(end),
        };
        Interval { start: key, end }
    }

    /// The range's inclusive start and exclusive end (if any), encoded as B-tree keys. Get the bytes of each with
    /// [`KeyBuf::prefix`].
    pub fn bounds(&self) -> (KeyBuf, Option<KeyBuf>) {
        let end = match self.end {
            End::Open => None,
            End::Before(end) => Some(KeyBuf::of(end)),
            End::Single => {
                let mut end = KeyBuf::of(self.start);
                end.after();
                Some(end)
            }
        };
        (KeyBuf::of(self.start), end)
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        match self.end {
            End::Single => key == self.start,
            End::Before(end) => self.start <= key && key < end,
            End::Open => self.start <= key,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn awkward_keys() -> Vec<Vec<u8>> {
        let alphabet = [0x00, 0x01, b'a', 0xfe, 0xff];
        let mut keys = vec![vec![]];
        for len in 1..=3usize {
            for n in 0..alphabet.len().pow(len as u32) {
                let digit = |i| alphabet[n / alphabet.len().pow(i as u32) % alphabet.len()];
                keys.push((0..len).map(digit).collect());
            }
        }
        keys.sort();
        keys
    }

    #[test]
    fn unescaped_len_handles_zero_bytes_at_any_position() {
        for (len, zero) in (0..40).flat_map(|len| (0..=len).map(move |zero| (len, zero))) {
            let key: Vec<u8> =
                (0..len).map(|at| if at == zero { 0 } else { [1, 0x80, 0xff][at % 3] }).collect();
            assert_eq!(unescaped_len(KeyBuf::of(&key).prefix()), len, "{key:?}");
        }
    }

    #[test]
    fn key_escaping_round_trips() {
        for key in awkward_keys() {
            let revision = Revision::new(77, 3);
            let mut buffer = KeyBuf::of(&key);
            let (prefix, found) = split(buffer.version(revision)).unwrap();
            assert_eq!(found, revision);
            assert_eq!(unescaped_len(prefix), key.len());
            let mut back = Vec::new();
            unescape(prefix, |chunk| back.extend_from_slice(chunk));
            assert_eq!(back, key);
        }
    }

    #[test]
    fn versions_sort_by_key_and_then_newest_first() {
        let revisions = [Revision::new(900, 1), Revision::new(900, 0), Revision::new(3, 255)];
        let mut last: Vec<u8> = Vec::new();
        for key in awkward_keys() {
            let mut buffer = KeyBuf::of(&key);
            assert!(&last[..] <= buffer.prefix());
            for revision in revisions {
                let version = buffer.version(revision).to_vec();
                assert!(last < version);
                last = version;
            }
            assert!(&last[..] < buffer.version(Revision::new(2, u32::MAX)));
            last = buffer.after().to_vec();
        }
    }

    #[test]
    fn seeking_a_key_at_a_revision_skips_only_newer_versions() {
        let mut buffer = KeyBuf::of(b"k");
        let from = buffer.version(Revision::new(10, u32::MAX)).to_vec();
        assert!(buffer.version(Revision::new(11, 0)) < &from[..]);
        assert!(buffer.version(Revision::new(10, 5)) >= &from[..]);
    }

    #[test]
    fn malformed_btree_key_fails_to_parse() {
        assert_eq!(split(b""), None);
        assert_eq!(split(&[0; 13]), None);
        assert_eq!(split(b"a\0\x01\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff"), None);
        assert!(split(b"a\0\0\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff").is_some());
    }

    #[test]
    fn range_end_selects_single_key_bounded_or_open_range() {
        assert_eq!(Interval::new(b"a", b"").end, End::Single);
        assert_eq!(Interval::new(b"a", b"\0").end, End::Open);
        let backwards = Interval::new(b"b", b"a");
        assert!(!backwards.contains(b"b") && !backwards.contains(b"a"));
        assert!(Interval::new(b"\0", b"\0").contains(b"\0"));
    }
}
