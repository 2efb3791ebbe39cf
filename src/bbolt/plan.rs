//! The first pass: computes the number of pages and the root page of each bucket.

use super::branches::Branches;
use super::{
    ELEMENT, Entry, FLAG_LEAF, FLAG_META, Kind, MAGIC, PAGE_HEADER, PAGE_SIZE, Size, VERSION,
    fnv_1a, put_node,
};

/// The value that a meta page stores as the page number of the free list if the file has no free list.
const NO_FREE_LIST: u64 = u64::MAX;
/// The number of meta pages (pages 0 and 1).
const METAS: u64 = 2;
/// The transaction ID in the newer meta page. It is even because bbolt writes the meta of transaction n to page n % 2.
const TRANSACTION: u64 = 2;

/// Computes the page layout of a bbolt file before the file is written. The caller gives it every key with the length
/// of its value, bucket by bucket and in key order.
#[derive(Default)]
pub struct Planner {
    names: Vec<&'static str>,
    /// The page number of each bucket's root node, counted from the file's first leaf page.
    roots: Vec<u64>,
    branches: Branches,
    /// The leaf that is being filled: its size so far, and its first key.
    open: Option<(Size, Vec<u8>)>,
}

/// The planned layout of a bbolt file: the content of its first pages (meta pages and root bucket), and its total size.
pub struct Plan {
    pub head: Vec<u8>,
    pub first_leaf_page: u64,
    /// The size of the whole file in bytes.
    pub bytes: u64,
}

impl Planner {
    /// Starts the bucket `name`, which must sort after the previous bucket.
    pub fn bucket(&mut self, name: &'static str) {
        self.end_bucket();
        assert!(self.names.last().is_none_or(|last| *last < name), "buckets have an order");
        self.names.push(name);
        self.open = Some((Size::EMPTY, Vec::new()));
    }

    pub fn entry(&mut self, key: &[u8], value_len: usize) {
        let content = key.len() + value_len;
        let (size, first) = self.open.as_mut().expect("an entry belongs to a bucket");
        if !size.takes(content) {
            self.branches.leaf(std::mem::take(first), std::mem::replace(size, Size::EMPTY), None);
        }
        if size.count == 0 {
            first.extend_from_slice(key);
        }
        size.add(content);
    }

    /// Finishes the current bucket. An empty bucket gets one empty leaf.
    fn end_bucket(&mut self) {
        if let Some((size, first)) = self.open.take() {
            self.branches.leaf(first, size, None);
            self.roots.extend(self.branches.finish(None));
        }
    }

    pub fn finish(mut self) -> Plan {
        self.end_bucket();
        // The root bucket comes before the leaves, so their page numbers are known only now.
        let mut root_size = Size::EMPTY;
        self.names.iter().for_each(|name| root_size.add(name.len() + 16));
        let first_leaf_page = METAS + root_size.pages();
        let end = first_leaf_page + self.branches.next_page;
        let mut head = Vec::new();
        for (page, transaction) in [(0, TRANSACTION), (1, TRANSACTION - 1)] {
            put_meta(&mut head, page, transaction, end);
        }
        // A bucket's value is its root page number followed by a sequence number of 0.
        let roots: Vec<[u8; 16]> = self
            .roots
            .iter()
            .map(|root| u128::from(first_leaf_page + root).to_le_bytes())
            .collect();
        let names = self.names.iter().zip(&roots).map(|(name, root)| Entry {
            key: name.as_bytes(),
            value: root,
            kind: Kind::Leaf { is_bucket: true },
        });
        put_node(&mut head, METAS, FLAG_LEAF, names);
        assert_eq!(head.len() as u64, first_leaf_page * PAGE_SIZE as u64);
        Plan { head, first_leaf_page, bytes: end * PAGE_SIZE as u64 }
    }
}

/// Appends a bbolt meta page to `out`. `page` is the meta page's own number (0 or 1), and `end` is the number of pages
/// in the file. The root bucket is always recorded as being at page 2.
fn put_meta(out: &mut Vec<u8>, page: u64, transaction: u64, end: u64) {
    let start = out.len();
    out.extend_from_slice(&page.to_le_bytes());
    out.extend_from_slice(&FLAG_META.to_le_bytes());
    out.extend_from_slice(&[0; 6]);
    let meta = out.len();
    assert_eq!(meta - start, PAGE_HEADER);
    for word in [MAGIC, VERSION, PAGE_SIZE as u32, 0] {
        out.extend_from_slice(&word.to_le_bytes());
    }
    let sequence = 0;
    for word in [METAS, sequence, NO_FREE_LIST, end, transaction] {
        out.extend_from_slice(&word.to_le_bytes());
    }
    let checksum = fnv_1a(&out[meta..]);
    out.extend_from_slice(&checksum.to_le_bytes());
    out.resize(start + PAGE_SIZE, 0);
}

const _: () = assert!(ELEMENT == 16 && PAGE_HEADER == 16);
