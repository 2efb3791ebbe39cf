//! Modifies tree nodes in place, or rebuilds them. Callers must pass a writable dirty page: this module knows nothing
//! about copy-on-write.

use super::limits::PAGE_SIZE;
use super::node::{
    AT_COUNT, AT_DEAD, AT_HEAP, AT_NODE_PREFIX, AT_NODE_ZERO, AT_PREFIX, Child, INNER_HEADER,
    LEAF_HEADER, Node, PAYLOAD, Parts, SLOT_BYTES, Slot, common_prefix, head_of, prefetch_bytes,
    prefix_bytes,
};
use super::page::{KIND_INNER, KIND_LEAF, Page, read_u64, write_u16, write_u32, write_u64};
use std::ops::Range;

/// An append prefetches at most this much room for the next one.
const APPEND_AHEAD_BYTES: usize = 1 << 10;

/// An entry to be inserted into a node.
#[derive(Clone, Copy)]
pub struct NewEntry<'a> {
    pub key: &'a [u8],
    pub kind: NewKind,
    pub flags: u8,
}

#[derive(Clone, Copy)]
pub enum NewKind {
    Leaf { payload_len: usize },
    Inner(Child),
}

impl NewEntry<'_> {
    /// Total bytes that the entry takes in a node whose keys share a prefix of `prefix_len` bytes. The node stores that
    /// prefix only once, so it is not included.
    pub fn bytes(&self, prefix_len: usize) -> usize {
        let fixed = match self.kind {
            NewKind::Leaf { payload_len } => LEAF_HEADER + payload_len,
            NewKind::Inner(_) => INNER_HEADER,
        };
        SLOT_BYTES + fixed + self.key.len() - prefix_len
    }
}

/// Whether a new entry fits into a tree node: as the node is, after rebuilding the node, or only after splitting it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fit {
    /// The entry fits into the node's free space as it is.
    InPlace,
    /// The entry fits after the node is rewritten compactly. The field is the length of the common key prefix to use
    /// then.
    Rebuild(usize),
    /// The entry does not fit, so the node must be split.
    Split,
}

/// Minimum saving in bytes that justifies rebuilding a full tree node instead of splitting it. The rebuild saves space
/// by storing a longer prefix of the node's keys only once.
const PREFIX_GAIN_MIN: usize = PAYLOAD / 16;

/// Decides whether inserting `entry` at `index` fits in place, needs a rebuild or needs a split.
pub fn fit(node: Node<'_>, index: usize, entry: &NewEntry<'_>) -> Fit {
    let prefix = node.prefix();
    let shared = common_prefix(prefix, entry.key);
    let free = node.gap() + node.dead();
    let keyed = node.count().saturating_sub(node.keyed_from());
    if shared < prefix.len() {
        // No entry stores a key, so the prefix can be dropped at no cost.
        if keyed == 0 {
            return Fit::Rebuild(0);
        }
        // The prefix is padded to 8 bytes, so shortening it may free fewer bytes than it loses.
        let growth = (prefix.len() - shared) * keyed + prefix_bytes(shared);
        return if entry.bytes(shared) + growth <= free + prefix_bytes(prefix.len()) {
            Fit::Rebuild(shared)
        } else {
            Fit::Split
        };
    }
    let wanted = entry.bytes(shared);
    if wanted <= node.gap() {
        return Fit::InPlace;
    }
    if wanted <= free {
        // The rebuild reclaims the dead bytes between the cells.
        return Fit::Rebuild(shared);
    }
    // The node is full. A longer common prefix may still free enough space to avoid a split.
    if keyed < 2 {
        return Fit::Split;
    }
    let (first, last) = (node.key(node.keyed_from()), node.key(node.count() - 1));
    let new = Parts(entry.key, &[]);
    // Keys are sorted, so the prefix common to all is that of the smallest and the largest.
    let longer = if index <= node.keyed_from() {
        new.common_prefix(last)
    } else {
        first.common_prefix(last).min(first.common_prefix(new))
    };
    let free = free + (longer - shared) * keyed;
    let wanted = entry.bytes(longer) + prefix_bytes(longer) - prefix_bytes(shared);
    if (longer - shared) * keyed >= PREFIX_GAIN_MIN && wanted <= free {
        Fit::Rebuild(longer)
    } else {
        Fit::Split
    }
}

