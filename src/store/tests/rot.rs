//! Corruption: flipped bits, and lost, swapped or forged pages. It is either detected on open or on read, or it is
//! harmless. A read returns correct data or an error.

use super::*;
use crate::store::page::{
    AT_KIND, AT_PAGE, AT_TXN, KIND_INNER, KIND_LEAF, KIND_OVERFLOW, read_u32, seal,
};
use crate::store::{Uncached, overflow};

/// A small store with every kind of page, and two valid checkpoints.
struct Sample {
    memory: std::sync::Arc<Memory>,
    image: Vec<u8>,
    /// The expected keys and values at the sample store's two checkpoints, the older one first.
    states: [Model; 2],
}

impl Sample {
    fn new(keys: u32) -> Sample {
        let disk = MemoryDisk::new(1 << 22, &Options { store_id: 99 });
        let mut store = disk.open().unwrap();
        let mut model = Model::new();
        let mut before = Model::new();
        for round in 0..3u8 {
            for number in 0..keys {
                let key = format!("key-{number:05}-{}", "x".repeat(number as usize % 50));
                let value = vec![round.wrapping_add(number as u8); 40 + number as usize % 70];
                let is_counted = number % 3 == 0;
                store.put(Tree(2), key.as_bytes(), &value, is_counted).unwrap();
                model.insert(key.into_bytes().into(), (value.into(), is_counted));
            }
            let value = vec![round; 9000];
            store.put(Tree(2), b"long", &value, true).unwrap();
            model.insert(b"long"[..].into(), (value.into(), true));
            for last in *b"ab" {
                let key = [&[b'k'; 4000][..], &[last]].concat();
                store.put(Tree(2), &key, &[round], true).unwrap();
                model.insert(key.into(), ([round][..].into(), true));
            }
            store.commit(u64::from(round) + 1);
            disk.checkpoint(&mut store);
            if round == 1 {
                before = model.clone();
            }
        }
        store.check().unwrap();
        let image = disk.image();
        let (_, memory) = Map::memory(image.len() as u64);
        memory.write(0, &image);
        Sample { memory, image, states: [before, model] }
    }

    fn open(&self) -> Result<Store, OpenError> {
        let map = Map::of_memory(&self.memory);
        Store::open(map, self.image.len() as u64, Options::default())
    }

    /// Reads the whole store, and returns whether corruption was detected. Asserts that all data read until then is
    /// correct.
    fn is_corruption_detected(&self) -> bool {
        let Ok(store) = self.open() else { return true };
        let model = match store.durable_mark() {
            3 => &self.states[1],
            2 => &self.states[0],
            mark => panic!("the store is at mark {mark}"),
        };
        let view = store.view();
        let mut cursor = view.cursor(Tree(2));
        for (key, (value, is_counted)) in model {
            match cursor.next() {
                Ok(found) => assert!(found, "an entry is missing"),
                Err(_) => return true,
            }
            assert_eq!((cursor.key(), cursor.is_counted()), (&key[..], *is_counted));
            match cursor.value() {
                Ok(found) => assert_eq!(found, &value[..]),
                Err(_) => return true,
            }
        }
        assert!(!cursor.next().unwrap());
        store.check().unwrap();
        false
    }

    fn pages(&self) -> usize {
        self.image.len() / PAGE_SIZE
    }

    fn page(&self, page: usize) -> &[u8] {
        &self.image[page * PAGE_SIZE..(page + 1) * PAGE_SIZE]
    }

    fn write_page(&self, page: usize, content: &[u8]) {
        self.memory.write((page * PAGE_SIZE) as u64, content);
    }

    fn restore_page(&self, page: usize) {
        self.write_page(page, self.page(page));
    }

    /// Page numbers of the live pages.
    fn live_pages(&self) -> Vec<usize> {
        let store = self.open().unwrap();
        (0..self.pages()).filter(|page| store.space.is_live(PageId(*page as u32))).collect()
    }
}

