//! Imports an etcd backend as the state of a member: the inverse of `export.rs`.
//!
//! The caller passes in the entries bucket by bucket, in key order. They come from an untrusted file. [`Origin`]
//! describes the member that the backend belonged to. [`NewIdentity`] describes the member that gets the state, which
//! may be a different one.

use prost::Message;

use super::alarm::Alarms;
use super::state::{self, AUTH, META};
use super::{auth, history};
use crate::auth as users;
use crate::membership::{Cluster, Member};
use crate::mvcc::{self, MvccError, Revision};
use crate::proto::etcdserverpb::AlarmMember;
use crate::proto::leasepb;
use crate::store::{Corruption, Store};

pub use super::compat::import::*;

/// Why an etcd backend cannot be imported.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    #[error(transparent)]
    History(#[from] mvcc::ImportError),
    #[error("an entry of the bucket `{0}` is malformed")]
    Malformed(&'static str),
    #[error(transparent)]
    Store(#[from] MvccError),
}

impl From<Corruption> for ImportError {
    fn from(corruption: Corruption) -> ImportError {
        ImportError::Store(corruption.into())
    }
}

/// An import of an etcd backend file into a ringd store, while it is in progress.
#[derive(Debug)]
pub struct Import {
    pub origin: Origin,
    history: mvcc::Import,
    /// Revisions of the last scheduled and of the last finished compaction; -1 if there was none.
    scheduled: i64,
    finished: i64,
    /// A checksum of the keys, leases, users and roles that have been imported so far.
    content: u32,
}

/// The source member of an etcd backend file, as the file describes it: its applied index, its cluster's members,
/// and its versions.
#[derive(Clone, Debug, Default)]
pub struct Origin {
    /// Index and term of the last applied entry. etcd up to 3.4 does not store the term.
    pub index: u64,
    pub term: u64,
    /// The `storageVersion` in the backend's `meta` bucket. `None` for etcd 3.5 and older, whose member list must be
    /// read from outside the backend.
    pub storage_version: Option<String>,
    pub members: Vec<Member>,
    pub removed: Vec<u64>,
    pub versions: Versions,
}

/// Versions that the members of a cluster have agreed on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Versions {
    pub cluster: Option<String>,
    /// Target of a downgrade that is in progress.
    pub downgrade: Option<String>,
}

/// The identity and log position of the member that gets the imported state.
#[derive(Debug)]
pub struct NewIdentity<'a> {
    pub cluster: &'a Cluster,
    pub member_id: u64,
    /// The Raft index and term at which the imported state counts as applied. The member's log begins with the next
    /// index.
    pub position: (u64, u64),
    /// Raft configuration (voters and learners), encoded. `None` if all members vote.
    pub configuration: Option<&'a [u8]>,
    pub versions: Versions,
}

/// The current revision and the number of keys after an import.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Imported {
    pub revision: i64,
    pub keys: u64,
}

impl Default for Import {
    fn default() -> Import {
        Import {
            origin: Origin::default(),
            history: mvcc::Import::default(),
            scheduled: -1,
            finished: -1,
            content: 0,
        }
    }
}

impl Import {
    /// Sets whether large values are stored compressed. It is off at first, because releases before 0.3.0 cannot open
    /// such a store.
    pub fn set_compression(&mut self, is_on: bool) {
        self.history.compresses = is_on;
    }

    /// Imports the next entry of `bucket`. Buckets that ringd does not need are skipped.
    pub fn entry(
        &mut self,
        store: &mut Store,
        bucket: &[u8],
        key: &[u8],
        value: &[u8],
    ) -> Result<(), ImportError> {
        // Only client data counts: the other buckets describe the member, and differ between backups of the same data.
        if matches!(bucket, b"key" | b"lease" | b"auth" | b"authUsers" | b"authRoles") {
            self.content = crc32c::crc32c_append(crc32c::crc32c_append(self.content, key), value);
        }
        match bucket {
            b"key" => self.history.change(store, key, value)?,
            b"meta" => match key {
                b"scheduledCompactRev" => self.scheduled = bound(value)?,
                b"finishedCompactRev" => self.finished = bound(value)?,
                _ => self.origin.entry(bucket, key, value)?,
            },
            b"lease" => {
                let lease = leasepb::Lease::decode(value).ok();
                let lease = lease.filter(|lease| lease.id.to_be_bytes() == key && lease.ttl > 0);
                state::put_lease(store, &lease.ok_or(ImportError::Malformed("lease"))?)?;
            }
            b"alarm" => {
                let alarm =
                    AlarmMember::decode(key).map_err(|_| ImportError::Malformed("alarm"))?;
                // Only the record is needed. The member loads the alarms from the store when it starts.
                Alarms::default().activate(store, alarm.member_id, alarm.alarm)?;
            }
            b"auth" => match key {
                b"authEnabled" => store.put(META, &auth_key(users::ENABLED, b""), value, false)?,
                b"authRevision" => {
                    store.put(META, &auth_key(users::REVISION, b""), value, false)?
                }
                _ => {}
            },
            b"authUsers" => store.put(META, &auth_key(users::USER, key), value, false)?,
            b"authRoles" => store.put(META, &auth_key(users::ROLE, key), value, false)?,
            _ => self.origin.entry(bucket, key, value)?,
        }
        Ok(())
    }

