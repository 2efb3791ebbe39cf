//! Runs a store on a simulated disk that loses unsynced writes. A model tracks the expected content, and which pages
//! may be overwritten.
//!
//! The page model does not use transaction ids. It records the pages reachable from each tree when that tree was
//! pinned. None of those pages may be allocated while the pin exists.

use super::disk::{Loss, Outcome, SimDisk};
use super::*;
use crate::store::check::Traversal;
use rustc_hash::FxHashSet;

const TREES_USED: usize = 3;
const RESERVE_BYTES: u64 = 1 << 26;

type Models = [Model; TREES_USED];
type PageIds = FxHashSet<PageId>;

struct Reader {
    read_view: ReadView,
    models: Models,
    pages: PageIds,
}

/// What the test expects one checkpoint to contain: its keys and values, and the numbers of its pages.
struct Pinned {
    mark: u64,
    models: Models,
    pages: PageIds,
}

/// The parameters of a randomised test run: how many keys it uses, and how often it deletes, commits, checkpoints and
/// opens readers.
#[derive(Clone, Copy, Debug)]
pub struct Mix {
    pub keys: u64,
    pub deletes_in_ten: u64,
    pub commit_one_in: u64,
    pub checkpoint_one_in: u64,
    pub reader_one_in: u64,
    pub readers_max: usize,
    /// Maximum number of disk operations that are started or completed in one simulation step.
    pub disk_pace: u64,
    pub big_values: bool,
    pub defrag_one_in: u64,
}

impl Mix {
    pub fn draw(random: &mut Random) -> Mix {
        Mix {
            keys: [20, 200, 2000][random.below(3) as usize],
            deletes_in_ten: random.below(8),
            commit_one_in: 1 + random.below(20),
            checkpoint_one_in: 5 + random.below(200),
            reader_one_in: 5 + random.below(100),
            readers_max: random.below(5) as usize,
            disk_pace: 1 + random.below(6),
            big_values: random.one_in(3),
            defrag_one_in: [1_000_000, 50, 5][random.below(3) as usize],
        }
    }
}

pub struct Simulation {
    pub random: Random,
    pub mix: Mix,
    pub disk: SimDisk,
    store: Option<Store>,
    models: Models,
    committed: Models,
    mark: u64,
    readers: Vec<Reader>,
    durable: Pinned,
    checkpoint: Option<Pinned>,
    pub checkpoints: u64,
    pub full_disks: u64,
    /// A disk operation failed, which ends the simulated process.
    pub failed: bool,
    pub growths: u64,
    pub truncations: u64,
    pub moved_pages: u64,
    pub packed_pages: u64,
    pack_position: PackPosition,
    scrub_position: PageId,
}

impl Simulation {
    pub fn new(seed: u64, mix: Mix) -> Simulation {
        let image = initial_image(&Options { store_id: seed });
        let (disk, map) = SimDisk::new(image, RESERVE_BYTES);
        let store = open(map, &disk);
        let pages = pages_of(&store, None);
        Simulation {
            random: Random::new(seed),
            mix,
            disk,
            store: Some(store),
            models: Default::default(),
            committed: Default::default(),
            mark: 0,
            readers: Vec::new(),
            durable: Pinned { mark: 0, models: Default::default(), pages },
            checkpoint: None,
            checkpoints: 0,
            full_disks: 0,
            failed: false,
            growths: 0,
            truncations: 0,
            moved_pages: 0,
            packed_pages: 0,
            pack_position: PackPosition::default(),
            scrub_position: PageId::NONE,
        }
    }

    pub fn store(&mut self) -> &mut Store {
        self.store.as_mut().unwrap()
    }