#[test]
fn bit_flips_never_return_corrupt_data() {
    // Each flip reads the whole store. Flipping every bit would take hours, so use a sample.
    let sample = Sample::new(150);
    assert!(!sample.is_corruption_detected());
    let live = sample.live_pages();
    let mut flips = 0;
    for page in 0..sample.pages() {
        for bit in (0..PAGE_SIZE * 8).step_by(241) {
            flips += 1;
            let at = page * PAGE_SIZE + bit / 8;
            sample.memory.write(at as u64, &[sample.image[at] ^ 1 << (bit % 8)]);
            let found = sample.is_corruption_detected();
            // The other meta page covers for a corrupt one, and free pages do not matter.
            assert!(page < 2 || found == live.contains(&page), "page {page}, bit {bit}: {found}");
            sample.memory.write(at as u64, &sample.image[at..at + 1]);
        }
    }
    println!("{flips} bits in {} pages, {} of them in use", sample.pages(), live.len());
    assert!(!sample.is_corruption_detected());
}

/// A page to corrupt, and a key whose lookup has to read that page and so must detect the corruption.
struct Witness<'a> {
    page: usize,
    key: &'a [u8],
}

impl Sample {
    /// Finds, for each live page, a key whose lookup has to read it.
    fn witnesses(&self) -> Vec<Witness<'_>> {
        let keys = || self.states[1].keys().map(|key| &key[..]);
        let mut witnesses = Vec::new();
        for page in self.live_pages() {
            let at = page * PAGE_SIZE + 30;
            self.memory.write(at as u64, &[self.image[at] ^ 1]);
            let key = match self.open() {
                // Opening the store reads the meta and space pages, so any key will do.
                Err(_) => keys().next(),
                Ok(_) if page < 2 => keys().next(),
                Ok(store) => keys().find(|key| store.view().get(Tree(2), key).is_err()),
            };
            let key = key.expect("a page in use that no entry needs");
            witnesses.push(Witness { page, key });
            self.restore_page(page);
        }
        witnesses
    }

    /// Opens the store and reads one key. Returns whether either step fails, and otherwise asserts that the value is
    /// correct.
    fn is_rejected(&self, key: &[u8]) -> bool {
        let Ok(store) = self.open() else { return true };
        let model = match store.durable_mark() {
            3 => &self.states[1],
            2 => &self.states[0],
            mark => panic!("the store is at mark {mark}"),
        };
        let Ok(found) = store.view().get(Tree(2), key) else { return true };
        assert_eq!(found, model.get(key).map(|(value, _)| &value[..]));
        false
    }
}

/// Any read that needs a corrupt page must detect the corruption. After each bit flip, the test opens the store and
/// reads one entry in or below that page. `STORE_EXHAUSTIVE=1` flips every bit of every live page instead of a sample.
#[test]
fn point_read_detects_bit_flips_in_its_pages() {
    let all = std::env::var_os("STORE_EXHAUSTIVE").is_some();
    let sample = Sample::new(3900);
    let witnesses = sample.witnesses();
    assert!(witnesses.len() >= 64, "{} pages in use", witnesses.len());
    let mut flips = 0;
    for Witness { page, key } in &witnesses {
        for bit in (0..PAGE_SIZE * 8).step_by(if all { 1 } else { 1021 }) {
            flips += 1;
            let at = page * PAGE_SIZE + bit / 8;
            sample.memory.write(at as u64, &[sample.image[at] ^ 1 << (bit % 8)]);
            assert!(sample.is_rejected(key) || *page < 2, "page {page}, bit {bit}");
            sample.memory.write(at as u64, &sample.image[at..at + 1]);
        }
    }
    println!("{flips} bits of {} pages in use", witnesses.len());
    assert!(witnesses.iter().all(|witness| !sample.is_rejected(witness.key)));
}

#[test]
fn any_bit_flip_in_a_page_header_is_detected() {
    let sample = Sample::new(150);
    let live = sample.live_pages();
    for page in live.into_iter().filter(|page| *page >= 2) {
        for bit in 0..40 * 8 {
            let at = page * PAGE_SIZE + bit / 8;
            sample.memory.write(at as u64, &[sample.image[at] ^ 1 << (bit % 8)]);
            assert!(sample.is_corruption_detected(), "page {page}, bit {bit}");
            sample.memory.write(at as u64, &sample.image[at..at + 1]);
        }
    }
}

