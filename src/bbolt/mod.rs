//! A streaming writer and a reader for bbolt files, the format of etcd's database and backups.
//!
//! The start of a file depends on its whole content, so writing takes two passes over the same entries. A [`Planner`]
//! gets their sizes and lays out the pages; its [`Plan`] holds the start of the file: the meta pages and the root
//! bucket. Then [`Leaves`] gets the entries and writes the rest. Memory use does not grow with the file.
//!
//! ```text
//! pages 0, 1   meta pages, both with the same root
//! ...          leaf of the root bucket: the bucket names
//! ...          leaves, bucket by bucket, in key order; each branch follows its children
//! ```
//!
//! The format follows bbolt's `internal/common` (version 2). A node larger than a page continues in overflow pages, as
//! in bbolt for large values; this writer uses that to make leaves eight pages long. No free list is stored, and no
//! page is free.
//!
//! This module does not interpret keys or values.

mod branches;
mod leaves;
mod plan;
pub mod read;
#[cfg(test)]
mod tests;

pub use leaves::Leaves;
pub use plan::{Plan, Planner};

pub const PAGE_SIZE: usize = 4096;
/// Target size in bytes of a B+tree node. An entry that would make a node larger starts a new node.
const NODE_BYTES: usize = 32 << 10;

const MAGIC: u32 = 0xed0c_daed;
const VERSION: u32 = 2;

const PAGE_HEADER: usize = 16;
/// Size in bytes of the header that bbolt stores for each entry ("element") of a branch or leaf.
const ELEMENT: usize = 16;

const FLAG_BRANCH: u16 = 0x01;
const FLAG_LEAF: u16 = 0x02;
const FLAG_META: u16 = 0x04;

fn pages_of(bytes: usize) -> u64 {
    bytes.div_ceil(PAGE_SIZE) as u64
}

/// Computes the 64-bit FNV-1a hash, which bbolt uses as the checksum of a meta page.
fn fnv_1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

/// The entry count and byte size of a node that is being filled. Planning the file and writing it both use this type,
/// so that both start new nodes at the same entries.
#[derive(Clone, Copy)]
struct Size {
    count: usize,
    bytes: usize,
}

impl Size {
    const EMPTY: Size = Size { count: 0, bytes: PAGE_HEADER };

    fn takes(self, content: usize) -> bool {
        // An empty node takes any entry, so an oversized one gets a node to itself.
        self.count == 0 || self.bytes + ELEMENT + content <= NODE_BYTES
    }

    fn add(&mut self, content: usize) {
        self.count += 1;
        self.bytes += ELEMENT + content;
    }

    fn pages(self) -> u64 {
        pages_of(self.bytes)
    }
}

/// Appends a node to `out`: the page header, the element headers, then the keys and values, padded to whole pages.
fn put_node<'a>(
    out: &mut Vec<u8>,
    page: u64,
    flags: u16,
    entries: impl ExactSizeIterator<Item = Entry<'a>> + Clone,
) {
    let start = out.len();
    let count = entries.len();
    let content: usize = entries.clone().map(|entry| entry.key.len() + entry.value.len()).sum();
    let bytes = PAGE_HEADER + ELEMENT * count + content;
    // bbolt counts only the pages after the first.
    let overflow = pages_of(bytes) - 1;
    out.extend_from_slice(&page.to_le_bytes());
    out.extend_from_slice(&flags.to_le_bytes());
    out.extend_from_slice(&u16::try_from(count).expect("a node is small").to_le_bytes());
    out.extend_from_slice(&u32::try_from(overflow).expect("an entry is small").to_le_bytes());
    // An element's position is relative to the element itself.
    let mut position = ELEMENT * count;
    for entry in entries.clone() {
        let word = |value: usize| u32::try_from(value).expect("an entry is small").to_le_bytes();
        match entry.kind {
            Kind::Branch { child } => {
                out.extend_from_slice(&word(position));
                out.extend_from_slice(&word(entry.key.len()));
                out.extend_from_slice(&child.to_le_bytes());
            }
            Kind::Leaf { is_bucket } => {
                out.extend_from_slice(&u32::from(is_bucket).to_le_bytes());
                out.extend_from_slice(&word(position));
                out.extend_from_slice(&word(entry.key.len()));
                out.extend_from_slice(&word(entry.value.len()));
            }
        }
        // The next element is `ELEMENT` bytes further on, and its data follows that of this one.
        position = position + entry.key.len() + entry.value.len() - ELEMENT;
    }
    for entry in entries {
        out.extend_from_slice(entry.key);
        out.extend_from_slice(entry.value);
    }
    debug_assert_eq!(out.len() - start, bytes);
    out.resize(start + pages_of(bytes) as usize * PAGE_SIZE, 0);
}

#[derive(Clone, Copy)]
struct Entry<'a> {
    key: &'a [u8],
    /// The value of a leaf entry. Empty in a branch.
    value: &'a [u8],
    kind: Kind,
}

#[derive(Clone, Copy)]
enum Kind {
    Branch { child: u64 },
    Leaf { is_bucket: bool },
}
