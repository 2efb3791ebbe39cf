//! Tree nodes: read access, and the validation that makes it safe.
//!
//! ```text
//! header, continued
//! 20  count       u16   entries
//! 22  heap        u16   offset of the lowest cell; cells fill the page from here, unordered
//! 24  dead        u16   bytes after `heap` that belong to no cell
//! 26  prefix      u16   length of the prefix common to all keys of the node
//! 28  zero        u32
//! 32  prefix, zero-filled to a multiple of 8; it comes first because every search reads it first
//!     slots       u64 x count, in key order:
//!        bits  0..16 offset of the cell     bits 16..28 length of the key's suffix
//!        bit  28 counted, bit 29 overflow   bits 30..32 zero
//!        bits 32..64 head: first four bytes of the suffix, big-endian, zero-filled
//!     free, zeros in the file
//!     cells, up to the end of the page
//!        leaf:  payload length u16, suffix, payload (the value, or a reference to its overflow run)
//!        inner: child u32, its txn u32 (low half), its subtree count u64, suffix
//! ```
//! A key is prefix + suffix; a long key is stored as its stand-in ([`super::long_key`]). Entry 0 of an inner node has
//! an empty suffix and covers all keys below entry 1. The prefix applies to the other entries.
//!
//! **Invariant.** A [`Node`] that is written or copied wraps a page that passed [`validate`] or that this process
//! built, so all its offsets and lengths are inside the page. But a page can change while a client's read trusts it
//! ([`super::verify`]). So the accessors that reads use accept any bytes: what lies outside the page is empty or zero.

use super::limits::{HEIGHT_MAX, KEY_INLINE_MAX, KEY_STORED_MAX, PAGE_SIZE};
use super::page::{
    HEADER_BYTES, KIND_INNER, KIND_LEAF, Page, PageId, TxnId, read_u16, read_u32, read_u64,
};
use std::cmp::Ordering;
use std::ops::Range;

pub const AT_COUNT: usize = 20;
pub const AT_HEAP: usize = AT_COUNT + 2;
pub const AT_DEAD: usize = AT_HEAP + 2;
pub const AT_PREFIX: usize = AT_DEAD + 2;
pub const AT_NODE_ZERO: usize = AT_PREFIX + 2;
pub const AT_NODE_PREFIX: usize = AT_NODE_ZERO + 4;
const _: () = assert!(AT_NODE_PREFIX == HEADER_BYTES);

pub const SLOT_BYTES: usize = 8;
/// Usable bytes of a tree node's page: everything after the header. They hold the common key prefix and the entries.
pub const PAYLOAD: usize = PAGE_SIZE - HEADER_BYTES;
/// Upper limit on the entry count that an inner node stores for a child's subtree. A larger count is treated as
/// corruption. No real subtree reaches the limit, and it keeps the sum over all children from overflowing.
const SUBTREE_COUNT_MAX: u64 = 1 << 48;
/// Size in bytes of the header of each entry in a leaf. The header holds the length of the entry's payload.
pub const LEAF_HEADER: usize = 2;
/// Size in bytes of the header of each entry in an inner node. The header holds the child's page number, transaction ID
/// and subtree entry count.
pub const INNER_HEADER: usize = 16;

/// Maximum size in bytes of one entry in a tree node, including its key and all overhead. Two entries of this size
/// always fit in a page, whatever the node's common key prefix is, so a split always succeeds.
pub const ENTRY_BYTES_MAX: usize = PAYLOAD / 2 - 16;
const _: () = assert!(KEY_STORED_MAX + SLOT_BYTES + INNER_HEADER <= ENTRY_BYTES_MAX);
const _: () = assert!(KEY_STORED_MAX < 1 << 12);

pub const FLAG_COUNTED: u8 = 1;
pub const FLAG_OVERFLOW: u8 = 2;

/// Bytes that a node's common key prefix of `len` bytes takes in the page, including padding.
#[inline]
pub fn prefix_bytes(len: usize) -> usize {
    len.next_multiple_of(8)
}

#[derive(Clone, Copy)]
pub struct Slot(pub u64);

impl Slot {
    #[inline]
    pub fn new(head: u32, offset: usize, suffix_len: usize, flags: u8) -> Slot {
        debug_assert!(offset < PAGE_SIZE && suffix_len <= KEY_STORED_MAX && flags < 4);
        Slot(
            u64::from(head) << 32
                | u64::from(flags) << 28
                | (suffix_len as u64) << 16
                | offset as u64,
        )
    }