#[test]
fn lost_write_is_detected() {
    // Simulate the page's previous content: valid checksum and page number, but an older transaction.
    let old = Sample::new(150);
    let seed = crate::store::meta::seed_of(99);
    for page in old.live_pages().into_iter().filter(|page| *page >= 2) {
        let mut content = old.page(page).to_vec();
        let txn = read_u32(&content, 8);
        if content[16] == crate::store::page::KIND_OVERFLOW || txn == 0 {
            continue;
        }
        content[8..12].copy_from_slice(&(txn - 1).to_le_bytes());
        seal(seed, &mut content);
        old.write_page(page, &content);
        assert!(old.is_corruption_detected(), "page {page}");
        old.restore_page(page);
    }
}

#[test]
fn misdirected_write_is_detected() {
    let sample = Sample::new(150);
    let live = sample.live_pages();
    for page in live.iter().copied().filter(|page| *page >= 2) {
        for other in live.iter().copied().filter(|other| *other != page) {
            sample.write_page(page, sample.page(other));
            assert!(sample.is_corruption_detected(), "page {other} in the place of {page}");
        }
        sample.write_page(page, &[0; PAGE_SIZE]);
        assert!(sample.is_corruption_detected(), "zeros in the place of {page}");
        sample.restore_page(page);
    }
}

#[test]
fn page_from_another_store_is_detected() {
    let sample = Sample::new(150);
    for page in sample.live_pages().into_iter().filter(|page| *page >= 2) {
        let mut content = sample.page(page).to_vec();
        seal(crate::store::meta::seed_of(98), &mut content);
        sample.write_page(page, &content);
        assert!(sample.is_corruption_detected(), "page {page}");
        sample.restore_page(page);
    }
}

/// Calls every read method, and ignores the results.
fn read_all(store: &Store) {
    let _ = store.check();
    for tree in (0..TREES as u8).map(Tree) {
        let view = store.view();
        let mut cursor = view.cursor(tree);
        let mut keys = vec![b"key-00077".to_vec(), b"long".to_vec(), Vec::new(), vec![0xff; 20]];
        for _ in 0..2000 {
            if !matches!(cursor.next(), Ok(true)) {
                break;
            }
            let _ = cursor.value();
            if keys.len() < 50 {
                keys.push(cursor.key().to_vec());
            }
        }
        for key in &keys {
            let _ = view.get(tree, key);
            let _ = view.rank(tree, key);
            let _ = cursor.seek_counted(key);
            let _ = cursor.seek_before(key);
            let _ = cursor.seek(key);
            let _ = cursor.prev();
        }
        let _ = cursor.last();
        let _ = (0..2000).take_while(|_| matches!(cursor.prev(), Ok(true))).count();
        let _ = cursor.first();
        let _ = (0..2000).take_while(|_| matches!(cursor.next_counted(), Ok(true))).count();
    }
}

#[test]
fn corrupt_pages_with_valid_checksums_never_panic() {
    let sample = Sample::new(150);
    let seed = crate::store::meta::seed_of(99);
    let live = sample.live_pages();
    let mut random = Random::new(5);
    for _ in 0..30_000 {
        let page = live[random.below(live.len() as u64) as usize];
        let mut content = sample.page(page).to_vec();
        for _ in 0..1 + random.below(4) {
            // Mostly hit the header and the slots, where corruption does the most harm.
            let limit = if random.one_in(3) { PAGE_SIZE } else { 200 };
            let at = random.below(limit as u64) as usize;
            content[at] = match random.below(4) {
                0 => random.next_u64() as u8,
                1 => content[at] ^ 1 << random.below(8),
                2 => 0xff,
                _ => content[at].wrapping_add(1),
            };
        }
        seal(if page < 2 { 0 } else { seed }, &mut content);
        sample.write_page(page, &content);
        if let Ok(store) = sample.open() {
            read_all(&store);
        }
        sample.restore_page(page);
    }
}

#[test]
fn scrubbing_detects_pages_corrupted_after_their_first_read() {
    let sample = Sample::new(150);
    let store = sample.open().unwrap();
    store.check().unwrap();
    let scrub = || -> Result<u32, Corruption> {
        let (mut from, mut verified) = (PageId(0), 0);
        loop {
            let progress = store.scrub_step(from, 3)?;
            verified += progress.verified_pages;
            match progress.next {
                Some(next) => from = next,
                None => return Ok(verified),
            }
        }
    };
    let live = sample.live_pages();
    assert_eq!(scrub(), Ok(live.len() as u32 - 2));
    let newest_meta = (store.checkpoints.durable_no() % 2) as usize;
    for page in live.into_iter().filter(|page| *page >= 2 || *page == newest_meta) {
        let at = page * PAGE_SIZE + 300;
        sample.memory.write(at as u64, &[sample.image[at] ^ 4]);
        assert!(scrub().is_err(), "page {page}");
        sample.memory.write(at as u64, &sample.image[at..at + 1]);
    }
    assert!(scrub().is_ok());
}

