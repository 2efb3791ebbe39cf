//! A member's simulated data directory. It performs the durable steps of `ringd`'s `member` module, and the process may
//! crash before or after each of them.

use std::collections::BTreeMap;

use ringd::archive::Catalog;
use ringd::internals;
use ringd::internals::bootstrap::InitialMembership;
use ringd::internals::failure::Failure;
use ringd::internals::volume::{Contents, Data, File, Space, Volume, has_room_for_log_copy};
use ringd::membership::Cluster;
use ringd::store::{self, Store};

use crate::archive::Archive;
use crate::backup::Backup;
use crate::disk::{LogDisk, StoreDisk};
use crate::member::Member;
use crate::random::Random;

/// Member IDs of one host differ by this, so that each ID shows its host.
pub const HOSTS_MAX: u64 = 1_000;

/// What the simulator has done to a data directory, and has seen of it. Production knows none of this.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// The member ID; 0 before the first start.
    pub id: u64,
    /// The highest index that a process has applied.
    pub applied: u64,
    /// In a snapshot of a volume: its members, if they are known.
    pub members: Vec<(u64, bool)>,
    /// The token of each start.
    pub tokens: Vec<u64>,
    /// Whether a process has recorded that the member must never vote again.
    pub is_retired: bool,
    /// Whether the directory is a copy that all other members can tell from the original.
    pub is_known_copy: bool,
    /// Whether the store has a key that no entry has written.
    pub is_wrong: bool,
}

/// The durable content of a data directory.
#[derive(Clone)]
pub struct Image {
    pub log: LogDisk,
    pub store: StoreDisk,
    pub files: BTreeMap<File, Vec<u8>>,
    pub facts: Facts,
}

pub fn empty_store(random: &mut Random) -> StoreDisk {
    StoreDisk::new(store::initial_image(&store::Options { store_id: random.next_u64() }))
}

impl Member {
    /// What a snapshot of the volume would hold now.
    pub fn image(&self, random: &mut Random) -> Image {
        let (mut log, mut store) = (self.log_disk.clone(), self.store_disk.clone());
        log.crash(random);
        store.crash(random);
        Image { log, store, files: self.files.clone(), facts: self.facts.clone() }
    }

    /// Sets the store aside with a part of the log, if the member wants that before it installs a new one.
    pub fn keep_old_store(&mut self, segment_bytes: u64) {
        if let Some(node) = self.node().filter(|node| internals::keeps_replaced_store(node)) {
            let ends = internals::log_after_checkpoint(node);
            let has_room = has_room_for_log_copy(self.free_bytes(), &ends, segment_bytes);
            let log = self.log_disk.copy(if has_room { &ends } else { &[] });
            let image = Image { log, files: BTreeMap::new(), ..self.image(&mut Random::new(0)) };
            self.aside_stores.push(image);
        }
    }

    /// All data that this volume has set aside.
    pub fn all_asides(&self) -> impl Iterator<Item = &Image> {
        self.asides.values().chain(&self.aside_stores)
    }

    pub fn load(&mut self, image: Image) {
        Image {
            log: self.log_disk,
            store: self.store_disk,
            files: self.files,
            facts: self.facts,
        } = image;
        self.store_disk.detach();
        (self.has_data, self.clock_record) = (true, None);
    }

    /// Replaces only what `--wal-dir` holds.
    pub fn load_log(&mut self, Image { log, mut files, facts, .. }: Image) {
        self.log_disk = log;
        self.files.remove(&File::Starts);
        self.files.extend(files.remove_entry(&File::Starts));
        self.facts = Facts { applied: self.facts.applied, is_wrong: self.facts.is_wrong, ..facts };
    }

    /// Replaces the data of a stopped member with empty disks.
    pub fn wipe(&mut self) {
        self.store_disk = empty_store(&mut self.random);
        (self.log_disk, self.shadow, self.kept_index, self.facts) = Default::default();
        self.files.retain(|file, _| *file == File::Joining);
        self.clock_record = None;
    }
}

/// A member's volume, and the object store that it can reach.
pub struct Mounted<'a> {
    pub member: &'a mut Member,
    pub archive: &'a mut Archive,
}

impl Mounted<'_> {
    /// Fails if the process crashes here.
    fn step(&mut self) -> Result<(), Failure> {
        match &mut self.member.steps_until_crash {
            Some(0) => return Err("the process has crashed".to_owned().into()),
            Some(steps) => *steps -= 1,
            None => {}
        }
        Ok(())
    }

    fn perform(&mut self, change: impl FnOnce(&mut Member)) -> Result<(), Failure> {
        self.step()?;
        change(self.member);
        self.step()
    }

    fn expect_room(&self) -> Result<(), Failure> {
        if self.member.store_disk.is_full { Err("no space".to_owned().into()) } else { Ok(()) }
    }
}

