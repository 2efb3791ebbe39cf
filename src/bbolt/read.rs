//! Reads a bbolt file: the database of an etcd member, or a backup of one.
//!
//! The file is untrusted: every number is checked before use, and corruption is reported with its offset. The caller
//! maps the file; memory use does not depend on its size.

use super::{ELEMENT, FLAG_BRANCH, FLAG_LEAF, FLAG_META, MAGIC, PAGE_HEADER, VERSION, fnv_1a};

/// Smallest accepted page size in bytes. The size varies, because bbolt uses the page size of the machine that created
/// the file.
const PAGE_SIZE_MIN: usize = 512;
const PAGE_SIZE_MAX: usize = 1 << 20;
/// Total size in bytes of the fields of a meta page, including the checksum.
const META_BYTES: usize = 64;
const META_SUMMED: usize = 56;
/// Maximum tree depth. A deeper tree is corrupt: with two children per branch, this depth already gives 2^48 leaves.
const LEVELS_MAX: usize = 48;
/// The bit in a leaf entry's flags that says that the entry's value is a bucket.
const IS_BUCKET: u32 = 1;

/// Corruption found in a bbolt file: a description and the offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{what} at offset {offset}")]
pub struct Damage {
    pub offset: u64,
    pub what: &'static str,
}

/// An open bbolt file with a valid meta page.
#[derive(Clone, Copy, Debug)]
pub struct File<'a> {
    bytes: &'a [u8],
    page_size: usize,
    root: u64,
    /// Number of pages in use. The file may be longer.
    pages: u64,
}

/// One entry of a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry<'a> {
    pub key: &'a [u8],
    pub value: &'a [u8],
    pub is_bucket: bool,
    /// Offset of the key in the file.
    pub offset: u64,
}

#[derive(Clone, Copy)]
struct Meta {
    page_size: usize,
    root: u64,
    pages: u64,
    transaction: u64,
}

impl<'a> File<'a> {
    /// Opens the bbolt file whose content is `bytes`. If both meta pages are valid, uses the newer one.
    pub fn open(bytes: &'a [u8]) -> Result<File<'a>, Damage> {
        let damage = |offset, what| Damage { offset, what };
        let Meta { page_size, root, pages, .. } =
            Meta::newest(bytes).ok_or_else(|| damage(0, "no meta page of a bbolt database"))?;
        let length = pages.checked_mul(page_size as u64);
        if length.is_none_or(|length| length > bytes.len() as u64) {
            return Err(damage(bytes.len() as u64, "the file is cut off: pages are missing"));
        }
        Ok(File { bytes, page_size, root, pages })
    }

    /// The size in bytes of all pages in use, as the newest valid meta page states it. `None` if neither meta page is
    /// valid.
    pub(crate) fn stated_bytes(bytes: &[u8]) -> Option<u64> {
        Meta::newest(bytes).map(|meta| meta.pages.saturating_mul(meta.page_size as u64))
    }

    /// The total size of the pages in use.
    pub fn size_bytes(&self) -> u64 {
        self.pages * self.page_size as u64
    }

    /// A cursor over the root bucket, whose keys are the bucket names.
    pub fn buckets(&self) -> Result<Cursor<'a>, Damage> {
        self.cursor(self.root)
    }