    /// Makes one change, and at random also commits, checkpoints, defragments and advances the disk.
    pub fn step(&mut self) {
        self.change();
        self.check_handed_out();
        if self.random.one_in(self.mix.commit_one_in) {
            self.commit();
            if self.random.one_in(self.mix.reader_one_in) {
                self.move_readers();
            }
            if self.random.one_in(self.mix.checkpoint_one_in) {
                self.begin_checkpoint();
            }
        }
        for _ in 0..self.random.below(self.mix.disk_pace + 1) {
            self.disk_event();
        }
        if self.random.one_in(self.mix.defrag_one_in) {
            let budget = 1 + self.random.below(20) as u32;
            let moved = self.store().defrag_step(budget).unwrap().moved_pages;
            self.moved_pages += u64::from(moved);
            let mut position = std::mem::take(&mut self.pack_position);
            let packed = self.store().pack_step(&mut position, budget).unwrap();
            self.pack_position = position;
            self.packed_pages += u64::from(packed.saved_pages);
            self.scrub(budget);
        }
        self.check_handed_out();
    }

    fn change(&mut self) {
        let index = self.random.below(TREES_USED as u64) as usize;
        let tree = Tree(index as u8);
        let key = random_key(&mut self.random, self.mix.keys);
        let is_counted = self.random.one_in(2);
        let model = &mut self.models[index];
        let store = self.store.as_mut().unwrap();
        match self.random.below(10) {
            dice if dice < self.mix.deletes_in_ten => {
                assert_eq!(store.delete(tree, &key).unwrap(), model.remove(&key[..]).is_some());
            }
            9 => {
                let there = model.get_mut(&key[..]).map(|entry| entry.1 = is_counted).is_some();
                assert_eq!(store.set_counted(tree, &key, is_counted).unwrap(), there);
            }
            _ => {
                let mut value = random_value(&mut self.random);
                if !self.mix.big_values {
                    value.truncate(700);
                }
                store.put(tree, &key, &value, is_counted).unwrap();
                model.insert(key.into(), (value.into(), is_counted));
            }
        }
    }

    /// Commits one change, so that there is something to checkpoint.
    pub fn change_and_commit(&mut self) {
        self.change();
        self.commit();
    }

    pub fn commit(&mut self) {
        self.mark += 1;
        let mark = self.mark;
        self.store().commit(mark);
        self.committed = self.models.clone();
    }

    fn move_readers(&mut self) {
        if !self.readers.is_empty() && self.random.one_in(2) {
            let index = self.random.below(self.readers.len() as u64) as usize;
            let reader = self.readers.swap_remove(index);
            self.check_reader(&reader);
        } else if self.readers.len() < self.mix.readers_max {
            let read_view = self.store().read_view();
            let pages = pages_of(self.store(), Some(&read_view));
            self.readers.push(Reader { read_view, models: self.committed.clone(), pages });
        }
    }

    fn check_reader(&mut self, reader: &Reader) {
        let view = self.store.as_ref().unwrap().view_at(&reader.read_view);
        for (index, model) in reader.models.iter().enumerate() {
            assert_equal(view, Tree(index as u8), model, &mut self.random);
        }
    }

    pub fn begin_checkpoint(&mut self) {
        if self.store().begin_checkpoint() {
            self.check_handed_out();
            let pages = pages_of(self.store(), None);
            let (mark, models) = (self.mark, self.committed.clone());
            self.checkpoint = Some(Pinned { mark, models, pages });
        }
    }

    /// Submits or completes one disk operation. Returns false if there is nothing to do.
    pub fn disk_event(&mut self) -> bool {
        let store = self.store.as_mut().unwrap();
        let disk = &mut self.disk;
        if self.failed {
            return false;
        }
        let next = if disk.is_idle() || self.random.one_in(2) { store.next_op() } else { None };
        if let Some((id, op)) = next {
            if let Op::Write { offset, data } = &op {
                let first = (offset / PAGE_SIZE as u64) as u32;
                let end = first + (data.len() / PAGE_SIZE) as u32;
                let durable = &self.durable.pages;
                let overwritten = (first.max(2)..end).find(|page| durable.contains(&PageId(*page)));
                assert_eq!(overwritten, None, "a page of the durable checkpoint is overwritten");
            }
            self.truncations += u64::from(matches!(op, Op::Truncate { .. }));
            self.growths += u64::from(matches!(op, Op::Grow { .. }));
            disk.submit(id, op, &mut self.random);
            return true;
        }
        if disk.is_idle() {
            return false;
        }
        let durable_before = store.durable_mark();
        match disk.complete(&mut self.random) {
            (id, Outcome::Done) => store.op_done(id),
            (id, Outcome::NoSpace) => {
                self.full_disks += 1;
                store.no_space(id);
                assert!(store.is_short_of_space());
                if !store.checkpoint_running() {
                    self.checkpoint = None;
                }
            }
            (_, Outcome::Failed) => self.failed = true,
        }
        if store.durable_mark() != durable_before {
            self.durable = self.checkpoint.take().expect("a checkpoint has been begun");
            assert_eq!(store.durable_mark(), self.durable.mark);
            self.checkpoints += 1;
        }
        true
    }

