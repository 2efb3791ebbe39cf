//! Splits records that would waste much of a page into chunks, which fill the leaves of the CHUNKS tree completely.
//!
//! The REV tree keeps such a record up to the end of its key, so a scan that needs no values reads no chunks. Chunking
//! is local to a member: hashes, backups and other members see whole records.

use std::borrow::Cow;

use super::error::MvccError;
use super::keys::{CHUNKS, REV};
use super::record::{NewRecord, REST_BYTES, Record, Rest, key_of, value_of};
use super::revision::{REVISION_LEN, Revision};
use super::wire::{put_varint, tag_bytes, take_bytes};
use crate::store::{self, Store, Tree, View};

/// Minimum length in bytes of a stored put that may be split into chunks to fill the store's pages better. Splitting a
/// shorter one saves too little space. `CHUNKED_BYTES_MAX` is the maximum length: longer ones waste little space
/// unsplit.
const CHUNKED_BYTES_MIN: usize = 1_600;
pub(super) const CHUNKED_BYTES_MAX: usize = u16::MAX as usize;
/// Sets how much page space a stored put may waste before it is split into chunks: one seventh of its length.
const WASTE_SHARE: usize = 7;
/// Minimum size in bytes of the first chunk of a split value. If the last B-tree leaf has less free space, the chunk
/// goes into a new leaf.
const CHUNK_BYTES_MIN: usize = 64;
const CHUNK_KEY_LEN: usize = REVISION_LEN + 1;

fn chunk_key(revision: Revision, number: u8) -> [u8; CHUNK_KEY_LEN] {
    let mut key = [number; CHUNK_KEY_LEN];
    key[..REVISION_LEN].copy_from_slice(&revision.to_bytes());
    key
}

fn is_wasteful(len: usize) -> bool {
    (CHUNKED_BYTES_MIN..=CHUNKED_BYTES_MAX).contains(&len)
        && store::space_for(REVISION_LEN, len) > len + len / WASTE_SHARE
}

/// Stores a new put or delete under its `revision`. The record is split into chunks if `may_cut` is true and splitting
/// saves page space.
pub(super) fn write(
    store: &mut Store,
    revision: Revision,
    record: NewRecord<'_>,
    may_cut: bool,
) -> Result<(), MvccError> {
    let len = record.encoded_len();
    if may_cut && is_wasteful(len) {
        let mut whole = vec![0; len];
        record.encode(&mut whole);
        return write_chunked(store, revision, &whole);
    }
    Ok(store.put_with(REV, &revision.to_bytes(), len, false, |place| record.encode(place))?)
}

fn write_chunked(store: &mut Store, revision: Revision, whole: &[u8]) -> Result<(), MvccError> {
    let after_key = Record::decode(whole).filter(|it| it.rest.is_none()).and_then(|record| {
        let mut rest = record.head.get(1..)?;
        take_bytes(&mut rest).map(|_| rest)
    });
    // Splitting does not help if the key makes up most of the record.
    let Some(mut bytes) = after_key.filter(|rest| rest.len() > whole.len() / 2) else {
        return Ok(store.put(REV, &revision.to_bytes(), whole, false)?);
    };
    let mut rest = Rest { len: bytes.len() as u16, chunks: 0 };
    while !bytes.is_empty() {
        let key = chunk_key(revision, rest.chunks);
        // Only the first and last chunk may be short. That bounds the number of chunks, wherever in the tree they go.
        let least = if rest.chunks == 0 { CHUNK_BYTES_MIN } else { CHUNKED_BYTES_MAX / 128 };
        let free_space = store.view().room_at_end(CHUNKS, &key, least)?;
        let (chunk, remainder) = bytes.split_at(free_space.min(bytes.len()));
        // Only the first chunk is counted, so the tree's subtree count is the number of chunked records.
        store.put(CHUNKS, &key, chunk, rest.chunks == 0)?;
        (bytes, rest.chunks) = (remainder, rest.chunks + 1);
    }
    let head = &whole[..whole.len() - usize::from(rest.len)];
    let len = head.len() + REST_BYTES;
    Ok(store.put_with(REV, &revision.to_bytes(), len, false, |place| rest.encode(head, place))?)
}

/// Removes the stored change at `revision`, including any chunks that it was split into. Returns false if it did not
/// exist.
pub(super) fn remove(store: &mut Store, revision: Revision) -> Result<bool, MvccError> {
    // Without any chunks in the store, the extra lookup is not needed.
    if store.view().entries(CHUNKS) > 0 {
        let record = store.view().get(REV, &revision.to_bytes())?.and_then(Record::decode);
        for number in 0..record.and_then(|record| record.rest).map_or(0, |rest| rest.chunks) {
            store.delete(CHUNKS, &chunk_key(revision, number))?;
        }
    }
    Ok(store.delete(REV, &revision.to_bytes())?)
}

/// The encoded `mvccpb.KeyValue` of a put or delete in the store. If the message was split into chunks, they are read
/// on demand.
#[derive(Clone, Copy)]
pub struct Stored<'a> {
    /// The whole encoded `KeyValue`, or only its key field if the rest is stored separately in chunks.
    pub(super) head: &'a [u8],
    rest: Option<Rest>,
    view: View<'a>,
    revision: Revision,
    reads_ahead: bool,
}