    /// A cursor over the named bucket, or `None` if it does not exist.
    pub fn bucket(&self, name: &[u8]) -> Result<Option<Cursor<'a>>, Damage> {
        let mut buckets = self.buckets()?;
        while let Some(entry) = buckets.next()? {
            if entry.key == name {
                return self.open_bucket(&entry).map(Some);
            }
        }
        Ok(None)
    }

    /// A cursor over the bucket that `entry`, an entry of the root bucket, refers to.
    pub fn open_bucket(&self, entry: &Entry<'a>) -> Result<Cursor<'a>, Damage> {
        let damage = Damage { offset: entry.offset, what: "a bucket's record is malformed" };
        let root = u64_at(entry.value, 0).filter(|_| entry.is_bucket).ok_or(damage)?;
        if root != 0 {
            return self.cursor(root);
        }
        // bbolt stores a small bucket inside the value, as one leaf.
        let page = entry.value.get(16..).ok_or(damage)?;
        let offset = entry.offset + entry.key.len() as u64 + 16;
        let node = Node::read(page, offset).filter(|node| node.is_leaf).ok_or(damage)?;
        Ok(Cursor { file: *self, stack: vec![(node, 0)], pages_left: 0, last: None })
    }

    fn cursor(&self, root: u64) -> Result<Cursor<'a>, Damage> {
        let mut cursor =
            Cursor { file: *self, stack: Vec::new(), pages_left: self.pages, last: None };
        cursor.descend(root, 0)?;
        Ok(cursor)
    }

    /// Reads the node at page `number`. `from` is the file offset of the reference to this page, and is used in errors.
    fn node(&self, number: u64, from: u64) -> Result<Node<'a>, Damage> {
        let damage = |offset, what| Damage { offset, what };
        // Pages 0 and 1 are the meta pages, which no tree refers to.
        if number < 2 || number >= self.pages {
            return Err(damage(from, "a page number is beyond the end of the file"));
        }
        // Cannot overflow: `open` checked `pages * page_size`.
        let start = number as usize * self.page_size;
        let offset = start as u64;
        let bytes = self.bytes.get(start..).unwrap_or_default();
        // A header that is cut off fails the length check below.
        let overflow = u32_at(bytes, 12).unwrap_or(0);
        let length = (u64::from(overflow) + 1).saturating_mul(self.page_size as u64);
        let bytes = usize::try_from(length).ok().and_then(|length| bytes.get(..length));
        let bytes = bytes.ok_or_else(|| damage(offset, "a page is longer than the file"))?;
        // Nodes have no checksum, but each stores its own page number, which exposes a wrong reference.
        if u64_at(bytes, 0) != Some(number) {
            return Err(damage(offset, "a page does not have its own number"));
        }
        Node::read(bytes, offset).ok_or_else(|| damage(offset, "a page is no node of a tree"))
    }
}

impl Meta {
    fn newest(bytes: &[u8]) -> Option<Meta> {
        let first = Meta::read(bytes, 0);
        // The second meta page follows the first page. If the first one is damaged, try every page size.
        let second = match first {
            Some(first) => Meta::read(bytes, first.page_size),
            None => {
                let sizes = std::iter::successors(Some(PAGE_SIZE_MIN), |size| Some(size * 2));
                sizes
                    .take_while(|&size| size <= PAGE_SIZE_MAX)
                    .find_map(|size| Meta::read(bytes, size).filter(|meta| meta.page_size == size))
            }
        };
        [first, second].into_iter().flatten().max_by_key(|meta| meta.transaction)
    }

    fn read(bytes: &[u8], at: usize) -> Option<Meta> {
        let page = bytes.get(at..)?;
        let flags = u16::from_le_bytes(page.get(8..10)?.try_into().ok()?);
        let meta = page.get(PAGE_HEADER..PAGE_HEADER + META_BYTES)?;
        let is_sound = flags & FLAG_META != 0
            && u32_at(meta, 0)? == MAGIC
            && u32_at(meta, 4)? == VERSION
            && u64_at(meta, META_SUMMED)? == fnv_1a(meta.get(..META_SUMMED)?);
        let page_size = u32_at(meta, 8)? as usize;
        let sizes = PAGE_SIZE_MIN..=PAGE_SIZE_MAX;
        (is_sound && sizes.contains(&page_size) && page_size.is_power_of_two()).then_some(Meta {
            page_size,
            root: u64_at(meta, 16)?,
            pages: u64_at(meta, 40)?,
            transaction: u64_at(meta, 48)?,
        })
    }
}