    #[inline]
    pub fn head(self) -> u32 {
        (self.0 >> 32) as u32
    }

    #[inline]
    pub fn offset(self) -> usize {
        usize::from(self.0 as u16)
    }

    #[inline]
    pub fn suffix_len(self) -> usize {
        usize::from((self.0 >> 16) as u16 & 0xfff)
    }

    #[inline]
    pub fn flags(self) -> u8 {
        (self.0 >> 28) as u8 & 0xf
    }

    #[inline]
    pub fn is_counted(self) -> bool {
        self.0 & (1 << 28) != 0
    }
}

/// Converts the first four bytes of `suffix` (a key without its node's common prefix) to an integer with the same sort
/// order.
#[inline]
pub fn head_of(suffix: &[u8]) -> u32 {
    match suffix.first_chunk::<4>() {
        Some(four) => u32::from_be_bytes(*four),
        None => {
            let mut four = [0; 4];
            four[..suffix.len()].copy_from_slice(suffix);
            u32::from_be_bytes(four)
        }
    }
}

/// Returns the slots from index `from` on that have this head, or else the empty range where they would be.
///
/// `partition_point` has no branch that the processor could mispredict. So this is faster than one search that also compares
/// whole keys.
#[inline]
fn with_head(slots: &[[u8; SLOT_BYTES]], from: usize, head: u32) -> Range<usize> {
    let head_in = |slot: &[u8; SLOT_BYTES]| Slot(u64::from_le_bytes(*slot)).head();
    let slots = slots.get(from..).unwrap_or_default();
    let before = match slots {
        [first, ..] if head_in(first) >= head => 0,
        [.., last] if head_in(last) < head => slots.len(),
        _ => slots.partition_point(|slot| head_in(slot) < head),
    };
    let equal = match &slots[before..] {
        [first, ..] if head_in(first) != head => 0,
        [_, second, ..] if head_in(second) != head => 1,
        rest @ [.., last] if head_in(last) == head => rest.len(),
        rest => rest.partition_point(|slot| head_in(slot) == head),
    };
    from + before..from + before + equal
}

/// Equivalent to `a.cmp(b)`. Key parts are short or differ early, so comparing inline is cheaper than calling `memcmp`.
#[inline]
pub fn compare(a: &[u8], b: &[u8]) -> Ordering {
    let len = a.len().min(b.len());
    let (Some(last_a), Some(last_b)) = (a[..len].last_chunk::<4>(), b[..len].last_chunk::<4>())
    else {
        return a.iter().cmp(b);
    };
    if len > 32 {
        return a.cmp(b);
    }
    let mut words = a.as_chunks::<4>().0.iter().zip(b.as_chunks::<4>().0);
    // The last word may overlap the others. It is used only if they are all equal.
    let (of_a, of_b) = words.find(|(a, b)| a != b).unwrap_or((last_a, last_b));
    (u32::from_be_bytes(*of_a), a.len()).cmp(&(u32::from_be_bytes(*of_b), b.len()))
}

/// Prefetches a byte range of a page into the CPU cache.
#[inline]
pub fn prefetch_bytes(page: &Page, bytes: Range<usize>) {
    crate::cpu_cache::prefetch(page.0.get(bytes).unwrap_or_default());
}

/// A key in two parts, as a tree node stores it: the prefix common to all keys of the node, then the rest of the key.
#[derive(Clone, Copy)]
pub struct Parts<'a>(pub &'a [u8], pub &'a [u8]);

impl<'a> Parts<'a> {
    pub fn len(self) -> usize {
        self.0.len() + self.1.len()
    }

    pub fn skip(self, n: usize) -> Parts<'a> {
        match self.0.get(n..) {
            Some(rest) => Parts(rest, self.1),
            None => Parts(&[], &self.1[n - self.0.len()..]),
        }
    }

    /// Compares this two-part key (prefix followed by suffix) with `key`.
    #[inline]
    pub fn cmp(self, key: &[u8]) -> Ordering {
        let (first, second) = key.split_at(self.0.len().min(key.len()));
        compare(self.0, first).then_with(|| compare(self.1, second))
    }

    /// Whether this two-part key (prefix followed by suffix) equals `key`.
    pub fn is(self, key: &[u8]) -> bool {
        key.len() == self.len() && self.cmp(key).is_eq()
    }

    pub fn bytes(self) -> impl Iterator<Item = u8> + 'a {
        self.0.iter().chain(self.1).copied()
    }

    pub fn copy_to(self, out: &mut [u8]) {
        let (first, second) = out.split_at_mut(self.0.len());
        first.copy_from_slice(self.0);
        second.copy_from_slice(self.1);
    }

    pub fn common_prefix(self, other: Parts<'_>) -> usize {
        self.bytes().zip(other.bytes()).take_while(|(a, b)| a == b).count()
    }
}