/// Mutable access to a B+tree node, for editing its page in place.
pub struct NodeMut<'a>(pub &'a mut Page);

impl NodeMut<'_> {
    pub fn node(&self) -> Node<'_> {
        Node(self.0)
    }

    fn set(&mut self, at: usize, value: usize) {
        debug_assert!(value <= PAGE_SIZE);
        write_u16(&mut self.0.0, at, value as u16);
    }

    /// Resets the page to an empty tree node. Keeps the header fields that every kind of page has, such as the page
    /// number.
    pub fn clear(&mut self) {
        self.set(AT_COUNT, 0);
        self.set(AT_HEAP, PAGE_SIZE);
        self.set(AT_DEAD, 0);
        self.set(AT_PREFIX, 0);
        write_u32(&mut self.0.0, AT_NODE_ZERO, 0);
    }

    /// Sets the common key prefix of an empty node to the first `len` bytes of `prefix`.
    pub fn set_prefix(&mut self, prefix: Parts<'_>, len: usize) {
        debug_assert!(self.node().count() == 0);
        let place = &mut self.0.0[AT_NODE_PREFIX..AT_NODE_PREFIX + prefix_bytes(len)];
        // `validate` rejects a node whose padding is not zero.
        place.fill(0);
        for (to, from) in place[..len].iter_mut().zip(prefix.bytes()) {
            *to = from;
        }
        self.set(AT_PREFIX, len);
    }

    fn set_slot(&mut self, index: usize, slot: Slot) {
        let at = self.node().slots_at() + index * SLOT_BYTES;
        write_u64(&mut self.0.0, at, slot.0);
    }

    /// Makes room for a new entry at position `index`: opens a gap in the node's array of entry offsets (slots), and
    /// allocates `bytes` for the entry's data. Returns the page offset of the allocated bytes.
    #[inline]
    fn open(&mut self, index: usize, bytes: usize) -> usize {
        let node = self.node();
        let (count, heap) = (node.count(), node.heap());
        assert!(index <= count && node.gap() >= bytes + SLOT_BYTES, "no free space for an entry");
        let at = heap - bytes;
        let slots = node.slots_at();
        if index < count {
            self.0.0.copy_within(
                slots + index * SLOT_BYTES..slots + count * SLOT_BYTES,
                slots + (index + 1) * SLOT_BYTES,
            );
        } else {
            // An append is usually followed by another of a similar size, and a new page is not in the CPU cache.
            prefetch_bytes(self.0, at.saturating_sub(bytes.min(APPEND_AHEAD_BYTES) + 64)..at);
        }
        self.set(AT_COUNT, count + 1);
        self.set(AT_HEAP, at);
        at
    }

    /// Inserts an entry at position `index`. The node must have room for it (see [`fit`]). Returns the byte range of
    /// the page where the caller must write the entry's payload (its value, or a reference to overflow pages).
    #[inline]
    pub fn insert(&mut self, index: usize, entry: &NewEntry<'_>) -> Range<usize> {
        let prefix = self.node().prefix_len();
        let keyless = index < self.node().keyed_from();
        let suffix: &[u8] = if keyless { &[] } else { &entry.key[prefix..] };
        match entry.kind {
            NewKind::Leaf { payload_len } => {
                let at = self.open(index, LEAF_HEADER + suffix.len() + payload_len);
                write_u16(&mut self.0.0, at, payload_len as u16);
                let payload = at + LEAF_HEADER + suffix.len();
                self.0.0[at + LEAF_HEADER..payload].copy_from_slice(suffix);
                self.set_slot(index, Slot::new(head_of(suffix), at, suffix.len(), entry.flags));
                payload..payload + payload_len
            }
            NewKind::Inner(child) => {
                let at = self.open(index, INNER_HEADER + suffix.len());
                self.write_child(at, child);
                let key = at + INNER_HEADER;
                self.0.0[key..key + suffix.len()].copy_from_slice(suffix);
                self.set_slot(index, Slot::new(head_of(suffix), at, suffix.len(), 0));
                key..key
            }
        }
    }

    /// Appends a copy of entry `index` of the node `from`, and gives the copy the key `key`. Both nodes must be leaves,
    /// or both inner nodes. Set `keyless` if the copy becomes the first entry of an inner node, because that entry
    /// stores no key.
    pub fn append(&mut self, from: Node<'_>, index: usize, key: Parts<'_>, keyless: bool) {
        let slot = from.slot(index);
        let prefix = self.node().prefix_len();
        // The new suffix is a tail of the old one, so the cell can be copied without reassembling the key.
        if from.is_leaf() && prefix >= from.prefix_len() {
            return self.append_cell(from, slot, prefix - from.prefix_len());
        }
        let suffix = if keyless { Parts(&[], &[]) } else { key.skip(prefix) };
        let len = suffix.len();
        let (head, tail): (usize, &[u8]) =
            if from.is_leaf() { (LEAF_HEADER, from.payload(slot)) } else { (INNER_HEADER, &[]) };
        let count = self.node().count();
        let at = self.open(count, head + len + tail.len());
        let source = slot.offset();
        self.0.0[at..at + head].copy_from_slice(&from.0.0[source..source + head]);
        suffix.copy_to(&mut self.0.0[at + head..at + head + len]);
        let payload = at + head + len;
        self.0.0[payload..payload + tail.len()].copy_from_slice(tail);
        let first = head_of(&self.0.0[at + head..payload]);
        self.set_slot(count, Slot::new(first, at, len, slot.flags()));
    }

    /// Appends to this leaf a copy of the entry at `slot` in the leaf `from`. Each leaf stores its keys without their
    /// common prefix. `shorter` is the number of leading bytes to drop from the stored key, because this leaf's prefix
    /// is that much longer. Key and value are copied in one step.
    #[inline]
    fn append_cell(&mut self, from: Node<'_>, slot: Slot, shorter: usize) {
        let (suffix_len, payload_len) = (slot.suffix_len() - shorter, from.payload(slot).len());
        let cell = &from.0.0[slot.offset() + LEAF_HEADER + shorter..][..suffix_len + payload_len];
        let count = self.node().count();
        let at = self.open(count, LEAF_HEADER + cell.len());
        write_u16(&mut self.0.0, at, payload_len as u16);
        self.0.0[at + LEAF_HEADER..][..cell.len()].copy_from_slice(cell);
        self.set_slot(count, Slot::new(head_of(&cell[..suffix_len]), at, suffix_len, slot.flags()));
    }

    /// Replaces this node's content with the entries of `from` whose indexes are in `range`. `prefix_len` is the length
    /// of the common key prefix, which the node stores only once.
    ///
    /// `first_keyless` drops the key of the first copied entry. Set it for an inner node if `range` does not start at
    /// 0, because the first entry of an inner node never stores a key.
    pub fn rebuild(
        &mut self,
        from: Node<'_>,
        range: Range<usize>,
        prefix_len: usize,
        first_keyless: bool,
    ) {
        self.clear();
        let first_keyed = range.start.max(from.keyed_from()) + usize::from(first_keyless);
        if first_keyed < range.end {
            self.set_prefix(from.key(first_keyed), prefix_len);
        }
        for index in range.clone() {
            let keyless =
                !from.is_leaf() && (index == 0 || (first_keyless && index == range.start));
            self.append(from, index, from.key(index), keyless);
        }
    }

    /// Prepares leaf entry `index` for a new payload of `payload_len` bytes, which must not exceed the old length, and
    /// sets the entry's flags. Returns the byte range of the page where the caller must write the payload.
    pub fn replace(&mut self, index: usize, payload_len: usize, flags: u8) -> Range<usize> {
        let slot = self.node().slot(index);
        let old_len = self.node().payload(slot).len();
        assert!(payload_len <= old_len, "a payload is replaced by a longer one");
        let dead = self.node().dead() + old_len - payload_len;
        self.set(AT_DEAD, dead);
        write_u16(&mut self.0.0, slot.offset(), payload_len as u16);
        self.set_slot(index, Slot::new(slot.head(), slot.offset(), slot.suffix_len(), flags));
        let payload = slot.offset() + LEAF_HEADER + slot.suffix_len();
        payload..payload + payload_len
    }

    pub fn set_flags(&mut self, index: usize, flags: u8) {
        let slot = self.node().slot(index);
        self.set_slot(index, Slot::new(slot.head(), slot.offset(), slot.suffix_len(), flags));
    }

    pub fn remove(&mut self, index: usize) {
        let node = self.node();
        let count = node.count();
        assert!(index < count, "removing an entry that does not exist");
        let slot = node.slot(index);
        let cell = node.entry_bytes(index) - SLOT_BYTES;
        let (heap, dead, keyed_from) = (node.heap(), node.dead(), node.keyed_from());
        let slots = node.slots_at();
        self.0.0.copy_within(
            slots + (index + 1) * SLOT_BYTES..slots + count * SLOT_BYTES,
            slots + index * SLOT_BYTES,
        );
        self.set(AT_COUNT, count - 1);
        // Only the lowest cell borders the free space. Any other leaves a hole until the next rebuild.
        if slot.offset() == heap {
            self.set(AT_HEAP, heap + cell);
        } else {
            self.set(AT_DEAD, dead + cell);
        }
        if index < keyed_from && count > 1 {
            // Entry 1 of this inner node is now the first entry, which stores no key.
            let slot = self.node().slot(0);
            let dead = self.node().dead() + slot.suffix_len();
            self.set(AT_DEAD, dead);
            self.set_slot(0, Slot::new(0, slot.offset(), 0, 0));
        }
    }

    fn write_child(&mut self, at: usize, child: Child) {
        write_u32(&mut self.0.0, at, child.page.0);
        write_u32(&mut self.0.0, at + 4, child.stamp);
        write_u64(&mut self.0.0, at + 8, child.subtree_count);
    }

    pub fn set_child(&mut self, index: usize, child: Child) {
        let at = self.node().slot(index).offset();
        self.write_child(at, child);
    }

    /// Adds `change` to the entry count that this inner node stores for the subtree of child `index`. These counts let
    /// the store count the keys in a range quickly. They include only entries that were put with the `counted` flag.
    #[inline]
    pub fn add_to_subtree_count(&mut self, index: usize, change: i64) {
        let at = self.node().slot(index).offset() + 8;
        let subtree_count = read_u64(&self.0.0, at)
            .checked_add_signed(change)
            .expect("a subtree count is negative");
        write_u64(&mut self.0.0, at, subtree_count);
    }
}

