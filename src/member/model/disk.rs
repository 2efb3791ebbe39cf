//! An abstract data directory and backup, behind production's [`Volume`].

use std::io;
use std::ops::Range;

use bytes::Bytes;

use super::Violation;
use super::shared::{Cache, Shared};
use crate::apply;
use crate::archive::{Bucket, Catalog, Point, SnapshotName};
use crate::autopilot::Spec;
use crate::member::failure::Failure;
use crate::member::volume::{Contents, File, KnownPeers, Space, Volume, to_json};
use crate::membership::Cluster;
use crate::store::{self, Map, Store};

/// The ID of the only history, and of its timeline in the backup.
pub const HISTORY: u64 = 0xab << 56;
/// The host in slot `n` draws the member IDs from `n * IDS_PER_HOST + 1` on.
pub const IDS_PER_HOST: u64 = 10;

/// The result of applying the log up to some entry.
#[derive(Clone, Debug, Default)]
pub struct Applied {
    pub cluster: Cluster,
    pub spec: Spec,
}

/// What a directory has missed, because it is a copy or was rolled back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Missed {
    /// Entries that it has acknowledged. Only the leader of that time can tell.
    Entries,
    /// Also a start of its member.
    Start,
}

/// The store and the log of one member.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Data {
    pub id: u64,
    pub applied: Shared<Applied>,
    pub has_state: bool,
    /// Whether it has all acknowledged writes.
    pub is_current: bool,
    pub is_damaged: bool,
    pub missed: Option<Missed>,
    /// Whether a process has opened it, and saved [`File::Peers`].
    pub has_run: bool,
    /// Whether a call of `Life::retire` has returned.
    pub has_retired: bool,
    pub retired_file: Option<Shared<Vec<u8>>>,
}

impl Data {
    pub fn new(id: u64, applied: Shared<Applied>, has_state: bool) -> Data {
        Data {
            id,
            applied,
            has_state,
            is_current: has_state,
            is_damaged: false,
            missed: None,
            has_run: false,
            has_retired: false,
            retired_file: None,
        }
    }

    pub fn is_sound(&self) -> bool {
        !self.is_damaged && self.missed.is_none()
    }

    pub fn history(&self) -> u64 {
        if self.has_state { HISTORY } else { 0 }
    }

    fn known_peers(&self) -> KnownPeers {
        let cluster = &self.applied.cluster;
        let others = cluster.members().filter(|member| member.id != self.id);
        let urls = others.flat_map(|member| member.peer_urls.clone()).collect();
        KnownPeers {
            cluster: cluster.id,
            id: self.id,
            history: self.history(),
            urls,
            ..KnownPeers::default()
        }
    }
}

/// Whether a second copy of the data fits on the disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Room {
    #[default]
    Enough,
    /// The disk has filled up since the process started.
    Lost,
    Lacking,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Disk {
    pub data: Option<Data>,
    /// For each copy that was set aside, whether it has a state.
    pub asides: Vec<bool>,
    pub joining_file: Option<Shared<Vec<u8>>>,
    pub room: Room,
}

impl Disk {
    pub fn has_state(&self) -> bool {
        self.data.as_ref().is_some_and(|data| data.has_state) || self.asides.contains(&true)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Backup {
    Unmounted,
    Empty,
    Filled,
}

/// What [`read_back`] has found, by the debug text of the plan.
pub type Stores = Cache<String, (u64, Cluster, bool)>;

/// A disk during one step of its process.
pub struct Mounted<'a> {
    stores: &'a Stores,
    /// The debug text of the plan that is being carried out.
    pub plan: String,
    pub disk: Disk,
    pub backup: Backup,
    /// The last member ID that this host has made durable.
    pub last_id: u64,
    drawn_id: u64,
    /// The disk and `last_id` after each durable step: what a crash could leave.
    pub steps: Vec<(Disk, u64)>,
    pub is_restored: bool,
    pub violation: Option<Violation>,
}

impl<'a> Mounted<'a> {
    pub fn new(stores: &'a Stores, disk: Disk, backup: Backup, last_id: u64) -> Mounted<'a> {
        let (drawn_id, steps) = (last_id, Vec::new());
        Mounted {
            stores,
            plan: String::new(),
            disk,
            backup,
            last_id,
            drawn_id,
            steps,
            is_restored: false,
            violation: None,
        }
    }

    pub fn change(&mut self, change: impl FnOnce(&mut Disk)) {
        change(&mut self.disk);
        self.steps.push((self.disk.clone(), self.last_id));
    }

    pub fn put_data(&mut self, id: u64, cluster: Cluster, has_state: bool) {
        self.expect(self.disk.data.is_none(), Violation::DataDeleted);
        // An ID that a person has added is never drawn.
        (self.last_id, self.drawn_id) = (self.last_id.max(id), self.drawn_id.max(id));
        let applied = Shared::new(Applied { cluster, spec: Spec::default() });
        self.change(|disk| disk.data = Some(Data::new(id, applied, has_state)));
    }

    pub fn expect(&mut self, holds: bool, violation: Violation) {
        self.violation = self.violation.or((!holds).then_some(violation));
    }
}

impl Volume for Mounted<'_> {
    fn contents(&self) -> Contents {
        let Disk { data, asides, .. } = &self.disk;
        Contents { has_data: data.is_some(), last_aside: asides.len(), is_half_made: false }
    }

