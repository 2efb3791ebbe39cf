//! Simulated backups: exported from a running member and imported into an empty store.

use ringd::apply::export::{self, Export, Item};
use ringd::apply::import::{self, Import, NewIdentity};
use ringd::apply::{self, Applier, FOUNDING_INDEX};
use ringd::membership::Cluster;
use ringd::store::{self, Store};

use crate::member::{LEASE_TTL_MIN_S, Member};
use crate::random::Digest;

pub struct Backup {
    /// Log index of the last entry that the backup contains.
    pub index: u64,
    /// The rows of the backup, each as (name of the bbolt bucket, key, value).
    entries: Vec<(&'static str, Vec<u8>, Vec<u8>)>,
    digest: Digest,
}

impl Backup {
    pub fn of(applier: &mut Applier) -> Backup {
        let versions =
            export::Versions { cluster: applier.cluster_version.clone(), downgrade: None };
        let mut export = Export::begin(applier, versions);
        // Skip the export's first pass, which omits the values.
        export.rewind();
        let (mut bucket, mut entries, mut digest) = ("", Vec::new(), Digest::EMPTY);
        let mut visit = |item: Item<'_>| match item {
            Item::Bucket(name) => bucket = name,
            Item::Entry(key, value) => {
                digest = digest.bytes(key).bytes(value);
                entries.push((bucket, key.to_vec(), value.to_vec()));
            }
        };
        while export.step(&applier.store, 1 << 20, &mut visit).expect("a sound store") {}
        Backup { index: applier.applied_index(), entries, digest }
    }

    /// A restore of the continuous backup clears the alarms, unlike that of a snapshot.
    pub fn without_alarms(mut self) -> Backup {
        self.entries.retain(|(bucket, ..)| *bucket != "alarm");
        self
    }

    /// Replaces the data of the stopped `member` with this backup, as `ringd snapshot restore` does.
    pub fn restore(&self, member: &mut Member) {
        let (founders, id, _) = member.initial.clone();
        self.restore_as(member, &founders, id);
    }

    pub fn restore_as(&self, member: &mut Member, cluster: &Cluster, member_id: u64) {
        member.wipe();
        let (map, len) = member.store_disk.map();
        let mut store = Store::open(map, len, store::Options::default()).expect("a new store");
        let mut import = Import::default();
        import.set_compression(member.level_max >= ringd::version::COMPRESSION);
        for (bucket, key, value) in &self.entries {
            import.entry(&mut store, bucket.as_bytes(), key, value).expect("a sound backup");
        }
        let becomes = NewIdentity {
            cluster,
            member_id,
            position: (FOUNDING_INDEX, 1),
            configuration: None,
            versions: import::Versions::default(),
        };
        import.finish(&mut store, &becomes).expect("a sound backup");
        let options = apply::Options {
            lease_ttl_min_s: LEASE_TTL_MIN_S,
            joins: false,
            level_max: member.level_max,
        };
        let mut applier =
            Applier::open(store, cluster.clone(), member_id, options, 0).expect("a sound store");
        applier.set_origin(self.digest.0).expect("a sound store");
        member.store_disk.finish(&mut applier.store, &mut member.random);
        member.has_data = true;
    }
}