/// A B+tree node of a bbolt file: a branch or a leaf.
#[derive(Clone, Copy, Debug)]
struct Node<'a> {
    bytes: &'a [u8],
    offset: u64,
    is_leaf: bool,
    count: usize,
}

impl<'a> Node<'a> {
    fn read(bytes: &'a [u8], offset: u64) -> Option<Node<'a>> {
        let half = |at: usize| Some(u16::from_le_bytes(bytes.get(at..at + 2)?.try_into().ok()?));
        let (flags, count) = (half(8)?, usize::from(half(10)?));
        let is_leaf = match flags {
            FLAG_LEAF => true,
            FLAG_BRANCH => false,
            _ => return None,
        };
        (bytes.len() >= PAGE_HEADER + count * ELEMENT).then_some(Node {
            bytes,
            offset,
            is_leaf,
            count,
        })
    }

    fn offset_of(&self, index: usize) -> u64 {
        self.offset + (PAGE_HEADER + index * ELEMENT) as u64
    }

    fn element(&self, index: usize) -> Option<&'a [u8]> {
        // An element's position is relative to the element itself.
        self.bytes.get(PAGE_HEADER + index * ELEMENT..)
    }

    fn entry(&self, index: usize) -> Option<Entry<'a>> {
        let element = self.element(index)?;
        let (flags, position) = (u32_at(element, 0)?, u32_at(element, 4)? as usize);
        let (key_len, value_len) = (u32_at(element, 8)? as usize, u32_at(element, 12)? as usize);
        let content = element.get(position..)?;
        let key = content.get(..key_len)?;
        let value = content.get(key_len..)?.get(..value_len)?;
        let offset = self.offset_of(index) + position as u64;
        Some(Entry { key, value, is_bucket: flags & IS_BUCKET != 0, offset })
    }

    fn child(&self, index: usize) -> Option<u64> {
        u64_at(self.element(index)?, 8)
    }
}

/// Iterates over the entries of one bucket in key order.
#[derive(Clone, Debug)]
pub struct Cursor<'a> {
    file: File<'a>,
    /// The nodes from the root to the leaf, each with the next element to visit.
    stack: Vec<(Node<'a>, usize)>,
    /// How many more tree nodes the cursor may visit. The limit ends the iteration if a corrupt file contains a cycle.
    pages_left: u64,
    last: Option<&'a [u8]>,
}

impl<'a> Cursor<'a> {
    #[expect(clippy::should_implement_trait, reason = "a step can fail")]
    pub fn next(&mut self) -> Result<Option<Entry<'a>>, Damage> {
        while let Some((node, next)) = self.stack.last_mut() {
            let (node, index) = (*node, *next);
            if index == node.count {
                self.stack.pop();
                continue;
            }
            *next += 1;
            let malformed =
                Damage { offset: node.offset_of(index), what: "an element of a page is malformed" };
            if !node.is_leaf {
                let child = node.child(index).ok_or(malformed)?;
                self.descend(child, node.offset_of(index))?;
                continue;
            }
            let entry = node.entry(index).ok_or(malformed)?;
            // This also catches a leaf that is referenced twice.
            if self.last.is_some_and(|last| last >= entry.key) {
                return Err(Damage { offset: entry.offset, what: "a key is out of order" });
            }
            self.last = Some(entry.key);
            return Ok(Some(entry));
        }
        Ok(None)
    }

    fn descend(&mut self, number: u64, from: u64) -> Result<(), Damage> {
        if self.pages_left == 0 || self.stack.len() == LEVELS_MAX {
            return Err(Damage { offset: from, what: "pages point to each other in a circle" });
        }
        self.pages_left -= 1;
        let node = self.file.node(number, from)?;
        self.stack.push((node, 0));
        Ok(())
    }
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(bytes.get(at..at + 8)?.try_into().ok()?))
}