    fn space(&self) -> Space {
        let free = if self.disk.room == Room::Enough { 900 << 20 } else { 40 << 20 };
        Space { free, store: 100 << 20, log_free: None }
    }

    fn store(&self) -> Option<Store> {
        None
    }

    fn has_stateless_store(&self) -> bool {
        self.disk.data.as_ref().is_some_and(|data| !data.has_state)
    }

    fn read(&self, file: File) -> Result<Option<Vec<u8>>, Failure> {
        let data = self.disk.data.as_ref();
        Ok(match file {
            File::Joining => self.disk.joining_file.as_deref().cloned(),
            File::Retired => data.and_then(|data| data.retired_file.as_deref().cloned()),
            File::Peers => data.filter(|data| data.has_run).map(|it| to_json(&it.known_peers())),
            // A suspended member looks for its terms there. The abstract log has none.
            File::Outline => None,
            File::NextOutline | File::Starts | File::Dropped => {
                unreachable!("no {file:?} is modelled")
            }
        })
    }

    fn write(&mut self, file: File, content: &[u8]) -> Result<(), Failure> {
        let content = Some(Shared::new(content.to_vec()));
        self.last_id = self.drawn_id;
        self.change(|disk| match (file, &mut disk.data) {
            (File::Joining, _) => disk.joining_file = content,
            (File::Retired, Some(data)) => data.retired_file = content,
            _ => unreachable!("only a running member writes {file:?}"),
        });
        Ok(())
    }

    fn remove(&mut self, file: File) -> Result<(), Failure> {
        assert_eq!(file, File::Joining);
        self.change(|disk| disk.joining_file = None);
        Ok(())
    }

    fn set_aside(&mut self, number: usize) -> Result<(), Failure> {
        let Some(data) = self.disk.data.take() else { return Ok(()) };
        let replaces_state = self.disk.asides.get(number - 1) == Some(&true);
        self.expect(data.has_state || !replaces_state, Violation::DataDeleted);
        self.change(|disk| {
            disk.asides.resize(disk.asides.len().max(number), false);
            disk.asides[number - 1] = data.has_state;
        });
        Ok(())
    }

    fn discard(&mut self) -> Result<(), Failure> {
        let has_state = self.disk.data.as_ref().is_some_and(|data| data.has_state);
        self.expect(!has_state, Violation::DataDeleted);
        self.change(|disk| disk.data = None);
        Ok(())
    }

    fn create(&mut self, fill: &dyn Fn(Store) -> Result<Store, Failure>) -> Result<(), Failure> {
        let (id, cluster, has_state) = self.stores.get(self.plan.clone(), |_| read_back(fill));
        self.put_data(id, cluster, has_state);
        Ok(())
    }

    fn list_backup(&mut self) -> Result<Option<Catalog>, Failure> {
        let is_mounted = self.backup != Backup::Unmounted;
        Ok(is_mounted.then(|| Catalog::list(&mut self.backup).expect("a listing")))
    }

    fn restore(&mut self, timeline: &str, cluster: &Cluster, id: u64) -> Result<String, Failure> {
        if self.backup != Backup::Filled || !format!("{HISTORY:016x}").starts_with(timeline) {
            return Err("it has no such timeline".to_owned().into());
        }
        self.is_restored = true;
        self.put_data(id, cluster.clone(), true);
        Ok(String::new())
    }

    fn new_member_id(&mut self) -> Result<u64, Failure> {
        self.drawn_id += 1;
        Ok(self.drawn_id)
    }
}

/// Lets `fill` write a real store, and returns its member ID, its members, and whether it has a state.
fn read_back(fill: &dyn Fn(Store) -> Result<Store, Failure>) -> (u64, Cluster, bool) {
    let image = store::initial_image(&store::Options::default());
    let (map, memory) = Map::memory(1 << 20);
    memory.write(0, &image);
    let store = Store::open(map, image.len() as u64, store::Options::default());
    let store = fill(store.expect("a new store")).expect("a filled store");
    let (cluster, id) = apply::identity(&store).expect("a sound store").expect("a member");
    let options = apply::Options { lease_ttl_min_s: 1, joins: true, level_max: u16::MAX };
    let applier = apply::Applier::open(store, cluster.clone(), id, options, 0);
    (id, cluster, applier.expect("a sound store").applied_index() > 0)
}

impl Bucket for Backup {
    fn list(&mut self, _: &str, _: &str, visit: &mut dyn FnMut(&str, u64)) -> io::Result<()> {
        let snapshot = SnapshotName {
            at: Point::root(9, 1),
            revision: 5,
            ms: 1,
            cluster: 1,
            parent: 0,
            retention_s: 1,
            writer: 1,
            key: 0,
            timeline: HISTORY,
            bytes: 100,
        };
        if *self == Backup::Filled {
            visit(&snapshot.to_string(), snapshot.bytes);
        }
        Ok(())
    }

    fn get(&mut self, _: &str, _: Range<u64>) -> io::Result<Bytes> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn put(&mut self, _: &str, _: Bytes) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn put_part(&mut self, _: &str, _: Bytes, _: bool) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn delete(&mut self, _: &[String]) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