pub fn common_prefix(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

/// A reference to a B+tree node, as its parent stores it: the page number, the low 32 bits of the ID of the transaction
/// that allocated the page, and the entry count of the subtree.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Child {
    pub page: PageId,
    pub stamp: u32,
    pub subtree_count: u64,
}

#[derive(Clone, Copy)]
pub struct Node<'a>(pub &'a Page);

impl<'a> Node<'a> {
    /// `len` bytes of the page from the offset `at`, or none if they are not all inside it.
    #[inline]
    fn bytes(self, at: usize, len: usize) -> &'a [u8] {
        self.0.0.get(at..at + len).unwrap_or_default()
    }

    /// `N` bytes of the page from the offset `at`, or zeros if they are not all inside it.
    #[inline]
    fn array<const N: usize>(self, at: usize) -> [u8; N] {
        self.bytes(at, N).try_into().unwrap_or([0; N])
    }

    /// Whether the node has entries, and its slots end before its cells.
    #[inline]
    pub fn has_sane_header(self) -> bool {
        let slots_end = self.slots_at() + self.count() * SLOT_BYTES;
        self.count() > 0 && slots_end <= self.heap() && self.heap() <= PAGE_SIZE
    }

    #[inline]
    pub fn count(self) -> usize {
        usize::from(read_u16(&self.0.0, AT_COUNT))
    }

    pub fn heap(self) -> usize {
        usize::from(read_u16(&self.0.0, AT_HEAP))
    }

    pub fn dead(self) -> usize {
        usize::from(read_u16(&self.0.0, AT_DEAD))
    }

    #[inline]
    pub fn prefix_len(self) -> usize {
        usize::from(read_u16(&self.0.0, AT_PREFIX))
    }

    #[inline]
    pub fn prefix(self) -> &'a [u8] {
        self.bytes(AT_NODE_PREFIX, self.prefix_len())
    }

    #[inline]
    pub fn is_leaf(self) -> bool {
        self.0.kind() == KIND_LEAF
    }

    /// The offset in the page at which the node's slot array starts. The array has one 8-byte slot per entry, in key
    /// order, and each slot points to its entry's data.
    #[inline]
    pub fn slots_at(self) -> usize {
        AT_NODE_PREFIX + prefix_bytes(self.prefix_len())
    }

    #[inline]
    pub fn slot(self, index: usize) -> Slot {
        Slot(u64::from_le_bytes(self.array(self.slots_at() + index * SLOT_BYTES)))
    }

    fn cell_head(self) -> usize {
        if self.is_leaf() { LEAF_HEADER } else { INNER_HEADER }
    }

    #[inline]
    fn suffix_at(self, slot: Slot, head: usize) -> &'a [u8] {
        self.bytes(slot.offset() + head, slot.suffix_len())
    }

    pub fn suffix(self, index: usize) -> &'a [u8] {
        self.suffix_at(self.slot(index), self.cell_head())
    }

    /// The key of the leaf entry at `slot`, without the prefix that all keys of the leaf share.
    #[inline]
    pub fn leaf_suffix(self, slot: Slot) -> &'a [u8] {
        self.suffix_at(slot, LEAF_HEADER)
    }

    pub fn key(self, index: usize) -> Parts<'a> {
        Parts(self.prefix(), self.suffix(index))
    }

    /// Number of contiguous free bytes in the page, between the array of entry offsets (slots) and the entry data
    /// (cells).
    pub fn gap(self) -> usize {
        self.heap().saturating_sub(self.slots_at() + self.count() * SLOT_BYTES)
    }

    /// Bytes that the node's common key prefix and its current entries take. Space left by removed entries is not
    /// included.
    pub fn used(self) -> usize {
        PAYLOAD.saturating_sub(self.gap() + self.dead())
    }

    /// Index of the first entry that stores a key: 0 in a leaf, 1 in an inner node.
    pub fn keyed_from(self) -> usize {
        usize::from(!self.is_leaf())
    }

    /// Searches the entries from index `from` on for the first one whose key is `>= key`. Returns its index, and
    /// whether its key equals `key`. `head` is the size in bytes of an entry's header in this kind of node.
    #[inline]
    fn lower_bound(self, key: &[u8], from: usize, head: usize) -> (usize, bool) {
        let count = self.count();
        let prefix = self.prefix();
        // The few nodes above stay in the CPU cache.
        if self.0.level() <= 1 {
            self.prefetch_slots(count);
        }
        let (start, suffix) = key.split_at(prefix.len().min(key.len()));
        // A key without the node's prefix sorts before or after all of its entries.
        match compare(start, prefix) {
            Ordering::Equal => {}
            Ordering::Less => return (from, false),
            Ordering::Greater => return (count, false),
        }
        let wanted = head_of(suffix);
        let slots = self.bytes(self.slots_at(), count * SLOT_BYTES);
        let Range { start: mut low, end: mut high } = with_head(slots.as_chunks().0, from, wanted);
        while low < high {
            let middle = (low + high) / 2;
            let slot = Slot(read_u64(slots, middle * SLOT_BYTES));
            let order = match slot.suffix_len().min(suffix.len()) {
                // One suffix ends within the four bytes cached in the slot, so the cell need not be read.
                ..=4 => slot.suffix_len().cmp(&suffix.len()),
                _ => {
                    // The next step reads a cell too, and its cache miss can overlap with this one.
                    if high - low > 2 {
                        for next in [(low + middle) / 2, (middle + high) / 2] {
                            let at = Slot(read_u64(slots, next * SLOT_BYTES)).offset() + head;
                            prefetch_bytes(self.0, at..at + 1);
                        }
                    }
                    compare(self.suffix_at(slot, head), suffix)
                }
            };
            match order {
                Ordering::Less => low = middle + 1,
                Ordering::Equal => return (middle, true),
                Ordering::Greater => high = middle,
            }
        }
        (low, false)
    }

    /// Prefetches the node's whole array of entry offsets (slots) into the CPU cache. Otherwise the binary search would
    /// wait for four or five cache misses in a row.
    #[inline]
    fn prefetch_slots(self, count: usize) {
        let from = self.slots_at();
        prefetch_bytes(self.0, from..from + count * SLOT_BYTES);
    }

    /// Prefetches the first `bytes` bytes of the leaf entry for `key` into the CPU cache. To find the entry without
    /// touching entry data, it searches only the leaf's offset array, which also holds four bytes of each key.
    #[inline]
    pub fn prefetch_entry(self, key: &[u8], bytes: usize) {
        let head = head_of(key.get(self.prefix_len()..).unwrap_or_default());
        let slots = self.bytes(self.slots_at(), self.count() * SLOT_BYTES).as_chunks().0;
        if let Ok(index) =
            slots.binary_search_by_key(&head, |slot| Slot(u64::from_le_bytes(*slot)).head())
        {
            let at = self.slot(index).offset();
            prefetch_bytes(self.0, at..PAGE_SIZE.min(at + bytes));
        }
    }

    /// Searches a leaf. Returns the index of the first entry `>= key`, and whether that entry's key equals `key`.
    #[inline]
    pub fn search(self, key: &[u8]) -> (usize, bool) {
        self.lower_bound(key, 0, LEAF_HEADER)
    }

    /// Whether the node has a key, and `key` sorts after all of them.
    #[inline]
    pub(super) fn ends_before(self, key: &[u8]) -> bool {
        self.count() > self.keyed_from() && self.key(self.count() - 1).cmp(key).is_lt()
    }

    /// In an inner node: index of the child that covers `key`.
    #[inline]
    pub fn child_index(self, key: &[u8]) -> usize {
        // The search starts at entry 1, so the index is 0 only in a damaged node.
        match self.lower_bound(key, 1, INNER_HEADER) {
            (index, true) => index,
            (index, false) => index.saturating_sub(1),
        }
    }

    #[inline]
    pub fn child(self, index: usize) -> Child {
        let cell: [u8; INNER_HEADER] = self.array(self.slot(index).offset());
        Child {
            page: PageId(read_u32(&cell, 0)),
            stamp: read_u32(&cell, 4),
            subtree_count: read_u64(&cell, 8),
        }
    }

    /// The payload of a leaf entry: either the value itself, or a reference to the overflow pages that hold a large
    /// value.
    #[inline]
    pub fn payload(self, slot: Slot) -> &'a [u8] {
        let length = usize::from(u16::from_le_bytes(self.array(slot.offset())));
        self.bytes(slot.offset() + LEAF_HEADER + slot.suffix_len(), length)
    }

    fn cell_bytes(self, slot: Slot) -> usize {
        if self.is_leaf() {
            LEAF_HEADER + slot.suffix_len() + usize::from(read_u16(&self.0.0, slot.offset()))
        } else {
            INNER_HEADER + slot.suffix_len()
        }
    }

    /// Total bytes that entry `index` takes in the page: its data, and its element of the offset array.
    pub fn entry_bytes(self, index: usize) -> usize {
        SLOT_BYTES + self.cell_bytes(self.slot(index))
    }

    /// Counts the entries with the `counted` flag that come before position `end` in this node. For an inner node, the
    /// count covers the subtrees of the first `end` children. The flag marks the entries that counts of key ranges
    /// include, such as etcd's live keys.
    pub fn counted_before(self, end: usize) -> u64 {
        if self.is_leaf() {
            (0..end).map(|index| u64::from(self.slot(index).is_counted())).sum()
        } else {
            (0..end).map(|index| self.child(index).subtree_count.min(SUBTREE_COUNT_MAX)).sum()
        }
    }

    pub fn subtree_count(self) -> u64 {
        self.counted_before(self.count())
    }

    /// The low 32 bits of the ID of the transaction that allocated this page. The parent stores the same bits, so that
    /// an outdated page left by a lost write is detected.
    #[inline]
    pub fn stamp(self) -> u32 {
        self.txn().stamp()
    }

    pub fn txn(self) -> TxnId {
        self.0.txn()
    }
}