/// Returns the length of the key prefix that one half of a split node will have in common. The half consists of the
/// entries in `range`, numbered as if `new` were already inserted into `node` at index `at`.
pub fn prefix_with(
    node: Node<'_>,
    at: usize,
    new: &NewEntry<'_>,
    range: Range<usize>,
    first_keyless: bool,
) -> usize {
    let first = range.start.max(node.keyed_from()) + usize::from(first_keyless);
    // A prefix saves nothing with fewer than two keys.
    if first + 1 >= range.end {
        return 0;
    }
    virtual_key(node, at, new, first).common_prefix(virtual_key(node, at, new, range.end - 1))
}

/// Key of entry `index` of `node`, as if `new` were inserted at index `at`.
pub fn virtual_key<'a>(node: Node<'a>, at: usize, new: &NewEntry<'a>, index: usize) -> Parts<'a> {
    match index.cmp(&at) {
        std::cmp::Ordering::Less => node.key(index),
        std::cmp::Ordering::Equal => Parts(new.key, &[]),
        std::cmp::Ordering::Greater => node.key(index - 1),
    }
}

/// Chooses where to split the full `node` in order to insert `new` at index `at`. Returns the number of entries that go
/// into the left half.
///
/// `right_edge` says that `node` is the rightmost node at its depth. If `new` goes at the end of such a node, all old
/// entries stay in the left half, so that ascending inserts leave full pages.
pub fn split_point(node: Node<'_>, at: usize, new: &NewEntry<'_>, right_edge: bool) -> usize {
    let count = node.count();
    let prefix = node.prefix_len();
    let breaks_prefix = common_prefix(node.prefix(), new.key) < prefix;
    // Ascending inserts never return to the left page. A key without the prefix gets its own page, because it would
    // lengthen every entry that it shares a page with.
    if at == count && (right_edge || breaks_prefix) {
        return count;
    }
    if breaks_prefix {
        // The key sorts before all keys of the node: a key without the common prefix can only be first or last.
        return at.max(1);
    }
    let new_bytes = new.bytes(prefix);
    let total: usize = (0..count).map(|index| node.entry_bytes(index)).sum::<usize>() + new_bytes;
    // A half may get a longer prefix. That shortens its entries, and adds at most 8 bytes of padding.
    let capacity = PAYLOAD - prefix_bytes(prefix) - 8;
    let mut left = 0;
    let mut best = (usize::MAX, 0);
    for m in 1..=count {
        let index = m - 1;
        left += match index.cmp(&at) {
            std::cmp::Ordering::Less => node.entry_bytes(index),
            std::cmp::Ordering::Equal => new_bytes,
            std::cmp::Ordering::Greater => node.entry_bytes(index - 1),
        };
        let right = total - left;
        if left <= capacity && right <= capacity {
            best = best.min((left.abs_diff(right), m));
        }
    }
    // No entry exceeds `ENTRY_BYTES_MAX`, so some split point always fits.
    assert!(best.1 > 0, "a node cannot be split");
    best.1
}

