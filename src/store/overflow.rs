//! Overflow runs: a value that is too long for a leaf is stored in consecutive overflow pages. They share one header
//! and one checksum, so the value is one contiguous slice.
//!
//! ```text
//! header, continued
//! 20  key_len    u32   length of the key, which follows the value
//! 24  value_len  u32
//! 28  pages      u32   pages of the run
//! 32  value, key, zeros to the end of the last page
//! ```
//! The key and the header's tree id lead back to the leaf that refers to the run, which defragmentation needs. A long
//! key ([`super::long_key`]) is stored only here, so its entry always has an overflow run.

use super::free::Freed;
use super::limits::{KEY_BYTES_MAX, ONE_PAGE_ENTRY_BYTES, PAGE_SIZE, VALUE_BYTES_MAX};
use super::node::OVERFLOW_REF_BYTES;
use super::page::{
    HEADER_BYTES, Header, KIND_OVERFLOW, Page, PageId, Tree, TxnId, read_u32, read_u64, seal,
    write_u32, write_u64,
};
use std::ops::Range;

const AT_KEY_LEN: usize = 20;
const AT_VALUE_LEN: usize = AT_KEY_LEN + 4;
const AT_PAGES: usize = AT_VALUE_LEN + 4;
const _: () =
    assert!(AT_PAGES + 4 == HEADER_BYTES && HEADER_BYTES + ONE_PAGE_ENTRY_BYTES == PAGE_SIZE);

/// What a leaf stores in place of a large value: a reference to the consecutive overflow pages that hold the value.
/// Encoded as page u32, value_len u32, txn u64.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OverflowRef {
    pub page: PageId,
    pub value_len: u32,
    pub txn: TxnId,
}

impl OverflowRef {
    /// A payload that is too short gives a reference to page 0, which no read accepts.
    pub fn read(payload: &[u8]) -> OverflowRef {
        let payload = payload.first_chunk().unwrap_or(&[0; OVERFLOW_REF_BYTES]);
        OverflowRef {
            page: PageId(read_u32(payload, 0)),
            value_len: read_u32(payload, 4),
            txn: TxnId(read_u64(payload, 8)),
        }
    }

    pub fn write(&self, payload: &mut [u8]) {
        write_u32(payload, 0, self.page.0);
        write_u32(payload, 4, self.value_len);
        write_u64(payload, 8, self.txn.0);
    }

    /// Builds the record that tells the page allocator to free this value's overflow pages. `freed` is the transaction
    /// that frees them.
    pub fn freed(&self, key_len: usize, freed: TxnId) -> Freed {
        let pages = pages_for(self.value_len as usize, key_len);
        Freed { first: self.page, pages, allocated: self.txn, freed }
    }
}

/// Number of overflow pages needed to store a value and its key with these lengths.
pub fn pages_for(value_len: usize, key_len: usize) -> u32 {
    (HEADER_BYTES + value_len + key_len).div_ceil(PAGE_SIZE) as u32
}

pub fn value_len(first: &Page) -> usize {
    read_u32(&first.0, AT_VALUE_LEN) as usize
}

fn key_len(first: &Page) -> usize {
    read_u32(&first.0, AT_KEY_LEN) as usize
}

pub fn page_count(first: &Page) -> u32 {
    read_u32(&first.0, AT_PAGES)
}

/// Whether the header of a large value's first overflow page is plausible: the key and value lengths are within their
/// limits, and match the page count.
pub fn is_consistent(first: &Page) -> bool {
    value_len(first) <= VALUE_BYTES_MAX
        && key_len(first) <= KEY_BYTES_MAX
        && page_count(first) == pages_for(value_len(first), key_len(first))
}

/// Reinterprets consecutive pages as one byte slice.
pub fn bytes(pages: &[Page]) -> &[u8] {
    // SAFETY: `Page` is `repr(C)`, an array of bytes without padding (its size is asserted), so
    // that a slice of pages is a slice of bytes of that many times its size.
    unsafe { std::slice::from_raw_parts(pages.as_ptr().cast::<u8>(), size_of_val(pages)) }
}

pub fn bytes_mut(pages: &mut [Page]) -> &mut [u8] {
    // SAFETY: as in `bytes`; the borrow is exclusive, and every content of the bytes is a valid
    // `Page`.
    unsafe { std::slice::from_raw_parts_mut(pages.as_mut_ptr().cast::<u8>(), size_of_val(pages)) }
}

pub fn value(pages: &[Page]) -> &[u8] {
    let Some(first) = pages.first() else { return &[] };
    let range = HEADER_BYTES..HEADER_BYTES + value_len(first);
    bytes(pages).get(range).unwrap_or(&[])
}

pub fn key(pages: &[Page]) -> &[u8] {
    let Some(first) = pages.first() else { return &[] };
    let at = HEADER_BYTES + value_len(first);
    bytes(pages).get(at..at + key_len(first)).unwrap_or(&[])
}

/// Builds the overflow pages for one large value and its key. Returns the pages, and the byte range in them where the
/// caller must write the value.
pub fn build(
    page: PageId,
    txn: TxnId,
    tree: Tree,
    key: &[u8],
    value_len: usize,
) -> (Box<[Page]>, Range<usize>) {
    let count = pages_for(value_len, key.len());
    let mut pages = vec![Page::ZERO; count as usize].into_boxed_slice();
    let value = lay_out(&mut pages, page, txn, tree, key, value_len);
    (pages, value)
}

/// Like [`build`], but in the given `pages`, whose former content does not matter. Writes everything except the value
/// and the checksum.
pub fn lay_out(
    pages: &mut [Page],
    page: PageId,
    txn: TxnId,
    tree: Tree,
    key: &[u8],
    value_len: usize,
) -> Range<usize> {
    let count = pages.len() as u32;
    pages[0].0[..HEADER_BYTES].fill(0);
    pages[0].set_header(&Header { page, txn, kind: KIND_OVERFLOW, level: 0, tree });
    write_u32(&mut pages[0].0, AT_KEY_LEN, key.len() as u32);
    write_u32(&mut pages[0].0, AT_VALUE_LEN, value_len as u32);
    write_u32(&mut pages[0].0, AT_PAGES, count);
    let value = HEADER_BYTES..HEADER_BYTES + value_len;
    let (of_key, padding) = bytes_mut(pages)[value.end..].split_at_mut(key.len());
    of_key.copy_from_slice(key);
    padding.fill(0);
    value
}

/// Writes the page number, transaction ID and checksum into the header of a large value's overflow pages.
pub fn finish(pages: &mut [Page], page: PageId, txn: TxnId, seed: u32) {
    if let Some(first) = pages.first_mut() {
        let header = Header { page, txn, ..first.header() };
        first.set_header(&header);
    }
    seal(seed, bytes_mut(pages));
}