    fn scrub(&mut self, budget: u32) {
        let from = self.scrub_position;
        let progress = self.store().scrub_step(from, budget).unwrap();
        self.scrub_position = progress.next.unwrap_or_default();
    }

    /// Asserts that none of the pages allocated since the last call still belongs to a checkpoint or a read view.
    fn check_handed_out(&mut self) {
        let handed_out = std::mem::take(&mut self.store().space.handed_out);
        for page in handed_out {
            let reached = self.durable.pages.contains(&page)
                || self.checkpoint.as_ref().is_some_and(|pinned| pinned.pages.contains(&page))
                || self.readers.iter().any(|reader| reader.pages.contains(&page));
            assert!(!reached, "page {page} is allocated while still in use");
        }
    }

    pub fn check(&mut self) {
        let store = self.store.as_ref().unwrap();
        store.check().unwrap();
        for (index, model) in self.models.iter().enumerate() {
            assert_equal(store.view(), Tree(index as u8), model, &mut self.random);
        }
        let readers = std::mem::take(&mut self.readers);
        for reader in &readers {
            self.check_reader(reader);
        }
        self.readers = readers;
    }

    /// Simulates a power loss, and reopens the store.
    pub fn crash(&mut self, loss: Loss) {
        self.end_process();
        let map = self.disk.crash(loss, &mut self.random);
        self.reopen(map);
    }

    /// Simulates a process restart, and reopens the store.
    pub fn restart(&mut self) {
        self.end_process();
        let map = self.disk.restart(&mut self.random);
        self.reopen(map);
    }

    fn end_process(&mut self) {
        self.readers.clear();
        self.store = None;
    }

    /// Reopens the store, and asserts that it equals either the last durable checkpoint or the one in flight.
    fn reopen(&mut self, map: Map) {
        self.failed = false;
        let store = open(map, &self.disk);
        let found = store.committed_mark();
        assert_eq!(found, store.durable_mark());
        if let Some(pinned) = self.checkpoint.take()
            && pinned.mark == found
        {
            self.durable = pinned;
        }
        assert_eq!(found, self.durable.mark, "the recovered state matches no checkpoint");
        self.models = self.durable.models.clone();
        self.committed = self.durable.models.clone();
        self.mark = self.mark.max(found);
        assert_eq!(
            pages_of(&store, None),
            self.durable.pages,
            "the recovered pages differ from the written ones"
        );
        self.store = Some(store);
        self.check();
    }

    /// Runs all pending disk operations to completion.
    pub fn finish(&mut self) {
        while self.disk_event() {}
    }
}

fn open(map: Map, disk: &SimDisk) -> Store {
    let mut store = Store::open(map, disk.len(), Options::default()).unwrap();
    // Make small stores grow and shrink often.
    store.checkpoints.growth_bytes_min = 4 * PAGE_SIZE as u64;
    store.checkpoints.kept_bytes_min = 0;
    store
}

/// Returns the numbers of the pages that one version of the store uses, without the meta pages. The version is that of
/// `read_view`, or the current one if `read_view` is `None`. Only for the current version, the result includes the
/// allocation bitmap pages.
fn pages_of(store: &Store, read_view: Option<&ReadView>) -> PageIds {
    let view = match read_view {
        Some(read_view) => store.view_at(read_view),
        None => store.view(),
    };
    let mut walk = Traversal::new(view);
    walk.all_trees().unwrap();
    let mut reached = walk.reached;
    if read_view.is_none() {
        reached.extend(store.space.space_pages());
    }
    reached
}