impl<'a> Stored<'a> {
    pub(super) fn new(view: View<'a>, revision: Revision, record: &Record<'a>) -> Stored<'a> {
        Stored { head: record.head, rest: record.rest, view, revision, reads_ahead: false }
    }

    /// Enables disk read-ahead when this value's chunks are read. For callers that will also read the changes at the
    /// following revisions.
    pub(super) fn in_order(self) -> Stored<'a> {
        Stored { reads_ahead: true, ..self }
    }

    pub fn encoded_len(&self) -> usize {
        self.head.len() + self.rest.map_or(0, |rest| usize::from(rest.len))
    }

    pub(super) fn key(&self) -> Result<&'a [u8], MvccError> {
        key_of(self.head).ok_or_else(malformed)
    }

    /// Passes the encoded `KeyValue` to `visit`, in several parts if it is stored in chunks.
    #[inline]
    pub(super) fn visit(&self, mut visit: impl FnMut(&[u8])) -> Result<(), MvccError> {
        visit(self.head);
        self.rest.map_or(Ok(()), |rest| self.visit_chunks(rest, &mut visit))
    }

    fn visit_chunks(&self, rest: Rest, visit: &mut dyn FnMut(&[u8])) -> Result<(), MvccError> {
        let (mut len, mut result) = (0, Ok(()));
        for key in (0..rest.chunks).map(|number| chunk_key(self.revision, number)) {
            let chunk = match self.reads_ahead {
                true => self.view.get_in_order(CHUNKS, &key),
                false => self.view.get(CHUNKS, &key),
            };
            // Continue after an error, so that a residency probe finds all missing pages at once.
            result = result.and(chunk.map(Option::unwrap_or_default).map(|chunk| {
                len += chunk.len();
                visit(chunk);
            }));
        }
        result?;
        if len == usize::from(rest.len) {
            Ok(())
        } else {
            Err(MvccError::damaged("a chunk of a value is missing"))
        }
    }

    /// Appends the encoded `KeyValue` to `out` as protobuf field `field`.
    #[inline]
    pub(super) fn put(&self, out: &mut Vec<u8>, field: u8) -> Result<(), MvccError> {
        out.push(tag_bytes(field));
        put_varint(out, self.encoded_len() as u64);
        out.reserve(self.encoded_len());
        self.visit(|bytes| out.extend_from_slice(bytes))
    }

    pub fn whole(&self) -> Result<Cow<'a, [u8]>, MvccError> {
        if self.rest.is_none() {
            return Ok(self.head.into());
        }
        let mut whole = Vec::with_capacity(self.encoded_len());
        self.visit(|bytes| whole.extend_from_slice(bytes))?;
        Ok(whole.into())
    }

    pub(super) fn value(&self) -> Result<Cow<'a, [u8]>, MvccError> {
        let value = match self.whole()? {
            Cow::Borrowed(whole) => value_of(whole).map(Cow::Borrowed),
            Cow::Owned(whole) => value_of(&whole).map(|value| value.to_vec().into()),
        };
        value.ok_or_else(malformed)
    }
}

fn malformed() -> MvccError {
    MvccError::damaged("a stored message is malformed")
}

/// Returns (number of entries, bytes) that `tree` would have if all values were stored whole instead of split into
/// chunks.
pub fn unchunked_size(view: View<'_>, tree: Tree) -> (u64, u64) {
    let bookkeeping =
        view.entries(CHUNKS) * CHUNK_KEY_LEN as u64 + view.counted(CHUNKS) * REST_BYTES as u64;
    match tree {
        CHUNKS => (0, 0),
        REV => {
            (view.entries(REV), (view.bytes(REV) + view.bytes(CHUNKS)).saturating_sub(bookkeeping))
        }
        _ => (view.entries(tree), view.bytes(tree)),
    }
}

/// Returns the complete value of the entry `key` in `tree`, given its stored `value`. If the entry was split into
/// chunks, they are read and joined.
pub fn unchunked<'a>(
    view: View<'a>,
    tree: Tree,
    key: &[u8],
    value: &'a [u8],
) -> Result<Cow<'a, [u8]>, MvccError> {
    if tree == REV
        && let Some(revision) = Revision::from_bytes(key)
        && let Some(record @ Record { rest: Some(rest), .. }) = Record::decode(value)
    {
        let mut whole = rest.strip(value);
        let stored = Stored::new(view, revision, &record).in_order();
        stored.visit_chunks(rest, &mut |chunk| whole.extend_from_slice(chunk))?;
        return Ok(whole.into());
    }
    Ok(value.into())
}

/// Stores an entry of `tree` in chunks, if the entry records a put or delete and would waste page space unsplit.
/// Returns false and stores nothing in all other cases; the caller must then store the entry itself.
pub fn put_chunked(
    store: &mut Store,
    tree: Tree,
    key: &[u8],
    value: &[u8],
) -> Result<bool, MvccError> {
    let revision = Revision::from_bytes(key).filter(|_| tree == REV && is_wasteful(value.len()));
    revision.map_or(Ok(false), |revision| write_chunked(store, revision, value).map(|()| true))
}