impl Volume for Mounted<'_> {
    fn contents(&self) -> Contents {
        let last_aside = self.member.asides.keys().next_back().copied().unwrap_or(0);
        Contents { has_data: self.member.has_data, last_aside, is_half_made: false }
    }

    fn space(&self) -> Space {
        Space {
            free: self.member.free_bytes(),
            store: self.member.store_disk.len(),
            log_free: None,
        }
    }

    fn store(&self) -> Option<Store> {
        let (map, len) = self.member.store_disk.clone().map();
        Store::open(map, len, store::Options::default()).ok().filter(|_| self.member.has_data)
    }

    fn read(&self, file: File) -> Result<Option<Vec<u8>>, Failure> {
        Ok(self.member.files.get(&file).cloned())
    }

    fn write(&mut self, file: File, content: &[u8]) -> Result<(), Failure> {
        let is_outline = [File::Outline, File::NextOutline].contains(&file);
        self.member.has_stale_outline |= is_outline && self.expect_room().is_err();
        let content = match self.expect_room() {
            Err(_) if file == File::Retired => &[],
            room => room.map(|()| content)?,
        };
        self.perform(|member| {
            member.files.insert(file, content.to_vec());
            member.facts.is_retired |= file == File::Retired;
            member.has_stale_outline &= file != File::Outline;
            if file == File::Joining {
                member.used_ids += std::mem::take(&mut member.has_drawn_id) as u64;
            }
        })
    }

    fn remove(&mut self, file: File) -> Result<(), Failure> {
        self.perform(|member| {
            member.files.remove(&file);
            member.facts.is_retired &= !(file == File::Retired && member.is_forced);
        })
    }

    fn set_aside(&mut self, number: usize) -> Result<(), Failure> {
        self.perform(|member| {
            if std::mem::take(&mut member.has_data) {
                let image = member.image(&mut Random::new(0));
                let replaced = member.asides.insert(number, image).map_or(0, |it| it.facts.applied);
                assert!(
                    replaced <= member.facts.applied,
                    "an emptier copy replaces data set aside"
                );
                member.wipe();
            }
        })
    }

    fn discard(&mut self) -> Result<(), Failure> {
        self.perform(|member| {
            assert_eq!(member.facts.applied, 0, "data with a state is deleted");
            member.has_data = false;
            member.wipe();
        })
    }

    fn create(&mut self, fill: &dyn Fn(Store) -> Result<Store, Failure>) -> Result<(), Failure> {
        self.expect_room()?;
        self.perform(|member| {
            assert!(!member.has_data, "new data replaces old data");
            member.wipe();
            let (map, len) = member.store_disk.map();
            let store = Store::open(map, len, store::Options::default()).expect("a new store");
            member.store_disk.finish(&mut fill(store).expect("a new store"), &mut member.random);
            member.has_data = true;
        })
    }

    fn list_backup(&mut self) -> Result<Option<Catalog>, Failure> {
        if self.archive.is_unmounted {
            return Ok(None);
        }
        Ok(Some(Catalog::list(self.archive).map_err(|error| error.to_string())?))
    }

    fn restore(&mut self, timeline: &str, cluster: &Cluster, id: u64) -> Result<String, Failure> {
        self.member.has_failed_restore = self.expect_room().is_err();
        self.expect_room()?;
        let backup = Backup::of(&mut self.archive.latest_of(timeline)?).without_alarms();
        self.perform(|member| {
            assert!(!member.has_data, "a restore replaces data");
            backup.restore_as(member, cluster, id);
        })?;
        Ok(format!("index {}", backup.index))
    }

    fn new_member_id(&mut self) -> Result<u64, Failure> {
        self.member.has_drawn_id = true;
        Ok(self.member.id + HOSTS_MAX * self.member.used_ids)
    }
}

/// The store and the log while a member opens them, and what etcd's flags say.
pub struct Disks {
    pub log: LogDisk,
    pub store: StoreDisk,
    pub initial: (Cluster, u64, bool),
}

impl Data for Disks {
    fn open_store(&mut self) -> Result<Store, Failure> {
        let (map, len) = self.store.map();
        Store::open(map, len, store::Options::default())
            .map_err(|error| Failure::at("store", &error))
    }

    fn log(&mut self) -> Result<&mut dyn wal::SegmentSource, Failure> {
        Ok(&mut self.log)
    }

    fn initial_membership(&mut self) -> Result<InitialMembership, Failure> {
        let (cluster, member_id, joins) = self.initial.clone();
        Ok(InitialMembership { cluster, member_id, joins })
    }

    fn names(&self) -> (String, String) {
        ("store".to_owned(), "log".to_owned())
    }
}