/// Predicts the result of merging the sibling nodes `left` and `right`. Returns the merged node's size in bytes, and
/// the length of the prefix that all its keys share.
pub fn merged_size(left: Node<'_>, right: Node<'_>, separator: Parts<'_>) -> (usize, usize) {
    let leaf = left.is_leaf();
    let keyed_from = left.keyed_from();
    // An inner node with a single child stores no key. The separator then bounds the merged keys.
    let first = if keyed_from < left.count() { left.key(keyed_from) } else { separator };
    let last = match right.count() {
        n if n > keyed_from => right.key(n - 1),
        _ => separator,
    };
    let keys = left.count() + right.count() - keyed_from;
    let prefix = if keys < 2 { 0 } else { first.common_prefix(last) };
    let entries = |node: Node<'_>| -> usize {
        let keyed = node.count() - node.keyed_from().min(node.count());
        node.used() - prefix_bytes(node.prefix_len()) + keyed * node.prefix_len()
    };
    let mut full = entries(left) + entries(right);
    // The right node's first child has no key, and gets the separator as its key.
    if !leaf {
        full += separator.len();
    }
    (full - prefix * keys + prefix_bytes(prefix), prefix)
}

/// The page kind to store in the header of a node at tree level `level`: leaf at level 0, otherwise inner node.
pub fn kind_of(level: u8) -> u8 {
    if level == 0 { KIND_LEAF } else { KIND_INNER }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::page::{Header, PageId, Tree, TxnId};

    /// Builds a leaf with three entries and `free` unused bytes. The three keys have a common prefix of `prefix` bytes.
    fn leaf(prefix: usize, free: usize) -> Page {
        let mut page = Page::ZERO;
        let header =
            Header { page: PageId(9), txn: TxnId(1), kind: KIND_LEAF, level: 0, tree: Tree(0) };
        page.set_header(&header);
        let mut node = NodeMut(&mut page);
        node.clear();
        let key = |last: u8| [&vec![b'p'; prefix][..], &[last]].concat();
        node.set_prefix(Parts(&key(b'a'), &[]), prefix);
        for (index, last) in b"abc".iter().copied().enumerate() {
            let key = key(last);
            let new =
                |payload_len| NewEntry { key: &key, kind: NewKind::Leaf { payload_len }, flags: 0 };
            let gap = node.node().gap();
            let payload_len = if index < 2 { 100 } else { gap - new(0).bytes(prefix) - free };
            node.insert(index, &new(payload_len));
        }
        assert_eq!(node.node().gap(), free);
        page
    }

    #[test]
    fn node_space_check_allows_for_a_shorter_shared_key_prefix() {
        let mut rebuilt = 0;
        for prefix in 1..=20 {
            for shared in 0..prefix {
                for free in 0..120 {
                    let mut page = leaf(prefix, free);
                    let key = [&vec![b'p'; shared][..], b"a"].concat();
                    let entry =
                        NewEntry { key: &key, kind: NewKind::Leaf { payload_len: 1 }, flags: 0 };
                    let Fit::Rebuild(len) = fit(Node(&page), 0, &entry) else { continue };
                    let copy = Page(page.0);
                    NodeMut(&mut page).rebuild(Node(&copy), 0..3, len, false);
                    NodeMut(&mut page).insert(0, &entry);
                    rebuilt += 1;
                }
            }
        }
        assert!(rebuilt > 1000, "{rebuilt}");
    }
}