/// Validates the structure of a node whose checksum is correct, so that later reads need no further checks.
pub fn validate(page: &Page) -> Result<(), &'static str> {
    let bytes = &page.0;
    let leaf = match page.kind() {
        KIND_LEAF if page.level() == 0 => true,
        KIND_INNER if (1..HEIGHT_MAX).contains(&usize::from(page.level())) => false,
        _ => return Err("a node's level does not fit its kind"),
    };
    let node = Node(page);
    let (count, heap, dead, prefix) = (node.count(), node.heap(), node.dead(), node.prefix_len());
    let slots_end = node.slots_at() + count * SLOT_BYTES;
    if read_u32(bytes, AT_NODE_ZERO) != 0 {
        return Err("a reserved field of a node is not zero");
    }
    if prefix > KEY_STORED_MAX || slots_end > heap || heap > PAGE_SIZE {
        return Err("a node's slots, cells and prefix overlap");
    }
    if bytes[AT_NODE_PREFIX + prefix..node.slots_at()].iter().any(|byte| *byte != 0) {
        return Err("a node's prefix is not filled with zeros");
    }
    if count == 0 {
        return Err("a node is empty");
    }
    // The order of the checks matters: each accessor below relies on the bounds checked before it.
    let mut living = 0;
    for index in 0..count {
        let slot = node.slot(index);
        let head = if leaf { LEAF_HEADER } else { INNER_HEADER };
        let (at, suffix) = (slot.offset(), slot.suffix_len());
        if slot.flags() > 3 || (!leaf && slot.flags() != 0) {
            return Err("a slot has unknown flags");
        }
        if prefix + suffix > KEY_STORED_MAX || at < heap || at + head + suffix > PAGE_SIZE {
            return Err("a slot points outside of the cells");
        }
        let cell = node.cell_bytes(slot);
        if at + cell > PAGE_SIZE {
            return Err("a value reaches beyond the cells");
        }
        living += cell;
        if slot.head() != head_of(node.suffix_at(slot, head)) {
            return Err("a slot's head is not that of its key");
        }
        if leaf && prefix + suffix > KEY_INLINE_MAX && slot.flags() & FLAG_OVERFLOW == 0 {
            return Err("a long key without a run");
        }
        if leaf
            && slot.flags() & FLAG_OVERFLOW != 0
            && node.payload(slot).len() != OVERFLOW_REF_BYTES
        {
            return Err("the reference of a run has a wrong length");
        }
        if !leaf {
            let child = node.child(index);
            // Pages 0 and 1 are the meta pages.
            if child.page.0 < 2 || child.subtree_count > SUBTREE_COUNT_MAX {
                return Err("a child is out of range");
            }
            if index == 0 && suffix != 0 {
                return Err("the first child of an inner node has a key");
            }
        }
        // All keys share the prefix, so their suffixes decide the order.
        if index > node.keyed_from() && node.suffix(index - 1) >= node.suffix(index) {
            return Err("the keys of a node are out of order");
        }
    }
    if living + dead != PAGE_SIZE - heap {
        return Err("the cells of a node do not add up");
    }
    Ok(())
}

/// Size in bytes of the reference that a leaf stores in place of a large value, pointing to the value's overflow pages.
pub const OVERFLOW_REF_BYTES: usize = 16;
