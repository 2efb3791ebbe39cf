//! Splits records that would waste much of a page into chunks, which fill the pages of the CHUNKS tree completely.
//!
//! As much as possible goes into overflow pages of its own, and only the remainder shares leaves with other records.
//! Compaction frees an overflow page without reading it, and leaves no gap that defragmentation would have to close.
//!
//! The REV tree keeps such a record up to the end of its key, so a scan that needs no values reads no chunks. Chunking
//! is local to a member: hashes, backups and other members see whole records.

use std::borrow::Cow;

use super::error::MvccError;
use super::keys::{CHUNKS, REV};
use super::record::{Chunked, NewRecord, REST_BYTES, Record, Rest};
use super::revision::{REVISION_LEN, Revision};
use super::wire::take_bytes;
use crate::store::{self, Store, Tree, View};

pub use super::stored::Stored;

/// Minimum length in bytes of a stored put that may be split into chunks to fill the store's pages better. Splitting a
/// shorter one saves too little space. `CHUNKED_BYTES_MAX` is the maximum length: longer ones waste little space
/// unsplit.
const CHUNKED_BYTES_MIN: usize = 1_600;
pub(super) const CHUNKED_BYTES_MAX: usize = u16::MAX as usize;
/// Sets how much page space a stored put may waste before it is split into chunks: one seventh of its length.
const WASTE_SHARE: usize = 7;
/// Minimum size in bytes of a chunk that is not the last of its value. If the last B-tree leaf has less free space, the chunk
/// goes into a new leaf.
const CHUNK_BYTES_MIN: usize = 64;
const CHUNK_KEY_LEN: usize = REVISION_LEN + 1;
/// The length in bytes of a chunk that fills an overflow page.
const PAGE_CHUNK_BYTES: usize = store::limits::ONE_PAGE_ENTRY_BYTES - CHUNK_KEY_LEN;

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
    let Some(bytes) = after_key.filter(|rest| rest.len() > whole.len() / 2) else {
        return Ok(store.put(REV, &revision.to_bytes(), whole, false)?);
    };
    let rest = Chunked { len: bytes.len() as u16, chunks: append(store, CHUNKS, revision, bytes)? };
    let head = &whole[..whole.len() - bytes.len()];
    let len = head.len() + REST_BYTES;
    Ok(store.put_with(REV, &revision.to_bytes(), len, false, |place| rest.encode(head, place))?)
}

/// Stores `bytes` under `revision` at the end of `tree`, in chunks that fill its leaves. Returns the number of chunks.
pub(super) fn append(
    store: &mut Store,
    tree: Tree,
    revision: Revision,
    mut bytes: &[u8],
) -> Result<u8, MvccError> {
    if bytes.len() > CHUNKED_BYTES_MAX {
        store.put(tree, &chunk_key(revision, 0), bytes, true)?;
        return Ok(1);
    }
    let mut count = 0;
    while !bytes.is_empty() {
        let key = chunk_key(revision, count);
        let free_space = match bytes.len() {
            PAGE_CHUNK_BYTES.. => PAGE_CHUNK_BYTES,
            _ => store.view().room_at_end(tree, &key, CHUNK_BYTES_MIN)?,
        };
        // With at most eight whole pages, and less than a page in chunks of `CHUNK_BYTES_MIN`, `count` fits a byte.
        let (chunk, remainder) = bytes.split_at(free_space.min(bytes.len()));
        // Only the first chunk is counted, so the tree's subtree count is the number of records.
        store.put(tree, &key, chunk, count == 0)?;
        (bytes, count) = (remainder, count + 1);
    }
    Ok(count)
}

/// Removes the first `count` chunks that `tree` holds under `revision`.
pub(super) fn remove(
    store: &mut Store,
    tree: Tree,
    revision: Revision,
    count: u8,
) -> Result<(), MvccError> {
    for number in 0..count {
        store.delete(tree, &chunk_key(revision, number))?;
    }
    Ok(())
}

/// Passes the `count` chunks that `tree` holds under `revision` to `visit`, in order. `reads_ahead` turns on disk
/// read-ahead, for callers that will also read the following revisions.
pub(super) fn visit<'a>(
    view: View<'a>,
    (tree, revision, count): (Tree, Revision, u8),
    reads_ahead: bool,
    visit: &mut dyn FnMut(&'a [u8]),
) -> Result<(), MvccError> {
    let mut result = Ok(());
    for key in (0..count).map(|number| chunk_key(revision, number)) {
        let chunk = if reads_ahead { view.get_in_order(tree, &key) } else { view.get(tree, &key) };
        let chunk = chunk.map_err(MvccError::from).and_then(|chunk| chunk.ok_or_else(missing));
        // Continue after an error, so that a residency probe finds all missing pages at once.
        result = result.and(chunk.map(&mut *visit));
    }
    result
}

/// Reads the leaves that [`remove`] would change, but no overflow pages. Residency probes use this.
pub(super) fn touch_leaves(view: View<'_>, tree: Tree, revision: Revision, count: u8) {
    (0..count).for_each(|number| _ = view.contains(tree, &chunk_key(revision, number)));
}

/// Passes the chunks of the record at `revision` to `take`, and checks their total length.
pub(super) fn visit_record(
    view: View<'_>,
    revision: Revision,
    chunked: Chunked,
    reads_ahead: bool,
    take: &mut dyn FnMut(&[u8]),
) -> Result<(), MvccError> {
    let mut len = 0;
    visit(view, (CHUNKS, revision, chunked.chunks), reads_ahead, &mut |chunk| {
        len += chunk.len();
        take(chunk);
    })?;
    if len == usize::from(chunked.len) { Ok(()) } else { Err(missing()) }
}

fn missing() -> MvccError {
    MvccError::damaged("a chunk of a value is missing")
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
        && let Some(Record { rest: Some(Rest::Chunked(rest)), .. }) = Record::decode(value)
    {
        let mut whole = rest.strip(value);
        visit_record(view, revision, rest, true, &mut |chunk| whole.extend_from_slice(chunk))?;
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
