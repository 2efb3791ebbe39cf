//! Round-trip tests. Files are read back by a small reader that expects the exact layout, and by the general reader.

use std::collections::BTreeMap;

use super::read::{self, Damage};
use super::{FLAG_LEAF, Leaves, PAGE_SIZE, Planner, fnv_1a};

type Content = BTreeMap<&'static str, BTreeMap<Vec<u8>, Vec<u8>>>;

fn write(content: &Content) -> Vec<u8> {
    let mut planner = Planner::default();
    for (name, entries) in content {
        planner.bucket(name);
        entries.iter().for_each(|(key, value)| planner.entry(key, value.len()));
    }
    let plan = planner.finish();
    let mut out = plan.head.clone();
    let mut leaves = Leaves::new(&plan);
    for entries in content.values() {
        leaves.bucket(&mut out);
        entries.iter().for_each(|(key, value)| leaves.entry(key, value, &mut out));
    }
    leaves.finish(&mut out);
    assert_eq!(out.len() as u64, plan.bytes);
    out
}

/// A callback that gets the flags, key and value of an entry.
type Visit<'a> = dyn FnMut(usize, &[u8], &[u8]) + 'a;

struct File<'a> {
    bytes: &'a [u8],
    /// For each page of the file, how often the tree traversal has visited it.
    reached: Vec<u32>,
}

impl<'a> File<'a> {
    fn u16(&self, at: usize) -> usize {
        usize::from(u16::from_le_bytes(self.bytes[at..at + 2].try_into().unwrap()))
    }

    fn u32(&self, at: usize) -> usize {
        u32::from_le_bytes(self.bytes[at..at + 4].try_into().unwrap()) as usize
    }

    fn u64(&self, at: usize) -> usize {
        u64::from_le_bytes(self.bytes[at..at + 8].try_into().unwrap()) as usize
    }

    fn read(bytes: &'a [u8]) -> BTreeMap<String, BTreeMap<Vec<u8>, Vec<u8>>> {
        assert_eq!(bytes.len() % PAGE_SIZE, 0);
        let mut file = File { bytes, reached: vec![0; bytes.len() / PAGE_SIZE] };
        for (page, transaction) in [(0, 2), (1, 1)] {
            let meta = page * PAGE_SIZE + 16;
            assert_eq!((file.u64(meta - 16), file.u16(meta - 8)), (page, 4));
            assert_eq!((file.u32(meta), file.u32(meta + 4)), (0xed0c_daed, 2));
            assert_eq!(file.u32(meta + 8), PAGE_SIZE);
            assert_eq!(file.u64(meta + 32), usize::MAX);
            assert_eq!(file.u64(meta + 40), file.reached.len());
            assert_eq!(file.u64(meta + 48), transaction);
            file.reached[page] += 1;
        }
        let mut buckets = Vec::new();
        file.walk(file.u64(16 + 16), &mut |flags, key, value| {
            assert_eq!(flags, 1);
            let root = u64::from_le_bytes(value[..8].try_into().unwrap()) as usize;
            buckets.push((String::from_utf8(key.to_vec()).unwrap(), root));
        });
        let mut content = BTreeMap::new();
        for (name, root) in buckets {
            let mut entries = BTreeMap::new();
            let mut last: Option<Vec<u8>> = None;
            file.walk(root, &mut |flags, key, value| {
                assert_eq!(flags, 0);
                assert!(last.as_deref().is_none_or(|last| last < key), "keys have an order");
                last = Some(key.to_vec());
                entries.insert(key.to_vec(), value.to_vec());
            });
            content.insert(name, entries);
        }
        assert!(file.reached.iter().all(|count| *count == 1), "each page is in one node");
        content
    }

    fn walk(&mut self, page: usize, visit: &mut Visit<'_>) {
        let at = page * PAGE_SIZE;
        assert_eq!(self.u64(at), page);
        for overflow in 0..=self.u32(at + 12) {
            self.reached[page + overflow] += 1;
        }
        for element in (0..self.u16(at + 10)).map(|index| at + 16 + 16 * index) {
            match self.u16(at + 8) {
                1 => {
                    let key = element + self.u32(element);
                    let key = self.bytes[key..key + self.u32(element + 4)].to_vec();
                    let child = self.u64(element + 8);
                    let mut first = true;
                    self.walk(child, &mut |flags, found, value| {
                        assert!(!first || found == key, "a branch has its child's first key");
                        first = false;
                        visit(flags, found, value);
                    });
                }
                2 => {
                    let key = element + self.u32(element + 4);
                    let (key_len, value_len) = (self.u32(element + 8), self.u32(element + 12));
                    let (key, value) = self.bytes[key..key + key_len + value_len].split_at(key_len);
                    visit(self.u32(element), key, value);
                }
                flags => panic!("a page with flags {flags}"),
            }
        }
    }
}

type Read = BTreeMap<String, BTreeMap<Vec<u8>, Vec<u8>>>;

/// Reads all buckets with the production reader (`read::File`), which accepts any bbolt layout.
fn read_any(bytes: &[u8]) -> Result<Read, Damage> {
    let file = read::File::open(bytes)?;
    let mut content = BTreeMap::new();
    let mut buckets = file.buckets()?;
    while let Some(bucket) = buckets.next()? {
        let mut entries = BTreeMap::new();
        let mut cursor = file.open_bucket(&bucket)?;
        while let Some(entry) = cursor.next()? {
            let at = entry.offset as usize;
            assert_eq!(bytes[at..at + entry.key.len()], *entry.key);
            entries.insert(entry.key.to_vec(), entry.value.to_vec());
        }
        content.insert(String::from_utf8_lossy(bucket.key).into_owned(), entries);
    }
    Ok(content)
}