    /// The current revision of the data that has been imported so far.
    pub fn revision(&self) -> i64 {
        // A bump, or the compaction of a deletion, leaves no change at the newest revision. An empty store is at
        // revision 1.
        self.history.revision().max(self.scheduled).max(1)
    }

    /// Raises the current revision to `revision` and compacts all earlier revisions, so that clients must list again.
    pub fn give_up_before(&mut self, revision: i64) {
        self.scheduled = revision;
        self.history.note_bump(revision);
    }

    /// Stores a digest of the imported data and revisions, to identify the backup that a new cluster starts from.
    /// Members that restore the same data with the same revision get the same digest, even from different files.
    pub(crate) fn found_cluster(&self, store: &mut Store) -> Result<(), Corruption> {
        let revisions = [self.revision(), self.scheduled].map(i64::to_be_bytes);
        let digest =
            u64::from(self.content) << 32 | u64::from(crc32c::crc32c(revisions.as_flattened()));
        // A restored cluster must not get the origin of an empty one, whatever its digest.
        history::set_origin(store, digest.max(history::EMPTY_ORIGIN + 1)).map(drop)
    }

    /// Completes the import: stores the member's new identity and applied index, and commits. Call it after the last
    /// key-value pair of the backend.
    pub fn finish(
        self,
        store: &mut Store,
        becomes: &NewIdentity<'_>,
    ) -> Result<Imported, ImportError> {
        self.history.finish(store, self.scheduled, self.finished)?;
        state::set_identity(store, becomes.cluster, becomes.member_id)?;
        if let Some(configuration) = becomes.configuration {
            state::set_configuration(store, configuration)?;
        }
        if let Some(version) = &becomes.versions.cluster {
            state::set_cluster_version(store, version)?;
        }
        state::set_downgrade(store, becomes.versions.downgrade.as_deref())?;
        let (index, term) = becomes.position;
        state::set_applied(store, index, term)?;
        store.commit(index);
        // The member reads these records at startup, so corruption in them must fail the import instead.
        auth::load(store)?;
        state::leases(store, &mut |_| {})?;
        let mvcc = mvcc::Mvcc::open(store)?;
        // In etcd's convention, the range from `\0` to `\0` is all keys.
        let all = mvcc::Interval::new(b"\0", b"\0");
        let keys = mvcc.reader(store.view()).count(all, 0)?;
        Ok(Imported { revision: mvcc.current_revision(), keys })
    }
}

impl Origin {
    /// Collects metadata about the etcd member whose backend file is being imported. Call it with each key-value pair
    /// of that file. It copies the following into `self`, and ignores all other pairs:
    /// - The applied Raft index and term.
    /// - The cluster's members, and the IDs of removed members.
    /// - etcd's storage version, the cluster version, and the target version of a running downgrade.
    pub fn entry(&mut self, bucket: &[u8], key: &[u8], value: &[u8]) -> Result<(), ImportError> {
        let text = || String::from_utf8_lossy(value).into_owned();
        match (bucket, key) {
            (b"meta", b"consistent_index") => self.index = number(value)?,
            (b"meta", b"term") => self.term = number(value)?,
            (b"meta", b"storageVersion") => self.storage_version = Some(text()),
            (b"members", _) => {
                let member = Member::decode(key, value);
                self.members.push(member.map_err(|_| ImportError::Malformed("members"))?);
            }
            (b"members_removed", _) => {
                let id = std::str::from_utf8(key).ok();
                let id = id.and_then(|id| u64::from_str_radix(id, 16).ok());
                self.removed.push(id.ok_or(ImportError::Malformed("members_removed"))?);
            }
            (b"cluster", b"clusterVersion") => self.versions.cluster = Some(text()),
            (b"cluster", b"downgrade") => {
                let info: serde_json::Value =
                    serde_json::from_slice(value).map_err(|_| ImportError::Malformed("cluster"))?;
                let is_enabled = info["enabled"].as_bool() == Some(true);
                // etcd keeps this record after a downgrade has ended, with `enabled` set to false.
                let target = info["target-version"].as_str().filter(|_| is_enabled);
                self.versions.downgrade = target.map(str::to_owned);
            }
            _ => {}
        }
        Ok(())
    }
}

fn number(value: &[u8]) -> Result<u64, ImportError> {
    value.try_into().map(u64::from_be_bytes).map_err(|_| ImportError::Malformed("meta"))
}

fn auth_key(kind: &[u8], name: &[u8]) -> Vec<u8> {
    [AUTH, kind, name].concat()
}

fn bound(value: &[u8]) -> Result<i64, ImportError> {
    let revision = Revision::from_bucket_key(value).ok_or(ImportError::Malformed("meta"))?;
    Ok(revision.0.main)
}