#[test]
fn checksum_covers_all_overflow_pages() {
    let sample = Sample::new(10);
    let run_at = sample
        .live_pages()
        .into_iter()
        .find(|page| *page >= 2 && sample.page(*page)[16] == crate::store::page::KIND_OVERFLOW)
        .unwrap();
    // The last byte of the value, and the last of the padding, both in the second page.
    for at in [32 + 8999, 2 * PAGE_SIZE - 1] {
        let at = run_at * PAGE_SIZE + at;
        sample.memory.write(at as u64, &[sample.image[at] ^ 0x10]);
        assert!(sample.is_corruption_detected());
        sample.memory.write(at as u64, &sample.image[at..at + 1]);
    }
    assert_eq!(overflow::pages_for(9000, 4), 2);
}

#[test]
fn wrong_separator_or_count_under_a_valid_checksum_is_a_contradiction() {
    let sample = Sample::new(600);
    assert_eq!(sample.open().unwrap().check_paths(0..u32::MAX, Uncached::Skip), Ok(()));
    let store = sample.open().unwrap();
    let root = store.view().roots[2];
    let node = store.pages.node(root.page, root.stamp, root.level).unwrap();
    assert!(node.count() > 5);
    let cells: Vec<usize> = (1..node.count()).map(|index| node.slot(index).offset()).collect();
    let (page, mut found) = (root.page.0 as usize, 0);
    // Each cell has its count at offset 8, and its key at offset 16.
    for at in cells.into_iter().flat_map(|cell| cell + 8..(cell + 26).min(PAGE_SIZE)) {
        let mut content = sample.page(page).to_vec();
        content[at] ^= 2;
        seal(crate::store::meta::seed_of(99), &mut content);
        sample.write_page(page, &content);
        let store = sample.open().unwrap();
        if store.scrub_step(PageId(0), u32::MAX).is_ok() {
            let result = store.check_paths(0..u32::MAX, Uncached::Skip);
            assert_eq!(result.is_ok(), store.check().is_ok(), "byte {at}");
            found += usize::from(result.is_err_and(|error| error.is_contradiction()));
        }
    }
    assert!(found > 20, "{found}");
}

#[test]
fn outdated_page_is_ordinary_damage() {
    let sample = Sample::new(600);
    let live = sample.live_pages();
    let sample = &sample;
    let of_kind =
        |kind: u8| live.iter().copied().filter(move |it| sample.page(*it)[AT_KIND] == kind);
    let is_short = |page: &usize| read_u32(sample.page(*page), 28) == 1;
    let kinds: [Vec<usize>; 3] = [
        of_kind(KIND_LEAF).collect(),
        of_kind(KIND_INNER).collect(),
        of_kind(KIND_OVERFLOW).filter(is_short).collect(),
    ];
    let firsts = kinds.each_ref().map(|pages| pages[0]);
    // The older page in this place may have had the same keys or others, and any kind.
    for &page in kinds.iter().flatten() {
        for source in firsts.into_iter().chain([page]) {
            let mut content = sample.page(source).to_vec();
            content[AT_PAGE..AT_PAGE + 4].copy_from_slice(&(page as u32).to_le_bytes());
            content[AT_TXN] ^= 64;
            seal(crate::store::meta::seed_of(99), &mut content);
            sample.write_page(page, &content);
            let (store, id) = (sample.open().unwrap(), PageId(page as u32));
            let found = store.check_paths(0..u32::MAX, Uncached::Skip).map_err(|error| error.page);
            assert_eq!(found, Err(id), "{source}");
            assert_eq!(store.check_path_to(id).map_err(|error| error.page), Err(id), "{source}");
            sample.restore_page(page);
            assert_eq!(sample.open().unwrap().check_path_to(id), Ok(()));
        }
    }
}