fn check(content: Content) {
    let file = write(&content);
    let read = File::read(&file);
    let wanted: BTreeMap<String, _> =
        content.into_iter().map(|(name, entries)| (name.to_owned(), entries)).collect();
    assert!(read == wanted);
    assert!(read_any(&file) == Ok(wanted));
}

#[test]
fn empty_buckets_round_trip() {
    check(Content::from([("a", BTreeMap::new()), ("b", BTreeMap::new())]));
}

#[test]
fn entries_round_trip_at_every_tree_depth() {
    for count in [1_u64, 2, 400, 2_000, 40_000, 1_500_000] {
        let entry = |n: u64| (n.to_be_bytes().to_vec(), vec![n as u8; (n % 7) as usize]);
        let many: BTreeMap<_, _> = (0..count).map(entry).collect();
        let few = BTreeMap::from([(b"key".to_vec(), b"value".to_vec())]);
        check(Content::from([("few", few), ("many", many), ("none", BTreeMap::new())]));
    }
}

#[test]
fn large_keys_and_values_round_trip() {
    let entries: BTreeMap<_, _> = (0..300_usize)
        .map(|n| (vec![n as u8, (n / 256) as u8, 1], vec![n as u8; n * n % 100_000 + n]))
        .chain([(b"large".to_vec(), vec![7; 3 << 20])])
        .chain((10..20).map(|n| (vec![n; 30_000], Vec::new())))
        .collect();
    check(Content::from([("key", entries)]));
}

fn some_content() -> Content {
    let entry = |n: u32| (n.to_be_bytes().to_vec(), vec![n as u8; (n % 90) as usize]);
    let few = BTreeMap::from([(b"a".to_vec(), b"b".to_vec()), (b"c".to_vec(), vec![3; 9_000])]);
    Content::from([("few", few), ("many", (0..3_000).map(entry).collect())])
}

#[test]
fn error_for_a_truncated_file_reports_the_offset() {
    let file = write(&some_content());
    for length in (0..file.len()).step_by(5_099) {
        let damage = read_any(&file[..length]).expect_err("pages are missing");
        assert!(damage.offset <= length as u64, "{damage}");
    }
    assert_eq!(
        read_any(&file[..3 * PAGE_SIZE]).map_err(|damage| damage.to_string()),
        Err("the file is cut off: pages are missing at offset 12288".to_owned())
    );
}

/// The reader must terminate on any corrupt file. bbolt checksums only its meta pages, so a changed value goes
/// unnoticed, and a changed page number can lead anywhere, even into a cycle.
#[test]
fn reading_a_corrupt_file_always_terminates() {
    let file = write(&some_content());
    let wanted = read_any(&file);
    let (mut refused, mut same) = (0, 0);
    for at in (0..file.len()).step_by(511) {
        for bit in [1, 0x80] {
            let mut changed = file.clone();
            changed[at] ^= bit;
            let read = read_any(&changed);
            refused += usize::from(read.is_err());
            same += usize::from(read == wanted);
        }
    }
    assert!(refused > 20 && same > 20, "{refused} {same}");
    // A page that points to itself.
    let mut circle = file;
    let branch = (2..circle.len() / PAGE_SIZE)
        .find(|page| circle[page * PAGE_SIZE + 8] == 1)
        .expect("a branch");
    let element = branch * PAGE_SIZE + 16;
    circle[element + 8..element + 16].copy_from_slice(&(branch as u64).to_le_bytes());
    let damage = read_any(&circle).expect_err("a circle");
    assert_eq!(damage.what, "pages point to each other in a circle");
}

/// Reads a hand-built file that has 16 KiB pages, a torn first meta page, and an inline bucket (a small bucket that
/// bbolt stores inside its parent's entry).
#[test]
fn inline_buckets_and_other_page_sizes_are_read() {
    const SIZE: usize = 16_384;
    let word = |value: usize| (value as u32).to_le_bytes();
    let leaf = |page: usize, flags: usize, key: &[u8], value: &[u8]| {
        let header =
            [&(page as u64).to_le_bytes()[..], &FLAG_LEAF.to_le_bytes(), &[1, 0, 0, 0, 0, 0]];
        let element = [word(flags), word(16), word(key.len()), word(value.len())];
        [header.concat(), element.concat(), key.to_vec(), value.to_vec()].concat()
    };
    let bucket = [vec![0; 16], leaf(0, 0, b"k", b"v")].concat();
    let mut file = vec![0; 3 * SIZE];
    let root = leaf(2, 1, b"small", &bucket);
    file[2 * SIZE..2 * SIZE + root.len()].copy_from_slice(&root);
    for (page, root, transaction) in [(0, 9, 8_u64), (1, 2, 7)] {
        let mut meta =
            [&0xed0c_daed_u32.to_le_bytes()[..], &word(2), &word(SIZE), &[0; 4]].concat();
        for number in [root, 0, u64::MAX, 3, transaction] {
            meta.extend_from_slice(&number.to_le_bytes());
        }
        let sum = fnv_1a(&meta) ^ u64::from(page == 0);
        let at = page * SIZE;
        file[at + 8] = 4;
        file[at + 16..at + 72].copy_from_slice(&meta);
        file[at + 72..at + 80].copy_from_slice(&sum.to_le_bytes());
    }
    let small = BTreeMap::from([(b"k".to_vec(), b"v".to_vec())]);
    assert_eq!(read_any(&file), Ok(Read::from([("small".to_owned(), small)])));
}
